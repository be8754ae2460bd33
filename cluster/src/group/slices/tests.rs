use std::sync::Arc;

use super::*;
use crate::GroupId;
use crate::group::Options;
use crate::group::entry::encode_entry;
use crate::group::storage::RaftLogStorage;
use crate::log::memory::MemoryStore;
use crate::log::reader::{ReadKind, ReadRequest};
use crate::log::{LogEntry, LogStore as _, ReplicaState, Write};

const GROUP: GroupId = GroupId(1);
const ENTRY_COUNT: u32 = 40;
const MESSAGES_PER_ENTRY: u32 = 500;
const MESSAGE_COUNT: u32 = ENTRY_COUNT * MESSAGES_PER_ENTRY;
const MESSAGE_LEN: u32 = 1_000;

fn body(number: u32) -> Bytes {
    number.to_le_bytes().repeat(MESSAGE_LEN as usize / 4).into()
}

fn message(number: u32) -> SliceId {
    let index = u64::from(number / MESSAGES_PER_ENTRY) + 1;
    let offset = number % MESSAGES_PER_ENTRY * MESSAGE_LEN;
    payload_slice(index, offset, MESSAGE_LEN)
}

/// A log with the messages from number 0 on, in entries of this format version.
fn store(version: u16) -> MemoryStore {
    let bodies: Vec<Bytes> = (0..MESSAGE_COUNT).map(body).collect();
    let payloads = bodies.chunks(MESSAGES_PER_ENTRY as usize);
    let entries = (1..).zip(payloads).map(|(index, payload)| LogEntry {
        index,
        term: 1,
        kind: 0,
        data: encode_entry(version, 0, payload).into(),
    });
    let append = Write::Append {
        group: GROUP,
        log_generation: 0,
        entries: entries.collect(),
        previous_last_index: 0,
    };
    let store = MemoryStore::new();
    store.write(&[append], false).expect("memory takes all");
    store
}

/// What a reader has cost.
#[derive(Debug, PartialEq, Eq)]
struct Reads {
    slices: u64,
    entries: u64,
}

/// Reads the messages with these numbers.
fn reads(store: MemoryStore, numbers: impl Iterator<Item = u32>) -> Reads {
    let mut log = RaftLogStorage::new(
        Arc::new(store),
        GROUP,
        ReplicaState::default(),
        ENTRY_COUNT.into(),
        &Options::default(),
    );
    let mut slices = 0;
    for number in numbers {
        let read = log.poll_message(message(number));
        if read != Poll::Ready(MessageRead::FromEntry) {
            assert_eq!(read, Poll::Ready(MessageRead::Slice(body(number))));
            slices += 1;
        }
    }
    let entries = log.disk_read_count - slices;
    Reads { slices, entries }
}

#[test]
fn a_scattered_reader_reads_no_whole_entry() {
    let scattered = (0..MESSAGE_COUNT).map(|step| step * 7_919 % MESSAGE_COUNT);
    let expected = Reads {
        slices: MESSAGE_COUNT.into(),
        entries: 0,
    };
    assert_eq!(reads(store(1), scattered), expected);
}

#[test]
fn a_sequential_reader_soon_reads_whole_entries() {
    let expected = Reads {
        slices: 15,
        entries: ENTRY_COUNT.into(),
    };
    assert_eq!(reads(store(1), 0..MESSAGE_COUNT), expected);
}

#[test]
fn two_sequential_readers_that_take_turns_read_each_entry_once() {
    let half = MESSAGE_COUNT / 2;
    let alternating = (0..half).flat_map(|number| [number, half + number]);
    let Reads { slices, entries } = reads(store(1), alternating);
    assert_eq!(entries, u64::from(ENTRY_COUNT));
    assert!(slices <= 15 * entries, "{slices} slices");
}

#[test]
fn a_partial_entry_is_read_whole() {
    let Reads { slices, .. } = reads(store(INTERNAL_ENTRY_VERSION), 0..3);
    assert_eq!(slices, 0);
}

/// Performs the next read. Unless it `has_time`, that ends after its first slice.
fn perform(reads: &mut SliceReads, store: &MemoryStore, bytes_max: usize, has_time: bool) -> usize {
    let read = reads
        .start_next_read(bytes_max)
        .expect("a slice is awaited");
    assert_eq!(reads.finish_running_read(), 0);
    let request = ReadRequest {
        group: GROUP,
        log_generation: 0,
        kind: ReadKind::Slices(read),
    };
    request.perform(store, || has_time);
    reads.finish_running_read()
}

#[test]
fn a_read_takes_the_upcoming_messages_along_within_its_limits() {
    let store = store(1);
    for (bytes_max, expected) in [(usize::MAX, SLICES_PER_READ_MAX), (10_000, 10), (0, 1)] {
        let mut reads = SliceReads::default();
        reads.request(message(0));
        reads.read_ahead(message(0), (1..MESSAGE_COUNT).map(message));
        assert_eq!(perform(&mut reads, &store, bytes_max, true), expected);

        let last = expected as u32 - 1;
        assert_eq!(reads.latest(message(last)), Poll::Ready(Some(body(last))));
        assert!(reads.latest(message(last + 1)).is_pending());
        assert!(!reads.is_reading());
    }
}

#[test]
fn on_a_slow_disk_the_awaited_messages_are_read_in_turn() {
    let store = store(1);
    let missing = message(MESSAGE_COUNT);
    let mut reads = SliceReads::default();
    reads.request(message(7));
    reads.read_ahead(message(7), (8..100).map(message));
    reads.request(missing);

    assert_eq!(perform(&mut reads, &store, usize::MAX, false), 1);
    assert_eq!(reads.latest(message(7)), Poll::Ready(Some(body(7))));
    reads.request(message(8));
    assert_eq!(perform(&mut reads, &store, usize::MAX, false), 1);
    assert_eq!(reads.latest(missing), Poll::Ready(None));
    assert!(reads.is_awaited(message(8)));
}

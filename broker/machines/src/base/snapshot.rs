//! Encodes and restores the machine's state: everything except the messages themselves. Machines in the same state
//! produce the same bytes. Chunks end at arbitrary bytes.
//!
//! ```text
//! snapshot = format state (backup opened is_closed state)*     the queue, then the cuts of backups
//! state    = header messages sessions attributes mqtt          see the functions that write them
//! ```
//!
//! Values are in [postcard's format](https://postcard.jamesmunns.com/wire-format), which has no names or tags: the
//! fields of the state's types, in their order, are part of the format. So a new field needs `#[serde(skip)]`, and is
//! written at the end of the state from the entry version on that introduces it.
//!
//! Counters and indexes that follow from the state are not stored, but rebuilt.
//! Slots differ between replicas, so sessions and consumers are referred to by their position in their lists. In a
//! restored machine, that position is the slot.

use std::collections::BTreeMap;

use bytes::Bytes;
use postcard::{de_flavors, ser_flavors, ser_flavors::Flavor as _};
use prost::Message as _;
use serde::{Deserialize, Serialize};
use warren_proto::machine::RestoreError;
use warren_proto::queue::{Attach, Configure};
use warren_proto::record::{NumberRange, SessionId};
use warren_proto::version;

use super::attribute_index::Attributes;
use super::consumers::Consumer;
use super::live_entries::LiveEntries;
use super::ready::Level;
use super::{Config, Cut, Duty, ENDED_SESSIONS_MAX, LogRef, QueueMachine, Session, Unacked};

const FORMAT: u8 = 6;
const CHUNK_LEN_MAX: usize = 1 << 20;
/// The highest number that a snapshot may contain. Real counters never get near it, and numbers that continue from it
/// cannot overflow.
pub(super) const NUMBER_MAX: u64 = u64::MAX / 2;

/// Why bytes cannot be restored as a queue's snapshot.
#[derive(Debug, thiserror::Error)]
enum Error {
    /// The format is unknown: a newer build has written the snapshot, or the bytes are not a snapshot.
    #[error("queue snapshot has unknown format {0}")]
    Format(u8),
    #[error("queue snapshot does not decode: {0}")]
    Encoding(#[from] postcard::Error),
    /// The named part of the snapshot contradicts itself or another part.
    #[error("queue snapshot holds impossible {0}")]
    Invalid(&'static str),
}

fn ensure(is_valid: bool, part: &'static str) -> Result<(), Error> {
    if is_valid { Ok(()) } else { Err(Error::Invalid(part)) }
}

/// Whether the ranges ascend without overlapping, and none is empty.
pub(super) fn are_ascending(ranges: &[NumberRange]) -> bool {
    ranges.iter().all(|range| range.len > 0 && range.first <= NUMBER_MAX)
        && ranges.is_sorted_by(|one, next| one.first + u64::from(one.len) <= next.first)
}

struct Writer(postcard::Serializer<ser_flavors::AllocVec>);

impl Writer {
    fn put(&mut self, value: impl Serialize) {
        value.serialize(&mut self.0).expect("it writes to memory");
    }

    /// Writes `Some` of each item and then `None`, so that neither writer nor reader has to collect the items.
    fn list(&mut self, items: impl Iterator<Item = impl Serialize>) {
        items.for_each(|item| self.put(Some(item)));
        self.put(None::<()>);
    }
}

struct Reader<'a>(postcard::Deserializer<'a, de_flavors::Slice<'a>>);

impl<'a> Reader<'a> {
    fn take<T: Deserialize<'a>>(&mut self) -> postcard::Result<T> {
        T::deserialize(&mut self.0)
    }

    /// The next item of a [`Writer::list`]; `None` at its end.
    fn item<T: Deserialize<'a>>(&mut self) -> postcard::Result<Option<T>> {
        self.take()
    }
}

/// The position of each slot among `slots`.
fn positions(slots: impl Iterator<Item = u32>) -> BTreeMap<u32, u32> {
    slots.zip(0..).collect()
}

impl QueueMachine {
    /// Encodes the whole state, in chunks of at most 1 MiB.
    pub fn snapshot(&self) -> Vec<Bytes> {
        let mut out = Writer(postcard::Serializer { output: ser_flavors::AllocVec::new() });
        out.put(FORMAT);
        self.write_state(&mut out);
        out.put(self.cuts.len());
        for (backup, cut) in &self.cuts {
            out.put((backup, cut.opened, cut.is_closed));
            cut.queue.write_state(&mut out);
        }
        let whole = Bytes::from(out.0.output.finalize().expect("it writes to memory").into_boxed_slice());
        whole.chunks(CHUNK_LEN_MAX).map(|chunk| whole.slice_ref(chunk)).collect()
    }

    /// Restores the state that [`QueueMachine::snapshot`] has encoded. Log entries that [`QueueMachine::take_freed`]
    /// had not returned yet are not part of a snapshot.
    pub fn restore(config: Config, chunks: &[Bytes]) -> Result<Self, RestoreError> {
        let mut machine = Self::new(config);
        match machine.read_snapshot(Reader(postcard::Deserializer::from_bytes(&chunks.concat()))) {
            Ok(()) => Ok(machine),
            // A snapshot from a newer build may have parts that this one cannot parse: report the version, not
            // corruption. If the state can be read, the group checks its version.
            Err(_) if machine.version > version::LATEST => Err(RestoreError::Version(machine.version)),
            Err(error) => Err(RestoreError::Damaged(error.to_string())),
        }
    }

    fn read_snapshot(&mut self, mut input: Reader<'_>) -> Result<(), Error> {
        match input.take()? {
            FORMAT => self.read_state(&mut input)?,
            other => return Err(Error::Format(other)),
        }
        ensure(self.balance().adds_up(), "balance")?;
        for _ in 0..input.take::<usize>()? {
            let (backup, opened, is_closed) = input.take()?;
            let mut queue = Box::new(Self::new(self.declared.clone()));
            queue.read_state(&mut input)?;
            self.cuts.insert(backup, Cut { opened, is_closed, queue });
        }
        ensure(input.0.finalize()?.is_empty(), "end")
    }

    fn write_state(&self, out: &mut Writer) {
        self.write_header(out);
        self.write_messages(out);
        self.write_sessions(out);
        out.list(self.attribute_index.iter());
        out.list(self.attribute_index.all_modified().iter());
        out.put((&self.store, &self.packet_ids));
    }

    fn read_state(&mut self, input: &mut Reader<'_>) -> Result<(), Error> {
        self.read_header(input)?;
        self.read_messages(input)?;
        self.read_sessions(input)?;
        self.read_attributes(input)?;
        (self.store, self.packet_ids) = input.take()?;
        ensure(self.store.is_some() == (self.declared.settings.duty == Duty::Store), "store")?;
        self.store.iter_mut().for_each(|store| store.finish_restore());
        self.check_restored()?;
        let log_refs = (self.ready.messages().map(|(_, log_ref)| *log_ref))
            .chain(self.stored_unacked().map(|(_, unacked)| unacked.log_ref))
            .chain(self.delayed.iter().map(|(_, delayed)| delayed.message.log_ref))
            .chain(self.dead_letters.from(0).map(|(_, dead_letter)| dead_letter.log_ref));
        self.live_entries = LiveEntries::count(log_refs.map(|log_ref| log_ref.index)).ok_or(Error::Invalid("entry"))?;
        self.initial_totals = self.totals;
        Ok(())
    }

    /// Writes what concerns the queue as a whole. The version and the time are those of the last applied entry.
    fn write_header(&self, out: &mut Writer) {
        out.put(self.version);
        out.put((self.now_ms, self.last_used_ms, self.next_timeout_ms, self.ended));
        out.put((self.term, self.lease.messages, self.lease.speculates, self.doubted_term, &self.handover));
        out.put((self.totals, self.losses, self.salvage_since, &self.received_origins));
        out.put((self.config_version > 0).then(|| self.config.to_proto(self.config_version).encode_to_vec()));
    }

    fn read_header(&mut self, input: &mut Reader<'_>) -> Result<(), Error> {
        self.version = input.take()?;
        (self.now_ms, self.last_used_ms, self.next_timeout_ms, self.ended) = input.take()?;
        (self.term, self.lease.messages, self.lease.speculates, self.doubted_term, self.handover) = input.take()?;
        (self.totals, self.losses, self.salvage_since, self.received_origins) = input.take()?;
        if let Some(encoded) = input.take::<Option<&[u8]>>()? {
            const INVALID: Error = Error::Invalid("settings");
            let configure = Configure::decode(encoded).ok().filter(|configure| configure.version > 0).ok_or(INVALID)?;
            self.config = self.config.changed_by(&configure).ok_or(INVALID)?;
            self.config_version = configure.version;
        }
        ensure(self.losses.entries.max(self.losses.messages) <= NUMBER_MAX, "losses")?;
        ensure(self.received_origins.is_within_limits(), "received dead letters")
    }

    /// Writes the messages that no session holds.
    fn write_messages(&self, out: &mut Writer) {
        out.put(self.ready.levels().count());
        self.ready.levels().for_each(|(priority, level)| write_dense(priority, level, out));
        out.list(self.ready.levels().flat_map(|(_, level)| level.sparse()));
        out.list(self.delayed.iter());
        out.put((&self.dead_letters, &self.stream));
    }

    fn read_messages(&mut self, input: &mut Reader<'_>) -> Result<(), Error> {
        for _ in 0..input.take::<usize>()? {
            self.read_dense(input)?;
        }
        while let Some((seq, message)) = input.item()? {
            ensure(self.is_vacant(seq), "requeued message")?;
            self.ready.requeue(seq, message);
        }
        while let Some((seq, delayed)) = input.item()? {
            ensure(self.is_vacant(seq), "delayed message")?;
            self.delayed.insert(seq, delayed);
        }
        let is_stream = self.stream.is_some();
        (self.dead_letters, self.stream) = input.take()?;
        ensure(self.dead_letters.finish_restore(), "dead letters")?;
        ensure(self.stream.as_ref().map_or(!is_stream, |stream| is_stream && stream.is_valid()), "stream")
    }

    /// Reads what [`write_dense`] has written. Each message and each tombstone takes at least one byte of the snapshot,
    /// which bounds the memory that a damaged snapshot can claim.
    fn read_dense(&mut self, input: &mut Reader<'_>) -> Result<(), Error> {
        let (priority, first, next_seq) = input.take()?;
        ensure(first <= next_seq && self.ready.restore_level(priority, first), "numbers")?;
        let mut index = 0_u64;
        for _ in first..next_seq {
            let Some((distance, offset, len)) = input.take()? else {
                ensure(self.ready.restore_tombstone(priority), "entry")?;
                continue;
            };
            index = index.checked_add(distance).filter(|index| *index > 0).ok_or(Error::Invalid("entry"))?;
            self.ready.push(LogRef { index, offset, len }, Some(priority));
        }
        ensure(self.ready.is_level_valid(priority), "entry")
    }

    /// Writes the sessions, their consumers in the order of attachment, and the messages that they hold.
    fn write_sessions(&self, out: &mut Writer) {
        let consumers = self.consumers.in_order();
        let session_at = positions(self.session_slots.values().copied());
        let mut consumer_at = positions(consumers.iter().map(|(slot, _)| *slot));
        consumer_at.insert(Unacked::GET, Unacked::GET);
        out.put((&self.ended_sessions, &self.ended_with_node));
        out.list(self.session_slots.values().map(|slot| &self.sessions[*slot]));
        out.list(consumers.iter().map(|(_, Consumer { session, attach, cancelled, last_id, written, .. })| {
            (session_at[session], attach.encode_to_vec(), cancelled, last_id, written)
        }));
        out.list(self.unacked.iter().map(|(seq, unacked)| {
            let (session, consumer) = (session_at[&unacked.session], consumer_at[&unacked.consumer]);
            (seq, Unacked { session, consumer, ..*unacked })
        }));
        out.put(self.consumers.active().map(|slot| consumer_at[&slot]));
        out.list(self.consumers.rotation().map(|slot| consumer_at[&slot]));
    }

    fn read_sessions(&mut self, input: &mut Reader<'_>) -> Result<(), Error> {
        (self.ended_sessions, self.ended_with_node) = input.take()?;
        ensure(self.ended_sessions.len() <= ENDED_SESSIONS_MAX, "ended sessions")?;
        ensure(self.ended_with_node.iter().all(|(node, session)| *node == session.node), "node")?;
        while let Some(session) = input.item::<Session>()? {
            ensure(are_ascending(&session.refused), "refused publishes")?;
            ensure(self.session_slots.insert(session.id, self.sessions.insert(session)).is_none(), "session")?;
        }
        let mut ids = self.session_slots.keys().chain(&self.ended_sessions).chain(self.ended_with_node.values());
        ensure(ids.all(|id| *id != SessionId::SYSTEM), "session")?;
        let mut consumers = 0;
        while let Some((session, attach, cancelled, last_id, written)) = input.item::<(_, &[u8], _, _, _)>()? {
            let mut consumer = Consumer::new(session, Attach::decode(attach).map_err(|_| Error::Invalid("consumer"))?);
            (consumer.cancelled, consumer.last_id, consumer.written) = (cancelled, last_id, written);
            ensure(self.restore_consumer(consumer), "consumer")?;
            consumers += 1;
        }
        while let Some((seq, unacked)) = input.item::<(u64, Unacked)>()? {
            ensure(self.is_vacant(seq) && self.sessions.get(unacked.session).is_some(), "unacked message")?;
            if unacked.consumer < consumers {
                let holder = self.consumers.get_mut(unacked.consumer);
                holder.unsettled += 1;
                ensure(holder.session == unacked.session, "unacked message")?;
                ensure(unacked.delivery > 0 && unacked.delivery.max(holder.unsettled) <= holder.last_id, "deliveries")?;
            } else {
                ensure(unacked.consumer == Unacked::GET && unacked.delivered_ms == 0, "unacked message")?;
            }
            self.add_unacked(seq, unacked);
        }
        ensure(self.consumers.restore_active(input.take()?), "active consumer")?;
        while let Some(slot) = input.item()? {
            ensure(self.consumers.restore_to_rotation(slot), "rotation")?;
        }
        Ok(())
    }

    /// Returns false if the consumer contradicts itself, its session or another consumer.
    fn restore_consumer(&mut self, consumer: Consumer) -> bool {
        let Some(session) = self.sessions.get_mut(consumer.session) else { return false };
        let number = consumer.attach.consumer;
        let is_valid = number > 0
            && (consumer.written..=NUMBER_MAX).contains(&consumer.last_id)
            && consumer.attach.is_suspended == (session.unfenced_term > 0)
            && (consumer.cancelled || self.consumers.admits(consumer.attach.exclusive));
        is_valid && session.consumers.insert(number, self.consumers.restore(consumer)).is_none()
    }

    fn read_attributes(&mut self, input: &mut Reader<'_>) -> Result<(), Error> {
        let mut last_seq = 0;
        while let Some((seq, attributes)) = input.item::<(u64, Attributes)>()? {
            ensure(seq > last_seq && self.has_message(seq), "attributes")?;
            ensure(!self.attribute_index.has_key(attributes.key), "key")?;
            self.attribute_index.add(seq, attributes);
            if self.ready.contains(seq) {
                self.attribute_index.mark_ready(seq);
            }
            last_seq = seq;
        }
        while let Some((seq, modified)) = input.item()? {
            ensure(self.has_message(seq), "annotations")?;
            self.attribute_index.set_modified(seq, modified);
        }
        Ok(())
    }

    fn has_message(&self, seq: u64) -> bool {
        self.ready.contains(seq) || self.unacked.get(seq).is_some() || self.delayed.contains(seq)
    }

    /// Whether a message that was delivered can have this number, and no message has it yet.
    fn is_vacant(&self, seq: u64) -> bool {
        self.stream.is_none() && self.ready.is_valid_seq(seq) && self.ready.was_delivered(seq) && !self.has_message(seq)
    }

    /// Checks the rules that involve several parts of the state.
    fn check_restored(&self) -> Result<(), Error> {
        let all = self.consumers.in_order();
        ensure(all.iter().all(|(_, consumer)| !consumer.cancelled || consumer.unsettled > 0), "cancelled consumer")?;
        let with_credit = all.iter().filter(|(_, consumer)| consumer.has_credit()).count();
        ensure(with_credit == self.consumers.rotation_len(), "rotation")?;
        if let Some(handover) = &self.handover {
            ensure(handover.awaited.iter().all(|session| self.session_slots.contains_key(session)), "handover")?;
            ensure(handover.leased.keys().all(|seq| self.ready.was_delivered(*seq)), "handover")?;
        } else {
            ensure(with_credit == 0 || self.ready.is_empty() || self.has_expired_left(), "ready messages")?;
        }
        let messages = self.ready.len() + self.unacked.len() + self.delayed.len();
        ensure(!self.ended || (messages == 0 && self.consumers.len() == 0), "deleted queue")
    }
}

/// Writes the messages of one priority that were never delivered, with `None` for a tombstone. They are most of a long
/// queue and in log order, so each has only the distance to the log index before it.
fn write_dense(priority: u8, level: &Level, out: &mut Writer) {
    out.put((priority, level.dense_first(), level.next_seq()));
    let mut last = 0;
    for log_ref in level.dense() {
        out.put(
            log_ref.map(|&LogRef { index, offset, len }| (index - std::mem::replace(&mut last, index), offset, len)),
        );
    }
}

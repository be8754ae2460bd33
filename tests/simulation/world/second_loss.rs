//! All copies of an entry are damaged before a snapshot covers it, so that the queue salvages its
//! log. A consumer settles some of the salvaged messages. Then another of the first entries is
//! damaged, or the rest of the same one.
//!
//! The stored settlements name messages by their numbers in the first salvage. They must not
//! remove other messages in the second one.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use bytes::Bytes;
use warren_cluster::log::memory::RecordId;
use warren_cluster::log::{EntryId, LogEntry, LogStore, Write};
use warren_cluster::{GroupId, NodeId};
use warren_proto::record::{
    BatchWriter, Command, SessionId, decode_batches, publish_offsets_and_lens, split_batches,
};
use warren_proto::version;

use super::scenario::ENTRY_HEADER_LEN;
use super::{Summary, World};
use crate::checker::{Destroyed, MessageId, Violation, published_at};
use crate::client::Purpose;
use crate::mutation::Mutation;
use crate::options::Options;

/// The seeds of these runs.
pub(crate) const SEEDS: Range<u64> = 970_000_000_000..980_000_000_000;

const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];
/// The publisher has at least this many confirms before the first damage.
const BACKLOG: u64 = 50;
/// The consumer gets at most this many deliveries before the second damage.
const DELIVERIES_MAX: u64 = 2 * BACKLOG;
/// The log never grows enough for a snapshot.
const SNAPSHOT_LOG_BYTES: u64 = 1 << 30;

/// Runs one seed. The clients of `drawn` empty the queue at the end.
pub(super) fn run(
    mut options: Options,
    drawn: &Options,
    seed: u64,
    mutation: Option<Mutation>,
    verbose: bool,
) -> Result<Summary, Violation> {
    options.snapshot_log_bytes = SNAPSHOT_LOG_BYTES;
    let mut world = World::with_options(options, seed, mutation, verbose);
    world.say(|| format!("{:#?}", world.options));
    world.wait_until("a backlog exists", |world| {
        let has_version = |id| world.catalog_of(id).format_version() >= version::KNOWN_DAMAGE;
        world.checker.confirmed >= BACKLOG && world.is_whole() && NODES.into_iter().all(has_version)
    })?;

    let catalog = world.catalog_of(NodeId(1));
    let group = catalog.all_queues().next().expect("it has a backlog").group;
    world.wait_until("all nodes have a publish", |world| {
        !world.publishes_after_all_snapshots(group).is_empty()
    })?;
    let entries = world.publishes_after_all_snapshots(group);
    let mut lost = BTreeMap::new();
    world.restart_with_damaged_entry(group, &entries, &mut lost);

    world.wait_until("the salvage has ended", |world| world.is_rebuilt(group))?;
    world.seat(Purpose::Consume(0), drawn.amqp10);
    let deliveries = world.faults.below(DELIVERIES_MAX);
    world.wait_until("the consumer has its deliveries", |world| {
        world.checker.delivered >= deliveries
    })?;
    world.restart_with_damaged_entry(group, &entries, &mut lost);
    if mutation == Some(Mutation::OmitsKnownDamage) {
        world.remove_known_damage_from_reports(group);
    }
    world.drain(drawn)?;

    let replica = world.replicas(group).next().expect("the queue is at rest");
    let losses = replica.core().machine().base().losses;
    world.summary.lost_entries += losses.entries;
    Ok(world.summary)
}

impl World {
    /// The entries with publishes that all nodes have stored, and that no snapshot covers.
    fn publishes_after_all_snapshots(&self, group: GroupId) -> Vec<LogEntry> {
        let mut entries = self.nodes[&NODES[0]].store.intact_entries(group);
        entries.retain(|entry| !messages_in(entry).is_empty());
        for id in NODES {
            let snapshot_index = self.stored(id, group).snapshot_index;
            let copies = self.nodes[&id].store.intact_entries(group);
            entries.retain(|entry| entry.index > snapshot_index && copies.contains(entry));
        }
        entries
    }

    /// Kills all nodes, and damages all copies of one of `entries`: either the whole
    /// entry, or its last message. `lost` has the lost messages, by the index of their entry.
    fn restart_with_damaged_entry(
        &mut self,
        group: GroupId,
        entries: &[LogEntry],
        lost: &mut BTreeMap<u64, BTreeSet<MessageId>>,
    ) {
        let entry = self.faults.pick(entries);
        let is_whole_lost = lost.contains_key(&entry.index) || self.faults.below(2) == 0;
        self.say(|| format!("entry {} rots (as a whole: {is_whole_lost})", entry.index));

        let (offset, len) = publish_offsets_and_lens(payload_of(entry))
            .last()
            .expect("the entry has a publish");
        let messages = if is_whole_lost {
            messages_in(entry)
        } else {
            BTreeSet::from_iter(published_at(payload_of(entry), (offset, len)))
        };
        // The second salvage also misses the entries that were removed with their settled messages.
        let entries_max = if lost.is_empty() { 1 } else { u64::MAX };
        lost.insert(entry.index, messages);
        // The checker cannot read the partial entry that may replace this one.
        self.checker
            .note_salvaged_entries(std::slice::from_ref(entry));
        self.checker.expect_salvage(Destroyed {
            group,
            is_stream: false,
            entries: entries_max,
            messages: lost.values().flatten().copied().collect(),
        });

        let message_end = ENTRY_HEADER_LEN + (offset + len) as usize;
        for id in NODES {
            self.crash(id, true);
            let generation = self.stored(id, group).generation;
            let store = self.nodes[&id].store.memory();
            if is_whole_lost {
                store.corrupt_record(RecordId::Entry(group, generation, entry.index));
            } else {
                let key = EntryId::new(group, generation, entry.index);
                store.corrupt_range(key, message_end - 1..message_end);
            }
        }
    }

    /// Rewrites the stored reports of losses, as if their leaders had not said which damage they
    /// knew of.
    fn remove_known_damage_from_reports(&mut self, group: GroupId) {
        for id in NODES {
            let store = &self.nodes[&id].store;
            let mut entries = store.intact_entries(group);
            let has_report = |entry: &LogEntry| batches_of(entry).any(|batch| is_report(&batch));
            let Some(first_report) = entries.iter().position(has_report) else {
                continue;
            };

            entries.drain(..first_report);
            for entry in entries.iter_mut().filter(|entry| has_report(entry)) {
                let mut parts = vec![entry.data.slice(..ENTRY_HEADER_LEN)];
                parts.extend(batches_of(entry).map(without_known_damage));
                entry.data = parts.concat().into();
            }
            let write = Write::Append {
                group,
                log_generation: self.stored(id, group).generation,
                previous_last_index: entries.last().expect("it has the report").index,
                entries,
            };
            store
                .memory()
                .write(&[write], true)
                .expect("a healthy store");
        }
    }
}

fn payload_of(entry: &LogEntry) -> &[u8] {
    entry.data.get(ENTRY_HEADER_LEN..).unwrap_or_default()
}

fn batches_of(entry: &LogEntry) -> impl Iterator<Item = Bytes> + use<> {
    split_batches(entry.data.slice_ref(payload_of(entry)))
}

fn messages_in(entry: &LogEntry) -> BTreeSet<MessageId> {
    let payload = payload_of(entry);
    publish_offsets_and_lens(payload)
        .filter_map(|location| published_at(payload, location))
        .collect()
}

fn commands_of(batch: &[u8]) -> impl Iterator<Item = Command<'_>> {
    decode_batches(batch)
        .flatten()
        .flat_map(|batch| batch.commands().flatten())
}

/// Whether this batch is a leader's report of a loss.
fn is_report(batch: &[u8]) -> bool {
    matches!(commands_of(batch).next(), Some(Command::KnownDamage(_)))
}

fn without_known_damage(batch: Bytes) -> Bytes {
    if !is_report(&batch) {
        return batch;
    }
    let mut report = BatchWriter::new(SessionId::SYSTEM, 0);
    for command in commands_of(&batch).skip(1) {
        report.push(&command);
    }
    report.finish()
}

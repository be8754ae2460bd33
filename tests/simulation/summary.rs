//! What has happened in runs, to show that the rules were put to the test.

use super::routing::Coverage;
use super::{devices, ledger};

/// Statistics of a run without violations.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Summary {
    pub(crate) events: u64,
    pub(crate) simulated_ms: u64,
    pub(crate) confirmed: u64,
    pub(crate) delivered: u64,
    /// Number of deliveries that were dead letters.
    pub(crate) letters: u64,
    /// Early deliveries to sessions on other nodes, and how often such a session was told of a
    /// handover.
    pub(crate) early: u64,
    pub(crate) handovers: u64,
    pub(crate) reads: u64,
    /// Logs that replicas have discarded to make room for a snapshot.
    pub(crate) discarded_logs: u64,
    /// Deliveries to AMQP 1.0 clients, and their drains that were answered.
    pub(crate) transfers: u64,
    pub(crate) drains: u64,
    /// Messages of STOMP clients that have had their receipt.
    pub(crate) receipts: u64,
    /// Messages that clients of the stream protocol have got, and how often the member of a group
    /// was told to step down.
    pub(crate) chunked: u64,
    pub(crate) stepped_down: u64,
    /// Deliveries in strict order that have followed another message of their message group.
    pub(crate) successors: u64,
    /// The number of process crashes.
    pub(crate) crashes: u64,
    /// Replicas that panicked and restarted.
    pub(crate) panics: u64,
    /// Disks that were lost.
    pub(crate) lost_disks: u64,
    /// The number of stored records that were corrupted.
    pub(crate) rots: u64,
    /// Nodes that returned with an old copy of their disk.
    pub(crate) old_copies: u64,
    /// Entries that were removed from the middle of a log.
    pub(crate) holes: u64,
    /// Stores that have lost writes from their middle.
    pub(crate) gaps: u64,
    /// Nodes that found out that their store was an old copy.
    pub(crate) found_forgotten: u64,
    /// Reads that were performed in place of the reader threads.
    pub(crate) disk_reads: u64,
    /// Steps that replicas took during repairs.
    pub(crate) repairs: u64,
    /// Entries that were given up because every copy was damaged.
    pub(crate) lost_entries: u64,
    /// Nodes that returned under load and caught up from the log.
    pub(crate) catch_ups: u64,
    /// Leaders with a sick disk whose handover and return were measured.
    pub(crate) sick_leaders: u64,
    /// Times that all nodes started without their votes.
    pub(crate) resumes: u64,
    /// The number of snapshot installs.
    pub(crate) snapshots: u64,
    /// Nodes that were forgotten.
    pub(crate) forgotten: u64,
    /// Forced recoveries of the cluster.
    pub(crate) recoveries: u64,
    /// The number of queues that were forcibly shrunk to one replica.
    pub(crate) shrunk: u64,
    /// Nodes that were expelled and rejoined.
    pub(crate) expelled: u64,
    /// Nodes that were started with a store of another cluster.
    pub(crate) foreign_stores: u64,
    /// Whole backups, and how often one went on reading a queue from another leader.
    pub(crate) backups: u64,
    pub(crate) resumed_reads: u64,
    /// Dormant replicas that were woken.
    pub(crate) wake_ups: u64,
    /// The pumps that were started.
    pub(crate) bridge_starts: u64,
    /// An operator's pauses that were checked, and the messages that an operator has moved.
    pub(crate) pauses: u64,
    pub(crate) moves: u64,
    pub(crate) routing: Coverage,
    pub(crate) devices: devices::Coverage,
    pub(crate) features: ledger::Coverage,
    /// A digest of the order of events.
    pub(crate) trace: u64,
}

impl Summary {
    pub(crate) fn include(&mut self, other: &Self) {
        self.events += other.events;
        self.simulated_ms += other.simulated_ms;
        self.confirmed += other.confirmed;
        self.delivered += other.delivered;
        self.letters += other.letters;
        self.transfers += other.transfers;
        self.drains += other.drains;
        self.receipts += other.receipts;
        self.chunked += other.chunked;
        self.stepped_down += other.stepped_down;
        self.early += other.early;
        self.handovers += other.handovers;
        self.reads += other.reads;
        self.discarded_logs += other.discarded_logs;
        self.wake_ups += other.wake_ups;
        self.crashes += other.crashes;
        self.panics += other.panics;
        self.lost_disks += other.lost_disks;
        self.disk_reads += other.disk_reads;
        self.backups += other.backups;
        self.resumed_reads += other.resumed_reads;
        self.rots += other.rots;
        self.old_copies += other.old_copies;
        self.holes += other.holes;
        self.gaps += other.gaps;
        self.found_forgotten += other.found_forgotten;
        self.repairs += other.repairs;
        self.lost_entries += other.lost_entries;
        self.catch_ups += other.catch_ups;
        self.sick_leaders += other.sick_leaders;
        self.resumes += other.resumes;
        self.snapshots += other.snapshots;
        self.forgotten += other.forgotten;
        self.recoveries += other.recoveries;
        self.foreign_stores += other.foreign_stores;
        self.bridge_starts += other.bridge_starts;
        self.pauses += other.pauses;
        self.moves += other.moves;
        self.shrunk += other.shrunk;
        self.expelled += other.expelled;
        self.routing.include(&other.routing);
        self.devices.include(other.devices);
        self.successors += other.successors;
        self.features
            .iter_mut()
            .zip(other.features)
            .for_each(|(sum, count)| *sum += count);
    }
}

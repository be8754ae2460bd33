//! The statistics of a machine, as operators see them.

use warren_proto::queue;
use warren_proto::record::SessionId;

use super::consumers::Consumer;
use super::{BTREE_ENTRY_OVERHEAD_BYTES, Base, DeadLetter, LogRef, RemovalCounts, Session};

/// The message, consumer and session counts of one queue.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    /// Messages that are ready for delivery. In a stream, all messages.
    pub ready_count: u64,
    /// Messages that were delivered and are not settled.
    pub unacked_count: u64,
    /// Requeued messages that wait for their delayed retry.
    pub delayed_count: u64,
    /// Messages that this queue has dead-lettered, and has not forwarded to all their target queues
    /// yet.
    pub dead_letter_count: u64,
    /// Total size of the ready messages' publish payloads, in bytes.
    pub ready_bytes: u64,
    /// Total size of the unacked messages' publish payloads, in bytes.
    pub unacked_bytes: u64,
    /// Total size of the dead letters' publish payloads, in bytes.
    pub dead_letter_bytes: u64,
    /// The number of message groups (`x-message-group-by`) that have at least one message.
    pub message_group_count: u64,
    /// The number of sessions that are on probation, because they have just got messages that are
    /// suspected of crashing their consumers.
    pub probation_count: u64,
    /// For a stream: the offsets of its oldest message and of its next one.
    pub first_and_next_offset: Option<(u64, u64)>,
    /// Consumers that are not cancelled.
    pub consumer_count: u64,
    /// Sessions that have sent commands and have not ended.
    pub session_count: u64,
    /// Whether the queue was deleted, by a client, by its expiry, or because it lost its last
    /// consumer.
    pub is_deleted: bool,
    /// Event counts since the queue was created.
    pub totals: Totals,
}

impl Stats {
    /// The number of messages that no client holds: the ready and the delayed ones.
    #[inline]
    pub(crate) fn ready_and_delayed_count(&self) -> u64 {
        self.ready_count + self.delayed_count
    }

    /// The approximate number of bytes that the messages take in the log, plus the size of their
    /// index in a snapshot.
    pub fn log_bytes(&self) -> u64 {
        const INDEX_BYTES_PER_MESSAGE: u64 = 64;
        let messages =
            self.ready_count + self.unacked_count + self.delayed_count + self.dead_letter_count;
        self.ready_bytes + self.unacked_bytes + messages * INDEX_BYTES_PER_MESSAGE
    }
}

/// Event counts since a queue was created.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Totals {
    /// Messages that the queue has accepted.
    pub published: u64,
    /// Accepted messages that were migrated from another broker.
    pub migrated: u64,
    /// Deliveries to consumers.
    pub delivered: u64,
    /// Messages that basic.get has returned.
    pub delivered_by_get: u64,
    /// Deliveries, to consumers or by basic.get, of messages that had been delivered before.
    pub redelivered: u64,
    /// Messages that were rejected or nacked without requeue.
    pub discarded: u64,
    /// Messages that were requeued.
    pub requeued: u64,
    /// Messages that exceeded the delivery limit.
    pub over_delivery_limit: u64,
    /// Batches that were ignored, in part or whole, because they could not be decoded or held
    /// commands that their sender must not send.
    pub malformed_batches: u64,
    /// Messages that expired.
    pub expired: u64,
    /// Messages that were dropped or dead-lettered because of a length limit.
    pub over_length_limit: u64,
    /// Publishes that the queue refused.
    pub refused_publishes: u64,
    /// Messages that the queue took in but does not count as `published`: dropped duplicates, and
    /// messages that arrived as or became dead letters without ever being ready.
    pub dropped_or_dead_on_arrival: u64,
    /// Messages that have left the queue, by reason.
    pub removed: RemovalCounts,
}

/// Counts since this replica started, for operators only. They are not part of snapshots, so they
/// can differ between replicas.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct LocalTotals {
    /// Deliveries to consumers that do not acknowledge.
    pub delivered_no_ack: u64,
    /// Messages that basic.get without acknowledgement has returned.
    pub delivered_by_get_no_ack: u64,
    /// basic.get commands that found no ready message.
    pub empty_gets: u64,
    /// Messages counted as acknowledged that were delivered in no-ack mode, so no client
    /// acknowledged them.
    pub acked_no_ack: u64,
    /// Messages that operators have discarded, or begun to move.
    pub taken_by_operators: u64,
}

/// A consumer, as `list_consumers` shows it.
#[derive(Clone, Copy, Debug)]
pub struct ConsumerRow<'a> {
    /// The consumer's session.
    pub session: SessionId,
    /// The command that started the consumer.
    pub attach: &'a queue::Attach,
    /// The number of unsettled deliveries.
    pub unsettled_count: u64,
    /// Whether the consumer could get a message now.
    pub has_credit: bool,
    /// Whether the queue has a single active consumer, and this consumer waits to become it.
    pub(crate) is_standby: bool,
}

/// How many of its messages a machine looks at to compute [`ScannedStats`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ScanDepth {
    /// Only the first few messages of the queue are looked at. The result then has only an
    /// approximate oldest message, and no counts of cached messages.
    HeadsOnly,
    /// All messages are looked at, so the result is exact.
    All {
        /// The index of the first log entry that is in memory.
        first_cached_index: u64,
    },
}

/// Statistics that are computed by scanning the queue's messages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ScannedStats {
    /// Where the oldest ready or unacked message is in the log; `None` for a stream.
    pub oldest_message: Option<LogRef>,
    /// Messages whose log entries are in memory; `None` for a stream.
    pub cached_counts: Option<CachedMessageCounts>,
}

/// Counts of a queue's messages whose log entries are cached in memory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct CachedMessageCounts {
    /// The number of ready messages whose log entries are in memory.
    pub ready: u64,
    /// The number of unacked messages whose log entries are in memory.
    pub unacked: u64,
    /// Total size of the cached messages' publish payloads, in bytes.
    pub bytes: u64,
}

impl Base {
    /// The number of deliveries since the queue was created, to consumers and by basic.get.
    #[inline]
    pub fn delivered_total(&self) -> u64 {
        self.totals.delivered + self.totals.delivered_by_get
    }

    /// The consumers that are not cancelled, in the order of attachment.
    pub fn consumer_rows(&self) -> impl Iterator<Item = ConsumerRow<'_>> {
        self.consumers
            .in_attach_order()
            .into_iter()
            .filter(|(_, consumer)| consumer.is_visible())
            .map(|(_, consumer)| ConsumerRow {
                session: self.sessions[consumer.session_slot].id,
                attach: &consumer.attach,
                unsettled_count: consumer.unsettled_count,
                has_credit: consumer.has_credit(),
                is_standby: consumer.is_standby,
            })
    }

    /// The approximate heap memory of the state that all machines share (`Base`), in bytes.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.live_entries.memory_bytes()
            + self.deduplication_caches.memory_bytes()
            + self.dead_letters.annotation_bytes()
            + self.dead_letters.len() * (size_of::<DeadLetter>() + BTREE_ENTRY_OVERHEAD_BYTES)
            + self.session_slots.len() * (size_of::<Session>() + 2 * BTREE_ENTRY_OVERHEAD_BYTES)
            + self.consumers.visible_count() * size_of::<Consumer>()
    }
}

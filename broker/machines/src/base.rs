//! What the state machines of queues, streams and protocols' stores have in common. A *protocol's
//! store* is a hidden queue with its own state machine, such as the one that keeps MQTT sessions.
//!
//! A replica of a durable queue applies its log entries to a machine; a transient queue applies
//! each mailbox message to one. A machine has no actors, disk or clock, and does not know which
//! replica leads. It does not keep message bodies: it remembers where in the log each message is
//! (see [`LogRef`]).
//!
//! ```text
//!   a replica ──▶ MessageMachine ──▶ Rules, which each machine implements
//!                       └──────────────┴──▶ Base: sessions, consumers, live entries, dead letters, losses, backups
//! ```
//!
//! A *session* is a client's life in the broker, whatever its protocol. It sends numbered commands
//! to the machine. A *call* is a command whose request only one kind of machine understands. A
//! *driver* is the code that a machine's leader runs besides applying entries.
//!
//! Invariants, after every command:
//! - A message is removed only with a reason, which is counted: see `base/removal.rs`.
//! - Each command of a session is applied once and in order, even if it arrives several times. A
//!   dead letter from another queue is also accepted once.
//! - The machine remembers that it refused a publish until the publisher's session has received the
//!   refusal.

pub mod backup;
pub(crate) mod block_map;
mod bounds;
mod browse;
mod clock_lag;
pub(crate) mod commands;
mod configure;
pub(crate) mod consumer_annotations;
pub(crate) mod consumers;
mod credit;
mod dead_letters;
mod deduplication;
pub(crate) mod entries;
mod events;
mod live_entries;
pub mod loss;
mod machine;
mod parked;
mod progress;
mod received_origins;
pub(crate) mod removal;
mod rules;
pub(crate) mod sessions;
pub(crate) mod slab;
pub mod snapshot;
mod stats;

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use bytes::Bytes;
use warren_proto::machine::{Meta, VersionAndTime};
use warren_proto::queue::reply::Kind as ReplyKind;
use warren_proto::record::{NumberRange, RemovalReason, SessionId, StoredMessage};
use warren_proto::{MessageNumber, NodeId, queue, version};

use self::backup::BackupSnapshot;
pub use self::bounds::InternalLimits;
pub use self::browse::{
    BrowseFrom, BrowseRange, BrowsedMessage, BrowsedPage, BrowsedQueue, Holder, ListedMessage,
    MessageState, Removal,
};
pub use self::clock_lag::ClockLag;
pub use self::commands::repeat_shared_reply;
pub use self::consumer_annotations::ConsumerAnnotations;
use self::consumers::{ActiveConsumerMode, Consumers};
pub use self::consumers::{UNWRITTEN_BYTES_MAX, UNWRITTEN_DELIVERIES_MAX};
pub use self::dead_letters::{DeadLetter, DeadLetterReason, DeadLetterRoute, FormerPlace, Move};
pub(crate) use self::dead_letters::{DeadLetters, GroupMembership};
use self::deduplication::DeduplicationCaches;
pub use self::entries::apply_shared_system_command;
use self::live_entries::LiveEntries;
pub use self::loss::{Losses, LostData};
pub use self::machine::{AnyMachine, MessageMachine};
pub use self::parked::ParkedMachine;
use self::progress::WorkHistory;
pub use self::progress::{LoopingMessage, QueueProgress, SilentWorker};
pub(crate) use self::received_origins::ReceivedOrigins;
pub use self::removal::{MessageBalance, MessagesToRemove, RemovalCounts};
pub use self::rules::{
    AllowedCommands, ArrivingMessage, CommandVerdict, DeliveryState, LogEntry, MachineRules,
    MalformedCommand, NextEntryLimits, ReclaimedMessages, RepeatCause, ResyncCoverage,
};
use self::slab::Slab;
pub use self::slab::{ConsumerSlot, SessionSlot};
pub use self::stats::{
    CachedMessageCounts, ConsumerRow, LocalTotals, ScanDepth, ScannedStats, Stats, Totals,
};
pub use crate::queue_settings::{
    Arguments, DelayedRetry, Fairness, Kind, MessageGroupSettings, Overflow, Rate,
};

/// How many ended sessions the machine remembers. It ignores batches of these sessions that arrive
/// late; otherwise such a batch would create the session again.
const REMEMBERED_ENDED_SESSIONS_MAX: usize = 64;
/// The machine drops its record of a refused publish once the session's sequence numbers are this
/// many commands beyond it. A session never sends that far beyond the last reply that it has
/// received.
pub const REFUSAL_WINDOW_COMMANDS: u64 = 1 << 16;

/// The reserved consumer number in deliveries from a protocol's own state machine, such as MQTT's,
/// which numbers and repeats its deliveries itself. No session gives this number to a real
/// consumer.
pub const PROTOCOL_DELIVERY_CONSUMER: u32 = u32::MAX;

/// Approximate memory overhead of one entry in a `BTreeMap`, in bytes.
pub(crate) const BTREE_ENTRY_OVERHEAD_BYTES: usize = 16;

/// The highest priority of a quorum queue; the lowest is 0.
const QUORUM_PRIORITY_MAX: u8 = 31;
/// The priority of a message without the priority property in a quorum queue.
const QUORUM_DEFAULT_PRIORITY: u8 = 4;

/// The queue's settings. The settings from its declaration are the same on every replica. A policy
/// can change some of them later, through a command in the log: see `configure.rs`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Config {
    /// The queue type.
    pub kind: Kind,
    /// Whether the queue is deleted when its last consumer ends. A queue that never had a consumer
    /// stays.
    pub auto_delete: bool,
    /// What the queue's arguments and policies set.
    pub settings: Arguments,
    /// Whether an operator has paused the queue's deliveries. Never set for a stream.
    pub is_paused: bool,
    /// The internal limits, which only tests change.
    pub internal_limits: InternalLimits,
}

impl Config {
    /// How long the queue outlives its last use (`x-expires`). `None` while it is paused, because
    /// its workers may have left for that very reason.
    #[inline]
    pub(crate) fn idle_time_max_ms(&self) -> Option<u64> {
        if self.is_paused {
            None
        } else {
            self.settings.expires_ms
        }
    }

    /// The priority of a message without the priority property.
    pub(crate) fn default_priority(&self) -> u8 {
        match self.kind {
            Kind::Classic | Kind::Stream => 0,
            Kind::Quorum => QUORUM_DEFAULT_PRIORITY,
        }
    }

    /// The priority level at which the queue stores a message: its priority property, capped at the
    /// queue's highest priority. `None` if the message has no such property, or the queue has no
    /// priorities.
    pub(crate) fn priority_level(&self, priority: Option<u8>) -> Option<u8> {
        let max = match self.kind {
            Kind::Classic => self.settings.priority_max?,
            Kind::Quorum => QUORUM_PRIORITY_MAX,
            Kind::Stream => return None,
        };
        priority.map(|priority| priority.min(max))
    }

    /// Whether the outcome of a publish depends on the messages that wait for delivery, because of
    /// a length limit or deduplication. If so, all expired messages must be removed before a
    /// publish is applied.
    pub(crate) fn publish_depends_on_ready_messages(&self) -> bool {
        self.settings.len_max.is_some()
            || self.settings.bytes_max.is_some()
            || self.settings.message_group_len_max().is_some()
            || self.settings.requires_unique_keys()
    }

    /// Whether all consumers get messages, or a single active one.
    fn active_consumer_mode(&self) -> ActiveConsumerMode {
        if self.settings.single_active_consumer {
            let is_preemptive = self.kind == Kind::Quorum;
            ActiveConsumerMode::Single { is_preemptive }
        } else {
            ActiveConsumerMode::All
        }
    }
}

/// A reference to a message in the log: its publish payload is at `offset..offset + len` in the
/// payload of the log entry at `index`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct LogRef {
    /// The log index of the entry.
    pub index: u64,
    /// The offset in the entry's payload, in bytes.
    pub offset: u32,
    /// The length of the publish payload in bytes.
    pub len: u32,
}

impl LogRef {
    /// The message's bytes in the entry's payload.
    pub fn range(&self) -> Range<usize> {
        self.offset as usize..self.offset as usize + self.len as usize
    }
}

/// What the leader has to do after the machine has applied a command, usually to send something to
/// a session. An effect can be carried out twice or, if the leader fails, never; sessions use the
/// sequence numbers to ignore duplicates.
///
/// The leader must carry out the effects before it deletes the log entries that
/// [`MessageMachine::take_freed_entries`] returns: a basic.get without acknowledgement delivers a
/// message that the queue has already removed.
#[derive(Clone, Debug, PartialEq)]
pub enum Effect {
    /// The machine has applied all commands of the session up to `last_applied_seq`. The publishes
    /// among them are confirmed, except those that are reported as refused.
    Applied {
        /// The session whose commands were applied.
        session: SessionId,
        /// The sequence number of the last applied command.
        last_applied_seq: u64,
    },
    /// The queue refused these publishes, or could not decode these commands. The refusal is sent
    /// again with every [`Effect::Applied`] until the session has acknowledged it with a
    /// `RepliesReceived` command.
    Refused {
        /// The session whose commands were refused.
        session: SessionId,
        /// The sequence numbers of the commands.
        range: NumberRange,
    },
    /// A reply to a command.
    Reply {
        /// The session that receives the reply.
        session: SessionId,
        /// The command's sequence number; 0 if the reply answers no command.
        seq: u64,
        /// The content of the reply.
        reply: queue::Reply,
    },
    /// Delivers a message to a session. The fields are those of [`warren_proto::record::Delivery`].
    Deliver {
        /// The session to deliver to.
        session: SessionId,
        /// The session's number for the consumer; 0 for a basic.get.
        consumer: u32,
        /// The number of this delivery to the consumer, counted from 1 without gaps; 0 for a
        /// basic.get.
        delivery_id: u64,
        /// For a basic.get, the sequence number of the command. For a stream, the offset at which
        /// the consumer's previous delivery left off, so that the session can detect a missed
        /// delivery. Otherwise 0.
        get_seq: u64,
        /// The message's number in the queue. In a stream, its offset.
        number: MessageNumber,
        /// Whether the message was delivered before.
        is_redelivered: bool,
        /// Whether the delivery is not committed yet. Only a
        /// [`PreviewMachine`](crate::queue::PreviewMachine) sets this.
        is_early: bool,
        /// How often the message was delivered before.
        acquired_count: u32,
        /// How many earlier deliveries of the message failed.
        failed_count: u32,
        /// The annotations that consumers have added to the message (AMQP 1.0 outcome `modified`).
        consumer_annotations: Option<ConsumerAnnotations>,
        /// Where the message is in the log.
        log_ref: LogRef,
    },
    /// The machine ignored a batch because earlier commands of the session are missing. The session
    /// has to resend all its commands from `expected_seq` on. If that is 1 although the session has
    /// sent commands before, the machine was told that the session had ended.
    SequenceGap {
        /// The session that must resend its commands.
        session: SessionId,
        /// The sequence number of the first missing command.
        expected_seq: u64,
    },
    /// The machine has applied the end of a session, so the session's node can stop resending that
    /// notice.
    SessionEnded {
        /// The session that ended.
        session: SessionId,
    },
    /// The queue has cancelled a consumer, because it did not settle a message in time or because
    /// its node was unreachable or down, and has requeued the messages concerned.
    ConsumerTimedOut {
        /// The consumer's session.
        session: SessionId,
        /// The session's number for the consumer.
        consumer: u32,
    },
    /// The queue was deleted, has expired, or was auto-deleted. All that is left are the
    /// dead-lettered messages that it still has to forward to their target queues.
    QueueDeleted,
    /// Hands the message at this place in the log to the leader's driver code, which distributes it
    /// to subscribers. The machine does not keep the message. Only the MQTT inbox has this effect.
    FanOut(LogRef),
    /// Hands a session's protocol-specific request (a *call*) to the leader's driver code, which
    /// has to answer it in place of the machine. The effect may be repeated until the driver has
    /// answered.
    CallForDriver {
        /// The session that has sent the call.
        session: SessionId,
        /// The call's sequence number.
        seq: u64,
        /// The call's encoded request.
        request: Bytes,
    },
}

/// What every state machine records about a session that sends it commands.
#[derive(Clone, Debug, Default, serde::Serialize, serde::Deserialize)]
pub(crate) struct Session {
    pub(crate) id: SessionId,
    /// The sequence number of the session's last applied command.
    pub(crate) last_applied_seq: u64,
    /// Sequence numbers of refused publishes, ascending. An entry is removed once the session has
    /// received the refusal.
    pub(crate) refused_seqs: Vec<NumberRange>,
    /// The slots of the session's consumers, by the session's number for them. Includes cancelled
    /// consumers that still have unsettled deliveries.
    #[serde(skip)]
    pub(crate) consumer_slots: BTreeMap<u32, ConsumerSlot>,
}

/// The state that every kind of queue state machine has: settings, sessions, consumers, dead
/// letters, backup snapshots and counters.
///
/// Inside a machine, a session or a consumer is named by its *slot*: a small number that is reused,
/// and can differ between replicas.
#[derive(Clone, Debug)]
pub struct Base {
    /// The settings in force.
    pub config: Config,
    /// The settings that the queue was declared with.
    pub declared_config: Config,
    /// The version of `config`; 0 if `config` equals `declared_config`.
    pub config_version: u64,
    /// Whether the queue was deleted. All that is left then are the dead-lettered messages that it
    /// still has to forward.
    pub is_deleted: bool,
    /// The name of the user who has deleted the queue; empty if the broker itself has deleted it.
    /// The name is only used in the deletion's event, so snapshots leave it out.
    pub deleted_by: Box<str>,
    pub(crate) sessions: Slab<SessionSlot, Session>,
    /// The slot of each session in `sessions`.
    pub(crate) session_slots: BTreeMap<SessionId, SessionSlot>,
    pub(crate) consumers: Consumers,
    /// How many of the machine's messages each log entry holds.
    pub live_entries: LiveEntries,
    /// The most recently ended sessions, oldest first.
    pub(crate) ended_sessions: VecDeque<SessionId>,
    /// For each node, the newest session that was ended because the node was reported as down. The
    /// node's process may in fact still run, and resend the first batch of that session or of an
    /// older one. Such a batch must not be applied a second time.
    newest_ended_by_node_down: BTreeMap<NodeId, SessionId>,
    /// The dead-lettered messages that this queue still has to forward to their target queues.
    pub(crate) dead_letters: DeadLetters,
    /// The messages that were received from other queues, in order to drop duplicates.
    pub(crate) received_origins: ReceivedOrigins,
    /// The de-duplication keys of recently accepted messages.
    pub(crate) deduplication_caches: DeduplicationCaches,
    /// The term of the last entry; 0 before the first one.
    pub term: u64,
    /// The time of the entry that is being applied, in milliseconds since 1970.
    pub now_ms: u64,
    /// How far `now_ms` is behind the cluster time, which is the time on which most nodes' clocks
    /// agree.
    pub clock_lag: ClockLag,
    /// The highest format version that the machine has seen.
    format_version: u16,
    /// The index of the log entry at which the current salvage began, and which a leader must
    /// report to end it; `None` if there is no salvage. In a *salvage*, the machine applies only
    /// the sessions' publishes and calls from the log after a lost entry: see [`loss`].
    pub salvage_start_index: Option<u64>,
    /// How many bytes of lost and damaged entries the current salvage has skipped; 0 if there is no
    /// salvage. It grows with further damage to an entry that was damaged already.
    salvage_skipped_bytes: u64,
    /// Whether the replica has to store a snapshot once its salvage has ended, because the report
    /// that ends it does not tell all of the damage. This is not replicated.
    needs_snapshot_after_salvage: bool,
    /// Changes when the queue goes on after a salvage or with a truncated log; 0 before that. Its
    /// messages and dead letters may then have the numbers that others had before, so whoever
    /// recognizes them by their numbers must compare this id too.
    pub numbering_id: u64,
    /// The log entries and messages that the queue has lost since it was created.
    pub losses: Losses,
    /// Event counts since the queue was created.
    pub totals: Totals,
    /// `totals` at the time when this replica started.
    pub totals_at_replica_start: Totals,
    /// Event counts since this replica started, which are not replicated.
    pub local_totals: LocalTotals,
    /// What this replica has seen of its clients' work, which is not replicated either.
    pub(crate) work_history: WorkHistory,
    /// The snapshots of the backups in progress, by their ids.
    pub(crate) backup_snapshots: BTreeMap<u64, BackupSnapshot>,
    /// The commands to open, close or release backup snapshots. They take effect at the end of the
    /// log entry that is being applied.
    pub(crate) pending_backup_changes: Vec<queue::ChangeBackup>,
}

impl Base {
    fn new(config: Config) -> Self {
        Self {
            consumers: Consumers::new(config.active_consumer_mode()),
            declared_config: config.clone(),
            config,
            config_version: 0,
            is_deleted: false,
            deleted_by: Box::default(),
            sessions: Slab::new(),
            session_slots: BTreeMap::new(),
            live_entries: LiveEntries::default(),
            ended_sessions: VecDeque::new(),
            newest_ended_by_node_down: BTreeMap::new(),
            dead_letters: DeadLetters::new(),
            received_origins: ReceivedOrigins::default(),
            deduplication_caches: DeduplicationCaches::default(),
            term: 0,
            now_ms: 0,
            clock_lag: ClockLag::default(),
            format_version: version::OLDEST_SUPPORTED,
            salvage_start_index: None,
            salvage_skipped_bytes: 0,
            needs_snapshot_after_salvage: false,
            numbering_id: 0,
            losses: Losses::default(),
            totals: Totals::default(),
            totals_at_replica_start: Totals::default(),
            local_totals: LocalTotals::default(),
            work_history: WorkHistory::default(),
            backup_snapshots: BTreeMap::new(),
            pending_backup_changes: Vec::new(),
        }
    }

    /// Begins a log entry: adopts its index, term, time and format version.
    #[inline]
    pub fn begin_entry(&mut self, meta: &Meta) {
        self.live_entries.begin_entry(meta.index);
        self.now_ms = meta.timestamp_ms;
        self.term = meta.term;
        self.raise_format_version(meta.version);
        if !self.deduplication_caches.is_empty() {
            self.deduplication_caches
                .remove_expired_keys(meta.timestamp_ms);
        }
    }

    /// Raises the machine's format version to `version`, unless it is higher already. A command can
    /// reveal a new version before the log entries carry it, if the command's sender has heard of
    /// the upgrade before the leader.
    pub(crate) fn raise_format_version(&mut self, version: u16) {
        self.format_version = self.format_version.max(version);
    }

    /// Whether nothing in the machine depends on the time: it has no message, de-duplication key or
    /// backup snapshot. Any of these can depend on the time even if the machine reports no next
    /// deadline.
    pub(crate) fn has_no_time_dependent_state(&self) -> bool {
        self.live_entries.len() == 0
            && self.deduplication_caches.is_empty()
            && self.backup_snapshots.is_empty()
    }

    /// The format version, the time and the clock lag of the last applied log entry.
    pub fn stamp(&self) -> VersionAndTime {
        VersionAndTime {
            version: self.format_version,
            timestamp_ms: self.now_ms,
            clock_lag_ms: self.clock_lag.lag_ms(),
        }
    }

    /// The id of the session in this slot.
    ///
    /// # Panics
    ///
    /// If the slot is vacant.
    #[inline]
    pub fn session_id(&self, slot: SessionSlot) -> SessionId {
        self.sessions[slot].id
    }

    /// The sessions that have sent commands and have not ended, ascending.
    pub fn session_ids(&self) -> impl Iterator<Item = SessionId> {
        self.session_slots.keys().copied()
    }

    /// The sequence number of a session's last applied command; 0 if the session is unknown.
    pub fn last_applied_seq(&self, session: SessionId) -> u64 {
        self.session_slots
            .get(&session)
            .map_or(0, |slot| self.sessions[*slot].last_applied_seq)
    }

    /// The command that started the consumer; `None` if there is no such consumer or it was
    /// cancelled.
    pub fn attach_command(&self, session: SessionId, consumer: u32) -> Option<&queue::Attach> {
        let session = &self.sessions[*self.session_slots.get(&session)?];
        let consumer = self.consumers.get(*session.consumer_slots.get(&consumer)?);
        (!consumer.is_cancelled).then_some(&consumer.attach)
    }

    /// The slot of the consumer to which the session in `session_slot` has given this number.
    #[inline]
    pub(crate) fn consumer_slot(
        &self,
        session_slot: SessionSlot,
        number: u32,
    ) -> Option<ConsumerSlot> {
        self.sessions[session_slot]
            .consumer_slots
            .get(&number)
            .copied()
    }

    /// Appends the reply to the command `seq` of the session in `slot`.
    pub fn push_reply(&self, slot: SessionSlot, seq: u64, kind: ReplyKind, out: &mut Vec<Effect>) {
        out.push(Effect::reply(self.sessions[slot].id, seq, kind));
    }

    /// Appends a *notice*, which is a reply that answers no command, for the session in `slot`.
    pub(crate) fn push_notice(&self, slot: SessionSlot, kind: ReplyKind, out: &mut Vec<Effect>) {
        out.push(Effect::notice(self.sessions[slot].id, kind));
    }

    /// Whether the message comes from another queue, and was received from there before.
    #[inline]
    pub fn was_already_received(&self, message: &StoredMessage<'_>) -> bool {
        let origin = message.current_origin();
        origin.is_some_and(|origin| self.received_origins.contains(&origin))
    }

    /// Records a message of the log entry at `index` as received, unless it is a repeat (see
    /// [`Base::was_already_received`]). Returns whether the message is new.
    #[inline]
    pub fn record_origin_if_new(&mut self, message: &StoredMessage<'_>, index: u64) -> bool {
        if self.was_already_received(message) {
            return false;
        }
        self.received_origins
            .record(message.current_origin(), index);
        true
    }

    /// Counts an arriving message that is dropped because it is a duplicate.
    pub(crate) fn count_dropped_duplicate(&mut self) {
        self.totals.dropped_or_dead_on_arrival += 1;
        self.remover()
            .remove(MessagesToRemove::Untracked(1), RemovalReason::Duplicate);
    }

    /// Records that the queue has refused the session's publish or call with this sequence number.
    /// Drops the session's refusals that are more than [`REFUSAL_WINDOW_COMMANDS`] commands older.
    pub fn record_refusal(&mut self, slot: SessionSlot, seq: u64) {
        let refused = &mut self.sessions[slot].refused_seqs;
        NumberRange::append_number(refused, seq);
        refused.retain(|range| range.first + u64::from(range.len) + REFUSAL_WINDOW_COMMANDS > seq);
    }
}

/// Merges adjacent and overlapping ranges. The input must be sorted by the ranges' starts.
pub(crate) fn merge_ranges(ascending_ranges: impl Iterator<Item = Range<u64>>) -> Vec<Range<u64>> {
    let mut ranges: Vec<Range<u64>> = Vec::new();
    for part in ascending_ranges {
        match ranges.last_mut() {
            Some(range) if range.end >= part.start => range.end = range.end.max(part.end),
            _ => ranges.push(part),
        }
    }
    ranges
}

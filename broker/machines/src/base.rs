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
//! - A message is removed only with a reason: see `base/exits.rs`.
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
pub(crate) mod consumers;
mod credit;
mod dead_letters;
pub(crate) mod entries;
mod events;
pub(crate) mod exits;
mod live_entries;
pub mod loss;
mod machine;
pub(crate) mod modified;
mod parked;
mod received_origins;
mod recent_keys;
mod rules;
pub(crate) mod sessions;
pub(crate) mod slab;
pub mod snapshot;
mod stats;

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use bytes::Bytes;
use warren_proto::machine::{Meta, Stamp};
use warren_proto::queue::reply::Kind as ReplyKind;
use warren_proto::record::{Exit, NumberRange, SessionId, Stored};
use warren_proto::{NodeId, queue, version};

use self::backup::BackupSnapshot;
pub use self::bounds::Bounds;
pub use self::browse::{BrowseFrom, BrowsedMessage, BrowsedPart, Listed, MessageState};
pub use self::clock_lag::ClockLag;
pub use self::commands::repeat_shared_reply;
use self::consumers::{ActiveConsumers, Consumers};
pub use self::consumers::{UNWRITTEN_BYTES_MAX, UNWRITTEN_MAX};
pub(crate) use self::dead_letters::DeadLetters;
pub use self::dead_letters::{DeadLetter, Reason, Route};
pub use self::entries::apply_shared_system_command;
pub use self::exits::{Balance, Gone, Leaving};
use self::live_entries::LiveEntries;
pub use self::loss::{Losses, LostData};
pub use self::machine::{AnyMachine, MessageMachine};
pub use self::modified::Modified;
pub use self::parked::Parked;
pub(crate) use self::received_origins::ReceivedOrigins;
use self::recent_keys::RecentKeys;
pub use self::rules::{
    AllowedCommands, Arrival, DeliveryState, LogEntry, Malformed, NextEntry, Redelivered,
    RepeatCause, Rules, TakeBack, Verdict,
};
use self::slab::Slab;
pub use self::stats::{Cached, ConsumerRow, Details, LocalTotals, Scan, Stats, Totals};
pub use crate::queue_settings::{Arguments, DelayedRetry, Grouping, Kind, Overflow};

/// How many ended sessions the machine remembers. It ignores batches of these sessions that arrive
/// late; otherwise such a batch would create the session again.
const ENDED_SESSIONS_MAX: usize = 64;
/// The machine forgets that it refused a publish once the session's sequence numbers are this far
/// beyond it. A session never gets so far ahead of the replies that it has received.
pub const REFUSED_WINDOW: u64 = 1 << 16;

/// The consumer number in the deliveries of a protocol's own state machine, such as MQTT's, which
/// numbers and repeats its deliveries itself. No session gives this number to a real consumer.
pub const COPIES: u32 = u32::MAX;

/// Approximate overhead of an entry in a BTreeMap, in bytes.
pub(crate) const TREE_ENTRY: usize = 16;

/// The highest priority of a quorum queue; the lowest is 0.
const QUORUM_PRIORITY_MAX: u8 = 31;
/// The priority of a message without the priority property in a quorum queue.
const QUORUM_DEFAULT_PRIORITY: u8 = 4;

/// The queue's settings. Those from its declaration are the same on every replica; a policy can
/// change some of them later, with a command in the log: see `configure.rs`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Config {
    /// The queue type.
    pub kind: Kind,
    /// The queue is deleted when its last consumer ends. A queue that never had a consumer stays.
    pub auto_delete: bool,
    /// What the queue's arguments and policies set.
    pub settings: Arguments,
    /// The internal limits, which only tests change.
    pub bounds: Bounds,
}

impl Config {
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
    pub(crate) fn level(&self, priority: Option<u8>) -> Option<u8> {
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
    pub(crate) fn depends_on_ready(&self) -> bool {
        self.settings.len_max.is_some()
            || self.settings.bytes_max.is_some()
            || self.settings.has_unique_keys()
    }

    /// Whether all consumers get messages, or a single active one.
    fn active_consumers(&self) -> ActiveConsumers {
        if self.settings.single_active_consumer {
            let preempts = self.kind == Kind::Quorum;
            ActiveConsumers::Single { preempts }
        } else {
            ActiveConsumers::All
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
/// [`MessageMachine::take_freed`] returns: a basic.get without acknowledgement delivers a message
/// that the queue has already removed.
#[derive(Clone, Debug, PartialEq)]
pub enum Effect {
    /// The machine has applied all commands of the session up to `upto`. The publishes among them
    /// are confirmed, except those that are reported as refused.
    Applied {
        /// The session whose commands were applied.
        session: SessionId,
        /// The sequence number of the last applied command.
        upto: u64,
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
        seq: u64,
        /// Whether the message was delivered before.
        redelivered: bool,
        /// Whether the delivery is not committed yet. Only a [`Preview`](crate::queue::Preview)
        /// sets this.
        is_early: bool,
        /// How often the message was delivered before.
        acquired: u32,
        /// How many earlier deliveries of the message failed.
        failed: u32,
        /// The annotations that consumers have added to the message (AMQP 1.0 outcome `modified`).
        modified: Option<Modified>,
        /// Where the message is in the log.
        log_ref: LogRef,
    },
    /// The machine ignored a batch because earlier commands of the session are missing. The session
    /// has to send everything again from `expected`. If `expected` is 1 although the session has
    /// sent commands before, the machine was told that the session had ended.
    Gap {
        /// The session that must resend its commands.
        session: SessionId,
        /// The sequence number of the first missing command.
        expected: u64,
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
    QueueEnded,
    /// Hands the message at this place in the log to the leader's driver code, which distributes it
    /// to subscribers. The machine does not keep the message. Only the MQTT inbox has this effect.
    FanOut(LogRef),
    /// Hands a session's protocol-specific request (a *call*) to the leader's driver code, which
    /// has to answer it in place of the machine. The effect may be repeated until the driver has
    /// answered.
    Called {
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
    pub(crate) last_seq: u64,
    /// Sequence numbers of refused publishes, ascending. An entry is removed once the session has
    /// received the refusal.
    pub(crate) refused: Vec<NumberRange>,
    /// The slots of the session's consumers, by the session's number for them. Includes cancelled
    /// consumers that still have unsettled deliveries.
    #[serde(skip)]
    pub(crate) consumers: BTreeMap<u32, u32>,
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
    pub declared: Config,
    /// The version of `config`; 0 if `config` equals `declared`.
    pub config_version: u64,
    /// Whether the queue was deleted. All that is left then are the dead-lettered messages that it
    /// still has to forward.
    pub ended: bool,
    /// The user who has deleted the queue; empty if the broker has. This only labels an event, so
    /// snapshots leave it out.
    pub ended_by: Box<str>,
    pub(crate) sessions: Slab<Session>,
    /// The slot of each session in `sessions`.
    pub(crate) session_slots: BTreeMap<SessionId, u32>,
    pub(crate) consumers: Consumers,
    /// How many of the machine's messages each log entry holds.
    pub live_entries: LiveEntries,
    /// The most recently ended sessions, oldest first.
    pub(crate) ended_sessions: VecDeque<SessionId>,
    /// For each node, the newest session that was ended because the node was reported as down. The
    /// node's process may in fact still run, and resend the first batch of that session or of an
    /// older one. Such a batch must not be applied a second time.
    ended_with_node: BTreeMap<NodeId, SessionId>,
    /// The dead-lettered messages that this queue still has to forward to their target queues.
    pub(crate) dead_letters: DeadLetters,
    /// The messages that were received from other queues, in order to drop duplicates.
    pub(crate) received_origins: ReceivedOrigins,
    /// The de-duplication keys of recently accepted messages.
    pub(crate) recent_keys: RecentKeys,
    /// The term of the last entry; 0 before the first one.
    pub term: u64,
    /// The time of the entry that is being applied, in milliseconds since 1970.
    pub now_ms: u64,
    /// How far `now_ms` is behind the time that the nodes agree on.
    pub clock_lag: ClockLag,
    /// The highest format version that the machine has seen.
    version: u16,
    /// During a salvage, the index of the lost log entry that began it. A *salvage* replays only
    /// the sessions' publishes and calls from the log after such an entry: see [`loss`].
    pub salvage_since: Option<u64>,
    /// The log entries and messages that the queue has lost since it was created.
    pub losses: Losses,
    /// Event counts since the queue was created.
    pub totals: Totals,
    /// `totals` at the time when this replica started.
    pub initial_totals: Totals,
    /// Event counts since this replica started, which are not replicated.
    pub local_totals: LocalTotals,
    /// The snapshots of the backups in progress, by their ids.
    pub(crate) backups: BTreeMap<u64, BackupSnapshot>,
    /// The commands to open, close or release backup snapshots. They take effect at the end of the
    /// log entry that is being applied.
    pub(crate) backup_changes: Vec<queue::ChangeBackup>,
}

impl Base {
    fn new(config: Config) -> Self {
        Self {
            consumers: Consumers::new(config.active_consumers()),
            declared: config.clone(),
            config,
            config_version: 0,
            ended: false,
            ended_by: Box::default(),
            sessions: Slab::new(),
            session_slots: BTreeMap::new(),
            live_entries: LiveEntries::default(),
            ended_sessions: VecDeque::new(),
            ended_with_node: BTreeMap::new(),
            dead_letters: DeadLetters::new(),
            received_origins: ReceivedOrigins::default(),
            recent_keys: RecentKeys::default(),
            term: 0,
            now_ms: 0,
            clock_lag: ClockLag::default(),
            version: version::FIRST,
            salvage_since: None,
            losses: Losses::default(),
            totals: Totals::default(),
            initial_totals: Totals::default(),
            local_totals: LocalTotals::default(),
            backups: BTreeMap::new(),
            backup_changes: Vec::new(),
        }
    }

    /// Begins a log entry: adopts its index, term, time and format version.
    #[inline]
    pub fn open_entry(&mut self, meta: &Meta) {
        self.live_entries.open(meta.index);
        self.now_ms = meta.time_ms;
        self.term = meta.term;
        self.require_version(meta.version);
        if !self.recent_keys.is_empty() {
            self.recent_keys.expire(meta.time_ms);
        }
    }

    /// Notes that the cluster uses at least this format version. A command can reveal a new version
    /// before the log entries carry it, if the command's sender has heard of the upgrade before the
    /// leader.
    pub(crate) fn require_version(&mut self, version: u16) {
        self.version = self.version.max(version);
    }

    /// Whether nothing in the machine depends on the time: it has no message, de-duplication key or
    /// backup snapshot. Any of these can depend on the time even if the machine reports no next
    /// deadline.
    pub(crate) fn is_timeless(&self) -> bool {
        self.live_entries.len() == 0 && self.recent_keys.is_empty() && self.backups.is_empty()
    }

    /// The format version, the time and the clock lag of the last applied log entry.
    pub fn stamp(&self) -> Stamp {
        Stamp {
            version: self.version,
            time_ms: self.now_ms,
            lag_ms: self.clock_lag.lag_ms(),
        }
    }

    /// The id of the session in this slot.
    ///
    /// # Panics
    ///
    /// If the slot is vacant.
    #[inline]
    pub fn session(&self, slot: u32) -> SessionId {
        self.sessions[slot].id
    }

    /// The sessions that have sent commands and have not ended, ascending.
    pub fn sessions(&self) -> impl Iterator<Item = SessionId> {
        self.session_slots.keys().copied()
    }

    /// The sequence number of a session's last applied command; 0 if the session is unknown.
    pub fn last_seq(&self, session: SessionId) -> u64 {
        self.session_slots
            .get(&session)
            .map_or(0, |slot| self.sessions[*slot].last_seq)
    }

    /// The command that started the consumer; `None` if there is no such consumer or it was
    /// cancelled.
    pub fn attached(&self, session: SessionId, consumer: u32) -> Option<&queue::Attach> {
        let session = &self.sessions[*self.session_slots.get(&session)?];
        let consumer = self.consumers.get(*session.consumers.get(&consumer)?);
        (!consumer.cancelled).then_some(&consumer.attach)
    }

    /// The slot of the consumer to which the session in `session_slot` has given this number.
    #[inline]
    pub(crate) fn consumer_slot(&self, session_slot: u32, number: u32) -> Option<u32> {
        self.sessions[session_slot].consumers.get(&number).copied()
    }

    /// Appends the reply to the command `seq` of the session in `slot`.
    pub fn reply(&self, slot: u32, seq: u64, kind: ReplyKind, out: &mut Vec<Effect>) {
        out.push(Effect::reply(self.sessions[slot].id, seq, kind));
    }

    /// Appends a reply that answers no command, for the session in `slot`.
    pub(crate) fn notify(&self, slot: u32, kind: ReplyKind, out: &mut Vec<Effect>) {
        out.push(Effect::notice(self.sessions[slot].id, kind));
    }

    /// Whether the message comes from another queue, and was received from there before. A message
    /// that an operator moves is never a repeat.
    #[inline]
    pub fn is_repeat(&self, message: &Stored<'_>) -> bool {
        match message.origin {
            Some(origin) if !message.is_moved => self.received_origins.contains(&origin),
            _ => false,
        }
    }

    /// Records a message of the log entry at `index` as received, unless it is a repeat (see
    /// [`Base::is_repeat`]). Returns whether the message is new.
    #[inline]
    pub fn record_if_new(&mut self, message: &Stored<'_>, index: u64) -> bool {
        if self.is_repeat(message) {
            return false;
        }
        if !message.is_moved {
            self.received_origins.record(message.origin, index);
        }
        true
    }

    /// Counts an arriving message that is dropped because it is a duplicate.
    pub(crate) fn count_duplicate(&mut self) {
        self.totals.diverted += 1;
        self.exits().remove(Leaving::Untracked(1), Exit::Duplicate);
    }

    /// Remembers that the session's publish or call with this sequence number is refused, and
    /// forgets refusals that are older than [`REFUSED_WINDOW`].
    pub fn record_refused(&mut self, slot: u32, seq: u64) {
        let refused = &mut self.sessions[slot].refused;
        NumberRange::push(refused, seq);
        refused.retain(|range| range.first + u64::from(range.len) + REFUSED_WINDOW > seq);
    }
}

/// Merges adjacent and overlapping ranges. `parts` must be ascending.
pub(crate) fn merge_ranges(parts: impl Iterator<Item = Range<u64>>) -> Vec<Range<u64>> {
    let mut ranges: Vec<Range<u64>> = Vec::new();
    for part in parts {
        match ranges.last_mut() {
            Some(range) if range.end >= part.start => range.end = range.end.max(part.end),
            _ => ranges.push(part),
        }
    }
    ranges
}

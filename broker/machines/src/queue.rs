//! The state machine of a queue: its messages, its consumers, and how far each session's commands are applied.
//!
//! A replica of a durable queue applies its log entries to this machine; a transient queue applies each mailbox message
//! to it. The machine has no actors, disk or clock, and does not know which replica leads. It does not keep message
//! bodies: it remembers where in the log each message is (see [`LogRef`]).
//!
//! ```text
//!   publish -> ready -> unacked (delivered, not settled) -> acknowledged: removed
//!                ^ |             |         |
//!                +-|-------------+         |    requeued: released, rejected, or the session ended
//!                  v                       v
//!                 dead letter: expired, over a limit, refused by consumers -> sent to its targets: removed
//! ```
//!
//! A stream works differently: it appends published messages and keeps them until retention removes them. No message is
//! ready or unacked. The machine knows the consumers, but `readers.rs` reads the messages for them. See [`Stream`].
//!
//! Two queues serve MQTT: see `machine/store.rs` and `machine/mqtt.rs`.
//!
//! The leader of a durable queue delivers some messages before the deliveries are committed: see `machine/preview.rs`.
//! The next leader finds out who holds them: see `machine/handover.rs`.
//!
//! Invariants, after every command:
//! - A message is in exactly one state: ready, delayed (a retry that waits), unacked, dead letter, or removed. It is
//!   removed only with a reason: see `machine/exits.rs`.
//! - While a consumer has credit, no message is ready. No ready message has expired, and the ready messages do not
//!   exceed the queue's limits. There are two exceptions, during which no message is delivered: a handover, and very
//!   many messages that have expired at once, which are removed in steps.
//! - Within a priority, messages that were never delivered have higher numbers than those that were, unless the
//!   latter come from a backup, or their publishes were lost with a leader.
//! - Each command of a session is applied once and in order, even if it arrives several times. A dead letter from
//!   another queue is also accepted once.
//! - The machine remembers that it refused a publish until the publisher's session has received the refusal.

mod attribute_index;
mod backup;
mod block_map;
mod bounds;
mod browse;
mod commands;
mod configure;
mod consumers;
mod credit;
mod dead_letters;
mod delayed;
mod details;
mod disposal;
mod ended_sessions;
mod events;
mod exits;
mod handover;
mod invariants;
mod live_entries;
mod loss;
mod messages;
mod modified;
mod mqtt;
mod preview;
mod ready;
mod received_origins;
mod slab;
mod snapshot;
mod stats;
pub mod store;
mod stream;
mod timeouts;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;

pub use crate::queue_settings::{Arguments, DelayedRetry, Duty, Kind, Overflow};
use warren_proto::machine::{Meta, Stamp};
use warren_proto::mqtt::{Subscription, request::Kind as Request};
use warren_proto::queue::reply::Kind as ReplyKind;
use warren_proto::record::{self, Batch, Command, Exit, NumberRange, SessionId, Stored, batches};
use warren_proto::{queue, version};

use self::attribute_index::AttributeIndex;
use self::backup::Cut;
pub use self::backup::CutReader;
use self::block_map::BlockMap;
pub use self::bounds::Bounds;
pub use self::browse::{BrowseFrom, BrowsedMessage, BrowsedPart, MessageState};
use self::consumers::{ActiveConsumers, Consumers};
pub use self::consumers::{UNWRITTEN_BYTES_MAX, UNWRITTEN_MAX};
use self::dead_letters::DeadLetters;
pub use self::dead_letters::{DeadLetter, Reason, Route};
use self::delayed::DelayedMessages;
pub use self::details::{Cached, Details};
use self::exits::Leaving;
pub use self::exits::{Balance, Gone};
use self::handover::Handover;
use self::live_entries::LiveEntries;
pub use self::loss::Losses;
pub use self::modified::Modified;
pub use self::preview::{Early, Preview};
use self::ready::{Message, Ready};
use self::received_origins::ReceivedOrigins;
use self::slab::Slab;
pub use self::stats::{ConsumerRow, LocalTotals, Stats, Totals};
use self::store::Store;
pub use self::stream::Stream;

/// How many ended sessions the machine remembers. It ignores batches of these sessions that arrive late; otherwise such
/// a batch would create the session again.
const ENDED_SESSIONS_MAX: usize = 64;
/// The machine forgets that it refused a publish once the session's sequence numbers are this far beyond it. A session
/// never gets so far ahead of the replies that it has received.
pub const REFUSED_WINDOW: u64 = 1 << 16;

/// While an unused queue waits for its `x-expires`, its leader writes an entry in each quarter of that time, but not
/// more often than this. The entries show that the queue could have been used.
const IDLE_CHECK_MIN_MS: u64 = 5_000;
/// If such an entry is more than this many milliseconds late, the leader's process was frozen or its machine suspended.
const IDLE_CHECK_LATE_MS: u64 = 2_000;

/// The highest priority of a quorum queue; the lowest is 0.
const QUORUM_PRIORITY_MAX: u8 = 31;
/// The priority of a message without the priority property in a quorum queue.
const QUORUM_DEFAULT_PRIORITY: u8 = 4;

/// The queue's settings. Those from its declaration are the same on every replica; a policy can change some of them
/// later, with a command in the log: see `configure.rs`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Config {
    /// The queue type.
    pub kind: Kind,
    /// The queue is deleted when its last consumer ends. A queue that never had a consumer stays.
    pub auto_delete: bool,
    /// What the queue's arguments and policies set.
    pub settings: Arguments,
    pub bounds: Bounds,
}

impl Config {
    fn default_priority(&self) -> u8 {
        match self.kind {
            Kind::Classic | Kind::Stream => 0,
            Kind::Quorum => QUORUM_DEFAULT_PRIORITY,
        }
    }

    /// The priority level for a message with this priority property.
    fn level(&self, priority: Option<u8>) -> Option<u8> {
        let max = match self.kind {
            Kind::Classic => self.settings.priority_max?,
            Kind::Quorum => QUORUM_PRIORITY_MAX,
            Kind::Stream => return None,
        };
        priority.map(|priority| priority.min(max))
    }

    /// Whether the outcome of a publish depends on the ready messages, because of a length limit or deduplication. If
    /// so, all expired messages must be removed first.
    fn depends_on_ready(&self) -> bool {
        self.settings.len_max.is_some() || self.settings.bytes_max.is_some() || self.settings.deduplicates
    }

    fn active_consumers(&self) -> ActiveConsumers {
        if self.settings.single_active_consumer {
            let preempts = self.kind == Kind::Quorum;
            ActiveConsumers::Single { preempts }
        } else {
            ActiveConsumers::All
        }
    }
}

/// A reference to a message in the log: its publish payload is at `offset..offset + len` in the payload of the log
/// entry at `index`.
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

/// What the leader has to do after the machine has applied a command. An effect can be performed twice or, if the
/// leader fails, never; sessions use the sequence numbers to ignore duplicates.
///
/// The leader must perform the effects before it deletes the log entries that [`QueueMachine::take_freed`] returns: a
/// basic.get without acknowledgement delivers a message that the queue has already removed.
#[derive(Clone, Debug, PartialEq)]
pub enum Effect {
    /// The machine has applied all commands of the session up to `upto`. The publishes among them are confirmed, except
    /// those that are reported as refused.
    Applied {
        /// The session whose commands were applied.
        session: SessionId,
        /// The sequence number of the last applied command.
        upto: u64,
    },
    /// The queue refused these publishes, or could not decode these commands. Sent again with every [`Effect::Applied`]
    /// until the session has acknowledged it with [`Command::RepliesReceived`].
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
        reply: queue::Reply,
    },
    /// Delivers a message to a session. The fields are those of [`warren_proto::record::Delivery`].
    Deliver {
        /// The session to deliver to.
        session: SessionId,
        /// The session's number for the consumer; 0 for a basic.get.
        consumer: u32,
        /// The number of this delivery to the consumer, counted from 1 without gaps; 0 for a basic.get.
        delivery_id: u64,
        /// For a basic.get, the sequence number of the command. For a stream, the offset at which the consumer's
        /// previous delivery left off, so that the session can detect a missed delivery. Otherwise 0.
        get_seq: u64,
        /// The message's number in the queue. In a stream, its offset.
        seq: u64,
        /// Whether the message was delivered before.
        redelivered: bool,
        /// Whether the delivery is not committed yet. Only a [`Preview`] sets this.
        is_early: bool,
        /// How often the message was delivered before.
        acquired: u32,
        /// How many earlier deliveries of the message failed.
        failed: u32,
        /// What consumers have added to the message.
        modified: Option<Modified>,
        /// Where the message is in the log.
        log_ref: LogRef,
    },
    /// The machine ignored a batch because earlier commands of the session are missing. The session has to send
    /// everything again from `expected`. If `expected` is 1 although the session has sent commands before, the machine
    /// was told that the session had ended.
    Gap {
        /// The session that must resend its commands.
        session: SessionId,
        /// The sequence number of the first missing command.
        expected: u64,
    },
    /// The machine has applied the end of a session, so the session's node can stop resending that notice.
    SessionEnded {
        /// The session that ended.
        session: SessionId,
    },
    /// The queue has cancelled a consumer, because it did not settle a message in time or because its node was
    /// unreachable or down, and has requeued the messages concerned.
    ConsumerTimedOut {
        /// The consumer's session.
        session: SessionId,
        /// The session's number for the consumer.
        consumer: u32,
    },
    /// The queue was deleted, has expired, or was auto-deleted. Only its dead letters are left.
    QueueEnded,
    /// An inbox has got this message for its subscribers.
    FanOut(LogRef),
    /// A session changes its subscription to an inbox, which has to answer. It may be repeated until then.
    Subscription { session: SessionId, seq: u64, subscription: Box<Subscription> },
}

/// A message that was delivered and is not settled.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
struct Unacked {
    log_ref: LogRef,
    /// The number of the delivery to the consumer; for [`Unacked::GET`] the sequence number of the basic.get.
    delivery: u64,
    /// The session's slot in [`QueueMachine::sessions`].
    session: u32,
    /// The consumer's slot in [`QueueMachine::consumers`], or [`Unacked::GET`].
    consumer: u32,
    /// How often the message was delivered before this delivery.
    acquired: u32,
    /// How many earlier deliveries of the message failed.
    failed: u32,
    /// When it was delivered, in milliseconds since 1970; 0 if the consumer has no acknowledgement timeout.
    delivered_ms: u64,
}

impl Unacked {
    /// Marks a message that was delivered by a basic.get and not to a consumer.
    const GET: u32 = u32::MAX;

    /// Whether it is an orphan: its publish was lost, so it has no place in the log. See `machine/handover.rs`.
    #[inline]
    const fn is_orphan(&self) -> bool {
        self.log_ref.index == 0
    }

    #[inline]
    const fn new(message: Message, session: u32, consumer: u32, delivery: u64) -> Self {
        Self {
            log_ref: message.log_ref,
            delivery,
            session,
            consumer,
            acquired: message.acquired,
            failed: message.failed,
            delivered_ms: 0,
        }
    }
}

#[derive(Clone, Debug, Default, serde::Serialize, serde::Deserialize)]
struct Session {
    id: SessionId,
    /// The sequence number of the session's last applied command.
    last_seq: u64,
    /// The number of messages that were delivered to the session and are not settled.
    #[serde(skip)]
    unacked: u64,
    /// Sequence numbers of refused publishes, ascending. An entry is removed once the session has received the refusal.
    refused: Vec<NumberRange>,
    /// The slots of the session's consumers, by the session's number for them. Includes cancelled consumers that still
    /// have unsettled deliveries.
    #[serde(skip)]
    consumers: BTreeMap<u32, u32>,
    /// Whether the session has started a consumer or sent a basic.get, so that it may be sent early deliveries.
    is_receiver: bool,
    /// The term of the handover that the session has not answered; 0 if there is none.
    unfenced_term: u64,
}

/// The state of one queue.
#[derive(Clone, Debug)]
pub struct QueueMachine {
    config: Config,
    /// The settings that the queue was declared with.
    declared: Config,
    /// The version of `config`; 0 if `config` equals `declared`.
    config_version: u64,
    ended: bool,
    ready: Ready,
    unacked: BlockMap<Unacked>,
    unacked_bytes: u64,
    delayed: DelayedMessages,
    sessions: Slab<Session>,
    session_slots: BTreeMap<SessionId, u32>,
    consumers: Consumers,
    live_entries: LiveEntries,
    /// The most recently ended sessions, oldest first.
    ended_sessions: VecDeque<SessionId>,
    /// For each node, the newest session that ended because the node was down. The node's process may still run, and send
    /// a session's first batch again: it must not be applied a second time, for that session or an older one.
    ended_with_node: BTreeMap<u64, SessionId>,
    attribute_index: AttributeIndex,
    dead_letters: DeadLetters,
    received_origins: ReceivedOrigins,
    /// The stream's messages; `None` if the queue is not a stream.
    stream: Option<Box<Stream>>,
    store: Option<Box<Store>>,
    /// `None` unless the queue is an MQTT session's own.
    packet_ids: Option<Box<mqtt::PacketIds>>,
    /// When the queue was last used, in milliseconds since 1970. 0 before the first entry, and if the queue does not
    /// expire.
    last_used_ms: u64,
    /// The term of the last entry; 0 before the first one.
    term: u64,
    /// What the leader of `term` may have delivered early.
    lease: queue::Lease,
    /// Leaders before this term may have delivered messages whose publishes were lost.
    doubted_term: u64,
    handover: Option<Box<Handover>>,
    /// No acknowledgement timeout can pass before this time, in milliseconds since 1970; 0 if no delivery has a
    /// timeout.
    next_timeout_ms: u64,
    /// The time of the entry that is being applied, in milliseconds since 1970.
    now_ms: u64,
    /// How many more expired messages this entry can remove.
    expired_left: usize,
    /// The highest entry version that the machine has seen.
    version: u16,
    /// See `machine/loss.rs`.
    salvage_since: Option<u64>,
    losses: Losses,
    totals: Totals,
    /// `totals` at the time when this replica started.
    initial_totals: Totals,
    local_totals: LocalTotals,
    /// For `local_totals`: the unacked messages that their sessions acknowledge in place of the clients.
    acked_by_sessions: BTreeSet<u64>,
    /// The cuts of the backups in progress, by their ids.
    cuts: BTreeMap<u64, Cut>,
    /// The changes of cuts that wait for the end of the entry that is being applied.
    cut_changes: Vec<queue::ChangeCut>,
}

impl QueueMachine {
    /// Creates an empty queue.
    pub fn new(config: Config) -> Self {
        Self {
            ready: Ready::new(config.default_priority()),
            consumers: Consumers::new(config.active_consumers()),
            declared: config.clone(),
            stream: (config.kind == Kind::Stream).then(Box::default),
            store: (config.settings.duty == Duty::Store).then(Box::default),
            packet_ids: None,
            config,
            config_version: 0,
            ended: false,
            unacked: BlockMap::new(),
            unacked_bytes: 0,
            delayed: DelayedMessages::default(),
            sessions: Slab::new(),
            session_slots: BTreeMap::new(),
            live_entries: LiveEntries::default(),
            ended_sessions: VecDeque::new(),
            ended_with_node: BTreeMap::new(),
            attribute_index: AttributeIndex::default(),
            dead_letters: DeadLetters::new(),
            received_origins: ReceivedOrigins::default(),
            last_used_ms: 0,
            term: 0,
            lease: queue::Lease::default(),
            doubted_term: 0,
            handover: None,
            next_timeout_ms: 0,
            now_ms: 0,
            expired_left: 0,
            version: version::FIRST,
            salvage_since: None,
            losses: Losses::default(),
            totals: Totals::default(),
            initial_totals: Totals::default(),
            local_totals: LocalTotals::default(),
            acked_by_sessions: BTreeSet::new(),
            cuts: BTreeMap::new(),
            cut_changes: Vec::new(),
        }
    }

    /// Applies one log entry and appends to `out` what the leader has to do. Must be called once for each index, in
    /// ascending order from 1.
    ///
    /// Accepts any bytes. If a batch cannot be decoded, the machine ignores the rest of the entry, so that all replicas
    /// do the same.
    pub fn apply(&mut self, meta: &Meta, payload: &[u8], out: &mut Vec<Effect>) {
        self.open_entry(meta, payload, out);
        self.apply_batches(meta.index, batches(payload), out);
        self.close_entry(meta, payload);
    }

    /// Does what follows an entry's commands.
    fn close_entry(&mut self, meta: &Meta, payload: &[u8]) {
        self.live_entries.close();
        self.count_store_entry(meta.index, payload.len());
        if let Some(stream) = &mut self.stream {
            let dropped = stream.close(payload, &self.config, self.now_ms);
            self.totals.expired += dropped.expired;
            self.totals.overflowed += dropped.over_limit;
            self.exits().remove(Leaving::Untracked(dropped.expired), Exit::Expired);
            self.exits().remove(Leaving::Untracked(dropped.over_limit), Exit::MaxLen);
        }
        if !self.cuts.is_empty() || !self.cut_changes.is_empty() {
            self.change_cuts(meta.index);
        }
        self.assert_invariants();
    }

    /// Does what precedes an entry's commands: notices a new leader, and lets time pass.
    fn open_entry(&mut self, meta: &Meta, payload: &[u8], out: &mut Vec<Effect>) {
        self.live_entries.open(meta.index);
        if let Some(stream) = &mut self.stream {
            stream.open(meta.index);
        }
        // Whether the previous entry left expired messages in the queue. Consumers get nothing until all of them are
        // removed.
        let had_expired_left = self.attribute_index.has_due(self.now_ms);
        let was_frozen =
            self.next_idle_check().is_some_and(|due_ms| meta.time_ms > due_ms.saturating_add(IDLE_CHECK_LATE_MS));
        let has_new_leader = self.term > 0 && self.term != meta.term;
        (self.now_ms, self.term) = (meta.time_ms, meta.term);
        self.version = self.version.max(meta.version);
        if was_frozen || has_new_leader || self.salvage_since.is_some() {
            // Restart the `x-expires` idle time, because nobody could use the queue while it had no working leader.
            self.record_use();
        }
        if has_new_leader {
            self.begin_handover(out);
        }
        self.expired_left = if self.may_expire_in_steps(payload) { self.config.bounds.expired_max } else { usize::MAX };
        self.advance_time(had_expired_left, out);
        self.advance_store();
        if had_expired_left {
            self.after_change(out);
        }
    }

    fn apply_batches<'a>(
        &mut self,
        index: u64,
        batches: impl Iterator<Item = record::Result<Batch<'a>>>,
        out: &mut Vec<Effect>,
    ) {
        for batch in batches {
            match batch {
                Ok(batch) if batch.session == SessionId::SYSTEM => self.apply_system_batch(&batch, out),
                Ok(batch) => self.apply_session_batch(index, &batch, out),
                Err(_) => self.totals.malformed += 1,
            }
        }
    }

    /// Applies a batch of a session's commands.
    fn apply_session_batch(&mut self, index: u64, batch: &Batch<'_>, out: &mut Vec<Effect>) {
        let (session, count) = (batch.session, u64::from(batch.count));
        // `end` is the sequence number after the last command of the batch.
        let Some(end) = batch.first_seq.checked_add(count).filter(|_| batch.first_seq > 0) else {
            self.totals.malformed += 1;
            return;
        };
        if self.ended_sessions.contains(&session) {
            return;
        }
        let known = self.session_slots.get(&session).copied();
        if known.is_none() && self.has_ended_with_node(session) {
            out.push(forgotten(session));
            return;
        }
        let last_seq = known.map_or(0, |slot| self.sessions[slot].last_seq);
        if batch.first_seq - 1 > last_seq && self.salvage_since.is_none() {
            if let Some(slot) = known {
                self.report_refused(slot, out);
            }
            out.push(Effect::Gap { session, expected: last_seq + 1 });
            return;
        }
        let slot = known.unwrap_or_else(|| {
            let slot = self.sessions.insert(Session { id: session, ..Session::default() });
            self.session_slots.insert(session, slot);
            slot
        });
        let mut commands = batch.commands();
        let mut is_valid = true;
        for seq in batch.first_seq..end {
            let done = match commands.next() {
                Some(Ok(command)) if self.is_ignored(&command) => true,
                // A salvage accepts gaps, so it cannot tell a repeated publish from one that fills a gap.
                Some(Ok(command)) if seq > last_seq || self.salvage_since.is_some() => {
                    self.apply_command(index, batch, slot, seq, command, out)
                }
                Some(Ok(command)) => self.repeat_reply(slot, seq, &command, out),
                Some(Err(_)) | None => false,
            };
            if !done {
                // The remaining commands count as applied; otherwise the session would send them again forever.
                is_valid = false;
                let len = u32::try_from(end - seq).expect("a batch counts its commands in 32 bits");
                out.push(Effect::Refused { session, range: NumberRange { first: seq, len } });
                break;
            }
        }
        // Commands beyond the batch's declared count have no sequence number, so they are ignored as well.
        if !is_valid || commands.next().is_some() {
            self.totals.malformed += 1;
        }
        let upto = last_seq.max(end - 1);
        self.sessions[slot].last_seq = upto;
        if self.salvage_since.is_some() {
            // An answer would also confirm the publishes in a gap.
            return;
        }
        self.report_refused(slot, out);
        self.ask_to_fence(slot, out);
        out.push(Effect::Applied { session, upto });
    }

    /// Applies a command that was not applied before. Returns false if a session must not send this command, or if it
    /// cannot be decoded; then nothing has changed.
    fn apply_command(
        &mut self,
        index: u64,
        batch: &Batch<'_>,
        slot: u32,
        seq: u64,
        command: Command<'_>,
        out: &mut Vec<Effect>,
    ) -> bool {
        match command {
            Command::Publish { offset, payload } => {
                let Ok(len) = u32::try_from(payload.len()) else {
                    return false;
                };
                let Ok(message) = Stored::decode(payload) else {
                    return false;
                };
                let log_ref = LogRef { index, offset, len };
                let is_accepted = match self.config.settings.duty {
                    _ if self.ended => false,
                    Duty::Queue => self.publish(log_ref, &message, payload, batch.speculation),
                    Duty::Store => self.publish_to_store(self.sessions[slot].id, log_ref, &message),
                    Duty::Inbox => self.publish_to_inbox(log_ref, &message, out),
                };
                if !is_accepted {
                    self.record_refused(slot, seq);
                }
            }
            Command::Mqtt { offset, payload, request } => {
                let message = (!payload.is_empty()).then(|| Stored::decode(payload)).transpose();
                let (Ok(len), Ok(message)) = (u32::try_from(payload.len()), message) else {
                    return false;
                };
                let message = message.map(|message| (LogRef { index, offset, len }, message));
                if !self.apply_mqtt((slot, seq), request, message, out) {
                    self.record_refused(slot, seq);
                }
            }
            Command::Restore { offset, payload, state } => {
                let (Ok(len), Ok(message)) = (u32::try_from(payload.len()), Stored::decode(payload)) else {
                    return false;
                };
                if self.ended || !self.restore_message(LogRef { index, offset, len }, &message, payload, &state) {
                    self.record_refused(slot, seq);
                }
            }
            Command::Settle { outcome, ranges } => self.settle(slot, outcome, &ranges),
            Command::Modify(modify) => self.modify(slot, &modify),
            Command::Written(report) => {
                if let Some(consumer) = self.sessions[slot].consumers.get(&report.consumer) {
                    self.consumers.written(*consumer, report.written);
                }
            }
            Command::Grant(grant) => {
                if let Some(consumer) = self.sessions[slot].consumers.get(&grant.consumer) {
                    self.consumers.grant(*consumer, &grant);
                }
            }
            Command::Claims(claims) => self.claim(slot, &claims.claims),
            Command::Fenced(fenced) => self.fenced(slot, fenced.term, out),
            Command::RepliesReceived(received) => {
                let refused = &mut self.sessions[slot].refused;
                refused.retain(|range| range.first + u64::from(range.len) - 1 > received.upto);
            }
            // A deleted queue refuses consumers but does not answer basic.get, purge or a request for counts: the
            // session learns from the metadata that the queue is gone.
            Command::Get(_) | Command::Purge | Command::Stat if self.ended => {}
            Command::Attach(attach) => {
                let kind = self.attach(slot, attach, out);
                self.reply(slot, seq, kind, out);
            }
            Command::Cancel(cancel) => {
                let queue_ended = self.ended || self.ends_with(slot, cancel.consumer);
                self.reply(slot, seq, ReplyKind::Cancelled(queue::Cancelled { queue_ended }), out);
                self.cancel(slot, &cancel, out);
            }
            Command::Get(get) if get.peek_position > 0 => {
                self.expire_all();
                self.peek(slot, seq, get.peek_position, out);
            }
            Command::Get(get) => self.get(slot, seq, get, out),
            Command::Purge => {
                let count = self.purge();
                self.reply(slot, seq, ReplyKind::Purged(queue::Purged { count }), out);
            }
            Command::Stat => {
                self.record_use();
                self.stat(slot, seq, out);
            }
            Command::Delete(delete) => self.delete(slot, seq, &delete, out),
            Command::SessionDown(_)
            | Command::NodeDown { .. }
            | Command::NodeUnreachable { .. }
            | Command::Tick
            | Command::RemoveDeadLetters(..)
            | Command::EntriesLost(_)
            | Command::PartsLost(..)
            | Command::MessagesLost(_)
            | Command::ChangeCut(_)
            | Command::Lease(_)
            | Command::Read(_)
            | Command::EndHandover
            | Command::Configure(_) => return false,
        }
        self.after_change(out);
        true
    }

    /// Runs after every command: delivers ready messages to consumers with credit, then removes expired messages and
    /// those that exceed a limit. Last, it answers grants.
    #[inline]
    fn after_change(&mut self, out: &mut Vec<Effect>) {
        self.deliver_ready(out);
        self.expire();
        self.enforce_limits();
        if self.consumers.has_credit_reports() {
            self.report_credits(out);
        }
    }

    fn record_refused(&mut self, slot: u32, seq: u64) {
        let refused = &mut self.sessions[slot].refused;
        NumberRange::push(refused, seq);
        refused.retain(|range| range.first + u64::from(range.len) + REFUSED_WINDOW > seq);
    }

    /// Repeats the refusals that the session may not have received. Must precede [`Effect::Applied`] and
    /// [`Effect::Gap`], which would otherwise confirm the refused publishes.
    ///
    /// A deleted queue also sends a `Deleted` reply, so that the session treats the publishes as lost rather than
    /// refused: they must not be nacked if another queue has accepted them.
    #[inline]
    fn report_refused(&self, slot: u32, out: &mut Vec<Effect>) {
        let Session { id, refused, .. } = &self.sessions[slot];
        if self.ended && !refused.is_empty() {
            self.reply(slot, 0, ReplyKind::Deleted(queue::Deleted { count: 0 }), out);
        }
        out.extend(refused.iter().map(|range| Effect::Refused { session: *id, range: *range }));
    }

    /// Applies a batch of system commands. They have no sequence numbers, because applying them twice does no harm.
    fn apply_system_batch(&mut self, batch: &Batch<'_>, out: &mut Vec<Effect>) {
        let mut commands = batch.commands();
        for _ in 0..batch.count {
            match commands.next() {
                Some(Ok(Command::SessionDown(session))) if session != SessionId::SYSTEM => {
                    self.remember_ended(session);
                    out.push(Effect::SessionEnded { session });
                    let ended: Vec<u32> = self.session_slots.get(&session).copied().into_iter().collect();
                    self.end_sessions(&ended, out);
                }
                Some(Ok(Command::NodeDown { node, incarnation })) => {
                    let ended = self.sessions_of(node, incarnation);
                    if let Some(newest) = ended.last().map(|slot| self.sessions[*slot].id) {
                        let before = self.ended_with_node.entry(node).or_insert(newest);
                        *before = newest.max(*before);
                    }
                    out.extend(ended.iter().map(|slot| forgotten(self.sessions[*slot].id)));
                    self.end_sessions(&ended, out);
                }
                Some(Ok(Command::NodeUnreachable { node, incarnation })) => {
                    let unreachable = self.sessions_of(node, incarnation);
                    self.disconnect(unreachable, out);
                }
                // `advance_time` has done everything that is due, before the entry's batches are applied.
                Some(Ok(Command::Tick)) => {}
                Some(Ok(Command::RemoveDeadLetters(exit, ranges))) => self.remove_dead_letters(exit, &ranges),
                Some(Ok(Command::Delete(_))) => self.end(out),
                Some(Ok(Command::EntriesLost(entries))) => self.remove_lost(&entries, None, out),
                Some(Ok(Command::PartsLost(index, holes))) => self.remove_parts(index, &holes, out),
                Some(Ok(Command::MessagesLost(lost))) => self.count_lost(&lost),
                Some(Ok(Command::ChangeCut(change))) => self.cut_changes.push(change),
                Some(Ok(Command::Configure(configure))) => self.configure(&configure),
                Some(Ok(Command::Lease(lease))) => self.set_lease(lease),
                Some(Ok(Command::Mqtt {
                    request: request @ (Request::QueuesDeleted(_) | Request::Checked(_) | Request::Rewrite(_)),
                    offset,
                    payload,
                })) => {
                    let log_ref = LogRef { index: self.live_entries.open_index(), offset, len: payload.len() as u32 };
                    let message = Stored::decode(payload).ok().map(|message| (log_ref, message));
                    self.apply_to_store((SessionId::SYSTEM, 0), request, message, out);
                }
                Some(Ok(Command::EndHandover)) => self.end_handover(out),
                Some(_) | None => {
                    self.totals.malformed += 1;
                    return;
                }
            }
            self.after_change(out);
        }
    }

    fn deliver(&self, number: u64, unacked: &Unacked) -> Effect {
        let (consumer, delivery_id, get_seq) = match unacked.consumer {
            Unacked::GET => (0, 0, unacked.delivery),
            slot => (self.consumers.get(slot).attach.consumer, unacked.delivery, 0),
        };
        Effect::Deliver {
            session: self.sessions[unacked.session].id,
            consumer,
            delivery_id,
            get_seq,
            seq: number,
            redelivered: unacked.acquired > 0,
            is_early: false,
            acquired: unacked.acquired,
            failed: unacked.failed,
            modified: self.attribute_index.modified(number).cloned(),
            log_ref: unacked.log_ref,
        }
    }

    fn reply(&self, slot: u32, seq: u64, kind: ReplyKind, out: &mut Vec<Effect>) {
        let session = self.sessions[slot].id;
        out.push(Effect::Reply { session, seq, reply: queue::Reply { kind: Some(kind) } });
    }

    /// Appends the effects that a new leader has to perform even if the previous leader has already performed them.
    pub fn entered_leader(&self, out: &mut Vec<Effect>) {
        if self.ended {
            out.push(Effect::QueueEnded);
        }
        self.repeat_handover(out);
        if self.stream.is_none() {
            return;
        }
        for row in self.consumers() {
            let consumer = row.attach.consumer;
            let kind = Some(ReplyKind::ReaderUnknown(queue::ReaderUnknown { consumer }));
            out.push(Effect::Reply { session: row.session, seq: 0, reply: queue::Reply { kind } });
        }
    }

    /// The version and the time of the last applied entry.
    pub fn stamp(&self) -> Stamp {
        Stamp { version: self.version, time_ms: self.now_ms }
    }

    /// Whether the log entry at `index` holds a message that is still in the queue, or in a cut.
    #[inline]
    pub fn is_live(&self, index: u64) -> bool {
        self.holds(index) || self.is_in_cut(index)
    }

    /// Whether the log entry at `index` holds a message that is still in the queue.
    #[inline]
    pub fn holds(&self, index: u64) -> bool {
        match &self.stream {
            None => self.live_entries.is_live(index),
            Some(stream) => stream.is_live(index),
        }
    }

    /// The indexes of the log entries that hold a message of the queue or of a cut, ascending.
    pub fn live(&self) -> Vec<Range<u64>> {
        let mut ranges = self.held();
        ranges.extend(self.cuts.values().flat_map(|cut| cut.queue.held()));
        ranges.sort_by_key(|range| range.start);
        joined(ranges.into_iter())
    }

    fn held(&self) -> Vec<Range<u64>> {
        match &self.stream {
            None => joined(self.live_entries.live().map(|index| index..index + 1)),
            Some(stream) => joined(stream.live()),
        }
    }

    /// Appends the indexes of the log entries whose last message was removed since the previous call, each once.
    #[inline]
    pub fn take_freed(&mut self, out: &mut Vec<u64>) {
        self.live_entries.take_freed(out);
        if let Some(stream) = &mut self.stream {
            stream.take_freed(out);
        }
        if !self.cuts.is_empty() {
            out.retain(|index| !self.is_in_cut(*index));
        }
    }

    /// The messages of a stream; `None` if the queue is not a stream.
    #[inline]
    pub fn stream(&self) -> Option<&Stream> {
        self.stream.as_deref()
    }

    /// The command that started the consumer; `None` if there is no such consumer or it was cancelled.
    pub fn attached(&self, session: SessionId, consumer: u32) -> Option<&queue::Attach> {
        let session = &self.sessions[*self.session_slots.get(&session)?];
        let consumer = self.consumers.get(*session.consumers.get(&consumer)?);
        (!consumer.cancelled).then_some(&consumer.attach)
    }
}

/// Tells a session that the queue has ended it with its node. If the node is alive after all, the connection closes.
fn forgotten(session: SessionId) -> Effect {
    Effect::Reply { session, seq: 0, reply: queue::Reply { kind: Some(ReplyKind::Forgotten(queue::Forgotten {})) } }
}

/// Merges adjacent and overlapping ranges. `parts` must be ascending.
fn joined(parts: impl Iterator<Item = Range<u64>>) -> Vec<Range<u64>> {
    let mut ranges: Vec<Range<u64>> = Vec::new();
    for part in parts {
        match ranges.last_mut() {
            Some(range) if range.end >= part.start => range.end = range.end.max(part.end),
            _ => ranges.push(part),
        }
    }
    ranges
}

#[cfg(test)]
mod tests;

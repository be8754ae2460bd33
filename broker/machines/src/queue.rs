//! The state machine of a classic or a quorum queue: its messages, and who holds them.
//!
//! ```text
//!   publish -> ready -> unacked (delivered, not settled) -> acknowledged: removed
//!                ^ |             |         |
//!                +-|-------------+         |    requeued: released, rejected, or the session ended
//!                  v                       v
//!                 dead letter: expired, over a limit, refused by consumers -> sent to its targets: removed
//! ```
//!
//! The leader of a durable queue delivers some messages *early*, before the deliveries are
//! committed: see `queue/preview.rs`. Its *lease* says how many. The next leader finds out who
//! holds these messages in a *handover*: see `queue/handover.rs`.
//!
//! A *message group* is the messages with the same key. It *holds up* its ready messages while too
//! many of its others are unsettled. A *slot* is the index of a session or a consumer in the
//! machine.
//!
//! Invariants, after every command:
//! - A message is in exactly one state: ready, delayed (a retry that waits), unacked, dead letter,
//!   or removed.
//! - While a consumer has credit, no message is ready, other than those that their message groups
//!   hold up. No ready message has expired, and the ready messages do not exceed the queue's
//!   limits. There are two exceptions, during which no message is delivered: a handover, and very
//!   many messages that have expired at once, which are removed in steps.
//! - Within a priority, messages that were never delivered have higher numbers than those that
//!   were, unless the latter come from a backup, or their publishes were lost with a leader. With
//!   message groups, that holds within each.

mod attribute_index;
mod backup;
mod browse;
mod commands;
mod delayed;
mod disposal;
mod expiry;
mod handover;
mod loss;
mod message_groups;
mod messages;
mod preview;
mod publish;
mod ready;
mod snapshot;
mod timeouts;

use std::collections::BTreeSet;
use std::ops::{Index, IndexMut, Range};

use warren_proto::queue::{self, reply::Kind as ReplyKind};
use warren_proto::record::{Command, Outcome, SessionId};

use self::attribute_index::AttributeIndex;
use self::delayed::DelayedMessages;
use self::handover::Handover;
pub use self::message_groups::{ListedMessageGroup, MessageGroupList};
pub use self::preview::{Early, Preview};
use self::ready::{Message, Ready};
use crate::base::backup::BackupReader;
use crate::base::block_map::BlockMap;
use crate::base::commands::apply_shared_command;
use crate::base::snapshot::{Error, Positions, Reader, Writer};
use crate::base::{
    AllowedCommands, AnyMachine, Arrival, Base, Config, DeliveryState, Details, Effect, Listed,
    LogEntry, LogRef, LostData, Malformed, NextEntry, Redelivered, RepeatCause, Rules, Scan, Stats,
    TREE_ENTRY, TakeBack, Verdict, apply_shared_system_command, repeat_shared_reply,
};

/// The most bytes that a leader adds to a log entry at once, in a queue without message groups.
const ENTRY_BYTES_MAX: usize = 1 << 20;
/// While an unused queue waits for its `x-expires`, its leader writes a log entry in each quarter
/// of that time, but at most once in this many milliseconds. These *idle checks* show that the
/// queue had a working leader, and so could have been used.
const IDLE_CHECK_MIN_MS: u64 = 5_000;
/// If the periodic log entry of an unused `x-expires` queue is more than this many milliseconds
/// late, the leader's process was frozen or its host suspended.
const IDLE_CHECK_LATE_MS: u64 = 2_000;

/// A message that was delivered and is not settled.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
struct Unacked {
    log_ref: LogRef,
    /// The number of the delivery to the consumer; for [`Unacked::GET`] the sequence number of the
    /// basic.get.
    delivery: u64,
    /// The session's slot in [`Base::sessions`].
    session: u32,
    /// The consumer's slot in [`Base::consumers`], or [`Unacked::GET`].
    consumer: u32,
    /// How often the message was delivered before this delivery.
    acquired: u32,
    /// How many earlier deliveries of the message failed.
    failed: u32,
    /// When it was delivered, in milliseconds since 1970; 0 if the consumer has no acknowledgement
    /// timeout.
    delivered_ms: u64,
}

impl Unacked {
    /// Marks a message that was delivered by a basic.get and not to a consumer.
    const GET: u32 = u32::MAX;

    /// Whether the message is an orphan: it was delivered before its publish was committed, and the
    /// publish was then lost with the leader. So it has no place in the log. See
    /// `queue/handover.rs`.
    #[inline]
    const fn is_orphan(&self) -> bool {
        self.log_ref.index == 0
    }

    /// The record for a message that is delivered now, to the session and consumer in these slots.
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

/// What a queue knows of a session as a receiver of messages.
#[derive(Clone, Copy, Debug, Default, serde::Serialize, serde::Deserialize)]
struct Receiver {
    /// The number of messages that were delivered to the session and are not settled.
    #[serde(skip)]
    unacked: u64,
    /// Whether the session has started a consumer or sent a basic.get. Only such a session may be
    /// sent deliveries before they are committed.
    is_receiver: bool,
    /// The term in which a new leader has asked the session for its uncommitted deliveries (a
    /// *handover*), until the session has answered with `Fenced`; 0 if no answer is outstanding.
    unfenced_term: u64,
}

/// The [`Receiver`] of each session, by the session's slot. Indexing never fails: a slot that was
/// never written has the default.
#[derive(Clone, Debug, Default)]
struct Receivers(Vec<Receiver>);

impl Index<u32> for Receivers {
    type Output = Receiver;

    #[inline]
    fn index(&self, slot: u32) -> &Receiver {
        self.0.get(slot as usize).unwrap_or(&Receiver {
            unacked: 0,
            is_receiver: false,
            unfenced_term: 0,
        })
    }
}

impl IndexMut<u32> for Receivers {
    #[inline]
    fn index_mut(&mut self, slot: u32) -> &mut Receiver {
        if self.0.len() <= slot as usize {
            self.0.resize(slot as usize + 1, Receiver::default());
        }
        &mut self.0[slot as usize]
    }
}

/// The state machine of one classic or quorum queue.
#[derive(Clone, Debug)]
pub struct QueueMachine {
    base: Base,
    ready: Ready,
    /// The delivered messages that are not settled, by message number.
    unacked: BlockMap<Unacked>,
    /// Total size of the unacked messages' publish payloads, in bytes.
    unacked_bytes: u64,
    delayed: DelayedMessages,
    receivers: Receivers,
    attribute_index: AttributeIndex,
    /// When the queue was last used, in milliseconds since 1970. 0 before the first entry, and if
    /// the queue does not expire.
    last_used_ms: u64,
    /// Which messages the leader of the last entry's term may deliver before the deliveries are
    /// committed.
    lease: queue::Lease,
    /// Leaders before this term may have delivered messages whose publishes were then lost. A
    /// message that was first sent to such a leader, and is resent, is marked as redelivered.
    doubted_term: u64,
    /// Set while a new leader finds out who holds the previous leader's uncommitted deliveries.
    handover: Option<Box<Handover>>,
    /// No acknowledgement timeout can pass before this time, in milliseconds since 1970; 0 if no
    /// delivery has a timeout.
    next_timeout_ms: u64,
    /// How many more expired messages the log entry that is being applied may remove.
    expired_left: usize,
    /// The numbers of the unacked messages from a no-ack basic.get, which the session acknowledges
    /// in place of the client. Only needed for `local_totals`.
    acked_by_sessions: BTreeSet<u64>,
}

impl QueueMachine {
    /// Restarts the idle time of `x-expires`, because a client has used the queue.
    #[inline]
    fn record_use(&mut self) {
        if self.base.config.settings.expires_ms.is_some() {
            self.last_used_ms = self.base.now_ms.max(1);
        }
    }

    /// Whether messages are ready, but none can be delivered because each waits for others of its
    /// message group to be settled.
    #[inline]
    fn is_held_up(&self) -> bool {
        !self.ready.is_empty() && !self.has_next()
    }

    /// Whether the leader must hold commands back, and first remove expired messages in log entries
    /// with only a `Tick`. That is so if very many have expired, and a command would have to remove
    /// them all at once.
    fn needs_ticks_first(&self, now_ms: u64, reads_messages: &dyn Fn() -> bool) -> bool {
        if self.handover.is_some() {
            return false;
        }
        let config = &self.base.config;
        let many = 3 * config.bounds.expired_max;
        let now_ms = now_ms.max(self.base.now_ms);
        self.attribute_index.has_more_due(many, now_ms)
            && (config.depends_on_ready() || reads_messages())
    }

    /// Asserts what must hold after every entry, as far as that takes constant time. The tests
    /// recount everything.
    fn assert_invariants(&self) {
        // Unacked messages are left out, because one whose publish was lost is in no log entry.
        let stored = self.ready.len() + self.delayed.len() + self.base.dead_letters.len();
        assert!(
            stored == 0 || self.base.live_entries.len() > 0,
            "a message keeps its entry in the log"
        );
        assert!(
            self.base.live_entries.len() <= stored + self.unacked.len(),
            "each live entry holds a message"
        );
        assert!(
            !self.unacked.is_empty() || self.unacked_bytes == 0,
            "only unacked messages count as unacked bytes"
        );

        let members = self
            .message_groups()
            .map_or(0, |groups| groups.members_len());
        assert!(
            members <= stored + self.unacked.len(),
            "only messages of the queue are in message groups"
        );

        if self.ready.is_empty() {
            assert_eq!(
                self.ready.bytes(),
                0,
                "only ready messages count as ready bytes"
            );
            assert_eq!(
                self.attribute_index.ready_size(),
                0,
                "only ready messages count towards a length limit"
            );
            assert_eq!(
                self.attribute_index.next_expiry(),
                None,
                "only ready messages expire"
            );
        }
    }
}

impl Rules for QueueMachine {
    fn from_base(base: Base) -> Self {
        let mut attribute_index = AttributeIndex::default();
        attribute_index.set_grouping(base.config.settings.grouping.as_deref());
        Self {
            ready: Ready::new(base.config.default_priority()),
            base,
            unacked: BlockMap::new(),
            unacked_bytes: 0,
            delayed: DelayedMessages::default(),
            receivers: Receivers::default(),
            attribute_index,
            last_used_ms: 0,
            lease: queue::Lease::default(),
            doubted_term: 0,
            handover: None,
            next_timeout_ms: 0,
            expired_left: 0,
            acked_by_sessions: BTreeSet::new(),
        }
    }

    #[inline]
    fn base(&self) -> &Base {
        &self.base
    }

    #[inline]
    fn base_mut(&mut self) -> &mut Base {
        &mut self.base
    }

    fn open_entry(&mut self, entry: &LogEntry<'_>, out: &mut Vec<Effect>) {
        let meta = entry.meta;
        // Whether the previous entry left expired messages in the queue. Consumers get nothing
        // until all of them are removed.
        let had_expired_left = self.attribute_index.has_due(self.base.now_ms);
        let was_frozen = self
            .next_idle_check()
            .is_some_and(|due_ms| meta.time_ms > due_ms.saturating_add(IDLE_CHECK_LATE_MS));
        let has_new_leader = self.base.term > 0 && self.base.term != meta.term;
        self.base.open_entry(meta);

        if was_frozen || has_new_leader || self.base.salvage_since.is_some() {
            // Restart the `x-expires` idle time, because nobody could use the queue while it had no
            // working leader.
            self.record_use();
        }
        if has_new_leader {
            self.begin_handover(out);
        }

        self.expired_left = if self.may_expire_in_steps(entry.payload) {
            self.base.config.bounds.expired_max
        } else {
            usize::MAX
        };
        self.advance_time(had_expired_left, out);
        if had_expired_left {
            self.after_command(out);
        }
    }

    fn close_entry(&mut self, _: u64, _: &[u8]) {
        self.assert_invariants();
    }

    fn next_deadline(&self) -> Option<u64> {
        if self.base.ended || self.handover.is_some() {
            return None;
        }

        // The leader's timer requests only one log entry per second for the same deadline. So an
        // overdue deadline is moved to just after the last entry. It then changes with each entry,
        // and the next entry follows at once while expired messages are left.
        let earliest_ms = self.base.now_ms + 1;
        let next_expiry = self.attribute_index.next_expiry();
        let expiry_ms = next_expiry.map(|(due_ms, _)| due_ms.max(earliest_ms));
        let timeout_ms =
            (self.next_timeout_ms > 0).then_some(self.next_timeout_ms.max(earliest_ms));
        let deadlines = [
            expiry_ms,
            timeout_ms,
            self.next_idle_check(),
            self.delayed.first_due(),
            self.base.recent_keys.next_end_ms(),
        ];
        deadlines.into_iter().flatten().min()
    }

    fn may_skip_time(&self) -> bool {
        // During a handover, `next_deadline` hides the deadlines.
        self.handover.is_none() && self.next_deadline().is_none() && self.base.is_timeless()
    }

    fn next_entry(&self, now_ms: u64, reads_messages: &dyn Fn() -> bool) -> NextEntry {
        let commands = if self.needs_ticks_first(now_ms, reads_messages) {
            AllowedCommands::OnlyTick
        } else {
            AllowedCommands::All
        };
        // Message groups deliver a backlog out of order, so its messages come from many log
        // entries, and each entry is read from the disk as a whole. So such a queue keeps its
        // entries small.
        let bytes_max = if self.message_groups().is_some() {
            NextEntry::DEFAULT.bytes_max
        } else {
            ENTRY_BYTES_MAX
        };
        NextEntry {
            commands,
            bytes_max,
        }
    }

    #[inline]
    fn publish(&mut self, _: u32, message: &Arrival<'_>, _: &mut Vec<Effect>) -> Verdict {
        self.publish_message(message)
    }

    fn restore_message(&mut self, message: &Arrival<'_>, state: &queue::Restore) -> Verdict {
        let was_dead_letter = self.base.restore_dead_letter(message.log_ref, state);
        if !was_dead_letter {
            self.add_restored(message, state);
        }
        Verdict::Accepted
    }

    /// Purges a message group, which is the only `Call` command that a queue knows. `request` is
    /// the key of the message group.
    fn call(
        &mut self,
        slot: Option<u32>,
        seq: u64,
        request: &[u8],
        _: Option<&Arrival<'_>>,
        out: &mut Vec<Effect>,
    ) -> Result<Verdict, Malformed> {
        let key = str::from_utf8(request).map_err(|_| Malformed)?;
        // During a salvage (see `base/loss.rs`), the machine cannot tell which messages were ready.
        if self.base.salvage_since.is_none() {
            self.purge_message_group(key);
        }
        self.answer_group_purge(slot.ok_or(Malformed)?, seq, key, out);
        Ok(Verdict::Accepted)
    }

    fn apply_command(
        &mut self,
        slot: u32,
        seq: u64,
        command: Command<'_>,
        out: &mut Vec<Effect>,
    ) -> Result<Verdict, Malformed> {
        let is_deleted = self.base.ended;
        match command {
            Command::Settle { outcome, ranges } => self.settle(slot, outcome, &ranges),
            Command::Modify(modify) => self.modify(slot, &modify),
            Command::EarlyReceipts(receipts) => self.accept_receipts(slot, &receipts.receipts),
            Command::Fenced(fenced) => self.accept_fence(slot, fenced.term),
            Command::Room(size) => self.answer_room(slot, seq, size, out),
            Command::Get(get) if !is_deleted && get.peek_position > 0 => {
                self.expire_all();
                self.peek(slot, seq, get.peek_position, out);
            }
            Command::Get(get) if !is_deleted => self.get(slot, seq, get, out),
            Command::Purge if !is_deleted => {
                let count = self.purge();
                let reply = ReplyKind::Purged(queue::Purged { count });
                self.base.reply(slot, seq, reply, out);
            }
            Command::Stat if !is_deleted => {
                self.record_use();
                return apply_shared_command(self, slot, seq, command, out);
            }
            Command::Delete(_) => {
                // Expired messages must not count as content of the queue.
                self.expire_all();
                return apply_shared_command(self, slot, seq, command, out);
            }
            command => return apply_shared_command(self, slot, seq, command, out),
        }
        Ok(Verdict::Accepted)
    }

    fn repeat_reply(
        &self,
        slot: u32,
        seq: u64,
        command: &Command<'_>,
        out: &mut Vec<Effect>,
    ) -> Result<(), Malformed> {
        let is_deleted = self.base.ended;
        match command {
            Command::Call { request, .. } => {
                let key = str::from_utf8(request).map_err(|_| Malformed)?;
                self.answer_group_purge(slot, seq, key, out);
            }
            Command::Room(size) => self.answer_room(slot, seq, *size, out),
            Command::Get(get) if !is_deleted && get.peek_position > 0 => {
                self.peek(slot, seq, get.peek_position, out);
            }
            Command::Get(_) if !is_deleted => self.repeat_get(slot, seq, out),
            command => return repeat_shared_reply(self, slot, seq, command, out),
        }
        Ok(())
    }

    fn apply_system(
        &mut self,
        command: Command<'_>,
        out: &mut Vec<Effect>,
    ) -> Result<(), Malformed> {
        match command {
            Command::Lease(lease) => self.set_lease(lease),
            Command::EndHandover => self.end_handover(out),
            command => {
                if self.base.is_salvage_ended_by(&command) {
                    self.end_handover(out);
                    self.mark_ready_as_redelivered();
                }
                return apply_shared_system_command(self, command, out);
            }
        }
        Ok(())
    }

    /// Delivers ready messages to consumers with credit, then removes expired messages and those
    /// that exceed a length limit. Last, it answers the consumers' credit updates.
    #[inline]
    fn after_command(&mut self, out: &mut Vec<Effect>) {
        // A handover ends as soon as its last session has answered or ended.
        if let Some(handover) = &self.handover
            && handover.awaited.is_empty()
        {
            self.end_handover(out);
        }
        self.deliver_ready(out);
        self.expire();
        self.enforce_limits();
        if self.base.consumers.has_credit_reports() {
            let backlog = self.ready.len() as u64;
            self.base.report_credits(backlog, self.has_next(), out);
        }
    }

    fn reconfigure(&mut self, config: &Config) {
        // Messages that have already expired are dead-lettered according to the old settings.
        self.expire_all();

        let new = &config.settings;
        self.attribute_index.set_grouping(new.grouping.as_deref());
        let had_size_limit = self.base.config.settings.bytes_max.is_some();
        if new.bytes_max.is_some() != had_size_limit {
            self.recount_sizes(new.bytes_max.is_some());
        }
        if new.expires_ms != self.base.config.settings.expires_ms {
            self.last_used_ms = match new.expires_ms {
                Some(_) => self.base.now_ms.max(1),
                None => 0,
            };
        }
    }

    fn clear(&mut self) -> u64 {
        // Messages that are expired or over a length limit are still dead-lettered. Their removal
        // may only have been put off, by a handover or by the limit for one log entry.
        self.handover = None;
        self.expire_all();
        self.enforce_limits();

        let count = self.ready.len() + self.delayed.len() + self.unacked.len();
        self.delayed.clear();
        self.ready.clear();
        for receiver in &mut self.receivers.0 {
            receiver.unacked = 0;
        }
        self.attribute_index = AttributeIndex::default();
        self.next_timeout_ms = 0;
        self.unacked = BlockMap::new();
        self.unacked_bytes = 0;
        count as u64
    }

    fn prepare_consumer(&mut self, slot: u32, attach: &mut queue::Attach) {
        if !attach.is_mover {
            self.record_use();
        }
        attach.is_suspended = self.receivers[slot].unfenced_term > 0;
        // Only a stream has a start position.
        attach.from = None;
        self.receivers[slot].is_receiver = true;
    }

    fn cancel_consumers(&mut self, consumer_slots: &[u32], take_back: TakeBack<'_>) {
        let consumers_before = self.base.consumers.len();
        self.base.consumers.cancel(consumer_slots);
        if self.base.consumers.len() < consumers_before {
            self.record_use();
        }

        // The conditions only save a pass over all unacked messages.
        match take_back {
            TakeBack::Nothing => {}
            TakeBack::FromConsumer(slot) => {
                if self.base.consumers.contains(slot) {
                    self.settle_all(|unacked| unacked.consumer == slot, Outcome::Release);
                }
            }
            TakeBack::FromSessions { slots, outcome } => {
                if slots.iter().any(|slot| self.receivers[*slot].unacked > 0) {
                    self.settle_all(
                        |unacked| slots.binary_search(&unacked.session).is_ok(),
                        outcome,
                    );
                }
            }
        }
    }

    fn session_ended(&mut self, slot: u32, session: SessionId) {
        let receiver = std::mem::take(&mut self.receivers[slot]);
        assert_eq!(
            receiver.unacked, 0,
            "a session gives back all its messages before its slot is reused"
        );
        if let Some(handover) = &mut self.handover {
            let was_awaited = handover.awaited.remove(&session);
            if was_awaited {
                handover.is_in_doubt = true;
            }
        }
    }

    /// Repeats a new leader's request that the session report its uncommitted deliveries (a
    /// *handover*), if the session has not answered it yet.
    #[inline]
    fn remind_session(&self, slot: u32, out: &mut Vec<Effect>) {
        let term = self.receivers[slot].unfenced_term;
        if term > 0 {
            let notice = ReplyKind::Handover(queue::Handover { term });
            self.base.notify(slot, notice, out);
        }
    }

    fn repeat_notices(&self, _: RepeatCause, out: &mut Vec<Effect>) {
        self.announce_handover(out);
    }

    fn redeliver(&self, slot: u32, request: &queue::Resync, out: &mut Vec<Effect>) -> Redelivered {
        let redelivered = self.repeat_deliveries(slot, request, out);
        self.repeat_lost(slot, request, out);
        self.repeat_overdue(slot, out);
        redelivered
    }

    #[inline]
    fn contents(&self) -> Stats {
        Stats {
            ready: self.ready.len() as u64,
            unacked: self.unacked.len() as u64,
            delayed: self.delayed.len() as u64,
            message_groups: self
                .message_groups()
                .map_or(0, |groups| groups.len() as u64),
            ready_bytes: self.ready.bytes(),
            unacked_bytes: self.unacked_bytes,
            ..Stats::default()
        }
    }

    #[inline]
    fn delivery_state(&self) -> DeliveryState {
        DeliveryState {
            backlog: self.ready.len() as u64,
            is_held_up: self.is_held_up(),
            // With `x-expires`, even a count changes the queue: it restarts the idle time.
            allows_reads: self.handover.is_none() && self.base.config.settings.expires_ms.is_none(),
        }
    }

    fn list(&self, from: u64, count: usize) -> Vec<Listed> {
        self.list_messages(from, count)
    }

    fn numbers(&self) -> Range<u64> {
        0..self.ready.next_seq()
    }

    fn scan_messages(&self, scan: Scan) -> Details {
        match scan {
            Scan::Heads => Details {
                head: self.oldest_message(1),
                cached: None,
            },
            Scan::All { cached_from } => Details {
                head: self.oldest_message(usize::MAX),
                cached: Some(self.count_cached(cached_from)),
            },
        }
    }

    fn own_memory(&self) -> usize {
        size_of::<Self>() - size_of::<Base>()
            + self.ready.memory()
            + self.unacked.memory()
            + self.delayed.len() * (2 * size_of::<Unacked>() + TREE_ENTRY)
            + self.attribute_index.memory()
            + self.receivers.0.len() * size_of::<Receiver>()
    }

    /// Answers an operator's query. `question` is the number of message groups to list, and the
    /// answer is a [`MessageGroupList`] as JSON.
    fn query(&self, question: &str) -> Option<String> {
        let count = question.parse().ok()?;
        serde_json::to_string(&self.list_message_groups(count)).ok()
    }

    fn remove_lost(&mut self, lost: LostData<'_>, out: &mut Vec<Effect>) {
        self.remove_lost_messages(lost, out);
    }

    fn has_own_messages_in(&self, index: u64, holes: &[Range<usize>]) -> bool {
        let lost = LostData::Parts { index, holes };
        self.stored_messages()
            .any(|(_, log_ref)| lost.contains(log_ref))
    }

    fn write_state(&self, out: &mut Writer, positions: &Positions) {
        self.write_snapshot(out, positions);
    }

    fn read_state(&mut self, input: &mut Reader<'_>) -> Result<(), Error> {
        self.read_snapshot(input)
    }

    fn open_backup(&self, base: Base) -> AnyMachine {
        Box::new(self.copy_messages(base))
    }

    fn read_backup(&self) -> Box<dyn BackupReader> {
        self.base.backup_reader(self.saved_messages())
    }
}

#[cfg(test)]
pub(crate) mod tests;

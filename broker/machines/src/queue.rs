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
//! A *message group* is the messages with the same key. It *blocks* its ready messages while too
//! many of its other messages are unsettled. A *slot* is the index of a session or a consumer in
//! the machine.
//!
//! Invariants, after every command:
//! - A message is in exactly one state: ready, delayed (a retry that waits), unacked, dead letter,
//!   or removed.
//! - While a consumer has credit, no message is ready, other than those that their message groups
//!   block, or a rate limit or a pause holds back. No ready message has expired, and the ready
//!   messages do not exceed the queue's limits. There are two exceptions, during which no message is
//!   delivered: a handover, and very many messages that have expired at once, which are removed in
//!   steps.
//! - Within a priority, messages that were never delivered have higher numbers than those that
//!   were, unless the latter come from a backup, or their publishes were lost with a leader. With
//!   message groups, that holds within each of them, for the messages of one priority.

mod attribute_index;
mod background_drop;
mod backup;
mod browse;
mod commands;
mod delayed;
mod expiry;
mod handover;
mod interventions;
mod loss;
mod message_groups;
mod messages;
mod preview;
mod progress;
mod publish;
mod rate_limit;
mod ready;
mod snapshot;
mod suspects;
mod timeouts;

use std::collections::BTreeSet;
use std::ops::{Index, IndexMut, Range};

use warren_proto::MessageNumber;
use warren_proto::queue::{self, reply::Kind as ReplyKind};
use warren_proto::record::{Command, SessionId};

use self::attribute_index::AttributeIndex;
use self::delayed::DelayedMessages;
use self::handover::Handover;
use self::interventions::Interventions;
pub use self::interventions::MESSAGES_PER_COMMAND_MAX;
pub use self::message_groups::{ListedMessageGroup, MessageGroupList, PassedOverGroup};
pub use self::preview::{EarlyDelivery, PreviewMachine};
pub use self::rate_limit::LimitingRate;
use self::rate_limit::RateCount;
use self::ready::{QueuedMessage, ReadyMessages};
use self::suspects::Probations;
pub use crate::base::Removal;
use crate::base::backup::BackupReader;
use crate::base::block_map::BlockMap;
use crate::base::commands::apply_shared_command;
use crate::base::slab::Slot;
use crate::base::snapshot::{Error, Reader, SlotPositions, Writer};
use crate::base::{
    AllowedCommands, AnyMachine, ArrivingMessage, BTREE_ENTRY_OVERHEAD_BYTES, Base, CommandVerdict,
    Config, ConsumerSlot, DeliveryState, Effect, ListedMessage, LogEntry, LogRef, LostData,
    MachineRules, MalformedCommand, NextEntryLimits, QueueProgress, ReclaimedMessages, RepeatCause,
    ResyncCoverage, ScanDepth, ScannedStats, SessionSlot, SilentWorker, Stats,
    apply_shared_system_command, repeat_shared_reply,
};

/// The most bytes that a leader adds to a log entry at once, in a queue without message groups.
const LOG_ENTRY_BYTES_MAX: usize = 1 << 20;
/// The shortest interval between two *idle checks*. While an unused queue waits for its
/// `x-expires`, its leader writes a log entry in each quarter of that time. These entries show that
/// the queue had a working leader, and so could have been used.
const IDLE_CHECK_INTERVAL_MIN_MS: u64 = 5_000;
/// How many milliseconds the periodic log entry of an unused `x-expires` queue may be late. If it
/// is later, the queue assumes that the leader's process was frozen or its host suspended, and
/// restarts its idle time.
const IDLE_CHECK_DELAY_MAX_MS: u64 = 2_000;

/// A message that was delivered and is not settled.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
struct UnackedMessage {
    log_ref: LogRef,
    /// The number of the delivery to the consumer; for [`UnackedMessage::BASIC_GET_SLOT`] the
    /// sequence number of the basic.get.
    delivery_id: u64,
    /// The session's slot in [`Base::session_ids`].
    session_slot: SessionSlot,
    /// The consumer's slot in [`Base::consumer_rows`], or [`UnackedMessage::BASIC_GET_SLOT`].
    consumer_slot: ConsumerSlot,
    /// How often the message was delivered before this delivery.
    acquired_count: u32,
    /// How many earlier deliveries of the message failed.
    failed_count: u32,
    /// When it was delivered, in milliseconds since 1970. Before
    /// [`version::OPERATOR_COMMANDS`](warren_proto::version::OPERATOR_COMMANDS), it is 0 unless the
    /// consumer has an acknowledgement timeout.
    delivered_at_ms: u64,
}

impl UnackedMessage {
    /// Takes the place of a consumer's slot for a message that was delivered by a basic.get.
    const BASIC_GET_SLOT: ConsumerSlot = ConsumerSlot::MAX;

    /// Whether the message is an orphan: it was delivered before its publish was committed, and the
    /// publish was then lost with the leader. So it has no place in the log. See
    /// `queue/handover.rs`.
    #[inline]
    const fn is_orphan(&self) -> bool {
        self.log_ref.index == 0
    }

    /// The record for a message that is delivered now, to the session and consumer in these slots.
    #[inline]
    const fn new(
        message: QueuedMessage,
        session_slot: SessionSlot,
        consumer_slot: ConsumerSlot,
        delivery_id: u64,
    ) -> Self {
        Self {
            log_ref: message.log_ref,
            delivery_id,
            session_slot,
            consumer_slot,
            acquired_count: message.acquired_count,
            failed_count: message.failed_count,
            delivered_at_ms: 0,
        }
    }
}

/// What a queue knows of a session as a receiver of messages.
#[derive(Clone, Copy, Debug, Default, serde::Serialize, serde::Deserialize)]
struct ReceiverState {
    /// The number of messages that were delivered to the session and are not settled.
    #[serde(skip)]
    unacked_count: u64,
    /// Whether the session has started a consumer or sent a basic.get. Only such a session may be
    /// sent deliveries before they are committed.
    has_asked_for_messages: bool,
    /// The term in which a new leader has asked the session for its uncommitted deliveries (a
    /// *handover*), until the session has answered with `Fenced`; 0 if no answer is outstanding.
    unanswered_handover_term: u64,
}

/// The [`ReceiverState`] of each session, by the session's slot. Indexing never fails: a slot that
/// was never written has the default.
#[derive(Clone, Debug, Default)]
struct ReceiverStates(Vec<ReceiverState>);

impl Index<SessionSlot> for ReceiverStates {
    type Output = ReceiverState;

    #[inline]
    fn index(&self, slot: SessionSlot) -> &ReceiverState {
        self.0.get(slot.index()).unwrap_or(&ReceiverState {
            unacked_count: 0,
            has_asked_for_messages: false,
            unanswered_handover_term: 0,
        })
    }
}

impl IndexMut<SessionSlot> for ReceiverStates {
    #[inline]
    fn index_mut(&mut self, slot: SessionSlot) -> &mut ReceiverState {
        if self.0.len() <= slot.index() {
            self.0.resize(slot.index() + 1, ReceiverState::default());
        }
        &mut self.0[slot.index()]
    }
}

/// The state machine of one classic or quorum queue.
#[derive(Clone, Debug)]
pub struct QueueMachine {
    base: Base,
    ready: ReadyMessages,
    /// The delivered messages that are not settled, by message number.
    unacked: BlockMap<MessageNumber, UnackedMessage>,
    /// Total size of the unacked messages' publish payloads, in bytes.
    unacked_bytes: u64,
    delayed: DelayedMessages,
    receivers: ReceiverStates,
    probations: Probations,
    interventions: Interventions,
    attribute_index: AttributeIndex,
    /// When the queue was last used, in milliseconds since 1970. 0 before the first entry, and if
    /// the queue does not expire.
    last_used_at_ms: u64,
    /// Which messages the leader of the last entry's term may deliver before the deliveries are
    /// committed.
    early_delivery_lease: queue::Lease,
    /// A resent publish is marked as redelivered if it was first sent in a term before this one.
    /// The leaders of those terms may have delivered messages whose publishes were then lost.
    resends_redelivered_before_term: u64,
    /// Set while a new leader finds out who holds the previous leader's uncommitted deliveries.
    handover: Option<Box<Handover>>,
    /// The earliest time at which an acknowledgement timeout can pass, in milliseconds since 1970;
    /// 0 if no delivery has a timeout.
    next_ack_deadline_ms: u64,
    /// How far the deliveries have used `x-delivery-rate`.
    delivery_rate_count: RateCount,
    /// How many more expired messages the log entry that is being applied may remove.
    entry_expiry_budget: usize,
    /// The numbers of the unacked messages from a no-ack basic.get, which the session acknowledges
    /// in place of the client. Only needed for `local_totals`.
    unacked_no_ack_gets: BTreeSet<MessageNumber>,
}

impl QueueMachine {
    /// Restarts the idle time of `x-expires`, because a client has used the queue.
    #[inline]
    fn restart_idle_time(&mut self) {
        if self.base.config.idle_time_max_ms().is_some() {
            self.last_used_at_ms = self.base.now_ms.max(1);
        }
    }

    /// Whether a pause or a rate limit forbids every delivery now, whatever the message.
    #[inline]
    fn forbids_all_deliveries(&self) -> bool {
        self.base.config.is_paused || self.is_at_rate_limit()
    }

    /// Whether messages are ready, but none can be delivered because each waits for others of its
    /// message group to be settled, or for the rate of its key.
    #[inline]
    fn is_blocked_by_groups(&self) -> bool {
        !self.ready.is_empty() && !self.has_deliverable_message() && !self.forbids_all_deliveries()
    }

    /// Whether the leader must hold commands back, and first remove expired messages in log entries
    /// with only a `Tick`. That is the case if very many messages have expired, and a command would
    /// have to remove them all at once. `reads_messages` returns whether a waiting command depends
    /// on the ready messages.
    fn must_expire_before_commands(&self, now_ms: u64, reads_messages: &dyn Fn() -> bool) -> bool {
        if self.handover.is_some() {
            return false;
        }
        let config = &self.base.config;
        let many = 3 * config.internal_limits.expiries_per_entry_max;
        let now_ms = now_ms.max(self.base.now_ms);
        self.attribute_index.has_more_expired_than(many, now_ms)
            && (config.publish_depends_on_ready_messages() || reads_messages())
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
            .map_or(0, |groups| groups.message_count());
        assert!(
            members <= stored + self.unacked.len(),
            "only messages of the queue are in message groups"
        );

        if self.ready.is_empty() {
            assert_eq!(
                self.ready.payload_bytes(),
                0,
                "only ready messages count as ready bytes"
            );
            assert_eq!(
                self.attribute_index.ready_counted_bytes(),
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

impl MachineRules for QueueMachine {
    fn from_base(base: Base) -> Self {
        let mut attribute_index = AttributeIndex::default();
        attribute_index.set_grouping(base.config.settings.grouping.as_deref());
        Self {
            ready: ReadyMessages::new(base.config.default_priority()),
            base,
            unacked: BlockMap::new(),
            unacked_bytes: 0,
            delayed: DelayedMessages::default(),
            receivers: ReceiverStates::default(),
            probations: Probations::default(),
            interventions: Interventions::default(),
            attribute_index,
            last_used_at_ms: 0,
            early_delivery_lease: queue::Lease::default(),
            resends_redelivered_before_term: 0,
            handover: None,
            next_ack_deadline_ms: 0,
            delivery_rate_count: RateCount::default(),
            entry_expiry_budget: 0,
            unacked_no_ack_gets: BTreeSet::new(),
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

    fn begin_entry(&mut self, entry: &LogEntry<'_>, out: &mut Vec<Effect>) {
        let meta = entry.meta;
        // Whether the previous entry left expired messages in the queue. Consumers get nothing
        // until all of them are removed.
        let had_expired_left = self
            .attribute_index
            .has_expired_ready_messages(self.base.now_ms);
        let was_frozen = self.next_idle_check_at_ms().is_some_and(|due_ms| {
            meta.timestamp_ms > due_ms.saturating_add(IDLE_CHECK_DELAY_MAX_MS)
        });
        let has_new_leader = self.base.term > 0 && self.base.term != meta.term;
        self.base.begin_entry(meta);

        if was_frozen || has_new_leader || self.base.salvage_start_index.is_some() {
            // Restart the `x-expires` idle time, because nobody could use the queue while it had no
            // working leader.
            self.restart_idle_time();
        }
        if has_new_leader {
            self.begin_handover(out);
        }

        self.entry_expiry_budget = if self.may_expire_in_steps(entry.payload) {
            self.base.config.internal_limits.expiries_per_entry_max
        } else {
            usize::MAX
        };
        self.handle_due_timers(had_expired_left, out);
        if had_expired_left {
            self.after_command(out);
        }
    }

    fn finish_entry(&mut self, _: u64, _: &[u8]) {
        self.assert_invariants();
    }

    fn next_deadline_ms(&self) -> Option<u64> {
        if self.base.is_deleted || self.handover.is_some() {
            return None;
        }

        // The leader's timer requests only one log entry per second for the same deadline. So an
        // overdue deadline is moved to just after the last entry. It then changes with each entry,
        // and the next entry follows at once while expired messages are left.
        let earliest_ms = self.base.now_ms + 1;
        let next_expiry = self.attribute_index.next_expiry();
        let expiry_ms = next_expiry.map(|(due_ms, _)| due_ms.max(earliest_ms));
        let timeout_ms =
            (self.next_ack_deadline_ms > 0).then_some(self.next_ack_deadline_ms.max(earliest_ms));
        let deadlines = [
            expiry_ms,
            timeout_ms,
            self.next_idle_check_at_ms(),
            self.delayed.next_ready_at_ms(),
            self.next_rate_deadline_ms(),
            self.probations.next_end_ms(),
            self.base.deduplication_caches.next_cache_empty_at_ms(),
        ];
        deadlines.into_iter().flatten().min()
    }

    fn may_time_jump_forward(&self) -> bool {
        // During a handover, `next_deadline_ms` hides the deadlines.
        self.handover.is_none()
            && self.next_deadline_ms().is_none()
            && !self.has_running_rate_count()
            && self.base.has_no_time_dependent_state()
    }

    fn next_entry_limits(&self, now_ms: u64, reads_messages: &dyn Fn() -> bool) -> NextEntryLimits {
        let allowed_commands = if self.must_expire_before_commands(now_ms, reads_messages) {
            AllowedCommands::OnlyTick
        } else {
            AllowedCommands::All
        };
        // Message groups deliver a backlog out of order, so its messages come from many log
        // entries, and each entry is read from the disk as a whole. So such a queue keeps its
        // entries small.
        let bytes_max = if self.message_groups().is_some() {
            NextEntryLimits::DEFAULT.bytes_max
        } else {
            LOG_ENTRY_BYTES_MAX
        };
        NextEntryLimits {
            allowed_commands,
            bytes_max,
        }
    }

    #[inline]
    fn publish(
        &mut self,
        _: SessionSlot,
        message: &ArrivingMessage<'_>,
        _: &mut Vec<Effect>,
    ) -> CommandVerdict {
        self.publish_message(message)
    }

    fn restore_message(
        &mut self,
        message: &ArrivingMessage<'_>,
        state: &queue::Restore,
    ) -> CommandVerdict {
        let was_dead_letter = self.base.restore_if_dead_letter(message.log_ref, state);
        if !was_dead_letter {
            self.add_restored_message(message, state);
        }
        CommandVerdict::Accepted
    }

    /// Purges a message group, which is the only `Call` command that a queue knows. `request` is
    /// the key of the message group.
    fn apply_call(
        &mut self,
        slot: Option<SessionSlot>,
        seq: u64,
        request: &[u8],
        _: Option<&ArrivingMessage<'_>>,
        out: &mut Vec<Effect>,
    ) -> Result<CommandVerdict, MalformedCommand> {
        let key = str::from_utf8(request).map_err(|_| MalformedCommand)?;
        // During a salvage (see `base/loss.rs`), the machine cannot tell which messages were ready.
        if self.base.salvage_start_index.is_none() {
            self.purge_message_group(key);
        }
        self.answer_group_purge(slot.ok_or(MalformedCommand)?, seq, key, out);
        Ok(CommandVerdict::Accepted)
    }

    fn apply_command(
        &mut self,
        slot: SessionSlot,
        seq: u64,
        command: Command<'_>,
        out: &mut Vec<Effect>,
    ) -> Result<CommandVerdict, MalformedCommand> {
        let is_deleted = self.base.is_deleted;
        match command {
            Command::Settle { outcome, ranges } => self.settle_ranges(slot, outcome, &ranges),
            Command::Modify(modify) => self.apply_modified_outcome(slot, &modify),
            Command::Act(act) => self.apply_intervention(slot, seq, &act, out)?,
            Command::EarlyReceipts(receipts) => self.accept_receipts(slot, &receipts.receipts),
            Command::Fenced(fenced) => self.accept_handover_answer(slot, fenced.term),
            Command::Room(size) => self.answer_whether_full(slot, seq, size, out),
            Command::Get(get) if !is_deleted && get.peek_position > 0 => {
                self.expire_all_due_messages();
                self.answer_peek(slot, seq, get.peek_position, out);
            }
            Command::Get(get) if !is_deleted => self.apply_basic_get(slot, seq, get, out),
            Command::Purge if !is_deleted => {
                let count = Some(self.purge());
                let reply = ReplyKind::Purged(queue::Purged { count });
                self.base.push_reply(slot, seq, reply, out);
            }
            Command::Stat if !is_deleted => {
                self.restart_idle_time();
                return apply_shared_command(self, slot, seq, command, out);
            }
            Command::Delete(_) => {
                // Expired messages must not count as content of the queue.
                self.expire_all_due_messages();
                return apply_shared_command(self, slot, seq, command, out);
            }
            command => return apply_shared_command(self, slot, seq, command, out),
        }
        Ok(CommandVerdict::Accepted)
    }

    fn repeat_reply(
        &self,
        slot: SessionSlot,
        seq: u64,
        command: &Command<'_>,
        out: &mut Vec<Effect>,
    ) -> Result<(), MalformedCommand> {
        let is_deleted = self.base.is_deleted;
        match command {
            Command::Call { request, .. } => {
                let key = str::from_utf8(request).map_err(|_| MalformedCommand)?;
                self.answer_group_purge(slot, seq, key, out);
            }
            Command::Act(_) => self.repeat_intervention_answer(slot, seq, out),
            Command::Room(size) => self.answer_whether_full(slot, seq, *size, out),
            Command::Get(get) if !is_deleted && get.peek_position > 0 => {
                self.answer_peek(slot, seq, get.peek_position, out);
            }
            Command::Get(_) if !is_deleted => self.repeat_get_answer(slot, seq, out),
            command => return repeat_shared_reply(self, slot, seq, command, out),
        }
        Ok(())
    }

    fn apply_system_command(
        &mut self,
        command: Command<'_>,
        out: &mut Vec<Effect>,
    ) -> Result<(), MalformedCommand> {
        match command {
            Command::Lease(lease) => self.set_lease(lease),
            Command::EndHandover => self.end_handover(out),
            Command::RemoveDeadLetters(reason, letters) => {
                self.end_moves(reason, &letters, out);
                self.base.remove_dead_letters(reason, &letters);
            }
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
            && handover.awaited_sessions.is_empty()
        {
            self.end_handover(out);
        }
        self.deliver_ready_and_notify(out);
        self.expire_within_entry_budget();
        self.drop_head_while_over_limit();
        if self.base.consumers.has_pending_credit_notices() {
            let backlog = self.ready.len() as u64;
            self.base
                .send_credit_notices(backlog, self.has_deliverable_message(), out);
        }
    }

    fn prepare_for_new_config(&mut self, config: &Config) {
        // Messages that have already expired are dead-lettered according to the old settings.
        self.expire_all_due_messages();

        let new = &config.settings;
        self.adapt_rate_counts(new);
        self.attribute_index.set_grouping(new.grouping.as_deref());
        if new.grouping.is_none() {
            self.base.dead_letters.forget_message_groups();
        }
        let had_size_limit = self.base.config.settings.bytes_max.is_some();
        if new.bytes_max.is_some() != had_size_limit {
            self.recount_bytes_for_limit(new.bytes_max.is_some());
        }
        if config.idle_time_max_ms() != self.base.config.idle_time_max_ms() {
            self.last_used_at_ms = match config.idle_time_max_ms() {
                Some(_) => self.base.now_ms.max(1),
                None => 0,
            };
        }
    }

    fn clear_messages(&mut self) -> u64 {
        // Messages that are expired or over a length limit are still dead-lettered. Their removal
        // may only have been put off, by a handover or by the limit for one log entry.
        self.handover = None;
        self.expire_all_due_messages();
        self.drop_head_while_over_limit();
        self.begin_pending_moves();

        let count = self.ready.len() + self.delayed.len() + self.unacked.len();
        self.delayed.clear();
        self.ready.clear();
        for receiver in &mut self.receivers.0 {
            receiver.unacked_count = 0;
        }
        self.attribute_index = AttributeIndex::default();
        self.probations = Probations::default();
        self.next_ack_deadline_ms = 0;
        self.unacked = BlockMap::new();
        self.unacked_bytes = 0;
        count as u64
    }

    fn prepare_consumer(&mut self, slot: SessionSlot, attach: &mut queue::Attach) {
        if !attach.is_mover {
            self.restart_idle_time();
        }
        attach.is_suspended = self.receivers[slot].unanswered_handover_term > 0;
        attach.is_paused_by_probation = self.probations.is_paused(self.base.session_id(slot));
        // Only a stream has a start position.
        attach.from = None;
        self.receivers[slot].has_asked_for_messages = true;
    }

    fn cancel_consumers(
        &mut self,
        consumer_slots: &[ConsumerSlot],
        take_back: ReclaimedMessages<'_>,
    ) {
        let consumers_before = self.base.consumers.visible_count();
        self.base.consumers.cancel(consumer_slots);
        if self.base.consumers.visible_count() < consumers_before {
            self.restart_idle_time();
        }

        // The conditions only save a pass over all unacked messages.
        match take_back {
            ReclaimedMessages::Nothing => {}
            ReclaimedMessages::FromConsumer(slot) => {
                if self.base.consumers.contains(slot) {
                    self.release_messages_of_closed_consumer(slot);
                }
            }
            ReclaimedMessages::FromSessions { slots, outcome } => {
                if slots
                    .iter()
                    .any(|slot| self.receivers[*slot].unacked_count > 0)
                {
                    self.settle_all_matching(
                        |unacked| slots.binary_search(&unacked.session_slot).is_ok(),
                        outcome,
                    );
                }
            }
        }
    }

    fn on_session_crashed(&mut self, slot: SessionSlot) {
        self.record_crash(slot);
    }

    fn on_session_ended(&mut self, slot: SessionSlot, session: SessionId) {
        self.probations.on_session_ended(session);
        self.interventions.on_session_ended(session);
        let receiver = std::mem::take(&mut self.receivers[slot]);
        assert_eq!(
            receiver.unacked_count, 0,
            "a session gives back all its messages before its slot is reused"
        );
        if let Some(handover) = &mut self.handover {
            let was_awaited = handover.awaited_sessions.remove(&session);
            if was_awaited {
                handover.may_have_unknown_deliveries = true;
            }
        }
    }

    /// Repeats a new leader's request that the session report its uncommitted deliveries (a
    /// *handover*), if the session has not answered it yet.
    #[inline]
    fn repeat_session_notices(&self, slot: SessionSlot, out: &mut Vec<Effect>) {
        let term = self.receivers[slot].unanswered_handover_term;
        if term > 0 {
            let notice = ReplyKind::Handover(queue::Handover { term });
            self.base.push_notice(slot, notice, out);
        }
    }

    fn repeat_notices(&self, _: RepeatCause, out: &mut Vec<Effect>) {
        self.announce_handover(out);
    }

    fn repeat_missed_deliveries(
        &self,
        slot: SessionSlot,
        request: &queue::Resync,
        out: &mut Vec<Effect>,
    ) -> ResyncCoverage {
        let redelivered = self.repeat_deliveries(slot, request, out);
        self.repeat_lost_delivery_notices(slot, request, out);
        self.repeat_overdue_notices(slot, out);
        redelivered
    }

    #[inline]
    fn message_stats(&self) -> Stats {
        Stats {
            ready_count: self.ready.len() as u64,
            unacked_count: self.unacked.len() as u64,
            delayed_count: self.delayed.len() as u64,
            message_group_count: self
                .message_groups()
                .map_or(0, |groups| groups.group_count() as u64),
            probation_count: self.probations.len() as u64,
            ready_bytes: self.ready.payload_bytes(),
            unacked_bytes: self.unacked_bytes,
            ..Stats::default()
        }
    }

    #[inline]
    fn delivery_state(&self) -> DeliveryState {
        DeliveryState {
            backlog_len: self.ready.len() as u64,
            is_blocked_by_groups: self.is_blocked_by_groups(),
            // With `x-expires`, even a count changes the queue: it restarts the idle time.
            may_answer_without_log: self.handover.is_none()
                && self.base.config.idle_time_max_ms().is_none(),
        }
    }

    fn list_messages_from(
        &self,
        from: MessageNumber,
        last_index: u64,
        count: usize,
    ) -> Vec<ListedMessage> {
        self.list_messages(from, last_index, count)
    }

    fn message_number_range(&self) -> Range<MessageNumber> {
        MessageNumber::MIN..self.ready.next_number()
    }

    fn scan_messages(&self, scan: ScanDepth) -> ScannedStats {
        match scan {
            ScanDepth::HeadsOnly => ScannedStats {
                oldest_message: self.oldest_message(1),
                cached_counts: None,
            },
            ScanDepth::All { first_cached_index } => ScannedStats {
                oldest_message: self.oldest_message(usize::MAX),
                cached_counts: Some(self.count_cached_messages(first_cached_index)),
            },
        }
    }

    fn progress(&self) -> QueueProgress {
        self.read_progress()
    }

    fn silent_workers(&self, count: usize) -> Vec<SilentWorker> {
        self.find_silent_workers(count)
    }

    fn oldest_ready_index(&self) -> Option<u64> {
        let heads = self.ready.first_of_each_priority();
        heads.map(|log_ref| log_ref.index).min()
    }

    fn memory_bytes_without_base(&self) -> usize {
        size_of::<Self>() - size_of::<Base>()
            + self.ready.memory_bytes()
            + self.unacked.memory_bytes()
            + self.delayed.len() * (2 * size_of::<UnackedMessage>() + BTREE_ENTRY_OVERHEAD_BYTES)
            + self.attribute_index.memory_bytes()
            + self.probations.memory_bytes()
            + self.receivers.0.len() * size_of::<ReceiverState>()
    }

    /// Answers an operator's query. `question` is the number of message groups to list, and the
    /// answer is a [`MessageGroupList`] as JSON.
    fn answer_operator_query(&self, question: &str) -> Option<String> {
        let count = question.parse().ok()?;
        let list = MessageGroupList {
            limiting_rate: self.limiting_rate(),
            ..self.list_message_groups(count)
        };
        serde_json::to_string(&list).ok()
    }

    fn remove_lost_data(&mut self, lost: LostData<'_>, out: &mut Vec<Effect>) {
        self.remove_lost_messages(lost, out);
    }

    fn has_own_messages_in_holes(&self, index: u64, holes: &[Range<usize>]) -> bool {
        let lost = LostData::ByteRanges { index, holes };
        self.messages_in_log()
            .any(|(_, log_ref)| lost.contains(log_ref))
    }

    fn write_state(&self, out: &mut Writer, positions: &SlotPositions) {
        self.write_snapshot(out, positions);
    }

    fn read_state(&mut self, input: &mut Reader<'_>) -> Result<(), Error> {
        self.read_snapshot(input)
    }

    fn snapshot_bytes(&self) -> u64 {
        self.key_counts()
            .map_or(0, |counts| counts.snapshot_bytes() as u64)
    }

    fn open_backup_snapshot(&self, base: Base) -> AnyMachine {
        Box::new(self.copy_for_backup(base))
    }

    fn backup_snapshot_reader(&self) -> Box<dyn BackupReader> {
        self.base.build_backup_reader(self.messages_for_backup())
    }
}

#[cfg(test)]
pub(crate) mod tests;

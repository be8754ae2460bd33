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
//! The leader of a durable queue delivers some messages before the deliveries are committed: see
//! `queue/preview.rs`. The next leader finds out who holds them: see `queue/handover.rs`.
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
mod commands;
mod delayed;
mod disposal;
mod handover;
mod loss;
mod message_groups;
mod messages;
mod preview;
mod ready;
mod snapshot;
mod timeouts;

use std::collections::BTreeSet;
use std::ops::{Index, IndexMut, Range};

use bytes::Bytes;
use warren_proto::machine::Meta;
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
use crate::base::snapshot::{Error, Positions, Reader, Writer, ensure};
use crate::base::{
    AnyMachine, Arguments, Arrival, Base, Cached, Config, Details, Effect, Holder, Listed, LogRef,
    MessageState, Rules, Stats, TREE_ENTRY,
};

/// While an unused queue waits for its `x-expires`, its leader writes an entry in each quarter of
/// that time, but not more often than this. The entries show that the queue could have been used.
const IDLE_CHECK_MIN_MS: u64 = 5_000;
/// If such an entry is more than this many milliseconds late, the leader's process was frozen or
/// its machine suspended.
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

    /// Whether it is an orphan: its publish was lost, so it has no place in the log. See
    /// `queue/handover.rs`.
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

/// What the queue knows of a session beyond the base.
#[derive(Clone, Copy, Debug, Default, serde::Serialize, serde::Deserialize)]
struct Receiver {
    /// The number of messages that were delivered to the session and are not settled.
    #[serde(skip)]
    unacked: u64,
    /// Whether the session has started a consumer or sent a basic.get, so that it may be sent early
    /// deliveries.
    is_receiver: bool,
    /// The term of the handover that the session has not answered; 0 if there is none.
    unfenced_term: u64,
}

/// By the slots of the sessions. A session has the default until something is changed.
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

/// The state of one queue.
#[derive(Clone, Debug)]
pub struct QueueMachine {
    base: Base,
    ready: Ready,
    unacked: BlockMap<Unacked>,
    unacked_bytes: u64,
    delayed: DelayedMessages,
    receivers: Receivers,
    attribute_index: AttributeIndex,
    /// When the queue was last used, in milliseconds since 1970. 0 before the first entry, and if
    /// the queue does not expire.
    last_used_ms: u64,
    /// What the leader of the last entry's term may have delivered early.
    lease: queue::Lease,
    /// Leaders before this term may have delivered messages whose publishes were lost.
    doubted_term: u64,
    handover: Option<Box<Handover>>,
    /// No acknowledgement timeout can pass before this time, in milliseconds since 1970; 0 if no
    /// delivery has a timeout.
    next_timeout_ms: u64,
    /// How many more expired messages this entry can remove.
    expired_left: usize,
    /// For `local_totals`: the unacked messages that their sessions acknowledge in place of the
    /// clients.
    acked_by_sessions: BTreeSet<u64>,
}

impl Rules for QueueMachine {
    fn on(base: Base) -> Self {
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

    fn open_entry(&mut self, meta: &Meta, payload: &[u8], out: &mut Vec<Effect>) {
        // Whether the previous entry left expired messages in the queue. Consumers get nothing
        // until all of them are removed.
        let had_expired_left = self.attribute_index.has_due(self.base.now_ms);
        let was_frozen = self
            .next_idle_check()
            .is_some_and(|due_ms| meta.time_ms > due_ms.saturating_add(IDLE_CHECK_LATE_MS));
        let has_new_leader = self.base.open_entry(meta);
        if was_frozen || has_new_leader || self.base.salvage_since.is_some() {
            // Restart the `x-expires` idle time, because nobody could use the queue while it had no
            // working leader.
            self.record_use();
        }
        if has_new_leader {
            self.begin_handover(out);
        }
        self.expired_left = if self.may_expire_in_steps(payload) {
            self.base.config.bounds.expired_max
        } else {
            usize::MAX
        };
        self.advance_time(had_expired_left, out);
        if had_expired_left {
            self.after_command(out);
        }
    }

    /// Checks what must hold after every entry, as far as that takes constant time. The tests
    /// recount everything.
    fn close_entry(&mut self, _: u64, _: &[u8]) {
        // Unacked messages may be orphans, which are in no entry.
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

    fn next_deadline(&self) -> Option<u64> {
        if self.base.ended || self.handover.is_some() {
            return None;
        }
        // The timer requests only one entry per second for the same deadline. So if expired
        // messages are left, move the deadline forward after each entry, to get the next entry at
        // once.
        let message = self.attribute_index.next_expiry();
        let message = message.map(|(due_ms, _)| due_ms.max(self.base.now_ms + 1));
        let timed_out =
            (self.next_timeout_ms > 0).then_some(self.next_timeout_ms.max(self.base.now_ms + 1));
        let delay_ends = self.delayed.first_due();
        [
            message,
            timed_out,
            self.next_idle_check(),
            delay_ends,
            self.base.recent_keys.next_end_ms(),
        ]
        .into_iter()
        .flatten()
        .min()
    }

    /// A handover hides the deadlines.
    fn may_skip_time(&self) -> bool {
        self.handover.is_none() && self.next_deadline().is_none() && self.base.is_timeless()
    }

    fn catch_up(&mut self) {
        self.expire_all();
    }

    /// So many messages have expired that a single entry should not remove them all.
    fn needs_ticks_first(&self, now_ms: u64, reads_messages: &dyn Fn() -> bool) -> bool {
        let Base {
            config,
            now_ms: group_ms,
            ..
        } = &self.base;
        self.handover.is_none()
            && self
                .attribute_index
                .has_more_due(3 * config.bounds.expired_max, now_ms.max(*group_ms))
            && (config.depends_on_ready() || reads_messages())
    }

    /// Message groups take a backlog's messages from many entries in turn, and each is read from
    /// the disk as a whole.
    fn entry_bytes_max(&self) -> usize {
        if self.message_groups().is_some() {
            128 << 10
        } else {
            1 << 20
        }
    }

    #[inline]
    fn publish(&mut self, _: u32, message: &Arrival<'_>, _: &mut Vec<Effect>) -> bool {
        self.take_in(message)
    }

    fn restore_message(&mut self, message: &Arrival<'_>, state: &queue::Restore) -> bool {
        if !self.base.restore_dead_letter(message.log_ref, state) {
            self.take_back(message, state);
        }
        true
    }

    /// The request is the key of a message group to purge. The answer has one byte: whether the
    /// call must be repeated.
    fn call(
        &mut self,
        (slot, seq): (Option<u32>, u64),
        request: &[u8],
        _: Option<&Arrival<'_>>,
        out: &mut Vec<Effect>,
    ) -> Option<bool> {
        // A salvage cannot tell which messages were ready.
        if self.base.salvage_since.is_none() {
            self.purge_message_group(str::from_utf8(request).ok()?);
        }
        self.answer_call(slot?, seq, request, out).then_some(true)
    }

    fn answer_call(&self, slot: u32, seq: u64, request: &[u8], out: &mut Vec<Effect>) -> bool {
        let Ok(key) = str::from_utf8(request) else {
            return false;
        };
        let has_more = self.waiting_with(key).next().is_some();
        self.base.reply(
            slot,
            seq,
            ReplyKind::Answer(vec![u8::from(has_more)].into()),
            out,
        );
        true
    }

    fn apply_command(
        &mut self,
        slot: u32,
        seq: u64,
        command: Command<'_>,
        out: &mut Vec<Effect>,
    ) -> bool {
        match command {
            Command::Settle { outcome, ranges } => self.settle(slot, outcome, &ranges),
            Command::Modify(modify) => self.modify(slot, &modify),
            Command::EarlyReceipts(receipts) => self.accept_receipts(slot, &receipts.receipts),
            Command::Fenced(fenced) => self.fenced(slot, fenced.term),
            Command::Get(get) if get.peek_position > 0 => {
                self.expire_all();
                self.peek(slot, seq, get.peek_position, out);
            }
            Command::Get(get) => self.get(slot, seq, get, out),
            Command::Purge => {
                let count = self.purge();
                self.base
                    .reply(slot, seq, ReplyKind::Purged(queue::Purged { count }), out);
            }
            _ => return self.repeat_reply(slot, seq, &command, out),
        }
        true
    }

    fn repeat_reply(
        &self,
        slot: u32,
        seq: u64,
        command: &Command<'_>,
        out: &mut Vec<Effect>,
    ) -> bool {
        match command {
            Command::Settle { .. }
            | Command::Modify(_)
            | Command::EarlyReceipts(_)
            | Command::Fenced(_) => {}
            Command::Get(get) if get.peek_position > 0 => {
                self.peek(slot, seq, get.peek_position, out)
            }
            Command::Get(_) => {
                let mut messages = self.unacked.iter().filter(|(_, unacked)| {
                    unacked.session == slot
                        && unacked.consumer == Unacked::GET
                        && unacked.delivery == seq
                });
                match messages.next() {
                    Some((number, unacked)) => {
                        out.push(self.deliver(number, unacked));
                        let ready = self.ready.len() as u64;
                        self.base
                            .reply(slot, seq, ReplyKind::GetOk(queue::GetOk { ready }), out);
                    }
                    None => {
                        self.base
                            .reply(slot, seq, ReplyKind::GetAgain(queue::GetAgain {}), out)
                    }
                }
            }
            Command::Purge => self.base.reply(
                slot,
                seq,
                ReplyKind::Purged(queue::Purged { count: 0 }),
                out,
            ),
            Command::Room(size) => {
                let is_full = self.base.config.settings.refuses_when_full()
                    && !self.would_deliver(None)
                    && self.exceeds_limit(*size, None);
                self.base
                    .reply(slot, seq, ReplyKind::Room(queue::Room { is_full }), out);
            }
            _ => return false,
        }
        true
    }

    fn apply_system(&mut self, command: Command<'_>, out: &mut Vec<Effect>) -> bool {
        match command {
            Command::Lease(lease) => self.set_lease(lease),
            Command::EndHandover => self.end_handover(out),
            _ => return false,
        }
        true
    }

    /// Delivers ready messages to consumers with credit, then removes expired messages and those
    /// that exceed a limit. Last, it answers grants.
    #[inline]
    fn after_command(&mut self, out: &mut Vec<Effect>) {
        if self
            .handover
            .as_ref()
            .is_some_and(|handover| handover.awaited.is_empty())
        {
            self.end_handover(out);
        }
        self.deliver_ready(out);
        self.expire();
        self.enforce_limits();
        if self.base.consumers.has_credit_reports() {
            self.base
                .report_credits(self.backlog(), self.has_next(), out);
        }
    }

    /// With `x-expires`, each use is a change.
    fn may_be_read(&self) -> bool {
        self.handover.is_none() && self.base.config.settings.expires_ms.is_none()
    }

    fn reconfigure(&mut self, config: &Config) {
        // What has expired goes where the old settings say.
        self.expire_all();
        self.attribute_index
            .set_grouping(config.settings.grouping.as_deref());
        let Arguments {
            bytes_max,
            expires_ms,
            ..
        } = self.base.config.settings;
        if bytes_max.is_some() != config.settings.bytes_max.is_some() {
            self.recount_sizes(bytes_max.is_none());
        }
        if config.settings.expires_ms != expires_ms {
            self.last_used_ms = config
                .settings
                .expires_ms
                .map_or(0, |_| self.base.now_ms.max(1));
        }
    }

    fn clear(&mut self) -> u64 {
        // Messages whose death was only put off, by a handover or by the limit for one entry, still
        // become dead letters.
        self.handover = None;
        self.expire_all();
        self.enforce_limits();
        let count = self.ready.len() + self.delayed.len() + self.unacked.len();
        self.delayed.clear();
        self.ready.clear();
        self.receivers
            .0
            .iter_mut()
            .for_each(|receiver| receiver.unacked = 0);
        (self.attribute_index, self.next_timeout_ms) = Default::default();
        self.unacked = BlockMap::new();
        self.unacked_bytes = 0;
        count as u64
    }

    #[inline]
    fn record_use(&mut self) {
        if self.base.config.settings.expires_ms.is_some() {
            self.last_used_ms = self.base.now_ms.max(1);
        }
    }

    fn admit(&mut self, slot: u32, attach: &mut queue::Attach) {
        if !attach.is_mover {
            self.record_use();
        }
        attach.is_suspended = self.receivers[slot].unfenced_term > 0;
        attach.from = None;
        self.receivers[slot].is_receiver = true;
    }

    fn release(&mut self, holder: Holder<'_>, outcome: Outcome) {
        match holder {
            Holder::Sessions(slots)
                if slots.iter().all(|slot| self.receivers[*slot].unacked == 0) => {}
            Holder::Sessions(slots) => {
                self.settle_matching(
                    0,
                    u64::MAX,
                    |unacked| slots.binary_search(&unacked.session).is_ok(),
                    outcome,
                );
            }
            Holder::Consumer(slot) => {
                self.settle_matching(0, u64::MAX, |unacked| unacked.consumer == slot, outcome)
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
            handover.is_in_doubt |= handover.awaited.remove(&session);
        }
    }

    /// Tells a session of the handover that it has not answered, if there is one.
    #[inline]
    fn remind(&self, slot: u32, out: &mut Vec<Effect>) {
        let term = self.receivers[slot].unfenced_term;
        if term > 0 {
            self.base
                .reply(slot, 0, ReplyKind::Handover(queue::Handover { term }), out);
        }
    }

    fn repeat_notices(&self, out: &mut Vec<Effect>) {
        for session in self.awaited_sessions().into_iter().flatten() {
            self.remind(self.base.session_slots[&session], out);
        }
    }

    fn redeliver(&self, slot: u32, request: &queue::Resync, out: &mut Vec<Effect>) -> bool {
        let is_partial = self.repeat_deliveries(slot, request, out);
        self.repeat_lost(slot, request, out);
        self.repeat_overdue(slot, out);
        is_partial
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
    fn backlog(&self) -> u64 {
        self.ready.len() as u64
    }

    fn is_held_up(&self) -> bool {
        !self.ready.is_empty() && !self.has_next()
    }

    fn log_refs(&self) -> Box<dyn Iterator<Item = LogRef> + '_> {
        Box::new(self.stored_messages().map(|(_, log_ref)| log_ref))
    }

    fn entries(&self) -> Box<dyn Iterator<Item = (u64, u32)> + '_> {
        let unacked = self.stored_unacked().map(|(_, unacked)| unacked.log_ref);
        let others = unacked.chain(
            self.delayed
                .iter()
                .map(|(_, delayed)| delayed.message.log_ref),
        );
        Box::new(
            self.ready
                .entries()
                .chain(others.map(|log_ref| (log_ref.index, 1))),
        )
    }

    fn list(&self, from: u64, count: usize) -> Vec<Listed> {
        let ready = self.ready.messages_from(from).map(|(number, message)| {
            let Message {
                log_ref, acquired, ..
            } = message;
            (number, log_ref, MessageState::Ready, acquired)
        });
        let unacked = self.stored_unacked().filter(|(number, _)| *number >= from);
        let unacked = unacked.map(|(number, unacked)| {
            (
                number,
                unacked.log_ref,
                MessageState::Unacked(self.consumer_tag(unacked.consumer)),
                unacked.acquired,
            )
        });
        let delayed = self.delayed.iter().filter(|(number, _)| *number >= from);
        let delayed = delayed.map(|(number, delayed)| {
            let Message {
                log_ref, acquired, ..
            } = delayed.message;
            (
                number,
                log_ref,
                MessageState::Delayed(delayed.until_ms),
                acquired,
            )
        });
        // Each of the three iterators is sorted, so its first `count` messages are enough.
        let mut found: Vec<_> = ready
            .take(count)
            .chain(unacked.take(count))
            .chain(delayed.take(count))
            .collect();
        found.sort_by_key(|(number, ..)| *number);
        found.truncate(count);
        found
    }

    fn numbers(&self) -> Range<u64> {
        0..self.ready.next_seq()
    }

    fn annotated(&self, number: u64, payload: Bytes) -> Bytes {
        let modified = self.attribute_index.modified(number);
        modified
            .and_then(|modified| modified.annotate(&payload))
            .unwrap_or(payload)
    }

    /// The oldest among the first ready message of each priority and the unacked message with the
    /// lowest number.
    fn approximate_head(&self) -> Option<LogRef> {
        let unacked = self
            .stored_unacked()
            .next()
            .map(|(_, unacked)| unacked.log_ref);
        self.ready
            .heads()
            .chain(unacked)
            .min_by_key(|log_ref| (log_ref.index, log_ref.offset))
    }

    fn details(&self, cached_from: u64) -> Details {
        let unacked = || self.stored_unacked().map(|(_, unacked)| unacked.log_ref);
        let mut cached = Cached::default();
        for log_ref in self.ready.since(cached_from) {
            cached.ready += 1;
            cached.bytes += u64::from(log_ref.len);
        }
        for log_ref in unacked().filter(|log_ref| log_ref.index >= cached_from) {
            cached.unacked += 1;
            cached.bytes += u64::from(log_ref.len);
        }
        let head = self
            .ready
            .heads()
            .chain(unacked())
            .min_by_key(|log_ref| (log_ref.index, log_ref.offset));
        Details {
            head,
            cached: Some(cached),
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

    /// The question is how many message groups to list, and the answer a [`MessageGroupList`].
    fn query(&self, question: &str) -> Option<String> {
        serde_json::to_string(&self.list_message_groups(question.parse().ok()?)).ok()
    }

    fn remove_lost(&mut self, is_lost: &dyn Fn(LogRef) -> bool, out: &mut Vec<Effect>) {
        self.drop_lost(is_lost, out);
    }

    fn end_salvage(&mut self, out: &mut Vec<Effect>) {
        self.end_handover(out);
        // Delivered messages are not ready, and are marked when their sessions end.
        for seq in self
            .ready
            .messages()
            .map(|(seq, _)| seq)
            .collect::<Vec<_>>()
        {
            if let Some(mut message) = self.ready.remove(seq) {
                message.acquired = message.acquired.max(1);
                self.ready.requeue(seq, message);
            }
        }
    }

    fn write_state(&self, out: &mut Writer, positions: &Positions) {
        self.write(out, positions);
    }

    fn read_state(&mut self, input: &mut Reader<'_>) -> Result<(), Error> {
        self.read_all(input)
    }

    fn check_restored(&self) -> Result<(), Error> {
        let Some(handover) = &self.handover else {
            let is_stuck =
                self.base.consumers.any_credit() && self.has_next() && !self.has_expired_left();
            return ensure(!is_stuck, "ready messages");
        };
        ensure(
            handover
                .awaited
                .iter()
                .all(|session| self.base.session_slots.contains_key(session)),
            "handover",
        )?;
        ensure(
            handover
                .leased
                .keys()
                .all(|seq| self.ready.was_delivered(*seq)),
            "handover",
        )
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

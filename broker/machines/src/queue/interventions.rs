//! An operator's *interventions*: commands that discard, move or reschedule messages by their
//! numbers. No other message changes its place, its flags or its counts.
//!
//! ```text
//!   ready, delayed ─────────────┬─ discard ─▶ removed
//!                               │
//!   unacked ─▶ pending ─ back ─▶┴─ move ─▶ dead letter ─ the target has it ─▶ removed
//!                 │                            │
//!                 └─ acknowledged: removed     └─ the target is full or missing ─▶ its former place
//! ```
//!
//! Nobody waits for a pending move, so nobody could be told that it has failed. Its message therefore
//! returns as a delayed one, which no consumer gets, and the move is tried again when the delay ends.
//!
//! A move takes the path of a dead letter, so the message stays in this queue's log until the target
//! has committed it, and the target drops a repeat. The command is answered when all its moves have
//! ended. The answer is replicated state, so a new leader repeats it with the same counts.

use std::collections::BTreeMap;
use std::ops::Range;

use serde::{Deserialize, Serialize};
use warren_proto::queue::{self, act::Action, reply::Kind as ReplyKind};
use warren_proto::record::{NumberRange, RemovalReason, SessionId};
use warren_proto::{MessageNumber, version};

use super::QueueMachine;
use super::attribute_index::{AttributeIndex, Attributes};
use super::delayed::DelayedMessage;
use super::message_groups::GroupedMessageState;
use super::ready::QueuedMessage;
use crate::base::snapshot::{Error, Reader, Writer, ensure_valid};
use crate::base::{
    Base, DeadLetter, DeadLetterReason, DeadLetterRoute, Effect, FormerPlace, MalformedCommand,
    MessagesToRemove, Move, Removal, SessionSlot,
};

/// The most messages that one command may name. This bounds the time that it holds the queue up.
pub const MESSAGES_PER_COMMAND_MAX: usize = 1_000;

/// How long a pending move waits after its target has not taken the message. Each attempt writes the
/// message to the target's log.
const MOVE_RETRY_DELAY_MS: u64 = 10_000;

/// The latest intervention of each session that has not ended.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Interventions(BTreeMap<SessionId, Intervention>);

/// One command, with what has become of its messages so far.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Intervention {
    /// The command's sequence number.
    seq: u64,
    /// The numbers of the dead letters that carry its moves.
    letters: Range<u64>,
    /// How many of these dead letters the queue still has.
    moving: u32,
    answer: queue::Acted,
}

/// What a command has done to one of its messages.
enum Verdict {
    Done,
    /// The message is on its way to the target.
    Moving,
    /// A consumer holds the message, which is removed when it comes back.
    Pending,
    /// The message's state does not allow the action.
    Unsuited,
    /// The queue no longer has the message.
    Gone,
}

/// A message that is neither ready, delayed nor unacked any more, but still has its attributes.
pub(super) struct TakenMessage {
    number: MessageNumber,
    message: QueuedMessage,
    /// When its retry was due, in milliseconds since 1970; 0 if it waited for none.
    ready_at_ms: u64,
    was_pending: bool,
}

impl Intervention {
    fn count(&mut self, verdict: &Verdict) {
        match verdict {
            Verdict::Done => self.answer.done += 1,
            Verdict::Moving => self.moving += 1,
            Verdict::Pending => self.answer.pending += 1,
            Verdict::Unsuited => self.answer.unsuited += 1,
            Verdict::Gone => self.answer.gone += 1,
        }
    }

    /// Counts a move that has ended, because its dead letter was removed for this reason.
    fn count_ended_move(&mut self, reason: RemovalReason) {
        self.moving -= 1;
        match reason {
            RemovalReason::DeadLettered => self.answer.done += 1,
            RemovalReason::Refused => self.answer.refused += 1,
            RemovalReason::NoRoute => self.answer.without_target += 1,
            _ => self.answer.gone += 1,
        }
    }

    fn answer_if_complete(&self, session: SessionId, out: &mut Vec<Effect>) {
        if self.moving == 0 {
            out.push(Effect::reply(
                session,
                self.seq,
                ReplyKind::Acted(self.answer),
            ));
        }
    }
}

impl Interventions {
    pub(super) fn on_session_ended(&mut self, session: SessionId) {
        self.0.remove(&session);
    }
}

impl TakenMessage {
    pub(super) fn for_pending_action(number: MessageNumber, message: QueuedMessage) -> Self {
        Self {
            number,
            message,
            ready_at_ms: 0,
            was_pending: true,
        }
    }

    /// Discards the message, or makes it a dead letter for the target of its move.
    pub(super) fn remove(self, removal: Removal, base: &mut Base, index: &mut AttributeIndex) {
        base.local_totals.taken_by_operators += 1;
        let number = self.number;
        let log_ref = self.message.log_ref;

        let Removal::MoveTo(target) = removal else {
            index.remove_unsettled(number);
            let leaving = MessagesToRemove::One(log_ref);
            base.remover().remove(leaving, RemovalReason::Discarded);
            return;
        };

        let attributes = index.get(number);
        let groups = index.message_groups.as_deref();
        let former_place = FormerPlace {
            number,
            acquired_count: self.message.acquired_count,
            ready_at_ms: self.ready_at_ms,
            expires_at_ms: attributes.expires_at_ms,
            counted_bytes: attributes.counted_bytes,
            deduplication_key: attributes.deduplication_key,
            membership: groups.and_then(|groups| groups.membership(number)),
        };
        let letter = DeadLetter {
            log_ref,
            reason: DeadLetterReason::Rejected,
            dead_lettered_at_ms: base.now_ms,
            failed_count: self.message.failed_count,
            consumer_annotations: index.remove_unsettled(number),
            operators_move: Some(Box::new(Move {
                target,
                former_place,
                was_pending: self.was_pending,
            })),
        };
        base.dead_letters.push(letter, DeadLetterRoute::default());
    }
}

impl QueueMachine {
    /// Applies an operator's command. It is answered now, or when its last move has ended.
    ///
    /// # Errors
    ///
    /// If the command names too many messages, or no known action.
    pub(super) fn apply_intervention(
        &mut self,
        slot: SessionSlot,
        seq: u64,
        command: &queue::Act,
        out: &mut Vec<Effect>,
    ) -> Result<(), MalformedCommand> {
        let action = command.action.as_ref().ok_or(MalformedCommand)?;
        if command.messages.len() > MESSAGES_PER_COMMAND_MAX {
            return Err(MalformedCommand);
        }
        self.base.raise_format_version(version::OPERATOR_COMMANDS);

        let mut intervention = Intervention {
            seq,
            ..Intervention::default()
        };
        // After a salvage or a forced recovery, which both begin a term, the numbers may mean other
        // messages. During a handover, a consumer may hold a message that seems to be ready.
        if command.term != self.base.term || self.handover.is_some() {
            intervention.answer.is_stale = true;
        } else {
            let first_letter = self.base.dead_letters.next_number();
            for &number in &command.messages {
                let verdict = self.act_on(MessageNumber(number), action, command.sent_ms);
                intervention.count(&verdict);
            }
            intervention.letters = first_letter..self.base.dead_letters.next_number();
        }

        let session = self.base.session_id(slot);
        intervention.answer_if_complete(session, out);
        self.interventions.0.insert(session, intervention);
        Ok(())
    }

    /// Repeats the answer to an operator's command that was applied before, if it has one yet.
    pub(super) fn repeat_intervention_answer(
        &self,
        slot: SessionSlot,
        seq: u64,
        out: &mut Vec<Effect>,
    ) {
        let session = self.base.session_id(slot);
        if let Some(intervention) = self.interventions.0.get(&session)
            && intervention.seq == seq
        {
            intervention.answer_if_complete(session, out);
        }
    }

    fn act_on(&mut self, number: MessageNumber, action: &Action, sent_ms: u64) -> Verdict {
        let is_orphan = self
            .unacked
            .get(number)
            .is_some_and(|unacked| unacked.is_orphan());
        if is_orphan || !self.has_message(number) {
            return Verdict::Gone;
        }
        match action {
            Action::Discard(_) => self.remove_now_or_later(number, Removal::Discard),
            Action::MoveTo(target) => {
                self.remove_now_or_later(number, Removal::MoveTo(target.as_str().into()))
            }
            Action::RetryAtMs(at_ms) => {
                self.reschedule_retry(number, self.base.to_queue_deadline_ms(*at_ms, sent_ms))
            }
            Action::ExpireAtMs(at_ms) => {
                self.reschedule_expiry(number, self.base.to_queue_deadline_ms(*at_ms, sent_ms))
            }
            Action::CancelPending(_) => self.cancel_pending_action(number),
        }
    }

    /// Lets a message stay. If it has only waited for the target of its move, it is ready again.
    fn cancel_pending_action(&mut self, number: MessageNumber) -> Verdict {
        if self
            .attribute_index
            .pending_actions
            .remove(&number)
            .is_none()
        {
            return Verdict::Unsuited;
        }
        if let Some(message) = self.delayed.remove(number) {
            self.delay_or_make_ready(number, message, 0);
        }
        Verdict::Done
    }

    /// Begins all pending moves, also of messages that consumers still hold, because the queue is
    /// being deleted.
    pub(super) fn begin_pending_moves(&mut self) {
        for (number, removal) in std::mem::take(&mut self.attribute_index.pending_actions) {
            if removal == Removal::Discard {
                continue;
            }
            let message = if let Some(unacked) = self.unacked.remove(number) {
                QueuedMessage {
                    log_ref: unacked.log_ref,
                    acquired_count: unacked.acquired_count.saturating_add(1),
                    failed_count: unacked.failed_count,
                }
            } else {
                let delayed = self.delayed.remove(number);
                delayed.expect("a message with a pending action is unacked or delayed")
            };
            let taken = TakenMessage::for_pending_action(number, message);
            taken.remove(removal, &mut self.base, &mut self.attribute_index);
        }
    }

    /// Whether a pending move waits to be tried again. Looks only at the first pending actions, as
    /// many as one command can order.
    pub(super) fn has_failing_move(&self) -> bool {
        let pending = self.attribute_index.pending_actions.keys();
        let mut first_pending = pending.take(MESSAGES_PER_COMMAND_MAX);
        first_pending.any(|number| self.delayed.contains(*number))
    }

    /// Removes a waiting message at once, and a held one when it comes back.
    fn remove_now_or_later(&mut self, number: MessageNumber, removal: Removal) -> Verdict {
        let ready_at_ms = self.delayed.ready_at_ms(number).unwrap_or(0);
        let message = if let Some(message) = self.ready.remove(number) {
            self.attribute_index.mark_not_ready(number);
            message
        } else if let Some(message) = self.delayed.remove(number) {
            message
        } else {
            self.attribute_index.pending_actions.insert(number, removal);
            return Verdict::Pending;
        };

        let verdict = match removal {
            Removal::Discard => Verdict::Done,
            Removal::MoveTo(_) => Verdict::Moving,
        };
        let taken = TakenMessage {
            number,
            message,
            ready_at_ms,
            was_pending: false,
        };
        taken.remove(removal, &mut self.base, &mut self.attribute_index);
        verdict
    }

    /// Changes when a message that waits for its retry becomes ready.
    fn reschedule_retry(&mut self, number: MessageNumber, at_ms: u64) -> Verdict {
        // A message that waits for the target of its move must not become ready.
        if self.attribute_index.pending_actions.contains_key(&number) {
            return Verdict::Unsuited;
        }
        let Some(message) = self.delayed.remove(number) else {
            return Verdict::Unsuited;
        };
        // Only ready messages are checked for expiry.
        let ready_at_ms = at_ms.min(self.attribute_index.expires_at_ms(number));
        self.delay_or_make_ready(number, message, ready_at_ms);
        Verdict::Done
    }

    /// Changes when a ready message expires. In the hidden queue of a delayed exchange, that is when
    /// it is due.
    fn reschedule_expiry(&mut self, number: MessageNumber, at_ms: u64) -> Verdict {
        if !self.ready.contains(number) {
            return Verdict::Unsuited;
        }
        // Messages that are due at once keep their order, behind those that are overdue.
        let expires_at_ms = at_ms.max(self.base.now_ms).max(1);
        self.attribute_index
            .set_expiry_of_ready(number, expires_at_ms);
        Verdict::Done
    }

    /// Lets a message wait at its own place: delayed until `ready_at_ms`, or ready if that has
    /// passed.
    fn delay_or_make_ready(
        &mut self,
        number: MessageNumber,
        message: QueuedMessage,
        ready_at_ms: u64,
    ) -> GroupedMessageState {
        if ready_at_ms > self.base.now_ms {
            let delayed = DelayedMessage {
                ready_at_ms,
                message,
            };
            self.delayed.insert(number, delayed);
            return GroupedMessageState::Delayed;
        }
        self.ready.put_back(number, message);
        self.attribute_index.mark_ready(number);
        GroupedMessageState::Ready
    }

    /// Ends the moves among the dead letters that the leader removes for `reason`. A message that
    /// its target has not taken returns to its place.
    pub(super) fn end_moves(
        &mut self,
        reason: RemovalReason,
        letters: &[NumberRange],
        out: &mut Vec<Effect>,
    ) {
        for (letter_number, letter) in self.base.dead_letters.take_moves(letters) {
            let leaving = MessagesToRemove::One(letter.log_ref);
            match reason {
                RemovalReason::DeadLettered => {
                    self.base.remover().remove(leaving, RemovalReason::Moved);
                }
                RemovalReason::Lost => self.base.remover().remove(leaving, RemovalReason::Lost),
                _ if self.base.is_deleted => {
                    self.base.remover().remove(leaving, RemovalReason::Deleted);
                }
                _ => self.return_to_former_place(letter),
            }

            for (session, intervention) in &mut self.interventions.0 {
                if intervention.letters.contains(&letter_number) {
                    intervention.count_ended_move(reason);
                    intervention.answer_if_complete(*session, out);
                }
            }
        }
    }

    fn return_to_former_place(&mut self, letter: DeadLetter) {
        let operators_move = letter.operators_move.expect("the dead letter is a move");
        let place = operators_move.former_place;
        let number = place.number;

        let mut attributes = Attributes {
            expires_at_ms: place.expires_at_ms,
            ..Attributes::default()
        };
        // The limit may have been set, and another message may have taken the key, meanwhile.
        if self.base.config.settings.bytes_max.is_some() {
            attributes.counted_bytes = match place.counted_bytes {
                0 => letter.log_ref.len,
                counted => counted,
            };
        }
        if !self
            .attribute_index
            .has_deduplication_key(place.deduplication_key)
        {
            attributes.deduplication_key = place.deduplication_key;
        }
        self.attribute_index.add(number, attributes);
        if let Some(annotations) = letter.consumer_annotations {
            self.attribute_index
                .set_consumer_annotations(number, annotations);
        }

        let message = QueuedMessage {
            log_ref: letter.log_ref,
            acquired_count: place.acquired_count,
            failed_count: letter.failed_count,
        };
        let mut ready_at_ms = place.ready_at_ms;
        if operators_move.was_pending {
            ready_at_ms = self.base.now_ms + MOVE_RETRY_DELAY_MS;
            let removal = Removal::MoveTo(operators_move.target);
            self.attribute_index.pending_actions.insert(number, removal);
        }
        let state = self.delay_or_make_ready(number, message, ready_at_ms);
        if let Some(groups) = &mut self.attribute_index.message_groups
            && let Some(membership) = place.membership
        {
            groups.add_message(number, membership, letter.log_ref.len, state);
        }
    }

    /// Writes the commands that sessions may ask about again, and the pending actions.
    pub(super) fn write_interventions(&self, out: &mut Writer) {
        out.put(&self.interventions);
        out.put(&self.attribute_index.pending_actions);
    }

    /// Reads and checks what [`QueueMachine::write_interventions`] has written.
    pub(super) fn read_interventions(&mut self, input: &mut Reader<'_>) -> Result<(), Error> {
        const SNAPSHOT_PART: &str = "interventions";
        self.interventions = input.take()?;
        self.attribute_index.pending_actions = input.take()?;

        for (session, intervention) in &self.interventions.0 {
            let letters = self.base.dead_letters_from(intervention.letters.start);
            let letters = letters.take_while(|(number, _)| *number < intervention.letters.end);
            ensure_valid(
                letters.count() == intervention.moving as usize,
                SNAPSHOT_PART,
            )?;
            ensure_valid(self.base.session_slots.contains_key(session), SNAPSHOT_PART)?;
        }
        for number in self.attribute_index.pending_actions.keys() {
            let may_have_action =
                self.unacked.get(*number).is_some() || self.delayed.contains(*number);
            ensure_valid(may_have_action, SNAPSHOT_PART)?;
        }
        Ok(())
    }
}

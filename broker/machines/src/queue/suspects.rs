//! Keeps a poison message, one that crashes its consumer, from taking other messages along to the
//! delivery limit.
//!
//! A *crash* is a connection that ends without a close handshake. It fails the deliveries of all
//! messages that the session held, though at most one of them caused it. A message that has been
//! through several crashes is a *suspect*.
//!
//! A session that gets a suspect is on *probation* until it has settled the suspect, or has
//! survived it for a few seconds. Meanwhile its consumers get nothing else. A session that lets its
//! probation run out parks messages or acknowledges them in batches, so its next probation has room
//! for more suspects. Probations belong to sessions, because a crash ends all their consumers.
//!
//! A probation only takes credit away. It never chooses a message, so it changes no order of
//! delivery, and message groups, leases and handovers need not know about it.
//!
//! A crash takes at most one message beyond the limit: see [`QueueMachine::choose_culprit`]. That
//! message explains the earlier crashes too, so the session's other messages are *acquitted*: they
//! get those attempts back. Until then, a crash that a message has shared with others *excuses* one
//! close of a channel or loss of a node that would take it beyond the limit.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use warren_proto::MessageNumber;
use warren_proto::record::SessionId;
use warren_proto::version;

use super::{QueueMachine, UnackedMessage};
use crate::base::snapshot::{Error, Reader, Writer, ensure_valid};
use crate::base::{BTREE_ENTRY_OVERHEAD_BYTES, Base, SessionSlot};

/// The name of this state in errors about a snapshot.
const SNAPSHOT_PART: &str = "suspects";
/// The number of crashes that makes a message a suspect. One or two happen to any message whose
/// worker is killed.
const SUSPECT_CRASH_COUNT: u32 = 3;
/// How long a probation lasts, apart from [`PROBATION_MS_PER_CRASH`].
const PROBATION_BASE_MS: u64 = 2_000;
/// How much each crash lengthens a suspect's probation. So a poison that takes a few seconds to
/// crash its worker is not followed by the same neighbours each time.
const PROBATION_MS_PER_CRASH: u64 = 250;
/// The longest ordinary probation, which is reached at the default delivery limit.
const PROBATION_MS_MAX: u64 = PROBATION_BASE_MS + 20 * PROBATION_MS_PER_CRASH;
/// The factor by which the room for suspects grows when a session survives, and shrinks when the
/// cause of a crash is sought. A worker has 4,681 suspects back after four probations.
const ROOM_FACTOR: u32 = 8;
/// The most crashes that it takes to find one poison among suspects on their last attempt: one for
/// the long probation of the oldest, and those that shrink the room from two million to 1.
const SEARCH_CRASHES_MAX: u32 = 8;
/// How many crashes beyond the limit a suspect outlasts while another message may have caused them.
/// That is enough for two new poisons to become suspects.
const DOUBTFUL_CRASHES_MAX: u32 = 2 * SUSPECT_CRASH_COUNT;

/// What a queue remembers of a message that was unsettled in a crash.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct CrashRecord {
    crash_count: u32,
    /// One for each crash in which the session held other messages too, less those used up.
    excuse_count: u32,
    /// How often a crash was not blamed on the message, because a new poison may have caused it.
    doubt_count: u32,
    /// How many suspects a probation may take from this one on, including it. At least 1.
    room_max: u32,
    /// By how much the message's probations are lengthened until the next crash. At least 1.
    probation_factor: u8,
    /// Whether `probation_factor` was ever above 1. That happens once for a message.
    has_had_long_probation: bool,
}

impl Default for CrashRecord {
    fn default() -> Self {
        Self {
            crash_count: 0,
            excuse_count: 0,
            doubt_count: 0,
            room_max: u32::MAX,
            probation_factor: 1,
            has_had_long_probation: false,
        }
    }
}

impl CrashRecord {
    /// The record of a message that was acquitted: only the latest crash is left of it.
    fn acquitted() -> Self {
        Self {
            crash_count: 1,
            excuse_count: 1,
            ..Self::default()
        }
    }

    /// Uses up one of the message's excuses. Returns false if it has none.
    pub(super) fn take_excuse(&mut self) -> bool {
        if self.excuse_count == 0 {
            return false;
        }
        self.excuse_count -= 1;
        true
    }
}

/// The time in which a session shows that it survives some suspects.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Probation {
    /// The suspects that were delivered in this probation and are unsettled. Never empty.
    suspects: BTreeSet<MessageNumber>,
    /// How many more suspects the probation takes. At 0 the session's consumers are paused.
    room: u32,
    /// When the session has survived, in milliseconds since 1970.
    ends_at_ms: u64,
}

/// The probations of a queue's sessions. Empty while no suspect has been delivered.
#[derive(Clone, Debug, Default)]
pub(super) struct Probations {
    by_session: BTreeMap<SessionId, Probation>,
    /// `(ends_at_ms, session)` of each probation.
    by_end: BTreeSet<(u64, SessionId)>,
    /// How many probations each session has waited out with paused consumers, if any. Each
    /// multiplies the room of its later ones.
    survived_counts: BTreeMap<SessionId, u8>,
}

impl Probations {
    /// The number of sessions that are on probation.
    #[inline]
    pub(super) fn len(&self) -> usize {
        self.by_session.len()
    }

    /// When the next probation ends, in milliseconds since 1970.
    #[inline]
    pub(super) fn next_end_ms(&self) -> Option<u64> {
        self.by_end.first().map(|(ends_at_ms, _)| *ends_at_ms)
    }

    /// Whether the session's consumers must get no messages.
    pub(super) fn is_paused(&self, session: SessionId) -> bool {
        let probation = self.by_session.get(&session);
        probation.is_some_and(|probation| probation.room == 0)
    }

    /// Records that the session in `slot` has settled a message. Its probation ends with its last
    /// suspect.
    #[cold]
    pub(super) fn on_settled(&mut self, base: &mut Base, slot: SessionSlot, number: MessageNumber) {
        let session = base.session_id(slot);
        let Some(probation) = self.by_session.get_mut(&session) else {
            return;
        };
        probation.suspects.remove(&number);
        if probation.suspects.is_empty() {
            self.remove(session);
            set_consumers_paused(base, slot, false);
        }
    }

    /// Forgets a session that has ended.
    pub(super) fn on_session_ended(&mut self, session: SessionId) {
        self.remove(session);
        self.survived_counts.remove(&session);
    }

    /// Approximate memory use in bytes.
    pub(super) fn memory_bytes(&self) -> usize {
        let probation_bytes = |probation: &Probation| {
            size_of::<Probation>()
                + 2 * (size_of::<SessionId>() + BTREE_ENTRY_OVERHEAD_BYTES)
                + probation.suspects.len()
                    * (size_of::<MessageNumber>() + BTREE_ENTRY_OVERHEAD_BYTES)
        };
        let running: usize = self.by_session.values().map(probation_bytes).sum();
        let count_bytes = size_of::<(SessionId, u8)>() + BTREE_ENTRY_OVERHEAD_BYTES;
        running + self.survived_counts.len() * count_bytes
    }

    fn survived_count(&self, session: SessionId) -> u8 {
        self.survived_counts.get(&session).copied().unwrap_or(0)
    }

    /// Adds the probation of a session that has none.
    fn insert(&mut self, session: SessionId, probation: Probation) {
        self.by_end.insert((probation.ends_at_ms, session));
        self.by_session.insert(session, probation);
    }

    fn remove(&mut self, session: SessionId) -> Option<Probation> {
        let probation = self.by_session.remove(&session)?;
        self.by_end.remove(&(probation.ends_at_ms, session));
        Some(probation)
    }
}

/// Pauses or resumes the consumers of the session in `slot`.
fn set_consumers_paused(base: &mut Base, slot: SessionSlot, is_paused: bool) {
    // A session that is ending still lists consumers that are removed already.
    let consumer_slots = base.sessions[slot].consumer_slots.values().copied();
    let existing = consumer_slots.filter(|consumer| base.consumers.contains(*consumer));
    let existing = existing.collect();
    base.consumers.set_paused_by_probation(existing, is_paused);
}

impl QueueMachine {
    /// The crash record of a delivered message, if the message is a suspect. With a small delivery
    /// limit, one crash is enough once half of the limit is used up.
    fn record_if_suspect(&self, number: MessageNumber, failed_count: u32) -> Option<CrashRecord> {
        let limit = self.base.config.settings.delivery_limit?;
        let record = *self.attribute_index.crash_records.get(number)?;
        let is_suspect =
            record.crash_count >= SUSPECT_CRASH_COUNT || failed_count >= limit.div_ceil(2);
        is_suspect.then_some(record)
    }

    /// Begins or continues a session's probation, if the message that one of its consumers has just
    /// got is a suspect.
    #[cold]
    pub(super) fn put_on_probation_if_suspect(
        &mut self,
        number: MessageNumber,
        unacked: &UnackedMessage,
    ) {
        let Some(record) = self.record_if_suspect(number, unacked.failed_count) else {
            return;
        };
        // An operator's consumer only moves messages, so none can crash it.
        let consumer = self.base.consumers.get(unacked.consumer_slot);
        if consumer.attach.is_mover {
            return;
        }

        let session = self.base.session_id(unacked.session_slot);
        let running = self.probations.remove(session);
        let mut probation = running.unwrap_or_else(|| Probation {
            suspects: BTreeSet::new(),
            room: ROOM_FACTOR.saturating_pow(self.probations.survived_count(session).into()),
            ends_at_ms: 0,
        });
        let duration_ms =
            PROBATION_BASE_MS + PROBATION_MS_PER_CRASH * u64::from(record.crash_count);
        let duration_ms = duration_ms.min(PROBATION_MS_MAX) * u64::from(record.probation_factor);
        let ends_at_ms = self.base.now_ms.saturating_add(duration_ms);
        probation.suspects.insert(number);
        probation.ends_at_ms = probation.ends_at_ms.max(ends_at_ms);
        // In a handover, a session can report more early deliveries than there is room for.
        probation.room = probation.room.min(record.room_max).saturating_sub(1);

        if probation.room == 0 {
            set_consumers_paused(&mut self.base, unacked.session_slot, true);
        }
        self.probations.insert(session, probation);
    }

    /// Ends the probations that their sessions have survived, and returns their number.
    #[inline]
    pub(super) fn end_due_probations(&mut self) -> usize {
        let mut count = 0;
        while let Some(&(ends_at_ms, session)) = self.probations.by_end.first()
            && ends_at_ms <= self.base.now_ms
        {
            if self.probations.is_paused(session) {
                let survived = self.probations.survived_counts.entry(session).or_default();
                *survived = survived.saturating_add(1);
                let slot = self.base.session_slots[&session];
                set_consumers_paused(&mut self.base, slot, false);
            }
            self.probations.remove(session);
            count += 1;
        }
        count
    }

    /// Records that the session in `slot` has crashed, just before its deliveries fail.
    ///
    /// Of the messages on their last attempt, only the likeliest cause may exceed the delivery
    /// limit. The others are *spared*: this failure does not count for them. With a limit of 0
    /// nothing is spared, because that limit forbids any second attempt.
    pub(super) fn record_crash(&mut self, slot: SessionSlot) {
        let Some(limit) = self.base.config.settings.delivery_limit else {
            return;
        };
        if limit == 0
            || self.receivers[slot].unacked_count == 0
            || self.base.stamp().version < version::POISON_SUSPECTS
        {
            return;
        }

        let mut held = Vec::new();
        let mut unsuspected = Vec::new();
        // `(delivery number, message number)` of the messages on their last attempt. Those beyond
        // the limit are among them, because a policy may have lowered it.
        let mut last_attempts = Vec::new();
        for (number, unacked) in self.unacked.iter() {
            if unacked.session_slot != slot {
                continue;
            }
            held.push(number);
            if self
                .record_if_suspect(number, unacked.failed_count)
                .is_none()
            {
                unsuspected.push(number);
            }
            if unacked.failed_count >= limit {
                last_attempts.push((unacked.delivery_id, number));
            }
        }

        let records = &mut self.attribute_index.crash_records;
        for &number in &held {
            let mut record = records.remove(number).unwrap_or_default();
            record.crash_count = record.crash_count.saturating_add(1);
            record.probation_factor = 1;
            if held.len() > 1 {
                record.excuse_count = record.excuse_count.saturating_add(1);
            }
            records.insert(number, record);
        }

        let mut culprit = self.choose_culprit(self.base.session_id(slot), &last_attempts, limit);
        let records = &mut self.attribute_index.crash_records;
        if let Some(number) = culprit {
            let record = records.get_mut(number).expect("this crash is recorded");
            // No probation has tested the unsuspected messages, so any of them may be a new poison.
            let is_in_doubt = unsuspected.iter().any(|other| *other != number);
            if is_in_doubt && record.doubt_count < DOUBTFUL_CRASHES_MAX {
                record.doubt_count += 1;
                culprit = None;
            } else {
                record.excuse_count = 0;
            }
        }

        for number in held {
            if Some(number) == culprit {
                continue;
            }
            let unacked = self.unacked.get_mut(number).expect("the session holds it");
            if culprit.is_some() {
                let record = records.get_mut(number).expect("this crash is recorded");
                unacked.failed_count = unacked.failed_count.saturating_sub(record.crash_count - 1);
                *record = CrashRecord::acquitted();
            }
            unacked.failed_count = unacked.failed_count.min(limit - 1);
        }
    }

    /// Ends the probation of a crashed session, and chooses which of its `last_attempts` exceeds
    /// the delivery limit.
    ///
    /// The cause is either a suspect that the session has just got, or its oldest delivery, if that
    /// takes longer than a probation to crash a worker. In doubt this chooses none, and arranges
    /// the next deliveries so that the next crash tells more.
    fn choose_culprit(
        &mut self,
        session: SessionId,
        last_attempts: &[(u64, MessageNumber)],
        limit: u32,
    ) -> Option<MessageNumber> {
        let probation = self.probations.remove(session);
        let &(_, oldest) = last_attempts.iter().min()?;
        let Some(Probation { suspects, .. }) = probation else {
            return Some(oldest);
        };

        // Once, the oldest delivery stays alone for longer than this session has held it.
        let records = &mut self.attribute_index.crash_records;
        let oldest_record = records.get_mut(oldest).expect("this crash is recorded");
        if !suspects.contains(&oldest) && !oldest_record.has_had_long_probation {
            oldest_record.has_had_long_probation = true;
            oldest_record.probation_factor =
                self.probations.survived_count(session).saturating_add(2);
            oldest_record.room_max = 1;
            return None;
        }

        // The suspects may use up their own attempts first. That is bounded, so that a poison which
        // hides among the older deliveries leaves in the end too. The bound allows for the crashes
        // of one earlier poison, after which the oldest delivery was not acquitted.
        let mut numbers = last_attempts.iter().map(|(_, number)| number);
        if !numbers.any(|number| suspects.contains(number)) {
            let crashes_max = limit.saturating_add(SEARCH_CRASHES_MAX).saturating_mul(2);
            return (oldest_record.crash_count > crashes_max).then_some(oldest);
        }
        if suspects.len() == 1 {
            return suspects.first().copied();
        }

        // The suspects come again in smaller numbers, until the poison is alone.
        let suspect_count = u32::try_from(suspects.len()).unwrap_or(u32::MAX);
        for number in suspects {
            if let Some(record) = records.get_mut(number) {
                record.room_max = (record.room_max.min(suspect_count) / ROOM_FACTOR).max(1);
            }
        }
        None
    }

    /// Writes the crash records and the probations to a snapshot.
    pub(super) fn write_suspects(&self, out: &mut Writer) {
        out.put_list(self.attribute_index.crash_records.iter());
        for session in self.base.session_slots.keys() {
            out.put(self.probations.by_session.get(session));
            out.put(self.probations.survived_counts.get(session));
        }
    }

    /// Reads and checks what [`QueueMachine::write_suspects`] has written.
    pub(super) fn read_suspects(&mut self, input: &mut Reader<'_>) -> Result<(), Error> {
        while let Some((number, record)) = input.take_list_item::<(MessageNumber, CrashRecord)>()? {
            ensure_valid(self.has_message(number), SNAPSHOT_PART)?;
            self.attribute_index.crash_records.insert(number, record);
        }
        for (&session, &slot) in &self.base.session_slots {
            let probation: Option<Probation> = input.take()?;
            if let Some(probation) = probation {
                let is_held = |number: &MessageNumber| {
                    let unacked = self.unacked.get(*number);
                    unacked.is_some_and(|unacked| unacked.session_slot == slot)
                };
                let suspects = &probation.suspects;
                ensure_valid(
                    !suspects.is_empty() && suspects.iter().all(is_held),
                    SNAPSHOT_PART,
                )?;
                self.probations.insert(session, probation);
            }
            let survived_count: Option<u8> = input.take()?;
            if let Some(count) = survived_count {
                self.probations.survived_counts.insert(session, count);
            }
        }

        for (_, consumer) in self.base.consumers.in_attach_order() {
            let session = self.base.session_id(consumer.session_slot);
            ensure_valid(
                consumer.attach.is_paused_by_probation == self.probations.is_paused(session),
                SNAPSHOT_PART,
            )?;
        }
        Ok(())
    }
}

//! The leader's *preview machine*: a copy of the machine that applies commands when they are
//! proposed, not when they are committed.
//!
//! The machine is deterministic, so the preview machine makes the deliveries that the commit will
//! make. The leader sends them at once, as *early deliveries*, and leaves them out at the commit.
//! So a worker's next message does not wait for a disk, and order, priorities, credit and limits
//! are exactly the machine's.
//!
//! A delivery is sent early only if the next leader can find out about it (see `handover.rs`). In
//! the committed machine:
//! - the message is ready, so its publish and any earlier requeue are committed;
//! - it is within the lease;
//! - no message of its message group comes before it or is unsettled, so none of them can be
//!   delivered again after it;
//! - if it is in a message group, no uncommitted command before the delivery removes a message
//!   undelivered. That message could have a higher priority, and be the group's first for a while;
//! - the consumer, or the session of a basic.get, is known;
//! - the queue has no rate limit, whose count would lack the delivery.
//!
//! A classic queue also *speculates*: it sends a consumer a message whose publish is not committed,
//! if both sessions allow that. If publish and delivery are in the same entry, the next leader has
//! both or neither, so the message need not be among those of the lease.
//!
//! Any other delivery waits until these conditions hold or until it is committed, and the later
//! ones wait behind it.
//!
//! The *lease* is a record in the log that says how many of the first ready messages the leader may
//! deliver early, and whether it may speculate.

use std::collections::VecDeque;

use bytes::Bytes;
use warren_proto::MessageNumber;
use warren_proto::machine::Meta;
use warren_proto::queue::{self, reply::Kind as ReplyKind};
use warren_proto::record::{self, RemovalReason, SessionId};

use super::QueueMachine;
use super::handover::LEASED_MESSAGES_MAX;
use crate::base::entries::apply_batches;
use crate::base::{Effect, Kind, LogEntry, LogRef, MachineRules as _, MessageMachine as _};

/// How long a leader may send uncommitted deliveries after the last proof that it leads, which is a
/// commit or a majority's confirmation. This is half of the usual election timeout, so a leader
/// that was frozen or cut off has stopped before the other nodes elect a new one.
const LEADERSHIP_PROOF_AGE_MAX_MS: u64 = 500;

/// A delivery that is sent before it is committed, or the reply that belongs to it. The second
/// value is the publish payload if the publish is uncommitted too, because the log does not have
/// that payload yet.
pub type EarlyDelivery = (Effect, Option<Bytes>);

/// A delivery that the leader's preview machine has made, and that is not committed yet.
#[derive(Debug)]
struct UncommittedDelivery {
    effect: Effect,
    /// The publish payload, if the message may be sent before its publish is committed.
    payload: Option<Bytes>,
    /// Whether the message's publish is in the same entry as this delivery.
    is_in_publish_entry: bool,
    /// Whether this delivery still has to be counted in the [`LeaseDemand`], from which the lease
    /// is sized.
    needs_demand_sample: bool,
    /// An upper bound for the preview machine's [`QueueMachine::dequeued_total`] after this
    /// delivery. Subtracting the committed machine's total gives the message's distance from the
    /// head of the committed queue.
    dequeued_total_after: u64,
    /// An upper bound for the preview machine's [`QueueMachine::dropped_total`] at this delivery.
    dropped_total_after: u64,
    /// How many messages were still ready, for the reply to a basic.get.
    ready_count: u64,
    /// The version of the queue's settings when the delivery was made. The settings decide the
    /// order of deliveries.
    config_version: u64,
}

/// An uncommitted batch of commands whose session allows its messages to be delivered before they
/// are committed.
#[derive(Debug)]
struct SpeculativeBatch {
    /// The index of the batch's entry.
    entry_index: u64,
    /// Where the commands begin in the entry's payload, in bytes.
    offset_in_entry: usize,
    /// The encoded commands.
    encoded_commands: Bytes,
}

/// The fields of an [`Effect::Deliver`] that must be the same in the preview machine and at the
/// commit.
#[derive(Debug, PartialEq, Eq)]
struct DeliveryIdentity {
    session: SessionId,
    consumer: u32,
    delivery_id: u64,
    get_seq: u64,
    number: MessageNumber,
}

impl DeliveryIdentity {
    /// Returns `None` if the effect is not a delivery.
    fn from_effect(effect: &Effect) -> Option<Self> {
        let &Effect::Deliver {
            session,
            consumer,
            delivery_id,
            get_seq,
            number,
            ..
        } = effect
        else {
            return None;
        };
        Some(Self {
            session,
            consumer,
            delivery_id,
            get_seq,
            number,
        })
    }
}

/// The leader's copy of a queue's state machine, which applies commands as soon as they are
/// proposed. It predicts the deliveries, so that the leader can send them before the commit. Valid
/// for one term.
#[derive(Debug)]
pub struct PreviewMachine {
    machine: QueueMachine,
    /// The index of the entry that is being applied.
    current_entry_index: u64,
    /// The length so far of the log entry that is being applied, in bytes.
    current_entry_bytes: usize,
    /// The uncommitted batches whose messages may be delivered before the commit, in the order of
    /// the log.
    speculative_batches: VecDeque<SpeculativeBatch>,
    /// When the leader last asked a majority to confirm its leadership and got that confirmation,
    /// in the Raft group's time.
    leadership_confirmed_at_ms: u64,
    /// A buffer for the effects of `machine`.
    effect_buffer: Vec<Effect>,
    /// The preview machine's deliveries that are not committed, in the order of the log.
    uncommitted_deliveries: VecDeque<UncommittedDelivery>,
    /// How many deliveries at the front of `uncommitted_deliveries` were sent.
    sent_early_count: usize,
    /// The lease (permission for uncommitted deliveries) that the leader has last proposed. While
    /// that change is not committed, the leader proposes no other, except to end the lease.
    proposed_lease: queue::Lease,
    lease_demand: LeaseDemand,
}

/// Statistics for sizing the *lease*, which is the number of messages that the leader may deliver
/// before the commit. They show how large a lease the deliveries have needed since it was last
/// sized. The lease follows the mean need and not the peak: after a crash all leased messages may
/// be marked as redelivered, which is worse than waiting for one unusually slow commit.
#[derive(Debug, Default)]
struct LeaseDemand {
    delivery_count: u64,
    /// The sum of the lease sizes that these deliveries have needed.
    needed_size_sum: u64,
}

impl LeaseDemand {
    /// The mean lease size that the deliveries have needed, multiplied by `factor`, rounded up, and
    /// at most [`LEASED_MESSAGES_MAX`].
    fn scaled_mean_size(&self, factor: u64) -> u32 {
        let messages = (self.needed_size_sum * factor).div_ceil(self.delivery_count.max(1));
        messages.min(LEASED_MESSAGES_MAX.into()) as u32
    }
}

impl PreviewMachine {
    /// Copies the committed machine, whose last entry must be of the leader's term. The caller then
    /// adds the entries that are proposed already.
    pub fn new(committed: &QueueMachine) -> Self {
        let mut machine = committed.clone();
        machine.base.backup_snapshots.clear();
        Self {
            machine,
            current_entry_index: 0,
            current_entry_bytes: 0,
            speculative_batches: VecDeque::new(),
            leadership_confirmed_at_ms: 0,
            effect_buffer: Vec::new(),
            uncommitted_deliveries: VecDeque::new(),
            sent_early_count: 0,
            proposed_lease: committed.early_delivery_lease,
            lease_demand: LeaseDemand::default(),
        }
    }

    /// Starts the next entry, and applies its first batches. The entry's index need only be higher
    /// than the previous one.
    ///
    /// The machine treats an entry that has nothing but a `Tick` command specially, so such an
    /// entry must be passed here as a whole.
    pub fn begin_entry(&mut self, meta: &Meta, batches: &Bytes) {
        // Finish the previous entry. Backups and freed entries only concern the committed machine.
        self.machine.base.live_entries.finish_entry();
        self.machine.base.pending_backup_changes.clear();
        self.machine.take_freed_entries(&mut Vec::new());

        self.current_entry_index = meta.index;
        self.current_entry_bytes = 0;
        let entry = LogEntry::intact(meta, batches);
        self.machine.begin_entry(&entry, &mut self.effect_buffer);
        self.apply_more_batches(batches);
    }

    /// Applies more command batches of the current log entry to the preview machine, and records
    /// the deliveries that they cause.
    pub fn apply_more_batches(&mut self, batches: &Bytes) {
        let decoded = record::decode_batches(batches).with_base_offset(self.current_entry_bytes);
        self.current_entry_bytes += batches.len();

        // Keep the batches whose messages may be delivered before the log has them.
        if self.machine.early_delivery_lease.speculates && self.machine.allows_speculation() {
            let term = self.machine.base.term;
            for batch in decoded.clone().flatten() {
                if batch
                    .speculation
                    .is_some_and(|since| since.term_min <= term)
                {
                    self.speculative_batches.push_back(SpeculativeBatch {
                        entry_index: self.current_entry_index,
                        offset_in_entry: batch.commands_offset,
                        encoded_commands: batches.slice_ref(batch.encoded_commands),
                    });
                }
            }
        }
        apply_batches(
            &mut self.machine,
            self.current_entry_index,
            decoded,
            &mut self.effect_buffer,
        );
        self.record_deliveries();
    }

    /// Moves the deliveries among the machine's new effects to `uncommitted_deliveries`, and drops
    /// the other effects.
    fn record_deliveries(&mut self) {
        let dequeued_total_after = self.machine.dequeued_total();
        let dropped_total_after = self.machine.dropped_total();
        let ready_count = self.machine.backlog_len();
        let mut effects = std::mem::take(&mut self.effect_buffer);
        for effect in effects.drain(..) {
            let Some(log_ref) = effect.log_ref() else {
                continue;
            };
            let is_in_publish_entry = log_ref.index == self.current_entry_index;
            self.uncommitted_deliveries.push_back(UncommittedDelivery {
                effect,
                payload: self.speculative_payload(log_ref),
                is_in_publish_entry,
                needs_demand_sample: !is_in_publish_entry,
                dequeued_total_after,
                dropped_total_after,
                ready_count,
                config_version: self.machine.base.config_version,
            });
        }
        // Keep the buffer's memory.
        self.effect_buffer = effects;
    }

    /// The uncommitted publish payload at `log_ref`, if its batch and the queue allow the message
    /// to be delivered before its publish is committed.
    fn speculative_payload(&self, log_ref: LogRef) -> Option<Bytes> {
        let offset = log_ref.offset as usize;
        let after = self.speculative_batches.partition_point(|batch| {
            (batch.entry_index, batch.offset_in_entry) <= (log_ref.index, offset)
        });
        let batch = self.speculative_batches.get(after.checked_sub(1)?)?;
        if batch.entry_index != log_ref.index || !self.machine.allows_speculation() {
            return None;
        }
        let start = offset - batch.offset_in_entry;
        let payload = batch
            .encoded_commands
            .get(start..start + log_ref.len as usize)?;
        Some(batch.encoded_commands.slice_ref(payload))
    }

    /// Notes that the entries up to `index` are committed and applied, and frees their batches.
    pub fn free_batches_up_to(&mut self, index: u64) {
        while self
            .speculative_batches
            .front()
            .is_some_and(|batch| batch.entry_index <= index)
        {
            self.speculative_batches.pop_front();
        }
    }

    /// Records that a majority has confirmed that this replica still leads. `time_ms` is the Raft
    /// group's time at which the leader asked.
    pub fn record_leadership_confirmation(&mut self, time_ms: u64) {
        self.leadership_confirmed_at_ms = time_ms;
    }

    /// Appends to `out` the uncommitted deliveries that may be sent now, and counts them as sent.
    /// Returns whether the leader should ask a majority to confirm that it still leads.
    ///
    /// `time_ms` is the Raft group's time. `has_room` is false while deliveries would have to wait
    /// in memory; then no message is sent whose publish is uncommitted. Every effect of `committed`
    /// must have been passed to [`PreviewMachine::commit_and_check_sent_early`].
    pub fn take_early_deliveries(
        &mut self,
        committed: &QueueMachine,
        time_ms: u64,
        has_room: bool,
        out: &mut Vec<EarlyDelivery>,
    ) -> bool {
        let known_leader_ms = committed.base.now_ms.max(self.leadership_confirmed_at_ms);
        let leadership_age_ms = time_ms.saturating_sub(known_leader_ms);
        let speculates =
            has_room && self.proposed_lease.speculates && committed.early_delivery_lease.speculates;
        let lease_len = u64::from(
            self.proposed_lease
                .messages
                .min(committed.early_delivery_lease.messages),
        );

        let mut is_lease_used = false;
        while let Some(next) = self.uncommitted_deliveries.get_mut(self.sent_early_count) {
            let Some((delivery, payload)) = next.to_early_delivery(committed) else {
                break;
            };
            let is_speculative = payload.is_some();
            if is_speculative && !speculates {
                break;
            }

            // The size of the lease that covers this message.
            let needed_len = if next.is_in_publish_entry {
                0
            } else {
                next.dequeued_total_after - committed.dequeued_total()
            };
            if next.needs_demand_sample {
                next.needs_demand_sample = false;
                self.lease_demand.delivery_count += 1;
                self.lease_demand.needed_size_sum += needed_len;
            }
            if needed_len > lease_len {
                break;
            }
            is_lease_used = true;
            if leadership_age_ms >= LEADERSHIP_PROOF_AGE_MAX_MS {
                break;
            }

            push_delivery_with_reply(delivery, payload, next.ready_count, out);
            self.sent_early_count += 1;
        }
        is_lease_used && leadership_age_ms >= LEADERSHIP_PROOF_AGE_MAX_MS / 2
    }

    /// Whether all unsent deliveries of the preview machine could be sent before the commit: the
    /// committed lease covers their messages, and none needs a commit for another reason.
    pub fn can_send_all_early(&self, committed: &QueueMachine) -> bool {
        self.uncommitted_deliveries
            .range(self.sent_early_count..)
            .all(|next| {
                let needed_len = next.dequeued_total_after - committed.dequeued_total();
                needed_len <= committed.early_delivery_lease.messages.into()
                    && next.to_early_delivery(committed).is_some()
            })
    }

    /// The number of ready messages after the uncommitted commands.
    pub fn backlog_len(&self) -> u64 {
        self.machine.backlog_len()
    }

    /// Appends again the deliveries that were sent to `session` and are not committed yet, because
    /// the session may have missed them.
    pub fn repeat_early_deliveries(
        &self,
        committed: &QueueMachine,
        session: SessionId,
        out: &mut Vec<EarlyDelivery>,
    ) {
        for sent in self
            .uncommitted_deliveries
            .iter()
            .take(self.sent_early_count)
        {
            if sent.effect.recipient_session() == Some(session)
                && let Some((delivery, payload)) = sent.to_early_delivery(committed)
            {
                push_delivery_with_reply(delivery, payload, sent.ready_count, out);
            }
        }
    }

    /// Answers a session's request for counts from the state after the uncommitted commands.
    /// Returns `None` if the count could include an uncommitted message, and in the cases that
    /// [`MessageMachine::answer_without_log`](crate::base::MessageMachine::answer_without_log)
    /// names.
    pub fn answer_without_log(
        &self,
        committed: &QueueMachine,
        session: SessionId,
        read: &queue::Read,
        time_ms: u64,
    ) -> Option<queue::Stats> {
        let stats = self.machine.answer_without_log(session, read, time_ms)?;
        let has_uncommitted_publishes =
            self.machine.base.totals.published != committed.base.totals.published;
        if has_uncommitted_publishes && stats.ready > 0 {
            return None;
        }
        Some(stats)
    }

    /// Compares an effect of the committed machine with the oldest uncommitted delivery of the
    /// preview machine, and removes that delivery. Returns whether it was already sent before the
    /// commit; false for an effect that is no delivery. Must be called for each effect, in order.
    ///
    /// # Panics
    ///
    /// If the preview machine has predicted a different delivery. The replica then restarts, and a
    /// handover finds out who holds the messages.
    pub fn commit_and_check_sent_early(&mut self, effect: &Effect) -> bool {
        let Some(committed) = DeliveryIdentity::from_effect(effect) else {
            return false;
        };
        let first = self.uncommitted_deliveries.pop_front();
        let previewed = first.and_then(|first| DeliveryIdentity::from_effect(&first.effect));
        assert_eq!(
            previewed,
            Some(committed),
            "the preview makes the deliveries of the log"
        );

        if self.sent_early_count == 0 {
            return false;
        }
        self.sent_early_count -= 1;
        true
    }

    /// Returns a larger lease for the leader to propose; the lease says how many messages it may
    /// deliver before the commit. It grows if deliveries have needed more than half of it, or if
    /// the queue should begin to deliver uncommitted publishes.
    pub fn next_larger_lease(&mut self, committed: &QueueMachine) -> Option<queue::Lease> {
        // The first few deliveries are too small a sample. The deliveries of one whole lease of
        // size n need 1 + 2 + ... + n, about n * n / 2, so wait until the sum has reached that.
        let has_enough_samples =
            self.lease_demand.needed_size_sum * 2 >= u64::from(self.proposed_lease.messages).pow(2);
        let is_too_small = has_enough_samples
            && self.lease_demand.scaled_mean_size(2) > self.proposed_lease.messages;
        if is_too_small || self.machine.needs_speculative_lease() {
            self.resize_lease(committed)
        } else {
            None
        }
    }

    /// Returns a smaller lease for the leader to propose; the lease says how many messages it may
    /// deliver before the commit. It shrinks if deliveries have needed at most a quarter of it
    /// since the previous call.
    pub fn next_smaller_lease(&mut self, committed: &QueueMachine) -> Option<queue::Lease> {
        let is_too_large = self.lease_demand.scaled_mean_size(4) <= self.proposed_lease.messages;
        let lease = if is_too_large {
            self.resize_lease(committed)
        } else {
            None
        };
        self.lease_demand = LeaseDemand::default();
        lease
    }

    /// Returns a new lease for the leader to propose: three times the mean size that deliveries
    /// have needed, so that it is still large enough when the change is committed. Returns `None`
    /// if that is no change, or no change is possible now.
    fn resize_lease(&mut self, committed: &QueueMachine) -> Option<queue::Lease> {
        let has_pending_change = self.proposed_lease != committed.early_delivery_lease;
        if has_pending_change || committed.handover.is_some() {
            return None;
        }
        let lease = queue::Lease {
            messages: self.lease_demand.scaled_mean_size(3),
            speculates: self.proposed_lease.speculates || self.machine.needs_speculative_lease(),
        };
        if lease == self.proposed_lease {
            return None;
        }

        self.proposed_lease = lease;
        // The mean so far counts as one delivery from now on.
        self.lease_demand = LeaseDemand {
            delivery_count: 1,
            needed_size_sum: self.lease_demand.scaled_mean_size(1).into(),
        };
        Some(lease)
    }

    /// Returns the empty lease for the leader to propose. It forbids deliveries before the commit,
    /// so the next leader need not search for their holders. Returns `None` if the committed
    /// machine has no lease, or its end is proposed already.
    pub fn end_lease(&mut self, committed: &QueueMachine) -> Option<queue::Lease> {
        // This need not wait for a pending change: the committed lease is not empty, so it cannot
        // be mistaken for the commit of this one.
        let empty = queue::Lease::default();
        if !committed.has_early_delivery_lease() || self.proposed_lease == empty {
            return None;
        }
        self.proposed_lease = empty;
        Some(empty)
    }

    /// Whether the preview machine may be dropped: the lease covers no ready message, no change of
    /// the lease is pending, and all early deliveries are committed.
    pub fn may_be_dropped(&self, committed: &QueueMachine) -> bool {
        self.proposed_lease == committed.early_delivery_lease
            && self.proposed_lease.messages == 0
            && self.sent_early_count == 0
    }

    /// Approximate memory use in bytes.
    pub fn memory_bytes(&self) -> usize {
        self.machine.memory_bytes()
            + self.uncommitted_deliveries.capacity() * size_of::<UncommittedDelivery>()
    }
}

impl UncommittedDelivery {
    /// Builds the effect with which this delivery is sent before its commit. Returns `None` if the
    /// next leader could not find out about it from the committed machine. The module's
    /// documentation lists the conditions; the caller checks the lease.
    fn to_early_delivery(&self, committed: &QueueMachine) -> Option<EarlyDelivery> {
        let mut delivery = self.effect.clone();
        let Effect::Deliver {
            session,
            consumer,
            number,
            acquired_count,
            is_early,
            log_ref,
            ..
        } = &mut delivery
        else {
            return None;
        };
        let is_independent = committed.message_groups().is_none_or(|groups| {
            groups.is_independent_of_settlements(*number)
                && self.dropped_total_after == committed.dropped_total()
        });
        if !is_independent || self.config_version != committed.base.config_version {
            return None;
        }
        if committed.has_rate_limit() {
            return None;
        }
        *is_early = true;

        // If the publish is not committed, the delivery is speculative. That is only allowed for a
        // message number that the next leader would skip.
        if committed
            .ready
            .is_seq_unassigned_within(*number, LEASED_MESSAGES_MAX)
        {
            let attach = committed.base.attach_command(*session, *consumer)?;
            if *acquired_count > 0 || !attach.speculates {
                return None;
            }
            let payload = self.payload.clone()?;
            return Some((delivery, Some(payload)));
        }

        // If the delivery counts differ, a requeue of the message is not committed yet.
        let message = committed.ready.get(*number)?;
        if message.acquired_count != *acquired_count
            || !committed.is_known_receiver(*session, *consumer)
        {
            return None;
        }
        // The preview machine does not know where in the log its batches end up.
        *log_ref = message.log_ref;
        Some((delivery, None))
    }
}

impl QueueMachine {
    /// Whether a new leader would ask this session for its uncommitted deliveries, and the session
    /// has this consumer. `consumer` is 0 for a basic.get.
    fn is_known_receiver(&self, session: SessionId, consumer: u32) -> bool {
        let Some(&slot) = self.base.session_slots.get(&session) else {
            return false;
        };
        self.receivers[slot].has_asked_for_messages
            && (consumer == 0 || self.base.consumer_slot(slot, consumer).is_some())
    }

    /// An upper bound for how often a message was taken from the ready ones since the queue was
    /// created. It is not exact, because some of the expired and purged messages were not ready.
    #[inline]
    fn dequeued_total(&self) -> u64 {
        self.base.delivered_total() + self.dropped_total()
    }

    /// An upper bound for how often a ready message was removed without a delivery since the queue
    /// was created.
    #[inline]
    fn dropped_total(&self) -> u64 {
        self.base.totals.expired
            + self.base.totals.over_length_limit
            + self.base.totals.removed[RemovalReason::Purged]
            + self.base.totals.removed[RemovalReason::Lost]
            + self.base.local_totals.taken_by_operators
    }

    /// Whether the queue's kind and settings allow it to deliver a message before its publish is
    /// committed. Only a classic queue may, and not in these cases:
    /// - It refuses messages when it is full. The next leader could refuse a message that a
    ///   consumer has got, and its publisher would send it again unmarked.
    /// - It has message groups. The repeat would be delivered while a consumer holds the lost
    ///   message.
    /// - It has a time-limited de-duplication cache. A lost publish leaves no key there, so a
    ///   consumer could get the publisher's repeat too.
    /// - It has a rate limit. The next leader could not count the delivery.
    #[inline]
    fn allows_speculation(&self) -> bool {
        let config = &self.base.config;
        config.kind == Kind::Classic
            && !config.settings.refuses_when_full()
            && config.settings.grouping.is_none()
            && config.settings.key_cache.is_none()
            && !config.settings.has_rate_limit()
            && self.base.deduplication_caches.is_empty()
    }

    /// Whether the leader should propose a lease that lets it deliver messages before their
    /// publishes are committed (*speculate*). That is so for a classic queue with a waiting
    /// consumer, whose settings allow it and whose lease does not yet. The permission lasts for the
    /// term, so that even a lone message leaves at once.
    #[inline]
    pub fn needs_speculative_lease(&self) -> bool {
        !self.early_delivery_lease.speculates
            && self.allows_speculation()
            && self.base.consumers.any_has_credit()
            && self.handover.is_none()
    }

    /// Whether the leader could deliver the next published message at once, before its publish is
    /// committed.
    #[inline]
    pub fn can_speculate_now(&self) -> bool {
        self.early_delivery_lease.speculates
            && self.allows_speculation()
            && self.ready.is_empty()
            && self.base.consumers.visible_count() > 0
    }
}

/// Appends an uncommitted delivery to `out` and, if it answers a basic.get, the reply that belongs
/// to it. `ready` is the number of messages that this reply reports.
fn push_delivery_with_reply(
    delivery: Effect,
    payload: Option<Bytes>,
    ready: u64,
    out: &mut Vec<EarlyDelivery>,
) {
    let identity = DeliveryIdentity::from_effect(&delivery);
    out.push((delivery, payload));
    if let Some(DeliveryIdentity {
        session, get_seq, ..
    }) = identity
        && get_seq > 0
    {
        let reply = ReplyKind::GetOk(queue::GetOk { ready });
        out.push((Effect::reply(session, get_seq, reply), None));
    }
}

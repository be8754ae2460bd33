//! A queue's consumers: their credit, and which of them gets the next message.
//!
//! A consumer has *credit* while its limits allow another delivery. Consumers with credit are in a
//! *rotation*: a round-robin list, one for each consumer priority. The first consumer in the
//! rotation with the highest priority gets the next message. If it still has credit, it moves to
//! the end of its rotation; otherwise it leaves the rotation. A queue with message groups first
//! moves the consumer with the fewest unsettled deliveries to the front.
//!
//! A cancelled consumer that still has unsettled deliveries remains here, so that its session can
//! ask for deliveries that it has missed. It is removed when its last delivery is settled. Its
//! arguments are dropped at once, because its session no longer counts their memory.
//!
//! With a single active consumer, all others are on standby and get no messages. The next active
//! consumer is the one with the highest priority, and among these the one that was attached first.
//! In a quorum queue, a new consumer with a higher priority replaces the active one as soon as the
//! active one has settled its deliveries.
//!
//! An *allowance* is a consumer's share of a prefetch limit for the whole channel. A *grant* is the
//! session's command that replaces a consumer's allowance and AMQP 1.0 link credit, and its *echo*
//! is the queue's answer. A *mover* is a hidden consumer with which an operator moves messages. A
//! consumer is *suspended* until its session has told a new leader which messages it holds
//! (`queue/handover.rs`). A *slot* is a consumer's index in the machine.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use warren_proto::queue::{Attach, Grant};

use super::progress::SilenceStart;
use super::slab::Slab;
use super::{ConsumerSlot, SessionSlot};

/// For a consumer without a prefetch limit: the most deliveries that the queue may have sent and
/// the session has not written to the client's socket yet.
pub const UNWRITTEN_DELIVERIES_MAX: u64 = 2_000;
/// The most bytes of a consumer's deliveries that the session has not written to the client's
/// socket yet, with or without a prefetch limit. The queue only knows the number of these
/// deliveries, so it assumes that each is as large as the consumer's largest one.
pub const UNWRITTEN_BYTES_MAX: u64 = 8 << 20;

/// One consumer of a queue.
#[derive(Clone, Debug)]
pub(crate) struct Consumer {
    /// The slot of the consumer's session.
    pub(crate) session_slot: SessionSlot,
    /// The command that started the consumer. The queue keeps the current credit in it.
    pub(crate) attach: Attach,
    /// The consumer's position in the order of attachment; later consumers have higher values.
    pub(crate) attach_order: u64,
    /// The number of the consumer's last delivery, counted from 1.
    pub(crate) last_delivery_id: u64,
    /// How many deliveries the session has reported as written to the client's socket; at most
    /// `last_delivery_id`.
    pub(crate) written_to_socket_count: u64,
    /// The number of deliveries that are not settled.
    pub(crate) unsettled_count: u64,
    /// Since when the consumer has held messages without settling any. Only for operators, and not
    /// in snapshots.
    pub(crate) silence_start: SilenceStart,
    /// Whether the consumer was cancelled, and so gets no more messages.
    pub(crate) is_cancelled: bool,
    /// Whether the consumer gets no messages because the queue has a single active consumer: it is
    /// not the active one, or is the active one but about to be replaced.
    pub(crate) is_standby: bool,
    /// Whether the consumer is in the round-robin list for its priority. True if and only if it has
    /// credit.
    is_in_rotation: bool,
}

/// A consumer's precedence when the single active consumer is chosen. The greater rank wins.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct ConsumerRank {
    /// False for an AMQP 1.0 link that is paused after a timeout, which ranks below all others.
    is_unpaused: bool,
    priority: i64,
}

impl Consumer {
    /// A consumer of the session in this slot that has had no deliveries.
    pub(crate) fn new(session_slot: SessionSlot, attach: Attach) -> Self {
        Self {
            session_slot,
            attach,
            attach_order: 0,
            last_delivery_id: 0,
            written_to_socket_count: 0,
            unsettled_count: 0,
            silence_start: SilenceStart::default(),
            is_cancelled: false,
            is_standby: false,
            is_in_rotation: false,
        }
    }

    /// Whether clients and operators see this consumer. They do not see cancelled consumers, or
    /// *movers*: the hidden consumers with which operators move messages to another queue.
    pub(crate) fn is_visible(&self) -> bool {
        !self.is_cancelled && !self.attach.is_mover
    }

    /// Whether the consumer is an AMQP 1.0 link, whose deliveries are limited by link credit.
    pub(crate) fn is_amqp10_link(&self) -> bool {
        self.attach.upto.is_some()
    }

    fn single_active_rank(&self) -> ConsumerRank {
        let is_paused = self.is_amqp10_link() && self.attach.allowance == Some(0);
        ConsumerRank {
            is_unpaused: !is_paused,
            priority: self.attach.priority,
        }
    }

    /// Whether the consumer may get another message now.
    pub(crate) fn has_credit(&self) -> bool {
        let is_stopped = self.is_cancelled || self.is_standby || self.attach.is_suspended;
        !is_stopped
            && !self.attach.is_paused_by_probation
            && !self.is_allowance_used_up()
            && self.has_link_credit()
            && self.has_prefetch_credit()
    }

    /// How many more messages the consumer could take, at most [`UNWRITTEN_DELIVERIES_MAX`].
    fn remaining_capacity(&self) -> u64 {
        let attach = &self.attach;
        if !self.has_credit() {
            // A channel gives a consumer a share of its prefetch limit only once a message waits.
            let awaits_allowance = attach.allowance == Some(0)
                && self.unsettled_count == 0
                && !self.is_standby
                && !self.is_amqp10_link();
            return if awaits_allowance { 1 } else { 0 };
        }

        let mut demand = UNWRITTEN_DELIVERIES_MAX;
        if !attach.no_ack && attach.prefetch > 0 {
            demand = demand.min(u64::from(attach.prefetch) - self.unsettled_count);
        }
        if let Some(allowance) = attach.allowance {
            demand = demand.min(u64::from(allowance) - self.unsettled_count);
        }
        if let Some(upto) = attach.upto {
            demand = demand.min(upto - self.last_delivery_id);
        }
        demand
    }

    /// Whether link credit allows another delivery. True for a consumer that is not a link.
    fn has_link_credit(&self) -> bool {
        self.attach
            .upto
            .is_none_or(|upto| self.last_delivery_id < upto)
    }

    /// Whether the consumer's unsettled deliveries use up its share of the channel's prefetch limit
    /// (its *allowance*).
    fn is_allowance_used_up(&self) -> bool {
        let allowance = self.attach.allowance;
        allowance.is_some_and(|allowance| self.unsettled_count >= u64::from(allowance))
    }

    /// Whether another delivery fits into the consumer's own prefetch limit, and into the limits
    /// for deliveries that are not written to the client's socket yet.
    fn has_prefetch_credit(&self) -> bool {
        // A settled delivery was written to the socket, even if the session has not reported that
        // yet.
        let unwritten =
            (self.last_delivery_id - self.written_to_socket_count).min(self.unsettled_count);
        if unwritten * u64::from(self.attach.largest) >= UNWRITTEN_BYTES_MAX {
            false
        } else if self.attach.no_ack || self.attach.prefetch == 0 {
            unwritten < UNWRITTEN_DELIVERIES_MAX
        } else {
            self.unsettled_count < u64::from(self.attach.prefetch)
        }
    }

    /// Whether the consumer's session still needs a *backlog notice*, which says that more messages
    /// are ready than the consumer's share of its channel's prefetch limit lets through. True if
    /// the consumer is running, has such a share, and has got no such notice since its last credit
    /// update.
    fn needs_backlog_notice(&self) -> bool {
        !self.is_cancelled && self.attach.allowance.is_some() && !self.attach.more_waits_sent
    }

    /// Whether the queue must delay its answer to the consumer's latest credit update (grant).
    /// `has_deliverable` says whether the queue has a message that it could deliver.
    fn must_delay_grant_answer(&self, has_deliverable: bool) -> bool {
        // The number of a suspended consumer's last delivery is not known until its session has
        // reported all uncommitted deliveries that it got from the previous leader.
        if self.attach.is_suspended {
            return true;
        }
        // An AMQP 1.0 drain is answered only when the consumer can get no further message.
        let is_paused =
            self.is_standby || self.is_allowance_used_up() || self.attach.is_paused_by_probation;
        self.attach.drain && has_deliverable && self.has_link_credit() && !is_paused
    }
}

/// Whether all consumers of a queue get messages, or only a single active one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum ActiveConsumerMode {
    /// All consumers.
    #[default]
    All,
    /// One consumer at a time (`x-single-active-consumer`).
    Single {
        /// Whether a consumer with a higher priority replaces the active one.
        is_preemptive: bool,
    },
}

/// The consumers of one priority that have credit, in the order in which they get messages.
#[derive(Clone, Debug)]
struct Rotation {
    priority: i64,
    consumer_slots: VecDeque<ConsumerSlot>,
}

/// All consumers of a queue, by slot.
#[derive(Clone, Debug)]
pub(crate) struct Consumers {
    by_slot: Slab<ConsumerSlot, Consumer>,
    /// The round-robin lists of consumers with credit: at most one per priority, highest priority
    /// first.
    rotations: Vec<Rotation>,
    /// The number of consumers that have credit, and so are in one of the `rotations`.
    with_credit_count: usize,
    /// The number of consumers for which [`Consumer::is_visible`] is true.
    visible_count: usize,
    /// Whether a consumer has exclusive access. It is then the only consumer.
    has_exclusive_consumer: bool,
    /// The [`Consumer::attach_order`] of the next new consumer.
    next_attach_order: u64,
    active_consumer_mode: ActiveConsumerMode,
    /// The slot of the single active consumer, if the queue has one.
    single_active_slot: Option<ConsumerSlot>,
    /// Slots of the consumers that share a channel's prefetch limit, and whose sessions were not
    /// told yet that more messages are ready. Can contain slots of removed consumers.
    backlog_notice_candidates: Vec<ConsumerSlot>,
    /// The slots of the running consumers whose latest credit update (grant) the queue still has to
    /// answer, keyed by [`Consumer::attach_order`].
    unanswered_grants: BTreeMap<u64, ConsumerSlot>,
    /// The slots of the consumers whose single-active state the current command has changed: they
    /// have started on standby, become the active consumer, or stopped being it.
    single_active_changes: Vec<ConsumerSlot>,
}

impl Consumers {
    pub(crate) const fn new(active_consumer_mode: ActiveConsumerMode) -> Self {
        Self {
            by_slot: Slab::new(),
            rotations: Vec::new(),
            with_credit_count: 0,
            visible_count: 0,
            has_exclusive_consumer: false,
            next_attach_order: 0,
            active_consumer_mode,
            single_active_slot: None,
            backlog_notice_candidates: Vec::new(),
            unanswered_grants: BTreeMap::new(),
            single_active_changes: Vec::new(),
        }
    }

    /// The number of consumers that clients and operators see. It leaves out cancelled consumers,
    /// and the hidden ones with which operators move messages.
    pub(crate) fn visible_count(&self) -> usize {
        self.visible_count
    }

    /// All consumers, also the cancelled ones, in no particular order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &Consumer> {
        self.by_slot.iter().map(|(_, consumer)| consumer)
    }

    /// Whether a new consumer may be attached, given whether it asks for exclusive access.
    pub(crate) fn admits_new_consumer(&self, exclusive: bool) -> bool {
        !self.has_exclusive_consumer && (self.visible_count == 0 || !exclusive)
    }

    /// Starts a consumer, and returns its slot. The consumer joins the end of the round-robin list
    /// for its priority, or competes to become the single active consumer.
    pub(crate) fn attach(&mut self, session: SessionSlot, attach: Attach) -> ConsumerSlot {
        let slot = self.insert(Consumer::new(session, attach));
        if self.active_consumer_mode == ActiveConsumerMode::All || !self.by_slot[slot].is_visible()
        {
            self.join_rotation(slot);
        } else {
            self.by_slot[slot].is_standby = true;
            self.single_active_changes.push(slot);
            self.elect_single_active();
        }
        slot
    }

    /// Stores a new or a restored consumer, without adding it to a round-robin list yet. Returns
    /// its slot.
    pub(crate) fn insert(&mut self, mut consumer: Consumer) -> ConsumerSlot {
        consumer.attach_order = self.next_attach_order;
        self.next_attach_order += 1;
        let slot = self.by_slot.insert(consumer);

        let consumer = &self.by_slot[slot];
        if consumer.is_visible() {
            self.visible_count += 1;
            if consumer.attach.exclusive {
                self.has_exclusive_consumer = true;
            }
        }
        if consumer.attach.is_echo_due && !consumer.is_cancelled {
            self.unanswered_grants.insert(consumer.attach_order, slot);
        }
        if consumer.needs_backlog_notice() {
            self.backlog_notice_candidates.push(slot);
        }
        slot
    }

    /// Replaces the single active consumer if it has ended or a consumer with a higher priority
    /// takes precedence.
    fn elect_single_active(&mut self) {
        let ActiveConsumerMode::Single { is_preemptive } = self.active_consumer_mode else {
            return;
        };
        if self
            .single_active_slot
            .is_some_and(|active| !self.is_visible(active))
        {
            self.single_active_slot = None;
        }
        let Some(best) = self.best_ranked_slot() else {
            return;
        };
        let Some(active) = self.single_active_slot else {
            self.make_single_active(best);
            return;
        };

        let current = &self.by_slot[active];
        let is_preempted =
            is_preemptive && self.by_slot[best].single_active_rank() > current.single_active_rank();
        // A suspended consumer may hold early deliveries for which it has sent no receipt yet.
        let may_hold_messages = current.unsettled_count > 0 || current.attach.is_suspended;
        if !is_preempted {
            // If the consumer that was to replace the active one has gone, this lets the active one
            // get messages again.
            self.make_single_active(active);
        } else if may_hold_messages {
            // The active consumer gets no more messages, and is replaced once it has settled its
            // deliveries.
            self.by_slot[active].is_standby = true;
            self.prune_rotations();
        } else {
            self.make_single_active(best);
        }
    }

    /// Makes the consumer in `slot` the single active one, and puts the previous one on standby.
    fn make_single_active(&mut self, slot: ConsumerSlot) {
        if self.single_active_slot != Some(slot) {
            if let Some(previous) = self.single_active_slot {
                self.by_slot[previous].is_standby = true;
                self.single_active_changes.push(previous);
            }
            self.single_active_slot = Some(slot);
            self.single_active_changes.push(slot);
        }
        self.by_slot[slot].is_standby = false;
        self.prune_rotations();
        self.join_rotation(slot);
    }

    /// Whether this slot holds a consumer that clients see: one that is not cancelled, and is not
    /// an operator's hidden consumer for moving messages.
    fn is_visible(&self, slot: ConsumerSlot) -> bool {
        self.by_slot.get(slot).is_some_and(Consumer::is_visible)
    }

    /// The consumers that clients see, with their slots. Leaves out cancelled consumers, and
    /// operators' hidden consumers for moving messages.
    fn visible_consumers(&self) -> impl Iterator<Item = (ConsumerSlot, &Consumer)> {
        self.by_slot
            .iter()
            .filter(|(_, consumer)| consumer.is_visible())
    }

    /// The consumer that should be the single active one: highest rank first, then the order of
    /// attachment.
    fn best_ranked_slot(&self) -> Option<ConsumerSlot> {
        self.visible_consumers()
            .min_by_key(|(_, consumer)| {
                (
                    Reverse(consumer.single_active_rank()),
                    consumer.attach_order,
                )
            })
            .map(|(slot, _)| slot)
    }

    /// Removes the consumers without credit from the round-robin lists, and drops the empty lists.
    fn prune_rotations(&mut self) {
        for rotation in &mut self.rotations {
            for &slot in &rotation.consumer_slots {
                let consumer = &mut self.by_slot[slot];
                if !consumer.has_credit() {
                    consumer.is_in_rotation = false;
                    self.with_credit_count -= 1;
                }
            }
            rotation
                .consumer_slots
                .retain(|&slot| self.by_slot[slot].is_in_rotation);
        }
        self.rotations
            .retain(|rotation| !rotation.consumer_slots.is_empty());
    }

    /// The slot of the single active consumer, if the queue has one.
    pub(crate) fn single_active_slot(&self) -> Option<ConsumerSlot> {
        self.single_active_slot
    }

    /// Restores the single active consumer from a snapshot, and puts the others on standby. Returns
    /// false if the snapshot contradicts itself.
    pub(crate) fn restore_single_active(&mut self, active: Option<ConsumerSlot>) -> bool {
        let ActiveConsumerMode::Single { is_preemptive } = self.active_consumer_mode else {
            return active.is_none();
        };
        let Some(active) = active else {
            return self.visible_count == 0;
        };
        if !self.is_visible(active) {
            return false;
        }

        self.single_active_slot = Some(active);
        let rank = self.by_slot[active].single_active_rank();
        let is_preempted = is_preemptive
            && self
                .visible_consumers()
                .any(|(_, other)| other.single_active_rank() > rank);
        for consumer in self.by_slot.values_mut() {
            if consumer.is_visible() {
                consumer.is_standby = true;
            }
        }
        self.by_slot[active].is_standby = is_preempted;
        true
    }

    /// Adds a consumer to its round-robin list or removes it from there, after its credit has
    /// changed.
    fn update_rotation(&mut self, slot: ConsumerSlot) {
        let consumer = &self.by_slot[slot];
        if consumer.is_in_rotation && !consumer.has_credit() {
            self.prune_rotations();
        }
        self.join_rotation(slot);
    }

    /// Replaces a consumer's credit with that in `grant`: its share of the channel's prefetch limit
    /// and, for an AMQP 1.0 link, its link credit. The queue no longer answers an earlier grant.
    pub(crate) fn apply_grant(&mut self, slot: ConsumerSlot, grant: &Grant) {
        let consumer = &mut self.by_slot[slot];
        if consumer.is_cancelled {
            return;
        }
        let is_link = consumer.is_amqp10_link();
        let attach = &mut consumer.attach;

        // A grant that repeats its echo number only changes the allowance. It must not bring back
        // the link credit that a finished drain has dropped.
        if grant.echo == 0 || grant.echo != attach.echo {
            attach.upto = is_link.then_some(grant.upto);
            attach.echo = grant.echo;
            attach.drain = is_link && grant.drain;
            attach.is_echo_due = grant.echo > 0;
            if attach.is_echo_due {
                self.unanswered_grants.insert(consumer.attach_order, slot);
            } else {
                self.unanswered_grants.remove(&consumer.attach_order);
            }
        }

        let has_new_allowance = attach.allowance != grant.allowance;
        attach.allowance = grant.allowance;
        attach.more_waits_sent = false;
        if grant.allowance.is_some() && !self.backlog_notice_candidates.contains(&slot) {
            self.backlog_notice_candidates.push(slot);
        }

        self.update_rotation(slot);
        // A link's allowance says whether it is paused, and so changes its rank.
        if is_link && has_new_allowance {
            self.elect_single_active();
        }
    }

    /// Whether any consumer may still have to be sent the answer to a credit update, or a notice
    /// that the single active consumer has changed: see [`Consumers::take_answerable_grants`] and
    /// [`Consumers::take_single_active_changes`].
    #[inline]
    pub(crate) fn has_pending_credit_notices(&self) -> bool {
        !self.unanswered_grants.is_empty() || !self.single_active_changes.is_empty()
    }

    /// Returns the slots of the consumers whose credit updates (grants) the queue must answer now.
    /// AMQP 1.0 links that have asked for a drain lose their unused credit. `has_deliverable` says
    /// whether the queue has a message that it could deliver.
    pub(crate) fn take_answerable_grants(&mut self, has_deliverable: bool) -> Vec<ConsumerSlot> {
        let finished: Vec<ConsumerSlot> = self
            .unanswered_grants
            .extract_if(.., |_, slot| {
                !self.by_slot[*slot].must_delay_grant_answer(has_deliverable)
            })
            .map(|(_, slot)| slot)
            .collect();
        for &slot in &finished {
            let consumer = &mut self.by_slot[slot];
            consumer.attach.is_echo_due = false;
            if consumer.attach.drain {
                consumer.attach.upto = Some(consumer.last_delivery_id);
            }
        }
        for &slot in &finished {
            self.update_rotation(slot);
        }
        finished
    }

    /// Takes the slots of the consumers that may have to be told whether they are the single active
    /// consumer. Some of these consumers may be removed already.
    pub(crate) fn take_single_active_changes(&mut self) -> Vec<ConsumerSlot> {
        self.single_active_changes.dedup();
        std::mem::take(&mut self.single_active_changes)
    }

    /// Whether the consumer is to be told when it becomes the single active one, or stops being it.
    /// As in RabbitMQ, only quorum queues do that, and only for AMQP 1.0 links.
    pub(crate) fn gets_single_active_notices(&self, slot: ConsumerSlot) -> bool {
        self.active_consumer_mode
            == ActiveConsumerMode::Single {
                is_preemptive: true,
            }
            && self.is_visible(slot)
            && self.by_slot[slot].is_amqp10_link()
    }

    /// Stops deliveries to all consumers, until each is resumed.
    pub(crate) fn suspend_all(&mut self) {
        for consumer in self.by_slot.values_mut() {
            consumer.attach.is_suspended = true;
        }
        self.prune_rotations();
        assert_eq!(
            self.with_credit_count, 0,
            "a suspended consumer has no credit"
        );
    }

    /// Lets a suspended consumer get messages again.
    pub(crate) fn resume(&mut self, slot: ConsumerSlot) {
        self.by_slot[slot].attach.is_suspended = false;
        self.join_rotation(slot);
        if self.single_active_slot == Some(slot) {
            self.elect_single_active();
        }
    }

    /// Pauses or resumes the consumers of a session that is on probation (`queue/suspects.rs`).
    /// They resume in the order of their attachment.
    pub(crate) fn set_paused_by_probation(
        &mut self,
        mut slots: Vec<ConsumerSlot>,
        is_paused: bool,
    ) {
        slots.sort_unstable_by_key(|slot| self.by_slot[*slot].attach_order);
        for &slot in &slots {
            self.by_slot[slot].attach.is_paused_by_probation = is_paused;
        }
        for slot in slots {
            self.update_rotation(slot);
        }
    }

    /// Whether a consumer that shares its channel's prefetch limit may still have to be told that
    /// more messages are ready.
    #[inline]
    pub(crate) fn has_backlog_notice_candidates(&self) -> bool {
        !self.backlog_notice_candidates.is_empty()
    }

    /// Calls `notify` for every consumer that could get a ready message if it had a larger share of
    /// its channel's prefetch limit, in the order of attachment. A consumer is reported only once
    /// until its share is set again. Call this only while messages are ready.
    pub(crate) fn send_backlog_notices(&mut self, mut notify: impl FnMut(&Consumer)) {
        let all = &mut self.by_slot;
        self.backlog_notice_candidates
            .sort_unstable_by_key(|slot| all.get(*slot).map(|consumer| consumer.attach_order));
        for &slot in &self.backlog_notice_candidates {
            let Some(consumer) = all.get_mut(slot) else {
                continue;
            };
            let lacks_only_allowance = !consumer.is_standby
                && !consumer.attach.is_paused_by_probation
                && consumer.is_allowance_used_up()
                && consumer.has_prefetch_credit();
            if consumer.needs_backlog_notice() && lacks_only_allowance {
                consumer.attach.more_waits_sent = true;
                notify(consumer);
            }
        }
        self.backlog_notice_candidates
            .retain(|slot| all.get(*slot).is_some_and(Consumer::needs_backlog_notice));
    }

    /// Whether a consumer is in this slot, cancelled or not.
    pub(crate) fn contains(&self, slot: ConsumerSlot) -> bool {
        self.by_slot.get(slot).is_some()
    }

    /// Cancels consumers. Those with unsettled deliveries remain until these are settled.
    pub(crate) fn cancel(&mut self, slots: &[ConsumerSlot]) {
        let rotation_len_before = self.with_credit_count;
        for &slot in slots {
            let consumer = &mut self.by_slot[slot];
            if consumer.is_visible() {
                self.visible_count -= 1;
                self.has_exclusive_consumer = false;
            }
            if consumer.is_in_rotation {
                consumer.is_in_rotation = false;
                self.with_credit_count -= 1;
            }
            consumer.is_cancelled = true;
            consumer.attach.arguments = Bytes::new();
            self.unanswered_grants.remove(&consumer.attach_order);
        }

        if self.with_credit_count < rotation_len_before {
            for rotation in &mut self.rotations {
                rotation
                    .consumer_slots
                    .retain(|slot| self.by_slot[*slot].is_in_rotation);
            }
        }
        self.rotations
            .retain(|rotation| !rotation.consumer_slots.is_empty());
        self.elect_single_active();

        for &slot in slots {
            if self.by_slot[slot].unsettled_count == 0 {
                self.by_slot.remove(slot);
            }
        }
    }

    /// Adds a consumer to the end of the round-robin list for its priority, if it has credit and is
    /// not in that list yet.
    fn join_rotation(&mut self, slot: ConsumerSlot) {
        let consumer = &mut self.by_slot[slot];
        if consumer.is_in_rotation || !consumer.has_credit() {
            return;
        }
        consumer.is_in_rotation = true;
        self.with_credit_count += 1;

        // The rotations are sorted by descending priority.
        let priority = consumer.attach.priority;
        let position = self
            .rotations
            .binary_search_by(|rotation| priority.cmp(&rotation.priority));
        match position {
            Ok(at) => self.rotations[at].consumer_slots.push_back(slot),
            Err(at) => {
                let consumer_slots = VecDeque::from([slot]);
                self.rotations.insert(
                    at,
                    Rotation {
                        priority,
                        consumer_slots,
                    },
                );
            }
        }
    }

    /// Adds a consumer to the end of its round-robin list while a snapshot is restored. Returns
    /// false if the consumer does not exist, has no credit, or is in the list already.
    pub(crate) fn restore_to_rotation(&mut self, slot: ConsumerSlot) -> bool {
        let Some(consumer) = self.by_slot.get(slot) else {
            return false;
        };
        if consumer.is_in_rotation || !consumer.has_credit() {
            return false;
        }
        self.join_rotation(slot);
        true
    }

    /// How many more messages all consumers together could take. Those with a negative priority,
    /// such as federation links, do not count.
    pub(crate) fn remaining_capacity(&self) -> u64 {
        self.visible_consumers()
            .filter(|(_, consumer)| consumer.attach.priority >= 0)
            .map(|(_, consumer)| consumer.remaining_capacity())
            .sum()
    }

    /// For one shovel, federation link or client that resumes its deliveries, identified by
    /// `bridge`: maps the slot of each session through which it consumes to the lease epoch of that
    /// consumer.
    pub(crate) fn lease_epochs_by_session(&self, bridge: u64) -> BTreeMap<SessionSlot, u64> {
        let mut epochs = BTreeMap::new();
        for (_, consumer) in self.by_slot.iter() {
            if let Some(holder) = consumer.attach.holder
                && holder.bridge == bridge
            {
                epochs.insert(consumer.session_slot, holder.epoch);
            }
        }
        epochs
    }

    /// Whether any running consumer belongs to an ordinary client. That excludes an operator's
    /// consumer for moving messages, and consumers with a lease `holder`, such as those of shovels
    /// and federation links.
    pub(crate) fn has_client_consumer(&self) -> bool {
        self.visible_consumers()
            .any(|(_, consumer)| consumer.attach.holder.is_none())
    }

    /// Whether any consumer has credit.
    pub(crate) fn any_has_credit(&self) -> bool {
        self.with_credit_count > 0
    }

    /// The position in `rotations` of the round-robin list that gets the next message: the one with
    /// the highest priority. `None` if no consumer has credit.
    #[inline]
    pub(crate) fn next_rotation_position(&self) -> Option<usize> {
        self.rotations
            .iter()
            .position(|rotation| !rotation.consumer_slots.is_empty())
    }

    /// Moves the consumer with the fewest unsettled deliveries to the front of the round-robin list
    /// at the position `rotation`. Among equals, the one that is nearest to the front wins.
    pub(crate) fn move_least_loaded_to_front(&mut self, rotation: usize) {
        let slots = &mut self.rotations[rotation].consumer_slots;
        let mut best_position = 0;
        let mut fewest = u64::MAX;
        for (position, slot) in slots.iter().enumerate() {
            let unsettled_count = self.by_slot[*slot].unsettled_count;
            if unsettled_count < fewest {
                best_position = position;
                fewest = unsettled_count;
            }
            if fewest == 0 {
                break;
            }
        }
        if let Some(slot) = slots.remove(best_position) {
            slots.push_front(slot);
        }
    }

    /// Records a delivery of `len` bytes to the first consumer of the round-robin list at the
    /// position `rotation`. That consumer moves to the end of the list, or leaves it if its credit
    /// is used up. Returns the consumer with its slot.
    #[inline]
    pub(crate) fn record_delivery(
        &mut self,
        rotation: usize,
        len: u32,
    ) -> (ConsumerSlot, &Consumer) {
        let slots = &mut self.rotations[rotation].consumer_slots;
        let slot = *slots.front().expect("a consumer has credit");
        let consumer = &mut self.by_slot[slot];
        assert!(
            consumer.is_in_rotation && !consumer.is_cancelled,
            "only a consumer in its rotation gets messages"
        );
        consumer.last_delivery_id += 1;
        consumer.unsettled_count += 1;
        consumer.attach.largest = consumer.attach.largest.max(len);

        if !consumer.has_credit() {
            slots.pop_front();
            consumer.is_in_rotation = false;
            self.with_credit_count -= 1;
        } else if slots.len() > 1 {
            slots.rotate_left(1);
        }
        (slot, consumer)
    }

    /// Counts one delivery of a consumer as settled. If this removes a cancelled consumer, returns
    /// the number that its session had given it.
    #[inline]
    pub(crate) fn record_settlement(&mut self, slot: ConsumerSlot) -> Option<u32> {
        let consumer = &mut self.by_slot[slot];
        assert!(
            consumer.unsettled_count > 0,
            "a consumer counts each of its unacked messages"
        );
        consumer.unsettled_count -= 1;

        if consumer.is_cancelled {
            if consumer.unsettled_count == 0 {
                return Some(self.by_slot.remove(slot).attach.consumer);
            }
        } else if consumer.is_standby {
            // This may be the single active consumer, which can be replaced now that it has settled
            // all its deliveries.
            if consumer.unsettled_count == 0 {
                self.elect_single_active();
            }
        } else if !consumer.is_in_rotation {
            self.join_rotation(slot);
        }
        None
    }

    /// Records that the session has written `written` of the consumer's deliveries to the client's
    /// socket in total.
    pub(crate) fn record_written(&mut self, slot: ConsumerSlot, written: u64) {
        let consumer = &mut self.by_slot[slot];
        consumer.written_to_socket_count = consumer
            .written_to_socket_count
            .max(written.min(consumer.last_delivery_id));
        self.join_rotation(slot);
    }

    /// Removes all consumers.
    pub(crate) fn clear(&mut self) {
        *self = Self {
            next_attach_order: self.next_attach_order,
            ..Self::new(self.active_consumer_mode)
        };
    }

    /// The consumer in this slot. Panics if there is none.
    pub(crate) fn get(&self, slot: ConsumerSlot) -> &Consumer {
        &self.by_slot[slot]
    }

    /// The consumer in this slot. Panics if there is none. Changing its credit through this
    /// reference does not update the round-robin lists.
    pub(crate) fn get_mut(&mut self, slot: ConsumerSlot) -> &mut Consumer {
        &mut self.by_slot[slot]
    }

    /// All consumers in the order of attachment, with their slots. Includes cancelled ones with
    /// unsettled deliveries.
    pub(crate) fn in_attach_order(&self) -> Vec<(ConsumerSlot, &Consumer)> {
        let mut all: Vec<_> = self.by_slot.iter().collect();
        all.sort_unstable_by_key(|(_, consumer)| consumer.attach_order);
        all
    }

    /// The slots of all consumers with credit, in the round-robin order in which they get the next
    /// messages.
    pub(crate) fn slots_in_delivery_order(&self) -> impl Iterator<Item = ConsumerSlot> {
        self.rotations
            .iter()
            .flat_map(|rotation| rotation.consumer_slots.iter().copied())
    }

    /// The number of consumers that have credit, and so are in a round-robin list.
    pub(crate) fn with_credit_count(&self) -> usize {
        self.with_credit_count
    }
}

//! A queue's consumers: their credit, and which of them gets the next message.
//!
//! A consumer has *credit* while its limits allow another delivery. Consumers with credit are in a
//! *rotation*: a round-robin list, one for each consumer priority. The first consumer in the
//! rotation with the highest priority gets the next message. If it still has credit, it moves to
//! the end of its rotation; otherwise it leaves the rotation.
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

use super::slab::Slab;

/// The most deliveries to a consumer without a prefetch limit that its session may have left to
/// write to the client's socket. This limits how far the queue sends ahead.
pub const UNWRITTEN_MAX: u64 = 2_000;
/// The limit in bytes for a consumer's deliveries that are not written to the socket yet, with or
/// without a prefetch limit. The queue only knows the number of these deliveries, so it counts each
/// with the size of the largest one.
pub const UNWRITTEN_BYTES_MAX: u64 = 8 << 20;

/// One consumer of a queue.
#[derive(Clone, Debug)]
pub(crate) struct Consumer {
    /// The slot of the consumer's session.
    pub(crate) session: u32,
    /// The command that started the consumer. The queue keeps the current credit in it.
    pub(crate) attach: Attach,
    /// The consumer's position in the order of attachment; later consumers have higher values.
    pub(crate) order: u64,
    /// The number of the consumer's last delivery, counted from 1.
    pub(crate) last_id: u64,
    /// How many deliveries the session has reported as written to the client's socket; at most
    /// `last_id`.
    pub(crate) written: u64,
    /// The number of deliveries that are not settled.
    pub(crate) unsettled: u64,
    /// The consumer was cancelled and gets no more messages.
    pub(crate) cancelled: bool,
    /// With single active consumer: this consumer is not the active one, or is the active one but
    /// about to be replaced.
    pub(crate) is_standby: bool,
    /// Whether the consumer is in a rotation. True if and only if it has credit.
    in_rotation: bool,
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
    pub(crate) fn new(session: u32, attach: Attach) -> Self {
        Self {
            session,
            attach,
            order: 0,
            last_id: 0,
            written: 0,
            unsettled: 0,
            cancelled: false,
            is_standby: false,
            in_rotation: false,
        }
    }

    /// Whether clients and operators see this as a consumer: it is not cancelled, and is not a
    /// *mover*, with which an operator moves messages to another queue.
    pub(crate) fn is_counted(&self) -> bool {
        !self.cancelled && !self.attach.is_mover
    }

    /// Whether the consumer is an AMQP 1.0 link, whose deliveries are limited by link credit.
    pub(crate) fn is_link(&self) -> bool {
        self.attach.upto.is_some()
    }

    fn rank(&self) -> ConsumerRank {
        let is_paused = self.is_link() && self.attach.allowance == Some(0);
        ConsumerRank {
            is_unpaused: !is_paused,
            priority: self.attach.priority,
        }
    }

    /// Whether the consumer may get another message now.
    pub(crate) fn has_credit(&self) -> bool {
        let is_stopped = self.cancelled || self.is_standby || self.attach.is_suspended;
        !is_stopped
            && !self.is_allowance_used_up()
            && self.has_link_credit()
            && self.has_prefetch_credit()
    }

    /// How many more messages the consumer could take, at most [`UNWRITTEN_MAX`].
    fn demand(&self) -> u64 {
        let attach = &self.attach;
        if !self.has_credit() {
            // A channel gives a consumer a share of its prefetch limit only once a message waits.
            let awaits_allowance = attach.allowance == Some(0)
                && self.unsettled == 0
                && !self.is_standby
                && !self.is_link();
            return if awaits_allowance { 1 } else { 0 };
        }

        let mut demand = UNWRITTEN_MAX;
        if !attach.no_ack && attach.prefetch > 0 {
            demand = demand.min(u64::from(attach.prefetch) - self.unsettled);
        }
        if let Some(allowance) = attach.allowance {
            demand = demand.min(u64::from(allowance) - self.unsettled);
        }
        if let Some(upto) = attach.upto {
            demand = demand.min(upto - self.last_id);
        }
        demand
    }

    /// Whether link credit allows another delivery. True for a consumer that is not a link.
    fn has_link_credit(&self) -> bool {
        self.attach.upto.is_none_or(|upto| self.last_id < upto)
    }

    /// Whether the consumer's unsettled deliveries use up its share of the channel's prefetch limit
    /// (its *allowance*).
    fn is_allowance_used_up(&self) -> bool {
        let allowance = self.attach.allowance;
        allowance.is_some_and(|allowance| self.unsettled >= u64::from(allowance))
    }

    /// Whether another delivery fits into the consumer's own prefetch limit, and into the limits
    /// for deliveries that are not written to the client's socket yet.
    fn has_prefetch_credit(&self) -> bool {
        // A settled delivery was written to the socket, even if the session has not reported that
        // yet.
        let unwritten = (self.last_id - self.written).min(self.unsettled);
        if unwritten * u64::from(self.attach.largest) >= UNWRITTEN_BYTES_MAX {
            false
        } else if self.attach.no_ack || self.attach.prefetch == 0 {
            unwritten < UNWRITTEN_MAX
        } else {
            self.unsettled < u64::from(self.attach.prefetch)
        }
    }

    /// Whether the consumer is running, shares its channel's prefetch limit, and has not been told
    /// since its last credit update that more messages are ready.
    fn is_unnotified(&self) -> bool {
        !self.cancelled && self.attach.allowance.is_some() && !self.attach.more_waits_sent
    }

    /// Whether the queue must delay its answer to the consumer's latest credit update (grant).
    /// `has_deliverable` says whether the queue has a message that it could deliver.
    fn must_delay_echo(&self, has_deliverable: bool) -> bool {
        // The number of a suspended consumer's last delivery is not known until its session has
        // reported all uncommitted deliveries that it got from the previous leader.
        if self.attach.is_suspended {
            return true;
        }
        // An AMQP 1.0 drain is answered only when the consumer can get no further message.
        let is_paused = self.is_standby || self.is_allowance_used_up();
        self.attach.drain && has_deliverable && self.has_link_credit() && !is_paused
    }
}

/// Which consumers get messages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum ActiveConsumers {
    /// All consumers.
    #[default]
    All,
    /// One consumer at a time (`x-single-active-consumer`).
    Single {
        /// Whether a consumer with a higher priority replaces the active one.
        preempts: bool,
    },
}

/// The consumers of one priority that have credit, in the order in which they get messages.
#[derive(Clone, Debug)]
struct Rotation {
    priority: i64,
    slots: VecDeque<u32>,
}

/// All consumers of a queue, by slot.
#[derive(Clone, Debug)]
pub(crate) struct Consumers {
    all: Slab<Consumer>,
    /// The round-robin lists of consumers with credit: at most one per priority, highest priority
    /// first.
    rotations: Vec<Rotation>,
    /// The number of consumers that have credit, and so are in one of the `rotations`.
    rotation_len: usize,
    /// The number of consumers for which [`Consumer::is_counted`] is true.
    counted: usize,
    /// Whether the only consumer has exclusive access.
    exclusive: bool,
    /// The [`Consumer::order`] of the next new consumer.
    next_order: u64,
    active_consumers: ActiveConsumers,
    /// The slot of the single active consumer, if the queue has one.
    active: Option<u32>,
    /// Slots of the consumers that share a channel's prefetch limit, and whose sessions were not
    /// told yet that more messages are ready. Can contain slots of removed consumers.
    unnotified: Vec<u32>,
    /// The slots of the running consumers whose latest credit update (grant) the queue still has to
    /// answer, keyed by the consumer's `order`. The answer is called an *echo*.
    echoes_due: BTreeMap<u64, u32>,
    /// Slots of the consumers that have started, become the single active one or stopped being it,
    /// during this command.
    active_changes: Vec<u32>,
}

impl Consumers {
    pub(crate) const fn new(active_consumers: ActiveConsumers) -> Self {
        Self {
            all: Slab::new(),
            rotations: Vec::new(),
            rotation_len: 0,
            counted: 0,
            exclusive: false,
            next_order: 0,
            active_consumers,
            active: None,
            unnotified: Vec::new(),
            echoes_due: BTreeMap::new(),
            active_changes: Vec::new(),
        }
    }

    /// The number of consumers that clients and operators see. It leaves out cancelled consumers,
    /// and the hidden ones with which operators move messages.
    pub(crate) fn len(&self) -> usize {
        self.counted
    }

    /// Whether a new consumer may be attached, given whether it asks for exclusive access.
    pub(crate) fn admits(&self, exclusive: bool) -> bool {
        !self.exclusive && (self.counted == 0 || !exclusive)
    }

    /// Starts a consumer, and returns its slot. The consumer joins the end of the round-robin list
    /// for its priority, or competes to become the single active consumer.
    pub(crate) fn attach(&mut self, session: u32, attach: Attach) -> u32 {
        let slot = self.insert(Consumer::new(session, attach));
        if self.active_consumers == ActiveConsumers::All || !self.all[slot].is_counted() {
            self.join_rotation(slot);
        } else {
            self.all[slot].is_standby = true;
            self.active_changes.push(slot);
            self.choose_active();
        }
        slot
    }

    /// Stores a new or a restored consumer, without adding it to a round-robin list yet. Returns
    /// its slot.
    pub(crate) fn insert(&mut self, mut consumer: Consumer) -> u32 {
        consumer.order = self.next_order;
        self.next_order += 1;
        let slot = self.all.insert(consumer);

        let consumer = &self.all[slot];
        if consumer.is_counted() {
            self.counted += 1;
            if consumer.attach.exclusive {
                self.exclusive = true;
            }
        }
        if consumer.attach.is_echo_due && !consumer.cancelled {
            self.echoes_due.insert(consumer.order, slot);
        }
        if consumer.is_unnotified() {
            self.unnotified.push(slot);
        }
        slot
    }

    /// Replaces the single active consumer if it has ended or a consumer with a higher priority
    /// takes precedence.
    fn choose_active(&mut self) {
        let ActiveConsumers::Single { preempts } = self.active_consumers else {
            return;
        };
        if self.active.is_some_and(|active| !self.is_counted(active)) {
            self.active = None;
        }
        let Some(best) = self.best_ranked() else {
            return;
        };
        let Some(active) = self.active else {
            self.activate(best);
            return;
        };

        let current = &self.all[active];
        let is_preempted = preempts && self.all[best].rank() > current.rank();
        // A suspended consumer may hold early deliveries for which it has sent no receipt yet.
        let may_hold_messages = current.unsettled > 0 || current.attach.is_suspended;
        if !is_preempted {
            // If the consumer that was to replace the active one has gone, this lets the active one
            // get messages again.
            self.activate(active);
        } else if may_hold_messages {
            // The active consumer gets no more messages, and is replaced once it has settled its
            // deliveries.
            self.all[active].is_standby = true;
            self.prune_rotations();
        } else {
            self.activate(best);
        }
    }

    /// Makes the consumer in `slot` the single active one, and puts the previous one on standby.
    fn activate(&mut self, slot: u32) {
        if self.active != Some(slot) {
            if let Some(previous) = self.active {
                self.all[previous].is_standby = true;
                self.active_changes.push(previous);
            }
            self.active = Some(slot);
            self.active_changes.push(slot);
        }
        self.all[slot].is_standby = false;
        self.prune_rotations();
        self.join_rotation(slot);
    }

    /// Whether this slot holds a consumer that clients see: one that is not cancelled, and is not
    /// an operator's hidden consumer for moving messages.
    fn is_counted(&self, slot: u32) -> bool {
        self.all.get(slot).is_some_and(Consumer::is_counted)
    }

    /// The consumers that clients see, with their slots. Leaves out cancelled consumers, and
    /// operators' hidden consumers for moving messages.
    fn counted_consumers(&self) -> impl Iterator<Item = (u32, &Consumer)> {
        self.all
            .iter()
            .filter(|(_, consumer)| consumer.is_counted())
    }

    /// The consumer that should be the single active one: highest rank first, then the order of
    /// attachment.
    fn best_ranked(&self) -> Option<u32> {
        self.counted_consumers()
            .min_by_key(|(_, consumer)| (Reverse(consumer.rank()), consumer.order))
            .map(|(slot, _)| slot)
    }

    /// Removes the consumers without credit from the round-robin lists, and drops the empty lists.
    fn prune_rotations(&mut self) {
        for rotation in &mut self.rotations {
            for &slot in &rotation.slots {
                let consumer = &mut self.all[slot];
                if !consumer.has_credit() {
                    consumer.in_rotation = false;
                    self.rotation_len -= 1;
                }
            }
            rotation.slots.retain(|&slot| self.all[slot].in_rotation);
        }
        self.rotations.retain(|rotation| !rotation.slots.is_empty());
    }

    /// The slot of the single active consumer, if the queue has one.
    pub(crate) fn active(&self) -> Option<u32> {
        self.active
    }

    /// Restores the single active consumer from a snapshot, and puts the others on standby. Returns
    /// false if the snapshot contradicts itself.
    pub(crate) fn restore_active(&mut self, active: Option<u32>) -> bool {
        let ActiveConsumers::Single { preempts } = self.active_consumers else {
            return active.is_none();
        };
        let Some(active) = active else {
            return self.counted == 0;
        };
        if !self.is_counted(active) {
            return false;
        }

        self.active = Some(active);
        let rank = self.all[active].rank();
        let is_preempted = preempts
            && self
                .counted_consumers()
                .any(|(_, other)| other.rank() > rank);
        for consumer in self.all.values_mut() {
            if consumer.is_counted() {
                consumer.is_standby = true;
            }
        }
        self.all[active].is_standby = is_preempted;
        true
    }

    /// Adds a consumer to its round-robin list or removes it from there, after its credit has
    /// changed.
    fn update_rotation(&mut self, slot: u32) {
        let consumer = &self.all[slot];
        if consumer.in_rotation && !consumer.has_credit() {
            self.prune_rotations();
        }
        self.join_rotation(slot);
    }

    /// Replaces a consumer's credit with that in `grant`: its share of the channel's prefetch limit
    /// and, for an AMQP 1.0 link, its link credit. The queue no longer answers an earlier grant.
    pub(crate) fn grant(&mut self, slot: u32, grant: &Grant) {
        let consumer = &mut self.all[slot];
        if consumer.cancelled {
            return;
        }
        let is_link = consumer.is_link();
        let attach = &mut consumer.attach;

        // A grant that repeats its echo number only changes the allowance. It must not bring back
        // the link credit that a finished drain has dropped.
        if grant.echo == 0 || grant.echo != attach.echo {
            attach.upto = is_link.then_some(grant.upto);
            attach.echo = grant.echo;
            attach.drain = is_link && grant.drain;
            attach.is_echo_due = grant.echo > 0;
            if attach.is_echo_due {
                self.echoes_due.insert(consumer.order, slot);
            } else {
                self.echoes_due.remove(&consumer.order);
            }
        }

        let has_new_allowance = attach.allowance != grant.allowance;
        attach.allowance = grant.allowance;
        attach.more_waits_sent = false;
        if grant.allowance.is_some() && !self.unnotified.contains(&slot) {
            self.unnotified.push(slot);
        }

        self.update_rotation(slot);
        // A link's allowance says whether it is paused, and so changes its rank.
        if is_link && has_new_allowance {
            self.choose_active();
        }
    }

    /// Whether a consumer may have to be sent an answer to a credit update, or a change of the
    /// single active consumer: see [`Consumers::finish_grants`] and
    /// [`Consumers::take_active_changes`].
    #[inline]
    pub(crate) fn has_credit_reports(&self) -> bool {
        !self.echoes_due.is_empty() || !self.active_changes.is_empty()
    }

    /// Returns the slots of the consumers whose credit updates (grants) the queue must answer now.
    /// AMQP 1.0 links that have asked for a drain lose their unused credit. `has_deliverable` says
    /// whether the queue has a message that it could deliver.
    pub(crate) fn finish_grants(&mut self, has_deliverable: bool) -> Vec<u32> {
        let finished: Vec<u32> = self
            .echoes_due
            .extract_if(.., |_, slot| {
                !self.all[*slot].must_delay_echo(has_deliverable)
            })
            .map(|(_, slot)| slot)
            .collect();
        for &slot in &finished {
            let consumer = &mut self.all[slot];
            consumer.attach.is_echo_due = false;
            if consumer.attach.drain {
                consumer.attach.upto = Some(consumer.last_id);
            }
        }
        for &slot in &finished {
            self.update_rotation(slot);
        }
        finished
    }

    /// Takes the slots of the consumers that may have to be told whether they are the single active
    /// consumer. Some of these consumers may be removed already.
    pub(crate) fn take_active_changes(&mut self) -> Vec<u32> {
        self.active_changes.dedup();
        std::mem::take(&mut self.active_changes)
    }

    /// Whether the consumer is to be told when it becomes the single active one, or stops being it.
    /// As in RabbitMQ, only quorum queues do that, and only for AMQP 1.0 links.
    pub(crate) fn reports_active(&self, slot: u32) -> bool {
        self.active_consumers == ActiveConsumers::Single { preempts: true }
            && self.is_counted(slot)
            && self.all[slot].is_link()
    }

    /// Stops deliveries to all consumers, until each is resumed.
    pub(crate) fn suspend_all(&mut self) {
        for consumer in self.all.values_mut() {
            consumer.attach.is_suspended = true;
        }
        self.prune_rotations();
        assert_eq!(self.rotation_len, 0, "a suspended consumer has no credit");
    }

    /// Lets a suspended consumer get messages again.
    pub(crate) fn resume(&mut self, slot: u32) {
        self.all[slot].attach.is_suspended = false;
        self.join_rotation(slot);
        if self.active == Some(slot) {
            self.choose_active();
        }
    }

    /// Whether a consumer that shares its channel's prefetch limit may still have to be told that
    /// more messages are ready.
    #[inline]
    pub(crate) fn has_unnotified(&self) -> bool {
        !self.unnotified.is_empty()
    }

    /// Calls `notify` for every consumer that could get a ready message if it had a larger share of
    /// its channel's prefetch limit, in the order of attachment. A consumer is reported only once
    /// until its share is set again. Call this only while messages are ready.
    pub(crate) fn notify_more_waits(&mut self, mut notify: impl FnMut(&Consumer)) {
        let all = &mut self.all;
        self.unnotified
            .sort_unstable_by_key(|slot| all.get(*slot).map(|consumer| consumer.order));
        for &slot in &self.unnotified {
            let Some(consumer) = all.get_mut(slot) else {
                continue;
            };
            let lacks_only_allowance = !consumer.is_standby
                && consumer.is_allowance_used_up()
                && consumer.has_prefetch_credit();
            if consumer.is_unnotified() && lacks_only_allowance {
                consumer.attach.more_waits_sent = true;
                notify(consumer);
            }
        }
        self.unnotified
            .retain(|slot| all.get(*slot).is_some_and(Consumer::is_unnotified));
    }

    /// Whether a consumer is in this slot, cancelled or not.
    pub(crate) fn contains(&self, slot: u32) -> bool {
        self.all.get(slot).is_some()
    }

    /// Cancels consumers. Those with unsettled deliveries remain until these are settled.
    pub(crate) fn cancel(&mut self, slots: &[u32]) {
        let rotation_len_before = self.rotation_len;
        for &slot in slots {
            let consumer = &mut self.all[slot];
            if consumer.is_counted() {
                self.counted -= 1;
                self.exclusive = false;
            }
            if consumer.in_rotation {
                consumer.in_rotation = false;
                self.rotation_len -= 1;
            }
            consumer.cancelled = true;
            consumer.attach.arguments = Bytes::new();
            self.echoes_due.remove(&consumer.order);
        }

        if self.rotation_len < rotation_len_before {
            for rotation in &mut self.rotations {
                rotation.slots.retain(|slot| self.all[*slot].in_rotation);
            }
        }
        self.rotations.retain(|rotation| !rotation.slots.is_empty());
        self.choose_active();

        for &slot in slots {
            if self.all[slot].unsettled == 0 {
                self.all.remove(slot);
            }
        }
    }

    /// Adds a consumer to the end of the round-robin list for its priority, if it has credit and is
    /// not in that list yet.
    fn join_rotation(&mut self, slot: u32) {
        let consumer = &mut self.all[slot];
        if consumer.in_rotation || !consumer.has_credit() {
            return;
        }
        consumer.in_rotation = true;
        self.rotation_len += 1;

        // The rotations are sorted by descending priority.
        let priority = consumer.attach.priority;
        let position = self
            .rotations
            .binary_search_by(|rotation| priority.cmp(&rotation.priority));
        match position {
            Ok(at) => self.rotations[at].slots.push_back(slot),
            Err(at) => {
                let slots = VecDeque::from([slot]);
                self.rotations.insert(at, Rotation { priority, slots });
            }
        }
    }

    /// Adds a consumer to the end of its round-robin list while a snapshot is restored. Returns
    /// false if the consumer does not exist, has no credit, or is in the list already.
    pub(crate) fn restore_to_rotation(&mut self, slot: u32) -> bool {
        let Some(consumer) = self.all.get(slot) else {
            return false;
        };
        if consumer.in_rotation || !consumer.has_credit() {
            return false;
        }
        self.join_rotation(slot);
        true
    }

    /// How many more messages all consumers together could take. Those with a negative priority,
    /// such as federation links, do not count.
    pub(crate) fn demand(&self) -> u64 {
        self.counted_consumers()
            .filter(|(_, consumer)| consumer.attach.priority >= 0)
            .map(|(_, consumer)| consumer.demand())
            .sum()
    }

    /// The lease epochs of the consumers of one shovel, federation link or client that resumes its
    /// deliveries, by the slots of their sessions.
    pub(crate) fn bridge_epochs(&self, bridge: u64) -> BTreeMap<u32, u64> {
        let mut epochs = BTreeMap::new();
        for (_, consumer) in self.all.iter() {
            if let Some(holder) = consumer.attach.holder
                && holder.bridge == bridge
            {
                epochs.insert(consumer.session, holder.epoch);
            }
        }
        epochs
    }

    /// Whether any running consumer belongs to an ordinary client. That excludes an operator's
    /// consumer for moving messages, and consumers with a lease `holder`, such as those of shovels
    /// and federation links.
    pub(crate) fn has_client(&self) -> bool {
        self.counted_consumers()
            .any(|(_, consumer)| consumer.attach.holder.is_none())
    }

    /// Whether any consumer has credit.
    pub(crate) fn any_credit(&self) -> bool {
        self.rotation_len > 0
    }

    /// The position in `rotations` of the round-robin list that gets the next message: the one with
    /// the highest priority. `None` if no consumer has credit.
    #[inline]
    pub(crate) fn next_rotation(&self) -> Option<usize> {
        self.rotations
            .iter()
            .position(|rotation| !rotation.slots.is_empty())
    }

    /// Finds a *mover* with credit, which is an operator's hidden consumer for moving messages, and
    /// makes it the first of its round-robin list. Returns that list's position in `rotations`;
    /// `None` if no mover has credit.
    pub(crate) fn bring_mover_forward(&mut self) -> Option<usize> {
        // Movers are not counted, so there is none if all consumers are.
        if self.all.len() <= self.counted {
            return None;
        }
        for (position, rotation) in self.rotations.iter_mut().enumerate() {
            let mut slots = rotation.slots.iter();
            if let Some(at) = slots.position(|slot| self.all[*slot].attach.is_mover) {
                rotation.slots.rotate_left(at);
                return Some(position);
            }
        }
        None
    }

    /// Records a delivery of `len` bytes to the first consumer of the round-robin list at the
    /// position `rotation`. That consumer moves to the end of the list, or leaves it if its credit
    /// is used up. Returns the consumer with its slot.
    #[inline]
    pub(crate) fn record_delivery(&mut self, rotation: usize, len: u32) -> (u32, &Consumer) {
        let slots = &mut self.rotations[rotation].slots;
        let slot = *slots.front().expect("a consumer has credit");
        let consumer = &mut self.all[slot];
        assert!(
            consumer.in_rotation && !consumer.cancelled,
            "only a consumer in its rotation gets messages"
        );
        consumer.last_id += 1;
        consumer.unsettled += 1;
        consumer.attach.largest = consumer.attach.largest.max(len);

        if !consumer.has_credit() {
            slots.pop_front();
            consumer.in_rotation = false;
            self.rotation_len -= 1;
        } else if slots.len() > 1 {
            slots.rotate_left(1);
        }
        (slot, consumer)
    }

    /// Counts one delivery of a consumer as settled. If this removes a cancelled consumer, returns
    /// the number that its session had given it.
    #[inline]
    pub(crate) fn record_settlement(&mut self, slot: u32) -> Option<u32> {
        let consumer = &mut self.all[slot];
        assert!(
            consumer.unsettled > 0,
            "a consumer counts each of its unacked messages"
        );
        consumer.unsettled -= 1;

        if consumer.cancelled {
            if consumer.unsettled == 0 {
                return Some(self.all.remove(slot).attach.consumer);
            }
        } else if consumer.is_standby {
            // This may be the single active consumer, which can be replaced now that it has settled
            // all its deliveries.
            if consumer.unsettled == 0 {
                self.choose_active();
            }
        } else if !consumer.in_rotation {
            self.join_rotation(slot);
        }
        None
    }

    /// Records that the session has written `written` of the consumer's deliveries to the client's
    /// socket in total.
    pub(crate) fn record_written(&mut self, slot: u32, written: u64) {
        let consumer = &mut self.all[slot];
        consumer.written = consumer.written.max(written.min(consumer.last_id));
        self.join_rotation(slot);
    }

    /// Removes all consumers.
    pub(crate) fn clear(&mut self) {
        *self = Self {
            next_order: self.next_order,
            ..Self::new(self.active_consumers)
        };
    }

    /// The consumer in this slot. Panics if there is none.
    pub(crate) fn get(&self, slot: u32) -> &Consumer {
        &self.all[slot]
    }

    /// The consumer in this slot. Panics if there is none. Changing its credit through this
    /// reference does not update the round-robin lists.
    pub(crate) fn get_mut(&mut self, slot: u32) -> &mut Consumer {
        &mut self.all[slot]
    }

    /// All consumers in the order of attachment, with their slots. Includes cancelled ones with
    /// unsettled deliveries.
    pub(crate) fn in_order(&self) -> Vec<(u32, &Consumer)> {
        let mut all: Vec<_> = self.all.iter().collect();
        all.sort_unstable_by_key(|(_, consumer)| consumer.order);
        all
    }

    /// The slots of all consumers with credit, in the round-robin order in which they get the next
    /// messages.
    pub(crate) fn rotation(&self) -> impl Iterator<Item = u32> {
        self.rotations
            .iter()
            .flat_map(|rotation| rotation.slots.iter().copied())
    }

    /// The number of consumers that have credit, and so are in a round-robin list.
    pub(crate) fn rotation_len(&self) -> usize {
        self.rotation_len
    }
}

//! A queue's consumers: their credit, and which of them gets the next message.
//!
//! Consumers with credit are in a rotation, one rotation for each consumer priority. The first
//! consumer in the rotation with the highest priority gets the next message. If it still has
//! credit, it moves to the end of its rotation; otherwise it leaves the rotation.
//!
//! A cancelled consumer that still has unsettled deliveries remains here, so that its session can
//! ask for deliveries that it has missed. It is removed when its last delivery is settled. Its
//! arguments are dropped at once, because its session no longer counts their memory.
//!
//! With a single active consumer, all others are on standby and get no messages. The next active
//! consumer is the one with the highest priority, and among these the one that was attached first.
//! In a quorum queue, a new consumer with a higher priority replaces the active one as soon as the
//! active one has settled its deliveries.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use warren_proto::queue::{Attach, Grant};

use super::slab::Slab;

/// Limits how far the queue sends ahead of a consumer without a prefetch limit: the number of
/// deliveries that its session has not written to the client's socket.
pub const UNWRITTEN_MAX: u64 = 2_000;
/// The limit in bytes for a consumer's deliveries that are not written to the socket yet, with or
/// without a prefetch limit. The queue only knows the number of these deliveries, so it counts each
/// with the size of the largest one.
pub const UNWRITTEN_BYTES_MAX: u64 = 8 << 20;

#[derive(Clone, Debug)]
pub(crate) struct Consumer {
    /// The slot of the consumer's session.
    pub(crate) session: u32,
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

impl Consumer {
    pub(crate) fn new(session: u32, attach: Attach) -> Self {
        let order = 0;
        let last_id = 0;
        let written = 0;
        let unsettled = 0;
        let cancelled = false;
        let is_standby = false;
        let in_rotation = false;
        Self {
            session,
            attach,
            order,
            last_id,
            written,
            unsettled,
            cancelled,
            is_standby,
            in_rotation,
        }
    }

    /// Whether this is a consumer in the eyes of clients and operators: not cancelled, and not a
    /// mover.
    pub(crate) fn is_counted(&self) -> bool {
        !self.cancelled && !self.attach.is_mover
    }

    /// Whether the consumer has link credit.
    pub(crate) fn is_link(&self) -> bool {
        self.attach.upto.is_some()
    }

    /// The higher rank becomes the single active consumer. A link that is paused after a timeout
    /// ranks below all others.
    fn rank(&self) -> (bool, i64) {
        let is_paused = self.is_link() && self.attach.allowance == Some(0);
        (!is_paused, self.attach.priority)
    }

    /// Whether the consumer may get another message now.
    pub(crate) fn has_credit(&self) -> bool {
        if self.cancelled
            || self.is_standby
            || self.attach.is_suspended
            || self.is_allowance_used_up()
        {
            return false;
        }
        self.has_link_credit() && self.has_prefetch_credit()
    }

    /// How many more messages the consumer could take.
    fn demand(&self) -> u64 {
        let Attach {
            no_ack,
            prefetch,
            allowance,
            upto,
            ..
        } = self.attach;
        if !self.has_credit() {
            // A channel gives a consumer a share of its prefetch limit only once a message waits.
            return u64::from(
                allowance == Some(0) && self.unsettled == 0 && !self.is_standby && !self.is_link(),
            );
        }
        let limits = [(!no_ack && prefetch > 0).then_some(prefetch), allowance]
            .into_iter()
            .flatten();
        let left = limits
            .map(|limit| u64::from(limit) - self.unsettled)
            .chain(upto.map(|upto| upto - self.last_id));
        left.min().unwrap_or(UNWRITTEN_MAX).min(UNWRITTEN_MAX)
    }

    fn has_link_credit(&self) -> bool {
        self.attach.upto.is_none_or(|upto| self.last_id < upto)
    }

    /// Whether the consumer's unsettled deliveries use up its share of the channel's prefetch
    /// limit.
    fn is_allowance_used_up(&self) -> bool {
        let allowance = self.attach.allowance;
        allowance.is_some_and(|allowance| self.unsettled >= u64::from(allowance))
    }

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

    fn is_unnotified(&self) -> bool {
        self.attach.allowance.is_some() && !self.attach.more_waits_sent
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

#[derive(Clone, Debug)]
struct Rotation {
    priority: i64,
    slots: VecDeque<u32>,
}

#[derive(Clone, Debug)]
pub(crate) struct Consumers {
    all: Slab<Consumer>,
    /// The round-robin lists of consumers with credit: at most one per priority, highest priority
    /// first.
    rotations: Vec<Rotation>,
    /// The number of consumers in all rotations.
    in_rotation: usize,
    /// The number of consumers that count: see [`Consumer::is_counted`].
    attached: usize,
    /// Whether the only consumer has exclusive access.
    exclusive: bool,
    next_order: u64,
    active_consumers: ActiveConsumers,
    /// The slot of the single active consumer, if the queue has one.
    active: Option<u32>,
    /// Slots of consumers with an allowance whose sessions were not told yet that more messages are
    /// ready. Can contain slots of removed consumers.
    unnotified: Vec<u32>,
    /// The slots of the running consumers whose latest grant waits for its answer, by their
    /// `order`.
    echoes_due: BTreeMap<u64, u32>,
    /// Slots of consumers that have started, or whose being the single active one has changed,
    /// during this command.
    active_changes: Vec<u32>,
}

impl Consumers {
    pub(crate) const fn new(active_consumers: ActiveConsumers) -> Self {
        Self {
            all: Slab::new(),
            rotations: Vec::new(),
            in_rotation: 0,
            attached: 0,
            exclusive: false,
            next_order: 0,
            active_consumers,
            active: None,
            unnotified: Vec::new(),
            echoes_due: BTreeMap::new(),
            active_changes: Vec::new(),
        }
    }

    /// The number of consumers that count: see [`Consumer::is_counted`].
    pub(crate) fn len(&self) -> usize {
        self.attached
    }

    /// Whether a new consumer may be attached, given whether it asks for exclusive access.
    pub(crate) fn admits(&self, exclusive: bool) -> bool {
        !self.exclusive && (self.attached == 0 || !exclusive)
    }

    /// Adds a consumer at the end of the rotation for its priority. Returns its slot.
    pub(crate) fn attach(&mut self, session: u32, attach: Attach) -> u32 {
        let slot = self.restore(Consumer::new(session, attach));
        if self.active_consumers == ActiveConsumers::All || !self.all[slot].is_counted() {
            self.join_rotation(slot);
        } else {
            self.all[slot].is_standby = true;
            self.active_changes.push(slot);
            self.choose_active();
        }
        slot
    }

    /// Replaces the single active consumer if it has ended or a consumer with a higher priority
    /// takes precedence.
    fn choose_active(&mut self) {
        let ActiveConsumers::Single { preempts } = self.active_consumers else {
            return;
        };
        if self.active.is_some_and(|active| self.is_gone(active)) {
            self.active = None;
        }
        let Some(best) = self.preferred_active() else {
            return;
        };
        let next = match self.active {
            None => best,
            Some(active) => {
                let current = &self.all[active];
                let other = &self.all[best];
                let is_preempted = preempts && other.rank() > current.rank();
                // A suspended consumer may hold early deliveries for which it has sent no receipt
                // yet.
                if is_preempted && (current.unsettled > 0 || current.attach.is_suspended) {
                    self.all[active].is_standby = true;
                    self.leave_rotation_without_credit();
                    return;
                }
                if is_preempted { best } else { active }
            }
        };
        if self.active != Some(next) {
            self.active_changes
                .extend(self.active.into_iter().chain([next]));
        }
        if let Some(active) = self.active.replace(next)
            && active != next
        {
            self.all[active].is_standby = true;
        }
        self.all[next].is_standby = false;
        self.leave_rotation_without_credit();
        self.join_rotation(next);
    }

    fn is_gone(&self, slot: u32) -> bool {
        self.all
            .get(slot)
            .is_none_or(|consumer| !consumer.is_counted())
    }

    /// The consumer that should be the single active one: highest priority first, then the order of
    /// attachment.
    fn preferred_active(&self) -> Option<u32> {
        if self.active_consumers == ActiveConsumers::All {
            return None;
        }
        let candidates = self
            .all
            .iter()
            .filter(|(_, consumer)| consumer.is_counted());
        let rank =
            |(_, consumer): &(u32, &Consumer)| (std::cmp::Reverse(consumer.rank()), consumer.order);
        candidates.min_by_key(rank).map(|(slot, _)| slot)
    }

    /// Removes consumers without credit from the rotations.
    fn leave_rotation_without_credit(&mut self) {
        let Self {
            all,
            rotations,
            in_rotation,
            ..
        } = self;
        for rotation in rotations.iter_mut() {
            rotation.slots.retain(|&slot| {
                let consumer = &mut all[slot];
                let stays = consumer.has_credit();
                if !stays {
                    consumer.in_rotation = false;
                    *in_rotation -= 1;
                }
                stays
            });
        }
        rotations.retain(|rotation| !rotation.slots.is_empty());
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
        if active.is_some() != (self.attached > 0)
            || active.is_some_and(|active| self.is_gone(active))
        {
            return false;
        }
        self.active = active;
        let rank = active.map(|active| self.all[active].rank());
        let attached = || {
            self.all
                .iter()
                .filter(|(_, consumer)| consumer.is_counted())
        };
        let is_preempted = preempts && attached().any(|(_, other)| Some(other.rank()) > rank);
        let slots: Vec<u32> = attached().map(|(slot, _)| slot).collect();
        for slot in slots {
            self.all[slot].is_standby = Some(slot) != active || is_preempted;
        }
        true
    }

    /// Restores a consumer from a snapshot, without adding it to a round-robin rotation.
    pub(crate) fn restore(&mut self, mut consumer: Consumer) -> u32 {
        consumer.order = self.next_order;
        self.next_order += 1;
        if consumer.is_counted() {
            self.attached += 1;
            self.exclusive |= consumer.attach.exclusive;
        }
        let is_unnotified = !consumer.cancelled && consumer.is_unnotified();
        let echo_due =
            (consumer.attach.is_echo_due && !consumer.cancelled).then_some(consumer.order);
        let slot = self.all.insert(consumer);
        self.echoes_due.extend(echo_due.map(|order| (order, slot)));
        if is_unnotified {
            self.unnotified.push(slot);
        }
        slot
    }

    fn credit_changed(&mut self, slot: u32) {
        let consumer = &self.all[slot];
        if consumer.in_rotation && !consumer.has_credit() {
            self.leave_rotation_without_credit();
        }
        self.join_rotation(slot);
    }

    /// Replaces a consumer's credit. An earlier grant is no longer answered.
    pub(crate) fn grant(&mut self, slot: u32, grant: &Grant) {
        let consumer = &mut self.all[slot];
        let is_link = consumer.is_link();
        let attach = &mut consumer.attach;
        if consumer.cancelled {
            return;
        }
        // A grant that only changes the allowance must not bring back what a finished drain has
        // dropped.
        if grant.echo == 0 || grant.echo != attach.echo {
            attach.upto = is_link.then_some(grant.upto);
            attach.echo = grant.echo;
            attach.drain = is_link && grant.drain;
            attach.is_echo_due = grant.echo > 0;
            match attach.is_echo_due {
                true => self.echoes_due.insert(consumer.order, slot),
                false => self.echoes_due.remove(&consumer.order),
            };
        }
        let has_new_allowance =
            std::mem::replace(&mut attach.allowance, grant.allowance) != grant.allowance;
        attach.more_waits_sent = false;
        if grant.allowance.is_some() && !self.unnotified.contains(&slot) {
            self.unnotified.push(slot);
        }
        self.credit_changed(slot);
        if is_link && has_new_allowance {
            self.choose_active();
        }
    }

    /// Whether [`Consumers::finish_grants`] or [`Consumers::take_active_changes`] may return
    /// anything.
    #[inline]
    pub(crate) fn has_credit_reports(&self) -> bool {
        !self.echoes_due.is_empty() || !self.active_changes.is_empty()
    }

    /// Returns the consumers whose grants are to be answered now. Those that drain lose their
    /// unused credit.
    pub(crate) fn finish_grants(&mut self, any_ready: bool) -> Vec<u32> {
        let mut finished = Vec::new();
        self.echoes_due.retain(|_, slot| {
            let consumer = &mut self.all[*slot];
            let is_paused = consumer.is_standby || consumer.is_allowance_used_up();
            let gets_more = any_ready && consumer.has_link_credit() && !is_paused;
            // The last delivery of a suspended consumer is not known before its session has sent
            // all receipts.
            if consumer.attach.is_suspended || (consumer.attach.drain && gets_more) {
                return true;
            }
            if consumer.attach.drain {
                consumer.attach.upto = Some(consumer.last_id);
            }
            consumer.attach.is_echo_due = false;
            finished.push(*slot);
            false
        });
        for slot in &finished {
            self.credit_changed(*slot);
        }
        finished
    }

    /// Returns the consumers that may have to be told whether they are active. Some may be removed
    /// already.
    pub(crate) fn take_active_changes(&mut self) -> Vec<u32> {
        self.active_changes.dedup();
        std::mem::take(&mut self.active_changes)
    }

    /// Whether the consumer is told if it is the single active one. As in RabbitMQ, only quorum
    /// queues do that.
    pub(crate) fn reports_active(&self, slot: u32) -> bool {
        self.active_consumers == ActiveConsumers::Single { preempts: true }
            && !self.is_gone(slot)
            && self.all[slot].attach.upto.is_some()
    }

    /// Stops deliveries to all consumers, until each is resumed.
    pub(crate) fn suspend_all(&mut self) {
        for slot in self.all.iter().map(|(slot, _)| slot).collect::<Vec<_>>() {
            self.all[slot].attach.is_suspended = true;
        }
        self.leave_rotation_without_credit();
    }

    /// Lets a suspended consumer get messages again.
    pub(crate) fn resume(&mut self, slot: u32) {
        self.all[slot].attach.is_suspended = false;
        self.join_rotation(slot);
        if self.active == Some(slot) {
            self.choose_active();
        }
    }

    /// Whether a consumer with an allowance may still have to be told that more messages are ready.
    #[inline]
    pub(crate) fn has_unnotified(&self) -> bool {
        !self.unnotified.is_empty()
    }

    /// Calls `each` for every consumer that could get a ready message if its allowance were larger.
    /// A consumer is reported only once until its allowance is set again. Call this only while
    /// messages are ready.
    pub(crate) fn notify_more_waits(&mut self, mut each: impl FnMut(&Consumer)) {
        let all = &mut self.all;
        self.unnotified
            .sort_unstable_by_key(|slot| all.get(*slot).map(|consumer| consumer.order));
        self.unnotified.retain(|slot| {
            let Some(consumer) = all
                .get_mut(*slot)
                .filter(|consumer| !consumer.cancelled && consumer.is_unnotified())
            else {
                return false;
            };
            let is_short = !consumer.is_standby
                && consumer.is_allowance_used_up()
                && consumer.has_prefetch_credit();
            if is_short {
                consumer.attach.more_waits_sent = true;
                each(consumer);
            }
            !is_short
        });
    }

    /// Whether a consumer is in this slot, cancelled or not.
    pub(crate) fn contains(&self, slot: u32) -> bool {
        self.all.get(slot).is_some()
    }

    /// Cancels consumers. Those with unsettled deliveries remain until these are settled.
    pub(crate) fn cancel(&mut self, slots: &[u32]) {
        let in_rotation = self.in_rotation;
        for &slot in slots {
            let consumer = &mut self.all[slot];
            if consumer.is_counted() {
                self.attached -= 1;
                self.exclusive = false;
            }
            consumer.cancelled = true;
            self.echoes_due.remove(&consumer.order);
            consumer.attach.arguments = Bytes::new();
            self.in_rotation -= usize::from(std::mem::take(&mut consumer.in_rotation));
        }
        if self.in_rotation < in_rotation {
            for rotation in &mut self.rotations {
                rotation.slots.retain(|slot| self.all[*slot].in_rotation);
            }
        }
        self.rotations.retain(|rotation| !rotation.slots.is_empty());
        self.choose_active();
        for &slot in slots {
            self.remove_if_finished(slot);
        }
    }

    fn remove_if_finished(&mut self, slot: u32) -> bool {
        let gone = self.all[slot].cancelled && self.all[slot].unsettled == 0;
        if gone {
            self.all.remove(slot);
        }
        gone
    }

    /// Adds a consumer to the end of its rotation if it has credit and is not in the rotation yet.
    fn join_rotation(&mut self, slot: u32) {
        let consumer = &mut self.all[slot];
        if consumer.in_rotation || !consumer.has_credit() {
            return;
        }
        consumer.in_rotation = true;
        self.in_rotation += 1;
        let priority = consumer.attach.priority;
        match self
            .rotations
            .binary_search_by(|rotation| priority.cmp(&rotation.priority))
        {
            Ok(at) => self.rotations[at].slots.push_back(slot),
            Err(at) => self.rotations.insert(
                at,
                Rotation {
                    priority,
                    slots: VecDeque::from([slot]),
                },
            ),
        }
    }

    /// Adds a consumer to its rotation, in the order of a snapshot. Returns false if the consumer
    /// has no credit, or is in the rotation already.
    pub(crate) fn restore_to_rotation(&mut self, slot: u32) -> bool {
        if self
            .all
            .get(slot)
            .is_none_or(|consumer| consumer.in_rotation || !consumer.has_credit())
        {
            return false;
        }
        self.join_rotation(slot);
        true
    }

    /// The free credit of the consumers. Those with a negative priority, such as federation links,
    /// do not count.
    pub(crate) fn demand(&self) -> u64 {
        let all = self.all.iter().map(|(_, consumer)| consumer);
        all.filter(|consumer| consumer.is_counted() && consumer.attach.priority >= 0)
            .map(Consumer::demand)
            .sum()
    }

    /// The epochs of a bridge's consumers, by the slots of their sessions.
    pub(crate) fn bridge_epochs(&self, bridge: u64) -> BTreeMap<u32, u64> {
        let holders = self
            .all
            .iter()
            .filter_map(|(_, consumer)| Some((consumer.session, consumer.attach.holder?)));
        holders
            .filter(|(_, holder)| holder.bridge == bridge)
            .map(|(session, holder)| (session, holder.epoch))
            .collect()
    }

    /// Whether any counted consumer is not a bridge's.
    pub(crate) fn has_client(&self) -> bool {
        self.all
            .iter()
            .any(|(_, consumer)| consumer.is_counted() && consumer.attach.holder.is_none())
    }

    /// Whether any consumer has credit.
    pub(crate) fn any_credit(&self) -> bool {
        self.in_rotation > 0
    }

    /// Picks the next consumer, round-robin among those of the highest priority with credit, and
    /// records a delivery of `len` bytes to it. Returns its index in `all` and the consumer, or
    /// `None` if no consumer has credit.
    #[inline]
    pub(crate) fn deliver(&mut self, len: u32) -> Option<(u32, &Consumer)> {
        self.deliver_in(
            self.rotations
                .iter()
                .position(|rotation| !rotation.slots.is_empty())?,
            len,
        )
    }

    /// Makes a mover with credit the first of its rotation, and returns that rotation.
    pub(crate) fn bring_mover_forward(&mut self) -> Option<usize> {
        // A mover is one of the consumers that are not counted.
        let rotations = (self.all.len() > self.len()).then_some(&mut self.rotations)?;
        rotations.iter_mut().position(|rotation| {
            let at = rotation
                .slots
                .iter()
                .position(|slot| self.all[*slot].attach.is_mover);
            at.map(|at| rotation.slots.rotate_left(at)).is_some()
        })
    }

    /// Like [`Consumers::deliver`], to the first consumer of this rotation.
    #[inline]
    pub(crate) fn deliver_in(&mut self, rotation: usize, len: u32) -> Option<(u32, &Consumer)> {
        let slots = &mut self.rotations[rotation].slots;
        let slot = *slots.front()?;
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
            self.in_rotation -= 1;
        } else if slots.len() > 1 {
            slots.rotate_left(1);
        }
        Some((slot, consumer))
    }

    /// Counts one delivery of a consumer as settled. If this removes a cancelled consumer, returns
    /// the number that its session had given it.
    #[inline]
    pub(crate) fn settled(&mut self, slot: u32) -> Option<u32> {
        let consumer = &mut self.all[slot];
        consumer.unsettled -= 1;
        if consumer.cancelled {
            let number = consumer.attach.consumer;
            return self.remove_if_finished(slot).then_some(number);
        }
        if consumer.is_standby {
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

    pub(crate) fn get(&self, slot: u32) -> &Consumer {
        &self.all[slot]
    }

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

    /// The slots of all consumers in the rotations, in the order in which they get the next
    /// messages.
    pub(crate) fn rotation(&self) -> impl Iterator<Item = u32> {
        self.rotations
            .iter()
            .flat_map(|rotation| rotation.slots.iter().copied())
    }

    pub(crate) fn rotation_len(&self) -> usize {
        self.in_rotation
    }
}

//! The leader's preview: a copy of the machine that applies commands when they are proposed, not when they are committed.
//!
//! The machine is deterministic, so the preview makes the deliveries that the commit will make. The leader sends them at
//! once, as *early deliveries*, and leaves them out at the commit. So a worker's next message does not wait for a disk,
//! and order, priorities, credit and limits are exactly the machine's.
//!
//! A delivery is sent early only if the next leader can find out about it (see `handover.rs`). In the committed machine:
//! - the message is ready, so its publish and any earlier requeue are committed;
//! - it is within the lease;
//! - the consumer, or the session of a basic.get, is known.
//!
//! Any other delivery waits until that is so or until it is committed, and the later ones wait behind it.

use std::collections::VecDeque;

use warren_proto::machine::Meta;
use warren_proto::queue::{self, reply::Kind as ReplyKind};
use warren_proto::record::SessionId;

use super::handover::LEASE_MAX;
use super::{Effect, QueueMachine};

/// A leader sends early deliveries only while its last committed entry is younger than this. It is half of the usual
/// silence after which the other nodes elect a new leader, so one that was frozen or cut off has stopped by then.
const CURRENT_MS: u64 = 500;

/// A delivery that is not committed yet.
#[derive(Debug)]
struct Uncommitted {
    effect: Effect,
    /// At least [`QueueMachine::taken_total`] after this delivery.
    taken: u64,
    /// How many messages were still ready, for the reply to a basic.get.
    ready: u64,
}

/// A copy of a queue's machine that runs ahead of the commit. Valid for one term.
#[derive(Debug)]
pub struct Preview {
    machine: QueueMachine,
    /// The index of the entry that is being applied.
    index: u64,
    effects: Vec<Effect>,
    /// In the order of the log.
    uncommitted: VecDeque<Uncommitted>,
    /// How many deliveries at the front of `uncommitted` were sent.
    sent: usize,
    /// The lease that the leader has last asked for. Only one change is on its way at a time.
    lease: u32,
    /// The largest lease that was needed since the last [`Preview::shrink_lease`].
    demand: u32,
}

impl Preview {
    /// Copies the committed machine, whose last entry must be of the leader's term. The caller then adds the entries that
    /// are proposed already.
    pub fn new(committed: &QueueMachine) -> Self {
        Self {
            machine: QueueMachine { cut: None, ..committed.clone() },
            index: 0,
            effects: Vec::new(),
            uncommitted: VecDeque::new(),
            sent: 0,
            lease: committed.lease,
            demand: 0,
        }
    }

    /// Starts the next entry with its first batches. The index need only be higher than the previous one.
    ///
    /// The machine treats an entry that has nothing but a tick specially, so that one must be passed here as a whole.
    pub fn open_entry(&mut self, meta: &Meta, batches: &[u8]) {
        self.machine.live_entries.close();
        self.machine.take_freed(&mut Vec::new());
        self.index = meta.index;
        self.machine.open_entry(meta, batches, &mut self.effects);
        self.add(batches);
    }

    /// Adds batches to the current entry.
    pub fn add(&mut self, batches: &[u8]) {
        self.machine.apply_batches(self.index, batches, &mut self.effects);
        let (taken, ready) = (self.machine.taken_total(), self.machine.ready_len());
        let deliveries = self.effects.drain(..).filter(|effect| effect.log_ref().is_some());
        self.uncommitted.extend(deliveries.map(|effect| Uncommitted { effect, taken, ready }));
    }

    /// Appends the deliveries that may be sent now. `time_ms` is the group's time. Every effect of `committed` must have
    /// been passed to [`Preview::was_sent`].
    pub fn release(&mut self, committed: &QueueMachine, time_ms: u64, out: &mut Vec<Effect>) {
        let is_current = time_ms < committed.now_ms + CURRENT_MS;
        let leased_through = committed.taken_total() + u64::from(self.lease.min(committed.lease));
        while let Some(next) = self.uncommitted.get(self.sent)
            && let Some(delivery) = committed.early(&next.effect)
        {
            let needed = u32::try_from(next.taken - committed.taken_total()).unwrap_or(u32::MAX);
            self.demand = self.demand.max(needed);
            if !is_current || next.taken > leased_through {
                return;
            }
            push_with_reply(delivery, next.ready, out);
            self.sent += 1;
        }
    }

    /// Appends the early deliveries to a session that are not committed yet, for a resync.
    pub fn repeat(&self, committed: &QueueMachine, session: SessionId, out: &mut Vec<Effect>) {
        let sent = self.uncommitted.iter().take(self.sent);
        for sent in sent.filter(|sent| sent.effect.session() == Some(session)) {
            if let Some(delivery) = committed.early(&sent.effect) {
                push_with_reply(delivery, sent.ready, out);
            }
        }
    }

    /// Whether an effect of the committed machine is a delivery that was sent early. Must be called for each effect.
    ///
    /// # Panics
    ///
    /// If the preview has made another delivery. The replica then starts again, and a handover finds the holders.
    pub fn was_sent(&mut self, effect: &Effect) -> bool {
        let Some(committed) = identity(effect) else {
            return false;
        };
        let previewed = self.uncommitted.pop_front().and_then(|first| identity(&first.effect));
        assert_eq!(previewed, Some(committed), "the preview makes the deliveries of the log");
        let was_sent = self.sent > 0;
        self.sent -= usize::from(was_sent);
        was_sent
    }

    /// Returns a larger lease to propose, if more than half of the present one was needed.
    pub fn grow_lease(&mut self, committed: &QueueMachine) -> Option<queue::Lease> {
        let is_short = self.demand > self.lease / 2;
        is_short.then(|| self.change_lease(committed)).flatten()
    }

    /// Returns a smaller lease to propose, if little of the present one was needed since the previous call.
    pub fn shrink_lease(&mut self, committed: &QueueMachine) -> Option<queue::Lease> {
        let is_long = self.demand <= self.lease / 8;
        let lease = is_long.then(|| self.change_lease(committed)).flatten();
        self.demand = 0;
        lease
    }

    /// Asks for four times the demand, so that the lease is still large enough when the change is committed.
    fn change_lease(&mut self, committed: &QueueMachine) -> Option<queue::Lease> {
        let messages = self.demand.saturating_mul(4).min(LEASE_MAX);
        let may_change = self.lease == committed.lease && committed.handover.is_none();
        (may_change && messages != self.lease).then(|| {
            self.lease = messages;
            queue::Lease { messages }
        })
    }

    /// Whether there is no lease. Then all early deliveries are committed, and the preview may be dropped.
    pub fn is_unused(&self, committed: &QueueMachine) -> bool {
        self.lease == 0 && committed.lease == 0 && self.sent == 0
    }

    /// Approximate memory use in bytes.
    pub fn memory(&self) -> usize {
        self.machine.memory() + self.uncommitted.capacity() * size_of::<Uncommitted>()
    }
}

impl QueueMachine {
    /// Turns a delivery of the preview into an early one, if this committed machine has its message ready and knows its
    /// receiver.
    fn early(&self, previewed: &Effect) -> Option<Effect> {
        let mut delivery = previewed.clone();
        let Effect::Deliver { session, consumer, seq, acquired, is_early, log_ref, .. } = &mut delivery else {
            return None;
        };
        let message = self.ready.get(*seq).filter(|message| message.acquired == *acquired)?;
        let session = &self.sessions[*self.session_slots.get(session)?];
        let is_known = session.is_receiver && (*consumer == 0 || session.consumers.contains_key(consumer));
        // The preview does not know where in the log its batches end up.
        (*is_early, *log_ref) = (true, message.log_ref);
        is_known.then_some(delivery)
    }
}

/// Appends a delivery, and the reply that belongs to it if it answers a basic.get.
fn push_with_reply(delivery: Effect, ready: u64, out: &mut Vec<Effect>) {
    let reply = identity(&delivery).and_then(|(session, _, _, get_seq, _)| {
        let kind = Some(ReplyKind::GetOk(queue::GetOk { ready }));
        (get_seq > 0).then_some(Effect::Reply { session, seq: get_seq, reply: queue::Reply { kind } })
    });
    out.push(delivery);
    out.extend(reply);
}

/// The session, the consumer, and the numbers of the delivery, the basic.get and the message.
fn identity(effect: &Effect) -> Option<(SessionId, u32, u64, u64, u64)> {
    let &Effect::Deliver { session, consumer, delivery_id, get_seq, seq, .. } = effect else {
        return None;
    };
    Some((session, consumer, delivery_id, get_seq, seq))
}

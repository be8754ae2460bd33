//! The leader's preview: a copy of the machine that applies commands when they are proposed, not
//! when they are committed.
//!
//! The machine is deterministic, so the preview makes the deliveries that the commit will make. The
//! leader sends them at once, as *early deliveries*, and leaves them out at the commit. So a
//! worker's next message does not wait for a disk, and order, priorities, credit and limits are
//! exactly the machine's.
//!
//! A delivery is sent early only if the next leader can find out about it (see `handover.rs`). In
//! the committed machine:
//! - the message is ready, so its publish and any earlier requeue are committed;
//! - it is within the lease;
//! - no message of its message group comes before it or is unsettled, so none of them can be
//!   delivered again after it;
//! - the consumer, or the session of a basic.get, is known.
//!
//! A classic queue also *speculates*: it sends a consumer a message whose publish is not committed,
//! if both sessions allow that. If publish and delivery are in the same entry, the next leader has
//! both or neither, so the message need not be among those of the lease.
//!
//! Any other delivery waits until that is so or until it is committed, and the later ones wait
//! behind it.

use std::collections::VecDeque;

use bytes::Bytes;
use warren_proto::machine::Meta;
use warren_proto::queue::{self, reply::Kind as ReplyKind};
use warren_proto::record::{self, Exit, SessionId};

use super::QueueMachine;
use super::handover::LEASE_MAX;
use crate::base::entries::apply_batches;
use crate::base::{Base, Effect, Kind, LogEntry, LogRef, MessageMachine as _, Rules as _};

/// A leader sends early deliveries only for this long after a commit or a confirmation has shown
/// that it leads. It is half of the usual silence after which the other nodes elect a new leader,
/// so one that was frozen or cut off has stopped by then.
const CURRENT_MS: u64 = 500;

/// An early delivery or its reply. A speculative delivery has its publish payload, because the log
/// does not.
pub type Early = (Effect, Option<Bytes>);

/// A delivery that is not committed yet.
#[derive(Debug)]
struct Uncommitted {
    effect: Effect,
    /// The publish payload, if the delivery may be speculative.
    payload: Option<Bytes>,
    /// Whether the publish is in the same entry.
    is_immediate: bool,
    /// Whether it is still to be added to the demand.
    is_uncounted: bool,
    /// At least [`QueueMachine::taken_total`] after this delivery.
    taken: u64,
    /// How many messages were still ready, for the reply to a basic.get.
    ready: u64,
    /// The version of the settings, which decide the order of deliveries.
    config_version: u64,
}

/// A copy of a queue's machine that runs ahead of the commit. Valid for one term.
#[derive(Debug)]
pub struct Preview {
    machine: QueueMachine,
    /// The index of the entry that is being applied.
    index: u64,
    /// The length of that entry so far.
    entry_len: usize,
    /// The commands of the uncommitted batches that allow speculation, each after its entry's index
    /// and its offset there.
    batches: VecDeque<((u64, usize), Bytes)>,
    /// The group's time when the latest confirmation of this leader was requested.
    confirmed_ms: u64,
    effects: Vec<Effect>,
    /// In the order of the log.
    uncommitted: VecDeque<Uncommitted>,
    /// How many deliveries at the front of `uncommitted` were sent.
    sent: usize,
    /// The lease that the leader has last asked for. Only its end can follow a change that is on
    /// its way.
    lease: queue::Lease,
    demand: Demand,
}

/// The lease that deliveries have needed since it was last sized. The mean counts and not the peak:
/// after a crash all leased messages may be marked as redelivered, which is worse than a wait for
/// one unusually slow commit.
#[derive(Debug, Default)]
struct Demand {
    deliveries: u64,
    sum: u64,
}

impl Demand {
    fn mean_times(&self, factor: u64) -> u32 {
        (self.sum * factor)
            .div_ceil(self.deliveries.max(1))
            .min(LEASE_MAX.into()) as u32
    }
}

impl Preview {
    /// Copies the committed machine, whose last entry must be of the leader's term. The caller then
    /// adds the entries that are proposed already.
    pub fn new(committed: &QueueMachine) -> Self {
        let mut machine = committed.clone();
        machine.base.backups.clear();
        Self {
            machine,
            index: 0,
            entry_len: 0,
            batches: VecDeque::new(),
            confirmed_ms: 0,
            effects: Vec::new(),
            uncommitted: VecDeque::new(),
            sent: 0,
            lease: committed.lease,
            demand: Demand::default(),
        }
    }

    /// Starts the next entry with its first batches. The index need only be higher than the
    /// previous one.
    ///
    /// The machine treats an entry that has nothing but a tick specially, so that one must be
    /// passed here as a whole.
    pub fn open_entry(&mut self, meta: &Meta, batches: &Bytes) {
        self.machine.base.live_entries.close();
        self.machine.base.backup_changes.clear();
        self.machine.take_freed(&mut Vec::new());
        self.index = meta.index;
        self.entry_len = 0;
        let entry = LogEntry::intact(meta, batches);
        self.machine.open_entry(&entry, &mut self.effects);
        self.add(batches);
    }

    /// Adds batches to the current entry.
    pub fn add(&mut self, batches: &Bytes) {
        let index = self.index;
        let placed = record::batches(batches).at(self.entry_len);
        let speculates = self.machine.lease.speculates && self.machine.allows_speculation();
        for batch in placed.clone().flatten() {
            if speculates
                && batch
                    .speculation
                    .is_some_and(|since| since.term <= self.machine.base.term)
            {
                self.batches
                    .push_back(((index, batch.offset), batches.slice_ref(batch.encoded)));
            }
        }
        self.entry_len += batches.len();
        apply_batches(&mut self.machine, index, placed, &mut self.effects);
        let taken = self.machine.taken_total();
        let ready = self.machine.backlog();
        let mut effects = std::mem::take(&mut self.effects);
        for effect in effects.drain(..) {
            let Some(at) = effect.log_ref() else { continue };
            let payload = self
                .payload(at)
                .filter(|_| self.machine.allows_speculation());
            let is_immediate = at.index == index;
            self.uncommitted.push_back(Uncommitted {
                effect,
                payload,
                is_immediate,
                is_uncounted: !is_immediate,
                taken,
                ready,
                config_version: self.machine.base.config_version,
            });
        }
        self.effects = effects;
    }

    /// Frees the batches of the entries up to `index`, which are committed.
    pub fn applied(&mut self, index: u64) {
        while self
            .batches
            .pop_front_if(|((of, _), _)| *of <= index)
            .is_some()
        {}
    }

    /// Records that a majority has confirmed this leader, which had asked for that at the group's
    /// time `time_ms`.
    pub fn confirm(&mut self, time_ms: u64) {
        self.confirmed_ms = time_ms;
    }

    /// Appends the deliveries that may be sent now, and returns whether the leader should ask for a
    /// confirmation. `time_ms` is the group's time. `has_room` is false while deliveries would have
    /// to wait in memory. Every effect of `committed` must have been passed to
    /// [`Preview::was_sent`].
    pub fn release(
        &mut self,
        committed: &QueueMachine,
        time_ms: u64,
        has_room: bool,
        out: &mut Vec<Early>,
    ) -> bool {
        let age_ms = time_ms.saturating_sub(committed.base.now_ms.max(self.confirmed_ms));
        let speculates = has_room && self.lease.speculates && committed.lease.speculates;
        let mut is_used = false;
        while let Some(next) = self.uncommitted.get_mut(self.sent)
            && let Some(early) = next.early(committed)
            && (early.1.is_none() || speculates)
        {
            let needed = if next.is_immediate {
                0
            } else {
                next.taken - committed.taken_total()
            };
            if std::mem::take(&mut next.is_uncounted) {
                self.demand.deliveries += 1;
                self.demand.sum += needed;
            }
            let is_leased = needed <= self.lease.messages.min(committed.lease.messages).into();
            is_used |= is_leased;
            if !is_leased || age_ms >= CURRENT_MS {
                break;
            }
            push_with_reply(early, next.ready, out);
            self.sent += 1;
        }
        is_used && age_ms >= CURRENT_MS / 2
    }

    /// Whether the lease has room for all uncommitted deliveries, and none of them needs a commit
    /// for another reason.
    pub fn has_lease_left(&self, committed: &QueueMachine) -> bool {
        self.uncommitted.range(self.sent..).all(|next| {
            next.taken - committed.taken_total() <= committed.lease.messages.into()
                && next.early(committed).is_some()
        })
    }

    /// The number of ready messages after the uncommitted commands.
    pub fn backlog(&self) -> u64 {
        self.machine.backlog()
    }

    /// Appends the early deliveries to a session that are not committed yet, for a resync.
    pub fn repeat(&self, committed: &QueueMachine, session: SessionId, out: &mut Vec<Early>) {
        let sent = self.uncommitted.iter().take(self.sent);
        for sent in sent.filter(|sent| sent.effect.session() == Some(session)) {
            if let Some(early) = sent.early(committed) {
                push_with_reply(early, sent.ready, out);
            }
        }
    }

    /// An uncommitted publish payload, if its batch allows speculation.
    fn payload(&self, at: LogRef) -> Option<Bytes> {
        let after = self
            .batches
            .partition_point(|(place, _)| *place <= (at.index, at.offset as usize));
        let ((_, offset), commands) = self
            .batches
            .get(after.checked_sub(1)?)
            .filter(|((index, _), _)| *index == at.index)?;
        Some(
            commands.slice_ref(
                commands
                    .get(at.offset as usize - offset..)?
                    .get(..at.len as usize)?,
            ),
        )
    }

    /// Like [`MessageMachine::read`](crate::base::MessageMachine::read), but after the uncommitted
    /// commands. A count never includes an uncommitted message.
    pub fn read(
        &self,
        committed: &QueueMachine,
        session: SessionId,
        read: &queue::Read,
        time_ms: u64,
    ) -> Option<queue::Stats> {
        let is_stored = self.machine.base.totals.published == committed.base.totals.published;
        self.machine
            .read(session, read, time_ms)
            .filter(|stats| is_stored || stats.ready == 0)
    }

    /// Whether an effect of the committed machine is a delivery that was sent early. Must be called
    /// for each effect.
    ///
    /// # Panics
    ///
    /// If the preview has made another delivery. The replica then starts again, and a handover
    /// finds the holders.
    pub fn was_sent(&mut self, effect: &Effect) -> bool {
        let Some(committed) = identity(effect) else {
            return false;
        };
        let previewed = self
            .uncommitted
            .pop_front()
            .and_then(|first| identity(&first.effect));
        assert_eq!(
            previewed,
            Some(committed),
            "the preview makes the deliveries of the log"
        );
        let was_sent = self.sent > 0;
        self.sent -= usize::from(was_sent);
        was_sent
    }

    /// Returns a larger lease to propose, if more than half of the present one was needed, or the
    /// queue should speculate.
    pub fn grow_lease(&mut self, committed: &QueueMachine) -> Option<queue::Lease> {
        // The first few deliveries say too little, unless they need as much as a whole lease of
        // others would.
        let is_known = self.demand.sum * 2 >= u64::from(self.lease.messages).pow(2);
        let is_short = is_known && self.demand.mean_times(2) > self.lease.messages;
        (is_short || self.machine.should_speculate())
            .then(|| self.resize_lease(committed))
            .flatten()
    }

    /// Returns a smaller lease to propose, if little of the present one was needed since the
    /// previous call.
    pub fn shrink_lease(&mut self, committed: &QueueMachine) -> Option<queue::Lease> {
        let is_long = self.demand.mean_times(4) <= self.lease.messages;
        let lease = is_long.then(|| self.resize_lease(committed)).flatten();
        self.demand = Demand::default();
        lease
    }

    /// Asks for three times the demand, so that the lease is still large enough when the change is
    /// committed.
    fn resize_lease(&mut self, committed: &QueueMachine) -> Option<queue::Lease> {
        let messages = self.demand.mean_times(3);
        let speculates = self.lease.speculates || self.machine.should_speculate();
        let lease = self.change_lease(
            committed,
            queue::Lease {
                messages,
                speculates,
            },
        )?;
        // The mean so far counts as one delivery from now on.
        self.demand = Demand {
            deliveries: 1,
            sum: self.demand.mean_times(1).into(),
        };
        Some(lease)
    }

    /// Returns the empty lease to propose, after which the next leader needs no handover.
    pub fn end_lease(&mut self, committed: &QueueMachine) -> Option<queue::Lease> {
        let empty = queue::Lease::default();
        // This need not wait for a change that is on its way: no lease before it can be taken for
        // its commit.
        (committed.has_lease() && std::mem::replace(&mut self.lease, empty) != empty)
            .then_some(empty)
    }

    fn change_lease(
        &mut self,
        committed: &QueueMachine,
        lease: queue::Lease,
    ) -> Option<queue::Lease> {
        let may_change = self.lease == committed.lease && committed.handover.is_none();
        (may_change && std::mem::replace(&mut self.lease, lease) != lease).then_some(lease)
    }

    /// Whether no ready message is leased and all early deliveries are committed, so that the
    /// preview may be dropped.
    pub fn is_unused(&self, committed: &QueueMachine) -> bool {
        self.lease == committed.lease && self.lease.messages == 0 && self.sent == 0
    }

    /// Approximate memory use in bytes.
    pub fn memory(&self) -> usize {
        self.machine.memory() + self.uncommitted.capacity() * size_of::<Uncommitted>()
    }
}

impl Uncommitted {
    /// Turns a delivery of the preview into an early one, if the committed machine knows its
    /// receiver, and has its message ready or would skip its number.
    fn early(&self, committed: &QueueMachine) -> Option<Early> {
        let mut delivery = self.effect.clone();
        let Effect::Deliver {
            session,
            consumer,
            seq,
            acquired,
            is_early,
            log_ref,
            ..
        } = &mut delivery
        else {
            return None;
        };
        let is_independent = committed
            .message_groups()
            .is_none_or(|groups| groups.is_independent(*seq));
        if !is_independent || self.config_version != committed.base.config_version {
            return None;
        }
        *is_early = true;
        if committed.ready.is_unused_within(*seq, LEASE_MAX) {
            let is_allowed =
                *acquired == 0 && committed.base.attached(*session, *consumer)?.speculates;
            let payload = self.payload.clone().filter(|_| is_allowed)?;
            return Some((delivery, Some(payload)));
        }
        let message = committed
            .ready
            .get(*seq)
            .filter(|message| message.acquired == *acquired)?;
        let slot = *committed.base.session_slots.get(session)?;
        let is_known = committed.receivers[slot].is_receiver
            && (*consumer == 0
                || committed.base.sessions[slot]
                    .consumers
                    .contains_key(consumer));
        // The preview does not know where in the log its batches end up.
        *log_ref = message.log_ref;
        is_known.then_some((delivery, None))
    }
}

impl QueueMachine {
    /// How often a message was taken from the ready ones since the queue was created, or more: some
    /// of the expired and purged messages were not ready.
    #[inline]
    fn taken_total(&self) -> u64 {
        self.base.delivered_total()
            + self.base.totals.expired
            + self.base.totals.overflowed
            + self.base.totals.gone[Exit::Purged]
            + self.base.totals.gone[Exit::Lost]
    }

    /// A queue that refuses messages when it is full does not speculate: the next leader could
    /// refuse a message that a consumer has got, and its publisher would send it again unmarked.
    /// Nor does one that remembers keys: a lost publish leaves none, so a consumer could get its
    /// repeat too. Nor does one with message groups, where the repeat would be delivered while a
    /// consumer holds the lost message.
    #[inline]
    fn allows_speculation(&self) -> bool {
        let Base {
            config,
            recent_keys,
            ..
        } = &self.base;
        config.kind == Kind::Classic
            && !config.settings.refuses_when_full()
            && config.settings.grouping.is_none()
            && config.settings.key_cache.is_none()
            && recent_keys.is_empty()
    }

    /// Whether this is a classic queue with a waiting consumer, and its lease does not allow
    /// speculation yet. That part of a lease lasts for the term, so that even a lone message leaves
    /// at once.
    #[inline]
    pub fn should_speculate(&self) -> bool {
        !self.lease.speculates
            && self.allows_speculation()
            && self.base.consumers.any_credit()
            && self.handover.is_none()
    }

    /// Whether a preview could deliver the next published message at once.
    #[inline]
    pub fn may_speculate(&self) -> bool {
        self.lease.speculates
            && self.allows_speculation()
            && self.ready.is_empty()
            && self.base.consumers.len() > 0
    }
}

/// Appends a delivery, and the reply that belongs to it if it answers a basic.get.
fn push_with_reply(delivery: Early, ready: u64, out: &mut Vec<Early>) {
    let reply = identity(&delivery.0).and_then(|(session, _, _, get_seq, _)| {
        let kind = Some(ReplyKind::GetOk(queue::GetOk { ready }));
        (get_seq > 0).then_some(Effect::Reply {
            session,
            seq: get_seq,
            reply: queue::Reply { kind },
        })
    });
    out.push(delivery);
    out.extend(reply.map(|reply| (reply, None)));
}

/// The session, the consumer, and the numbers of the delivery, the basic.get and the message.
fn identity(effect: &Effect) -> Option<(SessionId, u32, u64, u64, u64)> {
    let &Effect::Deliver {
        session,
        consumer,
        delivery_id,
        get_seq,
        seq,
        ..
    } = effect
    else {
        return None;
    };
    Some((session, consumer, delivery_id, get_seq, seq))
}

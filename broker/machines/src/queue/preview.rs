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
//! Any other delivery waits until these conditions hold or until it is committed, and the later
//! ones wait behind it.
//!
//! The *lease* is a record in the log that says how many of the first ready messages the leader may
//! deliver early, and whether it may speculate.

use std::collections::VecDeque;

use bytes::Bytes;
use warren_proto::machine::Meta;
use warren_proto::queue::{self, reply::Kind as ReplyKind};
use warren_proto::record::{self, Exit, SessionId};

use super::QueueMachine;
use super::handover::LEASE_MAX;
use crate::base::entries::apply_batches;
use crate::base::{Effect, Kind, LogEntry, LogRef, MessageMachine as _, Rules as _};

/// A leader sends uncommitted deliveries only for this long after a commit or a majority's
/// confirmation has shown that it leads. This is half of the usual time without contact after which
/// the other nodes elect a new leader, so a leader that was frozen or cut off has stopped by then.
const LEADERSHIP_VALID_MS: u64 = 500;

/// A delivery that is sent before it is committed, or the reply that belongs to it. It comes with
/// the publish payload if even the publish is uncommitted, because the log does not have that
/// payload yet.
pub type Early = (Effect, Option<Bytes>);

/// A delivery that the leader's preview machine has made, and that is not committed yet.
#[derive(Debug)]
struct Uncommitted {
    effect: Effect,
    /// The publish payload, if the message may be sent before its publish is committed.
    payload: Option<Bytes>,
    /// Whether the message's publish is in the same entry as this delivery.
    is_immediate: bool,
    /// Whether this delivery still has to be counted in the [`Demand`], from which the lease is
    /// sized.
    is_uncounted: bool,
    /// An upper bound for the preview's [`QueueMachine::taken_total`] after this delivery. It shows
    /// how far from the head of the committed queue the message is.
    taken_total: u64,
    /// How many messages were still ready, for the reply to a basic.get.
    ready: u64,
    /// The version of the queue's settings when the delivery was made. The settings decide the
    /// order of deliveries.
    config_version: u64,
}

/// An uncommitted batch of commands whose session allows its messages to be delivered before they
/// are committed.
#[derive(Debug)]
struct SpeculativeBatch {
    /// The index of the batch's entry.
    index: u64,
    /// Where the commands begin in the entry's payload, in bytes.
    offset: usize,
    /// The encoded commands.
    commands: Bytes,
}

/// The fields of an [`Effect::Deliver`] that must be the same in the preview and at the commit.
#[derive(Debug, PartialEq, Eq)]
struct DeliveryIdentity {
    session: SessionId,
    consumer: u32,
    delivery_id: u64,
    get_seq: u64,
    seq: u64,
}

impl DeliveryIdentity {
    /// Returns `None` if the effect is not a delivery.
    fn from_effect(effect: &Effect) -> Option<Self> {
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
        Some(Self {
            session,
            consumer,
            delivery_id,
            get_seq,
            seq,
        })
    }
}

/// The leader's copy of a queue's state machine, which applies commands as soon as they are
/// proposed. It predicts the deliveries, so that the leader can send them before the commit. Valid
/// for one term.
#[derive(Debug)]
pub struct Preview {
    machine: QueueMachine,
    /// The index of the entry that is being applied.
    index: u64,
    /// The length so far of the log entry that is being applied, in bytes.
    entry_len: usize,
    /// The uncommitted batches whose messages may be delivered before the commit, in the order of
    /// the log.
    batches: VecDeque<SpeculativeBatch>,
    /// The Raft group's time at which the leader asked for the latest confirmation that a majority
    /// has given of its leadership.
    confirmed_ms: u64,
    /// A buffer for the effects of `machine`.
    effects: Vec<Effect>,
    /// The preview's deliveries that are not committed, in the order of the log.
    uncommitted: VecDeque<Uncommitted>,
    /// How many deliveries at the front of `uncommitted` were sent.
    sent: usize,
    /// The lease (permission for uncommitted deliveries) that the leader has last proposed. While
    /// that change is not committed, the leader proposes no other, except to end the lease.
    lease: queue::Lease,
    demand: Demand,
}

/// Statistics for sizing the *lease*, which is the number of messages that the leader may deliver
/// before the commit. They show how large a lease the deliveries have needed since it was last
/// sized. The mean counts and not the peak: after a crash all leased messages may be marked as
/// redelivered, which is worse than a wait for one unusually slow commit.
#[derive(Debug, Default)]
struct Demand {
    deliveries: u64,
    /// The sum of the lease sizes that these deliveries have needed.
    sum: u64,
}

impl Demand {
    /// The mean lease size that the deliveries have needed, multiplied by `factor`, rounded up, and
    /// at most [`LEASE_MAX`].
    fn mean_times(&self, factor: u64) -> u32 {
        let messages = (self.sum * factor).div_ceil(self.deliveries.max(1));
        messages.min(LEASE_MAX.into()) as u32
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

    /// Starts the next entry, and applies its first batches. The entry's index need only be higher
    /// than the previous one.
    ///
    /// The machine treats an entry that has nothing but a `Tick` command specially, so such an
    /// entry must be passed here as a whole.
    pub fn open_entry(&mut self, meta: &Meta, batches: &Bytes) {
        // Finish the previous entry. Backups and freed entries only concern the committed machine.
        self.machine.base.live_entries.close();
        self.machine.base.backup_changes.clear();
        self.machine.take_freed(&mut Vec::new());

        self.index = meta.index;
        self.entry_len = 0;
        let entry = LogEntry::intact(meta, batches);
        self.machine.open_entry(&entry, &mut self.effects);
        self.add(batches);
    }

    /// Applies more command batches of the current log entry to the preview, and records the
    /// deliveries that they cause.
    pub fn add(&mut self, batches: &Bytes) {
        let decoded = record::batches(batches).at(self.entry_len);
        self.entry_len += batches.len();

        // Keep the batches whose messages may be delivered before the log has them.
        if self.machine.lease.speculates && self.machine.allows_speculation() {
            let term = self.machine.base.term;
            for batch in decoded.clone().flatten() {
                if batch.speculation.is_some_and(|since| since.term <= term) {
                    self.batches.push_back(SpeculativeBatch {
                        index: self.index,
                        offset: batch.offset,
                        commands: batches.slice_ref(batch.encoded),
                    });
                }
            }
        }
        apply_batches(&mut self.machine, self.index, decoded, &mut self.effects);
        self.record_deliveries();
    }

    /// Moves the deliveries among the machine's new effects to `uncommitted`, and drops the other
    /// effects.
    fn record_deliveries(&mut self) {
        let taken_total = self.machine.taken_total();
        let ready = self.machine.backlog();
        let mut effects = std::mem::take(&mut self.effects);
        for effect in effects.drain(..) {
            let Some(log_ref) = effect.log_ref() else {
                continue;
            };
            let is_immediate = log_ref.index == self.index;
            self.uncommitted.push_back(Uncommitted {
                effect,
                payload: self.speculative_payload(log_ref),
                is_immediate,
                is_uncounted: !is_immediate,
                taken_total,
                ready,
                config_version: self.machine.base.config_version,
            });
        }
        // Keep the buffer's memory.
        self.effects = effects;
    }

    /// The uncommitted publish payload at `log_ref`, if its batch and the queue allow the message
    /// to be delivered before its publish is committed.
    fn speculative_payload(&self, log_ref: LogRef) -> Option<Bytes> {
        let offset = log_ref.offset as usize;
        let after = self
            .batches
            .partition_point(|batch| (batch.index, batch.offset) <= (log_ref.index, offset));
        let batch = self.batches.get(after.checked_sub(1)?)?;
        if batch.index != log_ref.index || !self.machine.allows_speculation() {
            return None;
        }
        let start = offset - batch.offset;
        let payload = batch.commands.get(start..start + log_ref.len as usize)?;
        Some(batch.commands.slice_ref(payload))
    }

    /// Notes that the entries up to `index` are committed and applied, and frees their batches.
    pub fn applied(&mut self, index: u64) {
        while self
            .batches
            .front()
            .is_some_and(|batch| batch.index <= index)
        {
            self.batches.pop_front();
        }
    }

    /// Records that a majority has confirmed that this replica still leads. `time_ms` is the Raft
    /// group's time at which the leader asked.
    pub fn confirm(&mut self, time_ms: u64) {
        self.confirmed_ms = time_ms;
    }

    /// Appends to `out` the uncommitted deliveries that may be sent now, and counts them as sent.
    /// Returns whether the leader should ask a majority to confirm that it still leads.
    ///
    /// `time_ms` is the Raft group's time. `has_room` is false while deliveries would have to wait
    /// in memory; then no message is sent whose publish is uncommitted. Every effect of `committed`
    /// must have been passed to [`Preview::was_sent`].
    pub fn release(
        &mut self,
        committed: &QueueMachine,
        time_ms: u64,
        has_room: bool,
        out: &mut Vec<Early>,
    ) -> bool {
        let known_leader_ms = committed.base.now_ms.max(self.confirmed_ms);
        let leadership_age_ms = time_ms.saturating_sub(known_leader_ms);
        let speculates = has_room && self.lease.speculates && committed.lease.speculates;
        let lease_len = u64::from(self.lease.messages.min(committed.lease.messages));

        let mut is_lease_used = false;
        while let Some(next) = self.uncommitted.get_mut(self.sent) {
            let Some((delivery, payload)) = next.to_early(committed) else {
                break;
            };
            let is_speculative = payload.is_some();
            if is_speculative && !speculates {
                break;
            }

            // The size of the lease that covers this message.
            let needed_len = if next.is_immediate {
                0
            } else {
                next.taken_total - committed.taken_total()
            };
            if next.is_uncounted {
                next.is_uncounted = false;
                self.demand.deliveries += 1;
                self.demand.sum += needed_len;
            }
            if needed_len > lease_len {
                break;
            }
            is_lease_used = true;
            if leadership_age_ms >= LEADERSHIP_VALID_MS {
                break;
            }

            push_with_reply(delivery, payload, next.ready, out);
            self.sent += 1;
        }
        is_lease_used && leadership_age_ms >= LEADERSHIP_VALID_MS / 2
    }

    /// Whether all unsent deliveries of the preview could be sent before the commit: the committed
    /// lease covers their messages, and none needs a commit for another reason.
    pub fn has_lease_left(&self, committed: &QueueMachine) -> bool {
        self.uncommitted.range(self.sent..).all(|next| {
            let needed_len = next.taken_total - committed.taken_total();
            needed_len <= committed.lease.messages.into() && next.to_early(committed).is_some()
        })
    }

    /// The number of ready messages after the uncommitted commands.
    pub fn backlog(&self) -> u64 {
        self.machine.backlog()
    }

    /// Appends again the deliveries that were sent to `session` and are not committed yet, because
    /// the session may have missed them.
    pub fn repeat(&self, committed: &QueueMachine, session: SessionId, out: &mut Vec<Early>) {
        for sent in self.uncommitted.iter().take(self.sent) {
            if sent.effect.session() == Some(session)
                && let Some((delivery, payload)) = sent.to_early(committed)
            {
                push_with_reply(delivery, payload, sent.ready, out);
            }
        }
    }

    /// Answers a session's request for counts from the state after the uncommitted commands.
    /// Returns `None` if the count could include an uncommitted message, and in the cases that
    /// [`MessageMachine::read`](crate::base::MessageMachine::read) names.
    pub fn read(
        &self,
        committed: &QueueMachine,
        session: SessionId,
        read: &queue::Read,
        time_ms: u64,
    ) -> Option<queue::Stats> {
        let stats = self.machine.read(session, read, time_ms)?;
        let has_uncommitted_publishes =
            self.machine.base.totals.published != committed.base.totals.published;
        if has_uncommitted_publishes && stats.ready > 0 {
            return None;
        }
        Some(stats)
    }

    /// Matches an effect of the committed machine with the preview's deliveries. Returns whether it
    /// is a delivery that was already sent before the commit. Must be called for each effect, in
    /// order.
    ///
    /// # Panics
    ///
    /// If the preview has predicted a different delivery. The replica then restarts, and a handover
    /// finds out who holds the messages.
    pub fn was_sent(&mut self, effect: &Effect) -> bool {
        let Some(committed) = DeliveryIdentity::from_effect(effect) else {
            return false;
        };
        let first = self.uncommitted.pop_front();
        let previewed = first.and_then(|first| DeliveryIdentity::from_effect(&first.effect));
        assert_eq!(
            previewed,
            Some(committed),
            "the preview makes the deliveries of the log"
        );

        if self.sent == 0 {
            return false;
        }
        self.sent -= 1;
        true
    }

    /// Returns a larger lease for the leader to propose; the lease says how many messages it may
    /// deliver before the commit. It grows if deliveries have needed more than half of it, or if
    /// the queue should begin to deliver uncommitted publishes.
    pub fn grow_lease(&mut self, committed: &QueueMachine) -> Option<queue::Lease> {
        // The first few deliveries say too little. Wait until they have needed as much in sum as
        // the deliveries of one whole lease would.
        let has_enough_samples = self.demand.sum * 2 >= u64::from(self.lease.messages).pow(2);
        let is_too_small = has_enough_samples && self.demand.mean_times(2) > self.lease.messages;
        if is_too_small || self.machine.should_speculate() {
            self.resize_lease(committed)
        } else {
            None
        }
    }

    /// Returns a smaller lease for the leader to propose; the lease says how many messages it may
    /// deliver before the commit. It shrinks if deliveries have needed at most a quarter of it
    /// since the previous call.
    pub fn shrink_lease(&mut self, committed: &QueueMachine) -> Option<queue::Lease> {
        let is_too_large = self.demand.mean_times(4) <= self.lease.messages;
        let lease = if is_too_large {
            self.resize_lease(committed)
        } else {
            None
        };
        self.demand = Demand::default();
        lease
    }

    /// Returns a new lease for the leader to propose: three times the mean size that deliveries
    /// have needed, so that it is still large enough when the change is committed. Returns `None`
    /// if that is no change, or no change is possible now.
    fn resize_lease(&mut self, committed: &QueueMachine) -> Option<queue::Lease> {
        let has_pending_change = self.lease != committed.lease;
        if has_pending_change || committed.handover.is_some() {
            return None;
        }
        let lease = queue::Lease {
            messages: self.demand.mean_times(3),
            speculates: self.lease.speculates || self.machine.should_speculate(),
        };
        if lease == self.lease {
            return None;
        }

        self.lease = lease;
        // The mean so far counts as one delivery from now on.
        self.demand = Demand {
            deliveries: 1,
            sum: self.demand.mean_times(1).into(),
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
        if !committed.has_lease() || self.lease == empty {
            return None;
        }
        self.lease = empty;
        Some(empty)
    }

    /// Whether the preview may be dropped: the lease covers no ready message, no change of the
    /// lease is pending, and all deliveries that were sent ahead are committed.
    pub fn is_unused(&self, committed: &QueueMachine) -> bool {
        self.lease == committed.lease && self.lease.messages == 0 && self.sent == 0
    }

    /// Approximate memory use in bytes.
    pub fn memory(&self) -> usize {
        self.machine.memory() + self.uncommitted.capacity() * size_of::<Uncommitted>()
    }
}

impl Uncommitted {
    /// Builds the effect with which this delivery is sent before its commit. Returns `None` if the
    /// next leader could not find out about it from the committed machine. The module's
    /// documentation lists the conditions; the caller checks the lease.
    fn to_early(&self, committed: &QueueMachine) -> Option<Early> {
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

        // If the publish is not committed, the delivery is speculative. That is only allowed for a
        // message number that the next leader would skip.
        if committed.ready.is_unused_within(*seq, LEASE_MAX) {
            let attach = committed.base.attached(*session, *consumer)?;
            if *acquired > 0 || !attach.speculates {
                return None;
            }
            let payload = self.payload.clone()?;
            return Some((delivery, Some(payload)));
        }

        // If the delivery counts differ, a requeue of the message is not committed yet.
        let message = committed.ready.get(*seq)?;
        if message.acquired != *acquired || !committed.knows_receiver(*session, *consumer) {
            return None;
        }
        // The preview does not know where in the log its batches end up.
        *log_ref = message.log_ref;
        Some((delivery, None))
    }
}

impl QueueMachine {
    /// Whether a new leader would ask this session for its uncommitted deliveries, and the session
    /// has this consumer. `consumer` is 0 for a basic.get.
    fn knows_receiver(&self, session: SessionId, consumer: u32) -> bool {
        let Some(&slot) = self.base.session_slots.get(&session) else {
            return false;
        };
        self.receivers[slot].is_receiver
            && (consumer == 0 || self.base.consumer_slot(slot, consumer).is_some())
    }

    /// An upper bound for how often a message was taken from the ready ones since the queue was
    /// created. It is not exact, because some of the expired and purged messages were not ready.
    #[inline]
    fn taken_total(&self) -> u64 {
        self.base.delivered_total()
            + self.base.totals.expired
            + self.base.totals.overflowed
            + self.base.totals.gone[Exit::Purged]
            + self.base.totals.gone[Exit::Lost]
    }

    /// Whether the queue's kind and settings allow it to deliver a message before its publish is
    /// committed. Only a classic queue may, and not in these cases:
    /// - It refuses messages when it is full. The next leader could refuse a message that a
    ///   consumer has got, and its publisher would send it again unmarked.
    /// - It has message groups. The repeat would be delivered while a consumer holds the lost
    ///   message.
    /// - It remembers keys. A lost publish leaves no key, so a consumer could get its repeat too.
    #[inline]
    fn allows_speculation(&self) -> bool {
        let config = &self.base.config;
        config.kind == Kind::Classic
            && !config.settings.refuses_when_full()
            && config.settings.grouping.is_none()
            && config.settings.key_cache.is_none()
            && self.base.recent_keys.is_empty()
    }

    /// Whether the leader should propose a lease that lets it deliver messages before their
    /// publishes are committed (*speculate*). That is so for a classic queue with a waiting
    /// consumer, whose settings allow it and whose lease does not yet. The permission lasts for the
    /// term, so that even a lone message leaves at once.
    #[inline]
    pub fn should_speculate(&self) -> bool {
        !self.lease.speculates
            && self.allows_speculation()
            && self.base.consumers.any_credit()
            && self.handover.is_none()
    }

    /// Whether the leader could deliver the next published message at once, before its publish is
    /// committed.
    #[inline]
    pub fn may_speculate(&self) -> bool {
        self.lease.speculates
            && self.allows_speculation()
            && self.ready.is_empty()
            && self.base.consumers.len() > 0
    }
}

/// Appends an uncommitted delivery to `out` and, if it answers a basic.get, the reply that belongs
/// to it. `ready` is the number of messages that this reply reports.
fn push_with_reply(delivery: Effect, payload: Option<Bytes>, ready: u64, out: &mut Vec<Early>) {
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

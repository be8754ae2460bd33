//! Follows each message of the feature workload from queue to queue, and demands a reason when it
//! is gone.
//!
//! - Each death that the audit queue shows happens once, in the queue that the message was in, and
//!   for a reason that the queue's settings and the clients' actions allow.
//! - The audit queue gets every delayed message, and as many dead letters as the queues have made.
//! - A message leaves its last queue by an [`Exit`] that the settings and the clients' actions
//!   allow for this message.
//! - No more messages need an exit than the queue has counted for it. So a purge excuses only as
//!   many as it removed.
//! - Of two [twins](twin), a queue that remembers keys delivers one at most, and drops one at most.
//! - A worker's retry is a message of its own. It is only a repeat of the other retry of the same
//!   delivered message, which is its twin.
//! - If only crashes of workers fail deliveries, only poison messages reach the delivery limit.
//!
//! The queues' counters only ever narrow what the clients' view allows.

use std::collections::{BTreeMap, BTreeSet};

use warren_cluster::GroupId;
use warren_machines::base::Stats;
use warren_machines::metadata::{Catalog, Destination, Queue, ReadLease};
use warren_proto::NodeId;
use warren_proto::record::RemovalReason as Counter;

use super::checker::MessageId;
use super::features::{DeadLetters, Deletion, Kind, QueuePlan, Settings, is_poison, queue_index};
use super::rates::{CountedDeliveries, CountedDelivery};

/// A TTL counts from the timestamp of the message's log entry. The leader may have opened that
/// entry this long before the message arrived, for acknowledgements.
const TTL_SHORTENING_MS_MAX: u64 = 10;
/// The default delivery limit of a quorum queue.
const DELIVERY_LIMIT: u64 = 20;
/// The publisher in the ids of all retries, whichever worker publishes them.
const RETRY_PUBLISHER: u64 = u32::MAX as u64;
const REASONS: [&str; 4] = ["rejected", "expired", "maxlen", "delivery_limit"];

/// How a message's path ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Exit {
    Acknowledged,
    /// It died in a queue without a route for dead letters.
    Dropped,
    Purged,
    Deleted,
    Duplicate,
    /// Its transient queue ended with its node.
    NodeLost,
    /// It was a dead letter under the default strategy, and its target was full.
    Refused,
    /// Its target did not exist, or was not bound.
    NoRoute,
    Cycle,
}

/// The number of messages with only one possible exit, for each [`Exit`], and then the deaths for
/// each of [`REASONS`].
pub(crate) type Coverage = [u64; EXITS + REASONS.len()];
const EXITS: usize = Exit::Cycle as usize + 1;
/// The position in a [`Coverage`] of the deaths at a delivery limit.
pub(crate) const DEATHS_AT_DELIVERY_LIMIT: usize = EXITS + REASONS.len() - 1;

#[derive(Debug, Default)]
pub(crate) struct Message {
    pub(crate) published_ms: u64,
    /// The publisher's connection number.
    pub(crate) connection: u64,
    pub(crate) len: usize,
    pub(crate) priority: u8,
    pub(crate) ttl_ms: Option<u64>,
    pub(crate) delay_ms: Option<u64>,
    /// Whether it has the de-duplication header. All such messages have the same value.
    pub(crate) has_key: bool,
    pub(crate) is_confirmed: bool,
    pub(crate) confirmed_ms: u64,
    /// Whether it was returned or rolled back, and so must not appear.
    pub(crate) is_void: bool,
    /// Whether two [copies](Ledger::may_have_copies) of it have taken different paths.
    pub(crate) has_forked: bool,
    /// Its stays in queues, by the number of deaths before each.
    pub(crate) stays: BTreeMap<usize, Stay>,
}

/// What clients know of a message's time in one queue.
#[derive(Debug, Default)]
pub(crate) struct Stay {
    queue: usize,
    /// The queue and the reason of the death that has led here.
    death: Option<(usize, &'static str)>,
    /// When a client first saw the message, here or in the audit queue.
    seen_ms: u64,
    /// When a client last saw it.
    last_seen_ms: u64,
    is_audited: bool,
    is_delivered: bool,
    pub(crate) is_acknowledged: bool,
    pub(crate) is_rejected: bool,
    /// Whether a committed transaction has settled it.
    pub(crate) is_committed: bool,
    /// How often clients have requeued it with basic.reject.
    pub(crate) failures: u64,
    /// The latest retry that a worker has published for it.
    last_retry: Option<MessageId>,
}

/// What has happened to the queues of one name.
#[derive(Debug, Default)]
pub(crate) struct History {
    /// Purges that were not answered, and when the last one was.
    pub(crate) open_purges: u64,
    pub(crate) purged_ms: u64,
    pub(crate) has_deletion: bool,
    /// How many consumers have started. The end of each may fail a delivery that it never saw.
    pub(crate) consumers: u64,
    /// When a node last lacked the queue or one of its bindings.
    unbound_ms: u64,
    /// When the queue last ended.
    ended_ms: u64,
    /// When each queue of this name was declared.
    declared_ms: Vec<u64>,
    /// Deliveries from the audit queue that may be deaths of second copies.
    repeated_deaths: u64,
}

/// The most advanced state that any replica of a queue has had.
struct Group {
    queue: usize,
    applied: u64,
    stats: Stats,
    /// For a transient queue, its node and that node's incarnation.
    home: Option<(NodeId, u64)>,
    /// Whether that incarnation has crashed or was marked down.
    is_lost: bool,
}

#[derive(Default)]
pub(crate) struct Ledger {
    plans: Vec<QueuePlan>,
    /// By how much the nodes' clocks may shorten a TTL or a delay.
    clock_error_ms: u64,
    pub(crate) now_ms: u64,
    pub(crate) messages: BTreeMap<MessageId, Message>,
    pub(crate) histories: Vec<History>,
    groups: BTreeMap<GroupId, Group>,
    /// How many stays have had a retry.
    retried_stays: u64,
    /// The deliveries that count against rate limits, by queue and key.
    counted_deliveries: BTreeMap<(usize, u64), CountedDeliveries>,
}

/// The message that has the same key for de-duplication, if it is published. Its publisher sends it
/// right before or after. The twin of a retry is the other retry of the same message.
pub(crate) fn twin(id: MessageId) -> MessageId {
    MessageId {
        number: id.number ^ 1,
        ..id
    }
}

impl Ledger {
    /// How many deliveries to consumers the queues with this index have committed.
    pub(crate) fn committed_deliveries(&self, queue: usize) -> u64 {
        let groups = self.groups.values().filter(|group| group.queue == queue);
        groups.map(|group| group.stats.totals.delivered).sum()
    }

    pub(crate) fn new(plans: Vec<QueuePlan>, clock_error_ms: u64) -> Self {
        Self {
            histories: plans.iter().map(|_| History::default()).collect(),
            plans,
            clock_error_ms,
            ..Self::default()
        }
    }

    pub(crate) fn message(&mut self, id: MessageId) -> &mut Message {
        self.messages.get_mut(&id).expect("it was published")
    }

    pub(crate) fn stay(&mut self, id: MessageId, deaths: usize) -> &mut Stay {
        self.message(id)
            .stays
            .get_mut(&deaths)
            .expect("it was delivered")
    }

    /// Counts a delivery from `queue` against its rate limit, if it has one.
    pub(crate) fn check_rate(&mut self, id: MessageId, queue: usize) -> Result<(), String> {
        let Some((key, per_second)) = self.plans[queue].rate_limit(id) else {
            return Ok(());
        };
        let delivery = CountedDelivery {
            published_ms: self.messages[&id].published_ms,
            received_ms: self.now_ms,
        };
        let counted = self.counted_deliveries.entry((queue, key)).or_default();
        counted.check(delivery, per_second, self.clock_error_ms)
    }

    /// The id for a retry of a delivered message; `None` if it has had two already.
    pub(crate) fn next_retry_id(&mut self, id: MessageId, deaths: usize) -> Option<MessageId> {
        let retry = match self.stay(id, deaths).last_retry {
            Some(first) if first.number.is_multiple_of(2) => twin(first),
            Some(_) => return None,
            None => {
                self.retried_stays += 1;
                MessageId {
                    queue: self.stay(id, deaths).queue,
                    publisher: RETRY_PUBLISHER,
                    number: 2 * self.retried_stays,
                }
            }
        };
        self.stay(id, deaths).last_retry = Some(retry);
        Some(retry)
    }

    /// Checks a delivery from `queue`, or the audit queue's copy of a message for it. `death` is
    /// the latest one. Returns whether it may be a second copy.
    pub(crate) fn seen(
        &mut self,
        id: MessageId,
        (deaths, death): (usize, Option<(usize, &str)>),
        queue: usize,
        is_audit: bool,
    ) -> Result<bool, String> {
        let seen_ms = self.now_ms;
        let clock_error_ms = self.clock_error_ms;
        let death = death.and_then(|(from, reason)| {
            Some((from, REASONS.into_iter().find(|known| *known == reason)?))
        });
        if let Some((from, "delivery_limit")) = death
            && self.plans[from].has_poisons
            && !is_poison(id)
        {
            return Err(format!("a poison has taken {id:?} to the delivery limit"));
        }
        let may_be_copy = self.may_have_copies(id, deaths + usize::from(!is_audit), seen_ms);
        let is_first =
            deaths == 0 && !is_audit && self.plans[queue].remembers && !self.plans[queue].may_end();
        if is_first
            && self
                .messages
                .get(&twin(id))
                .and_then(|twin| twin.stays.get(&0))
                .is_some_and(|stay| stay.is_delivered)
        {
            return Err(format!("{id:?} is delivered, although its twin was"));
        }
        let message = self.messages.get_mut(&id).expect("it was published");
        if seen_ms + clock_error_ms < message.published_ms + message.delay_ms.unwrap_or(0) {
            return Err(format!("{id:?} has arrived before the end of its delay"));
        }
        let stay = message.stays.entry(deaths).or_insert_with(|| Stay {
            queue,
            death,
            seen_ms,
            ..Stay::default()
        });
        let forks = (stay.queue, stay.death) != (queue, death);
        if let Some((from, _)) =
            death.filter(|_| may_be_copy && is_audit && (forks || stay.is_audited))
        {
            self.histories[from].repeated_deaths += 1;
        }
        if forks && may_be_copy {
            message.has_forked = true;
            return Ok(true);
        } else if forks {
            return Err(format!(
                "{id:?} has taken two paths: to queue {queue} after {death:?}, and {stay:?}"
            ));
        }
        stay.last_seen_ms = seen_ms;
        stay.is_audited |= is_audit;
        stay.is_delivered |= !is_audit;
        Ok(may_be_copy)
    }

    /// Whether one of a message's first `stays` may have begun twice by `at_ms`. A redeclared queue
    /// is a new target, so it can get a dead letter that its predecessor has had. A node routes to
    /// the predecessor until its lease has ended.
    fn may_have_copies(&self, id: MessageId, stays: usize, at_ms: u64) -> bool {
        let message = &self.messages[&id];
        let since_ms = message
            .published_ms
            .saturating_sub(ReadLease::DURATION_MS_MAX);
        let is_new = |history: &History| {
            history
                .declared_ms
                .iter()
                .any(|ms| (since_ms..=at_ms).contains(ms))
        };
        (usize::from(message.delay_ms.is_none())..stays).any(|deaths| {
            match message.stays.get(&deaths) {
                Some(stay) => self.histories.get(stay.queue).is_some_and(is_new),
                None => self.histories.iter().any(is_new),
            }
        })
    }

    /// Records a replica's state after a step.
    pub(crate) fn note_queue(&mut self, group: GroupId, applied: u64, stats: Stats) {
        let Some(known) = self
            .groups
            .get_mut(&group)
            .filter(|known| known.applied <= applied)
        else {
            return;
        };
        if stats.is_deleted && !known.stats.is_deleted {
            self.histories[known.queue].ended_ms = self.now_ms;
        }
        known.applied = applied;
        known.stats = stats;
    }

    /// Records a node's metadata after a step.
    pub(crate) fn note_catalog(&mut self, catalog: &Catalog) {
        if self.plans.is_empty() {
            return;
        }
        catalog
            .all_queues()
            .for_each(|queue| self.note_declared(queue));
        for (id, node) in catalog.nodes().filter(|(_, node)| !node.live) {
            self.note_lost(id, node.process.incarnation);
        }
        let mut bindings = vec![0; self.plans.len()];
        for binding in catalog.bindings("/") {
            if let Destination::Queue(name) = &binding.destination
                && let Some(known) = catalog
                    .queue("/", name)
                    .and_then(|queue| self.groups.get(&queue.group))
            {
                bindings[known.queue] += u8::from(!known.stats.is_deleted && !known.is_lost);
            }
        }
        for (history, _) in self
            .histories
            .iter_mut()
            .zip(bindings)
            .filter(|(_, bindings)| *bindings < 2)
        {
            history.unbound_ms = u64::max(
                history.unbound_ms,
                self.now_ms + super::world::TICK_US / 1_000,
            );
        }
    }

    fn note_declared(&mut self, declared: &Queue) {
        if let Some(queue) = queue_index(&declared.name)
            && !self.groups.contains_key(&declared.group)
        {
            let home = declared
                .transient_host()
                .map(|home| (home.node, home.incarnation));
            self.groups.insert(
                declared.group,
                Group {
                    queue,
                    applied: 0,
                    stats: Stats::default(),
                    home,
                    is_lost: false,
                },
            );
            self.histories[queue].declared_ms.push(self.now_ms);
        }
    }

    /// Records that an incarnation of a node has crashed or was marked down.
    pub(crate) fn note_lost(&mut self, node: NodeId, incarnation: u64) {
        for group in self.groups.values_mut() {
            group.is_lost |= group.home == Some((node, incarnation));
        }
    }

    fn sum(&self, queue: usize, count: impl Fn(&Group) -> u64) -> u64 {
        self.groups
            .values()
            .filter(|group| group.queue == queue)
            .map(count)
            .sum()
    }

    fn count(&self, queue: usize, counters: &[Counter]) -> u64 {
        self.sum(queue, |group| {
            counters
                .iter()
                .map(|counter| group.stats.totals.removed[*counter])
                .sum()
        })
    }

    fn audited(&self, queue: usize) -> u64 {
        let stays = self
            .messages
            .values()
            .flat_map(|message| message.stays.values());
        stays
            .filter(|stay| stay.is_audited && stay.death.is_some_and(|(from, _)| from == queue))
            .count() as u64
    }

    /// Checks that the audit queue has delivered all that it should have got.
    pub(crate) fn check_audit(&self) -> Result<(), String> {
        for (queue, plan) in self.plans.iter().enumerate() {
            let sent = self.count(queue, &[Counter::DeadLettered, Counter::Refused]);
            let made = sent + self.sum(queue, |group| group.stats.dead_letter_count);
            let lost = self.sum(queue, |group| {
                u64::from(group.is_lost) * group.stats.dead_letter_count
            });
            let is_routed = !plan.ever(|settings| settings.dead_letters == DeadLetters::Unroutable);
            let audited = self.audited(queue);
            // The audit queue is a route for every dead letter, and closes no cycle.
            let unrouted = u64::from(is_routed) * self.count(queue, &[Counter::NoRoute]);
            if unrouted + self.count(queue, &[Counter::Cycle, Counter::Lost]) > 0 {
                return Err(format!(
                    "queue {queue} has dropped dead letters that had a route"
                ));
            } else if audited > made
                || audited + self.histories[queue].repeated_deaths + lost < made
            {
                return Err(format!(
                    "queue {queue} has made {made} dead letters, and {audited} have arrived"
                ));
            }
        }
        let mut delayed = self
            .messages
            .iter()
            .filter(|(_, message)| message.is_confirmed && message.delay_ms.is_some());
        match delayed
            .find(|(_, message)| !message.stays.get(&0).is_some_and(|stay| stay.is_audited))
        {
            Some((id, _)) => Err(format!("{id:?} has not left the delayed exchange")),
            None => Ok(()),
        }
    }

    /// Checks the path of each message, once all queues are drained.
    pub(crate) fn end(&mut self) -> Result<Coverage, String> {
        self.check_audit()?;
        for (id, message) in &mut self.messages {
            if message.is_void && !message.stays.is_empty() {
                return Err(format!(
                    "{id:?} was returned or rolled back, and yet delivered"
                ));
            } else if !message.is_void && (message.is_confirmed || !message.stays.is_empty()) {
                message.stays.entry(0).or_insert_with(|| Stay {
                    queue: id.queue,
                    ..Stay::default()
                });
            }
        }
        let mut coverage = Coverage::default();
        let mut duplicates = BTreeSet::new();
        let mut gone: BTreeMap<usize, BTreeMap<BTreeSet<Exit>, Vec<MessageId>>> = BTreeMap::new();
        for (id, message) in self
            .messages
            .iter()
            .filter(|(_, message)| !message.has_forked)
        {
            for (&deaths, stay) in &message.stays {
                let Some((from, reason)) = stay.death else {
                    continue;
                };
                // A transient queue that is lost may have sent a dead letter to only one of its
                // targets.
                let Some(before) = message.stays.get(&(deaths - 1)) else {
                    continue;
                };
                let allows = |settings: &Settings| {
                    settings.dead_letters == DeadLetters::To(stay.queue)
                        && self.may_die(message, before, settings, reason, stay.seen_ms)
                };
                let is_justified = before.queue == from && self.plans[from].ever(allows);
                if !is_justified
                    && !self.may_have_copies(*id, deaths, stay.seen_ms.max(before.last_seen_ms))
                {
                    return Err(format!(
                        "nothing justifies death {deaths} of {id:?}: {message:?}"
                    ));
                }
                coverage[EXITS + REASONS.iter().take_while(|known| **known != reason).count()] += 1;
            }
            if let Some((&deaths, last)) = message.stays.last_key_value()
                && (message.is_confirmed || deaths > 0)
                && last.queue < self.plans.len()
            {
                let exits = self.exits(*id, last);
                let is_duplicate =
                    self.plans[last.queue].remembers && exits.iter().eq(&[Exit::Duplicate]);
                if is_duplicate && !duplicates.insert(twin(*id).min(*id)) {
                    return Err(format!("{id:?} and its twin are both gone as duplicates"));
                }
                let first = exits
                    .first()
                    .ok_or_else(|| format!("{id:?} is gone without a reason: {message:?}"))?;
                coverage[*first as usize] += u64::from(exits.len() == 1);
                gone.entry(last.queue)
                    .or_default()
                    .entry(exits)
                    .or_default()
                    .push(*id);
            }
        }
        gone.iter()
            .try_for_each(|(queue, gone)| self.check_counters(*queue, gone))?;
        Ok(coverage)
    }

    /// Whether the message can have died for that reason by `at_ms`, while its queue had these
    /// settings.
    fn may_die(
        &self,
        message: &Message,
        stay: &Stay,
        settings: &Settings,
        reason: &str,
        at_ms: u64,
    ) -> bool {
        let plan = &self.plans[stay.queue];
        let latest_ms = at_ms + self.clock_error_ms + TTL_SHORTENING_MS_MAX;
        let has_passed = |ttl_ms: u64| message.published_ms + ttl_ms <= latest_ms;
        let failures_max = stay.failures + self.histories[stay.queue].consumers;
        match reason {
            "rejected" => stay.is_rejected,
            _ if stay.is_committed => false,
            // A message keeps the TTL of the settings under which it arrived, and loses its own at
            // its first death.
            "expired" => {
                plan.ever(|settings| settings.ttl_ms.is_some_and(has_passed))
                    || (stay.death.is_none() && message.ttl_ms.is_some_and(has_passed))
            }
            "maxlen" => {
                // A classic queue may deliver a publish that is then lost with its leader, and
                // refused by the next one.
                let is_accepted = if is_forwarded(message, stay) {
                    stay.is_delivered
                } else {
                    message.is_confirmed || (stay.is_delivered && plan.kind != Kind::Classic)
                };
                settings.overflows_by("drop-head")
                    || (settings.overflows_by("reject-publish-dlx") && !is_accepted)
            }
            _ => {
                plan.kind == Kind::Quorum
                    && failures_max > settings.delivery_limit.unwrap_or(DELIVERY_LIMIT)
            }
        }
    }

    /// The ways in which a message may have left its last queue, or not have entered it.
    fn exits(&self, id: MessageId, stay: &Stay) -> BTreeSet<Exit> {
        let message = &self.messages[&id];
        let plan = &self.plans[stay.queue];
        let history = &self.histories[stay.queue];
        let drops = |settings: &Settings| {
            !matches!(settings.dead_letters, DeadLetters::To(_))
                && REASONS
                    .iter()
                    .any(|reason| self.may_die(message, stay, settings, reason, self.now_ms))
        };
        let since_ms = message.published_ms;
        // Unsettled messages do not count for "if empty".
        let is_deleted = history.has_deletion
            && (plan.deletion != Some(Deletion::IfEmpty) || history.consumers > 1);
        let is_lost = |queue| self.sum(queue, |group| group.is_lost.into()) > 0;
        let is_outside = is_forwarded(message, stay) && !stay.is_delivered;
        let source = stay.death.map(|(from, _)| from).filter(|_| is_outside);
        let gives_up = |settings: &Settings| {
            settings.dead_letters == DeadLetters::To(stay.queue) && !settings.at_least_once
        };
        let deaths = message.stays.values().rev().filter_map(|stay| stay.death);
        let is_cycle = deaths
            .take_while(|(_, reason)| *reason != "rejected")
            .any(|(from, _)| from == stay.queue);
        let has_twin = self
            .messages
            .get(&twin(id))
            .is_some_and(|twin| !twin.is_void);
        let may_be_repeat = if plan.remembers {
            stay.death.is_none() && has_twin
        } else {
            let is_retry = id.publisher == RETRY_PUBLISHER && stay.death.is_none();
            plan.deduplicates && message.has_key && (has_twin || !is_retry)
        };
        // A classic queue may deliver a publish that is then lost with its leader, and a duplicate
        // for the next one.
        let is_taken_in = stay.is_delivered && (plan.kind != Kind::Classic || plan.remembers);
        let exits = [
            (Exit::Acknowledged, stay.is_acknowledged),
            (Exit::Dropped, plan.ever(drops)),
            (
                Exit::Purged,
                !stay.is_committed && (history.open_purges > 0 || history.purged_ms >= since_ms),
            ),
            (
                Exit::Deleted,
                history.ended_ms >= since_ms && (is_deleted || plan.ends_by_itself()),
            ),
            (Exit::Duplicate, may_be_repeat && !is_taken_in),
            (
                Exit::NodeLost,
                is_lost(stay.queue) || source.is_some_and(is_lost),
            ),
            (
                Exit::Refused,
                plan.ever(Settings::refuses)
                    && source.is_some_and(|from| self.plans[from].ever(gives_up)),
            ),
            (
                Exit::NoRoute,
                is_outside && plan.may_end() && history.unbound_ms >= since_ms,
            ),
            (Exit::Cycle, is_outside && is_cycle),
        ];
        exits
            .into_iter()
            .filter_map(|(exit, is_possible)| is_possible.then_some(exit))
            .collect()
    }

    /// Checks that each message can be given one of its exits without exceeding a counter. By
    /// Hall's theorem, that is so if every set of exits has counted at least the messages that have
    /// no other exit.
    fn check_counters(
        &self,
        queue: usize,
        gone: &BTreeMap<BTreeSet<Exit>, Vec<MessageId>>,
    ) -> Result<(), String> {
        let all = BTreeSet::from_iter(gone.keys().flatten().copied());
        let counts = Vec::from_iter(
            all.into_iter()
                .filter_map(|exit| Some((exit, self.counted(queue, exit)?))),
        );
        for mask in 1..1_u32 << counts.len() {
            let chosen = BTreeMap::from_iter(
                (0..counts.len())
                    .filter(|at| mask >> at & 1 == 1)
                    .map(|at| counts[at]),
            );
            let needy = gone
                .iter()
                .filter(|(exits, _)| exits.iter().all(|exit| chosen.contains_key(exit)));
            let ids = Vec::from_iter(needy.flat_map(|(_, ids)| ids));
            if ids.len() as u64 > chosen.values().sum() {
                return Err(format!(
                    "queue {queue} has lost {} messages such as {:?}, and counts {chosen:?}",
                    ids.len(),
                    ids[0]
                ));
            }
        }
        Ok(())
    }

    /// How many messages have taken this exit at most. `None` for those that the queue never sees.
    fn counted(&self, queue: usize, exit: Exit) -> Option<u64> {
        let left = |stats: &Stats| stats.ready_count + stats.unacked_count + stats.delayed_count;
        let dropped = [
            Counter::Rejected,
            Counter::Expired,
            Counter::MaxLen,
            Counter::DeliveryLimit,
            Counter::NoRoute,
        ];
        Some(match exit {
            Exit::Acknowledged => self.count(queue, &[Counter::Acknowledged]),
            Exit::Dropped => self.count(queue, &dropped),
            Exit::Purged => self.count(queue, &[Counter::Purged]),
            Exit::Deleted => self.count(queue, &[Counter::Deleted]),
            Exit::Duplicate => self.count(queue, &[Counter::Duplicate]),
            Exit::NodeLost => {
                let lost = self.groups.values().filter(|group| group.is_lost);
                lost.map(|group| {
                    group.stats.dead_letter_count
                        + u64::from(group.queue == queue) * left(&group.stats)
                })
                .sum()
            }
            Exit::Refused => {
                let by_sources = (0..self.plans.len())
                    .map(|source| self.count(source, &[Counter::Refused]))
                    .sum();
                self.sum(queue, |group| group.stats.totals.refused_publishes)
                    .min(by_sources)
            }
            Exit::NoRoute | Exit::Cycle => return None,
        })
    }
}

/// Whether the broker has sent the message to this queue, and not its publisher.
fn is_forwarded(message: &Message, stay: &Stay) -> bool {
    stay.death.is_some() || message.delay_ms.is_some()
}

//! The sweep: all work that concerns many replicas without an actor, at a pace that leaves the
//! threads to the clients.
//!
//! ```text
//!   a node changes ─▶ a pass over all ─┐          ┌─▶ open: read it from the store ────────────┐
//!   a replica or its deadline ─────────┴─▶ visit ─┼─▶ compare: digests to a peer, in batches ──┼─▶ visit again
//!                                                 └─▶ wake: if it has a chore, the urgent first ┘
//! ```
//!
//! A pass sends nothing by itself, so a failover costs no envelope for a queue that nobody uses.
//! What is to be done follows from each record (`queue/dormant.rs`); the sets here only say where
//! to look.
//!
//! It uses no actor and no clock: its shell calls [`Sweep::step`] at the time that
//! [`Sweep::next_step_ms`] returns. It has a thread of its own, because it waits for the disk.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use rustc_hash::FxHashMap;
use warren_cluster::{GroupId, NodeId};
use warren_directory::directory::Inbound;
use warren_directory::mailbox::{Mailbox, MailboxRef, Refused};
use warren_directory::metrics::METRICS;
use warren_proto::node::{Digests, node_message::Kind};

use crate::queue::dormant::{Facts, Urgency};
use crate::queue::environment::Environment;
use crate::queue::handle::{Found, Handle, SweepEvent};

pub mod actor;

/// A woken replica that has not finished after this time makes room for another. It may wait for a
/// node that is down.
const BUSY_MS_MAX: u64 = 2_000;
/// Digests without an answer are sent again after this time, and then after twice as long, up to
/// the second value.
const RETRY_MS: (u64, u64) = (1_000, 32_000);
/// The key under which the sweep is told of changes. It is no group's, and the last.
const LISTENER: GroupId = GroupId::MAX;

/// How much the sweep does at a time.
#[derive(Clone, Copy, Debug)]
pub struct Pace {
    /// The pause between two steps.
    pub step_ms: u64,
    /// The limits for one step. Each is about a millisecond of work for the sweep, or for the
    /// replicas that it wakes.
    pub visits: usize,
    pub openings: usize,
    pub digests: usize,
    pub wake_ups: usize,
    /// How many woken replicas may be at work. A client waits behind them at worst, and a slow disk
    /// or peer slows the sweep.
    pub busy_max: usize,
}

impl Default for Pace {
    fn default() -> Self {
        Self {
            step_ms: 10,
            visits: 2_048,
            openings: 128,
            digests: 1_024,
            wake_ups: 32,
            busy_max: 256,
        }
    }
}

/// The dormant replicas that doubt one peer.
#[derive(Default)]
struct Comparison {
    unsent: BTreeSet<GroupId>,
    unanswered: BTreeSet<GroupId>,
    retry_ms: u64,
    pause_ms: u64,
}

/// What the sweep has done since it last had nothing to open or to wake.
struct Tally {
    since_ms: u64,
    opened: usize,
    woken: usize,
}

/// See the module's documentation.
pub struct Sweep {
    environment: Arc<Environment>,
    pace: Pace,
    handles: BTreeMap<GroupId, Arc<Handle>>,
    /// The replicas to visit before the pass goes on.
    due: BTreeSet<GroupId>,
    /// The group from which the pass goes on, and how many it has yet to visit.
    pass: (GroupId, usize),
    /// The dormant replicas whose consumers hold messages. They do not wait for a pass.
    holding: BTreeSet<GroupId>,
    unopened: BTreeSet<GroupId>,
    chores: Schedule<Urgency>,
    deadlines: Schedule<u64>,
    comparisons: BTreeMap<NodeId, Comparison>,
    /// The woken replicas that are at work, each with the time of its waking.
    busy: Vec<(Arc<Handle>, u64)>,
    stepped_ms: u64,
    tally: Option<Tally>,
    has_logged: bool,
}

/// Groups in the order of their keys.
struct Schedule<K> {
    order: BTreeSet<(K, GroupId)>,
    keys: FxHashMap<GroupId, K>,
}

impl<K: Copy + Ord> Schedule<K> {
    fn new() -> Self {
        Self {
            order: BTreeSet::new(),
            keys: FxHashMap::default(),
        }
    }

    fn set(&mut self, group: GroupId, key: Option<K>) {
        if let Some(before) = self.keys.remove(&group) {
            self.order.remove(&(before, group));
        }
        self.keys.extend(key.map(|key| (group, key)));
        self.order.extend(key.map(|key| (key, group)));
    }

    fn first(&self) -> Option<(K, GroupId)> {
        self.order.first().copied()
    }
}

/// Tells the sweep of what the running actors are told.
#[derive(Debug)]
struct Listener(MailboxRef<SweepEvent>);

impl Mailbox<Inbound> for Listener {
    fn offer(&self, message: Inbound) -> Result<(), Refused> {
        self.force_send(message);
        Ok(())
    }

    fn force_send(&self, message: Inbound) {
        if !matches!(message, Inbound::PeerLinkWritable(_)) {
            self.0.force_send(SweepEvent::NodesChanged);
        }
    }
}

impl Sweep {
    pub fn new(environment: Arc<Environment>, pace: Pace) -> Self {
        environment
            .directory
            .running()
            .enter(LISTENER, Arc::new(Listener(environment.sweep.clone())));
        Self {
            environment,
            pace,
            handles: BTreeMap::new(),
            due: BTreeSet::new(),
            pass: (0, 0),
            holding: BTreeSet::new(),
            unopened: BTreeSet::new(),
            chores: Schedule::new(),
            deadlines: Schedule::new(),
            comparisons: BTreeMap::new(),
            busy: Vec::new(),
            stepped_ms: 0,
            tally: None,
            has_logged: false,
        }
    }

    /// The handles of this node's replicas, as far as the sweep has heard of them.
    pub fn handles(&self) -> impl Iterator<Item = &Arc<Handle>> {
        self.handles.values()
    }

    pub fn handle(&mut self, event: SweepEvent, now_ms: u64) {
        let environment = self.environment.clone();
        match event {
            SweepEvent::Look(handle) => {
                let group = handle.group();
                // A replica that was removed must not replace the next one of its group.
                if !handle.is_gone()
                    && self.handles.insert(group, handle).is_none()
                    && self.pass.1 > 0
                {
                    self.pass.1 += 1;
                }
                self.due.insert(group);
            }
            SweepEvent::NodesChanged => {
                self.pass.1 = self.handles.len();
                self.due.extend(&self.holding);
                self.comparisons
                    .values_mut()
                    .for_each(|comparison| (comparison.retry_ms, comparison.pause_ms) = (0, 0));
            }
            SweepEvent::Digests {
                from,
                changes_seen,
                digests,
            } => {
                let facts = Facts::new(&environment, now_ms);
                // They may be from an earlier incarnation. The change has begun another comparison.
                if !facts.changes.has_changed(from, changes_seen) {
                    self.compare(from, digests, &facts);
                }
            }
            SweepEvent::Describe {
                handle,
                in_detail,
                answer,
            } => {
                handle.describe(
                    &environment,
                    in_detail,
                    answer,
                    &Facts::new(&environment, now_ms),
                );
            }
        }
    }

    fn compare(
        &mut self,
        from: NodeId,
        Digests { digests, is_answer }: Digests,
        facts: &Facts<'_>,
    ) {
        let mut answers = Vec::new();
        for digest in digests {
            if let Some(handle) = self.handles.get(&digest.group) {
                answers.extend(handle.compare(
                    (self.environment.io.node, from),
                    digest,
                    is_answer,
                    facts,
                ));
                self.due.insert(digest.group);
            }
        }
        if !is_answer && !answers.is_empty() {
            self.environment.directory.tell(
                from,
                Kind::Digests(Digests {
                    digests: answers,
                    is_answer: true,
                }),
            );
        }
    }

    /// Whether a step has something to do, however much time passes.
    fn has_work(&self) -> bool {
        self.pass.1 > 0
            || !(self.due.is_empty() && self.unopened.is_empty() && self.chores.order.is_empty())
            || self
                .comparisons
                .values()
                .any(|comparison| !comparison.unsent.is_empty())
    }

    /// Whether all replicas are opened, compared and woken as far as they need to be.
    pub fn is_done(&self) -> bool {
        !self.has_work()
            && self
                .comparisons
                .values()
                .all(|comparison| comparison.unanswered.is_empty())
    }

    /// When to call [`Sweep::step`].
    pub fn next_step_ms(&self, now_ms: u64) -> Option<u64> {
        let waiting = self
            .comparisons
            .values()
            .filter(|comparison| !comparison.unanswered.is_empty());
        let retries = waiting.map(|comparison| comparison.retry_ms);
        let due_ms = retries
            .chain(self.deadlines.first().map(|(at_ms, _)| at_ms))
            .chain(self.has_work().then_some(0))
            .min()?;
        // The clock may have been set back.
        Some(due_ms.max(self.stepped_ms.min(now_ms) + self.pace.step_ms))
    }

    /// Does a bounded part of the work. `now_ms` is read at the start, and again at the end.
    pub fn step(&mut self, now_ms: impl Fn() -> u64) {
        let environment = self.environment.clone();
        let facts = Facts::new(&environment, now_ms());
        for _ in 0..self.pace.openings {
            let Some(group) = self.unopened.pop_first() else {
                break;
            };
            self.handles[&group].load(&environment, &facts);
            self.tally(facts.now_ms).opened += 1;
            self.visit(group, &facts);
        }
        for _ in 0..self.pace.visits {
            let Some(group) = self.next_to_visit(facts.now_ms) else {
                break;
            };
            self.visit(group, &facts);
        }
        self.send_digests(facts.now_ms);
        self.wake(&facts);
        self.report(facts.now_ms);
        self.stepped_ms = now_ms();
    }

    fn next_to_visit(&mut self, now_ms: u64) -> Option<GroupId> {
        if let Some((_, group)) = self.deadlines.first().filter(|(at_ms, _)| *at_ms <= now_ms) {
            return Some(group);
        }
        self.due.pop_first().or_else(|| {
            self.pass.1 = self.pass.1.checked_sub(1)?;
            // A pass wraps around, so that one change after another does not keep it from the last
            // replicas.
            let (group, _) = self
                .handles
                .range(self.pass.0..)
                .next()
                .or_else(|| self.handles.first_key_value())?;
            self.pass.0 = group + 1;
            Some(*group)
        })
    }

    /// Finds out what a replica needs, and returns its chore.
    fn visit(&mut self, group: GroupId, facts: &Facts<'_>) -> Option<Urgency> {
        let found = self.handles.get(&group)?.visit(&self.environment, facts);
        let keep = |set: &mut BTreeSet<GroupId>, is_in| {
            if is_in {
                set.insert(group)
            } else {
                set.remove(&group)
            }
        };
        keep(&mut self.unopened, matches!(found, Found::Unopened));
        let (chore, record) = match found {
            Found::Asleep { chore, record } => (chore, record),
            Found::Gone => {
                self.handles.remove(&group);
                (None, None)
            }
            Found::Awake | Found::Unopened => (None, None),
        };
        self.chores.set(group, chore);
        keep(
            &mut self.holding,
            record.as_ref().is_some_and(|record| record.has_unacked()),
        );
        self.deadlines.set(
            group,
            record.as_ref().and_then(|record| record.deadline_ms(facts)),
        );
        let doubted = Vec::from_iter(record.iter().flat_map(|record| record.doubted(facts)));
        doubted
            .iter()
            .for_each(|peer| _ = self.comparisons.entry(*peer).or_default());
        for (peer, comparison) in &mut self.comparisons {
            let is_doubted = doubted.contains(peer);
            if !(is_doubted && comparison.unanswered.contains(&group)) {
                comparison.unanswered.remove(&group);
                keep(&mut comparison.unsent, is_doubted);
            }
        }
        chore
    }

    fn send_digests(&mut self, now_ms: u64) {
        let Environment { directory, io, .. } = &*self.environment;
        for (peer, comparison) in &mut self.comparisons {
            let is_due = now_ms >= comparison.retry_ms || comparison.retry_ms > now_ms + RETRY_MS.1;
            if comparison.unanswered.is_empty() && comparison.unsent.is_empty() {
                comparison.pause_ms = 0;
            } else if is_due || comparison.unanswered.is_empty() {
                comparison.pause_ms = (2 * comparison.pause_ms).clamp(RETRY_MS.0, RETRY_MS.1);
                comparison.retry_ms = now_ms + comparison.pause_ms;
                comparison.unsent.append(&mut comparison.unanswered);
            }
            let groups = (0..self.pace.digests).map_while(|_| comparison.unsent.pop_first());
            let digests = Vec::from_iter(
                groups.filter_map(|group| self.handles[&group].digest_for(*peer, io.node)),
            );
            comparison
                .unanswered
                .extend(digests.iter().map(|digest| digest.group));
            if !digests.is_empty() {
                directory.tell(
                    *peer,
                    Kind::Digests(Digests {
                        digests,
                        is_answer: false,
                    }),
                );
            }
        }
    }

    fn wake(&mut self, facts: &Facts<'_>) {
        self.busy.retain(|(handle, since_ms)| {
            handle.is_busy() && facts.now_ms.abs_diff(*since_ms) < BUSY_MS_MAX
        });
        let mut left = self
            .pace
            .wake_ups
            .min(self.pace.busy_max.saturating_sub(self.busy.len()));
        for _ in 0..self.pace.visits {
            let Some((_, group)) = self.chores.first().filter(|_| left > 0) else {
                break;
            };
            if self.visit(group, facts).is_some() {
                let handle = self.handles[&group].clone();
                handle.wake(&self.environment);
                self.busy.push((handle, facts.now_ms));
                self.tally(facts.now_ms).woken += 1;
                self.visit(group, facts);
                left -= 1;
            }
        }
    }

    fn tally(&mut self, now_ms: u64) -> &mut Tally {
        self.tally.get_or_insert(Tally {
            since_ms: now_ms,
            opened: 0,
            woken: 0,
        })
    }

    fn report(&mut self, now_ms: u64) {
        let comparing = self
            .comparisons
            .values()
            .map(|comparison| comparison.unsent.len() + comparison.unanswered.len());
        let steps = [
            ("open", self.unopened.len()),
            ("compare", comparing.sum()),
            ("wake", self.chores.order.len()),
        ];
        for (step, len) in steps {
            METRICS
                .sweep_backlog
                .with_label_values(&[step])
                .set(len as i64);
        }
        METRICS.queue_replicas.set(self.handles.len() as i64);
        let is_over = !self.has_work();
        // A few replicas at a time are ordinary life, and so is opening new queues.
        if let Some(Tally {
            since_ms,
            opened,
            woken,
        }) = self.tally.take_if(|_| is_over)
            && opened + woken > 4 * self.pace.busy_max
            && (woken > 0 || !std::mem::replace(&mut self.has_logged, true))
        {
            let seconds = now_ms.saturating_sub(since_ms).div_ceil(1_000);
            tracing::info!(
                opened,
                woken,
                seconds,
                "the sweep has reached all dormant replicas"
            );
        }
    }
}

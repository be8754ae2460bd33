//! A run of the [feature workload](crate::features), under random faults or in ordinary life:
//! leaders move, and nodes drain and restart one at a time.

use warren_cluster::{NodeId, version};
use warren_machines::base::InternalLimits;
use warren_machines::metadata::{ApplyTo, Change, SetPolicy};

use super::{DRAIN_MS, Summary, World};
use crate::checker::Violation;
use crate::client::{Purpose, Role};
use crate::features::{QueuePlan, queue_name};
use crate::ledger::Ledger;
use crate::mutation::Mutation;
use crate::options::{Faults, Mix, Options};
use crate::random::Random;

/// The options for the feature workload under random faults.
pub(super) fn draw_options(seed: u64, random: &mut Random) -> Options {
    let mut options = Options::draw(seed, None);
    options.features = QueuePlan::draw_all(random);
    let newer = &mut Random::new(seed, 72);
    options
        .features
        .iter_mut()
        .for_each(|plan| plan.draw_newer(newer));
    let fairness = &mut Random::new(seed, 173);
    for plan in &mut options.features {
        plan.draw_fairness(fairness);
    }
    let rates = &mut Random::new(seed, 172);
    for plan in &mut options.features {
        plan.draw_rates(rates);
    }
    (
        options.queues,
        options.publishers,
        options.consumers,
        options.getters,
    ) = Default::default();
    (options.stream, options.amqp10, options.subscribers) = Default::default();
    // A forced recovery would excuse every message.
    (options.recovers, options.shrinks, options.foreign_seed) = Default::default();
    options.joins = false;
    options.forgets = false;
    options.faulty_ms = u32::MAX.into();
    options.body_max = options.body_max.min(300);
    options.mix = Mix {
        requeue: random.below(20),
        reject: random.below(30),
        discard: random.below(50),
    };
    let mut shrink = |bound, small: [u32; 2]| *random.pick(&[bound, small[0], small[1]]);
    options.bounds = InternalLimits {
        stream_names_max: InternalLimits::DEFAULT.stream_names_max,
        // The workload's messages have up to eight keys.
        rate_counted_keys_max: 6,
        expiries_per_entry_max: shrink(options.bounds.expiries_per_entry_max as u32, [2, 10])
            as usize,
        dead_letter_throttle_threshold: shrink(
            options.bounds.dead_letter_throttle_threshold,
            [2, 10],
        ),
        pending_dead_letters_max: shrink(options.bounds.pending_dead_letters_max, [15, 50]),
        dead_letters_in_flight_max: shrink(options.bounds.dead_letters_in_flight_max, [3, 16]),
        dead_letter_bytes_in_flight_max: shrink(
            options.bounds.dead_letter_bytes_in_flight_max,
            [1_000, 5_000],
        ),
    };
    options
}

/// Takes all faults out of the options, and lets leaders move instead.
pub(super) fn make_ordinary(options: &mut Options) {
    options.is_ordinary = true;
    // The short timeout is for reaching faults. It is shorter than a lease, so a node that lags
    // would lose its clients.
    options.down_after_ticks = 600;
    options.faults = Faults {
        moves: 60,
        ..Faults::default()
    };
    options.panics = 0;
    options.loses_node = false;
    options.workers = Default::default();
    options.skew_ms = 0;
}

pub(super) fn run(
    seed: u64,
    mutation: Option<Mutation>,
    verbose: bool,
) -> Result<Summary, Violation> {
    let random = &mut Random::new(seed, 71);
    let mut options = draw_options(seed, random);
    if random.below(3) == 0 {
        make_ordinary(&mut options);
    }
    let clock_error_ms = if options.faults.clock_jumps > 0 {
        u32::MAX.into()
    } else {
        2 * options.skew_ms + 1
    };
    let mut world = World::with_options(options, seed, mutation, verbose);
    world.say(|| format!("{:#?}", world.options));
    world.checker.ledger = Ledger::new(world.options.features.clone(), clock_error_ms);
    world.declare_features()?;
    world.operate_features(random)?;
    world.drain_features()
}

impl World {
    pub(super) fn declare_features(&mut self) -> Result<(), Violation> {
        let plans = self.options.features.clone();
        self.calm_until_us = u64::MAX;
        // Envelopes are not lost either.
        let faults = std::mem::take(&mut self.options.faults);
        self.wait_until("the nodes are ready", |world| {
            world.ready_nodes().len() == world.nodes.len()
        })?;
        if plans.iter().any(QueuePlan::needs_switch) {
            self.change(
                NodeId(1),
                Change::RaiseVersion {
                    version: version::LATEST,
                },
            )?;
        }
        for (at, _) in plans
            .iter()
            .enumerate()
            .filter(|(_, plan)| plan.settings.len() > 1)
        {
            self.change(NodeId(1), self.policy(at, 0))?;
        }
        self.seat(Purpose::Feature(Role::Manage), false);
        self.wait_until("the queues are declared", |world| {
            world.seats[0].client.is_served()
        })?;
        let workers = plans
            .iter()
            .enumerate()
            .flat_map(|(at, plan)| (0..plan.consumers).map(move |_| Role::Work(at)));
        for role in workers.chain([Role::Audit, Role::Publish, Role::Publish]) {
            self.seat(Purpose::Feature(role), false);
        }
        self.calm_until_us = 0;
        self.options.faults = faults;
        Ok(())
    }

    /// The change that gives a queue the settings with that index.
    fn policy(&self, queue: usize, settings: usize) -> Change {
        let vhost = "/".into();
        let name = queue_name(queue);
        let operator = false;
        let definition = self.options.features[queue].settings[settings].definition();
        if definition.is_empty() {
            return Change::ClearPolicy {
                vhost,
                name,
                operator,
            };
        }
        let definition = definition
            .into_iter()
            .map(|(key, value)| (key.to_owned(), value))
            .collect();
        let pattern = format!("^{name}$");
        Change::SetPolicy(SetPolicy {
            vhost,
            name,
            operator,
            pattern,
            apply_to: ApplyTo::All,
            priority: 0,
            definition,
        })
    }

    fn operate_features(&mut self, random: &mut Random) -> Result<(), Violation> {
        let until_ms = self.now_ms() + random.from(3_000, 12_000);
        while self.now_ms() < until_ms {
            self.pass(*random.pick(&[2, 20, 300, 1_000]))?;
            let node = *random.pick(&self.members);
            let queue = random.below(self.options.features.len() as u64) as usize;
            let choices = self.options.features[queue].settings.len() as u64;
            if choices > 1 {
                let settings = random.below(choices) as usize;
                self.say(|| format!("queue {queue} gets its policy {settings}"));
                self.ask(node, self.policy(queue, settings));
            }
            if self.options.is_ordinary
                && random.below(10) == 0
                && self.ready_nodes().len() == self.nodes.len()
            {
                self.restart_in_order(node)?;
            }
        }
        Ok(())
    }

    fn restart_in_order(&mut self, node: NodeId) -> Result<(), Violation> {
        self.change(
            node,
            Change::DrainNode {
                node,
                draining: true,
            },
        )?;
        self.pass(500)?;
        self.crash(node, true);
        Ok(())
    }

    pub(super) fn drain_features(&mut self) -> Result<Summary, Violation> {
        self.options.faulty_ms = self.now_ms();
        self.heal();
        // Queues without consumers stay full meanwhile. They must not hold up the audit queue.
        while let Err(text) = self.checker.ledger.check_audit() {
            self.pass(200)?;
            if self.now_ms() > self.options.faulty_ms + DRAIN_MS / 2 {
                return Err(Violation(text));
            }
        }
        let publisher = self.seats.len() as u64;
        self.seat(Purpose::Feature(Role::Publish), false);
        for queue in 0..self.options.features.len() {
            self.seat(Purpose::Feature(Role::Work(queue)), false);
            self.checker.owed.insert((publisher, queue));
        }
        self.seats
            .iter_mut()
            .for_each(|seat| seat.client.draining = true);
        self.run()?;
        self.summary.features = self.checker.ledger.end().map_err(Violation)?;
        Ok(self.summary)
    }

    pub(super) fn pass(&mut self, time_ms: u64) -> Result<(), Violation> {
        let until_ms = self.now_ms() + time_ms;
        while self.now_ms() < until_ms {
            self.advance()?;
        }
        Ok(())
    }
}

//! The [feature workload](crate::features) while nodes start with wrong clocks: two hours ahead,
//! two behind, or in 1970.
//!
//! One clock is wrong at a time. After an outage of all nodes, one with a right clock often returns
//! late, so that the other two lead without agreeing on the time. The ledger allows no message to
//! expire or to fall due before its real time.
//!
//! In a third of the runs all clocks are behind from the start instead, and are set right in a
//! rolling restart. In half of those, a cut link keeps the last node on the old time for a while.
//!
//! In half of all runs the nodes compare their clocks as seldom as real ones, and otherwise at every
//! tick.

use std::collections::BTreeMap;

use warren_cluster::group::ClockOffset;
use warren_cluster::{NodeId, version};
use warren_directory::clock::QUERY_INTERVAL_MS;
use warren_machines::metadata::Change;
use warren_proto::group::ClockOpinion;

use super::{Summary, World};
use crate::checker::Violation;
use crate::ids::{node_after, node_ids};
use crate::ledger::Ledger;
use crate::mutation::Mutation;
use crate::node::{ClockQuery, EPOCH_MS};
use crate::options::Faults;
use crate::random::Random;

const HOUR_MS: i64 = 3_600_000;
const WRONG_MS: [i64; 3] = [2 * HOUR_MS, -2 * HOUR_MS, -EPOCH_MS.cast_signed()];
/// A minute, two hours, and back to the first day of 1970.
const BEHIND_MS: [i64; 3] = [-60_000, -2 * HOUR_MS, HOUR_MS - EPOCH_MS.cast_signed()];
/// The clocks and the ledger count whole milliseconds.
const CLOCK_ERROR_MS: u64 = 1;
/// Each publisher sends this many messages shortly before a restart, and again shortly before the
/// last node returns.
const MESSAGES: u64 = 30;
/// How long that is before, in milliseconds. It is far less than the workload's longer delays and
/// times to live.
const LEAD_MS: u64 = 200;
/// For how long a cut link keeps a node from following a jump of the time, in milliseconds. The
/// longest outlasts the smallest jump.
const CUT_MS: [u64; 3] = [3_000, 25_000, 70_000];

pub(super) fn run(
    seed: u64,
    mutation: Option<Mutation>,
    verbose: bool,
) -> Result<Summary, Violation> {
    let random = &mut Random::new(seed, 73);
    let mut options = super::features::draw_options(seed, random);
    options.nodes = 3;
    options.compares_clocks = true;
    if mutation.is_none() && Random::new(seed, 79).below(2) == 0 {
        options.clock_query_interval_ms = QUERY_INTERVAL_MS;
    }
    options.faults = Faults {
        moves: 60,
        ..Faults::default()
    };
    options.messages = MESSAGES;
    options.skew_ms = 0;
    options.panics = 0;
    options.loses_node = false;
    options.founds_alone = false;
    let mut world = World::with_options(options, seed, mutation, verbose);
    world.say(|| format!("{:#?}", world.options));
    let is_behind = Random::new(seed, 74).below(3) == 0;
    if is_behind {
        let skew_ms = *random.pick(&BEHIND_MS);
        for node in world.nodes.values_mut() {
            node.skew_ms = skew_ms;
        }
    }
    world.checker.ledger = Ledger::new(world.options.features.clone(), CLOCK_ERROR_MS);
    world.declare_features()?;
    world.change(
        NodeId(1),
        Change::RaiseVersion {
            version: version::LATEST,
        },
    )?;
    let has_switched = |world: &World| {
        world
            .ready_nodes()
            .into_iter()
            .all(|node| world.catalog_of(node).format_version() >= version::LATEST)
    };
    world.wait_until("all nodes have switched", has_switched)?;
    if is_behind {
        let cuts = &mut Random::new(seed, 75);
        let cut_ms = (cuts.below(2) == 1).then(|| *cuts.pick(&CUT_MS));
        world.correct_all_clocks(random, cut_ms)?;
        return world.drain_features();
    }
    for _ in 0..random.from(1, 3) {
        world.options.messages += MESSAGES;
        world.pass(LEAD_MS)?;
        world.restart_with_wrong_clock(random)?;
    }
    world.drain_features()
}

impl World {
    fn restart_with_wrong_clock(&mut self, random: &mut Random) -> Result<(), Violation> {
        let wrong = NodeId(random.from(1, 3));
        let late = NodeId((wrong.get() + random.below(2)) % 3 + 1);
        let outage_ms = random.from(100, 5_000);
        let delay_ms = *random.pick(&[0, 4_000, 8_000]);
        let is_outage = random.below(4) > 0;
        self.say(|| format!("node {wrong} gets a wrong clock; outage: {is_outage}, node {late} is {delay_ms} ms late"));
        for id in node_ids(3) {
            if !is_outage && id != wrong && self.nodes[&id].skew_ms == 0 {
                continue;
            }
            self.crash(id, random.below(2) == 0);
            let node = self.nodes.get_mut(&id).expect("there are three nodes");
            node.skew_ms = if id == wrong {
                *random.pick(&WRONG_MS)
            } else {
                0
            };
            node.down_until_us =
                self.now_us + 1_000 * (outage_ms + if id == late { delay_ms } else { 0 });
        }
        self.pass((outage_ms + delay_ms).saturating_sub(LEAD_MS))?;
        self.options.messages += MESSAGES;
        self.wait_until("all nodes have the real time", |world| {
            node_ids(3).all(|id| world.has_real_time(id))
        })?;
        // New leaders must know the lag.
        self.crash(NodeId(random.from(1, 3)), true);
        self.wait_until("all nodes are back", |world| world.ready_nodes().len() == 3)
    }

    /// Restarts one node after the other with the right time, and then once more. With `cut_ms`,
    /// the third node does not hear the second one for that long, and is restarted before it does.
    fn correct_all_clocks(
        &mut self,
        random: &mut Random,
        cut_ms: Option<u64>,
    ) -> Result<(), Violation> {
        let first = random.below(3);
        for turn in 0..6 {
            let id = NodeId((first + turn) % 3 + 1);
            // Queues are idle when the second node returns and the time jumps, unless they get
            // messages just before.
            if turn == 0 || random.below(3) == 0 {
                self.options.messages += MESSAGES;
            }
            self.pass(LEAD_MS)?;
            self.crash(id, random.below(2) == 0);
            self.nodes
                .get_mut(&id)
                .expect("there are three nodes")
                .skew_ms = 0;
            if turn == 1
                && let Some(cut_ms) = cut_ms
            {
                let third = node_after(id, 3);
                let pairs = vec![(id, third), (third, id)];
                self.block_for(pairs, 1_000 * (cut_ms + 2 * LEAD_MS));
                self.pass(cut_ms)?;
                self.options.messages += MESSAGES;
                continue;
            }
            self.wait_until("all nodes are back", |world| world.ready_nodes().len() == 3)?;
        }
        self.wait_until("all nodes have the real time", |world| {
            node_ids(3).all(|id| world.has_real_time(id))
        })
    }

    fn has_real_time(&self, id: NodeId) -> bool {
        let node = &self.nodes[&id];
        node.process.as_ref().is_some_and(|process| {
            process.shared_clock().get() == ClockOffset::Agreed(-node.skew_ms)
        })
    }

    /// Stands in for a node's queries for the time of its peers, and for its file with the latest
    /// correction.
    pub(super) fn compare_clocks(&mut self, id: NodeId) {
        let node = &self.nodes[&id];
        let Some(process) = node
            .process
            .as_ref()
            .filter(|_| self.options.compares_clocks)
        else {
            return;
        };
        let misses_correction = self.mutation == Some(Mutation::MissesCorrection);
        let interval_us = 1_000 * self.options.clock_query_interval_ms;
        let mut queries = BTreeMap::new();
        for (peer, other) in &self.nodes {
            let Some(state) = process.liveness.state(*peer).filter(|state| state.is_up()) else {
                continue;
            };
            let Some(theirs) = other
                .process
                .as_ref()
                .filter(|it| it.incarnation == state.incarnation())
            else {
                continue;
            };

            // A peer that has just connected is asked at once.
            if let Some(last) = process.clock_queries.get(peer)
                && last.peer_incarnation == theirs.incarnation
                && self.now_us < last.asked_at_us + interval_us
            {
                queries.insert(*peer, *last);
                continue;
            }
            let query = ClockQuery {
                peer_incarnation: theirs.incarnation,
                asked_at_us: self.now_us,
            };
            queries.insert(*peer, query);

            let mut opinion = theirs.shared_clock().report_for_peers();
            if misses_correction {
                opinion = ClockOpinion::default();
            }
            let has_seen_jump = process.shared_clock().correction().by_ms > 0;
            if has_seen_jump && self.mutation == Some(Mutation::OverlooksOldTime) {
                opinion.agreed_offset_ms = None;
            }
            process.directory.record_peer_clock(
                *peer,
                other.skew_ms - node.skew_ms,
                opinion,
                node.wall_ms(self.now_us),
            );
        }

        let correction = process.shared_clock().correction();
        let node = self.nodes.get_mut(&id).expect("a node");
        node.process.as_mut().expect("it runs").clock_queries = queries;
        if !misses_correction {
            node.correction = correction;
        }
    }
}

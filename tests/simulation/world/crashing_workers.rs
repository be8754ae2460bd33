//! A run in which poison messages crash the workers of a quorum queue, while its leader moves.
//! Nothing else fails a delivery. So each poison must reach the delivery limit, and no other
//! message may.

use std::ops::Range;

use super::{Summary, World};
use crate::checker::Violation;
use crate::features::QueuePlan;
use crate::ledger::Ledger;
use crate::mutation::Mutation;
use crate::random::Random;

/// The seeds that run this scenario.
pub(crate) const SEEDS: Range<u64> = 940_000_000_000..950_000_000_000;

pub(super) fn run(
    seed: u64,
    mutation: Option<Mutation>,
    verbose: bool,
) -> Result<Summary, Violation> {
    let random = &mut Random::new(seed, 174);
    let mut options = super::features::draw_options(seed - SEEDS.start, random);
    options.features = vec![QueuePlan::draw_with_poisons(random)];
    super::features::make_ordinary(&mut options);

    let mut world = World::with_options(options, seed, mutation, verbose);
    world.say(|| format!("{:#?}", world.options));
    world.checker.ledger = Ledger::new(world.options.features.clone(), 1);
    world.declare_features()?;
    world.pass(random.from(3_000, 8_000))?;
    world.drain_features()
}

//! The whole cluster in one thread: the production cores on a simulated clock, network and disk,
//! everything from a seed. Checks safety under faults; then the faults heal, and all messages must
//! be consumed.
//!
//! ```sh
//! SIMULATION_SEEDS=5000 cargo test --workspace --test simulation -- seeds --nocapture   # 5,000 seeds
//! SIMULATION_SEED=17 cargo test --workspace --test simulation -- one_seed --nocapture   # one, verbose
//! SIMULATION_SCENARIOS=1 SIMULATION_SEEDS=500 ...     # every seed runs a scenario
//! SIMULATION_BACKUPS=1 SIMULATION_SEEDS=500 ...       # all seeds with random faults make backups
//! SIMULATION_BRIDGES=1 SIMULATION_SEEDS=500 ...       # every seed runs a bridge
//! SIMULATION_FEATURES=1 SIMULATION_SEEDS=500 ...      # every seed runs the feature workload
//! SIMULATION_LEASES=1 SIMULATION_SEEDS=500 ...        # every seed binds a queue while a node is away
//! SIMULATION_REDUNDANCY=1 SIMULATION_SEEDS=500 ...    # every seed grows a cluster, or cuts a node off
//! SIMULATION_DORMANCY=1 SIMULATION_SEEDS=500 ...      # every seed counts what idle queues cost a failover
//! SIMULATION_COUNTS=1 SIMULATION_SEEDS=500 ...        # every seed counts what a message costs
//! SIMULATION_MARKS=1 SIMULATION_SEEDS=500 ...         # prints the marks that each seed reaches
//! SIMULATION_DIGESTS=1 SIMULATION_SEEDS=500 ...       # prints a digest of each run, to compare two builds
//! SIMULATION_TRACE=info SIMULATION_SEED=17 ...        # with node logs
//! SIMULATION_MISTAKE=HidesLoss SIMULATION_SEED=17 ... # with a bug from `mutation.rs`
//! SIMULATION_MISTAKE=HidesLoss SIMULATION_SEEDS=9000 cargo test ... -- every_injected_bug --nocapture   # one bug
//! ```

#![expect(clippy::print_stdout, reason = "it says what it found")]

mod boxes;
mod checker;
mod client;
mod damage;
mod devices;
mod disk;
mod early;
mod events;
mod faults;
mod features;
mod ids;
mod interventions;
mod ledger;
mod logins;
mod marks;
mod migration;
mod mutation;
mod node;
mod operator;
mod options;
mod peer_links;
mod random;
mod rates;
mod rest;
mod routing;
mod summary;
mod turns;
mod volume;
mod wire;
mod world;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use checker::Violation;
use mutation::Mutation;
use summary::Summary;
use world::{Scenario, World};

/// The broker's allocator. With glibc's, a run spends an eighth of its time there.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// Enough seeds for every kind of fault to occur, and few enough for a run that somebody waits for.
const SEEDS_BY_DEFAULT: u64 = 200;
/// Number of seeds within which an injected bug must be caught.
const CAUGHT_WITHIN: u64 = 2_000;

fn number(variable: &str) -> Option<u64> {
    let text = std::env::var(variable).ok()?;
    Some(
        text.parse()
            .unwrap_or_else(|_| panic!("{variable} is not a number: {text}")),
    )
}

fn simulate(seed: u64, mutation: Option<Mutation>, verbose: bool) -> Result<Summary, Violation> {
    marks::begin();
    let run = || match Scenario::draw(seed, mutation) {
        Some(scenario) => scenario.run(seed, mutation, verbose),
        None => World::new(seed, mutation, verbose).run(),
    };
    catch_unwind(AssertUnwindSafe(run)).unwrap_or_else(|panic| {
        let text = panic
            .downcast_ref::<String>()
            .map(String::as_str)
            .or_else(|| panic.downcast_ref::<&str>().copied());
        Err(Violation(format!(
            "a panic: {}",
            text.unwrap_or("of an unknown kind")
        )))
    })
}

fn replay(seed: u64) -> String {
    format!(
        "SIMULATION_SEED={seed} cargo test --workspace --test simulation -- one_seed --nocapture"
    )
}

/// Runs seeds from `first` on, on every processor, until `count` are done or the time is over.
fn seeds(first: u64, count: u64, limit: Duration) -> (u64, Vec<(u64, Violation)>, Summary) {
    let begun = Instant::now();
    let next = AtomicU64::new(0);
    let done = AtomicU64::new(0);
    let found = Mutex::new((Vec::new(), Summary::default()));
    let workers = std::thread::available_parallelism().map_or(1, usize::from);
    std::thread::scope(|scope| {
        for _ in 0..workers {
            scope.spawn(|| {
                while begun.elapsed() < limit {
                    let seed = first + next.fetch_add(1, Ordering::Relaxed);
                    if seed >= first + count {
                        return;
                    }
                    let result = simulate(seed, None, false);
                    done.fetch_add(1, Ordering::Relaxed);
                    if number("SIMULATION_MARKS").is_some() {
                        for mark in marks::take().iter() {
                            println!("{seed} reaches: {mark}");
                        }
                    }
                    if number("SIMULATION_DIGESTS").is_some()
                        && let Ok(summary) = &result
                    {
                        println!("digest {seed} {} {:016x}", summary.events, summary.trace);
                    }
                    let mut found = found.lock().expect("no panic is let out");
                    match result {
                        Ok(summary) => found.1.include(&summary),
                        Err(violation) => {
                            println!("seed {seed}: {}\n  {}", violation.0, replay(seed));
                            found.0.push((seed, violation));
                        }
                    }
                }
            });
        }
    });
    let (mut violations, sum) = found.into_inner().expect("no panic is let out");
    violations.sort_by_key(|(seed, _)| *seed);
    (done.into_inner(), violations, sum)
}

/// The first seed, the number of seeds, and the time limit.
fn wanted_seeds() -> (u64, u64, Duration) {
    let first = number("SIMULATION_FIRST").unwrap_or(1);
    let (count, limit) = match (number("SIMULATION_SEEDS"), number("SIMULATION_S")) {
        (Some(count), limit_s) => (count, limit_s.map_or(Duration::MAX, Duration::from_secs)),
        (None, Some(limit_s)) => (u64::MAX / 2, Duration::from_secs(limit_s)),
        (None, None) => (SEEDS_BY_DEFAULT, Duration::MAX),
    };
    (first, count, limit)
}

#[test]
fn random_seeds_violate_no_invariant() {
    let (first, count, limit) = wanted_seeds();
    let begun = Instant::now();
    let (done, violations, sum) = seeds(first, count, limit);
    let seconds = begun.elapsed().as_secs_f64();
    println!(
        "{done} seeds from {first} on in {seconds:.1} s ({:.1}/s): {sum:?}",
        done as f64 / seconds
    );
    assert!(
        violations.is_empty(),
        "{} of {done} seeds found something; the first: seed {}: {}\n{}",
        violations.len(),
        violations[0].0,
        violations[0].1.0,
        replay(violations[0].0)
    );
    assert!(
        done > 0 && (sum.confirmed > 0 && sum.delivered > 0 || sum.bridge_starts > 0),
        "nothing happened"
    );
    let each = [
        sum.letters,
        sum.transfers,
        sum.drains,
        sum.successors,
        sum.early,
        sum.handovers,
        sum.reads,
        sum.lost_disks,
        sum.disk_reads,
        sum.repairs,
        sum.lost_entries,
        sum.catch_ups,
        sum.old_copies,
        sum.holes,
        sum.backups,
        sum.resumed_reads,
        sum.found_forgotten,
        sum.forgotten,
        sum.recoveries,
        sum.shrunk,
        sum.bridge_starts,
        sum.foreign_stores,
        sum.wake_ups,
    ];
    let is_partial = done < 100
        || [
            "SIMULATION_SCENARIOS",
            "SIMULATION_BRIDGES",
            "SIMULATION_FEATURES",
            "SIMULATION_LEASES",
            "SIMULATION_REDUNDANCY",
            "SIMULATION_DORMANCY",
            "SIMULATION_COUNTS",
        ]
        .into_iter()
        .any(|name| number(name).is_some());
    assert!(
        is_partial || !sum.features.contains(&0),
        "some exits were never taken: {sum:?}"
    );
    assert!(
        is_partial || !each.contains(&0),
        "half of it did not happen: {sum:?}"
    );
    // Few seeds have them. For short runs, one of those is a regression seed.
    assert!(
        is_partial || done < 2_000 || sum.panics > 0,
        "no replica has panicked: {sum:?}"
    );
    assert!(
        is_partial || done < 2_000 || sum.resumes > 0,
        "no cluster has started from copies: {sum:?}"
    );
    assert!(
        is_partial || sum.routing.is_complete(),
        "some routing rules were never checked: {sum:?}"
    );
    let least = number("SIMULATION_MIN").unwrap_or(1);
    assert!(done >= least, "only {done} seeds in time, not {least}");
}

/// Runs a fifth as many seeds, or for a fifth of the time.
#[test]
fn random_seeds_with_stomp_violate_no_invariant() {
    let (first, count, limit) = wanted_seeds();
    let (done, violations, sum) = seeds(
        client::stomp::FIRST_SEED + first,
        count.div_ceil(5),
        limit / 5,
    );
    println!(
        "with STOMP: {done} runs, {} receipts among {} confirms",
        sum.receipts, sum.confirmed
    );
    assert!(violations.is_empty(), "{violations:?}");
    assert!(sum.receipts > 0 && sum.delivered > 0, "nothing happened");
}

/// Runs a fifth as many seeds, or for a fifth of the time.
#[test]
fn random_seeds_with_the_stream_protocol_violate_no_invariant() {
    let (first, count, limit) = wanted_seeds();
    let (done, violations, sum) = seeds(
        client::stream::FIRST_SEED + first,
        count.div_ceil(5),
        limit / 5,
    );
    println!(
        "with the stream protocol: {done} runs, {} messages in chunks, {} steps down",
        sum.chunked, sum.stepped_down
    );
    assert!(violations.is_empty(), "{violations:?}");
    assert!(
        sum.chunked > 0 && (sum.stepped_down > 0 || done < 10),
        "nothing happened"
    );
}

/// Runs a fifth as many seeds, or for a fifth of the time.
#[test]
fn random_seeds_with_sick_disks_violate_no_invariant() {
    let (first, count, limit) = wanted_seeds();
    let (done, violations, sum) = seeds(
        world::sickness::SEEDS.start + first,
        count.div_ceil(5),
        limit / 5,
    );
    println!(
        "with sick disks: {done} runs, {} measured handovers",
        sum.sick_leaders
    );
    assert!(violations.is_empty(), "{violations:?}");
    assert!(sum.sick_leaders > 0 || done < 20, "nothing happened");
}

/// Runs a tenth as many seeds, or for a tenth of the time.
#[test]
fn random_seeds_with_wrong_clocks_violate_no_invariant() {
    let (first, count, limit) = wanted_seeds();
    let (done, violations, sum) = seeds(
        Scenario::FIRST_CLOCKS_SEED + first,
        count.div_ceil(10),
        limit / 10,
    );
    println!(
        "with wrong clocks: {done} runs, {} confirms, {} crashes",
        sum.confirmed, sum.crashes
    );
    assert!(violations.is_empty(), "{violations:?}");
    assert!(sum.confirmed > 0 && sum.delivered > 0, "nothing happened");
}

/// Runs a tenth as many seeds, or for a tenth of the time.
#[test]
fn random_seeds_with_login_backends_violate_no_invariant() {
    let (first, count, limit) = wanted_seeds();
    let (done, violations, sum) = seeds(logins::FIRST_SEED + first, count.div_ceil(10), limit / 10);
    println!(
        "with login backends: {done} runs, {} confirms, {} transfers",
        sum.confirmed, sum.transfers
    );
    assert!(violations.is_empty(), "{violations:?}");
    assert!(sum.confirmed > 0 && sum.delivered > 0, "nothing happened");
}

/// Runs a tenth as many seeds, or for a tenth of the time.
#[test]
fn random_seeds_with_finite_disks_violate_no_invariant() {
    let (first, count, limit) = wanted_seeds();
    let (done, violations, sum) = seeds(
        world::space::SEEDS.start + first,
        count.div_ceil(10),
        limit / 10,
    );
    println!(
        "with finite disks: {done} runs, {} returns, {} discarded logs",
        sum.catch_ups, sum.discarded_logs
    );
    assert!(violations.is_empty(), "{violations:?}");
    assert!(
        done < 20 || (sum.catch_ups > 0 && sum.discarded_logs > 0),
        "no node has lacked room for a snapshot"
    );
}

/// Runs a fifth as many seeds, or for a fifth of the time.
#[test]
fn random_seeds_with_gaps_in_stores_violate_no_invariant() {
    let (first, count, limit) = wanted_seeds();
    let (done, violations, sum) = seeds(
        world::gaps::SEEDS.start + first,
        count.div_ceil(5),
        limit / 5,
    );
    println!(
        "with gaps in stores: {done} runs, {} gaps, {} repairs",
        sum.gaps, sum.repairs
    );
    assert!(violations.is_empty(), "{violations:?}");
    assert!(done < 20 || sum.gaps > 0, "no store has lost a write");
}

/// Runs a tenth as many seeds, or for a fiftieth of the time.
#[test]
fn random_seeds_with_a_lost_declaration_violate_no_invariant() {
    let (first, count, limit) = wanted_seeds();
    let (done, violations, sum) = seeds(
        world::lost_declaration::SEEDS.start + first,
        count.div_ceil(10),
        limit / 50,
    );
    println!("with a lost declaration: {done} runs");
    assert!(violations.is_empty(), "{violations:?}");
    assert!(sum.gaps > 0, "no store has lost a write");
}

/// Runs a tenth as many seeds, or for a fiftieth of the time.
#[test]
fn random_seeds_with_lost_snapshots_violate_no_invariant() {
    let (first, count, limit) = wanted_seeds();
    let (done, violations, sum) = seeds(
        world::lost_snapshots::SEEDS.start + first,
        count.div_ceil(10),
        limit / 50,
    );
    println!(
        "with lost snapshots: {done} runs, {} salvages",
        sum.lost_entries
    );
    assert!(violations.is_empty(), "{violations:?}");
    assert!(sum.lost_entries > 0, "no queue was rebuilt");
}

/// Runs a tenth as many seeds, or for a fiftieth of the time.
#[test]
fn random_seeds_with_a_second_loss_violate_no_invariant() {
    let (first, count, limit) = wanted_seeds();
    let (done, violations, sum) = seeds(
        world::second_loss::SEEDS.start + first,
        count.div_ceil(10),
        limit / 50,
    );
    println!(
        "with a second loss: {done} runs, {} lost entries",
        sum.lost_entries
    );
    assert!(violations.is_empty(), "{violations:?}");
    assert!(sum.lost_entries > 0, "no entry was lost");
}

/// Runs a tenth as many seeds, or for a twentieth of the time.
#[test]
fn random_seeds_with_crashing_workers_violate_no_invariant() {
    let (first, count, limit) = wanted_seeds();
    let (done, violations, sum) = seeds(
        world::crashing_workers::SEEDS.start + first,
        count.div_ceil(10),
        limit / 20,
    );
    let poisons = sum.features[ledger::DEATHS_AT_DELIVERY_LIMIT];
    println!("with crashing workers: {done} runs, {poisons} poison messages");
    assert!(violations.is_empty(), "{violations:?}");
    assert!(poisons > 0, "no poison has reached its limit");
}

/// Runs a tenth as many seeds, or for a tenth of the time.
#[test]
fn random_seeds_with_an_operator_on_call_violate_no_invariant() {
    let (first, count, limit) = wanted_seeds();
    let (done, violations, sum) = seeds(
        world::interventions::SEEDS.start + first,
        count.div_ceil(10),
        limit / 10,
    );
    println!(
        "with an operator on call: {done} runs, {} pauses, {} moved messages",
        sum.pauses, sum.moves
    );
    assert!(violations.is_empty(), "{violations:?}");
    assert!(
        done < 10 || (sum.pauses > 0 && sum.moves > 0),
        "nothing happened"
    );
}

/// Runs a tenth as many seeds, or for a tenth of the time.
#[test]
fn random_seeds_with_stream_shovels_violate_no_invariant() {
    let (first, count, limit) = wanted_seeds();
    let (done, violations, sum) = seeds(
        world::bridges::streams::SEEDS.start + first,
        count.div_ceil(10),
        limit / 10,
    );
    println!(
        "with stream shovels: {done} runs, {} starts",
        sum.bridge_starts
    );
    assert!(violations.is_empty(), "{violations:?}");
    assert!(sum.bridge_starts > done, "no shovel has started again");
}

/// Runs a third as many seeds, or for a third of the time.
#[test]
fn random_seeds_with_devices_violate_no_invariant() {
    let (first, count, limit) = wanted_seeds();
    let (mut done, mut violations, mut sum) =
        seeds(devices::FIRST_SEED + first, count.div_ceil(3), limit / 3);
    // Few runs check the rarest promise, and which ones do changes with the broker.
    while (60..CAUGHT_WITHIN).contains(&done) && !sum.devices.is_complete() {
        let (more, found, of_them) = seeds(devices::FIRST_SEED + first + done, 10, Duration::MAX);
        done += more;
        violations.extend(found);
        sum.include(&of_them);
    }
    println!(
        "with devices: {done} runs, {} events, {:?}",
        sum.events, sum.devices
    );
    assert!(
        violations.is_empty(),
        "{} of {done} seeds found something: {:?}",
        violations.len(),
        violations[0]
    );
    assert!(
        done < 60 || sum.devices.is_complete(),
        "some promises to devices were never checked: {:?}",
        sum.devices
    );
}

/// Runs `SIMULATION_SEED` verbosely, or the first seed quietly if it is unset.
#[test]
fn one_seed() {
    let wanted = number("SIMULATION_SEED");
    let seed = wanted.unwrap_or(1);
    if wanted.is_some() && Scenario::draw(seed, mistake()).is_none() {
        println!("{:#?}", options::Options::draw(seed, mistake()));
    }

    let result = simulate(seed, mistake(), wanted.is_some());
    assert!(result.is_ok(), "{result:?}");
}

/// A seed's run changes with the broker. If it no longer takes its branch, the next seed that does
/// so stands in.
#[test]
fn regression_seeds_reach_their_branches() {
    for &(mark, first) in marks::REGRESSIONS {
        let found = (first..first + CAUGHT_WITHIN).find(|seed| {
            let result = simulate(*seed, None, false);
            assert!(result.is_ok(), "seed {seed}: {result:?}\n{}", replay(*seed));
            marks::take()
                .iter()
                .any(|reached| reached.starts_with(mark))
        });
        println!(
            "{mark}: reached by seed {}",
            found.unwrap_or_else(|| panic!("no seed reaches: {mark}"))
        );
    }
}

#[test]
fn a_seed_gives_the_same_run_every_time() {
    for seed in (1..=5).chain([devices::FIRST_SEED + 1]) {
        let first = simulate(seed, None, false);
        assert_eq!(first, simulate(seed, None, false), "seed {seed}");
    }
}

#[test]
fn every_injected_bug_is_caught() {
    let within = number("SIMULATION_SEEDS").unwrap_or(CAUGHT_WITHIN);
    let only = mistake();
    let mut missed = Vec::new();
    for mutation in mutation::ALL {
        if only.is_some_and(|only| only != mutation) {
            continue;
        }
        match caught_by(mutation, within) {
            Some((seed, violation)) => {
                println!("{mutation:?}: caught by seed {seed}: {}", violation.0)
            }
            None => missed.push(mutation),
        }
    }
    assert!(
        missed.is_empty(),
        "not caught within {within} seeds: {missed:?}"
    );
}

/// Finds the first seed that catches the mutation, running one seed per processor at a time.
fn caught_by(mutation: Mutation, within: u64) -> Option<(u64, Violation)> {
    let workers = std::thread::available_parallelism().map_or(1, usize::from) as u64;
    let mut first = mutation.first_seed();
    while first < mutation.first_seed() + within {
        let violations: Vec<_> = std::thread::scope(|scope| {
            let begun: Vec<_> = (first..first + workers)
                .map(|seed| {
                    (
                        seed,
                        scope.spawn(move || simulate(seed, Some(mutation), false).err()),
                    )
                })
                .collect();
            let ended = begun.into_iter();
            ended
                .map(|(seed, run)| (seed, run.join().expect("no panic is let out")))
                .collect()
        });
        let found = violations
            .into_iter()
            .find_map(|(seed, found)| Some((seed, found?)));
        if found.is_some() {
            return found;
        }
        first += workers;
    }
    None
}

/// The mutation named by `SIMULATION_MISTAKE`.
fn mistake() -> Option<Mutation> {
    let name = std::env::var("SIMULATION_MISTAKE").ok()?;
    let known = mutation::ALL
        .into_iter()
        .find(|known| format!("{known:?}") == name);
    Some(known.unwrap_or_else(|| {
        panic!(
            "SIMULATION_MISTAKE names none of {:?}: {name}",
            mutation::ALL
        )
    }))
}

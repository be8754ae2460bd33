//! Which workers and messages the machine offers to the diagnosis. Each entry takes a second.

use super::*;

/// A machine after these lines of a script.
fn after(lines: &[&str]) -> Script<QueueMachine> {
    let mut script = Script::new();
    run(&mut script, lines);
    script
}

fn run(script: &mut Script<QueueMachine>, lines: &[&str]) {
    for line in lines {
        script.perform(line);
    }
}

fn silent_count(script: &Script<QueueMachine>) -> usize {
    script.machine.silent_workers(usize::MAX).len()
}

#[test]
fn a_silent_worker_may_hang_only_if_it_is_full_or_overtaken() {
    // Session a gets message 1. Session b has the higher priority, so it gets all later ones.
    for (consumer, alone, overtaken) in [
        ("prefetch=1", 1, 1),
        ("prefetch=250", 0, 1),
        ("allowance=5", 0, 0),
        ("allowance=1", 0, 1),
    ] {
        let mut script = after(&[&format!("a attach 1 {consumer}"), "c publish 1"]);
        assert_eq!(silent_count(&script), alone, "{consumer}");

        run(
            &mut script,
            &["b attach 1 priority=1", "c publish 20", "b ack 2-21"],
        );
        assert_eq!(silent_count(&script), overtaken, "{consumer}");
    }
}

#[test]
fn a_job_lasts_from_one_settlement_to_the_next_whatever_is_prefetched() {
    let mut script = after(&["c publish 300", "a attach 1 prefetch=250"]);
    for number in 1..=5 {
        run(&mut script, &["wait 11000", &format!("a ack {number}")]);
    }

    let progress = script.machine.progress();
    assert_eq!(progress.longest_job_ms, 12_000);
    assert_eq!(progress.finished_count, 5);
    assert_eq!(progress.oldest_held_at_ms, Some(2_000));
    assert_eq!(progress.worker_silent_since_ms, Some(62_000));
    assert_eq!(progress.last_finished_at_ms, Some(62_000));
}

#[test]
fn the_oldest_delivery_is_found_behind_redeliveries_and_in_any_priority() {
    let mut script = after(&[
        "new max-priority=9",
        "c publish 1 priority=9",
        "a get",
        "c publish 2",
        "b attach 1",
        "b release 1",
    ]);
    assert_eq!(script.machine.progress().oldest_held_at_ms, Some(2_000));
    assert_eq!(script.machine.silent_workers(1)[0].tag, None);

    run(&mut script, &["b attach 2 priority=-1", "down a closed"]);
    assert_eq!(script.machine.progress().oldest_held_at_ms, Some(4_000));
}

#[test]
fn a_message_loops_until_it_leaves() {
    for outcome in ["release", "reject"] {
        let mut script = after(&["c publish 20", "a attach 1 prefetch=2"]);
        for healthy in 2..=11 {
            assert_eq!(script.machine.progress().looping, None);
            run(&mut script, &[&format!("a {outcome} 1; ack {healthy}")]);
        }

        let looping = script.machine.progress().looping.expect("it loops");
        assert_eq!((looping.number.get(), looping.delivery_count), (1, 10));
        run(&mut script, &["a discard 1"]);
        assert_eq!(script.machine.progress().looping, None);
    }
}

#[test]
fn prefetched_messages_of_workers_that_restart_loop_only_if_nothing_is_finished() {
    for (finishes, loops) in [(true, false), (false, true)] {
        let mut script = after(&["c publish 50"]);
        for round in 1..=12 {
            run(&mut script, &[&format!("a attach {round}")]);
            if finishes {
                run(&mut script, &[&format!("a ack {round}")]);
            }
            run(&mut script, &[&format!("a cancel {round} requeue")]);
        }
        assert_eq!(script.machine.progress().looping.is_some(), loops);
    }
}

#[test]
fn delayed_retries_up_to_a_delivery_limit_are_no_loop() {
    let mut script = after(&[
        "new quorum limit=20 retry=1 retry-failed",
        "c publish 1",
        "a attach 1",
    ]);
    for _ in 0..15 {
        run(&mut script, &["a reject 1", "tick"]);
    }
    assert_eq!(script.machine.stats().totals.requeued, 15);
    assert_eq!(script.machine.progress().looping, None);
}

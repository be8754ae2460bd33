//! A member whose disk hangs, without an owner that transfers its leadership.

use super::*;

/// A group that is at rest, and its leader.
fn at_rest(seed: u64) -> (World, NodeId) {
    let mut world = World::new(seed);
    world.heal();
    let leader = world.leader();
    assert!(world.propose(2));
    pass(&mut world, None, 5);
    (world, leader)
}

fn tell_sick(world: &mut World, sick: &[NodeId]) {
    for node in NODES {
        world.event(node, Event::SickNodes(sick.to_vec()));
    }
}

/// Delivers all messages and completes all writes, but for those of the node whose disk is `hung`.
fn settle(world: &mut World, hung: Option<NodeId>) {
    loop {
        for node in NODES {
            while Some(node) != hung && !world.replicas[&node].writes.is_empty() {
                world.write(node);
            }
        }
        if world.packets.is_empty() {
            return;
        }
        world.receive(0);
    }
}

/// Gives so many ticks to the replicas that ask for them.
fn pass(world: &mut World, hung: Option<NodeId>, ticks: u32) {
    for _ in 0..ticks {
        for node in NODES {
            if world.replicas[&node]
                .core
                .as_ref()
                .is_some_and(GroupCore::needs_ticks)
            {
                world.event(node, Event::Tick);
            }
        }
        settle(world, hung);
    }
}

#[test]
fn a_hung_leader_steps_down_without_a_write_and_the_others_go_on() {
    for seed in 1..20 {
        let (mut world, sick) = at_rest(seed);
        assert!(world.propose(4));
        settle(&mut world, Some(sick));
        assert!(
            !world.confirmed.contains(&4),
            "a leader confirms only what it has synced"
        );

        tell_sick(&mut world, &[sick]);
        pass(&mut world, Some(sick), 15);
        assert_ne!(world.leader(), sick, "seed {seed}");
        assert!(world.propose(6));
        settle(&mut world, Some(sick));
        assert!(world.confirmed.contains(&6));

        tell_sick(&mut world, &[]);
        pass(&mut world, None, 10);
        assert_eq!(world.core(sick).machine().payloads, [2, 4, 6]);
    }
}

#[test]
fn a_sick_leader_stays_if_the_others_could_not_elect_a_healthy_one() {
    let (mut world, sick) = at_rest(1);
    let term = world.core(sick).status().term;
    tell_sick(&mut world, &NODES);
    pass(&mut world, None, 100);

    let absent = NodeId(sick.get() % 3 + 1);
    world.crash(absent);
    for node in NODES {
        world.event(node, Event::PeerDown(absent));
    }
    tell_sick(&mut world, &[sick]);
    pass(&mut world, None, 100);
    assert_eq!(
        (world.leader(), world.core(sick).status().term),
        (sick, term)
    );
}

#[test]
fn a_sick_replica_is_elected_if_no_other_can_be() {
    let (mut world, leader) = at_rest(1);
    let sick = NodeId(leader.get() % 3 + 1);
    let behind = NodeId(sick.get() % 3 + 1);
    assert!(world.propose(4));
    world.settle_but(behind);
    tell_sick(&mut world, &[sick]);

    // Nobody is told of this crash, so the sick replica first waits for the other two.
    world.crash(leader);
    world.event(behind, Event::PeerDown(leader));
    pass(&mut world, None, 100);
    assert_eq!(world.core(behind).machine().payloads, [2, 4]);
}

#[test]
fn a_hung_follower_keeps_no_leader_busy_and_its_waiting_answers_are_bounded() {
    let (mut world, leader) = at_rest(1);
    let sick = NodeId(leader.get() % 3 + 1);
    tell_sick(&mut world, &[sick]);
    for value in 2..1_000 {
        assert!(world.propose(4 * value));
        pass(&mut world, Some(sick), 2);
    }

    pass(&mut world, Some(sick), 5);
    assert!(!world.core(leader).needs_ticks());
    let waiting = world.core(sick).messages_awaiting_write.len();
    assert!(waiting <= options().appends_in_flight_max + 1, "{waiting}");

    tell_sick(&mut world, &[]);
    pass(&mut world, None, 50);
    assert!(world.agreed());
}

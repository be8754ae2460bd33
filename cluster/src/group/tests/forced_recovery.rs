//! Tests of forced recovery.

use super::*;
use crate::group::forced_recovery;
use crate::version::FormatVersions;

const ERA: u64 = 1 << 40;

/// Whether this node has applied all of these values.
fn holds(world: &World, node: NodeId, values: &[u64]) -> bool {
    let core = world.replicas[&node].core.as_ref().expect("it is open");
    values
        .iter()
        .all(|value| core.machine().payloads.contains(value))
}

fn led_with(values: &[u64]) -> World {
    let mut world = World::new(5);
    world.event(NodeId(1), Event::Campaign);
    world.settle();
    for value in values {
        assert!(world.propose(*value));
        world.settle();
    }
    world
}

/// Crashes these nodes permanently and reports them as down to the others.
fn lose_for_good(world: &mut World, nodes: &[NodeId]) {
    for node in nodes {
        world.crash(*node);
    }
    world.nodes.retain(|node| !nodes.contains(node));
    for node in world.nodes.clone() {
        for gone in nodes {
            world.event(node, Event::PeerDown(*gone));
        }
    }
}

fn force_recovery_on(world: &mut World, nodes: &[NodeId]) {
    for node in nodes {
        let core = world
            .replicas
            .get_mut(node)
            .and_then(|replica| replica.core.as_mut());
        core.expect("it is open").force_recovery(nodes, ERA);
        world.poll(*node);
    }
}

#[test]
fn a_sole_survivor_keeps_its_log_and_stays_alone_after_a_restart() {
    let mut world = led_with(&[2, 4, 6]);
    lose_for_good(&mut world, &[NodeId(1), NodeId(3)]);
    for _ in 0..30 {
        world.event(NodeId(2), Event::Tick);
        world.settle();
    }
    assert_eq!(world.leaders(), 0, "without a majority nobody leads");
    force_recovery_on(&mut world, &[NodeId(2)]);
    for round in 0..2 {
        for _ in 0..30 {
            world.event(NodeId(2), Event::Tick);
            world.settle();
        }
        let core = world.replicas[&NodeId(2)]
            .core
            .as_ref()
            .expect("it is open");
        assert_eq!(
            (core.role(), core.voters(), core.recovery_epoch()),
            (Role::Leader, &[NodeId(2)][..], ERA)
        );
        assert!(holds(&world, NodeId(2), &[2, 4, 6]));
        assert!(world.propose(8 + round));
        world.settle();
        assert!(world.confirmed.contains(&(8 + round)));
        world.crash(NodeId(2));
        world.open(NodeId(2));
    }
}

#[test]
fn of_two_survivors_the_one_that_holds_more_leads() {
    let mut world = led_with(&[2]);
    // Node 3 lags.
    for value in [4, 6] {
        world.lose_all(NodeId(3));
        assert!(world.propose(value));
        world.settle_between(NodeId(1), NodeId(2));
    }
    world.packets.clear();
    lose_for_good(&mut world, &[NodeId(1)]);
    force_recovery_on(&mut world, &[NodeId(2), NodeId(3)]);
    for _ in 0..60 {
        for node in [2, 3] {
            world.event(NodeId(node), Event::Tick);
            world.settle();
        }
    }
    assert!(holds(&world, NodeId(2), &[2, 4, 6]) && holds(&world, NodeId(3), &[2, 4, 6]));
    assert_eq!(world.members_of(NodeId(2)), world.members_of(NodeId(3)));
}

#[test]
fn new_members_skip_membership_changes_from_before_the_recovery() {
    let mut world = led_with(&[2, 4]);
    // All these membership changes stay in the log.
    world.become_of(&[1, 2, 4].map(NodeId));
    assert!(world.propose(6));
    world.settle();
    lose_for_good(&mut world, &[NodeId(1), NodeId(2)]);
    world.nodes.retain(|node| *node == NodeId(4));
    force_recovery_on(&mut world, &[NodeId(4)]);
    world.recovery_epoch = ERA;
    for _ in 0..30 {
        world.event(NodeId(4), Event::Tick);
        world.settle();
    }
    assert_eq!(
        (
            world.members_of(NodeId(4)),
            holds(&world, NodeId(4), &[2, 4, 6])
        ),
        (&[NodeId(4)][..], true)
    );
    // A new member and a former member both replay the log from the start.
    for node in [1, 5] {
        let replica = world
            .replicas
            .entry(NodeId(node))
            .or_insert_with(|| Replica::new(Arc::new(MemoryStore::new())));
        replica.store = Arc::new(MemoryStore::new());
        world.joined.push(NodeId(node));
        world.nodes.push(NodeId(node));
        world.open(NodeId(node));
    }
    world.become_of(&[1, 4, 5].map(NodeId));
    for _ in 0..10 {
        for node in [1, 4, 5] {
            world.event(NodeId(node), Event::Tick);
        }
        world.settle();
    }
    for node in [1, 4, 5] {
        assert_eq!(
            world.members_of(NodeId(node)),
            [1, 4, 5].map(NodeId),
            "as node {node} knows it"
        );
        assert!(holds(&world, NodeId(node), &[2, 4, 6]));
    }
}

#[test]
fn a_forced_recovery_is_applied_only_once() {
    let mut world = led_with(&[2, 4]);
    let state = world.replicas[&NodeId(2)]
        .store
        .replica_state(GROUP)
        .expect("a healthy store")
        .expect("it was written");
    let store = world.replicas[&NodeId(2)].store.clone();
    let mut tape = Tape::default();
    let last = forced_recovery::replay_whole_log(
        &*store,
        GROUP,
        &state,
        &mut tape,
        &FormatVersions::default(),
    )
    .expect("a healthy store");
    assert!(
        last > 0 && tape.payloads == [2, 4],
        "what does not run is read to its end"
    );
    lose_for_good(&mut world, &[1, 2, 3].map(NodeId));
    // An offline recovery.
    store
        .write(
            &forced_recovery::offline_recovery_writes(&state, GROUP, &[NodeId(2)], ERA),
            true,
        )
        .expect("a healthy store");
    world.nodes.push(NodeId(2));
    world.open(NodeId(2));
    for _ in 0..30 {
        world.event(NodeId(2), Event::Tick);
        world.settle();
    }
    assert_eq!(world.members_of(NodeId(2)), [NodeId(2)]);
    assert!(holds(&world, NodeId(2), &[2, 4]));
    // An older or repeated recovery changes nothing.
    let core = world
        .replicas
        .get_mut(&NodeId(2))
        .and_then(|replica| replica.core.as_mut());
    core.expect("it is open")
        .force_recovery(&[NodeId(2), NodeId(3)], ERA);
    world.poll(NodeId(2));
    assert_eq!(world.members_of(NodeId(2)), [NodeId(2)]);
}

#[test]
fn abandoned_replicas_that_keep_running_are_fenced_off() {
    let mut world = led_with(&[2, 4]);
    // Node 1 is partitioned and recovered alone. Nodes 2 and 3 continue, with later terms and more
    // entries.
    world.event(NodeId(2), Event::PeerDown(NodeId(1)));
    world.event(NodeId(3), Event::PeerDown(NodeId(1)));
    world.event(NodeId(2), Event::Campaign);
    world.settle_between(NodeId(2), NodeId(3));
    for value in [6, 8, 10] {
        let core = world
            .replicas
            .get_mut(&NodeId(2))
            .and_then(|replica| replica.core.as_mut());
        core.expect("it is open")
            .propose(&[Bytes::copy_from_slice(&u64::to_le_bytes(value))], 5)
            .expect("it leads");
        world.poll(NodeId(2));
        world.settle_between(NodeId(2), NodeId(3));
    }
    world.event(NodeId(1), Event::PeerDown(NodeId(2)));
    world.event(NodeId(1), Event::PeerDown(NodeId(3)));
    force_recovery_on(&mut world, &[NodeId(1)]);
    for _ in 0..30 {
        world.event(NodeId(1), Event::Tick);
        world.packets.clear();
        while !world.replicas[&NodeId(1)].writes.is_empty() {
            world.write(NodeId(1));
        }
    }
    let term = world.replicas[&NodeId(1)]
        .core
        .as_ref()
        .expect("it is open")
        .status()
        .term;
    // The partition heals, and nodes 2 and 3 do not know of the recovery.
    for node in NODES {
        for peer in NODES {
            world.event(node, Event::PeerUp(peer));
            world.event(node, Event::PeerLinkReset(peer));
        }
    }
    world.event(NodeId(2), Event::Campaign);
    world.event(NodeId(3), Event::Campaign);
    for _ in 0..30 {
        for node in NODES {
            world.event(node, Event::Tick);
        }
        world.settle();
    }
    let core = world.replicas[&NodeId(1)]
        .core
        .as_ref()
        .expect("it is open");
    assert_eq!(
        (core.voters(), core.role()),
        (&[NodeId(1)][..], Role::Leader)
    );
    assert_eq!(
        (core.status().term, &core.machine().payloads[..]),
        (term, &[2, 4][..])
    );
    assert!(holds(&world, NodeId(2), &[2, 4, 6, 8, 10]) && !holds(&world, NodeId(1), &[6]));
}

#[test]
fn an_abandoned_replica_rejoins_without_its_old_promises() {
    let mut world = led_with(&[2, 4]);
    world.event(NodeId(3), Event::PeerDown(NodeId(1)));
    world.crash(NodeId(1));
    lose_for_good(&mut world, &[NodeId(2)]);
    // Node 3 was removed. Its tombstone forbids later replicas on that node to vote for a candidate
    // whose log is behind the removed replica's. The group is recovered with node 1.
    let before = world.replicas.get_mut(&NodeId(3)).expect("a known node");
    let mut writes = before.core.take().expect("it is open").retirement_writes();
    for write in &mut writes {
        if let Write::ReplicaState { state, .. } = write {
            state.promised_term = u64::MAX;
            state.promised_index = u64::MAX;
        }
    }
    before.store.write(&writes, true).expect("a healthy store");
    world.nodes = vec![NodeId(1)];
    world.packets.clear();
    world.open(NodeId(1));
    force_recovery_on(&mut world, &[NodeId(1)]);
    for _ in 0..30 {
        world.event(NodeId(1), Event::Tick);
        world.settle();
    }
    world.recovery_epoch = ERA;
    world.joined.push(NodeId(3));
    world.nodes.push(NodeId(3));
    world.open(NodeId(3));
    world.become_of(&[NodeId(1), NodeId(3)]);
    let state = world.replicas[&NodeId(3)]
        .store
        .replica_state(GROUP)
        .expect("a healthy store");
    let state = state.expect("it is there");
    assert_eq!(
        (
            state.promised_index,
            state.recovery_epoch,
            state.may_have_lost_log
        ),
        (0, ERA, false)
    );
    assert!(holds(&world, NodeId(3), &[2, 4]));
    // The group needs node 3 for a quorum, so a commit shows that node 3 takes part.
    assert!(world.propose(6));
    world.settle();
    assert!(world.confirmed.contains(&6));
}

#[test]
fn a_replica_that_lost_its_disk_learns_the_recovery_epoch_from_a_peer() {
    let mut world = led_with(&[2, 4]);
    world.become_of(&[1, 2, 3, 4, 5].map(NodeId));
    lose_for_good(&mut world, &[3, 4, 5].map(NodeId));
    force_recovery_on(&mut world, &[NodeId(1), NodeId(2)]);
    for _ in 0..40 {
        for node in [1, 2] {
            world.event(NodeId(node), Event::Tick);
        }
        world.settle();
    }
    // Node 2 restarts with its initial configuration: three members and no recovery epoch.
    world.crash(NodeId(2));
    world
        .replicas
        .get_mut(&NodeId(2))
        .expect("a known node")
        .store = Arc::new(MemoryStore::new());
    world.event(NodeId(1), Event::PeerDown(NodeId(2)));
    world.may_have_lost_log = true;
    world.open(NodeId(2));
    world.event(NodeId(1), Event::PeerUp(NodeId(2)));
    for _ in 0..60 {
        for node in [1, 2] {
            world.event(NodeId(node), Event::Tick);
        }
        world.settle();
    }
    let core = world.replicas[&NodeId(2)]
        .core
        .as_ref()
        .expect("it is open");
    assert_eq!(
        (
            core.voters(),
            core.recovery_epoch(),
            core.may_have_lost_log()
        ),
        (&[1, 2].map(NodeId)[..], ERA, false)
    );
    assert!(holds(&world, NodeId(2), &[2, 4]));
    assert!(world.propose(6));
    world.settle();
    assert!(world.confirmed.contains(&6));
}

#[test]
fn a_survivor_does_not_repeat_the_recovery_after_disk_loss() {
    let mut world = led_with(&[2, 4]);
    lose_for_good(&mut world, &[NodeId(2)]);
    world.event(NodeId(1), Event::PeerDown(NodeId(3)));
    // Node 1 is recovered alone, and then adds node 4.
    world.nodes = vec![NodeId(1)];
    world.crash(NodeId(3));
    force_recovery_on(&mut world, &[NodeId(1)]);
    world.recovery_epoch = ERA;
    world.become_of(&[NodeId(1), NodeId(4)]);
    assert!(world.propose(6));
    world.settle();
    assert!(world.confirmed.contains(&6));
    // Node 1 loses its disk, restarts with its initial configuration, and then learns of the
    // recovery.
    world.crash(NodeId(1));
    world
        .replicas
        .get_mut(&NodeId(1))
        .expect("a known node")
        .store = Arc::new(MemoryStore::new());
    world.event(NodeId(4), Event::PeerDown(NodeId(1)));
    world.may_have_lost_log = true;
    world.recovery_epoch = 0;
    world.open(NodeId(1));
    force_recovery_on(&mut world, &[NodeId(1)]);
    for _ in 0..5 {
        world.event(NodeId(1), Event::Tick);
    }
    assert_ne!(
        world.replicas[&NodeId(1)]
            .core
            .as_ref()
            .expect("it is open")
            .role(),
        Role::Leader
    );
    world.event(NodeId(4), Event::PeerUp(NodeId(1)));
    for _ in 0..60 {
        for node in [1, 4] {
            world.event(NodeId(node), Event::Tick);
        }
        world.settle();
    }
    for node in [1, 4] {
        assert!(holds(&world, NodeId(node), &[2, 4, 6]), "node {node}");
        assert_eq!(
            world.members_of(NodeId(node)),
            [1, 4].map(NodeId),
            "as node {node} knows it"
        );
    }
}

#[test]
fn a_survivor_with_only_a_snapshot_finds_the_live_entries_that_it_lacks() {
    // Entries 2 and 3 are live. While node 3 is away, the leader takes two snapshots and then frees
    // entry 2.
    let mut world = led_with(&[2, 4]);
    world.event(NodeId(1), Event::PeerDown(NodeId(3)));
    for value in std::iter::repeat_n(101, 50).chain([3]) {
        assert!(world.propose(value));
        world.settle_but(NodeId(3));
    }
    world.event(NodeId(1), Event::PeerUp(NodeId(3)));
    for _ in 0..1_000 {
        if holds(&world, NodeId(3), &[101]) {
            break;
        }
        if world.packets.is_empty() {
            world.event(NodeId(1), Event::Tick);
        } else {
            world.receive(0);
        }
        while !world.replicas[&NodeId(3)].writes.is_empty() {
            world.write(NodeId(3));
        }
    }
    assert!(
        world.snapshots > 0 && holds(&world, NodeId(3), &[101]) && !holds(&world, NodeId(3), &[3])
    );
    world.packets.clear();
    world.crash(NodeId(3));
    world.open(NodeId(3));
    lose_for_good(&mut world, &[NodeId(1), NodeId(2)]);
    force_recovery_on(&mut world, &[NodeId(3)]);
    for _ in 0..30 {
        world.event(NodeId(3), Event::Tick);
        world.settle();
    }
    let core = world
        .replicas
        .get_mut(&NodeId(3))
        .and_then(|replica| replica.core.as_mut());
    let core = core.expect("it is open");
    assert_eq!(
        (core.role(), core.machine().live_index_ranges()),
        (Role::Leader, vec![2..3, 3..4])
    );
    assert!(matches!(
        core.read_payload(2),
        Err(Error::Log(log::Error::MissingEntry { index: 2, .. }))
    ));
    assert!(matches!(core.read_payload(3), Ok(Some(_))));
}

//! Replicas whose log may have been lost.

use super::*;

/// A group on three empty disks, whose replicas cannot rule out log loss.
fn new_group(seed: u64) -> World {
    let mut world = World::new(seed);
    world.packets.clear();
    world.may_have_lost_log = true;
    world.begin();
    world
}

impl World {
    pub(super) fn lose_disk(&mut self, node: NodeId) {
        self.crash(node);
        // A peer link never delivers messages of an old incarnation after those of a new one.
        self.packets.retain(|(from, ..)| *from != node);
        let replica = self.replicas.get_mut(&node).expect("a known node");
        replica.store = Arc::new(MemoryStore::new());
    }

    fn is_whole(&self) -> bool {
        self.replicas.values().all(|replica| {
            let state = replica.store.replica_state(GROUP).expect("a healthy store");
            let waits = replica
                .core
                .as_ref()
                .is_some_and(GroupCore::may_have_lost_log);
            state.is_some_and(|state| !state.may_have_lost_log) && !waits
        })
    }

    /// Ticks every node `ticks` times, without message loss.
    fn pass(&mut self, ticks: u32) {
        for _ in 0..ticks {
            for node in NODES {
                self.event(node, Event::Tick);
            }
            self.settle();
        }
    }

    /// The two followers.
    fn followers(&self) -> [NodeId; 2] {
        let others: Vec<NodeId> = NODES
            .into_iter()
            .filter(|node| *node != self.leader())
            .collect();
        [others[0], others[1]]
    }

    pub(super) fn leaders(&self) -> usize {
        self.cores()
            .filter(|core| core.role() != Role::Follower)
            .count()
    }
}

#[test]
fn a_new_group_begins_once_all_replicas_are_there() {
    let mut world = new_group(1);
    world.crash(NodeId(3));
    world.event(NodeId(1), Event::Campaign);
    world.pass(50);
    assert!(world.core(NodeId(1)).may_have_lost_log() && world.core(NodeId(2)).may_have_lost_log());
    assert_eq!(world.leaders(), 0);
    world.open(NodeId(3));
    world.pass(10);
    assert_eq!(world.leaders(), 1);
    assert!(world.is_whole());
    assert!(world.propose(2));
    world.heal();
    world.check();
}

#[test]
fn a_sole_replica_bootstraps_without_waiting() {
    let mut effects = Vec::new();
    let options = Options {
        may_have_lost_log: true,
        ..options()
    };
    let store = Arc::new(MemoryStore::new());
    let core = GroupCore::open(
        NodeId(1),
        GROUP,
        &[NodeId(1)],
        store,
        Tape::default(),
        options,
        &mut effects,
    )
    .expect("a new store");
    assert!(!core.may_have_lost_log());
}

#[test]
fn of_two_replicas_one_that_lost_its_log_is_filled_by_the_other() {
    const TWO: [NodeId; 2] = [NodeId(1), NodeId(2)];
    let options = |incarnation| Options {
        incarnation,
        may_have_lost_log: true,
        ..options()
    };
    let mut world = new_group(7);
    world.replicas.remove(&NodeId(3));
    let open = |world: &mut World, node: NodeId, incarnation: u64| {
        let store: Arc<dyn LogStore> = world.replicas[&node].store.clone();
        let mut effects = Vec::new();
        let core = GroupCore::open(
            node,
            GROUP,
            &TWO,
            store,
            Tape::default(),
            options(incarnation),
            &mut effects,
        )
        .expect("a replica opens on what it wrote");
        world.replicas.get_mut(&node).expect("a known node").core = Some(core);
        world.perform(node, effects);
        world.poll(node);
    };
    for node in TWO {
        world.lose_disk(node);
    }
    world.packets.clear();
    open(&mut world, NodeId(1), 1);
    open(&mut world, NodeId(2), 2);
    let pass = |world: &mut World| {
        for _ in 0..40 {
            for node in TWO {
                world.event(node, Event::Tick);
            }
            world.settle_between(NodeId(1), NodeId(2));
        }
    };
    pass(&mut world);
    world.propose_there(4);
    pass(&mut world);
    world.lose_disk(NodeId(2));
    open(&mut world, NodeId(2), 3);
    world.event(NodeId(1), Event::PeerDown(NodeId(2)));
    world.event(NodeId(1), Event::PeerUp(NodeId(2)));
    pass(&mut world);
    world.propose_there(8);
    pass(&mut world);
    assert!(world.confirmed.contains(&8) && world.is_whole());
    assert_eq!(world.core(NodeId(2)).machine().payloads, [4, 8]);
}

#[test]
fn two_replicas_recover_though_one_was_configured_for_three() {
    let mut world = new_group(8);
    world.event(NodeId(1), Event::Campaign);
    world.heal();
    assert!(world.propose(4));
    world.settle();
    world.become_of(&[NodeId(1), NodeId(2)]);
    // The leader loses its disk, and restarts with the initial members from its configuration.
    let lost = world.leader();
    let other = NodeId(3 - lost.get());
    world.lose_disk(lost);
    world.event(other, Event::PeerDown(lost));
    world.open(lost);
    assert_eq!(world.members_of(lost), NODES, "as it was told");
    world.event(other, Event::PeerUp(lost));
    for _ in 0..60 {
        for node in [lost, other] {
            world.event(node, Event::Tick);
        }
        world.settle_between(NodeId(1), NodeId(2));
    }
    for node in [lost, other] {
        assert_eq!(
            world.members_of(node),
            [1, 2].map(NodeId),
            "as node {node} knows it"
        );
        assert!(!world.core(node).may_have_lost_log());
        assert_eq!(world.core(node).machine().payloads, [4]);
    }
    world.propose_there(8);
    world.settle_between(NodeId(1), NodeId(2));
    assert!(world.confirmed.contains(&8));
}

#[test]
fn a_pair_promotes_no_third_voter_while_one_of_the_two_is_missing() {
    let mut world = new_group(8);
    world.event(NodeId(1), Event::Campaign);
    world.heal();
    world.become_of(&[NodeId(1), NodeId(2)]);
    let leader = world.leader();
    let lost = NodeId(3 - leader.get());
    world.join(NodeId(3));
    world.reconfigure(leader, &NODES);
    for _ in 0..5 {
        world.settle();
        world.event(leader, Event::Tick);
    }
    assert!(
        world.core(leader).learners() == [NodeId(3)] && world.core(leader).has_caught_up(NodeId(3))
    );
    world.lose_disk(lost);
    world.event(leader, Event::PeerDown(lost));
    world.reconfigure(leader, &NODES);
    assert!(
        world.core(leader).is_intact_in_two_voter_group(),
        "the other voter could never vote again"
    );
    world.open(lost);
    world.become_of(&NODES);
}

#[test]
fn a_new_leader_of_a_pair_does_not_rely_on_a_partner_whose_log_report_it_has_missed() {
    let mut world = new_group(8);
    world.event(NodeId(1), Event::Campaign);
    world.heal();
    world.become_of(&[NodeId(1), NodeId(2)]);
    let intact = world.leader();
    let lost = NodeId(3 - intact.get());
    world.event(intact, Event::Tick);
    world.settle();
    assert!(world.core(intact).has_caught_up(lost));
    world
        .replicas
        .get_mut(&intact)
        .and_then(|replica| replica.core.as_mut())
        .expect("it runs")
        .transfer_leadership(lost);
    world.poll(intact);
    world.settle();
    assert_eq!(world.leader(), lost);
    world.lose_disk(lost);
    world.open(lost);
    let is_report = |packet: &Packet| matches!(packet, Packet::Raft(bytes) if codec::decode_log_report(bytes).is_some());
    for _ in 0..50 {
        for node in [lost, intact] {
            world.event(node, Event::Tick);
        }
        while !world.packets.is_empty() {
            let (from, _, packet) = &world.packets[0];
            if *from == lost
                && is_report(packet)
                && world.core(intact).raw_node.raft.state == StateRole::Leader
            {
                world.lose(0)
            } else {
                world.receive(0)
            }
            for node in [lost, intact] {
                while !world.replicas[&node].writes.is_empty() {
                    world.write(node);
                }
            }
        }
    }
    assert!(world.leader() == intact && world.core(lost).may_have_lost_log());
    assert!(
        !world.core(intact).has_caught_up(lost),
        "it would promote a third voter, and be no pair any more"
    );
    world.become_of(&NODES);
}

/// A new group whose replicas have a bootstrap delay.
fn patient_group(seed: u64) -> World {
    let mut world = World::new(seed);
    world.packets.clear();
    world.may_have_lost_log = true;
    world.bootstrap_after_ticks = 10;
    world.begin();
    world
}

#[test]
fn a_new_group_waits_for_an_existing_one_before_bootstrapping() {
    let mut world = patient_group(1);
    world.pass(9);
    assert!(
        NODES
            .iter()
            .all(|node| world.core(*node).may_have_lost_log())
    );
    world.pass(6);
    assert_eq!(world.leaders(), 1);
    assert!(world.is_whole() && world.propose(2));
    world.heal();
    world.check();
}

#[test]
fn a_sole_replica_also_waits_and_does_not_bootstrap_if_the_group_exists() {
    for (told, begins) in [(false, true), (true, false)] {
        let mut effects = Vec::new();
        let options = Options {
            may_have_lost_log: true,
            bootstrap_delay_ticks: 10,
            ..options()
        };
        let store = Arc::new(MemoryStore::new());
        let core = GroupCore::open(
            NodeId(1),
            GROUP,
            &[NodeId(1)],
            store,
            Tape::default(),
            options,
            &mut effects,
        );
        let mut core = core.expect("a new store");
        assert!(core.may_have_lost_log());
        if told {
            assert!(core.await_existing_group(0));
        }
        for _ in 0..40 {
            core.handle(Event::Tick);
            core.poll(&mut effects).expect("a healthy store");
            for effect in std::mem::take(&mut effects) {
                if let Effect::Write {
                    number: Some(number),
                    ..
                } = effect
                {
                    core.handle(Event::Persisted(number));
                    core.poll(&mut effects).expect("a healthy store");
                }
            }
        }
        assert_eq!(
            (core.role() == Role::Leader, core.may_have_lost_log()),
            (begins, !begins)
        );
    }
}

/// A new group that has committed the values 4 and 8.
fn begun_group() -> World {
    let mut world = new_group(9);
    world.event(NodeId(1), Event::Campaign);
    world.heal();
    for value in [4, 8] {
        assert!(world.propose(value));
        world.settle();
    }
    world
}

#[test]
fn a_waiting_replica_that_restarted_catches_up_from_the_leader() {
    let mut world = begun_group();
    world.lose_disk(NodeId(3));
    // Nodes 1 and 2 restart while node 3 is down, so the new leader has no log report from node 3.
    for node in [1, 2] {
        world.crash(NodeId(node));
        world.open(NodeId(node));
        world.event(NodeId(node), Event::PeerDown(NodeId(3)));
    }
    world.event(NodeId(1), Event::Campaign);
    world.settle();
    world.open(NodeId(3));
    let replica = world
        .replicas
        .get_mut(&NodeId(3))
        .and_then(|replica| replica.core.as_mut());
    assert!(replica.expect("it runs").await_existing_group(0));
    world.poll(NodeId(3));
    while !world.replicas[&NodeId(3)].writes.is_empty() {
        world.write(NodeId(3));
    }
    world.crash(NodeId(3));
    // Node 3's log reports are lost.
    world.packets.clear();
    world.open(NodeId(3));
    assert!(world.members_of(NodeId(3)).is_empty());
    world.heal();
    for _ in 0..60 {
        for node in NODES {
            world.event(node, Event::Tick);
        }
        world.settle();
    }
    for node in NODES {
        assert_eq!(world.members_of(node), NODES, "as node {node} knows it");
        assert_eq!(
            world.core(node).machine().payloads,
            [4, 8],
            "on node {node}"
        );
        assert!(!world.core(node).may_have_lost_log(), "node {node}");
    }
}

#[test]
fn a_founder_that_lost_its_log_catches_up_from_later_members() {
    let mut world = begun_group();
    world.become_of(&[1, 2, 3, 4, 5, 6, 7].map(NodeId));
    // All initial voters lose their disks; the other members are a majority.
    world.bootstrap_after_ticks = 10;
    for node in NODES {
        world.lose_disk(node);
        for other in [4, 5, 6, 7] {
            world.event(NodeId(other), Event::PeerDown(node));
        }
    }
    for node in NODES {
        world.open(node);
    }
    // One initial voter learns from a later member that the group exists, and tells the other
    // initial voters.
    let replica = world
        .replicas
        .get_mut(&NodeId(1))
        .and_then(|replica| replica.core.as_mut());
    assert!(replica.expect("it runs").await_existing_group(0));
    world.poll(NodeId(1));
    for _ in 0..30 {
        for node in NODES {
            world.event(node, Event::Tick);
        }
        world.settle();
    }
    assert!(
        NODES
            .iter()
            .all(|node| world.core(*node).role() == Role::Follower)
    );
    assert!(
        NODES
            .iter()
            .all(|node| world.core(*node).may_have_lost_log()),
        "a second group began"
    );
    for node in [2, 3] {
        let replica = world
            .replicas
            .get_mut(&NodeId(node))
            .and_then(|replica| replica.core.as_mut());
        assert!(replica.expect("it runs").await_existing_group(0));
        world.poll(NodeId(node));
    }
    // Even after a restart, node 3 keeps waiting for the existing group instead of bootstrapping a
    // new one.
    world.crash(NodeId(3));
    world.open(NodeId(3));
    world.heal();
    for _ in 0..60 {
        for node in 1..=7 {
            world.event(NodeId(node), Event::Tick);
        }
        world.settle();
    }
    for node in 1..=7 {
        assert_eq!(
            world.members_of(NodeId(node)),
            [1, 2, 3, 4, 5, 6, 7].map(NodeId),
            "as node {node} knows it"
        );
        assert_eq!(
            world.core(NodeId(node)).machine().payloads,
            [4, 8],
            "on node {node}"
        );
        assert!(!world.core(NodeId(node)).may_have_lost_log(), "node {node}");
    }
    assert!(world.propose(12));
    world.heal();
}

#[test]
fn the_addition_of_its_predecessor_does_not_readmit_a_replica() {
    for (added_since_epoch, is_whole) in [(1, true), (2, false)] {
        let mut world = World::new(5);
        world.event(NodeId(1), Event::Campaign);
        world.heal();
        assert!(world.propose(4));
        // Node 4 is added with placement epoch 1.
        world.become_of(&[1, 2, 3, 4].map(NodeId));
        world.may_have_lost_log = true;
        world.added_since_epoch = added_since_epoch;
        world.lose_disk(NodeId(4));
        world.open(NodeId(4));
        let leader = world.leader();
        // Only the leader and node 4 communicate, so node 4's readmission entry is not committed.
        for _ in 0..4 {
            for node in [leader, NodeId(4)] {
                world.event(node, Event::Tick);
            }
            world.settle_between(leader, NodeId(4));
        }
        assert_eq!(
            world.members_of(NodeId(4)),
            [1, 2, 3, 4].map(NodeId),
            "it has applied its addition"
        );
        assert_eq!(
            world.core(NodeId(4)).may_have_lost_log(),
            !is_whole,
            "added since {added_since_epoch}"
        );
        world.heal();
        world.pass(2);
        assert!(!world.core(NodeId(4)).may_have_lost_log());
        assert!(world.propose(8));
        world.heal();
        world.check();
    }
}

#[test]
fn a_replica_with_stored_state_does_not_await_its_group() {
    let mut world = new_group(10);
    world.heal();
    let core = world
        .replicas
        .get_mut(&NodeId(1))
        .and_then(|replica| replica.core.as_mut());
    assert!(
        !core.expect("it runs").await_existing_group(7),
        "it has lost nothing"
    );
    assert_eq!(
        (
            world.core(NodeId(1)).recovery_epoch(),
            world.members_of(NodeId(1))
        ),
        (0, &NODES[..])
    );
}

#[test]
fn log_loss_does_not_elect_a_candidate_that_lacks_confirmed_entries() {
    let mut world = new_group(2);
    world.heal();
    // One follower lags, so the next commits are only on the other two nodes.
    let leader = world
        .cores()
        .find(|core| core.role() == Role::Leader)
        .expect("a leader")
        .status()
        .leader;
    if leader != Some(NodeId(1)) {
        world.event(
            leader.expect("it leads itself"),
            Event::TransferLeader(NodeId(1)),
        );
        world.pass(5);
    }
    world.crash(NodeId(2));
    for value in 0..20 {
        assert!(world.propose(4 * value));
        world.settle();
    }
    assert!(world.confirmed.contains(&76));
    world.lose_disk(NodeId(3));
    world.crash(NodeId(1));
    world.open(NodeId(2));
    world.open(NodeId(3));
    world.event(NodeId(2), Event::PeerDown(NodeId(1)));
    world.event(NodeId(3), Event::PeerDown(NodeId(1)));
    world.event(NodeId(2), Event::Campaign);
    world.pass(100);
    assert_eq!(
        world.leaders(),
        0,
        "a majority of those that are left lost its memory"
    );
    // The group recovers all its entries once node 1 is back.
    world.open(NodeId(1));
    world.heal();
    world.pass(20);
    world.heal();
    world.check();
    assert!(world.is_whole());
}

#[test]
fn a_replica_without_its_log_confirms_nothing_until_it_has_caught_up() {
    let mut world = new_group(3);
    world.event(NodeId(1), Event::Campaign);
    world.heal();
    let [follower, lost] = world.followers();
    assert!(world.propose(4));
    world.settle();
    world.lose_disk(lost);
    world.open(lost);
    world.crash(follower);
    assert!(world.propose(8));
    world.pass(30);
    assert!(world.core(lost).may_have_lost_log());
    assert!(
        !world.confirmed.contains(&8),
        "of two replicas one has lost its log"
    );
    world.open(follower);
    world.pass(30);
    assert!(world.confirmed.contains(&8));
    assert!(world.is_whole());
    world.heal();
    world.check();
}

#[test]
fn after_log_loss_a_replica_assumes_it_voted_for_the_leader() {
    let mut world = new_group(4);
    world.event(NodeId(1), Event::Campaign);
    world.heal();
    let leader = world.core(world.leader()).status();
    let lost = world.followers()[0];
    world.lose_disk(lost);
    world.open(lost);
    world.pass(20);
    assert!(world.is_whole());
    let state = world.replicas[&lost]
        .store
        .replica_state(GROUP)
        .expect("a healthy store")
        .expect("a state");
    assert_eq!(
        (state.term, Some(NodeId(state.vote))),
        (leader.term, leader.leader)
    );
}

#[test]
fn a_snapshot_that_goes_past_the_readmission_is_followed_by_another() {
    let mut world = new_group(5);
    world.event(NodeId(1), Event::Campaign);
    world.heal();
    let lost = world.followers()[0];
    world.lose_disk(lost);
    world.open(lost);
    // The replica's messages are delivered, but all messages to it are dropped until its
    // readmission entry is compacted.
    for round in 0..2_000 {
        world.event(lost, Event::Tick);
        world.packets.retain(|(_, to, _)| *to != lost);
        assert!(world.propose(2 * round) && world.propose(2 * round + 1));
        world.settle_but(lost);
    }
    assert!(world.core(lost).may_have_lost_log());
    let snapshots = world.snapshots;
    world.pass(60);
    assert!(
        world.snapshots > snapshots,
        "it was too far behind for the log"
    );
    assert!(world.is_whole());
    world.heal();
    world.check();
}

#[test]
fn a_heartbeat_for_a_replicas_lost_log_commits_nothing() {
    let mut world = new_group(6);
    world.lead(NodeId(1));
    world.propose_on(NodeId(1), 4);
    world.settle();
    // Node 1 appends an entry that is not replicated, and stalls. Node 2 is elected, and commits on
    // nodes 2 and 3.
    world.propose_on(NodeId(1), 8);
    world.packets.clear();
    world.event(NodeId(2), Event::PeerDown(NodeId(1)));
    world.event(NodeId(3), Event::PeerDown(NodeId(1)));
    world.event(NodeId(2), Event::Campaign);
    world.settle_between(NodeId(2), NodeId(3));
    world.propose_on(NodeId(2), 12);
    world.settle_between(NodeId(2), NodeId(3));
    assert!(world.confirmed.contains(&12));
    // Node 3 restarts without its log, and first hears from node 1, which still thinks that it is
    // the leader.
    world.lose_disk(NodeId(3));
    world.open(NodeId(3));
    world.event(NodeId(3), Event::PeerDown(NodeId(2)));
    for _ in 0..3 {
        world.event(NodeId(3), Event::Tick);
        world.settle_between(NodeId(1), NodeId(3));
    }
    assert!(
        world.core(NodeId(3)).status().last_index >= world.core(NodeId(2)).status().commit_index
    );
    // Then node 3 hears from node 2, which assumes that node 3 still has its log.
    world.event(NodeId(2), Event::PeerLinkReset(NodeId(3)));
    world
        .packets
        .retain(|(from, to, _)| (*from, *to) == (NodeId(2), NodeId(3)));
    while !world.packets.is_empty() {
        world.receive(0);
    }
    world.crash(NodeId(2));
    world.event(NodeId(1), Event::PeerDown(NodeId(2)));
    world.settle_between(NodeId(1), NodeId(3));
    world.event(NodeId(3), Event::Campaign);
    world.event(NodeId(1), Event::Campaign);
    world.settle_between(NodeId(1), NodeId(3));
    world.open(NodeId(2));
    world.heal();
    world.pass(40);
    world.heal();
    world.check();
    assert!(world.is_whole());
}

impl World {
    /// Transfers leadership to `node`.
    fn lead(&mut self, node: NodeId) {
        self.heal();
        for _ in 0..20 {
            let leader = self.leader();
            if leader == node {
                return;
            }
            self.event(leader, Event::TransferLeader(node));
            self.pass(3);
        }
        panic!("node {node} does not come to lead");
    }

    /// Proposes on the current leader.
    fn propose_there(&mut self, value: u64) {
        let leader = self.leader();
        self.propose_on(leader, value);
    }

    fn propose_on(&mut self, node: NodeId, value: u64) {
        let replica = self.replicas.get_mut(&node).expect("a known node");
        let core = replica.core.as_mut().expect("a running replica");
        core.propose(&[Bytes::copy_from_slice(&value.to_le_bytes())], 5)
            .expect("a leader");
        self.poll(node);
    }

    /// Like [`World::settle`], but delivers only messages between these two nodes and drops all
    /// others.
    pub(super) fn settle_between(&mut self, one: NodeId, other: NodeId) {
        loop {
            for node in [one, other] {
                while !self.replicas[&node].writes.is_empty() {
                    self.write(node);
                }
            }
            let ends = [one, other];
            self.packets
                .retain(|(from, to, _)| ends.contains(from) && ends.contains(to));
            if self.packets.is_empty() {
                return;
            }
            self.receive(0);
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]

    #[test]
    fn confirmed_entries_survive_successive_disk_losses(
        seed in 1u64..,
        steps in 50usize..1_500,
    ) {
        let mut world = new_group(seed);
        let mut value = 0;
        for _ in 0..steps {
            match world.pick(60) {
                0 => {
                    let node = NODES[world.pick(3)];
                    world.crash(node);
                }
                1 => {
                    let node = NODES[world.pick(3)];
                    if world.is_whole() {
                        world.lose_disk(node);
                    }
                }
                2..6 => {
                    let node = NODES[world.pick(3)];
                    if world.replicas[&node].core.is_none() {
                        world.open(node);
                    }
                }
                6 => {
                    let node = NODES[world.pick(3)];
                    world.event(node, Event::Campaign);
                }
                7..20 => {
                    value += 1;
                    let _ = world.propose(value);
                }
                20 if !world.packets.is_empty() => {
                    let index = world.pick(world.packets.len());
                    world.packets.remove(index);
                }
                _ => world.step(),
            }
        }
        world.heal();
        world.pass(40);
        world.heal();
        prop_assert!(world.is_whole());
        world.check();
    }
}

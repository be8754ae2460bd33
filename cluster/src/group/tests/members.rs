//! Groups whose members change.

use super::*;
use crate::group::members::stored_replica_retirement_writes;
use crate::group::{ReconfigurationStatus, TargetMembers};

/// The current placement decision, and the latest one that each node has learnt of.
struct Told {
    placement_epoch: u64,
    wanted: Vec<NodeId>,
    heard: BTreeMap<NodeId, (u64, Vec<NodeId>)>,
}

impl World {
    /// Gives a node a replica of the existing group.
    pub(super) fn join(&mut self, node: NodeId) {
        if !self.nodes.contains(&node) {
            self.nodes.push(node);
            self.nodes.sort_unstable();
            self.joined.push(node);
            self.replicas
                .entry(node)
                .or_insert_with(|| Replica::new(Arc::new(MemoryStore::new())));
            self.open(node);
        }
        for peer in self.nodes.clone() {
            self.event(peer, Event::PeerUp(node));
        }
    }

    /// Retires a node's replica, whether it is running or not.
    fn remove(&mut self, node: NodeId) {
        let replica = self.replicas.get_mut(&node).expect("a known node");
        let writes = match replica.core.take() {
            Some(core) => core.retirement_writes(),
            None => {
                stored_replica_retirement_writes(&*replica.store, GROUP).expect("a healthy store")
            }
        };
        for Waiting {
            writes: before,
            sync,
            ..
        } in std::mem::take(&mut replica.writes)
        {
            replica.store.write(&before, sync).expect("a healthy store");
        }
        replica.store.write(&writes, true).expect("a healthy store");
        let left = replica.store.replica_state(GROUP).expect("a healthy store");
        assert!(
            left.is_none_or(|state| state.removed),
            "more is left of it than its promises"
        );
        assert_eq!(
            replica.store.last_index(GROUP, 0),
            Ok(None),
            "its log is still there"
        );
        self.nodes.retain(|other| *other != node);
        self.joined.push(node);
        self.lose_all(node);
    }

    /// Ticks the active replicas.
    fn tick_those_that_ask(&mut self) {
        for _ in 0..30 {
            for node in self.nodes.clone() {
                let core = self
                    .replicas
                    .get(&node)
                    .and_then(|replica| replica.core.as_ref());
                if core.is_some_and(GroupCore::needs_ticks) {
                    self.event(node, Event::Tick);
                }
            }
            self.settle();
        }
    }

    /// Takes a reconfiguration step. Returns whether the reconfiguration is done and durable.
    pub(super) fn reconfigure(&mut self, node: NodeId, wanted: &[NodeId]) -> bool {
        let is_open =
            |(node, replica): (&NodeId, &Replica)| replica.core.is_some().then_some(*node);
        let up: Vec<NodeId> = self.replicas.iter().filter_map(is_open).collect();
        let replica = self.replicas.get_mut(&node).expect("a known node");
        let Some(core) = replica.core.as_mut() else {
            return false;
        };
        let goal = TargetMembers {
            voters: wanted,
            preferred_leader: NodeId::NONE,
            placement_epoch: 1,
        };
        let course = core.reconfigure(&goal, &|node| up.contains(&node));
        let is_reconfiguration_durable =
            course == ReconfigurationStatus::Done && core.is_reconfiguration_durable();
        self.poll(node);
        is_reconfiguration_durable
    }

    /// Runs without faults until the group has these members, and the other replicas are retired.
    pub(super) fn become_of(&mut self, wanted: &[NodeId]) {
        for node in wanted {
            self.join(*node);
        }
        for node in self.nodes.clone() {
            for peer in self.nodes.clone() {
                self.event(node, Event::PeerUp(peer));
            }
        }
        for _ in 0..400 {
            self.settle();
            for node in self.nodes.clone() {
                if self.reconfigure(node, wanted) {
                    for node in self.nodes.clone() {
                        if !wanted.contains(&node) {
                            self.remove(node);
                        }
                    }
                    return;
                }
                self.event(node, Event::Tick);
            }
        }
        let states: Vec<_> = self
            .cores()
            .map(|core| (core.voters(), core.learners(), core.status()))
            .collect();
        panic!("the group did not become {wanted:?}: {states:?}");
    }

    pub(super) fn members_of(&self, node: NodeId) -> &[NodeId] {
        self.members(node).0
    }

    fn members(&self, node: NodeId) -> (&[NodeId], &[NodeId]) {
        let core = self.core(node);
        (core.voters(), core.learners())
    }
}

fn led_by_the_first() -> World {
    let mut world = World::new(1);
    world.event(NodeId(1), Event::Campaign);
    world.heal();
    world
}

#[test]
fn a_learner_gets_no_entries_of_a_term_that_the_sole_voter_can_forget() {
    let (voter, learner) = (NodeId(1), NodeId(4));
    let mut world = led_by_the_first();
    world.become_of(&[voter]);
    world.join(learner);
    world.reconfigure(voter, &[voter, learner]);
    world.heal();
    assert!(world.propose(2));
    world.heal();

    let last_index_of = |world: &World, node| world.core(node).status().last_index;
    let old_last_index = last_index_of(&world, learner);
    world.crash(voter);
    world.open(voter);
    world.event(voter, Event::PeerUp(learner));
    world.event(voter, Event::Campaign);
    assert_eq!(world.members(voter), (&[voter][..], &[learner][..]));
    assert!(last_index_of(&world, voter) > old_last_index);

    // The packets arrive, but the voter's disk writes nothing.
    while !world.packets.is_empty() {
        world.receive(0);
        world.write(learner);
    }
    assert_eq!(last_index_of(&world, learner), old_last_index);

    world.settle();
    world.tick_those_that_ask();
    assert_eq!(last_index_of(&world, learner), last_index_of(&world, voter));
}

#[test]
fn a_group_grows_and_shrinks() {
    let mut world = led_by_the_first();
    assert!(world.propose(2));
    for (value, wanted) in [
        (3, &[1, 2, 3, 4, 5][..]),
        (5, &[4, 5]),
        (7, &[3, 4, 5]),
        (9, &[2]),
        (11, &[1, 2, 3]),
    ] {
        let wanted = &NodeId::from_numbers(wanted)[..];
        world.become_of(wanted);
        assert_eq!(world.nodes, wanted);
        assert!(world.propose(value));
        world.heal();
        world.check();
        for node in wanted {
            assert_eq!(world.members(*node), (wanted, &[][..]));
        }
    }
    assert_eq!(world.confirmed, [2, 3, 5, 7, 9, 11]);
}

#[test]
fn the_members_are_known_after_a_restart_of_all() {
    let mut world = led_by_the_first();
    world.become_of(&[2, 3, 4].map(NodeId));
    world.heal();
    for node in [2, 3, 4] {
        world.crash(NodeId(node));
    }
    world.heal();
    for node in [2, 3, 4] {
        assert_eq!(
            world.members(NodeId(node)),
            (&[2, 3, 4].map(NodeId)[..], &[][..])
        );
    }
    assert!(world.propose(3));
    world.heal();
    world.check();
}

#[test]
fn a_leader_transfers_leadership_before_its_removal() {
    let mut world = led_by_the_first();
    world.become_of(&[NodeId(2), NodeId(3)]);
    assert_ne!(world.leader(), NodeId(1));
    assert!(world.propose(2));
    world.heal();
    world.check();
}

#[test]
fn a_new_member_gets_a_snapshot_that_names_it_and_the_live_entries() {
    let mut world = led_by_the_first();
    assert!(world.propose(1_000), "a value that stays live");
    for value in 0..200 {
        assert!(world.propose(value));
        world.settle();
    }
    let stored = world.replicas[&NodeId(1)]
        .store
        .replica_state(GROUP)
        .expect("healthy")
        .expect("a state");
    assert!(stored.compacted_index > 0, "the log was not compacted");
    world.become_of(&[1, 2, 3, 4].map(NodeId));
    world.heal();
    assert!(world.snapshots > 0);
    world.check();
}

#[test]
fn no_voter_is_removed_if_that_would_lose_the_quorum() {
    let mut world = led_by_the_first();
    world.crash(NodeId(2));
    world.event(NodeId(1), Event::PeerDown(NodeId(2)));
    world.event(NodeId(3), Event::PeerDown(NodeId(2)));
    for _ in 0..30 {
        world.reconfigure(NodeId(1), &[NodeId(1), NodeId(2)]);
        world.settle();
        world.event(NodeId(1), Event::Tick);
    }
    assert_eq!(world.members(NodeId(1)).0, [1, 2, 3].map(NodeId));
    assert!(world.propose(2), "it goes on");
    world.settle();
    assert_eq!(world.confirmed, [2]);
    world.open(NodeId(2));
    world.become_of(&[NodeId(1), NodeId(2)]);
    world.heal();
    world.check();
}

#[test]
fn a_member_that_is_gone_for_good_is_replaced() {
    let mut world = led_by_the_first();
    world.crash(NodeId(3));
    world.event(NodeId(1), Event::PeerDown(NodeId(3)));
    world.event(NodeId(2), Event::PeerDown(NodeId(3)));
    assert!(world.propose(2));
    world.nodes.retain(|node| *node != NodeId(3));
    world.become_of(&[1, 2, 4].map(NodeId));
    world.crash(NodeId(1));
    for node in [2, 4] {
        world.event(NodeId(node), Event::PeerDown(NodeId(1)));
    }
    world.settle();
    assert!(
        world.propose(3),
        "the new one and the old one are a majority"
    );
    world.heal();
    world.check();
}

#[test]
fn an_addition_that_is_called_off_is_undone() {
    let mut world = led_by_the_first();
    world.join(NodeId(4));
    world.reconfigure(NodeId(1), &[1, 2, 3, 4].map(NodeId));
    world.packets.retain(|(_, to, _)| *to != NodeId(4));
    for node in NODES {
        world.event(node, Event::PeerDown(NodeId(4)));
    }
    world.nodes.retain(|node| *node != NodeId(4));
    world.settle();
    assert_eq!(
        world.members(NodeId(1)),
        (&[1, 2, 3].map(NodeId)[..], &[NodeId(4)][..])
    );
    world.become_of(&[1, 2, 3].map(NodeId));
    assert_eq!(
        world.members(NodeId(1)),
        (&[1, 2, 3].map(NodeId)[..], &[][..])
    );
}

#[test]
fn a_replica_that_was_removed_and_returns_keeps_its_promises() {
    let mut world = led_by_the_first();
    world.settle();
    // Node 2 misses the entries that nodes 1 and 3 commit, and the removal of node 3.
    assert!(world.propose(2));
    for _ in 0..20 {
        world.reconfigure(NodeId(1), &[NodeId(1), NodeId(2)]);
        world.settle_but(NodeId(2));
    }
    assert_eq!(
        world.members(NodeId(1)).0,
        [1, 2].map(NodeId),
        "it was not removed"
    );
    assert_eq!(world.confirmed, [2]);
    world.packets.clear();
    world.remove(NodeId(3));
    world.join(NodeId(3));
    world.crash(NodeId(1));
    for _ in 0..30 {
        for node in [2, 3] {
            world.event(NodeId(node), Event::PeerDown(NodeId(1)));
            world.event(NodeId(node), Event::Tick);
        }
        world.settle();
    }
    let leads = world.cores().any(|core| core.role() == Role::Leader);
    assert!(!leads, "elected by one that had acknowledged more");
    world.open(NodeId(1));
    world.become_of(&[1, 2, 3].map(NodeId));
    world.heal();
    world.check();
}

#[test]
fn a_replica_removed_and_placed_again_before_its_group_knew_catches_up() {
    let mut world = led_by_the_first();
    assert!(world.propose(2));
    world.settle();
    world.tick_those_that_ask();
    world.remove(NodeId(3));
    // The new replica is given the initial voters. It is the only one that ticks.
    world.joined.clear();
    world.nodes.push(NodeId(3));
    world.open(NodeId(3));
    world.tick_those_that_ask();
    assert!(
        world.agreed(),
        "the leader takes it for the one that was here before"
    );
    assert_eq!(world.members(NodeId(3)).0, [1, 2, 3].map(NodeId));
    world.check();
}

#[test]
fn a_voter_that_does_not_know_its_leader_follows_it() {
    let mut world = led_by_the_first();
    // Node 3 does not learn of node 4 until node 4 is the leader.
    world.join(NodeId(4));
    for _ in 0..30 {
        world.reconfigure(NodeId(1), &[1, 2, 3, 4].map(NodeId));
        world.settle_but(NodeId(3));
        world.event(NodeId(1), Event::Tick);
    }
    assert_eq!(world.members(NodeId(4)).0, [1, 2, 3, 4].map(NodeId));
    assert_eq!(world.members(NodeId(3)).0, [1, 2, 3].map(NodeId));
    world.event(NodeId(1), Event::TransferLeader(NodeId(4)));
    world.heal();
    assert_eq!(world.leader(), NodeId(4));
    assert_eq!(world.members(NodeId(3)).0, [1, 2, 3, 4].map(NodeId));
    world.check();
}

impl World {
    fn place(&mut self, told: &mut Told) {
        let all = [1, 2, 3, 4, 5].map(NodeId);
        let mut wanted: Vec<NodeId> = all.into_iter().filter(|_| self.pick(2) == 0).collect();
        if wanted.is_empty() {
            wanted.push(all[self.pick(5)]);
        }
        for node in &wanted {
            self.join(*node);
        }
        told.placement_epoch += 1;
        told.wanted = wanted;
    }

    fn steer_as_heard(&mut self, node: NodeId, told: &mut Told) {
        let (placement_epoch, wanted) = told
            .heard
            .get(&node)
            .cloned()
            .unwrap_or_else(|| (0, NODES.to_vec()));
        if self.reconfigure(node, &wanted) && placement_epoch == told.placement_epoch {
            for other in self.nodes.clone() {
                if !wanted.contains(&other) {
                    self.remove(other);
                }
            }
        }
    }
}

#[test]
fn a_candidate_with_possible_log_loss_gets_no_vote() {
    let mut world = World::new(11);
    world.event(NodeId(1), Event::Campaign);
    world.heal();
    assert!(world.propose(4));
    world.heal();
    // The new replicas cannot tell whether their addition was meant for them or for predecessors.
    world.may_have_lost_log = true;
    world.added_since_epoch = 2;
    for node in [4, 5] {
        world.join(NodeId(node));
    }
    // The new replicas get no ticks, so they send no log reports either.
    for _ in 0..20 {
        world.settle();
        for node in NODES {
            world.reconfigure(node, &[1, 4, 5].map(NodeId));
            world.event(node, Event::Tick);
        }
    }
    assert_eq!(
        world.members(world.leader()),
        (&NODES[..], &[4, 5].map(NodeId)[..])
    );
    world.become_of(&[1, 4, 5].map(NodeId));
    world.heal();
    assert!(world.propose(8));
    world.heal();
    assert!(world.confirmed.ends_with(&[8]));
    world.check();
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 300, ..ProptestConfig::default() })]

    #[test]
    fn confirmed_entries_survive_membership_changes(seed in 1u64.., steps in 100usize..2_500) {
        let mut world = World::new(seed);
        let mut told = Told { placement_epoch: 0, wanted: NODES.to_vec(), heard: BTreeMap::new() };
        let mut value = 0;
        for _ in 0..steps {
            match world.pick(48) {
                0 => {
                    let node = world.any();
                    if world.replicas[&node].core.is_some() {
                        world.crash(node);
                        for peer in world.nodes.clone() {
                            world.event(peer, Event::PeerDown(node));
                        }
                    } else {
                        world.open(node);
                        for peer in world.nodes.clone() {
                            world.event(peer, Event::PeerUp(node));
                        }
                    }
                }
                1 if !world.packets.is_empty() => {
                    let lost = world.pick(world.packets.len());
                    world.lose(lost);
                }
                2 => {
                    // The failure detector briefly reports a peer as down by mistake.
                    let node = world.any();
                    let peer = world.any();
                    world.event(node, Event::PeerDown(peer));
                    world.event(node, Event::PeerUp(peer));
                }
                3 => {
                    let node = world.any();
                    let to = world.any();
                    world.event(node, Event::TransferLeader(to));
                }
                4 if world.pick(6) == 0 => world.place(&mut told),
                5 => {
                    let node = world.any();
                    told.heard.insert(node, (told.placement_epoch, told.wanted.clone()));
                }
                6..14 => {
                    if world.propose(value) {
                        value += 1;
                    }
                }
                14..20 => {
                    let node = world.any();
                    world.steer_as_heard(node, &mut told);
                }
                _ => world.step(),
            }
        }
        for node in world.nodes.clone() {
            if world.replicas[&node].core.is_none() {
                world.open(node);
            }
        }
        let wanted = told.wanted.clone();
        world.become_of(&wanted);
        world.heal();
        prop_assert_eq!(&world.nodes, &wanted);
        world.check();
    }
}

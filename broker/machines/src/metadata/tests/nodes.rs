//! Joining, forgetting nodes, and forced recovery.

use super::*;
use crate::metadata::SURVIVORS_MAX;

fn join(node: NodeId, name: &str, address: &str, data_dir_id: u64) -> Change {
    Change::JoinNode {
        node,
        name: name.into(),
        address: address.into(),
        data_dir_id,
    }
}

fn up(node: NodeId, incarnation: u64, name: &str, address: &str, data_dir_id: u64) -> Change {
    Change::NodeUp {
        process: process(node, incarnation),
        name: name.into(),
        address: address.into(),
        zone: String::new(),
        data_dir_id,
        version: version::LATEST,
        sessions_from: 0,
    }
}

/// A cluster of the live nodes 1 to `count`, each with incarnation and data directory id 10.
fn cluster(count: u64) -> Node {
    let mut node = Node::bootstrapped();
    for id in 1..=count {
        node.apply(&up(
            NodeId(id),
            10,
            &format!("n{id}"),
            &format!("h:{id}"),
            10,
        ));
    }
    node
}

fn on(replicas: &[u64]) -> DeclareQueue {
    let placement = Placement::replicated(NodeId::from_numbers(replicas), NodeId(replicas[0]));
    let name = replicas
        .iter()
        .map(u64::to_string)
        .collect::<Vec<_>>()
        .join("");
    DeclareQueue {
        placement,
        ..declare(&name)
    }
}

#[test]
fn joining_is_idempotent_and_refuses_conflicts() {
    let mut node = cluster(2);
    assert_eq!(node.catalog().membership_epoch(), 0);
    let effects = node.apply(&join(NodeId(3), "n3", "h:3", 20));
    assert!(
        effects
            .iter()
            .any(|effect| matches!(effect, Effect::NodesChanged))
    );
    let joined = node.catalog().node(NodeId(3)).expect("it joined").joined;
    assert!(joined > 0 && node.catalog().membership_epoch() == joined);
    // The node repeats its join request, as it would after a lost reply.
    assert!(
        node.apply(&join(NodeId(3), "n3", "h:3", 20)).len() == 1,
        "only the answer"
    );
    assert_eq!(
        node.catalog().node(NodeId(3)).expect("it joined").joined,
        joined
    );
    node.apply(&join(NodeId(3), "n3", "h:3", 21));
    let again = node.catalog().node(NodeId(3)).expect("it joined").clone();
    assert!(again.joined > joined && again.data_dir_id == 21 && !again.live);
    // A node that never started gets no replicas.
    assert_eq!(
        choose_replica_nodes(node.catalog(), NodeId(1), &[NodeId(1), NodeId(2)], &[], 3),
        [1, 2].map(NodeId)
    );
    node.apply(&up(NodeId(3), 22, "n3", "h:3", 21));
    assert_eq!(
        choose_replica_nodes(node.catalog(), NodeId(1), &[1, 2, 3].map(NodeId), &[], 3),
        [1, 2, 3].map(NodeId)
    );
    let here = node.catalog().node(NodeId(3)).expect("it joined").clone();
    assert!(here.live && here.joined == again.joined && here.first_group == again.first_group);
    // A member that returns without its disk is not a new node.
    assert!(
        node.apply(&join(NodeId(3), "n3", "h:3", 30)).len() == 1,
        "only the answer"
    );
    assert!(matches!(
        node.refused(&join(NodeId(4), "n3", "h:4", 1)),
        Refusal::NodeExists(_)
    ));
    assert!(matches!(
        node.refused(&join(NodeId(4), "n4", "h:3", 1)),
        Refusal::AddressInUse(..)
    ));
    assert!(matches!(
        node.refused(&join(NodeId::NONE, "n4", "h:4", 1)),
        Refusal::Malformed(_)
    ));
}

#[test]
fn forgetting_a_node_bans_its_data_directory() {
    let mut node = cluster(3);
    node.apply(&Change::DeclareQueue(on(&[1, 3])));
    let forget = Change::NodeForgotten { node: NodeId(3) };
    assert!(matches!(node.refused(&forget), Refusal::NodeStillAlive(name) if name == "n3"));
    node.apply(&Change::NodeDown {
        process: process(NodeId(3), 10),
    });
    let in_use = node.refused(&forget).to_string();
    assert_eq!(
        in_use,
        "node 'n3' is still to hold a replica of queue '13' in vhost '/'"
    );
    let group = node
        .catalog()
        .queue("/", "13")
        .expect("it was declared")
        .group;
    node.apply(&Change::DeleteQueue { group });
    node.apply(&up(NodeId(3), 12, "n3", "h:3", 10));
    node.apply(&Change::NodeDown {
        process: process(NodeId(3), 12),
    });
    node.apply(&forget);
    assert!(node.catalog().is_node_removed(NodeId(3)) && node.catalog().node(NodeId(3)).is_none());
    // `NodeUp` and join requests with the forgotten node's data directory have no effect.
    node.apply(&up(NodeId(3), 50, "n3", "h:3", 10));
    assert!(node.catalog().is_node_removed(NodeId(3)));
    assert!(matches!(
        node.refused(&join(NodeId(3), "n3", "h:3", 12)),
        Refusal::DataDirBanned(_)
    ));
    let members = [1, 2, 3].map(NodeId);
    assert_eq!(
        choose_replica_nodes(
            node.catalog(),
            NodeId(1),
            &[NodeId(1), NodeId(2)],
            &members,
            3
        ),
        [1, 2].map(NodeId)
    );
    // With a new data directory, n3 joins as a new node. The old directory stays banned.
    node.apply(&join(NodeId(3), "n3", "h:3", 60));
    node.apply(&up(NodeId(3), 60, "n3", "h:3", 60));
    assert!(
        !node.catalog().is_node_removed(NodeId(3))
            && node.catalog().is_data_dir_banned(NodeId(3), 12)
            && !node.catalog().is_data_dir_banned(NodeId(3), 60)
    );
    node.apply(&up(NodeId(3), 70, "n3", "h:3", 10));
    assert_eq!(
        node.catalog().node(NodeId(3)).expect("it joined").process,
        process(NodeId(3), 60)
    );
    let restored = node.restored();
    assert_eq!(
        restored.catalog().removed_nodes().collect::<Vec<_>>(),
        node.catalog().removed_nodes().collect::<Vec<_>>()
    );
    assert_eq!(
        restored.catalog().membership_epoch(),
        node.catalog().membership_epoch()
    );
}

#[test]
fn nothing_is_put_on_a_node_that_was_forgotten_since_it_was_proposed() {
    let mut node = cluster(3);
    node.apply(&Change::NodeDown {
        process: process(NodeId(3), 10),
    });
    node.apply(&Change::NodeForgotten { node: NodeId(3) });
    node.apply(&Change::DeclareQueue(on(&[3, 1, 2])));
    let queue = node
        .catalog()
        .queue("/", "312")
        .expect("it was declared")
        .clone();
    assert_eq!(
        (queue.replicas(), queue.preferred_leader()),
        (&[1, 2].map(NodeId)[..], NodeId(1))
    );
    let place = |replicas: &[u64]| {
        Change::pin_queue(queue.group, NodeId::from_numbers(replicas), NodeId(3))
    };
    node.apply(&place(&[2, 3]));
    let placed = node
        .catalog()
        .queue("/", "312")
        .expect("it is there")
        .clone();
    assert_eq!(
        (placed.target_replicas(), placed.preferred_leader()),
        (&[NodeId(2)][..], NodeId(2))
    );
    assert!(matches!(node.refused(&place(&[3])), Refusal::Malformed(_)));
    let nowhere = Change::DeclareQueue(on(&[3]));
    assert!(matches!(node.refused(&nowhere), Refusal::Malformed(_)));
    // With a new data directory, n3 joins as a new node and can get replicas again.
    node.apply(&join(NodeId(3), "n3", "h:3", 60));
    node.apply(&place(&[2, 3]));
    assert_eq!(
        node.catalog()
            .queue("/", "312")
            .expect("it is there")
            .target_replicas(),
        [2, 3].map(NodeId)
    );
}

#[test]
fn a_rejoining_node_can_change_its_address() {
    let mut node = cluster(2);
    node.apply(&join(NodeId(3), "n3", "h:3", 20));
    node.apply(&up(NodeId(3), 21, "n3", "h:3", 20));
    node.apply(&Change::NodeDown {
        process: process(NodeId(3), 21),
    });
    let before = node.catalog().node(NodeId(3)).expect("it joined").clone();
    // n3 rejoins from another machine, with an empty disk.
    let effects = node.apply(&join(NodeId(3), "n3", "h:9", 30));
    assert!(
        effects
            .iter()
            .any(|effect| matches!(effect, Effect::NodesChanged))
    );
    let moved = node.catalog().node(NodeId(3)).expect("it joined").clone();
    assert_eq!(
        (moved.address.as_str(), moved.joined, moved.process),
        ("h:9", before.joined, before.process)
    );
    // A rejoining node cannot take another node's address.
    let taken = node.refused(&join(NodeId(3), "n3", "h:1", 30));
    assert!(matches!(taken, Refusal::AddressInUse(..)));
    assert_eq!(
        node.restored()
            .catalog()
            .node(NodeId(3))
            .expect("it joined")
            .address,
        "h:9"
    );
}

#[test]
fn late_commands_of_a_forgotten_node_change_nothing() {
    let mut node = cluster(3);
    node.apply(&Change::NodeDown {
        process: process(NodeId(3), 10),
    });
    node.apply(&Change::NodeForgotten { node: NodeId(3) });
    for (incarnation, data_dir_id) in [(10, 10), (11, 10), (99, 10), (99, 99)] {
        let effects = node.apply(&up(NodeId(3), incarnation, "n3", "h:3", data_dir_id));
        assert!(effects.len() == 1, "only the answer, not {effects:?}");
        assert!(
            node.catalog().is_node_removed(NodeId(3)) && node.catalog().node(NodeId(3)).is_none()
        );
        node.apply(&Change::NodeDown {
            process: process(NodeId(3), incarnation),
        });
        assert!(node.catalog().node(NodeId(3)).is_none());
    }
}

#[test]
fn the_cluster_id_counts_forced_recoveries() {
    use crate::metadata::{nth_recovery_epoch, recovered_cluster_id, recovery_epoch_of};
    let (first, placement_epoch) = recovered_cluster_id("abc", 7);
    assert_eq!(
        (first.as_str(), placement_epoch),
        ("abc.1.0000000000000007", nth_recovery_epoch(1))
    );
    assert_eq!(
        recovered_cluster_id("abc", 7),
        (first.clone(), placement_epoch),
        "asked for again, it is the same"
    );
    assert_ne!(
        recovered_cluster_id("abc", 8).0,
        first,
        "others that go on apart are called otherwise"
    );
    assert_eq!(
        (recovery_epoch_of("abc"), recovery_epoch_of(&first)),
        (0, placement_epoch)
    );
    let (second, later) = recovered_cluster_id(&first, 7);
    assert_eq!(
        (second.as_str(), later),
        ("abc.2.0000000000000007", nth_recovery_epoch(2))
    );
    assert!(later > placement_epoch && placement_epoch > u64::from(u32::MAX) << 16);
}

#[test]
fn after_a_forced_recovery_no_queue_waits_for_a_founder_that_had_not_registered() {
    let mut node = cluster(2);
    assert_eq!(
        choose_replica_nodes(
            node.catalog(),
            NodeId(1),
            &[NodeId(1)],
            &[1, 2, 3, 4].map(NodeId),
            4
        ),
        [1, 2, 3, 4].map(NodeId)
    );
    let (cluster_id, _) = recovered_cluster_id(node.catalog().cluster_id(), 1);
    node.apply(&Change::ForceRecovery {
        survivors: vec![NodeId(1)],
        until: 99,
        cluster_id,
    });
    assert_eq!(
        choose_replica_nodes(
            node.catalog(),
            NodeId(1),
            &[NodeId(1), NodeId(3)],
            &[1, 2, 3, 4].map(NodeId),
            4
        ),
        [NodeId(1)]
    );
}

#[test]
fn forced_recovery_keeps_the_queues_that_have_a_surviving_replica() {
    let mut node = cluster(5);
    for replicas in [&[1, 4, 5][..], &[1, 2, 3], &[2, 3, 4], &[4], &[1], &[4, 5]] {
        node.apply(&Change::DeclareQueue(on(replicas)));
    }
    let force_recovery = |survivors: &[u64], id: &str| Change::ForceRecovery {
        survivors: NodeId::from_numbers(survivors),
        until: 99,
        cluster_id: id.into(),
    };
    assert!(matches!(
        node.refused(&force_recovery(&[], "x")),
        Refusal::Malformed(_)
    ));
    let too_many: Vec<u64> = (1..=SURVIVORS_MAX as u64 + 1).collect();
    assert!(matches!(
        node.refused(&force_recovery(&too_many, "x")),
        Refusal::Malformed(_)
    ));
    node.apply(&force_recovery(&[4, 5], "second"));
    let catalog = node.catalog();
    assert_eq!(catalog.cluster_id(), "second");
    assert_eq!(
        catalog.nodes().map(|(id, _)| id).collect::<Vec<_>>(),
        [4, 5].map(NodeId)
    );
    assert!((1..=3).all(|gone| catalog.is_node_removed(NodeId(gone))
        && catalog.is_data_dir_banned(NodeId(gone), 99)));
    let queue = |name: &str| catalog.queue("/", name).expect("none is deleted").clone();
    // This queue still has its quorum, so an ordinary move removes the lost replica.
    let moves = queue("145");
    assert_eq!(
        (moves.target_replicas(), moves.recovery_epoch()),
        (&[4, 5].map(NodeId)[..], 0)
    );
    assert!(moves.move_epoch().is_some());
    // This queue is recovered from one of its three replicas.
    let left = queue("234");
    assert_eq!(
        (
            left.replicas(),
            left.initial_voters(),
            left.preferred_leader()
        ),
        (&[NodeId(4)][..], &[NodeId(4)][..], NodeId(4))
    );
    assert!(left.recovery_epoch() > 0 && left.recovery_epoch() == left.placement_epoch());
    for lost in ["123", "1"] {
        assert!(
            queue(lost).is_lost() && queue(lost).move_epoch().is_none(),
            "{lost}"
        );
        assert!(
            node.restored()
                .catalog()
                .queue("/", lost)
                .is_some_and(|queue| queue.is_lost())
        );
    }
    for untouched in ["4", "45"] {
        assert_eq!(
            (
                queue(untouched).recovery_epoch(),
                queue(untouched).move_epoch()
            ),
            (0, None),
            "{untouched}"
        );
    }
    assert_eq!(
        node.restored()
            .catalog()
            .queue("/", "234")
            .expect("it is there")
            .placement,
        left.placement
    );
    // Repeating the recovery changes nothing.
    assert!(
        node.apply(&force_recovery(&[4, 5], "third")).len() == 1,
        "only the answer"
    );
    assert_eq!(node.catalog().cluster_id(), "second");
    // A later move does not undo the recovery.
    let group = left.group;
    node.apply(&Change::pin_queue(
        group,
        vec![NodeId(4), NodeId(5)],
        NodeId(4),
    ));
    let grown = node
        .catalog()
        .queue("/", "234")
        .expect("it is there")
        .clone();
    assert_eq!(
        (grown.initial_voters(), grown.recovery_epoch()),
        (&[NodeId(4)][..], left.recovery_epoch())
    );
    let alone = |survivors: &[u64], known_epoch| Change::ForceQueueRecovery {
        group,
        survivors: NodeId::from_numbers(survivors),
        known_epoch,
    };
    let known_epoch = left.recovery_epoch();
    assert!(matches!(
        node.refused(&alone(&[1], known_epoch)),
        Refusal::Malformed(_)
    ));
    assert!(matches!(
        node.refused(&alone(&[5], 0)),
        Refusal::AbandonedReplica(_)
    ));
    node.apply(&alone(&[5], known_epoch));
    let alone = node
        .catalog()
        .queue("/", "234")
        .expect("it is there")
        .clone();
    assert_eq!(
        (alone.replicas(), alone.initial_voters()),
        (&[NodeId(5)][..], &[NodeId(5)][..])
    );
    assert!(alone.recovery_epoch() > left.recovery_epoch());
}

#[test]
fn a_grown_queue_is_recovered_though_most_of_its_replicas_survive() {
    let mut node = cluster(5);
    node.apply(&Change::DeclareQueue(on(&[1, 2])));
    let group = node
        .catalog()
        .queue("/", "12")
        .expect("it is declared")
        .group;
    // Node 3 may still be a learner, and then there is no quorum without node 1.
    node.apply(&Change::pin_queue(
        group,
        vec![NodeId(1), NodeId(2), NodeId(3)],
        NodeId(2),
    ));
    node.apply(&Change::ForceRecovery {
        survivors: vec![NodeId(2), NodeId(3)],
        until: 99,
        cluster_id: "second".into(),
    });
    let queue = node
        .catalog()
        .queue("/", "12")
        .expect("it is there")
        .clone();
    assert_eq!(
        (queue.replicas(), queue.initial_voters()),
        (&[2, 3].map(NodeId)[..], &[2, 3].map(NodeId)[..])
    );
    assert!(queue.recovery_epoch() > 0 && queue.move_epoch().is_none());
}

//! Placement of queues' replicas on nodes.

use super::*;

#[test]
fn new_queues_are_placed_on_live_nodes_with_the_declaring_node_first() {
    let mut node = Node::bootstrapped();
    let check = |node: &Node, live: &[u64], size, expected: &[u64]| {
        assert_eq!(
            choose_replica_nodes(
                node.catalog(),
                NodeId(2),
                &NodeId::from_numbers(live),
                &[],
                size
            ),
            NodeId::from_numbers(expected)
        );
    };
    // Only the first node is known to the metadata.
    check(&node, &[], 3, &[2, 1]);
    // The other nodes are configured as members, but have not started yet.
    assert_eq!(
        choose_replica_nodes(
            node.catalog(),
            NodeId(2),
            &[NodeId(1)],
            &[1, 2, 3, 4].map(NodeId),
            3
        ),
        [2, 1, 3].map(NodeId)
    );
    for id in 2..=4 {
        node.apply(&Change::NodeUp {
            process: process(NodeId(id), 1),
            name: String::new(),
            address: String::new(),
            zone: String::new(),
            data_dir_id: 0,
            version: version::LATEST,
            sessions_from: 0,
        });
    }
    check(&node, &[1, 2, 3, 4], 3, &[2, 1, 3]);
    check(&node, &[1, 2, 3, 4], 1, &[2]);
    check(&node, &[1, 2, 3, 4], 0, &[2]);
    check(&node, &[1, 2, 3, 4], 9, &[2, 1, 3, 4]);
    // A node that is down gets a replica only if there are not enough live nodes.
    check(&node, &[2, 3, 4], 3, &[2, 3, 4]);
    check(&node, &[2, 3], 3, &[2, 3, 1]);
    let placement = Placement::replicated(vec![NodeId(1), NodeId(3)], NodeId(1));
    node.apply(&Change::DeclareQueue(DeclareQueue {
        placement,
        ..declare("q")
    }));
    check(&node, &[1, 2, 3, 4], 2, &[2, 4]);
}

#[test]
fn a_moved_queue_keeps_its_identity() {
    let mut node = Node::bootstrapped();
    let Outcome::Queue(queue) = node.outcome(&Change::DeclareQueue(declare("q"))) else {
        panic!("not declared")
    };
    let group = queue.group;
    let before = node.catalog().routing_version();
    assert_eq!(queue.initial_voters(), [1, 2, 3].map(NodeId));
    let place =
        |replicas: &[u64], leader| Change::pin_queue(group, NodeId::from_numbers(replicas), leader);
    let check = |node: &Node, replicas: &[u64], wanted: &[u64]| {
        let by_name = node.catalog().queue("/", "q").expect("it is there").clone();
        assert_eq!(by_name.replicas(), NodeId::from_numbers(replicas));
        assert_eq!(by_name.target_replicas(), NodeId::from_numbers(wanted));
        let by_group = node
            .catalog()
            .queue_by_group(group)
            .expect("it is there")
            .clone();
        assert_eq!(by_group.placement, by_name.placement);
        by_name
    };
    let effects = node.apply(&place(&[3, 4, 5], NodeId(4)));
    assert!(
        matches!(effects.as_slice(), [Effect::QueuePlacementChanged(queue), _] if queue.group == group)
    );
    assert!(node.catalog().routing_version() > before);
    // Until the group has moved, its replicas are on both the old and the new nodes.
    let moving = check(&node, &[1, 2, 3, 4, 5], &[3, 4, 5]);
    assert_eq!(
        (moving.initial_voters(), moving.preferred_leader()),
        (&[1, 2, 3].map(NodeId)[..], NodeId(4))
    );
    let first = moving.move_epoch().expect("it moves");

    // Changing the leader does not start a new move. Changing the replicas does.
    node.apply(&place(&[5, 4, 3], NodeId(5)));
    assert_eq!(
        check(&node, &[1, 2, 3, 4, 5], &[5, 4, 3]).move_epoch(),
        Some(first)
    );
    node.apply(&place(&[1, 4], NodeId::NONE));
    let second = check(&node, &[1, 2, 3, 4, 5], &[1, 4])
        .move_epoch()
        .expect("it moves");
    assert_ne!(first, second);
    assert!(
        node.apply(&Change::QueueMoved {
            group,
            placement_epoch: first
        })
        .len()
            == 1,
        "only the answer"
    );
    check(&node, &[1, 2, 3, 4, 5], &[1, 4]);
    node.apply(&Change::QueueMoved {
        group,
        placement_epoch: second,
    });
    assert_eq!(check(&node, &[1, 4], &[1, 4]).move_epoch(), None);
    // A placement that only adds replicas is a move too: they have to catch up.
    node.apply(&place(&[1, 2, 4], NodeId(1)));
    let grown = check(&node, &[1, 4, 2], &[1, 2, 4]);
    assert_eq!(
        (grown.move_epoch().is_some(), grown.initial_voters()),
        (true, &[1, 2, 3].map(NodeId)[..])
    );
    for replicas in [&[][..], &[1, 1], &[0]] {
        assert!(matches!(
            node.refused(&place(replicas, NodeId::NONE)),
            Refusal::Malformed(_)
        ));
    }
}

#[test]
fn a_node_stays_drained_until_it_restarts() {
    let mut node = Node::bootstrapped();
    let up = |incarnation| Change::NodeUp {
        process: process(NodeId(2), incarnation),
        name: "b".into(),
        address: String::new(),
        zone: String::new(),
        data_dir_id: 0,
        version: version::LATEST,
        sessions_from: 0,
    };
    let drains = |node: &Node| {
        node.catalog()
            .nodes()
            .any(|(id, known)| id == NodeId(2) && known.draining)
    };
    let drain = |draining| Change::DrainNode {
        node: NodeId(2),
        draining,
    };
    assert!(matches!(node.refused(&drain(true)), Refusal::Malformed(_)));
    node.apply(&up(1));
    let effects = node.apply(&drain(true));
    assert!(matches!(
        effects.as_slice(),
        [Effect::NodeDrainingChanged(NodeId(2)), _]
    ));
    assert_eq!(node.apply(&drain(true)).len(), 1, "it drains already");
    node.apply(&up(1));
    assert!(drains(&node), "the same run says again that it is there");
    node.apply(&drain(false));
    assert!(!drains(&node));
    node.apply(&drain(true));
    node.apply(&up(2));
    assert!(!drains(&node));
}

#[test]
fn a_placement_must_suit_its_queue() {
    let mut node = Node::bootstrapped();
    let home = Placement::Transient {
        home: process(NodeId(1), 1),
    };
    let nowhere = Placement::replicated(Vec::new(), NodeId::NONE);
    for placement in [home, nowhere] {
        let refusal = node.refused(&Change::DeclareQueue(DeclareQueue {
            placement,
            ..declare("q")
        }));
        assert!(matches!(refusal, Refusal::Malformed(_)));
    }
    let exclusive = DeclareQueue {
        exclusive_owner: Some(session(1)),
        ..declare("q")
    };
    assert!(matches!(
        node.refused(&Change::DeclareQueue(exclusive)),
        Refusal::Malformed(_)
    ));
}

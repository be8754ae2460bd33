use warren_machines::metadata::{Arguments, Placement};
use warren_model::types::Table;
use warren_proto::GroupId;

use super::*;

fn led(group: GroupId, leader: NodeId, replicas: &[NodeId], log_len: u64) -> LeaderAssignment {
    let arguments = Table::new();
    let queue = Queue {
        group,
        vhost: "/".into(),
        name: format!("q{group}").into(),
        kind: Kind::Quorum,
        durable: true,
        declared_durable: true,
        auto_delete: false,
        exclusive_owner: None,
        settings: Arguments::from_table(Kind::Quorum, &arguments),
        arguments: (&arguments).into(),
        policies: warren_machines::metadata::EffectivePolicies::default(),
        pause: None,
        settings_epoch: 0,
        may_have_dead_letters: false,
        purpose: warren_machines::metadata::QueuePurpose::Ordinary,
        skipped_entries: Vec::new(),
        placement: Placement::replicated(replicas.to_vec(), leader),
    };
    LeaderAssignment {
        queue: Arc::new(queue),
        leader,
        log_len,
    }
}

fn leaders(led: &[LeaderAssignment]) -> Vec<(u64, u64)> {
    let mut leaders: Vec<_> = led
        .iter()
        .map(|led| (led.queue.group.get(), led.leader.get()))
        .collect();
    leaders.sort_unstable();
    leaders
}

#[test]
fn rebalancing_spreads_leaders_and_moves_the_shortest_queues() {
    let mut queues: Vec<LeaderAssignment> = (1..=6)
        .map(|group| {
            led(
                GroupId(group),
                NodeId(1),
                &[1, 2, 3].map(NodeId),
                100 - group,
            )
        })
        .collect();
    balance(&mut queues, &[1, 2, 3].map(NodeId));
    let moved = leaders(&queues);
    for node in [1, 2, 3] {
        assert_eq!(
            moved.iter().filter(|(_, leader)| *leader == node).count(),
            2,
            "{moved:?}"
        );
    }
    assert_eq!(
        moved[..2],
        [(1, 1), (2, 1)],
        "the longest stay where they are"
    );
}

#[test]
fn only_replicas_on_eligible_nodes_become_leaders() {
    let mut queues = vec![
        led(GroupId(1), NodeId(1), &[NodeId(1)], 1),
        led(GroupId(2), NodeId(1), &[NodeId(1), NodeId(4)], 1),
        led(GroupId(3), NodeId(1), &[NodeId(1), NodeId(2)], 1),
    ];
    balance(&mut queues, &[1, 2, 3].map(NodeId));
    assert_eq!(leaders(&queues), [(1, 1), (2, 1), (3, 2)]);
}

#[test]
fn a_node_that_drains_leads_nothing_that_others_can_lead() {
    let mut queues = vec![
        led(GroupId(1), NodeId(3), &[1, 2, 3].map(NodeId), 1),
        led(GroupId(2), NodeId(3), &[NodeId(3)], 1),
    ];
    balance(&mut queues, &[NodeId(1), NodeId(2)]);
    assert_eq!(leaders(&queues), [(1, 1), (2, 3)]);
}

#[test]
fn balanced_leaders_do_not_move() {
    let mut queues: Vec<LeaderAssignment> = (1..=3)
        .map(|group| led(GroupId(group), NodeId(group), &[1, 2, 3].map(NodeId), 1))
        .collect();
    balance(&mut queues, &[1, 2, 3].map(NodeId));
    assert_eq!(leaders(&queues), [(1, 1), (2, 2), (3, 3)]);
}

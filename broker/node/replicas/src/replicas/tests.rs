//! The state transitions of a group on node 1.

use warren_cluster::NodeId;
use warren_machines::metadata::{Arguments, EffectivePolicies, Kind, QueuePurpose};
use warren_model::types::table::EncodedTable;

use super::*;

pub(crate) mod catalog;

const OWN: NodeIncarnation = NodeIncarnation {
    node: NodeId(1),
    incarnation: 7,
};

fn queue(placement: Placement) -> Arc<Queue> {
    Arc::new(Queue {
        group: GroupId(9),
        vhost: "/".into(),
        name: "q".into(),
        kind: Kind::Quorum,
        durable: true,
        declared_durable: true,
        auto_delete: false,
        exclusive_owner: None,
        arguments: EncodedTable::default(),
        policies: EffectivePolicies::default(),
        settings: Arguments::default(),
        pause: None,
        settings_epoch: 0,
        may_have_dead_letters: false,
        placement,
        purpose: QueuePurpose::Ordinary,
        skipped_entries: Vec::new(),
    })
}

/// A queue with replicas on these nodes in this placement epoch.
fn on(replicas: &[NodeId], placement_epoch: u64) -> Arc<Queue> {
    queue(Placement::Replicated {
        wish: Default::default(),
        replicas: replicas.to_vec(),
        leader: NodeId::NONE,
        founders: vec![NodeId(1), NodeId(2), NodeId(3)],
        wanted: Vec::new(),
        placement_epoch,
        recovery_epoch: 0,
    })
}

/// A queue that was force-recovered from `survivor` and now has its replicas on `replicas`.
fn recovered(survivor: NodeId, replicas: &[NodeId], recovery_epoch: u64) -> Arc<Queue> {
    queue(Placement::Replicated {
        wish: Default::default(),
        replicas: replicas.to_vec(),
        leader: NodeId::NONE,
        founders: vec![survivor],
        wanted: Vec::new(),
        placement_epoch: recovery_epoch,
        recovery_epoch,
    })
}

fn placed(queue: Arc<Queue>) -> Event {
    Event::Placed {
        queue,
        stored: None,
    }
}

fn stored(queue: Arc<Queue>, placement_epoch: u64, recovery_epoch: u64) -> Event {
    let stored = Some(StoredEpochs {
        placement_epoch,
        recovery_epoch,
    });
    Event::Placed { queue, stored }
}

fn joined(stored: &[(GroupId, Option<Arc<Queue>>)]) -> Event {
    let leftovers = stored.iter().map(|(group, queue)| LeftoverGroup {
        group: *group,
        queue: queue.clone(),
        content: replica(0, false),
    });
    Event::Joined {
        leftovers: leftovers.collect(),
        has_skipped_entries: false,
    }
}

fn replica(placement_epoch: u64, is_salvaged: bool) -> LeftoverContent {
    LeftoverContent::Replica {
        placement_epoch,
        is_salvaged,
    }
}

fn joined_with(
    content: LeftoverContent,
    queue: Option<Arc<Queue>>,
    has_skipped_entries: bool,
) -> Event {
    Event::Joined {
        leftovers: vec![LeftoverGroup {
            group: GroupId(9),
            queue,
            content,
        }],
        has_skipped_entries,
    }
}

fn name(effect: &Effect) -> &'static str {
    match effect {
        Effect::Start(_) => "start",
        Effect::Place(_) => "place",
        Effect::Configure(_) => "configure",
        Effect::Retire(_) => "retire",
        Effect::RetireStored(_) => "retire stored",
        Effect::Delete(_) => "delete",
        Effect::DeleteStored(_) => "delete stored",
        Effect::ReportUndeclaredReplica(_) => "report undeclared",
        Effect::AnnounceAbandonedReplica(_) => "announce abandoned",
    }
}

fn state(replicas: &Replicas) -> &'static str {
    match replicas.state(GroupId(9)) {
        None => "gone",
        Some(State::Waiting(_)) => "waiting",
        Some(State::Running { .. }) => "running",
        Some(State::Retiring {
            after_retirement: AfterRetirement::Nothing,
        }) => "retiring",
        Some(State::Retiring {
            after_retirement: AfterRetirement::Start(_),
        }) => "retiring, then starts",
        Some(State::Retiring {
            after_retirement: AfterRetirement::Delete,
        }) => "retiring, then deleted",
        Some(State::Deleting) => "deleting",
    }
}

/// The node has joined before the first step, unless it does so in one of them.
#[track_caller]
fn check(steps: &[(Event, &str, &str)]) {
    let mut replicas = Replicas::new(OWN);
    replicas.has_joined = !steps
        .iter()
        .any(|(event, ..)| matches!(event, Event::Joined { .. }));
    for (at, (event, effects, after)) in steps.iter().enumerate() {
        let mut out = Vec::new();
        replicas.handle(event.clone(), &mut out);
        let done: Vec<&str> = out.iter().map(name).collect();
        assert_eq!(
            (done.join(", ").as_str(), state(&replicas)),
            (*effects, *after),
            "step {at}"
        );
    }
}

#[test]
fn a_replica_runs_while_the_metadata_place_it_here() {
    check(&[
        (placed(on(&[NodeId(2), NodeId(3)], 0)), "", "gone"),
        (placed(on(&[NodeId(1), NodeId(2)], 4)), "start", "running"),
        (placed(on(&[NodeId(1), NodeId(3)], 5)), "place", "running"),
        (
            Event::Configured(on(&[NodeId(1), NodeId(3)], 5)),
            "configure",
            "running",
        ),
        (placed(on(&[NodeId(2), NodeId(3)], 6)), "retire", "retiring"),
        (
            Event::Configured(on(&[NodeId(2), NodeId(3)], 6)),
            "",
            "retiring",
        ),
        (Event::Retired(GroupId(9)), "", "gone"),
        (Event::Retired(GroupId(9)), "", "gone"),
    ]);
}

#[test]
fn a_replica_that_comes_back_waits_until_the_one_before_is_deleted() {
    check(&[
        (placed(on(&[NodeId(1)], 0)), "start", "running"),
        (placed(on(&[NodeId(2)], 1)), "retire", "retiring"),
        (placed(on(&[NodeId(1)], 2)), "", "retiring, then starts"),
        (placed(on(&[NodeId(2)], 3)), "", "retiring"),
        (placed(on(&[NodeId(1)], 4)), "", "retiring, then starts"),
        (Event::Retired(GroupId(9)), "start", "running"),
        // The replica started in placement epoch 4, so it ignores the older placement.
        (placed(on(&[NodeId(2)], 3)), "", "running"),
        (placed(on(&[NodeId(2)], 5)), "retire", "retiring"),
    ]);
}

#[test]
fn a_deleted_queue_leaves_nothing() {
    check(&[
        (
            Event::Deleted(GroupId(9)),
            "delete, delete stored",
            "deleting",
        ),
        (joined(&[]), "", "gone"),
        (placed(on(&[NodeId(1)], 0)), "start", "running"),
        (Event::Deleted(GroupId(9)), "delete", "gone"),
    ]);
    check(&[
        (placed(on(&[NodeId(1)], 0)), "start", "running"),
        (placed(on(&[NodeId(2)], 1)), "retire", "retiring"),
        (
            Event::Deleted(GroupId(9)),
            "delete",
            "retiring, then deleted",
        ),
        (Event::Retired(GroupId(9)), "delete stored", "gone"),
    ]);
}

#[test]
fn decisions_that_a_restarted_node_applies_again_do_not_concern_a_later_replica() {
    check(&[
        (
            stored(on(&[NodeId(1), NodeId(2)], 0), 5, 0),
            "start",
            "running",
        ),
        (placed(on(&[NodeId(2), NodeId(3)], 3)), "", "running"),
        (placed(on(&[NodeId(1), NodeId(3)], 5)), "place", "running"),
        (placed(on(&[NodeId(2), NodeId(3)], 6)), "retire", "retiring"),
    ]);
}

#[test]
fn a_replica_whose_declaration_or_move_may_be_lost_stays_until_it_is_adopted() {
    let cases = [
        joined_with(replica(0, true), None, false),
        joined_with(replica(0, false), None, true),
        joined_with(LeftoverContent::Unreadable, None, false),
        joined_with(replica(5, true), Some(on(&[NodeId(2)], 4)), false),
    ];
    for joined in cases {
        check(&[
            (joined, "report undeclared", "gone"),
            (
                stored(on(&[1, 2, 3].map(NodeId), 7), 0, 0),
                "start",
                "running",
            ),
        ]);
    }
}

#[test]
fn lost_entries_keep_no_tombstone_and_no_replica_that_is_known_to_have_moved() {
    let tombstone = joined_with(LeftoverContent::Tombstone, None, true);
    check(&[(tombstone, "delete stored", "gone")]);

    let moved = joined_with(replica(4, true), Some(on(&[NodeId(2)], 5)), true);
    check(&[(moved, "retire stored", "retiring")]);
}

#[test]
fn what_is_left_of_earlier_runs_goes_once_the_node_has_joined() {
    check(&[(joined(&[(GroupId(9), None)]), "delete stored", "gone")]);
    check(&[(
        joined(&[(GroupId(9), Some(on(&[NodeId(2)], 1)))]),
        "retire stored",
        "retiring",
    )]);
    // A later `Placed` event starts the replica.
    check(&[(
        joined(&[(GroupId(9), Some(on(&[NodeId(1)], 1)))]),
        "",
        "gone",
    )]);
    // The data of a queue that is being deleted is left to its actor, which still needs it.
    check(&[
        (stored(on(&[NodeId(1)], 0), 0, 0), "start", "running"),
        (Event::Deleted(GroupId(9)), "delete", "deleting"),
        (joined(&[(GroupId(9), None)]), "", "gone"),
    ]);
}

#[test]
fn a_replica_that_an_earlier_run_may_have_deleted_does_not_begin_anew() {
    let waits = || (placed(on(&[1, 2, 3].map(NodeId), 0)), "", "waiting");
    check(&[
        waits(),
        (
            Event::Deleted(GroupId(9)),
            "delete, delete stored",
            "deleting",
        ),
        (joined(&[]), "", "gone"),
    ]);
    check(&[
        waits(),
        (placed(on(&[NodeId(2), NodeId(3)], 4)), "", "gone"),
        (joined(&[]), "", "gone"),
    ]);
    check(&[
        waits(),
        (placed(on(&[NodeId(1), NodeId(2)], 4)), "", "waiting"),
        (joined(&[]), "start", "running"),
    ]);
}

#[test]
fn a_replica_that_a_forced_recovery_gave_up_does_not_come_back() {
    // Placed here again after the recovery: the replica starts without its old data.
    check(&[
        (
            stored(recovered(NodeId(2), &[NodeId(1), NodeId(2)], 5), 0, 0),
            "announce abandoned, retire stored",
            "retiring, then starts",
        ),
        (Event::Retired(GroupId(9)), "start", "running"),
    ]);
    check(&[
        (
            stored(on(&[1, 2, 3].map(NodeId), 0), 0, 0),
            "start",
            "running",
        ),
        (
            stored(recovered(NodeId(2), &[NodeId(1), NodeId(2)], 5), 0, 0),
            "announce abandoned, retire",
            "retiring, then starts",
        ),
    ]);
    // The surviving replica starts with its data, and so does a replica that was added after the
    // recovery.
    check(&[(
        stored(recovered(NodeId(1), &[NodeId(1), NodeId(2)], 5), 0, 0),
        "start",
        "running",
    )]);
    check(&[(
        stored(recovered(NodeId(2), &[NodeId(1), NodeId(2)], 5), 5, 5),
        "start",
        "running",
    )]);
    // No replica of the queue survived the recovery, so none starts.
    let lost = Placement::Replicated {
        wish: Default::default(),
        replicas: vec![NodeId(1)],
        leader: NodeId::NONE,
        founders: Vec::new(),
        wanted: Vec::new(),
        placement_epoch: 5,
        recovery_epoch: 5,
    };
    check(&[(placed(queue(lost)), "", "gone")]);
}

#[test]
fn a_transient_queue_runs_on_its_home_in_one_run() {
    let transient = |incarnation| {
        let home = NodeIncarnation {
            node: NodeId(1),
            incarnation,
        };
        placed(queue(Placement::Transient { home }))
    };
    check(&[(transient(6), "", "gone")]);
    check(&[
        (transient(7), "start", "running"),
        (transient(7), "", "running"),
    ]);
}

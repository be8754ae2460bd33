//! Brings back a stored queue whose declaration or last move was in a lost entry of the metadata.

use warren_api::{Request, arguments};
use warren_cluster::GroupId;
use warren_machines::metadata::{
    Change, DeclareQueue, Placement, PlacementConstraints, check_new_queue,
};
use warren_proto::NodeId;

use crate::{Broker, Failure, Rows};

/// Declares a queue that goes on with the stored replicas of the group `id`. This node must
/// have one of them.
///
/// # Errors
/// If the declaration is invalid, the name or the group is in use, or the stored snapshot is of
/// another type of queue.
pub(crate) async fn adopt_queue(broker: &Broker, request: &Request) -> Rows {
    let group = request.parse("id")?;
    let is_forced = request.is_set("force");
    let fields =
        serde_json::from_str(request.optional("arguments").unwrap_or("{}")).map_err(|error| {
            Failure::invalid(format!("the arguments must be a JSON object: {error}"))
        })?;
    let declare = DeclareQueue {
        vhost: request.name("vhost").into(),
        name: request.name("queue").into(),
        durable: true,
        auto_delete: false,
        exclusive_owner: None,
        arguments: arguments::table_from_json(&fields)
            .map_err(|error| Failure::invalid(error.to_string()))?,
        placement: stored_placement(broker, group, is_forced)?,
    };
    if !(1..=usize::from(u8::MAX)).contains(&declare.name.len()) || declare.name.starts_with("amq.")
    {
        return Err(Failure::invalid(
            "a queue's name has 1 to 255 bytes, and does not begin with 'amq.'",
        ));
    }
    // Before its first snapshot, nothing shows that a queue is a stream. So no default may
    // decide that.
    if !declare.arguments.contains("x-queue-type") {
        return Err(Failure::invalid(
            "--arguments must have the queue's x-queue-type: classic, quorum or stream",
        ));
    }
    check_new_queue(&declare).map_err(|refusal| Failure::invalid(refusal.to_string()))?;

    let change = Change::AdoptQueue { group, declare };
    if !is_forced {
        check_snapshot(broker, group, &change)?;
        if broker.view.queue_by_group(group).is_some() {
            return Err(Failure::invalid(
                "the queue has other replicas now, and their messages would be dropped: stop \
                 its publishers, take those messages out, and add --force",
            ));
        }
    }
    broker.submit_rows(change).await
}

/// Where the group's replicas are, according to the one on this node.
fn stored_placement(
    broker: &Broker,
    group: GroupId,
    is_forced: bool,
) -> Result<Placement, Failure> {
    let unreadable = |error| {
        Failure::invalid(format!(
            "the replica of queue {group} cannot be read: {error}"
        ))
    };
    let Some(state) = broker.io.stored_replica_state(group).map_err(unreadable)? else {
        let text = format!("this node stores no queue {group}: ask a node whose log names that id");
        return Err(Failure::invalid(text));
    };
    let replicas = match broker.io.stored_voters(group, &state) {
        Ok(voters) => voters,
        Err(_) if is_forced => NodeId::from_numbers(&state.voters),
        Err(error) => return Err(unreadable(error)),
    };
    Ok(Placement::Replicated {
        replicas,
        leader: NodeId::NONE,
        wanted: Vec::new(),
        placement_epoch: state.placement_epoch,
        founders: NodeId::from_numbers(&state.voters),
        recovery_epoch: state.recovery_epoch,
        wish: PlacementConstraints::default(),
    })
}

/// Fails unless the queue that `change` declares can read the group's snapshot. Its replicas
/// would take the snapshot of another type for a damaged one.
fn check_snapshot(broker: &Broker, group: GroupId, change: &Change) -> Result<(), Failure> {
    let catalog = broker.view.catalog().dry_run([change].into_iter());
    let catalog = catalog.map_err(|refused| Failure::invalid(refused.refusal.to_string()))?;
    let queue = catalog
        .queue_by_group(group)
        .expect("the change has declared it");

    let kind = broker
        .info
        .protocols
        .kinds
        .for_queue(queue)
        .map_err(|error| Failure::invalid(error.to_string()))?;
    broker
        .io
        .check_snapshot_restorable(group, kind.new_machine(queue, &broker.directory))
        .map_err(|error| {
            let type_name = queue.kind.name();
            Failure::invalid(format!(
                "queue {group} cannot be read as a {type_name} queue: check x-queue-type ({error})"
            ))
        })
}

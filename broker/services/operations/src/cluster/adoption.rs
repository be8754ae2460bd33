//! Brings back a stored queue whose declaration or last move was in a lost entry of the metadata.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use warren_api::arguments::table_from_json;
use warren_api::{Access, Caller, Details, Effect, Failure, Handlers, Operation, Scope};
use warren_machines::metadata::{
    Change, DeclareQueue, Placement, PlacementConstraints, check_new_queue,
};
use warren_proto::{GroupId, NodeId};

use crate::Broker;

pub(super) fn register(handlers: &mut Handlers, broker: &Broker) {
    handlers.add::<AdoptQueue>(broker);
}

/// Declares a queue that goes on with the stored replicas of a group. The node that is called must
/// have one of them.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct AdoptQueue {
    pub vhost: String,
    pub queue: String,
    /// The id of the group, which the node's log names.
    pub id: u64,
    /// The arguments with which the queue was declared, as the text of a JSON object.
    pub arguments: Option<String>,
    /// Whether to go on although the replica is damaged or the queue has other ones.
    #[serde(default)]
    pub force: bool,
}

impl Operation for AdoptQueue {
    const NAME: &str = "adopt_queue";
    const ACCESS: Access = Access::ClusterSecret;
    type Reply = ();
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }

    fn effect(&self) -> Effect {
        let details = Details::new()
            .with("queue", &self.queue)
            .with("id", self.id)
            .with("force", self.force);
        Effect::Changes(details)
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<(), Failure> {
        let group = GroupId(self.id);
        let declare = self.declaration(broker, group)?;
        check_declaration(&declare)?;

        let change = Change::AdoptQueue { group, declare };
        if !self.force {
            check_snapshot(broker, group, &change)?;
            if broker.view.queue_by_group(group).is_some() {
                return Err(Failure::invalid(
                    "the queue has other replicas now, and their messages would be dropped: stop \
                     its publishers, take those messages out, and add --force",
                ));
            }
        }
        broker.submit(change).await
    }
}

impl AdoptQueue {
    fn declaration(&self, broker: &Broker, group: GroupId) -> Result<DeclareQueue, Failure> {
        let text = self.arguments.as_deref().unwrap_or("{}");
        let fields = serde_json::from_str(text).map_err(|error| {
            Failure::invalid(format!("the arguments must be a JSON object: {error}"))
        })?;
        let arguments =
            table_from_json(&fields).map_err(|error| Failure::invalid(error.to_string()))?;

        Ok(DeclareQueue {
            vhost: self.vhost.as_str().into(),
            name: self.queue.as_str().into(),
            durable: true,
            auto_delete: false,
            exclusive_owner: None,
            arguments,
            placement: stored_placement(broker, group, self.force)?,
        })
    }
}

fn check_declaration(declare: &DeclareQueue) -> Result<(), Failure> {
    let has_valid_length = (1..=usize::from(u8::MAX)).contains(&declare.name.len());
    if !has_valid_length || declare.name.starts_with("amq.") {
        return Err(Failure::invalid(
            "a queue's name has 1 to 255 bytes, and does not begin with 'amq.'",
        ));
    }
    // Before its first snapshot, nothing shows that a queue is a stream. So no default may decide
    // that.
    if !declare.arguments.contains("x-queue-type") {
        return Err(Failure::invalid(
            "--arguments must have the queue's x-queue-type: classic, quorum or stream",
        ));
    }
    check_new_queue(declare).map_err(|refusal| Failure::invalid(refusal.to_string()))?;
    Ok(())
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
        .machine_kinds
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

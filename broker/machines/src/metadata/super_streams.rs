//! Super streams. A super stream is a direct exchange with streams, its partitions, bound to it in
//! a fixed order.
//!
//! The metadata have no separate record of a super stream. So an exchange with streams that AMQP
//! clients declare in the same way is a super stream too.

use std::collections::BTreeSet;
use std::sync::Arc;

use warren_model::name::VhostName;
use warren_model::refusal::{Reason, Refusal};
use warren_model::types::short_str::LEN_MAX;
use warren_model::types::{Table, Value};
use warren_proto::NodeId;
use warren_proto::record::SessionId;

use super::arguments::Kind;
use super::catalog::Catalog;
use super::change::{Bind, Change, DeclareExchange, DeclareQueue, DeleteExchange};
use super::checks::{check_new_queue, check_queue_name};
use super::objects::{Binding, Destination, NodeIncarnation, Placement, Queue};
use super::placement::BulkPlacer;
use super::resource::Resource;

/// The binding argument that gives a partition's position in its super stream.
const PARTITION_ORDER_ARGUMENT: &str = "x-stream-partition-order";

/// A stream with the binding that makes it a partition.
type Partition<'a> = (&'a Arc<Queue>, &'a Arc<Binding>);

/// A super stream that is to be created.
#[derive(Clone, Debug)]
pub struct SuperStream {
    /// The name of the super stream, and so of its exchange.
    pub name: String,
    /// The name and the binding key of each partition.
    pub partitions: Vec<(String, String)>,
    /// The arguments of each partition's stream, including its `x-queue-type`.
    pub arguments: Table,
}

/// What decides where a new super stream's partitions get their replicas, besides the catalog.
#[derive(Clone, Copy, Debug)]
pub struct PartitionPlacementInput<'a> {
    /// The node that handles the request.
    pub local_node: NodeId,
    /// The configured members of the cluster, including those that have not started yet.
    pub members: &'a [NodeId],
    /// The nodes to avoid because they are slow.
    pub lagging_nodes: &'a [NodeId],
    /// The number of replicas, unless the arguments or a policy set it.
    pub group_size: usize,
}

impl SuperStream {
    /// The one change that creates the exchange, the streams and their bindings. `queues_max` is
    /// the cluster's limit on queues; 0: no limit.
    ///
    /// # Errors
    ///
    /// Refuses with [`Reason::Conflict`] if the exchange or a stream exists already, and with
    /// [`Reason::PreconditionFailed`] if a name, key or argument is invalid or the limit is
    /// reached.
    pub fn declaration_change(
        &self,
        catalog: &Catalog,
        vhost: &VhostName,
        placing: PartitionPlacementInput<'_>,
        queues_max: u64,
    ) -> Result<Change, Refusal> {
        self.check_names_and_keys()?;
        if catalog.exchange(vhost, &self.name).is_some() {
            return Err(already_exists_refusal(&Resource::exchange(
                vhost, &self.name,
            )));
        }
        let queue_count = catalog.queues_by_group.len() + self.partitions.len();
        if queues_max > 0 && queue_count as u64 > queues_max {
            return Err(precondition_failed(format!(
                "the cluster would have more than {queues_max} queues"
            )));
        }

        let mut changes = vec![Change::DeclareExchange(DeclareExchange {
            vhost: vhost.clone(),
            name: self.name.as_str().into(),
            kind: "direct".into(),
            durable: true,
            arguments: table_with("x-super-stream", true),
            ..DeclareExchange::default()
        })];

        let mut placer = BulkPlacer::new(catalog.clone(), placing.lagging_nodes);
        for ((name, key), order) in self.partitions.iter().zip(0_i64..) {
            if catalog.queue(vhost, name).is_some() {
                return Err(already_exists_refusal(&Resource::queue(vhost, name)));
            }
            let mut declare = self.unplaced_stream_declaration(vhost, name);
            check_new_queue(&declare)
                .map_err(|refusal| precondition_failed(refusal.to_string()))?;
            declare.placement = placer.place_queue(
                placing.local_node,
                placing.members,
                placing.group_size,
                &declare,
            );

            let bind = Bind {
                vhost: vhost.clone(),
                source: self.name.as_str().into(),
                destination: Destination::Queue(declare.name.clone()),
                routing_key: key.as_str().into(),
                arguments: table_with(PARTITION_ORDER_ARGUMENT, order),
                session: SessionId::SYSTEM,
            };
            changes.push(Change::DeclareQueue(declare));
            changes.push(Change::Bind(bind));
        }
        Ok(Change::All(changes))
    }

    /// Checks that the partitions' names are distinct, and that all names and binding keys are
    /// valid.
    fn check_names_and_keys(&self) -> Result<(), Refusal> {
        let mut partition_names = BTreeSet::new();
        for (name, _) in &self.partitions {
            let is_new = partition_names.insert(name);
            if !is_new {
                return Err(precondition_failed(format!(
                    "the partition '{name}' is named twice"
                )));
            }
        }

        for name in partition_names.into_iter().chain([&self.name]) {
            check_queue_name(name).map_err(|refusal| precondition_failed(refusal.to_string()))?;
            if name.is_empty() || name.contains(['\r', '\n']) {
                return Err(precondition_failed(format!(
                    "the name {name:?} is empty or has a line break"
                )));
            }
        }

        if self.partitions.iter().any(|(_, key)| key.len() > LEN_MAX) {
            return Err(precondition_failed(
                "a binding key has more than 255 bytes".to_owned(),
            ));
        }
        Ok(())
    }

    /// The declaration of the partition `name`, with a dummy placement that the caller replaces.
    fn unplaced_stream_declaration(&self, vhost: &VhostName, name: &str) -> DeclareQueue {
        DeclareQueue {
            vhost: vhost.clone(),
            name: name.into(),
            durable: true,
            auto_delete: false,
            exclusive_owner: None,
            arguments: self.arguments.clone(),
            placement: Placement::Transient {
                home: NodeIncarnation::default(),
            },
        }
    }
}

impl Catalog {
    /// The streams that are bound to the exchange `name`, each with its binding, in the order of
    /// the partitions. Those that are bound without a position come last.
    ///
    /// # Errors
    ///
    /// Refuses with [`Reason::NotFound`] if the exchange does not exist.
    pub fn super_stream_partitions(
        &self,
        vhost: &str,
        name: &str,
    ) -> Result<Vec<Partition<'_>>, Refusal> {
        self.require_exchange(vhost, name)?;

        let mut partitions = Vec::new();
        for binding in self.bindings_from(vhost, name) {
            if let Destination::Queue(queue_name) = &binding.destination
                && let Some(queue) = self.queue(vhost, queue_name)
                && queue.kind == Kind::Stream
            {
                partitions.push((queue, binding));
            }
        }

        partitions.sort_by_cached_key(|(_, binding)| partition_order(binding).unwrap_or(i64::MAX));
        Ok(partitions)
    }

    /// The one change that deletes a super stream with its partitions.
    ///
    /// # Errors
    ///
    /// Refuses if the exchange does not exist, or if a stream is bound to it without a position.
    /// The exchange is no super stream then, and its streams must not be deleted with it.
    pub fn super_stream_deletion(&self, vhost: &VhostName, name: &str) -> Result<Change, Refusal> {
        let mut changes = vec![Change::DeleteExchange(DeleteExchange {
            vhost: vhost.clone(),
            name: name.into(),
            if_unused: false,
        })];

        for (queue, binding) in self.super_stream_partitions(vhost, name)? {
            if binding
                .arguments
                .decode()
                .get(PARTITION_ORDER_ARGUMENT)
                .is_none()
            {
                return Err(precondition_failed(format!(
                    "'{name}' is no super stream: the stream '{}' is bound to it without \
                     {PARTITION_ORDER_ARGUMENT}",
                    queue.name
                )));
            }
            changes.push(Change::DeleteQueue { group: queue.group });
        }
        Ok(Change::All(changes))
    }
}

/// The position that a binding gives its partition, as a number or as a number in a string.
fn partition_order(binding: &Binding) -> Option<i64> {
    let arguments = binding.arguments.decode();
    let order = arguments.get(PARTITION_ORDER_ARGUMENT)?;
    order.as_i64().or_else(|| order.as_str()?.parse().ok())
}

/// A table with a single field.
fn table_with(key: &'static str, value: impl Into<Value>) -> Table {
    let mut table = Table::new();
    table.insert(key, value);
    table
}

fn precondition_failed(text: String) -> Refusal {
    Refusal::new(Reason::PreconditionFailed, text)
}

fn already_exists_refusal(resource: &Resource) -> Refusal {
    Refusal::new(Reason::Conflict, format!("{resource} exists already"))
}

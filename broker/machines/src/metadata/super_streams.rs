//! Super streams. One is a direct exchange to which its partitions, which are streams, are bound in
//! an order.
//!
//! The metadata know nothing more of it, so what AMQP clients declare in the same way is a super
//! stream too.

use std::collections::BTreeSet;
use std::sync::Arc;

use warren_model::name::VhostName;
use warren_model::refusal::{Reason, Refusal};
use warren_model::types::{Table, Value};
use warren_proto::NodeId;
use warren_proto::record::SessionId;

use super::{
    Bind, Binding, BulkPlacer, Catalog, Change, DeclareExchange, DeclareQueue, DeleteExchange,
    Destination, Kind, NodeIncarnation, Placement, Queue, Resource, check_new_queue,
    check_queue_name,
};

const ORDER: &str = "x-stream-partition-order";

/// A stream with its binding.
type Partition<'a> = (&'a Arc<Queue>, &'a Arc<Binding>);

/// A super stream that is to be made.
#[derive(Clone, Debug)]
pub struct SuperStream {
    pub name: String,
    /// The name and the binding key of each partition.
    pub partitions: Vec<(String, String)>,
    /// The arguments of each stream, with its type.
    pub arguments: Table,
}

impl SuperStream {
    /// The one change that makes it. The refusal is a [`Reason::Conflict`] if the exchange or a
    /// stream exists already. `local`, `members`, `group_size` and `lagging` are for the
    /// [`BulkPlacer`], and `queues_max` is the cluster's limit.
    pub fn declaration(
        &self,
        catalog: &Catalog,
        vhost: &VhostName,
        (local, members, group_size): (NodeId, &[NodeId], usize),
        lagging: &[NodeId],
        queues_max: u64,
    ) -> Result<Change, Refusal> {
        let invalid = |text: String| Refusal::new(Reason::PreconditionFailed, text);
        let exists = |resource: Resource| {
            Err(Refusal::new(
                Reason::Conflict,
                format!("{resource} exists already"),
            ))
        };
        let mut names = BTreeSet::new();
        for name in self.partitions.iter().map(|(name, _)| name) {
            if !names.insert(name) {
                return Err(invalid(format!("the partition '{name}' is named twice")));
            }
        }
        for name in names.iter().copied().chain([&self.name]) {
            check_queue_name(name).map_err(|refusal| invalid(refusal.to_string()))?;
            if name.is_empty() || name.contains(['\r', '\n']) {
                return Err(invalid(format!(
                    "the name {name:?} is empty or has a line break"
                )));
            }
        }
        if self
            .partitions
            .iter()
            .any(|(_, key)| key.len() > warren_model::types::short_str::LEN_MAX)
        {
            return Err(invalid("a binding key has more than 255 bytes".to_owned()));
        }
        if catalog.exchange(vhost, &self.name).is_some() {
            return exists(Resource::exchange(vhost, &self.name));
        }
        if queues_max > 0 && (catalog.all_queues().count() + names.len()) as u64 > queues_max {
            return Err(invalid(format!(
                "the cluster would have more than {queues_max} queues"
            )));
        }
        let name = self.name.as_str().into();
        let kind = "direct".into();
        let arguments = table("x-super-stream", true);
        let exchange = DeclareExchange {
            vhost: vhost.clone(),
            name,
            kind,
            durable: true,
            arguments,
            ..Default::default()
        };
        let mut changes = vec![Change::DeclareExchange(exchange)];
        let mut placer = BulkPlacer::new(catalog.clone(), lagging);
        for ((name, key), order) in self.partitions.iter().zip(0_i64..) {
            if catalog.queue(vhost, name).is_some() {
                return exists(Resource::queue(vhost, name));
            }
            let mut declare = DeclareQueue {
                vhost: vhost.clone(),
                name: name.as_str().into(),
                durable: true,
                auto_delete: false,
                exclusive_owner: None,
                arguments: self.arguments.clone(),
                placement: Placement::Transient {
                    home: NodeIncarnation {
                        node: local,
                        incarnation: 0,
                    },
                },
            };
            check_new_queue(&declare).map_err(|refusal| invalid(refusal.to_string()))?;
            declare.placement = placer.place(local, members, group_size, &declare);
            let bind = Bind {
                vhost: vhost.clone(),
                source: self.name.as_str().into(),
                destination: Destination::Queue(declare.name.clone()),
                routing_key: key.as_str().into(),
                arguments: table(ORDER, order),
                session: SessionId::SYSTEM,
            };
            changes.extend([Change::DeclareQueue(declare), Change::Bind(bind)]);
        }
        Ok(Change::All(changes))
    }
}

fn table(key: &'static str, value: impl Into<Value>) -> Table {
    let mut table = Table::new();
    table.insert(key, value);
    table
}

impl Catalog {
    /// The number of streams in all vhosts.
    pub fn stream_count(&self) -> usize {
        self.streams
    }

    /// The streams that are bound to an exchange, in their order.
    pub fn partitions(&self, vhost: &str, name: &str) -> Result<Vec<Partition<'_>>, Refusal> {
        self.expect_exchange(vhost, name)?;
        let bound = self.bindings_from(vhost, name).filter_map(|binding| {
            let Destination::Queue(queue) = &binding.destination else {
                return None;
            };
            Some((
                self.queue(vhost, queue)
                    .filter(|queue| queue.kind == Kind::Stream)?,
                binding,
            ))
        });
        let mut partitions = Vec::from_iter(bound);
        partitions.sort_by_cached_key(|(_, binding)| {
            let number = |order: &Value| order.as_i64().or_else(|| order.as_str()?.parse().ok());
            binding
                .arguments
                .unpack()
                .get(ORDER)
                .and_then(number)
                .unwrap_or(i64::MAX)
        });
        Ok(partitions)
    }

    /// The one change that deletes a super stream with its partitions.
    pub fn super_stream_deletion(&self, vhost: &VhostName, name: &str) -> Result<Change, Refusal> {
        let partitions = self.partitions(vhost, name)?;
        if let Some((queue, _)) = partitions
            .iter()
            .find(|(_, binding)| binding.arguments.unpack().get(ORDER).is_none())
        {
            let text = format!(
                "'{name}' is no super stream: the stream '{}' is bound to it without {ORDER}",
                queue.name
            );
            return Err(Refusal::new(Reason::PreconditionFailed, text));
        }
        let streams = partitions
            .into_iter()
            .map(|(queue, _)| Change::DeleteQueue { group: queue.group });
        let exchange = DeleteExchange {
            vhost: vhost.clone(),
            name: name.into(),
            if_unused: false,
        };
        Ok(Change::All(
            [Change::DeleteExchange(exchange)]
                .into_iter()
                .chain(streams)
                .collect(),
        ))
    }
}

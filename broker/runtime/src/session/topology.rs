//! Declares, inspects, binds, purges and deletes exchanges and queues.
//!
//! Permissions are checked first, then this node's copy of the metadata. A request that would change nothing is
//! answered from that copy; only real changes are proposed to the metadata group.

use std::borrow::Cow;
use std::sync::Arc;

use warren_core::exchange::Kind;
use warren_core::metadata::{
    Access, Bind, Binding, Change, DeclareExchange, DeclareQueue, DeleteExchange, Destination, NodeIncarnation,
    Placement, Queue, check_exchange_name, check_new_queue, check_queue_name, check_server_named, fill_in_type,
    place_hidden_queue, place_replicas,
};
use warren_core::model::{Table, Value};
use warren_core::name::{ExchangeName, QueueName, RoutingKey};
use warren_core::queue::client::{ChannelId, RequestKind};
use warren_proto::queue::Delete;
use warren_proto::record::Command;

use super::consume::refuse_stream;
use super::history::History;
use super::limits::{FEW_DECLARATIONS, TABLE_VALUES_MAX};
use super::{Answer, Operation, Progress, Reason, Refusal, Session};
use crate::direct_reply::is_reply_name;

/// The start of the names from [`Session::declare_temporary`].
pub const TEMPORARY_PREFIX: &str = "amq.dyn-";

/// An exchange as a client declares it.
pub struct NewExchange<'a> {
    pub name: &'a str,
    pub kind: &'a str,
    pub durable: bool,
    pub auto_delete: bool,
    pub internal: bool,
    pub arguments: &'a Table,
}

/// A queue as a client declares it.
pub struct NewQueue<'a> {
    /// The queue's name. If it is empty, the broker generates one.
    pub name: &'a str,
    pub durable: bool,
    pub exclusive: bool,
    pub auto_delete: bool,
    pub arguments: &'a Table,
}

/// Removes line breaks from a name, as RabbitMQ does.
pub fn without_line_breaks(name: &str) -> Cow<'_, str> {
    if name.contains(['\r', '\n']) { Cow::Owned(name.replace(['\r', '\n'], "")) } else { Cow::Borrowed(name) }
}

pub(super) fn check_arguments(arguments: &Table) -> Result<(), Refusal> {
    let count = arguments.count_values();
    if count <= TABLE_VALUES_MAX {
        return Ok(());
    }
    let text = format!("the arguments have {count} values, more than {TABLE_VALUES_MAX}");
    Err(Refusal::new(Reason::PreconditionFailed, text))
}

impl Session {
    /// Refuses unless the exchange exists.
    pub fn inspect_exchange(&mut self, name: &str) -> Result<(), Refusal> {
        let name = without_line_breaks(name);
        check_exchange_name(&name)?;
        self.allow_any("exchange", &name)?;
        self.catalog().expect_exchange(&self.vhost, &name)?;
        Ok(())
    }

    /// Declares an exchange, or checks that the existing one is the same.
    pub fn declare_exchange(&mut self, channel: ChannelId, new: &NewExchange<'_>) -> Result<Progress, Refusal> {
        check_arguments(new.arguments)?;
        let mut declare = DeclareExchange {
            vhost: self.vhost.clone(),
            name: ExchangeName::from(&*without_line_breaks(new.name)),
            kind: new.kind.to_owned(),
            durable: new.durable,
            auto_delete: new.auto_delete,
            internal: new.internal,
            arguments: new.arguments.detach(),
            delays: None,
        };
        check_exchange_name(&declare.name)?;
        self.allow(Access::Configure, "exchange", &declare.name)?;
        let catalog = self.catalog();
        if catalog.check_exchange_declare(&declare)?.is_some() {
            return Ok(Progress::Done(Answer::Changed));
        }
        if let Some(Value::LongStr(alternate)) = declare.arguments.get("alternate-exchange") {
            self.allow(Access::Read, "exchange", &declare.name)?;
            self.allow(Access::Write, "exchange", &String::from_utf8_lossy(alternate))?;
        }
        catalog.check_exchanges_max(&declare, self.limits.exchanges_max)?;
        self.count_declaration(&declare.arguments)?;
        if declare.kind.parse().is_ok_and(Kind::keeps_messages) {
            let limits = &self.limits;
            declare.delays = Some(place_hidden_queue(&catalog, self.id.node, &limits.members, limits.group_size));
        }
        Ok(self.change(channel, Change::DeclareExchange(declare), Operation::Change))
    }

    /// Deletes an exchange, if it exists.
    pub fn delete_exchange(&mut self, channel: ChannelId, name: &str, if_unused: bool) -> Result<Progress, Refusal> {
        let delete = DeleteExchange {
            vhost: self.vhost.clone(),
            name: ExchangeName::from(&*without_line_breaks(name)),
            if_unused,
        };
        check_exchange_name(&delete.name)?;
        self.allow(Access::Configure, "exchange", &delete.name)?;
        if self.catalog().check_exchange_delete(&delete)?.is_none() {
            return Ok(Progress::Done(Answer::Changed));
        }
        Ok(self.change(channel, Change::DeleteExchange(delete), Operation::Change))
    }

    /// Adds a binding, or removes it if `is_bound` is false. Succeeds if nothing needs to change.
    pub fn bind(
        &mut self,
        channel: ChannelId,
        source: &str,
        destination: Destination,
        (routing_key, arguments): (&str, &Table),
        is_bound: bool,
    ) -> Result<Progress, Refusal> {
        check_arguments(arguments)?;
        let source = without_line_breaks(source);
        self.allow_binding(&source, &destination, routing_key)?;
        let bind = Bind {
            vhost: self.vhost.clone(),
            source: ExchangeName::from(&*source),
            destination,
            routing_key: RoutingKey::from(routing_key),
            arguments: arguments.detach(),
            session: self.id,
        };
        let catalog = self.catalog();
        let existing = if is_bound { catalog.check_bind(&bind)? } else { catalog.check_unbind(&bind)? };
        if existing.is_some() == is_bound {
            return Ok(Progress::Done(Answer::Changed));
        }
        if !is_bound {
            return Ok(self.change(channel, Change::Unbind(bind), Operation::Change));
        }
        self.count_declaration(arguments)?;
        let operation = History::of(self, &bind).map_or(Operation::Change, Operation::Bind);
        Ok(self.change(channel, Change::Bind(bind), operation))
    }

    fn allow_binding(&mut self, source: &str, destination: &Destination, routing_key: &str) -> Result<(), Refusal> {
        match destination {
            Destination::Queue(name) if is_reply_name(name) => {
                let text = "cannot bind or unbind to a volatile (direct reply-to) queue";
                return Err(Refusal::new(Reason::Forbidden, text));
            }
            Destination::Queue(name) => self.allow(Access::Write, "queue", name)?,
            Destination::Exchange(name) => {
                check_exchange_name(name)?;
                check_exchange_name(source)?;
                self.allow(Access::Write, "exchange", name)?;
            }
        }
        self.allow(Access::Read, "exchange", source)?;
        self.allow_topic(Access::Read, source, routing_key)
    }

    /// The bindings that differ only in their arguments. Needs the permissions to add one.
    pub fn bindings(
        &mut self,
        source: &str,
        destination: &Destination,
        key: &str,
    ) -> Result<Vec<Arc<Binding>>, Refusal> {
        check_exchange_name(source)?;
        self.allow_binding(source, destination, key)?;
        let (catalog, mut steps) = (self.catalog(), 0);
        let all = catalog.bindings_to(&self.vhost, destination).inspect(|_| steps += 1);
        let found = all.filter(|binding| *binding.source == *source && *binding.routing_key == *key).cloned().collect();
        self.add_work(steps);
        Ok(found)
    }

    /// Looks a queue up, without checking any permission.
    pub fn find_queue(&mut self, name: &str) -> Option<Arc<Queue>> {
        self.catalog().queue(&self.vhost, name).cloned()
    }

    /// The name of the queue with this group id; empty if it was deleted.
    pub fn queue_name(&mut self, group: u64) -> QueueName {
        self.catalog().queue_by_group(group).map(|queue| queue.name.clone()).unwrap_or_default()
    }

    /// The names of a queue's nodes: the leader that the session's last request went to, and all. Without a queue,
    /// this node.
    pub fn queue_nodes(&mut self, queue: Option<&Queue>) -> (String, Vec<String>) {
        let (leader, replicas) = match queue.map(|queue| (self.queues.leader(queue.group), &queue.placement)) {
            Some((known, Placement::Replicated { leader, replicas, .. })) => {
                (known.unwrap_or(*leader), replicas.clone())
            }
            Some((_, Placement::Transient { home })) => (home.node, vec![home.node]),
            None => (self.id.node, vec![self.id.node]),
        };
        let catalog = self.catalog();
        let name = |node| Some(catalog.node(node)?.name.clone());
        (name(leader).unwrap_or_default(), replicas.into_iter().filter_map(name).collect())
    }

    /// Asks for a queue's message and consumer counts, even if it is exclusive to another session.
    pub fn observe_queue(&mut self, channel: ChannelId, name: QueueName) -> Result<Progress, Refusal> {
        self.allow_any("queue", &name)?;
        let catalog = self.catalog();
        let queue = catalog.expect_queue(&self.vhost, &name)?;
        Ok(self.count_queue(channel, queue, name, None, true))
    }

    /// Refuses unless the queue exists. The answer has the queue's message and consumer counts if `is_counted`,
    /// otherwise zeros.
    pub fn inspect_queue(
        &mut self,
        channel: ChannelId,
        name: QueueName,
        is_counted: bool,
    ) -> Result<Progress, Refusal> {
        self.allow_any("queue", &name)?;
        let catalog = self.catalog();
        let queue = catalog.expect_queue(&self.vhost, &name)?;
        queue.check_access(self.id)?;
        Ok(self.count_queue(channel, queue, name, None, is_counted))
    }

    /// Declares a queue, or checks that an existing one has the same settings. The answer has an existing queue's
    /// message and consumer counts if `is_counted`, otherwise zeros.
    pub fn declare_queue(
        &mut self,
        channel: ChannelId,
        new: &NewQueue<'_>,
        is_counted: bool,
    ) -> Result<Progress, Refusal> {
        self.tally.report.churn.queue_declared += 1;
        check_arguments(new.arguments)?;
        let name = if new.name.is_empty() {
            check_server_named(new.arguments)?;
            QueueName::from(self.random_name("amq.gen-"))
        } else {
            let name = without_line_breaks(new.name);
            check_queue_name(&name)?;
            QueueName::from(&*name)
        };
        self.declare_as(channel, name, new, is_counted)
    }

    /// Declares an exclusive queue with a generated name, for [`Session::delete_temporary`].
    pub fn declare_temporary(&mut self, channel: ChannelId) -> Result<Progress, Refusal> {
        self.tally.report.churn.queue_declared += 1;
        let name = QueueName::from(self.random_name(TEMPORARY_PREFIX));
        let new = NewQueue { name: "", durable: false, exclusive: true, auto_delete: false, arguments: &Table::new() };
        self.declare_as(channel, name, &new, false)
    }

    /// Deletes a queue from [`Session::declare_temporary`]. A channel that ends need not wait for that.
    pub fn delete_temporary(&mut self, channel: ChannelId, name: &str) -> Progress {
        match self.find_queue(name).map(|queue| queue.group) {
            Some(group) => self.change(channel, Change::DeleteQueue { group }, Operation::Change),
            None => Progress::Done(Answer::Changed),
        }
    }

    fn declare_as(
        &mut self,
        channel: ChannelId,
        name: QueueName,
        new: &NewQueue<'_>,
        is_counted: bool,
    ) -> Result<Progress, Refusal> {
        self.allow(Access::Configure, "queue", &name)?;
        let declare = DeclareQueue {
            vhost: self.vhost.clone(),
            name,
            durable: new.durable,
            auto_delete: new.auto_delete,
            exclusive_owner: new.exclusive.then_some(self.id),
            arguments: new.arguments.detach(),
            placement: Placement::Transient {
                home: NodeIncarnation { node: self.id.node, incarnation: self.id.incarnation },
            },
        };
        self.declare(channel, declare, is_counted)
    }

    /// Declares a queue whose name was checked. The nodes for the replicas of a durable queue are chosen here.
    pub(super) fn declare(
        &mut self,
        channel: ChannelId,
        mut declare: DeclareQueue,
        is_counted: bool,
    ) -> Result<Progress, Refusal> {
        let catalog = self.catalog();
        if let Some(vhost) = catalog.vhost(&declare.vhost) {
            fill_in_type(&vhost.default_queue_type, self.limits.default_queue_type, &mut declare);
        }
        let rules = &self.limits.queue_rules;
        let relaxed = catalog.queue(&declare.vhost, &declare.name).and_then(|existing| rules.relax(existing, &declare));
        if let Some(existing) = catalog.check_queue_declare(relaxed.as_ref().unwrap_or(&declare))? {
            let name = declare.name.clone();
            return Ok(self.count_queue(channel, &existing, name, Some(Box::new(declare)), is_counted));
        }
        rules.check_new(&declare).map_err(|text| Refusal::new(Reason::PreconditionFailed, text))?;
        catalog.check_queues_max(&declare, self.limits.queues_max)?;
        self.count_declaration(&declare.arguments)?;
        let settings = check_new_queue(&declare)?;
        if let Some(dead_letter_exchange) = &settings.dead_letter_exchange {
            self.allow(Access::Read, "queue", &declare.name)?;
            self.allow(Access::Write, "exchange", dead_letter_exchange)?;
        }
        if !declare.is_transient() {
            let (local, limits, lagging) = (self.id.node, &self.limits, self.view.lagging_peers());
            let (size, locator) = (limits.group_size, limits.leader_locator);
            declare.placement = place_replicas(&catalog, local, &limits.members, &lagging, size, locator, &declare);
        }
        self.owns_exclusive |= declare.exclusive_owner.is_some();
        Ok(self.change(channel, Change::DeclareQueue(declare), Operation::Declare))
    }

    /// Refuses a new queue, exchange or binding if those that exist take too much memory. Connections with many
    /// declarations are refused first. A virtual host that uses less than an equal share is never refused.
    fn count_declaration(&mut self, arguments: &Table) -> Result<(), Refusal> {
        self.declarations += 1 + arguments.to_bytes().len() / 1_024;
        let limit = self.limits.topology_bytes_max;
        let max = if self.declarations > FEW_DECLARATIONS { limit / 4 * 3 } else { limit };
        let memory = self.catalog().topology_memory(&self.vhost);
        if memory.has_room(max) {
            return Ok(());
        }
        let text = format!(
            "queues, exchanges and bindings take {} bytes, and limits.client_memory_max lets this connection declare \
             up to {max}",
            memory.total
        );
        Err(Refusal::new(Reason::PreconditionFailed, text))
    }

    fn count_queue(
        &mut self,
        channel: ChannelId,
        existing: &Queue,
        name: QueueName,
        declare: Option<Box<DeclareQueue>>,
        is_counted: bool,
    ) -> Progress {
        if is_counted {
            self.read(existing, channel, None);
            return Progress::Pending(Operation::Count { queue: name, declare });
        }
        // A declaration counts as use of the queue and restarts its expiry (`x-expires`).
        if existing.settings.expires_ms.is_some() {
            self.ask(existing.group, channel, RequestKind::Use, &Command::Stat);
        }
        Progress::Done(Answer::Queue { name, ready: 0, consumers: 0 })
    }

    /// Deletes the queue's ready messages.
    pub fn purge(&mut self, channel: ChannelId, name: QueueName) -> Result<Progress, Refusal> {
        self.allow(Access::Read, "queue", &name)?;
        let catalog = self.catalog();
        let queue = catalog.expect_queue(&self.vhost, &name)?;
        queue.check_access(self.id)?;
        refuse_stream("queue.purge", queue)?;
        self.ask(queue.group, channel, RequestKind::Purge, &Command::Purge);
        Ok(Progress::Pending(Operation::Purge { queue: name }))
    }

    /// Deletes a queue, if it exists.
    pub fn delete_queue(&mut self, channel: ChannelId, name: &str, delete: Delete) -> Result<Progress, Refusal> {
        self.allow(Access::Configure, "queue", name)?;
        let catalog = self.catalog();
        let Some(queue) = catalog.queue(&self.vhost, name) else {
            return Ok(Progress::Done(Answer::Deleted(0)));
        };
        queue.check_access(self.id)?;
        self.ask(queue.group, channel, RequestKind::Delete, &Command::Delete(delete));
        Ok(Progress::Pending(Operation::Delete { queue: Arc::clone(queue) }))
    }

    pub(super) fn change(&mut self, channel: ChannelId, change: Change, operation: Operation) -> Progress {
        self.submit(channel, change);
        Progress::Pending(operation)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arguments_have_a_bounded_number_of_values() {
        let nested = |count| {
            let mut table = Table::new();
            table.insert("a", Value::Array(vec![Value::Void; count]));
            table
        };
        assert_eq!(check_arguments(&nested(TABLE_VALUES_MAX - 1)).err(), None);
        let refusal = check_arguments(&nested(TABLE_VALUES_MAX)).expect_err("too many");
        assert_eq!(refusal.reason, Reason::PreconditionFailed);
    }
}

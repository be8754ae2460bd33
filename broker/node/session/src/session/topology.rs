//! Declares, inspects, binds, purges and deletes exchanges and queues.
//!
//! Permissions are checked first, then this node's copy of the metadata. A request that would
//! change nothing is answered from that copy, once the other nodes have it too; only real changes
//! are proposed to the metadata group.
//!
//! A change is *in force* once all nodes have it and route by it. A *binding* is AMQP's, from an
//! exchange to a queue or exchange. The *catalog* is this node's snapshot of the cluster's
//! metadata. The node's *lease* is the time for which it may route by its own copy of the metadata.
//! A *hidden queue* is one that the broker uses for itself, and that clients cannot see.

use std::borrow::Cow;
use std::sync::Arc;

use warren_directory::direct_reply::{QUEUE, is_reply_name};
use warren_machines::auth::Question;
use warren_machines::client::{ChannelId, RequestKind};
use warren_machines::metadata::arguments::validate_key_cache;
use warren_machines::metadata::{
    Access, Bind, Catalog, Change, DeclareExchange, DeclareQueue, DeleteExchange, Destination,
    Placement, Queue, check_exchange_name, check_new_queue, check_queue_name, check_server_named,
    fill_in_type, place_hidden_queue, place_replicas,
};
use warren_model::exchange::Kind;
use warren_model::name::{ExchangeName, QueueName, RoutingKey};
use warren_model::types::table::VALUES_MAX;
use warren_model::types::{Table, Value};
use warren_proto::queue::Delete;
use warren_proto::record::Command;

use super::consume::refuse_stream;
use super::history::History;
use super::limits::FEW_DECLARATIONS;
use super::operation::QueueRequest;
use super::undecided::{Retry, decided, must_wait};
use super::{Answer, DONE, Effect, Operation, Progress, Refusal, Session, Step, precondition};

/// The prefix of the queue names that [`Request::DeclareTemporary`](super::Request) generates.
pub const TEMPORARY_PREFIX: &str = "amq.dyn-";

/// For the count of a session's declarations, each this many bytes of arguments count as one more
/// declaration.
const ARGUMENT_BYTES_PER_DECLARATION: usize = 1_024;

/// Why a client asks for a queue that it does not declare.
#[derive(Clone, Copy, Debug)]
pub(super) enum Inspection {
    /// The client is going to use the queue, so one that is exclusive to another session is
    /// refused. The answer has the queue's counts only if `is_counted`.
    ForUse { is_counted: bool },
    /// The client only wants the queue's counts.
    CountsOnly,
}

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
    if name.contains(['\r', '\n']) {
        Cow::Owned(name.replace(['\r', '\n'], ""))
    } else {
        Cow::Borrowed(name)
    }
}

/// Refuses an arguments table with too many values.
pub(super) fn check_arguments(arguments: &Table) -> Result<(), Refusal> {
    let count = arguments.count_values();
    if count <= VALUES_MAX {
        return Ok(());
    }
    precondition(format!(
        "the arguments have {count} values, more than {VALUES_MAX}"
    ))
}

impl Session {
    /// Checks that an exchange exists. Any permission for it is enough.
    pub(super) fn inspect_exchange(&mut self, channel: ChannelId, name: &str) -> Step {
        let name = without_line_breaks(name);
        check_exchange_name(&name)?;
        if must_wait(self.allow_any(|access| Question::Exchange(access, &name)))? {
            return Retry::InspectExchange(name.into()).wait();
        }
        let id = self.catalog().expect_exchange(&self.vhost, &name)?.id;
        self.answer_when_in_force(channel, id)
    }

    /// Declares an exchange, or checks that the existing one is the same.
    pub(super) fn declare_exchange(&mut self, channel: ChannelId, new: &NewExchange<'_>) -> Step {
        check_arguments(new.arguments)?;
        let declare = DeclareExchange {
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
        self.declare_named_exchange(channel, declare)
    }

    /// Declares an exchange whose name is known to be valid, or checks that the existing one is the
    /// same.
    pub(super) fn declare_named_exchange(
        &mut self,
        channel: ChannelId,
        mut declare: DeclareExchange,
    ) -> Step {
        if must_wait(self.allow(Question::Exchange(Access::Configure, &declare.name)))? {
            return Retry::DeclareExchange(declare).wait();
        }
        let catalog = self.catalog();
        if let Some(existing) = catalog.check_exchange_declare(&declare)? {
            return self.answer_when_in_force(channel, existing.id);
        }

        if let Ok(kind) = declare.kind.parse() {
            validate_key_cache(kind, &declare.name, &declare.vhost, &declare.arguments)?;
        }
        if let Some(Value::LongStr(alternate)) = declare.arguments.get("alternate-exchange") {
            let source = Question::Exchange(Access::Read, declare.name.as_str());
            let allowed = self.allow_forwarding(source, &String::from_utf8_lossy(alternate), None);
            if must_wait(allowed)? {
                return Retry::DeclareExchange(declare).wait();
            }
        }
        catalog.check_exchanges_max(&declare, self.limits.exchanges_max)?;
        self.count_declaration(&declare.arguments)?;

        if declare.kind.parse().is_ok_and(Kind::keeps_messages) {
            declare.delays = Some(self.hidden_queue_placement(&catalog));
        }
        self.propose(channel, Change::DeclareExchange(declare), Operation::Change)
    }

    /// Chooses the nodes for the replicas of a new queue that the broker uses for itself, such as
    /// that of a delayed exchange.
    pub(super) fn hidden_queue_placement(&self, catalog: &Catalog) -> Placement {
        let limits = &self.limits;
        let lagging = self.view.lagging_peers();
        place_hidden_queue(
            catalog,
            self.id.node,
            &limits.members,
            &lagging,
            limits.group_size,
        )
    }

    /// Deletes an exchange, if it exists.
    pub(super) fn delete_exchange(
        &mut self,
        channel: ChannelId,
        name: &str,
        if_unused: bool,
    ) -> Step {
        let delete = DeleteExchange {
            vhost: self.vhost.clone(),
            name: ExchangeName::from(&*without_line_breaks(name)),
            if_unused,
        };
        check_exchange_name(&delete.name)?;
        if must_wait(self.allow(Question::Exchange(Access::Configure, &delete.name)))? {
            let name = name.into();
            return Retry::DeleteExchange { name, if_unused }.wait();
        }
        if self.catalog().check_exchange_delete(&delete)?.is_none() {
            return DONE;
        }
        self.propose(channel, Change::DeleteExchange(delete), Operation::Change)
    }

    /// Adds a binding if `is_bound`, and otherwise removes it. Succeeds if nothing needs to change.
    pub(super) fn bind(
        &mut self,
        channel: ChannelId,
        source: &str,
        destination: Destination,
        routing_key: &str,
        arguments: &Table,
        is_bound: bool,
    ) -> Step {
        check_arguments(arguments)?;
        let source = without_line_breaks(source);
        if must_wait(self.check_binding_change(&source, &destination, routing_key, is_bound))? {
            let retry = Retry::Bind {
                source: source.into(),
                destination,
                key: routing_key.into(),
                arguments: arguments.detach(),
                is_bound,
            };
            return retry.wait();
        }

        let bind = Bind {
            vhost: self.vhost.clone(),
            source: ExchangeName::from(&*source),
            destination,
            routing_key: RoutingKey::from(routing_key),
            arguments: arguments.detach(),
            session: self.id,
        };
        if is_bound {
            self.add_binding(channel, bind)
        } else {
            self.remove_binding(channel, bind)
        }
    }

    /// Refuses unless the user may add (`is_bound`) or remove a binding, and this node knows all
    /// current bindings.
    fn check_binding_change(
        &mut self,
        source: &str,
        destination: &Destination,
        routing_key: &str,
        is_bound: bool,
    ) -> Result<(), Refusal> {
        self.allow_binding(source, destination, routing_key)?;
        if is_bound && let Destination::Exchange(exchange) = destination {
            // A message may match the binding by one of its routing keys, and the destination
            // exchange then routes it by all of them. So the user needs permission for any key
            // there.
            self.allow_forwarded_key(exchange, None)?;
        }
        self.check_catalog_current()
    }

    /// Adds a binding unless it exists. If its source is an `x-recent-history` exchange, the recent
    /// messages are copied to the destination afterwards.
    fn add_binding(&mut self, channel: ChannelId, bind: Bind) -> Step {
        let catalog = self.catalog();
        if catalog.check_bind(&bind)?.is_some() {
            return self.answer_when_in_force(channel, catalog.routing_version());
        }
        self.count_declaration(&bind.arguments)?;

        let operation = match History::for_binding(&catalog, &bind) {
            Some(history) => Operation::Bind(history),
            None => Operation::Change,
        };
        self.propose(channel, Change::Bind(bind), operation)
    }

    /// Removes a binding, if it exists.
    fn remove_binding(&mut self, channel: ChannelId, bind: Bind) -> Step {
        let catalog = self.catalog();
        if catalog.check_unbind(&bind)?.is_none() {
            return self.answer_when_in_force(channel, catalog.routing_version());
        }
        self.propose(channel, Change::Unbind(bind), Operation::Change)
    }

    /// Checks that a queue exists. Any permission for it is enough.
    pub(super) fn inspect_queue(
        &mut self,
        channel: ChannelId,
        name: &str,
        inspection: Inspection,
    ) -> Step {
        let is_for_use = matches!(inspection, Inspection::ForUse { .. });
        let is_for_replies = is_reply_name(name) || (is_for_use && name == QUEUE);
        if is_for_replies && !self.login.is_internal {
            return self.inspect_requester(channel, name.into());
        }
        if must_wait(self.allow_any(|access| Question::Queue(access, name)))? {
            return Retry::InspectQueue(name.into(), inspection).wait();
        }

        let catalog = self.catalog();
        let queue = catalog.expect_queue(&self.vhost, name)?;
        let Inspection::ForUse { is_counted } = inspection else {
            return self.request_counts(channel, queue, None);
        };
        queue.check_access(self.id)?;
        if !self.is_in_force(queue.group) {
            let retry = Retry::InspectQueue(name.into(), inspection);
            return self.put_in_force(channel, Operation::InForce(Box::new(retry)));
        }
        if is_counted {
            self.request_counts(channel, queue, None)
        } else {
            self.answer_without_counts(channel, queue)
        }
    }

    /// Declares a queue, or checks that the existing one has the same settings. The answer has its
    /// counts only if `is_counted`.
    pub(super) fn declare_queue(
        &mut self,
        channel: ChannelId,
        new: &NewQueue<'_>,
        is_counted: bool,
    ) -> Step {
        self.tally.report().churn.queue_declared += 1;
        check_arguments(new.arguments)?;
        let name = if new.name.is_empty() {
            check_server_named(new.arguments)?;
            QueueName::from(self.random_name("amq.gen-"))
        } else {
            let name = without_line_breaks(new.name);
            check_queue_name(&name)?;
            QueueName::from(&*name)
        };
        let declare = self.queue_declaration(name, new);
        self.declare_named_queue(channel, declare, is_counted)
    }

    /// Declares an exclusive queue with a generated name.
    pub(super) fn declare_temporary(&mut self, channel: ChannelId) -> Step {
        self.tally.report().churn.queue_declared += 1;
        let name = QueueName::from(self.random_name(TEMPORARY_PREFIX));
        let new = NewQueue {
            name: "",
            durable: false,
            exclusive: true,
            auto_delete: false,
            arguments: &Table::new(),
        };
        let declare = self.queue_declaration(name, &new);
        self.declare_named_queue(channel, declare, false)
    }

    /// Deletes a queue that [`Session::declare_temporary`] has made, if it still exists.
    pub(super) fn delete_temporary(&mut self, channel: ChannelId, name: &str) -> Step {
        let catalog = self.catalog();
        let Some(queue) = catalog.queue(&self.vhost, name) else {
            return DONE;
        };
        let change = Change::DeleteQueue { group: queue.group };
        self.propose(channel, change, Operation::Change)
    }

    /// Builds the metadata declaration of the queue `new` under this name. Its placement is this
    /// node, which `create_queue` replaces if the queue needs replicas.
    fn queue_declaration(&self, name: QueueName, new: &NewQueue<'_>) -> DeclareQueue {
        DeclareQueue {
            vhost: self.vhost.clone(),
            name,
            durable: new.durable,
            auto_delete: new.auto_delete,
            exclusive_owner: new.exclusive.then_some(self.id),
            arguments: new.arguments.detach(),
            placement: Placement::Transient { home: self.home() },
        }
    }

    /// Declares a queue whose name is known to be valid, or checks that the existing one is the
    /// same. The answer has the queue's message and consumer counts only if `is_counted`.
    pub(super) fn declare_named_queue(
        &mut self,
        channel: ChannelId,
        mut declare: DeclareQueue,
        is_counted: bool,
    ) -> Step {
        if must_wait(self.allow(Question::Queue(Access::Configure, &declare.name)))? {
            return Retry::DeclareQueue {
                declare,
                is_counted,
            }
            .wait();
        }
        let catalog = self.catalog();
        if let Some(vhost) = catalog.vhost(&declare.vhost) {
            let node_default = self.limits.default_queue_type;
            fill_in_type(&vhost.default_queue_type, node_default, &mut declare);
        }

        // The node's rules may tolerate some differences from an existing queue.
        let relaxed = catalog
            .queue(&declare.vhost, &declare.name)
            .and_then(|existing| self.limits.queue_rules.relax(existing, &declare));
        match catalog.check_queue_declare(relaxed.as_ref().unwrap_or(&declare))? {
            Some(existing) => self.redeclare_queue(channel, &existing, declare, is_counted),
            None => self.create_queue(channel, declare, is_counted),
        }
    }

    /// Answers the declaration of a queue that exists with the same settings.
    fn redeclare_queue(
        &mut self,
        channel: ChannelId,
        existing: &Arc<Queue>,
        declare: DeclareQueue,
        is_counted: bool,
    ) -> Step {
        // Another node may have deleted the queue. Publishes would then be confirmed as unroutable.
        let lives_on_this_node = existing
            .home()
            .is_some_and(|home| home.node == self.id.node);
        if !lives_on_this_node && must_wait(self.check_catalog_current())? {
            return Retry::DeclareQueue {
                declare,
                is_counted,
            }
            .wait();
        }
        if !self.is_in_force(existing.group) {
            let retry = Retry::DeclareQueue {
                declare,
                is_counted,
            };
            return self.put_in_force(channel, Operation::InForce(Box::new(retry)));
        }
        if is_counted {
            self.request_counts(channel, existing, Some(Box::new(declare)))
        } else {
            self.answer_without_counts(channel, existing)
        }
    }

    /// Checks a new queue's settings and the limits, chooses the nodes for its replicas, and
    /// proposes it to the metadata group.
    fn create_queue(
        &mut self,
        channel: ChannelId,
        mut declare: DeclareQueue,
        is_counted: bool,
    ) -> Step {
        let catalog = self.catalog();
        if let Err(error) = self.limits.queue_rules.check_new(&declare) {
            return precondition(error.to_string());
        }
        catalog.check_queues_max(&declare, self.limits.queues_max)?;
        let settings = check_new_queue(&declare)?;
        if let Some(exchange) = &settings.dead_letter_exchange {
            let source = Question::Queue(Access::Read, declare.name.as_str());
            let key = settings.dead_letter_routing_key.as_deref();
            if must_wait(self.allow_forwarding(source, exchange, key))? {
                return Retry::DeclareQueue {
                    declare,
                    is_counted,
                }
                .wait();
            }
        }
        self.count_declaration(&declare.arguments)?;

        if !declare.is_transient() {
            declare.placement = place_replicas(
                &catalog,
                self.id.node,
                &self.limits.members,
                &self.view.lagging_peers(),
                self.limits.group_size,
                self.limits.leader_locator,
                &declare,
            );
        }
        if declare.exclusive_owner.is_some() {
            self.owns_exclusive = true;
        }
        self.propose(channel, Change::DeclareQueue(declare), Operation::Declare)
    }

    /// Checks the permissions for naming `exchange` as an alternate or dead-letter exchange:
    /// reading from `source`, and publishing to `exchange` with `key`, or with any routing key if
    /// that is `None`.
    fn allow_forwarding(
        &mut self,
        source: Question<&str>,
        exchange: &str,
        key: Option<&str>,
    ) -> Result<(), Refusal> {
        self.allow(source)?;
        self.allow(Question::Exchange(Access::Write, exchange))?;
        self.allow_forwarded_key(exchange, key)
    }

    /// Counts a new queue, exchange or binding, and refuses it if the existing ones take too much
    /// memory. Connections that have made many declarations are refused first. A virtual host that
    /// uses less than an equal share of that memory is never refused.
    pub(super) fn count_declaration(&mut self, arguments: &Table) -> Result<(), Refusal> {
        self.declarations += 1 + arguments.to_bytes().len() / ARGUMENT_BYTES_PER_DECLARATION;
        let limit = self.limits.topology_bytes_max;
        let max = if self.declarations > FEW_DECLARATIONS {
            limit / 4 * 3
        } else {
            limit
        };

        let memory = self.catalog().topology_memory(&self.vhost);
        if memory.has_room(max) {
            return Ok(());
        }
        precondition(format!(
            "queues, exchanges and bindings take {} bytes, and limits.client_memory_max lets this \
             connection declare up to {max}",
            memory.total
        ))
    }

    /// Asks a queue for its message and consumer counts. `declare` is repeated if the queue turns
    /// out to be deleted.
    fn request_counts(
        &mut self,
        channel: ChannelId,
        queue: &Arc<Queue>,
        declare: Option<Box<DeclareQueue>>,
    ) -> Step {
        self.read_queue(queue, channel, None);
        Operation::Queue(Arc::clone(queue), QueueRequest::Count(declare)).wait()
    }

    /// Answers at once that a queue exists, with zeros for its counts.
    fn answer_without_counts(&mut self, channel: ChannelId, queue: &Queue) -> Step {
        // A declaration counts as use of the queue and restarts its expiry (`x-expires`).
        if queue.settings.expires_ms.is_some() {
            self.ask_queue(queue.group, channel, RequestKind::Use, &Command::Stat);
        }
        self.answer_with_queue(queue, 0, 0)
    }

    /// Asks a queue to drop its ready messages.
    pub(super) fn purge(&mut self, channel: ChannelId, name: &str) -> Step {
        let Some(queue) = decided(self.readable_queue(name))? else {
            return Retry::Purge(name.into()).wait();
        };
        refuse_stream("queue.purge", &queue)?;
        self.ask_queue(queue.group, channel, RequestKind::Purge, &Command::Purge);
        Operation::Queue(queue, QueueRequest::Purge).wait()
    }

    /// Deletes a queue, if it exists. The queue itself is asked first, because only it can check
    /// the conditions in `delete`.
    pub(super) fn delete_queue(&mut self, channel: ChannelId, name: &str, delete: Delete) -> Step {
        if must_wait(self.allow(Question::Queue(Access::Configure, name)))? {
            return Retry::DeleteQueue(name.into(), delete).wait();
        }
        let catalog = self.catalog();
        let Some(queue) = catalog.queue(&self.vhost, name) else {
            return Ok(Progress::Done(Answer::Deleted(0)));
        };
        queue.check_access(self.id)?;

        let is_conditional = delete.if_empty || delete.if_unused;
        let command = Command::Delete(Delete {
            user: self.user.to_string(),
            ..delete
        });
        self.ask_queue(queue.group, channel, RequestKind::Delete, &command);
        Operation::Queue(Arc::clone(queue), QueueRequest::Delete { is_conditional }).wait()
    }

    /// Whether all nodes have the metadata changes up to the one with this id, and route by them.
    fn is_in_force(&mut self, change_id: u64) -> bool {
        // The predeclared exchanges have higher ids than the change that has made them.
        let routing_version = change_id.min(self.catalog().routing_version());
        self.view.lease().is_in_force(routing_version)
    }

    /// Answers a request for an exchange or binding that needs no change, once all nodes have the
    /// change with this id.
    ///
    /// A node that has lost its lease on the metadata says at once that an exchange exists. That is
    /// safe: a node that lacks the exchange refuses publishes to it, so none is lost.
    fn answer_when_in_force(&mut self, channel: ChannelId, change_id: u64) -> Step {
        if !self.io.has_lease || self.is_in_force(change_id) {
            DONE
        } else {
            self.put_in_force(channel, Operation::Change)
        }
    }

    /// Makes `operation` wait until all nodes have the metadata changes that this node has, and
    /// route by them.
    fn put_in_force(&mut self, channel: ChannelId, operation: Operation) -> Step {
        self.submitted += 1;
        self.effects.push(Effect::PutInForce(channel));
        operation.wait()
    }

    /// Proposes a change to the metadata group, and makes `operation` wait for its outcome.
    pub(super) fn propose(
        &mut self,
        channel: ChannelId,
        change: Change,
        operation: Operation,
    ) -> Step {
        self.submitted += 1;
        self.effects.push(Effect::Submit(channel, Box::new(change)));
        operation.wait()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::session::Reason;

    #[test]
    fn arguments_have_a_bounded_number_of_values() {
        let nested = |count| {
            let mut table = Table::new();
            table.insert("a", Value::Array(vec![Value::Void; count]));
            table
        };
        assert_eq!(check_arguments(&nested(VALUES_MAX - 1)).err(), None);
        let refusal = check_arguments(&nested(VALUES_MAX)).expect_err("too many");
        assert_eq!(refusal.reason, Reason::PreconditionFailed);
    }
}

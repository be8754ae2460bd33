//! Declares, inspects, binds, purges and deletes exchanges and queues.
//!
//! Permissions are checked first, then this node's copy of the metadata. A request that would
//! change nothing is answered from that copy, once the other nodes have it too; only real changes
//! are proposed to the metadata group.

use std::borrow::Cow;
use std::sync::Arc;

use warren_directory::direct_reply::{QUEUE, is_reply_name};
use warren_machines::auth::Question;
use warren_machines::client::{ChannelId, RequestKind};
use warren_machines::metadata::arguments::validate_key_cache;
use warren_machines::metadata::{
    Access, Bind, Change, DeclareExchange, DeclareQueue, DeleteExchange, Destination,
    NodeIncarnation, Placement, Queue, check_exchange_name, check_new_queue, check_queue_name,
    check_server_named, fill_in_type, place_hidden_queue, place_replicas,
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
use super::operation::Asked;
use super::undecided::{Retry, decided};
use super::{
    Answer, DONE, Effect, Operation, Progress, Reason, Refusal, Session, Step, precondition,
};

/// The start of the names from [`Request::DeclareTemporary`](super::Request).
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
    if name.contains(['\r', '\n']) {
        Cow::Owned(name.replace(['\r', '\n'], ""))
    } else {
        Cow::Borrowed(name)
    }
}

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
    pub(super) fn inspect_exchange(&mut self, channel: ChannelId, name: &str) -> Step {
        let name = without_line_breaks(name);
        check_exchange_name(&name)?;
        if decided(self.allow_any(|access| Question::Exchange(access, &name)))?.is_none() {
            return Retry::InspectExchange(name.into()).wait();
        }
        let id = self.catalog().expect_exchange(&self.vhost, &name)?.id;
        self.found(channel, id)
    }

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

    pub(super) fn declare_named_exchange(
        &mut self,
        channel: ChannelId,
        mut declare: DeclareExchange,
    ) -> Step {
        if decided(self.allow(Question::Exchange(Access::Configure, &declare.name)))?.is_none() {
            return Retry::DeclareExchange(declare).wait();
        }
        let catalog = self.catalog();
        if let Some(existing) = catalog.check_exchange_declare(&declare)? {
            return self.found(channel, existing.id);
        }
        if let Ok(kind) = declare.kind.parse() {
            validate_key_cache(kind, &declare.name, &declare.vhost, &declare.arguments)?;
        }
        if let Some(Value::LongStr(alternate)) = declare.arguments.get("alternate-exchange")
            && !self.allow_forwarding(
                Question::Exchange(Access::Read, &declare.name),
                &String::from_utf8_lossy(alternate),
                None,
            )?
        {
            return Retry::DeclareExchange(declare).wait();
        }
        catalog.check_exchanges_max(&declare, self.limits.exchanges_max)?;
        self.count_declaration(&declare.arguments)?;
        if declare.kind.parse().is_ok_and(Kind::keeps_messages) {
            let limits = &self.limits;
            let lagging = self.view.lagging_peers();
            declare.delays = Some(place_hidden_queue(
                &catalog,
                self.id.node,
                &limits.members,
                &lagging,
                limits.group_size,
            ));
        }
        self.change(channel, Change::DeclareExchange(declare), Operation::Change)
    }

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
        if decided(self.allow(Question::Exchange(Access::Configure, &delete.name)))?.is_none() {
            return Retry::DeleteExchange {
                name: name.into(),
                if_unused,
            }
            .wait();
        }
        if self.catalog().check_exchange_delete(&delete)?.is_none() {
            return DONE;
        }
        self.change(channel, Change::DeleteExchange(delete), Operation::Change)
    }

    pub(super) fn bind(
        &mut self,
        channel: ChannelId,
        source: &str,
        destination: Destination,
        (routing_key, arguments): (&str, &Table),
        is_bound: bool,
    ) -> Step {
        check_arguments(arguments)?;
        let source = without_line_breaks(source);
        let allowed = self
            .allow_binding(&source, &destination, routing_key)
            .and_then(|()| match &destination {
                // A message may match the binding by one of its keys, and is routed on by all.
                Destination::Exchange(exchange) if is_bound => {
                    self.allow_forwarded_key(exchange, None)
                }
                _ => Ok(()),
            });
        if decided(allowed.and_then(|()| self.check_current()))?.is_none() {
            let source = source.into();
            let key = routing_key.into();
            let arguments = arguments.detach();
            return Retry::Bind {
                source,
                destination,
                key,
                arguments,
                is_bound,
            }
            .wait();
        }
        let bind = Bind {
            vhost: self.vhost.clone(),
            source: ExchangeName::from(&*source),
            destination,
            routing_key: RoutingKey::from(routing_key),
            arguments: arguments.detach(),
            session: self.id,
        };
        let catalog = self.catalog();
        let existing = if is_bound {
            catalog.check_bind(&bind)?
        } else {
            catalog.check_unbind(&bind)?
        };
        if existing.is_some() == is_bound {
            return self.found(channel, catalog.routing_version());
        }
        if !is_bound {
            return self.change(channel, Change::Unbind(bind), Operation::Change);
        }
        self.count_declaration(arguments)?;
        let operation = History::of(self, &bind).map_or(Operation::Change, Operation::Bind);
        self.change(channel, Change::Bind(bind), operation)
    }

    /// `is_to_use`: a queue that is exclusive to another session is refused.
    pub(super) fn inspect_queue(
        &mut self,
        channel: ChannelId,
        name: &str,
        is_counted: bool,
        is_to_use: bool,
    ) -> Step {
        if (is_reply_name(name) || (is_to_use && name == QUEUE)) && !self.login.is_internal {
            return self.inspect_requester(channel, name.into());
        }
        if decided(self.allow_any(|access| Question::Queue(access, name)))?.is_none() {
            return Retry::InspectQueue {
                name: name.into(),
                is_counted,
                is_to_use,
            }
            .wait();
        }
        let catalog = self.catalog();
        let queue = catalog.expect_queue(&self.vhost, name)?;
        if is_to_use {
            queue.check_access(self.id)?;
        }
        if is_to_use && !self.is_in_force(queue.group) {
            let retry = Retry::InspectQueue {
                name: name.into(),
                is_counted,
                is_to_use,
            };
            return self.put_in_force(channel, Operation::InForce(Box::new(retry)));
        }
        self.count_queue(channel, queue, None, is_counted)
    }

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
        self.declare_as(channel, name, new, is_counted)
    }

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
        self.declare_as(channel, name, &new, false)
    }

    pub(super) fn delete_temporary(&mut self, channel: ChannelId, name: &str) -> Step {
        let Some(group) = self
            .catalog()
            .queue(&self.vhost, name)
            .map(|queue| queue.group)
        else {
            return DONE;
        };
        self.change(channel, Change::DeleteQueue { group }, Operation::Change)
    }

    fn declare_as(
        &mut self,
        channel: ChannelId,
        name: QueueName,
        new: &NewQueue<'_>,
        is_counted: bool,
    ) -> Step {
        let declare = DeclareQueue {
            vhost: self.vhost.clone(),
            name,
            durable: new.durable,
            auto_delete: new.auto_delete,
            exclusive_owner: new.exclusive.then_some(self.id),
            arguments: new.arguments.detach(),
            placement: Placement::Transient {
                home: NodeIncarnation {
                    node: self.id.node,
                    incarnation: self.id.incarnation,
                },
            },
        };
        self.declare(channel, declare, is_counted)
    }

    /// Declares a queue whose name was checked. The nodes for the replicas of a durable queue are
    /// chosen here.
    pub(super) fn declare(
        &mut self,
        channel: ChannelId,
        mut declare: DeclareQueue,
        is_counted: bool,
    ) -> Step {
        if decided(self.allow(Question::Queue(Access::Configure, &declare.name)))?.is_none() {
            return Retry::DeclareQueue {
                declare,
                is_counted,
            }
            .wait();
        }
        let catalog = self.catalog();
        if let Some(vhost) = catalog.vhost(&declare.vhost) {
            fill_in_type(
                &vhost.default_queue_type,
                self.limits.default_queue_type,
                &mut declare,
            );
        }
        let rules = &self.limits.queue_rules;
        let relaxed = catalog
            .queue(&declare.vhost, &declare.name)
            .and_then(|existing| rules.relax(existing, &declare));
        if let Some(existing) = catalog.check_queue_declare(relaxed.as_ref().unwrap_or(&declare))? {
            let is_own = existing
                .home()
                .is_some_and(|home| home.node == self.id.node);
            // Another node may have deleted it. Publishes would then be confirmed as unroutable.
            if !is_own && decided(self.check_current())?.is_none() {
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
            return self.count_queue(channel, &existing, Some(Box::new(declare)), is_counted);
        }
        rules
            .check_new(&declare)
            .map_err(|text| Refusal::new(Reason::PreconditionFailed, text))?;
        catalog.check_queues_max(&declare, self.limits.queues_max)?;
        let settings = check_new_queue(&declare)?;
        if let (Some(exchange), key) = (
            &settings.dead_letter_exchange,
            settings.dead_letter_routing_key.as_deref(),
        ) && !self.allow_forwarding(
            Question::Queue(Access::Read, &declare.name),
            exchange,
            key,
        )? {
            return Retry::DeclareQueue {
                declare,
                is_counted,
            }
            .wait();
        }
        self.count_declaration(&declare.arguments)?;
        if !declare.is_transient() {
            let local = self.id.node;
            let limits = &self.limits;
            let lagging = self.view.lagging_peers();
            let size = limits.group_size;
            let locator = limits.leader_locator;
            declare.placement = place_replicas(
                &catalog,
                local,
                &limits.members,
                &lagging,
                size,
                locator,
                &declare,
            );
        }
        self.owns_exclusive |= declare.exclusive_owner.is_some();
        self.change(channel, Change::DeclareQueue(declare), Operation::Declare)
    }

    /// Checks the permissions for an alternate or dead-letter exchange. Returns whether they are
    /// decided.
    fn allow_forwarding(
        &mut self,
        source: Question<&str>,
        exchange: &str,
        key: Option<&str>,
    ) -> Result<bool, Refusal> {
        let allowed = self
            .allow(source)
            .and_then(|()| self.allow(Question::Exchange(Access::Write, exchange)));
        Ok(decided(allowed.and_then(|()| self.allow_forwarded_key(exchange, key)))?.is_some())
    }

    /// Refuses a new queue, exchange or binding if those that exist take too much memory.
    /// Connections with many declarations are refused first. A virtual host that uses less than an
    /// equal share is never refused.
    pub(super) fn count_declaration(&mut self, arguments: &Table) -> Result<(), Refusal> {
        self.declarations += 1 + arguments.to_bytes().len() / 1_024;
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
        let text = format!(
            "queues, exchanges and bindings take {} bytes, and limits.client_memory_max lets this \
             connection declare up to {max}",
            memory.total
        );
        precondition(text)
    }

    fn count_queue(
        &mut self,
        channel: ChannelId,
        existing: &Arc<Queue>,
        declare: Option<Box<DeclareQueue>>,
        is_counted: bool,
    ) -> Step {
        if is_counted {
            self.read(existing, channel, None);
            return Operation::Queue(Arc::clone(existing), Asked::Count(declare)).wait();
        }
        // A declaration counts as use of the queue and restarts its expiry (`x-expires`).
        if existing.settings.expires_ms.is_some() {
            self.ask(existing.group, channel, RequestKind::Use, &Command::Stat);
        }
        self.queue_found(existing, 0, 0)
    }

    pub(super) fn purge(&mut self, channel: ChannelId, name: &str) -> Step {
        let Some(queue) = decided(self.readable(name))? else {
            return Retry::Purge(name.into()).wait();
        };
        refuse_stream("queue.purge", &queue)?;
        self.ask(queue.group, channel, RequestKind::Purge, &Command::Purge);
        Operation::Queue(queue, Asked::Purge).wait()
    }

    pub(super) fn delete_queue(&mut self, channel: ChannelId, name: &str, delete: Delete) -> Step {
        if decided(self.allow(Question::Queue(Access::Configure, name)))?.is_none() {
            return Retry::DeleteQueue(name.into(), delete).wait();
        }
        let catalog = self.catalog();
        let Some(queue) = catalog.queue(&self.vhost, name) else {
            return Ok(Progress::Done(Answer::Deleted(0)));
        };
        queue.check_access(self.id)?;
        let is_conditional = delete.if_empty || delete.if_unused;
        let delete = Command::Delete(Delete {
            user: self.user.to_string(),
            ..delete
        });
        self.ask(queue.group, channel, RequestKind::Delete, &delete);
        Operation::Queue(Arc::clone(queue), Asked::Delete { is_conditional }).wait()
    }

    /// Whether all nodes route by the catalog's changes up to the one with this id.
    fn is_in_force(&mut self, id: u64) -> bool {
        // The predeclared exchanges have higher ids than the change that has made them.
        let routing_version = id.min(self.catalog().routing_version());
        self.view.lease().is_in_force(routing_version)
    }

    /// Answers a request that has found its exchange or binding as the change with this id has left
    /// it. A node without a lease says at once that an exchange exists: a node that lacks the
    /// exchange refuses publishes, so none is lost.
    fn found(&mut self, channel: ChannelId, id: u64) -> Step {
        if !self.io.has_lease || self.is_in_force(id) {
            DONE
        } else {
            self.put_in_force(channel, Operation::Change)
        }
    }

    fn put_in_force(&mut self, channel: ChannelId, operation: Operation) -> Step {
        self.submitted += 1;
        self.effects.push(Effect::PutInForce(channel));
        operation.wait()
    }

    /// Proposes a change to the metadata group. The operation gets its outcome.
    pub(super) fn change(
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

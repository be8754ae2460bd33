//! Declares, inspects, binds, purges and deletes exchanges and queues.
//!
//! Permissions are checked first, then this node's copy of the metadata. A request that would
//! change nothing is answered from that copy, once the other nodes have it too; only real changes
//! are proposed to the metadata group.
//!
//! A change is *propagated* once all nodes have it and route by it. A *binding* is AMQP's, from an
//! exchange to a queue or exchange. The *catalog* is this node's snapshot of the cluster's
//! metadata. The node's *lease* is the time for which it may route by its own copy of the metadata.
//! A *hidden queue* is one that the broker uses for itself, and that clients cannot see.

use std::borrow::Cow;
use std::sync::Arc;

use warren_directory::direct_reply::{REPLY_TO_QUEUE, is_reply_name};
use warren_machines::auth::PermissionCheck;
use warren_machines::client::{ChannelId, RequestKind};
use warren_machines::metadata::arguments::validate_deduplication_arguments;
use warren_machines::metadata::{
    Access, Bind, Catalog, Change, DeclareExchange, DeclareQueue, DeleteExchange, Destination,
    Placement, Queue, apply_default_queue_type, check_exchange_name, check_may_be_server_named,
    check_new_queue, check_queue_name, place_hidden_queue, place_new_queue,
};
use warren_model::exchange::Kind;
use warren_model::name::{ExchangeName, QueueName, RoutingKey};
use warren_model::types::table::VALUES_MAX;
use warren_model::types::{Table, Value};
use warren_proto::GroupId;
use warren_proto::queue::{Delete, Deleted};
use warren_proto::record::Command;

use super::consume::refuse_if_stream;
use super::history::HistoryCopy;
use super::limits::HEAVY_DECLARER_THRESHOLD;
use super::operation::QueueRequest;
use super::removals::RemovalKind;
use super::suspended::{SuspendedRequest, is_check_pending, none_if_pending};
use super::{
    Answer, DONE, Effect, PendingOperation, Progress, Refusal, Session, StepResult,
    precondition_failed,
};

/// The prefix of the queue names that [`Request::DeclareTemporaryQueue`](super::Request) generates.
pub const TEMPORARY_QUEUE_PREFIX: &str = "amq.dyn-";

/// In the count of a session's declarations, every this many bytes of arguments count as one extra
/// declaration.
const ARGUMENT_BYTES_PER_DECLARATION: usize = 1_024;

/// Why a client looks up a queue without declaring it.
#[derive(Clone, Copy, Debug)]
pub(super) enum InspectionPurpose {
    /// The client is going to use the queue, so one that is exclusive to another session is
    /// refused. The answer has the queue's counts only if `wants_counts`.
    ForUse { wants_counts: bool },
    /// The client only wants the queue's counts.
    CountsOnly,
}

/// An exchange as a client declares it.
pub struct ExchangeDeclaration<'a> {
    pub name: &'a str,
    pub kind: &'a str,
    pub durable: bool,
    pub auto_delete: bool,
    pub internal: bool,
    pub arguments: &'a Table,
}

/// A queue as a client declares it.
pub struct QueueDeclaration<'a> {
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
pub(super) fn check_argument_count(arguments: &Table) -> Result<(), Refusal> {
    let count = arguments.count_values();
    if count <= VALUES_MAX {
        return Ok(());
    }
    precondition_failed(format!(
        "the arguments have {count} values, more than {VALUES_MAX}"
    ))
}

impl Session {
    /// Checks that an exchange exists. Any permission for it is enough.
    pub(super) fn inspect_exchange(&mut self, channel: ChannelId, name: &str) -> StepResult {
        let name = without_line_breaks(name);
        check_exchange_name(&name)?;
        if is_check_pending(
            self.authorize_any_access(|access| PermissionCheck::Exchange(access, &name)),
        )? {
            return SuspendedRequest::InspectExchange(name.into()).into_pending();
        }
        let id = self.catalog().require_exchange(&self.vhost, &name)?.id;
        self.answer_when_propagated(channel, id)
    }

    /// Declares an exchange, or checks that the existing one is the same.
    pub(super) fn declare_exchange(
        &mut self,
        channel: ChannelId,
        new: &ExchangeDeclaration<'_>,
    ) -> StepResult {
        check_argument_count(new.arguments)?;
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
        self.declare_validated_exchange(channel, declare)
    }

    /// Declares an exchange whose name is known to be valid, or checks that the existing one is the
    /// same.
    pub(super) fn declare_validated_exchange(
        &mut self,
        channel: ChannelId,
        mut declare: DeclareExchange,
    ) -> StepResult {
        if is_check_pending(
            self.authorize(PermissionCheck::Exchange(Access::Configure, &declare.name)),
        )? {
            return SuspendedRequest::DeclareExchange(declare).into_pending();
        }
        let catalog = self.catalog();
        if let Some(existing) = catalog.check_exchange_declare(&declare)? {
            return self.answer_when_propagated(channel, existing.id);
        }

        if let Ok(kind) = declare.kind.parse() {
            validate_deduplication_arguments(
                kind,
                &declare.name,
                &declare.vhost,
                &declare.arguments,
            )?;
        }
        if let Some(Value::LongStr(alternate)) = declare.arguments.get("alternate-exchange") {
            let source = PermissionCheck::Exchange(Access::Read, declare.name.as_str());
            let allowed =
                self.authorize_forwarding(source, &String::from_utf8_lossy(alternate), None);
            if is_check_pending(allowed)? {
                return SuspendedRequest::DeclareExchange(declare).into_pending();
            }
        }
        catalog.check_cluster_exchange_limit(&declare, self.limits.exchanges_max)?;
        self.admit_declaration(&declare.arguments)?;

        if declare.kind.parse().is_ok_and(Kind::stores_messages) {
            declare.delays = Some(self.hidden_queue_placement(&catalog));
        }
        self.propose_change(
            channel,
            Change::DeclareExchange(declare),
            PendingOperation::ChangeMetadata,
        )
    }

    /// Chooses the nodes for the replicas of a new queue that the broker uses for itself, such as
    /// that of a delayed exchange.
    pub(super) fn hidden_queue_placement(&self, catalog: &Catalog) -> Placement {
        let limits = &self.limits;
        let lagging = self.metadata_view.lagging_peers();
        place_hidden_queue(
            catalog,
            self.id.node,
            &limits.configured_nodes,
            &lagging,
            limits.default_replica_count,
        )
    }

    /// Deletes an exchange, if it exists.
    pub(super) fn delete_exchange(
        &mut self,
        channel: ChannelId,
        name: &str,
        if_unused: bool,
    ) -> StepResult {
        let delete = DeleteExchange {
            vhost: self.vhost.clone(),
            name: ExchangeName::from(&*without_line_breaks(name)),
            if_unused,
        };
        check_exchange_name(&delete.name)?;
        if is_check_pending(
            self.authorize(PermissionCheck::Exchange(Access::Configure, &delete.name)),
        )? {
            let name = name.into();
            return SuspendedRequest::DeleteExchange { name, if_unused }.into_pending();
        }
        if self.catalog().check_exchange_delete(&delete)?.is_none() {
            return DONE;
        }
        self.propose_change(
            channel,
            Change::DeleteExchange(delete),
            PendingOperation::ChangeMetadata,
        )
    }

    /// Adds a binding if `should_exist`, and otherwise removes it. Succeeds if nothing needs to
    /// change.
    pub(super) fn set_binding(
        &mut self,
        channel: ChannelId,
        source: &str,
        destination: Destination,
        routing_key: &str,
        arguments: &Table,
        should_exist: bool,
    ) -> StepResult {
        check_argument_count(arguments)?;
        let source = without_line_breaks(source);
        if is_check_pending(self.check_binding_change(
            &source,
            &destination,
            routing_key,
            should_exist,
        ))? {
            let retry = SuspendedRequest::SetBinding {
                source: source.into(),
                destination,
                key: routing_key.into(),
                arguments: arguments.detach(),
                should_exist,
            };
            return retry.into_pending();
        }

        let bind = Bind {
            vhost: self.vhost.clone(),
            source: ExchangeName::from(&*source),
            destination,
            routing_key: RoutingKey::from(routing_key),
            arguments: arguments.detach(),
            session: self.id,
        };
        if should_exist {
            self.add_binding(channel, bind)
        } else {
            self.remove_binding(channel, bind)
        }
    }

    /// Refuses unless the user may add (`should_exist`) or remove a binding, and this node knows
    /// all current bindings.
    fn check_binding_change(
        &mut self,
        source: &str,
        destination: &Destination,
        routing_key: &str,
        should_exist: bool,
    ) -> Result<(), Refusal> {
        self.authorize_binding(source, destination, routing_key)?;
        if should_exist && let Destination::Exchange(exchange) = destination {
            // A message may match the binding by one of its routing keys, and the destination
            // exchange then routes it by all of them. So the user needs permission for any key
            // there.
            self.authorize_forwarded_key(exchange, None)?;
        }
        self.check_catalog_current()
    }

    /// Adds a binding unless it exists. If its source is an `x-recent-history` exchange, the recent
    /// messages are copied to the destination afterwards.
    fn add_binding(&mut self, channel: ChannelId, bind: Bind) -> StepResult {
        let catalog = self.catalog();
        if catalog.check_bind(&bind)?.is_some() {
            return self.answer_when_propagated(channel, catalog.routing_version());
        }
        self.admit_declaration(&bind.arguments)?;

        let operation = match HistoryCopy::for_binding(&catalog, &bind) {
            Some(history) => PendingOperation::BindWithHistory(history),
            None => PendingOperation::ChangeMetadata,
        };
        self.propose_change(channel, Change::Bind(bind), operation)
    }

    /// Removes a binding, if it exists.
    fn remove_binding(&mut self, channel: ChannelId, bind: Bind) -> StepResult {
        let catalog = self.catalog();
        if catalog.check_unbind(&bind)?.is_none() {
            return self.answer_when_propagated(channel, catalog.routing_version());
        }
        self.propose_change(
            channel,
            Change::Unbind(bind),
            PendingOperation::ChangeMetadata,
        )
    }

    /// Checks that a queue exists. Any permission for it is enough.
    pub(super) fn inspect_queue(
        &mut self,
        channel: ChannelId,
        name: &str,
        inspection: InspectionPurpose,
    ) -> StepResult {
        let is_for_use = matches!(inspection, InspectionPurpose::ForUse { .. });
        let is_for_replies = is_reply_name(name) || (is_for_use && name == REPLY_TO_QUEUE);
        if is_for_replies && !self.login.is_internal {
            return self.inspect_reply_queue(channel, name.into());
        }
        if is_check_pending(
            self.authorize_any_access(|access| PermissionCheck::Queue(access, name)),
        )? {
            return SuspendedRequest::InspectQueue(name.into(), inspection).into_pending();
        }

        let catalog = self.catalog();
        let queue = catalog.require_queue(&self.vhost, name)?;
        let InspectionPurpose::ForUse { wants_counts } = inspection else {
            return self.request_queue_counts(channel, queue, None);
        };
        queue.check_exclusive_access(self.id)?;
        if !self.is_propagated(queue.group.get()) {
            let retry = SuspendedRequest::InspectQueue(name.into(), inspection);
            return self
                .await_propagation(channel, PendingOperation::AwaitPropagation(Box::new(retry)));
        }
        if wants_counts {
            self.request_queue_counts(channel, queue, None)
        } else {
            self.answer_without_counts(channel, queue)
        }
    }

    /// Declares a queue, or checks that the existing one has the same settings. The answer has its
    /// counts only if `wants_counts`.
    pub(super) fn declare_queue(
        &mut self,
        channel: ChannelId,
        new: &QueueDeclaration<'_>,
        wants_counts: bool,
    ) -> StepResult {
        self.statistics.next_report_mut().churn.queue_declared += 1;
        check_argument_count(new.arguments)?;
        let name = if new.name.is_empty() {
            check_may_be_server_named(new.arguments)?;
            QueueName::from(self.random_name("amq.gen-"))
        } else {
            let name = without_line_breaks(new.name);
            check_queue_name(&name)?;
            QueueName::from(&*name)
        };
        let declare = self.build_queue_declaration(name, new);
        self.declare_validated_queue(channel, declare, wants_counts)
    }

    /// Declares an exclusive queue with a generated name.
    pub(super) fn declare_temporary_queue(&mut self, channel: ChannelId) -> StepResult {
        self.statistics.next_report_mut().churn.queue_declared += 1;
        let name = QueueName::from(self.random_name(TEMPORARY_QUEUE_PREFIX));
        let new = QueueDeclaration {
            name: "",
            durable: false,
            exclusive: true,
            auto_delete: false,
            arguments: &Table::new(),
        };
        let declare = self.build_queue_declaration(name, &new);
        self.declare_validated_queue(channel, declare, false)
    }

    /// Deletes a queue that [`Session::declare_temporary_queue`] has made, if it still exists.
    pub(super) fn delete_temporary_queue(&mut self, channel: ChannelId, name: &str) -> StepResult {
        let catalog = self.catalog();
        let Some(queue) = catalog.queue(&self.vhost, name) else {
            return DONE;
        };
        let change = Change::DeleteQueue { group: queue.group };
        self.propose_change(channel, change, PendingOperation::ChangeMetadata)
    }

    /// Builds the metadata declaration of the queue `new` under this name. Its placement is this
    /// node, which `create_queue` replaces if the queue needs replicas.
    fn build_queue_declaration(&self, name: QueueName, new: &QueueDeclaration<'_>) -> DeclareQueue {
        DeclareQueue {
            vhost: self.vhost.clone(),
            name,
            durable: new.durable,
            auto_delete: new.auto_delete,
            exclusive_owner: new.exclusive.then_some(self.id),
            arguments: new.arguments.detach(),
            placement: Placement::Transient {
                home: self.node_incarnation(),
            },
        }
    }

    /// Declares a queue whose name is known to be valid, or checks that the existing one is the
    /// same. The answer has the queue's message and consumer counts only if `wants_counts`.
    pub(super) fn declare_validated_queue(
        &mut self,
        channel: ChannelId,
        mut declare: DeclareQueue,
        wants_counts: bool,
    ) -> StepResult {
        if is_check_pending(
            self.authorize(PermissionCheck::Queue(Access::Configure, &declare.name)),
        )? {
            return SuspendedRequest::DeclareQueue {
                declare,
                wants_counts,
            }
            .into_pending();
        }
        let catalog = self.catalog();
        if let Some(vhost) = catalog.vhost(&declare.vhost) {
            let node_default = self.limits.default_queue_type;
            apply_default_queue_type(&vhost.default_queue_type, node_default, &mut declare);
        }

        // The node's rules may tolerate some differences from an existing queue.
        let relaxed = catalog
            .queue(&declare.vhost, &declare.name)
            .and_then(|existing| {
                self.limits
                    .queue_rules
                    .relax_redeclaration(existing, &declare)
            });
        match catalog.check_queue_declare(relaxed.as_ref().unwrap_or(&declare))? {
            Some(existing) => self.redeclare_queue(channel, &existing, declare, wants_counts),
            None => self.create_queue(channel, declare, wants_counts),
        }
    }

    /// Answers the declaration of a queue that exists with the same settings.
    fn redeclare_queue(
        &mut self,
        channel: ChannelId,
        existing: &Arc<Queue>,
        declare: DeclareQueue,
        wants_counts: bool,
    ) -> StepResult {
        // Another node may have deleted the queue. Publishes would then be confirmed as unroutable.
        let lives_on_this_node = existing
            .transient_host()
            .is_some_and(|home| home.node == self.id.node);
        if !lives_on_this_node && is_check_pending(self.check_catalog_current())? {
            return SuspendedRequest::DeclareQueue {
                declare,
                wants_counts,
            }
            .into_pending();
        }
        if !self.is_propagated(existing.group.get()) {
            let retry = SuspendedRequest::DeclareQueue {
                declare,
                wants_counts,
            };
            return self
                .await_propagation(channel, PendingOperation::AwaitPropagation(Box::new(retry)));
        }
        if wants_counts {
            self.request_queue_counts(channel, existing, Some(Box::new(declare)))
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
        wants_counts: bool,
    ) -> StepResult {
        let catalog = self.catalog();
        if let Err(error) = self.limits.queue_rules.check_queue_allowed(&declare) {
            return precondition_failed(error.to_string());
        }
        catalog.check_cluster_queue_limit(&declare, self.limits.queues_max)?;
        let settings = check_new_queue(&declare)?;
        if let Some(exchange) = &settings.dead_letter_exchange {
            let source = PermissionCheck::Queue(Access::Read, declare.name.as_str());
            let key = settings.dead_letter_routing_key.as_deref();
            if is_check_pending(self.authorize_forwarding(source, exchange, key))? {
                return SuspendedRequest::DeclareQueue {
                    declare,
                    wants_counts,
                }
                .into_pending();
            }
        }
        self.admit_declaration(&declare.arguments)?;

        if !declare.is_transient() {
            declare.placement = place_new_queue(
                &catalog,
                self.id.node,
                &self.limits.configured_nodes,
                &self.metadata_view.lagging_peers(),
                self.limits.default_replica_count,
                self.limits.leader_locator,
                &declare,
            );
        }
        if declare.exclusive_owner.is_some() {
            self.has_exclusive_queues = true;
        }
        self.propose_change(
            channel,
            Change::DeclareQueue(declare),
            PendingOperation::DeclareQueue,
        )
    }

    /// Checks the permissions for naming `exchange` as an alternate or dead-letter exchange:
    /// reading from `source`, and publishing to `exchange` with `key`, or with any routing key if
    /// that is `None`.
    fn authorize_forwarding(
        &mut self,
        source: PermissionCheck<&str>,
        exchange: &str,
        key: Option<&str>,
    ) -> Result<(), Refusal> {
        self.authorize(source)?;
        self.authorize(PermissionCheck::Exchange(Access::Write, exchange))?;
        self.authorize_forwarded_key(exchange, key)
    }

    /// Counts a new queue, exchange or binding, and refuses it if the existing ones take too much
    /// memory. Connections that have made many declarations are refused first. A virtual host that
    /// uses less than an equal share of that memory is never refused.
    pub(super) fn admit_declaration(&mut self, arguments: &Table) -> Result<(), Refusal> {
        self.declaration_count += 1 + arguments.to_bytes().len() / ARGUMENT_BYTES_PER_DECLARATION;
        let limit = self.limits.topology_bytes_max;
        let max = if self.declaration_count > HEAVY_DECLARER_THRESHOLD {
            limit / 4 * 3
        } else {
            limit
        };

        let memory = self.catalog().topology_memory(&self.vhost);
        if memory.has_room(max) {
            return Ok(());
        }
        precondition_failed(format!(
            "queues, exchanges and bindings take {} bytes, and limits.client_memory_max lets this \
             connection declare up to {max}",
            memory.total_bytes
        ))
    }

    /// Asks a queue for its message and consumer counts. `declare` is repeated if the queue turns
    /// out to be deleted.
    fn request_queue_counts(
        &mut self,
        channel: ChannelId,
        queue: &Arc<Queue>,
        declare: Option<Box<DeclareQueue>>,
    ) -> StepResult {
        self.read_queue(queue, channel, None);
        PendingOperation::AwaitQueueReply(Arc::clone(queue), QueueRequest::Count(declare))
            .into_pending()
    }

    /// Answers at once that a queue exists, with zeros for its counts.
    fn answer_without_counts(&mut self, channel: ChannelId, queue: &Queue) -> StepResult {
        // A declaration counts as use of the queue and restarts its expiry (`x-expires`).
        if queue.settings.expires_ms.is_some() {
            self.send_queue_request(queue.group, channel, RequestKind::RecordUse, &Command::Stat);
        }
        self.answer_with_queue(queue, 0, 0)
    }

    /// Asks a queue to drop its ready messages.
    pub(super) fn purge_queue(&mut self, channel: ChannelId, name: &str) -> StepResult {
        let Some(queue) = none_if_pending(self.readable_queue(name))? else {
            return SuspendedRequest::Purge(name.into()).into_pending();
        };
        refuse_if_stream("queue.purge", &queue)?;
        self.send_queue_request(queue.group, channel, RequestKind::Purge, &Command::Purge);
        self.follow_queue_removal(channel, RemovalKind::Purge, &queue);
        PendingOperation::AwaitQueueReply(queue, QueueRequest::Purge).into_pending()
    }

    /// Deletes a queue, if it exists. The queue itself is asked first, because only it can check
    /// the conditions in `delete`.
    pub(super) fn delete_queue(
        &mut self,
        channel: ChannelId,
        name: &str,
        delete: Delete,
    ) -> StepResult {
        if is_check_pending(self.authorize(PermissionCheck::Queue(Access::Configure, name)))? {
            return SuspendedRequest::DeleteQueue(name.into(), delete).into_pending();
        }
        let catalog = self.catalog();
        let Some(queue) = catalog.queue(&self.vhost, name) else {
            let nothing = Deleted {
                count: 0,
                removed: Some(0),
            };
            return Ok(Progress::Done(Answer::Deleted(nothing)));
        };
        queue.check_exclusive_access(self.id)?;

        let is_conditional = delete.if_empty || delete.if_unused;
        let command = Command::Delete(Delete {
            user: self.display_user_name.to_string(),
            ..delete
        });
        self.send_queue_request(queue.group, channel, RequestKind::Delete, &command);
        self.follow_queue_removal(channel, RemovalKind::DeleteQueue, queue);
        PendingOperation::AwaitQueueReply(
            Arc::clone(queue),
            QueueRequest::Delete { is_conditional },
        )
        .into_pending()
    }

    /// Deletes the queue of a client's earlier session, if it still exists. The queue is not asked,
    /// so that the client can connect even if the queue has no leader.
    pub(super) fn delete_queue_at_clean_start(
        &mut self,
        channel: ChannelId,
        group: GroupId,
    ) -> StepResult {
        let catalog = self.catalog();
        let Some(queue) = catalog.queue_by_group(group) else {
            return DONE;
        };
        self.follow_queue_removal(channel, RemovalKind::DeleteQueueInMetadata, queue);
        let change = Change::DeleteQueue { group };
        self.propose_change(channel, change, PendingOperation::ChangeMetadata)
    }

    /// Whether all nodes have the metadata changes up to the one with this id, and route by them.
    fn is_propagated(&mut self, change_id: u64) -> bool {
        // The predeclared exchanges have higher ids than the change that has made them.
        let routing_version = change_id.min(self.catalog().routing_version());
        self.metadata_view
            .read_lease()
            .is_version_propagated(routing_version)
    }

    /// Answers a request for an exchange or binding that needs no change, once all nodes have the
    /// change with this id.
    ///
    /// A node that has lost its lease on the metadata says at once that an exchange exists. That is
    /// safe: a node that lacks the exchange refuses publishes to it, so none is lost.
    fn answer_when_propagated(&mut self, channel: ChannelId, change_id: u64) -> StepResult {
        if !self.io.has_read_lease || self.is_propagated(change_id) {
            DONE
        } else {
            self.await_propagation(channel, PendingOperation::ChangeMetadata)
        }
    }

    /// Makes `operation` wait until all nodes have the metadata changes that this node has, and
    /// route by them.
    fn await_propagation(&mut self, channel: ChannelId, operation: PendingOperation) -> StepResult {
        self.pending_proposal_count += 1;
        self.effects.push(Effect::AwaitMetadataPropagation(channel));
        operation.into_pending()
    }

    /// Proposes a change to the metadata group, and makes `operation` wait for its outcome.
    pub(super) fn propose_change(
        &mut self,
        channel: ChannelId,
        change: Change,
        operation: PendingOperation,
    ) -> StepResult {
        self.pending_proposal_count += 1;
        self.effects
            .push(Effect::ProposeChange(channel, Box::new(change)));
        operation.into_pending()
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
        assert_eq!(check_argument_count(&nested(VALUES_MAX - 1)).err(), None);
        let refusal = check_argument_count(&nested(VALUES_MAX)).expect_err("too many");
        assert_eq!(refusal.reason, Reason::PreconditionFailed);
    }
}

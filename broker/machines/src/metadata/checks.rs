//! Validation of changes. A connection runs these checks against its node's copy of the metadata
//! before it proposes a change, and the state machine runs the same ones when it applies the
//! change.
//!
//! Each function checks in the order in which clients expect the errors. A check also reports if
//! the change is already in effect, so that nothing needs to be proposed.

use std::sync::Arc;

use bytes::Bytes;
use warren_model::exchange;
use warren_model::name::VhostName;
use warren_model::types::{Table, Value};

use super::arguments::{self, Arguments, Kind};
use super::bounds::check_name_len;
use super::catalog::{BindingIdentity, Catalog, VhostContents};
use super::change::{Bind, Change, DeclareExchange, DeclareQueue, DeleteExchange};
use super::objects::{Binding, Destination, Exchange, Queue};
use super::refusal::Refusal;
use super::resource::Resource;

/// The prefix of the names that only the broker may give to queues and exchanges.
const RESERVED_PREFIX: &str = "amq.";

/// Checks that a client may declare a queue with this name, whether or not it exists.
///
/// # Errors
///
/// Refuses a name that begins with `amq.` or is too long.
pub fn check_queue_name(name: &str) -> Result<(), Refusal> {
    // This also refuses recovering clients that redeclare a server-generated name.
    if name.starts_with(RESERVED_PREFIX) {
        return Err(Refusal::ReservedQueueName(name.into()));
    }
    check_name_len(name)
}

/// Checks that a client may declare, delete or bind the exchange with this name.
///
/// # Errors
///
/// Refuses the default exchange, and a name that is too long.
pub fn check_exchange_name(name: &str) -> Result<(), Refusal> {
    if name.is_empty() {
        Err(Refusal::DefaultExchange)
    } else {
        check_name_len(name)
    }
}

/// Checks that the server may choose the name of a queue with these arguments.
///
/// # Errors
///
/// Refuses any queue but a classic one.
pub fn check_may_be_server_named(arguments: &Table) -> Result<(), Refusal> {
    match Kind::from_arguments(arguments) {
        Kind::Classic => Ok(()),
        kind @ (Kind::Quorum | Kind::Stream) => Err(Refusal::CannotBeServerNamed(kind)),
    }
}

/// Gives a queue without `x-queue-type` the vhost's default type, or else the node's. Transient and
/// auto-delete queues are left alone.
pub fn apply_default_queue_type(
    vhost_default: &str,
    node_default: Kind,
    declare: &mut DeclareQueue,
) {
    if declare.arguments.contains("x-queue-type") || declare.is_transient() || declare.auto_delete {
        return;
    }

    let type_name = if !vhost_default.is_empty() {
        Bytes::copy_from_slice(vhost_default.as_bytes())
    } else if node_default != Kind::Classic {
        Bytes::from_static(node_default.name().as_bytes())
    } else {
        // A queue without the argument is a classic one anyway.
        return;
    };
    declare
        .arguments
        .insert("x-queue-type", Value::LongStr(type_name));
}

/// Validates the declaration of a new queue, and returns its parsed arguments. The proposer calls
/// this after [`Catalog::check_queue_declare`] has found that the queue is new.
///
/// # Errors
///
/// Refuses an invalid argument, or else a property that the queue's type does not allow.
pub fn check_new_queue(declare: &DeclareQueue) -> Result<Arguments, Refusal> {
    let kind = Kind::from_arguments(&declare.arguments);
    let arguments = arguments::validate_queue_arguments(
        kind,
        &declare.name,
        &declare.vhost,
        &declare.arguments,
    )?;
    check_queue_flags(kind, declare)?;
    Ok(arguments)
}

/// Refuses a quorum queue or stream that is auto-delete, exclusive or non-durable.
pub(super) fn check_queue_flags(kind: Kind, declare: &DeclareQueue) -> Result<(), Refusal> {
    if kind == Kind::Classic {
        return Ok(());
    }

    let property = if declare.auto_delete {
        "auto-delete"
    } else if declare.exclusive_owner.is_some() {
        "exclusive-owner"
    } else if !declare.durable {
        "non-durable"
    } else {
        return Ok(());
    };
    let resource = Resource::queue(&declare.vhost, &declare.name);
    Err(Refusal::InvalidProperty { property, resource })
}

/// Checks that `declare` is equivalent to the existing queue, in the arguments that the format
/// `version` knows.
fn check_queue_equivalent(
    existing: &Queue,
    declare: &DeclareQueue,
    version: u16,
) -> Result<(), Refusal> {
    if existing.exclusive_owner != declare.exclusive_owner {
        return Err(Refusal::ExclusiveQueueLocked(existing.resource()));
    }
    let resource = || existing.resource();
    let durable = declare.durable && declare.exclusive_owner.is_none();
    arguments::check_field_equivalent("durable", durable, existing.durable, resource)?;
    arguments::check_field_equivalent(
        "auto_delete",
        declare.auto_delete,
        existing.auto_delete,
        resource,
    )?;
    arguments::check_queue_arguments_equivalent(
        existing.kind,
        version,
        &existing.arguments.decode(),
        &declare.arguments,
        resource,
    )
}

/// Checks that `declare` is equivalent to the existing exchange.
///
/// # Errors
///
/// Returns [`Refusal::Inequivalent`] for the first property or argument that differs.
pub fn check_exchange_equivalent(
    existing: &Exchange,
    declare: &DeclareExchange,
) -> Result<(), Refusal> {
    let resource = || existing.resource();
    arguments::check_field_equivalent(
        "type",
        declare.kind.as_str(),
        existing.kind.name(),
        resource,
    )?;
    arguments::check_field_equivalent("durable", declare.durable, existing.durable, resource)?;
    arguments::check_field_equivalent(
        "auto_delete",
        declare.auto_delete,
        existing.auto_delete,
        resource,
    )?;
    arguments::check_field_equivalent("internal", declare.internal, existing.internal, resource)?;
    arguments::check_exchange_arguments_equivalent(
        &existing.arguments.decode(),
        &declare.arguments,
        resource,
    )
}

impl Catalog {
    /// Returns the queue if it exists and is equivalent; `None` if it would be new.
    ///
    /// The name is not checked, since the server may choose reserved ones; see
    /// [`check_queue_name`].
    ///
    /// # Errors
    ///
    /// Refuses if the vhost does not exist, the name is too long, the existing queue differs or is
    /// locked, or matching the policies against a new name would take too long.
    pub fn check_queue_declare(
        &self,
        declare: &DeclareQueue,
    ) -> Result<Option<Arc<Queue>>, Refusal> {
        let contents = self.require_vhost_contents(&declare.vhost)?;
        check_name_len(&declare.name)?;
        let Some(existing) = contents.queues.get(&*declare.name) else {
            contents.check_new_name_match_cost(&declare.name, self.format_version())?;
            return Ok(None);
        };
        check_queue_equivalent(existing, declare, self.format_version())?;
        Ok(Some(existing.clone()))
    }

    /// Checks that one more queue fits within the cluster-wide limit `max`; 0: no limit.
    ///
    /// # Errors
    ///
    /// Returns [`Refusal::ClusterQueueLimit`] if the limit is reached.
    pub fn check_cluster_queue_limit(
        &self,
        declare: &DeclareQueue,
        max: u64,
    ) -> Result<(), Refusal> {
        if max == 0 {
            return Ok(());
        }
        let count: usize = self.vhosts.values().map(VhostContents::queue_count).sum();
        if count as u64 >= max {
            let queue = declare.name.clone();
            return Err(Refusal::ClusterQueueLimit { queue, max });
        }
        Ok(())
    }

    /// Checks that one more exchange fits within the cluster-wide limit `max`; 0: no limit.
    ///
    /// # Errors
    ///
    /// Returns [`Refusal::ExchangeLimit`] if the limit is reached.
    pub fn check_cluster_exchange_limit(
        &self,
        declare: &DeclareExchange,
        max: u64,
    ) -> Result<(), Refusal> {
        if max == 0 {
            return Ok(());
        }
        let count: usize = self
            .vhosts
            .values()
            .map(|contents| contents.exchanges.len())
            .sum();
        if count as u64 >= max {
            let exchange = Resource::exchange(&declare.vhost, &declare.name);
            return Err(Refusal::ExchangeLimit { exchange, max });
        }
        Ok(())
    }

    /// Checks that one more virtual host fits within the cluster-wide limit `max`; 0: no limit.
    ///
    /// # Errors
    ///
    /// Returns [`Refusal::VhostLimit`] if the limit is reached.
    pub fn check_cluster_vhost_limit(&self, vhost: &str, max: u64) -> Result<(), Refusal> {
        if max > 0 && self.vhosts.len() as u64 >= max {
            let vhost = vhost.into();
            return Err(Refusal::VhostLimit { vhost, max });
        }
        Ok(())
    }

    /// Returns the exchange if it exists and is equivalent; `None` if it would be new and the
    /// declaration is valid.
    ///
    /// # Errors
    ///
    /// Refuses an unknown type or vhost, a reserved or overlong name, invalid arguments, and a
    /// declaration that differs from the existing exchange.
    pub fn check_exchange_declare(
        &self,
        declare: &DeclareExchange,
    ) -> Result<Option<Arc<Exchange>>, Refusal> {
        let Ok(kind) = declare.kind.parse::<exchange::Kind>() else {
            return Err(Refusal::UnknownExchangeType(declare.kind.clone()));
        };
        let contents = self.require_vhost_contents(&declare.vhost)?;
        check_exchange_name(&declare.name)?;
        if let Some(existing) = contents.exchanges.get(&*declare.name) {
            check_exchange_equivalent(existing, declare)?;
            return Ok(Some(existing.clone()));
        }

        if declare.name.starts_with(RESERVED_PREFIX) {
            return Err(Refusal::ReservedExchangeName(declare.name.clone()));
        }
        arguments::validate_exchange_arguments(&declare.name, &declare.vhost, &declare.arguments)?;
        exchange::validate_arguments(kind, &declare.arguments)
            .map_err(|error| Refusal::InvalidExchange(error.0))?;
        contents.check_new_name_match_cost(&declare.name, self.format_version())?;
        Ok(None)
    }

    /// Returns the exchange that would be deleted; `None` if there is none of that name.
    ///
    /// # Errors
    ///
    /// Refuses an unknown vhost, a reserved or overlong name, and with `if_unused` an exchange that
    /// has bindings.
    pub fn check_exchange_delete(
        &self,
        delete: &DeleteExchange,
    ) -> Result<Option<Arc<Exchange>>, Refusal> {
        let contents = self.require_vhost_contents(&delete.vhost)?;
        check_exchange_name(&delete.name)?;
        let resource = || Resource::exchange(&delete.vhost, &delete.name);
        if delete.name.starts_with(RESERVED_PREFIX) {
            return Err(Refusal::SystemExchange(resource()));
        }
        let Some(existing) = contents.exchanges.get(&*delete.name) else {
            return Ok(None);
        };
        if delete.if_unused && contents.bindings_from(&delete.name).next().is_some() {
            return Err(Refusal::ExchangeInUse(resource()));
        }
        Ok(Some(existing.clone()))
    }

    /// Returns the binding if it exists; `None` if it would be new and is valid.
    ///
    /// # Errors
    ///
    /// Refuses if the vhost, the source or the destination does not exist, if the binding is
    /// invalid for the source's type, or if the queue is exclusive to another session.
    pub fn check_bind(&self, bind: &Bind) -> Result<Option<Arc<Binding>>, Refusal> {
        let contents = self.require_vhost_contents(&bind.vhost)?;
        check_binding_names(bind)?;
        let source = self.require_exchange(&bind.vhost, &bind.source)?;
        let queue = match &bind.destination {
            Destination::Queue(name) => Some(self.require_queue(&bind.vhost, name)?),
            Destination::Exchange(name) => {
                self.require_exchange(&bind.vhost, name)?;
                None
            }
        };

        let matching = source.routing_kind();
        exchange::validate_binding(matching, &bind.routing_key, &bind.arguments)
            .map_err(|error| Refusal::InvalidBinding(error.0))?;
        if matching == exchange::Kind::LocalRandom {
            check_local_random_destination(queue)?;
        }
        if let Some(queue) = queue {
            queue.check_exclusive_access(bind.session)?;
        }
        Ok(contents
            .bindings_by_source
            .get(&binding_identity(bind))
            .cloned())
    }

    /// Returns the binding that would be removed; `None` if it, its source or its destination does
    /// not exist.
    ///
    /// # Errors
    ///
    /// Refuses an unknown vhost, the default exchange, an overlong name or key, and a queue that is
    /// exclusive to another session.
    pub fn check_unbind(&self, bind: &Bind) -> Result<Option<Arc<Binding>>, Refusal> {
        let contents = self.require_vhost_contents(&bind.vhost)?;
        check_binding_names(bind)?;
        let Some(binding) = contents.bindings_by_source.get(&binding_identity(bind)) else {
            return Ok(None);
        };
        if let Destination::Queue(name) = &bind.destination
            && let Some(queue) = contents.queues.get(&**name)
        {
            queue.check_exclusive_access(bind.session)?;
        }
        Ok(Some(binding.clone()))
    }

    /// Checks that the vhost's migration record has this revision. Without a record, that is 0.
    pub(super) fn check_migration_revision(
        &self,
        vhost: &VhostName,
        revision: u64,
    ) -> Result<(), Refusal> {
        let current = self
            .migration(vhost)
            .map_or(0, |migration| migration.revision);
        if current != revision {
            return Err(Refusal::MigrationChanged(vhost.clone()));
        }
        Ok(())
    }

    /// Refuses a change that would disturb the migration of its vhost from another broker. Until
    /// the switch is committed, it refuses changes of the vhost's definitions, because the next
    /// copy from the source broker would undo them. It also refuses to delete the vhost while that
    /// would leave clients locked out of the source broker.
    pub(super) fn check_not_migrating(&self, change: &Change) -> Result<(), Refusal> {
        #[expect(
            clippy::wildcard_enum_match_arm,
            reason = "most changes are not about a vhost's contents"
        )]
        let vhost = match change {
            Change::DeclareExchange(declare) => &declare.vhost,
            Change::DeleteExchange(delete) => &delete.vhost,
            Change::DeclareQueue(declare) | Change::AdoptQueue { declare, .. } => &declare.vhost,
            Change::Bind(bind) | Change::Unbind(bind) => &bind.vhost,
            Change::SetPolicy(set) => &set.vhost,
            Change::SetParameter(parameter) => &parameter.vhost,
            Change::ClearPolicy { vhost, .. } | Change::ClearParameter { vhost, .. } => vhost,
            Change::DeleteVhost { name } if !self.migration_stage(name).is_served_by_source() => {
                name
            }
            _ => return Ok(()),
        };
        if self.migration_stage(vhost).is_switch_committed() {
            Ok(())
        } else {
            Err(Refusal::Migrating(vhost.clone()))
        }
    }
}

/// Checks that a local random exchange is bound to a classic queue. `queue` is `None` if the
/// destination is an exchange.
fn check_local_random_destination(queue: Option<&Arc<Queue>>) -> Result<(), Refusal> {
    let Some(queue) = queue else {
        return Err(Refusal::InvalidBinding("Destination not found".to_owned()));
    };
    if queue.kind != Kind::Classic {
        let module = queue.kind.erlang_module_name();
        let text = format!("Queue type {module} not valid for this exchange type");
        return Err(Refusal::InvalidBinding(text));
    }
    Ok(())
}

/// Refuses a binding from or to the default exchange, or with a name or key that is too long.
fn check_binding_names(bind: &Bind) -> Result<(), Refusal> {
    if let Destination::Exchange(name) = &bind.destination {
        check_exchange_name(name)?;
    }
    check_exchange_name(&bind.source)?;
    check_name_len(&bind.routing_key)
}

fn binding_identity(bind: &Bind) -> BindingIdentity {
    BindingIdentity::new(
        &bind.source,
        &bind.destination,
        &bind.routing_key,
        &bind.arguments,
    )
}

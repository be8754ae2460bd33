//! Validation of changes. Connections run these checks against the view, and the machine runs the
//! same ones.
//!
//! Each function checks in the order in which clients expect the errors. A check also reports if
//! the change is already in effect, so that nothing needs to be proposed.

use std::sync::Arc;

use bytes::Bytes;
use warren_model::exchange;
use warren_model::types::Value;

use super::arguments::{self, Arguments, Kind};
use super::change::{Bind, DeclareExchange, DeclareQueue, DeleteExchange};
use super::objects::{Binding, Destination, Exchange, Queue, Resource};
use super::refusal::Refusal;
use super::view::{BindingKey, Catalog, VhostContents};

/// The maximum length of a name in bytes, which is that of an AMQP short string.
const NAME_LEN_MAX: usize = 255;

/// Whether a client may declare a queue with this name, existing or not.
pub fn check_queue_name(name: &str) -> Result<(), Refusal> {
    // This also refuses recovering clients that redeclare a server-generated name.
    if name.starts_with("amq.") {
        return Err(Refusal::ReservedQueueName(name.into()));
    }
    check_len(name)
}

/// Refuses the default exchange and names that are too long.
pub fn check_exchange_name(name: &str) -> Result<(), Refusal> {
    if name.is_empty() {
        Err(Refusal::DefaultExchange)
    } else {
        check_len(name)
    }
}

/// Whether the server may choose the name of a queue with these arguments.
pub fn check_server_named(arguments: &warren_model::types::Table) -> Result<(), Refusal> {
    match Kind::of(arguments) {
        Kind::Classic => Ok(()),
        kind @ (Kind::Quorum | Kind::Stream) => Err(Refusal::ServerNamed(kind)),
    }
}

/// Gives a queue without `x-queue-type` the vhost's default type, or else the node's. Transient and
/// auto-delete queues are left alone.
pub fn fill_in_type(vhost_default: &str, node_default: Kind, declare: &mut DeclareQueue) {
    if declare.arguments.contains("x-queue-type") || declare.is_transient() || declare.auto_delete {
        return;
    }
    let kind = match vhost_default {
        "" if node_default == Kind::Classic => return,
        "" => Bytes::from_static(node_default.name().as_bytes()),
        named => Bytes::copy_from_slice(named.as_bytes()),
    };
    declare
        .arguments
        .insert("x-queue-type", Value::LongStr(kind));
}

/// Validates the declaration of a new queue: first its arguments, then its properties.
///
/// For the proposer, after [`Catalog::check_queue_declare`] has answered that the queue is new.
pub fn check_new_queue(declare: &DeclareQueue) -> Result<Arguments, Refusal> {
    let kind = Kind::of(&declare.arguments);
    let arguments = arguments::validate(kind, &declare.name, &declare.vhost, &declare.arguments)?;
    check_queue_flags(kind, declare)?;
    Ok(arguments)
}

/// Refuses a quorum queue or stream that is auto-delete, exclusive or non-durable.
pub(super) fn check_queue_flags(kind: Kind, declare: &DeclareQueue) -> Result<(), Refusal> {
    let refuse = |property| {
        let resource = Resource::queue(&declare.vhost, &declare.name);
        Err(Refusal::InvalidProperty { property, resource })
    };
    match kind {
        Kind::Classic => Ok(()),
        Kind::Quorum | Kind::Stream if declare.auto_delete => refuse("auto-delete"),
        Kind::Quorum | Kind::Stream if declare.exclusive_owner.is_some() => {
            refuse("exclusive-owner")
        }
        Kind::Quorum | Kind::Stream if !declare.durable => refuse("non-durable"),
        Kind::Quorum | Kind::Stream => Ok(()),
    }
}

/// Checks that `declare` is equivalent to the existing queue.
fn check_queue_declare(
    existing: &Queue,
    declare: &DeclareQueue,
    version: u16,
) -> Result<(), Refusal> {
    if existing.exclusive_owner != declare.exclusive_owner {
        return Err(Refusal::Locked(existing.resource()));
    }
    let resource = || existing.resource();
    let durable = declare.durable && declare.exclusive_owner.is_none();
    arguments::check_field("durable", durable, existing.durable, resource)?;
    arguments::check_field(
        "auto_delete",
        declare.auto_delete,
        existing.auto_delete,
        resource,
    )?;
    arguments::check_queue_arguments(
        (existing.kind, version),
        &existing.arguments.unpack(),
        &declare.arguments,
        resource,
    )
}

/// Checks that `declare` is equivalent to the existing exchange.
pub fn check_exchange_declare(
    existing: &Exchange,
    declare: &DeclareExchange,
) -> Result<(), Refusal> {
    let resource = || existing.resource();
    arguments::check_field(
        "type",
        declare.kind.as_str(),
        existing.kind.name(),
        resource,
    )?;
    arguments::check_field("durable", declare.durable, existing.durable, resource)?;
    arguments::check_field(
        "auto_delete",
        declare.auto_delete,
        existing.auto_delete,
        resource,
    )?;
    arguments::check_field("internal", declare.internal, existing.internal, resource)?;
    arguments::check_exchange_arguments(&existing.arguments.unpack(), &declare.arguments, resource)
}

fn check_len(name: &str) -> Result<(), Refusal> {
    if name.len() > NAME_LEN_MAX {
        Err(Refusal::NameTooLong(name.len()))
    } else {
        Ok(())
    }
}

impl Catalog {
    pub(super) fn space(&self, vhost: &str) -> Result<&VhostContents, Refusal> {
        self.vhosts
            .get(vhost)
            .ok_or_else(|| Refusal::NoVhost(vhost.into()))
    }

    /// Returns the queue if it exists and is equivalent; `None` if it would be new.
    ///
    /// The name is not checked, since the server may choose reserved ones; see
    /// [`check_queue_name`].
    pub fn check_queue_declare(
        &self,
        declare: &DeclareQueue,
    ) -> Result<Option<Arc<Queue>>, Refusal> {
        let space = self.space(&declare.vhost)?;
        check_len(&declare.name)?;
        let Some(existing) = space.queues.get(&*declare.name) else {
            return space.check_new_name(&declare.name).map(|()| None);
        };
        check_queue_declare(existing, declare, self.version())?;
        Ok(Some(existing.clone()))
    }

    /// Checks that one more queue fits within the cluster-wide limit `max`; 0: no limit.
    pub fn check_queues_max(&self, declare: &DeclareQueue, max: u64) -> Result<(), Refusal> {
        let count = || {
            self.vhosts
                .values()
                .map(|space| space.queue_count() as u64)
                .sum::<u64>()
        };
        if max > 0 && count() >= max {
            let queue = declare.name.clone();
            return Err(Refusal::ClusterQueueLimit { queue, max });
        }
        Ok(())
    }

    /// Checks that one more exchange fits within the cluster-wide limit `max`; 0: no limit.
    pub fn check_exchanges_max(&self, declare: &DeclareExchange, max: u64) -> Result<(), Refusal> {
        let count = || {
            self.vhosts
                .values()
                .map(|space| space.exchanges.len() as u64)
                .sum::<u64>()
        };
        if max > 0 && count() >= max {
            let exchange = Resource::exchange(&declare.vhost, &declare.name);
            return Err(Refusal::ExchangeLimit { exchange, max });
        }
        Ok(())
    }

    /// Checks that one more virtual host fits within the cluster-wide limit `max`; 0: no limit.
    pub fn check_vhosts_max(&self, vhost: &str, max: u64) -> Result<(), Refusal> {
        if max > 0 && self.vhosts.len() as u64 >= max {
            let vhost = vhost.into();
            return Err(Refusal::VhostLimit { vhost, max });
        }
        Ok(())
    }

    /// Returns the exchange if it exists and is equivalent; `None` if it would be new and the
    /// declaration is valid.
    pub fn check_exchange_declare(
        &self,
        declare: &DeclareExchange,
    ) -> Result<Option<Arc<Exchange>>, Refusal> {
        let Ok(kind) = declare.kind.parse::<exchange::Kind>() else {
            return Err(Refusal::UnknownExchangeType(declare.kind.clone()));
        };
        let space = self.space(&declare.vhost)?;
        check_exchange_name(&declare.name)?;
        if let Some(existing) = space.exchanges.get(&*declare.name) {
            check_exchange_declare(existing, declare)?;
            return Ok(Some(existing.clone()));
        }
        if declare.name.starts_with("amq.") {
            return Err(Refusal::ReservedExchangeName(declare.name.clone()));
        }
        arguments::validate_exchange(&declare.name, &declare.vhost, &declare.arguments)?;
        exchange::validate_arguments(kind, &declare.arguments)
            .map_err(|error| Refusal::InvalidExchange(error.0))?;
        space.check_new_name(&declare.name).map(|()| None)
    }

    /// The exchange that would be deleted; `None` if there is none of that name.
    pub fn check_exchange_delete(
        &self,
        delete: &DeleteExchange,
    ) -> Result<Option<Arc<Exchange>>, Refusal> {
        let space = self.space(&delete.vhost)?;
        check_exchange_name(&delete.name)?;
        let resource = || Resource::exchange(&delete.vhost, &delete.name);
        if delete.name.starts_with("amq.") {
            return Err(Refusal::SystemExchange(resource()));
        }
        let Some(existing) = space.exchanges.get(&*delete.name) else {
            return Ok(None);
        };
        if delete.if_unused && space.outgoing(&delete.name).next().is_some() {
            return Err(Refusal::ExchangeInUse(resource()));
        }
        Ok(Some(existing.clone()))
    }

    /// Returns the binding if it exists; `None` if it would be new and is valid.
    pub fn check_bind(&self, bind: &Bind) -> Result<Option<Arc<Binding>>, Refusal> {
        let space = self.space(&bind.vhost)?;
        check_ends(bind)?;
        let Some(source) = space.exchanges.get(&*bind.source) else {
            return Err(Refusal::NoExchange(Resource::exchange(
                &bind.vhost,
                &bind.source,
            )));
        };
        let queue = match &bind.destination {
            Destination::Queue(name) => space.queues.get(&**name).map(Some),
            Destination::Exchange(name) => space.exchanges.get(&**name).map(|_| None),
        };
        let Some(queue) = queue else {
            return Err(Refusal::no_destination(&bind.vhost, &bind.destination));
        };
        let matching = source.kind.matching(&source.arguments.unpack());
        exchange::validate_binding(matching, &bind.routing_key, &bind.arguments)
            .map_err(|error| Refusal::InvalidBinding(error.0))?;
        if matching == exchange::Kind::LocalRandom {
            let text = match queue.map(|queue| queue.kind) {
                Some(Kind::Classic) => None,
                Some(kind) => Some(format!(
                    "Queue type {} not valid for this exchange type",
                    kind.module()
                )),
                None => Some("Destination not found".to_owned()),
            };
            text.map_or(Ok(()), |text| Err(Refusal::InvalidBinding(text)))?;
        }
        if let Some(queue) = queue {
            queue.check_access(bind.session)?;
        }
        Ok(space.bindings.get(&bind_key(bind)).cloned())
    }

    /// The binding that would be removed; `None` if it, its source or its destination does not
    /// exist.
    pub fn check_unbind(&self, bind: &Bind) -> Result<Option<Arc<Binding>>, Refusal> {
        let space = self.space(&bind.vhost)?;
        check_ends(bind)?;
        let Some(binding) = space.bindings.get(&bind_key(bind)) else {
            return Ok(None);
        };
        if let Destination::Queue(name) = &bind.destination
            && let Some(queue) = space.queues.get(&**name)
        {
            queue.check_access(bind.session)?;
        }
        Ok(Some(binding.clone()))
    }
}

fn check_ends(bind: &Bind) -> Result<(), Refusal> {
    if let Destination::Exchange(name) = &bind.destination {
        check_exchange_name(name)?;
    }
    check_exchange_name(&bind.source)?;
    check_len(&bind.routing_key)
}

pub(super) fn bind_key(bind: &Bind) -> BindingKey {
    BindingKey::new(
        &bind.source,
        &bind.destination,
        &bind.routing_key,
        &bind.arguments,
    )
}

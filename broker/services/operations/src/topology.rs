//! Virtual hosts, exchanges, bindings, policies and parameters.

use std::sync::Arc;

use schemars::SchemaGenerator;
use serde_json::Value;
use warren_api::call::FromRows;
use warren_api::{Answer, Caller, Failure, Handlers, Reply, ReplyShape, json};
use warren_machines::metadata::{Catalog, Vhost};
use warren_model::name::VhostName;
use warren_proto::GroupId;

use crate::Broker;
use crate::cluster::replicas::{GROUPS_PER_QUERY, counted_by, replicas_of};

pub mod bindings;
pub mod exchanges;
pub mod limits;
pub mod parameters;
pub mod policies;
pub mod policy_effect;
pub mod routing;
pub mod vhosts;

pub(crate) fn register(handlers: &mut Handlers, broker: &Broker) {
    bindings::register(handlers, broker);
    exchanges::register(handlers, broker);
    limits::register(handlers, broker);
    parameters::register(handlers, broker);
    policies::register(handlers, broker);
    routing::register(handlers, broker);
    vhosts::register(handlers, broker);
}

/// The name of a virtual host that exists. Fails as rabbitmqctl does for one that does not.
pub fn known_vhost(broker: &Broker, vhost: &str) -> Result<VhostName, Failure> {
    match broker.view.vhost(vhost) {
        Some(known) => Ok(known.name.clone()),
        None => Err(no_vhost(vhost)),
    }
}

/// rabbitmqctl's failure for a virtual host that does not exist.
pub fn no_vhost(vhost: &str) -> Failure {
    Failure::invalid(format!("Virtual host '{vhost}' does not exist"))
}

/// Fails as RabbitMQ's HTTP API does if an object is to be created in a virtual host that does not
/// exist.
fn check_vhost_exists(broker: &Broker, vhost: &str) -> Result<(), Failure> {
    if broker.view.vhost_exists(vhost) {
        Ok(())
    } else {
        Err(Failure::missing("vhost_not_found"))
    }
}

/// The virtual hosts that a listing covers: the `named` one, or else all that the caller may see.
/// So a tenant's listing does no work for the objects of other tenants.
fn listed_vhosts<'a>(
    catalog: &'a Catalog,
    caller: &Caller,
    named: Option<&str>,
) -> Vec<&'a Arc<Vhost>> {
    if let Some(name) = named {
        return Vec::from_iter(catalog.vhost(name));
    }
    catalog
        .vhosts()
        .filter(|vhost| caller.may_see_vhost(&vhost.name, catalog))
        .collect()
}

/// RabbitMQ's failure for an invalid policy, parameter or limit.
fn validation_failed(reason: &str) -> Failure {
    Failure::refused(format!("Validation failed\n\n{reason}"))
}

/// Parses a JSON document that the command line has sent as text.
fn parse_document(text: &str) -> Result<Value, Failure> {
    serde_json::from_str(text)
        .map_err(|error| Failure::refused(format!("Could not parse JSON document: {error}")))
}

/// Fails if a document is nested too deep to be read back once it is stored. The body of an HTTP
/// request may be nested deeper than that.
fn check_depth(document: &impl serde::Serialize) -> Result<(), Failure> {
    parse_document(&json::write(document))?;
    Ok(())
}

/// The reply of a deletion that may take messages with it. It has no body: only the audit trail
/// shows the number.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Deleted {
    /// `None` if the number is unknown.
    pub(crate) messages_removed: Option<u64>,
}

impl Reply for Deleted {
    fn shape(_: &mut SchemaGenerator) -> ReplyShape {
        ReplyShape::Done
    }

    fn messages_removed(&self) -> Option<u64> {
        self.messages_removed
    }

    fn into_answer(self) -> Answer {
        Answer::Done
    }
}

impl FromRows for Deleted {
    fn from_rows(_: &[String]) -> Result<Self, Failure> {
        Ok(Self::default())
    }
}

/// The number of messages in these queues; `None` if no replica of one of them answers.
pub(crate) async fn count_messages(broker: &Broker, groups: &[GroupId]) -> Option<u64> {
    let mut total = 0;
    // The replicas' descriptions take more memory than idle queues do, so only those of one query
    // are held at a time.
    for part in groups.chunks(GROUPS_PER_QUERY) {
        let replicas = replicas_of(broker, part.to_vec()).await;
        for group in part {
            total += counted_by(replicas.get(group)?)?.lengths.messages;
        }
    }
    Some(total)
}

//! The requests of the commands that act as a user. Each has the names and the body of the
//! equivalent request to the HTTP API.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use warren_api::{Operation, json};
use warren_operations::actions::Act;
use warren_operations::messages::interventions::Report;
use warren_operations::messages::publish::PublishMessage;
use warren_operations::messages::replay::ReplayMessages;
use warren_operations::queues::declaration::DeclareQueue;
use warren_operations::topology::bindings::{DeclareBinding, DeleteBinding};
use warren_operations::topology::exchanges::{DeclareExchange, DeleteExchange};

use super::interventions;
use crate::task::{Printed, Shown};
use crate::{Exit, output};

type Object = Map<String, Value>;

/// The arguments that all actions have.
#[derive(Deserialize, JsonSchema)]
struct Actor {
    user: String,
    vhost: String,
}

impl Actor {
    /// The request to perform `O`, which still lacks the names of its queue or exchanges.
    fn act<O: Operation>(&self, body: &impl Serialize) -> Act {
        Act {
            action: O::NAME.to_owned(),
            user: self.user.clone(),
            vhost: self.vhost.clone(),
            body: json::write(body),
            ..Act::default()
        }
    }
}

#[derive(Deserialize, JsonSchema)]
pub(super) struct QueueArguments {
    #[serde(flatten)]
    actor: Actor,
    queue: String,
    transient: bool,
    arguments: Object,
}

#[derive(Serialize)]
struct QueueBody<'a> {
    durable: bool,
    arguments: &'a Object,
}

pub(super) fn declare_queue(given: &QueueArguments) -> Result<Act, Exit> {
    let body = QueueBody {
        durable: !given.transient,
        arguments: &given.arguments,
    };
    Ok(Act {
        queue: Some(given.queue.clone()),
        ..given.actor.act::<DeclareQueue>(&body)
    })
}

#[derive(Deserialize, JsonSchema)]
pub(super) struct ExchangeArguments {
    #[serde(flatten)]
    actor: Actor,
    exchange: String,
    #[serde(rename = "type")]
    kind: String,
    arguments: Object,
}

#[derive(Serialize)]
struct ExchangeBody<'a> {
    durable: bool,
    #[serde(rename = "type")]
    kind: &'a str,
    arguments: &'a Object,
}

pub(super) fn declare_exchange(given: &ExchangeArguments) -> Result<Act, Exit> {
    let body = ExchangeBody {
        durable: true,
        kind: &given.kind,
        arguments: &given.arguments,
    };
    Ok(Act {
        exchange: Some(given.exchange.clone()),
        ..given.actor.act::<DeclareExchange>(&body)
    })
}

#[derive(Deserialize, JsonSchema)]
pub(super) struct ExchangeName {
    #[serde(flatten)]
    actor: Actor,
    exchange: String,
}

pub(super) fn delete_exchange(given: &ExchangeName) -> Result<Act, Exit> {
    Ok(Act {
        exchange: Some(given.exchange.clone()),
        ..given.actor.act::<DeleteExchange>(&Object::new())
    })
}

#[derive(Deserialize, JsonSchema)]
pub(super) struct BindingArguments {
    #[serde(flatten)]
    actor: Actor,
    source: String,
    destination: String,
    to_exchange: bool,
    routing_key: String,
    arguments: Object,
}

#[derive(Serialize)]
struct BindingBody<'a> {
    routing_key: &'a str,
    arguments: &'a Object,
}

pub(super) fn declare_binding(given: &BindingArguments) -> Result<Act, Exit> {
    Ok(on_binding::<DeclareBinding>(given))
}

pub(super) fn delete_binding(given: &BindingArguments) -> Result<Act, Exit> {
    Ok(on_binding::<DeleteBinding>(given))
}

fn on_binding<O: Operation>(given: &BindingArguments) -> Act {
    let body = BindingBody {
        routing_key: &given.routing_key,
        arguments: &given.arguments,
    };
    let mut act = given.actor.act::<O>(&body);
    act.source = Some(given.source.clone());
    if given.to_exchange {
        act.exchange = Some(given.destination.clone());
    } else {
        act.queue = Some(given.destination.clone());
    }
    act
}

#[derive(Deserialize, JsonSchema)]
pub(super) struct MessageArguments {
    #[serde(flatten)]
    actor: Actor,
    exchange: String,
    routing_key: String,
    payload: String,
    properties: Object,
}

#[derive(Serialize)]
struct MessageBody<'a> {
    payload_encoding: &'a str,
    routing_key: &'a str,
    payload: &'a str,
    properties: &'a Object,
}

pub(super) fn publish(given: &MessageArguments) -> Result<Act, Exit> {
    let body = MessageBody {
        payload_encoding: "string",
        routing_key: &given.routing_key,
        payload: &given.payload,
        properties: &given.properties,
    };
    Ok(Act {
        exchange: Some(given.exchange.clone()),
        ..given.actor.act::<PublishMessage>(&body)
    })
}

#[derive(Deserialize, JsonSchema)]
pub(super) struct ReplayArguments {
    #[serde(flatten)]
    actor: Actor,
    queue: String,
    to_queue: Option<String>,
    discard: bool,
    #[serde(flatten)]
    selection: ReplaySelection,
}

/// Which messages a replay moves, and how fast. Options that are not set stay absent, as the
/// console expects when it resumes a replay from its body.
#[derive(Serialize, Deserialize, JsonSchema)]
struct ReplaySelection {
    #[serde(skip_serializing_if = "Option::is_none")]
    origin: Option<Object>,
    #[serde(skip_serializing_if = "Option::is_none")]
    search: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    digests: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    limit: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    per_second: Option<u64>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    dry_run: bool,
}

#[derive(Serialize)]
#[serde(tag = "to", rename_all = "snake_case")]
enum ReplayTarget<'a> {
    Origin,
    Queue { queue: &'a str },
    Nowhere,
}

#[derive(Serialize)]
struct ReplayBody<'a> {
    #[serde(flatten)]
    target: ReplayTarget<'a>,
    #[serde(flatten)]
    selection: &'a ReplaySelection,
}

pub(super) fn replay(given: &ReplayArguments) -> Result<Act, Exit> {
    let target = match &given.to_queue {
        Some(queue) => ReplayTarget::Queue { queue },
        None if given.discard => ReplayTarget::Nowhere,
        None => ReplayTarget::Origin,
    };
    let body = ReplayBody {
        target,
        selection: &given.selection,
    };
    Ok(Act {
        queue: Some(given.queue.clone()),
        ..given.actor.act::<ReplayMessages>(&body)
    })
}

/// Prints the replay's id, on which scripts rely, or the result of a dry run.
pub(super) fn print_replay(given: &ReplayArguments, shown: &Shown<'_>) -> Printed {
    if !given.selection.dry_run {
        return output::rows(shown);
    }
    let verb = if given.discard { "discarded" } else { "moved" };
    interventions::print(&shown.read()?, verb, true, shown)
}

/// The counts of a replay, for standard error. A node of release 0.1.0 sends none.
pub(super) fn replay_counts(shown: &Shown<'_>) -> Option<String> {
    let report: Report = shown.read().ok()?;
    let has_acted = report.done + report.pending > 0;
    has_acted.then(|| interventions::describe(&report, "taken") + "\n")
}

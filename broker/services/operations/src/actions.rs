//! Lets the command line do what otherwise only clients do: declare, bind, publish and replay, with
//! the permissions and the limits of a user.
//!
//! Such an action is an operation of the HTTP API, and the tool sends what the HTTP request would
//! have: the names of the path, and the body. The tool has proved that it knows the cluster's
//! secret, so the user needs neither a password nor a management tag.

use std::net::Ipv4Addr;

use schemars::{JsonSchema, SchemaGenerator};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use tokio::sync::oneshot;
use warren_api::{
    Access, Answer, Caller, Cause, Effect, Failure, Form, Handlers, Operation, Reply, ReplyShape,
    Scope, json,
};
use warren_directory::contain::catch_future_panic;
use warren_machines::auth::{HttpCaller, Principal};

use crate::messages::replay::ReplayMessages;
use crate::{Broker, outage, peers};

/// The operations that [`Act`] performs.
const ACTIONS: [&str; 7] = [
    "declare_queue",
    "declare_exchange",
    "delete_exchange",
    "declare_binding",
    "delete_binding",
    "publish_message",
    "replay_messages",
];

pub(crate) fn register(handlers: &mut Handlers, broker: &Broker) {
    handlers.add::<Act>(broker);
}

/// Performs an operation of the HTTP API as a user.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Act {
    /// The name of the operation, such as `declare_queue`.
    pub action: String,
    /// The user whose permissions and limits apply.
    pub user: String,
    pub vhost: String,
    /// The source exchange of a binding.
    pub source: Option<String>,
    pub queue: Option<String>,
    pub exchange: Option<String>,
    /// The operation's other fields, as the text of a JSON object.
    pub body: String,
}

/// The JSON document with which an action's operation has answered, if it has one.
pub struct ActionResult(Option<String>);

impl Reply for ActionResult {
    fn shape(generator: &mut SchemaGenerator) -> ReplyShape {
        ReplyShape::Document(generator.subschema_for::<Value>())
    }

    fn into_answer(self) -> Answer {
        self.0.map_or(Answer::Done, Answer::Document)
    }
}

impl Operation for Act {
    const NAME: &str = "act";
    const ACCESS: Access = Access::ClusterSecret;
    type Reply = ActionResult;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    /// The action's own operation leaves the line in the audit trail.
    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<ActionResult, Failure> {
        let thread = &broker.user_sessions()?.thread;
        let caller = acting_as(broker, &self.user)?;
        if !ACTIONS.contains(&self.action.as_str()) {
            let text = format!("the node does not understand the call: {}", self.action);
            return Err(Failure::new(Cause::Usage, text));
        }

        let (result_tx, result_rx) = oneshot::channel();
        let broker = broker.clone();
        let address = warren_api::tool_address();
        thread.spawn_fn(move || {
            actix_rt::spawn(async move {
                let performing = peers::with_one_timeout(self.perform(&broker, caller));
                let performing = warren_api::from_tool_at(address, performing);
                match catch_future_panic(performing).await {
                    // The send fails if the operator has stopped waiting.
                    Ok(result) => drop(result_tx.send(result)),
                    Err(panic) => tracing::error!(%panic, "an operator's request has crashed"),
                }
            });
        });
        result_rx
            .await
            .map_err(|_| Failure::new(Cause::Failed, "the request ended without a result"))?
    }
}

impl Act {
    async fn perform(self, broker: &Broker, caller: Caller) -> Result<ActionResult, Failure> {
        if self.action == ReplayMessages::NAME {
            return self.replay(broker, caller).await;
        }

        let operation = broker.handlers().by_name(&self.action);
        let operation = operation.expect("each action is an operation");
        let answer = operation.begin(self.into_fields()?, caller)?.await;

        match answer.map_err(|failure| failure_for_tool(broker, failure))? {
            Answer::Document(document) => Ok(ActionResult(Some(document))),
            Answer::Absent => Err(failure_for_tool(broker, Failure::not_found())),
            Answer::Done | Answer::Created | Answer::Rows(_) => Ok(ActionResult(None)),
        }
    }

    /// Waits for the end of a replay, and fails if it is incomplete.
    async fn replay(mut self, broker: &Broker, caller: Caller) -> Result<ActionResult, Failure> {
        // In the body of a replay, `queue` is the target.
        let source_queue = self.queue.take().unwrap_or_default();
        let mut fields = self.into_fields()?;
        fields.insert("source_queue".to_owned(), source_queue.into());
        let request: ReplayMessages = Form::of::<ReplayMessages>().read(fields)?;

        let ended = broker.handlers().perform(request, caller).await;
        let replay = ended.map_err(|failure| failure_for_tool(broker, failure))?;
        if let Some(shortfall) = Reply::shortfall(&replay) {
            let text = format!("replay {} is {}", replay.id, shortfall.text);
            return Err(Failure::new(Cause::Failed, text));
        }
        Ok(ActionResult(Some(json::write(&replay))))
    }

    /// The fields of the body, and the names. A field of the body cannot replace a name.
    fn into_fields(self) -> Result<Map<String, Value>, Failure> {
        let mut fields = parse_body(&self.body)?;
        fields.insert("vhost".to_owned(), self.vhost.into());
        if let Some(queue) = self.queue {
            fields.insert("queue".to_owned(), queue.into());
        }
        if let Some(source) = self.source {
            fields.insert("source".to_owned(), exchange_name(source).into());
        }
        if let Some(exchange) = self.exchange {
            fields.insert("exchange".to_owned(), exchange_name(exchange).into());
        }
        Ok(fields)
    }
}

/// An operator who acts as this user of the internal backend.
fn acting_as(broker: &Broker, name: &str) -> Result<Caller, Failure> {
    let catalog = broker.catalog();
    let Some(user) = catalog.user(name) else {
        let text = format!("User \"{name}\" does not exist");
        return Err(Failure::new(Cause::NoUser, text));
    };
    let principal = Principal::internal_user(user.name.clone());
    let user = HttpCaller::new(principal, Ipv4Addr::LOCALHOST.into(), &catalog);
    Ok(Caller::Operator {
        acting_as: Some(user),
    })
}

fn parse_body(body: &str) -> Result<Map<String, Value>, Failure> {
    if body.trim().is_empty() {
        return Ok(Map::new());
    }
    let fields: Option<Map<String, Value>> =
        json::read(body).map_err(|_| Failure::invalid("not_json"))?;
    Ok(fields.unwrap_or_default())
}

/// As in the paths of the HTTP API, `amq.default` stands for the default exchange.
fn exchange_name(given: String) -> String {
    if given == "amq.default" {
        String::new()
    } else {
        given
    }
}

/// The tool has two exit statuses for an action that has failed: one if it may succeed later, and
/// one for all other causes.
fn failure_for_tool(broker: &Broker, failure: Failure) -> Failure {
    if failure.is_retryable() {
        let text = outage::with_unreachable_nodes(broker, failure.text);
        Failure::new(Cause::Unavailable, text)
    } else if failure.kind == Cause::NotFound {
        Failure::invalid(Failure::not_found().text)
    } else {
        Failure::invalid(failure.text)
    }
}

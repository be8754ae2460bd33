//! The handler of each verb. Both fronts end here: the cluster port, and the HTTP API with the
//! console.
//!
//! A verb has the name of rabbitmqctl's command, if there is one. Any verb may fail with
//! [`Cause::Unavailable`].

use std::future::ready;

use futures_util::future::{FutureExt as _, LocalBoxFuture};
use serde_json::Value;
use warren_api::{Cause, Front, Request};

use crate::local::Question;
use crate::node::report;
use crate::queues::explain;
use crate::queues::hidden;
use crate::queues::listing;
use crate::queues::message_groups;
use crate::queues::removal;
use crate::{Broker, Failure, Rows};

/// A handler at work. It is boxed, because every caller of an `async fn` compiles that function
/// again.
type Handling<'a> = LocalBoxFuture<'a, Rows>;

fn rows<'a>(rows: Vec<String>) -> Handling<'a> {
    ready(Ok(rows)).boxed_local()
}

fn handle<'a>(broker: &'a Broker, request: &'a Request) -> Result<Handling<'a>, Failure> {
    let [vhost, queue] = ["vhost", "queue"].map(|key| request.name(key));
    Ok(match request.verb.as_str() {
        // Queues, exchanges and messages.
        "list_queues" => listing::list_queues(broker, request).boxed_local(),
        "list_unresponsive_queues" => listing::list_unresponsive(
            broker,
            vhost,
            request.parse("queue_timeout")?,
            request.is_set("local"),
        )
        .boxed_local(),
        "purge_queue" => {
            removal::purge(broker, vhost, queue, request.optional("message_group")).boxed_local()
        }
        "list_message_groups" => message_groups::list_message_groups(broker, request).boxed_local(),
        "delete_queue" => removal::delete_queue(broker, request).boxed_local(),
        "list_ended_queues" => hidden::list_ended_queues(broker, request).boxed_local(),
        "discard_ended_queue" => {
            hidden::discard_ended_queue(broker, vhost, request.name("id")).boxed_local()
        }
        "explain_queue" => {
            explain::explain_queue(broker, vhost, queue, !request.is_set("hides_keys"))
                .boxed_local()
        }
        "list_queue_settings" => rows(explain::list_queue_settings(broker, vhost, queue)?),

        // Clients and other brokers.

        // The node that is called.
        "report" => report::report(broker).boxed_local(),
        verb => {
            let text = format!("the node does not understand the call: {verb}");
            return Err(Failure::new(Cause::Usage, text));
        }
    })
}

pub(crate) fn dispatch<'a>(broker: &'a Broker, request: &'a Request) -> Handling<'a> {
    Box::pin(async move {
        if let Some(operation) = broker.handlers().by_name(&request.verb) {
            let caller = request
                .caller
                .clone()
                .map_or(warren_api::Caller::OPERATOR, warren_api::Caller::User);
            let fields = request.fields.0.clone();
            return crate::cluster_port::perform(broker, &request.verb, operation, fields, caller)
                .await;
        }
        request.check()?;
        // The HTTP server has caught up before it checked the user's access.
        if request.front == Front::Tool {
            broker.metadata.wait_until_caught_up().await;
        }
        handle(broker, request)?.await
    })
}

/// Performs a request of the HTTP API, and parses its rows.
pub fn perform(
    broker: &Broker,
    request: Request,
) -> LocalBoxFuture<'_, Result<Vec<Value>, Failure>> {
    Box::pin(async move {
        let rows = dispatch(broker, &request).await?;
        Ok(rows
            .into_iter()
            .filter_map(|row| warren_api::json::read(&row).ok())
            .collect())
    })
}

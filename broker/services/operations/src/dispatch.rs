//! The handler of each verb. Both fronts end here: the cluster port, and the HTTP API with the
//! console.
//!
//! A verb has the name of rabbitmqctl's command, if there is one. Any verb may fail with
//! [`Cause::Unavailable`].

use futures_util::future::{FutureExt as _, LocalBoxFuture};
use serde_json::Value;
use warren_api::{Cause, Front, Request};

use crate::{Broker, Failure, Rows};

/// A handler at work. It is boxed, because every caller of an `async fn` compiles that function
/// again.
type Handling<'a> = LocalBoxFuture<'a, Rows>;

fn handle<'a>(broker: &'a Broker, request: &'a Request) -> Result<Handling<'a>, Failure> {
    Ok(match request.verb.as_str() {
        // Clients and other brokers.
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

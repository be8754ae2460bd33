//! Performs the requests that arrive on the cluster port: those of the command line, and of nodes
//! that join or leave. Their senders have proved that they know the cluster's secret.
//!
//! ```text
//! warrenctl -> node   ["list_queues",{"vhost":"/","columns":["name","messages"]}]
//! node -> warrenctl   {"name":"orders","messages":17}                      one document per row
//!                     ...
//! node -> warrenctl   done, or a failure: the code of its cause, and a text
//! ```

use serde_json::{Map, Value};
use warren_api::call::Call;
use warren_api::{Answer, AnyOperation, Caller, Cause, Columns, Failure, Operation as _};
use warren_cluster::transport::{AdminAnswer, AdminHandler};
use warren_directory::contain::catch_future_panic;

use crate::Broker;
use crate::backup::restore::Restore;
use crate::backup::{Backup, ToolStream};

impl AdminHandler for Broker {
    fn handle_call(&self, call: String, tool: AdminAnswer) {
        let broker = self.clone();
        // A call can be large, so it is decoded before it reaches the metadata's thread.
        let request = warren_api::Request::decode(&call);
        self.arbiter.spawn_fn(move || {
            actix_rt::spawn(serve(broker, request, tool));
        });
    }
}

async fn serve(broker: Broker, request: Result<warren_api::Request, Failure>, tool: AdminAnswer) {
    let address = tool.peer();
    let tool = ToolStream::new(tool);
    let performing = async { answer(&broker, request?, &tool).await };
    let performing = warren_api::caller::on_behalf_of(Caller::OPERATOR.name(), performing);
    let performing = warren_api::from_tool_at(Some(address), performing);
    let rows = catch_future_panic(Box::pin(performing))
        .await
        .unwrap_or_else(|panic| {
            tracing::error!(%panic, "an operator's request has crashed");
            let text = format!("the request has crashed: {panic}");
            Err(Failure::new(Cause::Failed, text))
        });
    let tool = tool.into_answer().expect("the operation has ended");
    send_rows(rows, tool).await;
}

/// Performs a tool's request. A backup and a restore get the stream, because they exchange binary
/// items with the tool while they run.
async fn answer(
    broker: &Broker,
    request: warren_api::Request,
    tool: &ToolStream,
) -> Result<Vec<String>, Failure> {
    let handlers = broker.handlers();
    match request.verb.as_str() {
        Backup::NAME => {
            let mut backup: Backup = Call::decode(&request.encode())?.read()?;
            backup.tool = tool.clone();
            handlers.perform(backup, Caller::OPERATOR).await?;
            Ok(Vec::new())
        }
        Restore::NAME => {
            let mut restore: Restore = Call::decode(&request.encode())?.read()?;
            restore.tool = tool.clone();
            handlers.perform(restore, Caller::OPERATOR).await?;
            Ok(Vec::new())
        }
        // LEGACY: `dispatch` goes when all verbs are operations.
        _ => crate::dispatch::dispatch(broker, &request).await,
    }
}

/// Performs the operation `name` with the fields that a tool has sent.
pub(crate) async fn perform(
    broker: &Broker,
    name: &str,
    operation: &dyn AnyOperation,
    mut fields: Map<String, Value>,
    caller: Caller,
) -> Result<Vec<String>, Failure> {
    // The tool of 0.1.0 sends null for an absent argument, and a virtual host with every command.
    fields.retain(|_, value| !value.is_null());
    if operation.form().field("vhost").is_none() {
        fields.remove("vhost");
    }
    let is_operator = caller.is_operator();
    let performing = operation
        .begin(fields, caller)
        .map_err(|failure| Failure::new(Cause::Usage, format!("{name}: {}", failure.text)))?;

    if is_operator && operation.waits_for_metadata() {
        broker.catch_up().await;
    }
    Ok(rows_of(performing.await?).await)
}

async fn rows_of(answer: Answer) -> Vec<String> {
    match answer {
        Answer::Done | Answer::Created | Answer::Absent => Vec::new(),
        Answer::Document(document) => vec![document],
        Answer::Rows(rows) => {
            let mut documents = Vec::with_capacity(rows.len());
            for position in 0..rows.len() {
                documents.push(rows.json(position, &Columns::ALL));
                // The thread is that of the metadata, and there may be many rows.
                tokio::task::consume_budget().await;
            }
            documents
        }
    }
}

/// Sends the result of a request to a caller on the cluster port. Each row is a JSON document.
pub async fn send_rows(rows: Result<Vec<String>, Failure>, tool: AdminAnswer) {
    let rows = match rows {
        Ok(rows) => rows,
        Err(failure) => return tool.fail(failure.kind as u32, failure.text),
    };
    for row in rows {
        // The caller may have disconnected.
        if tool.send_row(row).await.is_err() {
            return;
        }
    }
    tool.finish();
}

//! Performs the requests that arrive on the cluster port: those of the command line, and of nodes
//! that join or leave. Their senders have proved that they know the cluster's secret.
//! [`warren_api::call`] describes a call and its answer.

use warren_api::call::Call;
use warren_api::{Answer, Caller, Cause, Columns, Failure, Operation as _};
use warren_cluster::transport::{AdminAnswer, AdminError, AdminHandler};
use warren_directory::contain::catch_future_panic;

use crate::Broker;
use crate::backup::restore::Restore;
use crate::backup::{Backup, ToolStream};

impl AdminHandler for Broker {
    fn handle_call(&self, call: String, tool: AdminAnswer) {
        let broker = self.clone();
        // A call can be large, so it is decoded before it reaches the metadata's thread.
        let call = Call::decode(&call);
        self.arbiter.spawn_fn(move || {
            actix_rt::spawn(serve(broker, call, tool));
        });
    }
}

async fn serve(broker: Broker, call: Result<Call, Failure>, tool: AdminAnswer) {
    let address = tool.peer();
    let tool = ToolStream::new(tool);
    let performing = async { answer(&broker, call?, &tool).await };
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
async fn answer(broker: &Broker, call: Call, tool: &ToolStream) -> Result<Vec<String>, Failure> {
    let handlers = broker.handlers();
    match call.name.as_str() {
        Backup::NAME => {
            let mut backup: Backup = call.read()?;
            backup.tool = tool.clone();
            handlers.perform(backup, Caller::OPERATOR).await?;
            Ok(Vec::new())
        }
        Restore::NAME => {
            let mut restore: Restore = call.read()?;
            restore.tool = tool.clone();
            handlers.perform(restore, Caller::OPERATOR).await?;
            Ok(Vec::new())
        }
        _ => perform(broker, call, tool).await,
    }
}

/// Performs the operation that a call names.
async fn perform(broker: &Broker, call: Call, tool: &ToolStream) -> Result<Vec<String>, Failure> {
    let Some(operation) = broker.handlers().by_name(&call.name) else {
        return Err(call.unknown());
    };
    let name = call.name.clone();
    let performing = operation
        .begin(call.into_fields(operation.form()), Caller::OPERATOR)
        .map_err(|failure| Failure::new(Cause::Usage, format!("{name}: {}", failure.text)))?;

    if operation.waits_for_metadata() {
        broker.catch_up().await;
    }
    let answer = tokio::select! {
        answer = performing => answer?,
        failure = tool.disconnection(), if operation.stops_with_tool() => return Err(failure),
    };
    Ok(rows_of(answer).await)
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
        Err(failure) => {
            return tool.fail(AdminError {
                hint: failure.hint as u32,
                ..AdminError::new(failure.kind as u32, failure.text)
            });
        }
    };
    for row in rows {
        // The caller may have disconnected.
        if tool.send_row(row).await.is_err() {
            return;
        }
    }
    tool.finish();
}

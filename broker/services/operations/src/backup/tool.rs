//! The exchange between a node and the tool during a backup or a restore.
//!
//! The node begins with a row, the [`Greeting`]. Then it answers each binary item of the tool with
//! one of its own: a line of JSON, which a record of `backup.proto` may follow. It keeps nothing
//! between items, so the tool can repeat any of them at another node.
//!
//! The tool's last item says that it has finished. It gets no answer, but the end of the call.

use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tokio::sync::{Mutex, MutexGuard};
use warren_api::{Cause, Failure, json};
use warren_cluster::transport::AdminAnswer;

use crate::Broker;

/// Tells the tool where it can go on if this node fails: the cluster's id, and the addresses of all
/// its nodes.
#[derive(Debug, Serialize, Deserialize)]
pub struct Greeting(pub String, pub Vec<String>);

/// The tool's call on the cluster port. The port lends it to an operation in a field of the request,
/// which is empty on the tool's side.
#[derive(Clone, Debug, Default)]
pub struct ToolStream(Option<Arc<Mutex<AdminAnswer>>>);

impl ToolStream {
    pub(crate) fn new(answer: AdminAnswer) -> Self {
        Self(Some(Arc::new(Mutex::new(answer))))
    }

    /// Takes the call back, to end it. Returns `None` while an operation still has a clone.
    pub(crate) fn into_answer(self) -> Option<AdminAnswer> {
        Some(Arc::into_inner(self.0?)?.into_inner())
    }

    async fn lock(&self) -> Result<MutexGuard<'_, AdminAnswer>, Failure> {
        let answer = self.0.as_ref().ok_or_else(disconnected)?;
        Ok(answer.lock().await)
    }

    /// Sends the [`Greeting`]. Fails afterwards if this node cannot serve the tool yet.
    pub(super) async fn greet(&self, broker: &Broker) -> Result<(), Failure> {
        let catalog = broker.catalog();
        let addresses = catalog.nodes().map(|(_, node)| node.address.clone());
        let greeting = Greeting(catalog.cluster_id().to_string(), addresses.collect());
        let sent = self.lock().await?.send_row(json::write(&greeting)).await;
        sent.map_err(|_| disconnected())?;

        if !broker.directory.is_metadata_caught_up() {
            let text = "the node is waiting for its cluster";
            return Err(Failure::new(Cause::Unavailable, text));
        }
        Ok(())
    }

    /// The tool's next item; `None` once it has disconnected.
    pub(super) async fn receive(&self) -> Option<Bytes> {
        self.lock().await.ok()?.receive_data().await
    }

    /// Waits until a tool that sends no items has disconnected, and returns that as a failure.
    pub(crate) async fn disconnection(&self) -> Failure {
        while self.receive().await.is_some() {}
        disconnected()
    }

    /// Answers the tool's last item. `record` may be empty.
    pub(super) async fn send(&self, answer: &impl Serialize, record: &[u8]) -> Result<(), Failure> {
        let item = [json::write(answer).as_bytes(), b"\n", record].concat();
        let sent = self.lock().await?.send_data(item.into()).await;
        sent.map_err(|_| disconnected())
    }
}

/// The failure of a call whose tool has disconnected without finishing. The tool may have given up,
/// or gone on at another node.
pub(super) fn unfinished() -> Failure {
    Failure::new(Cause::Temporary, "the tool has not finished")
}

fn disconnected() -> Failure {
    Failure::new(Cause::Unavailable, "the tool has disconnected")
}

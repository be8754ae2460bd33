//! Requests to do what otherwise only clients do: declare, bind, publish and move messages.

use serde::{Deserialize, Serialize};
use serde_json::Value;

/// An action with the permissions and limits of a user. The HTTP API's handler performs it, and the body of its
/// response, if there is one, is the only row.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ActionCall {
    pub user: String,
    pub vhost: String,
    /// The queue or exchange; for a binding, its source.
    pub name: String,
    pub action: Action,
    /// The body of the equivalent HTTP request. [`Action::Unbind`] takes the same body as [`Action::Bind`].
    pub body: Value,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Action {
    DeclareQueue,
    DeclareExchange,
    DeleteExchange,
    Bind { destination: String, to_exchange: bool },
    Unbind { destination: String, to_exchange: bool },
    Publish,
    Replay,
}

//! What the command line, the HTTP API and a node's handlers share: a [`Request`], its rows, and a
//! [`Failure`].
//!
//! ```text
//! warrenctl -> node   ["list_queues",{"vhost":"/","columns":["name","messages"]}]
//! node -> warrenctl   {"name":"orders","durable":true,...,"messages":17,...}       one document per row
//!                     ...
//! node -> warrenctl   done, or a failure: the code of its cause, and a text
//! ```
//!
//! `admin/src/dispatch.rs` lists the verbs. Fields of rows have the names of RabbitMQ's columns.
//! Fields are only ever added: a reader ignores unknown ones and uses defaults for missing ones, so
//! the tool and the node may have different versions. Only a request that destroys something must
//! be understood completely: see [`Request::check`].

use serde::Serialize;
use serde_json::Value;

pub mod arguments;
mod backup;
pub mod columns;
mod deprecated;
mod failure;
mod inspect;
mod join;
pub mod json;
pub mod listed;
mod migration;
pub mod naming;
mod node;
mod request;
mod signatures;
#[cfg(test)]
mod tests;
pub mod time;
pub mod topology;

pub use self::arguments::{Argument, Arguments};
pub use self::backup::{BackupCall, ImportedRow, PreparedRow, RestoreCall};
pub use self::columns::Front;
pub use self::deprecated::{deprecated, is_permitted};
pub use self::failure::{Cause, Failure};
pub use self::inspect::{
    BrowsedRow, DeadLetterGroup, DeadLettersRow, EventRow, FindingRow, FirstDeath, MessageGroupRow,
    MessageRow, OverruledRow, ReplayRow, ReplayState, Scan, SettingRow, Severity,
};
pub use self::join::{JoinedRow, MemberRow, NoAddress};
pub use self::migration::{MigrationRow, MovedRow, PAUSE_MS_DEFAULT};
pub use self::node::{FeatureFlag, Listener, MemoryPart, ProcessRow, expiring};
pub use self::request::{Fields, Request};

/// The result of a request. Each row is one JSON document, as text, which takes a fraction of the
/// parsed form's memory.
pub type Rows = Result<Vec<String>, Failure>;

/// A row type of a listing. Its field names, in declaration order, are the columns that an operator
/// can ask for.
pub trait Row: Default + Serialize {
    fn columns() -> Vec<String> {
        match serde_json::to_value(Self::default()) {
            Ok(Value::Object(fields)) => fields.into_iter().map(|(name, _)| name).collect(),
            _ => Vec::new(),
        }
    }
}

impl Row for FeatureFlag {}
impl Row for ReplayRow {}

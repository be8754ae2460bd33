//! What an operation is, and the one place through which all operations pass.
//!
//! An [`Operation`] is a struct: its request, with its reply, who may call it and whether it changes
//! something. Services implement operations, and add them to a node's [`Handlers`]. The command
//! line, the HTTP API and the console only translate. A [`Query`] is what one node asks the others
//! for an operation.
//!
//! Fields of requests and replies are only ever added. A reader ignores unknown ones and uses
//! defaults for missing ones, so the tool and the nodes may have different versions.

mod access;
pub mod arguments;
mod audit;
pub mod call;
pub mod caller;
mod failure;
mod form;
mod handlers;
pub mod json;
pub mod listing;
pub mod log_limit;
pub mod naming;
mod operation;
pub mod pacing;
pub mod permits;
mod query;
mod reply;
#[cfg(test)]
mod tests;
pub mod time;

pub use self::access::{Access, Authority, Scope, backend_failed};
pub use self::arguments::{Argument, Arguments};
pub use self::audit::{AuditTrail, Beginning, Details, from_tool_at, origin_of, tool_address};
pub use self::caller::Caller;
pub use self::failure::{Cause, Failure, Hint};
pub use self::form::{Field, FieldKind, Form};
pub use self::handlers::{AnyOperation, Handlers, Performing};
pub use self::listing::{Columns, Listing, NameFilter, Row, RowSource, SortKey};
pub use self::naming::MemberRow;
pub use self::operation::{Effect, Operation};
pub use self::query::{EncodedAnswer, Query, encode_query};
pub use self::reply::{Answer, Document, Removal, Reply, ReplyShape, Written};

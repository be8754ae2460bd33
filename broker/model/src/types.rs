//! The broker's data model: typed values, tables of them, and a message's properties.
//!
//! The broker itself interprets these, whichever protocol a client speaks: it compares the
//! arguments of queues and bindings, routes by headers, and shows its annotations as headers. It
//! also stores them, in the metadata and in the logs of queues, so their encoding is a storage
//! format and must not change.
//!
//! That encoding was chosen to equal AMQP 0-9-1's, so that this protocol can pass properties on
//! without converting or copying them. Other protocols convert, as the HTTP API does from and to
//! JSON.
//!
//! Invariants:
//! - Nothing here knows a frame, a method or a reply code.
//! - Decoding never panics and never copies: strings are slices of the input and keep it alive.
//!   Code that stores one for longer than its message must call `detach`.

pub mod encoding;
mod json;
pub mod properties;
pub mod short_str;
pub mod table;
pub mod term;

pub use json::{FieldNameError, table_from_json};
pub use properties::{Properties, PropertySummary, peek_properties, with_headers, with_reply_to};
pub use short_str::ShortStr;
pub use table::{Table, Value};

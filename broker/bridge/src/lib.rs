//! Bridges: shovels and federation links. A bridge takes messages from a source and publishes them to a destination,
//! each of which is in this cluster or in another broker.
//!
//! ```text
//!  metadata ─▶ definition ─▶ supervisor ─▶ run ─▶ shovel, federation ─▶ pump ─▶ end ─┬▶ a session of this node
//!              what exists   what runs     retries  what to declare,    confirms,    └▶ remote: an AMQP 0-9-1 client
//!                            on this node           how to edit         then acks
//! ```
//!
//! Invariants:
//! - Bridges follow from the metadata, and keep nothing on disk. Two nodes may run one for a moment, which loses nothing.
//! - With `on-confirm`, a message is acknowledged only after the destination has confirmed it.
//! - No status, header or log line has a URI's user, password or query.

pub mod definition;
mod end;
mod federation;
mod pump;
mod remote;
mod run;
mod shovel;
mod status;
mod supervisor;

pub use status::{State, Status};
pub use supervisor::Bridges;

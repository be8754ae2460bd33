//! Bridges: shovels and federation links. A bridge takes messages from a source and publishes them
//! to a destination, each of which is in this cluster or in another broker.
//!
//! ```text
//!  metadata ─▶ definition ─▶ leases ─▶ shovel, federation ─▶ pump ─▶ port ─┬▶ a session of this node
//!              what exists   what runs    what to declare,      confirms,     └▶ remote: another broker
//!                            on this node how to edit           then acks
//! ```
//!
//! A *pump* moves the messages between a bridge's two *ends*, which it reaches through *ports*. A
//! bridge's *holder* is the node that has its lease, and so runs it. A *checkpoint* is a shovel's
//! stored progress.
//!
//! [`leases`], [`pump`] and [`port`] do no IO, so the simulation can run them. `supervisor`, `run`
//! and `end` do the IO for them.
//!
//! Invariants:
//! - Bridges follow from the metadata, which also have their holders and checkpoints. Nothing lives
//!   only on one node.
//! - A message is acknowledged only after the destination has confirmed it, whatever the `ack-mode`
//!   is.
//! - A node whose lease was taken over can still publish the messages that it has, until it finds
//!   out. The next holder's copies of them are marked as repeats.
//! - No status, header or log line has a URI's user, password or query.

mod attempts;
mod context;
pub mod definition;
mod end;
mod federation;
pub mod leases;
pub mod migration;
mod options;
pub mod owner;
pub mod port;
pub mod pump;
mod remote;
mod run;
mod shovel;
mod status;
mod supervisor;

pub use status::{State, Status};
pub use supervisor::Bridges;

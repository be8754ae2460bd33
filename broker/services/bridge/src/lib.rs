//! Bridges: shovels and federation links. A bridge takes messages from a source and publishes them
//! to a destination, each of which is in this cluster or in another broker.
//!
//! ```text
//!  metadata ─▶ definition ─▶ leases ─▶ shovel, federation ─▶ pump ─▶ port ─┬▶ a session of this node
//!              what exists   what runs    what to declare,      confirms,     └▶ remote: another broker
//!                            on this node how to edit           then acks
//! ```
//!
//! [`leases`], [`pump`] and [`port`] are cores, which the simulation runs. Their shells are
//! `supervisor`, `run` and `end`.
//!
//! Invariants:
//! - Bridges follow from the metadata, which also have their holders and checkpoints. Nothing lives
//!   only on one node.
//! - A message is acknowledged only after the destination has confirmed it, whatever the `ack-mode`
//!   is.
//! - A fenced holder can still publish what it holds until it finds out. Its successor's copies are
//!   marked as repeats.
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

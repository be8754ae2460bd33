//! Bridges: shovels and federation links. A bridge takes messages from a source and publishes them
//! to a destination, each of which is in this cluster or in another broker.
//!
//! | module | decides or does |
//! |---|---|
//! | `definition` | which bridges exist, according to the metadata |
//! | `leases` | which of them run on this node |
//! | `shovel`, `federation` | what a bridge declares, and how it edits its messages |
//! | `pump` | the forwarder: publishes each message, and acknowledges it once it is confirmed |
//! | `port` | the interface to a session of this node, or to another broker (`remote`) |
//!
//! A *forwarder* moves the messages between a bridge's two *endpoints*, its source and its
//! destination. It reaches them through the trait `Port`. A bridge's *holder* is the node that has
//! its lease, and so runs it. A *checkpoint* is a shovel's stored progress.
//!
//! The modules [`leases`], [`forwarder`] and [`port`] do no IO, so the simulation can run them. The
//! modules `supervisor`, `run` and `end` do the IO for them.
//!
//! Invariants:
//! - The metadata define all bridges, and store their holders and checkpoints. No state exists on
//!   one node only.
//! - A message is acknowledged only after the destination has confirmed it, whatever the `ack-mode`
//!   is.
//! - A node whose lease was taken over can still publish the messages that it has, until it finds
//!   out. The next holder's copies of them are marked as possible duplicates.
//! - No status, header or log line has a URI's user, password or query.

mod context;
pub mod definition;
mod end;
mod federation;
pub mod forwarder;
pub mod leases;
mod options;
pub mod owner;
pub mod port;
mod reconnect;
mod remote;
mod run;
mod shovel;
mod status;
mod supervisor;

pub use options::FRAME_MAX;
pub use remote::{client_properties, dial_with_properties, event_from_message, load_credentials};
pub use status::{State, Status};
pub use supervisor::Bridges;

//! Transfers snapshots between nodes. Each transfer has its own connection, and sends one part at a
//! time, in fragments of about 1 MiB. Log entries come without their *shared bodies*, the large
//! message bodies that a node stores once for all groups. The receiver then asks for those that it
//! lacks.
//!
//! ```text
//!   sender                                receiver
//!   Header ─────────────────────────────▶
//!   parts with state and entries ───────▶
//!   End, with their totals ─────────────▶
//!          ◀───────────────────────────── Wanted      (repeated while bodies are missing)
//!   a part with the wanted bodies ──────▶
//!          ◀───────────────────────────── Installed
//! ```
//!
//! The *source* reads the snapshot on the sender, and the *sink* stores it on the receiver. Both
//! run on threads that may block. A buffer of two messages connects each of them to its stream.

mod receiver;
mod sender;

pub(super) use self::receiver::serve;
pub(super) use self::sender::send;

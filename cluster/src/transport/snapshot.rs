//! Transfers snapshots between nodes. Each transfer has its own connection, and sends one part at a
//! time, in fragments of about 1 MiB. Entries come without their shared bodies, and the receiver
//! then asks for those that it lacks.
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
//! Sources and sinks run on threads that may block. A buffer of two messages connects each of them
//! to its stream.

mod receiver;
mod sender;

pub(super) use self::receiver::serve;
pub(super) use self::sender::send;

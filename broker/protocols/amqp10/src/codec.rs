//! The wire format of AMQP 1.0 (parts 2, 3 and 5): frames and performatives, for both ends of a
//! connection.
//!
//! ```text
//! socket bytes -> frame::decode -> Frame { kind, channel, body } -> Performative::decode -> performative, payload
//! performative -> frame::put;  transfer and payload -> frame::put_transfer
//! ```
//!
//! Decoding neither copies nor allocates. The types of values and the sections of a message are in
//! [`warren_model::amqp10`].

pub mod error;
pub mod frame;
pub mod performative;

pub use self::error::AmqpError;
pub use self::frame::Frame;
pub use self::performative::Performative;

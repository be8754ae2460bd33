//! The broker's AMQP codec by itself, without the rest of `warren_core`, so that the instrumented build is small.

#[path = "../../codec/src/amqp091/content.rs"]
pub mod content;
#[path = "../../codec/src/amqp091/frame.rs"]
pub mod frame;
#[path = "../../codec/src/amqp091/method.rs"]
pub mod method;
#[path = "../../codec/src/amqp091/reply_code.rs"]
pub mod reply_code;
#[path = "../../codec/src/amqp091/wire.rs"]
pub mod wire;

// This crate stands in for `warren_core`.
extern crate self as warren_core;
#[path = "../../core/src/output.rs"]
pub mod output;
#[path = "../../core/src/model"]
pub mod model {
    pub mod encoding;
    pub mod properties;
    pub mod short_str;
    pub mod table;
}

// This crate stands in for `warren_proto`, of which the codec only uses the module `buffer`.
extern crate self as warren_proto;
#[path = "../../../proto/src/buffer.rs"]
pub mod buffer;

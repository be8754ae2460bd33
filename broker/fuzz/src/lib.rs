//! The broker's AMQP codec by itself, without the rest of `warren_core`, so that the instrumented build is small.

#[path = "../../core/src/amqp/content.rs"]
pub mod content;
#[path = "../../core/src/amqp/frame.rs"]
pub mod frame;
#[path = "../../core/src/amqp/method.rs"]
pub mod method;
#[path = "../../core/src/amqp/output.rs"]
pub mod output;
#[path = "../../core/src/amqp/reply_code.rs"]
pub mod reply_code;
#[path = "../../core/src/amqp/wire.rs"]
pub mod wire;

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

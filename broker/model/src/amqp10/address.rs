//! RabbitMQ's addresses (version 2): `/queues/NAME`, `/exchanges/NAME` and `/exchanges/NAME/KEY`.

use std::borrow::Cow;

use crate::name::percent_decode;
pub use crate::name::percent_encode as encode;
use crate::types::short_str::LEN_MAX;

/// The exchange and the routing key that a target address stands for. A queue is reached by the
/// default exchange.
pub fn target(address: &str) -> Option<(Cow<'_, str>, Cow<'_, str>)> {
    let Some(path) = address.strip_prefix("/exchanges/") else {
        return Some((Cow::Borrowed(""), queue(address)?));
    };
    let (exchange, key) = path.split_once('/').unwrap_or((path, ""));
    let exchange = decode(exchange).filter(|name| !matches!(&**name, "" | "amq.default"));
    exchange.zip(decode(key))
}

/// The name in a queue's address.
pub fn queue(address: &str) -> Option<Cow<'_, str>> {
    decode(address.strip_prefix("/queues/")?).filter(|name| !name.is_empty())
}

/// The address of a queue.
pub fn of_queue(name: &str) -> String {
    format!("/queues/{}", encode(name))
}

/// Decodes a name or key. `None` if a segment of a URI's path cannot be like that, or the result
/// has over 255 bytes.
pub fn decode(segment: &str) -> Option<Cow<'_, str>> {
    let is_allowed =
        |byte: u8| byte.is_ascii_alphanumeric() || b"-._~%!$&'()*+,;=:@".contains(&byte);
    let name = match segment.contains('%') {
        true => Cow::Owned(percent_decode(segment)?),
        false => Cow::Borrowed(segment),
    };
    (name.len() <= LEN_MAX && segment.bytes().all(is_allowed)).then_some(name)
}

//! RabbitMQ's addresses (version 2): `/queues/NAME`, `/exchanges/NAME` and `/exchanges/NAME/KEY`.

use std::borrow::Cow;

use crate::name::percent_decode;
pub use crate::name::percent_encode as encode;
use crate::types::short_str::LEN_MAX;

/// Parses a target address into an exchange and a routing key. A queue is reached through the
/// default exchange, whose name is empty. Returns `None` if the address is invalid.
pub fn parse_target(address: &str) -> Option<(Cow<'_, str>, Cow<'_, str>)> {
    let Some(path) = address.strip_prefix("/exchanges/") else {
        return Some((Cow::Borrowed(""), parse_queue_name(address)?));
    };
    let (exchange, key) = path.split_once('/').unwrap_or((path, ""));
    let exchange = decode_path_segment(exchange)?;
    if exchange.is_empty() || exchange == "amq.default" {
        return None;
    }
    Some((exchange, decode_path_segment(key)?))
}

/// Parses the address `/queues/NAME` into the queue's name. Returns `None` for any other address.
pub fn parse_queue_name(address: &str) -> Option<Cow<'_, str>> {
    decode_path_segment(address.strip_prefix("/queues/")?).filter(|name| !name.is_empty())
}

/// Builds the address of the queue `name`.
pub fn for_queue(name: &str) -> String {
    format!("/queues/{}", encode(name))
}

/// Percent-decodes a name or a routing key. Returns `None` if `segment` is not a valid segment of a
/// URI's path (RFC 3986, section 3.3), or the result has more than 255 bytes.
pub fn decode_path_segment(segment: &str) -> Option<Cow<'_, str>> {
    let is_allowed =
        |byte: u8| byte.is_ascii_alphanumeric() || b"-._~%!$&'()*+,;=:@".contains(&byte);
    if !segment.bytes().all(is_allowed) {
        return None;
    }

    let name = if segment.contains('%') {
        Cow::Owned(percent_decode(segment)?)
    } else {
        Cow::Borrowed(segment)
    };
    (name.len() <= LEN_MAX).then_some(name)
}

//! Builds the broker's connection.start, and checks the limits in the client's connection.tune-ok.

use bytes::Bytes;
use warren_codec::amqp091::frame::FRAME_MIN_SIZE;
use warren_codec::amqp091::{Exception, Method, ReplyCode, Table, Value};
use warren_machines::auth::SaslMechanism;
use warren_session::session::{Limits, Session};

/// Builds connection.start, with the broker's properties, capabilities and login mechanisms.
pub(super) fn build_connection_start(session: &mut Session) -> Method {
    let greeting = session.greeting();
    let mechanisms: Vec<&str> = greeting
        .mechanisms
        .into_iter()
        .map(SaslMechanism::name)
        .collect();
    let mut capabilities = Table::new();
    for name in [
        "publisher_confirms",
        "exchange_exchange_bindings",
        "basic.nack",
        "consumer_cancel_notify",
        "connection.blocked",
        "consumer_priorities",
        "authentication_failure_close",
        "per_consumer_qos",
        "direct_reply_to",
    ] {
        capabilities.insert(name, Value::Bool(true));
    }
    let mut server_properties = Table::new();
    server_properties.insert("capabilities", Value::Table(capabilities));
    for (key, text) in greeting.properties {
        server_properties.insert(key, Value::LongStr(text.into()));
    }
    Method::ConnectionStart {
        version_major: 0,
        version_minor: 9,
        server_properties,
        mechanisms: mechanisms.join(" ").into(),
        locales: Bytes::from_static(b"en_US"),
    }
}

/// The negotiated channel and frame limits. A 0 (no limit) from the client has become the type's
/// maximum.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct NegotiatedLimits {
    pub(super) channel_max: u16,
    pub(super) frame_max: u32,
}

/// Checks that connection.tune-ok is within the limits that connection.tune has offered.
pub(super) fn negotiate_limits(
    limits: &Limits,
    channel_max: u16,
    frame_max: u32,
) -> Result<NegotiatedLimits, Exception> {
    check_negotiated_limit("frame_max", frame_max, FRAME_MIN_SIZE, limits.frame_max)?;
    check_negotiated_limit(
        "channel_max",
        u32::from(channel_max),
        1,
        u32::from(limits.channel_max),
    )?;

    let channel_max = if channel_max == 0 {
        u16::MAX
    } else {
        channel_max
    };
    let frame_max = if frame_max == 0 { u32::MAX } else { frame_max };
    Ok(NegotiatedLimits {
        channel_max,
        frame_max,
    })
}

/// Checks that the client's `value` for the limit `name` lies between `minimum` and what the broker
/// has `offered`. 0 means no limit, in `offered` as well.
fn check_negotiated_limit(
    name: &str,
    value: u32,
    minimum: u32,
    offered: u32,
) -> Result<(), Exception> {
    let is_unlimited = value == 0;
    let violation = if !is_unlimited && value < minimum {
        format!("lower than the minimum allowed value ({minimum})")
    } else if offered != 0 && (is_unlimited || value > offered) {
        format!("higher than the maximum allowed value ({offered})")
    } else {
        return Ok(());
    };

    let note = if is_unlimited { " (no limit)" } else { "" };
    let text = format!("negotiated {name} = {value}{note} is {violation}");
    Err(Exception::new(ReplyCode::NotAllowed, text))
}

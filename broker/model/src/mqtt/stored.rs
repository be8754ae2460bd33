//! What is stored as the properties of a message from an MQTT publisher. This is a storage format.
//!
//! ```text
//! envelope = flags:u8 client_id:string [interval_s:u32 received_at_ms:u64 if FLAG_HAS_EXPIRY]
//!            [exchange:string routing_key:string if FLAG_HAS_REPLY] forwarded
//! ```
//!
//! The lowest two bits of the flags are the QoS. `forwarded_properties` are the encoded MQTT
//! properties that pass from the publisher to subscribers. Numbers and strings are encoded as in
//! MQTT.

use bytes::{Buf as _, Bytes};

use super::Qos;
use super::properties::{ForwardedProperties, put_binary, take_binary};

// The bits of the envelope's flags.
const QOS_MASK: u8 = 3;
const FLAG_RETAIN: u8 = 4;
const FLAG_HAS_EXPIRY: u8 = 8;
const FLAG_HAS_REPLY: u8 = 16;

/// Ten years, the longest expiration that AMQP 0-9-1 allows.
const TTL_S_MAX: u32 = 315_360_000;

/// The stored attributes of an MQTT message: everything but its topic and its payload.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Envelope<'a> {
    pub qos: Qos,
    pub retain: bool,
    pub client_id: &'a [u8],
    pub expiry: Option<Expiry>,
    /// The exchange and the routing key for the Response Topic. They are stored because queues do
    /// not know the MQTT settings that are needed to derive them.
    pub reply_exchange_and_key: Option<(&'a str, &'a str)>,
    pub forwarded_properties: ForwardedProperties<'a>,
}

/// A Message Expiry Interval.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Expiry {
    pub interval_s: u32,
    /// When the interval began, in milliseconds since 1970; 0 if that is unknown.
    pub received_at_ms: u64,
}

impl Expiry {
    /// The interval as a TTL for queues, in milliseconds and at most ten years.
    pub(crate) fn ttl_ms(self) -> u64 {
        u64::from(self.interval_s.min(TTL_S_MAX)) * 1_000
    }
}

impl<'a> Envelope<'a> {
    /// Encodes the envelope in the format that the module's documentation shows.
    #[inline]
    pub(crate) fn encode(&self) -> Bytes {
        let mut flags = self.qos as u8;
        let mut len = 1 + 2 + self.client_id.len() + self.forwarded_properties.0.len();
        if self.retain {
            flags |= FLAG_RETAIN;
        }
        if self.expiry.is_some() {
            flags |= FLAG_HAS_EXPIRY;
            len += size_of::<u32>() + size_of::<u64>();
        }
        if let Some((exchange, key)) = self.reply_exchange_and_key {
            flags |= FLAG_HAS_REPLY;
            len += 2 + exchange.len() + 2 + key.len();
        }

        // With the exact capacity, `Bytes` needs no allocation of its own.
        let mut out = Vec::with_capacity(len);
        out.push(flags);
        put_binary(&mut out, self.client_id);
        if let Some(Expiry {
            interval_s,
            received_at_ms,
        }) = self.expiry
        {
            out.extend_from_slice(&interval_s.to_be_bytes());
            out.extend_from_slice(&received_at_ms.to_be_bytes());
        }
        if let Some((exchange, key)) = self.reply_exchange_and_key {
            put_binary(&mut out, exchange.as_bytes());
            put_binary(&mut out, key.as_bytes());
        }
        out.extend_from_slice(self.forwarded_properties.0);
        out.into()
    }

    /// Decodes a stored envelope. Returns `None` if the bytes are malformed.
    #[inline]
    pub(crate) fn decode(mut input: &'a [u8]) -> Option<Self> {
        let flags = input.try_get_u8().ok()?;
        let qos = Qos::from_level(flags & QOS_MASK)?;
        let client_id = take_binary(&mut input)?;

        let mut expiry = None;
        if flags & FLAG_HAS_EXPIRY != 0 {
            let interval_s = input.try_get_u32().ok()?;
            let received_at_ms = input.try_get_u64().ok()?;
            expiry = Some(Expiry {
                interval_s,
                received_at_ms,
            });
        }

        let mut reply_exchange_and_key = None;
        if flags & FLAG_HAS_REPLY != 0 {
            let exchange = str::from_utf8(take_binary(&mut input)?).ok()?;
            let routing_key = str::from_utf8(take_binary(&mut input)?).ok()?;
            reply_exchange_and_key = Some((exchange, routing_key));
        }

        Some(Self {
            qos,
            retain: flags & FLAG_RETAIN != 0,
            client_id,
            expiry,
            reply_exchange_and_key,
            forwarded_properties: ForwardedProperties(input),
        })
    }
}

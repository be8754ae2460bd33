//! What is stored as the properties of a message from an MQTT publisher. This is a storage format.
//!
//! ```text
//! envelope = flags:u8 client_id:string [interval_s:u32 received_ms:u64 if EXPIRES]
//!            [exchange:string routing_key:string if HAS_REPLY] forwarded
//! ```
//!
//! The lowest two flags are the QoS. Numbers and strings are encoded as in MQTT.

use bytes::{Buf as _, Bytes};

use super::Qos;
use super::properties::{Forwarded, put_binary, take_binary};

const RETAIN: u8 = 4;
const EXPIRES: u8 = 8;
const HAS_REPLY: u8 = 16;

/// Ten years, the longest expiration that AMQP 0-9-1 allows.
const TTL_S_MAX: u32 = 315_360_000;

/// All that a publisher has said about a message, besides its topic and its payload.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Envelope<'a> {
    pub qos: Qos,
    pub retain: bool,
    pub client_id: &'a [u8],
    pub expiry: Option<Expiry>,
    /// The exchange and the routing key for the Response Topic. They are stored because queues know
    /// no MQTT settings.
    pub reply: Option<(&'a str, &'a str)>,
    pub forwarded: Forwarded<'a>,
}

/// A Message Expiry Interval.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Expiry {
    pub interval_s: u32,
    /// When the interval began, in milliseconds since 1970; 0 if that is unknown.
    pub received_ms: u64,
}

impl Expiry {
    pub(crate) fn ttl_ms(self) -> u64 {
        u64::from(self.interval_s.min(TTL_S_MAX)) * 1_000
    }
}

impl<'a> Envelope<'a> {
    #[inline]
    pub(crate) fn encode(&self) -> Bytes {
        // With the exact capacity, `Bytes` needs no allocation of its own.
        let reply_len = self
            .reply
            .map_or(0, |(exchange, key)| 4 + exchange.len() + key.len());
        let optional_len = self.expiry.map_or(0, |_| 12) + reply_len + self.forwarded.0.len();
        let mut out = Vec::with_capacity(3 + self.client_id.len() + optional_len);
        let flag = |is_set: bool, flag: u8| if is_set { flag } else { 0 };
        let present = flag(self.expiry.is_some(), EXPIRES) | flag(self.reply.is_some(), HAS_REPLY);
        out.push(self.qos as u8 | flag(self.retain, RETAIN) | present);
        put_binary(&mut out, self.client_id);
        if let Some(Expiry {
            interval_s,
            received_ms,
        }) = self.expiry
        {
            out.extend_from_slice(&interval_s.to_be_bytes());
            out.extend_from_slice(&received_ms.to_be_bytes());
        }
        if let Some((exchange, key)) = self.reply {
            put_binary(&mut out, exchange.as_bytes());
            put_binary(&mut out, key.as_bytes());
        }
        out.extend_from_slice(self.forwarded.0);
        out.into()
    }

    /// `None` if the bytes are malformed.
    #[inline]
    pub(crate) fn decode(mut encoded: &'a [u8]) -> Option<Self> {
        let rest = &mut encoded;
        let flags = rest.try_get_u8().ok()?;
        let text = |rest: &mut &'a [u8]| str::from_utf8(take_binary(rest)?).ok();
        Some(Self {
            qos: Qos::of(flags & 3)?,
            retain: flags & RETAIN != 0,
            client_id: take_binary(rest)?,
            expiry: match flags & EXPIRES {
                0 => None,
                _ => Some(Expiry {
                    interval_s: rest.try_get_u32().ok()?,
                    received_ms: rest.try_get_u64().ok()?,
                }),
            },
            reply: if flags & HAS_REPLY == 0 {
                None
            } else {
                Some((text(rest)?, text(rest)?))
            },
            forwarded: Forwarded(rest),
        })
    }
}

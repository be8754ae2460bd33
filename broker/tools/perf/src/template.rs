//! The messages that are published. Each is encoded once, as a *template*, and then copied for
//! every publish. Its body starts with a timestamp and a sequence number.

use bytes::BytesMut;
use warren_client::CHANNEL;
use warren_codec::amqp091::frame::FRAME_OVERHEAD;
use warren_codec::amqp091::{Method, Properties, ShortStr, Table, Value, put_content, put_method};

use super::options::{Options, STAMP_LEN};

/// The name of the message header that `--keys` adds. Its value is a 32-bit number.
pub(super) const KEY: &str = "key";

/// The publish timestamp at the start of a message body.
pub(super) fn stamp_of(body: &[u8]) -> Option<u64> {
    u64_of(body.get(..STAMP_LEN)?).map(|(stamp, _)| stamp)
}

/// The bit position at which a message's sequence number holds the index of its publisher. The
/// lower bits count that publisher's messages.
pub(super) const PUBLISHER_BIT: u32 = 40;

/// The publish timestamp of a message, and the index of its publisher.
pub(super) fn origin_of(body: &[u8]) -> Option<(u64, usize)> {
    let (stamp, rest) = u64_of(body)?;
    Some((stamp, (u64_of(rest)?.0 >> PUBLISHER_BIT) as usize))
}

/// Reads the timestamp and the sequence number that [`Template::put`] wrote into a body. `None` if
/// the rest of the body differs from `filler`, which means that the body is damaged.
pub(super) fn numbers_of(body: &[u8], filler: &[u8]) -> Option<(u64, u64)> {
    let (stamp, rest) = u64_of(body)?;
    let (number, rest) = u64_of(rest)?;
    (rest == filler.get(STAMP_LEN..)?).then_some((stamp, number))
}

/// Generates `size` bytes of body content, whose start is later overwritten with the timestamp and
/// the sequence number. The bytes vary, so that compression does not shrink the body.
pub(super) fn filler(size: usize) -> Vec<u8> {
    (0..size as u64)
        .map(|at| (at.wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 56) as u8)
        .collect()
}

fn u64_of(bytes: &[u8]) -> Option<(u64, &[u8])> {
    let (first, rest) = bytes.split_first_chunk()?;
    Some((u64::from_be_bytes(*first), rest))
}

/// A pre-encoded publish with its content. Its copies differ only in the header `key`, and in the
/// timestamp and the sequence number in the body.
pub(super) struct Template {
    bytes: Box<[u8]>,
    /// The body's offset in the encoded publish; `None` if the body is too short for a timestamp
    /// and a sequence number.
    stamp_at: Option<usize>,
    /// With `--keys`: the offset of the value of the header `key` in the encoded publish, and the
    /// number of distinct keys.
    keys: Option<(usize, u32)>,
}

impl Template {
    /// Encodes an AMQP 0-9-1 publish with this routing key: its method, header and body frames.
    pub(super) fn new(options: &Options, routing_key: ShortStr, frame_max: u32) -> Self {
        let mut bytes = BytesMut::new();
        let exchange = options.exchange_name();
        let publish = Method::BasicPublish {
            exchange,
            routing_key,
            mandatory: false,
            immediate: false,
        };
        put_method(&mut bytes, CHANNEL, &publish);
        let delivery_mode = Some(if options.persistent || options.check {
            2
        } else {
            1
        });
        let headers = options
            .keys
            .map(|_| Table(vec![(KEY.into(), Value::I32(0))]));
        let properties = Properties {
            headers,
            delivery_mode,
            ..Properties::default()
        }
        .to_bytes();
        // The body starts after the method frame, the header frame, and the head of the body frame.
        let body_at = bytes.len() + (FRAME_OVERHEAD + 12 + properties.len()) + (FRAME_OVERHEAD - 1);
        put_content(
            &mut bytes,
            CHANNEL,
            &properties,
            &filler(options.size).into(),
            frame_max,
        );
        // In the header frame, only the delivery mode and the frame's end octet follow the value of
        // the header `key`.
        let key_at = body_at - (FRAME_OVERHEAD - 1) - 2 - size_of::<u32>();
        Self {
            keys: options.keys.map(|keys| (key_at, keys)),
            ..Self::of(&bytes, body_at, options.size)
        }
    }

    /// Creates a template from encoded `frames`, in which a body of `size` bytes starts at the
    /// offset `body_at`.
    pub(super) fn of(frames: &[u8], body_at: usize, size: usize) -> Self {
        Self {
            bytes: frames.into(),
            stamp_at: (size >= STAMP_LEN).then_some(body_at),
            keys: None,
        }
    }

    /// Appends a copy of the publish to `out`, with the timestamp `stamp` and the sequence number
    /// `number` in its body. Returns the appended bytes, so that the caller can patch in a
    /// protocol's id.
    pub(super) fn put<'a>(&self, out: &'a mut BytesMut, stamp: u64, number: u64) -> &'a mut [u8] {
        let start = out.len();
        out.extend_from_slice(&self.bytes);
        if let Some(at) = self.stamp_at {
            out[start + at..][..STAMP_LEN]
                .copy_from_slice([stamp, number].map(u64::to_be_bytes).as_flattened());
        }
        if let Some((at, keys)) = self.keys {
            let key = (number % u64::from(keys)) as u32;
            out[start + at..][..size_of::<u32>()].copy_from_slice(&key.to_be_bytes());
        }
        &mut out[start..]
    }
}

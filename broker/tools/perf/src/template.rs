//! The messages that are published. Each is encoded once, as a *template*, and then copied for
//! every publish. Its body starts with a timestamp and a sequence number.

use bytes::BytesMut;
use warren_client::CHANNEL_NUMBER;
use warren_codec::amqp091::frame::FRAME_OVERHEAD;
use warren_codec::amqp091::{Method, Properties, ShortStr, Table, Value, put_content, put_method};

use super::options::{BODY_PREFIX_BYTES, Options};

/// The name of the message header that `--keys` adds. Its value is a 32-bit number.
pub(super) const KEY_HEADER: &str = "key";

/// The publish timestamp at the start of a message body.
pub(super) fn read_timestamp(body: &[u8]) -> Option<u64> {
    let (timestamp, _) = split_u64(body.get(..BODY_PREFIX_BYTES)?)?;
    Some(timestamp)
}

/// The bit position at which a message's sequence number holds the index of its publisher. The
/// lower bits count that publisher's messages.
pub(super) const PUBLISHER_INDEX_SHIFT: u32 = 40;

/// The publish timestamp of a message, and the index of its publisher.
pub(super) fn read_timestamp_and_publisher(body: &[u8]) -> Option<(u64, usize)> {
    let (timestamp, rest) = split_u64(body)?;
    let (sequence_number, _) = split_u64(rest)?;
    let publisher = (sequence_number >> PUBLISHER_INDEX_SHIFT) as usize;
    Some((timestamp, publisher))
}

/// Reads the timestamp and the sequence number that [`PublishTemplate::append_copy`] wrote into a
/// body. `None` if the rest of the body differs from `filler`, which means that the body is
/// damaged.
pub(super) fn read_prefix_if_intact(body: &[u8], filler: &[u8]) -> Option<(u64, u64)> {
    let (stamp, rest) = split_u64(body)?;
    let (number, rest) = split_u64(rest)?;
    (rest == filler.get(BODY_PREFIX_BYTES..)?).then_some((stamp, number))
}

/// Generates `size` bytes of body content, whose start is later overwritten with the timestamp and
/// the sequence number. The bytes vary, so that compression does not shrink the body.
pub(super) fn body_filler(size: usize) -> Vec<u8> {
    (0..size as u64)
        .map(|at| (at.wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 56) as u8)
        .collect()
}

fn split_u64(bytes: &[u8]) -> Option<(u64, &[u8])> {
    let (first, rest) = bytes.split_first_chunk()?;
    Some((u64::from_be_bytes(*first), rest))
}

/// A pre-encoded publish with its content. Its copies differ only in the header `key`, and in the
/// timestamp and the sequence number in the body.
pub(super) struct PublishTemplate {
    encoded: Box<[u8]>,
    /// The body's offset in the encoded publish; `None` if the body is too short for a timestamp
    /// and a sequence number.
    timestamp_offset: Option<usize>,
    /// With `--keys`: the offset of the value of the header `key` in the encoded publish, and the
    /// number of distinct keys.
    key_offset_and_count: Option<(usize, u32)>,
}

impl PublishTemplate {
    /// Encodes an AMQP 0-9-1 publish with this routing key: its method, header and body frames.
    pub(super) fn for_amqp091(options: &Options, routing_key: ShortStr, frame_max: u32) -> Self {
        let mut bytes = BytesMut::new();
        let exchange = options.exchange_name();
        let publish = Method::BasicPublish {
            exchange,
            routing_key,
            mandatory: false,
            immediate: false,
        };
        put_method(&mut bytes, CHANNEL_NUMBER, &publish);
        let is_persistent = options.persistent || options.check;
        let delivery_mode = Some(if is_persistent { 2 } else { 1 });
        let headers = if options.keys.is_some() {
            Some(Table(vec![(KEY_HEADER.into(), Value::I32(0))]))
        } else {
            None
        };
        let properties = Properties {
            headers,
            delivery_mode,
            ..Properties::default()
        }
        .to_bytes();

        // The body starts after the method frame, the header frame, and the head of the body frame.
        // The header frame has 12 bytes for the class id, the weight and the body size before its
        // properties. A frame's head is its overhead without the end octet.
        let body_at = bytes.len() + (FRAME_OVERHEAD + 12 + properties.len()) + (FRAME_OVERHEAD - 1);
        put_content(
            &mut bytes,
            CHANNEL_NUMBER,
            &properties,
            &body_filler(options.size).into(),
            frame_max,
        );
        // In the header frame, only the delivery mode and the frame's end octet follow the value of
        // the header `key`.
        let key_at = body_at - (FRAME_OVERHEAD - 1) - 2 - size_of::<u32>();
        Self {
            key_offset_and_count: options.keys.map(|keys| (key_at, keys)),
            ..Self::from_frames(&bytes, body_at, options.size)
        }
    }

    /// Creates a template from encoded `frames`, in which a body of `size` bytes starts at the
    /// offset `body_at`.
    pub(super) fn from_frames(frames: &[u8], body_at: usize, size: usize) -> Self {
        Self {
            encoded: frames.into(),
            timestamp_offset: (size >= BODY_PREFIX_BYTES).then_some(body_at),
            key_offset_and_count: None,
        }
    }

    /// Appends a copy of the publish to `out`, with the timestamp `stamp` and the sequence number
    /// `number` in its body. Returns the appended bytes, so that the caller can patch in a
    /// protocol's id.
    pub(super) fn append_copy<'a>(
        &self,
        out: &'a mut BytesMut,
        stamp: u64,
        number: u64,
    ) -> &'a mut [u8] {
        let start = out.len();
        out.extend_from_slice(&self.encoded);
        if let Some(at) = self.timestamp_offset {
            let prefix = &mut out[start + at..][..BODY_PREFIX_BYTES];
            prefix[..8].copy_from_slice(&stamp.to_be_bytes());
            prefix[8..].copy_from_slice(&number.to_be_bytes());
        }
        if let Some((at, keys)) = self.key_offset_and_count {
            let key = (number % u64::from(keys)) as u32;
            out[start + at..][..size_of::<u32>()].copy_from_slice(&key.to_be_bytes());
        }
        &mut out[start..]
    }
}

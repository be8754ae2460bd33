//! The AMQP 1.0 link on which a publisher sends. A *template* is a message's transfer frames, which
//! are encoded once and copied for each publish.

use bytes::{Bytes, BytesMut};
use warren_amqp10::codec::frame::{TRANSFER_OVERHEAD, put_transfer};
use warren_amqp10::codec::performative::{
    AnyTarget, Attach, Performative, SND_SETTLE_MODE_SETTLED, SND_SETTLE_MODE_UNSETTLED, Source,
    State, Target, Transfer,
};
use warren_client::{Connection, Socket};
use warren_codec::amqp091::ShortStr;
use warren_model::amqp10::{Value, Writer, address};

use super::{
    decode_performative, next_frame_body, open_session, queue_performative, wait_for_performative,
};
use crate::template::{PublishTemplate, body_filler};
use crate::{Error, Options, unexpected_from_server, uri::Uri};

/// The offsets of the delivery id and of the delivery tag in a template's first transfer frame.
/// Each has four bytes.
const DELIVERY_ID_OFFSET: usize = 22;
const DELIVERY_TAG_OFFSET: usize = 28;

/// The flow-control state of an AMQP 1.0 publisher: how much it has sent, and how much it may send.
/// The limits are serial numbers, which wrap around.
#[derive(Default)]
pub(crate) struct Sender {
    sent_count: u64,
    /// The delivery count at which the link's credit is used up.
    delivery_limit: u32,
    frames_per_message: u32,
    /// The transfer id at which the session's window is used up.
    transfer_id_limit: u32,
}

impl Sender {
    /// Connects, attaches the link, and encodes a message for each routing key. With several keys,
    /// the link has no address, and each message names its own.
    pub(crate) async fn open(
        uri: &Uri,
        options: &Options,
        keys: &[ShortStr],
    ) -> Result<(Connection, Vec<PublishTemplate>, Self), Error> {
        let (mut connection, _) = open_session(uri, options).await?;
        let exchange = options.exchange_name();
        let address_of = |key: &ShortStr| match exchange.as_str() {
            "" => address::for_queue(key),
            _ => format!(
                "/exchanges/{}/{}",
                address::encode(&exchange),
                address::encode(key)
            ),
        };
        let addresses: Vec<_> = keys.iter().map(address_of).collect();
        let is_anonymous = addresses.len() > 1;
        let link_address = if is_anonymous {
            None
        } else {
            addresses.first().map(String::as_str)
        };
        let settle_mode = if options.confirm == 0 {
            SND_SETTLE_MODE_SETTLED
        } else {
            SND_SETTLE_MODE_UNSETTLED
        };
        let attach = Attach {
            name: "publisher",
            snd_settle_mode: Some(settle_mode),
            source: Some(Source::default()),
            target: Some(AnyTarget::Target(Target {
                address: link_address,
                ..Target::default()
            })),
            initial_delivery_count: Some(0),
            ..Attach::default()
        };
        queue_performative(&mut connection.socket, &attach);
        wait_for_performative(&mut connection, |answer| {
            matches!(answer, Performative::Attach(_)).then_some(())
        })
        .await?;
        let heads: Vec<_> = addresses
            .iter()
            .map(|to| encode_body_prelude(options, is_anonymous.then_some(to)))
            .collect();
        // All messages' bodies are split into frames at the same offsets, so that every message has
        // the same number of frames.
        let overhead = TRANSFER_OVERHEAD + heads.iter().map(BytesMut::len).max().unwrap_or(0);
        let part_len = (connection.tuning.frame_max as usize)
            .saturating_sub(overhead)
            .max(crate::options::BODY_PREFIX_BYTES);
        let sender = Self {
            frames_per_message: options.size.div_ceil(part_len).max(1) as u32,
            ..Self::default()
        };
        let templates = heads
            .iter()
            .map(|head| transfer_template(options, head, part_len))
            .collect();
        Ok((connection, templates, sender))
    }

    /// How many messages the link's credit and the session's window allow now.
    pub(crate) fn send_credit(&self) -> u64 {
        let messages_sent = self.sent_count as u32;
        let frames_sent = messages_sent.wrapping_mul(self.frames_per_message);
        let link_credit = serial_distance(messages_sent, self.delivery_limit);
        let window_frames = serial_distance(frames_sent, self.transfer_id_limit);
        u64::from(link_credit.min(window_frames / self.frames_per_message))
    }

    /// Writes the next delivery id and tag into `frames`, a message that was just copied from its
    /// template.
    pub(crate) fn assign_id(&mut self, frames: &mut [u8]) {
        for at in [DELIVERY_ID_OFFSET, DELIVERY_TAG_OFFSET] {
            frames[at..at + 4].copy_from_slice(&(self.sent_count as u32).to_be_bytes());
        }
        self.sent_count += 1;
    }

    /// Handles the frames that the socket has read. A flow updates the credit. For each message
    /// that a disposition settles, `confirm` is called with the message's tag and whether it was
    /// accepted.
    pub(crate) fn read_confirms(
        &mut self,
        socket: &mut Socket,
        mut confirm: impl FnMut(u64, bool) -> Result<(), Error>,
    ) -> Result<(), Error> {
        while let Some(body) = next_frame_body(socket)? {
            match decode_performative(body)? {
                Performative::Flow(flow) => {
                    self.transfer_id_limit = flow
                        .next_incoming_id
                        .unwrap_or(0)
                        .wrapping_add(flow.incoming_window);
                    if let Some(credit) = flow.link_credit {
                        self.delivery_limit = flow.delivery_count.unwrap_or(0).wrapping_add(credit);
                    }
                }
                Performative::Disposition(outcome) => {
                    let first = self.tag_from_delivery_id(outcome.first);
                    let last = self.tag_from_delivery_id(outcome.last.unwrap_or(outcome.first));
                    let is_accepted = matches!(outcome.state, Some(State::Accepted(_)));
                    for tag in first..=last {
                        confirm(tag, is_accepted)?;
                    }
                }
                _ => return Err(unexpected_from_server("a performative")),
            }
        }
        Ok(())
    }

    /// Converts a 32-bit delivery id, which wraps around, to the message's 64-bit tag, which counts
    /// from 1. Takes the latest message with this id, and returns 0 if there is none.
    fn tag_from_delivery_id(&self, id: u32) -> u64 {
        let later = (self.sent_count as u32).wrapping_sub(id).wrapping_sub(1);
        self.sent_count.saturating_sub(later.into())
    }
}

/// How far the serial number `limit` is ahead of `current`; 0 if it is behind.
fn serial_distance(current: u32, limit: u32) -> u32 {
    let distance = limit.wrapping_sub(current).cast_signed();
    distance.max(0).cast_unsigned()
}

/// Encodes all that precedes a message's body: the header section, a properties section if there is
/// a `to` address, and the start of the data section.
fn encode_body_prelude(options: &Options, to: Option<&str>) -> BytesMut {
    let mut head = Writer::write_to_new_buffer(|out| {
        // The header section, with its first field, `durable`.
        out.put_descriptor(0x70)
            .list(|header| header.put(options.persistent));
        if let Some(to) = to {
            // The properties section, with `message-id`, `user-id` and `to`.
            let fields = [Value::Null, Value::Null, to.into()];
            out.put_descriptor(0x73)
                .list(|properties| fields.into_iter().for_each(|field| properties.put(field)));
        }
    });
    // The descriptor of the data section, and the format code of a binary with a size of four
    // bytes.
    head.extend_from_slice(&[0, 0x53, 0x75, 0xb0]);
    head.extend_from_slice(&(options.size as u32).to_be_bytes());
    head
}

/// Encodes a message, with `part_len` bytes of its body in each frame.
fn transfer_template(options: &Options, head: &[u8], part_len: usize) -> PublishTemplate {
    let mut frames = BytesMut::new();
    let mut body = Bytes::from(body_filler(options.size));
    let first_len = part_len.min(body.len());
    let first = Transfer {
        // The placeholder must take four bytes. A small number would get a shorter encoding.
        delivery_id: Some(u32::MAX),
        delivery_tag: Some(&[0; 4]),
        message_format: Some(0),
        settled: Some(options.confirm == 0),
        more: body.len() > part_len,
        ..Transfer::default()
    };
    put_transfer(&mut frames, 0, &first, head, body.split_to(first_len));
    let body_at = frames.len() - first_len;
    while !body.is_empty() {
        let next = Transfer {
            more: body.len() > part_len,
            ..Transfer::default()
        };
        put_transfer(
            &mut frames,
            0,
            &next,
            &[],
            body.split_to(part_len.min(body.len())),
        );
    }
    PublishTemplate::from_frames(&frames, body_at, options.size)
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use warren_amqp10::codec::frame;

    use super::*;
    use crate::{amqp10::receiver, template::read_prefix_if_intact};

    #[test]
    fn the_codec_and_the_receiver_read_templates() {
        for (size, count) in [(16, 1), (400, 1), (401, 2), (1_000, 3)] {
            let options = Options::parse_from(["warren-perf", "--size", &size.to_string()]);
            let head = encode_body_prelude(&options, Some("/queues/q"));
            let mut out = BytesMut::new();
            transfer_template(&options, &head, 400).append_copy(&mut out, 5, 6);
            let mut sender = Sender {
                sent_count: 7,
                ..Sender::default()
            };
            sender.assign_id(&mut out);
            let mut frames = BytesMut::from(&out[..]);
            let mut message = Vec::new();
            for number in 1..=count {
                let body = frame::decode(&mut frames, frame::MIN_MAX_FRAME_SIZE)
                    .expect("it is valid")
                    .expect("it is complete")
                    .body;
                let mut payload = &body[..];
                let Ok(Performative::Transfer(transfer)) = Performative::decode(&mut payload)
                else {
                    panic!("frame {number} is no transfer");
                };
                let names = (number == 1).then_some((7, &[0, 0, 0, 7][..]));
                assert_eq!(transfer.delivery_id.zip(transfer.delivery_tag), names);
                assert_eq!(transfer.more, number < count);
                let fields = (0, transfer.delivery_id.unwrap_or(0), transfer.more, payload);
                assert_eq!(receiver::parse_transfer(&body), Some(fields));
                message.extend_from_slice(payload);
            }
            assert!(frames.is_empty());
            assert_eq!(
                read_prefix_if_intact(
                    receiver::data_section_content(&message).expect("a body"),
                    &body_filler(size)
                ),
                Some((5, 6))
            );
        }
    }

    #[test]
    fn serial_numbers_wrap_around() {
        let sender = |sent_count, delivery_limit, transfer_id_limit| Sender {
            sent_count,
            delivery_limit,
            frames_per_message: 2,
            transfer_id_limit,
        };
        let last = u64::from(u32::MAX);
        assert_eq!(sender(last, 9, 100).send_credit(), 10);
        assert_eq!(sender(last, 9, 5).send_credit(), 3);
        assert_eq!(sender(last + 20, 9, 100).send_credit(), 0);
        assert_eq!(
            [u32::MAX, 0].map(|id| sender(last + 2, 0, 0).tag_from_delivery_id(id)),
            [last + 1, last + 2]
        );
        assert_eq!(
            [0, 1].map(|id| sender(1, 0, 0).tag_from_delivery_id(id)),
            [1, 0]
        );
    }
}

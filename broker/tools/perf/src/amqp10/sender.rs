//! The AMQP 1.0 link on which a publisher sends. A *template* is a message's transfer frames, which
//! are encoded once and copied for each publish.

use bytes::{Bytes, BytesMut};
use warren_amqp10::codec::frame::{TRANSFER_OVERHEAD, put_transfer};
use warren_amqp10::codec::performative::{
    AnyTarget, Attach, Performative, SETTLED, Source, State, Target, Transfer, UNSETTLED,
};
use warren_client::{Connection, Socket};
use warren_codec::amqp091::ShortStr;
use warren_model::amqp10::{Value, Writer, address};

use super::{decode, next_body, open, put, wait};
use crate::template::{Template, filler};
use crate::{Error, Options, unexpected, uri::Uri};

/// The offsets of the delivery id and of the delivery tag in a template's first transfer frame.
/// Each has four bytes.
const ID_AT: usize = 22;
const TAG_AT: usize = 28;

/// The flow-control state of an AMQP 1.0 publisher: how much it has sent, and how much it may send.
/// The limits are serial numbers, which wrap around.
#[derive(Default)]
pub(crate) struct Sender {
    messages: u64,
    /// The delivery count at which the link's credit is used up.
    messages_end: u32,
    frames_per_message: u32,
    /// The transfer id at which the session's window is used up.
    frames_end: u32,
}

impl Sender {
    /// Connects, attaches the link, and encodes a message for each routing key. With several keys,
    /// the link has no address, and each message names its own.
    pub(crate) async fn open(
        uri: &Uri,
        options: &Options,
        keys: &[ShortStr],
    ) -> Result<(Connection, Vec<Template>, Self), Error> {
        let (mut connection, _) = open(uri, options).await?;
        let exchange = options.exchange_name();
        let address_of = |key: &ShortStr| match exchange.as_str() {
            "" => address::of_queue(key),
            _ => format!(
                "/exchanges/{}/{}",
                address::encode(&exchange),
                address::encode(key)
            ),
        };
        let addresses: Vec<_> = keys.iter().map(address_of).collect();
        let is_anonymous = addresses.len() > 1;
        let attach = Attach {
            name: "publisher",
            snd_settle_mode: Some(if options.confirm == 0 {
                SETTLED
            } else {
                UNSETTLED
            }),
            source: Some(Source::default()),
            target: Some(AnyTarget::Target(Target {
                address: addresses
                    .first()
                    .filter(|_| !is_anonymous)
                    .map(String::as_str),
                ..Target::default()
            })),
            initial_delivery_count: Some(0),
            ..Attach::default()
        };
        put(&mut connection.socket, &attach);
        wait(&mut connection, |answer| {
            matches!(answer, Performative::Attach(_)).then_some(())
        })
        .await?;
        let heads: Vec<_> = addresses
            .iter()
            .map(|to| head(options, is_anonymous.then_some(to)))
            .collect();
        // All messages' bodies are split into frames at the same offsets, so that every message has
        // the same number of frames.
        let overhead = TRANSFER_OVERHEAD + heads.iter().map(BytesMut::len).max().unwrap_or(0);
        let part_len = (connection.tuning.frame_max as usize)
            .saturating_sub(overhead)
            .max(crate::options::STAMP_LEN);
        let sender = Self {
            frames_per_message: options.size.div_ceil(part_len).max(1) as u32,
            ..Self::default()
        };
        let templates = heads
            .iter()
            .map(|head| template(options, head, part_len))
            .collect();
        Ok((connection, templates, sender))
    }

    /// How many messages the link's credit and the session's window allow now.
    pub(crate) fn room(&self) -> u64 {
        let left =
            |end: u32, used: u32| end.wrapping_sub(used).cast_signed().max(0).cast_unsigned();
        let messages = self.messages as u32;
        let frames = left(
            self.frames_end,
            messages.wrapping_mul(self.frames_per_message),
        );
        left(self.messages_end, messages)
            .min(frames / self.frames_per_message)
            .into()
    }

    /// Writes the next delivery id and tag into `frames`, a message that was just copied from its
    /// template.
    pub(crate) fn number(&mut self, frames: &mut [u8]) {
        for at in [ID_AT, TAG_AT] {
            frames[at..at + 4].copy_from_slice(&(self.messages as u32).to_be_bytes());
        }
        self.messages += 1;
    }

    /// Handles the frames that the socket has read. A flow updates the credit. For each message
    /// that a disposition settles, `confirm` is called with the message's tag and whether it was
    /// accepted.
    pub(crate) fn read(
        &mut self,
        socket: &mut Socket,
        mut confirm: impl FnMut(u64, bool) -> Result<(), Error>,
    ) -> Result<(), Error> {
        while let Some(body) = next_body(socket)? {
            match decode(body)? {
                Performative::Flow(flow) => {
                    self.frames_end = flow
                        .next_incoming_id
                        .unwrap_or(0)
                        .wrapping_add(flow.incoming_window);
                    if let Some(credit) = flow.link_credit {
                        self.messages_end = flow.delivery_count.unwrap_or(0).wrapping_add(credit);
                    }
                }
                Performative::Disposition(outcome) => {
                    for tag in
                        self.tag(outcome.first)..=self.tag(outcome.last.unwrap_or(outcome.first))
                    {
                        confirm(tag, matches!(outcome.state, Some(State::Accepted(_))))?;
                    }
                }
                _ => return Err(unexpected("a performative")),
            }
        }
        Ok(())
    }

    /// Converts a 32-bit delivery id, which wraps around, to the message's 64-bit tag, which counts
    /// from 1. Takes the latest message with this id, and returns 0 if there is none.
    fn tag(&self, id: u32) -> u64 {
        let later = (self.messages as u32).wrapping_sub(id).wrapping_sub(1);
        self.messages.saturating_sub(later.into())
    }
}

/// Encodes all that precedes a message's body: the header section, a properties section if there is
/// a `to` address, and the start of the data section.
fn head(options: &Options, to: Option<&str>) -> BytesMut {
    let mut head = Writer::collect(|out| {
        out.described(0x70)
            .list(|header| header.put(options.persistent));
        if let Some(to) = to {
            let fields = [Value::Null, Value::Null, to.into()];
            out.described(0x73)
                .list(|properties| fields.into_iter().for_each(|field| properties.put(field)));
        }
    });
    head.extend_from_slice(&[0, 0x53, 0x75, 0xb0]);
    head.extend_from_slice(&(options.size as u32).to_be_bytes());
    head
}

/// Encodes a message, with `part_len` bytes of its body in each frame.
fn template(options: &Options, head: &[u8], part_len: usize) -> Template {
    let mut frames = BytesMut::new();
    let mut body = Bytes::from(filler(options.size));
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
    Template::of(&frames, body_at, options.size)
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use warren_amqp10::codec::frame;

    use super::*;
    use crate::{amqp10::receiver, template::numbers_of};

    #[test]
    fn the_codec_and_the_receiver_read_templates() {
        for (size, count) in [(16, 1), (400, 1), (401, 2), (1_000, 3)] {
            let options = Options::parse_from(["warren-perf", "--size", &size.to_string()]);
            let head = head(&options, Some("/queues/q"));
            let mut out = BytesMut::new();
            template(&options, &head, 400).put(&mut out, 5, 6);
            let mut sender = Sender {
                messages: 7,
                ..Sender::default()
            };
            sender.number(&mut out);
            let mut frames = BytesMut::from(&out[..]);
            let mut message = Vec::new();
            for number in 1..=count {
                let body = frame::decode(&mut frames, frame::SIZE_MIN)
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
                assert_eq!(receiver::transfer(&body), Some(fields));
                message.extend_from_slice(payload);
            }
            assert!(frames.is_empty());
            assert_eq!(
                numbers_of(receiver::data(&message).expect("a body"), &filler(size)),
                Some((5, 6))
            );
        }
    }

    #[test]
    fn serial_numbers_wrap_around() {
        let sender = |messages, messages_end, frames_end| Sender {
            messages,
            messages_end,
            frames_per_message: 2,
            frames_end,
        };
        let last = u64::from(u32::MAX);
        assert_eq!(sender(last, 9, 100).room(), 10);
        assert_eq!(sender(last, 9, 5).room(), 3);
        assert_eq!(sender(last + 20, 9, 100).room(), 0);
        assert_eq!(
            [u32::MAX, 0].map(|id| sender(last + 2, 0, 0).tag(id)),
            [last + 1, last + 2]
        );
        assert_eq!([0, 1].map(|id| sender(1, 0, 0).tag(id)), [1, 0]);
    }
}

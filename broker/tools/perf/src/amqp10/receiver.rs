//! The AMQP 1.0 links on which a consumer receives, one for each queue.
//!
//! Each acknowledgement renews the links' credit, so that the credit works like a prefetch limit.

use warren_amqp10::codec::performative::{
    AnyTarget, Attach, Disposition, Flow, Performative, SND_SETTLE_MODE_SETTLED,
    SND_SETTLE_MODE_UNSETTLED, Source, State, Target,
};
use warren_client::{Connection, Socket};
use warren_model::amqp10::address;

use super::{
    SESSION_WINDOW_FRAMES, decode_performative, next_frame_body, open_session, queue_performative,
    wait_for_performative,
};
use crate::{Error, Options, unexpected_from_server, uri::Uri};

/// The credit of a consumer without a prefetch limit. It is renewed when half is used.
const UNLIMITED_CREDIT: u32 = 1 << 30;

// The descriptor codes and format codes of AMQP 1.0 that are parsed in place.
const TRANSFER_DESCRIPTOR: u8 = 0x14;
const HEADER_DESCRIPTOR: u8 = 0x70;
const DATA_DESCRIPTOR: u8 = 0x75;
const SMALL_ULONG_CODE: u8 = 0x53;
const TRUE_CODE: u8 = 0x41;

/// The flow-control and parsing state of an AMQP 1.0 consumer.
pub(crate) struct Receiver {
    /// The links, indexed by handle. The server is expected to use the same handles as the client.
    links: Vec<Link>,
    full_link_credit: u32,
    has_timestamps: bool,
    next_incoming_id: u32,
    /// The id of a delivery of which more frames follow, and whether it is a redelivery.
    partial_delivery: Option<(u64, bool)>,
}

struct Link {
    delivery_count: u32,
    credit: u32,
}

impl Receiver {
    /// Connects, and attaches a link to each of the queues with these indexes. The links' first
    /// credit is put into the output, and is sent when the socket is next written.
    pub(crate) async fn open(
        uri: &Uri,
        options: &Options,
        queues: &[u32],
    ) -> Result<(Connection, Option<Self>), Error> {
        let (mut connection, begin) = open_session(uri, options).await?;
        let links_max = u64::from(begin.handle_max.unwrap_or(u32::MAX)) + 1;
        if queues.len() as u64 > links_max {
            return Err(Error::Usage(format!(
                "the server allows {links_max} links in a session: use more --consumers"
            )));
        }
        let mut links = Vec::new();
        for (handle, &queue) in (0..).zip(queues) {
            let address = address::for_queue(&options.queue_name(queue));
            let attach = Attach {
                name: &address,
                handle,
                is_receiver: true,
                snd_settle_mode: Some(if options.no_ack {
                    SND_SETTLE_MODE_SETTLED
                } else {
                    SND_SETTLE_MODE_UNSETTLED
                }),
                source: Some(Source {
                    address: Some(&address),
                    ..Source::default()
                }),
                target: Some(AnyTarget::Target(Target::default())),
                ..Attach::default()
            };
            queue_performative(&mut connection.socket, &attach);
            // A server that refuses the link answers with an attach without a source. That is
            // skipped, so that the detach which follows reports the reason.
            let delivery_count = wait_for_performative(&mut connection, |answer| match answer {
                Performative::Attach(attach) => attach.source.and(attach.initial_delivery_count),
                _ => None,
            })
            .await?;
            links.push(Link {
                delivery_count,
                credit: 0,
            });
        }
        let is_limited = options.prefetch > 0 && !options.no_ack;
        let full_link_credit = if is_limited {
            options.prefetch.into()
        } else {
            UNLIMITED_CREDIT
        };
        let has_timestamps = options.has_timestamps() && !options.drain;
        let mut receiver = Self {
            links,
            full_link_credit,
            has_timestamps,
            next_incoming_id: begin.next_outgoing_id,
            partial_delivery: None,
        };
        receiver.renew_credit(&mut connection.socket);
        Ok((connection, Some(receiver)))
    }

    /// Parses the input up to the next complete delivery, and returns its id and whether it is a
    /// redelivery. `None` if more input is needed. If bodies carry timestamps, `on_body` is called
    /// with the part of the body that is in the first frame.
    pub(crate) fn next_delivery(
        &mut self,
        socket: &mut Socket,
        mut on_body: impl FnMut(&[u8]),
    ) -> Result<Option<(u64, bool)>, Error> {
        while let Some(body) = next_frame_body(socket)? {
            let Some((handle, id, more, payload)) = parse_transfer(body) else {
                match decode_performative(body)? {
                    Performative::Flow(_) | Performative::Disposition(_) => continue,
                    _ => return Err(unexpected_from_server("a performative")),
                }
            };
            self.next_incoming_id = self.next_incoming_id.wrapping_add(1);
            if self.partial_delivery.is_none() {
                let is_redelivery = is_first_acquirer(payload) == Some(false);
                self.partial_delivery = Some((id.into(), is_redelivery));
                if self.has_timestamps {
                    on_body(data_section_content(payload).unwrap_or_default());
                }
            }
            if !more {
                let link = self
                    .links
                    .get_mut(handle as usize)
                    .filter(|link| link.credit > 0);
                let link =
                    link.ok_or_else(|| unexpected_from_server("a transfer without credit"))?;
                link.delivery_count = link.delivery_count.wrapping_add(1);
                link.credit -= 1;
                return Ok(self.partial_delivery.take());
            }
        }
        Ok(None)
    }

    /// Sends a flow that restores the full credit of each link which has used some. Without a
    /// prefetch limit, it does so only when half is used.
    pub(crate) fn renew_credit(&mut self, socket: &mut Socket) {
        for (handle, link) in (0..).zip(&mut self.links) {
            if link.credit < self.full_link_credit.min(UNLIMITED_CREDIT / 2) {
                link.credit = self.full_link_credit;
                let flow = Flow {
                    next_incoming_id: Some(self.next_incoming_id),
                    incoming_window: SESSION_WINDOW_FRAMES,
                    outgoing_window: SESSION_WINDOW_FRAMES,
                    handle: Some(handle),
                    delivery_count: Some(link.delivery_count),
                    link_credit: Some(link.credit),
                    ..Flow::default()
                };
                queue_performative(socket, &flow);
            }
        }
    }
}

/// Sends the disposition that accepts `count` consecutive deliveries, of which the last has the id
/// `last`.
pub(crate) fn accept_deliveries(socket: &mut Socket, last: u32, count: u32) {
    let first = last.wrapping_sub(count - 1);
    let state = Some(State::ACCEPTED);
    queue_performative(
        socket,
        &Disposition {
            is_receiver: true,
            first,
            last: Some(last),
            settled: true,
            state,
        },
    );
}

/// Parses a frame's body as a transfer, and returns its handle, delivery id, `more` flag and
/// payload. `None` if the frame is no transfer.
pub(super) fn parse_transfer(mut body: &[u8]) -> Option<(u32, u32, bool, &[u8])> {
    let [handle, id, _tag, _format, _settled, more] = take_fields(&mut body, TRANSFER_DESCRIPTOR)?;
    Some((handle, id, more != 0, body))
}

/// Reads the flag `first-acquirer` from a message's header section; it is false for a redelivery.
/// `None` if the message has no header section.
fn is_first_acquirer(mut message: &[u8]) -> Option<bool> {
    let [_durable, _priority, _ttl, first_acquirer] = take_fields(&mut message, HEADER_DESCRIPTOR)?;
    Some(first_acquirer != 0)
}

/// Skips to the content of a message's first data section, which is its body, and returns all bytes
/// from there on.
pub(super) fn data_section_content(mut message: &[u8]) -> Option<&[u8]> {
    // Each section is a descriptor of three bytes, followed by one value.
    while message.split_off(..3)? != [0, SMALL_ULONG_CODE, DATA_DESCRIPTOR] {
        take_value(&mut message)?;
    }
    let format_code = *message.first()?;
    message.get(1 + size_field_bytes(format_code)..)
}

/// Consumes a described list with this descriptor from `rest`, and returns its first `N` fields as
/// numbers. True becomes 1, and false and null become 0.
fn take_fields<const N: usize>(rest: &mut &[u8], descriptor: u8) -> Option<[u32; N]> {
    *rest = rest.strip_prefix(&[0, SMALL_ULONG_CODE, descriptor])?;
    let (code, list) = take_value(rest)?;
    // Skip the count of the list's elements.
    let mut fields = list.get(size_field_bytes(code)..).unwrap_or_default();

    let mut numbers = [0; N];
    for number in &mut numbers {
        *number = match take_value(&mut fields) {
            Some((TRUE_CODE, _)) => 1,
            Some((_, data)) => decode_uint(data),
            None => 0,
        };
    }
    Some(numbers)
}

/// Consumes one AMQP 1.0 value without a descriptor from `rest`, and returns its format code and
/// its data.
#[inline]
fn take_value<'a>(rest: &mut &'a [u8]) -> Option<(u8, &'a [u8])> {
    let code = *rest.split_off_first()?;
    // The upper half of a format code gives the width of the data: none up to 4, then 1, 2, 4, 8
    // and 16 bytes. From 10 on, a size field precedes the data.
    let len = match code >> 4 {
        0..5 => 0,
        width @ 5..10 => 1 << (width - 5),
        _ => decode_uint(rest.split_off(..size_field_bytes(code))?) as usize,
    };
    Some((code, rest.split_off(..len)?))
}

/// The length in bytes, 1 or 4, of the size or count field that follows this format code.
fn size_field_bytes(code: u8) -> usize {
    if code & 0x10 == 0 { 1 } else { 4 }
}

/// Decodes an unsigned big-endian number of one or four bytes. Data of any other length gives 0.
fn decode_uint(data: &[u8]) -> u32 {
    match *data {
        [small] => small.into(),
        _ => data.try_into().map_or(0, u32::from_be_bytes),
    }
}

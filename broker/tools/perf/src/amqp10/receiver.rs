//! The AMQP 1.0 links on which a consumer receives, one for each queue.
//!
//! Each acknowledgement renews the links' credit, so that the credit works like a prefetch limit.

use warren_amqp10::codec::performative::{
    AnyTarget, Attach, Disposition, Flow, Performative, SETTLED, Source, State, Target, UNSETTLED,
};
use warren_client::{Connection, Socket};
use warren_model::amqp10::address;

use super::{WINDOW, decode, next_body, open, put, wait};
use crate::{Error, Options, unexpected, uri::Uri};

/// The credit of a consumer without a prefetch limit. It is renewed when half is used.
const UNLIMITED: u32 = 1 << 30;

pub(crate) struct Receiver {
    /// The links, indexed by handle. The server is expected to use the same handles as the client.
    links: Vec<Link>,
    credit: u32,
    is_stamped: bool,
    next_transfer: u32,
    /// The id of a delivery of which more frames follow, and whether it is a redelivery.
    incomplete: Option<(u64, bool)>,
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
        let (mut connection, begin) = open(uri, options).await?;
        let links_max = u64::from(begin.handle_max.unwrap_or(u32::MAX)) + 1;
        if queues.len() as u64 > links_max {
            return Err(Error::Usage(format!(
                "the server allows {links_max} links in a session: use more --consumers"
            )));
        }
        let mut links = Vec::new();
        for (handle, &queue) in (0..).zip(queues) {
            let address = address::of_queue(&options.queue_name(queue));
            let attach = Attach {
                name: &address,
                handle,
                is_receiver: true,
                snd_settle_mode: Some(if options.no_ack { SETTLED } else { UNSETTLED }),
                source: Some(Source {
                    address: Some(&address),
                    ..Source::default()
                }),
                target: Some(AnyTarget::Target(Target::default())),
                ..Attach::default()
            };
            put(&mut connection.socket, &attach);
            // A server that refuses the link answers with an attach without a source. That is
            // skipped, so that the detach which follows reports the reason.
            let delivery_count = wait(&mut connection, |answer| match answer {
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
        let credit = if is_limited {
            options.prefetch.into()
        } else {
            UNLIMITED
        };
        let is_stamped = options.is_stamped() && !options.drain;
        let mut receiver = Self {
            links,
            credit,
            is_stamped,
            next_transfer: begin.next_outgoing_id,
            incomplete: None,
        };
        receiver.grant(&mut connection.socket);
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
        while let Some(body) = next_body(socket)? {
            let Some((handle, id, more, payload)) = transfer(body) else {
                match decode(body)? {
                    Performative::Flow(_) | Performative::Disposition(_) => continue,
                    _ => return Err(unexpected("a performative")),
                }
            };
            self.next_transfer = self.next_transfer.wrapping_add(1);
            if self.incomplete.is_none() {
                self.incomplete = Some((id.into(), is_first_acquirer(payload) == Some(false)));
                if self.is_stamped {
                    on_body(data(payload).unwrap_or_default());
                }
            }
            if !more {
                let link = self
                    .links
                    .get_mut(handle as usize)
                    .filter(|link| link.credit > 0);
                let link = link.ok_or_else(|| unexpected("a transfer without credit"))?;
                link.delivery_count = link.delivery_count.wrapping_add(1);
                link.credit -= 1;
                return Ok(self.incomplete.take());
            }
        }
        Ok(None)
    }

    /// Sends a flow that restores the full credit of each link which has used some. Without a
    /// prefetch limit, it does so only when half is used.
    pub(crate) fn grant(&mut self, socket: &mut Socket) {
        for (handle, link) in (0..).zip(&mut self.links) {
            if link.credit < self.credit.min(UNLIMITED / 2) {
                link.credit = self.credit;
                let flow = Flow {
                    next_incoming_id: Some(self.next_transfer),
                    incoming_window: WINDOW,
                    outgoing_window: WINDOW,
                    handle: Some(handle),
                    delivery_count: Some(link.delivery_count),
                    link_credit: Some(link.credit),
                    ..Flow::default()
                };
                put(socket, &flow);
            }
        }
    }
}

/// Sends the disposition that accepts `count` consecutive deliveries, of which the last has the id
/// `last`.
pub(crate) fn accept(socket: &mut Socket, last: u32, count: u32) {
    let first = last.wrapping_sub(count - 1);
    let state = Some(State::ACCEPTED);
    put(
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
pub(super) fn transfer(mut body: &[u8]) -> Option<(u32, u32, bool, &[u8])> {
    let [handle, id, _, _, _, more] = take_fields(&mut body, 0x14)?;
    Some((handle, id, more != 0, body))
}

/// Reads the flag `first-acquirer` from a message's header section; it is false for a redelivery.
/// `None` if the message has no header section.
fn is_first_acquirer(mut message: &[u8]) -> Option<bool> {
    take_fields(&mut message, 0x70).map(|[_, _, _, first_acquirer]| first_acquirer != 0)
}

/// Skips to the content of a message's first data section, which is its body, and returns all bytes
/// from there on.
pub(super) fn data(mut message: &[u8]) -> Option<&[u8]> {
    while message.split_off(..3)? != [0, 0x53, 0x75] {
        take_value(&mut message)?;
    }
    message.get(1 + size_len(*message.first()?)..)
}

/// Consumes a described list with this descriptor from `rest`, and returns its first `N` fields as
/// numbers. True becomes 1, and false and null become 0.
fn take_fields<const N: usize>(rest: &mut &[u8], descriptor: u8) -> Option<[u32; N]> {
    *rest = rest.strip_prefix(&[0, 0x53, descriptor])?;
    let (code, list) = take_value(rest)?;
    let mut fields = list.get(size_len(code)..).unwrap_or_default();
    Some(std::array::from_fn(|_| {
        take_value(&mut fields).map_or(
            0,
            |(code, data)| if code == 0x41 { 1 } else { number(data) },
        )
    }))
}

/// Consumes one AMQP 1.0 value without a descriptor from `rest`, and returns its format code and
/// its data.
#[inline]
fn take_value<'a>(rest: &mut &'a [u8]) -> Option<(u8, &'a [u8])> {
    let code = *rest.split_off_first()?;
    let len = match code >> 4 {
        0..5 => 0,
        width @ 5..10 => 1 << (width - 5),
        _ => number(rest.split_off(..size_len(code))?) as usize,
    };
    Some((code, rest.split_off(..len)?))
}

/// The length in bytes, 1 or 4, of the size or count field that follows this format code.
fn size_len(code: u8) -> usize {
    if code & 0x10 == 0 { 1 } else { 4 }
}

fn number(data: &[u8]) -> u32 {
    match *data {
        [small] => small.into(),
        _ => data.try_into().map_or(0, u32::from_be_bytes),
    }
}

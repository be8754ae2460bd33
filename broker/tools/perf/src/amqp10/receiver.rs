//! A consumer's links, one for each queue.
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
    /// By handle, which the server is expected to echo.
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
    /// Connects and attaches the links. Their credit leaves with the socket's next turn.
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
            // After a refusal, which has no source, a detach gives the reason.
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

    /// The id of the next complete delivery, and whether it is a redelivery. If bodies are stamped,
    /// `on_body` gets the part of each that is in its first frame.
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

/// Accepts the `count` deliveries up to the id `last`.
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

/// The handle, delivery id, `more` and payload, if the frame's body is a transfer.
pub(super) fn transfer(mut body: &[u8]) -> Option<(u32, u32, bool, &[u8])> {
    let [handle, id, _, _, _, more] = take_fields(&mut body, 0x14)?;
    Some((handle, id, more != 0, body))
}

/// `None` if the message has no header.
fn is_first_acquirer(mut message: &[u8]) -> Option<bool> {
    take_fields(&mut message, 0x70).map(|[_, _, _, first_acquirer]| first_acquirer != 0)
}

/// The rest of a message from the contents of its first data section on.
pub(super) fn data(mut message: &[u8]) -> Option<&[u8]> {
    while message.split_off(..3)? != [0, 0x53, 0x75] {
        take_value(&mut message)?;
    }
    message.get(1 + size_len(*message.first()?)..)
}

/// Takes a list with this descriptor, and returns its first fields as numbers: 1 for true, 0 for
/// false and null.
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

/// Takes a value without a descriptor, and returns its format code and its data.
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

/// The number of bytes of a size or a count after this format code.
fn size_len(code: u8) -> usize {
    if code & 0x10 == 0 { 1 } else { 4 }
}

fn number(data: &[u8]) -> u32 {
    match *data {
        [small] => small.into(),
        _ => data.try_into().map_or(0, u32::from_be_bytes),
    }
}

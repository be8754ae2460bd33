//! A connection that consumes, with a link for each queue.
//!
//! Each acknowledgement renews the links' credit, so that the credit works like a prefetch limit.

use std::sync::Arc;

use warren_codec::amqp10::performative::{
    AnyTarget, Attach, Disposition, Flow, Performative, SETTLED, Source, State, Target, UNSETTLED,
};
use warren_core::amqp10::address;

use super::{WINDOW, close, decode, next_body, open, put, wait};
use crate::{
    Error, Options,
    connection::{Connection, Output, Stop},
    meter::{Meter, now_ns},
    uri::Uri,
    wire::stamp_of,
};

/// The credit of a consumer without a prefetch limit. It is renewed when half is used.
const UNLIMITED: u32 = 1 << 30;

pub(crate) struct Receiver {
    /// By handle, which the server is expected to echo.
    links: Vec<Link>,
    credit: u32,
    ack_every: u32,
    no_ack: bool,
    is_stamped: bool,
    next_transfer: u32,
    /// The id of a delivery of which more frames follow.
    incomplete: Option<u32>,
    /// The id of the last complete delivery, and the number of deliveries since the last acknowledgement.
    last: u32,
    unacked: u32,
}

struct Link {
    delivery_count: u32,
    credit: u32,
}

impl Receiver {
    /// Connects and attaches the links. They get their credit in [`Receiver::run`].
    pub(crate) async fn open(uri: &Uri, options: &Options, queues: &[u32]) -> Result<(Connection, Self), Error> {
        let (mut connection, begin) = open(uri, options.stall()).await?;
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
                source: Some(Source { address: Some(&address), ..Source::default() }),
                target: Some(AnyTarget::Target(Target::default())),
                ..Attach::default()
            };
            put(&mut connection.output, &attach);
            // After a refusal, which has no source, a detach gives the reason.
            let delivery_count = wait(&mut connection, |answer| match answer {
                Performative::Attach(attach) => attach.source.and(attach.initial_delivery_count),
                _ => None,
            })
            .await?;
            links.push(Link { delivery_count, credit: 0 });
        }
        let is_limited = options.prefetch > 0 && !options.no_ack;
        let receiver = Self {
            links,
            credit: if is_limited { options.prefetch.into() } else { UNLIMITED },
            ack_every: options.ack_every,
            no_ack: options.no_ack,
            is_stamped: options.is_stamped() && !options.drain,
            next_transfer: begin.next_outgoing_id,
            incomplete: None,
            last: 0,
            unacked: 0,
        };
        Ok((connection, receiver))
    }

    /// Consumes until told to stop, then accepts the remaining deliveries.
    pub(crate) async fn run(
        mut self,
        mut connection: Connection,
        meter: Arc<Meter>,
        mut stop: Stop,
    ) -> Result<(), Error> {
        self.grant(&mut connection.output);
        while !stop.is_requested() {
            connection.turn(Some(&mut stop)).await?;
            self.read(&mut connection, &meter)?;
        }
        self.accept(&mut connection.output);
        close(connection).await
    }

    fn read(&mut self, Connection { input, output, .. }: &mut Connection, meter: &Meter) -> Result<(), Error> {
        let now = now_ns();
        let (mut consumed, mut redeliveries) = (0, 0);
        let mut recorder = self.is_stamped.then(|| meter.deliver_latencies.open(now));
        while let Some(body) = next_body(input)? {
            let Some((handle, id, more, payload)) = transfer(body) else {
                match decode(body)? {
                    Performative::Flow(_) | Performative::Disposition(_) => continue,
                    _ => return Err(Error::Unexpected("a performative")),
                }
            };
            self.next_transfer = self.next_transfer.wrapping_add(1);
            if self.incomplete.is_none() {
                redeliveries += u64::from(is_first_acquirer(payload) == Some(false));
                if let Some(recorder) = &mut recorder
                    && let Some(stamp) = data(payload).and_then(stamp_of)
                {
                    recorder.record(stamp);
                }
            }
            let id = self.incomplete.take().unwrap_or(id);
            if more {
                self.incomplete = Some(id);
                continue;
            }
            let Some(link) = self.links.get_mut(handle as usize).filter(|link| link.credit > 0) else {
                return Err(Error::Unexpected("a transfer without credit"));
            };
            link.delivery_count = link.delivery_count.wrapping_add(1);
            link.credit -= 1;
            consumed += 1;
            self.last = id;
            self.unacked += 1;
            if self.unacked >= self.ack_every {
                self.accept(output);
                self.grant(output);
            }
        }
        meter.consumed.add(consumed, now);
        meter.redelivered.add(redeliveries, now);
        Ok(())
    }

    fn accept(&mut self, output: &mut Output) {
        let count = std::mem::take(&mut self.unacked);
        if count > 0 && !self.no_ack {
            let disposition = Disposition {
                is_receiver: true,
                first: self.last.wrapping_sub(count - 1),
                last: Some(self.last),
                settled: true,
                state: Some(State::ACCEPTED),
            };
            put(output, &disposition);
        }
    }

    fn grant(&mut self, output: &mut Output) {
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
                put(output, &flow);
            }
        }
    }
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

/// Takes a list with this descriptor, and returns its first fields as numbers: 1 for true, 0 for false and null.
fn take_fields<const N: usize>(rest: &mut &[u8], descriptor: u8) -> Option<[u32; N]> {
    *rest = rest.strip_prefix(&[0, 0x53, descriptor])?;
    let (code, list) = take_value(rest)?;
    let mut fields = list.get(size_len(code)..).unwrap_or_default();
    Some(std::array::from_fn(|_| {
        take_value(&mut fields).map_or(0, |(code, data)| if code == 0x41 { 1 } else { number(data) })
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

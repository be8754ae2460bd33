//! Encodes requests to the store, the inbox and the session's queue, and decodes their answers.

use bytes::Bytes;
use warren_machines::client::ChannelId;
use warren_model::name::UserName;
use warren_proto::queue::reply::Kind as Reply;
use warren_proto::record::Delivery;
use warren_session::session::publish::Message;
use warren_session::session::{Call, Expect, Session};

use super::Connection;
use crate::codec::{Code, Fault};
use crate::names::user_digest;
use crate::wire::{Status, answer::Kind as Answer, request::Kind as Question};

/// A request to a queue, and the message that goes with it. `mqtt.proto` says which [`Expect`] suits it.
pub(super) struct Order<'a> {
    /// The queue's group id.
    pub(super) group: u64,
    pub(super) request: Question,
    pub(super) message: Option<&'a Message<'a>>,
}

/// The connection has [checked](Session::check) the permissions for the order.
pub(super) fn send(session: &mut Session, channel: ChannelId, order: Order<'_>, expect: Expect) {
    match order.request {
        Question::Receipts(receipts) => session.call(channel, order.group, Call::Receipts(receipts), expect),
        Question::Room(size) => session.call(channel, order.group, Call::Room(size), expect),
        mut request => {
            let encode = &mut |user: &UserName| {
                if let Question::Connect(connect) = &mut request {
                    connect.user = user_digest(user);
                }
                request.to_bytes()
            };
            session.call(channel, order.group, Call::Own(encode, order.message), expect);
        }
    }
}

/// The deliveries that precede the answer to a lookup.
#[derive(Debug, Default)]
pub(super) struct Page {
    index: u64,
    payloads: Vec<Bytes>,
}

impl Page {
    /// A peer link may lose a part of a page, and a repeated lookup sends another one.
    pub(super) fn add(&mut self, delivery: &Delivery) {
        if delivery.delivery_id == 0 {
            *self = Self { index: delivery.seq, payloads: Vec::new() };
        }
        if (delivery.seq, delivery.delivery_id) == (self.index, self.payloads.len() as u64) {
            // A slice would keep its whole log entry in memory.
            self.payloads.push(Bytes::copy_from_slice(&delivery.payload));
        }
    }
}

impl Connection {
    /// A queue's answer. That to a lookup comes with its publish payloads.
    pub(super) fn read_reply(&mut self, reply: Reply) -> Result<(Answer, Vec<Bytes>), Fault> {
        let answer = match reply {
            Reply::Answer(answer) => Answer::from_bytes(&answer),
            Reply::Unreleased(unreleased) => Some(Answer::Unreleased(*unreleased)),
            Reply::Room(room) => Some(if room.is_full { Status::Full } else { Status::Done }.into()),
            _ => None,
        };
        let answer = answer.ok_or_else(|| Fault::new(Code::UNAVAILABLE, "a queue's answer is malformed"))?;
        let Answer::Found(found) = &answer else { return Ok((answer, Vec::new())) };
        let page = self.page.take().filter(|page| page.index == found.index).unwrap_or_default();
        let is_whole = page.payloads.len() == found.count as usize;
        Ok(if is_whole { (answer, page.payloads) } else { (Status::Busy.into(), Vec::new()) })
    }
}

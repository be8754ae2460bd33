//! The requests that connections send to the MQTT store and to their node's inbox queue, which are
//! generated from `schema/mqtt.proto`. Also the details that the store's deliveries carry beside
//! their messages.

#![allow(
    clippy::all,
    clippy::allow_attributes_without_reason,
    unreachable_pub,
    reason = "generated code"
)]

use prost::Message as _;
use warren_machines::base::{COPIES, Effect, LogRef};
use warren_proto::queue::{self, reply::Kind as Reply};
use warren_proto::record::{Command, Delivery, SessionId, system};

use crate::codec::{Options, Qos};

include!(concat!(env!("OUT_DIR"), "/warren.mqtt.rs"));

/// A subscription without its filter.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Subscription {
    pub options: Options,
    /// The Subscription Identifier; 0: none.
    pub id: u32,
}

/// The details of a delivery from the store to the connection of a persistent session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Handout {
    /// The delivery's number in its backlog. It ascends, and gives the packet id.
    pub number: u64,
    /// The number of the last earlier delivery that is not settled, or 0. If the connection has not
    /// got that delivery, it was lost between two nodes.
    pub previous: u64,
    pub qos: Qos,
    /// Set for a retained message of a new subscription: its Subscription Identifier, or 0.
    pub retained_for: Option<u32>,
    /// Whether an earlier connection may have sent the message to the client.
    pub is_repeat: bool,
    /// The session is from a backup, and the client may hold this packet id for another message.
    pub is_id_doubtful: bool,
}

/// The details of a delivery that carries one retained message of the page that answers a
/// [`Lookup`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PagePart {
    /// The log index at which the page was read, which identifies the page.
    pub index: u64,
    /// The delivery's position in the page.
    pub position: u32,
    /// The position of the matching key in the request.
    pub filter: u32,
}

impl Subscription {
    /// Reads the options and the identifier of a filter. Invalid options become the defaults.
    pub fn from_filter(filter: &Filter) -> Self {
        Self {
            options: Options::from_byte(filter.options as u8).unwrap_or_default(),
            id: filter.id,
        }
    }

    /// The subscription as a filter with this binding key.
    pub fn to_filter(self, key: &str) -> Filter {
        Filter {
            key: key.into(),
            options: self.options.to_byte().into(),
            id: self.id,
        }
    }
}

impl Handout {
    /// The layout of a delivery's flags, from the lowest bit on: two bits for the QoS, one for
    /// `is_repeat`, one for `is_id_doubtful`, and then `retained_for` plus one, or 0 for `None`.
    const QOS_MASK: u64 = 0b11;
    const REPEAT_BIT: u64 = 1 << 2;
    const DOUBTFUL_BIT: u64 = 1 << 3;
    const RETAINED_SHIFT: u32 = 4;

    /// Reads what [`Handout::to_effect`] has put into a delivery.
    pub fn from_delivery(delivery: &Delivery) -> Self {
        let flags = delivery.get_seq;
        Self {
            number: delivery.seq,
            previous: delivery.delivery_id,
            qos: Qos::from_level((flags & Self::QOS_MASK) as u8).unwrap_or_default(),
            is_repeat: flags & Self::REPEAT_BIT != 0,
            is_id_doubtful: flags & Self::DOUBTFUL_BIT != 0,
            retained_for: (flags >> Self::RETAINED_SHIFT)
                .checked_sub(1)
                .map(|id| id as u32),
        }
    }

    /// The effect that delivers the message at `log_ref` to a connection, with these details.
    pub fn to_effect(self, session: SessionId, log_ref: LogRef) -> Effect {
        let mut flags = self.qos as u64;
        if self.is_repeat {
            flags |= Self::REPEAT_BIT;
        }
        if self.is_id_doubtful {
            flags |= Self::DOUBTFUL_BIT;
        }
        if let Some(id) = self.retained_for {
            flags |= (u64::from(id) + 1) << Self::RETAINED_SHIFT;
        }
        let numbers = DeliveryNumbers {
            seq: self.number,
            delivery_id: self.previous,
            get_seq: flags,
        };
        delivery_effect(session, numbers, log_ref)
    }
}

impl PagePart {
    /// Reads what [`PagePart::to_effect`] has put into a delivery.
    pub fn from_delivery(delivery: &Delivery) -> Self {
        Self {
            index: delivery.seq,
            position: delivery.delivery_id as u32,
            filter: delivery.get_seq as u32,
        }
    }

    /// The effect that delivers the message at `log_ref` to a connection, as this part of a page.
    pub fn to_effect(self, session: SessionId, log_ref: LogRef) -> Effect {
        let numbers = DeliveryNumbers {
            seq: self.index,
            delivery_id: self.position.into(),
            get_seq: self.filter.into(),
        };
        delivery_effect(session, numbers, log_ref)
    }
}

/// The fields of a delivery that a session passes on unread, so that the store can give them its
/// own meanings.
struct DeliveryNumbers {
    seq: u64,
    delivery_id: u64,
    get_seq: u64,
}

/// The effect that delivers a message of the store, which needs no consumer.
fn delivery_effect(session: SessionId, numbers: DeliveryNumbers, log_ref: LogRef) -> Effect {
    Effect::Deliver {
        session,
        consumer: COPIES,
        delivery_id: numbers.delivery_id,
        get_seq: numbers.get_seq,
        seq: numbers.seq,
        redelivered: false,
        is_early: false,
        acquired: 0,
        failed: 0,
        modified: None,
        log_ref,
    }
}

impl From<Status> for answer::Kind {
    fn from(status: Status) -> Self {
        Self::Status(status.into())
    }
}

impl request::Kind {
    /// Decodes a request; `None` if the bytes are not a valid one. Empty input stands for a
    /// Subscribe that changes nothing.
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        if bytes.is_empty() {
            return Some(Self::Subscribe(Subscribe::default()));
        }
        Request::decode(bytes).ok()?.kind
    }

    /// Whether this is a request that the store's leader makes, and not a connection.
    pub fn is_system(&self) -> bool {
        matches!(
            self,
            Self::QueuesDeleted(_)
                | Self::CancelWill(_)
                | Self::Checked(_)
                | Self::Rewrite(_)
                | Self::Routed(_)
                | Self::Reroute(_)
        )
    }

    /// Encodes the request.
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(self.encoded_len());
        self.encode(&mut bytes);
        bytes
    }

    /// Encodes the request as a batch of the leader's own, which belongs to no session.
    pub fn to_system_batch(&self) -> bytes::Bytes {
        system(&Command::Call {
            offset: 0,
            payload: &[],
            request: &self.to_bytes(),
        })
    }
}

impl answer::Kind {
    /// Decodes an answer; `None` if the bytes are not a valid one.
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        Answer::decode(bytes).ok()?.kind
    }
}

/// The effect that answers a session's request with the sequence number `seq`. An unsolicited
/// notice has the number 0.
pub fn answer(session: SessionId, seq: u64, answer: answer::Kind) -> Effect {
    let kind = Some(Reply::Answer(
        Answer { kind: Some(answer) }.encode_to_vec().into(),
    ));
    Effect::Reply {
        session,
        seq,
        reply: queue::Reply { kind },
    }
}

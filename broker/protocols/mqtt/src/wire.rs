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
use warren_machines::base::{Effect, LogRef, PROTOCOL_DELIVERY_CONSUMER};
use warren_proto::MessageNumber;
use warren_proto::queue::{self, reply::Kind as Reply};
use warren_proto::record::{Command, Delivery, SessionId, encode_system_batch};

use crate::codec::{Qos, SubscriptionOptions};

include!(concat!(env!("OUT_DIR"), "/warren.mqtt.rs"));

/// A subscription without its filter.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Subscription {
    pub options: SubscriptionOptions,
    /// The Subscription Identifier; 0: none.
    pub id: u32,
}

/// The details of a delivery from the store to the connection of a persistent session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DeliveryDetails {
    /// The delivery's number in its backlog. It ascends, and gives the packet id.
    pub number: u64,
    /// The number of the last earlier delivery that is not settled, or 0. If the connection has not
    /// got that delivery, it was lost between two nodes.
    pub previous_number: u64,
    pub qos: Qos,
    /// Set for a retained message of a new subscription: its Subscription Identifier, or 0.
    pub retained_subscription_id: Option<u32>,
    /// Whether an earlier connection may have sent the message to the client.
    pub is_redelivery: bool,
    /// Whether the client may still hold this packet id for another message, because the session
    /// was restored from a backup.
    pub may_reuse_packet_id: bool,
}

/// The details of a delivery that carries one retained message of the page that answers a
/// [`Lookup`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RetainedPagePart {
    /// The log index at which the page was read, which identifies the page.
    pub log_index: u64,
    /// The delivery's position in the page.
    pub position: u32,
    /// The position of the matching key in the request.
    pub filter_position: u32,
}

impl Subscription {
    /// Reads the options and the identifier of a filter. Invalid options become the defaults.
    pub fn from_filter(filter: &Filter) -> Self {
        Self {
            options: SubscriptionOptions::from_byte(filter.options as u8).unwrap_or_default(),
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

impl DeliveryDetails {
    /// The layout of a delivery's flags, from the lowest bit on: two bits for the QoS, one for
    /// `is_redelivery`, one for `may_reuse_packet_id`, and then `retained_subscription_id` plus
    /// one, or 0 for `None`.
    const QOS_MASK: u64 = 0b11;
    const REDELIVERY_BIT: u64 = 1 << 2;
    const REUSED_PACKET_ID_BIT: u64 = 1 << 3;
    const RETAINED_SUBSCRIPTION_ID_SHIFT: u32 = 4;

    /// Reads what [`DeliveryDetails::to_effect`] has put into a delivery.
    pub fn from_delivery(delivery: &Delivery) -> Self {
        let flags = delivery.get_seq_or_previous_offset;
        Self {
            number: delivery.number.get(),
            previous_number: delivery.delivery_id,
            qos: Qos::from_level((flags & Self::QOS_MASK) as u8).unwrap_or_default(),
            is_redelivery: flags & Self::REDELIVERY_BIT != 0,
            may_reuse_packet_id: flags & Self::REUSED_PACKET_ID_BIT != 0,
            retained_subscription_id: (flags >> Self::RETAINED_SUBSCRIPTION_ID_SHIFT)
                .checked_sub(1)
                .map(|id| id as u32),
        }
    }

    /// The effect that delivers the message at `log_ref` to a connection, with these details.
    pub fn to_effect(self, session: SessionId, log_ref: LogRef) -> Effect {
        let mut flags = self.qos as u64;
        if self.is_redelivery {
            flags |= Self::REDELIVERY_BIT;
        }
        if self.may_reuse_packet_id {
            flags |= Self::REUSED_PACKET_ID_BIT;
        }
        if let Some(id) = self.retained_subscription_id {
            flags |= (u64::from(id) + 1) << Self::RETAINED_SUBSCRIPTION_ID_SHIFT;
        }
        let numbers = DeliveryNumbers {
            number: self.number,
            delivery_id: self.previous_number,
            get_seq: flags,
        };
        delivery_effect(session, numbers, log_ref)
    }
}

impl RetainedPagePart {
    /// Reads what [`RetainedPagePart::to_effect`] has put into a delivery.
    pub fn from_delivery(delivery: &Delivery) -> Self {
        Self {
            log_index: delivery.number.get(),
            position: delivery.delivery_id as u32,
            filter_position: delivery.get_seq_or_previous_offset as u32,
        }
    }

    /// The effect that delivers the message at `log_ref` to a connection, as this part of a page.
    pub fn to_effect(self, session: SessionId, log_ref: LogRef) -> Effect {
        let numbers = DeliveryNumbers {
            number: self.log_index,
            delivery_id: self.position.into(),
            get_seq: self.filter_position.into(),
        };
        delivery_effect(session, numbers, log_ref)
    }
}

/// The fields of a delivery that a session passes on unread, so that the store can give them its
/// own meanings.
struct DeliveryNumbers {
    number: u64,
    delivery_id: u64,
    get_seq: u64,
}

/// The effect that delivers a message of the store, which needs no consumer.
fn delivery_effect(session: SessionId, numbers: DeliveryNumbers, log_ref: LogRef) -> Effect {
    Effect::Deliver {
        session,
        consumer: PROTOCOL_DELIVERY_CONSUMER,
        delivery_id: numbers.delivery_id,
        get_seq: numbers.get_seq,
        number: MessageNumber(numbers.number),
        is_redelivered: false,
        is_early: false,
        acquired_count: 0,
        failed_count: 0,
        consumer_annotations: None,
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
    pub fn is_from_leader(&self) -> bool {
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
        encode_system_batch(&Command::Call {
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

//! What connections ask of the store and the inbox, which is generated from `schema/mqtt.proto`,
//! and what the store's deliveries say beside their messages.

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

/// A delivery from a persistent session's backlog.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Handout {
    /// It ascends, and gives the packet id.
    pub number: u64,
    /// The number of the last earlier delivery that is not settled, or 0. If the connection lacks
    /// that, a peer link has lost it.
    pub previous: u64,
    pub qos: Qos,
    /// Set for a retained message of a new subscription: its Subscription Identifier, or 0.
    pub retained_for: Option<u32>,
    /// Whether an earlier connection may have sent it.
    pub is_repeat: bool,
    /// The session is from a backup, and the client may hold this packet id for another message.
    pub is_id_doubtful: bool,
}

/// A delivery that belongs to the answer to a [`Lookup`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PagePart {
    /// See [`Found::index`].
    pub index: u64,
    /// Its position in the page, and that of its key in the request.
    pub position: u32,
    pub filter: u32,
}

impl Subscription {
    pub fn of(filter: &Filter) -> Self {
        Self {
            options: Options::from_byte(filter.options as u8).unwrap_or_default(),
            id: filter.id,
        }
    }

    pub fn to_filter(self, key: &str) -> Filter {
        Filter {
            key: key.into(),
            options: self.options.to_byte().into(),
            id: self.id,
        }
    }
}

impl Handout {
    pub fn of(delivery: &Delivery) -> Self {
        let flags = delivery.get_seq;
        Self {
            number: delivery.seq,
            previous: delivery.delivery_id,
            qos: Qos::from_level(flags as u8 & 3).unwrap_or_default(),
            is_repeat: flags & 4 != 0,
            is_id_doubtful: flags & 8 != 0,
            retained_for: (flags >> 4).checked_sub(1).map(|id| id as u32),
        }
    }

    pub fn to_effect(self, session: SessionId, log_ref: LogRef) -> Effect {
        let retained = self.retained_for.map_or(0, |id| u64::from(id) + 1);
        let flags = self.qos as u64
            | u64::from(self.is_repeat) << 2
            | u64::from(self.is_id_doubtful) << 3
            | retained << 4;
        delivery(session, [self.number, self.previous, flags], log_ref)
    }
}

impl PagePart {
    pub fn of(delivery: &Delivery) -> Self {
        Self {
            index: delivery.seq,
            position: delivery.delivery_id as u32,
            filter: delivery.get_seq as u32,
        }
    }

    pub fn to_effect(self, session: SessionId, log_ref: LogRef) -> Effect {
        delivery(
            session,
            [self.index, self.position.into(), self.filter.into()],
            log_ref,
        )
    }
}

/// A session passes these numbers on as they are.
fn delivery(session: SessionId, [seq, delivery_id, get_seq]: [u64; 3], log_ref: LogRef) -> Effect {
    let consumer = COPIES;
    let redelivered = false;
    let is_early = false;
    let acquired = 0;
    let failed = 0;
    let modified = None;
    Effect::Deliver {
        session,
        consumer,
        delivery_id,
        get_seq,
        seq,
        redelivered,
        is_early,
        acquired,
        failed,
        modified,
        log_ref,
    }
}

impl From<Status> for answer::Kind {
    fn from(status: Status) -> Self {
        Self::Status(status.into())
    }
}

impl request::Kind {
    /// `None` if the bytes are no request.
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        Request::decode(bytes).ok()?.kind.or_else(|| {
            bytes
                .is_empty()
                .then(|| Self::Subscribe(Subscribe::default()))
        })
    }

    /// Whether the store's leader asks this.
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

    pub fn to_bytes(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(self.encoded_len());
        self.encode(&mut bytes);
        bytes
    }

    /// A batch in which the leader asks this.
    pub fn to_system_batch(&self) -> bytes::Bytes {
        system(&Command::Call {
            offset: 0,
            payload: &[],
            request: &self.to_bytes(),
        })
    }
}

impl answer::Kind {
    /// `None` if the bytes are no answer.
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        Answer::decode(bytes).ok()?.kind
    }
}

/// The reply to the request with the sequence number `seq`.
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

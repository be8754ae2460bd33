//! Generated from `schema/mqtt.proto`: what connections ask of the store and the inbox.

#![allow(clippy::all, clippy::allow_attributes_without_reason, unreachable_pub, reason = "generated code")]

use prost::Message as _;
use warren_machines::base::Effect;
use warren_proto::queue::{self, reply::Kind as Reply};
use warren_proto::record::{Command, SessionId, system};

include!(concat!(env!("OUT_DIR"), "/warren.mqtt.rs"));

impl From<Status> for answer::Kind {
    fn from(status: Status) -> Self {
        Self::Status(status.into())
    }
}

impl request::Kind {
    /// `None` if the bytes are no request.
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        Request::decode(bytes).ok()?.kind
    }

    pub fn to_bytes(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(self.encoded_len());
        self.encode(&mut bytes);
        bytes
    }

    /// A batch in which the leader asks this.
    pub fn to_system_batch(&self) -> bytes::Bytes {
        system(&Command::Call { offset: 0, payload: &[], request: &self.to_bytes() })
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
    let kind = Some(Reply::Answer(Answer { kind: Some(answer) }.encode_to_vec().into()));
    Effect::Reply { session, seq, reply: queue::Reply { kind } }
}

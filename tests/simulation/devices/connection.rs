//! A device's end of a connection, and what the checks have to know about it afterwards.

use std::collections::BTreeMap;

use bytes::BytesMut;
use warren_cluster::NodeId;
use warren_mqtt::codec::{Packet, Version};

/// All connections that devices have opened, by the keys of their sessions, which ascend.
pub(super) type Connections = BTreeMap<u64, Connection>;

/// How far a DISCONNECT that cancels the will has come.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Goodbye {
    #[default]
    None,
    Sent,
    /// The broker has read it and closed the socket, and had no other reason to.
    Acknowledged,
}

#[derive(Debug, Default)]
pub(super) struct Connection {
    pub(super) client_id: String,
    pub(super) node: NodeId,
    pub(super) process: u64,
    pub(super) version: Version,
    pub(super) clean_start: bool,
    /// The Session Expiry Interval of CONNECT, and the lowest that the device has asked for.
    pub(super) expiry_s: u32,
    pub(super) least_expiry_s: u32,
    pub(super) will_delay_s: u32,
    pub(super) opened_us: u64,
    /// When the device read its CONNACK. Without one, the broker may still accept the CONNECT at
    /// any later time.
    pub(super) accepted_us: Option<u64>,
    /// The earliest time at which the cluster may have taken the connection for ended.
    pub(super) may_have_ended_us: Option<u64>,
    /// Whether the cluster may have ended it for a reason that the device cannot know.
    pub(super) is_doubted: bool,
    pub(super) is_open: bool,
    /// When the device sent a DISCONNECT.
    pub(super) left_us: Option<u64>,
    pub(super) goodbye: Goodbye,
    /// The topics whose retained messages its last SUBSCRIBE has yet to get, each with the least
    /// number.
    pub(super) awaited: BTreeMap<String, usize>,
    /// The retained messages that it has got.
    pub(super) retained: BTreeMap<String, usize>,
    pub(super) is_subscribed: bool,
    /// Whether a message that was published after the faults has reached it, or was acknowledged to
    /// it.
    pub(super) has_progressed: bool,
    pub(super) input: BytesMut,
    pub(super) output: Vec<Packet>,
}

impl Connection {
    pub(super) fn may_end(&mut self, now_us: u64) {
        self.may_have_ended_us.get_or_insert(now_us);
    }

    pub(super) fn doubt(&mut self, now_us: u64) {
        self.may_end(now_us);
        self.is_doubted = true;
    }

    pub(super) fn read(&mut self) -> Result<Option<Packet>, String> {
        Packet::decode(&mut self.input, self.version)
            .map_err(|fault| format!("a malformed packet: {fault}"))
    }
}

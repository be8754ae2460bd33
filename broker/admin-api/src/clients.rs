//! Rows of connections, channels, consumers, and AMQP 1.0 sessions and links.

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{Arguments, Row};

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ConsumerRow {
    pub queue_name: String,
    pub channel_pid: String,
    pub consumer_tag: String,
    pub ack_required: bool,
    pub prefetch_count: u64,
    pub active: bool,
    /// `up`, `waiting` behind a single active consumer, or `suspected_down`.
    pub activity_status: String,
    pub arguments: Arguments,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ConnectionRow {
    /// The connection's id, `<node.session>`, by which the rows of channels and queues refer to it.
    pub pid: String,
    /// The connection's name: `peer_host:peer_port -> host:port`.
    pub name: String,
    /// The node that serves the connection.
    pub node: String,
    pub host: String,
    pub port: u16,
    pub peer_host: String,
    pub peer_port: u16,
    pub user: String,
    pub vhost: String,
    /// `running`, `blocking`, `blocked`, `flow`, `opening` or `closing`.
    pub state: String,
    /// Why the node does not read from a connection in the state `flow` or `blocked`; empty otherwise.
    pub flow_reason: String,
    pub channels: u64,
    /// The AMQP version, as an Erlang tuple: `{0,9,1}`.
    pub protocol: String,
    /// The protocol as the HTTP API names it: `AMQP 0-9-1`.
    pub protocol_title: String,
    /// The client's container id; empty unless it speaks AMQP 1.0.
    pub container_id: String,
    pub auth_mechanism: String,
    /// Whether the connection uses TLS. If not, the next four fields are empty.
    pub ssl: bool,
    /// For example `tlsv1.3`.
    pub ssl_protocol: String,
    /// `ecdhe_rsa`, `ecdhe_ecdsa`, or `any` if the cipher suite does not specify it.
    pub ssl_key_exchange: String,
    /// The TLS cipher, for example `aes_256_gcm`.
    pub ssl_cipher: String,
    pub ssl_hash: String,
    /// The subject of the client's certificate, if it presented one, in RFC 4514 format.
    pub peer_cert_subject: String,
    pub peer_cert_issuer: String,
    /// The validity period of the client's certificate, such as `2026-01-01T00:00:00Z - 2027-01-01T00:00:00Z`.
    pub peer_cert_validity: String,
    /// The heartbeat timeout, in seconds.
    pub timeout: u64,
    pub frame_max: u64,
    pub channel_max: u64,
    pub client_properties: Arguments,
    /// When the client connected, in milliseconds since 1970.
    pub connected_at: u64,
    pub recv_oct: u64,
    pub recv_cnt: u64,
    pub send_oct: u64,
    pub send_cnt: u64,
    pub send_pend: u64,
    /// Memory that the node uses for this connection, in bytes.
    pub memory: u64,
}

impl ConnectionRow {
    /// The `state` in the HTTP API while the connection's node does not answer.
    pub const DOWN: &str = "down";
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ChannelRow {
    /// The channel's id: `<node.session.number>`.
    pub pid: String,
    /// The connection's pid.
    pub connection: String,
    /// The channel's name: `peer_host:peer_port -> host:port (number)`.
    pub name: String,
    pub number: u16,
    pub user: String,
    pub vhost: String,
    pub transactional: bool,
    pub confirm: bool,
    pub consumer_count: u64,
    pub messages_unacknowledged: u64,
    pub messages_uncommitted: u64,
    pub acks_uncommitted: u64,
    pub messages_unconfirmed: u64,
    pub prefetch_count: u64,
    pub global_prefetch_count: u64,
}

/// An AMQP 1.0 session. Windows and ids count transfer frames.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct SessionRow {
    /// The connection's name.
    pub connection: String,
    pub channel_number: u16,
    pub handle_max: u32,
    pub next_incoming_id: u32,
    pub incoming_window: u32,
    pub next_outgoing_id: u32,
    pub remote_incoming_window: u32,
    pub remote_outgoing_window: u32,
    pub outgoing_unsettled_deliveries: u64,
    /// The links on which the client publishes, as the HTTP API shows them.
    pub incoming_links: Vec<Value>,
    /// The links on which the client consumes, as the HTTP API shows them.
    pub outgoing_links: Vec<Value>,
}

impl Row for SessionRow {}

/// An AMQP 1.0 link.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct LinkRow {
    /// The connection's name.
    pub connection: String,
    pub channel_number: u16,
    pub handle: u32,
    pub link_name: String,
    /// `incoming` if the client publishes, `outgoing` if it consumes.
    pub direction: String,
    /// The target of an incoming link, the source of an outgoing one; empty for the anonymous terminus.
    pub address: String,
    pub delivery_count: u32,
    pub credit: u32,
}

impl Row for LinkRow {}

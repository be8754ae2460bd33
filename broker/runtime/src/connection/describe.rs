//! The state of a connection, for `list_connections` and the HTTP API.

use std::net::SocketAddr;

use warren_codec::amqp091::Table;
use warren_core::name::{UserName, VhostName};
use warren_proto::record::SessionId;

use super::tls::TlsInfo;
use crate::channel::ChannelInfo;
use crate::session::hold::Hold;

/// A connection and its channels.
#[derive(Clone, Debug)]
pub struct Description {
    pub connection: ConnectionInfo,
    /// Its channels, ordered by number.
    pub channels: Vec<ChannelInfo>,
}

/// A row of `list_connections`. The fields have RabbitMQ's column names where there is one.
#[derive(Clone, Debug)]
pub struct ConnectionInfo {
    /// Identifies the connection in the cluster.
    pub session: SessionId,
    /// The connection's name, made of its two addresses: `peer -> local`.
    pub name: String,
    /// The node that the client is connected to.
    pub node: String,
    /// The user that the client logged in as; empty before login.
    pub user: UserName,
    /// The client's virtual host; empty before connection.open.
    pub vhost: VhostName,
    /// The client's address.
    pub peer: SocketAddr,
    /// This node's address.
    pub local: SocketAddr,
    /// `starting`, `tuning`, `opening`, `running`, `blocked`, `closing` or `closed`.
    pub state: &'static str,
    /// Number of open channels.
    pub channels: u32,
    /// Always `AMQP 0-9-1`.
    pub protocol: &'static str,
    /// The SASL mechanism that was used.
    pub auth_mechanism: &'static str,
    /// The result of the TLS handshake; `None` without TLS.
    pub tls: Option<TlsInfo>,
    /// Heartbeat interval in seconds; 0: no heartbeats.
    pub timeout_s: u16,
    /// The negotiated maximum frame size.
    pub frame_max: u32,
    /// The negotiated maximum number of channels.
    pub channel_max: u16,
    /// The client-properties of connection.start-ok.
    pub client_properties: Table,
    /// Number of bytes received.
    pub recv_oct: u64,
    /// Number of frames received.
    pub recv_cnt: u64,
    /// Number of bytes sent.
    pub send_oct: u64,
    /// Number of writes to the socket.
    pub send_cnt: u64,
    /// Number of bytes that wait to be written.
    pub send_pend: u64,
    /// Number of bytes sent to queues that have not applied them yet.
    pub unapplied_bytes: u64,
    /// Number of commands sent to queues that have not applied them yet.
    pub unapplied_commands: u64,
    /// Memory that the node holds for the client, in bytes.
    pub memory: u64,
    /// Why the socket is not being read; `None` if it is.
    pub hold: Option<Hold>,
    /// When the client connected, in milliseconds since 1970.
    pub connected_at_ms: u64,
}

//! The state of a connection and its channels, for listings and statistics.

use std::net::SocketAddr;

use bytes::Bytes;
use warren_core::model::Table;
use warren_core::name::{QueueName, UserName, VhostName};
use warren_proto::record::SessionId;

use super::hold::Hold;
use super::{Certificate, Name, Session};
use crate::statistics::{ChannelReport, SessionQuota, SessionReport};

/// What only the protocol knows of a connection.
#[derive(Debug, Default)]
pub struct Details {
    pub frame_max: u32,
    pub channel_max: u16,
    /// What an AMQP 1.0 client calls itself.
    pub container_id: String,
    pub channels: Vec<ChannelInfo>,
}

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
    pub protocol: &'static Name,
    /// Empty unless the client speaks AMQP 1.0.
    pub container_id: String,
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

/// A row of `list_channels`. The fields have RabbitMQ's column names where there is one.
#[derive(Clone, Debug)]
pub struct ChannelInfo {
    /// The channel's number on its connection.
    pub number: u16,
    /// Number of consumers.
    pub consumer_count: u32,
    /// Number of delivered messages that the client has not settled.
    pub messages_unacknowledged: u64,
    /// Number of publishes that were not confirmed yet.
    pub messages_unconfirmed: u64,
    /// Whether the channel is in confirm mode.
    pub confirm: bool,
    /// Number of messages and of settlements in the open transaction. `None`: not in transaction mode.
    pub transaction: Option<(u64, u64)>,
    /// Prefetch limit for each consumer that starts from now on; 0: none.
    pub prefetch_count: u16,
    /// Prefetch limit of all consumers together; 0: none.
    pub global_prefetch_count: u16,
    /// Number of received frames that are held until an earlier method is answered.
    pub held_frames: u64,
    /// Set if the channel is an AMQP 1.0 session.
    pub amqp10: Option<Box<SessionInfo>>,
}

/// An AMQP 1.0 session. The numbers have the standard's names (section 2.5.6), as seen from the broker.
#[derive(Clone, Debug, Default)]
pub struct SessionInfo {
    pub handle_max: u32,
    pub next_incoming_id: u32,
    pub incoming_window: u32,
    pub next_outgoing_id: u32,
    pub remote_incoming_window: u32,
    pub remote_outgoing_window: u32,
    /// The links on which the client sends.
    pub incoming_links: Vec<LinkInfo>,
    pub outgoing_links: Vec<LinkInfo>,
}

/// An AMQP 1.0 link.
#[derive(Clone, Debug, Default)]
pub struct LinkInfo {
    pub handle: u32,
    pub name: String,
    /// The address at the broker's end; `None` for the anonymous terminus.
    pub address: Option<String>,
    /// Whether the sender settles all deliveries or none; `None`: mixed.
    pub is_settled: Option<bool>,
    pub max_message_size: Option<u64>,
    pub delivery_count: u32,
    pub credit: u32,
    /// Of an incoming link: the messages that have no outcome yet.
    pub unconfirmed: u32,
    /// Of an outgoing link: its queue, the encoded map of its filters (or nothing), and whether it is paused because it
    /// has exceeded its consumer timeout.
    pub queue: Option<QueueName>,
    pub filter: Bytes,
    pub has_timed_out: bool,
}

/// The result of the TLS handshake.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsInfo {
    /// The negotiated TLS version, for example `tlsv1.3`.
    pub protocol: String,
    /// The key exchange algorithm; `any` if the cipher suite does not determine it.
    pub key_exchange: String,
    /// The negotiated cipher, for example `aes_256_gcm`.
    pub cipher: String,
    /// The hash of the MAC, or `aead`.
    pub hash: String,
    /// The client's verified certificate, if it has presented one.
    pub peer: Option<Certificate>,
}

impl Session {
    pub(super) fn describe(&self, protocol: &'static Name, mut details: Details) -> Description {
        details.channels.sort_unstable_by_key(|channel| channel.number);
        let (traffic, memory) = (self.io.traffic, &self.memory);
        let connection = ConnectionInfo {
            session: self.id,
            name: self.endpoints.to_string(),
            node: self.limits.node_name.clone(),
            user: self.user.clone(),
            vhost: self.vhost.clone(),
            peer: self.endpoints.peer,
            local: self.endpoints.local,
            state: if self.is_blocked() { "blocked" } else { self.phase.name() },
            channels: details.channels.len() as u32,
            protocol,
            container_id: details.container_id,
            auth_mechanism: self.login.mechanism,
            tls: self.login.tls.clone(),
            timeout_s: (self.io.heartbeat_ms / 1_000) as u16,
            frame_max: details.frame_max,
            channel_max: details.channel_max,
            client_properties: self.login.client_properties.unpack(),
            recv_oct: traffic.recv_oct,
            recv_cnt: traffic.recv_cnt,
            send_oct: traffic.send_oct,
            send_cnt: traffic.send_cnt,
            send_pend: self.io.output.len() as u64,
            unapplied_bytes: self.queues.unapplied_bytes() as u64,
            unapplied_commands: self.queues.unapplied_commands(),
            memory: (memory.buffers.bytes() + memory.unread.bytes() + memory.declared.bytes()) as u64,
            hold: self.io.holding.get(),
            connected_at_ms: self.endpoints.connected_at_ms,
        };
        let channels = details.channels;
        Description { connection, channels }
    }

    /// If a report is due, returns the quota for the reports of the channels.
    pub(super) fn start_report(&mut self) -> Option<SessionQuota> {
        let is_due = self.tally.pace.is_due(self.now_ms) || self.is_over();
        // Without a socket, the traffic does not show whether anything has happened.
        let may_have_changed =
            self.login.is_internal || self.tally.has_changed(self.io.traffic, self.io.output.len() as u64);
        (is_due && may_have_changed).then(|| self.tally.take_quota())
    }

    pub(super) fn finish_report(&mut self, protocol: &'static str, channels: Vec<ChannelReport>) -> SessionReport {
        let who = (protocol, &self.user, &self.vhost);
        self.tally.take_report(who, self.io.traffic, self.io.output.len() as u64, channels)
    }
}

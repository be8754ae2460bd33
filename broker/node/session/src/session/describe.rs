//! The state of a connection and its channels, for listings and statistics.
//!
//! A *listing* is a table for operators, as from `list_connections` or the HTTP API. A *device* is
//! a client with a client id and without channels, as in MQTT. The *protocol* is the code that
//! translates between the client's wire protocol and the session.

use std::net::SocketAddr;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use warren_directory::statistics::{ClientGauges, Messages, Reading, SessionReport, Traffic};
use warren_machines::auth::BackendKind;
use warren_model::name::{QueueName, UserName, VhostName};
use warren_model::types::Table;
use warren_proto::record::SessionId;

use super::hold::PauseReason;
use super::{Certificate, Phase, ProtocolName, Session};

/// The parts of a connection's listing that its protocol provides, because the session does not
/// know them.
#[derive(Debug, Default)]
pub struct ProtocolDetails {
    pub frame_max: u32,
    pub channel_max: u16,
    /// What an AMQP 1.0 client calls itself.
    pub container_id: String,
    pub channels: Vec<ChannelInfo>,
    pub device: Option<Box<DeviceInfo>>,
    /// Further data that only the listings for this protocol show, or null.
    pub protocol_specific: serde_json::Value,
}

/// What listings show for a connection whose protocol has no channels, such as MQTT.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct DeviceInfo {
    pub keep_alive_s: u16,
    /// Further columns of the connection's row in listings.
    pub columns: serde_json::Map<String, serde_json::Value>,
    /// The topic filter of each subscription, with its quality of service.
    pub subscriptions: Vec<(String, u8)>,
}

/// A connection as its session describes it to all listings.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ConnectionInfo {
    /// Identifies the connection in the cluster.
    pub session: SessionId,
    /// The connection's name, made of its two addresses: `peer -> local`.
    pub name: String,
    /// The node that the client is connected to.
    pub node: String,
    /// The user that the client logged in as; empty before login.
    pub user: UserName,
    /// The backend within which the user's name is unique.
    pub realm: BackendKind,
    /// The client's virtual host; empty before connection.open.
    pub vhost: VhostName,
    /// The client's address.
    pub peer: SocketAddr,
    /// This node's address.
    pub local: SocketAddr,
    /// `starting`, `tuning`, `opening`, `running`, `flow`, `blocked`, `closing` or `closed`.
    pub state: String,
    /// Why the socket is not being read; empty if it is.
    pub flow_reason: String,
    /// Number of open channels.
    pub channel_count: u64,
    /// The connection's channels, ordered by number. Between nodes, they are left out unless they
    /// are asked for.
    pub channels: Vec<ChannelInfo>,
    /// The protocol's name in metrics: [`ProtocolName::label`].
    pub protocol_label: String,
    /// The protocol's name in the HTTP API: [`ProtocolName::title`].
    pub protocol_title: String,
    /// The protocol's version as an Erlang term: [`ProtocolName::version`].
    pub protocol_version: String,
    /// Empty unless the client speaks AMQP 1.0.
    pub container_id: String,
    /// The details of a client without channels, such as an MQTT client; `None` if the protocol has
    /// channels.
    pub device: Option<Box<DeviceInfo>>,
    /// Further data that only the listings for this connection's protocol show, or null.
    #[serde(default, skip_serializing_if = "serde_json::Value::is_null")]
    pub own: serde_json::Value,
    /// The SASL mechanism that was used.
    pub auth_mechanism: String,
    /// The result of the TLS handshake; `None` without TLS.
    pub tls: Option<TlsInfo>,
    /// Heartbeat interval in seconds; 0: no heartbeats.
    pub timeout_s: u16,
    /// The negotiated maximum frame size.
    pub frame_max: u32,
    /// The negotiated maximum number of channels.
    pub channel_max: u16,
    /// The client-properties of connection.start-ok.
    #[serde(with = "warren_machines::metadata::serde_table")]
    pub client_properties: Table,
    /// The bytes and frames received and sent. The node's statistics add their history.
    pub traffic: Reading<Traffic>,
    /// Number of bytes that wait to be written.
    pub send_pend: u64,
    /// Number of bytes sent to queues that have not applied them yet.
    pub unapplied_bytes: u64,
    /// Number of commands sent to queues that have not applied them yet.
    pub unapplied_commands: u64,
    /// Memory that the node holds for the client, in bytes.
    pub memory: u64,
    /// When the client connected, in milliseconds since 1970.
    pub connected_at_ms: u64,
}

/// A channel as its protocol describes it to all listings.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct ChannelInfo {
    /// The channel's number on its connection.
    pub number: u16,
    pub gauges: ClientGauges,
    /// Whether the channel is in confirm mode.
    pub confirm: bool,
    pub transactional: bool,
    /// The channel's message counters. The node's statistics fill them in.
    pub messages: Reading<Messages>,
    /// When the channel became idle, in milliseconds since 1970. The node's statistics fill it in.
    pub idle_since_ms: Option<u64>,
    /// Set if the channel is an AMQP 1.0 session.
    #[serde(skip)]
    pub amqp10: Option<Box<Amqp10SessionInfo>>,
}

/// An AMQP 1.0 session. The numbers have the standard's names (section 2.5.6), as seen from the
/// broker.
#[derive(Clone, Debug, Default)]
pub struct Amqp10SessionInfo {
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
    /// For an incoming link: the number of messages that have no outcome yet.
    pub unconfirmed_count: u32,
    /// For an outgoing link: its queue.
    pub queue: Option<QueueName>,
    /// For an outgoing link: the encoded map of its filters, or nothing.
    pub filter: Bytes,
    /// For an outgoing link: whether it is paused because it has exceeded its consumer timeout.
    pub has_timed_out: bool,
    /// For an outgoing link: the id of its consumer, by which the session sets `has_timed_out`.
    pub consumer: Option<u32>,
}

/// The result of the TLS handshake.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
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
    /// Describes the connection for listings, from the session's state and its protocol's
    /// `details`.
    pub(super) fn describe(
        &self,
        protocol: &'static ProtocolName,
        mut details: ProtocolDetails,
    ) -> ConnectionInfo {
        details
            .channels
            .sort_unstable_by_key(|channel| channel.number);
        for channel in &mut details.channels {
            self.describe_channel(channel);
        }

        let hold = self.io.pause_tracker.reason();
        let state = if self.is_blocked_by_alarm() {
            "blocked"
        } else if self.phase == Phase::Running && hold.is_some() {
            "flow"
        } else {
            self.phase.name()
        };
        let timeout_s = match &details.device {
            Some(device) => device.keep_alive_s,
            None => (self.io.incoming_heartbeat_ms / 1_000) as u16,
        };
        let memory = &self.memory;
        let memory_bytes =
            memory.input.bytes() + memory.unread_output.bytes() + memory.connection_state.bytes();

        ConnectionInfo {
            session: self.id,
            name: self.endpoints.to_string(),
            node: self.limits.node_name.clone(),
            user: self.display_user_name.clone(),
            realm: self.principal.realm(),
            vhost: self.vhost.clone(),
            peer: self.endpoints.peer,
            local: self.endpoints.local,
            state: state.to_owned(),
            flow_reason: hold.map_or("", PauseReason::name).to_owned(),
            channel_count: details.channels.len() as u64,
            channels: details.channels,
            protocol_label: protocol.label.to_owned(),
            protocol_title: protocol.title.to_owned(),
            protocol_version: protocol.version.to_owned(),
            container_id: details.container_id,
            auth_mechanism: self.login.mechanism.to_owned(),
            tls: self.login.tls.clone(),
            timeout_s,
            device: details.device,
            own: details.protocol_specific,
            frame_max: details.frame_max,
            channel_max: details.channel_max,
            client_properties: self.login.client_properties.decode(),
            traffic: Reading::from_values(self.io.traffic),
            send_pend: self.io.output.len() as u64,
            unapplied_bytes: self.queues.unapplied_bytes() as u64,
            unapplied_commands: self.queues.unapplied_commands(),
            memory: memory_bytes as u64,
            connected_at_ms: self.endpoints.connected_at_ms,
        }
    }

    /// Adds the session's data about a channel, such as its gauges and modes, to the description
    /// that the protocol has made.
    fn describe_channel(&self, info: &mut ChannelInfo) {
        let Some(ledger) = self.ledgers.by_channel_number.get(&info.number) else {
            return;
        };
        info.gauges = ledger.gauges(info.gauges);
        info.confirm = ledger.confirms.is_some();
        info.transactional = ledger.transaction.is_some();

        let Some(amqp10) = &mut info.amqp10 else {
            return;
        };
        for link in &mut amqp10.outgoing_links {
            let consumer = link.consumer.and_then(|id| self.consumers.get(&id));
            link.has_timed_out = consumer.is_some_and(|consumer| consumer.timed_out_count > 0);
        }
    }

    /// Whether the session has to report its counters to the node's statistics now.
    pub(super) fn is_statistics_report_due(&mut self) -> bool {
        let is_time = self.statistics.throttle.poll_report_due(self.now_ms) || self.is_finished();
        if !is_time || self.is_event_source {
            return false;
        }
        // Without a socket, the traffic does not show whether anything has happened.
        self.login.is_internal
            || self
                .statistics
                .has_unreported_changes(self.io.traffic, self.io.output.len() as u64)
    }

    /// Takes the counters since the last report, for the node's statistics. `protocol_gauges` has
    /// the protocol's gauges for each channel, in the order in which the session's channel ledgers
    /// are iterated.
    pub(super) fn take_statistics_report(
        &mut self,
        protocol_gauges: Vec<ClientGauges>,
    ) -> SessionReport {
        for (ledger, gauges) in self
            .ledgers
            .by_channel_number
            .values_mut()
            .zip(protocol_gauges)
        {
            let gauges = ledger.gauges(gauges);
            ledger
                .statistics
                .add_to_report(&mut self.statistics, ledger.channel, gauges);
        }
        let report = self
            .statistics
            .take_report(self.io.traffic, self.io.output.len() as u64);
        SessionReport {
            has_client_id: self.permissions.device.is_some(),
            user: self.display_user_name.clone(),
            vhost: self.vhost.clone(),
            ..report
        }
    }
}

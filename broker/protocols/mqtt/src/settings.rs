//! What the configuration says about MQTT clients.

use warren_machines::auth::CertUserNameSettings;
use warren_model::mqtt::topic::Mapping;

/// A node's settings for MQTT clients.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    /// The virtual host of a client for which nothing else names one.
    pub vhost: String,
    /// The topic exchange that all messages pass.
    pub exchange: String,
    /// Whether a client without a user name logs in with the name in its certificate.
    pub cert_login: bool,
    /// The part of a client's certificate that its client id must equal; `None`: any client id is
    /// allowed.
    pub cert_client_id: Option<CertUserNameSettings>,
    /// The most deliveries with QoS 1 or 2 that a client may have unacknowledged; at least 1.
    pub prefetch: u16,
    /// The longest time for which a session outlives its connection; `u32::MAX`: for ever.
    pub session_expiry_max_s: u32,
    /// An MQTT 5 client that asks for a longer keep alive, or for none, is told to use this one; 0:
    /// no limit.
    pub keep_alive_max_s: u16,
    /// The size limit for CONNECT.
    pub connect_size_max: u32,
    /// The size limit for all later packets.
    pub packet_size_max: u32,
    /// The most topic aliases of a connection, in each direction.
    pub topic_alias_max: u16,
    /// Whether a refused publish or subscription ends the connection.
    pub disconnect_on_unauthorized: bool,
    /// How topics become routing keys.
    pub topics: Mapping,
    /// The most sessions of a virtual host, with or without a connection.
    pub sessions_max: u64,
    /// The most retained messages of a virtual host.
    pub retained_max: u64,
    /// The largest total size of a virtual host's retained messages and wills.
    pub retained_bytes_max: u64,
    /// The memory limit of a virtual host's MQTT store, in bytes. It applies separately to each
    /// kind of usage, such as sessions or retained messages.
    pub store_memory_max: u64,
    /// The memory limit of one user in the MQTT store, in bytes. It applies separately to each kind
    /// of usage.
    pub user_memory_max: u64,
    /// The largest total size of a user's retained messages and wills, and of the messages that
    /// wait for its sessions.
    pub user_bytes_max: u64,
    /// The most messages that wait for an absent session, unless a policy sets a limit.
    pub absent_messages_max: u64,
    /// The largest total size of the messages that wait for an absent session, unless a policy sets
    /// a limit.
    pub absent_bytes_max: u64,
    /// Whether messages with QoS 0 wait for an absent session.
    pub absent_keeps_qos0: bool,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            vhost: "/".to_owned(),
            exchange: "amq.topic".to_owned(),
            cert_login: false,
            cert_client_id: None,
            prefetch: 20,
            session_expiry_max_s: u32::MAX,
            keep_alive_max_s: 0,
            connect_size_max: 64 << 10,
            packet_size_max: 16 << 20,
            topic_alias_max: 16,
            disconnect_on_unauthorized: false,
            topics: Mapping::Exact,
            sessions_max: 1_000_000,
            retained_max: 1_000_000,
            retained_bytes_max: 1 << 30,
            store_memory_max: 512 << 20,
            user_memory_max: 256 << 20,
            user_bytes_max: 512 << 20,
            absent_messages_max: 100_000,
            absent_bytes_max: 128 << 20,
            absent_keeps_qos0: false,
        }
    }
}

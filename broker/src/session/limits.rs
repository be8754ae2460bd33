//! Limits and settings for client connections.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use warren_cluster::NodeId;

use super::memory::NodeMemory;
use super::trace::Traces;
use crate::auth::{CertName, Credentials, Passwords};
use crate::metadata::Kind;

/// Limits and settings for client connections, from the node's configuration. "Not read" means that the broker stops
/// reading the client's socket, so that TCP back-pressure slows the client down.
#[derive(Clone, Debug)]
pub struct Limits {
    /// Maximum number of channels on one connection.
    pub channel_max: u16,
    /// Maximum number of channels on this node, over all connections; 0: no limit.
    pub channels_max: u64,
    /// Maximum number of consumers on one channel; 0: no limit.
    pub consumers_max: usize,
    /// Type of a new durable queue when neither its arguments nor its virtual host name one. Exclusive queues are
    /// always classic.
    pub default_queue_type: Kind,
    /// Maximum number of queues in the cluster; a declaration beyond it is refused. 0: no limit.
    pub queues_max: u64,
    /// The same for exchanges. The predeclared ones of each virtual host count.
    pub exchanges_max: u64,
    /// Maximum size of a frame, including its header and end octet.
    pub frame_max: u32,
    /// Heartbeat interval that connection.tune proposes, in seconds.
    pub heartbeat_s: u16,
    /// Maximum size of a message body.
    pub message_size_max: u64,
    /// Maximum time from accepting the socket to connection.open-ok.
    pub handshake_timeout_ms: u64,
    /// After this time a publish that no majority has stored is nacked, and a request that no leader has answered
    /// fails.
    pub publish_timeout_ms: u64,
    /// How long a message may stay unacknowledged at a consumer of a quorum queue, unless the queue or the consumer
    /// sets a timeout; 0: no limit. Operators can change it while the node runs.
    pub consumer_timeout_ms: Arc<AtomicU64>,
    /// Maximum number of bytes sent to queues that have not applied them yet. Above it the socket is not read.
    pub unapplied_bytes_max: usize,
    /// The same for the number of commands.
    pub unapplied_commands_max: u64,
    /// Maximum number of bytes that wait to be written to the client. Above it the socket is not read.
    pub output_bytes_max: usize,
    /// Maximum number of bytes in frames that are held because their channel waits for an answer. Above it the socket
    /// is not read.
    pub held_bytes_max: usize,
    /// Maximum number of bytes in the open transactions of a connection.
    pub transaction_bytes_max: usize,
    /// Maximum number of bytes in partly received messages, over all channels. Above it the connection is closed: to
    /// stop reading would not help, since only more input can complete them.
    pub unfinished_bytes_max: usize,
    /// What all connections of the node hold for their clients, and its limit.
    pub memory: NodeMemory,
    /// Number of replicas of a new durable queue whose arguments do not set it.
    pub group_size: usize,
    /// The cluster's nodes according to the configuration, including those that have not joined yet.
    pub members: Vec<NodeId>,
    /// Users who may only connect through the loopback interface.
    pub loopback_users: Vec<String>,
    /// The user as which the SASL mechanism ANONYMOUS logs in; `None`: it is not offered.
    pub anonymous: Option<Credentials>,
    /// Checks the passwords of all clients of the node.
    pub passwords: Arc<Passwords>,
    /// Which part of a client's certificate is the user name.
    pub cert_name: CertName,
    /// Sent to clients in connection.start's server-properties.
    pub cluster_name: String,
    /// This node's name in listings and trace messages.
    pub node_name: String,
    /// The virtual hosts for which the firehose is on.
    pub traces: Traces,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            channel_max: 2_047,
            channels_max: 0,
            consumers_max: 0,
            default_queue_type: Kind::Classic,
            queues_max: 0,
            exchanges_max: 0,
            frame_max: 131_072,
            heartbeat_s: 60,
            message_size_max: 16 << 20,
            handshake_timeout_ms: 10_000,
            publish_timeout_ms: 30_000,
            consumer_timeout_ms: Arc::new(AtomicU64::new(1_800_000)),
            unapplied_bytes_max: 8 << 20,
            unapplied_commands_max: 32_768,
            output_bytes_max: 4 << 20,
            held_bytes_max: 4 << 20,
            transaction_bytes_max: 64 << 20,
            unfinished_bytes_max: 64 << 20,
            memory: NodeMemory::new(128 << 20),
            group_size: 3,
            members: Vec::new(),
            loopback_users: vec!["guest".to_owned()],
            anonymous: None,
            passwords: Arc::default(),
            cert_name: CertName::default(),
            cluster_name: "warren".to_owned(),
            node_name: "warren".to_owned(),
            traces: Traces::default(),
        }
    }
}

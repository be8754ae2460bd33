//! Limits and settings for client connections: the bounds on what a client can make a node hold.
//!
//! `budget.rs` adds up all connections of the node, and `files.rs` divides its file descriptors.
//!
//! A connection's *share* is what it may use of a node-wide memory limit that runs low. A command
//! is *unapplied* until its queue has applied it. A *replier* is a client that publishes direct
//! replies.

use std::any::Any;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use warren_cluster::NodeId;
use warren_directory::budget::NodeMemory;
use warren_machines::auth::{CertUserNameSettings, PlainCredentials, SaslMechanism};
use warren_machines::metadata::arguments::LeaderLocator;
use warren_machines::metadata::{Kind, QueueRules};
use warren_model::message::interceptors::Interceptors;

use super::trace::FirehoseSettings;
use crate::logins::LoginBackends;

/// The usual limit of [`Limits::input_budget`]. It is lower on a node with little memory, but
/// always leaves room for four messages of the largest size.
pub const DEFAULT_INPUT_BUDGET_BYTES: usize = 128 << 20;
/// A message with a larger body needs room in [`Limits::in_flight_budget`] before the body is read.
pub const LARGE_MESSAGE_BYTES: u64 = 128 << 10;
/// How often a waiting large message checks for room in [`Limits::in_flight_budget`].
pub const ADMISSION_POLL_INTERVAL_MS: u64 = 20;
/// After waiting this long, a large message is read even without room, so that many publishers of
/// small messages cannot starve it.
pub(crate) const ADMISSION_WAIT_MS_MAX: u64 = 20_000;
/// A large message's reservation in [`Limits::in_flight_budget`] expires unless
/// [`RESERVATION_RENEWAL_BYTES_MIN`] of its body arrive within this time.
pub(crate) const RESERVATION_TIMEOUT_MS: u64 = 250;
/// How much of a large message's body must arrive within [`RESERVATION_TIMEOUT_MS`].
pub(crate) const RESERVATION_RENEWAL_BYTES_MIN: usize = 64 << 10;
/// Publishes that have made no progress for this long no longer count for
/// [`Limits::in_flight_budget`].
pub(crate) const PUBLISH_STALL_TIMEOUT_MS: u64 = 3_000;
/// While more bytes than this of a connection's direct replies are in transit, its socket is not
/// read.
pub const REPLY_BYTES_IN_TRANSIT_MAX: usize = 128 << 10;
/// How often a connection that is paused for its direct replies checks whether they are still in
/// transit.
pub const REPLY_POLL_INTERVAL_MS: u64 = 1;
/// After this time, direct replies in transit no longer pause the connection that sent them, so
/// that an unreachable node does not block the replies to other nodes.
pub const REPLY_STALL_TIMEOUT_MS: u64 = 250;
/// Maximum number of requests of one connection that are in flight.
pub const REQUESTS_IN_FLIGHT_MAX: usize = 16;
/// Maximum size of one connection's cache of routes.
pub(crate) const ROUTE_CACHE_BYTES_MAX: usize = 2 << 20;
/// The estimated memory of a channel, with its statistics.
pub const CHANNEL_MEMORY_BYTES: usize = 3 << 10;
/// The estimated memory of a consumer without arguments, in its session and in its queue's
/// replicas.
pub(crate) const CONSUMER_MEMORY_BYTES: usize = 2 << 10;
/// A connection may use this much memory for channels, consumers and unsettled deliveries, even if
/// its share of the node-wide budget [`Limits::connection_state_budget`] is smaller. This only
/// holds while the node is within that budget.
pub(crate) const CONNECTION_STATE_SHARE_BYTES_MIN: usize = 1 << 20;
/// While memory for unread output ([`Limits::output_budget`]) is rationed, a client that has used
/// up its share and reads nothing for this long is disconnected.
pub const UNREAD_OUTPUT_TIMEOUT_MS: u64 = 30_000;
/// A connection that has made more declarations than this may only declare more while all queues,
/// exchanges and bindings take less than 3/4 of [`Limits::topology_bytes_max`].
pub const HEAVY_DECLARER_THRESHOLD: usize = 100;

/// Maximum number of a node's connections that have not logged in yet.
pub fn unauthenticated_connections_max(connections_max: usize) -> usize {
    connections_max.div_ceil(4).min(1_024)
}

/// Limits and settings for client connections, from the node's configuration. "Not read" means that
/// the broker stops reading the client's socket, so that TCP back-pressure slows the client down.
#[derive(Clone, Debug)]
pub struct Limits {
    /// Maximum number of channels on one connection.
    pub channel_max: u16,
    /// Maximum number of channels on this node, over all connections; 0: no limit.
    pub node_channels_max: u64,
    /// Maximum number of consumers on one channel; 0: no limit.
    pub consumers_per_channel_max: usize,
    /// Maximum number of AMQP 1.0 sessions on one connection; at least 1.
    pub amqp10_sessions_max: u16,
    /// Maximum number of links in one AMQP 1.0 session; at least 1.
    pub amqp10_links_max: u32,
    /// Whether AMQP 1.0 links may have addresses of version 1.
    pub allows_address_v1: bool,
    /// Type of a new durable queue when neither its arguments nor its virtual host name one.
    /// Exclusive queues are always classic.
    pub default_queue_type: Kind,
    /// The node's own rules for which queues may be declared.
    pub queue_rules: QueueRules,
    /// The prefetch limit of an AMQP 0-9-1 consumer whose channel has set none; 0: no limit.
    pub default_prefetch: u16,
    /// Whether basic.qos with `global` limits the whole channel. If not, the flag is ignored.
    pub allows_global_prefetch: bool,
    /// Maximum number of messages in one transaction; 0: no limit.
    pub transaction_messages_max: usize,
    /// What the broker adds to incoming and outgoing messages, such as timestamps.
    pub interceptors: Interceptors,
    /// Returns the milliseconds since 1970, for interceptors and expiry. A session's own time
    /// counts from its start.
    pub wall_clock_ms: fn() -> u64,
    /// Returns the cluster time: the milliseconds since 1970 on which a majority of the nodes
    /// agree. Returns 0 while their clocks disagree.
    pub cluster_time_ms: fn() -> u64,
    /// Returns how many milliseconds have passed since the given cluster time; 0 while the nodes'
    /// clocks disagree.
    pub elapsed_cluster_time_ms: fn(u64) -> u64,
    /// Whether the kernel sends TCP keepalive probes to idle clients.
    pub uses_tcp_keepalive: bool,
    /// Maximum number of queues in the cluster; a declaration beyond it is refused. 0: no limit.
    pub queues_max: u64,
    /// Maximum number of exchanges in the cluster, including the predeclared ones of each virtual
    /// host; 0: no limit.
    pub exchanges_max: u64,
    /// Maximum size of a frame, including its header and end octet.
    pub frame_max: u32,
    /// Heartbeat interval that connection.tune proposes, in seconds.
    pub heartbeat_s: u16,
    /// Maximum size of a message body.
    pub message_size_max: u64,
    /// Maximum time from accepting the socket to connection.open-ok.
    pub handshake_timeout_ms: u64,
    /// Time for the TLS handshake, before `handshake_timeout_ms` begins.
    pub tls_handshake_timeout_ms: u64,
    /// After this time a publish that no majority has stored is nacked, and a request that no
    /// leader has answered fails.
    pub publish_timeout_ms: u64,
    /// How long a message may stay unacknowledged at a consumer of a quorum queue, unless the queue
    /// or the consumer sets a timeout; 0: no limit. Operators can change it while the node runs.
    pub consumer_timeout_ms: Arc<AtomicU64>,
    /// Maximum number of bytes sent to queues that have not applied them yet. Above it the socket
    /// is not read.
    pub unapplied_bytes_max: usize,
    /// Maximum number of commands sent to queues that have not applied them yet. Above it the
    /// socket is not read.
    pub unapplied_commands_max: u64,
    /// Maximum number of bytes that wait to be written to the client. Above it the socket is not
    /// read.
    pub output_bytes_max: usize,
    /// With this many bytes that wait to be written to the client, further deliveries wait in their
    /// queues' logs.
    pub unread_bytes_max: usize,
    /// Maximum number of bytes in received frames that are buffered because their channel still
    /// waits for the answer to an earlier request. Above it the socket is not read.
    pub buffered_frame_bytes_max: usize,
    /// Maximum number of bytes in the open transactions of a connection.
    pub transaction_bytes_max: usize,
    /// Maximum number of bytes in partly received messages, over all channels. Above it the
    /// connection is closed: to stop reading would not help, since only more input can complete
    /// them.
    pub partial_message_bytes_max: usize,
    /// The node's memory usage and limit for buffered client input.
    pub input_budget: NodeMemory,
    /// The node's memory usage and limit for publishes that were sent to queues and are not applied
    /// yet, see `session/back_pressure.rs`.
    pub in_flight_budget: NodeMemory,
    /// The node's memory usage and limit for output that clients have not read.
    pub output_budget: NodeMemory,
    /// The node's memory usage and limit for channels, consumers, unsettled deliveries, client
    /// properties and cached routes.
    pub connection_state_budget: NodeMemory,
    /// Maximum estimated memory of all queues, exchanges and bindings, which outlive the
    /// connections that declare them.
    pub topology_bytes_max: usize,
    /// Number of replicas of a new durable queue whose arguments do not set it.
    pub default_replica_count: usize,
    /// Which node leads a new durable queue, unless its arguments or a policy specify a leader
    /// locator.
    pub leader_locator: LeaderLocator,
    /// The cluster's nodes according to the configuration, including those that have not joined
    /// yet.
    pub configured_nodes: Vec<NodeId>,
    /// The virtual host of a client that names none.
    pub default_vhost: String,
    /// Users who may only connect through the loopback interface.
    pub loopback_users: Vec<String>,
    /// The SASL mechanisms that clients may use.
    pub sasl_mechanisms: Vec<SaslMechanism>,
    /// The user as which the SASL mechanism ANONYMOUS logs in; `None`: it is not offered.
    pub anonymous_login: Option<PlainCredentials>,
    /// The login backends, which check the credentials and permissions of all clients of the node.
    pub login_backends: Arc<LoginBackends>,
    /// Which part of a client's certificate is the user name.
    pub cert_login_name: CertUserNameSettings,
    /// The cluster's name, sent to clients in connection.start's server-properties.
    pub cluster_name: String,
    /// This node's name in listings and trace messages.
    pub node_name: String,
    /// The virtual hosts for which the firehose is on.
    pub traced_vhosts: FirehoseSettings,
    /// Whether the node publishes events, such as `connection.created`, to RabbitMQ's event
    /// exchange.
    pub publishes_events: bool,
    /// The settings that are specific to the port's protocol, in a type that only that protocol
    /// knows.
    pub protocol_config: Option<Arc<dyn Any + Send + Sync>>,
    /// For tests: a connection panics if connection.update-secret has this secret.
    pub panic_trigger_secret: Option<String>,
}

impl Limits {
    /// The settings that only the port's protocol knows.
    ///
    /// # Panics
    ///
    /// If the port has no settings of the type `T`, because it is another protocol's.
    pub fn protocol_settings<T: Any + Send + Sync>(&self) -> Arc<T> {
        let settings = self.protocol_config.clone();
        let settings = settings.and_then(|settings| settings.downcast().ok());
        settings.expect("the limits of a port have the settings of its protocol")
    }
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            channel_max: 2_047,
            node_channels_max: 0,
            consumers_per_channel_max: 0,
            amqp10_sessions_max: 64,
            amqp10_links_max: 256,
            allows_address_v1: false,
            default_queue_type: Kind::Classic,
            queue_rules: QueueRules::default(),
            default_prefetch: 0,
            allows_global_prefetch: true,
            transaction_messages_max: 0,
            interceptors: Interceptors::default(),
            wall_clock_ms: || 0,
            cluster_time_ms: || 0,
            elapsed_cluster_time_ms: |_| 0,
            uses_tcp_keepalive: true,
            queues_max: 0,
            exchanges_max: 0,
            frame_max: 131_072,
            heartbeat_s: 60,
            message_size_max: 16 << 20,
            handshake_timeout_ms: 10_000,
            tls_handshake_timeout_ms: 10_000,
            publish_timeout_ms: 30_000,
            consumer_timeout_ms: Arc::new(AtomicU64::new(1_800_000)),
            unapplied_bytes_max: 8 << 20,
            unapplied_commands_max: 16_384,
            output_bytes_max: 4 << 20,
            unread_bytes_max: 32 << 20,
            buffered_frame_bytes_max: 4 << 20,
            transaction_bytes_max: 64 << 20,
            partial_message_bytes_max: 64 << 20,
            input_budget: NodeMemory::new(DEFAULT_INPUT_BUDGET_BYTES),
            in_flight_budget: NodeMemory::new(DEFAULT_INPUT_BUDGET_BYTES),
            output_budget: NodeMemory::new(1 << 30),
            connection_state_budget: NodeMemory::new(1 << 30),
            topology_bytes_max: 1 << 30,
            default_replica_count: 3,
            leader_locator: LeaderLocator::ClientLocal,
            configured_nodes: Vec::new(),
            default_vhost: "/".to_owned(),
            loopback_users: vec!["guest".to_owned()],
            anonymous_login: None,
            login_backends: Arc::default(),
            cert_login_name: CertUserNameSettings::default(),
            cluster_name: "warren".to_owned(),
            node_name: "warren".to_owned(),
            traced_vhosts: FirehoseSettings::default(),
            publishes_events: false,
            sasl_mechanisms: SaslMechanism::ALL.to_vec(),
            protocol_config: None,
            panic_trigger_secret: None,
        }
    }
}

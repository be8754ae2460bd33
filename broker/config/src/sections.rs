//! Every option, declared once:
//!
//! ```text
//! /// The line for --help
//! /// More, for readers of the code.
//! name: Type = default => parser().rabbitmq("its key in rabbitmq.conf", how the value is translated),
//! ```
//!
//! The names of the section and the field give the key in the file, the variable and the flag. A
//! field without a default has that of its type. A field that is a struct stands for all the
//! options of that struct.

use std::path::PathBuf;

use bytes::Bytes;
use warren_host::resources::{MemoryWatermark, total_memory_bytes};
use warren_machines::auth::{
    CertUserNameSettings, CertUserNameSource, HashAlgorithm, PlainCredentials, SanType,
    SaslMechanism,
};
use warren_machines::metadata::arguments::LeaderLocator;
use warren_machines::metadata::{self, Kind as QueueType, QueueRules, SetPolicy, reconciler};
use warren_model::message::interceptors::{Interceptors, Mode};
use warren_proto::tls::Settings as TlsSettings;

use self::defaults::Rule;
use self::protocols::Sections;
use self::settings::Findings;
use crate::options::Spelling::{Count, Level, Limit, Locator, Path, Same, Switch, Words};
use crate::options::parsers::*;
use crate::options::{Opt, fields, prefixed, sections};
use crate::values::{Address, LogFormat, Member, Secret};

pub mod auth;
pub mod defaults;
pub mod listeners;
pub mod protocols;
pub(crate) mod settings;
pub mod tls;

/// Minimum length of the cluster's secret, in bytes. A shorter one can be guessed.
pub const SECRET_LEN_MIN: usize = 16;

const LOCATORS: &[(&str, LeaderLocator)] = &[
    ("client-local", LeaderLocator::ClientLocal),
    ("balanced", LeaderLocator::Balanced),
];
const QUEUE_TYPES: &[(&str, QueueType)] = &[
    ("classic", QueueType::Classic),
    ("quorum", QueueType::Quorum),
    ("stream", QueueType::Stream),
];
const QUEUE_MODULES: &[(&str, &str)] = &[
    ("rabbit_classic_queue", "classic"),
    ("rabbit_quorum_queue", "quorum"),
    ("rabbit_stream_queue", "stream"),
];
const CERT_LOGINS: &[(&str, CertUserNameSource)] = &[
    ("distinguished_name", CertUserNameSource::DistinguishedName),
    ("common_name", CertUserNameSource::CommonName),
    (
        "subject_alternative_name",
        CertUserNameSource::SubjectAlternativeName,
    ),
];
pub const SAN_TYPES: &[(&str, SanType)] = &[
    ("dns", SanType::Dns),
    ("email", SanType::Email),
    ("ip", SanType::Ip),
    ("uri", SanType::Uri),
];
const ALGORITHMS: &[(&str, HashAlgorithm)] = &[
    ("argon2id", HashAlgorithm::Argon2id),
    ("sha256", HashAlgorithm::Sha256),
    ("sha512", HashAlgorithm::Sha512),
];
const MODES: &[(&str, Mode)] = &[
    ("off", Mode::Off),
    ("if-absent", Mode::IfAbsent),
    ("overwrite", Mode::Overwrite),
];

sections! {
    /// A node's whole configuration. `Debug` redacts secrets, so it may be logged.
    pub struct Config {
        node: Node => Node::options(),
        cluster: Cluster => Cluster::options(),
        amqp: Amqp => Amqp::options(),
        tls: Tls => Tls::options(),
        /// They have their options themselves.
        protocols: Sections => Vec::new(),
        management: Management => Management::options(),
        prometheus: Prometheus => Prometheus::options(),
        users: Users => Users::options(),
        auth: auth::Auth => auth::Auth::options(),
        oauth2: auth::oauth2::OAuth2 => auth::oauth2::OAuth2::options(),
        auth_http: auth::HttpService => auth::HttpService::options(),
        ldap: auth::ldap::Ldap => auth::ldap::Ldap::options(),
        definitions: Definitions => Definitions::options(),
        defaults: Defaults => Defaults::options(),
        queues: QueueRules => queue_rules(),
        interceptors: Interceptors => interceptors(),
        events: Events => Events::options(),
        shovel: Shovel => Shovel::options(),
        bridge: Bridge => Bridge::options(),
        limits: Limits => Limits::options(),
        log: Log => Log::options(),
        runtime: Runtime => Runtime::options(),
        rabbitmq: RabbitMq => RabbitMq::options(),
    }

    pub struct Node {
        /// This node's name: unique in the cluster, never changed
        name: String = "warren".into() => name(),
        /// The directory for all persistent data
        data_dir: PathBuf = "/var/lib/warren".into() => non_empty("DIR"),
        /// The zone or rack whose nodes may fail together with this one; empty: it fails alone
        zone: String => text("NAME"),
    }

    pub struct Cluster {
        /// The cluster's name: nodes of another are refused
        name: String = "warren".into() => name(),
        /// The cluster's name for clients and operators; empty: cluster.name
        /// `set_cluster_name` overrides it.
        display_name: String => text("TEXT").rabbitmq("cluster_name", Same),
        /// Definitions are imported when so many nodes have joined
        /// It is the number of nodes that the cluster is meant to have; 0: unknown.
        target_size: usize => count().rabbitmq("cluster_formation.target_cluster_size_hint", Same),
        /// Where other nodes and warrenctl connect
        listen: Address = Address::loopback(7101) => Opt::new("HOST:PORT", |value| value.text()?.parse()),
        /// All nodes, including this one; empty: a single-node cluster
        /// Their names and addresses are distinct.
        seeds: Vec<Member> => list("NAME=HOST:PORT,...", str::parse),
        /// A new node joins the cluster of the other seeds
        /// Otherwise a node with an empty data directory bootstraps a new cluster.
        join: bool => switch(),
        /// The shared secret that authenticates nodes and warrenctl
        /// At least [`SECRET_LEN_MIN`] bytes, except in a cluster of one that only listens on loopback.
        secret: Secret => text("TEXT").secret(),
        /// The file that holds the secret
        secret_file: Option<PathBuf> => optional("FILE"),
        /// Another secret or cookie that the node accepts, while the cluster changes its secret
        /// If the node's secret is derived from a cookie, loading replaces this one with its secret too.
        second_secret: Secret => text("TEXT").secret(),
        /// The file that holds the second secret
        second_secret_file: Option<PathBuf> => optional("FILE"),
        /// A node not heard from for this long is down
        silence_ms: u64 = 1_000 => number("MS", 200..=60_000),
        /// Replicas of a durable queue for which nobody has chosen a number
        /// There are never more replicas than nodes.
        group_size: usize = 3 => number("N", 1..=7).rabbitmq("quorum_queue.initial_cluster_size", Limit),
        /// Every durable queue is grown to so many replicas, whatever was chosen for it
        group_size_min: usize = 1 => number("N", 1..=32)
            .rabbitmq("quorum_queue.continuous_membership_reconciliation.target_group_size", Same),
        /// Whether the cluster adds and moves replicas by itself
        reconcile: bool = true => switch().rabbitmq("quorum_queue.continuous_membership_reconciliation.enabled", Switch),
        /// How long a node must have been up before it gets replicas of existing queues
        reconcile_delay_ms: u64 = 5_000 => number("MS", 0..=86_400_000)
            .rabbitmq("quorum_queue.continuous_membership_reconciliation.trigger_interval", Same),
        /// How many queues the cluster moves at a time
        reconcile_moves_max: usize = 8 => number("N", 1..=256),
        /// The replicas of a node that is down for this long are replaced, if there is a spare
        /// node; 0: never
        replace_after_ms: u64 = 1_800_000 => number("MS", 0..=315_360_000_000),
        /// Which node leads a new durable queue: client-local or balanced
        /// The queue's arguments or a policy may override it.
        queue_leader_locator: LeaderLocator = LeaderLocator::ClientLocal => one_of(LOCATORS)
            .shape("WHERE")
            .rabbitmq("queue_master_locator", Locator)
            .rabbitmq("queue_leader_locator", Locator),
        /// Entries of the metadata's log at which all nodes crash; the same on every node
        skip_metadata_entries: Vec<u64> =>
            list("INDEX,...", |item| item.parse().map_err(|_| "must be a list of numbers".into())),
        /// Maximum queues in the cluster, enforced for clients of this node; 0: no limit
        queues_max: u64 => count().rabbitmq("cluster_queue_limit", Count),
        /// The same for exchanges
        exchanges_max: u64 => count().rabbitmq("cluster_exchange_limit", Count),
        /// The same for virtual hosts, through this node
        vhosts_max: u64 => count().rabbitmq("vhost_max", Count),
        /// With a certificate, nodes and `warrenctl` use only TLS, and always verify both ends.
        tls: TlsSettings = TlsSettings::with_peer_verification() =>
            tls::options("tls_", &["server_name", "verify_peer", "fail_if_no_peer_cert"]),
    }

    pub struct Amqp {
        /// Where clients connect
        listen: Vec<Address> = vec![Address::loopback(5672)] => addresses(),
        /// The SASL mechanisms that clients may use
        auth_mechanisms: Vec<SaslMechanism> = SaslMechanism::ALL.to_vec() => list("NAME,...", mechanism),
        /// Channels per connection
        channel_max: u16 = 2_047 => number("N", 1..=65_535).rabbitmq("max_channels_per_connection channel_max", Limit),
        /// The largest frame
        frame_max: u32 = 131_072 => bytes(4_096..=16 << 20).rabbitmq("frame_max", Limit),
        /// Heartbeat proposed to clients; 0: none
        heartbeat_s: u16 = 60 => number("S", 0..=65_535).rabbitmq("heartbeat", Same),
        /// Maximum AMQP connections on this node
        connections_max: usize = 10_000 => number("N", 1..=1_000_000)
            .rabbitmq("ranch_connection_max", Limit)
            .rabbitmq("max_connections connection_max", Limit),
        /// Maximum channels on this node; 0: no limit
        channels_max: u64 => count().rabbitmq("channel_max_per_node", Count),
        /// Maximum consumers per channel; 0: no limit
        consumers_max: usize => count().rabbitmq("consumer_max_per_channel", Count),
        /// Maximum AMQP 1.0 sessions per connection
        sessions_max: u16 = 64 => number("N", 1..=65_535).rabbitmq("session_max_per_connection", Same),
        /// Maximum AMQP 1.0 links per session
        links_max: u32 = 256 => number("N", 1..=u32::MAX.into()).rabbitmq("link_max_per_session", Same),
        /// Accept the AMQP 1.0 addresses of RabbitMQ 3
        address_v1: bool => switch().rabbitmq("deprecated_features.permit.amqp_address_v1", Switch),
        /// The type of a durable queue declared without one: classic, quorum or stream
        /// The queue's virtual host may override it.
        default_queue_type: QueueType = QueueType::Classic =>
            one_of(QUEUE_TYPES).shape("TYPE").rabbitmq("default_queue_type", Words(QUEUE_MODULES)),
        /// The prefetch limit of consumers that set none; 0: no limit
        default_prefetch: u16 => number("N", 0..=65_535),
        /// Whether a whole channel can have a prefetch limit
        global_prefetch: bool = true => switch(),
        /// Maximum messages per transaction; 0: no limit
        transaction_messages_max: usize => count().rabbitmq("channel_tx_message_max", Count),
        /// Whether clients' sockets have TCP keepalive
        keepalive: bool = true => switch().rabbitmq("tcp_listen_options.keepalive", Switch),
        /// The largest message body
        message_size_max: u64 = 16 << 20 => bytes(1_024..=512 << 20).rabbitmq("max_message_size", Limit),
        /// Time a client has to log in
        handshake_timeout_ms: u64 = 10_000 => number("MS", 100..=600_000).rabbitmq("handshake_timeout", Limit),
        /// How long a consumer of a quorum queue may hold a message; 0: for ever
        /// The consumer or the queue may override it.
        consumer_timeout_ms: u64 = 1_800_000 => number("MS", 0..=315_360_000_000).rabbitmq("consumer_timeout", Limit),
        /// A publish that cannot be committed for this long is nacked
        publish_timeout_ms: u64 = 30_000 => number("MS", 1_000..=3_600_000),
        /// Clients come through a proxy that announces their addresses with the PROXY protocol
        proxy_protocol: bool => switch().rabbitmq("proxy_protocol", Switch),
    }

    /// Clients' connections over TLS.
    pub struct Tls {
        /// Where clients connect with TLS; empty: disabled
        listen: Vec<Address> => addresses(),
        /// Time a client has for the TLS handshake
        handshake_timeout_ms: u64 = 10_000 => number("MS", 100..=600_000).rabbitmq("ssl_handshake_timeout", Limit),
        cert_name: CertUserNameSettings => prefixed("cert_login_", cert_name()),
        settings: TlsSettings => tls::options("", &["server_name"]),
    }

    /// The HTTP API.
    pub struct Management {
        /// Where the HTTP API is served; empty: disabled
        listen: Vec<Address> = vec![Address::loopback(15672)] => addresses(),
        /// The same with TLS
        tls_listen: Vec<Address> => addresses(),
        /// A prefix for every path of the HTTP API, such as /rabbitmq
        path_prefix: String => url_path().rabbitmq("management.path_prefix", Path),
        /// Requests come through a proxy that announces their addresses with the PROXY protocol
        proxy_protocol: bool => switch(),
        rules: HttpRules => HttpRules::options(),
        oauth: auth::console::ConsoleOAuth => prefixed("oauth_", auth::console::ConsoleOAuth::options()),
        /// See [`Tls::for_https`].
        tls: TlsSettings => tls::options("tls_", &["server_name"]),
    }

    /// What the HTTP API permits for each request, beyond its users' tags.
    pub struct HttpRules {
        /// Sites whose pages may call the API
        /// `*` is any site, but without the credentials that a browser has stored.
        cors_allow_origins: Vec<String> => texts("ORIGIN,..."),
        /// How long browsers may remember that
        cors_max_age_s: u32 = 1_800 =>
            count().shape("S").rabbitmq("management.cors.max_age", Words(&[("undefined", "0")])),
        /// Headers that every response gets
        headers: Vec<(String, String)> => list("NAME:VALUE,...", header),
        /// How long a sign-in to the console lasts
        session_timeout_min: i64 = 480 =>
            number("MINUTES", 1..=525_600).rabbitmq("management.login_session_timeout", Limit),
        /// The largest body of a request
        body_size_max: usize = 20_000_000 => bytes(1..=1 << 30).rabbitmq("management.http.max_body_size", Limit),
        /// The API changes no operator policy
        disable_operator_policy_changes: bool =>
            switch().rabbitmq("management.restrictions.operator_policy_changes.disabled", Switch),
        /// The API adds and removes no replica
        disable_replica_operations: bool =>
            switch().rabbitmq("management.restrictions.quorum_queue_replica_operations.disabled", Switch),
        /// The API and the console take no passwords, only tokens
        disable_basic_auth: bool => switch().rabbitmq("management.disable_basic_auth", Switch),
        /// The API's description needs a user
        require_auth_for_api_reference: bool => switch().rabbitmq("management.require_auth_for_api_reference", Switch),
    }

    /// Metrics for Prometheus, with RabbitMQ's metric names.
    pub struct Prometheus {
        /// Where metrics are served; empty: disabled
        listen: Vec<Address> = vec![Address::loopback(15692)] => addresses(),
        /// The same with TLS
        tls_listen: Vec<Address> => addresses(),
        /// Whether /metrics has each queue and connection, and not their sums
        return_per_object_metrics: bool => switch().rabbitmq("prometheus.return_per_object_metrics", Switch),
        /// The path of the metrics
        path: String = "/metrics".into() => url_path().rabbitmq("prometheus.path", Path),
        /// Metrics need a user with the tag monitoring
        authentication: bool => switch().rabbitmq("prometheus.authentication.enabled", Switch),
        /// See [`Tls::for_https`].
        tls: TlsSettings => tls::options("tls_", &["server_name"]),
    }

    /// The first start of a cluster creates this user and vhost; later starts leave users alone.
    pub struct Users {
        /// The administrator that the first start creates
        default_user: String = "guest".into() => non_empty("NAME").rabbitmq("default_user", Same),
        /// Its password
        default_pass: Secret = Secret::new("guest") => non_empty("TEXT").secret().rabbitmq("default_pass", Same),
        /// The vhost that the first start creates
        default_vhost: String = "/".into() => non_empty("NAME").rabbitmq("default_vhost", Same),
        /// What the default user may configure in that vhost
        default_configure: String = ".*".into() => pattern().rabbitmq("default_permissions.configure", Same),
        /// What the default user may write in that vhost
        default_write: String = ".*".into() => pattern().rabbitmq("default_permissions.write", Same),
        /// What the default user may read in that vhost
        default_read: String = ".*".into() => pattern().rabbitmq("default_permissions.read", Same),
        /// The default user's tags
        default_tags: Vec<String> = vec!["administrator".into()] => texts("TAG,..."),
        password_rules: PasswordRules => prefixed("password_", PasswordRules::options()),
        /// How new passwords are hashed
        password_hashing: HashAlgorithm = HashAlgorithm::Argon2id => one_of(ALGORITHMS),
        /// Users who may only connect from this machine
        loopback_users: Vec<String> = vec!["guest".into()] => texts("NAME,..."),
        /// The user for ANONYMOUS logins; empty: disabled
        anonymous_login_user: String = "guest".into() =>
            text("NAME").rabbitmq("anonymous_login_user", Words(&[("none", "")])),
        /// That user's password
        anonymous_login_pass: Secret = Secret::new("guest") =>
            text("TEXT").secret().rabbitmq("anonymous_login_pass", Same),
    }

    /// What a new password must be like. The length is in bytes, and the pattern is not anchored.
    pub struct PasswordRules {
        /// The least length of a new password
        len_min: usize => count(),
        /// What a new password must match
        pattern: String => pattern(),
    }

    /// The import happens before clients are accepted.
    pub struct Definitions {
        /// Definitions in JSON that are imported at every start; empty: none
        path: Option<PathBuf> => optional("FILE").rabbitmq(
            "management.load_definitions definitions.local.path definitions.local_path \
             load_definitions",
            Words(&[("none", "")]),
        ),
        /// Whether a start skips unchanged definitions
        /// They are unchanged if the cluster has last imported the same text at a start.
        skip_if_unchanged: bool => switch().rabbitmq("definitions.skip_if_unchanged", Switch),
    }

    /// The rules for new vhosts, in the order of their names.
    pub struct Defaults {
        /// The limits of new vhosts
        /// Only the first rule that matches applies.
        vhost_limits: Vec<Rule<metadata::Limits>> => Opt::new("NAME.KEY=VALUE,...", defaults::limits),
        /// The operator policies of new vhosts
        /// The policies name no vhost.
        operator_policies: Vec<Rule<SetPolicy>> => Opt::new("NAME.KEY=VALUE,...", defaults::policies),
        /// The users of new vhosts
        users: Vec<Rule<defaults::User>> => Opt::new("NAME.KEY=VALUE,...", defaults::users).secret(),
    }

    /// The event exchange, `amq.rabbitmq.event`.
    pub struct Events {
        /// Whether the node publishes events
        enabled: bool => switch(),
        /// The vhost of the event exchange; "": the default vhost
        vhost: String => text("NAME").rabbitmq("event_exchange.vhost", Same),
        /// Whether events have AMQP 0-9-1 headers or AMQP 1.0 annotations
        protocol: EventProtocol => one_of(EventProtocol::NAMES).rabbitmq("event_exchange.protocol", Same),
    }

    pub struct Shovel {
        /// Whether shovels wait for missing queues instead of declaring them
        /// It is the default of a shovel's `src-predeclared` and `dest-predeclared`.
        predeclared: bool => switch().rabbitmq("shovel.topology.predeclared", Switch),
    }

    /// What shovels and federation links have in common.
    pub struct Bridge {
        /// For connections to other brokers, unless their URIs say otherwise. Bridges do not
        /// listen.
        tls: TlsSettings = TlsSettings::with_peer_verification() =>
            tls::options("tls_", &["fail_if_no_peer_cert", "honor_cipher_order", "dh_file"]),
    }

    /// A node that crosses its limit for memory or for the disk of `data_dir` blocks publishers on
    /// all nodes.
    pub struct Limits {
        /// Published bytes in flight at which a connection's socket is no longer read
        unapplied_bytes_max: u64 = 16 << 20 => bytes(64 << 10..=4 << 30),
        /// Recent log entries that a queue's leader keeps in memory
        queue_cached_bytes_max: u64 = 2 << 20 => bytes(64 << 10..=1 << 30),
        /// While more replicas than this are awake, an idle one falls dormant after a second, and
        /// not after 30
        idle_replicas_max: usize = 128 => number("N", 0..=1_000_000),
        /// Limit for each category of memory held for clients: a fraction of RAM (0.15) or a size
        /// (1GiB) The categories are: unread deliveries; channels and consumers; queues, exchanges
        /// and bindings; an MQTT store.
        client_memory_max: MemoryWatermark = MemoryWatermark::Part(150) => memory(),
        /// Memory use above which publishers are blocked: a fraction of RAM (0.6) or a size (2GiB)
        memory_high_watermark: MemoryWatermark = MemoryWatermark::Part(600) => memory(),
        /// Free disk space below which publishers are blocked
        disk_free_limit: u64 = 50_000_000 => bytes(0..=i64::MAX),
    }

    pub struct Log {
        /// What is logged: info, or warn,warren_cluster=debug
        filter: String = "info".into() =>
            directives().rabbitmq("log.default.level", Level).rabbitmq("log.console.level", Level),
        /// How it is logged
        format: LogFormat = LogFormat::Text => one_of(&[("text", LogFormat::Text), ("json", LogFormat::Json)])
            .rabbitmq("log.console.formatter", Words(&[("plaintext", "text")])),
    }

    pub struct Runtime {
        /// Threads that run actors, and as many again for each of MQTT, STOMP and the stream
        /// protocol; 0: one per processor, and at most 16
        workers: usize => number("N", 0..=256),
    }

    /// Where RabbitMQ's configuration and data would be.
    pub struct RabbitMq {
        /// Read RabbitMQ's configuration from there, and take its defaults and its variables
        /// `None` if the node does not use RabbitMQ's layout.
        config_dir: Option<PathBuf> => optional("DIR"),
        /// With config_dir: where the cookie and the data are
        home: PathBuf = "/var/lib/rabbitmq".into() => non_empty("DIR"),
        /// Unsupported keys that the node may start without
        /// Each key also stands for those below it.
        ignored_keys: Vec<String> => texts("KEY,..."),
        /// Start without the users and messages in RabbitMQ's data
        leave_data_behind: bool => switch(),
        /// Not an option: what the node has learned from that configuration.
        found: Findings => Vec::new(),
    }
}

fn cert_name() -> Vec<Opt<CertUserNameSettings>> {
    fields!(CertUserNameSettings {
        /// The client certificate field that holds the user name for EXTERNAL
        from => one_of(CERT_LOGINS).rabbitmq("ssl_cert_login_from", Same),
        /// The type of subject alternative name that holds the user name
        san_type => one_of(SAN_TYPES).rabbitmq("ssl_cert_login_san_type", Same),
        /// Which one of that type, from 0
        san_index => number("N", 0..=1000).rabbitmq("ssl_cert_login_san_index", Same),
    })
}

fn queue_rules() -> Vec<Opt<QueueRules>> {
    fields!(QueueRules {
        /// The types that new queues may have
        types => list("TYPE,...", queue_type),
        /// Whether queues may be neither durable nor exclusive
        transient_nonexclusive => switch().rabbitmq("deprecated_features.permit.transient_nonexcl_queues", Switch),
        /// Whether a quorum queue may be redeclared as classic
        relaxed_redeclaration => switch().rabbitmq(
            "quorum_queue.property_equivalence.relaxed_checks_on_redeclaration \
             quorum_relaxed_checks_on_redeclaration",
            Switch,
        ),
    })
}

fn interceptors() -> Vec<Opt<Interceptors>> {
    fields!(Interceptors {
        /// Whether messages get their time of arrival
        timestamp => one_of(MODES),
        /// Whether messages get this node's name
        routing_node => one_of(MODES),
        /// Whether deliveries get their time of sending
        sent_time => switch(),
    })
}

/// The format of the event exchange's messages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum EventProtocol {
    #[default]
    Amqp091,
    Amqp10,
}

impl EventProtocol {
    const NAMES: &[(&str, Self)] = &[("amqp_0_9_1", Self::Amqp091), ("amqp_1_0", Self::Amqp10)];
}

impl Limits {
    /// `memory_high_watermark` in bytes.
    pub fn node_bytes_max(&self) -> usize {
        in_bytes(self.memory_high_watermark)
    }

    /// `client_memory_max` in bytes.
    pub fn client_bytes_max(&self) -> usize {
        in_bytes(self.client_memory_max)
    }
}

fn in_bytes(limit: MemoryWatermark) -> usize {
    limit
        .limit_bytes(total_memory_bytes)
        .and_then(|bytes| usize::try_from(bytes).ok())
        .unwrap_or(usize::MAX)
}

impl Users {
    /// What the default user may configure, write and read.
    pub fn default_permissions(&self) -> [String; 3] {
        [
            &self.default_configure,
            &self.default_write,
            &self.default_read,
        ]
        .map(String::clone)
    }

    /// The credentials for the ANONYMOUS mechanism; `None` if it is not offered.
    pub fn anonymous(&self) -> Option<PlainCredentials> {
        let user = self.anonymous_login_user.clone();
        let password = Bytes::copy_from_slice(self.anonymous_login_pass.reveal().as_bytes());
        (!user.is_empty()).then_some(PlainCredentials { user, password })
    }
}

impl Cluster {
    /// The options for the reconciler.
    pub fn reconciler(&self) -> reconciler::ReconcilerOptions {
        reconciler::ReconcilerOptions {
            is_enabled: self.reconcile,
            default_group_size: self.group_size,
            group_size_min: self.group_size_min,
            concurrent_moves_max: self.reconcile_moves_max,
            node_uptime_ms_min: self.reconcile_delay_ms,
            replace_after_downtime_ms: self.replace_after_ms,
        }
    }

    /// The configured name that clients and operators see.
    pub fn shown_name(&self) -> String {
        let is_set = !self.display_name.is_empty();
        if is_set {
            &self.display_name
        } else {
            &self.name
        }
        .clone()
    }

    /// The shared secret that authenticates peer links and `warrenctl`. A cluster of one without a
    /// secret uses a placeholder; it then listens only on loopback.
    pub fn shared_secret(&self) -> &str {
        if self.secret.is_empty() {
            "alone"
        } else {
            self.secret.reveal()
        }
    }

    /// This node's advertised address: its entry in `seeds`, or else `listen`. A wildcard host is
    /// replaced by the host in the node's name, as in `rabbit@mq1`, if there is one.
    pub fn advertised_address(&self, own: &str) -> Address {
        let said = self.address_of(own).unwrap_or(&self.listen);
        let named = own.split_once('@').filter(|_| said.is_unspecified());
        let named = named.and_then(|(_, host)| format!("{host}:{}", said.port()).parse().ok());
        named.unwrap_or_else(|| said.clone())
    }

    /// Where other nodes reach the node called `name`.
    pub fn address_of(&self, name: &str) -> Option<&Address> {
        self.seeds
            .iter()
            .find(|member| member.name == name)
            .map(|member| &member.address)
    }
}

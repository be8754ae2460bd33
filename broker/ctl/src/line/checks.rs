//! Health checks and other commands about one node, from rabbitmq-diagnostics and rabbitmq-upgrade.

use clap::{Subcommand, ValueEnum};

/// Units of sizes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum ByteUnit {
    Bytes,
    #[value(aliases = ["k", "kilobytes"])]
    Kb,
    #[value(alias = "ki")]
    Kib,
    #[value(aliases = ["m", "megabytes"])]
    Mb,
    #[value(alias = "mi")]
    Mib,
    #[value(aliases = ["g", "gigabytes"])]
    Gb,
    #[value(alias = "gi")]
    Gib,
    #[value(aliases = ["t", "terabytes"])]
    Tb,
}

/// How cipher suites are named.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum SuiteFormat {
    Openssl,
    Iana,
    Erlang,
}

/// Commands that need only the node's status.
#[derive(Debug, Subcommand)]
#[command(rename_all = "snake_case")]
pub(crate) enum Diagnostic {
    /// Health check: exits with 69 unless the node has started and runs
    CheckRunning,
    /// Shows whether the node is running; unlike check_running, it also succeeds if the answer is no
    IsRunning,
    /// Shows whether the node is still starting
    IsBooting,
    /// Health check: exits with 69 if any node has a memory or disk alarm
    CheckAlarms,
    /// Lists memory and disk alarms of all nodes
    Alarms,
    /// Health check: exits with 69 if this node has a memory or disk alarm
    CheckLocalAlarms,
    /// Health check: exits with 69 if the node does not listen on the port
    CheckPortListener { port: u16 },
    /// Health check: exits with 69 if the node has no listener for the protocol
    CheckProtocolListener { protocol: String },
    /// Health check: connects to all ports on which the node listens, exits with 69 if one is not reachable
    CheckPortConnectivity {
        /// The address to connect to instead of that of the listener
        #[arg(short, long)]
        address: Option<String>,
    },
    /// Health check: exits with 69 unless all virtual hosts are running
    CheckVirtualHosts,
    /// Lists the node's listeners
    Listeners,
    /// Shows the version of RabbitMQ that the node is compatible with
    ServerVersion,
    /// For scripts: the node does not use Erlang
    #[command(hide = true)]
    ErlangVersion {
        #[arg(long)]
        details: bool,
        #[arg(long)]
        offline: bool,
    },
    /// Shows the node's memory usage
    MemoryBreakdown {
        #[arg(long, default_value = "gb", ignore_case = true)]
        unit: ByteUnit,
    },
    /// Shows where the node writes its log
    LogLocation {
        /// No effect: there is only one log
        #[arg(short, long)]
        all: bool,
    },
    /// Health check: exits with 69 unless the node has the cluster's metadata
    #[command(alias = "check_if_metadata_store_is_initialized_with_data")]
    CheckIfMetadataStoreIsInitialized,
    /// Health check: exits with 69 unless all nodes of the cluster run
    HasReachedTargetClusterSize,
    /// For scripts: deprecated in RabbitMQ, use check_running
    #[command(hide = true)]
    NodeHealthCheck,
    /// For scripts: deprecated in RabbitMQ, always succeeds
    #[command(hide = true, alias = "await_online_synchronized_mirror")]
    CheckIfNodeIsMirrorSyncCritical,
    /// For scripts: there are no mirrored classic queues
    #[command(hide = true)]
    CheckIfClusterHasClassicQueueMirroringPolicy,
    /// For scripts: the node logs to standard error, so there is nothing to rotate
    #[command(hide = true)]
    RotateLogs,
    /// For scripts: there are no Erlang processes
    #[command(hide = true)]
    MaybeStuck,
    /// For scripts: there is no garbage collection
    #[command(hide = true, aliases = ["reclaim_quorum_memory", "force_checkpoint"])]
    ForceGc {
        #[arg(hide = true)]
        queue: Option<String>,
        #[arg(long = "vhost-pattern")]
        vhost_pattern: Option<String>,
        #[arg(long = "queue-pattern")]
        queue_pattern: Option<String>,
        #[arg(long = "errors-only")]
        errors_only: bool,
    },
    /// For scripts: does nothing, because the feature is absent or automatic
    #[command(hide = true, aliases = [
        "activate_free_disk_space_monitoring", "cancel_sync_queue", "change_cluster_node_type",
        "clear_auth_backend_cache", "disable_auth_attempt_source_tracking", "enable_auth_attempt_source_tracking",
        "hipe_compile", "refresh_trust_store", "remove_classic_queue_mirroring_from_policies", "rename_cluster_node",
        "reset_stats_db", "restart_stream", "update_cluster_nodes",
    ])]
    SyncQueue {
        #[arg(hide = true)]
        what: Vec<String>,
        #[arg(long, hide = true)]
        all: bool,
        #[arg(long = "preferred-leader-node", hide = true)]
        preferred_leader_node: Option<String>,
    },
    /// For scripts: virtual hosts have no processes to restart
    #[command(hide = true, alias = "reconcile_vhosts")]
    RestartVhost,
}

/// Commands that cannot be answered from the node's status.
#[derive(Debug, Subcommand)]
#[command(rename_all = "snake_case")]
pub(crate) enum Query {
    /// Spreads the queues' leaders evenly over the nodes
    PostUpgrade,
    /// Shows the replicas of the cluster's metadata
    #[command(alias = "coordinator_status")]
    MetadataStoreStatus,
    /// Shows the end of the node's log
    LogTail {
        #[arg(short = 'N', long, default_value_t = 50)]
        number: u32,
    },
    /// Shows the CPU time of each thread of the node
    RuntimeThreadStats {
        #[arg(long = "sample-interval", hide = true)]
        sample_interval: Option<u32>,
    },
    /// Health check: exits with 69 if a quorum queue with a matching name has no leader
    CheckForQuorumQueuesWithoutAnElectedLeader {
        pattern: String,
        /// Checks the queues in all virtual hosts
        #[arg(long = "across-all-vhosts")]
        across_all_vhosts: bool,
    },
    /// Health check: exits with 69 if a replica on this node is still catching up
    CheckIfNewQuorumQueueReplicasHaveFinishedInitialSync,
    /// Lists the certificates that the node presents to clients and other nodes
    Certificates,
    /// Lists the supported TLS cipher suites
    CipherSuites {
        #[arg(long, default_value = "openssl", ignore_case = true)]
        format: SuiteFormat,
        /// For scripts: same as --format openssl
        #[arg(long = "openssl-format", hide = true)]
        openssl_format: bool,
        /// No effect: all cipher suites are always listed
        #[arg(short, long)]
        all: bool,
    },
    /// Lists the supported TLS versions
    TlsVersions,
    /// Lists deprecated features of RabbitMQ and whether they work here
    ListDeprecatedFeatures {
        /// Only features in use
        #[arg(long)]
        used: bool,
    },
    /// For scripts: there are no connections of the stream protocol and the like
    #[command(hide = true, aliases = [
        "list_channel_interceptors", "list_mqtt_connections",
        "list_operator_policies_with_classic_queue_mirroring", "list_stomp_connections",
        "list_policies_with_classic_queue_mirroring", "list_stream_consumer_groups",
        "list_stream_consumers", "list_stream_group_consumers", "list_stream_publishers", "list_trust_store_certificates",
    ])]
    ListStreamConnections {
        #[arg(hide = true)]
        columns: Vec<String>,
        #[arg(long, hide = true)]
        stream: Option<String>,
        #[arg(long, hide = true)]
        reference: Option<String>,
    },
    /// Lists the nodes that the node knows of
    DiscoverPeers,
    /// Shows a hash of the cluster's secret, to compare it between machines
    ErlangCookieHash,
    /// Completes the name of a command
    #[command(hide = true)]
    Autocomplete { prefix: Option<String> },
    /// For scripts: no feature is deprecated
    #[command(hide = true)]
    CheckIfAnyDeprecatedFeaturesAreUsed,
}

//! Commands about one node: stopping and starting, resource limits, and reports.

use clap::Subcommand;

#[derive(Debug, Subcommand)]
#[command(rename_all = "snake_case")]
pub(crate) enum Node {
    /// Stops the node's process and waits for it to exit
    Stop {
        /// Accepted for scripts: the node reports its own process id
        #[arg(value_name = "PIDFILE")]
        pid_file: Option<String>,
        /// Succeeds even if the node is not running
        #[arg(long)]
        idempotent: bool,
    },
    /// Stops the node's process and waits for it to exit
    Shutdown {
        /// Accepted for scripts: this is the default
        #[arg(long)]
        wait: bool,
        /// Does not wait for the process to exit
        #[arg(long = "no-wait", conflicts_with = "wait")]
        no_wait: bool,
    },
    /// Stops the node but keeps its process running, for reset, join_cluster or start_app
    StopApp,
    /// Starts a node that stop_app has stopped, and waits until it serves clients
    StartApp,
    /// Removes a stopped node from its cluster and deletes its data
    Reset,
    /// Like reset, even if the cluster cannot be reached
    ForceReset,
    /// Accepted for scripts: a node waits for a majority of its cluster, not for the node that ended last
    ForceBoot,
    /// Shows the node's configuration, under both RabbitMQ's and Warren's option names
    Environment,
    /// Prints a full status report for troubleshooting
    Report,
    /// Sets the log level until the next restart: debug, info, warning, error, critical or none
    SetLogLevel { level: String },
    /// Names the cluster for its clients and operators
    SetClusterName { name: String },
    /// Clears a user's password, which disables password login for that user
    ClearPassword { user: String },
    /// Sets the memory use above which publishers are blocked, until the next restart
    #[command(allow_negative_numbers = true)]
    SetVmMemoryHighWatermark {
        /// A fraction of the machine's memory, such as 0.6; or: absolute SIZE
        #[arg(required = true, num_args = 1..=2, value_names = ["FRACTION | absolute", "SIZE"])]
        watermark: Vec<String>,
    },
    /// Sets the free disk space below which publishers are blocked, until the next restart
    #[command(allow_negative_numbers = true)]
    SetDiskFreeLimit {
        /// A size such as 2GB; or: mem_relative FRACTION, relative to the machine's memory
        #[arg(required = true, num_args = 1..=2, value_names = ["SIZE | mem_relative", "FRACTION"])]
        limit: Vec<String>,
    },
    /// Stops accepting client connections; existing ones stay open
    SuspendListeners,
    /// Resumes accepting client connections
    ResumeListeners,
    /// Copies what the node's clients publish and get in the virtual host to its exchange amq.rabbitmq.trace
    TraceOn,
    /// Stops tracing in the virtual host
    TraceOff,
    /// Queues whose leader does not answer [default columns: name]
    ListUnresponsiveQueues {
        /// Only queues on the target node
        #[arg(long)]
        local: bool,
        /// How long to wait for an answer, in milliseconds
        #[arg(long = "queue-timeout", default_value_t = 15_000)]
        queue_timeout: u64,
        columns: Vec<String>,
    },
}

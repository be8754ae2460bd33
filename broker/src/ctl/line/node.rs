//! Commands about one node: stopping and starting, resource limits, and reports.

use clap::Subcommand;

#[derive(Debug, Subcommand)]
#[command(rename_all = "snake_case")]
pub(in crate::ctl) enum Node {
    /// Ends the node's process, and waits until it has ended
    Stop {
        /// Accepted for scripts: the node says itself which process it is
        #[arg(value_name = "PIDFILE")]
        pid_file: Option<String>,
        /// A node that does not run is as good
        #[arg(long)]
        idempotent: bool,
    },
    /// Ends the node's process, and waits until it has ended
    Shutdown {
        /// Accepted for scripts: this is the default
        #[arg(long)]
        wait: bool,
        /// Does not wait until it has ended
        #[arg(long = "no-wait", conflicts_with = "wait")]
        no_wait: bool,
    },
    /// Stops the node and leaves its process, which can reset it, have it join a cluster, and start it again
    StopApp,
    /// Starts a node that stop_app has stopped, and waits until it serves clients
    StartApp,
    /// Has a stopped node leave its cluster and forget everything
    Reset,
    /// The same, also if its cluster cannot be told
    ForceReset,
    /// Accepted for scripts: a node waits for a majority of its cluster, not for the node that ended last
    ForceBoot,
    /// What the node was configured with, under RabbitMQ's names and its own
    Environment,
    /// All that this tool can list, for those who are to help
    Report,
    /// Has the node log less or more, until its next start: debug, info, warning, error, critical or none
    SetLogLevel { level: String },
    /// Names the cluster for its clients and operators
    SetClusterName { name: String },
    /// Takes a user's password: nobody can log in with one any more
    ClearPassword { user: String },
    /// Sets how much memory the node may use before publishers are held back, until its next start
    #[command(allow_negative_numbers = true)]
    SetVmMemoryHighWatermark {
        /// A part of the machine's memory as 0.6; or: absolute SIZE
        #[arg(required = true, num_args = 1..=2, value_names = ["FRACTION | absolute", "SIZE"])]
        watermark: Vec<String>,
    },
    /// Sets how much of the disk must stay free or publishers are held back, until the node's next start
    #[command(allow_negative_numbers = true)]
    SetDiskFreeLimit {
        /// A size as 2GB; or: mem_relative FRACTION, of the machine's memory
        #[arg(required = true, num_args = 1..=2, value_names = ["SIZE | mem_relative", "FRACTION"])]
        limit: Vec<String>,
    },
    /// Has the node take no new client connections; those that there are go on
    SuspendListeners,
    /// Has the node take client connections again
    ResumeListeners,
    /// Copies what the node's clients publish and get in the virtual host to its exchange amq.rabbitmq.trace
    TraceOn,
    /// Ends what trace_on began
    TraceOff,
    /// Queues whose leader does not answer [default columns: name]
    ListUnresponsiveQueues {
        /// Only those of the node that is asked
        #[arg(long)]
        local: bool,
        /// Milliseconds in which they are to answer
        #[arg(long = "queue-timeout", default_value_t = 15_000)]
        queue_timeout: u64,
        columns: Vec<String>,
    },
}

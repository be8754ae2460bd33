//! Commands about the cluster's nodes and the queues' replicas and leaders.

use clap::{Subcommand, ValueEnum};

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
#[value(rename_all = "snake_case")]
pub(crate) enum GrowthWord {
    All,
    Even,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
#[value(rename_all = "snake_case")]
pub(crate) enum KindWord {
    All,
    Quorum,
    Classic,
    Stream,
}

/// The values of `--membership`: whether a new replica should start as a learner or as a voter.
#[derive(Clone, Copy, Debug, ValueEnum)]
#[value(rename_all = "snake_case")]
pub(crate) enum MembershipWord {
    Promotable,
    Voter,
}

#[derive(Debug, Subcommand)]
#[command(rename_all = "snake_case")]
pub(crate) enum Membership {
    /// Adds a replica of a queue on a node
    #[command(alias = "add_replica")]
    AddMember {
        queue: String,
        member: String,
        /// No effect: a new replica becomes a voter as soon as it has caught up
        #[arg(long, default_value = "promotable")]
        membership: MembershipWord,
    },
    /// Removes a queue's replica from a node
    #[command(alias = "delete_replica")]
    DeleteMember { queue: String, member: String },
    /// Transfers a queue's leadership to its replica on the given node
    TransferLeadership { queue: String, member: String },
    /// Adds a replica of each matching queue on a node
    Grow {
        member: String,
        /// All queues, or those with an even number of replicas
        growth: GrowthWord,
        /// Only in virtual hosts whose names match
        #[arg(long = "vhost-pattern", default_value = ".*")]
        vhost_pattern: String,
        /// Only queues whose names match
        #[arg(long = "queue-pattern", default_value = ".*")]
        queue_pattern: String,
        /// No effect: a new replica becomes a voter as soon as it has caught up
        #[arg(long, default_value = "promotable")]
        membership: MembershipWord,
        /// Shows only the queues for which adding a replica failed
        #[arg(long = "errors-only")]
        errors_only: bool,
    },
    /// Adds replicas on running nodes until each matching queue has that many
    GrowToCount {
        #[arg(value_parser = clap::value_parser!(u16).range(1..))]
        count: u16,
        /// All queues, or those with an even number of replicas
        growth: GrowthWord,
        /// Only in virtual hosts whose names match
        #[arg(long = "vhost-pattern", default_value = ".*")]
        vhost_pattern: String,
        /// Only queues whose names match
        #[arg(long = "queue-pattern", default_value = ".*")]
        queue_pattern: String,
        /// No effect: a new replica becomes a voter as soon as it has caught up
        #[arg(long, default_value = "promotable")]
        membership: MembershipWord,
        /// Shows only the queues for which adding a replica failed
        #[arg(long = "errors-only")]
        errors_only: bool,
    },
    /// Removes all queue replicas from a node
    Shrink {
        member: String,
        /// Shows only the queues for which removing the replica failed
        #[arg(long = "errors-only")]
        errors_only: bool,
    },
    /// Spreads the queues' leaders evenly over the nodes
    Rebalance {
        kind: KindWord,
        /// Only in virtual hosts whose names match
        #[arg(long = "vhost-pattern", default_value = ".*")]
        vhost_pattern: String,
        /// Only queues whose names match
        #[arg(long = "queue-pattern", default_value = ".*")]
        queue_pattern: String,
    },
    /// Enters maintenance mode until revive or a restart: transfers queue leaders and stops serving clients
    Drain,
    /// Takes the node out of maintenance mode
    Revive,
    /// Joins this node to the cluster of the given node; this node's data is lost
    JoinCluster {
        /// A node of the cluster: HOST:PORT, NAME=HOST:PORT, or a name in cluster.seeds
        existing: String,
        /// Accepted for scripts: every node keeps its data on disk
        #[arg(long)]
        disc: bool,
        /// Accepted for scripts: every node keeps its data on disk
        #[arg(long, conflicts_with = "disc")]
        ram: bool,
    },
    /// Removes a stopped node from the cluster, for good
    ForgetClusterNode {
        #[arg(value_name = "NODE")]
        member: String,
        /// Accepted for scripts
        #[arg(long)]
        offline: bool,
    },
    /// Forced recovery after permanent quorum loss: shrinks the cluster to this stopped node and at most one other
    RecoverLostMajority {
        /// The one or two surviving nodes; run the command on each of them while it is stopped
        #[arg(long, value_delimiter = ',', required = true, value_name = "NODE,NODE")]
        survivors: Vec<String>,
        /// Performs the recovery; without this flag, the command only reports what may be lost
        #[arg(long = "accept-loss")]
        accept_loss: bool,
    },
    /// Recovers a queue that has lost its quorum by shrinking it to the replica on this node
    ForceShrinkMemberToCurrentMember { queue: String },
    /// Starts the replicas of a crashed queue again
    ResumeQueue {
        queue: String,
        /// Leave out this entry of the queue's log, with everything in it. list_queues shows it as part of crash_reason
        #[arg(long = "skip-entry", value_name = "ENTRY")]
        skipped_entry: Option<u64>,
    },
    /// Whether a queue would lose its quorum without this node
    CheckIfNodeIsQuorumCritical,
    /// Waits until no queue would lose its quorum without this node
    AwaitOnlineQuorumPlusOne,
}

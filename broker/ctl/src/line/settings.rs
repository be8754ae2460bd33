//! Commands that set, clear and list policies, limits, permissions for topics, parameters and definitions, and that
//! close connections.

use clap::{Args, Subcommand, ValueEnum};

/// File formats of definitions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum FormatWord {
    Json,
    /// For scripts that import their own exports: the file is still JSON.
    Erlang,
}

#[derive(Debug, Args)]
pub(crate) struct PolicyLine {
    pub(crate) name: String,
    /// A regular expression that is looked for in names
    pub(crate) pattern: String,
    /// The policy's settings, as a JSON object
    pub(crate) definition: String,
    /// The matching policy with the highest priority applies
    #[arg(long, default_value_t = 0, allow_negative_numbers = true)]
    pub(crate) priority: i64,
    /// all, queues, classic_queues, quorum_queues, streams or exchanges
    #[arg(long = "apply-to", default_value = "all")]
    pub(crate) apply_to: String,
}

#[derive(Debug, Subcommand)]
#[command(rename_all = "snake_case")]
pub(crate) enum Setting {
    /// Sets a policy: settings for all queues and exchanges of the virtual host whose names match
    SetPolicy(PolicyLine),
    /// Removes a policy
    ClearPolicy { name: String },
    /// Policies of the virtual host
    ListPolicies,
    /// Sets an operator policy, which applies on top of regular policies and wins where it is stricter
    SetOperatorPolicy(PolicyLine),
    /// Removes an operator policy
    ClearOperatorPolicy { name: String },
    /// Operator policies of the virtual host
    ListOperatorPolicies,
    /// Replaces the limits of the virtual host: max-connections, max-queues
    SetVhostLimits {
        /// The limits, as a JSON object; a number below 0 is no limit
        definition: String,
    },
    /// Removes all limits of the virtual host
    ClearVhostLimits,
    /// Limits of the virtual host
    ListVhostLimits {
        /// Lists the limits of all virtual hosts
        #[arg(long)]
        global: bool,
    },
    /// Adds to the limits of a user: max-connections, max-channels
    SetUserLimits {
        user: String,
        /// The limits, as a JSON object; a number below 0 is no limit
        definition: String,
    },
    /// Removes a limit of a user, or all
    ClearUserLimits { user: String, limit: String },
    /// Limits of a user, or of all
    ListUserLimits {
        /// The user whose limits are listed [default: guest]
        #[arg(long)]
        user: Option<String>,
        /// Lists the limits of all users
        #[arg(long)]
        global: bool,
    },
    /// Sets with which routing keys a user may publish to a topic exchange, and bind to it
    SetTopicPermissions { user: String, exchange: String, write: String, read: String },
    /// Clears a user's topic permissions, for one exchange or for all
    ClearTopicPermissions { user: String, exchange: Option<String> },
    /// Permissions for topics in the virtual host
    ListTopicPermissions,
    /// A user's permissions for topics, in all virtual hosts
    ListUserTopicPermissions { user: String },
    /// Replaces the tags of a virtual host
    SetVhostTags {
        #[arg(value_name = "VHOST")]
        vhost_name: String,
        tags: Vec<String>,
    },
    /// Updates a virtual host's metadata
    UpdateVhostMetadata {
        #[arg(value_name = "VHOST")]
        vhost_name: String,
        #[arg(long)]
        description: Option<String>,
        /// The virtual host's tags, separated by commas
        #[arg(long, value_delimiter = ',')]
        tags: Option<Vec<String>>,
        #[arg(long = "default-queue-type")]
        default_queue_type: Option<String>,
        #[arg(long = "protected-from-deletion")]
        protected: Option<bool>,
    },
    /// Protects a virtual host from deletion
    #[command(alias = "enable_vhost_protection_from_deletion")]
    EnableVhostDeletionProtection {
        #[arg(value_name = "VHOST")]
        vhost_name: String,
    },
    /// Removes a virtual host's deletion protection
    #[command(alias = "disable_vhost_protection_from_deletion")]
    DisableVhostDeletionProtection {
        #[arg(value_name = "VHOST")]
        vhost_name: String,
    },
    /// Sets a runtime parameter in the virtual host
    SetParameter {
        component: String,
        name: String,
        /// The parameter's value, as JSON
        value: String,
    },
    /// Clears a runtime parameter
    ClearParameter { component: String, name: String },
    /// Runtime parameters of the virtual host
    ListParameters,
    /// Sets a global runtime parameter
    SetGlobalParameter {
        name: String,
        /// The parameter's value, as JSON
        value: String,
    },
    /// Clears a global runtime parameter
    ClearGlobalParameter { name: String },
    /// Global runtime parameters
    ListGlobalParameters,
    /// Closes a connection, by its pid or name in list_connections
    CloseConnection { pid: String, reason: String },
    /// Closes the connections of the virtual host, or all
    CloseAllConnections {
        /// Closes the connections of all virtual hosts
        #[arg(long)]
        global: bool,
        /// Closes at most this many, and only on the called node
        #[arg(long)]
        limit: Option<u64>,
        /// No effect: the connections are closed at once
        #[arg(long = "per-connection-delay")]
        per_connection_delay: Option<u64>,
        reason: String,
    },
    /// Closes the connections of a user
    CloseAllUserConnections { user: String, reason: String },
    /// Writes users, vhosts, permissions, policies, queues, exchanges and bindings to a file, or to standard output
    ExportDefinitions {
        /// The file to write, or - for standard output
        file: Option<String>,
        /// Exports only the virtual host
        #[arg(long = "only-vhost")]
        only_vhost: bool,
        /// No effect: the file is always JSON
        #[arg(long, default_value = "json", ignore_case = true)]
        format: FormatWord,
    },
    /// Imports definitions from a file or from standard input
    ImportDefinitions {
        /// The file to read, or - for standard input
        file: Option<String>,
        /// No effect: the file is always JSON
        #[arg(long, default_value = "json", ignore_case = true)]
        format: FormatWord,
        /// No effect: an import changes only what differs
        #[arg(long = "skip-if-unchanged")]
        skip_if_unchanged: bool,
    },
}

//! Commands for troubleshooting, and RabbitMQ's commands that Warren refuses with an explanation.

use clap::{Args, Subcommand};

#[derive(Debug, Subcommand)]
#[command(rename_all = "snake_case")]
pub(crate) enum Troubleshooting {
    /// Shows the node's RABBITMQ_ and WARREN_ environment variables, without secrets
    OsEnv,
    /// Resolves a host name on the node
    ResolveHostname {
        hostname: String,
        #[arg(short, long = "address-family", default_value = "IPv4", value_parser = ["IPv4", "IPv6"], ignore_case = true)]
        address_family: String,
        /// Resolves the name on this machine, without calling a node
        #[arg(long)]
        offline: bool,
    },
    /// Prints new lines of the node's log as they appear
    LogTailStream {
        /// Stops after this time
        #[arg(short, long, value_name = "SECONDS")]
        duration: Option<u64>,
    },
    /// Shows the numbers of login attempts on the node
    ListNodeAuthAttemptStats {
        /// Groups the attempts by remote address and user
        #[arg(long = "by-source")]
        by_source: bool,
    },
    /// Resets the numbers of login attempts on the node
    ResetNodeAuthAttemptMetrics,
    /// Lists the policies that match a queue or exchange; only the first one applies
    ListPoliciesThatMatch {
        name: String,
        #[arg(long = "object-type", default_value = "queue", value_parser = ["queue", "exchange"])]
        object_type: String,
    },
    /// Shows the size distribution of published messages
    MessageSizeStats,
    #[command(hide = true)]
    CommandLineArguments(AnyArguments),
    #[command(hide = true)]
    ConsumeEventStream(AnyArguments),
    #[command(hide = true)]
    DeactivateFreeDiskSpaceMonitoring(AnyArguments),
    #[command(hide = true, aliases = ["decode", "decrypt_conf_value", "encrypt_conf_value", "list_ciphers", "list_hashes"])]
    Encode(AnyArguments),
    #[command(hide = true)]
    ErlangCookieSources(AnyArguments),
    #[command(hide = true)]
    ForceStandaloneKhepriBoot(AnyArguments),
    #[command(hide = true)]
    ListNetworkInterfaces(AnyArguments),
    #[command(hide = true)]
    Observer(AnyArguments),
    #[command(hide = true)]
    RemoteShell(AnyArguments),
    #[command(hide = true)]
    ResolverInfo(AnyArguments),
    #[command(hide = true)]
    SetChannelInterceptorPriorities(AnyArguments),
}

#[derive(Debug, Args)]
pub(crate) struct AnyArguments {
    #[arg(allow_hyphen_values = true)]
    words: Vec<String>,
}

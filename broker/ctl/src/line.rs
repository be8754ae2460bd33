//! The command line itself: commands, arguments and options, as rabbitmqctl has them.

use std::ffi::OsString;

use clap::{ArgAction, Args, CommandFactory as _, Parser, Subcommand, ValueEnum};

mod actions;
mod backup;
mod bridges;
mod checks;
mod inspect;
mod members;
mod node;
mod plugins;
mod settings;
mod troubleshooting;

pub(super) use self::actions::{BindingLine, ClientAction, ReplayLine, Subject};
pub(super) use self::backup::Backup;
pub(super) use self::bridges::Bridge;
pub(super) use self::checks::{ByteUnit, Diagnostic, Query, SuiteFormat};
pub(super) use self::inspect::Inspection;
pub(super) use self::members::{GrowthWord, KindWord, Membership, MembershipWord};
pub(super) use self::node::Node;
pub(super) use self::plugins::Plugins;
pub(super) use self::settings::{PolicyLine, Setting};
pub(super) use self::troubleshooting::Troubleshooting;

#[derive(Debug, Parser)]
#[command(
    name = "warrenctl",
    version = warren_core::RABBITMQ_VERSION,
    about = "Looks into and changes a running Warren cluster",
    args_override_self = true,
    disable_help_flag = true
)]
#[command(
    after_help = "The node is found by --node, else WARREN_NODE, else RABBITMQ_NODENAME, else cluster.listen of the \
    configuration; the cluster's name and secret come from the configuration (--config, else WARREN_CONFIG, else \
    /etc/warren/warren.toml)."
)]
pub(super) struct Line {
    #[command(flatten)]
    pub(super) common: Common,
    #[command(subcommand)]
    pub(super) command: Command,
}

impl Line {
    /// Parses the command line. `args` starts with the program's name. A command's options may precede its name, as in
    /// `rabbitmq-plugins --offline enable rabbitmq_mqtt`.
    pub(super) fn read(args: impl IntoIterator<Item = OsString>) -> Result<Self, clap::Error> {
        let mut args: Vec<OsString> = args.into_iter().collect();
        if let Some(at) = command_at(&args) {
            args[1..=at].rotate_right(1);
        }
        Self::try_parse_from(args)
    }
}

/// The names of the commands that begin with `prefix`.
pub(super) fn commands_with(prefix: &str) -> Vec<String> {
    let line = Line::command();
    let commands = line.get_subcommands().filter(|command| !command.is_hide_set());
    let mut names: Vec<String> = commands.map(|command| command.get_name().to_owned()).collect();
    names.retain(|name| name.starts_with(prefix));
    names.sort();
    names
}

/// The index of the command's name in `args`; `None` if it is missing or unknown.
fn command_at(args: &[OsString]) -> Option<usize> {
    let line = Line::command();
    // Whether the word is a global option that takes the next word as its value. `None` for a command's own option,
    // which may or may not take a value.
    let takes_value = |word: &str| {
        let is_it = |arg: &&clap::Arg| {
            let long = arg.get_long().is_some_and(|long| word.strip_prefix("--") == Some(long));
            long || arg.get_short().is_some_and(|short| word == format!("-{short}"))
        };
        let known = line.get_arguments().find(is_it);
        known.map(|arg| arg.get_action().takes_values())
    };
    let mut before = Some(false);
    for (at, word) in args.iter().enumerate().skip(1) {
        let word = word.to_str()?;
        if word.starts_with('-') {
            before = if word.contains('=') { Some(false) } else { takes_value(word) };
            continue;
        }
        match before {
            Some(true) => {}
            _ if line.find_subcommand(word).is_some() => return Some(at),
            Some(false) => return None,
            None => {}
        }
        before = Some(false);
    }
    None
}

#[derive(Debug, Args)]
pub(super) struct Common {
    /// The node to ask: its name, rabbit@HOST, or the HOST:PORT of its cluster listener
    #[arg(short, long, global = true, value_name = "NODE")]
    pub(super) node: Option<String>,
    /// The configuration file of a node, for the cluster's name, secret and addresses
    #[arg(short, long, global = true, value_name = "FILE")]
    pub(super) config: Option<String>,
    /// The virtual host, for commands that are about one [default: /]
    #[arg(short = 'p', long, global = true, value_name = "VHOST")]
    pub(super) vhost: Option<String>,
    /// No banner
    #[arg(short, long, global = true)]
    pub(super) quiet: bool,
    /// No banner, no headings
    #[arg(short, long, global = true)]
    pub(super) silent: bool,
    /// How rows are written [default: table]
    #[arg(long, global = true, value_name = "FORMAT", ignore_case = true)]
    pub(super) formatter: Option<Formatter>,
    /// No headings
    #[arg(long, global = true)]
    pub(super) no_table_headers: bool,
    /// Seconds to wait for the answer
    #[arg(short, long, global = true, value_name = "SECONDS", value_parser = clap::value_parser!(u64).range(0..=31_536_000))]
    pub(super) timeout: Option<u64>,
    /// Prints what would be done, without doing it
    #[arg(long, global = true)]
    pub(super) dry_run: bool,
    /// The cookie from which the cluster's secret is derived, if RabbitMQ's configuration is read
    #[arg(long, global = true, value_name = "COOKIE")]
    pub(super) erlang_cookie: Option<String>,
    /// Displays help
    #[arg(short, short_alias = '?', long, global = true, action = ArgAction::Help)]
    help: Option<bool>,
    #[command(flatten)]
    ignored: Ignored,
}

/// Options of rabbitmqctl that have no effect.
#[derive(Debug, Args)]
struct Ignored {
    #[arg(short, long, global = true, hide = true)]
    longnames: bool,
    #[arg(long, global = true, hide = true)]
    print_stacktrace: bool,
    #[arg(long, global = true, hide = true)]
    table_headers: bool,
    #[arg(long, global = true, hide = true)]
    script_name: Option<String>,
    #[arg(long, global = true, hide = true)]
    rabbitmq_home: Option<String>,
    #[arg(long, global = true, hide = true)]
    mnesia_dir: Option<String>,
    #[arg(long, global = true, hide = true)]
    plugins_dir: Option<String>,
    #[arg(long, global = true, hide = true)]
    aliases_file: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
#[value(rename_all = "snake_case")]
pub(super) enum Formatter {
    Table,
    PrettyTable,
    Json,
    Csv,
    Erlang,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum Unit {
    Days,
    Weeks,
    Months,
    Years,
}

impl Unit {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Days => "days",
            Self::Weeks => "weeks",
            Self::Months => "months",
            Self::Years => "years",
        }
    }

    /// The unit's length in seconds; a month has 30 days, a year 365.
    pub(super) fn seconds(self) -> i64 {
        let days = match self {
            Self::Days => 1,
            Self::Weeks => 7,
            Self::Months => 30,
            Self::Years => 365,
        };
        days * 86_400
    }
}

#[derive(Debug, Subcommand)]
#[command(rename_all = "snake_case")]
pub(super) enum Command {
    /// Whether the node answers
    Ping,
    /// Shows the node's status
    Status {
        #[arg(long, default_value = "gb", ignore_case = true)]
        unit: ByteUnit,
    },
    /// Shows the version of RabbitMQ that this tool is compatible with
    Version,
    /// Waits until the node serves clients
    AwaitStartup,
    /// Waits until the node serves clients. The process is ignored: the node itself is asked
    Wait {
        /// Accepted for scripts: the pid file is not read
        #[arg(value_name = "PIDFILE")]
        pid_file: Option<String>,
        /// Accepted for scripts: the process id is ignored
        #[arg(short = 'P', long, required_unless_present = "pid_file")]
        pid: Option<u32>,
    },
    /// Waits until that many nodes of the cluster run
    AwaitOnlineNodes { count: usize },
    /// The cluster's nodes, and which run
    ClusterStatus,
    /// Whether a certificate of the node expires soon: exit status 69 if so
    CheckCertificateExpiration {
        /// How far ahead to look for an expiry, in the unit given by --unit
        #[arg(long, value_name = "N", default_value_t = 4)]
        within: u32,
        #[arg(long, default_value = "weeks", ignore_case = true)]
        unit: Unit,
    },
    /// Feature flags and their state [default columns: name state]
    ListFeatureFlags { columns: Vec<String> },
    /// Checks that a feature flag is enabled, and exits with 75 if not. The cluster enables flags automatically
    EnableFeatureFlag {
        /// A feature flag, or all
        #[arg(value_name = "FLAG")]
        name: String,
        /// Accepted for scripts: no flag is experimental
        #[arg(long, alias = "opt-in")]
        experimental: bool,
    },
    /// A durable queue's replicas
    QuorumStatus { queue: String },
    /// A stream's replicas: offsets are positions in the log
    StreamStatus {
        queue: String,
        /// Shows the stored offsets of the stream's readers instead; clients of AMQP 0-9-1 store none
        #[arg(long)]
        tracking: bool,
    },
    /// Queues [default columns: name messages]
    ListQueues {
        /// Only queues that have a leader
        #[arg(long)]
        online: bool,
        /// Only queues that have no leader
        #[arg(long)]
        offline: bool,
        /// Only queues whose leader is on the target node
        #[arg(long)]
        local: bool,
        columns: Vec<String>,
    },
    /// Exchanges [default columns: name type]
    ListExchanges { columns: Vec<String> },
    /// Bindings [default columns: all]
    ListBindings { columns: Vec<String> },
    /// Client connections of all nodes [default columns: user peer_host peer_port state]
    ListConnections { columns: Vec<String> },
    /// Channels of all nodes [default columns: pid user consumer_count messages_unacknowledged]
    ListChannels { columns: Vec<String> },
    /// Consumers [default columns: all but activity_status]
    ListConsumers { columns: Vec<String> },
    /// Users and their tags
    ListUsers,
    /// Virtual hosts [default columns: name]
    ListVhosts { columns: Vec<String> },
    /// Who may do what in the virtual host
    ListPermissions,
    /// What a user may do, in all virtual hosts
    ListUserPermissions { user: String },
    /// Adds a user; the password is read from standard input if it is left out
    AddUser {
        user: String,
        password: Option<String>,
        /// The password is a salted hash in base64, as hash_password makes them
        #[arg(long = "pre-hashed-password")]
        pre_hashed_password: bool,
    },
    /// Changes a password, read from standard input if it is left out
    ChangePassword {
        user: String,
        password: Option<String>,
        /// The password is a salted hash in base64, as hash_password makes them
        #[arg(long = "pre-hashed-password")]
        pre_hashed_password: bool,
    },
    /// Hashes a password, read from standard input if it is left out
    HashPassword { password: Option<String> },
    /// Whether a user has this password, read from standard input if it is left out
    AuthenticateUser { user: String, password: Option<String> },
    /// Removes a user
    DeleteUser { user: String },
    /// Replaces a user's tags
    SetUserTags { user: String, tags: Vec<String> },
    /// Sets what a user may configure, write and read in the virtual host: regular expressions over names
    #[command(allow_negative_numbers = true)]
    SetPermissions { user: String, configure: String, write: String, read: String },
    /// Sets what a user may configure, write and read in all existing virtual hosts
    #[command(allow_negative_numbers = true)]
    SetPermissionsGlobally { user: String, configure: String, write: String, read: String },
    /// Clears a user's permissions in the virtual host
    ClearPermissions { user: String },
    /// Adds a virtual host
    AddVhost {
        #[arg(value_name = "VHOST")]
        vhost_name: String,
        #[arg(long, default_value = "")]
        description: String,
        /// The virtual host's tags, separated by commas
        #[arg(long, value_delimiter = ',')]
        tags: Vec<String>,
        #[arg(long = "default-queue-type", default_value = "")]
        default_queue_type: String,
    },
    /// Removes a virtual host and everything in it
    DeleteVhost {
        #[arg(value_name = "VHOST")]
        vhost_name: String,
    },
    /// Shows a ready message of a queue, which stays where it is
    Peek {
        queue: String,
        /// The message's position in the queue, counted from 1
        #[arg(value_parser = clap::value_parser!(u32).range(1..))]
        position: u32,
    },
    /// Removes a queue's ready messages
    PurgeQueue { queue: String },
    /// Removes a queue
    DeleteQueue {
        queue: String,
        /// Deletes the queue only if it has no ready messages
        #[arg(short = 'e', long = "if-empty")]
        if_empty: bool,
        /// Deletes the queue only if it has no consumers
        #[arg(short = 'u', long = "if-unused")]
        if_unused: bool,
        /// Accepted for scripts: no queue is protected from deletion
        #[arg(long)]
        force: bool,
    },
    /// For scripts: evaluates the few Erlang expressions that they often ask, and fails on all others
    #[command(hide = true)]
    Eval { code: Vec<String> },
    /// Fails: Warren cannot evaluate Erlang or Elixir code
    #[command(hide = true)]
    EvalFile { file: Vec<String> },
    /// Fails: Warren cannot evaluate Erlang or Elixir code
    #[command(hide = true)]
    Exec { code: Vec<String> },
    #[command(flatten)]
    Diagnostic(Diagnostic),
    #[command(flatten)]
    Query(Query),
    #[command(flatten)]
    Plugins(Plugins),
    #[command(flatten)]
    Inspection(Inspection),
    #[command(flatten)]
    ClientAction(ClientAction),
    #[command(flatten)]
    Backup(Backup),
    /// Moves all virtual hosts, or with -p one, in from a running RabbitMQ
    #[command(subcommand)]
    Migrate(crate::migration::Migrate),
    #[command(flatten)]
    Membership(Membership),
    #[command(flatten)]
    Node(Node),
    #[command(flatten)]
    Setting(Setting),
    #[command(flatten)]
    Bridge(Bridge),
    #[command(flatten)]
    Troubleshooting(Troubleshooting),
}

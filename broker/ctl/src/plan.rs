//! Maps each command to a request and an output format.

use warren_admin_api::{
    BindingRow, ChannelRow, CheckCall, ConnectionRow, ConsumerRow, ExchangeRow, FeatureFlag, PermissionRow, QueueRow,
    ReplicaRow, Request, Row, UserRow, VhostRow, Which, status,
};
use warren_config::Secret;

use super::expressions::{self, Expression};
use super::line::{ByteUnit, Command, Diagnostic, Plugins};
use super::{BackupFile, Exit};

mod actions;
mod backup;
mod bridges;
mod checks;
mod inspect;
mod members;
mod node;
mod settings;
mod troubleshooting;

#[derive(Debug)]
pub(super) struct Plan {
    pub(super) request: Request,
    pub(super) banner: Option<String>,
    pub(super) show: Show,
    /// Whether to retry while the node is unreachable or not ready.
    pub(super) waits: bool,
    /// The default for `--timeout`.
    pub(super) timeout_s: u64,
    /// The password is missing on the command line and has to be read from standard input.
    pub(super) asks_password: bool,
    /// A document is to be read first: from a file, or from standard input if none is named.
    pub(super) reads: Option<Option<String>>,
    /// For `join_cluster`: a node of the cluster to join.
    pub(super) joins: Option<String>,
    /// For a forced recovery of the stopped local node: the survivors, and whether `--accept-loss` was given.
    pub(super) recovers: Option<(Vec<String>, bool)>,
}

#[derive(Debug)]
pub(super) enum Show {
    Rows {
        columns: Columns,
    },
    /// Prints an empty listing, without calling a node.
    Empty(Columns),
    /// The deprecated features, from the node's environment.
    Deprecated(Columns),
    Status(ByteUnit),
    ClusterStatus,
    /// Prints an empty listing for the stored offsets of a stream's readers, since none are stored.
    Tracking(Columns),
    /// A message's properties, one per row.
    Message,
    /// The output of a command without a result: a hint for interactive use, or an empty string.
    Done(String),
    /// The command's result, printed even with `-q`. `{node}` stands for the node's name.
    Result(String),
    /// Prints the named field of the answer's only row.
    Field(&'static str),
    /// Each row is a line of text.
    Lines,
    /// New lines of the node's log, for this many seconds.
    LogStream(u64),
    /// Prints the node's environment variables.
    Variables,
    /// A host's addresses. With `offline`, the tool resolves the name itself.
    Addresses {
        hostname: String,
        family: String,
        offline: bool,
    },
    /// A health check on the node's status.
    Diagnostic(Diagnostic),
    Plugins(Plugins),
    Deleted,
    /// The number of closed connections.
    Closed,
    /// Joins the rows into one document, and writes it to `file` or standard output.
    Document {
        file: Option<String>,
    },
    /// The tool writes or reads a backup file.
    Backup(BackupFile),
    Migrations,
    /// Prints how many entries an import changed, and its notes.
    Imported,
    /// Succeeds once this many nodes are running.
    Online(usize),
    /// Fails if a certificate expires within `seconds`.
    Certificates {
        seconds: i64,
        /// The period in which no certificate may expire, as the operator wrote it on the command line.
        within: String,
    },
    /// Prints a hash of the cluster's secret, without calling a node.
    SecretHash,
    /// The output of a command that ends the node's process.
    Ended {
        /// Whether to wait for the process to exit.
        waits: bool,
        /// Whether to print a confirmation.
        says: bool,
        /// Whether an unreachable node counts as success.
        idempotent: bool,
    },
    Environment,
    Report,
    /// The value of an Erlang expression.
    Value(Expression),
    /// Text that is printed without calling a node.
    Text(String),
    /// The hash of this password. `None`: the password is read from standard input.
    Hash(Option<String>),
}

#[derive(Debug)]
pub(super) struct Columns {
    pub(super) names: Vec<String>,
    /// Whether the table is drawn with a frame if the command line names no formatter.
    pub(super) framed: bool,
}

const STREAM_COLUMNS: [&str; 9] = [
    "role",
    "node",
    "epoch",
    "offset",
    "committed_offset",
    "committed_chunk_id",
    "first_offset",
    "readers",
    "segments",
];
const TIMEOUT_S: u64 = 60;
const AWAIT_TIMEOUT_S: u64 = 300;
/// The timeout of plugin commands. It is short, so that install scripts do not hang while the node is down.
const PLUGINS_TIMEOUT_S: u64 = 10;
const NO_ERLANG: &str = "Warren cannot evaluate Erlang code. Use 'status' for the node's name, version and alarms, \
    'check_running' or 'await_startup' to see if it is up, 'environment' for its settings, and 'import_definitions' or \
    'delete_queue' for queues";

/// The plan for `command`. `named` is the virtual host from the command line, if any.
pub(super) fn plan(command: Command, named: Option<String>) -> Result<Plan, Exit> {
    let vhost = named.clone().unwrap_or_else(|| "/".to_owned());
    Ok(match command {
        Command::Setting(setting) => settings::plan(setting, named)?,
        Command::HashPassword { password } => {
            Plan { asks_password: password.is_none(), show: Show::Hash(password), ..Plan::done(Request::Ping, "") }
        }
        Command::Ping => Plan::result(Request::Ping, "Ping succeeded").with_banner("Will ping {node} ...".to_owned()),
        Command::Version => {
            Plan { show: Show::Text(format!("{}\n", warren_core::RABBITMQ_VERSION)), ..Plan::done(Request::Ping, "") }
        }
        Command::Status { unit } => Plan { show: Show::Status(unit), ..Plan::done(Request::Status, "") },
        Command::Eval { code } if expressions::is_health_check(&code.concat()) => {
            checks::check(Diagnostic::CheckLocalAlarms)
        }
        Command::Eval { code } => match expressions::find(&code.concat()) {
            Some((request, expression)) => Plan { show: Show::Value(expression), ..Plan::done(request, "") },
            None => return Err(usage(NO_ERLANG.to_owned())),
        },
        Command::EvalFile { .. } | Command::Exec { .. } => return Err(usage(NO_ERLANG.to_owned())),
        Command::Diagnostic(check) => checks::check(check),
        Command::Query(query) => checks::query(query, vhost)?,
        Command::Plugins(command) => Plan {
            banner: plugins_banner(&command),
            show: Show::Plugins(command),
            timeout_s: PLUGINS_TIMEOUT_S,
            ..Plan::done(Request::Status, "")
        },
        Command::Wait { .. } => Plan {
            waits: true,
            timeout_s: AWAIT_TIMEOUT_S,
            ..Plan::result(Request::AwaitStartup, "Applications 'rabbit_and_plugins' are running on node '{node}'")
        }
        .with_banner("Waiting for applications 'rabbit_and_plugins' to start on node '{node}'".to_owned()),
        Command::AwaitStartup => {
            Plan { waits: true, timeout_s: AWAIT_TIMEOUT_S, ..Plan::done(Request::AwaitStartup, "") }
        }
        Command::AwaitOnlineNodes { count } => Plan {
            waits: true,
            timeout_s: AWAIT_TIMEOUT_S,
            show: Show::Online(count),
            ..Plan::done(Request::ClusterStatus, "")
        }
        .with_banner(format!("Will wait for at least {count} nodes of the cluster to run ...")),
        Command::ClusterStatus => Plan { show: Show::ClusterStatus, ..Plan::done(Request::ClusterStatus, "") },
        Command::CheckCertificateExpiration { within, unit } => Plan {
            show: Show::Certificates {
                seconds: i64::from(within) * unit.seconds(),
                within: format!("{within} {}", unit.name()),
            },
            ..Plan::done(Request::ListCertificates, "")
        }
        .with_banner("Checking certificate expiration for all certificates on node {node} ...".to_owned()),
        Command::ListFeatureFlags { columns } => {
            Plan::rows::<FeatureFlag>(Request::ListFeatureFlags, columns, &["name", "state"])?
                .with_banner("Listing feature flags ...".to_owned())
        }
        Command::EnableFeatureFlag { name, experimental: _ } => {
            let banner = match name.as_str() {
                "all" => "Enabling all feature flags ...".to_owned(),
                _ => format!("Enabling feature flag \"{name}\" ..."),
            };
            Plan::done(Request::EnableFeatureFlag { name }, "").with_banner(banner)
        }
        Command::StreamStatus { queue, tracking: true } => {
            let banner = format!("Status of stream {queue} on node {{node}} ...");
            let names = ["reference", "offset"].map(str::to_owned).to_vec();
            Plan {
                show: Show::Tracking(Columns { names, framed: true }),
                ..Plan::done(Request::QuorumStatus { vhost, queue }, "")
            }
            .with_banner(banner)
        }
        Command::StreamStatus { queue, tracking: false } => {
            let banner = format!("Status of stream {queue} on node {{node}} ...");
            let names = STREAM_COLUMNS.map(str::to_owned).to_vec();
            Plan {
                show: Show::Rows { columns: Columns { names, framed: true } },
                ..Plan::done(Request::Check(CheckCall::Stream { vhost, queue }), "")
            }
            .with_banner(banner)
        }
        Command::QuorumStatus { queue } => {
            let banner = format!("Status of queue {queue} on node {{node}} ...");
            let plan = Plan::rows::<ReplicaRow>(Request::QuorumStatus { vhost, queue }, Vec::new(), &[])?;
            plan.framed().with_banner(banner)
        }
        Command::Bridge(command) => bridges::plan(command, vhost),
        Command::Inspection(command) => inspect::plan(command, vhost)?,
        Command::Migrate(command) => Plan {
            asks_password: command.lacks_password(),
            show: Show::Migrations,
            // The node limits its own waits.
            timeout_s: 2 * crate::migration::PAUSE_S_MAX,
            ..Plan::done(Request::Migrate { vhost: named, call: command.call() }, "")
        },
        Command::Backup(command) => backup::plan(command, named),
        Command::ClientAction(command) => actions::plan(command, vhost)?,
        Command::Membership(command) => members::plan(command, vhost)?,
        Command::Troubleshooting(command) => troubleshooting::plan(command, vhost)?,
        Command::Node(command) => node::plan(command, vhost)?,
        Command::ListQueues { online, offline, local, columns } => {
            let banner = format!("Listing queues for vhost {vhost} ...");
            let request = Request::ListQueues {
                vhost,
                columns: Vec::new(),
                only: match (online, offline) {
                    _ if local => Some(Which::Local),
                    (true, false) => Some(Which::Online),
                    (false, true) => Some(Which::Offline),
                    // Every queue is either online or offline, so both flags together select all.
                    (true, true) | (false, false) => None,
                },
            };
            let mut plan = Plan::rows::<QueueRow>(request, columns, &["name", "messages"])?.with_banner(banner);
            if let (Show::Rows { columns: shown }, Request::ListQueues { columns: asked, .. }) =
                (&plan.show, &mut plan.request)
            {
                asked.clone_from(&shown.names);
            }
            plan
        }
        Command::ListExchanges { columns } => {
            let banner = format!("Listing exchanges for vhost {vhost} ...");
            let request = Request::ListExchanges { vhost, columns: Vec::new() };
            let mut plan = Plan::rows::<ExchangeRow>(request, columns, &["name", "type"])?.with_banner(banner);
            if let (Show::Rows { columns: shown }, Request::ListExchanges { columns: asked, .. }) =
                (&plan.show, &mut plan.request)
            {
                asked.clone_from(&shown.names);
            }
            plan
        }
        Command::ListBindings { columns } => {
            // As in rabbitmqctl, this banner has no space before its `...`.
            let banner = format!("Listing bindings for vhost {vhost}...");
            Plan::rows::<BindingRow>(Request::ListBindings { vhost }, columns, &[])?.with_banner(banner)
        }
        Command::ListConsumers { columns } => {
            let banner = format!("Listing consumers in vhost {vhost} ...");
            let usual =
                ["queue_name", "channel_pid", "consumer_tag", "ack_required", "prefetch_count", "active", "arguments"];
            Plan::rows::<ConsumerRow>(Request::ListConsumers { vhost }, columns, &usual)?.with_banner(banner)
        }
        Command::ListConnections { columns } => {
            let usual = ["user", "peer_host", "peer_port", "state"];
            Plan::rows::<ConnectionRow>(Request::ListConnections, columns, &usual)?
                .with_banner("Listing connections ...".to_owned())
        }
        Command::ListChannels { columns } => {
            let usual = ["pid", "user", "consumer_count", "messages_unacknowledged"];
            Plan::rows::<ChannelRow>(Request::ListChannels, columns, &usual)?
                .with_banner("Listing channels ...".to_owned())
        }
        Command::ListUsers => Plan::rows::<UserRow>(Request::ListUsers, Vec::new(), &["user", "tags"])?
            .with_banner("Listing users ...".to_owned()),
        Command::ListVhosts { columns } => Plan::rows::<VhostRow>(Request::ListVhosts, columns, &["name"])?
            .with_banner("Listing vhosts ...".to_owned()),
        Command::ListPermissions => {
            let banner = format!("Listing permissions for vhost \"{vhost}\" ...");
            let usual = ["user", "configure", "write", "read"];
            Plan::rows::<PermissionRow>(Request::ListPermissions { vhost }, Vec::new(), &usual)?.with_banner(banner)
        }
        Command::ListUserPermissions { user } => {
            let banner = format!("Listing permissions for user \"{user}\" ...");
            let usual = ["vhost", "configure", "write", "read"];
            Plan::rows::<PermissionRow>(Request::ListUserPermissions { user }, Vec::new(), &usual)?.with_banner(banner)
        }
        Command::AddUser { user, password, pre_hashed_password: hashed } => {
            if user.is_empty() {
                return Err(Exit {
                    status: status::DATA,
                    text: "Error (argument validation): Bad argument: user cannot be an empty string\n".to_owned(),
                });
            }
            let banner = format!("Adding user \"{user}\" ...");
            let asks_password = password.is_none();
            let request = Request::AddUser { user, password: secret(password), hashed };
            let message = "Done. Don't forget to grant the user permissions to some virtual hosts! \
                See 'rabbitmqctl help set_permissions' to learn more.";
            Plan { asks_password, ..Plan::done(request, message) }.with_banner(banner)
        }
        Command::ChangePassword { user, password, pre_hashed_password: hashed } => {
            let banner = format!("Changing password for user \"{user}\" ...");
            let asks_password = password.is_none();
            let request = Request::ChangePassword { user, password: secret(password), hashed };
            Plan { asks_password, ..Plan::done(request, "") }.with_banner(banner)
        }
        Command::AuthenticateUser { user, password } => {
            let banner = format!("Authenticating user \"{user}\" ...");
            let asks_password = password.is_none();
            let request = Request::AuthenticateUser { user, password: secret(password) };
            Plan { asks_password, ..Plan::result(request, "Success") }.with_banner(banner)
        }
        Command::DeleteUser { user } => {
            let banner = format!("Deleting user \"{user}\" ...");
            Plan::done(Request::DeleteUser { user }, "").with_banner(banner)
        }
        Command::SetUserTags { user, tags } => {
            let banner = format!("Setting tags for user \"{user}\" to [{}] ...", tags.join(", "));
            Plan::done(Request::SetUserTags { user, tags }, "").with_banner(banner)
        }
        Command::SetPermissions { user, configure, write, read } => {
            let banner = format!("Setting permissions for user \"{user}\" in vhost \"{vhost}\" ...");
            Plan::done(Request::SetPermissions { vhost, user, configure, write, read }, "").with_banner(banner)
        }
        Command::SetPermissionsGlobally { user, configure, write, read } => {
            let banner = format!("Setting permissions for user \"{user}\" in all virtual hosts ...");
            let request = Request::SetPermissionsGlobally { user, configure, write, read };
            Plan::done(request, "").with_banner(banner)
        }
        Command::ClearPermissions { user } => {
            let banner = format!("Clearing permissions for user \"{user}\" in vhost \"{vhost}\" ...");
            Plan::done(Request::ClearPermissions { vhost, user }, "").with_banner(banner)
        }
        Command::AddVhost { vhost_name: vhost, description, tags, default_queue_type } => {
            let banner = format!("Adding vhost \"{vhost}\" ...");
            Plan::done(Request::AddVhost { vhost, description, tags, default_queue_type }, "").with_banner(banner)
        }
        Command::DeleteVhost { vhost_name: vhost } => {
            let banner = format!("Deleting vhost \"{vhost}\" ...");
            Plan::done(Request::DeleteVhost { vhost }, "").with_banner(banner)
        }
        Command::Peek { queue, position } => {
            let banner = format!("Peeking at queue {queue} at position {position} on node {{node}} ...");
            Plan { show: Show::Message, ..Plan::done(Request::Peek { vhost, queue, position }, "") }.with_banner(banner)
        }
        Command::PurgeQueue { queue } => {
            let banner = format!("Purging queue '{queue}' in vhost '{vhost}' ...");
            Plan::done(Request::PurgeQueue { vhost, queue }, "").with_banner(banner)
        }
        Command::DeleteQueue { queue, if_empty, if_unused, .. } => {
            let banner = format!("Deleting queue '{queue}' on vhost '{vhost}' ...");
            let request = Request::DeleteQueue { vhost, queue, if_unused, if_empty };
            Plan { show: Show::Deleted, ..Plan::done(request, "") }.with_banner(banner)
        }
    })
}

impl Plan {
    fn done(request: Request, message: &str) -> Self {
        let show = Show::Done(message.to_owned());
        Self {
            request,
            banner: None,
            show,
            waits: false,
            timeout_s: TIMEOUT_S,
            asks_password: false,
            reads: None,
            joins: None,
            recovers: None,
        }
    }

    /// A command that prints `text` on success, even with `-q`.
    fn result(request: Request, text: &str) -> Self {
        Self { show: Show::Result(text.to_owned()), ..Self::done(request, "") }
    }

    /// A listing with the columns `wanted`. Falls back to `usual` if `wanted` is empty, and to all columns if both are
    /// empty.
    fn rows<R: Row>(request: Request, wanted: Vec<String>, usual: &[&str]) -> Result<Self, Exit> {
        let all = R::columns();
        let wanted: Vec<String> = wanted
            .iter()
            .flat_map(|word| word.split(','))
            .map(str::trim)
            .filter(|name| !name.is_empty())
            .map(str::to_owned)
            .collect();
        let unknown: Vec<&str> = wanted.iter().filter(|name| !all.contains(name)).map(String::as_str).collect();
        if !unknown.is_empty() {
            let text = format!("Info key(s) {} are not supported; there are {}", unknown.join(","), all.join(" "));
            return Err(usage(text));
        }
        let names = if !wanted.is_empty() {
            wanted
        } else if !usual.is_empty() {
            usual.iter().map(|name| (*name).to_owned()).collect()
        } else {
            all
        };
        let columns = Columns { names, framed: false };
        Ok(Self { show: Show::Rows { columns }, ..Self::done(request, "") })
    }

    fn framed(mut self) -> Self {
        if let Show::Rows { columns } = &mut self.show {
            columns.framed = true;
        }
        self
    }

    fn with_banner(self, banner: String) -> Self {
        Self { banner: Some(banner), ..self }
    }
}

fn plugins_banner(command: &Plugins) -> Option<String> {
    match command {
        Plugins::List { pattern, .. } => Some(format!("Listing plugins with pattern \"{pattern}\" ...")),
        Plugins::IsEnabled { names, .. } => {
            let (plugins, are) = if names.len() == 1 { ("plugin", "is") } else { ("plugins", "are") };
            let names = names.join(", ");
            Some(format!("Asking node {{node}} if {plugins} {names} {are} enabled..."))
        }
        Plugins::Enable { .. } | Plugins::Disable { .. } | Plugins::Set { .. } | Plugins::Directories { .. } => None,
    }
}

fn secret(password: Option<String>) -> Secret {
    password.map_or_else(Secret::default, |text| Secret::new(&text))
}

fn usage(text: String) -> Exit {
    Exit { status: status::USAGE, text: format!("Error (argument validation): {text}\n") }
}

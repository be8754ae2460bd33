//! The command-line tool, compatible with rabbitmqctl: parses command lines and formats answers.
//!
//! The arguments, the environment and a node's rows go in, text and an exit status come out. Only finding the node looks
//! at this machine, and `broker/src/bin/warren/ctl.rs` calls it.
//! Output follows rabbitmqctl where scripts read it: a banner, a header row, tab-separated fields. `-q`
//! omits the banner, `-s` also the header. Exit statuses are those of [`status`].

use std::{
    ffi::OsString,
    io,
    path::{Path, PathBuf},
    time::Duration,
};

use clap::error::ErrorKind;
use serde_json::{Value, json};
use warren_admin_api::naming;
use warren_admin_api::{
    CertificateRow, ClusterStatusRow, ImportedRow, Listener, MemberRow, NodeCall, ProcessRow, Request, StatusRow,
    status,
};
use warren_config::{self as config, Address, Config, Secret};
use warren_core::auth::{Algorithm, PasswordHash};
use warren_core::metadata::policy::{Definition, is_without_effect};

mod checks;
mod expressions;
mod format;
mod line;
mod migration;
mod plan;
mod plugins;
mod report;
mod terms;
#[cfg(test)]
mod tests;

use format::{Style, plain_lines};
use line::{Diagnostic, Plugins};
use plan::{Plan, Show};
use plugins::EnabledPlugins;
pub use plugins::PluginChange;

/// A parsed command line: the node to call, the request, and how to format the answer.
#[derive(Debug)]
pub struct Invocation {
    /// `host:port` of the node to call, or of the node to send [`Invocation::node_lookup`] to.
    pub node: String,
    /// The node's name from the command line or environment, if the configuration has no address for it.
    lookup_name: Option<String>,
    /// The node's name for messages, as the operator gave or configured it.
    called: String,
    /// The address of the node that the command is about. For `join_cluster` this is the joining node, and
    /// [`Invocation::node`] is a member of the cluster to join.
    own: String,
    /// Whether the command line or the environment names a node.
    names_node: bool,
    /// The name of the cluster, and the secret and TLS files that authenticate calls.
    pub cluster: config::Cluster,
    /// Whether the command waits for a local node that has yet to make its cookie. It must then be parsed again.
    pub awaits_cookie: bool,
    /// How long to wait for the answer, or how long to retry if the command waits for a state.
    pub timeout: Duration,
    style: Style,
    plan: Plan,
    /// The local node's configuration, if the command works on its data while it is stopped.
    stopped: Option<Config>,
    /// The file with the explicitly enabled plugins, and its content.
    plugins_file: PathBuf,
    enabled_plugins: EnabledPlugins,
}

/// The tool's exit status and output. The text goes to standard output if the status is 0, else to standard error.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Exit {
    pub status: u8,
    pub text: String,
}

/// The file that `backup` or `restore` works on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BackupFile {
    /// `None`: standard output or standard input.
    pub path: Option<PathBuf>,
    /// Whether the file is only checked, without calling a node.
    pub verifies: bool,
}

/// The field of exported definitions that is meant for the operator.
#[derive(serde::Deserialize)]
struct ExportWarning {
    warning: String,
}

/// Why a call has failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Failure {
    /// The node answered with an error.
    Refused {
        status: u8,
        text: String,
    },
    /// The node cannot be connected to, or does not respond on the connection.
    Unreachable(String),
    TimedOut,
}

/// What to do after a call.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Next {
    Exit(Exit),
    /// Pause and retry. If the timeout expires, exit with the given status and output.
    Again(Exit),
    /// Wait until the node's process has ended, then exit.
    AwaitEnd(ProcessRow, Exit),
}

impl Invocation {
    /// Parses a command line. `args` starts with the program's name. Returns `Err` if no node needs to be called, as
    /// for help or a usage error.
    pub fn parse(
        args: impl IntoIterator<Item = OsString>,
        env: impl IntoIterator<Item = (String, String)>,
        read: impl Fn(&Path) -> io::Result<String>,
    ) -> Result<Self, Exit> {
        let line = line::Line::read(args).map_err(|error| match error.kind() {
            ErrorKind::DisplayVersion => Exit { status: 0, text: format!("{}\n", warren_core::RABBITMQ_VERSION) },
            ErrorKind::DisplayHelp => Exit { status: 0, text: error.to_string() },
            _ => Exit { status: status::USAGE, text: error.to_string() },
        })?;
        let mut env: Vec<(String, String)> = env.into_iter().collect();
        let common = line.common;
        env.extend(common.erlang_cookie.clone().map(|cookie| ("RABBITMQ_ERLANG_COOKIE".to_owned(), cookie)));
        let style = Style::of(&common);
        let plan = plan::plan(line.command, common.vhost)?;
        let ended = |text: String| Err(Exit { status: 0, text });
        match plan.show {
            Show::Text(text) => {
                let banner = plan.banner.filter(|_| style.banner).map(|banner| banner + "\n");
                return ended(banner.unwrap_or_default() + &text);
            }
            Show::Empty(columns) => return ended(style.rows(&columns, &[])),
            Show::Hash(Some(password)) => return Err(hashed(&password, style)),
            _ => {}
        }

        let named = common.node.or_else(|| variable(&env, "WARREN_NODE"));
        let named = named.or_else(|| variable(&env, "RABBITMQ_NODENAME"));
        let file = common.config.clone().or_else(|| variable(&env, config::CONFIG_VARIABLE));
        let config = Config::for_tool(common.config, env.clone(), read)
            .map_err(|error: config::Error| Exit { status: error.exit_code(), text: format!("{error}\n") })?;
        let plugins_file = plugins_file(&env, file.as_deref(), &config);
        let named = named.filter(|name| !is_local_node(name, &config));
        if matches!(plan.show, Show::SecretHash) {
            return ended(format!("{}\n", secret_hash(config.cluster.shared_secret())));
        }
        let called = named.clone().unwrap_or_else(|| config.node.name.clone());
        let names_node = named.is_some();
        let here = || local(&config.cluster.listen);
        let (own, lookup_name) = match named {
            None => (here(), None),
            Some(name) => match known_address(&name, &config) {
                Some(address) => (address, None),
                None => {
                    let there = host_address(&name, &config).filter(|_| config.rabbitmq.config_dir.is_some());
                    (there.map_or_else(here, |address| address.to_string()), Some(name))
                }
            },
        };
        let node = match &plan.joins {
            Some(existing) => existing_address(existing, &config)?,
            None => own.clone(),
        };
        let is_here = plan.joins.is_some() || plan.recovers.is_some();
        let stopped = is_here.then(|| config.clone());
        let timeout = Duration::from_secs(common.timeout.unwrap_or(plan.timeout_s));
        let has_no_cookie = config.rabbitmq.config_dir.is_some() && config.cluster.secret.is_empty();
        let invocation = Self {
            awaits_cookie: plan.waits && has_no_cookie && !config.node.data_dir.exists(),
            node,
            lookup_name,
            called,
            own,
            names_node,
            cluster: config.cluster,
            timeout,
            style,
            plan,
            stopped,
            plugins_file,
            enabled_plugins: EnabledPlugins::read(None),
        };
        if common.dry_run {
            return ended(invocation.banner().unwrap_or_default());
        }
        Ok(invocation)
    }

    /// The request that looks up the target node's address by its name. It is sent to [`Invocation::node`] before the
    /// command's own request.
    pub fn node_lookup(&self) -> Option<Request> {
        let name = self.lookup_name.clone()?;
        Some(Request::FindNode { name })
    }

    /// The address to call, from the answer to [`Invocation::node_lookup`].
    pub fn resolved_address(&self, rows: &[Value]) -> Result<String, Failure> {
        let row = rows.first().cloned().unwrap_or(Value::Null);
        match serde_json::from_value::<MemberRow>(row) {
            Ok(member) if member.address.is_empty() => Ok(self.own.clone()),
            Ok(member) => Ok(member.address),
            Err(error) => Err(Failure::Unreachable(error.to_string())),
        }
    }

    /// For plugin commands: the path of the enabled-plugins file. The caller reads the file, if it exists, and passes
    /// its content to [`Invocation::set_plugins`].
    pub fn plugins_file(&self) -> Option<&Path> {
        matches!(self.plan.show, Show::Plugins(_)).then_some(&*self.plugins_file)
    }

    /// Sets the content of [`Invocation::plugins_file`]. Returns the result if the command needs no call to a node.
    pub fn set_plugins(&mut self, text: Option<&str>) -> Option<PluginChange> {
        self.enabled_plugins = EnabledPlugins::read(text);
        let Show::Plugins(command) = &self.plan.show else {
            return None;
        };
        let file = self.plugins_file.display().to_string();
        plugins::result_without_node(command, self.style, &self.called, &file, &self.enabled_plugins)
    }

    /// For `join_cluster`: the configuration of the joining node. The node must be stopped, and its data directory is
    /// given an id before the call.
    pub fn joins(&self) -> Option<&Config> {
        self.stopped.as_ref().filter(|_| self.plan.joins.is_some())
    }

    /// The address of the node that the command is about, or of the node to send [`Invocation::node_lookup`] to.
    pub fn own_address(&self) -> &str {
        &self.own
    }

    /// Whether the command line or the environment names a node.
    pub fn names_node(&self) -> bool {
        self.names_node
    }

    /// Records that the target node's process has answered at this address. For `join_cluster`, that process then
    /// performs the join itself.
    pub fn set_node(&mut self, address: &str) {
        self.lookup_name = None;
        self.own = address.to_owned();
        let other = std::mem::replace(&mut self.node, address.to_owned());
        if self.plan.joins.take().is_some() {
            self.plan.request = Request::Node(NodeCall::Join { address: other });
            self.plan.show = Show::Done(String::new());
        }
    }

    /// Whether the node's process restarts to carry out the command. Such a request is repeated until it succeeds.
    pub fn is_order(&self) -> bool {
        let orders = |call: &NodeCall| {
            matches!(
                call,
                NodeCall::StopApp
                    | NodeCall::StartApp
                    | NodeCall::Reset { .. }
                    | NodeCall::Join { .. }
                    | NodeCall::ForceBoot
            )
        };
        self.plan.joins.is_some() || matches!(self.request(), Request::Node(call) if orders(call))
    }

    /// For a forced recovery: calls `recover` with the stopped local node's configuration and the survivors. If its
    /// last argument is false, `recover` must only report what may be lost. Returns `None` for all other commands.
    pub fn ends_offline(
        &self,
        recover: impl FnOnce(&Config, &[String], bool) -> Result<String, String>,
    ) -> Option<Exit> {
        let (config, (survivors, accept_loss)) = (self.stopped.as_ref()?, self.plan.recovers.as_ref()?);
        Some(match recover(config, survivors, *accept_loss) {
            Ok(report) if *accept_loss => Exit {
                status: 0,
                text: format!(
                    "{report}Done. Do the same on the other survivor, if there is one, and start them.\n\
                     Never start the removed nodes with the data that they have.\n"
                ),
            },
            Ok(report) => Exit {
                status: status::SOFTWARE,
                text: format!("{report}Nothing was changed. To do this, call it again with --accept-loss.\n"),
            },
            Err(error) => Exit { status: status::SOFTWARE, text: format!("Error:\n{error}\n") },
        })
    }

    /// Builds the join request, once the data directory of the node in [`Invocation::joins`] has its id.
    pub fn set_data_dir_id(&mut self, data_dir_id: u64) -> Result<(), warren_admin_api::NoAddress> {
        if let Some(config) = self.joins() {
            self.plan.request = Request::join(config, data_dir_id)?;
        }
        Ok(())
    }

    /// The request to send. A password that the command line omitted is empty until it is set.
    pub fn request(&self) -> &Request {
        &self.plan.request
    }

    /// `Some` if a document must be read first: from this file, or from standard input for `Some(None)`.
    pub fn wants_document(&self) -> Option<Option<&str>> {
        self.plan.reads.as_ref().map(Option::as_deref)
    }

    /// Sets the document that [`Invocation::wants_document`] asks for.
    pub fn set_document(&mut self, text: String) {
        if let Request::ImportDefinitions { definitions, .. } = &mut self.plan.request {
            *definitions = text;
        }
    }

    /// The file to write the exported definitions to; `None` if the output goes to standard output.
    pub fn output_file(&self) -> Option<&str> {
        match &self.plan.show {
            Show::Document { file } => file.as_deref(),
            _ => None,
        }
    }

    /// For `backup` and `restore`: their file.
    pub fn backup_file(&self) -> Option<&BackupFile> {
        match &self.plan.show {
            Show::Backup(file) => Some(file),
            _ => None,
        }
    }

    /// Whether to show a progress bar on a terminal.
    pub fn shows_progress(&self) -> bool {
        self.style.banner
    }

    /// The output of a command that has succeeded. The notes are printed even with `-q`.
    pub fn done(&self, notes: &[String], message: &str) -> String {
        let notes: String = notes.iter().map(|note| format!("Note: {}\n", plain_lines(note))).collect();
        let text = self.style.done(&self.called, &format!("{notes}{message}"));
        if text.is_empty() { notes } else { text }
    }

    /// Whether a password must be read from standard input first.
    pub fn wants_password(&self) -> bool {
        self.plan.asks_password
    }

    /// Sets the password from a line of standard input, including its line ending. An empty `text` means that standard
    /// input was closed. Returns `Err` if the command ends without calling a node.
    pub fn set_password(&mut self, text: &str) -> Result<(), Exit> {
        if text.is_empty() {
            // Refuse a missing password, typically an unset variable in a script: an empty one would lock the user out.
            return Err(Exit {
                status: match self.plan.request {
                    Request::AddUser { .. } => status::DATA,
                    _ => status::SOFTWARE,
                },
                text: "Error:\nPassword is not provided via argument or stdin\n".to_owned(),
            });
        }
        if matches!(self.plan.show, Show::Hash(None)) {
            return Err(hashed(text.trim_end_matches(['\r', '\n']), self.style));
        }
        if let Request::AddUser { password, .. }
        | Request::ChangePassword { password, .. }
        | Request::Migrate { call: warren_admin_api::MigrateCall::Start { password, .. }, .. }
        | Request::AuthenticateUser { password, .. } = &mut self.plan.request
        {
            *password = Secret::new(text.trim_end_matches(['\r', '\n']));
        }
        Ok(())
    }

    /// Whether the command waits for a state, and calls the node until it is reached.
    pub fn waits(&self) -> bool {
        self.plan.waits
    }

    /// For `log_tail_stream`: how long to follow the log.
    pub fn follows_log(&self) -> Option<Duration> {
        match self.plan.show {
            Show::LogStream(seconds) => Some(Duration::from_secs(seconds)),
            _ => None,
        }
    }

    /// Whether the tool resolves the host name itself, without calling a node (`resolve_hostname --offline`).
    pub fn resolves_offline(&self) -> bool {
        matches!(self.plan.show, Show::Addresses { offline: true, .. })
    }

    /// The banner to print before the answer.
    pub fn banner(&self) -> Option<String> {
        let banner = plain_lines(self.plan.banner.as_ref().filter(|_| self.style.banner)?);
        let banner = banner.replace("{node}", &self.called);
        let seconds = self.timeout.as_secs();
        Some(match self.plan.request {
            Request::ListQueues { .. } => format!("Timeout: {seconds}.0 seconds ...\n{banner}\n"),
            _ => format!("{banner}\n"),
        })
    }

    /// What to write to standard error after the node has answered with `rows`, also with `-q`: what was accepted but has
    /// no effect.
    pub fn warning(&self, rows: &[Value]) -> Option<String> {
        let text = match (&self.plan.request, &self.plan.show) {
            (Request::SetPolicy { definition, .. }, _) => {
                let definition: Definition = serde_json::from_str(definition).ok()?;
                let idle = definition.keys().map(String::as_str).filter(|key| is_without_effect(key));
                let idle = Some(idle.collect::<Vec<_>>().join(", ")).filter(|idle| !idle.is_empty())?;
                format!("the policy is kept, but these of its keys have no effect: {idle}")
            }
            (_, Show::Document { .. }) => {
                let text: String = rows.iter().filter_map(Value::as_str).collect();
                warren_admin_api::json::read::<ExportWarning>(&text).ok()?.warning
            }
            (
                _,
                Show::Diagnostic(Diagnostic::RotateLogs | Diagnostic::ForceGc { .. } | Diagnostic::SyncQueue { .. }),
            ) => "this command has no effect: what it is for is absent or automatic in Warren".to_owned(),
            _ => return None,
        };
        Some(format!("warning: {}\n", plain_lines(&text)))
    }

    /// Decides from a call's outcome what to do next.
    pub fn judge(&self, outcome: Result<Vec<Value>, Failure>) -> Next {
        match outcome {
            Ok(rows) => self.show(&rows),
            Err(Failure::Unreachable(_)) if matches!(self.plan.show, Show::Ended { idempotent: true, .. }) => {
                Next::Exit(Exit { status: 0, text: format!("Node {} is no longer running\n", self.called) })
            }
            Err(_) if let Show::Plugins(command @ Plugins::List { .. }) = &self.plan.show => {
                Next::Exit(plugins::result_from_node(command, self.style, &self.called, &self.enabled_plugins, None))
            }
            Err(Failure::Refused { status, text }) => {
                // While a node starts or is stopped, health checks fail with their usual status.
                let is_check = matches!(self.plan.show, Show::Diagnostic(_));
                let status = match status {
                    status::TEMPORARY | status::USAGE if is_check => status::UNAVAILABLE,
                    other => other,
                };
                self.failed(status, format!("Error:\n{}\n", plain_lines(&text)))
            }
            Err(Failure::Unreachable(text)) => {
                let text = format!("Error: unable to perform an operation on node '{}'. {text}\n", self.called);
                self.failed(status::UNAVAILABLE, text)
            }
            Err(Failure::TimedOut) => Next::Exit(self.timed_out()),
        }
    }

    fn failed(&self, status: u8, text: String) -> Next {
        let passing = matches!(status, status::UNAVAILABLE | status::TEMPORARY);
        let exit = Exit { status, text };
        if passing && self.plan.waits { Next::Again(exit) } else { Next::Exit(exit) }
    }

    fn timed_out(&self) -> Exit {
        let (node, seconds) = (&self.called, self.timeout.as_secs());
        let text = format!("Error: operation on node {node} timed out. Timeout value used: {seconds} s\n");
        Exit { status: status::TEMPORARY, text }
    }

    fn show(&self, rows: &[Value]) -> Next {
        let first = || rows.first().cloned().unwrap_or(Value::Null);
        let text = match &self.plan.show {
            Show::Rows { columns } => self.style.rows(columns, rows),
            Show::Message if self.style.is_json() => format!("{}\n", json!({"result": "ok", "message": first()})),
            Show::Message => {
                let message = first();
                let fields = message.as_object().into_iter().flatten();
                let rows: Vec<Value> = fields.map(|(key, value)| json!({"keys": key, "values": value})).collect();
                let names = ["keys", "values"].map(str::to_owned).to_vec();
                self.style.rows(&plan::Columns { names, framed: true }, &rows)
            }
            Show::Deprecated(columns) => {
                let row = |(name, phase, state)| serde_json::json!({"name": name, "deprecation_phase": phase, "state": state});
                self.style.rows(columns, &warren_admin_api::deprecated(&first()).map(row))
            }
            Show::Tracking(columns) => self.style.rows(columns, &[]),
            Show::ClusterStatus => self.style.report(&first(), report::cluster_status),
            Show::Status(_) if !has_started(&first()) => return Next::Exit(not_running()),
            Show::Diagnostic(check) if !has_started(&first()) && !checks::works_while_stopped(check) => {
                return Next::Exit(not_running());
            }
            Show::Status(unit) => {
                let mut row = first();
                // The node does not read the file of enabled plugins, so the tool fills in its path.
                if let Some(fields) = row.as_object_mut().filter(|_| !self.names_node) {
                    let file = self.plugins_file.display().to_string();
                    fields.insert("enabled_plugin_file".to_owned(), file.into());
                }
                self.style.report(&row, |row, banner| report::status(row, banner, *unit))
            }
            Show::Done(message) => self.style.done(&self.called, message),
            Show::Result(text) => {
                let text = text.replace("{node}", &self.called);
                self.style.result(&text, &json!({"result": "ok", "message": text}))
            }
            Show::Field(name) => {
                let row = first();
                let text = row.get(name).and_then(Value::as_str).unwrap_or_default();
                let json = json!({"result": "ok", "node": self.called, "value": text, "message": text});
                if self.style.is_json() { format!("{json}\n") } else { format!("{text}\n") }
            }
            Show::Variables => {
                let variables = first();
                let pairs = variables.as_object().into_iter().flatten();
                let lines: Vec<String> =
                    pairs.map(|(name, value)| format!("{name}={}", value.as_str().unwrap_or_default())).collect();
                let json = json!({"result": "ok", "node": self.called, "variables": variables});
                self.style.result(&lines.join("\n"), &json)
            }
            Show::Addresses { hostname, .. } if rows.is_empty() => {
                return self.failed(status::DATA, format!("Error:\nHostname {hostname} does not resolve\n"));
            }
            Show::Addresses { hostname, family, .. } => {
                let lines: Vec<&str> = rows.iter().filter_map(Value::as_str).collect();
                let json = json!({
                    "result": "ok",
                    "node": self.called,
                    "hostname": hostname,
                    "address_family": family,
                    "addresses": rows,
                });
                self.style.result(&lines.join("\n"), &json)
            }
            Show::Migrations => self.style.report(&rows.into(), |_, _| migration::report(rows, self.style)),
            Show::Lines => rows.iter().filter_map(Value::as_str).map(|line| format!("{line}\n")).collect(),
            Show::Diagnostic(check) => return Next::Exit(self.check_exit(checks::judge(check, &status_row(first())))),
            Show::Plugins(command) => {
                let row = status_row(first());
                return Next::Exit(plugins::result_from_node(
                    command,
                    self.style,
                    &row.node,
                    &self.enabled_plugins,
                    Some(&row),
                ));
            }
            Show::Deleted => {
                let messages = first().get("messages").and_then(Value::as_u64).unwrap_or(0);
                let text = format!("Queue was successfully deleted with {messages} ready messages");
                self.style.result(&text, &json!({"result": "ok", "message": text}))
            }
            Show::Closed => {
                let count = first().get("connections").and_then(Value::as_u64).unwrap_or(0);
                let text = format!("Closed {count} connections");
                self.style.result(&text, &json!({"message": text}))
            }
            Show::Online(wanted) => {
                let row: ClusterStatusRow = serde_json::from_value(first()).unwrap_or_default();
                if row.running_nodes.len() < *wanted {
                    let text = format!("Error:\n{} of {wanted} nodes are online\n", row.running_nodes.len());
                    return Next::Again(Exit { status: status::TEMPORARY, text });
                }
                self.style.done(&self.called, "")
            }
            Show::Certificates { seconds, within } => {
                let rows = rows.iter().cloned();
                let rows = rows.filter_map(|row| serde_json::from_value::<CertificateRow>(row).ok());
                let late: Vec<String> = rows
                    .filter(|row| row.expires_in <= *seconds)
                    .map(|row| format!("{} ({}): {}\n", row.file, row.subject, row.validity))
                    .collect();
                if !late.is_empty() {
                    return Next::Exit(Exit {
                        status: status::UNAVAILABLE,
                        text: format!("Error:\nCertificates that are expired or expire soon:\n{}", late.concat()),
                    });
                }
                let text = format!("No certificates are expiring within {within}.");
                self.style.result(&text, &json!({"result": "ok"}))
            }
            Show::Document { .. } => rows.iter().filter_map(Value::as_str).collect::<String>() + "\n",
            Show::Imported => {
                let ImportedRow { changed, notes } = serde_json::from_value(first()).unwrap_or_default();
                let message = format!("Successfully imported definitions: {changed} entries made or changed");
                self.done(&notes, &message)
            }
            Show::Ended { waits, says, .. } => {
                let process: ProcessRow = serde_json::from_value(first()).unwrap_or_default();
                let text = if *says {
                    let (node, pid) = (&process.node, process.pid);
                    format!("RabbitMQ node {node} running at PID {pid} successfully shut down\n")
                } else {
                    String::new()
                };
                let exit = Exit { status: 0, text };
                return if *waits { Next::AwaitEnd(process, exit) } else { Next::Exit(exit) };
            }
            Show::Environment => self.style.report(&first(), |row, banner| {
                let banner = if banner { "Application environment ...\n" } else { "" };
                banner.to_owned() + &terms::environment(row)
            }),
            Show::Value(expression) => expressions::evaluate(expression, &first()) + "\n",
            Show::Report => report::all(self.style, rows),
            Show::Text(text) => text.clone(),
            Show::Hash(_) | Show::Empty(_) | Show::SecretHash | Show::LogStream(_) | Show::Backup(_) => String::new(),
        };
        Next::Exit(Exit { status: 0, text })
    }

    fn check_exit(&self, finding: checks::CheckResult) -> Exit {
        let checks::CheckResult { is_healthy, text, json } = finding;
        let shown = self.style.result(&text, &json);
        if is_healthy {
            return Exit { status: 0, text: shown };
        }
        Exit { status: status::UNAVAILABLE, text: format!("Error:\n{shown}") }
    }

    /// Addresses that [`Invocation::judge`] expects to be reachable: the node's listeners, if the command is
    /// `check_port_connectivity`. `node` is the address at which the node answered.
    pub fn ports_to_connect(&self, rows: &[Value], node: &str) -> Vec<String> {
        let Show::Diagnostic(Diagnostic::CheckPortConnectivity { address }) = &self.plan.show else {
            return Vec::new();
        };
        let row = status_row(rows.first().cloned().unwrap_or(Value::Null));
        let host = |listener: &Listener| match (address, listener.interface.as_str()) {
            (Some(address), _) => address.clone(),
            (None, "0.0.0.0" | "::" | "[::]") => {
                let called = node.rsplit_once(':').map_or("127.0.0.1", |(host, _)| host);
                called.trim_matches(['[', ']']).to_owned()
            }
            (None, interface) => interface.to_owned(),
        };
        let place = |listener: &Listener| match host(listener) {
            host if host.contains(':') => format!("[{host}]:{}", listener.port),
            host => format!("{host}:{}", listener.port),
        };
        row.listeners.iter().map(place).collect()
    }

    /// The result if some of [`Invocation::ports_to_connect`] are not reachable.
    pub fn ports_failed(&self, rows: &[Value], ports: &[String]) -> Exit {
        let row = status_row(rows.first().cloned().unwrap_or(Value::Null));
        self.check_exit(checks::unreachable(&row, ports))
    }
}

fn has_started(row: &Value) -> bool {
    row.get("is_running").and_then(Value::as_bool).unwrap_or_default()
}

fn not_running() -> Exit {
    Exit {
        status: status::USAGE,
        text: "Error: this command requires the 'rabbit' app to be running on the target node. Start it with \
            'rabbitmqctl start_app'.\n"
            .to_owned(),
    }
}

fn status_row(row: Value) -> StatusRow {
    serde_json::from_value(row).unwrap_or_default()
}

/// The password's hash with a new salt. Scripts expect it in the second line, or in the first with `-q`.
fn hashed(password: &str, style: Style) -> Exit {
    let hash = PasswordHash::new(Algorithm::Sha256, rand::random(), password.as_bytes());
    let banner = if style.banner { "Will hash the password\n" } else { "" };
    Exit { status: 0, text: format!("{banner}{}\n", hash.to_base64()) }
}

fn variable(env: &[(String, String)], name: &str) -> Option<String> {
    env.iter().find(|(own, value)| own == name && !value.is_empty()).map(|(_, value)| value.clone())
}

/// `RABBITMQ_ENABLED_PLUGINS_FILE`, or `enabled_plugins` beside RabbitMQ's configuration, or else beside ours.
fn plugins_file(env: &[(String, String)], config_file: Option<&str>, config: &Config) -> PathBuf {
    match (variable(env, "RABBITMQ_ENABLED_PLUGINS_FILE"), &config.rabbitmq.config_dir) {
        (Some(file), _) => file.into(),
        (None, Some(dir)) => dir.join(warren_config::plugins::FILE),
        (None, None) => {
            Path::new(config_file.unwrap_or(config::DEFAULT_FILE)).with_file_name(warren_config::plugins::FILE)
        }
    }
}

/// Whether `wanted` is the node that runs here in RabbitMQ's layout. A container that only runs the tool may have the same
/// variables and the same volume, so the host decides.
fn is_local_node(wanted: &str, config: &Config) -> bool {
    let Some((name, host)) = wanted.split_once('@').filter(|_| config.rabbitmq.config_dir.is_some()) else {
        return false;
    };
    // A node that has kept its name from an earlier container answers to both names. The old host no longer exists.
    let is_here = host.split('.').next() == warren_host::process::host_name().split('.').next();
    let resolves = || host_address(wanted, config).is_some_and(|address| address.resolve().is_ok());
    let is_gone = || wanted == config.node.name && !resolves();
    config.node.name.starts_with(&format!("{name}@")) && config.node.data_dir.exists() && (is_here || is_gone())
}

/// The address of the node `NAME@HOST`, assuming that it listens on the same port as the local one.
fn host_address(wanted: &str, config: &Config) -> Option<Address> {
    let (_, host) = wanted.split_once('@')?;
    format!("{host}:{}", config.cluster.listen.port()).parse().ok()
}

/// The definition of the command line.
pub fn command() -> clap::Command {
    <line::Line as clap::CommandFactory>::command()
}

/// A short hash of the cluster's secret. It is domain-separated, so it reveals nothing about the secret's other hashes.
fn secret_hash(secret: &str) -> String {
    use base64::Engine as _;
    use sha2::{Digest as _, Sha256};
    let digest = Sha256::new().chain_update("a hash that operators compare ").chain_update(secret).finalize();
    base64::engine::general_purpose::STANDARD.encode(&digest[..16])
}

/// The address of the node `wanted`, if it is an address or can be resolved with `cluster.seeds`.
fn known_address(wanted: &str, config: &Config) -> Option<String> {
    if let Ok(address) = address(wanted, config) {
        return Some(address);
    }
    let seeds = &config.cluster.seeds;
    let known: Vec<naming::Known<'_>> =
        seeds.iter().map(|seed| naming::Known { name: &seed.name, host: seed.address.host() }).collect();
    let host = warren_host::process::host_name();
    // The tool cannot know the local node's name: the node may have taken it from its own environment.
    let here = naming::Here { host: &host, node: None };
    let name = naming::find(wanted, here, &known)?;
    config.cluster.address_of(name).map(ToString::to_string)
}

/// The address of a node whose cluster is to be joined. A node that is only known as `rabbit@mq1` is assumed to listen
/// on `mq1`, on the same port as this node.
fn existing_address(wanted: &str, config: &Config) -> Result<String, Exit> {
    if let Some(address) = known_address(wanted, config) {
        return Ok(address);
    }
    host_address(wanted, config).map_or_else(|| address(wanted, config), |address| Ok(address.to_string()))
}

/// Resolves `wanted`, a seed's name or an address, to `host:port`.
fn address(wanted: &str, config: &Config) -> Result<String, Exit> {
    if let Some(address) = config.cluster.address_of(wanted) {
        return Ok(address.to_string());
    }
    let (_, wanted) = wanted.split_once('=').unwrap_or(("", wanted));
    wanted.parse::<Address>().map(|address| address.to_string()).map_err(|_| Exit {
        status: status::USAGE,
        text: format!("Error (argument validation): node {wanted} is neither HOST:PORT nor one of cluster.seeds\n"),
    })
}

/// Where a node that listens on `listen` is reached from its own machine.
fn local(listen: &Address) -> String {
    match listen.host() {
        "0.0.0.0" => format!("127.0.0.1:{}", listen.port()),
        "::" => format!("[::1]:{}", listen.port()),
        _ => listen.to_string(),
    }
}

//! The command-line tool, compatible with rabbitmqctl: parses command lines and formats answers.
//!
//! The arguments, the environment and a node's rows go in, text and an exit status come out. Only
//! finding the node looks at this machine, and `broker/src/bin/warren/ctl.rs` calls it. Output
//! follows rabbitmqctl where scripts read it: a banner, a header row, tab-separated fields. `-q`
//! omits the banner, `-s` also the header. Exit statuses are sysexits, as rabbitmqctl uses them.

use std::{
    ffi::OsString,
    io,
    path::{Path, PathBuf},
    time::Duration,
};

use serde_json::Value;
use warren_api::naming;
use warren_api::{Cause, Failure, MemberRow, Request};
use warren_config::{self as config, Address, Config};
use warren_operations::cluster::joining::{AdmitNode, NoAddress};
use warren_operations::node::process::ProcessRow;

mod checks;
pub mod command;
pub mod commands;
mod expressions;
mod format;
mod help;
mod line;
mod logins;
mod migration;
pub mod output;
mod plan;
mod plugins;
mod report;
mod terms;
#[cfg(test)]
mod tests;

use format::{items, plain_lines};
pub use line::command;
use output::Shown;
use plan::Plan;
use plugins::EnabledPlugins;
pub use plugins::PluginChange;

/// A parsed command line: the node to call, the request, and how to format the answer.
#[derive(Debug)]
pub struct Invocation {
    /// `host:port` of the node to call, or of the node to send [`Invocation::node_lookup`] to.
    pub node: String,
    /// The node's name from the command line or environment, if the configuration has no address
    /// for it.
    lookup_name: Option<String>,
    /// The node's name for messages, as the operator gave or configured it.
    called: String,
    /// The address of the node that the command is about. For `join_cluster` this is the joining
    /// node, and [`Invocation::node`] is a member of the cluster to join.
    pub own: String,
    /// Whether the command line or the environment names a node.
    pub names_node: bool,
    /// Whether the command line names a virtual host.
    names_vhost: bool,
    /// The name of the cluster, and the secret and TLS files that authenticate calls.
    pub cluster: config::Cluster,
    /// Whether the command waits for a local node that has yet to make its cookie. It must then be
    /// parsed again.
    pub awaits_cookie: bool,
    /// How long to wait for the answer, or how long to retry if the command waits for a state.
    pub timeout: Duration,
    plan: Plan,
    /// The local node's configuration, if the command works on its data while it is stopped.
    stopped: Option<Config>,
    /// The file with the explicitly enabled plugins, and its content.
    plugins_file: PathBuf,
    enabled_plugins: EnabledPlugins,
}

/// The tool's exit status and output. The text goes to standard output if the status is 0, else to
/// standard error.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Exit {
    pub status: u8,
    pub text: String,
}

impl Exit {
    pub fn success(text: impl Into<String>) -> Self {
        Self {
            status: 0,
            text: text.into(),
        }
    }

    fn new(cause: Cause, text: String) -> Self {
        let status = match cause {
            Cause::Refused | Cause::NotFound | Cause::Unreachable => Cause::Unavailable,
            Cause::TimedOut => Cause::Temporary,
            sysexit => sysexit,
        };
        Self {
            status: status as u8,
            text,
        }
    }

    pub fn error(cause: Cause, text: &str) -> Self {
        Self::new(cause, format!("Error:\n{text}\n"))
    }

    fn validation(cause: Cause, text: &str) -> Self {
        Self::new(cause, format!("Error (argument validation): {text}\n"))
    }

    fn usage(text: &str) -> Self {
        Self::validation(Cause::Usage, text)
    }

    fn version() -> Self {
        Self::success(format!("{}\n", warren_model::RABBITMQ_VERSION))
    }
}

impl From<Failure> for Exit {
    fn from(failure: Failure) -> Self {
        Self::error(failure.kind, &plain_lines(&failure.text))
    }
}

impl From<Result<String, Self>> for Exit {
    fn from(result: Result<String, Self>) -> Self {
        result.map_or_else(|exit| exit, Self::success)
    }
}

/// The field of exported definitions that is meant for the operator.
#[derive(serde::Deserialize)]
struct ExportWarning {
    warning: String,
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
    /// Parses a command line. `args` starts with the program's name. Returns `Err` if no node needs
    /// to be called, as for help or a usage error.
    pub fn parse(
        schema: &'static config::Schema,
        args: impl IntoIterator<Item = OsString>,
        env: impl IntoIterator<Item = (String, String)>,
        read: impl Fn(&Path) -> io::Result<String>,
    ) -> Result<Self, Exit> {
        let (common, mut plan) = line::read(args.into_iter().collect())?;
        plan.complete()?;
        let mut env: Vec<(String, String)> = env.into_iter().collect();
        env.extend(
            common
                .erlang_cookie
                .clone()
                .map(|cookie| ("RABBITMQ_ERLANG_COOKIE".to_owned(), cookie)),
        );
        let named = common.node.or_else(|| variable(&env, "WARREN_NODE"));
        let named = named.or_else(|| variable(&env, "RABBITMQ_NODENAME"));
        let file = common
            .config
            .clone()
            .or_else(|| variable(&env, config::CONFIG_VARIABLE));
        let config = Config::for_tool(schema, common.config, env.clone(), read).map_err(
            |error: config::Error| Exit {
                status: error.exit_code(),
                text: format!("{error}\n"),
            },
        )?;
        plan.listeners = config.listeners();
        let plugins_file = plugins_file(&env, file.as_deref(), &config);
        let named = named.filter(|name| !is_local_node(name, &config));
        if plan.name == "erlang_cookie_hash" {
            return Err(Exit::success(format!(
                "{}\n",
                secret_hash(config.cluster.shared_secret())
            )));
        }
        let called = named.clone().unwrap_or_else(|| config.node.name.clone());
        let names_node = named.is_some();
        let here = || local(&config.cluster.listen);
        let (own, lookup_name) = match named {
            None => (here(), None),
            Some(name) => match known_address(&name, &config) {
                Some(address) => (address, None),
                None => {
                    let there = host_address(&name, &config)
                        .filter(|_| config.rabbitmq.config_dir.is_some());
                    (
                        there.map_or_else(here, |address| address.to_string()),
                        Some(name),
                    )
                }
            },
        };
        let node = match plan.request.optional("existing") {
            Some(existing) => existing_address(existing, &config)?,
            None => own.clone(),
        };
        let is_here = matches!(plan.name, "join_cluster" | "recover_lost_majority");
        let stopped = is_here.then(|| config.clone());
        let timeout = Duration::from_secs(common.timeout.unwrap_or(plan.timeout_s));
        let has_no_cookie =
            config.rabbitmq.config_dir.is_some() && config.cluster.secret.is_empty();
        let invocation = Self {
            awaits_cookie: plan.waits && has_no_cookie && !config.node.data_dir.exists(),
            node,
            lookup_name,
            called,
            own,
            names_node,
            names_vhost: common.vhost.is_some(),
            cluster: config.cluster,
            timeout,
            plan,
            stopped,
            plugins_file,
            enabled_plugins: EnabledPlugins::read(None),
        };
        if common.dry_run {
            return Err(Exit::success(invocation.banner().unwrap_or_default()));
        }
        Ok(invocation)
    }

    /// The request that looks up the target node's address by its name. It is sent to
    /// [`Invocation::node`] before the command's own request.
    pub fn node_lookup(&self) -> Option<Request> {
        Some(Request::new("find_node").with("name", self.lookup_name.clone()?))
    }

    /// The address to call, from the answer to [`Invocation::node_lookup`].
    pub fn resolved_address(&self, rows: &[Value]) -> Result<String, Failure> {
        let row = rows.first().cloned().unwrap_or(Value::Null);
        match serde_json::from_value::<MemberRow>(row) {
            Ok(member) if member.address.is_empty() => Ok(self.own.clone()),
            Ok(member) => Ok(member.address),
            Err(error) => Err(Failure::new(Cause::Unreachable, error.to_string())),
        }
    }

    /// For plugin commands: the path of the enabled-plugins file. The caller reads the file, if it
    /// exists, and passes its content to [`Invocation::set_plugins`].
    pub fn plugins_file(&self) -> Option<&Path> {
        plugins::commands()
            .iter()
            .any(|command| self.is(command.plan.name))
            .then_some(&*self.plugins_file)
    }

    /// Sets the content of [`Invocation::plugins_file`]. Returns the result if the command needs no
    /// call to a node.
    pub fn set_plugins(&mut self, text: Option<&str>) -> Option<PluginChange> {
        self.enabled_plugins = EnabledPlugins::read(text);
        let file = self.plugins_file.display().to_string();
        plugins::result_without_node(&self.plan, &self.called, &file, &self.enabled_plugins)
    }

    /// For `join_cluster`: the configuration of the joining node. The node must be stopped, and its
    /// data directory is given an id before the call.
    pub fn joins(&self) -> Option<&Config> {
        self.stopped
            .as_ref()
            .filter(|_| self.request().verb == "admit_node")
    }

    /// Records that the target node's process has answered at this address. For `join_cluster`,
    /// that process then performs the join itself.
    pub fn set_node(&mut self, address: &str) {
        self.lookup_name = None;
        self.own = address.to_owned();
        let other = std::mem::replace(&mut self.node, address.to_owned());
        if self.joins().is_some() {
            (self.plan.request.verb, self.plan.message) = ("join_cluster".to_owned(), "");
            self.plan.request.set("address", other);
        }
    }

    /// Whether the node's process restarts to carry out the command. Such a request is repeated
    /// until it succeeds.
    pub fn is_order(&self) -> bool {
        matches!(
            self.plan.name,
            "stop_app" | "start_app" | "reset" | "force_reset" | "join_cluster" | "force_boot"
        )
    }

    /// For a forced recovery: calls `recover` with the stopped local node's configuration and the
    /// survivors. If its last argument is false, `recover` must only report what may be lost.
    /// Returns `None` for all other commands.
    pub fn ends_offline(
        &self,
        recover: impl FnOnce(&Config, &[String], bool) -> Result<String, String>,
    ) -> Option<Exit> {
        let config = self
            .stopped
            .as_ref()
            .filter(|_| self.is("recover_lost_majority"))?;
        let accept_loss = self.request().is_set("accept_loss");
        Some(
            match recover(config, &self.request().names("survivors"), accept_loss) {
                Ok(report) if accept_loss => Exit::success(format!(
                    "{report}Done. Do the same on the other survivor, if there is one, and start \
                     them.\n\
                     Never start the removed nodes with the data that they have.\n"
                )),
                Ok(report) => Exit::new(
                    Cause::Failed,
                    report + "Nothing was changed. To do this, call it again with --accept-loss.\n",
                ),
                Err(error) => Exit::error(Cause::Failed, &error),
            },
        )
    }

    /// Builds the join request, once the data directory of the node in [`Invocation::joins`] has
    /// its id.
    pub fn set_data_dir_id(&mut self, data_dir_id: u64, version: u16) -> Result<(), NoAddress> {
        if let Some(config) = self.joins() {
            let join = AdmitNode::for_node(config, data_dir_id, version)?;
            self.plan.request =
                Request::of(&join).with("existing", self.request().name("existing"));
        }
        Ok(())
    }

    /// The request to send. A password that the command line omitted is empty until it is set.
    pub fn request(&self) -> &Request {
        &self.plan.request
    }

    /// Whether the command has this name.
    pub fn is(&self, name: &str) -> bool {
        self.plan.name == name
    }

    /// The file that the command reads or writes; `None`: standard input or standard output.
    pub fn file(&self) -> Option<&Path> {
        self.plan.file.as_deref()
    }

    /// Sets the document of `import_definitions`.
    pub fn set_document(&mut self, text: String) {
        self.plan.request.set("text", text);
    }

    /// Whether to show a progress bar on a terminal.
    pub fn shows_progress(&self) -> bool {
        self.plan.style.banner
    }

    /// The output of a command that has succeeded. The notes are printed even with `-q`.
    pub fn done(&self, notes: &[String], message: &str) -> String {
        let notes: String = notes
            .iter()
            .map(|note| format!("Note: {}\n", plain_lines(note)))
            .collect();
        let text = self
            .plan
            .style
            .done(&self.called, &format!("{notes}{message}"));
        if text.is_empty() { notes } else { text }
    }

    /// Whether a password must be read from standard input first.
    pub fn wants_password(&self) -> bool {
        self.plan.asks_password
    }

    /// Sets the password from a line of standard input, including its line ending. An empty `text`
    /// means that standard input was closed. Returns `Err` if the command ends without calling a
    /// node.
    pub fn set_password(&mut self, text: &str) -> Result<(), Exit> {
        if text.is_empty() {
            // Refuse a missing password, typically an unset variable in a script: an empty one
            // would lock the user out.
            let cause = if self.is("add_user") {
                Cause::Invalid
            } else {
                Cause::Failed
            };
            return Err(Exit::error(
                cause,
                "Password is not provided via argument or stdin",
            ));
        }
        self.plan
            .request
            .set("password", text.trim_end_matches(['\r', '\n']));
        if self.is("hash_password") {
            Err(output::hashed(&self.plan))
        } else {
            Ok(())
        }
    }

    /// Whether the command waits for a state, and calls the node until it is reached.
    pub fn waits(&self) -> bool {
        self.plan.waits
    }

    /// The banner to print before the answer.
    pub fn banner(&self) -> Option<String> {
        let is_shown = self.plan.style.banner && !self.plan.banner.is_empty();
        is_shown.then(|| plain_lines(&self.fill(self.plan.banner, &Value::Null)) + "\n")
    }

    /// Like [`Plan::fill`], with the fields `called` and `timeout`.
    fn fill(&self, template: &str, row: &Value) -> String {
        let own = serde_json::json!({"called": self.called, "timeout": self.timeout.as_secs()});
        format::fill(template, |key| {
            own.get(key)
                .or_else(|| self.request().get(key))
                .or_else(|| row.get(key))
        })
    }

    /// What to write to standard error after the node has answered with `rows`, also with `-q`:
    /// what was accepted but has no effect, and what a policy does.
    pub fn warning(&self, rows: &[Value]) -> Option<String> {
        let text = match self.plan.name {
            "set_policy" | "set_operator_policy" => {
                return Some(output::policy_findings(self.plan.style, rows));
            }
            "export_definitions" => {
                let text: String = rows.iter().filter_map(Value::as_str).collect();
                warren_api::json::read::<ExportWarning>(&text).ok()?.warning
            }
            "list_message_groups" => {
                let unknown = rows.iter().find(|row| row["is_key_unknown"] == true)?;
                format!(
                    "the keys of {} waiting messages are unknown, because they arrived before the \
                     queue's key was set or changed",
                    unknown["ready"]
                )
            }
            "rotate_logs" | "force_gc" | "sync_queue" => {
                "this command has no effect: what it is for is absent or automatic in Warren"
                    .to_owned()
            }
            _ => return None,
        };
        Some(format!("warning: {}\n", plain_lines(&text)))
    }

    /// Decides from a call's outcome what to do next.
    pub fn judge(&self, outcome: Result<Vec<Value>, Failure>) -> Next {
        let rows = match outcome {
            Ok(rows) => rows,
            // Plugins are also listed while the node is down.
            Err(_) if self.is("list") => Vec::new(),
            Err(failure) if self.plan.waits && failure.is_retryable() => {
                return Next::Again(self.failed(failure));
            }
            Err(failure) => return Next::Exit(self.failed(failure)),
        };
        let (plan, request, first) = (
            &self.plan,
            self.request(),
            rows.first().unwrap_or(&Value::Null),
        );
        let shown = Shown {
            invocation: self,
            plan,
            request,
            style: plan.style,
            rows: &rows,
            first,
        };
        match plan.output.unwrap_or(output::done)(&shown) {
            Ok(text) if request.verb == "stop" && !request.is_set("no_wait") => Next::AwaitEnd(
                serde_json::from_value(first.clone()).unwrap_or_default(),
                Exit::success(text),
            ),
            Err(exit) if plan.waits => Next::Again(exit),
            printed => Next::Exit(printed.into()),
        }
    }

    /// The end of a command whose call has failed.
    pub fn failed(&self, Failure { kind, text }: Failure) -> Exit {
        let (node, seconds) = (&self.called, self.timeout.as_secs());
        match kind {
            Cause::Unreachable if self.request().is_set("idempotent") => {
                Exit::success(format!("Node {node} is no longer running\n"))
            }
            Cause::Unreachable => Exit::new(
                kind,
                format!(
                    "Error: unable to perform an operation on node '{node}'. {text}\n\
                     If that is the wrong node, name another with --node, or its configuration \
                     file with --config.\n"
                ),
            ),
            Cause::TimedOut => Exit::new(
                kind,
                format!(
                    "Error: operation on node {node} timed out. Timeout value used: {seconds} s\n\
                     The operation may still take effect. To wait longer, use --timeout SECONDS.\n"
                ),
            ),
            _ if text.contains("another cluster secret")
                || text.contains("belongs to the cluster") =>
            {
                let hint = "The cluster's name and secret come from a node's configuration file: name it with --config.";
                Failure::new(kind, format!("{text}\n{hint}")).into()
            }
            _ if !self.names_vhost && text.ends_with("in vhost '/' does not exist") => {
                Failure::new(
                    kind,
                    format!("{text}\nFor another virtual host, use --vhost."),
                )
                .into()
            }
            // While a node starts or is stopped, health checks fail with their usual status.
            Cause::Temporary | Cause::Usage if self.plan.check.is_some() => {
                Failure::new(Cause::Unavailable, text).into()
            }
            _ => Failure { kind, text }.into(),
        }
    }

    /// Addresses that [`Invocation::judge`] expects to be reachable: the node's listeners, if the
    /// command is `check_port_connectivity`. `node` is the address at which the node answered.
    pub fn ports_to_connect(&self, rows: &[Value], node: &str) -> Vec<String> {
        let called = node
            .rsplit_once(':')
            .map_or("127.0.0.1", |(host, _)| host)
            .trim_matches(['[', ']']);
        let place = |listener: &Value| {
            let interface = listener["interface"]
                .as_str()
                .filter(|host| !matches!(*host, "0.0.0.0" | "::" | "[::]"));
            let (host, port) = (
                self.request()
                    .optional("address")
                    .or(interface)
                    .unwrap_or(called),
                &listener["port"],
            );
            if host.contains(':') {
                format!("[{host}]:{port}")
            } else {
                format!("{host}:{port}")
            }
        };
        let status = rows.first().filter(|_| self.is("check_port_connectivity"));
        status
            .into_iter()
            .flat_map(|status| items(&status["listeners"]))
            .map(place)
            .collect()
    }

    /// The result if some of [`Invocation::ports_to_connect`] are not reachable.
    pub fn ports_failed(&self, rows: &[Value], ports: &[String]) -> Exit {
        let text = format::line(
            "Connection to ports of the following listeners on node {node} failed: ",
            &rows[0],
        );
        output::checked(self.plan.style, &checks::bad(text + &ports.join(", "))).into()
    }
}

fn variable(env: &[(String, String)], name: &str) -> Option<String> {
    env.iter()
        .find(|(own, value)| own == name && !value.is_empty())
        .map(|(_, value)| value.clone())
}

/// `RABBITMQ_ENABLED_PLUGINS_FILE`, or `enabled_plugins` beside RabbitMQ's configuration, or else
/// beside ours.
fn plugins_file(env: &[(String, String)], config_file: Option<&str>, config: &Config) -> PathBuf {
    match (
        variable(env, "RABBITMQ_ENABLED_PLUGINS_FILE"),
        &config.rabbitmq.config_dir,
    ) {
        (Some(file), _) => file.into(),
        (None, Some(dir)) => dir.join(warren_config::plugins::FILE),
        (None, None) => Path::new(config_file.unwrap_or(config::DEFAULT_FILE))
            .with_file_name(warren_config::plugins::FILE),
    }
}

/// Whether `wanted` is the node that runs here in RabbitMQ's layout. A container that only runs the
/// tool may have the same variables and the same volume, so the host decides.
fn is_local_node(wanted: &str, config: &Config) -> bool {
    let Some((name, host)) = wanted
        .split_once('@')
        .filter(|_| config.rabbitmq.config_dir.is_some())
    else {
        return false;
    };
    // A node that has kept its name from an earlier container answers to both names. The old host
    // no longer exists.
    let is_here = host.split('.').next() == warren_host::process::host_name().split('.').next();
    let resolves = || host_address(wanted, config).is_some_and(|address| address.resolve().is_ok());
    let is_gone = || wanted == config.node.name && !resolves();
    config.node.name.starts_with(&format!("{name}@"))
        && config.node.data_dir.exists()
        && (is_here || is_gone())
}

/// The address of the node `NAME@HOST`, assuming that it listens on the same port as the local one.
fn host_address(wanted: &str, config: &Config) -> Option<Address> {
    let (_, host) = wanted.split_once('@')?;
    format!("{host}:{}", config.cluster.listen.port())
        .parse()
        .ok()
}

/// A short hash of the cluster's secret. It is domain-separated, so it reveals nothing about the
/// secret's other hashes.
fn secret_hash(secret: &str) -> String {
    use base64::Engine as _;
    use sha2::{Digest as _, Sha256};
    let digest = Sha256::new()
        .chain_update("a hash that operators compare ")
        .chain_update(secret)
        .finalize();
    base64::engine::general_purpose::STANDARD.encode(&digest[..16])
}

/// The address of the node `wanted`, if it is an address or can be resolved with `cluster.seeds`.
fn known_address(wanted: &str, config: &Config) -> Option<String> {
    if let Ok(address) = address(wanted, config) {
        return Some(address);
    }
    let seeds = &config.cluster.seeds;
    let known: Vec<naming::Known<'_>> = seeds
        .iter()
        .map(|seed| naming::Known {
            name: &seed.name,
            host: seed.address.host(),
        })
        .collect();
    let host = warren_host::process::host_name();
    // The tool cannot know the local node's name: the node may have taken it from its own
    // environment.
    let here = naming::Here {
        host: &host,
        node: None,
    };
    let name = naming::find(wanted, here, &known)?;
    config.cluster.address_of(name).map(ToString::to_string)
}

/// The address of a node whose cluster is to be joined. A node that is only known as `rabbit@mq1`
/// is assumed to listen on `mq1`, on the same port as this node.
fn existing_address(wanted: &str, config: &Config) -> Result<String, Exit> {
    if let Some(address) = known_address(wanted, config) {
        return Ok(address);
    }
    host_address(wanted, config).map_or_else(
        || address(wanted, config),
        |address| Ok(address.to_string()),
    )
}

/// Resolves `wanted`, a seed's name or an address, to `host:port`.
fn address(wanted: &str, config: &Config) -> Result<String, Exit> {
    if let Some(address) = config.cluster.address_of(wanted) {
        return Ok(address.to_string());
    }
    let (_, wanted) = wanted.split_once('=').unwrap_or(("", wanted));
    let unknown = |_| {
        Exit::usage(&format!(
            "node {wanted} is neither HOST:PORT nor one of cluster.seeds"
        ))
    };
    wanted
        .parse::<Address>()
        .map(|address| address.to_string())
        .map_err(unknown)
}

/// Where a node that listens on `listen` is reached from its own machine.
fn local(listen: &Address) -> String {
    match listen.host() {
        "0.0.0.0" => format!("127.0.0.1:{}", listen.port()),
        "::" => format!("[::1]:{}", listen.port()),
        _ => listen.to_string(),
    }
}

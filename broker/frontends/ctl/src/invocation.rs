//! A parsed command line, and what the tool adds to it before it calls a node.

use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use warren_api::call::Call;
use warren_api::{Cause, MemberRow};
use warren_config::{self as config, Config};
use warren_operations::cluster::joining::{AdmitNode, NoAddress};
use warren_operations::cluster::lookup::FindNode;
use warren_operations::node::process::JoinCluster;

use crate::format::plain_lines;
use crate::plan::{Plan, Procedure};
use crate::plugins::{self, EnabledPlugins, PluginChange};
use crate::target::{self, Target, variable};
use crate::task::Task;
use crate::{Exit, line};

/// A parsed command line: the node to call, the request, and how to format the answer.
#[derive(Debug)]
pub struct Invocation {
    /// `host:port` of the node to call, or of the node to send [`Invocation::node_lookup`] to.
    pub node: String,
    /// The node's name from the command line or environment, if the configuration has no address
    /// for it.
    lookup_name: Option<String>,
    /// The node's name for messages, as the operator gave or configured it.
    pub(crate) called: String,
    /// The address of the node that the command is about. For `join_cluster` this is the joining
    /// node, and [`Invocation::node`] is a member of the cluster to join.
    pub own: String,
    /// Whether the command line or the environment names a node.
    pub names_node: bool,
    /// Whether the command line names a virtual host.
    pub(crate) names_vhost: bool,
    /// The name of the cluster, and the secret and TLS files that authenticate calls.
    pub cluster: config::Cluster,
    /// Whether the command waits for a local node that has yet to make its cookie. It must then be
    /// parsed again.
    pub awaits_cookie: bool,
    /// How long to wait for the answer, or how long to retry if the command waits for a state.
    pub timeout: Duration,
    pub(crate) plan: Plan,
    pub(crate) task: Box<dyn Task>,
    /// `None` if the command has no request, or still lacks its password.
    call: Option<Call>,
    /// The kinds of listeners that this build has, with their names.
    pub(crate) listeners: Vec<config::listeners::Listener>,
    /// The local node's configuration, if the command works on its data while it is stopped.
    stopped: Option<Config>,
    /// The file with the explicitly enabled plugins, and its content.
    pub(crate) plugins_file: PathBuf,
    pub(crate) enabled_plugins: EnabledPlugins,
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
        let (common, command, given) = line::read(args.into_iter().collect())?;
        let (plan, task) = command.read(&given, &common)?;
        let call = if plan.asks_password {
            None
        } else {
            task.call(&plan)?
        };

        let mut env: Vec<(String, String)> = env.into_iter().collect();
        if let Some(cookie) = common.erlang_cookie {
            env.push(("RABBITMQ_ERLANG_COOKIE".to_owned(), cookie));
        }
        let config_file = common
            .config
            .clone()
            .or_else(|| variable(&env, config::CONFIG_VARIABLE));
        let config = Config::for_tool(schema, common.config, env.clone(), read).map_err(
            |error: config::Error| Exit {
                status: error.exit_code(),
                text: format!("{error}\n"),
            },
        )?;
        if matches!(plan.procedure, Procedure::ShowSecretHash) {
            let hash = target::secret_hash(config.cluster.shared_secret());
            return Err(Exit::success(hash + "\n"));
        }

        let named = common
            .node
            .or_else(|| variable(&env, "WARREN_NODE"))
            .or_else(|| variable(&env, "RABBITMQ_NODENAME"))
            .filter(|name| !target::is_local_node(name, &config));
        let target = Target::find(named.clone(), &config);
        let node = if let Procedure::Join { existing } = &plan.procedure {
            target::existing_address(existing, &config)?
        } else {
            target.address.clone()
        };

        let uses_local_data = matches!(
            plan.procedure,
            Procedure::Join { .. } | Procedure::ForcedRecovery { .. }
        );
        let has_no_cookie =
            config.rabbitmq.config_dir.is_some() && config.cluster.secret.is_empty();
        let invocation = Self {
            node,
            lookup_name: target.lookup_name,
            own: target.address,
            names_node: named.is_some(),
            called: named.unwrap_or_else(|| config.node.name.clone()),
            names_vhost: common.vhost.is_some(),
            awaits_cookie: plan.waits && has_no_cookie && !config.node.data_dir.exists(),
            timeout: Duration::from_secs(common.timeout.unwrap_or(plan.timeout_s)),
            plan,
            task,
            call,
            listeners: config.listeners(),
            stopped: uses_local_data.then(|| config.clone()),
            plugins_file: target::plugins_file(&env, config_file.as_deref(), &config),
            enabled_plugins: EnabledPlugins::read(None),
            cluster: config.cluster,
        };
        if common.dry_run && !invocation.plan.sends_dry_run {
            return Err(Exit::success(invocation.banner().unwrap_or_default()));
        }
        Ok(invocation)
    }

    pub fn procedure(&self) -> &Procedure {
        &self.plan.procedure
    }

    /// The request to send.
    ///
    /// # Panics
    ///
    /// If the command's procedure has no request, or if the command still wants a password.
    pub fn call(&self) -> &Call {
        self.call.as_ref().expect("the command has a request")
    }

    /// The request that looks up the target node's address by its name. It is sent to
    /// [`Invocation::node`] before the command's own request.
    pub fn node_lookup(&self) -> Option<FindNode> {
        let name = self.lookup_name.clone()?;
        Some(FindNode { name })
    }

    /// The address to call, from the answer to [`Invocation::node_lookup`].
    pub fn resolved_address(&self, member: MemberRow) -> String {
        if member.address.is_empty() {
            self.own.clone()
        } else {
            member.address
        }
    }

    /// For plugin commands: the path of the enabled-plugins file. The caller reads the file, if it
    /// exists, and passes its content to [`Invocation::set_plugins`].
    pub fn plugins_file(&self) -> Option<&Path> {
        matches!(self.procedure(), Procedure::Plugins(_)).then_some(&*self.plugins_file)
    }

    /// Sets the content of [`Invocation::plugins_file`]. Returns the result if the command needs no
    /// call to a node.
    pub fn set_plugins(&mut self, text: Option<&str>) -> Option<PluginChange> {
        self.enabled_plugins = EnabledPlugins::read(text);
        let Procedure::Plugins(command) = self.procedure() else {
            return None;
        };
        plugins::result_without_node(command, self)
    }

    /// For `join_cluster`: the configuration of the joining node. The node must be stopped, and its
    /// data directory is given an id before the call.
    pub fn joins(&self) -> Option<&Config> {
        if matches!(self.procedure(), Procedure::Join { .. }) {
            self.stopped.as_ref()
        } else {
            None
        }
    }

    /// Records that the target node's process has answered at this address. For `join_cluster`,
    /// that process then performs the join itself.
    pub fn set_node(&mut self, address: &str) {
        self.lookup_name = None;
        self.own = address.to_owned();
        let other = std::mem::replace(&mut self.node, address.to_owned());
        if self.joins().is_some() {
            self.stopped = None;
            self.call = Some(Call::of(&JoinCluster { address: other }));
        }
    }

    /// Whether the node's process restarts to carry out the command. Such a request is repeated
    /// until it succeeds.
    pub fn is_order(&self) -> bool {
        matches!(
            self.procedure(),
            Procedure::Restart | Procedure::Join { .. }
        )
    }

    /// For a forced recovery: calls `recover` with the stopped local node's configuration and the
    /// survivors. If its last argument is false, `recover` must only report what may be lost.
    /// Returns `None` for all other commands.
    pub fn ends_offline(
        &self,
        recover: impl FnOnce(&Config, &[String], bool) -> Result<String, String>,
    ) -> Option<Exit> {
        let Procedure::ForcedRecovery {
            survivors,
            accepts_loss,
        } = self.procedure()
        else {
            return None;
        };
        let exit = match recover(self.stopped.as_ref()?, survivors, *accepts_loss) {
            Ok(report) if *accepts_loss => Exit::success(format!(
                "{report}Done. Do the same on the other survivor, if there is one, and start \
                 them.\n\
                 Never start the removed nodes with the data that they have.\n"
            )),
            Ok(report) => Exit::new(
                Cause::Failed,
                report + "Nothing was changed. To do this, call it again with --accept-loss.\n",
            ),
            Err(error) => Exit::error(Cause::Failed, &error),
        };
        Some(exit)
    }

    /// Builds the join request, once the data directory of the node in [`Invocation::joins`] has
    /// its id.
    pub fn set_data_dir_id(&mut self, data_dir_id: u64, version: u16) -> Result<(), NoAddress> {
        if let Some(config) = self.joins() {
            let join = AdmitNode::for_node(config, data_dir_id, version)?;
            self.call = Some(Call::of(&join));
        }
        Ok(())
    }

    /// The file that the command reads or writes; `None`: standard input or standard output.
    pub fn file(&self) -> Option<&Path> {
        self.plan.file.as_deref()
    }

    /// Sets the document of `import_definitions`.
    pub fn set_document(&mut self, text: String) -> Result<(), Exit> {
        self.set_input(text)
    }

    fn set_input(&mut self, text: String) -> Result<(), Exit> {
        self.task.set_input(text);
        self.call = self.task.call(&self.plan)?;
        Ok(())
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
            return Err(Exit::error(
                self.plan.missing_password_cause,
                "Password is not provided via argument or stdin",
            ));
        }
        self.set_input(text.trim_end_matches(['\r', '\n']).to_owned())
    }

    /// Whether the command waits for a state, and calls the node until it is reached.
    pub fn waits(&self) -> bool {
        self.plan.waits
    }

    /// The banner to print before the answer.
    pub fn banner(&self) -> Option<String> {
        let banner = self.task.banner(self);
        if !self.plan.style.banner || banner.is_empty() {
            return None;
        }
        Some(plain_lines(&banner) + "\n")
    }
}

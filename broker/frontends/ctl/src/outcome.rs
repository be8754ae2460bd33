//! What the tool does with the outcome of a call. An answer consists of rows, each a JSON text.

use warren_api::call::FromRows as _;
use warren_api::{Cause, Failure, Hint};
use warren_operations::node::process::ProcessRow;
use warren_operations::node::status::NodeStatus;

use crate::checks::CheckResult;
use crate::task::Shown;
use crate::{Exit, Invocation, PluginCommand, Procedure};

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
    /// Decides from a call's outcome what to do next.
    pub fn judge(&self, outcome: Result<Vec<String>, Failure>) -> Next {
        let rows = match outcome {
            Ok(rows) => rows,
            // Plugins are also listed while the node is down.
            Err(_) if matches!(self.procedure(), Procedure::Plugins(PluginCommand::List)) => {
                Vec::new()
            }
            Err(failure) if self.plan.waits && failure.is_retryable() => {
                return Next::Again(self.failed(failure));
            }
            Err(failure) => return Next::Exit(self.failed(failure)),
        };

        let awaits_exit = matches!(
            self.procedure(),
            Procedure::Stop {
                awaits_exit: true,
                ..
            }
        );
        match self.task.output(&self.shown(&rows)) {
            Ok(text) if awaits_exit => {
                let process = ProcessRow::from_rows(&rows).unwrap_or_default();
                Next::AwaitEnd(process, Exit::success(text))
            }
            Err(exit) if self.plan.waits => Next::Again(exit),
            printed => Next::Exit(printed.into()),
        }
    }

    /// What to write to standard error after the node has answered with `rows`, also with `-q`:
    /// what was accepted but has no effect, and what a policy does.
    pub fn warning(&self, rows: &[String]) -> Option<String> {
        self.task.warning(&self.shown(rows))
    }

    fn shown<'a>(&'a self, rows: &'a [String]) -> Shown<'a> {
        Shown {
            tool: self,
            style: self.plan.style,
            rows,
        }
    }

    /// The end of a command whose call has failed.
    pub fn failed(&self, failure: Failure) -> Exit {
        let Failure { kind, text, hint } = failure;
        let node = &self.called;
        let seconds = self.timeout.as_secs();
        let is_idempotent_stop = matches!(
            self.procedure(),
            Procedure::Stop {
                is_idempotent: true,
                ..
            }
        );

        match kind {
            Cause::Unreachable if is_idempotent_stop => {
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
            Cause::Denied => {
                let hint = "The cluster's name and secret come from a node's configuration file: \
                            name it with --config.";
                Failure::new(kind, format!("{text}\n{hint}")).into()
            }
            _ if hint == Hint::OtherVhost && !self.names_vhost => Failure::new(
                kind,
                format!("{text}\nFor another virtual host, use --vhost."),
            )
            .into(),
            // While a node starts or is stopped, health checks fail with their usual status.
            Cause::Temporary | Cause::Usage if self.plan.is_health_check => {
                Failure::new(Cause::Unavailable, text).into()
            }
            _ => Failure::new(kind, text).into(),
        }
    }

    /// Addresses that [`Invocation::judge`] expects to be reachable: the node's listeners, if the
    /// command is `check_port_connectivity`. `node` is the address at which the node answered.
    pub fn ports_to_connect(&self, rows: &[String], node: &str) -> Vec<String> {
        let Procedure::CheckPorts { address } = self.procedure() else {
            return Vec::new();
        };
        let (node_host, _) = node.rsplit_once(':').unwrap_or(("127.0.0.1", ""));

        // If the answer cannot be read, `judge` says so.
        let status = NodeStatus::from_rows(rows).unwrap_or_default();
        let mut addresses = Vec::new();
        for listener in &status.listeners {
            let host = match (address, listener.interface.as_str()) {
                (Some(address), _) => address,
                (None, "" | "0.0.0.0" | "::" | "[::]") => node_host.trim_matches(['[', ']']),
                (None, interface) => interface,
            };
            if host.contains(':') {
                addresses.push(format!("[{host}]:{}", listener.port));
            } else {
                addresses.push(format!("{host}:{}", listener.port));
            }
        }
        addresses
    }

    /// The result if some of [`Invocation::ports_to_connect`] are not reachable.
    pub fn ports_failed(&self, rows: &[String], ports: &[String]) -> Exit {
        let status = NodeStatus::from_rows(rows).unwrap_or_default();
        let text = format!(
            "Connection to ports of the following listeners on node {} failed: {}",
            status.node,
            ports.join(", ")
        );
        CheckResult::failed(text).print(self.plan.style).into()
    }
}

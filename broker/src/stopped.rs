//! Answers the operator's tool while the node is stopped (`stop_app`). Nothing else uses the node's
//! data, so it can be reset here, and the node can join another cluster.

use std::sync::Arc;

use tokio::sync::mpsc;
use warren_api::call::Call;
use warren_api::{
    AuditTrail, Cause, Details, Effect, Failure, Hint, MemberRow, Operation as _, json, naming,
};
use warren_cluster::tls::Credentials;
use warren_cluster::transport::AdminAnswer;
use warren_config::Config;
use warren_directory::reset;
use warren_directory::stage::Stage;
use warren_host::data_dir::{INCARNATION_FILE, store_next_incarnation};
use warren_machines::metadata::{GROUP_ID, MetadataMachine};
use warren_operations::cluster::joining::AdmitNode;
use warren_operations::cluster::lookup::FindNode;
use warren_operations::cluster_port::send_rows;
use warren_operations::node::environment::{NodeEnvironment, ShowEnvironment};
use warren_operations::node::process::{
    AwaitStartup, ForceBoot, IdentifyProcess, JoinCluster, Ping, ProcessRow, Reset, StartApp, Stop,
    StopApp,
};
use warren_operations::node::status::{ShowStatus, StoppedStatus};

use crate::joining;
use crate::process::wait_for_termination_signal;
use crate::recovery::OpenOfflineStoreFn;

/// The answer to a call: a JSON document for each row, or a failure.
type Rows = Result<Vec<String>, Failure>;

/// What the process does once it has answered an operator's request.
enum AfterCall {
    StayStopped,
    Exit,
    Restart(Stage),
}

/// A node whose process runs, but whose replicas and listeners for clients do not.
pub(crate) struct StoppedNode {
    pub(crate) config: Config,
    pub(crate) tls: Option<Credentials>,
    /// Opens the node's store. It is opened anew for each request that needs it, because a reset
    /// deletes it and a forced recovery locks it.
    pub(crate) open_offline_store: OpenOfflineStoreFn,
    /// Why the last operator command failed. The command-line tool gets this reason as the answer
    /// to its next retry.
    pub(crate) last_failure_reason: Option<String>,
}

impl StoppedNode {
    /// Answers admin calls until a call (such as `start_app`) or a signal ends the stopped stage.
    /// Returns the process's next stage, if any.
    pub(crate) async fn serve(
        mut self,
        calls_rx: &mut mpsc::Receiver<(String, AdminAnswer)>,
    ) -> anyhow::Result<Option<Stage>> {
        let terminated = wait_for_termination_signal();
        tokio::pin!(terminated);
        loop {
            let (call, answer) = tokio::select! {
                signal = &mut terminated => return signal.map(|()| None),
                Some(call) = calls_rx.recv() => call,
            };

            let mut after_call = AfterCall::StayStopped;
            let rows = self.handle_admin_call(&call, &mut after_call).await;
            send_rows(rows, answer).await;
            match after_call {
                AfterCall::StayStopped => {}
                AfterCall::Exit => return Ok(None),
                AfterCall::Restart(stage) => return Ok(Some(stage)),
            }
        }
    }

    /// Answers an operator's request to a node that no cluster has admitted yet.
    pub(crate) async fn answer_while_joining(&self, call: &str, answer: AdminAnswer) {
        let waiting_text = format!(
            "{} is waiting to join a cluster: see its log",
            self.config.node.name
        );
        let rows = Call::decode(call).and_then(|call| match call.name.as_str() {
            Ping::NAME => Ok(Vec::new()),
            FindNode::NAME => self.find_node(call),
            AdmitNode::NAME => Err(Failure::new(Cause::Temporary, waiting_text)),
            _ => Err(Failure::new(Cause::Unavailable, waiting_text)),
        });
        send_rows(rows, answer).await;
    }

    /// Carries out an operator's request. Sets `after_call` if the process should then exit or
    /// restart.
    async fn handle_admin_call(&mut self, call: &str, after_call: &mut AfterCall) -> Rows {
        let call = Call::decode(call)?;
        let process = ProcessRow::own(&self.config.node.name);
        match call.name.as_str() {
            Ping::NAME | StopApp::NAME => Ok(Vec::new()),
            FindNode::NAME => self.find_node(call),
            ShowStatus::NAME => Ok(vec![json::write(&StoppedStatus::of(&self.config))]),
            ShowEnvironment::NAME => Ok(vec![json::write(&NodeEnvironment::of(&self.config))]),
            IdentifyProcess::NAME => Ok(vec![json::write(&process)]),
            AwaitStartup::NAME | AdmitNode::NAME => {
                let failure = Failure::new(Cause::Temporary, "the node is stopped");
                Err(failure.with_hint(Hint::MayHaveCluster))
            }
            Stop::NAME => {
                *after_call = AfterCall::Exit;
                self.audit(Stop::NAME, Stop {}.effect(), None);
                Ok(vec![json::write(&process)])
            }
            StartApp::NAME => {
                let failure =
                    self.restart_in(Stage::Serves, "the node is about to start", after_call);
                self.audit(
                    StartApp::NAME,
                    Effect::Changes(Details::new()),
                    Some(&failure),
                );
                Err(failure)
            }
            Reset::NAME => {
                let reset: Reset = call.read()?;
                let result = self.reset(reset.force, after_call);
                self.audit(Reset::NAME, reset.effect(), result.as_ref().err());
                result
            }
            JoinCluster::NAME => {
                let join: JoinCluster = call.read()?;
                let result = self.join(&join.address).await.map_err(failure_from_error);
                self.audit(JoinCluster::NAME, join.effect(), result.as_ref().err());
                result.map(|()| Vec::new())
            }
            ForceBoot::NAME => {
                self.audit(ForceBoot::NAME, ForceBoot {}.effect(), None);
                Ok(Vec::new())
            }
            _ => Err(Failure::not_running()),
        }
    }

    /// Logs a change as the audit trail of a running node does. A stopped node keeps no records.
    fn audit(&self, operation: &str, effect: Effect, failure: Option<&Failure>) {
        let trail = AuditTrail::new(Arc::default(), self.config.node.name.clone());
        trail.record_while_stopped(operation, effect, failure);
    }

    /// Leaves the cluster and deletes the node's data. With `force`, the cluster is not told.
    fn reset(&mut self, force: bool, after_call: &mut AfterCall) -> Rows {
        if !force {
            let others = self.other_members().map_err(failure_from_error)?;
            if !others.is_empty() {
                let text = "the node is about to leave its cluster";
                return Err(self.restart_in(Stage::Leaves, text, after_call));
            }
        }

        reset::delete_node_data(&self.config.node.data_dir).map_err(failure_from_error)?;
        tracing::warn!(
            force,
            "an operator has reset the node: its data was deleted"
        );
        Ok(Vec::new())
    }

    /// Resolves a node's name to its address, for the command-line tool.
    fn find_node(&self, call: Call) -> Rows {
        let FindNode { name: wanted } = call.read()?;
        let own_name = &self.config.node.name;
        let others = self.other_members().unwrap_or_default();
        let Some(member) = naming::find_member(&wanted, own_name, &others) else {
            let text = format!("{wanted} is not a node that {own_name} knows");
            return Err(Failure::new(Cause::Unavailable, text));
        };
        Ok(vec![json::write(&member)])
    }

    /// Makes the process restart in `stage`, and returns the temporary failure `text`, so that
    /// the command-line tool retries. If the previous restart failed, returns the reason for
    /// that instead, and does not restart.
    fn restart_in(&mut self, stage: Stage, text: &str, after_call: &mut AfterCall) -> Failure {
        if let Some(reason) = self.last_failure_reason.take() {
            return Failure::refused(reason);
        }
        *after_call = AfterCall::Restart(stage);
        Failure::new(Cause::Temporary, text)
    }

    /// Joins the cluster of the node at `address`. As in RabbitMQ, this deletes this node's data,
    /// but only after the cluster has accepted this node.
    async fn join(&self, address: &str) -> anyhow::Result<()> {
        if self.is_own_address(address) {
            anyhow::bail!("cannot cluster node with itself: {}", self.config.node.name);
        }

        let others = self.other_members()?;
        if others.iter().any(|other| other.address == address) {
            return Ok(());
        }
        if !others.is_empty() {
            let names: Vec<&str> = others.iter().map(|other| other.name.as_str()).collect();
            anyhow::bail!(
                "the node is part of a cluster with {}: reset it first",
                names.join(", ")
            );
        }

        // The id of the new data directory. It tells the cluster that this node starts with empty
        // data.
        let data_dir = &self.config.node.data_dir;
        let data_dir_id = store_next_incarnation(&data_dir.join(INCARNATION_FILE))?;
        let version = crate::cluster_port::supported_versions().newest_supported();
        let request = warren_operations::cluster::joining::AdmitNode::for_node(
            &self.config,
            data_dir_id,
            version,
        )?;
        let answer = joining::send_join_request(&self.config, address, self.tls.clone(), &request)
            .await
            .map_err(|error| anyhow::anyhow!("{}", error.text))?;

        reset::delete_node_data(data_dir)?;
        joining::store_join_answer(data_dir, data_dir_id, answer)?;
        Ok(())
    }

    /// Whether `address` is this node's cluster port, by its advertised or a loopback address.
    fn is_own_address(&self, address: &str) -> bool {
        let cluster = &self.config.cluster;
        let port = cluster.listen.port();
        let is_loopback = ["127.0.0.1", "localhost", "[::1]"]
            .iter()
            .any(|host| format!("{host}:{port}") == address);
        is_loopback
            || cluster
                .advertised_address(&self.config.node.name)
                .to_string()
                == address
    }

    /// The other members of this node's cluster: those in its stored metadata, or else those in the
    /// answer to its join request.
    fn other_members(&self) -> anyhow::Result<Vec<MemberRow>> {
        let mut members = match joining::read_join_record(&self.config.node.data_dir)? {
            Some(joined) => joined.answer.members,
            None => Vec::new(),
        };
        if let Some(replicas) = (self.open_offline_store)(&self.config)? {
            let mut machine = MetadataMachine::new();
            let replay = replicas.replay_log(GROUP_ID, &mut machine)?;
            if replay.is_replayed() && !machine.catalog().cluster_id().is_empty() {
                members = MemberRow::all(machine.catalog());
            }
        }

        members.retain(|member| member.name != self.config.node.name);
        Ok(members)
    }
}

/// Converts an error, with all its causes, into the answer to an operator's request.
fn failure_from_error(error: anyhow::Error) -> Failure {
    Failure::new(Cause::Failed, format!("{error:#}"))
}

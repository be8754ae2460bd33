//! Answers the operator's tool while the node is stopped (`stop_app`). Nothing else uses the node's
//! data, so it can be reset here, and the node can join another cluster.

use std::ops::ControlFlow;

use serde_json::json;
use tokio::sync::mpsc;
use warren_admin::{environment, send_rows};
use warren_admin_api::{Cause, Failure, MemberRow, ProcessRow, Request, Rows, naming};
use warren_cluster::tls::Credentials;
use warren_cluster::transport::AdminAnswer;
use warren_config::Config;
use warren_directory::reset;
use warren_directory::stage::Stage;
use warren_host::data_dir::{INCARNATION, next_incarnation};
use warren_machines::metadata::{GROUP, MetadataMachine};

use crate::joining;
use crate::process::terminated;
use crate::recovery::OpenReplicas;

/// Whether the stopped stage ends once a call is answered, and the process's next stage if it has
/// one.
type Ending = ControlFlow<Option<Stage>>;

pub(crate) struct StoppedNode {
    pub(crate) config: Config,
    pub(crate) tls: Option<Credentials>,
    /// The store is opened for each call that needs it, because a reset deletes it and a forced
    /// recovery locks it.
    pub(crate) open_replicas: OpenReplicas,
    /// Why the last operator command failed. The next retry by the command-line tool takes this
    /// reason.
    pub(crate) failed: Option<String>,
}

impl StoppedNode {
    /// Answers admin calls until a call (such as `start_app`) or a signal ends the stopped stage.
    /// Returns the process's next stage, if any.
    pub(crate) async fn serve(
        mut self,
        calls_rx: &mut mpsc::Receiver<(String, AdminAnswer)>,
    ) -> anyhow::Result<Option<Stage>> {
        let terminated = terminated();
        tokio::pin!(terminated);
        let next = loop {
            let (call, answer) = tokio::select! {
                signal = &mut terminated => { signal?; break None }
                Some(call) = calls_rx.recv() => call,
            };
            let mut ending = Ending::Continue(());
            send_rows(self.answer(&call, &mut ending).await, answer).await;
            if let Ending::Break(next) = ending {
                break next;
            }
        };
        Ok(next)
    }

    /// Answers for a node that no cluster has admitted yet.
    pub(crate) async fn answer_while_joining(&self, call: &str, answer: AdminAnswer) {
        let waits = format!(
            "{} is waiting to join a cluster: see its log",
            self.config.node.name
        );
        let rows = Request::decode(call).and_then(|request| match request.verb.as_str() {
            "ping" => Ok(Vec::new()),
            "find_node" => self.find_node(request.name("name")),
            _ => Err(Failure::new(Cause::Unavailable, waits)),
        });
        send_rows(rows, answer).await;
    }

    async fn answer(&mut self, call: &str, ending: &mut Ending) -> Rows {
        let request = Request::decode(call)?;
        let node = &self.config.node;
        let row = |row: serde_json::Value| Ok(vec![row.to_string()]);
        match request.verb.as_str() {
            "ping" | "stop_app" | "force_boot" => Ok(Vec::new()),
            "find_node" => self.find_node(request.name("name")),
            "status" => row(json!({
                "node": node.name,
                "rabbitmq_version": warren_model::RABBITMQ_VERSION,
                "pid": std::process::id(),
                "data_directory": node.data_dir.display().to_string(),
            })),
            "await_startup" | "admit_node" => {
                Err(Failure::new(Cause::Temporary, "the node is stopped"))
            }
            "process" => row(json!(ProcessRow::own(&node.name))),
            "stop" => {
                *ending = Ending::Break(None);
                row(json!(ProcessRow::own(&node.name)))
            }
            "environment" => row(environment::of(&self.config)),
            "start_app" => self.order("the node is about to start", Stage::Serves, ending),
            "reset" => request
                .check()
                .and_then(|()| self.reset(request.is_set("force"), ending)),
            "join_cluster" => self
                .join(request.name("address"))
                .await
                .map(|()| Vec::new())
                .map_err(failure),
            _ => Err(Failure::not_running()),
        }
    }

    /// Leaves the cluster and deletes the node's data. With `force`, the cluster is not told.
    fn reset(&mut self, force: bool, ending: &mut Ending) -> Rows {
        if !force
            && !others(&self.config, self.open_replicas)
                .map_err(failure)?
                .is_empty()
        {
            return self.order(
                "the node is about to leave its cluster",
                Stage::Leaves,
                ending,
            );
        }
        reset::empty(&self.config.node.data_dir).map_err(failure)?;
        tracing::warn!(
            force,
            "an operator has reset the node: its data was deleted"
        );
        Ok(Vec::new())
    }

    /// Resolves a node's name to its address, for the command-line tool.
    fn find_node(&self, wanted: &str) -> Rows {
        let own = &self.config.node.name;
        let others = others(&self.config, self.open_replicas).unwrap_or_default();
        let unknown = || {
            Failure::new(
                Cause::Unavailable,
                format!("{wanted} is not a node that {own} knows"),
            )
        };
        Ok(vec![
            json!(naming::find_member(wanted, own, &others).ok_or_else(unknown)?).to_string(),
        ])
    }

    /// Restarts the process in `stage` and tells the tool to retry. If the previous attempt failed,
    /// the retry gets the reason instead.
    fn order(&mut self, text: &str, stage: Stage, ending: &mut Ending) -> Rows {
        if let Some(reason) = self.failed.take() {
            return Err(Failure::refused(reason));
        }
        *ending = Ending::Break(Some(stage));
        Err(Failure::new(Cause::Temporary, text))
    }

    /// Joins the cluster of the node at `address`. As in RabbitMQ, this deletes this node's data,
    /// but only after the cluster has accepted this node.
    async fn join(&self, address: &str) -> anyhow::Result<()> {
        let data_dir = &self.config.node.data_dir;
        let own = &self.config.cluster;
        let port = own.listen.port();
        let names = ["127.0.0.1", "localhost", "[::1]"].map(|host| format!("{host}:{port}"));
        if names.iter().any(|name| name == address)
            || own.advertised_address(&self.config.node.name).to_string() == address
        {
            anyhow::bail!("cannot cluster node with itself: {}", self.config.node.name);
        }
        let others = others(&self.config, self.open_replicas)?;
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
        let data_dir_id = next_incarnation(&data_dir.join(INCARNATION))?;
        let request = Request::join(
            &self.config,
            data_dir_id,
            crate::cluster_port::versions().supported(),
        )?;
        let answer = joining::send_join_request(&self.config, address, self.tls.clone(), &request).await;
        let answer = answer.map_err(|error| anyhow::anyhow!("{}", error.text))?;
        reset::empty(data_dir)?;
        joining::store_answer(data_dir, data_dir_id, answer).map(drop)
    }
}

fn failure(error: anyhow::Error) -> Failure {
    Failure::new(Cause::Failed, format!("{error:#}"))
}

/// The other members of this node's cluster, according to its data directory.
fn others(config: &Config, open_replicas: OpenReplicas) -> anyhow::Result<Vec<MemberRow>> {
    let data_dir = &config.node.data_dir;
    let mut members = joining::read(data_dir)?
        .map(|joined| joined.answer.members)
        .unwrap_or_default();
    if let Some(replicas) = open_replicas(config)? {
        let mut machine = MetadataMachine::new();
        if replicas.replay(GROUP, &mut machine)?.is_replayed()
            && !machine.catalog().cluster_id().is_empty()
        {
            members = MemberRow::all(machine.catalog());
        }
    }
    members.retain(|member| member.name != config.node.name);
    Ok(members)
}

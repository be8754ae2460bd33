//! Answers the operator's tool while the node is stopped (`stop_app`). Nothing else uses the node's data, so it can be
//! reset here, and the node can join another cluster.

use tokio::sync::mpsc;
use warren_admin::environment;
use warren_admin_api::naming;
use warren_admin_api::{MemberRow, NodeCall, ProcessRow, Request, StatusRow, status};
use warren_cluster::tls::Credentials;
use warren_cluster::transport::AdminAnswer;
use warren_config::Config;
use warren_core::metadata::GROUP;
use warren_core::metadata::MetadataMachine;
use warren_host::data_dir::{DIRECTORY, INCARNATION, next_incarnation, store_number};
use warren_runtime::reset;
use warren_runtime::stage::Stage;

use crate::joining::{self, Joined};
use crate::process::terminated;
use crate::recovery::OpenReplicas;

/// The exit status and error message of a failed operator command.
type Failure = (u8, String);

/// The answer to a call. If `next` is set, [`StoppedNode::serve`] sends the answer and then returns that value.
struct Answer {
    rows: Result<Vec<String>, Failure>,
    next: Option<Option<Stage>>,
}

impl From<Result<Vec<String>, Failure>> for Answer {
    fn from(rows: Result<Vec<String>, Failure>) -> Self {
        Self { rows, next: None }
    }
}

pub(crate) struct StoppedNode {
    pub(crate) config: Config,
    pub(crate) tls: Option<Credentials>,
    /// The store is opened for each call that needs it, because a reset deletes it and a forced recovery locks it.
    pub(crate) open_replicas: OpenReplicas,
    /// Why the last operator command failed. The next retry by the command-line tool takes this reason.
    pub(crate) failed: Option<String>,
}

impl StoppedNode {
    /// Answers admin calls until a call (such as `start_app`) or a signal ends the stopped stage. Returns the process's
    /// next stage, if any.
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
            let Answer { rows, next } = self.answer(&call).await;
            send(rows, answer).await;
            if let Some(next) = next {
                break next;
            }
        };
        Ok(next)
    }

    /// Answers for a node that no cluster has admitted yet.
    pub(crate) async fn answer_while_joining(&self, call: &str, answer: AdminAnswer) {
        let rows = match Request::decode(call) {
            Ok(Request::Ping) => Ok(Vec::new()),
            Ok(Request::FindNode { name }) => self.find_node(&name),
            _ => Err((
                status::UNAVAILABLE,
                format!("{} is waiting to join a cluster: see its log", self.config.node.name),
            )),
        };
        send(rows, answer).await;
    }

    async fn answer(&mut self, call: &str) -> Answer {
        let request = match Request::decode(call) {
            Ok(request) => request,
            Err(error) => {
                return Err((status::USAGE, format!("the node does not understand the call: {error}"))).into();
            }
        };
        let done = || Ok(Vec::new()).into();
        let Request::Node(call) = request else {
            return match request {
                Request::Ping => done(),
                Request::FindNode { name } => self.find_node(&name).into(),
                Request::Status => Ok(vec![row(&self.status())]).into(),
                Request::AwaitStartup | Request::JoinCluster { .. } => {
                    Err((status::TEMPORARY, "the node is stopped".to_owned())).into()
                }
                _ => Err((status::USAGE, NOT_RUNNING.to_owned())).into(),
            };
        };
        match call {
            NodeCall::Process => Ok(vec![row(&ProcessRow::own(&self.config.node.name))]).into(),
            NodeCall::Stop => {
                Answer { rows: Ok(vec![row(&ProcessRow::own(&self.config.node.name))]), next: Some(None) }
            }
            NodeCall::Environment => Ok(vec![environment::of(&self.config).to_string()]).into(),
            NodeCall::StopApp | NodeCall::ForceBoot => done(),
            NodeCall::StartApp => self.order("the node is about to start", Stage::Serves),
            NodeCall::Reset { force } => match others(&self.config, self.open_replicas) {
                Ok(others) if !force && !others.is_empty() => {
                    self.order("the node is about to leave its cluster", Stage::Leaves)
                }
                Err(error) if !force => failure(&error).into(),
                Ok(_) | Err(_) => match reset::empty(&self.config.node.data_dir) {
                    Ok(()) => {
                        tracing::warn!(force, "an operator has reset the node: its data was deleted");
                        done()
                    }
                    Err(error) => failure(&error).into(),
                },
            },
            NodeCall::Join { address } => match self.join(&address).await {
                Ok(()) => done(),
                Err(error) => failure(&error).into(),
            },
            NodeCall::Report
            | NodeCall::SetLogLevel { .. }
            | NodeCall::ClearPassword { .. }
            | NodeCall::SetMemoryPart { .. }
            | NodeCall::SetMemoryBytes { .. }
            | NodeCall::ForceAlarm { .. }
            | NodeCall::SetDiskFreeLimit { .. }
            | NodeCall::SetDiskFreePart { .. }
            | NodeCall::SetConsumerTimeout { .. }
            | NodeCall::SuspendListeners
            | NodeCall::ResumeListeners
            | NodeCall::Trace { .. }
            | NodeCall::ListUnresponsiveQueues { .. } => Err((status::USAGE, NOT_RUNNING.to_owned())).into(),
        }
    }

    fn status(&self) -> StatusRow {
        StatusRow {
            node: self.config.node.name.clone(),
            rabbitmq_version: warren_core::RABBITMQ_VERSION.to_owned(),
            pid: u64::from(std::process::id()),
            data_directory: self.config.node.data_dir.display().to_string(),
            ..StatusRow::default()
        }
    }

    /// Resolves a node's name to its address, for the command-line tool.
    fn find_node(&self, wanted: &str) -> Result<Vec<String>, Failure> {
        let own = self.config.node.name.as_str();
        let others = others(&self.config, self.open_replicas).unwrap_or_default();
        let known: Vec<naming::Known<'_>> =
            others.iter().map(|other| naming::Known::new(&other.name, &other.address)).collect();
        let host = warren_host::process::host_name();
        let here = naming::Here { host: &host, node: Some(own) };
        let found = naming::find(wanted, here, &known);
        let name = found.ok_or_else(|| (status::UNAVAILABLE, format!("{wanted} is not a node that {own} knows")))?;
        let address = others.iter().find(|other| other.name == name);
        Ok(vec![row(&MemberRow {
            name: name.to_owned(),
            address: address.map(|other| other.address.clone()).unwrap_or_default(),
        })])
    }

    /// Restarts the process in `stage` and tells the tool to retry. If the previous attempt failed, the retry gets the
    /// reason instead.
    fn order(&mut self, text: &str, stage: Stage) -> Answer {
        match self.failed.take() {
            Some(reason) => Err((status::UNAVAILABLE, reason)).into(),
            None => Answer { rows: Err((status::TEMPORARY, text.to_owned())), next: Some(Some(stage)) },
        }
    }

    /// Joins the cluster of the node at `address`. As in RabbitMQ, this deletes this node's data, but only after the
    /// cluster has accepted this node.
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
            anyhow::bail!("the node is part of a cluster with {}: reset it first", names.join(", "));
        }
        // The id of the new data directory. It tells the cluster that this node starts with empty data.
        let data_dir_id = next_incarnation(&data_dir.join(INCARNATION))?;
        let request = Request::join(&self.config, data_dir_id)?;
        let answer = joining::ask(&self.config, address, self.tls.clone(), &request).await;
        let answer = answer.map_err(|error| anyhow::anyhow!("{}", error.text))?;
        reset::empty(data_dir)?;
        store_number(&data_dir.join(DIRECTORY), data_dir_id)?;
        let joined = Joined { data_dir_id, begun: false, answer };
        joining::write(data_dir, &joined)
    }
}

const NOT_RUNNING: &str = "this command requires the 'rabbit' app to be running on the target node. \
    Start it with 'rabbitmqctl start_app'.";

async fn send(rows: Result<Vec<String>, Failure>, answer: AdminAnswer) {
    match rows {
        Ok(rows) => {
            for row in rows {
                // The caller may have disconnected.
                let _gone = answer.row(row).await;
            }
            answer.finish();
        }
        Err((status, text)) => answer.fail(u32::from(status), text),
    }
}

fn failure(error: &anyhow::Error) -> Result<Vec<String>, Failure> {
    Err((status::SOFTWARE, format!("{error:#}")))
}

fn row(row: &impl serde::Serialize) -> String {
    serde_json::to_string(row).expect("rows are structs of text and numbers")
}

/// The other members of this node's cluster, according to its data directory.
fn others(config: &Config, open_replicas: OpenReplicas) -> anyhow::Result<Vec<MemberRow>> {
    let data_dir = &config.node.data_dir;
    let mut members = joining::read(data_dir)?.map(|joined| joined.answer.members).unwrap_or_default();
    if let Some(replicas) = open_replicas(config)? {
        let mut machine = MetadataMachine::new();
        if replicas.replay(GROUP, &mut machine)? {
            let catalog = machine.catalog();
            if !catalog.cluster_id().is_empty() {
                let known = catalog
                    .nodes()
                    .map(|(_, known)| MemberRow { name: known.name.clone(), address: known.address.clone() });
                members = known.collect();
            }
        }
    }
    members.retain(|member| member.name != config.node.name);
    Ok(members)
}

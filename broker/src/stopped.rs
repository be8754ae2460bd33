//! The process of a stopped node (`stop_app`). It answers the operator's tool and tells other nodes that this one is
//! down. Nothing else uses the node's data, so it can be reset here, and the node can join another cluster.

use std::sync::Arc;

use anyhow::Context as _;
use tokio::sync::mpsc;
use warren_cluster::NodeId;
use warren_cluster::log::Identity;
use warren_cluster::offline::Replicas;
use warren_cluster::tls::{Callers, Credentials};
use warren_cluster::transport::{
    self, AdminAnswer, AdminHandler, Envelope, GrpcTransport, Inbox, PeerState, Refused, SnapshotOffer, SnapshotSink,
};
use warren_core::metadata::GROUP;
use warren_core::metadata::MetadataMachine;
use warren_core::name::node_id;
use warren_runtime::clock;
use warren_runtime::data_dir::{DIRECTORY, INCARNATION, LOG, next_incarnation, store_number, stored_number};
use warren_runtime::reset;
use warren_runtime::stage::Stage;

use crate::admin::protocol::{MemberRow, NodeCall, ProcessRow, Request, StatusRow, status};
use crate::admin::{environment, naming};
use crate::config::Config;
use crate::joining::{self, Joined};
use crate::process::terminated;
use crate::renewal;

/// Calls that may wait while another one is handled.
const CALLS_MAX: usize = 16;

/// Answers calls until an operator starts or resets the node, and returns the process's next stage. Returns `None` if
/// the process should end.
pub async fn run(config: Config, failed: Option<String>) -> anyhow::Result<Option<Stage>> {
    let tls = config.cluster.tls_files();
    let tls = tls.map(|files| Credentials::read(files, Callers::Verified));
    let tls = tls.transpose().context("cluster.tls_*")?;
    actix::spawn(renewal::watch(tls.iter().cloned().collect())?);
    let data_dir = &config.node.data_dir;
    let identity = transport::Identity {
        cluster: config.cluster.name.clone(),
        name: config.node.name.clone(),
        node: node_id(&config.node.name),
        // The incarnation that has just ended.
        incarnation: stored_number(&data_dir.join(INCARNATION))?,
        data_dir_id: stored_number(&data_dir.join(DIRECTORY))?,
        address: String::new(),
        membership: transport::Membership::default(),
        versions: warren_cluster::version::Versions::default(),
        secret: transport::Secret::new(config.cluster.link_secret().as_bytes().to_vec()),
        now_ms: clock::own_ms,
    };
    let options = transport::Options {
        unreachable_after_ms: config.cluster.silence_ms,
        tls: tls.clone(),
        is_stopped: true,
        ..transport::Options::default()
    };
    let (calls_tx, mut calls) = mpsc::channel(CALLS_MAX);
    let listen = config.cluster.listen.resolve()?;
    let links = GrpcTransport::start(
        identity,
        listen,
        Vec::new(),
        options,
        Arc::new(NullInbox),
        Arc::new(CallQueue(calls_tx)),
    )?;
    tracing::info!(node = config.node.name, cluster = %config.cluster.listen, "the node is stopped, and waits for an operator");
    let mut stopped = StoppedNode { config, tls, failed };
    let terminated = terminated();
    tokio::pin!(terminated);
    let next = loop {
        let (call, answer) = tokio::select! {
            signal = &mut terminated => { signal?; break None }
            Some(call) = calls.recv() => call,
        };
        let Answer { rows, next } = stopped.answer(&call).await;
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
        if let Some(next) = next {
            break next;
        }
    };
    tokio::task::spawn_blocking(move || links.shutdown()).await?;
    Ok(next)
}

/// Receives nothing, because a stopped node accepts no links.
struct NullInbox;

impl Inbox for NullInbox {
    fn deliver(&self, _from: NodeId, _envelope: Envelope) {}

    fn peer_changed(&self, _node: NodeId, _state: PeerState) {}

    fn link_reset(&self, _node: NodeId) {}

    fn snapshot_begin(&self, _from: NodeId, _offer: SnapshotOffer) -> Result<Box<dyn SnapshotSink>, Refused> {
        Err(Refused("the node is stopped".to_owned()))
    }
}

/// Queues calls for [`StoppedNode`].
struct CallQueue(mpsc::Sender<(String, AdminAnswer)>);

impl AdminHandler for CallQueue {
    fn call(&self, call: String, answer: AdminAnswer) {
        if let Err(error) = self.0.try_send((call, answer)) {
            let (_, answer) = error.into_inner();
            answer.fail(u32::from(status::TEMPORARY), "too many calls wait for an answer");
        }
    }
}

/// An exit status and a text.
type Failure = (u8, String);

/// The answer to a call. If `next` is set, [`run`] sends the answer and then returns that value.
struct Answer {
    rows: Result<Vec<String>, Failure>,
    next: Option<Option<Stage>>,
}

impl From<Result<Vec<String>, Failure>> for Answer {
    fn from(rows: Result<Vec<String>, Failure>) -> Self {
        Self { rows, next: None }
    }
}

struct StoppedNode {
    config: Config,
    tls: Option<Credentials>,
    /// Why the last command failed. It is reported once.
    failed: Option<String>,
}

impl StoppedNode {
    async fn answer(&mut self, call: &str) -> Answer {
        let request: Request = match serde_json::from_str(call) {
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
            NodeCall::Stop => Answer {
                rows: Ok(vec![row(&ProcessRow::own(&self.config.node.name))]),
                next: Some(None),
            },
            NodeCall::Environment => Ok(vec![environment::of(&self.config).to_string()]).into(),
            NodeCall::StopApp | NodeCall::ForceBoot => done(),
            NodeCall::StartApp => self.order("the node is about to start", Stage::Serves),
            NodeCall::Reset { force } => match others(&self.config) {
                Ok(others) if !force && !others.is_empty() => {
                    self.order("the node is about to leave its cluster", Stage::Leaves)
                }
                Err(error) if !force => failure(&error).into(),
                Ok(_) | Err(_) => match reset::empty(&self.config.node.data_dir) {
                    Ok(()) => {
                        tracing::warn!(force, "an operator has reset the node: it holds nothing any more");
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
            rabbitmq_version: warren_runtime::RABBITMQ_VERSION.to_owned(),
            pid: u64::from(std::process::id()),
            data_directory: self.config.node.data_dir.display().to_string(),
            ..StatusRow::default()
        }
    }

    /// Resolves a node's name to its address, for the command-line tool.
    fn find_node(&self, wanted: &str) -> Result<Vec<String>, Failure> {
        let own = self.config.node.name.as_str();
        let others = others(&self.config).unwrap_or_default();
        let known: Vec<naming::Known<'_>> = others
            .iter()
            .map(|other| naming::Known::new(&other.name, &other.address))
            .collect();
        let host = naming::this_host();
        let here = naming::Here {
            host: &host,
            node: Some(own),
        };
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
            None => Answer {
                rows: Err((status::TEMPORARY, text.to_owned())),
                next: Some(Some(stage)),
            },
        }
    }

    /// Joins the cluster of the node at that address. As in RabbitMQ this deletes the node's data, but only once the
    /// cluster has accepted it.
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
        let others = others(&self.config)?;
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
        // The cluster recognizes a node with a new data directory by this number.
        let directory = next_incarnation(&data_dir.join(INCARNATION))?;
        let call = serde_json::to_string(&joining::request(&self.config, directory)?)?;
        let answer = joining::ask(&self.config, address, self.tls.clone(), call).await;
        let answer = answer.map_err(|error| anyhow::anyhow!("{}", error.text))?;
        reset::empty(data_dir)?;
        store_number(&data_dir.join(DIRECTORY), directory)?;
        let joined = Joined {
            directory,
            begun: false,
            answer,
        };
        joining::write(data_dir, &joined)
    }
}

const NOT_RUNNING: &str = "this command requires the 'rabbit' app to be running on the target node. \
    Start it with 'rabbitmqctl start_app'.";

fn failure(error: &anyhow::Error) -> Result<Vec<String>, Failure> {
    Err((status::SOFTWARE, format!("{error:#}")))
}

fn row(row: &impl serde::Serialize) -> String {
    serde_json::to_string(row).expect("rows are structs of text and numbers")
}

/// The other members of this node's cluster, according to its data directory.
fn others(config: &Config) -> anyhow::Result<Vec<MemberRow>> {
    let data_dir = &config.node.data_dir;
    let mut members = joining::read(data_dir)?
        .map(|joined| joined.answer.members)
        .unwrap_or_default();
    let path = data_dir.join(LOG);
    if path.exists() {
        let identity = Identity {
            cluster: config.cluster.name.clone(),
            node: config.node.name.clone(),
        };
        let mut machine = MetadataMachine::new();
        if Replicas::open(path, &identity)?.replay(GROUP, &mut machine)? {
            let catalog = machine.catalog();
            if !catalog.cluster_id().is_empty() {
                let known = catalog.nodes().map(|(_, known)| MemberRow {
                    name: known.name.clone(),
                    address: known.address.clone(),
                });
                members = known.collect();
            }
        }
    }
    members.retain(|member| member.name != config.node.name);
    Ok(members)
}

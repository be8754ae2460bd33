//! Starts the process of a stopped node (`stop_app`). Its cluster port takes operators' *calls*,
//! which are the requests of the command-line tool, and tells other nodes that this one is down. A
//! node that waits to be admitted to a cluster uses its port in the same way.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use tokio::sync::mpsc;
use warren_api::Cause;
use warren_cluster::NodeId;
use warren_cluster::tls::Credentials;
use warren_cluster::transport::{
    self, AdminAnswer, AdminError, AdminHandler, Envelope, GrpcTransport, Inbox, PeerState,
    SnapshotOffer, SnapshotRefused, SnapshotSink,
};
use warren_config::Config;
use warren_directory::stage::Stage;
use warren_host::data_dir::{DIRECTORY_ID_FILE, INCARNATION_FILE, load_number};

use super::data::open_offline_store;
use crate::renewal;
use crate::stopped::StoppedNode;

/// The maximum number of operators' requests that may be queued while another one is handled.
const QUEUED_ADMIN_CALLS_MAX: usize = 16;
/// How long joining may take before the node opens its port for operators' calls. A node that joins
/// sooner is spared opening the port twice.
const QUICK_JOIN_TIMEOUT: Duration = Duration::from_secs(1);

/// Answers operators' requests until one starts or resets the node, and returns the [`Stage`] in
/// which the process restarts. Returns `None` if the process should end.
pub(super) async fn run_stopped(
    config: Config,
    failure_reason: Option<String>,
) -> anyhow::Result<Option<Stage>> {
    let tls =
        crate::cluster_port::read_tls_credentials(&config.cluster).context("cluster.tls_*")?;
    actix::spawn(renewal::watch_credentials(tls.iter().cloned().collect())?);
    let (peer_links, mut calls_rx) = listen_for_admin_calls(&config, tls.clone())?;
    tracing::info!(
        node = config.node.name,
        cluster = %config.cluster.listen,
        "the node is stopped, and waits for an operator"
    );

    let stopped = StoppedNode {
        config,
        tls,
        open_offline_store,
        last_failure_reason: failure_reason,
    };
    let next = stopped.serve(&mut calls_rx).await?;
    tokio::task::spawn_blocking(move || peer_links.shutdown()).await?;
    Ok(next)
}

/// Awaits `joining`, and answers operators' requests such as `ping` on the cluster port meanwhile.
pub(super) async fn answer_calls_during<T>(
    config: &Config,
    tls: Option<&Credentials>,
    joining: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<T> {
    let mut joining = Box::pin(joining);
    if let Ok(joined) = tokio::time::timeout(QUICK_JOIN_TIMEOUT, &mut joining).await {
        return joined;
    }

    let (peer_links, mut calls_rx) = listen_for_admin_calls(config, tls.cloned())?;
    let node = StoppedNode {
        config: config.clone(),
        tls: None,
        open_offline_store,
        last_failure_reason: None,
    };
    let joined = loop {
        tokio::select! {
            joined = &mut joining => break joined,
            Some((call, answer)) = calls_rx.recv() => {
                node.answer_while_joining(&call, answer).await;
            }
        }
    };

    drop(calls_rx);
    tokio::task::spawn_blocking(move || peer_links.shutdown()).await?;
    joined
}

/// Opens the cluster port for operators' requests only. Returns the handle that closes the port,
/// and a channel with the requests, each with the means to answer it.
fn listen_for_admin_calls(
    config: &Config,
    tls: Option<Credentials>,
) -> anyhow::Result<(
    transport::TransportHandle,
    mpsc::Receiver<(String, AdminAnswer)>,
)> {
    let data_dir = &config.node.data_dir;
    // The number of the node's last run, which has just ended.
    let incarnation = load_number(&data_dir.join(INCARNATION_FILE))?;
    let data_dir_id = load_number(&data_dir.join(DIRECTORY_ID_FILE))?;
    let identity = crate::cluster_port::node_identity(config, incarnation, data_dir_id);
    let options = transport::Options {
        unreachable_after_ms: config.cluster.silence_ms,
        tls,
        is_node_stopped: true,
        ..transport::Options::default()
    };

    let (calls_tx, calls_rx) = mpsc::channel(QUEUED_ADMIN_CALLS_MAX);
    let address = config.cluster.listen.resolve()?;
    let inbox = Arc::new(NullInbox);
    let calls = Arc::new(AdminCallQueue(calls_tx));
    let port = GrpcTransport::start(identity, address, Vec::new(), options, inbox, calls)?;
    Ok((port, calls_rx))
}

/// An inbox that ignores all messages, because a stopped node accepts no connections from other
/// nodes.
struct NullInbox;

impl Inbox for NullInbox {
    fn deliver(&self, _from: NodeId, _envelope: Envelope) {}

    fn peer_changed(&self, _node: NodeId, _state: PeerState) {}

    fn peer_link_reset(&self, _node: NodeId) {}

    fn begin_incoming_snapshot(
        &self,
        _from: NodeId,
        _offer: SnapshotOffer,
    ) -> Result<Box<dyn SnapshotSink>, SnapshotRefused> {
        Err(SnapshotRefused("the node is stopped".to_owned()))
    }
}

/// Queues operators' requests for [`StoppedNode`].
struct AdminCallQueue(mpsc::Sender<(String, AdminAnswer)>);

impl AdminHandler for AdminCallQueue {
    fn handle_call(&self, call: String, answer: AdminAnswer) {
        if let Err(error) = self.0.try_send((call, answer)) {
            let (_, answer) = error.into_inner();
            let text = "too many calls wait for an answer";
            answer.fail(AdminError::new(Cause::Temporary as u32, text));
        }
    }
}

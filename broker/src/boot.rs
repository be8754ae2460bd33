//! Starts a node in steps, each of which has everything that the next one needs:
//!
//! ```text
//! Certificates ─▶ Data ─────────────▶ Node ──────────────────────▶ member ─────────▶ serves clients
//!                 the log is open,    peer links, log writer and   its cluster has
//!                 the incarnation     replicas run, operators      marked it alive
//!                 is assigned         can call
//! ```
//!
//! Only `boot` and its files know the store and the transport; the rest of the broker gets handles
//! for what it needs.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use actix_rt::System;
use anyhow::Context as _;
use warren_admin::{Admin, Order, actions};
use warren_cluster::tls::Credentials;
use warren_config::Config;
use warren_config::listeners::Listener;
use warren_directory::stage::Stage;
use warren_host::data_dir::{CLUSTER_SIZE, FORMAT};
use warren_session::logins::Logins;

use self::data::Data;
use self::node::Node;
use crate::process::terminated;
use crate::{cluster_port, protocols, renewal, startup};

mod corrections;
mod data;
mod node;
mod rebuild;
mod serving;
mod stopped;
mod vanished;

pub use self::data::{NewerFormat, open_replicas};

/// How long systemd is kept waiting for a node that cannot serve yet. Whoever starts the nodes of a
/// cluster one after the other must get to the next one.
const PATIENCE: Duration = Duration::from_secs(10);

/// How often a node that waits for its cluster looks why. Nodes that are started together find each
/// other sooner.
const QUORUM_CHECK_INTERVAL: Duration = Duration::from_secs(30);

/// Runs the node until a signal or an operator stops it. Returns the [`Stage`] in which the process
/// restarts (serving, stopped or leaving), or `None` if the process should end.
pub fn run(config: Config, stage: Stage) -> anyhow::Result<Option<Stage>> {
    data::check_format(&config.node.data_dir)?;
    warren_directory::reset::finish(&config.node.data_dir)?;
    match stage {
        Stage::Stopped { failed } => System::new().block_on(stopped::run_stopped(config, failed)),
        stage => System::new().block_on(run_node(config, stage)),
    }
}

async fn run_node(config: Config, stage: Stage) -> anyhow::Result<Option<Stage>> {
    // Read the certificates first: the operator has to fix invalid files before the node can do
    // anything else.
    let certificates = Certificates::read(&config)?;
    actix::spawn(renewal::watch(certificates.all())?);
    let impatience = actix::spawn(async {
        tokio::time::sleep(PATIENCE).await;
        startup::notify("waits for the other nodes of its cluster");
    });
    // The first process of a container only gets the signals that it listens for, and joining may
    // take any time.
    let mut signal = Box::pin(terminated());
    let data = tokio::select! {
        biased;
        signal = &mut signal => return signal.map(|()| None),
        data = Data::open(&config, &certificates) => data?,
    };
    let (actions_tx, actions_rx) = actions::channel();
    let node = Node::start(&config, &certificates, data, actions_tx)?;
    let mut shutdown = ShutdownSignal {
        signal,
        admin: node.admin.clone(),
    };
    let reporter = actix::spawn(report_quorum_loss(node.admin.clone()));
    let (is_member, mut next) = tokio::select! {
        is_member = node.join(&config), if stage != Stage::Leaves => (is_member?, None),
        next = node.leave(&config, &certificates), if stage == Stage::Leaves => (false, next),
        next = shutdown.next() => (false, next?),
    };
    impatience.abort();
    reporter.abort();
    if is_member {
        if let Err(error) = protocols::check_stores(&node.admin.catalog()) {
            node.stop().await?;
            return Err(error.into());
        }
        let dir = &config.node.data_dir;
        let admin = node.admin.clone();
        data::record(dir.join(CLUSTER_SIZE), move || admin.nodes().len() as u64);
        let admin = node.admin.clone();
        data::record(dir.join(FORMAT), move || admin.catalog().version().into());
        next = node
            .serve(&config, &certificates, actions_rx, &mut shutdown)
            .await?;
    }
    node.stop().await?;
    Ok(next)
}

/// Logs why the metadata have no majority of votes, and again when the reason has changed.
async fn report_quorum_loss(admin: Admin) {
    let mut said = None;
    loop {
        tokio::time::sleep(QUORUM_CHECK_INTERVAL).await;
        let loss = admin.metadata_quorum_loss().await;
        if let Some(reason) = loss.as_deref().filter(|_| loss != said) {
            tracing::error!(reason, "the node cannot join its cluster, and waits");
        }
        said = loss;
    }
}

/// The node's certificates and keys.
struct Certificates {
    /// The TLS credentials for peer links to other nodes; `None` if peer links do not use TLS.
    cluster: Option<Credentials>,
    /// The enabled listeners, each with its credentials if it has TLS.
    listeners: Vec<(Listener, Option<Credentials>)>,
    /// The login backends, which have certificates and keys of their own.
    logins: Arc<Logins>,
}

impl Certificates {
    fn read(config: &Config) -> anyhow::Result<Self> {
        let cluster = cluster_port::credentials(&config.cluster).context("cluster.tls_*")?;
        let read =
            |(prefix, settings)| Credentials::read(settings).with_context(|| format!("{prefix}*"));
        let enabled = config
            .listeners()
            .into_iter()
            .filter(|listener| !listener.addresses.is_empty());
        let listeners = enabled.map(|listener| {
            listener
                .tls
                .clone()
                .map(read)
                .transpose()
                .map(|tls| (listener, tls))
        });
        let logins = warren_login::start(config)
            .map_err(|error| warren_config::Error::Usage(format!("{error:#}")))?;
        Ok(Self {
            cluster,
            listeners: listeners.collect::<Result<_, _>>()?,
            logins: Arc::new(logins),
        })
    }

    fn all(&self) -> Vec<Credentials> {
        self.cluster
            .iter()
            .chain(self.listeners.iter().flat_map(|(_, tls)| tls))
            .cloned()
            .collect()
    }
}

/// The sources of a request to stop the node: signals, and operators' commands.
struct ShutdownSignal {
    signal: Pin<Box<dyn Future<Output = anyhow::Result<()>>>>,
    admin: Admin,
}

impl ShutdownSignal {
    /// Waits for a signal or an operator's command to stop, and returns what [`run`] should return.
    /// Must not be called again after it has returned.
    async fn next(&mut self) -> anyhow::Result<Option<Stage>> {
        tokio::select! {
            signal = &mut self.signal => signal.map(|()| None),
            order = self.admin.order() => Ok(match order {
                Order::End => None,
                Order::Stop => Some(Stage::Stopped { failed: None }),
            }),
        }
    }
}

/// Reads the files that the configuration names, as a start would.
pub fn check(config: &Config) -> anyhow::Result<()> {
    if let Some(path) = &config.definitions.path {
        std::fs::File::open(path)
            .with_context(|| format!("the definitions in {}", path.display()))?;
    }
    Certificates::read(config).map(drop)
}

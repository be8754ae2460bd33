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
//!
//! An *incarnation* is a number that identifies one run of the node's process. A *stage* is the
//! mode in which the process runs: serving, stopped by an operator, or leaving its cluster.

use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use actix_rt::System;
use anyhow::Context as _;
use warren_cluster::tls::{self, Credentials};
use warren_config::Config;
use warren_config::listeners::Listener;
use warren_directory::stage::Stage;
use warren_host::data_dir::{CLUSTER_SIZE_FILE, FORMAT_VERSION_FILE};
use warren_operations::{Broker, Order};
use warren_session::logins::LoginBackends;

use self::data::OpenDataDir;
use self::node::{JoinOutcome, Node};
use crate::process::wait_for_termination_signal;
use crate::{cluster_port, protocols, renewal, startup};
use warren_operations::cluster::votes;

mod corrections;
mod data;
mod lone;
mod node;
mod rebuild;
mod serving;
mod stopped;
mod vanished;

pub use self::data::{NewerFormatError, open_offline_store};

/// After this time, a node that cannot serve clients yet still reports to systemd that it is ready.
/// Otherwise a script that starts the nodes of a cluster one after the other would wait forever for
/// the first node, which in turn waits for the others.
const SYSTEMD_READY_TIMEOUT: Duration = Duration::from_secs(10);

/// How often a node that waits for its cluster checks why there is no quorum. Nodes that are
/// started together find each other before the first check.
const QUORUM_CHECK_INTERVAL: Duration = Duration::from_secs(30);

/// Runs the node until a signal or an operator stops it. Returns the [`Stage`] in which the process
/// restarts (serving, stopped or leaving), or `None` if the process should end.
pub fn run(config: Config, stage: Stage) -> anyhow::Result<Option<Stage>> {
    data::ensure_format_supported(&config.node.data_dir)?;
    // Complete a reset of the node's data that was begun before this start.
    warren_directory::reset::finish_pending_reset(&config.node.data_dir)?;
    match stage {
        Stage::Stopped { failed } => System::new().block_on(stopped::run_stopped(config, failed)),
        stage => System::new().block_on(run_node(config, stage)),
    }
}

/// Starts the node, lets it serve clients or leave its cluster as `stage` says, and stops it.
/// Returns the stage in which the process restarts, or `None` if the process should end.
async fn run_node(config: Config, stage: Stage) -> anyhow::Result<Option<Stage>> {
    // Read the certificates first: the operator has to fix invalid files before the node can do
    // anything else.
    let certificates = Certificates::read(&config)?;
    // These are not fatal: the files are reloaded, and the node's other ports may work.
    for fault in certificates.find_faults(&config).await {
        tracing::error!(%fault, "a certificate cannot work");
    }
    actix::spawn(renewal::watch_credentials(certificates.all_credentials())?);
    let systemd_timer = actix::spawn(async {
        tokio::time::sleep(SYSTEMD_READY_TIMEOUT).await;
        startup::notify_systemd("waits for the other nodes of its cluster");
    });

    // The first process of a container only gets the signals that it listens for, and joining may
    // take any time.
    let mut signal = Box::pin(wait_for_termination_signal());
    let data = tokio::select! {
        biased;
        result = &mut signal => return result.map(|()| None),
        data = OpenDataDir::open(&config, &certificates) => data?,
    };

    let node = Node::start(&config, &certificates, data)?;
    let mut shutdown = ShutdownSignal {
        signal,
        broker: node.broker.clone(),
    };

    let quorum_reporter = actix::spawn(report_quorum_loss(node.broker.clone()));
    let is_leaving = stage == Stage::Leaves;
    let after_start = tokio::select! {
        outcome = node.join_and_import_definitions(&config), if !is_leaving => match outcome? {
            JoinOutcome::Member => AfterStart::Serve,
            JoinOutcome::NodeStopped => AfterStart::Stop { next_stage: None },
        },
        next_stage = node.leave(&config, &certificates), if is_leaving => {
            AfterStart::Stop { next_stage }
        }
        next_stage = shutdown.wait() => AfterStart::Stop { next_stage: next_stage? },
    };
    systemd_timer.abort();
    quorum_reporter.abort();

    let next_stage = match after_start {
        AfterStart::Stop { next_stage } => next_stage,
        AfterStart::Serve => {
            if let Err(error) = protocols::ensure_store_machines_exist(&node.broker.catalog()) {
                node.stop().await?;
                return Err(error.into());
            }
            lone::advise_if_alone_and_listed(&config, &node.broker);
            // The next start reads these two numbers before it opens the store.
            keep_cluster_size_and_format_stored(&config.node.data_dir, &node.broker);
            node.serve(&config, &certificates, &mut shutdown).await?
        }
    };
    node.stop().await?;
    Ok(next_stage)
}

/// What a node does when it no longer waits for its cluster.
enum AfterStart {
    /// The node has joined its cluster, and serves clients.
    Serve,
    /// The node stops. The process restarts in `next_stage`, or ends if there is none.
    Stop { next_stage: Option<Stage> },
}

/// Keeps the cluster's size and format version in files of the data directory, because the next
/// start needs them before it opens the store.
fn keep_cluster_size_and_format_stored(data_dir: &Path, broker: &Broker) {
    let cluster_size = {
        let broker = broker.clone();
        move || broker.nodes().len() as u64
    };
    data::keep_number_stored(data_dir.join(CLUSTER_SIZE_FILE), cluster_size);

    let format_version = {
        let broker = broker.clone();
        move || u64::from(broker.catalog().format_version())
    };
    data::keep_number_stored(data_dir.join(FORMAT_VERSION_FILE), format_version);
}

/// Logs why the metadata group has no quorum, and again whenever the reason has changed.
async fn report_quorum_loss(broker: Broker) {
    let mut previous_loss = None;
    loop {
        tokio::time::sleep(QUORUM_CHECK_INTERVAL).await;
        let loss = votes::metadata_quorum_loss(&broker).await;
        if loss != previous_loss
            && let Some(reason) = loss.as_deref()
        {
            tracing::error!(reason, "the node cannot join its cluster, and waits");
        }
        previous_loss = loss;
    }
}

/// The node's certificates and keys.
struct Certificates {
    /// The TLS credentials for connections to other nodes; `None` if those do not use TLS.
    cluster_tls: Option<Credentials>,
    /// The enabled listeners, each with its credentials if it has TLS.
    listeners: Vec<(Listener, Option<Credentials>)>,
    /// The login backends, which have certificates and keys of their own.
    logins: Arc<LoginBackends>,
}

impl Certificates {
    /// Reads the files that the configuration names, and starts the login backends.
    fn read(config: &Config) -> anyhow::Result<Self> {
        let cluster_tls =
            cluster_port::read_tls_credentials(&config.cluster).context("cluster.tls_*")?;
        let logins = warren_login::set_up_backends(config)
            .map_err(|error| warren_config::Error::Usage(format!("{error:#}")))?;

        let mut listeners = Vec::new();
        for listener in config.listeners() {
            if listener.addresses.is_empty() {
                continue;
            }
            let mut credentials = None;
            if let Some((option_prefix, settings)) = listener.tls.clone() {
                let result = Credentials::load_for_listener(settings);
                credentials = Some(result.with_context(|| format!("{option_prefix}*"))?);
            }
            listeners.push((listener, credentials));
        }

        Ok(Self {
            cluster_tls,
            listeners,
            logins: Arc::new(logins),
        })
    }

    /// Finds the certificates that the node can load, but that the other end of a connection would
    /// refuse.
    async fn find_faults(&self, config: &Config) -> Vec<tls::Error> {
        let mut faults = Vec::new();
        for credentials in self.listeners.iter().flat_map(|(_, tls)| tls) {
            if let Err(fault) = credentials.check_validity_period() {
                faults.push(fault);
            }
        }

        if config.bridge.tls.cert_file.is_some() {
            let loaded = Credentials::load_for_client(config.bridge.tls.clone());
            if let Err(fault) = loaded.and_then(|credentials| credentials.check_validity_period()) {
                faults.push(fault);
            }
        }

        let address = config.cluster.advertised_address(&config.node.name);
        // Without an advertised address, only `warrenctl` connects, through the loopback interface.
        let host = match address.host() {
            "0.0.0.0" => "127.0.0.1",
            "::" => "::1",
            host => host,
        };
        if let Some(credentials) = &self.cluster_tls
            && let Err(fault) = credentials.check_mutual_handshake(host).await
        {
            faults.push(fault);
        }
        faults
    }

    /// The TLS credentials of the cluster port and of all listeners.
    fn all_credentials(&self) -> Vec<Credentials> {
        let of_listeners = self.listeners.iter().flat_map(|(_, tls)| tls);
        self.cluster_tls
            .iter()
            .chain(of_listeners)
            .cloned()
            .collect()
    }
}

/// The sources of a request to stop the node: signals, and operators' commands.
struct ShutdownSignal {
    signal: Pin<Box<dyn Future<Output = anyhow::Result<()>>>>,
    broker: Broker,
}

impl ShutdownSignal {
    /// Waits for a signal or an operator's command to stop. Returns the stage in which the process
    /// restarts, or `None` if it should end. Must not be called again after it has returned.
    async fn wait(&mut self) -> anyhow::Result<Option<Stage>> {
        tokio::select! {
            signal = &mut self.signal => signal.map(|()| None),
            order = self.broker.order() => Ok(match order {
                Order::End => None,
                Order::Stop => Some(Stage::Stopped { failed: None }),
            }),
        }
    }
}

/// Checks that the files which the configuration names can be read, and that its certificates can
/// work, without starting the node.
pub fn check_configured_files(config: &Config) -> anyhow::Result<()> {
    if let Some(path) = &config.definitions.path {
        std::fs::File::open(path)
            .with_context(|| format!("the definitions in {}", path.display()))?;
    }

    System::new().block_on(async {
        let certificates = Certificates::read(config)?;
        let faults = certificates.find_faults(config).await;
        let lines: Vec<String> = faults.iter().map(ToString::to_string).collect();
        anyhow::ensure!(lines.is_empty(), "{}", lines.join("\n"));
        Ok(())
    })
}

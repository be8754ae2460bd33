//! Stops and starts the node that is called.
//!
//! A stopped node has no [`Broker`]. Its process reads the same requests and answers them itself,
//! so the handlers here say what a running node does.

use std::sync::atomic::Ordering;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use warren_api::{
    Access, Caller, Cause, Details, Document, Effect, Failure, Handlers, Operation, Scope,
};
use warren_directory::stage::Stage;
use warren_host::process::start_time_ticks;

use crate::{Broker, Order};

pub(super) fn register(handlers: &mut Handlers, broker: &Broker) {
    handlers.add::<Ping>(broker);
    handlers.add::<AwaitStartup>(broker);
    handlers.add::<IdentifyProcess>(broker);
    handlers.add::<Stop>(broker);
    handlers.add::<StopApp>(broker);
    handlers.add::<StartApp>(broker);
    handlers.add::<Reset>(broker);
    handlers.add::<JoinCluster>(broker);
    handlers.add::<ForceBoot>(broker);
}

/// Succeeds if the node's process answers.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct Ping {}

impl Operation for Ping {
    const NAME: &str = "ping";
    const ACCESS: Access = Access::ClusterSecret;
    const WAITS_FOR_METADATA: bool = false;
    type Reply = ();
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, _: &Broker, _: &Caller) -> Result<(), Failure> {
        Ok(())
    }
}

/// Succeeds once the node has begun to accept clients, and fails temporarily before.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct AwaitStartup {}

impl Operation for AwaitStartup {
    const NAME: &str = "await_startup";
    const ACCESS: Access = Access::ClusterSecret;
    const WAITS_FOR_METADATA: bool = false;
    type Reply = ();
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<(), Failure> {
        check_started(broker)
    }
}

/// Tells which process the node runs in.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct IdentifyProcess {}

/// Identifies a node's process.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ProcessRow {
    /// The node's name.
    pub node: String,
    pub pid: u32,
    /// The process's start time in clock ticks since the system's start; 0: unknown.
    pub started: u64,
}

impl Document for ProcessRow {}

impl ProcessRow {
    /// Describes the current process.
    pub fn own(node: &str) -> Self {
        let pid = std::process::id();
        Self {
            node: node.to_owned(),
            pid,
            started: start_time_ticks(pid).unwrap_or(0),
        }
    }

    /// Whether the process runs on this machine.
    pub fn is_here(&self) -> bool {
        start_time_ticks(self.pid) == Some(self.started)
    }
}

impl Operation for IdentifyProcess {
    const NAME: &str = "process";
    const ACCESS: Access = Access::ClusterSecret;
    type Reply = ProcessRow;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<ProcessRow, Failure> {
        Ok(ProcessRow::own(broker.own_name()))
    }
}

/// Ends the node's process. The reply tells which process to wait for.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct Stop {}

impl Operation for Stop {
    const NAME: &str = "stop";
    const ACCESS: Access = Access::ClusterSecret;
    type Reply = ProcessRow;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        Effect::Changes(Details::new())
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<ProcessRow, Failure> {
        tracing::warn!("an operator stops the node");
        give_order(broker, Order::End);
        Ok(ProcessRow::own(broker.own_name()))
    }
}

/// Stops the node, but keeps its process running.
///
/// The process restarts for that. The request fails temporarily, and the caller repeats it until
/// the stopped node answers.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct StopApp {}

impl Operation for StopApp {
    const NAME: &str = "stop_app";
    const ACCESS: Access = Access::ClusterSecret;
    type Reply = ();
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        Effect::Changes(Details::new())
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<(), Failure> {
        tracing::warn!("an operator stops the node, but keeps its process running");
        give_order(broker, Order::Stop);
        Err(Failure::new(Cause::Temporary, "the node is about to stop"))
    }
}

/// Starts a stopped node. The request fails temporarily until the node accepts clients.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct StartApp {}

impl Operation for StartApp {
    const NAME: &str = "start_app";
    const ACCESS: Access = Access::ClusterSecret;
    type Reply = ();
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        // The stopped node has recorded the start. Here the caller only polls.
        Effect::Reads
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<(), Failure> {
        check_started(broker)
    }
}

/// Removes a stopped node from its cluster, and deletes its data.
#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Reset {
    /// Deletes the data without telling the cluster.
    #[serde(default)]
    pub force: bool,
}

impl Operation for Reset {
    const NAME: &str = "reset";
    const ACCESS: Access = Access::ClusterSecret;
    type Reply = ();
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        Effect::Changes(Details::new().with("force", self.force))
    }

    async fn run(self, _: &Broker, _: &Caller) -> Result<(), Failure> {
        if Stage::of_process() == Stage::Leaves {
            let text = "the node is about to leave its cluster";
            return Err(Failure::new(Cause::Temporary, text));
        }
        Err(not_stopped())
    }
}

/// Joins a stopped node to another cluster, and deletes its data.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct JoinCluster {
    /// The cluster port of one of that cluster's nodes, as `HOST:PORT`.
    #[serde(default)]
    pub address: String,
}

impl Operation for JoinCluster {
    const NAME: &str = "join_cluster";
    const ACCESS: Access = Access::ClusterSecret;
    type Reply = ();
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        Effect::Changes(Details::new().with("address", &self.address))
    }

    async fn run(self, _: &Broker, _: &Caller) -> Result<(), Failure> {
        Err(not_stopped())
    }
}

/// Does nothing on a stopped node: a node waits for a majority, not for the node that stopped last.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct ForceBoot {}

impl Operation for ForceBoot {
    const NAME: &str = "force_boot";
    const ACCESS: Access = Access::ClusterSecret;
    type Reply = ();
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        Effect::Changes(Details::new())
    }

    async fn run(self, _: &Broker, _: &Caller) -> Result<(), Failure> {
        Err(not_stopped())
    }
}

/// Fails temporarily until the node has begun to accept clients.
pub(crate) fn check_started(broker: &Broker) -> Result<(), Failure> {
    if broker.started.load(Ordering::Acquire) {
        return Ok(());
    }
    let text = "the node is waiting for its cluster";
    Err(Failure::new(Cause::Temporary, text))
}

/// Passes an operator's order to the main task. Only the first order takes effect.
fn give_order(broker: &Broker, order: Order) {
    broker.orders.send_if_modified(|given| {
        if given.is_some() {
            return false;
        }
        *given = Some(order);
        true
    });
}

/// The failure of a request that only a stopped node performs.
fn not_stopped() -> Failure {
    let text = "this command requires the 'rabbit' app to be stopped on the target node. \
                Stop it with 'rabbitmqctl stop_app'.";
    Failure::new(Cause::Usage, text)
}

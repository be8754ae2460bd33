//! The listeners that this node has opened, for listings, health checks, suspensions and a drain.

use std::sync::atomic::{AtomicBool, Ordering};

use futures_util::future::join_all;
use parking_lot::Mutex;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use warren_api::{Access, Caller, Details, Effect, Failure, Handlers, Operation, Scope};
use warren_config::Config;
use warren_config::listeners::{self, Serves};
use warren_net::listener::Listener;

use crate::Broker;

pub(super) fn register(handlers: &mut Handlers, broker: &Broker) {
    handlers.add::<SuspendListeners>(broker);
    handlers.add::<ResumeListeners>(broker);
}

/// This node's open listeners.
pub struct Listeners {
    /// All kinds of listeners that this build has.
    kinds: Vec<listeners::Listener>,
    node: String,
    /// Sorted by what they serve.
    open: Mutex<Vec<OpenListener>>,
    /// Whether each [`Suspension`] holds.
    suspensions: [AtomicBool; 2],
    /// Held while the listeners follow a change of `suspensions`.
    suspending: tokio::sync::Mutex<()>,
}

/// Why the listeners for clients accept nobody.
#[derive(Clone, Copy)]
pub enum Suspension {
    /// An operator has asked for it.
    Ordered,
    /// The node has no majority, or its sick disk cannot follow the metadata.
    CutOff,
}

struct OpenListener {
    serves: Serves,
    row: ListenerRow,
    /// Only listeners for clients can be suspended and stopped.
    control: Option<Listener>,
}

/// A port on which a node listens.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ListenerRow {
    pub node: String,
    /// Such as `amqp` or `amqp/ssl`.
    pub protocol: String,
    pub interface: String,
    pub port: u16,
    pub purpose: String,
}

impl Listeners {
    /// Begins with the cluster port, which is open before anybody can ask.
    pub(crate) fn new(config: &Config) -> Self {
        let this = Self {
            node: config.node.name.clone(),
            kinds: config.listeners(),
            open: Mutex::default(),
            suspensions: Default::default(),
            suspending: tokio::sync::Mutex::default(),
        };

        // The text of the address has the brackets around an IPv6 host.
        let address = config.cluster.listen.to_string();
        if let Some(kind) = this.kind("clustering")
            && let Some((host, _)) = address.rsplit_once(':')
        {
            this.add(kind, host, config.cluster.listen.port(), None);
        }
        this
    }

    /// The kind of listener that has this name or alias, whether it is open or not.
    pub fn kind(&self, name: &str) -> Option<&listeners::Listener> {
        listeners::named(&self.kinds, name)
    }

    /// Records an open listener. Only one for clients has a `control`.
    pub fn add(
        &self,
        kind: &listeners::Listener,
        host: impl ToString,
        port: u16,
        control: Option<Listener>,
    ) {
        let row = ListenerRow {
            node: self.node.clone(),
            protocol: kind.name().into(),
            interface: host.to_string(),
            port,
            purpose: kind.purpose.into(),
        };

        let mut open = self.open.lock();
        open.push(OpenListener {
            serves: kind.serves,
            row,
            control,
        });
        open.sort_by_key(|listener| listener.serves);
    }

    pub fn rows(&self) -> Vec<ListenerRow> {
        let open = self.open.lock();
        open.iter().map(|listener| listener.row.clone()).collect()
    }

    /// The listeners for clients, including suspended ones.
    pub fn for_clients(&self) -> Vec<Listener> {
        let open = self.open.lock();
        open.iter()
            .filter_map(|listener| listener.control.clone())
            .collect()
    }

    /// Begins or ends one reason for a suspension. The listeners accept clients while none holds.
    pub async fn suspend(&self, reason: Suspension, holds: bool) {
        let _turn = self.suspending.lock().await;
        self.suspensions[reason as usize].store(holds, Ordering::Release);

        let is_suspended =
            self.is_suspended(Suspension::Ordered) || self.is_suspended(Suspension::CutOff);
        for listener in self.for_clients() {
            listener.set_suspended(is_suspended).await;
        }
    }

    pub fn is_suspended(&self, reason: Suspension) -> bool {
        self.suspensions[reason as usize].load(Ordering::Acquire)
    }

    /// Stops the listeners for clients, and removes them from the list. That ends an operator's
    /// suspension.
    pub async fn stop_for_clients(&self) {
        self.suspensions[Suspension::Ordered as usize].store(false, Ordering::Release);
        let stopping = self.for_clients();
        self.open
            .lock()
            .retain(|listener| listener.control.is_none());
        join_all(stopping.into_iter().map(Listener::stop)).await;
    }
}

/// An HTTP listener, as one of RabbitMQ's web contexts.
#[derive(Serialize, JsonSchema)]
pub struct WebContext {
    pub node: String,
    pub description: String,
    /// Always `/`.
    pub path: &'static str,
    pub ip: String,
    pub port: String,
    pub protocol: String,
}

/// The HTTP listeners among these.
pub(super) fn web_contexts(listeners: &[ListenerRow]) -> Vec<WebContext> {
    listeners
        .iter()
        .filter(|listener| listener.protocol.starts_with("http"))
        .map(|listener| WebContext {
            node: listener.node.clone(),
            description: listener.purpose.clone(),
            path: "/",
            ip: listener.interface.clone(),
            port: listener.port.to_string(),
            protocol: listener.protocol.clone(),
        })
        .collect()
}

/// Stops accepting client connections on the node. Those that exist stay open.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct SuspendListeners {}

impl Operation for SuspendListeners {
    const NAME: &str = "suspend_listeners";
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
        set_suspended(broker, true).await;
        Ok(())
    }
}

/// Resumes accepting client connections on the node.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct ResumeListeners {}

impl Operation for ResumeListeners {
    const NAME: &str = "resume_listeners";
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
        set_suspended(broker, false).await;
        Ok(())
    }
}

async fn set_suspended(broker: &Broker, suspends: bool) {
    tracing::warn!(
        suspends,
        "an operator suspends or resumes this node's listeners for clients"
    );
    broker
        .listeners
        .suspend(Suspension::Ordered, suspends)
        .await;
}

//! The state and the services that all bridges of a node share.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};
use std::sync::Arc;

use tokio::sync::{Notify, watch};
use warren_directory::contain::catch_future_panic;
use warren_directory::files::SocketLimits;
use warren_machines::metadata::Catalog;
use warren_proto::tls::Settings;
use warren_session::session::host::NodeServices;

use crate::port::{Error, Result};
use crate::remote::SocketPermit;

/// What all bridges of a node share. Only the supervisor's thread uses it.
pub(crate) struct Context {
    pub(crate) shared: Arc<NodeServices>,
    /// A shared token for each vhost. Each connection to another broker holds a clone, so the
    /// strong count is the number of the vhost's connections.
    socket_permits: RefCell<BTreeMap<String, Weak<()>>>,
    /// The limit for the connections of all bridges together.
    sockets_max: usize,
    /// Wakes the supervisor before its next tick, so that it decides again which bridges run here.
    pub(crate) wake_supervisor: Notify,
    /// Is notified each time the supervisor has decided which bridges run here.
    pub(crate) supervisor_decided: Notify,
    /// The catalog's routing version. Bridges watch it to learn that bindings may have changed.
    pub(crate) routing_version: watch::Sender<u64>,
    /// Whether shovels by default wait for a missing queue instead of declaring it.
    pub(crate) expects_predeclared_queues: bool,
    /// The TLS settings for connections to other brokers, unless their URIs say otherwise.
    pub(crate) tls: Settings,
}

impl Context {
    pub(crate) fn new(
        shared: Arc<NodeServices>,
        expects_predeclared_queues: bool,
        tls: Settings,
    ) -> Self {
        Self {
            shared,
            socket_permits: RefCell::default(),
            sockets_max: SocketLimits::of_process().bridges,
            wake_supervisor: Notify::new(),
            supervisor_decided: Notify::new(),
            routing_version: watch::Sender::new(0),
            expects_predeclared_queues,
            tls,
        }
    }

    pub(crate) fn catalog(&self) -> Arc<Catalog> {
        self.shared.metadata.view().catalog()
    }

    /// The cluster's name: the one that an operator has set, or else the configured one.
    pub(crate) fn cluster_name(&self) -> String {
        let set_name = self.catalog().cluster_name();
        set_name.unwrap_or_else(|| self.shared.limits.cluster_name.clone())
    }

    /// Reserves a socket for a connection from a bridge of `vhost` to another broker.
    ///
    /// # Errors
    /// If the bridges have used up their sockets. So that one vhost cannot take them all, it must
    /// leave one socket free for every eight that it holds.
    pub(crate) fn reserve_socket(&self, vhost: &str) -> Result<SocketPermit> {
        let mut sockets = self.socket_permits.borrow_mut();
        sockets.retain(|_, permit| permit.strong_count() > 0);
        let in_use: usize = sockets.values().map(Weak::strong_count).sum();

        let vhost_permit = sockets.entry(vhost.to_owned()).or_default();
        let reserved_for_others = vhost_permit.strong_count() / 8;
        if in_use + reserved_for_others >= self.sockets_max {
            return Err(Error::new(
                "this node's limit of open files allows no more connections",
            ));
        }

        let permit = vhost_permit.upgrade().unwrap_or_default();
        *vhost_permit = Rc::downgrade(&permit);
        Ok(permit)
    }

    /// Wakes the supervisor, and waits until it has decided anew which bridges run on this node.
    pub(crate) async fn wait_for_lease_decision(&self) {
        self.wake_supervisor.notify_one();
        self.supervisor_decided.notified().await;
    }

    /// Spawns a task. When the task has ended or panicked, calls `on_end` and wakes the supervisor.
    pub(crate) fn spawn(
        self: &Rc<Self>,
        task: impl Future + 'static,
        on_end: impl FnOnce() + 'static,
    ) {
        let context = Rc::clone(self);
        let task = Box::pin(task);
        actix_rt::spawn(async move {
            if let Err(panic) = catch_future_panic(task).await {
                tracing::error!(%panic, "a bridge's task has crashed");
            }
            on_end();
            context.wake_supervisor.notify_one();
        });
    }
}

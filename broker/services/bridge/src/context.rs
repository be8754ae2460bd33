//! What the bridges of a node use of it.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};
use std::sync::Arc;

use tokio::sync::{Notify, watch};
use warren_directory::contain::contain_future;
use warren_directory::files::Sockets;
use warren_machines::metadata::Catalog;
use warren_proto::tls::Settings;
use warren_session::session::host::Shared;

use crate::port::{Error, Result};
use crate::remote::SocketPermit;

pub(crate) struct Context {
    pub(crate) shared: Arc<Shared>,
    /// The permits that each vhost holds.
    sockets: RefCell<BTreeMap<String, Weak<()>>>,
    sockets_max: usize,
    /// Makes the supervisor decide before its next tick.
    pub(crate) wake: Notify,
    pub(crate) decided: Notify,
    /// Changes when bindings may have changed.
    pub(crate) routing_version: watch::Sender<u64>,
    pub(crate) is_predeclared: bool,
    /// For connections to other brokers, unless their URIs say otherwise.
    pub(crate) tls: Settings,
}

impl Context {
    pub(crate) fn new(shared: Arc<Shared>, is_predeclared: bool, tls: Settings) -> Self {
        let sockets = RefCell::default();
        let sockets_max = Sockets::of_process().bridges;
        let wake = Notify::new();
        let decided = Notify::new();
        let routing_version = watch::Sender::new(0);
        Self {
            shared,
            sockets,
            sockets_max,
            wake,
            decided,
            routing_version,
            is_predeclared,
            tls,
        }
    }

    pub(crate) fn catalog(&self) -> Arc<Catalog> {
        self.shared.metadata.view().catalog()
    }

    pub(crate) fn cluster_name(&self) -> String {
        let named = self.catalog().cluster_name();
        named.unwrap_or_else(|| self.shared.limits.cluster_name.clone())
    }

    /// A vhost leaves an eighth of what it holds to the others.
    pub(crate) fn socket_permit(&self, vhost: &str) -> Result<SocketPermit> {
        let mut sockets = self.sockets.borrow_mut();
        sockets.retain(|_, held| held.strong_count() > 0);
        let taken: usize = sockets.values().map(Weak::strong_count).sum();
        let held = sockets.entry(vhost.to_owned()).or_default();
        if taken + held.strong_count() / 8 >= self.sockets_max {
            return Err(Error::new(
                "this node's limit of open files allows no more connections",
            ));
        }
        let permit = held.upgrade().unwrap_or_default();
        *held = Rc::downgrade(&permit);
        Ok(permit)
    }

    /// Waits until the supervisor has seen the present metadata.
    pub(crate) async fn next_decision(&self) {
        self.wake.notify_one();
        self.decided.notified().await;
    }

    /// Runs a task, and then `after` and the supervisor.
    pub(crate) fn spawn(
        self: &Rc<Self>,
        task: impl Future + 'static,
        after: impl FnOnce() + 'static,
    ) {
        let context = Rc::clone(self);
        let task = Box::pin(task);
        actix_rt::spawn(async move {
            if let Err(panic) = contain_future(task).await {
                tracing::error!(%panic, "a bridge's task has crashed");
            }
            after();
            context.wake.notify_one();
        });
    }
}

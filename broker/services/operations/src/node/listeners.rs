//! The listeners that this node has opened, for listings, health checks, `suspend_listeners` and a
//! drain.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use warren_api::Listener as Row;
use warren_config::Config;
use warren_config::listeners::{self, Serves};
use warren_net::listener::Listener;

pub struct Listeners {
    node: String,
    /// Sorted by what they serve.
    open: Mutex<Vec<Open>>,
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

struct Open {
    serves: Serves,
    row: Row,
    /// Only listeners for clients can be suspended and stopped.
    control: Option<Listener>,
}

impl Listeners {
    /// Begins with the cluster's port, which is open before anybody can ask.
    pub(crate) fn new(config: &Config) -> Self {
        let (open, suspensions, suspending) = Default::default();
        let this = Self {
            node: config.node.name.clone(),
            open,
            suspensions,
            suspending,
        };
        let address = config.cluster.listen.to_string();
        if let (Some(kind), Some((host, _))) =
            (listeners::named("clustering"), address.rsplit_once(':'))
        {
            this.add(kind, host, config.cluster.listen.port(), None);
        }
        this
    }

    fn open(&self) -> MutexGuard<'_, Vec<Open>> {
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn add(
        &self,
        kind: &listeners::Listener,
        host: impl ToString,
        port: u16,
        control: Option<Listener>,
    ) {
        let (protocol, purpose) = (kind.name().into(), kind.purpose.into());
        let row = Row {
            node: self.node.clone(),
            protocol,
            interface: host.to_string(),
            port,
            purpose,
        };
        let mut open = self.open();
        open.push(Open {
            serves: kind.serves,
            row,
            control,
        });
        open.sort_by_key(|open| open.serves);
    }

    pub fn rows(&self) -> Vec<Row> {
        self.open().iter().map(|open| open.row.clone()).collect()
    }

    /// The listeners for clients, including suspended ones.
    pub fn for_clients(&self) -> Vec<Listener> {
        self.open()
            .iter()
            .filter_map(|open| open.control.clone())
            .collect()
    }

    /// Begins or ends one reason for a suspension. The listeners accept clients while none holds.
    pub async fn suspend(&self, reason: Suspension, holds: bool) {
        let _turn = self.suspending.lock().await;
        self.suspensions[reason as usize].store(holds, Ordering::Release);
        let suspends = self
            .suspensions
            .iter()
            .any(|holds| holds.load(Ordering::Acquire));
        for listener in self.for_clients() {
            listener.set_suspended(suspends).await;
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
        self.open().retain(|open| open.control.is_none());
        futures_util::future::join_all(stopping.into_iter().map(Listener::stop)).await;
    }
}

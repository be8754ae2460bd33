//! The handle through which all other parts of this node submit metadata changes.
//!
//! An *incarnation* is one lifetime of a node's process. A change is *in force* once the nodes
//! route by it. A protocol's *store* and a node's *inbox* are internal queues that MQTT declares on
//! first use.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use actix::prelude::*;
use bytes::Bytes;
use tokio::sync::oneshot;
use warren_cluster::GroupId;
use warren_machines::metadata::{Change, NodeIncarnation, Outcome, Request, View};
use warren_model::name::{QueueName, UserName, VhostName};

use crate::mailbox::{Mailbox, MailboxRef};

/// The metadata group counts as stalled after this long without progress. That is time for several
/// elections, or for a very large entry.
const STALLED_MS: u64 = 5_000;
/// How often a waiting request checks whether this node's lagging copy of the metadata has
/// [reached](View::reached) the position that the request needs.
pub const LAG_POLL_MS: u64 = 50;

/// The error for a metadata change that no majority has answered in time. The change may or may not
/// take effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the metadata group did not answer in time")]
pub struct Unavailable;

/// A request from this node to its metadata actor.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Submit {
    /// Identifies the request.
    pub request: Request,
    /// The command as it goes into the log. `None` for a request that changes nothing, and only
    /// waits until all nodes route by this node's current metadata: see
    /// [`MetadataClient::put_in_force`].
    pub command: Option<Bytes>,
    /// Gets the outcome once the change is applied here and on every reachable node. Dropped on
    /// timeout.
    pub answer: Option<oneshot::Sender<Outcome>>,
    /// Whether the change concerns only the topology, as decided by [`Change::is_topology`].
    pub is_topology: bool,
    /// If set, requests with the same key are merged into one change while that change is pending.
    pub shared: Option<Shared>,
    /// Who has asked for the change, as its events say. `None`: the broker.
    pub user: Option<UserName>,
}

/// Identifies a declaration that several requests can share, so that it is proposed only once. Each
/// client of a protocol asks for these declarations until they exist, so they would otherwise be
/// repeated for each of thousands of devices.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Shared {
    /// The declaration of the hidden queue in which a protocol, such as MQTT, keeps its state for a
    /// vhost.
    Store(VhostName, QueueName),
    /// The declaration of one of this node's inboxes: the transient queues through which its clean
    /// MQTT sessions get messages.
    Inbox(VhostName, QueueName),
}

/// A handle to this node's replica of the metadata. Clones refer to the same replica.
#[derive(Clone)]
pub struct MetadataClient {
    view: View,
    node_incarnation: NodeIncarnation,
    actor: MailboxRef<Submit>,
    next_request_id: Arc<AtomicU64>,
    /// When this node's replica of the metadata last had a leader and no overdue change, by
    /// [`crate::clock::own_ms`].
    advanced_ms: Arc<AtomicU64>,
    leads: Arc<AtomicBool>,
    /// The user to whom events attribute this handle's changes; `None` for the broker.
    user: Option<UserName>,
}

impl MetadataClient {
    /// Creates a handle on `actor` for this incarnation of the node.
    pub fn new(
        view: View,
        node_incarnation: NodeIncarnation,
        actor: impl Mailbox<Submit> + 'static,
    ) -> Self {
        Self {
            view,
            node_incarnation,
            actor: Arc::new(actor),
            next_request_id: Arc::new(AtomicU64::new(1)),
            advanced_ms: Arc::default(),
            leads: Arc::default(),
            user: None,
        }
    }

    /// A handle whose changes are attributed to this user in events. An empty name stands for the
    /// broker.
    pub fn on_behalf_of(&self, user: &str) -> Self {
        Self {
            user: (!user.is_empty()).then(|| user.into()),
            ..self.clone()
        }
    }

    /// This node's view of the metadata.
    pub fn view(&self) -> &View {
        &self.view
    }

    /// Records that the replica could make changes at `now_ms`, so that it does not count as
    /// [stalled](Self::is_stalled).
    pub fn note_advance(&self, now_ms: u64) {
        self.advanced_ms.store(now_ms, Ordering::Relaxed);
    }

    /// Records whether this node leads the metadata's group.
    pub fn set_leads(&self, leads: bool) {
        self.leads.store(leads, Ordering::Relaxed);
    }

    /// Whether this node led the metadata's group at its last tick. Two nodes may say so for a
    /// while.
    pub fn leads(&self) -> bool {
        self.leads.load(Ordering::Relaxed)
    }

    /// Whether metadata changes cannot be made through this node at present. The check does not
    /// involve the replica's thread, which may be stuck.
    pub fn is_stalled(&self, now_ms: u64) -> bool {
        now_ms.saturating_sub(self.advanced_ms.load(Ordering::Relaxed)) > STALLED_MS
    }

    /// Allocates the identity of a new request.
    fn next_request(&self) -> Request {
        Request {
            node: self.node_incarnation.node,
            incarnation: self.node_incarnation.incarnation,
            id: self.next_request_id.fetch_add(1, Ordering::Relaxed),
        }
    }

    /// Waits until this node's view has the metadata changes that other nodes have acknowledged to
    /// their clients so far. Returns at once unless this node lags.
    pub async fn catch_up(&self) {
        let required = self.view.required();
        while self.view.served() < required {
            tokio::time::sleep(Duration::from_millis(LAG_POLL_MS)).await;
        }
    }

    /// Makes a change to the metadata. Resolves once the change is visible on every reachable node.
    pub async fn submit(&self, change: Change) -> Result<Outcome, Unavailable> {
        self.ask(change).await.map_err(|_| Unavailable)
    }

    /// Submits a change, for callers that cannot await. The receiver gets the outcome once the
    /// change is applied on every reachable node, and is closed if no majority answers in time.
    pub fn ask(&self, change: Change) -> oneshot::Receiver<Outcome> {
        let (outcome_tx, outcome_rx) = oneshot::channel();
        let validity = change
            .check_size()
            .and_then(|()| change.check_version(self.view.catalog().version()));
        if let Err(refusal) = validity {
            // The receiver is still here, so this cannot fail.
            let _ = outcome_tx.send(Outcome::Refused(refusal));
            return outcome_rx;
        }

        let request = self.next_request();
        // The mailbox bound can be ignored: each channel, admin call and queue leader waits for its
        // answer.
        self.actor.force_send(Submit {
            request,
            command: Some(change.encode(request)),
            answer: Some(outcome_tx),
            is_topology: change.is_topology(),
            shared: self.shared_key(&change),
            user: self.user.clone(),
        });
        outcome_rx
    }

    /// The key under which other requesters can share `change`, if they can.
    fn shared_key(&self, change: &Change) -> Option<Shared> {
        match change {
            Change::DeclareStore { vhost, name, .. } => {
                Some(Shared::Store(vhost.clone(), name.clone()))
            }
            Change::DeclareQueue(queue)
                if queue.exclusive_owner == Some(self.node_incarnation.inbox_owner()) =>
            {
                Some(Shared::Inbox(queue.vhost.clone(), queue.name.clone()))
            }
            _ => None,
        }
    }

    /// Returns a receiver that gets an outcome once all nodes route by the queues and bindings in
    /// this node's view. No log entry is written.
    ///
    /// This is for a request that finds its queue or binding in the view already. It must not be
    /// answered before the request that has made the queue or binding.
    pub fn put_in_force(&self) -> oneshot::Receiver<Outcome> {
        let (outcome_tx, outcome_rx) = oneshot::channel();
        // The mailbox bound can be ignored: each channel waits for its answer.
        self.actor.force_send(Submit {
            request: self.next_request(),
            command: None,
            answer: Some(outcome_tx),
            is_topology: true,
            shared: None,
            user: None,
        });
        outcome_rx
    }

    /// Submits a change without waiting for its outcome. For changes that are submitted again if
    /// they get lost.
    pub fn submit_later(&self, change: Change) {
        let request = self.next_request();
        // The mailbox bound can be ignored: these changes follow from node and queue events, not
        // from client traffic.
        self.actor.force_send(Submit {
            request,
            command: Some(change.encode(request)),
            answer: None,
            is_topology: change.is_topology(),
            shared: None,
            user: self.user.clone(),
        });
    }

    /// Submits the deletion of a queue.
    pub fn remove_queue(&self, group: GroupId) {
        self.submit_later(Change::DeleteQueue { group });
    }
}

//! The handle through which all other parts of this node submit metadata changes.
//!
//! An *incarnation* is one lifetime of a node's process. A *routing barrier* is a wait until all
//! nodes route by a change. A protocol's *store* and a node's *inbox* are internal queues that MQTT
//! declares on first use.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use actix::prelude::*;
use bytes::Bytes;
use tokio::sync::oneshot;
use warren_cluster::GroupId;
use warren_machines::metadata::{Change, NodeIncarnation, Outcome, RequestId, View};
use warren_model::name::{QueueName, UserName, VhostName};

use crate::mailbox::{Mailbox, MailboxRef};

/// The metadata group counts as stalled after this long without progress. That is time for several
/// elections, or for a very large entry.
const STALL_TIMEOUT_MS: u64 = 5_000;
/// How often a waiting request checks whether this node's lagging copy of the metadata has
/// [reached](View::applied_index) the position that the request needs.
pub const LAG_POLL_INTERVAL_MS: u64 = 50;

/// The error for a metadata change that no majority has answered in time. The change may or may not
/// take effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the metadata group did not answer in time")]
pub struct Unavailable;

/// A request from this node to its metadata actor.
#[derive(Message)]
#[rtype(result = "()")]
pub struct SubmitChange {
    /// Identifies the request.
    pub request: RequestId,
    /// The command as it goes into the log. `None` for a request that changes nothing, and only
    /// waits until all nodes route by this node's current metadata: see
    /// [`MetadataClient::request_routing_barrier`].
    pub command: Option<Bytes>,
    /// Gets the outcome once the change is applied here and on every reachable node. Dropped on
    /// timeout.
    pub outcome_tx: Option<oneshot::Sender<Outcome>>,
    /// Whether the change concerns only the topology, as decided by [`Change::is_topology_change`].
    pub is_topology_change: bool,
    /// If set, requests with the same key are merged into one change while that change is pending.
    pub coalescing_key: Option<CoalescingKey>,
    /// Who has asked for the change, as its events say. `None`: the broker.
    pub user: Option<UserName>,
}

/// Identifies a declaration that several requests can share, so that it is proposed only once. Each
/// client of a protocol asks for these declarations until they exist, so they would otherwise be
/// repeated for each of thousands of devices.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum CoalescingKey {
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
    actor: MailboxRef<SubmitChange>,
    next_request_id: Arc<AtomicU64>,
    /// When this node's replica of the metadata last had a leader and no overdue change, by
    /// [`crate::clock::node_time_ms`].
    last_progress_at_ms: Arc<AtomicU64>,
    is_leader: Arc<AtomicBool>,
    /// The user to whom events attribute this handle's changes; `None` for the broker.
    user: Option<UserName>,
}

impl MetadataClient {
    /// Creates a handle on `actor` for this incarnation of the node.
    pub fn new(
        view: View,
        node_incarnation: NodeIncarnation,
        actor: impl Mailbox<SubmitChange> + 'static,
    ) -> Self {
        Self {
            view,
            node_incarnation,
            actor: Arc::new(actor),
            next_request_id: Arc::new(AtomicU64::new(1)),
            last_progress_at_ms: Arc::default(),
            is_leader: Arc::default(),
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
    pub fn record_progress(&self, now_ms: u64) {
        self.last_progress_at_ms.store(now_ms, Ordering::Relaxed);
    }

    /// Records whether this node leads the metadata's group.
    pub fn set_is_leader(&self, leads: bool) {
        self.is_leader.store(leads, Ordering::Relaxed);
    }

    /// Whether this node led the metadata's group at its last tick. Two nodes may say so for a
    /// while.
    pub fn is_leader(&self) -> bool {
        self.is_leader.load(Ordering::Relaxed)
    }

    /// Whether metadata changes cannot be made through this node at present. The check does not
    /// involve the replica's thread, which may be stuck.
    pub fn is_stalled(&self, now_ms: u64) -> bool {
        now_ms.saturating_sub(self.last_progress_at_ms.load(Ordering::Relaxed)) > STALL_TIMEOUT_MS
    }

    /// Allocates the identity of a new request.
    fn allocate_request_id(&self) -> RequestId {
        RequestId {
            node: self.node_incarnation.node,
            incarnation: self.node_incarnation.incarnation,
            id: self.next_request_id.fetch_add(1, Ordering::Relaxed),
        }
    }

    /// Waits until this node's view has the metadata changes that other nodes have acknowledged to
    /// their clients so far. Returns at once unless this node lags.
    pub async fn wait_until_caught_up(&self) {
        let required = self.view.required_index();
        while self.view.serving_index() < required {
            tokio::time::sleep(Duration::from_millis(LAG_POLL_INTERVAL_MS)).await;
        }
    }

    /// Makes a change to the metadata. Resolves once the change is visible on every reachable node.
    pub async fn submit(&self, change: Change) -> Result<Outcome, Unavailable> {
        self.submit_with_receiver(change)
            .await
            .map_err(|_| Unavailable)
    }

    /// Submits a change, for callers that cannot await. The receiver gets the outcome once the
    /// change is applied on every reachable node, and is closed if no majority answers in time.
    pub fn submit_with_receiver(&self, change: Change) -> oneshot::Receiver<Outcome> {
        let (outcome_tx, outcome_rx) = oneshot::channel();
        let validity = change
            .check_size()
            .and_then(|()| change.check_format_version(self.view.catalog().format_version()));
        if let Err(refusal) = validity {
            // The receiver is still here, so this cannot fail.
            let _ = outcome_tx.send(Outcome::Refused(refusal));
            return outcome_rx;
        }

        let request = self.allocate_request_id();
        // The mailbox bound can be ignored: each channel, admin call and queue leader waits for its
        // answer.
        self.actor.force_send(SubmitChange {
            request,
            command: Some(change.encode(request)),
            outcome_tx: Some(outcome_tx),
            is_topology_change: change.is_topology_change(),
            coalescing_key: self.coalescing_key(&change),
            user: self.user.clone(),
        });
        outcome_rx
    }

    /// The key under which other requesters can share `change`, if they can.
    fn coalescing_key(&self, change: &Change) -> Option<CoalescingKey> {
        match change {
            Change::DeclareStore { vhost, name, .. } => {
                Some(CoalescingKey::Store(vhost.clone(), name.clone()))
            }
            Change::DeclareQueue(queue)
                if queue.exclusive_owner == Some(self.node_incarnation.inbox_owner()) =>
            {
                Some(CoalescingKey::Inbox(
                    queue.vhost.clone(),
                    queue.name.clone(),
                ))
            }
            _ => None,
        }
    }

    /// Returns a receiver that gets an outcome once all nodes route by the queues and bindings in
    /// this node's view. No log entry is written.
    ///
    /// This is for a declaration or binding that already exists in the view. The request that
    /// created it may still be waiting for other nodes, and the repeated request must not be
    /// answered earlier.
    pub fn request_routing_barrier(&self) -> oneshot::Receiver<Outcome> {
        let (outcome_tx, outcome_rx) = oneshot::channel();
        // The mailbox bound can be ignored: each channel waits for its answer.
        self.actor.force_send(SubmitChange {
            request: self.allocate_request_id(),
            command: None,
            outcome_tx: Some(outcome_tx),
            is_topology_change: true,
            coalescing_key: None,
            user: None,
        });
        outcome_rx
    }

    /// Submits a change without waiting for its outcome. Use this only for changes that the caller
    /// submits again if they get lost.
    pub fn submit_without_reply(&self, change: Change) {
        let request = self.allocate_request_id();
        // The mailbox bound can be ignored: these changes follow from node and queue events, not
        // from client traffic.
        self.actor.force_send(SubmitChange {
            request,
            command: Some(change.encode(request)),
            outcome_tx: None,
            is_topology_change: change.is_topology_change(),
            coalescing_key: None,
            user: self.user.clone(),
        });
    }

    /// Submits the deletion of a queue.
    pub fn submit_queue_deletion(&self, group: GroupId) {
        self.submit_without_reply(Change::DeleteQueue { group });
    }
}

//! The work that only the leader of an MQTT store does. It copies the store's subscription filters
//! to the metadata, deletes the queues that no MQTT session uses, cancels the wills of users who
//! have lost their permissions, and copies old messages to new log entries.
//!
//! An *announcement* is a connection's notice that it is about to declare a queue. The leader later
//! checks whether that queue was left orphaned.

use tokio::sync::oneshot::{Receiver, error::TryRecvError};
use warren_cluster::GroupId;
use warren_cluster::group::Error;
use warren_machines::auth::{Access, Device};
use warren_machines::base::MessageMachine;
use warren_machines::metadata::{Catalog, Change, Destination, Outcome, TopicPermissions};
use warren_model::name::ClientId;
use warren_proto::record::{BatchWriter, Command, SessionId};
use warren_replicas::queue::Driver;
use warren_replicas::queue::replica::QueueReplica;

use super::letters::Will;
use super::{Store, StoreMachine};
use crate::metrics::METRICS;
use crate::names::POLL_MS;
use crate::wire::{CancelWill, Checked, Numbers, Rewrite, WillLease, request::Kind as Request};

/// The most queues whose deletion the leader asks for in one interval.
const DELETIONS_MAX: usize = 256;

/// The interval at which the leader deletes queues and checks wills. It is also the delay before a
/// failed change of the metadata's filters is repeated.
const INTERVAL_MS: u64 = 1_000;

/// The leader checks the permission for a delayed will within this time before the will is due.
const WILL_LEAD_MS: u64 = 2 * INTERVAL_MS;

/// The most newly declared queues that the leader checks for being orphaned in one interval.
const CHECKS_MAX: usize = 4_096;

/// A batch of messages that are copied to a new log entry ends at this size. Only one such batch is
/// proposed at a time.
const REWRITE_BYTES: usize = 256 << 10;

/// A batch of messages that the leader [writes to the log again](super::rewrite), so that their old
/// log entries can be freed.
struct RewriteBatch {
    /// The request for the batch's first message.
    first: Rewrite,
    /// The number after that of the batch's last message.
    next_seq: u64,
    /// `None` once the batch is proposed.
    writer: Option<BatchWriter>,
}

/// A change of filters that the metadata have not answered yet.
struct PendingChange {
    number: u64,
    outcome: Receiver<Outcome>,
}

/// A time in which the leader submits no change of filters.
#[derive(Default)]
struct RoutingPause {
    until_ms: u64,
    /// The number of the last change of filters that was in force on all nodes when the pause
    /// began. The pause ends early if that number moves.
    routed: u64,
}

/// The work that only the leader of a store does.
#[derive(Default)]
pub(super) struct StoreDriver {
    /// When this leader has last deleted queues and checked wills.
    cleaned_up_ms: u64,
    /// When this replica became the leader, by this node's clock.
    elected_ms: u64,
    /// How far the store's time was ahead of this node's clock when this leader last worked.
    ahead_ms: i64,
    rewrites: Option<RewriteBatch>,
    change: Option<PendingChange>,
    pause: RoutingPause,
}

/// The state of the store that this replica belongs to.
fn store_machine(replica: &QueueReplica) -> &StoreMachine {
    replica.machine().expect::<StoreMachine>()
}

impl StoreDriver {
    /// Takes the next step that brings the metadata's filters up to date. Returns the request that
    /// the leader has to propose to the store for that, if any.
    fn update_filters(&mut self, replica: &QueueReplica, now_ms: u64) -> Option<Request> {
        let routes = &store_machine(replica).store.routes;
        let pause = RoutingPause {
            until_ms: now_ms + INTERVAL_MS,
            routed: routes.routed(),
        };

        if let Some(change) = &mut self.change {
            let request = match change.outcome.try_recv() {
                Err(TryRecvError::Empty) => return None,
                Ok(Outcome::Done) => Some(Request::Routed(change.number)),
                Ok(_) | Err(TryRecvError::Closed) => None,
            };
            self.change = None;
            self.pause = pause;
            return request;
        }
        if now_ms < self.pause.until_ms && routes.routed() == self.pause.routed {
            return None;
        }

        let view = replica.metadata().view();
        let group = replica.queue().group;
        let is_view_current = view.lease().is_held() && view.reached() >= view.required();
        if is_view_current && let Some(reroute) = routes.repair(view.catalog().filters(group)) {
            self.pause = pause;
            return Some(Request::Reroute(reroute));
        }

        if let Some(change) = routes.next_change(group) {
            let number = change.number;
            let outcome = replica.metadata().ask(Change::ChangeFilters(change));
            self.change = Some(PendingChange { number, outcome });
        }
        None
    }

    /// Reads messages that have to be written again, until one waits for the disk. Returns their
    /// batch when it is complete, for the caller to propose.
    fn collect_rewrites(
        &mut self,
        replica: &mut QueueReplica,
    ) -> Result<Option<BatchWriter>, Error> {
        let first = match store_machine(replica).next_rewrite(0) {
            Some((_, first)) if !replica.awaits_losses() => first,
            _ => {
                self.rewrites = None;
                return Ok(None);
            }
        };

        // The proposed batch has been applied once another message is the first one to be copied.
        if let Some(rewrites) = &self.rewrites
            && rewrites.writer.is_none()
            && rewrites.first != first
        {
            self.rewrites = None;
        }
        let rewrites = self.rewrites.get_or_insert_with(|| RewriteBatch {
            first,
            next_seq: 0,
            writer: Some(BatchWriter::new(SessionId::SYSTEM, 0)),
        });
        let Some(writer) = &mut rewrites.writer else {
            return Ok(None);
        };

        while writer.len() < REWRITE_BYTES
            && let Some((log_ref, original)) =
                store_machine(replica).next_rewrite(rewrites.next_seq)
        {
            let Some(payload) = replica.read(log_ref)? else {
                return Ok(None);
            };
            writer.push(&Command::Call {
                offset: 0,
                payload: &payload,
                request: &Request::Rewrite(original).to_bytes(),
            });
            METRICS.rewritten_bytes.inc_by(log_ref.len.into());
            rewrites.next_seq = original.seq + 1;
        }
        Ok(rewrites.writer.take())
    }

    /// When the leader checks an announced queue for being orphaned, by this node's clock. `due_ms`
    /// is in the store's time. A new leader waits the whole grace period again, because its clock
    /// may be ahead.
    fn check_ms(&self, due_ms: u64) -> u64 {
        if due_ms == 0 {
            0
        } else {
            self.local_ms(due_ms).max(self.elected_ms + Store::GRACE_MS)
        }
    }

    /// Converts a time of the store to this node's clock.
    fn local_ms(&self, store_ms: u64) -> u64 {
        store_ms.saturating_sub_signed(self.ahead_ms)
    }

    /// When the leader next has to delete a queue, to look for orphaned queues, or to check the
    /// permission for a will.
    fn next_clean_up_ms(&self, store: &Store) -> Option<u64> {
        let deletion_ms = if store.pending_deletions.is_empty() {
            let oldest = store.announcements().next();
            oldest.map(|announcement| self.check_ms(announcement.due_ms))
        } else {
            Some(0)
        };
        let will_ms = store
            .deadlines
            .first()
            .map(|(due_ms, _)| self.local_ms(*due_ms).saturating_sub(WILL_LEAD_MS));
        let due_ms = [deletion_ms, will_ms].into_iter().flatten().min()?;
        Some(due_ms.max(self.cleaned_up_ms + INTERVAL_MS))
    }

    /// When the leader has to poll a change of filters, or to submit the next one.
    fn next_routing_ms(&self, store: &Store, now_ms: u64) -> Option<u64> {
        if self.change.is_some() {
            Some(now_ms + POLL_MS)
        } else if store.routes.has_changes() {
            Some(self.pause.until_ms.max(now_ms + POLL_MS))
        } else {
            None
        }
    }

    /// Looks up the announced queues whose grace period is over. Returns the request that tells the
    /// store which of them have no binding, or `None` if no check is due.
    fn check_announcements(
        &self,
        store: &Store,
        catalog: &Catalog,
        vhost: &str,
        now_ms: u64,
    ) -> Option<Request> {
        let mut checked = Checked::default();
        for announcement in store.announcements().take(CHECKS_MAX) {
            if self.check_ms(announcement.due_ms) > now_ms {
                break;
            }
            let destination = Destination::Queue(announcement.queue.into());
            let is_unbound = catalog.bindings_to(vhost, &destination).next().is_none();
            if is_unbound && let Some(queue) = catalog.queue(vhost, announcement.queue) {
                checked.unbound.push(queue.group);
            }
            checked.last = announcement.number;
        }
        (checked.last > 0).then_some(Request::Checked(checked))
    }
}

/// Asks the metadata to delete the queues that are pending deletion. Returns the request that tells
/// the store of those that are gone already, if there are any.
fn delete_queues(replica: &QueueReplica, catalog: &Catalog) -> Option<Request> {
    // A group id above the catalog's routing version may be that of a queue whose declaration this
    // node has not heard of yet.
    let is_gone =
        |group: &GroupId| !catalog.has_queue(*group) && catalog.routing_version() >= *group;
    let pending = store_machine(replica).store.pending_deletions();
    let (gone, remaining): (Vec<GroupId>, Vec<GroupId>) =
        pending.take(2 * DELETIONS_MAX).partition(is_gone);

    for group in remaining.into_iter().take(DELETIONS_MAX) {
        replica.metadata().remove_queue(group);
    }
    (!gone.is_empty()).then_some(Request::QueuesDeleted(Numbers { numbers: gone }))
}

impl Driver for StoreDriver {
    fn elected(&mut self, _: &mut QueueReplica, now_ms: u64) {
        self.elected_ms = now_ms;
    }

    fn work(&mut self, replica: &mut QueueReplica, now_ms: u64) -> Result<bool, Error> {
        let store_ms = replica.group_time_ms(now_ms);
        self.ahead_ms = store_ms.cast_signed().saturating_sub(now_ms.cast_signed());

        let mut has_proposed = false;
        if let Some(request) = self.update_filters(replica, now_ms) {
            replica.submit(request.to_system_batch());
            has_proposed = true;
        }
        if let Some(batch) = self.collect_rewrites(replica)? {
            replica.submit(batch.finish());
            has_proposed = true;
        }
        Ok(has_proposed)
    }

    fn next_wake_ms(&self, machine: &dyn MessageMachine, now_ms: u64) -> Option<u64> {
        let store = &machine.expect::<StoreMachine>().store;
        let clean_up_ms = self.next_clean_up_ms(store);
        let routing_ms = self.next_routing_ms(store, now_ms);
        [clean_up_ms, routing_ms].into_iter().flatten().min()
    }

    /// Deletes the queues that no session uses, looks for orphaned queues, and cancels forbidden
    /// wills, at most once in each interval. A group id is never used again, so a late or repeated
    /// deletion does no harm.
    fn wake(&mut self, replica: &mut QueueReplica, now_ms: u64) {
        if now_ms.abs_diff(self.cleaned_up_ms) < INTERVAL_MS {
            return;
        }
        self.cleaned_up_ms = now_ms;

        let has_lease = replica.metadata().view().lease().is_held();
        let catalog = replica.metadata().view().catalog();
        let mut requests = Vec::new();
        requests.extend(delete_queues(replica, &catalog));

        // Without the node's read lease on the metadata, its catalog may be stale, and lack a
        // binding or a permission.
        if has_lease {
            let store = &store_machine(replica).store;
            let vhost = &replica.queue().vhost;
            requests.extend(self.check_announcements(store, &catalog, vhost, now_ms));

            let horizon_ms = now_ms.saturating_add_signed(self.ahead_ms) + WILL_LEAD_MS;
            for (id, will) in store.wills_before(horizon_ms) {
                if is_forbidden(&catalog, vhost, id, will) {
                    requests.push(Request::CancelWill(CancelWill {
                        client_id: id.into(),
                        number: will.message,
                    }));
                }
            }
        }

        for request in requests {
            replica.submit(request.to_system_batch());
        }
    }
}

/// Whether the will belongs to a user of the broker's own user table who has lost the permission to
/// publish it.
fn is_forbidden(catalog: &Catalog, vhost: &str, id: &ClientId, will: &Will) -> bool {
    let WillLease {
        exchange,
        local_user,
        escapes,
        ..
    } = &will.lease;
    let Some(user) = local_user else {
        return false;
    };

    let permission = catalog.permission(user, vhost);
    if !permission.is_some_and(|permission| permission.allows(Access::Write, exchange)) {
        return true;
    }

    let Some(topics) = catalog.topic_permissions(user, vhost) else {
        return false;
    };
    let device = Device {
        client_id: id.clone(),
        vhost: vhost.to_owned(),
        escapes: *escapes,
    };
    // A topic permission may contain variables, such as the client id.
    let expanded = topics.of_client(user, vhost, &device);
    let topics: &TopicPermissions = expanded.as_ref().unwrap_or(topics);
    !topics.allows(Access::Write, exchange, &will.summary.key)
}

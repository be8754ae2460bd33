//! The work that only the leader of an MQTT store does. It copies the store's subscription filters
//! to the metadata, deletes the queues that no MQTT session uses, cancels the wills of users who
//! have lost their permissions, and copies old messages to new log entries.
//!
//! An *announcement* is a connection's notice that it is about to declare a queue. The leader later
//! checks whether that queue was left orphaned.

use tokio::sync::oneshot::{Receiver, error::TryRecvError};
use warren_cluster::GroupId;
use warren_cluster::group::Error;
use warren_machines::auth::{Access, IdentifiedClient};
use warren_machines::base::MessageMachine;
use warren_machines::metadata::{Catalog, Change, Destination, Outcome, TopicPermissions};
use warren_model::name::ClientId;
use warren_proto::MessageNumber;
use warren_proto::record::{BatchWriter, Command, SessionId};
use warren_replicas::queue::Driver;
use warren_replicas::queue::replica::QueueReplica;

use super::forwarding::Will;
use super::{Store, StoreMachine};
use crate::metrics::METRICS;
use crate::names::METADATA_POLL_INTERVAL_MS;
use crate::wire::{CancelWill, Checked, Numbers, Rewrite, WillLease, request::Kind as Request};

/// The most queues whose deletion the leader asks for in one interval.
const DELETIONS_PER_INTERVAL_MAX: usize = 256;

/// The interval at which the leader deletes queues and checks wills. It is also the delay before a
/// failed change of the metadata's filters is repeated.
const CLEANUP_INTERVAL_MS: u64 = 1_000;

/// How long before a delayed will is due the leader begins to check that its user may still publish
/// it.
const WILL_CHECK_LEAD_TIME_MS: u64 = 2 * CLEANUP_INTERVAL_MS;

/// The most newly declared queues that the leader checks for being orphaned in one interval.
const ORPHAN_CHECKS_PER_INTERVAL_MAX: usize = 4_096;

/// A batch of messages that are copied to a new log entry ends at this size. Only one such batch is
/// proposed at a time.
const REWRITE_BATCH_BYTES_MAX: usize = 256 << 10;

/// A batch of messages that the leader [writes to the log again](super::rewrite), so that their old
/// log entries can be freed.
struct RewriteBatch {
    /// The request for the batch's first message.
    first_request: Rewrite,
    /// The message number at which reading continues: that of the batch's last message plus one.
    next_number: MessageNumber,
    /// Collects the batch's commands; `None` once the batch is proposed.
    writer: Option<BatchWriter>,
}

/// A change of filters that the metadata have not answered yet.
struct PendingFilterChange {
    number: u64,
    outcome_rx: Receiver<Outcome>,
}

/// A pause after a change of subscription filters in the metadata has ended, or after the leader
/// has asked for a resync. During it, the leader submits no further change.
#[derive(Default)]
struct FilterUpdatePause {
    ends_at_ms: u64,
    /// The number of the last change of filters that was in force on all nodes when the pause
    /// began. The pause ends early if that number moves.
    last_change_in_force: u64,
}

/// The work that only the leader of a store does.
#[derive(Default)]
pub(super) struct StoreDriver {
    /// When this leader has last deleted queues and checked wills.
    last_cleanup_at_ms: u64,
    /// When this replica became the leader, by this node's clock.
    elected_at_ms: u64,
    /// How far the store's time was ahead of this node's clock when this leader last worked.
    store_clock_offset_ms: i64,
    rewrite_batch: Option<RewriteBatch>,
    pending_filter_change: Option<PendingFilterChange>,
    filter_update_pause: FilterUpdatePause,
}

/// The state of the store that this replica belongs to.
fn store_machine(replica: &QueueReplica) -> &StoreMachine {
    replica.machine().expect_kind::<StoreMachine>()
}

impl StoreDriver {
    /// Takes the next step that brings the metadata's filters up to date. Returns the request that
    /// the leader has to propose to the store for that, if any.
    fn update_filters(&mut self, replica: &QueueReplica, now_ms: u64) -> Option<Request> {
        let routes = &store_machine(replica).store.routes;
        let pause = FilterUpdatePause {
            ends_at_ms: now_ms + CLEANUP_INTERVAL_MS,
            last_change_in_force: routes.last_change_in_force(),
        };

        if let Some(change) = &mut self.pending_filter_change {
            let request = match change.outcome_rx.try_recv() {
                Err(TryRecvError::Empty) => return None,
                Ok(Outcome::Done) => Some(Request::Routed(change.number)),
                Ok(_) | Err(TryRecvError::Closed) => None,
            };
            self.pending_filter_change = None;
            self.filter_update_pause = pause;
            return request;
        }
        if now_ms < self.filter_update_pause.ends_at_ms
            && routes.last_change_in_force() == self.filter_update_pause.last_change_in_force
        {
            return None;
        }

        let view = replica.metadata().view();
        let group = replica.queue().group;
        let is_view_current =
            view.read_lease().is_held() && view.applied_index() >= view.required_index();
        if is_view_current
            && let Some(reroute) = routes.needed_resync(view.catalog().topic_filters(group))
        {
            self.filter_update_pause = pause;
            return Some(Request::Reroute(reroute));
        }

        if let Some(change) = routes.next_change_batch(group) {
            let number = change.number;
            let outcome_rx = replica
                .metadata()
                .submit_with_receiver(Change::ChangeFilters(change));
            self.pending_filter_change = Some(PendingFilterChange { number, outcome_rx });
        }
        None
    }

    /// Reads the next messages that have to be copied to a new log entry into a batch. Returns the
    /// batch when it is complete, for the caller to propose. Returns `None` if there is nothing to
    /// copy now, a read has to wait for the disk, or the last batch is not applied yet.
    fn collect_rewrites(
        &mut self,
        replica: &mut QueueReplica,
    ) -> Result<Option<BatchWriter>, Error> {
        let first_request = match store_machine(replica).next_rewrite(MessageNumber::MIN) {
            Some((_, first)) if !replica.awaits_lost_message_removal() => first,
            _ => {
                self.rewrite_batch = None;
                return Ok(None);
            }
        };

        // The proposed batch has been applied once another message is the first one to be copied.
        if let Some(rewrites) = &self.rewrite_batch
            && rewrites.writer.is_none()
            && rewrites.first_request != first_request
        {
            self.rewrite_batch = None;
        }
        let rewrites = self.rewrite_batch.get_or_insert_with(|| RewriteBatch {
            first_request,
            next_number: MessageNumber::MIN,
            writer: Some(BatchWriter::new(SessionId::SYSTEM, 0)),
        });
        let Some(writer) = &mut rewrites.writer else {
            return Ok(None);
        };

        while writer.len() < REWRITE_BATCH_BYTES_MAX
            && let Some((log_ref, original)) =
                store_machine(replica).next_rewrite(rewrites.next_number)
        {
            let Some(payload) = replica.read_message(log_ref)? else {
                return Ok(None);
            };
            writer.push(&Command::Call {
                offset: 0,
                payload: &payload,
                request: &Request::Rewrite(original).to_bytes(),
            });
            METRICS.rewritten_bytes.inc_by(log_ref.len.into());
            rewrites.next_number = MessageNumber(original.seq).next();
        }
        Ok(rewrites.writer.take())
    }

    /// When the leader checks an announced queue for being orphaned, by this node's clock. `due_ms`
    /// is in the store's time. A new leader waits the whole grace period again, because its clock
    /// may be ahead.
    fn orphan_check_at_ms(&self, due_ms: u64) -> u64 {
        if due_ms == 0 {
            0
        } else {
            self.to_local_time_ms(due_ms)
                .max(self.elected_at_ms + Store::ORPHAN_CHECK_DELAY_MS)
        }
    }

    /// Converts a time of the store to this node's clock.
    fn to_local_time_ms(&self, store_ms: u64) -> u64 {
        store_ms.saturating_sub_signed(self.store_clock_offset_ms)
    }

    /// When the leader next has to delete a queue, to look for orphaned queues, or to check the
    /// permission for a will.
    fn next_cleanup_at_ms(&self, store: &Store) -> Option<u64> {
        let deletion_ms = if store.pending_deletions.is_empty() {
            let oldest = store.announcements().next();
            oldest.map(|announcement| self.orphan_check_at_ms(announcement.check_at_ms))
        } else {
            Some(0)
        };
        let will_ms = store.client_deadlines.first().map(|(due_ms, _)| {
            self.to_local_time_ms(*due_ms)
                .saturating_sub(WILL_CHECK_LEAD_TIME_MS)
        });
        let due_ms = [deletion_ms, will_ms].into_iter().flatten().min()?;
        Some(due_ms.max(self.last_cleanup_at_ms + CLEANUP_INTERVAL_MS))
    }

    /// When the leader has to poll a change of filters, or to submit the next one.
    fn next_filter_update_at_ms(&self, store: &Store, now_ms: u64) -> Option<u64> {
        if self.pending_filter_change.is_some() {
            Some(now_ms + METADATA_POLL_INTERVAL_MS)
        } else if store.routes.has_pending_changes() {
            Some(
                self.filter_update_pause
                    .ends_at_ms
                    .max(now_ms + METADATA_POLL_INTERVAL_MS),
            )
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
        for announcement in store.announcements().take(ORPHAN_CHECKS_PER_INTERVAL_MAX) {
            if self.orphan_check_at_ms(announcement.check_at_ms) > now_ms {
                break;
            }
            let destination = Destination::Queue(announcement.queue.into());
            let is_unbound = catalog.bindings_to(vhost, &destination).next().is_none();
            if is_unbound && let Some(queue) = catalog.queue(vhost, announcement.queue) {
                checked.unbound.push(queue.group.get());
            }
            checked.last = announcement.number;
        }
        (checked.last > 0).then_some(Request::Checked(checked))
    }
}

/// Asks the metadata to delete the queues that are pending deletion. Returns the request that tells
/// the store of those that are gone already, if there are any.
fn delete_unused_queues(replica: &QueueReplica, catalog: &Catalog) -> Option<Request> {
    // A group id above the catalog's routing version may be that of a queue whose declaration this
    // node has not heard of yet.
    let is_gone =
        |group: &GroupId| !catalog.has_queue(*group) && catalog.routing_version() >= group.get();
    let pending = store_machine(replica).store.pending_deletions();
    let (gone, remaining): (Vec<GroupId>, Vec<GroupId>) = pending
        .take(2 * DELETIONS_PER_INTERVAL_MAX)
        .partition(is_gone);

    for group in remaining.into_iter().take(DELETIONS_PER_INTERVAL_MAX) {
        replica.metadata().submit_queue_deletion(group);
    }
    (!gone.is_empty()).then_some(Request::QueuesDeleted(Numbers {
        numbers: GroupId::to_numbers(&gone),
    }))
}

impl Driver for StoreDriver {
    fn on_elected(&mut self, _: &mut QueueReplica, now_ms: u64) {
        self.elected_at_ms = now_ms;
    }

    fn do_pending_work(&mut self, replica: &mut QueueReplica, now_ms: u64) -> Result<bool, Error> {
        let store_ms = replica.next_entry_timestamp_ms(now_ms);
        self.store_clock_offset_ms = store_ms.cast_signed().saturating_sub(now_ms.cast_signed());

        let mut has_proposed = false;
        if let Some(request) = self.update_filters(replica, now_ms) {
            replica.submit_system_batch(request.to_system_batch());
            has_proposed = true;
        }
        if let Some(batch) = self.collect_rewrites(replica)? {
            replica.submit_system_batch(batch.finish());
            has_proposed = true;
        }
        Ok(has_proposed)
    }

    fn next_wake_at_ms(&self, machine: &dyn MessageMachine, now_ms: u64) -> Option<u64> {
        let store = &machine.expect_kind::<StoreMachine>().store;
        let clean_up_ms = self.next_cleanup_at_ms(store);
        let routing_ms = self.next_filter_update_at_ms(store, now_ms);
        [clean_up_ms, routing_ms].into_iter().flatten().min()
    }

    /// Deletes the queues that no session uses, looks for orphaned queues, and cancels forbidden
    /// wills, at most once in each interval. A group id is never used again, so a late or repeated
    /// deletion does no harm.
    fn on_timer(&mut self, replica: &mut QueueReplica, now_ms: u64) {
        if now_ms.abs_diff(self.last_cleanup_at_ms) < CLEANUP_INTERVAL_MS {
            return;
        }
        self.last_cleanup_at_ms = now_ms;

        let has_lease = replica.metadata().view().read_lease().is_held();
        let catalog = replica.metadata().view().catalog();
        let mut requests = Vec::new();
        requests.extend(delete_unused_queues(replica, &catalog));

        // Without the node's read lease on the metadata, its catalog may be stale, and lack a
        // binding or a permission.
        if has_lease {
            let store = &store_machine(replica).store;
            let vhost = &replica.queue().vhost;
            requests.extend(self.check_announcements(store, &catalog, vhost, now_ms));

            let horizon_ms =
                now_ms.saturating_add_signed(self.store_clock_offset_ms) + WILL_CHECK_LEAD_TIME_MS;
            for (id, will) in store.wills_due_before(horizon_ms) {
                if is_will_forbidden(&catalog, vhost, id, will) {
                    requests.push(Request::CancelWill(CancelWill {
                        client_id: id.into(),
                        number: will.message_number.get(),
                    }));
                }
            }
        }

        for request in requests {
            replica.submit_system_batch(request.to_system_batch());
        }
    }
}

/// Whether the will belongs to a user of the broker's own user table who has lost the permission to
/// publish it.
fn is_will_forbidden(catalog: &Catalog, vhost: &str, id: &ClientId, will: &Will) -> bool {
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
    let device = IdentifiedClient {
        client_id: id.clone(),
        vhost: vhost.to_owned(),
        escapes_dots: *escapes,
    };
    // A topic permission may contain variables, such as the client id.
    let expanded = topics.expanded_for_client(user, vhost, &device);
    let topics: &TopicPermissions = expanded.as_ref().unwrap_or(topics);
    !topics.allows(Access::Write, exchange, &will.summary.routing_key)
}

//! The leader of a store tells the metadata of its filters, deletes the queues that no session
//! holds, cancels the wills of users who have lost their permissions, and writes old messages
//! again.

use tokio::sync::oneshot::{Receiver, error::TryRecvError};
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

/// The leader asks for this many deletions at once, and looks after this interval which of them
/// were made.
const DELETIONS_MAX: usize = 256;
const INTERVAL_MS: u64 = 1_000;

/// It checks the permission for a delayed will within this time before the will is due.
const WILL_LEAD_MS: u64 = 2 * INTERVAL_MS;

/// It checks this many announced queues in an interval.
const CHECKS_MAX: usize = 4_096;

/// A batch of rewritten messages ends at this size. Only one is on its way at a time.
const REWRITE_BYTES: usize = 256 << 10;

/// A batch of a sweep: see `rewrite.rs`.
struct Rewrites {
    /// Its first message, and the number after its last one.
    first: Rewrite,
    next_seq: u64,
    /// `None` once it is proposed.
    batch: Option<BatchWriter>,
}

#[derive(Default)]
pub(super) struct Upkeep {
    /// When this leader has last asked for the deletion of queues.
    deleted_ms: u64,
    elected_ms: u64,
    /// How far the store's time was ahead of this node's clock when this leader last worked.
    ahead_ms: i64,
    rewrites: Option<Rewrites>,
    /// The change of filters that is on its way, with its number.
    change: Option<(u64, Receiver<Outcome>)>,
    /// The filters are left alone until this time, or until the store is beyond this number.
    pause: (u64, u64),
}

impl Upkeep {
    /// Takes the next step that brings the metadata's filters up to date. Returns whether it has
    /// proposed anything.
    fn route(&mut self, replica: &mut QueueReplica, now_ms: u64) -> bool {
        let routes = &replica.machine().expect::<StoreMachine>().store.routes;
        let view = replica.metadata().view();
        let group = replica.queue().group;
        let request = match self
            .change
            .as_mut()
            .map(|(number, outcome)| (*number, outcome.try_recv()))
        {
            Some((_, Err(TryRecvError::Empty))) => return false,
            Some((number, outcome)) => {
                matches!(outcome, Ok(Outcome::Done)).then_some(Request::Routed(number))
            }
            None if now_ms < self.pause.0 && routes.routed() == self.pause.1 => return false,
            None => {
                let is_current = view.lease().is_held() && view.reached() >= view.required();
                let Some(repair) = is_current
                    .then(|| routes.repair(view.catalog().filters(group)))
                    .flatten()
                else {
                    let change = routes.next_change(group);
                    self.change = change
                        .map(|it| (it.number, replica.metadata().ask(Change::ChangeFilters(it))));
                    return false;
                };
                Some(Request::Reroute(repair))
            }
        };
        self.change = None;
        self.pause = (now_ms + INTERVAL_MS, routes.routed());
        request
            .map(|request| replica.submit(request.to_system_batch()))
            .is_some()
    }

    /// Reads messages that have to be written again, until one waits for the disk. Proposes their
    /// batch when it is complete.
    fn rewrite(&mut self, replica: &mut QueueReplica) -> Result<bool, Error> {
        let next = |replica: &QueueReplica, from| {
            replica
                .machine()
                .expect::<StoreMachine>()
                .next_rewrite(from)
        };
        let Some((_, first)) = next(replica, 0).filter(|_| !replica.awaits_losses()) else {
            self.rewrites = None;
            return Ok(false);
        };
        self.rewrites
            .take_if(|rewrites| rewrites.batch.is_none() && rewrites.first != first);
        let new = || Rewrites {
            first,
            next_seq: 0,
            batch: Some(BatchWriter::new(SessionId::SYSTEM, 0)),
        };
        let Rewrites {
            next_seq, batch, ..
        } = self.rewrites.get_or_insert_with(new);
        while let Some(batch) = batch.as_mut().filter(|batch| batch.len() < REWRITE_BYTES)
            && let Some((log_ref, original)) = next(replica, *next_seq)
        {
            let Some(payload) = replica.read(log_ref)? else {
                return Ok(false);
            };
            batch.push(&Command::Call {
                offset: 0,
                payload: &payload,
                request: &Request::Rewrite(original).to_bytes(),
            });
            METRICS.rewritten_bytes.inc_by(log_ref.len.into());
            *next_seq = original.seq + 1;
        }
        Ok(batch
            .take()
            .map(|batch| replica.submit(batch.finish()))
            .is_some())
    }

    /// When to check an announcement. A new leader waits anew, because its clock may be ahead.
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
}

impl Driver for Upkeep {
    fn elected(&mut self, _: &mut QueueReplica, now_ms: u64) {
        self.elected_ms = now_ms;
    }

    fn work(&mut self, replica: &mut QueueReplica, now_ms: u64) -> Result<bool, Error> {
        self.ahead_ms = replica
            .group_time_ms(now_ms)
            .cast_signed()
            .saturating_sub(now_ms.cast_signed());
        Ok(self.route(replica, now_ms) | self.rewrite(replica)?)
    }

    fn next_wake_ms(&self, machine: &dyn MessageMachine, now_ms: u64) -> Option<u64> {
        let store = &machine.expect::<StoreMachine>().store;
        let deletion_ms = store.pending_deletions().next().map(|_| 0);
        let deletion_ms = deletion_ms.or_else(|| Some(self.check_ms(store.announced().next()?.1)));
        let will_ms = store
            .deadlines
            .first()
            .map(|(due_ms, _)| self.local_ms(*due_ms).saturating_sub(WILL_LEAD_MS));
        let deletion_ms = deletion_ms.into_iter().chain(will_ms).min();
        let routing_ms = match self.change {
            Some(_) => Some(now_ms + POLL_MS),
            None => store
                .routes
                .has_changes()
                .then(|| self.pause.0.max(now_ms + POLL_MS)),
        };
        deletion_ms
            .map(|due_ms| due_ms.max(self.deleted_ms + INTERVAL_MS))
            .into_iter()
            .chain(routing_ms)
            .min()
    }

    /// Deletes queues and cancels wills. A group id is never used again, so a late or repeated
    /// deletion does no harm.
    fn wake(&mut self, replica: &mut QueueReplica, now_ms: u64) {
        if now_ms.abs_diff(self.deleted_ms) < INTERVAL_MS {
            return;
        }
        self.deleted_ms = now_ms;
        let store = &replica.machine().expect::<StoreMachine>().store;
        let has_lease = replica.metadata().view().lease().is_held();
        let catalog = replica.metadata().view().catalog();
        let (gone, others): (Vec<u64>, Vec<u64>) = store
            .pending_deletions()
            .take(2 * DELETIONS_MAX)
            .partition(|group| {
                // This node may not have heard of the queue's declaration yet.
                !catalog.has_queue(*group) && catalog.routing_version() >= *group
            });
        others
            .into_iter()
            .take(DELETIONS_MAX)
            .for_each(|group| replica.metadata().remove_queue(group));
        let deleted =
            (!gone.is_empty()).then_some(Request::QueuesDeleted(Numbers { numbers: gone }));

        let mut checked = Checked::default();
        let vhost = &replica.queue().vhost;
        let is_due = |due_ms| self.check_ms(due_ms) <= now_ms && has_lease;
        for (number, _, name) in store
            .announced()
            .take(CHECKS_MAX)
            .take_while(|(_, due_ms, _)| is_due(*due_ms))
        {
            let is_unbound = catalog
                .bindings_to(vhost, &Destination::Queue(name.into()))
                .next()
                .is_none();
            checked.unbound.extend(
                catalog
                    .queue(vhost, name)
                    .filter(|_| is_unbound)
                    .map(|queue| queue.group),
            );
            checked.last = number;
        }
        let wills = store.wills_before(now_ms.saturating_add_signed(self.ahead_ms) + WILL_LEAD_MS);
        let wills = Vec::from_iter(
            wills
                .filter(|(id, will)| has_lease && is_forbidden(&catalog, vhost, id, will))
                .map(|(id, will)| {
                    Request::CancelWill(CancelWill {
                        client_id: id.into(),
                        number: will.message,
                    })
                }),
        );
        for request in deleted
            .into_iter()
            .chain((checked.last > 0).then_some(Request::Checked(checked)))
            .chain(wills)
        {
            replica.submit(request.to_system_batch());
        }
    }
}

/// Whether the will is a local user's, who may no longer publish it.
fn is_forbidden(catalog: &Catalog, vhost: &str, id: &ClientId, will: &Will) -> bool {
    let WillLease {
        exchange,
        local_user: Some(user),
        escapes,
        ..
    } = &will.lease
    else {
        return false;
    };
    let device = Device {
        client_id: id.clone(),
        vhost: vhost.to_owned(),
        escapes: *escapes,
    };
    let allows_key = |topics: &TopicPermissions| {
        topics
            .of_client(user, vhost, &device)
            .as_ref()
            .unwrap_or(topics)
            .allows(Access::Write, exchange, &will.summary.key)
    };
    !catalog
        .permission(user, vhost)
        .is_some_and(|permission| permission.allows(Access::Write, exchange))
        || catalog
            .topic_permissions(user, vhost)
            .is_some_and(|topics| !allows_key(topics))
}

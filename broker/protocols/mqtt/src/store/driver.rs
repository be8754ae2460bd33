//! The leader of an MQTT store deletes the queues that no session holds, and writes old messages again.

use bytes::Bytes;
use warren_cluster::group::Role;
use warren_directory::metrics::METRICS;
use warren_machines::metadata::Destination;
use warren_machines::queue::machine::store::Store;
use warren_proto::mqtt::{Checked, Numbers, Rewrite, request::Kind as Request};
use warren_proto::record::{BatchWriter, Command, SessionId, system};

use super::{Error, Log, QueueReplica};
use crate::queue::dead_letters::MessageSource as _;

/// The leader asks for this many deletions at once, and looks after this interval which of them were made.
const DELETIONS_MAX: usize = 256;
const INTERVAL_MS: u64 = 1_000;

/// It checks this many announced queues in an interval.
const CHECKS_MAX: usize = 4_096;

/// A batch of rewritten messages ends at this size. Only one is on its way at a time.
const REWRITE_BYTES: usize = 256 << 10;

/// A batch of a sweep: see `core/src/queue/machine/store/rewrite.rs`.
pub(super) struct Rewrites {
    /// Its first message, and the number after its last one.
    first: Rewrite,
    next_seq: u64,
    /// `None` once it is proposed.
    batch: Option<BatchWriter>,
}

impl QueueReplica {
    /// Reads messages that have to be written again, until one waits for the disk. Returns their batch when it is complete.
    pub(super) fn rewrite_messages(&mut self) -> Result<Option<Bytes>, Error> {
        let may = self.role == Role::Leader && self.losses_before.is_none();
        let Some((_, first)) = self.shell.core().machine().next_rewrite(0).filter(|_| may) else {
            self.rewrites = None;
            return Ok(None);
        };
        self.rewrites.take_if(|rewrites| rewrites.batch.is_none() && rewrites.first != first);
        let new = || Box::new(Rewrites { first, next_seq: 0, batch: Some(BatchWriter::new(SessionId::SYSTEM, 0)) });
        let Rewrites { next_seq, batch, .. } = &mut **self.rewrites.get_or_insert_with(new);
        let mut log = Log::of(&mut self.shell);
        while let Some(batch) = batch.as_mut().filter(|batch| batch.len() < REWRITE_BYTES)
            && let Some((log_ref, original)) = log.machine().next_rewrite(*next_seq)
        {
            let Some(payload) = log.fetch(log_ref).then(|| log.read(log_ref)).flatten() else {
                return log.end().map(|()| None);
            };
            batch.push(&Command::Mqtt { offset: 0, payload: &payload, request: Request::Rewrite(original) });
            METRICS.rewritten_bytes.inc_by(log_ref.len.into());
            *next_seq = original.seq + 1;
        }
        log.end().map(|()| batch.take().map(BatchWriter::finish))
    }

    /// When [`QueueReplica::delete_doomed`] has to be called.
    pub(super) fn next_deletion_ms(&self) -> Option<u64> {
        let store = self.shell.core().machine().store()?;
        let due_ms = if store.doomed().next().is_some() { 0 } else { self.check_ms(store.announced().next()?.1) };
        Some(due_ms.max(self.deleted_ms + INTERVAL_MS))
    }

    /// When to check an announcement. A new leader waits anew, because its clock may be ahead.
    fn check_ms(&self, due_ms: u64) -> u64 {
        if due_ms == 0 { 0 } else { due_ms.max(self.elected_ms + Store::GRACE_MS) }
    }

    /// A group id is never used again, so a late or repeated deletion does no harm.
    pub(super) fn delete_doomed(&mut self, now_ms: u64) {
        let is_due = self.role == Role::Leader && now_ms.abs_diff(self.deleted_ms) >= INTERVAL_MS;
        let Some(store) = self.shell.core().machine().store().filter(|_| is_due) else { return };
        self.deleted_ms = now_ms;
        let (has_lease, catalog) = (self.metadata.view().lease().is_held(), self.metadata.view().catalog());
        let (gone, others): (Vec<u64>, Vec<u64>) = store.doomed().take(2 * DELETIONS_MAX).partition(|group| {
            // This node may not have heard of the queue's declaration yet.
            !catalog.has_queue(*group) && catalog.routing_version() >= *group
        });
        others.into_iter().take(DELETIONS_MAX).for_each(|group| self.metadata.remove_queue(group));
        let deleted = (!gone.is_empty()).then_some(Request::QueuesDeleted(Numbers { numbers: gone }));

        let (mut checked, vhost) = (Checked::default(), &self.queue.vhost);
        let is_due = |due_ms| self.check_ms(due_ms) <= now_ms && has_lease;
        for (number, _, name) in store.announced().take(CHECKS_MAX).take_while(|(_, due_ms, _)| is_due(*due_ms)) {
            let is_unbound = catalog.bindings_to(vhost, &Destination::Queue(name.into())).next().is_none();
            checked.unbound.extend(catalog.queue(vhost, name).filter(|_| is_unbound).map(|queue| queue.group));
            checked.last = number;
        }
        for request in deleted.into_iter().chain((checked.last > 0).then_some(Request::Checked(checked))) {
            self.pending.push(system(&Command::Mqtt { offset: 0, payload: &[], request }));
        }
    }
}

//! Describes a replica for operators, and reports its statistics.

use warren_cluster::group::{Error, Role};
use warren_directory::directory::{Details, Replica};
use warren_directory::statistics::QueueReport;
use warren_model::message::timestamp;

use super::super::dead_letters::MessageSource as _;
use super::super::readers::StreamLog as _;
use super::super::report::{contents, describe, report};
use super::{Log, QueueReplica};

/// A replica that reaches a majority reports only after this long without a leader, so that an
/// election costs no report.
const ELECTION_MS: u64 = 1_000;

impl QueueReplica {
    pub(super) fn describe(&mut self, in_detail: bool, now_ms: u64) -> Result<Replica, Error> {
        let details = if in_detail {
            Some(self.details(now_ms)?)
        } else {
            None
        };
        let status = self.shell.status();
        let machine = self.shell.core().machine();
        let role = match (status.role, status.leader) {
            (Role::Leader | Role::Elected, _) => "leader",
            (Role::Follower, _) if status.is_repairing => "repairing",
            (Role::Follower, Some(_)) => "follower",
            (Role::Follower, None) => "candidate",
        };
        Ok(Replica {
            group: self.group(),
            node: self.io.node,
            role: role.to_owned(),
            losses: machine.base().losses,
            reads: self.shell.core().cache().reads,
            details,
            counted_at: self.knows_counts().then_some(status.applied),
            ..describe(&**machine, self.utilisation.share(now_ms)).in_group(&self.shell)
        })
    }

    /// Whether this replica is likely to have a leader soon, and has none.
    pub(super) fn is_electing(&self, now_ms: u64) -> bool {
        let core = self.shell.core();
        self.role != Role::Leader
            && core.leader().is_none_or(|leader| leader == self.io.node)
            && core.reaches_majority()
            && core.is_active()
            && self
                .leaderless_since_ms
                .is_some_and(|since_ms| now_ms < since_ms + ELECTION_MS)
    }

    /// Takes the timestamp that the last report has lacked, because its entry may leave the cache
    /// before the next one.
    pub(super) fn read_awaited_head(&mut self) {
        if let Some(cache) = self
            .head_timestamp
            .as_mut()
            .filter(|cache| cache.awaited.is_some())
        {
            cache.refresh(cache.awaited, |at| Log::of(&mut self.shell).poll(at));
        }
    }

    /// Reports the statistics to the node, if the last report was long enough ago.
    pub(super) fn report(&mut self, now_ms: u64) {
        let mut has_read = false;
        self.reporter.note(&self.queue, now_ms, || {
            let head = self.shell.core().machine().approximate_head();
            let read = |at| {
                has_read = true;
                // A read error is ignored: statistics must not stop the queue.
                Log::of(&mut self.shell).poll(at)
            };
            let head_timestamp = self
                .head_timestamp
                .as_mut()
                .and_then(|cache| cache.refresh(head, read));
            let core = self.shell.core();
            let mut replica = QueueReport {
                utilisation: self.utilisation.share(now_ms),
                head_timestamp,
                unapplied_bytes: self.credit.used_bytes() as u64,
                replica_lag: core.replica_lag(),
                raft: Some(self.shell.status()),
                ..QueueReport::default()
            };
            replica.messages.deliver = self.outbox.stream_deliveries;
            replica.gauges.memory = (size_of::<Self>()
                + self.preview.as_ref().map_or(0, |preview| preview.memory()))
                as u64
                + core.cache().bytes;
            replica.disk.reads = core.cache().reads;
            report(&**core.machine(), replica)
        });
        // Reading the first message for its timestamp may have put its log entry into the cache.
        // The cache is emptied when a replica becomes idle, so one that is idle already must empty
        // it again here.
        if has_read && !self.needs_ticks() {
            self.release_memory();
        }
    }

    /// Offers this replica's counts to the node while the queue has no leader. Such a replica gets
    /// ticks.
    pub(super) fn report_without_leader(&mut self, now_ms: u64) {
        let core = self.shell.core();
        let status = core.status();
        let follows = status.leader.is_some_and(|leader| leader != self.io.node);
        self.is_level = status.applied == status.last_index || (self.is_level && !follows);
        if follows {
            if self.leaderless_since_ms.take().is_some() {
                self.reporter.step_down(self.queue.group);
            }
        } else if now_ms >= *self.leaderless_since_ms.get_or_insert(now_ms) + ELECTION_MS
            || !core.reaches_majority()
        {
            // A node that has just started has not heard its peers yet.
            let is_alone = self.directory.is_up_to_date()
                && core
                    .members()
                    .iter()
                    .all(|node| *node == self.io.node || core.is_down(*node));
            match self.own_counts() {
                Some(report) => self.reporter.offer(&self.queue, report, is_alone),
                None => self.reporter.step_down(self.queue.group),
            }
        }
    }

    /// What this replica can report without a leader.
    pub(super) fn own_counts(&self) -> Option<QueueReport> {
        let replica = QueueReport {
            raft: Some(self.shell.status()),
            ..QueueReport::default()
        };
        self.knows_counts().then(|| report(self.machine(), replica))
    }

    /// Counts that lag are better than none. But only a replica that is level may call the queue
    /// empty.
    fn knows_counts(&self) -> bool {
        let core = self.shell.core();
        let is_complete = self.is_level && core.members().contains(&self.io.node);
        !core.may_have_lost_log()
            && (is_complete || contents(&core.machine().stats()).0.messages > 0)
    }

    fn details(&mut self, now_ms: u64) -> Result<Details, Error> {
        let cache = self.shell.core().cache();
        let details = self.shell.core().machine().details(cache.first_index);
        let mut log = Log::of(&mut self.shell);
        let head = details.head.and_then(|at| log.read(at));
        let entry = details.head.and_then(|at| log.entry(at.index));
        log.end()?;
        let time_ms = self.shell.core_mut().next_meta(now_ms).time_ms;
        Ok(Details {
            head_age_ms: entry.map(|(stored_ms, _)| time_ms.saturating_sub(stored_ms)),
            head_timestamp: head.as_ref().and_then(timestamp),
            cached: details.cached,
            memory: (self.machine().memory()
                + size_of::<Self>()
                + self.preview.as_ref().map_or(0, |preview| preview.memory()))
                as u64
                + cache.bytes,
        })
    }
}

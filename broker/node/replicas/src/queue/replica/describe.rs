//! Describes a replica for operators, and reports its statistics.

use warren_cluster::NodeId;
use warren_cluster::group::{Error, Role};
use warren_directory::directory::{Replica, ReplicaDetails};
use warren_directory::statistics::QueueReport;
use warren_machines::queue::PreviewMachine;
use warren_model::message::read_timestamp_property;

use super::super::dead_letters::MessageSource as _;
use super::super::readers::StreamLog as _;
use super::super::report::{build_queue_report, describe_machine, queue_lengths};
use super::{LogReader, QueueReplica};

/// How long an election is expected to take at most. A replica that reaches a majority reports its
/// own counts only after this long without a leader, so that an election costs no report.
const ELECTION_GRACE_PERIOD_MS: u64 = 1_000;

impl QueueReplica {
    /// Describes the replica for operators. With `in_detail`, it reads the head message.
    pub(super) fn describe(&mut self, in_detail: bool, now_ms: u64) -> Result<Replica, Error> {
        let details = if in_detail {
            Some(self.read_details(now_ms)?)
        } else {
            None
        };
        let oldest_ready_at_ms = self.oldest_ready_at_ms();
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
            reads: self.shell.core().cache_stats().disk_read_count,
            details,
            counted_at: self.has_reportable_counts().then_some(status.applied_index),
            ..describe_machine(
                &**machine,
                self.utilisation.average_at(now_ms),
                oldest_ready_at_ms,
            )
            .with_group_state(&self.shell)
        })
    }

    /// Whether the group has no leader, and this replica expects the election to end soon.
    pub(super) fn expects_leader_soon(&self, now_ms: u64) -> bool {
        let core = self.core();
        let follows_peer = core.leader().is_some_and(|leader| leader != self.io.node);
        if self.role == Role::Leader || follows_peer {
            return false;
        }
        let has_just_begun = self
            .leaderless_since_ms
            .is_some_and(|since_ms| now_ms < since_ms + ELECTION_GRACE_PERIOD_MS);
        has_just_begun && core.can_reach_majority() && core.needs_ticks()
    }

    /// Reads the head messages' times, if the last statistics report had to fetch their entries from
    /// the disk. This cannot wait for the next report, because an entry may have left the cache
    /// again by then.
    pub(super) fn read_fetched_heads(&mut self) {
        let Some(caches) = &mut self.head_caches else {
            return;
        };
        let mut log = LogReader::new(&mut self.shell);
        if let Some(head) = caches.timestamp.head_being_fetched {
            caches
                .timestamp
                .refresh(Some(head), |at| log.poll_message(at));
        }
        if let Some(index) = caches.oldest_ready.index_being_fetched {
            caches
                .oldest_ready
                .refresh(Some(index), |index| log.poll_entry_time_ms(index));
        }
    }

    /// The time of the log entry with the oldest ready message, if this replica leads and has read
    /// it, or has the entry in memory.
    fn oldest_ready_at_ms(&mut self) -> Option<u64> {
        if self.role != Role::Leader {
            return None;
        }
        let index = self.machine().oldest_ready_index();
        let mut log = LogReader::new(&mut self.shell);
        let cache = &mut self.head_caches.as_mut()?.oldest_ready;
        cache.refresh(index, |index| log.poll_entry_time_ms(index))
    }

    /// Reports the leader's statistics to the node, if the last report was long enough ago.
    pub(super) fn report_statistics(&mut self, now_ms: u64) {
        let mut has_read_log = false;
        self.statistics_reporter
            .report_if_due(&self.queue, now_ms, || {
                let mut head_timestamp = None;
                let mut oldest_ready_at_ms = None;
                if let Some(caches) = &mut self.head_caches {
                    let machine = self.shell.core().machine();
                    let head = machine.approximate_oldest_message();
                    let ready_index = machine.oldest_ready_index();

                    // A read error is ignored: statistics must not stop the queue.
                    let mut log = LogReader::new(&mut self.shell);
                    head_timestamp = caches.timestamp.refresh(head, |at| {
                        has_read_log = true;
                        log.poll_message(at)
                    });
                    oldest_ready_at_ms = caches.oldest_ready.refresh(ready_index, |index| {
                        has_read_log = true;
                        log.poll_entry_time_ms(index)
                    });
                }

                let core = self.shell.core();
                let mut replica = QueueReport {
                    utilisation: self.utilisation.average_at(now_ms),
                    head_timestamp,
                    unapplied_bytes: self.credit.used_bytes() as u64,
                    replica_lag: core.slowest_member_lag_entries(),
                    raft_status: Some(self.shell.status()),
                    ..QueueReport::default()
                };
                replica.progress.oldest_ready_at_ms = oldest_ready_at_ms;
                replica.messages.deliver = self.outbox.stream_delivery_count;
                replica.gauges.memory = replica_memory_bytes(self.preview_machine.as_deref())
                    + core.cache_stats().bytes;
                replica.disk_io.reads = core.cache_stats().disk_read_count;
                build_queue_report(&**core.machine(), replica)
            });

        // Reading the first message for its timestamp may have put its log entry into the cache.
        // The cache is emptied when a replica becomes idle, so one that is idle already must empty
        // it again here.
        if has_read_log && !self.needs_ticks() {
            self.release_memory();
        }
    }

    /// On a replica that does not lead, offers its message counts to the node's statistics while
    /// the queue has no leader. That needs no timer, because a replica without a leader gets Raft
    /// ticks.
    pub(super) fn report_statistics_if_leaderless(&mut self, now_ms: u64) {
        let core = self.shell.core();
        let status = core.status();
        let follows_peer = status.leader.is_some_and(|leader| leader != self.io.node);
        if status.applied_index == status.last_index {
            self.is_caught_up = true;
        } else if follows_peer {
            self.is_caught_up = false;
        }

        if follows_peer {
            if self.leaderless_since_ms.is_some() {
                self.leaderless_since_ms = None;
                self.statistics_reporter.withdraw_report(self.queue.group);
            }
            return;
        }
        let since_ms = *self.leaderless_since_ms.get_or_insert(now_ms);
        if now_ms < since_ms + ELECTION_GRACE_PERIOD_MS && core.can_reach_majority() {
            return;
        }

        // Until its metadata are up to date, a node that has just started may not have reached its
        // peers yet.
        let is_self_or_down = |node: &NodeId| *node == self.io.node || core.is_down(*node);
        let is_alone =
            self.directory.is_metadata_caught_up() && core.voters().iter().all(is_self_or_down);
        match self.leaderless_report() {
            Some(report) => {
                self.statistics_reporter
                    .report_without_leader(&self.queue, report, is_alone)
            }
            None => self.statistics_reporter.withdraw_report(self.queue.group),
        }
    }

    /// The counts that this replica can report while the queue has no leader. `None` if they would
    /// mislead.
    pub(super) fn leaderless_report(&self) -> Option<QueueReport> {
        if !self.has_reportable_counts() {
            return None;
        }
        let replica = QueueReport {
            raft_status: Some(self.shell.status()),
            ..QueueReport::default()
        };
        Some(build_queue_report(self.machine(), replica))
    }

    /// Whether this replica's message counts may be shown to operators. Counts that lag are better
    /// than none, but only a voter that has caught up may report the queue as empty.
    fn has_reportable_counts(&self) -> bool {
        let core = self.core();
        if core.may_have_lost_log() {
            return false;
        }
        let is_complete = self.is_caught_up && core.voters().contains(&self.io.node);
        is_complete || queue_lengths(&core.machine().stats()).messages > 0
    }

    /// The part of the replica's description that needs its head message.
    fn read_details(&mut self, now_ms: u64) -> Result<ReplicaDetails, Error> {
        let cache = self.shell.core().cache_stats();
        let details = self.machine().scanned_stats(cache.first_index);

        let mut log = LogReader::new(&mut self.shell);
        let head_message = details
            .oldest_message
            .and_then(|at| log.read_from_entry(at));
        let head_entry = details.oldest_message.and_then(|at| log.entry(at.index));
        log.finish()?;

        let time_ms = self.next_entry_timestamp_ms(now_ms);
        let machine_memory = self.machine().memory_bytes() as u64;
        Ok(ReplicaDetails {
            head_age_ms: head_entry.map(|(stored_ms, _)| time_ms.saturating_sub(stored_ms)),
            head_timestamp: head_message.as_ref().and_then(read_timestamp_property),
            cached: details.cached_counts,
            memory: machine_memory
                + replica_memory_bytes(self.preview_machine.as_deref())
                + cache.bytes,
        })
    }
}

/// The memory of a replica in bytes, including its `preview` (the copy of its machine that runs
/// ahead of the commit), but not the machine itself or the entry cache.
fn replica_memory_bytes(preview: Option<&PreviewMachine>) -> u64 {
    let preview_bytes = preview.map_or(0, PreviewMachine::memory_bytes);
    (size_of::<QueueReplica>() + preview_bytes) as u64
}

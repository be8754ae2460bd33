//! Answers operators' requests to a queue: for its description, for browsing, for a query of its
//! state machine, for a step of a backup, and for the live tail.
//!
//! A request may have to wait:
//! - for the disk, until the entry that it reads has been fetched;
//! - for the end of an election, which the request itself may have caused by waking the queue;
//! - for the commit of deferred acknowledgements, which the operator may know of.

use warren_cluster::group::{Error, Role};
use warren_directory::directory::Inbound;

use super::backup::BackupStepProgress;
use super::{LogReader, QueueReplica};
use crate::queue::browse;

/// The most operators' requests that may wait. Beyond that the oldest gets no answer, as if it had
/// timed out.
const WAITING_REQUESTS_MAX: usize = 1_024;

/// An operator's request, such as one to browse the queue, that cannot be answered yet.
pub(super) struct WaitingOperatorRequest {
    /// The mailbox message with the operator's request.
    request: Inbound,
    /// The index of the log entry that is being fetched for the request. `None` if the request
    /// waits for an election or a commit.
    awaited_entry_index: Option<u64>,
}

impl QueueReplica {
    /// Answers an operator's request, such as one to describe or browse the queue. Postpones it
    /// while an election, a commit or a disk read is outstanding.
    pub(super) fn handle_operator_request(
        &mut self,
        request: Inbound,
        now_ms: u64,
    ) -> Result<(), Error> {
        let needs_leader = !matches!(request, Inbound::Describe { .. });
        let awaits_election = needs_leader && self.expects_leader_soon(now_ms);
        let awaits_commit = self.shell.status().applied_index
            < self.operator_requests_barrier_index
            && self.core().can_reach_majority();
        if awaits_election || awaits_commit {
            self.postpone_operator_request(request, None);
            return Ok(());
        }

        let needed_entry = match &request {
            Inbound::Describe {
                in_detail: true, ..
            } => self
                .machine()
                .approximate_oldest_message()
                .map(|head| head.index),
            Inbound::Browse { range, .. } if self.role == Role::Leader => {
                self.driver.first_browsed_index(self.machine(), *range)
            }
            _ => None,
        };
        self.answer_operator_request(request, needed_entry, now_ms)
    }

    /// Tries again to answer the operators' requests that were postponed.
    pub(super) fn retry_operator_requests(&mut self, now_ms: u64) -> Result<(), Error> {
        let mut remaining = std::mem::take(&mut self.waiting_operator_requests).into_iter();
        while let Some(waiting) = remaining.next() {
            let result = if waiting.awaited_entry_index.is_some() {
                self.answer_operator_request(waiting.request, waiting.awaited_entry_index, now_ms)
            } else {
                self.handle_operator_request(waiting.request, now_ms)
            };
            if result.is_err() {
                // The other requests go on waiting while the log is repaired.
                self.waiting_operator_requests.extend(remaining);
                return result;
            }
        }
        Ok(())
    }

    /// Answers an operator's request, or postpones it if the log entry `needed_entry` has to be
    /// fetched from the disk first.
    ///
    /// A request that only the leader can answer is dropped on any other replica. Failures to send
    /// an answer are ignored: the operator has stopped waiting.
    fn answer_operator_request(
        &mut self,
        request: Inbound,
        needed_entry: Option<u64>,
        now_ms: u64,
    ) -> Result<(), Error> {
        if let Some(index) = needed_entry {
            let is_in_memory = self.shell.core_mut().prefetch_entry(index);
            if !is_in_memory {
                self.postpone_operator_request(request, needed_entry);
                return Ok(());
            }
        }

        let is_leader = self.role == Role::Leader;
        match request {
            Inbound::Describe { in_detail, answer } => {
                let description = self.describe(in_detail, now_ms)?;
                let _ = answer.send(description);
            }
            Inbound::Browse { range, answer } if is_leader => {
                let mut log = LogReader::new(&mut self.shell);
                let mut part = self.driver.browse(&mut log, range);
                log.finish()?;
                let applied_index = self.shell.status().applied_index;
                part.queue = browse::describe_queue(self.machine(), applied_index);
                let _ = answer.send(part);
            }
            Inbound::Query { question, answer } if is_leader => {
                if let Some(result) = self.machine().answer_operator_query(&question) {
                    let _ = answer.send(result);
                }
            }
            Inbound::Backup { id, step, answer } if self.serves_backups() => {
                match self.run_backup_step(id, step, now_ms)? {
                    BackupStepProgress::Done(result, record) => {
                        let _ = answer.send((result, record));
                    }
                    BackupStepProgress::AwaitsEntry(index) => {
                        self.postpone_operator_request(
                            Inbound::Backup { id, step, answer },
                            Some(index),
                        );
                    }
                }
            }
            Inbound::Tail { from, answer } if is_leader => {
                let samples = self.live_tail.read_samples(from, now_ms);
                let _ = answer.send(samples);
            }
            _ => {}
        }
        Ok(())
    }

    fn postpone_operator_request(&mut self, request: Inbound, awaited_entry_index: Option<u64>) {
        if self.waiting_operator_requests.len() >= WAITING_REQUESTS_MAX {
            self.waiting_operator_requests.remove(0);
        }
        self.waiting_operator_requests.push(WaitingOperatorRequest {
            request,
            awaited_entry_index,
        });
    }
}

//! Performs the actions of a [`Backup`]: calls nodes, and writes the file.
//!
//! A queue's *backup snapshot* is the set of messages that it keeps for a running backup. The
//! snapshot expires unless the tool renews it.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Seek as _};
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, sleep, timeout};
use warren_api::call::Call;
use warren_api::{Cause, Failure};
use warren_broker::process::wait_for_termination_signal;
use warren_machines::backup::{
    Action, Backup, Error, Outcome, QUEUES_PER_STEP_MAX, RENEW_INTERVAL_MS, Reply, Step,
};
use warren_operations::backup::{self, BackupCall};
use warren_proto::GroupId;
use warren_proto::backup::{End, Header, Queue, record::Kind};

use super::file::{Writer, decode_record, encode_record};
use super::nodes::{ANSWER_TIMEOUT, FailoverClient};
use super::{BackupJob, malformed_answer_failure};

/// The size of one record of messages in a backup, which is that of a full log entry.
const PART_BYTES: usize = 1 << 20;
/// The pause before a step is repeated, about as long as a commit on a slow disk.
const STEP_RETRY_DELAY: Duration = Duration::from_millis(50);
/// The most attempts at a backup to a file. A new attempt follows if a queue has lost its backup
/// snapshot, as after damage that cannot be repaired.
const BACKUP_ATTEMPTS_MAX: u32 = 5;

/// What a backup is written to.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Destination {
    /// A file that the tool has created, and can empty to start again.
    TemporaryFile,
    /// Standard output, a pipe or a device.
    Stream,
}

/// Why one attempt at a backup has failed.
struct AttemptFailure {
    failure: Failure,
    /// Whether a queue has lost the set of messages that it kept for this backup, in which case
    /// another attempt may succeed.
    is_snapshot_lost: bool,
}

impl From<Failure> for AttemptFailure {
    fn from(failure: Failure) -> Self {
        Self {
            failure,
            is_snapshot_lost: false,
        }
    }
}

impl BackupJob<'_> {
    /// Writes a backup to `out`, and returns a summary of its contents.
    ///
    /// A backup to a temporary file starts again if a backup snapshot is lost. All queues are
    /// copied again then, because a message may have moved from that queue to one that was copied
    /// already.
    pub(super) async fn download(
        &self,
        mut out: &File,
        destination: Destination,
    ) -> Result<String, Failure> {
        let is_temporary_file = destination == Destination::TemporaryFile;
        let renewal_call = Call::of(&backup::Backup {
            only_renews: true,
            ..backup::Backup::default()
        });
        let mut nodes = FailoverClient::open(self.invocation, self.invocation.call()).await?;
        let mut attempts = 0;
        loop {
            let backup = RefCell::new(Backup::new(rand::random(), PART_BYTES, QUEUES_PER_STEP_MAX));
            let nodes_for_renewal = nodes.second_client(&renewal_call);
            let result = tokio::select! {
                result = self.attempt_backup(&backup, &mut nodes, out) => result,
                failure = renew_snapshots(&backup, nodes_for_renewal) => Err(failure.into()),
                // With a stream, the signal is not caught and ends the process at once. Otherwise
                // the process would wait for a write to a full pipe.
                Ok(()) = wait_for_termination_signal(), if is_temporary_file => {
                    Err(self.write_failure(&io::ErrorKind::Interrupted.into()).into())
                }
            };
            let attempt = match result {
                Ok(summary) => {
                    nodes.finish(encode_call(&BackupCall::Finish)).await;
                    return Ok(summary);
                }
                Err(attempt) => attempt,
            };

            send_to_all_queues(&backup, Step::Release, &mut nodes).await;
            attempts += 1;
            let can_retry = attempt.is_snapshot_lost && is_temporary_file;
            if !can_retry || attempts >= BACKUP_ATTEMPTS_MAX {
                return Err(attempt.failure);
            }
            out.set_len(0).map_err(|error| self.write_failure(&error))?;
            out.rewind().map_err(|error| self.write_failure(&error))?;
        }
    }

    /// Makes one attempt at a backup: performs the actions of `backup` until it ends, and writes
    /// the resulting records to `out`. Returns a summary of the contents.
    async fn attempt_backup(
        &self,
        backup: &RefCell<Backup>,
        nodes: &mut FailoverClient<'_>,
        out: &File,
    ) -> Result<String, AttemptFailure> {
        let mut writer = out
            .try_clone()
            .and_then(Writer::new)
            .map_err(|error| self.write_failure(&error))?;
        let mut progress = self.new_progress_bar("Copying");
        let started_at = Instant::now();
        let mut header = Header::default();
        // By group id: each listed queue, and its position in the file's header.
        let mut queues = BTreeMap::new();
        let mut positions = BTreeMap::new();

        loop {
            let action = backup.borrow_mut().next_action();
            let mut records = Vec::new();
            match &action {
                Action::ListQueues => {
                    let (groups, record): (Vec<u64>, _) =
                        nodes.call(encode_call(&BackupCall::List)).await?;
                    let Some(Kind::Header(listed)) = decode_record(&record) else {
                        return Err(malformed_answer_failure().into());
                    };
                    header = listed;
                    queues = groups
                        .iter()
                        .copied()
                        .zip(header.queues.drain(..))
                        .collect();
                    backup
                        .borrow_mut()
                        .on_queues_listed(GroupId::from_numbers(&groups));
                }
                Action::WriteHeader(snapshots) => {
                    for (&(group, messages), position) in snapshots.iter().zip(0..) {
                        header.queues.push(Queue {
                            messages,
                            ..queues[&group.get()].clone()
                        });
                        positions.insert(group, position);
                    }
                    records.push(encode_record(Kind::Header(std::mem::take(&mut header))));
                }
                Action::SendStep(ask) => {
                    let (reply, part) = nodes
                        .call(encode_call(&BackupCall::Ask(ask.clone())))
                        .await?;
                    let elapsed_ms = started_at.elapsed().as_millis() as u64;
                    let outcome = backup.borrow_mut().on_reply(ask, &reply, elapsed_ms);
                    match outcome {
                        Ok(Outcome::Progress) => {}
                        Ok(Outcome::Waiting) => sleep(STEP_RETRY_DELAY).await,
                        Ok(Outcome::TryAnotherNode) => nodes.switch_to_next_node(),
                        Ok(Outcome::WritePart { group, is_first }) => {
                            if is_first {
                                records.push(encode_record(Kind::Queue(positions[&group])));
                            }
                            records.push(part);
                        }
                        Err(error @ (Error::SnapshotLost(group) | Error::Stalled(group))) => {
                            let kind = Cause::Temporary;
                            let text = format!("{} {error}", queues[&group.get()]);
                            let is_snapshot_lost = matches!(error, Error::SnapshotLost(_));
                            return Err(AttemptFailure {
                                failure: Failure::new(kind, text),
                                is_snapshot_lost,
                            });
                        }
                    }
                }
                Action::WriteEndMarker => records.push(encode_record(Kind::End(End {}))),
            }

            for record in records {
                let kind = decode_record(&record).ok_or_else(malformed_answer_failure)?;
                progress
                    .check_and_count_record(&kind)
                    .map_err(|_| malformed_answer_failure())?;
                writer = write_on_other_thread(writer, record)
                    .await
                    .map_err(|error| self.write_failure(&error))?;
            }
            if action == Action::WriteEndMarker {
                return Ok(progress.summary());
            }
        }
    }
}

/// Writes a record, and hands the writer back. The write runs on another thread, so that the
/// snapshots are still renewed while a pipe is full.
async fn write_on_other_thread(
    mut writer: Writer<File>,
    record: Bytes,
) -> io::Result<Writer<File>> {
    let write = tokio::task::spawn_blocking(move || {
        writer.write_record(&record)?;
        Ok(writer)
    });
    write.await.map_err(io::Error::other)?
}

/// Periodically tells the queues to go on keeping their messages for this backup: their backup
/// snapshots would expire otherwise. Only returns if a node refuses that.
async fn renew_snapshots(backup: &RefCell<Backup>, mut nodes: FailoverClient<'_>) -> Failure {
    loop {
        sleep(Duration::from_millis(RENEW_INTERVAL_MS)).await;
        if let Some(refusal) = send_to_all_queues(backup, Step::Renew, &mut nodes).await {
            return refusal;
        }
    }
}

/// Sends `step`, such as the renewal or release of the backup snapshots, once to all queues of the
/// backup, through the current node. Switches to the next node if this one does not reach them all.
/// Returns the node's refusal, if it refuses.
async fn send_to_all_queues(
    backup: &RefCell<Backup>,
    step: Step,
    nodes: &mut FailoverClient<'_>,
) -> Option<Failure> {
    let ask = backup.borrow().request_for_all_nodes(step);
    let queue_count = ask.groups.len();
    // Time out just before `FailoverClient::call` does. If both it and this function switched
    // nodes, one node would be skipped.
    let time_limit = ANSWER_TIMEOUT - STEP_RETRY_DELAY;
    let call = nodes.call::<Reply>(encode_call(&BackupCall::Ask(ask)));
    let has_reached_all = match timeout(time_limit, call).await {
        Ok(Ok((reply, _))) => reply.answers.len() + reply.deleted.len() >= queue_count,
        Ok(Err(refusal)) => return Some(refusal),
        Err(_elapsed) => false,
    };

    if !has_reached_all {
        nodes.switch_to_next_node();
    }
    None
}

fn encode_call(call: &BackupCall) -> Bytes {
    serde_json::to_vec(call)
        .expect("a call has only numbers and names")
        .into()
}

//! A queue leader's part in backups. A *backup snapshot* is the set of the queue's messages that
//! belong to one backup. The leader proposes the commands that open, close and release such
//! snapshots, reads the snapshots in parts, and releases those that nobody asks for any more. None
//! of the state here has to survive a leader change.

use std::task::Poll;

use bytes::Bytes;
use prost::Message as _;
use warren_cluster::group::{Error, Role};
use warren_machines::backup::{Position, RENEW_INTERVAL_MS, Step, StepResult};
use warren_machines::base::backup::BackupReader;
use warren_proto::backup::{Part, Record, record::Kind};
use warren_proto::queue::{ChangeBackup, change_backup::Change};
use warren_proto::record::{Command, encode_system_batch};

use super::super::readers::StreamLog as _;
use super::{LogReader, QueueReplica};

/// What the leader keeps for one backup's snapshot of the queue.
#[derive(Default)]
pub(super) struct BackupProgress {
    /// When to check whether the backup's lease has ended.
    pub(super) lease_check_at_ms: u64,
    reader: Option<Box<dyn BackupReader>>,
    /// The part that was read last, in case its answer is lost.
    last_part: Option<EncodedPart>,
}

/// A part of a backup snapshot, ready to be sent.
struct EncodedPart {
    position: Position,
    /// The position of the next part. `None` if this is the last one.
    next_position: Option<Position>,
    encoded_record: Bytes,
}

/// How far the leader has come with one request of the backup tool.
pub(super) enum BackupStepProgress {
    /// The answer to the request, and the encoded part of the snapshot that was read. The bytes are
    /// empty if the answer has no part.
    Done(StepResult, Bytes),
    /// The step must be repeated when the entry at this index has been fetched.
    AwaitsEntry(u64),
}

impl EncodedPart {
    fn new(part: Part, position: Position, next_position: Option<Position>) -> Self {
        let record = Record {
            kind: Some(Kind::Part(part)),
        };
        Self {
            position,
            next_position,
            encoded_record: record.encode_to_vec().into(),
        }
    }
}

/// Converts the deadlines of a backup part's messages from this queue's time to the cluster time,
/// which is `offset_ms` ahead. That is needed because the queue into which the messages are
/// restored has a time of its own.
fn convert_to_cluster_time(part: &mut Part, offset_ms: i64) {
    for message in &mut part.messages {
        let Some(state) = &mut message.state else {
            continue;
        };
        for deadline_ms in [&mut state.expires_ms, &mut state.delayed_until_ms] {
            // 0 stands for no deadline.
            if *deadline_ms > 0 {
                *deadline_ms = deadline_ms.saturating_add_signed(offset_ms).max(1);
            }
        }
    }
}

impl QueueReplica {
    /// Whether this replica answers the backup tool's requests. Only a leader does, and not if its
    /// queue is deleted: the backup learns of the deletion from the metadata.
    pub(super) fn serves_backups(&self) -> bool {
        let is_deleted = self.machine().base().is_deleted || self.queue.is_ended();
        self.role == Role::Leader && !self.awaits_lost_message_removal() && !is_deleted
    }

    /// Handles one request of the backup `id`: opens, closes or releases its snapshot of the queue,
    /// or reads a part of it. The answer shows a change only once it is applied, so the backup tool
    /// repeats the request until then.
    pub(super) fn run_backup_step(
        &mut self,
        id: u64,
        step: Step,
        now_ms: u64,
    ) -> Result<BackupStepProgress, Error> {
        match step {
            Step::Open => self.propose_backup_change(id, Change::Open),
            Step::Close => self.propose_backup_change(id, Change::Close),
            Step::Release => self.propose_backup_change(id, Change::Release),
            Step::Read { .. } | Step::Renew => {}
        }
        self.update_tracked_backups(now_ms);

        let mut answer = StepResult {
            group: self.group(),
            node: self.io.node,
            applied: self.shell.status().applied_index,
            snapshot: self.machine().base().backup_state(id),
            has_part: false,
            next: None,
        };
        let (Some(backup), Step::Read { from, bytes }) = (self.backups.get_mut(&id), step) else {
            return Ok(BackupStepProgress::Done(answer, Bytes::new()));
        };
        if backup.reader.is_none() {
            backup.reader = self.shell.core().machine().base().closed_backup_reader(id);
        }

        // Until this node knows the cluster time, the answer has no part, and the tool asks again.
        if let Some(offset_ms) = self.shell.core_mut().offset_to_cluster_time_ms(now_ms)
            && let Some(reader) = &mut backup.reader
            && reader.seek(from)
        {
            let mut log = LogReader::new(&mut self.shell);
            let mut last_index = 0;
            let part = reader.read_next_part(bytes, &mut |index| {
                last_index = index;
                if log.fetch(index) {
                    Poll::Ready(log.entry(index))
                } else {
                    Poll::Pending
                }
            });
            match part {
                Poll::Pending => return Ok(BackupStepProgress::AwaitsEntry(last_index)),
                Poll::Ready(None) => backup.reader = None,
                Poll::Ready(Some((mut part, next))) => {
                    convert_to_cluster_time(&mut part, offset_ms);
                    backup.last_part = Some(EncodedPart::new(part, from, next));
                }
            }
            log.finish()?;
        }

        let mut record = Bytes::new();
        if let Some(part) = &backup.last_part
            && part.position == from
        {
            answer.has_part = true;
            answer.next = part.next_position;
            record = part.encoded_record.clone();
        }
        Ok(BackupStepProgress::Done(answer, record))
    }

    /// Proposes a change of a backup's snapshot, unless it would have no effect.
    fn propose_backup_change(&mut self, backup: u64, change: Change) {
        let command = ChangeBackup {
            backup,
            change: change.into(),
        };
        if self.machine().base().would_apply_backup_change(command) {
            self.pending_batches
                .push(encode_system_batch(&Command::ChangeBackup(command)));
        }
    }

    /// Starts tracking the backup snapshots that are new to this leader, and stops tracking the
    /// released ones.
    pub(super) fn update_tracked_backups(&mut self, now_ms: u64) {
        let machine = self.shell.core().machine();
        self.backups
            .retain(|id, _| machine.base().backup_state(*id).is_some());
        for id in machine.base().backup_ids() {
            self.backups.entry(id).or_insert_with(|| BackupProgress {
                lease_check_at_ms: self
                    .directory
                    .next_backup_lease_check(id, now_ms)
                    .unwrap_or(now_ms),
                ..BackupProgress::default()
            });
        }
    }

    /// Releases the snapshots of the backups whose lease has ended.
    pub(super) fn release_expired_backups(&mut self, now_ms: u64) {
        let mut abandoned = Vec::new();
        for (id, backup) in &mut self.backups {
            if now_ms < backup.lease_check_at_ms {
                continue;
            }
            match self.directory.next_backup_lease_check(*id, now_ms) {
                Some(next_check_ms) => backup.lease_check_at_ms = next_check_ms,
                None => {
                    abandoned.push(*id);
                    backup.lease_check_at_ms = now_ms + RENEW_INTERVAL_MS;
                }
            }
        }
        for id in abandoned {
            self.propose_backup_change(id, Change::Release);
        }
    }

    /// Whether a backup has begun to read this queue. The replica then must not fall dormant,
    /// because finding the backup's position again would take as long as all its reading so far.
    pub(super) fn is_being_backed_up(&self) -> bool {
        self.backups.values().any(|backup| backup.reader.is_some())
    }
}

//! A leader's share of a backup: it keeps the cut and the log entries that the cut refers to, and reads them in parts.
//!
//! Every step may be repeated. A round counts only once an entry is applied that was proposed after it: until then,
//! another replica might be the leader and have newer messages.

use std::task::Poll;

use bytes::Bytes;
use prost::Message as _;
use warren_cluster::group::Error;
use warren_core::queue::machine::Cut;
use warren_proto::backup::{Record, record::Kind};
use warren_proto::record::{Command, system};

use super::super::dead_letters::InFlight;
use super::super::readers::StreamLog as _;
use super::{Log, QueueReplica};
use crate::directory::{BACKUP_LEASE_MS, BackupAnswer, BackupStep};

/// The backup that this leader takes part in.
pub(super) struct Backup {
    id: u64,
    /// When the backup is given up, unless another step comes.
    pub(super) lease_end_ms: u64,
    /// The current round is complete once this log index is applied.
    barrier: u64,
    /// At-most-once dead letters that left the queue before the cut was opened. The first round waits for them, so that
    /// they are in their targets' cuts.
    in_flight: InFlight,
    /// `None` while the cut is open.
    cut: Option<Box<Cut>>,
    /// The number of parts that were read, and the last of them.
    parts: u64,
    last_part: Bytes,
}

/// How far a step has come.
pub(super) enum Step {
    /// The answer, and the encoded record of a part or no bytes.
    Done(BackupAnswer, Bytes),
    /// The step must be repeated when the entry at this index is fetched.
    Awaits(u64),
}

impl QueueReplica {
    /// Performs a step of the backup `id` on the leader.
    pub(super) fn back_up(&mut self, id: u64, step: BackupStep, now_ms: u64) -> Result<Step, Error> {
        if step == BackupStep::Open && self.backup.is_none() {
            self.shell.core_mut().keep_freed_entries(true);
            self.shell.core_mut().machine_mut().open_cut();
            self.pending.push(system(&Command::Tick));
            self.backup = Some(Box::new(Backup {
                id,
                lease_end_ms: 0,
                barrier: self.shell.status().last_index + 1,
                in_flight: self.dead_letters.in_flight(),
                cut: None,
                parts: 0,
                last_part: Bytes::new(),
            }));
        }
        let Some(backup) = self.backup.as_mut().filter(|backup| backup.id == id) else {
            let answer = match step {
                BackupStep::Open => BackupAnswer::Taken,
                _ => BackupAnswer::Lost,
            };
            return Ok(Step::Done(answer, Bytes::new()));
        };
        backup.lease_end_ms = now_ms + BACKUP_LEASE_MS;
        match step {
            BackupStep::Close if backup.cut.is_none() => {
                backup.cut = self.shell.core_mut().machine_mut().close_cut();
                backup.barrier = self.shell.status().last_index + 1;
                self.pending.push(system(&Command::Tick));
            }
            BackupStep::Read { part } if part == backup.parts => {
                let mut log = Log::of(&mut self.shell);
                let mut last = 0;
                let entry = |index| {
                    last = index;
                    if log.fetch(index) { Poll::Ready(log.entry(index)) } else { Poll::Pending }
                };
                let part = backup.cut.as_mut().map_or(Poll::Ready(None), |cut| cut.take_part(entry));
                log.end()?;
                let Poll::Ready(part) = part else { return Ok(Step::Awaits(last)) };
                let Some(part) = part else {
                    self.end_backup();
                    return Ok(Step::Done(BackupAnswer::Unreadable, Bytes::new()));
                };
                let kind = Some(Kind::Part(part));
                backup.last_part = Record { kind }.encode_to_vec().into();
                backup.parts += 1;
            }
            BackupStep::Release => {
                self.end_backup();
                return Ok(Step::Done(BackupAnswer::Done { messages_left: 0 }, Bytes::new()));
            }
            BackupStep::Open | BackupStep::Close | BackupStep::Read { .. } | BackupStep::Renew => {}
        }
        if self.shell.status().applied < backup.barrier || !self.dead_letters.have_arrived(&mut backup.in_flight) {
            return Ok(Step::Done(BackupAnswer::Waiting, Bytes::new()));
        }
        let messages_left = backup.cut.as_ref().map_or(0, |cut| cut.messages_left());
        let part = match step {
            BackupStep::Read { .. } => backup.last_part.clone(),
            _ => Bytes::new(),
        };
        Ok(Step::Done(BackupAnswer::Done { messages_left }, part))
    }

    /// Drops the cut, and lets compaction go on.
    pub(super) fn end_backup(&mut self) {
        if self.backup.take().is_some() {
            self.shell.core_mut().machine_mut().close_cut();
            self.shell.core_mut().keep_freed_entries(false);
        }
    }
}

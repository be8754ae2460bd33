//! A leader's share of backups: it proposes the changes of their backup snapshots, reads the
//! snapshots in parts, and releases those that nobody asks for any more. The next leader needs
//! nothing that is kept here.

use std::task::Poll;

use bytes::Bytes;
use prost::Message as _;
use warren_cluster::group::{Error, Role};
use warren_machines::backup::{Position, RENEW_MS, Step, StepResult};
use warren_machines::base::backup::BackupReader;
use warren_proto::backup::{Part, Record, record::Kind};
use warren_proto::queue::{ChangeBackup, change_backup::Change};
use warren_proto::record::{Command, system};

use super::super::readers::StreamLog as _;
use super::{Log, QueueReplica};

/// What the leader keeps for a snapshot.
#[derive(Default)]
pub(super) struct Backup {
    /// When to check the backup's lease.
    pub(super) check_ms: u64,
    reader: Option<Box<dyn BackupReader>>,
    /// The last part, in case its answer is lost: its position, that of the next part, and its
    /// record.
    last_part: Option<(Position, Option<Position>, Bytes)>,
}

/// How far a step has come.
pub(super) enum Served {
    /// The answer, and the encoded record of its part.
    Done(StepResult, Bytes),
    /// The step must be repeated when the entry at this index is fetched.
    Awaits(u64),
}

/// Converts the deadlines of a part's messages, because the queue that they are restored into has
/// another time. The agreed time is `offset_ms` ahead of this queue's.
fn to_agreed_time(part: &mut Part, offset_ms: i64) {
    for state in part
        .messages
        .iter_mut()
        .filter_map(|message| message.state.as_mut())
    {
        for deadline_ms in [&mut state.expires_ms, &mut state.delayed_until_ms] {
            if *deadline_ms > 0 {
                *deadline_ms = deadline_ms.saturating_add_signed(offset_ms).max(1);
            }
        }
    }
}

impl QueueReplica {
    /// A deleted queue does not answer: the backup learns of that from the metadata.
    pub(super) fn serves_backups(&self) -> bool {
        self.role == Role::Leader
            && self.losses_before.is_none()
            && !self.shell.core().machine().base().ended
            && !self.queue.is_ended()
    }

    /// Performs a step of the backup `id`. The answer shows a change only once it is applied, so
    /// the tool asks again.
    pub(super) fn back_up(&mut self, id: u64, step: Step, now_ms: u64) -> Result<Served, Error> {
        match step {
            Step::Open => self.change_backup(id, Change::Open),
            Step::Close => self.change_backup(id, Change::Close),
            Step::Release => self.change_backup(id, Change::Release),
            Step::Read { .. } | Step::Renew => {}
        }
        self.watch_backups(now_ms);
        let answer = StepResult {
            group: self.group(),
            node: self.io.node,
            applied: self.shell.status().applied,
            snapshot: self.shell.core().machine().base().backup_state(id),
            has_part: false,
            next: None,
        };
        let Some(backup) = self.backups.get_mut(&id) else {
            return Ok(Served::Done(answer, Bytes::new()));
        };
        let Step::Read { from, bytes } = step else {
            return Ok(Served::Done(answer, Bytes::new()));
        };
        backup.reader = backup
            .reader
            .take()
            .or_else(|| self.shell.core().machine().base().read_backup(id));
        // Until this node has an agreed time, the answer has no part, and the tool asks again.
        if let Some(offset_ms) = self.shell.core_mut().to_agreed_time_ms(now_ms)
            && let Some(reader) = &mut backup.reader
            && reader.seek(from)
        {
            let mut log = Log::of(&mut self.shell);
            let mut last = 0;
            let part = reader.take_part(bytes, &mut |index| {
                last = index;
                if log.fetch(index) {
                    Poll::Ready(log.entry(index))
                } else {
                    Poll::Pending
                }
            });
            match part {
                Poll::Pending => return Ok(Served::Awaits(last)),
                Poll::Ready(None) => backup.reader = None,
                Poll::Ready(Some((mut part, next))) => {
                    to_agreed_time(&mut part, offset_ms);
                    backup.last_part = Some((
                        from,
                        next,
                        Record {
                            kind: Some(Kind::Part(part)),
                        }
                        .encode_to_vec()
                        .into(),
                    ));
                }
            }
            log.end()?;
        }
        Ok(match backup.last_part.clone() {
            Some((at, next, record)) if at == from => Served::Done(
                StepResult {
                    has_part: true,
                    next,
                    ..answer
                },
                record,
            ),
            _ => Served::Done(answer, Bytes::new()),
        })
    }

    fn change_backup(&mut self, backup: u64, change: Change) {
        let change = ChangeBackup {
            backup,
            change: change.into(),
        };
        if self.shell.core().machine().base().is_changed_by(change) {
            self.pending.push(system(&Command::ChangeBackup(change)));
        }
    }

    /// Takes note of the snapshots that are new to this leader, and forgets the released ones.
    pub(super) fn watch_backups(&mut self, now_ms: u64) {
        let machine = self.shell.core().machine();
        self.backups
            .retain(|id, _| machine.base().backup_state(*id).is_some());
        for id in machine.base().backups() {
            let check_ms = || self.directory.check_backup(id, now_ms).unwrap_or(now_ms);
            self.backups.entry(id).or_insert_with(|| Backup {
                check_ms: check_ms(),
                ..Backup::default()
            });
        }
    }

    /// Releases the snapshots of abandoned backups.
    pub(super) fn expire_backups(&mut self, now_ms: u64) {
        let mut abandoned = Vec::new();
        for (id, backup) in self
            .backups
            .iter_mut()
            .filter(|(_, backup)| backup.check_ms <= now_ms)
        {
            let check_ms = self.directory.check_backup(*id, now_ms);
            abandoned.extend(check_ms.is_none().then_some(*id));
            backup.check_ms = check_ms.unwrap_or(now_ms + RENEW_MS);
        }
        abandoned
            .into_iter()
            .for_each(|id| self.change_backup(id, Change::Release));
    }

    /// Whether a backup has begun to read. Finding its position again would take as long as the
    /// reading has.
    pub(super) fn is_being_copied(&self) -> bool {
        self.backups.values().any(|backup| backup.reader.is_some())
    }
}

//! Performs the actions of a [`Backup`]: calls nodes, and writes the file.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Seek as _};
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, sleep, timeout};
use warren_admin_api::{BackupCall, Cause, Failure};
use warren_broker::process::terminated;
use warren_machines::backup::{Action, Backup, Error, Outcome, RENEW_MS, Reply, Step, WIDTH};
use warren_proto::backup::{End, Header, Queue, record::Kind};

use super::file::{Writer, decode, encode};
use super::nodes::{ANSWER_TIMEOUT, Nodes};
use super::{Job, not_understood};

/// The size of a part, which is that of a full log entry.
const PART_BYTES: usize = 1 << 20;
/// The pause before a step is repeated, about as long as a commit on a slow disk.
const PAUSE: Duration = Duration::from_millis(50);
/// How often a backup to a file is tried while it finds damage that cannot be repaired.
const ATTEMPTS_MAX: u32 = 5;

struct Failed {
    failure: Failure,
    is_snapshot_lost: bool,
}

impl From<Failure> for Failed {
    fn from(failure: Failure) -> Self {
        Self {
            failure,
            is_snapshot_lost: false,
        }
    }
}

impl Job<'_> {
    /// Writes a backup to `out`. Returns what it holds. With `is_own_file`, it starts again if a
    /// backup snapshot is lost. All queues are copied again then, because a message may have moved
    /// from that queue to one that was copied already.
    pub(super) async fn download(
        &self,
        mut out: &File,
        is_own_file: bool,
    ) -> Result<String, Failure> {
        let mut nodes = Nodes::open(self.invocation, self.invocation.request()).await?;
        let mut attempts = 0;
        loop {
            let backup = RefCell::new(Backup::new(rand::random(), PART_BYTES, WIDTH));
            let other = nodes.fork();
            let copied = tokio::select! {
                copied = self.copy(&backup, &mut nodes, out) => copied,
                failure = renew(&backup, other) => Err(failure.into()),
                // The process would wait for a write to a full pipe, so there a signal ends it at
                // once.
                Ok(()) = terminated(), if is_own_file => Err(self.unwritable(&io::ErrorKind::Interrupted.into()).into()),
            };
            let Err(failed) = copied else {
                return copied.map_err(|failed| failed.failure);
            };
            tell_all(&backup, Step::Release, &mut nodes).await;
            attempts += 1;
            if !(failed.is_snapshot_lost && is_own_file && attempts < ATTEMPTS_MAX) {
                return Err(failed.failure);
            }
            out.set_len(0)
                .and_then(|()| out.rewind())
                .map_err(|error| self.unwritable(&error))?;
        }
    }

    async fn copy(
        &self,
        backup: &RefCell<Backup>,
        nodes: &mut Nodes<'_>,
        out: &File,
    ) -> Result<String, Failed> {
        let mut writer = out
            .try_clone()
            .and_then(Writer::new)
            .map_err(|error| self.unwritable(&error))?;
        let mut progress = self.progress("Copying");
        let began = Instant::now();
        let mut header = Header::default();
        let mut queues = BTreeMap::new();
        let mut positions = BTreeMap::new();
        loop {
            let action = backup.borrow_mut().next_action();
            let mut records = Vec::new();
            match &action {
                Action::List => {
                    let (groups, record): (Vec<u64>, _) =
                        nodes.call(item(&BackupCall::List)).await?;
                    let Some(Kind::Header(listed)) = decode(&record) else {
                        return Err(not_understood().into());
                    };
                    header = listed;
                    queues = groups
                        .iter()
                        .copied()
                        .zip(header.queues.drain(..))
                        .collect();
                    backup.borrow_mut().on_listing(groups);
                }
                Action::Header(snapshots) => {
                    for (&(group, messages), position) in snapshots.iter().zip(0..) {
                        header.queues.push(Queue {
                            messages,
                            ..queues[&group].clone()
                        });
                        positions.insert(group, position);
                    }
                    records.push(encode(Kind::Header(std::mem::take(&mut header))));
                }
                Action::Ask(ask) => {
                    let (reply, part) = nodes.call(item(&BackupCall::Ask(ask.clone()))).await?;
                    let outcome = backup.borrow_mut().on_reply(
                        ask,
                        &reply,
                        began.elapsed().as_millis() as u64,
                    );
                    match outcome {
                        Ok(Outcome::Progress) => {}
                        Ok(Outcome::Waiting) => sleep(PAUSE).await,
                        Ok(Outcome::Stuck) => nodes.move_on(),
                        Ok(Outcome::Part { group, is_first }) => {
                            records
                                .extend(is_first.then(|| encode(Kind::Queue(positions[&group]))));
                            records.push(part);
                        }
                        Err(error @ (Error::SnapshotLost(group) | Error::Stalled(group))) => {
                            let kind = Cause::Temporary;
                            let text = format!("{} {error}", queues[&group]);
                            let is_snapshot_lost = matches!(error, Error::SnapshotLost(_));
                            return Err(Failed {
                                failure: Failure { kind, text },
                                is_snapshot_lost,
                            });
                        }
                    }
                }
                Action::End => records.push(encode(Kind::End(End {}))),
            }
            for record in records {
                if !decode(&record).is_some_and(|kind| progress.count(&kind)) {
                    return Err(not_understood().into());
                }
                // On another thread, so that the snapshots are renewed while a pipe is full.
                let written =
                    tokio::task::spawn_blocking(move || writer.write(&record).map(|()| writer))
                        .await;
                writer = written
                    .map_err(io::Error::other)
                    .flatten()
                    .map_err(|error| self.unwritable(&error))?;
            }
            if action == Action::End {
                return Ok(progress.summary());
            }
        }
    }
}

/// Renews the snapshots until a node refuses that.
async fn renew(backup: &RefCell<Backup>, mut nodes: Nodes<'_>) -> Failure {
    loop {
        sleep(Duration::from_millis(RENEW_MS)).await;
        if let Some(refusal) = tell_all(backup, Step::Renew, &mut nodes).await {
            return refusal;
        }
    }
}

/// Sends a step once to all nodes, and leaves a node that does not reach all queues that the step
/// names. Returns the node's refusal.
async fn tell_all(backup: &RefCell<Backup>, step: Step, nodes: &mut Nodes<'_>) -> Option<Failure> {
    let ask = backup.borrow().ask_all(step);
    let asked = ask.groups.len();
    // The call itself must not move on at the same moment, or a node would be skipped.
    match timeout(
        ANSWER_TIMEOUT - PAUSE,
        nodes.call::<Reply>(item(&BackupCall::Ask(ask))),
    )
    .await
    {
        Ok(Err(refusal)) => return Some(refusal),
        Ok(Ok((reply, _))) if reply.answers.len() + reply.deleted.len() >= asked => {}
        _ => nodes.move_on(),
    }
    None
}

fn item(call: &BackupCall) -> Bytes {
    serde_json::to_vec(call)
        .expect("a call has only numbers and names")
        .into()
}

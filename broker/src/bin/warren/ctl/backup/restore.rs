//! Sends a backup's records to the cluster, and keeps account of what has arrived.

use std::fs::File;
use std::io::Seek as _;
use std::path::Path;

use warren_admin_api::{Cause, Failure, PreparedRow, Request, RestoreCall};
use warren_broker::process::terminated;
use warren_proto::backup::{Part, Queue, record::Kind};

use super::file::{self, Reader, encode};
use super::nodes::Nodes;
use super::{Job, not_understood, open, rereadable, summary};

/// The bits of a restore's id that are those of its backup's time, so that it is not resumed with
/// another file.
const BACKUP_BITS: u64 = (1 << 24) - 1;

/// A queue that is being restored.
struct Target {
    queue: Queue,
    group: u64,
    /// How many of its messages were sent, and how many of these are known to be committed.
    sent: u64,
    restored: u64,
    /// How many records these are: a stream has many messages in one.
    records: u64,
}

impl Job<'_> {
    pub(super) async fn restore(
        &self,
        path: Option<&Path>,
        call: &RestoreCall,
    ) -> Result<String, Failure> {
        let mut input = open(path)
            .and_then(rereadable)
            .map_err(|error| self.unusable(error))?;
        self.verify(&input)?;
        input.rewind().map_err(|error| self.unusable(error))?;
        let mut reader = Reader::new(input).map_err(|error| self.unusable(error))?;
        let (Kind::Header(header), record) = reader.read().map_err(|error| self.unusable(error))?
        else {
            return Err(self.unusable(file::Error::Foreign));
        };
        let id = if call.resumes {
            call.id
        } else {
            rand::random()
        };
        let id = id & !BACKUP_BITS | header.time_ms & BACKUP_BITS;
        if call.resumes && id != call.id {
            let text = format!(
                "{} is not the number of a restore of {}. Nothing was changed",
                call.id, self.name
            );
            return Err(Failure {
                kind: Cause::Invalid,
                text,
            });
        }
        let request = Request::new("restore").with(
            "what",
            serde_json::json!(RestoreCall { id, ..call.clone() }),
        );
        let mut nodes = Nodes::open(self.invocation, &request).await?;
        let (row, _): (PreparedRow, _) = or_interrupted(nodes.call_slow(record)).await.map_err(
            |Failure { kind, mut text }| {
                if kind != Cause::Invalid {
                    text += ".\n\
                     This command has restored no message, but may have imported definitions. To \
                     go on, repeat it";
                }
                Failure { kind, text }
            },
        )?;
        let target = |(queue, group): (Queue, Option<u64>)| {
            let queue = Queue {
                name: call.new_name.clone().unwrap_or(queue.name),
                ..queue
            };
            Some(Target {
                queue,
                group: group?,
                sent: 0,
                restored: 0,
                records: 0,
            })
        };
        let mut targets: Vec<_> = header
            .queues
            .into_iter()
            .zip(row.groups)
            .map(target)
            .collect();
        let uploaded = or_interrupted(self.upload(reader, &mut nodes, &mut targets)).await;
        let targets: Vec<Target> = targets.into_iter().flatten().collect();
        if let Err(Failure { kind, text: why }) = uploaded {
            let mut lines = vec![format!(
                "{why}.\nThe restore is incomplete. The definitions are imported."
            )];
            lines.extend(row.notes);
            lines.extend(
                targets
                    .iter()
                    .filter(|target| target.queue.messages > 0)
                    .map(Target::account),
            );
            lines.extend(
                call.resumes
                    .then(|| "Queues also keep what earlier attempts have restored.".to_owned()),
            );
            lines.push(format!(
                "To go on without duplicates, repeat the command with --resume {id}"
            ));
            return Err(Failure {
                kind,
                text: lines.join("\n"),
            });
        }
        let restored = summary(
            targets.iter().map(|target| target.restored).sum(),
            targets.len() as u64,
        );
        Ok(self
            .invocation
            .done(&row.notes, &format!("Restored {restored}")))
    }

    /// `targets` are at their positions in the header.
    async fn upload(
        &self,
        mut reader: Reader<File>,
        nodes: &mut Nodes<'_>,
        targets: &mut [Option<Target>],
    ) -> Result<(), Failure> {
        let bar = self.progress("Restoring").bar;
        bar.set_length(
            targets
                .iter()
                .flatten()
                .map(|target| target.queue.messages)
                .fold(0, u64::saturating_add),
        );
        let mut position = 0;
        loop {
            match reader.read().map_err(|error| self.unusable(error))?.0 {
                Kind::Queue(next) => position = next as usize,
                Kind::Part(part) => {
                    let target = targets.get_mut(position).ok_or_else(not_understood)?;
                    let Some(target) = target.as_mut().filter(|_| !part.messages.is_empty()) else {
                        continue;
                    };
                    let first = target.records;
                    target.sent += part.count();
                    target.records = first + part.messages.len() as u64;
                    nodes
                        .call::<()>(encode(Kind::Part(Part {
                            group: target.group,
                            first,
                            ..part
                        })))
                        .await?;
                    bar.inc(target.sent - target.restored);
                    target.restored = target.sent;
                }
                Kind::End(_) => return Ok(()),
                Kind::Header(_) => return Err(self.unusable(file::Error::Foreign)),
            }
        }
    }
}

impl Target {
    fn account(&self) -> String {
        let line = format!(
            "  {}: {} of {} messages restored",
            self.queue, self.restored, self.queue.messages
        );
        match self.sent - self.restored {
            0 => line,
            unknown => format!("{line}, and perhaps up to {unknown} more"),
        }
    }
}

/// Also fails after a signal.
async fn or_interrupted<T>(work: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    tokio::select! {
        result = work => result,
        Ok(()) = terminated() => Err(Failure::new(Cause::Temporary, "the command was interrupted")),
    }
}

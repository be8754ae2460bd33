//! Sends a backup's records to the cluster, and tracks how many messages each queue has received.

use std::fs::File;
use std::io::Seek as _;
use std::path::Path;

use bytes::Bytes;
use warren_api::call::Call;
use warren_api::{Cause, Failure};
use warren_broker::process::wait_for_termination_signal;
use warren_cluster::GroupId;
use warren_operations::backup::restore::{PreparedRestore, Restore, RestoreCall};
use warren_proto::backup::{Part, Queue, record::Kind};

use super::file::{self, Reader, encode_record};
use super::nodes::FailoverClient;
use super::{
    BackupJob, copy_to_file_if_pipe, format_counts, malformed_answer_failure, open_file_or_stdin,
};

/// The mask for the low bits of a restore's id. Those bits are copied from the backup's timestamp,
/// so that the restore cannot be resumed with another file.
const BACKUP_TIMESTAMP_MASK: u64 = (1 << 24) - 1;

/// A queue that is being restored.
struct RestoreTarget {
    queue: Queue,
    group: GroupId,
    /// How many of the queue's messages were sent to the cluster.
    sent_message_count: u64,
    /// How many of the sent messages are known to be committed.
    committed_message_count: u64,
    /// How many records hold the sent messages. A stream has many messages in one record.
    sent_record_count: u64,
}

impl BackupJob<'_> {
    /// Verifies the backup at `path`, or else on standard input, and then sends it to the cluster.
    /// Returns the text for the operator.
    pub(super) async fn restore(
        &self,
        path: Option<&Path>,
        call: &RestoreCall,
    ) -> Result<String, Failure> {
        let mut input = open_file_or_stdin(path)
            .and_then(copy_to_file_if_pipe)
            .map_err(|error| self.read_failure(error))?;
        self.verify(&input)?;
        input.rewind().map_err(|error| self.read_failure(error))?;
        let mut reader = Reader::new(input).map_err(|error| self.read_failure(error))?;
        let (Kind::Header(header), record) = reader
            .read_record()
            .map_err(|error| self.read_failure(error))?
        else {
            return Err(self.read_failure(file::Error::NotABackup));
        };

        let id = self.choose_or_check_restore_id(call, header.time_ms)?;
        let call_with_id = RestoreCall { id, ..call.clone() };
        let opening_call = Call::of(&Restore {
            what: call_with_id.clone(),
            ..Restore::default()
        });
        let mut nodes = FailoverClient::open(self.invocation, &opening_call).await?;
        let prepared = send_header(&mut nodes, record).await?;

        let mut targets = Vec::new();
        for (mut queue, group) in header.queues.into_iter().zip(prepared.groups) {
            if let Some(new_name) = &call.new_name {
                queue.name = new_name.clone();
            }
            targets.push(group.map(|group| RestoreTarget::new(queue, GroupId(group))));
        }
        let result = fail_on_signal(self.upload_messages(reader, &mut nodes, &mut targets)).await;
        let targets: Vec<RestoreTarget> = targets.into_iter().flatten().collect();

        if let Err(mut failure) = result {
            failure.text =
                incomplete_restore_report(&failure.text, prepared.notes, &targets, &call_with_id);
            return Err(failure);
        }
        let messages = targets
            .iter()
            .map(|target| target.committed_message_count)
            .sum();
        let text = format!("Restored {}", format_counts(messages, targets.len() as u64));
        Ok(self.invocation.done(&prepared.notes, &text))
    }

    /// Chooses the id of a new restore, or checks that the id to resume belongs to the backup that
    /// was made at `backup_time_ms`.
    fn choose_or_check_restore_id(
        &self,
        call: &RestoreCall,
        backup_time_ms: u64,
    ) -> Result<u64, Failure> {
        let backup_bits = backup_time_ms & BACKUP_TIMESTAMP_MASK;
        if !call.resumes {
            return Ok((rand::random::<u64>() & !BACKUP_TIMESTAMP_MASK) | backup_bits);
        }

        if (call.id & BACKUP_TIMESTAMP_MASK) != backup_bits {
            let text = format!(
                "{} is not the number of a restore of {}. Nothing was changed",
                call.id, self.file_name
            );
            return Err(Failure::new(Cause::Invalid, text));
        }
        Ok(call.id)
    }

    /// Sends the messages of the backup to the cluster. `targets` has an item for each queue of the
    /// header, in the same order; it is `None` for a queue that is not restored.
    async fn upload_messages(
        &self,
        mut reader: Reader<File>,
        nodes: &mut FailoverClient<'_>,
        targets: &mut [Option<RestoreTarget>],
    ) -> Result<(), Failure> {
        let bar = self.new_progress_bar("Restoring").bar;
        let counts = targets.iter().flatten().map(|target| target.queue.messages);
        bar.set_length(counts.fold(0, u64::saturating_add));

        let mut position = 0;
        loop {
            let (kind, _) = reader
                .read_record()
                .map_err(|error| self.read_failure(error))?;
            match kind {
                Kind::Queue(next) => position = next as usize,
                Kind::Part(part) => {
                    let Some(target) = targets
                        .get_mut(position)
                        .ok_or_else(malformed_answer_failure)?
                    else {
                        continue;
                    };
                    if part.messages.is_empty() {
                        continue;
                    }

                    let first = target.sent_record_count;
                    target.sent_message_count += part.message_count();
                    target.sent_record_count = first + part.messages.len() as u64;
                    let record = encode_record(Kind::Part(Part {
                        group: target.group.get(),
                        first,
                        ..part
                    }));
                    nodes.call::<()>(record).await?;

                    bar.inc(target.sent_message_count - target.committed_message_count);
                    target.committed_message_count = target.sent_message_count;
                }
                Kind::End(end) => {
                    nodes.finish(encode_record(Kind::End(end))).await;
                    return Ok(());
                }
                Kind::Header(_) => return Err(self.read_failure(file::Error::NotABackup)),
            }
        }
    }
}

impl RestoreTarget {
    fn new(queue: Queue, group: GroupId) -> Self {
        Self {
            queue,
            group,
            sent_message_count: 0,
            committed_message_count: 0,
            sent_record_count: 0,
        }
    }

    /// A line for the operator that says how many of the queue's messages are restored.
    fn progress_line(&self) -> String {
        let line = format!(
            "  {}: {} of {} messages restored",
            self.queue, self.committed_message_count, self.queue.messages
        );
        match self.sent_message_count - self.committed_message_count {
            0 => line,
            unknown => format!("{line}, and perhaps up to {unknown} more"),
        }
    }
}

/// Sends the backup's header record, upon which the cluster imports the definitions and prepares
/// the queues.
async fn send_header(
    nodes: &mut FailoverClient<'_>,
    record: Bytes,
) -> Result<PreparedRestore, Failure> {
    match fail_on_signal(nodes.call_with_full_timeout(record)).await {
        Ok((prepared, _)) => Ok(prepared),
        Err(mut failure) => {
            if failure.kind != Cause::Invalid {
                failure.text += ".\n\
                    This command has restored no message, but may have imported definitions. To \
                    go on, repeat it";
            }
            Err(failure)
        }
    }
}

/// Tells the operator why a restore has failed, how far it has come, and how to resume it.
fn incomplete_restore_report(
    reason: &str,
    notes: Vec<String>,
    targets: &[RestoreTarget],
    call: &RestoreCall,
) -> String {
    let mut lines = vec![format!(
        "{reason}.\nThe restore is incomplete. The definitions are imported."
    )];
    lines.extend(notes);
    for target in targets {
        if target.queue.messages > 0 {
            lines.push(target.progress_line());
        }
    }
    if call.resumes {
        lines.push("Queues also keep what earlier attempts have restored.".to_owned());
    }
    lines.push(format!(
        "To go on without duplicates, repeat the command with --resume {}",
        call.id
    ));
    lines.join("\n")
}

/// Awaits `work`, but fails at once if SIGTERM or SIGINT arrives first.
async fn fail_on_signal<T>(work: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    tokio::select! {
        result = work => result,
        Ok(()) = wait_for_termination_signal() => {
            Err(Failure::new(Cause::Temporary, "the command was interrupted"))
        }
    }
}

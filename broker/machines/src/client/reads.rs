//! *Reads*: requests that the leader answers without writing to its log. These are requests for the
//! queue's counts, and a basic.get on an empty queue.
//!
//! A read is sent once, behind the session's earlier commands. If the leader cannot answer it, or
//! anything goes wrong, it becomes an ordinary command.

use bytes::Bytes;
use warren_proto::queue::{self, reply::Kind as Reply};
use warren_proto::record::{BatchWriter, Command};

use super::{
    ChannelId, PendingRequest, QueueClient, QueueNotice, RESPONSE_TIMEOUT_MS, RequestKind,
};

/// The state of one session's *reads* at one queue: its requests that the leader answers without
/// writing to the log.
#[derive(Debug, Default)]
pub(super) struct ReadRequests {
    /// The unanswered reads, oldest first. Their `seq` is the number of the read, and not a
    /// command's sequence number.
    pub(super) pending: Vec<PendingRequest>,
    /// The number of the latest read.
    last_read_number: u64,
    /// The number of the latest read that was sent.
    last_sent_number: u64,
    /// Whether the latest basic.get has left messages in the queue. The next basic.get is then sent
    /// as a command at once, because trying it without the log would only delay it.
    pub(super) has_last_get_left_messages: bool,
    /// The sequence number of the latest command that settles messages.
    pub(super) last_settlement_seq: u64,
}

impl QueueClient {
    /// Requests a message (`get_command`), or the queue's counts if `get_command` is `None`. First
    /// asks the leader to answer without its log, unless the request is likely to need a command
    /// anyway. The reply is reported as for [`QueueClient::push_request`]. Only for durable queues.
    pub fn request_get_or_counts(
        &mut self,
        channel: ChannelId,
        get_command: Option<queue::Get>,
        now_ms: u64,
    ) {
        self.write_settlements(now_ms);
        let (kind, needs_command) = match get_command {
            Some(_) => (RequestKind::Get, self.reads.has_last_get_left_messages),
            // Clients ask for a count to make sure that their acknowledgements are stored.
            None => (
                RequestKind::Counts,
                self.reads.last_settlement_seq > self.last_applied_seq,
            ),
        };

        self.reads.last_read_number += 1;
        let request = PendingRequest {
            seq: self.reads.last_read_number,
            kind,
            channel,
            requested_at_ms: now_ms,
            get_command,
        };
        if needs_command {
            self.push_request_as_command(request, now_ms);
        } else {
            self.reads.pending.push(request);
        }
    }

    /// Passes to `send` the unsent *reads*: requests that the leader answers without its log. Does
    /// nothing while a completed batch is unsent, because a read must follow the session's earlier
    /// commands.
    ///
    /// # Errors
    ///
    /// The first error of `send`. That read and the later ones stay unsent.
    #[inline]
    pub fn send_reads<E>(&mut self, mut send: impl FnMut(Bytes) -> Result<(), E>) -> Result<(), E> {
        if self.has_unsent_batch() {
            return Ok(());
        }

        for request in &self.reads.pending {
            if request.seq <= self.reads.last_sent_number {
                continue;
            }
            let read = queue::Read {
                number: request.seq,
                after: self.next_seq - 1,
                is_get: request.get_command.is_some(),
            };
            // A read is not a numbered command, so its batch has the sequence number 0.
            let mut batch = BatchWriter::new(self.session, 0);
            batch.push(&Command::Read(read));
            send(batch.finish())?;
            self.reads.last_sent_number = request.seq;
        }
        Ok(())
    }

    /// Handles the leader's answer to a request that was to bypass the log (a *read*). If the
    /// answer has no counts, the request is repeated as a command.
    pub(super) fn on_read_answer(
        &mut self,
        answer: &queue::ReadAnswer,
        now_ms: u64,
        out: &mut Vec<QueueNotice>,
    ) {
        let pending = &mut self.reads.pending;
        let Some(index) = pending
            .iter()
            .position(|request| request.seq == answer.number)
        else {
            return;
        };
        let request = pending.remove(index);

        let Some(stats) = answer.stats else {
            self.push_request_as_command(request, now_ms);
            return;
        };
        let reply = match request.get_command {
            Some(_) => Reply::GetEmpty(queue::GetEmpty {}),
            None => Reply::Stats(stats),
        };
        out.push(QueueNotice::Reply(request.channel, request.kind, reply));
    }

    /// Repeats all pending log-bypassing requests (*reads*) as commands, if the oldest has waited
    /// too long for its answer.
    pub(super) fn time_out_reads(&mut self, now_ms: u64) {
        if let Some(oldest) = self.reads.pending.first()
            && now_ms >= oldest.requested_at_ms + RESPONSE_TIMEOUT_MS
        {
            self.retry_reads_as_commands(self.reads.pending.len(), now_ms);
        }
    }

    /// Repeats as commands the log-bypassing requests (*reads*) that were sent, because their
    /// answers may be lost.
    pub(super) fn retry_sent_reads_as_commands(&mut self, now_ms: u64) {
        let was_sent = |request: &PendingRequest| request.seq <= self.reads.last_sent_number;
        let sent_count = self.reads.pending.partition_point(was_sent);
        self.retry_reads_as_commands(sent_count, now_ms);
    }

    /// Repeats the oldest `count` log-bypassing requests (*reads*) as commands.
    fn retry_reads_as_commands(&mut self, count: usize, now_ms: u64) {
        let requests: Vec<_> = self.reads.pending.drain(..count).collect();
        for request in requests {
            self.push_request_as_command(request, now_ms);
        }
    }

    /// Adds a new command for a `request` that is a basic.get or a count. The request keeps the
    /// time from which its timeout runs.
    pub(super) fn push_request_as_command(&mut self, request: PendingRequest, now_ms: u64) {
        let command = request.get_command.map_or(Command::Stat, Command::Get);
        let seq = self.push_command(now_ms, 0, |batch| batch.push(&command));
        self.pending_requests
            .push_back(PendingRequest { seq, ..request });
    }
}

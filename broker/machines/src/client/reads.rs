//! Reads: requests that the leader answers without writing to its log. These are counts, and gets
//! from an empty queue.
//!
//! A read is sent once, behind the session's earlier commands. If the leader cannot answer it, or
//! anything goes wrong, it becomes an ordinary command.

use bytes::Bytes;
use warren_proto::queue::{self, reply::Kind as Reply};
use warren_proto::record::{BatchWriter, Command};

use super::{ChannelId, PendingRequest, QueueClient, QueueNotice, RequestKind};

#[derive(Debug, Default)]
pub(super) struct Reads {
    /// The unanswered reads. Their sequence numbers count reads, not commands.
    pub(super) pending: Vec<PendingRequest>,
    last: u64,
    last_sent: u64,
    /// Whether the latest basic.get has left messages, so that a read would only delay the next
    /// one.
    pub(super) expects_messages: bool,
    /// The sequence number of the latest settlement.
    pub(super) settled_seq: u64,
}

impl QueueClient {
    /// Like [`QueueClient::ask`] with a basic.get, or else with [`Command::Stat`], but tries a read
    /// first. Only for durable queues.
    pub fn read(&mut self, channel: ChannelId, get: Option<queue::Get>, now_ms: u64) {
        self.write_settlements(now_ms);
        let (asked, is_command) = match get {
            Some(_) => (RequestKind::Get, self.reads.expects_messages),
            // Clients ask for a count to make sure that their acknowledgements are stored.
            None => (RequestKind::Stat, self.reads.settled_seq > self.applied),
        };
        self.reads.last += 1;
        let request = PendingRequest {
            seq: self.reads.last,
            asked,
            channel,
            since_ms: now_ms,
            get,
        };
        if is_command {
            self.ask_again(request, now_ms)
        } else {
            self.reads.pending.push(request)
        }
    }

    /// Passes the unsent reads to `send`, until that fails. Does nothing until all commands are
    /// sent.
    #[inline]
    pub fn send_reads<E>(&mut self, mut send: impl FnMut(Bytes) -> Result<(), E>) -> Result<(), E> {
        for request in &self.reads.pending {
            if request.seq > self.reads.last_sent && self.sent == self.unapplied.len() {
                let read = queue::Read {
                    number: request.seq,
                    after: self.next_seq - 1,
                    is_get: request.get.is_some(),
                };
                let mut batch = BatchWriter::new(self.session, 0);
                batch.push(&Command::Read(read));
                send(batch.finish())?;
                self.reads.last_sent = request.seq;
            }
        }
        Ok(())
    }

    pub(super) fn on_read(
        &mut self,
        answer: &queue::ReadAnswer,
        now_ms: u64,
        out: &mut Vec<QueueNotice>,
    ) {
        let Some(at) = self
            .reads
            .pending
            .iter()
            .position(|request| request.seq == answer.number)
        else {
            return;
        };
        let request = self.reads.pending.remove(at);
        let Some(stats) = answer.stats else {
            return self.ask_again(request, now_ms);
        };
        let reply = request
            .get
            .map_or(Reply::Stats(stats), |_| Reply::GetEmpty(queue::GetEmpty {}));
        out.push(QueueNotice::Reply(request.channel, request.asked, reply));
    }

    /// Turns the reads into commands, those that were sent or else all.
    pub(super) fn give_up_reads(&mut self, only_sent: bool, now_ms: u64) {
        let len = self
            .reads
            .pending
            .partition_point(|request| !only_sent || request.seq <= self.reads.last_sent);
        for request in self.reads.pending.drain(..len).collect::<Vec<_>>() {
            self.ask_again(request, now_ms);
        }
    }

    /// Adds a new command for a basic.get or a count.
    pub(super) fn ask_again(&mut self, request: PendingRequest, now_ms: u64) {
        let seq = self.push_command(now_ms, 0, |batch| {
            batch.push(&request.get.map_or(Command::Stat, Command::Get))
        });
        self.requests.push_back(PendingRequest { seq, ..request });
    }
}

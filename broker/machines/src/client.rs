//! The part of a session that talks to one queue.
//!
//! ```text
//! channel --publish/settle/request--> current batch --seal--> unapplied batches --next_send--> leader
//!                                                                  ^  rewind: new leader, gap, or no answer
//! leader --Events--> apply: confirms and replies;  accept: deliveries, each once and in order
//! ```
//!
//! Commands are numbered from 1 without gaps. An encoded batch is kept until the queue has applied
//! it and has replied to every request in it. So whatever is lost between the two nodes is sent
//! again, and the queue ignores what it has applied already.
//!
//! This file has the sending side; `client/events.rs` handles what the queue sends back.
//!
//! A leader sends some deliveries before they are committed. The session sends receipts for them:
//! see `client/early_receipts.rs`.
//!
//! Consumers of a stream do not use the queue's log. `client/stream.rs` keeps their position and
//! credit, and sends both to the leader beside the batches.
//!
//! The client has no clock and no mailbox: the caller passes the time in and sends the batches.
//! Channels are only known by their [`ChannelId`].

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use rustc_hash::FxHashMap;
use warren_model::message::may_have_deduplication_key;
use warren_proto::queue::{self, reply::Kind as Reply};
use warren_proto::record::{
    BatchWriter, Command, Events, NumberRange, Outcome, Publish, SessionId, Speculation,
};

use self::credit::Credit;
pub use self::stream::Share;
use self::stream::StreamReader;
use crate::base::REFUSED_WINDOW;

/// The maximum number of batches in flight: sent to the queue and not answered yet. They can all be
/// in its mailbox.
const SENT_BATCHES_MAX: usize = 128;
/// Up to this many, each new delivery allows one more, because it shows that the leader takes them
/// in. A worker with a prefetch limit of 1 sends a batch for each message, and goes on during the
/// commit.
pub const PACED_BATCHES_MAX: usize = 768;
/// The maximum total size of the batches in flight, unless the queue gives less credit. A single
/// larger batch is still sent.
const SENT_BYTES_MAX: usize = 4 << 20;
/// A batch is sealed at this size. Many batches fit in one log entry, and the queue can put other
/// sessions' batches between them.
pub const BATCH_BYTES_MAX: usize = 64 << 10;
/// The highest number of commands in a batch.
const BATCH_COMMANDS_MAX: u32 = 256;
/// If nothing arrives from the queue for this long, all unapplied batches are sent again.
const SILENCE_MS: u64 = 1_000;
/// That time doubles with each repeat that has had no effect, at most this often. A queue that is
/// merely slow would otherwise get more work the slower it is.
const DOUBLINGS_MAX: u8 = 3;
/// While deliveries keep arriving, the queue's confirms and replies may be delayed behind them. The
/// session then waits up to this much longer before it asks for deliveries again.
const ARRIVING_MS: u64 = 5_000;
/// The minimum interval between two retransmissions of unapplied batches, and between two resync
/// requests.
const REPEAT_MS: u64 = 250;
/// A command without an effect.
const NO_OP: Command<'static> = Command::RepliesReceived(queue::RepliesReceived { upto: 0 });

/// Identifies a channel within its connection. `number` alone does not, because it is reused after
/// a channel is closed; `number` and `opening` together are unique.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct ChannelId {
    /// The channel's number in the protocol.
    pub number: u16,
    /// The number of channels that the connection has opened, up to and including this one.
    pub opening: u32,
}

/// A request to which the queue replies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestKind {
    /// Start this consumer.
    Attach(u32),
    /// Cancel this consumer.
    Cancel(u32),
    /// Take one message (basic.get).
    Get,
    /// Remove all ready messages.
    Purge,
    /// Count ready messages and consumers.
    Stat,
    /// Only record that the queue is used, which postpones its expiry.
    Use,
    /// Delete the queue.
    Delete,
    /// A protocol's call, with a number that the protocol has chosen.
    Call(u8),
}

/// Why a publish is not confirmed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NackCause {
    /// The queue with this group id has refused it, because of a length limit.
    Full(u64),
    /// The queue with this group id has crashed, or has not answered in time. For the metadata's
    /// group: no route was found, by bindings that may be outdated.
    Unavailable(u64),
    /// All its queues were deleted before they confirmed it.
    Deleted,
}

/// What an event from the queue means for a channel or the connection.
#[derive(Clone, Debug, PartialEq)]
pub enum QueueNotice {
    /// The queue has stored these publishes of the channel; the numbers are confirm numbers.
    Confirmed(ChannelId, NumberRange),
    /// The queue has refused these publishes, or it has not answered in time.
    Refused(ChannelId, NumberRange, NackCause),
    /// The queue was deleted, and may not have stored these publishes.
    Lost(ChannelId, NumberRange),
    /// The reply to a request.
    Reply(ChannelId, RequestKind, Reply),
    /// The queue was deleted before it replied.
    Ended(ChannelId, RequestKind),
    /// The channel's request has failed, because the queue has crashed.
    Crashed(ChannelId, RequestKind),
    /// No reply has arrived in time.
    TimedOut(ChannelId, RequestKind),
    /// The queue has cancelled a consumer that did not settle a message in time.
    ConsumerTimedOut(u32),
    /// This link's consumer has held the messages with these numbers for too long.
    Overdue(u32, Vec<u64>),
    /// This consumer has used up its allowance, and the queue has more messages ready for it.
    MoreWaits(u32),
    /// The answer to this consumer's [grant](QueueClient::grant), with the number of ready
    /// messages.
    Granted(u32, u64),
    /// Whether this consumer with link credit is the single active one.
    Active(u32, bool),
    /// The queue has lost this session, because this node was wrongly counted as dead. The
    /// connection must be closed.
    Forgotten,
    /// A protocol's machine tells the session something that it has not asked for.
    Told(Bytes),
}

/// What to do with a delivery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Accepted {
    /// Pass the delivery on to the consumer.
    Deliver,
    /// Answer this channel's basic.get with the delivery. The number counts the remaining ready
    /// messages.
    Got(ChannelId, u64),
    /// Ignore the delivery: it is a duplicate, or an earlier one is missing and was requested
    /// again.
    Drop,
    /// Requeue the message, because its consumer has ended.
    Return,
}

#[derive(Debug)]
struct SealedBatch {
    first: u64,
    last: u64,
    sealed_ms: u64,
    /// How often it was sent.
    sends: u64,
    bytes: Bytes,
}

/// Consecutive publishes of one channel: sequence numbers from `seq` on, with confirm numbers from
/// `tag` on.
#[derive(Debug)]
struct Unconfirmed {
    seq: u64,
    tag: u64,
    len: u32,
    channel: ChannelId,
    since_ms: u64,
}

#[derive(Clone, Copy, Debug)]
struct PendingRequest {
    seq: u64,
    asked: RequestKind,
    channel: ChannelId,
    since_ms: u64,
    /// The command, if it is a basic.get.
    get: Option<queue::Get>,
}

#[derive(Debug)]
struct Consumer {
    next: u64,
    /// How many deliveries were lost with their messages. The queue has counted them, and the
    /// protocol has not.
    lost: u64,
    /// Set once the queue has confirmed the consumer's start.
    attached: Option<Attached>,
    /// The prefetch limit; 0: none.
    prefetch: u32,
    /// Whether its deliveries are chunks of a stream.
    has_chunks: bool,
    /// The position and credit of a stream consumer, once it has started.
    reader: Option<StreamReader>,
    credit: Credit,
    /// The session has asked the queue to cancel the consumer and to requeue its messages.
    is_requeuing: bool,
}

/// The reply that has confirmed a consumer's start.
#[derive(Clone, Copy, Debug)]
struct Attached {
    /// The recovery epoch and term of the leader that sent it.
    leader: (u64, u64),
    /// The sequence number of its request.
    seq: u64,
}

/// The latest resync request or credit grant for stream consumers, while the leader has not
/// answered it.
#[derive(Clone, Copy, Debug)]
struct PendingResync {
    /// The number of the request.
    number: u64,
    /// When the oldest unanswered request was sent.
    since_ms: u64,
    /// Whether deliveries may be missing; false if the request only grants credit.
    is_resync: bool,
}

/// The part of a session that talks to one queue: batches commands, resends them, and deduplicates
/// deliveries.
#[derive(Debug, Default)]
pub struct QueueClient {
    session: SessionId,
    group: u64,
    next_seq: u64,
    applied: u64,
    current_batch: Option<BatchWriter>,
    settlements: Option<(Outcome, Vec<u64>)>,
    unapplied: VecDeque<SealedBatch>,
    unapplied_bytes: usize,
    /// How many batches at the front of `unapplied` were sent.
    sent: usize,
    sent_bytes: usize,
    /// The limit for `sent_bytes`.
    credit_bytes: usize,
    unconfirmed: VecDeque<Unconfirmed>,
    requests: VecDeque<PendingRequest>,
    reads: reads::Reads,
    /// Whether a classic queue may deliver the messages of the next batches before they are
    /// committed.
    pub speculates: bool,
    /// The latest term in which the queue has sent events.
    term: u64,
    consumers: FxHashMap<u32, Consumer>,
    ended_consumers: VecDeque<(u32, u64)>,
    /// The consumers whose latest grant is in no batch yet.
    unwritten_grants: BTreeSet<u32>,
    /// Since when the latest allowance of each of these consumers waits for its answer.
    unanswered_allowances: BTreeMap<u32, u64>,
    /// The consumers about whose credit the queue has sent something that is not reported yet.
    unreported: BTreeSet<u32>,
    /// Whether the queue keeps a client's id or subscriptions for this session. Then even an idle
    /// session has to find out whether the queue has ended it with its node, which a resync does.
    is_registered: bool,
    /// Whether to send a resync request.
    needs_resync: bool,
    /// Whether deliveries were skipped or left out of a resync, and the session has not requested
    /// them again yet.
    is_behind: bool,
    /// The latest resync request or stream credit that was not answered.
    pending_resync: Option<PendingResync>,
    /// The number of resync requests and stream credit requests so far.
    resyncs: u64,
    /// Whether the queue is known to be a stream. Then settlements only give credit.
    is_stream: bool,
    /// For the next [`queue::Resync::delivered_locally`].
    delivered_locally: u64,
    /// Whether refusals were received that the client has not acknowledged to the queue yet.
    refusals_received: bool,
    /// The early deliveries that were accepted since the last command.
    receipts: Vec<queue::EarlyReceipt>,
    /// The recovery epoch and term of the latest leader that has told the session of a handover.
    fence: (u64, u64),
    /// The recovery epoch and term of the handover that the session has last answered.
    fenced: (u64, u64),
    /// When the queue last reported progress, or the client started to send after a pause.
    progress_ms: u64,
    /// When the last new delivery arrived.
    delivered_ms: u64,
    /// Whether that was after the last batch was sent.
    has_new_delivery: bool,
    rewound_ms: u64,
    resynced_ms: u64,
    /// How often batches or resync requests were repeated since the queue has last answered or got
    /// a new leader.
    repeats: u8,
    forgotten_since_ms: Option<u64>,
}

impl QueueClient {
    /// Creates the client for a queue that the session has not used before.
    pub fn new(session: SessionId, group: u64) -> Self {
        Self {
            session,
            group,
            next_seq: 1,
            credit_bytes: SENT_BYTES_MAX,
            ..Self::default()
        }
    }

    /// Frees the unused room of its lists.
    pub fn shrink(&mut self) {
        self.unapplied.shrink_to_fit();
        self.unconfirmed.shrink_to_fit();
        self.requests.shrink_to_fit();
    }

    /// The queue's group.
    #[inline]
    pub fn group(&self) -> u64 {
        self.group
    }

    /// The size of the commands that the queue has not applied, as far as this session knows.
    #[inline]
    pub fn unapplied_bytes(&self) -> usize {
        self.unapplied_bytes + self.current_batch.as_ref().map_or(0, BatchWriter::len)
    }

    /// The number of commands that the queue has not applied, as far as this session knows.
    #[inline]
    pub fn unapplied_commands(&self) -> u64 {
        (self.next_seq - 1) - self.applied
    }

    /// The sequence number of the last command that the queue has applied.
    pub fn applied(&self) -> u64 {
        self.applied
    }

    /// Whether the queue has applied all commands; replies may still be missing.
    #[inline]
    pub fn is_all_applied(&self) -> bool {
        self.settlements.is_none() && self.applied + 1 == self.next_seq
    }

    /// When the oldest publish that `events` confirm was made.
    pub fn oldest_confirmed_ms(&self, events: &Events) -> Option<u64> {
        let oldest = self.unconfirmed.front()?;
        (oldest.seq <= events.applied).then_some(oldest.since_ms)
    }

    /// Adds a message. `confirm` is the channel and the confirm number to confirm it with.
    pub fn publish(
        &mut self,
        message: &Publish<'_>,
        confirm: Option<(ChannelId, u64)>,
        now_ms: u64,
    ) {
        self.publish_copy(message, None, confirm, now_ms);
    }

    /// Like [`QueueClient::publish`], for a message that can be a
    /// [broadcast](BatchWriter::broadcast).
    pub fn publish_copy(
        &mut self,
        message: &Publish<'_>,
        broadcast: Option<u64>,
        confirm: Option<(ChannelId, u64)>,
        now_ms: u64,
    ) {
        // A client may settle a message and then publish another one with the same deduplication
        // key. The queue must apply the settlement first, or it would drop the new message as a
        // duplicate.
        if self.settlements.is_some() && may_have_deduplication_key(message.properties) {
            self.write_settlements(now_ms);
        }
        let seq = self.push_command(now_ms, message.payload_len(), |batch| match broadcast {
            Some(number) => batch.broadcast(number, message),
            None => batch.publish(message),
        });
        self.await_confirm(seq, confirm, now_ms);
    }

    /// Adds a command that the queue confirms or refuses, as it does a publish.
    pub fn tell(
        &mut self,
        command: &Command<'_>,
        size_hint: usize,
        confirm: Option<(ChannelId, u64)>,
        now_ms: u64,
    ) {
        let seq = self.push_command(now_ms, size_hint, |batch| batch.push(command));
        self.await_confirm(seq, confirm, now_ms);
    }

    #[inline]
    fn await_confirm(&mut self, seq: u64, confirm: Option<(ChannelId, u64)>, now_ms: u64) {
        let Some((channel, tag)) = confirm else {
            return;
        };
        if let Some(range) = self.unconfirmed.back_mut()
            && range.channel == channel
            && range.seq + u64::from(range.len) == seq
            && range.tag + u64::from(range.len) == tag
            && range.since_ms == now_ms
            && range.len < u32::MAX
        {
            range.len += 1;
            return;
        }
        self.unconfirmed.push_back(Unconfirmed {
            seq,
            tag,
            len: 1,
            channel,
            since_ms: now_ms,
        });
    }

    /// Settles a message that was delivered to `consumer`, or to a basic.get if that is 0.
    /// Settlements with the same outcome are combined into one command. Returns false for a stream:
    /// the queue is not told, and the settlement only gives the consumer credit.
    pub fn settle(&mut self, outcome: Outcome, message: u64, consumer: u32, now_ms: u64) -> bool {
        if self.is_stream {
            self.settled(consumer);
            return false;
        }
        match &mut self.settlements {
            Some((kind, messages)) if *kind == outcome => messages.push(message),
            _ => {
                self.write_settlements(now_ms);
                self.settlements = Some((outcome, vec![message]));
            }
        }
        true
    }

    /// Settles and changes messages, after all earlier settlements.
    pub fn modify(&mut self, modify: queue::Modify, now_ms: u64) {
        self.write_settlements(now_ms);
        let size = prost::Message::encoded_len(&modify);
        self.reads.settled_seq =
            self.push_command(now_ms, size, |batch| batch.push(&Command::Modify(modify)));
    }

    /// Requests a confirm with this confirm number once the queue has applied all settlements so
    /// far, as for a publish.
    pub fn confirm_settled(&mut self, confirm: (ChannelId, u64), now_ms: u64) {
        self.write_settlements(now_ms);
        let (channel, tag) = confirm;
        self.unconfirmed.push_back(Unconfirmed {
            seq: self.next_seq - 1,
            tag,
            len: 1,
            channel,
            since_ms: now_ms,
        });
    }

    /// Has the leader commit the settlements so far at once. It defers acknowledgements that
    /// nothing follows.
    pub fn await_settlements(&mut self, now_ms: u64) {
        self.write_settlements(now_ms);
        if self.reads.settled_seq + 1 == self.next_seq && self.reads.settled_seq > self.applied {
            self.push_command(now_ms, 0, |batch| batch.push(&NO_OP));
        }
    }

    /// Adds a request. The queue applies earlier settlements before it.
    pub fn ask(
        &mut self,
        channel: ChannelId,
        asked: RequestKind,
        command: &Command<'_>,
        now_ms: u64,
    ) {
        self.write_settlements(now_ms);
        if let Command::Attach(attach) = command {
            let consumer_state = Consumer {
                next: 1,
                lost: 0,
                attached: None,
                prefetch: attach.prefetch,
                has_chunks: attach.chunk_bytes > 0,
                reader: None,
                credit: Credit::new(attach),
                is_requeuing: false,
            };
            self.consumers.insert(attach.consumer, consumer_state);
        }
        if let Command::Cancel(cancel) = command
            && let Some(consumer_state) = self.consumers.get_mut(&cancel.consumer)
        {
            consumer_state.is_requeuing |= cancel.requeue;
        }
        self.is_registered |= matches!(asked, RequestKind::Call(_));
        let get = if let Command::Get(get) = command {
            Some(*get)
        } else {
            None
        };
        let seq = self.push_command(now_ms, 0, |batch| batch.push(command));
        self.requests.push_back(PendingRequest {
            seq,
            asked,
            channel,
            since_ms: now_ms,
            get,
        });
    }

    /// Tells the queue how many deliveries to a consumer were written to the client's socket.
    #[inline]
    pub fn report_written(&mut self, consumer: u32, written: u64, now_ms: u64) {
        if let Some(state) = self.consumers.get(&consumer) {
            let written = queue::Written {
                consumer,
                written: written + state.lost,
            };
            self.push_command(now_ms, 0, |batch| batch.push(&Command::Written(written)));
        }
    }

    /// Completes the current batch, so that it can be sent.
    pub fn seal(&mut self, now_ms: u64) {
        self.write_settlements(now_ms);
        self.write_grants(now_ms);
        self.seal_batch(now_ms);
    }

    fn seal_batch(&mut self, now_ms: u64) {
        if self.refusals_received && self.current_batch.is_some() {
            self.refusals_received = false;
            let upto = self.applied;
            self.push_command(now_ms, 0, |batch| {
                batch.push(&Command::RepliesReceived(queue::RepliesReceived { upto }))
            });
        }
        let Some(mut batch) = self.current_batch.take() else {
            return;
        };
        if self.speculates {
            batch.allow_speculation(self.term);
        }
        if self.unapplied.is_empty() {
            self.progress_ms = now_ms;
        }
        let last = batch.next_seq() - 1;
        let first = last + 1 - u64::from(batch.count());
        assert!(
            self.unapplied
                .back()
                .is_none_or(|before| before.last + 1 == first),
            "batches have no gaps"
        );
        let bytes = batch.finish();
        self.unapplied_bytes += bytes.len();
        self.unapplied.push_back(SealedBatch {
            first,
            last,
            sealed_ms: now_ms,
            sends: 0,
            bytes,
        });
    }

    /// Whether a sealed batch waits to be sent.
    #[inline]
    pub fn has_unsent(&self) -> bool {
        self.sent < self.unapplied.len()
    }

    /// Returns the next batch to send to the leader, if the limits for unanswered batches allow it.
    /// The batch then counts as sent. Small batches that are sent again are concatenated: one by
    /// one, they could overflow the same mailbox each time.
    #[inline]
    pub fn next_send(&mut self) -> Option<Bytes> {
        let first = self.next_batch()?;
        let mut joined = Vec::new();
        let mut len = first.len();
        while self
            .unapplied
            .get(self.sent)
            .is_some_and(|next| next.sends > 0 && len + next.bytes.len() <= BATCH_BYTES_MAX)
            && let Some(next) = self.next_batch()
        {
            len += next.len();
            joined.extend_from_slice(&next);
        }
        Some(if joined.is_empty() {
            first
        } else {
            [&first[..], &joined].concat().into()
        })
    }

    #[inline]
    fn next_batch(&mut self) -> Option<Bytes> {
        let oldest = self.unapplied.front()?.first;
        let batch = self.unapplied.get_mut(self.sent)?;
        let full = self.sent >= if self.has_new_delivery { PACED_BATCHES_MAX } else { SENT_BATCHES_MAX }
            || self.sent_bytes + batch.bytes.len() > self.credit_bytes
            // The queue forgets refusals that are older.
            || batch.last - oldest >= REFUSED_WINDOW;
        if full && self.sent > 0 {
            return None;
        }
        if batch.sends > 0 {
            Speculation::set_resent(&mut batch.bytes, true);
        }
        self.has_new_delivery = false;
        batch.sends += 1;
        self.sent += 1;
        self.sent_bytes += batch.bytes.len();
        Some(batch.bytes.clone())
    }

    /// Must be called if the `len` bytes that [`QueueClient::next_send`] returned last could not be
    /// sent.
    pub fn not_sent(&mut self, mut len: usize) {
        self.sent_bytes -= len;
        while len > 0 {
            self.sent -= 1;
            self.unapplied[self.sent].sends -= 1;
            len -= self.unapplied[self.sent].bytes.len();
        }
    }

    /// Must be called when the queue has a new leader, or messages between the two nodes may have
    /// been lost. Sends everything unapplied again, and requests missed deliveries.
    pub fn rewind(&mut self, now_ms: u64) {
        self.repeats = 0;
        self.give_up_reads(true, now_ms);
        self.send_again(now_ms);
        self.needs_resync = self.has_use_for_resync();
    }

    fn send_again(&mut self, now_ms: u64) {
        self.sent = 0;
        self.sent_bytes = 0;
        self.rewound_ms = now_ms;
    }

    /// Whether [`QueueClient::tick`] must be called regularly.
    #[inline]
    pub fn needs_tick(&self) -> bool {
        self.needs_resync
            || self.pending_resync.is_some()
            || !self.unapplied.is_empty()
            || self.has_requests()
            || self.awaits_local_replica()
    }

    /// Reports publishes and requests that were not answered within `timeout_ms`. If the queue has
    /// made no progress on the unapplied batches for too long, they are sent again.
    ///
    /// The queue can still apply a publish that was reported as refused here. Its confirm number is
    /// not reported again.
    pub fn tick(&mut self, now_ms: u64, timeout_ms: u64, out: &mut Vec<QueueNotice>) {
        while let Some(range) = self.unconfirmed.front()
            && now_ms.saturating_sub(range.since_ms) >= timeout_ms
        {
            out.push(QueueNotice::Refused(
                range.channel,
                NumberRange {
                    first: range.tag,
                    len: range.len,
                },
                NackCause::Unavailable(self.group),
            ));
            self.unconfirmed.pop_front();
        }
        if self
            .reads
            .pending
            .first()
            .is_some_and(|read| now_ms >= read.since_ms + SILENCE_MS)
        {
            self.give_up_reads(false, now_ms);
        }
        self.requests.retain(|request| {
            let is_late = now_ms.saturating_sub(request.since_ms) >= timeout_ms;
            if is_late {
                out.push(QueueNotice::TimedOut(request.channel, request.asked));
            }
            !is_late
        });
        self.time_out_allowances(now_ms, timeout_ms, out);
        self.time_out_local_reads(now_ms);
        self.drop_applied();
        let since_ms = self.progress_ms.max(self.rewound_ms);
        if self
            .unapplied
            .front()
            .is_some_and(|batch| now_ms >= since_ms.max(batch.sealed_ms) + self.silence_ms())
        {
            let repeats = self.repeats.saturating_add(u8::from(self.sent > 0));
            // While deliveries arrive, the missed ones need not be requested. But a batch may be
            // lost all the same.
            match self.is_silent(since_ms, now_ms) {
                true => self.rewind(now_ms),
                false => self.send_again(now_ms),
            }
            self.repeats = repeats;
        }
    }

    fn silence_ms(&self) -> u64 {
        SILENCE_MS << self.repeats.min(DOUBLINGS_MAX)
    }

    /// Frees the memory of all unapplied publishes, and reports the unconfirmed ones as refused.
    /// The queue can still apply those that it has received. Only for a client that sends nothing
    /// but publishes.
    pub fn discard_publishes(&mut self, now_ms: u64, out: &mut Vec<QueueNotice>) {
        self.seal(now_ms);
        for range in self.unconfirmed.drain(..) {
            let numbers = NumberRange {
                first: range.tag,
                len: range.len,
            };
            out.push(QueueNotice::Refused(
                range.channel,
                numbers,
                NackCause::Unavailable(self.group),
            ));
        }
        // Sequence numbers allow no gaps, so each command is replaced by one that has no effect.
        for batch in &mut self.unapplied {
            let mut writer = BatchWriter::new(self.session, batch.first);
            for _ in batch.first..=batch.last {
                writer.push(&NO_OP);
            }
            batch.bytes = writer.finish();
        }
        self.unapplied_bytes = self.unapplied.iter().map(|batch| batch.bytes.len()).sum();
        self.rewind(now_ms);
    }

    /// Whether the queue should have answered by now. New deliveries extend the time, because an
    /// answer can be queued behind them.
    fn is_silent(&self, since_ms: u64, now_ms: u64) -> bool {
        now_ms >= since_ms.max(self.delivered_ms.min(since_ms + ARRIVING_MS)) + self.silence_ms()
    }

    /// Ends all pending publishes and requests. Must be called when the queue was deleted, or has
    /// crashed before the session sent anything to it.
    pub fn end(self, has_crashed: bool, out: &mut Vec<QueueNotice>) {
        for range in self.unconfirmed {
            let numbers = NumberRange {
                first: range.tag,
                len: range.len,
            };
            out.push(match has_crashed {
                true => {
                    QueueNotice::Refused(range.channel, numbers, NackCause::Unavailable(self.group))
                }
                false => QueueNotice::Lost(range.channel, numbers),
            });
        }
        for request in self.requests.into_iter().chain(self.reads.pending) {
            out.push(match has_crashed {
                true => QueueNotice::Crashed(request.channel, request.asked),
                false => QueueNotice::Ended(request.channel, request.asked),
            });
        }
    }

    /// Whether a request waits for its reply.
    pub fn has_requests(&self) -> bool {
        !self.requests.is_empty()
            || !self.reads.pending.is_empty()
            || !self.unanswered_allowances.is_empty()
    }

    /// Whether the session waits for the queue, or has consumers there.
    #[inline]
    pub fn is_in_use(&self) -> bool {
        !self.is_all_applied() || self.has_requests() || !self.consumers.is_empty()
    }

    /// Adds a command to the current batch and returns its sequence number.
    fn push_command(
        &mut self,
        now_ms: u64,
        size_hint: usize,
        push: impl FnOnce(&mut BatchWriter),
    ) -> u64 {
        self.write_receipts(now_ms);
        if let Some(batch) = &self.current_batch
            && (batch.len() + size_hint > BATCH_BYTES_MAX || batch.count() >= BATCH_COMMANDS_MAX)
            && !batch.is_empty()
        {
            self.seal_batch(now_ms);
        }
        let batch = self.current_batch.get_or_insert_with(|| {
            // Under load, a batch is about as long as the one before it, and growing it would copy
            // it several times.
            let expected_len = self
                .unapplied
                .back()
                .map_or(0, |before| before.bytes.len() * 3 / 2);
            BatchWriter::with_capacity(
                self.session,
                self.next_seq,
                expected_len.min(BATCH_BYTES_MAX),
            )
        });
        push(batch);
        let seq = self.next_seq;
        self.next_seq = batch.next_seq();
        seq
    }

    fn write_settlements(&mut self, now_ms: u64) {
        let Some((outcome, mut messages)) = self.settlements.take() else {
            return;
        };
        if !messages.is_sorted() {
            messages.sort_unstable();
        }
        let mut ranges = Vec::new();
        for message in messages {
            NumberRange::push(&mut ranges, message);
        }
        self.reads.settled_seq = self.push_command(now_ms, ranges.len() * 12, |batch| {
            batch.settle(outcome, &ranges)
        });
    }

    /// Removes batches that are applied and contain no unanswered request.
    fn drop_applied(&mut self) {
        while let Some(batch) = self.unapplied.front()
            && batch.last <= self.applied
            && self
                .requests
                .front()
                .is_none_or(|request| request.seq > batch.last)
        {
            self.unapplied_bytes -= batch.bytes.len();
            if self.sent > 0 {
                self.sent -= 1;
                self.sent_bytes -= batch.bytes.len();
            }
            self.unapplied.pop_front();
        }
        assert!(
            self.applied < self.next_seq,
            "a queue applies only what the session has sent"
        );
        assert!(
            self.sent <= self.unapplied.len() && self.sent_bytes <= self.unapplied_bytes,
            "sent batches are kept"
        );
    }
}

mod credit;
mod early_receipts;
mod events;
mod reads;
mod resync;
mod stream;
#[cfg(test)]
mod tests;

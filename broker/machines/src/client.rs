//! The part of a session that talks to one queue. A *session* is a client's life in the broker,
//! whatever its protocol.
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
//! A leader sends some deliveries *early*, before they are committed. The session reports that it
//! has them with *receipts*, which the next leader collects in a *handover*: see
//! `client/early_receipts.rs`.
//!
//! To *seal* a batch is to complete and encode it. A *resync* is a request to the leader to repeat
//! missed deliveries. A *grant* replaces a consumer's credit, and an *allowance* is a consumer's
//! share of its channel's prefetch limit.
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
use warren_proto::{Backoff, GroupId, MessageNumber};

use self::credit::Credit;
use self::reads::ReadRequests;
pub use self::stream::ReaderWindow;
use self::stream::StreamReader;
use crate::base::REFUSAL_WINDOW_COMMANDS;

/// The maximum number of batches in flight: sent to the queue and not answered yet. They can all be
/// in the queue's mailbox at once.
const IN_FLIGHT_BATCHES_MAX: usize = 128;
/// The maximum number of batches in flight while deliveries keep arriving. Above
/// `IN_FLIGHT_BATCHES_MAX`, each new delivery allows one more batch, because it shows that the
/// leader is processing them. A worker with a prefetch limit of 1 sends a batch for each message,
/// and must not stall during a commit.
pub const BATCHES_WHILE_RECEIVING_MAX: usize = 768;
/// The maximum total size of the batches in flight, unless the queue gives less credit. A single
/// larger batch is still sent.
const IN_FLIGHT_BYTES_MAX: usize = 4 << 20;
/// A batch of commands is completed at this size in bytes. Many batches fit in one log entry, and
/// the queue can put other sessions' batches between them.
pub const BATCH_BYTES_MAX: usize = 64 << 10;
/// The highest number of commands in a batch.
const BATCH_COMMANDS_MAX: u32 = 256;
/// How long the client waits for any answer from the queue before it sends all unapplied batches
/// again.
const RESPONSE_TIMEOUT_MS: u64 = 1_000;
/// The backoff of [`RESPONSE_TIMEOUT_MS`]. It doubles with each retransmission that has had no
/// effect, because a queue that is merely slow would otherwise get more work the slower it is.
const RESPONSE_BACKOFF_MS: Backoff = Backoff {
    first: RESPONSE_TIMEOUT_MS,
    max: 8 * RESPONSE_TIMEOUT_MS,
};
/// How much longer the session waits for an answer while deliveries keep arriving, before it asks
/// for deliveries again. The queue's confirms and replies may be delayed behind these deliveries.
const TIMEOUT_EXTENSION_MAX_MS: u64 = 5_000;
/// The minimum interval between two retransmissions of unapplied batches, and between two requests
/// to repeat deliveries.
const RETRY_INTERVAL_MIN_MS: u64 = 250;
/// The encoded size of one range of message numbers in a settlement.
const SETTLED_RANGE_BYTES: usize = 12;
/// A command without an effect.
const NO_OP: Command<'static> = Command::RepliesReceived(queue::RepliesReceived { upto: 0 });

/// Identifies a channel within its connection. `number` alone does not, because it is reused after
/// a channel is closed; `number` and `open_serial` together are unique.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct ChannelId {
    /// The channel's number in the protocol.
    pub number: u16,
    /// The number of channels that the connection has opened, up to and including this one.
    pub open_serial: u32,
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
    Counts,
    /// Only record that the queue is used, which postpones its expiry.
    RecordUse,
    /// Delete the queue.
    Delete,
    /// A request that only one kind of state machine understands (a *call*). The protocol chooses
    /// the number, and recognizes the reply by it.
    Call(u8),
}

/// Why a publish is not confirmed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NackCause {
    /// This queue has refused the publish, because of a length limit.
    Full(GroupId),
    /// This queue has crashed, or has not answered in time. If the id is that of the metadata's
    /// Raft group instead, the publish found no route, but the node's bindings may be outdated.
    Unavailable(GroupId),
    /// All queues that the publish was routed to were deleted before they confirmed it.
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
    LostWithQueue(ChannelId, NumberRange),
    /// The queue's reply to a request of this channel.
    Reply(ChannelId, RequestKind, Reply),
    /// The queue was deleted before it replied to this request.
    QueueDeleted(ChannelId, RequestKind),
    /// The channel's request has failed, because the queue has crashed.
    QueueCrashed(ChannelId, RequestKind),
    /// No reply to this request has arrived in time.
    RequestTimedOut(ChannelId, RequestKind),
    /// The queue has cancelled a consumer that did not settle a message in time.
    ConsumerTimedOut(u32),
    /// This AMQP 1.0 link has left the messages with these numbers unsettled for too long, and the
    /// session must release them.
    AckOverdue(u32, Vec<MessageNumber>),
    /// This consumer has used up its share of the channel's prefetch limit, and the queue has more
    /// messages ready for it.
    BacklogWaiting(u32),
    /// The queue has answered this consumer's credit update
    /// ([grant](QueueClient::set_link_credit)). The second value is the number of ready messages.
    GrantAnswered(u32, u64),
    /// Says whether this AMQP 1.0 link is the queue's single active consumer.
    SingleActiveState(u32, bool),
    /// The queue has lost this session, because this node was wrongly counted as dead. The
    /// connection must be closed.
    SessionLost,
    /// A state machine has sent the session an encoded, protocol-specific message that is not the
    /// reply to a request.
    Unsolicited(Bytes),
}

/// What the session must do with a delivery that has arrived from the queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeliveryAction {
    /// Pass the delivery on to the consumer.
    Deliver,
    /// Answer this channel's basic.get with the delivery. The second value is the number of
    /// messages that are still ready.
    AnswerGet(ChannelId, u64),
    /// Ignore the delivery: it is a duplicate, or an earlier one is missing and was requested
    /// again.
    Drop,
    /// Requeue the message, because its consumer has ended.
    Requeue,
}

/// A complete, encoded batch of commands, which is kept for retransmission.
#[derive(Debug)]
struct SealedBatch {
    /// The sequence number of the batch's first command.
    first_seq: u64,
    /// The sequence number of the batch's last command.
    last_seq: u64,
    sealed_at_ms: u64,
    /// How often the batch was sent.
    send_count: u64,
    bytes: Bytes,
}

/// Settlements with the same outcome that are not written to a batch yet.
#[derive(Debug)]
struct UnwrittenSettlements {
    outcome: Outcome,
    /// The queue's numbers of the settled messages.
    message_seqs: Vec<MessageNumber>,
}

/// Consecutive publishes of one channel that wait for their confirms.
#[derive(Clone, Copy, Debug)]
struct UnconfirmedPublishes {
    /// The sequence number of the first publish.
    first_seq: u64,
    /// The confirm number of the first publish.
    first_confirm_number: u64,
    /// The number of publishes.
    len: u32,
    channel: ChannelId,
    /// When the publishes were made.
    published_at_ms: u64,
}

impl UnconfirmedPublishes {
    /// The confirm numbers of the publishes.
    fn confirm_numbers(&self) -> NumberRange {
        NumberRange {
            first: self.first_confirm_number,
            len: self.len,
        }
    }

    /// Whether `next` directly follows these publishes, on the same channel and at the same time,
    /// so that both can be stored as one range.
    #[inline]
    fn is_continued_by(&self, next: &Self) -> bool {
        let len = u64::from(self.len);
        self.channel == next.channel
            && self.first_seq + len == next.first_seq
            && self.first_confirm_number + len == next.first_confirm_number
            && self.published_at_ms == next.published_at_ms
            && self.len < u32::MAX
    }

    /// The notice that these publishes are refused, because the queue `group` is unavailable.
    fn unavailable_notice(&self, group: GroupId) -> QueueNotice {
        QueueNotice::Refused(
            self.channel,
            self.confirm_numbers(),
            NackCause::Unavailable(group),
        )
    }
}

/// A request that waits for the queue's reply.
#[derive(Clone, Copy, Debug)]
struct PendingRequest {
    /// The sequence number of the request's command. A request that bypasses the log (a *read*) has
    /// its own number here instead.
    seq: u64,
    kind: RequestKind,
    channel: ChannelId,
    /// When the request was made.
    requested_at_ms: u64,
    /// The command, if the request is a basic.get.
    get_command: Option<queue::Get>,
}

/// The session's state of one consumer of the queue.
#[derive(Debug)]
struct Consumer {
    /// The number of the delivery that is expected next. Deliveries are numbered from 1.
    next_delivery_id: u64,
    /// How many deliveries never arrived because the queue has lost their messages. The queue's
    /// delivery numbers include them, and the client's do not.
    lost_delivery_count: u64,
    /// The reply with which the queue has confirmed the consumer's start; `None` until it arrives.
    attach_reply: Option<AttachReply>,
    /// The prefetch limit; 0: none.
    prefetch: u32,
    /// Whether each delivery to the consumer is a chunk of several stream messages, as in the
    /// stream protocol.
    receives_chunks: bool,
    /// The position and credit of a stream consumer, once it has started.
    stream_reader: Option<StreamReader>,
    credit: Credit,
    /// Whether the session has asked the queue to cancel the consumer and to requeue its messages.
    is_requeuing: bool,
}

impl Consumer {
    /// The state of a consumer whose `attach` request the queue has not answered yet.
    fn new(attach: &queue::Attach) -> Self {
        Self {
            next_delivery_id: 1,
            lost_delivery_count: 0,
            attach_reply: None,
            prefetch: attach.prefetch,
            receives_chunks: attach.chunk_bytes > 0,
            stream_reader: None,
            credit: Credit::new(attach),
            is_requeuing: false,
        }
    }
}

/// A consumer that has ended. Deliveries that still arrive for it must be requeued.
#[derive(Clone, Copy, Debug)]
struct EndedConsumer {
    id: u32,
    /// The number of the delivery that is expected next. Those with lower numbers were passed on or
    /// requeued already.
    next_delivery_id: u64,
}

/// Identifies one leader of the queue, as (recovery epoch, term). Of two values, the greater
/// belongs to the later leader.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct LeaderTerm {
    recovery_epoch: u64,
    term: u64,
}

impl LeaderTerm {
    /// The recovery epoch and the term of the leader that sent `events`.
    #[inline]
    fn from_events(events: &Events) -> Self {
        Self {
            recovery_epoch: events.recovery_epoch,
            term: events.term,
        }
    }
}

/// The reply that has confirmed a consumer's start.
#[derive(Clone, Copy, Debug)]
struct AttachReply {
    /// The leader that sent the reply.
    leader: LeaderTerm,
    /// The sequence number of the request that it answers.
    request_seq: u64,
}

/// What a [`queue::Resync`] message is sent for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ResyncPurpose {
    /// Deliveries may be missing, and the leader must repeat them.
    RepeatDeliveries,
    /// The message only gives credit to consumers of a stream.
    GrantCredit,
}

/// The latest request to repeat deliveries, or the latest credit for stream consumers, while the
/// leader has not answered it.
#[derive(Clone, Copy, Debug)]
struct PendingResync {
    /// The number of the request.
    number: u64,
    /// When the oldest unanswered request was sent.
    waiting_since_ms: u64,
    purpose: ResyncPurpose,
}

/// The part of a session that talks to one queue: batches commands, resends them, and deduplicates
/// deliveries.
#[derive(Debug, Default)]
pub struct QueueClient {
    session: SessionId,
    group: GroupId,

    /// The sequence number that the next command gets.
    next_seq: u64,
    /// The sequence number of the last command that the queue has reported as applied. Always below
    /// `next_seq`.
    last_applied_seq: u64,
    /// The batch to which commands are being added.
    current_batch: Option<BatchWriter>,
    /// The latest settlements, which are collected in order to become one command.
    unwritten_settlements: Option<UnwrittenSettlements>,
    /// The completed batches that the queue has not applied or not fully answered, in their order.
    unapplied_batches: VecDeque<SealedBatch>,
    /// The total size of `unapplied_batches`.
    unapplied_bytes: usize,
    /// How many batches at the front of `unapplied_batches` were sent.
    in_flight_batch_count: usize,
    /// The total size of the sent batches.
    in_flight_bytes: usize,
    /// The most bytes that the queue lets this session have in flight: the limit for
    /// `in_flight_bytes`.
    credit_bytes: usize,
    /// Whether a classic queue may deliver the messages of the next batches before they are
    /// committed.
    pub allows_speculation: bool,
    /// The latest term in which the queue has sent events.
    term: u64,

    /// The publishes that wait for a confirm, oldest first.
    unconfirmed_publishes: VecDeque<UnconfirmedPublishes>,
    /// Whether refusals of publishes have arrived that the session has not acknowledged to the
    /// queue yet.
    has_unacknowledged_refusals: bool,
    /// The requests that wait for a reply, in the order of their sequence numbers.
    pending_requests: VecDeque<PendingRequest>,
    /// The requests for counts and the basic.gets that the leader answers without its log.
    reads: ReadRequests,

    consumers: FxHashMap<u32, Consumer>,
    /// The consumers that have ended most recently, oldest first.
    ended_consumers: VecDeque<EndedConsumer>,
    /// The consumers whose latest credit update is not written to a batch yet.
    unwritten_grants: BTreeSet<u32>,
    /// The consumers whose latest share of the channel's prefetch limit the queue has not
    /// acknowledged yet, each with the time at which it was set.
    unanswered_allowances: BTreeMap<u32, u64>,
    /// The consumers for which the queue has answered a credit update or said whether they are
    /// active, and for which no `QueueNotice` has reported that yet.
    unreported_credits: BTreeSet<u32>,

    /// Whether the session has sent this queue a `Call` command, so that the queue may keep a
    /// client id or subscriptions for it. Then even an idle session sends resync requests, to find
    /// out whether the queue has ended it because its node was reported as down.
    has_sent_call: bool,
    /// Whether the leader must be asked to repeat missed deliveries (a *resync*).
    needs_resync: bool,
    /// Whether deliveries are missing that the session has not requested again yet: it has skipped
    /// them because the client did not read, or the leader has left them out of its answer to a
    /// resync.
    has_skipped_deliveries: bool,
    /// The latest request to repeat deliveries, or the latest stream credit, that the leader has
    /// not answered.
    pending_resync: Option<PendingResync>,
    /// The number of resync requests and stream credit requests so far.
    resync_count: u64,
    /// Whether the queue is known to be a stream. Then settlements only give credit.
    is_stream: bool,
    /// How many stream messages this node's replica has delivered since the last resync request.
    /// The next request reports them as [`queue::Resync::delivered_locally`].
    unreported_local_deliveries: u64,
    /// Whether the leader has changed since the stream consumers last chose their replicas.
    has_leader_changed: bool,

    /// The receipts for the uncommitted deliveries that were accepted since the last command. They
    /// are sent ahead of the next command.
    unwritten_receipts: Vec<queue::EarlyReceipt>,
    /// The latest new leader that has asked the session for its uncommitted deliveries. Uncommitted
    /// deliveries from earlier leaders are refused.
    latest_handover_leader: LeaderTerm,
    /// The recovery epoch and term of the last handover that the session has answered, so that it
    /// answers each only once.
    answered_handover: LeaderTerm,

    /// When the queue last reported progress or, if later, when the client began to wait for it
    /// after having no unapplied batches.
    last_progress_at_ms: u64,
    /// When the last new delivery arrived.
    last_delivery_at_ms: u64,
    /// Whether a new delivery has arrived since the last batch was sent.
    has_new_delivery: bool,
    /// When the client last began to send its unapplied batches again.
    last_rewind_at_ms: u64,
    /// When the leader was last asked to repeat deliveries; 0 if it never was.
    last_resync_at_ms: u64,
    /// The exponent of the back-off: how often batches or resync requests were repeated since the
    /// queue last answered or got a new leader.
    backoff_exponent: u8,
    /// Since when the queue has reported fewer applied commands than it did before, which may mean
    /// that it has lost the session's state; `None` if it has not.
    applied_regressed_since_ms: Option<u64>,
}

impl QueueClient {
    /// Creates the client for a queue that the session has not used before.
    pub fn new(session: SessionId, group: GroupId) -> Self {
        Self {
            session,
            group,
            next_seq: 1,
            credit_bytes: IN_FLIGHT_BYTES_MAX,
            ..Self::default()
        }
    }

    /// Frees the unused capacity of the lists of batches, publishes and requests.
    pub fn shrink_buffers(&mut self) {
        self.unapplied_batches.shrink_to_fit();
        self.unconfirmed_publishes.shrink_to_fit();
        self.pending_requests.shrink_to_fit();
    }

    /// The id of the queue's Raft group.
    #[inline]
    pub fn group(&self) -> GroupId {
        self.group
    }

    /// The size of the commands that the queue has not applied, as far as this session knows.
    #[inline]
    pub fn unapplied_bytes(&self) -> usize {
        self.unapplied_bytes + self.current_batch.as_ref().map_or(0, BatchWriter::len)
    }

    /// The number of commands that the queue has not applied, as far as this session knows.
    #[inline]
    pub fn unapplied_command_count(&self) -> u64 {
        (self.next_seq - 1) - self.last_applied_seq
    }

    /// The sequence number of the last command that the queue has applied.
    pub fn last_applied_seq(&self) -> u64 {
        self.last_applied_seq
    }

    /// Whether the queue has applied all commands; replies may still be missing.
    #[inline]
    pub fn are_all_commands_applied(&self) -> bool {
        self.unwritten_settlements.is_none() && self.last_applied_seq + 1 == self.next_seq
    }

    /// The time at which the oldest publish that `events` confirm was made. Returns `None` if they
    /// confirm none.
    pub fn oldest_confirmed_published_at_ms(&self, events: &Events) -> Option<u64> {
        let oldest = self.unconfirmed_publishes.front()?;
        (oldest.first_seq <= events.last_applied_seq).then_some(oldest.published_at_ms)
    }

    /// Adds a publish to the current batch. If the publisher wants a confirm, `confirm` is its
    /// channel and the confirm number.
    pub fn publish(
        &mut self,
        message: &Publish<'_>,
        confirm: Option<(ChannelId, u64)>,
        now_ms: u64,
    ) {
        self.publish_with_broadcast(message, None, confirm, now_ms);
    }

    /// Adds a publish to the current batch. If the message goes to several queues as a
    /// [broadcast](BatchWriter::push_broadcast), `broadcast` is the number by which a node
    /// recognizes its copies. If the publisher wants a confirm, `confirm` is its channel and the
    /// confirm number.
    pub fn publish_with_broadcast(
        &mut self,
        message: &Publish<'_>,
        broadcast: Option<u64>,
        confirm: Option<(ChannelId, u64)>,
        now_ms: u64,
    ) {
        // A client may settle a message and then publish another one with the same deduplication
        // key. The queue must apply the settlement first, or it would drop the new message as a
        // duplicate.
        if self.unwritten_settlements.is_some() && may_have_deduplication_key(message.properties) {
            self.write_settlements(now_ms);
        }

        let seq = self.push_command(now_ms, message.payload_len(), |batch| match broadcast {
            Some(number) => batch.push_broadcast(number, message),
            None => batch.publish(message),
        });
        self.track_unconfirmed_publish(seq, confirm, now_ms);
    }

    /// Adds a command that the queue confirms or refuses, as it does a publish. `size_hint` is its
    /// approximate encoded size, and `confirm` the channel and the confirm number to report it
    /// with.
    pub fn push_confirmable(
        &mut self,
        command: &Command<'_>,
        size_hint: usize,
        confirm: Option<(ChannelId, u64)>,
        now_ms: u64,
    ) {
        let seq = self.push_command(now_ms, size_hint, |batch| batch.push(command));
        self.track_unconfirmed_publish(seq, confirm, now_ms);
    }

    /// Records that the command `seq` must be confirmed, if `confirm` names a channel and a confirm
    /// number.
    #[inline]
    fn track_unconfirmed_publish(
        &mut self,
        first_seq: u64,
        confirm: Option<(ChannelId, u64)>,
        now_ms: u64,
    ) {
        let Some((channel, first_confirm_number)) = confirm else {
            return;
        };
        let publish = UnconfirmedPublishes {
            first_seq,
            first_confirm_number,
            len: 1,
            channel,
            published_at_ms: now_ms,
        };
        match self.unconfirmed_publishes.back_mut() {
            Some(run) if run.is_continued_by(&publish) => run.len += 1,
            _ => self.unconfirmed_publishes.push_back(publish),
        }
    }

    /// Settles a message that was delivered to `consumer`, or to a basic.get if that is 0.
    /// Consecutive settlements with the same outcome are combined into one command.
    ///
    /// Returns whether the queue will be told. A stream is not: there, a settlement only gives the
    /// consumer credit.
    pub fn settle(
        &mut self,
        outcome: Outcome,
        message: MessageNumber,
        consumer: u32,
        now_ms: u64,
    ) -> bool {
        if self.is_stream {
            self.record_stream_settlement(consumer);
            return false;
        }

        match &mut self.unwritten_settlements {
            Some(settlements) if settlements.outcome == outcome => {
                settlements.message_seqs.push(message);
            }
            _ => {
                self.write_settlements(now_ms);
                self.unwritten_settlements = Some(UnwrittenSettlements {
                    outcome,
                    message_seqs: vec![message],
                });
            }
        }
        true
    }

    /// Adds a command for the AMQP 1.0 outcome `modified`, which settles messages and may annotate
    /// or delay them. The queue applies it after all earlier settlements.
    pub fn settle_as_modified(&mut self, modify: queue::Modify, now_ms: u64) {
        self.write_settlements(now_ms);
        let size = prost::Message::encoded_len(&modify);
        self.reads.last_settlement_seq =
            self.push_command(now_ms, size, |batch| batch.push(&Command::Modify(modify)));
    }

    /// Requests a confirm, as for a publish, once the queue has applied all settlements so far.
    /// `confirm` is the channel and the confirm number to report it with.
    pub fn request_settlement_confirm(&mut self, confirm: (ChannelId, u64), now_ms: u64) {
        self.write_settlements(now_ms);
        let (channel, first_confirm_number) = confirm;
        self.unconfirmed_publishes.push_back(UnconfirmedPublishes {
            first_seq: self.next_seq - 1,
            first_confirm_number,
            len: 1,
            channel,
            published_at_ms: now_ms,
        });
    }

    /// Makes the leader commit the settlements so far without delay. A leader defers
    /// acknowledgements that no other command follows, so this adds a no-op after them.
    pub fn expedite_settlements(&mut self, now_ms: u64) {
        self.write_settlements(now_ms);
        let ends_with_settlement = self.reads.last_settlement_seq + 1 == self.next_seq;
        if ends_with_settlement && self.reads.last_settlement_seq > self.last_applied_seq {
            self.push_command(now_ms, 0, |batch| batch.push(&NO_OP));
        }
    }

    /// Adds a command that the queue replies to. The reply is reported as a [`QueueNotice`] for
    /// `channel` and `kind`. The queue applies earlier settlements before the command.
    pub fn push_request(
        &mut self,
        channel: ChannelId,
        kind: RequestKind,
        command: &Command<'_>,
        now_ms: u64,
    ) {
        self.write_settlements(now_ms);

        let mut get_command = None;
        if let Command::Attach(attach) = command {
            self.consumers
                .insert(attach.consumer, Consumer::new(attach));
        } else if let Command::Cancel(cancel) = command {
            if cancel.requeue
                && let Some(consumer) = self.consumers.get_mut(&cancel.consumer)
            {
                consumer.is_requeuing = true;
            }
        } else if let Command::Get(command) = command {
            get_command = Some(*command);
        }
        if matches!(kind, RequestKind::Call(_)) {
            self.has_sent_call = true;
        }

        let seq = self.push_command(now_ms, 0, |batch| batch.push(command));
        self.pending_requests.push_back(PendingRequest {
            seq,
            kind,
            channel,
            requested_at_ms: now_ms,
            get_command,
        });
    }

    /// Tells the queue how many deliveries to a consumer were written to the client's socket.
    #[inline]
    pub fn report_socket_writes(&mut self, consumer: u32, written: u64, now_ms: u64) {
        let Some(state) = self.consumers.get(&consumer) else {
            return;
        };
        let report = queue::Written {
            consumer,
            written: written + state.lost_delivery_count,
        };
        self.push_command(now_ms, 0, |batch| batch.push(&Command::Written(report)));
    }

    /// Completes the current batch so that it can be sent, after adding the pending settlements and
    /// credit updates to it.
    pub fn seal_pending_commands(&mut self, now_ms: u64) {
        self.write_settlements(now_ms);
        self.write_grants(now_ms);
        self.seal_current_batch(now_ms);
    }

    /// Encodes the current batch, if there is one, and queues it for sending.
    fn seal_current_batch(&mut self, now_ms: u64) {
        // The acknowledgement of refusals is not worth a batch of its own.
        if self.has_unacknowledged_refusals && self.current_batch.is_some() {
            self.has_unacknowledged_refusals = false;
            let received = Command::RepliesReceived(queue::RepliesReceived {
                upto: self.last_applied_seq,
            });
            self.push_command(now_ms, 0, |batch| batch.push(&received));
        }

        let Some(mut batch) = self.current_batch.take() else {
            return;
        };
        if self.allows_speculation {
            batch.allow_speculation(self.term);
        }
        // The response timeout only starts when the queue has something to answer.
        if self.unapplied_batches.is_empty() {
            self.last_progress_at_ms = now_ms;
        }

        let last_seq = batch.next_seq() - 1;
        let first_seq = last_seq + 1 - u64::from(batch.command_count());
        if let Some(previous) = self.unapplied_batches.back() {
            assert_eq!(previous.last_seq + 1, first_seq, "batches have no gaps");
        }
        assert_eq!(
            last_seq + 1,
            self.next_seq,
            "the current batch ends with the latest command"
        );

        let bytes = batch.finish();
        self.unapplied_bytes += bytes.len();
        self.unapplied_batches.push_back(SealedBatch {
            first_seq,
            last_seq,
            sealed_at_ms: now_ms,
            send_count: 0,
            bytes,
        });
    }

    /// Whether a completed batch of commands waits to be sent to the queue.
    #[inline]
    pub fn has_unsent_batch(&self) -> bool {
        self.in_flight_batch_count < self.unapplied_batches.len()
    }

    /// Returns the next batch to send to the leader, if the limits for unanswered batches allow it.
    /// The batch then counts as sent. Small batches that are sent again are concatenated: one by
    /// one, they could overflow the same mailbox each time.
    #[inline]
    pub fn take_bytes_to_send(&mut self) -> Option<Bytes> {
        let first = self.take_sendable_batch()?;

        let mut following = Vec::new();
        while let Some(next) = self.unapplied_batches.get(self.in_flight_batch_count) {
            let is_retransmission = next.send_count > 0;
            let joined_len = first.len() + following.len() + next.bytes.len();
            if !is_retransmission || joined_len > BATCH_BYTES_MAX {
                break;
            }
            let Some(bytes) = self.take_sendable_batch() else {
                break;
            };
            following.extend_from_slice(&bytes);
        }

        if following.is_empty() {
            Some(first)
        } else {
            Some([&first[..], &following].concat().into())
        }
    }

    /// Counts the first unsent batch as sent, and returns its bytes. Returns `None` if there is no
    /// such batch, or it would exceed a limit on what is in flight.
    #[inline]
    fn take_sendable_batch(&mut self) -> Option<Bytes> {
        let oldest_seq = self.unapplied_batches.front()?.first_seq;
        let batch = self.unapplied_batches.get_mut(self.in_flight_batch_count)?;

        let batches_max = if self.has_new_delivery {
            BATCHES_WHILE_RECEIVING_MAX
        } else {
            IN_FLIGHT_BATCHES_MAX
        };
        let too_many_batches = self.in_flight_batch_count >= batches_max;
        let too_many_bytes = self.in_flight_bytes + batch.bytes.len() > self.credit_bytes;
        // The queue drops its record of a refusal once the session is `REFUSAL_WINDOW_COMMANDS`
        // commands beyond it, so the session must not get that far ahead.
        let too_many_commands = batch.last_seq - oldest_seq >= REFUSAL_WINDOW_COMMANDS;
        // One batch may always be in flight, however large it is.
        if self.in_flight_batch_count > 0
            && (too_many_batches || too_many_bytes || too_many_commands)
        {
            return None;
        }

        if batch.send_count > 0 {
            Speculation::set_resent(&mut batch.bytes, true);
        }
        self.has_new_delivery = false;
        batch.send_count += 1;
        self.in_flight_batch_count += 1;
        self.in_flight_bytes += batch.bytes.len();
        Some(batch.bytes.clone())
    }

    /// Counts the `len` bytes that [`QueueClient::take_bytes_to_send`] has just returned as unsent
    /// again. Must be called if they could not be sent.
    pub fn undo_send(&mut self, mut len: usize) {
        assert!(
            len <= self.in_flight_bytes,
            "only bytes that count as sent can be taken back"
        );
        self.in_flight_bytes -= len;

        // The bytes may be several concatenated batches.
        while len > 0 {
            self.in_flight_batch_count -= 1;
            let batch = &mut self.unapplied_batches[self.in_flight_batch_count];
            batch.send_count -= 1;
            len -= batch.bytes.len();
        }
    }

    /// Marks all unapplied batches to be sent again, and schedules a request for missed deliveries.
    /// Must be called when the queue has a new leader, or messages between the two nodes may have
    /// been lost.
    pub fn schedule_resend_and_resync(&mut self, now_ms: u64) {
        self.backoff_exponent = 0;
        self.retry_sent_reads_as_commands(now_ms);
        self.mark_all_unsent(now_ms);
        self.needs_resync = self.is_resync_useful();
    }

    /// Counts all unapplied batches as unsent, so that they are sent again.
    fn mark_all_unsent(&mut self, now_ms: u64) {
        self.in_flight_batch_count = 0;
        self.in_flight_bytes = 0;
        self.last_rewind_at_ms = now_ms;
    }

    /// Whether [`QueueClient::tick`] must be called regularly.
    #[inline]
    pub fn needs_tick(&self) -> bool {
        self.needs_resync
            || self.pending_resync.is_some()
            || !self.unapplied_batches.is_empty()
            || self.has_pending_requests()
            || self.awaits_local_replica()
    }

    /// Reports publishes and requests that were not answered within `timeout_ms`. If the queue has
    /// made no progress on the unapplied batches for too long, they are sent again.
    ///
    /// The queue can still apply a publish that was reported as refused here. Its confirm number is
    /// not reported again.
    pub fn tick(&mut self, now_ms: u64, timeout_ms: u64, out: &mut Vec<QueueNotice>) {
        self.time_out_publishes(now_ms, timeout_ms, out);
        self.time_out_reads(now_ms);
        self.time_out_requests(now_ms, timeout_ms, out);
        self.time_out_allowances(now_ms, timeout_ms, out);
        self.time_out_local_reads(now_ms);
        self.drop_completed_batches();
        self.retransmit_if_stalled(now_ms);
    }

    /// Reports the publishes that have waited `timeout_ms` for their confirm as refused.
    fn time_out_publishes(&mut self, now_ms: u64, timeout_ms: u64, out: &mut Vec<QueueNotice>) {
        while let Some(run) = self.unconfirmed_publishes.front()
            && now_ms.saturating_sub(run.published_at_ms) >= timeout_ms
        {
            out.push(run.unavailable_notice(self.group));
            self.unconfirmed_publishes.pop_front();
        }
    }

    /// Reports and removes the requests that have waited `timeout_ms` for their reply.
    fn time_out_requests(&mut self, now_ms: u64, timeout_ms: u64, out: &mut Vec<QueueNotice>) {
        let is_late =
            |request: &PendingRequest| now_ms.saturating_sub(request.requested_at_ms) >= timeout_ms;
        for request in &self.pending_requests {
            if is_late(request) {
                out.push(QueueNotice::RequestTimedOut(request.channel, request.kind));
            }
        }
        self.pending_requests.retain(|request| !is_late(request));
    }

    /// Sends the unapplied batches again if the queue has made no progress on them for too long.
    fn retransmit_if_stalled(&mut self, now_ms: u64) {
        let Some(oldest) = self.unapplied_batches.front() else {
            return;
        };
        let waiting_since_ms = self.last_progress_at_ms.max(self.last_rewind_at_ms);
        if now_ms
            < waiting_since_ms.max(oldest.sealed_at_ms) + self.response_timeout_with_backoff_ms()
        {
            return;
        }

        // The back-off grows only if something was sent, and must survive
        // `schedule_resend_and_resync`, which resets it.
        let repeats = if self.in_flight_batch_count > 0 {
            self.backoff_exponent.saturating_add(1)
        } else {
            self.backoff_exponent
        };
        if self.is_answer_overdue(waiting_since_ms, now_ms) {
            self.schedule_resend_and_resync(now_ms);
        } else {
            // Deliveries still arrive, so there is no need to ask for missed ones. But a batch may
            // be lost all the same.
            self.mark_all_unsent(now_ms);
        }
        self.backoff_exponent = repeats;
    }

    /// How long to wait for the queue before repeating something, with exponential back-off.
    fn response_timeout_with_backoff_ms(&self) -> u64 {
        RESPONSE_BACKOFF_MS.nth_delay(self.backoff_exponent.into())
    }

    /// Gives up all publishes that the queue has not applied: frees their memory, and reports the
    /// unconfirmed ones as refused. The queue can still apply those that it has received. Only for
    /// a `QueueClient` that sends nothing but publishes.
    pub fn discard_unapplied_publishes(&mut self, now_ms: u64, out: &mut Vec<QueueNotice>) {
        self.seal_pending_commands(now_ms);
        for run in self.unconfirmed_publishes.drain(..) {
            out.push(run.unavailable_notice(self.group));
        }

        // Sequence numbers allow no gaps, so each command is replaced by one that has no effect.
        for batch in &mut self.unapplied_batches {
            let mut writer = BatchWriter::new(self.session, batch.first_seq);
            for _ in batch.first_seq..=batch.last_seq {
                writer.push(&NO_OP);
            }
            batch.bytes = writer.finish();
        }
        self.unapplied_bytes = self
            .unapplied_batches
            .iter()
            .map(|batch| batch.bytes.len())
            .sum();
        self.schedule_resend_and_resync(now_ms);
    }

    /// Whether an answer that the client has awaited since `since_ms` is overdue. New deliveries
    /// extend the time by up to [`TIMEOUT_EXTENSION_MAX_MS`], because the answer can be queued
    /// behind them.
    fn is_answer_overdue(&self, since_ms: u64, now_ms: u64) -> bool {
        let last_sign_of_life_ms = self
            .last_delivery_at_ms
            .clamp(since_ms, since_ms + TIMEOUT_EXTENSION_MAX_MS);
        now_ms >= last_sign_of_life_ms + self.response_timeout_with_backoff_ms()
    }

    /// Reports all pending publishes and requests as failed. Must be called when the queue was
    /// deleted, or has crashed before the session sent anything to it.
    pub fn fail_all_pending(self, has_crashed: bool, out: &mut Vec<QueueNotice>) {
        for run in self.unconfirmed_publishes {
            if has_crashed {
                out.push(run.unavailable_notice(self.group));
            } else {
                out.push(QueueNotice::LostWithQueue(
                    run.channel,
                    run.confirm_numbers(),
                ));
            }
        }

        for request in self.pending_requests.into_iter().chain(self.reads.pending) {
            if has_crashed {
                out.push(QueueNotice::QueueCrashed(request.channel, request.kind));
            } else {
                out.push(QueueNotice::QueueDeleted(request.channel, request.kind));
            }
        }
    }

    /// Whether a request waits for its reply.
    pub fn has_pending_requests(&self) -> bool {
        !self.pending_requests.is_empty()
            || !self.reads.pending.is_empty()
            || !self.unanswered_allowances.is_empty()
    }

    /// Whether the session waits for the queue, or has consumers there.
    #[inline]
    pub fn is_in_use(&self) -> bool {
        !self.are_all_commands_applied()
            || self.has_pending_requests()
            || !self.consumers.is_empty()
    }

    /// Adds a command of about `size_hint` bytes to the current batch, and returns its sequence
    /// number. The closure `push` writes the command. Starts a new batch if the current one is
    /// full.
    fn push_command(
        &mut self,
        now_ms: u64,
        size_hint: usize,
        push: impl FnOnce(&mut BatchWriter),
    ) -> u64 {
        // The queue must see the receipt for a delivery before any command about that delivery.
        self.write_receipts(now_ms);

        if let Some(batch) = &self.current_batch {
            let is_full = batch.len() + size_hint > BATCH_BYTES_MAX
                || batch.command_count() >= BATCH_COMMANDS_MAX;
            if is_full && !batch.is_empty() {
                self.seal_current_batch(now_ms);
            }
        }
        let batch = self.current_batch.get_or_insert_with(|| {
            // Under load, a batch is about as long as the one before it, and growing it would copy
            // it several times.
            let previous_len = self
                .unapplied_batches
                .back()
                .map_or(0, |previous| previous.bytes.len());
            let capacity = (previous_len * 3 / 2).min(BATCH_BYTES_MAX);
            BatchWriter::with_capacity(self.session, self.next_seq, capacity)
        });

        let seq = self.next_seq;
        push(batch);
        self.next_seq = batch.next_seq();
        seq
    }

    /// Adds the collected settlements to the current batch, as one command.
    fn write_settlements(&mut self, now_ms: u64) {
        let Some(UnwrittenSettlements {
            outcome,
            mut message_seqs,
        }) = self.unwritten_settlements.take()
        else {
            return;
        };
        if !message_seqs.is_sorted() {
            message_seqs.sort_unstable();
        }
        let mut ranges = Vec::new();
        for message in message_seqs {
            NumberRange::append_number(&mut ranges, message.get());
        }

        let size = ranges.len() * SETTLED_RANGE_BYTES;
        self.reads.last_settlement_seq =
            self.push_command(now_ms, size, |batch| batch.settle(outcome, &ranges));
    }

    /// Removes batches that are applied and contain no unanswered request.
    fn drop_completed_batches(&mut self) {
        let oldest_request_seq = self.pending_requests.front().map(|request| request.seq);
        while let Some(batch) = self.unapplied_batches.front() {
            let is_applied = batch.last_seq <= self.last_applied_seq;
            let awaits_reply = oldest_request_seq.is_some_and(|seq| seq <= batch.last_seq);
            if !is_applied || awaits_reply {
                break;
            }

            self.unapplied_bytes -= batch.bytes.len();
            // After a rewind, an applied batch may count as unsent.
            if self.in_flight_batch_count > 0 {
                self.in_flight_batch_count -= 1;
                self.in_flight_bytes -= batch.bytes.len();
            }
            self.unapplied_batches.pop_front();
        }

        assert!(
            self.last_applied_seq < self.next_seq,
            "a queue applies only what the session has sent"
        );
        assert!(
            self.in_flight_batch_count <= self.unapplied_batches.len()
                && self.in_flight_bytes <= self.unapplied_bytes,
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

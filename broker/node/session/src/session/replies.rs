//! Direct replies: finds the requester that a message answers and sends the message there. See
//! [`warren_directory::direct_reply`].
//!
//! A *requester* is a client that waits for direct replies (RabbitMQ's direct reply-to). The
//! *replier* is the client that publishes the reply. A requester's *reply-to name* is the routing
//! key that addresses it, and a *token* is that name decoded. A *turn* is one pass in which a
//! session handles what is waiting for it, such as the bytes of one socket read.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::BytesMut;
use warren_directory::direct_reply::{
    ByteCountGuard, REPLY_TO_QUEUE, Registration, Reply, Token, is_reply_name,
};
use warren_machines::client::ChannelId;
use warren_model::name::QueueName;
use warren_model::types::PropertySummary;
use warren_proto::record::Publish;

use super::limits::{REPLY_BYTES_IN_TRANSIT_MAX, REPLY_POLL_INTERVAL_MS, REPLY_STALL_TIMEOUT_MS};
use super::{
    Answer, Effect, PendingOperation, Progress, Reason, Refusal, Session, StepResult,
    precondition_failed,
};

/// Copying this many bytes of a reply counts as one step of [`Session::turn_work_steps`].
const BYTES_PER_WORK_STEP: usize = 64;
/// The maximum wait for another node to say whether a requester still exists. After that, the
/// requester counts as gone.
const REQUESTER_LOOKUP_TIMEOUT_MS: u64 = 5_000;

/// Counts the bytes of the direct replies that a connection has published and that are still in
/// transit, to pause the connection when there are too many.
#[derive(Debug, Default)]
pub(crate) struct RepliesInTransit {
    bytes: Arc<AtomicUsize>,
    paused_since_ms: Option<u64>,
}

impl RepliesInTransit {
    /// Decides whether to stop reading the client that sends the replies. Must be called at the end
    /// of each turn. The replies in `effects` do not count, because they could not be sent yet.
    pub(super) fn update(&mut self, effects: &[Effect], now_ms: u64) {
        let mut unsent = 0;
        for effect in effects {
            if let Effect::SendDirectReply(reply) = effect {
                unsent += reply.in_transit.as_ref().map_or(0, ByteCountGuard::bytes);
            }
        }
        if self.bytes.load(Ordering::Relaxed) <= REPLY_BYTES_IN_TRANSIT_MAX + unsent {
            self.paused_since_ms = None;
            return;
        }

        let paused_since_ms = *self.paused_since_ms.get_or_insert(now_ms);
        if now_ms >= paused_since_ms + REPLY_STALL_TIMEOUT_MS {
            // A new counter leaves out the stalled replies, whose guards keep the old one.
            *self = Self::default();
        }
    }

    /// Whether the socket of the client that sends the replies must not be read.
    pub(crate) fn is_paused(&self) -> bool {
        self.paused_since_ms.is_some()
    }

    /// When a paused session has to check its replies in transit again; `None` if it is not paused.
    pub(crate) fn next_update_at_ms(&self, now_ms: u64) -> Option<u64> {
        self.is_paused().then_some(now_ms + REPLY_POLL_INTERVAL_MS)
    }
}

/// Whether a client that has asked for direct replies still consumes them, as far as this node
/// knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RequesterLocation {
    /// The requester is connected to this node.
    ThisNode,
    /// The requester no longer consumes replies.
    Gone,
    /// The requester was connected to another node that seems to be alive. Only that node knows
    /// whether it still is.
    OtherNode,
}

/// Whether a message asks for a direct reply.
#[inline]
pub fn wants_direct_reply(summary: &PropertySummary) -> bool {
    let reply_to = summary.reply_to.as_ref();
    reply_to.is_some_and(|reply_to| reply_to.as_bytes() == REPLY_TO_QUEUE.as_bytes())
}

/// The refusal for a message that asks for a direct reply on a channel that does not consume direct
/// replies.
pub fn missing_reply_consumer_refusal() -> Refusal {
    Refusal::new(
        Reason::PreconditionFailed,
        "fast reply consumer does not exist",
    )
}

/// Whether a message is a direct reply, which goes to a requester and not to queues.
pub(super) fn is_direct_reply(exchange: &str, routing_key: &str) -> bool {
    exchange.is_empty() && is_reply_name(routing_key)
}

/// Parses the routing keys that address clients waiting for direct replies. Empty unless the
/// exchange is the default exchange. The keys must be distinct.
pub(super) fn parse_requester_tokens(exchange: &str, routing_keys: &[&str]) -> Vec<Token> {
    if !exchange.is_empty() {
        return Vec::new();
    }
    routing_keys
        .iter()
        .copied()
        .filter_map(Token::parse)
        .collect()
}

impl Session {
    /// Lets a channel get direct replies, until the result is dropped. Needs no permission: the
    /// client only reads what is sent to itself.
    pub fn consume_direct_replies(&mut self, channel: ChannelId) -> Registration {
        let token = Token {
            session: self.id,
            channel: channel.number,
            secret: self.random_bytes(),
        };
        self.direct_reply_registry
            .register(token, self.vhost.clone(), channel)
    }

    /// Answers a passive declaration of [`REPLY_TO_QUEUE`] or of a direct reply-to name. Such a
    /// name counts as a queue while the client that it addresses still consumes replies.
    pub(super) fn inspect_reply_queue(
        &mut self,
        channel: ChannelId,
        name: QueueName,
    ) -> StepResult {
        let Some(token) = Token::parse(&name) else {
            return self.answer_reply_queue_inspection(&name, &*name == REPLY_TO_QUEUE);
        };
        match self.find_requester(&token) {
            RequesterLocation::ThisNode => self.answer_reply_queue_inspection(&name, true),
            RequesterLocation::Gone => self.answer_reply_queue_inspection(&name, false),
            RequesterLocation::OtherNode => {
                let deadline_ms = self.now_ms + REQUESTER_LOOKUP_TIMEOUT_MS;
                self.requester_lookup_deadline_ms.get_or_insert(deadline_ms);
                self.effects
                    .push(Effect::FindRemoteRequester(channel, token));
                PendingOperation::FindRequester { name, deadline_ms }.into_pending()
            }
        }
    }

    /// Answers the passive declaration of a direct reply-to name. If the client that it addresses
    /// `exists`, the name looks like an empty queue with one consumer, and otherwise like a missing
    /// queue.
    fn answer_reply_queue_inspection(&self, name: &QueueName, exists: bool) -> StepResult {
        if !exists {
            return Err(self.queue_not_found(name));
        }
        Ok(Progress::Done(Answer::Queue {
            name: name.clone(),
            ready_count: 0,
            consumer_count: 1,
            leader: None,
        }))
    }

    /// Continues the channel's request, now that it is known whether the requester with this
    /// reply-to name exists.
    pub(super) fn on_requester_status(&mut self, channel: ChannelId, reply_to: &str, exists: bool) {
        self.resume_operation(channel, |session, operation| match operation {
            PendingOperation::FindRequester { name, .. } if *name == *reply_to => {
                session.answer_reply_queue_inspection(&name, exists)
            }
            other => other.into_pending(),
        });
    }

    /// Fails the passive declarations of direct reply-to names for which the other node has not
    /// answered in time. The clients that the names address count as gone.
    pub(super) fn time_out_requester_lookups(&mut self) {
        if self
            .requester_lookup_deadline_ms
            .is_none_or(|deadline_ms| self.now_ms < deadline_ms)
        {
            return;
        }

        let mut overdue = Vec::new();
        let mut later_deadlines = Vec::new();
        for (channel, operation) in &self.pending_operations {
            let PendingOperation::FindRequester { name, deadline_ms } = operation else {
                continue;
            };
            if *deadline_ms <= self.now_ms {
                overdue.push((*channel, name.clone()));
            } else {
                later_deadlines.push(*deadline_ms);
            }
        }

        self.requester_lookup_deadline_ms = later_deadlines.into_iter().min();
        for (channel, name) in overdue {
            self.on_requester_status(channel, &name, false);
        }
    }

    /// Finds out whether the requester with this token still consumes replies, as far as this node
    /// can tell.
    pub(super) fn find_requester(&mut self, token: &Token) -> RequesterLocation {
        let requester = token.session;
        if requester.node == self.id.node {
            return if self.direct_reply_registry.has_consumer(token, &self.vhost) {
                RequesterLocation::ThisNode
            } else {
                RequesterLocation::Gone
            };
        }

        let catalog = self.catalog();
        let Some((_, node)) = catalog.nodes().find(|(id, _)| *id == requester.node) else {
            return RequesterLocation::Gone;
        };
        // The request may arrive before the metadata change that says its node has restarted.
        let is_newer_process = requester.incarnation > node.process.incarnation;
        let is_live_process = requester.incarnation == node.process.incarnation && node.live;
        if is_newer_process || is_live_process {
            RequesterLocation::OtherNode
        } else {
            RequesterLocation::Gone
        }
    }

    /// Refuses a reply of `len` bytes whose copies are together larger than a message may be. They
    /// are all sent at once, and the header CC can name more than a thousand requesters.
    pub(super) fn check_reply_fanout_size(
        &self,
        len: usize,
        requesters: usize,
    ) -> Result<(), Refusal> {
        let bytes = len.saturating_mul(requesters) as u64;
        let max = self.limits.message_size_max;
        if requesters > 1 && bytes > max {
            let text = format!(
                "{requesters} copies of a reply take {bytes} bytes, more than the max size {max}"
            );
            return precondition_failed(text);
        }
        Ok(())
    }

    /// Sends a message to the requesters, except those that are known to have ended. Returns
    /// whether it was sent to any.
    pub(super) fn send_direct_replies(
        &mut self,
        message: &Publish<'_>,
        requesters: &[Token],
    ) -> bool {
        let mut is_sent = false;
        for token in requesters {
            if self.find_requester(token) == RequesterLocation::Gone {
                continue;
            }
            is_sent = true;
            let len = message.payload_len();
            let mut payload = BytesMut::with_capacity(len);
            message.encode(&mut payload);
            self.turn_work_steps += (len / BYTES_PER_WORK_STEP) as u32;
            self.effects.push(Effect::SendDirectReply(Box::new(Reply {
                token: *token,
                vhost: self.vhost.clone(),
                payload: payload.freeze(),
                in_transit: Some(ByteCountGuard::new(&self.replies_in_transit.bytes, len)),
            })));
        }
        is_sent
    }
}

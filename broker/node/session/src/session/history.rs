//! Binding to an exchange of type `x-recent-history`: the new target gets the last messages of the
//! exchange, oldest first.
//!
//! 1. The metadata group adds the binding.
//! 2. The hidden queue with the history is asked for its length (`Stat`), and for each message
//!    (`Get`).
//! 3. The messages are published to the target's queues.
//! 4. Those queues are asked for their counts (`Stat`), to wait until they have applied the copies.
//!
//! Messages that are published after the binding was made are routed as usual. A message that is
//! published at the same time as the binding may arrive twice.
//!
//! Messages are requested in batches (`HistoryReads`). A session has one batch in flight, for all
//! its channels together, and starts the next one when the target queues have room for more copies.
//!
//! A *hidden queue* is one that the broker uses for itself, and that clients cannot see. A *group
//! id* identifies a queue in the cluster. The *target* is the destination of the new binding: a
//! queue or an exchange.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use warren_cluster::GroupId;
use warren_machines::client::{ChannelId, QueueNotice, RequestKind};
use warren_machines::metadata::{Bind, Catalog, Destination, Queue};
use warren_model::exchange::{RoutingCost, RoutingInput};
use warren_model::message::{Message, parse_expiration_ms};
use warren_proto::queue::{self, reply::Kind as Reply};
use warren_proto::record::{Command, Delivery, Publish};

use super::publish::RouteTargets;
use super::{DONE, PendingOperation, Session, StepResult};

/// Maximum number of history messages in one batch of requests. The history's queue answers a batch
/// with one log entry.
const READS_PER_BATCH_MAX: u64 = 64;

/// The progress of copying the recent messages of an `x-recent-history` exchange to the destination
/// of a new binding.
#[derive(Debug)]
pub(super) struct HistoryCopy {
    /// Group id of the hidden queue with the history.
    history_queue: GroupId,
    destination: Destination,
    /// Number of messages in the history when copying began; `None`: not known yet.
    message_count: Option<u64>,
    /// Number of messages that were requested.
    requested_count: u64,
    /// The size of the largest message so far; `None`: no message has arrived yet.
    largest_message_bytes: Option<usize>,
    /// Whether a queue was deleted or did not answer in time. No further requests are made then.
    has_failed: bool,
    /// Number of requests without an answer.
    unanswered_count: u64,
    /// Group ids of the queues that got copies.
    target_queues: BTreeSet<GroupId>,
}

/// A session's batches of requests for the messages of `x-recent-history` exchanges. The batches
/// wait until the session may send more to its queues.
#[derive(Debug, Default)]
pub(super) struct HistoryReads {
    waiting_batches: VecDeque<(ChannelId, Vec<HistoryRequest>)>,
    /// Group id of the history queue that the latest batch of requests reads from.
    current_history_queue: Option<GroupId>,
    /// When the session last sent a waiting batch or a deferred copy, or when `waiting_batches`
    /// became non-empty. The timeout of the waiting batches counts from here.
    pub(super) last_progress_at_ms: u64,
}

/// One request to a queue while a history is copied.
#[derive(Clone, Copy, Debug)]
enum HistoryRequest {
    /// Read the message at this position of a history, counted from 1.
    Get { group: GroupId, position: u64 },
    /// Wait until a target queue has applied its copies.
    Stat { group: GroupId },
}

impl HistoryReads {
    fn push(&mut self, channel: ChannelId, requests: Vec<HistoryRequest>, now_ms: u64) {
        if self.waiting_batches.is_empty() {
            self.last_progress_at_ms = now_ms;
        }
        self.waiting_batches.push_back((channel, requests));
    }

    pub(super) fn clear(&mut self) {
        self.waiting_batches.clear();
    }
}

impl HistoryCopy {
    /// Prepares to copy the source exchange's history to a binding's target; `None` if it keeps no
    /// history.
    pub(super) fn for_binding(catalog: &Catalog, bind: &Bind) -> Option<Box<Self>> {
        let source = catalog.exchange(&bind.vhost, &bind.source)?;
        Some(Box::new(Self {
            history_queue: source.history_queue_group()?,
            destination: bind.destination.clone(),
            message_count: None,
            requested_count: 0,
            largest_message_bytes: None,
            has_failed: false,
            unanswered_count: 0,
            target_queues: BTreeSet::new(),
        }))
    }

    /// The next batch of requests for a history of `count` messages; empty if there are none left.
    /// A batch asks for as many messages as fit into `bytes_max`, judging by the largest so far. If
    /// later ones are larger, the size limit of the history still bounds the batch.
    fn next_request_batch(&mut self, count: u64, bytes_max: usize) -> Vec<HistoryRequest> {
        if self.requested_count >= count {
            // A queue applies a session's commands in order, so its answer to `Stat` proves that it
            // has the copies.
            let groups = std::mem::take(&mut self.target_queues);
            return groups
                .into_iter()
                .map(|group| HistoryRequest::Stat { group })
                .collect();
        }
        let group = self.history_queue;
        // The first request fetches the oldest message only to learn its size; it is not copied.
        // The next batch starts at position 1 again, so a short history of small messages is read
        // all at once. That avoids gaps: between two batches, a publish can push out the oldest
        // message and shift the positions of the rest.
        let Some(largest) = self.largest_message_bytes else {
            return vec![HistoryRequest::Get { group, position: 1 }];
        };
        let fitting = bytes_max / largest.max(1);
        let len = (fitting as u64).clamp(1, READS_PER_BATCH_MAX);
        let first = self.requested_count + 1;
        self.requested_count = count.min(self.requested_count + len);
        (first..=self.requested_count)
            .map(|position| HistoryRequest::Get { group, position })
            .collect()
    }
}

impl Session {
    /// Continues copying an exchange's history: issues the next requests once all earlier ones are
    /// answered. The operation is done when there are none left.
    pub(super) fn continue_history_copy(
        &mut self,
        channel: ChannelId,
        mut history: Box<HistoryCopy>,
    ) -> StepResult {
        if history.unanswered_count == 0 && !history.has_failed {
            match history.message_count {
                None => {
                    history.unanswered_count = 1;
                    self.send_queue_request(
                        history.history_queue,
                        channel,
                        RequestKind::Counts,
                        &Command::Stat,
                    );
                }
                Some(count) => {
                    let requests =
                        history.next_request_batch(count, self.limits.unapplied_bytes_max);
                    history.unanswered_count = requests.len() as u64;
                    if !requests.is_empty() {
                        self.history_reads.push(channel, requests, self.now_ms);
                    }
                }
            }
        }
        if history.unanswered_count > 0 {
            PendingOperation::CopyHistory(history).into_pending()
        } else {
            DONE
        }
    }

    /// Sends the oldest waiting batch of history requests, if the session may send more to its
    /// queues and no earlier batch still waits for messages. Returns whether it sent a batch.
    pub(super) fn start_history_read(&mut self) -> bool {
        if self.history_reads.waiting_batches.is_empty() || !self.is_below_unapplied_limits() {
            return false;
        }
        if let Some(group) = self.history_reads.current_history_queue
            && self.queues.has_pending_requests(group)
        {
            return false;
        }
        let Some((channel, requests)) = self.history_reads.waiting_batches.pop_front() else {
            return false;
        };

        self.history_reads.last_progress_at_ms = self.now_ms;
        for request in requests {
            match request {
                HistoryRequest::Get { group, position } => {
                    let get = Command::Get(queue::Get {
                        no_ack: true,
                        peek_position: u32::try_from(position).unwrap_or(u32::MAX),
                        is_acked_by_session: false,
                    });
                    self.history_reads.current_history_queue = Some(group);
                    self.send_queue_request(group, channel, RequestKind::Get, &get);
                }
                HistoryRequest::Stat { group } => {
                    self.send_queue_request(group, channel, RequestKind::Counts, &Command::Stat);
                }
            }
        }
        true
    }

    /// Times out the waiting history requests if back-pressure from the session's queues has
    /// blocked them for too long.
    pub(super) fn time_out_history_reads(&mut self, out: &mut Vec<QueueNotice>) {
        let deadline_ms = self.history_reads.last_progress_at_ms + self.limits.publish_timeout_ms;
        if self.is_below_unapplied_limits() || self.now_ms < deadline_ms {
            return;
        }
        for (channel, requests) in self.history_reads.waiting_batches.drain(..) {
            for request in requests {
                let kind = match request {
                    HistoryRequest::Get { .. } => RequestKind::Get,
                    HistoryRequest::Stat { .. } => RequestKind::Counts,
                };
                out.push(QueueNotice::RequestTimedOut(channel, kind));
            }
        }
    }

    /// Continues copying a history after a queue's reply that carries no message, for a request
    /// made by [`Session::continue_history_copy`]. `reply` is `None` if the queue was deleted or
    /// did not answer in time.
    pub(super) fn on_history_reply(
        &mut self,
        channel: ChannelId,
        mut history: Box<HistoryCopy>,
        reply: Option<&Reply>,
    ) -> StepResult {
        history.unanswered_count = history.unanswered_count.saturating_sub(1);
        match reply {
            None => history.has_failed = true,
            Some(Reply::Stats(stats)) if history.message_count.is_none() => {
                history.message_count = Some(stats.ready);
            }
            // The history has become shorter.
            Some(Reply::GetEmpty(_)) => history.message_count = Some(history.requested_count),
            Some(_) => {}
        }
        self.continue_history_copy(channel, history)
    }

    /// Handles a message of the history that has arrived: copies it, and continues the operation.
    pub(super) fn on_history_message(
        &mut self,
        channel: ChannelId,
        mut history: Box<HistoryCopy>,
        delivery: &Delivery,
    ) -> StepResult {
        history.unanswered_count = history.unanswered_count.saturating_sub(1);
        history.largest_message_bytes = history
            .largest_message_bytes
            .max(Some(delivery.payload.len()));
        // The first message is fetched only to learn its size, so it is not copied: see
        // `HistoryCopy::next_request_batch`.
        if history.requested_count > 0
            && let Ok(message) = Message::read(&delivery.payload)
        {
            self.copy_to_destination(&mut history, &message, delivery);
        }
        self.continue_history_copy(channel, history)
    }

    /// Sends a message of the history to the new binding's queue, or routes it through the new
    /// binding's exchange.
    fn copy_to_destination(
        &mut self,
        history: &mut HistoryCopy,
        message: &Message<'_>,
        delivery: &Delivery,
    ) {
        let Some(properties) = message.properties() else {
            return;
        };
        let stored = message.stored;
        let routing_key = String::from_utf8_lossy(stored.routing_key);
        let input = RoutingInput {
            routing_keys: &[&routing_key],
            headers: properties.headers.as_ref(),
            properties: &message.published_properties(&delivery.payload),
            random_number: self.random_number(),
            routing_node: self.id.node,
            cost: RoutingCost::default(),
        };
        let catalog = self.catalog();
        let queues = match &history.destination {
            Destination::Queue(name) => match catalog.queue(&self.vhost, name) {
                Some(queue) => vec![Arc::<Queue>::clone(queue)],
                None => Vec::new(),
            },
            Destination::Exchange(name) => {
                catalog.route(&self.vhost, name, &input).unwrap_or_default()
            }
        };
        let targets = RouteTargets::from_queues(&queues, &input);

        // Encoding the annotations anew leaves out what was meant for the history alone, such as a
        // de-duplication key.
        let annotations = prost::Message::encode_to_vec(&message.annotations);
        let expiration = properties.expiration.as_ref();
        let body = [delivery.payload.slice_ref(stored.body)];
        let copy = Publish {
            annotations: &annotations,
            ttl_ms: expiration.and_then(|text| parse_expiration_ms(text).ok()),
            origin: None,
            is_moved: false,
            is_possible_duplicate: false,
            ..stored.with_body(&body)
        };
        history.target_queues.extend(targets.groups.iter());
        self.send_internal_copy(copy, &targets);
    }
}

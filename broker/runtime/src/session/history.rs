//! Binding to an exchange of type `x-recent-history`: the new target gets the last messages of the exchange, oldest
//! first.
//!
//! ```text
//!   bind ──▶ metadata ──▶ Stat ──▶ Get for each message ──▶ publish to the target's queues ──▶ Stat ──▶ done
//!                         '── the hidden queue with the history ──'                  waits until they have applied it
//! ```
//!
//! Messages that are published after the binding was made are routed as usual. A message that is published at the same
//! time as the binding may arrive twice.

use std::collections::BTreeSet;

use warren_core::exchange::{Arrival, Work};
use warren_core::message::expiration_ms;
use warren_core::metadata::{Bind, Destination, Queue};
use warren_core::model::{Table, glance};
use warren_core::queue::client::{Asked, ChannelId};
use warren_proto::queue::{self, reply::Kind as Reply};
use warren_proto::record::{Command, Delivery, Publish, Stored};

use super::fanout::HiddenQueueTtls;
use super::{Answer, Operation, Progress, Session};

/// Number of messages that are requested together: the queue answers them with one log entry.
const REQUESTS_MAX: u64 = 64;

/// The progress of copying an exchange's history to a new target.
#[derive(Debug)]
pub struct History {
    /// Group id of the hidden queue with the history.
    group: u64,
    target: Destination,
    /// Number of messages in the history when copying began; `None`: not known yet.
    count: Option<u64>,
    /// Number of messages that were requested.
    requested: u64,
    /// Number of requests without an answer.
    unanswered: u64,
    /// Group ids of the queues that got copies.
    copied_to: BTreeSet<u64>,
}

impl History {
    /// Prepares to copy the source exchange's history to a binding's target; `None` if it keeps no history.
    pub(super) fn of(session: &mut Session, bind: &Bind) -> Option<Box<Self>> {
        let catalog = session.catalog();
        let source = catalog.exchange(&bind.vhost, &bind.source)?;
        Some(Box::new(Self {
            group: source.history_group()?,
            target: bind.destination.clone(),
            count: None,
            requested: 0,
            unanswered: 0,
            copied_to: BTreeSet::new(),
        }))
    }
}

impl Session {
    /// Sends the next requests once all earlier ones are answered. Done when there are none left.
    pub(super) fn continue_history(&mut self, channel: ChannelId, mut history: Box<History>) -> Progress {
        if history.unanswered == 0 {
            match history.count {
                None => {
                    history.unanswered = 1;
                    self.ask(history.group, channel, Asked::Stat, &Command::Stat);
                }
                Some(count) if history.requested < count => {
                    history.unanswered = (count - history.requested).min(REQUESTS_MAX);
                    for _ in 0..history.unanswered {
                        history.requested += 1;
                        let peek_position = u32::try_from(history.requested).unwrap_or(u32::MAX);
                        let get = Command::Get(queue::Get {
                            no_ack: true,
                            peek_position,
                        });
                        self.ask(history.group, channel, Asked::Get, &get);
                    }
                }
                // A queue applies a session's commands in order, so its answer to `Stat` proves that it has the copies.
                Some(_) => {
                    for group in std::mem::take(&mut history.copied_to) {
                        history.unanswered += 1;
                        self.ask(group, channel, Asked::Stat, &Command::Stat);
                    }
                }
            }
        }
        if history.unanswered > 0 {
            Progress::Pending(Operation::CopyHistory(history))
        } else {
            Progress::Done(Answer::Changed)
        }
    }

    /// Handles a reply that carries no message, for a request made by [`Session::continue_history`]. `reply` is `None`
    /// if the queue was deleted or did not answer in time.
    pub(super) fn history_answered(
        &mut self,
        channel: ChannelId,
        mut history: Box<History>,
        reply: Option<&Reply>,
    ) -> Progress {
        history.unanswered = history.unanswered.saturating_sub(1);
        if history.count.is_none() {
            history.count = Some(match reply {
                Some(Reply::Stats(stats)) => stats.ready,
                _ => 0,
            });
        }
        self.continue_history(channel, history)
    }

    /// Copies a message of the history to the target's queues.
    pub(crate) fn copy_history(
        &mut self,
        channel: ChannelId,
        mut history: Box<History>,
        delivery: &Delivery,
    ) -> Progress {
        history.unanswered = history.unanswered.saturating_sub(1);
        if let Ok(stored) = Stored::decode(&delivery.payload) {
            self.copy(&mut history, &stored, delivery);
        }
        self.continue_history(channel, history)
    }

    fn copy(&mut self, history: &mut History, stored: &Stored<'_>, delivery: &Delivery) {
        let properties = delivery.payload.slice_ref(stored.properties);
        let Ok(glance) = glance(&properties) else { return };
        let headers = glance.headers.as_ref().and_then(|headers| Table::decode(headers).ok());
        let ttl_ms = glance.expiration.and_then(|text| expiration_ms(&text).ok());
        let routing_key = String::from_utf8_lossy(stored.routing_key);
        let arrival = Arrival {
            routing_keys: &[&routing_key],
            headers: headers.as_ref(),
            properties: &properties,
            draw: self.random_number(),
            node: self.id.node,
            work: Work::default(),
        };
        let catalog = self.catalog();
        let targets = match &history.target {
            Destination::Queue(name) => catalog.queue(&self.vhost, name).cloned().into_iter().collect(),
            Destination::Exchange(name) => catalog.route(&self.vhost, name, &arrival).unwrap_or_default(),
        };
        let hidden = targets.iter().filter(|queue| queue.is_hidden());
        let due_ms = |queue: &Queue| arrival.delay_ms().filter(|_| queue.is_delay());
        let hidden_ttls = HiddenQueueTtls::new(hidden.map(|queue| (queue.group, due_ms(queue))));
        let now_ms = self.now_ms;
        for queue in &targets {
            let copy = Publish {
                persistent: stored.persistent,
                priority: stored.priority,
                ttl_ms: hidden_ttls.ttl_ms(queue.group, ttl_ms),
                origin: None,
                bcc: stored.bcc,
                exchange: stored.exchange,
                routing_key: stored.routing_key,
                properties: &properties,
                body: &[delivery.payload.slice_ref(stored.body)],
            };
            self.queues.client(queue.group).publish(&copy, None, now_ms);
            history.copied_to.insert(queue.group);
        }
    }
}

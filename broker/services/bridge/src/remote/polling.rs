//! Polls another broker's queue with `basic.get` in place of a consumer. An auto-delete queue would
//! be deleted when a consumer ends, and is not when the polling ends.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::Instant;
use warren_client::Connection;
use warren_codec::amqp091::{Method, ShortStr};

use crate::port::Command;

/// The pause after the queue was empty.
const EMPTY_QUEUE_PAUSE: Duration = Duration::from_millis(100);
/// The most `basic.get` requests that may be unanswered.
const UNANSWERED_GETS_MAX: usize = 64;

/// Stands in for a consumer: decides when to send `basic.get`, within a prefetch limit.
#[derive(Default)]
pub(super) struct QueuePoller {
    /// The queue and the prefetch limit, between a consume and a cancel.
    queue_and_prefetch: Option<(ShortStr, usize)>,
    /// The tags of the unsettled messages, which count against the prefetch limit.
    unsettled_tags: BTreeSet<u64>,
    /// The number of unanswered `basic.get` requests.
    unanswered_get_count: usize,
    /// How many messages were received since the queue was last empty. So many requests may be
    /// unanswered at once, up to a limit.
    messages_since_empty: usize,
    /// When the pause after an empty queue ends.
    pub(super) resumes_at: Option<Instant>,
}

impl QueuePoller {
    /// Updates the polling for a consume, cancel or acknowledgement, as the broker would for a real
    /// consumer.
    pub(super) fn on_command(&mut self, command: &Command) {
        match command {
            Command::Consume(consumer) => {
                let prefetch = if consumer.prefetch == 0 {
                    usize::MAX
                } else {
                    consumer.prefetch.into()
                };
                self.queue_and_prefetch = Some((consumer.queue.clone(), prefetch));
                self.unsettled_tags.clear();
            }
            Command::Cancel(_) => self.queue_and_prefetch = None,
            Command::Ack(tag, false) => {
                self.unsettled_tags.remove(tag);
            }
            Command::Ack(tag, true) | Command::RequeueThrough(tag) => {
                self.unsettled_tags = self.unsettled_tags.split_off(&(tag + 1));
            }
            Command::QueryQueueCounts(_) => {}
        }
    }

    /// Whether the queue is being polled: the bridge has asked for a consumer, and has not
    /// cancelled it.
    pub(super) fn is_active(&self) -> bool {
        self.queue_and_prefetch.is_some()
    }

    /// Records that a get was answered with the message that has this delivery tag.
    pub(super) fn on_message(&mut self, tag: u64) {
        self.unanswered_get_count = self.unanswered_get_count.saturating_sub(1);
        self.unsettled_tags.insert(tag);
        self.messages_since_empty += 1;
        self.resumes_at = None;
    }

    /// Records that a get has found the queue empty, and begins a pause.
    pub(super) fn on_get_empty(&mut self) {
        self.unanswered_get_count = self.unanswered_get_count.saturating_sub(1);
        self.messages_since_empty = 0;
        self.resumes_at = Some(Instant::now() + EMPTY_QUEUE_PAUSE);
    }

    /// Sends as many `basic.get` requests as the window and the prefetch limit allow, unless the
    /// pause after an empty queue still lasts.
    pub(super) fn send_gets(&mut self, connection: &mut Connection) {
        if self
            .resumes_at
            .is_some_and(|resumes_at| Instant::now() < resumes_at)
        {
            return;
        }
        self.resumes_at = None;
        let Some((queue, prefetch)) = &self.queue_and_prefetch else {
            return;
        };

        let window = self.messages_since_empty.clamp(1, UNANSWERED_GETS_MAX);
        while self.unanswered_get_count < window
            && self.unanswered_get_count + self.unsettled_tags.len() < *prefetch
        {
            connection.send(&Method::BasicGet {
                queue: queue.clone(),
                no_ack: false,
            });
            self.unanswered_get_count += 1;
        }
    }
}

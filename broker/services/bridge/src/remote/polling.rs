//! Polls another broker's queue with `basic.get` in place of a consumer. An auto-delete queue would
//! be deleted when a consumer ends, and is not when the polling ends.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::Instant;
use warren_client::Connection;
use warren_codec::amqp091::{Method, ShortStr};

use crate::port::Command;

/// The pause after the queue was empty.
const PAUSE: Duration = Duration::from_millis(100);
/// The most `basic.get` requests that may be unanswered.
const WINDOW_MAX: usize = 64;

/// Stands in for a consumer: decides when to send `basic.get`, within a prefetch limit.
#[derive(Default)]
pub(super) struct Polling {
    /// The queue and the prefetch limit, between a consume and a cancel.
    consumer: Option<(ShortStr, usize)>,
    /// The tags of the unsettled messages, which count against the prefetch limit.
    unsettled: BTreeSet<u64>,
    /// The number of unanswered `basic.get` requests.
    unanswered: usize,
    /// How many messages were received since the queue was last empty. So many requests may be
    /// unanswered at once, up to a limit.
    streak: usize,
    /// When the pause after an empty queue ends.
    pub(super) resumes_at: Option<Instant>,
}

impl Polling {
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
                self.consumer = Some((consumer.queue.clone(), prefetch));
                self.unsettled.clear();
            }
            Command::Cancel(_) => self.consumer = None,
            Command::Ack(tag, false) => {
                self.unsettled.remove(tag);
            }
            Command::Ack(tag, true) | Command::GiveBack(tag) => {
                self.unsettled = self.unsettled.split_off(&(tag + 1));
            }
            Command::Count(_) => {}
        }
    }

    /// Whether the queue is being polled: the bridge has asked for a consumer, and has not
    /// cancelled it.
    pub(super) fn is_active(&self) -> bool {
        self.consumer.is_some()
    }

    /// Records that a get was answered with the message that has this delivery tag.
    pub(super) fn on_message(&mut self, tag: u64) {
        self.unanswered = self.unanswered.saturating_sub(1);
        self.unsettled.insert(tag);
        self.streak += 1;
        self.resumes_at = None;
    }

    /// Records that a get has found the queue empty, and begins a pause.
    pub(super) fn on_empty(&mut self) {
        self.unanswered = self.unanswered.saturating_sub(1);
        self.streak = 0;
        self.resumes_at = Some(Instant::now() + PAUSE);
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
        let Some((queue, prefetch)) = &self.consumer else {
            return;
        };

        let window = self.streak.clamp(1, WINDOW_MAX);
        while self.unanswered < window && self.unanswered + self.unsettled.len() < *prefetch {
            connection.send(&Method::BasicGet {
                queue: queue.clone(),
                no_ack: false,
            });
            self.unanswered += 1;
        }
    }
}

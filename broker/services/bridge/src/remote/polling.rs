//! Takes messages with `basic.get` as a consumer would get them. An auto-delete queue does not go
//! when that ends.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::Instant;
use warren_client::Connection;
use warren_codec::amqp091::{Method, ShortStr};

use crate::port::Command;

/// The pause after the queue was empty.
const PAUSE: Duration = Duration::from_millis(100);
/// The most gets that are on their way.
const WINDOW_MAX: usize = 64;

#[derive(Default)]
pub(super) struct Polling {
    /// The queue and the prefetch limit, between a consume and a cancel.
    consumer: Option<(ShortStr, usize)>,
    /// The tags of the messages that count against that limit.
    held: BTreeSet<u64>,
    unanswered: usize,
    /// The messages that were got since the queue was last empty. As many more are asked for at
    /// once.
    streak: usize,
    pub(super) resumes_at: Option<Instant>,
}

impl Polling {
    /// Takes note of a command. Returns whether that is all, so that the broker must not get it.
    pub(super) fn obey(&mut self, command: &Command) -> bool {
        match *command {
            Command::Consume(ref consumer) => {
                let prefetch = if consumer.prefetch == 0 {
                    usize::MAX
                } else {
                    consumer.prefetch.into()
                };
                self.consumer = Some((consumer.queue.clone(), prefetch));
                self.held = BTreeSet::new();
            }
            Command::Cancel(_) => self.consumer = None,
            Command::Ack(tag, false) => _ = self.held.remove(&tag),
            Command::Ack(tag, true) | Command::GiveBack(tag) => {
                self.held = self.held.split_off(&(tag + 1))
            }
            Command::Count(_) => {}
        }
        matches!(command, Command::Consume(_) | Command::Cancel(_))
    }

    pub(super) fn is_active(&self) -> bool {
        self.consumer.is_some()
    }

    /// A get is answered with the message that has this tag, or with none.
    pub(super) fn on_answer(&mut self, tag: Option<u64>) {
        self.unanswered = self.unanswered.saturating_sub(1);
        self.held.extend(tag);
        (self.streak, self.resumes_at) = tag.map_or_else(
            || (0, Some(Instant::now() + PAUSE)),
            |_| (self.streak + 1, None),
        );
    }

    /// Sends the gets that are due.
    pub(super) fn ask(&mut self, connection: &mut Connection) {
        self.resumes_at.take_if(|at| *at <= Instant::now());
        while let Some((queue, prefetch)) =
            self.consumer.as_ref().filter(|_| self.resumes_at.is_none())
            && self.unanswered < self.streak.clamp(1, WINDOW_MAX)
            && self.unanswered + self.held.len() < *prefetch
        {
            connection.send(&Method::BasicGet {
                queue: queue.clone(),
                no_ack: false,
            });
            self.unanswered += 1;
        }
    }
}

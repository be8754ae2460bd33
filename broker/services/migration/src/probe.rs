//! Counts the messages in the queues of the broker that a vhost moves from (the *source*). It uses
//! passive declarations, whose counts are exact, while those of that broker's HTTP API lag behind.

use warren_bridge::port::{Error, Result};
use warren_client::methods::durable_queue_declare;
use warren_client::{self as client, Connection};
use warren_codec::amqp091::{Method, ShortStr};

use crate::amqp;

/// The number of declarations that are sent before their answers are read. They fit the buffers of
/// a socket.
const DECLARATIONS_PER_BATCH: usize = 128;

/// An administrator's connection to the broker that a vhost moves from, for counting messages. It
/// sends no heartbeats, so that broker closes it unless it is used.
pub(crate) struct Probe(pub(crate) Connection);

/// What the broker that a vhost moves from says about one of its queues.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum QueueProbeResult {
    Up { ready: u64, consumers: u64 },
    Down,
    Deleted,
}

impl Probe {
    /// The source's name for its cluster; empty if it tells none.
    pub(crate) fn cluster_name(&self) -> &str {
        self.0.server_property("cluster_name").unwrap_or_default()
    }

    /// The source's `channel_max` and `frame_max`.
    pub(crate) fn channel_and_frame_max(&self) -> (u16, u32) {
        (self.0.tuning.channel_max, self.0.tuning.frame_max)
    }

    /// Counts the messages and consumers of these queues, in their order.
    ///
    /// # Errors
    /// If the connection fails. After that, or if the call is cancelled, the probe is of no further
    /// use.
    pub(crate) async fn count_messages(
        &mut self,
        queues: &[&str],
    ) -> Result<Vec<QueueProbeResult>, amqp::Error> {
        let mut counts = Vec::new();
        while counts.len() < queues.len() {
            let window =
                &queues[counts.len()..queues.len().min(counts.len() + DECLARATIONS_PER_BATCH)];
            self.count_batch(window, &mut counts)
                .await
                .map_err(Error::from_handshake)
                .map_err(amqp::Error::CountMessages)?;
        }
        Ok(counts)
    }

    /// Appends the counts of these queues to `counts`. Stops after the first queue that is refused,
    /// since that closes the channel.
    async fn count_batch(
        &mut self,
        queues: &[&str],
        counts: &mut Vec<QueueProbeResult>,
    ) -> client::Result<()> {
        if !self.0.is_channel_open {
            self.0.call(&Method::ChannelOpen {}).await?;
        }
        for queue in queues {
            self.0
                .send(&durable_queue_declare(&ShortStr::truncated(queue), None));
        }
        for _ in queues {
            match self.0.await_queue_counts().await {
                Err(error @ client::Error::ChannelClosed(..)) => {
                    counts.push(if Error::from_client(error).is_queue_gone() {
                        QueueProbeResult::Deleted
                    } else {
                        QueueProbeResult::Down
                    });
                    return self.0.socket.write_and_read().await;
                }
                Err(error) => return Err(error),
                Ok((ready, consumers)) => counts.push(QueueProbeResult::Up { ready, consumers }),
            }
        }
        Ok(())
    }

    /// Closes the connection in a way that the source logs no warning for.
    pub(crate) async fn close(mut self) {
        let _ = self.0.close("OK").await;
    }
}

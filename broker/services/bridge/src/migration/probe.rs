//! Counts the messages in the queues of the broker that a vhost moves from (the *source*). It uses
//! passive declarations, whose counts are exact, while those of that broker's HTTP API lag behind.

use warren_client::methods::declaration;
use warren_client::{self as client, Connection};
use warren_codec::amqp091::{Method, ShortStr};

use crate::port::{Error, Result};

/// The number of declarations that are sent before their answers are read. They fit the buffers of
/// a socket.
const WINDOW: usize = 128;

/// An administrator's connection to the broker that a vhost moves from, for counting messages. It
/// sends no heartbeats, so that broker closes it unless it is used.
pub struct Probe(pub Connection);

/// What the broker that a vhost moves from says about one of its queues.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Counted {
    Up { ready: u64, consumers: u64 },
    Down,
    Deleted,
}

impl Probe {
    /// The source's name for its cluster; empty if it tells none.
    pub fn cluster_name(&self) -> &str {
        self.0.server_property("cluster_name").unwrap_or_default()
    }

    /// The source's `channel_max` and `frame_max`.
    pub fn limits(&self) -> (u16, u32) {
        (self.0.tuning.channel_max, self.0.tuning.frame_max)
    }

    /// Counts the messages and consumers of these queues, in their order.
    ///
    /// # Errors
    /// If the connection fails. After that, or if the call is cancelled, the probe is of no further
    /// use.
    pub async fn count(&mut self, queues: &[&str]) -> Result<Vec<Counted>, String> {
        let mut counts = Vec::new();
        while counts.len() < queues.len() {
            let window = &queues[counts.len()..queues.len().min(counts.len() + WINDOW)];
            self.count_some(window, &mut counts)
                .await
                .map_err(|error| Error::from_handshake(error).text)?;
        }
        Ok(counts)
    }

    /// Appends the counts of these queues to `counts`. Stops after the first queue that is refused,
    /// since that closes the channel.
    async fn count_some(
        &mut self,
        queues: &[&str],
        counts: &mut Vec<Counted>,
    ) -> client::Result<()> {
        if !self.0.is_channel_open {
            self.0.call(&Method::ChannelOpen {}).await?;
        }
        for queue in queues {
            self.0.send(&declaration(&ShortStr::cut(queue), None));
        }
        for _ in queues {
            match self.0.queue_counts().await {
                Err(error @ client::Error::ChannelClosed(..)) => {
                    counts.push(if Error::from_client(error).is_queue_gone() {
                        Counted::Deleted
                    } else {
                        Counted::Down
                    });
                    return self.0.socket.turn().await;
                }
                Err(error) => return Err(error),
                Ok((ready, consumers)) => counts.push(Counted::Up { ready, consumers }),
            }
        }
        Ok(())
    }

    /// Closes the connection in a way that the source logs no warning for.
    pub async fn close(mut self) {
        let _ = self.0.close("OK").await;
    }
}

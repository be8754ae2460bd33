//! Counts the messages of the source's queues by passive declarations, which are exact where its HTTP API is late.

use warren_codec::amqp091::{Method, ShortStr, Value};
use warren_core::metadata::migration::Migration;
use warren_proto::tls::Settings;

use super::{RELAYED, parsed_uris};
use crate::end::declaration;
use crate::port::{Error, Result};
use crate::remote::{Dialed, client_properties, dial_as};

const CHANNEL: u16 = 1;
/// So many declarations are sent before their answers are read. Those fit the buffers of a socket.
const WINDOW: usize = 128;

/// A connection of the source's administrator. It sends no heartbeats, so the source closes it unless it is used.
pub struct Probe {
    connection: Dialed,
    has_channel: bool,
}

impl Probe {
    /// Opens the vhost on the first of the source's nodes that answers.
    pub async fn open(migration: &Migration, vhost: &str, tls: &Settings) -> Result<Self, String> {
        let mut properties = client_properties("Migration to Warren");
        // If the source's address leads to this cluster, its relay refuses the connection.
        properties.insert(RELAYED, "");
        let mut failure = "the source has no port for AMQP 0-9-1".to_owned();
        for uri in parsed_uris(migration, vhost) {
            match dial_as(&uri, tls, properties.clone()).await {
                Ok(connection) => return Ok(Self { connection, has_channel: false }),
                Err(error) => failure = format!("{}: {}", uri.shown, error.text),
            }
        }
        Err(failure)
    }

    pub fn cluster_name(&self) -> &str {
        self.connection.server_properties.get("cluster_name").and_then(Value::as_str).unwrap_or_default()
    }

    /// The source's `channel_max` and `frame_max`.
    pub fn limits(&self) -> (u16, u32) {
        (self.connection.channel_max, self.connection.frame_max)
    }

    /// The ready messages and the consumers of each queue; `None` for one that is missing or down. The probe is of no
    /// further use if this fails or is cancelled.
    pub async fn count(&mut self, queues: &[&str]) -> Result<Vec<Option<(u64, u64)>>, String> {
        let mut counts = Vec::new();
        while counts.len() < queues.len() {
            let window = &queues[counts.len()..queues.len().min(counts.len() + WINDOW)];
            self.count_some(window, &mut counts).await.map_err(|error| error.text)?;
        }
        Ok(counts)
    }

    /// Stops at the first queue that is refused, since that closes the channel.
    async fn count_some(&mut self, queues: &[&str], counts: &mut Vec<Option<(u64, u64)>>) -> Result<()> {
        let connection = &mut self.connection;
        if !std::mem::replace(&mut self.has_channel, true) {
            connection.send(CHANNEL, &Method::ChannelOpen {}).await?;
            connection.answer().await?;
        }
        for queue in queues {
            connection.send(CHANNEL, &declaration(&ShortStr::cut(queue), None)).await?;
        }
        for _ in queues {
            match connection.answer().await? {
                Method::QueueDeclareOk { message_count, consumer_count, .. } => {
                    counts.push(Some((message_count.into(), consumer_count.into())));
                }
                Method::ChannelClose { .. } => {
                    counts.push(None);
                    self.has_channel = false;
                    return connection.send(CHANNEL, &Method::ChannelCloseOk {}).await;
                }
                other => {
                    return Err(Error::new(format!("the source has answered a declaration with {}", other.name())));
                }
            }
        }
        Ok(())
    }

    /// Closes the connection in a way that the source logs no warning for.
    pub async fn close(mut self) {
        let close = Method::ConnectionClose { reply_code: 200, reply_text: "OK".into(), class_id: 0, method_id: 0 };
        if self.connection.send(0, &close).await.is_ok() {
            drop(self.connection.answer().await);
        }
    }
}

//! The state of an MQTT publisher. With `--ahead N`, it stays at most N messages ahead of what its
//! subscribers have received.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::Notify;
use warren_client::{Connection, Socket};
use warren_mqtt::codec::{Qos, kind};

use super::{Client, ServerPacket, packet_id_of, publish_template, put_ack, set_packet_id};
use crate::{Error, Options, template::PublishTemplate, unexpected_from_server};

/// For each publisher, how many deliveries of its messages the subscribers have received. They only
/// count these with `--ahead`, which limits how far a publisher runs ahead of them.
pub(crate) type DeliveryCounters = Arc<[DeliveryCounter]>;

/// How many deliveries of one publisher's messages the subscribers have received.
#[derive(Default)]
pub(crate) struct DeliveryCounter {
    pub(super) count: AtomicU64,
    pub(super) increased: Notify,
}

/// The state of one MQTT publisher: its packet ids and its flow control.
pub(crate) struct Sender {
    client: Client,
    qos: Qos,
    /// The number of messages sent so far.
    sent_count: u64,
    /// The number of messages that the server has finally acknowledged or refused.
    completed_count: u64,
    publisher_index: usize,
    delivery_counters: DeliveryCounters,
    /// The value of `--ahead`, and the number of subscribers that get each message. `None` without
    /// that option.
    ahead_and_copies: Option<(u64, u64)>,
}

impl Sender {
    /// Connects publisher number `index`, and encodes a message for each of its topics.
    pub(crate) async fn open(
        options: &Options,
        index: u32,
        delivery_counters: DeliveryCounters,
    ) -> Result<(Connection, Vec<PublishTemplate>, Self), Error> {
        let mut client = Client::new(options, index);
        let connection = client.open(options.uri_for_connection(index)).await?;
        let templates = options
            .queues_for_connection(index, options.publishers)
            .into_iter()
            .map(|queue| publish_template(options, queue));
        let ahead_and_copies = options
            .ahead
            .map(|ahead| (ahead.into(), options.copies_per_message()));
        let sender = Self {
            client,
            qos: options.qos(),
            sent_count: 0,
            completed_count: 0,
            publisher_index: index as usize,
            delivery_counters,
            ahead_and_copies,
        };
        Ok((connection, templates.collect(), sender))
    }

    /// How many messages the server's Receive Maximum and `--ahead` allow now.
    pub(crate) fn send_credit(&self) -> u64 {
        let in_flight_max: u64 = if self.qos == Qos::AtMostOnce {
            u64::MAX
        } else {
            self.client.server_receive_max.into()
        };
        let allowed_by_server = in_flight_max.saturating_add(self.completed_count);
        let allowed_total = allowed_by_server.min(self.sent_count_max());
        allowed_total.saturating_sub(self.sent_count)
    }

    /// The total number of messages that `--ahead` allows this publisher to have sent by now.
    fn sent_count_max(&self) -> u64 {
        let Some((ahead, copies)) = self.ahead_and_copies else {
            return u64::MAX;
        };
        let counter = &self.delivery_counters[self.publisher_index];
        let received_by_all = counter.count.load(Ordering::Relaxed) / copies;
        received_by_all + ahead
    }

    /// Waits until a subscriber has received another of this publisher's messages, so that
    /// `--ahead` may allow more.
    pub(crate) async fn wait_for_delivery(&self) {
        self.delivery_counters[self.publisher_index]
            .increased
            .notified()
            .await;
    }

    /// Counts a message as sent. With QoS 1 or 2, also writes the next packet id into `packet`, a
    /// PUBLISH that was just copied from its template.
    pub(crate) fn assign_id(&mut self, packet: &mut [u8]) {
        if self.qos != Qos::AtMostOnce {
            set_packet_id(packet, self.sent_count);
        }
        self.sent_count += 1;
    }

    /// Handles the acknowledgements that the socket has read. Calls `confirm` with the tag of each
    /// message whose exchange of packets is complete, and whether it was accepted. With QoS 2, an
    /// accepted message is complete at PUBCOMP.
    pub(crate) fn read_confirms(
        &mut self,
        socket: &mut Socket,
        mut confirm: impl FnMut(u64, bool) -> Result<(), Error>,
    ) -> Result<(), Error> {
        while let Some(answer) = self.client.next_packet(socket, |_, _| {})? {
            match answer {
                ServerPacket::Ack(kind::PUBREC, id, true) => put_ack(socket, kind::PUBREL, id),
                ServerPacket::Ack(_, id, is_accepted) => {
                    confirm(tag_from_packet_id(self.sent_count, id), is_accepted)?;
                    self.completed_count += 1;
                }
                ServerPacket::Other(_) => return Err(unexpected_from_server("a packet")),
            }
        }
        Ok(())
    }
}

/// Converts a packet id, which wraps around, to the message's tag, which counts from 1. Takes the
/// latest of the `sent` messages that has this id, and returns 0 if there is none.
pub(super) fn tag_from_packet_id(sent: u64, id: u16) -> u64 {
    let id_count = u64::from(u16::MAX);
    let next_id = u64::from(packet_id_of(sent));
    // The number of messages that were sent after the one with this id. Adding `2 * id_count` keeps
    // the subtraction from going below 0.
    let sent_later = (next_id + 2 * id_count - 1 - u64::from(id)) % id_count;
    sent.saturating_sub(sent_later)
}

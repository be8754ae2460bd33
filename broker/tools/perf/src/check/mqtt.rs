//! The checker's clients for MQTT. Each has a persistent session, and each topic has one
//! subscriber.
//!
//! After a reconnect, a publisher repeats its unfinished PUBLISH and PUBREL packets with their
//! packet ids. A subscriber does not subscribe again, and remembers the packet ids that it has
//! received (MQTT 5, section 4.4).
//!
//! With QoS 1, a repeated PUBLISH is a new publish attempt in the history. With QoS 2 it is the
//! same attempt, and no delivery counts as a flagged redelivery, so any second delivery is a
//! violation.

use std::{collections::BTreeMap, time::Duration};

use warren_client::{Connection, Socket};
use warren_mqtt::codec::{Qos, kind};

use super::client::{ClientStatus, ConnectedClient, delivery_record};
use super::{SILENCE_TIMEOUT, Shared, history::PublishAttempt};
use crate::mqtt::{self, ServerPacket, packet_id_of, put_ack, set_packet_id};
use crate::{
    Error, Options, meter::now_ns, rate_limiter::RateLimiter, template::body_filler,
    unexpected_from_server, uri::Uri,
};

/// The time limit for CONNACK. It is long, because the broker may first have to give up on the
/// session's previous connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// The DUP flag in the first byte of a PUBLISH.
const DUP_FLAG: u8 = 8;

/// The client's side of a persistent MQTT session, which it keeps from one connection to the next.
pub(super) struct Session {
    client: mqtt::Client,
    /// The number of distinct messages so far. They are numbered from 0.
    message_count: u64,
    /// For each message whose exchange of packets is not complete: its number, and the index of its
    /// latest attempt in the history. If that attempt is confirmed, only its PUBCOMP is missing.
    in_flight_attempts: BTreeMap<u64, usize>,
}

/// Replaces the sessions of all clients with new ones, in which the consumers are subscribed.
pub(super) async fn create_sessions(options: &Options) -> Result<(), Error> {
    mqtt::delete_sessions(options, &options.uri[0]).await?;
    for index in 0..options.publishers + options.consumers {
        let mut client = mqtt::Client::new(options, index);
        let mut connection = client.open(options.uri_for_connection(index)).await?;
        if index >= options.publishers {
            let topic = mqtt::topic_name(options, index % options.queues);
            client
                .subscribe(&mut connection.socket, [topic], options.qos(), |_, _| {})
                .await?;
        }
        mqtt::close(&mut connection).await?;
    }
    Ok(())
}

impl Session {
    pub(super) fn new(options: &Options, index: u32) -> Self {
        let mut client = mqtt::Client::new(options, index);
        client.call_timeout = CONNECT_TIMEOUT;
        Self {
            client,
            message_count: 0,
            in_flight_attempts: BTreeMap::new(),
        }
    }

    /// Connects to `uri` and resumes the session. Counts it as lost if the broker no longer has it.
    pub(super) async fn resume(&mut self, shared: &Shared, uri: &Uri) -> Result<Connection, Error> {
        let mut connection = self.client.open(uri).await?;
        // The client sends PINGREQ although CONNECT has announced no keep alive. With a keep alive,
        // a broker might time the client out while it still waits for CONNACK.
        connection.socket.start_heartbeats(
            &mqtt::PINGREQ,
            SILENCE_TIMEOUT / 4,
            Some(SILENCE_TIMEOUT),
        );
        if !self.client.is_session_present {
            shared.state.lock().lost_session_count += 1;
        }
        Ok(connection)
    }

    /// Repeats the unfinished messages on the publisher's connection, and then publishes new ones
    /// at `pace`. Records each attempt and confirm in the history.
    pub(super) async fn publish(
        &mut self,
        publisher: &mut ConnectedClient<'_>,
        pace: &mut RateLimiter,
    ) -> Result<(), Error> {
        let shared = publisher.shared;
        let options = &shared.options;
        let index = publisher.index;
        let template = mqtt::publish_template(options, publisher.queue_index);
        let is_exactly_once = options.qos() == Qos::ExactlyOnce;
        let unfinished_max = options.confirm.min(self.client.server_receive_max.into()) as usize;

        // The messages from this number on have not been sent on this connection.
        let mut first_unsent = 0;
        while !publisher.should_return_to_home_node() {
            publisher.poll_socket().await?;
            let state = &mut *shared.state.lock();
            let socket = &mut publisher.connection.socket;
            let sendings = state.history.publish_attempts.entry(index).or_default();
            let status = &mut state.clients[index as usize];
            self.read_acknowledgements(socket, sendings, status)?;

            loop {
                let (message_number, previous_attempt) =
                    match self.in_flight_attempts.range(first_unsent..).next() {
                        Some((&message, &attempt)) => (message, Some(attempt)),
                        None => {
                            let is_window_full = self.in_flight_attempts.len() >= unfinished_max;
                            if state.is_ending || is_window_full || pace.due_count(now_ns()) == 0 {
                                break;
                            }
                            pace.on_sent(1);
                            (self.message_count, None)
                        }
                    };
                first_unsent = message_number + 1;
                self.message_count = self.message_count.max(message_number + 1);

                // With QoS 2 the broker must drop a repeated PUBLISH, so the repetition is not
                // recorded as a new attempt.
                let attempt = match previous_attempt {
                    Some(attempt) if is_exactly_once => attempt,
                    _ => {
                        let attempt = sendings.len();
                        sendings.push(PublishAttempt {
                            message_number,
                            channel: publisher.connection_number,
                            confirmed: false,
                        });
                        self.in_flight_attempts.insert(message_number, attempt);
                        attempt
                    }
                };

                if sendings[attempt].confirmed {
                    put_ack(socket, kind::PUBREL, packet_id_of(message_number));
                    continue;
                }
                let packet = template.append_copy(&mut socket.output, index.into(), attempt as u64);
                set_packet_id(packet, message_number);
                if previous_attempt.is_some() {
                    packet[0] |= DUP_FLAG;
                }
            }
            status.awaits_confirms = !self.in_flight_attempts.is_empty();
        }
        Ok(())
    }

    /// Handles the PUBACK, PUBREC and PUBCOMP packets that the socket has read: marks attempts as
    /// confirmed, answers PUBREC with PUBREL, and forgets the finished messages.
    fn read_acknowledgements(
        &mut self,
        socket: &mut Socket,
        sendings: &mut [PublishAttempt],
        status: &mut ClientStatus,
    ) -> Result<(), Error> {
        while let Some(answer) = self.client.next_packet(socket, |_, _| {})? {
            let ServerPacket::Ack(packet_kind, id, is_success) = answer else {
                return Err(unexpected_from_server("a packet"));
            };
            let mut unfinished = self.in_flight_attempts.iter();
            let Some((&message, &attempt)) =
                unfinished.find(|(message, _)| packet_id_of(**message) == id)
            else {
                return Err(unexpected_from_server("an acknowledgement"));
            };

            // PUBACK or PUBREC confirms the message. The code in PUBCOMP is ignored: after a
            // repeated PUBREL it may report an unknown packet id.
            if is_success && packet_kind != kind::PUBCOMP {
                sendings[attempt].confirmed = true;
                status.on_progress();
            }
            if is_success && packet_kind == kind::PUBREC {
                put_ack(socket, kind::PUBREL, id);
            } else {
                self.in_flight_attempts.remove(&message);
            }
        }
        Ok(())
    }

    /// Acknowledges the deliveries on the subscriber's connection, and records them in the history.
    pub(super) async fn consume(
        &mut self,
        subscriber: &mut ConnectedClient<'_>,
    ) -> Result<(), Error> {
        let filler = body_filler(subscriber.shared.options.size);
        loop {
            // Deliveries may have arrived together with CONNACK, so reading comes first.
            self.read_deliveries(subscriber, &filler)?;
            if subscriber.should_return_to_home_node() {
                return Ok(());
            }
            subscriber.poll_socket().await?;
        }
    }

    /// Records and acknowledges the deliveries that the subscriber's socket has read.
    fn read_deliveries(
        &mut self,
        subscriber: &mut ConnectedClient<'_>,
        filler: &[u8],
    ) -> Result<(), Error> {
        let state = &mut *subscriber.shared.state.lock();
        let index = subscriber.index as usize;

        // A session is one consumer, so the order of its deliveries is checked across its
        // connections.
        let receipts = &mut state.history.deliveries;
        receipts.resize_with(state.clients.len(), Vec::new);
        let socket = &mut subscriber.connection.socket;
        self.client.receive_deliveries(socket, |payload, is_dup| {
            receipts[index].push(delivery_record(payload, filler, is_dup));
            state.clients[index].on_progress();
        })
    }
}

//! The publishers and consumers of `--check`. They record every publish and delivery in a shared
//! history, and survive the loss of their node as an application would.
//!
//! A client that loses its connection, or misses the server's heartbeats, connects to the next
//! node. A publisher then first sends again what was not confirmed. Each transmission of a message
//! is a publish *attempt*, and a body starts with the [`AttemptId`] of its attempt. After a fault
//! is repaired, a client returns to its *home* node, on which it has started.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use tokio::time::{Instant, sleep, timeout};
use warren_client::{Connection, Event, methods::basic_qos};
use warren_codec::amqp091::Method;

use super::history::{AttemptId, DeliveryRecord, History, PublishAttempt};
use super::{CALL_TIMEOUT, Shared, mqtt::Session};
use crate::connection;
use crate::options::Protocol;
use crate::template::{PublishTemplate, body_filler, read_prefix_if_intact};
use crate::{
    Error, consumer::ProtocolReceiver, meter::now_ns, publisher::ProtocolSender,
    rate_limiter::RateLimiter, topology::consume_method, uri::Uri, window::ConfirmWindow,
};

/// The shortest heartbeat timeout that AMQP can express. A peer counts as dead after twice this
/// time of silence.
const HEARTBEAT_S: u16 = 1;

/// The longest wait for the socket before a client publishes the messages that are due. Also the
/// delay before it tries the next node after a failure.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The key of a delivery whose body is not one that a publisher sent.
const DAMAGED_BODY_ID: AttemptId = (u32::MAX, 0);

/// The progress and the last error of one publisher or consumer, which the check's main task
/// watches.
pub(super) struct ClientStatus {
    /// When the client last got a confirm or a delivery.
    pub(super) last_progress_at: Instant,
    /// The longest time between two confirms or deliveries, since the last reset.
    longest_ended_pause: Duration,
    /// Why the client has last lost a connection or failed to connect, since the last reset.
    pub(super) last_error: Option<String>,
    /// Whether the client is a publisher with messages that are not confirmed yet.
    pub(super) awaits_confirms: bool,
}

impl ClientStatus {
    pub(super) fn new() -> Self {
        Self {
            last_progress_at: Instant::now(),
            longest_ended_pause: Duration::ZERO,
            last_error: None,
            awaits_confirms: false,
        }
    }

    /// Notes a confirm or a delivery, which ends the current pause.
    pub(super) fn on_progress(&mut self) {
        self.longest_ended_pause = self.longest_pause();
        self.last_progress_at = Instant::now();
    }

    /// Forgets the pauses and the error so far, so that the next fault is measured on its own.
    pub(super) fn reset_pause_and_error(&mut self) {
        self.longest_ended_pause = Duration::ZERO;
        self.last_error = None;
    }

    /// The longest time without a confirm or a delivery since the last reset, including the time
    /// since the latest one.
    pub(super) fn longest_pause(&self) -> Duration {
        self.longest_ended_pause
            .max(self.last_progress_at.elapsed())
    }
}

/// Runs the publisher or consumer with this index until its task is aborted, and reconnects
/// whenever its connection fails. The publishers have the first indexes.
pub(super) async fn run(shared: Arc<Shared>, index: u32) {
    let options = &shared.options;
    let mut client = FailoverClient::new(&shared, index);

    // The node that the client uses when all is well. The clients of one queue use different nodes.
    let home_node = (client.queue_index + index / options.queues) as usize % options.uri.len();
    let mut node = home_node;
    loop {
        let repairs_at_failover = if node == home_node {
            None
        } else {
            Some(shared.state.lock().repaired_fault_count)
        };

        let uri = &options.uri[node];
        match client.work_on_node(uri, repairs_at_failover).await {
            Ok(()) => node = home_node,
            Err(error) => {
                shared.state.lock().clients[index as usize].last_error = Some(error.to_string());
                node = (node + 1) % options.uri.len();
                sleep(POLL_INTERVAL).await;
            }
        }
    }
}

/// What a publisher or consumer keeps from one connection to the next.
struct FailoverClient<'a> {
    shared: &'a Shared,
    index: u32,
    queue_index: u32,
    /// A consumer does not use this.
    publisher_state: PublisherState,
    mqtt_session: Option<Session>,
    /// The number of connections that the client has opened so far.
    connection_count: u32,
}

/// A publisher's rate limit and unconfirmed messages, which it keeps from one connection to the
/// next.
struct PublisherState {
    rate_limiter: RateLimiter,
    /// The number of distinct messages so far. They are numbered from 1.
    message_count: u64,
    /// The numbers of the messages that are not confirmed.
    unconfirmed: BTreeSet<u64>,
}

impl<'a> FailoverClient<'a> {
    fn new(shared: &'a Shared, index: u32) -> Self {
        let options = &shared.options;
        let rate = options.rate.expect("--check requires --rate") / f64::from(options.publishers);
        Self {
            shared,
            index,
            queue_index: index % options.queues,
            publisher_state: PublisherState {
                rate_limiter: RateLimiter::new(rate, now_ns()),
                message_count: 0,
                unconfirmed: BTreeSet::new(),
            },
            mqtt_session: options.is_mqtt().then(|| Session::new(options, index)),
            connection_count: 0,
        }
    }

    /// Connects to the node at `uri`, and publishes or consumes there. If the client has failed
    /// over to this node, `repairs_at_failover` is the number of faults repaired so far. Returns
    /// `Ok` once another fault is repaired, so that the client returns to its original node. Fails
    /// if the connection fails.
    async fn work_on_node(
        &mut self,
        uri: &Uri,
        repairs_at_failover: Option<u32>,
    ) -> Result<(), Error> {
        let options = &self.shared.options;
        let is_publisher = self.index < options.publishers;

        // These are the values for AMQP 0-9-1. AMQP 1.0 and STOMP replace them below.
        let mut template = None;
        let mut sender = ProtocolSender::Amqp091;
        let mut receiver = None;
        let connection = if let Some(session) = &mut self.mqtt_session {
            session.resume(self.shared, uri).await?
        } else if !matches!(options.protocol, Protocol::Amqp10 | Protocol::Stomp) {
            connection::open_amqp091(uri, CALL_TIMEOUT, HEARTBEAT_S).await?
        } else if is_publisher {
            let (connection, mut templates, new_sender) =
                ProtocolSender::open(uri, options, &[options.queue_name(self.queue_index)]).await?;
            template = templates.pop();
            sender = new_sender;
            connection
        } else {
            let (connection, new_receiver) =
                ProtocolReceiver::open(uri, options, &[self.queue_index]).await?;
            receiver = new_receiver;
            connection
        };

        self.connection_count += 1;
        let mut client = ConnectedClient {
            shared: self.shared,
            index: self.index,
            queue_index: self.queue_index,
            connection,
            connection_number: self.connection_count,
            repairs_at_failover,
        };

        if let Some(session) = &mut self.mqtt_session {
            if is_publisher {
                session
                    .publish(&mut client, &mut self.publisher_state.rate_limiter)
                    .await?;
            } else {
                session.consume(&mut client).await?;
            }
            return crate::mqtt::close(&mut client.connection).await;
        }

        if is_publisher {
            client
                .publish(&mut self.publisher_state, template, &mut sender)
                .await?;
        } else {
            client.consume(&mut receiver).await?;
        }
        match &mut receiver {
            Some(receiver) => receiver.close(&mut client.connection).await,
            None => sender.close(&mut client.connection).await,
        }
    }
}

/// Builds the history's record of a delivery with this body. `filler` is the expected content of an
/// undamaged body, after the key at its start.
pub(super) fn delivery_record(body: &[u8], filler: &[u8], redelivered: bool) -> DeliveryRecord {
    DeliveryRecord {
        attempt_id: attempt_id_of_body(body, filler),
        redelivered,
    }
}

/// Reads the key of a publish attempt from a body. Returns [`DAMAGED_BODY_ID`] if no publisher can
/// have sent the body.
fn attempt_id_of_body(body: &[u8], filler: &[u8]) -> AttemptId {
    let Some((publisher, attempt)) = read_prefix_if_intact(body, filler) else {
        return DAMAGED_BODY_ID;
    };
    match u32::try_from(publisher) {
        Ok(publisher) => (publisher, attempt),
        Err(_) => DAMAGED_BODY_ID,
    }
}

/// A publisher or consumer on one connection. It works until the connection fails, or until it is
/// time to return to its original node after a failover.
pub(super) struct ConnectedClient<'a> {
    pub(super) shared: &'a Shared,
    /// The position of the client's [`ClientStatus`] in the shared state. For a publisher it is
    /// also its id in the history.
    pub(super) index: u32,
    pub(super) queue_index: u32,
    pub(super) connection: Connection,
    /// The number of this connection among the client's, which the history calls its channel.
    pub(super) connection_number: u32,
    /// The number of faults that had been repaired when the client failed over to this node. `None`
    /// if this is its original node.
    repairs_at_failover: Option<u32>,
}

impl ConnectedClient<'_> {
    /// Whether the client should return to its original node: it has failed over, and a fault has
    /// been repaired since.
    pub(super) fn should_return_to_home_node(&self) -> bool {
        self.repairs_at_failover
            .is_some_and(|repairs| repairs != self.shared.state.lock().repaired_fault_count)
    }

    /// Lets the socket read and write, for at most one [`POLL_INTERVAL`].
    pub(super) async fn poll_socket(&mut self) -> Result<(), Error> {
        if let Ok(result) = timeout(POLL_INTERVAL, self.connection.socket.write_and_read()).await {
            result?;
        }
        Ok(())
    }

    /// Publishes at the configured rate, and records each attempt and confirm in the history.
    /// `template` is `None` with AMQP 0-9-1, whose publish is encoded here.
    async fn publish(
        &mut self,
        publisher: &mut PublisherState,
        template: Option<PublishTemplate>,
        sender: &mut ProtocolSender,
    ) -> Result<(), Error> {
        let shared = self.shared;
        let options = &shared.options;
        let template = match template {
            Some(template) => template,
            None => {
                self.connection
                    .send(&Method::ConfirmSelect { no_wait: false });
                let frame_max = self.connection.tuning.frame_max;
                PublishTemplate::for_amqp091(
                    options,
                    options.queue_name(self.queue_index),
                    frame_max,
                )
            }
        };

        // In place of timestamps, the window has the numbers of the attempts, counted from 1.
        let mut window = ConfirmWindow::new(options.confirm);
        // These messages are sent again before any new one.
        let mut retries = publisher.unconfirmed.clone();
        while !self.should_return_to_home_node() {
            self.poll_socket().await?;
            let state = &mut *shared.state.lock();
            let sendings = state
                .history
                .publish_attempts
                .entry(self.index)
                .or_default();
            let status = &mut state.clients[self.index as usize];

            sender.read_confirms(&mut self.connection, |tag, multiple, is_ack| {
                let _unknown_tag = window.settle(tag, multiple, |attempt| {
                    let sending = &mut sendings[attempt as usize - 1];
                    sending.confirmed = is_ack;
                    if is_ack {
                        publisher.unconfirmed.remove(&sending.message_number);
                    } else {
                        retries.insert(sending.message_number);
                    }
                });
                if is_ack {
                    status.on_progress();
                }
                Ok(())
            })?;

            while window.unconfirmed_count() < options.confirm as usize
                && sender.send_credit(&self.connection) > 0
                && publisher.rate_limiter.due_count(now_ns()) > 0
            {
                let message_number = match retries.pop_first() {
                    Some(message) => message,
                    None if state.is_ending => break,
                    None => publisher.message_count + 1,
                };
                let attempt = sendings.len() as u64;
                let output = &mut self.connection.socket.output;
                sender.assign_id(template.append_copy(output, self.index.into(), attempt));

                sendings.push(PublishAttempt {
                    message_number,
                    channel: self.connection_number,
                    confirmed: false,
                });
                window.on_sent(1, attempt + 1);
                publisher.message_count = publisher.message_count.max(message_number);
                publisher.unconfirmed.insert(message_number);
                publisher.rate_limiter.on_sent(1);
            }
            status.awaits_confirms = !publisher.unconfirmed.is_empty();
        }
        Ok(())
    }

    /// Consumes, acknowledges, and records each delivery in the history. `receiver` is `None` with
    /// AMQP 0-9-1, whose consumer is started here.
    async fn consume(&mut self, receiver: &mut Option<ProtocolReceiver>) -> Result<(), Error> {
        let shared = self.shared;
        let options = &shared.options;
        let filler = body_filler(options.size);

        // In the history, each connection is a consumer of its own.
        let consumer = {
            let receipts = &mut shared.state.lock().history.deliveries;
            receipts.push(Vec::new());
            receipts.len() - 1
        };
        if receiver.is_none() {
            // Whole bodies are kept, so that damage anywhere in them is seen.
            self.connection.kept_body_bytes_max = Some(u64::MAX);
            self.connection.send(&basic_qos(options.prefetch));
            self.connection
                .send(&consume_method(options, self.queue_index));
        }

        while !self.should_return_to_home_node() {
            self.poll_socket().await?;
            let state = &mut *shared.state.lock();
            let history = &mut state.history;

            let previous_count = history.deliveries[consumer].len();
            match receiver {
                Some(receiver) => {
                    self.read_deliveries(receiver, &mut history.deliveries[consumer], &filler)?;
                }
                None => self.read_amqp091_deliveries(history, consumer, &filler)?,
            }
            if history.deliveries[consumer].len() > previous_count {
                state.clients[self.index as usize].on_progress();
            }
        }
        Ok(())
    }

    /// Records and acknowledges the AMQP 1.0 or STOMP deliveries that the socket has read.
    fn read_deliveries(
        &mut self,
        receiver: &mut ProtocolReceiver,
        receipts: &mut Vec<DeliveryRecord>,
        filler: &[u8],
    ) -> Result<(), Error> {
        let socket = &mut self.connection.socket;
        let mut attempt_id = DAMAGED_BODY_ID;
        let mut last_tag = None;
        let mut count = 0;
        while let Some((tag, redelivered)) =
            receiver.next_delivery(socket, |body| attempt_id = attempt_id_of_body(body, filler))?
        {
            receipts.push(DeliveryRecord {
                attempt_id,
                redelivered,
            });
            last_tag = Some(tag);
            count += 1;
        }

        if let Some(tag) = last_tag {
            receiver.acknowledge(socket, tag, count);
            receiver.renew_credit(socket);
        }
        Ok(())
    }

    /// Records and acknowledges the AMQP 0-9-1 deliveries that the socket has read. `consumer` is
    /// this connection's position in the history's list of deliveries.
    fn read_amqp091_deliveries(
        &mut self,
        history: &mut History,
        consumer: usize,
        filler: &[u8],
    ) -> Result<(), Error> {
        let mut last_tag = None;
        while let Some(event) = self.connection.next_event()? {
            if event != Event::Message {
                continue;
            }
            let message = &self.connection.message;
            let receipt = delivery_record(&message.body, filler, message.redelivered);
            history.deliveries[consumer].push(receipt);
            if self.shared.options.message_groups {
                history
                    .deliveries_in_order
                    .push((consumer, receipt.attempt_id));
            }
            last_tag = Some(message.delivery_tag);
        }

        if let Some(delivery_tag) = last_tag {
            self.connection.send(&Method::BasicAck {
                delivery_tag,
                multiple: true,
            });
        }
        Ok(())
    }
}

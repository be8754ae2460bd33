//! The publishers and consumers of `--check`. They record every publish and delivery in a shared
//! history, and survive the loss of their node as an application would.
//!
//! A client that loses its connection, or misses the server's heartbeats, connects to the next
//! node. A publisher then first sends again what was not confirmed. Each transmission of a message
//! is a publish *attempt*, and a body starts with the [`Key`] of its attempt. After a fault is
//! repaired, a client returns to its *home* node, on which it has started.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use tokio::time::{Instant, sleep, timeout};
use warren_client::{Connection, Event, methods::qos};
use warren_codec::amqp091::Method;

use super::history::{History, Key, Receipt, Sending};
use super::{CALL_TIMEOUT, Shared, mqtt::Session};
use crate::connection;
use crate::options::Protocol;
use crate::template::{Template, filler, numbers_of};
use crate::{
    Error, consumer::Receiver, meter::now_ns, pace::Pace, publisher::Sender, topology::consume,
    uri::Uri, window::Window,
};

/// The shortest heartbeat timeout that AMQP can express. A peer counts as dead after twice this
/// time of silence.
const HEARTBEAT_S: u16 = 1;

/// The longest wait for the socket before a client publishes the messages that are due. Also the
/// delay before it tries the next node after a failure.
const TICK: Duration = Duration::from_millis(10);

/// The key of a delivery whose body is not one that a publisher sent.
const DAMAGED: Key = (u32::MAX, 0);

/// The progress and the last error of one publisher or consumer, which the check's main task
/// watches.
pub(super) struct ClientStatus {
    /// When the client last got a confirm or a delivery.
    pub(super) progressed_at: Instant,
    /// The longest time between two confirms or deliveries, since the last reset.
    longest_ended_pause: Duration,
    /// Why the client has last lost a connection or failed to connect, since the last reset.
    pub(super) error: Option<String>,
    /// Whether the client is a publisher with messages that are not confirmed yet.
    pub(super) awaits_confirms: bool,
}

impl ClientStatus {
    pub(super) fn new() -> Self {
        Self {
            progressed_at: Instant::now(),
            longest_ended_pause: Duration::ZERO,
            error: None,
            awaits_confirms: false,
        }
    }

    /// Notes a confirm or a delivery, which ends the current pause.
    pub(super) fn on_progress(&mut self) {
        self.longest_ended_pause = self.longest_pause();
        self.progressed_at = Instant::now();
    }

    /// Forgets the pauses and the error so far, so that the next fault is measured on its own.
    pub(super) fn reset(&mut self) {
        self.longest_ended_pause = Duration::ZERO;
        self.error = None;
    }

    /// The longest time without a confirm or a delivery since the last reset, including the time
    /// since the latest one.
    pub(super) fn longest_pause(&self) -> Duration {
        self.longest_ended_pause.max(self.progressed_at.elapsed())
    }
}

/// Runs the publisher or consumer with this index until its task is aborted, and reconnects
/// whenever its connection fails. The publishers have the first indexes.
pub(super) async fn run(shared: Arc<Shared>, index: u32) {
    let options = &shared.options;
    let mut application = Application::new(&shared, index);

    // The node that the client uses when all is well. The clients of one queue use different nodes.
    let home_node = (application.queue + index / options.queues) as usize % options.uri.len();
    let mut node = home_node;
    loop {
        let repairs_at_failover = if node == home_node {
            None
        } else {
            Some(shared.state.lock().repaired_faults)
        };

        let uri = &options.uri[node];
        match application.work_on_node(uri, repairs_at_failover).await {
            Ok(()) => node = home_node,
            Err(error) => {
                shared.state.lock().clients[index as usize].error = Some(error.to_string());
                node = (node + 1) % options.uri.len();
                sleep(TICK).await;
            }
        }
    }
}

/// What a publisher or consumer keeps from one connection to the next.
struct Application<'a> {
    shared: &'a Shared,
    index: u32,
    queue: u32,
    /// Only a publisher uses the outbox.
    outbox: Outbox,
    mqtt_session: Option<Session>,
    /// The number of connections that the client has opened so far.
    connection_count: u32,
}

/// A publisher's rate limit and unconfirmed messages, which it keeps from one connection to the
/// next.
struct Outbox {
    pace: Pace,
    /// The number of distinct messages so far. They are numbered from 1.
    message_count: u64,
    /// The numbers of the messages that are not confirmed.
    unconfirmed: BTreeSet<u64>,
}

impl<'a> Application<'a> {
    fn new(shared: &'a Shared, index: u32) -> Self {
        let options = &shared.options;
        let rate = options.rate.expect("--check requires --rate") / f64::from(options.publishers);
        Self {
            shared,
            index,
            queue: index % options.queues,
            outbox: Outbox {
                pace: Pace::new(rate, now_ns()),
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
        let mut sender = Sender::Amqp091;
        let mut receiver = None;
        let connection = if let Some(session) = &mut self.mqtt_session {
            session.resume(self.shared, uri).await?
        } else if !matches!(options.protocol, Protocol::Amqp10 | Protocol::Stomp) {
            connection::open(uri, CALL_TIMEOUT, HEARTBEAT_S).await?
        } else if is_publisher {
            let (connection, mut templates, new_sender) =
                Sender::open(uri, options, &[options.queue_name(self.queue)]).await?;
            template = templates.pop();
            sender = new_sender;
            connection
        } else {
            let (connection, new_receiver) = Receiver::open(uri, options, &[self.queue]).await?;
            receiver = new_receiver;
            connection
        };

        self.connection_count += 1;
        let mut client = Client {
            shared: self.shared,
            index: self.index,
            queue: self.queue,
            connection,
            channel: self.connection_count,
            repairs_at_failover,
        };

        if let Some(session) = &mut self.mqtt_session {
            if is_publisher {
                session.publish(&mut client, &mut self.outbox.pace).await?;
            } else {
                session.consume(&mut client).await?;
            }
            return crate::mqtt::close(&mut client.connection).await;
        }

        if is_publisher {
            client
                .publish(&mut self.outbox, template, &mut sender)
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
pub(super) fn receipt(body: &[u8], filler: &[u8], redelivered: bool) -> Receipt {
    Receipt {
        key: key_of_body(body, filler),
        redelivered,
    }
}

/// Reads the key of a publish attempt from a body. Returns [`DAMAGED`] if no publisher can have
/// sent the body.
fn key_of_body(body: &[u8], filler: &[u8]) -> Key {
    let Some((publisher, attempt)) = numbers_of(body, filler) else {
        return DAMAGED;
    };
    match u32::try_from(publisher) {
        Ok(publisher) => (publisher, attempt),
        Err(_) => DAMAGED,
    }
}

/// A publisher or consumer on one connection. It works until the connection fails, or until it is
/// time to return to its original node after a failover.
pub(super) struct Client<'a> {
    pub(super) shared: &'a Shared,
    /// The position of the client's [`ClientStatus`] in the shared state. For a publisher it is
    /// also its id in the history.
    pub(super) index: u32,
    pub(super) queue: u32,
    pub(super) connection: Connection,
    /// The number of this connection among the client's, which the history calls its channel.
    pub(super) channel: u32,
    /// The number of faults that had been repaired when the client failed over to this node. `None`
    /// if this is its original node.
    repairs_at_failover: Option<u32>,
}

impl Client<'_> {
    /// Whether the client should return to its original node: it has failed over, and a fault has
    /// been repaired since.
    pub(super) fn should_return_home(&self) -> bool {
        self.repairs_at_failover
            .is_some_and(|repairs| repairs != self.shared.state.lock().repaired_faults)
    }

    /// Lets the socket read and write, for at most one [`TICK`].
    pub(super) async fn poll_socket(&mut self) -> Result<(), Error> {
        if let Ok(result) = timeout(TICK, self.connection.socket.turn()).await {
            result?;
        }
        Ok(())
    }

    /// Publishes at the outbox's pace, and records each attempt and confirm in the history.
    /// `template` is `None` with AMQP 0-9-1, whose publish is encoded here.
    async fn publish(
        &mut self,
        outbox: &mut Outbox,
        template: Option<Template>,
        sender: &mut Sender,
    ) -> Result<(), Error> {
        let shared = self.shared;
        let options = &shared.options;
        let template = match template {
            Some(template) => template,
            None => {
                self.connection
                    .send(&Method::ConfirmSelect { no_wait: false });
                let frame_max = self.connection.tuning.frame_max;
                Template::new(options, options.queue_name(self.queue), frame_max)
            }
        };

        // In place of timestamps, the window has the numbers of the attempts, counted from 1.
        let mut window = Window::new(options.confirm);
        // These messages are sent again before any new one.
        let mut retries = outbox.unconfirmed.clone();
        while !self.should_return_home() {
            self.poll_socket().await?;
            let state = &mut *shared.state.lock();
            let sendings = state.history.sendings.entry(self.index).or_default();
            let status = &mut state.clients[self.index as usize];

            sender.read(&mut self.connection, |tag, multiple, is_ack| {
                let _unknown_tag = window.settle(tag, multiple, |attempt| {
                    let sending = &mut sendings[attempt as usize - 1];
                    sending.confirmed = is_ack;
                    if is_ack {
                        outbox.unconfirmed.remove(&sending.message);
                    } else {
                        retries.insert(sending.message);
                    }
                });
                if is_ack {
                    status.on_progress();
                }
                Ok(())
            })?;

            while window.unconfirmed() < options.confirm as usize
                && sender.room(&self.connection) > 0
                && outbox.pace.due_count(now_ns()) > 0
            {
                let message = match retries.pop_first() {
                    Some(message) => message,
                    None if state.is_ending => break,
                    None => outbox.message_count + 1,
                };
                let attempt = sendings.len() as u64;
                let output = &mut self.connection.socket.output;
                sender.number(template.put(output, self.index.into(), attempt));

                sendings.push(Sending {
                    message,
                    channel: self.channel,
                    confirmed: false,
                });
                window.on_sent(1, attempt + 1);
                outbox.message_count = outbox.message_count.max(message);
                outbox.unconfirmed.insert(message);
                outbox.pace.on_sent(1);
            }
            status.awaits_confirms = !outbox.unconfirmed.is_empty();
        }
        Ok(())
    }

    /// Consumes, acknowledges, and records each delivery in the history. `receiver` is `None` with
    /// AMQP 0-9-1, whose consumer is started here.
    async fn consume(&mut self, receiver: &mut Option<Receiver>) -> Result<(), Error> {
        let shared = self.shared;
        let options = &shared.options;
        let filler = filler(options.size);

        // In the history, each connection is a consumer of its own.
        let consumer = {
            let receipts = &mut shared.state.lock().history.receipts;
            receipts.push(Vec::new());
            receipts.len() - 1
        };
        if receiver.is_none() {
            // Whole bodies are kept, so that damage anywhere in them is seen.
            self.connection.kept_bytes_max = Some(u64::MAX);
            self.connection.send(&qos(options.prefetch));
            self.connection.send(&consume(options, self.queue));
        }

        while !self.should_return_home() {
            self.poll_socket().await?;
            let state = &mut *shared.state.lock();
            let history = &mut state.history;

            let previous_count = history.receipts[consumer].len();
            match receiver {
                Some(receiver) => {
                    self.read_deliveries(receiver, &mut history.receipts[consumer], &filler)?;
                }
                None => self.read_amqp091_deliveries(history, consumer, &filler)?,
            }
            if history.receipts[consumer].len() > previous_count {
                state.clients[self.index as usize].on_progress();
            }
        }
        Ok(())
    }

    /// Records and acknowledges the AMQP 1.0 or STOMP deliveries that the socket has read.
    fn read_deliveries(
        &mut self,
        receiver: &mut Receiver,
        receipts: &mut Vec<Receipt>,
        filler: &[u8],
    ) -> Result<(), Error> {
        let socket = &mut self.connection.socket;
        let mut key = DAMAGED;
        let mut last_tag = None;
        let mut count = 0;
        while let Some((tag, redelivered)) =
            receiver.next_delivery(socket, |body| key = key_of_body(body, filler))?
        {
            receipts.push(Receipt { key, redelivered });
            last_tag = Some(tag);
            count += 1;
        }

        if let Some(tag) = last_tag {
            receiver.acknowledge(socket, tag, count);
            receiver.grant(socket);
        }
        Ok(())
    }

    /// Records and acknowledges the AMQP 0-9-1 deliveries that the socket has read. `consumer` is
    /// this connection's position in the history's receipts.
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
            let receipt = receipt(&message.body, filler, message.redelivered);
            history.receipts[consumer].push(receipt);
            if self.shared.options.message_groups {
                history.arrivals.push((consumer, receipt.key));
            }
            last_tag = Some(message.tag);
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

//! Publishers and consumers that record their history, and survive the loss of their node as an
//! application would.
//!
//! A client that loses its connection, or misses the server's heartbeats, connects to the next
//! node. A publisher then first sends again what was not confirmed. A body starts with the [`Key`]
//! of its publish attempt.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use tokio::time::{Instant, sleep, timeout};
use warren_client::{Connection, Event, Message, methods::qos};
use warren_codec::amqp091::Method;

use super::history::{Key, Receipt, Sending};
use super::{CALL_TIMEOUT, Shared, State, mqtt::Session};
use crate::connection;
use crate::options::Protocol;
use crate::template::{Template, filler, numbers_of};
use crate::{
    Error, consumer::Receiver, meter::now_ns, pace::Pace, publisher::Sender, topology::consume,
    window::Window,
};

/// The shortest heartbeat timeout that AMQP can express. A peer counts as dead after twice this
/// time of silence.
const HEARTBEAT_S: u16 = 1;

/// How often a client that hears nothing publishes what is due, or tries the next node.
const TICK: Duration = Duration::from_millis(10);

/// The key of a delivery whose body is not one that a publisher sent.
const DAMAGED: Key = (u32::MAX, 0);

/// What the run sees of a client.
pub(super) struct Watch {
    /// When it last got a confirm or a delivery.
    pub(super) progressed: Instant,
    /// The longest time between two of those, since the last reset.
    longest: Duration,
    /// Why it last lost a connection or got none, since the last reset.
    pub(super) error: Option<String>,
    /// Whether it is a publisher with messages that are not confirmed yet.
    pub(super) awaits_confirms: bool,
}

impl Watch {
    pub(super) fn new() -> Self {
        Self {
            progressed: Instant::now(),
            longest: Duration::ZERO,
            error: None,
            awaits_confirms: false,
        }
    }

    pub(super) fn on_progress(&mut self) {
        self.longest = self.longest_pause();
        self.progressed = Instant::now();
    }

    pub(super) fn reset(&mut self) {
        self.longest = Duration::ZERO;
        self.error = None;
    }

    /// The longest pause since the last reset, including one that still lasts.
    pub(super) fn longest_pause(&self) -> Duration {
        self.longest.max(self.progressed.elapsed())
    }
}

/// Works as the client with this index, until its task is aborted.
pub(super) async fn run(shared: Arc<Shared>, index: u32) {
    let options = &shared.options;
    let rate = options.rate.expect("--check requires --rate") / f64::from(options.publishers);
    let mut outbox = Outbox {
        pace: Pace::new(rate, now_ns()),
        messages: 0,
        unconfirmed: BTreeSet::new(),
    };
    let mut session = options.is_mqtt().then(|| Session::new(options, index));
    let mut channel = 0;
    let queue = index % options.queues;
    // The node that the client uses when all is well. The clients of one queue use different nodes.
    let home = (queue + index / options.queues) as usize % options.uri.len();
    let mut node = home;
    loop {
        let away_since = (node != home).then(|| shared.state().repaired);
        let served = async {
            let uri = &options.uri[node];
            let is_publisher = index < options.publishers;
            let mut template = None;
            let mut sender = Sender::Amqp091;
            let mut receiver = None;
            let connection = match (&mut session, options.protocol) {
                (Some(session), _) => session.resume(&shared, uri).await?,
                (None, Protocol::Amqp10 | Protocol::Stomp) if is_publisher => {
                    let (connection, mut templates, link) =
                        Sender::open(uri, options, &[options.queue_name(queue)]).await?;
                    template = templates.pop();
                    sender = link;
                    connection
                }
                (None, Protocol::Amqp10 | Protocol::Stomp) => {
                    let (connection, link) = Receiver::open(uri, options, &[queue]).await?;
                    receiver = link;
                    connection
                }
                (None, _) => connection::open(uri, CALL_TIMEOUT, HEARTBEAT_S).await?,
            };
            channel += 1;
            let mut client = Client {
                shared: &shared,
                index,
                queue,
                connection,
                channel,
                away_since,
            };
            match (&mut session, is_publisher) {
                (Some(session), true) => session.publish(&mut client, &mut outbox.pace).await,
                (Some(session), false) => session.consume(&mut client).await,
                (None, true) => client.publish(&mut outbox, template, &mut sender).await,
                (None, false) => client.consume(&mut receiver).await,
            }?;
            match &mut receiver {
                _ if options.is_mqtt() => crate::mqtt::close(&mut client.connection).await,
                Some(receiver) => receiver.close(&mut client.connection).await,
                None => sender.close(&mut client.connection).await,
            }
        };
        if let Err(error) = served.await {
            shared.state().watches[index as usize].error = Some(error.to_string());
            node = (node + 1) % options.uri.len();
            sleep(TICK).await;
        } else {
            node = home;
        }
    }
}

/// The record of a delivery with this body.
pub(super) fn receipt(body: &[u8], filler: &[u8], redelivered: bool) -> Receipt {
    let key =
        numbers_of(body, filler).and_then(|(id, attempt)| Some((id.try_into().ok()?, attempt)));
    Receipt {
        key: key.unwrap_or(DAMAGED),
        redelivered,
    }
}

/// What a publisher keeps from one connection to the next.
struct Outbox {
    pace: Pace,
    /// The number of distinct messages so far, and those of them that are not confirmed.
    messages: u64,
    unconfirmed: BTreeSet<u64>,
}

/// A client on one connection. It works until that fails or it is time to return to the client's
/// own node.
pub(super) struct Client<'a> {
    pub(super) shared: &'a Shared,
    /// The position of its [`Watch`], and a publisher's id.
    pub(super) index: u32,
    pub(super) queue: u32,
    pub(super) connection: Connection,
    /// The number of the client's connections so far.
    pub(super) channel: u32,
    /// If the client has failed over: the number of faults that were repaired before.
    away_since: Option<u32>,
}

impl Client<'_> {
    /// Gives the socket a turn. Returns false instead if the client should return to its own node.
    pub(super) async fn turn(&mut self) -> Result<bool, Error> {
        let stays = self
            .away_since
            .is_none_or(|repaired| repaired == self.shared.state().repaired);
        if stays {
            timeout(TICK, self.connection.socket.turn())
                .await
                .unwrap_or(Ok(()))?;
        }
        Ok(stays)
    }

    /// AMQP 0-9-1 has no `template` yet.
    async fn publish(
        &mut self,
        outbox: &mut Outbox,
        template: Option<Template>,
        sender: &mut Sender,
    ) -> Result<(), Error> {
        let options = &self.shared.options;
        let template = template.unwrap_or_else(|| {
            self.connection
                .send(&Method::ConfirmSelect { no_wait: false });
            Template::new(
                options,
                options.queue_name(self.queue),
                self.connection.tuning.frame_max,
            )
        });
        // In place of timestamps, the window has the numbers of the attempts, counted from 1.
        let mut window = Window::new(options.confirm);
        // The messages to send again before any new one.
        let mut again = outbox.unconfirmed.clone();
        while self.turn().await? {
            let State {
                history,
                watches,
                is_ending,
                ..
            } = &mut *self.shared.state();
            let sendings = history.sendings.entry(self.index).or_default();
            let watch = &mut watches[self.index as usize];
            sender.read(&mut self.connection, |tag, multiple, is_ack| {
                let _unknown_tag = window.settle(tag, multiple, |attempt| {
                    let sending = &mut sendings[attempt as usize - 1];
                    sending.confirmed = is_ack;
                    if is_ack {
                        outbox.unconfirmed.remove(&sending.message)
                    } else {
                        again.insert(sending.message)
                    };
                });
                if is_ack {
                    watch.on_progress();
                }
                Ok(())
            })?;
            while window.unconfirmed() < options.confirm as usize
                && sender.room(&self.connection) > 0
                && outbox.pace.due(now_ns()) > 0
                && let Some(message) = again
                    .pop_first()
                    .or_else(|| (!*is_ending).then_some(outbox.messages + 1))
            {
                let frames = template.put(
                    &mut self.connection.socket.output,
                    self.index.into(),
                    sendings.len() as u64,
                );
                sender.number(frames);
                sendings.push(Sending {
                    message,
                    channel: self.channel,
                    confirmed: false,
                });
                window.sent(1, sendings.len() as u64);
                outbox.messages = outbox.messages.max(message);
                outbox.unconfirmed.insert(message);
                outbox.pace.sent(1);
            }
            watch.awaits_confirms = !outbox.unconfirmed.is_empty();
        }
        Ok(())
    }

    /// AMQP 0-9-1 has no `link`.
    async fn consume(&mut self, link: &mut Option<Receiver>) -> Result<(), Error> {
        let options = &self.shared.options;
        let filler = filler(self.shared.options.size);
        // The position of this connection's receipts in the history.
        let position = {
            let receipts = &mut self.shared.state().history.receipts;
            receipts.push(Vec::new());
            receipts.len() - 1
        };
        if link.is_none() {
            self.connection.kept_bytes_max = Some(u64::MAX);
            self.connection.send(&qos(options.prefetch));
            self.connection.send(&consume(options, self.queue));
        }
        while self.turn().await? {
            let State {
                history, watches, ..
            } = &mut *self.shared.state();
            let mut last = None;
            let receipts = &mut history.receipts[position];
            let connection = &mut self.connection;
            if let Some(link) = link {
                let before = receipts.len();
                let mut key = DAMAGED;
                while let Some((id, redelivered)) = link
                    .next_delivery(&mut connection.socket, |body| {
                        key = receipt(body, &filler, false).key
                    })?
                {
                    receipts.push(Receipt { key, redelivered });
                    last = Some(id);
                }
                if let Some(id) = last {
                    link.acknowledge(&mut connection.socket, id, (receipts.len() - before) as u32);
                    link.grant(&mut connection.socket);
                }
            } else {
                while let Some(event) = connection.next_event()? {
                    if event == Event::Message {
                        let Message {
                            tag,
                            redelivered,
                            ref body,
                            ..
                        } = connection.message;
                        let receipt = receipt(body, &filler, redelivered);
                        receipts.push(receipt);
                        history
                            .arrivals
                            .extend(options.message_groups.then_some((position, receipt.key)));
                        last = Some(tag);
                    }
                }
                if let Some(delivery_tag) = last {
                    connection.send(&Method::BasicAck {
                        delivery_tag,
                        multiple: true,
                    });
                }
            }
            if last.is_some() {
                watches[self.index as usize].on_progress();
            }
        }
        Ok(())
    }
}

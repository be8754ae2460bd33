//! One connection that publishes.
//!
//! A *template* is a publish that is encoded once, and copied for each message. The *window* tracks
//! the unconfirmed messages, and limits their number.

use std::time::Duration;

use tokio::{task::yield_now, time::timeout};
use warren_client::{Connection, Event};
use warren_codec::amqp091::{Method, ShortStr};

use crate::connection::{self, GOODBYE, Stop};
use crate::meter::{Meter, MetricGroup, now_ns};
use crate::mqtt::sender::Arrivals;
use crate::options::{Options, Protocol};
use crate::template::{PUBLISHER_BIT, Template};
use crate::{
    Error, amqp10, mqtt, pace::Pace, stomp, stream, topology::routing_keys, unexpected, uri::Uri,
    window::Window,
};

/// The size of a write batch. Smaller batches cost more system calls; larger ones add queueing
/// delay to the latencies.
const BATCH_LEN: usize = 64 * 1024;

/// A connection that publishes as fast as its rate, its window and the server allow.
pub(super) struct Publisher {
    connection: Connection,
    /// One pre-encoded publish for each queue or routing key. They are used round-robin. Never
    /// empty.
    templates: Vec<Template>,
    sender: Sender,
    /// The sequence number of the first message.
    first_number: u64,
    /// The number of messages sent so far.
    sent: u64,
    /// This publisher's share of `--messages`; `u64::MAX` without that option.
    share: u64,
    /// The unconfirmed messages; `None` if confirms are off.
    window: Option<Window>,
    /// This publisher's rate limit, in messages per second.
    rate: Option<f64>,
    meter: Meter,
}

/// The part of a publisher's state that depends on its protocol.
pub(super) enum Sender {
    Amqp091,
    Amqp10(amqp10::sender::Sender),
    Mqtt(Box<mqtt::sender::Sender>),
    Stomp(Box<stomp::Client>),
    Stream(Box<stream::Client>),
}

impl Sender {
    /// Connects with AMQP 1.0, STOMP or the stream protocol, and encodes a message for each routing
    /// key.
    pub(super) async fn open(
        uri: &Uri,
        options: &Options,
        keys: &[ShortStr],
    ) -> Result<(Connection, Vec<Template>, Self), Error> {
        if options.protocol == Protocol::Stream {
            let (connection, template, client) =
                stream::Client::sender(uri, options, &keys[0]).await?;
            return Ok((connection, vec![template], Self::Stream(Box::new(client))));
        }
        if options.protocol == Protocol::Stomp {
            let (connection, templates, client) = stomp::Client::sender(uri, options, keys).await?;
            return Ok((connection, templates, Self::Stomp(Box::new(client))));
        }
        let (connection, templates, sender) =
            amqp10::sender::Sender::open(uri, options, keys).await?;
        Ok((connection, templates, Self::Amqp10(sender)))
    }

    /// How many more messages the protocol's flow control allows the publisher to send now.
    pub(super) fn room(&self, connection: &Connection) -> u64 {
        match self {
            Self::Amqp091 if !connection.is_flowing => 0,
            Self::Amqp091 | Self::Stomp(_) | Self::Stream(_) => u64::MAX,
            Self::Amqp10(sender) => sender.room(),
            Self::Mqtt(sender) => sender.room(),
        }
    }

    /// Writes the next delivery id, packet id or similar into a publish that was just copied from
    /// its template.
    pub(super) fn number(&mut self, frames: &mut [u8]) {
        match self {
            Self::Amqp091 => {}
            Self::Amqp10(sender) => sender.number(frames),
            Self::Mqtt(sender) => sender.number(frames),
            Self::Stomp(client) => client.number(frames),
            Self::Stream(client) => client.number(frames),
        }
    }

    /// Parses what the socket has read, and calls `confirm(tag, multiple, is_ack)` for each
    /// confirm. With `multiple`, the confirm covers all earlier tags too.
    pub(super) fn read(
        &mut self,
        connection: &mut Connection,
        mut confirm: impl FnMut(u64, bool, bool) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let socket = &mut connection.socket;
        let confirm_one = |tag, is_accepted| confirm(tag, false, is_accepted);
        match self {
            Self::Amqp091 => {}
            Self::Amqp10(sender) => return sender.read(socket, confirm_one),
            Self::Mqtt(sender) => return sender.read(socket, confirm_one),
            Self::Stomp(client) => return client.read(socket, confirm_one),
            Self::Stream(client) => return client.read(socket, confirm_one),
        }
        while let Some(event) = connection.next_event()? {
            match event {
                Event::Confirm {
                    tag,
                    multiple,
                    is_ack,
                } => confirm(tag, multiple, is_ack)?,
                Event::Reply(method) if matches!(*method, Method::ConfirmSelectOk {}) => {}
                Event::Reply(method) => return Err(unexpected(method.name())),
                Event::BodyStart(_) | Event::Message => return Err(unexpected("basic.deliver")),
            }
        }
        Ok(())
    }

    pub(super) async fn close(&mut self, connection: &mut Connection) -> Result<(), Error> {
        match self {
            Self::Amqp091 => Ok(connection.close(GOODBYE).await?),
            Self::Amqp10(_) => amqp10::close(connection).await,
            Self::Mqtt(_) => mqtt::close(connection).await,
            Self::Stomp(client) => client.close(connection).await,
            Self::Stream(client) => client.close(connection).await,
        }
    }
}

impl Publisher {
    /// Connects publisher number `index`, and encodes a message for each of its routing keys.
    pub(super) async fn open(
        options: &Options,
        index: u32,
        meter: Meter,
        arrivals: &Arrivals,
    ) -> Result<Self, Error> {
        let uri = options.uri_of(index);
        let keys = routing_keys(options, index);
        let (connection, templates, sender) = if options.is_mqtt() {
            let (connection, templates, sender) =
                mqtt::sender::Sender::open(options, index, arrivals.clone()).await?;
            (connection, templates, Sender::Mqtt(Box::new(sender)))
        } else if options.protocol != Protocol::Amqp091 {
            Sender::open(uri, options, &keys).await?
        } else {
            let mut connection = connection::open(uri, options.stall(), 0).await?;
            if options.confirm > 0 {
                connection
                    .call(&Method::ConfirmSelect { no_wait: false })
                    .await?;
            }
            let frame_max = connection.tuning.frame_max;
            let templates = keys
                .into_iter()
                .map(|key| Template::new(options, key, frame_max))
                .collect();
            (connection, templates, Sender::Amqp091)
        };
        let share = options
            .messages
            .map_or(u64::MAX, |messages| options.share_of(messages, index));
        let window = (options.confirm > 0).then(|| Window::new(options.confirm));
        let rate = options
            .rate
            .map(|rate| rate / f64::from(options.publishers));
        let first_number = u64::from(index) << PUBLISHER_BIT;
        Ok(Self {
            connection,
            templates,
            sender,
            first_number,
            sent: 0,
            share,
            window,
            rate,
            meter,
        })
    }

    /// Publishes until told to stop or all messages are sent, then waits for the outstanding
    /// confirms.
    pub(super) async fn run(mut self, mut stop: Stop) -> Result<(), Error> {
        let mut pace = self.rate.map(|rate| Pace::new(rate, now_ns()));
        // Credit may have arrived together with the last answer of the handshake.
        self.read()?;
        loop {
            let left = if stop.is_terminated() {
                0
            } else {
                self.share - self.sent
            };
            if left == 0 && self.unconfirmed() == 0 && self.connection.socket.is_flushed() {
                return self.sender.close(&mut self.connection).await;
            }

            let now = now_ns();
            let room = left.min(self.room());
            let due = match &mut pace {
                Some(pace) => room.min(pace.due_count(now)),
                None => room,
            };
            let batch = if due > 0 && self.connection.socket.is_flushed() {
                self.write(due, now)
            } else {
                0
            };
            if let Some(pace) = &mut pace {
                pace.on_sent(batch);
            }

            // Wait for the socket, and for whatever else holds the next message back.
            let socket_progress = connection::turn(&mut self.connection.socket, &mut stop);
            match (&pace, &self.sender) {
                (Some(pace), _) if due == 0 && room > 0 => {
                    let until_due = Duration::from_nanos(pace.next_due_ns().saturating_sub(now));
                    if let Ok(result) = timeout(until_due, socket_progress).await {
                        result?;
                    }
                }
                (_, Sender::Mqtt(sender)) if room == 0 => tokio::select! {
                    result = socket_progress => result?,
                    () = sender.arrival() => {}
                },
                _ => socket_progress.await?,
            }
            self.read()?;
            if due > batch {
                // Let the consumers run, even though this publisher could send more.
                yield_now().await;
            }
        }
    }

    fn unconfirmed(&self) -> usize {
        self.window.as_ref().map_or(0, Window::unconfirmed)
    }

    /// How many more messages may be sent now, under both the server's flow control and the limit
    /// on unconfirmed messages.
    fn room(&self) -> u64 {
        let credit = self.sender.room(&self.connection);
        self.window
            .as_ref()
            .map_or(credit, |window| credit.min(window.room() as u64))
    }

    /// Appends a batch of at most `due` messages with the timestamp `now` to the output, and
    /// returns their number.
    fn write(&mut self, due: u64, now: u64) -> u64 {
        let out = &mut self.connection.socket.output;

        // The stream protocol puts a whole batch into one frame. Reserve room for the frame's head,
        // which is filled in afterwards.
        let is_stream = matches!(self.sender, Sender::Stream(_));
        let batch_start = out.len();
        if is_stream {
            out.resize(batch_start + stream::HEAD_LEN, 0);
        }
        let mut batch = 0;
        while batch < due && out.len() < BATCH_LEN {
            let template = &self.templates[self.sent as usize % self.templates.len()];
            let frames = template.put(out, now, self.first_number + self.sent);
            self.sender.number(frames);
            self.sent += 1;
            batch += 1;
        }
        if is_stream {
            stream::Client::enclose(&mut out[batch_start..], batch);
        }

        if let Some(window) = &mut self.window {
            window.on_sent(batch as usize, now);
        }
        let totals = &mut self.meter.lock().totals;
        totals.published.add(batch, now);
        totals.unconfirmed = self.unconfirmed();
        batch
    }

    /// Counts the confirms that the socket has read, and records their latencies.
    fn read(&mut self) -> Result<(), Error> {
        if self.connection.socket.unparsed().is_empty() {
            return Ok(());
        }
        let now = now_ns();
        let MetricGroup {
            totals,
            confirm_latencies,
            ..
        } = &mut *self.meter.lock();
        self.sender
            .read(&mut self.connection, |tag, multiple, is_ack| {
                let window = self
                    .window
                    .as_mut()
                    .ok_or_else(|| unexpected("a confirm"))?;
                let count = window
                    .settle(tag, multiple, |stamp| confirm_latencies.record(stamp, now))
                    .map_err(|_| unexpected("a confirm for a message that was never published"))?;
                if is_ack {
                    totals.confirmed.add(count, now);
                } else {
                    totals.nacked.add(count, now);
                }
                totals.unconfirmed = window.unconfirmed();
                Ok(())
            })
    }
}

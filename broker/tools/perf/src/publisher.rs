//! One connection that publishes.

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

pub(super) struct Publisher {
    connection: Connection,
    /// One pre-encoded publish per queue or routing key, used in turn; not empty.
    templates: Vec<Template>,
    sender: Sender,
    /// The sequence number of the first message.
    first: u64,
    /// The number of messages sent, and of all that are to be sent.
    sent: u64,
    share: u64,
    /// The unconfirmed messages; `None` if confirms are off.
    window: Option<Window>,
    /// This publisher's rate limit, in messages per second.
    rate: Option<f64>,
    meter: Meter,
}

/// What a protocol adds to the connection.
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

    /// How many messages the server allows now.
    pub(super) fn room(&self, connection: &Connection) -> u64 {
        match self {
            Self::Amqp091 if !connection.is_flowing => 0,
            Self::Amqp091 | Self::Stomp(_) | Self::Stream(_) => u64::MAX,
            Self::Amqp10(sender) => sender.room(),
            Self::Mqtt(sender) => sender.room(),
        }
    }

    /// Gives the copy of a template the next number.
    pub(super) fn number(&mut self, frames: &mut [u8]) {
        match self {
            Self::Amqp091 => {}
            Self::Amqp10(sender) => sender.number(frames),
            Self::Mqtt(sender) => sender.number(frames),
            Self::Stomp(client) => client.number(frames),
            Self::Stream(client) => client.number(frames),
        }
    }

    /// Tells `confirm` of each confirm: its tag, whether it covers all earlier ones, and whether it
    /// is positive.
    pub(super) fn read(
        &mut self,
        connection: &mut Connection,
        mut confirm: impl FnMut(u64, bool, bool) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let (socket, confirm_one) = (&mut connection.socket, |tag, is_accepted| {
            confirm(tag, false, is_accepted)
        });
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
            (
                connection,
                keys.into_iter()
                    .map(|key| Template::new(options, key, frame_max))
                    .collect(),
                Sender::Amqp091,
            )
        };
        let share = options
            .messages
            .map_or(u64::MAX, |messages| options.share_of(messages, index));
        let window = (options.confirm > 0).then(|| Window::new(options.confirm));
        let rate = options
            .rate
            .map(|rate| rate / f64::from(options.publishers));
        let first = u64::from(index) << PUBLISHER_BIT;
        Ok(Self {
            connection,
            templates,
            sender,
            first,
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
            let due = pace.as_mut().map_or(room, |pace| room.min(pace.due(now)));
            let batch = if due > 0 && self.connection.socket.is_flushed() {
                self.write(due, now)
            } else {
                0
            };
            pace.iter_mut().for_each(|pace| pace.sent(batch));
            let wait_ns = pace
                .as_ref()
                .filter(|_| due == 0 && room > 0)
                .map(|pace| pace.next().saturating_sub(now));
            let turn = connection::turn(&mut self.connection.socket, &mut stop);
            match (wait_ns, &self.sender) {
                // The timeout is not an error: the next message is due.
                (Some(wait_ns), _) => timeout(Duration::from_nanos(wait_ns), turn)
                    .await
                    .unwrap_or(Ok(()))?,
                (None, Sender::Mqtt(sender)) if room == 0 => tokio::select! {
                    turned = turn => turned?,
                    () = sender.arrival() => {}
                },
                (None, _) => turn.await?,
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

    /// How many messages the server and the window allow now.
    fn room(&self) -> u64 {
        let credit = self.sender.room(&self.connection);
        self.window
            .as_ref()
            .map_or(credit, |window| credit.min(window.room() as u64))
    }

    /// Appends a batch of at most `due` messages, and returns their number.
    fn write(&mut self, due: u64, now: u64) -> u64 {
        let out = &mut self.connection.socket.output;
        let mut batch = 0;
        let frame_at = matches!(self.sender, Sender::Stream(_)).then(|| out.len());
        frame_at
            .into_iter()
            .for_each(|at| out.resize(at + stream::HEAD_LEN, 0));
        while batch < due && out.len() < BATCH_LEN {
            let frames = self.templates[self.sent as usize % self.templates.len()].put(
                out,
                now,
                self.first + self.sent,
            );
            self.sender.number(frames);
            self.sent += 1;
            batch += 1;
        }
        frame_at
            .into_iter()
            .for_each(|at| stream::Client::enclose(&mut out[at..], batch));
        if let Some(window) = &mut self.window {
            window.sent(batch as usize, now);
        }
        let totals = &mut self.meter.lock().totals;
        totals.published.add(batch, now);
        totals.unconfirmed = self.unconfirmed();
        batch
    }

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
                let count =
                    window.settle(tag, multiple, |stamp| confirm_latencies.record(stamp, now));
                let count = count
                    .map_err(|_| unexpected("a confirm for a message that was never published"))?;
                if is_ack {
                    &mut totals.confirmed
                } else {
                    &mut totals.nacked
                }
                .add(count, now);
                totals.unconfirmed = window.unconfirmed();
                Ok(())
            })
    }
}

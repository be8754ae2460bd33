//! One connection that publishes.
//!
//! A *template* is a publish that is encoded once, and copied for each message. The *window* tracks
//! the unconfirmed messages, and limits their number.

use std::time::Duration;

use tokio::{task::yield_now, time::timeout};
use warren_client::{Connection, Event};
use warren_codec::amqp091::{Method, ShortStr};

use crate::connection::{self, CLOSE_REASON, StopSignal};
use crate::meter::{ConnectionMetrics, Meter, now_ns};
use crate::mqtt::sender::DeliveryCounters;
use crate::options::{Options, Protocol};
use crate::template::{PUBLISHER_INDEX_SHIFT, PublishTemplate};
use crate::{
    Error, amqp10, mqtt, rate_limiter::RateLimiter, stomp, stream, topology::routing_keys,
    unexpected_from_server, uri::Uri, window::ConfirmWindow,
};

/// The size of a write batch. Smaller batches cost more system calls; larger ones add queueing
/// delay to the latencies.
const WRITE_BATCH_BYTES: usize = 64 * 1024;

/// A connection that publishes as fast as its rate, its window and the server allow.
pub(super) struct Publisher {
    connection: Connection,
    /// One pre-encoded publish for each queue or routing key. They are used round-robin. Never
    /// empty.
    templates: Vec<PublishTemplate>,
    sender: ProtocolSender,
    /// The sequence number of the first message.
    first_sequence_number: u64,
    /// The number of messages sent so far.
    sent_count: u64,
    /// This publisher's share of `--messages`; `u64::MAX` without that option.
    messages_to_send: u64,
    /// The unconfirmed messages; `None` if confirms are off.
    confirm_window: Option<ConfirmWindow>,
    /// This publisher's rate limit, in messages per second.
    messages_per_s: Option<f64>,
    meter: Meter,
}

/// The part of a publisher's state that depends on its protocol.
pub(super) enum ProtocolSender {
    Amqp091,
    Amqp10(amqp10::sender::Sender),
    Mqtt(Box<mqtt::sender::Sender>),
    Stomp(Box<stomp::Client>),
    Stream(Box<stream::Client>),
}

impl ProtocolSender {
    /// Connects with AMQP 1.0, STOMP or the stream protocol, and encodes a message for each routing
    /// key.
    pub(super) async fn open(
        uri: &Uri,
        options: &Options,
        keys: &[ShortStr],
    ) -> Result<(Connection, Vec<PublishTemplate>, Self), Error> {
        if options.protocol == Protocol::Stream {
            let (connection, template, client) =
                stream::Client::open_publisher(uri, options, &keys[0]).await?;
            return Ok((connection, vec![template], Self::Stream(Box::new(client))));
        }
        if options.protocol == Protocol::Stomp {
            let (connection, templates, client) =
                stomp::Client::open_publisher(uri, options, keys).await?;
            return Ok((connection, templates, Self::Stomp(Box::new(client))));
        }
        let (connection, templates, sender) =
            amqp10::sender::Sender::open(uri, options, keys).await?;
        Ok((connection, templates, Self::Amqp10(sender)))
    }

    /// How many more messages the protocol's flow control allows the publisher to send now.
    pub(super) fn send_credit(&self, connection: &Connection) -> u64 {
        match self {
            Self::Amqp091 if !connection.is_flow_active => 0,
            Self::Amqp091 | Self::Stomp(_) | Self::Stream(_) => u64::MAX,
            Self::Amqp10(sender) => sender.send_credit(),
            Self::Mqtt(sender) => sender.send_credit(),
        }
    }

    /// Writes the next delivery id, packet id or similar into a publish that was just copied from
    /// its template.
    pub(super) fn assign_id(&mut self, frames: &mut [u8]) {
        match self {
            Self::Amqp091 => {}
            Self::Amqp10(sender) => sender.assign_id(frames),
            Self::Mqtt(sender) => sender.assign_id(frames),
            Self::Stomp(client) => client.assign_id(frames),
            Self::Stream(client) => client.assign_id(frames),
        }
    }

    /// Parses what the socket has read, and calls `confirm(tag, multiple, is_ack)` for each
    /// confirm. With `multiple`, the confirm covers all earlier tags too.
    pub(super) fn read_confirms(
        &mut self,
        connection: &mut Connection,
        mut confirm: impl FnMut(u64, bool, bool) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let socket = &mut connection.socket;
        let confirm_one = |tag, is_accepted| confirm(tag, false, is_accepted);
        match self {
            Self::Amqp091 => {}
            Self::Amqp10(sender) => return sender.read_confirms(socket, confirm_one),
            Self::Mqtt(sender) => return sender.read_confirms(socket, confirm_one),
            Self::Stomp(client) => return client.read_confirms(socket, confirm_one),
            Self::Stream(client) => return client.read_confirms(socket, confirm_one),
        }
        while let Some(event) = connection.next_event()? {
            match event {
                Event::Confirm {
                    tag,
                    multiple,
                    is_ack,
                } => confirm(tag, multiple, is_ack)?,
                Event::Reply(method) if matches!(*method, Method::ConfirmSelectOk {}) => {}
                Event::Reply(method) => return Err(unexpected_from_server(method.name())),
                Event::BodyStart(_) | Event::Message => {
                    return Err(unexpected_from_server("basic.deliver"));
                }
            }
        }
        Ok(())
    }

    pub(super) async fn close(&mut self, connection: &mut Connection) -> Result<(), Error> {
        match self {
            Self::Amqp091 => Ok(connection.close(CLOSE_REASON).await?),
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
        arrivals: &DeliveryCounters,
    ) -> Result<Self, Error> {
        let uri = options.uri_for_connection(index);
        let keys = routing_keys(options, index);
        let (connection, templates, sender) = if options.is_mqtt() {
            let (connection, templates, sender) =
                mqtt::sender::Sender::open(options, index, arrivals.clone()).await?;
            (
                connection,
                templates,
                ProtocolSender::Mqtt(Box::new(sender)),
            )
        } else if options.protocol != Protocol::Amqp091 {
            ProtocolSender::open(uri, options, &keys).await?
        } else {
            let mut connection = connection::open_amqp091(uri, options.stall_timeout(), 0).await?;
            if options.confirm > 0 {
                connection
                    .call(&Method::ConfirmSelect { no_wait: false })
                    .await?;
            }
            let frame_max = connection.tuning.frame_max;
            let templates = keys
                .into_iter()
                .map(|key| PublishTemplate::for_amqp091(options, key, frame_max))
                .collect();
            (connection, templates, ProtocolSender::Amqp091)
        };
        let messages_to_send = options.messages.map_or(u64::MAX, |messages| {
            options.publisher_share(messages, index)
        });
        let confirm_window = (options.confirm > 0).then(|| ConfirmWindow::new(options.confirm));
        let messages_per_s = options
            .rate
            .map(|rate| rate / f64::from(options.publishers));
        let first_sequence_number = u64::from(index) << PUBLISHER_INDEX_SHIFT;
        Ok(Self {
            connection,
            templates,
            sender,
            first_sequence_number,
            sent_count: 0,
            messages_to_send,
            confirm_window,
            messages_per_s,
            meter,
        })
    }

    /// Publishes until told to stop or all messages are sent, then waits for the outstanding
    /// confirms.
    pub(super) async fn run(mut self, mut stop: StopSignal) -> Result<(), Error> {
        let mut pace = self
            .messages_per_s
            .map(|rate| RateLimiter::new(rate, now_ns()));
        // Credit may have arrived together with the last answer of the handshake.
        self.handle_confirms()?;
        loop {
            let left = if stop.is_terminated() {
                0
            } else {
                self.messages_to_send - self.sent_count
            };
            if left == 0 && self.unconfirmed_count() == 0 && self.connection.socket.is_flushed() {
                return self.sender.close(&mut self.connection).await;
            }

            let now = now_ns();
            let room = left.min(self.sendable_count());
            let due = match &mut pace {
                Some(pace) => room.min(pace.due_count(now)),
                None => room,
            };
            let batch = if due > 0 && self.connection.socket.is_flushed() {
                self.write_batch(due, now)
            } else {
                0
            };
            if let Some(pace) = &mut pace {
                pace.on_sent(batch);
            }

            // Wait for the socket, and for whatever else holds the next message back.
            let socket_progress =
                connection::do_io_unless_stopped(&mut self.connection.socket, &mut stop);
            match (&pace, &self.sender) {
                (Some(pace), _) if due == 0 && room > 0 => {
                    let until_due = Duration::from_nanos(pace.next_due_ns().saturating_sub(now));
                    if let Ok(result) = timeout(until_due, socket_progress).await {
                        result?;
                    }
                }
                (_, ProtocolSender::Mqtt(sender)) if room == 0 => tokio::select! {
                    result = socket_progress => result?,
                    () = sender.wait_for_delivery() => {}
                },
                _ => socket_progress.await?,
            }
            self.handle_confirms()?;
            if due > batch {
                // Let the consumers run, even though this publisher could send more.
                yield_now().await;
            }
        }
    }

    fn unconfirmed_count(&self) -> usize {
        self.confirm_window
            .as_ref()
            .map_or(0, ConfirmWindow::unconfirmed_count)
    }

    /// How many more messages may be sent now, under both the server's flow control and the limit
    /// on unconfirmed messages.
    fn sendable_count(&self) -> u64 {
        let credit = self.sender.send_credit(&self.connection);
        self.confirm_window
            .as_ref()
            .map_or(credit, |window| credit.min(window.free_capacity() as u64))
    }

    /// Appends a batch of at most `due` messages with the timestamp `now` to the output, and
    /// returns their number.
    fn write_batch(&mut self, due: u64, now: u64) -> u64 {
        let out = &mut self.connection.socket.output;

        // The stream protocol puts a whole batch into one frame. Reserve room for the frame's head,
        // which is filled in afterwards.
        let is_stream = matches!(self.sender, ProtocolSender::Stream(_));
        let batch_start = out.len();
        if is_stream {
            out.resize(batch_start + stream::PUBLISH_HEADER_BYTES, 0);
        }
        let mut batch = 0;
        while batch < due && out.len() < WRITE_BATCH_BYTES {
            let template = &self.templates[self.sent_count as usize % self.templates.len()];
            let frames =
                template.append_copy(out, now, self.first_sequence_number + self.sent_count);
            self.sender.assign_id(frames);
            self.sent_count += 1;
            batch += 1;
        }
        if is_stream {
            stream::Client::write_publish_header(&mut out[batch_start..], batch);
        }

        if let Some(window) = &mut self.confirm_window {
            window.on_sent(batch as usize, now);
        }
        let totals = &mut self.meter.lock().totals;
        totals.published.add(batch, now);
        totals.unconfirmed = self.unconfirmed_count();
        batch
    }

    /// Counts the confirms that the socket has read, and records their latencies.
    fn handle_confirms(&mut self) -> Result<(), Error> {
        if self.connection.socket.unparsed_input().is_empty() {
            return Ok(());
        }
        let now = now_ns();
        let ConnectionMetrics {
            totals,
            confirm_latencies,
            ..
        } = &mut *self.meter.lock();
        self.sender
            .read_confirms(&mut self.connection, |tag, multiple, is_ack| {
                let window = self
                    .confirm_window
                    .as_mut()
                    .ok_or_else(|| unexpected_from_server("a confirm"))?;
                let count = window
                    .settle(tag, multiple, |stamp| confirm_latencies.record(stamp, now))
                    .map_err(|_| {
                        unexpected_from_server("a confirm for a message that was never published")
                    })?;
                if is_ack {
                    totals.confirmed.add(count, now);
                } else {
                    totals.nacked.add(count, now);
                }
                totals.unconfirmed = window.unconfirmed_count();
                Ok(())
            })
    }
}

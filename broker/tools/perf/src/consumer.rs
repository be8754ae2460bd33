//! One connection that consumes over AMQP, STOMP or the stream protocol.

use tokio::sync::oneshot;
use warren_client::{Connection, Event, Socket, methods::basic_qos};
use warren_codec::amqp091::Method;

use crate::connection::{self, CLOSE_REASON, StopSignal};
use crate::meter::{ConnectionMetrics, Meter, now_ns};
use crate::options::{Options, Protocol};
use crate::template::{PublishTemplate, read_timestamp};
use crate::{
    Error, amqp10, stomp, stream, topology::consume_method, unexpected_from_server, uri::Uri,
};

/// A connection that consumes, acknowledges, and measures the latency of each delivery.
pub(super) struct Consumer {
    connection: Connection,
    /// The state for AMQP 1.0, STOMP or the stream protocol. `None` with AMQP 0-9-1.
    receiver: Option<ProtocolReceiver>,
    /// The number of `basic.consume_method` requests that still await their reply.
    pending_consumes: usize,
    role: Role,
    /// How many messages each acknowledgement covers.
    ack_every: u32,
    no_ack: bool,
    /// The tag of the latest delivery.
    last_delivery_tag: u64,
    /// The publish timestamp of the latest delivery.
    last_timestamp_ns: u64,
    /// The number of deliveries since the last acknowledgement.
    unacked_count: u32,
}

/// What a consumer sends after each delivery.
enum Role {
    /// Nothing but acknowledgements.
    AckOnly,
    /// The next `basic.get`.
    BasicGet(Method),
    /// With `--calls`, the consumer that answers requests: it sends a reply with the request's
    /// timestamp.
    RpcServer(PublishTemplate),
    /// With `--calls`, the consumer that receives the replies: it sends the next request.
    RpcClient(PublishTemplate),
}

/// A consumer's protocol state, for protocols other than AMQP 0-9-1.
pub(super) enum ProtocolReceiver {
    Amqp10(amqp10::receiver::Receiver),
    Stomp(Box<stomp::Client>),
    Stream(Box<stream::Client>),
}

impl ProtocolReceiver {
    /// Connects, and consumes from the queues with these indexes.
    pub(super) async fn open(
        uri: &Uri,
        options: &Options,
        queues: &[u32],
    ) -> Result<(Connection, Option<Self>), Error> {
        if options.protocol == Protocol::Stream {
            let (connection, client) =
                stream::Client::open_consumer(uri, options, queues[0]).await?;
            return Ok((connection, Some(Self::Stream(Box::new(client)))));
        }
        if options.protocol == Protocol::Stomp {
            let (connection, client) = stomp::Client::open_consumer(uri, options, queues).await?;
            return Ok((connection, Some(Self::Stomp(Box::new(client)))));
        }
        let (connection, receiver) = amqp10::receiver::Receiver::open(uri, options, queues).await?;
        Ok((connection, receiver.map(Self::Amqp10)))
    }

    /// Parses the input up to the next complete delivery, and returns its tag and whether it is a
    /// redelivery. `None` if more input is needed. Calls `on_body` with the body, or its first
    /// part. The tag is 0 with STOMP and the stream protocol.
    pub(super) fn next_delivery(
        &mut self,
        socket: &mut Socket,
        on_body: impl FnMut(&[u8]),
    ) -> Result<Option<(u64, bool)>, Error> {
        match self {
            Self::Amqp10(receiver) => receiver.next_delivery(socket, on_body),
            Self::Stomp(client) => Ok(client
                .next_delivery(socket, on_body)?
                .map(|is_redelivered| (0, is_redelivered))),
            Self::Stream(client) => {
                Ok(client.next_delivery(socket, on_body)?.then_some((0, false)))
            }
        }
    }

    /// Acknowledges the latest `count` deliveries, of which the last one has this tag.
    pub(super) fn acknowledge(&mut self, socket: &mut Socket, tag: u64, count: u32) {
        match self {
            Self::Amqp10(_) => amqp10::receiver::accept_deliveries(socket, tag as u32, count),
            Self::Stomp(client) => client.acknowledge(socket),
            Self::Stream(_) => {}
        }
    }

    /// Renews the link credit with AMQP 1.0. Does nothing with the other protocols.
    pub(super) fn renew_credit(&mut self, socket: &mut Socket) {
        if let Self::Amqp10(receiver) = self {
            receiver.renew_credit(socket);
        }
    }

    pub(super) async fn close(&mut self, connection: &mut Connection) -> Result<(), Error> {
        match self {
            Self::Amqp10(_) => amqp10::close(connection).await,
            Self::Stomp(client) => client.close(connection).await,
            Self::Stream(client) => client.close(connection).await,
        }
    }
}

impl Consumer {
    /// Connects consumer number `index`. With AMQP 0-9-1, its `basic.consume_method` or `basic.get`
    /// is only sent once [`Consumer::run`] is called.
    pub(super) async fn open(options: &Options, index: u32) -> Result<Self, Error> {
        let uri = options.uri_for_connection(options.publishers + index);
        let queues = options.queues_for_connection(index, options.consumers);
        let (mut connection, receiver) = if options.protocol != Protocol::Amqp091 {
            ProtocolReceiver::open(uri, options, &queues).await?
        } else {
            (
                connection::open_amqp091(uri, options.stall_timeout(), 0).await?,
                None,
            )
        };
        if receiver.is_none() && options.prefetch > 0 {
            connection.call(&basic_qos(options.prefetch)).await?;
        }
        // The `basic.consume-ok` replies are interleaved with the first deliveries, so they are
        // awaited in `run` and not here.
        let pending_consumes = if receiver.is_some() || options.get {
            0
        } else {
            queues.len()
        };
        for queue in &queues[..pending_consumes] {
            connection.send(&consume_method(options, *queue));
        }

        let role = if options.calls {
            // Each of the two consumers publishes to the other's queue.
            let other_queue = options.queue_name(1 - index);
            let message =
                PublishTemplate::for_amqp091(options, other_queue, connection.tuning.frame_max);
            if index == 0 {
                Role::RpcServer(message)
            } else {
                Role::RpcClient(message)
            }
        } else if options.get {
            Role::BasicGet(Method::BasicGet {
                queue: options.queue_name(0),
                no_ack: false,
            })
        } else {
            Role::AckOnly
        };
        let Options {
            ack_every, no_ack, ..
        } = *options;
        Ok(Self {
            connection,
            receiver,
            pending_consumes,
            role,
            ack_every,
            no_ack,
            last_delivery_tag: 0,
            last_timestamp_ns: 0,
            unacked_count: 0,
        })
    }

    /// Consumes until told to stop, then acknowledges the remaining deliveries. Drops `ready` when
    /// the server has accepted every `basic.consume_method`.
    pub(super) async fn run(
        mut self,
        meter: Meter,
        ready: oneshot::Sender<()>,
        mut stop: StopSignal,
    ) -> Result<(), Error> {
        let mut ready = Some(ready);
        match &self.role {
            Role::RpcClient(request) => {
                request.append_copy(&mut self.connection.socket.output, now_ns(), 0);
            }
            Role::BasicGet(get) => self.connection.send(get),
            Role::RpcServer(_) | Role::AckOnly => {}
        }
        while !stop.is_terminated() {
            if self.pending_consumes == 0 {
                drop(ready.take());
            }
            connection::do_io_unless_stopped(&mut self.connection.socket, &mut stop).await?;
            self.handle_deliveries(&mut meter.lock())?;
        }
        self.acknowledge();
        match &mut self.receiver {
            Some(receiver) => receiver.close(&mut self.connection).await,
            None => Ok(self.connection.close(CLOSE_REASON).await?),
        }
    }

    /// Counts the deliveries that the socket has read, and records their latencies. Sends the
    /// replies, requests or gets that the consumer's role calls for, and an acknowledgement after
    /// every `--ack-every` deliveries.
    fn handle_deliveries(&mut self, metrics: &mut ConnectionMetrics) -> Result<(), Error> {
        let totals = &mut metrics.totals;
        let deliver_latencies = &mut metrics.deliver_latencies;
        let now = now_ns();
        while let Some((tag, redelivered)) =
            self.next_delivery(|stamp| deliver_latencies.record(stamp, now))?
        {
            totals.consumed.add(1, now);
            if redelivered {
                totals.redelivered.add(1, now);
            }
            self.last_delivery_tag = tag;
            self.unacked_count += 1;
            match &self.role {
                Role::RpcServer(reply) => {
                    reply.append_copy(
                        &mut self.connection.socket.output,
                        self.last_timestamp_ns,
                        tag,
                    );
                }
                Role::RpcClient(request) => {
                    request.append_copy(&mut self.connection.socket.output, now_ns(), tag);
                }
                Role::BasicGet(_) | Role::AckOnly => {}
            }
            if self.unacked_count >= self.ack_every {
                self.acknowledge();
                if let Some(receiver) = &mut self.receiver {
                    receiver.renew_credit(&mut self.connection.socket);
                } else if let Role::BasicGet(get) = &self.role {
                    self.connection.send(get);
                }
            }
        }
        Ok(())
    }

    /// Parses the input up to the next complete delivery, and returns its tag and whether it is a
    /// redelivery. `None` if more input is needed. Calls `on_stamp` with the publish timestamp at
    /// the start of each body.
    fn next_delivery(
        &mut self,
        mut on_stamp: impl FnMut(u64),
    ) -> Result<Option<(u64, bool)>, Error> {
        if let Some(receiver) = &mut self.receiver {
            return receiver.next_delivery(&mut self.connection.socket, |body| {
                if let Some(stamp) = read_timestamp(body) {
                    on_stamp(stamp);
                }
            });
        }
        while let Some(event) = self.connection.next_event()? {
            match event {
                Event::BodyStart(start) => {
                    let stamp = read_timestamp(&start);
                    if let Some(stamp) = stamp {
                        on_stamp(stamp);
                    }
                    self.last_timestamp_ns = stamp.unwrap_or(0);
                }
                Event::Message => {
                    return Ok(Some((
                        self.connection.message.delivery_tag,
                        self.connection.message.redelivered,
                    )));
                }
                Event::Reply(reply) => match *reply {
                    Method::BasicConsumeOk { .. } => {
                        self.pending_consumes = self.pending_consumes.saturating_sub(1);
                    }
                    Method::BasicGetEmpty {} => {}
                    other => return Err(unexpected_from_server(other.name())),
                },
                Event::Confirm { .. } => return Err(unexpected_from_server("a confirm")),
            }
        }
        Ok(None)
    }

    /// Acknowledges all deliveries since the last acknowledgement, unless `--no-ack` is set.
    fn acknowledge(&mut self) {
        let count = std::mem::take(&mut self.unacked_count);
        if count == 0 || self.no_ack {
            return;
        }
        match &mut self.receiver {
            Some(receiver) => {
                receiver.acknowledge(&mut self.connection.socket, self.last_delivery_tag, count)
            }
            None => self.connection.send(&Method::BasicAck {
                delivery_tag: self.last_delivery_tag,
                multiple: self.ack_every > 1,
            }),
        }
    }
}

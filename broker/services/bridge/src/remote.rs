//! A bridge's source or destination (an *endpoint*) that is in another broker.
//!
//! The bridge appends frames to the connection's output and takes events from a list. A task does
//! the IO, so that heartbeats go on while the bridge waits for the bridge's other endpoint.

use std::cell::{Ref, RefCell};
use std::collections::VecDeque;
use std::future::poll_fn;
use std::rc::Rc;
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::{sleep, sleep_until, timeout};
use warren_client::{self as client, CHANNEL_NUMBER, Connection, methods};
use warren_codec::amqp091::{Method, ShortStr, put_content};

pub(crate) use self::dial::{Tenant, dial};
pub use self::dial::{client_properties, dial_with_properties, load_credentials};
use self::polling::QueuePoller;
use crate::port::{Command, ConsumerSettings, Error, Event, Message, Result};

mod dial;
mod polling;

/// The socket is not read while this many bytes of events wait for the bridge.
const EVENT_BYTES_MAX: usize = 4 << 20;
/// The bridge must not publish while this many bytes wait for the socket.
const OUTPUT_BYTES_MAX: usize = 256 << 10;
/// The size of the socket's input buffer.
const INPUT_BUFFER_BYTES: usize = 64 << 10;
/// How long the other broker has to answer a method, such as a declaration.
const CALL_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the IO task waits for the answer to `connection.close`.
const CLOSE_OK_TIMEOUT: Duration = Duration::from_secs(2);
/// The header that marks a message for another broker as a possible repeat. `basic.publish` has no
/// flag for that.
const REDELIVERED_HEADER: &str = "x-shovel-redelivered";

/// A token that each connection to another broker holds, so that a vhost's sockets can be counted.
pub(crate) type SocketPermit = Rc<()>;

/// A bridge's handle to its connection to another broker. Dropping it closes the connection.
pub(crate) struct RemoteEndpoint {
    shared: Rc<Shared>,
    /// The consumer's tag, while there is one.
    consumer_tag: Option<ShortStr>,
}

/// What the bridge and the connection's IO task share.
struct Shared {
    connection: RefCell<Connection>,
    inbox: RefCell<Inbox>,
    wake_bridge: Notify,
    wake_io_task: Notify,
    /// Tells the task that the [`RemoteEndpoint`] was dropped.
    handle_dropped: Notify,
}

/// The events and the answer that have arrived from the other broker, until the bridge takes them.
#[derive(Default)]
struct Inbox {
    events: VecDeque<Event>,
    event_bytes: usize,
    /// The class and method id of the reply that the call in progress waits for.
    awaited_reply_id: Option<(u16, u16)>,
    /// The answer to the call in progress, once it has arrived.
    reply: Option<Result<Method>>,
    /// Whether the connection is being closed, so that the bridge takes no more events.
    is_closing: bool,
    failure: Option<Error>,
    polling: Option<QueuePoller>,
}

impl RemoteEndpoint {
    /// Takes over an open connection, and spawns its IO task. A delivery whose body is larger than
    /// `body_bytes_max` becomes an [`Event::Oversized`].
    pub(crate) fn start(
        mut connection: Connection,
        body_bytes_max: u64,
        permit: SocketPermit,
    ) -> Self {
        connection.kept_body_bytes_max = Some(body_bytes_max);
        connection.socket.reserve_input_buffer(INPUT_BUFFER_BYTES);
        connection.start_heartbeats();

        let shared = Rc::new(Shared {
            connection: RefCell::new(connection),
            inbox: RefCell::default(),
            wake_bridge: Notify::new(),
            wake_io_task: Notify::new(),
            handle_dropped: Notify::new(),
        });
        actix_rt::spawn(Rc::clone(&shared).run(permit));
        Self {
            shared,
            consumer_tag: None,
        }
    }

    pub(crate) fn connection(&self) -> Ref<'_, Connection> {
        self.shared.connection.borrow()
    }

    /// Sends a method and waits for its answer. A refusal closes the channel, and the next call
    /// opens it again. So calls must precede deliveries and publishes.
    pub(crate) async fn call(&self, method: &Method) -> Result<Method> {
        if !self.connection().is_channel_open {
            self.send_and_await_reply(&Method::ChannelOpen {}).await?;
        }
        self.send_and_await_reply(method).await
    }

    /// Sends a method without reopening a closed channel, and waits up to [`CALL_TIMEOUT`] for its
    /// answer.
    async fn send_and_await_reply(&self, method: &Method) -> Result<Method> {
        self.shared.inbox.borrow_mut().awaited_reply_id = Some(methods::reply_method_id(method));
        self.send(method);
        let answer = async {
            loop {
                if let Some(reply) = self.shared.inbox.borrow_mut().reply.take() {
                    return reply;
                }
                self.check_alive()?;
                self.wait_for_change().await;
            }
        };
        match timeout(CALL_TIMEOUT, answer).await {
            Ok(reply) => reply,
            Err(_) => Err(Error::new(format!("{} was not answered", method.name()))),
        }
    }

    /// Sends a method without waiting. If the peer refuses it, the connection has failed.
    pub(crate) fn send(&self, method: &Method) {
        self.shared.connection.borrow_mut().send(method);
        self.shared.wake_io_task.notify_one();
    }

    /// From now on, [`Command::Consume`] polls the queue with `basic.get` instead of starting a
    /// consumer.
    pub(crate) fn use_polling(&self) {
        self.shared.inbox.borrow_mut().polling = Some(QueuePoller::default());
    }

    /// Sends a method that has no answer once in each `period`, for as long as the endpoint is in
    /// use.
    pub(crate) fn send_periodically(&self, method: Method, period: Duration) {
        let shared = Rc::downgrade(&self.shared);
        actix_rt::spawn(async move {
            loop {
                sleep(period).await;
                let Some(shared) = shared.upgrade() else {
                    return;
                };
                if !shared.inbox.borrow().is_open() {
                    return;
                }
                shared.connection.borrow_mut().send(&method);
                shared.wake_io_task.notify_one();
            }
        });
    }

    /// Sends a bridge's command as AMQP methods. While the queue is polled with `basic.get`, a
    /// consume or a cancel is not sent, and is answered locally.
    pub(crate) fn send_command(&mut self, command: Command) {
        let mut inbox = self.shared.inbox.borrow_mut();
        if let Some(polling) = &mut inbox.polling {
            polling.on_command(&command);
            if matches!(command, Command::Consume(_) | Command::Cancel(_)) {
                inbox.push(Event::Answered {
                    ready: 0,
                    consumers: 0,
                });
                self.shared.wake_io_task.notify_one();
                return;
            }
        }
        drop(inbox);

        let method = match command {
            Command::Consume(ConsumerSettings {
                queue,
                tag,
                arguments,
                prefetch,
                ..
            }) => {
                self.send(&methods::basic_qos(prefetch));
                self.send(&methods::basic_consume(
                    queue,
                    tag.clone(),
                    false,
                    arguments,
                ));
                // The former consumer, if there is one, ends only after the new one has started.
                let Some(consumer_tag) = self.consumer_tag.replace(tag) else {
                    return;
                };
                Method::BasicCancel {
                    consumer_tag,
                    no_wait: true,
                }
            }
            Command::Cancel(consumer_tag) => {
                self.consumer_tag = None;
                Method::BasicCancel {
                    consumer_tag,
                    no_wait: false,
                }
            }
            Command::QueryQueueCounts(queue) => methods::durable_queue_declare(&queue, None),
            Command::Ack(delivery_tag, multiple) => Method::BasicAck {
                delivery_tag,
                multiple,
            },
            Command::RequeueThrough(delivery_tag) => Method::BasicNack {
                delivery_tag,
                multiple: true,
                requeue: true,
            },
        };
        self.send(&method);
    }

    /// Publishes a message as mandatory.
    pub(crate) fn publish(&self, message: &mut Message) -> Result<()> {
        if message.may_be_duplicate {
            message.edit_headers(|headers| headers.insert(REDELIVERED_HEADER, true))?;
        }
        let (exchange, routing_key) = match &message.queue {
            Some(queue) => (ShortStr::empty(), queue.clone()),
            None => (message.exchange.clone(), message.routing_key.clone()),
        };
        self.send(&Method::BasicPublish {
            exchange,
            routing_key,
            mandatory: true,
            immediate: false,
        });
        let Connection { socket, tuning, .. } = &mut *self.shared.connection.borrow_mut();
        put_content(
            &mut socket.output,
            CHANNEL_NUMBER,
            &message.properties,
            &message.body,
            tuning.frame_max,
        );
        Ok(())
    }

    /// Whether a message may be published: the output is not full, and the peer does not block.
    pub(crate) fn has_room(&self) -> bool {
        self.connection().socket.output.len() < OUTPUT_BYTES_MAX
            && self.connection().blocked_reason.is_none()
    }

    pub(crate) fn next_event(&self) -> Option<Event> {
        let mut inbox = self.shared.inbox.borrow_mut();
        if !inbox.has_room() {
            // The task has stopped reading, and may be able to go on now.
            self.shared.wake_io_task.notify_one();
        }
        let event = inbox.events.pop_front()?;
        inbox.event_bytes -= event_memory_bytes(&event);
        Some(event)
    }

    /// Fails if the connection or its channel has failed.
    pub(crate) fn check_alive(&self) -> Result<()> {
        match &self.shared.inbox.borrow().failure {
            Some(error) => Err(error.clone()),
            None => Ok(()),
        }
    }

    /// Waits until the connection may have new events, room for publishes, or a failure.
    pub(crate) async fn wait_for_change(&self) {
        self.shared.wake_bridge.notified().await;
    }

    /// Gives back all deliveries, and closes the channel. Returns once the peer has handled
    /// everything that was sent.
    pub(crate) async fn close(mut self) -> Result<()> {
        if let Some(consumer_tag) = self.consumer_tag.take() {
            self.send(&Method::BasicCancel {
                consumer_tag,
                no_wait: true,
            });
        }
        // The delivery tag 0 stands for all deliveries.
        self.send_command(Command::RequeueThrough(0));
        self.shared.inbox.borrow_mut().close();
        let close = Method::ChannelClose {
            reply_code: 200,
            reply_text: "OK".into(),
            class_id: 0,
            method_id: 0,
        };
        self.send_and_await_reply(&close).await?;
        Ok(())
    }
}

impl Drop for RemoteEndpoint {
    fn drop(&mut self) {
        self.shared.inbox.borrow_mut().close();
        self.send(&methods::connection_close("OK"));
        self.shared.handle_dropped.notify_one();
    }
}

impl Shared {
    /// The IO task. Ends when the connection fails, or [`CLOSE_OK_TIMEOUT`] after the
    /// [`RemoteEndpoint`] is dropped.
    async fn run(self: Rc<Self>, _permit: SocketPermit) {
        let lingered = async {
            self.handle_dropped.notified().await;
            sleep(CLOSE_OK_TIMEOUT).await;
        };
        let error = tokio::select! {
            Err(error) = self.run_io_loop() => error,
            () = lingered => client::Error::ClosedWithoutReason,
        };

        // Replacing the stream closes the socket, although the bridge may keep the connection.
        self.connection.borrow_mut().socket.stream = Box::new(tokio::io::empty());
        self.inbox.borrow_mut().record_failure(error);
        self.wake_bridge.notify_one();
    }

    /// Reads and writes the socket, and fills the inbox, until the connection fails.
    async fn run_io_loop(&self) -> client::Result<()> {
        loop {
            self.inbox
                .borrow_mut()
                .collect_events(&mut self.connection.borrow_mut())?;
            self.wake_bridge.notify_one();
            let turn = poll_fn(|cx| {
                self.connection
                    .borrow_mut()
                    .socket
                    .poll_write_and_read(cx, self.inbox.borrow().has_room())
            });
            let resumes_at = self
                .inbox
                .borrow()
                .polling
                .as_ref()
                .and_then(|polling| polling.resumes_at);
            let polling_resumes = async {
                match resumes_at {
                    Some(instant) => sleep_until(instant).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                biased;
                result = turn => result?,
                () = polling_resumes => {}
                () = self.wake_io_task.notified() => {}
            }
        }
    }
}

impl Inbox {
    /// Turns the frames that the socket has read into events for the bridge, and sends the
    /// `basic.get` requests that are due. Fails if the socket is of no further use.
    fn collect_events(&mut self, connection: &mut Connection) -> client::Result<()> {
        use client::Error::{ChannelClosed, ConnectionClosed, ConsumerCancelled};
        while let Some(event) = connection.next_event().transpose() {
            match event {
                Ok(client::Event::Confirm {
                    tag,
                    multiple,
                    is_ack,
                }) => {
                    self.push(if is_ack {
                        Event::Confirmed(tag, multiple)
                    } else {
                        Event::Refused(tag, multiple)
                    });
                }
                Ok(client::Event::BodyStart(_)) => {}
                Ok(client::Event::Message) => {
                    if let Some(polling) = &mut self.polling {
                        polling.on_message(connection.message.delivery_tag);
                    }
                    self.push(event_from_message(std::mem::take(&mut connection.message)));
                }
                Ok(client::Event::Reply(reply)) => self.on_reply(*reply)?,
                Err(error @ ChannelClosed(..))
                    if self.awaited_reply_id.is_some() && self.failure.is_none() =>
                {
                    self.awaited_reply_id = None;
                    self.reply = Some(Err(Error::from_client(error)));
                }
                Err(error @ (ConsumerCancelled(_) | ChannelClosed(..) | ConnectionClosed(..))) => {
                    self.record_failure(error);
                }
                Err(error) => return Err(error),
            }
        }

        if !self.is_open() {
            self.polling = None;
        }
        if let Some(polling) = &mut self.polling {
            polling.send_gets(connection);
        }
        Ok(())
    }

    /// Handles the other broker's answer to a declaration, a consume, a cancel or a get. Fails if
    /// the answer is `connection.close-ok`.
    fn on_reply(&mut self, reply: Method) -> client::Result<()> {
        match reply {
            Method::ConnectionCloseOk {} => return Err(client::Error::ClosedWithoutReason),
            reply if self.awaited_reply_id == Some(reply.id()) => {
                self.awaited_reply_id = None;
                self.reply = Some(Ok(reply));
            }
            Method::QueueDeclareOk {
                message_count,
                mut consumer_count,
                ..
            } => {
                // The forwarder expects the count to include its own consumer, so polling counts as
                // one.
                if self.polling.as_ref().is_some_and(QueuePoller::is_active) {
                    consumer_count += 1;
                }
                self.push(Event::Answered {
                    ready: message_count.into(),
                    consumers: consumer_count.into(),
                });
            }
            Method::BasicGetEmpty { .. } => {
                if let Some(polling) = &mut self.polling {
                    polling.on_get_empty();
                }
            }
            Method::BasicConsumeOk { .. } | Method::BasicCancelOk { .. } => {
                self.push(Event::Answered {
                    ready: 0,
                    consumers: 0,
                });
            }
            _ => {}
        }
        Ok(())
    }

    fn is_open(&self) -> bool {
        !self.is_closing && self.failure.is_none()
    }

    fn has_room(&self) -> bool {
        self.event_bytes < EVENT_BYTES_MAX
    }

    fn push(&mut self, event: Event) {
        if !self.is_closing {
            self.event_bytes += event_memory_bytes(&event);
            self.events.push_back(event);
        }
    }

    /// Records a failure, unless there is an earlier one.
    fn record_failure(&mut self, error: client::Error) {
        self.failure
            .get_or_insert_with(|| Error::from_client(error));
    }

    /// Discards all events, present and future.
    fn close(&mut self) {
        self.events = VecDeque::new();
        self.event_bytes = 0;
        self.is_closing = true;
    }
}

/// Converts a message from another broker, which is a delivery or a return, into an event for the
/// bridge.
pub fn event_from_message(message: client::Message) -> Event {
    let client::Message {
        delivery_tag,
        redelivered: may_be_duplicate,
        body_bytes,
        method,
        properties,
        body,
    } = message;
    let Some(
        Method::BasicDeliver {
            exchange,
            routing_key,
            ..
        }
        | Method::BasicGetOk {
            exchange,
            routing_key,
            ..
        },
    ) = method
    else {
        return Event::Returned;
    };
    if (body.len() as u64) < body_bytes {
        return Event::Oversized(body_bytes);
    }
    let body = body.into();
    Event::Delivered(Message {
        tag: delivery_tag,
        exchange,
        routing_key,
        properties,
        body,
        may_be_duplicate,
        ..Message::default()
    })
}

/// The memory that an event takes in the inbox.
fn event_memory_bytes(event: &Event) -> usize {
    match event {
        Event::Delivered(message) => size_of::<Event>() + message.len(),
        _ => size_of::<Event>(),
    }
}

//! The *copier* copies the messages of a migrating vhost from the old broker (the *source*) into
//! the queues here. It *holds* the *originals*, that is, leaves them unacknowledged, until it is
//! told to acknowledge or requeue them.
//!
//! One channel holds all originals, so the source requeues all of them if that channel ends for any
//! reason. The [driver](crate::driver) decides which messages are taken and acknowledged.
//!
//! A message that has reached its delivery limit would be dropped if it were requeued. The copier
//! therefore publishes a *spare copy* of it back to the source.
//!
//! A running sum of the hashes of a queue's messages identifies the messages that were copied. For
//! a stream, the next offset does. A queue is *idle* while the source sends no delivery from it.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::net::Ipv4Addr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until, timeout};
use warren_bridge::event_from_message;
use warren_bridge::forwarder::{STREAM_OFFSET, delivery_count, stream_offset_of};
use warren_bridge::port::{Error, Event, Message, Result, SessionAdapter};
use warren_client::{self as client, CHANNEL_NUMBER, Connection, methods};
use warren_codec::amqp091::{Method, ShortStr, Table, put_content};
use warren_machines::auth::Principal;
use warren_machines::metadata::migration::{CopiedMessages, MIGRATION_USER_NAME};
use warren_model::types::Properties;
use warren_session::internal::{Client, QueueFilter};
use warren_session::session::host::NodeServices;
use warren_session::session::{NackCause, Request};

use crate::amqp;
use crate::driver::{CopierProgress, CopyRequest, QueueCopyProgress};

/// The prefetch limit of the consumers that copy messages: the highest possible one. Without a
/// limit, the consumer of a quorum queue would only get 2,000.
const QUEUE_PREFETCH: u16 = u16::MAX;
/// The prefetch limit for a stream. Its messages are acknowledged at once, which removes nothing
/// and only gives credit.
const STREAM_PREFETCH: u16 = 1_000;
/// The pause between the periodic requests to the old broker whose answers prove that all earlier
/// deliveries have arrived.
const ROUND_TRIP_INTERVAL: Duration = Duration::from_millis(50);
const INPUT_BUFFER_BYTES: usize = 256 << 10;
/// The header of a copy that was published back to the old broker, because the original would
/// exceed its delivery limit there. Its value is the id of the migration driver that has made the
/// copy.
const SPARE_COPY_HEADER: &str = "x-warren-spare";

/// The handle of the task that copies a migrating vhost's messages from the old broker. If it is
/// dropped, the task gives all messages back.
pub(crate) struct Copier {
    commands_tx: mpsc::UnboundedSender<CopierCommand>,
    progress: Rc<RefCell<CopierProgress>>,
    task: actix_rt::task::JoinHandle<()>,
}

/// What a [`Copier`] tells its task.
enum CopierCommand {
    Take(CopyRequest),
    /// Acknowledge these copied messages at the old broker, give back all others, and end.
    AckAndStop(Vec<(String, CopiedMessages)>),
}

/// The task that takes messages from the broker that a vhost moves from, and publishes them here.
struct CopyTask {
    source: Connection,
    /// The session that publishes the copies here. `None` if the messages were copied earlier, and
    /// are only taken again to be acknowledged.
    destination: Option<(Client, SessionAdapter)>,
    /// The id of the migration driver. It marks the copies that this task publishes back to the old
    /// broker.
    driver_id: i64,
    /// The state of each queue that is copied. A consumer's tag begins with an index into this
    /// list.
    queues: Vec<SourceQueue>,
    /// The index of each queue, by its name.
    queue_indexes: BTreeMap<String, usize>,
    /// For each unanswered `basic.get`, the index of its queue.
    unanswered_gets: VecDeque<usize>,
    /// The message that waits for room in the destination, with its queue.
    waiting_message: Option<(usize, Message)>,
    /// The queue of each unconfirmed publish, by its sequence number.
    unconfirmed: BTreeMap<u64, usize>,
    /// The sequence number of the latest publish.
    last_publish_sequence: u64,
    round_trip: RoundTrip,
    progress: Rc<RefCell<CopierProgress>>,
}

/// The state of the periodic round trip to the old broker. Its answer shows that all deliveries
/// which that broker had sent before the request have arrived.
#[derive(Clone, Copy)]
enum RoundTrip {
    /// The request was sent at this time, and is not answered yet.
    Sent(Instant),
    /// The next request is to be sent at this time.
    Due(Instant),
}

/// The messages that the copying task has taken from one queue of the old broker.
#[derive(Default)]
struct SourceQueue {
    /// The migration driver's latest request to copy the queue's messages.
    copy_request: CopyRequest,
    /// The messages that were taken, in the order of their arrival, without the copies that this
    /// task has published back.
    held_messages: Vec<HeldMessage>,
    /// The positions in `held` of the messages that were published back as fresh copies, because
    /// they have reached their delivery limit.
    republished_positions: Vec<u64>,
    /// The delivery tags of those fresh copies that have arrived again.
    spare_copy_tags: Vec<u64>,
    /// How many consumers the task has started on the queue. A quorum queue counts each of them as
    /// long as it holds a message.
    started_consumer_count: u64,
    /// How many of the held messages the queue here has confirmed.
    confirmed_count: usize,
    /// The tag of the task's present consumer, and how many more messages that can get.
    consumer: Option<(ShortStr, u16)>,
    /// When the latest copy request or message for this queue came.
    last_activity_at: Option<Instant>,
    /// For how long after `changed_at` the old broker has certainly sent no message of this queue.
    idle_time: Duration,
}

/// A message that was taken from the source.
struct HeldMessage {
    tag: u64,
    /// The sum of the hashes of its queue's messages up to this one, or for a stream the next
    /// offset: see [`CopiedMessages::mark`].
    hash_sum_or_offset: u64,
}

impl SourceQueue {
    fn reset_idle_time(&mut self) {
        self.last_activity_at = Some(Instant::now());
        self.idle_time = Duration::ZERO;
    }

    /// Whether the first messages that were taken from the queue are the `copied` ones, by their
    /// number and hashes.
    fn starts_with_copied(&self, copied: &CopiedMessages) -> bool {
        let originals = self
            .held_messages
            .get(..copied.count as usize)
            .unwrap_or_default();
        originals
            .last()
            .is_some_and(|last| last.hash_sum_or_offset == copied.mark)
    }
}

/// Opens the session of this node through which copies are published, with confirms.
async fn open_destination(shared: &Arc<NodeServices>, vhost: &str) -> Result<Client> {
    let principal = Principal {
        name: MIGRATION_USER_NAME.into(),
        ..Principal::broker_itself()
    };
    let mut client = Client::open(
        shared,
        (principal.into(), Ipv4Addr::LOCALHOST.into()),
        vhost,
        None,
    )
    .await
    .map_err(Error::from_refusal)?;
    client
        .request(Request::EnableConfirms)
        .await
        .map_err(Error::from_refusal)?;
    Ok(client)
}

impl Copier {
    /// Spawns the copying task for the migration driver with this `id`. Without `shared`, the task
    /// takes messages from the old broker but copies none.
    ///
    /// # Errors
    /// If the vhost cannot be opened here.
    pub(crate) async fn start(
        mut source: Connection,
        shared: Option<&Arc<NodeServices>>,
        vhost: &str,
        id: u64,
    ) -> Result<Self, amqp::Error> {
        let mut destination = None;
        if let Some(shared) = shared {
            let client = open_destination(shared, vhost)
                .await
                .map_err(amqp::Error::OpenLocalVhost)?;
            destination = Some((client, SessionAdapter::default()));
        }

        source.kept_body_bytes_max =
            Some(shared.map_or(u64::MAX, |shared| shared.limits.message_size_max));
        source.socket.reserve_input_buffer(INPUT_BUFFER_BYTES);
        source.start_heartbeats();
        if !source.is_channel_open {
            source.send(&Method::ChannelOpen {});
        }

        let (commands_tx, orders_rx) = mpsc::unbounded_channel();
        let progress = Rc::<RefCell<CopierProgress>>::default();
        let task = CopyTask {
            source,
            destination,
            driver_id: id.cast_signed(),
            queues: Vec::new(),
            queue_indexes: BTreeMap::new(),
            unanswered_gets: VecDeque::new(),
            waiting_message: None,
            unconfirmed: BTreeMap::new(),
            last_publish_sequence: 0,
            round_trip: RoundTrip::Due(Instant::now()),
            progress: Rc::clone(&progress),
        };
        Ok(Self {
            commands_tx,
            progress,
            task: actix_rt::spawn(Box::pin(task.run(orders_rx))),
        })
    }

    /// Tells the task to start copying the messages of a queue.
    pub(crate) fn copy_queue(&self, take: CopyRequest) {
        self.progress
            .borrow_mut()
            .queues
            .entry(take.queue.clone())
            .or_default()
            .idle_for_ms = 0;
        // If the task has ended, it has already reported why.
        let _ = self.commands_tx.send(CopierCommand::Take(take));
    }

    /// For each queue: how many messages the task has taken from the old broker, and how many of
    /// them are copied.
    pub(crate) fn progress(&self) -> CopierProgress {
        self.progress.borrow().clone()
    }

    /// Ends the copying, and waits for at most `within` until the task has ended. `originals` says
    /// for each queue which messages were copied. The task acknowledges those at the old broker if
    /// it holds exactly these messages, and requeues all others.
    pub(crate) async fn ack_and_stop(
        self,
        originals: Vec<(String, CopiedMessages)>,
        within: Duration,
    ) {
        let _ = self.commands_tx.send(CopierCommand::AckAndStop(originals));
        let _ = timeout(within, self.task).await;
    }
}

impl CopyTask {
    /// Copies until it is told to end or fails. Then settles all messages, and closes the
    /// connection.
    async fn run(mut self, mut commands_rx: mpsc::UnboundedReceiver<CopierCommand>) {
        let originals = match self.copy_until_stopped(&mut commands_rx).await {
            Ok(originals) => originals,
            Err(error) => {
                self.progress.borrow_mut().failure = Some(error.text);
                Vec::new()
            }
        };

        if self.source.is_channel_open {
            for queue in &mut self.queues {
                if let Some((consumer_tag, _)) = queue.consumer.take() {
                    self.source.send(&Method::BasicCancel {
                        consumer_tag,
                        no_wait: true,
                    });
                }
            }
            self.ack_copied_messages(originals.into_iter().collect());
            let _ = self.drain_deliveries().await;
            // RabbitMQ 4.3 does not count this as a failed delivery, unlike the end of the channel.
            self.source.send(&Method::BasicNack {
                delivery_tag: 0,
                multiple: true,
                requeue: true,
            });
        }
        self.source.kept_body_bytes_max = None;
        let _ = self.source.close("OK").await;
    }

    /// Receives the deliveries that are still on their way. One of them may have reached its
    /// delivery limit, and has to be published back as a fresh copy before it is given back.
    async fn drain_deliveries(&mut self) -> client::Result<()> {
        self.destination = None;
        for queue in &mut self.queues {
            queue.reset_idle_time();
        }

        let may_need_spare = |queue: &SourceQueue| {
            queue.copy_request.delivery_limit.is_some() && queue.idle_time < 2 * ROUND_TRIP_INTERVAL
        };
        while self.queues.iter().any(may_need_spare) {
            if let RoundTrip::Due(due) = self.round_trip {
                sleep_until(due).await;
                self.begin_round_trip();
            }
            while matches!(self.round_trip, RoundTrip::Sent(_)) {
                match self.source.next_event() {
                    Ok(Some(event)) => {
                        // One faulty message must not keep the others from being published back.
                        let _ = self.on_event(event);
                    }
                    Ok(None) => self.source.socket.write_and_read().await?,
                    Err(
                        client::Error::MalformedDelivery(..) | client::Error::ConsumerCancelled(_),
                    ) => {}
                    Err(error) => return Err(error),
                }
            }
        }
        Ok(())
    }

    /// Begins a round trip to the old broker with a request that has no effect: a passive
    /// declaration of an exchange that always exists.
    fn begin_round_trip(&mut self) {
        self.round_trip = RoundTrip::Sent(Instant::now());
        self.source
            .send(&methods::exchange_declare(&"amq.direct".into(), None));
    }

    /// Handles commands and copies messages until it is told to end. Returns, for each queue, the
    /// copied messages that are to be acknowledged at the old broker.
    async fn copy_until_stopped(
        &mut self,
        commands_rx: &mut mpsc::UnboundedReceiver<CopierCommand>,
    ) -> Result<Vec<(String, CopiedMessages)>> {
        loop {
            self.handle_confirms()?;
            self.handle_source_events()?;

            let may_read = self.waiting_message.is_none();
            let round_trip_due = match self.round_trip {
                RoundTrip::Due(due) => Some(due),
                RoundTrip::Sent(_) => None,
            };
            let pause = sleep_until(round_trip_due.unwrap_or_else(Instant::now));
            let destination_changed = async {
                match &self.destination {
                    Some((client, _)) => client.wait_for_next_turn().await,
                    None => std::future::pending().await,
                }
            };
            tokio::task::yield_now().await;
            tokio::select! {
                biased;
                order = commands_rx.recv() => match order {
                    Some(CopierCommand::Take(take)) => self.request_messages(take),
                    Some(CopierCommand::AckAndStop(originals)) => return Ok(originals),
                    None => return Ok(Vec::new()),
                },
                () = pause, if round_trip_due.is_some() => self.begin_round_trip(),
                () = destination_changed => {}
                read = poll_fn(|cx| self.source.socket.poll_write_and_read(cx, may_read)) => {
                    read.map_err(|error| self.source_error(error))?;
                }
            }
        }
    }

    /// Handles the source's events, until there are no more or the destination has no room.
    fn handle_source_events(&mut self) -> Result<()> {
        loop {
            self.publish_waiting()?;
            if self.waiting_message.is_some() {
                return Ok(());
            }
            match self.source.next_event() {
                Ok(Some(event)) => self.on_event(event)?,
                Ok(None) => return Ok(()),
                Err(error) => return Err(self.source_error(error)),
            }
        }
    }

    /// Asks the source for a queue's messages: with gets if it is auto-delete, or else a consumer.
    fn request_messages(&mut self, take: CopyRequest) {
        let index = *self
            .queue_indexes
            .entry(take.queue.clone())
            .or_insert(self.queues.len());
        if index == self.queues.len() {
            self.queues.push(SourceQueue::default());
        }

        if take.is_auto_delete {
            let name = ShortStr::truncated(&take.queue);
            let unanswered = self
                .unanswered_gets
                .iter()
                .filter(|asked| **asked == index)
                .count() as u64;
            let wanted = take.ready_count.min(QUEUE_PREFETCH.into());
            for _ in unanswered..wanted {
                self.source.send(&Method::BasicGet {
                    queue: name.clone(),
                    no_ack: false,
                });
                self.unanswered_gets.push_back(index);
            }
        }

        let queue = &mut self.queues[index];
        queue.copy_request = take;
        queue.reset_idle_time();
        if !queue.copy_request.is_auto_delete && queue.consumer.is_none() {
            self.replace_consumer(index);
        }
        self.report_progress(index);
    }

    /// Starts a consumer on the queue with this index, and cancels the previous one. The messages
    /// that the previous one got stay unacknowledged on the channel.
    fn replace_consumer(&mut self, index: usize) {
        let queue = &mut self.queues[index];
        queue.started_consumer_count += 1;
        let tag = ShortStr::truncated(&format!("{index}-{}", queue.started_consumer_count));
        if let Some((consumer_tag, _)) = queue.consumer.replace((tag.clone(), QUEUE_PREFETCH)) {
            self.source.send(&Method::BasicCancel {
                consumer_tag,
                no_wait: true,
            });
        }

        let mut arguments = Table::new();
        let mut prefetch = QUEUE_PREFETCH;
        if queue.copy_request.is_stream {
            arguments.insert(STREAM_OFFSET, "first");
            prefetch = STREAM_PREFETCH;
        }
        self.source.send(&methods::basic_qos(prefetch));
        self.source.send(&methods::basic_consume(
            ShortStr::truncated(&queue.copy_request.queue),
            tag,
            false,
            arguments,
        ));
    }

    /// Acknowledges the copied messages (`originals`) of each queue at the old broker, if they are
    /// the ones that the task has taken. Copies of them that the task has published back are
    /// acknowledged too.
    ///
    /// One acknowledgement with `multiple` covers all, because a channel that closes drops the last
    /// of many single ones for a quorum queue. So the other messages with lower tags are given back
    /// first.
    fn ack_copied_messages(&mut self, originals: BTreeMap<String, CopiedMessages>) {
        let mut last_tag = 0;
        let mut other_tags = Vec::new();
        for queue in self
            .queues
            .iter()
            .filter(|queue| !queue.copy_request.is_stream)
        {
            let count = match originals.get(&queue.copy_request.queue) {
                Some(copied) if queue.starts_with_copied(copied) => copied.count,
                Some(_) => {
                    tracing::warn!(
                        queue = queue.copy_request.queue,
                        held = queue.held_messages.len(),
                        "the source has other messages than the ones that were copied"
                    );
                    0
                }
                None => 0,
            };

            let (copied, uncopied) = queue.held_messages.split_at(count as usize);
            let spare_count = queue
                .republished_positions
                .partition_point(|position| *position < count);
            let (copied_spares, uncopied_spares) = queue
                .spare_copy_tags
                .split_at(spare_count.min(queue.spare_copy_tags.len()));

            let copied_tags = copied.iter().map(|original| &original.tag);
            for &tag in copied_tags.chain(copied_spares) {
                last_tag = last_tag.max(tag);
            }
            other_tags.extend(uncopied.iter().map(|original| original.tag));
            other_tags.extend_from_slice(uncopied_spares);
        }

        for delivery_tag in other_tags {
            if delivery_tag < last_tag {
                self.source.send(&Method::BasicNack {
                    delivery_tag,
                    multiple: false,
                    requeue: true,
                });
            }
        }
        if last_tag > 0 {
            self.source.send(&Method::BasicAck {
                delivery_tag: last_tag,
                multiple: true,
            });
        }
    }

    /// The index of the queue that the consumer with this tag reads or, for a tag of another form,
    /// that of the oldest unanswered `basic.get`.
    fn queue_index_of(&self, consumer_tag: &str) -> Option<usize> {
        let index = match consumer_tag.split_once('-') {
            Some((number, _)) => number.parse().ok()?,
            None => *self.unanswered_gets.front()?,
        };
        (index < self.queues.len()).then_some(index)
    }

    /// Converts an error of the source's connection, and names its queue if that is known.
    fn source_error(&self, error: client::Error) -> Error {
        let index = match &error {
            client::Error::MalformedDelivery(tag, _) => self.queue_index_of(tag),
            client::Error::ConsumerCancelled(tag) => self.queue_index_of(tag),
            _ => None,
        };
        let label = index.map_or_else(|| "the source".to_owned(), |index| self.queue_label(index));
        Error::from_client(error).with_label(&label)
    }

    /// How errors name the queue with this index.
    fn queue_label(&self, index: usize) -> String {
        format!("queue '{}'", self.queues[index].copy_request.queue)
    }

    fn on_event(&mut self, event: client::Event) -> Result<()> {
        match event {
            client::Event::Message => {
                let message = std::mem::take(&mut self.source.message);
                let index = match &message.method {
                    Some(Method::BasicDeliver { consumer_tag, .. }) => {
                        self.queue_index_of(consumer_tag)
                    }
                    _ => self.unanswered_gets.pop_front(),
                };
                let index = index.ok_or_else(|| {
                    Error::new("the source has sent a message that nobody has asked for")
                })?;
                self.on_message(index, event_from_message(message))
                    .map_err(|error| error.with_label(&self.queue_label(index)))?;
            }
            client::Event::Reply(reply) => match (*reply, self.round_trip) {
                (Method::BasicGetEmpty { .. }, _) => {
                    self.unanswered_gets.pop_front();
                }
                (Method::ExchangeDeclareOk {}, RoundTrip::Sent(sent_at)) => {
                    self.end_round_trip(sent_at);
                }
                _ => {}
            },
            client::Event::Confirm { .. } | client::Event::BodyStart(_) => {}
        }
        Ok(())
    }

    /// Handles the answer to the round trip: records for each queue that the old broker sent
    /// nothing between the queue's last message or copy request and `sent_at`.
    fn end_round_trip(&mut self, sent_at: Instant) {
        self.round_trip = RoundTrip::Due(Instant::now() + ROUND_TRIP_INTERVAL);
        for index in 0..self.queues.len() {
            let queue = &mut self.queues[index];
            queue.idle_time = match queue.last_activity_at {
                Some(changed_at) => sent_at.saturating_duration_since(changed_at),
                None => Duration::ZERO,
            };
            self.report_progress(index);
        }
    }

    /// Records a delivery from the queue with this index, and queues it to be published here,
    /// unless it is a copy that this task has published back to the old broker.
    fn on_message(&mut self, index: usize, event: Event) -> Result<()> {
        let mut message = match event {
            Event::Delivered(message) => message,
            Event::Oversized(size) => {
                return Err(Error::new(format!(
                    "a message has {size} bytes, more than amqp.message_size_max"
                )));
            }
            _ => return Err(Error::new("the source has returned a message")),
        };
        let spare_maker = if message.may_have_header(SPARE_COPY_HEADER) {
            message.edit_headers(|headers| headers.remove(SPARE_COPY_HEADER))?
        } else {
            None
        };
        let is_own_spare = spare_maker.and_then(|id| id.as_i64()) == Some(self.driver_id);

        let queue = &mut self.queues[index];
        queue.reset_idle_time();
        if is_own_spare {
            queue.spare_copy_tags.push(message.tag);
        } else if queue.copy_request.is_stream {
            let hash_sum_or_offset = stream_offset_of(&message)?.map_or(0, |offset| offset + 1);
            queue.held_messages.push(HeldMessage {
                tag: message.tag,
                hash_sum_or_offset,
            });
            self.source.send(&Method::BasicAck {
                delivery_tag: message.tag,
                multiple: false,
            });
            self.waiting_message = Some((index, message));
        } else {
            self.hold_original(index, &message)?;
            self.waiting_message = Some((index, message));
        }

        self.use_credit(index);
        self.report_progress(index);
        Ok(())
    }

    /// Records a message that stays unacknowledged at the old broker, and adds its hash to its
    /// queue's running sum. If the message has reached its delivery limit, publishes a fresh copy
    /// back.
    fn hold_original(&mut self, index: usize, message: &Message) -> Result<()> {
        let queue = &mut self.queues[index];
        let previous_mark = queue
            .held_messages
            .last()
            .map_or(0, |original| original.hash_sum_or_offset);
        let mut hash_sum_or_offset = previous_mark.wrapping_add(message.fingerprint()?);
        // A message that was copied before comes again as redelivered. Any other gets a different
        // hash, so that it cannot be mistaken for a copied one.
        if self.destination.is_none() && !message.may_be_duplicate {
            hash_sum_or_offset = hash_sum_or_offset.wrapping_add(1);
        }
        queue.held_messages.push(HeldMessage {
            tag: message.tag,
            hash_sum_or_offset,
        });

        let limit = queue.copy_request.delivery_limit;
        if limit.is_some_and(|limit| delivery_count(message) >= limit) {
            queue
                .republished_positions
                .push(queue.held_messages.len() as u64 - 1);
            self.publish_spare_copy(index, message.clone())?;
        }
        Ok(())
    }

    /// Counts a message against its consumer's prefetch limit. When that is used up, starts another
    /// consumer.
    fn use_credit(&mut self, index: usize) {
        let queue = &mut self.queues[index];
        if !queue.copy_request.is_stream
            && let Some((_, credit)) = &mut queue.consumer
        {
            *credit = credit.saturating_sub(1);
            if *credit == 0 {
                self.replace_consumer(index);
            }
        }
    }

    /// Publishes a fresh copy of a message back to its queue at the old broker, which would drop
    /// the original if it were given back once more. The copy is taken and acknowledged like the
    /// original.
    fn publish_spare_copy(&mut self, index: usize, mut message: Message) -> Result<()> {
        message.edit_headers(|headers| headers.insert(SPARE_COPY_HEADER, self.driver_id))?;
        // Only its own user may publish a message with a `user_id`.
        message.replace_properties(&Properties::default().to_bytes(), false)?;
        let exchange = ShortStr::empty();
        let routing_key = ShortStr::truncated(&self.queues[index].copy_request.queue);
        self.source.send(&Method::BasicPublish {
            exchange,
            routing_key,
            mandatory: false,
            immediate: false,
        });
        let Connection { socket, tuning, .. } = &mut self.source;
        put_content(
            &mut socket.output,
            CHANNEL_NUMBER,
            &message.properties,
            &message.body,
            tuning.frame_max,
        );
        Ok(())
    }

    /// Publishes the waiting message here. It goes on waiting if the destination has no room.
    fn publish_waiting(&mut self) -> Result<()> {
        let Some((index, mut message)) = self.waiting_message.take() else {
            return Ok(());
        };
        let Some((client, local)) = &mut self.destination else {
            self.queues[index].confirmed_count += 1;
            self.report_progress(index);
            return Ok(());
        };
        if !client
            .try_reserve_room(message.len())
            .map_err(Error::from_refusal)?
        {
            self.waiting_message = Some((index, message));
            return Ok(());
        }

        let keeps_deaths = message.may_have_header("x-death");
        let note = message.queue_hints.get_or_insert_default();
        note.is_migrated = true;
        note.keeps_deaths = keeps_deaths;
        message.queue = Some(ShortStr::truncated(&self.queues[index].copy_request.queue));
        let published =
            client.update_state(|state| local.publish(state, &message, QueueFilter::All));
        published
            .map_err(|refusal| Error::from_refusal(refusal).with_label(&self.queue_label(index)))?;
        self.last_publish_sequence += 1;
        self.unconfirmed.insert(self.last_publish_sequence, index);
        Ok(())
    }

    /// Counts the destination's confirms. Fails if a queue of this cluster has not taken a message.
    fn handle_confirms(&mut self) -> Result<()> {
        while let Some((client, local)) = &mut self.destination {
            client.check_failure().map_err(Error::from_refusal)?;
            match client.take_from_state(|state| local.next_event(state)) {
                None => break,
                Some(Event::Confirmed(last, multiple)) => self.on_confirmed(last, multiple),
                Some(Event::NotEnqueued(sequence, NackCause::Full(_))) => {
                    let reason = "its messages exceed its length limit here";
                    return Err(self.publish_error(sequence, reason));
                }
                Some(Event::NotEnqueued(sequence, _) | Event::Refused(sequence, _)) => {
                    return Err(self.publish_error(sequence, "it does not take messages here"));
                }
                Some(_) => return Err(Error::new("a queue is missing here")),
            }
        }
        Ok(())
    }

    fn on_confirmed(&mut self, last: u64, multiple: bool) {
        let first = if multiple { 0 } else { last };
        let confirmed: Vec<_> = self
            .unconfirmed
            .extract_if(first..=last, |_, _| true)
            .collect();
        for (_, index) in confirmed {
            self.queues[index].confirmed_count += 1;
            self.report_progress(index);
        }
    }

    /// The error for the publish with this sequence number, which names its queue.
    fn publish_error(&self, sequence: u64, reason: &str) -> Error {
        let label = match self.unconfirmed.get(&sequence) {
            Some(&index) => self.queue_label(index),
            None => "a queue".to_owned(),
        };
        Error::new(reason).with_label(&label)
    }

    /// Writes a queue's progress to the state that the [`Copier`] reads.
    fn report_progress(&self, index: usize) {
        let SourceQueue {
            copy_request,
            held_messages,
            confirmed_count,
            started_consumer_count,
            idle_time,
            ..
        } = &self.queues[index];
        let mark = held_messages[..*confirmed_count]
            .last()
            .map_or(0, |original| original.hash_sum_or_offset);
        if let Some(copying) = self
            .progress
            .borrow_mut()
            .queues
            .get_mut(&copy_request.queue)
        {
            *copying = QueueCopyProgress {
                received_count: held_messages.len() as u64,
                confirmed: CopiedMessages {
                    count: *confirmed_count as u64,
                    mark,
                },
                consumer_count: *started_consumer_count,
                idle_for_ms: idle_time.as_millis() as u64,
            };
        }
    }
}

//! Copies the messages of the source's queues into the queues here, and holds the originals until
//! it is told what to do.
//!
//! One channel holds them all, so whatever ends it gives all of them back. The
//! [driver](super::driver) decides what is taken and acknowledged.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::net::Ipv4Addr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until, timeout};
use warren_client::{self as client, CHANNEL, Connection, methods};
use warren_codec::amqp091::{Method, ShortStr, Table, put_content};
use warren_machines::auth::Principal;
use warren_machines::metadata::migration::{COPIER, Copied};
use warren_model::types::Properties;
use warren_session::internal::{Client, Queues};
use warren_session::session::host::Shared;
use warren_session::session::{NackCause, Request};

use super::driver::{Copying, Holding, Take};
use crate::port::{Error, Event, Local, Message, Result};
use crate::pump::{STREAM_OFFSET, delivery_count, offset_of};
use crate::remote::event_of;

/// The most that one consumer can hold. Without a limit, that of a quorum queue would get 2,000.
const PREFETCH: u16 = u16::MAX;
/// A stream's messages are acknowledged at once, which only gives credit.
const STREAM_PREFETCH: u16 = 1_000;
/// The pause between the round trips that show that nothing is on its way.
const ROUND_PAUSE: Duration = Duration::from_millis(50);
const INPUT_BYTES: usize = 256 << 10;
/// The header of a spare, with the id of the driver that has made it.
const SPARE: &str = "x-warren-spare";

/// The handle of the task. Without it, the task gives all messages back.
pub struct Copier {
    orders_tx: mpsc::UnboundedSender<Order>,
    progress: Rc<RefCell<Holding>>,
    task: actix_rt::task::JoinHandle<()>,
}

enum Order {
    Take(Take),
    /// See [`Copier::end`].
    End(Vec<(String, Copied)>),
}

struct Task {
    source: Connection,
    /// `None` if the messages were copied by an earlier driver, and are only taken to be
    /// acknowledged.
    destination: Option<(Client, Local)>,
    id: i64,
    /// A consumer's tag is a position in this list.
    queues: Vec<Queue>,
    positions: BTreeMap<String, usize>,
    /// The queue of each unanswered get.
    gets: VecDeque<usize>,
    /// The message that waits for room in the destination, with its queue.
    waiting: Option<(usize, Message)>,
    /// The queue of each unconfirmed publish, by its sequence number.
    unconfirmed: BTreeMap<u64, usize>,
    published: u64,
    /// When the present round trip began, or the next one begins.
    round: Result<Instant, Instant>,
    progress: Rc<RefCell<Holding>>,
}

#[derive(Default)]
struct Queue {
    take: Take,
    /// The delivery tag of each message, and [`Copied::mark`] up to it.
    held: Vec<(u64, u64)>,
    /// The positions in `held` of the messages that have spares, and the delivery tags of the
    /// spares that have arrived.
    spared: Vec<u64>,
    spares: Vec<u64>,
    /// How many consumers it has had. A quorum queue counts each as long as it holds a message.
    consumers: u64,
    confirmed: usize,
    /// The tag of its consumer, and how many more messages that can get.
    consumer: Option<(ShortStr, u16)>,
    changed_at: Option<Instant>,
    quiet: Duration,
}

impl Copier {
    /// Without `shared`, nothing is copied. `id` is the driver's.
    pub async fn start(
        mut source: Connection,
        shared: Option<&Arc<Shared>>,
        vhost: &str,
        id: u64,
    ) -> Result<Self, String> {
        let mut destination = None;
        if let Some(shared) = shared {
            let principal = Principal {
                name: COPIER.into(),
                ..Principal::broker()
            };
            let open = async {
                let mut client = Client::open(
                    shared,
                    (principal.into(), Ipv4Addr::LOCALHOST.into()),
                    vhost,
                    None,
                )
                .await?;
                client.ask(Request::UseConfirms).await.map(|_| client)
            };
            destination = Some((
                open.await
                    .map_err(|refusal| Error::from_refusal(refusal).text)?,
                Local::default(),
            ));
        }
        source.kept_bytes_max =
            Some(shared.map_or(u64::MAX, |shared| shared.limits.message_size_max));
        source.socket.set_input_bytes(INPUT_BYTES);
        source.start_heartbeats();
        if !source.is_channel_open {
            source.send(&Method::ChannelOpen {});
        }
        let (orders_tx, orders_rx) = mpsc::unbounded_channel();
        let progress = Rc::<RefCell<Holding>>::default();
        let (queues, positions, gets, waiting, unconfirmed, published) = Default::default();
        let id = id.cast_signed();
        let round = Err(Instant::now());
        let shown = Rc::clone(&progress);
        let task = Task {
            source,
            destination,
            id,
            queues,
            positions,
            gets,
            waiting,
            unconfirmed,
            published,
            round,
            progress,
        };
        Ok(Self {
            orders_tx,
            progress: shown,
            task: actix_rt::spawn(Box::pin(task.run(orders_rx))),
        })
    }

    pub fn take(&self, take: Take) {
        self.progress
            .borrow_mut()
            .queues
            .entry(take.queue.clone())
            .or_default()
            .quiet_ms = 0;
        // A task that has ended has reported why.
        drop(self.orders_tx.send(Order::Take(take)));
    }

    pub fn holding(&self) -> Holding {
        self.progress.borrow().clone()
    }

    /// Acknowledges the first messages that were taken from these queues, if they are the copied
    /// ones, and gives back all others. Waits for at most this time until the source has done that.
    pub async fn end(self, originals: Vec<(String, Copied)>, within: Duration) {
        drop(self.orders_tx.send(Order::End(originals)));
        drop(timeout(within, self.task).await);
    }
}

impl Task {
    async fn run(mut self, mut orders_rx: mpsc::UnboundedReceiver<Order>) {
        let originals = self.serve(&mut orders_rx).await.unwrap_or_else(|error| {
            self.progress.borrow_mut().failure = Some(error.text);
            Vec::new()
        });
        if self.source.is_channel_open {
            for (consumer_tag, _) in self
                .queues
                .iter_mut()
                .filter_map(|queue| queue.consumer.take())
            {
                self.source.send(&Method::BasicCancel {
                    consumer_tag,
                    no_wait: true,
                });
            }
            self.acknowledge(originals.into_iter().collect());
            drop(self.drain().await);
            // RabbitMQ 4.3 does not count this as a failed delivery, unlike the end of the channel.
            self.source.send(&Method::BasicNack {
                delivery_tag: 0,
                multiple: true,
                requeue: true,
            });
        }
        self.source.kept_bytes_max = None;
        drop(self.source.close("OK").await);
    }

    /// Looks at the deliveries that are still on their way, because one of them may need a spare.
    async fn drain(&mut self) -> client::Result<()> {
        self.destination = None;
        self.queues.iter_mut().for_each(|queue| {
            (queue.changed_at, queue.quiet) = (Some(Instant::now()), Duration::ZERO)
        });
        while self
            .queues
            .iter()
            .any(|queue| queue.take.delivery_limit.is_some() && queue.quiet < 2 * ROUND_PAUSE)
        {
            if let Err(next_round) = self.round {
                sleep_until(next_round).await;
                self.begin_round();
            }
            while self.round.is_ok() {
                match self.source.next_event() {
                    Ok(Some(event)) => drop(self.on_event(event)),
                    Ok(None) => self.source.socket.turn().await?,
                    Err(client::Error::Delivery(..) | client::Error::Cancelled(_)) => {}
                    Err(error) => return Err(error),
                }
            }
        }
        Ok(())
    }

    fn begin_round(&mut self) {
        self.round = Ok(Instant::now());
        self.source
            .send(&methods::exchange_declaration(&"amq.direct".into(), None));
    }

    /// Returns the originals that are to be acknowledged.
    async fn serve(
        &mut self,
        orders_rx: &mut mpsc::UnboundedReceiver<Order>,
    ) -> Result<Vec<(String, Copied)>> {
        loop {
            self.take_confirms()?;
            while self.publish_waiting()?
                && let Some(event) = self
                    .source
                    .next_event()
                    .map_err(|error| self.blame(error))?
            {
                self.on_event(event)?;
            }
            let may_read = self.waiting.is_none();
            let next_round = self.round.err();
            let turned = async {
                match &self.destination {
                    Some((client, _)) => client.next_turn().await,
                    None => std::future::pending().await,
                }
            };
            tokio::task::yield_now().await;
            tokio::select! {
                biased;
                order = orders_rx.recv() => match order {
                    Some(Order::Take(take)) => self.take(take),
                    Some(Order::End(originals)) => return Ok(originals),
                    None => return Ok(Vec::new()),
                },
                () = sleep_until(next_round.unwrap_or_else(Instant::now)), if next_round.is_some() => self.begin_round(),
                () = turned => {}
                read = poll_fn(|cx| self.source.socket.poll_turn(cx, may_read)) => read.map_err(|error| self.blame(error))?,
            }
        }
    }

    fn take(&mut self, take: Take) {
        let at = *self
            .positions
            .entry(take.queue.clone())
            .or_insert(self.queues.len());
        self.queues
            .resize_with(self.queues.len().max(at + 1), Queue::default);
        let queue = &mut self.queues[at];
        let name = ShortStr::cut(&take.queue);
        if take.is_auto_delete {
            for _ in self.gets.iter().filter(|asked| **asked == at).count() as u64
                ..take.ready.min(PREFETCH.into())
            {
                self.source.send(&Method::BasicGet {
                    queue: name.clone(),
                    no_ack: false,
                });
                self.gets.push_back(at);
            }
        }
        queue.take = take;
        queue.changed_at = Some(Instant::now());
        queue.quiet = Duration::ZERO;
        if !queue.take.is_auto_delete && queue.consumer.is_none() {
            self.consume(at);
        }
        self.report(at);
    }

    /// Starts a consumer. What an earlier one holds stays with the channel.
    fn consume(&mut self, at: usize) {
        let queue = &mut self.queues[at];
        let mut arguments = Table::new();
        queue.consumers += 1;
        let tag = ShortStr::cut(&format!("{at}-{}", queue.consumers));
        if let Some((consumer_tag, _)) = queue.consumer.replace((tag.clone(), PREFETCH)) {
            self.source.send(&Method::BasicCancel {
                consumer_tag,
                no_wait: true,
            });
        }
        if queue.take.is_stream {
            arguments.insert(STREAM_OFFSET, "first");
        }
        self.source.send(&methods::qos(if queue.take.is_stream {
            STREAM_PREFETCH
        } else {
            PREFETCH
        }));
        self.source.send(&methods::consume(
            ShortStr::cut(&queue.take.queue),
            tag,
            false,
            arguments,
        ));
    }

    /// One acknowledgement covers all, because a channel that closes drops the last of many for a
    /// quorum queue. So the other messages are given back first.
    fn acknowledge(&mut self, originals: BTreeMap<String, Copied>) {
        let mut last = 0;
        let mut others = Vec::<&u64>::new();
        for Queue {
            take,
            held,
            spared,
            spares,
            ..
        } in self.queues.iter().filter(|queue| !queue.take.is_stream)
        {
            let is_held = |copied: &&Copied| {
                held.get(..copied.count as usize)
                    .and_then(<[_]>::last)
                    .is_some_and(|last| last.1 == copied.mark)
            };
            let count = originals
                .get(&take.queue)
                .filter(is_held)
                .map_or(0, |copied| copied.count);
            if originals.contains_key(&take.queue) && count == 0 {
                tracing::warn!(
                    queue = take.queue,
                    held = held.len(),
                    "the source has other messages than the ones that were copied"
                );
            }
            let held = held.split_at(count as usize);
            let spares =
                spares.split_at(spares.len().min(spared.partition_point(|at| *at < count)));
            last = held
                .0
                .iter()
                .map(|(tag, _)| tag)
                .chain(spares.0)
                .fold(last, |last, tag| last.max(*tag));
            others.extend(held.1.iter().map(|(tag, _)| tag).chain(spares.1));
        }
        for &delivery_tag in others.into_iter().filter(|tag| **tag < last) {
            self.source.send(&Method::BasicNack {
                delivery_tag,
                multiple: false,
                requeue: true,
            });
        }
        if last > 0 {
            self.source.send(&Method::BasicAck {
                delivery_tag: last,
                multiple: true,
            });
        }
    }

    /// The queue of a delivery to the consumer with this tag, or of the next get.
    fn queue_of(&self, consumer_tag: &str) -> Option<usize> {
        let at = consumer_tag
            .split_once('-')
            .map_or_else(|| self.gets.front().copied(), |(at, _)| at.parse().ok());
        at.filter(|at| *at < self.queues.len())
    }

    fn blame(&self, error: client::Error) -> Error {
        let at = match &error {
            client::Error::Delivery(tag, _) => self.queue_of(tag),
            client::Error::Cancelled(tag) => self.queue_of(tag),
            _ => None,
        };
        Error::from_client(error)
            .with_label(&at.map_or_else(|| "the source".to_owned(), |at| self.place(at)))
    }

    fn place(&self, at: usize) -> String {
        format!("queue '{}'", self.queues[at].take.queue)
    }

    fn on_event(&mut self, event: client::Event) -> Result<()> {
        match event {
            client::Event::Message => {
                let message = std::mem::take(&mut self.source.message);
                let at = match &message.method {
                    Some(Method::BasicDeliver { consumer_tag, .. }) => self.queue_of(consumer_tag),
                    _ => self.gets.pop_front(),
                };
                let at = at.ok_or_else(|| {
                    Error::new("the source has sent a message that nobody has asked for")
                })?;
                self.on_message(at, event_of(message))
                    .map_err(|error| error.with_label(&self.place(at)))?;
            }
            client::Event::Reply(reply) => match (*reply, self.round) {
                (Method::BasicGetEmpty { .. }, _) => _ = self.gets.pop_front(),
                (Method::ExchangeDeclareOk {}, Ok(began)) => {
                    self.round = Err(Instant::now() + ROUND_PAUSE);
                    for at in 0..self.queues.len() {
                        let queue = &mut self.queues[at];
                        queue.quiet = queue
                            .changed_at
                            .map_or(Duration::ZERO, |at| began.saturating_duration_since(at));
                        self.report(at);
                    }
                }
                _ => {}
            },
            client::Event::Confirm { .. } | client::Event::BodyStart(_) => {}
        }
        Ok(())
    }

    fn on_message(&mut self, at: usize, event: Event) -> Result<()> {
        let mut message = match event {
            Event::Delivered(message) => message,
            Event::Oversized(size) => {
                return Err(Error::new(format!(
                    "a message has {size} bytes, more than amqp.message_size_max"
                )));
            }
            _ => return Err(Error::new("the source has returned a message")),
        };
        let maker = if message.may_have(SPARE) {
            message.edit_headers(|headers| headers.remove(SPARE))?
        } else {
            None
        };
        let queue = &mut self.queues[at];
        let before = queue.held.last().map_or(0, |(_, mark)| *mark);
        queue.changed_at = Some(Instant::now());
        queue.quiet = Duration::ZERO;
        if maker.and_then(|maker| maker.as_i64()) == Some(self.id) {
            queue.spares.push(message.tag);
        } else if queue.take.is_stream {
            queue.held.push((
                message.tag,
                offset_of(&message)?.map_or(0, |offset| offset + 1),
            ));
            self.source.send(&Method::BasicAck {
                delivery_tag: message.tag,
                multiple: false,
            });
            self.waiting = Some((at, message));
        } else {
            // An original that was copied before comes again as redelivered. No other may pass for
            // it.
            let is_other = self.destination.is_none() && !message.is_repeat;
            let hash = message.fingerprint()?;
            queue.held.push((
                message.tag,
                before.wrapping_add(hash).wrapping_add(is_other.into()),
            ));
            if queue
                .take
                .delivery_limit
                .is_some_and(|limit| delivery_count(&message) >= limit)
            {
                queue.spared.push(queue.held.len() as u64 - 1);
                self.make_spare(at, message.clone())?;
            }
            self.waiting = Some((at, message));
        }
        let Queue { take, consumer, .. } = &mut self.queues[at];
        if let Some((_, credit)) = consumer.as_mut().filter(|_| !take.is_stream) {
            *credit = credit.saturating_sub(1);
            if *credit == 0 {
                self.consume(at);
            }
        }
        self.report(at);
        Ok(())
    }

    /// The source would drop this message if it came back once more. So it gets a copy that is as
    /// good as new, which is held and acknowledged like the original.
    fn make_spare(&mut self, at: usize, mut message: Message) -> Result<()> {
        message.edit_headers(|headers| headers.insert(SPARE, self.id))?;
        // Only its own user may publish a message with a `user_id`.
        message.replace_properties(&Properties::default().to_bytes(), false)?;
        let exchange = ShortStr::empty();
        let routing_key = ShortStr::cut(&self.queues[at].take.queue);
        self.source.send(&Method::BasicPublish {
            exchange,
            routing_key,
            mandatory: false,
            immediate: false,
        });
        let Connection { socket, tuning, .. } = &mut self.source;
        put_content(
            &mut socket.output,
            CHANNEL,
            &message.properties,
            &message.body,
            tuning.frame_max,
        );
        Ok(())
    }

    /// Returns whether no message waits any more.
    fn publish_waiting(&mut self) -> Result<bool> {
        let Some((at, mut message)) = self.waiting.take() else {
            return Ok(true);
        };
        let Some((client, local)) = &mut self.destination else {
            self.queues[at].confirmed += 1;
            self.report(at);
            return Ok(true);
        };
        if !client
            .has_room(message.len())
            .map_err(Error::from_refusal)?
        {
            self.waiting = Some((at, message));
            return Ok(false);
        }
        let keeps_deaths = message.may_have("x-death");
        let note = message.note.get_or_insert_default();
        note.is_migrated = true;
        note.keeps_deaths = keeps_deaths;
        message.queue = Some(ShortStr::cut(&self.queues[at].take.queue));
        let published = client.update(|state| local.publish(state, &message, Queues::All));
        published.map_err(|refusal| Error::from_refusal(refusal).with_label(&self.place(at)))?;
        self.published += 1;
        self.unconfirmed.insert(self.published, at);
        Ok(true)
    }

    fn take_confirms(&mut self) -> Result<()> {
        while let Some((client, local)) = &mut self.destination {
            client.check().map_err(Error::from_refusal)?;
            let (number, why) = match client.take(|state| local.next_event(state)) {
                None => break,
                Some(Event::Confirmed(last, multiple)) => {
                    let confirmed = self
                        .unconfirmed
                        .extract_if(if multiple { 0 } else { last }..=last, |_, _| true);
                    for at in Vec::from_iter(confirmed.map(|(_, at)| at)) {
                        self.queues[at].confirmed += 1;
                        self.report(at);
                    }
                    continue;
                }
                Some(Event::Missed(number, NackCause::Full(_))) => {
                    (number, "its messages exceed its length limit here")
                }
                Some(Event::Missed(number, _) | Event::Refused(number, _)) => {
                    (number, "it does not take messages here")
                }
                Some(_) => return Err(Error::new("a queue is missing here")),
            };
            let at = self.unconfirmed.get(&number);
            return Err(Error::new(why)
                .with_label(&at.map_or_else(|| "a queue".to_owned(), |at| self.place(*at))));
        }
        Ok(())
    }

    fn report(&self, at: usize) {
        let Queue {
            take,
            held,
            confirmed,
            consumers,
            quiet,
            ..
        } = &self.queues[at];
        let mark = held[..*confirmed].last().map_or(0, |(_, mark)| *mark);
        if let Some(copying) = self.progress.borrow_mut().queues.get_mut(&take.queue) {
            *copying = Copying {
                received: held.len() as u64,
                confirmed: Copied {
                    count: *confirmed as u64,
                    mark,
                },
                consumers: *consumers,
                quiet_ms: quiet.as_millis() as u64,
            };
        }
    }
}

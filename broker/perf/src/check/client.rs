//! Publishers and consumers that record their history, and survive the loss of their node as an application would.
//!
//! A client that loses its connection, or misses the server's heartbeats, connects to the next node. A publisher then
//! first sends again what was not confirmed. A body starts with the [`Key`] of its publish attempt.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use tokio::time::{Instant, sleep, timeout};
use warren_codec::amqp091::frame::{FRAME_END, Kind};
use warren_codec::amqp091::{Method, ShortStr};

use super::{
    Shared, State,
    history::{Key, Receipt, Sending},
};
use crate::{
    Error, Options,
    connection::{Connection, Output, rare},
    meter::now_ns,
    pace::Pace,
    run::{consume, name, qos},
    wire::{CHANNEL, Frame, Hot, Template, body_size, filler, hot, numbers_of},
};

/// The shortest heartbeat timeout that AMQP can express. A peer counts as dead after twice this time of silence.
const HEARTBEAT_S: u16 = 1;
const HEARTBEAT: Duration = Duration::from_secs(HEARTBEAT_S as u64);
const HEARTBEAT_FRAME: [u8; 8] = [8, 0, 0, 0, 0, 0, 0, FRAME_END];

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
    pub(super) fn reset(&mut self) {
        (self.longest, self.error) = (Duration::ZERO, None);
    }

    /// The longest pause since the last reset, including one that still lasts.
    pub(super) fn longest_pause(&self) -> Duration {
        self.longest.max(self.progressed.elapsed())
    }
}

pub(super) struct Client {
    shared: Arc<Shared>,
    /// The position of its [`Watch`], and a publisher's id.
    index: u32,
    queue: u32,
    /// The position in `--uri` of the node that it uses when all is well.
    home: usize,
    role: Role,
}

enum Role {
    Publisher(Publisher),
    Consumer(Consumer),
}

impl Client {
    /// Clients must be created in the order of their `index`.
    pub(super) fn new(shared: Arc<Shared>, index: u32) -> Self {
        let options = &shared.options;
        shared.state().watches.push(Watch {
            progressed: Instant::now(),
            longest: Duration::ZERO,
            error: None,
            awaits_confirms: false,
        });
        let role = if index < options.publishers {
            Role::Publisher(Publisher::new(index, options))
        } else {
            Role::Consumer(Consumer::new(options))
        };
        Self {
            index,
            queue: index % options.queues,
            // The clients of one queue use different nodes.
            home: (index % options.queues + index / options.queues) as usize % options.uri.len(),
            role,
            shared,
        }
    }

    /// Works until its task is aborted.
    pub(super) async fn run(mut self) {
        let mut node = self.home;
        loop {
            if let Err(error) = self.serve(node).await {
                self.shared.state().watches[self.index as usize].error = Some(error.to_string());
                node = (node + 1) % self.shared.options.uri.len();
                sleep(TICK).await;
            } else {
                node = self.home;
            }
        }
    }

    /// Works on one connection, until that fails or it is time to return to the client's own node.
    async fn serve(&mut self, node: usize) -> Result<(), Error> {
        let shared = self.shared.clone();
        let (options, mended) = (&shared.options, shared.state().mended);
        let uri = &options.uri[node];
        let mut connection = Connection::open_with_heartbeat(uri, 4 * HEARTBEAT, HEARTBEAT_S).await?;
        match &mut self.role {
            Role::Publisher(publisher) => publisher.begin(&mut connection, options, self.queue)?,
            Role::Consumer(consumer) => consumer.begin(&mut connection, options, self.queue, &mut shared.state())?,
        }
        let (mut heard, mut beaten) = (Instant::now(), Instant::now());
        while node == self.home || shared.state().mended == mended {
            timeout(TICK, connection.turn(None)).await.unwrap_or(Ok(()))?;
            if self.step(&mut connection, &mut shared.state())? {
                heard = Instant::now();
            } else if heard.elapsed() > 2 * HEARTBEAT {
                let (address, seconds) = (uri.address(), heard.elapsed().as_secs());
                return Err(Error::Silent { address, seconds });
            }
            if beaten.elapsed() > HEARTBEAT / 2 {
                connection.output.bytes.extend(HEARTBEAT_FRAME);
                beaten = Instant::now();
            }
        }
        connection.close().await
    }

    /// Handles the frames that have arrived, and writes what is due. Returns whether there was any frame.
    fn step(&mut self, connection: &mut Connection, state: &mut State) -> Result<bool, Error> {
        let Connection { input, output, .. } = connection;
        let (mut is_heard, mut has_progressed) = (false, false);
        while let Some(frame) = input.frame()? {
            is_heard = true;
            if frame.kind == Kind::Method && hot(frame.payload).is_none() {
                rare(frame.payload, output)?;
                continue;
            }
            has_progressed |= match &mut self.role {
                Role::Publisher(publisher) => publisher.read(&frame, state),
                Role::Consumer(consumer) => consumer.read(&frame, state),
            };
        }
        let awaits_confirms = match &mut self.role {
            Role::Publisher(publisher) => publisher.write(output, state),
            Role::Consumer(consumer) => {
                consumer.write(output);
                false
            }
        };
        let watch = &mut state.watches[self.index as usize];
        watch.awaits_confirms = awaits_confirms;
        if has_progressed {
            (watch.longest, watch.progressed) = (watch.longest_pause(), Instant::now());
        }
        Ok(is_heard)
    }
}

struct Publisher {
    id: u32,
    window: usize,
    pace: Pace,
    /// The number of distinct messages so far.
    messages: u64,
    /// The messages to send again before any new one.
    again: BTreeSet<u64>,
    /// The number of connections so far.
    channel: u32,
    /// The publish, encoded for the present connection.
    template: Option<Template>,
    /// The last delivery tag of the present connection.
    tag: u64,
    /// The unconfirmed attempts of the present connection, by tag: the attempt's number and its message.
    unconfirmed: BTreeMap<u64, (usize, u64)>,
}

impl Publisher {
    fn new(id: u32, options: &Options) -> Self {
        let rate = options.rate.expect("--check requires --rate");
        Self {
            id,
            window: options.confirm as usize,
            pace: Pace::new(rate / f64::from(options.publishers), now_ns()),
            messages: 0,
            again: BTreeSet::new(),
            channel: 0,
            template: None,
            tag: 0,
            unconfirmed: BTreeMap::new(),
        }
    }

    fn begin(&mut self, connection: &mut Connection, options: &Options, queue: u32) -> Result<(), Error> {
        let unconfirmed = std::mem::take(&mut self.unconfirmed).into_values();
        self.again.extend(unconfirmed.map(|(_, message)| message));
        (self.channel, self.tag) = (self.channel + 1, 0);
        let (exchange, key) = (ShortStr::empty(), name(&options.queue_name(queue))?);
        self.template = Some(Template::new(exchange, key, true, options.size, connection.frame_max));
        let select = Method::ConfirmSelect { no_wait: false };
        connection.output.put(CHANNEL, &select);
        Ok(())
    }

    /// Records an ack or a nack. Returns whether the frame confirmed a message.
    fn read(&mut self, frame: &Frame<'_>, state: &mut State) -> bool {
        let (tag, multiple, is_ack) = match (frame.kind, hot(frame.payload)) {
            (Kind::Method, Some(Hot::Ack { tag, multiple })) => (tag, multiple, true),
            (Kind::Method, Some(Hot::Nack { tag, multiple })) => (tag, multiple, false),
            _ => return false,
        };
        let tags = match (tag, multiple) {
            (0, true) => 0..=u64::MAX,
            (_, true) => 0..=tag,
            (_, false) => tag..=tag,
        };
        let sendings = state.history.sendings.entry(self.id).or_default();
        for (_, (attempt, message)) in self.unconfirmed.extract_if(tags, |_, _| true) {
            sendings[attempt].confirmed = is_ack;
            if !is_ack {
                self.again.insert(message);
            }
        }
        is_ack
    }

    /// Publishes what is due. Returns whether any message still awaits its confirm.
    fn write(&mut self, output: &mut Output, state: &mut State) -> bool {
        let sendings = state.history.sendings.entry(self.id).or_default();
        while let Some(template) = &self.template
            && self.unconfirmed.len() < self.window
            && self.pace.due(now_ns()) > 0
        {
            let message = match self.again.pop_first() {
                Some(message) => message,
                None if state.is_ending => break,
                None => {
                    self.messages += 1;
                    self.messages
                }
            };
            template.put(&mut output.bytes, self.id.into(), sendings.len() as u64);
            self.pace.sent(1);
            self.tag += 1;
            self.unconfirmed.insert(self.tag, (sendings.len(), message));
            sendings.push(Sending { message, channel: self.channel, confirmed: false });
        }
        !self.unconfirmed.is_empty() || !self.again.is_empty()
    }
}

struct Consumer {
    filler: Vec<u8>,
    /// The position of the present connection's receipts in the history.
    number: usize,
    /// The delivery that is arriving: its tag and flag, the size that its header announced, and its body so far.
    tag: u64,
    redelivered: bool,
    size: u64,
    body: Vec<u8>,
    /// The tag of the last whole delivery, if that is not acknowledged yet.
    unacked: Option<u64>,
}

impl Consumer {
    fn new(options: &Options) -> Self {
        Self {
            filler: filler(options.size),
            number: 0,
            tag: 0,
            redelivered: false,
            size: 0,
            body: Vec::new(),
            unacked: None,
        }
    }

    fn begin(
        &mut self,
        connection: &mut Connection,
        options: &Options,
        queue: u32,
        state: &mut State,
    ) -> Result<(), Error> {
        (self.number, self.unacked) = (state.history.receipts.len(), None);
        state.history.receipts.push(Vec::new());
        connection.output.put(CHANNEL, &qos(options));
        connection.output.put(CHANNEL, &consume(options, queue)?);
        Ok(())
    }

    /// Takes the next frame of a delivery. Returns whether it completed the delivery, which is then recorded.
    fn read(&mut self, frame: &Frame<'_>, state: &mut State) -> bool {
        match (frame.kind, hot(frame.payload)) {
            (Kind::Method, Some(Hot::Deliver { tag, redelivered })) => {
                (self.tag, self.redelivered) = (tag, redelivered);
                self.body.clear();
                return false;
            }
            (Kind::Header, _) => self.size = body_size(frame.payload).unwrap_or(0),
            (Kind::Body, _) => self.body.extend_from_slice(frame.payload),
            (Kind::Method | Kind::Heartbeat, _) => return false,
        }
        if (self.body.len() as u64) < self.size {
            return false;
        }
        let numbers = numbers_of(&self.body, &self.filler);
        let key = numbers.and_then(|(publisher, attempt)| Some((publisher.try_into().ok()?, attempt)));
        state.history.receipts[self.number]
            .push(Receipt { key: key.unwrap_or(DAMAGED), redelivered: self.redelivered });
        self.unacked = Some(self.tag);
        true
    }

    fn write(&mut self, output: &mut Output) {
        if let Some(delivery_tag) = self.unacked.take() {
            let multiple = true;
            output.put(CHANNEL, &Method::BasicAck { delivery_tag, multiple });
        }
    }
}

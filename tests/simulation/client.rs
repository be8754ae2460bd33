//! Clients: they speak AMQP, STOMP or the stream protocol, publish, consume, lose their connections
//! and come back.

mod amqp10;
mod features;
pub(crate) mod stomp;
pub(crate) mod stream;

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use warren_amqp10::codec::frame as frame10;
use warren_codec::amqp091::frame::{self, Frame, Kind};
use warren_codec::amqp091::{
    Header, Method, Properties, ShortStr, Table, Value, put_content, put_method,
};
use warren_machines::metadata::Catalog;

pub(crate) use self::features::Role;
use super::checker::{Checker, MessageId, body};
use super::mutation::Mutation;
use super::options::Options;
use super::random::Random;
use super::routing::{self, Route};

/// For this long after the last fault, nodes may still be starting, and requests may time out.
const RECOVERY_MS: u64 = 30_000;

/// A client's role in the workload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// Publishes to all queues.
    Publish,
    /// Consumes from one queue.
    Consume(usize),
    /// Consumes the dead letters of one queue.
    Letters(usize),
    /// Polls one queue with basic.get.
    Get(usize),
    /// Deletes one queue and declares it anew.
    Delete(usize),
    /// Reads each message of the stream once from the start, resuming after reconnects.
    Read,
    /// Publishes to the stream alone, under a name.
    Produce,
    /// Reads the stream in turn with the other members of a group.
    Member,
    /// Publishes to the exchanges of the routing workload.
    Route,
    /// Consumes from the queue of one subscriber of the routing workload, and changes its bindings.
    Subscribe(usize),
    /// Takes part in the feature workload.
    Feature(Role),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Speaks {
    Amqp091,
    Amqp10,
    Stomp,
    Stream,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Offline,
    Opening,
    /// The client is declaring queues; the value is the number of declarations answered so far.
    Declaring(usize),
    /// The client waits for the answers to this many requests.
    Preparing(usize),
    Running,
    /// A subscriber waits for the answer to a change of this binding.
    Rebinding(usize),
    Closed,
}

/// A simulated AMQP client.
pub(crate) struct Client {
    pub(crate) id: u64,
    pub(crate) purpose: Purpose,
    pub(crate) speaks: Speaks,
    mutation: Option<Mutation>,
    links: amqp10::Links,
    stomp: stomp::State,
    stream: stream::State,
    lasting: stream::Lasting,
    features: features::State,
    phase: Phase,
    /// When the current phase began.
    since_ms: u64,
    read: BytesMut,
    assembling: Option<(Method, Option<Header>, BytesMut)>,
    /// Bytes waiting to be sent to the server.
    pub(crate) out: BytesMut,
    next_tag: u64,
    unconfirmed: BTreeMap<u64, MessageId>,
    pub(crate) connections: u64,
    /// Messages published over all connections.
    pub(crate) published: u64,
    /// Unsettled deliveries by delivery tag.
    held: BTreeMap<u64, MessageId>,
    /// For the ordering check: the number of the latest message that arrived on this connection
    /// without the redelivered flag, by (queue, publisher, publisher's connection).
    last: BTreeMap<(usize, u64, u64), u64>,
    /// The next stream offset to read.
    pub(crate) position: u64,
    /// Whether the next connection rereads the stream from the start.
    pub(crate) starts_over: bool,
    getting: bool,
    prefetch: u16,
    no_ack: bool,
    /// In the drain phase the client acks every delivery, and publishes only until each queue has
    /// confirmed once more.
    pub(crate) draining: bool,
    /// Whether it only listens.
    pub(crate) is_paused: bool,
    /// The catalog of the client's node, for the routing checker. It does not affect what the
    /// client does.
    pub(crate) catalog: Option<Arc<Catalog>>,
}

pub(crate) fn short(text: &str) -> ShortStr {
    ShortStr::new(text).expect("a short text")
}

pub(crate) fn queue_name(queue: usize) -> String {
    format!("queue-{queue}")
}

pub(crate) const STREAM: &str = "stream";

/// The name of a queue's dead-letter queue.
pub(crate) fn letters_name(queue: usize) -> String {
    format!("letters-{queue}")
}

pub(crate) fn text(text: &str) -> Value {
    Value::LongStr(Bytes::copy_from_slice(text.as_bytes()))
}

/// Reads a delivery's `x-stream-offset` header.
fn offset(header: &Header) -> Option<u64> {
    let headers = Properties::decode(&header.properties).ok()?.headers?;
    u64::try_from(headers.get("x-stream-offset")?.as_i64()?).ok()
}

impl Client {
    pub(crate) fn new(
        id: u64,
        purpose: Purpose,
        speaks: Speaks,
        mutation: Option<Mutation>,
    ) -> Self {
        Self {
            mutation,
            id,
            purpose,
            speaks,
            stomp: stomp::State::default(),
            stream: stream::State::default(),
            lasting: stream::Lasting::default(),
            links: amqp10::Links::default(),
            features: features::State::default(),
            phase: Phase::Offline,
            since_ms: 0,
            read: BytesMut::new(),
            assembling: None,
            out: BytesMut::new(),
            next_tag: 1,
            unconfirmed: BTreeMap::new(),
            connections: 0,
            published: 0,
            held: BTreeMap::new(),
            last: BTreeMap::new(),
            position: 0,
            starts_over: false,
            getting: false,
            prefetch: 0,
            no_ack: false,
            draining: false,
            is_paused: false,
            catalog: None,
        }
    }

    pub(crate) fn is_offline(&self) -> bool {
        self.phase == Phase::Offline
    }

    /// Whether a request after the handshake was answered.
    pub(crate) fn is_served(&self) -> bool {
        matches!(self.phase, Phase::Declaring(_) | Phase::Running)
    }

    /// Whether the client has no outstanding confirms, unsettled deliveries, or unanswered drain or
    /// echo.
    pub(crate) fn is_at_rest(&self) -> bool {
        match self.purpose {
            Purpose::Publish | Purpose::Route | Purpose::Feature(_) => {
                self.phase == Phase::Offline || self.unconfirmed.is_empty()
            }
            Purpose::Consume(_)
            | Purpose::Letters(_)
            | Purpose::Get(_)
            | Purpose::Read
            | Purpose::Subscribe(_) => self.held.is_empty() && self.links.asked.is_none(),
            Purpose::Produce => self.lasting.is_at_rest(),
            Purpose::Delete(_) | Purpose::Member => true,
        }
    }

    pub(crate) fn describe(&self) -> String {
        format!(
            "client {} {:?}: {:?} since {} ms, {} unconfirmed, {} held, {:?}",
            self.id,
            self.purpose,
            self.phase,
            self.since_ms,
            self.unconfirmed.len(),
            self.held.len(),
            self.links
        )
    }

    /// Handles a newly opened socket.
    pub(crate) fn connected(&mut self, now_ms: u64) {
        self.enter(Phase::Opening, now_ms);
        self.connections += 1;
        if std::mem::take(&mut self.starts_over) {
            self.position = 0;
        }
        self.out.extend_from_slice(match self.speaks {
            Speaks::Amqp091 => &frame::PROTOCOL_HEADER,
            Speaks::Amqp10 => frame10::SASL_HEADER,
            Speaks::Stomp => stomp::CONNECT,
            Speaks::Stream => {
                return warren_stream::client::put_login_requests(&mut self.out, "guest", "guest");
            }
        });
    }

    /// Handles the loss of the socket.
    pub(crate) fn disconnected(&mut self, now_ms: u64) {
        self.enter(Phase::Offline, now_ms);
        self.read.clear();
        self.out.clear();
        self.assembling = None;
        self.next_tag = 1;
        (self.links, self.stomp, self.stream) = Default::default();
        self.features = features::State::default();
        self.unconfirmed.clear();
        self.held.clear();
        self.last.clear();
        self.getting = false;
    }

    pub(crate) fn is_routing(&self) -> bool {
        matches!(self.purpose, Purpose::Route | Purpose::Subscribe(_))
    }

    fn enter(&mut self, phase: Phase, now_ms: u64) {
        self.phase = phase;
        self.since_ms = now_ms;
    }

    /// Whether the client timed out waiting for a reply, or its connection was closed.
    pub(crate) fn gives_up(&self, now_ms: u64) -> bool {
        match self.phase {
            Phase::Opening | Phase::Declaring(_) | Phase::Preparing(_) | Phase::Rebinding(_) => {
                now_ms >= self.since_ms + 12_000
            }
            Phase::Closed => now_ms >= self.since_ms + 20,
            Phase::Offline | Phase::Running => false,
        }
    }

    fn put(&mut self, channel: u16, method: &Method) {
        if self.speaks == Speaks::Amqp10 {
            return frame10::put_performative(&mut self.out, 0, &amqp10::disposition(method));
        }
        let spoiled = self
            .mutation
            .and_then(|mutation| mutation.spoil_method(method));
        put_method(&mut self.out, channel, spoiled.as_ref().unwrap_or(method));
    }

    /// Handles bytes from the server.
    pub(crate) fn hear(
        &mut self,
        bytes: &[u8],
        now_ms: u64,
        options: &Options,
        random: &mut Random,
        checker: &mut Checker,
    ) {
        self.read.extend_from_slice(bytes);
        match self.speaks {
            Speaks::Amqp091 => {}
            Speaks::Amqp10 => return self.hear_amqp10(now_ms, options, checker),
            Speaks::Stomp => return self.hear_stomp(now_ms, options, random, checker),
            Speaks::Stream => return self.hear_stream(now_ms, random, checker),
        }
        loop {
            match frame::decode(&mut self.read, u32::MAX) {
                Ok(Some(frame)) => self.frame(&frame, now_ms, options, random, checker),
                Ok(None) => return,
                Err(error) => {
                    return checker.fail(format!("the broker's frames are malformed: {error}"));
                }
            }
        }
    }

    fn frame(
        &mut self,
        frame: &Frame,
        now_ms: u64,
        options: &Options,
        random: &mut Random,
        checker: &mut Checker,
    ) {
        match (frame.kind, self.assembling.take()) {
            (Kind::Heartbeat, assembling) => self.assembling = assembling,
            (Kind::Method, None) => match Method::decode(&frame.payload) {
                Ok(method) if method.has_content() => {
                    self.assembling = Some((method, None, BytesMut::new()))
                }
                Ok(method) => self.method(&method, now_ms, options, random, checker),
                Err(error) => checker.fail(format!("the broker's methods are malformed: {error}")),
            },
            (Kind::Header, Some((method, None, body))) => match Header::decode(&frame.payload) {
                Ok(header) => self.assemble(method, header, body, options, checker),
                Err(error) => checker.fail(format!("the broker's headers are malformed: {error}")),
            },
            (Kind::Body, Some((method, Some(header), mut body))) => {
                body.extend_from_slice(&frame.payload);
                self.assemble(method, header, body, options, checker);
            }
            (kind, assembling) => checker.fail(format!("a {kind:?} frame after {assembling:?}")),
        }
    }

    fn assemble(
        &mut self,
        method: Method,
        header: Header,
        body: BytesMut,
        options: &Options,
        checker: &mut Checker,
    ) {
        if (body.len() as u64) < header.body_size {
            self.assembling = Some((method, Some(header), body));
            return;
        }
        if let Purpose::Feature(role) = self.purpose {
            let result = self.feature_message(role, (&method, &header, &body), options, checker);
            return result.unwrap_or_else(|text| checker.fail(text));
        }
        match method {
            Method::BasicDeliver {
                delivery_tag,
                redelivered,
                ..
            } => self.delivered(
                delivery_tag,
                redelivered,
                || offset(&header),
                &body,
                checker,
            ),
            Method::BasicGetOk {
                delivery_tag,
                redelivered,
                ..
            } => {
                self.getting = false;
                if let Purpose::Get(queue) = self.purpose {
                    checker.check_interventions(self.id, queue, &body);
                }
                if let Some((id, _)) = checker.delivered(self.id, &body, redelivered, false) {
                    self.held.insert(delivery_tag, id);
                }
            }
            _ => checker.fail(format!("{} came with a message", method.name())),
        }
    }

    /// Checks a delivery from the stream, and keeps it.
    fn read_at(
        &mut self,
        delivery_tag: u64,
        redelivered: bool,
        offset: Option<u64>,
        body: &[u8],
        checker: &mut Checker,
    ) {
        if checker.destroyed.as_ref().is_some_and(|entry| {
            entry.is_stream
                && offset
                    .is_some_and(|offset| offset <= self.position + entry.messages.len() as u64)
        }) {
            // The final check finds any message that the readers skip and that was not destroyed.
            self.position = self.position.max(offset.unwrap_or(0));
        }
        if redelivered || offset != Some(self.position) {
            let id = self.id;
            let wanted = self.position;
            return checker.fail(format!(
                "reader {id} gets offset {offset:?}, not {wanted}: {redelivered}"
            ));
        }
        if self.starts_over {
            // It was on its way during a forced recovery, after which another message may get its
            // offset.
            self.position += 1;
        } else if let Some(id) = checker.read(self.id, self.position, body) {
            self.position += 1;
            self.held.insert(delivery_tag, id);
        }
    }

    /// Checks a delivery to a consumer, and keeps it.
    fn delivered(
        &mut self,
        delivery_tag: u64,
        redelivered: bool,
        offset: impl FnOnce() -> Option<u64>,
        body: &[u8],
        checker: &mut Checker,
    ) {
        if self.purpose == Purpose::Read {
            return self.read_at(delivery_tag, redelivered, offset(), body, checker);
        }
        if let Purpose::Subscribe(at) = self.purpose {
            match checker
                .routing
                .delivered(at, self.connections, body, redelivered)
            {
                Ok(id) => {
                    checker
                        .say(|| format!("subscriber {at} gets {id:?}, redelivered: {redelivered}"));
                    self.held.insert(delivery_tag, id);
                }
                Err(text) => checker.fail(text),
            }
            return;
        }
        // A message that an operator has moved arrives as a dead letter does.
        let letter = match self.purpose {
            Purpose::Consume(queue) => checker.check_interventions(self.id, queue, body),
            purpose => matches!(purpose, Purpose::Letters(_)),
        };
        let Some((id, connection)) = checker.delivered(self.id, body, redelivered, letter) else {
            return;
        };
        // Dead letters have no ordering guarantee.
        if !redelivered && !letter && !checker.was_selected(id) {
            let last = self
                .last
                .insert((id.queue, id.publisher, connection), id.number);
            if last.is_some_and(|last| last >= id.number) && !checker.is_pardoned(id) {
                checker.fail(format!(
                    "{id:?} came first after number {last:?} of the same publisher"
                ));
            }
        }
        if self.no_ack {
            checker.settled(id);
        } else {
            self.held.insert(delivery_tag, id);
            let lost = checker.destroyed.as_ref().map_or(0, |_| {
                self.held
                    .values()
                    .filter(|id| checker.is_destroyed(id, false))
                    .count()
            });
            checker.holds(self.id, id, self.held.len() - lost, self.prefetch);
        }
    }

    fn method(
        &mut self,
        method: &Method,
        now_ms: u64,
        options: &Options,
        random: &mut Random,
        checker: &mut Checker,
    ) {
        if let Purpose::Feature(role) = self.purpose
            && self.feature_method(role, method, options, random, checker)
        {
            return;
        }
        match method {
            Method::ConnectionStart { .. } => {
                // Ask for basic.cancel when the queue is deleted.
                let mut capabilities = Table::new();
                capabilities.insert("consumer_cancel_notify", Value::Bool(true));
                let mut client_properties = Table::new();
                client_properties.insert("capabilities", Value::Table(capabilities));
                let method = Method::ConnectionStartOk {
                    client_properties,
                    mechanism: short("PLAIN"),
                    response: Bytes::from_static(b"\0guest\0guest"),
                    locale: short("en_US"),
                };
                self.put(0, &method);
            }
            Method::ConnectionTune { .. } => {
                self.put(
                    0,
                    &Method::ConnectionTuneOk {
                        channel_max: 10,
                        frame_max: 4_096,
                        heartbeat: 0,
                    },
                );
                self.put(
                    0,
                    &Method::ConnectionOpen {
                        virtual_host: short("/"),
                    },
                );
            }
            Method::ConnectionOpenOk {} => self.put(1, &Method::ChannelOpen {}),
            Method::ChannelOpenOk {} if self.is_routing() => {
                let methods = match self.purpose {
                    Purpose::Subscribe(at) => options.subscribers[at].declare(at),
                    _ => routing::declare_exchanges(),
                };
                self.enter(Phase::Preparing(methods.len()), now_ms);
                for method in &methods {
                    self.put(1, method);
                }
            }
            Method::ExchangeDeclareOk {}
            | Method::QueueDeclareOk { .. }
            | Method::QueueBindOk {}
            | Method::QueueUnbindOk {}
                if self.is_routing() =>
            {
                self.note_bindings(method, options, checker);
                match self.phase {
                    Phase::Preparing(1) => self.begin(now_ms, options, random),
                    Phase::Preparing(left) => self.enter(Phase::Preparing(left - 1), now_ms),
                    Phase::Rebinding(_) => self.enter(Phase::Running, now_ms),
                    _ => {}
                }
            }
            Method::ChannelOpenOk {} => {
                self.enter(Phase::Declaring(0), now_ms);
                for queue in 0..options.queues.len() {
                    self.declare(queue, options);
                }
                if options.stream {
                    let arguments = [(short("x-queue-type"), text("stream"))];
                    self.declare_durable(STREAM, arguments.into_iter().collect());
                }
            }
            Method::QueueDeclareOk { .. } => {
                if let Phase::Declaring(count) = self.phase {
                    self.enter(Phase::Declaring(count + 1), now_ms);
                    let letters = options
                        .queues
                        .iter()
                        .filter(|queue| queue.letters.is_some())
                        .count();
                    if count + 1 == options.queues.len() + letters + usize::from(options.stream) {
                        self.begin(now_ms, options, random);
                    }
                }
            }
            Method::BasicAck {
                delivery_tag,
                multiple,
            } => {
                for id in self.answered(*delivery_tag, *multiple, checker) {
                    checker.confirmed(id);
                    if let Some(catalog) = &self.catalog {
                        checker.routing.confirmed(id, catalog);
                    }
                }
            }
            Method::BasicNack {
                delivery_tag,
                multiple,
                ..
            } => {
                self.answered(*delivery_tag, *multiple, checker);
            }
            Method::BasicGetEmpty {} => self.getting = false,
            Method::ConfirmSelectOk {}
            | Method::ConnectionUpdateSecretOk {}
            | Method::BasicQosOk {}
            | Method::BasicConsumeOk { .. }
            | Method::QueueDeleteOk { .. } => {}
            // The queue was deleted or the node was partitioned: the client reconnects.
            Method::ChannelClose {
                reply_code,
                reply_text,
                ..
            } => {
                self.check_close(*reply_code, reply_text, options, checker);
                self.put(1, &Method::ChannelCloseOk {});
                checker.doubt(self.id);
                self.enter(Phase::Closed, now_ms);
            }
            Method::BasicCancel { .. } => self.enter(Phase::Closed, now_ms),
            Method::ConnectionClose {
                reply_code,
                reply_text,
                ..
            } => {
                self.check_close(*reply_code, reply_text, options, checker);
                self.put(0, &Method::ConnectionCloseOk {});
                checker.doubt(self.id);
                self.enter(Phase::Closed, now_ms);
            }
            other => checker.fail(format!("the broker sent {} unasked", other.name())),
        }
    }

    /// Tells the checker which of a subscriber's bindings this answer is for.
    fn note_bindings(&self, answer: &Method, options: &Options, checker: &mut Checker) {
        let (Purpose::Subscribe(at), Some(catalog)) = (self.purpose, &self.catalog) else {
            return;
        };
        let first = &options.subscribers[at].bindings;
        match (answer, self.phase) {
            (Method::QueueBindOk {}, Phase::Preparing(left)) => {
                checker
                    .routing
                    .bound(at, first[first.len() - left], catalog)
            }
            (Method::QueueBindOk {}, Phase::Rebinding(binding)) => {
                checker.routing.bound(at, binding, catalog)
            }
            (Method::QueueUnbindOk {}, Phase::Rebinding(binding)) => {
                checker.routing.unbound(at, binding)
            }
            _ => {}
        }
    }

    /// Checks that something in the run explains why the broker closes the channel or the
    /// connection.
    fn check_close(&self, code: u16, text: &str, options: &Options, checker: &mut Checker) {
        checker.say(|| format!("client {} is closed: {code} {text}", self.id));
        crate::marks::hit(text.to_owned());
        let is_forced = options.recovers || options.shrinks;
        // The transient queues of a node that never returns are unavailable until it is marked
        // down.
        let down_ms = u64::from(options.loses_node) * u64::from(options.down_after_ticks) * 100;
        let is_faulty = !options.is_ordinary
            && checker.ledger.now_ms < options.faulty_ms + down_ms + RECOVERY_MS;
        let is_expected = match (self.purpose, code) {
            // The node was cut off, or a forced recovery has lost the session.
            (_, 320) => is_faulty || is_forced || options.logins,
            // A request has found no leader in time.
            (_, 541) if text.contains("available") && (is_faulty || is_forced) => true,
            // A commit of settlements has found no leader in time.
            (Purpose::Feature(Role::Work(_)), 406) => text.contains("partial tx") && is_faulty,
            // A node does not know the user right after the cluster's start.
            (_, 403) if self.phase == Phase::Opening => true,
            (_, 403 | 530 | 541) => options.logins,
            (Purpose::Feature(role), _) => self.expects_close(role, code, options),
            // A transient queue ends with its node.
            (Purpose::Subscribe(_), 404) => is_faulty || is_forced,
            (_, 404) => is_forced || options.queues.iter().any(|queue| queue.deleted),
            _ => false,
        };
        if !is_expected {
            checker.fail(format!(
                "nothing explains {code} {text} for {}",
                self.describe()
            ));
        }
    }

    /// Removes and returns the unconfirmed publishes covered by an ack or nack.
    fn answered(&mut self, tag: u64, multiple: bool, checker: &mut Checker) -> Vec<MessageId> {
        if tag == 0 || tag >= self.next_tag {
            checker.fail(format!(
                "client {}: a confirm for publish {tag}, which was not made",
                self.id
            ));
            return Vec::new();
        }
        if !multiple {
            let one = self.unconfirmed.remove(&tag);
            if one.is_none() {
                checker.fail(format!(
                    "client {}: a second confirm for publish {tag}",
                    self.id
                ));
            }
            return one.into_iter().collect();
        }
        let rest = self.unconfirmed.split_off(&(tag + 1));
        std::mem::replace(&mut self.unconfirmed, rest)
            .into_values()
            .collect()
    }

    fn declare(&mut self, queue: usize, options: &Options) {
        let mut arguments = Table::new();
        if options.queues[queue].quorum {
            arguments.insert("x-queue-type", text("quorum"));
            // Give half of the queues a timeout short enough to fire during freezes and partitions.
            if queue.is_multiple_of(2) && options.disconnected_timeouts {
                arguments.insert("x-consumer-disconnected-timeout", Value::I64(1_000));
            }
        }
        if let Some(letters) = options.queues[queue].letters {
            self.declare_durable(&letters_name(queue), Table::new());
            arguments.insert("x-dead-letter-exchange", text(""));
            arguments.insert("x-dead-letter-routing-key", text(&letters_name(queue)));
            if letters.at_least_once {
                arguments.insert("x-dead-letter-strategy", text("at-least-once"));
                arguments.insert("x-overflow", text("reject-publish"));
            }
            if letters.ttl_ms > 0 {
                arguments.insert("x-message-ttl", Value::I64(letters.ttl_ms as i64));
            }
            if letters.length_max > 0 {
                arguments.insert("x-max-length", Value::I64(letters.length_max as i64));
                arguments.insert("x-overflow", text("reject-publish"));
            }
        }
        self.declare_durable(&queue_name(queue), arguments);
    }

    fn declare_durable(&mut self, queue: &str, arguments: Table) {
        self.put(
            1,
            &Method::QueueDeclare {
                queue: short(queue),
                passive: false,
                durable: true,
                exclusive: false,
                auto_delete: false,
                no_wait: false,
                arguments,
            },
        );
    }

    fn begin(&mut self, now_ms: u64, options: &Options, random: &mut Random) {
        self.enter(Phase::Running, now_ms);
        match self.purpose {
            Purpose::Publish | Purpose::Route => {
                self.put(1, &Method::ConfirmSelect { no_wait: false })
            }
            Purpose::Consume(_) | Purpose::Letters(_) | Purpose::Read | Purpose::Subscribe(_) => {
                let mut arguments = Table::new();
                self.prefetch = *random.pick(&options.prefetch);
                self.no_ack = false;
                let name = match self.purpose {
                    Purpose::Letters(queue) => letters_name(queue),
                    Purpose::Consume(queue) => queue_name(queue),
                    Purpose::Subscribe(at) => {
                        // With a lower prefetch limit, a long backlog would not drain in time.
                        self.prefetch = self.prefetch.max(10);
                        routing::queue_name(at)
                    }
                    _ => {
                        arguments.insert("x-stream-offset", Value::I64(self.position as i64));
                        self.prefetch = self.prefetch.max(1);
                        STREAM.to_owned()
                    }
                };
                self.put(
                    1,
                    &Method::BasicQos {
                        prefetch_size: 0,
                        prefetch_count: self.prefetch,
                        global: false,
                    },
                );
                self.put(
                    1,
                    &Method::BasicConsume {
                        queue: short(&name),
                        consumer_tag: short("tag"),
                        no_local: false,
                        no_ack: self.no_ack,
                        exclusive: false,
                        no_wait: false,
                        arguments,
                    },
                );
            }
            Purpose::Get(_)
            | Purpose::Delete(_)
            | Purpose::Feature(_)
            | Purpose::Produce
            | Purpose::Member => {}
        }
    }

    /// Performs the client's next action.
    pub(crate) fn act(
        &mut self,
        now_ms: u64,
        options: &Options,
        random: &mut Random,
        checker: &mut Checker,
    ) {
        if self.phase != Phase::Running || self.is_paused {
            return;
        }
        if self.speaks == Speaks::Amqp10 && self.purpose != Purpose::Publish {
            self.grant(options, random, checker);
        }
        match self.purpose {
            Purpose::Publish => self.publish(options, random, checker),
            Purpose::Read if self.speaks == Speaks::Stream => {
                self.act_on_stream(now_ms, options, random, checker)
            }
            Purpose::Produce | Purpose::Member => {
                self.act_on_stream(now_ms, options, random, checker)
            }
            Purpose::Consume(queue) if self.speaks == Speaks::Stomp => {
                self.settle_stomp(queue, options, random, checker)
            }
            Purpose::Consume(_) | Purpose::Letters(_) => self.settle(options, random, checker),
            Purpose::Read => self.read_on(random),
            Purpose::Feature(role) => self.play(role, options, random, checker),
            Purpose::Route => self.route(options, random, checker),
            Purpose::Subscribe(at) => {
                self.read_on(random);
                if !self.draining && options.rebinds && random.chance(200) {
                    let binding = routing::draw_binding(random);
                    if random.below(2) == 0 {
                        self.put(1, &routing::bind(at, binding));
                    } else {
                        checker.routing.unbinding(at, binding);
                        self.put(1, &routing::unbind(at, binding));
                    }
                    self.enter(Phase::Rebinding(binding), now_ms);
                }
            }
            Purpose::Get(queue) => {
                self.settle(options, random, checker);
                if !self.getting && self.held.len() < 5 && !self.draining {
                    self.getting = true;
                    self.put(
                        1,
                        &Method::BasicGet {
                            queue: short(&queue_name(queue)),
                            no_ack: false,
                        },
                    );
                }
            }
            Purpose::Delete(queue) => {
                if !self.draining && random.chance(30) {
                    self.put(
                        1,
                        &Method::QueueDelete {
                            queue: short(&queue_name(queue)),
                            if_unused: false,
                            if_empty: false,
                            no_wait: false,
                        },
                    );
                    self.declare(queue, options);
                }
            }
        }
    }

    /// Acknowledges some deliveries, oldest first. For a stream, this only affects credit.
    fn read_on(&mut self, random: &mut Random) {
        let tags: Vec<u64> = self.held.keys().copied().collect();
        let Some(last) = tags.last() else { return };
        let delivery_tag = if self.draining {
            *last
        } else {
            *random.pick(&tags)
        };
        self.held = self.held.split_off(&(delivery_tag + 1));
        let multiple = true;
        self.put(
            1,
            &Method::BasicAck {
                delivery_tag,
                multiple,
            },
        );
    }

    fn publish(&mut self, options: &Options, random: &mut Random, checker: &mut Checker) {
        let owed =
            (0..options.queues.len()).find(|queue| checker.owed.contains(&(self.id, *queue)));
        let first = self.next_tag;
        let mut unsent = Vec::new();
        for _ in 0..random.from(1, options.burst) {
            let is_held = self.speaks == Speaks::Amqp10 && !self.may_transfer();
            let is_done = if self.draining {
                owed.is_none() || !self.unconfirmed.is_empty()
            } else {
                self.published >= options.messages
            };
            if is_held || is_done || self.unconfirmed.len() as u64 >= options.window {
                break;
            }
            self.published += 1;
            let id = MessageId {
                queue: owed.unwrap_or_else(|| random.below(options.queues.len() as u64) as usize),
                publisher: self.id,
                number: self.published,
            };
            let len = random.below(options.body_max + 1) as usize;
            checker.published(id, self.connections, len, !options.queues[id.queue].quorum);
            match self.speaks {
                Speaks::Amqp091 => self.basic_publish(id, len, options),
                Speaks::Amqp10 => self.transfer(id.queue, &body(id, len), options),
                Speaks::Stomp => unsent.push((id, len)),
                Speaks::Stream => unreachable!("it cannot publish to a queue"),
            }
            self.unconfirmed.insert(self.next_tag, id);
            self.next_tag += 1;
        }
        if !unsent.is_empty() {
            self.send_all(first, &unsent, options, random);
        }
    }

    fn basic_publish(&mut self, id: MessageId, len: usize, options: &Options) {
        let method = Method::BasicPublish {
            exchange: short(""),
            routing_key: short(&queue_name(id.queue)),
            mandatory: false,
            immediate: false,
        };
        put_method(&mut self.out, 1, &method);
        let headers = options.stream.then(|| {
            let mut headers = Table::new();
            headers.insert("CC", Value::Array(vec![text(STREAM)]));
            headers
        });
        let properties = Properties {
            delivery_mode: Some(2),
            headers,
            ..Properties::default()
        };
        let body = Bytes::from(body(id, len));
        put_content(&mut self.out, 1, &properties.to_bytes(), &body, 4_096);
    }

    /// Publishes to the exchanges now and then, for as long as the faults last.
    fn route(&mut self, options: &Options, random: &mut Random, checker: &mut Checker) {
        if self.draining || self.unconfirmed.len() >= 50 || !random.chance(1_500) {
            return;
        }
        for _ in 0..random.from(1, 4) {
            self.published += 1;
            let id = MessageId {
                queue: 0,
                publisher: self.id,
                number: self.published,
            };
            let route = Route::draw(random);
            checker.say(|| format!("published {id:?} to {route:?}"));
            checker
                .routing
                .published(id, self.connections, route, self.catalog.clone());
            let method = Method::BasicPublish {
                exchange: short(route.exchange),
                routing_key: short(route.key),
                mandatory: false,
                immediate: false,
            };
            self.put(1, &method);
            let properties = Properties {
                delivery_mode: Some(2),
                ..Properties::default()
            };
            let is_large = options.broadcasts && random.below(4) == 0;
            let body = Bytes::from(body(id, routing::FILLER_LENS[usize::from(is_large)]));
            put_content(&mut self.out, 1, &properties.to_bytes(), &body, 4_096);
            self.unconfirmed.insert(self.next_tag, id);
            self.next_tag += 1;
        }
    }

    fn settle(&mut self, options: &Options, random: &mut Random, checker: &mut Checker) {
        if self.held.is_empty() {
            return;
        }
        if self.draining || random.below(4) == 0 {
            // Ack all deliveries up to a chosen tag.
            let tags: Vec<u64> = self.held.keys().copied().collect();
            let upto = if self.draining {
                tags[tags.len() - 1]
            } else {
                *random.pick(&tags)
            };
            let rest = self.held.split_off(&(upto + 1));
            for id in std::mem::replace(&mut self.held, rest).into_values() {
                checker.settled(id);
            }
            self.put(
                1,
                &Method::BasicAck {
                    delivery_tag: upto,
                    multiple: true,
                },
            );
            return;
        }
        for _ in 0..random.from(1, 5) {
            if self.held.is_empty() {
                return;
            }
            let tags: Vec<u64> = self.held.keys().copied().collect();
            let delivery_tag = *random.pick(&tags);
            let Some(id) = self.held.remove(&delivery_tag) else {
                return;
            };

            let mix = options.mix;
            let drawn = random.below(100);
            if drawn < mix.requeue + mix.reject && !matches!(self.purpose, Purpose::Letters(_)) {
                checker.requeued(self.id, id);
            }
            if drawn < mix.requeue {
                self.put(
                    1,
                    &Method::BasicNack {
                        delivery_tag,
                        multiple: false,
                        requeue: true,
                    },
                );
            } else if drawn < mix.requeue + mix.reject {
                self.put(
                    1,
                    &Method::BasicReject {
                        delivery_tag,
                        requeue: true,
                    },
                );
            } else if drawn < mix.requeue + mix.reject + mix.discard {
                if options.queues[id.queue].letters.is_none()
                    || matches!(self.purpose, Purpose::Letters(_))
                {
                    checker.settled(id);
                }
                self.put(
                    1,
                    &Method::BasicReject {
                        delivery_tag,
                        requeue: false,
                    },
                );
            } else {
                checker.settled(id);
                self.put(
                    1,
                    &Method::BasicAck {
                        delivery_tag,
                        multiple: false,
                    },
                );
            }
        }
    }
}

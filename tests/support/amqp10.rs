//! A raw AMQP 1.0 client for tests: blocking, frame by frame. It shares no code with the broker.
//!
//! It counts frames, deliveries and handles, and fills in the fields that a test leaves out. It
//! obeys no window and no credit. A wait panics if it takes too long, or if a link, the session or
//! the connection ends unexpectedly.

mod value;

use std::collections::HashMap;

pub use value::{Value, binary, described, encode, symbol};

use crate::amqp::{Login, PATIENCE, Socket};
use crate::of;

/// The protocol header before the login.
pub const SASL_HEADER: &[u8] = b"AMQP\x03\x01\x00\x00";
/// The protocol header after the login.
pub const AMQP_HEADER: &[u8] = b"AMQP\x00\x01\x00\x00";
/// Our first transfer id, delivery id and delivery count. With it, every case makes these serial
/// numbers wrap.
pub const FIRST: u32 = u32::MAX - 1;

/// A connection. Links are named by their handles, which both brokers echo.
pub struct Client {
    pub socket: Socket,
    /// The broker's sasl-mechanisms.
    pub mechanisms: Value,
    /// The broker's open.
    pub open: Value,
    /// The channel of the session that all methods use.
    pub channel: u16,
    /// The incoming window that our begins and flows announce.
    pub window: u32,
    sessions: HashMap<u16, Session>,
    inbox: Vec<Frame>,
}

#[derive(Default)]
struct Session {
    frames_sent: u32,
    deliveries_sent: u32,
    next_incoming_id: u32,
    /// For each handle, the delivery count after the messages that the test has taken.
    delivery_counts: Vec<u32>,
    outcomes: HashMap<u32, Value>,
}

/// A received frame.
pub struct Frame {
    pub size: usize,
    pub channel: u16,
    /// `Null` in a heartbeat.
    pub performative: Value,
    pub payload: Vec<u8>,
}

/// A received message.
#[derive(Debug)]
pub struct Delivery {
    pub id: u32,
    /// The first transfer.
    pub transfer: Value,
    pub frame_sizes: Vec<usize>,
    pub header: Value,
    pub annotations: Value,
    pub properties: Value,
    pub application: Value,
    /// The content of the last body section.
    pub body: Value,
    /// The bare message and the footer, as received.
    pub bare: Vec<u8>,
}

/// A message-annotations section.
pub fn annotations(map: Value) -> Value {
    described(0x72u64, map)
}

/// An application-properties section.
pub fn application(map: Value) -> Value {
    described(0x74u64, map)
}

/// A data section.
pub fn data(bytes: impl AsRef<[u8]>) -> Value {
    described(0x75u64, binary(bytes))
}

/// An amqp-value section.
pub fn amqp_value(value: impl Into<Value>) -> Value {
    described(0x77u64, value)
}

/// The attach of a link that publishes.
pub fn to(address: impl Into<Value>) -> Value {
    of!(attach: role = false, source = of!(source), target = of!(target: address = address),
        initial_delivery_count = FIRST)
}

/// The attach of a link that consumes.
pub fn from(address: impl Into<Value>) -> Value {
    of!(attach: role = true, source = of!(source: address = address), target = of!(target))
}

/// Encodes a frame of type `kind`.
pub fn frame(kind: u8, channel: u16, body: &[u8]) -> Vec<u8> {
    let size = (body.len() as u32 + 8).to_be_bytes();
    [&size[..], &[2, kind], &channel.to_be_bytes(), body].concat()
}

/// The bodies of messages.
pub fn texts(deliveries: &[Delivery]) -> Vec<&str> {
    deliveries
        .iter()
        .map(|delivery| delivery.body.text())
        .collect()
}

impl Client {
    /// Opens a connection with one session.
    #[track_caller]
    pub fn connect(login: &Login) -> Self {
        Self::connect_with(login, of!(open))
    }

    /// Like [`Client::connect`], with further fields of open.
    #[track_caller]
    pub fn connect_with(login: &Login, open: Value) -> Self {
        let socket = login.address.as_deref().map(Socket::dial_to);
        let mut client = Self::start(socket.unwrap_or_else(|| Socket::dial(login.endpoint)));
        assert_eq!(client.log_in(login), Some(0));
        client.send(
            of!(open: container_id = "tests", hostname = format!("vhost:{}", login.vhost))
                .with(open),
        );
        client.open = client.expect(of!(open));
        client.begin();
        client
    }

    /// Performs the handshake up to the broker's sasl-mechanisms.
    #[track_caller]
    pub fn start(socket: Socket) -> Self {
        let mut client = Self {
            socket,
            mechanisms: Value::Null,
            open: Value::Null,
            channel: 0,
            window: 100_000,
            sessions: HashMap::new(),
            inbox: Vec::new(),
        };
        client.exchange_headers(SASL_HEADER);
        client.mechanisms = client.expect(of!(sasl_mechanisms))["mechanisms"].clone();
        client
    }

    #[track_caller]
    fn exchange_headers(&mut self, header: &[u8]) {
        self.socket.send(header);
        assert_eq!(self.socket.exactly(8, PATIENCE).as_deref(), Some(header));
    }

    /// Returns the code of the SASL outcome, if there is one. After a success, the broker waits for
    /// open.
    #[track_caller]
    pub fn log_in(&mut self, login: &Login) -> Option<u8> {
        let init = of!(sasl_init: mechanism = symbol(&login.mechanism), initial_response = binary(&login.response));
        self.socket.send(&frame(1, 0, &init.bytes()));
        let Value::U8(code) = self.read()?.performative["code"] else {
            panic!("an outcome has a code")
        };
        if code == 0 {
            self.exchange_headers(AMQP_HEADER);
        }
        Some(code)
    }

    /// Begins a session on a new channel, and uses it from now on. Returns the broker's begin.
    #[track_caller]
    pub fn begin(&mut self) -> Value {
        self.begin_on(self.sessions.len() as u16, of!(begin))
    }

    /// Like [`Client::begin`], on the given channel and with further fields.
    #[track_caller]
    pub fn begin_on(&mut self, channel: u16, begin: Value) -> Value {
        self.channel = channel;
        self.inbox.retain(|frame| frame.channel != channel);
        self.sessions.insert(channel, Session::default());
        let usual = of!(begin: next_outgoing_id = FIRST, incoming_window = self.window, outgoing_window = u32::MAX);
        self.send(usual.with(begin));
        let answer = self.expect(of!(begin: remote_channel = channel));
        self.session().next_incoming_id =
            answer["next_outgoing_id"].uint().expect("it is mandatory");
        answer
    }

    fn session(&mut self) -> &mut Session {
        self.sessions
            .get_mut(&self.channel)
            .expect("the session has begun")
    }

    /// Sends a performative as it is.
    pub fn send(&mut self, performative: Value) {
        self.socket
            .send(&frame(0, self.channel, &performative.bytes()));
    }

    /// Reads a frame from the socket; `None` if the connection has ended.
    #[track_caller]
    pub fn read(&mut self) -> Option<Frame> {
        let head = self.socket.exactly(8, PATIENCE)?;
        let size = u32::from_be_bytes([head[0], head[1], head[2], head[3]]) as usize;
        let channel = u16::from_be_bytes([head[6], head[7]]);
        let mut body = &self.socket.exactly(size - 8, PATIENCE)?[usize::from(head[4]) * 4 - 8..];
        let performative = if body.is_empty() {
            Value::Null
        } else {
            Value::take(&mut body)
        };
        if let (Some(session), "transfer") = (self.sessions.get_mut(&channel), performative.name())
        {
            session.next_incoming_id = session.next_incoming_id.wrapping_add(1);
        }
        let payload = body.to_vec();
        Some(Frame {
            size,
            channel,
            performative,
            payload,
        })
    }

    /// All performatives up to the end of the connection. It answers a close.
    #[track_caller]
    pub fn rest(&mut self) -> Vec<Value> {
        let mut rest = Vec::new();
        while let Some(Frame { performative, .. }) = self.read() {
            if performative.name() == "close" {
                self.socket.send(&frame(0, 0, &of!(close).bytes()));
            }
            rest.push(performative);
        }
        rest
    }

    /// Waits for the session's first frame that is `wanted`, and returns its place in the inbox.
    #[track_caller]
    fn find(&mut self, wanted: impl Fn(&Value) -> bool) -> usize {
        let mut at = 0;
        loop {
            if at == self.inbox.len() {
                let frame = self.read().expect("the broker keeps the connection");
                self.inbox.push(frame);
            }
            let channel = self.inbox[at].channel;
            let found = &self.inbox[at].performative;
            if channel == self.channel || found.name() == "close" {
                if wanted(found) {
                    return at;
                }
                assert!(
                    !matches!(found.name(), "detach" | "end" | "close"),
                    "unexpected {found:?}"
                );
            }
            at += 1;
        }
    }

    /// Takes the session's first frame that is `wanted`. Other frames stay buffered.
    #[track_caller]
    pub fn wait(&mut self, wanted: impl Fn(&Value) -> bool) -> Frame {
        let at = self.find(wanted);
        self.inbox.remove(at)
    }

    /// Takes the next performative with the type and the handle of `pattern`, and asserts the other
    /// fields.
    #[track_caller]
    pub fn expect(&mut self, pattern: Value) -> Value {
        let has_handle = matches!(pattern.name(), "attach" | "flow" | "transfer" | "detach");
        let is_next = |it: &Value| {
            it.name() == pattern.name() && (!has_handle || it["handle"] == pattern["handle"])
        };
        let found = self.wait(is_next).performative;
        found.has(pattern);
        found
    }

    /// The number of buffered frames of a type.
    pub fn buffered(&self, name: &str) -> usize {
        self.inbox
            .iter()
            .filter(|it| it.performative.name() == name)
            .count()
    }

    /// Sends an attach with a new handle, and returns the handle.
    pub fn send_attach(&mut self, attach: Value) -> u32 {
        let link = self.session().delivery_counts.len() as u32;
        self.session().delivery_counts.push(0);
        self.send(
            of!(attach: name = format!("link-{}-{link}", self.channel), handle = link).with(attach),
        );
        link
    }

    /// Attaches a link, and returns its handle and the broker's attach.
    #[track_caller]
    pub fn attach(&mut self, attach: Value) -> (u32, Value) {
        let role = !attach["role"].is_true();
        let link = self.send_attach(attach);
        let answer = self.expect(of!(attach: handle = link, role = role));
        self.session().delivery_counts[link as usize] =
            answer["initial_delivery_count"].uint().unwrap_or(0);
        (link, answer)
    }

    /// Attaches a link that publishes, and waits for its credit.
    #[track_caller]
    pub fn sender(&mut self, address: impl Into<Value>) -> u32 {
        let (link, _) = self.attach(to(address));
        self.expect(of!(flow: handle = link));
        link
    }

    /// Attaches a link that consumes, without credit.
    #[track_caller]
    pub fn receiver(&mut self, address: &str) -> u32 {
        self.attach(from(address)).0
    }

    #[track_caller]
    pub fn detach(&mut self, link: u32) {
        self.send(of!(detach: handle = link, closed = true));
        self.expect(of!(detach: handle = link, closed = true, error = Value::Null));
    }

    /// Waits for the broker's detach, and answers it.
    #[track_caller]
    pub fn detached(&mut self, link: u32) -> Value {
        let detach = self.expect(of!(detach: handle = link, closed = true));
        self.send(of!(detach: handle = link, closed = true));
        detach
    }

    /// Waits for the broker's end, answers it, and begins another session.
    #[track_caller]
    pub fn ended(&mut self) -> Value {
        let end = self.expect(of!(end));
        self.send(of!(end));
        self.begin();
        end
    }

    /// Sends a flow with the state of the session, and the delivery count of the link that it
    /// names.
    pub fn flow(&mut self, flow: Value) {
        let window = self.window;
        let session = self.session();
        let count = flow["handle"]
            .uint()
            .and_then(|link| session.delivery_counts.get(link as usize));
        let state = of!(flow: next_incoming_id = session.next_incoming_id, incoming_window = window,
            next_outgoing_id = FIRST.wrapping_add(session.frames_sent), outgoing_window = u32::MAX,
            delivery_count = count.map_or(Value::Null, |count| Value::U32(*count)));
        self.send(state.with(flow));
    }

    /// Sends one transfer frame as it is.
    pub fn transfer(&mut self, transfer: Value, payload: &[u8]) {
        self.session().frames_sent += 1;
        self.socket.send(&frame(
            0,
            self.channel,
            &[&transfer.bytes(), payload].concat(),
        ));
    }

    /// Sends the first transfer frame of a delivery, and returns the delivery id.
    pub fn deliver(&mut self, transfer: Value, payload: &[u8]) -> u32 {
        let id = FIRST.wrapping_add(self.session().deliveries_sent);
        self.session().deliveries_sent += 1;
        let first = of!(transfer: delivery_id = id, delivery_tag = binary(id.to_be_bytes()), message_format = 0u32);
        self.transfer(first.with(transfer), payload);
        id
    }

    /// Sends an unsettled message, and returns the delivery id.
    pub fn post(&mut self, link: u32, sections: &[Value]) -> u32 {
        self.deliver(
            of!(transfer: handle = link, settled = false),
            &encode(sections),
        )
    }

    /// Waits for the outcome of a delivery. No delivery may get two.
    #[track_caller]
    pub fn outcome(&mut self, id: u32) -> Value {
        while !self.session().outcomes.contains_key(&id) {
            let settled = self.expect(of!(disposition: role = true, settled = true));
            let first = settled["first"].uint().expect("it is mandatory");
            for step in 0..=settled["last"].uint().unwrap_or(first).wrapping_sub(first) {
                let id = first.wrapping_add(step);
                let session = self.session();
                assert!(
                    id.wrapping_sub(FIRST) < session.deliveries_sent,
                    "{settled:?}"
                );
                assert_eq!(session.outcomes.insert(id, settled["state"].clone()), None);
            }
        }
        self.session().outcomes[&id].clone()
    }

    /// Sends a message, and returns its outcome.
    #[track_caller]
    pub fn try_publish(&mut self, link: u32, sections: &[Value]) -> Value {
        let id = self.post(link, sections);
        self.outcome(id)
    }

    /// Sends a message that must be accepted.
    #[track_caller]
    pub fn publish(&mut self, link: u32, sections: &[Value]) {
        self.try_publish(link, sections).has(of!(accepted));
    }

    /// Publishes durable messages over a new link.
    #[track_caller]
    pub fn fill(&mut self, address: &str, bodies: &[&str]) {
        let link = self.sender(address);
        for body in bodies {
            self.publish(link, &[of!(header: durable = true), data(body)]);
        }
        self.detach(link);
    }

    /// Waits for the next message of a link.
    #[track_caller]
    pub fn receive(&mut self, link: u32) -> Delivery {
        let mut frames: Vec<Frame> = Vec::new();
        while frames
            .last()
            .is_none_or(|frame| frame.performative["more"].is_true())
        {
            frames.push(self.wait(|it| it.name() == "transfer" && it["handle"] == link.into()));
        }
        let count = &mut self.session().delivery_counts[link as usize];
        *count = count.wrapping_add(1);
        Delivery::of(&frames)
    }

    /// Gives a link credit for one message, and waits for that.
    #[track_caller]
    pub fn take(&mut self, link: u32) -> Delivery {
        self.flow(of!(flow: handle = link, link_credit = 1u32));
        self.receive(link)
    }

    /// Waits for the broker's next flow for a link. Returns the messages before it, and the flow.
    #[track_caller]
    pub fn until_flow(&mut self, link: u32) -> (Vec<Delivery>, Value) {
        let mut deliveries = Vec::new();
        loop {
            let at = self
                .find(|it| matches!(it.name(), "transfer" | "flow") && it["handle"] == link.into());
            if self.inbox[at].performative.name() == "flow" {
                return (deliveries, self.inbox.remove(at).performative);
            }
            deliveries.push(self.receive(link));
        }
    }

    /// Sets a link's credit with `echo`, and returns the messages before the answer.
    #[track_caller]
    pub fn grant(&mut self, link: u32, credit: u32) -> Vec<Delivery> {
        self.flow(of!(flow: handle = link, link_credit = credit, echo = true));
        self.until_flow(link).0
    }

    /// Takes the ready messages, at most `credit`, and checks the answer to the drain.
    #[track_caller]
    pub fn drain(&mut self, link: u32, credit: u32) -> Vec<Delivery> {
        let count = self.session().delivery_counts[link as usize].wrapping_add(credit);
        self.flow(of!(flow: handle = link, link_credit = credit, drain = true));
        let (mut deliveries, mut flow) = self.until_flow(link);
        // A flow that only says whether the consumer is active may come first.
        while !flow["drain"].is_true() && flow["properties"] != Value::Null {
            let (more, next) = self.until_flow(link);
            deliveries.extend(more);
            flow = next;
        }
        self.session().delivery_counts[link as usize] = count;
        flow.has(of!(flow: delivery_count = count, link_credit = 0u32, drain = true));
        deliveries
    }

    pub fn settle(&mut self, delivery: &Delivery, outcome: Value) {
        self.send(
            of!(disposition: role = true, first = delivery.id, settled = true, state = outcome),
        );
    }
}

impl Delivery {
    fn of(frames: &[Frame]) -> Self {
        let payload = Vec::from_iter(frames.iter().map(|frame| &frame.payload[..])).concat();
        let mut rest = &payload[..];
        let mut bare = &payload[..];
        let mut sections = [const { Value::Null }; 9];
        let mut last = None;
        while !rest.is_empty() {
            let (code, section) = match Value::take(&mut rest) {
                section @ Value::Composite("header", _) => (0x70, section),
                section @ Value::Composite("properties", _) => (0x73, section),
                Value::Described(parts) => match *parts {
                    (Value::U64(0x75..=0x77), content) => (0x75, content),
                    (Value::U64(code @ (0x72 | 0x74 | 0x78)), content) => (code, content),
                    other => panic!("not a section for a consumer: {other:?}"),
                },
                other => panic!("not a section: {other:?}"),
            };
            assert!(
                last < Some(code) || (last, code) == (Some(0x75), 0x75),
                "{section:?} is out of order"
            );
            last = Some(code);
            sections[code as usize - 0x70] = section;
            if code < 0x73 {
                bare = rest;
            }
        }
        let [header, _, annotations, properties, application, body, ..] = sections;
        Self {
            id: frames[0].performative["delivery_id"]
                .uint()
                .expect("it is mandatory"),
            transfer: frames[0].performative.clone(),
            frame_sizes: frames.iter().map(|frame| frame.size).collect(),
            header,
            annotations,
            properties,
            application,
            body,
            bare: bare.to_vec(),
        }
    }

    /// The header's first-acquirer and delivery-count.
    pub fn history(&self) -> (bool, u32) {
        let failed = self.header["delivery_count"].uint().unwrap_or(0);
        (self.header["first_acquirer"].is_true(), failed)
    }
}

//! One connection: decodes frames, performs them in order, and answers with RECEIPT or ERROR.
//!
//! ```text
//!  frame ── is checked ──▶ Task ──▶ its transaction ── COMMIT ──┐
//!                            └──────────────────────────────────┴──▶ tasks ──▶ the session
//! ```
//!
//! A task may wait for the cluster. Later frames stay in the input meanwhile, and deliveries and
//! receipts go on.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use warren_directory::statistics::ClientGauges;
use warren_machines::client::ChannelId;
use warren_model::name::QueueName;
use warren_model::output::{Output, Sink as _};
use warren_session::session::describe::{ChannelInfo, Details};
use warren_session::session::{
    Answer, Buffered, End, Event, FrameReader, Framing, Measured, Name, Payload, Performed,
    Protocol, Session, read_frames,
};

pub(crate) use self::connect::session_name;
use self::connect::{Connecting, VERSIONS, Version};
use self::send::{Outgoing, Sends};
use self::subscribe::{Settlement, Subscribe, Subscriptions, Unsubscribe};
use self::transaction::Transactions;
use crate::NAMES;
use crate::codec::{Decoder, Frame, Head, skip_filler};
use crate::destination::Destination;
use crate::fault::Fault;
use crate::settings::Settings;

mod connect;
mod send;
mod subscribe;
mod transaction;

/// The estimated memory of a task and of each of its headers, beside their texts.
const TASK_BYTES: usize = 1 << 10;
const HEADER_BYTES: usize = 128;
/// The cost of an ERROR, in steps of a turn's work. It is many times as long as the shortest frame
/// that causes one.
const ERROR_STEPS: usize = 100;
/// A client with an incomplete CONNECT is told so long before the session's timeout, which closes
/// without a word.
const LOGIN_MARGIN_MS: u64 = 50;

/// The protocol state of one client connection.
pub struct Connection {
    session: Session,
    settings: Arc<Settings>,
    state: State,
    version: Version,
    /// The header `session` of CONNECTED, which is part of each message's id.
    name: String,
    /// The session's only channel, which has confirms.
    channel: ChannelId,
    decoder: Decoder,
    /// The bytes that have stayed in the input.
    input_len: usize,
    /// Whether those bytes wait for the login or for a task.
    is_input_waiting: bool,
    tasks: VecDeque<Task>,
    tasks_bytes: usize,
    /// What the first task waits for.
    awaits: Option<Awaits>,
    /// The queue that the last request has declared.
    declared: Option<QueueName>,
    /// Set from CONNECTED until the client's first frames are done: when to stop waiting for them.
    first_frames_ms: Option<u64>,
    sends: Sends,
    subscriptions: Subscriptions,
    transactions: Transactions,
}

enum State {
    /// Waits for CONNECT.
    New,
    Connecting(Box<Connecting>),
    Connected,
    /// With the `receipt` of its DISCONNECT.
    Ended(Option<String>),
}

/// What a frame asks for.
struct Task {
    action: Action,
    receipt: Option<String>,
    /// Its estimated memory.
    bytes: usize,
}

enum Action {
    Send(Box<Outgoing>),
    Subscribe(Box<Subscribe>),
    Unsubscribe(Box<Unsubscribe>),
    Settle(Settlement),
    /// Waits for the confirms of the messages with this sequence number or a later one.
    AwaitConfirms(u64),
    Disconnect,
    /// Only the receipt is left.
    Done,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Awaits {
    Answer,
    Decision,
    Confirms,
}

/// Where a task stands after a step: `None` if it is done. Otherwise it is performed again when its
/// wait is over.
type Step = Result<Option<Awaits>, Fault>;

impl Protocol for Connection {
    fn name(&self) -> &'static Name {
        &NAMES[self.version as usize]
    }

    fn session(&self) -> &Session {
        &self.session
    }

    fn session_mut(&mut self) -> &mut Session {
        &mut self.session
    }

    fn on_input(&mut self, input: &mut BytesMut) {
        self.input_len = read_frames(self, input).bytes;
        self.is_input_waiting = self.is_busy() && self.input_len > 0;
    }

    fn on_event(&mut self, event: Event) {
        if let Err(fault) = self.handle(event) {
            self.fail(&fault, None);
        }
    }

    fn finish_work(&mut self) {
        self.perform_tasks();
        if !self.is_busy() {
            self.first_frames_ms
                .take_if(|due_ms| *due_ms <= self.session.now_ms() && !self.is_input_waiting);
        }
        if self
            .login_due_ms()
            .is_some_and(|due_ms| due_ms <= self.session.now_ms())
        {
            self.fail(
                &Fault::closing("Bad CONNECT", "the first frame was not complete in time"),
                None,
            );
        }
    }

    fn has_work(&self) -> bool {
        !self.tasks.is_empty() && self.awaits.is_none()
    }

    fn is_busy(&self) -> bool {
        matches!(self.state, State::Connecting(_)) || !self.tasks.is_empty()
    }

    fn is_connecting(&self) -> bool {
        matches!(self.state, State::Connecting(_)) || self.first_frames_ms.is_some()
    }

    /// A SEND just before the socket closes must arrive, and a client that has closed only its own
    /// half gets its receipts. A subscriber is not waited for: it would go on taking messages.
    fn holds_input(&self) -> bool {
        let owes_receipt =
            self.sends.is_unconfirmed_from(0) || matches!(self.state, State::Ended(Some(_)));
        !self.tasks.is_empty() || (owes_receipt && self.subscriptions.gauges().consumers == 0)
    }

    fn has_channels(&self) -> bool {
        true
    }

    fn poll_ms(&self) -> Option<u64> {
        self.first_frames_ms
            .or_else(|| self.login_due_ms())?
            .checked_sub(self.session.now_ms())
            .filter(|left_ms| *left_ms > 0)
    }

    fn buffered(&self) -> Buffered {
        Buffered {
            unfinished: if self.is_busy() { 0 } else { self.input_len } + self.transactions.bytes(),
            held: self.tasks_bytes + self.sends.bytes(),
            declared: self.subscriptions.bytes(),
        }
    }

    fn details(&self) -> Details {
        let channel = ChannelInfo {
            number: self.channel.number,
            gauges: self.gauges(0),
            ..ChannelInfo::default()
        };
        let channels = Vec::from_iter(matches!(self.state, State::Connected).then_some(channel));
        Details {
            channel_max: 1,
            channels,
            ..Details::default()
        }
    }

    fn gauges(&self, _: u16) -> ClientGauges {
        self.subscriptions.gauges()
    }
}

impl FrameReader for Connection {
    type Frame = Frame;

    /// What a client holds can be settled whatever the metadata say.
    fn needs_metadata(input: &[u8]) -> bool {
        !(input.starts_with(b"ACK") || input.starts_with(b"NACK"))
    }

    fn before_frame(&mut self, input: &mut BytesMut) {
        self.perform_tasks();
        skip_filler(input);
    }

    fn must_await_alarm(&self, input: &[u8]) -> bool {
        let publishes = input.starts_with(b"SEND") || input.starts_with(b"COMMIT");
        publishes && !matches!(self.state, State::New)
    }

    fn measure(&mut self, input: &mut BytesMut) -> Measured<Frame> {
        let is_new = matches!(self.state, State::New);
        if is_new && self.settings.implicit_connect && connect::is_implicit(input) {
            // The frame stays in the input until the login is done.
            if let Err(fault) = self.connect(None) {
                self.fail(&fault, None);
            }
            return Measured::NoFrame;
        }

        let size_max = if is_new {
            self.settings.connect_size_max
        } else {
            self.settings.frame_size_max
        };
        match self.decoder.decode(input, size_max) {
            Ok(Some(frame)) => Measured::Complete {
                message_size: Some(frame.body.len() as u64),
                frame,
            },
            Ok(None) => Measured::Incomplete {
                message_size: self.decoder.announced_len().map(|len| len as u64),
            },
            Err(error) => {
                self.fail(&Fault::closing("Bad frame", error.to_string()), None);
                Measured::NoFrame
            }
        }
    }

    fn perform(&mut self, frame: Frame, _: &mut BytesMut) -> Performed {
        self.on_frame(frame);
        Performed::Done
    }
}

impl Connection {
    /// A connection that was just accepted.
    pub fn new(session: Session) -> Self {
        Self {
            settings: session.limits().protocol_settings(),
            name: session_name(session.endpoints()),
            session,
            state: State::New,
            version: Version::V10,
            channel: ChannelId::default(),
            decoder: Decoder::default(),
            input_len: 0,
            is_input_waiting: false,
            tasks: VecDeque::new(),
            tasks_bytes: 0,
            awaits: None,
            declared: None,
            first_frames_ms: None,
            sends: Sends::default(),
            subscriptions: Subscriptions::default(),
            transactions: Transactions::default(),
        }
    }

    /// `None` until bytes have arrived, because TLS or WebSocket may not be ready for an ERROR
    /// before that.
    fn login_due_ms(&self) -> Option<u64> {
        let has_begun = matches!(self.state, State::New) && self.input_len > 0;
        has_begun.then(|| self.session.limits().handshake_timeout_ms - LOGIN_MARGIN_MS)
    }

    fn on_frame(&mut self, mut frame: Frame) {
        let result = match (&self.state, frame.command()) {
            (State::New, "CONNECT" | "STOMP") => self.connect(Some(&mut frame)),
            (State::New, _) => Err(Fault::closing(
                "Illegal command",
                "You must log in using CONNECT first",
            )),
            _ => {
                self.first_frames_ms = self.first_frames_ms.map(|_| 0);
                if self.version == Version::V10 {
                    frame.trim_values();
                }
                self.add_task(&frame)
            }
        };
        if let Err(fault) = result {
            self.spoil_transaction(&frame);
            self.fail(&fault, frame.header("receipt"));
        }
    }

    /// Checks a frame, and queues what it asks for or adds that to its transaction.
    fn add_task(&mut self, frame: &Frame) -> Result<(), Fault> {
        let action = match frame.command() {
            "SEND" => Action::Send(Outgoing::of(frame, self.destination(frame)?)?),
            "ACK" | "NACK" => Action::Settle(self.settlement(frame)?),
            "SUBSCRIBE" => Action::Subscribe(self.subscription(frame)?),
            "UNSUBSCRIBE" => Action::Unsubscribe(self.unsubscription(frame)?),
            "BEGIN" => self.begin(frame)?,
            "COMMIT" => self.commit(frame)?,
            "ABORT" => self.abort(frame)?,
            "DISCONNECT" => Action::Disconnect,
            "CONNECT" | "STOMP" => {
                return Err(Fault::closing(
                    "Illegal command",
                    "the client is connected already",
                ));
            }
            other => {
                return Err(Fault::of_frame(
                    "Bad command",
                    format!("there is no command '{other:.100}'"),
                ));
            }
        };
        let headers: usize = frame
            .headers()
            .map(|(name, value)| HEADER_BYTES + name.len() + 2 * value.len())
            .sum();
        let bytes = TASK_BYTES + headers + frame.body.len();
        let task = Task {
            action,
            receipt: frame.header("receipt").map(str::to_owned),
            bytes,
        };
        match (&task.action, frame.header("transaction")) {
            (Action::Send(_) | Action::Settle(_), Some(transaction)) => {
                self.hold_back(transaction, task)?
            }
            _ => self.push(task),
        }
        Ok(())
    }

    fn destination(&self, frame: &Frame) -> Result<Destination, Fault> {
        let missing = || Fault::missing("Missing destination", frame.command(), "destination");
        Destination::parse(
            frame.header("destination").ok_or_else(missing)?,
            &self.settings,
        )
    }

    fn push(&mut self, task: Task) {
        self.tasks_bytes += task.bytes;
        self.tasks.push_back(task);
    }

    fn perform_tasks(&mut self) {
        while self.awaits.is_none()
            && self.session.may_work()
            && let Some(mut task) = self.tasks.pop_front()
        {
            self.session.add_work(1);
            self.tasks_bytes -= task.bytes;
            match self.perform_task(&mut task) {
                Ok(None) => task
                    .receipt
                    .iter()
                    .for_each(|receipt| self.send_receipt(receipt)),
                Ok(awaits) => {
                    self.awaits = awaits;
                    self.tasks_bytes += task.bytes;
                    self.tasks.push_front(task);
                }
                Err(fault) => self.fail(&fault, task.receipt.as_deref()),
            }
        }
        // A transaction must not leave the slots of its tasks behind.
        if self.tasks.is_empty() {
            self.tasks.shrink_to(4);
        }
    }

    /// Takes the task's next step. Takes its receipt too if that has to wait longer.
    fn perform_task(&mut self, task: &mut Task) -> Step {
        match &mut task.action {
            Action::Send(outgoing) => self.publish(outgoing, &mut task.receipt),
            Action::Subscribe(subscribe) => self.subscribe(subscribe),
            Action::Unsubscribe(unsubscribe) => Ok(self.unsubscribe(unsubscribe)),
            Action::Settle(settlement) => self.settle(settlement).map(|()| None),
            Action::AwaitConfirms(first) => Ok(self
                .sends
                .is_unconfirmed_from(*first)
                .then_some(Awaits::Confirms)),
            Action::Disconnect if task.receipt.is_some() && self.sends.is_unconfirmed_from(0) => {
                Ok(Some(Awaits::Confirms))
            }
            Action::Disconnect => {
                if task.receipt.is_some() {
                    self.sends.check_none_dropped()?;
                }
                self.state = State::Ended(task.receipt.take());
                self.session.end(End::ByClient("DISCONNECT"));
                Ok(None)
            }
            Action::Done => Ok(None),
        }
    }

    fn handle(&mut self, event: Event) -> Result<(), Fault> {
        match (event, &mut self.state) {
            (Event::Ended, state) => {
                // The refusal of a login comes after the session's end has begun.
                if matches!(state, State::New | State::Connected) {
                    *state = State::Ended(None);
                }
                (
                    self.tasks,
                    self.tasks_bytes,
                    self.first_frames_ms,
                    self.decoder,
                ) = Default::default();
                (
                    self.sends,
                    self.subscriptions,
                    self.transactions,
                    self.input_len,
                ) = Default::default();
            }
            (Event::CloseAnswerDue, State::Ended(receipt)) => {
                receipt
                    .take()
                    .into_iter()
                    .for_each(|receipt| self.send_receipt(&receipt));
                // Unlike AMQP's clients, STOMP's may wait for the socket's end.
                self.session.end(End::AfterOutput);
            }
            (_, State::Ended(_)) => {}
            (Event::Close(refusal), _) => return Err(refusal.into()),
            (event, State::Connecting(_)) => self.on_connecting(event)?,
            (Event::Deliver(_, parcel), _) => self.deliver(parcel),
            (Event::ConfirmsDue(_), _) => self.on_confirms(),
            (Event::Answered(_, Ok(answer)), _) => {
                self.declared = if let Answer::Queue { name, .. } = answer {
                    Some(name)
                } else {
                    None
                };
                self.end_wait(Awaits::Answer);
            }
            (Event::Answered(_, Err(refusal)), _) => return Err(refusal.into()),
            (Event::Decided, _) => self.end_wait(Awaits::Decision),
            (Event::Review, _) => self.review_bindings()?,
            (Event::ConsumerEnded(_, _, tag, refusal), _) => {
                self.on_consumer_ended(&tag, refusal)?
            }
            (Event::HeartbeatDue, _) => {
                let writer = self.writer();
                writer.begin(self.session.output_mut().buffer(), &[], 1);
                self.session.output_mut().put_slice(b"\n");
            }
            (Event::Silent, _) => {
                return Err(Fault::closing(
                    "Missed heart-beats",
                    "the client has sent nothing for too long",
                ));
            }
            _ => {}
        }
        Ok(())
    }

    fn end_wait(&mut self, over: Awaits) {
        self.awaits.take_if(|awaits| *awaits == over);
    }

    fn writer(&self) -> Writer {
        let framing = self.session.upgrade().map(|upgrade| upgrade.framing);
        Writer {
            framing,
            is_binary: self.settings.websocket_binary,
        }
    }

    fn send(&mut self, head: Head, body: Bytes) {
        self.writer().put(self.session.output_mut(), head, body);
    }

    fn send_receipt(&mut self, receipt: &str) {
        self.send(
            Head::new("RECEIPT").with("receipt-id", receipt),
            Bytes::new(),
        );
    }

    /// Sends an ERROR, for the frame with this `receipt` or else for the one that is being
    /// performed.
    fn fail(&mut self, fault: &Fault, receipt: Option<&str>) {
        self.session.add_work(ERROR_STEPS);
        let receipt = receipt.or_else(|| self.tasks.back()?.receipt.as_deref());
        let mut head = Head::new("ERROR").with("message", &fault.message);
        receipt
            .iter()
            .for_each(|receipt| head.add("receipt-id", receipt));
        fault
            .subscription
            .iter()
            .for_each(|id| head.add("subscription", id));
        let head = head
            .with("content-type", "text/plain")
            .with("version", VERSIONS.join(","));
        self.send(head, fault.text.replace('\0', "\u{fffd}").into());
        // A client that does not read would have its errors pile up.
        if !fault.closes && self.session.requests_max() > 0 {
            return;
        }
        let peer = self.session.endpoints().peer;
        let error = &*fault.message;
        let reason = &fault.text;
        match error {
            "connection_forced" | subscribe::CANCELLED => {
                tracing::info!(%peer, ?reason, "a STOMP connection is closed")
            }
            _ => tracing::warn!(%peer, error, ?reason, "a STOMP connection has failed"),
        }
        // Closing a socket with unread input resets it, and the client may then miss the ERROR.
        let may_send_on = matches!(self.state, State::New) && error == "Bad frame";
        self.state = State::Ended(None);
        self.session.end(if may_send_on {
            End::Refuse
        } else {
            End::AfterOutput
        });
    }
}

/// Puts frames into the output, each as one message if the client has a WebSocket.
#[derive(Clone, Copy)]
struct Writer {
    framing: Option<Framing>,
    is_binary: bool,
}

impl Writer {
    fn put(self, out: &mut Output, head: Head, body: Bytes) {
        head.put(body.clone(), out, |buffer, len| {
            self.begin(buffer, &body, len)
        });
    }

    /// A browser closes a WebSocket whose text is not UTF-8.
    fn begin(self, buffer: &mut BytesMut, body: &[u8], len: usize) {
        if let Some(framing) = self.framing {
            let is_text = !self.is_binary && str::from_utf8(body).is_ok();
            framing(
                buffer,
                if is_text {
                    Payload::Text
                } else {
                    Payload::Binary
                },
                len,
            );
        }
    }
}

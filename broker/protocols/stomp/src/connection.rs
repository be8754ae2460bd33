//! One STOMP connection: decodes frames, executes them in order, and answers with RECEIPT or ERROR.
//!
//! ```text
//!  frame ── is checked ──▶ Task ──▶ its transaction ── COMMIT ──┐
//!                            └──────────────────────────────────┴──▶ tasks ──▶ the session
//! ```
//!
//! A *task* is the work that one validated frame asks for. A task may have to wait for the cluster.
//! Later frames stay in the input meanwhile, while deliveries and receipts are still sent.
//!
//! The *session* is the broker's protocol-independent state for this client. It has a *work
//! budget*, which limits how long one client occupies a thread that others share.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use warren_directory::statistics::ClientGauges;
use warren_machines::client::ChannelId;
use warren_model::name::QueueName;
use warren_model::output::{Output, Sink as _};
use warren_session::session::describe::{ChannelInfo, ProtocolDetails};
use warren_session::session::{
    Answer, CloseMode, Event, FrameOutcome, FrameReader, ParseOutcome, Protocol, ProtocolMemory,
    ProtocolName, Session, WebSocketHeaderWriter, WebSocketMessageKind, read_frames,
};

pub use self::connect::session_name;
use self::connect::{PendingConnect, SUPPORTED_VERSIONS, Version};
use self::send::{PublishTracker, SendRequest};
use self::subscribe::{Settlement, SubscribeRequest, Subscriptions, UnsubscribeRequest};
use self::transaction::Transactions;
use crate::PROTOCOL_NAMES;
use crate::codec::{Decoder, Frame, FrameHead, skip_heartbeats_and_nuls};
use crate::destination::Destination;
use crate::error::{Severity, StompError};
use crate::settings::Settings;

mod connect;
mod send;
mod subscribe;
mod transaction;

/// The estimated memory of a task, without its frame's headers and body.
const TASK_OVERHEAD_BYTES: usize = 1 << 10;
/// The estimated memory of one header, without its name and value.
const HEADER_OVERHEAD_BYTES: usize = 128;
/// The capacity to which an empty task queue shrinks.
const IDLE_TASK_QUEUE_CAPACITY: usize = 4;
/// How many units of the session's work budget an ERROR costs. The cost is high because an ERROR is
/// many times as long as the shortest frame that causes one.
const WORK_UNITS_PER_ERROR: usize = 100;
/// How long before the session's handshake timeout a client with an incomplete CONNECT gets an
/// ERROR. The timeout itself closes the socket without any explanation.
const LOGIN_TIMEOUT_MARGIN_MS: u64 = 50;

/// The protocol state of one client connection.
pub struct Connection {
    session: Session,
    settings: Arc<Settings>,
    state: State,
    version: Version,
    /// The header `session` of CONNECTED, which is part of each message's id.
    session_name: String,
    /// The session's only channel, which is in confirm mode.
    channel: ChannelId,
    decoder: Decoder,
    /// How many bytes of the input are not consumed yet.
    unconsumed_input_bytes: usize,
    /// Whether there is unconsumed input that cannot be read until the login or a task is finished.
    is_input_waiting: bool,
    /// The tasks that are not finished, in the order in which they must be executed.
    tasks: VecDeque<FrameTask>,
    /// The estimated memory of `tasks`.
    task_memory_bytes: usize,
    /// What the first task waits for.
    wait_reason: Option<WaitReason>,
    /// The name of the queue in the session's last answer, if that request was a declaration. A
    /// subscription learns a generated queue name from it.
    last_declared_queue: Option<QueueName>,
    /// Until when the connection still counts as connecting after CONNECTED. The listener admits
    /// only a limited number of connecting clients at a time, and so also paces their first frames.
    /// `None` once those frames are executed, or none has come in time.
    first_frames_deadline_ms: Option<u64>,
    publishes: PublishTracker,
    subscriptions: Subscriptions,
    transactions: Transactions,
}

enum State {
    /// Waits for CONNECT.
    AwaitingConnect,
    /// Waits for the login and the virtual host.
    Connecting(Box<PendingConnect>),
    Connected,
    /// The session is ending. Holds the `receipt` of a DISCONNECT until its RECEIPT is sent.
    Ended(Option<String>),
}

/// The work that a validated frame asks for.
struct FrameTask {
    action: Action,
    /// The frame's header `receipt`, which asks for a RECEIPT once the work is done.
    receipt: Option<String>,
    /// The task's estimated memory.
    memory_bytes: usize,
}

/// What a validated frame asks the broker to do.
enum Action {
    Send(Box<SendRequest>),
    Subscribe(Box<SubscribeRequest>),
    Unsubscribe(Box<UnsubscribeRequest>),
    Settle(Settlement),
    /// Waits until all published messages with this sequence number or a later one are confirmed.
    AwaitConfirms(u64),
    Disconnect,
    /// There is nothing to do but to send the RECEIPT, if the frame has asked for one.
    ReceiptOnly,
}

/// What the first queued task waits for, before it can continue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum WaitReason {
    /// The session's answer to a request.
    SessionAnswer,
    /// A login backend's decision whether the user has a permission.
    PermissionDecision,
    /// The confirms of published messages.
    Confirms,
}

/// Whether a task is finished after one of its steps, or has to wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TaskProgress {
    Done,
    /// The task's next step runs when this wait is over.
    Waiting(WaitReason),
}

impl Protocol for Connection {
    fn name(&self) -> &'static ProtocolName {
        &PROTOCOL_NAMES[self.version as usize]
    }

    fn session(&self) -> &Session {
        &self.session
    }

    fn session_mut(&mut self) -> &mut Session {
        &mut self.session
    }

    fn on_input(&mut self, input: &mut BytesMut) {
        self.unconsumed_input_bytes = read_frames(self, input).bytes;
        self.is_input_waiting = self.is_busy() && self.unconsumed_input_bytes > 0;
    }

    fn on_event(&mut self, event: Event) {
        if let Err(error) = self.handle_event(event) {
            self.send_error(&error, None);
        }
    }

    fn run_deferred_work(&mut self) {
        self.perform_tasks();

        // Stop counting as a connecting client once the first frames are done, or none came in
        // time.
        let now_ms = self.session.now_ms();
        let is_idle = !self.is_busy() && !self.is_input_waiting;
        if is_idle
            && self
                .first_frames_deadline_ms
                .is_some_and(|deadline_ms| deadline_ms <= now_ms)
        {
            self.first_frames_deadline_ms = None;
        }

        if self
            .login_deadline_ms()
            .is_some_and(|deadline_ms| deadline_ms <= now_ms)
        {
            let error =
                StompError::closing("Bad CONNECT", "the first frame was not complete in time");
            self.send_error(&error, None);
        }
    }

    fn has_deferred_work(&self) -> bool {
        !self.tasks.is_empty() && self.wait_reason.is_none()
    }

    fn is_busy(&self) -> bool {
        matches!(self.state, State::Connecting(_)) || !self.tasks.is_empty()
    }

    fn is_connecting(&self) -> bool {
        matches!(self.state, State::Connecting(_)) || self.first_frames_deadline_ms.is_some()
    }

    /// Whether the connection must outlive a client that has closed its socket. A SEND just before
    /// the close must still reach its queue, and a client that has closed only its sending half
    /// still gets its receipts. A subscriber's connection is not kept for receipts, because it
    /// would go on taking messages.
    fn has_input_to_finish(&self) -> bool {
        let owes_receipt =
            self.publishes.has_unconfirmed() || matches!(self.state, State::Ended(Some(_)));
        let is_subscriber = self.subscriptions.gauges().consumers > 0;
        !self.tasks.is_empty() || (owes_receipt && !is_subscriber)
    }

    fn has_channels(&self) -> bool {
        true
    }

    fn poll_interval_ms(&self) -> Option<u64> {
        let deadline_ms = self
            .first_frames_deadline_ms
            .or_else(|| self.login_deadline_ms())?;
        let left_ms = deadline_ms.saturating_sub(self.session.now_ms());
        (left_ms > 0).then_some(left_ms)
    }

    fn memory_usage(&self) -> ProtocolMemory {
        // While the connection is busy, the input waits for the broker and not for the client.
        let incomplete_frame_len = if self.is_busy() {
            0
        } else {
            self.unconsumed_input_bytes
        };
        ProtocolMemory {
            partial_message_bytes: incomplete_frame_len + self.transactions.memory_bytes(),
            buffered_frame_bytes: self.task_memory_bytes + self.publishes.memory_bytes(),
            link_state_bytes: self.subscriptions.memory_bytes(),
        }
    }

    fn listing_details(&self) -> ProtocolDetails {
        let mut channels = Vec::new();
        if matches!(self.state, State::Connected) {
            channels.push(ChannelInfo {
                number: self.channel.number,
                gauges: self.subscriptions.gauges(),
                ..ChannelInfo::default()
            });
        }
        ProtocolDetails {
            channel_max: 1,
            channels,
            ..ProtocolDetails::default()
        }
    }

    fn channel_gauges(&self, _: u16) -> ClientGauges {
        self.subscriptions.gauges()
    }
}

impl FrameReader for Connection {
    type Frame = Frame;

    /// ACK and NACK only settle deliveries that the client holds, so they need no metadata.
    fn needs_metadata(input: &[u8]) -> bool {
        !(input.starts_with(b"ACK") || input.starts_with(b"NACK"))
    }

    fn before_frame(&mut self, input: &mut BytesMut) {
        self.perform_tasks();
        skip_heartbeats_and_nuls(input);
    }

    fn is_blocked_by_alarm(&self, input: &[u8]) -> bool {
        let publishes = input.starts_with(b"SEND") || input.starts_with(b"COMMIT");
        publishes && !matches!(self.state, State::AwaitingConnect)
    }

    fn parse_frame(&mut self, input: &mut BytesMut) -> ParseOutcome<Frame> {
        let is_new = matches!(self.state, State::AwaitingConnect);
        if is_new && self.settings.implicit_connect && connect::allows_implicit_connect(input) {
            // The frame stays in the input until the login is done.
            if let Err(error) = self.begin_login(None) {
                self.send_error(&error, None);
            }
            return ParseOutcome::NoFrame;
        }

        let size_max = if is_new {
            self.settings.connect_size_max
        } else {
            self.settings.frame_size_max
        };
        match self.decoder.decode(input, size_max) {
            Ok(Some(frame)) => ParseOutcome::Complete {
                message_size: Some(frame.body.len() as u64),
                frame,
            },
            Ok(None) => ParseOutcome::Incomplete {
                message_size: self.decoder.pending_content_length().map(|len| len as u64),
            },
            Err(error) => {
                let frame_error = StompError {
                    severity: Severity::Undecodable,
                    ..StompError::closing("Bad frame", error.to_string())
                };
                self.send_error(&frame_error, None);
                ParseOutcome::NoFrame
            }
        }
    }

    fn execute_frame(&mut self, frame: Frame, _: &mut BytesMut) -> FrameOutcome {
        self.on_frame(frame);
        FrameOutcome::Done
    }
}

impl Connection {
    /// Creates the state for a connection that was just accepted.
    pub fn new(session: Session) -> Self {
        Self {
            settings: session.limits().protocol_settings(),
            session_name: session_name(session.endpoints()),
            session,
            state: State::AwaitingConnect,
            version: Version::V10,
            channel: ChannelId::default(),
            decoder: Decoder::default(),
            unconsumed_input_bytes: 0,
            is_input_waiting: false,
            tasks: VecDeque::new(),
            task_memory_bytes: 0,
            wait_reason: None,
            last_declared_queue: None,
            first_frames_deadline_ms: None,
            publishes: PublishTracker::default(),
            subscriptions: Subscriptions::default(),
            transactions: Transactions::default(),
        }
    }

    /// When a client whose first frame is incomplete gets an ERROR. `None` until bytes have
    /// arrived, because TLS or WebSocket may not be ready to carry an ERROR before that.
    fn login_deadline_ms(&self) -> Option<u64> {
        let has_begun =
            matches!(self.state, State::AwaitingConnect) && self.unconsumed_input_bytes > 0;
        has_begun.then(|| self.session.limits().handshake_timeout_ms - LOGIN_TIMEOUT_MARGIN_MS)
    }

    /// Handles a decoded frame: starts the login for a CONNECT, or creates the task for any later
    /// frame. A refused frame aborts its transaction, and is answered with an ERROR.
    fn on_frame(&mut self, mut frame: Frame) {
        let result = match (&self.state, frame.command()) {
            (State::AwaitingConnect, "CONNECT" | "STOMP") => self.begin_login(Some(&mut frame)),
            (State::AwaitingConnect, _) => Err(StompError::closing(
                "Illegal command",
                "You must log in using CONNECT first",
            )),
            _ => {
                // The first frames have come, so there is no need to wait for the deadline.
                if let Some(deadline_ms) = &mut self.first_frames_deadline_ms {
                    *deadline_ms = 0;
                }
                if self.version == Version::V10 {
                    frame.trim_header_values();
                }
                self.add_task(&frame)
            }
        };
        if let Err(error) = result {
            self.abort_transaction_if_open(&frame);
            self.send_error(&error, frame.header("receipt"));
        }
    }

    /// Validates a frame, and queues its task or adds the task to the frame's transaction.
    fn add_task(&mut self, frame: &Frame) -> Result<(), StompError> {
        let action = match frame.command() {
            "SEND" => {
                let destination = self.parse_destination(frame)?;
                Action::Send(SendRequest::from_frame(frame, destination)?)
            }
            "ACK" | "NACK" => Action::Settle(self.parse_settlement(frame)?),
            "SUBSCRIBE" => Action::Subscribe(self.parse_subscribe(frame)?),
            "UNSUBSCRIBE" => Action::Unsubscribe(self.parse_unsubscribe(frame)?),
            "BEGIN" => self.begin_transaction(frame)?,
            "COMMIT" => self.commit_transaction(frame)?,
            "ABORT" => self.abort_transaction(frame)?,
            "DISCONNECT" => Action::Disconnect,
            "CONNECT" | "STOMP" => {
                return Err(StompError::closing(
                    "Illegal command",
                    "the client is connected already",
                ));
            }
            other if other.bytes().all(|byte| byte.is_ascii_alphabetic()) => {
                return Err(StompError::non_closing(
                    "Bad command",
                    format!("there is no command '{other:.100}'"),
                ));
            }
            // This may be the rest of a body, which must not reach the log.
            _ => {
                return Err(StompError::non_closing(
                    "Bad command",
                    "the frame begins with no command: a body with a NUL needs content-length",
                ));
            }
        };

        let task = FrameTask {
            action,
            receipt: frame.header("receipt").map(str::to_owned),
            memory_bytes: estimate_task_bytes(frame),
        };
        let is_transactional = matches!(task.action, Action::Send(_) | Action::Settle(_));
        if is_transactional && let Some(transaction) = frame.header("transaction") {
            return self.add_to_transaction(transaction, task);
        }
        self.push_task(task);
        Ok(())
    }

    /// Parses the frame's header `destination`, which must be present.
    fn parse_destination(&self, frame: &Frame) -> Result<Destination, StompError> {
        let Some(destination) = frame.header("destination") else {
            return Err(StompError::missing_header(
                "Missing destination",
                frame.command(),
                "destination",
            ));
        };
        Destination::parse(destination, &self.settings)
    }

    fn push_task(&mut self, task: FrameTask) {
        self.task_memory_bytes += task.memory_bytes;
        self.tasks.push_back(task);
    }

    /// Executes the queued tasks in order, until one has to wait or the session's work budget is
    /// used up.
    fn perform_tasks(&mut self) {
        while self.wait_reason.is_none() && self.session.may_execute_frames() {
            let Some(mut task) = self.tasks.pop_front() else {
                break;
            };
            self.session.add_work_steps(1);
            self.task_memory_bytes -= task.memory_bytes;

            match self.perform_task(&mut task) {
                Ok(TaskProgress::Done) => {
                    if let Some(receipt) = &task.receipt {
                        self.send_receipt(receipt);
                    }
                }
                Ok(TaskProgress::Waiting(wait)) => {
                    self.wait_reason = Some(wait);
                    self.task_memory_bytes += task.memory_bytes;
                    self.tasks.push_front(task);
                }
                Err(error) => self.send_error(&error, task.receipt.as_deref()),
            }
        }

        // Release the capacity that the tasks of a large transaction have needed.
        if self.tasks.is_empty() {
            assert_eq!(self.task_memory_bytes, 0, "only queued tasks are counted");
            self.tasks.shrink_to(IDLE_TASK_QUEUE_CAPACITY);
        }
    }

    /// Ends the first task if it is a SUBSCRIBE that has done all its steps. Its RECEIPT must not
    /// wait for [`Self::perform_tasks`], because the next events may be its first messages.
    fn finish_subscribe_if_started(&mut self) {
        let is_started = |task: &mut FrameTask| match &task.action {
            Action::Subscribe(subscribe) => subscribe.has_no_step_left(),
            _ => false,
        };
        if self.wait_reason.is_none()
            && let Some(task) = self.tasks.pop_front_if(is_started)
        {
            self.task_memory_bytes -= task.memory_bytes;
            if let Some(receipt) = &task.receipt {
                self.send_receipt(receipt);
            }
        }
    }

    /// Executes the task's next step. If the RECEIPT is due only after the task has ended, as for a
    /// SEND, the step takes the receipt out of the task so that the caller does not send it.
    fn perform_task(&mut self, task: &mut FrameTask) -> Result<TaskProgress, StompError> {
        match &mut task.action {
            Action::Send(send) => self.continue_send(send, &mut task.receipt),
            Action::Subscribe(subscribe) => self.continue_subscribe(subscribe),
            Action::Unsubscribe(unsubscribe) => Ok(self.continue_unsubscribe(unsubscribe)),
            Action::Settle(settlement) => {
                self.settle(settlement)?;
                Ok(TaskProgress::Done)
            }
            Action::AwaitConfirms(first) => {
                if self.publishes.has_unconfirmed_from(*first) {
                    Ok(TaskProgress::Waiting(WaitReason::Confirms))
                } else {
                    Ok(TaskProgress::Done)
                }
            }
            Action::Disconnect => self.disconnect(&mut task.receipt),
            Action::ReceiptOnly => Ok(TaskProgress::Done),
        }
    }

    /// Ends the session for a DISCONNECT. The RECEIPT for a DISCONNECT promises that the broker has
    /// accepted all messages of the connection. So if there is a `receipt`, their confirms are
    /// awaited first.
    fn disconnect(&mut self, receipt: &mut Option<String>) -> Result<TaskProgress, StompError> {
        if receipt.is_some() {
            if self.publishes.has_unconfirmed() {
                return Ok(TaskProgress::Waiting(WaitReason::Confirms));
            }
            self.publishes.check_none_dropped()?;
        }

        self.state = State::Ended(receipt.take());
        self.session.begin_close(CloseMode::ByClient("DISCONNECT"));
        Ok(TaskProgress::Done)
    }

    /// Handles an event of the session. The caller sends an ERROR if this fails.
    fn handle_event(&mut self, event: Event) -> Result<(), StompError> {
        match (event, &mut self.state) {
            (Event::Ended, _) => self.on_session_ended(),
            (Event::CloseAnswerDue, State::Ended(receipt)) => {
                if let Some(receipt) = receipt.take() {
                    self.send_receipt(&receipt);
                }
                // Unlike AMQP clients, STOMP clients may wait for the broker to close the socket.
                self.session.begin_close(CloseMode::AfterOutput);
            }
            (_, State::Ended(_)) => {}
            (Event::CloseWithError(refusal), _) => return Err(refusal.into()),
            (event, State::Connecting(_)) => self.on_login_event(event)?,
            (Event::Deliver(_, parcel), _) => self.send_message_frame(parcel),
            (Event::ConfirmsDue(_), _) => self.on_confirms(),
            (Event::RequestAnswered(_, Ok(answer)), _) => {
                self.last_declared_queue = match answer {
                    Answer::Queue { name, .. } => Some(name),
                    _ => None,
                };
                self.resume_if_waiting_for(WaitReason::SessionAnswer);
                self.finish_subscribe_if_started();
            }
            (Event::RequestAnswered(_, Err(refusal)), _) => return Err(refusal.into()),
            (Event::RetryChecks, _) => self.resume_if_waiting_for(WaitReason::PermissionDecision),
            (Event::RecheckPermissions, _) => self.recheck_binding_permissions()?,
            (Event::ConsumerEnded(_, _, tag, refusal), _) => {
                self.on_consumer_ended(&tag, refusal)?;
            }
            (Event::HeartbeatDue, _) => self.send_heartbeat(),
            (Event::HeartbeatTimeout, _) => {
                return Err(StompError::closing(
                    "Missed heart-beats",
                    "the client has sent nothing for too long",
                ));
            }
            _ => {}
        }
        Ok(())
    }

    /// Releases everything that the connection holds for the client.
    fn on_session_ended(&mut self) {
        // `State::Connecting` stays, because the refusal of a login arrives after this event.
        if matches!(self.state, State::AwaitingConnect | State::Connected) {
            self.state = State::Ended(None);
        }

        self.tasks = VecDeque::new();
        self.task_memory_bytes = 0;
        self.first_frames_deadline_ms = None;
        self.decoder = Decoder::default();
        self.publishes = PublishTracker::default();
        self.subscriptions = Subscriptions::default();
        self.transactions = Transactions::default();
        self.unconsumed_input_bytes = 0;
    }

    /// Lets the first queued task continue, if `wait` is what that task waits for.
    fn resume_if_waiting_for(&mut self, wait: WaitReason) {
        if self.wait_reason == Some(wait) {
            self.wait_reason = None;
        }
    }

    fn frame_writer(&self) -> FrameWriter {
        FrameWriter {
            websocket_framing: self.session.websocket().map(|upgrade| upgrade.write_header),
            is_always_binary: self.settings.websocket_binary,
        }
    }

    fn send_frame(&mut self, head: FrameHead, body: Bytes) {
        self.frame_writer()
            .write_frame(self.session.output_mut(), head, body);
    }

    fn send_heartbeat(&mut self) {
        const HEARTBEAT: &[u8] = b"\n";

        let writer = self.frame_writer();
        writer.put_websocket_header(self.session.output_mut().buffer(), &[], HEARTBEAT.len());
        self.session.output_mut().put_slice(HEARTBEAT);
    }

    fn send_receipt(&mut self, receipt: &str) {
        self.send_frame(
            FrameHead::new("RECEIPT").with_header("receipt-id", receipt),
            Bytes::new(),
        );
    }

    /// Sends an ERROR, and closes the connection if the error's severity calls for that. The ERROR
    /// names the given `receipt`, or else that of the last queued task.
    fn send_error(&mut self, error: &StompError, receipt: Option<&str>) {
        self.session.add_work_steps(WORK_UNITS_PER_ERROR);

        let mut head = FrameHead::new("ERROR").with_header("message", &error.message);
        if let Some(receipt) = receipt.or_else(|| self.tasks.back()?.receipt.as_deref()) {
            head.add_header("receipt-id", receipt);
        }
        if let Some(id) = &error.subscription_id {
            head.add_header("subscription", id);
        }
        head.add_header("content-type", "text/plain");
        head.add_header("version", SUPPORTED_VERSIONS.join(","));
        self.send_frame(head, error.details.replace('\0', "\u{fffd}").into());

        // A client that does not read is disconnected for any error, or its ERROR frames would pile
        // up.
        let stays_open =
            error.severity == Severity::FrameRefused && self.session.requests_in_flight_max() > 0;
        if stays_open {
            let reason = format!("{}: {}", error.message, error.details);
            self.session.log_error("a STOMP frame was refused", reason);
        } else {
            self.close_after_error(error);
        }
    }

    /// Logs the error that was just sent to the client, and ends the session.
    fn close_after_error(&mut self, stomp_error: &StompError) {
        let reason = format!("{}: {}", stomp_error.message, stomp_error.details);
        if stomp_error.severity == Severity::ClosedByBroker {
            self.session
                .log_notice("a STOMP connection is closed", reason);
        } else {
            self.session
                .log_error("a STOMP connection has failed", reason);
        }

        // Closing a socket with unread input resets it, and the client may then miss the ERROR.
        let may_have_unread_input = matches!(self.state, State::AwaitingConnect)
            && stomp_error.severity == Severity::Undecodable;
        let end = if may_have_unread_input {
            CloseMode::Refuse
        } else {
            CloseMode::AfterOutput
        };
        self.state = State::Ended(None);
        self.session.begin_close(end);
    }
}

/// Estimates the memory that the task of this frame takes.
fn estimate_task_bytes(frame: &Frame) -> usize {
    let headers_bytes: usize = frame
        .headers()
        .map(|(name, value)| HEADER_OVERHEAD_BYTES + name.len() + 2 * value.len())
        .sum();
    TASK_OVERHEAD_BYTES + headers_bytes + frame.body.len()
}

/// Puts frames into the output, each as one WebSocket message if the client uses a WebSocket.
#[derive(Clone, Copy)]
struct FrameWriter {
    /// Writes the header of a WebSocket message. `None` on a plain socket.
    websocket_framing: Option<WebSocketHeaderWriter>,
    /// Whether frames that are UTF-8 are sent as binary WebSocket messages too.
    is_always_binary: bool,
}

impl FrameWriter {
    fn write_frame(self, out: &mut Output, head: FrameHead, body: Bytes) {
        head.write_frame(body.clone(), out, |buffer, frame_len| {
            self.put_websocket_header(buffer, &body, frame_len);
        });
    }

    /// Begins the WebSocket message for a frame with this body. Does nothing on a plain socket.
    fn put_websocket_header(self, buffer: &mut BytesMut, body: &[u8], frame_len: usize) {
        let Some(framing) = self.websocket_framing else {
            return;
        };
        // A browser closes a WebSocket whose text is not UTF-8.
        let is_text = !self.is_always_binary && str::from_utf8(body).is_ok();
        let payload = if is_text {
            WebSocketMessageKind::Text
        } else {
            WebSocketMessageKind::Binary
        };
        framing(buffer, payload, frame_len);
    }
}

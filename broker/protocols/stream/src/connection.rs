//! One connection of the stream protocol: decodes frames and executes them in order. It uses one
//! channel of its *session*, the broker's protocol-independent state for the client.
//!
//! A frame stays in the input until it can be executed. It may have to wait for a login backend's
//! decision on a permission, for the end of a memory or disk alarm, or for the answer to an earlier
//! [request](Session::start_request). Deliveries and confirms go on meanwhile. Queries to a stream
//! hold up nothing, so their responses may come out of order.
//!
//! The session's *work budget* limits how long one client occupies a shared thread.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::{Buf as _, BytesMut};
use warren_directory::statistics::ClientGauges;
use warren_machines::client::ChannelId;
use warren_machines::metadata::{Access, Kind, Queue};
use warren_model::output::Sink as _;
use warren_proto::GroupId;
use warren_session::session::describe::ProtocolDetails;
use warren_session::session::{
    CloseMode, Event, FrameOutcome, FrameReader, ParseOutcome, Phase, Protocol, ProtocolMemory,
    ProtocolName, Reason, Refusal, RequiredPermission, Session, read_frames,
};

use self::opening::Login;
use self::publish::Publishers;
use self::query::{ProbeOutcome, Queries};
use self::subscribe::Subscription;
use crate::PROTOCOL_NAME;
use crate::codec::{
    Frame, FrameWriter, Request, RequestId, ResponseCode, SIZE_FIELD_LEN, key, offset_type,
};
use crate::settings::Settings;

pub(crate) mod listed;
mod opening;
mod publish;
mod query;
mod subscribe;
mod topology;

/// The longest name of a producer, a stored offset or a consumer group, as in RabbitMQ.
const REFERENCE_LEN_MAX: usize = 255;
/// By how many bytes a frame may exceed the size limit for a message, if frames have no size limit
/// of their own.
const FRAME_OVERHEAD_BYTES_MAX: u64 = 64 << 10;
/// The maximum number of frames that a client may send before its virtual host is open. Clients
/// need five.
const HANDSHAKE_FRAMES_MAX: u8 = 16;
/// How often a connection that has postponed a request checks whether it has room for the response
/// now.
const STALL_POLL_INTERVAL_MS: u64 = 10;
/// How many units of the session's work budget a request costs, without its response.
const WORK_UNITS_PER_REQUEST: usize = 20;
/// How many bytes of a response cost one unit of the session's work budget.
const RESPONSE_BYTES_PER_WORK_UNIT: usize = 16;

/// The protocol state of one client connection.
pub struct Connection {
    session: Session,
    settings: Arc<Settings>,
    channel: ChannelId,
    login: Login,
    /// How many frames other than heartbeats the client has sent before its virtual host was open.
    handshake_frame_count: u8,
    /// The size limit for frames that was negotiated with Tune; 0: none.
    frame_max: u32,
    /// The version of Deliver that the client gets.
    deliver_version: u16,
    /// How many bytes of the input are not consumed yet.
    unconsumed_input_bytes: usize,
    /// Whether the first frame in the input is a request that waits for room for its response.
    is_waiting_for_response_room: bool,
    /// The answer from the session that the connection waits for. No frame is executed until it
    /// arrives.
    awaited_answer: Option<AwaitedAnswer>,
    /// The response to Close or to a refused login, which is sent just before the socket closes.
    closing_response: Option<(RequestId, ResponseCode)>,
    publishers: Publishers,
    /// The subscriptions, by the ids that the client has chosen.
    subscriptions: BTreeMap<u8, Subscription>,
    /// The correlation id of the latest request to the client.
    last_correlation_id: u32,
    queries: Queries,
    /// Whether a refused StoreOffset was logged already. Only a connection's first one is logged.
    has_logged_refused_offset: bool,
}

/// Which answer from the session a connection waits for. The `RequestId` identifies the client's
/// request that is then responded to.
enum AwaitedAnswer {
    /// The outcome of a login, of opening the virtual host, or of renewing a token.
    Login(RequestId),
    /// A change of the metadata, whose success is answered with this code.
    MetadataChange(RequestId, ResponseCode),
    /// The stream's answer for the publisher with this id, which is being declared.
    PublisherDeclaration(RequestId, u8),
    /// The start of a consumer for the subscription with this id. The `RequestId` is that of the
    /// Subscribe. It is `None` if the consumer starts because the subscription has become the
    /// active one in its consumer group.
    ConsumerStart(Option<RequestId>, u8),
    /// The start of a probe: a consumer that finds the offset for a time.
    ProbeStart,
}

/// Why a frame was not executed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum NotPerformed {
    /// The frame has changed nothing. It stays in the input, and is tried again later.
    Postponed,
    /// The frame is refused with this code.
    Refused(ResponseCode),
}

impl From<ResponseCode> for NotPerformed {
    fn from(code: ResponseCode) -> Self {
        Self::Refused(code)
    }
}

impl From<Refusal> for NotPerformed {
    fn from(refusal: Refusal) -> Self {
        if refusal.reason == Reason::AuthorizationPending {
            Self::Postponed
        } else {
            Self::Refused(refusal_code(&refusal))
        }
    }
}

/// The response code for the session's answer to a request.
fn answer_code(answer: &Result<(), Refusal>) -> ResponseCode {
    match answer {
        Ok(()) => ResponseCode::Ok,
        Err(refusal) => refusal_code(refusal),
    }
}

/// The response code for a refusal by the session.
fn refusal_code(refusal: &Refusal) -> ResponseCode {
    match refusal.reason {
        Reason::AccessRefused | Reason::Expired => ResponseCode::AccessRefused,
        Reason::NotFound => ResponseCode::StreamDoesNotExist,
        Reason::NoVhost | Reason::NoVhostAccess => ResponseCode::VhostRefused,
        Reason::InternalError
        | Reason::Forced
        | Reason::Shutdown
        | Reason::AuthorizationPending => ResponseCode::StreamNotAvailable,
        Reason::Forbidden
        | Reason::Locked
        | Reason::PreconditionFailed
        | Reason::Conflict
        | Reason::LimitReached
        | Reason::ClientLimit
        | Reason::NotSupported
        | Reason::Exhausted => ResponseCode::PreconditionFailed,
    }
}

impl Protocol for Connection {
    fn name(&self) -> &'static ProtocolName {
        &PROTOCOL_NAME
    }

    fn session(&self) -> &Session {
        &self.session
    }

    fn session_mut(&mut self) -> &mut Session {
        &mut self.session
    }

    fn on_input(&mut self, input: &mut BytesMut) {
        self.is_waiting_for_response_room = false;
        self.unconsumed_input_bytes = read_frames(self, input).bytes;
        self.flush_to_streams();
    }

    fn on_event(&mut self, event: Event) {
        match event {
            Event::Deliver(_, parcel) => self.deliver_chunk(parcel),
            Event::ConfirmsDue(_) => self.send_confirms(),
            Event::RequestAnswered(_, result) => self.on_session_answer(result.map(drop)),
            Event::CallReplied(_, number, reply) => self.on_query_reply(number, *reply),
            Event::MachineNotice(turn) => self.on_active_consumer_notice(&turn),
            Event::CreditApplied(_, consumer, _) => {
                self.end_probe(consumer, ProbeOutcome::NoMessage)
            }
            Event::QueueDeleted(group) => self.end_publishers_and_subscriptions(group),
            Event::ConsumerEnded(_, consumer, _, refusal) => {
                if let Some(refusal) = refusal {
                    self.session
                        .log_error("a subscription has ended", refusal.text);
                }
                self.on_consumer_ended(consumer);
            }
            Event::LoggedIn { .. }
            | Event::LoginRefused(_)
            | Event::Connected(_)
            | Event::TokenRenewed(_) => self.on_login_event(event),
            Event::RecheckPermissions => self.recheck_permissions(),
            Event::HeartbeatDue => {
                self.begin_frame(key::HEARTBEAT);
            }
            Event::HeartbeatTimeout => self.session.begin_close(CloseMode::HangUp),
            Event::CloseWithError(refusal) => self.close_without_close_frame(&refusal),
            Event::Ended => self.on_session_ended(),
            Event::CloseAnswerDue => {
                if let Some((request_id, code)) = self.closing_response.take() {
                    self.respond_with_code(request_id, code);
                }
                self.session.begin_close(CloseMode::AfterOutput);
            }
            _ => {}
        }
    }

    fn run_deferred_work(&mut self) {
        if self.has_room_for_response() {
            self.is_waiting_for_response_room = false;
        }
        self.start_next_probe();
        self.disconnect_if_update_overdue();
    }

    fn has_deferred_work(&self) -> bool {
        self.awaited_answer.is_none() && self.queries.can_start_probe()
    }

    fn is_busy(&self) -> bool {
        self.awaited_answer.is_some() || self.is_waiting_for_response_room
    }

    fn is_connecting(&self) -> bool {
        self.session.phase() == Phase::CheckingLimits
    }

    fn poll_interval_ms(&self) -> Option<u64> {
        if self.is_waiting_for_response_room {
            return Some(STALL_POLL_INTERVAL_MS);
        }
        let deadline_ms = self.next_consumer_update_deadline_ms()?;
        Some(deadline_ms.saturating_sub(self.session.now_ms()).max(1))
    }

    fn memory_usage(&self) -> ProtocolMemory {
        let subscriptions_bytes: usize = self
            .subscriptions
            .values()
            .map(Subscription::memory_bytes)
            .sum();
        ProtocolMemory {
            partial_message_bytes: if self.is_busy() {
                0
            } else {
                self.unconsumed_input_bytes
            },
            buffered_frame_bytes: self.publishers.unconfirmed_bytes,
            link_state_bytes: self.publishers.memory_bytes() + subscriptions_bytes,
        }
    }

    fn listing_details(&self) -> ProtocolDetails {
        ProtocolDetails {
            frame_max: self.frame_max,
            protocol_specific: serde_json::json!(self.describe_for_operators()),
            ..ProtocolDetails::default()
        }
    }

    fn channel_gauges(&self, _: u16) -> ClientGauges {
        ClientGauges {
            consumers: self.subscriptions.len() as u64,
            ..ClientGauges::default()
        }
    }
}

impl FrameReader for Connection {
    /// The frame's length without its size field. The frame stays in the input until it is
    /// performed.
    type Frame = usize;

    /// Publish and Credit only use publishers and subscriptions that the client has already, so
    /// they need no metadata. Neither does a heartbeat.
    fn needs_metadata(input: &[u8]) -> bool {
        !matches!(
            peek_key(input),
            Some(key::PUBLISH | key::CREDIT | key::HEARTBEAT)
        )
    }

    /// Whether the next frame must wait for the end of a memory or disk alarm. Only a complete and
    /// well-formed Publish waits. A malformed or oversized one is refused at once, as it would be
    /// without an alarm.
    fn is_blocked_by_alarm(&self, input: &[u8]) -> bool {
        let Some(len) = peek_frame_len(input) else {
            return false;
        };
        if self.session.phase() != Phase::Running || len > self.frame_len_max() {
            return false;
        }
        let frame = input[SIZE_FIELD_LEN..].get(..len as usize);
        matches!(frame.map(Frame::decode), Some(Ok(Frame::Publish { .. })))
    }

    fn parse_frame(&mut self, input: &mut BytesMut) -> ParseOutcome<usize> {
        if self.session.phase() == Phase::Closing {
            // After a bad frame the start of the next one is unknown. So all input is discarded,
            // and only checked for the response to Close.
            if peek_key(input) == Some(key::CLOSE | key::RESPONSE_BIT) {
                self.session.begin_close(CloseMode::AfterOutput);
            }
            input.clear();
            return ParseOutcome::NoFrame;
        }

        let Some(len) = peek_frame_len(input) else {
            return ParseOutcome::INCOMPLETE;
        };
        let max = self.frame_len_max();
        if len > max {
            self.close_with_error(
                ResponseCode::FrameTooLarge,
                &format!("frame too large: it has {len} bytes, and {max} are allowed"),
            );
            input.clear();
            return ParseOutcome::NoFrame;
        }

        if (input.len() - SIZE_FIELD_LEN) as u64 >= len {
            return ParseOutcome::complete(len as usize);
        }
        // A frame may have many messages, whose sizes are checked one by one.
        let message_max = self.session.limits().message_size_max;
        ParseOutcome::Incomplete {
            message_size: Some(len.min(message_max)),
        }
    }

    fn execute_frame(&mut self, len: usize, input: &mut BytesMut) -> FrameOutcome {
        let end = SIZE_FIELD_LEN + len;
        match Frame::decode(&input[SIZE_FIELD_LEN..end]) {
            Ok(frame) => {
                let result = self.on_frame(frame);
                if result == Err(NotPerformed::Postponed) {
                    return FrameOutcome::Postponed;
                }
            }
            Err(error) => self.close_with_error(ResponseCode::UnknownFrame, &error.to_string()),
        }
        input.advance(end);
        FrameOutcome::Done
    }
}

/// The length of the frame at the start of the input, without its size field.
fn peek_frame_len(input: &[u8]) -> Option<u64> {
    Some(input.get(..SIZE_FIELD_LEN)?.get_u32().into())
}

/// The key of the frame at the start of the input.
fn peek_key(input: &[u8]) -> Option<u16> {
    input.get(4..6).map(|mut key| key.get_u16())
}

impl Connection {
    /// Creates the state for a connection that was just accepted.
    pub fn new(session: Session) -> Self {
        Self {
            settings: session.limits().protocol_settings(),
            session,
            channel: ChannelId::default(),
            login: Login::default(),
            handshake_frame_count: 0,
            frame_max: 0,
            deliver_version: 1,
            unconsumed_input_bytes: 0,
            is_waiting_for_response_room: false,
            awaited_answer: None,
            closing_response: None,
            publishers: Publishers::default(),
            subscriptions: BTreeMap::new(),
            last_correlation_id: 0,
            queries: Queries::default(),
            has_logged_refused_offset: false,
        }
    }

    /// Whether a request may be executed now: the client is reading its output, and not too many of
    /// its queries are pending.
    fn has_room_for_response(&self) -> bool {
        self.session.requests_in_flight_max() > 0 && !self.queries.is_full()
    }

    /// The greatest length that the client's next frame may have, without its size field.
    fn frame_len_max(&self) -> u64 {
        match (self.session.phase(), self.frame_max) {
            (Phase::Running, 0) => {
                self.session.limits().message_size_max + FRAME_OVERHEAD_BYTES_MAX
            }
            (Phase::Running, frame_max) => frame_max.into(),
            _ => self.settings.initial_frame_max.into(),
        }
    }

    /// Executes one frame from the client.
    fn on_frame(&mut self, frame: Frame<'_>) -> Result<(), NotPerformed> {
        let is_open = self.session.phase() == Phase::Running;
        match frame {
            Frame::Heartbeat => {}
            frame if !is_open => self.on_handshake_frame(frame),
            Frame::Publish {
                publisher_id,
                entries,
            } => self.publish(publisher_id, entries)?,
            Frame::Credit {
                subscription_id,
                credit,
            } => self.add_credit(subscription_id, credit),
            Frame::StoreOffset {
                name,
                stream,
                offset,
            } => self.store_offset(name, stream, offset)?,
            Frame::ConsumerUpdateResponse {
                correlation_id,
                start,
            } => {
                self.flush_to_streams();
                self.on_consumer_update_response(correlation_id, start);
            }
            Frame::Request(request_id, request) => self.on_request(request_id, request)?,
            frame @ (Frame::Tune { .. } | Frame::CloseResponse) => self.on_connection_frame(frame),
        }
        Ok(())
    }

    /// Handles a frame that arrives before the virtual host is open. Closes the connection if the
    /// client has sent too many such frames.
    fn on_handshake_frame(&mut self, frame: Frame<'_>) {
        if self.handshake_frame_count == HANDSHAKE_FRAMES_MAX {
            let reason = format!("the connection is not open after {HANDSHAKE_FRAMES_MAX} frames");
            self.close_with_error(ResponseCode::UnknownFrame, &reason);
            return;
        }
        self.handshake_frame_count += 1;
        self.on_connection_frame(frame);
    }

    /// Executes a request, and responds with the code if it is refused. The request is postponed
    /// while there is no room for its response.
    fn on_request(
        &mut self,
        request_id: RequestId,
        request: Request<'_>,
    ) -> Result<(), NotPerformed> {
        self.flush_to_streams();
        self.is_waiting_for_response_room = !self.has_room_for_response();
        if self.is_waiting_for_response_room {
            return Err(NotPerformed::Postponed);
        }

        let output_len_before = self.session.output_len();
        match self.perform_request(request_id, request) {
            Ok(()) => {}
            Err(NotPerformed::Refused(code)) => self.respond_with_code(request_id, code),
            Err(NotPerformed::Postponed) => return Err(NotPerformed::Postponed),
        }

        // Charge the request and the size of its response to the session's work budget.
        let response_len = self.session.output_len().saturating_sub(output_len_before);
        self.session
            .add_work_steps(WORK_UNITS_PER_REQUEST + response_len / RESPONSE_BYTES_PER_WORK_UNIT);
        Ok(())
    }

    /// Passes a request to its handler.
    fn perform_request(
        &mut self,
        request_id: RequestId,
        request: Request<'_>,
    ) -> Result<(), NotPerformed> {
        match request {
            Request::Create(name, settings) => self.create_stream(request_id, name, &settings)?,
            Request::Delete(name) => self.delete_stream(request_id, name)?,
            Request::Metadata(names) => self.locate_streams(request_id, &names)?,
            Request::CreateSuperStream {
                name,
                partitions,
                binding_keys,
                settings,
            } => {
                self.create_super_stream(request_id, name, &partitions, &binding_keys, &settings)?;
            }
            Request::DeleteSuperStream(name) => self.delete_super_stream(request_id, name),
            Request::Route { key, super_stream } => {
                self.list_partitions(request_id, super_stream, Some(key))?;
            }
            Request::Partitions(name) => self.list_partitions(request_id, name, None)?,
            Request::DeclarePublisher { id, name, stream } => {
                self.declare_publisher(request_id, id, name, stream)?;
            }
            Request::DeletePublisher(id) => self.delete_publisher(request_id, id)?,
            Request::Subscribe(subscribe) => self.subscribe(request_id, &subscribe)?,
            Request::Unsubscribe(id) => self.unsubscribe(request_id, id)?,
            Request::QuerySequence { name, stream } | Request::QueryOffset { name, stream } => {
                self.query_offset_or_sequence(request_id, name, stream)?;
            }
            Request::StreamStats(stream) => {
                self.resolve_offset_or_query_stats(request_id, stream, None)?
            }
            Request::ResolveOffset(stream, start) => {
                self.resolve_offset_or_query_stats(request_id, stream, Some(start))?;
            }
            other => self.on_connection_frame(Frame::Request(request_id, other)),
        }
        Ok(())
    }

    /// Passes the session's answer to the operation that has waited for it, as recorded in
    /// `self.awaited_answer`.
    fn on_session_answer(&mut self, result: Result<(), Refusal>) {
        match self.awaited_answer.take() {
            Some(AwaitedAnswer::MetadataChange(request_id, code)) => {
                self.on_metadata_change_outcome(request_id, result.map(|()| code));
            }
            Some(AwaitedAnswer::PublisherDeclaration(request_id, id)) => {
                self.on_publisher_declared(request_id, id, answer_code(&result));
            }
            Some(AwaitedAnswer::ConsumerStart(request_id, id)) => {
                self.on_consumer_started(request_id, id, answer_code(&result));
            }
            Some(AwaitedAnswer::ProbeStart) => self.on_probe_started(result),
            Some(AwaitedAnswer::Login(_)) | None => {}
        }
    }

    /// Releases everything that the connection holds for the client.
    fn on_session_ended(&mut self) {
        self.publishers = Publishers::default();
        self.subscriptions = BTreeMap::new();
        self.queries = Queries::default();
        self.unconsumed_input_bytes = 0;
        self.is_waiting_for_response_room = false;

        // `AwaitedAnswer::Login` stays, because the refusal of a login arrives after the session
        // has ended.
        if !matches!(self.awaited_answer, Some(AwaitedAnswer::Login(_))) {
            self.awaited_answer = None;
        }
    }

    /// Sends the messages and offsets that were collected from the last frames to their streams.
    /// Call it before any other operation on a stream, which would otherwise overtake those
    /// messages and offsets.
    fn flush_to_streams(&mut self) {
        self.send_open_bundle();
        self.send_collected_offsets();
    }

    /// Looks up the stream with this name, after checking that the user has this access to it.
    fn find_stream(&mut self, access: Access, name: &str) -> Result<Arc<Queue>, NotPerformed> {
        self.session
            .check_permission(RequiredPermission::Queue(access, name))?;
        let catalog = self.session.catalog();
        match catalog.queue(self.session.vhost(), name) {
            Some(queue) if queue.kind == Kind::Stream => Ok(Arc::clone(queue)),
            _ => Err(ResponseCode::StreamDoesNotExist.into()),
        }
    }

    /// Ends all of this connection's publishers and subscriptions on the stream with this group id.
    /// If there were any, the client gets a MetadataUpdate, which makes it create them again.
    fn end_publishers_and_subscriptions(&mut self, group: GroupId) {
        self.flush_to_streams();
        self.send_confirms();

        let stream_of_publishers = self.end_publishers(group);
        let stream_of_subscriptions = self.end_subscriptions(group);
        if let Some(stream) = stream_of_publishers.or(stream_of_subscriptions) {
            self.begin_frame(key::METADATA_UPDATE)
                .put_u16(ResponseCode::StreamNotAvailable as u16)
                .put_string(&stream.name);
        }
    }

    /// Checks the permissions of all publishers and subscriptions again. If the user has lost a
    /// permission for a stream, all publishers and subscriptions on that stream are ended.
    fn recheck_permissions(&mut self) {
        let mut accesses = Vec::new();
        for stream in self.publishers.streams() {
            accesses.push((Access::Write, Arc::clone(stream)));
        }
        for subscription in self.subscriptions.values() {
            accesses.push((Access::Read, Arc::clone(&subscription.stream)));
        }

        for (access, stream) in accesses {
            let verdict = self
                .session
                .recheck_permission(RequiredPermission::Queue(access, &stream.name));
            if let Err(refusal) = verdict {
                self.session
                    .log_error("publishers and subscriptions have ended", refusal.text);
                self.end_publishers_and_subscriptions(stream.group);
            }
        }
    }

    /// Begins a frame of version 1 in the output. It is complete when the writer is dropped.
    fn begin_frame(&mut self, key: u16) -> FrameWriter<'_> {
        FrameWriter::new(self.session.output_mut().buffer(), key, 1)
    }

    /// Begins a response. The caller adds the fields after the code.
    fn begin_response(&mut self, request_id: RequestId, code: ResponseCode) -> FrameWriter<'_> {
        let mut response = self.begin_frame(request_id.key | key::RESPONSE_BIT);
        response
            .put_u32(request_id.correlation_id)
            .put_u16(code as u16);
        response
    }

    /// Sends a response that says nothing but its code. If its format has further fields, they are
    /// zero or empty.
    fn respond_with_code(&mut self, request_id: RequestId, code: ResponseCode) {
        let mut response = self.begin_response(request_id, code);
        match request_id.key {
            key::QUERY_SEQUENCE | key::QUERY_OFFSET => {
                response.put_u64(0);
            }
            key::RESOLVE_OFFSET => {
                response.put_u16(offset_type::OFFSET).put_u64(0);
            }
            key::ROUTE | key::PARTITIONS | key::STREAM_STATS => {
                response.put_u32(0);
            }
            _ => {}
        }
    }

    /// Closes the connection because of a client's error, and tells the client why in a Close
    /// frame.
    fn close_with_error(&mut self, code: ResponseCode, reason: &str) {
        const CORRELATION_ID: u32 = 1;

        self.flush_to_streams();
        self.session
            .log_error("a stream connection has failed", reason);
        self.begin_frame(key::CLOSE)
            .put_u32(CORRELATION_ID)
            .put_u16(code as u16)
            .put_string(reason);
        self.session.begin_close(CloseMode::WithError);
    }

    /// Closes the socket without sending a Close frame, as RabbitMQ does. Clients take a Close
    /// frame as final, and would not reconnect.
    fn close_without_close_frame(&mut self, refusal: &Refusal) {
        let reason = &refusal.text;
        match refusal.reason {
            Reason::Forced | Reason::Shutdown => {
                self.session
                    .log_notice("a stream connection is closed", reason);
            }
            _ => self
                .session
                .log_error("a stream connection has failed", reason),
        }
        self.send_confirms();
        self.session.begin_close(CloseMode::AfterOutput);
    }
}

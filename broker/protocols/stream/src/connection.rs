//! One connection: decodes frames and performs them in order, on the session's only channel.
//!
//! A frame stays in the input until it can be performed. It has to wait for an undecided
//! permission, for the end of an alarm, and for the answer to an earlier
//! [request](Session::request). Deliveries and confirms go on meanwhile. Queries to a stream hold
//! up nothing, so their responses may come out of order.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::{Buf as _, BytesMut};
use warren_directory::statistics::ClientGauges;
use warren_machines::client::ChannelId;
use warren_machines::metadata::{Access, Kind, Queue};
use warren_model::output::Sink as _;
use warren_session::session::describe::Details;
use warren_session::session::{
    Buffered, End, Event, FrameReader, Measured, Name, Need, Performed, Phase, Protocol, Reason,
    Refusal, Session, read_frames,
};

pub(crate) use self::listed::Listed;
use self::publish::Publishers;
use self::query::Queries;
use self::subscribe::Subscription;
use crate::NAME;
use crate::codec::{Asked, Code, Frame, Request, Writer, key};
use crate::settings::Settings;

pub(crate) mod listed;
mod opening;
mod publish;
mod query;
mod subscribe;
mod topology;

/// The longest name of a producer, a stored offset or a consumer group, as in RabbitMQ.
const NAME_LEN_MAX: usize = 255;
/// What a frame may have beside its one message, if frames have no size limit of their own.
const FRAME_OVERHEAD_MAX: u64 = 64 << 10;
/// The length of the field with which each frame begins. It holds the length of the rest.
const SIZE_FIELD_LEN: usize = 4;
/// The most frames before the virtual host is open. Clients need five.
const OPENING_FRAMES_MAX: u8 = 16;
/// How soon a request is looked at again that waits because the client does not read its responses.
const UNREAD_POLL_MS: u64 = 10;
/// The cost of a request, and of each 16 bytes of its response, in steps of a turn's work.
const REQUEST_STEPS: usize = 20;
const BYTES_PER_STEP: usize = 16;

/// The protocol state of one client connection.
pub struct Connection {
    session: Session,
    settings: Arc<Settings>,
    channel: ChannelId,
    /// The SASL mechanism and the user name of the login.
    login: (String, Option<String>),
    opening_frames: u8,
    /// The size limit for frames that Tune has agreed on; 0: none.
    frame_max: u32,
    /// The version of Deliver that the client gets.
    deliver_version: u16,
    /// The bytes that have stayed in the input.
    input_len: usize,
    /// Whether their first frame is a request that waits until there is room for its response.
    is_stalled: bool,
    /// What the session has yet to answer. All frames wait for it.
    awaits: Option<Awaits>,
    /// The response that is due when the session has ended.
    last_response: Option<(Asked, Code)>,
    publishers: Publishers,
    subscriptions: BTreeMap<u8, Subscription>,
    /// The correlation id of the latest request to the client.
    correlation: u32,
    queries: Queries,
    /// Whether the log has said that one of the client's offsets was not stored. It does so once.
    has_lost_offset: bool,
}

enum Awaits {
    /// A step of the opening, or a new token.
    Login(Asked),
    /// A change of the metadata, whose success is answered with this code.
    Change(Asked, Code),
    /// The stream of the new publisher with this id.
    Publisher(Asked, u8),
    /// The start of this subscription's consumer. Without a request, it is a group's member that
    /// has become active.
    Consumer(Option<Asked>, u8),
    /// The start of a consumer that looks for a time.
    Probe,
}

/// Why a frame is not performed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stop {
    /// It has to wait, and has changed nothing.
    Later,
    Refused(Code),
}

impl From<Code> for Stop {
    fn from(code: Code) -> Self {
        Self::Refused(code)
    }
}

impl From<Refusal> for Stop {
    fn from(refusal: Refusal) -> Self {
        if refusal.reason == Reason::Undecided {
            Self::Later
        } else {
            Self::Refused(code_of(&refusal))
        }
    }
}

fn code_of(refusal: &Refusal) -> Code {
    match refusal.reason {
        Reason::AccessRefused | Reason::Expired => Code::AccessRefused,
        Reason::NotFound => Code::NoStream,
        Reason::NoVhost | Reason::NoVhostAccess => Code::VhostRefused,
        Reason::InternalError | Reason::Forced | Reason::Shutdown | Reason::Undecided => {
            Code::NotAvailable
        }
        Reason::Forbidden
        | Reason::Locked
        | Reason::PreconditionFailed
        | Reason::Conflict
        | Reason::LimitReached
        | Reason::ClientLimit
        | Reason::NotSupported
        | Reason::Exhausted => Code::PreconditionFailed,
    }
}

impl Protocol for Connection {
    fn name(&self) -> &'static Name {
        &NAME
    }

    fn session(&self) -> &Session {
        &self.session
    }

    fn session_mut(&mut self) -> &mut Session {
        &mut self.session
    }

    fn on_input(&mut self, input: &mut BytesMut) {
        self.is_stalled = false;
        self.input_len = read_frames(self, input).bytes;
        self.flush();
    }

    fn on_event(&mut self, event: Event) {
        match event {
            Event::Deliver(_, parcel) => self.deliver(parcel),
            Event::ConfirmsDue(_) => self.confirm(),
            Event::Answered(_, result) => self.on_answer(result.map(drop)),
            Event::Replied(_, number, reply) => self.on_reply(number, *reply),
            Event::MachineNotice(turn) => self.on_turn(&turn),
            Event::Granted(_, consumer, _) => self.end_probe(consumer, None),
            Event::QueueGone(group) => self.leave_stream(group),
            Event::ConsumerEnded(_, consumer, ..) => self.on_consumer_ended(consumer),
            Event::LoggedIn { .. }
            | Event::LoginRefused(_)
            | Event::Connected(_)
            | Event::Renewed(_) => self.on_login(event),
            Event::Review => self.review(),
            Event::HeartbeatDue => drop(self.send(key::HEARTBEAT)),
            Event::Silent => self.session.end(End::HangUp),
            Event::Close(refusal) => self.hang_up(&refusal),
            Event::Ended => {
                (
                    self.publishers,
                    self.subscriptions,
                    self.queries,
                    self.input_len,
                    self.is_stalled,
                ) = Default::default();
                // The refusal of a login comes after the session's end has begun.
                self.awaits
                    .take_if(|awaits| !matches!(awaits, Awaits::Login(_)));
            }
            Event::CloseAnswerDue => {
                self.last_response
                    .take()
                    .into_iter()
                    .for_each(|(asked, code)| self.respond_with(asked, code));
                self.session.end(End::AfterOutput);
            }
            _ => {}
        }
    }

    fn finish_work(&mut self) {
        self.is_stalled &= !self.has_room_for_response();
        self.start_probe();
        self.check_updates();
    }

    fn has_work(&self) -> bool {
        self.awaits.is_none() && self.queries.has_new_probe()
    }

    fn is_busy(&self) -> bool {
        self.awaits.is_some() || self.is_stalled
    }

    fn is_connecting(&self) -> bool {
        self.session.phase() == Phase::CheckingLimits
    }

    fn poll_ms(&self) -> Option<u64> {
        let due_ms = self
            .subscriptions
            .values()
            .filter_map(Subscription::update_due_ms)
            .min();
        let left_ms = due_ms.map(|due_ms| due_ms.saturating_sub(self.session.now_ms()).max(1));
        self.is_stalled.then_some(UNREAD_POLL_MS).or(left_ms)
    }

    fn buffered(&self) -> Buffered {
        Buffered {
            unfinished: if self.is_busy() { 0 } else { self.input_len },
            held: self.publishers.unconfirmed_bytes,
            declared: self.publishers.bytes()
                + self
                    .subscriptions
                    .values()
                    .map(Subscription::bytes)
                    .sum::<usize>(),
        }
    }

    fn details(&self) -> Details {
        Details {
            frame_max: self.frame_max,
            own: serde_json::json!(self.listed()),
            ..Details::default()
        }
    }

    fn gauges(&self, _: u16) -> ClientGauges {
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

    /// What a client holds can be used whatever the metadata say.
    fn needs_metadata(input: &[u8]) -> bool {
        !matches!(
            key_of(input),
            Some(key::PUBLISH | key::CREDIT | key::HEARTBEAT)
        )
    }

    /// Only a complete and well-formed Publish waits. Any other is refused as without an alarm.
    fn must_await_alarm(&self, input: &[u8]) -> bool {
        let Some(len) = len_of(input) else {
            return false;
        };
        if self.session.phase() != Phase::Running || len > self.frame_len_max() {
            return false;
        }
        let frame = input[SIZE_FIELD_LEN..].get(..len as usize);
        matches!(frame.map(Frame::decode), Some(Ok(Frame::Publish { .. })))
    }

    fn measure(&mut self, input: &mut BytesMut) -> Measured<usize> {
        if self.session.phase() == Phase::Closing {
            // After a bad frame, nobody knows where the next one begins.
            if key_of(input) == Some(key::CLOSE | key::RESPONSE) {
                self.session.end(End::AfterOutput);
            }
            input.clear();
            return Measured::NoFrame;
        }

        let Some(len) = len_of(input) else {
            return Measured::INCOMPLETE;
        };
        let max = self.frame_len_max();
        if len > max {
            self.fail(
                Code::FrameTooLarge,
                &format!("frame too large: it has {len} bytes, and {max} are allowed"),
            );
            input.clear();
            return Measured::NoFrame;
        }

        if (input.len() - SIZE_FIELD_LEN) as u64 >= len {
            return Measured::complete(len as usize);
        }
        // A frame may have many messages, whose sizes are checked one by one.
        let message_max = self.session.limits().message_size_max;
        Measured::Incomplete {
            message_size: Some(len.min(message_max)),
        }
    }

    fn perform(&mut self, len: usize, input: &mut BytesMut) -> Performed {
        let end = SIZE_FIELD_LEN + len;
        match Frame::decode(&input[SIZE_FIELD_LEN..end]) {
            Ok(frame) => {
                let result = self.on_frame(frame);
                if result == Err(Stop::Later) {
                    return Performed::Postponed;
                }
            }
            Err(error) => self.fail(Code::UnknownFrame, &error.to_string()),
        }
        input.advance(end);
        Performed::Done
    }
}

/// The length of the frame at the start of the input, without its size field.
fn len_of(input: &[u8]) -> Option<u64> {
    Some(input.get(..SIZE_FIELD_LEN)?.get_u32().into())
}

/// The key of the frame at the start of the input.
fn key_of(input: &[u8]) -> Option<u16> {
    input.get(4..6).map(|mut key| key.get_u16())
}

impl Connection {
    /// A connection that was just accepted.
    pub fn new(session: Session) -> Self {
        Self {
            settings: session.limits().protocol_settings(),
            session,
            channel: ChannelId::default(),
            login: Default::default(),
            opening_frames: 0,
            frame_max: 0,
            deliver_version: 1,
            input_len: 0,
            is_stalled: false,
            awaits: None,
            last_response: None,
            publishers: Publishers::default(),
            subscriptions: BTreeMap::new(),
            correlation: 0,
            queries: Queries::default(),
            has_lost_offset: false,
        }
    }

    fn has_room_for_response(&self) -> bool {
        self.session.requests_max() > 0 && !self.queries.is_full()
    }

    /// The greatest length that the client's next frame may have, without its size field.
    fn frame_len_max(&self) -> u64 {
        match (self.session.phase(), self.frame_max) {
            (Phase::Running, 0) => self.session.limits().message_size_max + FRAME_OVERHEAD_MAX,
            (Phase::Running, frame_max) => frame_max.into(),
            _ => self.settings.initial_frame_max.into(),
        }
    }

    fn on_frame(&mut self, frame: Frame<'_>) -> Result<(), Stop> {
        match (frame, self.session.phase() == Phase::Running) {
            (Frame::Heartbeat, _) => {}
            (Frame::Publish { publisher, entries }, true) => self.publish(publisher, entries)?,
            (
                Frame::Credit {
                    subscription,
                    credit,
                },
                true,
            ) => self.add_credit(subscription, credit),
            (
                Frame::StoreOffset {
                    name,
                    stream,
                    offset,
                },
                true,
            ) => self.store_offset(name, stream, offset)?,
            (Frame::Updated { correlation, start }, true) => {
                self.flush();
                self.on_updated(correlation, start);
            }
            (Frame::Request(asked, request), true) => {
                self.flush();
                self.is_stalled = !self.has_room_for_response();
                let before = self.session.output_len();
                match if self.is_stalled {
                    Err(Stop::Later)
                } else {
                    self.request(asked, request)
                } {
                    Err(Stop::Refused(code)) => self.respond_with(asked, code),
                    result => result?,
                }
                self.session.add_work(
                    REQUEST_STEPS
                        + self.session.output_len().saturating_sub(before) / BYTES_PER_STEP,
                );
            }
            (_, false) if self.opening_frames == OPENING_FRAMES_MAX => {
                self.fail(
                    Code::UnknownFrame,
                    &format!("the connection is not open after {OPENING_FRAMES_MAX} frames"),
                );
            }
            (frame, is_running) => {
                self.opening_frames += u8::from(!is_running);
                self.open(frame);
            }
        }
        Ok(())
    }

    fn request(&mut self, asked: Asked, request: Request<'_>) -> Result<(), Stop> {
        match request {
            Request::Create(name, settings) => self.create(asked, name, &settings)?,
            Request::Delete(name) => self.delete(asked, name)?,
            Request::Metadata(names) => self.metadata(asked, &names)?,
            Request::CreateSuperStream {
                name,
                partitions,
                keys,
                settings,
            } => {
                self.create_super_stream(asked, name, (&partitions, &keys), &settings)?;
            }
            Request::DeleteSuperStream(name) => self.delete_super_stream(asked, name),
            Request::Route { key, super_stream } => {
                self.partitions(asked, super_stream, Some(key))?
            }
            Request::Partitions(super_stream) => self.partitions(asked, super_stream, None)?,
            Request::DeclarePublisher { id, name, stream } => {
                self.declare_publisher(asked, id, name, stream)?
            }
            Request::DeletePublisher(id) => self.delete_publisher(asked, id)?,
            Request::Subscribe {
                id,
                stream,
                start,
                credit,
                properties,
            } => {
                self.subscribe(asked, id, stream, (start, credit), &properties)?;
            }
            Request::Unsubscribe(id) => self.unsubscribe(asked, id)?,
            Request::QuerySequence { name, stream } | Request::QueryOffset { name, stream } => {
                self.query_name(asked, name, stream)?;
            }
            Request::Stats(stream) => self.resolve(asked, stream, None)?,
            Request::ResolveOffset(stream, start) => self.resolve(asked, stream, Some(start))?,
            other => self.open(Frame::Request(asked, other)),
        }
        Ok(())
    }

    fn on_answer(&mut self, result: Result<(), Refusal>) {
        match self.awaits.take() {
            Some(Awaits::Change(asked, code)) => self.on_changed(asked, result.map(|()| code)),
            Some(Awaits::Publisher(asked, id)) => self.on_publisher_declared(asked, id, result),
            Some(Awaits::Consumer(asked, id)) => self.on_consumer_started(asked, id, result),
            Some(Awaits::Probe) => self.on_probe_started(result),
            Some(Awaits::Login(_)) | None => {}
        }
    }

    /// Sends what was collected from the last frames. Nothing else may overtake that.
    fn flush(&mut self) {
        self.send_bundle();
        self.send_offsets();
    }

    /// The stream with this name, if the user has this access to it.
    fn stream(&mut self, access: Access, name: &str) -> Result<Arc<Queue>, Stop> {
        self.session.check(Need::Queue(access, name))?;
        let catalog = self.session.catalog();
        let stream = catalog
            .queue(self.session.vhost(), name)
            .filter(|queue| queue.kind == Kind::Stream);
        Ok(Arc::clone(stream.ok_or(Code::NoStream)?))
    }

    /// Ends all publishers and subscriptions of a stream, and tells the client if there were any.
    /// It then starts them again.
    fn leave_stream(&mut self, group: u64) {
        self.flush();
        self.confirm();
        let of_publishers = self.end_publishers(group);
        let of_subscriptions = self.end_subscriptions(group);
        if let Some(stream) = of_publishers.or(of_subscriptions) {
            self.send(key::METADATA_UPDATE)
                .u16(Code::NotAvailable as u16)
                .str(&stream.name);
        }
    }

    /// Leaves the streams that the user may no longer use as the client does.
    fn review(&mut self) {
        let written = self
            .publishers
            .streams()
            .map(|stream| (Access::Write, Arc::clone(stream)));
        let read = self
            .subscriptions
            .values()
            .map(|subscription| (Access::Read, Arc::clone(&subscription.stream)));
        for (access, stream) in Vec::from_iter(written.chain(read)) {
            if self
                .session
                .review(Need::Queue(access, &stream.name))
                .is_err()
            {
                self.leave_stream(stream.group);
            }
        }
    }

    fn send(&mut self, key: u16) -> Writer<'_> {
        Writer::new(self.session.output_mut().buffer(), key, 1)
    }

    /// Begins a response. The caller adds the fields after the code.
    fn respond(&mut self, asked: Asked, code: Code) -> Writer<'_> {
        let mut response = self.send(asked.key | key::RESPONSE);
        response.u32(asked.correlation).u16(code as u16);
        response
    }

    /// Sends a response whose further fields are zero or empty.
    fn respond_with(&mut self, asked: Asked, code: Code) {
        let mut response = self.respond(asked, code);
        match asked.key {
            key::QUERY_SEQUENCE | key::QUERY_OFFSET => response.u64(0),
            key::RESOLVE_OFFSET => response.u16(query::OFFSET_TYPE).u64(0),
            key::ROUTE | key::PARTITIONS | key::STATS => response.u32(0),
            _ => &mut response,
        };
    }

    /// Closes the connection because of the client's fault, and tells it why.
    fn fail(&mut self, code: Code, reason: &str) {
        self.flush();
        tracing::warn!(peer = %self.session.endpoints().peer, ?reason, "a stream connection has failed");
        self.send(key::CLOSE).u32(1).u16(code as u16).str(reason);
        self.session.end(End::Fault);
    }

    /// Closes the socket without a word, as RabbitMQ does. Clients take a Close frame as final, and
    /// would not connect again.
    fn hang_up(&mut self, refusal: &Refusal) {
        let peer = self.session.endpoints().peer;
        let reason = &refusal.text;
        match refusal.reason {
            Reason::Forced | Reason::Shutdown => {
                tracing::info!(%peer, ?reason, "a stream connection is closed")
            }
            _ => tracing::warn!(%peer, ?reason, "a stream connection has failed"),
        }
        self.confirm();
        self.session.end(End::AfterOutput);
    }
}

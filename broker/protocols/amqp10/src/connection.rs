//! One AMQP 1.0 connection: protocol headers, SASL, open and close, and the table of channels.
//!
//! A *channel* here is an AMQP 1.0 session. The *session* is the broker's protocol-independent
//! state for the whole client. A channel that waits for an answer from the session *holds* its
//! later frames: it buffers them, and handles them in order afterwards.

use std::collections::{BTreeMap, BTreeSet};

use bytes::{Buf as _, Bytes, BytesMut};
use warren_directory::statistics::ClientGauges;
use warren_machines::auth::{BackendKind, Identity, Mechanism};
use warren_model::amqp10::{Value, Writer, convert};
use warren_session::session::describe::Details;
use warren_session::session::{
    Buffered, End, Event, FrameReader, HandshakeError, Measured, Name, Performed, Phase, Protocol,
    Session, read_frames,
};

use crate::OFFER;
use crate::channel::{AccessCheck, Channel, Client};
use crate::codec::fault::{
    DECODE_ERROR, FRAME_SIZE_TOO_SMALL, FRAMING_ERROR, ILLEGAL_STATE, NOT_ALLOWED,
    RESOURCE_LIMIT_EXCEEDED, UNAUTHORIZED_ACCESS,
};
use crate::codec::performative::{Begin, Close, Open, SaslMechanisms, SaslOutcome};
use crate::codec::{Fault, Frame, Performative, frame};

/// The maximum size of a frame before open, as in RabbitMQ.
const FRAME_MAX_UNOPENED: u32 = 8_192;
/// The shortest idle timeout that a client may ask for, as in RabbitMQ.
const IDLE_TIMEOUT_MS_MIN: u32 = 1_000;
/// The maximum size of a SASL frame on a node with an external login backend, where a password may
/// be a long token. AMQP 0-9-1 has the same limit.
const FRAME_MAX_TOKEN: u32 = 64 << 10;
/// How often a channel that waits for the client to read its output checks whether it may handle
/// the next request.
const READER_POLL_MS: u64 = 10;
/// The code of a sasl-outcome after a successful login.
const SASL_OK: u8 = 0;
/// The code of a sasl-outcome after a failed login.
const SASL_AUTH_FAILED: u8 = 1;

/// What the connection waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// The client's first protocol header.
    SaslHeader,
    /// The client's sasl-init, and the result of its login.
    Login,
    /// The client's second protocol header.
    AmqpHeader,
    /// The client's open, and the session's answer to it.
    Open,
    /// Any frames: the broker has sent its open.
    Frames,
    /// The client has sent close. The frames that channels have buffered are handled first, and
    /// then the close is answered.
    Draining,
}

/// Where a frame that is about to be handled comes from.
#[derive(Clone, Copy, PartialEq, Eq)]
enum FrameOrigin {
    /// The frame is new to its channel, so it must not overtake the frames that the channel has
    /// buffered.
    Input,
    /// The frame is the oldest one that its channel had buffered.
    Held,
}

/// The protocol state of one client connection.
pub struct Connection {
    client: Client,
    stage: Stage,
    container_id: String,
    channel_max: u16,
    channels: BTreeMap<u16, Box<Channel>>,
    /// The numbers of channels that have ended. The client may have sent frames for them before it
    /// learned of the end, and those frames are ignored.
    ended: BTreeSet<u16>,
    /// The client has renewed its token, and the login backend has yet to decide on the permissions
    /// of some links.
    has_unchecked_links: bool,
}

impl Protocol for Connection {
    fn name(&self) -> &'static Name {
        OFFER.name
    }

    fn session(&self) -> &Session {
        &self.client.session
    }

    fn session_mut(&mut self) -> &mut Session {
        &mut self.client.session
    }

    fn on_input(&mut self, input: &mut BytesMut) {
        read_frames(self, input);
    }

    fn on_event(&mut self, event: Event) {
        if let Some(id) = event.channel() {
            // The event may be for an earlier channel that had the same number.
            if let Some(channel) = self.channels.get_mut(&id.number)
                && channel.id == id
            {
                let result = channel.on_event(&mut self.client, event);
                if let Err(fault) = result {
                    self.end_channel(id.number, Some(&fault));
                }
            }
            return;
        }
        match event {
            Event::QueueGone(group) => {
                for channel in self.channels.values_mut() {
                    channel.on_queue_gone(&mut self.client, group);
                }
            }
            Event::LoggedIn { .. } => {
                self.client.send(0, &SaslOutcome { code: SASL_OK });
                self.stage = Stage::AmqpHeader;
            }
            Event::LoginRefused(_) => {
                let code = SASL_AUTH_FAILED;
                self.client.send(0, &SaslOutcome { code });
            }
            Event::Opened(Ok(())) => self.send_open(),
            Event::Opened(Err(refusal)) | Event::Close(refusal) => self.close(&refusal.into()),
            Event::Renewed(Ok(())) => self.check_access(),
            Event::Renewed(Err(error)) => {
                self.close(&Fault::new(UNAUTHORIZED_ACCESS, error.to_string()));
            }
            Event::Decided => {
                if self.has_unchecked_links {
                    self.check_access();
                }
                self.try_on_each_channel(Channel::on_decided);
            }
            Event::HeartbeatDue => self.client.session.output_mut().put_slice(frame::HEARTBEAT),
            Event::Silent => {
                let text = "no frame received from client within idle timeout threshold";
                self.close(&Fault::new(RESOURCE_LIMIT_EXCEEDED, text));
                self.client.session.end(End::AfterOutput);
            }
            Event::Ended => self.drop_channels(),
            Event::CloseAnswerDue => self.client.send(0, &Close::default()),
            _ => {}
        }
    }

    fn finish_work(&mut self) {
        while self.client.session.may_work() {
            let Some((number, body)) = self.take_resumable_frame() else {
                break;
            };
            self.handle_body(number, &body, FrameOrigin::Held);
        }

        for channel in self.channels.values_mut() {
            channel.end_turn(&mut self.client);
        }
        self.answer_close();
    }

    fn has_work(&self) -> bool {
        self.is_close_due() || self.channels.values().any(|channel| channel.can_resume())
    }

    fn poll_ms(&self) -> Option<u64> {
        self.channels
            .values()
            .any(|channel| channel.awaits_reader())
            .then_some(READER_POLL_MS)
    }

    fn buffered(&self) -> Buffered {
        let undecided: usize = self
            .channels
            .values()
            .map(|channel| channel.undecided_bytes())
            .sum();
        Buffered {
            held: self.client.buffered.held + undecided,
            ..self.client.buffered
        }
    }

    fn details(&self) -> Details {
        let channels = self.channels.values();
        Details {
            frame_max: self.client.frame_max,
            channel_max: self.channel_max,
            container_id: self.container_id.clone(),
            channels: channels
                .map(|channel| channel.describe(&self.client))
                .collect(),
            ..Details::default()
        }
    }

    fn gauges(&self, channel: u16) -> ClientGauges {
        self.channels
            .get(&channel)
            .map(|channel| channel.gauges())
            .unwrap_or_default()
    }
}

impl FrameReader for Connection {
    type Frame = Frame;

    fn needs_metadata(input: &[u8]) -> bool {
        frame::is_request(input)
    }

    #[inline]
    fn measure(&mut self, input: &mut BytesMut) -> Measured<Frame> {
        let limits = self.client.session.limits();
        let frame_max = match self.stage {
            Stage::SaslHeader | Stage::AmqpHeader => {
                let Some(&header) = input.first_chunk() else {
                    return Measured::INCOMPLETE;
                };
                input.advance(header.len());
                self.on_header(&header);
                return Measured::NoFrame;
            }
            Stage::Login if limits.logins.chain != [BackendKind::Internal.into()] => {
                FRAME_MAX_TOKEN
            }
            Stage::Login | Stage::Open => FRAME_MAX_UNOPENED,
            Stage::Frames => limits.frame_max,
            Stage::Draining => {
                input.clear();
                return Measured::NoFrame;
            }
        };

        match frame::decode(input, frame_max) {
            Ok(Some(frame)) => Measured::complete(frame),
            Ok(None) => Measured::INCOMPLETE,
            Err(fault) => {
                self.close(&fault);
                // The start of the next frame cannot be found, so the client's close cannot be
                // awaited.
                self.client.session.end(End::Refuse);
                Measured::NoFrame
            }
        }
    }

    #[inline]
    fn perform(&mut self, frame: Frame, _: &mut BytesMut) -> Performed {
        self.on_frame(&frame);
        Performed::Done
    }
}

impl Connection {
    /// Creates the state for a connection that was just accepted.
    pub fn new(session: Session) -> Self {
        Self {
            channel_max: session.limits().sessions_max - 1,
            client: Client::new(session),
            stage: Stage::SaslHeader,
            container_id: String::new(),
            channels: BTreeMap::new(),
            ended: BTreeSet::new(),
            has_unchecked_links: false,
        }
    }

    /// Finds the first channel that has buffered frames and no longer waits, and takes its oldest
    /// frame. Returns the channel's number and the frame's body.
    fn take_resumable_frame(&mut self) -> Option<(u16, Bytes)> {
        let mut channels = self.channels.iter_mut();
        let (&number, channel) = channels.find(|(_, channel)| channel.can_resume())?;
        let body = channel.take_held(&mut self.client)?;
        Some((number, body))
    }

    /// Answers a protocol header with the one that this stage expects. A client that has sent
    /// another one is disconnected.
    fn on_header(&mut self, header: &[u8; 8]) {
        let (expected, next) = match self.stage {
            Stage::SaslHeader => (frame::SASL_HEADER, Stage::Login),
            _ => (frame::AMQP_HEADER, Stage::Open),
        };
        let session = &mut self.client.session;
        session.output_mut().put_slice(expected);
        if header != expected {
            return session.end(End::AfterOutput);
        }
        self.stage = next;
        if next == Stage::Login {
            let offered = session.greeting().mechanisms;
            let names =
                Writer::collect(|out| out.symbols(offered.into_iter().map(Mechanism::name)));
            let mechanisms = Value::from_trusted(&names);
            self.client.send(0, &SaslMechanisms { mechanisms });
        }
    }

    fn on_frame(&mut self, frame: &Frame) {
        let is_heartbeat = frame.body.is_empty();
        if is_heartbeat {
            return;
        }

        let expected_kind = if self.stage == Stage::Login {
            frame::SASL
        } else {
            frame::AMQP
        };
        if frame.kind == expected_kind {
            self.handle_body(frame.channel, &frame.body, FrameOrigin::Input);
        } else {
            let text = format!("unexpected frame type {}", frame.kind);
            self.close(&Fault::new(FRAMING_ERROR, text));
        }
    }

    /// Handles the body of a frame on the channel `number`. A fault closes the connection.
    fn handle_body(&mut self, number: u16, body: &Bytes, origin: FrameOrigin) {
        if let Err(fault) = self.try_handle_body(number, body, origin) {
            self.close(&fault);
        }
    }

    /// Decodes a frame's body and handles its performative, if the connection's phase allows that
    /// performative. A channel that is waiting buffers the frame instead.
    fn try_handle_body(
        &mut self,
        number: u16,
        body: &Bytes,
        origin: FrameOrigin,
    ) -> Result<(), Fault> {
        let mut payload = &body[..];
        let performative = Performative::decode(&mut payload)?;
        let session = &mut self.client.session;
        match (session.phase(), &performative) {
            (Phase::Starting, Performative::SaslInit(init)) => {
                let response = Bytes::copy_from_slice(init.initial_response.unwrap_or_default());
                let identity = Identity::from_sasl(init.mechanism.0, &response);
                session.log_in(identity.map_err(HandshakeError::unreadable));
            }
            (Phase::Tuning, Performative::Open(open)) => self.on_open(open)?,
            (Phase::Closing, Performative::Close(_)) => session.end(End::AfterOutput),
            (Phase::Closing, _) => {}
            (_, Performative::Unknown) => {
                return Err(Fault::new(DECODE_ERROR, "unknown performative"));
            }
            (Phase::Running, Performative::Close(_)) => {
                self.stage = Stage::Draining;
                self.answer_close();
            }
            (Phase::Running, Performative::Open(_)) => {
                return Err(Fault::new(ILLEGAL_STATE, "a second open"));
            }
            (Phase::Running, _) => {
                let Some(channel) = self.channels.get_mut(&number) else {
                    return self.on_frame_without_channel(number, &performative);
                };
                if origin == FrameOrigin::Input && channel.must_hold() {
                    channel.hold(&mut self.client, body);
                } else if matches!(performative, Performative::End(_)) {
                    self.end_channel(number, None);
                } else {
                    let result = channel.on_frame(&mut self.client, &performative, body, payload);
                    if let Err(fault) = result {
                        self.end_channel(number, Some(&fault));
                    }
                }
            }
            _ => return Err(Fault::new(ILLEGAL_STATE, "unexpected frame before open")),
        }
        Ok(())
    }

    /// Handles a frame for a channel number that is not in use. It must be a begin, unless an
    /// earlier channel with this number has ended.
    fn on_frame_without_channel(
        &mut self,
        number: u16,
        performative: &Performative<'_>,
    ) -> Result<(), Fault> {
        if let Performative::Begin(begin) = performative {
            return self.begin_channel(number, begin);
        }
        if self.ended.contains(&number) {
            return Ok(());
        }
        let text = format!("no session on channel {number}");
        Err(Fault::new(ILLEGAL_STATE, text))
    }

    /// Checks and adopts the limits in the client's open, and asks the session to open the vhost.
    fn on_open(&mut self, open: &Open<'_>) -> Result<(), Fault> {
        let frame_max = open.max_frame_size.unwrap_or(u32::MAX);
        let idle_ms = open.idle_time_out.unwrap_or(0);
        if frame_max < frame::SIZE_MIN {
            let text = format!(
                "max-frame-size ({frame_max} bytes) < minimum ({} bytes)",
                frame::SIZE_MIN
            );
            return Err(Fault::new(FRAME_SIZE_TOO_SMALL, text));
        }
        if (1..IDLE_TIMEOUT_MS_MIN).contains(&idle_ms) {
            let text = format!("idle-time-out ({idle_ms} ms) < minimum ({IDLE_TIMEOUT_MS_MIN} ms)");
            return Err(Fault::new(NOT_ALLOWED, text));
        }

        self.client.frame_max = self.client.frame_max.min(frame_max);
        self.channel_max = open.channel_max.unwrap_or(u16::MAX).min(self.channel_max);
        self.container_id = open.container_id.unwrap_or_default().to_owned();
        let session = &mut self.client.session;
        session.introduce(&convert::to_table(open.properties))?;
        let heartbeat_ms = u64::from(session.limits().heartbeat_s) * 1_000;
        session.tune(heartbeat_ms, idle_ms.into());

        let requested = open.hostname.and_then(|name| name.strip_prefix("vhost:"));
        let vhost = requested
            .unwrap_or(&session.limits().default_vhost)
            .to_owned();
        session.open(&vhost);
        Ok(())
    }

    fn send_open(&mut self) {
        self.stage = Stage::Frames;
        let session = &mut self.client.session;
        let greeting = session.greeting();
        let limits = session.limits();
        let capabilities =
            Writer::collect(|out| out.symbols(["LINK_PAIR_V1_0", "ANONYMOUS-RELAY"]));
        let properties = Writer::collect(|out| {
            out.map(|map| {
                map.symbol_key("node").put(&*limits.node_name);
                for (key, text) in &greeting.properties {
                    map.symbol_key(key).put(&**text);
                }
            });
        });
        let open = Open {
            container_id: Some(&greeting.cluster_name),
            max_frame_size: Some(limits.frame_max),
            channel_max: Some(self.channel_max),
            // Half of the real timeout, as section 2.4.5 recommends.
            idle_time_out: Some(u32::from(limits.heartbeat_s) * 500),
            offered_capabilities: Value::from_trusted(&capabilities),
            properties: Value::from_trusted(&properties),
            ..Open::default()
        };
        self.client.send(0, &open);
    }

    fn begin_channel(&mut self, number: u16, begin: &Begin) -> Result<(), Fault> {
        if number > self.channel_max {
            let text = format!(
                "channel number ({number}) exceeds maximum channel number ({})",
                self.channel_max
            );
            return Err(Fault::new(FRAMING_ERROR, text));
        }
        let channel = Channel::begin(&mut self.client, number, begin)?;
        let replaced = self.channels.insert(number, Box::new(channel));
        assert!(
            replaced.is_none(),
            "a channel only begins on an unused number"
        );
        Ok(())
    }

    /// Ends a channel, because of a fault or because the client has ended it.
    fn end_channel(&mut self, number: u16, fault: Option<&Fault>) {
        let Some(mut channel) = self.channels.remove(&number) else {
            return;
        };
        self.ended.insert(number);
        channel.end(&mut self.client, fault);

        // The buffered frames may include a begin that reuses this channel number. The new channel
        // then takes over the remaining frames.
        while let Some(body) = channel.take_held(&mut self.client) {
            self.handle_body(number, &body, FrameOrigin::Input);
            if let Some(next) = self.channels.get_mut(&number) {
                next.take_over_held(&mut channel);
            }
        }
        channel.forget(&mut self.client);
    }

    /// Checks the permissions of all links again after the client has renewed its token. Ends each
    /// channel with a link that the user may no longer use.
    fn check_access(&mut self) {
        let mut has_undecided_links = false;
        self.try_on_each_channel(|channel, client| {
            if channel.check_access(&mut client.session)? == AccessCheck::Undecided {
                has_undecided_links = true;
            }
            Ok(())
        });
        self.has_unchecked_links = has_undecided_links;
    }

    /// Calls `act` on every channel, and then ends those for which it has failed.
    fn try_on_each_channel(
        &mut self,
        mut act: impl FnMut(&mut Channel, &mut Client) -> Result<(), Fault>,
    ) {
        let mut failures = Vec::new();
        for (&number, channel) in &mut self.channels {
            if let Err(fault) = act(channel, &mut self.client) {
                failures.push((number, fault));
            }
        }

        for (number, fault) in failures {
            self.end_channel(number, Some(&fault));
        }
    }

    /// Whether the client's close can be answered now: no channel has an earlier frame buffered.
    fn is_close_due(&self) -> bool {
        self.stage == Stage::Draining
            && self.client.buffered.held == 0
            && self.client.session.phase() == Phase::Running
    }

    /// Ends the session if the client has sent close and all earlier frames are handled. The
    /// broker's close is sent later, upon `Event::CloseAnswerDue`.
    fn answer_close(&mut self) {
        if self.is_close_due() && self.client.session.may_work() {
            self.client.session.end(End::ByClient(""));
        }
    }

    /// Closes the connection because of a fault.
    fn close(&mut self, fault: &Fault) {
        if self.stage == Stage::AmqpHeader {
            return self.client.session.end(End::AfterOutput);
        }
        if self.client.session.phase().is_told_of_faults() {
            let peer = self.client.session.endpoints().peer;
            tracing::warn!(%peer, %fault, "connection closed");
            if self.stage == Stage::Open {
                // A close may only follow an open. Clients take the broker's open for success, and
                // would reconnect forever. So the socket is closed without either frame.
                return self.client.session.end(End::Refuse);
            }
            let error = Some(fault.error());
            self.client.send(0, &Close { error });
        }
        self.client.session.end(End::Fault);
        self.drop_channels();
    }

    /// Forgets all channels, when the connection ends. The queues release the channels' messages
    /// and consumers when they are told that the session has ended.
    fn drop_channels(&mut self) {
        for channel in std::mem::take(&mut self.channels).into_values() {
            channel.forget(&mut self.client);
        }
    }
}

#[cfg(test)]
mod tests;

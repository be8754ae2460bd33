//! One AMQP 1.0 connection: protocol headers, SASL, open and close, and the table of channels.
//!
//! A *channel* here is an AMQP 1.0 session. The *session* is the broker's protocol-independent
//! state for the whole client. A channel that waits for an answer from the session buffers its
//! later frames, and handles them in order afterwards.

use std::collections::{BTreeMap, BTreeSet};

use bytes::{Buf as _, Bytes, BytesMut};
use warren_directory::statistics::ClientGauges;
use warren_machines::auth::{BackendKind, ClaimedIdentity, SaslMechanism};
use warren_model::amqp10::{Value, Writer, convert};
use warren_session::session::describe::ProtocolDetails;
use warren_session::session::{
    CloseMode, Event, FrameOutcome, FrameReader, HandshakeError, ParseOutcome, Phase, Protocol,
    ProtocolMemory, ProtocolName, Session, read_frames,
};

use crate::LISTENER_OFFER;
use crate::channel::{AccessCheck, Channel, ConnectionContext};
use crate::codec::error::{
    DECODE_ERROR, FRAME_SIZE_TOO_SMALL, FRAMING_ERROR, ILLEGAL_STATE, NOT_ALLOWED,
    RESOURCE_LIMIT_EXCEEDED, UNAUTHORIZED_ACCESS,
};
use crate::codec::performative::{Begin, Close, Open, SaslMechanisms, SaslOutcome};
use crate::codec::{AmqpError, Frame, Performative, frame};

/// The maximum size of a frame before open, as in RabbitMQ.
const FRAME_MAX_BEFORE_OPEN: u32 = 8_192;
/// The shortest idle timeout that a client may ask for, as in RabbitMQ.
const IDLE_TIMEOUT_MS_MIN: u32 = 1_000;
/// The maximum size of a SASL frame on a node with an external login backend, where a password may
/// be a long token. AMQP 0-9-1 has the same limit.
const FRAME_MAX_TOKEN_LOGIN: u32 = 64 << 10;
/// How often a channel that waits for the client to read its output checks whether it may handle
/// the next request.
const OUTPUT_ROOM_POLL_INTERVAL_MS: u64 = 10;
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
    Established,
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
    Buffered,
}

/// The protocol state of one client connection.
pub struct Connection {
    client: ConnectionContext,
    stage: Stage,
    container_id: String,
    channel_max: u16,
    channels: BTreeMap<u16, Box<Channel>>,
    /// The numbers of channels that have ended. The client may have sent frames for them before it
    /// learned of the end, and those frames are ignored.
    ended_channels: BTreeSet<u16>,
    /// The client has renewed its token, and the login backend has yet to decide on the permissions
    /// of some links.
    has_unchecked_links: bool,
}

impl Protocol for Connection {
    fn name(&self) -> &'static ProtocolName {
        LISTENER_OFFER.name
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
            Event::QueueDeleted(group) => {
                for channel in self.channels.values_mut() {
                    channel.on_queue_deleted(&mut self.client, group);
                }
            }
            Event::LoggedIn { .. } => {
                self.client
                    .send_performative(0, &SaslOutcome { code: SASL_OK });
                self.stage = Stage::AmqpHeader;
            }
            Event::LoginRefused(_) => {
                let code = SASL_AUTH_FAILED;
                self.client.send_performative(0, &SaslOutcome { code });
            }
            Event::VhostOpened(Ok(())) => self.send_open(),
            Event::VhostOpened(Err(refusal)) | Event::CloseWithError(refusal) => {
                self.close_with_error(&refusal.into())
            }
            Event::TokenRenewed(Ok(())) => self.recheck_link_permissions(),
            Event::TokenRenewed(Err(error)) => {
                self.close_with_error(&AmqpError::new(UNAUTHORIZED_ACCESS, error.to_string()));
            }
            Event::RetryChecks => {
                if self.has_unchecked_links {
                    self.recheck_link_permissions();
                }
                self.try_on_each_channel(Channel::retry_suspended_step);
            }
            Event::HeartbeatDue => self
                .client
                .session
                .output_mut()
                .put_slice(frame::HEARTBEAT_FRAME),
            Event::HeartbeatTimeout => {
                let text = "no frame received from client within idle timeout threshold";
                self.close_with_error(&AmqpError::new(RESOURCE_LIMIT_EXCEEDED, text));
                self.client.session.begin_close(CloseMode::AfterOutput);
            }
            Event::Ended => self.drop_channels(),
            Event::CloseAnswerDue => self.client.send_performative(0, &Close::default()),
            _ => {}
        }
    }

    fn run_deferred_work(&mut self) {
        while self.client.session.may_execute_frames() {
            let Some((number, body)) = self.take_resumable_frame() else {
                break;
            };
            self.handle_frame_body(number, &body, FrameOrigin::Buffered);
        }

        for channel in self.channels.values_mut() {
            channel.end_turn(&mut self.client);
        }
        self.finish_close_if_due();
    }

    fn has_deferred_work(&self) -> bool {
        self.is_close_due() || self.channels.values().any(|channel| channel.can_resume())
    }

    fn poll_interval_ms(&self) -> Option<u64> {
        self.channels
            .values()
            .any(|channel| channel.awaits_output_room())
            .then_some(OUTPUT_ROOM_POLL_INTERVAL_MS)
    }

    fn memory_usage(&self) -> ProtocolMemory {
        let undecided: usize = self
            .channels
            .values()
            .map(|channel| channel.suspended_step_bytes())
            .sum();
        ProtocolMemory {
            buffered_frame_bytes: self.client.memory_usage.buffered_frame_bytes + undecided,
            ..self.client.memory_usage
        }
    }

    fn listing_details(&self) -> ProtocolDetails {
        let channels = self.channels.values();
        ProtocolDetails {
            frame_max: self.client.frame_max,
            channel_max: self.channel_max,
            container_id: self.container_id.clone(),
            channels: channels
                .map(|channel| channel.describe(&self.client))
                .collect(),
            ..ProtocolDetails::default()
        }
    }

    fn channel_gauges(&self, channel: u16) -> ClientGauges {
        self.channels
            .get(&channel)
            .map(|channel| channel.gauges())
            .unwrap_or_default()
    }
}

impl FrameReader for Connection {
    type Frame = Frame;

    fn needs_metadata(input: &[u8]) -> bool {
        frame::needs_metadata(input)
    }

    #[inline]
    fn parse_frame(&mut self, input: &mut BytesMut) -> ParseOutcome<Frame> {
        let limits = self.client.session.limits();
        let frame_max = match self.stage {
            Stage::SaslHeader | Stage::AmqpHeader => {
                let Some(&header) = input.first_chunk() else {
                    return ParseOutcome::INCOMPLETE;
                };
                input.advance(header.len());
                self.on_protocol_header(&header);
                return ParseOutcome::NoFrame;
            }
            Stage::Login if limits.login_backends.chain != [BackendKind::Internal.into()] => {
                FRAME_MAX_TOKEN_LOGIN
            }
            Stage::Login | Stage::Open => FRAME_MAX_BEFORE_OPEN,
            Stage::Established => limits.frame_max,
            Stage::Draining => {
                input.clear();
                return ParseOutcome::NoFrame;
            }
        };

        match frame::decode(input, frame_max) {
            Ok(Some(frame)) => ParseOutcome::complete(frame),
            Ok(None) => ParseOutcome::INCOMPLETE,
            Err(fault) => {
                self.close_with_error(&fault);
                // The start of the next frame cannot be found, so the client's close cannot be
                // awaited.
                self.client.session.begin_close(CloseMode::Refuse);
                ParseOutcome::NoFrame
            }
        }
    }

    #[inline]
    fn execute_frame(&mut self, frame: Frame, _: &mut BytesMut) -> FrameOutcome {
        self.on_frame(&frame);
        FrameOutcome::Done
    }
}

impl Connection {
    /// Creates the state for a connection that was just accepted.
    pub fn new(session: Session) -> Self {
        Self {
            channel_max: session.limits().amqp10_sessions_max - 1,
            client: ConnectionContext::new(session),
            stage: Stage::SaslHeader,
            container_id: String::new(),
            channels: BTreeMap::new(),
            ended_channels: BTreeSet::new(),
            has_unchecked_links: false,
        }
    }

    /// Finds the first channel that has buffered frames and no longer waits, and takes its oldest
    /// frame. Returns the channel's number and the frame's body.
    fn take_resumable_frame(&mut self) -> Option<(u16, Bytes)> {
        let mut channels = self.channels.iter_mut();
        let (&number, channel) = channels.find(|(_, channel)| channel.can_resume())?;
        let body = channel.pop_buffered_frame(&mut self.client)?;
        Some((number, body))
    }

    /// Answers a protocol header with the one that this stage expects. A client that has sent
    /// another one is disconnected.
    fn on_protocol_header(&mut self, header: &[u8; 8]) {
        let (expected, next) = match self.stage {
            Stage::SaslHeader => (frame::SASL_HEADER, Stage::Login),
            _ => (frame::AMQP_HEADER, Stage::Open),
        };
        let session = &mut self.client.session;
        session.output_mut().put_slice(expected);
        if header != expected {
            let reason = format!("unexpected protocol header {}", header.escape_ascii());
            session.log_error("a handshake was refused", reason);
            return session.begin_close(CloseMode::AfterOutput);
        }
        self.stage = next;
        if next == Stage::Login {
            let offered = session.greeting().mechanisms;
            let names = Writer::write_to_new_buffer(|out| {
                out.put_symbol_array(offered.into_iter().map(SaslMechanism::name))
            });
            let mechanisms = Value::from_trusted(&names);
            self.client
                .send_performative(0, &SaslMechanisms { mechanisms });
        }
    }

    fn on_frame(&mut self, frame: &Frame) {
        let is_heartbeat = frame.body.is_empty();
        if is_heartbeat {
            return;
        }

        let expected_kind = if self.stage == Stage::Login {
            frame::SASL_FRAME_TYPE
        } else {
            frame::AMQP_FRAME_TYPE
        };
        if frame.kind == expected_kind {
            self.handle_frame_body(frame.channel, &frame.body, FrameOrigin::Input);
        } else {
            let text = format!("unexpected frame type {}", frame.kind);
            self.close_with_error(&AmqpError::new(FRAMING_ERROR, text));
        }
    }

    /// Handles the body of a frame on the channel `number`. An error closes the connection.
    fn handle_frame_body(&mut self, number: u16, body: &Bytes, origin: FrameOrigin) {
        if let Err(fault) = self.try_handle_frame_body(number, body, origin) {
            self.close_with_error(&fault);
        }
    }

    /// Decodes a frame's body and handles its performative, if the connection's phase allows that
    /// performative. A channel that is waiting buffers the frame instead.
    fn try_handle_frame_body(
        &mut self,
        number: u16,
        body: &Bytes,
        origin: FrameOrigin,
    ) -> Result<(), AmqpError> {
        let mut payload = &body[..];
        let performative = Performative::decode(&mut payload)?;
        let session = &mut self.client.session;
        match (session.phase(), &performative) {
            (Phase::Starting, Performative::SaslInit(init)) => {
                let response = Bytes::copy_from_slice(init.initial_response.unwrap_or_default());
                let identity = ClaimedIdentity::from_sasl(init.mechanism.0, &response);
                session.log_in(identity.map_err(HandshakeError::unreadable));
            }
            (Phase::Tuning, Performative::Open(open)) => self.on_open(open)?,
            (Phase::Closing, Performative::Close(_)) => session.begin_close(CloseMode::AfterOutput),
            (Phase::Closing, _) => {}
            (_, Performative::Unknown) => {
                return Err(AmqpError::new(DECODE_ERROR, "unknown performative"));
            }
            (Phase::Running, Performative::Close(_)) => {
                self.stage = Stage::Draining;
                self.finish_close_if_due();
            }
            (Phase::Running, Performative::Open(_)) => {
                return Err(AmqpError::new(ILLEGAL_STATE, "a second open"));
            }
            (Phase::Running, _) => {
                let Some(channel) = self.channels.get_mut(&number) else {
                    return self.on_frame_without_channel(number, &performative);
                };
                if origin == FrameOrigin::Input && channel.must_buffer_frames() {
                    channel.buffer_frame(&mut self.client, body);
                } else if matches!(performative, Performative::End(_)) {
                    self.end_channel(number, None);
                } else {
                    let result = channel.on_frame(&mut self.client, &performative, body, payload);
                    if let Err(fault) = result {
                        self.end_channel(number, Some(&fault));
                    }
                }
            }
            _ => {
                return Err(AmqpError::new(
                    ILLEGAL_STATE,
                    "unexpected frame before open",
                ));
            }
        }
        Ok(())
    }

    /// Handles a frame for a channel number that is not in use. It must be a begin, unless an
    /// earlier channel with this number has ended.
    fn on_frame_without_channel(
        &mut self,
        number: u16,
        performative: &Performative<'_>,
    ) -> Result<(), AmqpError> {
        if let Performative::Begin(begin) = performative {
            return self.begin_channel(number, begin);
        }
        if self.ended_channels.contains(&number) {
            return Ok(());
        }
        let text = format!("no session on channel {number}");
        Err(AmqpError::new(ILLEGAL_STATE, text))
    }

    /// Checks and adopts the limits in the client's open, and asks the session to open the vhost.
    fn on_open(&mut self, open: &Open<'_>) -> Result<(), AmqpError> {
        let frame_max = open.max_frame_size.unwrap_or(u32::MAX);
        let idle_ms = open.idle_time_out.unwrap_or(0);
        if frame_max < frame::MIN_MAX_FRAME_SIZE {
            let text = format!(
                "max-frame-size ({frame_max} bytes) < minimum ({} bytes)",
                frame::MIN_MAX_FRAME_SIZE
            );
            return Err(AmqpError::new(FRAME_SIZE_TOO_SMALL, text));
        }
        if (1..IDLE_TIMEOUT_MS_MIN).contains(&idle_ms) {
            let text = format!("idle-time-out ({idle_ms} ms) < minimum ({IDLE_TIMEOUT_MS_MIN} ms)");
            return Err(AmqpError::new(NOT_ALLOWED, text));
        }

        self.client.frame_max = self.client.frame_max.min(frame_max);
        self.channel_max = open.channel_max.unwrap_or(u16::MAX).min(self.channel_max);
        self.container_id = open.container_id.unwrap_or_default().to_owned();
        let session = &mut self.client.session;
        session.set_fallback_connection_name(&self.container_id);
        session.set_client_properties(&convert::to_table(open.properties))?;
        let heartbeat_ms = u64::from(session.limits().heartbeat_s) * 1_000;
        session.set_heartbeats(heartbeat_ms, idle_ms.into());

        let requested = open.hostname.and_then(|name| name.strip_prefix("vhost:"));
        let vhost = requested
            .unwrap_or(&session.limits().default_vhost)
            .to_owned();
        session.open_vhost(&vhost);
        Ok(())
    }

    fn send_open(&mut self) {
        self.stage = Stage::Established;
        let session = &mut self.client.session;
        let greeting = session.greeting();
        let limits = session.limits();
        let capabilities = Writer::write_to_new_buffer(|out| {
            out.put_symbol_array(["LINK_PAIR_V1_0", "ANONYMOUS-RELAY"])
        });
        let properties = Writer::write_to_new_buffer(|out| {
            out.map(|map| {
                map.put_symbol_key("node").put(&*limits.node_name);
                for (key, text) in &greeting.properties {
                    map.put_symbol_key(key).put(&**text);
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
        self.client.send_performative(0, &open);
    }

    fn begin_channel(&mut self, number: u16, begin: &Begin) -> Result<(), AmqpError> {
        if number > self.channel_max {
            let text = format!(
                "channel number ({number}) exceeds maximum channel number ({})",
                self.channel_max
            );
            return Err(AmqpError::new(FRAMING_ERROR, text));
        }
        let channel = Channel::begin(&mut self.client, number, begin)?;
        let replaced = self.channels.insert(number, Box::new(channel));
        assert!(
            replaced.is_none(),
            "a channel only begins on an unused number"
        );
        Ok(())
    }

    /// Ends a channel, because of an error or because the client has ended it.
    fn end_channel(&mut self, number: u16, fault: Option<&AmqpError>) {
        let Some(mut channel) = self.channels.remove(&number) else {
            return;
        };
        self.ended_channels.insert(number);
        channel.end(&mut self.client, fault);

        // The buffered frames may include a begin that reuses this channel number. The new channel
        // then takes over the remaining frames.
        while let Some(body) = channel.pop_buffered_frame(&mut self.client) {
            self.handle_frame_body(number, &body, FrameOrigin::Input);
            if let Some(next) = self.channels.get_mut(&number) {
                next.take_over_buffered_frames(&mut channel);
            }
        }
        channel.release_memory(&mut self.client);
    }

    /// Checks the permissions of all links again after the client has renewed its token. Ends each
    /// channel with a link that the user may no longer use.
    fn recheck_link_permissions(&mut self) {
        let mut has_undecided_links = false;
        self.try_on_each_channel(|channel, client| {
            if channel.recheck_link_permissions(&mut client.session)? == AccessCheck::Pending {
                has_undecided_links = true;
            }
            Ok(())
        });
        self.has_unchecked_links = has_undecided_links;
    }

    /// Calls `act` on every channel, and then ends those for which it has failed.
    fn try_on_each_channel(
        &mut self,
        mut act: impl FnMut(&mut Channel, &mut ConnectionContext) -> Result<(), AmqpError>,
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
            && self.client.memory_usage.buffered_frame_bytes == 0
            && self.client.session.phase() == Phase::Running
    }

    /// Ends the session if the client has sent close and all earlier frames are handled. The
    /// broker's close is sent later, upon `Event::CloseAnswerDue`.
    fn finish_close_if_due(&mut self) {
        if self.is_close_due() && self.client.session.may_execute_frames() {
            self.client.session.begin_close(CloseMode::ByClient(""));
        }
    }

    /// Closes the connection because of an error.
    fn close_with_error(&mut self, fault: &AmqpError) {
        if self.stage == Stage::AmqpHeader {
            self.client.session.log_error("connection closed", fault);
            return self.client.session.begin_close(CloseMode::AfterOutput);
        }
        if self.client.session.phase().reports_errors_to_client() {
            self.client.session.log_error("connection closed", fault);
            if self.stage == Stage::Open {
                // A close may only follow an open. Clients take the broker's open for success, and
                // would reconnect forever. So the socket is closed without either frame.
                return self.client.session.begin_close(CloseMode::Refuse);
            }
            let error = Some(fault.to_error_field());
            self.client.send_performative(0, &Close { error });
        } else if self.client.session.phase() == Phase::Starting {
            self.client
                .session
                .log_error("a handshake was refused", fault);
        }
        self.client.session.begin_close(CloseMode::WithError);
        self.drop_channels();
    }

    /// Drops all channels, when the connection ends. The queues release the channels' messages and
    /// consumers when they are told that the session has ended.
    fn drop_channels(&mut self) {
        for channel in std::mem::take(&mut self.channels).into_values() {
            channel.release_memory(&mut self.client);
        }
    }
}

#[cfg(test)]
mod tests;

//! One connection: decodes frames, and keeps the table of channels.
//!
//! This file handles frames, and `channel.rs` handles the methods in them. A channel that waits for
//! an answer from the session buffers its further frames, while the other channels
//! continue. The *session* is the broker's protocol-independent state for the client. It limits the
//! work for one event, such as a socket read, so that other clients on the thread are served too.

use bytes::{Buf as _, BytesMut};
use rustc_hash::FxHashMap;
use warren_codec::amqp091::frame::{self, Frame, Kind};
use warren_codec::amqp091::method::peek_method_id;
use warren_codec::amqp091::{Exception, Method, ReplyCode, ShortStr};
use warren_directory::statistics::ClientGauges;
use warren_machines::client::ChannelId;
use warren_model::output::Sink as _;
use warren_session::session::describe::ProtocolDetails;
use warren_session::session::lifecycle::TICK_INTERVAL_MS;
use warren_session::session::{
    CloseMode, Event, FrameOutcome, FrameReader, ParseOutcome, Phase, Protocol, ProtocolMemory,
    ProtocolName, Session, read_frames,
};

use crate::LISTENER_OFFER;
use crate::channel::client::ConnectionContext;
use crate::channel::{Channel, ChannelAction};

mod control;
mod handshake;
mod requests;

/// The number of the channel that carries the connection's own methods.
const CONTROL_CHANNEL: u16 = 0;

/// A connection.close from the client that waits until the channels have handled earlier frames.
struct PendingClose {
    reply_text: ShortStr,
    /// When the connection closes even if channels still have buffered frames, on the session's
    /// clock.
    deadline_ms: u64,
}

/// The protocol state of one client connection.
pub struct Connection {
    client: ConnectionContext,
    /// The client has sent the protocol header.
    has_protocol_header: bool,
    channel_max: u16,
    channels: FxHashMap<u16, Channel>,
    /// Total size of the frames that channels buffer while they wait for an answer.
    buffered_frame_bytes: usize,
    request_limiter: requests::RequestLimiter,
    /// The channel of the last frame.
    last_frame_channel: u16,
    /// The channels that have stopped waiting. `run_deferred_work` handles their buffered frames.
    resumable_channels: Vec<u16>,
    pending_close: Option<PendingClose>,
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
            self.on_channel_event(id, event);
            return;
        }
        match event {
            Event::LoggedIn {
                channel_max,
                frame_max,
            } => self.on_logged_in(channel_max, frame_max),
            Event::LoginRefused(refusal) => self.on_login_refused(refusal),
            Event::VhostOpened(result) => self.on_vhost_opened(result),
            Event::TokenRenewed(result) => self.on_token_renewed(result.map_err(Into::into)),
            Event::RetryChecks => self.retry_suspended_publish(),
            Event::Unblocked if self.client.capabilities.connection_blocked => {
                self.client
                    .send_method(CONTROL_CHANNEL, &Method::ConnectionUnblocked {});
            }
            Event::HeartbeatTimeout => self.client.session.begin_close(CloseMode::HangUp),
            Event::HeartbeatDue => frame::put_heartbeat(self.client.session.output_mut().buffer()),
            Event::CloseWithError(refusal) => {
                self.close_with_exception(CONTROL_CHANNEL, refusal.into())
            }
            Event::Ended => self.drop_channels(),
            Event::CloseAnswerDue => self
                .client
                .send_method(CONTROL_CHANNEL, &Method::ConnectionCloseOk {}),
            _ => {}
        }
    }

    /// Handles the buffered frames of the channels that no longer wait, and then completes the
    /// client's connection.close if it is due.
    fn run_deferred_work(&mut self) {
        while self.client.session.may_execute_frames() {
            let Some(number) = self.next_channel_to_resume() else {
                break;
            };
            self.resume_channel(number);
        }
        self.finish_close_if_due();

        // Shrink the table, because the memory accounting does not count the slots of closed
        // channels.
        if self.channels.capacity() > 4 * self.channels.len() + 16 {
            self.channels.shrink_to_fit();
        }
    }

    fn has_deferred_work(&self) -> bool {
        !self.resumable_channels.is_empty() || self.can_start_waiting_request()
    }

    fn has_channels(&self) -> bool {
        true
    }

    fn poll_interval_ms(&self) -> Option<u64> {
        (self.request_limiter.has_waiting_channels() || self.pending_close.is_some())
            .then_some(TICK_INTERVAL_MS)
    }

    fn memory_usage(&self) -> ProtocolMemory {
        let undecided = match &self.client.suspended_publish {
            Some((_channel, message)) => message.size(),
            None => 0,
        };
        ProtocolMemory {
            partial_message_bytes: self.client.partial_message_bytes,
            buffered_frame_bytes: self.buffered_frame_bytes + undecided,
            link_state_bytes: 0,
        }
    }

    fn listing_details(&self) -> ProtocolDetails {
        ProtocolDetails {
            frame_max: self.client.frame_max,
            channel_max: self.channel_max,
            channels: self.channels.values().map(Channel::describe).collect(),
            ..ProtocolDetails::default()
        }
    }

    fn channel_gauges(&self, channel: u16) -> ClientGauges {
        self.channels
            .get(&channel)
            .map(|channel| channel.describe().gauges)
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
        if !self.has_protocol_header {
            let Some(&header) = input.first_chunk() else {
                return ParseOutcome::INCOMPLETE;
            };
            input.advance(header.len());
            self.on_protocol_header(header);
            return ParseOutcome::NoFrame;
        }

        match frame::decode(input, self.client.frame_max) {
            Ok(Some(frame)) => ParseOutcome::complete(frame),
            Ok(None) => ParseOutcome::INCOMPLETE,
            Err(error) => {
                self.close_with_exception(CONTROL_CHANNEL, Exception::from(error));
                // Close without waiting for connection.close-ok: the start of the next frame
                // cannot be found.
                self.client.session.begin_close(CloseMode::Refuse);
                ParseOutcome::NoFrame
            }
        }
    }

    #[inline]
    fn execute_frame(&mut self, frame: Frame, _: &mut BytesMut) -> FrameOutcome {
        self.on_frame(frame);
        FrameOutcome::Done
    }
}

impl From<Session> for Connection {
    fn from(session: Session) -> Self {
        Self::new(session)
    }
}

impl Connection {
    /// Creates the state for a connection that was just accepted.
    pub fn new(session: Session) -> Self {
        Self {
            has_protocol_header: false,
            channel_max: session.limits().channel_max,
            client: ConnectionContext::new(session),
            channels: FxHashMap::default(),
            buffered_frame_bytes: 0,
            request_limiter: requests::RequestLimiter::default(),
            last_frame_channel: 0,
            resumable_channels: Vec::new(),
            pending_close: None,
        }
    }

    /// Passes an event to its channel, unless that has closed since.
    fn on_channel_event(&mut self, id: ChannelId, event: Event) {
        let Some(channel) = self.channels.get_mut(&id.number) else {
            return;
        };
        // A new channel may have reused the number.
        if channel.id() != id {
            return;
        }

        let was_waiting = channel.awaits_answer();
        if let Err(fault) = channel.on_event(&mut self.client, event) {
            self.close_with_exception(id.number, fault);
        } else if was_waiting && channel.can_resume() {
            self.resumable_channels.push(id.number);
        }
    }

    /// Publishes the message that has waited for the authorization backend's decision, if its
    /// channel is still open.
    fn retry_suspended_publish(&mut self) {
        let Some((number, message)) = self.client.suspended_publish.take() else {
            return;
        };
        let Some(channel) = self.channels.get(&number) else {
            return;
        };
        if channel.is_closing() {
            return;
        }
        if let Err(fault) = channel.publish(&mut self.client, &message) {
            self.close_with_exception(number, fault);
        }
    }

    /// Picks the next channel whose buffered frames can be handled. A channel that has got its
    /// answer from the session comes first, and then one whose request was held back by the limit
    /// on requests in flight.
    fn next_channel_to_resume(&mut self) -> Option<u16> {
        self.resumable_channels
            .pop()
            .or_else(|| self.take_next_waiting_channel())
    }

    /// Handles a channel's buffered frames until none is left, the channel must wait again, or the
    /// session's work budget for this event is used up.
    fn resume_channel(&mut self, number: u16) {
        while let Some(frame) = self
            .channels
            .get(&number)
            .and_then(Channel::peek_buffered_frame)
        {
            if !self.try_admit_frame(&frame) {
                return;
            }
            let Some(channel) = self.channels.get_mut(&number) else {
                return;
            };
            channel.pop_buffered_frame();
            self.buffered_frame_bytes = self
                .buffered_frame_bytes
                .saturating_sub(buffered_frame_size(&frame));
            self.dispatch_to_channel(number, frame);

            if !self.client.session.may_execute_frames() {
                // The budget is used up, so continue later. A channel that waits is added to
                // `resumable_channels` when it gets its answer.
                if self.channels.get(&number).is_some_and(Channel::can_resume) {
                    self.resumable_channels.push(number);
                }
                return;
            }
        }
    }

    /// Drops all channels, when the connection ends. The queues release the channels' messages and
    /// consumers when they are told that the session has ended.
    fn drop_channels(&mut self) {
        self.channels.clear();
        self.pending_close = None;
        self.buffered_frame_bytes = 0;
        self.client.partial_message_bytes = 0;
        self.client.suspended_publish = None;
    }

    fn on_frame(&mut self, frame: Frame) {
        let number = frame.channel;
        if frame.kind == Kind::Heartbeat {
            return self.check_heartbeat_frame(&frame);
        }
        if number == CONTROL_CHANNEL {
            return self.on_control_frame(&frame);
        }

        match self.client.session.phase() {
            // Once either side has sent connection.close, frames on channels are ignored.
            Phase::Running if self.pending_close.is_some() => {}
            Phase::Closing => {}
            Phase::Running => {
                if self.client.session.has_resource_alarm() {
                    self.block_if_publishing(&frame);
                }
                self.on_channel_frame(frame);
            }
            _ => {
                let text = "frame on a channel before connection.open";
                self.close_with_exception(
                    CONTROL_CHANNEL,
                    Exception::new(ReplyCode::ChannelError, text),
                );
            }
        }
    }

    /// Closes the connection unless the heartbeat frame is empty and on channel 0.
    fn check_heartbeat_frame(&mut self, frame: &Frame) {
        if frame.channel != CONTROL_CHANNEL {
            let text = "type 8, all octets = <<>>";
            self.close_with_exception(
                CONTROL_CHANNEL,
                Exception::new(ReplyCode::UnexpectedFrame, text),
            );
        } else if !frame.payload.is_empty() {
            let text = format!("type 8, {} octets: unknown_frame", frame.payload.len());
            self.close_with_exception(CONTROL_CHANNEL, Exception::new(ReplyCode::FrameError, text));
        }
    }

    /// Called during a memory or disk alarm. If the frame is part of a publish, stops reading the
    /// client's input after this frame, and sends connection.blocked if the client supports that.
    /// Blocking already at basic.publish means that not even the first message is stored.
    #[cold]
    fn block_if_publishing(&mut self, frame: &Frame) {
        let is_part_of_publish = match frame.kind {
            Kind::Method => matches!(
                Method::decode(&frame.payload),
                Ok(Method::BasicPublish { .. })
            ),
            Kind::Body => true,
            Kind::Header | Kind::Heartbeat => false,
        };
        if is_part_of_publish {
            let reason = ShortStr::truncated(self.client.session.block_for_alarm());
            if self.client.capabilities.connection_blocked {
                self.client
                    .send_method(CONTROL_CHANNEL, &Method::ConnectionBlocked { reason });
            }
        }
    }

    /// Lets the frame's channel handle the frame, or buffers it if the channel must wait. A frame
    /// with an unused number opens a channel.
    fn on_channel_frame(&mut self, frame: Frame) {
        let number = frame.channel;
        // The previous channel may be in the middle of a message for a long time, and must not keep
        // the read buffer in memory meanwhile.
        let previous = std::mem::replace(&mut self.last_frame_channel, number);
        if previous != number
            && let Some(channel) = self.channels.get_mut(&previous)
        {
            channel.release_read_buffer();
        }

        let Some(channel) = self.channels.get(&number) else {
            return self.open_channel(&frame);
        };
        if !channel.must_buffer_frames() && self.try_admit_frame(&frame) {
            self.dispatch_to_channel(number, frame);
        } else if let Some(channel) = self.channels.get_mut(&number) {
            self.buffered_frame_bytes += buffered_frame_size(&frame);
            channel.buffer_frame(frame);
        }
    }

    /// Lets a channel handle a frame now, and acts on the result: answers a channel.close, removes
    /// the closed channel, or reports an exception.
    fn dispatch_to_channel(&mut self, number: u16, frame: Frame) {
        let Some(channel) = self.channels.get_mut(&number) else {
            return;
        };
        let step = if channel.is_closing() {
            Ok(channel.on_frame_while_closing(&frame))
        } else {
            channel.on_frame(&mut self.client, frame)
        };
        match step {
            Ok(ChannelAction::Continue) => {}
            Ok(ChannelAction::SendCloseOk) => {
                self.client.send_method(number, &Method::ChannelCloseOk {})
            }
            Ok(ChannelAction::SendCloseOkAndRemove) => {
                self.client.send_method(number, &Method::ChannelCloseOk {});
                self.remove_channel(number);
            }
            Ok(ChannelAction::Remove) => self.remove_channel(number),
            Err(fault) => self.close_with_exception(number, fault),
        }
    }

    /// Removes a closed channel, and releases what it has in the session.
    fn remove_channel(&mut self, number: u16) {
        let Some(mut channel) = self.channels.remove(&number) else {
            return;
        };
        channel.release_resources(&mut self.client);
        self.client.session.remove_channel(channel.id());

        // Frames that followed channel.close belong to a new channel that reuses this number.
        let Some(first_frame) = channel.buffered_frames.pop_front() else {
            return;
        };
        self.buffered_frame_bytes = self
            .buffered_frame_bytes
            .saturating_sub(buffered_frame_size(&first_frame));
        self.open_channel(&first_frame);
        if let Some(successor) = self.channels.get_mut(&number) {
            successor.buffered_frames = channel.buffered_frames;
        }
    }

    /// Handles the first frame for an unused channel number, which must be channel.open.
    fn open_channel(&mut self, frame: &Frame) {
        let number = frame.channel;
        let is_method = frame.kind == Kind::Method;
        let is_channel_open =
            is_method && matches!(Method::decode(&frame.payload), Ok(Method::ChannelOpen {}));
        if !is_channel_open {
            let mut fault = Exception::new(ReplyCode::ChannelError, "expected 'channel.open'");
            if is_method && let Some(method_id) = peek_method_id(&frame.payload) {
                fault = fault.caused_by_method(method_id);
            }
            return self.close_with_exception(CONTROL_CHANNEL, fault);
        }

        if self.channels.len() >= usize::from(self.channel_max) {
            let text = format!(
                "number of channels opened ({}) has reached the negotiated channel_max ({})",
                self.channels.len(),
                self.channel_max
            );
            return self.close_with_exception(
                CONTROL_CHANNEL,
                Exception::new(ReplyCode::NotAllowed, text),
            );
        }

        match Channel::open(&mut self.client, number) {
            Ok(channel) => {
                let replaced = self.channels.insert(number, channel);
                assert!(replaced.is_none(), "only an unused number is opened");
            }
            Err(fault) => self.close_with_exception(CONTROL_CHANNEL, fault),
        }
    }
}

/// The size with which a buffered frame counts towards the connection's limit on buffered frames.
fn buffered_frame_size(frame: &Frame) -> usize {
    frame.payload.len() + size_of::<Frame>()
}

#[cfg(test)]
mod tests;

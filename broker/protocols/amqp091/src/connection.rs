//! One connection: decodes frames, and keeps the table of channels.
//!
//! Frames are handled here, methods in the channel. A channel that waits for an answer holds its
//! further frames while the other channels continue.

use bytes::{Buf as _, BytesMut};
use rustc_hash::FxHashMap;
use warren_codec::amqp091::frame::{self, Frame, Kind};
use warren_codec::amqp091::method::peek_id;
use warren_codec::amqp091::{Fault, Method, ReplyCode, ShortStr};
use warren_directory::statistics::ClientGauges;
use warren_model::output::Sink as _;
use warren_session::session::describe::Details;
use warren_session::session::life::TICK_MS;
use warren_session::session::{
    Buffered, End, Event, FrameReader, Measured, Name, Performed, Phase, Protocol, Session,
    read_frames,
};

use crate::OFFER;
use crate::channel::client::Client;
use crate::channel::{Channel, Step};

mod control;
mod handshake;
mod requests;

/// The protocol state of one client connection.
pub struct Connection {
    client: Client,
    /// The client has sent the protocol header.
    has_header: bool,
    channel_max: u16,
    channels: FxHashMap<u16, Channel>,
    /// Total size of the frames that channels buffer while they wait for an answer.
    held_bytes: usize,
    requests: requests::Requests,
    /// The channel of the last frame.
    last_channel: u16,
    /// Channels that have stopped waiting, and may handle their buffered frames at the end of the
    /// turn.
    resumable: Vec<u16>,
    /// The text of a connection.close that waits for held frames, and until when it does.
    pending_close: Option<(ShortStr, u64)>,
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
            let Some(channel) = self
                .channels
                .get_mut(&id.number)
                .filter(|channel| channel.id() == id)
            else {
                return;
            };
            let was_waiting = channel.is_waiting();
            match channel.on_event(&mut self.client, event) {
                Ok(()) => self
                    .resumable
                    .extend((was_waiting && channel.can_resume()).then_some(id.number)),
                Err(fault) => self.fault(id.number, fault),
            }
            return;
        }
        match event {
            Event::LoggedIn {
                channel_max,
                frame_max,
            } => self.on_logged_in(channel_max, frame_max),
            Event::LoginRefused(refusal) => self.on_login_refused(refusal),
            Event::Opened(result) => self.on_opened(result),
            Event::Renewed(result) => self.on_renewed(result.map_err(Into::into)),
            Event::Decided => {
                if let Some((number, message)) = self.client.undecided.take()
                    && let Some(channel) = self
                        .channels
                        .get(&number)
                        .filter(|channel| !channel.is_closing())
                    && let Err(fault) = channel.publish(&mut self.client, &message)
                {
                    self.fault(number, fault);
                }
            }
            Event::Unblocked if self.client.capabilities.connection_blocked => {
                self.client.reply(0, &Method::ConnectionUnblocked {});
            }
            Event::Silent => self.client.session.end(End::HangUp),
            Event::HeartbeatDue => frame::put_heartbeat(self.client.session.output_mut().buffer()),
            Event::Close(refusal) => self.fault(0, refusal.into()),
            Event::Ended => self.drop_channels(),
            Event::CloseAnswerDue => self.client.reply(0, &Method::ConnectionCloseOk {}),
            _ => {}
        }
    }

    /// Handles the held frames of channels that can continue.
    fn finish_work(&mut self) {
        while self.client.session.may_work()
            && let Some(number) = self.resumable.pop().or_else(|| self.next_waiting_request())
        {
            while let Some(frame) = self.channels.get(&number).and_then(Channel::next_held)
                && self.may_start(&frame)
                && let Some(channel) = self.channels.get_mut(&number)
            {
                channel.remove_held();
                self.held_bytes = self.held_bytes.saturating_sub(held_len(&frame));
                self.run_channel(number, frame);
                if !self.client.session.may_work() {
                    // A channel that waits is listed again when it gets its answer.
                    self.resumable.extend(
                        self.channels
                            .get(&number)
                            .is_some_and(Channel::can_resume)
                            .then_some(number),
                    );
                    break;
                }
            }
        }
        self.continue_close();
        // Closed channels are no longer counted, so their slots must not stay allocated.
        if self.channels.capacity() > 4 * self.channels.len() + 16 {
            self.channels.shrink_to_fit();
        }
    }

    fn has_work(&self) -> bool {
        !self.resumable.is_empty() || self.can_start_waiting_request()
    }

    fn has_channels(&self) -> bool {
        true
    }

    fn poll_ms(&self) -> Option<u64> {
        (self.requests.has_waiting() || self.pending_close.is_some()).then_some(TICK_MS)
    }

    fn buffered(&self) -> Buffered {
        let undecided = self
            .client
            .undecided
            .as_ref()
            .map_or(0, |(_, message)| message.size());
        Buffered {
            unfinished: self.client.unfinished_bytes,
            held: self.held_bytes + undecided,
            declared: 0,
        }
    }

    fn details(&self) -> Details {
        Details {
            frame_max: self.client.frame_max,
            channel_max: self.channel_max,
            channels: self.channels.values().map(Channel::describe).collect(),
            ..Details::default()
        }
    }

    fn gauges(&self, channel: u16) -> ClientGauges {
        self.channels
            .get(&channel)
            .map(|channel| channel.describe().gauges)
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
        if !self.has_header {
            let Some(&header) = input.first_chunk() else {
                return Measured::INCOMPLETE;
            };
            input.advance(header.len());
            self.on_header(header);
            return Measured::NoFrame;
        }

        match frame::decode(input, self.client.frame_max) {
            Ok(Some(frame)) => Measured::complete(frame),
            Ok(None) => Measured::INCOMPLETE,
            Err(error) => {
                self.fault(0, Fault::from(error));
                // Close without waiting for connection.close-ok: the start of the next frame
                // cannot be found.
                self.client.session.end(End::Refuse);
                Measured::NoFrame
            }
        }
    }

    #[inline]
    fn perform(&mut self, frame: Frame, _: &mut BytesMut) -> Performed {
        self.on_frame(frame);
        Performed::Done
    }
}

impl Connection {
    /// A connection that was just accepted.
    pub fn new(session: Session) -> Self {
        Self {
            has_header: false,
            channel_max: session.limits().channel_max,
            client: Client::new(session),
            channels: FxHashMap::default(),
            held_bytes: 0,
            requests: requests::Requests::default(),
            last_channel: 0,
            resumable: Vec::new(),
            pending_close: None,
        }
    }

    /// The queues release the channels' messages and consumers when they are told that the session
    /// has ended.
    fn drop_channels(&mut self) {
        self.channels.clear();
        self.pending_close = None;
        self.held_bytes = 0;
        self.client.unfinished_bytes = 0;
        self.client.undecided = None;
    }

    fn on_frame(&mut self, frame: Frame) {
        let number = frame.channel;
        if frame.kind == Kind::Heartbeat {
            if number != 0 {
                let text = "type 8, all octets = <<>>";
                self.fault(0, Fault::new(ReplyCode::UnexpectedFrame, text));
            } else if !frame.payload.is_empty() {
                let text = format!("type 8, {} octets: unknown_frame", frame.payload.len());
                self.fault(0, Fault::new(ReplyCode::FrameError, text));
            }
            return;
        }
        if number == 0 {
            return self.on_control_frame(&frame);
        }
        match self.client.session.phase() {
            Phase::Running if self.pending_close.is_some() => {}
            Phase::Running => {
                if self.client.session.is_alarmed() {
                    self.block_if_publishing(&frame);
                }
                self.on_channel_frame(frame);
            }
            Phase::Closing => {}
            _ => self.fault(
                0,
                Fault::new(
                    ReplyCode::ChannelError,
                    "frame on a channel before connection.open",
                ),
            ),
        }
    }

    /// Blocks the connection after this frame if it is part of a publish, so not even its first
    /// message is stored.
    #[cold]
    fn block_if_publishing(&mut self, frame: &Frame) {
        let is_publish = || {
            matches!(
                Method::decode(&frame.payload),
                Ok(Method::BasicPublish { .. })
            )
        };
        if frame.kind == Kind::Body || (frame.kind == Kind::Method && is_publish()) {
            let reason = ShortStr::cut(self.client.session.block());
            if self.client.capabilities.connection_blocked {
                self.client.reply(0, &Method::ConnectionBlocked { reason });
            }
        }
    }

    fn on_channel_frame(&mut self, frame: Frame) {
        let number = frame.channel;
        let previous = std::mem::replace(&mut self.last_channel, number);
        if previous != number
            && let Some(channel) = self.channels.get_mut(&previous)
        {
            channel.release_read_buffer();
        }
        let Some(channel) = self.channels.get(&number) else {
            return self.open_channel(&frame);
        };
        if !channel.must_hold_frames() && self.may_start(&frame) {
            self.run_channel(number, frame);
        } else if let Some(channel) = self.channels.get_mut(&number) {
            self.held_bytes += held_len(&frame);
            channel.hold(frame);
        }
    }

    fn run_channel(&mut self, number: u16, frame: Frame) {
        let Some(channel) = self.channels.get_mut(&number) else {
            return;
        };
        let step = if channel.is_closing() {
            Ok(channel.on_frame_while_closing(&frame))
        } else {
            channel.on_frame(&mut self.client, frame)
        };
        match step {
            Ok(Step::Continue) => {}
            Ok(Step::AnswerClose) => self.client.reply(number, &Method::ChannelCloseOk {}),
            Ok(Step::Close { answer }) => {
                if answer {
                    self.client.reply(number, &Method::ChannelCloseOk {});
                }
                let Some(mut channel) = self.channels.remove(&number) else {
                    return;
                };
                channel.release(&mut self.client);
                self.client.session.drop_channel(channel.id());
                // Frames that followed channel.close belong to a new channel that reuses this
                // number.
                let Some(first) = channel.held.pop_front() else {
                    return;
                };
                self.held_bytes = self.held_bytes.saturating_sub(held_len(&first));
                self.open_channel(&first);
                if let Some(next) = self.channels.get_mut(&number) {
                    next.held = channel.held;
                }
            }
            Err(fault) => self.fault(number, fault),
        }
    }

    fn open_channel(&mut self, frame: &Frame) {
        let number = frame.channel;
        let is_open = frame.kind == Kind::Method
            && matches!(Method::decode(&frame.payload), Ok(Method::ChannelOpen {}));
        if !is_open {
            let seen = peek_id(&frame.payload)
                .filter(|_| frame.kind == Kind::Method)
                .unwrap_or_default();
            return self.fault(
                0,
                Fault::new(ReplyCode::ChannelError, "expected 'channel.open'").of(seen),
            );
        }
        if self.channels.len() >= usize::from(self.channel_max) {
            let text = format!(
                "number of channels opened ({}) has reached the negotiated channel_max ({})",
                self.channels.len(),
                self.channel_max
            );
            return self.fault(0, Fault::new(ReplyCode::NotAllowed, text));
        }
        match Channel::open(&mut self.client, number) {
            Ok(channel) => drop(self.channels.insert(number, channel)),
            Err(fault) => self.fault(0, fault),
        }
    }
}

/// The bytes that a frame counts towards the limit on frames held for waiting channels.
fn held_len(frame: &Frame) -> usize {
    frame.payload.len() + size_of::<Frame>()
}

#[cfg(test)]
mod tests;

//! One connection: decodes frames, and keeps the table of channels.
//!
//! This file handles frames, and `channel.rs` handles the methods in them. A channel that waits for
//! an answer from the session *holds* (buffers) its further frames, while the other channels
//! continue. The *session* is the broker's protocol-independent state for the client. It limits the
//! work for one event, such as a socket read, so that other clients on the thread are served too.

use bytes::{Buf as _, BytesMut};
use rustc_hash::FxHashMap;
use warren_codec::amqp091::frame::{self, Frame, Kind};
use warren_codec::amqp091::method::peek_id;
use warren_codec::amqp091::{Fault, Method, ReplyCode, ShortStr};
use warren_directory::statistics::ClientGauges;
use warren_machines::client::ChannelId;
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
    /// The channels that have stopped waiting. `finish_work` handles their buffered frames.
    resumable: Vec<u16>,
    pending_close: Option<PendingClose>,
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
            self.on_channel_event(id, event);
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
            Event::Decided => self.publish_undecided(),
            Event::Unblocked if self.client.capabilities.connection_blocked => {
                self.client
                    .reply(CONTROL_CHANNEL, &Method::ConnectionUnblocked {});
            }
            Event::Silent => self.client.session.end(End::HangUp),
            Event::HeartbeatDue => frame::put_heartbeat(self.client.session.output_mut().buffer()),
            Event::Close(refusal) => self.close_with_fault(CONTROL_CHANNEL, refusal.into()),
            Event::Ended => self.drop_channels(),
            Event::CloseAnswerDue => self
                .client
                .reply(CONTROL_CHANNEL, &Method::ConnectionCloseOk {}),
            _ => {}
        }
    }

    /// Handles the buffered frames of the channels that no longer wait, and then completes the
    /// client's connection.close if it is due.
    fn finish_work(&mut self) {
        while self.client.session.may_work() {
            let Some(number) = self.next_channel_to_resume() else {
                break;
            };
            self.resume_channel(number);
        }
        self.continue_close();

        // Shrink the table, because the memory accounting does not count the slots of closed
        // channels.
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
        let undecided = match &self.client.undecided {
            Some((_channel, message)) => message.size(),
            None => 0,
        };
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
                self.close_with_fault(CONTROL_CHANNEL, Fault::from(error));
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
    /// Creates the state for a connection that was just accepted.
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

    /// Passes an event to its channel, unless that has closed since.
    fn on_channel_event(&mut self, id: ChannelId, event: Event) {
        let Some(channel) = self.channels.get_mut(&id.number) else {
            return;
        };
        // A new channel may have reused the number.
        if channel.id() != id {
            return;
        }

        let was_waiting = channel.is_waiting();
        if let Err(fault) = channel.on_event(&mut self.client, event) {
            self.close_with_fault(id.number, fault);
        } else if was_waiting && channel.can_resume() {
            self.resumable.push(id.number);
        }
    }

    /// Publishes the message that has waited for the authorization backend's decision, if its
    /// channel is still open.
    fn publish_undecided(&mut self) {
        let Some((number, message)) = self.client.undecided.take() else {
            return;
        };
        let Some(channel) = self.channels.get(&number) else {
            return;
        };
        if channel.is_closing() {
            return;
        }
        if let Err(fault) = channel.publish(&mut self.client, &message) {
            self.close_with_fault(number, fault);
        }
    }

    /// Picks the next channel whose buffered frames can be handled. A channel that has got its
    /// answer from the session comes first, and then one whose request was held back by the limit
    /// on requests in flight.
    fn next_channel_to_resume(&mut self) -> Option<u16> {
        self.resumable.pop().or_else(|| self.next_waiting_request())
    }

    /// Handles a channel's buffered frames until none is left, the channel must wait again, or the
    /// session's work budget for this event is used up.
    fn resume_channel(&mut self, number: u16) {
        while let Some(frame) = self.channels.get(&number).and_then(Channel::next_held) {
            if !self.try_admit(&frame) {
                return;
            }
            let Some(channel) = self.channels.get_mut(&number) else {
                return;
            };
            channel.remove_held();
            self.held_bytes = self.held_bytes.saturating_sub(held_len(&frame));
            self.run_channel(number, frame);

            if !self.client.session.may_work() {
                // The budget is used up, so continue later. A channel that waits is added to
                // `resumable` when it gets its answer.
                if self.channels.get(&number).is_some_and(Channel::can_resume) {
                    self.resumable.push(number);
                }
                return;
            }
        }
    }

    /// Forgets all channels, when the connection ends. The queues release the channels' messages
    /// and consumers when they are told that the session has ended.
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
            return self.check_heartbeat(&frame);
        }
        if number == CONTROL_CHANNEL {
            return self.on_control_frame(&frame);
        }

        match self.client.session.phase() {
            // Once either side has sent connection.close, frames on channels are ignored.
            Phase::Running if self.pending_close.is_some() => {}
            Phase::Closing => {}
            Phase::Running => {
                if self.client.session.is_alarmed() {
                    self.block_if_publishing(&frame);
                }
                self.on_channel_frame(frame);
            }
            _ => {
                let text = "frame on a channel before connection.open";
                self.close_with_fault(CONTROL_CHANNEL, Fault::new(ReplyCode::ChannelError, text));
            }
        }
    }

    /// Closes the connection unless the heartbeat frame is empty and on channel 0.
    fn check_heartbeat(&mut self, frame: &Frame) {
        if frame.channel != CONTROL_CHANNEL {
            let text = "type 8, all octets = <<>>";
            self.close_with_fault(
                CONTROL_CHANNEL,
                Fault::new(ReplyCode::UnexpectedFrame, text),
            );
        } else if !frame.payload.is_empty() {
            let text = format!("type 8, {} octets: unknown_frame", frame.payload.len());
            self.close_with_fault(CONTROL_CHANNEL, Fault::new(ReplyCode::FrameError, text));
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
            let reason = ShortStr::cut(self.client.session.block());
            if self.client.capabilities.connection_blocked {
                self.client
                    .reply(CONTROL_CHANNEL, &Method::ConnectionBlocked { reason });
            }
        }
    }

    /// Lets the frame's channel handle the frame, or buffers it if the channel must wait. A frame
    /// with an unused number opens a channel.
    fn on_channel_frame(&mut self, frame: Frame) {
        let number = frame.channel;
        // The previous channel may be in the middle of a message for a long time, and must not keep
        // the read buffer in memory meanwhile.
        let previous = std::mem::replace(&mut self.last_channel, number);
        if previous != number
            && let Some(channel) = self.channels.get_mut(&previous)
        {
            channel.release_read_buffer();
        }

        let Some(channel) = self.channels.get(&number) else {
            return self.open_channel(&frame);
        };
        if !channel.must_hold_frames() && self.try_admit(&frame) {
            self.run_channel(number, frame);
        } else if let Some(channel) = self.channels.get_mut(&number) {
            self.held_bytes += held_len(&frame);
            channel.hold(frame);
        }
    }

    /// Lets a channel handle a frame now, and acts on the result: answers a channel.close, removes
    /// the closed channel, or reports a fault.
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
            Ok(Step::AnswerAndRemove) => {
                self.client.reply(number, &Method::ChannelCloseOk {});
                self.remove_channel(number);
            }
            Ok(Step::Remove) => self.remove_channel(number),
            Err(fault) => self.close_with_fault(number, fault),
        }
    }

    /// Removes a closed channel, and releases what it has in the session.
    fn remove_channel(&mut self, number: u16) {
        let Some(mut channel) = self.channels.remove(&number) else {
            return;
        };
        channel.release(&mut self.client);
        self.client.session.drop_channel(channel.id());

        // Frames that followed channel.close belong to a new channel that reuses this number.
        let Some(first_frame) = channel.held.pop_front() else {
            return;
        };
        self.held_bytes = self.held_bytes.saturating_sub(held_len(&first_frame));
        self.open_channel(&first_frame);
        if let Some(successor) = self.channels.get_mut(&number) {
            successor.held = channel.held;
        }
    }

    /// Handles the first frame for an unused channel number, which must be channel.open.
    fn open_channel(&mut self, frame: &Frame) {
        let number = frame.channel;
        let is_method = frame.kind == Kind::Method;
        let is_channel_open =
            is_method && matches!(Method::decode(&frame.payload), Ok(Method::ChannelOpen {}));
        if !is_channel_open {
            let mut fault = Fault::new(ReplyCode::ChannelError, "expected 'channel.open'");
            if is_method && let Some(method_id) = peek_id(&frame.payload) {
                fault = fault.of(method_id);
            }
            return self.close_with_fault(CONTROL_CHANNEL, fault);
        }

        if self.channels.len() >= usize::from(self.channel_max) {
            let text = format!(
                "number of channels opened ({}) has reached the negotiated channel_max ({})",
                self.channels.len(),
                self.channel_max
            );
            return self.close_with_fault(CONTROL_CHANNEL, Fault::new(ReplyCode::NotAllowed, text));
        }

        match Channel::open(&mut self.client, number) {
            Ok(channel) => {
                let replaced = self.channels.insert(number, channel);
                assert!(replaced.is_none(), "only an unused number is opened");
            }
            Err(fault) => self.close_with_fault(CONTROL_CHANNEL, fault),
        }
    }
}

/// The size with which a buffered frame counts towards the connection's limit on buffered frames.
fn held_len(frame: &Frame) -> usize {
    frame.payload.len() + size_of::<Frame>()
}

#[cfg(test)]
mod tests;

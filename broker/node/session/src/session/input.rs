//! The loop that takes frames from a client's input, and the reasons for which a frame waits.
//!
//! ```text
//!   ┌─▶ may a frame start? ──▶ a publish during an alarm? ──▶ measure ──▶ perform ─┐
//!   │     no: it waits           yes: the client is blocked    incomplete: its     │
//!   │                                                          size is announced   │
//!   └──────────────────────────────────────────────────────────────────────────────┘
//! ```
//!
//! A protocol implements [`FrameReader`], and [`read_frames`] decides when it is called. A frame
//! that waits stays in the input. The session remembers that, so the shell offers the input again
//! when the wait is over, even if the client sends nothing more.

use bytes::BytesMut;
use warren_model::exchange::TURN_STEPS_MAX;

use super::{Event, Phase, Protocol, Session};

/// The part of a protocol that finds frames in the client's input and performs them.
///
/// The `input` of each method begins at the next frame. It is never empty, except in
/// [`FrameReader::before_frame`] and [`FrameReader::needs_metadata`].
pub trait FrameReader: Protocol {
    /// What [`FrameReader::measure`] passes on to [`FrameReader::perform`]: the decoded frame, or
    /// only its length if it is still in the input.
    type Frame;

    /// Whether the next frame depends on the metadata. On a node that lags, such a frame waits for
    /// the changes that other nodes have answered.
    fn needs_metadata(input: &[u8]) -> bool;

    /// Does what must precede the next frame, even if that frame then has to wait.
    fn before_frame(&mut self, _input: &mut BytesMut) {}

    /// Whether the next frame may be performed although the protocol [is busy](Protocol::is_busy).
    fn may_overtake(&self, _input: &[u8]) -> bool {
        false
    }

    /// Whether the next frame publishes, and so has to wait until an alarm is over. Only called
    /// during an alarm.
    ///
    /// A protocol that can tell its clients of an alarm keeps the default, and calls
    /// [`Session::block`] itself.
    fn must_await_alarm(&self, _input: &[u8]) -> bool {
        false
    }

    /// Finds the end of the next frame. Closes the connection if the input is malformed.
    fn measure(&mut self, input: &mut BytesMut) -> Measured<Self::Frame>;

    /// Performs a complete frame. If that is done, the frame must be gone from the input.
    fn perform(&mut self, frame: Self::Frame, input: &mut BytesMut) -> Performed;
}

/// What a protocol has found at the start of the input.
///
/// A `message_size` is the size in bytes of the message body in the frame. The session
/// [announces](Session::announce) it once for each frame, and has the connection closed if it is
/// too large. A protocol whose messages span several frames announces them itself.
#[derive(Debug)]
pub enum Measured<F> {
    /// A whole frame.
    Complete { frame: F, message_size: Option<u64> },
    /// The rest of the frame has yet to arrive.
    Incomplete { message_size: Option<u64> },
    /// Something other than a frame, such as a protocol header or malformed input. The protocol has
    /// dealt with it, and the loop starts over.
    NoFrame,
}

impl<F> Measured<F> {
    /// An incomplete frame without a message size to announce.
    pub const INCOMPLETE: Self = Self::Incomplete { message_size: None };

    /// A whole frame without a message size to announce.
    #[inline]
    pub fn complete(frame: F) -> Self {
        Self::Complete {
            frame,
            message_size: None,
        }
    }

    #[inline]
    fn message_size(&self) -> Option<u64> {
        match self {
            Self::Complete { message_size, .. } | Self::Incomplete { message_size } => {
                *message_size
            }
            Self::NoFrame => None,
        }
    }
}

/// What has become of a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Performed {
    /// The frame was performed or refused.
    Done,
    /// The frame has changed nothing and is still in the input, because a permission is undecided
    /// or the protocol has become [busy](Protocol::is_busy). It is measured again after that.
    Postponed,
}

/// The input that [`read_frames`] has not consumed.
#[derive(Clone, Copy, Debug)]
pub struct InputLeft {
    /// The length of the input.
    pub bytes: usize,
    /// The input begins with a frame that was incomplete when its message size was announced.
    pub is_announced: bool,
}

/// What the session remembers of the first frame in the input, from one turn to the next.
#[derive(Debug, Default)]
pub(super) struct NextFrame {
    /// The frame could not start in the last turn, for whatever reason.
    is_waiting: bool,
    /// The frame waits because the protocol [is busy](Protocol::is_busy). The socket is not read
    /// meanwhile.
    pub(super) awaits_protocol: bool,
    /// The frame [needs the metadata](FrameReader::needs_metadata), which were outdated.
    needs_metadata: bool,
    /// The frame's message size was announced.
    is_announced: bool,
}

/// Performs the frames in `input` until one is incomplete or has to wait, or until the session has
/// events for the protocol. Each protocol calls this in [`Protocol::on_input`].
///
/// The function is generic so that a frame costs no dynamic dispatch.
#[inline]
pub fn read_frames<R: FrameReader>(reader: &mut R, input: &mut BytesMut) -> InputLeft {
    loop {
        reader.before_frame(input);
        update_waiting(reader, input);

        let session = reader.session();
        // After events, `Drive::receive` passes them to the protocol and comes back here.
        if !session.events.is_empty() || input.is_empty() || session.io.next_frame.is_waiting {
            break;
        }

        if session.is_alarmed() && reader.must_await_alarm(input) {
            reader.session_mut().block();
            postpone_frame(reader);
            break;
        }

        let measured = reader.measure(input);
        let session = reader.session_mut();
        if let Some(size) = measured.message_size()
            && !session.io.next_frame.is_announced
        {
            if let Err(refusal) = session.announce(size) {
                session.events.push_back(Event::Close(refusal));
                break;
            }
            session.io.next_frame.is_announced = true;
        }

        let frame = match measured {
            Measured::Complete { frame, .. } => frame,
            Measured::Incomplete { .. } => break,
            Measured::NoFrame => continue,
        };
        session.io.next_frame.is_announced = false;

        match reader.perform(frame, input) {
            Performed::Done => reader.session_mut().io.traffic.recv_cnt += 1,
            Performed::Postponed => {
                postpone_frame(reader);
                break;
            }
        }
    }

    InputLeft {
        bytes: input.len(),
        is_announced: reader.session().io.next_frame.is_announced,
    }
}

/// Decides whether the next frame has to wait, and records that in the session. Discards the input
/// of a closed connection.
#[inline]
fn update_waiting<R: FrameReader>(reader: &mut R, input: &mut BytesMut) {
    let awaits_protocol = reader.is_busy() && !input.is_empty() && !reader.may_overtake(input);
    let session = reader.session_mut();
    session.io.next_frame.awaits_protocol = awaits_protocol;

    // The rest is decided once the protocol has had the events.
    if !session.events.is_empty() {
        return;
    }
    if session.discards_input() {
        input.clear();
    }
    session.io.next_frame.needs_metadata =
        session.is_catalog_outdated() && R::needs_metadata(input);
    session.io.next_frame.is_waiting = !input.is_empty() && !session.may_start_frame();
}

/// Records that a frame which was allowed to start stays in the input after all.
#[cold]
fn postpone_frame(reader: &mut impl FrameReader) {
    let is_busy = reader.is_busy();
    let session = reader.session_mut();
    session.io.next_frame.awaits_protocol = is_busy;
    session.io.next_frame.needs_metadata = false;
    session.io.next_frame.is_waiting = !session.may_start_frame();
}

impl Session {
    /// Whether the protocol may perform a frame that it has held back: it has had all events, no
    /// earlier frame is half done, and this turn is still within its limit of work.
    #[inline]
    pub fn may_work(&self) -> bool {
        self.events.is_empty() && !self.is_amid_step() && self.work < TURN_STEPS_MAX
    }

    /// Whether a frame that was read has yet to be performed, or to be finished.
    pub fn has_input_left(&self) -> bool {
        self.io.next_frame.is_waiting || self.is_undecided()
    }

    /// Whether a frame has waited in the input, and can be performed now.
    pub(super) fn can_continue_input(&self) -> bool {
        self.io.next_frame.is_waiting && !self.must_input_wait()
    }

    /// Whether an earlier frame is half done: a large message was not sent to all its queues, or a
    /// check is undecided. No frame may overtake either, least of all a close.
    #[inline]
    pub(super) fn is_amid_step(&self) -> bool {
        self.has_deferred_publishes() || self.is_undecided()
    }

    /// Whether the input waits for this node's lease on the metadata, or for changes that other
    /// nodes have answered. A handshake does not wait for the changes: it would time out.
    #[inline]
    pub(super) fn awaits_metadata(&self) -> bool {
        let awaits_changes = self.io.next_frame.needs_metadata
            && self.is_catalog_outdated()
            && self.phase == Phase::Running;
        self.io.awaits_lease || awaits_changes
    }

    /// Whether the catalog lacks a change that was complete before the client's last input, because
    /// this node lags.
    #[inline]
    pub(super) fn is_catalog_outdated(&self) -> bool {
        self.io.reached < self.io.required
    }

    /// Whether the connection is so far closed that nothing the client sends matters any more.
    #[inline]
    fn discards_input(&self) -> bool {
        matches!(
            self.phase,
            Phase::Refused | Phase::Answering | Phase::Closed { .. } | Phase::Lost
        )
    }

    /// Whether the next frame of the input may be performed in this turn.
    #[inline]
    fn may_start_frame(&self) -> bool {
        self.may_work() && !self.must_input_wait()
    }

    /// Whether the input waits for something that a new turn alone does not bring.
    #[inline]
    fn must_input_wait(&self) -> bool {
        self.phase.holds_input()
            || self.io.next_frame.awaits_protocol
            || self.is_amid_step()
            || self.is_blocked()
            || self.awaits_metadata()
    }
}

#[cfg(test)]
mod tests;

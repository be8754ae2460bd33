//! The loop that takes frames from a client's input, and the reasons for which a frame waits.
//!
//! ```text
//!   ┌─▶ may a frame start? ──▶ a publish during an alarm? ──▶ parse ──▶ execute ───┐
//!   │     no: it waits           yes: the client is blocked    incomplete: its     │
//!   │                                                          size is announced   │
//!   └──────────────────────────────────────────────────────────────────────────────┘
//! ```
//!
//! A protocol implements [`FrameReader`], and [`read_frames`] decides when it is called. A frame
//! that waits stays in the input. The session remembers that, so the shell offers the input again
//! when the wait is over, even if the client sends nothing more.
//!
//! To *execute* a frame is to do what the client asks for in it. A *turn* is one pass in which a
//! session handles what is waiting for it, such as the bytes of one socket read. The *shell* is the
//! code that runs a session and does its IO. The *protocol* is the code that translates between the
//! client's wire protocol and the session. The *catalog* is this node's snapshot of the cluster's
//! metadata. The node's *read lease* is the time for which it may route by its own copy of the
//! metadata. A check is *pending* while it waits for a login backend or for that lease.

use bytes::BytesMut;
use warren_model::exchange::STEPS_BEFORE_YIELD_MAX;

use super::{Event, Phase, Protocol, Session};

/// The part of a protocol that finds frames in the client's input and executes them.
///
/// The `input` of each method begins at the next frame. It is never empty, except in
/// [`FrameReader::before_frame`] and [`FrameReader::needs_metadata`].
pub trait FrameReader: Protocol {
    /// What [`FrameReader::parse_frame`] passes on to [`FrameReader::execute_frame`]: the decoded
    /// frame, or only its length if it is still in the input.
    type Frame;

    /// Whether the next frame depends on the metadata. If this node's copy lags, such a frame waits
    /// until the node has the changes that other nodes have already acknowledged to their clients.
    fn needs_metadata(input: &[u8]) -> bool;

    /// Lets the protocol do what must precede the next frame. It is called even if that frame then
    /// has to wait.
    fn before_frame(&mut self, _input: &mut BytesMut) {}

    /// Whether the next frame may be executed although the protocol [is busy](Protocol::is_busy)
    /// with an earlier one.
    fn may_overtake(&self, _input: &[u8]) -> bool {
        false
    }

    /// Whether the next frame publishes, and so has to wait until a memory or disk alarm is over.
    /// Only called during an alarm.
    ///
    /// A protocol that can tell its clients of an alarm keeps the default, and calls
    /// [`Session::block_for_alarm`] itself.
    fn is_blocked_by_alarm(&self, _input: &[u8]) -> bool {
        false
    }

    /// Decodes the next frame, or at least finds its end. Closes the connection if the input is
    /// malformed.
    fn parse_frame(&mut self, input: &mut BytesMut) -> ParseOutcome<Self::Frame>;

    /// Executes a complete frame. If the result is `FrameOutcome::Done`, the frame must have been
    /// removed from the input.
    fn execute_frame(&mut self, frame: Self::Frame, input: &mut BytesMut) -> FrameOutcome;
}

/// What a protocol has found at the start of the input.
///
/// A `message_size` is the size in bytes of the message body in the frame. The session
/// [announces](Session::announce_message_size) it once for each frame, and has the connection
/// closed if it is too large. A protocol whose messages span several frames announces them itself.
#[derive(Debug)]
pub enum ParseOutcome<F> {
    /// A whole frame.
    Complete { frame: F, message_size: Option<u64> },
    /// The rest of the frame has yet to arrive.
    Incomplete { message_size: Option<u64> },
    /// Something other than a frame, such as a protocol header or malformed input. The protocol has
    /// dealt with it, and the loop starts over.
    NoFrame,
}

impl<F> ParseOutcome<F> {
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

/// The result of an attempt to execute a client's frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FrameOutcome {
    /// The frame was executed or refused.
    Done,
    /// The frame has changed nothing and is still in the input, because a permission check has no
    /// answer yet or the protocol has become [busy](Protocol::is_busy). The frame is tried again
    /// when that wait is over.
    Postponed,
}

/// The input that [`read_frames`] has not consumed.
#[derive(Clone, Copy, Debug)]
pub struct RemainingInput {
    /// The length of the remaining input, in bytes.
    pub bytes: usize,
    /// Whether the input begins with an incomplete frame whose message size was already passed to
    /// `Session::announce_message_size`.
    pub is_size_announced: bool,
}

/// What the session remembers of the first frame in the input, from one turn to the next.
#[derive(Debug, Default)]
pub(super) struct NextFrameState {
    /// The frame could not start in the last turn, for whatever reason.
    is_waiting: bool,
    /// The frame waits because the protocol [is busy](Protocol::is_busy). The socket is not read
    /// meanwhile.
    pub(super) awaits_protocol: bool,
    /// The frame [needs the metadata](FrameReader::needs_metadata), and this node's copy of them
    /// was outdated.
    awaits_metadata: bool,
    /// Whether the size of the frame's message was already passed to
    /// `Session::announce_message_size`.
    is_size_announced: bool,
}

/// Executes the frames in `input` until one is incomplete or has to wait, or until the session has
/// events for the protocol. Each protocol calls this in [`Protocol::on_input`].
///
/// The function is generic so that a frame costs no dynamic dispatch.
#[inline]
pub fn read_frames<R: FrameReader>(reader: &mut R, input: &mut BytesMut) -> RemainingInput {
    loop {
        reader.before_frame(input);
        update_next_frame_state(reader, input);

        let session = reader.session();
        // After events, `DriveSession::process_input` passes them to the protocol and comes back
        // here.
        if !session.pending_events.is_empty()
            || input.is_empty()
            || session.io.next_frame.is_waiting
        {
            break;
        }

        if session.has_resource_alarm() && reader.is_blocked_by_alarm(input) {
            reader.session_mut().block_for_alarm();
            postpone_frame(reader);
            break;
        }

        let parsed = reader.parse_frame(input);
        let session = reader.session_mut();
        if let Some(size) = parsed.message_size()
            && !session.io.next_frame.is_size_announced
        {
            if let Err(refusal) = session.announce_message_size(size) {
                session
                    .pending_events
                    .push_back(Event::CloseWithError(refusal));
                break;
            }
            session.io.next_frame.is_size_announced = true;
        }

        let frame = match parsed {
            ParseOutcome::Complete { frame, .. } => frame,
            ParseOutcome::Incomplete { .. } => break,
            ParseOutcome::NoFrame => continue,
        };
        session.io.next_frame.is_size_announced = false;

        match reader.execute_frame(frame, input) {
            FrameOutcome::Done => {
                let session = reader.session_mut();
                session.io.traffic.recv_cnt += 1;
                if session.phase == Phase::Closing {
                    session.on_frame_ignored_while_closing();
                }
            }
            FrameOutcome::Postponed => {
                postpone_frame(reader);
                break;
            }
        }
    }

    RemainingInput {
        bytes: input.len(),
        is_size_announced: reader.session().io.next_frame.is_size_announced,
    }
}

/// Decides whether the next frame has to wait, and records that in the session. Discards the input
/// of a closed connection.
#[inline]
fn update_next_frame_state<R: FrameReader>(reader: &mut R, input: &mut BytesMut) {
    let awaits_protocol = reader.is_busy() && !input.is_empty() && !reader.may_overtake(input);
    let session = reader.session_mut();
    session.io.next_frame.awaits_protocol = awaits_protocol;

    // Whether the frame waits is decided later, once the protocol has handled the session's events.
    if !session.pending_events.is_empty() {
        return;
    }
    if session.discards_input() {
        input.clear();
    }
    session.io.next_frame.awaits_metadata =
        session.is_catalog_outdated() && R::needs_metadata(input);
    session.io.next_frame.is_waiting = !input.is_empty() && !session.may_start_frame();
}

/// Records that a frame which was allowed to start stays in the input after all.
#[cold]
fn postpone_frame(reader: &mut impl FrameReader) {
    let is_busy = reader.is_busy();
    let session = reader.session_mut();
    session.io.next_frame.awaits_protocol = is_busy;
    session.io.next_frame.awaits_metadata = false;
    session.io.next_frame.is_waiting = !session.may_start_frame();
}

impl Session {
    /// Whether the protocol may execute frames now, including those that it has buffered. That
    /// requires that the protocol has handled all events, that no earlier frame is unfinished, and
    /// that this turn is still within its limit of processor time.
    #[inline]
    pub fn may_execute_frames(&self) -> bool {
        self.pending_events.is_empty()
            && !self.has_unfinished_frame()
            && self.turn_work_steps < STEPS_BEFORE_YIELD_MAX
    }

    /// Whether a frame that was read from the socket still waits to be executed, or waits for the
    /// result of a check.
    pub fn has_pending_input(&self) -> bool {
        self.io.next_frame.is_waiting || self.has_pending_check()
    }

    /// Whether a frame has waited in the input, and can be executed now.
    pub(super) fn can_continue_input(&self) -> bool {
        self.io.next_frame.is_waiting && !self.must_input_wait()
    }

    /// Whether an earlier frame is not finished: a large message was not yet sent to all its
    /// queues, or a check waits for the login backend or the node's read lease. No later frame may
    /// overtake that frame, not even a close.
    #[inline]
    pub(super) fn has_unfinished_frame(&self) -> bool {
        self.has_deferred_publishes() || self.has_pending_check()
    }

    /// Whether the client's input has to wait until this node may trust its copy of the metadata:
    /// the node lacks its lease, or lacks changes that other nodes have acknowledged to clients. A
    /// handshake does not wait for such changes, because it would time out.
    #[inline]
    pub(super) fn awaits_metadata(&self) -> bool {
        let awaits_changes = self.io.next_frame.awaits_metadata
            && self.is_catalog_outdated()
            && self.phase == Phase::Running;
        self.io.awaits_read_lease || awaits_changes
    }

    /// Whether this node's copy of the metadata lacks a change that was complete before the
    /// client's last input.
    #[inline]
    pub(super) fn is_catalog_outdated(&self) -> bool {
        self.io.served_metadata_index < self.io.required_metadata_index
    }

    /// Whether the connection is in a closing phase in which all further input is discarded.
    #[inline]
    fn discards_input(&self) -> bool {
        matches!(
            self.phase,
            Phase::Refused | Phase::ClosingByClient | Phase::Closed { .. } | Phase::Disconnected
        )
    }

    /// Whether the next frame of the input may be executed now, without waiting for a later turn.
    #[inline]
    fn may_start_frame(&self) -> bool {
        self.may_execute_frames() && !self.must_input_wait()
    }

    /// Whether the input waits for something outside the session, such as a reply or the end of an
    /// alarm, so that just running the session again would not help.
    #[inline]
    fn must_input_wait(&self) -> bool {
        self.phase.pauses_input()
            || self.io.next_frame.awaits_protocol
            || self.has_unfinished_frame()
            || self.is_blocked_by_alarm()
            || self.awaits_metadata()
    }
}

#[cfg(test)]
mod tests;

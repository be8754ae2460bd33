//! Passes frames between a client and the broker that its vhost is moving from (the *source*), and
//! closes both connections (the *sides*) so that as little as possible is lost or repeated.
//!
//! The frames of the side that is closed first are passed on until it answers. That is the client
//! if it publishes without confirms, so that all its messages arrive. Otherwise it is the source,
//! once that has sent its outstanding confirms.

use std::collections::BTreeMap;

use bytes::BytesMut;
use warren_codec::amqp091::frame::{self, Frame, Kind};
use warren_codec::amqp091::method::peek_method_id;
use warren_codec::amqp091::{Exception, Method, ReplyCode, put_method};

/// When a relayed connection is closed: the longest wait for the outstanding confirms, and for each
/// side's answer to `connection.close`.
pub(crate) const CLOSE_STEP_TIMEOUT_MS: u64 = 1_000;

// The class and method ids of the methods that matter here.
const CONNECTION_CLOSE: (u16, u16) = (10, 50);
const CONNECTION_CLOSE_OK: (u16, u16) = (10, 51);
const CHANNEL_CLOSE: (u16, u16) = (20, 40);
const BASIC_PUBLISH: (u16, u16) = (60, 40);
const BASIC_ACK: (u16, u16) = (60, 80);
const BASIC_NACK: (u16, u16) = (60, 120);
const CONFIRM_SELECT: (u16, u16) = (85, 10);
const TX_SELECT: (u16, u16) = (90, 10);
const TX_COMMIT: (u16, u16) = (90, 20);
const TX_COMMIT_OK: (u16, u16) = (90, 21);

/// One of the two connections of a relay: to the client, or to the old broker of its vhost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Side {
    Client,
    Source,
}

/// How far the close of a relay has come.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum ClosePhase {
    #[default]
    Open,
    /// Waiting for the source's confirms. The client's frames are no longer passed on.
    AwaitingConfirms,
    /// This side was told to close, and its frames are still passed on.
    ClosingFirst(Side),
    /// This side gets the rest of its output, and is expected to hang up.
    ClosingLast(Side),
    Closed,
}

/// The state of one relayed connection, without IO: passes frames between the client and the old
/// broker, and tracks which publishes are unconfirmed.
#[derive(Default)]
pub(crate) struct FrameRelay {
    pub(crate) phase: ClosePhase,
    /// What is to be written to each [`Side`].
    pub(crate) output: [BytesMut; 2],
    /// The counts of each channel with confirms.
    confirms: BTreeMap<u16, ConfirmCounts>,
    /// For each channel with transactions: whether a commit waits for its answer.
    pending_commits: BTreeMap<u16, bool>,
    unfinished_publish: Option<UnfinishedPublish>,
    /// Whether the client has published with neither confirms nor a transaction.
    publishes_without_confirms: bool,
    /// Whether the client or the old broker has sent `connection.close` by itself.
    has_seen_close: bool,
    /// The reason in the `connection.close` that the relay sends to both sides.
    close_reason: String,
}

#[derive(Default)]
struct ConfirmCounts {
    /// The number of the channel's publishes.
    publish_count: u64,
    /// The greatest sequence number that was confirmed or refused.
    last_confirmed: u64,
}

/// A publish whose content has not arrived in full.
struct UnfinishedPublish {
    channel: u16,
    /// `u64::MAX` until the content header has told the body's size.
    missing_bytes: u64,
}

/// Reads an acknowledgement's delivery tag, or a content header's body size. Both follow four other
/// bytes. 0 if the frame is too short.
fn tag_or_body_size(frame: &Frame) -> u64 {
    let bytes = frame.payload.get(4..).and_then(<[u8]>::first_chunk);
    bytes.map_or(0, |bytes| u64::from_be_bytes(*bytes))
}

impl Side {
    fn other(self) -> Self {
        if self == Self::Client {
            Self::Source
        } else {
            Self::Client
        }
    }
}

impl FrameRelay {
    /// Decodes the complete frames that `from` has sent, and passes them on to the other side.
    pub(crate) fn receive(&mut self, from: Side, input: &mut BytesMut, frame_max: u32) {
        loop {
            match frame::decode(input, frame_max) {
                Ok(Some(frame)) => self.on_frame(from, &frame),
                Ok(None) => return,
                Err(error) => {
                    input.clear();
                    if self.phase == ClosePhase::Open {
                        self.send(Side::Client, &Exception::from(error).to_connection_close());
                        self.phase = ClosePhase::ClosingLast(Side::Client);
                    }
                }
            }
        }
    }

    /// Passes a frame on to the other side, if the phase allows that.
    fn on_frame(&mut self, from: Side, frame: &Frame) {
        let method = if frame.kind == Kind::Method {
            peek_method_id(&frame.payload)
        } else {
            None
        };
        let continues_publish = self.unfinished_publish.is_some() && method.is_none();
        match self.phase {
            ClosePhase::ClosingFirst(end) | ClosePhase::ClosingLast(end)
                if end == from && method == Some(CONNECTION_CLOSE_OK) =>
            {
                return self.advance_close();
            }
            ClosePhase::Open => {}
            ClosePhase::AwaitingConfirms if from == Side::Source || continues_publish => {}
            ClosePhase::ClosingFirst(end) if end == from => {}
            _ => return,
        }

        frame.encode(&mut self.output[from.other() as usize]);
        self.track_confirms_and_commits(from, frame, method);
        self.advance_if_confirmed();
    }

    /// Notes what a frame that was passed on means for confirms and transactions. `method` is the
    /// id of the frame's method, if it has one.
    fn track_confirms_and_commits(
        &mut self,
        from: Side,
        frame: &Frame,
        method: Option<(u16, u16)>,
    ) {
        let counts = self.confirms.get_mut(&frame.channel);
        match (from, method, counts) {
            (_, Some(CONNECTION_CLOSE), _) => self.has_seen_close = true,
            (_, Some(CHANNEL_CLOSE), _) => {
                self.confirms.remove(&frame.channel);
                self.pending_commits.remove(&frame.channel);
            }
            (_, Some(id @ (TX_SELECT | TX_COMMIT | TX_COMMIT_OK)), _) => {
                self.pending_commits.insert(frame.channel, id == TX_COMMIT);
            }
            (Side::Client, Some(CONFIRM_SELECT), None) => {
                self.confirms
                    .insert(frame.channel, ConfirmCounts::default());
            }
            (Side::Client, Some(BASIC_PUBLISH), None)
                if !self.pending_commits.contains_key(&frame.channel) =>
            {
                self.publishes_without_confirms = true;
            }
            (Side::Client, Some(BASIC_PUBLISH), Some(counts)) => {
                counts.publish_count += 1;
                self.unfinished_publish = Some(UnfinishedPublish {
                    channel: frame.channel,
                    missing_bytes: u64::MAX,
                });
            }
            (Side::Client, None, _) => self.track_content(frame),
            (Side::Source, Some(BASIC_ACK | BASIC_NACK), Some(counts)) => {
                counts.last_confirmed = counts.last_confirmed.max(tag_or_body_size(frame));
            }
            _ => {}
        }
    }

    /// Counts a client's content frame towards the unfinished publish, if it is on that channel.
    fn track_content(&mut self, frame: &Frame) {
        let Some(publish) = &mut self.unfinished_publish else {
            return;
        };
        if publish.channel != frame.channel {
            return;
        }
        publish.missing_bytes = if frame.kind == Kind::Header {
            tag_or_body_size(frame)
        } else {
            publish
                .missing_bytes
                .saturating_sub(frame.payload.len() as u64)
        };
        if publish.missing_bytes == 0 {
            self.unfinished_publish = None;
        }
    }

    /// Begins to close the connections to the client and to the old broker. The client is told the
    /// reason.
    pub(crate) fn begin_close(&mut self, reason: String) {
        if self.phase == ClosePhase::Open {
            self.phase = ClosePhase::AwaitingConfirms;
            self.close_reason = reason;
            self.advance_if_confirmed();
        }
    }

    /// Ends the phase [`ClosePhase::AwaitingConfirms`] if there is nothing to wait for.
    fn advance_if_confirmed(&mut self) {
        if self.phase == ClosePhase::AwaitingConfirms
            && (self.publishes_without_confirms || self.is_all_answered())
        {
            self.advance_close();
        }
    }

    /// Whether the source has answered all publishes with confirms, and all commits.
    fn is_all_answered(&self) -> bool {
        self.confirms
            .values()
            .all(|counts| counts.publish_count <= counts.last_confirmed)
            && self.pending_commits.values().all(|is_waiting| !is_waiting)
    }

    /// Moves on to the next phase of the close, and sends `connection.close` if that phase begins
    /// with one. The caller must also call this when a phase other than [`ClosePhase::Open`] has
    /// timed out.
    pub(crate) fn advance_close(&mut self) {
        self.phase = match self.phase {
            ClosePhase::Open => ClosePhase::Open,
            ClosePhase::AwaitingConfirms if self.publishes_without_confirms => {
                ClosePhase::ClosingFirst(Side::Client)
            }
            ClosePhase::AwaitingConfirms => ClosePhase::ClosingFirst(Side::Source),
            ClosePhase::ClosingFirst(end) => ClosePhase::ClosingLast(end.other()),
            ClosePhase::ClosingLast(_) | ClosePhase::Closed => ClosePhase::Closed,
        };
        if let ClosePhase::ClosingFirst(end) | ClosePhase::ClosingLast(end) = self.phase
            && !self.has_seen_close
        {
            let fault = Exception::new(ReplyCode::ConnectionForced, self.close_reason.clone());
            self.send(end, &fault.to_connection_close());
        }
    }

    /// Handles that a side has closed its socket, or that the socket has failed.
    pub(crate) fn on_socket_closed(&mut self, end: Side) {
        match self.phase {
            ClosePhase::ClosingFirst(closing) | ClosePhase::ClosingLast(closing)
                if closing == end =>
            {
                self.advance_close();
            }
            ClosePhase::ClosingLast(_) | ClosePhase::Closed => {}
            ClosePhase::Open | ClosePhase::AwaitingConfirms | ClosePhase::ClosingFirst(_) => {
                self.phase = ClosePhase::ClosingLast(end.other());
            }
        }
    }

    /// Appends a method on channel 0 to a side's output.
    pub(crate) fn send(&mut self, to: Side, method: &Method) {
        put_method(&mut self.output[to as usize], 0, method);
    }
}

#[cfg(test)]
mod tests {
    use warren_codec::amqp091::put_content;

    use super::Side::{Client, Source};
    use super::*;

    fn say(frames: &mut FrameRelay, from: Side, method: &Method) {
        let mut input = BytesMut::new();
        put_method(
            &mut input,
            u16::from(method.id().0 != CONNECTION_CLOSE.0),
            method,
        );
        if method.has_content() {
            put_content(&mut input, 1, &[0, 0], &"body".into(), 4_096);
        }
        frames.receive(from, &mut input, 4_096);
    }

    fn heard(frames: &mut FrameRelay, by: Side) -> Vec<(u16, u16)> {
        let output = std::iter::from_fn(|| {
            frame::decode(&mut frames.output[by as usize], 4_096).expect("frames")
        });
        output
            .filter(|frame| frame.kind == Kind::Method)
            .filter_map(|frame| peek_method_id(&frame.payload))
            .collect()
    }

    fn publish() -> Method {
        Method::BasicPublish {
            exchange: "".into(),
            routing_key: "q".into(),
            mandatory: false,
            immediate: false,
        }
    }

    #[test]
    fn a_publisher_gets_a_confirm_for_all_that_the_source_has_got() {
        let frames = &mut FrameRelay::default();
        say(frames, Client, &Method::ConfirmSelect { no_wait: true });
        say(frames, Client, &publish());
        frames.begin_close("switch".to_owned());
        say(frames, Client, &publish());
        assert_eq!(heard(frames, Source), [CONFIRM_SELECT, BASIC_PUBLISH]);
        say(
            frames,
            Source,
            &Method::BasicAck {
                delivery_tag: 1,
                multiple: false,
            },
        );
        assert_eq!(heard(frames, Source), [CONNECTION_CLOSE]);
        say(frames, Source, &Method::ConnectionCloseOk {});
        assert_eq!(heard(frames, Client), [BASIC_ACK, CONNECTION_CLOSE]);
    }

    #[test]
    fn a_publisher_without_confirms_is_heard_until_it_knows_of_the_close() {
        let frames = &mut FrameRelay::default();
        say(frames, Client, &publish());
        frames.begin_close("switch".to_owned());
        say(frames, Client, &publish());
        assert_eq!(heard(frames, Client), [CONNECTION_CLOSE]);
        say(frames, Client, &Method::ConnectionCloseOk {});
        assert_eq!(
            heard(frames, Source),
            [BASIC_PUBLISH, BASIC_PUBLISH, CONNECTION_CLOSE]
        );
    }
}

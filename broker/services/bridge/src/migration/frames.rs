//! Passes frames between a client and the broker that its vhost is moving from (the *source*), and
//! closes both connections (the *ends*) so that as little as possible is lost or repeated.
//!
//! The frames of the end that is closed first are passed on until it answers. That is the client if
//! it publishes without confirms, so that all its messages arrive. Otherwise it is the source, once
//! that has sent its outstanding confirms.

use std::collections::BTreeMap;

use bytes::BytesMut;
use warren_codec::amqp091::frame::{self, Frame, Kind};
use warren_codec::amqp091::method::peek_id;
use warren_codec::amqp091::{Fault, Method, ReplyCode, put_method};

/// When a relayed connection is closed: the longest wait for the outstanding confirms, and for each
/// side's answer to `connection.close`.
pub(super) const CLOSE_STEP_MS: u64 = 1_000;

// The class and method ids of the methods that matter here.
const CLOSE: (u16, u16) = (10, 50);
const CLOSE_OK: (u16, u16) = (10, 51);
const CHANNEL_CLOSE: (u16, u16) = (20, 40);
const PUBLISH: (u16, u16) = (60, 40);
const ACK: (u16, u16) = (60, 80);
const NACK: (u16, u16) = (60, 120);
const SELECT: (u16, u16) = (85, 10);
const TX_SELECT: (u16, u16) = (90, 10);
const COMMIT: (u16, u16) = (90, 20);
const COMMIT_OK: (u16, u16) = (90, 21);

/// One of the two connections of a relay: to the client, or to the old broker of its vhost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum End {
    Client,
    Source,
}

/// How far the close of a relay has come.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Phase {
    #[default]
    Open,
    /// Waiting for the source's confirms. The client's frames are no longer passed on.
    Confirming,
    /// This end was told to close, and its frames are still passed on.
    ClosingFirst(End),
    /// This end gets the rest of its output, and is expected to hang up.
    ClosingLast(End),
    Closed,
}

/// The state of one relayed connection, without IO: passes frames between the client and the old
/// broker, and tracks which publishes are unconfirmed.
#[derive(Default)]
pub(super) struct Frames {
    pub(super) phase: Phase,
    /// What is to be written to each [`End`].
    pub(super) output: [BytesMut; 2],
    /// The counts of each channel with confirms.
    confirms: BTreeMap<u16, ConfirmCounts>,
    /// For each channel with transactions: whether a commit waits for its answer.
    commits: BTreeMap<u16, bool>,
    unfinished: Option<UnfinishedPublish>,
    /// Whether the client has published with neither confirms nor a transaction.
    publishes_blindly: bool,
    /// Whether the client or the old broker has sent `connection.close` by itself.
    has_close: bool,
    /// The reason in the `connection.close` that the relay sends to both sides.
    reason: String,
}

#[derive(Default)]
struct ConfirmCounts {
    /// The number of the channel's publishes.
    published: u64,
    /// The greatest sequence number that was confirmed or refused.
    confirmed: u64,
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

impl End {
    fn other(self) -> Self {
        if self == Self::Client {
            Self::Source
        } else {
            Self::Client
        }
    }
}

impl Frames {
    /// Decodes the complete frames that `from` has sent, and passes them on to the other side.
    pub(super) fn receive(&mut self, from: End, input: &mut BytesMut, frame_max: u32) {
        loop {
            match frame::decode(input, frame_max) {
                Ok(Some(frame)) => self.on_frame(from, &frame),
                Ok(None) => return,
                Err(error) => {
                    input.clear();
                    if self.phase == Phase::Open {
                        self.send(End::Client, &Fault::from(error).connection_close());
                        self.phase = Phase::ClosingLast(End::Client);
                    }
                }
            }
        }
    }

    /// Passes a frame on to the other end, if the phase allows that.
    fn on_frame(&mut self, from: End, frame: &Frame) {
        let method = if frame.kind == Kind::Method {
            peek_id(&frame.payload)
        } else {
            None
        };
        let continues_publish = self.unfinished.is_some() && method.is_none();
        match self.phase {
            Phase::ClosingFirst(end) | Phase::ClosingLast(end)
                if end == from && method == Some(CLOSE_OK) =>
            {
                return self.advance();
            }
            Phase::Open => {}
            Phase::Confirming if from == End::Source || continues_publish => {}
            Phase::ClosingFirst(end) if end == from => {}
            _ => return,
        }

        frame.encode(&mut self.output[from.other() as usize]);
        self.track(from, frame, method);
        self.advance_if_confirmed();
    }

    /// Notes what a frame that was passed on means for confirms and transactions. `method` is the
    /// id of the frame's method, if it has one.
    fn track(&mut self, from: End, frame: &Frame, method: Option<(u16, u16)>) {
        let counts = self.confirms.get_mut(&frame.channel);
        match (from, method, counts) {
            (_, Some(CLOSE), _) => self.has_close = true,
            (_, Some(CHANNEL_CLOSE), _) => {
                self.confirms.remove(&frame.channel);
                self.commits.remove(&frame.channel);
            }
            (_, Some(id @ (TX_SELECT | COMMIT | COMMIT_OK)), _) => {
                self.commits.insert(frame.channel, id == COMMIT);
            }
            (End::Client, Some(SELECT), None) => {
                self.confirms
                    .insert(frame.channel, ConfirmCounts::default());
            }
            (End::Client, Some(PUBLISH), None) if !self.commits.contains_key(&frame.channel) => {
                self.publishes_blindly = true;
            }
            (End::Client, Some(PUBLISH), Some(counts)) => {
                counts.published += 1;
                self.unfinished = Some(UnfinishedPublish {
                    channel: frame.channel,
                    missing_bytes: u64::MAX,
                });
            }
            (End::Client, None, _) => self.track_content(frame),
            (End::Source, Some(ACK | NACK), Some(counts)) => {
                counts.confirmed = counts.confirmed.max(tag_or_body_size(frame));
            }
            _ => {}
        }
    }

    /// Counts a client's content frame towards the unfinished publish, if it is on that channel.
    fn track_content(&mut self, frame: &Frame) {
        let Some(publish) = &mut self.unfinished else {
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
            self.unfinished = None;
        }
    }

    /// Begins to close the connections to the client and to the old broker. The client is told the
    /// reason.
    pub(super) fn stop(&mut self, reason: String) {
        if self.phase == Phase::Open {
            self.phase = Phase::Confirming;
            self.reason = reason;
            self.advance_if_confirmed();
        }
    }

    /// Ends the phase [`Phase::Confirming`] if there is nothing to wait for.
    fn advance_if_confirmed(&mut self) {
        if self.phase == Phase::Confirming && (self.publishes_blindly || self.is_all_answered()) {
            self.advance();
        }
    }

    /// Whether the source has answered all publishes with confirms, and all commits.
    fn is_all_answered(&self) -> bool {
        self.confirms
            .values()
            .all(|counts| counts.published <= counts.confirmed)
            && self.commits.values().all(|is_waiting| !is_waiting)
    }

    /// Takes the next step of the close. Due when a phase other than [`Phase::Open`] has lasted
    /// [`CLOSE_STEP_MS`].
    pub(super) fn advance(&mut self) {
        self.phase = match self.phase {
            Phase::Open => Phase::Open,
            Phase::Confirming if self.publishes_blindly => Phase::ClosingFirst(End::Client),
            Phase::Confirming => Phase::ClosingFirst(End::Source),
            Phase::ClosingFirst(end) => Phase::ClosingLast(end.other()),
            Phase::ClosingLast(_) | Phase::Closed => Phase::Closed,
        };
        if let Phase::ClosingFirst(end) | Phase::ClosingLast(end) = self.phase
            && !self.has_close
        {
            let fault = Fault::new(ReplyCode::ConnectionForced, self.reason.clone());
            self.send(end, &fault.connection_close());
        }
    }

    /// Handles that an end has closed its socket, or that the socket has failed.
    pub(super) fn on_lost(&mut self, end: End) {
        match self.phase {
            Phase::ClosingFirst(closing) | Phase::ClosingLast(closing) if closing == end => {
                self.advance();
            }
            Phase::ClosingLast(_) | Phase::Closed => {}
            Phase::Open | Phase::Confirming | Phase::ClosingFirst(_) => {
                self.phase = Phase::ClosingLast(end.other());
            }
        }
    }

    /// Appends a method on channel 0 to an end's output.
    pub(super) fn send(&mut self, to: End, method: &Method) {
        put_method(&mut self.output[to as usize], 0, method);
    }
}

#[cfg(test)]
mod tests {
    use warren_codec::amqp091::put_content;

    use super::End::{Client, Source};
    use super::*;

    fn say(frames: &mut Frames, from: End, method: &Method) {
        let mut input = BytesMut::new();
        put_method(&mut input, u16::from(method.id().0 != CLOSE.0), method);
        if method.has_content() {
            put_content(&mut input, 1, &[0, 0], &"body".into(), 4_096);
        }
        frames.receive(from, &mut input, 4_096);
    }

    fn heard(frames: &mut Frames, by: End) -> Vec<(u16, u16)> {
        let output = std::iter::from_fn(|| {
            frame::decode(&mut frames.output[by as usize], 4_096).expect("frames")
        });
        output
            .filter(|frame| frame.kind == Kind::Method)
            .filter_map(|frame| peek_id(&frame.payload))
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
        let frames = &mut Frames::default();
        say(frames, Client, &Method::ConfirmSelect { no_wait: true });
        say(frames, Client, &publish());
        frames.stop("switch".to_owned());
        say(frames, Client, &publish());
        assert_eq!(heard(frames, Source), [SELECT, PUBLISH]);
        say(
            frames,
            Source,
            &Method::BasicAck {
                delivery_tag: 1,
                multiple: false,
            },
        );
        assert_eq!(heard(frames, Source), [CLOSE]);
        say(frames, Source, &Method::ConnectionCloseOk {});
        assert_eq!(heard(frames, Client), [ACK, CLOSE]);
    }

    #[test]
    fn a_publisher_without_confirms_is_heard_until_it_knows_of_the_close() {
        let frames = &mut Frames::default();
        say(frames, Client, &publish());
        frames.stop("switch".to_owned());
        say(frames, Client, &publish());
        assert_eq!(heard(frames, Client), [CLOSE]);
        say(frames, Client, &Method::ConnectionCloseOk {});
        assert_eq!(heard(frames, Source), [PUBLISH, PUBLISH, CLOSE]);
    }
}

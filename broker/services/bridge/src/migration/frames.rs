//! Passes frames between a relayed client and the source, and closes both so that as little as
//! possible is lost or repeated.
//!
//! The end that is closed first is heard until it answers. That is the client if it publishes
//! without confirms, so that all its messages arrive. Otherwise it is the source, once that has
//! sent the confirms that it owes.

use std::collections::BTreeMap;

use bytes::BytesMut;
use warren_codec::amqp091::frame::{self, Frame, Kind};
use warren_codec::amqp091::method::peek_id;
use warren_codec::amqp091::{Fault, Method, ReplyCode, put_method};

/// The longest wait for the confirms, and for each end's answer to its close.
pub(super) const CLOSE_STEP_MS: u64 = 1_000;

/// The ids of the methods that matter here.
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

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum End {
    Client,
    Source,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Phase {
    #[default]
    Open,
    /// The client's frames are no longer passed on.
    Confirming,
    /// This end was told to close, and its frames are still passed on.
    ClosingFirst(End),
    /// This end gets the rest of its output, and is expected to hang up.
    ClosingLast(End),
    Closed,
}

#[derive(Default)]
pub(super) struct Frames {
    pub(super) phase: Phase,
    /// What is to be written to each [`End`].
    pub(super) output: [BytesMut; 2],
    /// For each channel with confirms: its publishes, and the greatest number that was confirmed.
    confirms: BTreeMap<u16, (u64, u64)>,
    /// For each channel with transactions: whether a commit waits for its answer.
    commits: BTreeMap<u16, bool>,
    /// The channel of a publish whose content has not arrived in full, with the missing bytes once
    /// they are known.
    unfinished: Option<(u16, u64)>,
    publishes_blindly: bool,
    /// One end has closed the connection by itself.
    has_close: bool,
    reason: String,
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
    /// Takes the whole frames that `from` has sent.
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

    fn on_frame(&mut self, from: End, frame: &Frame) {
        let method = peek_id(&frame.payload).filter(|_| frame.kind == Kind::Method);
        match self.phase {
            Phase::ClosingFirst(end) | Phase::ClosingLast(end)
                if end == from && method == Some(CLOSE_OK) =>
            {
                return self.advance();
            }
            Phase::Open => {}
            Phase::Confirming
                if from == End::Source || (self.unfinished.is_some() && method.is_none()) => {}
            Phase::ClosingFirst(end) if end == from => {}
            _ => return,
        }
        frame.encode(&mut self.output[from.other() as usize]);
        let counts = self.confirms.get_mut(&frame.channel);
        // Both an acknowledgement's tag and a header's body size follow four other bytes.
        let number = || {
            frame
                .payload
                .get(4..)
                .and_then(<[u8]>::first_chunk)
                .map_or(0, |bytes| u64::from_be_bytes(*bytes))
        };
        match (from, method, counts) {
            (_, Some(CLOSE), _) => self.has_close = true,
            (_, Some(CHANNEL_CLOSE), _) => {
                self.confirms.remove(&frame.channel);
                self.commits.remove(&frame.channel);
            }
            (_, Some(id @ (TX_SELECT | COMMIT | COMMIT_OK)), _) => {
                _ = self.commits.insert(frame.channel, id == COMMIT)
            }
            (End::Client, Some(SELECT), None) => drop(self.confirms.insert(frame.channel, (0, 0))),
            (End::Client, Some(PUBLISH), None) => {
                self.publishes_blindly |= !self.commits.contains_key(&frame.channel)
            }
            (End::Client, Some(PUBLISH), Some((published, _))) => {
                *published += 1;
                self.unfinished = Some((frame.channel, u64::MAX));
            }
            (End::Client, None, _) => {
                if let Some((channel, missing)) = self
                    .unfinished
                    .filter(|(channel, _)| *channel == frame.channel)
                {
                    let is_header = frame.kind == Kind::Header;
                    let missing = if is_header {
                        number()
                    } else {
                        missing.saturating_sub(frame.payload.len() as u64)
                    };
                    self.unfinished = (missing > 0).then_some((channel, missing));
                }
            }
            (End::Source, Some(ACK | NACK), Some((_, confirmed))) => {
                *confirmed = number().max(*confirmed)
            }
            _ => {}
        }
        self.advance_if_confirmed();
    }

    /// Begins to close both ends. The client is told the reason.
    pub(super) fn stop(&mut self, reason: String) {
        if self.phase == Phase::Open {
            self.phase = Phase::Confirming;
            self.reason = reason;
            self.advance_if_confirmed();
        }
    }

    fn advance_if_confirmed(&mut self) {
        let is_confirmed = || {
            self.confirms
                .values()
                .all(|(published, confirmed)| published <= confirmed)
                && self.commits.values().all(|waits| !waits)
        };
        if self.phase == Phase::Confirming && (self.publishes_blindly || is_confirmed()) {
            self.advance();
        }
    }

    /// Takes the next step of the close. Due when a phase other than [`Phase::Open`] has lasted
    /// [`CLOSE_STEP_MS`].
    pub(super) fn advance(&mut self) {
        self.phase = match self.phase {
            Phase::Open => Phase::Open,
            Phase::Confirming => Phase::ClosingFirst(if self.publishes_blindly {
                End::Client
            } else {
                End::Source
            }),
            Phase::ClosingFirst(end) => Phase::ClosingLast(end.other()),
            Phase::ClosingLast(_) | Phase::Closed => Phase::Closed,
        };
        if let (Phase::ClosingFirst(end) | Phase::ClosingLast(end), false) =
            (self.phase, self.has_close)
        {
            self.send(
                end,
                &Fault::new(ReplyCode::ConnectionForced, self.reason.clone()).connection_close(),
            );
        }
    }

    /// An end has closed its socket, or that has failed.
    pub(super) fn on_lost(&mut self, end: End) {
        match self.phase {
            Phase::ClosingFirst(closing) | Phase::ClosingLast(closing) if closing == end => {
                self.advance()
            }
            Phase::ClosingLast(_) | Phase::Closed => {}
            Phase::Open | Phase::Confirming | Phase::ClosingFirst(_) => {
                self.phase = Phase::ClosingLast(end.other())
            }
        }
    }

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

//! Limits the requests of one connection that can take much memory while they are in flight:
//! basic.get, whose answer is a message of unknown size, and methods with argument tables that are
//! replicated.
//!
//! A channel has one request in flight at a time, but a connection can have thousands of channels.
//! A channel whose request cannot start buffers its frames. Such channels continue in the order in
//! which they began to wait.

use std::collections::VecDeque;

use warren_codec::amqp091::frame::{Frame, Kind};
use warren_codec::amqp091::method::peek_id;
use warren_session::session::limits::REQUESTS_MAX;

use super::Connection;
use crate::channel::Channel;

/// The class and method ids of the limited requests.
const LIMITED_METHODS: [(u16, u16); 6] = [
    (40, 10), // exchange.declare
    (40, 30), // exchange.bind
    (50, 10), // queue.declare
    (50, 20), // queue.bind
    (60, 20), // basic.consume
    (60, 70), // basic.get
];
/// A request counts as in flight for this long at most, so that a queue without a leader does not
/// block the other channels.
const COUNTED_MS: u64 = 1_000;
/// A large request counts as one extra request per this many bytes, because its arguments are
/// written to the logs.
const WEIGHT_BYTES: usize = 4 << 10;

/// A limited request that has started.
#[derive(Clone, Copy, Debug)]
struct StartedRequest {
    channel: u16,
    started_ms: u64,
}

/// A connection's memory-intensive requests (`LIMITED_METHODS`): those in flight, and those that
/// wait to start.
#[derive(Debug, Default)]
pub(super) struct Requests {
    /// The requests that have started. A large request is listed several times, to weigh more. Some
    /// of the requests may have been answered already.
    started: Vec<StartedRequest>,
    /// The channels whose next frame is a request that could not start.
    waiting: VecDeque<u16>,
    /// The channel whose request may start next, because it was just taken from `waiting`.
    next: Option<u16>,
}

impl Requests {
    pub(super) fn has_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }
}

impl Connection {
    /// Returns whether the frame may be handled now. If it may, and is one of `LIMITED_METHODS`, it
    /// is counted as in flight. If it may not, its channel must buffer it until
    /// [`Connection::next_waiting_request`] returns that channel.
    pub(super) fn try_admit(&mut self, frame: &Frame) -> bool {
        let is_limited = frame.kind == Kind::Method
            && peek_id(&frame.payload).is_some_and(|id| LIMITED_METHODS.contains(&id));
        if !is_limited {
            return true;
        }

        let number = frame.channel;
        let next_channel = self.requests.next.take();
        let has_turn = next_channel == Some(number) || !self.requests.has_waiting();
        if !has_turn || !self.has_room_for_request() {
            if !self.requests.waiting.contains(&number) {
                self.requests.waiting.push_back(number);
            }
            return false;
        }

        let mut started = std::mem::take(&mut self.requests.started);
        started.retain(|request| self.is_in_flight(request));
        let request = StartedRequest {
            channel: number,
            started_ms: self.client.session.now_ms(),
        };
        let weight = REQUESTS_MAX.min(1 + frame.payload.len() / WEIGHT_BYTES);
        started.extend(std::iter::repeat_n(request, weight));
        self.requests.started = started;
        true
    }

    /// Whether [`Connection::next_waiting_request`] would return a channel.
    pub(super) fn can_start_waiting_request(&self) -> bool {
        self.requests.has_waiting() && self.has_room_for_request()
    }

    /// Takes the channel that has waited longest to start a request, if the limit has room for one
    /// now.
    pub(super) fn next_waiting_request(&mut self) -> Option<u16> {
        if !self.can_start_waiting_request() {
            return None;
        }
        self.requests.next = self.requests.waiting.pop_front();
        self.requests.next
    }

    fn has_room_for_request(&self) -> bool {
        let in_flight = self
            .requests
            .started
            .iter()
            .filter(|request| self.is_in_flight(request));
        in_flight.count() < self.client.session.requests_max()
    }

    /// Whether a request still counts towards the limit: it started less than `COUNTED_MS` ago, and
    /// its channel still waits for an answer.
    fn is_in_flight(&self, request: &StartedRequest) -> bool {
        let is_recent = self.client.session.now_ms() < request.started_ms + COUNTED_MS;
        is_recent
            && self
                .channels
                .get(&request.channel)
                .is_some_and(Channel::is_waiting)
    }
}

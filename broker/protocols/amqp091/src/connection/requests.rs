//! Limits the requests of one connection that can take much memory while they are in flight:
//! basic.get, whose answer is a message of unknown size, and methods with argument tables that are
//! replicated.
//!
//! A channel has one request in flight at a time, but a connection can have thousands of channels.
//! A channel whose request cannot start buffers its frames. Such channels continue in the order in
//! which they began to wait.

use std::collections::VecDeque;

use warren_codec::amqp091::frame::{Frame, Kind};
use warren_codec::amqp091::method::peek_method_id;
use warren_session::session::limits::REQUESTS_IN_FLIGHT_MAX;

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
const IN_FLIGHT_DURATION_MS_MAX: u64 = 1_000;
/// A large request counts as one extra request per this many bytes, because its arguments are
/// written to the logs.
const BYTES_PER_EXTRA_REQUEST: usize = 4 << 10;

/// A limited request that has started.
#[derive(Clone, Copy, Debug)]
struct StartedRequest {
    channel: u16,
    started_at_ms: u64,
}

/// A connection's memory-intensive requests (`LIMITED_METHODS`): those in flight, and those that
/// wait to start.
#[derive(Debug, Default)]
pub(super) struct RequestLimiter {
    /// The requests that have started. A large request is listed several times, to weigh more. Some
    /// of the requests may have been answered already.
    started_requests: Vec<StartedRequest>,
    /// The channels whose next frame is a request that could not start.
    waiting_channels: VecDeque<u16>,
    /// The channel whose request may start next, because it was just taken from `waiting_channels`.
    next_admitted_channel: Option<u16>,
}

impl RequestLimiter {
    pub(super) fn has_waiting_channels(&self) -> bool {
        !self.waiting_channels.is_empty()
    }
}

impl Connection {
    /// Returns whether the frame may be handled now. If it may, and is one of `LIMITED_METHODS`, it
    /// is counted as in flight. If it may not, its channel must buffer it until
    /// [`Connection::take_next_waiting_channel`] returns that channel.
    pub(super) fn try_admit_frame(&mut self, frame: &Frame) -> bool {
        let is_limited = frame.kind == Kind::Method
            && peek_method_id(&frame.payload).is_some_and(|id| LIMITED_METHODS.contains(&id));
        if !is_limited {
            return true;
        }

        let number = frame.channel;
        let next_channel = self.request_limiter.next_admitted_channel.take();
        let has_turn = next_channel == Some(number) || !self.request_limiter.has_waiting_channels();
        if !has_turn || !self.has_room_for_request() {
            if !self.request_limiter.waiting_channels.contains(&number) {
                self.request_limiter.waiting_channels.push_back(number);
            }
            return false;
        }

        let mut started = std::mem::take(&mut self.request_limiter.started_requests);
        started.retain(|request| self.is_in_flight(request));
        let request = StartedRequest {
            channel: number,
            started_at_ms: self.client.session.now_ms(),
        };
        let weight = REQUESTS_IN_FLIGHT_MAX.min(1 + frame.payload.len() / BYTES_PER_EXTRA_REQUEST);
        started.extend(std::iter::repeat_n(request, weight));
        self.request_limiter.started_requests = started;
        true
    }

    /// Whether [`Connection::take_next_waiting_channel`] would return a channel.
    pub(super) fn can_start_waiting_request(&self) -> bool {
        self.request_limiter.has_waiting_channels() && self.has_room_for_request()
    }

    /// Takes the channel that has waited longest to start a request, if the limit has room for one
    /// now.
    pub(super) fn take_next_waiting_channel(&mut self) -> Option<u16> {
        if !self.can_start_waiting_request() {
            return None;
        }
        self.request_limiter.next_admitted_channel =
            self.request_limiter.waiting_channels.pop_front();
        self.request_limiter.next_admitted_channel
    }

    fn has_room_for_request(&self) -> bool {
        let in_flight = self
            .request_limiter
            .started_requests
            .iter()
            .filter(|request| self.is_in_flight(request));
        in_flight.count() < self.client.session.requests_in_flight_max()
    }

    /// Whether a request still counts towards the limit: it started less than
    /// `IN_FLIGHT_DURATION_MS_MAX` ago, and its channel still waits for an answer.
    fn is_in_flight(&self, request: &StartedRequest) -> bool {
        let is_recent =
            self.client.session.now_ms() < request.started_at_ms + IN_FLIGHT_DURATION_MS_MAX;
        is_recent
            && self
                .channels
                .get(&request.channel)
                .is_some_and(Channel::awaits_answer)
    }
}

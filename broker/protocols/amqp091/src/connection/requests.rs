//! Limits the requests of one connection that can take much memory while they are in flight:
//! basic.get, whose answer is a message of unknown size, and methods with argument tables that are
//! replicated.
//!
//! A channel has one request in flight at a time, but a connection can have thousands of channels.
//! Channels whose request cannot start buffer their frames and take turns.

use std::collections::VecDeque;

use warren_codec::amqp091::frame::{Frame, Kind};
use warren_codec::amqp091::method::peek_id;
use warren_session::session::limits::REQUESTS_MAX;

use super::Connection;
use crate::channel::Channel;

/// Class and method ids of exchange.declare, exchange.bind, queue.declare, queue.bind,
/// basic.consume and basic.get.
const LIMITED: [(u16, u16); 6] = [(40, 10), (40, 30), (50, 10), (50, 20), (60, 20), (60, 70)];
/// A request counts as in flight for this long at most, so that a queue without a leader does not
/// block the other channels.
const COUNTED_MS: u64 = 1_000;
/// A large request counts as one extra request per this many bytes, because its arguments are
/// written to the logs.
const WEIGHT_BYTES: usize = 4 << 10;

#[derive(Debug, Default)]
pub(super) struct Requests {
    /// The channel and start time of each started request. A large request is listed several times.
    /// Some requests may have been answered already.
    started: Vec<(u16, u64)>,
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
    /// Whether the frame may be handled now. If not, its channel must buffer it until
    /// [`Connection::next_waiting_request`] returns the channel.
    pub(super) fn may_start(&mut self, frame: &Frame) -> bool {
        if frame.kind != Kind::Method
            || !peek_id(&frame.payload).is_some_and(|id| LIMITED.contains(&id))
        {
            return true;
        }
        let number = frame.channel;
        let has_turn = self.requests.next.take() == Some(number) || !self.requests.has_waiting();
        if !has_turn || !self.has_room_for_request() {
            if !self.requests.waiting.contains(&number) {
                self.requests.waiting.push_back(number);
            }
            return false;
        }
        let mut started = std::mem::take(&mut self.requests.started);
        started.retain(|request| self.is_in_flight(request));
        let weight = REQUESTS_MAX.min(1 + frame.payload.len() / WEIGHT_BYTES);
        started.extend(std::iter::repeat_n(
            (number, self.client.session.now_ms()),
            weight,
        ));
        self.requests.started = started;
        true
    }

    /// Whether [`Connection::next_waiting_request`] would return a channel.
    pub(super) fn can_start_waiting_request(&self) -> bool {
        self.requests.has_waiting() && self.has_room_for_request()
    }

    /// The channel that has waited longest, if its request can start now.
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

    fn is_in_flight(&self, (number, since_ms): &(u16, u64)) -> bool {
        self.client.session.now_ms() < since_ms + COUNTED_MS
            && self.channels.get(number).is_some_and(Channel::is_waiting)
    }
}

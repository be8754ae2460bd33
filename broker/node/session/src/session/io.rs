//! When a client's input is taken, and what waits to be written to it.

use std::collections::VecDeque;

use bytes::BytesMut;
use warren_directory::alarms::ActiveAlarms;
use warren_directory::direct_reply::CountGuard;
use warren_directory::statistics::Traffic;
use warren_machines::auth::PlainCredentials;
use warren_model::exchange::TURN_STEPS_MAX;
use warren_model::output::{Output, Sink as _};
use warren_proto::record::Outcome;

use super::events::Event;
use super::hold::{Hold, Holding};
use super::settle::ENTRIES_PER_STEP;
use super::{Consumer, Phase, Session};

/// A delivery on its way to the client.
#[derive(Clone, Copy, Debug)]
pub(super) struct SentDelivery {
    pub(super) consumer: u32,
    pub(super) group: u64,
    /// The message's number in the queue. Only set if writing it to the socket acknowledges it
    /// (no-ack).
    pub(super) message: Option<u64>,
    /// The message's size as the queue counts it.
    pub(super) len: u32,
}

/// What a protocol must know of a layer that carries messages instead of a byte stream, as
/// WebSocket can.
#[derive(Debug)]
pub struct Upgrade {
    /// The protocol calls this before each of its frames.
    pub framing: Framing,
    /// The login that the client has given in its HTTP request.
    pub credentials: Option<PlainCredentials>,
}

/// Appends the layer's header for a payload of this kind and length.
pub type Framing = fn(&mut BytesMut, Payload, usize);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Payload {
    /// It must be UTF-8.
    Text,
    Binary,
    /// The client's layer answers it, even while the client's own code does not run.
    Ping,
}

/// What a session knows of its socket.
#[derive(Debug, Default)]
pub(super) struct Io {
    pub(super) output: Output,
    pub(super) traffic: Traffic,
    /// The deliveries in the output, each with the value that `traffic.send_oct` has once it is
    /// written.
    deliveries: VecDeque<(u64, SentDelivery)>,
    /// The same for direct replies. Each counts towards the client's limit for unread replies until
    /// it is dropped.
    replies: VecDeque<(u64, CountGuard)>,
    /// The last turn stopped before the end of the input.
    has_input_left: bool,
    /// See [`Session::pause_input`].
    is_input_paused: bool,
    /// [`View::required`](super::View::required) at the last read, and
    /// [`View::served`](super::View::served) at the turn's start.
    pub(super) required: u64,
    pub(super) reached: u64,
    /// Whether the node had its lease at the turn's start, and
    /// [`View::has_given_up`](super::View::has_given_up) then.
    pub(super) has_lease: bool,
    pub(super) has_given_up: bool,
    /// A step is undecided until the node has its lease again.
    pub(super) awaits_lease: bool,
    /// The next frame has had to wait for the metadata.
    needs_metadata: bool,
    /// Whether the shell has stopped reading the socket, and when that last changed.
    is_paused: bool,
    pause_changed_ms: u64,
    pub(super) holding: Holding,
    alarms: ActiveAlarms,
    /// The client has published during an alarm.
    is_blocked: bool,
    /// See [`Session::tune`].
    pub(super) heartbeat_ms: u64,
    pub(super) client_heartbeat_ms: u64,
    received_ms: u64,
    /// When bytes were last written or a heartbeat was put into the output.
    pub(super) sent_ms: u64,
    pub(super) written_ms: u64,
    upgrade: Option<Box<Upgrade>>,
    pinged_ms: u64,
}

impl Session {
    pub fn on_upgraded(&mut self, upgrade: Upgrade) {
        self.io.upgrade = Some(Box::new(upgrade));
    }

    /// `None` if the output is a plain byte stream.
    #[inline]
    pub fn upgrade(&self) -> Option<&Upgrade> {
        self.io.upgrade.as_deref()
    }

    /// Pings a client once whose heartbeat is late: browsers slow down the timers of hidden pages.
    pub(super) fn ping_if_late(&mut self) {
        let alive_ms = self.last_alive_ms();
        let io = &mut self.io;
        let is_late = io.heartbeat_ms > 0 && self.now_ms >= alive_ms + io.heartbeat_ms * 5 / 4;
        if let Some(upgrade) = io
            .upgrade
            .as_ref()
            .filter(|_| is_late && io.pinged_ms <= alive_ms)
        {
            (upgrade.framing)(io.output.buffer(), Payload::Ping, 0);
            io.pinged_ms = self.now_ms;
        }
    }

    /// The answer to a ping counts as a heartbeat.
    pub fn on_pong(&mut self) {
        self.io.received_ms = self.now_ms;
    }

    pub(super) fn on_received(&mut self, read: usize) {
        self.io.received_ms = self.now_ms;
        self.io.traffic.recv_oct += read as u64;
        if read > 0 {
            // The process may have been frozen since the turn began, and this input be newer than
            // the lease or the routes.
            self.begin_turn(self.now_ms);
            self.io.required = self.view.required();
        }
    }

    /// Whether the protocol may handle the next frame of `input` now. Discards the input of a
    /// closed connection. On a node that lags, `needs_metadata` is asked whether that frame must
    /// wait for changes made on other nodes.
    #[inline]
    pub fn takes_input(
        &mut self,
        input: &mut BytesMut,
        needs_metadata: impl FnOnce(&[u8]) -> bool,
    ) -> bool {
        if !self.events.is_empty() {
            return false;
        }
        if let Phase::Refused | Phase::Answering | Phase::Closed { .. } | Phase::Lost = self.phase {
            input.clear();
        }
        self.io.needs_metadata = self.io.reached < self.io.required && needs_metadata(input);
        let may = self.may_work() && !self.must_input_wait();
        self.io.has_input_left = !may && !input.is_empty();
        may && !input.is_empty()
    }

    /// Sets whether the next frame has to wait for something that the protocol has begun. The
    /// socket is not read meanwhile.
    #[inline]
    pub fn pause_input(&mut self, is_paused: bool) {
        self.io.is_input_paused = is_paused;
    }

    /// Whether a large message was not sent to all its queues, or a step is undecided. No frame may
    /// overtake either, least of all a close.
    #[inline]
    pub(super) fn is_amid_step(&self) -> bool {
        self.has_deferred_publishes() || self.is_undecided()
    }

    #[inline]
    fn must_input_wait(&self) -> bool {
        self.phase.holds_input()
            || self.io.is_input_paused
            || self.is_amid_step()
            || self.is_blocked()
            || self.awaits_metadata()
    }

    /// Whether the catalog lacks a change that was complete before the client's last input, because
    /// this node lags.
    #[inline]
    pub fn is_catalog_outdated(&self) -> bool {
        self.io.reached < self.io.required
    }

    /// A handshake does not wait: it would time out.
    #[inline]
    pub(super) fn awaits_metadata(&self) -> bool {
        self.io.awaits_lease
            || (self.io.needs_metadata
                && self.is_catalog_outdated()
                && self.phase == Phase::Running)
    }

    /// Whether the protocol may handle a frame that it has held back: it has had all events, no
    /// earlier frame is half done, and this turn is still within its limit of work.
    #[inline]
    pub fn may_work(&self) -> bool {
        self.events.is_empty() && !self.is_amid_step() && self.work < TURN_STEPS_MAX
    }

    pub fn has_input_left(&self) -> bool {
        self.io.has_input_left || self.is_undecided()
    }

    pub(super) fn can_continue_input(&self) -> bool {
        self.io.has_input_left && !self.must_input_wait()
    }

    /// Whether the shell should read the socket.
    pub fn wants_input(&self) -> bool {
        self.phase != Phase::Lost
            && !self.phase.holds_input()
            && !self.io.is_input_paused
            && !self.awaits_backend()
            && self.hold().is_none()
    }

    /// Why the socket of an open connection must not be read.
    pub fn hold(&self) -> Option<Hold> {
        let limits = &self.limits;
        let memory = &self.memory;
        let output = &self.io.output;
        let holds = [
            (Hold::Alarm, self.is_blocked()),
            (Hold::AuthBackend, self.awaits_backend()),
            (Hold::UnreadOutput, output.len() >= limits.output_bytes_max),
            (Hold::Commit, !self.has_room()),
            (Hold::Metadata, self.awaits_metadata()),
            (
                Hold::WaitingChannel,
                memory.held >= limits.held_bytes_max || self.io.is_input_paused,
            ),
            (Hold::DirectReplies, self.replies_in_transit.is_paused()),
            (Hold::InputBudget, memory.buffers.exceeded_limit().is_some()),
            (Hold::InFlightBudget, memory.back_pressure.is_paused()),
            (
                Hold::OutputBudget,
                !output.is_empty() && memory.unread.exceeded_limit().is_some(),
            ),
        ];
        let hold = holds
            .into_iter()
            .find_map(|(hold, applies)| applies.then_some(hold));
        hold.filter(|_| self.phase == Phase::Running)
    }

    /// Whether the queues have applied enough of the session's commands for it to send more.
    pub(super) fn has_room(&self) -> bool {
        self.queues.unapplied_bytes() < self.limits.unapplied_bytes_max
            && self.queues.unapplied_commands() < self.limits.unapplied_commands_max
            && !self.has_deferred_publishes()
    }

    /// Decides whether the shell reads the socket until the next turn.
    pub fn decide_reading(&mut self) -> bool {
        let is_paused = !self.wants_input();
        if std::mem::replace(&mut self.io.is_paused, is_paused) != is_paused {
            self.io.pause_changed_ms = self.now_ms;
        }
        let hold = is_paused.then(|| self.hold()).flatten();
        self.io.holding.set(hold, self.now_ms);
        !is_paused
    }

    /// When the client was last known to be alive. While its socket is not read, its heartbeats
    /// cannot be seen, so it counts as alive as long as it reads its output, or has none to read.
    pub(super) fn last_alive_ms(&self) -> u64 {
        match self.io.is_paused {
            false => self.io.received_ms.max(self.io.pause_changed_ms),
            true if self.io.output.is_empty() => self.now_ms,
            true => self.io.written_ms.max(self.io.pause_changed_ms),
        }
    }

    /// Sets the cluster's memory and disk alarms. Clients that only consume are not affected.
    pub fn set_alarms(&mut self, alarms: ActiveAlarms) {
        self.io.alarms = alarms;
        if !alarms.is_any()
            && std::mem::take(&mut self.io.is_blocked)
            && self.phase == Phase::Running
        {
            self.events.push_back(Event::Unblocked);
        }
    }

    /// Whether a client that publishes has to be [blocked](Session::block).
    #[inline]
    pub fn is_alarmed(&self) -> bool {
        self.io.alarms.is_any()
    }

    /// Takes no further input until the alarms are over. Returns the reason, for the client.
    pub fn block(&mut self) -> &'static str {
        self.io.is_blocked = true;
        self.io.alarms.reason()
    }

    #[inline]
    pub(crate) fn is_blocked(&self) -> bool {
        self.io.is_blocked && self.phase == Phase::Running
    }

    /// The bytes to be written to the socket.
    pub fn output(&self) -> &Output {
        &self.io.output
    }

    #[inline]
    pub fn output_mut(&mut self) -> &mut Output {
        &mut self.io.output
    }

    /// How many bytes wait for the socket.
    #[inline]
    pub fn output_len(&self) -> usize {
        self.io.output.len()
    }

    fn output_end(&self) -> u64 {
        self.io.traffic.send_oct + self.io.output.len() as u64
    }

    /// Has the queue told when the delivery at the end of the output is written. Without output, it
    /// is passed on already.
    #[inline]
    pub(super) fn track_delivery(&mut self, sent: SentDelivery) {
        match self.io.output.is_empty() {
            true => self.delivered(sent),
            false => self.io.deliveries.push_back((self.output_end(), sent)),
        }
    }

    /// Acknowledges a settled link's deliveries that are still in the output, so that its end does
    /// not requeue them.
    pub(super) fn ack_unwritten(&mut self, id: u32, consumer: &Consumer) {
        if !(consumer.is_link && consumer.no_ack) {
            return;
        }
        self.add_work(self.io.deliveries.len() / ENTRIES_PER_STEP);
        for (_, sent) in &mut self.io.deliveries {
            if let Some(message) = sent.message.take_if(|_| sent.consumer == id) {
                self.queues
                    .settle(Outcome::Ack, sent.group, message, id, self.now_ms);
            }
        }
    }

    /// Counts the direct reply at the end of the output as unread until it is written.
    pub(super) fn track_reply(&mut self, guard: CountGuard) {
        self.io.replies.push_back((self.output_end(), guard));
    }

    /// Removes `written` bytes from the output, and reports the deliveries among them to their
    /// queues.
    pub fn on_written(&mut self, written: usize) {
        let io = &mut self.io;
        io.sent_ms = self.now_ms;
        io.written_ms = self.now_ms;
        io.traffic.send_oct += written as u64;
        io.traffic.send_cnt += 1;
        io.output.advance(written);
        self.memory
            .unread
            .set(io.output.len() + self.memory.untaken);
        let sent = io.traffic.send_oct;
        while io.replies.front().is_some_and(|(end, _)| *end <= sent) {
            io.replies.pop_front();
        }
        while let Some(&(end, delivery)) = self.io.deliveries.front()
            && end <= sent
        {
            self.io.deliveries.pop_front();
            self.delivered(delivery);
        }
    }
}

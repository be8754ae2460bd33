//! A session's view of its socket: whether it is read, when the client was last heard from, and
//! what waits to be written. [`input`](super::input) takes the frames from what was read.
//!
//! A *turn* is one pass in which a session handles what is waiting for it, such as the bytes of one
//! socket read. The *shell* is the code that runs a session and does its IO. The *protocol* is the
//! code that translates between the client's wire protocol and the session. The node's *lease* is
//! the time for which it may route by its own copy of the metadata.

use std::collections::VecDeque;

use bytes::BytesMut;
use warren_directory::alarms::ActiveAlarms;
use warren_directory::direct_reply::CountGuard;
use warren_directory::statistics::Traffic;
use warren_machines::auth::PlainCredentials;
use warren_model::output::{Output, Sink as _};
use warren_proto::GroupId;
use warren_proto::record::Outcome;

use super::events::Event;
use super::hold::{Hold, Holding};
use super::input::NextFrame;
use super::settle::ENTRIES_PER_STEP;
use super::{Consumer, Phase, Session};

/// What a session knows of its socket. All times are on the session's clock.
#[derive(Debug, Default)]
pub(super) struct Io {
    /// The bytes that wait for the socket.
    pub(super) output: Output,
    /// The bytes and frames that were read and written so far.
    pub(super) traffic: Traffic,
    /// The deliveries in the output, oldest first.
    deliveries: VecDeque<Unwritten<SentDelivery>>,
    /// The direct replies in the output, oldest first. Each counts towards the client's limit for
    /// unread replies until its guard is dropped.
    replies: VecDeque<Unwritten<CountGuard>>,

    /// Whether the first frame of the input waits, and why.
    pub(super) next_frame: NextFrame,

    /// The index in the metadata's log that this node must have reached to serve the client's
    /// latest input: [`View::required`](super::View::required) at the last socket read.
    pub(super) required: u64,
    /// The index in the metadata's log up to which this node serves clients:
    /// [`View::served`](super::View::served) at the turn's start.
    pub(super) reached: u64,
    /// Whether the node had its lease at the turn's start, and so could route by its own copy of
    /// the metadata.
    pub(super) has_lease: bool,
    /// Whether, at the turn's start, the node had stopped waiting for changes of the metadata that
    /// it lacks: [`View::has_given_up`](super::View::has_given_up).
    pub(super) has_given_up: bool,
    /// Whether a request or publish waits until the node has its lease on the metadata again.
    pub(super) awaits_lease: bool,

    /// Whether the shell has stopped reading the socket.
    is_paused: bool,
    /// When `is_paused` last changed.
    pause_changed_ms: u64,
    /// Why the socket is not read, for listings and metrics.
    pub(super) holding: Holding,
    /// The cluster's memory and disk alarms.
    alarms: ActiveAlarms,
    /// Whether the client has published during an alarm, so that its input waits for the alarm's
    /// end.
    is_blocked: bool,

    /// The interval in which the broker expects to hear from the client; 0: never.
    pub(super) heartbeat_ms: u64,
    /// The interval in which the client expects to hear from the broker; 0: never.
    pub(super) client_heartbeat_ms: u64,
    /// When the protocol was last given input, or the client answered a ping.
    received_ms: u64,
    /// When bytes were last written or a heartbeat was put into the output.
    pub(super) sent_ms: u64,
    /// When bytes were last written.
    pub(super) written_ms: u64,

    /// Set if the client has a WebSocket.
    upgrade: Option<Box<Upgrade>>,
    /// When the WebSocket was last sent a ping.
    pinged_ms: u64,
}

/// Something in the output that needs an action once the socket has taken its last byte.
#[derive(Debug)]
struct Unwritten<T> {
    /// The value that the connection's total of sent bytes has once the item is written.
    end_offset: u64,
    item: T,
}

/// A delivery on its way to the client.
#[derive(Clone, Copy, Debug)]
pub(super) struct SentDelivery {
    /// The id of the consumer that gets it.
    pub(super) consumer: u32,
    /// The queue that it comes from.
    pub(super) group: GroupId,
    /// The message's number in the queue. Only set if writing it to the socket acknowledges it
    /// (no-ack).
    pub(super) message: Option<u64>,
    /// The message's size as the queue counts it.
    pub(super) len: u32,
}

/// What a protocol must know of a transport that carries its frames in messages instead of a byte
/// stream, as WebSocket can.
#[derive(Debug)]
pub struct Upgrade {
    /// Writes the transport's message header. The protocol calls it before each of its frames.
    pub framing: Framing,
    /// The login that the client has given in its HTTP request.
    pub credentials: Option<PlainCredentials>,
}

/// A function that appends the header of a WebSocket message to the output, for a payload of this
/// kind and length in bytes.
pub type Framing = fn(&mut BytesMut, Payload, usize);

/// The kind of a WebSocket message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Payload {
    /// Text, which must be UTF-8.
    Text,
    /// Any bytes.
    Binary,
    /// A ping. A browser answers it even while the page's own code does not run.
    Ping,
}

// Reading the socket.
impl Session {
    /// Records that the protocol is about to get input, of which `new_bytes` were just read.
    pub(super) fn on_received(&mut self, new_bytes: usize) {
        self.io.received_ms = self.now_ms;
        self.io.traffic.recv_oct += new_bytes as u64;
        if new_bytes > 0 {
            // The process may have been frozen since the turn began. This input could then be newer
            // than the cached lease or routes, so they are read again.
            self.begin_turn(self.now_ms);
            self.io.required = self.view.required();
        }
    }

    /// Whether the shell should read the socket.
    pub fn wants_input(&self) -> bool {
        self.phase != Phase::Lost
            && !self.phase.holds_input()
            && !self.io.next_frame.awaits_protocol
            && !self.awaits_backend()
            && self.hold().is_none()
    }

    /// Why the socket of an open connection must not be read. Of several reasons, returns the one
    /// that operators are shown.
    pub fn hold(&self) -> Option<Hold> {
        if self.phase != Phase::Running {
            return None;
        }

        let limits = &self.limits;
        let memory = &self.memory;
        let output = &self.io.output;
        if self.is_blocked() {
            Some(Hold::Alarm)
        } else if self.awaits_backend() {
            Some(Hold::AuthBackend)
        } else if output.len() >= limits.output_bytes_max {
            Some(Hold::UnreadOutput)
        } else if !self.has_room() {
            Some(Hold::Commit)
        } else if self.awaits_metadata() {
            Some(Hold::Metadata)
        } else if memory.held >= limits.held_bytes_max || self.io.next_frame.awaits_protocol {
            Some(Hold::WaitingChannel)
        } else if self.replies_in_transit.is_paused() {
            Some(Hold::DirectReplies)
        } else if memory.buffers.exceeded_limit().is_some() {
            Some(Hold::InputBudget)
        } else if memory.back_pressure.is_paused() {
            Some(Hold::InFlightBudget)
        } else if !output.is_empty() && memory.unread.exceeded_limit().is_some() {
            Some(Hold::OutputBudget)
        } else {
            None
        }
    }

    /// Whether the queues have applied enough of the session's commands for it to send more.
    pub(super) fn has_room(&self) -> bool {
        self.queues.unapplied_bytes() < self.limits.unapplied_bytes_max
            && self.queues.unapplied_commands() < self.limits.unapplied_commands_max
            && !self.has_deferred_publishes()
    }

    /// Decides whether the shell reads the socket until the session runs again, and returns true if
    /// so. Records the decision for the heartbeat timeout and for the metrics.
    pub fn decide_reading(&mut self) -> bool {
        let is_paused = !self.wants_input();
        if is_paused != self.io.is_paused {
            self.io.is_paused = is_paused;
            self.io.pause_changed_ms = self.now_ms;
        }

        let hold = if is_paused { self.hold() } else { None };
        self.io.holding.set(hold, self.now_ms);
        !is_paused
    }

    /// When the client was last known to be alive. While its socket is not read, its heartbeats
    /// cannot be seen, so it counts as alive as long as it reads its output, or has none to read.
    pub(super) fn last_alive_ms(&self) -> u64 {
        let io = &self.io;
        if !io.is_paused {
            io.received_ms.max(io.pause_changed_ms)
        } else if io.output.is_empty() {
            self.now_ms
        } else {
            io.written_ms.max(io.pause_changed_ms)
        }
    }
}

// Alarms.
impl Session {
    /// Sets the cluster's memory and disk alarms, and unblocks the client if none is left. Clients
    /// that only consume are not affected.
    pub fn set_alarms(&mut self, alarms: ActiveAlarms) {
        self.io.alarms = alarms;
        if alarms.is_any() || !self.io.is_blocked {
            return;
        }

        self.io.is_blocked = false;
        if self.phase == Phase::Running {
            self.events.push_back(Event::Unblocked);
        }
    }

    /// Whether the cluster has a memory or disk alarm, so that a client that publishes has to be
    /// [blocked](Session::block).
    #[inline]
    pub fn is_alarmed(&self) -> bool {
        self.io.alarms.is_any()
    }

    /// Blocks a client that publishes during a memory or disk alarm: its further input waits until
    /// the alarms are over. Returns the reason, to be told to the client.
    pub fn block(&mut self) -> &'static str {
        self.io.is_blocked = true;
        self.io.alarms.reason()
    }

    /// Whether the input of an open connection waits for the end of an alarm.
    #[inline]
    pub(crate) fn is_blocked(&self) -> bool {
        self.io.is_blocked && self.phase == Phase::Running
    }
}

// Writing to the socket.
impl Session {
    /// The bytes to be written to the socket.
    pub fn output(&self) -> &Output {
        &self.io.output
    }

    /// The bytes to be written to the socket, to which the protocol appends its frames.
    #[inline]
    pub fn output_mut(&mut self) -> &mut Output {
        &mut self.io.output
    }

    /// How many bytes wait for the socket.
    #[inline]
    pub fn output_len(&self) -> usize {
        self.io.output.len()
    }

    /// The number of bytes that the connection will have sent once the present output is written.
    fn output_end_offset(&self) -> u64 {
        self.io.traffic.send_oct + self.io.output.len() as u64
    }

    /// Arranges for the queue to be told when the delivery at the end of the output is written. If
    /// the output is empty, the client is part of the broker and has the delivery already.
    #[inline]
    pub(super) fn track_delivery(&mut self, delivery: SentDelivery) {
        if self.io.output.is_empty() {
            self.delivered(delivery);
        } else {
            self.io.deliveries.push_back(Unwritten {
                end_offset: self.output_end_offset(),
                item: delivery,
            });
        }
    }

    /// Counts the direct reply at the end of the output as unread until it is written.
    pub(super) fn track_reply(&mut self, guard: CountGuard) {
        self.io.replies.push_back(Unwritten {
            end_offset: self.output_end_offset(),
            item: guard,
        });
    }

    /// If the consumer is an AMQP 1.0 link whose deliveries need no acknowledgement, acknowledges
    /// those deliveries that are still in the output, so that the link's end does not requeue them.
    pub(super) fn ack_unwritten(&mut self, consumer_id: u32, consumer: &Consumer) {
        if !(consumer.is_link && consumer.no_ack) {
            return;
        }

        self.add_work(self.io.deliveries.len() / ENTRIES_PER_STEP);
        for unwritten in &mut self.io.deliveries {
            let delivery = &mut unwritten.item;
            if delivery.consumer != consumer_id {
                continue;
            }
            // Without its number, the message is not acknowledged again when it is written.
            if let Some(message) = delivery.message.take() {
                self.queues.settle(
                    Outcome::Ack,
                    delivery.group,
                    message,
                    consumer_id,
                    self.now_ms,
                );
            }
        }
    }

    /// Removes the bytes that the socket has taken from the output, and reports the deliveries
    /// among them to their queues.
    pub fn on_written(&mut self, written_bytes: usize) {
        let io = &mut self.io;
        io.sent_ms = self.now_ms;
        io.written_ms = self.now_ms;
        io.traffic.send_oct += written_bytes as u64;
        io.traffic.send_cnt += 1;
        io.output.advance(written_bytes);
        let unread_bytes = io.output.len() + self.memory.untaken;
        self.memory.unread.set(unread_bytes);

        let sent_offset = io.traffic.send_oct;
        while let Some(reply) = io.replies.front()
            && reply.end_offset <= sent_offset
        {
            io.replies.pop_front();
        }

        while let Some(unwritten) = self.io.deliveries.front()
            && unwritten.end_offset <= sent_offset
        {
            let delivery = unwritten.item;
            self.io.deliveries.pop_front();
            self.delivered(delivery);
        }
    }
}

// WebSocket.
impl Session {
    /// Records that the client's HTTP connection has become a WebSocket.
    pub fn on_upgraded(&mut self, upgrade: Upgrade) {
        self.io.upgrade = Some(Box::new(upgrade));
    }

    /// The WebSocket layer that carries the protocol's frames as messages; `None` if the output is
    /// a plain byte stream.
    #[inline]
    pub fn upgrade(&self) -> Option<&Upgrade> {
        self.io.upgrade.as_deref()
    }

    /// Sends one ping to a WebSocket client whose heartbeat is a quarter of its interval late.
    /// Browsers slow down the timers of hidden pages, but still answer pings.
    pub(super) fn ping_if_late(&mut self) {
        let alive_ms = self.last_alive_ms();
        let io = &mut self.io;
        let Some(upgrade) = &io.upgrade else {
            return;
        };

        let is_late = io.heartbeat_ms > 0 && self.now_ms >= alive_ms + io.heartbeat_ms * 5 / 4;
        let has_pinged = io.pinged_ms > alive_ms;
        if is_late && !has_pinged {
            (upgrade.framing)(io.output.buffer(), Payload::Ping, 0);
            io.pinged_ms = self.now_ms;
        }
    }

    /// Counts the client's answer to a ping as a heartbeat.
    pub fn on_pong(&mut self) {
        self.io.received_ms = self.now_ms;
    }
}

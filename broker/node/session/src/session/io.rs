//! A session's view of its socket: whether it is read, when the client was last heard from, and
//! what waits to be written. [`input`](super::input) takes the frames from what was read.
//!
//! A *turn* is one pass in which a session handles what is waiting for it, such as the bytes of one
//! socket read. The *shell* is the code that runs a session and does its IO. The *protocol* is the
//! code that translates between the client's wire protocol and the session. The node's *lease* is
//! the time for which it may route by its own copy of the metadata.

use std::collections::VecDeque;
use std::net::IpAddr;

use bytes::BytesMut;
use warren_directory::alarms::ActiveAlarms;
use warren_directory::direct_reply::ByteCountGuard;
use warren_directory::statistics::Traffic;
use warren_machines::auth::{PlainCredentials, address_of_foreign_page};
use warren_model::output::{Output, Sink as _};
use warren_proto::record::Outcome;
use warren_proto::{GroupId, MessageNumber};

use super::events::Event;
use super::hold::{PauseReason, PauseTracker};
use super::input::NextFrameState;
use super::settle::DELIVERIES_PER_WORK_STEP;
use super::{Consumer, Phase, Session};

/// What a session knows of its socket. All times are on the session's clock.
#[derive(Debug, Default)]
pub(super) struct SocketState {
    /// The bytes that wait for the socket.
    pub(super) output: Output,
    /// The bytes and frames that were read and written so far.
    pub(super) traffic: Traffic,
    /// The deliveries in the output, oldest first.
    unwritten_deliveries: VecDeque<UnwrittenItem<OutgoingDelivery>>,
    /// The direct replies in the output, oldest first. Each counts towards the client's limit for
    /// unread replies until its guard is dropped.
    unwritten_replies: VecDeque<UnwrittenItem<ByteCountGuard>>,

    /// Whether the first frame of the input waits, and why.
    pub(super) next_frame: NextFrameState,

    /// The index in the metadata's log that this node must have reached to serve the client's
    /// latest input: [`View::required_index`](super::View::required_index) at the last socket read.
    pub(super) required_metadata_index: u64,
    /// The index in the metadata's log up to which this node serves clients:
    /// [`View::serving_index`](super::View::serving_index) at the turn's start.
    pub(super) served_metadata_index: u64,
    /// Whether the node had its lease at the turn's start, and so could route by its own copy of
    /// the metadata.
    pub(super) has_read_lease: bool,
    /// Whether, at the turn's start, the node had stopped waiting for changes of the metadata that
    /// it lacks: [`View::is_serving_stale_catalog`](super::View::is_serving_stale_catalog).
    pub(super) has_metadata_wait_expired: bool,
    /// Whether a request or publish waits until the node has its lease on the metadata again.
    pub(super) awaits_read_lease: bool,

    /// Whether the shell has stopped reading the socket.
    is_reading_paused: bool,
    /// When `is_paused` last changed.
    pause_changed_at_ms: u64,
    /// Why the socket is not read, for listings and metrics.
    pub(super) pause_tracker: PauseTracker,
    /// The cluster's memory and disk alarms.
    alarms: ActiveAlarms,
    /// Whether the client has published during an alarm, so that its input waits for the alarm's
    /// end.
    is_blocked_by_alarm: bool,

    /// The interval in which the broker expects to hear from the client; 0: never.
    pub(super) incoming_heartbeat_ms: u64,
    /// The interval in which the client expects to hear from the broker; 0: never.
    pub(super) outgoing_heartbeat_ms: u64,
    /// When the protocol was last given input, or the client answered a ping.
    last_received_at_ms: u64,
    /// When bytes were last written or a heartbeat was put into the output.
    pub(super) last_sent_at_ms: u64,
    /// When bytes were last written.
    pub(super) last_written_at_ms: u64,

    /// Set if the client has a WebSocket.
    websocket: Option<Box<WebSocketUpgrade>>,
    /// Whether a browser has connected for a web page that is not from this machine, and not listed.
    is_foreign_page: bool,
    /// When the WebSocket was last sent a ping.
    last_ping_at_ms: u64,
}

/// Something in the output that needs an action once the socket has taken its last byte.
#[derive(Debug)]
struct UnwrittenItem<T> {
    /// The value that the connection's total of sent bytes has once the item is written.
    end_offset: u64,
    item: T,
}

/// A delivery that was put into the client's output.
#[derive(Clone, Copy, Debug)]
pub(super) struct OutgoingDelivery {
    /// The id of the consumer that gets it.
    pub(super) consumer: u32,
    /// The queue that it comes from.
    pub(super) group: GroupId,
    /// The message's number in the queue. Only set if writing it to the socket acknowledges it
    /// (no-ack).
    pub(super) auto_ack_seq: Option<MessageNumber>,
    /// The message's size as the queue counts it.
    pub(super) payload_bytes: u32,
}

/// What a protocol must know of a transport that carries its frames in messages instead of a byte
/// stream, as WebSocket can.
#[derive(Debug)]
pub struct WebSocketUpgrade {
    /// Writes the transport's message header. The protocol calls it before each of its frames.
    pub write_header: WebSocketHeaderWriter,
    /// The login that the client has given in its HTTP request.
    pub credentials: Option<PlainCredentials>,
}

/// A function that appends the header of a WebSocket message to the output, for a payload of this
/// kind and length in bytes.
pub type WebSocketHeaderWriter = fn(&mut BytesMut, WebSocketMessageKind, usize);

/// The kind of a WebSocket message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WebSocketMessageKind {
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
        self.io.last_received_at_ms = self.now_ms;
        self.io.traffic.recv_oct += new_bytes as u64;
        if new_bytes > 0 {
            // The process may have been frozen since the turn began. This input could then be newer
            // than the cached lease or routes, so they are read again.
            self.begin_turn(self.now_ms);
            self.io.required_metadata_index = self.metadata_view.required_index();
        }
    }

    /// Whether the shell should read the socket.
    pub fn wants_input(&self) -> bool {
        self.phase != Phase::Disconnected
            && !self.phase.pauses_input()
            && !self.io.next_frame.awaits_protocol
            && !self.awaits_backend()
            && self.pause_reason().is_none()
    }

    /// Why the socket of an open connection must not be read. Of several reasons, returns the one
    /// that operators are shown.
    pub fn pause_reason(&self) -> Option<PauseReason> {
        if self.phase != Phase::Running {
            return None;
        }

        let limits = &self.limits;
        let memory = &self.memory;
        let output = &self.io.output;
        if self.is_blocked_by_alarm() {
            Some(PauseReason::Alarm)
        } else if self.awaits_backend() {
            Some(PauseReason::AuthBackend)
        } else if output.len() >= limits.output_bytes_max {
            Some(PauseReason::UnreadOutput)
        } else if !self.is_below_unapplied_limits() {
            Some(PauseReason::Commit)
        } else if self.awaits_metadata() {
            Some(PauseReason::Metadata)
        } else if memory.buffered_frame_bytes >= limits.buffered_frame_bytes_max
            || self.io.next_frame.awaits_protocol
        {
            Some(PauseReason::WaitingChannel)
        } else if self.replies_in_transit.is_paused() {
            Some(PauseReason::DirectReplies)
        } else if memory.input.exceeded_limit().is_some() {
            Some(PauseReason::InputBudget)
        } else if memory.back_pressure.is_paused() {
            Some(PauseReason::InFlightBudget)
        } else if !output.is_empty() && memory.unread_output.exceeded_limit().is_some() {
            Some(PauseReason::OutputBudget)
        } else {
            None
        }
    }

    /// Whether the session's unapplied bytes and commands are below their limits and no publish is
    /// deferred, so that it may send more to its queues.
    pub(super) fn is_below_unapplied_limits(&self) -> bool {
        self.queues.unapplied_bytes() < self.limits.unapplied_bytes_max
            && self.queues.unapplied_commands() < self.limits.unapplied_commands_max
            && !self.has_deferred_publishes()
    }

    /// Decides whether the shell reads the socket until the session runs again, and returns true if
    /// so. Records the decision for the heartbeat timeout and for the metrics.
    pub fn update_read_pause(&mut self) -> bool {
        let is_paused = !self.wants_input();
        if is_paused != self.io.is_reading_paused {
            self.io.is_reading_paused = is_paused;
            self.io.pause_changed_at_ms = self.now_ms;
        }

        let hold = if is_paused { self.pause_reason() } else { None };
        self.io.pause_tracker.set_reason(hold, self.now_ms);
        !is_paused
    }

    /// When the client was last known to be alive. While its socket is not read, its heartbeats
    /// cannot be seen, so it counts as alive as long as it reads its output, or has none to read.
    pub(super) fn last_alive_at_ms(&self) -> u64 {
        let io = &self.io;
        if !io.is_reading_paused {
            io.last_received_at_ms.max(io.pause_changed_at_ms)
        } else if io.output.is_empty() {
            self.now_ms
        } else {
            io.last_written_at_ms.max(io.pause_changed_at_ms)
        }
    }
}

// Alarms.
impl Session {
    /// Sets the cluster's memory and disk alarms, and unblocks the client if none is left. Clients
    /// that only consume are not affected.
    pub fn set_alarms(&mut self, alarms: ActiveAlarms) {
        self.io.alarms = alarms;
        if alarms.is_any_active() || !self.io.is_blocked_by_alarm {
            return;
        }

        self.io.is_blocked_by_alarm = false;
        if self.phase == Phase::Running {
            self.pending_events.push_back(Event::Unblocked);
        }
    }

    /// Whether the cluster has a memory or disk alarm, so that a client that publishes has to be
    /// [blocked](Session::block_for_alarm).
    #[inline]
    pub fn has_resource_alarm(&self) -> bool {
        self.io.alarms.is_any_active()
    }

    /// Blocks a client that publishes during a memory or disk alarm: its further input waits until
    /// the alarms are over. Returns the reason, to be told to the client.
    pub fn block_for_alarm(&mut self) -> &'static str {
        self.io.is_blocked_by_alarm = true;
        self.io.alarms.blocked_reason()
    }

    /// Whether the input of an open connection waits for the end of an alarm.
    #[inline]
    pub(crate) fn is_blocked_by_alarm(&self) -> bool {
        self.io.is_blocked_by_alarm && self.phase == Phase::Running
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
    pub(super) fn track_unwritten_delivery(&mut self, delivery: OutgoingDelivery) {
        if self.io.output.is_empty() {
            self.on_delivery_written(delivery);
        } else {
            self.io.unwritten_deliveries.push_back(UnwrittenItem {
                end_offset: self.output_end_offset(),
                item: delivery,
            });
        }
    }

    /// Counts the direct reply at the end of the output as unread until it is written.
    pub(super) fn track_unwritten_reply(&mut self, guard: ByteCountGuard) {
        self.io.unwritten_replies.push_back(UnwrittenItem {
            end_offset: self.output_end_offset(),
            item: guard,
        });
    }

    /// If the consumer is an AMQP 1.0 link whose deliveries need no acknowledgement, acknowledges
    /// those deliveries that are still in the output, so that the link's end does not requeue them.
    pub(super) fn ack_unwritten_deliveries(&mut self, consumer_id: u32, consumer: &Consumer) {
        if !(consumer.has_link_credit && consumer.no_ack) {
            return;
        }

        self.add_work_steps(self.io.unwritten_deliveries.len() / DELIVERIES_PER_WORK_STEP);
        for unwritten in &mut self.io.unwritten_deliveries {
            let delivery = &mut unwritten.item;
            if delivery.consumer != consumer_id {
                continue;
            }
            // Without its number, the message is not acknowledged again when it is written.
            if let Some(message) = delivery.auto_ack_seq.take() {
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
        io.last_sent_at_ms = self.now_ms;
        io.last_written_at_ms = self.now_ms;
        io.traffic.send_oct += written_bytes as u64;
        io.traffic.send_cnt += 1;
        io.output.advance(written_bytes);
        let unread_bytes = io.output.len() + self.memory.queued_delivery_bytes;
        self.memory.unread_output.set(unread_bytes);

        let sent_offset = io.traffic.send_oct;
        while let Some(reply) = io.unwritten_replies.front()
            && reply.end_offset <= sent_offset
        {
            io.unwritten_replies.pop_front();
        }

        while let Some(unwritten) = self.io.unwritten_deliveries.front()
            && unwritten.end_offset <= sent_offset
        {
            let delivery = unwritten.item;
            self.io.unwritten_deliveries.pop_front();
            self.on_delivery_written(delivery);
        }
    }
}

// WebSocket.
impl Session {
    /// Records that the client's HTTP connection has become a WebSocket.
    pub fn on_websocket_upgraded(&mut self, upgrade: WebSocketUpgrade) {
        self.io.websocket = Some(Box::new(upgrade));
    }

    /// Records that the client is a browser that has connected for a foreign web page.
    pub fn on_foreign_page(&mut self) {
        self.io.is_foreign_page = true;
    }

    /// The address by which the rule for loopback users judges the client.
    pub fn login_address(&self) -> IpAddr {
        let peer = self.endpoints.peer.ip();
        if self.io.is_foreign_page {
            address_of_foreign_page(peer)
        } else {
            peer
        }
    }

    /// The WebSocket layer that carries the protocol's frames as messages; `None` if the output is
    /// a plain byte stream.
    #[inline]
    pub fn websocket(&self) -> Option<&WebSocketUpgrade> {
        self.io.websocket.as_deref()
    }

    /// Sends one ping to a WebSocket client whose heartbeat is a quarter of its interval late.
    /// Browsers slow down the timers of hidden pages, but still answer pings.
    pub(super) fn ping_if_heartbeat_late(&mut self) {
        let alive_ms = self.last_alive_at_ms();
        let io = &mut self.io;
        let Some(upgrade) = &io.websocket else {
            return;
        };

        let is_late = io.incoming_heartbeat_ms > 0
            && self.now_ms >= alive_ms + io.incoming_heartbeat_ms * 5 / 4;
        let has_pinged = io.last_ping_at_ms > alive_ms;
        if is_late && !has_pinged {
            (upgrade.write_header)(io.output.buffer(), WebSocketMessageKind::Ping, 0);
            io.last_ping_at_ms = self.now_ms;
        }
    }

    /// Counts the client's answer to a ping as a heartbeat.
    pub fn on_pong(&mut self) {
        self.io.last_received_at_ms = self.now_ms;
    }
}

//! One client connection: handshake, tuning, the table of channels, heartbeats and closing.
//!
//! [`Connection`] is the core. Its shell, `actor.rs`, owns the socket, the mailbox and the timer. The shell passes
//! bytes, events and the time to the core, and performs the effects that the core returns. The handling of one or more
//! events that are waiting together is a *turn*:
//!
//! ```text
//!          begin                                        end_turn
//!   turn:    |-- on_input / on_events / on_tick / ... -----|--> output bytes, batches for queues, effects
//! ```
//!
//! Frames are handled here, methods in the channel. A channel that waits for an answer holds its further frames while
//! the other channels continue. When a session ends, its queues are told only after they have applied everything that
//! it had sent.

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::BytesMut;
use rand::rngs::StdRng;
use rustc_hash::FxHashMap;
use warren_codec::amqp091::frame::{self, Frame, Kind};
use warren_codec::amqp091::method::peek_id;
use warren_codec::amqp091::{Fault, Method, ReplyCode};
use warren_core::exchange::TURN_STEPS_MAX;
use warren_core::metadata::View;
use warren_core::model::table::PackedTable;
use warren_core::name::{UserName, VhostName};
use warren_core::output::{Output, Sink as _};
use warren_core::queue::client::{ChannelId, QueueNotice};
use warren_proto::record::SessionId;

pub use self::certificate::Certificate;
use self::counts::{ConnectionCounts, CountedConnection};
pub use self::describe::{ConnectionInfo, Description};
pub use self::tls::TlsInfo;
use crate::budget::HeldMemory;
use crate::channel::client::Client;
use crate::channel::{Channel, ChannelInfo, Step};
use crate::direct_reply::{Registry, RegistryHandle};
use crate::session::catch_up::PublishCounts;
use crate::session::events::TICK_MS;
use crate::session::hold::{Hold, Holding};
pub use crate::session::{BatchSender, Effect, Limits, counts};
use crate::session::{Session, back_pressure, opening};

pub mod actor;
mod blocking;
mod certificate;
mod control;
mod describe;
mod ending;
mod events;
mod handshake;
mod linger;
mod memory;
pub mod registry;
mod report;
mod requests;
pub mod shell;
mod socket;
mod tls;

/// After a refused login or malformed input, the connection stays open this long, to slow down password guessing.
const REFUSED_MS: u64 = 3_000;
/// Maximum wait for connection.close-ok, and for the client to read the last output.
const CLOSE_OK_MS: u64 = 10_000;
/// The cost of opening a channel, in steps that count towards [`TURN_STEPS_MAX`].
const CHANNEL_OPEN_STEPS: u32 = 200;
/// Maximum frame size before tuning. connection.start-ok with many client properties must fit.
const FRAME_MAX_UNTUNED: u32 = 64 << 10;

/// The two addresses of the socket.
#[derive(Clone, Copy, Debug)]
pub struct Addresses {
    /// The client's address.
    pub peer: SocketAddr,
    /// This node's address.
    pub local: SocketAddr,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// Waits for the protocol header.
    Header,
    /// Waits for connection.start-ok.
    Start,
    /// The client's password is being checked. Further input stays in the buffer.
    CheckingPassword,
    /// Waits for connection.tune-ok.
    Tune,
    /// Waits for connection.open.
    Open,
    /// connection.open was received and a connection limit applies, so the connection waits for the other nodes'
    /// connection counts. Further input stays in the buffer.
    CheckingLimits,
    Running,
    /// The broker has sent connection.close and waits for connection.close-ok.
    Closing {
        until_ms: u64,
    },
    /// Input is discarded and nothing is sent until the socket is closed.
    Refused {
        until_ms: u64,
    },
    /// The client has sent connection.close. It is answered once the session has ended.
    Answering,
    /// Only the rest of the output is still written. `by_client`: the client has closed the connection, and the output
    /// ends with connection.close-ok.
    Closed {
        until_ms: u64,
        by_client: bool,
    },
    /// The socket is closed.
    Lost,
}

/// The steps in which a session ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Ending {
    No,
    /// Waits until the queues have applied what they were sent and the proposed metadata changes have an outcome.
    Draining {
        until_ms: u64,
    },
    /// Waits until the exclusive queues are deleted.
    Deleting {
        until_ms: u64,
    },
    Done,
}

/// The protocol state of one client connection. It takes bytes, events and the time, and does no IO itself.
pub struct Connection {
    phase: Phase,
    ending: Ending,
    client: Client,
    /// The connections and channels of this node, for limits.
    counts: Arc<ConnectionCounts>,
    /// Includes this connection in `counts`, from connection.open to its end.
    counted: Option<CountedConnection>,
    channels: FxHashMap<u16, Channel>,
    /// Number of channel.open methods so far.
    openings: u32,
    /// Total size of the frames that channels buffer while they wait for an answer.
    held_bytes: usize,
    /// The memory of this connection's buffers, counted towards the node-wide limit [`Limits::buffers`].
    buffers: HeldMemory,
    back_pressure: back_pressure::BackPressure,
    /// The memory of this connection's channels, consumers, unsettled deliveries, client properties, queue clients and
    /// cached routes, counted towards the node-wide limit [`Limits::declared`].
    declared: HeldMemory,
    /// The output that the client has not read, counted towards the node-wide limit [`Limits::unread`].
    unread: HeldMemory,
    /// When the output was last empty.
    unread_since_ms: u64,
    /// The memory of the connection's channels, consumers and unsettled deliveries after the last turn.
    opened_bytes: usize,
    requests: requests::Requests,
    /// The channel of the last frame.
    last_channel: u16,
    /// Channels that have stopped waiting, and may handle their buffered frames at the end of the turn.
    resumable: Vec<u16>,
    /// The last turn stopped before the end of the input.
    has_input_left: bool,
    /// A reusable buffer for the session's notices to the channels.
    notices: Vec<QueueNotice>,
    addresses: Addresses,
    accepted_ms: u64,
    /// When the socket last had input.
    received_ms: u64,
    /// When bytes were last written or a heartbeat was put into the output.
    sent_ms: u64,
    /// When bytes were last written to the socket.
    written_ms: u64,
    /// The negotiated heartbeat interval; 0: no heartbeats.
    heartbeat_ms: u64,
    channel_max: u16,
    /// The identity that the client claims, kept while its password is being checked.
    identity: Option<handshake::Identity>,
    /// The SASL mechanism of the login; empty until it has succeeded.
    mechanism: &'static str,
    /// The result of the TLS handshake; `None` without TLS and before the handshake is complete.
    tls: Option<TlsInfo>,
    client_properties: PackedTable,
    /// Whether the shell reads the socket.
    reading: bool,
    /// When `reading` last changed.
    reading_changed_ms: u64,
    holding: Holding,
    blocking: blocking::Blocking,
    /// The error that answers connection.open, if the listener accepted the socket only to report that error.
    refusal: Option<Fault>,
    counters: Counters,
}

#[derive(Clone, Copy, Debug, Default)]
struct Counters {
    bytes_in: u64,
    frames_in: u64,
    bytes_out: u64,
    writes: u64,
    connected_at_ms: u64,
}

impl Connection {
    /// A connection that was just accepted. `unix_ms` is the wall-clock time, for listings only.
    pub fn new(
        limits: Arc<Limits>,
        id: SessionId,
        addresses: Addresses,
        view: View,
        rng: StdRng,
        now_ms: u64,
        unix_ms: u64,
    ) -> Self {
        let buffers = HeldMemory::new(limits.buffers.clone());
        let back_pressure = back_pressure::BackPressure::new(limits.in_flight.clone());
        let unread = HeldMemory::new(limits.unread.clone());
        let declared = HeldMemory::new(limits.declared.clone());
        let mut session = Session::new(limits, id, view, rng, now_ms);
        session.addresses = Some((addresses.peer, addresses.local));
        Self {
            phase: Phase::Header,
            ending: Ending::No,
            channel_max: session.limits.channel_max,
            client: Client::new(session),
            counts: Arc::default(),
            counted: None,
            channels: FxHashMap::default(),
            openings: 0,
            held_bytes: 0,
            buffers,
            declared,
            unread,
            back_pressure,
            unread_since_ms: now_ms,
            opened_bytes: 0,
            requests: requests::Requests::default(),
            last_channel: 0,
            resumable: Vec::new(),
            has_input_left: false,
            notices: Vec::new(),
            addresses,
            accepted_ms: now_ms,
            received_ms: now_ms,
            sent_ms: now_ms,
            written_ms: now_ms,
            heartbeat_ms: 0,
            identity: None,
            mechanism: "",
            tls: None,
            client_properties: PackedTable::default(),
            reading: true,
            holding: Holding::default(),
            reading_changed_ms: now_ms,
            blocking: blocking::Blocking::default(),
            refusal: None,
            counters: Counters {
                connected_at_ms: unix_ms,
                ..Counters::default()
            },
        }
    }

    /// Makes the connection answer connection.open with this fault.
    pub fn refuse_open(&mut self, fault: Fault) {
        self.refusal = Some(fault);
    }

    /// The TLS handshake is complete.
    pub fn on_tls_established(&mut self, info: TlsInfo) {
        self.tls = Some(info);
    }

    /// Sets the counters of publishes that all connections of the node share.
    pub fn share_publish_counts(&mut self, publish_counts: Arc<PublishCounts>) {
        self.client.session.queues.publish_counts = publish_counts;
    }

    /// Sets the counts of connections and channels that all connections of the node share.
    pub fn share_counts(&mut self, counts: Arc<ConnectionCounts>) {
        self.counts = counts;
    }

    /// The virtual host and user whose connections [`Effect::CountConnections`] asks the other nodes to count.
    pub(crate) fn counted(&self) -> (VhostName, UserName) {
        (self.client.session.vhost.clone(), self.client.session.user.clone())
    }

    /// Sets the registry of direct reply-to consumers that all connections of the node share.
    pub fn share_replies(&mut self, registry: Arc<Registry>) {
        self.client.session.replies = RegistryHandle::new(registry);
    }

    /// The session's identity.
    pub fn id(&self) -> SessionId {
        self.client.session.id
    }

    /// The virtual host of connection.open.
    pub fn vhost(&self) -> &str {
        &self.client.session.vhost
    }

    /// Begins a turn, or continues it with the current time and metadata.
    pub fn begin(&mut self, now_ms: u64) {
        self.client.session.begin_turn(now_ms);
    }

    /// Handles input from the socket, of which `read` bytes are new. Leaves an incomplete frame in `input`, and
    /// complete ones if the turn has reached its limit of work.
    pub fn on_input(&mut self, input: &mut BytesMut, read: usize) {
        self.received_ms = self.client.session.now_ms;
        self.counters.bytes_in += read as u64;
        loop {
            // Input also waits while a large message has not been sent to all its queues: a later connection.close must
            // not overtake the publish.
            let must_pause = self.client.session.work >= TURN_STEPS_MAX || self.client.session.has_deferred_publishes();
            self.has_input_left = (must_pause || self.is_blocked()) && !input.is_empty();
            if self.has_input_left {
                return;
            }
            match self.phase {
                Phase::Header => {
                    if input.len() < frame::PROTOCOL_HEADER.len() {
                        return;
                    }
                    self.on_header(
                        &input[..frame::PROTOCOL_HEADER.len()] == frame::PROTOCOL_HEADER.as_slice(),
                        input,
                    );
                }
                Phase::Refused { .. } | Phase::Answering | Phase::Closed { .. } | Phase::Lost => return input.clear(),
                Phase::CheckingPassword | Phase::CheckingLimits => return,
                Phase::Start | Phase::Tune | Phase::Open | Phase::Running | Phase::Closing { .. } => {
                    match frame::decode(input, self.client.frame_max) {
                        Ok(Some(frame)) => self.on_frame(frame),
                        Ok(None) => return,
                        Err(error) => {
                            self.fault(0, Fault::from(error));
                            // Close without waiting for connection.close-ok: after a malformed frame, the start of the
                            // next one cannot be found.
                            self.refuse();
                        }
                    }
                }
            }
        }
    }

    fn on_frame(&mut self, frame: Frame) {
        self.counters.frames_in += 1;
        let number = frame.channel;
        if frame.kind == Kind::Heartbeat {
            if number != 0 {
                let text = "type 8, all octets = <<>>";
                self.fault(0, Fault::new(ReplyCode::UnexpectedFrame, text));
            } else if !frame.payload.is_empty() {
                let text = format!("type 8, {} octets: unknown_frame", frame.payload.len());
                self.fault(0, Fault::new(ReplyCode::FrameError, text));
            }
            return;
        }
        if number == 0 {
            return self.on_control_frame(&frame);
        }
        match self.phase {
            Phase::Running => {
                if self.client.alarms.is_any() {
                    self.block_if_publishing(&frame);
                }
                self.on_channel_frame(frame);
            }
            Phase::Closing { .. } => {}
            _ => self.fault(
                0,
                Fault::new(ReplyCode::ChannelError, "frame on a channel before connection.open"),
            ),
        }
    }

    fn on_channel_frame(&mut self, frame: Frame) {
        let number = frame.channel;
        let previous = std::mem::replace(&mut self.last_channel, number);
        if previous != number
            && let Some(channel) = self.channels.get_mut(&previous)
        {
            channel.release_read_buffer();
        }
        let Some(channel) = self.channels.get(&number) else {
            return self.open_channel(&frame);
        };
        if !channel.must_hold_frames() && self.may_start(&frame) {
            self.run_channel(number, frame);
        } else if let Some(channel) = self.channels.get_mut(&number) {
            self.held_bytes += held_len(&frame);
            channel.hold(frame);
        }
    }

    fn run_channel(&mut self, number: u16, frame: Frame) {
        let Some(channel) = self.channels.get_mut(&number) else {
            return;
        };
        let step = if channel.is_closing() {
            Ok(channel.on_frame_while_closing(&frame))
        } else {
            channel.on_frame(&mut self.client, frame)
        };
        match step {
            Ok(Step::Continue) => {}
            Ok(Step::AnswerClose) => self.client.reply(number, &Method::ChannelCloseOk {}),
            Ok(Step::Close { answer }) => {
                if answer {
                    self.client.reply(number, &Method::ChannelCloseOk {});
                }
                let Some(mut channel) = self.channels.remove(&number) else {
                    return;
                };
                self.count_channels();
                channel.release(&mut self.client);
                self.client.session.tally.end_channel(channel.tally());
                // Frames that followed channel.close belong to a new channel that reuses this number.
                for frame in channel.into_held() {
                    self.held_bytes = self.held_bytes.saturating_sub(held_len(&frame));
                    self.on_channel_frame(frame);
                }
            }
            Err(fault) => self.fault(number, fault),
        }
    }

    fn open_channel(&mut self, frame: &Frame) {
        let number = frame.channel;
        let is_open =
            frame.kind == Kind::Method && matches!(Method::decode(&frame.payload), Ok(Method::ChannelOpen {}));
        if !is_open {
            let seen = peek_id(&frame.payload)
                .filter(|_| frame.kind == Kind::Method)
                .unwrap_or_default();
            return self.fault(
                0,
                Fault::new(ReplyCode::ChannelError, "expected 'channel.open'").of(seen),
            );
        }
        if self.channels.len() >= usize::from(self.channel_max) {
            let text = format!(
                "number of channels opened ({}) has reached the negotiated channel_max ({})",
                self.channels.len(),
                self.channel_max
            );
            return self.fault(0, Fault::new(ReplyCode::NotAllowed, text));
        }
        if let Err(refusal) = opening::check_node_channels(&self.client.session.limits, &self.counts) {
            return self.fault(0, refusal.into());
        }
        if let Err(text) = self.count_declared() {
            return self.fault(0, Fault::new(ReplyCode::ResourceError, text));
        }
        self.client.session.work += CHANNEL_OPEN_STEPS;
        self.openings = self.openings.wrapping_add(1);
        let id = ChannelId {
            number,
            opening: self.openings,
        };
        self.channels.insert(number, Channel::new(id));
        self.client.session.tally.channels_opened += 1;
        self.count_channels();
        let catalog = self.client.session.catalog();
        if opening::channels_max(&catalog, &self.client.session.user).is_some()
            && let Some(channel) = self.channels.get_mut(&number)
        {
            channel.wait_for_channel_count();
            self.client.session.effects.push(Effect::CountConnections(Some(id)));
            return;
        }
        self.client.reply(number, &Method::ChannelOpenOk {});
    }

    fn count_channels(&mut self) {
        if let Some(counted) = &mut self.counted {
            counted.set_channels(self.channels.len());
        }
    }

    /// Lets a channel continue after a successful tx.commit, or closes it after a failed one.
    fn resume_after_commit(&mut self, number: u16) {
        let channel = self.channels.get_mut(&number);
        match channel.and_then(|channel| channel.finish_commit(&mut self.client)) {
            None => {}
            Some(Ok(())) => self.resumable.push(number),
            Some(Err(fault)) => self.fault(number, fault),
        }
    }

    /// Handles timeouts and heartbeats.
    pub fn on_tick(&mut self) {
        let now_ms = self.client.session.now_ms;
        let mut notices = std::mem::take(&mut self.notices);
        self.client.session.on_tick(&mut notices);
        self.dispatch(&mut notices);
        self.notices = notices;
        match self.phase {
            Phase::Header
            | Phase::Start
            | Phase::CheckingPassword
            | Phase::Tune
            | Phase::Open
            | Phase::CheckingLimits
                if now_ms >= self.accepted_ms + self.client.session.limits.handshake_timeout_ms =>
            {
                tracing::warn!(peer = %self.addresses.peer, state = self.phase.name(), "handshake timed out");
                self.hang_up();
            }
            Phase::Running if self.heartbeat_ms > 0 => {
                // A blocked client that has hung up with data still unsent is only noticed when it is written to.
                let pause_ms = match self.is_blocked() {
                    true => blocking::HANG_UP_POLL_MS,
                    false => self.heartbeat_ms / 2,
                };
                if now_ms >= self.last_alive_ms() + 2 * self.heartbeat_ms {
                    tracing::warn!(peer = %self.addresses.peer, "missed heartbeats from the client");
                    self.hang_up();
                } else if now_ms >= self.sent_ms + pause_ms.min(self.heartbeat_ms / 2) && self.client.output.is_empty()
                {
                    frame::put_heartbeat(self.client.output.buffer());
                    self.sent_ms = now_ms;
                }
            }
            Phase::Closing { until_ms } | Phase::Refused { until_ms } | Phase::Closed { until_ms, .. }
                if now_ms >= until_ms =>
            {
                self.hang_up();
            }
            _ => {}
        }
        match self.ending {
            Ending::Draining { until_ms } if now_ms >= until_ms => {
                tracing::warn!(peer = %self.addresses.peer, "a connection ended before its queues had applied everything");
                self.finish_draining();
            }
            Ending::Deleting { until_ms } if now_ms >= until_ms => self.finish_session(),
            _ => {}
        }
    }

    /// Ends a turn: handles held frames of channels that can continue, writes confirms, and sends batches to queues.
    pub fn end_turn(&mut self, sender: &mut impl BatchSender) {
        while self.client.session.work < TURN_STEPS_MAX
            && let Some(number) = self.resumable.pop().or_else(|| self.next_waiting_request())
        {
            while let Some(frame) = self.channels.get(&number).and_then(Channel::next_held)
                && self.may_start(&frame)
                && let Some(channel) = self.channels.get_mut(&number)
            {
                channel.remove_held();
                self.held_bytes = self.held_bytes.saturating_sub(held_len(&frame));
                self.run_channel(number, frame);
                if self.client.session.work >= TURN_STEPS_MAX {
                    self.resumable.push(number);
                    break;
                }
            }
        }
        let mut confirming = std::mem::take(&mut self.client.channels_with_confirms);
        for number in confirming.drain(..) {
            if let Some(channel) = self.channels.get_mut(&number) {
                channel.write_confirms(&mut self.client);
            }
        }
        self.client.channels_with_confirms = confirming;
        for number in std::mem::take(&mut self.client.channels_to_rebalance) {
            if let Some(channel) = self.channels.get_mut(&number) {
                channel.end_turn(&mut self.client);
                if channel.finish_qos(&mut self.client) {
                    self.resumable.push(number);
                }
            }
        }
        self.flush(sender);
        // The flush may have sent a large message to the last of its queues. If so, handle the frames that waited
        // behind the message in a further turn.
        if !self.resumable.is_empty() && self.client.session.work < TURN_STEPS_MAX {
            return self.end_turn(sender);
        }
        self.client.session.end_turn();
        self.check_memory();
    }

    /// Whether the last turn has stopped at its limit of work. Once other connections of the thread have had a turn,
    /// the shell calls [`Connection::on_input`] again.
    pub fn has_unfinished_work(&self) -> bool {
        (self.has_input_left && !self.client.session.has_deferred_publishes() && !self.is_blocked())
            || !self.resumable.is_empty()
            || self.can_start_waiting_request()
    }

    /// Sends batches that were added after the turn's end.
    pub fn flush(&mut self, sender: &mut impl BatchSender) {
        let unwritten = self.unwritten();
        for id in self.client.session.flush(unwritten, sender) {
            if let Some(channel) = self.channels.get_mut(&id.number).filter(|channel| channel.id() == id) {
                channel.on_deferred_sent();
                self.resumable.push(id.number);
            }
        }
        if let Ending::Draining { .. } = self.ending
            && self.client.session.is_drained()
        {
            self.finish_draining();
        }
    }

    /// Whether the shell should read the socket. False as long as the client exceeds a limit.
    pub fn wants_input(&self) -> bool {
        match self.phase {
            Phase::Running => self.hold().is_none(),
            Phase::Lost | Phase::CheckingPassword | Phase::CheckingLimits => false,
            _ => true,
        }
    }

    /// Why the socket of an open connection must not be read.
    fn hold(&self) -> Option<Hold> {
        let session = &self.client.session;
        let holds = [
            (Hold::Alarm, self.is_blocked()),
            (
                Hold::UnreadOutput,
                self.client.output.len() >= session.limits.output_bytes_max,
            ),
            (Hold::Commit, !session.has_room()),
            (Hold::WaitingChannel, self.held_bytes >= session.limits.held_bytes_max),
            (Hold::DirectReplies, session.replies_in_transit.is_paused()),
            (Hold::InputBudget, self.buffers.exceeded_limit().is_some()),
            (Hold::InFlightBudget, self.back_pressure.is_paused()),
            (Hold::OutputBudget, self.unread.exceeded_limit().is_some()),
        ];
        holds.into_iter().find_map(|(hold, applies)| applies.then_some(hold))
    }

    /// Tells the core whether the shell reads the socket from now on. While it does not, the client's heartbeats cannot
    /// be seen, so the heartbeat timeout only applies to a client that stops reading its pending output.
    pub fn set_reading(&mut self, reading: bool) {
        if reading != self.reading {
            self.reading_changed_ms = self.client.session.now_ms;
        }
        self.reading = reading;
        let is_held = !reading && self.phase == Phase::Running;
        let hold = is_held.then(|| self.hold()).flatten();
        self.holding.set(hold, self.client.session.now_ms);
    }

    /// When the client was last known to be alive. While its socket is deliberately not read, a client counts as alive
    /// as long as it reads its output, or has none to read.
    fn last_alive_ms(&self) -> u64 {
        if self.reading {
            self.received_ms.max(self.reading_changed_ms)
        } else if self.client.output.is_empty() {
            self.client.session.now_ms
        } else {
            self.written_ms.max(self.reading_changed_ms)
        }
    }

    /// When [`Connection::on_tick`] has to be called next.
    pub fn next_tick_ms(&self) -> Option<u64> {
        let now_ms = self.client.session.now_ms;
        let queues = self.client.session.next_tick_ms();
        let requests = self.requests.has_waiting().then_some(now_ms + TICK_MS);
        let phase = match self.phase {
            Phase::Header
            | Phase::Start
            | Phase::CheckingPassword
            | Phase::Tune
            | Phase::Open
            | Phase::CheckingLimits => Some(self.accepted_ms + self.client.session.limits.handshake_timeout_ms),
            Phase::Running if self.heartbeat_ms > 0 => Some(now_ms + (self.heartbeat_ms / 4).max(250)),
            Phase::Closing { until_ms } | Phase::Refused { until_ms } | Phase::Closed { until_ms, .. } => {
                Some(until_ms)
            }
            _ => None,
        };
        let ending = match self.ending {
            Ending::Draining { until_ms } | Ending::Deleting { until_ms } => Some(until_ms),
            Ending::No | Ending::Done => None,
        };
        let report = self.client.session.tally.pace.next_check_ms();
        // Poll the node's memory usage, because other connections change it without notifying this one.
        let depends_on_node = !self.client.output.is_empty() || self.buffers.exceeded_limit().is_some();
        let memory = depends_on_node.then_some(now_ms + TICK_MS);
        [
            queues,
            requests,
            phase,
            ending,
            report,
            memory,
            self.is_blocked().then_some(now_ms + blocking::HANG_UP_POLL_MS),
            self.back_pressure.next_update_ms(),
            self.client.session.replies_in_transit.next_update_ms(now_ms),
        ]
        .into_iter()
        .flatten()
        .min()
    }

    /// The effects that the shell has to perform.
    pub fn take_effects(&mut self) -> Vec<Effect> {
        std::mem::take(&mut self.client.session.effects)
    }

    /// The bytes to be written to the socket.
    pub fn output(&self) -> &Output {
        &self.client.output
    }

    /// Removes `written` bytes from the output. Queues may have to be told about deliveries among them, so
    /// [`Connection::flush`] should follow.
    pub fn on_written(&mut self, written: usize) {
        self.sent_ms = self.client.session.now_ms;
        self.written_ms = self.client.session.now_ms;
        self.counters.bytes_out += written as u64;
        self.counters.writes += 1;
        self.client.advance(written);
        self.unread.set(self.client.output.len());
    }

    /// The state of the connection and its channels, for listings.
    pub fn describe(&self) -> Description {
        let limits = &self.client.session.limits;
        let channels = self.channels.values().map(Channel::describe);
        let mut channels: Vec<ChannelInfo> = channels.collect();
        channels.sort_unstable_by_key(|channel| channel.number);
        Description {
            connection: ConnectionInfo {
                session: self.client.session.id,
                name: format!("{} -> {}", self.addresses.peer, self.addresses.local),
                node: limits.node_name.clone(),
                user: self.client.session.user.clone(),
                vhost: self.client.session.vhost.clone(),
                peer: self.addresses.peer,
                local: self.addresses.local,
                state: if self.is_blocked() {
                    "blocked"
                } else {
                    self.phase.name()
                },
                channels: self.channels.len() as u32,
                protocol: "AMQP 0-9-1",
                auth_mechanism: self.mechanism,
                tls: self.tls.clone(),
                timeout_s: (self.heartbeat_ms / 1_000) as u16,
                frame_max: self.client.frame_max,
                channel_max: self.channel_max,
                client_properties: self.client_properties.unpack(),
                recv_oct: self.counters.bytes_in,
                recv_cnt: self.counters.frames_in,
                send_oct: self.counters.bytes_out,
                send_cnt: self.counters.writes,
                send_pend: self.client.output.len() as u64,
                unapplied_bytes: self.client.session.queues.unapplied_bytes() as u64,
                unapplied_commands: self.client.session.queues.unapplied_commands(),
                memory: (self.buffers.bytes() + self.unread.bytes() + self.declared.bytes()) as u64,
                hold: self.holding.get(),
                connected_at_ms: self.counters.connected_at_ms,
            },
            channels,
        }
    }
}

/// The bytes that a frame counts towards the limit on frames held for waiting channels.
fn held_len(frame: &Frame) -> usize {
    frame.payload.len() + size_of::<Frame>()
}

impl Phase {
    fn name(self) -> &'static str {
        match self {
            Self::Header | Self::Start | Self::CheckingPassword => "starting",
            Self::Tune => "tuning",
            Self::Open | Self::CheckingLimits => "opening",
            Self::Running => "running",
            Self::Closing { .. } | Self::Refused { .. } | Self::Answering => "closing",
            Self::Closed { .. } | Self::Lost => "closed",
        }
    }
}

#[cfg(test)]
mod tests;

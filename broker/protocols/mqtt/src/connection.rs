//! One MQTT connection: decodes packets, handles the events of its broker session, and reports
//! failures with the standard's reason codes.
//!
//! CONNECT, SUBSCRIBE, UNSUBSCRIBE and some publishes have to wait for the cluster. Such a packet
//! in progress is a *job*: see [jobs](job). Acknowledgements and pings overtake a job, and all
//! other packets stay in the input until it is done.
//!
//! The *store* is the hidden queue with the virtual host's MQTT sessions and retained messages. The
//! *inbox* is the queue through which this node's clean sessions get their messages.

use std::sync::Arc;

use bytes::BytesMut;
use warren_cluster::GroupId;
use warren_directory::statistics::ClientGauges;
use warren_machines::client::ChannelId;
use warren_model::name::{ClientId, RoutingKey};
use warren_session::session::describe::{Details, DeviceInfo};
use warren_session::session::{
    Buffered, End, Event, FrameReader, Measured, Name, Parcel, Performed, Protocol, Reason,
    Refusal, Session, read_frames,
};

use self::deliver::Deliveries;
use self::job::{Awaits, Job};
use self::publish::Publishes;
use self::retained::Retained;
use self::subscribe::Subscriptions;
use crate::NAMES;
use crate::codec::{Code, Fault, Packet, Properties, Version, kind, peek_len, peek_version};
use crate::settings::Settings;
use crate::wire::{Status, answer::Kind as Answer};

mod call;
mod connect;
mod deliver;
mod imported;
mod job;
mod publish;
mod retained;
mod subscribe;

/// The size limit for all packets after CONNECT but PUBLISH.
const CONTROL_SIZE_MAX: u32 = 1 << 20;

/// The number that marks a queue's reply to a request for the packet in progress.
const JOB: u8 = 0;

/// The number that marks the reply to a lookup of retained messages.
const LOOKUP: u8 = 1;

/// The number that marks the store's reply to a report of acknowledged deliveries (`Settle`).
const SETTLE: u8 = 2;

/// The most bytes that CONNACK or DISCONNECT needs beside the text of its Reason String.
const REASON_OVERHEAD_BYTES: usize = 16;

/// The protocol state of one client connection.
pub struct Connection {
    session: Session,
    settings: Arc<Settings>,
    state: State,
    client: Client,
    /// The session's only channel, which has confirms.
    channel: ChannelId,
    /// The group id of the virtual host's MQTT store; 0 until the connection has sent its Connect
    /// request there.
    store: GroupId,
    /// The bytes that have arrived of the incomplete packet in the input.
    unfinished: usize,
    /// The packet in progress, which waits for the cluster or for the user's backend.
    job: Option<Box<Job>>,
    /// Set from CONNACK until the client's first packet is done: when to stop waiting for that
    /// packet.
    first_packet_ms: Option<u64>,
    publishes: Publishes,
    subscriptions: Subscriptions,
    deliveries: Deliveries,
    retained: Retained,
}

/// How far a connection has come between CONNECT and its end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// Waits for CONNECT.
    New,
    /// The client waits for CONNACK.
    Connecting,
    /// The login was refused. The client gets a CONNACK with this code after a delay.
    Refused(Code),
    Connected,
    Ended,
}

/// What the client and the broker have agreed on.
#[derive(Default)]
struct Client {
    version: Version,
    id: ClientId,
    /// Whether the client is a bridge of mosquitto, which must not get its own messages back.
    is_bridge: bool,
    clean_start: bool,
    keep_alive_s: u16,
    expiry_s: u32,
    /// The routing key of the client's will, if it has one.
    will: Option<RoutingKey>,
    /// Whether the user may only connect through the loopback interface, and has not done so.
    violates_loopback_rule: bool,
    /// Whether the client's session can outlive a connection, or has done so. Then the store has
    /// its subscriptions and its messages.
    is_persistent: bool,
    /// The most deliveries that the client may have unacknowledged.
    window: u16,
    packet_size_max: u32,
    topic_alias_max: u16,
}

impl Protocol for Connection {
    fn name(&self) -> &'static Name {
        &NAMES[self.client.version as usize - Version::V31 as usize]
    }

    fn session(&self) -> &Session {
        &self.session
    }

    fn session_mut(&mut self) -> &mut Session {
        &mut self.session
    }

    fn on_input(&mut self, input: &mut BytesMut) {
        let left = read_frames(self, input);
        self.unfinished = if left.is_announced { left.bytes } else { 0 };
    }

    fn on_event(&mut self, event: Event) {
        if let Err(fault) = self.handle(event) {
            self.fail(&fault);
        }
    }

    fn finish_work(&mut self) {
        if let Err(fault) = self.continue_due_job() {
            self.fail(&fault);
        }
        // A new client stops counting as connecting once its first packet is done or overdue, or
        // has many filters.
        if let Some(due_ms) = self.first_packet_ms
            && due_ms <= self.session.now_ms()
            && self.job.as_deref().is_none_or(Job::has_many_filters)
        {
            self.first_packet_ms = None;
        }
        if self.state == State::Connected {
            self.send_deliveries();
        }
    }

    fn has_work(&self) -> bool {
        self.is_job_due() || self.can_deliver()
    }

    fn is_busy(&self) -> bool {
        self.job.is_some()
    }

    /// Whether a SUBSCRIBE or a PUBLISH is in progress, which has to be finished even if the client
    /// hangs up. A persistent session keeps a subscription whose client has not waited for the
    /// SUBACK.
    fn holds_input(&self) -> bool {
        self.job
            .as_ref()
            .is_some_and(|job| job.is_subscribe() || job.is_publish())
    }

    fn is_connecting(&self) -> bool {
        self.state == State::Connecting || self.first_packet_ms.is_some()
    }

    fn poll_ms(&self) -> Option<u64> {
        let due_ms = if self.job.is_some() {
            self.job_due_ms()?
        } else {
            self.first_packet_ms?
        };
        Some(due_ms.saturating_sub(self.session.now_ms()))
    }

    fn buffered(&self) -> Buffered {
        Buffered {
            unfinished: self.unfinished,
            held: self.job.as_ref().map_or(0, |job| job.bytes),
            declared: self.publishes.memory()
                + self.subscriptions.memory()
                + self.deliveries.memory()
                + self.retained.memory(),
        }
    }

    fn details(&self) -> Details {
        let Client {
            id,
            clean_start,
            keep_alive_s,
            expiry_s,
            will,
            window,
            ..
        } = &self.client;
        let columns = [
            ("client_id", String::from(id).into()),
            ("clean_sess", (*clean_start).into()),
            ("session_expiry_interval", (*expiry_s).into()),
            ("will_msg", will.is_some().into()),
            ("exchange", self.settings.exchange.clone().into()),
            ("prefetch", (*window).into()),
            ("messages_unconfirmed", self.publishes.unconfirmed().into()),
            (
                "messages_unacknowledged",
                self.deliveries.unacknowledged().into(),
            ),
        ];
        let device = DeviceInfo {
            keep_alive_s: *keep_alive_s,
            columns: columns
                .into_iter()
                .map(|(name, value)| (name.to_owned(), value))
                .collect(),
            subscriptions: self.subscriptions.describe(self.settings.topics),
        };
        Details {
            device: Some(Box::new(device)),
            ..Details::default()
        }
    }

    fn gauges(&self, _: u16) -> ClientGauges {
        ClientGauges {
            consumers: if self.subscriptions.is_empty() { 0 } else { 1 },
            ..ClientGauges::default()
        }
    }
}

impl FrameReader for Connection {
    /// The packet's size. The packet stays in the input until it is handled.
    type Frame = usize;

    fn needs_metadata(input: &[u8]) -> bool {
        !input.is_empty() && !is_ack_or_ping(input)
    }

    fn before_frame(&mut self, input: &mut BytesMut) {
        // A PUBLISH that waits must not hold up the DISCONNECT behind it. Otherwise the client's
        // next connection could take over first, and set off the will.
        if packet_kind(input) != Some(kind::DISCONNECT) || !self.session.may_work() {
            return;
        }
        if let Err(fault) = self.hurry_publish() {
            self.fail(&fault);
        }
    }

    fn may_overtake(&self, input: &[u8]) -> bool {
        self.state == State::Connected && is_ack_or_ping(input)
    }

    /// Whether the input begins with a PUBLISH that has to wait for the end of a resource alarm.
    /// One that is too large does not wait, and is refused at once.
    fn must_await_alarm(&self, input: &[u8]) -> bool {
        packet_kind(input) == Some(kind::PUBLISH) && matches!(self.packet_size(input), Ok(Some(_)))
    }

    fn measure(&mut self, input: &mut BytesMut) -> Measured<usize> {
        match self.packet_size(input) {
            Ok(Some(size)) if size <= input.len() => Measured::complete(size),
            Ok(Some(size)) => {
                // Only the payload counts towards the broker's limit for messages, which is checked
                // once it is known.
                let size_max = self.session.limits().message_size_max;
                Measured::Incomplete {
                    message_size: Some(size_max.min(size as u64)),
                }
            }
            Ok(None) => Measured::INCOMPLETE,
            Err(fault) => {
                self.fail(&fault);
                Measured::NoFrame
            }
        }
    }

    fn perform(&mut self, size: usize, input: &mut BytesMut) -> Performed {
        if self.state == State::New {
            // The version is read first, because the answer to a malformed CONNECT depends on it:
            // only a client of version 5 is told why. Any client is told that its version is
            // unknown.
            self.client.version = peek_version(&input[..size]).unwrap_or_default();
            self.state = State::Connecting;
        }

        let result = match Packet::decode(input, self.client.version) {
            Ok(Some(packet)) => self.on_packet(packet),
            // Cannot happen, because the packet is complete.
            Ok(None) => return Performed::Postponed,
            Err(fault) => Err(fault),
        };
        if let Err(fault) = result {
            self.fail(&fault);
        }
        Performed::Done
    }
}

/// The [`kind`] of the packet at the start of the input.
fn packet_kind(input: &[u8]) -> Option<u8> {
    input.first().map(|first| first >> 4)
}

/// Whether the input begins with PUBACK, PUBREC, PUBREL, PUBCOMP or PINGREQ.
fn is_ack_or_ping(input: &[u8]) -> bool {
    matches!(
        packet_kind(input),
        Some(kind::PUBACK..=kind::PUBCOMP | kind::PINGREQ)
    )
}

impl Connection {
    /// A connection that was just accepted.
    pub fn new(session: Session) -> Self {
        Self {
            settings: session.limits().protocol_settings(),
            session,
            state: State::New,
            client: Client::default(),
            channel: ChannelId::default(),
            store: 0,
            unfinished: 0,
            job: None,
            first_packet_ms: None,
            publishes: Publishes::default(),
            subscriptions: Subscriptions::default(),
            deliveries: Deliveries::default(),
            retained: Retained::default(),
        }
    }

    fn settings(&self) -> &Settings {
        &self.settings
    }

    /// The size of the packet at the start of the input; `None` until its fixed header is complete.
    /// Fails if the packet is too large, or is the first one and no CONNECT.
    fn packet_size(&self, input: &[u8]) -> Result<Option<usize>, Fault> {
        let settings = self.settings();
        let size_max = match (self.state, packet_kind(input)) {
            (State::New, Some(kind::CONNECT)) => settings.connect_size_max,
            (State::New, _) => return Err(protocol_error("the first packet is not CONNECT")),
            (_, Some(kind::PUBLISH)) => settings.packet_size_max,
            _ => settings.packet_size_max.min(CONTROL_SIZE_MAX),
        };
        let Some(size) = peek_len(input)? else {
            return Ok(None);
        };
        if size > size_max as usize {
            return Err(Fault::new(
                Code::PACKET_TOO_LARGE,
                format!("a packet has {size} bytes, more than {size_max}"),
            ));
        }
        Ok(Some(size))
    }

    fn on_packet(&mut self, packet: Packet) -> Result<(), Fault> {
        if let Some(due_ms) = &mut self.first_packet_ms {
            // The first packet has come. The client now only counts as connecting while that packet
            // is in progress.
            *due_ms = 0;
        }

        match packet {
            Packet::Connect(connect) if self.state == State::Connecting => {
                self.on_connect(*connect)
            }
            Packet::Publish(publish) => self.on_publish(publish),
            Packet::PubRel(id, _) => self.on_pubrel(id),
            Packet::PubAck(id, code) => self.on_puback(id, code),
            Packet::PubRec(id, code) => self.on_pubrec(id, code),
            Packet::PubComp(id, _) => self.on_pubcomp(id),
            Packet::Subscribe {
                id,
                subscription_id,
                filters,
            } => self.on_subscribe(id, subscription_id, filters),
            Packet::Unsubscribe(id, filters) => self.on_unsubscribe(id, filters),
            Packet::PingReq => {
                self.send(&Packet::PingResp);
                Ok(())
            }
            Packet::Disconnect(code, properties) => self.on_disconnect(code, &properties),
            Packet::Connect(_) => Err(protocol_error("a second CONNECT")),
            Packet::Auth => Err(protocol_error(
                "AUTH, although CONNECT has named no authentication method",
            )),
            Packet::ConnAck { .. }
            | Packet::SubAck(..)
            | Packet::UnsubAck(..)
            | Packet::PingResp => Err(protocol_error("a packet that only a server may send")),
        }
    }

    /// Handles an event of the session. A fault ends the connection.
    fn handle(&mut self, event: Event) -> Result<(), Fault> {
        match (event, self.state) {
            (Event::Ended, _) => self.on_session_ended(),
            (Event::CloseAnswerDue, State::Refused(code)) => {
                self.refuse(&Fault::new(code, "the login was refused"));
            }
            // This event comes after the session's end has begun.
            (Event::LoginRefused(_), _) => self.on_login_refused(),
            (_, State::Refused(_) | State::Ended) => {}
            (Event::Connected(result), _) => {
                self.channel = result.map_err(refusal_fault)?;
                self.on_answered(Ok(()))?;
            }
            (Event::Answered(_, result), _) => self.on_answered(result.map(drop))?,
            (Event::Review, _) => {
                self.review_will();
                self.review_subscriptions().map_err(refusal_fault)?;
            }
            (Event::Decided, _) => self.continue_job_awaiting(Awaits::Decision)?,
            (Event::Replied(_, number, result), _) => {
                let reply = (*result).map_err(refusal_fault)?;
                self.on_reply(number, call::read_reply(reply)?)?;
            }
            (Event::ConfirmsDue(_), _) => self.on_confirms()?,
            (Event::Deliver(_, Parcel::Delivery(delivery)), _) => self.on_delivery(delivery),
            (Event::Round(round, picks), _) => self.on_round(&round, &picks)?,
            (Event::Copies(deliveries), _) => {
                for delivery in deliveries {
                    self.on_stored(delivery);
                }
            }
            (Event::MachineNotice(notice), _) => match Answer::from_bytes(&notice) {
                Some(Answer::Forwarded(forwarded)) => self.on_forwarded(forwarded)?,
                Some(answer) if answer == Status::Ousted.into() => return Err(taken_over()),
                _ => {}
            },
            (Event::ConsumerEnded(.., Some(refusal)), _)
                if refusal.reason == Reason::AccessRefused =>
            {
                return Err(refusal_fault(refusal));
            }
            (Event::ConsumerEnded(..), _) => {
                return Err(Fault::new(
                    Code::ADMINISTRATIVE_ACTION,
                    "a queue of the session was deleted, or has ended its consumer",
                ));
            }
            (Event::QueueGone(group), _) if group == self.store => {
                return Err(Fault::new(
                    Code::UNAVAILABLE,
                    "the store of sessions was deleted",
                ));
            }
            (Event::QueueGone(group), _) if group == self.subscriptions.inbox => {
                let text = "the node's inbox is gone, as after the node was unreachable: messages \
                            may be missing";
                return Err(Fault::new(Code::UNAVAILABLE, text));
            }
            (Event::Silent, _) => {
                return Err(Fault::new(
                    Code::KEEP_ALIVE_TIMEOUT,
                    "the keep alive has passed",
                ));
            }
            (Event::Close(refusal), _) => return Err(refusal_fault(refusal)),
            _ => {}
        }
        Ok(())
    }

    /// Makes the last requests to the store, and frees what the connection has kept.
    fn on_session_ended(&mut self) {
        if !matches!(self.state, State::Refused(_)) {
            self.state = State::Ended;
        }
        self.review_will();
        self.end_deliveries();

        self.job = None;
        self.publishes = Publishes::default();
        self.subscriptions = Subscriptions::default();
        self.unfinished = 0;
    }

    /// Passes a queue's answer to the part of the connection that has asked. `number` is [`JOB`],
    /// [`LOOKUP`] or [`SETTLE`].
    fn on_reply(&mut self, number: u8, answer: Answer) -> Result<(), Fault> {
        match (number, answer) {
            (LOOKUP, Answer::Found(found)) => {
                self.on_found(found);
                self.continue_job_awaiting(Awaits::Page)
            }
            (SETTLE, answer) => self.on_settled(&answer),
            (_, answer) => self.on_replied(answer),
        }
    }

    fn send(&mut self, packet: &Packet) {
        packet.encode(self.client.version, self.session.output_mut());
    }

    /// Ends the connection, and tells the client why as far as its version can.
    fn fail(&mut self, fault: &Fault) {
        let peer = self.session.endpoints().peer;
        let client_id = &self.client.id;
        let code = fault.code.0;
        let reason = &fault.text;
        let is_routine = matches!(
            fault.code,
            Code::TAKEN_OVER
                | Code::SHUTTING_DOWN
                | Code::ADMINISTRATIVE_ACTION
                | Code::KEEP_ALIVE_TIMEOUT
        );
        if is_routine {
            tracing::info!(%peer, ?client_id, code, ?reason, "an MQTT connection is closed");
        } else {
            tracing::warn!(%peer, ?client_id, code, ?reason, "an MQTT connection has failed");
        }

        match self.state {
            State::Connecting => self.refuse(fault),
            State::Connected if self.client.version == Version::V5 => {
                // DISCONNECT has no code "Server unavailable".
                let code = if fault.code == Code::UNAVAILABLE {
                    Code::IMPLEMENTATION_ERROR
                } else {
                    fault.code
                };
                self.send(&Packet::Disconnect(code, self.reason_properties(fault)));
            }
            _ => {}
        }
        self.close();
    }

    /// The properties with a fault's Reason String, which is left out if the client's Maximum
    /// Packet Size has no room for it.
    fn reason_properties(&self, fault: &Fault) -> Properties {
        let fits = fault.text.len() + REASON_OVERHEAD_BYTES <= self.client.packet_size_max as usize;
        Properties {
            reason: fits.then(|| fault.text.replace(char::is_control, " ")),
            ..Properties::default()
        }
    }

    /// Ends the connection once its output is written.
    fn close(&mut self) {
        self.state = State::Ended;
        self.job = None;
        self.session.end(End::AfterOutput);
    }
}

fn protocol_error(text: impl Into<String>) -> Fault {
    Fault::new(Code::PROTOCOL_ERROR, text)
}

fn taken_over() -> Fault {
    Fault::new(
        Code::TAKEN_OVER,
        "another connection has taken the session over, or an operator has ended it",
    )
}

/// Translates a refusal of the session into MQTT's reason code.
fn refusal_fault(refusal: Refusal) -> Fault {
    let code = match refusal.reason {
        Reason::AccessRefused | Reason::NoVhostAccess | Reason::Forbidden => Code::NOT_AUTHORIZED,
        Reason::NoVhost => Code::BAD_CREDENTIALS,
        Reason::LimitReached | Reason::ClientLimit | Reason::Exhausted => Code::QUOTA_EXCEEDED,
        Reason::Expired => Code::CONNECT_TIME_EXCEEDED,
        Reason::Shutdown => Code::SHUTTING_DOWN,
        Reason::Forced => Code::ADMINISTRATIVE_ACTION,
        Reason::InternalError | Reason::Undecided => Code::UNAVAILABLE,
        Reason::NotFound
        | Reason::Locked
        | Reason::PreconditionFailed
        | Reason::Conflict
        | Reason::NotSupported => Code::UNSPECIFIED,
    };
    Fault::new(code, refusal.text)
}

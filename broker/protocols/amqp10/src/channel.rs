//! An AMQP 1.0 session: its flow-control windows and its links. It is called a *channel* here,
//! because `Session` is the broker's protocol-independent state for a whole client.
//!
//! A channel makes one request to the `Session` at a time. Until the answer has come, it *holds*
//! (buffers) its further frames. The broker uses the client's channel numbers and link handles as
//! its own.
//!
//! A *turn* is the handling of one event, such as one socket read. Its work is counted in *steps*,
//! so that one client cannot occupy a shared thread for long. The *user's backend* is the external
//! service, such as LDAP, that decides on the user's permissions. The *management node* is the
//! address `/management`, through which clients declare queues, exchanges and bindings.

use std::collections::{BTreeMap, VecDeque};

use bytes::{Bytes, BytesMut};
use warren_directory::statistics::ClientGauges;
use warren_machines::client::ChannelId;
use warren_model::output::Sink as _;
use warren_proto::record::Outcome;
use warren_session::session::describe::{ChannelInfo, LinkInfo, SessionInfo};
use warren_session::session::{Answer, Buffered, Event, Parcel, Reason, Refusal, Request, Session};

pub(crate) use self::attach::AccessCheck;
use self::attach::{Link, Role};
use self::incoming::{Delivery, Unconfirmed};
use self::outgoing::{Transfers, Unsent};
use self::window::Windows;
use crate::codec::fault::{ILLEGAL_STATE, RESOURCE_DELETED, UNATTACHED_HANDLE};
use crate::codec::performative::{Begin, Composite, End, Flow};
use crate::codec::{Fault, Performative, frame};
use crate::management;

mod address_v1;
mod attach;
mod incoming;
mod outgoing;
mod source;
mod window;

/// How many steps of the session's work budget an attach or a request to the management node costs.
const REQUEST_STEPS: usize = 100;
/// Encoding or comparing this many bytes costs one step of the session's work budget.
const BYTES_PER_STEP: usize = 16;

/// The state that all channels of a connection share.
pub(crate) struct Client {
    pub(crate) session: Session,
    /// Maximum size of the frames that the client gets.
    pub(crate) frame_max: u32,
    /// The memory that the channels take up, which counts towards the connection's budgets.
    pub(crate) buffered: Buffered,
    /// The payload bytes that the client has transferred since a memory or disk alarm closed the
    /// incoming windows.
    bytes_despite_alarm: usize,
    /// A reusable buffer for the first sections of a delivery.
    head: BytesMut,
}

impl Client {
    pub(crate) fn new(session: Session) -> Self {
        Self {
            frame_max: session.limits().frame_max,
            session,
            buffered: Buffered::default(),
            bytes_despite_alarm: 0,
            head: BytesMut::new(),
        }
    }

    /// Appends a frame with this performative to the output.
    pub(crate) fn send<'a>(&mut self, channel: u16, performative: &impl Composite<'a>) {
        frame::put(self.session.output_mut().buffer(), channel, performative);
    }
}

/// Why a step on a link, such as an attach or a publish, has not succeeded.
enum Failure {
    /// A fault that detaches the link.
    Link(Fault),
    /// A fault that ends the whole channel.
    Channel(Fault),
    /// The user's authorization backend has yet to decide on a permission. The step is repeated
    /// after the decision.
    Undecided,
}

impl Failure {
    /// Fails with a fault that detaches the link.
    fn link<T>(condition: &'static str, text: impl AsRef<str>) -> Result<T, Self> {
        Err(Self::Link(Fault::new(condition, text)))
    }
}

/// RabbitMQ's clients expect a missing permission to end the AMQP 1.0 session.
impl From<Refusal> for Failure {
    fn from(refusal: Refusal) -> Self {
        match refusal.reason {
            Reason::AccessRefused => Self::Channel(refusal.into()),
            Reason::Undecided => Self::Undecided,
            _ => Self::Link(refusal.into()),
        }
    }
}

/// Whether a step, such as a part of an attach, is complete or waits for an answer from the
/// session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Progress {
    /// The step has made a request, and the channel must wait for the session's answer.
    AwaitsAnswer,
    /// The step is complete.
    Done,
}

/// What a channel waits for. It buffers its further frames meanwhile.
enum Waiting {
    /// The session's answer to the opening of the channel. The client's begin is answered then.
    Begin,
    /// The session's answer to a request that an attach has made. The bytes are the attach frame's
    /// body, with which the attach continues.
    Attach(Bytes),
    /// The deletion of a link's temporary queue. The client's detach is answered then.
    Detach { handle: u32, closed: bool },
    /// The session's answer to a request to the management node.
    Management {
        call: management::Call,
        /// The handle of the link that carries the answer.
        reply_handle: u32,
    },
    /// Room in the output: the client must read its answers before it gets more.
    Reader,
    /// The authorization backend's decision on a permission, after which the step is repeated. The
    /// bytes are the attach frame's body, or the message.
    Undecided(UndecidedStep, Bytes),
}

/// An operation that is repeated when the user's authorization backend has decided on a permission.
enum UndecidedStep {
    Attach,
    /// A publish on the link with this handle.
    Publish {
        handle: u32,
        delivery: Delivery,
    },
    /// A request to the management node on the link with this handle.
    Request {
        handle: u32,
    },
}

/// The state of one AMQP 1.0 session.
pub(crate) struct Channel {
    pub(crate) id: ChannelId,
    windows: Windows,
    /// The highest handle that a link may have.
    handle_max: u32,
    /// The links, by handle.
    links: BTreeMap<u32, Box<Link>>,
    /// The handle of the outgoing link of each consumer, by consumer id.
    consumers: BTreeMap<u32, u32>,
    unconfirmed: Unconfirmed,
    transfers: Transfers,
    waiting: Option<Waiting>,
    /// The bodies of the frames that came while the channel was waiting.
    held: VecDeque<Bytes>,
}

impl Channel {
    /// Opens a channel for the client's begin, which is answered when the session has agreed.
    pub(crate) fn begin(client: &mut Client, number: u16, begin: &Begin) -> Result<Self, Fault> {
        let uses_confirms = true;
        let id = client.session.open_channel(number, uses_confirms)?;
        let client_handle_max = begin.handle_max.unwrap_or(u32::MAX);
        Ok(Self {
            id,
            windows: Windows::new(number, begin, client.session.is_alarmed()),
            handle_max: client_handle_max.min(client.session.limits().links_max - 1),
            links: BTreeMap::new(),
            consumers: BTreeMap::new(),
            unconfirmed: Unconfirmed::default(),
            transfers: Transfers::default(),
            waiting: Some(Waiting::Begin),
            held: VecDeque::new(),
        })
    }

    /// Whether a new frame must be buffered for later, because the channel waits or has buffered
    /// earlier frames.
    pub(crate) fn must_hold(&self) -> bool {
        self.waiting.is_some() || !self.held.is_empty()
    }

    /// Whether the channel waits for the client to read the management node's earlier answers from
    /// the socket.
    pub(crate) fn awaits_reader(&self) -> bool {
        matches!(self.waiting, Some(Waiting::Reader))
    }

    /// Whether the channel has buffered frames, and is no longer waiting, so that it can handle
    /// them.
    pub(crate) fn can_resume(&self) -> bool {
        self.waiting.is_none() && !self.held.is_empty()
    }

    /// Buffers a frame's body until the channel can handle it. The body is copied, because a slice
    /// would keep the whole read buffer in memory.
    pub(crate) fn hold(&mut self, client: &mut Client, body: &[u8]) {
        client.buffered.held += size_of::<Bytes>() + body.len();
        self.held.push_back(Bytes::copy_from_slice(body));
    }

    /// Removes and returns the body of the oldest buffered frame.
    pub(crate) fn take_held(&mut self, client: &mut Client) -> Option<Bytes> {
        let body = self.held.pop_front()?;
        client.buffered.held -= size_of::<Bytes>() + body.len();
        if self.held.is_empty() {
            self.held = VecDeque::new();
        }
        Some(body)
    }

    /// Takes over the buffered frames of `ended`, the previous channel with the same number. This
    /// channel must just have begun, and so have no buffered frames of its own.
    pub(crate) fn take_over_held(&mut self, ended: &mut Self) {
        self.held = std::mem::take(&mut ended.held);
    }

    /// Handles a frame, whose `body` is `performative` and then `payload`. An error ends the
    /// channel.
    pub(crate) fn on_frame(
        &mut self,
        client: &mut Client,
        performative: &Performative<'_>,
        body: &Bytes,
        payload: &[u8],
    ) -> Result<(), Fault> {
        client.session.add_work(1);
        match performative {
            Performative::Transfer(transfer) => {
                self.on_transfer(client, transfer, body.slice_ref(payload))
            }
            Performative::Disposition(disposition) => self.on_disposition(client, disposition),
            Performative::Flow(flow) => self.on_flow(client, flow),
            Performative::Attach(attach) => self.on_attach(client, attach, body),
            Performative::Detach(detach) => self.on_detach(client, detach),
            _ => Err(Fault::new(ILLEGAL_STATE, "unexpected frame in a session")),
        }
    }

    /// Handles an event for this channel. An error ends the channel.
    pub(crate) fn on_event(&mut self, client: &mut Client, event: Event) -> Result<(), Fault> {
        match event {
            Event::Deliver(_, Parcel::Delivery(delivery)) => {
                if let Some(&handle) = self.consumers.get(&delivery.consumer) {
                    self.send_message(client, handle, Unsent::Delivery(delivery))?;
                }
            }
            Event::Answered(_, result) => {
                if let Some(waiting) = self.waiting.take() {
                    self.on_answer(client, waiting, result)?;
                }
            }
            Event::Granted(_, consumer, ready) => {
                self.update_consumer_link(client, consumer, |link| link.on_granted(ready));
            }
            Event::Active(_, consumer, is_active) => {
                self.update_consumer_link(client, consumer, |link| link.on_active(is_active));
            }
            Event::TimedOut(_, tags) => self.on_timed_out(client, tags),
            Event::Deliver(_, Parcel::Reply(reply)) => self.on_reply(client, reply)?,
            Event::ConsumerEnded(_, consumer, _, error) => {
                if let Some(&handle) = self.consumers.get(&consumer) {
                    let fault = error.map_or_else(queue_deleted, Fault::from);
                    self.detach(client, handle, &fault);
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// Continues the operation in `waiting`, now that the session has answered its request with
    /// `result`. An error ends the channel.
    fn on_answer(
        &mut self,
        client: &mut Client,
        waiting: Waiting,
        result: Result<Answer, Refusal>,
    ) -> Result<(), Fault> {
        match waiting {
            Waiting::Begin => {
                self.windows.send_begin(client, self.handle_max);
                result?;
            }
            Waiting::Attach(body) => self.resume_attach(client, &body, result)?,
            Waiting::Detach { handle, closed } => self.answer_detach(client, handle, closed),
            Waiting::Management { call, reply_handle } => {
                let answer = call.answer(&mut client.session, result)?;
                client.session.add_work(answer.len() / BYTES_PER_STEP);
                self.send_message(client, reply_handle, Unsent::Answer(answer))?;
                let must_wait_for_reader = client.session.requests_max() == 0;
                self.waiting = must_wait_for_reader.then_some(Waiting::Reader);
            }
            Waiting::Reader | Waiting::Undecided(..) => {}
        }
        Ok(())
    }

    /// Repeats the attach, publish or management request that has waited for the authorization
    /// backend's decision, if there is one. An error ends the channel.
    pub(crate) fn on_decided(&mut self, client: &mut Client) -> Result<(), Fault> {
        let (step, bytes) = match self.waiting.take() {
            Some(Waiting::Undecided(step, bytes)) => (step, bytes),
            other => {
                self.waiting = other;
                return Ok(());
            }
        };

        match step {
            UndecidedStep::Attach => self.resume_attach(client, &bytes, Ok(Answer::Done)),
            UndecidedStep::Publish { handle, delivery } => {
                self.receive(client, handle, |_, _| Ok(Some((delivery, bytes))))
            }
            UndecidedStep::Request { handle } => self.on_request(client, handle, &bytes),
        }
    }

    /// The size of the frame or message that waits for the authorization backend's decision; 0 if
    /// there is none.
    pub(crate) fn undecided_bytes(&self) -> usize {
        if let Some(Waiting::Undecided(_, bytes)) = &self.waiting {
            bytes.len()
        } else {
            0
        }
    }

    /// Applies a flow to the windows and, if it has a handle, to that link. Then sends the messages
    /// for which the client's window has room now.
    fn on_flow(&mut self, client: &mut Client, flow: &Flow<'_>) -> Result<(), Fault> {
        self.windows.on_flow(flow)?;

        if let Some(handle) = flow.handle {
            let Some(link) = self.links.get_mut(&handle) else {
                return Err(unattached(handle));
            };
            match &mut link.role {
                Role::Incoming(link) => link.on_flow(client, &mut self.windows, flow),
                Role::Outgoing(link) => link.on_flow(client, &self.windows, flow),
                Role::Detached => {}
            }
        } else if flow.echo {
            self.windows.send_flow(client, Flow::default());
        }

        self.send_unsent(client)
    }

    /// Sends what has become due while the connection handled an event: the outcomes of the
    /// client's transfers, new link credit, and changes of the incoming window, which closes during
    /// an alarm.
    pub(crate) fn end_turn(&mut self, client: &mut Client) {
        if self.awaits_reader() && client.session.requests_max() > 0 {
            self.waiting = None;
        }
        if !matches!(self.waiting, Some(Waiting::Begin)) {
            self.send_outcomes(client);
            self.renew_credits(client);
            self.windows.update(client);
        }
    }

    /// Ends the channel: deletes its links' temporary queues, and sends the end frame, with `fault`
    /// as its error. Unsettled deliveries return to their queues and count as failed.
    pub(crate) fn end(&mut self, client: &mut Client, fault: Option<&Fault>) {
        let peer = client.session.endpoints().peer;
        tracing::debug!(%peer, channel = self.id.number, ?fault, "session ended");
        self.send_outcomes(client);

        client.session.close_channel(self.id, Outcome::Reject);
        for link in self.links.values() {
            if let Some(queue) = &link.temporary_queue {
                let request = Request::DeleteTemporary(queue);
                client.session.request(self.id, request);
            }
        }
        client.session.drop_channel(self.id);
        let error = fault.map(Fault::error);
        client.send(self.id.number, &End { error });
    }

    /// Drops the channel, and subtracts its memory from the connection's budgets.
    pub(crate) fn forget(mut self, client: &mut Client) {
        while self.take_held(client).is_some() {}
        self.transfers.discard(&mut client.session, |_| true);
        for link in self.links.into_values() {
            link.forget(client);
        }
    }

    pub(crate) fn gauges(&self) -> ClientGauges {
        ClientGauges {
            consumers: self.consumers.len() as u64,
            ..ClientGauges::default()
        }
    }

    /// The state of the channel and its links, for listings.
    pub(crate) fn describe(&self, client: &Client) -> ChannelInfo {
        let mut info = SessionInfo {
            handle_max: self.handle_max,
            ..self.windows.describe()
        };
        for link in self.links.values() {
            let (list, details) = match &link.role {
                Role::Incoming(incoming) => (&mut info.incoming_links, incoming.describe(client)),
                Role::Outgoing(outgoing) => (&mut info.outgoing_links, outgoing.describe()),
                Role::Detached => continue,
            };
            list.push(LinkInfo {
                name: link.name.clone(),
                address: link.address.clone(),
                ..details
            });
        }
        ChannelInfo {
            number: self.id.number,
            gauges: self.gauges(),
            amqp10: Some(Box::new(info)),
            ..ChannelInfo::default()
        }
    }
}

/// The fault for a frame that names a handle without a suitable link.
fn unattached(handle: u32) -> Fault {
    Fault::new(
        UNATTACHED_HANDLE,
        format!("no link has the handle {handle}"),
    )
}

fn queue_deleted() -> Fault {
    Fault::new(RESOURCE_DELETED, "the link's queue was deleted")
}

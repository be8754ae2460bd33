//! An AMQP 1.0 session: its flow-control windows and its links. It is called a *channel* here,
//! because `Session` is the broker's protocol-independent state for a whole client.
//!
//! A channel makes one request to the `Session` at a time. Until the answer has come, it buffers
//! its further frames. The broker uses the client's channel numbers and link handles as its own.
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
use warren_session::session::describe::{Amqp10SessionInfo, ChannelInfo, LinkInfo};
use warren_session::session::{
    Answer, Deliverable, Event, ProtocolMemory, Reason, Refusal, Request, Session,
};

pub(crate) use self::attach::AccessCheck;
use self::attach::{Link, Role};
use self::incoming::{IncomingDelivery, UnconfirmedDeliveries};
use self::outgoing::{OutgoingTransfers, UnsentMessage};
use self::window::SessionWindows;
use crate::codec::error::{ILLEGAL_STATE, RESOURCE_DELETED, UNATTACHED_HANDLE};
use crate::codec::performative::{Begin, Composite, End, Flow};
use crate::codec::{AmqpError, Performative, frame};
use crate::management;

mod address_v1;
mod attach;
mod incoming;
mod outgoing;
mod source;
mod window;

/// How many steps of the session's work budget an attach or a request to the management node costs.
const WORK_STEPS_PER_REQUEST: usize = 100;
/// Encoding or comparing this many bytes costs one step of the session's work budget.
const BYTES_PER_WORK_STEP: usize = 16;

/// The state that all channels of a connection share.
pub(crate) struct ConnectionContext {
    pub(crate) session: Session,
    /// Maximum size of the frames that the client gets.
    pub(crate) frame_max: u32,
    /// The memory that the channels take up, which counts towards the connection's budgets.
    pub(crate) memory_usage: ProtocolMemory,
    /// The payload bytes that the client has transferred since a memory or disk alarm closed the
    /// incoming windows.
    bytes_received_during_alarm: usize,
    /// A reusable buffer for encoding the message sections that precede a delivery's body.
    sections_buffer: BytesMut,
}

impl ConnectionContext {
    pub(crate) fn new(session: Session) -> Self {
        Self {
            frame_max: session.limits().frame_max,
            session,
            memory_usage: ProtocolMemory::default(),
            bytes_received_during_alarm: 0,
            sections_buffer: BytesMut::new(),
        }
    }

    /// Appends a frame with this performative to the output.
    pub(crate) fn send_performative<'a>(
        &mut self,
        channel: u16,
        performative: &impl Composite<'a>,
    ) {
        frame::put_performative(self.session.output_mut().buffer(), channel, performative);
    }
}

/// Why a step on a link, such as an attach or a publish, has not succeeded.
enum LinkStepError {
    /// An error that detaches the link.
    DetachLink(AmqpError),
    /// An error that ends the whole channel.
    EndChannel(AmqpError),
    /// The user's authorization backend has yet to decide on a permission. The step is repeated
    /// after the decision.
    CheckPending,
}

impl LinkStepError {
    /// Fails with an error that detaches the link.
    fn detach_link<T>(condition: &'static str, text: impl AsRef<str>) -> Result<T, Self> {
        Err(Self::DetachLink(AmqpError::new(condition, text)))
    }
}

/// RabbitMQ's clients expect a missing permission to end the AMQP 1.0 session.
impl From<Refusal> for LinkStepError {
    fn from(refusal: Refusal) -> Self {
        match refusal.reason {
            Reason::AccessRefused => Self::EndChannel(refusal.into()),
            Reason::AuthorizationPending => Self::CheckPending,
            _ => Self::DetachLink(refusal.into()),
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
enum WaitReason {
    /// The session's answer to the opening of the channel. The client's begin is answered then.
    Begin,
    /// The session's answer to a request that an attach has made. The bytes are the attach frame's
    /// body, with which the attach continues.
    Attach(Bytes),
    /// The deletion of a link's temporary queue. The client's detach is answered then.
    Detach { handle: u32, closed: bool },
    /// The session's answer to a request to the management node.
    Management {
        call: management::PendingRequest,
        /// The handle of the link that carries the answer.
        reply_handle: u32,
    },
    /// Room in the output: the client must read its answers before it gets more.
    OutputRoom,
    /// The authorization backend's decision on a permission, after which the step is repeated. The
    /// bytes are the attach frame's body, or the message.
    PendingCheck(SuspendedStep, Bytes),
}

/// An operation that is repeated when the user's authorization backend has decided on a permission.
enum SuspendedStep {
    Attach,
    /// A publish on the link with this handle.
    Publish {
        handle: u32,
        delivery: IncomingDelivery,
    },
    /// A request to the management node on the link with this handle.
    ManagementRequest {
        handle: u32,
    },
}

/// The state of one AMQP 1.0 session.
pub(crate) struct Channel {
    pub(crate) id: ChannelId,
    windows: SessionWindows,
    /// The highest handle that a link may have.
    handle_max: u32,
    /// The links, by handle.
    links: BTreeMap<u32, Box<Link>>,
    /// The handle of the outgoing link of each consumer, by consumer id.
    link_handles_by_consumer: BTreeMap<u32, u32>,
    unconfirmed_deliveries: UnconfirmedDeliveries,
    outgoing_transfers: OutgoingTransfers,
    wait_reason: Option<WaitReason>,
    /// The bodies of the frames that came while the channel was waiting.
    buffered_frames: VecDeque<Bytes>,
}

impl Channel {
    /// Opens a channel for the client's begin, which is answered when the session has agreed.
    pub(crate) fn begin(
        client: &mut ConnectionContext,
        number: u16,
        begin: &Begin,
    ) -> Result<Self, AmqpError> {
        let uses_confirms = true;
        let id = client.session.open_channel(number, uses_confirms)?;
        let client_handle_max = begin.handle_max.unwrap_or(u32::MAX);
        Ok(Self {
            id,
            windows: SessionWindows::new(number, begin, client.session.has_resource_alarm()),
            handle_max: client_handle_max.min(client.session.limits().amqp10_links_max - 1),
            links: BTreeMap::new(),
            link_handles_by_consumer: BTreeMap::new(),
            unconfirmed_deliveries: UnconfirmedDeliveries::default(),
            outgoing_transfers: OutgoingTransfers::default(),
            wait_reason: Some(WaitReason::Begin),
            buffered_frames: VecDeque::new(),
        })
    }

    /// Whether a new frame must be buffered for later, because the channel waits or has buffered
    /// earlier frames.
    pub(crate) fn must_buffer_frames(&self) -> bool {
        self.wait_reason.is_some() || !self.buffered_frames.is_empty()
    }

    /// Whether the channel waits for the client to read the management node's earlier answers from
    /// the socket.
    pub(crate) fn awaits_output_room(&self) -> bool {
        matches!(self.wait_reason, Some(WaitReason::OutputRoom))
    }

    /// Whether the channel has buffered frames, and is no longer waiting, so that it can handle
    /// them.
    pub(crate) fn can_resume(&self) -> bool {
        self.wait_reason.is_none() && !self.buffered_frames.is_empty()
    }

    /// Buffers a frame's body until the channel can handle it. The body is copied, because a slice
    /// would keep the whole read buffer in memory.
    pub(crate) fn buffer_frame(&mut self, client: &mut ConnectionContext, body: &[u8]) {
        client.memory_usage.buffered_frame_bytes += size_of::<Bytes>() + body.len();
        self.buffered_frames.push_back(Bytes::copy_from_slice(body));
    }

    /// Removes and returns the body of the oldest buffered frame.
    pub(crate) fn pop_buffered_frame(&mut self, client: &mut ConnectionContext) -> Option<Bytes> {
        let body = self.buffered_frames.pop_front()?;
        client.memory_usage.buffered_frame_bytes -= size_of::<Bytes>() + body.len();
        if self.buffered_frames.is_empty() {
            self.buffered_frames = VecDeque::new();
        }
        Some(body)
    }

    /// Takes over the buffered frames of `ended`, the previous channel with the same number. This
    /// channel must just have begun, and so have no buffered frames of its own.
    pub(crate) fn take_over_buffered_frames(&mut self, ended: &mut Self) {
        self.buffered_frames = std::mem::take(&mut ended.buffered_frames);
    }

    /// Handles a frame, whose `body` is `performative` and then `payload`. An error ends the
    /// channel.
    pub(crate) fn on_frame(
        &mut self,
        client: &mut ConnectionContext,
        performative: &Performative<'_>,
        body: &Bytes,
        payload: &[u8],
    ) -> Result<(), AmqpError> {
        client.session.add_work_steps(1);
        match performative {
            Performative::Transfer(transfer) => {
                self.on_transfer(client, transfer, body.slice_ref(payload))
            }
            Performative::Disposition(disposition) => self.on_disposition(client, disposition),
            Performative::Flow(flow) => self.on_flow(client, flow),
            Performative::Attach(attach) => self.on_attach(client, attach, body),
            Performative::Detach(detach) => self.on_detach(client, detach),
            _ => Err(AmqpError::new(
                ILLEGAL_STATE,
                "unexpected frame in a session",
            )),
        }
    }

    /// Handles an event for this channel. An error ends the channel.
    pub(crate) fn on_event(
        &mut self,
        client: &mut ConnectionContext,
        event: Event,
    ) -> Result<(), AmqpError> {
        match event {
            Event::Deliver(_, Deliverable::Delivery(delivery)) => {
                if let Some(&handle) = self.link_handles_by_consumer.get(&delivery.consumer) {
                    self.send_message(client, handle, UnsentMessage::Delivery(delivery))?;
                }
            }
            Event::RequestAnswered(_, result) => {
                if let Some(waiting) = self.wait_reason.take() {
                    self.on_answer(client, waiting, result)?;
                }
            }
            Event::CreditApplied(_, consumer, ready) => {
                self.update_consumer_link(client, consumer, |link| link.on_credit_applied(ready));
            }
            Event::ActiveStateChanged(_, consumer, is_active) => {
                self.update_consumer_link(client, consumer, |link| {
                    link.on_active_state_changed(is_active)
                });
            }
            Event::DeliveriesTimedOut(_, tags) => self.on_deliveries_timed_out(client, tags),
            Event::Deliver(_, Deliverable::DirectReply(reply)) => {
                self.on_direct_reply(client, reply)?
            }
            Event::ConsumerEnded(_, consumer, _, error) => {
                if let Some(&handle) = self.link_handles_by_consumer.get(&consumer) {
                    let fault = error.map_or_else(queue_deleted_error, AmqpError::from);
                    self.detach_with_error(client, handle, &fault);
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
        client: &mut ConnectionContext,
        waiting: WaitReason,
        result: Result<Answer, Refusal>,
    ) -> Result<(), AmqpError> {
        match waiting {
            WaitReason::Begin => {
                self.windows.send_begin(client, self.handle_max);
                result?;
            }
            WaitReason::Attach(body) => self.resume_attach(client, &body, result)?,
            WaitReason::Detach { handle, closed } => self.answer_detach(client, handle, closed),
            WaitReason::Management { call, reply_handle } => {
                let answer = call.build_response(&mut client.session, result)?;
                client
                    .session
                    .add_work_steps(answer.len() / BYTES_PER_WORK_STEP);
                self.send_message(
                    client,
                    reply_handle,
                    UnsentMessage::ManagementResponse(answer),
                )?;
                let must_wait_for_reader = client.session.requests_in_flight_max() == 0;
                self.wait_reason = must_wait_for_reader.then_some(WaitReason::OutputRoom);
            }
            WaitReason::OutputRoom | WaitReason::PendingCheck(..) => {}
        }
        Ok(())
    }

    /// Repeats the attach, publish or management request that has waited for the authorization
    /// backend's decision, if there is one. An error ends the channel.
    pub(crate) fn retry_suspended_step(
        &mut self,
        client: &mut ConnectionContext,
    ) -> Result<(), AmqpError> {
        let (step, bytes) = match self.wait_reason.take() {
            Some(WaitReason::PendingCheck(step, bytes)) => (step, bytes),
            other => {
                self.wait_reason = other;
                return Ok(());
            }
        };

        match step {
            SuspendedStep::Attach => self.resume_attach(client, &bytes, Ok(Answer::Done)),
            SuspendedStep::Publish { handle, delivery } => {
                self.process_incoming_delivery(client, handle, |_, _| Ok(Some((delivery, bytes))))
            }
            SuspendedStep::ManagementRequest { handle } => {
                self.on_management_request(client, handle, &bytes)
            }
        }
    }

    /// The size of the frame or message that waits for the authorization backend's decision; 0 if
    /// there is none.
    pub(crate) fn suspended_step_bytes(&self) -> usize {
        if let Some(WaitReason::PendingCheck(_, bytes)) = &self.wait_reason {
            bytes.len()
        } else {
            0
        }
    }

    /// Applies a flow to the windows and, if it has a handle, to that link. Then sends the messages
    /// for which the client's window has room now.
    fn on_flow(
        &mut self,
        client: &mut ConnectionContext,
        flow: &Flow<'_>,
    ) -> Result<(), AmqpError> {
        self.windows.on_flow(flow)?;

        if let Some(handle) = flow.handle {
            let Some(link) = self.links.get_mut(&handle) else {
                return Err(unattached_handle_error(handle));
            };
            match &mut link.role {
                Role::Incoming(link) => link.on_flow(client, &mut self.windows, flow),
                Role::Outgoing(link) => link.on_flow(client, &self.windows, flow),
                Role::Detached => {}
            }
        } else if flow.echo {
            self.windows.send_flow(client, Flow::default());
        }

        self.send_waiting_messages(client)
    }

    /// Sends what has become due while the connection handled an event: the outcomes of the
    /// client's transfers, new link credit, and changes of the incoming window, which closes during
    /// an alarm.
    pub(crate) fn end_turn(&mut self, client: &mut ConnectionContext) {
        if self.awaits_output_room() && client.session.requests_in_flight_max() > 0 {
            self.wait_reason = None;
        }
        if !matches!(self.wait_reason, Some(WaitReason::Begin)) {
            self.send_due_dispositions(client);
            self.renew_waiting_link_credits(client);
            self.windows.update_incoming_window(client);
        }
    }

    /// Ends the channel: deletes its links' temporary queues, and sends the end frame, with `fault`
    /// as its error. Unsettled deliveries return to their queues and count as failed.
    pub(crate) fn end(&mut self, client: &mut ConnectionContext, fault: Option<&AmqpError>) {
        if let Some(fault) = fault {
            client
                .session
                .log_channel_error("session ended", self.id.number, fault);
        }
        self.send_due_dispositions(client);

        client.session.close_channel(self.id, Outcome::Abandon);
        for link in self.links.values() {
            if let Some(queue) = &link.temporary_queue {
                let request = Request::DeleteTemporaryQueue(queue);
                client.session.start_request(self.id, request);
            }
        }
        client.session.remove_channel(self.id);
        let error = fault.map(AmqpError::to_error_field);
        client.send_performative(self.id.number, &End { error });
    }

    /// Drops the channel, and subtracts its memory from the connection's budgets.
    pub(crate) fn release_memory(mut self, client: &mut ConnectionContext) {
        while self.pop_buffered_frame(client).is_some() {}
        self.outgoing_transfers
            .discard_for_links(&mut client.session, |_| true);
        for link in self.links.into_values() {
            link.release_memory(client);
        }
    }

    pub(crate) fn gauges(&self) -> ClientGauges {
        ClientGauges {
            consumers: self.link_handles_by_consumer.len() as u64,
            ..ClientGauges::default()
        }
    }

    /// The state of the channel and its links, for listings.
    pub(crate) fn describe(&self, client: &ConnectionContext) -> ChannelInfo {
        let mut info = Amqp10SessionInfo {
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

/// The error for a frame that names a handle without a suitable link.
fn unattached_handle_error(handle: u32) -> AmqpError {
    AmqpError::new(
        UNATTACHED_HANDLE,
        format!("no link has the handle {handle}"),
    )
}

fn queue_deleted_error() -> AmqpError {
    AmqpError::new(RESOURCE_DELETED, "the link's queue was deleted")
}

//! Attaches and detaches links (section 2.6).
//!
//! An attach takes several steps. First the queue and the binding that its *terminus* needs are
//! declared; the terminus is the source or target at the broker's end. Then the link gets its
//! *role*, which is incoming or outgoing. Last, the client is answered. After a step that had to
//! wait, the attach frame is decoded again.
//!
//! An address of *version 1* has the format of RabbitMQ 3, and one of version 2 that of RabbitMQ 4.

use bytes::Bytes;
use warren_machines::metadata::Access;
use warren_model::amqp10::{Value, Writer, address};
use warren_model::name::QueueName;
use warren_proto::GroupId;
use warren_session::session::{Answer, Reason, Refusal, Request, RequiredPermission, Session};

use super::address_v1::AddressV1;
use super::incoming::{IncomingLink, PublishTarget};
use super::outgoing::{MessageSource, OutgoingLink};
use super::{
    Channel, ConnectionContext, LinkStepError, Progress, SuspendedStep, WORK_STEPS_PER_REQUEST,
    WaitReason, queue_deleted_error, source,
};
use crate::codec::error::{FRAMING_ERROR, HANDLE_IN_USE, INVALID_FIELD, NOT_IMPLEMENTED};
use crate::codec::performative::{
    AnyTarget, Attach, DeleteOnClose, Detach, Error, Field as _, SND_SETTLE_MODE_SETTLED,
};
use crate::codec::{AmqpError, Performative};
use crate::management;

/// The `rcv_settle_mode` in which the receiver settles a delivery without waiting for the sender.
const RECEIVER_SETTLES_FIRST: u8 = 0;
/// The `rcv_settle_mode` in which the receiver settles a delivery only after the sender.
const RECEIVER_SETTLES_SECOND: u8 = 1;

/// A link of a channel, from the client's attach until both sides have detached.
pub(super) struct Link {
    pub(super) name: String,
    /// The address at the broker's end. `None` for the anonymous terminus, where each message names
    /// its own destination.
    pub(super) address: Option<String>,
    /// The queue that was declared for this link, and is deleted with it.
    pub(super) temporary_queue: Option<QueueName>,
    /// For an address in RabbitMQ 3's format (version 1): whether the last declaration that it
    /// needs has been requested.
    pub(super) is_last_declaration_requested: bool,
    /// Whether all declarations for the attach are done, so that at most the start of its consumer
    /// is outstanding.
    are_declarations_done: bool,
    pub(super) role: Role,
    /// The link's estimated memory.
    memory_bytes: usize,
}

/// The direction of a link's messages, with the state for that direction.
pub(super) enum Role {
    /// The client sends.
    Incoming(IncomingLink),
    /// The client receives.
    Outgoing(OutgoingLink),
    /// The link is not attached yet, or the broker has detached it. Frames for it are ignored.
    Detached,
}

impl Link {
    /// Drops the link, and subtracts its memory from the connection's budgets.
    pub(super) fn release_memory(mut self, client: &mut ConnectionContext) {
        client.memory_usage.link_state_bytes -= self.memory_bytes;
        if let Role::Incoming(link) = &mut self.role {
            link.take_partial_delivery(client);
        }
    }
}

pub(super) fn has_capability(capabilities: Value<'_>, name: &str) -> bool {
    capabilities
        .iter_multiple()
        .any(|offered| offered.as_str() == Some(name))
}

/// Refuses an attach because of its address. The error's text has a hint if the address has
/// RabbitMQ 3's format (version 1), which an operator has to permit.
pub(super) fn refuse_bad_address<T>(address: Option<&str>) -> Result<T, LinkStepError> {
    let address = address.unwrap_or_default();
    let is_source = true;
    let hint = if AddressV1::parse(address, is_source).is_some() {
        " (amqp_address_v1_not_permitted)"
    } else {
        ""
    };
    let text = format!("Attach refused: bad address '{address}'{hint}");
    LinkStepError::detach_link(INVALID_FIELD, text)
}

/// The fields of the terminus at the broker's end of a link: the source if the client receives, and
/// otherwise the target.
struct Terminus<'a> {
    address: Option<&'a str>,
    /// The client asks the broker to create the queue, or the address for direct replies, and to
    /// choose its name.
    is_dynamic: bool,
    is_durable: bool,
    capabilities: Value<'a>,
}

impl<'a> Terminus<'a> {
    fn from_attach(attach: &Attach<'a>) -> Option<Self> {
        if attach.is_receiver {
            let source = attach.source?;
            return Some(Self {
                address: source.address,
                is_dynamic: source.dynamic,
                is_durable: source.durable.unwrap_or(0) > 0,
                capabilities: source.capabilities,
            });
        }

        let AnyTarget::Target(target) = attach.target? else {
            return None;
        };
        Some(Self {
            address: target.address,
            is_dynamic: target.dynamic,
            is_durable: target.durable.unwrap_or(0) > 0,
            capabilities: target.capabilities,
        })
    }
}

/// Refuses an attach that asks for a feature which the broker lacks.
fn check_supported_features(attach: &Attach<'_>) -> Result<(), LinkStepError> {
    if matches!(attach.target, Some(AnyTarget::Coordinator(_))) {
        return LinkStepError::detach_link(NOT_IMPLEMENTED, "Transactions not supported");
    }
    if attach.incomplete_unsettled || attach.unsettled.map_entries().next().is_some() {
        return LinkStepError::detach_link(NOT_IMPLEMENTED, "Link recovery not supported");
    }
    if attach.rcv_settle_mode == Some(RECEIVER_SETTLES_SECOND)
        && attach.snd_settle_mode != Some(SND_SETTLE_MODE_SETTLED)
    {
        return LinkStepError::detach_link(NOT_IMPLEMENTED, "rcv-settle-mode second not supported");
    }
    Ok(())
}

/// Finds where an incoming link's messages go, and checks that the user may publish there.
/// `address_v1` is the parsed form of `address`, if that is of version 1.
fn resolve_target(
    session: &mut Session,
    address_v1: Option<AddressV1>,
    address: Option<&str>,
) -> Result<PublishTarget, LinkStepError> {
    let target = match (address_v1, address) {
        (Some(AddressV1::Queue(name) | AddressV1::ExistingQueue(name)), _) => {
            PublishTarget::authorized_exchange(session, "", &name)?
        }
        (Some(AddressV1::Exchange { exchange, key }), _) if key.is_empty() => {
            session.check_permission(RequiredPermission::Publish(&exchange, None))?;
            PublishTarget::ExchangeBySubject { exchange }
        }
        (Some(AddressV1::Exchange { exchange, key }), _) => {
            PublishTarget::authorized_exchange(session, &exchange, &key)?
        }
        (None, None) => PublishTarget::Anonymous,
        (None, Some(management::NODE_ADDRESS)) => PublishTarget::Management,
        (None, Some(address)) => {
            let Some((exchange, key)) = address::parse_target(address) else {
                return refuse_bad_address(Some(address));
            };
            PublishTarget::authorized_exchange(session, &exchange, &key)?
        }
    };
    Ok(target)
}

/// The result of checking the permissions of a channel's links, if none is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AccessCheck {
    Allowed,
    /// The user's authorization backend has yet to decide on the permission for at least one link.
    Pending,
}

impl Channel {
    /// Creates the link for the client's attach, and starts to set it up. `body` is the encoded
    /// frame, which is kept if the attach must wait.
    pub(super) fn on_attach(
        &mut self,
        client: &mut ConnectionContext,
        attach: &Attach<'_>,
        body: &[u8],
    ) -> Result<(), AmqpError> {
        let handle = attach.handle;
        let max = self.handle_max;
        if handle > max {
            let text =
                format!("link handle value ({handle}) exceeds maximum link handle value ({max})");
            return Err(AmqpError::new(FRAMING_ERROR, text));
        }
        if self.links.contains_key(&handle) {
            return Err(AmqpError::new(
                HANDLE_IN_USE,
                format!("handle {handle} is already associated with a link"),
            ));
        }

        let address = Terminus::from_attach(attach).and_then(|terminus| terminus.address);
        let link = Link {
            name: attach.name.to_owned(),
            address: address
                .filter(|address| !address.is_empty())
                .map(str::to_owned),
            temporary_queue: None,
            is_last_declaration_requested: false,
            are_declarations_done: false,
            role: Role::Detached,
            memory_bytes: size_of::<Link>() + body.len(),
        };
        client.session.add_work_steps(WORK_STEPS_PER_REQUEST);
        client.memory_usage.link_state_bytes += link.memory_bytes;
        self.links.insert(handle, Box::new(link));

        let step = self.advance_attach(client, attach);
        self.apply_attach_step_result(client, attach, body, step)
    }

    /// Continues an attach that had to wait. `body` is its encoded frame, and `result` is the
    /// session's answer to its last request.
    pub(super) fn resume_attach(
        &mut self,
        client: &mut ConnectionContext,
        body: &[u8],
        result: Result<Answer, Refusal>,
    ) -> Result<(), AmqpError> {
        let Performative::Attach(attach) = Performative::decode(&mut &*body)? else {
            unreachable!("only an attach waits for this");
        };
        let link = self.attaching_link(&attach);
        // If the link has declared a named queue, a conflict means that another client has just
        // declared that queue with other settings. The link then uses the queue as it is.
        let has_declared_named_queue =
            link.is_last_declaration_requested && link.temporary_queue.is_none();

        let step = match result {
            Ok(_) if link.are_declarations_done => Ok(Progress::Done),
            Err(refusal) if link.are_declarations_done => Err(refusal.into()),
            Ok(Answer::Queue { name, .. }) if !link.is_last_declaration_requested => {
                link.temporary_queue = Some(name);
                self.advance_attach(client, &attach)
            }
            Ok(_) => self.advance_attach(client, &attach),
            Err(refusal) if refusal.reason == Reason::Conflict && has_declared_named_queue => {
                self.advance_attach(client, &attach)
            }
            Err(refusal) => Err(refusal.into()),
        };
        self.apply_attach_step_result(client, &attach, body, step)
    }

    /// The link that [`Channel::on_attach`] has created for an attach that is in progress.
    fn attaching_link(&mut self, attach: &Attach<'_>) -> &mut Link {
        self.links
            .get_mut(&attach.handle)
            .expect("a detach waits for the attach")
    }

    /// Acts on the result of one step of an attach: makes the channel wait, accepts the link, or
    /// refuses it.
    fn apply_attach_step_result(
        &mut self,
        client: &mut ConnectionContext,
        attach: &Attach<'_>,
        body: &[u8],
        step: Result<Progress, LinkStepError>,
    ) -> Result<(), AmqpError> {
        let reply = Attach {
            name: attach.name,
            handle: attach.handle,
            is_receiver: !attach.is_receiver,
            initial_delivery_count: attach.is_receiver.then_some(0),
            ..Attach::default()
        };
        match step {
            Ok(Progress::AwaitsAnswer) => {
                self.wait_reason = Some(WaitReason::Attach(Bytes::copy_from_slice(body)));
            }
            Ok(Progress::Done) => self.accept_link(client, attach, reply),
            // A refusal is an attach without source and target, and then a detach.
            Err(LinkStepError::DetachLink(fault)) => {
                client.send_performative(self.id.number, &reply);
                self.detach_with_error(client, attach.handle, &fault);
            }
            Err(LinkStepError::EndChannel(fault)) => return Err(fault),
            Err(LinkStepError::CheckPending) => {
                self.attaching_link(attach).are_declarations_done = false;
                let body = Bytes::copy_from_slice(body);
                self.wait_reason = Some(WaitReason::PendingCheck(SuspendedStep::Attach, body));
            }
        }
        Ok(())
    }

    /// Takes the next step of an attach: asks the session for the next queue or binding that the
    /// link needs. If none is left, sets the link up as an incoming or outgoing one.
    fn advance_attach(
        &mut self,
        client: &mut ConnectionContext,
        attach: &Attach<'_>,
    ) -> Result<Progress, LinkStepError> {
        check_supported_features(attach)?;
        let Some(terminus) = Terminus::from_attach(attach) else {
            return LinkStepError::detach_link(
                INVALID_FIELD,
                "Attach refused: the link has no terminus",
            );
        };
        let id = self.id;
        let session = &mut client.session;
        let link = self.attaching_link(attach);

        if terminus.is_dynamic {
            if link.temporary_queue.is_none() && !source::wants_direct_replies(attach) {
                if !has_capability(terminus.capabilities, "temporary-queue") {
                    return LinkStepError::detach_link(
                        NOT_IMPLEMENTED,
                        "Dynamic terminus not supported",
                    );
                }
                session.start_request(id, Request::DeclareTemporaryQueue);
                return Ok(Progress::AwaitsAnswer);
            }
            link.address = link.temporary_queue.as_deref().map(address::for_queue);
        }

        let is_source = attach.is_receiver;
        let address_v1 = match &link.address {
            Some(address) if session.limits().allows_address_v1 => {
                AddressV1::parse(address, is_source)
            }
            _ => None,
        };
        if let Some(address) = &address_v1 {
            let progress = address.request_next_declaration(
                session,
                id,
                link,
                is_source,
                terminus.is_durable,
            )?;
            if progress == Progress::AwaitsAnswer {
                return Ok(progress);
            }
        }

        link.are_declarations_done = true;
        if is_source {
            return self.start_outgoing_link(session, attach, address_v1.as_ref());
        }
        let target = resolve_target(session, address_v1, link.address.as_deref())?;
        link.role = Role::Incoming(IncomingLink::new(attach, target));
        Ok(Progress::Done)
    }

    /// Makes the link an outgoing one. If it consumes from a queue, the attach waits until the
    /// consumer has started.
    fn start_outgoing_link(
        &mut self,
        session: &mut Session,
        attach: &Attach<'_>,
        address_v1: Option<&AddressV1>,
    ) -> Result<Progress, LinkStepError> {
        let id = self.id;
        let link = self.attaching_link(attach);
        let queue = match address_v1 {
            Some(AddressV1::Queue(name) | AddressV1::ExistingQueue(name)) => Some(name.as_str()),
            Some(AddressV1::Exchange { .. }) | None => link.temporary_queue.as_deref(),
        };
        let feed = source::open_message_source(session, id, attach, queue, &mut link.address)?;
        let consumer = feed.consumer();
        link.role = Role::Outgoing(OutgoingLink::new(attach, feed));

        let Some(consumer) = consumer else {
            return Ok(Progress::Done);
        };
        self.link_handles_by_consumer
            .insert(consumer, attach.handle);
        Ok(Progress::AwaitsAnswer)
    }

    /// Accepts a link: completes `reply` with the source or target that the broker has actually set
    /// up, and sends it as the answer to `attach`. An incoming link also gets its first credit.
    fn accept_link(
        &mut self,
        client: &mut ConnectionContext,
        attach: &Attach<'_>,
        reply: Attach<'_>,
    ) {
        let Some(link) = self.links.get_mut(&attach.handle) else {
            return;
        };
        let address = link.address.as_deref();
        let node_properties = Writer::write_to_new_buffer(|out| {
            out.map(|map| {
                DeleteOnClose {}.write(map.put_symbol_key("lifetime-policy"));
                map.put_symbol_key("supported-dist-modes")
                    .put_symbol_array(["move"]);
            });
        });
        let node_properties = Value::from_trusted(&node_properties);
        let properties = if address == Some(management::NODE_ADDRESS) {
            attach.properties
        } else {
            Value::Null
        };
        let mut reply = Attach {
            snd_settle_mode: attach.snd_settle_mode,
            rcv_settle_mode: attach.rcv_settle_mode.or(Some(RECEIVER_SETTLES_FIRST)),
            source: attach.source,
            target: attach.target,
            properties,
            ..reply
        };

        match &mut link.role {
            Role::Incoming(incoming) => {
                if let Some(AnyTarget::Target(target)) = &mut reply.target
                    && target.dynamic
                {
                    target.address = address;
                    target.dynamic_node_properties = node_properties;
                }
                reply.max_message_size = Some(client.session.limits().message_size_max);
                client.send_performative(self.windows.channel, &reply);
                incoming.renew_credit(client, &mut self.windows);
            }
            Role::Outgoing(outgoing) => {
                if let Some(source) = &mut reply.source
                    && source.dynamic
                {
                    source.address = address;
                    source.dynamic_node_properties = node_properties;
                }
                reply.max_message_size = attach.max_message_size;
                source::send_attach_reply(client, self.windows.channel, outgoing, reply);
            }
            Role::Detached => {}
        }
    }

    /// Handles the client's detach. If the link has a temporary queue, the answer waits until that
    /// is deleted.
    pub(super) fn on_detach(
        &mut self,
        client: &mut ConnectionContext,
        detach: &Detach<'_>,
    ) -> Result<(), AmqpError> {
        let Detach { handle, closed, .. } = *detach;
        // RabbitMQ tolerates a detach of a link that is gone.
        let Some(link) = self.links.get_mut(&handle) else {
            return Ok(());
        };
        let was_attached = !matches!(link.role, Role::Detached);
        let temporary_queue = link.temporary_queue.take();

        // The link stops first, so that the queue's deletion does not detach it a second time.
        self.stop_link(client, handle);
        if !was_attached {
            self.remove_link(client, handle);
        }
        if let Some(queue) = temporary_queue {
            client
                .session
                .start_request(self.id, Request::DeleteTemporaryQueue(&queue));
            self.wait_reason = Some(WaitReason::Detach { handle, closed });
        } else {
            self.answer_detach(client, handle, closed);
        }
        Ok(())
    }

    /// Removes the link, and answers the client's detach. Does nothing if the link is gone already,
    /// which means that the client's detach was itself the answer to the broker's.
    pub(super) fn answer_detach(
        &mut self,
        client: &mut ConnectionContext,
        handle: u32,
        closed: bool,
    ) {
        if !self.links.contains_key(&handle) {
            return;
        }
        self.remove_link(client, handle);
        let detach = Detach {
            handle,
            closed,
            error: None,
        };
        client.send_performative(self.id.number, &detach);
    }

    fn remove_link(&mut self, client: &mut ConnectionContext, handle: u32) {
        if let Some(link) = self.links.remove(&handle) {
            link.release_memory(client);
        }
    }

    /// Detaches a link because of an error. Its handle is in use until the client has answered.
    pub(super) fn detach_with_error(
        &mut self,
        client: &mut ConnectionContext,
        handle: u32,
        fault: &AmqpError,
    ) {
        self.detach_with_info(client, handle, fault, Value::Null);
    }

    /// Detaches a link because of an error, and sends the map `info` as the details of that error.
    pub(super) fn detach_with_info(
        &mut self,
        client: &mut ConnectionContext,
        handle: u32,
        fault: &AmqpError,
        info: Value<'_>,
    ) {
        let reason = format!("link {handle}: {fault}");
        client
            .session
            .log_channel_error("link detached", self.id.number, reason);
        self.stop_link(client, handle);

        let detach = Detach {
            handle,
            closed: true,
            error: Some(Error {
                info,
                ..fault.to_error_field()
            }),
        };
        client.send_performative(self.id.number, &detach);
    }

    /// Ends a link's traffic: sends the outcomes that are known, discards what is unfinished or
    /// unsent, and ends its consumer. The link keeps its handle.
    fn stop_link(&mut self, client: &mut ConnectionContext, handle: u32) {
        self.send_due_dispositions(client);
        let Some(link) = self.links.get_mut(&handle) else {
            return;
        };
        match std::mem::replace(&mut link.role, Role::Detached) {
            Role::Incoming(mut link) => {
                link.take_partial_delivery(client);
                self.unconfirmed_deliveries
                    .discard_for_link(&mut client.session, handle);
            }
            Role::Outgoing(link) => {
                self.outgoing_transfers
                    .discard_for_links(&mut client.session, |other| other == handle);
                if let Some(consumer) = link.message_source.consumer() {
                    self.link_handles_by_consumer.remove(&consumer);
                    client.session.detach_consumer(self.id, consumer);
                }
            }
            Role::Detached => {}
        }
    }

    /// Detaches the links whose target is this queue.
    pub(crate) fn on_queue_deleted(&mut self, client: &mut ConnectionContext, group: GroupId) {
        let mut handles = Vec::new();
        for (&handle, link) in &self.links {
            if let Role::Incoming(incoming) = &link.role
                && incoming.target_queue() == Some(group)
            {
                handles.push(handle);
            }
        }

        for handle in handles {
            self.detach_with_error(client, handle, &queue_deleted_error());
        }
    }

    /// Checks the permissions of all links again. Fails if the user has lost one of them.
    pub(crate) fn recheck_link_permissions(
        &self,
        session: &mut Session,
    ) -> Result<AccessCheck, Refusal> {
        session.add_work_steps(self.links.len());
        let mut check = AccessCheck::Allowed;
        for link in self.links.values() {
            let result = match &link.role {
                Role::Incoming(link) => link.target.recheck_permission(session),
                Role::Outgoing(OutgoingLink {
                    message_source: MessageSource::Queue { name, .. },
                    ..
                }) => session.check_permission(RequiredPermission::Queue(Access::Read, name)),
                Role::Outgoing(_) | Role::Detached => Ok(()),
            };
            match result {
                Err(refusal) if refusal.reason == Reason::AccessRefused => return Err(refusal),
                Err(refusal) if refusal.reason == Reason::AuthorizationPending => {
                    check = AccessCheck::Pending;
                }
                _ => {}
            }
        }
        Ok(check)
    }
}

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
use warren_session::session::{Answer, Need, Reason, Refusal, Request, Session};

use super::address_v1::AddressV1;
use super::incoming::{IncomingLink, PublishTarget};
use super::outgoing::{Feed, OutgoingLink};
use super::{
    Channel, Client, Failure, Progress, REQUEST_STEPS, UndecidedStep, Waiting, queue_deleted,
    source,
};
use crate::codec::fault::{FRAMING_ERROR, HANDLE_IN_USE, INVALID_FIELD, NOT_IMPLEMENTED};
use crate::codec::performative::{
    AnyTarget, Attach, DeleteOnClose, Detach, Error, Field as _, SETTLED,
};
use crate::codec::{Fault, Performative};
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
    pub(super) is_declared: bool,
    /// Whether all declarations for the attach are done, so that at most the start of its consumer
    /// is outstanding.
    is_started: bool,
    pub(super) role: Role,
    /// The link's estimated memory.
    bytes: usize,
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
    pub(super) fn forget(mut self, client: &mut Client) {
        client.buffered.declared -= self.bytes;
        if let Role::Incoming(link) = &mut self.role {
            link.take_unfinished(client);
        }
    }
}

pub(super) fn has_capability(capabilities: Value<'_>, name: &str) -> bool {
    capabilities
        .multiple()
        .any(|offered| offered.as_str() == Some(name))
}

/// Refuses an attach because of its address. The error's text has a hint if the address has
/// RabbitMQ 3's format (version 1), which an operator has to permit.
pub(super) fn bad_address<T>(address: Option<&str>) -> Result<T, Failure> {
    let address = address.unwrap_or_default();
    let is_source = true;
    let hint = if AddressV1::parse(address, is_source).is_some() {
        " (amqp_address_v1_not_permitted)"
    } else {
        ""
    };
    let text = format!("Attach refused: bad address '{address}'{hint}");
    Failure::link(INVALID_FIELD, text)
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
fn check_supported(attach: &Attach<'_>) -> Result<(), Failure> {
    if matches!(attach.target, Some(AnyTarget::Coordinator(_))) {
        return Failure::link(NOT_IMPLEMENTED, "Transactions not supported");
    }
    if attach.incomplete_unsettled || attach.unsettled.pairs().next().is_some() {
        return Failure::link(NOT_IMPLEMENTED, "Link recovery not supported");
    }
    if attach.rcv_settle_mode == Some(RECEIVER_SETTLES_SECOND)
        && attach.snd_settle_mode != Some(SETTLED)
    {
        return Failure::link(NOT_IMPLEMENTED, "rcv-settle-mode second not supported");
    }
    Ok(())
}

/// Finds where an incoming link's messages go, and checks that the user may publish there.
/// `address_v1` is the parsed form of `address`, if that is of version 1.
fn resolve_target(
    session: &mut Session,
    address_v1: Option<AddressV1>,
    address: Option<&str>,
) -> Result<PublishTarget, Failure> {
    let target = match (address_v1, address) {
        (Some(AddressV1::Queue(name) | AddressV1::ExistingQueue(name)), _) => {
            PublishTarget::exchange(session, "", &name)?
        }
        (Some(AddressV1::Exchange { exchange, key }), _) if key.is_empty() => {
            session.check(Need::Publish(&exchange, None))?;
            PublishTarget::Subject { exchange }
        }
        (Some(AddressV1::Exchange { exchange, key }), _) => {
            PublishTarget::exchange(session, &exchange, &key)?
        }
        (None, None) => PublishTarget::Anonymous,
        (None, Some(management::ADDRESS)) => PublishTarget::Management,
        (None, Some(address)) => {
            let Some((exchange, key)) = address::target(address) else {
                return bad_address(Some(address));
            };
            PublishTarget::exchange(session, &exchange, &key)?
        }
    };
    Ok(target)
}

/// The result of checking the permissions of a channel's links, if none is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AccessCheck {
    Allowed,
    /// The user's authorization backend has yet to decide on the permission for at least one link.
    Undecided,
}

impl Channel {
    /// Creates the link for the client's attach, and starts to set it up. `body` is the encoded
    /// frame, which is kept if the attach must wait.
    pub(super) fn on_attach(
        &mut self,
        client: &mut Client,
        attach: &Attach<'_>,
        body: &[u8],
    ) -> Result<(), Fault> {
        let handle = attach.handle;
        let max = self.handle_max;
        if handle > max {
            let text =
                format!("link handle value ({handle}) exceeds maximum link handle value ({max})");
            return Err(Fault::new(FRAMING_ERROR, text));
        }
        if self.links.contains_key(&handle) {
            return Err(Fault::new(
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
            is_declared: false,
            is_started: false,
            role: Role::Detached,
            bytes: size_of::<Link>() + body.len(),
        };
        client.session.add_work(REQUEST_STEPS);
        client.buffered.declared += link.bytes;
        self.links.insert(handle, Box::new(link));

        let step = self.start_link(client, attach);
        self.after_step(client, attach, body, step)
    }

    /// Continues an attach that had to wait. `body` is its encoded frame, and `result` is the
    /// session's answer to its last request.
    pub(super) fn resume_attach(
        &mut self,
        client: &mut Client,
        body: &[u8],
        result: Result<Answer, Refusal>,
    ) -> Result<(), Fault> {
        let Performative::Attach(attach) = Performative::decode(&mut &*body)? else {
            unreachable!("only an attach waits for this");
        };
        let link = self.attaching_link(&attach);
        // If the link has declared a named queue, a conflict means that another client has just
        // declared that queue with other settings. The link then uses the queue as it is.
        let has_declared_named_queue = link.is_declared && link.temporary_queue.is_none();

        let step = match result {
            Ok(_) if link.is_started => Ok(Progress::Done),
            Err(refusal) if link.is_started => Err(refusal.into()),
            Ok(Answer::Queue { name, .. }) if !link.is_declared => {
                link.temporary_queue = Some(name);
                self.start_link(client, &attach)
            }
            Ok(_) => self.start_link(client, &attach),
            Err(refusal) if refusal.reason == Reason::Conflict && has_declared_named_queue => {
                self.start_link(client, &attach)
            }
            Err(refusal) => Err(refusal.into()),
        };
        self.after_step(client, &attach, body, step)
    }

    /// The link that [`Channel::on_attach`] has created for an attach that is in progress.
    fn attaching_link(&mut self, attach: &Attach<'_>) -> &mut Link {
        self.links
            .get_mut(&attach.handle)
            .expect("a detach waits for the attach")
    }

    /// Acts on the result of one step of an attach: makes the channel wait, accepts the link, or
    /// refuses it.
    fn after_step(
        &mut self,
        client: &mut Client,
        attach: &Attach<'_>,
        body: &[u8],
        step: Result<Progress, Failure>,
    ) -> Result<(), Fault> {
        let reply = Attach {
            name: attach.name,
            handle: attach.handle,
            is_receiver: !attach.is_receiver,
            initial_delivery_count: attach.is_receiver.then_some(0),
            ..Attach::default()
        };
        match step {
            Ok(Progress::AwaitsAnswer) => {
                self.waiting = Some(Waiting::Attach(Bytes::copy_from_slice(body)));
            }
            Ok(Progress::Done) => self.accept(client, attach, reply),
            // A refusal is an attach without source and target, and then a detach.
            Err(Failure::Link(fault)) => {
                client.send(self.id.number, &reply);
                self.detach(client, attach.handle, &fault);
            }
            Err(Failure::Channel(fault)) => return Err(fault),
            Err(Failure::Undecided) => {
                self.attaching_link(attach).is_started = false;
                let body = Bytes::copy_from_slice(body);
                self.waiting = Some(Waiting::Undecided(UndecidedStep::Attach, body));
            }
        }
        Ok(())
    }

    /// Takes the next step of an attach: asks the session for the next queue or binding that the
    /// link needs. If none is left, sets the link up as an incoming or outgoing one.
    fn start_link(
        &mut self,
        client: &mut Client,
        attach: &Attach<'_>,
    ) -> Result<Progress, Failure> {
        check_supported(attach)?;
        let Some(terminus) = Terminus::from_attach(attach) else {
            return Failure::link(INVALID_FIELD, "Attach refused: the link has no terminus");
        };
        let id = self.id;
        let session = &mut client.session;
        let link = self.attaching_link(attach);

        if terminus.is_dynamic {
            if link.temporary_queue.is_none() && !source::wants_replies(attach) {
                if !has_capability(terminus.capabilities, "temporary-queue") {
                    return Failure::link(NOT_IMPLEMENTED, "Dynamic terminus not supported");
                }
                session.request(id, Request::DeclareTemporary);
                return Ok(Progress::AwaitsAnswer);
            }
            link.address = link.temporary_queue.as_deref().map(address::of_queue);
        }

        let is_source = attach.is_receiver;
        let address_v1 = match &link.address {
            Some(address) if session.limits().address_v1 => AddressV1::parse(address, is_source),
            _ => None,
        };
        if let Some(address) = &address_v1 {
            let progress =
                address.declare_next(session, id, link, is_source, terminus.is_durable)?;
            if progress == Progress::AwaitsAnswer {
                return Ok(progress);
            }
        }

        link.is_started = true;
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
    ) -> Result<Progress, Failure> {
        let id = self.id;
        let link = self.attaching_link(attach);
        let queue = match address_v1 {
            Some(AddressV1::Queue(name) | AddressV1::ExistingQueue(name)) => Some(name.as_str()),
            Some(AddressV1::Exchange { .. }) | None => link.temporary_queue.as_deref(),
        };
        let feed = source::open(session, id, attach, queue, &mut link.address)?;
        let consumer = feed.consumer();
        link.role = Role::Outgoing(OutgoingLink::new(attach, feed));

        let Some(consumer) = consumer else {
            return Ok(Progress::Done);
        };
        self.consumers.insert(consumer, attach.handle);
        Ok(Progress::AwaitsAnswer)
    }

    /// Accepts a link: completes `reply` with the source or target that the broker has actually set
    /// up, and sends it as the answer to `attach`. An incoming link also gets its first credit.
    fn accept(&mut self, client: &mut Client, attach: &Attach<'_>, reply: Attach<'_>) {
        let Some(link) = self.links.get_mut(&attach.handle) else {
            return;
        };
        let address = link.address.as_deref();
        let node_properties = Writer::collect(|out| {
            out.map(|map| {
                DeleteOnClose {}.write(map.symbol_key("lifetime-policy"));
                map.symbol_key("supported-dist-modes").symbols(["move"]);
            });
        });
        let node_properties = Value::from_trusted(&node_properties);
        let properties = if address == Some(management::ADDRESS) {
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
                client.send(self.windows.channel, &reply);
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
                source::send_attach(client, self.windows.channel, outgoing, reply);
            }
            Role::Detached => {}
        }
    }

    /// Handles the client's detach. If the link has a temporary queue, the answer waits until that
    /// is deleted.
    pub(super) fn on_detach(
        &mut self,
        client: &mut Client,
        detach: &Detach<'_>,
    ) -> Result<(), Fault> {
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
                .request(self.id, Request::DeleteTemporary(&queue));
            self.waiting = Some(Waiting::Detach { handle, closed });
        } else {
            self.answer_detach(client, handle, closed);
        }
        Ok(())
    }

    /// Removes the link, and answers the client's detach. Does nothing if the link is gone already,
    /// which means that the client's detach was itself the answer to the broker's.
    pub(super) fn answer_detach(&mut self, client: &mut Client, handle: u32, closed: bool) {
        if !self.links.contains_key(&handle) {
            return;
        }
        self.remove_link(client, handle);
        let detach = Detach {
            handle,
            closed,
            error: None,
        };
        client.send(self.id.number, &detach);
    }

    fn remove_link(&mut self, client: &mut Client, handle: u32) {
        if let Some(link) = self.links.remove(&handle) {
            link.forget(client);
        }
    }

    /// Detaches a link because of a fault. Its handle is in use until the client has answered.
    pub(super) fn detach(&mut self, client: &mut Client, handle: u32, fault: &Fault) {
        self.detach_with_info(client, handle, fault, Value::Null);
    }

    /// Detaches a link because of a fault, and gives the client the map `info` with the error.
    pub(super) fn detach_with_info(
        &mut self,
        client: &mut Client,
        handle: u32,
        fault: &Fault,
        info: Value<'_>,
    ) {
        let peer = client.session.endpoints().peer;
        tracing::debug!(%peer, handle, %fault, "link detached");
        self.stop_link(client, handle);

        let detach = Detach {
            handle,
            closed: true,
            error: Some(Error {
                info,
                ..fault.error()
            }),
        };
        client.send(self.id.number, &detach);
    }

    /// Ends a link's traffic: sends the outcomes that are known, discards what is unfinished or
    /// unsent, and ends its consumer. The link keeps its handle.
    fn stop_link(&mut self, client: &mut Client, handle: u32) {
        self.send_outcomes(client);
        let Some(link) = self.links.get_mut(&handle) else {
            return;
        };
        match std::mem::replace(&mut link.role, Role::Detached) {
            Role::Incoming(mut link) => {
                link.take_unfinished(client);
                self.unconfirmed.discard(&mut client.session, handle);
            }
            Role::Outgoing(link) => {
                self.transfers
                    .discard(&mut client.session, |other| other == handle);
                if let Some(consumer) = link.feed.consumer() {
                    self.consumers.remove(&consumer);
                    client.session.detach(self.id, consumer);
                }
            }
            Role::Detached => {}
        }
    }

    /// Detaches the links whose target is this queue.
    pub(crate) fn on_queue_gone(&mut self, client: &mut Client, group: GroupId) {
        let mut handles = Vec::new();
        for (&handle, link) in &self.links {
            if let Role::Incoming(incoming) = &link.role
                && incoming.queue() == Some(group)
            {
                handles.push(handle);
            }
        }

        for handle in handles {
            self.detach(client, handle, &queue_deleted());
        }
    }

    /// Checks the permissions of all links again. Fails if the user has lost one of them.
    pub(crate) fn check_access(&self, session: &mut Session) -> Result<AccessCheck, Refusal> {
        session.add_work(self.links.len());
        let mut check = AccessCheck::Allowed;
        for link in self.links.values() {
            let result = match &link.role {
                Role::Incoming(link) => link.target.check_access(session),
                Role::Outgoing(OutgoingLink {
                    feed: Feed::Queue { name, .. },
                    ..
                }) => session.check(Need::Queue(Access::Read, name)),
                Role::Outgoing(_) | Role::Detached => Ok(()),
            };
            match result {
                Err(refusal) if refusal.reason == Reason::AccessRefused => return Err(refusal),
                Err(refusal) if refusal.reason == Reason::Undecided => {
                    check = AccessCheck::Undecided;
                }
                _ => {}
            }
        }
        Ok(check)
    }
}

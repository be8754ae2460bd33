//! Attaches and detaches links (section 2.6).
//!
//! An attach takes several steps: the queue and the binding that the terminus needs are declared,
//! the link gets its role, and the client is answered. After a step that has waited, the frame is
//! decoded again.

use bytes::Bytes;
use warren_machines::metadata::Access;
use warren_model::amqp10::{Value, Writer, address};
use warren_model::name::QueueName;
use warren_session::session::{Answer, Need, Reason, Refusal, Request, Session};

use super::address_v1::AddressV1;
use super::incoming::{IncomingLink, To};
use super::outgoing::{Feed, OutgoingLink};
use super::{Channel, Client, Failure, REQUEST_STEPS, Step, Waiting, queue_deleted, source};
use crate::codec::fault::{FRAMING_ERROR, HANDLE_IN_USE, INVALID_FIELD, NOT_IMPLEMENTED};
use crate::codec::performative::{
    AnyTarget, Attach, DeleteOnClose, Detach, Error, Field as _, SETTLED, Target,
};
use crate::codec::{Fault, Performative};
use crate::management;

pub(super) struct Link {
    pub(super) name: String,
    /// The address at the broker's end; `None` for the anonymous terminus.
    pub(super) address: Option<String>,
    /// The queue that was declared for this link, and is deleted with it.
    pub(super) temporary: Option<QueueName>,
    /// Whether the last declaration that an address of version 1 needs was requested.
    pub(super) is_declared: bool,
    /// Whether the attach is past all declarations.
    is_started: bool,
    pub(super) role: Role,
    /// The link's estimated memory.
    bytes: usize,
}

pub(super) enum Role {
    Incoming(IncomingLink),
    Outgoing(OutgoingLink),
    /// The link is not attached yet, or the broker has detached it. Frames for it are ignored.
    Detached,
}

impl Link {
    /// Takes the link off the connection's accounts.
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

pub(super) fn bad_address<T>(address: Option<&str>) -> Result<T, Failure> {
    let address = address.unwrap_or_default();
    let hint = AddressV1::parse(address, true).map_or("", |_| " (amqp_address_v1_not_permitted)");
    Failure::link(
        INVALID_FIELD,
        format!("Attach refused: bad address '{address}'{hint}"),
    )
}

fn target<'a>(attach: &Attach<'a>) -> Option<Target<'a>> {
    match attach.target? {
        AnyTarget::Target(target) => Some(target),
        AnyTarget::Coordinator(_) | AnyTarget::Unknown => None,
    }
}

impl Channel {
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
        let address = match attach.is_receiver {
            true => attach.source.and_then(|source| source.address),
            false => target(attach).and_then(|target| target.address),
        };
        let link = Link {
            name: attach.name.to_owned(),
            address: address
                .filter(|address| !address.is_empty())
                .map(str::to_owned),
            temporary: None,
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

    pub(super) fn resume_attach(
        &mut self,
        client: &mut Client,
        body: &[u8],
        result: Result<Answer, Refusal>,
    ) -> Result<(), Fault> {
        let Performative::Attach(attach) = Performative::decode(&mut &*body)? else {
            unreachable!("only an attach waits for this");
        };
        let link = self.attaching(&attach);
        let step = match result {
            result if link.is_started => result.map(|_| false).map_err(Failure::from),
            Ok(Answer::Queue { name, .. }) if !link.is_declared => {
                link.temporary = Some(name);
                self.start_link(client, &attach)
            }
            Ok(_) => self.start_link(client, &attach),
            // Another client was quicker to declare the queue, with other settings.
            Err(refusal)
                if refusal.reason == Reason::Conflict
                    && link.temporary.is_none()
                    && link.is_declared =>
            {
                self.start_link(client, &attach)
            }
            Err(refusal) => Err(refusal.into()),
        };
        self.after_step(client, &attach, body, step)
    }

    fn attaching(&mut self, attach: &Attach<'_>) -> &mut Link {
        self.links
            .get_mut(&attach.handle)
            .expect("a detach waits for the attach")
    }

    fn after_step(
        &mut self,
        client: &mut Client,
        attach: &Attach<'_>,
        body: &[u8],
        step: Result<bool, Failure>,
    ) -> Result<(), Fault> {
        let reply = Attach {
            name: attach.name,
            handle: attach.handle,
            is_receiver: !attach.is_receiver,
            initial_delivery_count: attach.is_receiver.then_some(0),
            ..Attach::default()
        };
        match step {
            Ok(true) => self.waiting = Some(Waiting::Attach(Bytes::copy_from_slice(body))),
            Ok(false) => self.accept(client, attach, reply),
            // A refusal is an attach without source and target, and then a detach.
            Err(Failure::Link(fault)) => {
                client.send(self.id.number, &reply);
                self.detach(client, attach.handle, &fault);
            }
            Err(Failure::Channel(fault)) => return Err(fault),
            Err(Failure::Undecided) => {
                self.attaching(attach).is_started = false;
                self.waiting = Some(Waiting::Undecided(
                    Step::Attach,
                    Bytes::copy_from_slice(body),
                ));
            }
        }
        Ok(())
    }

    /// Gives the link its role, or first declares its queue. Returns whether it has made a request.
    fn start_link(&mut self, client: &mut Client, attach: &Attach<'_>) -> Result<bool, Failure> {
        if matches!(attach.target, Some(AnyTarget::Coordinator(_))) {
            return Failure::link(NOT_IMPLEMENTED, "Transactions not supported");
        }
        if attach.incomplete_unsettled || attach.unsettled.pairs().next().is_some() {
            return Failure::link(NOT_IMPLEMENTED, "Link recovery not supported");
        }
        if attach.rcv_settle_mode == Some(1) && attach.snd_settle_mode != Some(SETTLED) {
            return Failure::link(NOT_IMPLEMENTED, "rcv-settle-mode second not supported");
        }
        let (is_dynamic, capabilities, durable) =
            match (attach.is_receiver, attach.source, target(attach)) {
                (true, Some(source), _) => (source.dynamic, source.capabilities, source.durable),
                (false, _, Some(target)) => (target.dynamic, target.capabilities, target.durable),
                _ => {
                    return Failure::link(
                        INVALID_FIELD,
                        "Attach refused: the link has no terminus",
                    );
                }
            };
        let id = self.id;
        let session = &mut client.session;
        let link = self.attaching(attach);
        if is_dynamic && link.temporary.is_none() && !source::wants_replies(attach) {
            if !has_capability(capabilities, "temporary-queue") {
                return Failure::link(NOT_IMPLEMENTED, "Dynamic terminus not supported");
            }
            session.request(id, Request::DeclareTemporary);
            return Ok(true);
        }
        if is_dynamic {
            link.address = link.temporary.as_deref().map(address::of_queue);
        }
        let v1 = link
            .address
            .as_deref()
            .filter(|_| session.limits().address_v1);
        let v1 = v1.and_then(|address| AddressV1::parse(address, attach.is_receiver));
        if let Some(v1) = &v1
            && v1.declare(session, id, link, attach.is_receiver, durable > Some(0))?
        {
            return Ok(true);
        }
        link.is_started = true;
        if attach.is_receiver {
            let queue = match &v1 {
                Some(AddressV1::Queue(name) | AddressV1::ExistingQueue(name)) => {
                    Some(name.as_str())
                }
                Some(AddressV1::Exchange(..)) | None => link.temporary.as_deref(),
            };
            let feed = source::open(session, id, attach, queue, &mut link.address)?;
            let consumer = feed.consumer();
            link.role = Role::Outgoing(OutgoingLink::new(attach, feed));
            self.consumers
                .extend(consumer.map(|consumer| (consumer, attach.handle)));
            return Ok(consumer.is_some());
        }
        let to = match (v1, link.address.as_deref()) {
            (Some(AddressV1::Queue(name) | AddressV1::ExistingQueue(name)), _) => {
                To::exchange(session, "", &name)?
            }
            (Some(AddressV1::Exchange(exchange, key)), _) if key.is_empty() => {
                session.check(Need::Publish(&exchange, None))?;
                To::Subject { exchange }
            }
            (Some(AddressV1::Exchange(exchange, key)), _) => {
                To::exchange(session, &exchange, &key)?
            }
            (None, None) => To::Anonymous,
            (None, Some(management::ADDRESS)) => To::Management,
            (None, Some(address)) => match address::target(address) {
                Some((exchange, key)) => To::exchange(session, &exchange, &key)?,
                None => return bad_address(Some(address)),
            },
        };
        link.role = Role::Incoming(IncomingLink::new(attach, to));
        Ok(false)
    }

    /// Answers an attach with the link's terminus as it is in force.
    fn accept(&mut self, client: &mut Client, attach: &Attach<'_>, reply: Attach<'_>) {
        let Some(link) = self.links.get_mut(&attach.handle) else {
            return;
        };
        let address = link.address.as_deref();
        let node = Writer::collect(|out| {
            out.map(|map| {
                DeleteOnClose {}.write(map.symbol_key("lifetime-policy"));
                map.symbol_key("supported-dist-modes").symbols(["move"]);
            });
        });
        let node = Value::from_trusted(&node);
        let mut reply = Attach {
            snd_settle_mode: attach.snd_settle_mode,
            rcv_settle_mode: attach.rcv_settle_mode.or(Some(0)),
            source: attach.source,
            target: attach.target,
            properties: (address == Some(management::ADDRESS))
                .then_some(attach.properties)
                .into(),
            ..reply
        };
        match &mut link.role {
            Role::Incoming(incoming) => {
                if let Some(AnyTarget::Target(target @ Target { dynamic: true, .. })) =
                    &mut reply.target
                {
                    target.address = address;
                    target.dynamic_node_properties = node;
                }
                reply.max_message_size = Some(client.session.limits().message_size_max);
                client.send(self.windows.channel, &reply);
                incoming.renew_credit(client, &mut self.windows);
            }
            Role::Outgoing(outgoing) => {
                if let Some(source) = reply.source.as_mut().filter(|source| source.dynamic) {
                    source.address = address;
                    source.dynamic_node_properties = node;
                }
                reply.max_message_size = attach.max_message_size;
                source::send_attach(client, self.windows.channel, outgoing, reply);
            }
            Role::Detached => {}
        }
    }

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
        // The queue's deletion must not detach the link a second time.
        let was_attached = !matches!(link.role, Role::Detached);
        let temporary = link.temporary.take();
        self.stop_link(client, handle);
        if !was_attached {
            self.remove_link(client, handle);
        }
        if let Some(queue) = temporary {
            client
                .session
                .request(self.id, Request::DeleteTemporary(&queue));
            self.waiting = Some(Waiting::Detach { handle, closed });
        } else {
            self.answer_detach(client, handle, closed);
        }
        Ok(())
    }

    /// Answers the client's detach, unless that was itself the answer to the broker's.
    pub(super) fn answer_detach(&mut self, client: &mut Client, handle: u32, closed: bool) {
        if self.remove_link(client, handle) {
            let error = None;
            client.send(
                self.id.number,
                &Detach {
                    handle,
                    closed,
                    error,
                },
            );
        }
    }

    fn remove_link(&mut self, client: &mut Client, handle: u32) -> bool {
        self.links
            .remove(&handle)
            .map(|link| link.forget(client))
            .is_some()
    }

    /// Detaches a link because of a fault. Its handle is in use until the client has answered.
    pub(super) fn detach(&mut self, client: &mut Client, handle: u32, fault: &Fault) {
        self.detach_with(client, handle, fault, Value::Null);
    }

    pub(super) fn detach_with(
        &mut self,
        client: &mut Client,
        handle: u32,
        fault: &Fault,
        info: Value<'_>,
    ) {
        tracing::debug!(peer = %client.session.endpoints().peer, handle, %fault, "link detached");
        self.stop_link(client, handle);
        let closed = true;
        let error = Some(Error {
            info,
            ..fault.error()
        });
        client.send(
            self.id.number,
            &Detach {
                handle,
                closed,
                error,
            },
        );
    }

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
                    .discard(&mut client.session, |of| of == handle);
                if let Some(consumer) = link.feed.consumer() {
                    self.consumers.remove(&consumer);
                    client.session.detach(self.id, consumer);
                }
            }
            Role::Detached => {}
        }
    }

    /// Detaches the links whose target is this queue.
    pub(crate) fn on_queue_gone(&mut self, client: &mut Client, group: u64) {
        let is_lost =
            |link: &Link| matches!(&link.role, Role::Incoming(link) if link.queue() == Some(group));
        let lost = self.links.iter().filter(|(_, link)| is_lost(link));
        for handle in lost.map(|(handle, _)| *handle).collect::<Vec<_>>() {
            self.detach(client, handle, &queue_deleted());
        }
    }

    /// Fails if the user has lost a permission that one of the links needs. Returns whether all are
    /// decided.
    pub(crate) fn check_access(&self, session: &mut Session) -> Result<bool, Refusal> {
        session.add_work(self.links.len());
        let mut is_decided = true;
        for link in self.links.values() {
            let result = match &link.role {
                Role::Incoming(link) => link.to.check(session),
                Role::Outgoing(OutgoingLink {
                    feed: Feed::Queue { name, .. },
                    ..
                }) => session.check(Need::Queue(Access::Read, name)),
                Role::Outgoing(_) | Role::Detached => Ok(()),
            };
            match result {
                Err(refusal) if refusal.reason == Reason::AccessRefused => return Err(refusal),
                Err(refusal) if refusal.reason == Reason::Undecided => is_decided = false,
                _ => {}
            }
        }
        Ok(is_decided)
    }
}

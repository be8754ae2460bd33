//! The client's publishes, and their acknowledgements, which leave in the order of the packets.
//!
//! Two kinds of publishes are *forwarded*: they go to the MQTT store, which sends them on to the
//! other queues. All others are *direct*: they go straight to the exchange.
//! - One with the retain flag, so that it is stored and routed in one order.
//! - A persistent session's with QoS 2, together with its packet id, so that a repeat through any
//!   node is recognized. A clean session ends with its connection, which can therefore keep the
//!   packet ids itself.
//!
//! Neither path may overtake the other. So a forwarded publish waits until the queues have the
//! direct ones before it, and while forwarded ones are on their way, all others follow them through
//! the store. A publish that waits is the connection's *job*.

use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;
use warren_cluster::GroupId;
use warren_model::mqtt::message::Incoming;
use warren_session::session::publish::Message;
use warren_session::session::{Confirm, Expect, NackCause, Reason, Refusal};

use super::deliver::TEXT_BYTES;
use super::job::{Progress, Stop, Task};
use super::{Connection, protocol_error};
use crate::codec::{Code, Fault, Packet, Publish, Qos, Version, kind};
use crate::names::RECEIVE_MAX;
use crate::wire::{Connected, Forward, Forwarded, Status, request::Kind as QueueRequest};

/// After this many publishes that have gone through the store only to keep their order, the next
/// one waits for all of them to reach their queues. So a steady publisher gets back to publishing
/// straight to the exchange.
const FOLLOWERS_MAX: u16 = 256;

/// The longest time for which a publish waits for earlier ones to get through the store, so that it
/// can go straight to the exchange.
const DRAIN_MS: u64 = 100;

/// The estimated memory of a packet id that waits for PUBREL.
const PACKET_ID_BYTES: usize = 8;

/// Looking through this many pending acknowledgements costs one unit of the session's work budget.
const ACKS_PER_STEP: usize = 16;

/// The state of a connection's incoming publishes.
#[derive(Default)]
pub(super) struct Publishes {
    /// The acknowledgements that the client waits for, the oldest first.
    acks: VecDeque<Ack>,
    /// The channel's last sequence number.
    last_tag: u64,
    /// The packet ids of the publishes with QoS 2 that wait for PUBREL.
    unreleased: BTreeSet<u16>,
    /// The number of the last publish that was sent through the store.
    last_forward: u64,
    /// The store's last report of how far the publishes that were sent through it have come.
    forwarded: Forwarded,
    /// How many publishes in a row were sent through the store only to keep their order.
    followers: u16,
    /// Whether a publish that went straight to the exchange may not have reached all its queues.
    has_direct: bool,
    /// The client has sent DISCONNECT, so its last publish waits for no other.
    is_hurried: bool,
    /// The client's topics by their aliases, from 1 on; empty: not set.
    aliases: Vec<String>,
}

/// The path that a publish takes to its queues.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Path {
    Direct,
    ThroughStore,
}

/// A PUBACK, PUBREC or PUBCOMP that the client has yet to get.
struct Ack {
    /// The packet type.
    kind: u8,
    id: u16,
    code: Code,
    /// The sequence number whose confirm the acknowledgement waits for. If it waits for none, the
    /// channel's last sequence number before it.
    tag: u64,
    /// Whether the acknowledgement only waits for earlier ones.
    is_due: bool,
    awaits_confirm: bool,
}

impl Publishes {
    /// Takes over what the store knows of the publishes of the session's earlier connections.
    pub(super) fn resume(&mut self, connected: &Connected) {
        self.unreleased = connected.unreleased.iter().map(|id| *id as u16).collect();
        self.update_forward_progress(connected.forwarded.unwrap_or_default());
    }

    /// Records the store's notice of how far the publishes that were sent through it have come,
    /// unless the notice is outdated. Notices from two leaders may come in any order.
    fn update_forward_progress(&mut self, new: Forwarded) {
        let old = self.forwarded;
        let is_newer = new.number > old.number || (new.number == old.number && new.left < old.left);
        if is_newer {
            self.forwarded = new;
            self.last_forward = self.last_forward.max(new.number);
        }
    }

    /// How many of the publishes that were sent through the store may not have reached all their
    /// queues.
    fn forwards_in_flight(&self) -> u64 {
        self.last_forward - self.forwarded.number + u64::from(self.forwarded.left)
    }

    /// How many acknowledgements the client waits for.
    pub(super) fn unconfirmed(&self) -> usize {
        self.acks.len()
    }

    /// The estimated memory, in bytes.
    pub(super) fn memory(&self) -> usize {
        self.acks.capacity() * size_of::<Ack>()
            + PACKET_ID_BYTES * self.unreleased.len()
            + TEXT_BYTES * self.aliases.len()
    }

    /// Queues an acknowledgement that waits for the confirm of the channel's next sequence number.
    fn push_unconfirmed(&mut self, kind: u8, id: u16, code: Code) {
        self.last_tag += 1;
        self.acks.push_back(Ack {
            kind,
            id,
            code,
            tag: self.last_tag,
            is_due: false,
            awaits_confirm: true,
        });
    }

    /// Queues an acknowledgement that only waits for the earlier ones.
    fn push_due(&mut self, kind: u8, id: u16, code: Code) {
        self.acks.push_back(Ack {
            kind,
            id,
            code,
            tag: self.last_tag,
            is_due: true,
            awaits_confirm: false,
        });
    }

    /// Makes the acknowledgements for the sequence numbers from `first` to `last` ready to be sent.
    /// If `code` is an error, it replaces their reason codes.
    fn confirm(&mut self, first: u64, last: u64, code: Code) {
        let from = self.acks.partition_point(|ack| ack.tag < first);
        for ack in self.acks.range_mut(from..) {
            if ack.tag > last {
                break;
            }
            if ack.is_due {
                continue;
            }
            ack.is_due = true;
            if code.is_error() {
                ack.code = code;
            }
        }
    }
}

impl Connection {
    /// Handles a PUBLISH: recognizes a repeat, and otherwise publishes the message. If that has to
    /// wait, the packet becomes the connection's packet in progress.
    pub(super) fn on_publish(&mut self, mut publish: Publish) -> Result<(), Fault> {
        if !publish.properties.subscription_ids.is_empty() {
            return Err(protocol_error(
                "a client's PUBLISH has a Subscription Identifier",
            ));
        }
        self.resolve_alias(&mut publish)?;
        let Publishes {
            acks, unreleased, ..
        } = &self.publishes;
        match publish.qos {
            Qos::AtLeastOnce if publish.dup && acks.iter().any(|ack| ack.id == publish.id) => {
                self.session.add_work(acks.len() / ACKS_PER_STEP);
                return Ok(());
            }
            Qos::ExactlyOnce if unreleased.contains(&publish.id) => {
                return self.acknowledge(kind::PUBREC, publish.id, Code::SUCCESS);
            }
            // A client that sends too many with QoS 1 is only slowed down, like any publisher.
            Qos::ExactlyOnce
                if self.client.version == Version::V5 && unreleased.len() >= RECEIVE_MAX.into() =>
            {
                return Err(Fault::new(
                    Code::RECEIVE_MAX_EXCEEDED,
                    format!("over {RECEIVE_MAX} unfinished publishes"),
                ));
            }
            _ => {}
        }
        let mut progress = Progress::new(self.session.now_ms());
        match self.publish(&publish, &mut progress) {
            Ok(()) => {}
            Err(Stop::Fault(fault)) => return Err(fault),
            Err(Stop::Wait(awaits)) => {
                // A slice would keep the whole read buffer in memory.
                for slice in [&mut publish.payload, &mut publish.properties.forwarded] {
                    *slice = Bytes::copy_from_slice(slice);
                }
                let bytes = publish.encoded_len(Version::V5);
                let job = self.put_job(Task::Publish(Box::new(publish)), bytes, awaits);
                job.progress = progress;
            }
        }
        Ok(())
    }

    /// Takes the store's notice of how far the publishes that were sent through it have come, and
    /// retries a PUBLISH that waits for them.
    pub(super) fn on_forwarded(&mut self, forwarded: Forwarded) -> Result<(), Fault> {
        self.publishes.update_forward_progress(forwarded);
        self.wake_publish()
    }

    /// Lets a waiting publish go on without regard to its order, because DISCONNECT follows it.
    pub(super) fn hurry_publish(&mut self) -> Result<(), Fault> {
        self.publishes.is_hurried = true;
        self.wake_publish()
    }

    /// Sets the topic alias that a publish defines, or fills in the topic of the alias that it
    /// uses.
    fn resolve_alias(&mut self, publish: &mut Publish) -> Result<(), Fault> {
        let Some(alias) = publish.properties.topic_alias else {
            return Ok(());
        };
        let max = self.settings.topic_alias_max;
        let aliases = &mut self.publishes.aliases;
        if !(1..=max).contains(&alias) {
            return Err(Fault::new(
                Code::INVALID_ALIAS,
                format!("the topic alias {alias} is not from 1 to {max}"),
            ));
        }

        aliases.resize(aliases.len().max(alias.into()), String::new());
        let aliased_topic = &mut aliases[usize::from(alias) - 1];
        if !publish.topic.is_empty() {
            aliased_topic.clone_from(&publish.topic);
        } else if !aliased_topic.is_empty() {
            publish.topic.clone_from(aliased_topic);
        } else {
            return Err(protocol_error(format!(
                "the topic alias {alias} is not set"
            )));
        }
        Ok(())
    }

    /// Converts a publish or a will to the broker's message. `received_ms` becomes
    /// [`Incoming::received_ms`]. Fails if the topic or the payload is too long.
    pub(super) fn to_message<'a>(
        &self,
        publish: &'a Publish,
        received_ms: u64,
    ) -> Result<Message<'a>, Fault> {
        let Publish {
            qos,
            retain,
            properties,
            payload,
            ..
        } = publish;
        let settings = self.settings();
        let size_max = self.session.limits().message_size_max;
        let Some(key) = settings.topics.routing_key(&publish.topic) else {
            return Err(Fault::new(
                Code::INVALID_TOPIC,
                "a topic's routing key has more than 255 bytes",
            ));
        };
        if payload.len() as u64 > size_max {
            let text = format!(
                "a payload has {} bytes, more than {size_max}",
                payload.len()
            );
            return Err(Fault::new(Code::PACKET_TOO_LARGE, text));
        }
        let incoming = Incoming {
            qos: *qos,
            retain: *retain,
            client_id: &self.client.id,
            received_ms,
            properties,
        };
        Ok(Message {
            exchange: settings.exchange.clone().into(),
            routing_key: key.into(),
            head: incoming.head(&settings.exchange, settings.topics),
            body: std::slice::from_ref(payload).into(),
            is_mandatory: false,
            is_settled: *qos == Qos::AtMostOnce,
        })
    }

    /// The time from which a publish's Message Expiry Interval counts; 0 if it has none.
    fn received_ms(&self, publish: &Publish) -> u64 {
        if publish.properties.message_expiry_s.is_some() {
            (self.session.limits().agreed_ms)()
        } else {
            0
        }
    }

    /// Decides whether a publish goes through the store or straight to the exchange. Makes the
    /// publish wait until it can take its path without overtaking an earlier one.
    fn choose_path(&mut self, publish: &Publish, progress: &Progress) -> Result<Path, Stop> {
        let needs_store =
            publish.retain || (publish.qos == Qos::ExactlyOnce && self.client.is_persistent);
        let publishes = &mut self.publishes;
        let in_flight = publishes.forwards_in_flight();
        if !needs_store && in_flight == 0 {
            publishes.followers = 0;
            publishes.has_direct = true;
            return Ok(Path::Direct);
        }

        // Two kinds of queues need not be waited for: the store gets direct and forwarded publishes
        // in one order, and a shared subscription promises no order.
        let sources = &self.subscriptions.sources;
        let is_excepted =
            |group| group == self.store || sources.iter().any(|source| source.hold.group == group);
        if publishes.has_direct && self.session.is_applied_except(is_excepted) {
            publishes.has_direct = false;
        }

        let has_many_followers = publishes.followers >= FOLLOWERS_MAX;
        let is_draining = !needs_store
            && has_many_followers
            && self.session.now_ms() < progress.began_ms + DRAIN_MS;
        let must_wait = publishes.has_direct || is_draining || in_flight >= RECEIVE_MAX.into();
        if must_wait && !publishes.is_hurried {
            return Err(self.pause(progress));
        }

        if needs_store || has_many_followers {
            publishes.followers = 0;
        } else {
            publishes.followers += 1;
        }
        Ok(Path::ThroughStore)
    }

    /// The reason code for a publish that the session has refused. Returns an error instead if the
    /// refusal ends the connection.
    fn refusal_code(&self, refusal: Refusal) -> Result<Code, Stop> {
        let goes_on =
            refusal.reason == Reason::AccessRefused && !self.settings().disconnect_on_unauthorized;
        if goes_on {
            Ok(Code::NOT_AUTHORIZED)
        } else {
            Err(refusal.into())
        }
    }

    /// Sends a publish to the exchange or through the store, and queues its acknowledgement.
    /// Returns a `Stop` if the publish has to wait.
    pub(super) fn publish(
        &mut self,
        publish: &Publish,
        progress: &mut Progress,
    ) -> Result<(), Stop> {
        let kind = if publish.qos == Qos::AtLeastOnce {
            kind::PUBACK
        } else {
            kind::PUBREC
        };
        let message = self.to_message(publish, self.received_ms(publish))?;
        let is_routed = match self.choose_path(publish, progress)? {
            Path::Direct => self.session.publish(self.channel, &message, None),
            Path::ThroughStore => match self.session.limited_queues(&message) {
                Ok(limited_queues) => {
                    if !message.is_settled
                        && let Some(groups) = &limited_queues
                        && !self.queues_have_room(groups.iter().copied(), publish, progress)?
                    {
                        self.refuse_publish(kind, publish.id)?;
                        return Ok(());
                    }
                    self.forward(publish, &message);
                    // The list is `None` if no queue gets the message.
                    Ok(limited_queues.is_some())
                }
                Err(refusal) => Err(refusal),
            },
        };

        let code = match is_routed {
            // PUBREC does not report that there are no subscribers, because some clients take any
            // reason code there for an error.
            Ok(false) if kind == kind::PUBACK => Code::NO_SUBSCRIBERS,
            Ok(_) => Code::SUCCESS,
            Err(refusal) => self.refusal_code(refusal)?,
        };
        if message.is_settled {
            return Ok(());
        }
        if code.is_error() {
            self.acknowledge(kind, publish.id, code)?;
            return Ok(());
        }

        if kind == kind::PUBREC {
            self.publishes.unreleased.insert(publish.id);
        }
        self.publishes.push_unconfirmed(kind, publish.id, code);
        Ok(())
    }

    /// Sends a publish to the store, which passes it on to the other queues.
    fn forward(&mut self, publish: &Publish, message: &Message<'_>) {
        let keeps_id = publish.qos == Qos::ExactlyOnce && self.client.is_persistent;
        self.publishes.last_forward += 1;
        let request = QueueRequest::Forward(Forward {
            number: self.publishes.last_forward,
            packet_id: if keeps_id { publish.id.into() } else { 0 },
            is_repeated: self.client.version < Version::V5 && !message.is_settled,
        });
        self.session
            .forward(self.channel, self.store, &request.to_bytes(), message);
    }

    /// Whether all these queues, given in ascending order, have room for the publish. They are
    /// asked one after the other, because they cannot refuse it once the store has confirmed it.
    fn queues_have_room(
        &mut self,
        groups: impl Iterator<Item = GroupId>,
        publish: &Publish,
        progress: &mut Progress,
    ) -> Result<bool, Stop> {
        for group in groups {
            if group <= progress.checked {
                continue;
            }
            let request = QueueRequest::Room(publish.payload.len() as u32);
            let answer = self.ask(group, request, None, progress)?;
            if answer == Status::Full.into() {
                return Ok(false);
            }
            progress.checked = group;
        }
        Ok(true)
    }

    /// Refuses a publish for which a queue has no room. Before version 5 that ends the connection:
    /// the client cannot be told, and no later publish may pass the one that it will repeat.
    fn refuse_publish(&mut self, kind: u8, id: u16) -> Result<(), Fault> {
        if self.client.version < Version::V5 {
            return Err(Fault::new(
                Code::QUOTA_EXCEEDED,
                format!("the packet with the id {id} is refused: a queue has no room"),
            ));
        }
        self.acknowledge(kind, id, Code::QUOTA_EXCEEDED)
    }

    /// Handles PUBREL. For a persistent session, PUBCOMP waits until the store has released the
    /// packet id.
    pub(super) fn on_pubrel(&mut self, id: u16) -> Result<(), Fault> {
        let was_unreleased = self.publishes.unreleased.remove(&id);
        // An unknown id is that of a repeated PUBREL after a reconnect. It gets a success too,
        // because some clients would take "Packet Identifier not found" as an error.
        if !was_unreleased || !self.client.is_persistent {
            return self.acknowledge(kind::PUBCOMP, id, Code::SUCCESS);
        }
        self.call(
            self.store,
            QueueRequest::Release(id.into()),
            None,
            Expect::Confirm,
        );
        self.publishes
            .push_unconfirmed(kind::PUBCOMP, id, Code::SUCCESS);
        Ok(())
    }

    /// Sends an acknowledgement that only waits for the earlier ones.
    fn acknowledge(&mut self, kind: u8, id: u16, code: Code) -> Result<(), Fault> {
        self.publishes.push_due(kind, id, code);
        self.send_acks()
    }

    /// Takes the channel's confirms, and sends the acknowledgements that they make due.
    pub(super) fn on_confirms(&mut self) -> Result<(), Fault> {
        let mut confirms = Vec::new();
        self.session.take_confirms(self.channel, &mut confirms);
        for confirm in confirms {
            let (first, last, code) = match confirm {
                Confirm::Ack {
                    tag,
                    multiple: true,
                } => (0, tag, Code::SUCCESS),
                // Queues that are deleted have no subscribers.
                Confirm::Ack { tag, .. }
                | Confirm::Nack {
                    tag,
                    cause: NackCause::Deleted,
                } => (tag, tag, Code::SUCCESS),
                Confirm::Nack {
                    tag,
                    cause: NackCause::Full(_),
                } => (tag, tag, Code::QUOTA_EXCEEDED),
                Confirm::Nack {
                    tag,
                    cause: NackCause::Unavailable(_),
                } => (tag, tag, Code::IMPLEMENTATION_ERROR),
            };
            self.publishes.confirm(first, last, code);
        }
        self.send_acks()
    }

    /// Sends the acknowledgements that are due, up to the first one that is not.
    fn send_acks(&mut self) -> Result<(), Fault> {
        while let Some(ack) = self.publishes.acks.pop_front_if(|ack| ack.is_due) {
            if ack.awaits_confirm && ack.code.is_error() {
                self.on_nacked(&ack)?;
            }
            let packet = match ack.kind {
                kind::PUBACK => Packet::PubAck(ack.id, ack.code),
                kind::PUBREC => Packet::PubRec(ack.id, ack.code),
                _ => Packet::PubComp(ack.id, ack.code),
            };
            self.send(&packet);
        }
        Ok(())
    }

    /// Handles a packet that a queue has nacked. Ends the connection if the client has to repeat
    /// the packet after a reconnect: because its MQTT version has no error codes, or because the
    /// store may have applied the packet.
    fn on_nacked(&mut self, ack: &Ack) -> Result<(), Fault> {
        let Ack { kind, id, code, .. } = *ack;
        let may_be_stored =
            kind == kind::PUBCOMP || (kind == kind::PUBREC && code != Code::QUOTA_EXCEEDED);
        if self.client.version < Version::V5 || (may_be_stored && self.client.is_persistent) {
            let text = format!(
                "the packet with the id {id} was not taken: a queue or a session is full or \
                 unavailable, or retained messages have reached a limit, such as \
                 mqtt.retained_max or mqtt.user_bytes_max"
            );
            return Err(Fault::new(code, text));
        }
        if kind == kind::PUBREC {
            self.publishes.unreleased.remove(&id);
        }
        Ok(())
    }
}

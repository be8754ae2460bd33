//! The client's publishes, and their acknowledgements, which leave in the order of the packets.
//!
//! A persistent session's publish with QoS 2 goes to the store together with its packet id, in one command, and the store
//! sends it on. So a repeat through any node is recognized. A clean session ends with its connection, which can therefore
//! keep the packet ids itself.

use std::collections::{BTreeSet, VecDeque};

use warren_model::mqtt::message::Incoming;
use warren_session::session::publish::Message;
use warren_session::session::{Confirm, Expect, NackCause, Reason, Refusal};

use super::call::{self, Order};
use super::held::Stage;
use super::job::{Progress, Stop, Task};
use super::{Connection, protocol_error};
use crate::codec::{Code, Fault, Packet, Publish, Qos, Version, kind};
use crate::names::RECEIVE_MAX;
use crate::wire::{Status, request::Kind as Question};

const RETAINED_FULL: &str =
    "the retained messages have reached mqtt.retained_max, mqtt.retained_bytes_max or limits.client_memory_max";

#[derive(Default)]
pub(super) struct Publishes {
    /// The acknowledgements that the client waits for, the oldest first.
    acks: VecDeque<Ack>,
    /// How many of them are PUBACKs.
    pubacks: usize,
    /// The channel's last sequence number.
    pub(super) last_tag: u64,
    /// The packet ids of the publishes with QoS 2 that wait for PUBREL.
    pub(super) unreleased: BTreeSet<u16>,
    /// The client's topics by their aliases, from 1 on; empty: not set.
    aliases: Vec<String>,
}

struct Ack {
    /// The packet type.
    kind: u8,
    id: u16,
    code: Code,
    /// The sequence number whose confirm it waits for. If it waits for none, the channel's last one before it.
    tag: u64,
    is_due: bool,
    awaits_confirm: bool,
}

impl Publishes {
    pub(super) fn unconfirmed(&self) -> usize {
        self.acks.len()
    }

    pub(super) fn memory(&self) -> usize {
        self.acks.capacity() * size_of::<Ack>() + 8 * self.unreleased.len() + 512 * self.aliases.len()
    }

    fn push(&mut self, kind: u8, id: u16, code: Code, awaits_confirm: bool) {
        self.last_tag += u64::from(awaits_confirm);
        self.pubacks += usize::from(kind == kind::PUBACK);
        self.acks.push_back(Ack { kind, id, code, tag: self.last_tag, is_due: !awaits_confirm, awaits_confirm });
    }

    /// Takes the confirm for the sequence numbers from `first` to `last`.
    fn confirm(&mut self, first: u64, last: u64, code: Code) {
        let from = self.acks.partition_point(|ack| ack.tag < first);
        for ack in self.acks.range_mut(from..).take_while(|ack| ack.tag <= last).filter(|ack| !ack.is_due) {
            (ack.is_due, ack.code) = (true, if code.is_error() { code } else { ack.code });
        }
    }
}

impl Connection {
    pub(super) fn on_publish(&mut self, mut publish: Publish) -> Result<(), Fault> {
        if !publish.properties.subscription_ids.is_empty() {
            return Err(protocol_error("a client's PUBLISH has a Subscription Identifier"));
        }
        self.resolve_alias(&mut publish)?;
        let Publishes { acks, pubacks, unreleased, .. } = &self.publishes;
        match publish.qos {
            Qos::AtLeastOnce if publish.dup && acks.iter().any(|ack| ack.id == publish.id) => {
                self.session.add_work(acks.len() / 16);
                return Ok(());
            }
            Qos::ExactlyOnce if unreleased.contains(&publish.id) => {
                return self.acknowledge(kind::PUBREC, publish.id, Code::SUCCESS);
            }
            Qos::AtMostOnce => {}
            _ if self.client.version == Version::V5 && pubacks + unreleased.len() >= RECEIVE_MAX.into() => {
                return Err(Fault::new(Code::RECEIVE_MAX_EXCEEDED, format!("over {RECEIVE_MAX} unfinished publishes")));
            }
            _ => {}
        }
        let stage =
            if publish.retain && !self.is_forwarded(&publish) { Stage::New } else { Stage::Ready(Code::SUCCESS) };
        if stage == Stage::New || !self.held.is_empty() {
            self.held.push(publish, stage, self.publishes.last_tag);
            return self.start_job(Task::Publish, 0);
        }
        let mut progress = Progress::default();
        match self.publish(&publish, stage, &mut progress) {
            Ok(()) => {}
            Err(Stop::Fault(fault)) => return Err(fault),
            Err(Stop::Wait(awaits)) => {
                self.held.push(publish, stage, self.publishes.last_tag);
                self.put_job(Task::Publish, 0, awaits).progress = progress;
            }
        }
        Ok(())
    }

    fn resolve_alias(&mut self, publish: &mut Publish) -> Result<(), Fault> {
        let Some(alias) = publish.properties.topic_alias else { return Ok(()) };
        let (max, aliases) = (self.settings.topic_alias_max, &mut self.publishes.aliases);
        if !(1..=max).contains(&alias) {
            return Err(Fault::new(Code::INVALID_ALIAS, format!("the topic alias {alias} is not from 1 to {max}")));
        }
        aliases.resize(aliases.len().max(alias.into()), String::new());
        match (&mut aliases[usize::from(alias) - 1], &mut publish.topic) {
            (known, topic) if !topic.is_empty() => known.clone_from(topic),
            (known, topic) if !known.is_empty() => topic.clone_from(known),
            _ => return Err(protocol_error(format!("the topic alias {alias} is not set"))),
        }
        Ok(())
    }

    /// The message of a publish or a will. See [`Incoming::received_ms`].
    pub(super) fn to_message<'a>(&self, publish: &'a Publish, received_ms: u64) -> Result<Message<'a>, Fault> {
        let Publish { qos, retain, properties, payload, .. } = publish;
        let (settings, size_max) = (self.settings(), self.session.limits().message_size_max);
        let Some(key) = settings.topics.routing_key(&publish.topic) else {
            return Err(Fault::new(Code::INVALID_TOPIC, "a topic's routing key has more than 255 bytes"));
        };
        if payload.len() as u64 > size_max {
            let text = format!("a payload has {} bytes, more than {size_max}", payload.len());
            return Err(Fault::new(Code::PACKET_TOO_LARGE, text));
        }
        let incoming = Incoming { qos: *qos, retain: *retain, client_id: &self.client.id, received_ms, properties };
        Ok(Message {
            exchange: settings.exchange.clone().into(),
            routing_key: key.into(),
            head: incoming.head(&settings.exchange, settings.topics),
            body: std::slice::from_ref(payload).into(),
            is_mandatory: false,
            is_settled: *qos == Qos::AtMostOnce,
        })
    }

    fn received_ms(&self, publish: &Publish) -> u64 {
        publish.properties.message_expiry_s.map_or(0, |_| (self.session.limits().wall_ms)())
    }

    /// Whether the store routes the message, and retains it in the same step.
    fn is_forwarded(&self, publish: &Publish) -> bool {
        publish.qos == Qos::ExactlyOnce && self.client.is_persistent
    }

    /// The code for a publish that the session has refused, if the connection goes on.
    fn refusal_code(&self, refusal: Refusal) -> Result<Code, Stop> {
        let goes_on = refusal.reason == Reason::AccessRefused && !self.settings().disconnect_on_unauthorized;
        if goes_on { Ok(Code::NOT_AUTHORIZED) } else { Err(refusal.into()) }
    }

    /// Sends a message to the store, unless the user's backend has to be asked first.
    pub(super) fn retain(&mut self, publish: &Publish) -> Result<Stage, Stop> {
        let message = self.to_message(publish, self.received_ms(publish))?;
        if let Err(refusal) = self.session.publish_to(self.channel, &message, self.store) {
            return self.refusal_code(refusal).map(Stage::Ready);
        }
        self.publishes.last_tag += u64::from(!message.is_settled);
        Ok(if message.is_settled { Stage::Ready(Code::SUCCESS) } else { Stage::AwaitsStore })
    }

    /// Sends a publish on, unless the user's backend or a queue has to be asked first.
    pub(super) fn publish(&mut self, publish: &Publish, stage: Stage, progress: &mut Progress) -> Result<(), Stop> {
        let kind = if publish.qos == Qos::AtLeastOnce { kind::PUBACK } else { kind::PUBREC };
        if stage == Stage::Refused {
            return Ok(self.refuse_publish(kind, publish.id, RETAINED_FULL)?);
        }
        let mut message = self.to_message(publish, self.received_ms(publish))?;
        message.is_settled |= stage == Stage::Abandoned;
        let is_routed = if self.is_forwarded(publish) {
            let limited = self.session.limited_queues(&message);
            if !self.have_room(limited.as_deref().unwrap_or_default(), publish, progress)? {
                return Ok(self.refuse_publish(kind, publish.id, "a queue has no room")?);
            }
            limited.map(|_| {
                let order =
                    Order { group: self.store, request: Question::Forward(publish.id.into()), message: Some(&message) };
                call::send(&mut self.session, self.channel, order, Expect::Confirm);
                true
            })
        } else {
            self.session.publish(self.channel, &message, None)
        };
        let code = match is_routed {
            Ok(true) => Code::SUCCESS,
            Ok(false) => Code::NO_SUBSCRIBERS,
            Err(refusal) => self.refusal_code(refusal)?,
        };
        if message.is_settled {
            return Ok(());
        }
        if code.is_error() {
            return Ok(self.acknowledge(kind, publish.id, code)?);
        }
        self.publishes.unreleased.extend((kind == kind::PUBREC).then_some(publish.id));
        let code = match stage {
            Stage::Ready(of_store) if of_store.is_error() => of_store,
            // Subscribers that do not exist are no news with QoS 2, and some clients take any code for an error.
            _ if kind == kind::PUBREC => Code::SUCCESS,
            _ => code,
        };
        self.publishes.push(kind, publish.id, code, true);
        Ok(())
    }

    /// Asks these queues one after the other. They cannot refuse the message once the store has confirmed it.
    fn have_room(&mut self, groups: &[u64], publish: &Publish, progress: &mut Progress) -> Result<bool, Stop> {
        while let Some(&group) = groups.iter().find(|group| **group > progress.checked) {
            if self.ask((group, Question::Room(publish.payload.len() as u32)), None, progress)? == Status::Full.into() {
                return Ok(false);
            }
            progress.checked = group;
        }
        Ok(true)
    }

    /// An older client cannot be told, and no later publish may pass the one that it will repeat.
    fn refuse_publish(&mut self, kind: u8, id: u16, reason: &str) -> Result<(), Fault> {
        if self.client.version < Version::V5 {
            return Err(Fault::new(Code::QUOTA_EXCEEDED, format!("the packet with the id {id} is refused: {reason}")));
        }
        self.acknowledge(kind, id, Code::QUOTA_EXCEEDED)
    }

    pub(super) fn on_pubrel(&mut self, id: u16) -> Result<(), Fault> {
        // An unknown id is that of a repeat after a reconnect. Some clients would take the code for it as an error.
        if !self.publishes.unreleased.remove(&id) || !self.client.is_persistent {
            return self.acknowledge(kind::PUBCOMP, id, Code::SUCCESS);
        }
        let order = Order { group: self.store, request: Question::Release(id.into()), message: None };
        call::send(&mut self.session, self.channel, order, Expect::Confirm);
        self.publishes.push(kind::PUBCOMP, id, Code::SUCCESS, true);
        Ok(())
    }

    /// Sends an acknowledgement that only waits for the earlier ones.
    fn acknowledge(&mut self, kind: u8, id: u16, code: Code) -> Result<(), Fault> {
        self.publishes.push(kind, id, code, false);
        self.send_acks()
    }

    pub(super) fn on_confirms(&mut self) -> Result<(), Fault> {
        let mut confirms = Vec::new();
        self.session.take_confirms(self.channel, &mut confirms);
        for confirm in confirms {
            let (first, last, code) = match confirm {
                Confirm::Ack { tag, multiple: true } => (0, tag, Code::SUCCESS),
                // Queues that are deleted have no subscribers.
                Confirm::Ack { tag, .. } | Confirm::Nack { tag, cause: NackCause::Deleted } => {
                    (tag, tag, Code::SUCCESS)
                }
                Confirm::Nack { tag, cause: NackCause::Full(_) } => (tag, tag, Code::QUOTA_EXCEEDED),
                Confirm::Nack { tag, cause: NackCause::Unavailable(_) } => (tag, tag, Code::IMPLEMENTATION_ERROR),
            };
            self.held.confirm(first, last, code);
            self.publishes.confirm(first, last, code);
        }
        self.send_acks()
    }

    fn send_acks(&mut self) -> Result<(), Fault> {
        while let Some(Ack { kind, id, code, awaits_confirm, .. }) = self.publishes.acks.pop_front_if(|ack| ack.is_due)
        {
            if awaits_confirm && code.is_error() {
                // The client must repeat the packet after a reconnect if it cannot be told, or if the store may have it.
                if self.client.version < Version::V5 || (kind != kind::PUBACK && self.client.is_persistent) {
                    return Err(Fault::new(
                        code,
                        format!("a queue or the store has not taken the packet with the id {id}"),
                    ));
                }
                if kind == kind::PUBREC {
                    self.publishes.unreleased.remove(&id);
                }
            }
            self.publishes.pubacks -= usize::from(kind == kind::PUBACK);
            self.send(&match kind {
                kind::PUBACK => Packet::PubAck(id, code),
                kind::PUBREC => Packet::PubRec(id, code),
                _ => Packet::PubComp(id, code),
            });
        }
        Ok(())
    }
}

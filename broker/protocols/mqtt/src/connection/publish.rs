//! The client's publishes, and their acknowledgements, which leave in the order of the packets.
//!
//! Two kinds of publishes are *forwarded*: they go to the store, which sends them on.
//! - One with the retain flag, so that it is stored and routed in one order.
//! - A persistent session's with QoS 2, together with its packet id, so that a repeat through any
//!   node is recognized. A clean session ends with its connection, which can therefore keep the
//!   packet ids itself.
//!
//! Neither way may overtake the other. So a forwarded publish waits until the queues have the
//! direct ones before it, and while forwarded ones are on their way, all others follow them.

use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;
use warren_model::mqtt::message::Incoming;
use warren_session::session::publish::Message;
use warren_session::session::{Confirm, Expect, NackCause, Reason, Refusal};

use super::job::{Progress, Stop, Task};
use super::{Connection, protocol_error};
use crate::codec::{Code, Fault, Packet, Publish, Qos, Version, kind};
use crate::names::RECEIVE_MAX;
use crate::wire::{Connected, Forward, Forwarded, Status, request::Kind as Question};

/// After so many publishes that have only followed others through the store, the next one waits up
/// to this long for all to arrive, so that a steady publisher gets back to the direct way.
const FOLLOWERS_MAX: u16 = 256;
const DRAIN_MS: u64 = 100;

#[derive(Default)]
pub(super) struct Publishes {
    /// The acknowledgements that the client waits for, the oldest first.
    acks: VecDeque<Ack>,
    /// The channel's last sequence number.
    last_tag: u64,
    /// The packet ids of the publishes with QoS 2 that wait for PUBREL.
    unreleased: BTreeSet<u16>,
    /// The number of the last forwarded publish, and what the store has last said of those.
    last_forward: u64,
    forwarded: Forwarded,
    /// How many publishes in a row were only forwarded to keep their order.
    followers: u16,
    /// Whether a direct publish may be on its way.
    has_direct: bool,
    /// The client has sent DISCONNECT, so its last publish waits for no other.
    is_hurried: bool,
    /// The client's topics by their aliases, from 1 on; empty: not set.
    aliases: Vec<String>,
}

struct Ack {
    /// The packet type.
    kind: u8,
    id: u16,
    code: Code,
    /// The sequence number whose confirm it waits for. If it waits for none, the channel's last one
    /// before it.
    tag: u64,
    is_due: bool,
    awaits_confirm: bool,
}

impl Publishes {
    pub(super) fn resume(&mut self, connected: &Connected) {
        self.unreleased = connected.unreleased.iter().map(|id| *id as u16).collect();
        self.take_forwarded(connected.forwarded.unwrap_or_default());
    }

    /// Notices from two leaders may come in any order.
    fn take_forwarded(&mut self, new: Forwarded) {
        if new.number > self.forwarded.number
            || (new.number == self.forwarded.number && new.left < self.forwarded.left)
        {
            self.forwarded = new;
            self.last_forward = self.last_forward.max(new.number);
        }
    }

    /// How many forwarded publishes may not have reached all their queues.
    fn on_their_way(&self) -> u64 {
        self.last_forward - self.forwarded.number + u64::from(self.forwarded.left)
    }

    pub(super) fn unconfirmed(&self) -> usize {
        self.acks.len()
    }

    pub(super) fn memory(&self) -> usize {
        self.acks.capacity() * size_of::<Ack>()
            + 8 * self.unreleased.len()
            + 512 * self.aliases.len()
    }

    fn push(&mut self, kind: u8, id: u16, code: Code, awaits_confirm: bool) {
        self.last_tag += u64::from(awaits_confirm);
        self.acks.push_back(Ack {
            kind,
            id,
            code,
            tag: self.last_tag,
            is_due: !awaits_confirm,
            awaits_confirm,
        });
    }

    /// Takes the confirm for the sequence numbers from `first` to `last`.
    fn confirm(&mut self, first: u64, last: u64, code: Code) {
        let from = self.acks.partition_point(|ack| ack.tag < first);
        for ack in self
            .acks
            .range_mut(from..)
            .take_while(|ack| ack.tag <= last)
            .filter(|ack| !ack.is_due)
        {
            (ack.is_due, ack.code) = (true, if code.is_error() { code } else { ack.code });
        }
    }
}

impl Connection {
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
                self.session.add_work(acks.len() / 16);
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
                self.put_job(Task::Publish(Box::new(publish)), bytes, awaits)
                    .progress = progress;
            }
        }
        Ok(())
    }

    pub(super) fn on_forwarded(&mut self, forwarded: Forwarded) -> Result<(), Fault> {
        self.publishes.take_forwarded(forwarded);
        self.wake_publish()
    }

    pub(super) fn hurry_publish(&mut self) -> Result<(), Fault> {
        self.publishes.is_hurried = true;
        self.wake_publish()
    }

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
        match (&mut aliases[usize::from(alias) - 1], &mut publish.topic) {
            (known, topic) if !topic.is_empty() => known.clone_from(topic),
            (known, topic) if !known.is_empty() => topic.clone_from(known),
            _ => {
                return Err(protocol_error(format!(
                    "the topic alias {alias} is not set"
                )));
            }
        }
        Ok(())
    }

    /// The message of a publish or a will. See [`Incoming::received_ms`].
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

    fn received_ms(&self, publish: &Publish) -> u64 {
        publish
            .properties
            .message_expiry_s
            .map_or(0, |_| (self.session.limits().agreed_ms)())
    }

    /// Whether the publish goes through the store. Waits until it can without overtaking another
    /// one.
    fn is_forwarded(&mut self, publish: &Publish, progress: &Progress) -> Result<bool, Stop> {
        let needs_store =
            publish.retain || (publish.qos == Qos::ExactlyOnce && self.client.is_persistent);
        let on_their_way = self.publishes.on_their_way();
        let Publishes {
            followers,
            has_direct,
            is_hurried,
            ..
        } = &mut self.publishes;
        if !needs_store && on_their_way == 0 {
            *followers = 0;
            *has_direct = true;
            return Ok(false);
        }
        // The store gets both kinds in one order, and a shared subscription has none.
        let sources = &self.subscriptions.sources;
        let is_excepted =
            |group| group == self.store || sources.iter().any(|source| source.hold.group == group);
        *has_direct = *has_direct && !self.session.is_applied_except(is_excepted);
        let drains = !needs_store
            && *followers >= FOLLOWERS_MAX
            && self.session.now_ms() < progress.began_ms + DRAIN_MS;
        if (*has_direct || drains || on_their_way >= RECEIVE_MAX.into()) && !*is_hurried {
            return Err(self.pause(progress));
        }
        *followers = if needs_store || *followers >= FOLLOWERS_MAX {
            0
        } else {
            *followers + 1
        };
        Ok(true)
    }

    /// The code for a publish that the session has refused, if the connection goes on.
    fn refusal_code(&self, refusal: Refusal) -> Result<Code, Stop> {
        let goes_on =
            refusal.reason == Reason::AccessRefused && !self.settings().disconnect_on_unauthorized;
        if goes_on {
            Ok(Code::NOT_AUTHORIZED)
        } else {
            Err(refusal.into())
        }
    }

    /// Sends a publish on, unless it has to wait.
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
        let is_routed = if self.is_forwarded(publish, progress)? {
            let limited = self.session.limited_queues(&message);
            let groups = limited
                .iter()
                .flatten()
                .flatten()
                .filter(|_| !message.is_settled);
            if !self.have_room(groups.copied(), publish, progress)? {
                return Ok(self.refuse_publish(kind, publish.id)?);
            }
            limited.map(|limited| {
                self.forward(publish, &message);
                limited.is_some()
            })
        } else {
            self.session.publish(self.channel, &message, None)
        };
        let code = match is_routed {
            // Subscribers that do not exist are no news with QoS 2, and some clients take any code
            // for an error.
            Ok(false) if kind == kind::PUBACK => Code::NO_SUBSCRIBERS,
            Ok(_) => Code::SUCCESS,
            Err(refusal) => self.refusal_code(refusal)?,
        };
        if message.is_settled {
            return Ok(());
        }
        if code.is_error() {
            return Ok(self.acknowledge(kind, publish.id, code)?);
        }
        self.publishes
            .unreleased
            .extend((kind == kind::PUBREC).then_some(publish.id));
        self.publishes.push(kind, publish.id, code, true);
        Ok(())
    }

    fn forward(&mut self, publish: &Publish, message: &Message<'_>) {
        let keeps_id = publish.qos == Qos::ExactlyOnce && self.client.is_persistent;
        self.publishes.last_forward += 1;
        let request = Question::Forward(Forward {
            number: self.publishes.last_forward,
            packet_id: if keeps_id { publish.id.into() } else { 0 },
            is_repeated: self.client.version < Version::V5 && !message.is_settled,
        });
        self.session
            .forward(self.channel, self.store, &request.to_bytes(), message);
    }

    /// Asks these queues one after the other. They cannot refuse the message once the store has
    /// confirmed it.
    fn have_room(
        &mut self,
        mut groups: impl Iterator<Item = u64>,
        publish: &Publish,
        progress: &mut Progress,
    ) -> Result<bool, Stop> {
        while let Some(group) = groups.find(|group| *group > progress.checked) {
            if self.ask(
                (group, Question::Room(publish.payload.len() as u32)),
                None,
                progress,
            )? == Status::Full.into()
            {
                return Ok(false);
            }
            progress.checked = group;
        }
        Ok(true)
    }

    /// An older client cannot be told, and no later publish may pass the one that it will repeat.
    fn refuse_publish(&mut self, kind: u8, id: u16) -> Result<(), Fault> {
        if self.client.version < Version::V5 {
            return Err(Fault::new(
                Code::QUOTA_EXCEEDED,
                format!("the packet with the id {id} is refused: a queue has no room"),
            ));
        }
        self.acknowledge(kind, id, Code::QUOTA_EXCEEDED)
    }

    pub(super) fn on_pubrel(&mut self, id: u16) -> Result<(), Fault> {
        // An unknown id is that of a repeat after a reconnect. Some clients would take the code for
        // it as an error.
        if !self.publishes.unreleased.remove(&id) || !self.client.is_persistent {
            return self.acknowledge(kind::PUBCOMP, id, Code::SUCCESS);
        }
        self.call(
            self.store,
            Question::Release(id.into()),
            None,
            Expect::Confirm,
        );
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

    fn send_acks(&mut self) -> Result<(), Fault> {
        while let Some(Ack {
            kind,
            id,
            code,
            awaits_confirm,
            ..
        }) = self.publishes.acks.pop_front_if(|ack| ack.is_due)
        {
            if awaits_confirm && code.is_error() {
                // The client must repeat the packet after a reconnect if it cannot be told, or if
                // the store may have it.
                let may_be_stored =
                    kind == kind::PUBCOMP || (kind == kind::PUBREC && code != Code::QUOTA_EXCEEDED);
                if self.client.version < Version::V5 || (may_be_stored && self.client.is_persistent)
                {
                    return Err(Fault::new(
                        code,
                        format!(
                            "the packet with the id {id} was not taken: a queue or a session is \
                             full or unavailable, or retained messages have reached a limit, such \
                             as mqtt.retained_max or mqtt.user_bytes_max"
                        ),
                    ));
                }
                if kind == kind::PUBREC {
                    self.publishes.unreleased.remove(&id);
                }
            }
            self.send(&match kind {
                kind::PUBACK => Packet::PubAck(id, code),
                kind::PUBREC => Packet::PubRec(id, code),
                _ => Packet::PubComp(id, code),
            });
        }
        Ok(())
    }
}

//! An MQTT client that keeps its session state as the standard demands (MQTT 5, sections 4.1, 4.3
//! and 4.4).

use std::collections::BTreeMap;

use warren_cluster::NodeId;
use warren_mqtt::codec::{
    Connect, Packet, Properties, Publish, Qos, ReasonCode, SubscriptionOptions, Version,
};

use super::Shared;
use super::connection::{Connection, Goodbye};
use super::promises::{Message, Subscription, number_in, rivals};

/// The Session Expiry Interval of a session that outlasts the run. Version 3 gets the same from the
/// broker's settings.
const LASTING_S: u32 = 86_400;
/// The packet id of SUBSCRIBE. Publishes use the lowest free ones, so that a stale packet meets a
/// reused id.
const REQUEST_ID: u16 = 1_000;
const QOS: [Qos; 5] = [
    Qos::AtMostOnce,
    Qos::AtLeastOnce,
    Qos::AtLeastOnce,
    Qos::ExactlyOnce,
    Qos::ExactlyOnce,
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    Publisher,
    Subscriber,
    /// A member of the shared subscription.
    Member,
    /// A subscriber whose sessions are short. It changes its client id, and leaves when the faults
    /// end.
    Visitor,
}

/// A publish that is not complete.
#[derive(Debug)]
struct Flight {
    number: usize,
    publish: Publish,
    is_received: bool,
}

#[derive(Debug)]
pub(super) struct Device {
    pub(super) role: Role,
    /// Whether its session outlasts the run. Otherwise it is a visitor, or always has a clean
    /// session.
    pub(super) is_lasting: bool,
    name: String,
    pub(super) client_id: String,
    pub(super) only_node: Option<NodeId>,
    /// The connection that it uses.
    pub(super) current: Option<u64>,
    /// Connections that it has left open, and that the broker has to close.
    pub(super) abandoned: Vec<u64>,
    /// The last connection of this client id that was accepted.
    pub(super) accepted: Option<u64>,
    /// It does not connect before this time.
    pub(super) away_until_us: u64,
    pinged_us: u64,
    subscription: Option<usize>,
    /// In the order of their first PUBLISH.
    flights: Vec<Flight>,
    /// The QoS 2 deliveries that wait for their PUBREL, by packet id.
    unreleased: BTreeMap<u16, usize>,
    /// How many SUBSCRIBEs its session has sent, and how often each retained message has reached it
    /// with QoS 2.
    subscribes: usize,
    retained_copies: BTreeMap<usize, usize>,
    /// The retained messages that earlier connections of its session were granted and have not got,
    /// by topic.
    pub(super) owed: BTreeMap<String, usize>,
}

impl Device {
    pub(super) fn new(name: String, role: Role, is_lasting: bool) -> Self {
        Self {
            role,
            is_lasting,
            client_id: name.clone(),
            name,
            only_node: None,
            current: None,
            abandoned: Vec::new(),
            accepted: None,
            away_until_us: 0,
            pinged_us: 0,
            subscription: None,
            flights: Vec::new(),
            unreleased: BTreeMap::new(),
            subscribes: 0,
            retained_copies: BTreeMap::new(),
            owed: BTreeMap::new(),
        }
    }

    /// Sends CONNECT on a new socket.
    pub(super) fn connect(&mut self, key: u64, node: NodeId, process: u64, shared: &mut Shared) {
        let random = &mut shared.random;
        let version = *random.pick(&[Version::V311, Version::V5, Version::V5]);
        let (clean_start, expiry_s) = match self.role {
            Role::Visitor
                if version == Version::V5 || self.accepted.is_some() && random.below(4) > 0 =>
            {
                (random.below(5) == 0, *random.pick(&[0, 1, 2, 4, 4]))
            }
            _ => (
                !self.is_lasting,
                if self.is_lasting { LASTING_S } else { 0 },
            ),
        };
        let version = if self.role == Role::Visitor && (!clean_start || expiry_s > 0) {
            Version::V5
        } else {
            version
        };
        let will_delay_s = if version == Version::V5 {
            *random.pick(&[0, 1, 3])
        } else {
            0
        };
        let keep_alive_s = *random.pick(&[0, 0, 3]);
        let will = (random.below(3) > 0).then(|| {
            let qos = *shared.random.pick(&QOS[1..]);
            let mut will = shared
                .compose(format!("{}/will/{key}", shared.root), qos, 500, Some(key))
                .1;
            will.properties.will_delay_s = Some(will_delay_s);
            will
        });
        let receive_max = *shared.random.pick(&[None, None, Some(1), Some(3)]);
        let connect = Connect {
            is_mosquitto_bridge: false,
            version,
            clean_start,
            keep_alive_s,
            properties: Properties {
                session_expiry_s: Some(expiry_s),
                receive_max,
                ..Properties::default()
            },
            client_id: self.client_id.clone(),
            will,
            user: Some("guest".into()),
            password: Some("guest".into()),
        };
        let connection = Connection {
            client_id: self.client_id.clone(),
            node,
            process,
            version,
            clean_start,
            expiry_s,
            least_expiry_s: expiry_s,
            will_delay_s,
            opened_us: shared.now_us,
            is_open: true,
            output: vec![Packet::Connect(Box::new(connect))],
            ..Connection::default()
        };
        shared.connections.insert(key, connection);
        if rivals(key, &shared.connections).next().is_some() || shared.was_cut_off(node, 1_000_000)
        {
            // An earlier CONNECT that got no answer may yet take the session over, or the node may
            // yet be declared down.
            shared.doubt(key);
        }
        if clean_start {
            self.forget_session(shared);
        }
        self.current = Some(key);
    }

    pub(super) fn forget_session(&mut self, shared: &mut Shared) {
        if let Some(at) = self
            .subscription
            .take()
            .filter(|_| self.role != Role::Member)
        {
            shared.promises.subscriptions[at].has_ended = true;
        }
        self.flights.clear();
        (
            self.unreleased,
            self.subscribes,
            self.retained_copies,
            self.owed,
        ) = Default::default();
    }

    /// Stops using the current connection.
    pub(super) fn leave(&mut self, shared: &mut Shared) {
        let Some(key) = self.current.take() else {
            return;
        };
        let now_us = shared.now_us;
        let connection = shared.connection(key);
        connection.may_end(now_us);
        let is_accepted = connection.accepted_us.is_some();
        let is_open = connection.is_open;
        if self.is_lasting && connection.is_subscribed {
            // A topic ends with its QoS.
            self.owed.extend(
                connection
                    .awaited
                    .clone()
                    .into_iter()
                    .filter(|(topic, _)| !topic.ends_with('0')),
            );
        }
        if connection.expiry_s == 0 {
            let may_have_gaps = connection.is_doubted && connection.clean_start;
            self.subscription
                .iter()
                .for_each(|at| shared.promises.subscriptions[*at].may_have_gaps = may_have_gaps);
            self.forget_session(shared);
        }
        let pause_ms = if is_open || shared.healed_us.is_some() {
            0
        } else {
            *shared.random.pick(&[0, 0, 50, 500, 2_500])
        };
        self.away_until_us = now_us + 1_000 * pause_ms;
        if is_open {
            self.abandoned.push(key);
        } else if self.role == Role::Visitor && (!is_accepted || shared.random.below(3) == 0) {
            // Nothing disturbs the old session now: it has to expire, and its will has to be
            // published.
            self.forget_session(shared);
            self.client_id = format!("{}-{key}", self.name);
            self.accepted = None;
        }
    }

    /// Reads some of what has arrived on the current connection, or all of it.
    pub(super) fn read(&mut self, is_thorough: bool, shared: &mut Shared) -> Result<(), String> {
        let Some(key) = self.current else {
            return Ok(());
        };
        while shared.connection(key).left_us.is_none()
            && (is_thorough || shared.random.below(12) > 0)
        {
            let Some(packet) = shared.connection(key).read()? else {
                break;
            };
            shared.say(|| format!("{} reads on {key}: {}", self.client_id, describe(&packet)));
            let answer = self.hear(key, packet, shared)?;
            shared.connection(key).output.extend(answer);
        }
        Ok(())
    }

    fn hear(
        &mut self,
        key: u64,
        packet: Packet,
        shared: &mut Shared,
    ) -> Result<Option<Packet>, String> {
        let flight = |id| {
            self.flights
                .iter()
                .position(|flight| flight.publish.packet_id == id)
        };
        let stray = || format!("{packet:?} answers nothing");
        match packet {
            Packet::ConnAck {
                is_session_present,
                code: ReasonCode::SUCCESS,
                ..
            } => self.resume(key, is_session_present, shared)?,
            Packet::ConnAck {
                code: ReasonCode::UNAVAILABLE,
                ..
            }
            | Packet::PingResp => {}
            Packet::Disconnect(code, _)
                if !matches!(
                    code,
                    ReasonCode::MALFORMED | ReasonCode::PROTOCOL_ERROR | ReasonCode::NOT_AUTHORIZED
                ) => {}
            Packet::Publish(publish) => return self.receive(key, &publish, shared),
            Packet::PubRel(id, _) => {
                let code = self
                    .unreleased
                    .remove(&id)
                    .map_or(ReasonCode::UNKNOWN_PACKET_ID, |_| ReasonCode::SUCCESS);
                return Ok(Some(Packet::PubComp(id, code)));
            }
            Packet::PubAck(id, code) | Packet::PubRec(id, code) => {
                let at = flight(id).ok_or_else(stray)?;
                let Flight {
                    number,
                    publish: Publish { qos, .. },
                    is_received,
                } = self.flights[at];
                let overtakes = self.flights[..at]
                    .iter()
                    .any(|other| other.publish.qos == qos && !other.is_received);
                if is_received
                    || overtakes
                    || (qos == Qos::ExactlyOnce) != matches!(packet, Packet::PubRec(..))
                {
                    return Err(format!("{packet:?} is out of order: {:?}", self.flights));
                }
                if !code.is_error() {
                    shared.promises.acknowledged(number);
                    let message = &mut shared.promises.messages[number];
                    let was_cut_off = shared
                        .missed
                        .values()
                        .any(|(_, at_us)| *at_us >= message.sent_us);
                    message.undisturbed_until_us =
                        (!was_cut_off && !message.has_stale_node).then_some(shared.now_us);
                    shared.progress(key, number);
                    shared.coverage.acknowledged += 1;
                }
                if qos == Qos::ExactlyOnce && !code.is_error() {
                    self.flights[at].is_received = true;
                    return Ok(Some(Packet::PubRel(id, ReasonCode::SUCCESS)));
                }
                self.flights.remove(at);
            }
            Packet::PubComp(id, _) => {
                self.flights
                    .retain(|flight| flight.publish.packet_id != id || !flight.is_received);
            }
            Packet::SubAck(REQUEST_ID, codes) if codes.iter().any(|code| code.is_error()) => {
                shared.connection(key).awaited.clear();
                self.subscribe(key, shared);
            }
            Packet::SubAck(REQUEST_ID, _) => {
                shared.connection(key).is_subscribed = true;
                // A shared subscription only has to last while it has a persistent member.
                if let Some(at) = self
                    .subscription
                    .filter(|_| self.role != Role::Member || self.is_lasting)
                {
                    shared.promises.subscriptions[at]
                        .granted_us
                        .get_or_insert(shared.now_us);
                }
            }
            _ => return Err(format!("the broker sends {packet:?}")),
        }
        Ok(None)
    }

    /// Checks Session Present, and sends again what is not complete.
    fn resume(&mut self, key: u64, is_present: bool, shared: &mut Shared) -> Result<(), String> {
        let now_us = shared.now_us;
        let connections = &shared.connections;
        let last = self.accepted.replace(key).map(|last| &connections[&last]);
        let lasts = |last: &Connection| {
            let expiry_us = 1_000_000 * u64::from(last.least_expiry_s);
            last.may_have_ended_us
                .is_some_and(|ended_us| now_us + shared.slack_us < ended_us + expiry_us)
                && expiry_us > 0
        };
        let expected = match last {
            _ if connections[&key].clean_start => Some(false),
            Some(last) if lasts(last) => Some(true),
            Some(last) => {
                (last.least_expiry_s == 0 && last.goodbye == Goodbye::Acknowledged).then_some(false)
            }
            None => rivals(key, connections).next().is_none().then_some(false),
        };
        if expected == Some(!is_present) {
            return Err(format!("Session Present is {is_present} after {last:?}"));
        }
        let is_open =
            |key: &u64| connections[key].accepted_us.is_some() && connections[key].is_open;
        shared.coverage.forced_takeovers += u64::from(self.abandoned.iter().any(is_open));
        shared.connection(key).accepted_us = Some(now_us);
        if !is_present {
            self.forget_session(shared);
        }
        for Flight {
            number,
            publish,
            is_received,
        } in &self.flights
        {
            shared.promises.messages[*number].copies +=
                usize::from(publish.qos == Qos::AtLeastOnce);
            shared.coverage.resent_publishes +=
                u64::from(publish.qos == Qos::ExactlyOnce && !is_received);
            let again = Packet::Publish(Publish {
                dup: true,
                ..publish.clone()
            });
            shared.connection(key).output.push(if *is_received {
                Packet::PubRel(publish.packet_id, ReasonCode::SUCCESS)
            } else {
                again
            });
        }
        let subscription = self
            .subscription
            .map(|at| &shared.promises.subscriptions[at]);
        let is_granted = subscription.is_some_and(|it| it.granted_us.is_some() && !it.is_shared);
        if self.role == Role::Publisher || is_granted && shared.random.below(3) > 0 {
            shared.connection(key).is_subscribed = true;
        } else {
            self.subscribe(key, shared);
        }
        Ok(())
    }

    fn subscribe(&mut self, key: u64, shared: &mut Shared) {
        let subscriptions = &mut shared.promises.subscriptions;
        let at = *self.subscription.get_or_insert_with(|| {
            if self.role == Role::Member {
                return 0;
            }
            let is_narrow = self.only_node.is_none() && shared.random.below(4) == 0;
            subscriptions.push(Subscription {
                owner: self.client_id.clone(),
                prefix: format!("{}/{}", shared.root, if is_narrow { "0/" } else { "" }),
                qos: *shared.random.pick(&QOS[usize::from(self.is_lasting)..]),
                ..Subscription::default()
            });
            subscriptions.len() - 1
        });
        let Subscription {
            prefix,
            qos,
            is_shared,
            ..
        } = &subscriptions[at];
        let retained = shared
            .promises
            .retained
            .iter()
            .filter(|(topic, _)| !is_shared && topic.starts_with(prefix));
        let awaited = retained
            .map(|(topic, number)| (topic.clone(), *number))
            .collect();
        let filters = vec![(
            filter_of(&subscriptions[at]),
            SubscriptionOptions {
                qos: *qos,
                ..SubscriptionOptions::default()
            },
        )];
        let connection = shared.connection(key);
        connection.awaited = awaited;
        self.subscribes += 1;
        connection.output.push(Packet::Subscribe {
            packet_id: REQUEST_ID,
            subscription_id: None,
            filters,
        });
    }

    fn receive(
        &mut self,
        key: u64,
        publish: &Publish,
        shared: &mut Shared,
    ) -> Result<Option<Packet>, String> {
        let number = shared.promises.identify(publish, shared.now_us)?;
        let at = self
            .subscription
            .ok_or_else(|| format!("{publish:?} arrives without a subscription"))?;
        let message = &shared.promises.messages[number];
        let subscription = &mut shared.promises.subscriptions[at];
        if message.retain {
            let newest = subscription
                .retained
                .entry(publish.topic.clone())
                .or_default();
            *newest = number.max(*newest);
        }
        let is_later = subscription
            .granted_us
            .is_some_and(|granted_us| granted_us < message.sent_us);
        if publish.retain && is_later && self.subscribes == 1 && self.role == Role::Subscriber {
            return Err(format!(
                "message {number} was published after the SUBACK, and arrives as a retained one"
            ));
        }
        // A persistent session's lookup goes on as the client has room, and skips what is replaced
        // meanwhile.
        let is_clean =
            shared.connections[&key].clean_start && shared.connections[&key].expiry_s == 0;
        if message.retain && !publish.retain && !is_clean {
            shared
                .connection(key)
                .awaited
                .retain(|topic, least| *topic != publish.topic || *least >= number);
        }
        let known = (publish.qos == Qos::ExactlyOnce)
            .then(|| self.unreleased.insert(publish.packet_id, number));
        let connection = shared.connection(key);
        match known.flatten() {
            Some(known) if known == number && publish.dup => shared.coverage.resent_deliveries += 1,
            Some(known) => {
                return Err(format!(
                    "{publish:?} has the packet id of message {known}, which is not released"
                ));
            }
            None if publish.retain => {
                connection.retained.insert(publish.topic.clone(), number);
                let copies = self.retained_copies.entry(number).or_default();
                *copies += usize::from(publish.qos == Qos::ExactlyOnce);
                if self.is_lasting && *copies > self.subscribes {
                    return Err(format!(
                        "the retained message {number} arrives more often than it has subscribed"
                    ));
                }
                self.owed.remove(&publish.topic);
                // It may belong to a SUBSCRIBE of an earlier connection.
                let is_late = !connection.clean_start
                    && connection.awaited.get(&publish.topic) > Some(&number);
                if !is_late && let Some(least) = connection.awaited.remove(&publish.topic) {
                    shared.coverage.retained += 1;
                    if number < least {
                        return Err(format!(
                            "{} retains message {number} after {least} was acknowledged",
                            publish.topic
                        ));
                    }
                }
            }
            None if is_clean && connection.awaited.contains_key(&publish.topic) => {
                return Err(format!(
                    "message {number} comes before the retained message of {}",
                    publish.topic
                ));
            }
            None => {
                shared.promises.arrived(at, number, publish, key)?;
                shared.progress(key, number);
            }
        }
        Ok(acknowledgement(publish))
    }

    /// Publishes a message, if the window has room.
    pub(super) fn publish(&mut self, key: u64, topic: usize, shared: &mut Shared) {
        let is_healed = shared.healed_us.is_some();
        let window = if is_healed { 1 } else { shared.window };
        let Some(id) = (1..=window).find(|id| {
            self.flights
                .iter()
                .all(|flight| flight.publish.packet_id != *id)
        }) else {
            return;
        };
        let qos = *shared.random.pick(&QOS[usize::from(is_healed)..]);
        let topic = format!("{}/{topic}/{}", shared.root, qos as u8);
        let (number, mut publish) =
            shared.compose(topic, qos, if is_healed { 0 } else { 2_000 }, None);
        if qos > Qos::AtMostOnce {
            publish.packet_id = id;
            self.flights.push(Flight {
                number,
                publish: publish.clone(),
                is_received: false,
            });
        }
        shared.connection(key).output.push(Packet::Publish(publish));
    }

    pub(super) fn ping(&mut self, key: u64, shared: &mut Shared) {
        if shared.now_us > self.pinged_us + 1_500_000 {
            self.pinged_us = shared.now_us;
            shared.connection(key).output.push(Packet::PingReq);
        }
    }

    /// Sends DISCONNECT. The broker closes the socket.
    pub(super) fn disconnect(&self, key: u64, shared: &mut Shared) {
        let now_us = shared.now_us;
        let keeps_will = shared.random.below(3) == 0;
        let ends_session = shared.random.below(3) == 0;
        let connection = shared.connection(key);
        let is_v5 = connection.version == Version::V5;
        let session_expiry_s = (is_v5 && ends_session && self.role == Role::Visitor).then_some(0);
        let code = if is_v5 && keeps_will {
            ReasonCode::DISCONNECT_WITH_WILL
        } else {
            ReasonCode::SUCCESS
        };
        connection.least_expiry_s = session_expiry_s.unwrap_or(connection.expiry_s);
        connection.goodbye = if code == ReasonCode::SUCCESS {
            Goodbye::Sent
        } else {
            Goodbye::None
        };
        connection.left_us = Some(now_us);
        connection.may_end(now_us);
        connection.output.push(Packet::Disconnect(
            code,
            Properties {
                session_expiry_s,
                ..Properties::default()
            },
        ));
    }

    /// Tries to change the session through a connection that a later one has taken over. If that
    /// works, the broker answers, or the session loses messages or ends.
    pub(super) fn meddle(&self, key: u64, shared: &mut Shared) -> Result<(), String> {
        if self.accepted <= Some(key) || !self.is_lasting || self.role == Role::Member {
            return Ok(());
        }
        const MEDDLING_ID: u16 = REQUEST_ID + 1;
        let filter = self
            .subscription
            .map(|at| filter_of(&shared.promises.subscriptions[at]));
        let drawn = shared.random.below(6);
        let everything = format!("{}/+/+", shared.root);
        let connection = shared.connection(key);
        while let Some(packet) = connection.read()? {
            match packet {
                Packet::SubAck(MEDDLING_ID, ref codes) if !codes[0].is_error() => {
                    return Err(format!(
                        "connection {key} was taken over, and gets {packet:?}"
                    ));
                }
                Packet::Publish(publish) => connection.output.extend(acknowledgement(&publish)),
                _ => {}
            }
        }
        let ends_session = Properties {
            session_expiry_s: Some(0),
            ..Properties::default()
        };
        connection.output.push(match (drawn, filter) {
            (0, _) if connection.version == Version::V5 => {
                Packet::Disconnect(ReasonCode::DISCONNECT_WITH_WILL, ends_session)
            }
            (1, Some(filter)) => Packet::Unsubscribe(MEDDLING_ID, vec![filter]),
            (2, Some(_)) => Packet::Subscribe {
                packet_id: MEDDLING_ID,
                subscription_id: None,
                filters: vec![(everything, SubscriptionOptions::default())],
            },
            (1 | 2, None) => Packet::PubRel(1, ReasonCode::SUCCESS),
            _ => return Ok(()),
        });
        shared.coverage.meddlings += 1;
        Ok(())
    }

    /// Whether it has sent nothing that is not complete.
    pub(super) fn is_idle(&self) -> bool {
        self.flights.is_empty() && self.unreleased.is_empty() && self.abandoned.is_empty()
    }
}

fn filter_of(subscription: &Subscription) -> String {
    format!(
        "{}{}#",
        if subscription.is_shared {
            "$share/all/"
        } else {
            ""
        },
        subscription.prefix
    )
}

fn acknowledgement(publish: &Publish) -> Option<Packet> {
    match publish.qos {
        Qos::AtMostOnce => None,
        Qos::AtLeastOnce => Some(Packet::PubAck(publish.packet_id, ReasonCode::SUCCESS)),
        Qos::ExactlyOnce => Some(Packet::PubRec(publish.packet_id, ReasonCode::SUCCESS)),
    }
}

/// A packet in one short line.
pub(super) fn describe(packet: &Packet) -> String {
    match packet {
        Packet::Publish(Publish {
            topic,
            qos,
            retain,
            dup,
            packet_id,
            payload,
            ..
        }) => {
            format!(
                "message {:?} of {topic}, {qos:?}, id {packet_id}, dup: {dup}, retain: {retain}",
                number_in(payload)
            )
        }
        Packet::Connect(it) => {
            let will = it
                .will
                .as_ref()
                .map(|will| (number_in(&will.payload), will.properties.will_delay_s));
            let version = it.version;
            let expiry_s = it.properties.session_expiry_s;
            format!(
                "CONNECT {version:?}, clean start: {}, expiry: {expiry_s:?}, will: {will:?}",
                it.clean_start
            )
        }
        Packet::ConnAck {
            is_session_present,
            code,
            ..
        } => format!("CONNACK {code:x?}, present: {is_session_present}"),
        Packet::Disconnect(code, it) => format!(
            "DISCONNECT {code:x?} {:?} {:?}",
            it.reason, it.session_expiry_s
        ),
        _ => format!("{packet:?}"),
    }
}

impl Shared {
    /// Makes a message, which is retained with a probability of `retained` in 10,000.
    fn compose(
        &mut self,
        topic: String,
        qos: Qos,
        retained: u64,
        will_of: Option<u64>,
    ) -> (usize, Publish) {
        let number = self.promises.messages.len();
        let retain = self.random.chance(retained);
        let payload = format!("{number:<0$}", *self.random.pick(&[0, 0, 0, 100, 1_000])).into();
        self.promises.messages.push(Message {
            topic: topic.clone(),
            qos,
            retain,
            sent_us: self.now_us,
            has_stale_node: self.has_stale_node(),
            copies: 1,
            will_of,
            ..Message::default()
        });
        (
            number,
            Publish {
                topic,
                qos,
                retain,
                payload,
                ..Publish::default()
            },
        )
    }

    fn progress(&mut self, key: u64, number: usize) {
        let is_new = self
            .healed_us
            .is_some_and(|healed_us| self.promises.messages[number].sent_us >= healed_us);
        self.connection(key).has_progressed |= is_new;
    }
}

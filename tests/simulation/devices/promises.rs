//! What MQTT promises to devices, checked on what they have sent and read. Uses no randomness and
//! does not affect the run.

use std::collections::BTreeMap;

use warren_mqtt::codec::{Publish, Qos};

use super::connection::{Connection, Connections, Goodbye};

/// A publish or a will. Its payload begins with its index in [`Promises::messages`].
#[derive(Debug, Default)]
pub(super) struct Message {
    /// Each topic has one publisher and one QoS, so its messages have an order.
    pub(super) topic: String,
    pub(super) qos: Qos,
    pub(super) retain: bool,
    pub(super) sent_us: u64,
    /// Whether a node had been cut off and had not caught up when the message was sent.
    pub(super) has_stale_node: bool,
    /// How often the broker may take it for a new message.
    pub(super) copies: usize,
    pub(super) is_acknowledged: bool,
    /// When it was acknowledged, if no node has been cut off since it was sent.
    pub(super) undisturbed_until_us: Option<u64>,
    /// The connection whose will it is.
    pub(super) will_of: Option<u64>,
    /// When a subscriber first got it.
    pub(super) seen_us: Option<u64>,
}

/// The subscription of one session, or a shared one.
#[derive(Debug, Default)]
pub(super) struct Subscription {
    pub(super) owner: String,
    /// It matches the topics that begin with this.
    pub(super) prefix: String,
    pub(super) qos: Qos,
    pub(super) is_shared: bool,
    /// The time of its first SUBACK.
    pub(super) granted_us: Option<u64>,
    /// Its session has ended, so it need not get the rest.
    pub(super) has_ended: bool,
    /// It was a clean session's, and the cluster may have gone on without its node's inbox before
    /// it ended.
    pub(super) may_have_gaps: bool,
    pub(super) arrivals: BTreeMap<usize, Arrival>,
    /// For each topic, the newest message that it has got and that was published with retain.
    pub(super) retained: BTreeMap<String, usize>,
}

#[derive(Debug)]
pub(super) struct Arrival {
    /// How many other messages had arrived before.
    rank: usize,
    /// The packet id of each copy, and the last connection that has delivered it.
    copies: Vec<(u16, u64)>,
}

#[derive(Default)]
pub(super) struct Promises {
    pub(super) messages: Vec<Message>,
    pub(super) subscriptions: Vec<Subscription>,
    /// Each topic's last retained message that was acknowledged.
    pub(super) retained: BTreeMap<String, usize>,
}

impl Promises {
    pub(super) fn acknowledged(&mut self, number: usize) {
        let message = &mut self.messages[number];
        message.is_acknowledged = true;
        if message.retain {
            let last = self.retained.entry(message.topic.clone()).or_default();
            *last = number.max(*last);
        }
    }

    /// Returns the number of a message that a device has read.
    pub(super) fn identify(&mut self, publish: &Publish, now_us: u64) -> Result<usize, String> {
        let number = number_in(&publish.payload).filter(|number| *number < self.messages.len());
        let number = number.ok_or_else(|| format!("nobody has published {publish:?}"))?;
        let message = &mut self.messages[number];
        message.seen_us.get_or_insert(now_us);
        let is_intact = publish.topic == message.topic
            && publish.qos <= message.qos
            && publish.retain <= message.retain;
        if is_intact {
            Ok(number)
        } else {
            Err(format!("{message:?} arrives as {publish:?}"))
        }
    }

    /// Records a delivery that a device passes to its application.
    pub(super) fn arrived(
        &mut self,
        at: usize,
        number: usize,
        publish: &Publish,
        key: u64,
    ) -> Result<(), String> {
        let subscription = &mut self.subscriptions[at];
        let message = &self.messages[number];
        // Before its SUBACK, the connection may not know a subscription's QoS.
        let is_granted = subscription
            .granted_us
            .is_some_and(|granted_us| granted_us < message.sent_us);
        let has_other_qos = is_granted && publish.qos != message.qos.min(subscription.qos);
        if !message.topic.starts_with(&subscription.prefix) || has_other_qos {
            return Err(format!("it has not subscribed to {publish:?}"));
        }
        let rank = subscription.arrivals.len();
        let copies = &mut subscription
            .arrivals
            .entry(number)
            .or_insert(Arrival {
                rank,
                copies: Vec::new(),
            })
            .copies;
        let may_repeat = publish.dup && publish.qos == Qos::AtLeastOnce;
        match copies
            .iter_mut()
            .find(|(id, last)| may_repeat && *id == publish.packet_id && *last != key)
        {
            Some((_, last)) => *last = key,
            None => copies.push((publish.packet_id, key)),
        }
        if copies.len() > message.copies && is_granted && !subscription.is_shared {
            return Err(format!(
                "message {number} arrives too often: {message:?}, as {copies:?}, dup: {}",
                publish.dup
            ));
        }
        Ok(())
    }

    /// The messages that must reach a subscription, unless its session ends first.
    fn owed<'a>(
        &'a self,
        to: &'a Subscription,
        connections: &'a Connections,
    ) -> impl Iterator<Item = (usize, &'a Message)> {
        self.messages
            .iter()
            .enumerate()
            .filter(move |(_, message)| {
                to.granted_us
                    .is_some_and(|granted_us| granted_us < message.sent_us)
                    && message.qos.min(to.qos) > Qos::AtMostOnce
                    && message.topic.starts_with(&to.prefix)
                    && message.will_of.map_or(message.is_acknowledged, |key| {
                        message.seen_us.is_some() || is_will_due(key, connections)
                    })
            })
    }

    /// The messages that were being retained when a subscription was granted, and that its lookup
    /// has not found.
    fn raced<'a>(&'a self, to: &'a Subscription) -> impl Iterator<Item = (usize, &'a Message)> {
        self.messages
            .iter()
            .enumerate()
            .filter(move |(number, message)| {
                let span_us = message.sent_us..message.undisturbed_until_us.unwrap_or(0);
                to.granted_us
                    .is_some_and(|granted_us| span_us.contains(&granted_us))
                    && message.retain
                    && to.qos > Qos::AtMostOnce
                    && !to.is_shared
                    && message.topic.starts_with(&to.prefix)
                    && to.retained.get(&message.topic) < Some(number)
            })
    }

    /// Describes a message that a session is still waiting for.
    pub(super) fn missing(&self, connections: &Connections) -> Option<String> {
        self.subscriptions
            .iter()
            .filter(|to| !to.has_ended)
            .find_map(|to| {
                let (number, message) = self
                    .owed(to, connections)
                    .chain(self.raced(to))
                    .find(|(number, _)| !to.arrivals.contains_key(number))?;
                Some(format!("{} lacks message {number}: {message:?}", to.owner))
            })
    }

    /// Checks the order of each topic, and the wills.
    pub(super) fn end(&self, connections: &Connections, slack_us: u64) -> Result<(), String> {
        for to in self.subscriptions.iter().filter(|to| !to.is_shared) {
            let mut last = BTreeMap::new();
            for (number, message) in self.owed(to, connections) {
                let rank = to
                    .arrivals
                    .get(&number)
                    .map_or(usize::MAX, |arrival| arrival.rank);
                if rank == usize::MAX && to.may_have_gaps {
                    continue;
                }
                if let Some((_, earlier)) = last
                    .insert(&message.topic, (rank, number))
                    .filter(|(it, _)| *it > rank)
                {
                    return Err(format!(
                        "{} got message {number} without {earlier} before it: {message:?}",
                        to.owner
                    ));
                }
            }
        }
        for message in &self.messages {
            if let Some((key, seen_us)) = message.will_of.zip(message.seen_us) {
                check_will(key, seen_us, connections, slack_us).map_err(|when| {
                    format!(
                        "the will of connection {key} was published {when}: {:?}",
                        connections[&key]
                    )
                })?;
            }
        }
        Ok(())
    }
}

pub(super) fn number_in(payload: &[u8]) -> Option<usize> {
    str::from_utf8(payload).ok()?.trim_end().parse().ok()
}

/// The connections with the same client id that the broker may have accepted after this one.
pub(super) fn rivals(key: u64, connections: &Connections) -> impl Iterator<Item = &Connection> {
    let id = &connections[&key].client_id;
    let may_follow =
        move |other: u64, it: &Connection| other > key || other < key && it.accepted_us.is_none();
    connections
        .iter()
        .filter(move |(other, it)| may_follow(**other, it) && it.client_id == *id)
        .map(|(_, it)| it)
}

/// Whether the connection has ended so that nothing can have cancelled its will.
pub(super) fn is_will_due(key: u64, connections: &Connections) -> bool {
    let it = &connections[&key];
    let is_cancelled = || {
        it.will_delay_s.min(it.expiry_s) > 0
            && rivals(key, connections).any(|rival| !rival.clean_start)
    };
    it.accepted_us.is_some() && !it.is_open && it.goodbye == Goodbye::None && !is_cancelled()
}

/// Says what is wrong with the time at which a connection's will was seen. The nodes' clocks differ
/// by `slack_us`.
fn check_will(
    key: u64,
    seen_us: u64,
    connections: &Connections,
    slack_us: u64,
) -> Result<(), &'static str> {
    let it = &connections[&key];
    let Some(ended_us) = it.may_have_ended_us.filter(|ended_us| *ended_us <= seen_us) else {
        return Err("while the connection lasted");
    };
    if it.goodbye == Goodbye::Acknowledged {
        return Err("after a DISCONNECT");
    }
    // The end of the session ends the delay.
    let delay_us = 1_000_000 * u64::from(it.will_delay_s.min(it.least_expiry_s));
    let due_us = (ended_us + delay_us).saturating_sub(slack_us);
    let ends_session = |rival: &Connection| rival.clean_start || rival.least_expiry_s == 0;
    let mut rivals = rivals(key, connections).take_while(|rival| !ends_session(rival));
    if delay_us > 0
        && it.accepted_us.is_some()
        && rivals.any(|rival| rival.accepted_us.is_some_and(|us| us < due_us))
    {
        return Err("after a reconnect within its delay");
    }
    let is_cut_short = self::rivals(key, connections).any(ends_session);
    if seen_us < due_us && !is_cut_short {
        Err("before its delay")
    } else {
        Ok(())
    }
}

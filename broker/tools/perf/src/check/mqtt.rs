//! The checker's clients for MQTT. Each has a persistent session, and each topic has one
//! subscriber.
//!
//! After a reconnect, a publisher repeats its unfinished PUBLISH and PUBREL packets with their
//! packet ids, and a subscriber neither subscribes again nor forgets a packet id (MQTT 5, section
//! 4.4). With QoS 1 a repeated PUBLISH is a new attempt in the history. With QoS 2 it is the same
//! attempt, and no delivery counts as flagged: any second one is a violation.

use std::{collections::BTreeMap, time::Duration};

use warren_client::Connection;
use warren_mqtt::codec::{Qos, kind};

use super::client::{Client, receipt};
use super::{SILENCE_MAX, Shared, State, history::Sending};
use crate::mqtt::{self, Answer, id_of, put_ack, set_id};
use crate::{Error, Options, meter::now_ns, pace::Pace, template::filler, unexpected, uri::Uri};

/// CONNACK may have to wait until the session's last connection is given up.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// The DUP flag in the first byte of a PUBLISH.
const DUP: u8 = 8;

/// What a client keeps from one connection to the next.
pub(super) struct Session {
    client: mqtt::Client,
    /// The number of distinct messages so far.
    messages: u64,
    /// The unfinished messages by their numbers: the latest attempt of each. A confirmed one awaits
    /// its PUBCOMP.
    unfinished: BTreeMap<u64, usize>,
}

/// Replaces the sessions of all clients with new ones, in which the consumers are subscribed.
pub(super) async fn declare(options: &Options) -> Result<(), Error> {
    mqtt::delete_sessions(options, &options.uri[0]).await?;
    for index in 0..options.publishers + options.consumers {
        let mut client = mqtt::Client::new(options, index);
        let mut connection = client.open(options.uri_of(index)).await?;
        if index >= options.publishers {
            let topic = mqtt::topic(options, index % options.queues);
            client
                .subscribe(&mut connection.socket, [topic], options.qos(), |_, _| {})
                .await?;
        }
        mqtt::close(&mut connection).await?;
    }
    Ok(())
}

impl Session {
    pub(super) fn new(options: &Options, index: u32) -> Self {
        let mut client = mqtt::Client::new(options, index);
        client.call_timeout = CONNECT_TIMEOUT;
        Self {
            client,
            messages: 0,
            unfinished: BTreeMap::new(),
        }
    }

    pub(super) async fn resume(&mut self, shared: &Shared, uri: &Uri) -> Result<Connection, Error> {
        let mut connection = self.client.open(uri).await?;
        // It announces no keep alive, because a broker may apply that to the wait for CONNACK.
        connection
            .socket
            .start_heartbeats(&mqtt::PINGREQ, SILENCE_MAX / 4, Some(SILENCE_MAX));
        shared.state().lost_sessions += u32::from(!self.client.is_present);
        Ok(connection)
    }

    pub(super) async fn publish(
        &mut self,
        on: &mut Client<'_>,
        pace: &mut Pace,
    ) -> Result<(), Error> {
        let options = &on.shared.options;
        let index = on.index;
        let template = mqtt::template(options, on.queue);
        let is_once = options.qos() == Qos::ExactlyOnce;
        let window = options.confirm.min(self.client.server_receive_max.into()) as usize;
        // The messages from this number on have not been sent on this connection.
        let mut next = 0;
        while on.turn().await? {
            let State {
                history,
                watches,
                is_ending,
                ..
            } = &mut *on.shared.state();
            let socket = &mut on.connection.socket;
            let sendings = history.sendings.entry(index).or_default();
            let watch = &mut watches[index as usize];
            while let Some(answer) = self.client.next(socket, |_, _| {})? {
                let Answer::Ack(ack, id, is_success) = answer else {
                    return Err(unexpected("a packet"));
                };
                let found = self
                    .unfinished
                    .iter()
                    .find(|(message, _)| id_of(**message) == id);
                let (&message, &attempt) = found.ok_or_else(|| unexpected("an acknowledgement"))?;
                // PUBCOMP reports an unknown packet id if the first PUBREL has arrived too.
                if is_success && ack != kind::PUBCOMP {
                    sendings[attempt].confirmed = true;
                    watch.on_progress();
                }
                if is_success && ack == kind::PUBREC {
                    put_ack(socket, kind::PUBREL, id);
                } else {
                    self.unfinished.remove(&message);
                }
            }
            loop {
                let again = self
                    .unfinished
                    .range(next..)
                    .next()
                    .map(|(message, attempt)| (*message, *attempt));
                let message = match again {
                    Some((message, _)) => message,
                    None if *is_ending
                        || self.unfinished.len() >= window
                        || pace.due(now_ns()) == 0 =>
                    {
                        break;
                    }
                    None => self.messages,
                };
                next = message + 1;
                self.messages = self.messages.max(message + 1);
                pace.sent(again.is_none().into());
                let attempt = again
                    .filter(|_| is_once)
                    .map_or(sendings.len(), |(_, attempt)| attempt);
                if attempt == sendings.len() {
                    sendings.push(Sending {
                        message,
                        channel: on.channel,
                        confirmed: false,
                    });
                    self.unfinished.insert(message, attempt);
                }
                if sendings[attempt].confirmed {
                    put_ack(socket, kind::PUBREL, id_of(message));
                } else {
                    let packet = template.put(&mut socket.output, index.into(), attempt as u64);
                    set_id(packet, message);
                    packet[0] |= if again.is_some() { DUP } else { 0 };
                }
            }
            watch.awaits_confirms = !self.unfinished.is_empty();
        }
        Ok(())
    }

    pub(super) async fn consume(&mut self, on: &mut Client<'_>) -> Result<(), Error> {
        let filler = filler(on.shared.options.size);
        loop {
            {
                let State {
                    history, watches, ..
                } = &mut *on.shared.state();
                // A session is one consumer, so the order of its deliveries is checked across its
                // connections.
                history.receipts.resize_with(watches.len(), Vec::new);
                self.client
                    .receive(&mut on.connection.socket, |payload, is_dup| {
                        history.receipts[on.index as usize].push(receipt(payload, &filler, is_dup));
                        watches[on.index as usize].on_progress();
                    })?;
            }
            if !on.turn().await? {
                return Ok(());
            }
        }
    }
}

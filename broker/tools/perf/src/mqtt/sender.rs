//! The state of an MQTT publisher. With `--ahead N`, it stays at most N messages ahead of what its
//! subscribers have received.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::Notify;
use warren_client::{Connection, Socket};
use warren_mqtt::codec::{Qos, kind};

use super::{Answer, Client, id_of, put_ack, set_id, template};
use crate::{Error, Options, template::Template, unexpected};

/// For each publisher, how many deliveries of its messages the subscribers have received. They only
/// count these with `--ahead`, which limits how far a publisher runs ahead of them.
pub(crate) type Arrivals = Arc<[Arrived]>;

#[derive(Default)]
pub(crate) struct Arrived {
    pub(super) count: AtomicU64,
    pub(super) risen: Notify,
}

pub(crate) struct Sender {
    client: Client,
    qos: Qos,
    /// The number of messages sent so far.
    sent: u64,
    /// The number of messages that the server has finally acknowledged or refused.
    finished: u64,
    index: usize,
    arrivals: Arrivals,
    /// The value of `--ahead`, and the number of subscribers that get each message. `None` without
    /// that option.
    ahead: Option<(u64, u64)>,
}

impl Sender {
    /// Connects publisher number `index`, and encodes a message for each of its topics.
    pub(crate) async fn open(
        options: &Options,
        index: u32,
        arrivals: Arrivals,
    ) -> Result<(Connection, Vec<Template>, Self), Error> {
        let mut client = Client::new(options, index);
        let connection = client.open(options.uri_of(index)).await?;
        let templates = options
            .queues_of(index, options.publishers)
            .into_iter()
            .map(|queue| template(options, queue));
        let ahead = options.ahead.map(|ahead| (ahead.into(), options.copies()));
        let sender = Self {
            client,
            qos: options.qos(),
            sent: 0,
            finished: 0,
            index: index as usize,
            arrivals,
            ahead,
        };
        Ok((connection, templates.collect(), sender))
    }

    /// How many messages the server's Receive Maximum and `--ahead` allow now.
    pub(crate) fn room(&self) -> u64 {
        let end = if self.qos == Qos::AtMostOnce {
            u64::MAX
        } else {
            self.client.server_receive_max.into()
        };
        end.saturating_add(self.finished)
            .min(self.ahead_end())
            .saturating_sub(self.sent)
    }

    /// The total number of messages that `--ahead` allows this publisher to have sent by now.
    fn ahead_end(&self) -> u64 {
        let arrived = || self.arrivals[self.index].count.load(Ordering::Relaxed);
        self.ahead
            .map_or(u64::MAX, |(ahead, copies)| ahead + arrived() / copies)
    }

    /// Waits until a subscriber has received another of this publisher's messages, so that
    /// `--ahead` may allow more.
    pub(crate) async fn arrival(&self) {
        self.arrivals[self.index].risen.notified().await;
    }

    /// Counts a message as sent. With QoS 1 or 2, also writes the next packet id into `packet`, a
    /// PUBLISH that was just copied from its template.
    pub(crate) fn number(&mut self, packet: &mut [u8]) {
        if self.qos != Qos::AtMostOnce {
            set_id(packet, self.sent);
        }
        self.sent += 1;
    }

    /// Handles the acknowledgements that the socket has read. Calls `confirm` with the tag of each
    /// message whose exchange of packets is complete, and whether it was accepted. With QoS 2, an
    /// accepted message is complete at PUBCOMP.
    pub(crate) fn read(
        &mut self,
        socket: &mut Socket,
        mut confirm: impl FnMut(u64, bool) -> Result<(), Error>,
    ) -> Result<(), Error> {
        while let Some(answer) = self.client.next(socket, |_, _| {})? {
            match answer {
                Answer::Ack(kind::PUBREC, id, true) => put_ack(socket, kind::PUBREL, id),
                Answer::Ack(_, id, is_accepted) => {
                    confirm(tag(self.sent, id), is_accepted)?;
                    self.finished += 1;
                }
                Answer::Other(_) => return Err(unexpected("a packet")),
            }
        }
        Ok(())
    }
}

/// Converts a packet id, which wraps around, to the message's tag, which counts from 1. Takes the
/// latest of the `sent` messages that has this id, and returns 0 if there is none.
pub(super) fn tag(sent: u64, id: u16) -> u64 {
    let ids = u64::from(u16::MAX);
    let later = (u64::from(id_of(sent)) + 2 * ids - 1 - u64::from(id)) % ids;
    sent.saturating_sub(later)
}

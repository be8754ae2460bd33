//! A publisher's side of MQTT.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::Notify;
use warren_client::{Connection, Socket};
use warren_mqtt::codec::{Qos, kind};

use super::{Answer, Client, id_of, put_ack, set_id, template};
use crate::{Error, Options, template::Template, unexpected};

/// For each publisher, the deliveries of its messages so far. Subscribers count them only for
/// `--ahead`.
pub(crate) type Arrivals = Arc<[Arrived]>;

#[derive(Default)]
pub(crate) struct Arrived {
    pub(super) count: AtomicU64,
    pub(super) risen: Notify,
}

pub(crate) struct Sender {
    client: Client,
    qos: Qos,
    /// The numbers of messages that were sent, and that the server has finished with.
    sent: u64,
    finished: u64,
    index: usize,
    arrivals: Arrivals,
    /// `--ahead`, and the number of subscribers that get each message.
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

    fn ahead_end(&self) -> u64 {
        let arrived = || self.arrivals[self.index].count.load(Ordering::Relaxed);
        self.ahead
            .map_or(u64::MAX, |(ahead, copies)| ahead + arrived() / copies)
    }

    /// Returns when `--ahead` may allow more messages.
    pub(crate) async fn arrival(&self) {
        self.arrivals[self.index].risen.notified().await;
    }

    /// Gives the copy of a template the next packet id.
    pub(crate) fn number(&mut self, packet: &mut [u8]) {
        if self.qos != Qos::AtMostOnce {
            set_id(packet, self.sent);
        }
        self.sent += 1;
    }

    /// Tells `confirm` the tag of each message that the server has finished with, and whether it
    /// was accepted. With QoS 2 that is at PUBCOMP.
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

/// The tag in the publisher's window of the latest of `sent` messages with this packet id; 0 if
/// there is none.
pub(super) fn tag(sent: u64, id: u16) -> u64 {
    let ids = u64::from(u16::MAX);
    let later = (u64::from(id_of(sent)) + 2 * ids - 1 - u64::from(id)) % ids;
    sent.saturating_sub(later)
}

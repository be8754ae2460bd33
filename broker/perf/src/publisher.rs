//! One connection that publishes.

use std::time::Duration;

use tokio::{task::yield_now, time::timeout};
use warren_client::{Connection, Event};
use warren_codec::amqp091::Method;

use crate::amqp10::{self, sender::Sender};
use crate::connection::{self, GOODBYE, Stop};
use crate::meter::{Figures, Meter, now_ns};
use crate::options::{AmqpVersion, Options};
use crate::{Error, pace::Pace, template::Template, topology::routing_keys, unexpected, window::Window};

/// The size of a write batch. Smaller batches cost more system calls; larger ones add queueing delay to the latencies.
const BATCH_LEN: usize = 64 * 1024;

pub(super) struct Publisher {
    connection: Connection,
    /// One pre-encoded publish per queue or routing key, used in turn; not empty.
    templates: Vec<Template>,
    /// The link, if the connection speaks AMQP 1.0.
    sender: Option<Sender>,
    /// The number of messages sent, and of all that are to be sent.
    sent: u64,
    share: u64,
    /// The unconfirmed messages; `None` if confirms are off.
    window: Option<Window>,
    /// This publisher's rate limit, in messages per second.
    rate: Option<f64>,
    meter: Meter,
}

impl Publisher {
    /// Connects publisher number `index`, and encodes a message for each of its routing keys.
    pub(super) async fn open(options: &Options, index: u32, meter: Meter) -> Result<Self, Error> {
        let (uri, keys) = (options.uri_of(index), routing_keys(options, index));
        let (connection, templates, sender) = if options.protocol == AmqpVersion::Amqp10 {
            Sender::open(uri, options, &keys).await?
        } else {
            let mut connection = connection::open(uri, options.stall(), 0).await?;
            if options.confirm > 0 {
                connection.call(&Method::ConfirmSelect { no_wait: false }).await?;
            }
            let frame_max = connection.tuning.frame_max;
            (connection, keys.into_iter().map(|key| Template::new(options, key, frame_max)).collect(), None)
        };
        let share = options.messages.map_or(u64::MAX, |messages| options.share_of(messages, index));
        let window = (options.confirm > 0).then(|| Window::new(options.confirm));
        let rate = options.rate.map(|rate| rate / f64::from(options.publishers));
        Ok(Self { connection, templates, sender, sent: 0, share, window, rate, meter })
    }

    /// Publishes until told to stop or all messages are sent, then waits for the outstanding confirms.
    pub(super) async fn run(mut self, mut stop: Stop) -> Result<(), Error> {
        let mut pace = self.rate.map(|rate| Pace::new(rate, now_ns()));
        // Credit may have arrived together with the last answer of the handshake.
        self.read()?;
        loop {
            let left = if stop.is_terminated() { 0 } else { self.share - self.sent };
            if left == 0 && self.unconfirmed() == 0 && self.connection.socket.is_flushed() {
                return match self.sender {
                    Some(_) => amqp10::close(&mut self.connection).await,
                    None => Ok(self.connection.close(GOODBYE).await?),
                };
            }
            let (now, room) = (now_ns(), left.min(self.room()));
            let due = pace.as_mut().map_or(room, |pace| room.min(pace.due(now)));
            let batch = if due > 0 && self.connection.socket.is_flushed() { self.write(due, now) } else { 0 };
            pace.iter_mut().for_each(|pace| pace.sent(batch));
            let wait_ns = pace.as_ref().filter(|_| due == 0 && room > 0).map(|pace| pace.next().saturating_sub(now));
            let turn = connection::turn(&mut self.connection.socket, &mut stop);
            match wait_ns {
                // The timeout is not an error: the next message is due.
                Some(wait_ns) => timeout(Duration::from_nanos(wait_ns), turn).await.unwrap_or(Ok(()))?,
                None => turn.await?,
            }
            self.read()?;
            if due > batch {
                // Let the consumers run, even though this publisher could send more.
                yield_now().await;
            }
        }
    }

    fn unconfirmed(&self) -> usize {
        self.window.as_ref().map_or(0, Window::unconfirmed)
    }

    /// How many messages the server and the window allow now.
    fn room(&self) -> u64 {
        let credit = if self.connection.is_flowing { self.sender.as_ref().map_or(u64::MAX, Sender::room) } else { 0 };
        self.window.as_ref().map_or(credit, |window| credit.min(window.room() as u64))
    }

    /// Appends a batch of at most `due` messages, and returns their number.
    fn write(&mut self, due: u64, now: u64) -> u64 {
        let (out, mut batch) = (&mut self.connection.socket.output, 0);
        while batch < due && out.len() < BATCH_LEN {
            let frames = self.templates[self.sent as usize % self.templates.len()].put(out, now, self.sent);
            if let Some(sender) = &mut self.sender {
                sender.number(frames);
            }
            self.sent += 1;
            batch += 1;
        }
        if let Some(window) = &mut self.window {
            window.sent(batch as usize, now);
        }
        let totals = &mut self.meter.lock().totals;
        totals.published.add(batch, now);
        totals.unconfirmed = self.unconfirmed();
        batch
    }

    fn read(&mut self) -> Result<(), Error> {
        if self.connection.socket.unparsed().is_empty() {
            return Ok(());
        }
        let (now, Figures { totals, confirm_latencies, .. }) = (now_ns(), &mut *self.meter.lock());
        let mut confirm = |tag, multiple, is_ack| {
            let window = self.window.as_mut().ok_or_else(|| unexpected("a confirm"))?;
            let count = window.settle(tag, multiple, |stamp| confirm_latencies.record(stamp, now));
            let count = count.map_err(|_| unexpected("a confirm for a message that was never published"))?;
            if is_ack { &mut totals.confirmed } else { &mut totals.nacked }.add(count, now);
            totals.unconfirmed = window.unconfirmed();
            Ok(())
        };
        if let Some(sender) = &mut self.sender {
            return sender.read(&mut self.connection.socket, |tag, is_accepted| confirm(tag, false, is_accepted));
        }
        while let Some(event) = self.connection.next_event()? {
            match event {
                Event::Confirm { tag, multiple, is_ack } => confirm(tag, multiple, is_ack)?,
                Event::Reply(method) => return Err(unexpected(method.name())),
                Event::BodyStart(_) | Event::Message => return Err(unexpected("basic.deliver")),
            }
        }
        Ok(())
    }
}

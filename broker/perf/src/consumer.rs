//! One connection that consumes.

use std::sync::Arc;

use tokio::sync::oneshot;
use warren_codec::amqp091::Method;
use warren_codec::amqp091::frame::Kind;

use super::{
    Error,
    connection::{Connection, Stop, rare},
    meter::{Meter, now_ns},
    wire::{CHANNEL, Hot, Template, body_size, hot, stamp_of},
};

pub(super) struct Consumer {
    pub(super) connection: Connection,
    /// The number of `basic.consume` requests that still await their reply.
    pub(super) pending_consumes: usize,
    /// The `basic.get` to send for each message, instead of consuming.
    pub(super) get: Option<Method>,
    pub(super) party: Option<Party>,
    /// How many messages each ack covers. `None` disables acks.
    pub(super) ack_every: Option<u32>,
    pub(super) is_stamped: bool,
    pub(super) meter: Arc<Meter>,
    /// Signalled when the server has accepted every `basic.consume`.
    pub(super) ready: Option<oneshot::Sender<()>>,
    pub(super) stop: Stop,
}

/// A consumer's role in calls, with the message that it publishes after each delivery.
pub(super) enum Party {
    /// Replies with the request's timestamp.
    Service(Template),
    /// Makes the next call.
    Caller(Template),
}

/// The next expected frame of a delivery.
enum Expect {
    Method,
    Header,
    /// The number of body bytes remaining, and whether the next body frame is the first.
    Body(u64, bool),
}

impl Consumer {
    /// Consumes until told to stop, then acks the remaining deliveries.
    pub(super) async fn run(mut self) -> Result<(), Error> {
        let mut progress = Progress { expect: Expect::Method, tag: 0, stamp: 0, unacked: 0 };
        if let Some(Party::Caller(request)) = &self.party {
            request.put(&mut self.connection.output.bytes, now_ns(), 0);
        }
        if let Some(get) = &self.get {
            self.connection.output.put(CHANNEL, get);
        }
        while !self.stop.is_requested() {
            self.connection.turn(Some(&mut self.stop)).await?;
            self.read(&mut progress)?;
        }
        if progress.unacked > 0 {
            let (delivery_tag, multiple) = (progress.tag, true);
            self.connection.output.put(CHANNEL, &Method::BasicAck { delivery_tag, multiple });
        }
        self.connection.close().await
    }

    fn read(&mut self, progress: &mut Progress) -> Result<(), Error> {
        let Connection { input, output, .. } = &mut self.connection;
        let now = now_ns();
        let (mut consumed, mut redeliveries) = (0, 0);
        let mut recorder = self.is_stamped.then(|| self.meter.deliver_latencies.open(now));
        while let Some(frame) = input.frame()? {
            match (&mut progress.expect, frame.kind) {
                (Expect::Method, Kind::Method) => match hot(frame.payload) {
                    Some(Hot::Deliver { tag, redelivered }) => {
                        progress.expect = Expect::Header;
                        progress.tag = tag;
                        redeliveries += u64::from(redelivered);
                    }
                    Some(_) => return Err(Error::Unexpected("a confirm")),
                    None => match rare(frame.payload, output)? {
                        Some(Method::BasicConsumeOk { .. }) => {
                            self.pending_consumes = self.pending_consumes.saturating_sub(1);
                            if self.pending_consumes == 0
                                && let Some(ready) = self.ready.take()
                            {
                                // A failed send is ignored: it means that nobody waits for the ready signal any more.
                                let _unheard = ready.send(());
                            }
                        }
                        Some(Method::ChannelFlow { .. } | Method::BasicGetEmpty {}) | None => {}
                        Some(other) => return Err(Error::Unexpected(other.name())),
                    },
                },
                (Expect::Header, Kind::Header) => {
                    let size = body_size(frame.payload).ok_or(Error::Unexpected("a short content header"))?;
                    progress.expect = Expect::Body(size, true);
                }
                (Expect::Body(left, is_first), Kind::Body) => {
                    if *is_first
                        && let Some(recorder) = &mut recorder
                        && let Some(stamp) = stamp_of(frame.payload)
                    {
                        recorder.record(stamp);
                        progress.stamp = stamp;
                    }
                    *is_first = false;
                    *left = (*left)
                        .checked_sub(frame.payload.len() as u64)
                        .ok_or(Error::Unexpected("more body than announced"))?;
                }
                (_, Kind::Heartbeat) => {}
                (_, Kind::Method) => {
                    // The only method allowed in the middle of a delivery is `connection.close`.
                    rare(frame.payload, output)?;
                    return Err(Error::Unexpected("a method instead of a body"));
                }
                (_, Kind::Header) => return Err(Error::Unexpected("a content header")),
                (_, Kind::Body) => return Err(Error::Unexpected("a body")),
            }
            if let Expect::Body(0, _) = progress.expect {
                progress.expect = Expect::Method;
                consumed += 1;
                match &self.party {
                    Some(Party::Service(reply)) => reply.put(&mut output.bytes, progress.stamp, progress.tag),
                    Some(Party::Caller(request)) => request.put(&mut output.bytes, now_ns(), progress.tag),
                    None => {}
                }
                if let Some(every) = self.ack_every {
                    progress.unacked += 1;
                    if progress.unacked >= every {
                        progress.unacked = 0;
                        let (delivery_tag, multiple) = (progress.tag, every > 1);
                        output.put(CHANNEL, &Method::BasicAck { delivery_tag, multiple });
                    }
                }
                if let Some(get) = &self.get {
                    output.put(CHANNEL, get);
                }
            }
        }
        self.meter.consumed.add(consumed, now);
        self.meter.redelivered.add(redeliveries, now);
        Ok(())
    }
}

struct Progress {
    expect: Expect,
    /// The latest delivery tag.
    tag: u64,
    /// The latest delivery's timestamp.
    stamp: u64,
    /// The number of deliveries since the last ack.
    unacked: u32,
}

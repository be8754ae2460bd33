//! One MQTT subscriber. If it loses its connection, it counts the loss and connects again.

use std::sync::atomic::Ordering;

use tokio::sync::oneshot;

use super::{Client, close, sender::Arrivals, topic};
use crate::connection::{self, Stop};
use crate::meter::{Meter, MetricGroup, now_ns};
use crate::{Error, Options, template::origin_of};

/// Runs the MQTT subscriber with this consumer index until `stop` fires. Drops `ready` at the first
/// SUBACK, to signal that it is subscribed.
pub(crate) async fn run(
    options: Options,
    index: u32,
    meter: Meter,
    arrivals: Arrivals,
    ready: oneshot::Sender<()>,
    mut stop: Stop,
) -> Result<(), Error> {
    let mut client = Client::new(&options, options.publishers + index);
    let mut ready = Some(ready);
    let count = |MetricGroup {
                     totals,
                     deliver_latencies,
                     ..
                 }: &mut MetricGroup,
                 now,
                 payload: &[u8],
                 is_dup: bool| {
        totals.consumed.add(1, now);
        totals.redelivered.add(is_dup.into(), now);
        let Some((stamp, publisher)) = origin_of(payload) else {
            return;
        };
        deliver_latencies.record(stamp, now);
        if let Some(arrived) = arrivals.get(publisher).filter(|_| options.ahead.is_some()) {
            arrived.count.fetch_add(1, Ordering::Relaxed);
            arrived.risen.notify_one();
        }
    };
    loop {
        let mut connection = client
            .open(options.uri_of(options.publishers + index))
            .await?;
        let socket = &mut connection.socket;
        let served = async {
            let topics = options
                .queues_of(index, options.consumers)
                .into_iter()
                .map(|queue| topic(&options, queue));
            let early =
                |payload: &[u8], is_dup| count(&mut meter.lock(), now_ns(), payload, is_dup);
            client
                .subscribe(socket, topics, options.qos(), early)
                .await?;
            ready = None;
            while !stop.is_terminated() {
                {
                    let now = now_ns();
                    let metrics = &mut *meter.lock();
                    client.receive(socket, |payload, is_dup| {
                        count(metrics, now, payload, is_dup);
                    })?;
                }
                connection::turn(socket, &mut stop).await?;
            }
            Ok(())
        };
        match served.await {
            Ok(()) => return close(&mut connection).await,
            Err(error) if ready.is_some() => return Err(error),
            Err(error) => {
                let totals = &mut meter.lock().totals;
                totals.disconnects += 1;
                if totals.disconnects == 1 {
                    eprintln!("Subscriber {} connects again: {error}", index + 1);
                }
            }
        }
    }
}

//! One MQTT subscriber. If it loses its connection, it counts the loss and connects again.

use std::sync::atomic::Ordering;

use tokio::sync::oneshot;

use super::{Client, close, sender::DeliveryCounters, topic_name};
use crate::connection::{self, StopSignal};
use crate::meter::{ConnectionMetrics, Meter, now_ns};
use crate::{Error, Options, template::read_timestamp_and_publisher};

/// Runs the MQTT subscriber with this consumer index until `stop` fires. Drops `ready` at the first
/// SUBACK, to signal that it is subscribed.
pub(crate) async fn run(
    options: Options,
    index: u32,
    meter: Meter,
    delivery_counters: DeliveryCounters,
    ready: oneshot::Sender<()>,
    mut stop: StopSignal,
) -> Result<(), Error> {
    let mut client = Client::new(&options, options.publishers + index);
    let mut ready = Some(ready);
    let count_delivery = |metrics: &mut ConnectionMetrics, now, payload: &[u8], is_dup: bool| {
        metrics.totals.consumed.add(1, now);
        if is_dup {
            metrics.totals.redelivered.add(1, now);
        }
        let Some((published_at_ns, publisher)) = read_timestamp_and_publisher(payload) else {
            return;
        };
        metrics.deliver_latencies.record(published_at_ns, now);
        if options.ahead.is_some()
            && let Some(counter) = delivery_counters.get(publisher)
        {
            counter.count.fetch_add(1, Ordering::Relaxed);
            counter.increased.notify_one();
        }
    };
    loop {
        let mut connection = client
            .open(options.uri_for_connection(options.publishers + index))
            .await?;
        let socket = &mut connection.socket;
        let served = async {
            let topics = options
                .queues_for_connection(index, options.consumers)
                .into_iter()
                .map(|queue| topic_name(&options, queue));
            let on_early_delivery = |payload: &[u8], is_dup| {
                count_delivery(&mut meter.lock(), now_ns(), payload, is_dup);
            };
            client
                .subscribe(socket, topics, options.qos(), on_early_delivery)
                .await?;
            ready = None;
            while !stop.is_terminated() {
                {
                    let now = now_ns();
                    let metrics = &mut *meter.lock();
                    client.receive_deliveries(socket, |payload, is_dup| {
                        count_delivery(metrics, now, payload, is_dup);
                    })?;
                }
                connection::do_io_unless_stopped(socket, &mut stop).await?;
            }
            Ok(())
        };
        match served.await {
            Ok(()) => return close(&mut connection).await,
            // A failure before the first SUBACK ends the run.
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

//! Drives one load test: connects, declares the queues, runs publishers and consumers, and builds
//! the report.
//!
//! The *control* connection is the AMQP 0-9-1 connection that declares and deletes the queues. A
//! run has *stalled* if no counter has changed for `--stall` seconds while it waits for something.

use std::time::Duration;

use tokio::time::{Instant, Interval, MissedTickBehavior, interval, sleep, timeout};
use tokio::{signal::ctrl_c, sync::oneshot, task::JoinSet};
use warren_client::Connection;

use crate::connection::{self, CLOSE_REASON};
use crate::latency::{LatencyHistogram, Summary};
use crate::meter::{Meter, Totals, now_ns};
use crate::mqtt::{self, sender::DeliveryCounters};
use crate::report::{MeasuredInterval, Report, Setup, format_thousands, format_us_as_ms};
use crate::{
    Error, Options, consumer::Consumer, process::CpuTimes, publisher::Publisher, topology,
};

/// How often a run checks whether it is finished.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A run with `--drain` ends when nothing has been delivered for this long and the queues report no
/// ready messages.
const DRAINED_AFTER_IDLE_NS: u64 = 1_000_000_000;

/// When nothing has been delivered for this long, the messages that MQTT subscribers have not
/// received yet count as lost.
const LOST_AFTER_IDLE_NS: u64 = 3_000_000_000;

/// Runs one load test: prepares the queues, or with MQTT the sessions, measures, and cleans up if
/// `--delete` is set.
pub(crate) async fn run(options: &Options) -> Result<Report, Error> {
    if options.is_mqtt() {
        mqtt::delete_sessions(options, &options.uri[0]).await?;
        let report = Benchmark::new(options, 0).measure(None).await?;
        if options.delete {
            mqtt::delete_sessions(options, &options.uri[0]).await?;
        }
        return Ok(report);
    }
    let mut control =
        connection::open_amqp091(&options.control_uri[0], options.stall_timeout(), 0).await?;
    let initial_backlog = topology::declare(&mut control, options).await?;
    if options.calls && initial_backlog > 0 {
        return Err(Error::QueueInUse(format!(
            "{} or {}",
            options.queue_name(0),
            options.queue_name(1)
        )));
    }
    let report = Benchmark::new(options, initial_backlog)
        .measure(Some(&mut control))
        .await?;
    if options.delete {
        topology::delete(&mut control, options).await?;
    }
    control.close(CLOSE_REASON).await?;
    Ok(report)
}

/// One running load test, with the tasks of its publishers and consumers and their counters.
struct Benchmark<'a> {
    options: &'a Options,
    /// The number of messages in the queues before the run.
    initial_backlog: u64,
    meters: Vec<Meter>,
    delivery_counters: DeliveryCounters,
    tasks: JoinSet<Result<(), Error>>,
    progress: ProgressPrinter,
}

/// The latency statistics of all connections together. Each is `None` if nothing was recorded.
#[derive(Clone, Copy)]
struct LatencySummaries {
    confirm: Option<Summary>,
    deliver: Option<Summary>,
}

/// Why a wait has ended.
#[derive(PartialEq, Eq)]
enum WaitEnd {
    Finished,
    /// The user has pressed Ctrl-C.
    Interrupted,
}

/// A snapshot of the time, the message counters and the CPU time, taken at the start or the end of
/// the measurement.
struct CounterSnapshot {
    taken_at_ns: u64,
    totals: Totals,
    cpu: CpuTimes,
}

impl<'a> Benchmark<'a> {
    fn new(options: &'a Options, initial_backlog: u64) -> Self {
        let delivery_counters = (0..options.publishers)
            .map(|_| Default::default())
            .collect();
        Self {
            options,
            initial_backlog,
            meters: Vec::new(),
            delivery_counters,
            tasks: JoinSet::new(),
            progress: ProgressPrinter::new(),
        }
    }

    /// Starts the publishers and consumers, measures, stops them, and returns the report. `control`
    /// is the connection that has declared the queues; it is `None` with MQTT, which needs no
    /// queues.
    async fn measure(&mut self, mut control: Option<&mut Connection>) -> Result<Report, Error> {
        let options = self.options;
        let mut start = self.start_measurement();
        let mut publishers = Vec::new();
        for index in 0..options.publishers {
            let meter = self.add_meter();
            publishers.push(Publisher::open(options, index, meter, &self.delivery_counters).await?);
        }
        let consumer_stops = self.start_consumers().await?;
        // The time for connecting is not measured, except with `--drain`, where the first consumers
        // get messages while the others still connect.
        if !options.drain {
            start = self.start_measurement();
        }
        let publisher_stops = self.start_publishers(publishers);

        self.progress = ProgressPrinter::new();
        let mut end = None;
        if options.drain || options.messages.is_some() {
            self.run_until_done(control.as_deref_mut()).await?;
        } else {
            if options.warmup > 0.0 {
                let warmup = Duration::from_secs_f64(options.warmup);
                until_interrupted(self.run_tasks_for(warmup, None, None)).await?;
                start = self.start_measurement();
            }
            let duration = Duration::from_secs_f64(options.seconds);
            until_interrupted(self.run_tasks_for(duration, None, None)).await?;
            end = Some(self.snapshot_counters());
        }
        self.stop_tasks(publisher_stops, consumer_stops).await?;

        let server = match control {
            Some(control) => connection::server_product_name(control),
            None => options.uri[0].redacted.clone(),
        };
        Ok(self.build_report(&start, end, server))
    }

    /// Spawns a task for each connected publisher. Returns the senders of their stop signals.
    fn start_publishers(&mut self, publishers: Vec<Publisher>) -> Vec<oneshot::Sender<()>> {
        let mut stops = Vec::new();
        for publisher in publishers {
            let (stop_tx, stop_rx) = oneshot::channel();
            stops.push(stop_tx);
            self.tasks.spawn(publisher.run(stop_rx));
        }
        stops
    }

    /// Stops first the publishers and then the consumers, by dropping the senders of their stop
    /// signals. Waits until all have closed their connections.
    async fn stop_tasks(
        &mut self,
        publisher_stops: Vec<oneshot::Sender<()>>,
        consumer_stops: Vec<oneshot::Sender<()>>,
    ) -> Result<(), Error> {
        drop(publisher_stops);
        let consumer_count = consumer_stops.len();
        self.run_tasks_for(
            Duration::MAX,
            Some(consumer_count),
            Some("the last confirms"),
        )
        .await?;

        // Give MQTT subscribers time to receive the messages that are still missing.
        let stopped_at_ns = now_ns();
        while self.missing_delivery_count() > 0 {
            let last_delivery_at_ns = Totals::sum(&self.meters).consumed.last_increment_at_ns;
            if now_ns() >= last_delivery_at_ns.max(stopped_at_ns) + LOST_AFTER_IDLE_NS {
                break;
            }
            self.run_tasks_for(POLL_INTERVAL, None, None).await?;
        }

        drop(consumer_stops);
        self.run_tasks_for(Duration::MAX, Some(0), Some("the closing of connections"))
            .await
    }

    /// The number of deliveries that MQTT subscribers should get but have not received yet. Always
    /// 0 with other protocols, where unconsumed messages stay in the queues.
    fn missing_delivery_count(&self) -> u64 {
        if !self.options.is_mqtt() {
            return 0;
        }
        let totals = Totals::sum(&self.meters);
        let accepted = totals.published.count - totals.nacked.count;
        let expected = accepted * self.options.copies_per_message();
        let first_deliveries = totals.consumed.count - totals.redelivered.count;
        expected.saturating_sub(first_deliveries)
    }

    /// Starts the measurement, or restarts it after the warm-up: from now on, the latencies of new
    /// messages are recorded. Returns the counters at this moment.
    fn start_measurement(&self) -> CounterSnapshot {
        let from = self.snapshot_counters();
        for mut metrics in self.meters.iter().map(Meter::lock) {
            metrics.confirm_latencies.record_since_ns = from.taken_at_ns;
            metrics.deliver_latencies.record_since_ns = if self.options.has_timestamps() {
                from.taken_at_ns
            } else {
                u64::MAX
            };
        }
        from
    }

    fn snapshot_counters(&self) -> CounterSnapshot {
        CounterSnapshot {
            taken_at_ns: now_ns(),
            totals: Totals::sum(&self.meters),
            cpu: CpuTimes::now(&self.options.watch),
        }
    }

    /// Creates the counters for one more connection, and includes them in the run's totals.
    fn add_meter(&mut self) -> Meter {
        let meter = Meter::default();
        self.meters.push(meter.clone());
        meter
    }

    /// Starts all consumers, and waits until the server has accepted them. Returns the senders of
    /// their stop signals.
    async fn start_consumers(&mut self) -> Result<Vec<oneshot::Sender<()>>, Error> {
        let options = self.options;
        let mut stops = Vec::new();
        let mut ready = Vec::new();
        for index in 0..options.consumers {
            let (stop_tx, stop) = oneshot::channel();
            let (ready_tx, ready_rx) = oneshot::channel();
            // With `--calls`, a request and its reply count as one message. So the deliveries to
            // consumer 0, which answers the requests, are not counted.
            let meter = if options.calls && index == 0 {
                Meter::default()
            } else {
                self.add_meter()
            };
            if options.is_mqtt() {
                self.tasks.spawn(mqtt::subscriber::run(
                    options.clone(),
                    index,
                    meter,
                    self.delivery_counters.clone(),
                    ready_tx,
                    stop,
                ));
            } else {
                self.tasks.spawn(
                    Consumer::open(options, index)
                        .await?
                        .run(meter, ready_tx, stop),
                );
            }
            stops.push(stop_tx);
            ready.push(ready_rx);
        }
        for ready in ready {
            if timeout(options.stall_timeout(), ready).await.is_err() {
                return Err(self.stall_error("the server has not accepted a consumer"));
            }
            // A failed consumer task drops the sender of its ready signal, which also ends the wait
            // above. Return that task's error.
            while let Some(ended) = self.tasks.try_join_next() {
                ended??;
            }
        }
        Ok(stops)
    }

    /// Lets the publisher and consumer tasks run for `duration`, or until no more than
    /// `remaining_tasks_max` of them are still running. Prints the progress each second, and fails
    /// if a task fails. If `waiting_for` is given, it also fails when the run stalls, with that
    /// text in the error.
    async fn run_tasks_for(
        &mut self,
        duration: Duration,
        remaining_tasks_max: Option<usize>,
        waiting_for: Option<&str>,
    ) -> Result<(), Error> {
        let mut end = std::pin::pin!(sleep(duration));
        while remaining_tasks_max.is_none_or(|left| self.tasks.len() > left) {
            tokio::select! {
                () = &mut end => break,
                _ = self.progress.ticks.tick() => self.on_progress_tick(waiting_for)?,
                Some(ended) = self.tasks.join_next() => ended??,
            }
        }
        Ok(())
    }

    /// Lets the tasks run until all requested messages are published and consumed, or the queues
    /// are empty.
    async fn run_until_done(&mut self, mut control: Option<&mut Connection>) -> Result<(), Error> {
        let options = self.options;
        let consumer_count = options.consumers as usize;
        let started_at = Instant::now();
        let expected_deliveries =
            options.messages.unwrap_or(0) * options.copies_per_message() + self.initial_backlog;
        loop {
            let consumed = Totals::sum(&self.meters).consumed;
            let is_all_consumed =
                consumer_count == 0 || options.is_mqtt() || consumed.count >= expected_deliveries;
            let have_publishers_ended = self.tasks.len() <= consumer_count;
            let is_time_over = options
                .stop_after
                .is_some_and(|seconds| started_at.elapsed().as_secs() >= u64::from(seconds));
            if (is_all_consumed && have_publishers_ended) || is_time_over {
                return Ok(());
            }

            let idle_since_ns = self
                .progress
                .last_change_at_ns
                .max(consumed.last_increment_at_ns);
            if options.drain
                && idle_since_ns + DRAINED_AFTER_IDLE_NS < now_ns()
                && let Some(control) = &mut control
                && topology::declare_queues(control, options, true).await? == 0
            {
                // The queues are empty, so another client has consumed the remaining messages.
                return Ok(());
            }

            // Check again after the poll interval, or as soon as a task ends.
            let one_task_fewer = self.tasks.len().checked_sub(1);
            let waiting_for = Some("messages to be consumed or confirmed");
            let wait = self.run_tasks_for(POLL_INTERVAL, one_task_fewer, waiting_for);
            if until_interrupted(wait).await? == WaitEnd::Interrupted {
                return Ok(());
            }
        }
    }

    /// Called once a second: prints a progress line and fails if the run has stalled. `waiting_for`
    /// describes what the run is waiting for; `None` disables stall detection.
    fn on_progress_tick(&mut self, waiting_for: Option<&str>) -> Result<(), Error> {
        let totals = Totals::sum(&self.meters);
        if totals != self.progress.last_totals || waiting_for.is_none() {
            self.progress.last_change_at_ns = now_ns();
        }
        let idle_ns = now_ns().saturating_sub(self.progress.last_change_at_ns);
        if let Some(waiting_for) = waiting_for
            && Duration::from_nanos(idle_ns) > self.options.stall_timeout()
        {
            return Err(self.stall_error(waiting_for));
        }
        self.progress
            .print_line(&totals, self.options, self.latency_summaries());
        Ok(())
    }

    /// Builds the error for a stalled run, from what it is `waiting` for and the message counts so
    /// far.
    fn stall_error(&self, waiting: &str) -> Error {
        let totals = Totals::sum(&self.meters);
        let published = totals.published.count;
        let confirmed = totals.confirmed.count;
        let consumed = totals.consumed.count;
        let waiting =
            format!("{waiting}; {published} published, {confirmed} confirmed, {consumed} consumed");
        Error::Stalled {
            seconds: self.options.stall,
            waiting,
        }
    }

    /// Merges the latency histograms of all connections, and computes their percentiles.
    fn latency_summaries(&self) -> LatencySummaries {
        let mut confirm = LatencyHistogram::default();
        let mut deliver = LatencyHistogram::default();
        for metrics in self.meters.iter().map(Meter::lock) {
            confirm.merge(&metrics.confirm_latencies);
            deliver.merge(&metrics.deliver_latencies);
        }
        LatencySummaries {
            confirm: confirm.summary(),
            deliver: deliver.summary(),
        }
    }

    /// Builds the report for the measurement between the snapshots `from` and `to`. If `to` is
    /// `None`, the run had no fixed duration: it ends now, and each rate is computed up to its last
    /// message.
    fn build_report(
        &self,
        from: &CounterSnapshot,
        to: Option<CounterSnapshot>,
        server: String,
    ) -> Report {
        let ends_at_last_message = to.is_none();
        let to = to.unwrap_or_else(|| self.snapshot_counters());
        let span = MeasuredInterval {
            start_ns: from.taken_at_ns,
            end_ns: to.taken_at_ns,
            start_totals: from.totals,
            end_totals: to.totals,
            ends_at_last_message,
        };
        let latencies = self.latency_summaries();
        let published = span.rate(|totals| totals.published);
        let consumed = span.rate(|totals| totals.consumed);
        let per_message = |cpu_s: Option<f64>, messages: u64| {
            let us = cpu_s? * 1e6 / messages as f64;
            us.is_finite().then_some(us)
        };
        let CpuTimes { own_s, watched_s } = to.cpu.since(from.cpu);
        let message_count = if published.count > 0 {
            published.count
        } else {
            consumed.count
        };
        Report {
            server,
            setup: Setup::from_options(self.options),
            seconds: (span.end_ns - span.start_ns) as f64 / 1e9,
            published,
            confirmed: span.rate(|totals| totals.confirmed),
            consumed,
            nacked: span.rate(|totals| totals.nacked).count,
            unconfirmed: Totals::sum(&self.meters).unconfirmed as u64,
            redelivered: span.rate(|totals| totals.redelivered).count,
            lost: self.missing_delivery_count(),
            disconnects: Totals::sum(&self.meters).disconnects,
            confirm_latency: latencies.confirm,
            deliver_latency: latencies.deliver,
            cpu_s: own_s,
            cpu_us_per_message: per_message(own_s, published.count + consumed.count),
            watched_cpu_s: watched_s,
            watched_cpu_us_per_message: per_message(watched_s, message_count),
        }
    }
}

/// Awaits `work`, unless Ctrl-C is pressed first.
async fn until_interrupted(
    work: impl Future<Output = Result<(), Error>>,
) -> Result<WaitEnd, Error> {
    tokio::select! {
        result = work => result.map(|()| WaitEnd::Finished),
        _ = ctrl_c() => Ok(WaitEnd::Interrupted),
    }
}

/// The state behind the progress line that is printed each second.
struct ProgressPrinter {
    ticks: Interval,
    started_at: Instant,
    last_line_at: Instant,
    last_totals: Totals,
    /// When the totals last changed.
    last_change_at_ns: u64,
}

impl ProgressPrinter {
    fn new() -> Self {
        let mut ticks = interval(Duration::from_secs(1));
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        ticks.reset();
        let now = Instant::now();
        Self {
            ticks,
            started_at: now,
            last_line_at: now,
            last_totals: Totals::default(),
            last_change_at_ns: now_ns(),
        }
    }

    /// Prints the progress line, unless `--quiet` is set: the rates since the last line, and the
    /// median latencies.
    fn print_line(&mut self, totals: &Totals, options: &Options, latencies: LatencySummaries) {
        let now = Instant::now();
        let seconds = (now - self.last_line_at).as_secs_f64();
        let previous = self.last_totals;
        self.last_line_at = now;
        self.last_totals = *totals;
        if options.quiet || seconds <= 0.0 {
            return;
        }

        let mut line = format!("{:>4.0} s", (now - self.started_at).as_secs_f64());
        let mut add_rate = |name: &str, count: u64| {
            let per_s = format_thousands((count as f64 / seconds).round() as u64);
            line.push_str(&format!("  {name} {per_s}/s"));
        };
        if options.publishers > 0 {
            add_rate(
                "published",
                totals.published.count - previous.published.count,
            );
        }
        if options.publishers > 0 && options.confirm > 0 {
            add_rate(
                "confirmed",
                totals.confirmed.count - previous.confirmed.count,
            );
        }
        if options.consumers > 0 {
            add_rate("consumed", totals.consumed.count - previous.consumed.count);
        }

        for (name, summary) in [
            ("confirm", latencies.confirm),
            ("deliver", latencies.deliver),
        ] {
            if let Some(summary) = summary {
                let median = format_us_as_ms(summary.p50);
                line.push_str(&format!("  {name} p50 {median} ms"));
            }
        }
        eprintln!("{line}");
    }
}

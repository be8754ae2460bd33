//! Drives one load test: connects, declares the queues, runs publishers and consumers, and builds
//! the report.
//!
//! The *control* connection is the AMQP 0-9-1 connection that declares and deletes the queues. A
//! run has *stalled* if no counter has changed for `--stall` seconds while it waits for something.

use std::time::Duration;

use tokio::time::{Instant, Interval, MissedTickBehavior, interval, sleep, timeout};
use tokio::{signal::ctrl_c, sync::oneshot, task::JoinSet};
use warren_client::Connection;

use crate::connection::{self, GOODBYE};
use crate::latency::{Latencies, Summary};
use crate::meter::{Meter, Totals, now_ns};
use crate::mqtt::{self, sender::Arrivals};
use crate::report::{Report, Setup, Span, grouped, ms};
use crate::{Error, Options, consumer::Consumer, process::Cpu, publisher::Publisher, topology};

/// How often a run checks whether it is finished.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A run with `--drain` ends when nothing has been delivered for this long and the queues report no
/// ready messages.
const DRAINED_AFTER_NS: u64 = 1_000_000_000;

/// When nothing has been delivered for this long, the messages that MQTT subscribers have not
/// received yet count as lost.
const LOST_AFTER_NS: u64 = 3_000_000_000;

/// Runs one load test: prepares the queues, or with MQTT the sessions, measures, and cleans up if
/// `--delete` is set.
pub(crate) async fn run(options: &Options) -> Result<Report, Error> {
    if options.is_mqtt() {
        mqtt::delete_sessions(options, &options.uri[0]).await?;
        let report = Benchmark::new(options, 0).perform(None).await?;
        if options.delete {
            mqtt::delete_sessions(options, &options.uri[0]).await?;
        }
        return Ok(report);
    }
    let mut control = connection::open(&options.control_uri[0], options.stall(), 0).await?;
    let waiting = topology::declare(&mut control, options).await?;
    if options.calls && waiting > 0 {
        return Err(Error::QueueInUse(format!(
            "{} or {}",
            options.queue_name(0),
            options.queue_name(1)
        )));
    }
    let report = Benchmark::new(options, waiting)
        .perform(Some(&mut control))
        .await?;
    if options.delete {
        topology::delete(&mut control, options).await?;
    }
    control.close(GOODBYE).await?;
    Ok(report)
}

/// One running load test, with the tasks of its publishers and consumers and their counters.
struct Benchmark<'a> {
    options: &'a Options,
    /// The number of messages in the queues before the run.
    waiting: u64,
    meters: Vec<Meter>,
    arrivals: Arrivals,
    tasks: JoinSet<Result<(), Error>>,
    progress: Progress,
}

/// A snapshot of the time, the message counters and the CPU time, taken at the start or the end of
/// the measurement.
struct Reading {
    ns: u64,
    totals: Totals,
    cpu: Cpu,
}

impl<'a> Benchmark<'a> {
    fn new(options: &'a Options, waiting: u64) -> Self {
        let arrivals = (0..options.publishers)
            .map(|_| Default::default())
            .collect();
        Self {
            options,
            waiting,
            meters: Vec::new(),
            arrivals,
            tasks: JoinSet::new(),
            progress: Progress::new(),
        }
    }

    /// Starts the publishers and consumers, measures, stops them, and returns the report. `control`
    /// is the connection that has declared the queues; it is `None` with MQTT, which needs no
    /// queues.
    async fn perform(&mut self, mut control: Option<&mut Connection>) -> Result<Report, Error> {
        let options = self.options;
        let mut from = self.begin();
        let mut to = None;
        let mut publishers = Vec::new();
        let mut stop_publishers = Vec::new();
        for index in 0..options.publishers {
            publishers.push(Publisher::open(options, index, self.meter(), &self.arrivals).await?);
        }
        let stop_consumers = self.start_consumers().await?;
        if !options.drain {
            from = self.begin();
        }
        for publisher in publishers {
            let (stop_tx, stop) = oneshot::channel();
            stop_publishers.push(stop_tx);
            self.tasks.spawn(publisher.run(stop));
        }

        self.progress = Progress::new();
        if options.drain || options.messages.is_some() {
            self.until_done(control.as_deref_mut()).await?;
        } else {
            if options.warmup > 0.0 {
                until_interrupted(self.watch(Duration::from_secs_f64(options.warmup), None, None))
                    .await?;
                from = self.begin();
            }
            until_interrupted(self.watch(Duration::from_secs_f64(options.seconds), None, None))
                .await?;
            to = Some(self.reading());
        }
        // Dropping the senders of the stop signals stops the publisher and consumer tasks.
        drop(stop_publishers);
        self.watch(
            Duration::MAX,
            Some(stop_consumers.len()),
            Some("the last confirms"),
        )
        .await?;
        // Give MQTT subscribers time to receive the messages that are still missing.
        let stopped_ns = now_ns();
        while self.missing() > 0
            && now_ns() < Totals::sum(&self.meters).consumed.last_ns.max(stopped_ns) + LOST_AFTER_NS
        {
            self.watch(POLL_INTERVAL, None, None).await?;
        }
        drop(stop_consumers);
        self.watch(Duration::MAX, Some(0), Some("the closing of connections"))
            .await?;
        let server = control.map_or_else(
            || options.uri[0].shown.clone(),
            |control| connection::product(control),
        );
        Ok(self.report(&from, to, server))
    }

    /// The number of deliveries that MQTT subscribers should get but have not received yet. Always
    /// 0 with other protocols, where unconsumed messages stay in the queues.
    fn missing(&self) -> u64 {
        let Totals {
            published,
            nacked,
            consumed,
            redelivered,
            ..
        } = Totals::sum(&self.meters);
        let due = if self.options.is_mqtt() {
            (published.count - nacked.count) * self.options.copies()
        } else {
            0
        };
        due.saturating_sub(consumed.count - redelivered.count)
    }

    /// Starts the measurement, or restarts it after the warm-up: from now on, the latencies of new
    /// messages are recorded. Returns the counters at this moment.
    fn begin(&self) -> Reading {
        let from = self.reading();
        for mut metrics in self.meters.iter().map(Meter::lock) {
            metrics.confirm_latencies.from_ns = from.ns;
            metrics.deliver_latencies.from_ns = if self.options.is_stamped() {
                from.ns
            } else {
                u64::MAX
            };
        }
        from
    }

    fn reading(&self) -> Reading {
        Reading {
            ns: now_ns(),
            totals: Totals::sum(&self.meters),
            cpu: Cpu::now(&self.options.watch),
        }
    }

    /// Creates the counters for one more connection, and includes them in the run's totals.
    fn meter(&mut self) -> Meter {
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
                self.meter()
            };
            if options.is_mqtt() {
                self.tasks.spawn(mqtt::subscriber::run(
                    options.clone(),
                    index,
                    meter,
                    self.arrivals.clone(),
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
            if timeout(options.stall(), ready).await.is_err() {
                return Err(self.stalled("the server has not accepted a consumer"));
            }
            // A failed consumer task drops the sender of its ready signal, which also ends the wait
            // above. Return that task's error.
            while let Some(ended) = self.tasks.try_join_next() {
                ended??;
            }
        }
        Ok(stops)
    }

    /// Lets the publisher and consumer tasks run for `time`, or until at most `left` tasks are
    /// still running. Prints the progress each second, and fails if a task fails. `waiting` enables
    /// stall detection: see [`Benchmark::tick`].
    async fn watch(
        &mut self,
        time: Duration,
        left: Option<usize>,
        waiting: Option<&str>,
    ) -> Result<(), Error> {
        let mut end = std::pin::pin!(sleep(time));
        while left.is_none_or(|left| self.tasks.len() > left) {
            tokio::select! {
                () = &mut end => break,
                _ = self.progress.ticks.tick() => self.tick(waiting)?,
                Some(ended) = self.tasks.join_next() => ended??,
            }
        }
        Ok(())
    }

    /// Lets the tasks run until all requested messages are published and consumed, or the queues
    /// are empty.
    async fn until_done(&mut self, mut control: Option<&mut Connection>) -> Result<(), Error> {
        let options = self.options;
        let consumers = self.options.consumers as usize;
        let began = Instant::now();
        let due = options.messages.unwrap_or(0) * options.copies() + self.waiting;
        loop {
            let totals = Totals::sum(&self.meters);
            let is_consumed = consumers == 0 || options.is_mqtt() || totals.consumed.count >= due;
            let is_over = |seconds| began.elapsed().as_secs() >= u64::from(seconds);
            if (is_consumed && self.tasks.len() <= consumers)
                || options.stop_after.is_some_and(is_over)
            {
                return Ok(());
            }
            if options.drain
                && self.progress.moved_ns.max(totals.consumed.last_ns) + DRAINED_AFTER_NS < now_ns()
                && let Some(control) = &mut control
                && topology::declare_queues(control, options, true).await? == 0
            {
                // The queues are empty, so another client has consumed the remaining messages.
                return Ok(());
            }
            let one_fewer = self.tasks.len().checked_sub(1);
            let waiting = Some("messages to be consumed or confirmed");
            if until_interrupted(self.watch(POLL_INTERVAL, one_fewer, waiting))
                .await?
                .is_none()
            {
                return Ok(());
            }
        }
    }

    /// Called once a second: prints a progress line and fails if the run has stalled. `waiting`
    /// describes what the run is waiting for; `None` disables stall detection.
    fn tick(&mut self, waiting: Option<&str>) -> Result<(), Error> {
        let totals = Totals::sum(&self.meters);
        if totals != self.progress.totals || waiting.is_none() {
            self.progress.moved_ns = now_ns();
        }
        if let Some(waiting) = waiting
            && now_ns().saturating_sub(self.progress.moved_ns)
                > self.options.stall().as_nanos() as u64
        {
            return Err(self.stalled(waiting));
        }
        self.progress.line(&totals, self.options, self.latencies());
        Ok(())
    }

    /// Builds the error for a stalled run, from what it is `waiting` for and the message counts so
    /// far.
    fn stalled(&self, waiting: &str) -> Error {
        let Totals {
            published,
            confirmed,
            consumed,
            ..
        } = Totals::sum(&self.meters);
        let [published, confirmed, consumed] =
            [published, confirmed, consumed].map(|total| total.count);
        let waiting =
            format!("{waiting}; {published} published, {confirmed} confirmed, {consumed} consumed");
        Error::Stalled {
            seconds: self.options.stall,
            waiting,
        }
    }

    /// Merges the latencies of all connections. Returns the summary for confirms, and then that for
    /// deliveries.
    fn latencies(&self) -> [Option<Summary>; 2] {
        let mut confirm = Latencies::default();
        let mut deliver = Latencies::default();
        for metrics in self.meters.iter().map(Meter::lock) {
            confirm.add(&metrics.confirm_latencies);
            deliver.add(&metrics.deliver_latencies);
        }
        [confirm.summary(), deliver.summary()]
    }

    /// Builds the report for the measurement between the readings `from` and `to`. If `to` is
    /// `None`, the run had no fixed duration: it ends now, and each rate is computed up to its last
    /// message.
    fn report(&self, from: &Reading, to: Option<Reading>, server: String) -> Report {
        let is_open_ended = to.is_none();
        let to = to.unwrap_or_else(|| self.reading());
        let span = Span {
            from_ns: from.ns,
            to_ns: to.ns,
            from: from.totals,
            to: to.totals,
            is_open_ended,
        };
        let [confirm_latency, deliver_latency] = self.latencies();
        let published = span.rate(|totals| totals.published);
        let consumed = span.rate(|totals| totals.consumed);
        let per_message = |cpu_s: Option<f64>, messages: u64| {
            let us = cpu_s? * 1e6 / messages as f64;
            us.is_finite().then_some(us)
        };
        let Cpu { own, watched } = to.cpu.since(from.cpu);
        let passed = if published.count > 0 {
            published.count
        } else {
            consumed.count
        };
        Report {
            server,
            setup: Setup::of(self.options),
            seconds: (span.to_ns - span.from_ns) as f64 / 1e9,
            published,
            confirmed: span.rate(|totals| totals.confirmed),
            consumed,
            nacked: span.rate(|totals| totals.nacked).count,
            unconfirmed: Totals::sum(&self.meters).unconfirmed as u64,
            redelivered: span.rate(|totals| totals.redelivered).count,
            lost: self.missing(),
            disconnects: Totals::sum(&self.meters).disconnects,
            confirm_latency,
            deliver_latency,
            cpu_s: own,
            cpu_us_per_message: per_message(own, published.count + consumed.count),
            watched_cpu_s: watched,
            watched_cpu_us_per_message: per_message(watched, passed),
        }
    }
}

/// Awaits `work`, unless Ctrl-C is pressed first. Returns `None` in that case.
async fn until_interrupted(
    work: impl Future<Output = Result<(), Error>>,
) -> Result<Option<()>, Error> {
    tokio::select! {
        result = work => result.map(Some),
        _ = ctrl_c() => Ok(None),
    }
}

/// The state behind the progress line that is printed each second.
struct Progress {
    ticks: Interval,
    begin: Instant,
    at: Instant,
    totals: Totals,
    /// When the totals last changed.
    moved_ns: u64,
}

impl Progress {
    fn new() -> Self {
        let mut ticks = interval(Duration::from_secs(1));
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        ticks.reset();
        let now = Instant::now();
        Self {
            ticks,
            begin: now,
            at: now,
            totals: Totals::default(),
            moved_ns: now_ns(),
        }
    }

    /// Prints the progress line, unless `--quiet` is set: the rates since the last line, and the
    /// median latencies.
    fn line(&mut self, totals: &Totals, options: &Options, latencies: [Option<Summary>; 2]) {
        let now = Instant::now();
        let seconds = (now - self.at).as_secs_f64();
        let per_s = |to: u64, from: u64| grouped(((to - from) as f64 / seconds).round() as u64);
        if !options.quiet && seconds > 0.0 {
            let mut line = format!("{:>4.0} s", (now - self.begin).as_secs_f64());
            for (name, is_shown, to, from) in [
                (
                    "published",
                    options.publishers > 0,
                    totals.published,
                    self.totals.published,
                ),
                (
                    "confirmed",
                    options.publishers > 0 && options.confirm > 0,
                    totals.confirmed,
                    self.totals.confirmed,
                ),
                (
                    "consumed",
                    options.consumers > 0,
                    totals.consumed,
                    self.totals.consumed,
                ),
            ] {
                if is_shown {
                    line.push_str(&format!("  {name} {}/s", per_s(to.count, from.count)));
                }
            }
            for (name, summary) in ["confirm", "deliver"].into_iter().zip(latencies) {
                line.extend(summary.map(|summary| format!("  {name} p50 {} ms", ms(summary.p50))));
            }
            eprintln!("{line}");
        }
        self.at = now;
        self.totals = *totals;
    }
}

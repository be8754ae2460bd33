//! `--fleet`: simulates many idle MQTT devices with clean sessions. When a node dies, its devices
//! reconnect to the other nodes.
//!
//! A *wave* is one burst of connecting: at the start, or after devices have lost their connections.
//! It is complete when all devices are subscribed. A *broadcast* is then published to a topic to
//! which all devices subscribe, to verify that each one gets messages.
//!
//! ```text
//! all devices connect and subscribe at once -> a broadcast must reach each -> idle until one loses its connection -> again
//! ```
//!
//! Several processes can share a fleet: client ids contain the process id, and each process awaits
//! only its own broadcasts.

use std::io::{self, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::net::{TcpSocket, lookup_host};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{Instant, sleep, timeout};
use warren_client::Socket;
use warren_mqtt::codec::{Packet, Publish, Qos};

use crate::mqtt::Client;
use crate::{Error, Options, connection::at_any_node, report::grouped};

/// The keep alive that most client libraries have by default.
const KEEP_ALIVE_S: u16 = 60;

/// The bounds of a device's back-off after a failed attempt to connect. The longest wait starts at
/// `RETRY_MIN`, and doubles with each failure up to `RETRY_MAX`.
const RETRY_MIN: Duration = Duration::from_millis(250);
const RETRY_MAX: Duration = Duration::from_secs(4);

/// How many devices share one local source address when they connect to a loopback address. An
/// address has fewer than 30,000 ephemeral ports, and Linux is slow to find a free one when most
/// are taken.
const DEVICES_PER_ADDRESS: u32 = 1000;

const POLL_INTERVAL: Duration = Duration::from_millis(10);

struct Fleet {
    options: Options,
    size: u32,
    /// The address of each `--uri`.
    addresses: Vec<SocketAddr>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    subscribed: u32,
    /// When the current wave of connecting began: at the start of the run, or when a device lost
    /// its connection. `None` between waves.
    began: Option<Instant>,
    /// How many devices have subscribed during the current wave of connecting.
    arrivals: u64,
    /// How many attempts to connect and subscribe have failed during the current wave.
    failures: u64,
    error: Option<String>,
    /// The payload of the latest broadcast, and how many devices it has reached.
    broadcast: String,
    reached: u32,
}

/// Runs a fleet of `size` devices. It ends `--seconds` after all have first connected, or at SIGINT
/// or SIGTERM. Writes to `out` how long each wave of connecting took, and how long a broadcast then
/// took to reach all devices. Fails if a wave or its broadcast stalls, or is not complete at the
/// end.
pub fn run(options: Options, size: u32, out: &mut impl Write) -> Result<(), Error> {
    super::runtime(options.threads)?.block_on(async {
        let mut addresses = Vec::new();
        for uri in &options.uri {
            let found = lookup_host(uri.address())
                .await?
                .min_by_key(SocketAddr::is_ipv6);
            addresses.push(found.ok_or_else(|| io::Error::from(io::ErrorKind::NotFound))?);
        }
        let state = Mutex::new(State {
            began: Some(Instant::now()),
            ..State::default()
        });
        let fleet = Arc::new(Fleet {
            options,
            size,
            addresses,
            state,
        });
        let mut interrupt = signal(SignalKind::interrupt())?;
        let mut terminate = signal(SignalKind::terminate())?;
        (0..size).for_each(|number| drop(tokio::spawn(fleet.clone().device(number))));
        tokio::select! {
            watched = fleet.watch(out) => return watched,
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
        }
        let state = fleet.state();
        if state.subscribed.min(state.reached) < size {
            Err(Error::Incomplete(fleet.describe(&state)))
        } else {
            Ok(())
        }
    })
}

impl Fleet {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Supervises the devices until `--seconds` are over. For each wave, waits until all devices
    /// are subscribed, sends a broadcast, waits until it has reached them all, and prints both
    /// durations.
    async fn watch(&self, out: &mut impl Write) -> Result<(), Error> {
        let mut end = None;
        for wave in 1.. {
            self.until_all(|state| state.subscribed).await?;
            let (began, arrivals, failures, error) = {
                let State {
                    began,
                    arrivals,
                    failures,
                    error,
                    broadcast,
                    reached,
                    ..
                } = &mut *self.state();
                *broadcast = format!("{} {wave}", std::process::id());
                *reached = 0;
                (
                    began.take(),
                    std::mem::take(arrivals),
                    std::mem::take(failures),
                    error.take(),
                )
            };
            let seconds = began.map_or(0.0, |began| began.elapsed().as_secs_f64());
            write!(
                out,
                "wave {wave}: {} devices subscribed in {seconds:.2} s",
                grouped(arrivals)
            )?;
            let error = error
                .map(|error| format!(" (the last error: {error})"))
                .unwrap_or_default();
            writeln!(out, ", after {} failed attempts{error}", grouped(failures))?;

            let _publisher = self.broadcast().await?;
            let sent = Instant::now();
            // A device that loses its connection may miss the broadcast. So stop waiting if a new
            // wave begins, which will have its own broadcast.
            self.until_all(|state| {
                if state.began.is_some() {
                    self.size
                } else {
                    state.reached
                }
            })
            .await?;
            if self.state().reached >= self.size {
                let all = grouped(self.size.into());
                let seconds = sent.elapsed().as_secs_f64();
                writeln!(
                    out,
                    "wave {wave}: a broadcast reached all {all} devices in {seconds:.2} s"
                )?;
            }
            let end = *end.get_or_insert_with(|| {
                Instant::now() + Duration::from_secs_f64(self.options.seconds)
            });
            while self.state().began.is_none() {
                if Instant::now() >= end {
                    return Ok(());
                }
                sleep(POLL_INTERVAL).await;
            }
        }
        Ok(())
    }

    /// Waits until `count` equals the number of devices. Fails if the count makes no progress for
    /// `--stall` seconds.
    async fn until_all(&self, count: impl Fn(&State) -> u32) -> Result<(), Error> {
        let mut lowest = u32::MAX;
        let mut highest = 0;
        let mut moved = Instant::now();
        loop {
            let count = count(&self.state());
            if count >= self.size {
                return Ok(());
            } else if count < lowest || count > highest {
                lowest = lowest.min(count);
                highest = count;
                moved = Instant::now();
            } else if moved.elapsed() > self.options.stall() {
                return Err(Error::Stalled {
                    seconds: self.options.stall,
                    waiting: self.describe(&self.state()),
                });
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    fn describe(
        &self,
        State {
            subscribed,
            reached,
            error,
            ..
        }: &State,
    ) -> String {
        let error = error
            .as_ref()
            .map(|error| format!("; the last error of one: {error}"))
            .unwrap_or_default();
        format!(
            "of {} devices, {subscribed} are subscribed and {reached} have the last \
             broadcast{error}",
            self.size
        )
    }

    fn common_topic(&self) -> String {
        format!("{}/all", self.options.queue_prefix)
    }

    /// Publishes the current broadcast to the topic that all devices subscribe to, through the
    /// first node that accepts a connection. Returns that connection's socket, so that the caller
    /// can keep it open.
    async fn broadcast(&self) -> Result<Socket, Error> {
        let mut client = self.client(self.size);
        let connection = at_any_node(&self.options, async |uri| client.open(uri).await).await?;
        let mut socket = connection.socket;
        let payload = self.state().broadcast.clone().into();
        let publish = Publish {
            topic: self.common_topic(),
            qos: Qos::AtLeastOnce,
            id: 1,
            payload,
            ..Publish::default()
        };
        Packet::Publish(publish).encode(client.connect.version, &mut socket.output);
        while !socket.is_flushed() {
            socket.turn().await?;
        }
        Ok(socket)
    }

    fn client(&self, number: u32) -> Client {
        let mut client = Client::new(&self.options, number);
        client.connect.client_id += &format!("-{}", std::process::id());
        client.connect.keep_alive_s = KEEP_ALIVE_S;
        client
    }

    async fn open(&self, client: &mut Client, number: u32, node: usize) -> Result<Socket, Error> {
        let address = self.addresses[node];
        let uri = &self.options.uri[node];
        let socket = if address.is_ipv4() {
            TcpSocket::new_v4()
        } else {
            TcpSocket::new_v6()
        }?;
        if matches!(address.ip(), IpAddr::V4(ip) if ip.is_loopback()) {
            let source = Ipv4Addr::from_bits(
                Ipv4Addr::new(127, 1, 0, 1).to_bits() + number / DEVICES_PER_ADDRESS,
            );
            socket.bind((source, 0).into())?;
        }
        let stream = timeout(client.call_timeout, socket.connect(address))
            .await
            .map_err(io::Error::from)
            .flatten();
        let stream = stream.map_err(|source| Error::Connect {
            address: uri.address(),
            source,
        })?;
        stream.set_nodelay(true)?;
        let mut socket = Socket::new(Box::new(stream), uri.address());
        client.log_in(&mut socket, uri).await?;
        Ok(socket)
    }

    /// Runs the device with this number forever. Whenever its connection fails, it records that and
    /// connects again, to another node if there is one.
    async fn device(self: Arc<Self>, number: u32) {
        let mut client = self.client(number);
        let nodes = self.addresses.len();
        let mut node = number as usize % nodes;
        let mut retry = RETRY_MIN;
        // Devices that fail together try again at different times, and at different nodes.
        let jitter = (f64::from(number) * std::f64::consts::LN_2).fract();
        for step in number as usize / nodes.. {
            let mut has_subscribed = false;
            let Err(error) = self
                .serve(&mut client, number, node, &mut has_subscribed)
                .await;
            {
                let mut state = self.state();
                state.began.get_or_insert_with(Instant::now);
                state.subscribed -= u32::from(has_subscribed);
                state.failures += u64::from(!has_subscribed);
                state.error = Some(error.to_string());
            }
            if has_subscribed {
                retry = RETRY_MIN;
            } else {
                sleep(retry.mul_f64(jitter.max(0.1))).await;
                retry = RETRY_MAX.min(2 * retry);
            }
            node = (node + 1 + step % (nodes - 1).max(1)) % nodes;
        }
    }

    /// Connects a device to `node`, subscribes, and counts the broadcasts that it receives, until
    /// the connection fails. Sets `has_subscribed` once the subscription is in place.
    async fn serve(
        &self,
        client: &mut Client,
        number: u32,
        node: usize,
        has_subscribed: &mut bool,
    ) -> Result<std::convert::Infallible, Error> {
        let mut socket = self.open(client, number, node).await?;
        let own = format!(
            "{}/device/{}",
            self.options.queue_prefix, client.connect.client_id
        );
        client
            .subscribe(
                &mut socket,
                [own, self.common_topic()],
                self.options.qos(),
                |_, _| {},
            )
            .await?;
        {
            let state = &mut *self.state();
            (state.subscribed, state.arrivals, *has_subscribed) =
                (state.subscribed + 1, state.arrivals + 1, true);
        }
        let mut last = Vec::new();
        loop {
            client.receive(&mut socket, |payload, _| {
                let state = &mut *self.state();
                // Count each broadcast only once for this device, so that a duplicate cannot hide
                // that another device has missed it.
                if payload == state.broadcast.as_bytes() && payload != last {
                    state.reached += 1;
                    last = payload.to_vec();
                }
            })?;
            socket.turn().await?;
        }
    }
}

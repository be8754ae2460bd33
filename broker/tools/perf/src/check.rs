//! `--check`: clients work through all nodes of a broker while faults come and go, and every
//! message is accounted for.
//!
//! ```text
//! declare -> for each fault: cause it, wait for the clients, repair it, wait again, print their pause
//!         -> stop the publishers, let the consumers catch up -> print the account
//! ```
//!
//! It knows nothing of the broker but its addresses and the commands of `--fault`. A fault that was
//! caused is always repaired, also after an error or a signal.

use std::{
    io::Write,
    os::unix::process::CommandExt as _,
    process::{Command, Stdio},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use tokio::{
    signal::unix::{SignalKind, signal},
    task::{JoinSet, spawn_blocking},
    time::{Instant, sleep},
};
use warren_client::Connection;

use self::{
    client::Watch,
    history::{History, check},
};
use crate::connection::{GOODBYE, at_any_node, open};
use crate::{Error, Options, topology};

mod client;
pub mod history;
mod mqtt;

/// A client gives its node up after this time of silence, or if a call takes this long.
pub(crate) const SILENCE_MAX: Duration = Duration::from_secs(2);
pub(crate) const CALL_TIMEOUT: Duration = Duration::from_secs(4);

/// How often the run looks at its clients.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// By this time after a change, the confirms and deliveries that were on their way before it have
/// arrived.
const IN_FLIGHT: Duration = Duration::from_secs(1);

/// A fault is repaired after this long even if clients still wait, as they do when no majority is
/// left.
const FAULT_MAX: Duration = Duration::from_secs(15);

/// What the run and its clients share.
struct Shared {
    options: Options,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    history: History,
    /// The publishers, then the consumers.
    watches: Vec<Watch>,
    /// The number of faults that have been repaired. When it rises, clients that failed over return
    /// to their own node.
    repaired: u32,
    /// Publishers send no new messages, because the time is over or a signal has arrived.
    is_ending: bool,
    /// The number of signals so far.
    signals: u32,
    /// How often an MQTT client was told that its session is not present.
    lost_sessions: u32,
}

impl Shared {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits until `is_done` holds. Returns false if `limit` passes first.
    async fn until(&self, limit: Duration, is_done: impl Fn(&State) -> bool) -> bool {
        let began = Instant::now();
        while !is_done(&self.state()) {
            if began.elapsed() > limit {
                return false;
            }
            sleep(POLL_INTERVAL).await;
        }
        true
    }

    /// Waits until every client has made progress that was not under way at the call, or a signal
    /// ends the run.
    async fn clients_go_on(&self, limit: Duration) -> Result<(), Error> {
        let from = Instant::now() + IN_FLIGHT;
        let is_done = |state: &State| {
            state.is_ending || state.watches.iter().all(|watch| watch.progressed > from)
        };
        if self.until(IN_FLIGHT + limit, is_done).await {
            return Ok(());
        }
        Err(self.stalled(limit, |watch| watch.progressed <= from))
    }

    fn stalled(&self, limit: Duration, is_stalled: impl Fn(&Watch) -> bool) -> Error {
        let state = self.state();
        let stalled: Vec<&Watch> = state
            .watches
            .iter()
            .filter(|watch| is_stalled(watch))
            .collect();
        let error = stalled.iter().find_map(|watch| watch.error.as_ref());
        let cause = error.map_or_else(String::new, |error| {
            format!("; the last error of one: {error}")
        });
        Error::Stalled {
            seconds: limit.as_secs(),
            waiting: format!(
                "{} of {} clients wait{cause}",
                stalled.len(),
                state.watches.len()
            ),
        }
    }
}

/// Runs the check, and writes a line for each fault and then the account to `out`. `options` must
/// have passed [`Options::checked`]. SIGINT, SIGTERM and SIGHUP end the run early and in good
/// order; a second signal also ends the wait for missing messages.
///
/// Fails with [`Error::Violations`] if the broker broke a guarantee, and with [`Error::Stalled`] if
/// clients do not go on within `--stall` seconds after a fault was repaired.
pub fn run(options: Options, out: &mut impl Write) -> Result<(), Error> {
    let runtime = super::runtime(options.threads)?;
    let message_groups = options
        .keys
        .filter(|_| options.message_groups)
        .map_or(0, u64::from);
    let state = Mutex::new(State {
        history: History {
            message_groups,
            ..History::default()
        },
        ..State::default()
    });
    runtime.block_on(perform(&Arc::new(Shared { options, state }), out))
}

async fn perform(shared: &Arc<Shared>, out: &mut impl Write) -> Result<(), Error> {
    let options = &shared.options;
    for kind in [
        SignalKind::interrupt(),
        SignalKind::terminate(),
        SignalKind::hangup(),
    ] {
        let mut signal = signal(kind)?;
        let shared = shared.clone();
        tokio::spawn(async move {
            while signal.recv().await.is_some() {
                let mut state = shared.state();
                (state.is_ending, state.signals) = (true, state.signals + 1);
            }
        });
    }
    if options.is_mqtt() {
        mqtt::declare(options).await
    } else {
        declare(options).await
    }?;
    let mut clients = JoinSet::new();
    for index in 0..options.publishers + options.consumers {
        shared.state().watches.push(Watch::new());
        clients.spawn(client::run(shared.clone(), index));
    }
    let worked = work(shared, out).await;
    let accounted = tokio::select! {
        accounted = finish(shared, out) => accounted,
        _ = shared.until(Duration::MAX, |state| state.signals > 1) => Err(Error::Interrupted),
    };
    clients.shutdown().await;
    let deleted = if options.delete {
        clean_up(options).await
    } else {
        Ok(())
    };
    worked.and(accounted).and(deleted)
}

/// Declares each queue through another node, because brokers place a queue's leader where it is
/// declared. A node may have yet to join.
async fn declare(options: &Options) -> Result<(), Error> {
    for (queue, uri) in (0..options.queues).zip(options.uri.iter().cycle()) {
        let mut control = match open(uri, options.stall(), 0).await {
            Ok(control) => control,
            Err(_) => connect(options).await?,
        };
        control.send(&topology::declaration(options, queue, false));
        if control.queue_counts().await? != (0, 0) {
            return Err(Error::QueueInUse(options.queue_name(queue).into()));
        }
        control.close(GOODBYE).await?;
    }
    Ok(())
}

/// Lets the clients work for `--seconds`, with one fault after the other. The first fault is never
/// left out.
async fn work(shared: &Shared, out: &mut impl Write) -> Result<(), Error> {
    let options = &shared.options;
    let began = Instant::now();
    let length = Duration::from_secs_f64(options.seconds);
    let (faults, _) = options.fault.as_chunks::<3>();
    let width = faults
        .iter()
        .map(|[name, ..]| name.chars().count())
        .max()
        .unwrap_or(0);
    for (count, [name, cause, repair]) in (1..).zip(faults.iter().cycle()) {
        shared.clients_go_on(options.stall()).await?;
        if shared.state().is_ending {
            break;
        }
        let at_s = began.elapsed().as_secs();
        shared.state().watches.iter_mut().for_each(Watch::reset);
        let caused = shell(cause).await;
        if caused.is_ok() {
            // Clients that still wait show in the pause.
            let _waiting = shared.clients_go_on(FAULT_MAX).await;
        }
        caused.and(shell(repair).await)?;
        let went_on = shared.clients_go_on(options.stall()).await;
        writeln!(
            out,
            "{at_s:>4} s  {name:<width$}  {}",
            pauses(&shared.state().watches)
        )?;
        went_on?;
        if (options.once && count == faults.len()) || (!options.once && began.elapsed() >= length) {
            return Ok(());
        }
        shared.state().repaired += 1;
    }
    let left = length.saturating_sub(began.elapsed());
    shared.until(left, |state| state.is_ending).await;
    shared.clients_go_on(options.stall()).await
}

/// Describes the longest pause of the clients that kept their connection, and of those that lost
/// it.
fn pauses(watches: &[Watch]) -> String {
    let parts = [(false, "stayed connected"), (true, "reconnected")].map(|(has_failed, what)| {
        let group = || {
            watches
                .iter()
                .filter(|watch| watch.error.is_some() == has_failed)
        };
        let longest = group().map(Watch::longest_pause).max()?;
        let seconds = longest.as_secs_f64();
        Some(format!(
            "{seconds:.2} s for {} clients that {what}",
            group().count()
        ))
    });
    format!(
        "pause {}",
        parts.into_iter().flatten().collect::<Vec<_>>().join(", ")
    )
}

/// Stops the publishers, waits for the consumers, and prints the account. A confirmed message
/// counts as lost if it has not arrived when nothing has been delivered for `--stall` seconds.
async fn finish(shared: &Shared, out: &mut impl Write) -> Result<(), Error> {
    let options = &shared.options;
    let stall = shared.options.stall();
    shared.state().is_ending = true;
    let is_confirmed = |state: &State| state.watches.iter().all(|watch| !watch.awaits_confirms);
    let is_confirmed = shared.until(stall, is_confirmed).await;
    let began = Instant::now();
    let account = loop {
        sleep(IN_FLIGHT).await;
        let state = shared.state();
        let progressed = state.watches.iter().map(|watch| watch.progressed);
        let quiet = progressed.fold(began, Instant::max).elapsed();
        if quiet >= IN_FLIGHT {
            let account = check(&state.history);
            if account.lost() == 0 || quiet >= stall {
                break account;
            }
        }
    };
    write!(out, "{account}")?;
    if let sessions @ 1.. = shared.state().lost_sessions {
        return Err(Error::SessionsLost(sessions));
    }
    if account.lost() > 0 && !options.is_mqtt() {
        let ready = async {
            Ok::<_, Error>(
                topology::declare_queues(&mut connect(options).await?, options, true).await?,
            )
        };
        match ready.await {
            Ok(0) => {}
            Ok(ready) => return Err(Error::Undelivered(format!("{ready} wait in the queues"))),
            Err(error) => return Err(Error::Undelivered(error.to_string())),
        }
    }
    match account.violations.len() {
        0 if is_confirmed => Ok(()),
        0 => Err(shared.stalled(stall, |watch| watch.awaits_confirms)),
        violations => Err(Error::Violations(violations)),
    }
}

async fn clean_up(options: &Options) -> Result<(), Error> {
    if options.is_mqtt() {
        return at_any_node(options, async |uri| {
            crate::mqtt::delete_sessions(options, uri).await
        })
        .await;
    }
    let mut control = connect(options).await?;
    topology::delete(&mut control, options).await?;
    Ok(control.close(GOODBYE).await?)
}

async fn connect(options: &Options) -> Result<Connection, Error> {
    at_any_node(options, async |uri| open(uri, options.stall(), 0).await).await
}

/// Runs a shell command in a process group of its own, so that Ctrl-C does not interrupt it
/// half-way.
async fn shell(command: &str) -> Result<(), Error> {
    let mut shell = Command::new("sh");
    shell.args(["-c", command]).process_group(0);
    shell.stdin(Stdio::null()).stdout(Stdio::null());
    let reason = match spawn_blocking(move || shell.status()).await {
        Ok(Ok(status)) if status.success() => return Ok(()),
        Ok(Ok(status)) => status.to_string(),
        Ok(Err(error)) => error.to_string(),
        Err(error) => error.to_string(),
    };
    let command = command.to_owned();
    Err(Error::Command { command, reason })
}

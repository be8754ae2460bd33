//! `--check`: publishers and consumers use all nodes of a cluster while faults are caused and
//! repaired. At the end, it verifies that no message was lost, duplicated or reordered.
//!
//! ```text
//! declare -> for each fault: cause it, wait for the clients, repair it, wait again, print their pause
//!         -> stop the publishers, let the consumers catch up -> print the report
//! ```
//!
//! A *fault* is a pair of shell commands from `--fault`: one causes it, such as by killing a node,
//! and one repairs it. A client's *pause* is the time between two of its confirms or deliveries.
//! The *report* is the final table of confirmed, delivered and lost messages.
//!
//! The check knows nothing of the broker but its addresses and those commands. A fault that was
//! caused is always repaired, also after an error or a signal.

use std::{
    io::Write,
    os::unix::process::CommandExt as _,
    process::{Command, Stdio},
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use tokio::{
    signal::unix::{SignalKind, signal},
    task::{JoinSet, spawn_blocking},
    time::{Instant, sleep},
};
use warren_client::Connection;

use self::{
    client::ClientStatus,
    history::{CheckReport, History, check_history},
};
use crate::connection::{CLOSE_REASON, open_amqp091, try_each_node};
use crate::{Error, Options, topology};

mod client;
pub mod history;
mod mqtt;

/// A client disconnects and tries the next node if its node is silent for this long.
pub(crate) const SILENCE_TIMEOUT: Duration = Duration::from_secs(2);

/// A client disconnects and tries the next node if a request has no reply after this long.
pub(crate) const CALL_TIMEOUT: Duration = Duration::from_secs(4);

/// How often the check polls its clients' state while it waits for a condition.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// How long a confirm or a delivery is assumed to be in flight at most. One that arrives later than
/// this after a fault or a repair proves that the broker works.
const IN_FLIGHT_TIME_MAX: Duration = Duration::from_secs(1);

/// A fault is repaired after this long even if some clients still make no progress, as happens when
/// the cluster has lost its majority.
const FAULT_DURATION_MAX: Duration = Duration::from_secs(15);

/// The options and the state that the check's main task shares with the publishers and consumers.
struct Shared {
    options: Options,
    state: Mutex<State>,
}

/// What the publishers and consumers have observed so far, and the main task's instructions to
/// them.
#[derive(Default)]
struct State {
    history: History,
    /// The status of each client: first the publishers, then the consumers.
    clients: Vec<ClientStatus>,
    /// The number of faults that have been repaired. When it rises, clients that have failed over
    /// return to the node that they started on.
    repaired_fault_count: u32,
    /// Publishers send no new messages, because the time is over or a signal has arrived.
    is_ending: bool,
    /// The number of SIGINT, SIGTERM and SIGHUP signals so far.
    signal_count: u32,
    /// How often an MQTT client has reconnected and found that the broker had lost its persistent
    /// session.
    lost_session_count: u32,
}

/// How a wait for a condition has ended.
#[derive(Clone, Copy, PartialEq, Eq)]
enum WaitOutcome {
    Done,
    TimedOut,
}

impl Shared {
    /// Polls the state until `is_done` holds, or `limit` has passed.
    async fn wait_until(&self, limit: Duration, is_done: impl Fn(&State) -> bool) -> WaitOutcome {
        let began_at = Instant::now();
        while !is_done(&self.state.lock()) {
            if began_at.elapsed() > limit {
                return WaitOutcome::TimedOut;
            }
            sleep(POLL_INTERVAL).await;
        }
        WaitOutcome::Done
    }

    /// Waits until every client has got a new confirm or delivery, or a signal ends the run. Those
    /// that arrive within `IN_FLIGHT_TIME_MAX` do not count, because they may have been sent
    /// earlier. Fails with [`Error::Stalled`] after `limit`.
    async fn wait_for_progress(&self, limit: Duration) -> Result<(), Error> {
        let in_flight_until = Instant::now() + IN_FLIGHT_TIME_MAX;
        let has_progressed = |client: &ClientStatus| client.last_progress_at > in_flight_until;
        let is_done = |state: &State| state.is_ending || state.clients.iter().all(has_progressed);

        match self.wait_until(IN_FLIGHT_TIME_MAX + limit, is_done).await {
            WaitOutcome::Done => Ok(()),
            WaitOutcome::TimedOut => Err(self.stall_error(limit, |client| !has_progressed(client))),
        }
    }

    /// Builds the error for clients that have made no progress within `limit`. It says how many
    /// clients `is_stalled` selects, and quotes the last connection error of one of them.
    fn stall_error(&self, limit: Duration, is_stalled: impl Fn(&ClientStatus) -> bool) -> Error {
        let state = self.state.lock();
        let clients = &state.clients;
        let stalled_clients: Vec<_> = clients.iter().filter(|client| is_stalled(client)).collect();

        let mut waiting = format!(
            "{} of {} clients wait",
            stalled_clients.len(),
            clients.len()
        );
        if let Some(error) = stalled_clients
            .iter()
            .find_map(|client| client.last_error.as_ref())
        {
            waiting.push_str(&format!("; the last error of one: {error}"));
        }
        Error::Stalled {
            seconds: limit.as_secs(),
            waiting,
        }
    }
}

/// Runs the check. Writes a line for each fault to `out`, and then the table of confirmed,
/// delivered and lost messages. `options` must have passed [`Options::validate`]. SIGINT, SIGTERM
/// and SIGHUP end the run early but in an orderly way; a second signal also ends the wait for
/// missing messages.
///
/// # Errors
///
/// Fails with [`Error::Violations`] if the broker broke a guarantee, and with [`Error::Stalled`] if
/// clients do not go on within `--stall` seconds after a fault was repaired.
pub fn run(options: Options, out: &mut impl Write) -> Result<(), Error> {
    let runtime = super::build_runtime(options.threads)?;

    let mut state = State::default();
    if options.message_groups {
        state.history.message_group_count = options.keys.map_or(0, u64::from);
    }
    let shared = Arc::new(Shared {
        options,
        state: Mutex::new(state),
    });
    runtime.block_on(run_phases(&shared, out))
}

/// Declares the queues, runs the clients through the faults, prints what became of the messages,
/// and cleans up. Once the clients have started, an error does not skip the later phases; the first
/// error is returned.
async fn run_phases(shared: &Arc<Shared>, out: &mut impl Write) -> Result<(), Error> {
    let options = &shared.options;
    listen_for_signals(shared)?;
    if options.is_mqtt() {
        mqtt::create_sessions(options).await?;
    } else {
        declare_queues(options).await?;
    }

    let mut client_tasks = JoinSet::new();
    for index in 0..options.publishers + options.consumers {
        shared.state.lock().clients.push(ClientStatus::new());
        client_tasks.spawn(client::run(shared.clone(), index));
    }

    let faults_result = run_faults(shared, out).await;
    let second_signal = shared.wait_until(Duration::MAX, |state| state.signal_count > 1);
    let report_result = tokio::select! {
        result = drain_and_report(shared, out) => result,
        _ = second_signal => Err(Error::Interrupted),
    };
    client_tasks.shutdown().await;

    let clean_up_result = if options.delete {
        clean_up(options).await
    } else {
        Ok(())
    };
    faults_result.and(report_result).and(clean_up_result)
}

/// Starts tasks that count SIGINT, SIGTERM and SIGHUP, and end the run at the first of them.
fn listen_for_signals(shared: &Arc<Shared>) -> Result<(), Error> {
    for kind in [
        SignalKind::interrupt(),
        SignalKind::terminate(),
        SignalKind::hangup(),
    ] {
        let mut signal = signal(kind)?;
        let shared = shared.clone();
        tokio::spawn(async move {
            while signal.recv().await.is_some() {
                let mut state = shared.state.lock();
                state.is_ending = true;
                state.signal_count += 1;
            }
        });
    }
    Ok(())
}

/// Declares the queues, each through a different node as far as possible, because brokers place a
/// queue's leader where it is declared. Fails if a queue has messages or consumers already.
async fn declare_queues(options: &Options) -> Result<(), Error> {
    for (queue, uri) in (0..options.queues).zip(options.uri.iter().cycle()) {
        let mut control = match open_amqp091(uri, options.stall_timeout(), 0).await {
            Ok(control) => control,
            // That node may have yet to join the cluster.
            Err(_) => connect_to_any_node(options).await?,
        };
        control.send(&topology::queue_declare_method(options, queue, false));
        let (messages, consumers) = control.await_queue_counts().await?;
        if messages > 0 || consumers > 0 {
            return Err(Error::QueueInUse(options.queue_name(queue).into()));
        }
        control.close(CLOSE_REASON).await?;
    }
    Ok(())
}

/// Causes and repairs the faults one after the other, and prints for each how long the clients made
/// no progress. It cycles through the faults for `--seconds`, or with `--once` runs each fault
/// once. The first fault is always caused, however short `--seconds` is.
async fn run_faults(shared: &Shared, out: &mut impl Write) -> Result<(), Error> {
    let options = &shared.options;
    let began_at = Instant::now();
    let duration = Duration::from_secs_f64(options.seconds);
    let (faults, _) = options.fault.as_chunks::<3>();
    let name_width = faults
        .iter()
        .map(|[name, ..]| name.chars().count())
        .max()
        .unwrap_or(0);

    for (fault_count, [name, cause, repair]) in (1..).zip(faults.iter().cycle()) {
        shared.wait_for_progress(options.stall_timeout()).await?;
        if shared.state.lock().is_ending {
            break;
        }

        let at_s = began_at.elapsed().as_secs();
        for client in &mut shared.state.lock().clients {
            client.reset_pause_and_error();
        }
        cause_and_repair(shared, cause, repair).await?;

        // The pause is printed even if the clients have stalled.
        let recovery_result = shared.wait_for_progress(options.stall_timeout()).await;
        let pauses = describe_pauses(&shared.state.lock().clients);
        writeln!(out, "{at_s:>4} s  {name:<name_width$}  {pauses}")?;
        recovery_result?;

        let is_last_fault = if options.once {
            fault_count == faults.len()
        } else {
            began_at.elapsed() >= duration
        };
        if is_last_fault {
            return Ok(());
        }
        shared.state.lock().repaired_fault_count += 1;
    }

    // There are no faults, or a signal has arrived.
    let time_left = duration.saturating_sub(began_at.elapsed());
    shared.wait_until(time_left, |state| state.is_ending).await;
    shared.wait_for_progress(options.stall_timeout()).await
}

/// Runs the shell command `cause`, waits until the clients make progress again or
/// `FAULT_DURATION_MAX` is over, and runs `repair`. The repair runs even if `cause` has failed.
async fn cause_and_repair(shared: &Shared, cause: &str, repair: &str) -> Result<(), Error> {
    let cause_result = run_shell_command(cause).await;
    if cause_result.is_ok() {
        // A timeout is no error here. It shows in the pause that is printed for this fault.
        let _ = shared.wait_for_progress(FAULT_DURATION_MAX).await;
    }
    let repair_result = run_shell_command(repair).await;
    cause_result.and(repair_result)
}

/// Describes the longest time for which a client got no confirm or delivery. It is given separately
/// for the clients that kept their connection, and for those that lost it.
fn describe_pauses(clients: &[ClientStatus]) -> String {
    let (connected_clients, reconnected_clients): (Vec<_>, Vec<_>) = clients
        .iter()
        .partition(|client| client.last_error.is_none());

    let mut descriptions = Vec::new();
    for (group, label) in [
        (connected_clients, "stayed connected"),
        (reconnected_clients, "reconnected"),
    ] {
        if let Some(longest) = group.iter().map(|client| client.longest_pause()).max() {
            let seconds = longest.as_secs_f64();
            let count = group.len();
            descriptions.push(format!("{seconds:.2} s for {count} clients that {label}"));
        }
    }
    format!("pause {}", descriptions.join(", "))
}

/// Stops the publishers, waits for the last confirms and deliveries, and prints what became of the
/// messages. Fails if the broker has broken a guarantee, or has left messages undelivered or
/// unconfirmed.
async fn drain_and_report(shared: &Shared, out: &mut impl Write) -> Result<(), Error> {
    let options = &shared.options;
    let stall = options.stall_timeout();

    shared.state.lock().is_ending = true;
    let is_all_confirmed =
        |state: &State| state.clients.iter().all(|client| !client.awaits_confirms);
    let wait_for_confirms = shared.wait_until(stall, is_all_confirmed).await;
    let report = wait_for_final_report(shared).await;
    write!(out, "{report}")?;

    let lost_sessions = shared.state.lock().lost_session_count;
    if lost_sessions > 0 {
        return Err(Error::SessionsLost(lost_sessions));
    }

    // A missing message is only known to be lost if the queues are empty.
    if report.lost_count() > 0 && !options.is_mqtt() {
        match count_ready_messages(options).await {
            Ok(0) => {}
            Ok(ready) => return Err(Error::Undelivered(format!("{ready} wait in the queues"))),
            Err(error) => return Err(Error::Undelivered(error.to_string())),
        }
    }

    if !report.violations.is_empty() {
        return Err(Error::Violations(report.violations.len()));
    }
    if wait_for_confirms == WaitOutcome::TimedOut {
        return Err(shared.stall_error(stall, |client| client.awaits_confirms));
    }
    Ok(())
}

/// Waits until no client has got a confirm or a delivery for `IN_FLIGHT_TIME_MAX`, and then checks
/// the history. If a confirmed message is still missing, the wait goes on until nothing has arrived
/// for `--stall` seconds.
async fn wait_for_final_report(shared: &Shared) -> CheckReport {
    let began_at = Instant::now();
    loop {
        sleep(IN_FLIGHT_TIME_MAX).await;

        let state = shared.state.lock();
        let progress_times = state.clients.iter().map(|client| client.last_progress_at);
        let quiet_time = progress_times.fold(began_at, Instant::max).elapsed();
        if quiet_time >= IN_FLIGHT_TIME_MAX {
            let report = check_history(&state.history);
            if report.lost_count() == 0 || quiet_time >= shared.options.stall_timeout() {
                return report;
            }
        }
    }
}

/// Asks the broker how many messages are ready in all queues of the run.
async fn count_ready_messages(options: &Options) -> Result<u64, Error> {
    let mut control = connect_to_any_node(options).await?;
    Ok(topology::declare_queues(&mut control, options, true).await?)
}

/// Deletes the run's queues, or with MQTT its sessions.
async fn clean_up(options: &Options) -> Result<(), Error> {
    if options.is_mqtt() {
        return try_each_node(options, async |uri| {
            crate::mqtt::delete_sessions(options, uri).await
        })
        .await;
    }

    let mut control = connect_to_any_node(options).await?;
    topology::delete(&mut control, options).await?;
    Ok(control.close(CLOSE_REASON).await?)
}

async fn connect_to_any_node(options: &Options) -> Result<Connection, Error> {
    try_each_node(options, async |uri| {
        open_amqp091(uri, options.stall_timeout(), 0).await
    })
    .await
}

/// Runs a shell command in a process group of its own, so that Ctrl-C does not interrupt it
/// half-way.
async fn run_shell_command(command: &str) -> Result<(), Error> {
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

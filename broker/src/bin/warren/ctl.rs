//! The IO of the command-line tool: calls a node and prints its answer. Parsing and formatting are
//! in `warren_ctl`.

use std::{
    ffi::OsString,
    io::{self, BufRead, Write},
    path::Path,
    process::ExitCode,
    time::Duration,
};

use serde::Serialize;
use tokio::net::TcpStream;
use tokio::runtime::Runtime;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use warren_api::call::{Call, FromRows};
use warren_api::{Cause, Failure, Operation, json};
use warren_broker::{boot, cluster_port, joining, recovery};
use warren_cluster::transport::AdminRows;
use warren_config::process_env;
use warren_ctl::{Exit, Invocation, Next, PluginChange, Procedure};
use warren_operations::cluster::joining::{AdmitNode, JoinedRow};
use warren_operations::node::diagnostics::ResolveHostname;
use warren_operations::node::logs::{LogTailStream, NewLogLines};
use warren_operations::node::process::{IdentifyProcess, ProcessRow};

mod backup;
mod order;
mod scan;

/// The pause between retries of a command that waits for something.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// Timeout for connecting to a listener's port.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The result of a call to a node: the JSON text of each row of its answer.
type CallResult = Result<Vec<String>, Failure>;

pub(super) fn main(args: Vec<OsString>) -> ExitCode {
    let Exit { status, text } = run(args).unwrap_or_else(|exit| exit);
    // A write error is ignored: the reader has closed the pipe.
    let _closed = if status == 0 {
        print_to_stdout(&text)
    } else {
        io::stderr().write_all(text.as_bytes())
    };
    ExitCode::from(status)
}

/// Carries out the command line. An `Err` is an early exit, which is printed like any other.
fn run(args: Vec<OsString>) -> Result<Exit, Exit> {
    let mut invocation = parse_command_line(&args)?;
    if invocation.wants_password() {
        let mut line = String::new();
        io::stdin()
            .lock()
            .read_line(&mut line)
            .map_err(exit_for_io_error)?;
        invocation.set_password(&line)?;
    }
    if let Some(file) = invocation.plugins_file().map(Path::to_path_buf) {
        let text = std::fs::read_to_string(&file).ok();
        if let Some(change) = invocation.set_plugins(text.as_deref()) {
            return Ok(save_plugins(&file, change));
        }
    }
    if matches!(invocation.procedure(), Procedure::Import) {
        let definitions = read_definitions(invocation.file())?;
        invocation.set_document(definitions)?;
    }

    // A forced recovery works on the stopped local node's data, and calls no node.
    let offline_exit = invocation.ends_offline(|config, survivors, accept_loss| {
        recovery::run(config, survivors, accept_loss, boot::open_offline_store)
            .map_err(|error| format!("{error:#}"))
    });
    if let Some(exit) = offline_exit {
        return Ok(exit);
    }

    let is_backup = matches!(
        invocation.procedure(),
        Procedure::Backup | Procedure::VerifyBackup | Procedure::Restore(_)
    );
    let mut builder = if is_backup {
        // Another thread must answer the node's keep-alive pings while this one waits for the file.
        tokio::runtime::Builder::new_multi_thread()
    } else {
        tokio::runtime::Builder::new_current_thread()
    };
    builder.worker_threads(1).enable_all();
    let runtime = builder.build().map_err(exit_for_io_error)?;

    // Parsing reads the cookie file, which a starting node may not have written yet.
    let started_at = Instant::now();
    while invocation.awaits_cookie && started_at.elapsed() < invocation.timeout {
        runtime.block_on(async { sleep(RETRY_INTERVAL).await });
        invocation = parse_command_line(&args)?;
    }
    let time_waited = Duration::from_secs(started_at.elapsed().as_secs());
    invocation.timeout = invocation.timeout.saturating_sub(time_waited);

    if let Procedure::FollowLog { duration } = invocation.procedure() {
        let result = runtime.block_on(follow_log(&invocation, duration.unwrap_or(Duration::MAX)));
        result.map_err(|failure| invocation.failed(failure))?;
        return Ok(Exit::success(""));
    }
    if let Procedure::Scan(scan) = invocation.procedure() {
        let result = runtime.block_on(scan::run(&invocation, (**scan).clone()));
        result.map_err(|failure| invocation.failed(failure))?;
        return Ok(Exit::success(""));
    }
    if is_backup {
        let result = runtime.block_on(backup::run(&invocation));
        let output = result.map_err(|failure| invocation.failed(failure))?;
        return Ok(Exit::success(output));
    }
    call_node(invocation, &runtime)
}

fn parse_command_line(args: &[OsString]) -> Result<Invocation, Exit> {
    Invocation::parse(
        &warren_broker::protocols::SCHEMA,
        args.to_vec(),
        process_env(),
        |path| std::fs::read_to_string(path),
    )
}

/// The exit after an IO error of the tool itself.
fn exit_for_io_error(error: io::Error) -> Exit {
    Exit::error(Cause::Failed, &error.to_string())
}

/// The exit after the operator has named a file or directory that cannot be used.
fn exit_for_invalid_input(text: &str) -> Exit {
    Exit::error(Cause::Invalid, text)
}

/// Reads the definitions to import from `file`, or else from standard input.
fn read_definitions(file: Option<&Path>) -> Result<String, Exit> {
    let file_name = file.unwrap_or_else(|| Path::new("-")).display();
    let text = match file {
        Some(file) => std::fs::read_to_string(file).map_err(|error| {
            exit_for_invalid_input(&format!("{file_name} cannot be read: {error}"))
        })?,
        None => io::read_to_string(io::stdin().lock()).map_err(exit_for_io_error)?,
    };
    if text.is_empty() {
        return Err(exit_for_invalid_input(&format!(
            "File {file_name} is zero-sized"
        )));
    }
    Ok(text)
}

/// Carries out a command that consists of one request to a node.
fn call_node(mut invocation: Invocation, runtime: &Runtime) -> Result<Exit, Exit> {
    // A command such as `stop_app` restarts the node's process, and has its own way of retrying.
    if invocation.is_order() {
        let search = order::find_process(&invocation, &invocation.own, invocation.node_lookup());
        match runtime.block_on(search) {
            Ok(node) => {
                invocation.set_node(&node.address);
                return Ok(runtime.block_on(order::run_restarting_command(&invocation, &node)));
            }
            Err(failure) => {
                // If the local node is not running, the tool joins on its behalf below.
                let joins_local_node = invocation.joins().is_some() && !invocation.names_node;
                if failure.kind != Cause::Unreachable || !joins_local_node {
                    return Err(invocation.failed(failure));
                }
            }
        }
    }
    prepare_join(&mut invocation)?;

    let exit = runtime.block_on(call_with_retries(&invocation));
    let has_exported = matches!(invocation.procedure(), Procedure::Export) && exit.status == 0;
    if has_exported && let Some(file) = invocation.file() {
        std::fs::write(file, &exit.text).map_err(|error| {
            exit_for_invalid_input(&format!("{} cannot be written: {error}", file.display()))
        })?;
        return Ok(Exit::success(""));
    }
    Ok(exit)
}

/// If the command joins a cluster for the local node, checks that the node is new, and adds the id
/// of its data directory to the request.
fn prepare_join(invocation: &mut Invocation) -> Result<(), Exit> {
    let Some(config) = invocation.joins() else {
        return Ok(());
    };
    let data_dir = &config.node.data_dir;
    let data_dir_id = joining::assign_data_dir_id(data_dir)
        .map_err(|error| exit_for_invalid_input(&format!("{error:#}")))?;
    if let Ok(Some(_)) = joining::read_join_record(data_dir) {
        return Err(exit_for_invalid_input(
            "the node has joined a cluster already: start it",
        ));
    }

    invocation
        .set_data_dir_id(
            data_dir_id,
            cluster_port::supported_versions().newest_supported(),
        )
        .map_err(|error| exit_for_invalid_input(&error.to_string()))?;
    Ok(())
}

/// Writes the file with the enabled plugins. The server does not read it, so a failure is only a
/// warning.
fn save_plugins(file: &Path, change: PluginChange) -> Exit {
    if let Some(text) = change.file
        && let Err(error) = std::fs::write(file, text)
    {
        // If standard error is closed, nobody reads the warning.
        let _closed = writeln!(
            io::stderr(),
            "warning: {} cannot be written: {error}",
            file.display()
        );
    }
    change.exit
}

/// Prints the line that announces a command, and clears `banner`, so that the line is printed only
/// once.
fn print_banner_once(banner: &mut Option<String>) {
    if let Some(text) = banner.take() {
        let _closed = print_to_stdout(&text);
    }
}

/// Writes `text` to standard output, and flushes it.
fn print_to_stdout(text: &str) -> io::Result<()> {
    let mut out = io::stdout().lock();
    out.write_all(text.as_bytes())?;
    out.flush()
}

/// Sends the command's request, and repeats it for as long as the command asks for that and its
/// timeout allows.
async fn call_with_retries(invocation: &Invocation) -> Exit {
    let deadline = Instant::now() + invocation.timeout;
    // Scripts take any output as a sign that the node runs, so the banner is printed only once the
    // tool has connected. Commands that wait for a state are the exception: they print it at once.
    let mut banner = invocation.banner();
    if invocation.waits() {
        print_banner_once(&mut banner);
    }
    let mut node = None;
    loop {
        let outcome = timeout_at(
            deadline,
            call_named_node(invocation, &mut node, &mut banner),
        )
        .await
        .unwrap_or_else(|_| Err(Failure::timed_out()))
        .and_then(|rows| save_join_answer(invocation, rows));
        // A connectivity check also tries to connect to the ports that the node has listed.
        if let (Ok(rows), Some(node)) = (&outcome, &node) {
            let failed = unreachable_addresses(&invocation.ports_to_connect(rows, node)).await;
            if !failed.is_empty() {
                return invocation.ports_failed(rows, &failed);
            }
        }

        // A removal that is stuck may need the vote of the very node that is to be forgotten. So
        // ask that node to leave by itself.
        let is_stuck = outcome
            .as_ref()
            .is_err_and(|failure| matches!(failure.kind, Cause::Temporary | Cause::TimedOut));
        if is_stuck && let Procedure::Forget { node: leaver } = invocation.procedure() {
            let leave_result = Box::pin(order::ask_node_to_leave(invocation, leaver)).await;
            if leave_result.is_ok() {
                return Exit::success("");
            }
        }

        let warning = match &outcome {
            Ok(rows) => invocation.warning(rows),
            Err(_) => None,
        };
        match invocation.judge(outcome) {
            Next::Exit(exit) => {
                if exit.status == 0 {
                    print_banner_once(&mut banner);
                    // If standard error is closed, nobody reads the warning.
                    let _closed = io::stderr().write_all(warning.unwrap_or_default().as_bytes());
                }
                return exit;
            }
            Next::Again(exit) if Instant::now() + RETRY_INTERVAL >= deadline => return exit,
            Next::Again(_) => sleep(RETRY_INTERVAL).await,
            Next::AwaitEnd(process, exit) => {
                let node = node.as_deref().unwrap_or(&invocation.node);
                return await_process_end(invocation, node, &process, deadline, exit).await;
            }
        }
    }
}

/// Prints the node's new log lines until `duration` has passed or standard output is closed.
async fn follow_log(invocation: &Invocation, duration: Duration) -> Result<(), Failure> {
    let started_at = Instant::now();
    let mut node = None;
    let mut banner = invocation.banner();
    let mut answer = timeout(
        invocation.timeout,
        call_named_node(invocation, &mut node, &mut banner),
    )
    .await;
    let node = node.as_deref().unwrap_or(&invocation.node);

    // The number of the next line to print. Before the first answer, no line counts as skipped.
    let mut position = u64::MAX;
    loop {
        let rows = answer.unwrap_or_else(|_| Err(Failure::timed_out()))?;
        let NewLogLines {
            position: next_position,
            mut lines,
        } = NewLogLines::from_rows(&rows)?;

        let new_line_count = next_position.saturating_sub(position);
        let skipped = new_line_count.saturating_sub(lines.len() as u64);
        if skipped > 0 {
            lines.insert(0, format!("({skipped} lines skipped)"));
        }
        for line in lines {
            let Ok(()) = print_to_stdout(&(line + "\n")) else {
                return Ok(());
            };
        }
        if started_at.elapsed() >= duration {
            return Ok(());
        }

        position = next_position;
        sleep(RETRY_INTERVAL).await;
        let request = Call::of(&LogTailStream { position });
        answer = timeout(
            invocation.timeout,
            call_and_collect_rows(invocation, node, &request, &mut None),
        )
        .await;
    }
}

/// Waits until `process`, the local or remote process of the node at the address `node`, has
/// exited. Returns `exit` then, or an error at the `deadline`.
async fn await_process_end(
    invocation: &Invocation,
    node: &str,
    process: &ProcessRow,
    deadline: Instant,
    exit: Exit,
) -> Exit {
    loop {
        if !process.is_here() {
            let answer = timeout_at(deadline, ask(invocation, node, &IdentifyProcess {})).await;
            // A new process may already answer at the same address.
            let still_answers = matches!(answer, Ok(Ok(responder)) if responder == *process);
            if !still_answers {
                return exit;
            }
        }

        if Instant::now() + RETRY_INTERVAL >= deadline {
            return Exit::error(
                Cause::Temporary,
                &format!("the node's process {} has not ended yet", process.pid),
            );
        }
        sleep(RETRY_INTERVAL).await;
    }
}

/// Sends the request to the node that the command line names. `address` caches that node's address.
async fn call_named_node(
    invocation: &Invocation,
    address: &mut Option<String>,
    banner: &mut Option<String>,
) -> CallResult {
    if matches!(invocation.procedure(), Procedure::ResolveHere) {
        let lookup: ResolveHostname = invocation.call().clone().read()?;
        let addresses = lookup.resolve().await.into_iter();
        return Ok(addresses.map(|address| json::write(&address)).collect());
    }
    let node = match address.take() {
        Some(node) => node,
        None => resolve_node_address(invocation).await?,
    };
    let node = address.insert(node);
    call_and_collect_rows(invocation, node, invocation.call(), banner).await
}

/// The address of the node that the command line names.
async fn resolve_node_address(invocation: &Invocation) -> Result<String, Failure> {
    let Some(lookup) = invocation.node_lookup() else {
        return Ok(invocation.node.clone());
    };
    let member = ask(invocation, &invocation.node, &lookup).await?;
    Ok(invocation.resolved_address(member))
}

/// Returns those of the `addresses` that accept no TCP connection within [`CONNECT_TIMEOUT`].
async fn unreachable_addresses(addresses: &[String]) -> Vec<String> {
    let mut failed = Vec::new();
    for address in addresses {
        let connection = timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await;
        if !matches!(connection, Ok(Ok(_))) {
            failed.push(address.clone());
        }
    }
    failed
}

/// After a join request, stores the cluster's answer in the joining node's data directory.
fn save_join_answer(invocation: &Invocation, rows: Vec<String>) -> CallResult {
    let Some(config) = invocation.joins() else {
        return Ok(rows);
    };
    let Ok(answer) = JoinedRow::from_rows(&rows) else {
        let text = "the node does not support join requests";
        return Err(Failure::new(Cause::Failed, text));
    };

    let request: AdmitNode = invocation.call().clone().read()?;
    joining::store_join_answer(&config.node.data_dir, request.data_dir_id, answer)
        .map_err(|error| Failure::new(Cause::Failed, format!("{error:#}")))?;
    Ok(rows)
}

/// Sends one request, and returns the rows of the answer. Prints `banner`, the line that announces
/// the command, once the node has accepted the connection.
async fn call_and_collect_rows(
    invocation: &Invocation,
    node: &str,
    request: &Call,
    banner: &mut Option<String>,
) -> CallResult {
    let rows = start_call(invocation, node, request).await?;
    print_banner_once(banner);
    rows.collect()
        .await
        .map_err(cluster_port::failure_from_admin_error)
}

/// Sends an operation other than the command's own, and returns its reply.
async fn ask<O>(invocation: &Invocation, node: &str, operation: &O) -> Result<O::Reply, Failure>
where
    O: Operation<Reply: FromRows> + Serialize,
{
    let rows = call_and_collect_rows(invocation, node, &Call::of(operation), &mut None).await?;
    O::Reply::from_rows(&rows)
}

/// Sends one request. Returns once the node has accepted it.
async fn start_call(
    invocation: &Invocation,
    node: &str,
    request: &Call,
) -> Result<AdminRows, Failure> {
    let cluster = &invocation.cluster;
    let tls = cluster_port::read_tls_credentials(cluster)
        .map_err(|error| Failure::new(Cause::Config, error.to_string()))?;
    cluster_port::start_admin_call(cluster, node, tls, request).await
}

//! The IO of the command-line tool: calls a node and prints its answer. Parsing and formatting are in
//! `warren_ctl`.

use std::{
    ffi::OsString,
    io::{self, BufRead, Write},
    path::Path,
    process::ExitCode,
    time::Duration,
};

use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use warren_admin::diagnostics;
use warren_admin_api::{CheckCall, NodeCall, ProcessRow, Request, json, status};
use warren_broker::joining::{self, Joined};
use warren_broker::{boot, cluster_port, recovery};
use warren_cluster::transport::{AdminError, AdminRows};
use warren_config::process_env;
use warren_ctl::{Exit, Failure, Invocation, Next, PluginChange};

mod backup;
mod order;

/// The pause between retries of a command that waits for something.
const PAUSE: Duration = Duration::from_millis(200);
/// Timeout for connecting to a listener's port.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) fn main(args: Vec<OsString>) -> ExitCode {
    let Exit { status, text } = run(args).unwrap_or_else(|exit| exit);
    // A write error is ignored: the reader has closed the pipe.
    let _closed = if status == 0 { show(&text) } else { io::stderr().write_all(text.as_bytes()) };
    ExitCode::from(status)
}

fn run(args: Vec<OsString>) -> Result<Exit, Exit> {
    let parse = || Invocation::parse(args.clone(), process_env(), |path| std::fs::read_to_string(path));
    let mut invocation = parse()?;
    let failed = |error: io::Error| Exit { status: status::SOFTWARE, text: format!("Error:\n{error}\n") };
    if invocation.wants_password() {
        let mut line = String::new();
        io::stdin().lock().read_line(&mut line).map_err(failed)?;
        invocation.set_password(&line)?;
    }
    if let Some(file) = invocation.plugins_file().map(Path::to_path_buf) {
        let text = std::fs::read_to_string(&file).ok();
        if let Some(change) = invocation.set_plugins(text.as_deref()) {
            return Ok(save_plugins(&file, change));
        }
    }
    if let Some(file) = invocation.wants_document() {
        let unusable = |text: String| Exit { status: status::DATA, text: format!("Error:\n{text}\n") };
        let text = match file {
            Some(file) => {
                std::fs::read_to_string(file).map_err(|error| unusable(format!("{file} cannot be read: {error}")))?
            }
            None => io::read_to_string(io::stdin().lock()).map_err(failed)?,
        };
        if text.is_empty() {
            return Err(unusable(format!("File {} is zero-sized", file.unwrap_or("-"))));
        }
        invocation.set_document(text);
    }
    let recovered = invocation.ends_offline(|config, survivors, accept_loss| {
        recovery::run(config, survivors, accept_loss, boot::open_replicas).map_err(|error| format!("{error:#}"))
    });
    if let Some(exit) = recovered {
        return Ok(exit);
    }
    let mut builder = match invocation.backup_file() {
        // Another thread must answer the node's keep-alive pings while this one waits for the file.
        Some(_) => tokio::runtime::Builder::new_multi_thread(),
        None => tokio::runtime::Builder::new_current_thread(),
    };
    let runtime = builder.worker_threads(1).enable_all().build().map_err(failed)?;
    let began = Instant::now();
    while invocation.awaits_cookie && began.elapsed() < invocation.timeout {
        runtime.block_on(async { sleep(PAUSE).await });
        invocation = parse()?;
    }
    invocation.timeout = invocation.timeout.saturating_sub(Duration::from_secs(began.elapsed().as_secs()));
    if let Some(duration) = invocation.follows_log() {
        let outcome = runtime.block_on(follow_log(&invocation, duration));
        let (Next::Exit(exit) | Next::Again(exit) | Next::AwaitEnd(_, exit)) =
            invocation.judge(outcome.map(|()| Vec::new()));
        return Ok(exit);
    }
    if let Some(file) = invocation.backup_file() {
        return match runtime.block_on(backup::run(&invocation, file)) {
            Ok(text) => Ok(Exit { status: 0, text }),
            Err(failure) => match invocation.judge(Err(failure)) {
                Next::Exit(exit) | Next::Again(exit) | Next::AwaitEnd(_, exit) => Err(exit),
            },
        };
    }
    let mut reached = None;
    if invocation.is_order() {
        match runtime.block_on(order::reach(&invocation)) {
            Ok(node) => {
                invocation.set_node(node.address());
                reached = Some(node);
            }
            // The local node is not running, so the tool joins on its behalf below.
            Err(Failure::Unreachable(_)) if invocation.joins().is_some() && !invocation.names_node() => {}
            Err(failure) => match invocation.judge(Err(failure)) {
                Next::Exit(exit) | Next::Again(exit) | Next::AwaitEnd(_, exit) => return Err(exit),
            },
        }
    }
    if let Some(config) = invocation.joins().cloned() {
        let refused = |text: String| Exit { status: status::DATA, text: format!("Error:\n{text}\n") };
        let directory =
            joining::assign_data_dir_id(&config.node.data_dir).map_err(|error| refused(format!("{error:#}")))?;
        if joining::read(&config.node.data_dir).is_ok_and(|joined| joined.is_some()) {
            return Err(refused("the node has joined a cluster already: start it".to_owned()));
        }
        invocation.set_data_dir_id(directory).map_err(|error| refused(error.to_string()))?;
    }
    let exit = match reached {
        Some(reached) => runtime.block_on(order::carry_out(&invocation, &reached)),
        None => runtime.block_on(call_with_retries(&invocation)),
    };
    if let Request::ForgetClusterNode { node, .. } = invocation.request()
        && exit.status == status::TEMPORARY
        && runtime.block_on(order::ask_to_leave(&invocation, node)).is_ok()
    {
        return Ok(Exit { status: 0, text: String::new() });
    }
    if let Some(file) = invocation.output_file()
        && exit.status == 0
    {
        std::fs::write(file, &exit.text).map_err(|error| Exit {
            status: status::DATA,
            text: format!("Error:\n{file} cannot be written: {error}\n"),
        })?;
        return Ok(Exit { status: 0, text: String::new() });
    }
    Ok(exit)
}

/// Writes the file with the enabled plugins. The server does not read it, so a failure is only a warning.
fn save_plugins(file: &Path, change: PluginChange) -> Exit {
    if let Some(text) = change.file
        && let Err(error) = std::fs::write(file, text)
    {
        // If standard error is closed, nobody reads the warning.
        let _closed = writeln!(io::stderr(), "warning: {} cannot be written: {error}", file.display());
    }
    change.exit
}

fn show_banner(banner: &mut Option<String>) {
    if let Some(text) = banner.take() {
        let _closed = show(&text);
    }
}

fn show(text: &str) -> io::Result<()> {
    let mut out = io::stdout().lock();
    out.write_all(text.as_bytes())?;
    out.flush()
}

async fn call_with_retries(invocation: &Invocation) -> Exit {
    let deadline = Instant::now() + invocation.timeout;
    // Scripts take any output as a sign that the node runs, so the banner is printed only once the tool has connected.
    // Commands that wait for a state are the exception: they print it at once.
    let mut banner = invocation.banner();
    if invocation.waits() {
        show_banner(&mut banner);
    }
    let mut node = None;
    loop {
        let outcome = timeout_at(deadline, ask(invocation, &mut node, &mut banner))
            .await
            .unwrap_or(Err(Failure::TimedOut))
            .and_then(|rows| save_join_answer(invocation, rows));
        if let (Ok(rows), Some(node)) = (&outcome, &node) {
            let failed = unreachable(&invocation.ports_to_connect(rows, node)).await;
            if !failed.is_empty() {
                return invocation.ports_failed(rows, &failed);
            }
        }
        let warning = outcome.as_ref().ok().and_then(|rows| invocation.warning(rows));
        match invocation.judge(outcome) {
            Next::Exit(exit) => {
                if exit.status == 0 {
                    show_banner(&mut banner);
                    // If standard error is closed, nobody reads the warning.
                    let _closed = io::stderr().write_all(warning.unwrap_or_default().as_bytes());
                }
                return exit;
            }
            Next::Again(exit) if Instant::now() + PAUSE >= deadline => return exit,
            Next::Again(_) => sleep(PAUSE).await,
            Next::AwaitEnd(process, exit) => {
                let node = node.as_deref().unwrap_or(&invocation.node);
                return await_end(invocation, node, &process, deadline, exit).await;
            }
        }
    }
}

/// Prints the node's new log lines until `duration` has passed or standard output is closed.
async fn follow_log(invocation: &Invocation, duration: Duration) -> Result<(), Failure> {
    let (began, mut node, mut position) = (Instant::now(), None, u64::MAX);
    let mut answer = timeout(invocation.timeout, ask(invocation, &mut node, &mut invocation.banner())).await;
    let node = node.as_deref().unwrap_or(&invocation.node);
    loop {
        let row = answer.unwrap_or(Err(Failure::TimedOut))?.pop().unwrap_or_default();
        let (next, mut lines): (u64, Vec<String>) =
            serde_json::from_value(row).map_err(|error| Failure::Unreachable(error.to_string()))?;
        let missed = next.saturating_sub(position).saturating_sub(lines.len() as u64);
        if missed > 0 {
            lines.insert(0, format!("({missed} lines skipped)"));
        }
        if lines.into_iter().try_for_each(|line| show(&(line + "\n"))).is_err() || began.elapsed() >= duration {
            return Ok(());
        }
        position = next;
        sleep(PAUSE).await;
        let request = Request::Check(CheckCall::LogSince { position });
        answer = timeout(invocation.timeout, call(invocation, node, &request, &mut None)).await;
    }
}

/// Waits until a node's process, local or remote, has exited.
async fn await_end(invocation: &Invocation, node: &str, ending: &ProcessRow, deadline: Instant, exit: Exit) -> Exit {
    let question = Request::Node(NodeCall::Process);
    loop {
        if !ending.is_here() {
            let answer = timeout_at(deadline, call(invocation, node, &question, &mut None)).await;
            // A new process may already answer at the same address.
            let row = answer.ok().and_then(Result::ok).and_then(|rows| rows.into_iter().next());
            if row.is_none_or(|row| serde_json::from_value(row).is_ok_and(|process: ProcessRow| process != *ending)) {
                return exit;
            }
        }
        if Instant::now() + PAUSE >= deadline {
            return Exit {
                status: status::TEMPORARY,
                text: format!("Error:\nthe node's process {} has not ended yet\n", ending.pid),
            };
        }
        sleep(PAUSE).await;
    }
}

/// Sends the request to the node that the command line names. `address` caches that node's address.
async fn ask(
    invocation: &Invocation,
    address: &mut Option<String>,
    banner: &mut Option<String>,
) -> Result<Vec<serde_json::Value>, Failure> {
    if invocation.resolves_offline()
        && let Request::Check(CheckCall::Resolve { hostname, ipv6 }) = invocation.request()
    {
        let addresses = diagnostics::resolve(hostname, *ipv6).await;
        return Ok(addresses.into_iter().map(serde_json::Value::String).collect());
    }
    let node = match address.take() {
        Some(node) => node,
        None => find_node(invocation).await?,
    };
    let node = address.insert(node);
    call(invocation, node, invocation.request(), banner).await
}

/// The address of the node that the command line names.
async fn find_node(invocation: &Invocation) -> Result<String, Failure> {
    match invocation.node_lookup() {
        None => Ok(invocation.node.clone()),
        Some(question) => invocation.resolved_address(&call(invocation, &invocation.node, &question, &mut None).await?),
    }
}

/// The addresses that accept no connection within the timeout.
async fn unreachable(addresses: &[String]) -> Vec<String> {
    let mut failed = Vec::new();
    for address in addresses {
        if !matches!(timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await, Ok(Ok(_))) {
            failed.push(address.clone());
        }
    }
    failed
}

/// After a join request, stores the cluster's answer in the joining node's data directory.
fn save_join_answer(invocation: &Invocation, rows: Vec<serde_json::Value>) -> Result<Vec<serde_json::Value>, Failure> {
    let (Some(config), Request::JoinCluster { data_dir_id, .. }) = (invocation.joins(), invocation.request()) else {
        return Ok(rows);
    };
    let failed = |text: String| Failure::Refused { status: status::SOFTWARE, text };
    let answer = rows.first().cloned().and_then(|row| serde_json::from_value(row).ok());
    let joined = Joined {
        data_dir_id: *data_dir_id,
        begun: false,
        answer: answer.ok_or_else(|| failed("the node does not support join requests".to_owned()))?,
    };
    joining::write(&config.node.data_dir, &joined).map_err(|error| failed(format!("{error:#}")))?;
    Ok(rows)
}

/// Sends one request. Prints the banner once the node has accepted the connection.
async fn call(
    invocation: &Invocation,
    node: &str,
    request: &Request,
    banner: &mut Option<String>,
) -> Result<Vec<serde_json::Value>, Failure> {
    let failed = |error: serde_json::Error| refused(&AdminError::new(status::SOFTWARE, error.to_string()));
    let rows = connect(invocation, node, request).await?;
    show_banner(banner);
    let rows = rows.collect().await.map_err(|error| refused(&error))?;
    rows.iter().map(|row| json::read(row).map_err(failed)).collect()
}

/// Sends one request. Returns once the node has accepted it.
async fn connect(invocation: &Invocation, node: &str, request: &Request) -> Result<AdminRows, Failure> {
    let cluster = &invocation.cluster;
    let tls = cluster_port::credentials(cluster)
        .map_err(|error| Failure::Refused { status: status::CONFIG, text: error.to_string() })?;
    cluster_port::call(cluster, node, tls, request).await.map_err(|error| {
        if error.status == u32::from(status::UNAVAILABLE) { Failure::Unreachable(error.text) } else { refused(&error) }
    })
}

fn refused(error: &AdminError) -> Failure {
    // A call can reach a process that is about to restart. Commands that wait for the restart repeat it.
    if error.is_broken {
        return Failure::Unreachable(error.text.clone());
    }
    let status = u8::try_from(error.status).unwrap_or(status::SOFTWARE);
    Failure::Refused { status, text: error.text.clone() }
}

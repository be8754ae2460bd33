//! The IO of the command-line tool: calls a node and prints its answer. Parsing and formatting are
//! in `warren_ctl`.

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
use warren_admin_api::{Cause, Failure, ProcessRow, Request, json};
use warren_broker::{boot, cluster_port, joining, recovery};
use warren_cluster::transport::AdminRows;
use warren_config::process_env;
use warren_ctl::{Exit, Invocation, Next, PluginChange};

mod backup;
mod order;

/// The pause between retries of a command that waits for something.
const PAUSE: Duration = Duration::from_millis(200);
/// Timeout for connecting to a listener's port.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// A node's rows, parsed.
type Parsed = Result<Vec<serde_json::Value>, Failure>;

pub(super) fn main(args: Vec<OsString>) -> ExitCode {
    let Exit { status, text } = run(args).unwrap_or_else(|exit| exit);
    // A write error is ignored: the reader has closed the pipe.
    let _closed = if status == 0 {
        show(&text)
    } else {
        io::stderr().write_all(text.as_bytes())
    };
    ExitCode::from(status)
}

fn run(args: Vec<OsString>) -> Result<Exit, Exit> {
    let parse = || {
        Invocation::parse(args.clone(), process_env(), |path| {
            std::fs::read_to_string(path)
        })
    };
    let mut invocation = parse()?;
    let failed = |error: io::Error| Exit::error(Cause::Failed, &error.to_string());
    let invalid = |text: String| Exit::error(Cause::Invalid, &text);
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
    let file_name = invocation
        .file()
        .map_or_else(|| "-".to_owned(), |file| file.display().to_string());
    if invocation.is("import_definitions") {
        let text = match invocation.file().map(std::fs::read_to_string) {
            Some(read) => {
                read.map_err(|error| invalid(format!("{file_name} cannot be read: {error}")))?
            }
            None => io::read_to_string(io::stdin().lock()).map_err(failed)?,
        };
        if text.is_empty() {
            return Err(invalid(format!("File {file_name} is zero-sized")));
        }
        invocation.set_document(text);
    }
    let recovered = invocation.ends_offline(|config, survivors, accept_loss| {
        recovery::run(config, survivors, accept_loss, boot::open_replicas)
            .map_err(|error| format!("{error:#}"))
    });
    if let Some(exit) = recovered {
        return Ok(exit);
    }
    let is_backup = invocation.is("backup") || invocation.is("restore");
    let mut builder = match is_backup {
        // Another thread must answer the node's keep-alive pings while this one waits for the file.
        true => tokio::runtime::Builder::new_multi_thread(),
        false => tokio::runtime::Builder::new_current_thread(),
    };
    let runtime = builder
        .worker_threads(1)
        .enable_all()
        .build()
        .map_err(failed)?;
    let began = Instant::now();
    while invocation.awaits_cookie && began.elapsed() < invocation.timeout {
        runtime.block_on(async { sleep(PAUSE).await });
        invocation = parse()?;
    }
    invocation.timeout = invocation
        .timeout
        .saturating_sub(Duration::from_secs(began.elapsed().as_secs()));
    if invocation.is("log_tail_stream") {
        let followed = runtime.block_on(follow_log(&invocation));
        return followed
            .map(|()| Exit::success(""))
            .map_err(|failure| invocation.failed(failure));
    }
    if is_backup {
        return runtime
            .block_on(backup::run(&invocation))
            .map(Exit::success)
            .map_err(|failure| invocation.failed(failure));
    }
    if invocation.is_order() {
        match runtime.block_on(order::reach(
            &invocation,
            &invocation.own,
            invocation.node_lookup(),
        )) {
            Ok(node) => {
                invocation.set_node(&node.address);
                return Ok(runtime.block_on(order::carry_out(&invocation, &node)));
            }
            // The local node is not running, so the tool joins on its behalf below.
            Err(Failure {
                kind: Cause::Unreachable,
                ..
            }) if invocation.joins().is_some() && !invocation.names_node => {}
            Err(failure) => return Err(invocation.failed(failure)),
        }
    }
    if let Some(data_dir) = invocation.joins().map(|config| &config.node.data_dir) {
        let data_dir_id =
            joining::assign_data_dir_id(data_dir).map_err(|error| invalid(format!("{error:#}")))?;
        if joining::read(data_dir).is_ok_and(|joined| joined.is_some()) {
            return Err(invalid(
                "the node has joined a cluster already: start it".to_owned(),
            ));
        }
        invocation
            .set_data_dir_id(data_dir_id, cluster_port::versions().supported())
            .map_err(|error| invalid(error.to_string()))?;
    }
    let exit = runtime.block_on(call_with_retries(&invocation));
    if let Some(file) = invocation
        .file()
        .filter(|_| invocation.is("export_definitions") && exit.status == 0)
    {
        std::fs::write(file, &exit.text)
            .map_err(|error| invalid(format!("{file_name} cannot be written: {error}")))?;
        return Ok(Exit::success(""));
    }
    Ok(exit)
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
    // Scripts take any output as a sign that the node runs, so the banner is printed only once the
    // tool has connected. Commands that wait for a state are the exception: they print it at once.
    let mut banner = invocation.banner();
    if invocation.waits() {
        show_banner(&mut banner);
    }
    let mut node = None;
    loop {
        let outcome = timeout_at(deadline, ask(invocation, &mut node, &mut banner))
            .await
            .unwrap_or_else(|_| Err(Failure::timed_out()))
            .and_then(|rows| save_join_answer(invocation, rows));
        if let (Ok(rows), Some(node)) = (&outcome, &node) {
            let failed = unreachable(&invocation.ports_to_connect(rows, node)).await;
            if !failed.is_empty() {
                return invocation.ports_failed(rows, &failed);
            }
        }
        if invocation.is("forget_cluster_node")
            && matches!(
                outcome,
                Err(Failure {
                    kind: Cause::Temporary | Cause::TimedOut,
                    ..
                })
            )
            && Box::pin(order::ask_to_leave(invocation)).await.is_ok()
        {
            return Exit::success("");
        }
        let warning = outcome
            .as_ref()
            .ok()
            .and_then(|rows| invocation.warning(rows));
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

/// Prints the node's new log lines until `--duration` has passed or standard output is closed.
async fn follow_log(invocation: &Invocation) -> Result<(), Failure> {
    let duration = invocation
        .request()
        .parse("duration")
        .map_or(Duration::MAX, Duration::from_secs);
    let began = Instant::now();
    let mut node = None;
    let mut position = u64::MAX;
    let mut answer = timeout(
        invocation.timeout,
        ask(invocation, &mut node, &mut invocation.banner()),
    )
    .await;
    let node = node.as_deref().unwrap_or(&invocation.node);
    loop {
        let row = answer
            .unwrap_or_else(|_| Err(Failure::timed_out()))?
            .pop()
            .unwrap_or_default();
        let (next, mut lines): (u64, Vec<String>) = serde_json::from_value(row)
            .map_err(|error| Failure::new(Cause::Unreachable, error.to_string()))?;
        let missed = next
            .saturating_sub(position)
            .saturating_sub(lines.len() as u64);
        if missed > 0 {
            lines.insert(0, format!("({missed} lines skipped)"));
        }
        if lines
            .into_iter()
            .try_for_each(|line| show(&(line + "\n")))
            .is_err()
            || began.elapsed() >= duration
        {
            return Ok(());
        }
        position = next;
        sleep(PAUSE).await;
        let request = invocation.request().clone().with("position", position);
        answer = timeout(
            invocation.timeout,
            call(invocation, node, &request, &mut None),
        )
        .await;
    }
}

/// Waits until a node's process, local or remote, has exited.
async fn await_end(
    invocation: &Invocation,
    node: &str,
    ending: &ProcessRow,
    deadline: Instant,
    exit: Exit,
) -> Exit {
    let question = Request::new("process");
    loop {
        if !ending.is_here() {
            let answer = timeout_at(deadline, call(invocation, node, &question, &mut None)).await;
            // A new process may already answer at the same address.
            let row = answer
                .ok()
                .and_then(Result::ok)
                .and_then(|rows| rows.into_iter().next());
            if row.is_none_or(|row| {
                serde_json::from_value(row).is_ok_and(|process: ProcessRow| process != *ending)
            }) {
                return exit;
            }
        }
        if Instant::now() + PAUSE >= deadline {
            return Exit::error(
                Cause::Temporary,
                &format!("the node's process {} has not ended yet", ending.pid),
            );
        }
        sleep(PAUSE).await;
    }
}

/// Sends the request to the node that the command line names. `address` caches that node's address.
async fn ask(
    invocation: &Invocation,
    address: &mut Option<String>,
    banner: &mut Option<String>,
) -> Parsed {
    if invocation.is("resolve_hostname") && invocation.request().is_set("offline") {
        return parse_rows(&diagnostics::resolve(invocation.request()).await?);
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
        Some(question) => invocation
            .resolved_address(&call(invocation, &invocation.node, &question, &mut None).await?),
    }
}

/// The addresses that accept no connection within the timeout.
async fn unreachable(addresses: &[String]) -> Vec<String> {
    let mut failed = Vec::new();
    for address in addresses {
        if !matches!(
            timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await,
            Ok(Ok(_))
        ) {
            failed.push(address.clone());
        }
    }
    failed
}

/// After a join request, stores the cluster's answer in the joining node's data directory.
fn save_join_answer(invocation: &Invocation, rows: Vec<serde_json::Value>) -> Parsed {
    let Some(config) = invocation.joins() else {
        return Ok(rows);
    };
    let failed = |text: String| Failure {
        kind: Cause::Failed,
        text,
    };
    let answer = rows
        .first()
        .cloned()
        .and_then(|row| serde_json::from_value(row).ok());
    let answer =
        answer.ok_or_else(|| failed("the node does not support join requests".to_owned()))?;
    let asked_id = invocation.request().parse("data_dir_id")?;
    joining::store_answer(&config.node.data_dir, asked_id, answer)
        .map_err(|error| failed(format!("{error:#}")))?;
    Ok(rows)
}

/// Sends one request. Prints the banner once the node has accepted the connection.
async fn call(
    invocation: &Invocation,
    node: &str,
    request: &Request,
    banner: &mut Option<String>,
) -> Parsed {
    let rows = connect(invocation, node, request).await?;
    show_banner(banner);
    parse_rows(&rows.collect().await.map_err(cluster_port::failure)?)
}

fn parse_rows(rows: &[String]) -> Parsed {
    rows.iter()
        .map(|row| json::read(row).map_err(|error| Failure::new(Cause::Failed, error.to_string())))
        .collect()
}

/// Sends one request. Returns once the node has accepted it.
async fn connect(
    invocation: &Invocation,
    node: &str,
    request: &Request,
) -> Result<AdminRows, Failure> {
    let cluster = &invocation.cluster;
    let tls = cluster_port::credentials(cluster).map_err(|error| Failure {
        kind: Cause::Config,
        text: error.to_string(),
    })?;
    cluster_port::call(cluster, node, tls, request).await
}

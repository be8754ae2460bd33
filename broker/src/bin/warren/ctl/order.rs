//! Commands for which the node's process restarts: `stop_app`, `start_app`, `reset`, `join_cluster`.
//!
//! The node does not answer while it restarts, so the tool repeats the request until the node confirms completion.

use tokio::time::{Instant, sleep, timeout_at};
use warren_admin_api::{NodeCall, ProcessRow, Request, status};
use warren_ctl::{Exit, Failure, Invocation, Next};

use super::{PAUSE, call, show_banner};

/// A node process that has answered the tool.
pub(super) struct Reached {
    address: String,
    process: ProcessRow,
    /// Whether the process runs on this machine. Then the tool notices when it ends.
    is_here: bool,
}

impl Reached {
    pub(super) fn address(&self) -> &str {
        &self.address
    }
}

/// Finds the process of the node that the command is about.
pub(super) async fn reach(invocation: &Invocation) -> Result<Reached, Failure> {
    let deadline = Instant::now() + invocation.timeout;
    let mut address = invocation.own_address().to_owned();
    if let Some(question) = invocation.node_lookup() {
        let rows = ask(invocation, &address, &question, deadline).await?;
        address = invocation.resolved_address(&rows)?;
    }
    let rows = ask(invocation, &address, &Request::Node(NodeCall::Process), deadline).await?;
    let row = rows.into_iter().next().unwrap_or_default();
    let process: ProcessRow = serde_json::from_value(row).unwrap_or_default();
    Ok(Reached { address, is_here: process.is_here(), process })
}

/// Repeats the request while the node is starting.
async fn ask(
    invocation: &Invocation,
    address: &str,
    request: &Request,
    deadline: Instant,
) -> Result<Vec<serde_json::Value>, Failure> {
    // Print no banner for this preliminary request: `carry_out` prints it with the actual command.
    let mut banner = None;
    loop {
        let answer = timeout_at(deadline, call(invocation, address, request, &mut banner));
        match answer.await.unwrap_or(Err(Failure::TimedOut)) {
            Err(Failure::Refused { status, .. })
                if status == status::TEMPORARY && Instant::now() + PAUSE < deadline =>
            {
                sleep(PAUSE).await;
            }
            outcome => return outcome,
        }
    }
}

/// Tells the stopped node `member` to leave its cluster by itself. A cluster of two cannot commit a node's removal
/// without that node's vote.
pub(super) async fn ask_to_leave(invocation: &Invocation, member: &str) -> Result<(), Failure> {
    let deadline = Instant::now() + invocation.timeout;
    let called = reach(invocation).await?;
    let name = member.to_owned();
    let rows = ask(invocation, &called.address, &Request::FindNode { name }, deadline).await?;
    let address = invocation.resolved_address(&rows)?;
    let reset = Request::Node(NodeCall::Reset { force: false });
    let rows = ask(invocation, &address, &Request::Node(NodeCall::Process), deadline).await?;
    let process: ProcessRow = serde_json::from_value(rows.into_iter().next().unwrap_or_default()).unwrap_or_default();
    let leaving = Reached { address, is_here: process.is_here(), process };
    repeat(invocation, &leaving, &reset, deadline).await
}

/// Sends the command to the node, and waits until it is complete.
pub(super) async fn carry_out(invocation: &Invocation, reached: &Reached) -> Exit {
    let deadline = Instant::now() + invocation.timeout;
    show_banner(&mut invocation.banner());
    let outcome = perform(invocation, reached, deadline).await;
    match invocation.judge(outcome.map(|()| Vec::new())) {
        Next::Exit(exit) | Next::Again(exit) | Next::AwaitEnd(_, exit) => exit,
    }
}

async fn perform(invocation: &Invocation, reached: &Reached, deadline: Instant) -> Result<(), Failure> {
    let request = invocation.request();
    let done = repeat(invocation, reached, request, deadline).await;
    let Request::Node(NodeCall::Join { .. }) = request else {
        return done;
    };
    // As in RabbitMQ, a running node can join too: the tool stops it, lets it join, and starts it again.
    match done {
        Err(Failure::Refused { status, .. }) if status == status::USAGE => {}
        done => return done,
    }
    repeat(invocation, reached, &Request::Node(NodeCall::StopApp), deadline).await?;
    let joined = repeat(invocation, reached, request, deadline).await;
    repeat(invocation, reached, &Request::Node(NodeCall::StartApp), deadline).await?;
    joined
}

/// Repeats the request until it succeeds or fails permanently.
async fn repeat(
    invocation: &Invocation,
    reached: &Reached,
    request: &Request,
    deadline: Instant,
) -> Result<(), Failure> {
    let mut banner = None;
    loop {
        let answer = timeout_at(deadline, call(invocation, &reached.address, request, &mut banner));
        match answer.await.unwrap_or(Err(Failure::TimedOut)) {
            Ok(_) => return Ok(()),
            Err(Failure::Unreachable(_)) if reached.is_here && !reached.process.is_here() => {
                return Err(Failure::Refused {
                    status: status::UNAVAILABLE,
                    text: "the node's process has ended; see its log".to_owned(),
                });
            }
            Err(Failure::Unreachable(_)) if Instant::now() + PAUSE < deadline => {}
            Err(Failure::Refused { status, .. })
                if status == status::TEMPORARY && Instant::now() + PAUSE < deadline => {}
            Err(failure) => return Err(failure),
        }
        sleep(PAUSE).await;
    }
}

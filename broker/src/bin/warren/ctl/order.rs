//! Commands for which the node's process restarts: `stop_app`, `start_app`, `reset`,
//! `join_cluster`.
//!
//! The node does not answer while it restarts, so the tool repeats the request until the node
//! confirms completion.

use tokio::time::{Instant, sleep, timeout_at};
use warren_admin_api::{Cause, Failure, ProcessRow, Request};
use warren_ctl::{Exit, Invocation, Next};

use super::{PAUSE, Parsed, call, show_banner};

/// A node process that has answered the tool.
pub(super) struct Reached {
    pub(super) address: String,
    process: ProcessRow,
    /// Whether the process runs on this machine. Then the tool notices when it ends.
    is_here: bool,
}

/// Finds the process of the node at `address`, or of the one whose address that node gives in
/// answer to `lookup`.
pub(super) async fn reach(
    invocation: &Invocation,
    address: &str,
    lookup: Option<Request>,
) -> Result<Reached, Failure> {
    let deadline = Instant::now() + invocation.timeout;
    let address = match lookup {
        Some(lookup) => invocation
            .resolved_address(&repeat(invocation, address, None, &lookup, deadline).await?)?,
        None => address.to_owned(),
    };
    let row = repeat(
        invocation,
        &address,
        None,
        &Request::new("process"),
        deadline,
    )
    .await?
    .pop();
    let process: ProcessRow = serde_json::from_value(row.unwrap_or_default()).unwrap_or_default();
    Ok(Reached {
        address,
        is_here: process.is_here(),
        process,
    })
}

/// Tells the stopped node that is to be forgotten to leave its cluster by itself. A cluster of two
/// cannot commit a node's removal without that node's vote.
pub(super) async fn ask_to_leave(invocation: &Invocation) -> Parsed {
    let deadline = Instant::now() + invocation.timeout;
    let called = reach(invocation, &invocation.own, invocation.node_lookup()).await?;
    let lookup = Request::new("find_node").with("name", invocation.request().name("node"));
    let leaving = reach(invocation, &called.address, Some(lookup)).await?;
    repeat(
        invocation,
        &leaving.address,
        Some(&leaving),
        &Request::new("reset"),
        deadline,
    )
    .await
}

/// Sends the command to the node, and waits until it is complete.
pub(super) async fn carry_out(invocation: &Invocation, reached: &Reached) -> Exit {
    show_banner(&mut invocation.banner());
    match invocation.judge(perform(invocation, reached).await) {
        Next::Exit(exit) | Next::Again(exit) | Next::AwaitEnd(_, exit) => exit,
    }
}

async fn perform(invocation: &Invocation, reached: &Reached) -> Parsed {
    let deadline = Instant::now() + invocation.timeout;
    let send = async |request: &Request| {
        repeat(
            invocation,
            &reached.address,
            Some(reached),
            request,
            deadline,
        )
        .await
    };
    // As in RabbitMQ, a running node can join too: the tool stops it, lets it join, and starts it
    // again.
    match send(invocation.request()).await {
        Err(Failure {
            kind: Cause::Usage, ..
        }) if invocation.is("join_cluster") => {}
        done => return done,
    }
    send(&Request::new("stop_app")).await?;
    let joined = send(invocation.request()).await;
    send(&Request::new("start_app")).await?;
    joined
}

/// Repeats the request while the node is starting, and while a process that was `reached` before is
/// restarting.
async fn repeat(
    invocation: &Invocation,
    address: &str,
    reached: Option<&Reached>,
    request: &Request,
    deadline: Instant,
) -> Parsed {
    loop {
        let answer = timeout_at(deadline, call(invocation, address, request, &mut None)).await;
        let answer = answer.map_err(|_| Failure::timed_out())?;
        match (answer.as_ref().map_err(|failure| failure.kind), reached) {
            (Err(Cause::Unreachable), Some(reached))
                if reached.is_here && !reached.process.is_here() =>
            {
                return Err(Failure::new(
                    Cause::Unavailable,
                    "the node's process has ended; see its log",
                ));
            }
            (Err(Cause::Unreachable), Some(_)) | (Err(Cause::Temporary), _)
                if Instant::now() + PAUSE < deadline => {}
            _ => return answer,
        }
        sleep(PAUSE).await;
    }
}

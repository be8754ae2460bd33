//! Commands for which the node's process restarts: `stop_app`, `start_app`, `reset`,
//! `join_cluster`.
//!
//! The node does not answer while it restarts, so the tool repeats the request until the node
//! confirms completion.

use tokio::time::{Instant, sleep, timeout_at};
use warren_api::call::{Call, FromRows as _};
use warren_api::{Cause, Failure, MemberRow};
use warren_ctl::{Exit, Invocation, Next, Procedure};
use warren_operations::cluster::lookup::FindNode;
use warren_operations::node::process::{IdentifyProcess, ProcessRow, Reset, StartApp, StopApp};

use super::{CallResult, RETRY_INTERVAL, call_and_collect_rows, print_banner_once};

/// A node process that has answered the tool.
pub(super) struct NodeProcess {
    pub(super) address: String,
    process_info: ProcessRow,
    /// Whether the process runs on this machine. Then the tool notices when it ends.
    is_local: bool,
}

impl NodeProcess {
    /// Whether the process ran on this machine and has exited.
    fn has_ended(&self) -> bool {
        self.is_local && !self.process_info.is_here()
    }
}

/// Finds the process of the node at `address`. With a `lookup`, first sends that request there, and
/// finds the process at the address in the answer instead.
pub(super) async fn find_process(
    invocation: &Invocation,
    address: &str,
    lookup: Option<FindNode>,
) -> Result<NodeProcess, Failure> {
    let deadline = Instant::now() + invocation.timeout;
    let address = match lookup {
        Some(lookup) => {
            let lookup = Call::of(&lookup);
            let rows = call_until_ready(invocation, address, None, &lookup, deadline).await?;
            invocation.resolved_address(MemberRow::from_rows(&rows)?)
        }
        None => address.to_owned(),
    };

    let question = Call::of(&IdentifyProcess {});
    let rows = call_until_ready(invocation, &address, None, &question, deadline).await?;
    let process_info = ProcessRow::from_rows(&rows).unwrap_or_default();
    Ok(NodeProcess {
        address,
        is_local: process_info.is_here(),
        process_info,
    })
}

/// Tells the stopped node that `forget_cluster_node` names to leave its cluster by itself. A
/// cluster of two cannot commit a node's removal without that node's vote.
pub(super) async fn ask_node_to_leave(invocation: &Invocation, name: &str) -> CallResult {
    let deadline = Instant::now() + invocation.timeout;
    let contact = find_process(invocation, &invocation.own, invocation.node_lookup()).await?;
    let lookup = FindNode {
        name: name.to_owned(),
    };
    let leaver = find_process(invocation, &contact.address, Some(lookup)).await?;

    let reset = Call::of(&Reset { force: false });
    call_until_ready(invocation, &leaver.address, Some(&leaver), &reset, deadline).await
}

/// Sends the command to the node, waits until it is complete, and returns what the tool prints.
pub(super) async fn run_restarting_command(invocation: &Invocation, node: &NodeProcess) -> Exit {
    print_banner_once(&mut invocation.banner());
    let result = send_command(invocation, node).await;
    match invocation.judge(result) {
        Next::Exit(exit) | Next::Again(exit) | Next::AwaitEnd(_, exit) => exit,
    }
}

/// Sends the command's request. As in RabbitMQ, `join_cluster` also works on a running node: the
/// tool stops the node, lets it join, and starts it again.
async fn send_command(invocation: &Invocation, node: &NodeProcess) -> CallResult {
    let deadline = Instant::now() + invocation.timeout;
    let send = async |request: &Call| {
        call_until_ready(invocation, &node.address, Some(node), request, deadline).await
    };

    let result = send(invocation.call()).await;
    let is_usage_error = matches!(&result, Err(failure) if failure.kind == Cause::Usage);
    let must_stop_first =
        is_usage_error && matches!(invocation.procedure(), Procedure::Join { .. });
    if !must_stop_first {
        return result;
    }

    send(&Call::of(&StopApp {})).await?;
    let join_result = send(invocation.call()).await;
    send(&Call::of(&StartApp {})).await?;
    join_result
}

/// Sends the request, and repeats it until the `deadline` while the node is starting. If the node
/// has answered before as `known_process`, also repeats it while the node is unreachable, because
/// that process is restarting.
async fn call_until_ready(
    invocation: &Invocation,
    address: &str,
    known_process: Option<&NodeProcess>,
    request: &Call,
    deadline: Instant,
) -> CallResult {
    loop {
        let answer = timeout_at(
            deadline,
            call_and_collect_rows(invocation, address, request, &mut None),
        )
        .await;
        let failure = match answer {
            Ok(Ok(rows)) => return Ok(rows),
            Ok(Err(failure)) => failure,
            Err(_elapsed) => return Err(Failure::timed_out()),
        };

        let is_unreachable = failure.kind == Cause::Unreachable;
        if is_unreachable && known_process.is_some_and(NodeProcess::has_ended) {
            let text = "the node's process has ended; see its log";
            return Err(Failure::new(Cause::Unavailable, text));
        }

        let is_restarting = is_unreachable && known_process.is_some();
        let may_succeed_later = is_restarting || failure.kind == Cause::Temporary;
        if !may_succeed_later || Instant::now() + RETRY_INTERVAL >= deadline {
            return Err(failure);
        }
        sleep(RETRY_INTERVAL).await;
    }
}

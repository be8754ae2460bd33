//! Handles requests while nodes are unreachable. A request waits for each such node at most once, and a 503 response
//! names the unreachable nodes.

use std::rc::Rc;

use futures_util::future::LocalBoxFuture;
use warren_admin::with_one_timeout;

use super::Api;
use super::answer::{Answer, Answered};

/// Runs a handler. If it answers [`Answer::unavailable`] while nodes are unreachable, the reason names them.
pub(super) async fn run(api: Rc<Api>, handler: LocalBoxFuture<'static, Answered>) -> Answered {
    let reason = match with_one_timeout(handler).await {
        Err(Answer { failure: Some(failure), .. }) if failure.is_retryable() => failure.text,
        other => return other,
    };
    let missing = unreachable(&api).join(", ");
    if missing.is_empty() {
        return Err(Answer::unavailable(reason));
    }
    let consequence = if api.admin.has_majority() { "" } else { ", so it has no majority" };
    Err(Answer::unavailable(format!("{reason}; this node cannot reach {missing}{consequence}")))
}

/// Fails with 503 if this node cannot reach a majority. Bulk changes need this check, because their response does not
/// report the outcome for each queue.
pub(super) fn need_majority(api: &Api) -> Result<(), Answer> {
    if api.admin.has_majority() {
        return Ok(());
    }
    Err(Answer::unavailable("no queue was changed"))
}

fn unreachable(api: &Api) -> Vec<String> {
    let running = api.admin.running();
    let mut names: Vec<String> = api.admin.nodes().into_values().collect();
    names.retain(|name| !running.contains(name));
    names.sort_unstable();
    names
}

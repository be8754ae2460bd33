//! Membership changes for durable queues.

use std::rc::Rc;

use super::Api;
use super::outage::need_majority;
use super::request::Call;
use super::response::{Handled, Response};
use warren_operations::dispatch;

fn is_member(api: &Api, node: &str) -> bool {
    api.broker.nodes().values().any(|known| known == node)
}

/// Adds or removes a queue's replica on the node that the body names.
pub(super) async fn change_one(api: Rc<Api>, call: Call, verb: &str) -> Handled {
    let request = call.request_with(verb, "node")?;
    if !is_member(&api, request.text("node")?) {
        return Err(Response::bad_request("Node is not a cluster member"));
    }
    api.change(&call, request).await
}

/// Grows or shrinks queues. The response is 204 even if that fails for some of them, so failures
/// are logged.
pub(super) async fn change_many(api: Rc<Api>, call: Call, verb: &str, body: &str) -> Handled {
    let request = call.request_with(verb, body)?.with("errors_only", true);
    if !is_member(&api, call.name("node")) {
        return Err(Response::not_found());
    }
    need_majority(&api)?;
    let failures = dispatch::perform(&api.broker, request).await?;
    if let Some(first) = failures.first() {
        tracing::warn!(queues = failures.len(), %first, "the replicas of some queues were not changed");
    }
    Ok(Response::done())
}

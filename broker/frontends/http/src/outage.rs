//! Handles requests while nodes are unreachable. A request waits for each such node at most once,
//! and a 503 response names the unreachable nodes.

use std::rc::Rc;

use futures_util::future::LocalBoxFuture;
use warren_api::caller::on_behalf_of;
use warren_model::name::UserName;
use warren_operations::outage::with_unreachable_nodes;
use warren_operations::peers::with_one_timeout;

use super::Api;
use super::response::{Handled, Response};

/// Runs a handler for this user. If it answers `Response::unavailable` while nodes are
/// unreachable, the reason names them.
pub(crate) async fn run(
    api: Rc<Api>,
    user: UserName,
    handler: LocalBoxFuture<'static, Handled>,
) -> Handled {
    let reason = match on_behalf_of(user, with_one_timeout(handler)).await {
        Err(Response {
            failure: Some(failure),
            ..
        }) if failure.is_retryable() => failure.text,
        other => return other,
    };
    let reason = with_unreachable_nodes(&api.broker, reason);
    Err(Response::unavailable(reason))
}

//! What the endpoints of policies and runtime parameters need beyond their verbs.

use std::rc::Rc;

use warren_api::Front;
use warren_operations::{definitions, policy_row};

use super::access::Access;
use super::request::Call;
use super::response::{Handled, Response};
use super::{Api, list, queues, verbs};

const BODY: &str = "pattern definition [apply-to] [priority]";

/// Any user may ask for this list without a permit, so its rows are rendered one at a time.
pub(super) async fn list(api: Rc<Api>, call: Call, operator: bool) -> Handled {
    let catalog = api.broker.catalog();
    let vhosts = queues::vhosts(&catalog, &call)?;
    let policies: Vec<_> = vhosts
        .iter()
        .flat_map(|vhost| catalog.policies(vhost, operator))
        .collect();
    list::answer(
        &call,
        policies,
        |policy| policy.submitted.name.as_str(),
        |policy| policy_row(policy, Front::Http),
    )
    .await
}

/// Sets a policy. RabbitMQ's response has no body, so only a request with `?explain=true` gets the
/// findings that say what the policy does.
pub(super) async fn put(api: Rc<Api>, call: Call, verb: &str, listing: &str) -> Handled {
    if !call.is_set("explain") {
        return verbs::put(api, call, verb, listing, BODY).await;
    }
    let request = call.request_with(verb, BODY)?.with("explain", true);
    let findings = api.rows(&call, request).await?;
    Ok(Response::json(&findings.into()))
}

/// A policymaker may neither lift a vhost's limits, nor have the next start bring back the
/// definitions' old users.
fn check_change(call: &Call) -> Result<(), Response> {
    match (call.name("component"), call.name("name")) {
        ("vhost-limits", _) | ("", definitions::HASH) => {
            Ok(Access::Administrator.check_tags(&call.caller())?)
        }
        _ => Ok(()),
    }
}

pub(super) async fn put_parameter(api: Rc<Api>, call: Call, listing: &str) -> Handled {
    check_change(&call)?;
    verbs::put(api, call, "set_parameter", listing, "value").await
}

pub(super) async fn delete_parameter(api: Rc<Api>, call: Call, listing: &str) -> Handled {
    check_change(&call)?;
    verbs::delete(api, call, "clear_parameter", listing).await
}

//! Replica status and membership changes for durable queues.

use std::rc::Rc;

use warren_admin_api::{Growth, Request};

use super::answer::{Answer, Answered};
use super::outage::need_majority;
use super::request::{Call, Fields};
use super::{Api, queues};

/// Lists a queue's replicas. One that does not respond has an empty string in place of each number.
pub(super) async fn status(api: Rc<Api>, call: Call) -> Answered {
    let queue = queues::known(&api.admin.catalog(), &call)?;
    let (vhost, queue) = (queue.vhost.to_string(), queue.name.to_string());
    let mut rows = api.admin.perform(Request::QuorumStatus { vhost, queue }).await?;
    for row in rows.iter_mut().filter_map(serde_json::Value::as_object_mut) {
        for value in row.values_mut().filter(|value| value.is_null()) {
            *value = "".into();
        }
    }
    Ok(Answer::json(&rows.into()))
}

/// The node named in the body, which must be a cluster member.
fn node(api: &Api, fields: &Fields) -> Result<String, Answer> {
    fields.need(&["node"])?;
    let node = fields.text("node")?;
    let is_known = api.admin.nodes().values().any(|known| known == node);
    let unknown = || Answer::bad_request("Node is not a cluster member");
    is_known.then(|| node.to_owned()).ok_or_else(unknown)
}

pub(super) async fn add(api: Rc<Api>, call: Call) -> Answered {
    let node = node(&api, &call.fields()?)?;
    let queue = queues::known(&api.admin.catalog(), &call)?;
    let (vhost, queue) = (queue.vhost.to_string(), queue.name.to_string());
    api.admin.perform(Request::AddMember { vhost, queue, node }).await?;
    Ok(Answer::done())
}

pub(super) async fn delete(api: Rc<Api>, call: Call) -> Answered {
    let node = node(&api, &call.fields()?)?;
    let queue = queues::known(&api.admin.catalog(), &call)?;
    let (vhost, queue) = (queue.vhost.to_string(), queue.name.to_string());
    api.admin.perform(Request::DeleteMember { vhost, queue, node }).await?;
    Ok(Answer::done())
}

/// The name of the node in the request's path.
fn named(api: &Api, call: &Call) -> Result<String, Answer> {
    let node = call.name("node");
    let is_known = api.admin.nodes().values().any(|known| known == node);
    is_known.then(|| node.to_owned()).ok_or_else(Answer::not_found)
}

pub(super) async fn grow(api: Rc<Api>, call: Call) -> Answered {
    let fields = call.fields()?;
    let pattern = |key| fields.text(key).map(|text| if text.is_empty() { ".*" } else { text }.to_owned());
    let growth = match fields.text("strategy")? {
        "" | "all" => Growth::All,
        "even" => Growth::Even,
        other => {
            return Err(Answer::bad_request(format!("strategy must be all or even, not {other}")));
        }
    };
    let request = Request::Grow {
        node: named(&api, &call)?,
        growth,
        vhost_pattern: pattern("vhost_pattern")?,
        queue_pattern: pattern("queue_pattern")?,
        errors_only: true,
    };
    change_many(&api, request).await
}

pub(super) async fn shrink(api: Rc<Api>, call: Call) -> Answered {
    let (node, errors_only) = (named(&api, &call)?, true);
    change_many(&api, Request::Shrink { node, errors_only }).await
}

/// Grows or shrinks queues. The response is 204 even if that fails for some of them, so failures are logged.
async fn change_many(api: &Api, request: Request) -> Answered {
    need_majority(api)?;
    let failures = api.admin.perform(request).await?;
    if let Some(first) = failures.first() {
        tracing::warn!(queues = failures.len(), %first, "the replicas of some queues were not changed");
    }
    Ok(Answer::done())
}

//! Endpoints for `warrenctl` features that RabbitMQ's API lacks.

use std::rc::Rc;
use std::sync::Arc;

use serde_json::json;
use warren_admin_api::{InspectCall, MigrateCall, Request};
use warren_core::metadata::{Access, Change, Vhost};

use crate::access::user_of;
use crate::answer::{Answer, Answered};
use crate::request::Call;
use crate::{Api, queues};

async fn ask(api: &Api, call: InspectCall) -> Answered {
    let rows = api.admin.perform(Request::Inspect(call)).await?;
    Ok(Answer::json(&rows.into()))
}

pub(crate) async fn events(api: Rc<Api>, _: Call) -> Answered {
    ask(&api, InspectCall::Events).await
}

pub(crate) async fn migrations(api: Rc<Api>, _: Call) -> Answered {
    let rows = api.admin.perform(Request::Migrate { vhost: None, call: MigrateCall::Status }).await?;
    Ok(Answer::json(&rows.into()))
}

/// The virtual host and name of the queue in the path, or 404.
fn named(api: &Api, call: &Call) -> Result<(String, String), Answer> {
    let queue = queues::known(&api.admin.catalog(), call)?;
    Ok((queue.vhost.to_string(), queue.name.to_string()))
}

pub(crate) async fn findings(api: Rc<Api>, call: Call) -> Answered {
    let (vhost, queue) = named(&api, &call)?;
    ask(&api, InspectCall::Queue { vhost, queue }).await
}

pub(crate) async fn settings(api: Rc<Api>, call: Call) -> Answered {
    let (vhost, queue) = named(&api, &call)?;
    ask(&api, InspectCall::Settings { vhost, queue }).await
}

/// Reports how the loss of a node would affect the queues.
pub(crate) async fn node_loss(api: Rc<Api>, call: Call) -> Answered {
    let node = call.name("node").to_owned();
    let rows = api.admin.perform(Request::Inspect(InspectCall::NodeLoss { node })).await?;
    let row = rows.into_iter().next();
    row.map(|row| Answer::json(&row)).ok_or_else(Answer::not_found)
}

async fn set_drained(api: &Api, call: &Call, draining: bool) -> Answered {
    let nodes = api.admin.nodes();
    let node = nodes.iter().find(|(_, name)| **name == *call.name("node"));
    let (node, _) = node.ok_or_else(Answer::not_found)?;
    api.admin.submit(Change::DrainNode { node: *node, draining }).await?;
    Ok(Answer::done())
}

/// Drains a node: it transfers its leaderships, disconnects its clients and accepts no new ones.
pub(crate) async fn drain(api: Rc<Api>, call: Call) -> Answered {
    set_drained(&api, &call, true).await
}

pub(crate) async fn revive(api: Rc<Api>, call: Call) -> Answered {
    set_drained(&api, &call, false).await
}

/// Transfers a queue's leadership to another replica.
pub(crate) async fn lead(api: Rc<Api>, call: Call) -> Answered {
    let (vhost, queue) = named(&api, &call)?;
    let fields = call.fields()?;
    fields.need(&["node"])?;
    let node = fields.text("node")?.to_owned();
    api.admin.perform(Request::TransferLeadership { vhost, queue, node }).await?;
    api.invalidate_caches().await;
    Ok(Answer::done())
}

/// Shows where a message with the given routing key and headers would be routed.
pub(crate) async fn route(api: Rc<Api>, call: Call) -> Answered {
    let fields = call.fields()?;
    let inspect = InspectCall::Route {
        vhost: call.name("vhost").to_owned(),
        exchange: call.exchange("exchange").to_owned(),
        routing_key: fields.text("routing_key")?.to_owned(),
        headers: fields.object("headers")?,
    };
    ask(&api, inspect).await
}

/// The user's permission patterns, by virtual host.
pub(crate) async fn rights(api: Rc<Api>, call: Call) -> Answered {
    let (user, catalog) = (user_of(&call)?, api.admin.catalog());
    let row = |vhost: &Arc<Vhost>| {
        let permission = catalog.permission(&user.name, &vhost.name)?;
        let text = |access| permission.text(access);
        Some(json!({
            "vhost": vhost.name.as_str(),
            "configure": text(Access::Configure),
            "write": text(Access::Write),
            "read": text(Access::Read),
        }))
    };
    Ok(Answer::json(&catalog.vhosts().filter_map(row).collect()))
}

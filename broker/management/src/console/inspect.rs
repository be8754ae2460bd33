//! Endpoints for `warrenctl` features that RabbitMQ's API lacks.

use std::rc::Rc;
use std::sync::Arc;

use serde_json::json;
use warren_core::metadata::{Access, Change, Vhost};

use crate::access::user_of;
use crate::answer::{Answer, Answered};
use crate::request::Call;
use crate::{Api, verbs};

/// Drains or revives a node. A drained node transfers its leaderships, disconnects its clients and accepts no new ones.
pub(crate) async fn drain(api: Rc<Api>, call: Call, draining: bool) -> Answered {
    let nodes = api.admin.nodes();
    let node = nodes.iter().find(|(_, name)| **name == *call.name("node"));
    let (node, _) = node.ok_or_else(Answer::not_found)?;
    api.admin.submit(Change::DrainNode { node: *node, draining }).await?;
    Ok(Answer::done())
}

/// Transfers a queue's leadership to another replica.
pub(crate) async fn lead(api: Rc<Api>, call: Call) -> Answered {
    verbs::run(api.clone(), call, "transfer_leadership", "node").await?;
    api.caches.invalidate();
    Ok(Answer::done())
}

/// Shows where a message with the given routing key and headers would be routed.
pub(crate) async fn route(api: Rc<Api>, call: Call) -> Answered {
    let request = call.request_with("route_message", "[routing_key] [headers]")?;
    Ok(Answer::json(&api.admin.perform(request).await?.into()))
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

//! Endpoints for `warrenctl` features that RabbitMQ's API lacks.

use std::rc::Rc;
use std::sync::Arc;

use serde_json::json;
use warren_machines::auth::PermissionSource;
use warren_machines::metadata::{Access, Change, Vhost};

use crate::access::user_of;
use crate::request::Call;
use crate::response::{Handled, Response};
use crate::{Api, verbs};
use warren_operations::dispatch;

/// Drains or revives a node. A drained node transfers its leaderships, disconnects its clients and
/// accepts no new ones.
pub(crate) async fn drain(api: Rc<Api>, call: Call, draining: bool) -> Handled {
    let nodes = api.broker.nodes();
    let node = nodes.iter().find(|(_, name)| **name == *call.name("node"));
    let (node, _) = node.ok_or_else(Response::not_found)?;
    api.broker
        .submit_rows(Change::DrainNode {
            node: *node,
            draining,
        })
        .await?;
    Ok(Response::done())
}

/// Transfers a queue's leadership to another replica.
pub(crate) async fn lead(api: Rc<Api>, call: Call) -> Handled {
    verbs::run(api.clone(), call, "transfer_leadership", "node").await?;
    api.broker.caches.invalidate();
    Ok(Response::done())
}

/// Shows where a message with the given routing key and headers would be routed.
pub(crate) async fn route(api: Rc<Api>, call: Call) -> Handled {
    let request = call.request_with("route_message", "[routing_key] [headers]")?;
    Ok(Response::json(
        &dispatch::perform(&api.broker, request).await?.into(),
    ))
}

/// The user's permission patterns, by virtual host. They are hints for hiding buttons: other
/// backends have no such patterns, so their users may be offered too much.
pub(crate) async fn rights(api: Rc<Api>, call: Call) -> Handled {
    let (user, catalog) = (user_of(&call)?, api.broker.catalog());
    let row = |vhost: &Arc<Vhost>| {
        let permission = match user.principal.rights {
            PermissionSource::Local => Some(catalog.permission(&user.principal.name, &vhost.name)?),
            _ if user.may_see_vhost(&vhost.name, &catalog) => None,
            _ => return None,
        };
        let text = |access| match &user.principal.rights {
            PermissionSource::Scopes(scopes) if !scopes.allows_any_name(&vhost.name, access) => "",
            _ => permission.map_or(".*", |permission| permission.pattern_text(access)),
        };
        Some(json!({
            "vhost": vhost.name.as_str(),
            "configure": text(Access::Configure),
            "write": text(Access::Write),
            "read": text(Access::Read),
        }))
    };
    Ok(Response::json(&catalog.vhosts().filter_map(row).collect()))
}

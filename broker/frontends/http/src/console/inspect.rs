//! Endpoints for `warrenctl` features that RabbitMQ's API lacks.

use std::rc::Rc;
use std::sync::Arc;

use serde_json::json;
use warren_machines::auth::PermissionSource;
use warren_machines::metadata::{Access, Vhost};

use crate::Api;
use crate::access::user_of;
use crate::request::Call;
use crate::response::{Handled, Response};
use warren_operations::dispatch;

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

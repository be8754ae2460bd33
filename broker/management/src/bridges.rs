//! Shovels and federation links. They are defined by runtime parameters and policies.

use std::rc::Rc;

use serde_json::json;
use warren_admin::bridges::{Listed, is_link_with_id, is_shovel_named};
use warren_admin_api::{BridgeCall, Request};
use warren_bridge::definition::{Bridge, SHOVEL, bridges, without_secrets};

use super::answer::{Answer, Answered};
use super::request::Call;
use super::{Api, list, queues};

async fn list_of(api: &Api, call: &Call, is_wanted: fn(&Listed) -> bool) -> Answered {
    let vhosts = queues::vhosts(&api.admin.catalog(), call)?;
    let mut listed = api.admin.list_bridges().await;
    listed.retain(|one| is_wanted(one) && vhosts.iter().any(|vhost| vhost == one.bridge.vhost.as_str()));
    list::answer(call, listed, |one| one.bridge.name.as_str(), Listed::row).await
}

pub(super) async fn shovels(api: Rc<Api>, call: Call) -> Answered {
    list_of(&api, &call, Listed::is_shovel).await
}

pub(super) async fn links(api: Rc<Api>, call: Call) -> Answered {
    list_of(&api, &call, |one| !one.is_shovel()).await
}

pub(super) async fn links_down(api: Rc<Api>, call: Call) -> Answered {
    list_of(&api, &call, |one| !one.is_shovel() && one.is_down()).await
}

pub(super) async fn shovel(api: Rc<Api>, call: Call) -> Answered {
    let (catalog, vhost, name) = (api.admin.catalog(), call.name("vhost"), call.name("shovel"));
    let parameter = catalog.parameter(vhost, SHOVEL, name).ok_or_else(Answer::not_found)?;
    let value = without_secrets(serde_json::from_str(&parameter.value).unwrap_or_default());
    let row = json!({"value": value, "vhost": vhost, "component": SHOVEL, "name": name});
    Ok(Answer::json(&row))
}

/// As in RabbitMQ, deleting a missing shovel succeeds.
pub(super) async fn delete_shovel(api: Rc<Api>, call: Call) -> Answered {
    let (vhost, name) = (call.name("vhost").to_owned(), call.name("shovel").to_owned());
    if api.admin.catalog().parameter(&vhost, SHOVEL, &name).is_some() {
        let force = false;
        let request = Request::Bridge(BridgeCall::DeleteShovel { vhost, name, force });
        api.admin.perform(request).await?;
    }
    Ok(Answer::done())
}

async fn restart(api: &Api, is_wanted: impl Fn(&Bridge) -> bool) -> Answered {
    let found = bridges(&api.admin.catalog()).into_iter().find(is_wanted);
    api.admin.restart_bridge(&found.ok_or_else(Answer::not_found)?).await?;
    Ok(Answer::done())
}

pub(super) async fn restart_shovel(api: Rc<Api>, call: Call) -> Answered {
    let (vhost, name) = (call.name("vhost"), call.name("shovel"));
    restart(&api, |bridge| is_shovel_named(bridge, vhost, name)).await
}

/// Ignores the node in the path: the link may have moved since it was listed.
pub(super) async fn restart_link(api: Rc<Api>, call: Call) -> Answered {
    let (vhost, id) = (call.name("vhost"), call.name("id"));
    restart(&api, |bridge| bridge.vhost.as_str() == vhost && is_link_with_id(bridge, id)).await
}

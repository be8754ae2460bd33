//! Shovels and federation links. They are defined by runtime parameters and policies.

use std::rc::Rc;

use serde_json::json;
use warren_bridge::definition::{SHOVEL_COMPONENT, without_secrets};

use super::Api;
use super::request::Call;
use super::response::{Handled, Response};
use warren_operations::dispatch;

pub(super) async fn shovel(api: Rc<Api>, call: Call) -> Handled {
    let (catalog, vhost, name) = (
        api.broker.catalog(),
        call.name("vhost"),
        call.name("shovel"),
    );
    let parameter = catalog
        .parameter(vhost, SHOVEL_COMPONENT, name)
        .ok_or_else(Response::not_found)?;
    let value = without_secrets(serde_json::from_str(&parameter.value).unwrap_or_default());
    let row = json!({"value": value, "vhost": vhost, "component": SHOVEL_COMPONENT, "name": name});
    Ok(Response::json(&row))
}

/// As in RabbitMQ, deleting a missing shovel succeeds.
pub(super) async fn delete_shovel(api: Rc<Api>, call: Call) -> Handled {
    if api
        .broker
        .catalog()
        .parameter(call.name("vhost"), SHOVEL_COMPONENT, call.name("shovel"))
        .is_some()
    {
        dispatch::perform(&api.broker, call.request("delete_shovel")).await?;
    }
    Ok(Response::done())
}

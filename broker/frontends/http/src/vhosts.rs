//! Virtual hosts and their limits.

use std::rc::Rc;
use std::sync::Arc;

use serde_json::{Value, json};
use warren_api::{Front, topology::VHOSTS};
use warren_directory::statistics::StatisticsTotals;
use warren_machines::metadata::{Catalog, VHOST_LIMIT_NAMES, Vhost};

use super::access::{may_list, user_of};
use super::request::Call;
use super::response::{Handled, Response};
use super::{Api, list, statistics, verbs};
use warren_operations::dispatch;
use warren_operations::node::facts;
use warren_operations::topology::listings;

fn known(catalog: &Catalog, call: &Call) -> Result<Arc<Vhost>, Response> {
    catalog
        .vhost(call.name("vhost"))
        .cloned()
        .ok_or_else(Response::not_found)
}

fn row(api: &Api, vhost: &Arc<Vhost>, metrics: Option<&StatisticsTotals>) -> Value {
    let mut row = Front::Http.row(VHOSTS, &listings::listed_vhost(&api.broker, vhost));
    let metrics = metrics.cloned().unwrap_or_default();
    row.extend(statistics::queue_totals(
        api,
        &metrics,
        api.broker.catalog().queue_count(&vhost.name),
    ));
    row.extend(metrics.traffic.to_json());
    row.insert(
        "message_stats".to_owned(),
        metrics.messages.to_json().into(),
    );
    // RabbitMQ does not have this field.
    row.insert("connections".to_owned(), metrics.clients.connections.into());
    Value::Object(row)
}

pub(super) async fn list(api: Rc<Api>, call: Call) -> Handled {
    let catalog = api.broker.catalog();
    let user = user_of(&call)?;
    let seen = catalog
        .vhosts()
        .filter(|vhost| may_list(user, &vhost.name, &catalog));
    let vhosts: Vec<&Arc<Vhost>> = seen.collect();
    let metrics =
        warren_operations::statistics::vhost_metrics(&api.broker, statistics::spans(&call)?).await;
    let row = |vhost: &&Arc<Vhost>| row(&api, vhost, metrics.get(vhost.name.as_str()));
    list::answer(&call, vhosts, |vhost| vhost.name.as_str(), row).await
}

pub(super) async fn one(api: Rc<Api>, call: Call) -> Handled {
    let catalog = api.broker.catalog();
    let vhost = known(&catalog, &call)?;
    let metrics =
        warren_operations::statistics::vhost_metrics(&api.broker, statistics::spans(&call)?).await;
    let row = row(&api, &vhost, metrics.get(vhost.name.as_str()));
    Ok(Response::json(&call.columns().select(row)))
}

pub(super) async fn put(api: Rc<Api>, call: Call) -> Handled {
    let fields = call.fields()?;
    let vhost = call.name("vhost").to_owned();
    let is_new = !api.broker.view().vhost_exists(&vhost);
    let queue_type = match (
        fields.text("default_queue_type")?,
        fields.text("defaultqueuetype")?,
    ) {
        ("undefined", _) => "",
        ("", other) => other,
        (named, _) => named,
    };
    if !queue_type.is_empty() && warren_machines::metadata::Kind::from_name(queue_type).is_none() {
        return Err(Response::bad_request(format!(
            "{queue_type} is not a valid queue type"
        )));
    }
    let is_given = |key: &str| fields.get(key).is_some();
    let request = call
        .request(if is_new {
            "add_vhost"
        } else {
            "update_vhost_metadata"
        })
        .with(
            "description",
            is_given("description").then_some(fields.text("description")?),
        )
        .with("tags", is_given("tags").then_some(fields.list("tags")?))
        .with(
            "default_queue_type",
            (is_new || is_given("default_queue_type")).then_some(queue_type),
        );
    if is_new
        || ["description", "tags", "default_queue_type"]
            .into_iter()
            .any(is_given)
    {
        dispatch::perform(&api.broker, request).await?;
    }
    let creator = &user_of(&call)?.principal;
    if is_new && creator.is_internal_user() {
        // The creator of a virtual host gets full permissions in it.
        let request = call
            .request("set_permissions")
            .with("user", creator.name.as_str());
        dispatch::perform(
            &api.broker,
            request
                .with("configure", ".*")
                .with("write", ".*")
                .with("read", ".*"),
        )
        .await?;
    }
    if is_given("tracing") {
        facts::trace(&api.broker, &vhost, fields.flag("tracing")?).await;
    }
    Ok(Response::put(is_new))
}

pub(super) async fn delete(api: Rc<Api>, call: Call) -> Handled {
    let vhost = known(&api.broker.catalog(), &call)?;
    call.check_body("delete")?;
    if vhost.is_protected {
        let name = &vhost.name;
        let text = format!(
            "Refusing to delete virtual host '{name}' because it is protected from deletion"
        );
        return Err(Response::error(412, "precondition_failed", text));
    }
    api.change(&call, call.request("delete_vhost")).await
}

pub(super) async fn protection(api: Rc<Api>, call: Call) -> Handled {
    let vhost = known(&api.broker.catalog(), &call)?;
    Ok(Response::json(
        &json!({"protected_from_deletion": vhost.is_protected}),
    ))
}

pub(super) async fn protect(api: Rc<Api>, call: Call, is_protected: bool) -> Handled {
    api.change(
        &call,
        call.request("update_vhost_metadata")
            .with("protected_from_deletion", is_protected),
    )
    .await
}

/// Only checks that the virtual host and the node exist: every virtual host already runs on every
/// node.
pub(super) async fn start(api: Rc<Api>, call: Call) -> Handled {
    known(&api.broker.catalog(), &call)?;
    let is_known = api
        .broker
        .nodes()
        .values()
        .any(|node| node == call.name("node"));
    is_known
        .then(Response::done)
        .ok_or_else(Response::not_found)
}

/// A monitor sees the limits of all virtual hosts.
pub(super) async fn limits(api: Rc<Api>, call: Call) -> Handled {
    let mut rows = api.rows(&call, call.request("list_vhost_limits")).await?;
    let (user, catalog) = (user_of(&call)?, api.broker.catalog());
    rows.retain(|row| may_list(user, row["vhost"].as_str().unwrap_or_default(), &catalog));
    verbs::listed(&call, rows, "vhost").await
}

/// Sets one limit, or clears it if `value` is `None`.
async fn change_limit(api: &Api, call: &Call, value: Option<i64>) -> Handled {
    let vhost = known(&api.broker.catalog(), call)?;
    let mut limits = vhost.limits.0.clone();
    let limit = call.name("limit").to_owned();
    match value {
        Some(value) => drop(limits.insert(limit, value)),
        None => drop(limits.remove(&limit)),
    }
    api.change(
        call,
        call.request("set_vhost_limits")
            .with("definition", json!(limits)),
    )
    .await
}

/// Checks that the limit in the path is among `known`, and reads its value from the body.
pub(super) fn limit_value(call: &Call, known: &[&str]) -> Result<i64, Response> {
    let limit = call.name("limit");
    if !known.contains(&limit) {
        let known = known.join(", ");
        return Err(Response::bad_request(format!(
            "{limit} is not a recognised limit; there are {known}"
        )));
    }
    let fields = call.fields()?;
    fields.need(&["value"])?;
    fields
        .integer("value")?
        .ok_or_else(|| Response::bad_request("value must be an integer"))
}

pub(super) async fn set_limit(api: Rc<Api>, call: Call) -> Handled {
    let value = limit_value(&call, VHOST_LIMIT_NAMES)?;
    change_limit(&api, &call, Some(value)).await
}

pub(super) async fn clear_limit(api: Rc<Api>, call: Call) -> Handled {
    change_limit(&api, &call, None).await
}

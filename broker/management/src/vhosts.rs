//! Virtual hosts and their limits.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use serde_json::{Map, Value, json};
use warren_admin_api::Request;
use warren_core::metadata::{Catalog, VHOST_LIMITS, Vhost};
use warren_runtime::statistics::VhostRow;

use super::access::{may_list, user_of};
use super::answer::{Answer, Answered};
use super::objects::fields;
use super::request::Call;
use super::{Api, figures, list};

fn known(catalog: &Catalog, call: &Call) -> Result<Arc<Vhost>, Answer> {
    catalog.vhost(call.name("vhost")).cloned().ok_or_else(Answer::not_found)
}

fn row(api: &Api, vhost: &Vhost, figures: Option<&VhostRow>) -> Value {
    let default_queue_type = match vhost.default_queue_type.as_str() {
        "" => api.admin.default_queue_type(),
        named => named,
    };
    let mut metadata = fields(json!({
        "description": vhost.description,
        "tags": vhost.tags,
        "default_queue_type": default_queue_type,
    }));
    let mut row = metadata.clone();
    if vhost.is_protected {
        metadata.insert("protected_from_deletion".to_owned(), true.into());
    }
    row.insert("name".to_owned(), vhost.name.as_str().into());
    row.insert("protected_from_deletion".to_owned(), vhost.is_protected.into());
    row.insert("metadata".to_owned(), metadata.into());
    row.insert("tracing".to_owned(), api.admin.is_traced(&vhost.name).into());
    let running = api.admin.running();
    let mut state: Map<String, Value> = Map::new();
    for node in api.admin.nodes().into_values() {
        let text = if running.contains(&node) { "running" } else { "nodedown" };
        state.insert(node, text.into());
    }
    row.insert("cluster_state".to_owned(), state.into());
    let figures = figures.cloned().unwrap_or_default();
    figures.lengths.write(&mut row);
    figures.traffic.write(&mut row);
    row.insert("message_stats".to_owned(), figures.messages.to_json());
    Value::Object(row)
}

pub(super) async fn list(api: Rc<Api>, call: Call) -> Answered {
    let catalog = api.admin.catalog();
    let user = user_of(&call)?;
    let seen = catalog.vhosts().filter(|vhost| may_list(user, &vhost.name, &catalog));
    let vhosts: Vec<&Arc<Vhost>> = seen.collect();
    let figures = api.vhost_figures(figures::spans(&call)?).await;
    let row = |vhost: &&Arc<Vhost>| row(&api, vhost, figures.get(vhost.name.as_str()));
    list::answer(&call, vhosts, |vhost| vhost.name.as_str(), row).await
}

pub(super) async fn one(api: Rc<Api>, call: Call) -> Answered {
    let catalog = api.admin.catalog();
    let vhost = known(&catalog, &call)?;
    let figures = api.vhost_figures(figures::spans(&call)?).await;
    let row = row(&api, &vhost, figures.get(vhost.name.as_str()));
    Ok(Answer::json(&list::Columns::of(&call).of_row(row)))
}

pub(super) async fn put(api: Rc<Api>, call: Call) -> Answered {
    let fields = call.fields()?;
    let vhost = call.name("vhost").to_owned();
    let is_new = !api.admin.view().vhost_exists(&vhost);
    let queue_type = match (fields.text("default_queue_type")?, fields.text("defaultqueuetype")?) {
        ("undefined", _) => "",
        ("", other) => other,
        (named, _) => named,
    };
    if !queue_type.is_empty() && warren_core::metadata::Kind::from_name(queue_type).is_none() {
        return Err(Answer::bad_request(format!("{queue_type} is not a valid queue type")));
    }
    let (description, tags) = (fields.text("description")?.to_owned(), fields.list("tags")?);
    let default_queue_type = queue_type.to_owned();
    let is_given = |key: &str| fields.get(key).is_some();
    if is_new {
        let request = Request::AddVhost { vhost: vhost.clone(), description, tags, default_queue_type };
        api.admin.perform(request).await?;
        // The creator of a virtual host gets full permissions in it.
        let everything = || ".*".to_owned();
        let request = Request::SetPermissions {
            vhost: vhost.clone(),
            user: user_of(&call)?.name.to_string(),
            configure: everything(),
            write: everything(),
            read: everything(),
        };
        api.admin.perform(request).await?;
    } else if ["description", "tags", "default_queue_type"].into_iter().any(is_given) {
        let request = Request::UpdateVhost {
            vhost: vhost.clone(),
            description: is_given("description").then_some(description),
            tags: is_given("tags").then_some(tags),
            default_queue_type: is_given("default_queue_type").then_some(default_queue_type),
            protected: None,
        };
        api.admin.perform(request).await?;
    }
    if is_given("tracing") {
        api.admin.trace(&vhost, fields.flag("tracing")?).await;
    }
    Ok(Answer::put(is_new))
}

pub(super) async fn delete(api: Rc<Api>, call: Call) -> Answered {
    let vhost = known(&api.admin.catalog(), &call)?;
    if vhost.is_protected {
        let name = &vhost.name;
        let text = format!("Refusing to delete virtual host '{name}' because it is protected from deletion");
        return Err(Answer::error(412, "precondition_failed", text));
    }
    let vhost = vhost.name.to_string();
    api.admin.perform(Request::DeleteVhost { vhost }).await?;
    Ok(Answer::done())
}

pub(super) async fn protection(api: Rc<Api>, call: Call) -> Answered {
    let vhost = known(&api.admin.catalog(), &call)?;
    Ok(Answer::json(&json!({"protected_from_deletion": vhost.is_protected})))
}

async fn set_protection(api: &Api, call: &Call, protected: bool) -> Answered {
    let vhost = known(&api.admin.catalog(), call)?.name.to_string();
    let request = Request::UpdateVhost {
        vhost,
        description: None,
        tags: None,
        default_queue_type: None,
        protected: Some(protected),
    };
    api.admin.perform(request).await?;
    Ok(Answer::done())
}

pub(super) async fn protect(api: Rc<Api>, call: Call) -> Answered {
    set_protection(&api, &call, true).await
}

pub(super) async fn unprotect(api: Rc<Api>, call: Call) -> Answered {
    set_protection(&api, &call, false).await
}

/// Only checks that the virtual host and the node exist: every virtual host already runs on every node.
pub(super) async fn start(api: Rc<Api>, call: Call) -> Answered {
    known(&api.admin.catalog(), &call)?;
    let is_known = api.admin.nodes().values().any(|node| node == call.name("node"));
    is_known.then(Answer::done).ok_or_else(Answer::not_found)
}

pub(super) async fn limits(api: Rc<Api>, call: Call) -> Answered {
    let catalog = api.admin.catalog();
    let (user, named) = (user_of(&call)?, call.name("vhost"));
    if !named.is_empty() {
        known(&catalog, &call)?;
    }
    let limited = catalog
        .vhosts()
        .filter(|vhost| (named.is_empty() || *vhost.name == *named) && may_list(user, &vhost.name, &catalog));
    let limited: Vec<_> = limited.filter(|vhost| !vhost.limits.0.is_empty()).collect();
    let row = |vhost: &&Arc<Vhost>| json!({"vhost": vhost.name.as_str(), "value": vhost.limits.0});
    list::answer(&call, limited, |vhost| vhost.name.as_str(), row).await
}

/// Sets one limit, or clears it if `value` is `None`.
async fn change_limit(api: &Api, call: &Call, value: Option<i64>) -> Answered {
    let vhost = known(&api.admin.catalog(), call)?;
    let mut limits: BTreeMap<String, i64> = vhost.limits.0.clone();
    let limit = call.name("limit").to_owned();
    match value {
        Some(value) => drop(limits.insert(limit, value)),
        None => drop(limits.remove(&limit)),
    }
    let request = Request::SetVhostLimits { vhost: vhost.name.to_string(), limits: json!(limits).to_string() };
    api.admin.perform(request).await?;
    Ok(Answer::done())
}

/// Checks that the limit in the path is among `known`, and reads its value from the body.
pub(super) fn limit_value(call: &Call, known: &[&str]) -> Result<i64, Answer> {
    let limit = call.name("limit");
    if !known.contains(&limit) {
        let known = known.join(", ");
        return Err(Answer::bad_request(format!("{limit} is not a recognised limit; there are {known}")));
    }
    let fields = call.fields()?;
    fields.need(&["value"])?;
    fields.integer("value")?.ok_or_else(|| Answer::bad_request("value must be an integer"))
}

pub(super) async fn set_limit(api: Rc<Api>, call: Call) -> Answered {
    let value = limit_value(&call, VHOST_LIMITS)?;
    change_limit(&api, &call, Some(value)).await
}

pub(super) async fn clear_limit(api: Rc<Api>, call: Call) -> Answered {
    change_limit(&api, &call, None).await
}

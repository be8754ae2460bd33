//! Policies, operator policies and runtime parameters.

use std::rc::Rc;

use serde_json::{Value, json};
use warren_admin::definitions;
use warren_admin_api::Request;
use warren_core::metadata::Catalog;

use super::access::{Access, may_see, user_of};
use super::answer::{Answer, Answered};
use super::request::Call;
use super::{Api, list, objects, queues};

async fn list_of(api: &Api, call: &Call, operator: bool) -> Answered {
    let catalog = api.admin.catalog();
    let vhosts = queues::vhosts(&catalog, call)?;
    let policies: Vec<_> = vhosts.iter().flat_map(|vhost| catalog.policies(vhost, operator)).collect();
    list::answer(call, policies, |policy| policy.set.name.as_str(), |policy| objects::policy(policy)).await
}

fn found(catalog: &Catalog, call: &Call, operator: bool) -> Result<Value, Answer> {
    let mut policies = catalog.policies(call.name("vhost"), operator);
    let found = policies.find(|policy| policy.set.name == call.name("policy"));
    found.map(|policy| objects::policy(policy)).ok_or_else(Answer::not_found)
}

async fn put_one(api: &Api, call: &Call, operator: bool) -> Answered {
    let catalog = api.admin.catalog();
    catalog.vhost(call.name("vhost")).ok_or_else(|| Answer::missing("vhost_not_found"))?;
    let fields = call.fields()?;
    fields.need(&["pattern", "definition"])?;
    let apply_to = match fields.text("apply-to")? {
        "" => "all",
        apply_to => apply_to,
    };
    let request = Request::SetPolicy {
        vhost: call.name("vhost").to_owned(),
        name: call.name("policy").to_owned(),
        operator,
        pattern: fields.text("pattern")?.to_owned(),
        apply_to: apply_to.to_owned(),
        priority: fields.integer("priority")?.unwrap_or(0),
        definition: Value::Object(fields.object("definition")?).to_string(),
    };
    api.admin.perform(request).await?;
    Ok(Answer::put(found(&catalog, call, operator).is_err()))
}

async fn delete_one(api: &Api, call: &Call, operator: bool) -> Answered {
    found(&api.admin.catalog(), call, operator)?;
    let (vhost, name) = (call.name("vhost").to_owned(), call.name("policy").to_owned());
    api.admin.perform(Request::ClearPolicy { vhost, name, operator }).await?;
    Ok(Answer::done())
}

pub(super) async fn list(api: Rc<Api>, call: Call) -> Answered {
    list_of(&api, &call, false).await
}

pub(super) async fn list_operators(api: Rc<Api>, call: Call) -> Answered {
    list_of(&api, &call, true).await
}

pub(super) async fn one(api: Rc<Api>, call: Call) -> Answered {
    Ok(Answer::json(&found(&api.admin.catalog(), &call, false)?))
}

pub(super) async fn one_operators(api: Rc<Api>, call: Call) -> Answered {
    Ok(Answer::json(&found(&api.admin.catalog(), &call, true)?))
}

pub(super) async fn put(api: Rc<Api>, call: Call) -> Answered {
    put_one(&api, &call, false).await
}

pub(super) async fn put_operators(api: Rc<Api>, call: Call) -> Answered {
    put_one(&api, &call, true).await
}

pub(super) async fn delete(api: Rc<Api>, call: Call) -> Answered {
    delete_one(&api, &call, false).await
}

pub(super) async fn delete_operators(api: Rc<Api>, call: Call) -> Answered {
    delete_one(&api, &call, true).await
}

/// The vhost-scoped parameters that match the path. As in RabbitMQ, a virtual host's limits appear as a parameter.
fn parameter_rows(catalog: &Catalog, call: &Call) -> Result<Vec<Value>, Answer> {
    let user = user_of(call)?;
    let row = |vhost: &str, component: &str, name: &str, value: Value| json!({"vhost": vhost, "component": component, "name": name, "value": value});
    let kept = catalog.parameters().filter(|(vhost, ..)| !vhost.is_empty());
    let kept = kept.map(|(vhost, component, name, value)| {
        row(vhost, component, name, serde_json::from_str(value).unwrap_or_default())
    });
    let limited = catalog.vhosts().filter(|vhost| !vhost.limits.0.is_empty());
    let limits = limited.map(|vhost| row(&vhost.name, "vhost-limits", "limits", json!(vhost.limits.0)));
    let is_meant = |row: &Value| {
        let fits = |key| call.name(key).is_empty() || row[key] == call.name(key);
        fits("component")
            && fits("vhost")
            && fits("name")
            && may_see(user, row["vhost"].as_str().unwrap_or_default(), catalog)
    };
    Ok(kept.chain(limits).filter(is_meant).collect())
}

pub(super) async fn parameters(api: Rc<Api>, call: Call) -> Answered {
    let catalog = api.admin.catalog();
    if !call.name("vhost").is_empty() {
        catalog.vhost(call.name("vhost")).ok_or_else(Answer::not_found)?;
    }
    let rows = parameter_rows(&catalog, &call)?;
    list::answer(&call, rows, |row| row["name"].as_str().unwrap_or_default(), Value::clone).await
}

pub(super) async fn parameter(api: Rc<Api>, call: Call) -> Answered {
    let rows = parameter_rows(&api.admin.catalog(), &call)?;
    Ok(Answer::json(rows.first().ok_or_else(Answer::not_found)?))
}

/// A policymaker may neither lift a vhost's limits, nor have the next start bring back the definitions' old users.
fn check_change(api: &Api, call: &Call) -> Result<(), Answer> {
    match (call.name("component"), call.name("name")) {
        ("vhost-limits", _) | ("", definitions::HASH) => {
            Access::Administrator.check(user_of(call)?, call, &api.admin.catalog())
        }
        _ => Ok(()),
    }
}

pub(super) async fn put_parameter(api: Rc<Api>, call: Call) -> Answered {
    check_change(&api, &call)?;
    let catalog = api.admin.catalog();
    catalog.vhost(call.name("vhost")).ok_or_else(|| Answer::missing("vhost_not_found"))?;
    let is_new = parameter_rows(&catalog, &call)?.is_empty();
    let fields = call.fields()?;
    fields.need(&["value"])?;
    let request = Request::SetParameter {
        vhost: call.name("vhost").to_owned(),
        component: call.name("component").to_owned(),
        name: call.name("name").to_owned(),
        value: fields.0["value"].to_string(),
        setter: Some(user_of(&call)?.name.to_string()),
    };
    api.admin.perform(request).await?;
    Ok(Answer::put(is_new))
}

pub(super) async fn delete_parameter(api: Rc<Api>, call: Call) -> Answered {
    check_change(&api, &call)?;
    if parameter_rows(&api.admin.catalog(), &call)?.is_empty() {
        return Err(Answer::not_found());
    }
    let request = Request::ClearParameter {
        vhost: call.name("vhost").to_owned(),
        component: call.name("component").to_owned(),
        name: call.name("name").to_owned(),
    };
    api.admin.perform(request).await?;
    Ok(Answer::done())
}

/// The global parameters, including the read-only cluster id.
fn global_rows(catalog: &Catalog) -> Vec<Value> {
    let kept = catalog.parameters().filter(|(vhost, component, ..)| vhost.is_empty() && component.is_empty());
    let kept = kept.map(
        |(_, _, name, value)| json!({"name": name, "value": serde_json::from_str::<Value>(value).unwrap_or_default()}),
    );
    let id = json!({"name": "internal_cluster_id", "value": format!("rabbitmq-cluster-id-{}", catalog.cluster_id())});
    kept.chain([id]).collect()
}

fn global(catalog: &Catalog, call: &Call) -> Result<Value, Answer> {
    let found = global_rows(catalog).into_iter().find(|row| row["name"] == call.name("name"));
    found.ok_or_else(Answer::not_found)
}

pub(super) async fn global_parameters(api: Rc<Api>, call: Call) -> Answered {
    let rows = global_rows(&api.admin.catalog());
    list::answer(&call, rows, |row| row["name"].as_str().unwrap_or_default(), Value::clone).await
}

pub(super) async fn global_parameter(api: Rc<Api>, call: Call) -> Answered {
    Ok(Answer::json(&global(&api.admin.catalog(), &call)?))
}

pub(super) async fn put_global_parameter(api: Rc<Api>, call: Call) -> Answered {
    check_change(&api, &call)?;
    let is_new = global(&api.admin.catalog(), &call).is_err();
    let fields = call.fields()?;
    fields.need(&["value"])?;
    let request = Request::SetParameter {
        vhost: String::new(),
        component: String::new(),
        name: call.name("name").to_owned(),
        value: fields.0["value"].to_string(),
        setter: None,
    };
    api.admin.perform(request).await?;
    Ok(Answer::put(is_new))
}

pub(super) async fn delete_global_parameter(api: Rc<Api>, call: Call) -> Answered {
    check_change(&api, &call)?;
    global(&api.admin.catalog(), &call)?;
    let request =
        Request::ClearParameter { vhost: String::new(), component: String::new(), name: call.name("name").to_owned() };
    api.admin.perform(request).await?;
    Ok(Answer::done())
}

//! Virtual hosts, their limits, policies and parameters: set, cleared and listed.

use serde_json::{Value, json};
use warren_api::{Cause, Front, Request};
use warren_bridge::definition::{SHOVEL_COMPONENT, validation_errors};
use warren_bridge::owner::parameter_refusals;
use warren_machines::auth::{BridgeOwner, HttpCaller};
use warren_machines::metadata::{
    ApplyTo, Change, Limits, Parameter, Policy, SetPolicy, VHOST_LIMIT_NAMES, VhostAttributes,
    VhostDefaults,
};
use warren_model::name::VhostName;

use crate::bridges;
use crate::cluster::listings;
use crate::{Broker, Failure, Rows, json};

/// Component and name of the runtime parameter that holds a vhost's limits in RabbitMQ.
const LIMITS_OF_VHOST: (&str, &str) = ("vhost-limits", "limits");

/// Succeeds whether or not the vhost is new.
pub(crate) async fn add_vhost(broker: &Broker, request: &Request) -> Rows {
    let vhost = request.name("vhost");
    if broker.view.vhost_exists(vhost) {
        return Ok(Vec::new());
    }
    check_queue_type(request.name("default_queue_type"))?;
    let room = broker
        .view
        .catalog()
        .check_cluster_vhost_limit(vhost, broker.info.vhosts_max);
    room.map_err(|refusal| Failure::new(Cause::Usage, refusal.to_string()))?;
    let describe = VhostAttributes {
        name: vhost.into(),
        description: request.name("description").to_owned(),
        tags: request.names("tags"),
        default_queue_type: request.name("default_queue_type").to_owned(),
        is_protected: false,
        defaults: broker.info.rules.defaults(vhost),
    };
    broker.submit_rows(Change::AddVhost(describe)).await
}

/// What the request does not name stays unchanged.
pub(crate) fn update_vhost(broker: &Broker, request: &Request) -> Result<Change, Failure> {
    let known = broker
        .view
        .vhost(request.name("vhost"))
        .ok_or_else(|| no_vhost(request.name("vhost")))?;
    let default_queue_type = request
        .optional("default_queue_type")
        .unwrap_or(&known.default_queue_type);
    check_queue_type(default_queue_type)?;
    Ok(Change::SetVhost(VhostAttributes {
        defaults: VhostDefaults::default(),
        name: known.name.clone(),
        description: request
            .optional("description")
            .unwrap_or(&known.description)
            .to_owned(),
        tags: request
            .parse::<Option<_>>("tags")?
            .unwrap_or_else(|| known.tags.clone()),
        default_queue_type: default_queue_type.to_owned(),
        is_protected: request
            .parse::<Option<_>>("protected_from_deletion")?
            .unwrap_or(known.is_protected),
    }))
}

pub(crate) fn delete_vhost(broker: &Broker, vhost: &str) -> Result<Change, Failure> {
    let missing = |_| Failure::invalid(format!("virtual host '{vhost}' does not exist"));
    Ok(Change::DeleteVhost {
        name: known_vhost(broker, vhost).map_err(missing)?,
    })
}

pub(crate) fn list_vhost_limits(broker: &Broker, request: &Request) -> Rows {
    if let Some(vhost) = request.optional("vhost") {
        known_vhost(broker, vhost)?;
    }
    Ok(broker
        .view
        .catalog()
        .vhosts()
        .filter_map(|of| limits_row(request, "vhost", &of.name, &of.limits))
        .collect())
}

/// Replaces all limits of the vhost with those in the field `key`.
pub(crate) fn set_vhost_limits(
    broker: &Broker,
    request: &Request,
    key: &str,
) -> Result<Change, Failure> {
    let vhost = known_vhost(broker, request.name("vhost"))?;
    Ok(Change::SetVhostLimits {
        vhost,
        limits: limits_of(request, key, VHOST_LIMIT_NAMES)?,
    })
}

pub(crate) fn list_policies(broker: &Broker, request: &Request, operator: bool) -> Rows {
    let (vhost, catalog) = (
        known_vhost(broker, request.name("vhost"))?,
        broker.view.catalog(),
    );
    let mut policies: Vec<_> = catalog.policies(&vhost, operator).collect();
    policies.retain(|policy| request.selects("policy", &policy.submitted.name));
    policies.sort_by_key(|policy| policy.submitted.priority);
    Ok(policies
        .iter()
        .map(|policy| json(&policy_row(policy, request.front)))
        .collect())
}

/// The policies that match a queue or an exchange, the effective one first.
pub(crate) fn matching_policies(broker: &Broker, request: &Request) -> Rows {
    let (vhost, name, catalog) = (
        request.name("vhost"),
        request.name("name"),
        broker.view.catalog(),
    );
    let mut policies: Vec<_> = catalog.policies(vhost, false).collect();
    if request.name("object_type") == "exchange" {
        let missing = || Failure::invalid(format!("no exchange '{name}' in vhost '{vhost}'"));
        catalog.exchange(vhost, name).ok_or_else(missing)?;
        policies.retain(|policy| policy.matches_exchange(name));
    } else {
        let kind = listings::queue(broker, vhost, name, Cause::Invalid)?.kind;
        policies.retain(|policy| policy.matches_queue(kind, name));
    }
    policies.sort_by_key(|policy| std::cmp::Reverse(policy.submitted.priority));
    Ok(policies
        .iter()
        .map(|policy| json(&policy_row(policy, request.front)))
        .collect())
}

/// The policy that a request wants to set, if it is valid and there is room for it.
pub(crate) fn requested_policy(
    broker: &Broker,
    request: &Request,
    operator: bool,
) -> Result<SetPolicy, Failure> {
    let apply_to = match (request.front, request.text("apply-to")?) {
        (Front::Tool, _) => request.name("apply_to"),
        (Front::Http, "") => "all",
        (Front::Http, named) => named,
    };
    let set = SetPolicy {
        name: request.name("policy").to_owned(),
        operator,
        pattern: request.text("pattern")?.to_owned(),
        priority: request.integer("priority")?.unwrap_or(0),
        definition: match document(request, "definition")? {
            Value::Object(definition) => definition,
            _ if request.front == Front::Http => request.object("definition")?,
            other => return Err(invalid(format!("definition must be a dictionary: {other}"))),
        },
        apply_to: ApplyTo::from_name(apply_to)
            .ok_or_else(|| invalid(ApplyTo::unknown_value_error(apply_to)))?,
        vhost: known_vhost(broker, request.name("vhost"))?,
    };
    set.validate()
        .map_err(|refusal| Failure::refused(refusal.to_string()))?;
    check_room_for(broker, &set)?;
    Ok(set)
}

pub(crate) fn clear_policy(
    broker: &Broker,
    request: &Request,
    operator: bool,
) -> Result<Change, Failure> {
    let vhost = known_vhost(broker, request.name("vhost"))?;
    Ok(Change::ClearPolicy {
        vhost,
        name: request.name("policy").to_owned(),
        operator,
    })
}

/// The parameters of vhosts. As in RabbitMQ, a vhost's limits appear as a parameter.
pub(crate) fn list_parameters(broker: &Broker, request: &Request) -> Rows {
    if let Some(vhost) = request.optional("vhost") {
        known_vhost(broker, vhost)?;
    }
    let catalog = broker.view.catalog();
    // Values can be large, so those that the caller may not see are not even parsed.
    let row = |vhost: &str, (component, name): (&str, &str), value: &str| {
        let names = [("vhost", vhost), ("component", component), ("name", name)];
        let is_visible = request
            .caller
            .as_ref()
            .is_none_or(|caller| caller.may_see_vhost(vhost, &catalog));
        (is_visible && names.iter().all(|(key, name)| request.selects(key, name))).then(|| {
            json(&json!({"vhost": vhost, "component": component, "name": name, "value": shown(request, value)}))
        })
    };
    let kept = catalog.parameters().filter(|(vhost, ..)| !vhost.is_empty());
    let kept =
        kept.filter_map(|(vhost, component, name, value)| row(vhost, (component, name), value));
    let limited = catalog.vhosts().filter(|vhost| !vhost.limits.0.is_empty());
    Ok(kept
        .chain(
            limited.filter_map(|vhost| row(&vhost.name, LIMITS_OF_VHOST, &json(&vhost.limits.0))),
        )
        .collect())
}

/// The HTTP API also shows the cluster's id, as a read-only parameter.
pub(crate) fn list_global_parameters(broker: &Broker, request: &Request) -> Vec<String> {
    let catalog = broker.view.catalog();
    let id = json(&format!("rabbitmq-cluster-id-{}", catalog.cluster_id()));
    let id = (request.front == Front::Http).then_some(("internal_cluster_id", id.as_str()));
    let kept = catalog
        .parameters()
        .filter(|(vhost, component, ..)| vhost.is_empty() && component.is_empty());
    let all = kept.map(|(.., name, value)| (name, value)).chain(id);
    let selected = all.filter(|(name, _)| request.selects("name", name));
    selected
        .map(|(name, value)| json(&json!({"name": name, "value": shown(request, value)})))
        .collect()
}

/// A global parameter has neither vhost nor component.
pub(crate) async fn set_parameter(broker: &Broker, request: &Request) -> Rows {
    let [vhost, component, name] =
        ["vhost", "component", "name"].map(|key| request.name(key).to_owned());
    if (&*component, &*name) == LIMITS_OF_VHOST {
        return broker
            .submit_rows(set_vhost_limits(broker, request, "value")?)
            .await;
    }
    let value = document(request, "value")?.to_string();
    let mut parameter = Parameter {
        vhost: vhost.into(),
        component,
        name,
        value,
        ..Parameter::default()
    };
    if !(parameter.component.is_empty() && parameter.vhost.is_empty()) {
        check_bridge(broker, &mut parameter, request.caller.as_ref()).await?;
    }
    broker.submit_rows(Change::SetParameter(parameter)).await
}

pub(crate) fn clear_parameter(broker: &Broker, request: &Request) -> Result<Change, Failure> {
    let [vhost, component, name] =
        ["vhost", "component", "name"].map(|key| request.name(key).to_owned());
    let has_limits = broker
        .view
        .vhost(&vhost)
        .is_some_and(|vhost| !vhost.limits.0.is_empty());
    if (&*component, &*name) == LIMITS_OF_VHOST && has_limits {
        return Ok(Change::SetVhostLimits {
            vhost: vhost.into(),
            limits: Limits::default(),
        });
    }
    if component == SHOVEL_COMPONENT {
        bridges::check_not_internal(broker, &vhost, &name)?;
    }
    Ok(Change::ClearParameter {
        vhost: vhost.into(),
        component,
        name,
    })
}

/// Validates a shovel, an upstream or a set of upstreams, and limits it to the permissions of
/// an `owner` who is no administrator. Refuses other components, because nothing would read
/// their parameters.
async fn check_bridge(
    broker: &Broker,
    parameter: &mut Parameter,
    owner: Option<&HttpCaller>,
) -> Result<(), Failure> {
    known_vhost(broker, &parameter.vhost)?;
    let unknown = || invalid(format!("component {} not found", parameter.component));
    let mut faults = validation_errors(parameter).ok_or_else(unknown)?;
    if let Some(tenant) = owner.filter(|owner| !owner.has_tag("administrator")) {
        parameter.user = Some(BridgeOwner::from_principal(&tenant.principal));
        faults.extend(parameter_refusals(&broker.logins(), &broker.view, parameter, tenant).await);
    }
    if faults.is_empty() {
        Ok(())
    } else {
        Err(invalid(faults.join("\n")))
    }
}

/// Refuses a new policy if its virtual host has used up its share of the memory for declared
/// objects.
fn check_room_for(broker: &Broker, set: &SetPolicy) -> Result<(), Failure> {
    let (catalog, max) = (broker.view.catalog(), broker.info.topology_bytes_max);
    let mut known = catalog.policies(&set.vhost, set.operator);
    if known.any(|known| known.submitted.name == set.name)
        || catalog.topology_memory(&set.vhost).has_room(max)
    {
        return Ok(());
    }
    let text = format!(
        "queues, exchanges, bindings and policies take all of limits.client_memory_max ({max} \
         bytes)"
    );
    Err(Failure::invalid(text))
}

pub(crate) fn known_vhost(broker: &Broker, vhost: &str) -> Result<VhostName, Failure> {
    let known = broker.view.vhost(vhost);
    known
        .map(|vhost| vhost.name.clone())
        .ok_or_else(|| no_vhost(vhost))
}

pub fn policy_row(Policy { submitted, .. }: &Policy, front: Front) -> Value {
    json!({
        "vhost": submitted.vhost.as_str(),
        "name": submitted.name,
        "pattern": submitted.pattern,
        "apply-to": submitted.apply_to.name(),
        "definition": front.document(submitted.definition.clone().into()),
        "priority": submitted.priority,
    })
}

/// The row of the `owner` (a vhost or a user) called `name`, if the request selects it and it has
/// limits.
pub(crate) fn limits_row(
    request: &Request,
    owner: &str,
    name: &str,
    limits: &Limits,
) -> Option<String> {
    let column = if request.front == Front::Tool {
        "limits"
    } else {
        "value"
    };
    let row = || json(&json!({owner: name, column: request.front.document(json!(limits.0))}));
    (request.selects(owner, name) && !limits.0.is_empty()).then(row)
}

/// A parameter's stored value, as the field of a row.
fn shown(request: &Request, value: &str) -> Value {
    if request.front == Front::Tool {
        value.into()
    } else {
        serde_json::from_str(value).unwrap_or_default()
    }
}

/// A field that holds a JSON document. The tools send its text.
fn document(request: &Request, key: &str) -> Result<Value, Failure> {
    let parsed = match request.front {
        Front::Tool => serde_json::from_str(request.name(key)),
        // A body may be nested deeper than what is stored can be, so it passes the same parser.
        Front::Http => serde_json::from_str(&json(&request.get(key))),
    };
    parsed.map_err(|error| Failure::refused(format!("Could not parse JSON document: {error}")))
}

/// Validates a vhost's default queue type.
fn check_queue_type(name: &str) -> Result<(), Failure> {
    if name.is_empty() || warren_machines::metadata::Kind::from_name(name).is_some() {
        return Ok(());
    }
    Err(Failure::invalid(format!(
        "unsupported queue type '{name}': there are classic, quorum and stream"
    )))
}

fn invalid(reason: String) -> Failure {
    Failure::refused(format!("Validation failed\n\n{reason}"))
}

pub(crate) fn no_vhost(vhost: &str) -> Failure {
    Failure::invalid(format!("Virtual host '{vhost}' does not exist"))
}

pub(crate) fn limits_of(request: &Request, key: &str, known: &[&str]) -> Result<Limits, Failure> {
    parse_limits(&document(request, key)?, known)
}

/// Fails unless `limit` is among the `known` names.
pub(crate) fn check_limit_name(limit: &str, known: &[&str]) -> Result<(), Failure> {
    if known.contains(&limit) {
        return Ok(());
    }
    let known = known.join(", ");
    Err(Failure::invalid(format!(
        "{limit} is not a recognised limit; there are {known}"
    )))
}

/// Reads limits from an object such as `{"max-queues": 10}`, or from its JSON text.
pub(crate) fn parse_limits(definition: &Value, known: &[&str]) -> Result<Limits, Failure> {
    let document = match definition {
        Value::String(text) => serde_json::from_str(text)
            .map_err(|error| Failure::refused(format!("Could not parse JSON document: {error}")))?,
        other => other.clone(),
    };
    let Value::Object(fields) = document else {
        return Err(invalid("limits must be a dictionary".to_owned()));
    };
    let number = |(name, value): (String, Value)| match value.as_i64() {
        Some(number) => Ok((name, number)),
        None => Err(invalid(format!(
            "{name} should be an integer, actually was {value}"
        ))),
    };
    let limits: Limits = fields.into_iter().map(number).collect::<Result<_, _>>()?;
    limits
        .check_names(known)
        .map_err(|refusal| Failure::refused(refusal.to_string()))?;
    Ok(limits)
}

//! Health checks: 200 if all is well, 503 with a reason if not.

use std::rc::Rc;
use std::sync::Arc;

use serde_json::{Value, json};
use warren_config::listeners;
use warren_machines::metadata::Queue;
use warren_model::pattern::Pattern;
use warren_operations::queues::row::QueueRow;

use super::objects::fields;
use super::request::Call;
use super::response::{Handled, Response};
use super::{Api, list};
use warren_operations::cluster::members;
use warren_operations::dispatch;
use warren_operations::node::facts;

fn ok() -> Handled {
    Ok(Response::text(r#"{"status":"ok"}"#))
}

fn failed(reason: impl AsRef<str>, more: Value) -> Handled {
    let mut answer = fields(json!({"status": "failed", "reason": reason.as_ref()}));
    answer.extend(fields(more));
    Err(Response::json(&Value::Object(answer)).with_status(503))
}

fn queue_row(queue: &Queue) -> Value {
    json!({
        "name": queue.name.as_str(),
        "readable_name": queue.resource().to_string(),
        "virtual_host": queue.vhost.as_str(),
        "type": queue.kind.name(),
    })
}

/// Fails while nothing can be declared through this node: it has no majority, or is stuck in an
/// entry.
fn check_metadata(api: &Api) -> Handled {
    if facts::is_metadata_stalled(&api.broker) {
        return failed("The metadata do not advance on this node", json!({}));
    }
    ok()
}

/// Checks the alarms of `node` if it is given, otherwise those of all nodes.
async fn check_alarms(api: &Api, node: Option<&str>) -> Handled {
    check_metadata(api)?;
    let mut alarms = Vec::new();
    let facts = match node {
        Some(node) if node == api.broker.own_name() => vec![facts::own_facts(&api.broker)],
        Some(node) => {
            let mut facts = facts::node_facts(&api.broker).await;
            facts.retain(|facts| facts.name == node);
            if facts.is_empty() {
                return failed("The node does not answer", json!({}));
            }
            facts
        }
        None => facts::node_facts(&api.broker).await,
    };
    for facts in facts {
        let resources = [(facts.memory_alarm, "memory"), (facts.disk_alarm, "disk")];
        let short = resources.into_iter().filter(|(is_short, _)| *is_short);
        alarms.extend(short.map(|(_, resource)| json!({"node": facts.name, "resource": resource})));
    }
    if alarms.is_empty() {
        return ok();
    }
    let place = if node.is_some() {
        "on the node"
    } else {
        "in the cluster"
    };
    failed(
        format!("There are alarms in effect {place}"),
        json!({"alarms": alarms}),
    )
}

pub(super) async fn alarms(api: Rc<Api>, _: Call) -> Handled {
    check_alarms(&api, None).await
}

pub(super) async fn local_alarms(api: Rc<Api>, _: Call) -> Handled {
    check_alarms(&api, Some(api.broker.own_name())).await
}

pub(super) async fn is_in_service(api: Rc<Api>, _: Call) -> Handled {
    let facts = facts::own_facts(&api.broker);
    if facts.has_started && !facts.is_draining {
        return check_metadata(&api);
    }
    failed("The node is starting or drained", json!({}))
}

pub(super) async fn is_ready(api: Rc<Api>, call: Call) -> Handled {
    if api.broker.listeners().for_clients().is_empty() {
        return failed("The node does not listen for clients", json!({}));
    }
    // The node may still serve its clients, but new ones are better off elsewhere.
    if let Some(sickness) = facts::own_facts(&api.broker).disk_sickness {
        return failed(sickness, json!({}));
    }
    is_in_service(api.clone(), call.clone()).await?;
    has_room(api, call).await
}

pub(super) async fn has_room(api: Rc<Api>, _: Call) -> Handled {
    let facts = facts::own_facts(&api.broker);
    if facts.connections < facts.connections_max {
        return ok();
    }
    failed(
        "The node has reached its limit of connections",
        json!({"connections": facts.connections}),
    )
}

pub(super) async fn is_complete(api: Rc<Api>, _: Call) -> Handled {
    let (size, target) = facts::size_and_target(&api.broker);
    if size >= target {
        return ok();
    }
    failed(
        "Not all nodes have joined the cluster",
        json!({"online": api.broker.running().len(), "size": size, "target": target}),
    )
}

pub(super) async fn port(api: Rc<Api>, call: Call) -> Handled {
    let port: u16 = call
        .name("port")
        .parse()
        .map_err(|_| Response::bad_request("Invalid port"))?;
    let ports: Vec<u16> = facts::own_facts(&api.broker)
        .listeners
        .iter()
        .map(|listener| listener.port)
        .collect();
    if ports.contains(&port) {
        return Ok(Response::json(&json!({"status": "ok", "port": port})));
    }
    failed(
        "No active listener",
        json!({"missing": port, "ports": ports}),
    )
}

/// Maps RabbitMQ's protocol aliases to the names used in listings.
fn protocol(name: &str) -> &str {
    match name {
        "amqp0.8" | "amqp0.9" => "amqp",
        other => listeners::named(other).map_or(other, |listener| listener.name()),
    }
}

pub(super) async fn protocols(api: Rc<Api>, call: Call) -> Handled {
    let listeners = facts::own_facts(&api.broker).listeners;
    let active: Vec<&str> = listeners
        .iter()
        .map(|listener| listener.protocol.as_str())
        .collect();
    let wanted = call.name("protocols").split(',').map(str::trim);
    let missing: Vec<&str> = wanted
        .filter(|name| !active.contains(&protocol(&name.to_lowercase())))
        .collect();
    if missing.is_empty() {
        return Ok(Response::json(
            &json!({"status": "ok", "protocols": active}),
        ));
    }
    failed(
        "No active listener",
        json!({"missing": missing, "protocols": active}),
    )
}

/// The health check for virtual hosts. They are part of the metadata, and have no processes that
/// could be down.
pub(super) async fn virtual_hosts(api: Rc<Api>, _: Call) -> Handled {
    check_metadata(&api)
}

pub(super) async fn always(_: Rc<Api>, _: Call) -> Handled {
    ok()
}

pub(super) async fn is_critical(api: Rc<Api>, _: Call) -> Handled {
    if api.broker.nodes().len() == 1 {
        return Ok(Response::text(
            r#"{"status":"ok","reason":"single node cluster"}"#,
        ));
    }
    let critical = members::critical_queues(&api.broker).await;
    if critical.is_empty() {
        return ok();
    }
    let queues: Vec<Value> = critical.iter().map(|queue| queue_row(queue)).collect();
    failed(
        "There are queues that would lose their quorum if the node is shut down",
        json!({"queues": queues}),
    )
}

pub(super) async fn certificates(api: Rc<Api>, call: Call) -> Handled {
    let within = call.name("within").parse::<i64>();
    let within = within.map_err(|_| Response::bad_request("Invalid expiration value."))?;
    let certificates = dispatch::perform(&api.broker, call.request("certificates")).await?;
    let expired = warren_api::expiring(&certificates, within, call.name("unit"))?;
    if expired.is_empty() {
        return ok();
    }
    failed("Certificates expiring", json!({"expired": expired}))
}

/// Passes once the metadata are bootstrapped, while they advance.
pub(super) async fn metadata(api: Rc<Api>, _: Call) -> Handled {
    if api.broker.catalog().is_bootstrapped() {
        return check_metadata(&api);
    }
    failed("Metadata store has not yet been initialized", json!({}))
}

pub(super) async fn leaders(api: Rc<Api>, call: Call) -> Handled {
    let vhost = Some(call.name("vhost")).filter(|vhost| !vhost.is_empty());
    let catalog = api.broker.catalog();
    let is_meant = |queue: &&Arc<Queue>| {
        queue.kind == warren_machines::metadata::Kind::Quorum
            && !queue.is_hidden()
            && vhost.is_none_or(|vhost| *queue.vhost == *vhost)
    };
    let mut meant: Vec<&Arc<Queue>> = catalog.all_queues().filter(is_meant).collect();
    if !call.name("pattern").is_empty() {
        let pattern = Pattern::new(call.name("pattern"));
        let pattern =
            pattern.map_err(|error| Response::bad_request(format!("not a pattern: {error}")))?;
        meant = list::matching("pattern", meant, |queue| {
            list::try_match(&pattern, &queue.name)
        })
        .await?;
    }
    let leaders = warren_operations::statistics::leaders_of(
        &api.broker,
        crate::statistics::spans(&call)?,
        &meant,
    )
    .await;
    let replicas =
        warren_operations::statistics::replicas_of(&api.broker, &meant, &leaders, |_| false).await;
    let queues: Vec<Value> = meant
        .into_iter()
        .filter(|queue| {
            QueueRow::new(queue, &replicas, leaders.get(&queue.group))
                .leader
                .is_none()
        })
        .map(|queue| queue_row(queue))
        .collect();
    if queues.is_empty() {
        return ok();
    }
    failed(
        "There are quorum queues without an elected leader",
        json!({"queues": queues}),
    )
}

/// The legacy check: the node is running and has no resource alarm.
pub(super) async fn node(api: Rc<Api>, call: Call) -> Handled {
    let node = call.name("node");
    let node = if node.is_empty() {
        api.broker.own_name()
    } else {
        node
    };
    if !api.broker.nodes().values().any(|known| known == node) {
        return Err(Response::not_found());
    }
    if !api.broker.running().iter().any(|running| running == node) {
        return failed("The node does not run", json!({}));
    }
    check_alarms(&api, Some(node)).await
}

pub(super) async fn aliveness(api: Rc<Api>, call: Call) -> Handled {
    let vhost = call.name("vhost");
    api.broker
        .catalog()
        .vhost(vhost)
        .ok_or_else(Response::not_found)?;
    api.client(&call, vhost).await?.close().await?;
    check_metadata(&api)
}

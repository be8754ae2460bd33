//! Exports definitions. Exclusive queues and predeclared exchanges are left out.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde_json::{Map, Value, json};
use warren_core::auth::{Algorithm, PasswordHash};
use warren_core::metadata::{Access, Binding, Catalog, Exchange, Policy, Queue, Vhost};
use warren_core::model::Table;

use super::arguments::to_json;

/// The RabbitMQ version whose format the export has.
const FORMAT_VERSION: &str = warren_core::RABBITMQ_VERSION;
const EXPLANATION: &str = "Definitions of a Warren cluster, in the form of RabbitMQ's. Passwords are salted hashes.";

/// Writes the arguments of a queue, an exchange or a binding.
type WriteArguments = fn(&Table) -> Value;

/// The definitions of the whole cluster.
pub(crate) fn cluster(catalog: &Catalog, name: &str) -> Value {
    whole(catalog, name, to_json)
}

/// Like [`cluster`], but arguments are AMQP tables in base64: JSON would lose the types of their fields.
pub(crate) fn for_backup(catalog: &Catalog, name: &str) -> Value {
    whole(catalog, name, |table| BASE64_STANDARD.encode(table.to_bytes()).into())
}

fn whole(catalog: &Catalog, name: &str, write: WriteArguments) -> Value {
    let vhosts: Vec<&str> = catalog.vhosts().map(|vhost| vhost.name.as_str()).collect();
    let all = |of: &dyn Fn(&Catalog, &str) -> Vec<Value>| -> Vec<Value> {
        vhosts.iter().flat_map(|vhost| in_vhost(of(catalog, vhost), vhost)).collect()
    };
    let permissions = catalog.permissions().map(|(user, vhost, permission)| {
        json!({
            "user": user.as_str(),
            "vhost": vhost.as_str(),
            "configure": permission.text(Access::Configure),
            "write": permission.text(Access::Write),
            "read": permission.text(Access::Read),
        })
    });
    let global = catalog
        .parameters()
        .filter(|(vhost, component, name, _)| vhost.is_empty() && component.is_empty() && *name != super::HASH)
        .map(|(_, _, name, value)| json!({"name": name, "value": parsed(value)}));
    let mut document = json!({
        "rabbit_version": FORMAT_VERSION,
        "rabbitmq_version": FORMAT_VERSION,
        "product_name": "Warren",
        "product_version": env!("CARGO_PKG_VERSION"),
        "rabbitmq_definition_format": "cluster",
        "original_cluster_name": name,
        "explanation": EXPLANATION,
        "users": users(catalog),
        "vhosts": described_vhosts(catalog),
        "permissions": permissions.collect::<Vec<_>>(),
        "topic_permissions": topic_permissions(catalog),
        "parameters": all(&parameters),
        "global_parameters": global.collect::<Vec<_>>(),
        "policies": all(&policies),
        "queues": all(&|catalog, vhost| queues(catalog, vhost, write)),
        "exchanges": all(&|catalog, vhost| exchanges(catalog, vhost, write)),
        "bindings": all(&|catalog, vhost| bindings(catalog, vhost, write)),
    });
    let is_foreign = |hash: &PasswordHash| hash.algorithm() == Algorithm::Argon2id;
    let foreign = catalog.users().filter(|user| user.password.as_ref().is_some_and(is_foreign));
    let foreign: Vec<&str> = foreign.map(|user| user.name.as_str()).collect();
    if !foreign.is_empty() {
        let foreign = foreign.join(", ");
        document["warning"] = json!(format!(
            "RabbitMQ cannot check argon2id hashes; there these users would need new passwords: {foreign}"
        ));
    }
    document
}

/// The definitions of one vhost, which can be imported into any vhost.
pub(super) fn vhost(catalog: &Catalog, vhost: &str) -> Value {
    let known = catalog.vhost(vhost);
    let limits = known.map(|vhost| &vhost.limits.0);
    json!({
        "rabbit_version": FORMAT_VERSION,
        "rabbitmq_version": FORMAT_VERSION,
        "product_name": "Warren",
        "product_version": env!("CARGO_PKG_VERSION"),
        "rabbitmq_definition_format": "single_virtual_host",
        "original_vhost_name": vhost,
        "description": known.map_or("", |vhost| &vhost.description),
        "metadata": known.map(|vhost| metadata(vhost)).unwrap_or_default(),
        "limits": limits.map_or_else(|| json!({}), |limits| json!(limits)),
        "explanation": EXPLANATION,
        "parameters": parameters(catalog, vhost),
        "policies": policies(catalog, vhost),
        "queues": queues(catalog, vhost, to_json),
        "exchanges": exchanges(catalog, vhost, to_json),
        "bindings": bindings(catalog, vhost, to_json),
    })
}

fn in_vhost(entries: Vec<Value>, vhost: &str) -> impl Iterator<Item = Value> + use<> {
    let vhost = vhost.to_owned();
    entries.into_iter().map(move |mut entry| {
        entry["vhost"] = json!(vhost);
        entry
    })
}

fn parsed(value: &str) -> Value {
    serde_json::from_str(value).unwrap_or_default()
}

fn users(catalog: &Catalog) -> Vec<Value> {
    let row = |user: &std::sync::Arc<warren_core::metadata::User>| {
        let algorithm = user.password.as_ref().map(|hash| hash.algorithm()).unwrap_or_default();
        json!({
            "name": user.name.as_str(),
            "password_hash": user.password.as_ref().map(|hash| hash.to_base64()).unwrap_or_default(),
            "hashing_algorithm": algorithm.name(),
            "tags": user.tags,
            "limits": user.limits.0,
        })
    };
    catalog.users().map(row).collect()
}

fn metadata(vhost: &Vhost) -> Map<String, Value> {
    let mut metadata =
        Map::from_iter([("description".to_owned(), json!(vhost.description)), ("tags".to_owned(), json!(vhost.tags))]);
    if !vhost.default_queue_type.is_empty() {
        metadata.insert("default_queue_type".to_owned(), json!(vhost.default_queue_type));
    }
    if vhost.is_protected {
        metadata.insert("protected_from_deletion".to_owned(), json!(true));
    }
    metadata
}

fn described_vhosts(catalog: &Catalog) -> Vec<Value> {
    let row = |vhost: &std::sync::Arc<Vhost>| {
        json!({
            "name": vhost.name.as_str(),
            "description": vhost.description,
            "tags": vhost.tags,
            "limits": vhost.limits.0,
            "metadata": metadata(vhost),
        })
    };
    catalog.vhosts().map(row).collect()
}

fn topic_permissions(catalog: &Catalog) -> Vec<Value> {
    let mut rows = Vec::new();
    for (user, vhost, permissions) in catalog.all_topic_permissions() {
        rows.extend(permissions.iter().map(|(exchange, permission)| {
            json!({
                "user": user.as_str(),
                "vhost": vhost.as_str(),
                "exchange": exchange.as_str(),
                "write": permission.text(Access::Write),
                "read": permission.text(Access::Read),
            })
        }));
    }
    rows
}

/// Exports a vhost's parameters. In RabbitMQ's format they include its operator policies and limits.
fn parameters(catalog: &Catalog, vhost: &str) -> Vec<Value> {
    let own = catalog.parameters().filter(|(of, component, ..)| *of == vhost && !component.is_empty());
    let own = own.map(|(_, component, name, value)| {
        let mut row = json!({"component": component, "name": name, "value": parsed(value)});
        // Without this, an import would free a tenant's shovel or upstream from the tenant's permissions.
        if let Some(user) = catalog.parameter(vhost, component, name).and_then(|set| set.user.as_ref()) {
            row["set_by"] = json!(user.as_str());
        }
        row
    });
    let operators = catalog.policies(vhost, true).map(|policy| {
        json!({
            "component": "operator_policy",
            "name": policy.set.name,
            "value": {
                "pattern": policy.set.pattern,
                "apply-to": policy.set.apply_to.name(),
                "definition": policy.set.definition,
                "priority": policy.set.priority,
            },
        })
    });
    let limits = catalog.vhost(vhost).filter(|vhost| !vhost.limits.0.is_empty());
    let limits = limits.map(|vhost| json!({"component": "vhost-limits", "name": "limits", "value": vhost.limits.0}));
    own.chain(operators).chain(limits).collect()
}

fn policies(catalog: &Catalog, vhost: &str) -> Vec<Value> {
    let row = |policy: &std::sync::Arc<Policy>| {
        json!({
            "name": policy.set.name,
            "pattern": policy.set.pattern,
            "apply-to": policy.set.apply_to.name(),
            "definition": policy.set.definition,
            "priority": policy.set.priority,
        })
    };
    catalog.policies(vhost, false).map(row).collect()
}

fn queues(catalog: &Catalog, vhost: &str, write: WriteArguments) -> Vec<Value> {
    let row = |queue: &std::sync::Arc<Queue>| {
        json!({
            "name": queue.name.as_str(),
            "type": queue.kind.name(),
            "durable": queue.durable,
            "auto_delete": queue.auto_delete,
            "arguments": write(&queue.arguments.unpack()),
        })
    };
    let shared = catalog.queues(vhost).filter(|queue| queue.exclusive_owner.is_none());
    shared.map(row).collect()
}

fn exchanges(catalog: &Catalog, vhost: &str, write: WriteArguments) -> Vec<Value> {
    let row = |exchange: &std::sync::Arc<Exchange>| {
        json!({
            "name": exchange.name.as_str(),
            "type": exchange.kind.name(),
            "durable": exchange.durable,
            "auto_delete": exchange.auto_delete,
            "internal": exchange.internal,
            "arguments": write(&exchange.arguments.unpack()),
        })
    };
    let own = |exchange: &&std::sync::Arc<Exchange>| !exchange.name.is_empty() && !exchange.name.starts_with("amq.");
    let exchanges = catalog.exchanges(vhost).filter(own);
    exchanges.filter(|exchange| !is_of_link(catalog, vhost, &exchange.name)).map(row).collect()
}

/// Whether another broker's federation link has declared the exchange for itself.
fn is_of_link(catalog: &Catalog, vhost: &str, exchange: &str) -> bool {
    let exchange = catalog.exchange(vhost, exchange);
    exchange.is_some_and(|exchange| exchange.kind == warren_core::exchange::Kind::FederationUpstream)
}

fn bindings(catalog: &Catalog, vhost: &str, write: WriteArguments) -> Vec<Value> {
    let row = |binding: &std::sync::Arc<Binding>| {
        json!({
            "source": binding.source.as_str(),
            "destination": binding.destination.name(),
            "destination_type": binding.destination.kind(),
            "routing_key": binding.routing_key.as_str(),
            "arguments": write(&binding.arguments.unpack()),
        })
    };
    let to_shared = |binding: &&std::sync::Arc<Binding>| match &binding.destination {
        warren_core::metadata::Destination::Queue(name) => {
            catalog.queue(vhost, name).is_some_and(|queue| queue.exclusive_owner.is_none())
        }
        warren_core::metadata::Destination::Exchange(name) => !is_of_link(catalog, vhost, name),
    };
    let bindings = catalog.bindings(vhost).filter(to_shared);
    bindings.filter(|binding| !is_of_link(catalog, vhost, &binding.source)).map(row).collect()
}

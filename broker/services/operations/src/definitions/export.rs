//! Exports definitions, with the rows of the HTTP API's listings. Exclusive queues and predeclared
//! exchanges are left out.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde_json::{Value, json};
use warren_api::Front;
use warren_api::topology::{BINDINGS, Bound, EXCHANGES, ListedExchange};
use warren_machines::auth::{HashAlgorithm, PasswordHash};
use warren_machines::metadata::{Catalog, Destination, Vhost};
use warren_model::exchange::Kind::FederationUpstream;
use warren_model::types::Table;

use super::arguments::to_json;
use crate::accounts::Selection;
use crate::accounts::permissions::permission_rows;
use crate::accounts::topic_permissions::topic_permission_rows;
use crate::accounts::users::UserRow;
use crate::topology::settings::policy_row;

const EXPLANATION: &str =
    "Definitions of a Warren cluster, in the form of RabbitMQ's. Passwords are salted hashes.";

/// Writes the arguments of a queue, an exchange or a binding.
type WriteArguments = fn(&Table) -> Value;

/// The definitions of the whole cluster.
pub(crate) fn cluster(catalog: &Catalog, name: &str) -> Value {
    whole(catalog, name, to_json)
}

/// Like [`cluster`], but arguments are AMQP tables in base64: JSON would lose the types of their
/// fields.
pub(crate) fn for_backup(catalog: &Catalog, name: &str) -> Value {
    whole(catalog, name, |table| {
        BASE64_STANDARD.encode(table.to_bytes()).into()
    })
}

/// The beginning of a document. It names the RabbitMQ version whose format the export has.
fn header(format: &str) -> Value {
    json!({
        "rabbit_version": warren_model::RABBITMQ_VERSION,
        "rabbitmq_version": warren_model::RABBITMQ_VERSION,
        "product_name": "Warren",
        "product_version": env!("CARGO_PKG_VERSION"),
        "rabbitmq_definition_format": format,
    })
}

fn whole(catalog: &Catalog, name: &str, write: WriteArguments) -> Value {
    let all = |rows: &dyn Fn(&str) -> Vec<Value>| -> Value {
        let names = catalog.vhosts().map(|vhost| vhost.name.as_str());
        names
            .flat_map(|name| {
                rows(name)
                    .into_iter()
                    .map(move |row| with(row, "vhost", name.into()))
            })
            .collect()
    };
    let global = catalog
        .parameters()
        .filter(|(vhost, component, name, _)| {
            vhost.is_empty() && component.is_empty() && !super::STATE.contains(name)
        })
        .map(|(_, _, name, value)| json!({"name": name, "value": parsed(value)}));
    let vhosts = catalog.vhosts().map(|vhost| {
        let Vhost { name, description, tags, limits, .. } = &**vhost;
        json!({"name": name, "description": description, "tags": tags, "limits": limits.0, "metadata": metadata(vhost)})
    });
    let mut document = header("cluster");
    document["original_cluster_name"] = name.into();
    document["explanation"] = EXPLANATION.into();
    document["users"] = catalog
        .users()
        .map(|user| json!(UserRow::of(user)))
        .collect();
    document["vhosts"] = vhosts.collect();
    document["permissions"] = json!(permission_rows(catalog, Selection::default()));
    document["topic_permissions"] = json!(topic_permission_rows(catalog, Selection::default()));
    document["parameters"] = all(&|vhost| parameters(catalog, vhost));
    document["global_parameters"] = global.collect();
    document["policies"] = all(&|vhost| policies(catalog, vhost));
    document["queues"] = all(&|vhost| queues(catalog, vhost, write));
    document["exchanges"] = all(&|vhost| exchanges(catalog, vhost, write));
    document["bindings"] = all(&|vhost| bindings(catalog, vhost, write));
    let is_foreign = |hash: &PasswordHash| hash.algorithm() == HashAlgorithm::Argon2id;
    let foreign = catalog
        .users()
        .filter(|user| user.password.as_ref().is_some_and(is_foreign));
    let foreign: Vec<&str> = foreign.map(|user| user.name.as_str()).collect();
    if !foreign.is_empty() {
        let warning =
            "RabbitMQ cannot check argon2id hashes; there these users would need new passwords";
        document["warning"] = format!("{warning}: {}", foreign.join(", ")).into();
    }
    document
}

/// The definitions of one vhost, which can be imported into any vhost. `None` if it does not exist.
pub(super) fn vhost(catalog: &Catalog, name: &str) -> Option<Value> {
    let vhost = catalog.vhost(name)?;
    let mut document = header("single_virtual_host");
    document["original_vhost_name"] = name.into();
    document["description"] = json!(vhost.description);
    document["metadata"] = metadata(vhost);
    document["limits"] = json!(vhost.limits.0);
    document["explanation"] = EXPLANATION.into();
    document["parameters"] = parameters(catalog, name).into();
    document["policies"] = policies(catalog, name).into();
    document["queues"] = queues(catalog, name, to_json).into();
    document["exchanges"] = exchanges(catalog, name, to_json).into();
    document["bindings"] = bindings(catalog, name, to_json).into();
    Some(document)
}

fn with(mut row: Value, key: &str, value: Value) -> Value {
    row[key] = value;
    row
}

/// The fields of a listing's row that define its object. The others describe its state.
fn pick(row: impl Into<Value>, keys: &[&str]) -> Value {
    let mut row = row.into();
    keys.iter().map(|key| (*key, row[key].take())).collect()
}

fn parsed(value: &str) -> Value {
    serde_json::from_str(value).unwrap_or_default()
}

fn metadata(vhost: &Vhost) -> Value {
    let mut metadata = json!({"description": vhost.description, "tags": vhost.tags});
    if !vhost.default_queue_type.is_empty() {
        metadata["default_queue_type"] = json!(vhost.default_queue_type);
    }
    if vhost.is_protected {
        metadata["protected_from_deletion"] = true.into();
    }
    metadata
}

/// Exports a vhost's parameters. In RabbitMQ's format they include its operator policies and
/// limits.
fn parameters(catalog: &Catalog, vhost: &str) -> Vec<Value> {
    let row = |component: &str, name: &str, value: Value| json!({"component": component, "name": name, "value": value});
    let own = catalog
        .parameters()
        .filter(|(of, component, ..)| *of == vhost && !component.is_empty());
    let own = own.map(|(_, component, name, value)| {
        match catalog
            .parameter(vhost, component, name)
            .and_then(|set| set.user.as_ref())
        {
            // Without this, an import would free a tenant's shovel or upstream from the tenant's
            // permissions.
            Some(user) => with(row(component, name, parsed(value)), "set_by", json!(user)),
            None => row(component, name, parsed(value)),
        }
    });
    let operators = catalog.policies(vhost, true).map(|policy| {
        let value = pick(
            policy_row(policy, Front::Http),
            &["pattern", "apply-to", "definition", "priority"],
        );
        row("operator_policy", &policy.submitted.name, value)
    });
    let limited = catalog
        .vhost(vhost)
        .filter(|vhost| !vhost.limits.0.is_empty());
    own.chain(operators)
        .chain(limited.map(|vhost| row("vhost-limits", "limits", json!(vhost.limits.0))))
        .collect()
}

fn policies(catalog: &Catalog, vhost: &str) -> Vec<Value> {
    let rows = catalog
        .policies(vhost, false)
        .map(|policy| policy_row(policy, Front::Http));
    rows.map(|row| {
        pick(
            row,
            &["name", "pattern", "apply-to", "definition", "priority"],
        )
    })
    .collect()
}

fn queues(catalog: &Catalog, vhost: &str, write: WriteArguments) -> Vec<Value> {
    let rows = catalog
        .queues(vhost)
        .filter(|queue| queue.exclusive_owner.is_none())
        .map(|queue| {
            json!({
                "name": queue.name,
                "type": queue.kind.name(),
                "durable": queue.durable,
                "auto_delete": queue.auto_delete,
                "arguments": write(&queue.arguments.decode()),
            })
        });
    rows.collect()
}

fn exchanges(catalog: &Catalog, vhost: &str, write: WriteArguments) -> Vec<Value> {
    let is_own = |name: &str| {
        !name.is_empty() && !name.starts_with("amq.") && !is_of_link(catalog, vhost, name)
    };
    let rows = catalog
        .exchanges(vhost)
        .filter(|exchange| is_own(&exchange.name))
        .map(|exchange| {
            let row = Front::Http.row(
                EXCHANGES,
                &ListedExchange {
                    exchange: exchange.clone(),
                    messages_delayed: None,
                },
            );
            let row = pick(row, &["name", "type", "durable", "auto_delete", "internal"]);
            with(row, "arguments", write(&exchange.arguments.decode()))
        });
    rows.collect()
}

/// Whether another broker's federation link has declared the exchange for itself.
fn is_of_link(catalog: &Catalog, vhost: &str, exchange: &str) -> bool {
    catalog
        .exchange(vhost, exchange)
        .is_some_and(|exchange| exchange.kind == FederationUpstream)
}

fn bindings(catalog: &Catalog, vhost: &str, write: WriteArguments) -> Vec<Value> {
    let to_shared = catalog
        .bindings(vhost)
        .filter(|binding| match &binding.destination {
            Destination::Queue(name) => catalog
                .queue(vhost, name)
                .is_some_and(|queue| queue.exclusive_owner.is_none()),
            Destination::Exchange(name) => !is_of_link(catalog, vhost, name),
        });
    let mut bindings =
        Vec::from_iter(to_shared.filter(|binding| !is_of_link(catalog, vhost, &binding.source)));
    // An import binds in this order, on which a consistent hash exchange depends.
    bindings.sort_by_key(|binding| binding.creation_order);
    let rows = bindings.into_iter().map(|binding| {
        let row = Front::Http.row(BINDINGS, &Bound::Declared(binding.clone()));
        let row = pick(
            row,
            &["source", "destination", "destination_type", "routing_key"],
        );
        with(row, "arguments", write(&binding.arguments.decode()))
    });
    rows.collect()
}

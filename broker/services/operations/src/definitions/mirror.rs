//! Makes a vhost's definitions equal to those of the broker that it moves in from: an import that
//! also deletes.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};
use warren_machines::metadata::migration::{Migration, Stage};
use warren_machines::metadata::{Catalog, Change, DeleteExchange, Limits};
use warren_model::name::VhostName;
use warren_model::types::Table;

use super::arguments::to_json;
use super::{HASH, PlannedChange, Purpose};
use crate::definitions;
use crate::migration;
use crate::migration::refused;
use crate::migration::source::{items, text};
use crate::migration::survey::{Listing, setting};
use crate::topology::policy_effect::ties;
use crate::{Broker, Failure};

/// The global parameters that describe the source itself.
const OF_SOURCE: [&str; 4] = ["cluster_name", "cluster_tags", "internal_cluster_id", HASH];

/// Copies the vhost's part of the source's `export`, as a step of the migration that has the
/// record's revision. Notes the users in the record. Returns what is left out or replaced. With
/// `is_trial`, changes nothing in the metadata, and also reports ties between policies.
pub(crate) async fn copy_definitions(
    broker: &Broker,
    (vhost, record): (&VhostName, &mut Migration),
    export: &Value,
    listing: &Listing,
    is_trial: bool,
) -> Result<Vec<String>, Failure> {
    let mut document = document(
        vhost,
        record,
        export,
        listing,
        is_trial || record.stage == Stage::Moving,
    );
    // The plan is made for a vhost that exists and takes changes.
    let latest = broker.view.catalog();
    let revision = latest.migration(vhost).map_or(0, |known| known.revision);
    let open = Migration {
        revision,
        stage: Stage::Done,
        ..Migration::default()
    };
    let mut deletions = deletions(&latest, vhost, record, (&document, export));
    let mut notes = Vec::new();
    record.users.extend(
        items(&document["users"])
            .iter()
            .map(|user| text(user, "name").to_owned()),
    );
    document["users"]
        .as_array_mut()
        .expect("it is a list")
        .retain(|user| {
            let Some(known) = latest
                .user(text(user, "name"))
                .filter(|known| has_moved(&latest, &known.name))
            else {
                return true;
            };
            if known
                .password
                .as_ref()
                .is_some_and(|hash| hash.to_base64() != text(user, "password_hash"))
            {
                notes.push(format!(
                    "user '{}' has moved with another vhost, and keeps the password that it has \
                 here",
                    known.name
                ));
            }
            false
        });
    let before = std::iter::once(open.into_set_change(vhost))
        .chain(deletions.iter().map(|planned| planned.change.clone()));
    let catalog = latest
        .dry_run(before.collect::<Vec<_>>().iter())
        .map_err(|error| refused(error.refusal.to_string()))?;
    let (mut plan, planned_catalog) = definitions::plan_import(
        broker,
        catalog,
        None,
        document.to_string(),
        None,
        Purpose::Migration,
    )
    .await?;
    notes.append(&mut plan.notes);
    notes.extend(deletions.iter().map(|planned| {
        format!(
            "{} is deleted here: the source has none like it",
            planned.entry
        )
    }));
    for planned in plan.phases.values().flatten() {
        if let Change::ChangePassword { name, .. } | Change::SetTags { name, .. } = &planned.change
        {
            notes.push(format!(
                "user '{name}' exists here, and gets the password and the tags that it has at \
                 the source"
            ));
        }
    }
    notes.dedup();
    if is_trial {
        let vhost = vhost.clone();
        let finding_ties =
            tokio::task::spawn_blocking(move || ties::notes_for_vhost(&planned_catalog, &vhost));
        notes.extend(finding_ties.await.map_err(|_| Failure::unavailable())?);
        return Ok(notes);
    }
    drop(planned_catalog);
    // A node that lagged at the start may have let a client in.
    let deleted = deletions.iter().filter_map(|planned| match planned.change {
        Change::DeleteQueue { group } => Some(group),
        _ => None,
    });
    migration::check_empty(broker, deleted.collect()).await?;
    for phase in std::iter::once(&mut deletions).chain(plan.phases.values_mut()) {
        for planned in phase.iter_mut() {
            planned.change = record.fence_change(vhost, planned.change.clone());
        }
        definitions::make(broker, phase).await?;
    }
    Ok(notes)
}

/// Deletes all that can have messages in a vhost whose switch is undone, as a step of the
/// migration.
pub(crate) async fn delete_copies(
    broker: &Broker,
    vhost: &VhostName,
    record: &Migration,
) -> Result<(), Failure> {
    let catalog = broker.view.catalog();
    let queues = catalog
        .queues(vhost)
        .map(|queue| Change::DeleteQueue { group: queue.group });
    let exchanges = catalog
        .exchanges(vhost)
        .filter(|exchange| exchange.hidden_queue_group().is_some())
        .map(|exchange| {
            Change::DeleteExchange(DeleteExchange {
                vhost: vhost.clone(),
                name: exchange.name.clone(),
                if_unused: false,
            })
        });
    let planned = |change| PlannedChange {
        change: record.fence_change(vhost, change),
        entry: "a copy".to_owned(),
        may_exist: true,
    };
    definitions::make(
        broker,
        &Vec::from_iter(exchanges.chain(queues).map(planned)),
    )
    .await
}

/// Whether the user has come with a vhost that this cluster serves by now. The source no longer
/// decides about it.
fn has_moved(catalog: &Catalog, user: &str) -> bool {
    catalog
        .migrations()
        .any(|(_, record)| record.stage.is_switch_committed() && record.users.contains(user))
}

/// The definitions of one vhost, with its users. Queues that go away by themselves are only in the
/// last copy.
fn document(
    vhost: &str,
    record: &Migration,
    export: &Value,
    listing: &Listing,
    is_last: bool,
) -> Value {
    let select = |list: &Value, is_wanted: &dyn Fn(&Value) -> bool| -> Vec<Value> {
        items(list)
            .iter()
            .filter(|entry| is_wanted(entry))
            .cloned()
            .collect()
    };
    let own = |section: &str| select(&export[section], &|entry| entry["vhost"] == vhost);
    let mut permissions = own("permissions");
    permissions.extend(
        record
            .switch
            .permissions
            .values()
            .filter(|_| record.stage.is_source_locked())
            .map(|set| json!(set)),
    );
    let names = |entries: &[Value], field| {
        entries
            .iter()
            .map(|entry| text(entry, field).to_owned())
            .collect::<BTreeSet<_>>()
    };
    let (here, anywhere) = (
        names(&permissions, "user"),
        names(items(&export["permissions"]), "user"),
    );
    // Such a user only uses the HTTP API.
    let is_operator = |user: &Value| {
        !anywhere.contains(text(user, "name")) && user["tags"] != json!([]) && user["tags"] != ""
    };
    let users = select(&export["users"], &|user| {
        here.contains(text(user, "name")) || (record.is_whole && is_operator(user))
    });
    let (known, mut topic_permissions) = (names(&users, "name"), own("topic_permissions"));
    for entries in [&mut permissions, &mut topic_permissions] {
        entries.retain(|entry| known.contains(text(entry, "user")));
    }
    let lasts = |queue: &Value| {
        queue["durable"] == true
            && queue["auto_delete"] != true
            && setting(queue, "expires").is_none()
    };
    let mut queues: Vec<Value> = listing
        .shared_queues()
        .filter(|queue| is_last || lasts(queue))
        .cloned()
        .collect();
    for queue in queues
        .iter_mut()
        .filter(|queue| matches!(text(queue, "type"), "quorum" | "stream"))
    {
        if let (kind, Some(arguments)) = (queue["type"].clone(), queue["arguments"].as_object_mut())
        {
            arguments.insert("x-queue-type".to_owned(), kind);
        }
    }
    let (queue_names, mut bindings) = (names(&queues, "name"), own("bindings"));
    bindings.retain(|binding| {
        binding["destination_type"] != "queue" || queue_names.contains(text(binding, "destination"))
    });
    // The source does not tell in which order a consistent hash exchange was bound. This one is the
    // most likely.
    bindings.sort_by_cached_key(|binding| {
        let name = text(binding, "destination");
        let stem = name.trim_end_matches(|last: char| last.is_ascii_digit());
        (stem.to_owned(), name.len(), name.to_owned())
    });
    // That is how RabbitMQ exports a void argument, which matches any value of its header.
    let arguments = bindings
        .iter_mut()
        .filter_map(|binding| binding["arguments"].as_object_mut())
        .flatten();
    arguments
        .filter(|(_, value)| **value == "undefined")
        .for_each(|(_, value)| *value = Value::Null);
    json!({
        "rabbit_version": export["rabbit_version"],
        "vhosts": select(&export["vhosts"], &|entry| entry["name"] == vhost),
        "users": users,
        "permissions": permissions,
        "topic_permissions": topic_permissions,
        "global_parameters": select(&export["global_parameters"], &|entry| record.is_whole && !OF_SOURCE.contains(&text(entry, "name"))),
        "policies": own("policies"),
        "parameters": own("parameters"),
        // An export leaves out internal exchanges.
        "exchanges": listing.exchanges,
        "queues": queues,
        "bindings": bindings,
    })
}

/// The changes that delete what the document lacks, or has in a form that an import cannot give it.
fn deletions(
    catalog: &Catalog,
    vhost: &VhostName,
    record: &Migration,
    (document, export): (&Value, &Value),
) -> Vec<PlannedChange> {
    let mut deletions = Vec::new();
    let mut delete = |entry: String, change| {
        deletions.push(PlannedChange {
            change,
            entry,
            may_exist: true,
        })
    };
    // A section's entries by the texts of these fields.
    let index = |section: &str, fields: &[&str]| {
        let mut index = BTreeMap::<Vec<&str>, Vec<&Value>>::new();
        for entry in items(&document[section]) {
            index
                .entry(fields.iter().map(|field| text(entry, field)).collect())
                .or_default()
                .push(entry);
        }
        index
    };
    let has = |entries: Option<&Vec<&Value>>, arguments: Table, flags: &[(&str, bool)]| {
        let arguments = to_json(&arguments);
        let is_same = |entry: &&Value| {
            entry["arguments"] == arguments
                && flags.iter().all(|(flag, is_set)| entry[flag] == *is_set)
        };
        entries.is_some_and(|entries| entries.iter().any(is_same))
    };
    let bindings = index(
        "bindings",
        &["source", "destination_type", "destination", "routing_key"],
    );
    for binding in catalog.bindings(vhost) {
        let key = [
            &*binding.source,
            binding.destination.kind(),
            binding.destination.name(),
            &binding.routing_key,
        ];
        if !has(bindings.get(&key[..]), binding.arguments.decode(), &[]) {
            delete(
                format!("a binding from '{}' to '{}'", key[0], key[2]),
                Change::Unbind(binding.to_bind_request()),
            );
        }
    }
    let queues = index("queues", &["name"]);
    for queue in catalog.queues(vhost) {
        let flags = [
            ("durable", queue.declared_durable),
            ("auto_delete", queue.auto_delete),
        ];
        // The time of a queue that expires must begin at the switch.
        if !has(
            queues.get(&[&*queue.name][..]),
            queue.arguments.decode(),
            &flags,
        ) || queue.settings.expires_ms.is_some()
        {
            delete(
                format!("queue '{}'", queue.name),
                Change::DeleteQueue { group: queue.group },
            );
        }
    }
    let exchanges = index("exchanges", &["name", "type"]);
    for exchange in catalog
        .exchanges(vhost)
        .filter(|exchange| !exchange.name.is_empty() && !exchange.name.starts_with("amq."))
    {
        let flags = [
            ("durable", exchange.durable),
            ("auto_delete", exchange.auto_delete),
            ("internal", exchange.internal),
        ];
        if !has(
            exchanges.get(&[&exchange.name, exchange.kind.name()][..]),
            exchange.arguments.decode(),
            &flags,
        ) {
            let (vhost, name) = (vhost.clone(), exchange.name.clone());
            delete(
                format!("exchange '{name}'"),
                Change::DeleteExchange(DeleteExchange {
                    vhost,
                    name,
                    if_unused: false,
                }),
            );
        }
    }
    let (policies, parameters) = (
        index("policies", &["name"]),
        index("parameters", &["component", "name"]),
    );
    for policy in catalog
        .policies(vhost, false)
        .chain(catalog.policies(vhost, true))
    {
        let (name, operator) = (policy.submitted.name.as_str(), policy.submitted.operator);
        let entries = if operator {
            parameters.get(&["operator_policy", name][..])
        } else {
            policies.get(&[name][..])
        };
        if entries.is_none() {
            delete(
                format!("policy '{name}'"),
                Change::ClearPolicy {
                    vhost: vhost.clone(),
                    name: name.to_owned(),
                    operator,
                },
            );
        }
    }
    for (_, component, name, _) in catalog.parameters().filter(|(of, ..)| *of == vhost) {
        if !parameters.contains_key(&[component, name][..]) {
            let (vhost, component, name) = (vhost.clone(), component.to_owned(), name.to_owned());
            delete(
                format!("{component} '{name}'"),
                Change::ClearParameter {
                    vhost,
                    component,
                    name,
                },
            );
        }
    }
    if catalog
        .vhost(vhost)
        .is_some_and(|known| !known.limits.0.is_empty())
        && !parameters.contains_key(&["vhost-limits", "limits"][..])
    {
        delete(
            "a limit of the vhost".to_owned(),
            Change::SetVhostLimits {
                vhost: vhost.clone(),
                limits: Limits::default(),
            },
        );
    }
    // Users that never came from the source keep their permissions.
    let users: BTreeMap<&str, &Value> = items(&export["users"])
        .iter()
        .map(|user| (text(user, "name"), user))
        .collect();
    let permissions = index("permissions", &["user"]);
    let topics = index("topic_permissions", &["user", "exchange"]);
    for known in record.users.iter().filter_map(|name| catalog.user(name)) {
        let name = &known.name;
        let mut served = catalog.vhosts().filter(|other| {
            other.name != *vhost && catalog.migration_stage(&other.name).is_switch_committed()
        });
        let is_needed = has_moved(catalog, name)
            || served.any(|other| catalog.permission(name, &other.name).is_some());
        let (user, vhost) = (|| name.clone(), || vhost.clone());
        for (exchange, _) in catalog
            .topic_permissions(name, &vhost())
            .into_iter()
            .flat_map(|topics| topics.iter())
        {
            if !topics.contains_key(&[name.as_str(), exchange][..]) {
                let clear = Change::ClearTopicPermission {
                    user: user(),
                    vhost: vhost(),
                    exchange: Some(exchange.clone()),
                };
                delete(format!("a topic permission of user '{name}'"), clear);
            }
        }
        let at_source = users.get(name.as_str());
        if !known.limits.0.is_empty()
            && !is_needed
            && at_source.is_some_and(|user| user["limits"] == json!({}))
        {
            delete(
                format!("a limit of user '{name}'"),
                Change::SetUserLimits {
                    user: user(),
                    limits: Limits::default(),
                },
            );
        }
        if at_source.is_none() && !is_needed {
            delete(
                format!("user '{name}'"),
                Change::DeleteUser { name: user() },
            );
        } else if catalog.permission(name, &vhost()).is_some()
            && !permissions.contains_key(&[name.as_str()][..])
        {
            delete(
                format!("the permission of user '{name}'"),
                Change::ClearPermissions {
                    user: user(),
                    vhost: vhost(),
                },
            );
        }
    }
    deletions
}

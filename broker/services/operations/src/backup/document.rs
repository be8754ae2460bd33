//! Selects parts of the definitions in a backup.
//!
//! The document may come from another release, so it is edited as JSON. The import checks it.

use std::collections::BTreeSet;

use serde_json::Value;
use warren_machines::metadata::Catalog;

/// The global parameter that names a cluster.
const CLUSTER_NAME: &str = "cluster_name";

/// Removes all that does not belong to `vhost`, which includes the users.
pub(super) fn keep_vhost(definitions: &mut Value, vhost: &str) {
    retain(definitions, |section, entry| match section {
        "vhosts" => entry["name"] == vhost,
        _ => entry["vhost"] == vhost,
    });
}

pub(super) fn has_vhosts(definitions: &Value) -> bool {
    !entries(definitions, "vhosts").is_empty()
}

pub(super) fn has_queues(definitions: &Value) -> bool {
    !entries(definitions, "queues").is_empty()
}

/// Keeps one durable queue of the definitions of a virtual host, with its bindings. The virtual
/// host is kept only if the cluster lacks it.
pub(super) fn keep_queue(definitions: &mut Value, queue: &str, catalog: &Catalog) {
    retain(definitions, |section, entry| match section {
        "vhosts" => {
            let name = entry["name"].as_str().unwrap_or_default();
            catalog.vhost(name).is_none()
        }
        "queues" => entry["name"] == queue && entry["durable"] == true,
        "bindings" => entry["destination"] == queue && entry["destination_type"] == "queue",
        _ => false,
    });
}

/// Renames the queue that [`keep_queue`] has kept, and removes its bindings.
pub(super) fn rename_queue(definitions: &mut Value, new_name: &str) {
    retain(definitions, |section, _| section != "bindings");
    if let Some(name) = definitions.pointer_mut("/queues/0/name") {
        *name = new_name.into();
    }
}

/// Removes the permissions and limits of users who are neither in the definitions nor in the
/// cluster. The definitions of one virtual host have no users.
pub(super) fn remove_unknown_users(definitions: &mut Value, catalog: &Catalog) {
    let defined: BTreeSet<String> = entries(definitions, "users")
        .iter()
        .filter_map(|user| user["name"].as_str())
        .map(str::to_owned)
        .collect();
    retain(definitions, |_, entry| match entry["user"].as_str() {
        Some(user) => defined.contains(user) || catalog.user(user).is_some(),
        None => true,
    });
}

/// Removes the name of the backup's cluster, and returns it.
pub(super) fn take_cluster_name(definitions: &mut Value) -> Option<String> {
    let parameters = entries(definitions, "global_parameters");
    let parameter = parameters
        .iter()
        .find(|entry| entry["name"] == CLUSTER_NAME)?;
    let name = parameter["value"].as_str().map(str::to_owned);

    retain(definitions, |section, entry| {
        section != "global_parameters" || entry["name"] != CLUSTER_NAME
    });
    name
}

fn entries<'a>(definitions: &'a Value, section: &str) -> &'a [Value] {
    definitions[section].as_array().map_or(&[], Vec::as_slice)
}

/// Keeps the entries for which `is_wanted` returns true. It gets the name of the entry's section.
fn retain(definitions: &mut Value, is_wanted: impl Fn(&str, &Value) -> bool) {
    let Value::Object(sections) = definitions else {
        return;
    };
    for (section, entries) in sections {
        if let Value::Array(entries) = entries {
            entries.retain(|entry| is_wanted(section, entry));
        }
    }
}

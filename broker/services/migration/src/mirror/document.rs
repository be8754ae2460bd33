//! Selects the definitions of one virtual host from the source's.

use std::collections::BTreeSet;

use serde::Serialize;
use serde_json::{Map, Value};
use warren_machines::metadata::migration::Migration;
use warren_operations::definitions::HASH;

use crate::export::Export;
use crate::listing::{Listing, Queue};
use crate::source::text;

/// The global parameters that describe the source itself.
const PARAMETERS_OF_SOURCE: [&str; 4] =
    ["cluster_name", "cluster_tags", "internal_cluster_id", HASH];

/// Which of the queues that can move a document has.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum QueueChoice {
    All,
    /// Those that go away by themselves are left out. They are only in the last copy.
    Permanent,
}

/// A definitions document with one virtual host and its users. The entries are as the source has
/// written them.
#[derive(Serialize)]
pub(super) struct Document {
    rabbit_version: Value,
    vhosts: Vec<Value>,
    pub(super) users: Vec<Value>,
    pub(super) permissions: Vec<Value>,
    pub(super) topic_permissions: Vec<Value>,
    global_parameters: Vec<Value>,
    pub(super) policies: Vec<Value>,
    pub(super) parameters: Vec<Value>,
    pub(super) exchanges: Vec<Value>,
    pub(super) queues: Vec<Value>,
    pub(super) bindings: Vec<Value>,
}

impl Document {
    pub(super) fn of_vhost(
        vhost: &str,
        record: &Migration,
        export: &Export,
        listing: &Listing,
        queue_choice: QueueChoice,
    ) -> Self {
        let section = |name| Vec::from_iter(export.section_of(name, vhost).cloned());

        let mut permissions = section("permissions");
        if record.stage.is_source_locked() {
            // The switch has removed these from the source.
            for permission in record.switch.permissions.values() {
                permissions.push(serde_json::to_value(permission).expect("a permission is JSON"));
            }
        }
        let users = select_users(export, &permissions, record.is_whole);
        let user_names = texts_of(&users, "name");
        permissions.retain(|entry| user_names.contains(text(entry, "user")));
        let mut topic_permissions = section("topic_permissions");
        topic_permissions.retain(|entry| user_names.contains(text(entry, "user")));

        let mut vhosts = export.section("vhosts").to_vec();
        vhosts.retain(|entry| entry["name"] == vhost);

        let mut global_parameters = Vec::new();
        if record.is_whole {
            global_parameters = export.section("global_parameters").to_vec();
            global_parameters.retain(|entry| !PARAMETERS_OF_SOURCE.contains(&text(entry, "name")));
        }

        // An export leaves out internal exchanges.
        let exchanges = listing.exchanges.iter();
        let exchanges = exchanges.map(|exchange| exchange.entry.clone()).collect();

        let queues: Vec<Value> = listing
            .shared_queues()
            .filter(|queue| queue_choice == QueueChoice::All || is_permanent(queue))
            .map(queue_entry)
            .collect();
        let bindings = prepare_bindings(section("bindings"), &texts_of(&queues, "name"));

        Self {
            rabbit_version: export.version().clone(),
            vhosts,
            users,
            permissions,
            topic_permissions,
            global_parameters,
            policies: section("policies"),
            parameters: section("parameters"),
            exchanges,
            queues,
            bindings,
        }
    }

    pub(super) fn user_names(&self) -> impl Iterator<Item = &str> {
        self.users.iter().map(|user| text(user, "name"))
    }
}

/// The texts that these entries have in one field.
fn texts_of<'a>(entries: &'a [Value], field: &str) -> BTreeSet<&'a str> {
    entries.iter().map(|entry| text(entry, field)).collect()
}

/// The users who have one of these `permissions`. If the whole source moves, so do the users who
/// only use its HTTP API.
fn select_users(export: &Export, permissions: &[Value], is_whole: bool) -> Vec<Value> {
    let permitted_here = texts_of(permissions, "user");
    let permitted_anywhere = texts_of(export.section("permissions"), "user");

    let mut users = Vec::new();
    for user in export.section("users") {
        let name = text(user, "name");
        let only_uses_api = !permitted_anywhere.contains(name) && has_tags(user);
        if permitted_here.contains(name) || (is_whole && only_uses_api) {
            users.push(user.clone());
        }
    }
    users
}

/// The tags are a list, and in older versions a text.
fn has_tags(user: &Value) -> bool {
    let tags = &user["tags"];
    !tags.as_array().is_some_and(Vec::is_empty) && tags != ""
}

fn is_permanent(queue: &Queue) -> bool {
    queue.is_durable == Some(true) && !queue.is_auto_delete && !queue.has_setting("expires")
}

/// The queue's entry, with its type among its arguments. At the source, a default may have decided
/// the type.
fn queue_entry(queue: &Queue) -> Value {
    let mut entry = queue.entry.clone();
    if (queue.is_quorum() || queue.is_stream())
        && let Some(arguments) = arguments_mut(&mut entry)
    {
        arguments.insert("x-queue-type".to_owned(), queue.kind.as_str().into());
    }
    entry
}

/// Drops the bindings to other queues than those in `queue_names`, and makes the others fit for an
/// import.
fn prepare_bindings(mut bindings: Vec<Value>, queue_names: &BTreeSet<&str>) -> Vec<Value> {
    bindings.retain(|binding| {
        binding["destination_type"] != "queue" || queue_names.contains(text(binding, "destination"))
    });

    // The source does not tell in which order a consistent hash exchange was bound. The most likely
    // one is that of the destinations' names, with `q2` before `q10`.
    bindings.sort_by_cached_key(|binding| {
        let name = text(binding, "destination");
        let stem = name.trim_end_matches(|last: char| last.is_ascii_digit());
        (stem.to_owned(), name.len(), name.to_owned())
    });

    // RabbitMQ exports a void argument, which matches any value of its header, as "undefined".
    for arguments in bindings.iter_mut().filter_map(arguments_mut) {
        for value in arguments.values_mut() {
            if *value == "undefined" {
                *value = Value::Null;
            }
        }
    }
    bindings
}

fn arguments_mut(entry: &mut Value) -> Option<&mut Map<String, Value>> {
    entry["arguments"].as_object_mut()
}

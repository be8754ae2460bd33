//! Finds what this cluster has in a virtual host, and the source has not or has in a form that an
//! import cannot give it.

use std::collections::BTreeMap;

use serde_json::{Map, Value};
use warren_api::arguments::to_json;
use warren_machines::metadata::migration::Migration;
use warren_machines::metadata::{Catalog, Change, DeleteExchange, Limits, User};
use warren_model::name::VhostName;
use warren_model::types::Table;
use warren_operations::definitions::PlannedChange;

use super::document::Document;
use crate::export::Export;
use crate::source::text;

/// The changes that delete what the `document` lacks.
pub(super) fn plan(
    catalog: &Catalog,
    vhost: &VhostName,
    record: &Migration,
    document: &Document,
    export: &Export,
) -> Vec<PlannedChange> {
    let mut deletions = Deletions {
        catalog,
        vhost,
        document,
        changes: Vec::new(),
    };
    deletions.add_bindings();
    deletions.add_queues();
    deletions.add_exchanges();
    deletions.add_settings();
    deletions.add_users(record, export);
    deletions.changes
}

/// Whether the user has come with a virtual host that this cluster serves by now. The source no
/// longer decides about such a user.
pub(super) fn has_moved(catalog: &Catalog, user: &str) -> bool {
    catalog
        .migrations()
        .any(|(_, record)| record.stage.is_switch_committed() && record.users.contains(user))
}

/// The entries of a document's section, by the texts of `N` of their fields.
struct Index<'a, const N: usize>(BTreeMap<[&'a str; N], Vec<&'a Value>>);

impl<'a, const N: usize> Index<'a, N> {
    fn new(entries: &'a [Value], fields: [&str; N]) -> Self {
        let mut index = BTreeMap::<_, Vec<_>>::new();
        for entry in entries {
            let key = fields.map(|field| text(entry, field));
            index.entry(key).or_default().push(entry);
        }
        Self(index)
    }

    fn contains(&self, key: [&str; N]) -> bool {
        self.0.contains_key(&key)
    }

    /// Whether an entry with this key also has these arguments, and these values of its flags.
    fn contains_equal(&self, key: [&str; N], arguments: &Table, flags: &[(&str, bool)]) -> bool {
        let Some(entries) = self.0.get(&key) else {
            return false;
        };
        let arguments = to_json(arguments);
        entries.iter().any(|entry| {
            entry["arguments"] == arguments
                && flags.iter().all(|(flag, is_set)| entry[flag] == *is_set)
        })
    }
}

struct Deletions<'a> {
    catalog: &'a Catalog,
    vhost: &'a VhostName,
    document: &'a Document,
    changes: Vec<PlannedChange>,
}

impl Deletions<'_> {
    fn add(&mut self, entry: String, change: Change) {
        self.changes.push(PlannedChange {
            change,
            entry,
            may_exist: true,
        });
    }

    fn add_bindings(&mut self) {
        let fields = ["source", "destination_type", "destination", "routing_key"];
        let wanted = Index::new(&self.document.bindings, fields);
        for binding in self.catalog.bindings(self.vhost) {
            let source: &str = &binding.source;
            let destination = binding.destination.name();
            let kind = binding.destination.kind();
            let key = [source, kind, destination, &binding.routing_key];
            if !wanted.contains_equal(key, &binding.arguments.decode(), &[]) {
                self.add(
                    format!("a binding from '{source}' to '{destination}'"),
                    Change::Unbind(binding.to_bind_request()),
                );
            }
        }
    }

    fn add_queues(&mut self) {
        let wanted = Index::new(&self.document.queues, ["name"]);
        for queue in self.catalog.queues(self.vhost) {
            let flags = [
                ("durable", queue.declared_durable),
                ("auto_delete", queue.auto_delete),
            ];
            let is_wanted = wanted.contains_equal([&queue.name], &queue.arguments.decode(), &flags);
            // A queue that expires is declared anew, because its time must begin at the switch.
            if !is_wanted || queue.settings.expires_ms.is_some() {
                self.add(
                    format!("queue '{}'", queue.name),
                    Change::DeleteQueue { group: queue.group },
                );
            }
        }
    }

    fn add_exchanges(&mut self) {
        let wanted = Index::new(&self.document.exchanges, ["name", "type"]);
        for exchange in self.catalog.exchanges(self.vhost) {
            let name = &exchange.name;
            if name.is_empty() || name.starts_with("amq.") {
                continue;
            }

            let flags = [
                ("durable", exchange.durable),
                ("auto_delete", exchange.auto_delete),
                ("internal", exchange.internal),
            ];
            let key = [name, exchange.kind.name()];
            if !wanted.contains_equal(key, &exchange.arguments.decode(), &flags) {
                let deletion = DeleteExchange {
                    vhost: self.vhost.clone(),
                    name: name.clone(),
                    if_unused: false,
                };
                self.add(
                    format!("exchange '{name}'"),
                    Change::DeleteExchange(deletion),
                );
            }
        }
    }

    /// Adds the policies, the parameters and the limits of the virtual host.
    fn add_settings(&mut self) {
        let Self { catalog, vhost, .. } = *self;
        let policies = Index::new(&self.document.policies, ["name"]);
        let parameters = Index::new(&self.document.parameters, ["component", "name"]);

        let user_policies = catalog.policies(vhost, false);
        for policy in user_policies.chain(catalog.policies(vhost, true)) {
            let name = policy.submitted.name.as_str();
            let operator = policy.submitted.operator;
            let is_wanted = if operator {
                parameters.contains(["operator_policy", name])
            } else {
                policies.contains([name])
            };
            if !is_wanted {
                let change = Change::ClearPolicy {
                    vhost: vhost.clone(),
                    name: name.to_owned(),
                    operator,
                };
                self.add(format!("policy '{name}'"), change);
            }
        }

        for (owner, component, name, _) in catalog.parameters() {
            if owner == vhost && !parameters.contains([component, name]) {
                let change = Change::ClearParameter {
                    vhost: vhost.clone(),
                    component: component.to_owned(),
                    name: name.to_owned(),
                };
                self.add(format!("{component} '{name}'"), change);
            }
        }

        let known = catalog.vhost(vhost);
        let has_limits = known.is_some_and(|known| !known.limits.0.is_empty());
        if has_limits && !parameters.contains(["vhost-limits", "limits"]) {
            let change = Change::SetVhostLimits {
                vhost: vhost.clone(),
                limits: Limits::default(),
            };
            self.add("a limit of the vhost".to_owned(), change);
        }
    }

    /// Adds the users that have come from the source, with their permissions and limits. Other
    /// users keep their permissions.
    fn add_users(&mut self, record: &Migration, export: &Export) {
        let Self { catalog, vhost, .. } = *self;
        let permissions = Index::new(&self.document.permissions, ["user"]);
        let topic_permissions = Index::new(&self.document.topic_permissions, ["user", "exchange"]);
        let users_at_source: BTreeMap<&str, &Value> = export
            .section("users")
            .iter()
            .map(|user| (text(user, "name"), user))
            .collect();

        for user in record.users.iter().filter_map(|name| catalog.user(name)) {
            let name = &user.name;
            self.add_topic_permissions(user, &topic_permissions);

            let at_source = users_at_source.get(name.as_str());
            let is_in_use = self.is_in_use_here(user);
            let has_no_limits_at_source = at_source
                .and_then(|entry| entry["limits"].as_object())
                .is_some_and(Map::is_empty);
            if !user.limits.0.is_empty() && !is_in_use && has_no_limits_at_source {
                let change = Change::SetUserLimits {
                    user: name.clone(),
                    limits: Limits::default(),
                };
                self.add(format!("a limit of user '{name}'"), change);
            }

            if at_source.is_none() && !is_in_use {
                let change = Change::DeleteUser { name: name.clone() };
                self.add(format!("user '{name}'"), change);
            } else if catalog.permission(name, vhost).is_some() && !permissions.contains([name]) {
                let change = Change::ClearPermissions {
                    user: name.clone(),
                    vhost: vhost.clone(),
                };
                self.add(format!("the permission of user '{name}'"), change);
            }
        }
    }

    fn add_topic_permissions(&mut self, user: &User, wanted: &Index<'_, 2>) {
        let name = &user.name;
        let Some(granted) = self.catalog.topic_permissions(name, self.vhost) else {
            return;
        };
        for (exchange, _) in granted.iter() {
            if !wanted.contains([name, exchange]) {
                let change = Change::ClearTopicPermission {
                    user: name.clone(),
                    vhost: self.vhost.clone(),
                    exchange: Some(exchange.clone()),
                };
                self.add(format!("a topic permission of user '{name}'"), change);
            }
        }
    }

    /// Whether another virtual host, which this cluster serves, needs the user.
    fn is_in_use_here(&self, user: &User) -> bool {
        let catalog = self.catalog;
        let mut served = catalog.vhosts().filter(|other| {
            other.name != *self.vhost && catalog.migration_stage(&other.name).is_switch_committed()
        });
        has_moved(catalog, &user.name)
            || served.any(|other| catalog.permission(&user.name, &other.name).is_some())
    }
}

//! The events of changes of the metadata. The node that has asked for a change publishes them,
//! because only it knows the user.

use std::collections::BTreeSet;

use serde_json::{Value as Json, json};
use warren_machines::metadata::{
    Binding, Catalog, Change, DescribeVhost, Destination, Effect, Exchange, Limits, Parameter,
    Queue, SetPolicy,
};
use warren_model::name::{UserName, VhostName};
use warren_model::types::Table;
use warren_proto::NodeId;

use super::{AUTHOR, Events, fields, fields_with, pid};

/// Who has asked for a change.
#[derive(Clone, Debug)]
pub enum Author {
    User(UserName),
    Broker,
    /// The request was given up before it was applied.
    Unknown,
    OtherNode,
}

/// Collects the metadata machine's effects until the catalog that has them is published.
#[derive(Default)]
pub struct Changes {
    /// Those of the request that is being applied.
    current: Vec<Effect>,
    answered: Vec<(Author, Vec<Effect>)>,
}

impl Changes {
    pub fn add(&mut self, events: &Events, effect: &Effect) {
        if events.settings.is_enabled || matches!(effect, Effect::SettingChanged(_)) {
            self.current.push(effect.clone());
        }
    }

    /// Attributes the effects since the last call. `None`: they are old, because the node is still
    /// catching up.
    pub fn attribute(&mut self, author: Option<Author>) {
        let effects = std::mem::take(&mut self.current);
        self.answered.extend(
            author
                .filter(|_| !effects.is_empty())
                .map(|author| (author, effects)),
        );
    }

    /// Reports the events of the changes that have led from the catalog `before` to the published
    /// one.
    pub fn report(&mut self, events: &Events, before: &Catalog) {
        let after = &*events.view.catalog();
        let mut searched = Searched::default();
        for (author, effects) in std::mem::take(&mut self.answered) {
            let author = match &author {
                Author::User(name) => Some(name.as_str()),
                Author::Broker => Some("rmq-internal"),
                Author::Unknown => Some("unknown"),
                Author::OtherNode => None,
            };
            let mut reporter = Reporter {
                events,
                before,
                after,
                author,
                searched: &mut searched,
            };
            effects.iter().for_each(|effect| reporter.effect(effect));
        }
    }
}

struct Reporter<'a> {
    events: &'a Events,
    before: &'a Catalog,
    after: &'a Catalog,
    /// `None`: another node publishes the events.
    author: Option<&'a str>,
    searched: &'a mut Searched,
}

/// The parts of the two catalogs whose differences were reported already.
#[derive(Default)]
struct Searched {
    nodes: bool,
    /// The policies of these vhosts' queues.
    policies: BTreeSet<VhostName>,
}

impl Reporter<'_> {
    fn publish_table(&self, key: &str, fields: impl FnOnce() -> Table) {
        let Some(author) = self.author else { return };
        self.events.publish(key, || {
            let mut fields = fields();
            fields.insert(AUTHOR, author.to_owned());
            fields
        });
    }

    fn publish(&self, key: &str, object: Json) {
        self.publish_table(key, || fields(object));
    }

    fn effect(&mut self, effect: &Effect) {
        let had_ended = |queue: &Queue| {
            self.before
                .queue_by_group(queue.group)
                .is_some_and(|known| known.is_ended())
        };
        match effect {
            Effect::SettingChanged(change) => self.setting(change),
            _ if self.author.is_none() => {}
            Effect::QueueDeclared(queue) if queue.is_listed() => {
                self.publish_table("queue.created", || self.queue_fields(queue));
            }
            Effect::QueueDeleted(queue) if queue.is_listed() => self.queue_deleted(queue),
            Effect::QueueConfigured(queue) if queue.is_ended() && !had_ended(queue) => {
                self.queue_deleted(queue)
            }
            Effect::ExchangeDeclared(exchange) => {
                self.publish_table("exchange.created", || exchange_fields(exchange))
            }
            Effect::ExchangeDeleted(exchange) => {
                self.publish_table("exchange.deleted", || {
                    fields(json!({"vhost": exchange.vhost, "name": exchange.name}))
                });
            }
            Effect::BindingsDropped(all) if self.events.wants("binding.deleted") => {
                all.iter()
                    .for_each(|binding| self.binding("binding.deleted", binding));
            }
            Effect::NodeUp(process) => self.node("node.up", process.node),
            Effect::NodeDown(process) => self.node("node.down", process.node),
            Effect::NodesChanged if !std::mem::replace(&mut self.searched.nodes, true) => {
                for (key, one, other) in [
                    ("node.deleted", self.before, self.after),
                    ("node.added", self.after, self.before),
                ] {
                    one.nodes()
                        .filter(|(node, _)| other.node(*node).is_none())
                        .for_each(|(node, _)| self.node(key, node));
                }
            }
            Effect::Bound { binding, .. } => self.binding("binding.created", binding),
            Effect::Unbound { binding, .. } => self.binding("binding.deleted", binding),
            _ => {}
        }
    }

    fn node(&self, key: &str, node: NodeId) {
        let known = self.after.node(node).or_else(|| self.before.node(node));
        self.publish(key, json!({"node": known.map(|node| &node.name)}));
    }

    fn queue_fields(&self, queue: &Queue) -> Table {
        let name = |node| self.after.node(node).map_or("", |node| &node.name);
        let leader = queue
            .first_leader()
            .or_else(|| queue.nodes().first().copied());
        let object = json!({
            "vhost": queue.vhost,
            "name": queue.name,
            "type": queue.kind.module(),
            "durable": queue.durable,
            "auto_delete": queue.auto_delete,
            "exclusive": queue.exclusive_owner.is_some(),
            "owner_pid": queue.exclusive_owner.map(|owner| pid(name(owner.node), owner, 0)),
            "leader": leader.map(name),
            "members": Vec::from_iter(queue.nodes().iter().copied().map(name)),
        });
        fields_with(object, "arguments", queue.arguments.unpack())
    }

    fn queue_deleted(&self, queue: &Queue) {
        self.publish_table("queue.deleted", || fields(queue_name(queue)));
    }

    fn binding(&self, key: &str, binding: &Binding) {
        let is_inbox = |catalog: &Catalog| match &binding.destination {
            Destination::Queue(name) => catalog
                .queue(&binding.vhost, name)
                .is_some_and(|queue| queue.is_inbox()),
            Destination::Exchange(_) => false,
        };
        if is_inbox(self.before) || is_inbox(self.after) {
            return;
        }
        self.publish_table(key, || {
            let object = json!({
                "vhost": binding.vhost,
                "source_kind": "exchange",
                "source_name": binding.source,
                "destination_kind": binding.destination.kind(),
                "destination_name": binding.destination.name(),
                "routing_key": binding.routing_key,
            });
            fields_with(object, "arguments", binding.arguments.unpack())
        });
    }

    fn setting(&mut self, change: &Change) {
        let events = self.events;
        match change {
            Change::AddVhost(vhost) => {
                events.summarize(
                    "vhost",
                    format!("Virtual host '{}' was created", vhost.name),
                );
                self.publish("vhost.created", vhost_fields(vhost));
            }
            Change::SetVhost(vhost) => self.publish("vhost.updated", vhost_fields(vhost)),
            Change::DeleteVhost { name } => {
                events.summarize("vhost", format!("Virtual host '{name}' was deleted"));
                self.publish("vhost.deleted", json!({"name": name}));
            }
            Change::AddUser(user) => {
                events.summarize("user", format!("User '{}' was created", user.name));
                self.publish("user.created", json!({"name": user.name}));
                if !user.tags.is_empty() {
                    self.publish(
                        "user.tags.set",
                        json!({"name": user.name, "tags": user.tags}),
                    );
                }
            }
            Change::DeleteUser { name } => {
                events.summarize("user", format!("User '{name}' was deleted"));
                self.publish("user.deleted", json!({"name": name}));
            }
            Change::ChangePassword { name, password } => {
                let key = if password.is_some() {
                    "user.password.changed"
                } else {
                    "user.password.cleared"
                };
                self.publish(key, json!({"name": name}));
            }
            Change::SetTags { name, tags } => {
                self.publish("user.tags.set", json!({"name": name, "tags": tags}))
            }
            Change::SetUserLimits { user, limits } => {
                self.limits("user", ("username", user), limits)
            }
            Change::SetVhostLimits { vhost, limits } => {
                self.limits("vhost", ("vhost", vhost), limits)
            }
            Change::SetPermissions(set) => self.publish("permission.created", json!(set)),
            Change::SetTopicPermission(set) => self.publish("topic.permission.created", json!(set)),
            Change::ClearPermissions { user, vhost } => {
                self.publish("permission.deleted", json!({"user": user, "vhost": vhost}));
            }
            Change::ClearTopicPermission {
                user,
                vhost,
                exchange,
            } => {
                self.publish(
                    "topic.permission.deleted",
                    json!({"user": user, "vhost": vhost, "exchange": exchange}),
                );
            }
            Change::SetPolicy(set) => {
                events.summarize(
                    "policy",
                    format!(
                        "{} was set",
                        policy_title(&set.vhost, &set.name, set.operator)
                    ),
                );
                if set.operator {
                    self.parameter(
                        &set.vhost,
                        "operator_policy",
                        &set.name,
                        Some(policy_fields(set)),
                    );
                }
                self.publish(
                    "policy.set",
                    merged(
                        policy_fields(set),
                        json!({"vhost": set.vhost, "name": set.name}),
                    ),
                );
                self.policies_of_queues(&set.vhost);
            }
            Change::ClearPolicy {
                vhost,
                name,
                operator,
            } => {
                events.summarize(
                    "policy",
                    format!("{} was deleted", policy_title(vhost, name, *operator)),
                );
                if *operator {
                    self.parameter(vhost, "operator_policy", name, None);
                }
                let key = if *operator {
                    "operator.policy.cleared"
                } else {
                    "policy.cleared"
                };
                self.publish(key, json!({"vhost": vhost, "name": name}));
                self.policies_of_queues(vhost);
            }
            Change::SetParameter(Parameter {
                vhost,
                component,
                name,
                value,
                ..
            }) => {
                self.parameter(
                    vhost,
                    component,
                    name,
                    Some(serde_json::from_str(value).unwrap_or_default()),
                );
            }
            Change::ClearParameter {
                vhost,
                component,
                name,
            } => self.parameter(vhost, component, name, None),
            _ => {}
        }
    }

    fn parameter(&self, vhost: &str, component: &str, name: &str, value: Option<Json>) {
        let key = if value.is_some() {
            "parameter.set"
        } else {
            "parameter.cleared"
        };
        let (vhost, component) = if vhost.is_empty() {
            (None, "global")
        } else {
            (Some(vhost), component)
        };
        self.publish(
            key,
            json!({"vhost": vhost, "component": component, "name": name, "value": value}),
        );
    }

    fn limits(&self, kind: &str, (field, owner): (&str, &str), Limits(limits): &Limits) {
        let key = format!(
            "{kind}.limits.{}",
            if limits.is_empty() { "cleared" } else { "set" }
        );
        self.publish(
            &key,
            merged(json!(limits), json!({"name": "limits", field: owner})),
        );
    }

    /// Reports the vhost's queues to which other policies apply now.
    fn policies_of_queues(&mut self, vhost: &VhostName) {
        let [updated, cleared] = ["queue.policy.updated", "queue.policy.cleared"];
        let is_wanted =
            self.author.is_some() && (self.events.wants(updated) || self.events.wants(cleared));
        if !is_wanted || !self.searched.policies.insert(vhost.clone()) {
            return;
        }
        for queue in self.after.queues(vhost) {
            let old = self
                .before
                .queue_by_group(queue.group)
                .map(|known| &known.policies);
            let new = &queue.policies;
            if old.is_none_or(|old| old.is_same(new)) {
                continue;
            }
            match new.user.as_ref().or(new.operator.as_ref()) {
                Some(policy) => {
                    let effective = SetPolicy {
                        definition: new.definition(),
                        ..policy.set.clone()
                    };
                    self.publish(
                        updated,
                        merged(policy_fields(&effective), queue_name(queue)),
                    );
                }
                None => self.publish(cleared, queue_name(queue)),
            }
        }
    }
}

/// The fields of two JSON objects.
fn merged(mut one: Json, other: Json) -> Json {
    if let (Json::Object(one), Json::Object(other)) = (&mut one, other) {
        one.extend(other);
    }
    one
}

fn queue_name(queue: &Queue) -> Json {
    json!({"vhost": queue.vhost, "name": queue.name, "type": queue.kind.module()})
}

fn exchange_fields(exchange: &Exchange) -> Table {
    let object = json!({
        "vhost": exchange.vhost,
        "name": exchange.name,
        "type": exchange.kind.name(),
        "durable": exchange.durable,
        "auto_delete": exchange.auto_delete,
        "internal": exchange.internal,
        "policy": exchange.policies.user.as_ref().map_or("", |policy| &policy.set.name),
    });
    fields_with(object, "arguments", exchange.arguments.unpack())
}

fn vhost_fields(vhost: &DescribeVhost) -> Json {
    json!({
        "name": vhost.name,
        "description": vhost.description,
        "tags": vhost.tags,
        "default_queue_type": if vhost.default_queue_type.is_empty() { "classic" } else { &vhost.default_queue_type },
        "protected_from_deletion": vhost.is_protected,
    })
}

fn policy_fields(set: &SetPolicy) -> Json {
    json!({"pattern": set.pattern, "apply-to": set.apply_to.name(), "priority": set.priority, "definition": set.definition})
}

fn policy_title(vhost: &str, name: &str, is_operator: bool) -> String {
    format!(
        "{} '{name}' in virtual host '{vhost}'",
        if is_operator {
            "Operator policy"
        } else {
            "Policy"
        }
    )
}

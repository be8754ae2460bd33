//! The events of changes of the metadata. The node that has asked for a change publishes them,
//! because only it knows the user.
//!
//! An *effect* is what the metadata's state machine reports when it has applied a change. A
//! *catalog* is a snapshot of the metadata, and is *published* when the rest of the node can see
//! it. An *inbox* is an internal queue of MQTT.

use std::collections::BTreeSet;

use serde_json::{Value as Json, json};
use warren_machines::metadata::{
    Binding, Catalog, Change, Destination, Effect, Exchange, Limits, Parameter, Queue, SetPolicy,
    VhostAttributes,
};
use warren_model::name::{UserName, VhostName};
use warren_model::types::Table;
use warren_proto::NodeId;

use super::{AUTHOR_FIELD, Events, erlang_pid, fields_from_json, fields_with_table};

/// Who has asked for a change.
#[derive(Clone, Debug)]
pub enum Author {
    User(UserName),
    Broker,
    /// The author is no longer known, because this node stopped waiting for the request before it
    /// was applied.
    Unknown,
    /// A request of another node, which publishes the events itself.
    OtherNode,
}

/// Collects what applied metadata changes have done, to report it as events once the node's view of
/// the metadata shows those changes.
#[derive(Default)]
pub struct ChangeCollector {
    /// The effects of the request that is being applied, whose author is not known yet.
    effects_without_author: Vec<Effect>,
    /// The effects of each answered request, with its author.
    effects_by_author: Vec<(Author, Vec<Effect>)>,
}

impl ChangeCollector {
    /// Collects an effect. If this node publishes no events, only changed settings are kept, for
    /// the console's history.
    pub fn add_effect(&mut self, events: &Events, effect: &Effect) {
        if events.settings.is_enabled || matches!(effect, Effect::SettingChanged(_)) {
            self.effects_without_author.push(effect.clone());
        }
    }

    /// Attributes the effects that were added since the last call to `author`. With `None` they are
    /// discarded: they are old, because the node is still catching up.
    pub fn assign_author(&mut self, author: Option<Author>) {
        let effects = std::mem::take(&mut self.effects_without_author);
        if let Some(author) = author
            && !effects.is_empty()
        {
            self.effects_by_author.push((author, effects));
        }
    }

    /// Publishes the events for the collected changes, which have led from the metadata
    /// `old_catalog` to the node's current view.
    pub fn publish_events(&mut self, events: &Events, old_catalog: &Catalog) {
        let new_catalog = &*events.view.catalog();
        let mut compared = ReportedDiffs::default();
        for (author, effects) in std::mem::take(&mut self.effects_by_author) {
            let author_name = match &author {
                Author::User(name) => Some(name.as_str()),
                Author::Broker => Some("rmq-internal"),
                Author::Unknown => Some("unknown"),
                Author::OtherNode => None,
            };
            let mut reporter = ChangeReporter {
                events,
                old_catalog,
                new_catalog,
                author: author_name,
                reported_diffs: &mut compared,
            };
            for effect in &effects {
                reporter.report_effect(effect);
            }
        }
    }
}

/// Turns what one request has changed in the metadata into events.
struct ChangeReporter<'a> {
    events: &'a Events,
    /// The previously published catalog.
    old_catalog: &'a Catalog,
    /// The catalog that includes the request.
    new_catalog: &'a Catalog,
    /// Who has made the request; `None` if another node publishes its events.
    author: Option<&'a str>,
    reported_diffs: &'a mut ReportedDiffs,
}

/// The parts of the old and the new catalog whose differences were reported already.
#[derive(Default)]
struct ReportedDiffs {
    has_reported_nodes: bool,
    /// The policies of these vhosts' queues.
    policy_vhosts: BTreeSet<VhostName>,
}

impl ChangeReporter<'_> {
    /// Publishes an event with the author and the fields that `make_fields` returns, unless another
    /// node publishes it.
    fn publish_table(&self, key: &str, make_fields: impl FnOnce() -> Table) {
        let Some(author) = self.author else { return };
        self.events.publish(key, || {
            let mut fields = make_fields();
            fields.insert(AUTHOR_FIELD, author.to_owned());
            fields
        });
    }

    /// Publishes an event with the author and the fields of a JSON `object`, unless another node
    /// publishes it.
    fn publish_json(&self, key: &str, object: Json) {
        self.publish_table(key, || fields_from_json(object));
    }

    /// Reports the events that follow from one effect of the metadata's machine.
    fn report_effect(&mut self, effect: &Effect) {
        match effect {
            // Every node adds changed settings to the console's history, whichever node publishes
            // their events.
            Effect::SettingChanged(change) => self.report_setting(change),
            _ if self.author.is_none() => {}
            Effect::QueueDeclared(queue) if queue.is_listed() => {
                self.publish_table("queue.created", || self.queue_fields(queue));
            }
            Effect::QueueDeleted(queue) if queue.is_listed() => self.report_queue_deleted(queue),
            Effect::QueueReconfigured(queue) if self.was_just_deleted(queue) => {
                self.report_queue_deleted(queue);
            }
            Effect::ExchangeDeclared(exchange) => {
                self.publish_table("exchange.created", || exchange_fields(exchange));
            }
            Effect::ExchangeDeleted(exchange) => {
                self.publish_table("exchange.deleted", || {
                    fields_from_json(json!({"vhost": exchange.vhost, "name": exchange.name}))
                });
            }
            Effect::BindingsDeletedWithSource(bindings)
                if self.events.should_publish("binding.deleted") =>
            {
                for binding in bindings.iter() {
                    self.report_binding("binding.deleted", binding);
                }
            }
            Effect::NodeUp(process) => self.report_node("node.up", process.node),
            Effect::NodeDown(process) => self.report_node("node.down", process.node),
            Effect::NodesChanged => self.report_deleted_and_added_nodes(),
            Effect::Bound { binding, .. } => self.report_binding("binding.created", binding),
            Effect::Unbound { binding, .. } => self.report_binding("binding.deleted", binding),
            _ => {}
        }
    }

    /// Whether `queue` was deleted since the previous snapshot of the metadata, and only stays
    /// until it has forwarded its dead-lettered messages.
    fn was_just_deleted(&self, queue: &Queue) -> bool {
        let previous = self.old_catalog.queue_by_group(queue.group);
        let had_ended = previous.is_some_and(|previous| previous.is_ended());
        queue.is_ended() && !had_ended
    }

    /// Publishes `node.deleted` and `node.added` for the nodes that only the old or only the new
    /// metadata have, unless that was done already.
    fn report_deleted_and_added_nodes(&mut self) {
        if self.reported_diffs.has_reported_nodes {
            return;
        }
        self.reported_diffs.has_reported_nodes = true;

        for (node, _) in self.old_catalog.nodes() {
            if self.new_catalog.node(node).is_none() {
                self.report_node("node.deleted", node);
            }
        }
        for (node, _) in self.new_catalog.nodes() {
            if self.old_catalog.node(node).is_none() {
                self.report_node("node.added", node);
            }
        }
    }

    /// Publishes the event `key` with the name of `node`.
    fn report_node(&self, key: &str, node: NodeId) {
        let record = self
            .new_catalog
            .node(node)
            .or_else(|| self.old_catalog.node(node));
        self.publish_json(key, json!({"node": record.map(|record| &record.name)}));
    }

    /// The fields of the event `queue.created`.
    fn queue_fields(&self, queue: &Queue) -> Table {
        let node_name = |node| {
            self.new_catalog
                .node(node)
                .map_or("", |record| &record.name)
        };
        let leader = queue
            .initial_leader()
            .or_else(|| queue.nodes().first().copied());
        let members: Vec<&str> = queue.nodes().iter().copied().map(node_name).collect();
        let owner_pid = queue
            .exclusive_owner
            .map(|owner| erlang_pid(node_name(owner.node), owner, 0));
        let object = json!({
            "vhost": queue.vhost,
            "name": queue.name,
            "type": queue.kind.erlang_module_name(),
            "durable": queue.durable,
            "auto_delete": queue.auto_delete,
            "exclusive": queue.exclusive_owner.is_some(),
            "owner_pid": owner_pid,
            "leader": leader.map(node_name),
            "members": members,
        });
        fields_with_table(object, "arguments", queue.arguments.decode())
    }

    fn report_queue_deleted(&self, queue: &Queue) {
        self.publish_table("queue.deleted", || fields_from_json(queue_identity(queue)));
    }

    /// Publishes the event `key` for a binding. Bindings to MQTT inboxes are internal, and get no
    /// event.
    fn report_binding(&self, key: &str, binding: &Binding) {
        if leads_to_inbox(binding, self.old_catalog) || leads_to_inbox(binding, self.new_catalog) {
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
            fields_with_table(object, "arguments", binding.arguments.decode())
        });
    }

    /// Reports a change of a vhost, user, permission, policy or parameter.
    fn report_setting(&mut self, change: &Change) {
        let events = self.events;
        match change {
            Change::AddVhost(vhost) => {
                let summary = format!("Virtual host '{}' was created", vhost.name);
                events.history().observe("vhost", &summary);
                self.publish_json("vhost.created", vhost_fields(vhost));
            }
            Change::SetVhost(vhost) => self.publish_json("vhost.updated", vhost_fields(vhost)),
            Change::DeleteVhost { name } => {
                events
                    .history()
                    .observe("vhost", &format!("Virtual host '{name}' was deleted"));
                self.publish_json("vhost.deleted", json!({"name": name}));
            }
            Change::AddUser(user) => {
                events
                    .history()
                    .observe("user", &format!("User '{}' was created", user.name));
                self.publish_json("user.created", json!({"name": user.name}));
                if !user.tags.is_empty() {
                    let object = json!({"name": user.name, "tags": user.tags});
                    self.publish_json("user.tags.set", object);
                }
            }
            Change::DeleteUser { name } => {
                events
                    .history()
                    .observe("user", &format!("User '{name}' was deleted"));
                self.publish_json("user.deleted", json!({"name": name}));
            }
            Change::ChangePassword { name, password } => {
                let key = if password.is_some() {
                    "user.password.changed"
                } else {
                    "user.password.cleared"
                };
                self.publish_json(key, json!({"name": name}));
            }
            Change::SetTags { name, tags } => {
                self.publish_json("user.tags.set", json!({"name": name, "tags": tags}));
            }
            Change::SetUserLimits { user, limits } => {
                self.report_limits("user", json!({"username": user}), limits);
            }
            Change::SetVhostLimits { vhost, limits } => {
                self.report_limits("vhost", json!({"vhost": vhost}), limits);
            }
            Change::SetPermissions(set) => self.publish_json("permission.created", json!(set)),
            Change::SetTopicPermission(set) => {
                self.publish_json("topic.permission.created", json!(set))
            }
            Change::ClearPermissions { user, vhost } => {
                self.publish_json("permission.deleted", json!({"user": user, "vhost": vhost}));
            }
            Change::ClearTopicPermission {
                user,
                vhost,
                exchange,
            } => {
                let object = json!({"user": user, "vhost": vhost, "exchange": exchange});
                self.publish_json("topic.permission.deleted", object);
            }
            Change::SetPolicy(policy) => self.report_policy_set(policy),
            Change::ClearPolicy {
                vhost,
                name,
                operator,
            } => {
                self.report_policy_cleared(vhost, name, *operator);
            }
            Change::SetParameter(Parameter {
                vhost,
                component,
                name,
                value,
                ..
            }) => {
                let value = serde_json::from_str(value).unwrap_or_default();
                self.report_parameter(vhost, component, name, Some(value));
            }
            Change::ClearParameter {
                vhost,
                component,
                name,
            } => {
                self.report_parameter(vhost, component, name, None);
            }
            _ => {}
        }
    }

    /// Reports a new or changed policy, and the queues that it affects. An operator policy is also
    /// reported as a parameter.
    fn report_policy_set(&mut self, policy: &SetPolicy) {
        let title = policy_title(&policy.vhost, &policy.name, policy.operator);
        self.events
            .history()
            .observe("policy", &format!("{title} was set"));
        if policy.operator {
            let value = Some(policy_fields(policy));
            self.report_parameter(&policy.vhost, "operator_policy", &policy.name, value);
        }

        let identity = json!({"vhost": policy.vhost, "name": policy.name});
        self.publish_json("policy.set", merge_objects(policy_fields(policy), identity));
        self.report_policies_of_queues(&policy.vhost);
    }

    /// Reports a deleted policy, and the queues that it affected. An operator policy is also
    /// reported as a parameter.
    fn report_policy_cleared(&mut self, vhost: &VhostName, name: &str, is_operator: bool) {
        let title = policy_title(vhost, name, is_operator);
        self.events
            .history()
            .observe("policy", &format!("{title} was deleted"));

        let identity = json!({"vhost": vhost, "name": name});
        if is_operator {
            self.report_parameter(vhost, "operator_policy", name, None);
            self.publish_json("operator.policy.cleared", identity);
        } else {
            self.publish_json("policy.cleared", identity);
        }
        self.report_policies_of_queues(vhost);
    }

    /// Reports that a parameter was set to `value`, or was cleared if that is `None`. A global
    /// parameter has an empty `vhost`.
    fn report_parameter(&self, vhost: &str, component: &str, name: &str, value: Option<Json>) {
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
        let object = json!({"vhost": vhost, "component": component, "name": name, "value": value});
        self.publish_json(key, object);
    }

    /// Reports the new limits of a user or vhost. `kind` says which of the two it is, and `owner`
    /// is a JSON object with the field that names it.
    fn report_limits(&self, kind: &str, owner: Json, Limits(limits): &Limits) {
        let action = if limits.is_empty() { "cleared" } else { "set" };
        let identity = merge_objects(json!({"name": "limits"}), owner);
        self.publish_json(
            &format!("{kind}.limits.{action}"),
            merge_objects(json!(limits), identity),
        );
    }

    /// Publishes an event for each of the vhost's queues whose effective policies have changed,
    /// unless that was done already.
    fn report_policies_of_queues(&mut self, vhost: &VhostName) {
        const UPDATED: &str = "queue.policy.updated";
        const CLEARED: &str = "queue.policy.cleared";

        let is_wanted = self.events.should_publish(UPDATED) || self.events.should_publish(CLEARED);
        if self.author.is_none() || !is_wanted {
            return;
        }
        let is_first_comparison = self.reported_diffs.policy_vhosts.insert(vhost.clone());
        if !is_first_comparison {
            return;
        }

        for queue in self.new_catalog.queues(vhost) {
            let Some(previous) = self.old_catalog.queue_by_group(queue.group) else {
                continue;
            };
            let policies = &queue.policies;
            if previous.policies.ptr_eq(policies) {
                continue;
            }
            match policies.user.as_ref().or(policies.operator.as_ref()) {
                Some(policy) => {
                    let effective = SetPolicy {
                        definition: policies.merged_definition(),
                        ..policy.submitted.clone()
                    };
                    let object = merge_objects(policy_fields(&effective), queue_identity(queue));
                    self.publish_json(UPDATED, object);
                }
                None => self.publish_json(CLEARED, queue_identity(queue)),
            }
        }
    }
}

/// Whether the destination of `binding` is an inbox in `catalog`: the internal queue through which
/// a node's clean MQTT sessions get messages.
fn leads_to_inbox(binding: &Binding, catalog: &Catalog) -> bool {
    match &binding.destination {
        Destination::Queue(name) => catalog
            .queue(&binding.vhost, name)
            .is_some_and(|queue| queue.is_inbox()),
        Destination::Exchange(_) => false,
    }
}

/// Adds the fields of the JSON object `additions` to the JSON object `base`, and returns the
/// result.
fn merge_objects(mut base: Json, additions: Json) -> Json {
    if let (Json::Object(base), Json::Object(additions)) = (&mut base, additions) {
        base.extend(additions);
    }
    base
}

/// The fields by which an event names a queue.
fn queue_identity(queue: &Queue) -> Json {
    json!({"vhost": queue.vhost, "name": queue.name, "type": queue.kind.erlang_module_name()})
}

/// The fields of the event `exchange.created`.
fn exchange_fields(exchange: &Exchange) -> Table {
    let object = json!({
        "vhost": exchange.vhost,
        "name": exchange.name,
        "type": exchange.kind.name(),
        "durable": exchange.durable,
        "auto_delete": exchange.auto_delete,
        "internal": exchange.internal,
        "policy": exchange.policies.user.as_ref().map_or("", |policy| &policy.submitted.name),
    });
    fields_with_table(object, "arguments", exchange.arguments.decode())
}

/// The fields of the events `vhost.created` and `vhost.updated`.
fn vhost_fields(vhost: &VhostAttributes) -> Json {
    let default_queue_type: &str = if vhost.default_queue_type.is_empty() {
        "classic"
    } else {
        &vhost.default_queue_type
    };
    json!({
        "name": vhost.name,
        "description": vhost.description,
        "tags": vhost.tags,
        "default_queue_type": default_queue_type,
        "protected_from_deletion": vhost.is_protected,
    })
}

/// The fields by which an event describes what a policy applies to, and what it sets.
fn policy_fields(policy: &SetPolicy) -> Json {
    json!({
        "pattern": policy.pattern,
        "apply-to": policy.apply_to.name(),
        "priority": policy.priority,
        "definition": policy.definition,
    })
}

/// The words by which the console's history names a policy.
fn policy_title(vhost: &str, name: &str, is_operator: bool) -> String {
    let kind = if is_operator {
        "Operator policy"
    } else {
        "Policy"
    };
    format!("{kind} '{name}' in virtual host '{vhost}'")
}

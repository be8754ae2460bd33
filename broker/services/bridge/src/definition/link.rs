//! Upstreams, their sets, and the policies that link exchanges and queues to them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde_json::{Map, Value};
use warren_codec::uri::Uri;
use warren_machines::auth::BridgeOwner;
use warren_machines::metadata::{self, Catalog, EffectivePolicies, Parameter, Policy};
use warren_model::pattern::Pattern;
use warren_model::types::ShortStr;

use super::fields::FieldReader;
use super::{Bridge, BridgeKind, FlowSettings, UPSTREAM_COMPONENT, UPSTREAM_SET_COMPONENT};

/// The implicit set of all upstreams of a vhost.
const ALL_UPSTREAMS_SET: &str = "all";

/// A federation link: it fetches messages from one upstream for one local exchange or queue.
#[derive(Clone, Debug, PartialEq)]
pub struct Link {
    pub kind: LinkKind,
    /// The exchange's or queue's name here.
    pub local_name: ShortStr,
    /// The exchange's or queue's name at the upstream.
    pub upstream_name: ShortStr,
    /// The name of the policy that causes the link.
    pub policy_name: String,
    pub upstream: Arc<Upstream>,
}

/// Whether a link federates an exchange or a queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LinkKind {
    Exchange,
    Queue,
}

/// The settings of a federation upstream.
#[derive(Debug, PartialEq, Eq)]
pub struct Upstream {
    /// The upstream's URIs, of which the link uses any one that works. A URI without a host is this
    /// cluster.
    pub uris: Vec<Uri>,
    pub flow: FlowSettings,
    /// The exchange's name at the upstream, if that differs from the local one.
    exchange: Option<ShortStr>,
    /// The queue's name at the upstream, if that differs from the local one.
    queue: Option<ShortStr>,
    /// Whether messages keep their `user_id` property (`trust-user-id`).
    pub keeps_user_id: bool,
    /// How many exchange links a message may cross.
    pub hops_max: u16,
    /// The `x-expires` of an exchange link's queue at the upstream.
    pub expires_ms: Option<u64>,
    /// The `x-message-ttl` of an exchange link's queue at the upstream.
    pub message_ttl_ms: Option<u64>,
    /// The `x-queue-type` of an exchange link's queue at the upstream.
    pub queue_type: &'static str,
    /// Whether an exchange link's queue at the upstream is deleted with the link.
    pub deletes_queue_with_link: bool,
    pub consumer_tag: ShortStr,
}

impl Upstream {
    pub(super) fn read(fields: &mut FieldReader<'_>, vhost: &str) -> Self {
        Self {
            uris: fields.read_uris("uri", vhost),
            ..Self::read_options(fields)
        }
    }

    /// Reads the keys of an upstream that an upstream set can override: all but `uri`.
    fn read_options(fields: &mut FieldReader<'_>) -> Self {
        // These keys are accepted for compatibility with RabbitMQ, and have no effect.
        fields.read_bool(&["bind-nowait"]);
        fields.read_choice("channel-use-mode", &["multiple", "single"]);
        fields.read_short_str("ha-policy");
        let default_tag =
            ShortStr::truncated(&format!("federation-link-{}", fields.parameter_name()));
        Self {
            uris: Vec::new(),
            flow: fields.read_flow_settings(&["prefetch-count"]),
            exchange: fields.read_non_empty_str("exchange"),
            queue: fields.read_non_empty_str("queue"),
            keeps_user_id: fields.read_bool_or_false(&["trust-user-id"]),
            hops_max: fields
                .read_number(&["max-hops"])
                .map_or(1, |hops| hops.min(i16::MAX as u64) as u16),
            expires_ms: fields.read_number(&["expires"]).filter(|ms| *ms > 0),
            message_ttl_ms: fields.read_number(&["message-ttl"]),
            queue_type: fields
                .read_choice("queue-type", &["classic", "quorum"])
                .unwrap_or("classic"),
            deletes_queue_with_link: fields
                .read_choice("resource-cleanup-mode", &["default", "never"])
                != Some("never"),
            consumer_tag: fields
                .read_non_empty_str("consumer-tag")
                .unwrap_or(default_tag),
        }
    }
}

/// The errors of an upstream set's parameter, a line for each.
pub(super) fn upstream_set_errors(set: &Parameter) -> Vec<String> {
    let Ok(members) = serde_json::from_str::<Vec<Value>>(&set.value) else {
        return vec![format!("{} should be a list of upstreams", set.name)];
    };
    let mut errors = Vec::new();
    for member in members {
        let mut fields = FieldReader::new(&set.name, member);
        fields.require("upstream");
        fields.read_short_str("upstream");
        Upstream::read_options(&mut fields);
        errors.extend(fields.into_errors());
    }
    errors
}

/// An upstream that a federation policy has selected, directly or through an upstream set.
struct SelectedUpstream<'a> {
    parameter: &'a Parameter,
    /// The parameter's settings, with the overrides of the set through which it is selected.
    upstream: Arc<Upstream>,
    errors: Vec<String>,
    /// The user whose permissions limit the upstream's links; `None` for an administrator.
    owner: Option<&'a BridgeOwner>,
}

impl<'a> SelectedUpstream<'a> {
    fn new(parameter: &'a Parameter, overrides: Map<String, Value>) -> Self {
        let mut fields = FieldReader::from_parameter(parameter);
        fields.apply_overrides(overrides);
        let upstream = Upstream::read(&mut fields, &parameter.vhost);
        Self {
            parameter,
            upstream: Arc::new(upstream),
            errors: fields.into_errors(),
            owner: parameter.user.as_ref(),
        }
    }

    /// Limits this upstream's links to the permissions of the user who has defined the upstream
    /// set. A set's overrides can name any queue, so they must not get the permissions of whoever
    /// has defined the upstream.
    fn restrict_to_set_owner(&mut self, set_owner: &'a BridgeOwner) {
        self.owner = Some(set_owner);

        let user_key @ (_, user) = &set_owner.principal().user_key();
        let upstream_owner = self.parameter.user.as_ref();
        let has_same_owner =
            upstream_owner.is_some_and(|owner| owner.principal().user_key() == *user_key);
        let is_local = self.upstream.uris.iter().any(|uri| uri.host.is_empty());
        if is_local && !has_same_owner {
            self.errors.push(format!(
                "user '{user}' may not put another user's local upstream into a set"
            ));
        }
    }
}

/// Appends the links of a vhost to `bridges`: first those of its exchanges, then of its queues.
pub(super) fn add_vhost_links(catalog: &Catalog, vhost: &str, bridges: &mut Vec<Bridge>) {
    if catalog
        .component_parameters(vhost, UPSTREAM_COMPONENT)
        .next()
        .is_none()
    {
        return;
    }
    let by_policy: BTreeMap<&str, _> = catalog
        .policies(vhost, false)
        .map(|policy| {
            (
                &*policy.submitted.name,
                select_upstreams(catalog, vhost, policy),
            )
        })
        .collect();
    let upstreams_of = |policies: &EffectivePolicies| {
        let (policy, upstreams) =
            by_policy.get_key_value(&*policies.user.as_ref()?.submitted.name)?;
        (!upstreams.is_empty()).then_some((*policy, upstreams))
    };

    for exchange in catalog.exchanges(vhost) {
        let Some((policy, upstreams)) = upstreams_of(&exchange.policies) else {
            continue;
        };
        if !exchange.internal && !exchange.name.is_empty() {
            add_link_per_upstream(
                LinkKind::Exchange,
                &exchange.name,
                policy,
                upstreams,
                bridges,
            );
        }
    }
    for queue in catalog.queues(vhost) {
        let Some((policy, upstreams)) = upstreams_of(&queue.policies) else {
            continue;
        };
        let is_exempt = queue.kind == metadata::Kind::Stream
            || queue.arguments.decode().contains("x-internal-purpose");
        if !is_exempt {
            add_link_per_upstream(LinkKind::Queue, &queue.name, policy, upstreams, bridges);
        }
    }
}

/// Appends to `bridges` a link from each of the `upstreams` to the exchange or queue `name`.
fn add_link_per_upstream(
    kind: LinkKind,
    name: &str,
    policy: &str,
    upstreams: &[SelectedUpstream<'_>],
    bridges: &mut Vec<Bridge>,
) {
    let mut keys = BTreeSet::new();
    for selected in upstreams {
        let remote = match kind {
            LinkKind::Exchange => &selected.upstream.exchange,
            LinkKind::Queue => &selected.upstream.queue,
        };
        let link = Link {
            kind,
            local_name: ShortStr::truncated(name),
            upstream_name: remote.clone().unwrap_or_else(|| ShortStr::truncated(name)),
            policy_name: policy.to_owned(),
            upstream: Arc::clone(&selected.upstream),
        };
        let bridge = Bridge {
            owner: selected.owner.cloned(),
            ..Bridge::new(
                selected.parameter,
                &selected.errors,
                BridgeKind::Link(Box::new(link)),
            )
        };

        // A set may list an upstream twice.
        let is_new = keys.insert(bridge.key.clone());
        if is_new {
            bridges.push(bridge);
        }
    }
}

/// The existing upstreams that a policy selects: by name, or else by a set, or else by a pattern.
fn select_upstreams<'a>(
    catalog: &'a Catalog,
    vhost: &'a str,
    policy: &Policy,
) -> Vec<SelectedUpstream<'a>> {
    let policy_text = |key| policy.submitted.definition.get(key).and_then(Value::as_str);
    let without_overrides =
        |upstream: &'a Arc<Parameter>| SelectedUpstream::new(upstream, Map::new());

    if let Some(name) = policy_text(UPSTREAM_COMPONENT) {
        let upstream = catalog.parameter(vhost, UPSTREAM_COMPONENT, name);
        return upstream.into_iter().map(without_overrides).collect();
    }

    let upstreams = catalog.component_parameters(vhost, UPSTREAM_COMPONENT);
    match policy_text(UPSTREAM_SET_COMPONENT) {
        Some(ALL_UPSTREAMS_SET) => return upstreams.map(without_overrides).collect(),
        Some(name) => return select_set_members(catalog, vhost, name),
        None => {}
    }

    let Some(Ok(pattern)) = policy_text("federation-upstream-pattern").map(Pattern::new) else {
        return Vec::new();
    };
    upstreams
        .filter(|upstream| pattern.matches(&upstream.name))
        .map(without_overrides)
        .collect()
}

/// The existing upstreams that the set `name` lists, each with the set's overrides.
fn select_set_members<'a>(
    catalog: &'a Catalog,
    vhost: &'a str,
    name: &str,
) -> Vec<SelectedUpstream<'a>> {
    let Some(set) = catalog.parameter(vhost, UPSTREAM_SET_COMPONENT, name) else {
        return Vec::new();
    };
    let members: Vec<Map<String, Value>> = serde_json::from_str(&set.value).unwrap_or_default();

    let mut upstreams = Vec::new();
    for mut overrides in members {
        overrides.remove("uri");
        let Some(Value::String(upstream_name)) = overrides.remove("upstream") else {
            continue;
        };
        let Some(parameter) = catalog.parameter(vhost, UPSTREAM_COMPONENT, &upstream_name) else {
            continue;
        };
        let mut selected = SelectedUpstream::new(parameter, overrides);
        if let Some(set_owner) = &set.user {
            selected.restrict_to_set_owner(set_owner);
        }
        upstreams.push(selected);
    }
    upstreams
}

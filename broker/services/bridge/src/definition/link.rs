//! Upstreams, their sets, and the policies that link exchanges and queues to them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde_json::{Map, Value};
use warren_codec::uri::Uri;
use warren_machines::auth::Owner;
use warren_machines::metadata::{self, Catalog, EffectivePolicies, Parameter, Policy};
use warren_model::pattern::Pattern;
use warren_model::types::ShortStr;

use super::fields::Fields;
use super::{Bridge, Flow, Job, UPSTREAM, UPSTREAM_SET};

/// The implicit set of all upstreams of a vhost.
const ALL: &str = "all";

#[derive(Clone, Debug, PartialEq)]
pub struct Link {
    pub kind: Kind,
    /// The exchange's or queue's name here.
    pub local: ShortStr,
    /// Its name at the upstream.
    pub remote: ShortStr,
    /// The name of the policy that causes the link.
    pub policy: String,
    pub upstream: Arc<Upstream>,
}

/// What is federated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Exchange,
    Queue,
}

#[derive(Debug, PartialEq, Eq)]
pub struct Upstream {
    /// Alternatives. A URI without a host is this cluster.
    pub uris: Vec<Uri>,
    pub flow: Flow,
    exchange: Option<ShortStr>,
    queue: Option<ShortStr>,
    pub keeps_user_id: bool,
    pub hops_max: u16,
    /// These three are arguments of an exchange link's queue at the upstream.
    pub expires_ms: Option<u64>,
    pub message_ttl_ms: Option<u64>,
    pub queue_type: &'static str,
    /// Whether that queue is deleted with the link.
    pub cleans_up: bool,
    pub consumer_tag: ShortStr,
}

impl Upstream {
    pub(super) fn read(fields: &mut Fields<'_>, vhost: &str) -> Self {
        Self {
            uris: fields.uris("uri", vhost),
            ..Self::read_options(fields)
        }
    }

    /// Reads the keys that a set can override.
    fn read_options(fields: &mut Fields<'_>) -> Self {
        // These have no effect.
        fields.boolean("bind-nowait");
        fields.choice("channel-use-mode", &["multiple", "single"]);
        fields.text("ha-policy");
        let default_tag = ShortStr::cut(&format!("federation-link-{}", fields.parameter_name()));
        Self {
            uris: Vec::new(),
            flow: fields.flow("prefetch-count"),
            exchange: fields.name("exchange"),
            queue: fields.name("queue"),
            keeps_user_id: fields.boolean("trust-user-id") == Some(true),
            hops_max: fields
                .number("max-hops")
                .map_or(1, |hops| hops.min(i16::MAX as u64) as u16),
            expires_ms: fields.number("expires").filter(|ms| *ms > 0),
            message_ttl_ms: fields.number("message-ttl"),
            queue_type: fields
                .choice("queue-type", &["classic", "quorum"])
                .unwrap_or("classic"),
            cleans_up: fields.choice("resource-cleanup-mode", &["default", "never"])
                != Some("never"),
            consumer_tag: fields.name("consumer-tag").unwrap_or(default_tag),
        }
    }
}

pub(super) fn set_faults(set: &Parameter) -> Vec<String> {
    let Ok(members) = serde_json::from_str::<Vec<Value>>(&set.value) else {
        return vec![format!("{} should be a list of upstreams", set.name)];
    };
    let faults = |member| {
        let mut fields = Fields::new(&set.name, member);
        fields.require("upstream");
        fields.text("upstream");
        Upstream::read_options(&mut fields);
        fields.finish()
    };
    members.into_iter().flat_map(faults).collect()
}

/// An upstream as a policy selects it, with the overrides of its set; its faults; and the user who
/// limits its links.
type Selected<'a> = (&'a Parameter, Arc<Upstream>, Vec<String>, Option<&'a Owner>);

/// Appends the links of a vhost.
pub(super) fn add_links(catalog: &Catalog, vhost: &str, bridges: &mut Vec<Bridge>) {
    if catalog.parameters_of(vhost, UPSTREAM).next().is_none() {
        return;
    }
    let policies = catalog.policies(vhost, false);
    let selected: BTreeMap<&str, _> = policies
        .map(|policy| (&*policy.set.name, select(catalog, vhost, policy)))
        .collect();
    let upstreams_of = |policies: &EffectivePolicies| {
        let (policy, upstreams) = selected.get_key_value(&*policies.user.as_ref()?.set.name)?;
        (!upstreams.is_empty()).then_some((*policy, upstreams))
    };
    let exchanges = catalog.exchanges(vhost).filter_map(|exchange| {
        let upstreams = upstreams_of(&exchange.policies)?;
        (!exchange.internal && !exchange.name.is_empty()).then_some((
            Kind::Exchange,
            &*exchange.name,
            upstreams,
        ))
    });
    let queues = catalog.queues(vhost).filter_map(|queue| {
        let upstreams = upstreams_of(&queue.policies)?;
        let is_exempt = queue.kind == metadata::Kind::Stream
            || queue.arguments.unpack().contains("x-internal-purpose");
        (!is_exempt).then_some((Kind::Queue, &*queue.name, upstreams))
    });
    for (kind, name, (policy, upstreams)) in exchanges.chain(queues) {
        let mut keys = BTreeSet::new();
        for (parameter, upstream, faults, user) in upstreams {
            let remote = match kind {
                Kind::Exchange => &upstream.exchange,
                Kind::Queue => &upstream.queue,
            };
            let link = Link {
                kind,
                local: ShortStr::cut(name),
                remote: remote.clone().unwrap_or_else(|| ShortStr::cut(name)),
                policy: policy.to_owned(),
                upstream: Arc::clone(upstream),
            };
            let bridge = Bridge {
                user: user.cloned(),
                ..Bridge::new(parameter, faults, Job::Link(Box::new(link)))
            };
            // A set may list an upstream twice.
            if keys.insert(bridge.key.clone()) {
                bridges.push(bridge);
            }
        }
    }
}

/// The upstreams that a policy names, as far as they exist.
fn select<'a>(catalog: &'a Catalog, vhost: &'a str, policy: &Policy) -> Vec<Selected<'a>> {
    let named = |key| policy.set.definition.get(key).and_then(Value::as_str);
    let all = catalog.parameters_of(vhost, UPSTREAM);
    let plain = |upstream: &'a Arc<Parameter>| with_overrides(upstream, Map::new());
    match (
        named(UPSTREAM),
        named(UPSTREAM_SET),
        named("federation-upstream-pattern"),
    ) {
        (Some(name), ..) => catalog
            .parameter(vhost, UPSTREAM, name)
            .map(plain)
            .into_iter()
            .collect(),
        (_, Some(ALL), _) => all.map(plain).collect(),
        (_, Some(name), _) => {
            let set = catalog.parameter(vhost, UPSTREAM_SET, name);
            let members = set
                .and_then(|set| serde_json::from_str::<Vec<Map<String, Value>>>(&set.value).ok());
            let member = |mut overrides: Map<String, Value>| {
                overrides.remove("uri");
                let upstream =
                    catalog.parameter(vhost, UPSTREAM, overrides.remove("upstream")?.as_str()?)?;
                let mut selected = with_overrides(upstream, overrides);
                // Overrides can name any queue, so they must not get the permissions of whoever set
                // the upstream.
                if let Some(owner) = set.and_then(|set| set.user.as_ref()) {
                    selected.3 = Some(owner);
                    let user_key @ (_, user) = &owner.principal().user_key();
                    let is_own = upstream
                        .user
                        .as_ref()
                        .is_some_and(|other| other.principal().user_key() == *user_key);
                    if !is_own && selected.1.uris.iter().any(|uri| uri.host.is_empty()) {
                        selected.2.push(format!(
                            "user '{user}' may not put another user's local upstream into a set"
                        ));
                    }
                }
                Some(selected)
            };
            members.into_iter().flatten().filter_map(member).collect()
        }
        (.., pattern) => {
            let pattern = pattern.and_then(|pattern| Pattern::new(pattern).ok());
            let matches = |name| {
                pattern
                    .as_ref()
                    .is_some_and(|pattern| pattern.matches(name))
            };
            all.filter(|upstream| matches(&upstream.name))
                .map(plain)
                .collect()
        }
    }
}

fn with_overrides(parameter: &Parameter, overrides: Map<String, Value>) -> Selected<'_> {
    let mut fields = Fields::of(parameter);
    fields.replace(overrides);
    let upstream = Upstream::read(&mut fields, &parameter.vhost);
    (
        parameter,
        Arc::new(upstream),
        fields.finish(),
        parameter.user.as_ref(),
    )
}

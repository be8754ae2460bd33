//! Federation links: their status, and restarts. Upstreams and policies define them.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use warren_api::{
    Access, Caller, Cause, Details, Effect, Failure, Handlers, Operation, Row, Scope,
};
use warren_bridge::State;
use warren_bridge::definition::{BridgeKind, LinkKind, defined_bridges};

use super::{Backlog, BridgeProgress, Listed, list_bridges, non_empty};
use crate::Broker;

const NO_LINK: &str = "Link with the given ID was not found";

pub(super) fn register(handlers: &mut Handlers, broker: &Broker) {
    handlers.add::<DescribeFederationLinks>(broker);
    handlers.add::<FederationStatus>(broker);
    handlers.add::<RestartFederationLink>(broker);
}

/// Lists the federation links with their status.
#[derive(Deserialize, JsonSchema)]
pub struct DescribeFederationLinks {
    /// Only those of this virtual host.
    pub vhost: Option<String>,
    /// Only links that are neither starting nor running.
    #[serde(default)]
    pub only_down: bool,
}

impl Operation for DescribeFederationLinks {
    const NAME: &str = "describe_federation_links";
    const ACCESS: Access = Access::PolicymakerOrMonitoring;
    type Reply = Vec<FederationLinkRow>;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::one_or_visible(self.vhost.as_deref())
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<Self::Reply, Failure> {
        Ok(link_rows(broker, self.vhost.as_deref(), self.only_down).await)
    }
}

async fn link_rows(
    broker: &Broker,
    vhost: Option<&str>,
    only_down: bool,
) -> Vec<FederationLinkRow> {
    list_bridges(broker)
        .await
        .iter()
        .filter(|listed| listed.is_in(vhost) && (listed.is_down() || !only_down))
        .filter_map(FederationLinkRow::of)
        .collect()
}

/// A federation link with its status.
#[derive(Serialize, JsonSchema)]
pub struct FederationLinkRow {
    pub upstream: String,
    pub id: String,
    #[serde(rename = "type")]
    pub kind: FederationLinkKind,
    pub status: FederationLinkState,
    /// The upstream's URI, without secrets.
    pub uri: String,
    /// Only for a federated queue.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub consumer_tag: Option<String>,
    /// Why the link is down.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// Only for a federated exchange.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub exchange: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub upstream_exchange: Option<String>,
    /// Only for a federated queue.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub queue: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub upstream_queue: Option<String>,
    /// Only while the link runs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub local_connection: Option<String>,
    /// Only while the link runs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub local_channel: Option<FederationChannel>,
    #[serde(flatten)]
    pub progress: BridgeProgress,
}

impl Row for FederationLinkRow {
    fn name(&self) -> &str {
        &self.upstream
    }

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.progress.vhost)
    }
}

impl FederationLinkRow {
    /// Returns `None` for a shovel.
    pub fn of(listed: &Listed) -> Option<Self> {
        let BridgeKind::Link(link) = &listed.bridge.kind else {
            return None;
        };
        let status = &listed.status;
        let first_uri = link.upstream.uris.first().map(|uri| uri.redacted.clone());

        let mut row = Self {
            upstream: listed.bridge.name.clone(),
            id: listed.bridge.short_id(),
            kind: FederationLinkKind::Exchange,
            status: FederationLinkState::of(status.state),
            uri: non_empty(&status.source_uri)
                .or(first_uri)
                .unwrap_or_default(),
            consumer_tag: None,
            error: listed.is_down().then(|| status.reason.clone()),
            exchange: None,
            upstream_exchange: None,
            queue: None,
            upstream_queue: None,
            local_connection: None,
            local_channel: None,
            progress: BridgeProgress::of(listed),
        };

        match link.kind {
            LinkKind::Exchange => {
                row.exchange = Some(link.local_name.to_string());
                row.upstream_exchange = Some(link.upstream_name.to_string());
            }
            LinkKind::Queue => {
                row.kind = FederationLinkKind::Queue;
                row.consumer_tag = Some(link.upstream.consumer_tag.to_string());
                row.queue = Some(link.local_name.to_string());
                row.upstream_queue = Some(link.upstream_name.to_string());
            }
        }

        if row.status == FederationLinkState::Running {
            row.local_connection = Some(listed.bridge.connection_name());
            row.local_channel = Some(FederationChannel {
                messages_unconfirmed: status.unconfirmed,
                message_stats: FederationChannelCounters {
                    publish: status.forwarded + status.unconfirmed,
                    confirm: status.forwarded,
                },
            });
        }
        Some(row)
    }
}

/// What a link federates.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum FederationLinkKind {
    #[default]
    Exchange,
    Queue,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum FederationLinkState {
    #[default]
    Starting,
    Running,
    /// The link has failed, or is disabled.
    Error,
}

impl FederationLinkState {
    pub const ALL: [Self; 3] = [Self::Starting, Self::Running, Self::Error];

    pub fn of(state: State) -> Self {
        match state {
            State::Starting => Self::Starting,
            State::Running | State::Blocked => Self::Running,
            State::Failed => Self::Error,
        }
    }

    pub fn name(self) -> &'static str {
        match self {
            Self::Starting => "starting",
            Self::Running => "running",
            Self::Error => "error",
        }
    }
}

/// A link's counters, where RabbitMQ's monitors look for them.
#[derive(Serialize, JsonSchema)]
pub struct FederationChannel {
    pub messages_unconfirmed: u64,
    pub message_stats: FederationChannelCounters,
}

#[derive(Serialize, JsonSchema)]
pub struct FederationChannelCounters {
    pub publish: u64,
    pub confirm: u64,
}

/// Lists the federation links with their status, in the columns of the command line.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct FederationStatus {
    /// Only those of this virtual host.
    pub vhost: Option<String>,
    /// Only links that are neither starting nor running.
    #[serde(default)]
    pub only_down: bool,
}

/// A [`FederationLinkRow`] for the command line. A field that does not apply is empty.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct FederationStatusRow {
    pub vhost: String,
    pub upstream: String,
    pub id: String,
    #[serde(rename = "type")]
    pub kind: FederationLinkKind,
    pub status: FederationLinkState,
    pub exchange: String,
    pub upstream_exchange: String,
    pub queue: String,
    pub upstream_queue: String,
    pub consumer_tag: String,
    pub uri: String,
    pub local_connection: String,
    pub last_changed: String,
    pub error: String,
    pub forwarded: u64,
    pub unconfirmed: u64,
    pub backlog: Backlog,
    pub warning: String,
    pub node: String,
}

impl Row for FederationStatusRow {
    fn name(&self) -> &str {
        &self.upstream
    }

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }
}

impl From<FederationLinkRow> for FederationStatusRow {
    fn from(row: FederationLinkRow) -> Self {
        let progress = row.progress;
        Self {
            vhost: progress.vhost,
            upstream: row.upstream,
            id: row.id,
            kind: row.kind,
            status: row.status,
            exchange: row.exchange.unwrap_or_default(),
            upstream_exchange: row.upstream_exchange.unwrap_or_default(),
            queue: row.queue.unwrap_or_default(),
            upstream_queue: row.upstream_queue.unwrap_or_default(),
            consumer_tag: row.consumer_tag.unwrap_or_default(),
            uri: row.uri,
            local_connection: row.local_connection.unwrap_or_default(),
            last_changed: progress.timestamp,
            error: row.error.unwrap_or_default(),
            forwarded: progress.forwarded,
            unconfirmed: progress.unconfirmed,
            backlog: progress.backlog.into(),
            warning: progress.warning.unwrap_or_default(),
            node: progress.node,
        }
    }
}

impl Operation for FederationStatus {
    const NAME: &str = "federation_status";
    const ACCESS: Access = Access::ClusterSecret;
    type Reply = Vec<FederationStatusRow>;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::one_or_visible(self.vhost.as_deref())
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<Self::Reply, Failure> {
        let rows = link_rows(broker, self.vhost.as_deref(), self.only_down).await;
        Ok(rows.into_iter().map(FederationStatusRow::from).collect())
    }
}

/// Restarts a federation link, or starts one that comes from a backup.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct RestartFederationLink {
    /// The link's virtual host. Without it, all are searched.
    pub vhost: Option<String>,
    /// The `id` in the list of links.
    pub id: String,
}

impl Operation for RestartFederationLink {
    const NAME: &str = "restart_federation_link";
    const ACCESS: Access = Access::Policymaker;
    type Reply = ();
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::one_or_visible(self.vhost.as_deref())
    }

    fn effect(&self) -> Effect {
        Effect::Changes(Details::new().with("id", &self.id))
    }

    async fn run(self, broker: &Broker, caller: &Caller) -> Result<(), Failure> {
        let catalog = broker.catalog();
        for bridge in defined_bridges(&catalog) {
            let vhost = bridge.vhost.as_str();
            let is_meant = matches!(bridge.kind, BridgeKind::Link(_))
                && bridge.short_id() == self.id
                && self.vhost.as_deref().is_none_or(|wanted| wanted == vhost);
            if is_meant && caller.may_see_vhost(vhost, &catalog) {
                return super::restart(broker, bridge).await;
            }
        }
        Err(Failure::new(Cause::NotFound, NO_LINK))
    }
}

//! Lists and ends MQTT sessions.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use warren_api::{
    Access, Caller, Cause, Details, Document, Effect, Failure, Handlers, Operation, Query, Scope,
};
use warren_machines::auth::PermissionCheck;
use warren_machines::metadata;
use warren_model::mqtt::Qos;
use warren_mqtt::names::{normalize_client_id, session_queue_name};
use warren_mqtt::store::{SessionRow, StorePage, StoreQuery};
use warren_mqtt::wire::request;
use warren_proto::record::SessionId;

use super::{settings, store};
use crate::Broker;
use crate::clients::session_pid;
use crate::protocols;
use crate::topology::Deleted;

/// The bits of a subscription's options that hold its QoS.
const QOS_MASK: u8 = 0b11;

pub(super) fn register(handlers: &mut Handlers, broker: &Broker) {
    handlers.add::<ListMqttSessions>(broker);
    handlers.add::<DeleteMqttSession>(broker);
    handlers.add_query::<OwnSubscriptions>(broker);
}

/// Lists one page of a virtual host's MQTT sessions, with their subscriptions.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct ListMqttSessions {
    pub vhost: String,
    /// Only client ids that begin with this.
    #[serde(default)]
    pub prefix: String,
    /// The client id at which the page begins.
    #[serde(default)]
    pub from: String,
    /// The most sessions on the page, up to 1000.
    #[serde(default = "store::default_count")]
    pub count: usize,
}

/// MQTT sessions in the order of their client ids.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct MqttSessionPage {
    pub items: Vec<MqttSessionRow>,
    /// The `from` of the next page; null on the last page.
    pub next: Option<String>,
    /// The number of all sessions in the virtual host.
    pub total: usize,
}

impl Document for MqttSessionPage {}

impl Operation for ListMqttSessions {
    const NAME: &str = "list_mqtt_sessions";
    const ACCESS: Access = Access::Management;
    type Reply = MqttSessionPage;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<MqttSessionPage, Failure> {
        let query = StoreQuery {
            is_for_retained: false,
            prefix: self.prefix,
            from: self.from,
            count: self.count,
        };
        let page = store::fetch_page(broker, &self.vhost, query).await?;

        // Only its connection knows the subscriptions of a clean session.
        let connected = page.sessions.iter().filter_map(|session| session.owner);
        let query = OwnSubscriptions {
            sessions: connected.collect(),
            each_max: StorePage::subscriptions_per_row_max(page.sessions.len()),
        };
        let mut of_connections = BTreeMap::from_iter(protocols::ask_all(broker, &query).await);

        let mut items = Vec::new();
        for session in &page.sessions {
            let subscriptions = session
                .owner
                .and_then(|owner| of_connections.remove(&owner))
                .unwrap_or_else(|| stored_subscriptions(broker, session));
            items.push(MqttSessionRow::new(broker, session, subscriptions));
        }
        Ok(MqttSessionPage {
            items,
            next: page.next,
            total: page.sessions_len,
        })
    }
}

/// Ends an MQTT session: closes its connection, publishes its will, and drops its messages. A user
/// needs the permission to configure the queue that RabbitMQ would have for the session.
#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct DeleteMqttSession {
    pub vhost: String,
    pub client_id: String,
}

impl Operation for DeleteMqttSession {
    const NAME: &str = "delete_mqtt_session";
    const ACCESS: Access = Access::Management;
    type Reply = Deleted;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }

    fn effect(&self) -> Effect {
        Effect::Changes(Details::new().with("client_id", &self.client_id))
    }

    async fn run(self, broker: &Broker, caller: &Caller) -> Result<Deleted, Failure> {
        let client_id = normalize_client_id(&self.client_id);
        let queue = session_queue_name(&client_id, Qos::AtLeastOnce);
        let permission = PermissionCheck::Queue(metadata::Access::Configure, queue.as_str());
        broker
            .authority
            .check_permissions(caller, &self.vhost, &[permission])
            .await?;

        let messages_removed = count_messages(broker, &self.vhost, (&client_id).into()).await;
        let deletion = request::Kind::EndSession((&client_id).into());
        let text = format!("client id '{client_id}' has no session");
        let missing = Failure::new(Cause::NotFound, text);
        store::delete(broker, &self.vhost, deletion, missing).await?;
        Ok(Deleted { messages_removed })
    }
}

/// How many messages a session holds; `None` if the store's leader does not tell.
async fn count_messages(broker: &Broker, vhost: &str, client_id: String) -> Option<u64> {
    let query = StoreQuery {
        from: client_id.clone(),
        count: 1,
        ..StoreQuery::default()
    };
    let page = store::fetch_page(broker, vhost, query).await.ok()?;
    let session = page.sessions.first()?;
    if String::from(&session.client_id) != client_id {
        return None;
    }

    let (ready, _, unacknowledged) = session.lengths;
    Some(ready + unacknowledged)
}

/// An MQTT session. Its times are in milliseconds since 1970.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct MqttSessionRow {
    pub client_id: String,
    pub connected: bool,
    /// The node of the session's connection, if it has one.
    pub node: Option<String>,
    /// The pid of that connection.
    pub connection: Option<String>,
    /// Null while the client is connected.
    pub disconnected_at: Option<u64>,
    /// For how many seconds the session outlives its connection.
    pub expiry_s: u32,
    /// Null while the client is connected, and if the session never expires.
    pub expires_at: Option<u64>,
    pub has_will: bool,
    pub messages_ready: u64,
    pub messages_unacknowledged: u64,
    pub message_bytes_ready: u64,
    /// The most messages that may wait while the client is absent.
    pub max_length: Option<u64>,
    /// The most bytes that may wait while the client is absent.
    pub max_length_bytes: Option<u64>,
    /// The messages that the session has not got because of a limit.
    pub messages_dropped: u64,
    pub subscription_count: usize,
    /// The first few subscriptions.
    pub subscriptions: Vec<MqttSubscription>,
}

#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct MqttSubscription {
    /// The topic filter.
    pub filter: String,
    /// The highest quality of service of its deliveries.
    pub qos: u8,
}

impl MqttSessionRow {
    /// The columns that an operator can choose, in the order in which they are offered.
    pub const COLUMNS: &[&str] = &[
        "client_id",
        "connected",
        "node",
        "connection",
        "disconnected_at",
        "expiry_s",
        "expires_at",
        "has_will",
        "subscription_count",
        "subscriptions",
        "messages_ready",
        "messages_unacknowledged",
        "message_bytes_ready",
        "max_length",
        "max_length_bytes",
        "messages_dropped",
    ];

    fn new(broker: &Broker, session: &SessionRow, subscriptions: SubscriptionSummary) -> Self {
        let (subscription_count, first_subscriptions) = subscriptions;
        let subscriptions = first_subscriptions
            .into_iter()
            .map(|(filter, qos)| MqttSubscription { filter, qos });
        let (messages_ready, message_bytes_ready, messages_unacknowledged) = session.lengths;
        let [max_length, max_length_bytes] = session.limits;
        let disconnected_at = match session.owner {
            Some(_) => None,
            None => Some(session.left_ms),
        };

        Self {
            client_id: String::from(&session.client_id),
            connected: session.owner.is_some(),
            node: session.owner.map(|owner| broker.name_of(owner.node)),
            connection: session.owner.map(|owner| session_pid(broker, owner)),
            disconnected_at,
            expiry_s: session.expiry_s,
            expires_at: session.ends_ms,
            has_will: session.has_will,
            messages_ready,
            messages_unacknowledged,
            message_bytes_ready,
            max_length,
            max_length_bytes,
            messages_dropped: session.dropped,
            subscription_count,
            subscriptions: subscriptions.collect(),
        }
    }
}

/// How many subscriptions a session has, and the filter and QoS of the first few. Between nodes it
/// is a JSON array.
type SubscriptionSummary = (usize, Vec<(String, u8)>);

/// The subscriptions that the store has for a session: those that outlive a connection.
fn stored_subscriptions(broker: &Broker, session: &SessionRow) -> SubscriptionSummary {
    let (mut count, ref binding_keys) = session.subscriptions;
    let topics = settings(broker).topics;
    let mut shown = Vec::new();
    for (binding_key, qos) in binding_keys {
        shown.push((topics.to_topic_filter(binding_key), *qos));
    }

    // A hold with a filter is a shared subscription.
    for hold in &session.holds {
        if !hold.filter.is_empty() {
            shown.push((hold.filter.clone(), hold.options as u8 & QOS_MASK));
            count += 1;
        }
    }
    (count, shown)
}

/// Asks for the subscriptions of those `sessions` that are connected to the node.
#[derive(Serialize, Deserialize)]
struct OwnSubscriptions {
    sessions: Vec<SessionId>,
    /// The most subscriptions to show of one session.
    each_max: usize,
}

impl Query for OwnSubscriptions {
    const NAME: &str = "mqtt_subscriptions_here";
    type Row = (SessionId, SubscriptionSummary);
    type Service = Broker;

    async fn answer(self, broker: &Broker) -> Vec<Self::Row> {
        let own_ids = self
            .sessions
            .iter()
            .filter(|session| session.node == broker.own_id())
            .map(|session| session.id)
            .collect();

        let mut rows = Vec::new();
        for connection in broker.registry.describe_sessions(own_ids).await {
            let Some(device) = connection.device else {
                continue;
            };
            let count = device.subscriptions.len();
            let shown = device.subscriptions[..count.min(self.each_max)].to_vec();
            rows.push((connection.session, (count, shown)));
        }
        rows
    }
}

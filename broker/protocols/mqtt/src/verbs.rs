//! The operators' operations that list and delete MQTT sessions and retained messages. Those are in
//! each virtual host's MQTT store, a hidden queue whose leader answers.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use warren_api::{Arguments, Cause, Failure, Request, Rows};
use warren_operations::Broker;
use warren_operations::clients::map_in_turns;
use warren_operations::messages::scan;
use warren_operations::protocols::Verb;
use warren_operations::verb;
use warren_proto::GroupId;
use warren_proto::record::SessionId;
use warren_session::session::describe::ConnectionInfo;

use crate::names::{STORE_QUEUE_NAME, normalize_client_id};
use crate::options::Mqtt;
use crate::settings::Settings;
use crate::store::{SessionRow, StorePage, StoreQuery};
use crate::wire::{Status, answer::Kind as Answer, request::Kind};
use warren_operations::clients;
use warren_operations::protocols;

/// The operations that MQTT adds. A node answers those whose names end with `_here` from what only
/// it knows.
pub(crate) const VERBS: &[Verb] = &[
    verb!("list_mqtt_connections", |broker, _| list_connections(
        broker, "MQTT"
    )),
    verb!("list_web_mqtt_connections", |broker, _| list_connections(
        broker, "Web MQTT"
    )),
    verb!("list_mqtt_sessions", list_mqtt_sessions),
    verb!(
        "delete_mqtt_session",
        delete_mqtt_session,
        Some("vhost client_id")
    ),
    verb!("list_retained_messages", list_retained_messages),
    verb!("get_retained_message", get_retained_message),
    verb!(
        "delete_retained_message",
        delete_retained_message,
        Some("vhost topic")
    ),
    verb!("mqtt_page_here", read_local_page),
    verb!("mqtt_retained_here", read_local_retained_message),
    verb!("mqtt_subscriptions_here", list_local_subscriptions),
];

/// A retained payload is truncated to this size.
const PAYLOAD_BYTES_MAX: u64 = 1 << 20;
/// The most attempts to read a retained message. An attempt fails if the message is replaced
/// between its lookup and its read.
const RETAINED_READ_ATTEMPTS_MAX: usize = 5;

/// How many subscriptions a session has, and the first few of them: each filter with its highest
/// QoS.
type SubscriptionSummary = (usize, Vec<(String, u8)>);

fn no_leader_failure() -> Failure {
    Failure::new(
        Cause::Temporary,
        "the leader of the virtual host's MQTT store did not answer in time",
    )
}

fn no_retained_message_failure(topic: &str) -> Failure {
    Failure::new(
        Cause::NotFound,
        format!("topic '{topic}' has no retained message"),
    )
}

/// MQTT's settings as the options give them, for the exchange and the mapping of topics. Only
/// [`Mqtt::settings`] fills in those that depend on other options.
pub(crate) fn mqtt_settings(broker: &Broker) -> &Settings {
    &broker.section::<Mqtt>().protocol
}

/// The connections that have sent CONNECT, and whose protocol's title begins with `title`.
async fn list_connections(broker: &Broker, title: &str) -> Rows {
    let mut connections = clients::reachable_connections(broker, false).await;
    connections.retain(|connection| {
        let device = connection.device.as_ref();
        connection.protocol_title.starts_with(title)
            && device.is_some_and(|device| device.columns["client_id"] != "")
    });
    let row = |connection: ConnectionInfo| {
        let user_properties = connection
            .client_properties
            .get("user_property")
            .and_then(|value| value.as_table());
        let user_property = json!(user_properties.map(Arguments::from).unwrap_or_default());
        let login_name = if connection.auth_mechanism == "EXTERNAL" {
            json!(connection.user)
        } else {
            json!("none")
        };

        let mut row = clients::connection_row(broker, connection);
        row["user_property"] = user_property;
        row["ssl_login_name"] = login_name;
        row["conn_name"] = row["name"].clone();
        row["connection_state"] = row["state"].clone();
        row.to_string()
    };
    Ok(map_in_turns(connections, row).await)
}

/// The group id of the MQTT store of the request's virtual host; `None` if the virtual host has no
/// store, because no MQTT client has connected to it yet.
fn store_group_of(broker: &Broker, request: &Request) -> Result<Option<u64>, Failure> {
    let catalog = broker.catalog();
    let vhost = request.name("vhost");
    catalog
        .vhost(vhost)
        .ok_or_else(|| Failure::invalid(format!("Virtual host '{vhost}' does not exist")))?;
    Ok(catalog
        .protocol_store(vhost, STORE_QUEUE_NAME)
        .map(|store| store.group)
        .map(GroupId::get))
}

/// What a page of a store lists.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PageKind {
    Sessions,
    Retained,
}

/// Asks the leader of the virtual host's MQTT store for one page of the sessions or retained
/// messages whose names begin with `prefix`. The request's `from` and `count` select the page.
async fn fetch_store_page(
    broker: &Broker,
    request: &Request,
    listing: PageKind,
    prefix: &str,
) -> Result<StorePage, Failure> {
    let Some(group) = store_group_of(broker, request)? else {
        return Ok(StorePage::default());
    };
    let query = StoreQuery {
        is_for_retained: listing == PageKind::Retained,
        prefix: prefix.into(),
        from: request.name("from").into(),
        count: request.parse("count")?,
    };

    // All nodes are asked, and only the leader answers.
    let question = Request::new("mqtt_page_here")
        .with("group", group)
        .with("query", json!(query));
    let mut pages = protocols::perform_everywhere(broker, &question).await;
    pages.pop().ok_or_else(no_leader_failure)
}

/// Lists a virtual host's sessions. The only row is a page: `items`, the `from` of the `next` page,
/// and the `total` in the virtual host.
async fn list_mqtt_sessions(broker: &Broker, request: &Request) -> Rows {
    let page =
        fetch_store_page(broker, request, PageKind::Sessions, request.name("prefix")).await?;
    let each_max = StorePage::subscriptions_per_row_max(page.sessions.len());
    // Only its connection knows the subscriptions of a clean session.
    let sessions: Vec<_> = page
        .sessions
        .iter()
        .filter_map(|client| client.owner)
        .collect();
    let question = Request::new("mqtt_subscriptions_here")
        .with("sessions", json!(sessions))
        .with("each_max", each_max);
    let answers = protocols::perform_everywhere(broker, &question).await;
    let mut of_connections: BTreeMap<SessionId, SubscriptionSummary> =
        answers.into_iter().collect();

    let mut items = Vec::new();
    for client in &page.sessions {
        let of_connection = client.owner.and_then(|owner| of_connections.remove(&owner));
        let subscriptions = of_connection.unwrap_or_else(|| stored_subscriptions(broker, client));
        items.push(session_to_json(broker, client, subscriptions));
    }
    let row = json!({"items": items, "next": page.next, "total": page.sessions_len});
    Ok(vec![row.to_string()])
}

/// Describes one session for `list_mqtt_sessions`.
fn session_to_json(
    broker: &Broker,
    client: &SessionRow,
    subscriptions: SubscriptionSummary,
) -> Value {
    let (count, shown) = subscriptions;
    let shown: Vec<Value> = shown
        .iter()
        .map(|(filter, qos)| json!({"filter": filter, "qos": qos}))
        .collect();
    let (messages, bytes, unacknowledged) = client.lengths;
    let [messages_max, bytes_max] = client.limits;
    json!({
        "client_id": client.client_id,
        "connected": client.owner.is_some(),
        "node": client.owner.map(|owner| broker.name_of(owner.node)),
        "connection": client.owner.map(|owner| clients::session_pid(broker, owner)),
        "disconnected_at": client.owner.is_none().then_some(client.left_ms),
        "expiry_s": client.expiry_s,
        "expires_at": client.ends_ms,
        "has_will": client.has_will,
        "messages_ready": messages,
        "messages_unacknowledged": unacknowledged,
        "message_bytes_ready": bytes,
        "max_length": messages_max,
        "max_length_bytes": bytes_max,
        "messages_dropped": client.dropped,
        "subscription_count": count,
        "subscriptions": shown,
    })
}

/// The subscriptions of a session that the store has: those that outlive a connection.
fn stored_subscriptions(broker: &Broker, client: &SessionRow) -> SubscriptionSummary {
    let (mut count, ref keys) = client.subscriptions;
    let topics = mqtt_settings(broker).topics;
    let mut shown: Vec<_> = keys
        .iter()
        .map(|(key, qos)| (topics.to_topic_filter(key), *qos))
        .collect();

    // A hold with a filter is a shared subscription. The low two bits of its options are the QoS.
    for hold in client.holds.iter().filter(|hold| !hold.filter.is_empty()) {
        shown.push((hold.filter.clone(), hold.options as u8 & 0b11));
        count += 1;
    }
    (count, shown)
}

/// Lists a virtual host's retained messages, without their payloads. The only row is a page:
/// `items`, the `from` of the `next` page, and the `total` in the virtual host.
async fn list_retained_messages(broker: &Broker, request: &Request) -> Rows {
    let prefix = routing_key(broker, request.name("prefix"))?;
    let page = fetch_store_page(broker, request, PageKind::Retained, &prefix).await?;

    let mut items = Vec::new();
    for retained in &page.retained {
        let mut topic = String::new();
        mqtt_settings(broker)
            .topics
            .write_topic(&retained.key, &mut topic);
        items.push(json!({
            "topic": topic,
            "routing_key": retained.key,
            "bytes": retained.len,
            "expires_at": retained.expires_ms,
        }));
    }
    let row = json!({"items": items, "next": page.next, "total": page.retained_len});
    Ok(vec![row.to_string()])
}

/// The routing key of an MQTT topic.
pub(crate) fn routing_key(broker: &Broker, topic: &str) -> Result<String, Failure> {
    mqtt_settings(broker)
        .topics
        .to_routing_key(topic)
        .ok_or_else(|| Failure::invalid("the topic is too long"))
}

/// Reads a topic's retained message. The only row is a
/// [`MessageRow`](warren_operations::messages::browse::MessageRow).
async fn get_retained_message(broker: &Broker, request: &Request) -> Rows {
    let topic = request.name("topic");
    let group =
        store_group_of(broker, request)?.ok_or_else(|| no_retained_message_failure(topic))?;
    let key = routing_key(broker, topic)?;
    let question = Request::new("mqtt_retained_here")
        .with("group", group)
        .with("key", key);
    let mut answers = protocols::perform_everywhere(broker, &question).await;
    let found: Option<Value> = answers.pop().ok_or_else(no_leader_failure)?;
    let message = found.ok_or_else(|| no_retained_message_failure(topic))?;
    Ok(vec![message.to_string()])
}

async fn delete_retained_message(broker: &Broker, request: &Request) -> Rows {
    let topic = request.name("topic");
    let change = Kind::DeleteRetained(routing_key(broker, topic)?);
    delete_from_store(broker, request, change, no_retained_message_failure(topic)).await
}

/// Closes the session's connection, publishes its will, and drops its messages.
async fn delete_mqtt_session(broker: &Broker, request: &Request) -> Rows {
    let id = normalize_client_id(request.name("client_id"));
    let missing = Failure::new(Cause::NotFound, format!("client id '{id}' has no session"));
    delete_from_store(broker, request, Kind::EndSession((&id).into()), missing).await
}

/// Asks the virtual host's MQTT store to delete a session or a retained message. Fails with
/// `missing` if there is no store, or nothing to delete.
async fn delete_from_store(
    broker: &Broker,
    request: &Request,
    change: Kind,
    missing: Failure,
) -> Rows {
    let Some(group) = store_group_of(broker, request)? else {
        return Err(missing);
    };
    let answer = Answer::from_bytes(
        &protocols::call_machine(broker, GroupId(group), &change.to_bytes()).await?,
    );
    if answer == Some(Status::NotFound.into()) {
        Err(missing)
    } else {
        Ok(Vec::new())
    }
}

/// Answers a query for sessions or retained messages with one row, a [`StorePage`], if this node
/// leads the MQTT store, and else with none.
async fn read_local_page(broker: &Broker, request: &Request) -> Rows {
    let group = request.parse("group")?;
    let query: StoreQuery = request.parse("query")?;
    let page = protocols::query_here::<Value>(broker, group, &query).await;
    Ok(page.iter().map(Value::to_string).collect())
}

/// Answers with one row: the retained message with the request's routing key, or null if there is
/// none. Fails unless this node leads the store.
async fn read_local_retained_message(broker: &Broker, request: &Request) -> Rows {
    let group = request.parse("group")?;
    let key = request.name("key");
    for _ in 0..RETAINED_READ_ATTEMPTS_MAX {
        let query = StoreQuery {
            is_for_retained: true,
            from: key.into(),
            count: 1,
            ..StoreQuery::default()
        };
        let page = protocols::query_here::<StorePage>(broker, group, &query).await;
        let mut page = page.ok_or_else(no_leader_failure)?;
        let number = match page.retained.pop() {
            Some(found) if *found.key == *key => found.number,
            _ => return Ok(vec![Value::Null.to_string()]),
        };

        let page = scan::first_message_here(broker, group, number.get(), PAYLOAD_BYTES_MAX)
            .await
            .ok_or_else(no_leader_failure)?;
        // Otherwise the message was replaced since the query.
        if let Some(message) = page.messages.first()
            && message.number == number.get()
        {
            return Ok(vec![json!(message).to_string()]);
        }
    }
    Err(no_leader_failure())
}

/// Returns a row for each of the request's `sessions` that is connected to this node: its id, the
/// number of its subscriptions, and the first `each_max` of them.
async fn list_local_subscriptions(broker: &Broker, request: &Request) -> Rows {
    let sessions: Vec<SessionId> = request.parse("sessions")?;
    let each_max: usize = request.parse("each_max")?;
    let local_ids = sessions
        .iter()
        .filter(|session| session.node == broker.own_id())
        .map(|session| session.id)
        .collect();

    let mut rows = Vec::new();
    for connection in broker.registry().describe_sessions(local_ids).await {
        let Some(device) = connection.device else {
            continue;
        };
        let count = device.subscriptions.len();
        let shown = &device.subscriptions[..count.min(each_max)];
        rows.push(json!((connection.session, (count, shown))).to_string());
    }
    Ok(rows)
}

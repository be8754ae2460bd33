//! Lists and deletes MQTT sessions and retained messages. They are in each virtual host's store,
//! whose leader answers.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use warren_admin::Admin;
use warren_admin::clients::map_in_turns;
use warren_admin::protocols::Verb;
use warren_admin::verb;
use warren_admin_api::{Arguments, Cause, Failure, Request, Rows};
use warren_proto::record::SessionId;
use warren_session::session::describe::ConnectionInfo;

use crate::names::{STORE, client_id};
use crate::options::Mqtt;
use crate::settings::Settings;
use crate::store::{SessionRow, StorePage, StoreQuery};
use crate::wire::{Status, answer::Kind as Answer, request::Kind};

/// A node answers those that end with `_here` from what only it knows.
pub(crate) const VERBS: &[Verb] = &[
    verb!("list_mqtt_connections", |admin, _| list_connections(
        admin, "MQTT"
    )),
    verb!("list_web_mqtt_connections", |admin, _| list_connections(
        admin, "Web MQTT"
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
    verb!("mqtt_page_here", page_here),
    verb!("mqtt_retained_here", retained_here),
    verb!("mqtt_subscriptions_here", subscriptions_here),
];

/// A retained payload is truncated to this size.
const PAYLOAD_BYTES_MAX: u64 = 1 << 20;
/// How often a retained message is looked up, if it is replaced each time before it is read.
const ATTEMPTS_MAX: usize = 5;

/// The number of a session's subscriptions, and the first of them: each filter with its highest
/// QoS.
type Subscriptions = (usize, Vec<(String, u8)>);

fn no_leader() -> Failure {
    Failure::new(
        Cause::Temporary,
        "the leader of the virtual host's MQTT store did not answer in time",
    )
}

fn no_retained(topic: &str) -> Failure {
    Failure::new(
        Cause::NotFound,
        format!("topic '{topic}' has no retained message"),
    )
}

/// The exchange and the mapping of topics. See [`Mqtt::settings`] for the rest.
pub(crate) fn settings(admin: &Admin) -> &Settings {
    &admin.section::<Mqtt>().protocol
}

/// The connections that have sent CONNECT, and whose protocol's title begins with `title`.
async fn list_connections(admin: &Admin, title: &str) -> Rows {
    let mut all = admin.reachable_connections(false).await;
    all.retain(|one| {
        one.protocol_title.starts_with(title)
            && one.device.iter().any(|it| it.columns["client_id"] != "")
    });
    let row = |connection: ConnectionInfo| {
        let of_user = connection
            .client_properties
            .get("user_property")
            .and_then(|value| value.as_table());
        let user_property = json!(of_user.map(Arguments::from).unwrap_or_default());
        let login_name = json!(if connection.auth_mechanism == "EXTERNAL" {
            &connection.user
        } else {
            "none"
        });
        let mut row = admin.connection_row(connection);
        row["user_property"] = user_property;
        row["ssl_login_name"] = login_name;
        (row["conn_name"], row["connection_state"]) = (row["name"].clone(), row["state"].clone());
        row.to_string()
    };
    Ok(map_in_turns(all, row).await)
}

/// The group id of the request's store; `None` if the virtual host has had no MQTT client.
fn store_of(admin: &Admin, request: &Request) -> Result<Option<u64>, Failure> {
    let catalog = admin.catalog();
    let vhost = request.name("vhost");
    catalog
        .vhost(vhost)
        .ok_or_else(|| Failure::invalid(format!("Virtual host '{vhost}' does not exist")))?;
    Ok(catalog.store(vhost, STORE).map(|store| store.group))
}

async fn store_page(
    admin: &Admin,
    request: &Request,
    is_for_retained: bool,
    prefix: &str,
) -> Result<StorePage, Failure> {
    let Some(group) = store_of(admin, request)? else {
        return Ok(StorePage::default());
    };
    let prefix = prefix.into();
    let from = request.name("from").into();
    let count = request.parse("count")?;
    let query = StoreQuery {
        is_for_retained,
        prefix,
        from,
        count,
    };
    admin
        .perform_everywhere(
            &Request::new("mqtt_page_here")
                .with("group", group)
                .with("query", json!(query)),
        )
        .await
        .pop()
        .ok_or_else(no_leader)
}

/// The row is a page: `items`, the `from` of the `next` page, and the `total` in the virtual host.
async fn list_mqtt_sessions(admin: &Admin, request: &Request) -> Rows {
    let page = store_page(admin, request, false, request.name("prefix")).await?;
    let each_max = StorePage::subscriptions_max(page.sessions.len());
    // Only its connection knows the subscriptions of a clean session.
    let sessions = Vec::from_iter(page.sessions.iter().filter_map(|client| client.owner));
    let question = Request::new("mqtt_subscriptions_here")
        .with("sessions", json!(sessions))
        .with("each_max", each_max);
    let answers = admin.perform_everywhere(&question).await;
    let mut live = BTreeMap::<SessionId, Subscriptions>::from_iter(answers);
    let items = page.sessions.iter().map(|client| {
        let known = client.owner.and_then(|owner| live.remove(&owner));
        let (count, shown) = known.unwrap_or_else(|| stored_subscriptions(admin, client));
        let (messages, bytes, unacknowledged) = client.lengths;
        let [messages_max, bytes_max] = client.limits;
        json!({
            "client_id": client.client_id,
            "connected": client.owner.is_some(),
            "node": client.owner.map(|owner| admin.name_of(owner.node)),
            "connection": client.owner.map(|owner| admin.pid(owner)),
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
            "subscriptions": Value::from_iter(shown.iter().map(|(filter, qos)| json!({"filter": filter, "qos": qos}))),
        })
    });
    Ok(vec![
        json!({"items": Value::from_iter(items), "next": page.next, "total": page.sessions_len})
            .to_string(),
    ])
}

/// The subscriptions that outlive a connection.
fn stored_subscriptions(admin: &Admin, client: &SessionRow) -> Subscriptions {
    let shares = client.holds.iter().filter(|hold| !hold.filter.is_empty());
    let shares = Vec::from_iter(shares.map(|hold| (hold.filter.clone(), hold.options as u8 & 3)));
    let own = client
        .subscriptions
        .1
        .iter()
        .map(|(key, qos)| (settings(admin).topics.filter(key), *qos));
    (
        client.subscriptions.0 + shares.len(),
        own.chain(shares).collect(),
    )
}

/// The row is a page, as in [`list_mqtt_sessions`]. It has no payloads.
async fn list_retained_messages(admin: &Admin, request: &Request) -> Rows {
    let page = store_page(
        admin,
        request,
        true,
        &routing_key(admin, request.name("prefix"))?,
    )
    .await?;
    let items = page.retained.iter().map(|retained| {
        let mut topic = String::new();
        settings(admin).topics.topic(&retained.key, &mut topic);
        json!({"topic": topic, "routing_key": retained.key, "bytes": retained.len, "expires_at": retained.expires_ms})
    });
    Ok(vec![
        json!({"items": Value::from_iter(items), "next": page.next, "total": page.retained_len})
            .to_string(),
    ])
}

/// The routing key of an MQTT topic.
pub(crate) fn routing_key(admin: &Admin, topic: &str) -> Result<String, Failure> {
    settings(admin)
        .topics
        .routing_key(topic)
        .ok_or_else(|| Failure::invalid("the topic is too long"))
}

/// The row is a [`MessageRow`](warren_admin_api::MessageRow).
async fn get_retained_message(admin: &Admin, request: &Request) -> Rows {
    let topic = request.name("topic");
    let group = store_of(admin, request)?.ok_or_else(|| no_retained(topic))?;
    let key = routing_key(admin, topic)?;
    let found: Option<Value> = admin
        .perform_everywhere(
            &Request::new("mqtt_retained_here")
                .with("group", group)
                .with("key", key),
        )
        .await
        .pop()
        .ok_or_else(no_leader)?;
    Ok(vec![found.ok_or_else(|| no_retained(topic))?.to_string()])
}

async fn delete_retained_message(admin: &Admin, request: &Request) -> Rows {
    let topic = request.name("topic");
    change_store(
        admin,
        request,
        Kind::DeleteRetained(routing_key(admin, topic)?),
        no_retained(topic),
    )
    .await
}

/// Closes the session's connection, publishes its will, and drops its messages.
async fn delete_mqtt_session(admin: &Admin, request: &Request) -> Rows {
    let id = client_id(request.name("client_id"));
    let missing = Failure::new(Cause::NotFound, format!("client id '{id}' has no session"));
    change_store(admin, request, Kind::EndSession((&id).into()), missing).await
}

async fn change_store(admin: &Admin, request: &Request, change: Kind, missing: Failure) -> Rows {
    let Some(group) = store_of(admin, request)? else {
        return Err(missing);
    };
    let answer = Answer::from_bytes(&admin.call_machine(group, &change.to_bytes()).await?);
    if answer == Some(Status::NotFound.into()) {
        Err(missing)
    } else {
        Ok(Vec::new())
    }
}

/// A [`StorePage`], if this node leads the store.
async fn page_here(admin: &Admin, request: &Request) -> Rows {
    let page = admin
        .query_here::<Value>(
            request.parse("group")?,
            &request.parse::<StoreQuery>("query")?,
        )
        .await;
    Ok(page.iter().map(Value::to_string).collect())
}

/// The retained message with a routing key, or null, if this node leads the store.
async fn retained_here(admin: &Admin, request: &Request) -> Rows {
    let group = request.parse("group")?;
    let key = request.name("key");
    for _ in 0..ATTEMPTS_MAX {
        let query = StoreQuery {
            is_for_retained: true,
            from: key.into(),
            count: 1,
            ..StoreQuery::default()
        };
        let found = admin
            .query_here::<StorePage>(group, &query)
            .await
            .ok_or_else(no_leader)?
            .retained
            .pop();
        let Some(number) = found
            .filter(|found| *found.key == *key)
            .map(|found| found.number)
        else {
            return Ok(vec![Value::Null.to_string()]);
        };
        let message = admin
            .message_here(group, number, PAYLOAD_BYTES_MAX)
            .await
            .ok_or_else(no_leader)?;
        if let Some(message) = message.filter(|message| message.number == number) {
            return Ok(vec![json!(message).to_string()]);
        }
    }
    Err(no_leader())
}

/// A row for each of these connections that this node has, with the first of its subscriptions.
async fn subscriptions_here(admin: &Admin, request: &Request) -> Rows {
    let (sessions, each_max): (Vec<SessionId>, usize) =
        (request.parse("sessions")?, request.parse("each_max")?);
    let own = sessions
        .iter()
        .filter(|session| session.node == admin.own_id());
    let described = admin
        .registry()
        .describe_some(own.map(|session| session.id).collect())
        .await;
    let rows = described.into_iter().filter_map(|connection| {
        let all = connection.device?.subscriptions;
        Some(
            json!((
                connection.session,
                (all.len(), &all[..all.len().min(each_max)])
            ))
            .to_string(),
        )
    });
    Ok(rows.collect())
}

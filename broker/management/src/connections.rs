//! Client connections, their channels and consumers. Users who are not monitors see only their own connections.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use serde_json::{Map, Value, json};
use warren_admin::definitions::arguments::to_json;
use warren_admin::local::{Consumer, Replica};
use warren_admin_api::{ChannelRow, ConnectionRow};
use warren_core::metadata::Queue;
use warren_core::model::Table;
use warren_runtime::statistics::{self, ItemsRow, Messages, Reading, RowKind, Spans, StatsQuery, Traffic};

use super::access::{is_administrator, is_monitor, may_see, user_of};
use super::answer::{Answer, Answered};
use super::objects::{fields, or_null, plain, utc};
use super::request::Call;
use super::{Api, Replicas, figures, list, queues};

/// The close reason if the request has no `X-Reason` header.
const REASON: &str = "Closed via management plugin";

/// Connections by `pid`, which channels and consumers refer to.
type Clients<'a> = BTreeMap<&'a str, &'a ConnectionRow>;

/// Connection statistics by `pid`.
type Figures = BTreeMap<String, statistics::ConnectionRow>;

/// A connection's stand-in for an Erlang pid: `<NODE_NAME.SESSION_ID>`.
pub(super) fn pid(api: &Api, node: u64, id: u64) -> String {
    format!("<{}.{id}>", api.admin.name_of(node))
}

pub(super) fn leader_of(replicas: &[Replica]) -> Option<&Replica> {
    let leaders = replicas.iter().filter(|replica| replica.role == "leader");
    leaders.max_by_key(|replica| replica.term)
}

/// Whether the requesting user may see the connections and channels of `owner`.
fn is_visible(call: &Call, owner: &str) -> Result<bool, Answer> {
    let user = user_of(call)?;
    Ok(is_monitor(user) || *user.name == *owner)
}

/// The connections that match the path and are visible to the user, sorted by virtual host and name.
async fn visible(api: &Api, call: &Call) -> Result<Vec<ConnectionRow>, Answer> {
    let vhost = call.name("vhost");
    if !vhost.is_empty() {
        api.admin.catalog().vhost(vhost).ok_or_else(Answer::not_found)?;
    }
    let mut rows = api.admin.connections().await;
    let is_meant = |row: &ConnectionRow| vhost.is_empty() || row.vhost == vhost;
    let mut seen = Vec::with_capacity(rows.len());
    rows.sort_by(|one, other| (&one.vhost, &one.name).cmp(&(&other.vhost, &other.name)));
    for row in rows {
        // A connection that has not logged in yet has no owner.
        if is_meant(&row) && is_visible(call, &row.user)? {
            seen.push(row);
        }
    }
    Ok(seen)
}

fn connection(row: &ConnectionRow, figures: &Figures) -> Value {
    let mut client_properties = plain(&row.client_properties);
    let name = client_properties.get("connection_name").cloned().unwrap_or(Value::Null);
    if !client_properties.is_object() {
        client_properties = json!({});
    }
    let mut object = fields(json!({
        "name": row.name,
        "node": row.node,
        "vhost": row.vhost,
        "user": row.user,
        "user_who_performed_action": row.user,
        "user_provided_name": name,
        "state": row.state,
        "flow_reason": or_null(&row.flow_reason),
        "type": "network",
        "protocol": row.protocol_title,
        "container_id": or_null(&row.container_id),
        "auth_mechanism": row.auth_mechanism,
        "host": row.host,
        "port": row.port,
        "peer_host": row.peer_host,
        "peer_port": row.peer_port,
        "channels": row.channels,
        "channel_max": row.channel_max,
        "frame_max": row.frame_max,
        "timeout": row.timeout,
        "connected_at": row.connected_at,
        "client_properties": client_properties,
        "send_pend": row.send_pend,
        "ssl": row.ssl,
        "ssl_protocol": or_null(&row.ssl_protocol),
        "ssl_key_exchange": or_null(&row.ssl_key_exchange),
        "ssl_cipher": or_null(&row.ssl_cipher),
        "ssl_hash": or_null(&row.ssl_hash),
        "peer_cert_subject": or_null(&row.peer_cert_subject),
        "peer_cert_issuer": or_null(&row.peer_cert_issuer),
        "peer_cert_validity": or_null(&row.peer_cert_validity),
    }));
    object.retain(|_, value| !value.is_null());
    let counted = figures.get(&row.pid).map(|counted| counted.traffic.clone());
    let traffic = Reading {
        now: Traffic { recv_oct: row.recv_oct, send_oct: row.send_oct, recv_cnt: row.recv_cnt, send_cnt: row.send_cnt },
        ..counted.unwrap_or_default()
    };
    traffic.write(&mut object);
    Value::Object(object)
}

pub(super) async fn list(api: Rc<Api>, call: Call) -> Answered {
    let rows = visible(&api, &call).await?;
    let figures = api.client_figures(figures::spans(&call)?).await;
    list::answer(&call, rows, |row| row.name.as_str(), |row| connection(row, &figures)).await
}

async fn named(api: &Api, call: &Call) -> Result<ConnectionRow, Answer> {
    let rows = api.admin.connections().await;
    let found = rows.into_iter().find(|row| row.name == call.name("connection"));
    let found = found.ok_or_else(Answer::not_found)?;
    if is_visible(call, &found.user)? {
        return Ok(found);
    }
    Err(Answer::not_authorised("User not authorised to access object"))
}

pub(super) async fn one(api: Rc<Api>, call: Call) -> Answered {
    let figures = api.client_figures(figures::spans(&call)?).await;
    let row = connection(&named(&api, &call).await?, &figures);
    Ok(Answer::json(&list::Columns::of(&call).of_row(row)))
}

fn reason(call: &Call) -> String {
    call.header("x-reason").unwrap_or(REASON).to_owned()
}

/// Only administrators may close the connections of other users.
fn check_may_close(call: &Call, owner: &str) -> Result<(), Answer> {
    let user = user_of(call)?;
    if is_administrator(user) || *user.name == *owner {
        return Ok(());
    }
    Err(Answer::not_authorised("User not authorised to access object"))
}

pub(super) async fn close(api: Rc<Api>, call: Call) -> Answered {
    let row = named(&api, &call).await?;
    check_may_close(&call, &row.user)?;
    if row.state == ConnectionRow::DOWN {
        return Err(Answer::unavailable(format!("node {} does not answer", row.node)));
    }
    let request = call.request("close_connections").with("pid", row.pid).with("reason", reason(&call));
    // The connection may have closed meanwhile.
    let _closed = api.admin.perform(request).await;
    Ok(Answer::done())
}

pub(super) async fn of_user(api: Rc<Api>, call: Call) -> Answered {
    if !is_visible(&call, call.name("user"))? {
        return Err(Answer::not_authorised("User not authorised to access object"));
    }
    let mut rows = visible(&api, &call).await?;
    rows.retain(|row| row.user == call.name("user"));
    let figures = api.client_figures(figures::spans(&call)?).await;
    list::answer(&call, rows, |row| row.name.as_str(), |row| connection(row, &figures)).await
}

pub(super) async fn close_of_user(api: Rc<Api>, call: Call) -> Answered {
    let user = call.name("user");
    check_may_close(&call, user)?;
    api.admin.perform(call.request("close_connections").with("reason", reason(&call))).await?;
    Ok(Answer::done())
}

/// A connection's AMQP 1.0 sessions, with their links.
pub(super) async fn sessions(api: Rc<Api>, call: Call) -> Answered {
    let rows = api.admin.sessions(named(&api, &call).await?.pid).await;
    list::answer(&call, rows, |row| row.connection.as_str(), |row| json!(row)).await
}

fn details(client: Option<&&ConnectionRow>) -> Value {
    client.map_or_else(
        || json!({}),
        |client| json!({"name": client.name, "peer_host": client.peer_host, "peer_port": client.peer_port}),
    )
}

fn channel_row(row: &ChannelRow, clients: &Clients<'_>, figures: &Figures) -> Map<String, Value> {
    let channels = figures.get(&row.connection).map(|counted| counted.channels.as_slice());
    let counted = channels.unwrap_or_default().iter().find(|counted| counted.number == row.number);
    let client = clients.get(row.connection.as_str());
    let is_down = client.is_some_and(|client| client.state == ConnectionRow::DOWN);
    let mut object = fields(json!({
        "name": row.name,
        "number": row.number,
        "node": client.map(|client| client.node.as_str()),
        "vhost": row.vhost,
        "user": row.user,
        "user_who_performed_action": row.user,
        "state": if is_down { ConnectionRow::DOWN } else { "running" },
        "confirm": row.confirm,
        "transactional": row.transactional,
        "consumer_count": row.consumer_count,
        "prefetch_count": row.prefetch_count,
        "global_prefetch_count": row.global_prefetch_count,
        "messages_unacknowledged": row.messages_unacknowledged,
        "messages_unconfirmed": row.messages_unconfirmed,
        "messages_uncommitted": row.messages_uncommitted,
        "acks_uncommitted": row.acks_uncommitted,
        "connection_details": details(client),
        "message_stats": counted.map(|counted| counted.messages.clone()).unwrap_or_default().to_json(),
    }));
    if let Some(idle) = counted.filter(|counted| counted.idle_since_ms > 0) {
        object.insert("idle_since".to_owned(), utc(idle.idle_since_ms).into());
    }
    object
}

pub(super) async fn channels(api: Rc<Api>, call: Call) -> Answered {
    let of_connection = match call.name("connection") {
        "" => None,
        _ => Some(named(&api, &call).await?.pid),
    };
    let clients = visible(&api, &call).await?;
    let clients: Clients<'_> = clients.iter().map(|client| (client.pid.as_str(), client)).collect();
    let mut rows = api.admin.channels().await;
    rows.retain(|row| match &of_connection {
        Some(connection) => row.connection == *connection,
        None => clients.contains_key(row.connection.as_str()),
    });
    rows.sort_by(|one, other| (&one.vhost, &one.name).cmp(&(&other.vhost, &other.name)));
    let figures = api.client_figures(figures::spans(&call)?).await;
    let row = |row: &_| Value::Object(channel_row(row, &clients, &figures));
    list::answer(&call, rows, |row| row.name.as_str(), row).await
}

pub(super) async fn channel(api: Rc<Api>, call: Call) -> Answered {
    let clients = api.admin.connections().await;
    let clients: Clients<'_> = clients.iter().map(|client| (client.pid.as_str(), client)).collect();
    let rows = api.admin.channels().await;
    let found = rows.iter().find(|row| row.name == call.name("channel"));
    let found = found.filter(|row| clients.contains_key(row.connection.as_str()));
    let found = found.ok_or_else(Answer::not_found)?;
    if !is_visible(&call, &found.user)? {
        return Err(Answer::not_authorised("User not authorised to access object"));
    }
    let figures = api.client_figures(figures::spans(&call)?).await;
    let mut row = channel_row(found, &clients, &figures);
    let consumers = Consumers::query(&api, &call, |vhost| vhost == found.vhost.as_str()).await?;
    let mut own = consumers.all();
    own.retain(|(_, one)| {
        let (node, _, id) = one.session;
        one.channel == u32::from(found.number) && pid(&api, node, id) == found.connection
    });
    let items = channel_items(&api, found, &figures).await.unwrap_or_default();
    row.extend(item_fields(&api, &found.vhost, items));
    list::answer_nested(&call, row, "consumer_details", &own, |(queue, one)| consumer(&api, queue, one, &clients)).await
}

/// Fetches a channel's counts by exchange and by queue.
async fn channel_items(api: &Api, channel: &ChannelRow, figures: &Figures) -> Option<ItemsRow> {
    let (session, number) = (figures.get(&channel.connection)?.session, channel.number);
    let (what, spans) = (RowKind::Channel { session, number }, Spans::default());
    let rows = api.admin.statistics::<ItemsRow>(StatsQuery { what, spans }).await;
    let (_, mut own) = rows.into_iter().find(|(node, _)| pid(api, *node, session) == channel.connection)?;
    own.pop()
}

/// A channel's `publishes` and `deliveries`. These counters have no history, so their rates are 0.
fn item_fields(api: &Api, vhost: &str, mut items: ItemsRow) -> Map<String, Value> {
    items.publishes.sort_by(|one, other| one.0.cmp(&other.0));
    items.deliveries.sort_by_key(|(group, _)| *group);
    let catalog = api.admin.catalog();
    let stats = |now: Messages| Reading { now, ..Reading::default() }.to_json();
    let (mut publishes, mut deliveries) = (Vec::new(), Vec::new());
    for (name, counted) in items.publishes {
        publishes.push(json!({"exchange": {"name": name, "vhost": vhost}, "stats": stats(counted)}));
    }
    for (group, counted) in items.deliveries {
        if let Some(queue) = catalog.queue_by_group(group).filter(|queue| !queue.is_hidden()) {
            deliveries.push(json!({"queue": {"name": queue.name.as_str(), "vhost": vhost}, "stats": stats(counted)}));
        }
    }
    fields(json!({"publishes": publishes, "deliveries": deliveries}))
}

/// One consumer of a queue.
pub(super) fn consumer(api: &Api, queue: &Queue, consumer: &Consumer, clients: &Clients<'_>) -> Value {
    let arguments = Table::decode(&Bytes::from(consumer.arguments.clone())).unwrap_or_default();
    let (node, _, id) = consumer.session;
    let client = clients.get(pid(api, node, id).as_str());
    let channel = client.map(|client| {
        json!({
            "name": format!("{} ({})", client.name, consumer.channel),
            "number": consumer.channel,
            "connection_name": client.name,
            "node": client.node,
            "peer_host": client.peer_host,
            "peer_port": client.peer_port,
            "user": client.user,
        })
    });
    let own = arguments.get("x-consumer-timeout").and_then(|value| match value {
        warren_core::model::Value::I64(timeout_ms) => u64::try_from(*timeout_ms).ok(),
        warren_core::model::Value::I32(timeout_ms) => u64::try_from(*timeout_ms).ok(),
        _ => None,
    });
    let timeout_ms = own
        .or(queue.settings.consumer_timeout_ms)
        .unwrap_or_else(|| api.admin.consumer_timeout_ms().load(Ordering::Relaxed));
    json!({
        "consumer_tag": consumer.tag,
        "active": !consumer.waits,
        "activity_status": match (consumer.waits, queue.settings.single_active_consumer) {
            (true, _) => "waiting",
            (false, true) => "single_active",
            (false, false) => "up",
        },
        "ack_required": !consumer.no_ack,
        "exclusive": consumer.exclusive,
        "prefetch_count": consumer.prefetch,
        // RabbitMQ does not have this field.
        "messages_unacknowledged": consumer.unsettled,
        "consumer_timeout": timeout_ms,
        "arguments": to_json(&arguments),
        "queue": {"name": queue.name.as_str(), "vhost": queue.vhost.as_str()},
        "channel_details": channel.unwrap_or_else(|| json!({})),
    })
}

/// The consumers of some virtual hosts. Their arguments stay encoded, because decoded ones take far more memory.
struct Consumers {
    queues: Vec<Arc<Queue>>,
    replicas: Rc<Replicas>,
}

impl Consumers {
    async fn query(api: &Rc<Api>, call: &Call, is_meant: impl Fn(&str) -> bool) -> Result<Self, Answer> {
        let catalog = api.admin.catalog();
        let vhosts = catalog.vhosts().filter(|vhost| is_meant(&vhost.name));
        let queues: Vec<&Arc<Queue>> = vhosts.flat_map(|vhost| catalog.queues(&vhost.name)).collect();
        let leaders = api.leaders_of(call, &queues).await?;
        let replicas = api.replicas_with_consumers(&queues, &leaders).await;
        let queues = queues.into_iter().cloned().collect();
        Ok(Self { queues, replicas })
    }

    fn all(&self) -> Vec<(&Arc<Queue>, &Consumer)> {
        let mut all = Vec::new();
        for queue in &self.queues {
            let leader = self.replicas.get(&queue.group).and_then(|replicas| leader_of(replicas));
            let consumers = leader.into_iter().flat_map(|leader| &leader.consumers);
            all.extend(consumers.map(|one| (queue, one)));
        }
        all
    }
}

pub(super) async fn consumers(api: Rc<Api>, call: Call) -> Answered {
    let catalog = api.admin.catalog();
    let vhosts = queues::vhosts(&catalog, &call)?;
    let user = user_of(&call)?;
    let clients = api.admin.connections().await;
    let clients: Clients<'_> = clients.iter().map(|client| (client.pid.as_str(), client)).collect();
    let is_meant = |vhost: &str| vhosts.iter().any(|seen| seen == vhost) && may_see(user, vhost, &catalog);
    let consumers = Consumers::query(&api, &call, is_meant).await?;
    list::answer(
        &call,
        consumers.all(),
        |(_, one)| one.tag.as_str(),
        |(queue, one)| consumer(&api, queue, one, &clients),
    )
    .await
}

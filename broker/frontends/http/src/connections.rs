//! Client connections, their channels and consumers. Users who are not monitors see only their own
//! connections.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use serde_json::{Value, json};
use warren_api::Arguments;
use warren_directory::directory::Consumer;
use warren_directory::statistics::{Item, Messages, Reading, RowKind, SampleRanges};
use warren_machines::auth::{BackendKind, HttpCaller};
use warren_machines::metadata::{Catalog, Queue};
use warren_operations::clients::{
    DOWN, channel_fields, channel_name, connection_fields, consumer_fields, pid,
};
use warren_operations::definitions::arguments::to_json;
use warren_operations::queues::row::{QueueRow, Replicas};
use warren_proto::GroupId;
use warren_proto::record::SessionId;
use warren_session::session::describe::{ChannelInfo, ConnectionInfo};

use super::access::{is_administrator, is_monitor, user_of};
use super::objects::{fields, plain, utc};
use super::request::Call;
use super::response::{Handled, Response};
use super::statistics::spans;
use super::{Api, list, queues};
use warren_operations::clients;
use warren_operations::dispatch;

/// The close reason if the request has no `X-Reason` header.
const REASON: &str = "Closed via management plugin";

/// Connections by their sessions, which queues and consumers refer to.
pub(super) type Clients = BTreeMap<SessionId, ConnectionInfo>;

pub(super) async fn clients(api: &Api) -> Clients {
    clients::connections(&api.broker, false, SampleRanges::default())
        .await
        .into_iter()
        .map(|one| (one.session, one))
        .collect()
}

/// Only monitors may see the connections of other users, and only administrators may close them.
fn check_access(
    call: &Call,
    realm: BackendKind,
    owner: &str,
    is_privileged: fn(&HttpCaller) -> bool,
) -> Result<(), Response> {
    let user = user_of(call)?;
    if is_privileged(user) || user.is_user(realm, owner) {
        return Ok(());
    }
    Err(Response::not_authorised(
        "User not authorised to access object",
    ))
}

/// The connections that are in the path's virtual host and visible to the user, sorted by virtual
/// host and name.
pub async fn visible(
    api: &Api,
    call: &Call,
    with_channels: bool,
) -> Result<Vec<ConnectionInfo>, Response> {
    let (vhost, user) = (call.name("vhost"), user_of(call)?);
    if !vhost.is_empty() {
        api.broker
            .catalog()
            .vhost(vhost)
            .ok_or_else(Response::not_found)?;
    }
    let mut all = clients::connections(&api.broker, with_channels, spans(call)?).await;
    // A connection that has not logged in yet has no owner.
    all.retain(|one| {
        (vhost.is_empty() || one.vhost == vhost)
            && (is_monitor(user) || user.is_user(one.realm, &one.user))
    });
    all.sort_by(|one, other| (&one.vhost, &one.name).cmp(&(&other.vhost, &other.name)));
    Ok(all)
}

async fn named(
    api: &Api,
    call: &Call,
    with_channels: bool,
    spans: SampleRanges,
) -> Result<ConnectionInfo, Response> {
    let mut all = clients::connections(&api.broker, with_channels, spans)
        .await
        .into_iter();
    let found = all
        .find(|one| one.name == call.name("connection"))
        .ok_or_else(Response::not_found)?;
    check_access(call, found.realm, &found.user, is_monitor)?;
    Ok(found)
}

pub fn connection_row(connection: &ConnectionInfo) -> Value {
    let client_properties = plain(&Arguments::from(&connection.client_properties));
    let mut row = connection_fields(connection);
    row.extend(fields(json!({
        "user_who_performed_action": connection.user,
        "user_provided_name": client_properties["connection_name"],
        "type": "network",
        "protocol": connection.protocol_title,
        "client_properties": client_properties,
    })));
    row.retain(|name, value| {
        !value.is_null() || name.starts_with("ssl_") || name.starts_with("peer_cert_")
    });
    row.into()
}

pub(super) async fn list(api: Rc<Api>, call: Call) -> Handled {
    list::answer(
        &call,
        visible(&api, &call, false).await?,
        |one| one.name.as_str(),
        connection_row,
    )
    .await
}

pub(super) async fn one(api: Rc<Api>, call: Call) -> Handled {
    let row = connection_row(&named(&api, &call, false, spans(&call)?).await?);
    Ok(Response::json(&call.columns().select(row)))
}

pub(super) async fn of_user(api: Rc<Api>, call: Call) -> Handled {
    check_access(
        &call,
        user_of(&call)?.principal.realm(),
        call.name("user"),
        is_monitor,
    )?;
    let mut all = visible(&api, &call, false).await?;
    all.retain(|one| one.user == call.name("user"));
    list::answer(&call, all, |one| one.name.as_str(), connection_row).await
}

fn reason(call: &Call) -> String {
    call.header("x-reason").unwrap_or(REASON).to_owned()
}

pub async fn close(api: Rc<Api>, call: Call) -> Handled {
    let row = named(&api, &call, false, SampleRanges::default()).await?;
    check_access(&call, row.realm, &row.user, is_administrator)?;
    if row.state == DOWN {
        return Err(Response::unavailable(format!(
            "node {} does not answer",
            row.node
        )));
    }
    let request = call
        .request("close_connections")
        .with("pid", pid(&row.node, row.session.id))
        .with("reason", reason(&call));
    // The connection may have closed meanwhile.
    let _closed = dispatch::perform(&api.broker, request).await;
    Ok(Response::done())
}

pub(super) async fn close_of_user(api: Rc<Api>, call: Call) -> Handled {
    check_access(
        &call,
        user_of(&call)?.principal.realm(),
        call.name("user"),
        is_administrator,
    )?;
    dispatch::perform(
        &api.broker,
        call.request("close_connections")
            .with("reason", reason(&call)),
    )
    .await?;
    Ok(Response::done())
}

/// A connection's AMQP 1.0 sessions, with their links.
pub(super) async fn sessions(api: Rc<Api>, call: Call) -> Handled {
    let rows = clients::sessions(
        &api.broker,
        named(&api, &call, false, SampleRanges::default())
            .await?
            .session,
    )
    .await;
    list::answer(
        &call,
        rows,
        |row| row["connection"].as_str().unwrap_or_default(),
        Value::clone,
    )
    .await
}

pub(super) fn details(connection: &ConnectionInfo) -> Value {
    json!({"name": connection.name, "peer_host": connection.peer.ip(), "peer_port": connection.peer.port()})
}

/// A channel with its name and its connection.
type Channel<'a> = (String, &'a ConnectionInfo, &'a ChannelInfo);

fn channels_of(connection: &ConnectionInfo) -> impl Iterator<Item = Channel<'_>> {
    connection
        .channels
        .iter()
        .map(move |one| (channel_name(connection, one.number.into()), connection, one))
}

fn channel_row((_, connection, channel): &Channel<'_>) -> Value {
    let mut row = channel_fields(connection, channel);
    row["connection_details"] = details(connection);
    row["message_stats"] = channel.messages.to_json().into();
    if let Some(since_ms) = channel.idle_since_ms {
        row["idle_since"] = utc(since_ms).into();
    }
    row
}

pub(super) async fn channels(api: Rc<Api>, call: Call) -> Handled {
    let connections = match call.name("connection") {
        "" => visible(&api, &call, true).await?,
        _ => vec![named(&api, &call, true, spans(&call)?).await?],
    };
    let mut all: Vec<_> = connections.iter().flat_map(channels_of).collect();
    all.sort_by(|(name, one, _), (other_name, other, _)| {
        (&one.vhost, name).cmp(&(&other.vhost, other_name))
    });
    list::answer(&call, all, |(name, ..)| name.as_str(), channel_row).await
}

pub(super) async fn channel(api: Rc<Api>, call: Call) -> Handled {
    let connections = clients::connections(&api.broker, true, spans(&call)?).await;
    let found = connections
        .iter()
        .flat_map(channels_of)
        .find(|(name, ..)| name == call.name("channel"));
    let found @ (_, connection, channel) = &found.ok_or_else(Response::not_found)?;
    check_access(&call, connection.realm, &connection.user, is_monitor)?;
    let (mut row, catalog) = (channel_row(found), api.broker.catalog());
    [row["publishes"], row["deliveries"]] = items(&api, &catalog, connection, channel.number)
        .await
        .map(Value::Array);
    let queues: Vec<_> = catalog.queues(&connection.vhost).collect();
    let replicas = consumed_replicas(&api, &call, &queues).await?;
    let mut own = consumers_of(&queues, &replicas);
    own.retain(|(_, one)| {
        one.session == connection.session && one.channel == u32::from(channel.number)
    });
    let render = |(queue, one): &(&Queue, &Consumer)| consumer(&api, queue, one, Some(connection));
    list::answer_nested(&call, fields(row), "consumer_details", &own, render).await
}

/// A channel's publishes by exchange and its deliveries by queue. These counters have no history,
/// so their rates are 0.
async fn items(
    api: &Api,
    catalog: &Catalog,
    connection: &ConnectionInfo,
    number: u16,
) -> [Vec<Value>; 2] {
    let (session, vhost) = (connection.session, &connection.vhost);
    let rows = warren_operations::statistics::statistics(
        &api.broker,
        RowKind::Channel {
            session: session.id,
            number,
        },
        SampleRanges::default(),
    )
    .await;
    let own = rows
        .into_iter()
        .filter_map(|(node, row)| (node == session.node).then_some(row));
    let (mut publishes, mut deliveries) = (Vec::new(), Vec::new());
    for (item, counted) in BTreeMap::<Item, Messages>::from_iter(own) {
        let stats = Reading::from_values(counted).to_json();
        if let Item::Exchange(name) = item {
            publishes.push(json!({"exchange": {"name": name, "vhost": vhost}, "stats": stats}));
        } else if let Item::Queue(group) = item
            && let Some(queue) = catalog
                .queue_by_group(group)
                .filter(|queue| queue.is_listed())
        {
            deliveries.push(json!({"queue": {"name": queue.name, "vhost": vhost}, "stats": stats}));
        }
    }
    [publishes, deliveries]
}

/// One consumer of a queue.
pub(super) fn consumer(
    api: &Api,
    queue: &Queue,
    consumer: &Consumer,
    client: Option<&ConnectionInfo>,
) -> Value {
    let (mut row, arguments) = consumer_fields(queue, consumer);
    let own = arguments
        .get("x-consumer-timeout")
        .and_then(|value| match value {
            warren_model::types::Value::I64(timeout_ms) => u64::try_from(*timeout_ms).ok(),
            warren_model::types::Value::I32(timeout_ms) => u64::try_from(*timeout_ms).ok(),
            _ => None,
        });
    let of_node = api.broker.consumer_timeout_ms().load(Ordering::Relaxed);
    row["consumer_timeout"] = own
        .or(queue.settings.consumer_timeout_ms)
        .unwrap_or(of_node)
        .into();
    row["arguments"] = to_json(&arguments);
    row["queue"] = json!({"name": queue.name, "vhost": queue.vhost});
    row["channel_details"] = match client {
        None => json!({}),
        Some(client) => json!({
            // Its protocol has no channels.
            "name": if client.device.is_some() { String::new() } else { channel_name(client, consumer.channel) },
            "number": if client.device.is_some() { 0 } else { consumer.channel },
            "connection_name": client.name,
            "node": client.node,
            "peer_host": client.peer.ip(),
            "peer_port": client.peer.port(),
            "user": client.user,
        }),
    };
    row
}

/// Queries the replicas of all `queues` that may have consumers, however many there are.
async fn consumed_replicas(
    api: &Rc<Api>,
    call: &Call,
    queues: &[&Arc<Queue>],
) -> Result<std::sync::Arc<Replicas>, Response> {
    let leaders = warren_operations::statistics::leaders_of(
        &api.broker,
        crate::statistics::spans(call)?,
        queues,
    )
    .await;
    let is_consumed = |group: &GroupId| {
        leaders
            .get(group)
            .is_none_or(|(_, metrics)| metrics.gauges.consumers > 0)
    };
    Ok(warren_operations::statistics::query_replicas(
        &api.broker,
        queues
            .iter()
            .map(|queue| queue.group)
            .filter(is_consumed)
            .collect(),
    )
    .await)
}

fn consumers_of<'a>(
    queues: &[&'a Arc<Queue>],
    replicas: &'a Replicas,
) -> Vec<(&'a Queue, &'a Consumer)> {
    let rows = queues
        .iter()
        .map(|queue| QueueRow::new(queue, replicas, None));
    rows.flat_map(|row| row.consumers().iter().map(move |one| (row.queue, one)))
        .collect()
}

pub(super) async fn consumers(api: Rc<Api>, call: Call) -> Handled {
    let catalog = api.broker.catalog();
    let (vhosts, user) = (queues::vhosts(&catalog, &call)?, user_of(&call)?);
    let seen = vhosts
        .iter()
        .filter(|vhost| user.may_see_vhost(vhost, &catalog));
    let queues: Vec<_> = seen.flat_map(|vhost| catalog.queues(vhost)).collect();
    let (clients, replicas) = (
        clients(&api).await,
        consumed_replicas(&api, &call, &queues).await?,
    );
    let render =
        |(queue, one): &(&Queue, &Consumer)| consumer(&api, queue, one, clients.get(&one.session));
    list::answer(
        &call,
        consumers_of(&queues, &replicas),
        |(_, one)| one.tag.as_str(),
        render,
    )
    .await
}

//! The rows of connections, channels and consumers. The functions `*_fields` write what the command
//! line and the HTTP API show alike.

use std::time::Instant;

use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use serde_json::{Map, Value, json};
use warren_api::Arguments;
use warren_directory::directory::Consumer;
use warren_directory::statistics::{Reading, SampleRanges};
use warren_machines::metadata::Queue;
use warren_model::types::Table;
use warren_proto::record::SessionId;
use warren_session::session::describe::{ChannelInfo, ConnectionInfo};

use crate::cluster::listings;
use crate::cluster::members::leader_of;
use crate::local::Question;
use crate::{Broker, Rows, json};

pub mod closing;
pub mod last_seen;
pub mod sessions;
mod usage;

pub(crate) fn register(handlers: &mut warren_api::Handlers, broker: &Broker) {
    handlers.add_query::<usage::CountUsage>(broker);
}

/// A connection's `state` in the HTTP API while its node does not answer.
pub const DOWN: &str = "down";

/// The stand-in for the Erlang pid of a connection or queue: `<node.id>`.
pub fn pid(node: &str, id: u64) -> String {
    format!("<{node}.{id}>")
}

/// The stand-in for the Erlang pid of a channel: `<node.session.number>`.
pub fn channel_pid(node: &str, session: u64, number: u32) -> String {
    format!("<{node}.{session}.{number}>")
}

/// A channel's name: `peer_host:peer_port -> host:port (number)`.
pub fn channel_name(connection: &ConnectionInfo, number: u32) -> String {
    format!("{} ({number})", connection.name)
}

/// The fields that do not apply to the connection are null.
pub fn connection_fields(connection: &ConnectionInfo) -> Map<String, Value> {
    let tls = connection.tls.as_ref();
    let certificate = tls.and_then(|tls| tls.peer.as_ref());
    let optional = |text: Option<&String>| text.filter(|text| !text.is_empty()).cloned();
    let fields = json!({
        "name": connection.name,
        "node": connection.node,
        "vhost": connection.vhost,
        "user": connection.user,
        "realm": connection.realm.name(),
        "state": connection.state,
        "flow_reason": optional(Some(&connection.flow_reason)),
        "container_id": optional(Some(&connection.container_id)),
        "auth_mechanism": if connection.device.is_some() { "none" } else { &connection.auth_mechanism },
        "host": connection.local.ip(),
        "port": connection.local.port(),
        "peer_host": connection.peer.ip(),
        "peer_port": connection.peer.port(),
        "channels": connection.channel_count,
        "channel_max": connection.channel_max,
        "frame_max": connection.frame_max,
        "timeout": connection.timeout_s,
        "connected_at": connection.connected_at_ms,
        "send_pend": connection.send_pend,
        "ssl": tls.is_some(),
        "ssl_protocol": optional(tls.map(|tls| &tls.protocol)),
        "ssl_key_exchange": optional(tls.map(|tls| &tls.key_exchange)),
        "ssl_cipher": optional(tls.map(|tls| &tls.cipher)),
        "ssl_hash": optional(tls.map(|tls| &tls.hash)),
        "peer_cert_subject": optional(certificate.map(|peer| &peer.subject)),
        "peer_cert_issuer": optional(certificate.map(|peer| &peer.issuer)),
        "peer_cert_validity": optional(certificate.map(|peer| &peer.validity)),
    });
    let Value::Object(mut fields) = fields else {
        return Map::new();
    };
    fields.extend(connection.traffic.to_json());
    fields
}

pub fn channel_fields(connection: &ConnectionInfo, channel: &ChannelInfo) -> Value {
    let gauges = &channel.gauges;
    json!({
        "name": channel_name(connection, channel.number.into()),
        "number": channel.number,
        "node": connection.node,
        "vhost": connection.vhost,
        "user": connection.user,
        "realm": connection.realm.name(),
        "user_who_performed_action": connection.user,
        "state": if connection.state == DOWN { DOWN } else { "running" },
        "confirm": channel.confirm,
        "transactional": channel.transactional,
        "consumer_count": gauges.consumers,
        "prefetch_count": gauges.prefetch_count,
        "global_prefetch_count": gauges.global_prefetch_count,
        "messages_unacknowledged": gauges.messages_unacknowledged,
        "messages_unconfirmed": gauges.messages_unconfirmed,
        "messages_uncommitted": gauges.messages_uncommitted,
        "acks_uncommitted": gauges.acks_uncommitted,
    })
}

/// Also returns the consumer's arguments, which each front shows in its own way.
pub fn consumer_fields(queue: &Queue, consumer: &Consumer) -> (Value, Table) {
    let is_single = queue.settings.single_active_consumer || consumer.is_member;
    let fields = json!({
        "consumer_tag": consumer.tag,
        "active": !consumer.waits,
        "activity_status": if consumer.waits { "waiting" } else if is_single { "single_active" } else { "up" },
        "ack_required": !consumer.no_ack,
        "exclusive": consumer.exclusive,
        "prefetch_count": consumer.prefetch,
        // RabbitMQ does not have this field.
        "messages_unacknowledged": consumer.unsettled,
    });
    (
        fields,
        Table::decode(&Bytes::from(consumer.arguments.clone())).unwrap_or_default(),
    )
}

/// Lets the thread's other tasks run in between, because it may be the metadata's thread and there
/// may be a fleet.
pub async fn map_in_turns<T, U>(items: Vec<T>, convert: impl Fn(T) -> U) -> Vec<U> {
    let mut converted = Vec::with_capacity(items.len());
    for item in items {
        converted.push(convert(item));
        tokio::task::consume_budget().await;
    }
    converted
}

pub fn session_pid(broker: &Broker, session: SessionId) -> String {
    pid(&broker.name_of(session.node), session.id)
}

pub(crate) fn consumer_pid(broker: &Broker, consumer: &Consumer) -> String {
    channel_pid(
        &broker.name_of(consumer.session.node),
        consumer.session.id,
        consumer.channel,
    )
}

/// The answer to [`Question::Connections`]. AMQP 1.0 sessions are not listed as channels.
pub(crate) async fn own_connections(
    broker: &Broker,
    with_channels: bool,
    spans: SampleRanges,
) -> Vec<String> {
    let (connections, statistics) = (
        broker.registry.describe_all().await,
        broker.directory.statistics(),
    );
    let spans = spans.limited_for_rows(
        connections
            .iter()
            .map(|connection| 1 + connection.channels.len())
            .sum(),
    );
    let row = |mut connection: ConnectionInfo| {
        let (id, now) = (connection.session.id, connection.traffic.now);
        connection.traffic = Reading {
            now,
            ..statistics.connection_traffic(id, spans).unwrap_or_default()
        };
        connection
            .channels
            .retain(|channel| with_channels && channel.amqp10.is_none());
        connection
            .device
            .iter_mut()
            .for_each(|device| device.subscriptions.clear());
        for channel in &mut connection.channels {
            (channel.messages, channel.idle_since_ms) = statistics
                .channel_metrics(id, channel.number, spans)
                .unwrap_or_default();
        }
        json(&connection)
    };
    map_in_turns(connections, row).await
}

/// The connections of the nodes that answer.
pub async fn reachable_connections(broker: &Broker, with_channels: bool) -> Vec<ConnectionInfo> {
    broker
        .read_all(Question::Connections {
            with_channels,
            spans: SampleRanges::default(),
        })
        .await
}

/// A connection in listings.
pub fn connection_row(broker: &Broker, connection: ConnectionInfo) -> Value {
    let mut fields = connection_fields(&connection);
    fields
        .values_mut()
        .filter(|value| value.is_null())
        .for_each(|value| *value = "".into());
    let mut row = Value::Object(fields);
    row["pid"] = session_pid(broker, connection.session).into();
    row["protocol"] = connection.protocol_version.into();
    row["protocol_title"] = connection.protocol_title.into();
    row["client_properties"] = json!(Arguments::from(&connection.client_properties));
    row["memory"] = connection.memory.into();
    for (column, value) in connection
        .device
        .into_iter()
        .flat_map(|device| device.columns)
    {
        row[column] = value;
    }
    row
}

pub(crate) async fn list_connections(broker: &Broker) -> Rows {
    Ok(
        map_in_turns(reachable_connections(broker, false).await, |connection| {
            connection_row(broker, connection).to_string()
        })
        .await,
    )
}

pub(crate) async fn list_amqp10_connections(broker: &Broker) -> Rows {
    let is_amqp10 = |row: &String| {
        warren_api::json::read(row).is_ok_and(|row: Value| row["protocol"] == "{1, 0}")
    };
    Ok(list_connections(broker)
        .await?
        .into_iter()
        .filter(is_amqp10)
        .collect())
}

pub(crate) async fn list_channels(broker: &Broker) -> Rows {
    let mut rows = Vec::new();
    for connection in reachable_connections(broker, true).await {
        for channel in &connection.channels {
            let mut row = channel_fields(&connection, channel);
            row["pid"] = channel_pid(
                &connection.node,
                connection.session.id,
                channel.number.into(),
            )
            .into();
            row["connection"] = session_pid(broker, connection.session).into();
            rows.push(row.to_string());
        }
    }
    Ok(rows)
}

pub(crate) async fn list_consumers(broker: &Broker, vhost: &str) -> Rows {
    let (catalog, replicas) = (
        broker.view.catalog(),
        listings::replicas_of(broker, Vec::new()).await,
    );
    let mut rows = Vec::new();
    for queue in catalog.queues(vhost) {
        let Some(leader) = replicas
            .get(&queue.group)
            .and_then(|found| leader_of(found))
        else {
            continue;
        };
        for consumer in &leader.consumers {
            let (mut row, arguments) = consumer_fields(queue, consumer);
            row["queue_name"] = queue.name.as_str().into();
            row["channel_pid"] = consumer_pid(broker, consumer).into();
            row["arguments"] = json!(Arguments::from(&arguments));
            rows.push(row.to_string());
        }
    }
    Ok(rows)
}

/// The cluster's connections. Includes the last known connections of nodes that do not answer,
/// in the state [`DOWN`] and without statistics.
pub fn connections(
    broker: &Broker,
    with_channels: bool,
    spans: SampleRanges,
) -> LocalBoxFuture<'_, Vec<ConnectionInfo>> {
    Box::pin(async move {
        let mut answers = broker
            .ask_all(Question::Connections {
                with_channels,
                spans,
            })
            .await;
        let read = |row: &String| warren_api::json::read::<ConnectionInfo>(row).ok();
        let mut all: Vec<_> = answers
            .iter()
            .flat_map(|(_, rows)| rows)
            .filter_map(read)
            .collect();
        answers.retain(|(node, _)| *node != broker.directory.node());
        let (catalog, now) = (broker.view.catalog(), Instant::now());
        let is_live = |node| catalog.node(node).is_some_and(|known| known.live);
        let stale_channels =
            with_channels.then(|| broker.last_channels.update(answers.clone(), is_live, now));
        let stale = broker.last_connections.update(answers, is_live, now);
        for mut connection in stale_channels.unwrap_or(stale).iter().filter_map(read) {
            for channel in &mut connection.channels {
                (channel.messages, channel.idle_since_ms) = Default::default();
            }
            let traffic = Reading::from_values(connection.traffic.now);
            all.push(ConnectionInfo {
                state: DOWN.to_owned(),
                flow_reason: String::new(),
                traffic,
                ..connection
            });
        }
        all
    })
}

/// The AMQP 1.0 sessions of a connection.
pub fn sessions(broker: &Broker, connection: SessionId) -> LocalBoxFuture<'_, Vec<Value>> {
    Box::pin(broker.read_all(Question::Sessions {
        connection: Some(connection),
    }))
}

//! The admin operations (*verbs*) behind the stream protocol's commands and HTTP routes. They list
//! connections, publishers, subscriptions, consumer groups, stored offsets and producers'
//! sequences. They also reset offsets, truncate streams, and add and delete super streams.
//!
//! A *group id* identifies a stream by its Raft group. It has nothing to do with a consumer group.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use prost::Message as _;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use warren_api::{Cause, Failure, Request, Rows};
use warren_config::rabbitmq_size;
use warren_machines::metadata::{Kind, PartitionPlacementInput, Queue, SuperStream};
use warren_machines::stream::{ConsumerGroupsByName, NamesPage, Query};
use warren_operations::Broker;
use warren_operations::clients::map_in_turns;
use warren_operations::protocols::Verb;
use warren_operations::verb;
use warren_proto::GroupId;
use warren_proto::queue::{StreamAnswer, StreamRequest, stream_request};
use warren_proto::version;
use warren_session::session::describe::ConnectionInfo;

use crate::PROTOCOL_NAME;
use crate::arguments::{ArgumentType, STREAM_ARGUMENTS, stream_arguments};
use crate::connection::ConnectionListing;
use crate::connection::listed::SubscriptionInfo;
use crate::options::Stream;
use warren_operations::clients;
use warren_operations::cluster::sickness;
use warren_operations::protocols;
use warren_operations::queues::removal;

/// The admin operations that the stream protocol adds. `stream_query_here` is internal: nodes send
/// it to each other, and each node answers it for the streams that it leads.
pub(crate) const VERBS: &[Verb] = &[
    verb!("list_stream_connections", |broker, _| list_connections(
        broker
    )),
    verb!("list_stream_publishers", list_publishers),
    verb!("list_stream_consumers", list_consumers),
    verb!("list_stream_consumer_groups", list_consumer_groups),
    verb!("list_stream_group_consumers", list_group_members),
    verb!("activate_stream_consumer", activate_consumer),
    verb!("list_stream_tracking", list_offsets_and_sequences),
    verb!("reset_offset", reset_offset, Some("vhost stream reference")),
    verb!(
        "truncate_stream",
        truncate_stream,
        Some("vhost stream before:number")
    ),
    verb!("add_super_stream", add_super_stream),
    verb!(
        "delete_super_stream",
        delete_super_stream,
        Some("vhost name")
    ),
    verb!("stream_query_here", query_local_leaders),
];

/// A connection of the stream protocol, with its publishers and subscriptions.
pub(crate) type StreamClient = (ConnectionInfo, ConnectionListing);

/// Selects the connections that speak the stream protocol, and decodes each one's list of
/// publishers and subscriptions.
pub(crate) fn select_stream_clients(connections: Vec<ConnectionInfo>) -> Vec<StreamClient> {
    let mut clients = Vec::new();
    for mut connection in connections {
        if connection.protocol_label == PROTOCOL_NAME.label {
            let listing = serde_json::from_value(connection.own.take()).unwrap_or_default();
            clients.push((connection, listing));
        }
    }
    clients
}

/// The stream connections in the request's virtual host. For a node that does not answer, its last
/// known connections are included.
async fn stream_clients_in_vhost(
    broker: &Broker,
    request: &Request,
) -> Result<Vec<StreamClient>, Failure> {
    let vhost = require_existing_vhost(broker, request)?;
    let mut all = clients::connections(broker, false, Default::default()).await;
    all.retain(|connection| connection.vhost == vhost);
    Ok(select_stream_clients(all))
}

fn require_existing_vhost<'a>(broker: &Broker, request: &'a Request) -> Result<&'a str, Failure> {
    let vhost = request.name("vhost");
    broker
        .catalog()
        .vhost(vhost)
        .map(|_| vhost)
        .ok_or_else(|| Failure::invalid(format!("Virtual host '{vhost}' does not exist")))
}

fn required_argument<'a>(request: &'a Request, key: &str) -> Result<&'a str, Failure> {
    request
        .optional(key)
        .ok_or_else(|| Failure::invalid(format!("--{key} must be given")))
}

fn requested_stream(broker: &Broker, request: &Request) -> Result<Arc<Queue>, Failure> {
    let vhost = require_existing_vhost(broker, request)?;
    let name = required_argument(request, "stream")?;
    let stream = broker
        .catalog()
        .queue(vhost, name)
        .filter(|queue| queue.kind == Kind::Stream)
        .cloned();
    stream.ok_or_else(|| {
        Failure::new(
            Cause::NotFound,
            format!("there is no stream '{name}' in vhost '{vhost}'"),
        )
    })
}

async fn list_connections(broker: &Broker) -> Rows {
    let row = |(connection, listed): StreamClient| {
        let mut row = clients::connection_row(broker, connection);
        row["conn_name"] = row["name"].clone();
        row["connection_state"] = row["state"].clone();
        row["heartbeat"] = row["timeout"].clone();
        row["subscriptions"] = listed.subscriptions.len().into();
        row.to_string()
    };
    Ok(map_in_turns(
        select_stream_clients(clients::reachable_connections(broker, false).await),
        row,
    )
    .await)
}

/// Builds a JSON row for each publisher, paired with the index of its connection in `clients`.
pub(crate) fn publisher_rows(clients: &[StreamClient]) -> Vec<(usize, Value)> {
    let mut rows = Vec::new();
    for (index, (_, listing)) in clients.iter().enumerate() {
        for publisher in &listing.publishers {
            rows.push((index, json!(publisher)));
        }
    }
    rows
}

/// Builds a JSON row for each subscription, paired with the index of its connection in `clients`.
/// Asks the streams for their next offsets, to compute each subscription's lag.
pub(crate) async fn consumer_rows(
    broker: &Broker,
    clients: &[StreamClient],
) -> Vec<(usize, Value)> {
    let catalog = broker.catalog();
    let mut subscriptions = Vec::new();
    let mut streams = BTreeSet::new();
    for (index, (connection, listing)) in clients.iter().enumerate() {
        for subscription in &listing.subscriptions {
            let stream = catalog.queue(&connection.vhost, &subscription.stream);
            let group = stream.map_or(GroupId::NONE, |stream| stream.group);
            streams.insert(group);
            subscriptions.push((index, subscription, group));
        }
    }

    let next_offsets: BTreeMap<_, u64> = query_stream_leaders(broker, streams, &Query::Next).await;
    let mut rows = Vec::new();
    for (index, subscription, group) in subscriptions {
        let next_offset = next_offsets.get(&group).copied();
        rows.push((index, consumer_row(subscription, next_offset)));
    }
    rows
}

/// Builds the JSON row for one subscription. `next_offset` is the end of its stream. It is `None`
/// while the stream has no leader, and the lag is then null.
fn consumer_row(subscription: &SubscriptionInfo, next_offset: Option<u64>) -> Value {
    let lag = match next_offset {
        None => None,
        Some(_) if subscription.consumed == 0 => Some(0),
        Some(next_offset) => Some(next_offset.saturating_sub(subscription.offset + 1)),
    };
    let status = if !subscription.is_single {
        "up"
    } else if subscription.active {
        "single_active"
    } else {
        "waiting"
    };
    json!({
        "subscription_id": subscription.subscription_id,
        "stream": subscription.stream,
        "credits": subscription.credits,
        "consumed": subscription.consumed,
        "offset": subscription.offset,
        "offset_lag": lag,
        "active": subscription.active,
        "activity_status": status,
        "properties": subscription.properties,
    })
}

/// Adapts rows of publishers or subscriptions to the columns of the command line. Adds the
/// connection's pid and node to each row, and puts `messages_` before each field name that is in
/// `counts`.
fn to_cli_rows(
    broker: &Broker,
    clients: &[StreamClient],
    rows: Vec<(usize, Value)>,
    counts: &[&str],
) -> Rows {
    let mut lines = Vec::new();
    for (index, mut row) in rows {
        let (connection, _) = &clients[index];
        row["connection_pid"] = clients::session_pid(broker, connection.session).into();
        row["node"] = connection.node.as_str().into();
        for count in counts {
            row[format!("messages_{count}")] = row[count].take();
        }
        lines.push(row.to_string());
    }
    Ok(lines)
}

async fn list_publishers(broker: &Broker, request: &Request) -> Rows {
    let clients = stream_clients_in_vhost(broker, request).await?;
    to_cli_rows(
        broker,
        &clients,
        publisher_rows(&clients),
        &["published", "confirmed", "errored"],
    )
}

async fn list_consumers(broker: &Broker, request: &Request) -> Rows {
    let clients = stream_clients_in_vhost(broker, request).await?;
    to_cli_rows(
        broker,
        &clients,
        consumer_rows(broker, &clients).await,
        &["consumed"],
    )
}

/// Sends `query` to the leaders of the streams with these group ids, and returns the answers by
/// group id. A stream without a reachable leader is missing from the result.
async fn query_stream_leaders<T: DeserializeOwned + Send + 'static>(
    broker: &Broker,
    streams: BTreeSet<GroupId>,
    query: &Query,
) -> BTreeMap<GroupId, T> {
    let request = Request::new("stream_query_here")
        .with("streams", json!(streams))
        .with("query", json!(query));
    protocols::perform_everywhere::<(GroupId, T)>(broker, &request)
        .await
        .into_iter()
        .collect()
}

/// Asks one stream's leader a question. Fails if it does not answer in time.
async fn query_stream_leader<T: DeserializeOwned + Send + 'static>(
    broker: &Broker,
    stream: &Queue,
    question: &Query,
) -> Result<T, Failure> {
    let silent = || {
        Failure::new(
            Cause::Temporary,
            format!("the leader of {} did not answer in time", stream.resource()),
        )
    };
    query_stream_leaders(broker, [stream.group].into(), question)
        .await
        .remove(&stream.group)
        .ok_or_else(silent)
}

/// Answers the request's `query` for those of its `streams` that this node leads. Each row is a
/// group id with its answer.
async fn query_local_leaders(broker: &Broker, request: &Request) -> Rows {
    let query = request.parse::<Query>("query")?;
    let mut rows = Vec::new();
    for stream in request.parse::<Vec<GroupId>>("streams")? {
        if let Some(answer) = protocols::query_here::<Value>(broker, stream, &query).await {
            rows.push(json!((stream, answer)).to_string());
        }
    }
    Ok(rows)
}

async fn list_consumer_groups(broker: &Broker, request: &Request) -> Rows {
    let clients = stream_clients_in_vhost(broker, request).await?;
    let catalog = broker.catalog();
    let members = clients
        .iter()
        .flat_map(|(_, listed)| &listed.subscriptions)
        .filter(|subscription| subscription.is_single);
    let streams = members
        .filter_map(|member| Some(catalog.queue(request.name("vhost"), &member.stream)?.group));
    let mut rows = Vec::new();
    for (stream, groups) in
        query_stream_leaders::<ConsumerGroupsByName>(broker, streams.collect(), &Query::Groups)
            .await
    {
        let stream = catalog.queue_by_group(stream).map(|queue| &queue.name);
        for (name, group) in groups {
            let row = json!({
                "stream": stream,
                "reference": name,
                "partition_index": group.partition.map_or(-1, i64::from),
                "consumers": group.members.len(),
            });
            rows.push(row.to_string());
        }
    }
    Ok(rows)
}

fn no_consumer_group_failure(request: &Request) -> Failure {
    let stream = request.name("stream");
    let name = request.name("reference");
    Failure::new(
        Cause::NotFound,
        format!("stream '{stream}' has no consumer group '{name}'"),
    )
}

async fn list_group_members(broker: &Broker, request: &Request) -> Rows {
    let stream = requested_stream(broker, request)?;
    let name = required_argument(request, "reference")?;
    let group = query_stream_leader::<ConsumerGroupsByName>(broker, &stream, &Query::Groups)
        .await?
        .remove(name)
        .ok_or_else(|| no_consumer_group_failure(request))?;
    let mut clients_by_session = BTreeMap::new();
    for (connection, listing) in stream_clients_in_vhost(broker, request).await? {
        clients_by_session.insert(connection.session, (connection, listing));
    }

    let mut rows = Vec::new();
    for member in &group.members {
        let (session, consumer) = member;
        let client = clients_by_session.get(session);
        let subscription = client.and_then(|(_, listing)| {
            listing
                .subscriptions
                .iter()
                .find(|subscription| subscription.consumer == *consumer)
        });
        let is_connected = client
            .is_some_and(|(connection, _)| connection.state != warren_operations::clients::DOWN);
        let connectivity = if is_connected {
            "connected"
        } else {
            "disconnected"
        };
        let activity = if group.active == Some(*member) {
            "active"
        } else {
            "waiting"
        };

        let row = json!({
            "subscription_id": subscription.map(|subscription| subscription.subscription_id),
            "connection_name": client.map(|(connection, _)| &connection.name),
            "state": format!("{activity} ({connectivity})"),
        });
        rows.push(row.to_string());
    }
    Ok(rows)
}

/// Lists a stream's stored offsets (type `offset`) and its producers' sequences (type `writer`).
/// Without either flag in the request it lists both.
async fn list_offsets_and_sequences(broker: &Broker, request: &Request) -> Rows {
    let stream = requested_stream(broker, request)?;
    let wants_offsets = request.is_set("offset");
    let wants_sequences = request.is_set("writer");

    let mut rows = Vec::new();
    if wants_offsets || !wants_sequences {
        rows.extend(tracking_rows(broker, &stream, "offset", Query::Offsets).await?);
    }
    if wants_sequences || !wants_offsets {
        rows.extend(tracking_rows(broker, &stream, "writer", Query::Sequences).await?);
    }
    Ok(rows)
}

/// Lists a stream's stored offsets or its producers' sequences, as rows of the type `kind`. The
/// stream returns them in pages: `page_after` builds the query for the page after a given name. If
/// the stream has had to drop names, a last row of the type `dropped` says how many.
async fn tracking_rows(
    broker: &Broker,
    stream: &Queue,
    kind: &str,
    page_after: fn(Option<String>) -> Query,
) -> Rows {
    let row = |kind: &str, name: &str, value: u64| {
        json!({"type": kind, "name": name, "tracking_value": value}).to_string()
    };

    let mut rows = Vec::new();
    let mut last_name = None;
    loop {
        let NamesPage { mut names, dropped } =
            query_stream_leader(broker, stream, &page_after(last_name)).await?;
        rows.extend(names.iter().map(|(name, value)| row(kind, name, *value)));

        last_name = names.pop().map(|(name, _)| name);
        if last_name.is_none() {
            if dropped > 0 {
                rows.push(row("dropped", kind, dropped));
            }
            return Ok(rows);
        }
    }
}

/// Fails unless the cluster's format version supports the stream protocol.
fn check_format_version(broker: &Broker) -> Result<(), Failure> {
    if broker.catalog().format_version() < version::STREAM_PROTOCOL {
        return Err(Failure::invalid(
            "this needs the cluster's newer formats: run 'warrenctl enable_feature_flag all'",
        ));
    }
    Ok(())
}

/// Proposes the command `kind` to the Raft log of the stream that `request` names, and returns the
/// stream's answer.
async fn propose_to_stream(
    broker: &Broker,
    request: &Request,
    kind: stream_request::Kind,
) -> Result<StreamAnswer, Failure> {
    check_format_version(broker)?;
    let stream = requested_stream(broker, request)?;
    removal::check_moved(broker, &stream.vhost)?;
    let answer = protocols::call_machine(
        broker,
        stream.group,
        &StreamRequest {
            kind: Some(kind),
            ..StreamRequest::default()
        }
        .encode_to_vec(),
    )
    .await?;
    StreamAnswer::decode(answer).map_err(|_| Failure::unavailable())
}

/// Executes `activate_stream_consumer`: has the stream notify a consumer group's active member
/// again that it is active.
async fn activate_consumer(broker: &Broker, request: &Request) -> Rows {
    let answer = propose_to_stream(
        broker,
        request,
        stream_request::Kind::Activate(required_argument(request, "reference")?.into()),
    )
    .await?;
    answer
        .value
        .map(|_| Vec::new())
        .ok_or_else(|| no_consumer_group_failure(request))
}

async fn reset_offset(broker: &Broker, request: &Request) -> Rows {
    let name = required_argument(request, "reference")?;
    let missing = || {
        Failure::new(
            Cause::NotFound,
            format!(
                "stream '{}' has no stored offset '{name}'",
                request.name("stream")
            ),
        )
    };
    propose_to_stream(
        broker,
        request,
        stream_request::Kind::ResetOffset(name.into()),
    )
    .await?
    .value
    .map(|_| Vec::new())
    .ok_or_else(missing)
}

async fn truncate_stream(broker: &Broker, request: &Request) -> Rows {
    let before = request
        .parse::<Option<u64>>("before")?
        .ok_or_else(|| Failure::invalid("--before must be given"))?;
    let StreamAnswer { first, next, .. } =
        propose_to_stream(broker, request, stream_request::Kind::Truncate(before)).await?;
    Ok(vec![
        json!({"first_offset": first, "next_offset": next}).to_string(),
    ])
}

/// The binding keys for the partitions of a new super stream: those that the request lists, or else
/// the numbers from 0, as many as the request asks for (3 by default).
pub(crate) fn partition_binding_keys(
    broker: &Broker,
    request: &Request,
) -> Result<Vec<String>, Failure> {
    let max = broker.section::<Stream>().protocol.partitions_max;
    let keys: Vec<String> = match (
        request.parse::<Option<String>>("binding_keys")?,
        request.parse::<Option<usize>>("partitions")?,
    ) {
        (Some(_), Some(_)) => {
            return Err(Failure::invalid(
                "give either the number of partitions or their binding keys",
            ));
        }
        (Some(keys), None) => keys.split(',').map(|key| key.trim().to_owned()).collect(),
        (None, count) => (0..count.unwrap_or(3).min(max + 1))
            .map(|key| key.to_string())
            .collect(),
    };

    if !(1..=max).contains(&keys.len()) {
        let text = format!("a super stream must have from 1 to {max} partitions");
        return Err(Failure::invalid(text));
    }
    Ok(keys)
}

/// Converts a key of [`STREAM_ARGUMENTS`] to its field name in an `add_super_stream` request:
/// `x-max-age` becomes `max_age`.
pub(crate) fn request_field_name(key: &str) -> String {
    key.trim_start_matches("x-")
        .trim_start_matches("queue-")
        .replace('-', "_")
}

async fn add_super_stream(broker: &Broker, request: &Request) -> Rows {
    check_format_version(broker)?;
    let vhost = require_existing_vhost(broker, request)?;
    let name = request.name("name");
    let keys = partition_binding_keys(broker, request)?;

    // Operators may write sizes with a unit, and ages as durations of ISO 8601.
    let mut given = BTreeMap::new();
    for (key, argument_type) in STREAM_ARGUMENTS {
        let Some(text) = request.optional(&request_field_name(key)) else {
            continue;
        };
        let converted = match argument_type {
            ArgumentType::Number => rabbitmq_size(text).map(|size| size.to_string()),
            ArgumentType::Text => iso_duration_to_age(text),
        };
        given.insert(key, converted.unwrap_or_else(|| text.to_owned()));
    }
    let arguments = stream_arguments(|key| given.get(key).map(String::as_str))
        .map_err(|error| Failure::invalid(error.to_string()))?;
    let partitions = keys
        .into_iter()
        .map(|key| (format!("{name}-{key}"), key))
        .collect();
    let (members, group_size) = protocols::places(broker);
    let lagging = sickness::lagging_peers(broker);
    let placing = PartitionPlacementInput {
        local_node: broker.own_id(),
        members: &members,
        lagging_nodes: &lagging,
        group_size,
    };
    let super_stream = SuperStream {
        name: name.into(),
        partitions,
        arguments,
    };
    let change = super_stream.declaration_change(&broker.catalog(), &vhost.into(), placing, 0);
    broker
        .submit_rows(change.map_err(|refusal| Failure::invalid(refusal.text))?)
        .await
}

/// Converts a duration of ISO 8601 with days, hours, minutes and seconds, such as `P1DT30M`, to an
/// age such as `88200s`.
fn iso_duration_to_age(text: &str) -> Option<String> {
    let mut unparsed = text.strip_prefix('P')?;
    let mut seconds = 0_u64;
    if let Some((days, after_days)) = unparsed.split_once('D') {
        seconds = days.parse::<u64>().ok()?.checked_mul(86_400)?;
        unparsed = after_days;
    }

    // Without a T, an M would mean months.
    if let Some(time) = unparsed.strip_prefix('T') {
        unparsed = time;
        for (unit, unit_seconds) in [('H', 3_600), ('M', 60), ('S', 1)] {
            if let Some((count, after_unit)) = unparsed.split_once(unit) {
                let count: u64 = count.parse().ok()?;
                seconds = seconds.checked_add(count.checked_mul(unit_seconds)?)?;
                unparsed = after_unit;
            }
        }
    }
    unparsed.is_empty().then(|| format!("{seconds}s"))
}

async fn delete_super_stream(broker: &Broker, request: &Request) -> Rows {
    check_format_version(broker)?;
    let change = broker.catalog().super_stream_deletion(
        &require_existing_vhost(broker, request)?.into(),
        request.name("name"),
    );
    broker
        .submit_rows(change.map_err(|refusal| Failure::new(Cause::NotFound, refusal.text))?)
        .await
}

#[cfg(test)]
mod tests {
    #[test]
    fn durations_of_iso_8601_become_ages() {
        let cases = [
            ("PT10M30S", Some("630s")),
            ("P5DT8H", Some("460800s")),
            ("P1M", None),
            ("7D", None),
            ("PTxS", None),
        ];
        for (text, age) in cases {
            assert_eq!(super::iso_duration_to_age(text).as_deref(), age, "{text}");
        }
    }
}

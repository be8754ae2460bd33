//! Lists the protocol's clients and what streams keep by name, and changes those and super streams.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use prost::Message as _;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use warren_admin::Admin;
use warren_admin::clients::map_in_turns;
use warren_admin::protocols::Verb;
use warren_admin::verb;
use warren_admin_api::{Cause, Failure, Request, Rows};
use warren_config::rabbitmq_size;
use warren_machines::metadata::{Kind, PartitionPlacing, Queue, SuperStream};
use warren_machines::stream::{Groups, Page, Query};
use warren_proto::queue::{StreamAnswer, StreamRequest, stream_request};
use warren_proto::version;
use warren_session::session::describe::ConnectionInfo;

use crate::NAME;
use crate::arguments::{ArgumentType, STREAM_ARGUMENTS, stream_arguments};
use crate::connection::Listing;
use crate::options::Stream;

/// A node answers the one that ends with `_here` for the streams that it leads.
pub(crate) const VERBS: &[Verb] = &[
    verb!("list_stream_connections", |admin, _| list_connections(
        admin
    )),
    verb!("list_stream_publishers", list_publishers),
    verb!("list_stream_consumers", list_consumers),
    verb!("list_stream_consumer_groups", list_groups),
    verb!("list_stream_group_consumers", list_members),
    verb!("activate_stream_consumer", activate),
    verb!("list_stream_tracking", list_tracking),
    verb!("reset_offset", reset_offset, Some("vhost stream reference")),
    verb!(
        "truncate_stream",
        truncate,
        Some("vhost stream before:number")
    ),
    verb!("add_super_stream", add_super_stream),
    verb!(
        "delete_super_stream",
        delete_super_stream,
        Some("vhost name")
    ),
    verb!("stream_query_here", query_here),
];

/// A connection of the stream protocol, with its publishers and subscriptions.
pub(crate) type Client = (ConnectionInfo, Listing);

/// Those of the connections that speak the protocol.
pub(crate) fn clients(connections: Vec<ConnectionInfo>) -> Vec<Client> {
    let own = connections
        .into_iter()
        .filter(|connection| connection.protocol_label == NAME.label);
    own.map(|mut connection| {
        (
            serde_json::from_value(connection.own.take()).unwrap_or_default(),
            connection,
        )
    })
    .map(|(listed, connection)| (connection, listed))
    .collect()
}

/// Those of the request's virtual host. They include the last known ones of nodes that do not
/// answer.
async fn clients_in(admin: &Admin, request: &Request) -> Result<Vec<Client>, Failure> {
    let vhost = known_vhost(admin, request)?;
    let mut all = admin.connections(false, Default::default()).await;
    all.retain(|connection| connection.vhost == vhost);
    Ok(clients(all))
}

fn known_vhost<'a>(admin: &Admin, request: &'a Request) -> Result<&'a str, Failure> {
    let vhost = request.name("vhost");
    admin
        .catalog()
        .vhost(vhost)
        .map(|_| vhost)
        .ok_or_else(|| Failure::invalid(format!("Virtual host '{vhost}' does not exist")))
}

fn required<'a>(request: &'a Request, key: &str) -> Result<&'a str, Failure> {
    request
        .optional(key)
        .ok_or_else(|| Failure::invalid(format!("--{key} must be given")))
}

fn stream_of(admin: &Admin, request: &Request) -> Result<Arc<Queue>, Failure> {
    let vhost = known_vhost(admin, request)?;
    let name = required(request, "stream")?;
    let stream = admin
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

async fn list_connections(admin: &Admin) -> Rows {
    let row = |(connection, listed): Client| {
        let mut row = admin.connection_row(connection);
        (row["conn_name"], row["connection_state"]) = (row["name"].clone(), row["state"].clone());
        row["heartbeat"] = row["timeout"].clone();
        row["subscriptions"] = listed.subscriptions.len().into();
        row.to_string()
    };
    Ok(map_in_turns(clients(admin.reachable_connections(false).await), row).await)
}

/// A row for each publisher, with the position of its client.
pub(crate) fn publishers(clients: &[Client]) -> Vec<(usize, Value)> {
    let each = clients
        .iter()
        .enumerate()
        .flat_map(|(at, (_, listed))| listed.publishers.iter().map(move |one| (at, json!(one))));
    each.collect()
}

/// A row for each subscription, with the position of its client. Its lag is null if its stream has
/// no leader.
pub(crate) async fn consumers(admin: &Admin, clients: &[Client]) -> Vec<(usize, Value)> {
    let catalog = admin.catalog();
    let all = clients
        .iter()
        .enumerate()
        .flat_map(|(at, (connection, listed))| {
            let group = |stream| {
                catalog
                    .queue(&connection.vhost, stream)
                    .map_or(0, |queue| queue.group)
            };
            listed
                .subscriptions
                .iter()
                .map(move |one| (at, one, group(&one.stream)))
        });
    let all = Vec::from_iter(all);
    let next: BTreeMap<_, u64> = query(
        admin,
        all.iter().map(|(.., group)| *group).collect(),
        &Query::Next,
    )
    .await;
    let rows = all.into_iter().map(|(at, one, group)| {
        let lag = next.get(&group).map(|next| if one.consumed == 0 { 0 } else { next.saturating_sub(one.offset + 1) });
        let status = if !one.is_single { "up" } else if one.active { "single_active" } else { "waiting" };
        let row = json!({
            "subscription_id": one.subscription_id, "stream": one.stream, "credits": one.credits, "consumed": one.consumed,
            "offset": one.offset, "offset_lag": lag, "active": one.active, "activity_status": status, "properties": one.properties,
        });
        (at, row)
    });
    rows.collect()
}

/// Gives such rows the columns of the command line.
fn with_columns(
    admin: &Admin,
    clients: &[Client],
    rows: Vec<(usize, Value)>,
    counts: &[&str],
) -> Rows {
    let rows = rows.into_iter().map(|(at, mut row)| {
        let connection = &clients[at].0;
        row["connection_pid"] = admin.pid(connection.session).into();
        row["node"] = connection.node.as_str().into();
        counts
            .iter()
            .for_each(|count| row[format!("messages_{count}")] = row[count].take());
        row.to_string()
    });
    Ok(rows.collect())
}

async fn list_publishers(admin: &Admin, request: &Request) -> Rows {
    let clients = clients_in(admin, request).await?;
    with_columns(
        admin,
        &clients,
        publishers(&clients),
        &["published", "confirmed", "errored"],
    )
}

async fn list_consumers(admin: &Admin, request: &Request) -> Rows {
    let clients = clients_in(admin, request).await?;
    with_columns(
        admin,
        &clients,
        consumers(admin, &clients).await,
        &["consumed"],
    )
}

/// The answers of the streams with these group ids, as far as they have a leader.
async fn query<T: DeserializeOwned + Send + 'static>(
    admin: &Admin,
    streams: BTreeSet<u64>,
    query: &Query,
) -> BTreeMap<u64, T> {
    let request = Request::new("stream_query_here")
        .with("streams", json!(streams))
        .with("query", json!(query));
    admin
        .perform_everywhere::<(u64, T)>(&request)
        .await
        .into_iter()
        .collect()
}

async fn query_one<T: DeserializeOwned + Send + 'static>(
    admin: &Admin,
    stream: &Queue,
    question: &Query,
) -> Result<T, Failure> {
    let silent = || {
        Failure::new(
            Cause::Temporary,
            format!("the leader of {} did not answer in time", stream.resource()),
        )
    };
    query(admin, [stream.group].into(), question)
        .await
        .remove(&stream.group)
        .ok_or_else(silent)
}

async fn query_here(admin: &Admin, request: &Request) -> Rows {
    let query = request.parse::<Query>("query")?;
    let mut rows = Vec::new();
    for stream in request.parse::<Vec<u64>>("streams")? {
        rows.extend(
            admin
                .query_here::<Value>(stream, &query)
                .await
                .map(|answer| json!((stream, answer)).to_string()),
        );
    }
    Ok(rows)
}

async fn list_groups(admin: &Admin, request: &Request) -> Rows {
    let clients = clients_in(admin, request).await?;
    let catalog = admin.catalog();
    let members = clients
        .iter()
        .flat_map(|(_, listed)| &listed.subscriptions)
        .filter(|one| one.is_single);
    let streams =
        members.filter_map(|one| Some(catalog.queue(request.name("vhost"), &one.stream)?.group));
    let mut rows = Vec::new();
    for (stream, groups) in query::<Groups>(admin, streams.collect(), &Query::Groups).await {
        let stream = catalog.queue_by_group(stream).map(|queue| &queue.name);
        rows.extend(groups.into_iter().map(|(name, group)| {
            let partition = group.partition.map_or(-1, i64::from);
            let members = group.members.len();
            json!({"stream": stream, "reference": name, "partition_index": partition, "consumers": members}).to_string()
        }));
    }
    Ok(rows)
}

fn no_group(request: &Request) -> Failure {
    let stream = request.name("stream");
    let name = request.name("reference");
    Failure::new(
        Cause::NotFound,
        format!("stream '{stream}' has no consumer group '{name}'"),
    )
}

async fn list_members(admin: &Admin, request: &Request) -> Rows {
    let stream = stream_of(admin, request)?;
    let name = required(request, "reference")?;
    let group = query_one::<Groups>(admin, &stream, &Query::Groups)
        .await?
        .remove(name)
        .ok_or_else(|| no_group(request))?;
    let clients = BTreeMap::from_iter(
        clients_in(admin, request)
            .await?
            .into_iter()
            .map(|client| (client.0.session, client)),
    );
    let rows = group.members.iter().map(|member @ (session, consumer)| {
        let client = clients.get(session);
        let subscription =
            client.and_then(|(_, listed)| listed.subscriptions.iter().find(|one| one.consumer == *consumer));
        let is_connected = client.is_some_and(|(connection, _)| connection.state != warren_admin::clients::DOWN);
        let activity = if group.active == Some(*member) { "active" } else { "waiting" };
        json!({
            "subscription_id": subscription.map(|one| one.subscription_id),
            "connection_name": client.map(|(connection, _)| &connection.name),
            "state": format!("{activity} ({})", if is_connected { "connected" } else { "disconnected" }),
        })
    });
    Ok(rows.map(|row| row.to_string()).collect())
}

/// A row of the type `dropped` says how many names of a type the stream has forgotten.
async fn list_tracking(admin: &Admin, request: &Request) -> Rows {
    let stream = stream_of(admin, request)?;
    let mut rows = Vec::new();
    let row = |kind: &str, name: &str, value: u64| {
        json!({"type": kind, "name": name, "tracking_value": value}).to_string()
    };
    let queries = [
        ("offset", "writer", Query::Offsets as fn(_) -> _),
        ("writer", "offset", Query::Sequences),
    ];
    for (kind, _, query) in queries
        .into_iter()
        .filter(|(kind, other, _)| request.is_set(kind) || !request.is_set(other))
    {
        let mut after = None;
        loop {
            let Page { mut names, dropped } = query_one(admin, &stream, &query(after)).await?;
            rows.extend(names.iter().map(|(name, value)| row(kind, name, *value)));
            after = names.pop().map(|(name, _)| name);
            if after.is_none() {
                rows.extend((dropped > 0).then(|| row("dropped", kind, dropped)));
                break;
            }
        }
    }
    Ok(rows)
}

fn check_version(admin: &Admin) -> Result<(), Failure> {
    let text = "this needs the cluster's newer formats: run 'warrenctl enable_feature_flag all'";
    (admin.catalog().version() >= version::STREAM_PROTOCOL)
        .then_some(())
        .ok_or_else(|| Failure::invalid(text))
}

async fn call(
    admin: &Admin,
    request: &Request,
    kind: stream_request::Kind,
) -> Result<StreamAnswer, Failure> {
    check_version(admin)?;
    let stream = stream_of(admin, request)?;
    admin.check_moved(&stream.vhost)?;
    let answer = admin
        .call_machine(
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

async fn activate(admin: &Admin, request: &Request) -> Rows {
    let answer = call(
        admin,
        request,
        stream_request::Kind::Activate(required(request, "reference")?.into()),
    )
    .await?;
    answer
        .value
        .map(|_| Vec::new())
        .ok_or_else(|| no_group(request))
}

async fn reset_offset(admin: &Admin, request: &Request) -> Rows {
    let name = required(request, "reference")?;
    let missing = || {
        Failure::new(
            Cause::NotFound,
            format!(
                "stream '{}' has no stored offset '{name}'",
                request.name("stream")
            ),
        )
    };
    call(
        admin,
        request,
        stream_request::Kind::ResetOffset(name.into()),
    )
    .await?
    .value
    .map(|_| Vec::new())
    .ok_or_else(missing)
}

async fn truncate(admin: &Admin, request: &Request) -> Rows {
    let before = request
        .parse::<Option<u64>>("before")?
        .ok_or_else(|| Failure::invalid("--before must be given"))?;
    let StreamAnswer { first, next, .. } =
        call(admin, request, stream_request::Kind::Truncate(before)).await?;
    Ok(vec![
        json!({"first_offset": first, "next_offset": next}).to_string(),
    ])
}

/// The binding keys of the partitions that a request for a super stream asks for.
pub(crate) fn partition_keys(admin: &Admin, request: &Request) -> Result<Vec<String>, Failure> {
    let max = admin.section::<Stream>().protocol.partitions_max;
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
    let text = format!("a super stream must have from 1 to {max} partitions");
    (1..=max)
        .contains(&keys.len())
        .then_some(keys)
        .ok_or_else(|| Failure::invalid(text))
}

/// The field of such a request for one of [`STREAM_ARGUMENTS`].
pub(crate) fn field(key: &str) -> String {
    key.trim_start_matches("x-")
        .trim_start_matches("queue-")
        .replace('-', "_")
}

async fn add_super_stream(admin: &Admin, request: &Request) -> Rows {
    check_version(admin)?;
    let vhost = known_vhost(admin, request)?;
    let name = request.name("name");
    let keys = partition_keys(admin, request)?;
    let given = BTreeMap::from_iter(STREAM_ARGUMENTS.into_iter().filter_map(
        |(key, argument_type)| {
            let text = request.optional(&field(key))?;
            let number = if argument_type == ArgumentType::Number {
                rabbitmq_size(text).map(|size| size.to_string())
            } else {
                iso_duration(text)
            };
            Some((key, number.unwrap_or_else(|| text.to_owned())))
        },
    ));
    let arguments = stream_arguments(|key| given.get(key).map(String::as_str))
        .map_err(|error| Failure::invalid(error.to_string()))?;
    let partitions = keys
        .into_iter()
        .map(|key| (format!("{name}-{key}"), key))
        .collect();
    let (members, group_size) = admin.places();
    let lagging = admin.lagging_peers();
    let placing = PartitionPlacing {
        local: admin.own_id(),
        members: &members,
        lagging: &lagging,
        group_size,
    };
    let super_stream = SuperStream {
        name: name.into(),
        partitions,
        arguments,
    };
    let change = super_stream.declaration(&admin.catalog(), &vhost.into(), placing, 0);
    admin
        .submit(change.map_err(|refusal| Failure::invalid(refusal.text))?)
        .await
}

/// Converts a duration of ISO 8601 with days, hours, minutes and seconds, such as `P1DT30M`, to an
/// age such as `88200s`.
fn iso_duration(text: &str) -> Option<String> {
    let mut rest = text.strip_prefix('P')?;
    let mut seconds = 0_u64;
    for (unit, length) in [('D', 86_400), ('T', 0), ('H', 3_600), ('M', 60), ('S', 1)] {
        let Some((number, after)) = rest.split_once(unit) else {
            // Without a T, an M would mean months.
            if unit == 'T' { break } else { continue }
        };
        let number: u64 = if unit == 'T' {
            number.is_empty().then_some(0)?
        } else {
            number.parse().ok()?
        };
        (rest, seconds) = (after, seconds.checked_add(number.checked_mul(length)?)?);
    }
    rest.is_empty().then(|| format!("{seconds}s"))
}

async fn delete_super_stream(admin: &Admin, request: &Request) -> Rows {
    check_version(admin)?;
    let change = admin
        .catalog()
        .super_stream_deletion(&known_vhost(admin, request)?.into(), request.name("name"));
    admin
        .submit(change.map_err(|refusal| Failure::new(Cause::NotFound, refusal.text))?)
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
            assert_eq!(super::iso_duration(text).as_deref(), age, "{text}");
        }
    }
}

//! The cluster as a whole and its nodes.

use std::collections::BTreeMap;
use std::rc::Rc;

use futures_util::future::join;
use serde_json::{Map, Value, json};
use warren_api::{Listener, deprecated};
use warren_cluster::NodeId;
use warren_config::plugins::BUILT_IN;
use warren_directory::statistics::{
    HTTP_PROTOCOL_LABEL, Host, LoginSource, Logins, Reading, RowKind, SampleRanges,
    StatisticsTotals,
};
use warren_machines::auth::{HashAlgorithm, PasswordHash};
use warren_model::RABBITMQ_VERSION;
use warren_model::exchange::Kind;
use warren_operations::{NodeFacts, login_row};

use super::access::{is_monitor, may_list, user_of};
use super::objects::fields;
use super::request::Call;
use super::response::{Handled, Response};
use super::{Api, list, statistics};
use warren_operations::clients;
use warren_operations::dispatch;
use warren_operations::node::facts;

/// A placeholder, because clients parse Erlang's major version.
pub(super) const ERLANG_VERSION: &str = "27";
const ERLANG_FULL_VERSION: &str = concat!(
    "Warren ",
    env!("CARGO_PKG_VERSION"),
    ", which needs no Erlang"
);
const CRYPTO: &str = "OpenSSL";
/// The reported retention periods for samples, in seconds.
const RETENTION: [u64; 4] = [600, 3_600, 28_800, 86_400];

fn exchange_types() -> Value {
    let kind = |kind: Kind| json!({"name": kind.name(), "description": "", "enabled": true});
    let kinds = Kind::ALL
        .into_iter()
        .filter(|kind| *kind != Kind::FederationUpstream);
    kinds.map(kind).collect()
}

/// The HTTP listeners, as RabbitMQ's web contexts.
fn contexts(listeners: &[Listener]) -> Value {
    let http = listeners
        .iter()
        .filter(|listener| listener.protocol.starts_with("http"));
    let context = |listener: &Listener| {
        let (node, port) = (&listener.node, listener.port.to_string());
        json!({
            "node": node,
            "description": listener.purpose,
            "path": "/",
            "ip": listener.interface,
            "port": port,
            "protocol": listener.protocol,
        })
    };
    http.map(context).collect()
}

fn listener(listener: &Listener) -> Value {
    json!({
        "node": listener.node,
        "protocol": listener.protocol,
        "ip_address": listener.interface,
        "port": listener.port,
        "socket_opts": {},
        "tls": warren_config::listeners::named(&listener.protocol).is_some_and(|kind| kind.tls.is_some()),
    })
}

/// With the parameter `vhost`, which RabbitMQ does not have, the totals are those of one virtual
/// host.
pub(super) async fn overview(api: Rc<Api>, call: Call) -> Handled {
    let (user, catalog) = (user_of(&call)?, api.broker.catalog());
    let spans = statistics::spans(&call)?;
    let only = call.query("vhost").filter(|vhost| !vhost.is_empty());
    let is_meant = |vhost: &str| only.is_none_or(|only| only == vhost);
    let seen: Vec<_> = catalog
        .vhosts()
        .filter(|vhost| is_meant(vhost.name.as_str()) && may_list(user, &vhost.name, &catalog))
        .collect();
    let queues: usize = seen
        .iter()
        .map(|vhost| catalog.queue_count(&vhost.name))
        .sum();
    let exchanges: usize = seen
        .iter()
        .map(|vhost| catalog.exchange_count(&vhost.name))
        .sum();
    let nodes = api
        .broker
        .caches
        .node_facts
        .get(facts::node_facts(&api.broker));
    let (nodes, metrics) = join(
        nodes,
        warren_operations::statistics::statistics::<StatisticsTotals>(
            &api.broker,
            RowKind::Node,
            spans,
        ),
    )
    .await;
    let mut totals = StatisticsTotals::default();
    for (_, node) in metrics.iter() {
        totals.add(node);
    }
    if !is_monitor(user) || only.is_some() {
        let vhosts = warren_operations::statistics::vhost_metrics(&api.broker, spans).await;
        totals = StatisticsTotals {
            churn: totals.churn,
            ..StatisticsTotals::default()
        };
        seen.iter()
            .filter_map(|vhost| vhosts.get(vhost.name.as_str()))
            .for_each(|vhost| totals.add(vhost));
    }
    if !is_monitor(user) {
        // Count only the connections that the user may see.
        let mut own = clients::connections(&api.broker, false, SampleRanges::default()).await;
        own.retain(|connection| {
            is_meant(connection.vhost.as_str()) && user.is_user(connection.realm, &connection.user)
        });
        totals.clients.connections = own.len() as u64;
        totals.clients.channels = own.iter().map(|connection| connection.channel_count).sum();
        totals.clients.consumers = totals.queues.consumers;
    }
    let tags = catalog
        .global_parameter("cluster_tags")
        .filter(Value::is_object);
    let mut overview = fields(json!({
        "management_version": RABBITMQ_VERSION,
        "rabbitmq_version": RABBITMQ_VERSION,
        "product_name": "RabbitMQ",
        "product_version": RABBITMQ_VERSION,
        "erlang_version": ERLANG_VERSION,
        "erlang_full_version": ERLANG_FULL_VERSION,
        "crypto_lib_version": CRYPTO,
        "cluster_name": warren_operations::node::cluster_name(&api.broker, ),
        "cluster_tags": tags.unwrap_or_else(|| json!({})),
        "node_tags": {},
        "rates_mode": "basic",
        "default_queue_type": api.broker.default_queue_type(),
        "exchange_types": exchange_types(),
        "sample_retention_policies": {"global": RETENTION, "basic": RETENTION, "detailed": RETENTION},
        "disable_stats": call.is_set("disable_stats"),
        "enable_queue_totals": call.is_set("enable_queue_totals"),
        "is_op_policy_updating_enabled": !api.rules.disable_operator_policy_changes,
        "require_definition_json_extension": false,
        "statistics_db_event_queue": 0,
        "message_stats": totals.messages.to_json(),
        "churn_rates": totals.churn.to_json(),
        "queue_totals": statistics::queue_totals(&api, &totals, queues),
        "object_totals": {
            "channels": totals.clients.channels,
            "connections": totals.clients.connections,
            "consumers": totals.clients.consumers,
            "exchanges": exchanges,
            "queues": queues,
        },
    }));
    if is_monitor(user) {
        let listeners: Vec<Listener> = nodes
            .iter()
            .flat_map(|node| node.listeners.clone())
            .collect();
        overview.insert("node".to_owned(), api.broker.own_name().into());
        overview.insert(
            "listeners".to_owned(),
            listeners.iter().map(listener).collect(),
        );
        overview.insert("contexts".to_owned(), contexts(&listeners));
    }
    Ok(Response::json(
        &call.columns().select(Value::Object(overview)),
    ))
}

/// A node's name and, if it responds, its status and statistics.
type Node = (String, Option<(NodeFacts, StatisticsTotals)>);

async fn all_nodes(api: &Api, call: &Call) -> Result<Vec<Node>, Response> {
    let spans = statistics::spans(call)?;
    let (facts, metrics) = join(
        facts::node_facts(&api.broker),
        warren_operations::statistics::statistics::<StatisticsTotals>(
            &api.broker,
            RowKind::Node,
            spans,
        ),
    )
    .await;
    let by_name: BTreeMap<_, _> = api
        .broker
        .nodes()
        .into_iter()
        .map(|(node, name)| (name, node))
        .collect();
    let of = |(name, node): (String, NodeId)| {
        let facts = facts.iter().find(|facts| facts.name == name).cloned();
        let sums = metrics
            .iter()
            .find(|(of, _)| *of == node)
            .map(|(_, sums)| sums.clone());
        (name, facts.map(|facts| (facts, sums.unwrap_or_default())))
    };
    Ok(by_name.into_iter().map(of).collect())
}

fn node_row((name, known): &Node) -> Value {
    let Some((facts, metrics)) = known else {
        return json!({"name": name, "type": "disc", "running": false, "being_drained": false});
    };
    let applications = [("rabbit", "RabbitMQ"), ("warren", "Warren")]
        .into_iter()
        .chain(BUILT_IN);
    let application = |(name, description)| json!({"name": name, "description": description, "version": RABBITMQ_VERSION});
    let plugins: Vec<&str> = BUILT_IN.iter().map(|(name, _)| *name).collect();
    let mechanisms = ["PLAIN", "AMQPLAIN", "EXTERNAL", "ANONYMOUS"];
    let mechanisms =
        mechanisms.map(|name| json!({"name": name, "description": "", "enabled": true}));
    let mut row = fields(json!({
        "name": name,
        "type": "disc",
        "running": true,
        "being_drained": facts.is_draining,
        "os_pid": facts.pid.to_string(),
        "uptime": facts.uptime_ms,
        "rates_mode": "basic",
        "processors": facts.processors,
        "run_queue": facts.run_queue,
        "mem_limit": facts.memory_max,
        "mem_alarm": facts.memory_alarm,
        "mem_calculation_strategy": "rss",
        "disk_free_limit": facts.disk_free_min,
        "disk_free_alarm": facts.disk_alarm,
        "disk_sickness": facts.disk_sickness,
        "log_sync_ms": facts.sync_us as f64 / 1_000.0,
        "commit_ms": facts.commit_us as f64 / 1_000.0,
        "fd_total": facts.descriptors_max,
        "sockets_total": facts.all_connections_max,
        "proc_total": facts.threads_max,
        "partitions": [],
        "cluster_links": [],
        "net_ticktime": 60,
        "enabled_plugins": plugins,
        "applications": applications.map(application).collect::<Vec<_>>(),
        "exchange_types": exchange_types(),
        "auth_mechanisms": mechanisms,
        "contexts": contexts(&facts.listeners),
        "log_files": ["<stderr>"],
        "db_dir": facts.data_dir,
        "config_files": [],
        "rabbitmq_version": RABBITMQ_VERSION,
        "erlang_version": ERLANG_VERSION,
        "erlang_full_version": ERLANG_FULL_VERSION,
        "crypto_lib_version": CRYPTO,
    }));
    // RabbitMQ does not have these fields.
    row.extend(fields(json!({
        "warren_version": facts.version,
        "amqp_connections": facts.connections,
        "amqp_connections_max": facts.connections_max,
    })));
    let host = Reading {
        now: Host {
            mem_used: facts.memory,
            disk_free: facts.disk_free,
            fd_used: facts.descriptors,
            sockets_used: facts.all_connections,
            proc_used: facts.threads,
        },
        ..metrics.host.clone()
    };
    row.extend(host.to_json());
    row.extend(metrics.churn.to_json());
    Value::Object(row)
}

pub(super) async fn nodes(api: Rc<Api>, call: Call) -> Handled {
    list::answer(
        &call,
        all_nodes(&api, &call).await?,
        |(name, _)| name.as_str(),
        node_row,
    )
    .await
}

async fn named(api: &Api, call: &Call) -> Result<Node, Response> {
    let mut nodes = all_nodes(api, call).await?.into_iter();
    let named = nodes.find(|(name, _)| name == call.name("node"));
    named.ok_or_else(Response::not_found)
}

pub(super) async fn node(api: Rc<Api>, call: Call) -> Handled {
    let node = named(&api, &call).await?;
    let mut row = fields(node_row(&node));
    if call.is_set("memory") {
        row.insert("memory".to_owned(), memory_of(&node));
    }
    Ok(Response::json(&call.columns().select(Value::Object(row))))
}

/// RabbitMQ's memory breakdown. The categories that Warren does not measure are 0.
fn memory_of((_, known): &Node) -> Value {
    let Some((facts, _)) = known else {
        return json!("not_available");
    };
    let parts = [
        "connection_readers",
        "connection_writers",
        "connection_channels",
        "connection_other",
        "queue_procs",
        "quorum_queue_procs",
        "quorum_queue_dlx_procs",
        "stream_queue_procs",
        "stream_queue_replica_reader_procs",
        "stream_queue_coordinator_procs",
        "plugins",
        "metadata_store",
        "other_proc",
        "metrics",
        "mgmt_db",
        "mnesia",
        "quorum_ets",
        "metadata_store_ets",
        "other_ets",
        "binary",
        "msg_index",
        "code",
        "atom",
        "allocated_unused",
        "reserved_unallocated",
    ];
    let mut memory: Map<String, Value> = parts
        .into_iter()
        .map(|part| (part.to_owned(), 0.into()))
        .collect();
    for part in &facts.memory_parts {
        memory.insert(part.name.clone(), part.bytes.into());
    }
    memory.insert("strategy".to_owned(), "rss".into());
    let total = json!({"rss": facts.memory, "allocated": facts.memory, "erlang": facts.memory});
    memory.insert("total".to_owned(), total);
    memory.into()
}

pub(super) async fn memory(api: Rc<Api>, call: Call) -> Handled {
    let memory = memory_of(&named(&api, &call).await?);
    Ok(Response::json(&json!({"memory": memory})))
}

pub(super) async fn relative_memory(api: Rc<Api>, call: Call) -> Handled {
    let mut memory = memory_of(&named(&api, &call).await?);
    if let Some(parts) = memory.as_object_mut() {
        parts.retain(|_, value| value.is_number());
        let total = parts.values().filter_map(Value::as_u64).sum::<u64>().max(1);
        for value in parts.values_mut() {
            *value = ((value.as_u64().unwrap_or(0) * 100 + total / 2) / total).into();
        }
        parts.insert("total".to_owned(), 100.into());
    }
    Ok(Response::json(&json!({"memory": memory})))
}

pub(super) async fn whoami(_: Rc<Api>, call: Call) -> Handled {
    let user = user_of(&call)?;
    let (name, is_internal) = (&user.principal.name, user.principal.is_internal_user());
    Ok(Response::json(
        &json!({"name": name, "tags": user.tags, "is_internal_user": is_internal}),
    ))
}

pub(super) async fn name(api: Rc<Api>, _: Call) -> Handled {
    Ok(Response::json(
        &json!({"name": warren_operations::node::cluster_name(&api.broker, )}),
    ))
}

pub(super) async fn version(_: Rc<Api>, _: Call) -> Handled {
    Ok(Response::json(&json!(RABBITMQ_VERSION)))
}

/// What the console's header shows. It asks no other node.
pub(super) async fn about(api: Rc<Api>, _: Call) -> Handled {
    Ok(Response::json(
        &json!({"cluster_name": warren_operations::node::cluster_name(&api.broker, ), "version": env!("CARGO_PKG_VERSION")}),
    ))
}

pub(super) async fn extensions(_: Rc<Api>, _: Call) -> Handled {
    Ok(Response::text("[]"))
}

/// An empty list, for features that Warren lacks. Monitors request these lists and treat 404 as a
/// failure.
pub(super) async fn nothing(api: Rc<Api>, call: Call) -> Handled {
    let vhost = call.name("vhost");
    if !vhost.is_empty() {
        api.broker
            .catalog()
            .vhost(vhost)
            .ok_or_else(Response::not_found)?;
    }
    list::answer(&call, Vec::<Value>::new(), |_| "", Value::clone).await
}

pub(super) async fn deprecated_features(api: Rc<Api>, call: Call) -> Handled {
    let environment = dispatch::perform(&api.broker, call.request("environment"))
        .await?
        .pop()
        .unwrap_or_default();
    let row = |(name, phase, state): &(&str, &str, &str)| json!({"name": name, "deprecation_phase": phase, "state": state, "desc": "", "doc_url": "", "provided_by": "rabbit"});
    list::answer(
        &call,
        deprecated(&environment).to_vec(),
        |feature| feature.0,
        row,
    )
    .await
}

/// The id of the node named in the request's path.
fn node_id(api: &Api, call: &Call) -> Result<NodeId, Response> {
    let nodes = api.broker.nodes();
    let named = nodes
        .into_iter()
        .find(|(_, name)| name == call.name("node"));
    named.map(|(node, _)| node).ok_or_else(Response::not_found)
}

async fn logins(api: &Api, call: &Call) -> Result<Vec<(LoginSource, Logins)>, Response> {
    let (node, rows) = (
        node_id(api, call)?,
        warren_operations::statistics::statistics(
            &api.broker,
            RowKind::Logins,
            SampleRanges::default(),
        )
        .await,
    );
    Ok(rows
        .into_iter()
        .filter_map(|(of, row)| (of == node).then_some(row))
        .collect())
}

pub(super) async fn auth_attempts(api: Rc<Api>, call: Call) -> Handled {
    let sources = logins(&api, &call).await?;
    let row = |protocol| login_row(protocol, None, Logins::sum_for_protocol(protocol, &sources));
    let served = api
        .broker
        .own_statistics()
        .protocol_totals()
        .into_iter()
        .map(|(label, _)| label);
    Ok(Response::json(
        &std::iter::once(HTTP_PROTOCOL_LABEL)
            .chain(served)
            .map(row)
            .collect(),
    ))
}

pub(super) async fn auth_attempts_by_source(api: Rc<Api>, call: Call) -> Handled {
    let sources = logins(&api, &call).await?.into_iter();
    Ok(Response::json(
        &sources
            .map(|(source, logins)| login_row(&source.protocol, Some(&source), logins))
            .collect(),
    ))
}

pub(super) async fn reset_auth_attempts(api: Rc<Api>, call: Call) -> Handled {
    let node = node_id(&api, &call)?;
    warren_operations::statistics::reset_login_counts(&api.broker, node).await;
    Ok(Response::done())
}

pub(super) async fn hash_password(_: Rc<Api>, call: Call) -> Handled {
    let hash = PasswordHash::new(
        HashAlgorithm::Sha256,
        rand::random(),
        call.name("password").as_bytes(),
    );
    Ok(Response::json(&json!({"ok": hash.to_base64()})))
}

/// Does nothing: statistics cover a day in fixed-size buffers, so there is no memory to reclaim.
pub(super) async fn reset(api: Rc<Api>, call: Call) -> Handled {
    if !call.name("node").is_empty() {
        named(&api, &call).await?;
    }
    Ok(Response::done())
}

//! Queues. Lists combine the metadata with the leaders' statistics; declare, purge and delete go
//! through a session.

use std::rc::Rc;
use std::sync::{Arc, Weak};

use futures_util::future::join;
use serde_json::{Value, json};
use warren_directory::directory::Consumer;
use warren_directory::statistics::QueueMetrics;
use warren_machines::metadata::{Arguments, Catalog, Queue};
use warren_model::types::Table;
use warren_operations::clients;
use warren_operations::leader_of;
use warren_operations::queues::row::{DETAIL_FIELDS, Extent, Nodes, QueueRow, Replicas};
use warren_proto::queue::Delete;
use warren_session::session;
use warren_session::session::topology::{QueueDeclaration, without_line_breaks};

use super::cache::UNCACHED_QUEUES_MAX;
use super::client::short;
use super::list::{self, Key, Row};
use super::objects::fields;
use super::request::Call;
use super::response::{Handled, Response};
use super::{Api, access};
use warren_operations::cluster::listings;
use warren_operations::dispatch;

/// What a cached list of queues depends on, apart from statistics.
pub(super) struct ListKey {
    /// The catalog that the list was built from. Compared by address, so any metadata change
    /// invalidates the list.
    catalog: Weak<Catalog>,
    /// The count of changes that operations have made to queues.
    changes: u64,
    running: Vec<String>,
    vhosts: Vec<String>,
    query: Vec<(String, String)>,
}

impl PartialEq for ListKey {
    fn eq(&self, other: &Self) -> bool {
        self.catalog.ptr_eq(&other.catalog)
            && self.changes == other.changes
            && self.running == other.running
            && self.vhosts == other.vhosts
            && self.query == other.query
    }
}

/// The queue named in the request's path, or 404.
pub(super) fn known(catalog: &Catalog, call: &Call) -> Result<Arc<Queue>, Response> {
    let queue = catalog.queue(call.name("vhost"), call.name("queue"));
    queue.cloned().ok_or_else(Response::not_found)
}

/// The virtual hosts that a list covers: the one in the path, or all that the user may see.
pub(super) fn vhosts(catalog: &Catalog, call: &Call) -> Result<Vec<String>, Response> {
    let named = call.name("vhost");
    if !named.is_empty() {
        let vhost = catalog.vhost(named).ok_or_else(Response::not_found)?;
        return Ok(vec![vhost.name.to_string()]);
    }
    let user = access::user_of(call)?;
    let seen = catalog
        .vhosts()
        .filter(|vhost| user.may_see_vhost(&vhost.name, catalog));
    Ok(seen.map(|vhost| vhost.name.to_string()).collect())
}

pub(super) async fn list(api: Rc<Api>, call: Call) -> Handled {
    let catalog = api.broker.catalog();
    let vhosts = vhosts(&catalog, &call)?;
    let render = render_list(&api, &call, &catalog, &vhosts);
    if vhosts
        .iter()
        .map(|vhost| catalog.queue_count(vhost))
        .sum::<usize>()
        <= UNCACHED_QUEUES_MAX
    {
        return render.await;
    }
    let key = ListKey {
        catalog: Arc::downgrade(&catalog),
        changes: api.broker.caches.changes().get(),
        running: api.broker.running(),
        vhosts: vhosts.clone(),
        query: call.query.clone(),
    };
    api.caches
        .queue_lists
        .get(key, &call.outlet, Box::pin(render))
        .await
}

async fn render_list(api: &Rc<Api>, call: &Call, catalog: &Catalog, vhosts: &[String]) -> Handled {
    let queues: Vec<&Arc<Queue>> = vhosts
        .iter()
        .flat_map(|vhost| catalog.queues(vhost))
        .collect();
    let leaders = warren_operations::statistics::leaders_of(
        &api.broker,
        crate::statistics::spans(call)?,
        &queues,
    )
    .await;
    // Only a replica knows which consumer is active.
    let has_active = |queue: &Queue| queue.settings.single_active_consumer;
    let mut replicas =
        warren_operations::statistics::replicas_of(&api.broker, &queues, &leaders, has_active)
            .await;
    let (nodes, extent) = (Nodes::query(&api.broker).await, extent(call));
    let (name, reported) = (
        |at: usize| queues[at].name.as_str(),
        |at: usize| leaders.get(&queues[at].group),
    );
    // Autoscalers add up the queues that they select by name. A list of all queues must not fail
    // for one of them.
    if call.query("page").is_some() && call.query("name").is_some_and(|name| !name.is_empty()) {
        let check = |at: usize, replicas: &Replicas| {
            check_counts(call, &QueueRow::new(queues[at], replicas, reported(at)))
        };
        let unknown = (0..queues.len()).filter(|at| check(*at, &replicas).is_err());
        let unknown = list::search(call, unknown.collect(), &name).await?;
        if !unknown.is_empty() {
            // The cached answers may be older than a new queue's replicas.
            api.broker.caches.invalidate();
            replicas = warren_operations::statistics::replicas_of(
                &api.broker,
                &queues,
                &leaders,
                has_active,
            )
            .await;
            unknown
                .into_iter()
                .try_for_each(|at| check(at, &replicas))?;
        }
    }
    let row = |at: usize| QueueRow::new(queues[at], &replicas, reported(at));
    let render = |at, columns: &list::Columns| {
        Row::Json(row(at).to_json(&nodes, extent, false, &|name| columns.has(name)))
    };
    list::answer_sorted(
        call,
        queues.len(),
        &name,
        &|at, path| key(&row(at), path),
        &render,
    )
    .await
}

fn extent(call: &Call) -> Extent {
    match (
        call.is_set("disable_stats"),
        call.is_set("enable_queue_totals"),
    ) {
        (false, _) => Extent::Everything,
        (true, false) => Extent::Identity,
        (true, true) => Extent::Totals,
    }
}

/// Fails if counts are requested, and no replica can tell them. Autoscalers would read missing
/// counts as 0.
fn check_counts(call: &Call, row: &QueueRow<'_>) -> Result<(), Response> {
    if row.metrics.is_some() || extent(call) == Extent::Identity {
        return Ok(());
    }
    let queue = row.queue.resource();
    Err(Response::unavailable(format!(
        "no replica of {queue} can tell its length; disable_stats=true asks for the rest"
    )))
}

/// Computes common sort keys directly. Returns `None` for other keys, which require building the
/// row.
fn key(row: &QueueRow<'_>, path: &[String]) -> Option<Key> {
    let unknown = QueueMetrics::default();
    let metrics = row.metrics.as_deref().unwrap_or(&unknown);
    let (first, rest) = path.split_first()?;
    Some(match (first.as_str(), rest) {
        ("name", []) => Key::Text(row.queue.name.to_string()),
        ("vhost", []) => Key::Text(row.queue.vhost.to_string()),
        ("message_stats", rest) => Key::Number(metrics.messages.value_at_path(rest)?),
        ("consumers", []) => Key::Number(metrics.gauges.consumers as f64),
        _ => Key::Number(metrics.lengths.value_at_path(path)?),
    })
}

/// What sets a queue apart from a plain one of its type: its flags, and the effective settings that
/// are not the defaults. A default that is lifted, such as the delivery limit, is null.
pub(super) fn features(queue: &Queue) -> Value {
    let (own, plain) = (
        queue.settings.effective_settings(queue.kind),
        Arguments::from_table(queue.kind, &Table::new()).effective_settings(queue.kind),
    );
    let mut features = json!({});
    for (name, _) in plain.iter().filter(|setting| !own.contains(setting)) {
        features[*name] = Value::Null;
    }
    for (name, value) in own.into_iter().filter(|setting| !plain.contains(setting)) {
        features[name] = value;
    }
    let flags = [
        ("exclusive", queue.exclusive_owner.is_some()),
        ("auto-delete", queue.auto_delete),
        ("transient", !queue.durable),
    ];
    for (name, _) in flags.into_iter().filter(|(_, is_set)| *is_set) {
        features[name] = true.into();
    }
    features
}

pub(super) async fn one(api: Rc<Api>, call: Call) -> Handled {
    let queue = known(&api.broker.catalog(), &call)?;
    let leaders = warren_operations::statistics::queue_metrics(
        &api.broker,
        vec![queue.group],
        super::statistics::spans(&call)?,
    );
    let (replicas, leaders) = join(
        listings::replicas(&api.broker, vec![queue.group], true),
        leaders,
    )
    .await;
    // The replicas were just queried: if none has answered, ignore the statistics of the former
    // leader.
    let mut row = QueueRow::new(
        &queue,
        &replicas,
        leaders.get(&queue.group).filter(|_| !replicas.is_empty()),
    );
    check_counts(&call, &row)?;
    let details = leader_of(row.replicas).and_then(|leader| leader.details);
    if let Some((metrics, details)) = row.metrics.as_mut().zip(details) {
        // The leader's last statistics report may still have the timestamp of an earlier head
        // message.
        metrics.to_mut().head_timestamp = details.head_timestamp;
    }
    let nodes = Nodes::query(&api.broker).await;
    let mut object = Row::Json(row.to_json(&nodes, extent(&call), true, &|_| true)).into_value();
    for (name, value) in DETAIL_FIELDS
        .iter()
        .filter_map(|(name, read)| Some((name, read(&details?)?)))
    {
        object[name] = value.into();
    }
    // List connections only if the queue has clients: listing wakes every connection, and
    // autoscalers poll this endpoint.
    let has_clients = queue.exclusive_owner.is_some() || !row.consumers().is_empty();
    let clients = if has_clients {
        clients::connections_by_session(&api.broker).await
    } else {
        clients::ConnectionsBySession::new()
    };
    object["features"] = features(&queue);
    object["incoming"] = json!([]);
    object["deliveries"] = json!([]);
    if let Some(owner) = queue.exclusive_owner.and_then(|owner| clients.get(&owner)) {
        object["owner_pid_details"] = json!(clients::connections::ConnectionDetails::new(owner));
    }
    let timeout_ms = api
        .broker
        .consumer_timeout_ms()
        .load(std::sync::atomic::Ordering::Relaxed);
    let consumer = |one: &Consumer| {
        json!(clients::consumers::ConsumerRow::new(
            &queue,
            one,
            clients.get(&one.session),
            timeout_ms
        ))
    };
    list::answer_nested(
        &call,
        fields(object),
        "consumer_details",
        row.consumers(),
        consumer,
    )
    .await
}

pub(super) async fn put(api: Rc<Api>, call: Call) -> Handled {
    let (vhost, name) = (call.name("vhost"), call.name("queue"));
    let fields = call.fields()?;
    let catalog = api.broker.catalog();
    catalog
        .vhost(vhost)
        .ok_or_else(|| Response::missing("vhost_not_found"))?;
    let node = fields.text("node")?;
    if !node.is_empty() && !api.broker.nodes().values().any(|known| known == node) {
        return Err(Response::bad_request(format!(
            "Node {node} is not a cluster member"
        )));
    }
    let is_new = catalog.queue(vhost, name).is_none();
    short(name)?;
    let (new_name, arguments) = (without_line_breaks(name), api.arguments(&fields)?);
    let new = QueueDeclaration {
        name: &new_name,
        durable: fields.flag("durable")?,
        exclusive: false,
        auto_delete: fields.flag("auto_delete")?,
        arguments: &arguments,
    };
    let mut client = api.client(&call, vhost).await?;
    client
        .request(session::Request::DeclareQueue {
            new,
            wants_counts: true,
        })
        .await?;
    client.close().await?;
    if is_new && !node.is_empty() {
        let request = call
            .request("transfer_leadership")
            .with("queue", name)
            .with("node", node);
        // The queue exists even if the leader transfer fails, so the request still succeeds.
        if let Err(failure) = dispatch::perform(&api.broker, request).await {
            tracing::info!(
                vhost,
                queue = name,
                node,
                reason = failure.text,
                "a new queue is led from another node"
            );
        }
    }
    api.broker.caches.invalidate();
    Ok(Response::put(is_new))
}

pub(super) async fn delete(api: Rc<Api>, call: Call) -> Handled {
    let queue = known(&api.broker.catalog(), &call)?;
    call.check_body("delete")?;
    let delete = Delete {
        if_unused: call.is_set("if-unused"),
        if_empty: call.is_set("if-empty"),
        ..Delete::default()
    };
    api.ask(&call, session::Request::DeleteQueue(&queue.name, delete))
        .await?;
    Ok(Response::done())
}

pub(super) async fn purge(api: Rc<Api>, call: Call) -> Handled {
    let queue = known(&api.broker.catalog(), &call)?;
    call.check_body("purge")?;
    api.ask(&call, session::Request::Purge(&queue.name)).await?;
    Ok(Response::done())
}

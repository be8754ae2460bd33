//! Queues. Lists combine the metadata with the leaders' statistics; declare, purge and delete go through a session.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::{Arc, Weak};

use futures_util::future::join;
use serde_json::json;
use warren_admin::local::Replica;
use warren_core::metadata::{Catalog, Queue};
use warren_proto::queue::Delete;
use warren_runtime::session::topology::{NewQueue, without_line_breaks};

use self::row::{Format, Row};
use super::access::may_see;
use super::answer::{Answer, Answered};
use super::cache::UNCACHED_QUEUES_MAX;
use super::client::short;
use super::figures::{LeaderStats, Leaders};
use super::list::{self, Key};
use super::objects::fields;
use super::request::Call;
use super::{Api, Replicas, access, connections};

mod row;

/// What a cached list of queues depends on, apart from statistics.
pub(super) struct ListKey {
    /// The catalog that the list was built from. Compared by address, so any metadata change invalidates the list.
    catalog: Weak<Catalog>,
    running: Vec<String>,
    vhosts: Vec<String>,
    query: Vec<(String, String)>,
}

impl PartialEq for ListKey {
    fn eq(&self, other: &Self) -> bool {
        self.catalog.ptr_eq(&other.catalog)
            && self.running == other.running
            && self.vhosts == other.vhosts
            && self.query == other.query
    }
}

/// The queue named in the request's path, or 404.
pub(super) fn known(catalog: &Catalog, call: &Call) -> Result<Arc<Queue>, Answer> {
    let queue = catalog.queue(call.name("vhost"), call.name("queue"));
    queue.cloned().ok_or_else(Answer::not_found)
}

/// The virtual hosts that a list covers: the one in the path, or all that the user may see.
pub(super) fn vhosts(catalog: &Catalog, call: &Call) -> Result<Vec<String>, Answer> {
    let named = call.name("vhost");
    if !named.is_empty() {
        let vhost = catalog.vhost(named).ok_or_else(Answer::not_found)?;
        return Ok(vec![vhost.name.to_string()]);
    }
    let user = access::user_of(call)?;
    let seen = catalog.vhosts().filter(|vhost| may_see(user, &vhost.name, catalog));
    Ok(seen.map(|vhost| vhost.name.to_string()).collect())
}

pub(super) async fn list(api: Rc<Api>, call: Call) -> Answered {
    let catalog = api.admin.catalog();
    let vhosts = vhosts(&catalog, &call)?;
    let render = render_list(&api, &call, &catalog, &vhosts);
    if vhosts.iter().map(|vhost| catalog.queue_count(vhost)).sum::<usize>() <= UNCACHED_QUEUES_MAX {
        return render.await;
    }
    let key = ListKey {
        catalog: Arc::downgrade(&catalog),
        running: api.admin.running(),
        vhosts: vhosts.clone(),
        query: call.query.clone(),
    };
    api.queue_lists.get(key, &call.outlet, Box::pin(render)).await
}

async fn render_list(api: &Rc<Api>, call: &Call, catalog: &Catalog, vhosts: &[String]) -> Answered {
    let queues: Vec<&Arc<Queue>> = vhosts.iter().flat_map(|vhost| catalog.queues(vhost)).collect();
    let leaders = api.leaders_of(call, &queues).await?;
    // Only a replica knows which consumer is active.
    let has_active = |queue: &Queue, _: &LeaderStats| queue.settings.single_active_consumer;
    let mut replicas = api.replicas_of(&queues, &leaders, has_active).await;
    let format = Format::for_list(api, call).await;
    // Autoscalers add up the queues that they select by name. A list of all queues must not fail for one of them.
    if format.has_counts() && call.query("page").is_some() && call.query("name").is_some_and(|name| !name.is_empty()) {
        let leaderless = queues.iter().filter(|queue| led(queue, &replicas, &leaders).is_none());
        let leaderless = list::search(call, leaderless.collect(), |queue| queue.name.as_str()).await?;
        let check = |replicas: &Replicas| {
            leaderless.iter().try_for_each(|queue| check_counts_known(queue, all_of(replicas, queue)))
        };
        if check(&replicas).is_err() {
            // The cached answers may be older than a new queue's replicas.
            api.replicas.forget().await;
            replicas = api.replicas_of(&queues, &leaders, has_active).await;
            check(&replicas)?;
        }
    }
    list::answer_sorted(
        call,
        queues,
        |queue| queue.name.as_str(),
        |queue, path| key(queue, led(queue, &replicas, &leaders).as_deref(), path),
        |&queue, columns| Row {
            format: &format,
            columns: columns.clone(),
            queue,
            led: led(queue, &replicas, &leaders),
            replicas: all_of(&replicas, queue),
        },
    )
    .await
}

/// Fails if no replica of a leaderless queue can tell its length. Autoscalers would read missing counts as 0.
fn check_counts_known(queue: &Queue, replicas: &[Replica]) -> Result<(), Answer> {
    let text =
        || format!("no replica of {} can tell its length; disable_stats=true asks for the rest", queue.resource());
    Replica::best_informed(replicas).map(drop).ok_or_else(|| Answer::unavailable(text()))
}

fn all_of<'a>(replicas: &'a Replicas, queue: &Queue) -> &'a [Replica] {
    replicas.get(&queue.group).map_or(&[], |replicas| replicas)
}

/// A queue's leader and statistics, if it has a leader. Live replica status overrides reported statistics.
pub(super) fn led<'a>(queue: &Queue, replicas: &Replicas, leaders: &'a Leaders) -> Option<Cow<'a, LeaderStats>> {
    let counted = leaders.get(&queue.group);
    match replicas.get(&queue.group) {
        None => counted.map(Cow::Borrowed),
        Some(found) => {
            let leader = connections::leader_of(found)?;
            Some(Cow::Owned(LeaderStats::of_replica(leader, counted.map(|led| &led.row))))
        }
    }
}

/// Computes common sort keys directly. Returns `None` for other keys, which require building the row.
fn key(queue: &Queue, led: Option<&LeaderStats>, path: &[String]) -> Option<Key> {
    let default = LeaderStats::default();
    let row = &led.unwrap_or(&default).row;
    let (first, rest) = path.split_first()?;
    let number = match (first.as_str(), rest) {
        ("name", []) => return Some(Key::Text(queue.name.to_string())),
        ("vhost", []) => return Some(Key::Text(queue.vhost.to_string())),
        ("message_stats", rest) => row.messages.figure(rest)?,
        ("consumers", []) => f64::from(u32::try_from(row.gauges.consumers).unwrap_or(u32::MAX)),
        _ => row.lengths.figure(path)?,
    };
    Some(Key::Number(number))
}

pub(super) async fn one(api: Rc<Api>, call: Call) -> Answered {
    let catalog = api.admin.catalog();
    let queue = known(&catalog, &call)?;
    let spans = super::figures::spans(&call)?;
    let replicas = api.admin.replicas(vec![queue.group], true);
    let (replicas, figures) = join(replicas, api.queue_figures(vec![queue.group], spans)).await;
    let replicas = all_of(&replicas, &queue);
    let leader = connections::leader_of(replicas);
    // The replicas were just queried: if none is the leader, ignore the statistics of the former leader.
    let led = leader.map(|leader| LeaderStats::of_replica(leader, figures.get(&queue.group)));
    let format = Format::for_one(&api, &call).await;
    if format.has_counts() && led.is_none() {
        check_counts_known(&queue, replicas)?;
    }
    let mut row = fields(json!(Row {
        format: &format,
        columns: list::Columns::of(&call),
        queue: &queue,
        led: led.map(Cow::Owned),
        replicas,
    }));
    if let Some(detail) = leader.and_then(|leader| leader.detail.as_ref()) {
        if let Some((ready, unacked, bytes)) = detail.cached {
            row.insert("messages_ram".to_owned(), (ready + unacked).into());
            row.insert("messages_ready_ram".to_owned(), ready.into());
            row.insert("messages_unacknowledged_ram".to_owned(), unacked.into());
            row.insert("message_bytes_ram".to_owned(), bytes.into());
        }
        if let Some(timestamp) = detail.head_timestamp {
            row.insert("head_message_timestamp".to_owned(), timestamp.into());
        } else {
            // The leader's last statistics report may still have the timestamp of an earlier head message.
            row.remove("head_message_timestamp");
        }
        if let Some(age_ms) = detail.head_age_ms {
            row.insert("head_message_age_ms".to_owned(), age_ms.into());
        }
        row.insert("memory".to_owned(), detail.memory.into());
    }
    // List connections only if the queue has clients: listing wakes every connection, and autoscalers poll this
    // endpoint.
    let has_clients = queue.exclusive_owner.is_some() || leader.is_some_and(|leader| !leader.consumers.is_empty());
    let clients = if has_clients { api.admin.connections().await } else { Vec::new() };
    let clients = clients.iter().map(|client| (client.pid.as_str(), client)).collect::<BTreeMap<_, _>>();
    row.insert("incoming".to_owned(), json!([]));
    row.insert("deliveries".to_owned(), json!([]));
    if let Some(owner) = queue.exclusive_owner
        && let Some(client) = clients.get(connections::pid(&api, owner.node, owner.id).as_str())
    {
        let owner = json!({"name": client.name, "peer_host": client.peer_host, "peer_port": client.peer_port});
        row.insert("owner_pid_details".to_owned(), owner);
    }
    let consumers = leader.map_or(&[][..], |leader| leader.consumers.as_slice());
    list::answer_nested(&call, row, "consumer_details", consumers, |one| {
        connections::consumer(&api, &queue, one, &clients)
    })
    .await
}

pub(super) async fn put(api: Rc<Api>, call: Call) -> Answered {
    let (vhost, name) = (call.name("vhost"), call.name("queue"));
    let fields = call.fields()?;
    let catalog = api.admin.catalog();
    catalog.vhost(vhost).ok_or_else(|| Answer::missing("vhost_not_found"))?;
    let node = fields.text("node")?;
    if !node.is_empty() && !api.admin.nodes().values().any(|known| known == node) {
        return Err(Answer::bad_request(format!("Node {node} is not a cluster member")));
    }
    let is_new = catalog.queue(vhost, name).is_none();
    short(name)?;
    let (new_name, arguments) = (without_line_breaks(name), api.arguments(&fields)?);
    let new = NewQueue {
        name: &new_name,
        durable: fields.flag("durable")?,
        exclusive: false,
        auto_delete: fields.flag("auto_delete")?,
        arguments: &arguments,
    };
    let mut client = api.client(&call, vhost).await?;
    client.ask(|session, channel| session.declare_queue(channel, &new, true)).await?;
    client.close().await?;
    if is_new && !node.is_empty() {
        let request = call.request("transfer_leadership").with("queue", name).with("node", node);
        // The queue exists even if the leader transfer fails, so the request still succeeds.
        if let Err(failure) = api.admin.perform(request).await {
            tracing::info!(vhost, queue = name, node, reason = failure.text, "a new queue is led from another node");
        }
    }
    api.invalidate_caches().await;
    Ok(Answer::put(is_new))
}

pub(super) async fn delete(api: Rc<Api>, call: Call) -> Answered {
    let queue = known(&api.admin.catalog(), &call)?;
    let delete = Delete { if_unused: call.is_set("if-unused"), if_empty: call.is_set("if-empty") };
    api.ask(&call, |session, channel| session.delete_queue(channel, &queue.name, delete)).await?;
    Ok(Answer::done())
}

pub(super) async fn purge(api: Rc<Api>, call: Call) -> Answered {
    let queue = known(&api.admin.catalog(), &call)?;
    api.ask(&call, |session, channel| session.purge(channel, queue.name.clone())).await?;
    Ok(Answer::done())
}

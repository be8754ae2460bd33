//! Queues: listed from the metadata and what their leaders say; declared, purged and deleted as by any client.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;

use futures_util::future::join;
use serde_json::{Map, Value, json};
use warren_cluster::NodeId;

use super::access::may_see;
use super::answer::{Answer, Answered};
use super::client::short;
use super::figures::{Leaders, Led};
use super::list::{self, Key};
use super::objects::{fields, or_null, utc};
use super::request::Call;
use super::{Api, Replicas, access, connections};
use crate::admin::definitions::arguments::{from_json, to_json};
use crate::admin::local::Replica;
use crate::admin::protocol::Request;
use crate::amqp::Method;
use crate::metadata::{Picture, Queue};

/// How much of a queue's row is wanted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Extent {
    /// No figures.
    Identity,
    /// The numbers of messages.
    Totals,
    Everything,
}

impl Extent {
    fn of(call: &Call) -> Self {
        match (call.is_set("disable_stats"), call.is_set("enable_queue_totals")) {
            (false, _) => Self::Everything,
            (true, false) => Self::Identity,
            (true, true) => Self::Totals,
        }
    }
}

/// The cluster's nodes.
struct Nodes {
    names: BTreeMap<NodeId, String>,
    running: BTreeSet<String>,
}

impl Nodes {
    fn of(api: &Api) -> Self {
        Self {
            names: api.admin.nodes(),
            running: api.admin.running().into_iter().collect(),
        }
    }

    fn name(&self, node: NodeId) -> Cow<'_, str> {
        match self.names.get(&node) {
            Some(name) => name.into(),
            None => node.to_string().into(),
        }
    }

    /// Those that hold the queue, by name, and those of them that run.
    fn of_queue(&self, queue: &Queue) -> (Vec<Cow<'_, str>>, Vec<Cow<'_, str>>) {
        let home = queue.home().map(|home| home.node);
        let nodes = queue.replicas().iter().copied().chain(home);
        let mut members: Vec<_> = nodes.map(|node| self.name(node)).collect();
        members.sort_unstable();
        let online = members.iter().filter(|name| self.running.contains(name.as_ref()));
        let online = online.cloned().collect();
        (members, online)
    }
}

/// The queue, or 404.
pub(super) fn known(picture: &Picture, call: &Call) -> Result<Arc<Queue>, Answer> {
    let queue = picture.queue(call.name("vhost"), call.name("queue"));
    queue.cloned().ok_or_else(Answer::not_found)
}

/// The virtual hosts that a list is about: the one in the path, or all that the user may see.
pub(super) fn vhosts(picture: &Picture, call: &Call) -> Result<Vec<String>, Answer> {
    let named = call.name("vhost");
    if !named.is_empty() {
        let vhost = picture.vhost(named).ok_or_else(Answer::not_found)?;
        return Ok(vec![vhost.name.to_string()]);
    }
    let user = access::user_of(call)?;
    let seen = picture.vhosts().filter(|vhost| may_see(user, &vhost.name, picture));
    Ok(seen.map(|vhost| vhost.name.to_string()).collect())
}

pub(super) async fn list(api: Rc<Api>, call: Call) -> Answered {
    let picture = api.admin.picture();
    let vhosts = vhosts(&picture, &call)?;
    let queues: Vec<&Arc<Queue>> = vhosts.iter().flat_map(|vhost| picture.queues(vhost)).collect();
    let leaders = api.leaders_of(&call, &queues).await?;
    // Only a replica knows which consumer is active.
    let has_active = |queue: &Queue, _: &Led| queue.settings.single_active_consumer;
    let replicas = api.replicas_of(&queues, &leaders, has_active).await;
    let (extent, nodes) = (Extent::of(&call), Nodes::of(&api));
    list::answer_sorted(
        &call,
        queues,
        |queue| queue.name.as_str(),
        |queue, path| key(queue, led(queue, &replicas, &leaders).as_deref(), path),
        |queue| {
            let led = led(queue, &replicas, &leaders);
            let mut row = row(&nodes, queue, led.as_deref(), all_of(&replicas, queue), extent);
            // As RabbitMQ's lists have it. rabbitmqadmin 1 cannot show them.
            row.retain(|_, value| !value.is_null());
            Value::Object(row)
        },
    )
    .await
}

fn all_of<'a>(replicas: &'a Replicas, queue: &Queue) -> &'a [Replica] {
    replicas.get(&queue.group).map_or(&[], |replicas| replicas)
}

/// What is known of a queue that has a leader. Where its replicas were asked, they know best.
pub(super) fn led<'a>(queue: &Queue, replicas: &Replicas, leaders: &'a Leaders) -> Option<Cow<'a, Led>> {
    let counted = leaders.get(&queue.group);
    match replicas.get(&queue.group) {
        None => counted.map(Cow::Borrowed),
        Some(found) => {
            let leader = connections::leader_of(found)?;
            Some(Cow::Owned(Led::of_replica(leader, counted.map(|led| &led.row))))
        }
    }
}

/// What lists are mostly sorted by; for the rest, whole rows are made.
fn key(queue: &Queue, led: Option<&Led>, path: &[String]) -> Option<Key> {
    let default = Led::default();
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
    let picture = api.admin.picture();
    let queue = known(&picture, &call)?;
    let spans = super::figures::spans(&call)?;
    let replicas = api.admin.replicas(vec![queue.group], true);
    let (replicas, figures) = join(replicas, api.queue_figures(vec![queue.group], spans)).await;
    let replicas = all_of(&replicas, &queue);
    let leader = connections::leader_of(replicas);
    // It is asked right now, so what was counted before it was lost does not matter.
    let led = leader.map(|leader| Led::of_replica(leader, figures.get(&queue.group)));
    let mut row = row(&Nodes::of(&api), &queue, led.as_ref(), replicas, Extent::of(&call));
    if let Some(detail) = leader.and_then(|leader| leader.detail.as_ref()) {
        if let Some((ready, unacked, bytes)) = detail.cached {
            row.insert("messages_ram".to_owned(), (ready + unacked).into());
            row.insert("messages_ready_ram".to_owned(), ready.into());
            row.insert("messages_unacknowledged_ram".to_owned(), unacked.into());
            row.insert("message_bytes_ram".to_owned(), bytes.into());
        }
        if let Some(timestamp) = detail.head_timestamp {
            row.insert("head_message_timestamp".to_owned(), timestamp.into());
        }
        row.insert("memory".to_owned(), detail.memory.into());
    }
    let clients = api.admin.connections().await;
    let clients = clients
        .iter()
        .map(|client| (client.pid.as_str(), client))
        .collect::<BTreeMap<_, _>>();
    let consumers = leader.into_iter().flat_map(|leader| &leader.consumers);
    let consumers = consumers.map(|consumer| connections::consumer(&api, &queue, consumer, &clients));
    row.insert("consumer_details".to_owned(), consumers.collect());
    row.insert("incoming".to_owned(), json!([]));
    row.insert("deliveries".to_owned(), json!([]));
    if let Some(owner) = queue.exclusive_owner
        && let Some(client) = clients.get(connections::pid(&api, owner.node, owner.id).as_str())
    {
        let owner = json!({"name": client.name, "peer_host": client.peer_host, "peer_port": client.peer_port});
        row.insert("owner_pid_details".to_owned(), owner);
    }
    Ok(Answer::json(&list::Columns::of(&call).of_row(Value::Object(row))))
}

/// A queue without a leader keeps what the metadata knows, and has no figures: a sum does not drop to a false 0.
fn row(nodes: &Nodes, queue: &Queue, led: Option<&Led>, replicas: &[Replica], extent: Extent) -> Map<String, Value> {
    let leader = connections::leader_of(replicas);
    let (members, online) = nodes.of_queue(queue);
    let crashed = replicas.iter().filter(|replica| replica.crash.is_some()).count();
    let state = match led {
        Some(_) => "running",
        None if 2 * crashed > members.len() => "crashed",
        None if !online.is_empty() && 2 * online.len() <= members.len() => "minority",
        None => "down",
    };
    let node = match led {
        Some(led) => nodes.name(led.node),
        None => members.first().cloned().unwrap_or_default(),
    };
    let policy = |policy: &Option<Arc<crate::metadata::Policy>>| {
        or_null(policy.as_ref().map_or("", |policy| policy.set.name.as_str()))
    };
    let mut row = fields(json!({
        "name": queue.name.as_str(),
        "vhost": queue.vhost.as_str(),
        "type": queue.kind.name(),
        "durable": queue.durable,
        "auto_delete": queue.auto_delete,
        "exclusive": queue.exclusive_owner.is_some(),
        "arguments": to_json(&queue.arguments.unpack()),
        "node": node,
        "state": state,
        "members": members,
        "online": online,
        "policy": policy(&queue.policies.user),
        "operator_policy": policy(&queue.policies.operator),
        "effective_policy_definition": queue.policies.definition(),
    }));
    let Some(led) = led else { return row };
    row.insert("leader".to_owned(), node.into());
    if extent == Extent::Identity {
        return row;
    }
    led.row.lengths.write(&mut row);
    if extent == Extent::Totals {
        return row;
    }
    // Clients take its absence for a queue that was never used.
    if !led.row.messages.is_empty() {
        let mut messages = fields(led.row.messages.to_json());
        // What only channels count.
        messages.retain(|name, _| {
            !["confirm", "return_", "drop_"]
                .iter()
                .any(|other| name.starts_with(other))
        });
        row.insert("message_stats".to_owned(), messages.into());
    }
    let (lengths, gauges) = (&led.row.lengths.now, &led.row.gauges);
    let bytes = gauges.message_bytes_ready + gauges.message_bytes_unacknowledged;
    let of_durable = |figure: u64| if queue.is_transient() { 0 } else { figure };
    for (name, value) in [
        ("messages_delayed", gauges.messages_delayed),
        ("messages_dlx", gauges.messages_dlx),
        ("messages_persistent", of_durable(lengths.messages)),
        ("messages_ram", gauges.messages_ram),
        ("message_bytes", bytes),
        ("message_bytes_ready", gauges.message_bytes_ready),
        ("message_bytes_unacknowledged", gauges.message_bytes_unacknowledged),
        ("message_bytes_persistent", of_durable(bytes)),
        ("message_bytes_ram", gauges.message_bytes_ram),
        ("memory", gauges.memory),
        ("consumers", gauges.consumers),
    ] {
        row.insert(name.to_owned(), value.into());
    }
    if gauges.consumers > 0 {
        row.insert("consumer_utilisation".to_owned(), json!(led.row.utilisation));
        row.insert("consumer_capacity".to_owned(), json!(led.row.utilisation));
    }
    if led.row.idle_since_ms > 0 {
        row.insert("idle_since".to_owned(), utc(led.row.idle_since_ms).into());
    }
    let consumers = leader.map_or(&[][..], |leader| &leader.consumers);
    let exclusive = consumers.iter().find(|consumer| consumer.exclusive);
    let active = consumers
        .iter()
        .find(|consumer| !consumer.waits && queue.settings.single_active_consumer);
    for (name, consumer) in [
        ("exclusive_consumer_tag", exclusive),
        ("single_active_consumer_tag", active),
    ] {
        let tag = consumer.map_or("", |consumer| consumer.tag.as_str());
        row.insert(name.to_owned(), or_null(tag));
    }
    row
}

pub(super) async fn put(api: Rc<Api>, call: Call) -> Answered {
    let (vhost, name) = (call.name("vhost"), call.name("queue"));
    let fields = call.fields()?;
    let picture = api.admin.picture();
    picture.vhost(vhost).ok_or_else(|| Answer::missing("vhost_not_found"))?;
    let node = fields.text("node")?;
    if !node.is_empty() && !api.admin.nodes().values().any(|known| known == node) {
        return Err(Answer::bad_request(format!("Node {node} is not a cluster member")));
    }
    let is_new = picture.queue(vhost, name).is_none();
    let declare = Method::QueueDeclare {
        queue: short(name)?,
        passive: false,
        durable: fields.flag("durable")?,
        exclusive: false,
        auto_delete: fields.flag("auto_delete")?,
        no_wait: false,
        arguments: from_json(&fields.object("arguments")?).map_err(Answer::bad_request)?,
    };
    let mut client = api.client(&call, vhost).await?;
    client.ask(&declare).await?;
    client.close().await?;
    if is_new && !node.is_empty() {
        let request = Request::TransferLeadership {
            vhost: vhost.to_owned(),
            queue: name.to_owned(),
            node: node.to_owned(),
        };
        // The queue is there, wherever it is led from.
        if let Err(failure) = api.admin.perform(request).await {
            tracing::info!(
                vhost,
                queue = name,
                node,
                reason = failure.text,
                "a new queue is led from another node"
            );
        }
    }
    api.look_again().await;
    Ok(Answer::put(is_new))
}

pub(super) async fn delete(api: Rc<Api>, call: Call) -> Answered {
    let queue = known(&api.admin.picture(), &call)?;
    let delete = Method::QueueDelete {
        queue: short(&queue.name)?,
        if_unused: call.is_set("if-unused"),
        if_empty: call.is_set("if-empty"),
        no_wait: false,
    };
    api.ask(&call, &delete).await?;
    Ok(Answer::done())
}

pub(super) async fn purge(api: Rc<Api>, call: Call) -> Answered {
    let queue = known(&api.admin.picture(), &call)?;
    let queue = short(&queue.name)?;
    api.ask(&call, &Method::QueuePurge { queue, no_wait: false }).await?;
    Ok(Answer::done())
}

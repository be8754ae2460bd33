//! Serves the tool that makes a backup: lists what there is to copy, and passes its steps to the
//! queues' leaders. `warren_machines::backup` decides the steps.

use std::time::Duration;

use bytes::Bytes;
use prost::Message as _;
use serde::Serialize;
use serde_json::Value;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};
use warren_api::{BackupCall, Cause};
use warren_cluster::NodeId;
use warren_cluster::transport::AdminAnswer;
use warren_directory::clock::{self, node_time_ms};
use warren_directory::directory::Inbound;
use warren_machines::backup::{Reply, STALL_TIMEOUT_MS, Step, StepRequest};
use warren_machines::metadata::{Change, Kind, Queue, QueuePurpose};
use warren_proto::GroupId;
use warren_proto::backup::{self, Header, Record, Role, record};

use crate::definitions::export;
use crate::local;
use crate::local::Question;
use crate::topology::settings;
use crate::{Broker, Failure, NODES_TIMEOUT, Rows, json};

pub(crate) mod restore;

pub(crate) fn register(_handlers: &mut warren_api::Handlers, _broker: &crate::Broker) {}

/// How long a queue may take to read or write a part. It leaves the tool time for another attempt.
const STEP_TIMEOUT: Duration = Duration::from_millis(STALL_TIMEOUT_MS / 2);
/// The pause before a question is repeated that a full link has refused.
const PAUSE: Duration = Duration::from_millis(50);

/// The cluster's time. Without one, the deadlines in a backup would mean nothing, and neither a
/// backup nor a restore runs.
fn agreed_ms() -> Result<u64, Failure> {
    let text = "most nodes' clocks do not agree on the time: start the nodes that are down, or set the wrong clock and \
                restart its node";
    clock::cluster_time_ms().ok_or_else(|| Failure::new(Cause::Failed, text))
}

/// Answers the tool's calls until it disconnects.
pub(crate) async fn backup(broker: &Broker, vhost: Option<String>, tool: &mut AdminAnswer) -> Rows {
    greet(broker, tool).await?;
    while let Some(call) = tool.receive_data().await {
        match serde_json::from_slice(&call)
            .map_err(|error| Failure::new(Cause::Usage, error.to_string()))?
        {
            BackupCall::List => list_for_backup(broker, vhost.as_deref(), tool).await?,
            BackupCall::Ask(ask) => ask_leaders(broker, ask, tool).await?,
        }
    }
    Ok(Vec::new())
}

/// Tells the tool where it can go on if this node fails.
async fn greet(broker: &Broker, tool: &AdminAnswer) -> Result<(), Failure> {
    let catalog = broker.view.catalog();
    let addresses: Vec<String> = catalog
        .nodes()
        .map(|(_, node)| node.address.clone())
        .collect();
    tool.send_row(json(&(catalog.cluster_id(), addresses)))
        .await
        .map_err(|_| tool_is_gone())?;
    if broker.directory.is_metadata_caught_up() {
        Ok(())
    } else {
        Err(Failure::new(
            Cause::Unavailable,
            "the node is waiting for its cluster",
        ))
    }
}

async fn list_for_backup(
    broker: &Broker,
    vhost: Option<&str>,
    tool: &AdminAnswer,
) -> Result<(), Failure> {
    // A node that lags or was cut off would leave queues out.
    broker.submit_rows(Change::NoOp).await?;
    let catalog = broker.view.catalog();
    let mut definitions = export::for_backup(&catalog, &broker.info.cluster);
    if let Some(vhost) = vhost {
        settings::known_vhost(broker, vhost)?;
        keep_vhost(&mut definitions, vhost);
    }
    let mut queues: Vec<_> = catalog.all_queues().collect();
    queues.retain(|queue| queue.durable && vhost.is_none_or(|vhost| *queue.vhost == *vhost));
    queues.sort_by_key(|queue| role(queue));
    let (groups, queues): (Vec<GroupId>, _) = queues
        .iter()
        .map(|queue| (queue.group, listed(queue)))
        .unzip();
    let version = broker.view.catalog().format_version().into();
    let header = Header {
        version,
        time_ms: agreed_ms()?,
        definitions: definitions.to_string(),
        queues,
    };
    send(
        tool,
        &groups,
        &Record {
            kind: Some(record::Kind::Header(header)),
        }
        .encode_to_vec(),
    )
    .await
}

async fn ask_leaders(broker: &Broker, ask: StepRequest, tool: &AdminAnswer) -> Result<(), Failure> {
    // The backup snapshots keep settled messages on the disks.
    if ask.step != Step::Release
        && let Some((node, _)) = broker
            .alarms
            .nodes_with_alarms()
            .iter()
            .find(|(_, alarms)| alarms.disk)
    {
        return Err(Failure::new(
            Cause::Temporary,
            format!("node {} has a disk alarm", broker.name_of(*node)),
        ));
    }
    let question = Question::Backup(ask.clone());
    let (rows, record) = match ask.node {
        Some(node) => ask_node(broker, node, &question).await.unwrap_or_default(),
        None => (broker.rows_of_all(question).await, Bytes::new()),
    };
    let answers = rows
        .iter()
        .filter_map(|row| serde_json::from_str(row).ok())
        .collect();
    send(
        tool,
        &Reply {
            answers,
            deleted: deleted_among(broker, ask.groups).await?,
        },
        &record,
    )
    .await
}

async fn deleted_among(broker: &Broker, mut groups: Vec<GroupId>) -> Result<Vec<GroupId>, Failure> {
    let is_unknown = |group: &GroupId| broker.view.queue_by_group(*group).is_none();
    groups.retain(is_unknown);
    if !groups.is_empty() {
        // The tool may have learned of them from a node that is ahead of this one.
        broker.submit_rows(Change::NoOp).await?;
        groups.retain(is_unknown);
    }
    Ok(groups)
}

/// Passes a step to the local replicas. Returns a row for each that leads, and the record that
/// was read.
pub(crate) async fn back_up_here(broker: &Broker, ask: &StepRequest) -> (Vec<String>, Bytes) {
    broker
        .directory
        .renew_backup_lease(ask.backup, node_time_ms());
    let asked = ask.groups.iter().filter_map(|group| {
        let (answer, answered) = oneshot::channel();
        // The mailbox bound can be ignored: a backup waits for the answer before its next step.
        broker
            .directory
            .group_mailbox(*group)?
            .force_send(Inbound::Backup {
                id: ask.backup,
                step: ask.step,
                answer,
            });
        Some(answered)
    });
    let deadline = Instant::now() + STEP_TIMEOUT;
    let (mut rows, mut record) = (Vec::new(), Bytes::new());
    for answered in asked.collect::<Vec<_>>() {
        if let Ok(Ok((answer, data))) = timeout_at(deadline, answered).await {
            rows.push(json(&answer));
            record = data;
        }
    }
    (rows, record)
}

/// Asks one node until it answers. Returns `None` if it goes down or takes too long.
async fn ask_node(
    broker: &Broker,
    node: NodeId,
    question: &Question,
) -> Option<(Vec<String>, Bytes)> {
    if node == broker.directory.node() {
        return Some(local::answer_with_data(broker, question).await);
    }
    let mut round = crate::peers::Round::begin(broker);
    let deadline = Instant::now() + STEP_TIMEOUT;
    while Instant::now() < deadline && broker.running_ids().contains(&node) {
        let is_sent = round.send(node, &json(question));
        let wait = if is_sent { NODES_TIMEOUT } else { PAUSE };
        if let Some((_, answer)) = round.next_answer(Instant::now() + wait).await {
            return Some((answer.rows, answer.data));
        }
    }
    None
}

async fn send(
    tool: &AdminAnswer,
    answer: &(impl Serialize + Sync),
    record: &[u8],
) -> Result<(), Failure> {
    tool.send_data([json(answer).as_bytes(), b"\n", record].concat().into())
        .await
        .map_err(|_| tool_is_gone())
}

fn tool_is_gone() -> Failure {
    Failure::new(Cause::Unavailable, "the tool has disconnected")
}

fn role(queue: &Queue) -> Role {
    match queue.purpose {
        QueuePurpose::Ordinary if queue.kind == Kind::Stream => Role::Stream,
        // A backup waits until an ended queue is gone, and finds its dead letters in their targets.
        QueuePurpose::Ordinary | QueuePurpose::Ended => Role::Queue,
        QueuePurpose::DelayedMessages => Role::Delays,
        QueuePurpose::RecentHistory => Role::History,
        QueuePurpose::ProtocolStore => Role::Store,
    }
}

/// The queue as a backup's header lists it, without its number of messages.
fn listed(queue: &Queue) -> backup::Queue {
    backup::Queue {
        vhost: queue.vhost.to_string(),
        name: queue.name.to_string(),
        role: role(queue).into(),
        messages: 0,
    }
}

/// Removes from a cluster's definitions all that does not belong to `vhost`, which includes the
/// users.
fn keep_vhost(definitions: &mut Value, vhost: &str) {
    keep(definitions, |section, entry| {
        entry[if section == "vhosts" { "name" } else { "vhost" }] == vhost
    });
}

/// Keeps the entries of the definitions for which `is_wanted` returns true. It gets the name of the
/// entry's section.
fn keep(definitions: &mut Value, is_wanted: impl Fn(&str, &Value) -> bool) {
    for (section, entries) in definitions.as_object_mut().into_iter().flatten() {
        if let Value::Array(entries) = entries {
            entries.retain(|entry| is_wanted(section, entry));
        }
    }
}

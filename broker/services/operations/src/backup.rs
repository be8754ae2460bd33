//! Serves the tool that makes a backup: lists what there is to copy, and passes its steps to the
//! queues' leaders. `warren_machines::backup` decides the steps.
//!
//! A backup and a restore exchange binary items with the tool while they run: see [`ToolStream`].

use std::time::Duration;

use prost::Message as _;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};
use warren_api::{
    Access, Caller, Cause, Details, Effect, EncodedAnswer, Failure, Handlers, Operation, Scope,
    encode_query, json,
};
use warren_cluster::NodeId;
use warren_directory::clock::{self, node_time_ms};
use warren_directory::directory::Inbound;
use warren_machines::backup::{Reply, STALL_TIMEOUT_MS, Step, StepRequest};
use warren_machines::metadata::{Change, Kind, Queue, QueuePurpose};
use warren_proto::GroupId;
use warren_proto::backup::{self, Header, Record, Role, record};

pub use self::tool::{Greeting, ToolStream};
use crate::Broker;
use crate::definitions::export;
use crate::peers::{self, NODES_TIMEOUT, Patience, Round};
use crate::topology::known_vhost;

mod document;
pub mod restore;
mod tool;

/// The name of the query that asks a node to perform a [`StepRequest`].
const STEP_QUERY: &str = "backup";
/// How long a queue may take to read or write a part. It leaves the tool time for another attempt.
const STEP_TIMEOUT: Duration = Duration::from_millis(STALL_TIMEOUT_MS / 2);
/// The pause before a query is repeated that a full link has refused.
const RESEND_DELAY: Duration = Duration::from_millis(50);

pub(crate) fn register(handlers: &mut Handlers, broker: &Broker) {
    handlers.add::<Backup>(broker);
    handlers.add::<restore::Restore>(broker);

    let broker = broker.clone();
    handlers.add_encoded_query(STEP_QUERY, move |request| {
        Box::pin(perform_step_here(broker.clone(), request))
    });
}

/// Answers the [`BackupCall`]s of the tool until it has finished or disconnects.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct Backup {
    /// Only this virtual host.
    pub vhost: Option<String>,
    /// Whether this is the tool's second call, in which it only renews the backup snapshots.
    #[serde(default)]
    pub only_renews: bool,
    #[serde(skip)]
    pub tool: ToolStream,
}

/// An item that the tool sends during a backup, as JSON.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum BackupCall {
    /// The answer is the groups of the durable queues, and a header that lists the same queues.
    List,
    /// The answer is a [`Reply`], and the part that the step has read.
    Ask(StepRequest),
    /// The tool has the whole backup. The node ends the call without an answer.
    Finish,
}

impl Operation for Backup {
    const NAME: &str = "backup";
    const ACCESS: Access = Access::ClusterSecret;
    /// A node that lags refuses at once, so that the tool goes on with another.
    const WAITS_FOR_METADATA: bool = false;
    type Reply = ();
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::one_or_visible(self.vhost.as_deref())
    }

    /// A backup changes nothing. It is in the audit trail because it copies all messages, and the
    /// hashes of all passwords.
    fn effect(&self) -> Effect {
        if self.only_renews {
            Effect::Reads
        } else {
            Effect::Changes(Details::new())
        }
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<(), Failure> {
        let tool = &self.tool;
        tool.greet(broker).await?;

        while let Some(item) = tool.receive().await {
            let call = serde_json::from_slice(&item)
                .map_err(|error| Failure::new(Cause::Usage, error.to_string()))?;
            let is_renewal = matches!(&call, BackupCall::Ask(ask) if ask.step == Step::Renew);
            if self.only_renews && !is_renewal {
                return Err(Failure::new(Cause::Usage, "this call only renews"));
            }

            match call {
                BackupCall::List => send_header(broker, self.vhost.as_deref(), tool).await?,
                BackupCall::Ask(request) => ask_leaders(broker, request, tool).await?,
                BackupCall::Finish => return Ok(()),
            }
        }
        Err(tool::unfinished())
    }
}

async fn send_header(
    broker: &Broker,
    vhost: Option<&str>,
    tool: &ToolStream,
) -> Result<(), Failure> {
    // A node that lags or was cut off would leave queues out.
    broker.submit(Change::NoOp).await?;
    let catalog = broker.catalog();

    let mut definitions = export::for_backup(&catalog, &broker.info.cluster);
    let mut queues: Vec<_> = catalog.all_queues().collect();
    queues.retain(|queue| queue.durable);
    if let Some(vhost) = vhost {
        known_vhost(broker, vhost)?;
        document::keep_vhost(&mut definitions, vhost);
        queues.retain(|queue| *queue.vhost == *vhost);
    }
    queues.sort_by_key(|queue| role(queue));

    let groups: Vec<GroupId> = queues.iter().map(|queue| queue.group).collect();
    let header = Header {
        version: catalog.format_version().into(),
        time_ms: cluster_time_ms()?,
        definitions: definitions.to_string(),
        queues: queues.iter().map(|queue| header_entry(queue)).collect(),
    };
    let record = Record {
        kind: Some(record::Kind::Header(header)),
    };
    tool.send(&groups, &record.encode_to_vec()).await
}

/// Passes a step to the leaders of its queues, and their answers to the tool.
async fn ask_leaders(
    broker: &Broker,
    request: StepRequest,
    tool: &ToolStream,
) -> Result<(), Failure> {
    // The backup snapshots keep settled messages on the disks.
    if request.step != Step::Release {
        check_no_disk_alarm(broker)?;
    }

    let query = encode_query(STEP_QUERY, &request);
    let answer = match request.node {
        Some(node) => ask_node(broker, node, &query).await.unwrap_or_default(),
        None => ask_all_nodes(broker, query).await,
    };
    let reply = Reply {
        answers: peers::decode_rows(answer.rows).await,
        deleted: deleted_among(broker, request.groups).await?,
    };
    tool.send(&reply, &answer.data).await
}

fn check_no_disk_alarm(broker: &Broker) -> Result<(), Failure> {
    for (node, alarms) in broker.alarms.nodes_with_alarms() {
        if alarms.disk {
            let text = format!("node {} has a disk alarm", broker.name_of(node));
            return Err(Failure::new(Cause::Temporary, text));
        }
    }
    Ok(())
}

/// Asks one node until it answers. Returns `None` if it goes down or takes too long.
async fn ask_node(broker: &Broker, node: NodeId, query: &str) -> Option<EncodedAnswer> {
    if node == broker.own_id() {
        return peers::answer_here(broker, query).await;
    }

    let mut round = Round::begin(broker);
    let deadline = Instant::now() + STEP_TIMEOUT;
    while Instant::now() < deadline && broker.running_ids().contains(&node) {
        let is_sent = round.send(node, query);
        let wait = if is_sent { NODES_TIMEOUT } else { RESEND_DELAY };
        if let Some((_, answer)) = round.next_answer(Instant::now() + wait).await {
            return Some(answer);
        }
    }
    None
}

/// The rows of all nodes that answer in time. A step for all nodes reads no part.
async fn ask_all_nodes(broker: &Broker, query: String) -> EncodedAnswer {
    let mut all = EncodedAnswer::default();
    for (_, rows) in peers::ask_encoded(broker, query, Patience::Usual).await {
        all.rows.extend(rows);
    }
    all
}

/// Passes a step to the local replicas. The answer has a row for each that leads, and the part that
/// was read.
async fn perform_step_here(broker: Broker, request: StepRequest) -> EncodedAnswer {
    let directory = &broker.directory;
    directory.renew_backup_lease(request.backup, node_time_ms());

    let mut pending = Vec::new();
    for group in request.groups {
        let Some(mailbox) = directory.group_mailbox(group) else {
            continue;
        };
        let (result_tx, result_rx) = oneshot::channel();
        // The mailbox bound can be ignored: a backup waits for the answer before its next step.
        mailbox.force_send(Inbound::Backup {
            id: request.backup,
            step: request.step,
            answer: result_tx,
        });
        pending.push(result_rx);
    }

    let deadline = Instant::now() + STEP_TIMEOUT;
    let mut answer = EncodedAnswer::default();
    for result_rx in pending {
        if let Ok(Ok((result, part))) = timeout_at(deadline, result_rx).await {
            answer.rows.push(json::write(&result));
            answer.data = part;
        }
    }
    answer
}

/// Those of the groups whose queues are certainly deleted.
async fn deleted_among(broker: &Broker, mut groups: Vec<GroupId>) -> Result<Vec<GroupId>, Failure> {
    let is_unknown = |group: &GroupId| broker.view.queue_by_group(*group).is_none();
    groups.retain(is_unknown);
    if !groups.is_empty() {
        // The tool may have learned of them from a node that is ahead of this one.
        broker.submit(Change::NoOp).await?;
        groups.retain(is_unknown);
    }
    Ok(groups)
}

/// The cluster's time. Without one, the deadlines in a backup would mean nothing, and neither a
/// backup nor a restore runs.
fn cluster_time_ms() -> Result<u64, Failure> {
    let text = "most nodes' clocks do not agree on the time: start the nodes that are down, or set \
                the wrong clock and restart its node";
    clock::cluster_time_ms().ok_or_else(|| Failure::new(Cause::Failed, text))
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
fn header_entry(queue: &Queue) -> backup::Queue {
    backup::Queue {
        vhost: queue.vhost.to_string(),
        name: queue.name.to_string(),
        role: role(queue).into(),
        messages: 0,
    }
}

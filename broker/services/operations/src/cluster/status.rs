//! The state of each replica of a queue, of a stream, or of the metadata.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Number;
use warren_api::{Access, Caller, Effect, Failure, Handlers, Operation, Row, Scope};
use warren_directory::directory::Replica;
use warren_machines::metadata::{GROUP_ID, Kind};
use warren_proto::{GroupId, NodeId};

use super::lookup::any_queue;
use super::replicas::{leader_of, replica_on, replicas_of_group};
use crate::Broker;

pub(super) fn register(handlers: &mut Handlers, broker: &Broker) {
    handlers.add::<QuorumStatus>(broker);
    handlers.add::<DescribeQueueReplicas>(broker);
    handlers.add::<MetadataStoreStatus>(broker);
    handlers.add::<StreamStatus>(broker);
}

/// The Raft state of one replica, under the headings of rabbitmq-queues.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct ReplicaStatusRow {
    #[serde(rename = "Node Name")]
    pub node: String,
    /// The replica's role, such as `leader` or `follower`. It is `noproc` if the replica does not
    /// answer, and begins with `crashed:` if it has crashed.
    #[serde(rename = "Raft State")]
    pub raft_state: String,
    #[serde(rename = "Membership")]
    pub membership: RaftMembership,
    #[serde(rename = "Last Log Index")]
    pub last_log_index: ReplicaNumber,
    #[serde(rename = "Last Written")]
    pub last_written: ReplicaNumber,
    #[serde(rename = "Last Applied")]
    pub last_applied: ReplicaNumber,
    #[serde(rename = "Commit Index")]
    pub commit_index: ReplicaNumber,
    /// It is -1 if the replica has no snapshot.
    #[serde(rename = "Snapshot Index")]
    pub snapshot_index: ReplicaNumber,
    #[serde(rename = "Term")]
    pub term: ReplicaNumber,
    /// The format version that the cluster has agreed on.
    #[serde(rename = "Machine Version")]
    pub machine_version: ReplicaNumber,
}

impl Row for ReplicaStatusRow {
    fn name(&self) -> &str {
        &self.node
    }

    /// The operation's own scope has the queue's virtual host.
    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }
}

/// Whether a replica has a vote.
#[derive(Clone, Copy, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum RaftMembership {
    Voter,
    /// It gets a vote once it has caught up.
    Promotable,
    NonVoter,
}

/// A number that a replica reports, or what stands in its place if the replica does not answer.
#[derive(Clone, Serialize, Deserialize, JsonSchema)]
#[serde(untagged)]
pub enum ReplicaNumber {
    Known(Number),
    /// The HTTP API has an empty text for an unknown number.
    Blank(String),
    /// The command line gets null for an unknown number.
    Unknown,
}

/// Shows the replicas of a queue as rabbitmq-queues does.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct QuorumStatus {
    pub vhost: String,
    pub queue: String,
}

impl Operation for QuorumStatus {
    const NAME: &str = "quorum_status";
    const ACCESS: Access = Access::ClusterSecret;
    type Reply = Vec<ReplicaStatusRow>;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<Self::Reply, Failure> {
        let queue = any_queue(broker, &self.vhost, &self.queue)?;
        Ok(status_rows(broker, queue.group, queue.nodes(), ReplicaNumber::Unknown).await)
    }
}

/// Shows the replicas of a queue.
#[derive(Deserialize, JsonSchema)]
pub struct DescribeQueueReplicas {
    pub vhost: String,
    pub queue: String,
}

impl Operation for DescribeQueueReplicas {
    const NAME: &str = "describe_queue_replicas";
    const ACCESS: Access = Access::Management;
    type Reply = Vec<ReplicaStatusRow>;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<Self::Reply, Failure> {
        let queue = any_queue(broker, &self.vhost, &self.queue)?;
        let blank = ReplicaNumber::Blank(String::new());
        Ok(status_rows(broker, queue.group, queue.nodes(), blank).await)
    }
}

/// Shows the replicas of the cluster's metadata.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct MetadataStoreStatus {}

impl Operation for MetadataStoreStatus {
    const NAME: &str = "metadata_store_status";
    const ACCESS: Access = Access::ClusterSecret;
    const WAITS_FOR_METADATA: bool = false;
    type Reply = Vec<ReplicaStatusRow>;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<Self::Reply, Failure> {
        let nodes: Vec<NodeId> = broker.nodes().into_keys().collect();
        Ok(status_rows(broker, GROUP_ID, &nodes, ReplicaNumber::Unknown).await)
    }
}

/// A row for each of the `nodes` on which the group's replicas are placed. `unknown` stands for the
/// numbers that a replica has not reported.
async fn status_rows(
    broker: &Broker,
    group: GroupId,
    nodes: &[NodeId],
    unknown: ReplicaNumber,
) -> Vec<ReplicaStatusRow> {
    let replicas = replicas_of_group(broker, group).await;
    let format_version = u64::from(broker.catalog().format_version());
    let shown = |number: Option<u64>| match number {
        Some(number) => ReplicaNumber::Known(number.into()),
        None => unknown.clone(),
    };

    let mut rows = Vec::new();
    for &node in nodes {
        let replica = replica_on(&replicas, node);
        let last_index = replica.and_then(|replica| replica.last_index);
        let snapshot_index = match replica.and_then(|replica| replica.snapshot_index) {
            Some(0) => ReplicaNumber::Known(Number::from(-1)),
            index => shown(index),
        };
        rows.push(ReplicaStatusRow {
            node: broker.name_of(node),
            raft_state: raft_state(replica),
            membership: membership(&replicas, node),
            last_log_index: shown(last_index),
            last_written: shown(last_index),
            last_applied: shown(replica.and_then(|replica| replica.applied)),
            commit_index: shown(replica.and_then(|replica| replica.commit)),
            snapshot_index,
            term: shown(replica.and_then(|replica| replica.term)),
            machine_version: shown(replica.map(|_| format_version)),
        });
    }
    rows
}

fn raft_state(replica: Option<&Replica>) -> String {
    let Some(replica) = replica else {
        return "noproc".to_owned();
    };
    match &replica.crash {
        Some(crash) => format!("crashed: {crash}"),
        None => replica.role.clone(),
    }
}

/// Without a leader, only the placement is known, so each placed replica counts as a voter.
fn membership(replicas: &[Replica], node: NodeId) -> RaftMembership {
    if let Some(leader) = leader_of(replicas) {
        if leader.learners.contains(&node) {
            return RaftMembership::Promotable;
        }
        if !leader.voters.is_empty() && !leader.voters.contains(&node) {
            return RaftMembership::NonVoter;
        }
    }

    // A replica that may have lost its log has no vote until it has caught up.
    if replica_on(replicas, node).is_some_and(|replica| replica.may_have_lost_log) {
        RaftMembership::Promotable
    } else {
        RaftMembership::Voter
    }
}

/// Shows the replicas of a stream as rabbitmq-streams does.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct StreamStatus {
    pub vhost: String,
    pub queue: String,
}

/// One replica of a stream. Its numbers are null if it does not answer.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct StreamReplicaRow {
    pub role: StreamReplicaRole,
    pub node: String,
    /// The replica's Raft term.
    pub epoch: Option<u64>,
    /// The offset of the last message; -1 before the first one.
    pub offset: Option<i64>,
    /// Equal to `offset`, because a message gets its offset only when it is committed.
    pub committed_offset: Option<i64>,
    /// Equal to `offset`.
    pub committed_chunk_id: Option<i64>,
    pub first_offset: Option<u64>,
    /// The number of consumers. All of them read from the writer.
    pub readers: Option<u64>,
    /// Always 1.
    pub segments: Option<u64>,
}

impl Row for StreamReplicaRow {
    fn name(&self) -> &str {
        &self.node
    }

    /// The operation's own scope has the stream's virtual host.
    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }
}

#[derive(Clone, Copy, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum StreamReplicaRole {
    /// The replica leads the stream.
    Writer,
    #[default]
    Replica,
}

impl Operation for StreamStatus {
    const NAME: &str = "stream_status";
    const ACCESS: Access = Access::ClusterSecret;
    const WAITS_FOR_METADATA: bool = false;
    type Reply = Vec<StreamReplicaRow>;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<Self::Reply, Failure> {
        let queue = any_queue(broker, &self.vhost, &self.queue)?;
        if queue.kind != Kind::Stream {
            let text = format!("{} is not a stream", queue.resource());
            return Err(Failure::invalid(text));
        }

        let replicas = replicas_of_group(broker, queue.group).await;
        let rows = queue
            .replicas()
            .iter()
            .map(|&node| stream_row(broker.name_of(node), replica_on(&replicas, node)));
        Ok(rows.collect())
    }
}

fn stream_row(node: String, replica: Option<&Replica>) -> StreamReplicaRow {
    let mut row = StreamReplicaRow {
        node,
        ..StreamReplicaRow::default()
    };
    let Some(replica) = replica else {
        return row;
    };

    row.epoch = replica.term;
    row.segments = Some(1);
    if replica.role == "leader" {
        row.role = StreamReplicaRole::Writer;
        row.readers = Some(replica.gauges.consumers);
    } else {
        row.readers = Some(0);
    }
    if let Some((first_offset, next_offset)) = replica.offsets {
        row.first_offset = Some(first_offset);
        row.offset = Some(next_offset.cast_signed() - 1);
        row.committed_offset = row.offset;
        row.committed_chunk_id = row.offset;
    }
    row
}

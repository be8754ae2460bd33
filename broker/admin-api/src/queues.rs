//! The rows and filters of queue listings.

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::Arguments;

/// Which queues are listed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Which {
    /// Queues that have a leader.
    Online,
    /// Queues that have no leader.
    Offline,
    /// Queues whose leader is on the node that is called.
    Local,
}

/// One queue in a listing. Columns without a value are empty strings.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct QueueRow {
    pub name: String,
    pub durable: bool,
    pub auto_delete: bool,
    pub exclusive: bool,
    pub arguments: Arguments,
    /// `classic`, `quorum` or `stream`, as it was declared.
    pub r#type: String,
    pub policy: String,
    pub operator_policy: String,
    pub effective_policy_definition: Map<String, Value>,
    /// The queue's stand-in for an Erlang pid: `<node.id>`, with the leader's node and the queue's id.
    pub pid: String,
    /// The connection that an exclusive queue belongs to.
    pub owner_pid: String,
    /// The channel and the tag of an exclusive consumer.
    pub exclusive_consumer_pid: String,
    pub exclusive_consumer_tag: String,
    pub messages_ready: u64,
    pub messages_unacknowledged: u64,
    /// Requeued messages that wait for their retry delay.
    pub messages_delayed: u64,
    /// Dead letters on their way to their exchange.
    pub messages_dlx: u64,
    /// The sum of ready, unacknowledged and delayed messages and pending dead letters.
    pub messages: u64,
    /// Messages that survive a restart of their node: all messages of a durable queue, whatever their delivery mode.
    pub messages_persistent: u64,
    /// Messages whose bodies the leader has in memory; empty for streams.
    pub messages_ram: Value,
    pub messages_ready_ram: Value,
    pub messages_unacknowledged_ram: Value,
    /// Stored bytes: bodies, properties, and the names of exchange and routing key.
    pub message_bytes: u64,
    pub message_bytes_ready: u64,
    pub message_bytes_unacknowledged: u64,
    pub message_bytes_persistent: u64,
    pub message_bytes_ram: Value,
    /// The timestamp property of the oldest message, in seconds.
    pub head_message_timestamp: Value,
    /// Log entries that the leader has read from disk since it started, and messages written since the queue was declared.
    pub disk_reads: u64,
    pub disk_writes: u64,
    pub consumers: u64,
    /// The fraction of time in which messages did not have to wait for a consumer: a moving average, 0 to 1.
    pub consumer_utilisation: f64,
    pub consumer_capacity: f64,
    /// Memory that the leader's node uses for the queue, including cached bodies, in bytes.
    pub memory: u64,
    /// `running`, `partitioned` (the leader cannot serve the clients of some node), `minority` (no leader can be
    /// elected), `crashed` (most replicas have crashed), or `down`.
    pub state: String,
    /// Why a replica has crashed: the log entry and the reason. Empty if none has.
    pub crash_reason: String,
    /// The name of the leader's node; empty while the queue has no leader.
    pub leader: String,
    pub members: Vec<String>,
    pub online: Vec<String>,
    /// For scripts that monitor mirrored queues: the followers, and in the next field the online followers. Both are
    /// empty unless the request names mirror columns.
    pub mirror_pids: Vec<String>,
    pub synchronised_mirror_pids: Vec<String>,
    /// Copies of `mirror_pids` and `synchronised_mirror_pids`, under the names that earlier versions of RabbitMQ use.
    pub slave_pids: Vec<String>,
    pub synchronised_slave_pids: Vec<String>,
}

impl QueueRow {
    /// Columns that come from the metadata. For the others the leaders must be asked.
    const METADATA_COLUMNS: [&str; 11] = [
        "name",
        "durable",
        "auto_delete",
        "exclusive",
        "arguments",
        "type",
        "policy",
        "operator_policy",
        "effective_policy_definition",
        "owner_pid",
        "members",
    ];
    /// Columns for which a queue's leader has to scan its messages.
    const DETAIL_COLUMNS: [&str; 6] = [
        "messages_ram",
        "messages_ready_ram",
        "messages_unacknowledged_ram",
        "message_bytes_ram",
        "head_message_timestamp",
        "memory",
    ];

    /// Whether a request with these columns has to ask the queues' leaders.
    pub fn asks_leaders(columns: &[String]) -> bool {
        columns.iter().any(|column| !Self::METADATA_COLUMNS.contains(&column.as_str()))
    }

    /// Fills in RabbitMQ's columns for mirrored queues, with the queue's followers as its mirrors.
    pub fn with_mirrors(self) -> Self {
        let mirrors = |nodes: &[String]| -> Vec<String> {
            let others = nodes.iter().filter(|node| **node != self.leader);
            others.map(|node| format!("<{node}>")).collect()
        };
        let (all, online) = (mirrors(&self.members), mirrors(&self.online));
        Self {
            mirror_pids: all.clone(),
            synchronised_mirror_pids: online.clone(),
            slave_pids: all,
            synchronised_slave_pids: online,
            ..self
        }
    }

    /// Whether the queues' leaders have to scan their messages for these columns.
    pub fn asks_in_detail(columns: &[String]) -> bool {
        columns.iter().any(|column| Self::DETAIL_COLUMNS.contains(&column.as_str()))
    }
}

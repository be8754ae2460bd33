//! Lists and purges the message groups of a queue.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use warren_api::{Access, Caller, Cause, Effect, Failure, Handlers, Operation, Query, Row, Scope};
use warren_directory::clock;
use warren_machines::metadata::Queue;
use warren_machines::queue::{ListedMessageGroup, MessageGroupList};
use warren_model::message::group_key::normalize_group_key;
use warren_proto::GroupId;
use warren_proto::record::RemovalReason;

use super::removal::MessagesRemoved;
use super::{check_readable, existing_queue};
use crate::cluster::replicas::{leader_of, replicas_of_group};
use crate::{Broker, peers, protocols};

/// How many message groups are listed, unless the request says otherwise.
const COUNT_DEFAULT: usize = 20;
const COUNT_MAX: usize = 10_000;

/// A queue's answer to a step of a purge that has left no message with the key.
const PURGE_COMPLETE: [u8; 1] = [0];

pub(super) fn register(handlers: &mut Handlers, broker: &Broker) {
    handlers.add::<ListMessageGroups>(broker);
    handlers.add_query::<LargestMessageGroups>(broker);
}

/// Lists the largest message groups of a queue. Their keys are parts of messages, so the user needs
/// the permission to read the queue.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct ListMessageGroups {
    pub vhost: String,
    pub queue: String,
    /// How many to list: 20 by default, and at most 10,000.
    pub count: Option<usize>,
}

/// One message group of a queue.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct MessageGroupRow {
    /// Empty for the messages without a key.
    pub key: String,
    /// Set in a last row that stands for no message group. Its `ready` counts the waiting messages
    /// that arrived before the queue's key was set or changed.
    pub is_key_unknown: bool,
    pub ready: u64,
    /// Messages that are delivered, or wait for a delayed retry. Null if the key is unknown.
    pub unsettled: Option<u64>,
    /// The age of the oldest message, in seconds. Null if the key is unknown.
    pub oldest_age_s: Option<u64>,
    /// The tag of the consumer that holds the oldest unacknowledged message, `basic.get`, or
    /// nothing.
    pub consumer: String,
}

impl MessageGroupRow {
    /// `now_s` is the time in seconds since 1970.
    fn new(group: ListedMessageGroup, now_s: u64) -> Self {
        let consumer = match group.consumer {
            Some(tag) if tag.is_empty() => "basic.get".to_owned(),
            Some(tag) => tag,
            None => String::new(),
        };
        Self {
            key: group.key,
            is_key_unknown: false,
            ready: group.ready,
            unsettled: Some(group.unsettled),
            oldest_age_s: Some(now_s.saturating_sub(group.oldest_s)),
            consumer,
        }
    }
}

impl Row for MessageGroupRow {
    fn name(&self) -> &str {
        &self.key
    }

    /// The rows are those of the one queue that the request names, so the request's scope protects
    /// them.
    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }
}

impl Operation for ListMessageGroups {
    const NAME: &str = "list_message_groups";
    const ACCESS: Access = Access::Management;
    type Reply = Vec<MessageGroupRow>;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, caller: &Caller) -> Result<Self::Reply, Failure> {
        let queue = existing_queue(broker, &self.vhost, &self.queue)?;
        check_readable(broker, caller, &queue).await?;
        let count = self.count.unwrap_or(COUNT_DEFAULT);
        if count > COUNT_MAX {
            let text = format!("count must be at most {COUNT_MAX}, not {count}");
            return Err(Failure::invalid(text));
        }
        check_grouped(&queue)?;

        let now_s = clock::now_ms() / 1_000;
        let list = ask_leader(broker, &queue, count).await?;
        let mut rows = Vec::new();
        for group in list.largest {
            if !group.has_outdated_key {
                rows.push(MessageGroupRow::new(group, now_s));
            }
        }
        if list.waiting_with_unknown_key > 0 {
            rows.push(MessageGroupRow {
                key: "(unknown)".to_owned(),
                is_key_unknown: true,
                ready: list.waiting_with_unknown_key,
                ..MessageGroupRow::default()
            });
        }
        Ok(rows)
    }
}

/// Asks for the `count` largest message groups of a queue. Only the leader's node has a row.
#[derive(Serialize, Deserialize)]
struct LargestMessageGroups {
    group: GroupId,
    count: usize,
}

impl Query for LargestMessageGroups {
    const NAME: &str = "message_groups";
    type Row = MessageGroupList;
    type Service = Broker;

    async fn answer(self, broker: &Broker) -> Vec<MessageGroupList> {
        let list = protocols::query_here(broker, self.group, &self.count).await;
        Vec::from_iter(list)
    }
}

/// Asks the queue's leader for its `count` largest message groups, and for what holds its messages
/// back.
pub(super) async fn ask_leader(
    broker: &Broker,
    queue: &Queue,
    count: usize,
) -> Result<MessageGroupList, Failure> {
    let query = LargestMessageGroups {
        group: queue.group,
        count,
    };
    let list = peers::ask_all(broker, &query).await.pop();
    list.ok_or_else(|| {
        let text = "the queue's leader did not answer in time";
        Failure::new(Cause::Temporary, text)
    })
}

/// Removes the waiting messages with this key. The queue does that in steps, between which it does
/// its other work.
///
/// Fails afterwards if messages wait whose keys the queue does not know, because some may have this
/// key.
pub(super) async fn purge(
    broker: &Broker,
    queue: &Queue,
    key: &str,
) -> Result<MessagesRemoved, Failure> {
    check_grouped(queue)?;
    let key = normalize_group_key(key.as_bytes());

    // The queue's answers have no count, so it is taken from the queue's balance.
    let purged_before = purged_so_far(broker, queue).await;
    loop {
        let answer = protocols::call_machine(broker, queue.group, key.as_bytes()).await?;
        if *answer == PURGE_COMPLETE {
            break;
        }
    }
    let count = match (purged_before, purged_so_far(broker, queue).await) {
        (Some(before), Some(after)) => after.checked_sub(before),
        _ => None,
    };

    let unknown = ask_leader(broker, queue, 0).await?.waiting_with_unknown_key;
    if unknown > 0 {
        return Err(Failure::refused(format!(
            "the message group is purged, but the keys of {unknown} other waiting messages are \
             unknown, because they arrived before the queue's key was set or changed. They \
             stay: discard_messages can pick them out"
        )));
    }
    Ok(MessagesRemoved(count))
}

/// How many messages were purged from the queue since its declaration, if its leader answers.
async fn purged_so_far(broker: &Broker, queue: &Queue) -> Option<u64> {
    let replicas = replicas_of_group(broker, queue.group).await;
    Some(leader_of(&replicas)?.balance.gone[RemovalReason::Purged])
}

fn check_grouped(queue: &Queue) -> Result<(), Failure> {
    if queue.settings.grouping.is_some() {
        return Ok(());
    }
    let queue = queue.resource();
    let text = format!("{queue} has no message groups: it needs x-message-group-by, or a policy");
    Err(Failure::invalid(text))
}

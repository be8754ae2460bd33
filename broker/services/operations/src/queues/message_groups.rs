//! Lists and purges the message groups of a queue.

use warren_api::{Cause, MessageGroupRow, Request};
use warren_directory::clock;
use warren_machines::metadata::Queue;
use warren_machines::queue::{ListedMessageGroup, MessageGroupList};
use warren_model::message::group_key::normalize_group_key;

use crate::cluster::listings;
use crate::local::Question;
use crate::protocols;
use crate::{Broker, Failure, Rows, json};

/// How many message groups are listed, unless the request says otherwise.
const LISTED: usize = 20;
const LISTED_MAX: usize = 10_000;

pub(crate) async fn list_message_groups(broker: &Broker, request: &Request) -> Rows {
    let queue = listings::queue(
        broker,
        request.name("vhost"),
        request.name("queue"),
        Cause::Invalid,
    )?;
    let count = request.parse::<Option<usize>>("count")?.unwrap_or(LISTED);
    if count > LISTED_MAX {
        return Err(Failure::invalid(format!(
            "count must be at most {LISTED_MAX}, not {count}"
        )));
    }
    check_grouped(&queue)?;
    let now_s = clock::now_ms() / 1_000;
    let list = message_groups(broker, &queue, count).await?;
    let mut rows: Vec<_> = list
        .largest
        .into_iter()
        .filter(|group| !group.has_outdated_key)
        .map(|group| json(&group_row(group, now_s)))
        .collect();
    if list.waiting_with_unknown_key > 0 {
        rows.push(json(&MessageGroupRow {
            key: "(unknown)".to_owned(),
            is_key_unknown: true,
            ready: list.waiting_with_unknown_key,
            ..MessageGroupRow::default()
        }));
    }
    Ok(rows)
}

/// Asks the queue's leader for its `count` largest message groups, and what holds its messages
/// back.
pub(crate) async fn message_groups(
    broker: &Broker,
    queue: &Queue,
    count: usize,
) -> Result<MessageGroupList, Failure> {
    let found = broker
        .read_all(Question::MessageGroups {
            group: queue.group,
            count,
        })
        .await
        .pop();
    found.ok_or_else(|| {
        Failure::new(
            Cause::Temporary,
            "the queue's leader did not answer in time",
        )
    })
}

/// The queue removes the messages in steps, between which it does its other work. Fails
/// afterwards if messages wait whose keys the queue does not know, because some may have this
/// key.
pub(crate) async fn purge_message_group(broker: &Broker, queue: &Queue, key: &str) -> Rows {
    check_grouped(queue)?;
    let key = normalize_group_key(key.as_bytes());
    while *protocols::call_machine(broker, queue.group, key.as_bytes()).await? != [0] {}

    let list = message_groups(broker, queue, 0).await?;
    if list.waiting_with_unknown_key > 0 {
        return Err(Failure::refused(format!(
            "the message group is purged, but the keys of {} other waiting messages are \
             unknown, because they arrived before the queue's key was set or changed. They \
             stay: replay_messages can pick them out",
            list.waiting_with_unknown_key
        )));
    }
    Ok(Vec::new())
}

/// The row for a message group. `now_s` is the time in seconds since 1970.
fn group_row(group: ListedMessageGroup, now_s: u64) -> MessageGroupRow {
    let consumer = match group.consumer {
        Some(tag) if tag.is_empty() => "basic.get".to_owned(),
        Some(tag) => tag,
        None => String::new(),
    };
    MessageGroupRow {
        key: group.key,
        is_key_unknown: false,
        ready: group.ready,
        unsettled: Some(group.unsettled),
        oldest_age_s: Some(now_s.saturating_sub(group.oldest_s)),
        consumer,
    }
}

fn check_grouped(queue: &Queue) -> Result<(), Failure> {
    let text = || {
        format!(
            "{} has no message groups: it needs x-message-group-by, or a policy",
            queue.resource()
        )
    };
    queue
        .settings
        .grouping
        .as_ref()
        .map(drop)
        .ok_or_else(|| Failure::invalid(text()))
}

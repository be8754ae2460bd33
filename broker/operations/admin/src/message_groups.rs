//! Lists and purges the message groups of a queue.

use warren_admin_api::{Cause, MessageGroupRow, Request};
use warren_directory::clock;
use warren_machines::metadata::Queue;
use warren_machines::queue::{ListedMessageGroup, MessageGroupList};
use warren_model::message::group_key::normalize_group_key;

use super::local::Question;
use super::{Admin, Failure, Rows, json};

/// How many message groups are listed, unless the request says otherwise.
const LISTED: usize = 20;
const LISTED_MAX: usize = 10_000;

impl Admin {
    pub(super) async fn list_message_groups(&self, request: &Request) -> Rows {
        let queue = self.queue(request.name("vhost"), request.name("queue"), Cause::Invalid)?;
        let count = request.parse::<Option<usize>>("count")?.unwrap_or(LISTED);
        if count > LISTED_MAX {
            return Err(Failure::invalid(format!(
                "count must be at most {LISTED_MAX}, not {count}"
            )));
        }
        check_grouped(&queue)?;
        let now_s = clock::now_ms() / 1_000;
        let row = |ListedMessageGroup {
                       key,
                       ready,
                       unsettled,
                       oldest_s,
                       consumer,
                   }| {
            let consumer = consumer.map(|tag| {
                if tag.is_empty() {
                    "basic.get".to_owned()
                } else {
                    tag
                }
            });
            let oldest_age_s = now_s.saturating_sub(oldest_s);
            json(&MessageGroupRow {
                key,
                ready,
                unsettled,
                oldest_age_s,
                consumer: consumer.unwrap_or_default(),
            })
        };
        Ok(self
            .message_groups(&queue, count)
            .await?
            .largest
            .into_iter()
            .map(row)
            .collect())
    }

    /// Asks the queue's leader for its `count` largest message groups, and what holds its messages
    /// back.
    pub(super) async fn message_groups(
        &self,
        queue: &Queue,
        count: usize,
    ) -> Result<MessageGroupList, Failure> {
        let found = self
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

    /// The queue removes the messages in steps, between which it does its other work.
    pub(super) async fn purge_message_group(&self, queue: &Queue, key: &str) -> Rows {
        check_grouped(queue)?;
        let key = normalize_group_key(key.as_bytes());
        while *self.call_machine(queue.group, key.as_bytes()).await? != [0] {}
        Ok(Vec::new())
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

//! Pauses and resumes a queue's deliveries.
//!
//! A pause is kept in the metadata, so listings show it without asking the queue. The queue's
//! leader writes it to the queue's log like a changed setting, and the operations wait for that.

use std::sync::Arc;
use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use warren_api::{Access, Caller, Cause, Details, Effect, Failure, Handlers, Operation, Scope};
use warren_directory::clock;
use warren_directory::one_shot::{NoReply, ask_queue};
use warren_machines::metadata::arguments::Overflow;
use warren_machines::metadata::{self, Change, Pause, Queue};
use warren_proto::record::Command;

use super::removal::unanswered;
use super::status::crashed_count;
use super::{check_permitted, existing_queue};
use crate::Broker;
use crate::cluster::polling::Polling;
use crate::cluster::replicas::{leader_of, replicas_of_group};
use crate::cluster::{crashed, lookup};
use crate::findings::FindingRow;

/// How long a queue that has a leader may take to apply a pause or its end.
const APPLY_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) fn register(handlers: &mut Handlers, broker: &Broker) {
    handlers.add::<PauseQueue>(broker);
    handlers.add::<ResumeQueue>(broker);
}

/// Stops a queue's deliveries until it is resumed. No delivery starts after the answer. Publishes,
/// settlements, the expiry of messages and length limits go on. The user needs the permission to
/// configure the queue.
#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct PauseQueue {
    pub vhost: String,
    pub queue: String,
}

impl Operation for PauseQueue {
    const NAME: &str = "pause_queue";
    const ACCESS: Access = Access::Management;
    type Reply = Vec<FindingRow>;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }

    fn effect(&self) -> Effect {
        Effect::Changes(Details::new().with("queue", &self.queue))
    }

    async fn run(self, broker: &Broker, caller: &Caller) -> Result<Vec<FindingRow>, Failure> {
        let queue = existing_queue(broker, &self.vhost, &self.queue)?;
        check_permitted(broker, caller, &queue, metadata::Access::Configure).await?;
        if !queue.is_listed() {
            let text = format!("{} is internal, and cannot be paused", queue.resource());
            return Err(Failure::invalid(text));
        }

        let pause = Pause {
            by: caller.name(),
            since_ms: clock::now_ms(),
        };
        set_pause(broker, &queue, Some(Box::new(pause))).await?;
        Ok(what_goes_on(&queue))
    }
}

/// Lets a paused queue deliver again. The user needs the permission to configure the queue. For the
/// command line, it also starts the queue's crashed replicas again.
#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ResumeQueue {
    pub vhost: String,
    pub queue: String,
    /// Only for the command line: the index of a log entry that crashed replicas are to leave out,
    /// with everything in it.
    pub skip_entry: Option<u64>,
}

impl Operation for ResumeQueue {
    const NAME: &str = "resume_queue";
    const ACCESS: Access = Access::Management;
    type Reply = Vec<FindingRow>;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }

    fn effect(&self) -> Effect {
        let details = Details::new()
            .with("queue", &self.queue)
            .with_optional("skip_entry", self.skip_entry);
        Effect::Changes(details)
    }

    async fn run(self, broker: &Broker, caller: &Caller) -> Result<Vec<FindingRow>, Failure> {
        if caller.is_operator() {
            return self.resume_for_operator(broker).await;
        }
        if self.skip_entry.is_some() {
            return Err(Failure::invalid("only the command line can skip an entry"));
        }

        let queue = existing_queue(broker, &self.vhost, &self.queue)?;
        check_permitted(broker, caller, &queue, metadata::Access::Configure).await?;
        if queue.pause.is_some() {
            set_pause(broker, &queue, None).await?;
        }
        Ok(Vec::new())
    }
}

impl ResumeQueue {
    /// Starts crashed replicas again, and ends a pause. A queue that was down because of a crash
    /// stays paused: whoever repairs it may not know why somebody has paused it.
    async fn resume_for_operator(&self, broker: &Broker) -> Result<Vec<FindingRow>, Failure> {
        let queue = match self.skip_entry {
            Some(_) => lookup::replicated_queue(broker, &self.vhost, &self.queue)?,
            None => lookup::any_queue(broker, &self.vhost, &self.queue)?,
        };
        let Some(pause) = &queue.pause else {
            if !queue.is_transient() {
                crashed::restart_replicas(broker, &queue, self.skip_entry).await?;
            }
            return Ok(Vec::new());
        };

        let replicas = replicas_of_group(broker, queue.group).await;
        if self.skip_entry.is_some() || crashed_count(&replicas) > 0 {
            crashed::restart_replicas(broker, &queue, self.skip_entry).await?;
            if leader_of(&replicas).is_none() {
                let text = format!("The queue runs again, but is still paused by {}", pause.by);
                let advice = "Another resume_queue ends the pause";
                return Ok(vec![FindingRow::warning(text).with_advice(advice)]);
            }
        }
        set_pause(broker, &queue, None).await?;
        Ok(Vec::new())
    }
}

/// Pauses the queue, or resumes it if `pause` is `None`, and waits until the queue has applied that.
async fn set_pause(
    broker: &Broker,
    queue: &Queue,
    pause: Option<Box<Pause>>,
) -> Result<(), Failure> {
    let group = queue.group;
    broker
        .submit(Change::SetQueuePause { group, pause })
        .await?;
    let changed = broker.view.queue_by_group(group);
    let changed = changed.ok_or_else(|| unanswered(NoReply::Deleted))?;
    await_settings(broker, changed).await
}

/// Waits until the queue's log has its present settings and pause.
async fn await_settings(broker: &Broker, queue: Arc<Queue>) -> Result<(), Failure> {
    let not_yet = format!(
        "the change is recorded, but {} has not applied it yet: it does when it has a leader that \
         reaches a majority",
        queue.resource()
    );
    let polling = Polling::within(APPLY_TIMEOUT);
    loop {
        // Any command wakes a dormant queue, whose leader then proposes the settings first.
        match ask_queue(broker.directory.clone(), queue.group, &Command::Stat).await {
            Ok(_) => {}
            Err(NoReply::Deleted) => return Err(unanswered(NoReply::Deleted)),
            Err(NoReply::Crashed | NoReply::Unavailable) => {
                return Err(Failure::new(Cause::Temporary, not_yet));
            }
        }

        let replicas = replicas_of_group(broker, queue.group).await;
        if leader_of(&replicas).is_some_and(|leader| leader.settings_epoch >= queue.settings_epoch)
        {
            return Ok(());
        }
        polling.pause(&not_yet).await?;
    }
}

/// What can still remove or refuse messages while the queue is paused.
fn what_goes_on(queue: &Queue) -> Vec<FindingRow> {
    let settings = &queue.settings;
    let fate = if settings.dead_letter_exchange.is_some() {
        "dead-lettered"
    } else {
        "dropped"
    };

    let mut findings = Vec::new();
    if let Some(ttl_ms) = settings.message_ttl_ms {
        findings.push(FindingRow::warning(format!(
            "The queue's message TTL still applies: messages are {fate} after {ttl_ms} ms"
        )));
    } else {
        findings.push(FindingRow::info(
            "Messages with an expiration of their own still expire",
        ));
    }

    if settings.len_max.is_some() || settings.bytes_max.is_some() {
        let consequence = match settings.overflow {
            Overflow::DropHead => format!("its oldest messages are {fate}"),
            Overflow::RejectPublish | Overflow::RejectPublishDlx => {
                "it refuses publishes".to_owned()
            }
        };
        findings.push(FindingRow::warning(format!(
            "The queue's length limit still applies: when it is full, {consequence}"
        )));
    }
    if let Some(len_max) = settings.message_group_len_max() {
        findings.push(FindingRow::warning(format!(
            "The length limit of message groups still applies: a key's publishes are refused \
             beyond {len_max} messages"
        )));
    }
    if queue.auto_delete {
        findings.push(FindingRow::warning(
            "The queue is still deleted, with its messages, when its last consumer ends",
        ));
    }
    findings
}

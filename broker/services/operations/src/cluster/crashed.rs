//! Resumes a queue whose replicas have crashed.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use warren_api::{Failure, Handlers, Query};
use warren_directory::directory::Inbound;
use warren_machines::metadata::{Change, Queue};
use warren_proto::GroupId;

use super::polling::Polling;
use super::replicas::{leader_of, replica_on, replicas_of_group};
use crate::{Broker, peers};

/// How long to wait for the leader of a resumed queue.
const RESUME_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) fn register(handlers: &mut Handlers, broker: &Broker) {
    handlers.add_query::<RestartReplica>(broker);
}

/// Starts the crashed replicas of a replicated queue again, and waits until the queue has a leader.
/// `skip_entry` is the index of a log entry that they are to leave out, with everything in it.
pub(crate) async fn restart_replicas(
    broker: &Broker,
    queue: &Queue,
    skip_entry: Option<u64>,
) -> Result<(), Failure> {
    let group = queue.group;
    if let Some(entry) = skip_entry {
        check_not_applied(broker, queue, entry).await?;
        // The crashed replicas restart when they see the skipped entry in the metadata.
        broker.submit(Change::SkipEntry { group, entry }).await?;
    } else {
        peers::ask_all(broker, &RestartReplica { group }).await;
    }
    await_leader(broker, queue).await
}

/// Tells a node to restart its crashed replica of a group. The answer has no rows.
#[derive(Serialize, Deserialize)]
struct RestartReplica {
    group: GroupId,
}

impl Query for RestartReplica {
    const NAME: &str = "resume";
    type Row = ();
    type Service = Broker;

    async fn answer(self, broker: &Broker) -> Vec<()> {
        // The mailbox's bound can be ignored: each operation sends one message.
        broker
            .directory
            .force_send_to_group(self.group, Inbound::ResumeAfterCrash);
        Vec::new()
    }
}

async fn await_leader(broker: &Broker, queue: &Queue) -> Result<(), Failure> {
    let polling = Polling::within(RESUME_TIMEOUT);
    loop {
        let replicas = replicas_of_group(broker, queue.group).await;
        // A leader reports voters only once it has applied its whole log. Until then an entry can
        // still crash it.
        if leader_of(&replicas).is_some_and(|leader| !leader.caught_up_voters.is_empty()) {
            return Ok(());
        }

        let text = match replicas.iter().find_map(|replica| replica.crash.as_ref()) {
            Some(crash) => format!("{} has crashed again: {crash}", queue.resource()),
            None => format!("{} has no leader yet", queue.resource()),
        };
        polling.pause(&text).await?;
    }
}

/// Fails if a replica of the queue may have applied the log entry `entry`. Replicas must stay
/// equal, so an entry can only be skipped if none of them has applied it.
async fn check_not_applied(broker: &Broker, queue: &Queue, entry: u64) -> Result<(), Failure> {
    let replicas = replicas_of_group(broker, queue.group).await;

    let mut has_any_crashed = false;
    for &node in queue.replicas() {
        let replica = replica_on(&replicas, node);
        let crash = replica.and_then(|replica| replica.crash.as_ref());
        let applied = replica.and_then(|replica| replica.applied);

        let has_crashed_on_entry = crash.is_some_and(|crash| crash.entry == Some(entry));
        let is_before_entry = applied.is_some_and(|applied| applied < entry);
        if has_crashed_on_entry || is_before_entry {
            has_any_crashed |= crash.is_some();
            continue;
        }

        let obstacle = match crash {
            Some(crash) => format!("has crashed on {crash}"),
            None if replica.is_some() => "has applied it".to_owned(),
            None => "does not answer".to_owned(),
        };
        return Err(Failure::invalid(format!(
            "entry {entry} can only be skipped if no replica of {} has applied it, but the one on \
             node {} {obstacle}",
            queue.resource(),
            broker.name_of(node),
        )));
    }

    if !has_any_crashed {
        return Err(Failure::invalid(format!(
            "no replica of {} has crashed on entry {entry}",
            queue.resource()
        )));
    }
    Ok(())
}

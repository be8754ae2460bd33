//! Resumes a queue whose replicas have crashed.

use std::time::Duration;

use warren_api::Cause;
use warren_machines::metadata::{Change, Queue};

use crate::cluster::listings;
use crate::cluster::members;
use crate::cluster::members::{Polling, leader_of};
use crate::local::Question;
use crate::{Broker, Failure, Rows};

/// How long to wait for the leader of a resumed queue.
const RESUME_TIMEOUT: Duration = Duration::from_secs(10);

/// Starts the crashed replicas again, and waits until the queue has a leader.
pub(crate) async fn resume_queue(
    broker: &Broker,
    vhost: &str,
    name: &str,
    skipped_entry: Option<u64>,
) -> Rows {
    let queue = members::replicated(broker, vhost, name)?;
    let group = queue.group;
    match skipped_entry {
        Some(entry) => {
            check_not_applied(broker, &queue, entry).await?;
            // The crashed replicas restart when they see the skipped entry in the metadata.
            broker
                .submit_rows(Change::SkipEntry { group, entry })
                .await?;
        }
        None => {
            broker.rows_of_all(Question::Resume { group }).await;
        }
    }
    let polling = Polling::within(RESUME_TIMEOUT);
    loop {
        let replicas = listings::replicas_of(broker, vec![group])
            .await
            .remove(&group)
            .unwrap_or_default();
        // A leader reports voters only once it has applied its whole log. Until then an entry
        // can still crash it.
        if leader_of(&replicas).is_some_and(|leader| !leader.caught_up_voters.is_empty()) {
            return Ok(Vec::new());
        }
        let crash = replicas.iter().find_map(|replica| replica.crash.as_ref());
        let text = crash.map_or_else(
            || format!("{} has no leader yet", queue.resource()),
            |crash| format!("{} has crashed again: {crash}", queue.resource()),
        );
        polling.pause(&text).await?;
    }
}

/// Fails if a replica of the queue may have applied the log entry `entry`. Replicas must stay
/// equal, so an entry can only be skipped if none of them has applied it.
async fn check_not_applied(broker: &Broker, queue: &Queue, entry: u64) -> Result<(), Failure> {
    let group = queue.group;
    let replicas = listings::replicas_of(broker, vec![group])
        .await
        .remove(&group)
        .unwrap_or_default();
    let mut is_crash = false;
    for node in queue.replicas() {
        let replica = replicas.iter().find(|replica| replica.node == *node);
        let crash = replica.and_then(|replica| replica.crash.as_ref());
        let applied = replica.and_then(|replica| replica.applied);
        if crash.is_some_and(|crash| crash.entry == Some(entry))
            || applied.is_some_and(|applied| applied < entry)
        {
            is_crash |= crash.is_some();
            continue;
        }
        let found = match (replica, crash) {
            (None, _) => "does not answer".to_owned(),
            (_, Some(crash)) => format!("has crashed on {crash}"),
            (_, None) => "has applied it".to_owned(),
        };
        let text = format!(
            "entry {entry} can only be skipped if no replica of {} has applied it, but the one \
             on node {} {found}",
            queue.resource(),
            broker.name_of(*node),
        );
        return Err(Failure::new(Cause::Invalid, text));
    }
    if !is_crash {
        let text = format!(
            "no replica of {} has crashed on entry {entry}",
            queue.resource()
        );
        return Err(Failure::new(Cause::Invalid, text));
    }
    Ok(())
}

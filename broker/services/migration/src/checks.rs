//! What must hold before a migration starts, switches, or deletes a queue.

use std::sync::Arc;

use futures_util::future::join_all;
use warren_api::{Cause, Failure};
use warren_directory::one_shot::ask_queue;
use warren_machines::metadata::Access;
use warren_operations::cluster::replicas::{leader_of_group, replicas_of};
use warren_operations::node::facts;
use warren_proto::GroupId;
use warren_proto::record::Command;

use crate::export::Export;
use crate::service::Migrations;

const MIB: u64 = 1 << 20;

/// Fails if one of these queues of this cluster has messages, or does not answer.
pub(crate) async fn check_empty(
    migrations: &Migrations,
    groups: Vec<GroupId>,
) -> Result<(), Failure> {
    if groups.is_empty() {
        return Ok(());
    }

    // A leader that has just committed a command has applied every confirmed publish.
    let committing = groups
        .iter()
        .map(|group| ask_queue(Arc::clone(&migrations.directory), *group, &Command::Stat));
    let commits = join_all(committing).await;
    let catalog = migrations.broker.catalog();
    let replicas = replicas_of(&migrations.broker, groups.clone()).await;

    for (group, commit) in groups.into_iter().zip(commits) {
        let Some(queue) = catalog.queue_by_group(group) else {
            continue;
        };
        let (Ok(_), Some(leader)) = (commit, leader_of_group(&replicas, group)) else {
            let text = format!("{} does not answer", queue.resource());
            return Err(Failure::new(Cause::Temporary, text));
        };

        let count = leader.lengths.messages;
        if count > 0 {
            let text = format!(
                "{} is in use here: it has {count} messages",
                queue.resource()
            );
            return Err(Failure::invalid(text));
        }
    }
    Ok(())
}

/// Fails unless each node has room for its share of a backlog of this size.
pub(crate) async fn check_disks(
    migrations: &Migrations,
    backlog_bytes: u64,
) -> Result<(), Failure> {
    let node_count = migrations.broker.nodes().len();
    let replica_count = migrations.default_replica_count.min(node_count);
    // A message is both in the write-ahead log and in a table for a while.
    let needed = 2 * backlog_bytes * replica_count as u64 / node_count as u64;

    for node in facts::node_facts(&migrations.broker).await {
        let room = node.disk_free.saturating_sub(node.disk_free_min);
        if room < needed || node.disk_alarm {
            return Err(Failure::invalid(format!(
                "node {} has too little disk space: {} MiB above its limit, and the messages need \
                 {} MiB",
                node.name,
                room / MIB,
                needed.div_ceil(MIB)
            )));
        }
        if node.memory_alarm {
            return Err(Failure::invalid(format!(
                "node {} has a memory alarm, and would take no messages",
                node.name
            )));
        }
    }
    Ok(())
}

/// Fails unless the source lets the migration's administrator read all queues of the virtual host,
/// and publish to them.
pub(crate) fn check_rights(export: &Export, vhost: &str, user: &str) -> Result<(), Failure> {
    if let Some(granted) = export.permission(vhost, user) {
        let mut to_read = export.queue_names(vhost).chain(["amq.direct"]);
        let may_read_all = to_read.all(|name| granted.allows(Access::Read, name));
        if may_read_all && granted.allows(Access::Write, "amq.default") {
            return Ok(());
        }
    }
    Err(Failure::invalid(format!(
        "user '{user}' lacks permissions in vhost '{vhost}' of the source: rabbitmqctl \
         set_permissions -p '{vhost}' '{user}' '.*' '.*' '.*'"
    )))
}

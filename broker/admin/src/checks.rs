//! Health checks that need more than the node's status, and the lookup of a node by its name.

use std::fs;

use warren_admin_api::naming;
use warren_admin_api::{CheckCall, MemberRow, ThreadRow, status};
use warren_core::metadata::GROUP;
use warren_core::metadata::Kind;
use warren_core::pattern::Pattern;

use super::members::leader_of;
use super::{Failure, Inner, Rows, diagnostics, json};
use crate::log_line::{recent, since};

/// Maximum number of queues that a failed check lists by name.
const NAMED_MAX: usize = 20;
/// Unit of CPU times in `/proc` (`USER_HZ`).
const TICKS_PER_S: u64 = 100;

impl Inner {
    pub(super) async fn check(&self, call: CheckCall) -> Rows {
        match call {
            CheckCall::Leaders { vhost, pattern } => self.check_leaders(vhost.as_deref(), &pattern).await,
            CheckCall::Synced => self.check_synced().await,
            CheckCall::Metadata => {
                let nodes = self.names().into_keys().collect();
                Ok(self.replica_rows(GROUP, nodes).await)
            }
            CheckCall::Stream { vhost, queue } => self.stream_status(&vhost, &queue).await,
            CheckCall::Log { lines } => {
                let lines = usize::try_from(lines).unwrap_or(usize::MAX);
                Ok(recent(lines).iter().map(json).collect())
            }
            CheckCall::Threads => Ok(list_threads()),
            CheckCall::LogSince { position } => Ok(vec![json(&since(position))]),
            CheckCall::Variables => Ok(vec![json(&diagnostics::variables(warren_config::process_env()))]),
            CheckCall::Resolve { hostname, ipv6 } => {
                Ok(diagnostics::resolve(&hostname, ipv6).await.iter().map(json).collect())
            }
            CheckCall::Logins { by_source } => Ok(self.login_attempts(by_source)),
            CheckCall::ResetLogins => {
                self.directory.statistics().reset_login_counts();
                Ok(Vec::new())
            }
            CheckCall::MessageSizes => Ok(self.message_sizes().await),
            CheckCall::MatchingPolicies { vhost, name, is_exchange } => {
                self.matching_policies(&vhost, &name, is_exchange)
            }
        }
    }

    /// Finds a cluster member by name; [`naming`] has the matching rules. The address is empty for this node.
    pub(super) fn find_member(&self, wanted: &str) -> Option<MemberRow> {
        let catalog = self.view.catalog();
        let own = self.info.name.as_str();
        let members: Vec<(&str, &str)> = catalog
            .nodes()
            .map(|(_, node)| (node.name.as_str(), node.address.as_str()))
            .filter(|(name, _)| *name != own)
            .collect();
        let known: Vec<naming::Known<'_>> =
            members.iter().map(|(name, address)| naming::Known::new(name, address)).collect();
        let host = warren_host::process::host_name();
        let here = naming::Here { host: &host, node: Some(own) };
        let name = naming::find(wanted, here, &known)?;
        let address = members.iter().find(|(member, _)| *member == name);
        Some(MemberRow {
            name: name.to_owned(),
            address: address.map(|(_, address)| (*address).to_owned()).unwrap_or_default(),
        })
    }

    /// Looks up a member by name, and answers with its name and address in one [`MemberRow`].
    pub(super) fn find_node(&self, wanted: &str) -> Rows {
        match self.find_member(wanted) {
            Some(member) => Ok(vec![json(&member)]),
            None => {
                let all: Vec<String> = self.names().into_values().collect();
                let text = format!("{wanted} is not a node of the cluster of {}", all.join(", "));
                Err(Failure::new(status::UNAVAILABLE, text))
            }
        }
    }

    /// Fails if a quorum queue with a matching name has no leader.
    async fn check_leaders(&self, vhost: Option<&str>, pattern: &str) -> Rows {
        let pattern =
            Pattern::new(pattern).map_err(|error| Failure::new(status::DATA, format!("not a pattern: {error}")))?;
        let catalog = self.view.catalog();
        let chosen = catalog.all_queues().filter(|queue| {
            queue.kind == Kind::Quorum
                && vhost.is_none_or(|vhost| *queue.vhost == *vhost)
                && pattern.matches(&queue.name)
        });
        let replicas = self.replicas_of(Vec::new()).await;
        let leaderless = chosen.filter(|queue| {
            let found = replicas.get(&queue.group).map_or(&[][..], Vec::as_slice);
            leader_of(found).is_none()
        });
        let names = leaderless.map(|queue| format!("{} in vhost '{}'", queue.name, queue.vhost));
        self.fail_if_any(names.collect(), "quorum queue(s) without an elected leader")
    }

    /// Fails if a replica on this node is still catching up.
    async fn check_synced(&self) -> Rows {
        let own = self.directory.node();
        let replicas = self.replicas_of(Vec::new()).await;
        let catalog = self.view.catalog();
        let late = catalog.all_queues().filter(|queue| {
            let found = replicas.get(&queue.group).map_or(&[][..], Vec::as_slice);
            let learns = leader_of(found).is_some_and(|leader| leader.learners.contains(&own));
            learns || found.iter().any(|replica| replica.node == own && replica.may_have_lost_log)
        });
        let names = late.map(|queue| format!("{} in vhost '{}'", queue.name, queue.vhost));
        self.fail_if_any(names.collect(), "queue(s) whose replica on this node is still catching up")
    }

    fn fail_if_any(&self, names: Vec<String>, what: &str) -> Rows {
        if names.is_empty() {
            return Ok(Vec::new());
        }
        let (node, count) = (&self.info.name, names.len());
        let some: Vec<&str> = names.iter().take(NAMED_MAX).map(String::as_str).collect();
        let text = format!("Node {node} reported {count} {what}: {}", some.join(", "));
        Err(Failure::new(status::UNAVAILABLE, text))
    }
}

/// The threads of this process.
fn list_threads() -> Vec<String> {
    let tasks = fs::read_dir("/proc/self/task").into_iter().flatten().flatten();
    let mut rows: Vec<ThreadRow> =
        tasks.filter_map(|task| thread(&fs::read_to_string(task.path().join("stat")).ok()?)).collect();
    rows.sort_by(|one, other| (&one.name, one.id).cmp(&(&other.name, other.id)));
    rows.iter().map(json).collect()
}

/// Parses `/proc/self/task/*/stat`.
fn thread(stat: &str) -> Option<ThreadRow> {
    let (id, rest) = stat.split_once(" (")?;
    let (name, rest) = rest.rsplit_once(") ")?;
    let mut ticks = rest.split_whitespace().skip(11).map(str::parse::<u64>);
    let mut ms = || Some(ticks.next()?.ok()? * 1_000 / TICKS_PER_S);
    Some(ThreadRow { id: id.parse().ok()?, name: name.to_owned(), user_ms: ms()?, system_ms: ms()? })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_thread_is_read_from_its_line() {
        let line = "4711 (log) writer) S 1 1 1 0 -1 4194560 100 0 0 0 250 30 0 0 20 0 9 0 100 0 0";
        let row = thread(line).expect("a whole line");
        assert_eq!((row.id, row.name.as_str()), (4_711, "log) writer"));
        assert_eq!((row.user_ms, row.system_ms), (2_500, 300));
        assert_eq!(thread("4711 (cut off) S 1"), None);
    }
}

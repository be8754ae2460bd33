//! Answers for troubleshooting: threads, environment variables and name resolution.

use std::collections::{BTreeMap, BTreeSet};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use warren_api::{Access, Caller, Document, Effect, Failure, Handlers, Operation, Row, Scope};
use warren_host::process::cpu_usage_by_thread;

use crate::Broker;

/// A variable whose name contains one of these may hold a credential.
const SECRET_WORDS: [&str; 8] = [
    "ARGS", "COOKIE", "KEY", "PASS", "SECRET", "TOKEN", "URI", "URL",
];

pub(super) fn register(handlers: &mut Handlers, broker: &Broker) {
    handlers.add::<ListThreads>(broker);
    handlers.add::<ShowOsEnvironment>(broker);
    handlers.add::<ResolveHostname>(broker);
}

/// Lists the node's threads, with the processor time that each has used.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct ListThreads {}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ThreadRow {
    /// The name, as the kernel has truncated it.
    pub name: String,
    pub id: u64,
    /// The processor time in user mode, in milliseconds.
    pub user_ms: u64,
    /// The processor time in the kernel, in milliseconds.
    pub system_ms: u64,
}

impl Row for ThreadRow {
    fn name(&self) -> &str {
        &self.name
    }

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }
}

impl Operation for ListThreads {
    const NAME: &str = "runtime_thread_stats";
    const ACCESS: Access = Access::ClusterSecret;
    const WAITS_FOR_METADATA: bool = false;
    type Reply = Vec<ThreadRow>;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, _: &Broker, _: &Caller) -> Result<Vec<ThreadRow>, Failure> {
        let rows = cpu_usage_by_thread().into_iter().map(|thread| ThreadRow {
            name: thread.name,
            id: thread.id,
            user_ms: thread.user_ms,
            system_ms: thread.system_ms,
        });
        Ok(rows.collect())
    }
}

/// Shows the node's environment variables that begin with `RABBITMQ_` or `WARREN_`.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct ShowOsEnvironment {}

/// Environment variables by name. Values that may be secrets are masked.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct OsEnvironment(pub BTreeMap<String, String>);

impl Document for OsEnvironment {}

impl Operation for ShowOsEnvironment {
    const NAME: &str = "os_env";
    const ACCESS: Access = Access::ClusterSecret;
    const WAITS_FOR_METADATA: bool = false;
    type Reply = OsEnvironment;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, _: &Broker, _: &Caller) -> Result<OsEnvironment, Failure> {
        Ok(OsEnvironment(variables(warren_config::process_env())))
    }
}

/// The broker's variables in `env`, with secrets masked.
fn variables(env: impl Iterator<Item = (String, String)>) -> BTreeMap<String, String> {
    let mut shown = BTreeMap::new();
    for (name, value) in env {
        if !name.starts_with("RABBITMQ_") && !name.starts_with("WARREN_") {
            continue;
        }
        if SECRET_WORDS.iter().any(|word| name.contains(word)) {
            shown.insert(name, "********".to_owned());
        } else {
            shown.insert(name, value);
        }
    }
    shown
}

/// Resolves a host name on the node. The list is empty if the name does not resolve.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct ResolveHostname {
    pub hostname: String,
    /// `IPv6`, in any case, selects IPv6 addresses. Anything else selects IPv4 addresses.
    #[serde(default)]
    pub address_family: String,
}

/// An IP address.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct ResolvedAddress(pub String);

impl Row for ResolvedAddress {
    fn name(&self) -> &str {
        &self.0
    }

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }
}

impl ResolveHostname {
    /// Resolves the name on this machine.
    pub async fn resolve(&self) -> Vec<ResolvedAddress> {
        let Ok(found) = tokio::net::lookup_host((self.hostname.as_str(), 0)).await else {
            return Vec::new();
        };
        let wants_ipv6 = self.address_family.eq_ignore_ascii_case("ipv6");
        let distinct: BTreeSet<String> = found
            .filter(|address| address.is_ipv6() == wants_ipv6)
            .map(|address| address.ip().to_string())
            .collect();
        distinct.into_iter().map(ResolvedAddress).collect()
    }
}

impl Operation for ResolveHostname {
    const NAME: &str = "resolve_hostname";
    const ACCESS: Access = Access::ClusterSecret;
    const WAITS_FOR_METADATA: bool = false;
    type Reply = Vec<ResolvedAddress>;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, _: &Broker, _: &Caller) -> Result<Self::Reply, Failure> {
        Ok(self.resolve().await)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_brokers_variables_are_shown_and_secrets_are_masked() {
        let names = [
            "HOME",
            "RABBITMQ_DEFAULT_PASS",
            "WARREN_CLUSTER_SECRET",
            "WARREN_NODE_NAME",
        ];
        let shown = variables(
            names
                .into_iter()
                .map(|name| (name.to_owned(), "x".to_owned())),
        );
        assert_eq!(
            shown.into_values().collect::<Vec<_>>(),
            ["********", "********", "x"]
        );
    }
}

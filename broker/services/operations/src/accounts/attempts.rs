//! The numbers of login attempts, which each node counts for itself.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use warren_api::{
    Access, Caller, Details, Effect, Failure, Handlers, Operation, Query, Row, Scope,
};
use warren_directory::statistics::{
    HTTP_PROTOCOL_LABEL, LoginSource, Logins, MetricGroup as _, RowKind, SampleRanges,
};
use warren_proto::NodeId;

use crate::node::facts::member_id;
use crate::{Broker, peers, statistics};

pub(super) fn register(handlers: &mut Handlers, broker: &Broker) {
    handlers.add::<ListOwnLoginAttempts>(broker);
    handlers.add::<ResetOwnLoginAttempts>(broker);
    handlers.add::<ListLoginAttempts>(broker);
    handlers.add::<ListLoginAttemptsBySource>(broker);
    handlers.add::<ResetLoginAttempts>(broker);
    handlers.add_query::<ForgetLogins>(broker);
}

/// The login attempts with one protocol, from one source or from all.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct LoginAttemptsRow {
    /// The source's IP address. It is empty for the sources that were too many to count apart.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub remote_address: Option<String>,
    /// The user name that the source has sent.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub username: Option<String>,
    pub protocol: String,
    pub auth_attempts: u64,
    pub auth_attempts_failed: u64,
    pub auth_attempts_succeeded: u64,
}

impl Row for LoginAttemptsRow {
    fn name(&self) -> &str {
        &self.protocol
    }

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }
}

impl LoginAttemptsRow {
    fn of_protocol(protocol: String, logins: Logins) -> Self {
        Self {
            remote_address: None,
            username: None,
            protocol,
            auth_attempts: logins.failed + logins.succeeded,
            auth_attempts_failed: logins.failed,
            auth_attempts_succeeded: logins.succeeded,
        }
    }

    fn of_source(source: LoginSource, logins: Logins) -> Self {
        Self {
            remote_address: Some(source.address),
            username: Some(source.user),
            ..Self::of_protocol(source.protocol, logins)
        }
    }
}

/// Lists the login attempts on the node that is called.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct ListOwnLoginAttempts {
    /// Gives a row for each address and user. Otherwise these two fields are empty.
    #[serde(default)]
    pub by_source: bool,
}

impl Operation for ListOwnLoginAttempts {
    const NAME: &str = "list_node_auth_attempt_stats";
    const ACCESS: Access = Access::ClusterSecret;
    const WAITS_FOR_METADATA: bool = false;
    type Reply = Vec<LoginAttemptsRow>;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<Self::Reply, Failure> {
        let mut sums: BTreeMap<LoginSource, Logins> = BTreeMap::new();
        for (mut source, logins) in broker.own_statistics().login_counts() {
            if !self.by_source {
                source.address.clear();
                source.user.clear();
            }
            sums.entry(source).or_default().add(&logins);
        }

        let rows = sums
            .into_iter()
            .map(|(source, logins)| LoginAttemptsRow::of_source(source, logins));
        Ok(rows.collect())
    }
}

/// Resets the numbers of login attempts on the node that is called.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct ResetOwnLoginAttempts {}

impl Operation for ResetOwnLoginAttempts {
    const NAME: &str = "reset_node_auth_attempt_metrics";
    const ACCESS: Access = Access::ClusterSecret;
    const WAITS_FOR_METADATA: bool = false;
    type Reply = ();
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        Effect::Changes(Details::new())
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<(), Failure> {
        broker.own_statistics().reset_login_counts();
        Ok(())
    }
}

/// Lists the login attempts on a node by protocol.
#[derive(Deserialize, JsonSchema)]
pub struct ListLoginAttempts {
    pub node: String,
}

impl Operation for ListLoginAttempts {
    const NAME: &str = "list_login_attempts";
    const ACCESS: Access = Access::Monitoring;
    type Reply = Vec<LoginAttemptsRow>;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<Self::Reply, Failure> {
        let sources = login_counts_of(broker, &self.node).await?;
        let mut protocols = vec![HTTP_PROTOCOL_LABEL];
        for (protocol, _) in broker.own_statistics().protocol_totals() {
            protocols.push(protocol);
        }

        let mut rows = Vec::new();
        for protocol in protocols {
            let logins = Logins::sum_for_protocol(protocol, &sources);
            rows.push(LoginAttemptsRow::of_protocol(protocol.to_owned(), logins));
        }
        Ok(rows)
    }
}

/// Lists the login attempts on a node by address and user.
#[derive(Deserialize, JsonSchema)]
pub struct ListLoginAttemptsBySource {
    pub node: String,
}

impl Operation for ListLoginAttemptsBySource {
    const NAME: &str = "list_login_attempts_by_source";
    const ACCESS: Access = Access::Monitoring;
    type Reply = Vec<LoginAttemptsRow>;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<Self::Reply, Failure> {
        let sources = login_counts_of(broker, &self.node).await?;
        let rows = sources
            .into_iter()
            .map(|(source, logins)| LoginAttemptsRow::of_source(source, logins));
        Ok(rows.collect())
    }
}

/// The counters of the member with this name; none if it does not answer.
async fn login_counts_of(
    broker: &Broker,
    name: &str,
) -> Result<Vec<(LoginSource, Logins)>, Failure> {
    let wanted = member_id(broker, name)?;
    let rows = statistics::statistics(broker, RowKind::Logins, SampleRanges::default()).await;
    let of_node = rows.into_iter().filter(|(node, _)| *node == wanted);
    Ok(of_node.map(|(_, counts)| counts).collect())
}

/// Resets the numbers of login attempts on a node.
#[derive(Deserialize, JsonSchema)]
pub struct ResetLoginAttempts {
    pub node: String,
}

impl Operation for ResetLoginAttempts {
    const NAME: &str = "reset_login_attempts";
    const ACCESS: Access = Access::Administrator;
    type Reply = ();
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        Effect::Changes(Details::new().with("node", &self.node))
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<(), Failure> {
        let node = member_id(broker, &self.node)?;
        peers::ask_all(broker, &ForgetLogins { node }).await;
        Ok(())
    }
}

/// Tells `node` to reset its counters of login attempts. Other nodes ignore it.
#[derive(Serialize, Deserialize)]
struct ForgetLogins {
    node: NodeId,
}

impl Query for ForgetLogins {
    const NAME: &str = "forget_logins";
    type Row = ();
    type Service = Broker;

    async fn answer(self, broker: &Broker) -> Vec<()> {
        if self.node == broker.own_id() {
            broker.own_statistics().reset_login_counts();
        }
        Vec::new()
    }
}

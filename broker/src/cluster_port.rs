//! How nodes and the command line authenticate on a cluster port, and send requests to it.

use std::time::Duration;

use serde::Serialize;
use warren_api::call::{Call, FromRows};
use warren_api::{Cause, Failure, Hint, Operation};
use warren_cluster::tls::{self, Credentials};
use warren_cluster::transport::{
    AdminError, AdminRows, NodeIdentity, Secret, SharedMembershipView, admin_call,
};
use warren_cluster::version::{self, FormatVersions};
use warren_config::{Cluster, Config};
use warren_directory::clock;
use warren_model::name::node_id_from_name;

use crate::process::test_only_env_var;

/// The cluster's shared secret. Both ends of a connection to a cluster port prove that they know
/// it.
pub fn cluster_secret(cluster: &Cluster) -> Secret {
    let secret = Secret::new(cluster.shared_secret().to_owned());
    if cluster.second_secret.is_empty() {
        return secret;
    }
    secret.also_accepting(cluster.second_secret.reveal().to_owned())
}

/// The format versions that this build supports. For tests of rolling upgrades, it can claim the
/// next one too.
pub fn supported_versions() -> FormatVersions {
    if test_only_env_var("WARREN_TEST_NEXT_VERSION").is_some() {
        FormatVersions::new(version::NEXT_FOR_UPGRADE_TESTS)
    } else {
        FormatVersions::new(version::LATEST)
    }
}

/// Builds the identity that this node presents on its cluster port, without an advertised address.
pub(crate) fn node_identity(config: &Config, incarnation: u64, data_dir_id: u64) -> NodeIdentity {
    NodeIdentity {
        cluster: config.cluster.name.clone(),
        name: config.node.name.clone(),
        node: node_id_from_name(&config.node.name),
        incarnation,
        data_dir_id,
        address: String::new(),
        membership: SharedMembershipView::default(),
        versions: supported_versions(),
        secret: cluster_secret(&config.cluster),
        now_ms: clock::node_time_ms,
        read_clock_offset: || clock::CLUSTER_TIME_OFFSET.report_for_peers(),
    }
}

/// Reads the credentials for mutual TLS; `None` if TLS is off.
pub fn read_tls_credentials(cluster: &Cluster) -> Result<Option<Credentials>, tls::Error> {
    if cluster.tls.cert_file.is_none() {
        return Ok(None);
    }
    Credentials::load_for_listener(cluster.tls.clone()).map(Some)
}

/// Performs an operation on the node at `address`, as the operator's tool does.
///
/// # Errors
///
/// The operation's failure, or [`Cause::Temporary`] if it takes longer than `timeout`.
pub(crate) async fn perform_on<O>(
    cluster: &Cluster,
    address: &str,
    tls: Option<Credentials>,
    operation: &O,
    timeout: Duration,
) -> Result<O::Reply, Failure>
where
    O: Operation<Reply: FromRows> + Serialize,
{
    let exchange = async {
        let rows = start_admin_call(cluster, address, tls, &Call::of(operation)).await?;
        rows.collect().await.map_err(failure_from_admin_error)
    };
    let Ok(rows) = tokio::time::timeout(timeout, exchange).await else {
        let text = format!("the node at {address} takes too long");
        return Err(Failure::new(Cause::Temporary, text));
    };
    O::Reply::from_rows(&rows?)
}

/// Sends a call to the node at `address`. Returns once the node has accepted the call.
pub async fn start_admin_call(
    cluster: &Cluster,
    address: &str,
    tls: Option<Credentials>,
    call: &Call,
) -> Result<AdminRows, Failure> {
    let call = call.encode();
    let result = admin_call(address, &cluster.name, cluster_secret(cluster), tls, call).await;
    result.map_err(|error| {
        let mut failure = failure_from_admin_error(error);
        // Before the node has accepted the call, "unavailable" means that it cannot be reached.
        if failure.kind == Cause::Unavailable {
            failure.kind = Cause::Unreachable;
        }
        failure
    })
}

/// Converts the transport's error of a call into the failure that the operator's tool reports.
pub fn failure_from_admin_error(error: AdminError) -> Failure {
    // A call can reach a process that is about to restart. Commands that wait for the restart
    // repeat it.
    let cause = if error.is_stream_broken {
        Cause::Unreachable
    } else {
        Cause::from_code(error.status)
    };
    Failure::new(cause, error.text).with_hint(Hint::from_code(error.hint))
}

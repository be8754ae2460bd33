//! How nodes and the command line authenticate on a cluster port, and send requests to it.

use warren_admin_api::{Cause, Failure, Request};
use warren_cluster::tls::{self, Credentials};
use warren_cluster::transport::{AdminError, AdminRows, Identity, Membership, Secret, admin_call};
use warren_cluster::version::{self, Versions};
use warren_config::{Cluster, Config};
use warren_directory::clock;
use warren_model::name::node_id;

use crate::process::test_switch;

/// The cluster's shared secret. Both ends of a connection to a cluster port prove that they know
/// it.
pub fn secret(cluster: &Cluster) -> Secret {
    Secret::new(cluster.shared_secret().to_owned())
}

/// The format versions that this build supports. For tests of rolling upgrades, it can claim the
/// next one too.
pub fn versions() -> Versions {
    if test_switch("WARREN_TEST_NEXT_VERSION").is_some() {
        Versions::new(version::NEXT)
    } else {
        Versions::new(version::LATEST)
    }
}

/// Builds the identity that this node presents on its cluster port, without an advertised address.
pub(crate) fn identity(config: &Config, incarnation: u64, data_dir_id: u64) -> Identity {
    Identity {
        cluster: config.cluster.name.clone(),
        name: config.node.name.clone(),
        node: node_id(&config.node.name),
        incarnation,
        data_dir_id,
        address: String::new(),
        membership: Membership::default(),
        versions: versions(),
        secret: secret(&config.cluster),
        now_ms: clock::own_ms,
        clock_opinion: || clock::OFFSET.opinion(),
    }
}

/// Reads the credentials for mutual TLS; `None` if TLS is off.
pub fn credentials(cluster: &Cluster) -> Result<Option<Credentials>, tls::Error> {
    if cluster.tls.cert_file.is_none() {
        return Ok(None);
    }
    Credentials::read(cluster.tls.clone()).map(Some)
}

/// Sends a request to the node at `address`. Returns once the node has accepted the call.
pub async fn call(
    cluster: &Cluster,
    address: &str,
    tls: Option<Credentials>,
    request: &Request,
) -> Result<AdminRows, Failure> {
    let call = request.encode();
    let result = admin_call(address, &cluster.name, secret(cluster), tls, call).await;
    result.map_err(|error| {
        let mut failure = failure(error);
        // Before the node has accepted the call, "unavailable" means that it cannot be reached.
        if failure.kind == Cause::Unavailable {
            failure.kind = Cause::Unreachable;
        }
        failure
    })
}

/// Converts the transport's error of a call into the failure that the operator's tool reports.
pub fn failure(error: AdminError) -> Failure {
    // A call can reach a process that is about to restart. Commands that wait for the restart
    // repeat it.
    let cause = if error.is_broken {
        Cause::Unreachable
    } else {
        Cause::from_code(error.status)
    };
    Failure::new(cause, error.text)
}

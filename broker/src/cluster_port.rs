//! How nodes and the command line authenticate on a cluster port, and send requests to it.

use warren_admin_api::{Cause, Failure, Request};
use warren_cluster::tls::{self, Credentials};
use warren_cluster::transport::{AdminError, AdminRows, Identity, Membership, Secret, admin_call};
use warren_cluster::version::{self, Versions};
use warren_config::{Cluster, Config};
use warren_directory::clock;
use warren_model::name::node_id;

use crate::process::test_switch;

/// The secret that both ends prove to know.
pub fn secret(cluster: &Cluster) -> Secret {
    Secret::new(cluster.shared_secret().to_owned())
}

/// The format versions of this build. For tests of rolling upgrades, it can claim the next one too.
pub fn versions() -> Versions {
    Versions::new(
        test_switch("WARREN_TEST_NEXT_VERSION").map_or(version::LATEST, |_| version::NEXT),
    )
}

/// How this node presents itself on its cluster port. It advertises no address.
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
    cluster
        .tls
        .cert_file
        .is_some()
        .then(|| Credentials::read(cluster.tls.clone()))
        .transpose()
}

/// Sends a request to the node at `address`. Returns once the node has accepted the call.
pub async fn call(
    cluster: &Cluster,
    address: &str,
    tls: Option<Credentials>,
    request: &Request,
) -> Result<AdminRows, Failure> {
    admin_call(
        address,
        &cluster.name,
        secret(cluster),
        tls,
        request.encode(),
    )
    .await
    .map_err(|error| match failure(error) {
        Failure {
            kind: Cause::Unavailable,
            text,
        } => Failure::new(Cause::Unreachable, text),
        other => other,
    })
}

/// Why a call that the node has accepted has failed.
pub fn failure(error: AdminError) -> Failure {
    // A call can reach a process that is about to restart. Commands that wait for the restart
    // repeat it.
    Failure::new(
        if error.is_broken {
            Cause::Unreachable
        } else {
            Cause::from_code(error.status)
        },
        error.text,
    )
}

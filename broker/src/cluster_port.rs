//! How nodes and the command line authenticate on a cluster port, and send requests to it.

use warren_admin_api::Request;
use warren_cluster::tls::{self, ClientAuth, Credentials, Files};
use warren_cluster::transport::{AdminError, AdminRows, Secret, admin_call};
use warren_config::Cluster;

/// The secret that both ends prove to know.
pub fn secret(cluster: &Cluster) -> Secret {
    Secret::new(cluster.shared_secret().to_owned())
}

/// Reads the credentials for mutual TLS; `None` if TLS is off.
pub fn credentials(cluster: &Cluster) -> Result<Option<Credentials>, tls::Error> {
    let files = || {
        Some(Files {
            cert: cluster.tls_cert_file.clone()?,
            key: cluster.tls_key_file.clone()?,
            ca: Some(cluster.tls_ca_file.clone()?),
        })
    };
    files().map(|files| Credentials::read(files, ClientAuth::Verified)).transpose()
}

/// Sends a request to the node at `address`. Returns once the node has accepted the call.
pub async fn call(
    cluster: &Cluster,
    address: &str,
    tls: Option<Credentials>,
    request: &Request,
) -> Result<AdminRows, AdminError> {
    admin_call(address, &cluster.name, secret(cluster), tls, request.encode()).await
}

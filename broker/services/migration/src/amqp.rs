//! Opens connections to the source by AMQP 0-9-1.

use warren_bridge::{client_properties, dial_with_properties, port};
use warren_client::Connection;
use warren_codec::uri::Uri;
use warren_machines::metadata::migration::SourceBroker;
use warren_model::name::percent_encode;
use warren_proto::tls::Settings;

/// The client property by which the source can tell a connection that this cluster relays from
/// others. Its value is the client's address.
pub(crate) const RELAY_CLIENT_PROPERTY: &str = "warren_relay";
/// How long one node of the source has to accept a connection, before the next is tried.
const CONNECT_TIMEOUT_MS: u64 = 3_000;

/// Why a migration could not connect to the source, count its messages, or begin to copy them.
/// The texts are for operators.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("the source has no port for AMQP 0-9-1")]
    NoAmqpPort,
    /// The administrator could not open the vhost at this URI of the source.
    #[error("{uri}: {}", .cause.text)]
    Login { uri: String, cause: port::Error },
    /// The connection to the source has failed while its queues were counted.
    #[error("{}", .0.text)]
    CountMessages(port::Error),
    /// The vhost could not be opened in this cluster.
    #[error("{}", .0.text)]
    OpenLocalVhost(port::Error),
}

/// The name and the password of a user of the broker that a vhost moves from.
pub(crate) type UserAndPassword<'a> = (&'a str, &'a str);

/// The URIs with which a user opens the vhost at the source.
pub(crate) fn source_uris(
    source: &SourceBroker,
    login: UserAndPassword<'_>,
    vhost: &str,
) -> Vec<String> {
    let (user, password) = login;
    let [user, password, vhost] = [user, password, vhost].map(percent_encode);
    let with_login = |uri: &String| {
        let (address, query) = uri.split_once('?').unwrap_or((uri, ""));
        let address = address.replacen("://", &format!("://{user}:{password}@"), 1);
        format!("{address}/{vhost}?connection_timeout={CONNECT_TIMEOUT_MS}&{query}")
    };
    source.amqp.iter().map(with_login).collect()
}

/// The parsed URIs with which a user opens the vhost at the source. Invalid ones are left out.
pub(crate) fn parsed_source_uris(
    source: &SourceBroker,
    login: UserAndPassword<'_>,
    vhost: &str,
) -> Vec<Uri> {
    source_uris(source, login, vhost)
        .iter()
        .filter_map(|uri| Uri::parse(uri, "").ok())
        .collect()
}

/// Opens the vhost as the source's administrator, on the first of its nodes that answers.
///
/// # Errors
/// If no node lets the administrator in: the reason of the last one, in words for operators.
pub(crate) async fn connect_as_admin(
    source: &SourceBroker,
    password: &str,
    vhost: &str,
    tls: &Settings,
) -> Result<Connection, Error> {
    let mut properties = client_properties("Migration to Warren");
    // If the source's address leads to this cluster, its relay refuses the connection.
    properties.insert(RELAY_CLIENT_PROPERTY, "");
    let mut failure = Error::NoAmqpPort;
    for uri in parsed_source_uris(source, (&source.user, password), vhost) {
        match dial_with_properties(&uri, tls, properties.clone()).await {
            Ok(connection) => return Ok(connection),
            Err(cause) => {
                let uri = uri.redacted.clone();
                failure = Error::Login { uri, cause };
            }
        }
    }
    Err(failure)
}

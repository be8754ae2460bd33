//! Migrates a vhost to this cluster from another broker, the *source*. [`driver`] decides the
//! steps, and the other modules speak AMQP to that broker. The *switch* locks the clients out of
//! the source, copies the messages, and commits. Until then, clients of this cluster are *relayed*
//! to the source.
//!
//! [`warren_machines::metadata::migration`] has the migration's stored record and its stages.
//! `warren_operations` carries out the steps.

use serde_json::json;
use warren_client::Connection;
use warren_codec::uri::Uri;
use warren_machines::metadata::Parameter;
use warren_machines::metadata::migration::{QueueTransfer, SourceBroker};
use warren_model::name::{VhostName, percent_encode};
use warren_proto::tls::Settings;

pub use self::copier::Copier;
pub use self::probe::{Probe, QueueProbeResult};
pub use self::relay::Relays;
use crate::definition::SHOVEL_COMPONENT;
use crate::port;
pub use crate::remote::load_credentials;
use crate::remote::{client_properties, dial_with_properties};

mod copier;
pub mod driver;
mod frames;
mod probe;
mod relay;

/// The client property by which the old broker can tell a connection that this cluster relays from
/// others. Its value is the client's address.
pub const RELAY_CLIENT_PROPERTY: &str = "warren_relay";
/// How long one node of the old broker has to accept a connection, before the next is tried.
const CONNECT_TIMEOUT_MS: u64 = 3_000;

/// Why a migration could not connect to the old broker, count its messages, or begin to copy them.
/// The texts are for operators.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("the source has no port for AMQP 0-9-1")]
    NoAmqpPort,
    /// The administrator could not open the vhost at this URI of the old broker.
    #[error("{uri}: {}", .cause.text)]
    Login { uri: String, cause: port::Error },
    /// The connection to the old broker has failed while its queues were counted.
    #[error("{}", .0.text)]
    CountMessages(port::Error),
    /// The vhost could not be opened in this cluster.
    #[error("{}", .0.text)]
    OpenLocalVhost(port::Error),
}

/// The name and the password of a user of the broker that a vhost moves from.
pub type UserAndPassword<'a> = (&'a str, &'a str);

/// The name of the shovel that moves the messages which a migration has left in this queue at the
/// old broker.
pub fn shovel_name(queue: &str) -> String {
    format!("migrate:{}", &queue[..queue.floor_char_boundary(240)])
}

/// The parameter of the shovel that moves the messages which a migration has left in a queue at the
/// old broker. The shovel deletes itself once those have moved, unless more messages may come.
pub fn shovel_parameter(
    source: &SourceBroker,
    login: UserAndPassword<'_>,
    (vhost, queue): (&VhostName, &str),
    transfer: &QueueTransfer,
    is_stream: bool,
) -> Parameter {
    let may_get_more = is_stream || transfer.way.expects_late_messages();
    let delete_after = if may_get_more {
        "never"
    } else {
        "queue-length"
    };
    let mut value = json!({
        "src-uri": source_uris(source, login, vhost),
        "src-queue": queue,
        "src-predeclared": true,
        "src-delete-after": delete_after,
        "dest-protocol": "local",
        "dest-uri": format!("amqp:///{}", percent_encode(vhost)),
        "dest-queue": queue,
    });
    if is_stream {
        let offset = if transfer.moved.count == 0 {
            json!("first")
        } else {
            json!(transfer.moved.mark)
        };
        value["src-consumer-args"] = json!({"x-stream-offset": offset});
    }

    Parameter {
        vhost: vhost.clone(),
        component: SHOVEL_COMPONENT.to_owned(),
        name: shovel_name(queue),
        value: value.to_string(),
        ..Parameter::default()
    }
}

/// The URIs with which a user opens the vhost at the source.
fn source_uris(
    source: &SourceBroker,
    (user, password): UserAndPassword<'_>,
    vhost: &str,
) -> Vec<String> {
    let [user, password, vhost] = [user, password, vhost].map(percent_encode);
    let with_login = |uri: &String| {
        let (address, query) = uri.split_once('?').unwrap_or((uri, ""));
        let address = address.replacen("://", &format!("://{user}:{password}@"), 1);
        format!("{address}/{vhost}?connection_timeout={CONNECT_TIMEOUT_MS}&{query}")
    };
    source.amqp.iter().map(with_login).collect()
}

/// The parsed URIs with which a user opens the vhost at the source. Invalid ones are left out.
fn parsed_source_uris(source: &SourceBroker, login: UserAndPassword<'_>, vhost: &str) -> Vec<Uri> {
    source_uris(source, login, vhost)
        .iter()
        .filter_map(|uri| Uri::parse(uri, "").ok())
        .collect()
}

/// Opens the vhost as the source's administrator, on the first of its nodes that answers.
///
/// # Errors
/// If no node lets the administrator in: the reason of the last one, in words for operators.
pub async fn connect_as_admin(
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

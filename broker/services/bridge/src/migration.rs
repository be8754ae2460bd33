//! Moving a vhost in from another broker, the *source*. [`driver`] decides the steps, and the other
//! modules speak AMQP to that broker. The *switch* locks the clients out of the source, copies the
//! messages, and commits. Until then, clients of this cluster are *relayed* to the source.
//!
//! [`warren_machines::metadata::migration`] has the migration's stored record and its stages.
//! `warren_admin` carries out the steps.

use serde_json::json;
use warren_client::Connection;
use warren_codec::uri::Uri;
use warren_machines::metadata::Parameter;
use warren_machines::metadata::migration::{QueueTransfer, Source};
use warren_model::name::{VhostName, percent_encode};
use warren_proto::tls::Settings;

pub use self::copier::Copier;
pub use self::probe::{Counted, Probe};
pub use self::relay::Relays;
use crate::definition::SHOVEL;
pub use crate::remote::connect;
use crate::remote::{client_properties, dial_as};

mod copier;
pub mod driver;
mod frames;
mod probe;
mod relay;

/// The client property by which the old broker can tell a connection that this cluster relays from
/// others. Its value is the client's address.
pub const RELAYED: &str = "warren_relay";
/// How long one node of the old broker has to accept a connection, before the next is tried.
const CONNECT_MS: u64 = 3_000;

/// A user of the broker that a vhost moves from, and the password.
pub type Login<'a> = (&'a str, &'a str);

/// The name of the shovel that moves the messages which a migration has left in this queue at the
/// old broker.
pub fn shovel_name(queue: &str) -> String {
    format!("migrate:{}", &queue[..queue.floor_char_boundary(240)])
}

/// The parameter of the shovel that moves the messages which a migration has left in a queue at the
/// old broker. The shovel deletes itself once those have moved, unless more messages may come.
pub fn shovel(
    source: &Source,
    login: Login<'_>,
    (vhost, queue): (&VhostName, &str),
    account: &QueueTransfer,
    is_stream: bool,
) -> Parameter {
    let may_get_more = is_stream || account.way.is_collected();
    let delete_after = if may_get_more {
        "never"
    } else {
        "queue-length"
    };
    let mut value = json!({
        "src-uri": uris(source, login, vhost),
        "src-queue": queue,
        "src-predeclared": true,
        "src-delete-after": delete_after,
        "dest-protocol": "local",
        "dest-uri": format!("amqp:///{}", percent_encode(vhost)),
        "dest-queue": queue,
    });
    if is_stream {
        let offset = if account.moved.count == 0 {
            json!("first")
        } else {
            json!(account.moved.mark)
        };
        value["src-consumer-args"] = json!({"x-stream-offset": offset});
    }

    Parameter {
        vhost: vhost.clone(),
        component: SHOVEL.to_owned(),
        name: shovel_name(queue),
        value: value.to_string(),
        ..Parameter::default()
    }
}

/// The URIs with which a user opens the vhost at the source.
fn uris(source: &Source, (user, password): Login<'_>, vhost: &str) -> Vec<String> {
    let [user, password, vhost] = [user, password, vhost].map(percent_encode);
    let with_login = |uri: &String| {
        let (address, query) = uri.split_once('?').unwrap_or((uri, ""));
        let address = address.replacen("://", &format!("://{user}:{password}@"), 1);
        format!("{address}/{vhost}?connection_timeout={CONNECT_MS}&{query}")
    };
    source.amqp.iter().map(with_login).collect()
}

/// The parsed URIs with which a user opens the vhost at the source. Invalid ones are left out.
fn parsed_uris(source: &Source, login: Login<'_>, vhost: &str) -> Vec<Uri> {
    uris(source, login, vhost)
        .iter()
        .filter_map(|uri| Uri::parse(uri, "").ok())
        .collect()
}

/// Opens the vhost as the source's administrator, on the first of its nodes that answers.
///
/// # Errors
/// If no node lets the administrator in: the reason of the last one, in words for operators.
pub async fn open(
    source: &Source,
    password: &str,
    vhost: &str,
    tls: &Settings,
) -> Result<Connection, String> {
    let mut properties = client_properties("Migration to Warren");
    // If the source's address leads to this cluster, its relay refuses the connection.
    properties.insert(RELAYED, "");
    let mut failure = "the source has no port for AMQP 0-9-1".to_owned();
    for uri in parsed_uris(source, (&source.user, password), vhost) {
        match dial_as(&uri, tls, properties.clone()).await {
            Ok(connection) => return Ok(connection),
            Err(error) => failure = format!("{}: {}", uri.shown, error.text),
        }
    }
    Err(failure)
}

//! Moving a vhost in from another broker: what is decided ([`driver`]), and what speaks AMQP to that broker.
//!
//! [`warren_core::metadata::migration`] has the record and its stages. `warren_admin` performs the decisions.

use serde_json::json;
use warren_codec::uri::Uri;
use warren_core::metadata::migration::Migration;
use warren_core::metadata::{Catalog, GROUP, Kind, Parameter};
use warren_core::name::{VhostName, percent_encode};
use warren_proto::record::Origin;

pub use self::probe::Probe;
pub use self::relay::Relays;
use crate::port::{Message, Result};
use crate::pump::offset_of;
pub use crate::remote::connect;

pub mod driver;
mod frames;
mod probe;
mod relay;

/// The property by which the source tells a relayed client from others. Its value is the client's address.
pub const RELAYED: &str = "warren_relay";
/// The component in the keys of movers. No parameter of that component is read.
pub(crate) const MOVER: &str = "migration";
/// How long one of the source's nodes has to accept a connection, before the next is tried.
const CONNECT_MS: u64 = 3_000;

/// The name of the shovel that moves this queue.
pub fn mover_name(queue: &str) -> String {
    format!("migrate:{queue}")
}

/// The shovels that a migration wants, as parameters.
pub(crate) fn movers(catalog: &Catalog, vhost: &VhostName) -> Vec<Parameter> {
    let Some(migration) = catalog.migration(vhost) else { return Vec::new() };
    let mover = |queue: &String| {
        let is_stream = catalog.queue(vhost, queue)?.kind == Kind::Stream;
        let value = json!({
            "src-uri": uris(migration, vhost),
            "src-queue": queue,
            "src-predeclared": true,
            "src-consumer-args": if is_stream { json!({"x-stream-offset": "first"}) } else { json!({}) },
            "dest-protocol": "local",
            "dest-uri": format!("amqp:///{}", percent_encode(vhost)),
            "dest-queue": queue,
            "dest-predeclared": true,
            "reconnect-delay": 1,
        });
        let (vhost, component, name) = (vhost.clone(), MOVER.to_owned(), mover_name(queue));
        Some(Parameter { vhost, component, name, value: value.to_string(), ..Parameter::default() })
    };
    let wanted = migration.switch.queues.iter().filter(|(_, account)| account.has_mover);
    wanted.filter_map(|(queue, _)| mover(queue)).collect()
}

/// Has the queue count a mover's message. Each mover of a stream reads it from its beginning, so the stream here is told
/// the message's offset, and drops what it has.
pub(crate) fn mark(message: &mut Message, is_stream: bool) -> Result<()> {
    message.note.get_or_insert_default().is_migrated = true;
    if is_stream {
        // No queue has the number of the metadata's group.
        message.origin = offset_of(message)?.map(|offset| Origin::forwarded(GROUP, offset));
    }
    Ok(())
}

/// The URIs with which the source's administrator opens the vhost.
fn uris(migration: &Migration, vhost: &str) -> Vec<String> {
    let source = &migration.source;
    let [user, password, vhost] = [&source.user, &source.password, vhost].map(percent_encode);
    let with_login = |uri: &String| {
        let (place, query) = uri.split_once('?').unwrap_or((uri, ""));
        let place = place.replacen("://", &format!("://{user}:{password}@"), 1);
        format!("{place}/{vhost}?connection_timeout={CONNECT_MS}&{query}")
    };
    source.amqp.iter().map(with_login).collect()
}

fn parsed_uris(migration: &Migration, vhost: &str) -> Vec<Uri> {
    uris(migration, vhost).iter().filter_map(|uri| Uri::parse(uri, "").ok()).collect()
}

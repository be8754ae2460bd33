//! TLS towards another broker. The query of its URI overrides the node's settings for bridges. The files are read for
//! each connection, so renewed ones count from the next.

use tokio::net::TcpStream;
use warren_cluster::tls::{Credentials, Stream};
use warren_codec::uri::Uri;
use warren_proto::tls::{Password, Settings};

use crate::end::{Error, Result};

/// Fails if a known key has an invalid value.
pub(super) fn settings(uri: &Uri, mut settings: Settings) -> Result<Settings, String> {
    // The first value of a key counts.
    for (key, value) in uri.query.iter().rev() {
        match (key.as_str(), value.as_str()) {
            ("cacertfile", path) => settings.ca_file = Some(path.into()),
            ("certfile", path) => settings.cert_file = Some(path.into()),
            ("keyfile", path) => settings.key_file = Some(path.into()),
            ("password", text) => settings.key_password = Password(text.into()),
            ("server_name_indication", name) => settings.server_name = Some(name.into()),
            ("depth", text) => settings.depth = text.parse().map_err(|_| "depth is not a number in its range")?,
            ("verify", "verify_peer") => settings.verify_peer = true,
            ("verify", "verify_none") => settings.verify_peer = false,
            ("verify", _) => return Err("verify is not verify_peer or verify_none".to_owned()),
            _ => {}
        }
    }
    Ok(settings)
}

pub(super) async fn connect(uri: &Uri, defaults: &Settings, socket: TcpStream) -> Result<Stream<TcpStream>> {
    let settings = settings(uri, defaults.clone()).map_err(Error::new)?;
    let credentials = tokio::task::spawn_blocking(|| Credentials::read_for_client(settings)).await??;
    Ok(credentials.connect(&uri.host, socket).await?)
}

//! Connects to another broker and logs in, as the query of its URI says.

use std::time::Duration;

use tokio::net::TcpStream;
use tokio::time::{Instant, sleep_until, timeout, timeout_at};
use warren_client::{ByteStream, Connection, Socket, methods};
use warren_cluster::tls::Credentials;
use warren_codec::amqp091::{Method, ShortStr, Table};
use warren_codec::uri::Uri;
use warren_machines::auth::Principal;
use warren_proto::tls::Settings;

use crate::options::{FRAME_MAX, UriOptions};
use crate::port::{Error, Result};

/// How long another broker has to send `connection.start` to the bridge of a user who is no
/// administrator. DNS, TCP, TLS and AMQP take five round trips, of 300 ms around the world, and a
/// lost packet takes a second. No failure is reported sooner, or its timing would tell an open port
/// from a closed one.
const TENANT_GREETING_TIMEOUT: Duration = Duration::from_secs(3);

/// A user who owns a bridge, and is no administrator. Such a user must not gain access to anything
/// merely because the bridge connects from the broker's machine.
#[derive(Clone, Copy)]
pub(crate) struct Tenant<'a> {
    pub(crate) principal: &'a Principal,
    /// The users who may log in only from this machine.
    pub(crate) loopback_users: &'a [String],
}

impl Tenant<'_> {
    /// Checks that the bridge may log in as `user` by a URI that leads to this machine. It may not
    /// log in as a user who is restricted to the loopback interface, unless that is the bridge's
    /// own user.
    pub(crate) fn check_local_login(self, user: &str) -> Result<()> {
        // PLAIN ends the user at a NUL.
        let user = user.split('\0').next().unwrap_or_default();
        let is_itself = self.principal.is_internal_user() && user == self.principal.name.as_str();
        if !is_itself && self.loopback_users.iter().any(|name| name == user) {
            return Err(Error::new(format!(
                "only an administrator's bridge may log in as '{user}' on this machine"
            )));
        }
        Ok(())
    }
}

impl UriOptions {
    /// Awaits a connection, and fails after the URI's `connection_timeout`.
    async fn with_timeout(
        &self,
        connect: impl Future<Output = Result<Connection>>,
    ) -> Result<Connection> {
        match timeout(Duration::from_millis(self.connection_timeout_ms), connect).await {
            Ok(result) => result,
            Err(_) => Err(Error::new(format!(
                "no answer within {} ms",
                self.connection_timeout_ms
            ))),
        }
    }
}

/// Loads the TLS credentials for a connection to the URI: `tls`, as changed by the URI's query.
/// Returns `None` for a URI without TLS.
///
/// The files are read for each connection, so that a renewed certificate is used from the next
/// connection on.
///
/// # Errors
/// If the query's TLS settings are invalid, or a file cannot be read.
pub async fn load_credentials(uri: &Uri, tls: &Settings) -> Result<Option<Credentials>> {
    if !uri.is_tls {
        return Ok(None);
    }
    let settings = tls
        .clone()
        .with_uri_query(&uri.query)
        .map_err(|error| Error::new(error.to_string()))?;
    let loading = tokio::task::spawn_blocking(|| Credentials::load_for_client(settings));
    Ok(Some(loading.await??))
}

/// Sets up a connected socket, and makes the TLS handshake if the URI asks for TLS.
async fn set_up_socket(
    uri: &Uri,
    tls: &Settings,
    socket: TcpStream,
) -> Result<Box<dyn ByteStream>> {
    socket.set_nodelay(true)?;
    match load_credentials(uri, tls).await? {
        Some(credentials) => Ok(Box::new(credentials.connect(&uri.host, socket).await?)),
        None => Ok(Box::new(socket)),
    }
}

/// Connects and logs in with these client properties. It has none of the protections that `dial`
/// has against tenants, so an administrator must have chosen the URI.
pub async fn dial_with_properties(
    uri: &Uri,
    tls: &Settings,
    properties: Table,
) -> Result<Connection> {
    let options = UriOptions::from_uri(uri)?;
    let connect = async {
        let greeted = GreetedConnection::connect(uri, tls).await?;
        greeted.log_in(uri, &options, properties).await
    };
    options.with_timeout(connect).await
}

/// Connects and logs in. The peer lists the connection under `name`.
///
/// A `tenant`, a bridge's user who is no administrator, must not be able to probe the node's
/// network. So it does not learn why no broker answers, and no failure is reported before
/// [`TENANT_GREETING_TIMEOUT`] has passed.
pub(crate) async fn dial(
    uri: &Uri,
    tls: &Settings,
    name: &str,
    tenant: Option<Tenant<'_>>,
) -> Result<Connection> {
    let Some(tenant) = tenant else {
        return dial_with_properties(uri, tls, client_properties(name)).await;
    };
    let options = UriOptions::from_uri(uri)?;
    // EXTERNAL without a `certfile` would log in with the node's own certificate. A `certfile` is
    // safe, because only an administrator can set one.
    if options.sasl_mechanisms.contains(&"EXTERNAL") && uri.query_value("certfile").is_none() {
        return Err(Error::new(
            "only an administrator's bridge may log in with the node's certificate",
        ));
    }

    let deadline = Instant::now() + TENANT_GREETING_TIMEOUT;
    let connect = async {
        let greeted = timeout_at(deadline, GreetedConnection::connect(uri, tls))
            .await
            .map_err(Error::from)
            .flatten();
        let greeted = greeted.map_err(|error| {
            tracing::debug!(
                bridge = name,
                uri = uri.redacted,
                reason = error.text,
                "a tenant's bridge finds no broker"
            );
            Error::new("no AMQP 0-9-1 broker answers; only an administrator's bridge shows why")
        })?;
        if greeted.is_peer_on_this_machine {
            tenant.check_local_login(&uri.user)?;
        }
        options
            .with_timeout(greeted.log_in(uri, &options, client_properties(name)))
            .await
    };
    let result = connect.await;
    if result.is_err() {
        sleep_until(deadline).await;
    }
    result
}

/// A connection whose peer has sent `connection.start`.
struct GreetedConnection {
    connection: Connection,
    /// Whether the peer is on this machine. That is judged by the socket's addresses, so that no
    /// spelling of the host matters.
    is_peer_on_this_machine: bool,
}

impl GreetedConnection {
    async fn connect(uri: &Uri, tls: &Settings) -> Result<Self> {
        let socket = TcpStream::connect((uri.host.as_str(), uri.port)).await?;
        let local_ip = socket.local_addr()?.ip().to_canonical();
        let peer_ip = socket.peer_addr()?.ip().to_canonical();
        let socket = Socket::new(set_up_socket(uri, tls, socket).await?, uri.address());
        let mut connection = Connection::new(socket, FRAME_MAX, Duration::MAX);
        connection
            .begin_handshake()
            .await
            .map_err(Error::from_handshake)?;
        Ok(Self {
            connection,
            is_peer_on_this_machine: local_ip.is_loopback() || local_ip == peer_ip,
        })
    }

    /// Completes the handshake: logs in, and opens the URI's vhost.
    async fn log_in(
        self,
        uri: &Uri,
        options: &UriOptions,
        properties: Table,
    ) -> Result<Connection> {
        let mut connection = self.connection;
        connection
            .log_in(uri, &options.sasl_mechanisms, properties, options.tuning)
            .await
            .map_err(Error::from_handshake)?;
        let virtual_host = ShortStr::new(&uri.vhost)?;
        connection
            .call(&Method::ConnectionOpen { virtual_host })
            .await
            .map_err(Error::from_handshake)?;
        Ok(connection)
    }
}

/// The client properties of a connection that the peer is to list under `name`.
pub fn client_properties(name: &str) -> Table {
    let capabilities = [
        "authentication_failure_close",
        "basic.nack",
        "connection.blocked",
        "consumer_cancel_notify",
    ];
    methods::client_properties("Warren", Some(name), &capabilities)
}

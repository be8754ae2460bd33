//! Opens the load generator's connections.

use std::{io, time::Duration};

use tokio::{net::TcpStream, sync::oneshot, time::timeout};
use warren_client::{ByteStream, Connection, Socket, Tuning, methods::client_properties};
use warren_cluster::tls::Credentials;
use warren_codec::amqp091::{Method, ShortStr};
use warren_proto::tls::Settings;

use super::{Error, Options, uri::Uri};

/// The frame size to request if the server sets no limit.
pub(super) const DEFAULT_FRAME_MAX: u32 = 128 * 1024;

/// The largest frame size to accept, whatever the server offers.
const FRAME_MAX_LIMIT: u32 = 1 << 20;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);

const CAPABILITIES: [&str; 5] = [
    "publisher_confirms",
    "basic.nack",
    "consumer_cancel_notify",
    "connection.blocked",
    "authentication_failure_close",
];

/// The reason with which connections are closed.
pub(super) const CLOSE_REASON: &str = "Goodbye";

/// A task's stop signal. Dropping the sender triggers it.
pub(super) type StopSignal = oneshot::Receiver<()>;

/// Opens the TCP connection, with TLS if the URI asks for it, and sends no AMQP yet. Protocols
/// other than AMQP 0-9-1 use only the socket and the limits of the returned `Connection`.
pub(super) async fn open_socket(uri: &Uri, call_timeout: Duration) -> Result<Connection, Error> {
    let stream =
        connect_within_timeout(uri, TcpStream::connect((uri.host.as_str(), uri.port))).await?;
    stream.set_nodelay(true)?;
    let stream: Box<dyn ByteStream> = if uri.is_tls {
        start_tls(uri, stream).await?
    } else {
        Box::new(stream)
    };
    let mut socket = Socket::new(stream, uri.address());
    socket.reserve_input_buffer(2 * DEFAULT_FRAME_MAX as usize);
    socket.reuses_output_buffer = true;
    Ok(Connection::new(socket, DEFAULT_FRAME_MAX, call_timeout))
}

/// Runs the TLS handshake on `stream`, with the TLS options in the URI's query.
async fn start_tls(uri: &Uri, stream: TcpStream) -> Result<Box<dyn ByteStream>, Error> {
    let settings = Settings::with_peer_verification()
        .with_uri_query(&uri.query)
        .map_err(|error| Error::Usage(error.to_string()))?;
    let credentials =
        Credentials::load_for_client(settings).map_err(|error| Error::Usage(error.to_string()))?;
    let stream = connect_within_timeout(uri, credentials.connect(&uri.host, stream)).await?;
    Ok(Box::new(stream))
}

/// Awaits one step of connecting to `uri`, for at most `CONNECT_TIMEOUT`. A failure becomes an
/// error that names the URI's address.
async fn connect_within_timeout<T>(
    uri: &Uri,
    step: impl Future<Output = io::Result<T>>,
) -> Result<T, Error> {
    let source = match timeout(CONNECT_TIMEOUT, step).await {
        Ok(Ok(stream)) => return Ok(stream),
        Ok(Err(error)) => error,
        Err(_) => io::ErrorKind::TimedOut.into(),
    };
    Err(Error::Connect {
        address: uri.address(),
        source,
    })
}

/// Connects with AMQP 0-9-1, logs in with PLAIN, and opens the vhost and the channel. A
/// `heartbeat_s` of 0 turns heartbeats off.
pub(super) async fn open_amqp091(
    uri: &Uri,
    call_timeout: Duration,
    heartbeat_s: u16,
) -> Result<Connection, Error> {
    let mut connection = open_socket(uri, call_timeout).await?;
    connection.on_flow_control = |connection, notice| match notice {
        &Method::ChannelFlow { active } => connection.send(&Method::ChannelFlowOk { active }),
        Method::ConnectionBlocked { reason } => eprintln!("The server blocks publishers: {reason}"),
        _ => eprintln!("The server lets publishers go on"),
    };
    connection.begin_handshake().await?;
    let tuning = Tuning {
        channel_max: 0,
        frame_max: FRAME_MAX_LIMIT,
        heartbeat_s,
    };
    connection
        .log_in(
            uri,
            &["PLAIN"],
            client_properties("warren-perf", None, &CAPABILITIES),
            tuning,
        )
        .await?;
    let virtual_host =
        ShortStr::new(&uri.vhost).map_err(|error| Error::Usage(error.to_string()))?;
    connection
        .call(&Method::ConnectionOpen { virtual_host })
        .await?;
    connection.call(&Method::ChannelOpen {}).await?;
    connection.start_heartbeats();
    Ok(connection)
}

/// Calls `work` with the URI of one node after the other, until it succeeds. If all fail, returns
/// the last error.
pub(super) async fn try_each_node<T>(
    options: &Options,
    mut work: impl AsyncFnMut(&Uri) -> Result<T, Error>,
) -> Result<T, Error> {
    let mut result = work(&options.control_uri[0]).await;
    for uri in &options.control_uri[1..] {
        if result.is_ok() {
            break;
        }
        result = work(uri).await;
    }
    result
}

/// Writes and reads the socket, and returns as soon as either makes progress. It also returns when
/// `stop` fires; later calls ignore `stop`.
pub(super) async fn do_io_unless_stopped(
    socket: &mut Socket,
    stop: &mut StopSignal,
) -> warren_client::Result<()> {
    tokio::select! {
        biased;
        _ = &mut *stop, if !stop.is_terminated() => Ok(()),
        turned = socket.write_and_read() => turned,
    }
}

/// The server's product name and version.
pub(super) fn server_product_name(connection: &Connection) -> String {
    let text = |name| connection.server_property(name).unwrap_or("?");
    // Warren reports RabbitMQ as its `product`, because client libraries enable features by that
    // name. Its real name is in `platform`.
    if text("platform").starts_with("Warren ") {
        return text("platform").to_owned();
    }
    format!("{} {}", text("product"), text("version"))
}

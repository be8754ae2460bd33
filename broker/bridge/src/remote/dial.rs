//! Connects to another broker and logs in, as the query of its URI says.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep_until, timeout, timeout_at};
use warren_codec::amqp091::frame::{self, FRAME_MIN_SIZE, Kind, PROTOCOL_HEADER};
use warren_codec::amqp091::{Method, ShortStr, Table, put_method};
use warren_codec::uri::Uri;
use warren_core::name::UserName;
use warren_proto::tls::Settings;

use super::tls;
use crate::end::{Error, Result};

/// The largest frames that are accepted, whatever the peer and the URI allow.
pub(crate) const FRAME_MAX: u32 = 8 << 20;

/// How long a tenant's peer has to greet: the name, TCP, TLS and AMQP take five round trips, of 300 ms around the world,
/// and a lost packet takes a second. No failure is reported sooner, or its time would tell an open port from a closed one.
const TENANT_GREETING: Duration = Duration::from_secs(3);

/// The setter of a bridge who is no administrator. Such a user must gain nothing from the node's place in the network.
#[derive(Clone, Copy)]
pub(crate) struct Tenant<'a> {
    pub(crate) name: &'a UserName,
    pub(crate) loopback_users: &'a [String],
}

impl Tenant<'_> {
    /// Checks the login of a URI that leads to this machine.
    pub(crate) fn check_local_login(self, uri: &Uri) -> Result<()> {
        // PLAIN ends the user at a NUL.
        let user = uri.user.split('\0').next().unwrap_or_default();
        if user != self.name.as_str() && self.loopback_users.iter().any(|name| name == user) {
            return Err(Error::new(format!("only an administrator's bridge may log in as '{user}' on this machine")));
        }
        Ok(())
    }
}

/// The values in a URI's query, or RabbitMQ's defaults.
pub(crate) struct Options {
    heartbeat_s: u16,
    timeout_ms: u64,
    channel_max: u16,
    frame_max: u32,
    /// SASL mechanisms, the preferred one first.
    mechanisms: Vec<&'static str>,
}

impl Options {
    /// Fails if a known key has an invalid value.
    pub(crate) fn of(uri: &Uri) -> Result<Self, String> {
        let number = |key: &str, default: i64| {
            let given = uri.option(key).map_or(Ok(default), str::parse).map(|given| given.max(0).unsigned_abs());
            given.map_err(|_| format!("{key} is not a number in its range"))
        };
        let mechanism = |name: &String| {
            let name = name.strip_prefix("amqp_auth_mechanisms:").unwrap_or(name);
            let known = ["PLAIN", "AMQPLAIN", "EXTERNAL"].into_iter().find(|known| known.eq_ignore_ascii_case(name));
            known.ok_or("auth_mechanism is not plain, amqplain or external")
        };
        // RabbitMQ's demonstration mechanism proves the same password as the default ones.
        let named = uri.query.iter().filter(|(key, name)| key == "auth_mechanism" && !name.ends_with("crdemo"));
        let named: Vec<_> = named.map(|(_, name)| mechanism(name)).collect::<Result<_, _>>()?;
        if uri.is_tls {
            tls::settings(uri, Settings::default())?;
        }
        Ok(Self {
            heartbeat_s: number("heartbeat", 10)?.try_into().unwrap_or(u16::MAX),
            timeout_ms: number("connection_timeout", 60_000)?,
            channel_max: number("channel_max", 0)?.try_into().unwrap_or(0),
            frame_max: number("frame_max", 0)?.try_into().unwrap_or(0),
            mechanisms: if named.is_empty() { vec!["PLAIN", "AMQPLAIN"] } else { named },
        })
    }

    async fn in_time(&self, dialed: impl Future<Output = Result<Dialed>>) -> Result<Dialed> {
        let late = |_| Error::new(format!("no answer within {} ms", self.timeout_ms));
        timeout(Duration::from_millis(self.timeout_ms), dialed).await.map_err(late)?
    }
}

pub(crate) trait Stream: AsyncRead + AsyncWrite + Unpin {}
impl<T: AsyncRead + AsyncWrite + Unpin> Stream for T {}

/// A connection whose vhost is open.
pub(crate) struct Dialed {
    pub(crate) stream: Box<dyn Stream>,
    /// What was read beyond the handshake.
    pub(crate) input: BytesMut,
    pub(crate) server_properties: Table,
    pub(crate) frame_max: u32,
    /// 0: no limit.
    pub(crate) channel_max: u16,
    /// The largest duration if there are no heartbeats.
    pub(crate) heartbeat: Duration,
}

/// Opens a socket to the URI's host, with TLS if the URI asks for it.
pub async fn connect(uri: &Uri, tls: &Settings) -> Result<impl AsyncRead + AsyncWrite + Unpin + use<>, String> {
    let connected = async { secure(uri, tls, TcpStream::connect((uri.host.as_str(), uri.port)).await?).await };
    connected.await.map_err(|error| error.text)
}

async fn secure(uri: &Uri, tls: &Settings, socket: TcpStream) -> Result<Box<dyn Stream>> {
    socket.set_nodelay(true)?;
    Ok(if uri.is_tls { Box::new(tls::connect(uri, tls, socket).await?) } else { Box::new(socket) })
}

/// Logs in with these client properties, at an address that an administrator has chosen.
pub(crate) async fn dial_as(uri: &Uri, tls: &Settings, properties: Table) -> Result<Dialed> {
    let options = Options::of(uri).map_err(Error::new)?;
    options.in_time(async { Greeted::connect(uri, tls).await?.log_in(uri, &options, properties).await }).await
}

pub(super) async fn dial(uri: &Uri, tls: &Settings, name: &str, tenant: Option<Tenant<'_>>) -> Result<Dialed> {
    let Some(tenant) = tenant else { return dial_as(uri, tls, client_properties(name)).await };
    let options = Options::of(uri).map_err(Error::new)?;
    // Only an administrator can have named a file.
    if options.mechanisms.contains(&"EXTERNAL") && uri.option("certfile").is_none() {
        return Err(Error::new("only an administrator's bridge may log in with the node's certificate"));
    }
    let deadline = Instant::now() + TENANT_GREETING;
    let connect = async {
        let greeted = timeout_at(deadline, Greeted::connect(uri, tls)).await.map_err(Error::from).flatten();
        let greeted = greeted.map_err(|error| {
            tracing::debug!(bridge = name, uri = uri.shown, reason = error.text, "a tenant's bridge finds no broker");
            Error::new("no AMQP 0-9-1 broker answers; only an administrator's bridge shows why")
        })?;
        if greeted.is_this_machine {
            tenant.check_local_login(uri)?;
        }
        options.in_time(greeted.log_in(uri, &options, client_properties(name))).await
    };
    let dialed = connect.await;
    if dialed.is_err() {
        sleep_until(deadline).await;
    }
    dialed
}

/// A connection whose peer has sent `connection.start`.
struct Greeted {
    dialed: Dialed,
    mechanisms: Bytes,
    /// By the socket's addresses, so that no spelling of the host matters.
    is_this_machine: bool,
}

impl Greeted {
    async fn connect(uri: &Uri, tls: &Settings) -> Result<Self> {
        let socket = TcpStream::connect((uri.host.as_str(), uri.port)).await?;
        let (own, peer) = (socket.local_addr()?.ip().to_canonical(), socket.peer_addr()?.ip().to_canonical());
        let mut dialed = Dialed {
            stream: secure(uri, tls, socket).await?,
            input: BytesMut::new(),
            server_properties: Table::new(),
            frame_max: FRAME_MAX,
            channel_max: 0,
            heartbeat: Duration::MAX,
        };
        dialed.stream.write_all(&PROTOCOL_HEADER).await?;
        let Method::ConnectionStart { server_properties, mechanisms, .. } = dialed.answer().await? else {
            return Err(Error::new("the peer has not sent connection.start"));
        };
        dialed.server_properties = server_properties.detach();
        Ok(Self { dialed, mechanisms, is_this_machine: own.is_loopback() || own == peer })
    }

    async fn log_in(mut self, uri: &Uri, options: &Options, client_properties: Table) -> Result<Dialed> {
        self.dialed.shake_hands(uri, options, client_properties, &String::from_utf8_lossy(&self.mechanisms)).await?;
        Ok(self.dialed)
    }
}

impl Dialed {
    async fn shake_hands(
        &mut self,
        uri: &Uri,
        options: &Options,
        client_properties: Table,
        offered: &str,
    ) -> Result<()> {
        let mechanism = options.mechanisms.iter().find(|own| offered.split(' ').any(|name| name == **own));
        let mechanism =
            *mechanism.ok_or_else(|| Error::new(format!("the peer only offers the mechanisms {offered:.255}")))?;
        self.send(
            0,
            &Method::ConnectionStartOk {
                client_properties,
                mechanism: mechanism.into(),
                response: response(mechanism, uri),
                locale: "en_US".into(),
            },
        )
        .await?;
        let Method::ConnectionTune { channel_max, frame_max, .. } = self.answer().await? else {
            return Err(Error::new("the peer has not sent connection.tune"));
        };
        // 0 means no limit.
        let frame_limits = [frame_max, options.frame_max].into_iter().filter(|max| *max > 0);
        self.frame_max = frame_limits.fold(FRAME_MAX, u32::min).max(FRAME_MIN_SIZE);
        self.channel_max = [channel_max, options.channel_max].into_iter().filter(|max| *max > 0).min().unwrap_or(0);
        if options.heartbeat_s > 0 {
            self.heartbeat = Duration::from_secs(options.heartbeat_s.into());
        }
        self.send(
            0,
            &Method::ConnectionTuneOk {
                channel_max: self.channel_max,
                frame_max: self.frame_max,
                heartbeat: options.heartbeat_s,
            },
        )
        .await?;
        let virtual_host = ShortStr::new(&uri.vhost)?;
        self.send(0, &Method::ConnectionOpen { virtual_host }).await?;
        self.answer().await.map(drop)
    }

    pub(crate) async fn send(&mut self, channel: u16, method: &Method) -> Result<()> {
        let mut frame = BytesMut::new();
        put_method(&mut frame, channel, method);
        Ok(self.stream.write_all(&frame).await?)
    }

    pub(crate) async fn answer(&mut self) -> Result<Method> {
        self.stream.flush().await?;
        loop {
            let frame = frame::decode(&mut self.input, FRAME_MAX);
            match frame.map_err(|_| Error::new("the peer does not speak AMQP 0-9-1 on this port"))? {
                Some(frame) if frame.kind == Kind::Heartbeat => {}
                Some(frame) => {
                    return match Method::decode(&frame.payload)? {
                        Method::ConnectionClose { reply_code, reply_text, .. } => {
                            Err(Error::of_peer(reply_code, &reply_text))
                        }
                        method => Ok(method),
                    };
                }
                None if self.stream.read_buf(&mut self.input).await? > 0 => {}
                None => return Err(Error::new("the peer has closed the connection during the handshake")),
            }
        }
    }
}

pub(crate) fn client_properties(name: &str) -> Table {
    let capabilities = ["authentication_failure_close", "basic.nack", "connection.blocked", "consumer_cancel_notify"];
    let capabilities: Table = capabilities.into_iter().map(|name| (name.into(), true.into())).collect();
    let mut properties = Table::new();
    properties.insert("product", "Warren");
    properties.insert("version", env!("CARGO_PKG_VERSION"));
    properties.insert("connection_name", name.to_owned());
    properties.insert("capabilities", capabilities);
    properties
}

fn response(mechanism: &str, uri: &Uri) -> Bytes {
    match mechanism {
        "PLAIN" => format!("\0{}\0{}", uri.user, uri.password).into(),
        "AMQPLAIN" => {
            let mut fields = Table::new();
            fields.insert("LOGIN", uri.user.clone());
            fields.insert("PASSWORD", uri.password.clone());
            // A table without its length.
            fields.to_bytes().slice(4..)
        }
        _ => Bytes::new(),
    }
}

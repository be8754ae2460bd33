//! Connects to another broker and logs in, as the query of its URI says.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;
use warren_codec::amqp091::frame::{self, FRAME_MIN_SIZE, Kind, PROTOCOL_HEADER};
use warren_codec::amqp091::{Method, ShortStr, Table, put_method};
use warren_codec::uri::Uri;
use warren_proto::tls::Settings;

use super::tls;
use crate::end::{Error, Result};

/// The largest frames that are accepted, whatever the peer and the URI allow.
const FRAME_MAX: u32 = 8 << 20;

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
        fn number<T: std::str::FromStr>(uri: &Uri, key: &str, default: T) -> Result<T, String> {
            let given = uri.option(key).map_or(Ok(default), str::parse);
            given.map_err(|_| format!("{key} is not a number in its range"))
        }
        let mechanism = |name: &String| {
            let known = ["PLAIN", "AMQPLAIN", "EXTERNAL"].into_iter().find(|known| known.eq_ignore_ascii_case(name));
            known.ok_or("auth_mechanism is not plain, amqplain or external")
        };
        let named = uri.query.iter().filter(|(key, _)| key == "auth_mechanism");
        let named: Vec<_> = named.map(|(_, name)| mechanism(name)).collect::<Result<_, _>>()?;
        tls::settings(uri, Settings::default())?;
        Ok(Self {
            heartbeat_s: number(uri, "heartbeat", 10)?,
            timeout_ms: number(uri, "connection_timeout", 60_000)?,
            channel_max: number(uri, "channel_max", 0)?,
            frame_max: number(uri, "frame_max", 0)?,
            mechanisms: if named.is_empty() { vec!["PLAIN", "AMQPLAIN"] } else { named },
        })
    }
}

pub(super) trait Stream: AsyncRead + AsyncWrite + Unpin {}
impl<T: AsyncRead + AsyncWrite + Unpin> Stream for T {}

/// A connection whose vhost is open.
pub(super) struct Dialed {
    pub(super) stream: Box<dyn Stream>,
    /// What was read beyond the handshake.
    pub(super) input: BytesMut,
    pub(super) server_properties: Table,
    pub(super) frame_max: u32,
    /// The largest duration if there are no heartbeats.
    pub(super) heartbeat: Duration,
}

pub(super) async fn dial(uri: &Uri, tls: &Settings, name: &str) -> Result<Dialed> {
    let options = Options::of(uri).map_err(Error::new)?;
    let connect = async {
        let socket = TcpStream::connect((uri.host.as_str(), uri.port)).await?;
        socket.set_nodelay(true)?;
        let mut dialed = Dialed {
            stream: match uri.is_tls {
                true => Box::new(tls::connect(uri, tls, socket).await?),
                false => Box::new(socket),
            },
            input: BytesMut::new(),
            server_properties: Table::new(),
            frame_max: FRAME_MAX,
            heartbeat: Duration::MAX,
        };
        dialed.shake_hands(uri, &options, name).await?;
        Ok(dialed)
    };
    let dialed = timeout(Duration::from_millis(options.timeout_ms), connect).await;
    dialed.map_err(|_| Error::new(format!("no answer within {} ms", options.timeout_ms)))?
}

impl Dialed {
    async fn shake_hands(&mut self, uri: &Uri, options: &Options, name: &str) -> Result<()> {
        self.stream.write_all(&PROTOCOL_HEADER).await?;
        let Method::ConnectionStart { server_properties, mechanisms, .. } = self.answer().await? else {
            return Err(Error::new("the peer has not sent connection.start"));
        };
        self.server_properties = server_properties.detach();
        let offered = String::from_utf8_lossy(&mechanisms);
        let mechanism = options.mechanisms.iter().find(|own| offered.split(' ').any(|name| name == **own));
        let mechanism =
            *mechanism.ok_or_else(|| Error::new(format!("the peer only offers the mechanisms {offered:.255}")))?;
        self.send(&Method::ConnectionStartOk {
            client_properties: client_properties(name),
            mechanism: mechanism.into(),
            response: response(mechanism, uri),
            locale: "en_US".into(),
        })
        .await?;
        let Method::ConnectionTune { channel_max, frame_max, .. } = self.answer().await? else {
            return Err(Error::new("the peer has not sent connection.tune"));
        };
        // 0 means no limit.
        let frame_limits = [frame_max, options.frame_max].into_iter().filter(|max| *max > 0);
        self.frame_max = frame_limits.fold(FRAME_MAX, u32::min).max(FRAME_MIN_SIZE);
        let channel_limits = [channel_max, options.channel_max].into_iter().filter(|max| *max > 0);
        if options.heartbeat_s > 0 {
            self.heartbeat = Duration::from_secs(options.heartbeat_s.into());
        }
        self.send(&Method::ConnectionTuneOk {
            channel_max: channel_limits.min().unwrap_or(0),
            frame_max: self.frame_max,
            heartbeat: options.heartbeat_s,
        })
        .await?;
        let virtual_host = ShortStr::new(&uri.vhost)?;
        self.send(&Method::ConnectionOpen { virtual_host }).await?;
        self.answer().await.map(drop)
    }

    async fn send(&mut self, method: &Method) -> Result<()> {
        let mut frame = BytesMut::new();
        put_method(&mut frame, 0, method);
        Ok(self.stream.write_all(&frame).await?)
    }

    async fn answer(&mut self) -> Result<Method> {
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

fn client_properties(name: &str) -> Table {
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

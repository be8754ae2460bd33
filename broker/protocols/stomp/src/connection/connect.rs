//! Handles CONNECT: negotiates the version and heart-beats, logs in, and opens the virtual host.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use md5::{Digest as _, Md5};
use warren_machines::auth::{ClaimedIdentity, PlainCredentials, SaslMechanism};
use warren_model::RABBITMQ_VERSION;
use warren_session::session::{ClientLogin, ConnectRequest, Endpoints, Event};

use super::{Connection, State};
use crate::codec::{Frame, FrameHead};
use crate::error::StompError;

/// The supported versions as headers name them, the oldest first.
pub(super) const SUPPORTED_VERSIONS: [&str; 3] = ["1.0", "1.1", "1.2"];

/// How long after CONNECTED a client that has sent no further frame still counts towards the
/// listener's limit on connecting clients. If its first frames come within this time, it counts
/// until they are executed. Without this, all browsers that reconnect after an outage could declare
/// their queues and bindings at once.
const FIRST_FRAMES_TIMEOUT_MS: u64 = 500;

/// A version of STOMP. The variants are in the order of [`SUPPORTED_VERSIONS`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Version {
    V10,
    V11,
    V12,
}

impl Version {
    fn name(self) -> &'static str {
        SUPPORTED_VERSIONS[self as usize]
    }

    /// Chooses the newest version in a CONNECT's header `accept-version`.
    fn negotiate(frame: &Frame) -> Result<Self, StompError> {
        let accepted = frame.header("accept-version").unwrap_or("1.0");
        for version in [Self::V12, Self::V11, Self::V10] {
            if accepted
                .split(',')
                .any(|name| name.trim() == version.name())
            {
                return Ok(version);
            }
        }
        let text = format!("Supported versions are {}", SUPPORTED_VERSIONS.join(","));
        Err(StompError::closing("Version mismatch", text))
    }
}

/// What the connection remembers of a CONNECT until the login is done.
#[derive(Clone, Copy)]
pub(super) struct PendingConnect {
    heartbeats: HeartbeatIntervals,
    /// Whether the client has sent a CONNECT, and so waits for CONNECTED.
    has_sent_connect_frame: bool,
}

/// The heart-beat intervals that a client asks for; 0: no heart-beats.
#[derive(Clone, Copy)]
struct HeartbeatIntervals {
    from_client_interval_ms: u64,
    to_client_interval_ms: u64,
}

impl HeartbeatIntervals {
    /// Parses a CONNECT's header `heart-beat`: two numbers with a comma.
    fn parse(header: &str) -> Option<Self> {
        let (from_client, to_client) = header.split_once(',')?;
        Some(Self {
            from_client_interval_ms: from_client.trim().parse::<u32>().ok()?.into(),
            to_client_interval_ms: to_client.trim().parse::<u32>().ok()?.into(),
        })
    }
}

/// Computes the value of the header `session` in CONNECTED: a hash of the connection's addresses
/// and its start time.
pub fn session_name(endpoints: Endpoints) -> String {
    let digest = Md5::digest(format!("{endpoints} {}", endpoints.connected_at_ms));
    format!("session-{}", URL_SAFE_NO_PAD.encode(digest))
}

/// Whether the input begins with a command that may connect implicitly, without a CONNECT. An HTTP
/// request does not begin with such a command, so no web page can make a browser send frames to
/// this port.
pub(super) fn allows_implicit_connect(input: &[u8]) -> bool {
    const IMPLICIT_CONNECT_COMMANDS: [&str; 4] = ["SEND", "SUBSCRIBE", "BEGIN", "DISCONNECT"];

    IMPLICIT_CONNECT_COMMANDS.iter().any(|command| {
        let after_command = input.strip_prefix(command.as_bytes());
        matches!(after_command, Some([b'\r' | b'\n', ..]))
    })
}

fn bad_connect_error(text: impl Into<String>) -> StompError {
    StompError::closing("Bad CONNECT", text)
}

/// The heart-beat interval for a client that asks for `requested_ms`; 0: none. As in RabbitMQ, it
/// is rounded down to whole seconds, but to at least one.
fn negotiated_heartbeat_interval_ms(requested_ms: u64) -> u64 {
    if requested_ms == 0 {
        0
    } else {
        (requested_ms / 1_000).max(1) * 1_000
    }
}

impl Connection {
    /// Begins the login for a CONNECT `frame`. Without a frame the client connects implicitly, as
    /// if it had sent a CONNECT without headers.
    pub(super) fn begin_login(&mut self, frame: Option<&mut Frame>) -> Result<(), StompError> {
        let has_sent_connect_frame = frame.is_some();
        let mut empty = Frame::default();
        let frame = frame.unwrap_or(&mut empty);

        self.version = Version::negotiate(frame)?;
        if self.version == Version::V10 {
            frame.trim_header_values();
        }

        let Some(heartbeats) =
            HeartbeatIntervals::parse(frame.header("heart-beat").unwrap_or("0,0"))
        else {
            return Err(bad_connect_error(
                "the header 'heart-beat' must be two numbers of milliseconds with a comma",
            ));
        };
        let identity = self.choose_identity(frame)?;
        let vhost = frame
            .header("host")
            .unwrap_or(&self.settings.vhost)
            .to_owned();
        self.state = State::Connecting(Box::new(PendingConnect {
            heartbeats,
            has_sent_connect_frame,
        }));

        let HeartbeatIntervals {
            from_client_interval_ms,
            to_client_interval_ms,
        } = heartbeats;
        let login = ClientLogin {
            identity,
            device: None,
            incoming_heartbeat_ms: from_client_interval_ms
                .max(negotiated_heartbeat_interval_ms(from_client_interval_ms)),
            outgoing_heartbeat_ms: negotiated_heartbeat_interval_ms(to_client_interval_ms),
        };
        self.session.connect(ConnectRequest {
            login: Some(login),
            vhost,
            channel_number: 1,
            clients_label: "STOMP clients",
        });
        Ok(())
    }

    /// Chooses how the client logs in. The first that applies wins: the credentials of a
    /// WebSocket's HTTP request, those of the CONNECT, the certificate, the anonymous user.
    fn choose_identity(&self, frame: &Frame) -> Result<ClaimedIdentity, StompError> {
        if self.settings.websocket_http_login
            && let Some(upgrade) = self.session.websocket()
            && let Some(credentials) = &upgrade.credentials
        {
            return Ok(ClaimedIdentity::Password(
                SaslMechanism::Plain,
                credentials.clone(),
            ));
        }

        let login = frame.header("login");
        let passcode = frame.header("passcode");
        if let (Some(user), Some(password)) = (login, passcode) {
            let credentials = PlainCredentials {
                user: user.to_owned(),
                password: Bytes::copy_from_slice(password.as_bytes()),
            };
            return Ok(ClaimedIdentity::Password(SaslMechanism::Plain, credentials));
        }

        if login.is_none() && self.settings.cert_login && self.session.certificate().is_some() {
            return Ok(ClaimedIdentity::Certificate);
        }

        if passcode.is_none()
            && let Some(anonymous) = &self.session.limits().anonymous_login
            && login.is_none_or(|user| user == anonymous.user)
        {
            return Ok(ClaimedIdentity::Anonymous);
        }

        Err(bad_connect_error(
            "CONNECT must have the headers 'login' and 'passcode'",
        ))
    }

    /// Handles an event of the session while the login is in progress.
    pub(super) fn on_login_event(&mut self, event: Event) -> Result<(), StompError> {
        let State::Connecting(connecting) = &self.state else {
            return Ok(());
        };
        let PendingConnect {
            heartbeats,
            has_sent_connect_frame,
        } = **connecting;

        match event {
            Event::LoginRefused(refusal) => {
                return Err(bad_connect_error(format!(
                    "Access refused. {}",
                    refusal.text
                )));
            }
            Event::Connected(result) => {
                self.channel = result.map_err(|refusal| bad_connect_error(refusal.text))?;
                self.state = State::Connected;
                self.first_frames_deadline_ms =
                    Some(self.session.now_ms() + FIRST_FRAMES_TIMEOUT_MS);
                if has_sent_connect_frame {
                    self.send_connected(heartbeats);
                }
            }
            _ => {}
        }
        Ok(())
    }

    fn send_connected(&mut self, requested: HeartbeatIntervals) {
        let to_client_ms = negotiated_heartbeat_interval_ms(requested.to_client_interval_ms);
        let from_client_ms = negotiated_heartbeat_interval_ms(requested.from_client_interval_ms);
        let mut head = FrameHead::new("CONNECTED")
            .with_header("version", self.version.name())
            .with_header("session", &self.session_name)
            .with_header(
                "heart-beat",
                format_args!("{to_client_ms},{from_client_ms}"),
            );
        if !self.settings.hide_server_info {
            head.add_header("server", format_args!("RabbitMQ/{RABBITMQ_VERSION}"));
        }
        self.send_frame(head, Bytes::new());
    }
}

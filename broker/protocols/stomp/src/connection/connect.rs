//! CONNECT: the version, the login, the virtual host and heart-beats.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use md5::{Digest as _, Md5};
use warren_machines::auth::{Identity, Mechanism, PlainCredentials};
use warren_model::RABBITMQ_VERSION;
use warren_session::session::{ClientLogin, ConnectRequest, Endpoints, Event};

use super::{Connection, State};
use crate::codec::{Frame, Head};
use crate::fault::Fault;

pub(super) const VERSIONS: [&str; 3] = ["1.0", "1.1", "1.2"];

/// A client keeps its place among those that are being let in while its first frames are performed,
/// if they come within this time. Otherwise all browsers that reconnect could wait for their queues
/// and bindings at once.
const FIRST_FRAMES_MS: u64 = 500;

/// In the order of [`VERSIONS`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Version {
    V10,
    V11,
    V12,
}

/// A login that is not done.
pub(super) struct Connecting {
    /// How often the client sends, and how often it wants to hear; 0: never.
    heart_beats_ms: [u64; 2],
    /// Whether the client waits for CONNECTED.
    is_explicit: bool,
}

/// The header `session` of CONNECTED.
pub(crate) fn session_name(endpoints: Endpoints) -> String {
    format!(
        "session-{}",
        URL_SAFE_NO_PAD.encode(Md5::digest(format!(
            "{endpoints} {}",
            endpoints.connected_at_ms
        )))
    )
}

/// Whether the input begins with a frame that can stand for CONNECT. An HTTP request cannot, so no
/// web page can make a browser send frames to this port.
pub(super) fn is_implicit(input: &[u8]) -> bool {
    let after = |command: &str| input.strip_prefix(command.as_bytes());
    ["SEND", "SUBSCRIBE", "BEGIN", "DISCONNECT"]
        .into_iter()
        .filter_map(after)
        .any(|rest| matches!(rest, [b'\r' | b'\n', ..]))
}

fn bad_connect(text: impl Into<String>) -> Fault {
    Fault::closing("Bad CONNECT", text)
}

/// The heart-beat interval for a client that asks for `asked_ms`; 0: none. RabbitMQ has whole
/// seconds.
fn agreed_interval_ms(asked_ms: u64) -> u64 {
    if asked_ms == 0 {
        0
    } else {
        (asked_ms / 1_000).max(1) * 1_000
    }
}

impl Connection {
    /// Begins the login, with a CONNECT or implicitly.
    pub(super) fn connect(&mut self, frame: Option<&mut Frame>) -> Result<(), Fault> {
        let is_explicit = frame.is_some();
        let mut empty = Frame::default();
        let frame = frame.unwrap_or(&mut empty);
        let accepted = frame.header("accept-version").unwrap_or("1.0");
        let mut known = [Version::V12, Version::V11, Version::V10].into_iter();
        self.version = known
            .find(|version| {
                accepted
                    .split(',')
                    .any(|name| name.trim() == VERSIONS[*version as usize])
            })
            .ok_or_else(|| {
                Fault::closing(
                    "Version mismatch",
                    format!("Supported versions are {}", VERSIONS.join(",")),
                )
            })?;
        if self.version == Version::V10 {
            frame.trim_values();
        }
        let interval_ms = |text: &str| text.trim().parse::<u32>().ok().map(u64::from);
        let heart_beats_ms = frame.header("heart-beat").unwrap_or("0,0").split_once(',');
        let heart_beats_ms = heart_beats_ms
            .and_then(|(sends, hears)| Some([interval_ms(sends)?, interval_ms(hears)?]))
            .ok_or_else(|| {
                bad_connect(
                    "the header 'heart-beat' must be two numbers of milliseconds with a comma",
                )
            })?;
        let identity = self.identity(frame)?;
        let vhost = frame
            .header("host")
            .unwrap_or(&self.settings.vhost)
            .to_owned();
        self.state = State::Connecting(Box::new(Connecting {
            heart_beats_ms,
            is_explicit,
        }));

        let [sends_ms, hears_ms] = heart_beats_ms;
        let login = ClientLogin {
            identity,
            device: None,
            heartbeat_ms: sends_ms.max(agreed_interval_ms(sends_ms)),
            client_heartbeat_ms: agreed_interval_ms(hears_ms),
        };
        self.session.connect(ConnectRequest {
            login: Some(login),
            vhost,
            channel_number: 1,
            client_kind: "STOMP clients",
        });
        Ok(())
    }

    fn identity(&self, frame: &Frame) -> Result<Identity, Fault> {
        let of_request = self
            .session
            .upgrade()
            .and_then(|upgrade| upgrade.credentials.clone());
        if let Some(credentials) = of_request.filter(|_| self.settings.websocket_http_login) {
            return Ok(Identity::Password(Mechanism::Plain, credentials));
        }
        match (
            frame.header("login"),
            frame.header("passcode"),
            &self.session.limits().anonymous,
        ) {
            (Some(user), Some(password), _) => {
                let password = Bytes::copy_from_slice(password.as_bytes());
                Ok(Identity::Password(
                    Mechanism::Plain,
                    PlainCredentials {
                        user: user.to_owned(),
                        password,
                    },
                ))
            }
            (None, ..) if self.settings.cert_login && self.session.certificate().is_some() => {
                Ok(Identity::Certificate)
            }
            (login, None, Some(anonymous)) if login.is_none_or(|user| user == anonymous.user) => {
                Ok(Identity::Anonymous)
            }
            _ => Err(bad_connect(
                "CONNECT must have the headers 'login' and 'passcode'",
            )),
        }
    }

    pub(super) fn on_connecting(&mut self, event: Event) -> Result<(), Fault> {
        let State::Connecting(connecting) = &self.state else {
            return Ok(());
        };
        let Connecting {
            heart_beats_ms: [sends_ms, hears_ms],
            is_explicit,
        } = **connecting;
        match event {
            Event::LoginRefused(refusal) => {
                return Err(bad_connect(format!("Access refused. {}", refusal.text)));
            }
            Event::Connected(result) => {
                self.channel = result.map_err(|refusal| bad_connect(refusal.text))?;
                self.state = State::Connected;
                self.first_frames_ms = Some(self.session.now_ms() + FIRST_FRAMES_MS);
                if is_explicit {
                    self.send_connected([hears_ms, sends_ms].map(agreed_interval_ms));
                }
            }
            _ => {}
        }
        Ok(())
    }

    fn send_connected(&mut self, [sends_ms, hears_ms]: [u64; 2]) {
        let mut head = Head::new("CONNECTED")
            .with("version", VERSIONS[self.version as usize])
            .with("session", &self.name)
            .with("heart-beat", format_args!("{sends_ms},{hears_ms}"));
        if !self.settings.hide_server_info {
            head.add("server", format_args!("RabbitMQ/{RABBITMQ_VERSION}"));
        }
        self.send(head, Bytes::new());
    }
}

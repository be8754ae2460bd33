//! CONNECT: the version, the login, the virtual host and heart-beats.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use md5::{Digest as _, Md5};
use warren_machines::auth::{Identity, Mechanism, PlainCredentials};
use warren_model::RABBITMQ_VERSION;
use warren_session::session::{Endpoints, Event, Refusal};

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
    vhost: String,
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

fn refused(refusal: Refusal) -> Fault {
    bad_connect(refusal.text)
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
            vhost,
            heart_beats_ms,
            is_explicit,
        }));
        self.session.log_in(Ok(identity));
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
            ref vhost,
            heart_beats_ms: [sends_ms, hears_ms],
            is_explicit,
        } = **connecting;
        // RabbitMQ has whole seconds.
        let agreed = |asked_ms: u64| {
            if asked_ms == 0 {
                0
            } else {
                (asked_ms / 1_000).max(1) * 1_000
            }
        };
        match event {
            Event::LoginRefused(refusal) => {
                return Err(bad_connect(format!("Access refused. {}", refusal.text)));
            }
            Event::LoggedIn { .. } if !self.session.catalog().stage(vhost).is_open() => {
                let text = format!(
                    "vhost '{vhost}' is moving in from another broker, and STOMP clients are not \
                     relayed"
                );
                return Err(bad_connect(text));
            }
            Event::LoggedIn { .. } => {
                self.session
                    .tune(sends_ms.max(agreed(sends_ms)), agreed(hears_ms));
                self.session.open(vhost);
            }
            Event::Opened(result) => {
                self.channel = result
                    .and_then(|()| self.session.open_channel(1, true))
                    .map_err(refused)?;
            }
            Event::Answered(_, result) => {
                result.map_err(refused)?;
                self.state = State::Connected;
                self.first_frames_ms = Some(self.session.now_ms() + FIRST_FRAMES_MS);
                if is_explicit {
                    self.send_connected([agreed(hears_ms), agreed(sends_ms)]);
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

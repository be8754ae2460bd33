//! From the first frame to Open, and what concerns the connection as a whole later: a new token,
//! versions, Close.
//!
//! ```text
//!   PeerProperties ── SaslHandshake ── SaslAuthenticate ── Tune ── Open
//! ```

use bytes::Bytes;
use warren_machines::auth::Identity;
use warren_proto::version;
use warren_session::session::{ConnectRequest, End, Event, Phase, RenewalError};

use super::{Awaits, Connection};
use crate::arguments::table;
use crate::codec::{Asked, Code, Frame, Request, key};

/// The commands that a client may send, in RabbitMQ's order: some clients take the second one for
/// Publish.
const COMMANDS: [std::ops::RangeInclusive<u16>; 5] = [
    key::DECLARE_PUBLISHER..=key::PUBLISH,
    key::QUERY_SEQUENCE..=key::SUBSCRIBE,
    key::CREDIT..=key::METADATA,
    key::CLOSE..=key::PARTITIONS,
    key::STATS..=key::RESOLVE_OFFSET,
];

/// The lower of two limits, for which 0 means none.
fn lower(one: u32, other: u32) -> u32 {
    if one == 0 || other == 0 {
        one.max(other)
    } else {
        one.min(other)
    }
}

impl Connection {
    /// Performs a frame that is about the connection. Any other frame is out of place here.
    pub(super) fn open(&mut self, frame: Frame<'_>) {
        match (frame, self.session.phase()) {
            (Frame::Request(asked, Request::PeerProperties(given)), Phase::Starting) => {
                if let Err(refusal) = self.session.introduce(&table(&given)) {
                    return self.fail(Code::PreconditionFailed, &refusal.text);
                }
                let own = self.session.greeting().properties;
                self.respond(asked, Code::Ok)
                    .map(own.iter().map(|(key, value)| (*key, value.as_str())));
            }
            (Frame::Request(asked, Request::SaslHandshake), _) => {
                let mechanisms = self.session.greeting().mechanisms;
                self.respond(asked, Code::Ok)
                    .list(mechanisms, |frame, mechanism| frame.str(mechanism.name()));
            }
            (
                Frame::Request(
                    asked,
                    Request::SaslAuthenticate {
                        mechanism,
                        response,
                    },
                ),
                Phase::Starting | Phase::Running,
            ) => {
                self.authenticate(asked, mechanism, response);
            }
            (
                Frame::Tune {
                    frame_max,
                    heartbeat_s,
                },
                Phase::Tuning,
            ) => {
                self.frame_max = lower(frame_max, self.settings.frame_max);
                let heartbeat_ms = u64::from(heartbeat_s.min(u16::MAX.into())) * 1_000;
                self.session.tune(heartbeat_ms, heartbeat_ms);
            }
            (Frame::Request(asked, Request::Open(vhost)), Phase::Opening) => {
                self.open_vhost(asked, vhost)
            }
            (Frame::Request(asked, Request::CommandVersions(deliver_max)), Phase::Running) => {
                self.deliver_version = deliver_max.clamp(1, 2);
                let versions = COMMANDS
                    .into_iter()
                    .flatten()
                    .map(|key| (key, if key == key::PUBLISH { 2 } else { 1 }));
                self.respond(asked, Code::Ok)
                    .list(versions, |frame, (key, max)| frame.u16(key).u16(1).u16(max));
            }
            (Frame::Request(asked, Request::Close(reason)), _) => {
                self.last_response = Some((asked, Code::Ok));
                self.session.end(End::ByClient(&format!("{reason:.255?}")));
            }
            (frame, phase) => {
                let what = match frame {
                    Frame::Request(asked, _) => format!("the request with key {:#06x}", asked.key),
                    _ => "the frame".to_owned(),
                };
                self.fail(
                    Code::UnknownFrame,
                    &format!(
                        "{what} is out of place while the connection is {}",
                        phase.name()
                    ),
                );
            }
        }
    }

    /// Logs the client in, or passes its new token on.
    fn authenticate(&mut self, asked: Asked, mechanism: &str, response: &[u8]) {
        let is_renewal = self.session.phase() == Phase::Running;
        if is_renewal && mechanism != self.login.0 {
            return self.refuse_login(
                asked,
                Code::MechanismChanged,
                "a new token has another mechanism",
            );
        }
        if !self
            .session
            .greeting()
            .mechanisms
            .iter()
            .any(|offered| offered.name() == mechanism)
        {
            return self.refuse_login(
                asked,
                Code::UnknownMechanism,
                "its mechanism was not offered",
            );
        }
        let identity = match Identity::from_sasl(mechanism, &Bytes::copy_from_slice(response)) {
            Ok(identity) => identity,
            // This tells nothing of a secret, so it need not wait.
            Err(error) => {
                let reason = error.to_string();
                tracing::warn!(peer = %self.session.endpoints().peer, ?reason, "a handshake was refused");
                self.respond_with(asked, Code::SaslError);
                return self.session.end(End::Refuse);
            }
        };
        let (user, secret) = match &identity {
            Identity::Password(_, credentials) => {
                (Some(credentials.user.clone()), credentials.password.clone())
            }
            Identity::Certificate | Identity::Anonymous => Default::default(),
        };
        if is_renewal && user != self.login.1 {
            return self.refuse_login(asked, Code::UserChanged, "a new token is for another user");
        }
        self.awaits = Some(Awaits::Login(asked));
        self.login = (mechanism.to_owned(), user);
        if is_renewal {
            self.session.renew(&secret, self.login.1.is_some())
        } else {
            self.session.log_in(Ok(identity))
        }
    }

    /// Responds after a delay, and closes the connection.
    fn refuse_login(&mut self, asked: Asked, code: Code, reason: &str) {
        tracing::warn!(peer = %self.session.endpoints().peer, ?reason, "a handshake was refused");
        self.last_response = Some((asked, code));
        self.session.end(End::AnswerLate);
    }

    fn open_vhost(&mut self, asked: Asked, vhost: &str) {
        if self.session.catalog().version() < version::STREAM_PROTOCOL {
            let reason = "the stream protocol needs the cluster's newer formats: run 'warrenctl \
                          enable_feature_flag all'";
            return self.refuse_login(asked, Code::VhostRefused, reason);
        }
        self.awaits = Some(Awaits::Login(asked));
        self.session.connect(ConnectRequest {
            login: None,
            vhost: vhost.to_owned(),
            channel_number: 0,
            client_kind: "clients of the stream protocol",
        });
    }

    pub(super) fn on_login(&mut self, event: Event) {
        let Some(Awaits::Login(asked)) = self
            .awaits
            .take_if(|awaits| matches!(awaits, Awaits::Login(_)))
        else {
            return;
        };
        match event {
            Event::LoggedIn { .. } => {
                self.respond_with(asked, Code::Ok);
                let frame_max = self.settings.frame_max;
                let heartbeat_s = self.settings.heartbeat_s;
                self.send(key::TUNE).u32(frame_max).u32(heartbeat_s.into());
            }
            Event::Connected(Ok(channel)) => {
                self.channel = channel;
                self.respond_to_open(asked);
            }
            Event::Connected(Err(refusal)) => {
                self.refuse_login(asked, Code::VhostRefused, &refusal.text);
            }
            Event::Renewed(Ok(())) => {
                self.respond_with(asked, Code::Ok);
                self.review();
            }
            Event::Renewed(Err(RenewalError::VhostRefused(refusal))) => {
                self.refuse_login(asked, Code::VhostRefused, &refusal.text);
            }
            _ => {
                self.last_response = Some((asked, Code::LoginFailed));
                self.session.end(End::AnswerLate);
            }
        }
    }

    /// Tells the client that its virtual host is open.
    fn respond_to_open(&mut self, asked: Asked) {
        let (host, port) =
            self.settings.advertised[usize::from(self.session.greeting().is_encrypted)].clone();
        self.respond(asked, Code::Ok).map([
            ("advertised_host", &*host),
            ("advertised_port", &port.to_string()),
        ]);
    }
}

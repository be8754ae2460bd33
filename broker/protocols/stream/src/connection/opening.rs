//! The handshake, from the first frame to Open. Also the later requests that concern the whole
//! connection: the renewal of a token, the exchange of command versions, and Close.
//!
//! ```text
//!   PeerProperties ── SaslHandshake ── SaslAuthenticate ── Tune ── Open
//! ```

use bytes::Bytes;
use warren_machines::auth::ClaimedIdentity;
use warren_proto::version;
use warren_session::session::{CloseMode, ConnectRequest, Event, Phase, RenewalError};

use super::{AwaitedAnswer, Connection};
use crate::arguments::properties_table;
use crate::codec::{Frame, Request, RequestId, ResponseCode, key};

/// The keys of the commands that a client may send. The response to CommandVersions lists them in
/// RabbitMQ's order, because some clients assume that the second one is Publish.
const CLIENT_COMMAND_KEYS: [std::ops::RangeInclusive<u16>; 5] = [
    key::DECLARE_PUBLISHER..=key::PUBLISH,
    key::QUERY_SEQUENCE..=key::SUBSCRIBE,
    key::CREDIT..=key::METADATA,
    key::CLOSE..=key::PARTITIONS,
    key::STREAM_STATS..=key::RESOLVE_OFFSET,
];

/// How the client has logged in. A new token must come with the same mechanism and user.
#[derive(Default)]
pub(super) struct Login {
    /// The name of the SASL mechanism.
    mechanism: String,
    /// The user's name, if the login had a name and a password.
    user: Option<String>,
}

/// The stricter of two limits, where 0 means no limit.
fn stricter_limit(one: u32, other: u32) -> u32 {
    if one == 0 || other == 0 {
        one.max(other)
    } else {
        one.min(other)
    }
}

impl Connection {
    /// Handles a frame that concerns the connection as a whole, such as one of the handshake. Any
    /// other frame, and one that does not fit the current phase, closes the connection.
    pub(super) fn on_connection_frame(&mut self, frame: Frame<'_>) {
        match frame {
            Frame::Request(request_id, request) => self.on_connection_request(request_id, request),
            Frame::Tune {
                frame_max,
                heartbeat_s,
            } if self.session.phase() == Phase::Tuning => {
                self.frame_max = stricter_limit(frame_max, self.settings.frame_max);
                let heartbeat_ms = u64::from(heartbeat_s.min(u16::MAX.into())) * 1_000;
                self.session.set_heartbeats(heartbeat_ms, heartbeat_ms);
            }
            _ => self.close_for_unexpected_frame("the frame"),
        }
    }

    fn on_connection_request(&mut self, request_id: RequestId, request: Request<'_>) {
        match (request, self.session.phase()) {
            (Request::PeerProperties(properties), Phase::Starting) => {
                self.exchange_properties(request_id, &properties);
            }
            (Request::SaslHandshake, _) => {
                let mechanisms = self.session.greeting().mechanisms;
                self.begin_response(request_id, ResponseCode::Ok)
                    .put_list(mechanisms, |frame, mechanism| {
                        frame.put_string(mechanism.name())
                    });
            }
            (
                Request::SaslAuthenticate {
                    mechanism,
                    response,
                },
                Phase::Starting | Phase::Running,
            ) => {
                self.authenticate(request_id, mechanism, response);
            }
            (Request::Open(vhost), Phase::Opening) => self.open_vhost(request_id, vhost),
            (Request::CommandVersions(deliver_version_max), Phase::Running) => {
                self.exchange_command_versions(request_id, deliver_version_max);
            }
            (Request::Close(reason), _) => {
                self.closing_response = Some((request_id, ResponseCode::Ok));
                self.session
                    .begin_close(CloseMode::ByClient(&format!("{reason:.255?}")));
            }
            _ => {
                self.close_for_unexpected_frame(&format!(
                    "the request with key {:#06x}",
                    request_id.key
                ));
            }
        }
    }

    /// Closes the connection because of a frame that does not fit its phase. `what` names the
    /// frame.
    fn close_for_unexpected_frame(&mut self, what: &str) {
        let phase = self.session.phase().name();
        let reason = format!("{what} is out of place while the connection is {phase}");
        self.close_with_error(ResponseCode::UnknownFrame, &reason);
    }

    /// Records the client's properties, and responds with the broker's.
    fn exchange_properties(&mut self, request_id: RequestId, client_properties: &[(&str, &str)]) {
        if let Err(refusal) = self
            .session
            .set_client_properties(&properties_table(client_properties))
        {
            self.close_with_error(ResponseCode::PreconditionFailed, &refusal.text);
            return;
        }

        let broker_properties = self.session.greeting().properties;
        let pairs = broker_properties
            .iter()
            .map(|(key, value)| (*key, value.as_str()));
        self.begin_response(request_id, ResponseCode::Ok)
            .put_map(pairs);
    }

    /// Chooses the version of Deliver, and responds with the lowest and highest version of each
    /// command that the client may send.
    fn exchange_command_versions(&mut self, request_id: RequestId, deliver_version_max: u16) {
        self.deliver_version = deliver_version_max.clamp(1, 2);

        let keys = CLIENT_COMMAND_KEYS.into_iter().flatten();
        self.begin_response(request_id, ResponseCode::Ok)
            .put_list(keys, |frame, key| {
                let version_min = 1;
                let version_max = if key == key::PUBLISH { 2 } else { 1 };
                frame.put_u16(key).put_u16(version_min).put_u16(version_max)
            });
    }

    /// Begins the client's login, or the renewal of its token if the connection is open already.
    fn authenticate(&mut self, request_id: RequestId, mechanism: &str, response: &[u8]) {
        let is_renewal = self.session.phase() == Phase::Running;
        if is_renewal && mechanism != self.login.mechanism {
            self.refuse_login(
                request_id,
                ResponseCode::MechanismChanged,
                "a new token has another mechanism",
            );
            return;
        }
        let offered = self.session.greeting().mechanisms;
        if !offered.iter().any(|offer| offer.name() == mechanism) {
            self.refuse_login(
                request_id,
                ResponseCode::UnknownMechanism,
                "its mechanism was not offered",
            );
            return;
        }

        let identity =
            match ClaimedIdentity::from_sasl(mechanism, &Bytes::copy_from_slice(response)) {
                Ok(identity) => identity,
                // This refusal reveals nothing about a secret, so it needs no delay.
                Err(error) => {
                    self.log_refused_handshake(&error.to_string());
                    self.respond_with_code(request_id, ResponseCode::SaslError);
                    self.session.begin_close(CloseMode::Refuse);
                    return;
                }
            };
        let (user, secret) = match &identity {
            ClaimedIdentity::Password(_, credentials) => {
                (Some(credentials.user.clone()), credentials.password.clone())
            }
            ClaimedIdentity::Certificate | ClaimedIdentity::Anonymous => (None, Bytes::new()),
        };
        if is_renewal && user != self.login.user {
            self.refuse_login(
                request_id,
                ResponseCode::UserChanged,
                "a new token is for another user",
            );
            return;
        }

        self.awaited_answer = Some(AwaitedAnswer::Login(request_id));
        self.login = Login {
            mechanism: mechanism.to_owned(),
            user,
        };
        if is_renewal {
            self.session.renew_token(&secret, self.login.user.is_some());
        } else {
            self.session.log_in(Ok(identity));
        }
    }

    /// Refuses a login, a new token or an Open: logs `reason`, responds with `code` after a delay,
    /// and closes the connection.
    fn refuse_login(&mut self, request_id: RequestId, code: ResponseCode, reason: &str) {
        self.log_refused_handshake(reason);
        self.closing_response = Some((request_id, code));
        self.session.begin_close(CloseMode::RefuseAndAnswerLater);
    }

    fn log_refused_handshake(&self, reason: &str) {
        self.session.log_error("a handshake was refused", reason);
    }

    /// Asks the session to open the virtual host. Refuses the client if the cluster's format
    /// version is too old for the stream protocol.
    fn open_vhost(&mut self, request_id: RequestId, vhost: &str) {
        if self.session.catalog().format_version() < version::STREAM_PROTOCOL {
            let reason = "the stream protocol needs the cluster's newer formats: run 'warrenctl \
                          enable_feature_flag all'";
            self.refuse_login(request_id, ResponseCode::VhostRefused, reason);
            return;
        }

        self.awaited_answer = Some(AwaitedAnswer::Login(request_id));
        self.session.connect(ConnectRequest {
            login: None,
            vhost: vhost.to_owned(),
            channel_number: 0,
            clients_label: "clients of the stream protocol",
        });
    }

    /// Responds to SaslAuthenticate or Open when the session reports its outcome in `event`.
    pub(super) fn on_login_event(&mut self, event: Event) {
        let Some(AwaitedAnswer::Login(request_id)) = self.awaited_answer else {
            return;
        };
        self.awaited_answer = None;

        match event {
            Event::LoggedIn { .. } => {
                self.respond_with_code(request_id, ResponseCode::Ok);
                let frame_max = self.settings.frame_max;
                let heartbeat_s = self.settings.heartbeat_s;
                self.begin_frame(key::TUNE)
                    .put_u32(frame_max)
                    .put_u32(heartbeat_s.into());
            }
            Event::Connected(Ok(channel)) => {
                self.channel = channel;
                self.respond_to_open(request_id);
            }
            Event::Connected(Err(refusal)) => {
                self.refuse_login(request_id, ResponseCode::VhostRefused, &refusal.text);
            }
            Event::TokenRenewed(Ok(())) => {
                self.respond_with_code(request_id, ResponseCode::Ok);
                self.recheck_permissions();
            }
            Event::TokenRenewed(Err(RenewalError::VhostRefused(refusal))) => {
                self.refuse_login(request_id, ResponseCode::VhostRefused, &refusal.text);
            }
            // The login or the new token is refused.
            _ => {
                self.closing_response = Some((request_id, ResponseCode::LoginFailed));
                self.session.begin_close(CloseMode::RefuseAndAnswerLater);
            }
        }
    }

    /// Tells the client that its virtual host is open, and at which address this node is reached.
    fn respond_to_open(&mut self, request_id: RequestId) {
        let is_encrypted = self.session.greeting().is_encrypted;
        let (host, port) = self.settings.advertised_address(is_encrypted).clone();
        self.begin_response(request_id, ResponseCode::Ok).put_map([
            ("advertised_host", &*host),
            ("advertised_port", &port.to_string()),
        ]);
    }
}

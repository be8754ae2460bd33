//! The start of a session: who may log in, open a virtual host, and open a channel in it.
//!
//! A *backend* is a source of logins and permissions, such as an LDAP server. A *principal* is an
//! authenticated user with its rights, and its *account* is its entry in the broker's user table,
//! if it has one. A client is *relayed* if its bytes are passed on to another broker, from which
//! its virtual host is being migrated. The *shell* is the code that runs a session and does its IO.
//! The *protocol* is the code that translates between the client's wire protocol and the session.

use std::sync::Arc;

use bytes::Bytes;
use warren_directory::client_text::hide_tokens;
use warren_machines::auth::{
    ClaimedIdentity, Credentials, Password, PermissionCheck, PermissionSource, PlainCredentials,
    Principal, SaslMechanism, may_connect_from,
};
use warren_machines::client::ChannelId;
use warren_machines::metadata;
use warren_model::name::UserName;
use warren_model::types::Table;
use warren_model::types::table::{EncodedTable, VALUES_MAX};

use super::activity::Activity;
use super::counts::LimitUsage;
use super::describe::TlsInfo;
use super::events::Event;
use super::migration::VhostAdmission;
use super::{
    CloseMode, DONE, Effect, PendingOperation, Phase, Reason, Refusal, Session, StepResult,
};
use crate::logins::LoginError;

/// Maximum length of a refused user name in the log. No valid name is longer.
const LOGGED_NAME_CHARS_MAX: usize = 255;
/// The estimated processor time for opening a channel, in the steps that `Session::add_work_steps`
/// counts.
const CHANNEL_OPEN_WORK_STEPS: usize = 200;

/// What the session knows of its client's login.
#[derive(Default)]
pub(super) struct LoginState {
    /// The result of the TLS handshake; `None` without TLS and before the handshake is complete.
    pub(super) tls: Option<TlsInfo>,
    pub(super) client_properties: EncodedTable,
    /// What the log calls a client whose properties have no name, such as its container id.
    pub(super) fallback_connection_name: Option<Box<str>>,
    /// The login that the backends are checking.
    attempt: Option<LoginAttempt>,
    /// The client's password. It is kept until the vhost is open, because the client may have to be
    /// logged in to another broker that still has the vhost.
    pub(super) password: Option<Bytes>,
    /// The user's [`password_epoch`](warren_machines::metadata::User) at the login.
    pub(super) password_epoch: u64,
    /// The SASL mechanism of the login; empty until it has succeeded.
    pub(super) mechanism: &'static str,
    /// The refusal with which [`Session::open_vhost`] will fail, if the socket was accepted only to
    /// tell the client of it.
    vhost_open_refusal: Option<Refusal>,
    /// The protocol has ended the session with [`CloseMode::RefuseAndAnswerLater`], and has not
    /// answered yet.
    pub(super) has_delayed_close_answer: bool,
    /// Whether the client is part of the broker, such as a shovel, and has no socket.
    pub(super) is_internal: bool,
    /// Whether this internal client is a shovel or a federation link, and so acts on its own.
    pub(super) is_bridge: bool,
    /// When the client's token expires, in milliseconds since 1970. `None` if the login does not
    /// expire, and once the session is ending or relayed.
    pub(super) token_expires_at_ms: Option<u64>,
}

/// Who a client claims to be, for the log in case the backends refuse it.
struct LoginAttempt {
    /// The user name, cut to [`LOGGED_NAME_CHARS_MAX`] characters.
    user: String,
    mechanism: SaslMechanism,
}

/// What the broker tells a new client about itself before the login: its SASL mechanisms and server
/// properties.
pub struct ServerGreeting {
    /// The ways in which this client can log in.
    pub mechanisms: Vec<SaslMechanism>,
    pub cluster_name: String,
    /// Whether the client has connected with TLS.
    pub is_encrypted: bool,
    /// The server properties. Client libraries enable features by product and version, so those
    /// two name the RabbitMQ release that the broker is compatible with.
    pub properties: [(&'static str, String); 6],
}

/// Why a client's handshake ends before any backend has seen its credentials. The text is for the
/// log; the client is not told.
#[derive(Debug, thiserror::Error)]
pub enum HandshakeError {
    /// The protocol could not read the client's SASL response, for this reason.
    #[error("{0}")]
    Unreadable(String),
    /// [`Session::set_client_properties`] has refused the client's properties.
    #[error(transparent)]
    ClientProperties(Refusal),
    /// The client has chosen a mechanism that the [`ServerGreeting`] did not offer.
    #[error("unsupported authentication mechanism '{}'", .0.name())]
    MechanismNotOffered(SaslMechanism),
}

impl HandshakeError {
    /// Wraps the error of [`ClaimedIdentity::from_sasl`].
    pub fn unreadable(error: impl std::fmt::Display) -> Self {
        Self::Unreadable(error.to_string())
    }
}

/// Why a login is refused. The text is for the log and the node's events; the client is not told.
#[derive(Debug, thiserror::Error)]
enum LoginFailure<'a> {
    #[error("the client's certificate names nobody")]
    NamelessCertificate,
    #[error("user '{user}' - {error}")]
    Backends { user: &'a str, error: LoginError },
    #[error("user '{user}' - not found")]
    UnknownUser { user: &'a str },
    #[error("user '{user}' - the token has expired")]
    TokenExpired { user: &'a str },
    #[error("user '{user}' can only connect via localhost")]
    LoopbackOnly { user: &'a str },
}

impl LoginFailure<'_> {
    /// The name of the user who is refused; empty if the client has named none.
    fn user(&self) -> &str {
        match self {
            Self::NamelessCertificate => "",
            Self::Backends { user, .. }
            | Self::UnknownUser { user }
            | Self::TokenExpired { user }
            | Self::LoopbackOnly { user } => user,
        }
    }
}

/// The maximum numbers of connections that apply to a session. `None` means no limit.
struct ConnectionLimits {
    per_vhost: Option<u64>,
    per_user: Option<u64>,
}

impl ConnectionLimits {
    fn is_any_set(&self) -> bool {
        self.per_vhost.is_some() || self.per_user.is_some()
    }
}

/// Returns a `ClientLimit` refusal with this text, for a client that has reached one of its limits.
fn refuse_over_limit<T>(text: String) -> Result<T, Refusal> {
    Err(Refusal::new(Reason::ClientLimit, text))
}

/// Makes a client's or a backend's text fit for the log: one line, without the JSON Web Tokens that
/// some clients send as their user name.
pub(super) fn sanitize_for_log(text: &str) -> String {
    hide_tokens(text).replace(char::is_control, " ")
}

impl Session {
    /// Starts the timeout for the TLS handshake, in place of the timeout for the protocol's
    /// handshake.
    pub fn start_tls_handshake_timeout(&mut self) {
        self.phase_deadline_ms = Some(self.now_ms + self.limits.tls_handshake_timeout_ms);
    }

    /// Records the result of the TLS handshake, and starts the timeout of the protocol's handshake.
    pub fn on_tls_established(&mut self, info: TlsInfo) {
        if self.phase_deadline_ms.is_some() {
            self.phase_deadline_ms = Some(self.now_ms + self.limits.handshake_timeout_ms);
        }
        self.login.tls = Some(info);
    }

    /// Makes the later call of [`Session::open_vhost`] fail with this refusal.
    pub fn set_vhost_open_refusal(&mut self, refusal: Refusal) {
        self.login.vhost_open_refusal = Some(refusal);
    }

    /// The SASL mechanisms that this client can use.
    fn offered_mechanisms(&self) -> impl Iterator<Item = SaslMechanism> {
        let has_certificate = self.certificate().is_some();
        let allows_anonymous = self.limits.anonymous_login.is_some();
        SaslMechanism::offered_mechanisms(has_certificate, allows_anonymous)
            .filter(|mechanism| self.limits.sasl_mechanisms.contains(mechanism))
    }

    /// What the protocol tells the client about the broker before the login.
    pub fn greeting(&mut self) -> ServerGreeting {
        let cluster_name = self
            .catalog()
            .cluster_name()
            .unwrap_or_else(|| self.limits.cluster_name.clone());
        let platform = concat!("Warren ", env!("CARGO_PKG_VERSION"));
        let information = format!("{platform}, an AMQP broker; Apache-2.0");
        let properties = [
            ("cluster_name", cluster_name.clone()),
            ("copyright", "The Warren authors".to_owned()),
            ("information", information),
            ("platform", platform.to_owned()),
            ("product", "RabbitMQ".to_owned()),
            ("version", warren_model::RABBITMQ_VERSION.to_owned()),
        ];
        ServerGreeting {
            mechanisms: self.offered_mechanisms().collect(),
            cluster_name,
            is_encrypted: self.login.tls.is_some(),
            properties,
        }
    }

    /// Keeps the client's properties, for listings.
    ///
    /// # Errors
    ///
    /// [`Reason::ClientLimit`] if the table has too many values.
    pub fn set_client_properties(&mut self, properties: &Table) -> Result<(), Refusal> {
        if properties.count_values() > VALUES_MAX {
            return refuse_over_limit(format!(
                "the client properties have more than {VALUES_MAX} values"
            ));
        }
        self.login.client_properties = properties.into();
        Ok(())
    }

    /// Whether the client's login has succeeded.
    pub fn has_logged_in(&self) -> bool {
        !self.login.mechanism.is_empty()
    }

    /// Starts the client's login. [`Event::LoggedIn`] or [`Event::LoginRefused`] follows.
    ///
    /// If `identity` is an error, or its mechanism was not offered, the session logs the reason and
    /// ends with [`CloseMode::Refuse`] instead.
    pub fn log_in(&mut self, identity: Result<ClaimedIdentity, HandshakeError>) {
        let started = identity.and_then(|identity| self.start_login(identity));
        if let Err(reason) = started {
            self.log_error("a handshake was refused", reason);
            self.begin_close(CloseMode::Refuse);
        }
    }

    /// Takes the user name from the client's credentials or certificate, and starts checking the
    /// login. Fails if the client has chosen a mechanism that was not offered.
    fn start_login(&mut self, identity: ClaimedIdentity) -> Result<(), HandshakeError> {
        let (mechanism, credentials) = match identity {
            ClaimedIdentity::Password(mechanism, credentials) => (mechanism, Some(credentials)),
            ClaimedIdentity::Certificate => (SaslMechanism::External, None),
            ClaimedIdentity::Anonymous => (
                SaslMechanism::Anonymous,
                self.limits.anonymous_login.clone(),
            ),
        };
        if !self
            .offered_mechanisms()
            .any(|offered| offered == mechanism)
        {
            return Err(HandshakeError::MechanismNotOffered(mechanism));
        }

        if let Some(PlainCredentials { user, password }) = credentials {
            self.check_login(mechanism, user, Some(password));
        } else if let Some(user) = self.certificate_user_name() {
            self.check_login(mechanism, user, None);
        } else {
            self.refuse_login(mechanism, &LoginFailure::NamelessCertificate);
        }
        Ok(())
    }

    /// The user whom the client's certificate names.
    fn certificate_user_name(&self) -> Option<String> {
        let user = self
            .certificate()?
            .login_name(self.limits.cert_login_name)?;
        Some(user.to_owned())
    }

    /// Checks a login. If the broker's user table can accept it without a wait, the login ends
    /// here. Otherwise the shell is asked to run it through the backends. `password` is `None` if a
    /// certificate has proved the name.
    fn check_login(&mut self, mechanism: SaslMechanism, user: String, password: Option<Bytes>) {
        self.login.password.clone_from(&password);
        self.login.attempt = Some(LoginAttempt {
            user: user.chars().take(LOGGED_NAME_CHARS_MAX).collect(),
            mechanism,
        });
        self.phase = Phase::CheckingLogin;

        let password = password.map(|password| Password(password.into()));
        let credentials = self.build_credentials(user, password);
        let catalog = self.catalog();
        match self
            .limits
            .login_backends
            .try_fast_login(&catalog, &credentials)
        {
            Some(principal) => self.on_login_checked(Ok(Arc::new(principal))),
            None => self.effects.push(Effect::LogIn(Box::new(credentials))),
        }
    }

    /// Builds the credentials for the login backends: the user name and password, plus the client's
    /// address and, if it has a client id, that id and its virtual host.
    pub(super) fn build_credentials(
        &self,
        user: String,
        password: Option<Password>,
    ) -> Credentials {
        let device = self.permissions.device.as_deref();
        Credentials {
            client_address: self.endpoints.peer.ip(),
            user,
            password,
            is_http_api_login: false,
            vhost: device.map(|device| device.vhost.clone()),
            client_id: device.map(|device| device.client_id.clone()),
        }
    }

    /// Ends the login with the backends' verdict, unless the session has ended meanwhile.
    pub(super) fn on_login_checked(&mut self, result: Result<Arc<Principal>, LoginError>) {
        let Some(LoginAttempt { user, mechanism }) = self.login.attempt.take() else {
            return;
        };
        if self.phase != Phase::CheckingLogin {
            return;
        }
        match result {
            Ok(principal) => self.complete_login(principal, mechanism),
            Err(error) => {
                self.refuse_login(mechanism, &LoginFailure::Backends { user: &user, error });
            }
        }
    }

    /// Completes the login of a user whom the backends have accepted, unless the user may not
    /// connect from this address or at this time.
    fn complete_login(&mut self, principal: Arc<Principal>, mechanism: SaslMechanism) {
        let catalog = self.catalog();
        let user = principal.name.as_str();
        let account = principal.local_user(&catalog);
        if principal.is_internal_user() && account.is_none() {
            self.refuse_login(mechanism, &LoginFailure::UnknownUser { user });
            return;
        }
        if principal.has_expired((self.limits.wall_clock_ms)()) {
            self.refuse_login(mechanism, &LoginFailure::TokenExpired { user });
            return;
        }
        if !may_connect_from(user, self.login_address(), &self.limits.loopback_users) {
            self.refuse_login(mechanism, &LoginFailure::LoopbackOnly { user });
            return;
        }

        self.statistics.next_report_mut().logins.succeeded += 1;
        self.record_activity(|| Activity::Login {
            user: sanitize_for_log(user),
            mechanism,
            error: None,
        });

        self.login.mechanism = mechanism.name();
        self.login.password_epoch = account.map_or(0, |account| account.password_epoch);
        self.set_principal(principal);
        self.phase = Phase::Tuning;

        let (channel_max, frame_max) = self.offered_channel_and_frame_max();
        self.pending_events.push_back(Event::LoggedIn {
            channel_max,
            frame_max,
        });
    }

    /// Makes the session act for this authenticated user, and clears the permissions and routes
    /// that were cached for the previous one.
    pub(super) fn set_principal(&mut self, principal: Arc<Principal>) {
        self.display_user_name = if principal.is_internal_user() {
            principal.name.clone()
        } else {
            sanitize_for_log(&principal.name).into()
        };
        self.login.token_expires_at_ms = principal.expires_ms;
        self.principal = principal;

        self.permissions.recently_allowed.clear();
        self.permissions.backend_cache.clear_cache();
        self.permissions.backend_cache.end_client_action();
        self.route_cache.clear_if_larger_than(0);
    }

    /// The user name under which the session counts towards per-user connection and channel limits.
    /// It is empty for users who are not in the broker's user table.
    pub(super) fn user_name_for_limits(&self) -> UserName {
        if self.principal.is_internal_user() {
            self.principal.name.clone()
        } else {
            UserName::default()
        }
    }

    /// Logs and counts a failed login, and ends the session. The client does not learn the reason.
    fn refuse_login(&mut self, mechanism: SaslMechanism, failure: &LoginFailure<'_>) {
        let reason = sanitize_for_log(&failure.to_string());
        self.record_activity(|| Activity::Login {
            user: sanitize_for_log(failure.user()),
            mechanism,
            error: Some(reason.clone()),
        });
        self.statistics.next_report_mut().logins.failed += 1;
        self.log_error("a login was refused", reason);

        self.begin_close(CloseMode::Refuse);
        let text = format!(
            "Login was refused using authentication mechanism {}. For details see the broker \
             logfile.",
            mechanism.name()
        );
        let refusal = Refusal::new(Reason::AccessRefused, text);
        self.pending_events.push_back(Event::LoginRefused(refusal));
    }

    /// Makes the session act for `principal` without a login or tuning. This is for a client within
    /// the broker, such as the HTTP API, which has authenticated the user itself.
    pub(crate) fn log_in_internal_client(&mut self, principal: Arc<Principal>) {
        self.login.is_internal = true;
        self.queues.allows_speculation = false;
        self.set_principal(principal);
        self.phase = Phase::Opening;
    }

    /// Marks an internal client as the shovel or federation link with this name.
    pub(crate) fn set_bridge_name(&mut self, name: &str) {
        self.login.is_bridge = true;
        self.set_fallback_connection_name(name);
    }

    /// Sets the heartbeat intervals: the broker expects to hear from the client every
    /// `incoming_heartbeat_ms`, and the client from the broker every `outgoing_heartbeat_ms`. 0
    /// means never.
    ///
    /// # Panics
    ///
    /// Unless the client has just logged in.
    pub fn set_heartbeats(&mut self, incoming_heartbeat_ms: u64, outgoing_heartbeat_ms: u64) {
        assert_eq!(self.phase, Phase::Tuning, "tuning follows the login");
        self.io.incoming_heartbeat_ms = incoming_heartbeat_ms;
        self.io.outgoing_heartbeat_ms = outgoing_heartbeat_ms;
        self.phase = Phase::Opening;
    }

    /// Opens a virtual host. [`Event::VhostOpened`] follows, unless the client is relayed.
    ///
    /// # Panics
    ///
    /// Unless the phase is [`Phase::Opening`].
    pub fn open_vhost(&mut self, vhost: &str) {
        assert_eq!(self.phase, Phase::Opening, "opening follows the tuning");
        match self.login.vhost_open_refusal.take() {
            Some(refusal) => self.finish_opening_vhost(Err(refusal)),
            None => self.try_open_vhost(vhost),
        }
    }

    /// Opens the virtual host, or begins to wait: for the virtual host's migration, for the user's
    /// backend, or for the other nodes' connection counts. After either of the first two waits,
    /// this function is called again.
    pub(super) fn try_open_vhost(&mut self, vhost: &str) {
        let entered = match self.check_migration(vhost) {
            Ok(VhostAdmission::Deferred) => return,
            Ok(VhostAdmission::Allowed) => self.admit_to_vhost(vhost),
            Err(refusal) => Err(refusal),
        };
        match entered {
            Ok(())
                if self.connection_count_guard.is_some()
                    && self.connection_limits().is_any_set() =>
            {
                self.phase = Phase::CheckingLimits;
                self.effects.push(Effect::CountConnections(None));
            }
            Err(refusal) if refusal.reason == Reason::AuthorizationPending => {}
            result => self.finish_opening_vhost(result),
        }
    }

    /// Checks the user's access to the virtual host, and counts the connection on this node.
    fn admit_to_vhost(&mut self, vhost: &str) -> Result<(), Refusal> {
        self.authorize_and_set_vhost(vhost)?;
        // The broker's own sessions do not count towards the connection limits of clients.
        if self.principal.rights == PermissionSource::All {
            return Ok(());
        }
        let counted = self
            .connection_counts
            .add_connection(self.vhost.clone(), self.user_name_for_limits());
        self.check_connection_limits(counted.limit_usage())?;
        self.connection_count_guard = Some(counted);
        Ok(())
    }

    /// Ends the opening of the virtual host, and tells the protocol the result.
    pub(super) fn finish_opening_vhost(&mut self, result: Result<(), Refusal>) {
        self.login.password = None;
        if result.is_ok() {
            self.phase = Phase::Running;
            self.phase_deadline_ms = None;
            self.permissions.review.restart_interval(self.now_ms);
            self.record_activity(|| Activity::ConnectionOpened);
            if !self.login.is_internal {
                self.log_connection("connection opened", None);
            }
        }
        self.pending_events.push_back(Event::VhostOpened(result));
    }

    /// Makes `vhost` the session's virtual host, unless it does not exist or the user is refused
    /// there.
    pub(super) fn authorize_and_set_vhost(&mut self, vhost: &str) -> Result<(), Refusal> {
        let catalog = self.catalog();
        let Some(existing) = catalog.vhost(vhost) else {
            return Err(metadata::Refusal::NoVhost(vhost.into()).into());
        };
        self.vhost = existing.name.clone();
        self.permissions.is_loaded_this_turn = false;

        let result = self.authorize(PermissionCheck::Vhost(self.endpoints.peer.ip()));
        // After a refusal, the virtual host's name is cleared again, with two exceptions: a check
        // that waits for the backend is repeated with the name, and an open session keeps it to its
        // end.
        if let Err(refusal) = &result
            && refusal.reason != Reason::AuthorizationPending
            && self.phase != Phase::Running
        {
            self.vhost = Default::default();
        }
        result
    }

    /// Opens a channel, in confirm mode if `confirms`. The channel then waits for
    /// [`Event::RequestAnswered`], as after a [request](Session::start_request).
    ///
    /// # Errors
    ///
    /// The node has as many channels as it may, or the session holds too much memory.
    ///
    /// # Panics
    ///
    /// Unless the phase is [`Phase::Running`].
    pub fn open_channel(&mut self, number: u16, confirms: bool) -> Result<ChannelId, Refusal> {
        assert_eq!(self.phase, Phase::Running, "a channel needs an open vhost");
        let max = self.limits.node_channels_max;
        if max > 0 && self.connection_counts.channel_count() >= max {
            let node = &self.limits.node_name;
            return refuse_over_limit(format!(
                "number of channels opened on node '{node}' has reached the maximum allowed limit \
                 of {max}"
            ));
        }
        self.update_connection_state_budget()?;

        self.add_work_steps(CHANNEL_OPEN_WORK_STEPS);
        let channel = self.ledgers.add(number, confirms.then(Default::default));
        self.statistics.next_report_mut().churn.channel_created += 1;
        self.record_activity(|| Activity::ChannelOpened(number));
        self.update_channel_count();

        if self.user_channels_max().is_some() {
            self.effects.push(Effect::CountConnections(Some(channel)));
            self.apply_step_result(channel, PendingOperation::OpenChannel.into_pending());
        } else {
            self.apply_step_result(channel, DONE);
        }
        Ok(channel)
    }

    /// Updates the number of this connection's channels in the node's counts, against which channel
    /// limits are checked.
    pub(super) fn update_channel_count(&mut self) {
        if let Some(counted) = &mut self.connection_count_guard {
            counted.set_channel_count(self.ledgers.by_channel_number.len());
        }
    }

    /// Finishes opening the connection (if `channel` is `None`) or a channel: checks the limits,
    /// now that the other nodes have sent their connection and channel counts.
    pub(super) fn on_remote_counts(&mut self, channel: Option<ChannelId>, others: LimitUsage) {
        let Some(counted) = &self.connection_count_guard else {
            return;
        };
        let usage = counted.limit_usage() + others;
        match channel {
            None => {
                let result = self.check_connection_limits(usage);
                self.finish_opening_vhost(result);
            }
            Some(channel) => {
                self.resume_operation(channel, |session, _| session.check_channel_limit(usage))
            }
        }
    }

    /// Refuses a new channel if the user has too many. `usage` includes the new one.
    fn check_channel_limit(&mut self, usage: LimitUsage) -> StepResult {
        if let Some(max) = self.user_channels_max()
            && usage.channels > max
        {
            return refuse_over_limit(format!(
                "number of channels opened for user '{}' has reached the maximum allowed user \
                 limit of {max}",
                self.display_user_name
            ));
        }
        DONE
    }

    /// Refuses a new connection if its virtual host or its user has too many. `usage` includes the
    /// new one.
    fn check_connection_limits(&mut self, usage: LimitUsage) -> Result<(), Refusal> {
        let limits = self.connection_limits();
        let user = &self.display_user_name;
        let vhost = &self.vhost;
        if let Some(max) = limits.per_vhost
            && usage.vhost > max
        {
            return refuse_over_limit(format!(
                "access to vhost '{vhost}' refused for user '{user}': connection limit ({max}) is \
                 reached"
            ));
        }
        if let Some(max) = limits.per_user
            && usage.user > max
        {
            return refuse_over_limit(format!(
                "connection refused for user '{user}': user connection limit ({max}) is reached"
            ));
        }
        Ok(())
    }

    fn connection_limits(&mut self) -> ConnectionLimits {
        let catalog = self.catalog();
        let vhost = catalog.vhost(&self.vhost);
        let account = self.principal.local_user(&catalog);
        ConnectionLimits {
            per_vhost: vhost.and_then(|vhost| vhost.limits.connections_max()),
            per_user: account.and_then(|account| account.limits.connections_max()),
        }
    }

    /// How many channels the user may have in the whole cluster; `None` means no limit.
    fn user_channels_max(&mut self) -> Option<u64> {
        let catalog = self.catalog();
        self.principal.local_user(&catalog)?.limits.channels_max()
    }
}

#[cfg(test)]
mod tests {
    use super::sanitize_for_log;

    #[test]
    fn the_log_gets_no_token_and_no_line_break() {
        let token = format!("eyJhbGciOiJIUzI1NiJ9.eyJzdWIiOiJhIn0.{}", "a-_".repeat(15));
        assert_eq!(
            sanitize_for_log(&format!("'{token}'\ncn={token}")),
            "'(a token)' cn=(a token)"
        );
        assert_eq!(sanitize_for_log("HarveyJones"), "HarveyJones");
    }
}

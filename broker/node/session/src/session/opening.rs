//! Who may log in, open a virtual host, and open a channel in it.

use std::sync::Arc;

use bytes::Bytes;
use warren_machines::auth::{
    Credentials, Identity, Mechanism, Password, PlainCredentials, Principal, Question, Rights,
    may_connect_from,
};
use warren_machines::client::ChannelId;
use warren_machines::metadata;
use warren_model::name::UserName;
use warren_model::types::Table;
use warren_model::types::table::{PackedTable, VALUES_MAX};

use super::activity::Activity;
use super::counts::LimitUsage;
use super::describe::TlsInfo;
use super::events::Event;
use super::{DONE, Effect, End, Operation, Phase, Reason, Refusal, Session};

/// Maximum length of a refused user name in the log. No valid name is longer.
const LOGGED_NAME_MAX: usize = 255;
/// The shortest header and signature of a token have this many characters.
const TOKEN_LEN_MIN: usize = 64;
/// The cost of opening a channel, in steps of a turn's work.
const CHANNEL_OPEN_STEPS: usize = 200;

/// What a client has shown to log in.
#[derive(Default)]
pub(super) struct Login {
    /// The result of the TLS handshake; `None` without TLS and before the handshake is complete.
    pub(super) tls: Option<TlsInfo>,
    pub(super) client_properties: PackedTable,
    /// Who the client claims to be, as the log shows it, while that is being checked.
    claimed: Option<(String, Mechanism)>,
    /// Kept until the vhost is open, because the client may have to be relayed.
    pub(super) password: Option<Bytes>,
    /// The user's [`password_epoch`](warren_machines::metadata::User) at the login.
    pub(super) password_epoch: u64,
    /// The SASL mechanism of the login; empty until it has succeeded.
    pub(super) mechanism: &'static str,
    /// The answer to [`Session::open`], if the socket was accepted only to give it.
    refusal: Option<Refusal>,
    /// See [`End::AnswerLate`].
    pub(super) is_answered_late: bool,
    /// The client is part of the broker, and has no socket.
    pub(super) is_internal: bool,
    /// When the session has to end, on the wall clock. `None` also once it is ending or relayed.
    pub(super) expires_ms: Option<u64>,
}

/// What the broker says of itself to a new client.
pub struct Greeting {
    /// The ways in which this client can log in.
    pub mechanisms: Vec<Mechanism>,
    pub cluster_name: String,
    /// Whether the client has come with TLS.
    pub is_encrypted: bool,
    /// Client libraries enable features by product and version, so those are of the RabbitMQ that
    /// it is compatible with.
    pub properties: [(&'static str, String); 6],
}

fn over_limit<T>(text: String) -> Result<T, Refusal> {
    Err(Refusal::new(Reason::ClientLimit, text))
}

/// Makes a client's or a backend's text fit for the log: one line, without the JSON Web Tokens that
/// some clients send as their user name.
pub(super) fn printable(mut text: &str) -> String {
    let mut shown = String::new();
    while let Some(start) = text.find("eyJ") {
        let rest = text[start..]
            .trim_start_matches(|c: char| c.is_ascii_alphanumeric() || "-_.=".contains(c));
        let word = &text[start..text.len() - rest.len()];
        shown.extend([
            &text[..start],
            if word.len() < TOKEN_LEN_MIN {
                word
            } else {
                "(a token)"
            },
        ]);
        text = rest;
    }
    (shown + text).replace(char::is_control, " ")
}

impl Session {
    /// Gives the TLS handshake a timeout of its own.
    pub fn expect_tls(&mut self) {
        self.deadline_ms = Some(self.now_ms + self.limits.tls_handshake_timeout_ms);
    }

    pub fn on_tls_established(&mut self, info: TlsInfo) {
        self.deadline_ms = self
            .deadline_ms
            .map(|_| self.now_ms + self.limits.handshake_timeout_ms);
        self.login.tls = Some(info);
    }

    /// Makes [`Session::open`] fail.
    pub fn refuse_open(&mut self, refusal: Refusal) {
        self.login.refusal = Some(refusal);
    }

    /// The SASL mechanisms that this client can use.
    fn mechanisms(&self) -> impl Iterator<Item = Mechanism> {
        let usable = Mechanism::offer(
            self.certificate().is_some(),
            self.limits.anonymous.is_some(),
        );
        usable.filter(|mechanism| self.limits.mechanisms.contains(mechanism))
    }

    pub fn greeting(&mut self) -> Greeting {
        let cluster_name = self
            .catalog()
            .cluster_name()
            .unwrap_or_else(|| self.limits.cluster_name.clone());
        let platform = concat!("Warren ", env!("CARGO_PKG_VERSION"));
        let properties = [
            ("cluster_name", cluster_name.clone()),
            ("copyright", "The Warren authors".to_owned()),
            (
                "information",
                format!("{platform}, an AMQP broker; Apache-2.0"),
            ),
            ("platform", platform.to_owned()),
            ("product", "RabbitMQ".to_owned()),
            ("version", warren_model::RABBITMQ_VERSION.to_owned()),
        ];
        Greeting {
            mechanisms: self.mechanisms().collect(),
            cluster_name,
            is_encrypted: self.login.tls.is_some(),
            properties,
        }
    }

    /// Keeps what the client says of itself, for listings.
    pub fn introduce(&mut self, properties: &Table) -> Result<(), Refusal> {
        if properties.count_values() > VALUES_MAX {
            return over_limit(format!(
                "the client properties have more than {VALUES_MAX} values"
            ));
        }
        self.login.client_properties = properties.into();
        Ok(())
    }

    /// Whether the client has proved who it is.
    pub fn has_logged_in(&self) -> bool {
        !self.login.mechanism.is_empty()
    }

    /// Logs the client in. [`Event::LoggedIn`] or [`Event::LoginRefused`] follows, unless the
    /// protocol passes why the attempt is malformed, or its mechanism was not offered. The reasons
    /// go to the log and not to the client.
    pub fn log_in(&mut self, identity: Result<Identity, String>) {
        if let Err(reason) = identity.and_then(|identity| self.identify(identity)) {
            tracing::warn!(peer = %self.endpoints.peer, %reason, "a handshake was refused");
            self.end(End::Refuse);
        }
    }

    fn identify(&mut self, identity: Identity) -> Result<(), String> {
        let (mechanism, credentials) = match identity {
            Identity::Password(mechanism, credentials) => (mechanism, Some(credentials)),
            Identity::Certificate => (Mechanism::External, None),
            Identity::Anonymous => (Mechanism::Anonymous, self.limits.anonymous.clone()),
        };
        if !self.mechanisms().any(|offered| offered == mechanism) {
            return Err(format!(
                "unsupported authentication mechanism '{}'",
                mechanism.name()
            ));
        }
        let certified = || {
            Some((
                self.certificate()?.login(self.limits.cert_name)?.to_owned(),
                None,
            ))
        };
        let given = credentials.map(|PlainCredentials { user, password }| (user, Some(password)));
        let Some((user, password)) = given.or_else(certified) else {
            self.refuse_login(mechanism, "", "the client's certificate names nobody");
            return Ok(());
        };
        self.login.password.clone_from(&password);
        self.login.claimed = Some((user.chars().take(LOGGED_NAME_MAX).collect(), mechanism));
        self.phase = Phase::CheckingLogin;
        let password = password.map(|password| Password(password.into()));
        let catalog = self.catalog();
        let credentials = Credentials {
            peer: self.endpoints.peer.ip(),
            user,
            password,
            is_http: false,
            vhost: self
                .permissions
                .device
                .as_ref()
                .map(|device| device.vhost.clone()),
            client_id: self
                .permissions
                .device
                .as_ref()
                .map(|device| device.client_id.clone()),
        };
        match self.limits.logins.known(&catalog, &credentials) {
            Some(principal) => self.on_login_checked(Ok(Arc::new(principal))),
            None => self.effects.push(Effect::LogIn(Box::new(credentials))),
        }
        Ok(())
    }

    pub(super) fn on_login_checked(&mut self, result: Result<Arc<Principal>, String>) {
        let (Some((claimed, mechanism)), Phase::CheckingLogin) =
            (self.login.claimed.take(), self.phase)
        else {
            return;
        };
        match result {
            Ok(principal) => self.admit(principal, mechanism),
            Err(why) => {
                self.refuse_login(mechanism, &claimed, &format!("user '{claimed}' - {why}"))
            }
        }
    }

    /// Decides whether somebody whom the backends have accepted may connect, from here and now.
    fn admit(&mut self, principal: Arc<Principal>, mechanism: Mechanism) {
        let catalog = self.catalog();
        let name = &principal.name;
        let account = principal.account(&catalog);
        if principal.is_local() && account.is_none() {
            return self.refuse_login(mechanism, name, &format!("user '{name}' - not found"));
        }
        if principal.has_expired((self.limits.wall_ms)()) {
            return self.refuse_login(
                mechanism,
                name,
                &format!("user '{name}' - the token has expired"),
            );
        }
        if !may_connect_from(name, self.endpoints.peer.ip(), &self.limits.loopback_users) {
            return self.refuse_login(
                mechanism,
                name,
                &format!("user '{name}' can only connect via localhost"),
            );
        }
        self.tally.report().logins.succeeded += 1;
        self.note(|| Activity::Login(printable(name), mechanism, None));
        self.login.mechanism = mechanism.name();
        self.login.password_epoch = account.map_or(0, |user| user.password_epoch);
        self.set_principal(principal);
        self.phase = Phase::Tuning;
        let (channel_max, frame_max) = self.offered_limits();
        self.events.push_back(Event::LoggedIn {
            channel_max,
            frame_max,
        });
    }

    /// Forgets all that was allowed before.
    pub(super) fn set_principal(&mut self, principal: Arc<Principal>) {
        self.user = if principal.is_local() {
            principal.name.clone()
        } else {
            printable(&principal.name).into()
        };
        self.login.expires_ms = principal.expires_ms;
        self.principal = principal;
        self.permissions.granted.clear();
        self.permissions.grants.forget_grants();
        self.permissions.grants.end_step();
        self.routes.trim(0);
    }

    /// The name under which the session counts for a user's limits. Empty for all who are not in
    /// the user table.
    pub(super) fn account_name(&self) -> UserName {
        if self.principal.is_local() {
            self.principal.name.clone()
        } else {
            UserName::default()
        }
    }

    fn refuse_login(&mut self, mechanism: Mechanism, name: &str, reason: &str) {
        self.note(|| Activity::Login(printable(name), mechanism, Some(printable(reason))));
        self.tally.report().logins.failed += 1;
        tracing::warn!(peer = %self.endpoints.peer, reason = %printable(reason), "a login was refused");
        self.end(End::Refuse);
        let text = format!(
            "Login was refused using authentication mechanism {}. For details see the broker \
             logfile.",
            mechanism.name()
        );
        let refusal = Refusal::new(Reason::AccessRefused, text);
        self.events.push_back(Event::LoginRefused(refusal));
    }

    /// For a client within the broker, which has checked the user itself: takes the place of the
    /// login and the tuning.
    pub(crate) fn act_for(&mut self, principal: Arc<Principal>) {
        self.login.is_internal = true;
        self.queues.speculates = false;
        self.set_principal(principal);
        self.phase = Phase::Opening;
    }

    /// Sets the intervals in which the broker and the client expect to hear from each other; 0:
    /// never. Panics unless the client has just logged in.
    pub fn tune(&mut self, heartbeat_ms: u64, client_heartbeat_ms: u64) {
        assert_eq!(self.phase, Phase::Tuning);
        self.io.heartbeat_ms = heartbeat_ms;
        self.io.client_heartbeat_ms = client_heartbeat_ms;
        self.phase = Phase::Opening;
    }

    /// Opens a virtual host. [`Event::Opened`] follows, unless the client is relayed. Panics unless
    /// the phase is [`Phase::Opening`].
    pub fn open(&mut self, vhost: &str) {
        assert_eq!(self.phase, Phase::Opening);
        match self.login.refusal.take() {
            Some(refusal) => self.on_opened(Err(refusal)),
            None => self.try_open(vhost),
        }
    }

    pub(super) fn try_open(&mut self, vhost: &str) {
        let awaits = self.awaits_migration(vhost);
        if awaits == Ok(true) {
            return;
        }
        match awaits.and_then(|_| self.enter(vhost)) {
            Ok(()) if self.counted.is_some() && self.connections_max() != (None, None) => {
                self.phase = Phase::CheckingLimits;
                self.effects.push(Effect::CountConnections(None));
            }
            Err(refusal) if refusal.reason == Reason::Undecided => {}
            result => self.on_opened(result),
        }
    }

    fn enter(&mut self, vhost: &str) -> Result<(), Refusal> {
        self.check_vhost(vhost)?;
        // The broker's own work must not take the connections that clients are allowed.
        if self.principal.rights == Rights::All {
            return Ok(());
        }
        let counted = self.counts.add(self.vhost.clone(), self.account_name());
        self.check_connection_limits(counted.count())?;
        self.counted = Some(counted);
        Ok(())
    }

    pub(super) fn on_opened(&mut self, result: Result<(), Refusal>) {
        self.login.password = None;
        if result.is_ok() {
            self.phase = Phase::Running;
            self.deadline_ms = None;
            self.permissions.review.renew(self.now_ms);
            self.note(|| Activity::Opened);
            if !self.login.is_internal {
                tracing::info!(peer = %self.endpoints.peer, user = %self.user, vhost = %self.vhost, "connection opened");
            }
        }
        self.events.push_back(Event::Opened(result));
    }

    /// Makes this the session's virtual host, unless the user is refused there.
    pub(super) fn check_vhost(&mut self, vhost: &str) -> Result<(), Refusal> {
        let catalog = self.catalog();
        let known = catalog
            .vhost(vhost)
            .ok_or_else(|| metadata::Refusal::NoVhost(vhost.into()))?;
        self.vhost = known.name.clone();
        self.permissions.is_current = false;
        self.allow(Question::Vhost(self.endpoints.peer.ip()))
            .inspect_err(|refusal| {
                if refusal.reason != Reason::Undecided && self.phase != Phase::Running {
                    self.vhost = Default::default();
                }
            })
    }

    /// Opens a channel, in confirm mode if `confirms`. It then waits as after a
    /// [request](Session::request). Panics unless the phase is [`Phase::Running`].
    pub fn open_channel(&mut self, number: u16, confirms: bool) -> Result<ChannelId, Refusal> {
        assert_eq!(self.phase, Phase::Running);
        let node = &self.limits.node_name;
        let max = self.limits.channels_max;
        if max > 0 && self.counts.channels() >= max {
            return over_limit(format!(
                "number of channels opened on node '{node}' has reached the maximum allowed limit \
                 of {max}"
            ));
        }
        self.count_declared()?;
        self.add_work(CHANNEL_OPEN_STEPS);
        let channel = self.ledgers.add(number, confirms.then(Default::default));
        self.tally.report().churn.channel_created += 1;
        self.note(|| Activity::ChannelOpened(number));
        self.count_channels();
        let is_limited = self.channels_max().is_some();
        self.effects
            .extend(is_limited.then_some(Effect::CountConnections(Some(channel))));
        self.proceed(
            channel,
            if is_limited {
                Operation::OpenChannel.wait()
            } else {
                DONE
            },
        );
        Ok(channel)
    }

    pub(super) fn count_channels(&mut self) {
        if let Some(counted) = &mut self.counted {
            counted.set_channels(self.ledgers.by_number.len());
        }
    }

    /// Checks the limits for a new connection or channel with the other nodes' counts.
    pub(super) fn on_other_counts(&mut self, channel: Option<ChannelId>, others: LimitUsage) {
        let Some(counted) = &self.counted else { return };
        let count = counted.count() + others;
        match channel {
            None => {
                let result = self.check_connection_limits(count);
                self.on_opened(result);
            }
            Some(channel) => self.resume(channel, |session, _| match session.channels_max() {
                Some(max) if count.channels > max => over_limit(format!(
                    "number of channels opened for user '{}' has reached the maximum allowed user \
                     limit of {max}",
                    session.user
                )),
                _ => DONE,
            }),
        }
    }

    /// `count` includes the new connection.
    fn check_connection_limits(&mut self, count: LimitUsage) -> Result<(), Refusal> {
        let (of_vhost, of_user) = self.connections_max();
        let user = &self.user;
        let vhost = &self.vhost;
        if let Some(max) = of_vhost.filter(|max| count.vhost > *max) {
            return over_limit(format!(
                "access to vhost '{vhost}' refused for user '{user}': connection limit ({max}) is \
                 reached"
            ));
        }
        if let Some(max) = of_user.filter(|max| count.user > *max) {
            return over_limit(format!(
                "connection refused for user '{user}': user connection limit ({max}) is reached"
            ));
        }
        Ok(())
    }

    /// The maximum number of connections of the virtual host and of the user.
    fn connections_max(&mut self) -> (Option<u64>, Option<u64>) {
        let catalog = self.catalog();
        let of_vhost = catalog
            .vhost(&self.vhost)
            .and_then(|vhost| vhost.limits.connections_max());
        let of_user = self
            .principal
            .account(&catalog)
            .and_then(|user| user.limits.connections_max());
        (of_vhost, of_user)
    }

    fn channels_max(&mut self) -> Option<u64> {
        let catalog = self.catalog();
        self.principal.account(&catalog)?.limits.channels_max()
    }
}

#[cfg(test)]
mod tests {
    use super::printable;

    #[test]
    fn the_log_gets_no_token_and_no_line_break() {
        let token = format!("eyJhbGciOiJIUzI1NiJ9.eyJzdWIiOiJhIn0.{}", "a-_".repeat(15));
        assert_eq!(
            printable(&format!("'{token}'\ncn={token}")),
            "'(a token)' cn=(a token)"
        );
        assert_eq!(printable("HarveyJones"), "HarveyJones");
    }
}

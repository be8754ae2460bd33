//! Who may log in, open a virtual host, and open a channel in it.

use bytes::Bytes;
use warren_core::auth::{Credentials, Identity, Mechanism, may_connect_from};
use warren_core::metadata;
use warren_core::model::Table;
use warren_core::model::table::PackedTable;
use warren_core::name::{UserName, VhostName};
use warren_core::queue::client::ChannelId;

use super::certificate::Certificate;
use super::counts::LimitUsage;
use super::describe::TlsInfo;
use super::events::Event;
use super::limits::TABLE_VALUES_MAX;
use super::{DONE, Effect, End, Operation, Phase, Reason, Refusal, Session};

/// Maximum length of a refused user name in the log. No valid name is longer.
const LOGGED_NAME_MAX: usize = 255;
/// The cost of opening a channel, in steps of a turn's work.
const CHANNEL_OPEN_STEPS: usize = 200;

/// What a client has shown to log in.
#[derive(Default)]
pub(super) struct Login {
    /// The result of the TLS handshake; `None` without TLS and before the handshake is complete.
    pub(super) tls: Option<TlsInfo>,
    pub(super) client_properties: PackedTable,
    /// Who the client claims to be, while its password is being checked.
    claim: Option<(String, Mechanism)>,
    /// Kept until the vhost is open, because the client may have to be relayed.
    pub(super) password: Option<Bytes>,
    /// The user's [`password_epoch`](warren_core::metadata::User) at the login.
    pub(super) password_epoch: u64,
    /// The SASL mechanism of the login; empty until it has succeeded.
    pub(super) mechanism: &'static str,
    /// The answer to [`Session::open`], if the socket was accepted only to give it.
    refusal: Option<Refusal>,
    /// The client is part of the broker, and has no socket.
    pub(super) is_internal: bool,
    /// The client acts for the broker itself, and has every permission.
    pub(super) is_unrestricted: bool,
}

/// What the broker says of itself to a new client.
pub struct Greeting {
    /// The ways in which this client can log in.
    pub mechanisms: Vec<Mechanism>,
    pub cluster_name: String,
    /// Client libraries enable features by product and version, so those are of the RabbitMQ that it is compatible with.
    pub properties: [(&'static str, String); 6],
}

fn over_limit<T>(text: String) -> Result<T, Refusal> {
    Err(Refusal::new(Reason::ClientLimit, text))
}

impl Session {
    /// Gives the TLS handshake a timeout of its own.
    pub(crate) fn expect_tls(&mut self) {
        self.deadline_ms = Some(self.now_ms + self.limits.tls_handshake_timeout_ms);
    }

    pub(crate) fn on_tls_established(&mut self, info: TlsInfo) {
        self.deadline_ms = self.deadline_ms.map(|_| self.now_ms + self.limits.handshake_timeout_ms);
        self.login.tls = Some(info);
    }

    /// Makes [`Session::open`] fail.
    pub(crate) fn refuse_open(&mut self, refusal: Refusal) {
        self.login.refusal = Some(refusal);
    }

    fn certificate(&self) -> Option<&Certificate> {
        self.login.tls.as_ref()?.peer.as_ref()
    }

    /// The SASL mechanisms that this client can use.
    fn mechanisms(&self) -> impl Iterator<Item = Mechanism> {
        let usable = Mechanism::offer(self.certificate().is_some(), self.limits.anonymous.is_some());
        usable.filter(|mechanism| self.limits.mechanisms.contains(mechanism))
    }

    pub fn greeting(&mut self) -> Greeting {
        let cluster_name = self.catalog().cluster_name().unwrap_or_else(|| self.limits.cluster_name.clone());
        let platform = concat!("Warren ", env!("CARGO_PKG_VERSION"));
        let properties = [
            ("cluster_name", cluster_name.clone()),
            ("copyright", "The Warren authors".to_owned()),
            ("information", format!("{platform}, an AMQP broker; Apache-2.0")),
            ("platform", platform.to_owned()),
            ("product", "RabbitMQ".to_owned()),
            ("version", warren_core::RABBITMQ_VERSION.to_owned()),
        ];
        Greeting { mechanisms: self.mechanisms().collect(), cluster_name, properties }
    }

    /// Keeps what the client says of itself, for listings.
    pub fn introduce(&mut self, properties: &Table) -> Result<(), Refusal> {
        if properties.count_values() > TABLE_VALUES_MAX {
            return over_limit(format!("the client properties have more than {TABLE_VALUES_MAX} values"));
        }
        self.login.client_properties = properties.into();
        Ok(())
    }

    /// Whether the client has proved who it is.
    pub fn has_logged_in(&self) -> bool {
        !self.login.mechanism.is_empty()
    }

    /// Logs the client in. [`Event::LoggedIn`] or [`Event::LoginRefused`] follows, unless the protocol passes why the
    /// attempt is malformed, or its mechanism was not offered. The reasons go to the log and not to the client.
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
            return Err(format!("unsupported authentication mechanism '{}'", mechanism.name()));
        }
        let Some(Credentials { user, password }) = credentials else {
            match self.certificate().and_then(|known| known.login(self.limits.cert_name)).map(str::to_owned) {
                Some(user) => self.admit(&user, mechanism, true),
                None => self.refuse_login(mechanism, "the client's certificate names nobody"),
            }
            return Ok(());
        };
        let attempt = self.catalog().login_attempt(self.endpoints.peer.ip(), &user, &password);
        self.login.password = Some(password);
        if self.limits.logins.passwords.is_known(&attempt) {
            self.admit(&user, mechanism, true);
        } else {
            self.phase = Phase::CheckingPassword;
            self.login.claim = Some((user, mechanism));
            self.effects.push(Effect::CheckPassword(Box::new(attempt)));
        }
        Ok(())
    }

    pub(super) fn on_password_checked(&mut self, is_right: bool) {
        if let Some((user, mechanism)) = self.login.claim.take()
            && self.phase == Phase::CheckingPassword
        {
            self.admit(&user, mechanism, is_right);
        }
    }

    /// Decides whether the client is `name`. `is_proven`: its password or certificate is right.
    fn admit(&mut self, name: &str, mechanism: Mechanism, is_proven: bool) {
        let catalog = self.catalog();
        let Some(user) = catalog.user(name).filter(|_| is_proven) else {
            let shown: String = name.chars().take(LOGGED_NAME_MAX).collect();
            let why = match mechanism {
                Mechanism::External => "not found",
                _ => "invalid credentials",
            };
            return self.refuse_login(mechanism, &format!("user '{shown}' - {why}"));
        };
        if !may_connect_from(&user.name, self.endpoints.peer.ip(), &self.limits.loopback_users) {
            return self.refuse_login(mechanism, &format!("user '{name}' can only connect via localhost"));
        }
        self.tally.report.logins.succeeded += 1;
        (self.login.mechanism, self.login.password_epoch) = (mechanism.name(), user.password_epoch);
        self.user = user.name.clone();
        self.phase = Phase::Tuning;
        let (channel_max, frame_max) = self.offered_limits();
        self.events.push_back(Event::LoggedIn { channel_max, frame_max });
    }

    fn refuse_login(&mut self, mechanism: Mechanism, reason: &str) {
        self.tally.report.logins.failed += 1;
        tracing::warn!(peer = %self.endpoints.peer, %reason, "a login was refused");
        self.end(End::Refuse);
        let text = format!(
            "Login was refused using authentication mechanism {}. For details see the broker logfile.",
            mechanism.name()
        );
        let refusal = Refusal::new(Reason::AccessRefused, text);
        self.events.push_back(Event::LoginRefused(refusal));
    }

    /// For a client within the broker, which has checked the user itself: takes the place of the login and the tuning.
    /// Without a user, the client has every permission.
    pub(crate) fn act_for(&mut self, user: Option<UserName>) {
        (self.login.is_internal, self.login.is_unrestricted) = (true, user.is_none());
        (self.user, self.queues.speculates) = (user.unwrap_or_default(), false);
        self.phase = Phase::Opening;
    }

    /// Sets the intervals in which the broker and the client expect to hear from each other; 0: never.
    /// Panics unless the client has just logged in.
    pub fn tune(&mut self, heartbeat_ms: u64, client_heartbeat_ms: u64) {
        assert_eq!(self.phase, Phase::Tuning);
        (self.io.heartbeat_ms, self.io.client_heartbeat_ms) = (heartbeat_ms, client_heartbeat_ms);
        self.phase = Phase::Opening;
    }

    /// Opens a virtual host. [`Event::Opened`] follows, unless the client is relayed. Panics unless the phase is
    /// [`Phase::Opening`].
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
            result => self.on_opened(result),
        }
    }

    fn enter(&mut self, vhost: &str) -> Result<(), Refusal> {
        self.vhost = self.check_vhost(vhost)?;
        // The broker's own work must not take the connections that clients are allowed.
        if self.login.is_unrestricted {
            return Ok(());
        }
        let counted = self.counts.add(self.vhost.clone(), self.user.clone());
        self.check_connection_limits(counted.count())?;
        self.counted = Some(counted);
        Ok(())
    }

    pub(super) fn on_opened(&mut self, result: Result<(), Refusal>) {
        self.login.password = None;
        if result.is_ok() {
            (self.phase, self.deadline_ms) = (Phase::Running, None);
            if !self.login.is_internal {
                tracing::info!(peer = %self.endpoints.peer, user = %self.user, vhost = %self.vhost, "connection opened");
            }
        }
        self.events.push_back(Event::Opened(result));
    }

    pub(super) fn check_vhost(&mut self, vhost: &str) -> Result<VhostName, Refusal> {
        let (catalog, user) = (self.catalog(), &self.user);
        let Some(known) = catalog.vhost(vhost) else {
            return Err(metadata::Refusal::NoVhost(vhost.into()).into());
        };
        if catalog.permission(user, vhost).is_none() && !self.login.is_unrestricted {
            let text = format!("access to vhost '{vhost}' refused for user '{user}'");
            return Err(Refusal::new(Reason::NoVhostAccess, text));
        }
        Ok(known.name.clone())
    }

    /// Opens a channel, in confirm mode if `confirms`. It then waits as after a [request](Session::request).
    /// Panics unless the phase is [`Phase::Running`].
    pub fn open_channel(&mut self, number: u16, confirms: bool) -> Result<ChannelId, Refusal> {
        assert_eq!(self.phase, Phase::Running);
        let (node, max) = (&self.limits.node_name, self.limits.channels_max);
        if max > 0 && self.counts.channels() >= max {
            return over_limit(format!(
                "number of channels opened on node '{node}' has reached the maximum allowed limit of {max}"
            ));
        }
        self.count_declared()?;
        self.add_work(CHANNEL_OPEN_STEPS);
        let channel = self.ledgers.add(number, confirms.then(Default::default));
        self.tally.report.churn.channel_created += 1;
        self.count_channels();
        let is_limited = self.channels_max().is_some();
        self.effects.extend(is_limited.then_some(Effect::CountConnections(Some(channel))));
        self.proceed(channel, if is_limited { Operation::OpenChannel.wait() } else { DONE });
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
                    "number of channels opened for user '{}' has reached the maximum allowed user limit of {max}",
                    session.user
                )),
                _ => DONE,
            }),
        }
    }

    /// `count` includes the new connection.
    fn check_connection_limits(&mut self, count: LimitUsage) -> Result<(), Refusal> {
        let ((of_vhost, of_user), user, vhost) = (self.connections_max(), &self.user, &self.vhost);
        if let Some(max) = of_vhost.filter(|max| count.vhost > *max) {
            return over_limit(format!(
                "access to vhost '{vhost}' refused for user '{user}': connection limit ({max}) is reached"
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
        let of_vhost = catalog.vhost(&self.vhost).and_then(|vhost| vhost.limits.connections_max());
        let of_user = catalog.user(&self.user).and_then(|user| user.limits.connections_max());
        (of_vhost, of_user)
    }

    fn channels_max(&mut self) -> Option<u64> {
        self.catalog().user(&self.user)?.limits.channels_max()
    }
}

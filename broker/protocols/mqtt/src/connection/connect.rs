//! CONNECT and DISCONNECT: the login, the virtual host, and the client's session in the store.

use crate::settings::Settings;
use bytes::Bytes;
use std::sync::Arc;
use warren_machines::auth::{
    Access, Device, Identity, Mechanism, PlainCredentials, may_connect_from,
};
use warren_model::mqtt::topic::Mapping;
use warren_model::name::RoutingKey;
use warren_model::types::{ShortStr, Table, Value};
use warren_session::session::{
    ClientLogin, ConnectRequest, End, Expect, Need, Reason, Refusal, Request,
};

use super::deliver::WINDOW_MAX;
use super::job::{Awaits, Progress, Stop, Task};
use super::subscribe::SESSIONS_FULL;
use super::{Client, Connection, State, fault, protocol_error};
use crate::codec::{Code, Connect, Fault, Packet, Properties, Publish, Qos, Version};
use crate::names::{RECEIVE_MAX, SMALL_WILL_BYTES, STORE, client_id, session_queue};
use crate::wire::{
    self as mqtt, Hold, Status, WillLease, answer::Kind as Answer, request::Kind as Question,
};

/// How long a client waits for the previous owner of its id to end in order. Only an owner whose
/// node is frozen or cut off needs longer than two commits.
const TAKEOVER_MS: u64 = 2_000;

/// A client keeps its place among those that are being let in while its first SUBSCRIBE is
/// answered, if that comes within this time. Otherwise all of a fleet could wait for their bindings
/// at once.
const FIRST_PACKET_MS: u64 = 500;

/// A CONNECT that has no answer yet.
#[derive(Default)]
pub(super) struct Connecting {
    will: Option<Publish>,
    has_begun: bool,
    /// For CONNACK.
    properties: Properties,
    /// The store has said that the session is another user's.
    is_foreign: bool,
    /// The question that the store has got, and its answer if that has made this connection the
    /// owner.
    attempt: Option<mqtt::Connect>,
    connected: Option<mqtt::Connected>,
}

impl Connection {
    pub(super) fn on_connect(&mut self, connect: Connect) -> Result<(), Fault> {
        let version = connect.version;
        let clean_start = connect.clean_start;
        let asked = &connect.properties;
        let settings = self.settings();
        let expiry_s = if version == Version::V5 || clean_start {
            asked.session_expiry_s.unwrap_or(0)
        } else {
            u32::MAX
        };
        let is_too_patient = version == Version::V5
            && settings.keep_alive_max_s > 0
            && !(1..=settings.keep_alive_max_s).contains(&connect.keep_alive_s);
        let mut properties = Properties {
            session_expiry_s: Some(settings.session_expiry_max_s).filter(|max_s| *max_s < expiry_s),
            server_keep_alive_s: is_too_patient.then_some(settings.keep_alive_max_s),
            receive_max: Some(RECEIVE_MAX),
            packet_size_max: Some(settings.packet_size_max),
            topic_alias_max: Some(settings.topic_alias_max).filter(|max| *max > 0),
            ..Properties::default()
        };
        self.client = Client {
            version,
            id: client_id(&connect.client_id),
            is_bridge: connect.is_bridge,
            clean_start,
            keep_alive_s: properties
                .server_keep_alive_s
                .unwrap_or(connect.keep_alive_s),
            expiry_s: properties.session_expiry_s.unwrap_or(expiry_s),
            window: asked
                .receive_max
                .unwrap_or(u16::MAX)
                .min(settings.prefetch)
                .clamp(1, WINDOW_MAX),
            packet_size_max: asked.packet_size_max.unwrap_or(u32::MAX),
            topic_alias_max: asked
                .topic_alias_max
                .unwrap_or(0)
                .min(settings.topic_alias_max),
            ..Client::default()
        };
        if let Some(method) = &asked.authentication_method {
            return Err(Fault::new(
                Code::BAD_AUTHENTICATION_METHOD,
                format!("unknown authentication method {method:.64}"),
            ));
        }
        self.check_client_id(&connect)?;
        if connect.client_id.is_empty() {
            self.client.id = client_id(&self.session.random_name(""));
            properties.assigned_client_id = Some((&self.client.id).into());
        }
        let connack = Packet::ConnAck {
            is_present: false,
            code: Code::SUCCESS,
            properties: properties.clone(),
        };
        if connack.encoded_len(version) > self.client.packet_size_max as usize {
            return Err(Fault::new(
                Code::PACKET_TOO_LARGE,
                "the client's Maximum Packet Size has no room for CONNACK",
            ));
        }
        let (vhost, identity) = self.identify(connect.user.as_deref(), connect.password.clone())?;
        let user_properties = asked
            .user()
            .map(|(name, value)| (ShortStr::cut(name), Value::from(value.to_owned())))
            .collect::<Table>();
        let mut listed = Table::new();
        listed.insert("client_id", String::from(&self.client.id));
        if !user_properties.is_empty() {
            listed.insert("user_property", user_properties);
        }
        self.session.introduce(&listed).map_err(fault)?;
        let escapes = self.settings().topics == Mapping::Exact;
        let device = Device {
            client_id: self.client.id.clone(),
            vhost: vhost.clone(),
            escapes,
        };

        let will = connect.will;
        let bytes = will
            .as_ref()
            .map_or(0, |will| will.encoded_len(Version::V5));
        let connecting = Connecting {
            will,
            properties,
            ..Connecting::default()
        };
        self.put_job(Task::Connect(Box::new(connecting)), bytes, Awaits::Answer);
        let login = ClientLogin {
            identity,
            device: Some(device),
            // The session gives up after two intervals, and the standard after one and a half times
            // the keep alive.
            heartbeat_ms: 750 * u64::from(self.client.keep_alive_s),
            client_heartbeat_ms: 0,
        };
        self.session.connect(ConnectRequest {
            login: Some(login),
            vhost,
            channel_number: 1,
            client_kind: "MQTT clients",
        });
        Ok(())
    }

    fn check_client_id(&self, connect: &Connect) -> Result<(), Fault> {
        let certified = self
            .settings()
            .cert_client_id
            .and_then(|part| Some(self.session.certificate()?.login(part)));
        if certified.is_some_and(|name| name != Some(&connect.client_id)) {
            return Err(Fault::new(
                Code::INVALID_CLIENT_ID,
                "the client id is not the one in the client's certificate",
            ));
        }
        let may_be_empty = connect.version == Version::V5
            || (connect.version == Version::V311 && connect.clean_start);
        if connect.client_id.is_empty() && !may_be_empty {
            return Err(Fault::new(
                Code::INVALID_CLIENT_ID,
                "the client id is empty",
            ));
        }
        Ok(())
    }

    /// Finds the client's virtual host, and who it claims to be, by RabbitMQ's rules.
    fn identify(
        &mut self,
        user: Option<&str>,
        password: Option<Bytes>,
    ) -> Result<(String, Identity), Fault> {
        let catalog = self.session.catalog();
        let limits = self.session.limits();
        let endpoints = self.session.endpoints();
        let (named, user) = match user.map(|user| user.rsplit_once(':').ok_or(user)) {
            Some(Ok((vhost, user))) => (Some(vhost.to_owned()), Some(user)),
            Some(Err(user)) => (None, Some(user)),
            None => (None, None),
        };
        let certified = self
            .session
            .certificate()
            .and_then(|certificate| certificate.login(limits.cert_name));
        let (name, identity) = match (user, password, certified, &limits.anonymous) {
            (Some(user), Some(password), ..) if !password.is_empty() => (
                user,
                Identity::Password(
                    Mechanism::Plain,
                    PlainCredentials {
                        user: user.to_owned(),
                        password,
                    },
                ),
            ),
            (None, None, Some(name), _) if self.settings.cert_login => {
                (name, Identity::Certificate)
            }
            (None, None, _, Some(anonymous)) => (anonymous.user.as_str(), Identity::Anonymous),
            _ => {
                return Err(Fault::new(
                    Code::BAD_CREDENTIALS,
                    "a user name and a password are needed",
                ));
            }
        };
        self.client.is_too_far =
            !may_connect_from(name, endpoints.peer.ip(), &limits.loopback_users);

        let mapped = |parameter, key: &str| {
            Some(
                catalog
                    .global_parameter(parameter)?
                    .get(key)?
                    .as_str()?
                    .to_owned(),
            )
        };
        let of_port = mapped(
            "mqtt_port_to_vhost_mapping",
            &endpoints.local.port().to_string(),
        );
        let vhost = match certified {
            Some(name) => mapped("mqtt_default_vhosts", name).or(of_port).or(named),
            None => named.or(of_port),
        };
        Ok((
            vhost.unwrap_or_else(|| self.settings.vhost.clone()),
            identity,
        ))
    }

    pub(super) fn on_login_refused(&mut self) {
        self.state = State::Refused(if self.client.is_too_far {
            Code::NOT_AUTHORIZED
        } else {
            Code::BAD_CREDENTIALS
        });
        self.session.end(End::AnswerLate);
    }

    /// The job of a CONNECT, once the channel is open.
    pub(super) fn connect(
        &mut self,
        connecting: &mut Connecting,
        progress: &mut Progress,
    ) -> Result<(), Stop> {
        progress.failure.take().map_or(Ok(()), Err)?;
        // A client may have given up on this node and connected to another one. The turn's end
        // shows if it has hung up.
        if !std::mem::replace(&mut connecting.has_begun, true) {
            return Err(Stop::Wait(Awaits::Time(0)));
        }
        if connecting.connected.is_none() {
            connecting.connected = Some(self.take_client_id(connecting, progress)?);
        }
        let (Some(attempt), Some(connected)) = (&connecting.attempt, &mut connecting.connected)
        else {
            return Ok(());
        };
        let catalog = self.session.catalog();
        for missing in connected
            .holds
            .iter_mut()
            .filter(|hold| hold.group > 0 && !catalog.has_queue(hold.group))
        {
            if catalog.routing_version() < missing.group {
                return Err(self.pause(progress));
            }
            // The queue was deleted. A shared subscription needs another one, and an imported
            // session does without it.
            if !self.renew_share(missing, progress)? {
                self.call(
                    self.store,
                    Question::LetGo(std::mem::take(missing).queue),
                    None,
                    Expect::Nothing,
                );
            }
        }
        connected.holds.retain(|hold| hold.group > 0);
        // A new queue cannot have the name of one that is pending deletion.
        for found in &attempt.found {
            if !connected.holds.contains(found) && catalog.has_queue(found.group) {
                return Err(self.request(Request::DeleteGroup(found.group), progress));
            }
        }
        self.client.is_persistent = connected.is_present || self.client.expiry_s > 0;
        self.check_subscriptions(connected, progress)?;
        self.adopt_bindings(connected, progress)?;
        for hold in &connected.holds {
            self.consume(hold)?;
        }
        connected
            .subscriptions
            .iter()
            .for_each(|filter| _ = self.subscriptions.insert(filter));
        self.publishes.resume(connected);
        let properties = std::mem::take(&mut connecting.properties);
        self.send(&Packet::ConnAck {
            is_present: connected.is_present,
            code: Code::SUCCESS,
            properties,
        });
        self.state = State::Connected;
        self.first_packet_ms = Some(self.session.now_ms() + FIRST_PACKET_MS);
        if self.client.is_persistent {
            self.resume_backlog(&connected.received);
        }
        Ok(())
    }

    /// Makes this connection the owner of its client id.
    fn take_client_id(
        &mut self,
        connecting: &mut Connecting,
        progress: &mut Progress,
    ) -> Result<mqtt::Connected, Stop> {
        let catalog = self.session.catalog();
        let Some(store) = catalog.store(self.session.vhost(), STORE) else {
            return Err(self.request(Request::DeclareStore(STORE), progress));
        };
        let will = connecting
            .will
            .as_ref()
            .map(|will| self.to_message(will, 0))
            .transpose()?;
        let attempt = match &connecting.attempt {
            Some(attempt) => attempt.clone(),
            None => {
                if let Some(will) = &will {
                    self.session
                        .check(Need::Publish(&will.exchange, Some(&will.routing_key)))?;
                    if self.session.is_alarmed() && will.size() > SMALL_WILL_BYTES as usize {
                        return Err(Fault::new(
                            Code::UNAVAILABLE,
                            "a node has an alarm, and the will is large",
                        )
                        .into());
                    }
                    self.client.will = Some(RoutingKey::from(&*will.routing_key));
                }
                if connecting.is_foreign {
                    self.check_queue(&session_queue(&self.client.id, Qos::AtLeastOnce))?;
                }
                let found = self.find_queues()?;
                let settings = Arc::clone(&self.settings);
                mqtt::Connect {
                    client_id: (&self.client.id).into(),
                    clean_start: self.client.clean_start,
                    expiry_s: self.client.expiry_s,
                    will_delay_s: connecting
                        .will
                        .as_ref()
                        .and_then(|will| will.properties.will_delay_s)
                        .unwrap_or(0),
                    is_forced: self.session.now_ms() >= progress.began_ms + TAKEOVER_MS,
                    found,
                    is_powerless: self.is_powerless()?,
                    will_lease: will.as_ref().map(|_| WillLease {
                        exchange: settings.exchange.clone(),
                        escapes: settings.topics == Mapping::Exact,
                        ..WillLease::default()
                    }),
                    // The session fills it in, and the rest of the lease.
                    user: 0,
                    may_replace: connecting.is_foreign,
                    limits: Some(limits(&settings)),
                }
            }
        };
        self.store = store.group;
        connecting.attempt = Some(attempt.clone());
        match self.ask(
            (store.group, Question::Connect(attempt)),
            will.as_ref(),
            progress,
        )? {
            Answer::Connected(connected) => Ok(connected),
            full if full == Status::Full.into() => {
                let text =
                    format!("the virtual host has mqtt.sessions_max sessions, or {SESSIONS_FULL}");
                Err(Fault::new(Code::QUOTA_EXCEEDED, text).into())
            }
            full if full == Status::NoRoomForWill.into() => {
                let text = "the wills have reached mqtt.retained_bytes_max, mqtt.user_bytes_max, mqtt.user_memory_max or \
                            limits.client_memory_max";
                Err(Fault::new(Code::QUOTA_EXCEEDED, text).into())
            }
            other => {
                connecting.is_foreign |= other == Status::Foreign.into();
                connecting.attempt = None;
                Err(self.pause(progress))
            }
        }
    }

    /// Whether the user may neither publish nor subscribe.
    fn is_powerless(&mut self) -> Result<bool, Refusal> {
        let exchange = self.settings().exchange.clone();
        let queues =
            [Qos::AtLeastOnce, Qos::AtMostOnce].map(|qos| session_queue(&self.client.id, qos));
        for need in [Need::Publish(&exchange, None)]
            .into_iter()
            .chain(queues.iter().map(|it| Need::Queue(Access::Write, it)))
        {
            match self.session.check(need) {
                Err(refusal) if refusal.reason == Reason::Undecided => return Err(refusal),
                Err(refusal) if refusal.reason == Reason::AccessRefused => {}
                _ => return Ok(false),
            }
        }
        Ok(true)
    }

    /// The [imported](super::imported) queues that have the names of this client's. Whoever gets
    /// the client id can read them, or have them deleted.
    fn find_queues(&mut self) -> Result<Vec<Hold>, Stop> {
        let catalog = self.session.catalog();
        let mut found = Vec::new();
        for name in
            [Qos::AtMostOnce, Qos::AtLeastOnce].map(|qos| session_queue(&self.client.id, qos))
        {
            if let Some(queue) = catalog
                .queue(self.session.vhost(), &name)
                .filter(|queue| queue.exclusive_owner.is_none())
            {
                self.check_queue(&name)?;
                found.push(Hold {
                    queue: name,
                    group: queue.group,
                    ..Hold::default()
                });
            }
        }
        Ok(found)
    }

    /// Answers a CONNECT with an error. Before version 5, a malformed one has no answer.
    pub(super) fn refuse(&mut self, fault: &Fault) {
        // A client that is refused has no will.
        self.tell_disconnect(false);
        let code = match fault.code {
            Code::MALFORMED | Code::PROTOCOL_ERROR | Code::INVALID_TOPIC
                if self.client.version < Version::V5 =>
            {
                return;
            }
            Code::CONNECT_TIME_EXCEEDED => Code::NOT_AUTHORIZED,
            Code::SHUTTING_DOWN
            | Code::KEEP_ALIVE_TIMEOUT
            | Code::TAKEN_OVER
            | Code::ADMINISTRATIVE_ACTION => Code::UNAVAILABLE,
            code => code,
        };
        let connack = Packet::ConnAck {
            is_present: false,
            code,
            properties: self.reason(fault),
        };
        // The limit is 0 if CONNECT could not be read.
        if !(1..connack.encoded_len(self.client.version))
            .contains(&(self.client.packet_size_max as usize))
        {
            self.send(&connack);
        }
    }

    pub(super) fn on_disconnect(
        &mut self,
        code: Code,
        properties: &Properties,
    ) -> Result<(), Fault> {
        let expiry_s = properties.session_expiry_s.unwrap_or(self.client.expiry_s);
        if expiry_s > 0 && self.client.expiry_s == 0 {
            return Err(protocol_error(
                "DISCONNECT has a Session Expiry Interval, and CONNECT had none",
            ));
        }
        let expiry_s = expiry_s.min(self.settings().session_expiry_max_s);
        if std::mem::replace(&mut self.client.expiry_s, expiry_s) != expiry_s
            || self.client.will.is_some()
        {
            self.tell_disconnect(code != Code::SUCCESS);
        }
        self.close();
        Ok(())
    }

    /// Cancels the will if its user has lost the permission for it since CONNECT, was deleted, or
    /// has a token that has expired. A lease that has lapsed counts only when the will is due.
    pub(super) fn review_will(&mut self) {
        let (Some(key), exchange) = (self.client.will.clone(), self.settings().exchange.clone())
        else {
            return;
        };
        let has_ended = matches!(self.state, State::Ended | State::Refused(_));
        if (has_ended && self.session.is_lapsed())
            || self
                .session
                .review(Need::Publish(&exchange, Some(&key)))
                .is_err()
        {
            self.client.will = None;
            self.tell_disconnect(false);
        }
    }

    /// The store applies this before it hears of the session's end.
    fn tell_disconnect(&mut self, keeps_will: bool) {
        let request = Question::Disconnect(mqtt::Disconnect {
            keeps_will,
            expiry_s: self.client.expiry_s,
        });
        if self.store > 0 {
            self.call(self.store, request, None, Expect::Nothing);
        }
    }
}

/// What a store is told with each CONNECT.
fn limits(settings: &Settings) -> mqtt::Limits {
    mqtt::Limits {
        sessions: settings.sessions_max,
        retained: settings.retained_max,
        bytes: settings.retained_bytes_max,
        memory: settings.store_memory_max,
        user_memory: settings.user_memory_max.min(settings.store_memory_max / 2),
        user_bytes: settings.user_bytes_max,
        absent_len: settings.absent_messages_max,
        absent_bytes: settings.absent_bytes_max,
        keeps_qos_0: settings.absent_keeps_qos0,
    }
}

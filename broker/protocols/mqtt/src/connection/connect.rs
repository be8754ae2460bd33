//! CONNECT and DISCONNECT: the login, the virtual host, and the client's session in the MQTT store.
//!
//! A *job* is a packet in progress, whose handler runs again from its beginning after each answer.
//! A client id's *owner* is the connection that is using it. A *hold* is the store's record that an
//! MQTT session uses a queue.

use bytes::Bytes;
use warren_machines::auth::{
    Access, Device, Identity, Mechanism, PlainCredentials, may_connect_from,
};
use warren_model::mqtt::topic::Mapping;
use warren_model::name::RoutingKey;
use warren_model::types::{ShortStr, Table, Value};
use warren_session::session::publish::Message;
use warren_session::session::{
    ClientLogin, ConnectRequest, End, Expect, Need, Reason, Refusal, Request,
};

use super::deliver::WINDOW_MAX;
use super::job::{Awaits, Progress, Stop, Task};
use super::subscribe::SESSIONS_FULL;
use super::{Client, Connection, State, protocol_error, refusal_fault};
use crate::codec::{Code, Connect, Fault, Packet, Properties, Publish, Qos, Version};
use crate::names::{RECEIVE_MAX, SMALL_WILL_BYTES, STORE, client_id, session_queue};
use crate::settings::Settings;
use crate::wire::{
    self as mqtt, Hold, Status, WillLease, answer::Kind as Answer, request::Kind as QueueRequest,
};

/// How long a client waits for the previous connection with its client id to end in order. Only a
/// connection whose node is frozen or cut off needs longer than two commits.
const TAKEOVER_MS: u64 = 2_000;

/// A listener admits only so many new clients at a time. A client keeps its place until its first
/// SUBSCRIBE is answered, if that comes within this time after CONNACK. Otherwise a whole fleet of
/// devices could wait for their bindings at once.
const FIRST_PACKET_MS: u64 = 500;

/// The session's heartbeat interval for each second of keep alive. The session gives up after two
/// intervals, and the standard after one and a half times the keep alive.
const HEARTBEAT_MS_PER_KEEP_ALIVE_S: u64 = 750;

/// A CONNECT that has no answer yet.
#[derive(Default)]
pub(super) struct Connecting {
    will: Option<Publish>,
    /// Whether the handler of the CONNECT has run before.
    has_begun: bool,
    /// The properties for CONNACK.
    properties: Properties,
    /// The store has said that the session is another user's.
    is_foreign: bool,
    /// The Connect request that was sent to the store.
    attempt: Option<mqtt::Connect>,
    /// The store's answer, once it has made this connection the owner of the client id.
    connected: Option<mqtt::Connected>,
}

impl Connection {
    /// Checks a CONNECT, and asks the session for the login. [The rest](Self::connect) follows when
    /// the login has succeeded.
    pub(super) fn on_connect(&mut self, connect: Connect) -> Result<(), Fault> {
        let mut properties = self.negotiate(&connect);
        if let Some(method) = &connect.properties.authentication_method {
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
        if connack.encoded_len(connect.version) > self.client.packet_size_max as usize {
            return Err(Fault::new(
                Code::PACKET_TOO_LARGE,
                "the client's Maximum Packet Size has no room for CONNACK",
            ));
        }

        let (vhost, identity) = self.identify(connect.user.as_deref(), connect.password.clone())?;
        self.introduce_client(&connect.properties)?;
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
            heartbeat_ms: HEARTBEAT_MS_PER_KEEP_ALIVE_S * u64::from(self.client.keep_alive_s),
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

    /// Sets the client's limits and intervals from its CONNECT and the broker's settings. Returns
    /// the properties by which CONNACK tells it the broker's limits.
    fn negotiate(&mut self, connect: &Connect) -> Properties {
        let settings = self.settings();
        let requested = &connect.properties;
        let is_v5 = connect.version == Version::V5;

        // Before version 5, a session that is not clean never expires.
        let expiry_s = if is_v5 || connect.clean_start {
            requested.session_expiry_s.unwrap_or(0)
        } else {
            u32::MAX
        };
        let expiry_max_s = settings.session_expiry_max_s;
        let overrides_keep_alive = is_v5
            && settings.keep_alive_max_s > 0
            && !(1..=settings.keep_alive_max_s).contains(&connect.keep_alive_s);
        let properties = Properties {
            session_expiry_s: (expiry_s > expiry_max_s).then_some(expiry_max_s),
            server_keep_alive_s: overrides_keep_alive.then_some(settings.keep_alive_max_s),
            receive_max: Some(RECEIVE_MAX),
            packet_size_max: Some(settings.packet_size_max),
            topic_alias_max: (settings.topic_alias_max > 0).then_some(settings.topic_alias_max),
            ..Properties::default()
        };

        let receive_max = requested.receive_max.unwrap_or(u16::MAX);
        let topic_alias_max = requested.topic_alias_max.unwrap_or(0);
        self.client = Client {
            version: connect.version,
            id: client_id(&connect.client_id),
            is_bridge: connect.is_bridge,
            clean_start: connect.clean_start,
            keep_alive_s: properties
                .server_keep_alive_s
                .unwrap_or(connect.keep_alive_s),
            expiry_s: expiry_s.min(expiry_max_s),
            window: receive_max.min(settings.prefetch).clamp(1, WINDOW_MAX),
            packet_size_max: requested.packet_size_max.unwrap_or(u32::MAX),
            topic_alias_max: topic_alias_max.min(settings.topic_alias_max),
            ..Client::default()
        };
        properties
    }

    /// Gives the session the client properties that operators see: the client id, and the User
    /// Properties of CONNECT.
    fn introduce_client(&mut self, properties: &Properties) -> Result<(), Fault> {
        let user_properties: Table = properties
            .user()
            .map(|(name, value)| (ShortStr::cut(name), Value::from(value.to_owned())))
            .collect();
        let mut client_properties = Table::new();
        client_properties.insert("client_id", String::from(&self.client.id));
        if !user_properties.is_empty() {
            client_properties.insert("user_property", user_properties);
        }
        self.session
            .introduce(&client_properties)
            .map_err(refusal_fault)?;
        Ok(())
    }

    /// Refuses a client id that differs from the one in the client's certificate, or that is empty
    /// although the broker may not assign one.
    fn check_client_id(&self, connect: &Connect) -> Result<(), Fault> {
        if let Some(part) = self.settings().cert_client_id
            && let Some(certificate) = self.session.certificate()
            && certificate.login(part) != Some(&connect.client_id)
        {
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
        // A user name may have the form `VHOST:USER`.
        let (named_vhost, user) = match user.and_then(|user| user.rsplit_once(':')) {
            Some((vhost, user)) => (Some(vhost.to_owned()), Some(user)),
            None => (None, user),
        };
        let certified = self
            .session
            .certificate()
            .and_then(|certificate| certificate.login(limits.cert_name));
        let (name, identity) = match (user, password, certified, &limits.anonymous) {
            (Some(user), Some(password), ..) if !password.is_empty() => {
                let credentials = PlainCredentials {
                    user: user.to_owned(),
                    password,
                };
                (user, Identity::Password(Mechanism::Plain, credentials))
            }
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
        self.client.violates_loopback_rule =
            !may_connect_from(name, endpoints.peer.ip(), &limits.loopback_users);

        let mapped_vhost = |parameter, key: &str| {
            let mapping = catalog.global_parameter(parameter)?;
            let vhost = mapping.get(key)?.as_str()?;
            Some(vhost.to_owned())
        };
        let port = endpoints.local.port().to_string();
        let port_vhost = mapped_vhost("mqtt_port_to_vhost_mapping", &port);
        let vhost = match certified {
            Some(name) => mapped_vhost("mqtt_default_vhosts", name)
                .or(port_vhost)
                .or(named_vhost),
            None => named_vhost.or(port_vhost),
        };
        let vhost = vhost.unwrap_or_else(|| self.settings.vhost.clone());
        Ok((vhost, identity))
    }

    /// Ends the session after a refused login. CONNACK follows after a delay.
    pub(super) fn on_login_refused(&mut self) {
        self.state = State::Refused(if self.client.violates_loopback_rule {
            Code::NOT_AUTHORIZED
        } else {
            Code::BAD_CREDENTIALS
        });
        self.session.end(End::AnswerLate);
    }

    /// Handles a CONNECT after the login: takes the client id in the store, resumes the session's
    /// queues and subscriptions, and sends CONNACK. Runs again from its beginning after each wait.
    pub(super) fn connect(
        &mut self,
        connecting: &mut Connecting,
        progress: &mut Progress,
    ) -> Result<(), Stop> {
        if let Some(fault) = progress.failure.take() {
            return Err(fault.into());
        }
        // A client may have given up on this node and connected to another one. Yielding once lets
        // the session notice that it has hung up, before the client id is taken over.
        if !connecting.has_begun {
            connecting.has_begun = true;
            return Err(Stop::Wait(Awaits::Time(0)));
        }

        if connecting.connected.is_none() {
            connecting.connected = Some(self.take_client_id(connecting, progress)?);
        }
        let (Some(attempt), Some(connected)) = (&connecting.attempt, &mut connecting.connected)
        else {
            return Ok(());
        };
        self.reconcile_holds(&mut connected.holds, &attempt.found, progress)?;

        self.client.is_persistent = connected.is_present || self.client.expiry_s > 0;
        self.check_subscriptions(connected, progress)?;
        self.adopt_bindings(connected, progress)?;
        for hold in &connected.holds {
            self.consume(hold)?;
        }

        for filter in &connected.subscriptions {
            self.subscriptions.insert(filter);
        }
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

    /// Brings the list of the queues that the session uses (`holds`) up to date: replaces or drops
    /// those that were deleted. Then deletes the imported queues in `found` that the session has
    /// not adopted.
    fn reconcile_holds(
        &mut self,
        holds: &mut Vec<Hold>,
        found: &[Hold],
        progress: &mut Progress,
    ) -> Result<(), Stop> {
        let catalog = self.session.catalog();
        for hold in holds.iter_mut() {
            if hold.group == 0 || catalog.has_queue(hold.group) {
                continue;
            }
            // This node may not have heard of the queue's declaration yet.
            if catalog.routing_version() < hold.group {
                return Err(self.pause(progress));
            }

            // The queue was deleted. A shared subscription needs another one, and an imported
            // session does without it.
            let is_renewed = self.renew_share(hold, progress)?;
            if !is_renewed {
                // The emptied hold has the group id 0, so the job's next run skips it.
                let queue = std::mem::take(hold).queue;
                self.call(
                    self.store,
                    QueueRequest::LetGo(queue),
                    None,
                    Expect::Nothing,
                );
            }
        }
        holds.retain(|hold| hold.group > 0);

        // A new queue cannot have the name of one that is pending deletion.
        for queue in found {
            if !holds.contains(queue) && catalog.has_queue(queue.group) {
                return Err(self.request(Request::DeleteGroup(queue.group), progress));
            }
        }
        Ok(())
    }

    /// Asks the store to make this connection the owner of its client id, and returns the session's
    /// state. Declares the store first if it is missing.
    fn take_client_id(
        &mut self,
        connecting: &mut Connecting,
        progress: &mut Progress,
    ) -> Result<mqtt::Connected, Stop> {
        let catalog = self.session.catalog();
        let Some(store) = catalog.store(self.session.vhost(), STORE) else {
            return Err(self.request(Request::DeclareStore(STORE), progress));
        };
        let will = match &connecting.will {
            Some(will) => Some(self.to_message(will, 0)?),
            None => None,
        };
        let attempt = match &connecting.attempt {
            Some(attempt) => attempt.clone(),
            None => self.new_attempt(connecting, will.as_ref(), progress)?,
        };
        self.store = store.group;
        connecting.attempt = Some(attempt.clone());

        let answer = self.ask(
            store.group,
            QueueRequest::Connect(attempt),
            will.as_ref(),
            progress,
        )?;
        if let Answer::Connected(connected) = answer {
            return Ok(connected);
        }
        if answer == Status::Full.into() {
            let text =
                format!("the virtual host has mqtt.sessions_max sessions, or {SESSIONS_FULL}");
            return Err(Fault::new(Code::QUOTA_EXCEEDED, text).into());
        }
        if answer == Status::NoRoomForWill.into() {
            let text = "the wills have reached mqtt.retained_bytes_max, mqtt.user_bytes_max, \
                        mqtt.user_memory_max or limits.client_memory_max";
            return Err(Fault::new(Code::QUOTA_EXCEEDED, text).into());
        }

        // The previous owner has yet to end, or the next attempt needs further permissions.
        if answer == Status::Foreign.into() {
            connecting.is_foreign = true;
        }
        connecting.attempt = None;
        Err(self.pause(progress))
    }

    /// Checks the permissions for a CONNECT, and builds the request for the store.
    fn new_attempt(
        &mut self,
        connecting: &Connecting,
        will: Option<&Message<'_>>,
        progress: &Progress,
    ) -> Result<mqtt::Connect, Stop> {
        if let Some(will) = will {
            self.accept_will(will)?;
        }
        if connecting.is_foreign {
            self.check_queue(&session_queue(&self.client.id, Qos::AtLeastOnce))?;
        }
        let found = self.find_queues()?;
        let is_forced = self.session.now_ms() >= progress.began_ms + TAKEOVER_MS;
        let is_powerless = self.is_powerless()?;

        let settings = self.settings();
        let will_delay_s = connecting
            .will
            .as_ref()
            .and_then(|will| will.properties.will_delay_s);
        let will_lease = will.is_some().then(|| WillLease {
            exchange: settings.exchange.clone(),
            escapes: settings.topics == Mapping::Exact,
            ..WillLease::default()
        });
        Ok(mqtt::Connect {
            client_id: (&self.client.id).into(),
            clean_start: self.client.clean_start,
            expiry_s: self.client.expiry_s,
            will_delay_s: will_delay_s.unwrap_or(0),
            is_forced,
            found,
            is_powerless,
            will_lease,
            // `Connection::call` fills in the user, and the rest of the lease.
            user: 0,
            may_replace: connecting.is_foreign,
            limits: Some(store_limits(settings)),
        })
    }

    /// Checks that the user may publish the will now, and remembers its routing key for later
    /// checks of that permission.
    fn accept_will(&mut self, will: &Message<'_>) -> Result<(), Stop> {
        self.session
            .check(Need::Publish(&will.exchange, Some(&will.routing_key)))?;
        if self.session.is_alarmed() && will.size() > SMALL_WILL_BYTES as usize {
            let text = "a node has an alarm, and the will is large";
            return Err(Fault::new(Code::UNAVAILABLE, text).into());
        }
        self.client.will = Some(RoutingKey::from(&*will.routing_key));
        Ok(())
    }

    /// Whether the user may neither publish nor subscribe.
    fn is_powerless(&mut self) -> Result<bool, Refusal> {
        let exchange = self.settings().exchange.clone();
        let queues =
            [Qos::AtLeastOnce, Qos::AtMostOnce].map(|qos| session_queue(&self.client.id, qos));
        let needs = [
            Need::Publish(&exchange, None),
            Need::Queue(Access::Write, &queues[0]),
            Need::Queue(Access::Write, &queues[1]),
        ];
        for need in needs {
            match self.session.check(need) {
                Err(refusal) if refusal.reason == Reason::Undecided => return Err(refusal),
                Err(refusal) if refusal.reason == Reason::AccessRefused => {}
                _ => return Ok(false),
            }
        }
        Ok(true)
    }

    /// Finds the queues [imported from RabbitMQ](super::imported) that have the names of this
    /// client's session queues. Checks the user's permissions for them, because whoever gets the
    /// client id can read them, or have them deleted.
    fn find_queues(&mut self) -> Result<Vec<Hold>, Stop> {
        let catalog = self.session.catalog();
        let mut found = Vec::new();
        for qos in [Qos::AtMostOnce, Qos::AtLeastOnce] {
            let name = session_queue(&self.client.id, qos);
            if let Some(queue) = catalog.queue(self.session.vhost(), &name)
                && queue.exclusive_owner.is_none()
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
        self.send_disconnect_request(WillFate::Cancel);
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
            properties: self.reason_properties(fault),
        };
        // The limit is 0 if CONNECT could not be read.
        let size_max = self.client.packet_size_max as usize;
        if size_max == 0 || connack.encoded_len(self.client.version) <= size_max {
            self.send(&connack);
        }
    }

    /// Handles DISCONNECT, which may change the session's expiry, and cancels the will unless its
    /// code says otherwise.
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
        let has_new_expiry = expiry_s != self.client.expiry_s;
        self.client.expiry_s = expiry_s;
        if has_new_expiry || self.client.will.is_some() {
            let will = if code == Code::SUCCESS {
                WillFate::Cancel
            } else {
                WillFate::Keep
            };
            self.send_disconnect_request(will);
        }
        self.close();
        Ok(())
    }

    /// Cancels the will if its user has lost the permission for it since CONNECT, was deleted, or
    /// has a token that has expired. That a remote backend has confirmed no permission for too long
    /// only cancels the will once the connection has ended.
    pub(super) fn review_will(&mut self) {
        let Some(key) = self.client.will.clone() else {
            return;
        };
        let exchange = self.settings().exchange.clone();
        let has_ended = matches!(self.state, State::Ended | State::Refused(_));
        let has_lapsed = has_ended && self.session.is_lapsed();
        let need = Need::Publish(&exchange, Some(&key));
        let is_forbidden = has_lapsed || self.session.review(need).is_err();
        if is_forbidden {
            self.client.will = None;
            self.send_disconnect_request(WillFate::Cancel);
        }
    }

    /// Tells the store the session's expiry, and whether the will stays. The store applies this
    /// before it hears of the connection's end.
    fn send_disconnect_request(&mut self, will: WillFate) {
        if self.store == 0 {
            return;
        }
        let request = QueueRequest::Disconnect(mqtt::Disconnect {
            keeps_will: will == WillFate::Keep,
            expiry_s: self.client.expiry_s,
        });
        self.call(self.store, request, None, Expect::Nothing);
    }
}

/// What becomes of a client's will when its connection ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum WillFate {
    Keep,
    Cancel,
}

/// The limits that a store is told with each CONNECT.
fn store_limits(settings: &Settings) -> mqtt::Limits {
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

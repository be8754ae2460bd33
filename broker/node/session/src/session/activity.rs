//! The events of a client: its login, and the starts and ends of its connection, channels and
//! consumers.
//!
//! A session only notes what has happened, and only if its node publishes events. Its shell makes
//! events of that at the end of the turn. Clients within the broker have none.

use serde_json::{Value as Json, json};
use warren_directory::clock;
use warren_directory::events::{
    AUTHOR, CONNECTION_CLOSED, CONNECTION_CREATED, Event, Events, Transition, fields, fields_with,
    pid,
};
use warren_machines::auth::Mechanism;
use warren_machines::metadata::TrackedConnection;
use warren_model::name::QueueName;
use warren_model::types::Table;
use warren_model::types::short_str::LEN_MAX;
use warren_model::types::table::PackedTable;

use super::consume::Consumer;
use super::describe::{ConnectionInfo, TlsInfo};
use super::{Drive as _, Protocol, Session};

#[derive(Debug)]
pub(super) enum Activity {
    /// With the user's name, and why the login was refused.
    Login(String, Mechanism, Option<String>),
    Opened,
    Closed,
    ChannelOpened(u16),
    ChannelClosed(u16),
    ConsumerStarted(Box<ConsumerFacts>),
    ConsumerEnded(Box<ConsumerFacts>),
}

/// What events say of a consumer.
#[derive(Clone, Debug)]
pub(super) struct ConsumerFacts {
    pub(super) channel: u16,
    pub(super) tag: String,
    pub(super) queue: QueueName,
    pub(super) no_ack: bool,
    pub(super) exclusive: bool,
    pub(super) prefetch: u16,
    /// `None` once the consumer has started.
    pub(super) arguments: Option<PackedTable>,
}

impl Session {
    pub(super) fn notes_activity(&self) -> bool {
        self.limits.has_events && !self.login.is_internal
    }

    pub(super) fn note(&mut self, activity: impl FnOnce() -> Activity) {
        if self.notes_activity() {
            self.activity.push(activity());
        }
    }

    pub(super) fn note_consumer_start(&mut self, id: u32) {
        if let Some(facts) = self
            .consumers
            .get_mut(&id)
            .and_then(|consumer| consumer.facts.as_mut())
        {
            self.activity.push(Activity::ConsumerStarted(facts.clone()));
            facts.arguments = None;
        }
    }

    pub(super) fn note_consumer_end(&mut self, consumer: &mut Consumer) {
        self.activity.extend(
            consumer
                .facts
                .take()
                .filter(|facts| facts.arguments.is_none())
                .map(Activity::ConsumerEnded),
        );
    }
}

/// Makes events of what the session has noted.
pub(super) fn report(protocol: &mut dyn Protocol, events: &Events) {
    for activity in std::mem::take(&mut protocol.session_mut().activity) {
        let session = protocol.session();
        let user = &session.user;
        let vhost = &session.vhost;
        let pid = |channel| pid(&session.limits.node_name, session.id, channel);
        let consumer_fields = |consumer: ConsumerFacts| {
            let object = json!({
                "vhost": vhost,
                "queue": consumer.queue,
                "consumer_tag": consumer.tag,
                "channel": pid(if protocol.has_channels() { consumer.channel } else { 0 }),
                "ack_required": !consumer.no_ack,
                "exclusive": consumer.exclusive,
                "prefetch_count": consumer.prefetch,
                AUTHOR: user,
            });
            match consumer.arguments {
                Some(arguments) => fields_with(object, "arguments", arguments.unpack()),
                None => fields(object),
            }
        };
        let channel_fields = |number| {
            let name = format!("{} ({number})", session.endpoints);
            fields(json!({
                "pid": pid(number), "connection": pid(0), "name": name, "number": number, "consumer_count": 0,
                "user": user, "vhost": vhost, AUTHOR: user,
            }))
        };
        match activity {
            Activity::Login(name, mechanism, error) => {
                let key = if error.is_none() {
                    "user.authentication.success"
                } else {
                    "user.authentication.failure"
                };
                events.publish(key, || {
                    login_fields(&protocol.describe(), &name, mechanism, error)
                });
            }
            Activity::Opened
                if events.wants(CONNECTION_CREATED) || events.wants(CONNECTION_CLOSED) =>
            {
                let connection = protocol.describe();
                let transition = Transition::Opened(session.id, Box::new(connection.to_tracked()));
                events.push(connection_event(CONNECTION_CREATED, connection, transition));
            }
            Activity::Closed if events.wants(CONNECTION_CLOSED) => {
                events.push(connection_event(
                    CONNECTION_CLOSED,
                    protocol.describe(),
                    Transition::Closed(session.id),
                ));
            }
            Activity::ChannelOpened(number) if protocol.has_channels() => {
                events.publish("channel.created", || channel_fields(number));
            }
            Activity::ChannelClosed(number) if protocol.has_channels() => {
                events.publish("channel.closed", || channel_fields(number));
            }
            Activity::ConsumerStarted(consumer) => {
                events.publish("consumer.created", || consumer_fields(*consumer))
            }
            Activity::ConsumerEnded(consumer) => {
                events.publish("consumer.deleted", || consumer_fields(*consumer))
            }
            Activity::Opened => events.note_gap(),
            Activity::Closed | Activity::ChannelOpened(_) | Activity::ChannelClosed(_) => {}
        }
    }
}

impl ConnectionInfo {
    /// What the metadata keep of the connection, for the case that its node dies.
    pub fn to_tracked(&self) -> TrackedConnection {
        let property = |key: &str| {
            let text = self
                .client_properties
                .get(key)?
                .as_str()
                .filter(|text| text.len() <= LEN_MAX)?;
            Some((key.to_owned(), text.to_owned()))
        };
        let properties = ["connection_name", "client_id"]
            .into_iter()
            .filter_map(property)
            .collect();
        TrackedConnection {
            name: self.name.clone(),
            user: self.user.clone(),
            vhost: self.vhost.clone(),
            properties,
        }
    }
}

/// The fields that logins and connections have in common, and those of `own`.
fn socket_fields(connection: &ConnectionInfo, own: Json) -> Table {
    let tls = |part: fn(&TlsInfo) -> Option<&String>| {
        connection
            .tls
            .as_ref()
            .and_then(part)
            .map_or("", String::as_str)
    };
    let mut all = fields(json!({
        "protocol": connection.protocol_version.replace(' ', ""),
        "host": connection.local.ip(),
        "port": connection.local.port(),
        "peer_host": connection.peer.ip(),
        "peer_port": connection.peer.port(),
        "ssl": connection.tls.is_some(),
        "ssl_protocol": tls(|tls| Some(&tls.protocol)),
        "ssl_key_exchange": tls(|tls| Some(&tls.key_exchange)),
        "ssl_cipher": tls(|tls| Some(&tls.cipher)),
        "ssl_hash": tls(|tls| Some(&tls.hash)),
        "peer_cert_subject": tls(|tls| Some(&tls.peer.as_ref()?.subject)),
        "peer_cert_issuer": tls(|tls| Some(&tls.peer.as_ref()?.issuer)),
        "peer_cert_validity": tls(|tls| Some(&tls.peer.as_ref()?.validity)),
    }));
    all.0.extend(fields(own).0);
    all
}

fn login_fields(
    connection: &ConnectionInfo,
    name: &str,
    mechanism: Mechanism,
    error: Option<String>,
) -> Table {
    let own = json!({
        "name": name,
        "connection_name": connection.name,
        "connection_type": "network",
        "auth_mechanism": mechanism.name(),
        "error": error,
    });
    socket_fields(connection, own)
}

fn connection_event(key: &str, connection: ConnectionInfo, transition: Transition) -> Event {
    let own = json!({
        "pid": pid(&connection.node, connection.session, 0),
        "name": connection.name,
        "node": connection.node,
        "type": "network",
        "user": connection.user,
        "vhost": connection.vhost,
        "auth_mechanism": if connection.device.is_some() { "none" } else { &connection.auth_mechanism },
        "connected_at": connection.connected_at_ms,
        "timeout": connection.timeout_s,
        "frame_max": connection.frame_max,
        "channel_max": connection.channel_max,
        "container_id": (!connection.container_id.is_empty()).then_some(&connection.container_id),
        "user_provided_name": connection.client_properties.get("connection_name").and_then(|name| name.as_str()),
        AUTHOR: connection.user,
    });
    let mut fields = socket_fields(&connection, own);
    fields.insert("client_properties", connection.client_properties);
    Event {
        transition: Some(transition),
        ..Event::new(key, clock::wall_ms(), fields)
    }
}

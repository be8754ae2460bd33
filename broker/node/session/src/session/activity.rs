//! The events of a client: its login, and the starts and ends of its connection, channels and
//! consumers.
//!
//! A session only records what has happened, and only if its node publishes events. Its shell turns
//! these records into events at the end of the turn. Clients within the broker cause no events.
//!
//! These events are the messages of RabbitMQ's event exchange, such as `connection.created`. An
//! *activity* is one such record. A *turn* is one pass in which a session handles what is waiting
//! for it, such as the bytes of one socket read. The *shell* is the code that runs a session and
//! does its IO.

use serde_json::{Value as Json, json};
use warren_directory::clock;
use warren_directory::events::audit::{AuditRecord, Logging};
use warren_directory::events::{
    AUTHOR_FIELD, CONNECTION_CLOSED, CONNECTION_CREATED, ConnectionTransition, Event, Events,
    erlang_pid, fields_from_json, fields_with_table,
};
use warren_machines::auth::SaslMechanism;
use warren_machines::metadata::TrackedConnection;
use warren_model::name::QueueName;
use warren_model::types::Table;
use warren_model::types::short_str::LEN_MAX;
use warren_model::types::table::EncodedTable;

use super::consume::Consumer;
use super::describe::{ConnectionInfo, TlsInfo};
use super::{DriveSession as _, Protocol, Session};

/// In the Erlang-style process ids of events, the channel number that stands for the connection
/// itself.
const CONNECTION_PID_CHANNEL: u16 = 0;

/// Something that has happened in a session, and that the node publishes an event for.
#[derive(Debug)]
pub(super) enum Activity {
    Login {
        user: String,
        mechanism: SaslMechanism,
        /// Why the login was refused; `None` if it has succeeded.
        error: Option<String>,
    },
    ConnectionOpened,
    ConnectionClosed,
    ChannelOpened(u16),
    ChannelClosed(u16),
    ConsumerStarted(Box<ConsumerEventInfo>),
    ConsumerEnded(Box<ConsumerEventInfo>),
    /// A purge or a deletion. It goes to the audit trail, also if the node publishes no events.
    Removal(Box<AuditRecord>),
}

/// The properties of a consumer that the events `consumer.created` and `consumer.deleted` report.
#[derive(Clone, Debug)]
pub(super) struct ConsumerEventInfo {
    pub(super) channel: u16,
    pub(super) tag: String,
    pub(super) queue: QueueName,
    pub(super) no_ack: bool,
    pub(super) exclusive: bool,
    pub(super) prefetch: u16,
    /// The consumer's arguments; `None` once the consumer has started.
    pub(super) arguments: Option<EncodedTable>,
}

impl Session {
    /// Whether the node publishes events about this session.
    pub(super) fn is_recording_activity(&self) -> bool {
        self.limits.publishes_events && !self.login.is_internal
    }

    /// Records something that has happened, so that the node publishes an event for it at the end
    /// of the turn. `activity` is only called if events are published.
    pub(super) fn record_activity(&mut self, activity: impl FnOnce() -> Activity) {
        if self.is_recording_activity() {
            self.activity_log.push(activity());
        }
    }

    /// Records a `consumer.created` activity for the consumer with this id, which its queue has
    /// accepted.
    pub(super) fn record_consumer_start(&mut self, id: u32) {
        if let Some(consumer) = self.consumers.get_mut(&id)
            && let Some(facts) = &mut consumer.event_info
        {
            self.activity_log
                .push(Activity::ConsumerStarted(facts.clone()));
            facts.arguments = None;
        }
    }

    /// Records a `consumer.deleted` activity for a consumer, if its start was recorded.
    pub(super) fn record_consumer_end(&mut self, consumer: &mut Consumer) {
        let Some(facts) = consumer.event_info.take() else {
            return;
        };
        let has_started = facts.arguments.is_none();
        if has_started {
            self.activity_log.push(Activity::ConsumerEnded(facts));
        }
    }

    /// The Erlang-style process id by which events name a channel, or the
    /// [`CONNECTION_PID_CHANNEL`].
    fn event_pid(&self, channel: u16) -> String {
        erlang_pid(&self.limits.node_name, self.id, channel)
    }
}

/// Publishes a node event, such as `channel.created`, for each activity that the session has
/// recorded since the last call.
pub(super) fn publish_events(protocol: &mut dyn Protocol, events: &Events) {
    for activity in std::mem::take(&mut protocol.session_mut().activity_log) {
        let session = protocol.session();
        match activity {
            Activity::Login {
                user,
                mechanism,
                error,
            } => {
                let key = if error.is_none() {
                    "user.authentication.success"
                } else {
                    "user.authentication.failure"
                };
                events.publish(key, || {
                    login_fields(&protocol.describe(), &user, mechanism, error)
                });
            }
            Activity::ConnectionOpened
                if events.should_publish(CONNECTION_CREATED)
                    || events.should_publish(CONNECTION_CLOSED) =>
            {
                let connection = protocol.describe();
                let transition =
                    ConnectionTransition::Opened(session.id, Box::new(connection.to_tracked()));
                events.enqueue(connection_event(CONNECTION_CREATED, connection, transition));
            }
            Activity::ConnectionClosed if events.should_publish(CONNECTION_CLOSED) => {
                events.enqueue(connection_event(
                    CONNECTION_CLOSED,
                    protocol.describe(),
                    ConnectionTransition::Closed(session.id),
                ));
            }
            Activity::ChannelOpened(number) if protocol.has_channels() => {
                events.publish("channel.created", || channel_fields(session, number));
            }
            Activity::ChannelClosed(number) if protocol.has_channels() => {
                events.publish("channel.closed", || channel_fields(session, number));
            }
            Activity::ConsumerStarted(consumer) => {
                events.publish("consumer.created", || consumer_fields(protocol, *consumer));
            }
            Activity::ConsumerEnded(consumer) => {
                events.publish("consumer.deleted", || consumer_fields(protocol, *consumer));
            }
            Activity::Removal(mut record) => {
                let front = if session.login.is_bridge {
                    "bridge"
                } else {
                    protocol.name().label
                };
                front.clone_into(&mut record.origin.front);
                events.history().record(*record, Logging::Limited);
            }
            Activity::ConnectionOpened => events.record_missed_connection(),
            Activity::ConnectionClosed
            | Activity::ChannelOpened(_)
            | Activity::ChannelClosed(_) => {}
        }
    }
}

impl ConnectionInfo {
    /// The summary of the connection that is stored in the metadata, so that its end can be
    /// reported even if its node dies.
    pub fn to_tracked(&self) -> TrackedConnection {
        let mut properties = Vec::new();
        for key in ["connection_name", "client_id"] {
            let text = self
                .client_properties
                .get(key)
                .and_then(|value| value.as_str());
            if let Some(text) = text
                && text.len() <= LEN_MAX
            {
                properties.push((key.to_owned(), text.to_owned()));
            }
        }
        TrackedConnection {
            name: self.name.clone(),
            user: self.user.clone(),
            vhost: self.vhost.clone(),
            properties,
        }
    }
}

/// The fields of an event about a consumer.
fn consumer_fields(protocol: &dyn Protocol, consumer: ConsumerEventInfo) -> Table {
    let session = protocol.session();
    let channel = if protocol.has_channels() {
        consumer.channel
    } else {
        CONNECTION_PID_CHANNEL
    };
    let object = json!({
        "vhost": session.vhost,
        "queue": consumer.queue,
        "consumer_tag": consumer.tag,
        "channel": session.event_pid(channel),
        "ack_required": !consumer.no_ack,
        "exclusive": consumer.exclusive,
        "prefetch_count": consumer.prefetch,
        AUTHOR_FIELD: session.display_user_name,
    });
    match consumer.arguments {
        Some(arguments) => fields_with_table(object, "arguments", arguments.decode()),
        None => fields_from_json(object),
    }
}

/// The fields of an event about the channel with this number.
fn channel_fields(session: &Session, number: u16) -> Table {
    fields_from_json(json!({
        "pid": session.event_pid(number),
        "connection": session.event_pid(CONNECTION_PID_CHANNEL),
        "name": format!("{} ({number})", session.endpoints),
        "number": number,
        "consumer_count": 0,
        "user": session.display_user_name,
        "vhost": session.vhost,
        AUTHOR_FIELD: session.display_user_name,
    }))
}

/// The fields that describe a connection's socket and its TLS session, followed by `extra`.
fn socket_fields(connection: &ConnectionInfo, extra: Json) -> Table {
    // A part of the TLS session that does not exist is an empty string.
    let tls = |part: fn(&TlsInfo) -> Option<&String>| {
        connection
            .tls
            .as_ref()
            .and_then(part)
            .map_or("", String::as_str)
    };
    let mut table = fields_from_json(json!({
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
    table.0.extend(fields_from_json(extra).0);
    table
}

/// The fields of an event about a login.
fn login_fields(
    connection: &ConnectionInfo,
    user: &str,
    mechanism: SaslMechanism,
    error: Option<String>,
) -> Table {
    let extra = json!({
        "name": user,
        "connection_name": connection.name,
        "connection_type": "network",
        "auth_mechanism": mechanism.name(),
        "error": error,
    });
    socket_fields(connection, extra)
}

/// The event with this routing key about the start or the end of a connection.
fn connection_event(
    key: &str,
    connection: ConnectionInfo,
    transition: ConnectionTransition,
) -> Event {
    let auth_mechanism = if connection.device.is_some() {
        "none"
    } else {
        &connection.auth_mechanism
    };
    let container_id = if connection.container_id.is_empty() {
        None
    } else {
        Some(&connection.container_id)
    };
    let user_provided_name = connection
        .client_properties
        .get("connection_name")
        .and_then(|name| name.as_str());
    let extra = json!({
        "pid": erlang_pid(&connection.node, connection.session, CONNECTION_PID_CHANNEL),
        "name": connection.name,
        "node": connection.node,
        "type": "network",
        "user": connection.user,
        "vhost": connection.vhost,
        "auth_mechanism": auth_mechanism,
        "connected_at": connection.connected_at_ms,
        "timeout": connection.timeout_s,
        "frame_max": connection.frame_max,
        "channel_max": connection.channel_max,
        "container_id": container_id,
        "user_provided_name": user_provided_name,
        AUTHOR_FIELD: connection.user,
    });

    let mut fields = socket_fields(&connection, extra);
    fields.insert("client_properties", connection.client_properties);
    Event {
        connection_transition: Some(transition),
        ..Event::new(key, clock::wall_clock_ms(), fields)
    }
}

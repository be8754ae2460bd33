//! The options for MQTT clients.

use std::collections::BTreeSet;

use warren_config::listeners::{Listener, Serves};
use warren_config::options::Spelling::{Count, Limit, Same, Switch, Words};
use warren_config::options::parsers::*;
use warren_config::options::{Opt, fields, sections};
use warren_config::protocols::{Section, WebSocket, section_options};
use warren_config::rabbitmq::{self, Entry, Translation};
use warren_config::{Address, Config, Conflict, Error, Limits, SAN_TYPES, plugins, require};
use warren_machines::auth::{CertUserNameSettings, CertUserNameSource, SanType};
use warren_model::mqtt::topic::Mapping;

use super::settings::Settings;

pub(crate) const SECTION: &str = "mqtt";

/// The values of `mqtt.cert_client_id_from`.
const CLIENT_IDS: &[(&str, Option<CertUserNameSource>)] = &[
    ("none", None),
    (
        "distinguished_name",
        Some(CertUserNameSource::DistinguishedName),
    ),
    ("common_name", Some(CertUserNameSource::CommonName)),
    (
        "subject_alternative_name",
        Some(CertUserNameSource::SubjectAlternativeName),
    ),
];
/// The values of `mqtt.topics`.
const MAPPINGS: &[(&str, Mapping)] = &[
    ("plain", Mapping::Plain),
    ("sparkplug", Mapping::Sparkplug),
    ("exact", Mapping::Exact),
];
/// The values of RabbitMQ's `mqtt.sparkplug`, each with the value of `mqtt.topics` that it becomes.
const SPARKPLUG: &[(&str, &str)] = &[("true", "sparkplug"), ("false", "plain")];
/// The options whose defaults are mosquitto's, with RabbitMQ's values.
const RABBITMQ_DEFAULTS: [(&str, &str); 5] = [
    ("mqtt.topics", "plain"),
    ("mqtt.prefetch", "10"),
    ("mqtt.session_expiry_max_s", "86400"),
    ("mqtt.disconnect_on_unauthorized", "true"),
    ("mqtt.absent_keeps_qos0", "true"),
];

sections! {
    pub struct Mqtt {
        /// Where MQTT clients connect; empty: disabled
        listen: Vec<Address> => addresses(),
        /// The same with TLS, which has the settings of the section tls
        tls_listen: Vec<Address> => addresses(),
        /// Clients come through a proxy that announces their addresses with the PROXY protocol
        proxy_protocol: bool => switch().rabbitmq("mqtt.proxy_protocol", Switch),
        /// Maximum MQTT connections on this node; 0: as many as it may open files, less a reserve
        /// for AMQP
        connections_max: usize => count().rabbitmq("mqtt.max_connections", Count),
        /// Whether a client without a user name logs in as users.anonymous_login_user
        allow_anonymous: bool = true => switch().rabbitmq("mqtt.allow_anonymous", Switch),
        /// Time a client has to log in
        login_timeout_ms: u64 = 10_000 => number("MS", 100..=600_000).rabbitmq("mqtt.login_timeout", Limit),
        /// The client certificate field that the client id must equal
        cert_client_id_from: Option<CertUserNameSource> => one_of(CLIENT_IDS).rabbitmq("mqtt.ssl_cert_client_id_from", Same),
        /// The type of subject alternative name that holds the client id
        cert_client_id_san_type: SanType => one_of(SAN_TYPES).rabbitmq("mqtt.ssl_cert_login_san_type", Same),
        /// Which one of that type, from 0
        cert_client_id_san_index: usize => number("N", 0..=1000).rabbitmq("mqtt.ssl_cert_login_san_index", Same),
        /// Incomplete: see [`Mqtt::settings`].
        protocol: Settings => protocol(),
        websocket: WebSocket =>
            WebSocket::options(["web_mqtt.ws_path", "web_mqtt.proxy_protocol", "web_mqtt.max_connections"]),
    }
}

/// The options that set the fields of [`Settings`].
fn protocol() -> Vec<Opt<Settings>> {
    fields!(Settings {
        /// The virtual host of a client for which nothing else names one
        vhost => non_empty("NAME").rabbitmq("mqtt.vhost", Same),
        /// The topic exchange that all messages pass
        exchange => non_empty("NAME").rabbitmq("mqtt.exchange", Same),
        /// Whether a client without a user name logs in with the name in its certificate
        cert_login => switch().rabbitmq("mqtt.ssl_cert_login", Switch),
        /// Maximum unacknowledged deliveries per client
        prefetch => number("N", 1..=65_535).rabbitmq("mqtt.prefetch", Limit),
        /// The longest time for which a session outlives its connection; 4294967295: for ever
        session_expiry_max_s => number("S", 0..=u32::MAX.into())
            .rabbitmq("mqtt.max_session_expiry_interval_seconds", Words(&[("infinity", "4294967295")])),
        /// The longest keep alive of an MQTT 5 client; 0: no limit
        keep_alive_max_s => number("S", 0..=65_535),
        /// The largest CONNECT packet
        connect_size_max => bytes(128..=256 << 20).rabbitmq("mqtt.max_packet_size_unauthenticated", Limit),
        /// The largest of all later packets
        packet_size_max => bytes(128..=256 << 20).rabbitmq("mqtt.max_packet_size_authenticated", Limit),
        /// Maximum topic aliases per connection and direction
        topic_alias_max => number("N", 0..=65_535).rabbitmq("mqtt.topic_alias_maximum", Same),
        /// Whether a refused publish or subscription ends the connection
        disconnect_on_unauthorized => switch().rabbitmq("mqtt.disconnect_on_unauthorized", Switch),
        /// How topics become routing keys
        topics => one_of(MAPPINGS).rabbitmq("mqtt.sparkplug", Words(SPARKPLUG)),
        /// Maximum sessions per virtual host, with or without a connection
        sessions_max => number("N", 1..=1_000_000_000),
        /// Maximum retained messages per virtual host
        retained_max => number("N", 1..=1_000_000_000).rabbitmq("mqtt.retained_message_store.max_messages", Limit),
        /// Maximum total size of a virtual host's retained messages and wills
        retained_bytes_max => bytes(1..=1 << 40).rabbitmq("mqtt.retained_message_store.max_size_bytes", Limit),
        /// Maximum memory for one user's sessions, for its retained messages, and for its waiting
        /// messages, each
        user_memory_max => bytes(1..=1 << 40),
        /// Maximum total size of one user's retained messages and wills, and of its waiting
        /// messages, each
        user_bytes_max => bytes(1..=1 << 50),
        /// Maximum messages that wait for an absent session, unless a policy sets a limit
        absent_messages_max => number("N", 0..=1_000_000_000),
        /// Maximum total size of their payloads
        absent_bytes_max => bytes(0..=1 << 50),
        /// Whether messages with QoS 0 wait for an absent session
        absent_keeps_qos0 => switch(),
    })
}

impl Mqtt {
    /// The complete settings for connections. Each account of a store gets a quarter of
    /// `limits.client_memory_max`.
    pub(crate) fn settings(&self, limits: &Limits) -> Settings {
        let san_type = self.cert_client_id_san_type;
        let san_index = self.cert_client_id_san_index;
        let cert_client_id = self.cert_client_id_from.map(|from| CertUserNameSettings {
            from,
            san_type,
            san_index,
        });
        Settings {
            cert_client_id,
            store_memory_max: limits.client_bytes_max() as u64 / 4,
            ..self.protocol.clone()
        }
    }
}

impl Section for Mqtt {
    fn all_options(&self) -> Vec<Opt<Config>> {
        section_options(SECTION, Self::options())
    }

    fn listeners(&self, config: &Config) -> Vec<Listener> {
        let serves = Serves::Protocol(SECTION);
        let web = &self.websocket;
        let web_names = &["http/web-mqtt", "web-mqtt", "web_mqtt", "webmqtt"];
        let web_tls_names = &[
            "https/web-mqtt",
            "web-mqtt/ssl",
            "web-mqtt/tls",
            "web_mqtt/ssl",
            "web_mqtt/tls",
        ];
        let on_web = |listener| web.serve(listener, &["mqtt", "mqttv3.1"], false);
        vec![
            Listener::new(serves, &["mqtt"], "MQTT", &self.listen).proxy(self.proxy_protocol),
            Listener::new(
                serves,
                &["mqtt/ssl", "mqtts", "mqtt/tls"],
                "MQTT over TLS",
                &self.tls_listen,
            )
            .proxy(self.proxy_protocol)
            .tls("tls.", config.tls.settings.clone()),
            on_web(Listener::new(
                serves,
                web_names,
                "MQTT over WebSockets",
                &web.listen,
            )),
            on_web(Listener::new(
                serves,
                web_tls_names,
                "MQTT over WebSockets with TLS",
                &web.tls_listen,
            ))
            .tls("mqtt.websocket_tls_", config.tls.for_https(&web.tls)),
        ]
    }

    fn check(&self, config: &Config) -> Result<(), Conflict> {
        let has_certificate = self.tls_listen.is_empty() || config.tls.settings.cert_file.is_some();
        require(
            has_certificate,
            "tls.cert_file",
            "must be given with mqtt.tls_listen",
        )
    }

    fn rabbitmq_keys(&self) -> &'static str {
        "{mqtt,web_mqtt}"
    }

    fn translate(
        &self,
        enabled: &BTreeSet<String>,
        entries: &mut Vec<Entry>,
        out: &mut Translation,
    ) -> Result<(), Error> {
        if plugins::is_active("rabbitmq_mqtt", enabled) {
            for (option, value) in RABBITMQ_DEFAULTS {
                out.set_default(option, value);
            }
        }
        rabbitmq::translate_ports(SECTION, &["1883", "15675", "15676"], enabled, entries, out)
    }
}

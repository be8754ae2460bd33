//! The options for STOMP clients.

use std::collections::BTreeSet;

use warren_config::listeners::{Listener, Serves};
use warren_config::options::Spelling::{Count, Limit, Same, Switch, Words};
use warren_config::options::parsers::*;
use warren_config::options::{Opt, fields, sections};
use warren_config::protocols::{Section, WebSocket, section_options};
use warren_config::rabbitmq::{self, Entry, Translation};
use warren_config::{Address, Config, Conflict, Error, Secret, plugins, require};
use warren_machines::auth::PlainCredentials;

use super::settings::Settings;

pub(crate) const SECTION: &str = "stomp";

sections! {
    pub struct Stomp {
        /// Where STOMP clients connect; empty: disabled
        listen: Vec<Address> => addresses(),
        /// The same with TLS, which has the settings of the section tls
        tls_listen: Vec<Address> => addresses(),
        /// Clients come through a proxy that announces their addresses with the PROXY protocol
        proxy_protocol: bool => switch().rabbitmq("stomp.proxy_protocol", Switch),
        /// Maximum STOMP connections on this node; 0: as many as it may open files, less a reserve
        /// for AMQP
        connections_max: usize => count().rabbitmq("stomp.max_connections", Count),
        /// Whether a client may connect without a login
        allow_anonymous: bool = true => switch(),
        /// The user of such a client; empty: users.anonymous_login_user
        default_user: String => text("NAME").rabbitmq("stomp.default_user stomp.default_user.login", Same),
        /// That user's password
        default_pass: Secret = Secret::new("guest") =>
            text("TEXT").secret().rabbitmq("stomp.default_pass stomp.default_user.passcode", Same),
        /// Time a client has to log in
        login_timeout_ms: u64 = 10_000 => number("MS", 100..=600_000).rabbitmq("stomp.login_timeout", Limit),
        protocol: Settings => protocol(),
        websocket: WebSocket =>
            WebSocket::options(["web_stomp.ws_path", "web_stomp.proxy_protocol", "web_stomp.max_connections"]),
    }
}

fn protocol() -> Vec<Opt<Settings>> {
    fields!(Settings {
        /// The virtual host of a client that names none
        vhost => non_empty("NAME").rabbitmq("stomp.default_vhost", Same),
        /// The exchange behind /topic/
        topic_exchange => non_empty("NAME").rabbitmq("stomp.default_topic_exchange", Same),
        /// Whether further slashes in a destination belong to its key or its queue's name
        keep_slashes => switch(),
        /// Whether a NACK without the header requeue requeues
        nack_requeue => switch().rabbitmq("stomp.default_nack_requeue", Switch),
        /// Whether a client without a login logs in with the name in its certificate
        cert_login => switch().rabbitmq("stomp.ssl_cert_login", Switch),
        /// Whether a client may begin without CONNECT
        implicit_connect => switch().rabbitmq("stomp.implicit_connect", Switch),
        /// Whether CONNECTED lacks the header server
        hide_server_info => switch().rabbitmq("stomp.hide_server_info", Switch),
        /// The largest frame before the login
        connect_size_max => bytes(128..=256 << 20).rabbitmq("stomp.max_frame_size_unauthenticated", Limit),
        /// The largest of all later frames
        frame_size_max => bytes(128..=256 << 20).rabbitmq("stomp.max_frame_size", Limit),
        /// Whether all frames are sent as binary WebSocket messages, and not as text
        websocket_binary => switch().rabbitmq("web_stomp.ws_frame", Words(&[("binary", "true"), ("text", "false")])),
        /// Whether the login in a WebSocket's HTTP request replaces that of CONNECT
        websocket_http_login => switch().rabbitmq("web_stomp.use_http_auth", Switch),
    })
}

impl Stomp {
    /// The credentials for a client that sends no login. `None` if such clients are refused.
    pub(crate) fn anonymous_credentials(&self, config: &Config) -> Option<PlainCredentials> {
        if !self.allow_anonymous {
            return None;
        }
        if self.default_user.is_empty() {
            return config.users.anonymous();
        }
        Some(PlainCredentials {
            user: self.default_user.clone(),
            password: self.default_pass.reveal().to_owned().into(),
        })
    }
}

impl Section for Stomp {
    fn all_options(&self) -> Vec<Opt<Config>> {
        section_options(SECTION, Self::options())
    }

    fn listeners(&self, config: &Config) -> Vec<Listener> {
        let serves = Serves::Protocol(SECTION);
        let web = &self.websocket;
        let web_names = &["http/web-stomp", "web-stomp", "web_stomp", "webstomp"];
        let web_tls_names = &[
            "https/web-stomp",
            "web-stomp/ssl",
            "web-stomp/tls",
            "web_stomp/ssl",
            "web_stomp/tls",
        ];
        let tls_names = &["stomp/ssl", "stomps", "stomp/tls"];
        let subprotocols = &["v12.stomp", "v11.stomp", "v10.stomp"];

        let plain = Listener::new(serves, &["stomp"], "STOMP", &self.listen);
        let tls = Listener::new(serves, tls_names, "STOMP over TLS", &self.tls_listen);
        let web_plain = Listener::new(serves, web_names, "STOMP over WebSockets", &web.listen);
        let web_tls_title = "STOMP over WebSockets with TLS";
        let web_tls = Listener::new(serves, web_tls_names, web_tls_title, &web.tls_listen);
        vec![
            plain.proxy(self.proxy_protocol),
            tls.proxy(self.proxy_protocol)
                .tls("tls.", config.tls.settings.clone()),
            web.serve(web_plain, subprotocols, true),
            web.serve(web_tls, subprotocols, true)
                .tls("stomp.websocket_tls_", config.tls.for_https(&web.tls)),
        ]
    }

    fn check(&self, config: &Config) -> Result<(), Conflict> {
        let has_certificate = self.tls_listen.is_empty() || config.tls.settings.cert_file.is_some();
        require(
            has_certificate,
            "tls.cert_file",
            "must be given with stomp.tls_listen",
        )
    }

    fn rabbitmq_keys(&self) -> &'static str {
        "{stomp,web_stomp}"
    }

    fn translate(
        &self,
        enabled: &BTreeSet<String>,
        entries: &mut Vec<Entry>,
        out: &mut Translation,
    ) -> Result<(), Error> {
        // In RabbitMQ, `anonymous_login_user` does not apply to STOMP.
        if plugins::is_active("rabbitmq_stomp", enabled) {
            out.set_default("stomp.default_user", "guest");
        }
        rabbitmq::translate_ports(SECTION, &["61613", "15674", "15673"], enabled, entries, out)
    }
}

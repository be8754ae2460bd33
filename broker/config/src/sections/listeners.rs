//! The list of a node's listeners. The node opens its ports and reads its certificates by this
//! list, and all listings and health checks take their names from it.

use warren_proto::tls::Settings;

use crate::sections::Config;
use crate::values::Address;

/// What a listener serves. Listings have this order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Serves {
    Cluster,
    Amqp,
    /// The protocol whose section has this name.
    Protocol(&'static str),
    Api,
    Metrics,
}

/// One kind of listener, with its settings.
#[derive(Debug, Clone)]
pub struct Listener {
    pub serves: Serves,
    /// The name in listings, which RabbitMQ calls the protocol, and then the aliases that health
    /// checks accept.
    pub names: &'static [&'static str],
    pub purpose: &'static str,
    /// Empty if the listener is disabled.
    pub addresses: Vec<Address>,
    /// Whether connections must begin with a header of the PROXY protocol.
    pub expects_proxy: bool,
    /// The prefix of its TLS options, and their values. Peer links have their TLS apart from this
    /// list.
    pub tls: Option<(&'static str, Settings)>,
    /// `None` unless its clients connect with WebSocket.
    pub websocket: Option<WebSocket>,
    /// The host and the port that other nodes tell clients, if its protocol does that and it is
    /// enabled.
    pub advertised: Option<(String, u16)>,
}

/// What a listener accepts in the handshake of WebSocket.
#[derive(Debug, Clone)]
pub struct WebSocket {
    pub path: String,
    /// Empty: all.
    pub origins: Vec<String>,
    /// The best one first.
    pub subprotocols: &'static [&'static str],
    /// Whether each of the protocol's frames is one message, which may be text.
    pub has_messages: bool,
    /// 0: no limit but the protocol's.
    pub connections_max: usize,
}

impl Config {
    /// All listeners, including the disabled ones.
    pub fn listeners(&self) -> Vec<Listener> {
        let Self {
            cluster,
            amqp,
            tls,
            protocols,
            management,
            prometheus,
            ..
        } = self;
        let between_nodes = "inter-node and CLI tool communication";
        let amqp_names = &[
            "amqp",
            "amqp091",
            "amqp0.9.1",
            "amqp0-9-1",
            "amqp10",
            "amqp1.0",
            "amqp1-0",
        ];
        let amqps_names = &["amqp/ssl", "amqps", "amqp/tls"];
        let mut all = vec![
            Listener::new(
                Serves::Cluster,
                &["clustering"],
                between_nodes,
                std::slice::from_ref(&cluster.listen),
            ),
            Listener::new(
                Serves::Amqp,
                amqp_names,
                "AMQP 0-9-1 and AMQP 1-0",
                &amqp.listen,
            )
            .proxy(amqp.proxy_protocol),
            Listener::new(
                Serves::Amqp,
                amqps_names,
                "AMQP 0-9-1 and AMQP 1-0 over TLS",
                &tls.listen,
            )
            .proxy(amqp.proxy_protocol)
            .tls("tls.", tls.settings.clone()),
        ];
        all.extend(protocols.iter().flat_map(|section| section.listeners(self)));
        all.extend([
            Listener::new(Serves::Api, &["http"], "HTTP API", &management.listen)
                .proxy(management.proxy_protocol),
            Listener::new(Serves::Api, &["https"], "HTTP API", &management.tls_listen)
                .proxy(management.proxy_protocol)
                .tls("management.tls_", tls.for_https(&management.tls)),
            Listener::new(
                Serves::Metrics,
                &["http/prometheus"],
                "Prometheus metrics",
                &prometheus.listen,
            ),
            Listener::new(
                Serves::Metrics,
                &["https/prometheus"],
                "Prometheus metrics",
                &prometheus.tls_listen,
            )
            .tls("prometheus.tls_", tls.for_https(&prometheus.tls)),
        ]);
        all
    }
}

impl Listener {
    pub fn new(
        serves: Serves,
        names: &'static [&str],
        purpose: &'static str,
        addresses: &[Address],
    ) -> Self {
        let (expects_proxy, tls, websocket, advertised) = Default::default();
        Self {
            serves,
            names,
            purpose,
            addresses: addresses.to_vec(),
            expects_proxy,
            tls,
            websocket,
            advertised,
        }
    }

    /// Has it advertised with this host and port. If they are empty and 0, they are those of its
    /// first address, and the machine's name stands for all interfaces.
    pub fn advertise(self, host: &str, port: u16) -> Self {
        let advertised = self.addresses.first().map(|first| {
            let own = || {
                if first.is_unspecified() {
                    warren_host::process::host_name()
                } else {
                    first.host().to_owned()
                }
            };
            (
                if host.is_empty() {
                    own()
                } else {
                    host.to_owned()
                },
                if port == 0 { first.port() } else { port },
            )
        });
        Self { advertised, ..self }
    }

    /// Its name, with what it advertises.
    pub fn advertisement(&self) -> Option<(String, (String, u16))> {
        Some((self.name().to_owned(), self.advertised.clone()?))
    }

    pub fn proxy(self, expects_proxy: bool) -> Self {
        Self {
            expects_proxy,
            ..self
        }
    }

    pub fn tls(self, prefix: &'static str, settings: Settings) -> Self {
        Self {
            tls: Some((prefix, settings)),
            ..self
        }
    }

    pub fn name(&self) -> &'static str {
        self.names[0]
    }
}

/// The listener among `all` that has this name or alias.
pub fn named<'a>(all: &'a [Listener], name: &str) -> Option<&'a Listener> {
    all.iter().find(|listener| listener.names.contains(&name))
}

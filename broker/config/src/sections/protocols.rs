//! The sections that protocols add to the configuration.

use std::any::Any;
use std::collections::BTreeSet;
use std::fmt::Debug;

use warren_proto::tls::Settings as TlsSettings;

use crate::error::{Conflict, Error};
use crate::options::Spelling::{Count, Path, Switch};
use crate::options::parsers::{addresses, count, switch, texts, url_path};
use crate::options::{self, Opt, fields, prefixed};
use crate::sections::listeners::{self, Listener};
use crate::sections::settings::{Entry, Translation};
use crate::sections::{Config, tls};
use crate::values::Address;

/// A protocol's section.
pub trait Section: Dynamic + Debug + Send + Sync {
    /// Its options: see [`section_options`].
    fn all_options(&self) -> Vec<Opt<Config>>;

    /// Its listeners, including the disabled ones.
    fn listeners(&self, config: &Config) -> Vec<Listener>;

    /// Checks the constraints between its options and others.
    fn check(&self, config: &Config) -> Result<(), Conflict>;

    /// A pattern for its keys in `rabbitmq.conf`. They restrict nothing while none of its ports is
    /// open.
    fn rabbitmq_keys(&self) -> &'static str;

    /// Takes those of these keys that are no plain options. `plugins` are the enabled ones.
    fn translate(
        &self,
        plugins: &BTreeSet<String>,
        entries: &mut Vec<Entry>,
        out: &mut Translation,
    ) -> Result<(), Error>;
}

/// `Clone` and `PartialEq` for a boxed section.
pub trait Dynamic: Any {
    fn boxed(&self) -> Box<dyn Section>;

    fn equals(&self, other: &dyn Any) -> bool;
}

impl<S: Section + Clone + PartialEq> Dynamic for S {
    fn boxed(&self) -> Box<dyn Section> {
        Box::new(self.clone())
    }

    fn equals(&self, other: &dyn Any) -> bool {
        other.downcast_ref() == Some(self)
    }
}

/// Makes the options of a section, which has this name, options of the whole configuration.
pub fn section_options<S: Section>(name: &'static str, own: Vec<Opt<S>>) -> Vec<Opt<Config>> {
    let mut all = Vec::new();
    options::add(
        &mut all,
        name,
        &[],
        |config: &mut Config| config.protocols.get_mut(),
        own,
    );
    all
}

/// The options of a protocol's listeners for WebSocket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WebSocket {
    pub listen: Vec<Address>,
    pub tls_listen: Vec<Address>,
    path: String,
    allow_origins: Vec<String>,
    proxy_protocol: bool,
    connections_max: usize,
    /// See [`Tls::for_https`](super::Tls::for_https).
    pub tls: TlsSettings,
}

impl Default for WebSocket {
    fn default() -> Self {
        let (listen, tls_listen, allow_origins, proxy_protocol, connections_max, tls) =
            Default::default();
        Self {
            listen,
            tls_listen,
            path: "/ws".into(),
            allow_origins,
            proxy_protocol,
            connections_max,
            tls,
        }
    }
}

impl WebSocket {
    /// The options, with RabbitMQ's keys for the path, the PROXY protocol and the limit of
    /// connections.
    pub fn options([path_key, proxy_key, limit_key]: [&'static str; 3]) -> Vec<Opt<Self>> {
        let own = fields!(WebSocket {
            /// Where clients connect with WebSocket; empty: disabled
            listen => addresses(),
            /// The same with TLS
            tls_listen => addresses(),
            /// The path in their URLs
            path => url_path().rabbitmq(path_key, Path),
            /// Sites whose pages may connect; empty: all
            allow_origins => texts("ORIGIN,..."),
            /// They come through a proxy that announces their addresses with the PROXY protocol
            proxy_protocol => switch().rabbitmq(proxy_key, Switch),
            /// Maximum connections with WebSocket, and as many again with TLS; 0: only
            /// connections_max applies
            connections_max => count().rabbitmq(limit_key, Count),
            tls => tls::options("tls_", &["server_name"]),
        });
        prefixed("websocket_", own)
    }

    /// Makes a listener one for WebSocket. See [`listeners::WebSocket`].
    pub fn serve(
        &self,
        listener: Listener,
        subprotocols: &'static [&'static str],
        has_messages: bool,
    ) -> Listener {
        let (path, origins, connections_max) = (
            self.path.clone(),
            self.allow_origins.clone(),
            self.connections_max,
        );
        let websocket = Some(listeners::WebSocket {
            path,
            origins,
            subprotocols,
            has_messages,
            connections_max,
        });
        let mut listener = listener.proxy(self.proxy_protocol);
        listener.websocket = websocket;
        listener
    }
}

/// The sections of all protocols.
#[derive(Debug, Default)]
pub struct Sections(Vec<Box<dyn Section>>);

impl Sections {
    pub(crate) fn new(sections: Vec<Box<dyn Section>>) -> Self {
        Self(sections)
    }

    /// # Panics
    ///
    /// If the section is not in the [`Schema`](crate::Schema) of the configuration.
    pub fn get<S: Section>(&self) -> &S {
        self.iter()
            .find_map(|section| (section as &dyn Any).downcast_ref())
            .expect("a protocol has its section")
    }

    fn get_mut<S: Section>(&mut self) -> &mut S {
        let mut all = self.0.iter_mut();
        all.find_map(|section| (&mut **section as &mut dyn Any).downcast_mut())
            .expect("a protocol has its section")
    }

    pub fn iter(&self) -> impl Iterator<Item = &dyn Section> {
        self.0.iter().map(|section| &**section)
    }
}

impl Clone for Sections {
    fn clone(&self) -> Self {
        Self(self.iter().map(Dynamic::boxed).collect())
    }
}

impl PartialEq for Sections {
    fn eq(&self, other: &Self) -> bool {
        self.iter()
            .zip(other.iter())
            .all(|(one, other)| one.equals(other))
    }
}

impl Eq for Sections {}

//! The options for the stream protocol.

use std::collections::BTreeSet;

use warren_config::listeners::{Listener, Serves};
use warren_config::options::Spelling::{Count, Limit, Same};
use warren_config::options::parsers::*;
use warren_config::options::{Opt, fields, sections};
use warren_config::protocols::{Section, section_options};
use warren_config::rabbitmq::{self, Entry, Translation};
use warren_config::{Address, Config, Conflict, Error, require};
use warren_model::message::bundle::DECOMPRESSED_BYTES_MAX;

use super::settings::{PLAIN_LISTENER_NAME, Settings, TLS_LISTENER_NAME};

pub(crate) const SECTION: &str = "stream";

sections! {
    pub struct Stream {
        /// Where clients of the stream protocol connect; empty: disabled
        listen: Vec<Address> => addresses(),
        /// The same with TLS, which has the settings of the section tls
        tls_listen: Vec<Address> => addresses(),
        /// The host at which clients are told to reach this node; empty: that of listen, or the
        /// machine's name
        advertised_host: String => text("HOST").rabbitmq("stream.advertised_host", Same),
        /// The port that they are told; 0: that of listen
        advertised_port: u16 => number("PORT", 0..=65_535).rabbitmq("stream.advertised_port", Same),
        /// The host for clients with TLS; empty: as without TLS
        advertised_tls_host: String => text("HOST").rabbitmq("stream.advertised_tls_host", Same),
        /// The port for clients with TLS; 0: that of tls_listen
        advertised_tls_port: u16 => number("PORT", 0..=65_535).rabbitmq("stream.advertised_tls_port", Same),
        /// Clients come through a proxy that announces their addresses with the PROXY protocol
        proxy_protocol: bool => switch(),
        /// Maximum stream connections on this node; 0: as many as it may open files, less a reserve
        /// for AMQP
        connections_max: usize => count().rabbitmq("stream.max_connections", Count),
        protocol: Settings => protocol(),
    }
}

fn protocol() -> Vec<Opt<Settings>> {
    fields!(Settings {
        /// The largest frame; 0: only amqp.message_size_max applies
        frame_max => bytes(0..=512 << 20).rabbitmq("stream.frame_max", Same),
        /// The largest frame before the virtual host is open
        initial_frame_max => bytes(512..=16 << 20).rabbitmq("stream.initial_frame_max", Limit),
        /// The heartbeat interval that is offered; 0: none
        heartbeat_s => number("SECONDS", 0..=65_535).rabbitmq("stream.heartbeat", Same),
        /// The most partitions of a new super stream
        partitions_max => number("N", 1..=10_000).rabbitmq("stream.max_super_stream_partitions", Limit),
        /// The largest sub-entry, without its compression; amqp.message_size_max applies too
        sub_entry_bytes_max =>
            bytes(1..=DECOMPRESSED_BYTES_MAX as i64).rabbitmq("stream.max_uncompressed_sub_entry_batch_size", Limit),
    })
}

impl Stream {
    /// The settings for connections, completed with the addresses that the listeners advertise.
    pub(crate) fn settings(&self, config: &Config) -> Settings {
        let [plain, tls] = self.both_listeners(config);
        Settings {
            advertised_plain: plain.advertised.unwrap_or_default(),
            advertised_tls: tls.advertised.unwrap_or_default(),
            ..self.protocol.clone()
        }
    }

    /// The listener without TLS, and the one with TLS.
    fn both_listeners(&self, config: &Config) -> [Listener; 2] {
        let serves = Serves::Protocol(SECTION);
        let tls_host = if self.advertised_tls_host.is_empty() {
            &self.advertised_host
        } else {
            &self.advertised_tls_host
        };
        [
            Listener::new(serves, &[PLAIN_LISTENER_NAME], "stream", &self.listen)
                .advertise(&self.advertised_host, self.advertised_port),
            Listener::new(
                serves,
                &[TLS_LISTENER_NAME, "streams", "stream/tls"],
                "stream over TLS",
                &self.tls_listen,
            )
            .advertise(tls_host, self.advertised_tls_port)
            .tls("tls.", config.tls.settings.clone()),
        ]
        .map(|listener| listener.proxy(self.proxy_protocol))
    }
}

impl Section for Stream {
    fn all_options(&self) -> Vec<Opt<Config>> {
        section_options(SECTION, Self::options())
    }

    fn listeners(&self, config: &Config) -> Vec<Listener> {
        self.both_listeners(config).into()
    }

    fn check(&self, config: &Config) -> Result<(), Conflict> {
        let has_certificate = self.tls_listen.is_empty() || config.tls.settings.cert_file.is_some();
        require(
            has_certificate,
            "tls.cert_file",
            "must be given with stream.tls_listen",
        )?;
        require(
            self.advertised_host.len() <= 255,
            "stream.advertised_host",
            "must have at most 255 bytes",
        )?;
        require(
            self.advertised_tls_host.len() <= 255,
            "stream.advertised_tls_host",
            "must have at most 255 bytes",
        )
    }

    fn rabbitmq_keys(&self) -> &'static str {
        SECTION
    }

    fn translate(
        &self,
        enabled: &BTreeSet<String>,
        entries: &mut Vec<Entry>,
        out: &mut Translation,
    ) -> Result<(), Error> {
        rabbitmq::translate_ports(SECTION, &["5552"], enabled, entries, out)
    }
}

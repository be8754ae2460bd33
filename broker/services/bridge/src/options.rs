//! The options in the query of another broker's URI.

use warren_client::Tuning;
use warren_codec::uri::Uri;
use warren_proto::tls::Settings;

/// The largest frames that are accepted, whatever the peer and the URI allow.
pub(crate) const FRAME_MAX: u32 = 8 << 20;

/// The values in a URI's query, or RabbitMQ's defaults.
pub(crate) struct Options {
    pub(crate) tuning: Tuning,
    pub(crate) timeout_ms: u64,
    /// SASL mechanisms, the preferred one first.
    pub(crate) mechanisms: Vec<&'static str>,
}

impl Options {
    /// Fails if a known key has an invalid value.
    pub(crate) fn of(uri: &Uri) -> Result<Self, String> {
        let number = |key: &str, default: i64| {
            let given = uri
                .option(key)
                .map_or(Ok(default), str::parse)
                .map(|given| given.max(0).unsigned_abs());
            given.map_err(|_| format!("{key} is not a number in its range"))
        };
        let mechanism = |name: &String| {
            let name = name.strip_prefix("amqp_auth_mechanisms:").unwrap_or(name);
            let known = ["PLAIN", "AMQPLAIN", "EXTERNAL"]
                .into_iter()
                .find(|known| known.eq_ignore_ascii_case(name));
            known.ok_or("auth_mechanism is not plain, amqplain or external")
        };
        // RabbitMQ's demonstration mechanism proves the same password as the default ones.
        let named = uri
            .query
            .iter()
            .filter(|(key, name)| key == "auth_mechanism" && !name.ends_with("crdemo"));
        let named: Vec<_> = named
            .map(|(_, name)| mechanism(name))
            .collect::<Result<_, _>>()?;
        if uri.is_tls {
            Settings::default()
                .with_query(&uri.query)
                .map_err(|error| error.to_string())?;
        }
        let heartbeat_s = number("heartbeat", 10)?.try_into().unwrap_or(u16::MAX);
        let timeout_ms = number("connection_timeout", 60_000)?;
        let channel_max = number("channel_max", 0)?.try_into().unwrap_or(0);
        let frame_max = number("frame_max", 0)?
            .try_into()
            .ok()
            .filter(|max| (1..FRAME_MAX).contains(max));
        let tuning = Tuning {
            channel_max,
            frame_max: frame_max.unwrap_or(FRAME_MAX),
            heartbeat_s,
        };
        Ok(Self {
            tuning,
            timeout_ms,
            mechanisms: if named.is_empty() {
                vec!["PLAIN", "AMQPLAIN"]
            } else {
                named
            },
        })
    }
}

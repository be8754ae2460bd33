//! The options in the query of another broker's URI.

use warren_client::Tuning;
use warren_codec::uri::Uri;
use warren_proto::tls::Settings;

/// The largest frames that are accepted, whatever the peer and the URI allow.
pub const FRAME_MAX: u32 = 8 << 20;

/// The values in a URI's query, or RabbitMQ's defaults.
pub(crate) struct UriOptions {
    pub(crate) tuning: Tuning,
    pub(crate) connection_timeout_ms: u64,
    /// SASL mechanisms, the preferred one first.
    pub(crate) sasl_mechanisms: Vec<&'static str>,
}

/// Why the query of a URI is invalid.
#[derive(Debug, thiserror::Error)]
pub(crate) enum InvalidOption {
    #[error("{0} is not a number in its range")]
    Number(&'static str),
    #[error("auth_mechanism is not plain, amqplain or external")]
    Mechanism,
    /// A TLS option is invalid, for the reason that the TLS settings give.
    #[error("{0}")]
    Tls(String),
}

impl UriOptions {
    /// Reads the options from a URI's query. Unknown keys are ignored.
    ///
    /// # Errors
    /// If a known key has an invalid value.
    pub(crate) fn from_uri(uri: &Uri) -> Result<Self, InvalidOption> {
        let sasl_mechanisms = read_mechanisms(uri)?;
        if uri.is_tls
            && let Err(error) = Settings::default().with_uri_query(&uri.query)
        {
            return Err(InvalidOption::Tls(error.to_string()));
        }

        let heartbeat_s = read_number(uri, "heartbeat", 10)?;
        let connection_timeout_ms = read_number(uri, "connection_timeout", 60_000)?;
        let channel_max = read_number(uri, "channel_max", 0)?;
        let frame_max = match u32::try_from(read_number(uri, "frame_max", 0)?) {
            Ok(frame_max @ 1..FRAME_MAX) => frame_max,
            _ => FRAME_MAX,
        };
        let tuning = Tuning {
            channel_max: channel_max.try_into().unwrap_or(0),
            frame_max,
            heartbeat_s: heartbeat_s.try_into().unwrap_or(u16::MAX),
        };
        Ok(Self {
            tuning,
            connection_timeout_ms,
            sasl_mechanisms,
        })
    }
}

/// Reads a numeric option from a URI's query. A negative number counts as 0.
fn read_number(uri: &Uri, key: &'static str, default: u64) -> Result<u64, InvalidOption> {
    let Some(text) = uri.query_value(key) else {
        return Ok(default);
    };
    let number: i64 = text.parse().map_err(|_| InvalidOption::Number(key))?;
    Ok(number.max(0).unsigned_abs())
}

/// The SASL mechanisms that a URI's query names, in its order, or else the default ones.
fn read_mechanisms(uri: &Uri) -> Result<Vec<&'static str>, InvalidOption> {
    let mut mechanisms = Vec::new();
    for (key, name) in &uri.query {
        // RabbitMQ's demonstration mechanism proves the same password as the default ones.
        if key != "auth_mechanism" || name.ends_with("crdemo") {
            continue;
        }
        let name = name.strip_prefix("amqp_auth_mechanisms:").unwrap_or(name);
        let mechanism = ["PLAIN", "AMQPLAIN", "EXTERNAL"]
            .into_iter()
            .find(|known| known.eq_ignore_ascii_case(name));
        mechanisms.push(mechanism.ok_or(InvalidOption::Mechanism)?);
    }
    if mechanisms.is_empty() {
        return Ok(vec!["PLAIN", "AMQPLAIN"]);
    }
    Ok(mechanisms)
}

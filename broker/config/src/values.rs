//! The kinds of value an option can have, and how each is read from text.

use std::net::{IpAddr, SocketAddr, ToSocketAddrs as _};
use std::{fmt, str::FromStr};

use anyhow::Context as _;
use serde::{Deserialize, Serialize};
use warren_host::resources::MemoryWatermark;

/// A value as it was written.
#[derive(Debug, Clone, PartialEq)]
pub enum Value {
    Integer(i64),
    /// A float, in its original spelling.
    Fraction(String),
    Text(String),
    Boolean(bool),
    List(Vec<String>),
    /// Untyped text from a variable or a flag. List items are separated by commas.
    Untyped(String),
    /// A TOML value that no option accepts, described for error messages.
    Other(&'static str),
}

impl Value {
    pub(super) fn integer(&self) -> Result<i64, String> {
        match self {
            Self::Integer(number) => Ok(*number),
            Self::Untyped(text) => text.parse().map_err(|_| "must be a whole number".into()),
            _ => Err("must be a whole number".into()),
        }
    }

    pub(super) fn text(&self) -> Result<&str, String> {
        match self {
            Self::Text(text) | Self::Untyped(text) => Ok(text),
            _ => Err("must be text in quotes".into()),
        }
    }

    pub(super) fn boolean(&self) -> Result<bool, String> {
        let text = match self {
            Self::Boolean(value) => return Ok(*value),
            Self::Untyped(text) => text.as_str(),
            _ => "",
        };
        text.parse().map_err(|_| "must be true or false".into())
    }

    /// The value as a string. Accepts numbers as well as text.
    pub(super) fn loose_text(&self) -> Result<String, String> {
        match self {
            Self::Integer(number) => Ok(number.to_string()),
            Self::Fraction(text) | Self::Text(text) | Self::Untyped(text) => Ok(text.clone()),
            _ => Err("must be a number or text in quotes".into()),
        }
    }

    pub(super) fn list(&self) -> Result<Vec<String>, String> {
        match self {
            Self::List(items) => Ok(items.clone()),
            Self::Untyped(text) => Ok(text
                .split(',')
                .map(str::trim)
                .filter(|item| !item.is_empty())
                .map(str::to_owned)
                .collect()),
            _ => Err("must be a list of texts: [\"..\", \"..\"]".into()),
        }
    }
}

impl fmt::Display for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Integer(number) => write!(f, "{number}"),
            Self::Text(text) => write!(f, "{text:?}"),
            Self::Boolean(value) => write!(f, "{value}"),
            Self::List(items) => write!(f, "{items:?}"),
            Self::Fraction(text) | Self::Untyped(text) => f.write_str(text),
            Self::Other(kind) => write!(f, "({kind})"),
        }
    }
}

/// `host:port`, the host a name, an IPv4 address, or an IPv6 address in brackets. Not resolved.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Address {
    host: String,
    port: u16,
}

impl Address {
    pub(super) fn loopback(port: u16) -> Self {
        Self {
            host: "127.0.0.1".into(),
            port,
        }
    }

    /// The host, without the brackets of an IPv6 address.
    pub fn host(&self) -> &str {
        &self.host
    }

    pub fn port(&self) -> u16 {
        self.port
    }

    /// Resolves the address with the system's resolver.
    pub fn resolve(&self) -> anyhow::Result<SocketAddr> {
        let text = self.to_string();
        let mut found = text
            .to_socket_addrs()
            .with_context(|| format!("the address {text} cannot be looked up"))?;
        found
            .next()
            .with_context(|| format!("the address {text} is unknown"))
    }

    /// Whether the host is a wildcard address, such as `0.0.0.0`.
    pub fn is_unspecified(&self) -> bool {
        self.host
            .parse::<IpAddr>()
            .is_ok_and(|ip| ip.is_unspecified())
    }

    /// Whether the host is `localhost` or a loopback address.
    pub fn is_loopback(&self) -> bool {
        self.host == "localhost" || self.host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback())
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.host.contains(':') {
            write!(f, "[{}]:{}", self.host, self.port)
        } else {
            write!(f, "{}:{}", self.host, self.port)
        }
    }
}

impl FromStr for Address {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let wrong = || format!("{text} is not HOST:PORT");
        let (host, port) = text.rsplit_once(':').ok_or_else(wrong)?;
        let port: u16 = port.parse().map_err(|_| wrong())?;
        if port == 0 {
            return Err(format!("{text}: the port must be 1 to 65535"));
        }
        let host = match host
            .strip_prefix('[')
            .and_then(|rest| rest.strip_suffix(']'))
        {
            Some(inner) if inner.parse::<std::net::Ipv6Addr>().is_ok() => inner,
            Some(_) => return Err(wrong()),
            None => host,
        };
        let bare_v6 = host.contains(':') && !text.starts_with('[');
        let legal = |c: char| c.is_ascii_alphanumeric() || "._-:".contains(c);
        if host.is_empty() || host.len() > 253 || bare_v6 || !host.chars().all(legal) {
            return Err(wrong());
        }
        Ok(Self {
            host: host.to_owned(),
            port,
        })
    }
}

/// One node of the cluster: `name=host:port`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    pub name: String,
    pub address: Address,
}

impl FromStr for Member {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (name, address) = text
            .split_once('=')
            .ok_or_else(|| format!("{text} is not NAME=HOST:PORT"))?;
        check_name(name)?;
        Ok(Self {
            name: name.to_owned(),
            address: address.parse()?,
        })
    }
}

/// Validates the name of a node or a cluster.
pub(super) fn check_name(name: &str) -> Result<(), String> {
    let legal = |c: char| c.is_ascii_alphanumeric() || "._@-".contains(c);
    if name.is_empty() || name.len() > 255 || !name.chars().all(legal) {
        return Err("a name has 1 to 255 letters, digits, and . _ @ -".into());
    }
    Ok(())
}

/// A string that is redacted in `Debug` output. It is serialised only when `warrenctl` sends a
/// password to a node.
#[derive(Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Secret(String);

impl Secret {
    pub fn new(text: &str) -> Self {
        Self(text.to_owned())
    }

    /// The secret in plaintext, which must never be logged.
    pub fn reveal(&self) -> &str {
        &self.0
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl From<String> for Secret {
    fn from(text: String) -> Self {
        Self(text)
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.is_empty() { "(none)" } else { "***" })
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LogFormat {
    Text,
    Json,
}

const WATERMARK_BYTES_MIN: u64 = 1_000_000;

/// The filter for a log level with its RabbitMQ name.
pub fn log_directives(level: &str) -> Option<&'static str> {
    Some(match level {
        // Debug messages of libraries would hide those of the broker. A target matches by its
        // prefix.
        "debug" => "info,warren=debug",
        "info" | "notice" => "info",
        "warning" => "warn",
        "error" | "critical" | "alert" | "emergency" => "error",
        "none" => "off",
        _ => return None,
    })
}

/// A memory limit. A number with a decimal point is a fraction: `0.6`, `1.0`.
pub(super) fn watermark(text: &str) -> Result<MemoryWatermark, String> {
    if !text.contains('.') {
        // Refuse tiny sizes: `60` probably means 60 %. 0 is allowed, as a way to block all
        // publishers.
        return match size(text)? {
            1..WATERMARK_BYTES_MIN => {
                Err("must be a part from 0.0 to 1.0, or a size of 1MB or more".into())
            }
            bytes => Ok(MemoryWatermark::Bytes(bytes)),
        };
    }
    let part = text
        .parse::<f64>()
        .ok()
        .filter(|part| (0.0..=1.0).contains(part));
    let part = part.ok_or("must be a part from 0.0 to 1.0, or a size such as 2GiB")?;
    #[expect(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "at most a thousand"
    )]
    Ok(MemoryWatermark::Part((part * 1_000.0).round() as u16))
}

/// Parses a size: bytes, or a number with KiB, MiB, GiB, TiB (powers of 1,024) or kB, MB, GB, TB
/// (powers of 1,000).
pub(super) fn size(text: &str) -> Result<u64, String> {
    let digits = text.len() - text.trim_start_matches(|c: char| c.is_ascii_digit()).len();
    let (number, unit) = text.split_at(digits);
    let unit = match unit.trim_start() {
        "" | "B" => "",
        unit @ ("kB" | "KB" | "MB" | "GB" | "TB" | "KiB" | "MiB" | "GiB" | "TiB") => unit,
        _ => {
            return Err(
                "must be a number of bytes, or one with KiB, MiB, GiB, TiB, kB, MB, GB or TB"
                    .into(),
            );
        }
    };
    let number: u64 = number
        .parse()
        .map_err(|_| "must be a size such as 16MiB".to_owned())?;
    rabbitmq_size(&format!("{number}{unit}"))
        .filter(|bytes| *bytes <= i64::MAX as u64)
        .ok_or_else(|| "is too large".to_owned())
}

/// Parses a size with RabbitMQ's units, ignoring case: `k`, `kiB`, `M`, `Mi`, `MiB`, ... are powers
/// of 1,024; `kB`, `MB`, ... are powers of 1,000.
pub fn rabbitmq_size(text: &str) -> Option<u64> {
    let text = text.trim().to_ascii_lowercase();
    let digits = text.len() - text.trim_start_matches(|c: char| c.is_ascii_digit()).len();
    let (number, unit) = text.split_at(digits);
    let mut letters = unit.chars();
    let power = match letters.next() {
        None => return number.parse().ok(),
        Some(letter) => u32::try_from("kmgtp".find(letter)?).ok()? + 1,
    };
    let factor = match letters.as_str() {
        "" | "i" | "ib" => 1_024_u64.pow(power),
        "b" => 1_000_u64.pow(power),
        _ => return None,
    };
    number.parse::<u64>().ok()?.checked_mul(factor)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_have_units() {
        for (text, bytes) in [
            ("0", 0),
            ("1kB", 1_000),
            ("2 MiB", 2 << 20),
            ("50MB", 50_000_000),
            ("1TiB", 1 << 40),
        ] {
            assert_eq!(size(text), Ok(bytes));
        }
        for text in [
            "",
            "x",
            "-1",
            "1.5GiB",
            "1mib",
            "9999999999TiB",
            "99999999999999999999999",
        ] {
            assert!(size(text).is_err(), "{text}");
        }
    }
}

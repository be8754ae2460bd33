//! `amqp[s]://user:password@host:port/vhost?key=value`, as RabbitMQ documents it: every part but
//! the scheme is optional, and a vhost's slashes are written `%2f`. No error quotes a part of the
//! URI, which may be a misplaced password.

use std::str::FromStr;

use warren_model::name::percent_decode;

#[derive(Clone, PartialEq, Eq)]
pub struct Uri {
    pub is_tls: bool,
    /// Whether the URI has a user, and a password. What it lacks is `guest`.
    pub has_user: bool,
    pub has_password: bool,
    pub user: String,
    pub password: String,
    /// Empty if the URI has none.
    pub host: String,
    pub port: u16,
    pub vhost: String,
    pub query: Vec<(String, String)>,
    /// The URI without user, password and query.
    pub shown: String,
}

impl Uri {
    /// The broker's address as `host:port`, with an IPv6 address in brackets.
    pub fn address(&self) -> String {
        if self.host.contains(':') {
            format!("[{}]:{}", self.host, self.port)
        } else {
            format!("{}:{}", self.host, self.port)
        }
    }

    /// Parses a URI. Without a path, its vhost is `default_vhost`.
    pub fn parse(text: &str, default_vhost: &str) -> Result<Self, String> {
        let (scheme, _) = text.split_once("://").unwrap_or_default();
        match scheme.to_ascii_lowercase().as_str() {
            "amqp" => Self::parse_any(text, default_vhost, false, 5672),
            "amqps" => Self::parse_any(text, default_vhost, true, 5671),
            _ => Err("a URI begins with amqp:// or amqps://".to_owned()),
        }
    }

    /// Parses a URI of the same form whose scheme the caller has checked.
    pub fn parse_any(
        text: &str,
        default_vhost: &str,
        is_tls: bool,
        default_port: u16,
    ) -> Result<Self, String> {
        let (scheme, rest) = text.split_once("://").unwrap_or_default();
        // A fragment means nothing. A `#` before an `@` belongs to the password.
        let rest = rest
            .split_once('#')
            .filter(|(_, fragment)| !fragment.contains('@'))
            .map_or(rest, |(rest, _)| rest);
        let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
        let (authority, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
        let vhost = match path.get(1..) {
            None => default_vhost.to_owned(),
            Some(vhost) if vhost.contains('/') => {
                return Err("a slash in a vhost is written %2f".to_owned());
            }
            Some(vhost) => decode(vhost, "vhost")?,
        };
        let (credentials, place) = authority.rsplit_once('@').unwrap_or(("", authority));
        let (user, password) = credentials
            .split_once(':')
            .unwrap_or((credentials, "guest"));
        let (host, port) = match place.strip_prefix('[') {
            Some(bracketed) => {
                let (host, after) = bracketed.split_once(']').ok_or("a bracket is not closed")?;
                (
                    host,
                    after
                        .strip_prefix(':')
                        .or_else(|| (!after.is_empty()).then_some("")),
                )
            }
            None => place
                .split_once(':')
                .map_or((place, None), |(host, port)| (host, Some(port))),
        };
        if host.is_empty() && port.is_some() {
            return Err("a port needs a host".to_owned());
        }
        // A user and a password that begins with digits and a slash look like a host, its port and
        // a vhost.
        let may_be_password = port.is_some() && path.contains('@') && !authority.contains('@');
        let port = port.map_or(Ok(default_port), str::parse);
        // Keys without a value count as absent, and an unknown key may have any value.
        let pairs = query.split('&').filter_map(|pair| pair.split_once('='));
        let pair = |(key, value): (&str, &str)| {
            (
                key.to_owned(),
                percent_decode(value).unwrap_or_else(|| value.to_owned()),
            )
        };
        Ok(Self {
            is_tls,
            has_user: !credentials.is_empty(),
            has_password: credentials.contains(':'),
            user: decode(
                if credentials.is_empty() {
                    "guest"
                } else {
                    user
                },
                "user",
            )?,
            password: decode(password, "password")?,
            host: decode(host, "host")?,
            port: port.map_err(|_| "the port is not a number up to 65535")?,
            vhost,
            query: pairs.map(pair).collect(),
            shown: if may_be_password {
                format!("{scheme}://{host}")
            } else {
                format!("{scheme}://{place}{path}")
            },
        })
    }

    /// The first value of a key of the query.
    pub fn option(&self, key: &str) -> Option<&str> {
        let (_, value) = self.query.iter().find(|(given, _)| given == key)?;
        Some(value)
    }
}

/// Any text that was meant as a URI, without what may be its user, password and query.
pub fn without_secrets(text: &str) -> String {
    if let Ok(uri) = Uri::parse(text, "") {
        return uri.shown;
    }
    let (scheme, rest) = text.split_at(text.find("://").map_or(0, |at| at + 3));
    // A password ends at the last `@`, and a query begins at the first `?`. Either may contain the
    // other's sign.
    let place =
        rest.get(rest.rfind('@').map_or(0, |at| at + 1)..rest.find('?').unwrap_or(rest.len()));
    format!("{scheme}{}", place.unwrap_or_default())
}

impl std::fmt::Debug for Uri {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.shown)
    }
}

/// Parses a URI that names a host.
impl FromStr for Uri {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match Self::parse(text, "/")? {
            uri if uri.host.is_empty() => Err("the host is missing".to_owned()),
            uri => Ok(uri),
        }
    }
}

fn decode(text: &str, what: &str) -> Result<String, String> {
    percent_decode(text).ok_or_else(|| format!("the {what} is not percent-encoded UTF-8"))
}

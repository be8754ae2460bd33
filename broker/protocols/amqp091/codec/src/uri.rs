//! `amqp[s]://user:password@host:port/vhost?key=value`, as RabbitMQ documents it: every part but
//! the scheme is optional, and a vhost's slashes are written `%2f`. No error quotes a part of the
//! URI, which may be a misplaced password.

use std::str::FromStr;

use warren_model::name::percent_decode;

/// The user and the password of a URI that has none.
const DEFAULT_USER_AND_PASSWORD: &str = "guest";

/// Why a text is not a valid URI. The error's text is meant for the user, and quotes no part of the
/// URI.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ParseError {
    /// The scheme is missing, or is neither `amqp` nor `amqps`.
    #[error("a URI begins with amqp:// or amqps://")]
    UnsupportedScheme,
    /// The path has more than one segment.
    #[error("a slash in a vhost is written %2f")]
    UnescapedSlashInVhost,
    /// The host begins with `[`, as an IPv6 address does, but has no `]`.
    #[error("a bracket is not closed")]
    UnclosedBracket,
    /// The URI has a port, but no host.
    #[error("a port needs a host")]
    PortWithoutHost,
    /// The port is not a 16-bit unsigned number.
    #[error("the port is not a number up to 65535")]
    InvalidPort,
    /// The URI has no host, although the caller requires one.
    #[error("the host is missing")]
    MissingHost,
    /// The part with this name, such as `password`, cannot be percent-decoded to UTF-8.
    #[error("the {0} is not percent-encoded UTF-8")]
    InvalidEncoding(&'static str),
}

/// A broker's address and login, with all parts percent-decoded. `Debug` shows no secrets.
#[derive(Clone, PartialEq, Eq)]
pub struct Uri {
    /// Whether the scheme asks for TLS.
    pub is_tls: bool,
    /// Whether the URI has credentials, so that `user` is not just the default.
    pub has_user: bool,
    /// Whether the URI has a password, so that `password` is not just the default.
    pub has_password: bool,
    /// The user's name; `guest` if the URI has none.
    pub user: String,
    /// The user's password; `guest` if the URI has none.
    pub password: String,
    /// The host name or IP address, without brackets. Empty if the URI has none.
    pub host: String,
    /// The TCP port; the scheme's default if the URI has none.
    pub port: u16,
    /// The virtual host, from the path.
    pub vhost: String,
    /// The keys and values of the query, in their order.
    pub query: Vec<(String, String)>,
    /// The URI without user, password and query, which is safe to show in logs and errors.
    pub redacted: String,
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

    /// Parses an `amqp` or `amqps` URI. Without a path, its vhost is `default_vhost`.
    ///
    /// # Errors
    /// Fails if the scheme is another one or a part is malformed.
    pub fn parse(text: &str, default_vhost: &str) -> Result<Self, ParseError> {
        let (scheme, _) = text.split_once("://").unwrap_or_default();
        match scheme.to_ascii_lowercase().as_str() {
            "amqp" => Self::parse_any_scheme(text, default_vhost, false, 5672),
            "amqps" => Self::parse_any_scheme(text, default_vhost, true, 5671),
            _ => Err(ParseError::UnsupportedScheme),
        }
    }

    /// Parses a URI with any scheme, which the caller has checked.
    ///
    /// # Errors
    /// Fails if a part is malformed.
    pub fn parse_any_scheme(
        text: &str,
        default_vhost: &str,
        is_tls: bool,
        default_port: u16,
    ) -> Result<Self, ParseError> {
        let (scheme, after_scheme) = text.split_once("://").unwrap_or_default();
        let after_scheme = without_fragment(after_scheme);
        let (location, query) = after_scheme.split_once('?').unwrap_or((after_scheme, ""));
        let path_start = location.find('/').unwrap_or(location.len());
        let (authority, path) = location.split_at(path_start);

        let vhost = match path.strip_prefix('/') {
            None => default_vhost.to_owned(),
            Some(vhost) if vhost.contains('/') => {
                return Err(ParseError::UnescapedSlashInVhost);
            }
            Some(vhost) => decode_part(vhost, "vhost")?,
        };

        let (credentials, address) = authority.rsplit_once('@').unwrap_or(("", authority));
        let (user, password) = match credentials.split_once(':') {
            Some(login) => login,
            None if credentials.is_empty() => {
                (DEFAULT_USER_AND_PASSWORD, DEFAULT_USER_AND_PASSWORD)
            }
            None => (credentials, DEFAULT_USER_AND_PASSWORD),
        };
        let (host, port) = split_host_and_port(address).ok_or(ParseError::UnclosedBracket)?;
        if host.is_empty() && port.is_some() {
            return Err(ParseError::PortWithoutHost);
        }

        // In `user:12/ab@host`, the password `12/ab` has an unescaped slash, so the URI parses as a
        // host, a port and a vhost. `redacted` must leave out that port and vhost.
        let may_show_password = port.is_some() && path.contains('@') && !authority.contains('@');
        let redacted = if may_show_password {
            format!("{scheme}://{host}")
        } else {
            format!("{scheme}://{address}{path}")
        };

        let port = port.map_or(Ok(default_port), str::parse);
        Ok(Self {
            is_tls,
            has_user: !credentials.is_empty(),
            has_password: credentials.contains(':'),
            user: decode_part(user, "user")?,
            password: decode_part(password, "password")?,
            host: decode_part(host, "host")?,
            port: port.map_err(|_| ParseError::InvalidPort)?,
            vhost,
            query: parse_query(query),
            redacted,
        })
    }

    /// The first value of a key of the query.
    pub fn query_value(&self, key: &str) -> Option<&str> {
        let (_, value) = self.query.iter().find(|(given, _)| given == key)?;
        Some(value)
    }
}

/// Cuts off a URI's fragment, which has no meaning for AMQP. A `#` before an `@` starts no
/// fragment, but belongs to the password.
fn without_fragment(text: &str) -> &str {
    match text.split_once('#') {
        Some((before, fragment)) if !fragment.contains('@') => before,
        _ => text,
    }
}

/// Splits `host:port` or `[host]:port`, where the port is optional. `None` if the bracket is not
/// closed.
fn split_host_and_port(address: &str) -> Option<(&str, Option<&str>)> {
    let Some(bracketed) = address.strip_prefix('[') else {
        return match address.split_once(':') {
            Some((host, port)) => Some((host, Some(port))),
            None => Some((address, None)),
        };
    };

    let (host, after_host) = bracketed.split_once(']')?;
    if after_host.is_empty() {
        return Some((host, None));
    }
    // Anything but a colon after the bracket becomes an empty port, which is not a number.
    let port = after_host.strip_prefix(':').unwrap_or("");
    Some((host, Some(port)))
}

/// Splits a query into keys and values. A key without a value counts as absent. A value that cannot
/// be decoded stays as it is, because an unknown key may have any value.
fn parse_query(query: &str) -> Vec<(String, String)> {
    let mut options = Vec::new();
    for pair in query.split('&') {
        if let Some((key, value)) = pair.split_once('=') {
            let value = percent_decode(value).unwrap_or_else(|| value.to_owned());
            options.push((key.to_owned(), value));
        }
    }
    options
}

/// Removes what may be the user, the password and the query from a text that was meant as a URI,
/// even if it is not a valid one.
pub fn without_secrets(text: &str) -> String {
    if let Ok(uri) = Uri::parse(text, "") {
        return uri.redacted;
    }

    let scheme_len = text.find("://").map_or(0, |at| at + "://".len());
    let (scheme, after_scheme) = text.split_at(scheme_len);
    // A password ends at the last `@`, and a query begins at the first `?`. But a password may
    // contain `?`, and a query `@`. If the two overlap, only the scheme is shown.
    let host_start = after_scheme.rfind('@').map_or(0, |at| at + 1);
    let query_start = after_scheme.find('?').unwrap_or(after_scheme.len());
    let location = after_scheme
        .get(host_start..query_start)
        .unwrap_or_default();
    format!("{scheme}{location}")
}

impl std::fmt::Debug for Uri {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.redacted)
    }
}

/// Parses a URI that names a host.
impl FromStr for Uri {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, ParseError> {
        let uri = Self::parse(text, "/")?;
        if uri.host.is_empty() {
            return Err(ParseError::MissingHost);
        }
        Ok(uri)
    }
}

/// Percent-decodes a part of a URI. An error names the part, but does not quote it.
fn decode_part(text: &str, part_name: &'static str) -> Result<String, ParseError> {
    percent_decode(text).ok_or(ParseError::InvalidEncoding(part_name))
}

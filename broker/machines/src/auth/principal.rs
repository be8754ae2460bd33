//! Who acts, and what they may do.
//!
//! A *principal* is somebody who has logged in, through any authentication backend. The *user
//! table* is the broker's internal database of users. A name alone grants nothing: the user table's
//! entry of the same name counts for a principal only if [`Principal::is_internal_user`].

use std::fmt;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use warren_model::name::{ClientId, UserName};

use super::scopes::Scopes;

/// A kind of backend that checks logins or permissions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub enum BackendKind {
    /// The user table in the metadata.
    Internal,
    /// OAuth 2 access tokens, which the client sends as its password.
    OAuth2,
    /// An external HTTP service.
    Http,
    /// An LDAP directory.
    Ldap,
}

impl BackendKind {
    /// All kinds of backends.
    pub const ALL: [Self; 4] = [Self::Internal, Self::OAuth2, Self::Http, Self::Ldap];

    /// The name in `auth_backends`, in metrics and in the log.
    pub fn name(self) -> &'static str {
        match self {
            Self::Internal => "internal",
            Self::OAuth2 => "oauth2",
            Self::Http => "http",
            Self::Ldap => "ldap",
        }
    }
}

/// One entry of `auth_backends`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AuthBackendPair {
    /// Decides who the client is.
    pub authn: BackendKind,
    /// Decides what the client may do.
    pub authz: BackendKind,
}

impl From<BackendKind> for AuthBackendPair {
    fn from(backend: BackendKind) -> Self {
        Self {
            authn: backend,
            authz: backend,
        }
    }
}

/// Prints the pair as the option `auth.backends` spells it, such as `ldap+internal`.
impl fmt::Display for AuthBackendPair {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.authn.name())?;
        if self.authz == self.authn {
            Ok(())
        } else {
            write!(f, "+{}", self.authz.name())
        }
    }
}

/// A password or a token. `Debug` does not show it.
#[derive(Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Password(pub Vec<u8>);

impl fmt::Debug for Password {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("..")
    }
}

/// Somebody who has logged in. The serialized form may contain a password.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Principal {
    /// The user's name, which is unique only within its [realm](Principal::realm).
    pub name: UserName,
    /// The backend that has accepted the login.
    pub authn: BackendKind,
    /// The user tags that external backends gave at the login. Tags from the user table are not
    /// copied here, but read when they are needed.
    pub external_tags: Vec<String>,
    /// From this time on the login is no longer valid, in milliseconds since 1970.
    pub expires_ms: Option<u64>,
    /// Where the principal's permissions come from.
    pub rights: PermissionSource,
}

/// Where a principal's permissions come from.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PermissionSource {
    /// Everything is allowed, because the broker itself acts.
    All,
    /// The permissions are those of the principal's name in the user table.
    Local,
    /// The permissions are the scopes of the principal's token.
    Scopes(Scopes),
    /// An external server has to be asked for each permission.
    Remote(ExternalAuthorization),
}

/// What an external backend (HTTP or LDAP) needs to answer permission checks for a principal.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ExternalAuthorization {
    /// The backend that answers.
    pub backend: BackendKind,
    /// The server's own name for the user, such as a distinguished name. For the HTTP service, the
    /// client id.
    pub subject: String,
    /// The user's password. It is only kept if the backend is asked with the user's own
    /// credentials.
    pub password: Option<Password>,
    /// Whether the backend allows every queue and exchange, so that it need not be asked about
    /// them.
    pub allows_resources: bool,
    /// Whether the backend allows every routing key, so that it need not be asked about them.
    pub allows_topics: bool,
}

/// The kinds of access that operations ask for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Access {
    /// Creating or deleting a queue or exchange.
    Configure,
    /// Publishing to an exchange, or using a queue or exchange as a binding's destination.
    Write,
    /// Consuming from a queue, or using an exchange as a binding's source.
    Read,
}

impl fmt::Display for Access {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Configure => "configure",
            Self::Write => "write",
            Self::Read => "read",
        })
    }
}

/// A permission check: the operation that a principal wants to perform within a virtual host. The
/// default exchange is called `amq.default` here.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum PermissionCheck<S = String> {
    /// Entering the virtual host from this address.
    Vhost(IpAddr),
    /// Using the queue with this name.
    Queue(Access, S),
    /// Using the exchange with this name.
    Exchange(Access, S),
    /// Using this topic exchange with this routing key. It is not asked for other types of
    /// exchanges.
    Topic(Access, S, S),
}

impl<S> PermissionCheck<S> {
    /// Converts the names: `map_names(String::as_str)` borrows them, and
    /// `map_names(ToString::to_string)` copies them.
    pub fn map_names<'a, T>(&'a self, convert: impl Fn(&'a S) -> T) -> PermissionCheck<T> {
        match self {
            Self::Vhost(peer) => PermissionCheck::Vhost(*peer),
            Self::Queue(access, name) => PermissionCheck::Queue(*access, convert(name)),
            Self::Exchange(access, name) => PermissionCheck::Exchange(*access, convert(name)),
            Self::Topic(access, exchange, key) => {
                PermissionCheck::Topic(*access, convert(exchange), convert(key))
            }
        }
    }
}

/// Why a backend has not granted a login or a permission. The text is for the log and contains no
/// secret.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DenialReason {
    /// The backend has refused, and the client is not told why.
    #[error("{0}")]
    Refused(String),
    /// The backend has refused, and the client may be told why.
    #[error("{0}")]
    RefusedWithPublicReason(String),
    /// The backend gave no usable answer.
    #[error("{0}")]
    NoUsableAnswer(String),
}

impl Principal {
    /// The principal for the user `name` of the user table.
    pub fn internal_user(name: UserName) -> Self {
        Self {
            name,
            authn: BackendKind::Internal,
            external_tags: Vec::new(),
            expires_ms: None,
            rights: PermissionSource::Local,
        }
    }

    /// The principal as which the broker itself acts. It may do everything.
    pub fn broker_itself() -> Self {
        Self {
            rights: PermissionSource::All,
            ..Self::internal_user(UserName::default())
        }
    }

    /// Whether the principal is the user of the same name in the user table, because that table has
    /// checked its login or gives its permissions.
    pub fn is_internal_user(&self) -> bool {
        match self.rights {
            PermissionSource::All => false,
            PermissionSource::Local => true,
            PermissionSource::Scopes(_) | PermissionSource::Remote(_) => {
                self.authn == BackendKind::Internal
            }
        }
    }

    /// The authentication backend within which the principal's name is unique. That is the user
    /// table if it is involved at all, or else the backend that has accepted the login.
    pub fn realm(&self) -> BackendKind {
        if self.is_internal_user() {
            BackendKind::Internal
        } else {
            self.authn
        }
    }

    /// Whether the login is no longer valid at `wall_ms`, in milliseconds since 1970.
    pub fn has_expired(&self, wall_ms: u64) -> bool {
        self.expires_ms
            .is_some_and(|expires_ms| wall_ms >= expires_ms)
    }
}

/// What a client presents for its login, as the backends get it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Credentials {
    /// The client's address.
    pub client_address: IpAddr,
    /// The user name that the client has given. A backend that takes tokens ignores it.
    pub user: String,
    /// The password or token; `None` only if a verified certificate has proved the name.
    pub password: Option<Password>,
    /// Whether the client uses the HTTP API, which may have backends of its own.
    pub is_http_api_login: bool,
    /// The virtual host, if the client's protocol names it before the login.
    pub vhost: Option<String>,
    /// The client's id, if its protocol names one before the login.
    pub client_id: Option<ClientId>,
}

/// A client that has a client id, as MQTT clients do. Topic permissions can refer to that id.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct IdentifiedClient {
    /// The id that the client gave before its login.
    pub client_id: ClientId,
    /// The virtual host that the client connects to.
    pub vhost: String,
    /// Whether the client's routing keys escape the dots within a name, as [`routing_key_word`]
    /// describes.
    pub escapes_dots: bool,
}

/// The text that replaces a variable, such as `{username}`, in a permission for routing keys if the
/// variable's value is `name`. With `escapes_dots`, dots and percent signs are percent-encoded, so
/// that the name is a single word of the key.
///
/// Returns `None` for a name with a wildcard, which would allow a binding key that covers all other
/// names.
pub fn routing_key_word(name: &str, escapes_dots: bool) -> Option<String> {
    if name.contains(['*', '#']) {
        return None;
    }
    if escapes_dots {
        Some(name.replace('%', "%25").replace('.', "%2E"))
    } else {
        Some(name.to_owned())
    }
}

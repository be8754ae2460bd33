//! Who acts, and what they may do.
//!
//! A name alone grants nothing: the user table counts for a principal only if
//! [`Principal::is_local`].

use std::fmt;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use warren_model::name::{ClientId, UserName};

use super::scopes::Scopes;

/// What checks logins or permissions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub enum BackendKind {
    /// The user table in the metadata.
    Internal,
    OAuth2,
    Http,
    Ldap,
}

impl BackendKind {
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
pub struct BackendPair {
    /// Decides who the client is.
    pub authn: BackendKind,
    /// Decides what the client may do.
    pub authz: BackendKind,
}

impl From<BackendKind> for BackendPair {
    fn from(both: BackendKind) -> Self {
        Self {
            authn: both,
            authz: both,
        }
    }
}

/// As in the option `auth.backends`.
impl fmt::Display for BackendPair {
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
    pub name: UserName,
    /// The backend that has accepted the login.
    pub authn: BackendKind,
    /// The tags from backends other than the user table, whose tags are read when they are needed.
    pub external_tags: Vec<String>,
    /// From this time on the login is no longer valid, in milliseconds since 1970.
    pub expires_ms: Option<u64>,
    pub rights: Rights,
}

/// Where a principal's permissions come from.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Rights {
    /// The broker itself acts.
    All,
    /// The user table, under the principal's name.
    Local,
    /// A token.
    Scopes(Scopes),
    /// A server that has to be asked.
    Remote(Remote),
}

/// What a backend needs to answer questions about a principal.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Remote {
    pub backend: BackendKind,
    /// The server's own name for the user, such as a distinguished name. For the HTTP service, the
    /// client id.
    pub subject: String,
    /// Only kept if questions are asked in the user's name.
    pub password: Option<Password>,
    /// The backend allows every queue and exchange, so it need not be asked.
    pub allows_resources: bool,
    /// The same for routing keys.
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

/// What a permission is needed for, within a virtual host. The default exchange is called
/// `amq.default`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Question<S = String> {
    /// Entering the virtual host from this address.
    Vhost(IpAddr),
    Queue(Access, S),
    Exchange(Access, S),
    /// Using this topic exchange with this routing key. It is not asked for other types of
    /// exchanges.
    Topic(Access, S, S),
}

impl<S> Question<S> {
    /// Converts the names: `map(String::as_str)` borrows them, and `map(ToString::to_string)`
    /// copies them.
    pub fn map<'a, T>(&'a self, convert: impl Fn(&'a S) -> T) -> Question<T> {
        match self {
            Self::Vhost(peer) => Question::Vhost(*peer),
            Self::Queue(access, name) => Question::Queue(*access, convert(name)),
            Self::Exchange(access, name) => Question::Exchange(*access, convert(name)),
            Self::Topic(access, exchange, key) => {
                Question::Topic(*access, convert(exchange), convert(key))
            }
        }
    }
}

/// Why a backend has not said yes. The text is for the log and has no secret.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Denial {
    /// The backend says no.
    #[error("{0}")]
    Refused(String),
    /// The backend says no, and the client may be told why.
    #[error("{0}")]
    Disclosed(String),
    /// The backend gave no usable answer.
    #[error("{0}")]
    Failed(String),
}

impl Principal {
    /// A user of the user table.
    pub fn local(name: UserName) -> Self {
        Self {
            name,
            authn: BackendKind::Internal,
            external_tags: Vec::new(),
            expires_ms: None,
            rights: Rights::Local,
        }
    }

    /// The broker itself.
    pub fn broker() -> Self {
        Self {
            rights: Rights::All,
            ..Self::local(UserName::default())
        }
    }

    /// Whether this is the user of the same name in the user table, because `authn` or `authz` is
    /// `internal`.
    pub fn is_local(&self) -> bool {
        match self.rights {
            Rights::All => false,
            Rights::Local => true,
            Rights::Scopes(_) | Rights::Remote(_) => self.authn == BackendKind::Internal,
        }
    }

    /// The backend within which the name is unique.
    pub fn realm(&self) -> BackendKind {
        if self.is_local() {
            BackendKind::Internal
        } else {
            self.authn
        }
    }

    pub fn has_expired(&self, wall_ms: u64) -> bool {
        self.expires_ms
            .is_some_and(|expires_ms| wall_ms >= expires_ms)
    }
}

/// Who a client says that it is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Credentials {
    pub peer: IpAddr,
    /// A backend that takes tokens ignores it.
    pub user: String,
    /// `None` only if a verified certificate has proved the name.
    pub password: Option<Password>,
    /// The client uses the HTTP API, which may have backends of its own.
    pub is_http: bool,
    /// Only the clients of some protocols name these before their login.
    pub vhost: Option<String>,
    pub client_id: Option<ClientId>,
}

/// What a client with an id has said of itself before its login.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Device {
    pub client_id: ClientId,
    pub vhost: String,
    /// Whether its routing keys have escapes for the dots within a name: see [`key_word`].
    pub escapes: bool,
}

/// What a name stands for where a permission has a variable for it in a routing key. `None` for a
/// name with a wildcard, which would allow a binding key that covers all other names.
pub fn key_word(name: &str, escapes: bool) -> Option<String> {
    let word = || {
        if escapes {
            name.replace('%', "%25").replace('.', "%2E")
        } else {
            name.to_owned()
        }
    };
    (!name.contains(['*', '#'])).then(word)
}

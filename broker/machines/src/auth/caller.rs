//! A principal outside a session: the caller of an HTTP request, and the owner of a shovel or an
//! upstream.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use warren_model::name::UserName;

use super::principal::{BackendKind, PermissionSource, Principal};

/// Identifies a user across all authentication backends: the backend within which the name is
/// unique (its realm), and the name.
pub type UserKey = (BackendKind, UserName);

impl Principal {
    /// The key that identifies the principal's user across all backends.
    pub fn user_key(&self) -> UserKey {
        (self.realm(), self.name.clone())
    }

    /// Whether the user table has checked the login and also gives the permissions, so that the
    /// name alone describes the principal.
    pub fn is_fully_internal_user(&self) -> bool {
        self.authn == BackendKind::Internal && self.rights == PermissionSource::Local
    }
}

/// The authenticated sender of a request to the HTTP API.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HttpCaller {
    /// The user who has logged in.
    pub principal: Arc<Principal>,
    /// The address from which the request comes.
    pub client_address: IpAddr,
    /// The principal's tags from all backends, as they were when the request began.
    pub tags: Vec<String>,
    /// For [`PermissionSource::Remote`]: the virtual hosts that the backend has allowed for this
    /// request.
    pub allowed_vhosts: BTreeSet<String>,
}

impl HttpCaller {
    /// Whether the caller had this tag when the request began.
    pub fn has_tag(&self, tag: &str) -> bool {
        self.tags.iter().any(|candidate| candidate == tag)
    }

    /// Whether the caller is the user `name` of the backend `realm`, and not a user of that name
    /// from another backend.
    pub fn is_user(&self, realm: BackendKind, name: &str) -> bool {
        self.principal.realm() == realm && self.principal.name.as_str() == name
    }
}

/// The user who has set a shovel or a federation upstream, in the form that the metadata and
/// exported definitions store.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum BridgeOwner {
    /// A user who is known only through the user table.
    Local(UserName),
    /// A principal whose login or permissions come from an external backend, without its password.
    /// A shovel or federation link that was set with a token ends when that token expires.
    External(Box<Principal>),
}

impl BridgeOwner {
    /// The form in which `principal` is stored as an owner. It never contains a password.
    pub fn from_principal(principal: &Principal) -> Self {
        if principal.is_fully_internal_user() {
            return Self::Local(principal.name.clone());
        }
        let mut without_password = principal.clone();
        if let PermissionSource::Remote(remote) = &mut without_password.rights {
            remote.password = None;
        }
        Self::External(Box::new(without_password))
    }

    /// The principal as which the owner's shovel or federation link acts.
    pub fn principal(&self) -> Principal {
        match self {
            Self::Local(name) => Principal::internal_user(name.clone()),
            Self::External(principal) => Principal::clone(principal),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::auth::{ExternalAuthorization, Password};

    #[test]
    fn a_stored_owner_has_its_realm_and_no_password() {
        let backend = BackendKind::Ldap;
        let local = Principal::internal_user("ann".into());
        let with = |password, expires_ms| {
            let remote = ExternalAuthorization {
                backend,
                subject: "cn=ann".into(),
                password,
                allows_resources: false,
                allows_topics: true,
            };
            Principal {
                authn: backend,
                rights: PermissionSource::Remote(remote),
                expires_ms,
                ..local.clone()
            }
        };
        let stored = |principal| {
            serde_json::to_string(&BridgeOwner::from_principal(&principal)).expect("JSON")
        };
        let read = serde_json::from_str::<BridgeOwner>(&stored(with(
            Some(Password(b"hush".into())),
            Some(1),
        )));
        assert_eq!(
            read.expect("it was written").principal(),
            with(None, Some(1))
        );
        assert_eq!(stored(local), r#""ann""#);
    }
}

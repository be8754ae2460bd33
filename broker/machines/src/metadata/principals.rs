//! What a principal may do, given the user table and its permissions.
//!
//! A *principal* is somebody who has logged in, through any authentication backend. The *user
//! table* is the broker's internal database of users, in the metadata.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use super::catalog::Catalog;
use super::objects::User;
use crate::auth::{Access, HttpCaller, PermissionCheck, PermissionSource, Principal};

/// What this node can tell about a permission without asking a backend.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LocalDecision {
    /// The principal has the permission.
    Allowed,
    /// The principal lacks the permission.
    Denied,
    /// Only the principal's remote backend can decide.
    AskBackend,
}

impl LocalDecision {
    /// `Allowed` if `is_allowed`, otherwise `Denied`.
    pub fn allowed_if(is_allowed: bool) -> Self {
        if is_allowed {
            Self::Allowed
        } else {
            Self::Denied
        }
    }
}

impl Principal {
    /// The principal's entry in the user table. A principal from another backend has none, even if
    /// a user of the same name exists.
    pub fn local_user<'a>(&self, catalog: &'a Catalog) -> Option<&'a Arc<User>> {
        if !self.is_internal_user() {
            return None;
        }
        catalog.user(&self.name)
    }

    /// The principal's user tags: first those from external backends, then any further ones from
    /// the user table.
    pub fn tags<'a>(&'a self, catalog: &'a Catalog) -> impl Iterator<Item = &'a str> {
        let account_tags = self
            .local_user(catalog)
            .into_iter()
            .flat_map(|user| &user.tags)
            .filter(|tag| !self.external_tags.contains(tag));
        self.external_tags
            .iter()
            .chain(account_tags)
            .map(String::as_str)
    }

    /// Whether any backend gives the principal this tag.
    pub fn has_tag(&self, catalog: &Catalog, tag: &str) -> bool {
        self.tags(catalog).any(|candidate| candidate == tag)
    }

    /// Decides whether the principal has a permission in `vhost`, as far as this node can tell.
    /// The caller checks whether the login has expired.
    pub fn decide_permission_locally(
        &self,
        catalog: &Catalog,
        vhost: &str,
        check: PermissionCheck<&str>,
    ) -> LocalDecision {
        match &self.rights {
            PermissionSource::All => LocalDecision::Allowed,
            PermissionSource::Scopes(scopes) => {
                LocalDecision::allowed_if(scopes.allows(vhost, check))
            }
            PermissionSource::Local => {
                LocalDecision::allowed_if(self.is_allowed_by_user_table(catalog, vhost, check))
            }
            PermissionSource::Remote(remote) => {
                let is_always_allowed = match check {
                    PermissionCheck::Vhost(_) => false,
                    PermissionCheck::Queue(..) | PermissionCheck::Exchange(..) => {
                        remote.allows_resources
                    }
                    PermissionCheck::Topic(..) => remote.allows_topics,
                };
                if is_always_allowed {
                    LocalDecision::Allowed
                } else {
                    LocalDecision::AskBackend
                }
            }
        }
    }

    fn is_allowed_by_user_table(
        &self,
        catalog: &Catalog,
        vhost: &str,
        check: PermissionCheck<&str>,
    ) -> bool {
        match check {
            PermissionCheck::Vhost(_) => catalog.permission(&self.name, vhost).is_some(),
            PermissionCheck::Queue(access, name) | PermissionCheck::Exchange(access, name) => {
                catalog
                    .permission(&self.name, vhost)
                    .is_some_and(|permission| permission.allows(access, name))
            }
            PermissionCheck::Topic(access, exchange, key) => catalog
                .topic_permissions(&self.name, vhost)
                .is_none_or(|permissions| permissions.allows(access, exchange, key)),
        }
    }

    /// Whether topic permissions may forbid the principal to publish to `exchange` with some
    /// routing key, even if they allow the literal key `#`. Always false for a remote backend: if
    /// that allows `#`, it is assumed to allow all keys.
    pub fn has_routing_key_restriction(
        &self,
        catalog: &Catalog,
        vhost: &str,
        exchange: &str,
    ) -> bool {
        match &self.rights {
            PermissionSource::Local => catalog
                .topic_permissions(&self.name, vhost)
                .is_some_and(|permissions| !permissions.allows_any_key(exchange)),
            PermissionSource::Scopes(scopes) => {
                !scopes.allows(vhost, PermissionCheck::Topic(Access::Write, exchange, ""))
            }
            PermissionSource::All | PermissionSource::Remote(_) => false,
        }
    }
}

impl HttpCaller {
    /// Describes `principal` as the caller of an HTTP request from the address `client_address`,
    /// with the user tags that the principal has now.
    pub fn new(principal: Principal, client_address: IpAddr, catalog: &Catalog) -> Self {
        let tags = principal.tags(catalog).map(str::to_owned).collect();
        Self {
            principal: Arc::new(principal),
            client_address,
            tags,
            allowed_vhosts: BTreeSet::new(),
        }
    }

    /// Whether the caller may see the objects in the virtual host.
    pub fn may_see_vhost(&self, vhost: &str, catalog: &Catalog) -> bool {
        if self.has_tag("administrator") {
            return true;
        }
        match self.principal.decide_permission_locally(
            catalog,
            vhost,
            PermissionCheck::Vhost(self.client_address),
        ) {
            LocalDecision::Allowed => true,
            LocalDecision::Denied => false,
            LocalDecision::AskBackend => self.allowed_vhosts.contains(vhost),
        }
    }
}

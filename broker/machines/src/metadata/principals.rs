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
    /// Returns `None` if the principal's backend has to be asked. The caller checks whether the
    /// login has expired.
    pub fn decide_permission_locally(
        &self,
        catalog: &Catalog,
        vhost: &str,
        check: PermissionCheck<&str>,
    ) -> Option<bool> {
        match &self.rights {
            PermissionSource::All => Some(true),
            PermissionSource::Scopes(scopes) => Some(scopes.allows(vhost, check)),
            PermissionSource::Local => Some(self.is_allowed_by_user_table(catalog, vhost, check)),
            PermissionSource::Remote(remote) => {
                let is_always_allowed = match check {
                    PermissionCheck::Vhost(_) => false,
                    PermissionCheck::Queue(..) | PermissionCheck::Exchange(..) => {
                        remote.allows_resources
                    }
                    PermissionCheck::Topic(..) => remote.allows_topics,
                };
                is_always_allowed.then_some(true)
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
            Some(is_allowed) => is_allowed,
            None => self.allowed_vhosts.contains(vhost),
        }
    }
}

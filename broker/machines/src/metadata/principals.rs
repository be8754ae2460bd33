//! What a principal may do, given the user table and its permissions.

use crate::auth::Access;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use crate::auth::{Caller, Principal, Question, Rights};

use super::objects::User;
use super::view::Catalog;

impl Principal {
    /// The principal's entry in the user table.
    pub fn account<'a>(&self, catalog: &'a Catalog) -> Option<&'a Arc<User>> {
        catalog.user(&self.name).filter(|_| self.is_local())
    }

    pub fn tags<'a>(&'a self, catalog: &'a Catalog) -> impl Iterator<Item = &'a str> {
        let local = self
            .account(catalog)
            .into_iter()
            .flat_map(|user| &user.tags);
        self.external_tags
            .iter()
            .chain(local.filter(|tag| !self.external_tags.contains(tag)))
            .map(String::as_str)
    }

    pub fn has_tag(&self, catalog: &Catalog, tag: &str) -> bool {
        self.tags(catalog).any(|own| own == tag)
    }

    /// Whether the principal has the permission. `None`: its backend has to be asked. The caller
    /// checks the expiry.
    pub fn decide(&self, catalog: &Catalog, vhost: &str, question: Question<&str>) -> Option<bool> {
        use Question::{Exchange, Queue, Topic, Vhost};
        match (&self.rights, question) {
            (Rights::All, _) => Some(true),
            (Rights::Scopes(scopes), _) => Some(scopes.allows(vhost, question)),
            (Rights::Local, Vhost(_)) => Some(catalog.permission(&self.name, vhost).is_some()),
            (Rights::Local, Queue(access, name) | Exchange(access, name)) => Some(
                catalog
                    .permission(&self.name, vhost)
                    .is_some_and(|permission| permission.allows(access, name)),
            ),
            (Rights::Local, Topic(access, exchange, key)) => {
                let topics = catalog.topic_permissions(&self.name, vhost);
                Some(topics.is_none_or(|topics| topics.allows(access, exchange, key)))
            }
            (Rights::Remote(_), Vhost(_)) => None,
            (Rights::Remote(remote), Queue(..) | Exchange(..)) => {
                remote.allows_resources.then_some(true)
            }
            (Rights::Remote(remote), Topic(..)) => remote.allows_topics.then_some(true),
        }
    }

    /// Whether there may be a routing key with which it must not publish, although it may with `#`.
    /// A server has to take that key for all.
    pub fn has_key_limit(&self, catalog: &Catalog, vhost: &str, exchange: &str) -> bool {
        match &self.rights {
            Rights::Local => catalog
                .topic_permissions(&self.name, vhost)
                .is_some_and(|it| !it.allows_any_key(exchange)),
            Rights::Scopes(scopes) => {
                !scopes.allows(vhost, Question::Topic(Access::Write, exchange, ""))
            }
            Rights::All | Rights::Remote(_) => false,
        }
    }
}

impl Caller {
    pub fn new(principal: Principal, peer: IpAddr, catalog: &Catalog) -> Self {
        let tags = principal.tags(catalog).map(str::to_owned).collect();
        Self {
            principal: Arc::new(principal),
            peer,
            tags,
            allowed_vhosts: BTreeSet::new(),
        }
    }

    /// Whether the caller may see the objects in the virtual host.
    pub fn may_see(&self, vhost: &str, catalog: &Catalog) -> bool {
        let decide = || {
            self.principal
                .decide(catalog, vhost, Question::Vhost(self.peer))
        };
        self.has_tag("administrator")
            || decide().unwrap_or_else(|| self.allowed_vhosts.contains(vhost))
    }
}

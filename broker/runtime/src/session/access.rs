//! Checks of the user's permissions.

use std::collections::VecDeque;
use std::sync::Arc;

use warren_core::exchange;
use warren_core::metadata::{Access, Destination, Permission, TopicPermissions, check_exchange_name};

use super::{Reason, Refusal, Session, precondition};
use crate::direct_reply::is_reply_name;

/// Maximum number of remembered successful checks.
const GRANTED_MAX: usize = 12;

/// What a protocol can have checked ahead of its use, or again. Requests and publishes make their own checks.
#[derive(Clone, Copy)]
pub enum Need<'a> {
    /// Access to the virtual host. The check also ends the consumers that may no longer read from their queues.
    Vhost,
    Queue(Access, &'a str),
    /// Publishing to this exchange, with this routing key if it is known. For the default exchange, the queue must exist.
    Publish(&'a str, Option<&'a str>),
    /// Publishing with this user id.
    UserId(&'a str),
    /// A binding with this source, destination and key.
    Binding(&'a str, &'a Destination, &'a str),
}

/// The user's permissions in the session's virtual host.
#[derive(Default)]
pub(super) struct Permissions {
    permission: Option<Arc<Permission>>,
    /// Whether `permission` and `topics` were read from the metadata in this turn.
    pub(super) is_current: bool,
    /// Permissions for topic exchanges; `None`: every routing key is allowed.
    topics: Option<Arc<TopicPermissions>>,
    /// Recent successful checks of `permission`, to save matching its regular expressions again.
    granted: VecDeque<(Access, String)>,
}

impl Session {
    /// Refuses unless the user may do this.
    pub fn check(&mut self, need: Need<'_>) -> Result<(), Refusal> {
        match need {
            Need::Vhost => self.check_vhost(&self.vhost.clone()).map(|_| self.end_unreadable_consumers()),
            Need::Queue(access, name) => self.allow(access, "queue", name),
            Need::Publish(exchange, routing_key) => self.check_target(exchange, routing_key),
            Need::UserId(user_id) => self.allow_user_id(user_id),
            Need::Binding(source, destination, key) => self.allow_binding(source, destination, key),
        }
    }

    /// Refuses unless the user has this permission for the queue or exchange. `kind` is "queue" or "exchange", for the
    /// error text.
    pub(super) fn allow(&mut self, access: Access, kind: &'static str, name: &str) -> Result<(), Refusal> {
        let name = if kind == "exchange" && name.is_empty() { "amq.default" } else { name };
        if self.is_granted(access, name) {
            return Ok(());
        }
        let text =
            format!("{access} access to {kind} '{name}' in vhost '{}' refused for user '{}'", self.vhost, self.user);
        Err(Refusal::new(Reason::AccessRefused, text))
    }

    /// Refuses unless the user has at least one permission for the queue or exchange.
    pub(super) fn allow_any(&mut self, kind: &'static str, name: &str) -> Result<(), Refusal> {
        if [Access::Write, Access::Read].into_iter().any(|access| self.is_granted(access, name)) {
            return Ok(());
        }
        self.allow(Access::Configure, kind, name)
    }

    /// For topic exchanges: refuses unless the user may publish (or bind) with this routing key. To be called after
    /// [`Session::allow`] has granted access to the exchange itself.
    pub(super) fn allow_topic(&mut self, access: Access, exchange: &str, routing_key: &str) -> Result<(), Refusal> {
        let Some(topics) = &self.permissions.topics else { return Ok(()) };
        if topics.allows(access, exchange, routing_key) {
            return Ok(());
        }
        let catalog = self.catalog();
        let known = catalog.exchange(&self.vhost, exchange);
        if known.is_none_or(|exchange| exchange.kind != exchange::Kind::Topic) {
            return Ok(());
        }
        let text = format!(
            "{access} access to topic '{routing_key}' in exchange '{exchange}' in vhost '{}' refused for user '{}'",
            self.vhost, self.user
        );
        Err(Refusal::new(Reason::AccessRefused, text))
    }

    /// Refuses a message whose `user_id` property names another user, unless the session's user has the tag
    /// `impersonator`.
    pub(super) fn allow_user_id(&mut self, user_id: &str) -> Result<(), Refusal> {
        if self.user == *user_id {
            return Ok(());
        }
        let catalog = self.catalog();
        if catalog.user(&self.user).is_some_and(|user| user.has_tag("impersonator")) {
            return Ok(());
        }
        precondition(format!("user_id property set to '{user_id}' but authenticated user was '{}'", self.user))
    }

    /// Refuses unless the user may add or remove this binding.
    pub(super) fn allow_binding(&mut self, source: &str, destination: &Destination, key: &str) -> Result<(), Refusal> {
        match destination {
            Destination::Queue(name) if is_reply_name(name) => {
                let text = "cannot bind or unbind to a volatile (direct reply-to) queue";
                return Err(Refusal::new(Reason::Forbidden, text));
            }
            Destination::Queue(name) => self.allow(Access::Write, "queue", name)?,
            Destination::Exchange(name) => {
                check_exchange_name(name)?;
                check_exchange_name(source)?;
                self.allow(Access::Write, "exchange", name)?;
            }
        }
        self.allow(Access::Read, "exchange", source)?;
        self.allow_topic(Access::Read, source, key)
    }

    /// Ends the consumers whose queue the user may no longer read from, after permissions were changed.
    fn end_unreadable_consumers(&mut self) {
        let catalog = self.catalog();
        for (id, group) in self.consumer_queues(None) {
            if catalog.queue_by_group(group).is_some_and(|queue| !self.is_granted(Access::Read, &queue.name)) {
                self.end_consumer(id);
            }
        }
    }

    fn is_granted(&mut self, access: Access, name: &str) -> bool {
        if !std::mem::replace(&mut self.permissions.is_current, true) {
            let (catalog, known) = (self.catalog(), &mut self.permissions);
            let permission = catalog.permission(&self.user, &self.vhost);
            known.topics = catalog.topic_permissions(&self.user, &self.vhost).cloned();
            if permission.map(Arc::as_ptr) != known.permission.as_ref().map(Arc::as_ptr) {
                known.granted.clear();
                known.permission = permission.cloned();
            }
        }
        let known = &mut self.permissions;
        if known.granted.iter().any(|(had, of)| *had == access && of == name) {
            return true;
        }
        let permission = known.permission.as_ref();
        let granted =
            self.login.is_unrestricted || permission.is_some_and(|permission| permission.allows(access, name));
        if granted {
            if known.granted.len() == GRANTED_MAX {
                known.granted.pop_front();
            }
            known.granted.push_back((access, name.to_owned()));
        }
        granted
    }
}

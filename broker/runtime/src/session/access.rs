//! Checks of the user's permissions.

use std::sync::Arc;

use warren_core::exchange;
use warren_core::metadata::Access;

use super::{Reason, Refusal, Session};

/// Maximum number of remembered successful checks.
const GRANTED_MAX: usize = 12;

impl Session {
    /// Refuses unless the user has this permission for the queue or exchange. `kind` is "queue" or "exchange", for the
    /// error text.
    pub fn allow(&mut self, access: Access, kind: &'static str, name: &str) -> Result<(), Refusal> {
        let name = if kind == "exchange" && name.is_empty() { "amq.default" } else { name };
        if self.is_granted(access, name) {
            return Ok(());
        }
        let text =
            format!("{access} access to {kind} '{name}' in vhost '{}' refused for user '{}'", self.vhost, self.user);
        Err(Refusal::new(Reason::AccessRefused, text))
    }

    /// Refuses unless the user has at least one permission for the queue or exchange.
    pub(crate) fn allow_any(&mut self, kind: &'static str, name: &str) -> Result<(), Refusal> {
        if [Access::Write, Access::Read].into_iter().any(|access| self.is_granted(access, name)) {
            return Ok(());
        }
        self.allow(Access::Configure, kind, name)
    }

    /// For topic exchanges: refuses unless the user may publish (or bind) with this routing key. To be called after
    /// [`Session::allow`] has granted access to the exchange itself.
    pub(crate) fn allow_topic(&mut self, access: Access, exchange: &str, routing_key: &str) -> Result<(), Refusal> {
        let Some(topics) = &self.topics else { return Ok(()) };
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
    pub fn allow_user_id(&mut self, user_id: &str) -> Result<(), Refusal> {
        if self.user == *user_id {
            return Ok(());
        }
        let catalog = self.catalog();
        if catalog.user(&self.user).is_some_and(|user| user.has_tag("impersonator")) {
            return Ok(());
        }
        let text = format!("user_id property set to '{user_id}' but authenticated user was '{}'", self.user);
        Err(Refusal::new(Reason::PreconditionFailed, text))
    }

    /// The ids of the consumers whose queue the user may no longer read from, after permissions were changed.
    pub(crate) fn unreadable_consumers(&mut self) -> Vec<u32> {
        let catalog = self.catalog();
        let mut unreadable = Vec::new();
        let mut consumers: Vec<(u32, u64)> = self.consumers.iter().map(|(id, of)| (*id, of.group)).collect();
        consumers.sort_unstable();
        for (id, group) in consumers {
            if let Some(queue) = catalog.queue_by_group(group)
                && !self.is_granted(Access::Read, &queue.name)
            {
                unreadable.push(id);
            }
        }
        unreadable
    }

    fn is_granted(&mut self, access: Access, name: &str) -> bool {
        if !self.has_read_permission {
            let catalog = self.catalog();
            let permission = catalog.permission(&self.user, &self.vhost).cloned();
            self.topics = catalog.topic_permissions(&self.user, &self.vhost).cloned();
            let is_same = match (&permission, &self.permission) {
                (Some(new), Some(old)) => Arc::ptr_eq(new, old),
                _ => false,
            };
            if !is_same {
                self.granted.clear();
                self.permission = permission;
            }
            self.has_read_permission = true;
        }
        if self.granted.iter().any(|(had, of)| *had == access && of == name) {
            return true;
        }
        let permission = self.permission.as_ref();
        let granted =
            self.login.is_unrestricted || permission.is_some_and(|permission| permission.allows(access, name));
        if granted {
            if self.granted.len() == GRANTED_MAX {
                self.granted.pop_front();
            }
            self.granted.push_back((access, name.to_owned()));
        }
        granted
    }
}

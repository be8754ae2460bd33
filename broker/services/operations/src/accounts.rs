//! Users, their permissions and their limits.

use std::sync::Arc;

use warren_api::{Failure, Handlers};
use warren_machines::metadata::User;

use crate::Broker;
use crate::topology::known_vhost;

pub mod attempts;
pub mod explain_login;
pub mod limits;
pub mod logins;
pub mod permissions;
pub mod rights;
pub mod topic_permissions;
pub mod users;

pub(crate) fn register(handlers: &mut Handlers, broker: &Broker) {
    attempts::register(handlers, broker);
    explain_login::register(handlers, broker);
    limits::register(handlers, broker);
    logins::register(handlers, broker);
    permissions::register(handlers, broker);
    rights::register(handlers, broker);
    topic_permissions::register(handlers, broker);
    users::register(handlers, broker);
}

/// The user with this name. Fails as rabbitmqctl does for listings of a missing user.
fn known_user(broker: &Broker, user: &str) -> Result<Arc<User>, Failure> {
    broker
        .view
        .user(user)
        .ok_or_else(|| Failure::refused(format!("User \"{user}\" does not exist (no_such_user)")))
}

/// Selects permissions by their user, their virtual host, or both. `None` selects all.
#[derive(Clone, Copy, Default)]
pub(crate) struct Selection<'a> {
    user: Option<&'a str>,
    vhost: Option<&'a str>,
}

impl<'a> Selection<'a> {
    fn of(user: &'a str, vhost: &'a str) -> Self {
        Self {
            user: Some(user),
            vhost: Some(vhost),
        }
    }

    /// Fails if the selected virtual host or user does not exist.
    fn check_exists(self, broker: &Broker) -> Result<(), Failure> {
        if let Some(vhost) = self.vhost {
            known_vhost(broker, vhost)?;
        }
        if let Some(user) = self.user {
            known_user(broker, user)?;
        }
        Ok(())
    }

    fn includes(self, user: &str, vhost: &str) -> bool {
        self.user.is_none_or(|wanted| wanted == user)
            && self.vhost.is_none_or(|wanted| wanted == vhost)
    }
}

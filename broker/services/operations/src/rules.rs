//! What this node's configuration says about new vhosts, passwords and queues.

use warren_config::defaults::User;
use warren_config::{Config, Defaults, PasswordRules};
use warren_machines::auth::PasswordHash;
use warren_machines::metadata::{AddUser, QueueRules, SetPolicy, VhostDefaults};

/// By default, everything is allowed and a new vhost is empty.
#[derive(Clone, Debug, Default)]
pub struct Rules {
    defaults: Defaults,
    /// One for each of `defaults.users`. Hashing is slow, so it is not repeated for each vhost.
    users: Vec<AddUser>,
    pub(crate) passwords: PasswordRules,
    pub(crate) queues: QueueRules,
}

impl Rules {
    pub fn of(config: &Config) -> Self {
        let hashed = |User {
                          name,
                          password,
                          tags,
                          ..
                      }: &User| {
            let hash = || {
                PasswordHash::new(
                    config.users.password_hashing,
                    rand::random(),
                    password.reveal().as_bytes(),
                )
            };
            AddUser {
                name: name.as_str().into(),
                password: (!password.is_empty()).then(hash),
                tags: tags.clone(),
            }
        };
        Self {
            defaults: config.defaults.clone(),
            users: config
                .defaults
                .users
                .iter()
                .map(|rule| hashed(&rule.value))
                .collect(),
            passwords: config.users.password_rules.clone(),
            queues: config.queues.clone(),
        }
    }

    /// What a new vhost with this name begins with.
    pub fn defaults(&self, vhost: &str) -> VhostDefaults {
        let limits = self
            .defaults
            .vhost_limits
            .iter()
            .find(|rule| rule.matches(vhost));
        let policies = self
            .defaults
            .operator_policies
            .iter()
            .filter(|rule| rule.matches(vhost));
        let users = self
            .defaults
            .users
            .iter()
            .zip(&self.users)
            .filter(|(rule, _)| rule.matches(vhost));
        VhostDefaults {
            limits: limits.map(|rule| rule.value.clone()).unwrap_or_default(),
            policies: policies
                .map(|rule| SetPolicy {
                    vhost: vhost.into(),
                    ..rule.value.clone()
                })
                .collect(),
            users: users
                .map(|(rule, user)| (user.clone(), rule.value.permissions.clone()))
                .collect(),
        }
    }
}

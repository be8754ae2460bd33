//! What this node's configuration says about new vhosts, passwords and queues.

use warren_config::defaults::User;
use warren_config::{Config, Defaults, PasswordRules};
use warren_machines::auth::{HashAlgorithm, PasswordHash};
use warren_machines::metadata::{AddUser, QueueRules, SetPolicy, VhostDefaults};

/// By default, everything is allowed and a new vhost is empty.
#[derive(Clone, Debug, Default)]
pub struct Rules {
    defaults: Defaults,
    /// One for each of `defaults.users`. Hashing is slow, so it is not repeated for each vhost.
    hashed_users: Vec<AddUser>,
    pub(crate) passwords: PasswordRules,
    pub(crate) queues: QueueRules,
}

impl Rules {
    pub fn of(config: &Config) -> Self {
        let algorithm = config.users.password_hashing;
        let hashed_users = config
            .defaults
            .users
            .iter()
            .map(|rule| with_hashed_password(&rule.value, algorithm))
            .collect();
        Self {
            defaults: config.defaults.clone(),
            hashed_users,
            passwords: config.users.password_rules.clone(),
            queues: config.queues.clone(),
        }
    }

    /// What a new vhost with this name begins with: the limits of the first rule that matches it,
    /// and the operator policies and the users of all that do.
    pub fn defaults(&self, vhost: &str) -> VhostDefaults {
        let mut defaults = VhostDefaults::default();

        let mut limit_rules = self.defaults.vhost_limits.iter();
        if let Some(rule) = limit_rules.find(|rule| rule.matches(vhost)) {
            defaults.limits = rule.value.clone();
        }

        for rule in &self.defaults.operator_policies {
            if rule.matches(vhost) {
                defaults.policies.push(SetPolicy {
                    vhost: vhost.into(),
                    ..rule.value.clone()
                });
            }
        }

        for (rule, user) in self.defaults.users.iter().zip(&self.hashed_users) {
            if rule.matches(vhost) {
                let permissions = rule.value.permissions.clone();
                defaults.users.push((user.clone(), permissions));
            }
        }
        defaults
    }
}

/// A configured user as the metadata store it. An empty password stands for none.
fn with_hashed_password(user: &User, algorithm: HashAlgorithm) -> AddUser {
    let password = if user.password.is_empty() {
        None
    } else {
        let plaintext = user.password.reveal().as_bytes();
        Some(PasswordHash::new(algorithm, rand::random(), plaintext))
    };
    AddUser {
        name: user.name.as_str().into(),
        password,
        tags: user.tags.clone(),
    }
}

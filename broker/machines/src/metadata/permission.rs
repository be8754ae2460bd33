//! What a user may do in a vhost: three regular expressions over the names of queues and exchanges,
//! and for topic exchanges two more over routing keys.
//!
//! A *device* is a client that has a client id, as MQTT clients do. Topic permissions can refer to
//! that id.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use warren_model::name::{ExchangeName, UserName, VhostName};
use warren_model::pattern::{self, Pattern};

use super::refusal::Refusal;
pub use crate::auth::Access;
use crate::auth::{IdentifiedClient, routing_key_word};

// The variables that a topic permission may contain.
const CLIENT_ID_VARIABLE: &str = "{client_id}";
const USERNAME_VARIABLE: &str = "{username}";
const VHOST_VARIABLE: &str = "{vhost}";

/// A regular expression that matches nothing.
const MATCHES_NOTHING: &str = "(?!)";

/// A user's permissions in a vhost, as they are submitted and stored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SetPermissions {
    /// The user who gets the permissions.
    pub user: UserName,
    /// The vhost in which the permissions apply.
    pub vhost: VhostName,
    /// The regular expression for the names that the user may [configure](Access::Configure).
    pub configure: String,
    /// The regular expression for the names that the user may [write](Access::Write) to.
    pub write: String,
    /// The regular expression for the names that the user may [read](Access::Read) from.
    pub read: String,
}

/// The routing keys that a user may use with a topic exchange, as they are submitted and stored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SetTopicPermission {
    /// The user who gets the permission.
    pub user: UserName,
    /// The vhost of the exchange.
    pub vhost: VhostName,
    /// The topic exchange to which the permission applies.
    pub exchange: ExchangeName,
    /// The regular expression for the routing keys with which the user may publish.
    pub write: String,
    /// The regular expression for the routing keys with which the user may bind to the exchange.
    pub read: String,
}

/// Permissions of one user in one vhost.
#[derive(Clone, Debug)]
pub struct Permission {
    configure: PermissionRegex,
    write: PermissionRegex,
    read: PermissionRegex,
}

/// An unanchored regular expression. The empty one matches only the empty name.
#[derive(Clone, Debug)]
struct PermissionRegex {
    text: String,
    /// The compiled expression; `None` if the text is not a valid regular expression. It then
    /// matches nothing.
    compiled: Option<Pattern>,
}

impl PermissionRegex {
    fn new(text: &str) -> Self {
        let source = if text.is_empty() { "^$" } else { text };
        Self {
            text: text.to_owned(),
            compiled: Pattern::new(source).ok(),
        }
    }

    /// Refuses an expression that does not compile.
    fn check_compiles(&self) -> Result<(), Refusal> {
        if self.compiled.is_some() {
            Ok(())
        } else {
            Err(Refusal::InvalidPattern(self.text.clone()))
        }
    }

    fn matches(&self, name: &str) -> bool {
        self.compiled
            .as_ref()
            .is_some_and(|pattern| pattern.matches(name))
    }
}

impl Permission {
    /// Compiles the three expressions. Accepts invalid ones, so that a log written by another build
    /// always applies; [`Permission::check_patterns_compile`] reports them.
    pub fn new(configure: &str, write: &str, read: &str) -> Self {
        Self {
            configure: PermissionRegex::new(configure),
            write: PermissionRegex::new(write),
            read: PermissionRegex::new(read),
        }
    }

    /// Checks that all three regular expressions are valid. Called before a change is proposed.
    ///
    /// # Errors
    ///
    /// Returns [`Refusal::InvalidPattern`] with the first invalid expression.
    pub fn check_patterns_compile(&self) -> Result<(), Refusal> {
        self.configure.check_compiles()?;
        self.write.check_compiles()?;
        self.read.check_compiles()
    }

    /// Whether `access` to the queue or exchange `name` is granted. The default exchange is checked
    /// under the name `amq.default`.
    pub fn allows(&self, access: Access, name: &str) -> bool {
        self.regex_for(access).matches(name)
    }

    /// The expression's text, for listings.
    pub fn pattern_text(&self, access: Access) -> &str {
        &self.regex_for(access).text
    }

    fn regex_for(&self, access: Access) -> &PermissionRegex {
        match access {
            Access::Configure => &self.configure,
            Access::Write => &self.write,
            Access::Read => &self.read,
        }
    }
}

/// The routing keys that a user may use when publishing or binding to one topic exchange.
#[derive(Clone, Debug)]
pub struct TopicPermission {
    write: PermissionRegex,
    read: PermissionRegex,
}

impl TopicPermission {
    /// Compiles the write and read expressions, in which `{username}` and `{vhost}` stand for the
    /// user's and the vhost's name. Accepts invalid ones;
    /// [`TopicPermission::check_patterns_compile`] reports them.
    pub fn new(user: &str, vhost: &str, write: &str, read: &str) -> Self {
        let variables = VariableReplacements::new(user, vhost, None);
        Self {
            write: variables.compile(write),
            read: variables.compile(read),
        }
    }

    /// Whether the write or the read expression contains `variable`.
    fn has_variable(&self, variable: &str) -> bool {
        self.write.text.contains(variable) || self.read.text.contains(variable)
    }

    /// Checks that both regular expressions are valid. Called before a change is proposed.
    ///
    /// # Errors
    ///
    /// Returns [`Refusal::InvalidPattern`] with the first invalid expression.
    pub fn check_patterns_compile(&self) -> Result<(), Refusal> {
        self.write.check_compiles()?;
        self.read.check_compiles()
    }

    /// The expression's original text, with its variables unexpanded.
    pub fn pattern_text(&self, access: Access) -> &str {
        &self.regex_for(access).text
    }

    fn allows(&self, access: Access, routing_key: &str) -> bool {
        self.regex_for(access).matches(routing_key)
    }

    fn regex_for(&self, access: Access) -> &PermissionRegex {
        match access {
            Access::Read => &self.read,
            Access::Write | Access::Configure => &self.write,
        }
    }
}

/// The regular expressions that replace the variables of a topic permission.
struct VariableReplacements {
    username: String,
    vhost: String,
    client_id: String,
}

impl VariableReplacements {
    /// The replacements for a client of `user` in `vhost`. `device` has the client id, if the
    /// client has one; without it, `{client_id}` stays as it is.
    fn new(user: &str, vhost: &str, device: Option<&IdentifiedClient>) -> Self {
        let escapes = device.is_some_and(|device| device.escapes_dots);
        let client_id = match device {
            Some(device) => name_as_regex(&device.client_id, escapes),
            None => CLIENT_ID_VARIABLE.to_owned(),
        };
        Self {
            username: name_as_regex(user, escapes),
            vhost: name_as_regex(vhost, escapes),
            client_id,
        }
    }

    /// Compiles `text` with its variables replaced. The expression keeps the original text.
    fn compile(&self, text: &str) -> PermissionRegex {
        // Split first, so that a name that contains `{client_id}` is not expanded again.
        let parts: Vec<String> = text
            .split(CLIENT_ID_VARIABLE)
            .map(|part| {
                part.replace(USERNAME_VARIABLE, &self.username)
                    .replace(VHOST_VARIABLE, &self.vhost)
            })
            .collect();
        let expanded = parts.join(&self.client_id);
        PermissionRegex {
            text: text.to_owned(),
            ..PermissionRegex::new(&expanded)
        }
    }
}

/// The regular expression that matches exactly `name` as it appears in a routing key. It matches
/// nothing if `name` has a wildcard.
fn name_as_regex(name: &str, escapes: bool) -> String {
    match routing_key_word(name, escapes) {
        Some(word) => pattern::escape(&word),
        None => MATCHES_NOTHING.to_owned(),
    }
}

/// A user's topic permissions in a vhost. An exchange without an entry allows any routing key.
#[derive(Clone, Debug, Default)]
pub struct TopicPermissions {
    pub(super) by_exchange: BTreeMap<ExchangeName, TopicPermission>,
}

impl TopicPermissions {
    /// Whether the user may publish or bind to the topic exchange with this routing key.
    pub fn allows(&self, access: Access, exchange: &str, routing_key: &str) -> bool {
        let permission = self.by_exchange.get(exchange);
        permission.is_none_or(|permission| permission.allows(access, routing_key))
    }

    /// Whether the user may publish to `exchange` with every routing key. Of the expressions that
    /// match everything, only the usual spellings of `.*` are recognized.
    pub fn allows_any_key(&self, exchange: &str) -> bool {
        let Some(permission) = self.by_exchange.get(exchange) else {
            return true;
        };
        matches!(permission.write.text.trim_start_matches('^'), ".*" | ".*$")
    }

    /// These permissions with their variables expanded for one of the user's clients that has a
    /// client id (`device`). Returns `None` if the result would be the same as `self`, so that the
    /// caller can share `self`.
    pub fn expanded_for_client(
        &self,
        user: &str,
        vhost: &str,
        device: &IdentifiedClient,
    ) -> Option<Self> {
        let is_escaped =
            |name| routing_key_word(name, device.escapes_dots) != routing_key_word(name, false);
        let depends_on_device = self.has_variable(CLIENT_ID_VARIABLE)
            || (is_escaped(user) && self.has_variable(USERNAME_VARIABLE))
            || (is_escaped(vhost) && self.has_variable(VHOST_VARIABLE));
        if !depends_on_device {
            return None;
        }

        let variables = VariableReplacements::new(user, vhost, Some(device));
        let mut by_exchange = BTreeMap::new();
        for (exchange, permission) in &self.by_exchange {
            let expanded = TopicPermission {
                write: variables.compile(&permission.write.text),
                read: variables.compile(&permission.read.text),
            };
            by_exchange.insert(exchange.clone(), expanded);
        }
        Some(Self { by_exchange })
    }

    fn has_variable(&self, variable: &str) -> bool {
        self.by_exchange
            .values()
            .any(|permission| permission.has_variable(variable))
    }

    /// Each exchange with its topic permission, sorted by name.
    pub fn iter(&self) -> impl Iterator<Item = (&ExchangeName, &TopicPermission)> {
        self.by_exchange.iter()
    }
}

impl PartialEq for Permission {
    fn eq(&self, other: &Self) -> bool {
        [Access::Configure, Access::Write, Access::Read]
            .into_iter()
            .all(|access| self.pattern_text(access) == other.pattern_text(access))
    }
}

impl Eq for Permission {}

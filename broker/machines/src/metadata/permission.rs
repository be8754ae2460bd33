//! What a user may do in a vhost: three regular expressions over the names of queues and exchanges,
//! and for topic exchanges two more over routing keys.

use std::collections::BTreeMap;

use warren_model::name::ExchangeName;
use warren_model::pattern::{self, Pattern};

use super::refusal::Refusal;
pub use crate::auth::Access;
use crate::auth::{Device, key_word};

const CLIENT_ID: &str = "{client_id}";

/// Permissions of one user in one vhost.
#[derive(Clone, Debug)]
pub struct Permission {
    configure: Expression,
    write: Expression,
    read: Expression,
}

/// An unanchored regular expression. The empty one matches only the empty name.
#[derive(Clone, Debug)]
struct Expression {
    text: String,
    /// The compiled expression; `None` if the text is not a valid regular expression. It then
    /// matches nothing.
    pattern: Option<Pattern>,
}

impl Expression {
    fn new(text: &str) -> Self {
        let source = if text.is_empty() { "^$" } else { text };
        Self {
            text: text.to_owned(),
            pattern: Pattern::new(source).ok(),
        }
    }

    fn check(&self) -> Result<(), Refusal> {
        if self.pattern.is_some() {
            Ok(())
        } else {
            Err(Refusal::InvalidPattern(self.text.clone()))
        }
    }

    fn matches(&self, name: &str) -> bool {
        self.pattern
            .as_ref()
            .is_some_and(|pattern| pattern.matches(name))
    }
}

impl Permission {
    /// Compiles the three expressions. Accepts invalid ones, so that a log written by another build
    /// always applies; [`Permission::check`] reports them.
    pub fn new(configure: &str, write: &str, read: &str) -> Self {
        Self {
            configure: Expression::new(configure),
            write: Expression::new(write),
            read: Expression::new(read),
        }
    }

    /// Checks that all three regular expressions are valid. Called before a change is proposed.
    pub fn check(&self) -> Result<(), Refusal> {
        [&self.configure, &self.write, &self.read]
            .into_iter()
            .try_for_each(Expression::check)
    }

    /// Whether `access` to the queue or exchange `name` is granted. The default exchange is checked
    /// under the name `amq.default`.
    pub fn allows(&self, access: Access, name: &str) -> bool {
        self.expression(access).matches(name)
    }

    /// The expression's text, for listings.
    pub fn text(&self, access: Access) -> &str {
        &self.expression(access).text
    }

    fn expression(&self, access: Access) -> &Expression {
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
    write: Expression,
    read: Expression,
}

impl TopicPermission {
    /// Compiles the write and read expressions, in which `{username}` and `{vhost}` stand for the
    /// user's and the vhost's name. Accepts invalid ones; [`TopicPermission::check`] reports them.
    pub fn new(user: &str, vhost: &str, write: &str, read: &str) -> Self {
        Self::filled(user, vhost, None, [write, read])
    }

    /// Without a device, `{client_id}` is not expanded.
    fn filled(user: &str, vhost: &str, device: Option<&Device>, texts: [&str; 2]) -> Self {
        let escapes = device.is_some_and(|device| device.escapes);
        let word = |name| {
            key_word(name, escapes).map_or_else(|| "(?!)".into(), |word| pattern::escape(&word))
        };
        let client_id = device.map_or_else(|| CLIENT_ID.into(), |device| word(&device.client_id));
        let [write, read] = texts.map(|text| {
            let fill = |part: &str| {
                part.replace("{username}", &word(user))
                    .replace("{vhost}", &word(vhost))
            };
            let filled = text
                .split(CLIENT_ID)
                .map(fill)
                .collect::<Vec<_>>()
                .join(&client_id);
            Expression {
                text: text.to_owned(),
                ..Expression::new(&filled)
            }
        });
        Self { write, read }
    }

    /// Checks that both regular expressions are valid. Called before a change is proposed.
    pub fn check(&self) -> Result<(), Refusal> {
        [&self.write, &self.read]
            .into_iter()
            .try_for_each(Expression::check)
    }

    /// The expression's original text, with its variables unexpanded.
    pub fn text(&self, access: Access) -> &str {
        &self.expression(access).text
    }

    fn allows(&self, access: Access, routing_key: &str) -> bool {
        self.expression(access).matches(routing_key)
    }

    fn expression(&self, access: Access) -> &Expression {
        match access {
            Access::Read => &self.read,
            Access::Write | Access::Configure => &self.write,
        }
    }
}

/// A user's topic permissions in a vhost. An exchange without an entry allows any routing key.
#[derive(Clone, Debug, Default)]
pub struct TopicPermissions(pub(super) BTreeMap<ExchangeName, TopicPermission>);

impl TopicPermissions {
    /// Whether the user may publish or bind to the topic exchange with this routing key.
    pub fn allows(&self, access: Access, exchange: &str, routing_key: &str) -> bool {
        let permission = self.0.get(exchange);
        permission.is_none_or(|permission| permission.allows(access, routing_key))
    }

    /// Whether the user may publish with every routing key. Only the usual expressions for that are
    /// recognized.
    pub fn allows_any_key(&self, exchange: &str) -> bool {
        let is_any = |text: &str| matches!(text.trim_start_matches('^'), ".*" | ".*$");
        self.0
            .get(exchange)
            .is_none_or(|permission| is_any(&permission.write.text))
    }

    /// The permissions of one of the user's devices; `None` if they are those of any client.
    pub fn of_client(&self, user: &str, vhost: &str, device: &Device) -> Option<Self> {
        fn texts(permission: &TopicPermission) -> [&str; 2] {
            [&permission.write.text, &permission.read.text]
        }
        let fill = |known| TopicPermission::filled(user, vhost, Some(device), texts(known));
        let differs = |name| key_word(name, device.escapes) != key_word(name, false);
        let variables = [
            (CLIENT_ID, true),
            ("{username}", differs(user)),
            ("{vhost}", differs(vhost)),
        ];
        let has_variable = variables.iter().any(|(name, differs)| {
            *differs
                && self
                    .0
                    .values()
                    .flat_map(texts)
                    .any(|text| text.contains(name))
        });
        has_variable.then(|| {
            Self(
                self.0
                    .iter()
                    .map(|(exchange, known)| (exchange.clone(), fill(known)))
                    .collect(),
            )
        })
    }

    /// Each exchange with its topic permission, sorted by name.
    pub fn iter(&self) -> impl Iterator<Item = (&ExchangeName, &TopicPermission)> {
        self.0.iter()
    }
}

impl PartialEq for Permission {
    fn eq(&self, other: &Self) -> bool {
        [Access::Configure, Access::Write, Access::Read]
            .into_iter()
            .all(|access| self.text(access) == other.text(access))
    }
}

impl Eq for Permission {}

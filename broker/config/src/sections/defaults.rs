//! What new virtual hosts begin with: limits, operator policies and users.
//!
//! Each option is a list of `NAME.KEY=VALUE`. The items with the same name form a rule. Errors
//! never show a password.

use std::collections::BTreeMap;

use warren_machines::metadata::{ApplyTo, Change, Limits, SetPolicy, VHOST_LIMIT_NAMES};
use warren_model::pattern::Pattern;

use crate::sections::PasswordRules;
use crate::values::{Secret, Value};

/// Gives `value` to the new vhosts whose names match a regular expression.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rule<T> {
    vhost_pattern: String,
    pub value: T,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct User {
    pub name: String,
    /// Empty: the user cannot log in with a password.
    pub password: Secret,
    pub tags: Vec<String>,
    /// What the user may configure, write and read.
    pub permissions: [String; 3],
}

type Fields<'a> = BTreeMap<&'a str, &'a str>;

impl<T> Rule<T> {
    pub fn matches(&self, vhost: &str) -> bool {
        matches(&self.vhost_pattern, vhost)
    }
}

impl PasswordRules {
    /// The errors are in RabbitMQ's words.
    pub fn check(&self, password: &str) -> Result<(), String> {
        if password.len() < self.len_min {
            Err(format!(
                "minimum required password length is {}",
                self.len_min
            ))
        } else if !self.pattern.is_empty() && !matches(&self.pattern, password) {
            Err("provided password does not match the validator regular expression".to_owned())
        } else {
            Ok(())
        }
    }
}

fn matches(pattern: &str, text: &str) -> bool {
    Pattern::new(pattern).is_ok_and(|pattern| pattern.matches(text))
}

pub(crate) fn limits(value: &Value) -> Result<Vec<Rule<Limits>>, String> {
    rules(value, |_, fields| {
        let limits: Limits = fields.into_iter().map(number).collect::<Result<_, _>>()?;
        limits
            .check_names(VHOST_LIMIT_NAMES)
            .map_err(|refusal| refusal.to_string())?;
        Ok(limits)
    })
}

pub(crate) fn policies(value: &Value) -> Result<Vec<Rule<SetPolicy>>, String> {
    rules(value, |name, mut fields| {
        let apply_to = fields.remove("apply_to").unwrap_or("all");
        let entry = |field: (&str, &str)| match number(field) {
            Ok((key, number)) => (key, number.into()),
            Err(_) => (field.0.replace('_', "-"), field.1.into()),
        };
        let policy = SetPolicy {
            vhost: "".into(),
            name: name.to_owned(),
            operator: true,
            pattern: pattern(&mut fields, "queue_pattern")?,
            apply_to: ApplyTo::from_name(apply_to)
                .ok_or_else(|| ApplyTo::unknown_value_error(apply_to))?,
            priority: 0,
            definition: fields.into_iter().map(entry).collect(),
        };
        let checked = policy
            .validate()
            .and_then(|()| Change::SetPolicy(policy.clone()).check_size());
        checked
            .map(|()| policy)
            .map_err(|refusal| refusal.to_string())
    })
}

pub(crate) fn users(value: &Value) -> Result<Vec<Rule<User>>, String> {
    rules(value, |name, mut fields| {
        let [configure, write, read] =
            ["configure", "write", "read"].map(|key| pattern(&mut fields, key));
        let user = User {
            name: name.to_owned(),
            password: Secret::new(fields.remove("password").unwrap_or_default()),
            tags: Value::Untyped(fields.remove("tags").unwrap_or_default().to_owned()).list()?,
            permissions: [configure?, write?, read?],
        };
        let known = "the keys are vhost_pattern, password, tags, configure, write and read";
        fields
            .is_empty()
            .then_some(user)
            .ok_or_else(|| known.to_owned())
    })
}

/// Groups the items by their names. `read` gets a name and its fields without `vhost_pattern`.
fn rules<T>(
    value: &Value,
    read: impl Fn(&str, Fields<'_>) -> Result<T, String>,
) -> Result<Vec<Rule<T>>, String> {
    let items = value.list()?;
    let mut named = BTreeMap::<&str, Fields<'_>>::new();
    for item in &items {
        let parts = item
            .split_once('=')
            .and_then(|(path, value)| Some((path.rsplit_once('.')?, value)));
        let ((name, key), value) = parts.ok_or("each item must be NAME.KEY=VALUE")?;
        named.entry(name).or_default().insert(key, value);
    }
    let mut rules = Vec::new();
    for (name, mut fields) in named {
        let blame = |reason| format!("{name}: {reason}");
        let vhost_pattern = pattern(&mut fields, "vhost_pattern").map_err(blame)?;
        rules.push(Rule {
            vhost_pattern,
            value: read(name, fields).map_err(blame)?,
        });
    }
    Ok(rules)
}

/// Removes a regular expression from the fields. A missing one matches everything.
fn pattern(fields: &mut Fields<'_>, key: &str) -> Result<String, String> {
    let text = fields.remove(key).unwrap_or(".*");
    Pattern::new(text)
        .map(|_| text.to_owned())
        .map_err(|_| format!("{key} must be a regular expression"))
}

/// A numeric field, with its key as limits and policies spell it.
fn number((key, value): (&str, &str)) -> Result<(String, i64), String> {
    Ok((
        key.replace('_', "-"),
        value
            .parse()
            .map_err(|_| format!("{key} must be a whole number"))?,
    ))
}

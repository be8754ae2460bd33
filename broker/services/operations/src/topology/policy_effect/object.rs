//! Queues and exchanges, as far as policies treat them alike. *Object* means either.

use std::fmt;

use warren_machines::metadata::policy::is_ignored_key;
use warren_machines::metadata::{
    Catalog, EffectivePolicies, Exchange, Policy, PolicyDefinition, Queue, SetPolicy,
};
use warren_model::types::Table;

use crate::findings::with_separators;

const ALTERNATE_EXCHANGE_KEY: &str = "alternate-exchange";

/// Something that a policy can apply to.
#[derive(Clone, Copy)]
pub(super) enum Object<'a> {
    Queue(&'a Queue),
    Exchange(&'a Exchange),
}

impl<'a> Object<'a> {
    /// The queues of a vhost that operators can list, followed by its exchanges.
    pub(super) fn all(catalog: &'a Catalog, vhost: &'a str) -> impl Iterator<Item = Self> {
        let queues = catalog.queues(vhost).filter(|queue| queue.is_listed());
        let exchanges = catalog.exchanges(vhost);
        queues
            .map(|queue| Self::Queue(queue))
            .chain(exchanges.map(|exchange| Self::Exchange(exchange)))
    }

    /// This object in another catalog. One that only has the same name does not count.
    pub(super) fn find_in(self, catalog: &Catalog) -> Option<Object<'_>> {
        match self {
            Self::Queue(queue) => Some(Object::Queue(catalog.queue_by_group(queue.group)?)),
            Self::Exchange(exchange) => {
                let found = catalog.exchange(&exchange.vhost, &exchange.name)?;
                (found.id == exchange.id).then_some(Object::Exchange(found))
            }
        }
    }

    /// The name that operators know the object by.
    fn name(self) -> &'a str {
        match self {
            Self::Queue(queue) => &queue.name,
            Self::Exchange(exchange) if exchange.name.is_empty() => "amq.default",
            Self::Exchange(exchange) => &exchange.name,
        }
    }

    /// The name of the queue's or the exchange's type.
    pub(super) fn type_name(self) -> &'static str {
        match self {
            Self::Queue(queue) => queue.kind.name(),
            Self::Exchange(exchange) => exchange.kind.name(),
        }
    }

    pub(super) fn arguments(self) -> Table {
        match self {
            Self::Queue(queue) => queue.arguments.decode(),
            Self::Exchange(exchange) => exchange.arguments.decode(),
        }
    }

    pub(super) fn policies(self) -> &'a EffectivePolicies {
        match self {
            Self::Queue(queue) => &queue.policies,
            Self::Exchange(exchange) => &exchange.policies,
        }
    }

    /// The object's operator policy, or else its user policy.
    pub(super) fn policy(self, is_operator: bool) -> Option<&'a Policy> {
        if is_operator {
            self.policies().operator.as_deref()
        } else {
            self.policies().user.as_deref()
        }
    }

    /// Whether the object has any version of this policy.
    pub(super) fn has_policy(self, set: &SetPolicy) -> bool {
        self.policy(set.operator)
            .is_some_and(|policy| policy.submitted.name == set.name)
    }

    /// Whether the object would have `policy` if there were no other.
    pub(super) fn is_matched_by(self, policy: &Policy) -> bool {
        match self {
            Self::Queue(queue) => policy.matches_queue(queue.kind, &queue.name),
            Self::Exchange(exchange) => policy.matches_exchange(&exchange.name),
        }
    }

    /// Whether a policy key means anything to this kind of object.
    pub(super) fn uses_key(self, key: &str) -> bool {
        match self {
            Self::Queue(_) => key != ALTERNATE_EXCHANGE_KEY && !is_ignored_key(key),
            Self::Exchange(_) => {
                key == ALTERNATE_EXCHANGE_KEY || key.starts_with("federation-upstream")
            }
        }
    }

    /// Whether `key` is a setting of message groups, and the object is a queue without them.
    pub(super) fn lacks_message_groups_for(self, key: &str) -> bool {
        let has_none = matches!(self, Self::Queue(queue) if queue.settings.grouping.is_none());
        has_none && key.starts_with("message-group-") && key != "message-group-by"
    }

    /// The values that the object obeys, by policy key, wherever they come from.
    pub(super) fn values_in_force(self) -> PolicyDefinition {
        let mut values = self.policies().merged_definition();
        match self {
            Self::Queue(queue) => {
                for (key, value) in queue.settings.effective_settings(queue.kind) {
                    values.insert(key.to_owned(), value);
                }
            }
            Self::Exchange(exchange) => {
                if let Some(name) = &exchange.alternate_exchange {
                    values.insert(ALTERNATE_EXCHANGE_KEY.to_owned(), name.as_str().into());
                }
            }
        }
        values
    }

    /// Whether one of the object's `arguments` overrides the value that its policies have for
    /// `key`.
    ///
    /// The rule differs between keys and queue types. To avoid repeating those rules, this asks
    /// whether the queue's settings would differ without the argument.
    pub(super) fn has_overriding_argument(
        self,
        arguments: &Table,
        key: &str,
        format_version: u16,
    ) -> bool {
        let Self::Queue(queue) = self else {
            return self.values_in_force().get(key) != self.policies().merged_definition().get(key);
        };
        let argument = match key {
            "target-group-size" => "x-quorum-target-group-size".to_owned(),
            _ => format!("x-{key}"),
        };
        if arguments.get(&argument).is_none() {
            return false;
        }

        let mut others = arguments.clone();
        others.0.retain(|(name, _)| **name != *argument);
        let settings = queue
            .policies
            .queue_settings(queue.kind, &others, format_version);
        settings != queue.settings
    }
}

/// A count of objects, with the name of one of them.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Objects {
    pub(super) queues: u64,
    pub(super) exchanges: u64,
    /// The name of the first object that was added.
    pub(super) example: String,
}

impl Objects {
    pub(super) fn add(&mut self, object: Object<'_>) {
        if self.is_empty() {
            object.name().clone_into(&mut self.example);
        }
        match object {
            Object::Queue(_) => self.queues += 1,
            Object::Exchange(_) => self.exchanges += 1,
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.queues + self.exchanges == 0
    }
}

/// Formats as `1 queue ('orders')`, or as `2 queues and 1 exchange ('orders', ...)`.
impl fmt::Display for Objects {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut counts = Vec::new();
        for (count, noun) in [(self.queues, "queue"), (self.exchanges, "exchange")] {
            match count {
                0 => {}
                1 => counts.push(format!("1 {noun}")),
                _ => counts.push(format!("{} {noun}s", with_separators(count))),
            }
        }
        let has_more = self.queues + self.exchanges > 1;
        let more = if has_more { ", ..." } else { "" };
        write!(f, "{} ('{}'{more})", counts.join(" and "), self.example)
    }
}

//! The audit trail: one line for each operation that changes something.

use std::fmt::Display;

use crate::{Caller, Effect, Failure, Scope};

/// What the audit trail says about a request: the objects that it names, and their new values.
///
/// An operation lists them one by one. It must leave out passwords, hashes, URIs with credentials,
/// and the contents of messages.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Details(Vec<(&'static str, String)>);

impl Details {
    pub fn new() -> Self {
        Self::default()
    }

    #[must_use]
    pub fn with(mut self, name: &'static str, value: impl Display) -> Self {
        self.0.push((name, value.to_string()));
        self
    }

    /// Adds the value if there is one.
    #[must_use]
    pub fn with_optional(self, name: &'static str, value: Option<impl Display>) -> Self {
        match value {
            Some(value) => self.with(name, value),
            None => self,
        }
    }
}

/// A change that has begun. If it is dropped before it has an outcome, as when its caller
/// disconnects, the trail says that the outcome is unknown.
pub(crate) struct PendingChange {
    operation: &'static str,
    user: String,
    vhost: Option<String>,
    details: Details,
    outcome: String,
    messages_removed: Option<u64>,
}

impl PendingChange {
    /// Returns `None` for a request that changes nothing.
    pub(crate) fn begin(
        operation: &'static str,
        caller: &Caller,
        scope: Scope<'_>,
        effect: Effect,
    ) -> Option<Self> {
        let details = match effect {
            Effect::Reads => return None,
            Effect::Changes(details) | Effect::ChangesAccess(details) => details,
        };
        let vhost = match scope {
            Scope::Vhost(vhost) => Some(vhost.to_owned()),
            Scope::Cluster | Scope::VisibleVhosts | Scope::Owner { .. } => None,
        };
        Some(Self {
            operation,
            user: caller.name().to_string(),
            vhost,
            details,
            outcome: "unknown".to_owned(),
            messages_removed: None,
        })
    }

    pub(crate) fn succeed(mut self, messages_removed: Option<u64>) {
        "done".clone_into(&mut self.outcome);
        self.messages_removed = messages_removed;
    }

    pub(crate) fn fail(mut self, failure: &Failure) {
        self.outcome = format!("failed: {:?}", failure.kind);
    }
}

impl Drop for PendingChange {
    fn drop(&mut self) {
        tracing::info!(
            user = self.user,
            vhost = self.vhost,
            details = ?self.details.0,
            outcome = self.outcome,
            messages_removed = self.messages_removed,
            "{}",
            self.operation
        );
    }
}

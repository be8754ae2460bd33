//! Adds one record to the audit trail for each operation that changes something. An operation
//! that runs for long adds another one when it begins.
//!
//! A record never has the text of a failure, because that may quote the request and its secrets.

use std::fmt::Display;
use std::net::SocketAddr;
use std::sync::Arc;

use warren_directory::events::audit::{AuditRecord, Logging, Origin, Outcome};
use warren_directory::events::history::History;

use crate::{Caller, Cause, Effect, Failure, Hint, Operation, Scope};

tokio::task_local! {
    /// The address from which the current request has come to the cluster port.
    static TOOL_ADDRESS: Option<SocketAddr>;
}

/// Runs a request of the cluster port, so that the audit trail names the address of its sender.
pub async fn from_tool_at<T>(address: Option<SocketAddr>, request: impl Future<Output = T>) -> T {
    TOOL_ADDRESS.scope(address, request).await
}

/// The address of the current request on the cluster port, to pass it on to another task.
pub fn tool_address() -> Option<SocketAddr> {
    TOOL_ADDRESS.try_with(|address| *address).ok().flatten()
}

/// What the audit trail says about a request: the objects that it names, and their new values.
///
/// An operation lists them one by one. It must leave out passwords, hashes, URIs with credentials,
/// and the contents of messages. The trail cuts long values, and shows all of them escaped.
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

    fn into_owned_pairs(self) -> Vec<(String, String)> {
        let pairs = self.0.into_iter();
        pairs
            .map(|(name, value)| (name.to_owned(), value))
            .collect()
    }
}

/// What the audit trail says when a long operation begins. The record of its end is never written
/// if its node dies meanwhile.
pub struct Beginning {
    operation: &'static str,
    effect: Effect,
}

impl Beginning {
    pub fn of<O: Operation>(operation: &O) -> Self {
        Self {
            operation: O::NAME,
            effect: operation.effect(),
        }
    }
}

/// Where a node's records go.
#[derive(Clone)]
pub struct AuditTrail {
    history: Arc<History>,
    node_name: String,
}

impl AuditTrail {
    pub fn new(history: Arc<History>, node_name: String) -> Self {
        Self { history, node_name }
    }

    /// Records a change that a front has refused for lack of rights before it has read the request.
    /// `failure` is the result of [`Authority::authorize`](crate::Authority::authorize).
    pub fn record_refusal(
        &self,
        operation: &str,
        caller: &Caller,
        scope: Scope<'_>,
        details: Details,
        failure: &Failure,
    ) {
        if let Some(change) = self.begin(operation, caller, scope, Effect::Changes(details)) {
            change.refuse(failure);
        }
    }

    /// Records that a long operation has passed its checks, and begins to change things.
    pub fn record_beginning(&self, beginning: Beginning, caller: &Caller, scope: Scope<'_>) {
        let Beginning { operation, effect } = beginning;
        if let Some(mut change) = self.begin(operation, caller, scope, effect) {
            change.set_outcome(Outcome::Begun, None);
        }
    }

    /// Records an operator's change on a stopped node, which has no [`Handlers`](crate::Handlers).
    /// `failure` is `None` if the change is done.
    pub fn record_while_stopped(&self, operation: &str, effect: Effect, failure: Option<&Failure>) {
        let Some(change) = self.begin(operation, &Caller::OPERATOR, Scope::Cluster, effect) else {
            return;
        };
        match failure {
            Some(failure) => change.fail(failure),
            None => change.finish(None, None),
        }
    }

    /// Records one of several changes of access that a request has made, or the node on its own.
    pub fn record_access_change(
        &self,
        operation: &str,
        origin: &Origin,
        vhost: Option<&str>,
        details: Details,
    ) {
        let record = AuditRecord {
            node: self.node_name.clone(),
            origin: origin.clone(),
            operation: operation.to_owned(),
            vhost: vhost.map(str::to_owned),
            details: details.into_owned_pairs(),
            changes_access: true,
            outcome: Outcome::Done,
            ..AuditRecord::default()
        };
        self.history.record(record, Logging::Always);
    }

    /// Returns `None` for a request that changes nothing.
    pub(crate) fn begin(
        &self,
        operation: &str,
        caller: &Caller,
        scope: Scope<'_>,
        effect: Effect,
    ) -> Option<PendingChange<'_>> {
        let changes_access = matches!(effect, Effect::ChangesAccess(_));
        let details = match effect {
            Effect::Reads => return None,
            Effect::Changes(details) | Effect::ChangesAccess(details) => details,
        };
        let vhost = match scope {
            Scope::Vhost(vhost) => Some(vhost.to_owned()),
            Scope::Cluster | Scope::VisibleVhosts | Scope::Owner { .. } => None,
        };
        let logging = if caller.is_administrator() {
            Logging::Always
        } else {
            Logging::Limited
        };

        // A change has one name in the trail, whether it needs a user's permissions or not.
        let operation = operation.strip_suffix("_as_user").unwrap_or(operation);

        let record = AuditRecord {
            node: self.node_name.clone(),
            origin: origin_of(caller),
            operation: operation.to_owned(),
            vhost,
            details: details.into_owned_pairs(),
            changes_access,
            outcome: Outcome::Refused,
            reason: Some("abandoned before its rights were known".to_owned()),
            ..AuditRecord::default()
        };
        Some(PendingChange {
            history: &self.history,
            record,
            logging,
        })
    }
}

/// Who has sent the current request, and from where.
pub fn origin_of(caller: &Caller) -> Origin {
    let (front, address) = match caller {
        Caller::Anonymous(address) => ("http", Some(*address)),
        Caller::User(user) => ("http", Some(user.client_address)),
        Caller::Operator { .. } => ("cli", tool_address().map(|address| address.ip())),
    };
    let principal = caller.user().map(|user| &user.principal);
    Origin {
        user: principal.map(|principal| principal.name.to_string()),
        backend: principal.map(|principal| principal.authn.name().to_owned()),
        front: front.to_owned(),
        address: address.map(|address| address.to_string()),
        connection_name: None,
    }
}

/// A change that has begun. It is recorded when it is dropped, so also if its caller disconnects or
/// its handler panics.
pub(crate) struct PendingChange<'a> {
    history: &'a History,
    /// Always has the outcome that is true if nothing more happens.
    record: AuditRecord,
    logging: Logging,
}

impl PendingChange<'_> {
    /// The caller has not passed the check of its rights.
    pub(crate) fn refuse(mut self, failure: &Failure) {
        let reason = match failure.kind {
            Cause::Missing => "no access to the virtual host",
            Cause::Unavailable => "the login backend gave no answer",
            _ => "a tag is missing",
        };
        self.set_outcome(Outcome::Refused, Some(reason));
    }

    /// The handler starts, so from now on the change may happen.
    pub(crate) fn start(&mut self) {
        self.set_outcome(Outcome::Unknown, Some("interrupted"));
    }

    /// The handler has replied. It may have removed messages in spite of a `shortfall`.
    pub(crate) fn finish(mut self, shortfall: Option<Failure>, messages_removed: Option<u64>) {
        self.record.messages_removed = messages_removed;
        match shortfall {
            Some(failure) => self.fail(&failure),
            None => self.set_outcome(Outcome::Done, None),
        }
    }

    pub(crate) fn fail(mut self, failure: &Failure) {
        let (outcome, reason) = match failure.kind {
            _ if failure.hint == Hint::Permission => (Outcome::Refused, "a permission is missing"),
            Cause::NotAuthorised | Cause::Denied => (Outcome::Refused, "a permission is missing"),
            // A proposal that has got no answer may still be committed.
            Cause::Unavailable | Cause::Unreachable => (Outcome::Unknown, "unavailable"),
            Cause::TimedOut => (Outcome::Unknown, "timed out"),
            Cause::NotFound | Cause::Missing | Cause::NoUser => (Outcome::Failed, "not found"),
            Cause::Invalid | Cause::InvalidRange | Cause::Usage => (Outcome::Failed, "invalid"),
            Cause::Refused => (Outcome::Failed, "against a rule"),
            // The caller will ask again, and the change may be under way, as when a node stops.
            Cause::Temporary => (Outcome::Unknown, "not finished"),
            Cause::Failed | Cause::Config => (Outcome::Failed, "error"),
        };
        self.set_outcome(outcome, Some(reason));
    }

    fn set_outcome(&mut self, outcome: Outcome, reason: Option<&str>) {
        self.record.outcome = outcome;
        self.record.reason = reason.map(str::to_owned);
    }
}

impl Drop for PendingChange<'_> {
    fn drop(&mut self) {
        let record = std::mem::take(&mut self.record);
        self.history.record(record, self.logging);
    }
}

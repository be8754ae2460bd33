//! `list_events`: the observations of all nodes, and the part of the audit trail that the caller may
//! see.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::sync::Arc;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use warren_api::{
    Access, Caller, Columns, Effect, Failure, Handlers, Listing, Operation, Query, RowSource, Scope,
};
use warren_cluster::NodeId;
use warren_directory::client_text::{Quoted, printable, shortened};
use warren_directory::events::audit::{AuditRecord, Outcome, ShownDetails, TEXT_LEN_MAX};
use warren_directory::events::history::{History, KeptRecord};
use warren_machines::metadata::Catalog;

use super::{history, sharing};
use crate::topology::vhosts::DeleteVhost;
use crate::{Broker, peers};

/// Equal observations that different nodes make within this time count as one.
const DUPLICATE_WINDOW_MS: u64 = 15_000;
/// The kind of all events of the audit trail.
const AUDIT_KIND: &str = "audit";

pub(super) fn register(handlers: &mut Handlers, broker: &Broker) {
    handlers.add::<ListEvents>(broker);
    handlers.add_query::<Observations>(history(broker));
}

/// Lists what has happened in the cluster lately, and who has changed what. The oldest event is the
/// first.
///
/// Administrators see the whole audit trail. Other users see the changes in the virtual hosts in
/// which they have permissions, but neither changes of access nor refused attempts.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ListEvents {
    /// Only the events from this source.
    pub source: Option<EventSource>,
    /// Only the changes that this user has made.
    pub user: Option<String>,
    /// Only the changes by this operation, such as `purge_queue`.
    pub operation: Option<String>,
    /// Only the changes in this virtual host.
    // The command line sends `vhost` with every command, so that name would always filter.
    pub in_vhost: Option<String>,
    /// Only the changes that name this queue, exchange, user, policy or other object.
    pub object: Option<String>,
    /// Only so many of the latest events.
    pub count: Option<u32>,
    /// Whether the events of the audit trail have the field `audit`.
    pub with_records: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum EventSource {
    /// What the nodes have observed: failures, alarms, new leaders and the like.
    Cluster,
    /// The audit trail.
    Audit,
}

/// Something that has happened in the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct EventRow {
    /// When the event was recorded, in milliseconds since 1970.
    pub at: u64,
    /// `audit` for the audit trail. Otherwise what was observed, such as `node_down`, `node_up`,
    /// `alarm`, `alarm_end`, `leader`, `consumers_lost`, `drain`, `revive`, `member`, `policy`,
    /// `vhost` or `user`.
    pub kind: String,
    /// The event in one line.
    pub text: String,
    /// The parts of an event of the audit trail.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub audit: Option<AuditRow>,
}

/// A change, or an attempt at one. Names and values are escaped, and cut after 256 bytes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct AuditRow {
    /// The operation's name, such as `purge_queue`.
    pub operation: String,
    pub outcome: AuditOutcome,
    /// Why the outcome is not `done`.
    pub reason: Option<String>,
    /// Null for the command line, unless it has acted as a user.
    pub user: Option<String>,
    /// The login backend that has accepted the user.
    pub backend: Option<String>,
    /// `cli`, `http`, a client's protocol such as `amqp091`, or the part of the broker that has acted
    /// on its own: `bridge`, `migration` or `boot`.
    pub front: String,
    /// The sender's IP address; for a client's connection, with the port.
    pub address: Option<String>,
    /// The name that a client has given its connection.
    pub connection_name: Option<String>,
    /// The node that has taken the request.
    pub node: String,
    pub vhost: Option<String>,
    /// The objects that the request names, and their new values.
    pub details: BTreeMap<String, String>,
    /// Null if the operation removes no messages, or their number is unknown.
    pub messages_removed: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum AuditOutcome {
    /// A long operation has begun. A later record tells how it has ended, unless its node has died.
    Begun,
    Done,
    /// The sender lacked the rights.
    Refused,
    Failed,
    /// The change may or may not have happened.
    Unknown,
}

impl Operation for ListEvents {
    const NAME: &str = "list_events";
    const ACCESS: Access = Access::Monitoring;
    type Reply = Listing<Events>;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        if self.wants_audit_trail() {
            Scope::VisibleVhosts
        } else {
            Scope::Cluster
        }
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, caller: &Caller) -> Result<Listing<Events>, Failure> {
        let (observations, records) = tokio::join!(
            self.observations(broker, caller),
            self.records(broker, caller)
        );

        let mut events =
            Vec::from_iter(observations.into_iter().map(Box::new).map(Event::Observed));
        events.extend(records.into_iter().map(Event::Recorded));
        events.sort_by_key(Event::at_ms);
        if let Some(count) = self.count {
            events.drain(..events.len().saturating_sub(count as usize));
        }
        Ok(Listing::new(Events {
            events,
            with_records: self.with_records,
        }))
    }
}

impl ListEvents {
    fn wants_audit_trail(&self) -> bool {
        self.source != Some(EventSource::Cluster)
    }

    async fn observations(&self, broker: &Broker, caller: &Caller) -> Vec<EventRow> {
        let filters = [&self.user, &self.operation, &self.in_vhost, &self.object];
        let wants_only_changes = filters.iter().any(|filter| filter.is_some());
        if wants_only_changes || self.source == Some(EventSource::Audit) {
            return Vec::new();
        }

        let mut rows = merge(peers::ask_each(broker, &Observations).await);
        if !caller.is_administrator() {
            // These name other tenants' users and policies.
            rows.retain(|row| row.kind != "user" && row.kind != "policy");
        }
        rows
    }

    /// The records that pass the filters, and that the caller may see.
    async fn records(&self, broker: &Broker, caller: &Caller) -> Vec<Arc<AuditRecord>> {
        if !self.wants_audit_trail() {
            return Vec::new();
        }
        sharing::fetch_latest(broker).await;

        let user = self.user.as_deref().map(NameFilter::new);
        let vhost = self.in_vhost.as_deref().map(NameFilter::new);
        let object = self.object.as_deref().map(NameFilter::new);

        let catalog = broker.catalog();
        let mut records = Vec::new();
        let all = history(broker).records_after(0);
        let deletions = VhostDeletions::among(&all);
        for kept in all {
            let record = kept.record;
            let values = record.details.iter().map(|(_, value)| value);
            let is_wanted = passes(user.as_ref(), &record.origin.user)
                && passes(vhost.as_ref(), &record.vhost)
                && passes(object.as_ref(), values)
                && self
                    .operation
                    .as_ref()
                    .is_none_or(|operation| *operation == record.operation);
            if is_wanted && may_see(caller, &record, &catalog, &deletions) {
                records.push(record);
            }
        }
        records
    }
}

/// A name to look for, in the form in which listings show it. So the caller may give it as it is, or
/// copy it from a listing.
struct NameFilter(String);

impl NameFilter {
    fn new(name: &str) -> Self {
        Self(escaped(&shortened(name, TEXT_LEN_MAX)))
    }
}

/// Whether there is no filter, or one of the names is the filter's.
fn passes<'a>(filter: Option<&NameFilter>, names: impl IntoIterator<Item = &'a String>) -> bool {
    let Some(NameFilter(wanted)) = filter else {
        return true;
    };
    names.into_iter().any(|name| printable(name) == *wanted)
}

fn escaped(text: &str) -> String {
    printable(text).into_owned()
}

/// When a virtual host of each name was last deleted, in milliseconds since 1970. A later one of
/// that name may belong to another tenant.
struct VhostDeletions(BTreeMap<String, u64>);

impl VhostDeletions {
    fn among(records: &[KeptRecord]) -> Self {
        let mut deletions = BTreeMap::new();
        for KeptRecord { record, .. } in records {
            let may_have_happened = matches!(record.outcome, Outcome::Done | Outcome::Unknown);
            if record.operation == DeleteVhost::NAME
                && may_have_happened
                && let Some(vhost) = &record.vhost
            {
                let at_ms = deletions.entry(vhost.clone()).or_default();
                *at_ms = record.at_ms.max(*at_ms);
            }
        }
        Self(deletions)
    }

    fn was_deleted_since(&self, vhost: &str, since_ms: u64) -> bool {
        self.0.get(vhost).is_some_and(|at_ms| *at_ms >= since_ms)
    }
}

fn may_see(
    caller: &Caller,
    record: &AuditRecord,
    catalog: &Catalog,
    deletions: &VhostDeletions,
) -> bool {
    if caller.is_administrator() {
        return true;
    }
    if record.changes_access || record.outcome == Outcome::Refused {
        return false;
    }
    let Some(vhost) = &record.vhost else {
        return false;
    };
    caller.may_see_vhost(vhost, catalog) && !deletions.was_deleted_since(vhost, record.at_ms)
}

/// The events of a listing, all of which the caller may see.
pub struct Events {
    events: Vec<Event>,
    with_records: bool,
}

enum Event {
    Observed(Box<EventRow>),
    Recorded(Arc<AuditRecord>),
}

impl Event {
    fn at_ms(&self) -> u64 {
        match self {
            Self::Observed(row) => row.at,
            Self::Recorded(record) => record.at_ms,
        }
    }
}

impl RowSource for Events {
    type Row<'a> = EventRow;

    fn row_count(&self) -> usize {
        self.events.len()
    }

    fn name(&self, index: usize) -> &str {
        match &self.events[index] {
            Event::Observed(row) => &row.kind,
            Event::Recorded(_) => AUDIT_KIND,
        }
    }

    fn scope(&self, index: usize) -> Scope<'_> {
        match &self.events[index] {
            Event::Observed(_) => Scope::Cluster,
            Event::Recorded(record) => record.vhost.as_deref().map_or(Scope::Cluster, Scope::Vhost),
        }
    }

    fn row(&self, index: usize, _: &Columns) -> EventRow {
        match &self.events[index] {
            Event::Observed(row) => EventRow::clone(row),
            Event::Recorded(record) => EventRow {
                at: record.at_ms,
                kind: AUDIT_KIND.to_owned(),
                text: describe(record),
                audit: self.with_records.then(|| AuditRow::of(record)),
            },
        }
    }
}

impl AuditRow {
    fn of(record: &AuditRecord) -> Self {
        let record = record.clone();
        Self {
            operation: record.operation,
            outcome: match record.outcome {
                Outcome::Done => AuditOutcome::Done,
                Outcome::Refused => AuditOutcome::Refused,
                Outcome::Failed => AuditOutcome::Failed,
                Outcome::Begun => AuditOutcome::Begun,
                Outcome::Unknown => AuditOutcome::Unknown,
            },
            reason: record.reason,
            user: record.origin.user.as_deref().map(escaped),
            backend: record.origin.backend,
            front: record.origin.front,
            address: record.origin.address,
            connection_name: record.origin.connection_name.as_deref().map(escaped),
            node: record.node,
            vhost: record.vhost.as_deref().map(escaped),
            details: record
                .details
                .into_iter()
                .map(|(name, value)| (name, escaped(&value)))
                .collect(),
            messages_removed: record.messages_removed,
        }
    }
}

/// A record in one line, with the fields of its line in the log.
fn describe(record: &AuditRecord) -> String {
    let origin = &record.origin;
    let fields = [
        ("outcome", Some(record.outcome.name())),
        ("reason", record.reason.as_deref()),
        ("user", origin.user.as_deref()),
        ("backend", origin.backend.as_deref()),
        ("front", Some(origin.front.as_str())),
        ("peer", origin.address.as_deref()),
        ("connection_name", origin.connection_name.as_deref()),
        ("node", Some(record.node.as_str())),
        ("vhost", record.vhost.as_deref()),
    ];

    // Writing to a string cannot fail.
    let mut text = record.operation.clone();
    for (name, value) in fields {
        if let Some(value) = value {
            let _ = write!(text, " {name}={}", Quoted(value));
        }
    }
    let _ = write!(text, " details={}", ShownDetails(&record.details));
    if let Some(count) = record.messages_removed {
        let _ = write!(text, " messages_removed={count}");
    }
    escaped(&text)
}

/// Asks a node what it has observed. The answer has nothing of the audit trail, because a node of
/// release 0.1.0 shows all of it to any monitor.
#[derive(Serialize, Deserialize)]
struct Observations;

impl Query for Observations {
    const NAME: &str = "events";
    type Row = EventRow;
    type Service = Arc<History>;

    async fn answer(self, history: &Arc<History>) -> Vec<EventRow> {
        let mut rows = Vec::new();
        for observation in history.observations() {
            rows.push(EventRow {
                at: observation.at_ms,
                kind: observation.kind.to_owned(),
                text: observation.text,
                audit: None,
            });
        }
        rows
    }
}

/// An observation, with the nodes that have made it.
struct Witnessed {
    row: EventRow,
    witnesses: Vec<NodeId>,
}

/// Merges the observations of all nodes. One that several nodes have made appears once.
fn merge(answers: Vec<(NodeId, Vec<EventRow>)>) -> Vec<EventRow> {
    let mut reports = Vec::new();
    for (node, rows) in answers {
        reports.extend(rows.into_iter().map(|row| (node, row)));
    }
    reports.sort_by_key(|(_, row)| row.at);

    let mut merged: Vec<Witnessed> = Vec::new();
    for (node, row) in reports {
        let same = merged
            .iter_mut()
            .rev()
            .take_while(|earlier| earlier.row.at + DUPLICATE_WINDOW_MS > row.at)
            .find(|earlier| {
                earlier.row.kind == row.kind
                    && earlier.row.text == row.text
                    && !earlier.witnesses.contains(&node)
            });
        match same {
            Some(earlier) => earlier.witnesses.push(node),
            None => merged.push(Witnessed {
                row,
                witnesses: vec![node],
            }),
        }
    }
    merged.into_iter().map(|event| event.row).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event(at: u64, text: &str) -> EventRow {
        EventRow {
            at,
            text: text.to_owned(),
            ..EventRow::default()
        }
    }

    #[test]
    fn duplicate_observations_are_merged() {
        let first = vec![
            event(1_000, "c is down"),
            event(5_000, "c is up"),
            event(9_000, "c is down"),
        ];
        let second = vec![
            event(1_900, "c is down"),
            event(5_200, "c is up"),
            event(9_100, "c is down"),
        ];
        let much_later = vec![event(90_000, "c is down")];

        let expected = [first.clone(), much_later.clone()].concat();
        let answers = vec![
            (NodeId(1), first),
            (NodeId(2), second),
            (NodeId(3), much_later),
        ];
        assert_eq!(merge(answers), expected);
    }
}

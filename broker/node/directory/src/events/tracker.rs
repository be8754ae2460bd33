//! Makes sure that `connection.closed` follows each `connection.created`, even if the connection's
//! node dies or drops events.
//!
//! ```text
//!  tracked in the metadata ─▶ created is published ─▶ closed is published ─▶ confirmed ─▶ no longer tracked
//! ```
//!
//! A connection is *tracked* while the metadata have a record of it. So a connection that has ended
//! and is still tracked may lack its last event. Normally its own node reports the end. If the
//! connection is *orphaned*, because its node counts as down, the metadata's leader does. An end
//! may be reported more than once.
//!
//! A *plan* is one batch of metadata changes and events, which the tracker's caller carries out.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use serde_json::json;
use warren_machines::metadata::{Catalog, Change, NodeIncarnation, TrackedConnection};
use warren_model::types::{ShortStr, Table};
use warren_proto::NodeId;
use warren_proto::record::SessionId;

use super::{
    CONNECTION_CLOSED, ConnectionTransition, Event, count_dropped_events, erlang_pid,
    fields_with_table,
};

/// The most connections that one metadata change adds, and also the most that it removes. That is
/// about 100 KB, small enough not to delay other changes.
const CONNECTIONS_PER_CHANGE_MAX: usize = 512;

/// Makes sure, for this node, that each `connection.created` event is followed by
/// `connection.closed`. It does no IO: it makes [`TrackerPlan`]s of metadata changes and events,
/// which its caller carries out one after the other.
#[derive(Debug)]
pub struct ConnectionTracker {
    process: NodeIncarnation,
    /// The connections whose end this node has published, by the sequence numbers of the publishes.
    unconfirmed_closes: BTreeMap<u64, SessionId>,
    /// The connections whose `connection.closed` event is confirmed. The next plan removes them
    /// from the metadata.
    confirmed_closes: Vec<SessionId>,
}

/// What the [`ConnectionTracker`] needs to know to plan its next metadata changes and events.
pub struct TrackerInput<'a> {
    pub catalog: &'a Catalog,
    pub now_ms: u64,
    /// Whether a binding matches `connection.closed`.
    pub has_closed_binding: bool,
    /// Whether this node leads the metadata.
    pub is_metadata_leader: bool,
    /// The sessions of this process that the metadata still record as open connections, but that
    /// were found to have ended before `events` were taken.
    pub ended_sessions: Vec<SessionId>,
    /// The connections that were found open before `events` were taken, and whose
    /// `connection.created` event may not have been published.
    pub open_connections: Vec<(SessionId, TrackedConnection)>,
    /// All events that wait to be published.
    pub events: Vec<Event>,
}

/// One batch of the connection tracker's work. The caller first has all `changes` applied to the
/// metadata, and then publishes the `events`.
#[derive(Debug, Default)]
pub struct TrackerPlan {
    pub changes: Vec<Change>,
    pub events: Vec<Event>,
}

impl ConnectionTracker {
    pub fn new(process: NodeIncarnation) -> Self {
        Self {
            process,
            unconfirmed_closes: BTreeMap::new(),
            confirmed_closes: Vec::new(),
        }
    }

    /// Plans which connections the metadata must begin or cease to record, and which events to
    /// publish. The events include `connection.closed` for recorded connections that have ended
    /// without one.
    pub fn plan(&mut self, facts: TrackerInput<'_>) -> TrackerPlan {
        let catalog = facts.catalog;
        let mut unreported_ends = self.find_unreported_ends(&facts);
        let mut added = facts.open_connections;

        let mut events = Vec::with_capacity(facts.events.len());
        for event in facts.events {
            match &event.connection_transition {
                Some(ConnectionTransition::Opened(session, _))
                    if catalog.is_session_orphaned(*session) =>
                {
                    // Another node may have reported the connection's end already.
                    count_dropped_events("cut_off", 1);
                    continue;
                }
                Some(ConnectionTransition::Opened(session, connection)) => {
                    added.push((*session, TrackedConnection::clone(connection)));
                }
                Some(ConnectionTransition::Closed(session)) => {
                    unreported_ends.remove(session);
                }
                None => {}
            }
            events.push(event);
        }

        if facts.has_closed_binding {
            added.retain(|(session, _)| catalog.tracked_connection(*session).is_none());
        } else {
            added.clear();
        }

        let mut removed = std::mem::take(&mut self.confirmed_closes);
        removed.retain(|session| catalog.tracked_connection(*session).is_some());
        for session in unreported_ends {
            if facts.has_closed_binding
                && let Some(connection) = catalog.tracked_connection(session)
            {
                events.push(connection_closed_event(
                    catalog,
                    session,
                    connection,
                    facts.now_ms,
                ));
            } else {
                removed.push(session);
            }
        }

        TrackerPlan {
            changes: tracking_changes(&added, &removed),
            events,
        }
    }

    /// The connections that the metadata still record, that this node is responsible for, and whose
    /// `connection.closed` it has not published. If no queue is bound for that event, this includes
    /// connections that are still open, so that their records are removed.
    fn find_unreported_ends(&self, facts: &TrackerInput<'_>) -> BTreeSet<SessionId> {
        let mut sessions: BTreeSet<SessionId> = if facts.has_closed_binding {
            facts.ended_sessions.iter().copied().collect()
        } else {
            facts.catalog.tracked_sessions(self.process).collect()
        };
        if facts.is_metadata_leader {
            sessions.extend(facts.catalog.orphaned_sessions());
        }

        if !sessions.is_empty() {
            for session in self
                .unconfirmed_closes
                .values()
                .chain(&self.confirmed_closes)
            {
                sessions.remove(session);
            }
        }
        sessions
    }

    /// Notes that `event` was published with the sequence number `number`.
    pub fn on_published(&mut self, event: &Event, number: u64) {
        if let Some(ConnectionTransition::Closed(session)) = event.connection_transition {
            self.unconfirmed_closes.insert(number, session);
        }
    }

    /// Records that the publishes with these sequence numbers are confirmed, or have failed and
    /// will not be retried.
    pub fn on_confirmed(&mut self, numbers: RangeInclusive<u64>) {
        for (_, session) in self.unconfirmed_closes.extract_if(numbers, |_, _| true) {
            self.confirmed_closes.push(session);
        }
    }

    /// Notes that the publishes with these sequence numbers may be lost. Any `connection.closed`
    /// events among them will be published again.
    pub fn on_publishes_lost(&mut self, numbers: RangeInclusive<u64>) {
        self.unconfirmed_closes
            .retain(|number, _| !numbers.contains(number));
    }
}

/// The metadata changes that begin to track the connections `added`, and cease to track those
/// `removed`. Each has at most [`CONNECTIONS_PER_CHANGE_MAX`] of either.
fn tracking_changes(
    added: &[(SessionId, TrackedConnection)],
    removed: &[SessionId],
) -> Vec<Change> {
    let change_count = added
        .len()
        .max(removed.len())
        .div_ceil(CONNECTIONS_PER_CHANGE_MAX);
    let mut added_chunks = added.chunks(CONNECTIONS_PER_CHANGE_MAX);
    let mut removed_chunks = removed.chunks(CONNECTIONS_PER_CHANGE_MAX);

    let mut changes = Vec::with_capacity(change_count);
    for _ in 0..change_count {
        changes.push(Change::TrackConnections {
            added: added_chunks.next().unwrap_or_default().into(),
            removed: removed_chunks.next().unwrap_or_default().into(),
        });
    }
    changes
}

/// Builds the event `connection.closed` from what the metadata know of the connection.
fn connection_closed_event(
    catalog: &Catalog,
    session: SessionId,
    connection: &TrackedConnection,
    now_ms: u64,
) -> Event {
    let node = node_name(catalog, session.node);
    let user_provided_name = connection
        .properties
        .iter()
        .find(|(key, _)| key == "connection_name")
        .map(|(_, name)| name);
    let object = json!({
        "name": connection.name,
        "node": node,
        "pid": erlang_pid(node, session, 0),
        "user": connection.user,
        "vhost": connection.vhost,
        "user_provided_name": user_provided_name,
        "node_down": catalog.is_session_orphaned(session).then_some(true),
    });
    let properties: Table = connection
        .properties
        .iter()
        .map(|(key, value)| (ShortStr::truncated(key), value.clone().into()))
        .collect();

    let fields = fields_with_table(object, "client_properties", properties);
    Event {
        connection_transition: Some(ConnectionTransition::Closed(session)),
        ..Event::new(CONNECTION_CLOSED, now_ms, fields)
    }
}

/// The name of a present or removed node; empty if the metadata do not know it.
fn node_name(catalog: &Catalog, node: NodeId) -> &str {
    if let Some(record) = catalog.node(node) {
        return &record.name;
    }
    match catalog.removed_nodes().find(|(id, _)| *id == node) {
        Some((_, record)) => &record.name,
        None => "",
    }
}

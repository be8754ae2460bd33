//! Makes sure that `connection.closed` follows each `connection.created`, even if the connection's
//! node dies or drops events.
//!
//! ```text
//!  tracked in the metadata ─▶ created is published ─▶ closed is published ─▶ confirmed ─▶ no longer tracked
//! ```
//!
//! So a connection that has ended and is still tracked may lack its last event. Its own node
//! reports it, or, if that was given up, the metadata's leader. An end may be reported more than
//! once.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::json;
use warren_machines::metadata::{Catalog, Change, NodeIncarnation, TrackedConnection};
use warren_model::types::{ShortStr, Table};
use warren_proto::record::SessionId;

use super::{CONNECTION_CLOSED, Event, Transition, count_dropped, fields_with, pid};

/// The most connections that one change adds, and removes. That is about 100 KB, which delays no
/// other change.
const CHANGE_LEN_MAX: usize = 512;

/// One node's part in the tracking. A core: its shell performs [`Round`]s, one after the other.
#[derive(Debug)]
pub struct Tracker {
    process: NodeIncarnation,
    /// The connections whose end this node has published, by the sequence numbers of the publishes.
    unconfirmed: BTreeMap<u64, SessionId>,
    /// Those whose end is confirmed. The next round removes them.
    finished: Vec<SessionId>,
}

/// What a round begins with.
pub struct Facts<'a> {
    pub catalog: &'a Catalog,
    pub now_ms: u64,
    /// Whether a binding matches `connection.closed`.
    pub is_bound: bool,
    /// Whether this node leads the metadata.
    pub leads: bool,
    /// Tracked sessions of this incarnation that were found to have ended before `events` were
    /// taken.
    pub ended: Vec<SessionId>,
    /// Connections that were found open before `events` were taken, and whose start may not be
    /// among any events.
    pub open: Vec<(SessionId, TrackedConnection)>,
    /// The whole backlog.
    pub events: Vec<Event>,
}

/// The shell has all `changes` applied, and then publishes the `events`.
#[derive(Debug, Default)]
pub struct Round {
    pub changes: Vec<Change>,
    pub events: Vec<Event>,
}

impl Tracker {
    pub fn new(process: NodeIncarnation) -> Self {
        Self {
            process,
            unconfirmed: BTreeMap::new(),
            finished: Vec::new(),
        }
    }

    pub fn plan(&mut self, facts: Facts<'_>) -> Round {
        let Facts {
            catalog,
            now_ms,
            is_bound,
            leads,
            mut ended,
            open: mut added,
            mut events,
        } = facts;
        if !is_bound {
            ended = catalog.tracked_sessions(self.process).collect();
        }
        ended.extend(catalog.given_up_sessions().take_while(|_| leads));
        let mut unreported = BTreeSet::from_iter(ended);
        if !unreported.is_empty() {
            self.unconfirmed
                .values()
                .chain(&self.finished)
                .for_each(|session| _ = unreported.remove(session));
        }
        events.retain(|event| match &event.transition {
            // Another node may have reported its end already.
            Some(Transition::Opened(session, _)) if catalog.is_given_up(*session) => {
                count_dropped("cut_off", 1);
                false
            }
            Some(Transition::Opened(session, connection)) => {
                added.push((*session, TrackedConnection::clone(connection)));
                true
            }
            Some(Transition::Closed(session)) => {
                unreported.remove(session);
                true
            }
            None => true,
        });
        added.retain(|(session, _)| is_bound && catalog.tracked_connection(*session).is_none());
        let mut removed = std::mem::take(&mut self.finished);
        removed.retain(|session| catalog.tracked_connection(*session).is_some());
        for session in unreported {
            match catalog.tracked_connection(session).filter(|_| is_bound) {
                Some(connection) => events.push(closed(catalog, session, connection, now_ms)),
                None => removed.push(session),
            }
        }
        let track = |added: &[_], removed: &[_]| Change::TrackConnections {
            added: added.into(),
            removed: removed.into(),
        };
        let mut added = added.chunks(CHANGE_LEN_MAX);
        let mut removed = removed.chunks(CHANGE_LEN_MAX);
        let changes = std::iter::from_fn(|| match (added.next(), removed.next()) {
            (None, None) => None,
            (added, removed) => Some(track(
                added.unwrap_or_default(),
                removed.unwrap_or_default(),
            )),
        });
        Round {
            changes: changes.collect(),
            events,
        }
    }

    /// The event was published with this sequence number.
    pub fn on_published(&mut self, event: &Event, number: u64) {
        if let Some(Transition::Closed(session)) = event.transition {
            self.unconfirmed.insert(number, session);
        }
    }

    /// The publishes with these numbers are confirmed, or are given up for good.
    pub fn on_confirmed(&mut self, numbers: std::ops::RangeInclusive<u64>) {
        self.finished.extend(
            self.unconfirmed
                .extract_if(numbers, |_, _| true)
                .map(|(_, session)| session),
        );
    }

    /// These publishes may be lost. The ends among them are reported again.
    pub fn on_lost(&mut self, numbers: std::ops::RangeInclusive<u64>) {
        self.unconfirmed
            .extract_if(numbers, |_, _| true)
            .for_each(drop);
    }
}

/// The end of a connection, by what the metadata know of it.
fn closed(
    catalog: &Catalog,
    session: SessionId,
    connection: &TrackedConnection,
    now_ms: u64,
) -> Event {
    let TrackedConnection {
        name,
        user,
        vhost,
        properties,
    } = connection;
    let forgotten = || {
        catalog
            .forgotten()
            .find(|(node, _)| *node == session.node)
            .map(|(_, node)| &*node.name)
    };
    let node = catalog
        .node(session.node)
        .map(|node| &*node.name)
        .or_else(forgotten)
        .unwrap_or_default();
    let object = json!({
        "name": name,
        "node": node,
        "pid": pid(node, session, 0),
        "user": user,
        "vhost": vhost,
        "user_provided_name": properties.iter().find(|(key, _)| key == "connection_name").map(|(_, name)| name),
        "node_down": catalog.is_given_up(session).then_some(true),
    });
    let properties: Table = properties
        .iter()
        .map(|(key, value)| (ShortStr::cut(key), value.clone().into()))
        .collect();
    let event = Event::new(
        CONNECTION_CLOSED,
        now_ms,
        fields_with(object, "client_properties", properties),
    );
    Event {
        transition: Some(Transition::Closed(session)),
        ..event
    }
}

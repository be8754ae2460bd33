//! What happens in the cluster, for the [`history`] and for the event exchange.
//!
//! ```text
//!  sessions ─────────────┐            ┌─▶ history: observations and the audit trail ─▶ list_events
//!  the metadata ─────────┼─▶ Events ──┤
//!  nodes, alarms, bridges┘            └─▶ backlog: those that a queue is bound for ─▶ Tracker ─▶ amq.rabbitmq.event
//! ```
//!
//! Keys and fields are RabbitMQ's. Every node has the cluster's events in its history, and only one
//! of them publishes each. Whoever reports an event never waits: the backlog drops what it has no
//! room for, and counts that.
//!
//! The *backlog* holds the events that wait to be published. A connection is *missed* if it has
//! started without its `connection.created` event.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use serde_json::Value as Json;
use tokio::sync::Notify;
use warren_machines::metadata::{Catalog, EVENT_EXCHANGE, TrackedConnection, View};
use warren_model::exchange::RoutingInput;
use warren_model::name::VhostName;
use warren_model::types::table::EncodedTable;
use warren_model::types::{Properties, Table, Value, table_from_json};
use warren_proto::record::SessionId;

pub use self::changes::{Author, ChangeCollector};
use self::history::History;
pub use self::tracker::{ConnectionTracker, TrackerInput, TrackerPlan};
use crate::clock;
use crate::metrics::METRICS;

pub mod audit;
mod changes;
pub mod history;
mod tracker;

/// The routing key of the event for a connection's start.
pub const CONNECTION_CREATED: &str = "connection.created";
/// The routing key of the event for a connection's end.
pub const CONNECTION_CLOSED: &str = "connection.closed";
/// The field that names who has caused an event.
pub const AUTHOR_FIELD: &str = "user_who_performed_action";
/// The size limit for an event's properties: its largest fields are left out until they fit. The
/// properties then fit into a frame of 8 KiB, the smallest frame size that RabbitMQ lets a client
/// ask for. Otherwise any client could cause events that subscribers cannot read.
pub const PROPERTIES_LEN_MAX: usize = (8 << 10) - 20;

/// The configuration of the event exchange.
#[derive(Clone, Debug, Default)]
pub struct Settings {
    /// Whether this node publishes its events.
    pub is_enabled: bool,
    /// The vhost of the event exchange.
    pub vhost: VhostName,
    /// The limit for the memory of the events that wait to be published. It applies to ordinary and
    /// urgent events separately.
    pub backlog_bytes_max: usize,
}

/// An event, as it waits to be published.
#[derive(Clone, Debug)]
pub struct Event {
    /// The routing key.
    pub routing_key: String,
    /// When the event happened, in milliseconds since 1970.
    pub at_ms: u64,
    pub fields: EncodedTable,
    /// Set if the event reports the start or the end of a connection.
    pub connection_transition: Option<ConnectionTransition>,
}

/// The start or the end of a connection.
#[derive(Clone, Debug)]
pub enum ConnectionTransition {
    Opened(SessionId, Box<TrackedConnection>),
    Closed(SessionId),
}

/// This node's events: their recent history, and those that wait to be published.
pub struct Events {
    view: View,
    settings: Settings,
    history: Arc<History>,
    backlogs: Mutex<Backlogs>,
    /// Whether a connection has started without an event since the last
    /// [`Events::take_missed_connection_flag`].
    has_missed_connection: AtomicBool,
    /// Notified when an event is added to those that wait to be published.
    pub event_queued: Notify,
}

/// The events that wait to be published. The memory limit applies to each of the two lists
/// separately.
#[derive(Default)]
struct Backlogs {
    ordinary: Backlog,
    /// The events that are published [even during an alarm](Event::is_urgent).
    urgent: Backlog,
}

#[derive(Default)]
struct Backlog {
    events: Vec<Event>,
    /// The estimated memory of `events`.
    bytes: usize,
    /// Whether a dropped event was logged since this backlog was last emptied.
    has_warned: bool,
}

impl Backlog {
    /// Empties the backlog, and returns its events.
    fn take(&mut self) -> Vec<Event> {
        METRICS.event_backlog_bytes.sub(self.bytes as i64);
        std::mem::take(self).events
    }
}

/// Converts a JSON object to an event's fields. Those that are null or cannot be converted are left
/// out.
pub fn fields_from_json(object: Json) -> Table {
    let Json::Object(object) = object else {
        return Table::new();
    };
    // Each field is converted by itself, so that one bad field does not cost the others.
    object
        .into_iter()
        .filter(|(_, value)| !value.is_null())
        .filter_map(|field| table_from_json(&[field].into_iter().collect()).ok())
        .flat_map(|Table(fields)| fields)
        .collect()
}

/// Converts a JSON object to an event's fields, and adds a client's `table` as the field `name`.
/// That table keeps its types, which JSON would lose.
pub fn fields_with_table(object: Json, name: &'static str, table: Table) -> Table {
    let mut fields = fields_from_json(object);
    fields.insert(name, Value::Table(table));
    fields
}

/// The text that replaces the Erlang pid of a connection (`channel` 0) or a channel in events.
/// Unlike in listings, it has the incarnation: the end of a connection may be reported after its
/// node has restarted.
pub fn erlang_pid(node: &str, session: SessionId, channel: u16) -> String {
    format!("<{node}.{}.{}.{channel}>", session.incarnation, session.id)
}

impl Event {
    /// Creates an event with the routing key `key`. Leaves out its largest fields if they exceed
    /// [`PROPERTIES_LEN_MAX`].
    pub fn new(key: &str, at_ms: u64, fields: Table) -> Self {
        let mut properties = Properties {
            headers: Some(fields),
            ..Properties::default()
        };
        properties.drop_headers_to_fit(PROPERTIES_LEN_MAX);
        Self {
            routing_key: key.to_owned(),
            at_ms,
            fields: (&properties.headers.unwrap_or_default()).into(),
            connection_transition: None,
        }
    }

    /// Whether the event is published even during an alarm. Clients cannot cause many such events.
    fn is_urgent(&self) -> bool {
        ["alarm.", "node.", "maintenance.", "warren."]
            .iter()
            .any(|prefix| self.routing_key.starts_with(prefix))
    }

    /// The event's estimated memory, in bytes. Buffers may have twice the room that they use.
    fn memory_bytes(&self) -> usize {
        2 * (size_of::<Self>() + self.routing_key.len() + self.fields.encoded_len())
    }
}

impl Events {
    pub fn new(view: View, settings: Settings) -> Self {
        Self {
            view,
            settings,
            history: Arc::default(),
            backlogs: Mutex::default(),
            has_missed_connection: AtomicBool::new(false),
            event_queued: Notify::new(),
        }
    }

    pub fn settings(&self) -> &Settings {
        &self.settings
    }

    /// Whether this node publishes events, and one with this key may reach a queue.
    pub fn should_publish(&self, key: &str) -> bool {
        self.settings.is_enabled && self.has_matching_binding(&self.view.catalog(), key)
    }

    /// Whether an event with this key may reach a queue.
    pub fn has_matching_binding(&self, catalog: &Catalog, key: &str) -> bool {
        let Some(exchange) = catalog.exchange(&self.settings.vhost, EVENT_EXCHANGE) else {
            return false;
        };
        // Only the event exchange's own bindings are checked. An exchange behind it may route by
        // the event's fields, which are not known yet.
        let mut targets = Vec::new();
        exchange
            .routes()
            .append_matching_targets(&RoutingInput::from_routing_keys(&[key]), &mut targets);
        !targets.is_empty() || exchange.alternate_exchange.is_some()
    }

    /// Queues an event for publishing if it [may reach a queue](Events::should_publish). Only then
    /// is `fields` called.
    pub fn publish(&self, key: &str, fields: impl FnOnce() -> Table) {
        if self.should_publish(key) {
            self.enqueue(Event::new(key, clock::wall_clock_ms(), fields()));
        }
    }

    /// Queues an event for publishing. If too many events wait already, drops the event and counts
    /// it.
    pub fn enqueue(&self, event: Event) {
        let size = event.memory_bytes();
        let mut backlogs = self.backlogs.lock();
        let backlog = if event.is_urgent() {
            &mut backlogs.urgent
        } else {
            &mut backlogs.ordinary
        };

        if backlog.bytes + size > self.settings.backlog_bytes_max {
            if let Some(ConnectionTransition::Opened(..)) = event.connection_transition {
                self.record_missed_connection();
            }
            if !backlog.has_warned {
                backlog.has_warned = true;
                tracing::warn!(
                    bytes = backlog.bytes,
                    "events are dropped, because too many wait to be published"
                );
            }
            count_dropped_events("backlog_full", 1);
            return;
        }

        backlog.bytes += size;
        backlog.events.push(event);
        METRICS.event_backlog_bytes.add(size as i64);
        self.event_queued.notify_one();
    }

    /// Removes and returns the waiting events, the urgent ones first. During an alarm, only the
    /// urgent events are taken.
    pub fn take_backlog(&self, is_alarmed: bool) -> Vec<Event> {
        let mut backlogs = self.backlogs.lock();
        let mut events = backlogs.urgent.take();
        if !is_alarmed {
            events.extend(backlogs.ordinary.take());
        }
        events
    }

    /// Whether no event waits to be published.
    pub fn is_backlog_empty(&self) -> bool {
        let backlogs = self.backlogs.lock();
        backlogs.ordinary.events.is_empty() && backlogs.urgent.events.is_empty()
    }

    /// Records that a connection has started without its `connection.created` event being
    /// published.
    pub fn record_missed_connection(&self) {
        self.has_missed_connection.store(true, Ordering::Relaxed);
    }

    /// Whether, since the last call, a connection has started without its `connection.created`
    /// event being published.
    pub fn take_missed_connection_flag(&self) -> bool {
        self.has_missed_connection.swap(false, Ordering::Relaxed)
    }

    pub fn history(&self) -> &Arc<History> {
        &self.history
    }
}

/// Counts `count` events that were dropped for `reason`, and so may be missing in a queue.
pub fn count_dropped_events(reason: &str, count: u64) {
    METRICS
        .dropped_events
        .with_label_values(&[reason])
        .inc_by(count);
}

#[cfg(test)]
mod tests;

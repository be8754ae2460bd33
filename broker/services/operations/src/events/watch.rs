//! Observes nodes, alarms, redundancy, leaders and consumers.
//!
//! Once a second, each node compares its view of the cluster with the previous one, and adds the
//! differences to its history. One node also publishes them to the event exchange.

use std::collections::{BTreeSet, VecDeque};

use serde::Serialize;
use warren_cluster::GroupId;
use warren_directory::log_limit;
use warren_directory::statistics::SampleRanges;
use warren_machines::metadata::Catalog;

use super::bridges::BridgeWatch;
use super::sharing::Senders;
use super::{INTERVAL, event_fields, history};
use crate::cluster::redundancy::{self, Warnings};
use crate::{Broker, statistics};

/// A queue counts as new for this many polls. Its first election may take that long, and is not
/// reported.
const NEW_QUEUE_POLLS: usize = 10;
/// Maximum number of queues that an event lists by name. Beyond that, it gives their count.
const NAMED_MAX: usize = 3;

/// Does what is due once a second, for as long as the node runs.
pub async fn watch_events(broker: Broker) {
    let mut before = ClusterState::of(&broker, &broker.catalog());
    let mut warnings = Warnings::default();
    let mut bridges = BridgeWatch::default();
    let mut senders = Senders::default();
    broker.directory.statistics().take_queue_changes();
    // The highest group id at each of the latest polls, the oldest first.
    let mut highest_groups = VecDeque::from([broker.catalog().highest_group_id(); NEW_QUEUE_POLLS]);

    loop {
        senders.update(&broker);
        tokio::time::sleep(INTERVAL).await;
        log_limit::report_left_out();

        let catalog = broker.catalog();
        let now = ClusterState::of(&broker, &catalog);
        let mut events = differences(&before, &now);
        let running = redundancy::names_of(&broker, broker.running_ids());
        for warning in warnings.poll(&redundancy::redundancy(&broker), &running) {
            tracing::warn!("{}", warning.text);
            events.push(Event::new(warning.kind, warning.text));
        }
        let is_publisher = publishing_node(&before, &now) == Some(broker.own_name());
        for event in events {
            if is_publisher {
                report(&broker, &event);
            } else {
                history(&broker).observe(event.kind, &event.text);
            }
        }
        before = now;

        // Only this node knows of the changes of the queues that it leads.
        let changes = broker.directory.statistics().take_queue_changes();
        highest_groups.push_back(catalog.highest_group_id());
        let highest_settled = highest_groups.pop_front().unwrap_or(GroupId::NONE);
        report_new_leaderships(&broker, &changes.newly_led, highest_settled, &catalog);
        report_lost_consumers(&broker, &changes.lost_last_consumer, &catalog);
        bridges.publish_changes(&broker, &catalog);

        statistics::choose_stand_ins(&broker).await;
    }
}

/// Adds an event to the history, and publishes it.
fn report(broker: &Broker, event: &Event) {
    history(broker).observe(event.kind, &event.text);
    let events = broker.directory.events();
    events.publish(&event.routing_key, || event_fields(&event.fields));
}

/// Something that this node has noticed.
#[derive(Debug, PartialEq)]
struct Event {
    /// For the history.
    kind: &'static str,
    text: String,
    /// For the event exchange.
    routing_key: String,
    fields: Fields,
}

#[derive(Debug, PartialEq, Serialize)]
#[serde(untagged)]
enum Fields {
    Text {
        text: String,
    },
    Node {
        node: String,
        /// The resource of an alarm.
        source: Option<&'static str>,
    },
}

impl Event {
    /// An event that RabbitMQ has no routing key for.
    fn new(kind: &'static str, text: String) -> Self {
        Self {
            kind,
            routing_key: format!("warren.{kind}"),
            fields: Fields::Text { text: text.clone() },
            text,
        }
    }

    /// Gives the event RabbitMQ's routing key and fields.
    fn published_as(self, routing_key: &str, node: &str, source: Option<&'static str>) -> Self {
        Self {
            routing_key: routing_key.to_owned(),
            fields: Fields::Node {
                node: node.to_owned(),
                source,
            },
            ..self
        }
    }
}

/// A node's view of the cluster at one moment. The sets have the names of nodes.
#[derive(Clone, Debug, Default)]
struct ClusterState {
    running: BTreeSet<String>,
    members: BTreeSet<String>,
    draining: BTreeSet<String>,
    memory_alarms: BTreeSet<String>,
    disk_alarms: BTreeSet<String>,
    sick_disks: BTreeSet<String>,
    /// The format version; 0 if the metadata have none yet.
    version: u16,
}

impl ClusterState {
    fn of(broker: &Broker, catalog: &Catalog) -> Self {
        let mut state = Self {
            running: broker.running().into_iter().collect(),
            ..Self::default()
        };
        if catalog.is_bootstrapped() {
            state.version = catalog.format_version();
        }

        for (id, node) in catalog.nodes() {
            state.members.insert(node.name.clone());
            if broker.directory.is_disk_sick(id) {
                state.sick_disks.insert(node.name.clone());
            }
            if node.draining {
                state.draining.insert(node.name.clone());
            }
        }
        for (id, active) in broker.alarms.nodes_with_alarms() {
            if active.memory {
                state.memory_alarms.insert(broker.name_of(id));
            }
            if active.disk {
                state.disk_alarms.insert(broker.name_of(id));
            }
        }
        state
    }
}

fn differences(before: &ClusterState, now: &ClusterState) -> Vec<Event> {
    let mut events = Vec::new();
    for node in before.running.difference(&now.running) {
        let text = format!("Node {node} is down or cannot be reached");
        events.push(Event::new("node_down", text));
    }
    for node in now.running.difference(&before.running) {
        events.push(Event::new("node_up", format!("Node {node} is up")));
    }

    let alarms = [
        (
            "memory",
            "memory",
            &before.memory_alarms,
            &now.memory_alarms,
        ),
        (
            "disk",
            "free disk space",
            &before.disk_alarms,
            &now.disk_alarms,
        ),
    ];
    for (source, resource, earlier, current) in alarms {
        for node in earlier.difference(current) {
            let text = format!("Alarm cleared (was: node {node} is short of {resource})");
            let event = Event::new("alarm_end", text);
            events.push(event.published_as("alarm.cleared", node, Some(source)));
        }
        for node in current.difference(earlier) {
            let text = format!("Alarm: node {node} is short of {resource}. Publishers are blocked");
            let event = Event::new("alarm", text);
            events.push(event.published_as("alarm.set", node, Some(source)));
        }
    }

    for node in before.sick_disks.difference(&now.sick_disks) {
        let text = format!("Node {node} no longer reports a sick disk");
        events.push(Event::new("sick_disk_end", text));
    }
    for node in now.sick_disks.difference(&before.sick_disks) {
        let text = format!(
            "The disk of node {node} hangs or is far slower than the others. The node gives up \
             leading"
        );
        events.push(Event::new("sick_disk", text));
    }

    for node in before.members.difference(&now.members) {
        let text = format!("Node {node} has left the cluster");
        events.push(Event::new("member", text));
    }
    for node in now.members.difference(&before.members) {
        let text = format!("Node {node} has joined the cluster");
        events.push(Event::new("member", text));
    }

    for node in before.draining.difference(&now.draining) {
        let event = Event::new("revive", format!("Node {node} takes part again"));
        events.push(event.published_as("maintenance.revived", node, None));
    }
    for node in now.draining.difference(&before.draining) {
        let event = Event::new("drain", format!("Node {node} is drained for maintenance"));
        events.push(event.published_as("maintenance.draining", node, None));
    }

    if before.version > 0 && before.version < now.version {
        let text = format!(
            "Formats of version {} were enabled: older releases cannot run",
            now.version
        );
        events.push(Event::new("formats", text));
    }
    events
}

/// The node that publishes what all nodes notice: the first of those that ran at both times, if
/// they are a majority.
fn publishing_node<'a>(before: &'a ClusterState, now: &'a ClusterState) -> Option<&'a str> {
    let witnesses = Vec::from_iter(before.running.intersection(&now.running));
    let member_count = now.members.len().min(before.members.len());
    if 2 * witnesses.len() <= member_count {
        return None;
    }
    Some(witnesses[0])
}

/// Reports the queues that this node has begun to lead, but for those above `highest_settled`.
fn report_new_leaderships(
    broker: &Broker,
    groups: &[GroupId],
    highest_settled: GroupId,
    catalog: &Catalog,
) {
    let queues = groups
        .iter()
        .filter(|group| **group <= highest_settled)
        .filter_map(|group| catalog.queue_by_group(*group))
        .map(|queue| queue.resource().to_string())
        .collect();
    if let Some(text) = leadership_text(broker.own_name(), queues) {
        report(broker, &Event::new("leader", text));
    }
}

fn leadership_text(node: &str, mut queues: Vec<String>) -> Option<String> {
    queues.sort();
    match queues.len() {
        0 => None,
        1..=NAMED_MAX => Some(format!("Node {node} now leads {}", queues.join(", "))),
        many => Some(format!("Node {node} now leads {many} more queues")),
    }
}

/// Reports that these queues have lost their last consumer. Empty queues are left out: clients
/// leave them routinely.
fn report_lost_consumers(broker: &Broker, groups: &[GroupId], catalog: &Catalog) {
    if groups.is_empty() {
        return;
    }
    let statistics = broker.directory.statistics();
    let rows = statistics.queue_metrics(groups, SampleRanges::default());
    let mut queues = rows
        .iter()
        .filter(|row| row.lengths.now.messages_ready > 0)
        .filter_map(|row| catalog.queue_by_group(row.group));
    let Some(first) = queues.next() else {
        return;
    };

    let first = first.resource();
    let text = match queues.count() {
        0 => format!("The last consumer has left {first}"),
        more => format!("The last consumer has left {first} and {more} more"),
    };
    report(broker, &Event::new("consumers_lost", text));
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A set of nodes, each named by one letter.
    fn names(letters: &str) -> BTreeSet<String> {
        letters.chars().map(String::from).collect()
    }

    #[test]
    fn differences_become_events() {
        let before = ClusterState {
            running: names("ab"),
            memory_alarms: names("a"),
            ..ClusterState::default()
        };
        let now = ClusterState {
            running: names("ac"),
            draining: names("a"),
            ..ClusterState::default()
        };
        let shown = |event: &Event| format!("{}: {}", event.routing_key, event.text);
        assert_eq!(
            Vec::from_iter(differences(&before, &now).iter().map(shown)),
            [
                "warren.node_down: Node b is down or cannot be reached",
                "warren.node_up: Node c is up",
                "alarm.cleared: Alarm cleared (was: node a is short of memory)",
                "maintenance.draining: Node a is drained for maintenance",
            ]
        );
        assert_eq!(differences(&now, &now), []);
    }

    #[test]
    fn the_first_node_of_a_majority_publishes_for_all() {
        let state = |running| ClusterState {
            running: names(running),
            members: names("abc"),
            ..ClusterState::default()
        };
        for (before, now, expected) in [
            ("abc", "bc", Some("b")),
            ("bc", "abc", Some("b")),
            ("abc", "a", None),
            ("a", "abc", None),
        ] {
            assert_eq!(publishing_node(&state(before), &state(now)), expected);
        }
    }

    #[test]
    fn many_queues_are_counted_and_few_are_named() {
        let queues = |count: usize| (0..count).map(|number| format!("q{number}")).collect();
        assert_eq!(leadership_text("a", queues(0)), None);
        assert_eq!(
            leadership_text("a", queues(2)).as_deref(),
            Some("Node a now leads q0, q1")
        );
        assert_eq!(
            leadership_text("a", queues(9)).as_deref(),
            Some("Node a now leads 9 more queues")
        );
    }
}

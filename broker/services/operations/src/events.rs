//! The events of nodes, alarms, redundancy, leaders and bridges, and the console's list of events.
//!
//! Once a second, each node compares its view of the cluster with the previous one and reports the
//! differences. So each node has the full history except for its own downtime. A query merges the
//! histories of all nodes.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use serde_json::{Value, json};
use warren_api::EventRow;
use warren_cluster::{GroupId, NodeId};
use warren_directory::events::{Summary, fields_from_json};
use warren_directory::statistics::SampleRanges;
use warren_machines::metadata::Catalog;

use crate::bridges;
use crate::cluster::redundancy;
use crate::cluster::redundancy::Warnings;
use crate::local::Question;
use crate::statistics;
use crate::{Broker, Rows, json};

mod message;
pub mod publisher;

pub(crate) fn register(_handlers: &mut warren_api::Handlers, _broker: &crate::Broker) {}

const INTERVAL: Duration = Duration::from_secs(1);
/// Equal events that different nodes record within this time count as one.
const DUPLICATE_WINDOW_MS: u64 = 15_000;
/// A queue counts as new for this many polls of the cluster's state. Its leader election is not
/// reported meanwhile.
const NEW_QUEUE_POLLS: usize = 10;
/// Maximum number of queues that an event lists by name. Beyond that, it gives their count.
const NAMED_MAX: usize = 3;
/// The keys of a bridge's events: for its status and its removal, first for a shovel and then for a
/// federation link.
const BRIDGE_KEYS: [[&str; 2]; 2] = [
    ["shovel.worker.status", "shovel.worker.removed"],
    ["federation.link.status", "federation.link.removed"],
];
/// The fields of a bridge's row that its events have.
const BRIDGE_FIELDS: [&str; 12] = [
    "vhost",
    "name",
    "status",
    "reason",
    "id",
    "type",
    "upstream",
    "uri",
    "exchange",
    "upstream_exchange",
    "queue",
    "upstream_queue",
];

/// An event that this module has noticed.
#[derive(Debug, PartialEq)]
struct Happening {
    /// For the console.
    kind: &'static str,
    text: String,
    /// For the event exchange.
    key: String,
    fields: Value,
}

impl Happening {
    /// One that RabbitMQ has no key for.
    fn own(kind: &'static str, text: String) -> Self {
        Self {
            kind,
            key: format!("warren.{kind}"),
            fields: json!({"text": text}),
            text,
        }
    }
}

/// A node's view of the cluster at one moment.
#[derive(Clone, Debug, Default)]
struct Observation {
    running: BTreeSet<String>,
    members: BTreeSet<String>,
    draining: BTreeSet<String>,
    memory_alarms: BTreeSet<String>,
    disk_alarms: BTreeSet<String>,
    sick_disks: BTreeSet<String>,
    /// The format version; 0 if the metadata have none yet.
    version: u16,
}

/// The console's kind, RabbitMQ's routing key if it has one, and the text, in which `{}` stands for
/// the node.
type Template = [&'static str; 3];

fn differences(before: &Observation, now: &Observation) -> Vec<Happening> {
    let mut events = Vec::new();
    let mut compare = |of: fn(&Observation) -> &BTreeSet<String>,
                       source: Option<&str>,
                       [came, went]: [Template; 2]| {
        let gone = of(before).difference(of(now)).map(|node| (node, went));
        for (node, [kind, key, text]) in
            gone.chain(of(now).difference(of(before)).map(|node| (node, came)))
        {
            let mut event = Happening::own(kind, text.replace("{}", node));
            if !key.is_empty() {
                (event.key, event.fields) =
                    (key.to_owned(), json!({"node": node, "source": source}));
            }
            events.push(event);
        }
    };
    compare(
        |seen| &seen.running,
        None,
        [
            ["node_up", "", "Node {} is up"],
            ["node_down", "", "Node {} is down or cannot be reached"],
        ],
    );
    compare(
        |seen| &seen.memory_alarms,
        Some("memory"),
        [
            [
                "alarm",
                "alarm.set",
                "Alarm: node {} is short of memory. Publishers are blocked",
            ],
            [
                "alarm_end",
                "alarm.cleared",
                "Alarm cleared (was: node {} is short of memory)",
            ],
        ],
    );
    compare(
        |seen| &seen.disk_alarms,
        Some("disk"),
        [
            [
                "alarm",
                "alarm.set",
                "Alarm: node {} is short of free disk space. Publishers are blocked",
            ],
            [
                "alarm_end",
                "alarm.cleared",
                "Alarm cleared (was: node {} is short of free disk space)",
            ],
        ],
    );
    compare(
        |seen| &seen.sick_disks,
        None,
        [
            [
                "sick_disk",
                "",
                "The disk of node {} hangs or is far slower than the others. The node gives up \
                 leading",
            ],
            ["sick_disk_end", "", "Node {} no longer reports a sick disk"],
        ],
    );
    compare(
        |seen| &seen.members,
        None,
        [
            ["member", "", "Node {} has joined the cluster"],
            ["member", "", "Node {} has left the cluster"],
        ],
    );
    compare(
        |seen| &seen.draining,
        None,
        [
            [
                "drain",
                "maintenance.draining",
                "Node {} is drained for maintenance",
            ],
            ["revive", "maintenance.revived", "Node {} takes part again"],
        ],
    );
    if (1..now.version).contains(&before.version) {
        let text = format!(
            "Formats of version {} were enabled: older releases cannot run",
            now.version
        );
        events.push(Happening::own("formats", text));
    }
    events
}

/// The node that publishes what all nodes notice: the first of those that ran at both times, if
/// they are a majority.
fn spokesman<'a>(before: &'a Observation, now: &'a Observation) -> Option<&'a String> {
    let mut witnesses = before.running.intersection(&now.running);
    (2 * witnesses.clone().count() > now.members.len().min(before.members.len()))
        .then(|| witnesses.next())?
}

fn took_over(node: &str, mut queues: Vec<String>) -> Option<String> {
    queues.sort();
    match queues.len() {
        0 => None,
        1..=NAMED_MAX => Some(format!("Node {node} now leads {}", queues.join(", "))),
        many => Some(format!("Node {node} now leads {many} more queues")),
    }
}

/// Merges the histories of all nodes. An event that several nodes recorded appears once.
fn merge(histories: Vec<(NodeId, Vec<EventRow>)>) -> Vec<EventRow> {
    let reports = histories
        .into_iter()
        .flat_map(|(node, events)| events.into_iter().map(move |event| (node, event)));
    let mut reports: Vec<(NodeId, EventRow)> = reports.collect();
    reports.sort_by_key(|(_, event)| event.at);
    let mut merged: Vec<(Vec<NodeId>, EventRow)> = Vec::new();
    for (node, event) in reports {
        let recent = merged.iter_mut().rev();
        let mut recent = recent.take_while(|(_, told)| told.at + DUPLICATE_WINDOW_MS > event.at);
        let same = recent.find(|(reporters, told)| {
            told.kind == event.kind && told.text == event.text && !reporters.contains(&node)
        });
        match same {
            Some((reporters, _)) => reporters.push(node),
            None => merged.push((vec![node], event)),
        }
    }
    merged.into_iter().map(|(_, event)| event).collect()
}

fn observe(broker: &Broker, catalog: &Catalog) -> Observation {
    let version = if catalog.is_bootstrapped() {
        catalog.format_version()
    } else {
        0
    };
    let mut seen = Observation {
        running: broker.running().into_iter().collect(),
        version,
        ..Default::default()
    };
    for (id, node) in catalog.nodes() {
        seen.members.insert(node.name.clone());
        if broker.directory.is_disk_sick(id) {
            seen.sick_disks.insert(node.name.clone());
        }
        seen.draining
            .extend(node.draining.then(|| node.name.clone()));
    }
    for (node, active) in broker.alarms.nodes_with_alarms() {
        seen.memory_alarms
            .extend(active.memory.then(|| broker.name_of(node)));
        seen.disk_alarms
            .extend(active.disk.then(|| broker.name_of(node)));
    }
    seen
}

/// `speaks`: whether this node publishes it.
fn report_event(broker: &Broker, event: Happening, speaks: bool) {
    let events = broker.directory.events();
    events.add_to_history(event.kind, event.text);
    if speaks {
        events.publish(&event.key, || fields_from_json(event.fields));
    }
}

/// Reports events, and chooses stand-ins, for as long as the node runs.
pub async fn watch_events(broker: Broker) {
    let mut seen = observe(&broker, &broker.view.catalog());
    let (mut warnings, mut bridges) = (Warnings::default(), BTreeMap::new());
    broker.directory.statistics().take_queue_changes();
    // The last group at each of the latest polls, oldest first.
    let mut last_groups =
        VecDeque::from([broker.view.catalog().highest_group_id(); NEW_QUEUE_POLLS]);
    loop {
        tokio::time::sleep(INTERVAL).await;
        let current = broker.view.catalog();
        let now = observe(&broker, &current);
        let speaks = spokesman(&seen, &now) == Some(&broker.info.name);
        for event in differences(&seen, &now) {
            report_event(&broker, event, speaks);
        }
        for (kind, text) in warnings.poll(
            &redundancy::redundancy(&broker),
            &redundancy::names_of(&broker, broker.running_ids()),
        ) {
            tracing::warn!("{text}");
            report_event(&broker, Happening::own(kind, text), speaks);
        }
        let changes = broker.directory.statistics().take_queue_changes();
        // A new queue's first election, which may take some seconds, is not reported.
        last_groups.push_back(current.highest_group_id());
        let last_settled = last_groups.pop_front().unwrap_or(GroupId::NONE);
        let taken = changes
            .newly_led
            .iter()
            .filter(|group| **group <= last_settled);
        let taken = taken.filter_map(|group| current.queue_by_group(*group));
        let taken = taken.map(|queue| queue.resource().to_string()).collect();
        if let Some(text) = took_over(&broker.info.name, taken) {
            report_event(&broker, Happening::own("leader", text), true);
        }
        note_lost_consumers(&broker, &changes.lost_last_consumer, &current);
        bridges = report_bridges(&broker, bridges, &current);
        seen = now;
        statistics::choose_stand_ins(&broker).await;
    }
}

/// Publishes how this node's bridges differ from `before`, and returns them: each by its key,
/// with the keys and the fields of its events.
fn report_bridges(
    broker: &Broker,
    mut before: BTreeMap<String, ([&'static str; 2], Value)>,
    catalog: &Catalog,
) -> BTreeMap<String, ([&'static str; 2], Value)> {
    let (events, mut now) = (broker.directory.events(), BTreeMap::new());
    if !BRIDGE_KEYS
        .as_flattened()
        .iter()
        .any(|key| events.should_publish(key))
    {
        return now;
    }
    for listed in bridges::list_own_bridges(broker) {
        let (keys, mut row) = (BRIDGE_KEYS[usize::from(!listed.is_shovel())], listed.row());
        row["status"] = listed.state().into();
        let mut own: Value = BRIDGE_FIELDS
            .iter()
            .map(|field| (*field, row[field].take()))
            .collect();
        if !listed.is_shovel() {
            own["error"] = own["reason"].take();
        }
        if before
            .remove(&listed.bridge.key)
            .is_none_or(|(_, known)| known != own)
        {
            events.publish(keys[0], || fields_from_json(own.clone()));
        }
        now.insert(listed.bridge.key, (keys, own));
    }
    if !before.is_empty() {
        // Another node runs these now.
        for bridge in warren_bridge::definition::defined_bridges(catalog).iter() {
            drop(before.remove(&bridge.key));
        }
    }
    for ([_, key], mut own) in before.into_values() {
        for field in ["status", "reason", "error"].iter() {
            own[field] = Value::Null;
        }
        events.publish(key, || fields_from_json(own));
    }
    now
}

/// The answer to [`Question::Events`].
pub(crate) fn own_events(broker: &Broker) -> Vec<String> {
    let row = |Summary { at_ms, kind, text }| {
        json(&EventRow {
            at: at_ms,
            kind: kind.to_owned(),
            text,
        })
    };
    broker
        .directory
        .events()
        .history()
        .into_iter()
        .map(row)
        .collect()
}

/// Records that these queues have lost their last consumer. Empty queues are left out: clients
/// leave them routinely.
fn note_lost_consumers(broker: &Broker, groups: &[GroupId], catalog: &Catalog) {
    if groups.is_empty() {
        return;
    }
    let rows = broker
        .directory
        .statistics()
        .queue_metrics(groups, SampleRanges::default());
    let backlogged = rows.iter().filter(|row| row.lengths.now.messages_ready > 0);
    let mut queues = backlogged.filter_map(|row| catalog.queue_by_group(row.group));
    let Some(first) = queues.next() else { return };
    let text = match queues.count() {
        0 => format!("The last consumer has left {}", first.resource()),
        more => format!(
            "The last consumer has left {} and {more} more",
            first.resource()
        ),
    };
    report_event(broker, Happening::own("consumers_lost", text), true);
}

pub(crate) async fn list_events(broker: &Broker) -> Rows {
    let read = |rows: Vec<String>| {
        rows.iter()
            .filter_map(|row| warren_api::json::read(row).ok())
            .collect()
    };
    let histories = broker.ask_all(Question::Events).await;
    let histories = histories
        .into_iter()
        .map(|(node, rows)| (node, read(rows)))
        .collect();
    Ok(merge(histories).iter().map(json).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(names: &str) -> BTreeSet<String> {
        names.chars().map(String::from).collect()
    }

    #[test]
    fn differences_become_events() {
        let before = Observation {
            running: names("ab"),
            memory_alarms: names("a"),
            ..Observation::default()
        };
        let now = Observation {
            running: names("ac"),
            draining: names("a"),
            ..Observation::default()
        };
        let told = |event: &Happening| format!("{}: {}", event.key, event.text);
        assert_eq!(
            Vec::from_iter(differences(&before, &now).iter().map(told)),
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
    fn the_first_node_of_a_majority_speaks_for_all() {
        let seen = |running| Observation {
            running: names(running),
            members: names("abc"),
            ..Observation::default()
        };
        let check = |before, now, expected| {
            assert_eq!(
                spokesman(&seen(before), &seen(now)).map(|it| &**it),
                expected
            )
        };
        check("abc", "bc", Some("b"));
        check("bc", "abc", Some("b"));
        check("abc", "a", None);
        check("a", "abc", None);
    }

    #[test]
    fn many_queues_are_counted_and_few_are_named() {
        let queues = |count: usize| (0..count).map(|number| format!("q{number}")).collect();
        assert_eq!(took_over("a", queues(0)), None);
        assert_eq!(
            took_over("a", queues(2)).as_deref(),
            Some("Node a now leads q0, q1")
        );
        assert_eq!(
            took_over("a", queues(9)).as_deref(),
            Some("Node a now leads 9 more queues")
        );
    }

    #[test]
    fn duplicate_events_are_merged() {
        let event = |at, text: &str| EventRow {
            at,
            text: text.to_owned(),
            ..EventRow::default()
        };
        let merged = merge(vec![
            (
                NodeId(1),
                vec![
                    event(1_000, "c is down"),
                    event(5_000, "c is up"),
                    event(9_000, "c is down"),
                ],
            ),
            (
                NodeId(2),
                vec![
                    event(1_900, "c is down"),
                    event(5_200, "c is up"),
                    event(9_100, "c is down"),
                ],
            ),
            (NodeId(3), vec![event(90_000, "c is down")]),
        ]);
        let told: Vec<(u64, &str)> = merged
            .iter()
            .map(|event| (event.at, event.text.as_str()))
            .collect();
        assert_eq!(
            told,
            [
                (1_000, "c is down"),
                (5_000, "c is up"),
                (9_000, "c is down"),
                (90_000, "c is down")
            ]
        );
    }
}

//! Health checks on a node's status, with the messages of rabbitmq-diagnostics, which scripts
//! search for.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use warren_api::{Cause, Failure};
use warren_operations::node::status::{NodeStatus, ShowStatus};

use crate::Exit;
use crate::command::{Entry, computed};
use crate::format::{Style, to_json};
use crate::report::{self, ByteUnit, UnitArgument};
use crate::summary::{Summary, Verdict};
use crate::task::{Printed, Shown};

/// The result of a check.
#[derive(Debug, PartialEq)]
pub(crate) struct CheckResult {
    /// Whether the check has passed. If not, the exit status is 69.
    is_healthy: bool,
    text: String,
    /// The output with `--formatter json`.
    json: Value,
}

impl CheckResult {
    fn passed(text: String, summary: &Summary) -> Self {
        Self {
            is_healthy: true,
            text,
            json: summary.to_json(),
        }
    }

    /// A success whose JSON has no text.
    pub(crate) fn ok(text: impl Into<String>) -> Self {
        Self::passed(text.into(), &Summary::ok())
    }

    /// A success whose JSON has the text.
    pub(crate) fn told(text: String) -> Self {
        let summary = Summary::message(&text);
        Self::passed(text, &summary)
    }

    /// The result of a question, which succeeds even if the answer is no.
    fn answer(text: String, is_so: bool) -> Self {
        let summary = Summary::message(&text).with_result(Verdict::Answer(is_so));
        Self::passed(text, &summary)
    }

    pub(crate) fn failed(text: String) -> Self {
        let json = Summary::message(&text)
            .with_result(Verdict::Error)
            .to_json();
        Self {
            is_healthy: false,
            text,
            json,
        }
    }

    pub(crate) fn print(&self, style: Style) -> Printed {
        let text = style.result(&self.text, &self.json);
        if self.is_healthy {
            Ok(text)
        } else {
            Err(Exit::new(Cause::Unavailable, format!("Error:\n{text}")))
        }
    }
}

/// A command that asks for the node's status, and has arguments of the type `A` for its output.
pub(crate) fn of_status<A: JsonSchema + 'static>(
    usage: &'static str,
    about: &'static str,
) -> Entry<A, NodeStatus> {
    computed(usage, about, |_| Ok(ShowStatus {}))
}

impl<A: 'static> Entry<A, NodeStatus> {
    /// A health check on the status of a node that has started.
    pub(crate) fn check(self, check: fn(&NodeStatus) -> CheckResult) -> Self {
        self.check_with(move |_, status, _| check(status))
    }

    /// Like [`Self::check`], for a check that depends on the command line.
    pub(crate) fn check_with(
        self,
        check: impl Fn(&A, &NodeStatus, &Shown<'_>) -> CheckResult + 'static,
    ) -> Self {
        self.health_check().output(move |arguments, status, shown| {
            need_started(&status)?;
            check(arguments, &status, shown).print(shown.style)
        })
    }

    pub(crate) fn check_even_if_stopped(self, check: fn(&NodeStatus) -> CheckResult) -> Self {
        self.health_check()
            .output(move |_, status, shown| check(&status).print(shown.style))
    }
}

pub(crate) fn need_started(status: &NodeStatus) -> Result<(), Exit> {
    if status.is_running {
        return Ok(());
    }
    let hint = "If it has been started, it may wait for its cluster: see 'cluster_status'.";
    let text = format!("Error: {}\n{hint}\n", Failure::not_running().text);
    Err(Exit::new(Cause::Usage, text))
}

pub(crate) fn running(status: &NodeStatus) -> CheckResult {
    let node = &status.node;
    if status.is_running {
        return CheckResult::told(format!(
            "RabbitMQ on node {node} is fully booted and running"
        ));
    }
    CheckResult::failed(format!(
        "RabbitMQ on node {node} is not running or has not fully booted yet (check with \
         is_booting)"
    ))
}

pub(crate) fn is_running(status: &NodeStatus) -> CheckResult {
    CheckResult::answer(running(status).text, status.is_running)
}

pub(crate) fn booting(status: &NodeStatus) -> CheckResult {
    let state = if status.is_booting {
        "booting"
    } else {
        "fully booted (check with is_running), stopped or has not started booting yet"
    };
    let text = format!("RabbitMQ on node {} is {state}", status.node);
    CheckResult::answer(text, status.is_booting)
}

pub(crate) fn metadata(status: &NodeStatus) -> CheckResult {
    let store = format!("Metadata store on node {}", status.node);
    if status.is_running {
        CheckResult::told(format!("{store} has completed its initialization"))
    } else {
        CheckResult::failed(format!("{store} has not yet finished initializing"))
    }
}

pub(crate) fn cluster_size(status: &NodeStatus) -> CheckResult {
    let node = &status.node;
    match status.missing_nodes {
        0 => CheckResult::ok(format!(
            "Target cluster size has been reached on node {node}"
        )),
        missing => CheckResult::failed(format!(
            "The cluster of {node} waits for {missing} more node(s) to join"
        )),
    }
}

pub(crate) fn virtual_hosts(status: &NodeStatus) -> CheckResult {
    CheckResult::ok(format!(
        "Node {} reported all vhosts as running",
        status.node
    ))
}

pub(crate) fn version(status: &NodeStatus) -> CheckResult {
    let summary = Summary {
        value: Some(status.rabbitmq_version.clone()),
        ..Summary::ok()
    };
    CheckResult::passed(status.rabbitmq_version.clone(), &summary)
}

pub(crate) fn no_alarms(status: &NodeStatus) -> CheckResult {
    let node = &status.node;
    if status.alarms.is_empty() {
        CheckResult::ok(format!(
            "Node {node} reported no alarms, local or clusterwide"
        ))
    } else {
        alarmed(node, status.alarms.clone())
    }
}

pub(crate) fn no_local_alarms(status: &NodeStatus) -> CheckResult {
    // As in RabbitMQ, the status has each alarm only as a sentence, which ends with its node.
    let node = &status.node;
    let ending = format!(" on node {node}");
    let mut alarms = status.alarms.clone();
    alarms.retain(|alarm| alarm.ends_with(&ending));

    if alarms.is_empty() {
        CheckResult::ok(format!("Node {node} reported no local alarms"))
    } else {
        alarmed(node, alarms)
    }
}

fn alarmed(node: &str, alarms: Vec<String>) -> CheckResult {
    let text = alarms.join("\n");
    let summary = Summary {
        result: Some(Verdict::Error),
        node: Some(node.to_owned()),
        alarms: Some(alarms),
        ..Summary::default()
    };
    CheckResult {
        is_healthy: false,
        text,
        json: summary.to_json(),
    }
}

pub(crate) fn alarms(status: &NodeStatus) -> CheckResult {
    let summary = Summary {
        alarms: Some(status.alarms.clone()),
        ..Summary::ok_on(&status.node)
    };
    CheckResult::passed(no_alarms(status).text, &summary)
}

pub(crate) fn listeners(status: &NodeStatus) -> CheckResult {
    let lines: Vec<String> = status.listeners.iter().map(report::listener).collect();
    let summary = Summary {
        listeners: Some(status.listeners.clone()),
        ..Summary::ok_on(&status.node)
    };
    CheckResult::passed(lines.join("\n"), &summary)
}

#[derive(Deserialize, JsonSchema)]
pub(crate) struct PortArgument {
    pub(crate) port: u16,
}

pub(crate) fn port_listener(
    wanted: &PortArgument,
    status: &NodeStatus,
    _: &Shown<'_>,
) -> CheckResult {
    let port = wanted.port;
    let node = &status.node;
    if status
        .listeners
        .iter()
        .any(|listener| listener.port == port)
    {
        let text = format!("A listener for port {port} is running on node {node}.");
        let summary = Summary {
            port: Some(port.to_string()),
            ..Summary::ok_on(node)
        };
        return CheckResult::passed(text, &summary);
    }
    CheckResult::failed(format!(
        "No listener for port {port} is active on node {node}. Found listeners that use the \
         following ports: {}",
        ports(status)
    ))
}

#[derive(Deserialize, JsonSchema)]
pub(crate) struct ProtocolArgument {
    pub(crate) protocol: String,
}

pub(crate) fn protocol_listener(
    given: &ProtocolArgument,
    status: &NodeStatus,
    shown: &Shown<'_>,
) -> CheckResult {
    let lower = given.protocol.to_ascii_lowercase();
    // The command line knows a few more aliases than the HTTP API.
    let wanted = match lower.as_str() {
        "amqp_tls" | "amqp_ssl" => "amqp/ssl",
        "distribution" => "clustering",
        "management" => "http",
        "prometheus" | "http_prometheus" => "http/prometheus",
        other => warren_config::listeners::named(&shown.tool.listeners, other)
            .map_or(other, |listener| listener.name()),
    };

    let node = &status.node;
    let mut protocols: Vec<&str> = status
        .listeners
        .iter()
        .map(|listener| listener.protocol.as_str())
        .collect();
    if protocols.contains(&wanted) {
        let text = format!("A listener for protocol {wanted} is running on node {node}.");
        let summary = Summary {
            protocol: Some(wanted.to_owned()),
            ..Summary::ok_on(node)
        };
        return CheckResult::passed(text, &summary);
    }

    protocols.sort_unstable();
    protocols.dedup();
    CheckResult::failed(format!(
        "No listener for protocol {wanted} is active on node {node}. Found listeners for the \
         following protocols: {}",
        protocols.join(", ")
    ))
}

#[derive(Deserialize, JsonSchema)]
pub(crate) struct AddressArgument {
    pub(crate) address: Option<String>,
}

/// The result of `check_port_connectivity` once the tool has connected to every port.
pub(crate) fn connected(
    given: &AddressArgument,
    status: &NodeStatus,
    _: &Shown<'_>,
) -> CheckResult {
    let means = match &given.address {
        None => "node hostname resolution".to_owned(),
        Some(address) => format!("{address} for target IP address"),
    };
    let text = format!(
        "Successfully connected to ports {} on node {} (using {means})",
        ports(status),
        status.node
    );
    CheckResult {
        text,
        ..listeners(status)
    }
}

fn ports(status: &NodeStatus) -> String {
    let mut ports: Vec<u16> = status
        .listeners
        .iter()
        .map(|listener| listener.port)
        .collect();
    ports.sort_unstable();
    let ports: Vec<String> = ports.iter().map(u16::to_string).collect();
    ports.join(", ")
}

#[derive(Serialize)]
struct MemoryShare {
    bytes: u64,
    percentage: f64,
    budget: Option<u64>,
}

/// A line for each part of the node's memory, in RabbitMQ's form, to which a part with a budget
/// adds its size.
#[expect(clippy::cast_precision_loss, reason = "percentages have two decimals")]
pub(crate) fn memory(given: &UnitArgument, status: &NodeStatus, _: &Shown<'_>) -> CheckResult {
    let unit = ByteUnit::of(given);
    let used = status.memory_used.max(1) as f64;

    let mut lines = Vec::new();
    let mut shares = Map::new();
    for part in &status.memory_parts {
        let percentage = (part.bytes as f64 * 10_000.0 / used).round() / 100.0;
        let budget = match part.budget {
            Some(budget) => format!(", budget {}", unit.format(budget)),
            None => String::new(),
        };
        let size = unit.format(part.bytes);
        lines.push(format!("{}: {size} ({percentage:?}%){budget}", part.name));

        let share = MemoryShare {
            bytes: part.bytes,
            percentage,
            budget: part.budget,
        };
        shares.insert(part.name.clone(), to_json(&share));
    }
    CheckResult {
        is_healthy: true,
        text: lines.join("\n"),
        json: shares.into(),
    }
}

//! Health checks on a node's status, with the messages of rabbitmq-diagnostics, which scripts
//! search for.

use serde_json::{Value, json};

use super::format::{items, line, text, texts};
use super::plan::Plan;
use super::report::{ByteUnit, LISTENER};

/// Judges a node's status.
pub(super) type Check = fn(&Value, &Plan) -> CheckResult;

/// The result of a check.
#[derive(Debug, PartialEq)]
pub(super) struct CheckResult {
    /// Whether the check has passed. If not, the exit status is 69.
    pub(super) is_healthy: bool,
    pub(super) text: String,
    /// The output with `--formatter json`.
    pub(super) json: Value,
}

impl CheckResult {
    /// Adds a field to the JSON output.
    pub(super) fn with(mut self, key: &str, value: impl Into<Value>) -> Self {
        self.json[key] = value.into();
        self
    }
}

/// A success whose JSON has the text.
pub(super) fn good(text: String) -> CheckResult {
    CheckResult {
        is_healthy: true,
        json: json!({"message": text}),
        text,
    }
}

/// A success whose JSON has no text.
pub(super) fn ok(template: &str, status: &Value) -> CheckResult {
    CheckResult {
        is_healthy: true,
        json: json!({"result": "ok"}),
        text: line(template, status),
    }
}

pub(super) fn bad(text: String) -> CheckResult {
    CheckResult {
        is_healthy: false,
        json: json!({"result": "error", "message": text}),
        text,
    }
}

/// The result of a question, which succeeds even if the answer is no.
pub(super) fn answer(text: String, is_so: &Value) -> CheckResult {
    CheckResult {
        is_healthy: true,
        json: json!({"result": *is_so == true, "message": text}),
        text,
    }
}

pub(super) fn running(status: &Value, _: &Plan) -> CheckResult {
    if status["is_running"] == true {
        return good(line(
            "RabbitMQ on node {node} is fully booted and running",
            status,
        ));
    }
    bad(line(
        "RabbitMQ on node {node} is not running or has not fully booted yet (check with \
         is_booting)",
        status,
    ))
}

pub(super) fn booting(status: &Value, _: &Plan) -> CheckResult {
    let otherwise = "fully booted (check with is_running), stopped or has not started booting yet";
    let state = if status["is_booting"] == true {
        "booting"
    } else {
        otherwise
    };
    answer(
        line("RabbitMQ on node {node} is ", status) + state,
        &status["is_booting"],
    )
}

pub(super) fn metadata(status: &Value, _: &Plan) -> CheckResult {
    if status["is_running"] == true {
        return good(line(
            "Metadata store on node {node} has completed its initialization",
            status,
        ));
    }
    bad(line(
        "Metadata store on node {node} has not yet finished initializing",
        status,
    ))
}

pub(super) fn cluster_size(status: &Value, _: &Plan) -> CheckResult {
    if status["missing_nodes"] == 0 {
        return ok(
            "Target cluster size has been reached on node {node}",
            status,
        );
    }
    bad(line(
        "The cluster of {node} waits for {missing_nodes} more node(s) to join",
        status,
    ))
}

pub(super) fn no_alarms(status: &Value, _: &Plan) -> CheckResult {
    check_alarms(
        status,
        "",
        "Node {node} reported no alarms, local or clusterwide",
    )
}

pub(super) fn no_local_alarms(status: &Value, _: &Plan) -> CheckResult {
    check_alarms(
        status,
        &line(" on node {node}", status),
        "Node {node} reported no local alarms",
    )
}

/// Fails if the line of an alarm has this ending.
fn check_alarms(status: &Value, ending: &str, otherwise: &str) -> CheckResult {
    let lines: Vec<String> = texts(&status["alarms"])
        .into_iter()
        .filter(|line| line.ends_with(ending))
        .collect();
    let json = json!({"result": "error", "node": status["node"], "alarms": lines});
    if lines.is_empty() {
        ok(otherwise, status)
    } else {
        CheckResult {
            json,
            ..bad(lines.join("\n"))
        }
    }
}

pub(super) fn alarms(status: &Value, plan: &Plan) -> CheckResult {
    of_node(no_alarms(status, plan).text, status).with("alarms", texts(&status["alarms"]))
}

/// A success whose JSON names the node.
fn of_node(text: String, status: &Value) -> CheckResult {
    CheckResult {
        is_healthy: true,
        json: json!({"result": "ok", "node": status["node"]}),
        text,
    }
}

pub(super) fn listeners(status: &Value, _: &Plan) -> CheckResult {
    let lines: Vec<String> = items(&status["listeners"])
        .map(|listener| line(LISTENER, listener))
        .collect();
    of_node(lines.join("\n"), status).with("listeners", status["listeners"].clone())
}

pub(super) fn port_listener(status: &Value, plan: &Plan) -> CheckResult {
    if let Some(found) = items(&status["listeners"])
        .find(|listener| listener.get("port") == plan.request.get("port"))
    {
        let result = of_node(
            plan.fill(
                "A listener for port {port} is running on node {node}.",
                status,
            ),
            status,
        );
        return result.with("port", text(&found["port"]));
    }
    let template = "No listener for port {port} is active on node {node}. Found listeners that use the following ports";
    bad(format!(
        "{}: {}",
        plan.fill(template, status),
        ports(status)
    ))
}

pub(super) fn protocol_listener(status: &Value, plan: &Plan) -> CheckResult {
    let lower = plan.request.name("protocol").to_ascii_lowercase();
    // The command line knows a few more aliases than the HTTP API.
    let wanted = match lower.as_str() {
        "amqp_tls" | "amqp_ssl" => "amqp/ssl",
        "distribution" => "clustering",
        "management" => "http",
        "prometheus" | "http_prometheus" => "http/prometheus",
        other => warren_config::listeners::named(&plan.listeners, other)
            .map_or(other, |listener| listener.name()),
    };
    let node = text(&status["node"]);
    let mut protocols: Vec<&str> = items(&status["listeners"])
        .filter_map(|one| one["protocol"].as_str())
        .collect();
    if protocols.contains(&wanted) {
        let text = format!("A listener for protocol {wanted} is running on node {node}.");
        return of_node(text, status).with("protocol", wanted);
    }
    protocols.sort_unstable();
    protocols.dedup();
    bad(format!(
        "No listener for protocol {wanted} is active on node {node}. Found listeners for the \
         following protocols: {}",
        protocols.join(", ")
    ))
}

/// The result of `check_port_connectivity` once the tool has connected to every port.
pub(super) fn connected(status: &Value, plan: &Plan) -> CheckResult {
    let by = match plan.request.get("address") {
        None => "on node {node} (using node hostname resolution)",
        Some(_) => "on node {node} (using {address} for target IP address)",
    };
    let text = format!(
        "Successfully connected to ports {} {}",
        ports(status),
        plan.fill(by, status)
    );
    CheckResult {
        text,
        ..listeners(status, plan)
    }
}

fn ports(status: &Value) -> String {
    let mut ports: Vec<_> = items(&status["listeners"])
        .map(|listener| listener["port"].as_u64())
        .collect();
    ports.sort_unstable();
    text(&ports.into())
}

/// A line for each part of the node's memory, in RabbitMQ's form, to which a part with a budget
/// adds its size.
pub(super) fn memory(status: &Value, plan: &Plan) -> CheckResult {
    let (unit, used) = (
        ByteUnit::of(&plan.request),
        status["memory_used"].as_f64().unwrap_or(0.0).max(1.0),
    );
    let (mut lines, mut json) = (Vec::new(), json!({}));
    for part in items(&status["memory_parts"]) {
        let (name, bytes, budget) = (text(&part["name"]), &part["bytes"], &part["budget"]);
        let percentage = (bytes.as_f64().unwrap_or(0.0) * 10_000.0 / used).round() / 100.0;
        let limit = if budget.is_null() {
            String::new()
        } else {
            format!(", budget {}", unit.format(budget))
        };
        lines.push(format!(
            "{name}: {} ({percentage:?}%){limit}",
            unit.format(bytes)
        ));
        json[name] = json!({"bytes": bytes, "percentage": percentage, "budget": budget});
    }
    CheckResult {
        json,
        ..good(lines.join("\n"))
    }
}

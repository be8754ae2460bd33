//! The output of commands whose request has succeeded.

use serde_json::{Value, json};
use warren_api::{Cause, Request};
use warren_machines::auth::{HashAlgorithm, PasswordHash};
use warren_operations::findings::{FindingRow, Severity};

use super::checks::CheckResult;
use super::format::{Columns, Style, entries, items, line, plain, text, texts};
use super::plan::Plan;
use super::report::{self, ByteUnit};
use super::{Exit, Invocation, expressions};

/// Formats a node's answer. `Err` if the answer makes the command fail.
pub(super) type Output = fn(&Shown<'_>) -> Printed;
type Printed = Result<String, Exit>;

/// A node's rows, with the command that has asked for them.
pub struct Shown<'a> {
    pub(super) invocation: &'a Invocation,
    pub(super) plan: &'a Plan,
    pub(super) request: &'a Request,
    pub(super) style: Style,
    pub(super) rows: &'a [Value],
    /// The first row; null if there is none.
    pub(super) first: &'a Value,
}

pub(super) fn done(shown: &Shown<'_>) -> Printed {
    Ok(shown.invocation.done(&[], shown.plan.message))
}

pub(super) fn result(shown: &Shown<'_>) -> Printed {
    let text = shown.invocation.fill(shown.plan.message, shown.first);
    Ok(shown
        .style
        .result(&text, &json!({"result": "ok", "message": text})))
}

pub(super) fn rows(shown: &Shown<'_>) -> Printed {
    Ok(shown.style.rows(&shown.plan.columns, shown.rows))
}

/// What a policy does, for standard error, with a line for each finding. `-q` leaves only the
/// warnings.
pub(super) fn policy_findings(style: Style, rows: &[Value]) -> String {
    let mut lines = String::new();
    for row in rows {
        let Ok(row) = serde_json::from_value::<FindingRow>(row.clone()) else {
            continue;
        };
        let label = match row.severity {
            Severity::Info if style.quiet => continue,
            Severity::Info => "note",
            Severity::Warning | Severity::Problem => "warning",
        };
        lines += &format!("{label}: {}.", plain(&row.finding));
        if !row.advice.is_empty() {
            lines += &format!(" {}.", plain(&row.advice));
        }
        lines.push('\n');
    }
    lines
}

/// Prints queues. With a banner, it also says if some counts do not come from leaders.
pub(super) fn queues(shown: &Shown<'_>) -> Printed {
    let notes = [
        ("replica", "whose counts come from a replica and may lag"),
        ("nowhere", "whose counts are unknown"),
    ];
    let notes = notes.iter().filter_map(|(source, note)| {
        let count = shown
            .rows
            .iter()
            .filter(|row| row["counts_from"] == *source)
            .count();
        (count > 0 && shown.style.banner)
            .then(|| format!("Queues without a leader, {note}: {count}\n"))
    });
    Ok(rows(shown)? + &notes.collect::<String>())
}

/// Prints the `items` of a page. With a banner, it also says where the next page begins.
pub fn page(shown: &Shown<'_>) -> Printed {
    let rows: Vec<Value> = items(&shown.first["items"]).cloned().collect();
    let next = shown.first["next"].as_str().filter(|_| shown.style.banner);
    let hint = next
        .map(|next| format!("There are more: --from={next:?}\n"))
        .unwrap_or_default();
    Ok(shown.style.rows(&shown.plan.columns, &rows) + &hint)
}

/// Prints a table of the nodes, and a line for each finding.
pub(super) fn redundancy(shown: &Shown<'_>) -> Printed {
    Ok(shown.style.report(shown.first, |row, _| {
        let nodes = Vec::from_iter(items(&row["nodes"]).cloned());
        let findings = items(&row["findings"]).map(|finding| line("{text}\n", finding));
        shown.style.rows(
            &Columns::of("name zone running replicas leaders", false),
            &nodes,
        ) + &findings.collect::<String>()
    }))
}

pub(super) fn check(shown: &Shown<'_>) -> Printed {
    checked(
        shown.style,
        &shown.plan.check.expect("the command is a check")(shown.first, shown.plan),
    )
}

pub(super) fn check_started(shown: &Shown<'_>) -> Printed {
    need_started(shown.first).and_then(|()| check(shown))
}

pub(super) fn checked(style: Style, result: &CheckResult) -> Printed {
    let text = style.result(&result.text, &result.json);
    if result.is_healthy {
        Ok(text)
    } else {
        Err(Exit::new(Cause::Unavailable, format!("Error:\n{text}")))
    }
}

fn need_started(status: &Value) -> Result<(), Exit> {
    let hint = "If it has been started, it may wait for its cluster: see 'cluster_status'.";
    let stopped = || {
        Exit::new(
            Cause::Usage,
            format!(
                "Error: {}\n{hint}\n",
                warren_api::Failure::not_running().text
            ),
        )
    };
    if status["is_running"] == true {
        Ok(())
    } else {
        Err(stopped())
    }
}

pub(super) fn status(shown: &Shown<'_>) -> Printed {
    need_started(shown.first)?;
    let mut row = shown.first.clone();
    // The node does not read the file of enabled plugins, so the tool fills in its path.
    if !shown.invocation.names_node {
        row["enabled_plugin_file"] = shown.invocation.plugins_file.display().to_string().into();
    }
    Ok(shown.style.report(&row, |row, banner| {
        report::status(row, banner, ByteUnit::of(shown.request))
    }))
}

/// Succeeds once enough nodes are running.
pub(super) fn online(shown: &Shown<'_>) -> Printed {
    let (running, wanted) = (
        items(&shown.first["running_nodes"]).count(),
        shown.request.parse::<usize>("count")?,
    );
    if running < wanted {
        return Err(Exit::error(
            Cause::Temporary,
            &format!("{running} of {wanted} nodes are online"),
        ));
    }
    done(shown)
}

/// Fails if a certificate expires soon.
pub(super) fn expiring(shown: &Shown<'_>) -> Printed {
    let (within, unit) = (
        shown.request.parse("within")?,
        shown.request.name("unit").to_lowercase(),
    );
    let certificates = serde_json::from_value(shown.rows.into()).unwrap_or_default();
    let late = warren_operations::node::certificates::expiring(certificates, within, &unit)?;
    if late.is_empty() {
        let text = format!("No certificates are expiring within {within} {unit}.");
        return Ok(shown.style.result(&text, &json!({"result": "ok"})));
    }
    let late: String = late
        .iter()
        .map(|row| format!("\n{} ({}): {}", row.file, row.subject, row.validity))
        .collect();
    Err(Exit::error(
        Cause::Unavailable,
        &format!("Certificates that are expired or expire soon:{late}"),
    ))
}

/// A message's properties, one per row.
pub(super) fn message(shown: &Shown<'_>) -> Printed {
    if shown.style.is_json() {
        return Ok(format!(
            "{}\n",
            json!({"result": "ok", "message": shown.first})
        ));
    }
    let rows: Vec<Value> = entries(shown.first)
        .map(|(key, value)| json!({"keys": key, "values": value}))
        .collect();
    Ok(shown.style.rows(&Columns::of("", true), &rows))
}

/// The deprecated features, from the node's environment.
pub(super) fn deprecated(shown: &Shown<'_>) -> Printed {
    let environment: warren_operations::node::environment::NodeEnvironment =
        serde_json::from_value(shown.first.clone()).unwrap_or_default();
    let mut rows = Vec::new();
    for feature in environment.rabbit.permit_deprecated_features.rows() {
        let phase = feature.deprecation_phase;
        rows.push(
            json!({"name": feature.name, "deprecation_phase": phase, "state": feature.state}),
        );
    }
    Ok(shown.style.rows(&Columns::of("", true), &rows))
}

/// The limits of one vhost or user are a bare JSON object, or the text `none`.
pub(super) fn limits(shown: &Shown<'_>, none: &str) -> Printed {
    if shown.request.is_set("global") {
        return rows(shown);
    }
    let text = shown.first["limits"].as_str().unwrap_or(none);
    let json =
        json!({"result": "ok", "node": shown.invocation.called, "value": text, "message": text});
    Ok(if shown.style.is_json() {
        format!("{json}\n")
    } else {
        format!("{text}\n")
    })
}

pub(super) fn variables(shown: &Shown<'_>) -> Printed {
    let lines: Vec<String> = entries(shown.first)
        .map(|(name, value)| format!("{name}={}", text(value)))
        .collect();
    let json = json!({"result": "ok", "node": shown.invocation.called, "variables": shown.first});
    Ok(shown.style.result(&lines.join("\n"), &json))
}

pub(super) fn addresses(
    &Shown {
        invocation,
        request,
        style,
        rows,
        ..
    }: &Shown<'_>,
) -> Printed {
    let (node, host, family) = (
        &invocation.called,
        request.name("hostname"),
        request.name("address_family"),
    );
    if rows.is_empty() {
        return Err(Exit::error(
            Cause::Invalid,
            &format!("Hostname {host} does not resolve"),
        ));
    }
    let json = json!({"result": "ok", "node": node, "hostname": host, "address_family": family, "addresses": rows});
    Ok(style.result(&texts(&json["addresses"]).join("\n"), &json))
}

pub(super) fn closed(shown: &Shown<'_>) -> Printed {
    let text = line("Closed {connections} connections", shown.first);
    Ok(shown.style.result(&text, &json!({"message": text})))
}

pub(super) fn imported(shown: &Shown<'_>) -> Printed {
    let message = line(
        "Successfully imported definitions: {changed} entries made or changed",
        shown.first,
    );
    Ok(shown
        .invocation
        .done(&texts(&shown.first["notes"]), &message))
}

pub(super) fn expression(shown: &Shown<'_>) -> Printed {
    Ok(expressions::evaluate(shown.request.name("code"), shown.first) + "\n")
}

/// The password's hash with a new salt. Scripts expect it in the second line, or in the first with
/// `-q`.
pub(super) fn hashed(plan: &Plan) -> Exit {
    let hash = PasswordHash::new(
        HashAlgorithm::Sha256,
        rand::random(),
        plan.request.name("password").as_bytes(),
    );
    let banner = if plan.style.banner {
        "Will hash the password\n"
    } else {
        ""
    };
    Exit {
        status: 0,
        text: format!("{banner}{}\n", hash.to_base64()),
    }
}

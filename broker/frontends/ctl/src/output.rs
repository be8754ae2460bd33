//! The output of commands whose request has succeeded.

use std::fmt::Write as _;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use warren_api::Cause;
use warren_api::call::read_row;
use warren_operations::cluster::redundancy::{RedundancyReport, RedundancyStatus};
use warren_operations::definitions::{DefinitionsChunk, ImportSummary};
use warren_operations::findings::{FindingRow, Severity};
use warren_operations::messages::peek::PeekedMessage;
use warren_operations::node::deprecated::{DeprecatedFeatureState, DeprecationPhase};
use warren_operations::node::diagnostics::{OsEnvironment, ResolvedAddress};
use warren_operations::node::environment::NodeEnvironment;
use warren_operations::queues::message_groups::MessageGroupRow;
use warren_operations::queues::status::CountsFrom;

use crate::Exit;
use crate::format::{Columns, plain, plain_lines, to_json};
use crate::summary::{Summary, Verdict};
use crate::task::{Printed, Shown};

/// Prints a sentence, even with `-q`.
pub(crate) fn result(shown: &Shown<'_>, text: String) -> Printed {
    let summary = Summary::message(&text).with_result(Verdict::Ok);
    Ok(shown.style.result(&text, &summary.to_json()))
}

pub(crate) fn rows(shown: &Shown<'_>) -> Printed {
    Ok(shown
        .style
        .rows(&shown.tool.plan.columns, &shown.json_rows()?))
}

/// The field that a node adds to the chosen columns of a queue.
#[derive(Deserialize)]
struct CountsSource {
    counts_from: CountsFrom,
}

/// Prints queues. With a banner, it also says if some counts do not come from leaders.
pub(crate) fn queues(shown: &Shown<'_>) -> Printed {
    let mut text = rows(shown)?;
    if !shown.style.banner {
        return Ok(text);
    }

    let mut lagging = 0;
    let mut unknown = 0;
    for row in shown.rows {
        match read_row(row).map(|source: CountsSource| source.counts_from) {
            Ok(CountsFrom::Replica) => lagging += 1,
            Ok(CountsFrom::Nowhere) => unknown += 1,
            Ok(CountsFrom::Leader) | Err(_) => {}
        }
    }
    for (note, count) in [
        ("come from a replica and may lag", lagging),
        ("are unknown", unknown),
    ] {
        if count > 0 {
            // Writing to a String cannot fail.
            let _ = writeln!(
                text,
                "Queues without a leader, whose counts {note}: {count}"
            );
        }
    }
    Ok(text)
}

/// Prints a table of the nodes, and a line for each finding.
pub(crate) fn redundancy(
    _: &RedundancyStatus,
    report: RedundancyReport,
    shown: &Shown<'_>,
) -> Printed {
    let nodes: Vec<Value> = report.nodes.iter().map(to_json).collect();
    let mut text = shown.style.rows(&Columns::default(), &nodes);
    for finding in &report.findings {
        text.push_str(&finding.text);
        text.push('\n');
    }
    Ok(shown.style.report(&shown.json()?, text))
}

#[derive(Serialize)]
struct MessageSummary {
    result: Verdict,
    message: PeekedMessage,
}

#[derive(Serialize)]
struct PropertyRow {
    keys: String,
    values: Value,
}

/// A message's properties, one per row.
pub(crate) fn message(message: PeekedMessage, shown: &Shown<'_>) -> Printed {
    if shown.style.is_json() {
        let summary = MessageSummary {
            result: Verdict::Ok,
            message,
        };
        return Ok(format!("{}\n", to_json(&summary)));
    }

    let mut rows = Vec::new();
    for (keys, values) in message.0 {
        rows.push(to_json(&PropertyRow { keys, values }));
    }
    Ok(shown.style.rows(&Columns::framed(&[]), &rows))
}

#[derive(Serialize)]
struct DeprecatedFeatureRow {
    name: &'static str,
    deprecation_phase: DeprecationPhase,
    state: DeprecatedFeatureState,
}

/// The deprecated features, from the node's environment.
pub(crate) fn deprecated(environment: &NodeEnvironment, shown: &Shown<'_>) -> Printed {
    let mut rows = Vec::new();
    for feature in environment.rabbit.permit_deprecated_features.rows() {
        rows.push(to_json(&DeprecatedFeatureRow {
            name: feature.name,
            deprecation_phase: feature.deprecation_phase,
            state: feature.state,
        }));
    }
    Ok(shown.style.rows(&Columns::framed(&[]), &rows))
}

/// Prints the limits of one vhost or user, which are the text of a JSON object.
pub(crate) fn limits(limits: &str, shown: &Shown<'_>) -> Printed {
    if !shown.style.is_json() {
        return Ok(format!("{limits}\n"));
    }
    let summary = Summary {
        value: Some(limits.to_owned()),
        message: Some(limits.to_owned()),
        ..Summary::ok_on(&shown.tool.called)
    };
    Ok(format!("{}\n", summary.to_json()))
}

pub(crate) fn variables(environment: OsEnvironment, shown: &Shown<'_>) -> Printed {
    let variables = environment.0;
    let lines: Vec<String> = variables
        .iter()
        .map(|(name, value)| format!("{name}={value}"))
        .collect();
    let summary = Summary {
        variables: Some(variables),
        ..Summary::ok_on(&shown.tool.called)
    };
    Ok(shown.style.result(&lines.join("\n"), &summary.to_json()))
}

pub(crate) fn addresses(
    hostname: &str,
    family: &str,
    addresses: Vec<ResolvedAddress>,
    shown: &Shown<'_>,
) -> Printed {
    if addresses.is_empty() {
        let text = format!("Hostname {hostname} does not resolve");
        return Err(Exit::error(Cause::Invalid, &text));
    }

    let addresses: Vec<String> = addresses.into_iter().map(|address| address.0).collect();
    let text = addresses.join("\n");
    let summary = Summary {
        hostname: Some(hostname.to_owned()),
        address_family: Some(family.to_owned()),
        addresses: Some(addresses),
        ..Summary::ok_on(&shown.tool.called)
    };
    Ok(shown.style.result(&text, &summary.to_json()))
}

pub(crate) fn imported(summary: &ImportSummary, shown: &Shown<'_>) -> Printed {
    let message = format!(
        "Successfully imported definitions: {} entries made or changed",
        summary.changed
    );
    Ok(shown.tool.done(&summary.notes, &message))
}

/// The document of an export.
pub(crate) fn exported(chunks: Vec<DefinitionsChunk>) -> String {
    chunks.into_iter().map(|chunk| chunk.0).collect()
}

/// What a policy does, with a line for each finding. `-q` leaves only the warnings.
pub(crate) fn findings(shown: &Shown<'_>) -> Option<String> {
    let findings: Vec<FindingRow> = shown.read().ok()?;
    let mut lines = String::new();
    for row in findings {
        let label = match row.severity {
            Severity::Info if shown.style.quiet => continue,
            Severity::Info => "note",
            Severity::Warning | Severity::Problem => "warning",
        };
        lines += &format!("{label}: {}.", plain(&row.finding));
        if !row.advice.is_empty() {
            lines += &format!(" {}.", plain(&row.advice));
        }
        lines.push('\n');
    }
    Some(lines)
}

/// The field of exported definitions that is meant for the operator.
#[derive(Deserialize)]
struct ExportWarning {
    warning: String,
}

pub(crate) fn export_warning(shown: &Shown<'_>) -> Option<String> {
    let document = exported(shown.read().ok()?);
    let export: ExportWarning = warren_api::json::read(&document).ok()?;
    Some(warning(&export.warning))
}

pub(crate) fn unknown_keys_warning(shown: &Shown<'_>) -> Option<String> {
    let groups: Vec<MessageGroupRow> = shown.read().ok()?;
    let unknown = groups.iter().find(|group| group.is_key_unknown)?;
    Some(warning(&format!(
        "the keys of {} waiting messages are unknown, because they arrived before the queue's key \
         was set or changed",
        unknown.ready
    )))
}

pub(crate) fn no_effect_warning(_: &Shown<'_>) -> Option<String> {
    Some(warning(
        "this command has no effect: what it is for is absent or automatic in Warren",
    ))
}

fn warning(text: &str) -> String {
    format!("warning: {}\n", plain_lines(text))
}

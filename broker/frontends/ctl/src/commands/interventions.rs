//! Commands that move, discard and reschedule the messages that a filter selects.

use clap::{ArgGroup, value_parser};
use schemars::JsonSchema;
use warren_api::Cause;
use warren_operations::messages::interventions::{
    CancelPendingActions, DiscardMessages, MoveMessages, Report, RescheduleMessages,
};

use crate::Exit;
use crate::command::{Command, Entry, command, table};
use crate::task::{Printed, Shown};

/// A day, because `--per-second` can make a command take hours.
pub(super) const TIMEOUT_S: u64 = 24 * 3_600;

pub(super) fn commands() -> Vec<Command> {
    table![
        choosing_messages(command::<MoveMessages>(
            "move_messages [QUEUE]",
            "Moves the selected messages to another queue, and waits until that is done"
        ))
        .arg("--to-queue=TO_QUEUE", "The queue that gets the messages")
        .arg(
            "--to-origin",
            "Moves each dead letter to the queue in which it has last failed"
        )
        .line(|line| line.group(one_of("target", &["to-queue", "to-origin"])))
        .output(|given, report, shown| print(
            &report,
            "moved",
            given.chosen.dry_run,
            shown
        )),
        choosing_messages(command::<DiscardMessages>(
            "discard_messages [QUEUE]",
            "Deletes the selected messages, and waits until that is done"
        ))
        .output(|given, report, shown| print(
            &report,
            "discarded",
            given.chosen.dry_run,
            shown
        )),
        choosing_messages(command::<RescheduleMessages>(
            "reschedule_messages [QUEUE]",
            "Makes the selected retries or scheduled messages due now, or at another time"
        ))
        .arg("--now", "The messages are due at once")
        .typed(
            "--in-seconds=IN_SECONDS",
            "They are due in so many seconds",
            value_parser!(u64)
        )
        .arg(
            "--at=AT",
            "They are due at this time, such as 2027-01-31T09:00:00Z"
        )
        .line(|line| line.group(one_of("time", &["now", "in-seconds", "at"])))
        .output(|given, report, shown| print(
            &report,
            "rescheduled",
            given.chosen.dry_run,
            shown
        )),
        command::<CancelPendingActions>(
            "cancel_pending_actions <QUEUE>",
            "Lets held messages stay, which were to be moved or discarded when they come back"
        )
        .arg(
            "--where=WHERE",
            "Only for the messages that this filter selects"
        )
        .timeout_s(TIMEOUT_S)
        .output(|_, report, shown| print(&report, "kept", false, shown)),
    ]
}

/// Adds the arguments that say which messages a command is about.
fn choosing_messages<A: JsonSchema + 'static>(entry: Entry<A, Report>) -> Entry<A, Report> {
    entry
        .arg(
            "DELAYED_EXCHANGE:--exchange=NAME",
            "In place of QUEUE: the scheduled messages of this delayed exchange",
        )
        .arg(
            "--where=WHERE",
            "The filter that selects the messages, such as \"body.order = 4711\"",
        )
        .arg("--all", "Selects all messages")
        .typed(
            "--limit=LIMIT",
            "At most this many messages",
            value_parser!(u64),
        )
        .typed(
            "--per-second=PER_SECOND",
            "At most this many messages per second",
            value_parser!(u64),
        )
        .destructive()
        .line(|line| line.group(one_of("source", &["QUEUE", "DELAYED_EXCHANGE"])))
        .line(|line| line.group(one_of("selection", &["where", "all"])))
        .timeout_s(TIMEOUT_S)
}

fn one_of(name: &'static str, arguments: &[&'static str]) -> ArgGroup {
    ArgGroup::new(name).args(arguments).required(true)
}

/// Prints the counts. The command fails if it has done less than it was asked to.
pub(super) fn print(report: &Report, verb: &str, is_dry_run: bool, shown: &Shown<'_>) -> Printed {
    let text = if is_dry_run {
        describe_dry_run(report, verb)
    } else {
        describe(report, verb)
    };
    let text = shown.style.result(&text, &shown.json()?);
    if report.is_complete {
        Ok(text)
    } else {
        Err(Exit::new(Cause::Failed, text))
    }
}

/// The counts of a command that has run, a line for each.
pub(super) fn describe(report: &Report, verb: &str) -> String {
    let mut lines = vec![format!(
        "{} {verb}, of {} scanned",
        report.done, report.scanned
    )];
    if report.pending > 0 {
        lines.push(format!(
            "{} pending: consumers hold them. They are {verb} when they come back, unless they are \
             acknowledged first (see cancel_pending_actions)",
            report.pending
        ));
    }
    if report.gone > 0 {
        lines.push(format!(
            "{} were passed over: they have left the queue, or their state does not allow this",
            report.gone
        ));
    }
    if report.left > 0 {
        lines.push(format!("{} stay at their places", report.left));
    }
    if !report.is_complete {
        lines.push(format!("Incomplete: {}", report.reason));
    }
    lines.join("\n")
}

fn describe_dry_run(report: &Report, verb: &str) -> String {
    let count = report.selected - report.left;
    let mut lines = vec![format!(
        "Dry run: {count} would be {verb}, of {} scanned",
        report.scanned
    )];
    if !report.is_complete {
        lines.push(format!("{} would stay: {}", report.left, report.reason));
    }
    for row in &report.sample {
        // The quotes also escape what could control a terminal.
        lines.push(format!(
            "  number {}: {:?} {:?}",
            row.number, row.routing_key, row.payload
        ));
    }
    lines.join("\n")
}

//! `migrate`, which rabbitmqctl does not have: its command line, its request and its report.

use std::fmt::Write as _;

use clap::{ArgAction, value_parser};
use serde_json::{Value, json};
use warren_migration::MigrationRow;

use super::command::{Command, arg, command};
use super::format::{Columns, Style, plain_lines};

const PAUSE_S_MAX: u64 = 3_600;
// The help names this default.
const _: () = assert!(warren_migration::PAUSE_MS_DEFAULT == 30_000);

pub(super) fn commands() -> Vec<Command> {
    let source = [
        arg(
            "<URL>",
            "RabbitMQ's HTTP API, as http[s]://ADMINISTRATOR[:PASSWORD]@HOST:PORT. A missing \
             password is read from standard input",
        ),
        arg(
            "--amqp=URI",
            "One of RabbitMQ's nodes, as amqp[s]://HOST:PORT, if it is not reached at the port \
             that it reports. Can be repeated",
        )
        .action(ArgAction::Append),
    ];
    let follow = arg(
        "--follow=QUEUE",
        "A queue whose messages follow the switch by a shovel, behind new ones. Can be repeated",
    )
    .action(ArgAction::Append);
    let steps = [
        command(
            "plan",
            "Changes nothing, and says what will not come along and how long the pause will be",
        )
        .args(source.clone())
        .args([follow.clone()]),
        command(
            "start",
            "Copies the definitions, and from then on relays clients to RabbitMQ. Can be repeated \
             to copy them again",
        )
        .args(source),
        command(
            "status",
            "Who still connects directly, and what each queue has",
        ),
        command(
            "switch",
            "Locks the virtual host in RabbitMQ, copies its messages and opens it here, or else \
             undoes all of that",
        )
        .args([follow])
        .arg(
            "--force",
            "Switches although clients still connect to RabbitMQ directly, and locks them out",
        )
        .typed(
            "--max-pause=SECONDS (30)",
            "Undoes the switch if it has not copied everything after this time",
            value_parser!(u64).range(1..=PAUSE_S_MAX),
        ),
        command(
            "abort",
            "Gives up before the switch is committed, and leaves RabbitMQ as it was",
        ),
        command(
            "abandon",
            "For a RabbitMQ that is lost: serves the virtual host here with what it has. Needs -p",
        ),
    ];
    let steps = steps.iter().map(Command::syntax);
    let migrate = command(
        "migrate",
        "Moves all virtual hosts, or with -p one, in from a running RabbitMQ",
    )
    .line(|line| {
        line.subcommands(steps)
            .subcommand_required(true)
            .arg_required_else_help(true)
    })
    .global_by_default()
    // The node limits its own waits.
    .timeout_s(2 * PAUSE_S_MAX)
    .prepare(|plan| {
        let user = plan
            .request
            .name("url")
            .split_once("://")
            .and_then(|(_, rest)| rest.rsplit_once('@'));
        plan.asks_password = user.is_some_and(|(user, _)| !user.contains(':'));
        Ok(())
    })
    .output(|shown| {
        Ok(shown
            .style
            .report(&shown.rows.into(), |_, _| report(shown.rows, shown.style)))
    });
    vec![migrate]
}

fn report(rows: &[Value], style: Style) -> String {
    let rows = rows
        .iter()
        .filter_map(|row| serde_json::from_value(row.clone()).ok());
    let parts: Vec<String> = rows.map(|row| part(&row, style)).collect();
    if parts.is_empty() {
        "No virtual host is being migrated.\n".to_owned()
    } else {
        parts.join("\n")
    }
}

fn part(row: &MigrationRow, style: Style) -> String {
    // Writing to a String cannot fail.
    let mut text = format!(
        "Virtual host '{}' from {}: {}\n",
        row.vhost, row.source, row.state
    );
    if let Some(pause_ms) = row.pause_ms {
        let verb = if row.state == "planned" {
            "will pause for about"
        } else {
            "have paused for"
        };
        let _ = writeln!(
            text,
            "Clients {verb} {}.{} s.",
            pause_ms / 1_000,
            pause_ms % 1_000 / 100
        );
    }
    if row.relayed > 0 {
        let _ = writeln!(text, "Relayed connections: {}", row.relayed);
    }
    for (title, lines) in [
        ("Connected directly", &row.direct),
        ("Not back yet", &row.missing),
        ("Notes", &row.notes),
    ] {
        if !lines.is_empty() {
            let _ = writeln!(text, "{title}:\n  {}", lines.join("\n  "));
        }
    }
    let queues: Vec<Value> = row.queues.iter().map(|queue| json!(queue)).collect();
    format!(
        "{}{}{}\n",
        plain_lines(&text),
        style.rows(&Columns::of("", true), &queues),
        row.next
    )
}

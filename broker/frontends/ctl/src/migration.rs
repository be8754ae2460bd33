//! `migrate`, which rabbitmqctl does not have: its command line, its request and its report.

use std::fmt::Write as _;

use clap::{ArgAction, value_parser};
use serde_json::Value;
use warren_migration::{Migrate, MigrationRow, MigrationState};

use crate::Exit;
use crate::arguments::arg;
use crate::command::{Command, command, syntax, table};
use crate::format::{Columns, Style, plain_lines, to_json};
use crate::plan::Plan;
use crate::task::{Printed, Shown};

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
        syntax(
            "plan",
            "Changes nothing, and says what will not come along and how long the pause will be",
        )
        .args(source.clone())
        .args([follow.clone()]),
        syntax(
            "start",
            "Copies the definitions, and from then on relays clients to RabbitMQ. Can be repeated \
             to copy them again",
        )
        .args(source),
        syntax(
            "status",
            "Who still connects directly, and what each queue has",
        ),
        syntax(
            "switch",
            "Locks the virtual host in RabbitMQ, copies its messages and opens it here, or else \
             undoes all of that",
        )
        .args([follow])
        .arg(arg(
            "--force",
            "Switches although clients still connect to RabbitMQ directly, and locks them out",
        ))
        .arg(
            arg(
                "--max-pause=SECONDS (30)",
                "Undoes the switch if it has not copied everything after this time",
            )
            .value_parser(value_parser!(u64).range(1..=PAUSE_S_MAX)),
        ),
        syntax(
            "abort",
            "Gives up before the switch is committed, and leaves RabbitMQ as it was",
        ),
        syntax(
            "abandon",
            "For a RabbitMQ that is lost: serves the virtual host here with what it has. Needs -p",
        ),
    ];
    let migrate = command::<Migrate>(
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
    .input(|op| &mut op.password)
    .prepare(ask_for_missing_password)
    .output(report);
    table![migrate]
}

fn ask_for_missing_password(migrate: &mut Migrate, plan: &mut Plan) -> Result<(), Exit> {
    if let Some((_, after_scheme)) = migrate.url.split_once("://")
        && let Some((user, _)) = after_scheme.rsplit_once('@')
    {
        plan.asks_password = !user.contains(':');
    }
    Ok(())
}

fn report(_: &Migrate, rows: Vec<MigrationRow>, shown: &Shown<'_>) -> Printed {
    let parts: Vec<String> = rows.iter().map(|row| part(row, shown.style)).collect();
    let text = if parts.is_empty() {
        "No virtual host is being migrated.\n".to_owned()
    } else {
        parts.join("\n")
    };
    Ok(shown.style.report(&shown.json_rows()?.into(), text))
}

fn part(row: &MigrationRow, style: Style) -> String {
    // Writing to a String cannot fail.
    let mut text = format!(
        "Virtual host '{}' from {}: {}\n",
        row.vhost, row.source, row.state
    );
    if let Some(pause_ms) = row.pause_ms {
        let verb = if row.state == MigrationState::Planned {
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
    let queues: Vec<Value> = row.queues.iter().map(to_json).collect();
    format!(
        "{}{}{}\n",
        plain_lines(&text),
        style.rows(&Columns::framed(&[]), &queues),
        row.next
    )
}

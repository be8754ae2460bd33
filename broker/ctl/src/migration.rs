//! `migrate`, which rabbitmqctl does not have: its command line, its request and its report.

use std::fmt::Write as _;

use clap::{Args, Subcommand};
use serde_json::{Value, json};
use warren_admin_api::{MigrateCall, MigrationRow};
use warren_config::Secret;

use super::format::{Style, plain_lines};
use super::plan::Columns;

pub(super) const PAUSE_S_MAX: u64 = 3_600;

#[derive(Debug, Subcommand)]
pub(crate) enum Migrate {
    /// Changes nothing, and says what will not come along and how long the pause will be
    Plan(Source),
    /// Copies the definitions, and from then on relays clients to RabbitMQ. Can be repeated to copy them again
    Start(Source),
    /// Who still connects directly, and what is left in each queue
    Status,
    /// Locks the virtual host in RabbitMQ, moves its messages, and opens it here
    Switch {
        /// Switches although clients still connect to RabbitMQ directly, and locks them out
        #[arg(long)]
        force: bool,
        /// Opens the virtual host after this time, even if backlogs are still being moved
        #[arg(long, value_name = "SECONDS", default_value_t = MigrateCall::PAUSE_MS_DEFAULT / 1_000, value_parser = clap::value_parser!(u64).range(..=PAUSE_S_MAX))]
        max_pause: u64,
    },
    /// Waits for the end of the migration, which comes by itself once RabbitMQ's queues are empty
    Finish {
        /// Also moves the messages that wait to expire in retry queues. Their time to live starts again
        #[arg(long)]
        now: bool,
        /// Ends the migration at once and serves the virtual host here, whatever is left in RabbitMQ. Needs -p
        #[arg(long)]
        force: bool,
    },
    /// Gives up before any message has moved, and leaves RabbitMQ as it was
    Abort,
}

#[derive(Debug, Args)]
pub(crate) struct Source {
    /// RabbitMQ's HTTP API, as http[s]://ADMINISTRATOR[:PASSWORD]@HOST:PORT. A missing password is read from standard input
    url: String,
    /// One of RabbitMQ's nodes, as amqp[s]://HOST:PORT, if it is not reached at the port that it reports. Can be repeated
    #[arg(long, value_name = "URI")]
    amqp: Vec<String>,
}

impl Migrate {
    pub(super) fn lacks_password(&self) -> bool {
        let (Self::Plan(Source { url, .. }) | Self::Start(Source { url, .. })) = self else { return false };
        let user = url.split_once("://").and_then(|(_, rest)| rest.rsplit_once('@'));
        user.is_some_and(|(user, _)| !user.contains(':'))
    }

    pub(super) fn call(self) -> MigrateCall {
        let is_plan = matches!(self, Self::Plan(_));
        match self {
            Self::Plan(Source { url, amqp }) | Self::Start(Source { url, amqp }) => {
                MigrateCall::Start { url: Secret::new(&url), password: Secret::new(""), amqp, is_plan }
            }
            Self::Status => MigrateCall::Status,
            Self::Switch { force, max_pause } => MigrateCall::Switch { force, pause_ms_max: max_pause * 1_000 },
            Self::Finish { now, force } => MigrateCall::Finish { now, force },
            Self::Abort => MigrateCall::Abort,
        }
    }
}

pub(super) fn report(rows: &[Value], style: Style) -> String {
    let rows = rows.iter().filter_map(|row| serde_json::from_value(row.clone()).ok());
    let parts: Vec<String> = rows.map(|row| part(&row, style)).collect();
    if parts.is_empty() { "No virtual host is being migrated.\n".to_owned() } else { parts.join("\n") }
}

fn part(row: &MigrationRow, style: Style) -> String {
    // Writing to a String cannot fail.
    let mut text = format!("Virtual host '{}' from {}: {}\n", row.vhost, row.source, row.state);
    if let Some(pause_ms) = row.pause_ms {
        let verb = if row.state == "planned" { "will pause for about" } else { "have paused for" };
        let _ = writeln!(text, "Clients {verb} {}.{} s.", pause_ms / 1_000, pause_ms % 1_000 / 100);
    }
    if row.relayed > 0 {
        let _ = writeln!(text, "Relayed connections: {}", row.relayed);
    }
    for (title, lines) in [("Connected directly", &row.direct), ("Not back yet", &row.missing), ("Notes", &row.notes)] {
        if !lines.is_empty() {
            let _ = writeln!(text, "{title}:\n  {}", lines.join("\n  "));
        }
    }
    let names = ["queue", "found", "moved", "left", "remark"].map(str::to_owned).to_vec();
    let queues: Vec<Value> = row.queues.iter().map(|queue| json!(queue)).collect();
    format!("{}{}{}\n", plain_lines(&text), style.rows(&Columns { names, framed: true }, &queues), row.next)
}

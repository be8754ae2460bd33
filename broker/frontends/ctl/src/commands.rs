//! Every command. `help` sorts them by topic, and [`command`](mod@super::command)
//! explains the entries.

use std::sync::OnceLock;

use super::command::Command;

mod diagnostics;
mod general;
mod messages;
mod nodes;
mod settings;

type Commands = fn() -> Vec<Command>;

static PROTOCOLS: OnceLock<Vec<Commands>> = OnceLock::new();

/// Adds the protocols' commands to the command line of this process. Only the first call counts.
pub fn register(protocols: Vec<Commands>) {
    PROTOCOLS.get_or_init(|| protocols);
}

fn of_protocols() -> Vec<Command> {
    PROTOCOLS
        .get()
        .into_iter()
        .flatten()
        .flat_map(|commands| commands())
        .collect()
}

pub(super) fn all() -> Vec<Command> {
    let groups = [
        general::commands,
        super::logins::commands,
        diagnostics::checks,
        diagnostics::queries,
        super::plugins::commands,
        messages::commands,
        of_protocols,
        super::migration::commands,
        nodes::membership,
        nodes::one_node,
        settings::commands,
        diagnostics::troubleshooting,
    ];
    groups.iter().flat_map(|group| group()).collect()
}

pub(super) fn named(name: &str) -> Command {
    all()
        .into_iter()
        .find(|command| command.plan.name == name)
        .expect("the name is that of a command")
}

//! Every command, in the order of the help. [`command`](super::command) explains the entries.

use super::command::Command;

mod diagnostics;
mod general;
mod messages;
mod mqtt;
mod nodes;
mod settings;

pub(super) fn all() -> Vec<Command> {
    let groups = [
        general::commands,
        super::logins::commands,
        diagnostics::checks,
        diagnostics::queries,
        super::plugins::commands,
        messages::commands,
        mqtt::commands,
        super::migration::commands,
        nodes::membership,
        nodes::one_node,
        settings::commands,
        diagnostics::troubleshooting,
    ];
    groups.iter().flat_map(|group| group()).collect()
}

pub(super) fn named(name: &str) -> Command {
    all().into_iter().find(|command| command.plan.name == name).expect("the name is that of a command")
}

//! Every command. `help` sorts them by topic, and [`command`](mod@super::command)
//! explains the entries.

use super::command::Command;

mod actions;
mod diagnostics;
mod general;
mod interventions;
mod messages;
#[cfg(feature = "mqtt")]
mod mqtt;
mod nodes;
mod settings;
#[cfg(feature = "stomp")]
mod stomp;
#[cfg(feature = "stream")]
mod stream;

pub(super) fn all() -> Vec<Command> {
    let groups = [
        general::commands,
        super::logins::commands,
        diagnostics::checks,
        diagnostics::queries,
        super::plugins::commands,
        messages::commands,
        super::scan::commands,
        interventions::commands,
        of_protocols,
        super::migration::commands,
        nodes::membership,
        nodes::one_node,
        settings::commands,
        diagnostics::troubleshooting,
    ];
    groups.iter().flat_map(|group| group()).collect()
}

/// The commands that the protocols of this build add.
pub(super) fn of_protocols() -> Vec<Command> {
    let groups: &[fn() -> Vec<Command>] = &[
        #[cfg(feature = "mqtt")]
        mqtt::commands,
        #[cfg(feature = "stomp")]
        stomp::commands,
        #[cfg(feature = "stream")]
        stream::commands,
    ];
    groups.iter().flat_map(|group| group()).collect()
}

pub(super) fn named(name: &str) -> Command {
    all()
        .into_iter()
        .find(|command| command.name() == name)
        .expect("the name is that of a command")
}

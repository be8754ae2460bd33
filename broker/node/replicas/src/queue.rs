//! The two shells of a queue's state machine: a replica of a Raft group, and a transient queue
//! without a log.

use warren_directory::fairness::ActorTurn;
use warren_machines::base as machine;
use warren_machines::metadata::Queue;
use warren_machines::metadata::arguments::Arguments;

pub mod actor;
mod affinity;
pub mod bodies;
mod browse;
mod credit;
mod dead_letters;
mod demand;
pub mod dormant;
mod driver;
mod ending;
pub mod environment;
pub mod handle;
mod kinds;
mod outbox;
mod pending;
mod placement;
mod readers;
pub mod replica;
pub mod report;
mod schedule;
pub mod supervisor;
mod tail;
mod timer;
pub mod transient;
mod unreachable;
mod utilisation;

pub use affinity::Affinity;
pub use dead_letters::Revived;
pub use driver::Driver;
pub use kinds::{Kinds, MachineKind};
pub use schedule::{Deadline, WakeSchedule};

/// The settings for a new state machine: those from the queue's declaration, since they never
/// change. Policies come later, through the log.
pub fn declared(queue: &Queue) -> machine::Config {
    // These have no arguments.
    if !queue.is_listed() {
        return machine_config(
            queue,
            Arguments {
                policies: Box::default(),
                ..queue.settings.clone()
            },
        );
    }
    machine_config(
        queue,
        Arguments::read(queue.kind, &queue.arguments.unpack()),
    )
}

/// The capacity of a queue's mailbox, in messages, and its actor's turn.
///
/// A protocol's store or inbox can get a message from each device at once. If its mailbox dropped
/// them, and Raft's messages with them, the devices' repeats would keep it full. With a common turn
/// it would fall behind its thread's connections.
fn allowance(queue: &Queue) -> (usize, ActorTurn) {
    if kinds::is_of_protocol(queue) {
        (1 << 18, ActorTurn::longer_by(25))
    } else {
        (1_024, ActorTurn::default())
    }
}

/// The settings now in force, with policies applied.
pub(crate) fn config(queue: &Queue) -> machine::Config {
    machine_config(queue, queue.settings.clone())
}

fn machine_config(queue: &Queue, settings: Arguments) -> machine::Config {
    machine::Config {
        kind: queue.kind,
        auto_delete: queue.auto_delete,
        settings,
        bounds: machine::Bounds::DEFAULT,
    }
}

//! The two shells of a queue's state machine: a replica of a Raft group, and a transient queue without a log.

use warren_core::metadata::Queue;
use warren_core::metadata::arguments::Arguments;
use warren_core::queue::machine;

pub mod actor;
pub mod bodies;
mod browse;
mod credit;
mod dead_letters;
mod demand;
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

pub use dead_letters::Revived;
pub use schedule::{Deadline, WakeSchedule};

/// The settings for a new state machine: those from the queue's declaration, since they never change. Policies come
/// later, through the log.
pub fn declared(queue: &Queue) -> machine::Config {
    // These have no arguments and no policy, but fixed settings.
    if queue.is_hidden() || queue.is_inbox() {
        return config(queue);
    }
    machine_config(queue, Arguments::read(queue.kind, &queue.arguments.unpack()))
}

/// The settings now in force, with policies applied.
pub(crate) fn config(queue: &Queue) -> machine::Config {
    machine_config(queue, queue.settings.clone())
}

fn machine_config(queue: &Queue, settings: Arguments) -> machine::Config {
    machine::Config { kind: queue.kind, auto_delete: queue.auto_delete, settings }
}

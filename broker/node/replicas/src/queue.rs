//! The two ways to run a queue's state machine: as a replica of a Raft group, and as a transient
//! queue without a log.
//!
//! Besides clients' queues there are queues of protocols: a *store* is a hidden queue with a
//! protocol's state, such as MQTT sessions, and an *inbox* is the transient queue through which a
//! protocol's subscribers on one node get their messages.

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
mod deletion;
mod demand;
pub mod dormant;
mod driver;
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
mod workers_first;

pub use affinity::LeaderAffinity;
pub use driver::Driver;
pub use kinds::{MachineKind, MachineKinds, UnknownMachine};
pub use schedule::{Deadline, NextWake, WakeSchedule};

/// The capacity of an ordinary queue's mailbox, in messages.
const MAILBOX_CAPACITY: usize = 1_024;
/// The mailbox capacity of a queue that belongs to a protocol, such as the MQTT store or an inbox.
/// Such a queue can get a message from each device at once. If the mailbox dropped those messages,
/// and Raft's messages with them, the devices' retries would keep it full.
const PROTOCOL_MAILBOX_CAPACITY: usize = 1 << 18;

/// Whether a sender respects the capacity of a queue's mailbox.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SendMode {
    /// A full mailbox refuses the message.
    Offer,
    /// The message is enqueued even if the mailbox is full.
    Force,
}

/// The settings for a queue's new state machine. They are those from the queue's declaration, which
/// never change. Policies are applied later, through the log.
pub fn declared_config(queue: &Queue) -> machine::Config {
    let settings = if queue.is_listed() {
        Arguments::from_table(queue.kind, &queue.arguments.decode())
    } else {
        // A queue that clients cannot see has no arguments to read its settings from.
        Arguments {
            policies: Box::default(),
            ..queue.settings.clone()
        }
    };
    machine_config(queue, settings)
}

/// The queue's settings that are now in force, with policies and a pause applied.
pub(crate) fn current_config(queue: &Queue) -> machine::Config {
    machine::Config {
        is_paused: queue.pause.is_some(),
        ..machine_config(queue, queue.settings.clone())
    }
}

/// The capacity of a queue's mailbox, in messages.
fn mailbox_capacity(queue: &Queue) -> usize {
    if kinds::belongs_to_protocol(queue) {
        PROTOCOL_MAILBOX_CAPACITY
    } else {
        MAILBOX_CAPACITY
    }
}

/// How long a queue's actor may handle messages before it yields its thread. A queue that belongs
/// to a protocol, such as the MQTT store, gets a longer time slice, because it would otherwise fall
/// behind the connections that share its thread.
fn actor_time_slice(queue: &Queue) -> ActorTurn {
    if kinds::belongs_to_protocol(queue) {
        ActorTurn::with_extra_duration(25)
    } else {
        ActorTurn::default()
    }
}

fn machine_config(queue: &Queue, settings: Arguments) -> machine::Config {
    machine::Config {
        kind: queue.kind,
        auto_delete: queue.auto_delete,
        settings,
        is_paused: false,
        internal_limits: machine::InternalLimits::DEFAULT,
    }
}

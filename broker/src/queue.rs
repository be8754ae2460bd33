//! Queues: one state machine with two shells, and the part of a session that talks to a queue.

use std::ops::Range;

use bytes::Bytes;
use warren_cluster::machine::{Machine, Meta, RestoreError, Stamp};

use crate::metadata::Queue;
use crate::metadata::arguments::Arguments;
use machine::{Effect, QueueMachine};

pub mod actor;
mod browse;
pub mod client;
mod dead_letters;
pub mod machine;
mod outbox;
mod pending;
mod placement;
mod readers;
pub mod replica;
pub(crate) mod report;
mod schedule;
pub mod supervisor;
mod tail;
mod timer;
pub mod transient;
mod unreachable;
mod utilisation;

pub use schedule::{Deadline, WakeSchedule};

/// The settings for a new state machine: those from the queue's declaration, since they never change. Policies come
/// later, through the log.
pub fn declared(queue: &Queue) -> machine::Config {
    // Hidden queues hold messages for an exchange. They have no arguments and no policy, but fixed settings.
    if queue.is_hidden() {
        return config(queue);
    }
    machine_config(queue, Arguments::read(queue.kind, &queue.arguments.unpack()))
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
    }
}

impl Machine for QueueMachine {
    type Effect = Effect;

    fn apply(&mut self, meta: &Meta, payload: &[u8], out: &mut Vec<Effect>) {
        QueueMachine::apply(self, meta, payload, out);
    }

    fn snapshot(&self) -> Vec<Bytes> {
        QueueMachine::snapshot(self)
    }

    fn restore(&mut self, chunks: &[Bytes]) -> Result<(), RestoreError> {
        *self = QueueMachine::restore(self.declared().clone(), chunks).map_err(|error| match error {
            machine::RestoreError::Version(version) => RestoreError::Version(version),
            error => RestoreError::Damaged(error.to_string()),
        })?;
        Ok(())
    }

    fn stamp(&self) -> Stamp {
        QueueMachine::stamp(self)
    }

    fn is_live(&self, index: u64) -> bool {
        QueueMachine::is_live(self, index)
    }

    fn live(&self) -> Vec<Range<u64>> {
        QueueMachine::live(self)
    }

    fn take_freed(&mut self, out: &mut Vec<u64>) {
        QueueMachine::take_freed(self, out);
    }
}

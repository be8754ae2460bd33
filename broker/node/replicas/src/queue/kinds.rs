//! Which machine a queue has. Nothing else in a node tells them apart.

use std::sync::Arc;

use warren_directory::directory::Directory;
use warren_directory::metadata::MetadataClient;
use warren_machines::base::{AnyMachine, Config, MessageMachine as _};
use warren_machines::metadata::{Kind, Purpose, Queue};
use warren_machines::queue::QueueMachine;
use warren_machines::stream::StreamMachine;

use super::Driver;
use super::readers::Readers;
use super::replica::early::EarlyDeliveries;
use super::transient::FanOut;

/// A state machine, and what its leader does besides applying it.
#[derive(Clone, Copy)]
pub struct MachineKind {
    /// For a protocol's machine: what the names of its queues begin with.
    pub name: &'static str,
    pub machine: fn(Config) -> AnyMachine,
    /// For a replica.
    pub driver: fn() -> Box<dyn Driver>,
    /// For an inbox.
    pub fan_out: Option<NewFanOut>,
}

type NewFanOut = fn(Arc<Queue>, Arc<Directory>, MetadataClient) -> Box<dyn FanOut>;

const QUEUE: MachineKind = MachineKind {
    name: "queue",
    machine: |config| Box::new(QueueMachine::new(config)),
    driver: || Box::<EarlyDeliveries>::default(),
    fan_out: None,
};

const STREAM: MachineKind = MachineKind {
    name: "stream",
    machine: |config| Box::new(StreamMachine::new(config)),
    driver: || Box::<Readers>::default(),
    fan_out: None,
};

/// The machines of this node's protocols.
#[derive(Clone, Default)]
pub struct Kinds(pub Arc<[MachineKind]>);

impl Kinds {
    /// The queue's machine, or why this node cannot run it.
    pub fn of(&self, queue: &Queue) -> Result<MachineKind, String> {
        if is_of_protocol(queue) {
            self.named(&queue.name)
        } else {
            Ok(if queue.kind == Kind::Stream {
                STREAM
            } else {
                QUEUE
            })
        }
    }

    /// The machine of a protocol's queue with this name, or why this node cannot run it.
    pub fn named(&self, name: &str) -> Result<MachineKind, String> {
        let found = self
            .0
            .iter()
            .find(|kind| name.starts_with(kind.name))
            .copied();
        found.ok_or_else(|| {
            format!("this node has no machine for '{name}': start a build that has its protocol")
        })
    }
}

pub(super) fn is_of_protocol(queue: &Queue) -> bool {
    queue.purpose == Purpose::Store || queue.is_inbox()
}

impl MachineKind {
    /// An empty machine for the queue.
    pub fn new_machine(&self, queue: &Queue, directory: &Directory) -> AnyMachine {
        (self.machine)(Config {
            bounds: directory.bounds(),
            ..super::declared(queue)
        })
    }
}

//! Chooses the kind of state machine for a queue: a queue's, a stream's, or one that a protocol
//! provides. Nothing else in a node tells those kinds apart.
//!
//! A protocol's *store* is a hidden queue with that protocol's state, such as MQTT sessions. Its
//! *inbox* is the transient queue through which its subscribers on one node get their messages.

use std::sync::Arc;

use warren_directory::directory::Directory;
use warren_directory::metadata::MetadataClient;
use warren_machines::base::{AnyMachine, Config, MessageMachine as _};
use warren_machines::metadata::{Kind, Queue, QueuePurpose};
use warren_machines::queue::QueueMachine;
use warren_machines::stream::StreamMachine;

use super::Driver;
use super::readers::StreamReaders;
use super::replica::early::EarlyDeliveries;
use super::transient::FanOut;

/// A kind of state machine for queues, with the constructors for the machine and for the extra work
/// that its leader does.
#[derive(Clone, Copy)]
pub struct MachineKind {
    /// The machine's name. The names of a protocol's queues begin with the name of their machine.
    pub name: &'static str,
    /// Creates an empty machine.
    pub create_machine: fn(Config) -> AnyMachine,
    /// Creates the driver for a replica of the machine.
    pub create_driver: fn() -> Box<dyn Driver>,
    /// Creates the component that passes the messages of an inbox, a protocol's per-node transient
    /// queue, on to the subscribed sessions. `None` unless the machine is an inbox.
    pub create_fan_out: Option<NewFanOut>,
}

type NewFanOut = fn(Arc<Queue>, Arc<Directory>, MetadataClient) -> Box<dyn FanOut>;

/// A queue belongs to a protocol that this node was built without.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("this node has no machine for '{queue}': start a build that has its protocol")]
pub struct UnknownMachine {
    /// The name of the queue.
    pub queue: String,
}

const QUEUE_KIND: MachineKind = MachineKind {
    name: "queue",
    create_machine: |config| Box::new(QueueMachine::new(config)),
    create_driver: || Box::<EarlyDeliveries>::default(),
    create_fan_out: None,
};

const STREAM_KIND: MachineKind = MachineKind {
    name: "stream",
    create_machine: |config| Box::new(StreamMachine::new(config)),
    create_driver: || Box::<StreamReaders>::default(),
    create_fan_out: None,
};

/// The kinds of state machine that this node's protocols provide, such as MQTT's.
#[derive(Clone, Default)]
pub struct MachineKinds(pub Arc<[MachineKind]>);

impl MachineKinds {
    /// The kind of machine that runs a queue.
    ///
    /// # Errors
    ///
    /// Fails if the queue belongs to a protocol that this node was built without.
    pub fn for_queue(&self, queue: &Queue) -> Result<MachineKind, UnknownMachine> {
        if belongs_to_protocol(queue) {
            self.for_protocol_queue(&queue.name)
        } else if queue.kind == Kind::Stream {
            Ok(STREAM_KIND)
        } else {
            Ok(QUEUE_KIND)
        }
    }

    /// The kind of machine that runs a protocol's store or inbox with this name.
    ///
    /// # Errors
    ///
    /// Fails if this node was built without that protocol.
    pub fn for_protocol_queue(&self, name: &str) -> Result<MachineKind, UnknownMachine> {
        let Self(kinds) = self;
        match kinds.iter().find(|kind| name.starts_with(kind.name)) {
            Some(kind) => Ok(*kind),
            None => Err(UnknownMachine {
                queue: name.to_owned(),
            }),
        }
    }
}

/// Whether the queue is internal to a protocol, as the MQTT store and the per-node inboxes are, and
/// so runs that protocol's state machine.
pub(super) fn belongs_to_protocol(queue: &Queue) -> bool {
    queue.purpose == QueuePurpose::ProtocolStore || queue.is_inbox()
}

impl MachineKind {
    /// Creates an empty machine with the settings that the queue was declared with.
    pub fn new_machine(&self, queue: &Queue, directory: &Directory) -> AnyMachine {
        (self.create_machine)(Config {
            internal_limits: directory.queue_bounds(),
            ..super::declared_config(queue)
        })
    }
}

//! What the replicas of all durable queues on a node share.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use warren_cluster::group::Options;
use warren_cluster::group::shell::Io;
use warren_directory::directory::{Directory, Inbound};
use warren_directory::mailbox::MailboxRef;
use warren_directory::metadata::MetadataClient;
use warren_machines::metadata::Queue;

use super::handle::SweepEvent;
use super::supervisor::SupervisedReplica;
use super::{Affinity, Kinds};

/// Starts the actors of queues: on this node's threads, or in a simulation.
pub trait Start: Send + Sync {
    /// Starts a transient queue. Its mailbox is passed to `register` before the actor runs.
    fn transient(&self, queue: Arc<Queue>, register: &mut dyn FnMut(MailboxRef<Inbound>));

    /// Starts an actor that calls [`SupervisedReplica::begin`], and returns its mailbox. Must not
    /// wait for that actor.
    fn replica(&self, replica: SupervisedReplica) -> MailboxRef<Inbound>;
}

/// When idle replicas become dormant, that is, give up their actors.
#[derive(Clone, Copy, Debug)]
pub struct Dormancy {
    /// While fewer replicas than this are awake (have an actor), a new replica starts awake, and an
    /// idle one stays awake for `patience_ms`. Such a small number adds little to the cost of a
    /// failover, and their next command finds a leader at once.
    pub awake_max: usize,
    /// How long an idle replica stays awake while few replicas are awake.
    pub patience_ms: u64,
    /// How long an idle replica stays awake while more than `awake_max` are awake.
    pub idle_ms: u64,
}

impl Default for Dormancy {
    fn default() -> Self {
        Self {
            awake_max: 128,
            patience_ms: 30_000,
            idle_ms: 1_000,
        }
    }
}

/// The node's services and options that are needed to open or wake a replica.
pub struct Environment {
    /// Locates queues, sessions and leaders.
    pub directory: Arc<Directory>,
    /// Reads and changes the metadata.
    pub metadata: MetadataClient,
    /// The log and the peer links.
    pub io: Io,
    /// Options of the Raft groups.
    pub options: Options,
    /// The state machines of this node's protocols.
    pub kinds: Kinds,
    /// When idle replicas fall dormant.
    pub dormancy: Dormancy,
    /// When a leader moves to the node of its clients. `None` if leaders never do.
    pub affinity: Option<Affinity>,
    /// Whether statistics include the head message's timestamp. In a simulation, the reads for it
    /// would change which reads the disk's faults hit.
    pub reads_head_messages: bool,
    /// Starts the actors of queues.
    pub start: Box<dyn Start>,
    /// The mailbox of the sweep, the background task that looks after the dormant (actorless)
    /// replicas.
    pub sweep: MailboxRef<SweepEvent>,
    /// The number of replicas that have an actor. Must be 0 at first.
    pub awake: AtomicUsize,
}

impl Environment {
    /// The number of replicas that have an actor.
    pub(crate) fn awake(&self) -> usize {
        self.awake.load(Ordering::Relaxed)
    }
}

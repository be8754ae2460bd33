//! What the replicas of all durable queues on a node share.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use warren_cluster::group::Options;
use warren_cluster::group::shell::NodeIo;
use warren_directory::directory::{Directory, Inbound};
use warren_directory::mailbox::MailboxRef;
use warren_directory::metadata::MetadataClient;
use warren_machines::metadata::Queue;

use super::handle::SweepEvent;
use super::supervisor::SupervisedReplica;
use super::{LeaderAffinity, MachineKinds};

/// Starts the actors of queues: on this node's threads, or in a simulation.
pub trait StartQueueActor: Send + Sync {
    /// Starts a transient queue. Its mailbox is passed to `register` before the actor runs.
    fn start_transient(&self, queue: Arc<Queue>, register: &mut dyn FnMut(MailboxRef<Inbound>));

    /// Starts an actor that calls [`SupervisedReplica::start`], and returns its mailbox. Must not
    /// wait for that actor.
    fn start_replica(&self, replica: SupervisedReplica) -> MailboxRef<Inbound>;
}

/// When idle replicas become dormant, that is, give up their actors.
#[derive(Clone, Copy, Debug)]
pub struct DormancyPolicy {
    /// While fewer replicas than this are awake (have an actor), a new replica starts awake, and an
    /// idle one stays awake for `long_idle_timeout_ms`. So few awake replicas add little to the
    /// cost of a failover, and their next command finds a leader at once.
    pub awake_count_threshold: usize,
    /// How long an idle replica stays awake while few replicas are awake.
    pub long_idle_timeout_ms: u64,
    /// How long an idle replica stays awake while more than `awake_count_threshold` are awake.
    pub short_idle_timeout_ms: u64,
}

impl Default for DormancyPolicy {
    fn default() -> Self {
        Self {
            awake_count_threshold: 128,
            long_idle_timeout_ms: 30_000,
            short_idle_timeout_ms: 1_000,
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
    pub io: NodeIo,
    /// Options of the Raft groups.
    pub options: Options,
    /// The state machines of this node's protocols.
    pub machine_kinds: MachineKinds,
    /// When idle replicas fall dormant.
    pub dormancy: DormancyPolicy,
    /// When a leader moves to the node of its clients. `None` if leaders never do.
    pub leader_affinity: Option<LeaderAffinity>,
    /// Whether statistics include the head message's timestamp. A simulation turns this off,
    /// because the extra disk reads would change which reads get its injected disk errors.
    pub reads_head_messages: bool,
    /// Starts the actors of queues.
    pub actor_starter: Box<dyn StartQueueActor>,
    /// The mailbox of the sweep, the background task that looks after the dormant (actorless)
    /// replicas.
    pub sweep_mailbox: MailboxRef<SweepEvent>,
    /// The number of replicas that have an actor. Must be 0 at first.
    pub awake_count: AtomicUsize,
}

impl Environment {
    /// The number of replicas that have an actor.
    pub(crate) fn awake_count(&self) -> usize {
        self.awake_count.load(Ordering::Relaxed)
    }
}

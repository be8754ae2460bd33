//! Stands in for the threads of a node's queues and of its sweep.

use std::sync::Arc;

use warren_cluster::GroupId;
use warren_directory::budget::NodeMemory;
use warren_directory::directory::Inbound;
use warren_directory::mailbox::MailboxRef;
use warren_machines::metadata::Queue;
use warren_replicas::queue::MachineKinds;
use warren_replicas::queue::environment::StartQueueActor;
use warren_replicas::queue::handle::SweepEvent;
use warren_replicas::queue::replica::QueueReplica;
use warren_replicas::queue::supervisor::SupervisedReplica;
use warren_replicas::queue::transient::{TransientMessagePool, TransientQueue};

use super::NodeProcess;
use crate::boxes::{Boxes, Letter, Target};
use crate::mutation::Mutation;

/// Starts queue actors through their mailboxes, because in production they start concurrently on
/// other threads.
pub(super) struct Starter(pub(super) Arc<Boxes>);

impl StartQueueActor for Starter {
    fn start_transient(&self, queue: Arc<Queue>, register: &mut dyn FnMut(MailboxRef<Inbound>)) {
        let target = Target::Queue(queue.group);
        register(Arc::new(self.0.slot(target)));
        self.0.begin(target, Letter::Begin(queue));
    }

    fn start_replica(&self, replica: SupervisedReplica) -> MailboxRef<Inbound> {
        let target = Target::Queue(replica.queue().group);
        self.0.begin(target, Letter::Wake(Box::new(replica)));
        Arc::new(self.0.slot(target))
    }
}

impl Drop for NodeProcess {
    fn drop(&mut self) {
        self.boxes.clear();
    }
}

impl NodeProcess {
    pub(super) fn begin_transient(&mut self, queue: Arc<Queue>, wall_ms: u64) {
        // The workload is too small for paging, so no file is created.
        let pool = Arc::new(TransientMessagePool::new(
            std::env::temp_dir(),
            NodeMemory::new(TransientMessagePool::MEMORY_BUDGET_BYTES_MAX),
        ));
        let group = queue.group;
        let directory = self.directory.clone();
        let metadata = self.client.clone();
        let kind = MachineKinds(warren_mqtt::MACHINE_KINDS.into())
            .for_queue(&queue)
            .expect("the node has all machines");
        let mut transient = TransientQueue::new(queue, kind, directory, metadata, pool, wall_ms);
        transient.start(wall_ms);
        self.transients.insert(group, transient);
    }

    /// The queues' replicas that run or are dormant.
    pub(crate) fn replicas(&self) -> impl Iterator<Item = (GroupId, &QueueReplica)> {
        let awake = self
            .queues
            .iter()
            .filter_map(|(group, supervised)| Some((*group, supervised.replica()?)));
        awake.chain(
            self.dormant
                .iter()
                .map(|(group, replica)| (*group, replica)),
        )
    }

    /// The replica of that group, if it runs or is dormant.
    pub(crate) fn replica(&self, group: GroupId) -> Option<&QueueReplica> {
        self.queues
            .get(&group)
            .map_or_else(|| self.dormant.get(&group), SupervisedReplica::replica)
    }

    pub(super) fn tell_sweep(&mut self, event: SweepEvent, wall_ms: u64) {
        let is_lost = match self.mutation {
            Some(Mutation::LosesWakeUp) => matches!(event, SweepEvent::NodesChanged),
            Some(Mutation::NeverCompares) => matches!(event, SweepEvent::Digests { .. }),
            _ => false,
        };
        if !is_lost {
            self.sweep.handle(event, wall_ms);
        }
    }

    /// Sets the sweep's timer. Returns when it fires, if that has changed.
    pub(crate) fn arm_sweep(&mut self, wall_ms: u64, now_us: u64) -> Option<u64> {
        let is_missed = self.mutation == Some(Mutation::MissesDeadline) && self.sweep.is_done();
        let due_ms = self.sweep.next_step_at_ms(wall_ms).filter(|_| !is_missed)?;
        let due_us = now_us + 1_000 * due_ms.saturating_sub(wall_ms).clamp(1, 10_000);
        self.sweep_us
            .is_none_or(|armed_us| due_us < armed_us)
            .then(|| *self.sweep_us.insert(due_us))
    }

    /// A timer of the sweep has run out.
    pub(crate) fn step_sweep(&mut self, wall_ms: u64, now_us: u64) {
        if self
            .sweep_us
            .take_if(|armed_us| *armed_us <= now_us)
            .is_some()
        {
            self.sweep.step(|| wall_ms);
            self.peek(wall_ms);
        }
    }

    /// Renews the copies of the dormant replicas.
    pub(crate) fn peek(&mut self, wall_ms: u64) {
        let handles = self
            .sweep
            .handles()
            .filter(|handle| !self.queues.contains_key(&handle.group()));
        self.dormant = handles
            .filter_map(|handle| Some((handle.group(), handle.copy_dormant_replica(wall_ms)?)))
            .collect();
    }
}

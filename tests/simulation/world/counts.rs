//! What a message costs when nothing fails: the counts of `cluster/README.md` that do not depend on
//! threads.

use warren_cluster::transport::{Envelope, MailboxKind};
use warren_cluster::{GroupId, NodeId};
use warren_machines::metadata::GROUP_ID;
use warren_replicas::queue::LeaderAffinity;
use warren_replicas::queue::replica::QueueReplica;

use super::{Role, Summary, World};
use crate::checker::Violation;
use crate::client::Purpose;
use crate::ids::node_after;
use crate::mutation::Mutation;
use crate::options::Options;

const MESSAGES: u64 = 100;
const INTERVAL_MS: u64 = 50;
/// An acknowledgement that no publish follows is committed within this time.
const DEFERRED_MS: u64 = 250;
/// This long after that, the followers know of the commit, and no replica ticks.
const TICKING_MS: u64 = 350;
/// The least for one entry: an append for each follower and its answer, and a write on each node.
const ENVELOPES_PER_ENTRY: u64 = 4;
const WRITES_PER_ENTRY: u64 = 3;

/// What the nodes have done so far.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Counts {
    /// Raft's envelopes for queues.
    envelopes: u64,
    pub(super) writes: u64,
}

impl Counts {
    pub(super) fn note(&mut self, envelope: &Envelope) {
        self.envelopes +=
            u64::from(envelope.port == MailboxKind::RAFT && GroupId(envelope.to) != GROUP_ID);
    }
}

pub(super) fn run(
    options: Options,
    drawn: &Options,
    seed: u64,
    mutation: Option<Mutation>,
    verbose: bool,
) -> Result<Summary, Violation> {
    // Small bounds and slow links would add retries and snapshots.
    let options = Options {
        messages: 0,
        body_max: 100,
        prefetch: vec![10],
        latency_us: (50, 200),
        disk_us: (100, 500),
        mailbox: 1_024,
        link: 65_536,
        snapshot_log_bytes: 4 << 20,
        reclaim_after_ms: 60_000,
        dormancy: Default::default(),
        affinity: Some(LeaderAffinity {
            observation_period_ms: 1_000,
            batch_count_min: 10,
        }),
        ..options
    };
    let mut world = World::with_options(options, seed, mutation, verbose);
    world.seat(Purpose::Consume(0), false);
    // So it acknowledges all that it gets.
    world
        .seats
        .last_mut()
        .expect("it was just added")
        .client
        .draining = true;
    world.wait_until("the clients are served", |world| {
        world.seats.iter().all(|seat| seat.client.is_served())
    })?;
    world.publish_slowly(MESSAGES)?;
    let group = world
        .catalog_of(NodeId(1))
        .all_queues()
        .next()
        .expect("it has taken messages")
        .group;
    world.gather_clients(group)?;
    let before = world.counts;
    let first_index = world.leading(group).1.core().status().last_index;
    world.publish_slowly(MESSAGES)?;
    let entries = world.leading(group).1.core().status().last_index - first_index;
    let envelopes = world.counts.envelopes - before.envelopes;
    let writes = world.counts.writes - before.writes;
    let counts = [
        entries,
        envelopes / ENVELOPES_PER_ENTRY,
        writes / WRITES_PER_ENTRY,
    ];
    // The clients act at random times, so now and then an acknowledgement misses its publish.
    if counts.iter().any(|count| *count > MESSAGES + MESSAGES / 4) {
        let text = format!(
            "{MESSAGES} messages have cost {entries} entries, {envelopes} envelopes, {writes} \
             writes"
        );
        return Err(Violation(text));
    }
    world.await_silence(group)?;
    world.drain(drawn).map(|()| world.summary)
}

impl World {
    fn publish_slowly(&mut self, count: u64) -> Result<(), Violation> {
        (0..count).try_for_each(|_| {
            self.options.messages += 1;
            self.pass(INTERVAL_MS)
        })
    }

    /// The clients move to a node that does not lead. The leader must follow them.
    fn gather_clients(&mut self, group: GroupId) -> Result<(), Violation> {
        let id = node_after(self.leading(group).0, 3);
        self.pass(1_000)?;
        for at in 0..self.seats.len() {
            self.seats[at].only_node = Some(id);
            self.disconnect(at);
        }
        self.publish_slowly(MESSAGES)?;
        match self.leading(group).0 {
            leader if leader == id => Ok(()),
            leader => Err(Violation(format!(
                "node {leader} leads, but all clients are on node {id}"
            ))),
        }
    }

    fn leading(&self, group: GroupId) -> (NodeId, &QueueReplica) {
        let replicas = self
            .nodes
            .iter()
            .filter_map(|(id, node)| Some((*id, node.process.as_ref()?.replica(group)?)));
        replicas
            .into_iter()
            .find(|(_, replica)| replica.core().role() == Role::Leader)
            .expect("nothing has failed")
    }

    fn await_silence(&mut self, group: GroupId) -> Result<(), Violation> {
        // Its publish gives the leader no reason to tick once the acknowledgement arrives.
        self.pass(1_000)?;
        self.seats
            .last_mut()
            .expect("the consumer")
            .client
            .is_paused = true;
        self.publish_slowly(1)?;
        self.pass(1_000)?;
        self.seats
            .last_mut()
            .expect("the consumer")
            .client
            .is_paused = false;
        self.wait_until("all is acknowledged", |world| {
            world.seats.iter().all(|seat| seat.client.is_at_rest())
        })?;
        self.pass(DEFERRED_MS)?;
        let (id, leader) = self.leading(group);
        if leader.machine().stats().unacked_count > 0 {
            return Err(Violation(format!(
                "node {id} has not committed an acknowledgement in {DEFERRED_MS} ms"
            )));
        }
        self.pass(TICKING_MS)?;
        if self.replicas(group).any(QueueReplica::needs_ticks) {
            Err(Violation(format!(
                "group {group} ticks on after its last entry"
            )))
        } else {
            Ok(())
        }
    }
}

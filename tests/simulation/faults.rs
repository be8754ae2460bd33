//! Fault injection: processes, machines, disks, clocks, peer links, client connections.

use std::sync::atomic::Ordering;

use warren_cluster::NodeId;
use warren_directory::contain::Panic;
use warren_proto::GroupId;

use super::client::Purpose;
use super::disk::Store;
use super::mutation::Mutation;
use super::node::NodeProcess;
use super::operator::Task;
use super::world::{Ended, Event, World};

/// The reason given for injected replica crashes.
pub(crate) const CRASH: &str = "a simulated fault";
/// The shortest pause between two faults.
const PAUSE_MS: u64 = 50;
/// Fault-free period after the cluster's only founder has lost its disk. That node may be down for
/// most of it.
const CALM_US: u64 = 12_000_000;
/// How long a node stays down before it starts from an old copy: until the others have all that it
/// had acknowledged.
const RESTORE_US: u64 = 8_000_000;

impl World {
    fn any_node(&mut self) -> NodeId {
        let members = self.members.clone();
        *self.faults.pick(&members)
    }

    /// Injects one of the faults enabled for this run, and schedules the next.
    pub(crate) fn fault(&mut self) {
        if self.healed {
            return;
        }
        if !self.is_assembled() || self.now_us < self.calm_until_us || self.swap_stores() {
            return self.after(200_000, Event::Fault);
        }
        let faults = self.options.faults.clone();
        let kinds = [
            faults.kills,
            faults.power_cuts,
            faults.freezes,
            faults.breaks,
            faults.partitions,
            faults.one_way,
            faults.slow_disks,
            faults.failed_writes,
            faults.clock_jumps,
            faults.connection_deaths,
            faults.lost_disks,
            faults.moves,
            faults.rots,
            faults.old_copies,
            faults.holes,
            faults.read_errors,
            faults.restores,
            faults.gaps,
        ];
        let sum: u64 = kinds.iter().sum();
        if sum == 0 {
            return;
        }
        let pause_ms = self.faults.from(PAUSE_MS, PAUSE_MS + 2 * 60_000 / sum);
        self.after(pause_ms * 1_000, Event::Fault);
        let mut drawn = self.faults.below(sum);
        let mut kind = 0;
        while drawn >= kinds[kind] {
            drawn -= kinds[kind];
            kind += 1;
        }
        // These faults need a whole cluster, which is rare among other faults. So they get its
        // first chance.
        if self.checker.delivered > 0 && self.is_whole() {
            let rare = [(14, self.summary.holes), (16, self.summary.resumes)];
            kind = rare
                .iter()
                .find(|(rare, count)| kinds[*rare] > 0 && *count == 0)
                .map_or(kind, |(rare, _)| *rare);
        }
        let id = self.any_node();
        let now_us = self.now_us;
        match kind {
            0 => self.crash(id, true),
            1 => self.crash(id, false),
            2 => {
                let until_us = now_us + 1_000 * self.faults.from(10, 3_500);
                self.say(|| format!("node {id} stands still until {until_us} us"));
                // Do not freeze a frozen node again: its deferred events must stay in order.
                if let Some(node) = self.nodes.get_mut(&id)
                    && node.frozen_until_us <= now_us
                {
                    node.frozen_until_us = until_us;
                }
            }
            3 => {
                let peer = self.any_node();
                if peer != id {
                    self.say(|| format!("the stream from node {id} to node {peer} breaks"));
                    self.break_peer_link(id, peer, 30_000);
                }
            }
            4 => {
                // Some nodes on one side, the rest on the other.
                let sides: Vec<bool> = self
                    .members
                    .iter()
                    .map(|_| self.faults.below(2) == 0)
                    .collect();
                let members = self.members.clone();
                let mut pairs = Vec::new();
                for (from, side) in members.iter().zip(&sides) {
                    for (to, other) in members.iter().zip(&sides) {
                        if side != other {
                            pairs.push((*from, *to));
                        }
                    }
                }
                self.block(pairs);
            }
            5 => {
                let peer = self.any_node();
                if peer != id && self.options.mutes {
                    // If the peer is elected, this node goes on as a leader that hears a majority.
                    let muted = self
                        .members
                        .iter()
                        .filter(|other| **other != id)
                        .map(|other| (id, *other));
                    self.block(muted.chain([(peer, id)]).collect());
                } else if peer != id {
                    self.block(vec![(id, peer)]);
                }
            }
            6 => {
                let until_us = now_us + 1_000 * self.faults.from(100, 5_000);
                self.say(|| format!("node {id}'s disk is slow until {until_us} us"));
                if let Some(node) = self.nodes.get_mut(&id) {
                    node.slow_until_us = until_us;
                }
            }
            7 => {
                self.say(|| format!("node {id}'s next write fails"));
                if let Some(node) = self.nodes.get_mut(&id)
                    && node.process.is_some()
                {
                    node.store.fail_next_write();
                }
            }
            8 => {
                let by_ms = self.faults.from(0, 4_000) as i64 - 2_000;
                self.say(|| format!("node {id}'s clock jumps by {by_ms} ms"));
                if let Some(node) = self.nodes.get_mut(&id) {
                    node.skew_ms += by_ms;
                }
            }
            9 => {
                let at = self.faults.below(self.seats.len() as u64) as usize;
                self.disconnect(at);
            }
            // Lose one disk at a time: two disks may hold the only copies of an entry.
            10 => {
                // Do not lose a disk while a node is being forgotten or a queue force-shrunk, or
                // after the cluster's forced recovery.
                let may = !self.has_recovered
                    && !matches!(self.task, Task::Forget(_) | Task::Shrink(..))
                    && (!self.is_only_founder(id) || self.may_calm());
                if may && self.is_whole() && self.is_spread(2) {
                    self.lose_disk(id);
                }
            }
            11 => self.move_queue(id),
            12 => self.rot(id),
            15 => self.fail_reads(id),
            17 => self.make_gap(id),
            _ if !self.is_whole() || !self.may_calm() => {}
            13 => self.copy_or_restore(id),
            14 => self.make_hole(id),
            // A queue that was never used has no log in any copy. If it moves before its replicas
            // have found that out, they cannot tell it from a queue that has lost all its disks.
            _ if self.may_move_unused_queue() => {}
            _ => self.doubt_all_stores(),
        }
    }

    /// Copies the node's disk. If there is a copy already, its node returns with it instead.
    fn copy_or_restore(&mut self, id: NodeId) {
        let Some((id, data_dir_id, copy)) = self.copy.take() else {
            self.say(|| format!("the disk of node {id} is copied"));
            self.copy = Some((
                id,
                self.nodes[&id].data_dir_id,
                self.nodes[&id].store.salvaged(false, &[]).0,
            ));
            return;
        };
        let is_failing = |node: &super::node::Node| node.store.broken.load(Ordering::Relaxed);
        if self.nodes[&id].data_dir_id != data_dir_id || self.nodes.values().any(is_failing) {
            return;
        }
        self.say(|| format!("node {id} is restored from an old copy"));
        self.calm();
        self.crash(id, false);
        copy.has_forgotten.store(true, Ordering::Relaxed);
        if let Some(node) = self.nodes.get_mut(&id) {
            node.store = copy;
            node.down_until_us = self.now_us + RESTORE_US;
        }
        self.checker.forget_removals(id);
        self.summary.old_copies += 1;
    }

    /// Crashes the node and removes an entry from one of its logs.
    fn make_hole(&mut self, id: NodeId) {
        self.crash(id, true);
        if let Some(hole) = self.nodes[&id].store.clone().make_hole(&mut self.faults) {
            self.say(|| format!("node {id} loses the entry {hole:?}"));
            self.summary.holes += 1;
            self.calm();
        }
    }

    /// One replica panics, unless it has panicked so often that it would stay down. Schedules the
    /// next panic.
    pub(crate) fn panic(&mut self) {
        if self.healed {
            return;
        }
        let pause_ms = self
            .panics
            .from(PAUSE_MS, PAUSE_MS + 2 * 60_000 / self.options.panics);
        self.after(pause_ms * 1_000, Event::Panic);
        let id = *self.panics.pick(&self.members);
        let now_us = self.now_us;
        let Some(node) = self.nodes.get_mut(&id) else {
            return;
        };
        let wall_ms = node.wall_ms(now_us);
        let Some(process) = node.process.as_mut() else {
            return;
        };
        let groups: Vec<_> = process.queues.keys().copied().collect();
        if groups.is_empty() {
            return;
        }
        let group = *self.panics.pick(&groups);
        let Some(replica) = process.queues.get_mut(&group) else {
            return;
        };
        if replica.replica().is_none() || replica.crashes().count() > 1 {
            return;
        }
        let panic = Panic {
            reason: CRASH.to_owned(),
            location: String::new(),
        };
        replica.on_crash(&panic, wall_ms);
        self.summary.panics += 1;
        self.say(|| format!("node {id}'s replica of group {group} panics"));
        self.after_step(id, Ok(()));
    }

    pub(crate) fn is_only_founder(&self, id: NodeId) -> bool {
        self.founders == [id] && !self.nodes[&id].is_late
    }

    /// Cuts a node's power and replaces its disk with an empty one.
    pub(crate) fn lose_disk(&mut self, id: NodeId) {
        self.crash(id, false);
        let mutation = self.mutation;
        if let Some(node) = self.nodes.get_mut(&id)
            && node.process.is_none()
        {
            node.store = Store::new(mutation);
            node.recovery = None;
            node.was_member = false;
            self.summary.lost_disks += 1;
            self.say(|| format!("the disk of node {id} is lost"));
        }
        if self.is_only_founder(id) {
            // The only founder has no other seeds, so its peers must reach it before it bootstraps
            // a new cluster.
            self.calm();
        }
    }

    /// Whether all nodes run. [`World::calm`] would let a frozen node's new events overtake its
    /// deferred ones.
    fn may_calm(&self) -> bool {
        self.ready_nodes().len() >= self.members.len()
            && self
                .nodes
                .values()
                .all(|node| node.frozen_until_us < self.now_us)
    }

    /// Suspends faults for a while and unblocks the peer links.
    pub(crate) fn calm(&mut self) {
        let now_us = self.now_us;
        self.calm_until_us = now_us + CALM_US;
        let pairs: Vec<_> = self.links.keys().copied().collect();
        for pair in pairs {
            self.unblock(pair);
        }
        for node in self.nodes.values_mut() {
            node.frozen_until_us = node.frozen_until_us.min(now_us);
        }
    }

    /// Moves a queue, as an operator on node `id` would.
    fn move_queue(&mut self, id: NodeId) {
        let members = self.members.clone();
        // Keep enough replicas to survive the loss of a node or disk, if this run injects such
        // faults.
        let loses = self.options.loses_node
            || self.options.faults.lost_disks + self.options.faults.rots > 0;
        let least = if loses {
            3.min(members.len() as u64)
        } else {
            1
        };
        let count = self.faults.from(least, members.len() as u64) as usize;
        let mut wanted = members;
        while wanted.len() > count {
            let at = self.faults.below(wanted.len() as u64) as usize;
            wanted.remove(at);
        }
        let leader = *self.faults.pick(&wanted);
        let drawn = self.faults.below(u64::from(u32::MAX));
        let Some(process) = self.nodes.get(&id).and_then(|node| node.process.as_ref()) else {
            return;
        };
        if let Some(group) = process.place_any_queue(drawn, wanted.clone(), leader) {
            self.say(|| format!("group {group} is to move to {wanted:?}, led by {leader}"));
        }
        self.after_step(id, Ok(()));
    }

    fn block(&mut self, pairs: Vec<(NodeId, NodeId)>) {
        let for_us = 1_000 * self.faults.from(50, 6_000);
        if self.options.rejects && self.faults.below(3) > 0 {
            return self.reject_for(pairs, for_us);
        }
        self.block_for(pairs, for_us);
    }

    /// A firewall refuses connections between nodes that keep running. It resets their streams, or
    /// lets them time out.
    pub(crate) fn reject_for(&mut self, mut pairs: Vec<(NodeId, NodeId)>, for_us: u64) {
        if let [(from, to)] = pairs[..]
            && self.faults.below(2) == 0
        {
            pairs.push((to, from));
        }
        self.say(|| format!("a firewall rejects {pairs:?} for {for_us} us"));
        let resets = self.faults.below(4) > 0;
        for (from, to) in pairs.iter().copied() {
            let link = self
                .links
                .get_mut(&(from, to))
                .expect("all pairs have peer links");
            link.refuses = true;
            link.blocked |= !resets;
            if resets {
                self.break_peer_link(from, to, 100_000);
            }
        }
        self.after(for_us, Event::Unblock(pairs));
    }

    pub(crate) fn block_for(&mut self, pairs: Vec<(NodeId, NodeId)>, for_us: u64) {
        self.say(|| format!("nothing passes between {pairs:?} for {for_us} us"));
        for pair in &pairs {
            if let Some(link) = self.links.get_mut(pair) {
                link.blocked = true;
            }
        }
        self.after(for_us, Event::Unblock(pairs));
    }

    /// Crashes a node. With `killed` only the process dies and its writes survive; otherwise the
    /// power fails and unsynced writes may be lost.
    pub(crate) fn crash(&mut self, id: NodeId, killed: bool) {
        let written = self.faults.below(2) == 0;
        let Some(node) = self.nodes.get_mut(&id) else {
            return;
        };
        let Some(process) = node.process.take() else {
            return;
        };
        process.disk.abandon(written);
        self.checker.crashed(id, process.incarnation);
        let unsynced = node.store.memory().unsynced_batch_count() as u64;
        let kept = if killed {
            unsynced
        } else {
            self.faults.from(0, unsynced)
        };
        let Some(node) = self.nodes.get_mut(&id) else {
            return;
        };
        node.store.reopen(kept as usize);
        node.host_up = killed;
        node.frozen_until_us = 0;
        node.starting = true;
        self.summary.crashes += 1;
        self.say(|| {
            format!(
                "node {id} is gone (killed: {killed}, {kept} of {unsynced} unsynced writes kept)"
            )
        });
        drop(process);
        for peer in self.nodes.keys().copied().collect::<Vec<_>>() {
            if peer == id {
                continue;
            }
            for (from, to) in [(id, peer), (peer, id)] {
                let len = self.links[&(from, to)].flying.len() as u64;
                let kept = if from == id {
                    self.faults.from(0, len) as usize
                } else {
                    0
                };
                let Some(link) = self.links.get_mut(&(from, to)) else {
                    continue;
                };
                link.flying.truncate(kept);
                link.broken = true;
                let stream = if from == id {
                    link.receiver
                } else {
                    link.sender
                };
                if from == id {
                    link.sender = 0;
                    link.waiting.clear();
                } else {
                    link.receiver = 0;
                }
                let Some(process) = self.nodes[&peer]
                    .process
                    .as_ref()
                    .map(|process| process.number)
                else {
                    continue;
                };
                // The OS closes a killed process's sockets immediately; a dead machine is only
                // detected by timeout.
                let delay = if killed && !self.links[&(id, peer)].blocked {
                    self.faults.from(200, 10_000)
                } else {
                    self.faults.from(1_000_000, 3_000_000)
                };
                let ended = Ended {
                    node: peer,
                    process,
                    from,
                    to,
                    stream,
                };
                self.after(delay, Event::Ended(ended));
            }
        }
        let delay = if killed { 500 } else { 1_000_000 };
        for at in 0..self.seats.len() {
            if self.seats[at].server.is_some_and(|(node, ..)| node == id) {
                // Its connection has ended, though it may not notice that for a while.
                self.checker.doubt(self.seats[at].client.id);
                let connection = self.seats[at].connection;
                self.after(delay, Event::ToClient(at, connection, None));
            }
        }
        for key in self
            .devices
            .as_mut()
            .map(|devices| devices.orphan(id, self.now_us))
            .unwrap_or_default()
        {
            self.after(delay, Event::ToClient(crate::devices::SEAT, key, None));
        }
        let down_ms = if self.healed {
            50
        } else {
            *self.faults.pick(&[5, 50, 300, 2_000, 6_000])
        };
        self.after(1_000 * down_ms, Event::Start(id));
    }

    /// Drops a client's socket without connection.close.
    pub(crate) fn disconnect(&mut self, at: usize) {
        if let Some((node, process, key)) = self.seats[at].server {
            self.say(|| format!("the connection of client {at} dies"));
            self.after(100, Event::FromClient(node, process, key, None));
            let connection = self.seats[at].connection;
            self.after(0, Event::ToClient(at, connection, None));
        }
    }

    /// Delivers bytes to a client, or closes its socket on `None`.
    pub(crate) fn for_client(&mut self, at: usize, connection: u64, bytes: Option<bytes::Bytes>) {
        self.refresh_catalog(at);
        let now_ms = self.now_ms();
        let seat = &mut self.seats[at];
        if seat.connection != connection || seat.client.is_offline() {
            return;
        }
        match bytes {
            Some(bytes) => seat.client.hear(
                &bytes,
                now_ms,
                &self.options,
                &mut self.work,
                &mut self.checker,
            ),
            None => {
                seat.client.disconnected(now_ms);
                self.checker.disconnected(seat.client.id);
                seat.server = None;
            }
        }
        self.say_out(at);
    }

    /// Gives a client of the routing workload the current catalog of its node.
    fn refresh_catalog(&mut self, at: usize) {
        let Self { seats, nodes, .. } = self;
        let seat = &mut seats[at];
        if seat.client.is_routing()
            && let Some((id, number, _)) = seat.server
        {
            let process = nodes[&id]
                .process
                .as_ref()
                .filter(|process| process.number == number);
            seat.client.catalog = process.map(NodeProcess::catalog);
        }
    }

    /// Sends a client's pending output.
    fn say_out(&mut self, at: usize) {
        let seat = &mut self.seats[at];
        let Some((node, process, key)) = seat.server else {
            seat.client.out.clear();
            return;
        };
        if seat.client.out.is_empty() {
            return;
        }
        let bytes = seat.client.out.split().freeze();
        // A constant delay keeps the socket's bytes in order.
        self.after(40, Event::FromClient(node, process, key, Some(bytes)));
    }

    /// Runs a client's next action and schedules the following one.
    pub(crate) fn act(&mut self, at: usize) {
        let client = &self.seats[at].client;
        let is_worker =
            matches!(client.purpose, Purpose::Consume(_) | Purpose::Get(_)) && !client.is_at_rest();
        let pause = self.work.from(
            1_000,
            if self.options.workers && is_worker {
                8_000
            } else {
                40_000
            },
        );
        self.after(pause, Event::Act(at));
        let now_ms = self.now_ms();
        if self.seats[at].client.is_offline() {
            return self.connect(at);
        }
        if self.seats[at].client.gives_up(now_ms) {
            return self.disconnect(at);
        }
        self.refresh_catalog(at);
        let seat = &mut self.seats[at];
        seat.client
            .act(now_ms, &self.options, &mut self.work, &mut self.checker);
        self.say_out(at);
    }

    fn connect(&mut self, at: usize) {
        if !self.is_assembled() {
            return;
        }
        let id = {
            let members = self.members.clone();
            self.seats[at]
                .only_node
                .unwrap_or_else(|| *self.work.pick(&members))
        };
        let now_us = self.now_us;
        let now_ms = self.now_ms();
        let key = self.next_session + 1;
        let Some(node) = self.nodes.get_mut(&id) else {
            return;
        };
        if node.frozen_until_us > now_us {
            return;
        }
        let Some(process) = node.process.as_mut() else {
            return;
        };
        if !process.accepts_clients() {
            return;
        }
        self.next_session = key;
        let seat = &mut self.seats[at];
        seat.connection += 1;
        seat.server = Some((id, process.number, key));
        let is_producer = seat.client.purpose == Purpose::Produce;
        process.accept(
            key,
            (at, seat.connection),
            seat.client.speaks,
            is_producer,
            now_us,
        );
        seat.client.connected(now_ms);
        self.say_out(at);
    }

    /// The recovery epoch of a node's replica of the group, if it runs.
    fn recovery_epoch_at(&self, node: NodeId, group: GroupId) -> Option<u64> {
        let process = self.nodes.get(&node)?.process.as_ref()?;
        if group == warren_machines::metadata::GROUP_ID {
            return Some(process.metadata.core().recovery_epoch());
        }
        Some(process.replica(group)?.core().recovery_epoch())
    }

    /// Applies the active mutation to an outgoing envelope.
    pub(crate) fn mutated(
        &mut self,
        from: NodeId,
        to: NodeId,
        envelope: warren_cluster::transport::Envelope,
    ) -> warren_cluster::transport::Envelope {
        use bytes::{BufMut as _, BytesMut};
        use prost_raft::Message as _;
        use raft::eraftpb::{Message, MessageType};
        use warren_cluster::transport::{Envelope, MailboxKind};

        let Some(mutation) = self.mutation else {
            return envelope;
        };
        let number = self.nodes[&from]
            .process
            .as_ref()
            .map_or(0, |process| process.number);
        match (mutation, envelope.port) {
            (Mutation::ConfirmsEarly, MailboxKind::QUEUE) => {
                if let Some((batch, events)) =
                    Mutation::early(GroupId(envelope.to), &envelope.payload)
                    && batch.session.node == from
                {
                    let mut payload = BytesMut::new();
                    payload.put_u64_le(batch.session.incarnation);
                    events.encode(&mut payload);
                    let early = Envelope {
                        port: MailboxKind::SESSION,
                        to: batch.session.id,
                        payload: payload.freeze(),
                    };
                    self.after(10, Event::Stray(from, number, from, early));
                }
            }
            (Mutation::HidesResend, MailboxKind::QUEUE) => {
                let mut payload = envelope.payload;
                warren_proto::record::Speculation::set_resent(&mut payload, false);
                return Envelope {
                    payload,
                    ..envelope
                };
            }
            (Mutation::RenamesSessions, MailboxKind::QUEUE) => {
                if let Some((batch, _)) = Mutation::early(GroupId(envelope.to), &envelope.payload)
                    && batch.first_seq == 1
                {
                    let doubled = Envelope {
                        payload: Mutation::renamed(&envelope.payload),
                        ..envelope.clone()
                    };
                    self.after(10, Event::Stray(from, number, from, doubled));
                    // Send the duplicate to every member, since any of them may be the leader.
                    for peer in self.members.clone() {
                        if let Some(process) = self.nodes[&peer]
                            .process
                            .as_ref()
                            .map(|process| process.number)
                        {
                            let doubled = Envelope {
                                payload: Mutation::renamed(&envelope.payload),
                                ..envelope.clone()
                            };
                            self.after(10, Event::Stray(peer, process, from, doubled));
                        }
                    }
                }
            }
            (
                Mutation::DeniesCopies
                | Mutation::ScansNothing
                | Mutation::NeverGivesUp
                | Mutation::HidesLongerLog
                | Mutation::NeverConfirmsCopies
                | Mutation::ConfirmsLostLog,
                MailboxKind::RAFT,
            ) => {
                if let Some(payload) = mutation.spoil_answer(&envelope.payload) {
                    return Envelope {
                        payload,
                        ..envelope
                    };
                }
            }
            (
                Mutation::GrantsVotes
                | Mutation::AcksEarly
                | Mutation::DoesNotFence
                | Mutation::ConfirmsItself,
                MailboxKind::RAFT,
            ) => {
                // The envelope holds a length, the sender's recovery epoch and the Raft message;
                // the payloads of its entries follow.
                let (len, rest) = envelope.payload.split_at(4);
                let len = len.try_into().map_or(0, u32::from_le_bytes) as usize;
                let Some((head, payloads)) = rest.split_at_checked(len).filter(|_| len > 0) else {
                    return envelope;
                };
                let (epoch, head) = head.split_at(8);
                let mut epoch = epoch.try_into().map_or(0, u64::from_le_bytes);
                let encode = |message: &Message, epoch: u64| {
                    let len = 8 + message.encoded_len() as u32;
                    let payload = [
                        &len.to_le_bytes()[..],
                        &epoch.to_le_bytes(),
                        &message.encode_to_vec(),
                        payloads,
                    ]
                    .concat()
                    .into();
                    Envelope {
                        payload,
                        ..envelope.clone()
                    }
                };
                if let Ok(mut message) = Message::decode(head) {
                    match (mutation, message.get_msg_type()) {
                        (Mutation::GrantsVotes, MessageType::MsgRequestVoteResponse) => {
                            message.reject = false
                        }
                        (Mutation::AcksEarly, MessageType::MsgAppendResponse)
                            if !message.reject =>
                        {
                            message.index += 1
                        }
                        (Mutation::ConfirmsItself, MessageType::MsgReadIndex) => {
                            for voter in self
                                .members
                                .clone()
                                .into_iter()
                                .filter(|voter| *voter != from)
                            {
                                let forged = Message {
                                    msg_type: MessageType::MsgReadIndexResp as i32,
                                    from: voter.get(),
                                    to: from.get(),
                                    ..message.clone()
                                };
                                self.after(
                                    10,
                                    Event::Stray(from, number, voter, encode(&forged, epoch)),
                                );
                            }
                        }
                        (Mutation::DoesNotFence, _) => {
                            epoch = self
                                .recovery_epoch_at(to, GroupId(envelope.to))
                                .unwrap_or(epoch)
                        }
                        _ => return envelope,
                    }
                    return encode(&message, epoch);
                }
            }
            _ => {}
        }
        envelope
    }
}

//! The simulated network: streams open and break, and envelopes are delivered, lost, delayed or
//! duplicated.

use warren_cluster::transport::{
    ClusterRelation, Envelope, Inbox as _, MailboxKind, OrderedFlow, OutgoingSnapshot, PeerState,
    SnapshotEnd, SnapshotError, SnapshotOffer, SnapshotPart, Transport as _,
};
use warren_cluster::{NodeId, liveness};
use warren_proto::GroupId;

use super::mutation::Mutation;
use super::world::sickness::Ailment;
use super::world::{BEAT_US, Ended, Event, World};

/// Idle timeout after which either end closes a stream.
const GIVEN_UP_US: u64 = 3_000_000;
/// Buffer capacity of a peer link that is not open.
const CLOSED_MAX: usize = 1_024;

impl World {
    /// Queues an envelope on the peer link from `from` to `to`.
    pub(crate) fn send(&mut self, from: NodeId, to: NodeId, envelope: Envelope) {
        let envelope = self.watch_early(from, to, envelope);
        let envelope = self.mutated(from, to, envelope);
        let (low, high) = self.options.latency_us;
        let at_us = self.now_us + self.network.from(low, high);
        let Some(link) = self.links.get_mut(&(from, to)) else {
            return;
        };
        if link.sender == 0 {
            if link.waiting.len() < CLOSED_MAX {
                link.waiting.push_back(envelope);
            }
            return;
        }
        // An envelope can only overtake envelopes on the same stream, and only if its `OrderedFlow`
        // (ordering class) allows it.
        let flow = OrderedFlow::of(envelope.port, envelope.to);
        let overtakes = |(other_us, stream, other): &&(u64, u64, Envelope)| {
            self.options.overtakes
                && *other_us > at_us
                && *stream == link.sender
                && flow.may_overtake(OrderedFlow::of(other.port, other.to))
        };
        let position = link.flying.len() - link.flying.iter().rev().take_while(overtakes).count();
        let before = link.flying.range(..position).next_back();
        let at_us = before.map_or(at_us, |(before_us, ..)| at_us.max(*before_us));
        link.flying.insert(position, (at_us, link.sender, envelope));
        self.at(at_us, Event::Arrive(from, to));
    }

    pub(crate) fn arrive(&mut self, from: NodeId, to: NodeId) {
        let now_us = self.now_us;
        let Some(link) = self.links.get_mut(&(from, to)) else {
            return;
        };
        if link.blocked
            || link
                .flying
                .front()
                .is_none_or(|(at_us, ..)| *at_us > now_us)
        {
            return;
        }
        let frozen_until_us = self.nodes[&to].frozen_until_us;
        if frozen_until_us > now_us {
            return self.at(frozen_until_us, Event::Arrive(from, to));
        }
        let Some((_, stream, envelope)) = link.flying.pop_front() else {
            return;
        };
        if link.receiver == stream {
            link.heard_us = now_us;
        }
        let current = link.receiver == stream;
        let left = link.sender == stream;
        if left
            && let Some(process) = self.nodes[&from].process.as_ref()
            && process.net.left(to)
        {
            process.inbox.peer_link_writable(to);
            self.after_step(from, Ok(()));
        }
        let Some(number) = self.nodes[&to]
            .process
            .as_ref()
            .map(|process| process.number)
        else {
            return;
        };
        if !current {
            return;
        }
        // Simulate drops at a full mailbox and duplicates after a reconnect. Only a mutation drops
        // session events.
        if self.mutation == Some(Mutation::LosesEvents)
            && envelope.port == MailboxKind::SESSION
            && self.network.chance(1_000)
        {
            return;
        }
        let loose = envelope.port != MailboxKind::SESSION;
        if loose && !self.healed {
            let faults = self.options.faults.clone();
            if self.network.chance(faults.lost) {
                return;
            }
            if self.network.chance(faults.doubled) {
                let delay = self.network.from(1, 50_000);
                self.after(delay, Event::Stray(to, number, from, envelope.clone()));
            }
            if self.network.chance(faults.late) {
                let delay = self.network.from(1, 50_000);
                return self.after(delay, Event::Stray(to, number, from, envelope));
            }
        }
        self.deliver(from, to, envelope);
    }

    pub(crate) fn deliver(&mut self, from: NodeId, to: NodeId, envelope: Envelope) {
        if let Some(process) = self.nodes[&to].process.as_ref()
            && (from == to || process.net.is_peer(from))
        {
            process.inbox.deliver(from, envelope);
        }
        self.after_step(to, Ok(()));
    }

    /// Feeds an event to the liveness core and performs its effects, as the transport does.
    fn live(&mut self, node: NodeId, event: liveness::Event) {
        let now_ms = self.now_ms();
        let Some(process) = self
            .nodes
            .get_mut(&node)
            .and_then(|node| node.process.as_mut())
        else {
            return;
        };
        let mut effects = Vec::new();
        let mut reopens = Vec::new();
        process.liveness.handle_event(now_ms, event, &mut effects);
        for effect in effects {
            match effect {
                liveness::Effect::PeerStateChanged(peer, state) => {
                    let dead = PeerState::Dead {
                        incarnation: state.incarnation(),
                    };
                    let stays_dead = self.mutation == Some(Mutation::StaysDead)
                        && process.net.peer_states().contains(&(peer, dead));
                    process.net.set_peer(peer, state);
                    process.inbox.peer_changed(peer, state);
                    if stays_dead {
                        process.inbox.directory.update_peer_state(peer, dead);
                    }
                }
                liveness::Effect::PeerRestarted(peer) => {
                    process.net.reset(peer);
                    process.inbox.peer_link_reset(peer);
                    reopens.push((process.number, peer));
                    for (ends, link) in &mut self.links {
                        if *ends == (node, peer) {
                            link.waiting.clear();
                            link.sender = 0;
                        } else if *ends == (peer, node) {
                            link.receiver = 0;
                        }
                    }
                }
            }
        }
        for (number, peer) in reopens {
            let delay = self.network.from(500, 40_000);
            self.after(delay, Event::Open(node, number, peer));
        }
    }

    /// Applies the active mutation to a snapshot's machine state.
    fn spoil_snapshot(&self, from: NodeId, group: GroupId, parts: &mut Vec<Part>) {
        let Some(mutation) = self.mutation else {
            return;
        };
        let replica = self.nodes[&from]
            .process
            .as_ref()
            .and_then(|process| process.replica(group));
        let Some(replica) = replica else { return };
        let (state, entries): (Vec<Part>, Vec<Part>) = std::mem::take(parts)
            .into_iter()
            .partition(|part| matches!(part, Ok(SnapshotPart::State(_))));
        let chunks: Vec<_> = state
            .iter()
            .filter_map(|part| match part {
                Ok(SnapshotPart::State(chunk)) => Some(chunk.clone()),
                _ => None,
            })
            .collect();
        match mutation.spoil_state(replica.core().machine(), &chunks) {
            Some(spoiled) => parts.extend(
                spoiled
                    .into_iter()
                    .map(|chunk| Ok(SnapshotPart::State(chunk))),
            ),
            None => parts.extend(state),
        }
        parts.extend(entries);
    }

    /// Tries to open a node's stream to a peer.
    pub(crate) fn open(&mut self, id: NodeId, peer: NodeId) {
        let number = self.nodes[&id]
            .process
            .as_ref()
            .map_or(0, |process| process.number);
        let is_peer = self.nodes[&id]
            .process
            .as_ref()
            .is_some_and(|process| process.net.is_peer(peer));
        if self.links[&(id, peer)].sender != 0 || !is_peer {
            return;
        }
        let blocked = self.links[&(id, peer)].blocked || self.links[&(peer, id)].blocked;
        let there = self.nodes[&peer]
            .process
            .as_ref()
            .map(|process| (process.number, process.incarnation));
        let frozen = self.nodes[&peer].frozen_until_us > self.now_us;
        let retry = self.network.from(20_000, 400_000);
        let refuses = self.links[&(id, peer)].refuses;
        if !refuses && (blocked || frozen || !self.nodes[&peer].host_up) {
            return self.after(retry, Event::Open(id, number, peer));
        }
        let Some((_, incarnation)) = there.filter(|_| !refuses) else {
            self.live(id, liveness::Event::ConnectionRefused { node: peer });
            self.after_step(id, Ok(()));
            return self.after(retry, Event::Open(id, number, peer));
        };
        let own = self.nodes[&id]
            .process
            .as_ref()
            .map_or(0, |process| process.incarnation);
        let admits = |world: &Self, node: NodeId, of: NodeId, incarnation: u64| {
            world.nodes[&node].process.as_ref().is_some_and(|process| {
                process
                    .liveness
                    .check_incarnation_current(of, incarnation)
                    .is_ok()
            })
        };
        if !admits(self, id, peer, incarnation) || !admits(self, peer, id, own) {
            return self.after(retry, Event::Open(id, number, peer));
        }
        if !self.introduce(id, peer) {
            self.after_step(peer, Ok(()));
            self.after_step(id, Ok(()));
            return self.after(retry, Event::Open(id, number, peer));
        }
        if self.is_foreign(id) || self.is_foreign(peer) {
            return self.checker.fail(format!(
                "nodes {id} and {peer} have a peer link, and stores of two clusters"
            ));
        }
        // Notify the callee first and then the caller, as in the real handshake.
        let opened = liveness::Event::StreamOpened {
            node: id,
            incarnation: own,
        };
        self.live(peer, opened);
        let now_us = self.now_us;
        let link = self
            .links
            .get_mut(&(id, peer))
            .expect("all pairs have peer links");
        link.newest += 1;
        link.broken = false;
        let before = std::mem::replace(&mut link.receiver, link.newest);
        let stream = link.newest;
        let follows = std::mem::replace(&mut link.runs, (own, incarnation)) == (own, incarnation)
            || before != 0;
        link.heard_us = now_us;
        link.answered_us = now_us;
        if follows && let Some(process) = self.nodes[&peer].process.as_ref() {
            process.inbox.peer_link_reset(id);
        }
        if before != 0 {
            // The new stream supersedes one that this end still considered open.
            self.live(
                peer,
                liveness::Event::StreamClosed {
                    node: id,
                    incarnation: own,
                },
            );
        }
        self.after_step(peer, Ok(()));
        self.live(
            id,
            liveness::Event::StreamOpened {
                node: peer,
                incarnation,
            },
        );
        let link = self
            .links
            .get_mut(&(id, peer))
            .expect("all pairs have peer links");
        link.sender = stream;
        let waiting = std::mem::take(&mut link.waiting);
        for envelope in waiting {
            self.send(id, peer, envelope);
        }
        if let Some(process) = self.nodes[&id].process.as_ref() {
            process.inbox.peer_link_writable(peer);
        }
        self.after_step(id, Ok(()));
    }

    /// Runs the handshake and returns whether both ends accept each other. A node that is
    /// permanently refused stops.
    fn introduce(&mut self, id: NodeId, peer: NodeId) -> bool {
        let (Some(caller), Some(callee)) = (&self.nodes[&id].process, &self.nodes[&peer].process)
        else {
            return false;
        };
        let says = self.mutation != Some(Mutation::FoundsAnew);
        if says {
            caller.inbox.peer_introduced(callee.net.says_to(id));
        }
        if caller.net.is_forgotten(peer, self.nodes[&peer].data_dir_id) {
            return false;
        }
        let said = caller.net.says_to(peer);
        if says {
            callee.inbox.peer_introduced(said.clone());
        }
        if says && callee.net.membership.is_from_other_cluster(&said) {
            return false;
        }
        let side = callee.net.membership.view().relation_to(&said);
        let is_fenced = side == ClusterRelation::OlderRecoveryEpoch
            && self.mutation != Some(Mutation::DoesNotFence);
        let is_known = callee.net.is_peer(id);
        if callee.net.is_forgotten(id, self.nodes[&id].data_dir_id) || is_known && is_fenced {
            self.expel(id, "is told that it is no part of the cluster any more");
            return false;
        }
        is_known
            && (matches!(
                side,
                ClusterRelation::SameCluster | ClusterRelation::OlderRecoveryEpoch
            ) || !says)
    }

    /// Applies a change to a node's set of peers.
    pub(crate) fn peers_change(&mut self, id: NodeId, new: Vec<NodeId>, gone: Vec<NodeId>) {
        let Some(number) = self.nodes[&id]
            .process
            .as_ref()
            .map(|process| process.number)
        else {
            return;
        };
        for peer in gone {
            self.say(|| format!("node {peer} is no peer of node {id} any more"));
            for (from, to) in [(id, peer), (peer, id)] {
                let link = self
                    .links
                    .get_mut(&(from, to))
                    .expect("all pairs have peer links");
                let stream = if from == id {
                    link.waiting.clear();
                    std::mem::take(&mut link.sender)
                } else {
                    std::mem::take(&mut link.receiver)
                };
                let other = self.nodes[&peer]
                    .process
                    .as_ref()
                    .map(|process| process.number);
                if let Some(process) = other.filter(|_| stream != 0) {
                    let ended = Ended {
                        node: peer,
                        process,
                        from,
                        to,
                        stream,
                    };
                    let delay = self.network.from(200, 10_000);
                    self.after(delay, Event::Ended(ended));
                }
            }
            let Some(process) = self
                .nodes
                .get_mut(&id)
                .and_then(|node| node.process.as_mut())
            else {
                return;
            };
            process.net.drop_peer(peer);
            if let Some(PeerState::Up { incarnation }) = process.liveness.remove_peer(peer) {
                process
                    .inbox
                    .peer_changed(peer, PeerState::Unreachable { incarnation });
            }
            process.inbox.peer_link_reset(peer);
        }
        for peer in new {
            let delay = self.network.from(500, 20_000);
            self.after(delay, Event::Open(id, number, peer));
        }
        self.after_step(id, Ok(()));
    }

    /// Breaks the stream between two nodes. Some in-flight envelopes are lost, and each end notices
    /// after its own delay.
    pub(crate) fn break_peer_link(&mut self, from: NodeId, to: NodeId, notice_us: u64) {
        let kept = {
            let len = self.links[&(from, to)].flying.len() as u64;
            self.faults.from(0, len) as usize
        };
        let Some(link) = self.links.get_mut(&(from, to)) else {
            return;
        };
        if link.newest == 0 || link.broken {
            return;
        }
        link.broken = true;
        link.flying.truncate(kept);
        let stream = link.newest;
        for node in [from, to] {
            let Some(process) = self.nodes[&node]
                .process
                .as_ref()
                .map(|process| process.number)
            else {
                continue;
            };
            let delay = self.faults.from(100, notice_us);
            let ended = Ended {
                node,
                process,
                from,
                to,
                stream,
            };
            self.after(delay, Event::Ended(ended));
        }
    }

    /// Handles one end noticing that a stream has closed.
    pub(crate) fn ended(&mut self, ended: &Ended) {
        let Ended {
            node,
            process,
            from,
            to,
            stream,
        } = *ended;
        let peer = if node == from { to } else { from };
        let Some(link) = self.links.get_mut(&(from, to)) else {
            return;
        };
        let end = if node == from {
            &mut link.sender
        } else {
            &mut link.receiver
        };
        if *end != stream {
            return;
        }
        *end = 0;
        let incarnation = self.nodes[&node]
            .process
            .as_ref()
            .and_then(|process| process.liveness.state(peer))
            .map_or(0, PeerState::incarnation);
        self.live(
            node,
            liveness::Event::StreamClosed {
                node: peer,
                incarnation,
            },
        );
        if let Some(present) = self.nodes[&node].process.as_ref() {
            if node == from {
                present.net.reset(peer);
            }
            present.inbox.peer_link_reset(peer);
        }
        if node == from {
            let delay = self.network.from(500, 40_000);
            self.after(delay, Event::Open(node, process, peer));
        }
        self.after_step(node, Ok(()));
    }

    /// Simulates pings and ping timeouts.
    pub(crate) fn beat(&mut self, id: NodeId) {
        let now_us = self.now_us;
        let number = self.nodes[&id]
            .process
            .as_ref()
            .map_or(0, |process| process.number);
        for peer in self.nodes.keys().copied().collect::<Vec<_>>() {
            if peer == id {
                continue;
            }
            let there = self.nodes[&peer].frozen_until_us <= now_us;
            let incarnation = self.nodes[&peer]
                .process
                .as_ref()
                .map(|process| process.incarnation);
            let clear = !self.links[&(peer, id)].blocked;
            let back = !self.links[&(id, peer)].blocked;
            let inward = self
                .links
                .get_mut(&(peer, id))
                .expect("all pairs have peer links");
            let mut given_up = Vec::new();
            if inward.receiver != 0 {
                if there && clear && inward.sender == inward.receiver && !inward.broken {
                    inward.heard_us = now_us;
                }
                if now_us > inward.heard_us + GIVEN_UP_US {
                    given_up.push((peer, id, inward.receiver));
                }
            }
            let heard_us = inward.heard_us;
            let open = inward.receiver != 0;
            let outward = self
                .links
                .get_mut(&(id, peer))
                .expect("all pairs have peer links");
            if outward.sender != 0 {
                if there && clear && back && outward.sender == outward.receiver && !outward.broken {
                    outward.answered_us = now_us;
                }
                if now_us > outward.answered_us + GIVEN_UP_US {
                    given_up.push((id, peer, outward.sender));
                }
            }
            if open && let Some(incarnation) = incarnation {
                self.live(
                    id,
                    liveness::Event::BytesReceived {
                        node: peer,
                        incarnation,
                        received_at_ms: heard_us / 1_000,
                    },
                );
            }
            for (from, to, stream) in given_up {
                self.ended(&Ended {
                    node: id,
                    process: number,
                    from,
                    to,
                    stream,
                });
            }
        }
        self.live(id, liveness::Event::Tick);
        self.after(BEAT_US, Event::Beat(id, number));
        self.after_step(id, Ok(()));
    }

    /// Unblocks a peer link and resumes delivery of the delayed envelopes.
    pub(crate) fn unblock(&mut self, (from, to): (NodeId, NodeId)) {
        let Some(link) = self.links.get_mut(&(from, to)) else {
            return;
        };
        link.blocked = false;
        link.refuses = false;
        for _ in 0..link.flying.len() {
            self.after(10, Event::Arrive(from, to));
        }
        let now_us = self.now_us;
        if let Some(link) = self.links.get_mut(&(from, to)) {
            for (at_us, ..) in &mut link.flying {
                *at_us = (*at_us).min(now_us);
            }
        }
    }

    /// Transfers a snapshot between two nodes.
    pub(crate) fn snapshot(&mut self, from: NodeId, to: NodeId, snapshot: OutgoingSnapshot) {
        let OutgoingSnapshot {
            group,
            message,
            parts: chunks,
            read_bodies,
            on_finished,
        } = snapshot;
        let name = || format!("node-{to}");
        let broken = |text: &str| Err(SnapshotError::Broken(name(), text.into()));
        let blocked = self.links[&(from, to)].blocked || self.links[&(to, from)].blocked;
        // The transfer is written in no time, which a hung disk cannot do.
        let is_hung = self
            .illness(to)
            .is_some_and(|illness| !matches!(illness.ailment, Ailment::Slow(_)));
        let frozen = self.nodes[&to].frozen_until_us > self.now_us || is_hung;
        let fault = !self.healed && self.faults.chance(self.options.faults.broken_snapshots);
        let breaks_after = if fault {
            self.faults.below(3)
        } else {
            u64::MAX
        };
        let mut parts: Vec<_> = chunks.collect();
        if self.mutation == Some(Mutation::DropsLiveEntry) {
            drop_entry(&mut parts);
        }
        self.spoil_snapshot(from, group, &mut parts);
        let said = self.nodes[&from]
            .process
            .as_ref()
            .map(|process| process.net.says_to(to))
            .unwrap_or_default();
        let result = match self.nodes[&to].process.as_ref() {
            Some(process) if process.net.membership.is_from_other_cluster(&said) => {
                broken("another cluster")
            }
            Some(process) if !blocked && !frozen && process.net.is_peer(from) => {
                process.disk.set_inline(true);
                let offer = SnapshotOffer { group, message };
                let result = match process.inbox.begin_incoming_snapshot(from, offer) {
                    Err(refused) => Err(SnapshotError::Refused(name(), refused.to_string())),
                    Ok(mut sink) => {
                        let mut end = SnapshotEnd::default();
                        let mut result = Ok(());
                        for (at, part) in (0..).zip(parts) {
                            let taken = match part {
                                Err(error) => {
                                    result = Err(SnapshotError::Source(error));
                                    break;
                                }
                                _ if at >= breaks_after => Err("the stream broke".into()),
                                Ok(SnapshotPart::State(chunk)) => {
                                    end.state_len += chunk.len() as u64;
                                    sink.receive_state_chunk(chunk)
                                }
                                Ok(SnapshotPart::Entries(entries)) => {
                                    end.entry_count += entries.len() as u64;
                                    sink.receive_entries(entries)
                                }
                            };
                            if let Err(error) = taken {
                                result = broken(&error.to_string());
                                break;
                            }
                        }
                        while result.is_ok()
                            && let wanted @ [_, ..] = &sink.next_missing_bodies()[..]
                        {
                            super::marks::hit(
                                "a snapshot's receiver asks for shared bodies".into(),
                            );
                            result = match read_bodies(wanted) {
                                Ok(_) if fault => broken("the stream broke"),
                                Ok(bodies) => sink
                                    .receive_bodies(bodies)
                                    .or_else(|error| broken(&error.to_string())),
                                Err(error) => Err(SnapshotError::Source(error)),
                            };
                        }
                        match result {
                            Ok(()) => sink
                                .finish(end)
                                .map_err(|error| SnapshotError::Refused(name(), error.to_string())),
                            failed => failed,
                        }
                    }
                };
                process.disk.set_inline(false);
                result
            }
            _ => broken("no way there"),
        };
        self.summary.snapshots += u64::from(result.is_ok());
        self.say(|| {
            format!("a snapshot of group {group} from node {from} to node {to}: {result:?}")
        });
        on_finished(result);
        self.after_step(to, Ok(()));
        self.after_step(from, Ok(()));
    }
}

type Part = Result<SnapshotPart, warren_cluster::transport::BoxError>;

fn drop_entry(parts: &mut [Part]) {
    for part in parts {
        if let Ok(SnapshotPart::Entries(entries)) = part {
            entries.pop();
            return;
        }
    }
}

//! Checks invariants on client observations and replica state. Uses no randomness and does not
//! affect the run.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::Hasher as _;

use rustc_hash::FxHasher;
use warren_cluster::GroupId;
use warren_cluster::group::{GroupCore, Role};
use warren_cluster::log::LogEntry;
use warren_cluster::machine::Machine;
use warren_machines::base::{AnyMachine, MessageMachine};
use warren_machines::metadata::Catalog;
use warren_proto::NodeId;
use warren_proto::record::{Events, SessionId, StoredMessage, publish_offsets_and_lens};
use warren_replicas::queue::replica::QueueReplica;

use super::client::{STREAM, letters_name, queue_name};
use super::interventions::Promises;
use super::ledger::Ledger;
use super::node::NodeProcess;
use super::options::Options;
use super::routing::RoutingChecker;
use super::world::scenario::ENTRY_HEADER_LEN;

/// Names one message of the workload.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct MessageId {
    /// The queue's index in the options; 0 in the routing workload.
    pub(crate) queue: usize,
    pub(crate) publisher: u64,
    /// The sequence number among the publisher's messages.
    pub(crate) number: u64,
}

#[derive(Clone, Debug, Default)]
struct Message {
    confirmed: bool,

    /// Whether it goes to a classic queue, which may deliver it before its publish is committed.
    is_classic: bool,
    /// Whether a client has acknowledged or discarded the message.
    settled: bool,
    len: usize,
    /// The publisher's connection number; order is only guaranteed within a connection.
    connection: u64,
    /// Whether the message was published before a forced recovery, and so may be lost or delivered
    /// again.
    pardoned: bool,
    /// Whether the operator has deleted its queue or its dead-letter queue since, or the stream.
    is_queue_deleted: bool,
    is_stream_deleted: bool,
}

impl Message {
    fn note_deletion(&mut self, id: MessageId, names: &BTreeSet<String>) {
        self.is_queue_deleted |=
            names.contains(&queue_name(id.queue)) || names.contains(&letters_name(id.queue));
        self.is_stream_deleted |= names.contains(STREAM);
    }
}

/// What clients have got of a message group in strict order.
#[derive(Default)]
struct MessageGroup {
    /// The latest message, and all that were delivered before it.
    latest: Option<MessageId>,
    passed: BTreeSet<MessageId>,
    /// Whether a client has answered the latest delivery.
    is_answered: bool,
}

/// The entries of a queue of which every copy was damaged.
pub(crate) struct Destroyed {
    pub(crate) group: GroupId,
    pub(crate) is_stream: bool,
    /// How many entries the queue may count as lost.
    pub(crate) entries: u64,
    pub(crate) messages: BTreeSet<MessageId>,
}

/// The description of a violated invariant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Violation(pub(crate) String);

/// Checks invariants on what clients observe and on the replicas' state.
#[derive(Default)]
pub(crate) struct Checker {
    messages: BTreeMap<MessageId, Message>,
    /// The stream message that readers have seen at each offset. `offsets` is the inverse map.
    stream: BTreeMap<u64, MessageId>,
    offsets: BTreeMap<MessageId, u64>,
    /// Groups whose queue was deleted. A lagging node may recreate a group that the others have
    /// removed.
    pub(crate) ended: BTreeSet<GroupId>,
    /// The queues of MQTT sessions that no node is known to have deleted.
    session_queues: BTreeSet<GroupId>,
    /// Queues that went through a forced recovery: their messages may be lost or delivered again.
    pardoned: BTreeSet<usize>,
    /// Leaders by (group, recovery epoch, term).
    leaders: BTreeMap<(GroupId, u64, u64), NodeId>,
    /// Digests of machine states by (group, recovery epoch, applied index).
    states: BTreeMap<(GroupId, u64, u64), (NodeId, u64)>,
    /// The index at which each replica, by node and group, was compared and has stayed since.
    compared: BTreeMap<(NodeId, GroupId), u64>,
    /// For each delivered message, and whether it came as a dead letter: whether it came without
    /// the redelivered flag.
    deliveries: BTreeMap<(MessageId, bool), bool>,
    /// The client that holds each message, or has settled it on its present connection. Nobody may
    /// get it meanwhile.
    holders: BTreeMap<MessageId, u64>,
    /// The active client of each queue with a single active consumer.
    active: BTreeMap<usize, u64>,
    /// The message groups in strict order, by queue and key.
    message_groups: BTreeMap<(usize, u64), MessageGroup>,
    /// For each read that has left its node, by group, session and number: the latest leader at
    /// that time.
    reads: BTreeMap<(GroupId, SessionId, u64), (u64, u64)>,
    pub(crate) answered_reads: u64,
    /// The names of the lost queues that the operator is deleting.
    deleting: BTreeSet<String>,
    /// The names of all queues that the operator has deleted. Until a client declares one again,
    /// nothing is routed to it.
    pub(crate) deleted: BTreeSet<String>,
    /// The names among them that were deleted during a connection, by its client and its number.
    deleted_under: BTreeMap<(u64, u64), BTreeSet<String>>,
    /// The clients whose node was unreachable for a leader during their present connection.
    doubted: BTreeSet<u64>,
    /// The (publisher, queue) pairs that have had no confirm since the faults ended.
    pub(crate) owed: BTreeSet<(u64, usize)>,
    /// The only entry that may be lost.
    pub(crate) destroyed: Option<Destroyed>,
    /// By node and group: the replicas that have applied something in their node's present run, and
    /// those that a node has deleted with their queues.
    running: BTreeSet<(NodeId, GroupId)>,
    removed: BTreeSet<(NodeId, GroupId)>,
    /// Whether the queue of `destroyed` has begun to salvage its log.
    has_salvaged: bool,
    /// Where the log has had each message's publish during a salvage: the indexes of the entries,
    /// each with an offset in its payload.
    salvaged_publishes: BTreeMap<MessageId, BTreeSet<(u64, u32)>>,
    /// Messages dropped at a delivery limit, or because their dead-letter queue was deleted, by
    /// queue index.
    pub(crate) dropped: BTreeMap<usize, u64>,
    pub(crate) confirmed: u64,
    pub(crate) delivered: u64,
    /// Number of deliveries that were dead letters.
    pub(crate) letters: u64,
    /// Deliveries to AMQP 1.0 clients, and their drains that were answered.
    pub(crate) transfers: u64,
    pub(crate) drains: u64,
    /// Messages of STOMP clients that have had their receipt.
    pub(crate) receipts: u64,
    /// Messages that clients of the stream protocol have got, and how often the member of a group
    /// was told to step down.
    pub(crate) chunked: u64,
    pub(crate) stepped_down: u64,
    /// The offset up to which that group has read.
    pub(crate) group_position: u64,
    /// Deliveries in strict order that have followed another message of their message group.
    pub(crate) successors: u64,
    pub(crate) routing: RoutingChecker,
    pub(crate) ledger: Ledger,
    /// Only in runs in which an operator pauses a queue and acts on its messages.
    pub(crate) interventions: Option<Promises>,
    pub(crate) violation: Option<Violation>,
    /// Whether to print what clients receive.
    verbose: bool,
}

/// Builds a message body: its id, followed by deterministic filler.
pub(crate) fn body(id: MessageId, len: usize) -> Vec<u8> {
    let mut body = Vec::with_capacity(24 + len);
    for part in [id.queue as u64, id.publisher, id.number] {
        body.extend_from_slice(&part.to_le_bytes());
    }
    body.extend((0..len).map(|at| (id.number as usize + at) as u8));
    body
}

/// Reads the id from a message body.
pub(crate) fn name(body: &[u8]) -> Option<MessageId> {
    let part = |at: usize| {
        Some(u64::from_le_bytes(
            body.get(at * 8..at * 8 + 8)?.try_into().ok()?,
        ))
    };
    Some(MessageId {
        queue: usize::try_from(part(0)?).ok()?,
        publisher: part(1)?,
        number: part(2)?,
    })
}

/// Reads the id of the message that a log entry's `payload` has at this offset, with this length.
pub(crate) fn published_at(payload: &[u8], (offset, len): (u32, u32)) -> Option<MessageId> {
    let encoded = &payload[offset as usize..][..len as usize];
    name(StoredMessage::decode(encoded).ok()?.body)
}

impl Checker {
    pub(crate) fn new(verbose: bool) -> Self {
        Self {
            verbose,
            ..Self::default()
        }
    }

    pub(crate) fn say(&self, what: impl FnOnce() -> String) {
        if self.verbose {
            println!("{:>12}  {}", "", what());
        }
    }

    pub(crate) fn fail(&mut self, text: String) {
        self.violation.get_or_insert(Violation(text));
    }

    pub(crate) fn published(
        &mut self,
        id: MessageId,
        connection: u64,
        len: usize,
        is_classic: bool,
    ) {
        self.say(|| format!("published {id:?}"));
        let mut message = Message {
            len,
            connection,
            is_classic,
            ..Message::default()
        };
        if let Some(names) = self.deleted_under.get(&(id.publisher, connection)) {
            message.note_deletion(id, names);
        }
        self.messages.insert(id, message);
        if let Some(promises) = &mut self.interventions {
            promises.on_published(id);
        }
    }

    /// Checks a delivery from the queue with this index against an operator's orders. Returns whether
    /// the message was moved there.
    pub(crate) fn check_interventions(&mut self, client: u64, queue: usize, body: &[u8]) -> bool {
        let is_doubted = self.is_doubted(client);
        let (Some(promises), Some(id)) = (&mut self.interventions, name(body)) else {
            return false;
        };
        if let Err(text) = promises.check_delivery(id, queue, is_doubted) {
            self.fail(format!("client {client}: {text}"));
        }
        id.queue != queue
    }

    /// Whether an operator has selected the message. If its move fails, it returns to its place
    /// after later messages were delivered.
    pub(crate) fn was_selected(&self, id: MessageId) -> bool {
        let promises = self.interventions.as_ref();
        promises.is_some_and(|promises| promises.was_selected(id))
    }

    /// Records a permanent quorum loss. Earlier messages may be lost, or reappear after being
    /// settled; later messages get the full guarantees.
    pub(crate) fn pardon_all(&mut self) {
        for message in self.messages.values_mut() {
            message.pardoned = true;
        }
        self.routing.pardon_all();
        self.holders.clear();
        self.stream.clear();
        self.offsets.clear();
        // Group ids and log indexes known only to the lost nodes will be reused.
        self.leaders.clear();
        self.states.clear();
        self.ended.clear();
        // The survivors may never have learnt of a queue's deletion.
        self.removed.clear();
        self.session_queues.clear();
    }

    /// Records which lost queues the operator is deleting. The messages so far may be missing
    /// there, and nowhere else. So may the later ones of the open `connections`, by client and
    /// number: only a new connection declares them again.
    pub(crate) fn set_deleting(
        &mut self,
        names: BTreeSet<String>,
        connections: impl Iterator<Item = (u64, u64)>,
    ) {
        self.deleted.extend(names.iter().cloned());
        let names = &std::mem::replace(&mut self.deleting, names) | &self.deleting;
        if !names.is_empty() {
            self.messages
                .iter_mut()
                .for_each(|(id, message)| message.note_deletion(*id, &names));
            connections.for_each(|key| {
                self.deleted_under
                    .entry(key)
                    .or_default()
                    .extend(names.iter().cloned())
            });
        }
    }

    /// Relaxes the checks for one queue, for future messages too: its partitioned replicas keep
    /// running for a while.
    pub(crate) fn pardon(&mut self, queue: usize) {
        self.pardoned.insert(queue);
    }

    /// Restores the full checks for new messages in these queues, once their partitioned replicas
    /// have stopped.
    pub(crate) fn end_pardons(&mut self, queues: &[usize]) {
        for (id, message) in &mut self.messages {
            message.pardoned |= queues.contains(&id.queue) && self.pardoned.contains(&id.queue);
        }
        self.pardoned.retain(|queue| !queues.contains(queue));
    }

    /// The queues whose checks are relaxed.
    pub(crate) fn pardoned(&self) -> impl Iterator<Item = usize> {
        self.pardoned.iter().copied()
    }

    /// Whether the checks are relaxed for this message.
    pub(crate) fn is_pardoned(&self, id: MessageId) -> bool {
        self.pardoned.contains(&id.queue)
            || self
                .messages
                .get(&id)
                .is_some_and(|message| message.pardoned)
    }

    /// Whether every copy of the message was damaged, in the stream or else in its queue.
    pub(crate) fn is_destroyed(&self, id: &MessageId, in_stream: bool) -> bool {
        self.destroyed
            .as_ref()
            .is_some_and(|entry| entry.is_stream == in_stream && entry.messages.contains(id))
    }

    /// Whether the stream, or else the message's queue, may lack it because of damage or an
    /// operator's deletion.
    pub(crate) fn may_lack(&self, id: &MessageId, in_stream: bool) -> bool {
        let message = &self.messages[id];
        self.is_destroyed(id, in_stream)
            || if in_stream {
                message.is_stream_deleted
            } else {
                message.is_queue_deleted
            }
    }

    /// The number of destroyed messages that were confirmed and that no client has received.
    pub(crate) fn missing(&self) -> u64 {
        let is_missing = |(id, _): &(&MessageId, &Message)| {
            self.is_destroyed(id, true) && !self.offsets.contains_key(id)
                || self.is_destroyed(id, false) && !self.deliveries.contains_key(&(**id, false))
        };
        self.messages
            .iter()
            .filter(|(_, message)| message.confirmed)
            .filter(is_missing)
            .count() as u64
    }

    /// The confirmed messages, each with its publisher's connection and whether a client has
    /// settled it.
    pub(crate) fn all_confirmed(&self) -> impl Iterator<Item = (MessageId, u64, bool)> {
        let confirmed = self
            .messages
            .iter()
            .filter(|(_, message)| message.confirmed);
        confirmed.map(|(id, message)| (*id, message.connection, message.settled))
    }

    pub(crate) fn confirmed(&mut self, id: MessageId) {
        self.say(|| format!("confirmed {id:?}"));
        if let Some(message) = self.messages.get_mut(&id) {
            message.confirmed = true;
        } else if let Some(message) = self.ledger.messages.get_mut(&id) {
            message.is_confirmed = true;
            message.confirmed_ms = self.ledger.now_ms;
        } else {
            return;
        }
        self.owed.remove(&(id.publisher, id.queue));
        self.confirmed += 1;
    }

    /// Checks a delivery. Returns the message's id and its publisher's connection, or `None` if it
    /// was never published.
    pub(crate) fn delivered(
        &mut self,
        client: u64,
        bytes: &[u8],
        redelivered: bool,
        letter: bool,
    ) -> Option<(MessageId, u64)> {
        self.say(|| {
            format!(
                "client {client} gets {:?}, redelivered: {redelivered}, letter: {letter}",
                name(bytes)
            )
        });
        let found = name(bytes).and_then(|id| Some((id, self.messages.get(&id)?)));
        let Some((id, message)) = found else {
            self.fail(format!(
                "a message was delivered that nobody published ({} bytes)",
                bytes.len()
            ));
            return None;
        };
        let connection = message.connection;
        let may_be_early = message.is_classic && !message.confirmed;
        if bytes != body(id, message.len) {
            self.fail(format!("the body of {id:?} is not what was published"));
        }
        self.check_delivery(client, id, redelivered, letter, may_be_early);
        Some((id, connection))
    }

    /// Checks a delivery's redelivered flag, and that no client holds the message or has settled
    /// it. `may_be_early` says that its publish may not be committed yet.
    pub(crate) fn check_delivery(
        &mut self,
        client: u64,
        id: MessageId,
        redelivered: bool,
        letter: bool,
        may_be_early: bool,
    ) {
        self.delivered += 1;
        self.letters += u64::from(letter);
        let was_unflagged = self.deliveries.get(&(id, letter)).copied();
        *self.deliveries.entry((id, letter)).or_default() |= !redelivered;
        if self.is_pardoned(id) {
            return;
        }
        // What reaches a doubted client may have been on its way for long, while the queue has gone
        // on without it.
        let is_doubted = self.is_doubted(client);
        if !redelivered && was_unflagged.is_some_and(|was_unflagged| was_unflagged || !is_doubted) {
            self.fail(format!(
                "the second delivery of {id:?} lacks the redelivered flag (as a letter: {letter})"
            ));
        }
        if is_doubted || letter {
            return;
        }
        let may_be_in_queue_twice = redelivered && self.was_salvaged_twice(id);
        if let Some(holder) = self.holders.insert(id, client)
            && !may_be_in_queue_twice
        {
            self.fail(format!(
                "client {client} gets {id:?}, which client {holder} holds or has settled"
            ));
        }
        if may_be_early && !redelivered {
            // The publish may be lost and sent again, while this client holds the message.
            self.holders.remove(&id);
        }
    }

    /// Checks a delivery from a message group in strict order, by its queue and key. Must precede
    /// [`Checker::check_delivery`].
    pub(crate) fn check_strict_order(
        &mut self,
        client: u64,
        group: (usize, u64),
        id: MessageId,
    ) -> Result<(), String> {
        if self.is_doubted(client) {
            return Ok(());
        }
        let group = self.message_groups.entry(group).or_default();
        if group.passed.contains(&id) {
            return Err(format!("{id:?} comes again after its successor has left"));
        }
        let before = group.latest.replace(id);
        let is_answered = std::mem::take(&mut group.is_answered);
        let Some(before) = before.filter(|before| *before != id) else {
            return Ok(());
        };
        group.passed.insert(before);
        self.successors += 1;
        match self.holders.get(&before).filter(|_| !is_answered) {
            Some(holder) => Err(format!(
                "{id:?} is delivered while client {holder} holds its predecessor {before:?}"
            )),
            None => Ok(()),
        }
    }

    /// Records that a client settles or requeues a message of this message group.
    pub(crate) fn answered(&mut self, group: (usize, u64), id: MessageId) {
        self.message_groups
            .entry(group)
            .and_modify(|group| group.is_answered |= group.latest == Some(id));
    }

    /// Lets the next delivery of a message count as its first.
    pub(crate) fn forget_deliveries(&mut self, id: MessageId, letter: bool) {
        self.deliveries.remove(&(id, letter));
        self.holders.remove(&id);
    }

    /// Checks a delivery from a queue with a single active consumer.
    pub(crate) fn check_single_consumer(&mut self, client: u64, queue: usize) {
        if !self.is_doubted(client)
            && let Some(other) = self
                .active
                .insert(queue, client)
                .filter(|other| *other != client)
        {
            self.fail(format!(
                "clients {client} and {other} are both active on queue {queue}"
            ));
        }
    }

    /// Records that a client's consumer ends.
    pub(crate) fn cancelled(&mut self, client: u64) {
        self.active.retain(|_, active| *active != client);
    }

    pub(crate) fn is_doubted(&self, client: u64) -> bool {
        self.doubted.contains(&client)
    }

    /// Records a read that a session sends.
    pub(crate) fn read_sent(&mut self, group: GroupId, session: SessionId, number: u64) {
        if let Some((&(_, epoch, term), _)) = self
            .leaders
            .range((group, 0, 0)..(GroupId(group.get() + 1), 0, 0))
            .next_back()
        {
            self.reads.insert((group, session, number), (epoch, term));
        }
    }

    /// Checks that the leader that answers a read was not deposed when it was sent. A forced
    /// recovery deposes nobody.
    pub(crate) fn read_answered(&mut self, events: &Events, session: SessionId, number: u64) {
        let Some((epoch, term)) = self.reads.remove(&(events.group, session, number)) else {
            return;
        };
        self.answered_reads += 1;
        if events.recovery_epoch == epoch && events.term < term {
            self.fail(format!(
                "group {}: the leader of term {} answers a read in term {term}",
                events.group, events.term
            ));
        }
    }

    /// Checks that a consumer holds no more messages than its prefetch limit.
    pub(crate) fn holds(&mut self, client: u64, id: MessageId, held: usize, prefetch: u16) {
        if prefetch > 0
            && held > usize::from(prefetch)
            && !self.doubted.contains(&client)
            && !self.is_pardoned(id)
        {
            self.fail(format!(
                "client {client} holds {held} messages with a prefetch limit of {prefetch}"
            ));
        }
    }

    pub(crate) fn requeued(&mut self, client: u64, id: MessageId) {
        if self.holders.get(&id) == Some(&client) {
            self.holders.remove(&id);
        }
    }

    /// Records that the queues may take a client's messages from it, until its connection ends.
    pub(crate) fn doubt(&mut self, client: u64) {
        if self.doubted.insert(client) {
            self.say(|| format!("client {client} may lose what it holds"));
            self.cancelled(client);
            self.holders.retain(|_, holder| *holder != client);
        }
    }

    /// Records the end of a node's incarnation.
    pub(crate) fn crashed(&mut self, node: NodeId, incarnation: u64) {
        self.compared.retain(|(other, _), _| *other != node);
        self.ledger.note_lost(node, incarnation);
    }

    /// Records the end of a client's connection.
    pub(crate) fn disconnected(&mut self, client: u64) {
        self.doubted.remove(&client);
        self.cancelled(client);
        self.holders.retain(|_, holder| *holder != client);
    }

    /// Checks a stream delivery: all readers see the same message at an offset under any leader,
    /// and no message appears at two offsets.
    pub(crate) fn read(&mut self, client: u64, offset: u64, bytes: &[u8]) -> Option<MessageId> {
        self.say(|| format!("client {client} reads {:?} at {offset}", name(bytes)));
        let found = name(bytes).and_then(|id| Some((id, self.messages.get(&id)?)));
        let Some((id, message)) = found else {
            self.fail(format!("nobody published what is at offset {offset}"));
            return None;
        };
        if bytes != body(id, message.len) {
            self.fail(format!("the body of {id:?} is not what was published"));
        }
        let known = *self.stream.entry(offset).or_insert(id);
        let at = *self.offsets.entry(id).or_insert(offset);
        if (known, at) != (id, offset) {
            self.fail(format!(
                "{id:?} is at offset {offset} of the stream, and at {at}; {known:?} was there"
            ));
        }
        Some(id)
    }

    pub(crate) fn settled(&mut self, id: MessageId) {
        self.say(|| format!("settled {id:?}"));
        if let Some(message) = self.messages.get_mut(&id) {
            message.settled = true;
        }
    }

    /// Notes which of a node's running replicas it deletes, because their queues are not in its
    /// `catalog`; `None` at a start.
    pub(crate) fn note_removals(&mut self, node: NodeId, catalog: Option<&Catalog>) {
        let has_ended =
            |(_, group): &_| catalog.is_none_or(|catalog| catalog.queue_by_group(*group).is_none());
        let ended = self
            .running
            .extract_if((node, GroupId::MIN)..=(node, GroupId::MAX), has_ended);
        self.removed.extend(ended.filter(|_| catalog.is_some()));
    }

    /// Notes that a node goes on with an old copy of its store, which may have queues that were
    /// deleted since.
    pub(crate) fn forget_removals(&mut self, node: NodeId) {
        self.removed.retain(|(of, _)| *of != node);
    }

    /// Notes the publishes in the `entries` of a replica that salvages its log.
    pub(crate) fn note_salvaged_entries(&mut self, entries: &[LogEntry]) {
        for entry in entries {
            let payload = entry.data.get(ENTRY_HEADER_LEN..).unwrap_or_default();
            for (offset, len) in publish_offsets_and_lens(payload) {
                if let Some(id) = published_at(payload, (offset, len)) {
                    let places = self.salvaged_publishes.entry(id).or_default();
                    places.insert((entry.index, offset));
                }
            }
        }
    }

    /// Whether a salvage has found two publishes of this message. The log has a publish twice if
    /// its node has sent it again, and a salvage takes both.
    fn was_salvaged_twice(&self, id: MessageId) -> bool {
        let places = self.salvaged_publishes.get(&id);
        places.is_some_and(|places| places.len() > 1)
    }

    /// Allows damage from which a queue may salvage its log.
    pub(crate) fn expect_salvage(&mut self, destroyed: Destroyed) {
        self.destroyed = Some(destroyed);
        self.has_salvaged = false;
    }

    /// Checks a queue replica after a step.
    pub(crate) fn queue(&mut self, node: NodeId, replica: &QueueReplica) {
        let group = replica.queue().group;
        let core = replica.core();
        let destroyed_entries = match &self.destroyed {
            Some(destroyed) if destroyed.group == group => destroyed.entries,
            _ => 0,
        };
        // A forced recovery also takes the last copy of an entry away.
        if core.machine().base().losses.entries > destroyed_entries && core.recovery_epoch() == 0 {
            self.fail(format!(
                "node {node}, group {group}: an entry with an intact copy was given up"
            ));
        }
        if destroyed_entries > 0
            && core.machine().base().salvage_start_index.is_some()
            && !std::mem::replace(&mut self.has_salvaged, true)
        {
            // The log is applied again without the lost entry, which gives other states than
            // before.
            self.states.retain(|(of, ..), _| *of != group);
        }
        let status = core.status();
        let epoch = core.recovery_epoch();
        if status.applied_index > 0 {
            self.running.insert((node, group));
        } else if status.term == 0 && self.removed.contains(&(node, group)) {
            self.fail(format!(
                "node {node}, group {group}: a replica that was deleted with its queue begins anew"
            ));
        }
        if let Some(leader) = status.leader
            && self.leaders.get(&(group, 0, status.term)) == Some(&leader)
            && self.leaders.get(&(group, epoch, status.term)) != Some(&leader)
            && self
                .leaders
                .range((group, epoch, 0)..(group, epoch, status.term))
                .any(|(_, led)| *led == node)
            && leader != node
        {
            self.fail(format!(
                "node {node}, group {group}: follows node {leader}, which a forced recovery has \
                 abandoned"
            ));
        }
        self.machine(node, group, status.applied_index, &**core.machine());
        self.group(node, group, core);
    }

    /// Checks the machine of a replica or a transient queue after a step.
    pub(crate) fn machine(
        &mut self,
        node: NodeId,
        group: GroupId,
        applied: u64,
        machine: &dyn MessageMachine,
    ) {
        let stats = machine.stats();
        self.ledger.note_queue(group, applied, stats);
        if !machine.message_balance().adds_up() {
            self.fail(format!(
                "node {node}, group {group}: a message is in no place or in two: {stats:?}"
            ));
        }
        if stats.is_deleted {
            self.ended.insert(group);
        }
    }

    /// The metadata delete an MQTT session's queue without a word to its group.
    pub(crate) fn note_deletions(&mut self, process: &NodeProcess) {
        let catalog = process.catalog();
        let is_deleted = |group: &GroupId| {
            catalog.routing_version() >= group.get() && catalog.queue_by_group(*group).is_none()
        };
        self.ended
            .extend(self.session_queues.extract_if(.., is_deleted));
        let named = catalog
            .all_queues()
            .filter(|queue| queue.name.starts_with("mqtt-"));
        self.session_queues.extend(named.map(|queue| queue.group));
    }

    /// Checks a replica of any group after a step.
    pub(crate) fn group<M: Machine>(&mut self, node: NodeId, group: GroupId, core: &GroupCore<M>) {
        if self.ended.contains(&group) {
            return;
        }
        let status = core.status();
        if status.role != Role::Follower {
            let key = (group, core.recovery_epoch(), status.term);
            let leader = *self.leaders.entry(key).or_insert(node);
            if leader != node {
                self.fail(format!(
                    "nodes {leader} and {node} both lead group {group} in term {}",
                    status.term
                ));
            }
        }
        self.state(
            node,
            group,
            core.recovery_epoch(),
            status.applied_index,
            core.machine(),
        );
    }

    /// Compares a machine's state with that of other replicas at the same applied index.
    fn state<M: Machine>(
        &mut self,
        node: NodeId,
        group: GroupId,
        recovery_epoch: u64,
        applied: u64,
        machine: &M,
    ) {
        // Comparing is expensive, so sample the indexes, the same ones on every replica.
        if (applied.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 60) > 2 {
            self.compared.remove(&(node, group));
            return;
        }
        if self.compared.insert((node, group), applied) == Some(applied) {
            return;
        }
        let digest = digest(machine);
        let key = (group, recovery_epoch, applied);
        let (first, known) = *self.states.entry(key).or_insert((node, digest));
        if known != digest {
            self.fail(format!(
                "nodes {first} and {node} differ in group {group} ({recovery_epoch}) after entry \
                 {applied}"
            ));
        }
    }

    /// Checks that replicas at the same applied index are equal, and that the state survives a
    /// snapshot round trip.
    pub(crate) fn compare<M: Machine>(
        &mut self,
        group: GroupId,
        node: NodeId,
        core: &GroupCore<M>,
    ) {
        let index = core.status().applied_index;
        let digest = digest(core.machine());
        let key = (group, core.recovery_epoch(), index);
        let (first, known) = *self.states.entry(key).or_insert((node, digest));
        if known != digest {
            self.fail(format!(
                "nodes {first} and {node} differ in group {group} after entry {index}"
            ));
        }
    }

    pub(crate) fn round_trip(&mut self, group: GroupId, machine: &AnyMachine) {
        let chunks = machine.snapshot();
        match machine.restore_as_same_kind(&chunks) {
            Ok(restored) => {
                if restored.snapshot() != chunks {
                    self.fail(format!(
                        "group {group}: the state read back from a snapshot is another"
                    ));
                }
            }
            Err(error) => self.fail(format!("group {group}: a snapshot does not read: {error}")),
        }
    }

    /// Checks for lost messages once all queues have been drained.
    pub(crate) fn end(&mut self, options: &Options) {
        if options.stream {
            let messages = self
                .messages
                .iter()
                .filter(|(id, _)| !self.may_lack(id, true));
            let mut lost = messages.filter(|(id, message)| {
                message.confirmed && !message.pardoned && !self.offsets.contains_key(id)
            });
            if let Some(id) = lost.next().map(|(id, _)| *id) {
                self.fail(format!("{id:?} was confirmed, and is not in the stream"));
            }
        }
        let mut lost: BTreeMap<usize, Vec<MessageId>> = BTreeMap::new();
        for (id, message) in &self.messages {
            let queue = &options.queues[id.queue];

            let is_missed = !message.pardoned
                && !self.pardoned.contains(&id.queue)
                && !self.may_lack(id, false);
            if is_missed && message.confirmed && !message.settled && !queue.deleted {
                lost.entry(id.queue).or_default().push(*id);
            }
        }
        for (queue, lost) in lost {
            let dropped = self.dropped.get(&queue).copied().unwrap_or(0);
            if lost.len() as u64 > dropped {
                self.fail(format!(
                    "{} confirmed messages are lost, such as {:?}",
                    lost.len(),
                    lost[0]
                ));
            }
        }
    }
}

fn digest<M: Machine>(machine: &M) -> u64 {
    let mut hasher = FxHasher::default();
    for chunk in machine.snapshot() {
        hasher.write(&chunk);
    }
    hasher.finish()
}

//! The queues that a session uses: a [`QueueClient`] for each, which of them have something to
//! send, totals over all, and the way to their leaders.

use std::collections::{VecDeque, hash_map};
use std::sync::Arc;

use bytes::Bytes;
use rustc_hash::FxHashMap;
use warren_directory::budget::HeldMemory;
use warren_directory::directory::{
    Directory, FANOUT_WIDTH, Inbound, Leader, NotSent, SessionEvent,
};
use warren_directory::metrics::METRICS;
use warren_machines::client::{QueueClient, QueueNotice, Share};
use warren_machines::metadata::View;
use warren_proto::queue::Resync;
use warren_proto::record::{self, Delivery, Events, Outcome, Publish, SessionId};

use super::Limits;
use super::catch_up::PublishCounts;

/// Sends a session's batches to the queues' leaders.
pub trait BatchSender {
    /// Sends a batch to the queue's leader. A batch that could not be sent is offered again:
    /// shortly after [`NotSent::Full`], otherwise when the queue has a leader or with the next
    /// tick.
    fn send(&mut self, group: u64, batch: Bytes) -> Result<(), NotSent>;

    /// Asks the leader to repeat deliveries or tells it a stream consumer's credit. The request may
    /// be lost, then the caller repeats it.
    fn resync(&mut self, group: u64, request: Resync);

    /// The node that the queue's batches go to, if that is known.
    fn leader_node(&self, _group: u64) -> Option<u64> {
        None
    }

    /// Whether this node has a replica of the queue that is not known to lead.
    fn has_follower(&self, _group: u64) -> bool {
        false
    }

    /// Whether too few of the queue's replicas can be reached for it to elect a leader.
    fn is_down(&self, _group: u64) -> bool {
        false
    }
}

/// The output that waits for the client's socket.
#[derive(Clone, Copy, Debug)]
pub struct OutputBacklog {
    pub(crate) bytes: usize,
    /// Once this many bytes wait for the client's socket, deliveries are skipped, to be fetched
    /// again later: see `client/resync.rs`.
    pub(crate) max: usize,
    /// The node's memory limit for unread output is used up, so that even a single message must not
    /// exceed `max`.
    pub(crate) is_node_full: bool,
    /// The user's lease has lapsed, so all deliveries are skipped.
    pub(super) is_paused: bool,
}

impl OutputBacklog {
    /// An empty output without a limit, for a session that has no socket.
    pub const NONE: Self = Self {
        bytes: 0,
        max: usize::MAX,
        is_node_full: false,
        is_paused: false,
    };

    /// The backlog of a connection that has `bytes` of output not yet written to its socket.
    /// `unread` is what the connection holds of the node's memory budget for such output
    /// ([`Limits::unread`]). Deliveries are skipped from [`Limits::unread_bytes_max`] bytes on, or
    /// earlier if the budget is running low and the connection's share of it
    /// ([`HeldMemory::share`]) is smaller.
    pub(crate) fn new(bytes: usize, unread: &HeldMemory, limits: &Limits) -> Self {
        let max = limits.unread_bytes_max;
        let max = unread.share().map_or(max, |share| share.min(max));
        Self {
            bytes,
            max,
            is_node_full: unread.is_node_above(1),
            is_paused: false,
        }
    }

    /// Whether the output is full and the node is over its limit.
    pub(super) fn is_overflowing(self) -> bool {
        self.is_node_full && self.bytes >= self.max
    }

    fn is_half_full(self) -> bool {
        self.bytes > self.max / 2 || self.is_paused
    }
}

/// A queue that has not answered for this long leaves the [`Window`].
const STALLED_MS: u64 = 1_000;

/// Limits the number of queues that work for one session at a time to [`FANOUT_WIDTH`]. The others
/// are served in turn.
#[derive(Default)]
struct Window {
    len: usize,
    line: VecDeque<u64>,
}

/// A queue's place in the [`Window`].
#[derive(Clone, Copy, PartialEq, Eq)]
enum Place {
    Outside,
    InLine,
    /// Until the queue has applied more than `applied`.
    Inside {
        applied: u64,
        since_ms: u64,
    },
    /// The same for a queue that may be down. It must not keep the others waiting.
    Stalled {
        applied: u64,
    },
}

impl Window {
    /// Moves a queue on. Returns whether its batches may be sent.
    fn admits(&mut self, entry: &mut Entry, now_ms: u64) -> bool {
        let client = &entry.client;
        let next = match entry.place {
            Place::Inside { applied, .. } | Place::Stalled { applied }
                if client.applied() > applied || client.unapplied_bytes() == 0 =>
            {
                Place::Outside
            }
            Place::Inside { applied, since_ms } if now_ms >= since_ms + STALLED_MS => {
                Place::Stalled { applied }
            }
            same => same,
        };
        self.put(entry, next);
        if entry.place == Place::Outside && entry.client.has_unsent() {
            if self.len < FANOUT_WIDTH && self.line.is_empty() {
                self.enter(entry, now_ms);
            } else {
                self.line.push_back(entry.client.group());
                entry.place = Place::InLine;
            }
        }
        entry.place != Place::InLine
    }

    fn enter(&mut self, entry: &mut Entry, since_ms: u64) {
        self.put(
            entry,
            Place::Inside {
                applied: entry.client.applied(),
                since_ms,
            },
        );
    }

    fn put(&mut self, entry: &mut Entry, place: Place) {
        let count = |place| usize::from(matches!(place, Place::Inside { .. }));
        self.len = self.len + count(place) - count(std::mem::replace(&mut entry.place, place));
    }
}

struct Entry {
    client: QueueClient,
    place: Place,
    /// The queue client may have something to send, and its group id is in [`Queues::dirty`].
    dirty: bool,
    /// This queue client's part of the totals in [`Queues`].
    counted: Counted,
    /// Whether the queue was sent anything.
    was_sent: bool,
    /// The node that the last batch went to.
    leader: Option<u64>,
}

#[derive(Clone, Copy, Default)]
struct Counted {
    unapplied_bytes: usize,
    unapplied_commands: u64,
    needs_tick: bool,
    stream_consumers: usize,
    is_behind: bool,
}

/// The queues that a session uses, with a [`QueueClient`] for each.
#[derive(Default)]
pub struct Queues {
    session: SessionId,
    pub(super) publish_counts: Arc<PublishCounts>,
    /// The client of each queue, by group id. Boxed, because most sessions fill few of the table's
    /// slots.
    entries: FxHashMap<u64, Box<Entry>>,
    dirty: Vec<u64>,
    window: Window,
    /// A batch could not be sent because its peer link or mailbox was full.
    has_unsent: bool,
    /// Streams whose consumers get no credit until the client has read more of its output.
    held_back: Vec<u64>,
    /// Queues whose deliveries were skipped. The session asks one queue after the other to resend
    /// them.
    behind: VecDeque<u64>,
    /// The queue that was last asked to resend skipped deliveries.
    fetching: Option<u64>,
    /// A delivery was skipped because the node's memory for unread output was used up
    /// ([`OutputBacklog::is_node_full`]), and it still is.
    awaits_node: bool,
    /// Whether classic queues may deliver this session's messages, and deliver to its new
    /// consumers, before the publishes are committed. A failure can then duplicate a message, so
    /// this is not for transactions or for moving messages.
    pub(super) speculates: bool,
    /// Whether the session needs its acknowledgements committed at once.
    awaits_settlements: bool,
    /// The number of ticks since the session last heard of a queue.
    pub(super) silent_ticks: u8,
    unapplied_bytes: usize,
    unapplied_commands: u64,
    /// Number of queue clients that wait for something that can time out.
    needing_tick: usize,
    /// Number of consumers of streams.
    stream_consumers: usize,
    /// The number of the session's latest broadcast.
    broadcasts: u64,
}

impl Queues {
    pub fn new(session: SessionId) -> Self {
        Self {
            session,
            ..Self::default()
        }
    }

    /// Numbers a message for this many queues as a broadcast, if they should share it.
    pub fn next_broadcast(&mut self, message: &Publish<'_>, queues: usize) -> Option<u64> {
        message.is_worth_sharing(queues).then(|| {
            self.broadcasts += 1;
            self.broadcasts
        })
    }

    /// The client of a queue, to send something to the queue. Created at first use.
    pub fn client(&mut self, group: u64) -> &mut QueueClient {
        let session = self.session;
        let entry = self.entries.entry(group).or_insert_with(|| {
            Box::new(Entry {
                client: QueueClient::new(session, group),
                place: Place::Outside,
                dirty: false,
                counted: Counted::default(),
                was_sent: false,
                leader: None,
            })
        });
        if !entry.dirty {
            entry.dirty = true;
            self.dirty.push(group);
        }
        entry.client.speculates = self.speculates;
        &mut entry.client
    }

    /// The client of a queue that the session has used and that still exists.
    pub fn known(&mut self, group: u64) -> Option<&mut QueueClient> {
        if self.entries.contains_key(&group) {
            Some(self.client(group))
        } else {
            None
        }
    }

    /// Settles a message with its queue, if that still exists. `consumer` is 0 for a message from a
    /// get. Returns whether the queue will be told, see [`QueueClient::settle`].
    pub(super) fn settle(
        &mut self,
        outcome: Outcome,
        group: u64,
        message: u64,
        consumer: u32,
        now_ms: u64,
    ) -> bool {
        self.known(group)
            .is_some_and(|client| client.settle(outcome, message, consumer, now_ms))
    }

    /// Has the leaders commit the acknowledgements so far at once.
    pub(super) fn hurry_settlements(&mut self, now_ms: u64) {
        if self.awaits_settlements {
            return;
        }
        let unapplied = self
            .entries
            .iter()
            .filter(|(_, entry)| !entry.client.is_all_applied());
        for group in unapplied.map(|(group, _)| *group).collect::<Vec<_>>() {
            self.client(group).await_settlements(now_ms);
        }
    }

    /// The same for all later ones too.
    pub(super) fn await_settlements(&mut self, now_ms: u64) {
        self.hurry_settlements(now_ms);
        self.awaits_settlements = true;
    }

    /// Removes a deleted queue. `out` gets the outcome of everything that waited for it.
    pub fn remove(&mut self, group: u64, out: &mut Vec<QueueNotice>) {
        self.end(group, false, out);
    }

    fn end(&mut self, group: u64, has_crashed: bool, out: &mut Vec<QueueNotice>) {
        if let Some(mut entry) = self.entries.remove(&group) {
            self.window.put(&mut entry, Place::Outside);
            self.count(entry.counted, Counted::default());
            entry.client.end(has_crashed, out);
        }
    }

    /// Handles a queue's crash, and returns whether the session must end. If the queue was never
    /// sent anything, the requests that wait for it fail, and `out` gets their outcomes. Otherwise
    /// a session that still uses the queue must end: its command numbers allow no gaps, so it would
    /// have to resend commands that may have caused the crash.
    pub fn crashed(&mut self, group: u64, out: &mut Vec<QueueNotice>) -> bool {
        match self.entries.get(&group) {
            Some(entry) if entry.was_sent => entry.client.is_in_use(),
            Some(_) => {
                self.end(group, true, out);
                false
            }
            None => false,
        }
    }

    pub(super) fn leader(&self, group: u64) -> Option<u64> {
        self.entries.get(&group)?.leader
    }

    /// All queues. Those with consumers or unanswered commands come first.
    pub(crate) fn groups(&self) -> impl Iterator<Item = u64> {
        let part = |is_in_use| {
            self.entries
                .iter()
                .filter(move |(_, entry)| entry.client.is_in_use() == is_in_use)
        };
        part(true).chain(part(false)).map(|(group, _)| *group)
    }

    /// Number of bytes sent to queues that have not applied them yet.
    pub fn unapplied_bytes(&self) -> usize {
        self.unapplied_bytes
    }

    /// Number of commands sent to queues that have not applied them yet.
    pub(crate) fn unapplied_commands(&self) -> u64 {
        self.unapplied_commands
    }

    /// The bytes and the number of the commands that one queue has not applied yet.
    pub(super) fn unapplied_in(&self, group: u64) -> (usize, u64) {
        let entry = self.entries.get(&group);
        entry.map_or((0, 0), |entry| {
            (
                entry.client.unapplied_bytes(),
                entry.client.unapplied_commands(),
            )
        })
    }

    /// Whether a batch could not be sent in the last flush because its peer link or mailbox was
    /// full.
    pub fn has_unsent(&self) -> bool {
        self.has_unsent
    }

    /// Whether [`Queues::tick`] has to be called.
    pub fn needs_tick(&self) -> bool {
        self.needing_tick > 0 || self.awaits_node
    }

    /// Whether a queue has applied everything that the session sent to it.
    pub fn has_applied_all(&self, group: u64) -> bool {
        let entry = self.entries.get(&group);
        entry.is_none_or(|entry| entry.client.is_all_applied())
    }

    /// Whether a request to the queue waits for its reply.
    pub(crate) fn has_requests(&self, group: u64) -> bool {
        let entry = self.entries.get(&group);
        entry.is_some_and(|entry| entry.client.has_requests())
    }

    pub(crate) fn is_all_applied(&self) -> bool {
        self.unapplied_commands == 0 && self.dirty.is_empty()
    }

    /// Handles timeouts: requests that waited longer than `timeout_ms` fail, and lost batches are
    /// sent again.
    pub fn tick(&mut self, now_ms: u64, timeout_ms: u64, out: &mut Vec<QueueNotice>) {
        self.silent_ticks = self.silent_ticks.saturating_add(self.needs_tick().into());
        for (&group, entry) in &mut self.entries {
            if entry.client.needs_tick() {
                entry.client.tick(now_ms, timeout_ms, out);
                if !entry.dirty {
                    entry.dirty = true;
                    self.dirty.push(group);
                }
            }
        }
    }

    pub(super) fn shrink(&mut self) {
        self.entries
            .values_mut()
            .for_each(|entry| entry.client.shrink());
    }

    /// The memory of the queue clients themselves.
    pub(crate) fn own_bytes(&self) -> usize {
        self.entries.len() * size_of::<Entry>()
    }

    /// Skips a delivery if the output has no room for it, and returns whether it did.
    pub(crate) fn skip(
        &mut self,
        events: &Events,
        delivery: &Delivery,
        unwritten: OutputBacklog,
    ) -> bool {
        let group = events.group;
        let is_too_large = unwritten.is_node_full && delivery.payload.len() > unwritten.max;
        self.awaits_node |= is_too_large;
        // Reserve room in the output for queues whose deliveries were skipped, or the other queues
        // could starve them.
        let must_give_way =
            !self.behind.is_empty() && self.fetching != Some(group) && unwritten.is_half_full();
        (unwritten.bytes >= unwritten.max || must_give_way || is_too_large || unwritten.is_paused)
            && self
                .known(group)
                .is_some_and(|client| client.skip(events, delivery))
    }

    /// Completes the open batches and sends as many as each queue's flow-control window allows.
    /// Asks the queues to resend skipped deliveries if the client's output has room.
    pub fn flush(&mut self, unwritten: OutputBacklog, now_ms: u64, sender: &mut impl BatchSender) {
        self.has_unsent = false;
        // Deferred acknowledgements would keep their queues in the window.
        if self.entries.len() > FANOUT_WIDTH {
            self.await_settlements(now_ms);
        }
        self.flush_dirty(unwritten, now_ms, sender);
        while self.window.len < FANOUT_WIDTH
            && let Some(group) = self.window.line.pop_front()
        {
            if let Some(entry) = self
                .entries
                .get_mut(&group)
                .filter(|entry| entry.place == Place::InLine)
            {
                self.window.enter(entry, now_ms);
                self.client(group);
                self.flush_dirty(unwritten, now_ms, sender);
            }
        }
        let is_fetching = |entry: &Entry| entry.client.is_fetching(now_ms);
        self.fetching.take_if(|group| {
            !self
                .entries
                .get(group)
                .is_some_and(|entry| is_fetching(entry))
        });
        self.awaits_node &= unwritten.is_node_full;
        while self.fetching.is_none()
            && !self.awaits_node
            && !unwritten.is_half_full()
            && let Some(group) = self.behind.pop_front()
        {
            let share = Share::of(self.stream_consumers);
            let bytes_max = unwritten.max as u64 / 2;
            let client = self.known(group);
            if let Some(request) =
                client.and_then(|client| client.fetch_skipped(bytes_max, share, now_ms))
            {
                sender.resync(group, request);
                self.fetching = Some(group);
            }
            self.flush_dirty(unwritten, now_ms, sender);
        }
    }

    fn flush_dirty(
        &mut self,
        unwritten: OutputBacklog,
        now_ms: u64,
        sender: &mut impl BatchSender,
    ) {
        let is_over = Share::is_over(unwritten.bytes) || unwritten.bytes >= unwritten.max;
        let mut dirty = std::mem::take(&mut self.dirty);
        if !is_over {
            for group in self.held_back.drain(..) {
                if let Some(entry) = self.entries.get_mut(&group)
                    && !entry.dirty
                {
                    entry.dirty = true;
                    dirty.push(group);
                }
            }
        }
        let share = Share::of(self.stream_consumers);
        for group in dirty.drain(..) {
            let Some(entry) = self.entries.get_mut(&group) else {
                continue;
            };
            entry.dirty = false;
            if self.awaits_settlements {
                entry.client.await_settlements(now_ms);
            }
            entry.client.seal(now_ms);
            let is_admitted = self.window.admits(entry, now_ms);
            let client = &mut entry.client;
            let mut is_down = false;
            while is_admitted && let Some(batch) = client.next_send() {
                let len = batch.len();
                let (_, publishes) = record::peek(&batch);
                if let Err(error) = sender.send(group, batch) {
                    client.not_sent(len);
                    self.has_unsent |= error == NotSent::Full;
                    is_down = error == NotSent::NoLeader && sender.is_down(group);
                    break;
                }
                entry.was_sent = true;
                entry.leader = sender.leader_node(group);
                if publishes > 0 {
                    self.publish_counts.increment(group);
                }
            }
            let reads = client.send_reads(|read| {
                sender
                    .send(group, read)
                    .map(|()| entry.leader = sender.leader_node(group))
            });
            self.has_unsent |= reads == Err(NotSent::Full);
            client.place_readers(|| sender.has_follower(group));
            if let Some(request) = client.take_resync(share, now_ms) {
                sender.resync(group, request);
            } else if is_over && client.readers() > 0 {
                if !self.held_back.contains(&group) {
                    self.held_back.push(group);
                }
            } else if let Some(request) = client.take_credit(share, now_ms) {
                sender.resync(group, request);
            }
            let now = Counted {
                unapplied_bytes: client.unapplied_bytes(),
                unapplied_commands: client.unapplied_commands(),
                needs_tick: client.needs_tick(),
                stream_consumers: client.readers(),
                is_behind: client.is_behind(),
            };
            if is_down {
                self.window.put(
                    entry,
                    Place::Stalled {
                        applied: entry.client.applied(),
                    },
                );
            }
            let before = std::mem::replace(&mut entry.counted, now);
            if now.is_behind && !before.is_behind {
                self.behind.push_back(group);
            }
            self.count(before, now);
        }
        self.dirty = dirty;
    }

    fn count(&mut self, before: Counted, now: Counted) {
        self.unapplied_bytes = self.unapplied_bytes + now.unapplied_bytes - before.unapplied_bytes;
        self.unapplied_commands =
            self.unapplied_commands + now.unapplied_commands - before.unapplied_commands;
        self.needing_tick =
            self.needing_tick + usize::from(now.needs_tick) - usize::from(before.needs_tick);
        self.stream_consumers =
            self.stream_consumers + now.stream_consumers - before.stream_consumers;
    }
}

/// Minimum time between two requests to the other nodes for unknown leaders.
const ASK_MS: u64 = 250;
/// That time doubles with each request for the same queue, up to this many times its length.
const ASK_PAUSE_MAX: u64 = 8;

/// The leaders of the queues that a session uses, as far as this node knows them.
pub struct Leaders {
    directory: Arc<Directory>,
    view: View,
    session: SessionId,
    /// The leaders by group id. The session watches each of these queues in the directory, which
    /// reports leader changes.
    known: FxHashMap<u64, Leader>,
    /// Queues that were deleted before the session watched them. The directory does not report
    /// those.
    gone: Vec<u64>,
    /// For each queue whose leader is missed: the round in which to ask for it again, and the pause
    /// after that.
    missed: FxHashMap<u64, (u64, u64)>,
    /// A round lasts [`ASK_MS`], or until the next tick.
    round: u64,
    round_ms: u64,
}

impl Leaders {
    /// Starts with no known leaders. A queue's leader is looked up when a batch is sent to the
    /// queue.
    pub fn new(directory: Arc<Directory>, view: View, session: SessionId) -> Self {
        let (known, missed) = Default::default();
        Self {
            directory,
            view,
            session,
            known,
            gone: Vec::new(),
            missed,
            round: 0,
            round_ms: 0,
        }
    }

    /// To be called regularly: allows asking other nodes for unknown leaders again.
    pub fn on_tick(&mut self, now_ms: u64) {
        if now_ms >= self.round_ms + ASK_MS {
            self.round += 1;
            self.round_ms = now_ms;
        }
    }

    /// Takes note of an event before the session gets it.
    pub fn observe(&mut self, event: &SessionEvent) {
        match event {
            SessionEvent::Leader { group, leader } => self.moved(*group, leader.clone()),
            SessionEvent::QueueGone { group } => self.forget(*group),
            _ => {}
        }
    }

    /// Records that a queue has a new leader, or none.
    pub fn moved(&mut self, group: u64, leader: Leader) {
        self.known.insert(group, leader);
        self.missed.remove(&group);
    }

    /// Forgets the leader of a deleted queue.
    pub fn forget(&mut self, group: u64) {
        self.known.remove(&group);
        self.missed.remove(&group);
    }

    /// Ends a turn. Returns the queues that were found to be deleted.
    pub fn end_turn(&mut self) -> Vec<u64> {
        let gone = std::mem::take(&mut self.gone);
        for group in &gone {
            self.forget(*group);
            self.directory.unwatch(*group, self.session);
        }
        gone
    }

    fn leader(&mut self, group: u64) -> &Leader {
        let Self {
            directory,
            view,
            gone,
            session,
            missed,
            round,
            ..
        } = self;
        self.known.entry(group).or_insert_with(|| {
            let leader = directory.watch(group, *session);
            // The directory has asked.
            missed.extend(matches!(leader, Leader::Unknown).then_some((group, (*round + 1, 1))));
            if !view.catalog().has_queue(group) {
                gone.push(group);
            }
            leader
        })
    }
}

impl BatchSender for Leaders {
    fn send(&mut self, group: u64, batch: Bytes) -> Result<(), NotSent> {
        let directory = Arc::clone(&self.directory);
        let leader = self.leader(group);
        if !matches!(leader, Leader::Unknown) {
            return directory.send(group, leader, batch);
        }
        // A dormant queue elects a leader only when it is asked for one.
        let (due, pause) = self.missed.entry(group).or_insert((0, 1));
        if *due <= self.round {
            *due = self.round + *pause;
            *pause = ASK_PAUSE_MAX.min(2 * *pause);
            directory.ask(group, false);
        }
        Err(NotSent::NoLeader)
    }

    fn leader_node(&self, group: u64) -> Option<u64> {
        match self.known.get(&group)? {
            Leader::Unknown => None,
            Leader::Local(_) => Some(self.session.node),
            Leader::Remote(node) => Some(*node),
        }
    }

    fn has_follower(&self, group: u64) -> bool {
        let own = self.session.node;
        self.leader_node(group) != Some(own)
            && self
                .view
                .queue_by_group(group)
                .is_some_and(|queue| queue.replicas().contains(&own))
    }

    fn is_down(&self, group: u64) -> bool {
        let queue = self.view.queue_by_group(group);
        let up = self.directory.reachable();
        queue.is_some_and(|queue| {
            2 * queue
                .replicas()
                .iter()
                .filter(|node| up.contains(node))
                .count()
                <= queue.replicas().len()
        })
    }

    fn resync(&mut self, group: u64, mut request: Resync) {
        let directory = Arc::clone(&self.directory);
        METRICS.local_deliveries.inc_by(request.delivered_locally);
        if let Some(local) = request.take_local() {
            directory.deliver(group, Inbound::Resync(local));
        }
        let leader = self.leader(group);
        if !matches!(leader, Leader::Unknown) {
            return directory.resync(group, leader, request);
        }
        // A session that only consumes sends no batches, so nothing else would look for the leader.
        // It waits until the request is repeated, because a queue that is awake announces its next
        // leader.
        match self.missed.entry(group) {
            hash_map::Entry::Occupied(_) => directory.ask(group, true),
            hash_map::Entry::Vacant(first) => _ = first.insert((0, 1)),
        }
    }
}

//! The queues that a session uses: a [`QueueClient`] for each, which of them have something to
//! send, and totals over all.
//!
//! A *queue client* is the session's state for one queue: it batches commands, and tracks their
//! answers. A *group id* identifies a queue in the cluster. A command is *unapplied* until the
//! queue has reported that it has applied it. A *flush* sends the waiting batches to the queues'
//! leaders. A *resync* asks a leader to repeat deliveries that were lost or skipped. To *settle* a
//! delivery is to ack, nack or reject it.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use rustc_hash::FxHashMap;
use warren_cluster::{GroupId, NodeId};
use warren_directory::budget::HeldMemory;
use warren_directory::directory::{FANOUT_WIDTH, NotSent};
use warren_machines::client::{QueueClient, QueueNotice, ReaderShare};
use warren_proto::queue::Resync;
use warren_proto::record::{self, Delivery, Events, Outcome, Publish, SessionId};

use super::Limits;
use super::catch_up::PublishCounts;
use super::unacked::UnackedMessage;

/// Sends a session's batches to the queues' leaders.
pub trait BatchSender {
    /// Sends a batch to the queue's leader. A batch that could not be sent is offered again:
    /// shortly after [`NotSent::Full`], otherwise when the queue has a leader or with the next
    /// tick.
    fn send(&mut self, group: GroupId, batch: Bytes) -> Result<(), NotSent>;

    /// Asks the queue's leader to repeat deliveries, or tells it a stream consumer's credit. The
    /// request may be lost, in which case the caller repeats it.
    fn resync(&mut self, group: GroupId, request: Resync);

    /// The node that the queue's batches go to, if that is known.
    fn leader_node(&self, _group: GroupId) -> Option<NodeId> {
        None
    }

    /// Whether this node has a replica of the queue that is not known to lead.
    fn has_follower(&self, _group: GroupId) -> bool {
        false
    }

    /// Whether too few of the queue's replicas can be reached for it to elect a leader.
    fn is_down(&self, _group: GroupId) -> bool {
        false
    }
}

/// How much output waits for the client's socket, with the limits that decide whether the client
/// gets more deliveries.
#[derive(Clone, Copy, Debug)]
pub struct OutputBacklog {
    pub(crate) bytes: usize,
    /// Once this many bytes wait for the client's socket, deliveries are skipped, to be fetched
    /// again later: see `client/resync.rs`.
    pub(crate) max: usize,
    /// The node's memory limit for unread output is used up, so that even a single message must not
    /// exceed `max`.
    pub(crate) is_node_full: bool,
    /// Whether all deliveries are skipped, because the user's remote backend has not confirmed the
    /// user's permissions for too long.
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

    /// Whether the output is half full, or deliveries are paused.
    fn is_half_full(self) -> bool {
        self.bytes > self.max / 2 || self.is_paused
    }

    /// Whether so much output waits that the consumers of streams must get no further credit.
    fn blocks_stream_credit(self) -> bool {
        ReaderShare::is_window_full(self.bytes) || self.bytes >= self.max
    }
}

/// A queue that has not answered for this long leaves the [`FanoutWindow`].
const STALLED_MS: u64 = 1_000;

/// Limits the number of queues that have a session's commands in flight at a time to
/// [`FANOUT_WIDTH`]. The batches for further queues wait in line.
#[derive(Default)]
struct FanoutWindow {
    /// The number of queues that are [`WindowState::Inside`].
    len: usize,
    /// The queues that wait for room in the window, oldest first. It may still name some that no
    /// longer wait.
    line: VecDeque<GroupId>,
}

/// Where a queue is with respect to the [`FanoutWindow`].
#[derive(Clone, Copy, PartialEq, Eq)]
enum WindowState {
    Outside,
    /// The queue's batches wait until the window has room.
    InLine,
    /// The queue counts for the window until it has applied more than `applied` commands.
    Inside {
        applied: u64,
        since_ms: u64,
    },
    /// The queue may be down, and must not keep the others waiting. Its batches are sent without
    /// counting for the window, until it has applied more than `applied` commands.
    Stalled {
        applied: u64,
    },
}

impl FanoutWindow {
    /// Updates a queue's state: it leaves the window once it has made progress or has stalled. With
    /// batches to send, it enters the window or joins the line.
    fn update(&mut self, entry: &mut QueueEntry, now_ms: u64) {
        let client = &entry.client;
        match entry.window_state {
            WindowState::Inside { applied, .. } | WindowState::Stalled { applied }
                if client.applied() > applied || client.unapplied_bytes() == 0 =>
            {
                self.set_state(entry, WindowState::Outside);
            }
            WindowState::Inside { applied, since_ms } if now_ms >= since_ms + STALLED_MS => {
                self.set_state(entry, WindowState::Stalled { applied });
            }
            _ => {}
        }

        if entry.window_state == WindowState::Outside && entry.client.has_unsent() {
            if self.len < FANOUT_WIDTH && self.line.is_empty() {
                self.enter(entry, now_ms);
            } else {
                self.line.push_back(entry.client.group());
                entry.window_state = WindowState::InLine;
            }
        }
    }

    /// Lets a queue into the window, which must have room.
    fn enter(&mut self, entry: &mut QueueEntry, now_ms: u64) {
        assert!(
            self.len < FANOUT_WIDTH,
            "a queue only enters a window with room"
        );
        let inside = WindowState::Inside {
            applied: entry.client.applied(),
            since_ms: now_ms,
        };
        self.set_state(entry, inside);
    }

    /// Changes a queue's state, and keeps the number of queues in the window up to date.
    fn set_state(&mut self, entry: &mut QueueEntry, state: WindowState) {
        if matches!(entry.window_state, WindowState::Inside { .. }) {
            self.len -= 1;
        }
        if matches!(state, WindowState::Inside { .. }) {
            self.len += 1;
        }
        entry.window_state = state;
    }
}

/// What a session keeps for one of its queues.
struct QueueEntry {
    client: QueueClient,
    window_state: WindowState,
    /// The queue client may have something to send, and its group id is in [`Queues::dirty`].
    is_dirty: bool,
    /// This queue client's part of the totals in [`Queues`].
    counts: ClientCounts,
    /// Whether the session has sent any batch to the queue.
    was_sent: bool,
    /// The node that the last batch went to.
    leader: Option<NodeId>,
}

impl QueueEntry {
    fn new(session: SessionId, group: GroupId) -> Self {
        Self {
            client: QueueClient::new(session, group),
            window_state: WindowState::Outside,
            is_dirty: false,
            counts: ClientCounts::default(),
            was_sent: false,
            leader: None,
        }
    }

    /// Adds the queue to `dirty`, the list of queues that may have something to send, unless it is
    /// there already.
    #[inline]
    fn mark_dirty(&mut self, dirty: &mut Vec<GroupId>) {
        if !self.is_dirty {
            self.is_dirty = true;
            dirty.push(self.client.group());
        }
    }

    /// Sends as many batches as the queue's flow control allows, and stops at the first that cannot
    /// be sent.
    fn send_batches(
        &mut self,
        sender: &mut impl BatchSender,
        publish_counts: &PublishCounts,
    ) -> Result<(), NotSent> {
        let group = self.client.group();
        while let Some(batch) = self.client.next_send() {
            let len = batch.len();
            let publishes = record::peek(&batch).publishes;
            if let Err(error) = sender.send(group, batch) {
                self.client.undo_send(len);
                return Err(error);
            }
            self.was_sent = true;
            self.leader = sender.leader_node(group);
            if publishes > 0 {
                publish_counts.increment(group);
            }
        }
        Ok(())
    }

    /// Sends the waiting reads: requests, such as for the queue's counts, that the leader may
    /// answer without a write.
    fn send_reads(&mut self, sender: &mut impl BatchSender) -> Result<(), NotSent> {
        let group = self.client.group();
        self.client.send_reads(|read| {
            sender.send(group, read)?;
            self.leader = sender.leader_node(group);
            Ok(())
        })
    }
}

/// One queue's contribution to the totals and lists in [`Queues`], as measured when its batches
/// were last sent.
#[derive(Clone, Copy, Default)]
struct ClientCounts {
    unapplied_bytes: usize,
    unapplied_commands: u64,
    needs_tick: bool,
    stream_consumers: usize,
    /// Deliveries were skipped, and have to be fetched again.
    is_behind: bool,
}

impl ClientCounts {
    fn measure(client: &QueueClient) -> Self {
        Self {
            unapplied_bytes: client.unapplied_bytes(),
            unapplied_commands: client.unapplied_commands(),
            needs_tick: client.needs_tick(),
            stream_consumers: client.readers(),
            is_behind: client.is_behind(),
        }
    }
}

/// The commands that a session has sent to one queue, and that the queue has not applied yet.
/// Ordered by bytes first.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Unapplied {
    pub(super) bytes: usize,
    pub(super) commands: u64,
}

/// What the crash of one of its queues means for a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CrashImpact {
    SessionContinues,
    /// The session has sent commands to the queue, and still uses it. Its command numbers allow no
    /// gaps, so it would have to resend commands that may have caused the crash.
    SessionMustEnd,
}

/// The queues that a session uses, with a [`QueueClient`] for each.
#[derive(Default)]
pub struct Queues {
    session: SessionId,
    pub(super) publish_counts: Arc<PublishCounts>,
    /// The client of each queue, by group id. Boxed, because most sessions fill few of the table's
    /// slots.
    entries: FxHashMap<GroupId, Box<QueueEntry>>,
    /// The queues that may have something to send at the next flush.
    dirty: Vec<GroupId>,
    window: FanoutWindow,
    /// A batch could not be sent because its peer link or mailbox was full.
    has_unsent: bool,
    /// Streams whose consumers get no credit until the client has read more of its output.
    held_back: Vec<GroupId>,
    /// Queues whose deliveries were skipped. The session asks one queue after the other to resend
    /// them.
    behind: VecDeque<GroupId>,
    /// The queue that was last asked to resend skipped deliveries.
    fetching: Option<GroupId>,
    /// Whether a delivery was skipped because the node's memory for unread output was used up
    /// ([`OutputBacklog::is_node_full`]), and that memory is still used up.
    awaits_node_memory: bool,
    /// Whether classic queues may deliver this session's messages, and deliver to its new
    /// consumers, before the publishes are committed. A failure can then duplicate a message, so
    /// this is not for transactions or for moving messages.
    pub(super) speculates: bool,
    /// Whether the session needs its acknowledgements committed at once.
    awaits_settlements: bool,
    /// The number of ticks since the session last got an event from the cluster.
    pub(super) silent_ticks: u8,
    unapplied_bytes: usize,
    unapplied_commands: u64,
    /// Number of queue clients that wait for something that can time out.
    needing_tick: usize,
    /// Number of consumers of streams.
    stream_consumers: usize,
    /// The number that the session gave to its latest broadcast: a large message for several
    /// queues, whose copies a node can share.
    last_broadcast: u64,
}

impl Queues {
    pub fn new(session: SessionId) -> Self {
        Self {
            session,
            ..Self::default()
        }
    }

    /// Assigns a broadcast number to a message for `queue_count` queues, so that a node can share
    /// the copies. `None` if the message is too small for that.
    pub fn next_broadcast(&mut self, message: &Publish<'_>, queue_count: usize) -> Option<u64> {
        if !message.is_worth_sharing(queue_count) {
            return None;
        }
        self.last_broadcast += 1;
        Some(self.last_broadcast)
    }

    /// The session's client for a queue, to send something to the queue. The client is created at
    /// first use, and is marked so that the next flush sends what it has.
    pub fn client(&mut self, group: GroupId) -> &mut QueueClient {
        let entry = self
            .entries
            .entry(group)
            .or_insert_with(|| Box::new(QueueEntry::new(self.session, group)));
        entry.mark_dirty(&mut self.dirty);
        entry.client.speculates = self.speculates;
        &mut entry.client
    }

    /// The client of a queue that the session has used and that still exists.
    pub fn existing_client(&mut self, group: GroupId) -> Option<&mut QueueClient> {
        if self.entries.contains_key(&group) {
            Some(self.client(group))
        } else {
            None
        }
    }

    /// Settles a message with its queue, if the queue still exists. `consumer` is 0 for a message
    /// from a get. Returns whether the queue will be told, see [`QueueClient::settle`].
    pub(super) fn settle(
        &mut self,
        outcome: Outcome,
        group: GroupId,
        message: u64,
        consumer: u32,
        now_ms: u64,
    ) -> bool {
        match self.existing_client(group) {
            Some(client) => client.settle(outcome, message, consumer, now_ms),
            None => false,
        }
    }

    /// Settles one of a channel's unacknowledged deliveries with its queue. Returns whether the
    /// queue will be told.
    #[inline]
    pub(super) fn settle_unacked(
        &mut self,
        outcome: Outcome,
        message: &UnackedMessage,
        now_ms: u64,
    ) -> bool {
        self.settle(
            outcome,
            message.group,
            message.seq,
            message.consumer,
            now_ms,
        )
    }

    /// Has the queues' leaders commit the acknowledgements that were sent so far at once, instead
    /// of waiting to batch them with more.
    pub(super) fn hurry_settlements(&mut self, now_ms: u64) {
        if self.awaits_settlements {
            return;
        }
        let busy_groups: Vec<GroupId> = self
            .entries
            .iter()
            .filter(|(_, entry)| !entry.client.is_all_applied())
            .map(|(group, _)| *group)
            .collect();
        for group in busy_groups {
            self.client(group).await_settlements(now_ms);
        }
    }

    /// Has the leaders commit the session's acknowledgements at once: those so far, and all later
    /// ones.
    pub(super) fn await_settlements(&mut self, now_ms: u64) {
        self.hurry_settlements(now_ms);
        self.awaits_settlements = true;
    }

    /// Removes a deleted queue. A notice for each publish and request that waited for the queue is
    /// added to `out`.
    pub fn remove(&mut self, group: GroupId, out: &mut Vec<QueueNotice>) {
        self.end_client(group, false, out);
    }

    /// Removes the client of a queue that was deleted or has crashed. A notice for each publish and
    /// request that waited for the queue is added to `out`.
    fn end_client(&mut self, group: GroupId, has_crashed: bool, out: &mut Vec<QueueNotice>) {
        if let Some(mut entry) = self.entries.remove(&group) {
            self.window.set_state(&mut entry, WindowState::Outside);
            self.update_totals(entry.counts, ClientCounts::default());
            entry.client.end(has_crashed, out);
        }
    }

    /// Handles a queue's crash. If the queue was never sent anything, the requests that wait for it
    /// fail, and `out` gets their outcomes.
    pub fn on_crashed(&mut self, group: GroupId, out: &mut Vec<QueueNotice>) -> CrashImpact {
        let Some(entry) = self.entries.get(&group) else {
            return CrashImpact::SessionContinues;
        };
        if !entry.was_sent {
            self.end_client(group, true, out);
            return CrashImpact::SessionContinues;
        }
        if entry.client.is_in_use() {
            CrashImpact::SessionMustEnd
        } else {
            CrashImpact::SessionContinues
        }
    }

    /// The node that the queue's last batch went to.
    pub(super) fn leader(&self, group: GroupId) -> Option<NodeId> {
        self.entries.get(&group)?.leader
    }

    /// The group ids of all queues that the session has used. Those with consumers or unanswered
    /// commands come first.
    pub(crate) fn groups(&self) -> impl Iterator<Item = GroupId> {
        let in_use = self
            .entries
            .iter()
            .filter(|(_, entry)| entry.client.is_in_use());
        let unused = self
            .entries
            .iter()
            .filter(|(_, entry)| !entry.client.is_in_use());
        in_use.chain(unused).map(|(group, _)| *group)
    }

    /// Number of bytes sent to queues that have not applied them yet.
    pub fn unapplied_bytes(&self) -> usize {
        self.unapplied_bytes
    }

    /// Number of commands sent to queues that have not applied them yet.
    pub(crate) fn unapplied_commands(&self) -> u64 {
        self.unapplied_commands
    }

    /// The session's commands that one queue has not applied yet: their number and their bytes.
    pub(super) fn unapplied_in(&self, group: GroupId) -> Unapplied {
        let Some(entry) = self.entries.get(&group) else {
            return Unapplied::default();
        };
        Unapplied {
            bytes: entry.client.unapplied_bytes(),
            commands: entry.client.unapplied_commands(),
        }
    }

    /// Whether a batch could not be sent in the last flush because its peer link or mailbox was
    /// full.
    pub fn has_unsent(&self) -> bool {
        self.has_unsent
    }

    /// Whether [`Queues::tick`] has to be called.
    pub fn needs_tick(&self) -> bool {
        self.needing_tick > 0 || self.awaits_node_memory
    }

    /// Whether a queue has applied everything that the session sent to it.
    pub fn has_applied_all(&self, group: GroupId) -> bool {
        let entry = self.entries.get(&group);
        entry.is_none_or(|entry| entry.client.is_all_applied())
    }

    /// Whether a request to the queue waits for its reply.
    pub(crate) fn has_requests(&self, group: GroupId) -> bool {
        let entry = self.entries.get(&group);
        entry.is_some_and(|entry| entry.client.has_requests())
    }

    /// Whether all queues have applied all commands, and nothing waits for a flush.
    pub(crate) fn is_all_applied(&self) -> bool {
        self.unapplied_commands == 0 && self.dirty.is_empty()
    }

    /// Handles timeouts: requests that waited longer than `timeout_ms` fail, and lost batches are
    /// sent again.
    pub fn tick(&mut self, now_ms: u64, timeout_ms: u64, out: &mut Vec<QueueNotice>) {
        if self.needs_tick() {
            self.silent_ticks = self.silent_ticks.saturating_add(1);
        }
        for entry in self.entries.values_mut() {
            if entry.client.needs_tick() {
                entry.client.tick(now_ms, timeout_ms, out);
                entry.mark_dirty(&mut self.dirty);
            }
        }
    }

    /// Frees the buffers that only active queue clients need.
    pub(super) fn shrink(&mut self) {
        for entry in self.entries.values_mut() {
            entry.client.shrink();
        }
    }

    /// The bytes of memory of the session's per-queue state, without the batches that wait in it.
    pub(crate) fn client_bytes(&self) -> usize {
        self.entries.len() * size_of::<QueueEntry>()
    }

    /// Skips a delivery if the output has no room for it, and returns whether it did. A later flush
    /// fetches it again.
    pub(crate) fn skip_if_full(
        &mut self,
        events: &Events,
        delivery: &Delivery,
        backlog: OutputBacklog,
    ) -> bool {
        let group = events.group;
        let is_full = backlog.bytes >= backlog.max;
        let is_too_large = backlog.is_node_full && delivery.payload.len() > backlog.max;
        if is_too_large {
            self.awaits_node_memory = true;
        }
        // Reserve room in the output for queues whose deliveries were skipped, or the other queues
        // could starve them.
        let must_give_way =
            !self.behind.is_empty() && self.fetching != Some(group) && backlog.is_half_full();

        let must_skip = is_full || is_too_large || must_give_way || backlog.is_paused;
        if !must_skip {
            return false;
        }
        match self.existing_client(group) {
            Some(client) => client.skip(events, delivery),
            None => false,
        }
    }

    /// Completes the open batches and sends as many as each queue's flow-control window allows.
    /// Asks the queues to resend skipped deliveries if the client's output has room.
    pub fn flush(&mut self, backlog: OutputBacklog, now_ms: u64, sender: &mut impl BatchSender) {
        self.has_unsent = false;
        // With more queues than fit into the fan-out window, acknowledgements are committed at
        // once. If the leaders delayed them, their queues would keep their places in the window.
        if self.entries.len() > FANOUT_WIDTH {
            self.await_settlements(now_ms);
        }
        self.flush_dirty(backlog, now_ms, sender);
        self.admit_from_line(backlog, now_ms, sender);
        self.fetch_skipped(backlog, now_ms, sender);
    }

    /// Lets waiting queues into the fan-out window, which limits how many queues have commands in
    /// flight, while it has room. Sends their batches.
    fn admit_from_line(
        &mut self,
        backlog: OutputBacklog,
        now_ms: u64,
        sender: &mut impl BatchSender,
    ) {
        while self.window.len < FANOUT_WIDTH {
            let Some(group) = self.window.line.pop_front() else {
                break;
            };
            let Some(entry) = self.entries.get_mut(&group) else {
                continue;
            };
            if entry.window_state != WindowState::InLine {
                continue;
            }
            self.window.enter(entry, now_ms);
            entry.mark_dirty(&mut self.dirty);
            entry.client.speculates = self.speculates;
            self.flush_dirty(backlog, now_ms, sender);
        }
    }

    /// Asks the next queue whose deliveries were skipped to resend them, once the previous one has
    /// done so and the output has room.
    fn fetch_skipped(
        &mut self,
        backlog: OutputBacklog,
        now_ms: u64,
        sender: &mut impl BatchSender,
    ) {
        if let Some(group) = self.fetching {
            let entry = self.entries.get(&group);
            let is_still_fetching = entry.is_some_and(|entry| entry.client.is_fetching(now_ms));
            if !is_still_fetching {
                self.fetching = None;
            }
        }
        if !backlog.is_node_full {
            self.awaits_node_memory = false;
        }
        if self.awaits_node_memory || backlog.is_half_full() {
            return;
        }

        let bytes_max = backlog.max as u64 / 2;
        while self.fetching.is_none() {
            let Some(group) = self.behind.pop_front() else {
                break;
            };
            let share = ReaderShare::for_readers(self.stream_consumers);
            let client = self.existing_client(group);
            let request = client.and_then(|client| client.fetch_skipped(bytes_max, share, now_ms));
            if let Some(request) = request {
                sender.resync(group, request);
                self.fetching = Some(group);
            }
            self.flush_dirty(backlog, now_ms, sender);
        }
    }

    /// Flushes each queue that may have something to send.
    fn flush_dirty(&mut self, backlog: OutputBacklog, now_ms: u64, sender: &mut impl BatchSender) {
        let mut dirty = std::mem::take(&mut self.dirty);
        if !backlog.blocks_stream_credit() {
            for group in self.held_back.drain(..) {
                if let Some(entry) = self.entries.get_mut(&group) {
                    entry.mark_dirty(&mut dirty);
                }
            }
        }

        let share = ReaderShare::for_readers(self.stream_consumers);
        for group in dirty.drain(..) {
            self.flush_queue(group, backlog, share, now_ms, sender);
        }
        // The empty list keeps its capacity.
        self.dirty = dirty;
    }

    /// Sends one queue's batches, reads and requests for deliveries, and updates the totals.
    /// `share` is what each consumer of a stream may have in flight.
    fn flush_queue(
        &mut self,
        group: GroupId,
        backlog: OutputBacklog,
        share: ReaderShare,
        now_ms: u64,
        sender: &mut impl BatchSender,
    ) {
        let Some(entry) = self.entries.get_mut(&group) else {
            return;
        };
        entry.is_dirty = false;
        if self.awaits_settlements {
            entry.client.await_settlements(now_ms);
        }
        entry.client.seal(now_ms);

        self.window.update(entry, now_ms);
        if entry.window_state != WindowState::InLine {
            let result = entry.send_batches(sender, &self.publish_counts);
            if result == Err(NotSent::Full) {
                self.has_unsent = true;
            } else if result == Err(NotSent::NoLeader) && sender.is_down(group) {
                let applied = entry.client.applied();
                self.window
                    .set_state(entry, WindowState::Stalled { applied });
            }
        }
        let result = entry.send_reads(sender);
        if result == Err(NotSent::Full) {
            self.has_unsent = true;
        }

        let client = &mut entry.client;
        client.place_readers(|| sender.has_follower(group));
        if let Some(request) = client.take_resync(share, now_ms) {
            sender.resync(group, request);
        } else if backlog.blocks_stream_credit() && client.readers() > 0 {
            if !self.held_back.contains(&group) {
                self.held_back.push(group);
            }
        } else if let Some(request) = client.take_credit(share, now_ms) {
            sender.resync(group, request);
        }

        let new = ClientCounts::measure(client);
        let old = std::mem::replace(&mut entry.counts, new);
        if new.is_behind && !old.is_behind {
            self.behind.push_back(group);
        }
        self.update_totals(old, new);
    }

    /// Updates the totals over all queues when one queue's contribution changes from `old` to
    /// `new`.
    fn update_totals(&mut self, old: ClientCounts, new: ClientCounts) {
        self.unapplied_bytes = self.unapplied_bytes + new.unapplied_bytes - old.unapplied_bytes;
        self.unapplied_commands =
            self.unapplied_commands + new.unapplied_commands - old.unapplied_commands;
        self.stream_consumers = self.stream_consumers + new.stream_consumers - old.stream_consumers;
        if new.needs_tick {
            self.needing_tick += 1;
        }
        if old.needs_tick {
            self.needing_tick -= 1;
        }
    }
}

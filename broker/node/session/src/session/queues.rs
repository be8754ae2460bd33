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
use warren_directory::directory::{NotSent, QUEUES_IN_FLIGHT_MAX};
use warren_machines::client::{QueueClient, QueueNotice, ReaderWindow};
use warren_proto::MessageNumber;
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
    fn has_local_follower(&self, _group: GroupId) -> bool {
        false
    }

    /// Whether too few of the queue's replicas can be reached for it to elect a leader.
    fn lacks_quorum(&self, _group: GroupId) -> bool {
        false
    }
}

/// How much output waits for the client's socket, with the limits that decide whether the client
/// gets more deliveries.
#[derive(Clone, Copy, Debug)]
pub struct OutputBacklog {
    pub(crate) unwritten_bytes: usize,
    /// Once this many bytes wait for the client's socket, deliveries are skipped, to be fetched
    /// again later: see `client/resync.rs`.
    pub(crate) bytes_max: usize,
    /// The node's memory limit for unread output is used up, so that even a single message must not
    /// exceed `max`.
    pub(crate) is_node_budget_exhausted: bool,
    /// Whether all deliveries are skipped, because the user's remote backend has not confirmed the
    /// user's permissions for too long.
    pub(super) are_deliveries_paused: bool,
}

impl OutputBacklog {
    /// An empty output without a limit, for a session that has no socket.
    pub const UNLIMITED: Self = Self {
        unwritten_bytes: 0,
        bytes_max: usize::MAX,
        is_node_budget_exhausted: false,
        are_deliveries_paused: false,
    };

    /// The backlog of a connection that has `bytes` of output not yet written to its socket.
    /// `unread` is what the connection holds of the node's memory budget for such output
    /// ([`Limits::output_budget`]). Deliveries are skipped from [`Limits::unread_bytes_max`] bytes
    /// on, or earlier if the budget is running low and the connection's share of it
    /// ([`HeldMemory::fair_share_bytes`]) is smaller.
    pub(crate) fn new(unwritten_bytes: usize, unread: &HeldMemory, limits: &Limits) -> Self {
        let max = limits.unread_bytes_max;
        let bytes_max = unread
            .fair_share_bytes()
            .map_or(max, |share| share.min(max));
        Self {
            unwritten_bytes,
            bytes_max,
            is_node_budget_exhausted: unread.is_node_above_limit_times(1),
            are_deliveries_paused: false,
        }
    }

    /// Whether the client's output is full, and the node is also over its memory budget for unread
    /// output.
    pub(super) fn is_overflowing(self) -> bool {
        self.is_node_budget_exhausted && self.unwritten_bytes >= self.bytes_max
    }

    /// Whether the output is half full, or deliveries are paused.
    fn is_half_full_or_paused(self) -> bool {
        self.unwritten_bytes > self.bytes_max / 2 || self.are_deliveries_paused
    }

    /// Whether so much output waits that the consumers of streams must get no further credit.
    fn blocks_stream_credit(self) -> bool {
        ReaderWindow::is_connection_window_full(self.unwritten_bytes)
            || self.unwritten_bytes >= self.bytes_max
    }
}

/// A queue that has not answered for this long counts as stalled, and gives up its place in the
/// [`FanoutWindow`].
const QUEUE_STALL_TIMEOUT_MS: u64 = 1_000;

/// Limits the number of queues that have a session's commands in flight at a time to
/// [`QUEUES_IN_FLIGHT_MAX`]. Further queues wait for a place, in order of arrival.
#[derive(Default)]
struct FanoutWindow {
    /// The number of queues that are [`WindowState::Inside`].
    active_queue_count: usize,
    /// The queues that wait for room in the window, oldest first. It may still name some that no
    /// longer wait.
    waiting_queues: VecDeque<GroupId>,
}

/// Where a queue is with respect to the [`FanoutWindow`].
#[derive(Clone, Copy, PartialEq, Eq)]
enum WindowState {
    Outside,
    /// The queue's batches wait until the window has room.
    Waiting,
    /// The queue counts for the window until it has applied more than `applied_count` commands.
    Inside {
        applied_count: u64,
        entered_at_ms: u64,
    },
    /// The queue may be down, and must not keep the others waiting. Its batches are sent without
    /// counting for the window, until it has applied more than `applied_count` commands.
    Stalled {
        applied_count: u64,
    },
}

impl FanoutWindow {
    /// Updates a queue's state: it leaves the window once it has made progress or has stalled. If
    /// it has batches to send, it enters the window, or waits for a place in it.
    fn update(&mut self, entry: &mut QueueEntry, now_ms: u64) {
        let client = &entry.client;
        match entry.window_state {
            WindowState::Inside { applied_count, .. } | WindowState::Stalled { applied_count }
                if client.last_applied_seq() > applied_count || client.unapplied_bytes() == 0 =>
            {
                self.set_state(entry, WindowState::Outside);
            }
            WindowState::Inside {
                applied_count,
                entered_at_ms,
            } if now_ms >= entered_at_ms + QUEUE_STALL_TIMEOUT_MS => {
                self.set_state(entry, WindowState::Stalled { applied_count });
            }
            _ => {}
        }

        if entry.window_state == WindowState::Outside && entry.client.has_unsent_batch() {
            if self.active_queue_count < QUEUES_IN_FLIGHT_MAX && self.waiting_queues.is_empty() {
                self.enter(entry, now_ms);
            } else {
                self.waiting_queues.push_back(entry.client.group());
                entry.window_state = WindowState::Waiting;
            }
        }
    }

    /// Lets a queue into the window, which must have room.
    fn enter(&mut self, entry: &mut QueueEntry, now_ms: u64) {
        assert!(
            self.active_queue_count < QUEUES_IN_FLIGHT_MAX,
            "a queue only enters a window with room"
        );
        let inside = WindowState::Inside {
            applied_count: entry.client.last_applied_seq(),
            entered_at_ms: now_ms,
        };
        self.set_state(entry, inside);
    }

    /// Changes a queue's state, and keeps the number of queues in the window up to date.
    fn set_state(&mut self, entry: &mut QueueEntry, state: WindowState) {
        if matches!(entry.window_state, WindowState::Inside { .. }) {
            self.active_queue_count -= 1;
        }
        if matches!(state, WindowState::Inside { .. }) {
            self.active_queue_count += 1;
        }
        entry.window_state = state;
    }
}

/// What a session keeps for one of its queues.
struct QueueEntry {
    client: QueueClient,
    window_state: WindowState,
    /// The queue client may have something to send, and its group id is in
    /// [`QueueClients::dirty_queues`].
    is_dirty: bool,
    /// This queue client's part of the totals in [`QueueClients`].
    contribution: QueueContribution,
    /// Whether the session has sent any batch to the queue.
    has_sent_batch: bool,
    /// The node that the last batch went to.
    last_leader: Option<NodeId>,
}

impl QueueEntry {
    fn new(session: SessionId, group: GroupId) -> Self {
        Self {
            client: QueueClient::new(session, group),
            window_state: WindowState::Outside,
            is_dirty: false,
            contribution: QueueContribution::default(),
            has_sent_batch: false,
            last_leader: None,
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
        while let Some(batch) = self.client.take_bytes_to_send() {
            let len = batch.len();
            let publishes = record::peek_batch_summary(&batch).estimated_publish_count;
            if let Err(error) = sender.send(group, batch) {
                self.client.undo_send(len);
                return Err(error);
            }
            self.has_sent_batch = true;
            self.last_leader = sender.leader_node(group);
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
            self.last_leader = sender.leader_node(group);
            Ok(())
        })
    }
}

/// One queue's contribution to the totals and lists in [`QueueClients`], as measured when its
/// batches were last sent.
#[derive(Clone, Copy, Default)]
struct QueueContribution {
    unapplied_bytes: usize,
    unapplied_commands: u64,
    needs_tick: bool,
    stream_consumer_count: usize,
    /// Deliveries were skipped, and have to be fetched again.
    has_skipped_deliveries: bool,
}

impl QueueContribution {
    fn measure(client: &QueueClient) -> Self {
        Self {
            unapplied_bytes: client.unapplied_bytes(),
            unapplied_commands: client.unapplied_command_count(),
            needs_tick: client.needs_tick(),
            stream_consumer_count: client.stream_reader_count(),
            has_skipped_deliveries: client.has_skipped_deliveries(),
        }
    }
}

/// The commands that a session has sent to one queue, and that the queue has not applied yet.
/// Ordered by bytes first.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct UnappliedCommands {
    pub(super) bytes: usize,
    pub(super) count: u64,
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
pub struct QueueClients {
    session: SessionId,
    pub(super) publish_counts: Arc<PublishCounts>,
    /// The client of each queue, by group id. Boxed, because most sessions fill few of the table's
    /// slots.
    entries: FxHashMap<GroupId, Box<QueueEntry>>,
    /// The queues that may have something to send at the next flush.
    dirty_queues: Vec<GroupId>,
    fanout_window: FanoutWindow,
    /// A batch could not be sent because its peer link or mailbox was full.
    needs_send_retry: bool,
    /// The streams whose consumers get no credit until the client has read more of its output.
    streams_awaiting_credit: Vec<GroupId>,
    /// Queues whose deliveries were skipped. The session asks one queue after the other to resend
    /// them.
    queues_to_resync: VecDeque<GroupId>,
    /// The queue that was last asked to resend skipped deliveries.
    resyncing_queue: Option<GroupId>,
    /// Whether a delivery was skipped because the node's memory for unread output was used up
    /// ([`OutputBacklog::is_node_budget_exhausted`]), and that memory is still used up.
    awaits_node_memory: bool,
    /// Whether classic queues may deliver this session's messages, and deliver to its new
    /// consumers, before the publishes are committed. A failure can then duplicate a message, so
    /// this is not for transactions or for moving messages.
    pub(super) allows_speculation: bool,
    /// Whether the session needs its acknowledgements committed at once.
    commits_settlements_eagerly: bool,
    /// The number of ticks since the session last got an event from the cluster.
    pub(super) ticks_since_last_event: u8,
    unapplied_bytes: usize,
    unapplied_commands: u64,
    /// Number of queue clients that wait for something that can time out.
    clients_needing_tick: usize,
    /// Number of consumers of streams.
    stream_consumer_count: usize,
    /// The number that the session gave to its latest broadcast: a large message for several
    /// queues, whose copies a node can share.
    last_broadcast_number: u64,
}

impl QueueClients {
    pub fn new(session: SessionId) -> Self {
        Self {
            session,
            ..Self::default()
        }
    }

    /// Assigns a broadcast number to a message for `queue_count` queues, so that a node can share
    /// the copies. `None` if the message is too small for that.
    pub fn next_broadcast_number(
        &mut self,
        message: &Publish<'_>,
        queue_count: usize,
    ) -> Option<u64> {
        if !message.is_worth_sharing(queue_count) {
            return None;
        }
        self.last_broadcast_number += 1;
        Some(self.last_broadcast_number)
    }

    /// The session's client for a queue, to send something to the queue. The client is created at
    /// first use, and is marked so that the next flush sends what it has.
    pub fn client(&mut self, group: GroupId) -> &mut QueueClient {
        let entry = self
            .entries
            .entry(group)
            .or_insert_with(|| Box::new(QueueEntry::new(self.session, group)));
        entry.mark_dirty(&mut self.dirty_queues);
        entry.client.allows_speculation = self.allows_speculation;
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
        message: MessageNumber,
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
            message.number,
            message.consumer,
            now_ms,
        )
    }

    /// Has the queues' leaders commit the acknowledgements that were sent so far at once, instead
    /// of waiting to batch them with more.
    pub(super) fn commit_settlements_now(&mut self, now_ms: u64) {
        if self.commits_settlements_eagerly {
            return;
        }
        let busy_groups: Vec<GroupId> = self
            .entries
            .iter()
            .filter(|(_, entry)| !entry.client.are_all_commands_applied())
            .map(|(group, _)| *group)
            .collect();
        for group in busy_groups {
            self.client(group).expedite_settlements(now_ms);
        }
    }

    /// Has the leaders commit the session's acknowledgements at once: those so far, and all later
    /// ones.
    pub(super) fn enable_eager_settlement_commits(&mut self, now_ms: u64) {
        self.commit_settlements_now(now_ms);
        self.commits_settlements_eagerly = true;
    }

    /// Removes a deleted queue. A notice for each publish and request that waited for the queue is
    /// added to `out`.
    pub fn remove(&mut self, group: GroupId, out: &mut Vec<QueueNotice>) {
        self.remove_client(group, false, out);
    }

    /// Removes the client of a queue that was deleted or has crashed. A notice for each publish and
    /// request that waited for the queue is added to `out`.
    fn remove_client(&mut self, group: GroupId, has_crashed: bool, out: &mut Vec<QueueNotice>) {
        if let Some(mut entry) = self.entries.remove(&group) {
            self.fanout_window
                .set_state(&mut entry, WindowState::Outside);
            self.update_totals(entry.contribution, QueueContribution::default());
            entry.client.fail_all_pending(has_crashed, out);
        }
    }

    /// Handles a queue's crash. If the queue was never sent anything, the requests that wait for it
    /// fail, and `out` gets their outcomes.
    pub fn on_crashed(&mut self, group: GroupId, out: &mut Vec<QueueNotice>) -> CrashImpact {
        let Some(entry) = self.entries.get(&group) else {
            return CrashImpact::SessionContinues;
        };
        if !entry.has_sent_batch {
            self.remove_client(group, true, out);
            return CrashImpact::SessionContinues;
        }
        if entry.client.is_in_use() {
            CrashImpact::SessionMustEnd
        } else {
            CrashImpact::SessionContinues
        }
    }

    /// The node that the queue's last batch went to.
    pub(super) fn last_leader(&self, group: GroupId) -> Option<NodeId> {
        self.entries.get(&group)?.last_leader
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
    pub(super) fn unapplied_in_queue(&self, group: GroupId) -> UnappliedCommands {
        let Some(entry) = self.entries.get(&group) else {
            return UnappliedCommands::default();
        };
        UnappliedCommands {
            bytes: entry.client.unapplied_bytes(),
            count: entry.client.unapplied_command_count(),
        }
    }

    /// Whether a batch could not be sent in the last flush because its peer link or mailbox was
    /// full.
    pub fn needs_send_retry(&self) -> bool {
        self.needs_send_retry
    }

    /// Whether [`QueueClients::tick`] has to be called.
    pub fn needs_tick(&self) -> bool {
        self.clients_needing_tick > 0 || self.awaits_node_memory
    }

    /// Whether a queue has applied everything that the session sent to it.
    pub fn has_applied_all(&self, group: GroupId) -> bool {
        let entry = self.entries.get(&group);
        entry.is_none_or(|entry| entry.client.are_all_commands_applied())
    }

    /// Whether a request to the queue waits for its reply.
    pub(crate) fn has_pending_requests(&self, group: GroupId) -> bool {
        let entry = self.entries.get(&group);
        entry.is_some_and(|entry| entry.client.has_pending_requests())
    }

    /// Whether all queues have applied all commands, and nothing waits for a flush.
    pub(crate) fn is_all_applied(&self) -> bool {
        self.unapplied_commands == 0 && self.dirty_queues.is_empty()
    }

    /// Handles timeouts: requests that waited longer than `timeout_ms` fail, and lost batches are
    /// sent again.
    pub fn tick(&mut self, now_ms: u64, timeout_ms: u64, out: &mut Vec<QueueNotice>) {
        if self.needs_tick() {
            self.ticks_since_last_event = self.ticks_since_last_event.saturating_add(1);
        }
        for entry in self.entries.values_mut() {
            if entry.client.needs_tick() {
                entry.client.tick(now_ms, timeout_ms, out);
                entry.mark_dirty(&mut self.dirty_queues);
            }
        }
    }

    /// Frees the buffers that only active queue clients need.
    pub(super) fn shrink(&mut self) {
        for entry in self.entries.values_mut() {
            entry.client.shrink_buffers();
        }
    }

    /// The bytes of memory of the session's per-queue state, without the batches that wait in it.
    pub(crate) fn memory_bytes(&self) -> usize {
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
        let is_full = backlog.unwritten_bytes >= backlog.bytes_max;
        let is_too_large =
            backlog.is_node_budget_exhausted && delivery.payload.len() > backlog.bytes_max;
        if is_too_large {
            self.awaits_node_memory = true;
        }
        // Reserve room in the output for queues whose deliveries were skipped, or the other queues
        // could starve them.
        let must_yield_to_resync = !self.queues_to_resync.is_empty()
            && self.resyncing_queue != Some(group)
            && backlog.is_half_full_or_paused();

        let must_skip =
            is_full || is_too_large || must_yield_to_resync || backlog.are_deliveries_paused;
        if !must_skip {
            return false;
        }
        match self.existing_client(group) {
            Some(client) => client.try_skip_delivery(events, delivery),
            None => false,
        }
    }

    /// Completes the open batches and sends as many as each queue's flow-control window allows.
    /// Asks the queues to resend skipped deliveries if the client's output has room.
    pub fn flush(&mut self, backlog: OutputBacklog, now_ms: u64, sender: &mut impl BatchSender) {
        self.needs_send_retry = false;
        // With more queues than fit into the fan-out window, acknowledgements are committed at
        // once. If the leaders delayed them, their queues would keep their places in the window.
        if self.entries.len() > QUEUES_IN_FLIGHT_MAX {
            self.enable_eager_settlement_commits(now_ms);
        }
        self.flush_dirty_queues(backlog, now_ms, sender);
        self.admit_waiting_queues(backlog, now_ms, sender);
        self.resync_skipped_deliveries(backlog, now_ms, sender);
    }

    /// Lets waiting queues into the fan-out window, which limits how many queues have commands in
    /// flight, while it has room. Sends their batches.
    fn admit_waiting_queues(
        &mut self,
        backlog: OutputBacklog,
        now_ms: u64,
        sender: &mut impl BatchSender,
    ) {
        while self.fanout_window.active_queue_count < QUEUES_IN_FLIGHT_MAX {
            let Some(group) = self.fanout_window.waiting_queues.pop_front() else {
                break;
            };
            let Some(entry) = self.entries.get_mut(&group) else {
                continue;
            };
            if entry.window_state != WindowState::Waiting {
                continue;
            }
            self.fanout_window.enter(entry, now_ms);
            entry.mark_dirty(&mut self.dirty_queues);
            entry.client.allows_speculation = self.allows_speculation;
            self.flush_dirty_queues(backlog, now_ms, sender);
        }
    }

    /// Asks the next queue whose deliveries were skipped to resend them, once the previous one has
    /// done so and the output has room.
    fn resync_skipped_deliveries(
        &mut self,
        backlog: OutputBacklog,
        now_ms: u64,
        sender: &mut impl BatchSender,
    ) {
        if let Some(group) = self.resyncing_queue {
            let entry = self.entries.get(&group);
            let is_still_fetching =
                entry.is_some_and(|entry| entry.client.has_recent_unanswered_resync(now_ms));
            if !is_still_fetching {
                self.resyncing_queue = None;
            }
        }
        if !backlog.is_node_budget_exhausted {
            self.awaits_node_memory = false;
        }
        if self.awaits_node_memory || backlog.is_half_full_or_paused() {
            return;
        }

        let bytes_max = backlog.bytes_max as u64 / 2;
        while self.resyncing_queue.is_none() {
            let Some(group) = self.queues_to_resync.pop_front() else {
                break;
            };
            let share = ReaderWindow::for_reader_count(self.stream_consumer_count);
            let client = self.existing_client(group);
            let request = client
                .and_then(|client| client.request_skipped_deliveries(bytes_max, share, now_ms));
            if let Some(request) = request {
                sender.resync(group, request);
                self.resyncing_queue = Some(group);
            }
            self.flush_dirty_queues(backlog, now_ms, sender);
        }
    }

    /// Flushes each queue that may have something to send.
    fn flush_dirty_queues(
        &mut self,
        backlog: OutputBacklog,
        now_ms: u64,
        sender: &mut impl BatchSender,
    ) {
        let mut dirty = std::mem::take(&mut self.dirty_queues);
        if !backlog.blocks_stream_credit() {
            for group in self.streams_awaiting_credit.drain(..) {
                if let Some(entry) = self.entries.get_mut(&group) {
                    entry.mark_dirty(&mut dirty);
                }
            }
        }

        let share = ReaderWindow::for_reader_count(self.stream_consumer_count);
        for group in dirty.drain(..) {
            self.flush_queue(group, backlog, share, now_ms, sender);
        }
        // The empty list keeps its capacity.
        self.dirty_queues = dirty;
    }

    /// Sends one queue's batches, reads and requests for deliveries, and updates the totals.
    /// `share` is what each consumer of a stream may have in flight.
    fn flush_queue(
        &mut self,
        group: GroupId,
        backlog: OutputBacklog,
        share: ReaderWindow,
        now_ms: u64,
        sender: &mut impl BatchSender,
    ) {
        let Some(entry) = self.entries.get_mut(&group) else {
            return;
        };
        entry.is_dirty = false;
        if self.commits_settlements_eagerly {
            entry.client.expedite_settlements(now_ms);
        }
        entry.client.seal_pending_commands(now_ms);

        self.fanout_window.update(entry, now_ms);
        if entry.window_state != WindowState::Waiting {
            let result = entry.send_batches(sender, &self.publish_counts);
            if result == Err(NotSent::Full) {
                self.needs_send_retry = true;
            } else if result == Err(NotSent::NoLeader) && sender.lacks_quorum(group) {
                let applied_count = entry.client.last_applied_seq();
                self.fanout_window
                    .set_state(entry, WindowState::Stalled { applied_count });
            }
        }
        let result = entry.send_reads(sender);
        if result == Err(NotSent::Full) {
            self.needs_send_retry = true;
        }

        let client = &mut entry.client;
        client.choose_replicas_for_readers(now_ms, || sender.has_local_follower(group));
        if let Some(request) = client.take_due_resync(share, now_ms) {
            sender.resync(group, request);
        } else if backlog.blocks_stream_credit() && client.stream_reader_count() > 0 {
            if !self.streams_awaiting_credit.contains(&group) {
                self.streams_awaiting_credit.push(group);
            }
        } else if let Some(request) = client.take_stream_credit_request(share, now_ms) {
            sender.resync(group, request);
        }

        let new = QueueContribution::measure(client);
        let old = std::mem::replace(&mut entry.contribution, new);
        if new.has_skipped_deliveries && !old.has_skipped_deliveries {
            self.queues_to_resync.push_back(group);
        }
        self.update_totals(old, new);
    }

    /// Updates the totals over all queues when one queue's contribution changes from `old` to
    /// `new`.
    fn update_totals(&mut self, old: QueueContribution, new: QueueContribution) {
        self.unapplied_bytes = self.unapplied_bytes + new.unapplied_bytes - old.unapplied_bytes;
        self.unapplied_commands =
            self.unapplied_commands + new.unapplied_commands - old.unapplied_commands;
        self.stream_consumer_count =
            self.stream_consumer_count + new.stream_consumer_count - old.stream_consumer_count;
        if new.needs_tick {
            self.clients_needing_tick += 1;
        }
        if old.needs_tick {
            self.clients_needing_tick -= 1;
        }
    }
}

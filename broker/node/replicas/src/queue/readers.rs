//! Delivers a stream's messages to its consumers. Runs on the leader, which knows each consumer's
//! position and credit. A follower does the same for [its own node's readers](local), so that a
//! message crosses to that node only once. The leader [supports](remote) it in that.
//!
//! This state is not replicated and needs no log entries. Each session knows the position of its
//! consumers and tells it to a new leader. Every delivery carries the offset at which the previous
//! one left off. So a session notices if it has missed a delivery, and asks the leader to go back.
//!
//! A *reader* is this file's state for one consumer. A *turn* is one bounded stretch of reading for
//! one reader. The sessions get turns round-robin, and a session's consumers share its turns, so
//! that a session with many slow filters does not starve the others. The amount that is read per
//! millisecond is limited for all readers together, so that they do not starve other queues on the
//! same thread.
//!
//! A reader gets either single messages or [chunks] of them. A *bundle* is the messages that a
//! publisher of the stream protocol sent together, stored as one publish. A *sub-entry* is a group
//! of messages within a bundle, which may be compressed. A *span* is the place of one publish in a
//! log entry.
//!
//! Readers wait for their turns in one of two *ready sets*. Those with filter expressions, and
//! those that have met a large sub-entry, are in the *slow set*, which is only served when the
//! actor grants a time slice for it. So neither other readers nor the stream's commands, such as
//! the end of the filter's own session, wait for them.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound::{Excluded, Unbounded};
use std::ops::{Range, RangeInclusive};
use std::sync::Arc;

use bytes::Bytes;
use warren_cluster::NodeId;
use warren_cluster::group::Error;
use warren_directory::budget::{HeldMemory, NodeMemory};
use warren_machines::base::{BrowseRange, BrowsedPage, Effect, LogRef, MessageMachine};
use warren_machines::stream::{PublishSpan, StreamIndex, StreamMachine};
use warren_model::message::bundle::Unpacker;
use warren_model::message::format::is_bundle;
use warren_proto::MessageNumber;
use warren_proto::queue::reply::Kind as ReplyKind;
use warren_proto::queue::{self, Attach, Resync, ResyncConsumer};
use warren_proto::record::{Command, MessageTimestamps, SessionId, encode_system_batch};

use self::chunks::Chunk;
use self::filter::Filter;
use self::local::{LocalRequests, ReadMode};
use self::remote::RemoteReaders;
use super::replica::QueueReplica;
use super::schedule::earliest;
use super::{Driver, browse};

mod chunks;
mod filter;
mod local;
mod remote;

/// How many bytes may be read per millisecond for all consumers together.
const READ_BYTES_PER_MS: usize = 512 << 10;
/// How many bytes are read for one consumer before the next consumer is served.
const BYTES_PER_READER_TURN: usize = 64 << 10;
/// The cost of delivering a message or comparing it with a filter, in bytes, in addition to its
/// size.
const MESSAGE_OVERHEAD_BYTES: usize = 256;
/// The cost of finding each message in a log entry, in bytes, in addition to the entry's size.
const SPAN_OVERHEAD_BYTES: usize = 16;
/// The size limit for the cache of decoded entries, in bytes. Consumers at similar positions share
/// them. The latest entry always stays in the cache.
const ENTRY_CACHE_BYTES_MAX: usize = 4 << 20;

/// A compressed group of messages (a sub-entry) that decompresses to more bytes than this counts as
/// slow work. It stays decompressed in memory only if the node's budget has room.
const SMALL_SUB_ENTRY_BYTES_MAX: usize = 256 << 10;

/// After a filter has skipped this many messages, the session is told the new position, so that a
/// new leader need not scan them again.
const REPORT_POSITION_AFTER_SKIPS: u64 = if cfg!(test) { 10 } else { 1_000 };

/// Read access to the log entries of a stream or a queue.
pub trait StreamLog {
    /// The state machine that the entries were applied to.
    fn machine(&self) -> &dyn MessageMachine;

    /// The stream's index of its messages.
    ///
    /// # Panics
    ///
    /// Panics if the machine is not a stream's.
    fn stream(&self) -> &StreamIndex {
        &self.machine().expect_kind::<StreamMachine>().stream_index
    }

    /// Reads the log entry at `index`. Returns its time and its payload; `None` if the log does not
    /// contain it.
    fn entry(&mut self, index: u64) -> Option<(u64, Bytes)>;

    /// Whether the entry at `index` can be read without waiting for a disk. If not, starts to fetch
    /// it, and the queue resumes its work when the entry has arrived.
    fn fetch(&mut self, _index: u64) -> bool {
        true
    }
}

/// A consumer's position in the log: one log entry, whose messages have the offsets
/// `first_offset..end_offset`.
#[derive(Clone, Copy, Debug)]
struct EntryCursor {
    entry_index: u64,
    first_offset: u64,
    end_offset: u64,
}

/// A bundle (messages that were published together) that is being unpacked to deliver its messages
/// one by one.
#[derive(Debug)]
struct OpenBundle {
    /// The index of the log entry that has the bundle.
    entry_index: u64,
    /// Where the bundle starts in that entry, in bytes.
    start_in_entry: u32,
    unpacker: Unpacker,
}

/// A partly read bundle with a large decompressed sub-entry, which a consumer keeps in memory until
/// it is served again.
#[derive(Debug)]
struct RetainedBundle {
    bundle: OpenBundle,
    /// Counts the bundle in the node's budget until it is dropped.
    _memory: HeldMemory,
}

/// Identifies one consumer of a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct ReaderId {
    session: SessionId,
    /// The consumer's id in that session.
    consumer: u32,
}

/// The position and the credit of one consumer of a stream.
#[derive(Debug)]
struct Reader {
    id: ReaderId,
    mode: ReadMode,
    /// The set of readers among which this one waits to be served: [`PLAIN_READY_SET`] or
    /// [`SLOW_READY_SET`].
    ready_set_index: usize,
    /// The size limit for the reader's chunks. 0 if it gets single messages.
    chunk_bytes_max: usize,
    /// The number of the next delivery.
    next_delivery_id: u64,
    /// The number of the last delivery that the session has room for.
    delivery_id_max: u64,
    /// For a consumer with AMQP 1.0 link credit: its latest grant of credit. The grant's `echo` is
    /// set to 0 once it is answered.
    link_credit_grant: Option<queue::Grant>,
    /// The number of the session's latest request for this reader.
    last_request_number: u64,
    /// The total size of all deliveries so far, in bytes.
    delivered_bytes: u64,
    /// Delivery stops when `delivered_bytes` reaches this limit. The last delivery may exceed it.
    delivered_bytes_max: u64,
    /// The offset after the last delivered message.
    delivered_end_offset: u64,
    /// The offset of the next message to look at. Higher than `delivered_end_offset` after messages
    /// that did not match the filter.
    position: u64,
    /// The reader's position as last reported to the session, by a delivery or by `ReaderPassed`.
    reported_position: u64,
    cursor: Option<EntryCursor>,
    /// The reader skips messages that are older than this time. Reset to 0 at the first message
    /// that is not older.
    start_timestamp_ms: u64,
    filter: Option<Arc<Filter>>,
    /// The large decompressed sub-entry in which the reader stopped when it was last served. If the
    /// node's budget has no room to keep it, it is decompressed again each time.
    retained_bundle: Option<Box<RetainedBundle>>,
}

/// Why the reading for one consumer has stopped.
#[derive(Clone, Copy, PartialEq, Eq)]
enum TurnOutcome {
    /// The reader has used its share of bytes, has no credit or no messages left, or has moved to
    /// the slow readers.
    Done,
    /// The reader's next entry is being fetched from the disk.
    AwaitsFetch,
    /// The reader cannot go on here, because its next entry cannot be read.
    Unreadable,
}

/// How many bytes of single messages a consumer has got, and may get, before the next consumer is
/// served.
///
/// A reader gets messages from a decoded entry even if decoding has used up the read budget,
/// because the entry may no longer be cached when the reader is served again. For the same reason,
/// its limit is raised by the cost of decompressing a sub-entry.
struct TurnByteBudget {
    used_bytes: usize,
    limit_bytes: usize,
}

/// A decoded log entry.
struct DecodedEntry {
    index: u64,
    time_ms: u64,
    payload: Bytes,
    /// Where the entry's publishes are in `payload`, and how many messages each has.
    spans: Vec<PublishSpan>,
}

impl DecodedEntry {
    /// The cost of decoding the entry, in bytes.
    fn decode_cost_bytes(&self) -> usize {
        self.payload.len() + self.spans.len() * SPAN_OVERHEAD_BYTES
    }

    /// The number of offsets that the entry's messages take.
    fn message_count(&self) -> u64 {
        self.spans.last().map_or(0, PublishSpan::offsets_up_to_end)
    }

    /// The span (the place of one publish) that has the entry's `nth` message, and all later spans.
    fn spans_from(&self, nth: u64) -> &[PublishSpan] {
        let first = self
            .spans
            .partition_point(|span| span.offsets_up_to_end() <= nth);
        &self.spans[first..]
    }

    /// Returns a span's publish payload. A small one is copied, so that it does not keep the whole
    /// entry in memory.
    fn message_payload(&self, span: &PublishSpan) -> Bytes {
        let payload = span.payload(&self.payload);
        if payload.len().saturating_mul(4) < self.payload.len() {
            Bytes::copy_from_slice(&payload)
        } else {
            payload
        }
    }
}

/// A set of readers that are served round-robin: first by session, and within each session by
/// consumer.
#[derive(Default)]
struct ReadySet {
    /// The readers that might have something to read.
    candidates: BTreeSet<ReaderId>,
    /// The session that was served last.
    last_served_session: Option<SessionId>,
    /// For each session, its consumer that was served last.
    last_served_consumers: BTreeMap<SessionId, u32>,
    /// Whether a reader may have more to read, and only waits to be served.
    has_waiting_reader: bool,
}

impl ReadySet {
    /// The reader to serve next.
    fn next_candidate(&self) -> Option<ReaderId> {
        // The first reader of the next session, wrapping around after the last session.
        let in_later_session = self
            .last_served_session
            .and_then(|session| self.candidate_after(session, u32::MAX));
        let first = in_later_session.or_else(|| self.candidates.first().copied())?;

        // That session's next consumer, wrapping around likewise.
        if let Some(&last_consumer) = self.last_served_consumers.get(&first.session)
            && let Some(next) = self.candidate_after(first.session, last_consumer)
            && next.session == first.session
        {
            return Some(next);
        }
        Some(first)
    }

    /// The first candidate that sorts after this consumer of this session.
    fn candidate_after(&self, session: SessionId, consumer: u32) -> Option<ReaderId> {
        let id = ReaderId { session, consumer };
        let mut later = self.candidates.range((Excluded(id), Unbounded));
        later.next().copied()
    }

    fn record_turn(&mut self, id: ReaderId) {
        self.last_served_session = Some(id.session);
        self.last_served_consumers.insert(id.session, id.consumer);
    }
}

/// The index in [`StreamReaders::ready_sets`] of the ordinary readers.
const PLAIN_READY_SET: usize = 0;
/// The index in [`StreamReaders::ready_sets`] of the readers that are only served when the actor
/// grants a time slice for slow work: those with filter expressions, and those that have met a
/// large sub-entry.
const SLOW_READY_SET: usize = 1;

/// The driver of a stream: the consumers for which its replica reads, with their positions and
/// credit.
#[derive(Default)]
pub(super) struct StreamReaders {
    readers: BTreeMap<ReaderId, Reader>,
    ready_sets: [ReadySet; 2],
    /// `None` until a session of this node has asked to read here.
    local_requests: Option<LocalRequests>,
    /// On the leader: the consumers that followers serve.
    remote_readers: RemoteReaders,
    /// Whether the next call of [`StreamReaders::serve_readers`] also serves the slow readers, such
    /// as those with filter expressions.
    may_serve_slow_readers: bool,
    /// Cache of decoded entries; the most recently used one is last.
    decoded_entries: VecDeque<Arc<DecodedEntry>>,
    /// The bundle (messages that were published together) that single messages were last read from.
    open_bundle: Option<OpenBundle>,
    /// The node's memory budget, which limits the decompressed sub-entries that readers keep while
    /// they wait to be served again.
    memory_budget: Option<NodeMemory>,
    /// The number of messages that were delivered since the count was last added to the outbox's
    /// statistics. Deliveries from a local read are left out, because the sessions count those.
    unreported_delivery_count: u64,
    /// The rate limiter's leaky bucket: the bytes that were read recently. It drains by
    /// [`READ_BYTES_PER_MS`].
    recently_read_bytes: usize,
    /// When `recently_read_bytes` was last drained, which is at the start of each
    /// [`StreamReaders::serve_readers`].
    drained_at_ms: u64,
    /// The stream's next offset at the last call of [`StreamReaders::serve_readers`], to detect new
    /// messages.
    stream_end_offset: u64,
}

impl Driver for StreamReaders {
    fn do_pending_work(&mut self, replica: &mut QueueReplica, now_ms: u64) -> Result<bool, Error> {
        if replica.awaits_lost_message_removal() {
            return Ok(false);
        }
        if self.memory_budget.is_none() {
            self.memory_budget = Some(replica.preview_budget().clone());
        }

        let stream = &replica
            .machine()
            .expect_kind::<StreamMachine>()
            .stream_index;
        let followers = self.remote_readers.take_nodes_to_tell(stream.next_offset());
        for &node in &followers {
            replica.announce_commit(node);
        }

        let term = replica.term();
        let (mut log, outbox) = replica.log_and_outbox();
        let stalled_nodes = outbox.stalled_nodes();
        let is_stalled = |node| stalled_nodes.contains(&node);
        self.serve_readers(&mut log, now_ms, is_stalled, |effect, payload| {
            outbox.add_stream_delivery(effect, term, payload);
        });
        outbox.stream_delivery_count += std::mem::take(&mut self.unreported_delivery_count);
        log.finish()?;
        Ok(!followers.is_empty())
    }

    fn next_wake_at_ms(&self, _: &dyn MessageMachine, now_ms: u64) -> Option<u64> {
        let has_waiting_reader = self.ready_sets[PLAIN_READY_SET].has_waiting_reader;
        let local_requests = self.local_requests.as_ref();
        earliest([
            has_waiting_reader.then_some(now_ms),
            local_requests.and_then(LocalRequests::next_expiry_ms),
            self.remote_readers.notice_at_ms(),
        ])
    }

    fn has_state_for_dormancy(&self) -> bool {
        let mut readers = self.readers.values();
        readers.any(|reader| reader.mode != ReadMode::RedirectedToLeader)
            || !self.remote_readers.is_empty()
    }

    fn needs_slow_work_slice(&self) -> bool {
        self.ready_sets[SLOW_READY_SET].has_waiting_reader
    }

    fn grant_slow_work_slice(&mut self) {
        self.may_serve_slow_readers = true;
        self.ready_sets[SLOW_READY_SET].has_waiting_reader = false;
    }

    /// Applies a session's request: sets the position and credit of its readers.
    fn on_resync(&mut self, request: &Resync, machine: &dyn MessageMachine) {
        let session = request.session();
        for consumer in &request.consumers {
            let id = ReaderId {
                session,
                consumer: consumer.consumer,
            };
            if consumer.offset.is_none() {
                self.leave_to_follower(id, request.number, consumer.credit_only, machine);
            } else if !self.remote_readers.has_later_request(id, request.number) {
                self.remote_readers.remove(id);
                self.apply_request(session, request.number, consumer, ReadMode::Leader, machine);
            }
        }
        self.remove_detached_readers(machine);
    }

    fn on_local_read_request(&mut self, request: &Resync, now_ms: u64) {
        let local_requests = self.local_requests.get_or_insert_default();
        local_requests.add(request, now_ms);
    }

    fn has_local_readers(&self) -> bool {
        self.local_requests.is_some()
    }

    /// Proposes how many messages are lost. A stream does not know how many messages an entry had,
    /// so the leader counts those that are left.
    fn count_lost_messages(
        &self,
        replica: &mut QueueReplica,
        lost: &[u64],
        holes: &[(u64, Vec<Range<usize>>)],
    ) -> Result<(), Error> {
        let (mut log, _) = replica.log_and_outbox();
        let mut stream = log.stream().clone();
        for (index, entry_holes) in holes {
            stream.mark_byte_ranges_lost(*index, entry_holes);
        }
        let counts = stream.count_lost_messages(lost, |index| {
            log.entry_with_holes(index).map(|entry| entry.data)
        });
        log.finish()?;

        for count in counts {
            replica.submit_system_batch(encode_system_batch(&Command::MessagesLost(count)));
        }
        Ok(())
    }

    fn first_browsed_index(&self, machine: &dyn MessageMachine, range: BrowseRange) -> Option<u64> {
        let stream = &machine.expect_kind::<StreamMachine>().stream_index;
        let first_number = range.from.first_number(machine.message_number_range());
        let (index, _) = stream.search_start_for_offset(first_number.get())?;
        Some(index)
    }

    fn browse(&self, log: &mut dyn StreamLog, range: BrowseRange) -> BrowsedPage {
        browse::read_stream_part(log, range)
    }

    fn release_memory(&mut self) {
        self.decoded_entries = VecDeque::new();
        self.open_bundle = None;
        for reader in self.readers.values_mut() {
            reader.retained_bundle = None;
        }
    }
}

impl StreamReaders {
    /// Stops reading for a consumer, because the request with this number says that it reads on its
    /// own node. Ignores a request that a later one has overtaken.
    fn leave_to_follower(
        &mut self,
        id: ReaderId,
        request_number: u64,
        is_credit_only: bool,
        machine: &dyn MessageMachine,
    ) {
        if let Some(reader) = self.readers.get(&id)
            && reader.mode == ReadMode::Leader
        {
            if reader.last_request_number > request_number {
                return;
            }
            self.readers.remove(&id);
        }
        if id.is_attached(machine) {
            self.remote_readers
                .insert(id, request_number, is_credit_only);
        }
    }

    /// Applies one consumer's part of the session's request with this number: starts a reader at
    /// the requested offset, or gives an existing one more credit. Returns false if the request has
    /// no offset, or if the stream does not know the consumer.
    fn apply_request(
        &mut self,
        session: SessionId,
        number: u64,
        request: &ResyncConsumer,
        mode: ReadMode,
        machine: &dyn MessageMachine,
    ) -> bool {
        let consumer = request.consumer;
        let id = ReaderId { session, consumer };
        let Some(offset) = request.offset else {
            return false;
        };
        let Some(attach) = machine.base().attach_command(session, consumer) else {
            return false;
        };

        if let Some(reader) = self.readers.get_mut(&id) {
            // A reader that comes to the leader begins again, even if this replica has read for it
            // as a follower.
            let comes_to_leader = mode == ReadMode::Leader && reader.mode != ReadMode::Leader;
            let keeps_position = request.credit_only || number < reader.last_request_number;
            if keeps_position && !comes_to_leader {
                reader.update_credit(number, request);
                self.ready_sets[reader.ready_set_index]
                    .candidates
                    .insert(id);
                return true;
            }
        }

        let reader = Reader::new(id, mode, offset, number, request, attach);
        for ready_set in &mut self.ready_sets {
            ready_set.candidates.remove(&id);
        }
        self.ready_sets[reader.ready_set_index]
            .candidates
            .insert(id);
        self.readers.insert(id, reader);
        true
    }

    /// Removes what is kept for consumers that the stream no longer has. The sizes are compared
    /// first, so that most calls need no search.
    fn remove_detached_readers(&mut self, machine: &dyn MessageMachine) {
        if self.readers.len() as u64 > machine.stats().consumer_count {
            self.readers.retain(|id, _| id.is_attached(machine));
        }
        for ready_set in &mut self.ready_sets {
            if ready_set.last_served_consumers.len() > self.readers.len() {
                ready_set.last_served_consumers.retain(|&session, _| {
                    let mut readers = self.readers.range(ReaderId::range_of_session(session));
                    readers.next().is_some()
                });
            }
        }
    }

    /// Reads messages for readers that have credit, until the read budget is used up. Passes each
    /// effect to `deliver` with the message's publish payload, or with empty bytes if it delivers
    /// no message. Skips sessions on nodes for which `is_stalled` returns true.
    fn serve_readers(
        &mut self,
        log: &mut impl StreamLog,
        now_ms: u64,
        is_stalled: impl Fn(NodeId) -> bool,
        mut deliver: impl FnMut(Effect, Bytes),
    ) {
        self.admit_local_readers(log, now_ms, &mut deliver);
        self.remote_readers
            .send_due_notices(log.machine(), now_ms, &is_stalled, &mut deliver);

        let stream_end = log.stream().next_offset();
        if stream_end != self.stream_end_offset {
            self.stream_end_offset = stream_end;
            for (id, reader) in &self.readers {
                if reader.has_credit_and_messages(stream_end) {
                    self.ready_sets[reader.ready_set_index]
                        .candidates
                        .insert(*id);
                }
            }
        }

        let elapsed_ms =
            usize::try_from(now_ms.saturating_sub(self.drained_at_ms)).unwrap_or(usize::MAX);
        let drained_bytes = elapsed_ms.saturating_mul(READ_BYTES_PER_MS);
        self.recently_read_bytes = self.recently_read_bytes.saturating_sub(drained_bytes);
        self.drained_at_ms = now_ms;

        self.serve_ready_set(PLAIN_READY_SET, log, &is_stalled, &mut deliver);
        if self.may_serve_slow_readers {
            self.may_serve_slow_readers = false;
            // The actor limits the rate of time slices for the slow readers. So each slice has a
            // whole read budget, and what it reads does not count against other readers.
            let plain_read_bytes = std::mem::take(&mut self.recently_read_bytes);
            self.serve_ready_set(SLOW_READY_SET, log, &is_stalled, &mut deliver);
            self.recently_read_bytes = plain_read_bytes;
        } else {
            let slow_set = &mut self.ready_sets[SLOW_READY_SET];
            slow_set.has_waiting_reader = !slow_set.candidates.is_empty();
        }
    }

    /// Serves the plain or the slow readers, as `set_index` says, round-robin until none has
    /// anything to read or the read budget is used up.
    fn serve_ready_set(
        &mut self,
        set_index: usize,
        log: &mut impl StreamLog,
        is_stalled: impl Fn(NodeId) -> bool,
        mut deliver: impl FnMut(Effect, Bytes),
    ) {
        self.ready_sets[set_index].has_waiting_reader = false;
        // The readers that leave the set only for this call: they wait for a peer link or the disk.
        let mut waiting = Vec::new();
        while let Some(id) = self.ready_sets[set_index].next_candidate() {
            if is_stalled(id.session.node) {
                self.ready_sets[set_index].candidates.remove(&id);
                waiting.push(id);
                continue;
            }
            let wants_turn = self.prepare_turn(id, log.machine(), &mut deliver);
            if !wants_turn {
                self.ready_sets[set_index].candidates.remove(&id);
                continue;
            }
            if self.recently_read_bytes >= READ_BYTES_PER_MS {
                self.ready_sets[set_index].has_waiting_reader = true;
                break;
            }

            // The reader is taken out during its turn, so that both it and `self` can be changed.
            let reader = self.readers.remove(&id);
            let mut reader = reader.expect("only an existing reader wants a turn");
            let turn_end = self.run_reader_turn(&mut reader, log, &mut deliver);
            if reader.ready_set_index != set_index {
                self.ready_sets[set_index].candidates.remove(&id);
                self.ready_sets[reader.ready_set_index]
                    .candidates
                    .insert(id);
            } else if turn_end == TurnOutcome::AwaitsFetch {
                self.ready_sets[set_index].candidates.remove(&id);
                waiting.push(id);
            }

            // If its entry cannot be read, a local reader is sent to the leader. Any other is
            // dropped, and resumes with the next leader.
            if turn_end == TurnOutcome::Unreadable {
                reader.end_local_read(&mut deliver);
            }
            if turn_end != TurnOutcome::Unreadable || reader.mode == ReadMode::RedirectedToLeader {
                self.readers.insert(id, reader);
            }
            self.ready_sets[set_index].record_turn(id);
        }
        self.ready_sets[set_index].candidates.extend(waiting);
    }

    /// Returns whether the reader `id` has credit and messages to read. First sends the replies
    /// that need no reading, such as the answer to a drain, and removes the reader if its consumer
    /// is gone.
    fn prepare_turn(
        &mut self,
        id: ReaderId,
        machine: &dyn MessageMachine,
        deliver: &mut impl FnMut(Effect, Bytes),
    ) -> bool {
        let Some(reader) = self.readers.get_mut(&id) else {
            return false;
        };
        if let Some(granted) = reader.take_grant_reply(self.stream_end_offset) {
            let reply = unsolicited_reply(id.session, ReplyKind::Granted(granted));
            deliver(reply, Bytes::new());
        }
        // The session must see that a local reader has come to the end, also if the last messages
        // were not for it.
        if reader.mode == ReadMode::Local && reader.position >= self.stream_end_offset {
            reader.report_position(deliver);
        }

        if !id.is_attached(machine) {
            self.readers.remove(&id);
            return false;
        }
        reader.has_credit_and_messages(self.stream_end_offset)
    }

    /// Reads one reader's share of messages, and sends all that was read.
    fn run_reader_turn(
        &mut self,
        reader: &mut Reader,
        log: &mut impl StreamLog,
        deliver: &mut impl FnMut(Effect, Bytes),
    ) -> TurnOutcome {
        if let Some(kept) = reader.retained_bundle.take() {
            self.open_bundle = Some(kept.bundle);
        }
        let mut chunk = Chunk::default();
        let turn_end = self.read_and_deliver_entries(reader, &mut chunk, log, deliver);

        reader.retained_bundle = self.retain_large_bundle();
        self.send_chunk(reader, &mut chunk, deliver);
        reader.report_position_if_due(deliver);
        turn_end
    }

    /// Takes the open bundle if its decompressed sub-entry is too large to keep outside the node's
    /// budget. Returns it if the budget has room for it, and drops it otherwise.
    fn retain_large_bundle(&mut self) -> Option<Box<RetainedBundle>> {
        if self
            .open_bundle
            .as_ref()?
            .unpacker
            .cached_decompressed_bytes()
            <= SMALL_SUB_ENTRY_BYTES_MAX
        {
            return None;
        }
        let bundle = self.open_bundle.take()?;
        let budget = self.memory_budget.as_ref()?;
        let memory = budget.try_reserve(bundle.unpacker.memory_bytes())?;
        // Stream readers may only fill the first half of the budget. The rest stays for the
        // previews that let other queues deliver before the commit.
        if budget.used_bytes() > budget.limit_bytes() / 2 {
            return None;
        }
        Some(Box::new(RetainedBundle {
            bundle,
            _memory: memory,
        }))
    }

    /// Reads log entries for a reader and delivers their messages, until the reader has had its
    /// share or cannot go on. The caller sends what is left in `chunk`.
    fn read_and_deliver_entries(
        &mut self,
        reader: &mut Reader,
        chunk: &mut Chunk,
        log: &mut impl StreamLog,
        deliver: &mut impl FnMut(Effect, Bytes),
    ) -> TurnOutcome {
        let share = BYTES_PER_READER_TURN.max(2 * reader.chunk_bytes_max);
        let read_bytes_max = self.recently_read_bytes.saturating_add(share);
        let mut allowance = TurnByteBudget {
            used_bytes: 0,
            limit_bytes: BYTES_PER_READER_TURN,
        };
        let set_index = reader.ready_set_index;
        while self.recently_read_bytes < read_bytes_max && reader.ready_set_index == set_index {
            let stream = log.stream();
            if !reader.has_credit_and_messages(stream.next_offset()) {
                break;
            }
            let Some(mut cursor) = reader.find_entry_at_position(stream) else {
                break;
            };
            if stream.is_entry_lost(cursor.entry_index)
                && let Some(end_offset) =
                    end_offset_of_lost_entry(log, cursor.entry_index, cursor.first_offset)
            {
                reader.cursor = Some(EntryCursor {
                    end_offset,
                    ..cursor
                });
                reader.position = reader.position.max(end_offset);
                continue;
            }

            let is_in_memory =
                self.cache_position(cursor.entry_index).is_some() || log.fetch(cursor.entry_index);
            if !is_in_memory {
                return TurnOutcome::AwaitsFetch;
            }
            let Some(entry) = self.get_or_decode_entry(cursor.entry_index, reader, log) else {
                // The replica begins a repair of its log after this failed read.
                return TurnOutcome::Unreadable;
            };
            cursor.end_offset = cursor.first_offset + entry.message_count();
            reader.cursor = Some(cursor);
            reader.skip_old_messages(&entry, cursor);

            // An entry without matching messages also counts against the read budget.
            self.recently_read_bytes += MESSAGE_OVERHEAD_BYTES;
            if reader.chunk_bytes_max > 0 {
                let last_publish = log.stream().last_publish_offset();
                self.fill_chunks(reader, &entry, cursor, chunk, last_publish, deliver);
            } else {
                self.send_messages(reader, &entry, cursor, &mut allowance, deliver);
            }
        }
        TurnOutcome::Done
    }

    /// Sends the entry's messages one by one from the reader's position on. Stops at the end of the
    /// entry, when the reader's credit or its `allowance` of bytes is used up, or when the reader
    /// moves to the slow readers.
    fn send_messages(
        &mut self,
        reader: &mut Reader,
        entry: &DecodedEntry,
        cursor: EntryCursor,
        allowance: &mut TurnByteBudget,
        deliver: &mut impl FnMut(Effect, Bytes),
    ) {
        let set_index = reader.ready_set_index;
        while reader.position < cursor.end_offset
            && reader.has_credit()
            && allowance.used_bytes < allowance.limit_bytes
            && reader.ready_set_index == set_index
        {
            let cost = self.send_message(reader, entry, cursor, deliver);
            let unpacking_cost = match &mut self.open_bundle {
                Some(bundle) => std::mem::take(&mut bundle.unpacker.cost_bytes),
                None => 0,
            };
            // The limit is raised only once, or a turn would last for all sub-entries of the entry.
            if allowance.limit_bytes == BYTES_PER_READER_TURN {
                allowance.limit_bytes += unpacking_cost;
            } else {
                allowance.used_bytes += unpacking_cost;
            }
            allowance.used_bytes += cost;
            self.recently_read_bytes += cost + unpacking_cost;
        }
    }

    /// Sends the message at the reader's position, which is in `entry`, unless it is lost or does
    /// not match the filter. If the message is in a large sub-entry, moves an ordinary reader to
    /// the slow readers instead. Returns the cost in bytes, without that of decompressing.
    fn send_message(
        &mut self,
        reader: &mut Reader,
        entry: &DecodedEntry,
        cursor: EntryCursor,
        deliver: &mut impl FnMut(Effect, Bytes),
    ) -> usize {
        let offset = reader.position;
        let mut cost = MESSAGE_OVERHEAD_BYTES;
        let span = &entry.spans_from(offset - cursor.first_offset)[0];
        let span_first = cursor.first_offset + span.offsets_before;
        let span_end = cursor.first_offset + span.offsets_up_to_end();
        let is_lost = span.len == 0;
        if is_lost {
            reader.position = span_end;
            return cost;
        }

        let now_ms = self.drained_at_ms;
        let (payload, filter_value) = if is_bundle(&entry.payload[span.start_byte as usize..]) {
            let unpacker = unpacker_for_bundle(&mut self.open_bundle, entry, span);
            let nth = (offset - span_first) as u32;
            if reader.ready_set_index == PLAIN_READY_SET
                && unpacker.decompressed_bytes_of_entry_with(nth) > SMALL_SUB_ENTRY_BYTES_MAX
            {
                reader.ready_set_index = SLOW_READY_SET;
                return cost;
            }
            match unpacker.unpack_message(nth) {
                Ok((payload, filter_value)) => (payload, Some(filter_value)),
                Err(next_readable) => {
                    reader.position = span_end.min(span_first + u64::from(next_readable));
                    return cost;
                }
            }
        } else {
            (entry.message_payload(span), None)
        };

        let is_match = match &reader.filter {
            Some(filter) => filter.matches(&payload, filter_value, now_ms, &mut cost),
            None => true,
        };
        reader.position = offset + 1;
        cost += payload.len();
        if is_match {
            if reader.mode == ReadMode::Leader {
                self.unreported_delivery_count += 1;
            }
            let effect = reader.record_delivery(offset..offset + 1, payload.len());
            deliver(effect, payload);
        }
        cost
    }

    /// Where the entry at `index` is in the cache of decoded entries.
    fn cache_position(&self, index: u64) -> Option<usize> {
        self.decoded_entries
            .iter()
            .rposition(|entry| entry.index == index)
    }

    /// Returns the decoded entry at `index`, from the cache or from the log. Decoding counts
    /// against the read budget. `None` if the entry cannot be read.
    fn get_or_decode_entry(
        &mut self,
        index: u64,
        reader: &Reader,
        log: &mut impl StreamLog,
    ) -> Option<Arc<DecodedEntry>> {
        if let Some(position) = self.cache_position(index) {
            let entry = self.decoded_entries.remove(position)?;
            self.decoded_entries.push_back(entry.clone());
            return Some(entry);
        }

        let (time_ms, payload) = log.entry(index)?;
        let spans = log.stream().message_spans(index, &payload);
        let entry = Arc::new(DecodedEntry {
            index,
            time_ms,
            payload,
            spans,
        });
        if reader.chunk_bytes_max > 0 {
            // A reader of chunks pays only half: its messages are not parsed, and copying them is
            // counted separately.
            self.recently_read_bytes += entry.decode_cost_bytes() / 2;
        } else {
            self.recently_read_bytes += entry.decode_cost_bytes();
        }

        self.decoded_entries.push_back(entry.clone());
        let mut cached_bytes: usize = self
            .decoded_entries
            .iter()
            .map(|entry| entry.decode_cost_bytes())
            .sum();
        while cached_bytes > ENTRY_CACHE_BYTES_MAX && self.decoded_entries.len() > 1 {
            cached_bytes -= self.decoded_entries[0].decode_cost_bytes();
            self.decoded_entries.pop_front();
        }
        Some(entry)
    }
}

/// Returns the unpacker for the bundle in `span`. It is reused from `slot` if that has the same
/// bundle, and replaces the one in `slot` otherwise.
fn unpacker_for_bundle<'a>(
    slot: &'a mut Option<OpenBundle>,
    entry: &DecodedEntry,
    span: &PublishSpan,
) -> &'a mut Unpacker {
    let is_open = slot.as_ref().is_some_and(|open| {
        open.entry_index == entry.index && open.start_in_entry == span.start_byte
    });
    if !is_open {
        *slot = None;
    }
    let bundle = slot.get_or_insert_with(|| OpenBundle {
        entry_index: entry.index,
        start_in_entry: span.start_byte,
        unpacker: Unpacker::new(span.payload(&entry.payload)),
    });
    &mut bundle.unpacker
}

/// The offset after the messages of the lost entry at `index`, which begin at the offset `first`.
/// `None` if an entry that is needed to work this out cannot be read.
///
/// The stream only knows where a chunk of its index ends, so the messages of the chunk's later
/// entries are subtracted from that. If the chunk has several lost entries, the last of them is
/// taken to have had all missing messages.
pub(super) fn end_offset_of_lost_entry(
    log: &mut dyn StreamLog,
    index: u64,
    first: u64,
) -> Option<u64> {
    let stream = log.stream();
    let (later_entries, mut end) = stream.rest_of_chunk(index);
    if later_entries
        .iter()
        .any(|later| stream.is_entry_lost(*later))
    {
        return Some(first);
    }
    for later in later_entries {
        let (_, payload) = log.entry(later)?;
        let spans = log.stream().message_spans(later, &payload);
        end -= spans.last().map_or(0, PublishSpan::offsets_up_to_end);
    }
    Some(end)
}

/// Builds a message to a session that is not a reply to one of its commands.
fn unsolicited_reply(session: SessionId, kind: ReplyKind) -> Effect {
    Effect::Reply {
        session,
        seq: 0,
        reply: queue::Reply { kind: Some(kind) },
    }
}

impl ReaderId {
    /// The range that contains the ids of all readers of `session`.
    fn range_of_session(session: SessionId) -> RangeInclusive<Self> {
        let id = |consumer| Self { session, consumer };
        id(0)..=id(u32::MAX)
    }

    /// Whether the stream still has this reader's consumer.
    fn is_attached(self, machine: &dyn MessageMachine) -> bool {
        let attach = machine.base().attach_command(self.session, self.consumer);
        attach.is_some()
    }
}

impl Reader {
    /// Creates a reader at `offset`, with the credit from the session's request with this number.
    /// `attach` is the command that has started the consumer.
    fn new(
        id: ReaderId,
        mode: ReadMode,
        offset: u64,
        number: u64,
        request: &ResyncConsumer,
        attach: &Attach,
    ) -> Self {
        let filter = Filter::from_attach(attach);
        let is_slow = filter.as_deref().is_some_and(Filter::has_expressions);
        // A start time only counts until the first delivery.
        let start_timestamp_ms = match attach.from {
            Some(from) if request.next == 1 => from.not_before_ms,
            _ => 0,
        };
        Self {
            id,
            mode,
            ready_set_index: if is_slow {
                SLOW_READY_SET
            } else {
                PLAIN_READY_SET
            },
            chunk_bytes_max: attach.chunk_bytes as usize,
            next_delivery_id: request.next,
            delivery_id_max: request.delivery_max,
            link_credit_grant: request.grant,
            last_request_number: number,
            delivered_bytes: request.bytes,
            delivered_bytes_max: request.bytes_max,
            delivered_end_offset: offset,
            position: offset,
            reported_position: offset,
            cursor: None,
            start_timestamp_ms,
            filter,
            retained_bundle: None,
        }
    }

    /// Takes the credit from the session's request with this number. The session does not repeat
    /// credit that was confirmed, so a late copy of an older request must not reduce it.
    fn update_credit(&mut self, number: u64, request: &ResyncConsumer) {
        if request.grant.is_none() {
            self.delivery_id_max = self.delivery_id_max.max(request.delivery_max);
        } else if number > self.last_request_number {
            self.delivery_id_max = request.delivery_max;
            self.link_credit_grant = request.grant;
        }
        self.last_request_number = self.last_request_number.max(number);
        self.delivered_bytes_max = self.delivered_bytes_max.max(request.bytes_max);
    }

    /// If the reader has a start time, moves it past the messages of `entry` that are older.
    fn skip_old_messages(&mut self, entry: &DecodedEntry, cursor: EntryCursor) {
        if self.start_timestamp_ms == 0 {
            return;
        }
        let times = MessageTimestamps::from_entry(&entry.payload, entry.time_ms);
        let mut spans = entry.spans.iter();
        match spans
            .find(|span| times.timestamp_ms_at_offset(span.start_byte) >= self.start_timestamp_ms)
        {
            Some(span) => {
                self.position = self.position.max(cursor.first_offset + span.offsets_before);
                self.start_timestamp_ms = 0;
            }
            None => self.position = self.position.max(cursor.end_offset),
        }
    }

    /// Uses credit for a delivery of `len` bytes with the messages at these offsets, and returns
    /// the effect that makes the delivery.
    fn record_delivery(&mut self, offsets: Range<u64>, len: usize) -> Effect {
        let effect = Effect::Deliver {
            session: self.id.session,
            consumer: self.id.consumer,
            delivery_id: self.next_delivery_id,
            // For a stream, this field tells the session where the previous delivery has ended.
            get_seq: self.delivered_end_offset,
            number: MessageNumber(offsets.start),
            is_redelivered: false,
            is_early: false,
            consumer_annotations: None,
            acquired_count: 0,
            failed_count: 0,
            log_ref: LogRef::default(),
        };
        self.next_delivery_id += 1;
        self.delivered_bytes += len as u64;
        self.delivered_end_offset = offsets.end;
        self.reported_position = offsets.end;
        effect
    }

    /// Tells the session the reader's position, if its filter has skipped many messages.
    fn report_position_if_due(&mut self, deliver: &mut impl FnMut(Effect, Bytes)) {
        let skipped = self.position.saturating_sub(self.reported_position);
        if self.filter.is_some() && skipped >= REPORT_POSITION_AFTER_SKIPS {
            self.report_position(deliver);
        }
    }

    /// Tells the session the reader's position, unless it knows that already.
    fn report_position(&mut self, deliver: &mut impl FnMut(Effect, Bytes)) {
        if self.position <= self.reported_position {
            return;
        }
        self.reported_position = self.position;
        let passed = queue::ReaderPassed {
            consumer: self.id.consumer,
            next: self.next_delivery_id,
            offset: self.position,
        };
        let reply = unsolicited_reply(self.id.session, ReplyKind::ReaderPassed(passed));
        deliver(reply, Bytes::new());
    }

    /// Returns the answer to the latest grant of link credit, if one is due. A drain is only
    /// answered when its credit or the stream's messages have run out, and drops the unused credit.
    /// `stream_end` is the stream's next offset.
    fn take_grant_reply(&mut self, stream_end: u64) -> Option<queue::Granted> {
        let grant = self.link_credit_grant.as_mut()?;
        let is_answered = grant.echo == 0;
        if is_answered {
            return None;
        }

        let last_delivery = self.next_delivery_id.saturating_sub(1);
        let ready = stream_end.saturating_sub(self.position);
        if grant.drain {
            if last_delivery < grant.upto && ready > 0 {
                return None;
            }
            self.delivery_id_max = last_delivery;
        }
        Some(queue::Granted {
            consumer: grant.consumer,
            echo: std::mem::take(&mut grant.echo),
            last: last_delivery,
            ready,
        })
    }

    /// Whether the session accepts another delivery from this replica.
    fn has_credit(&self) -> bool {
        self.next_delivery_id <= self.delivery_id_max
            && self.delivered_bytes < self.delivered_bytes_max
            && self.mode != ReadMode::RedirectedToLeader
    }

    /// Whether the reader has credit, and the stream has messages from its position on.
    /// `stream_end` is the stream's next offset.
    fn has_credit_and_messages(&self, stream_end: u64) -> bool {
        self.has_credit() && self.position < stream_end
    }

    /// Finds the log entry with the message at the reader's position. If that is not the entry of
    /// the current cursor, the returned cursor's `end` is a placeholder until the entry is decoded.
    fn find_entry_at_position(&mut self, stream: &StreamIndex) -> Option<EntryCursor> {
        // Retention may have removed the messages at the reader's position.
        if self.position < stream.first_offset() {
            self.position = stream.first_offset();
            self.cursor = None;
        }

        if let Some(cursor) = self.cursor {
            if self.position < cursor.end_offset {
                return Some(cursor);
            }
            if let Some(entry_index) = stream.next_entry_with_messages(cursor.entry_index) {
                return Some(EntryCursor {
                    entry_index,
                    first_offset: cursor.end_offset,
                    end_offset: cursor.end_offset,
                });
            }
        }
        let (entry_index, first_offset) = stream.search_start_for_offset(self.position)?;
        Some(EntryCursor {
            entry_index,
            first_offset,
            end_offset: first_offset,
        })
    }
}

#[cfg(test)]
mod tests;

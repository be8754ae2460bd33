//! Delivers a stream's messages to its consumers. Runs on the leader, which knows each consumer's
//! position and credit. A follower does the same for [its own node's readers](local), until they
//! have caught up with it.
//!
//! This state is not replicated and needs no log entries. Each session knows the position of its
//! consumers and tells it to a new leader. Every delivery carries the offset at which the previous
//! one left off. So a session notices if it has missed a delivery, and asks the leader to go back.
//!
//! The sessions get messages in turn, and a session's consumers share its turns, so that one with
//! many slow filters does not starve the others. The amount that is read per millisecond is limited
//! for all of them together, so that they do not starve other queues on the same thread.
//!
//! A reader gets single messages, or else [chunks](chunks) of them.
//!
//! Readers with filter expressions, and those that have met a large sub-entry, stand in a line of
//! their own, which only moves when the shell gives it a turn. So neither other readers nor the
//! stream's commands, such as the end of the filter's own session, wait for them.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound::{Excluded, Unbounded};
use std::ops::Range;
use std::sync::Arc;
use std::task::Poll;

use bytes::Bytes;
use warren_cluster::NodeId;
use warren_cluster::group::Error;
use warren_directory::budget::{HeldMemory, NodeMemory};
use warren_machines::base::{BrowseFrom, BrowsedPart, Effect, LogRef, MessageMachine};
use warren_machines::stream::{Span, Stream, StreamMachine};
use warren_model::amqp10::filter::Expressions;
use warren_model::message;
use warren_model::message::bundle::Unpacker;
use warren_model::message::format::{is_bundle, with_sections};
use warren_proto::queue::reply::Kind as ReplyKind;
use warren_proto::queue::{self, Attach, Resync};
use warren_proto::record::{Command, MessageTimes, SessionId, system};

use self::chunks::Chunk;
use self::local::{Mode, Waiting};
use super::replica::QueueReplica;
use super::{Driver, browse};

mod chunks;
mod local;

/// How many bytes may be read per millisecond for all consumers together.
const BYTES_PER_MS: usize = 512 << 10;
/// How many bytes are read for one consumer before it is the next one's turn.
const READER_BYTES: usize = 64 << 10;
/// The cost of delivering a message or comparing it with a filter, in bytes, in addition to its
/// size.
const MESSAGE_COST: usize = 256;
/// The cost of finding each message in a log entry, in bytes, in addition to the entry's size.
const SPAN_COST: usize = 16;
/// The size limit for the cache of decoded entries, in bytes. Consumers at similar positions share
/// them. The latest entry always stays in the cache.
const DECODED_BYTES_MAX: usize = 4 << 20;

/// A sub-entry with more bytes than this is decompressed in the slow line, and kept only within the
/// node's budget.
const SUB_ENTRY_BYTES_MAX: usize = 256 << 10;

/// After a filter has skipped this many messages, the session is told the new position, so that a
/// new leader need not scan them again.
const SKIPPED_MIN: u64 = if cfg!(test) { 10 } else { 1_000 };

/// Read access to the log of the stream's group.
pub trait StreamLog {
    fn machine(&self) -> &dyn MessageMachine;

    /// Only for a stream's driver.
    fn stream(&self) -> &Stream {
        &self.machine().expect::<StreamMachine>().stream
    }

    /// Reads the log entry at `index`. Returns its time and its payload; `None` if the log does not
    /// contain it.
    fn entry(&mut self, index: u64) -> Option<(u64, Bytes)>;

    /// Whether the entry at `index` can be read without waiting for a disk. If not, it is fetched,
    /// and the queue works again when it is there.
    fn fetch(&mut self, _index: u64) -> bool {
        true
    }
}

/// A consumer's position in the log: the log entry at `index`, whose messages have the offsets
/// `first..end`.
#[derive(Clone, Copy, Debug)]
struct Cursor {
    index: u64,
    first: u64,
    end: u64,
}

/// A bundle with its entry's index and its place there.
type OpenBundle = ((u64, u32), Unpacker);

#[derive(Debug)]
struct Reader {
    key: Key,
    mode: Mode,
    /// Its index in [`Readers::lines`].
    line: usize,
    /// See [`Attach::chunk_bytes`].
    chunk_bytes: usize,
    /// The number of the next delivery.
    next: u64,
    /// The number of the last delivery that the session has room for.
    delivery_max: u64,
    /// For a consumer with link credit: its latest grant, with `echo` 0 once it is answered.
    grant: Option<queue::Grant>,
    /// The number of the session's latest request for this reader.
    request: u64,
    /// The total size of all deliveries so far, in bytes. Delivery stops at `bytes_max`; the last
    /// delivery may exceed it.
    bytes: u64,
    bytes_max: u64,
    /// The offset after the last delivered message.
    from: u64,
    /// The offset of the next message to look at. Higher than `from` after messages that did not
    /// match the filter.
    position: u64,
    /// The reader's position as last reported to the session, by a delivery or by `ReaderPassed`.
    reported: u64,
    cursor: Option<Cursor>,
    /// The reader skips messages that are older than this time. Reset to 0 at the first message
    /// that is not older.
    not_before_ms: u64,
    filter: Option<Arc<Filter>>,
    /// The large sub-entry in which its last turn has ended. Without room in the budget, each turn
    /// decompresses that again.
    sub_entry: Option<Box<(OpenBundle, HeldMemory)>>,
}

#[derive(Debug)]
struct Filter {
    /// The filter values that match; empty: all.
    values: BTreeSet<Vec<u8>>,
    /// Whether messages without a filter value match as well.
    unfiltered: bool,
    expressions: Option<Expressions>,
}

impl Filter {
    fn of(attach: &Attach) -> Option<Arc<Self>> {
        let filter = Self {
            values: attach
                .filter
                .iter()
                .map(|value| value.clone().into_bytes())
                .collect(),
            unfiltered: attach.match_unfiltered,
            expressions: Expressions::parse(&attach.expressions),
        };
        (!filter.values.is_empty() || filter.expressions.is_some()).then(|| Arc::new(filter))
    }

    /// Whether the message in this publish payload matches. One from a bundle has its filter
    /// `value` beside it. Adds the work of the expressions to `cost`, in bytes.
    fn matches(
        &self,
        payload: &Bytes,
        value: Option<&[u8]>,
        now_ms: u64,
        cost: &mut usize,
    ) -> bool {
        if !self.values.is_empty()
            && !value.map_or_else(|| self.has_value_of(payload), |value| self.has_value(value))
        {
            return false;
        }
        let Some(expressions) = &self.expressions else {
            return true;
        };
        with_sections(payload, |sections, priority| {
            expressions.matches(sections, priority, now_ms, cost)
        }) == Some(true)
    }

    /// As in RabbitMQ, a missing value and an empty one are the same.
    fn has_value(&self, value: &[u8]) -> bool {
        self.values.contains(value) || (self.unfiltered && value.is_empty())
    }

    fn has_value_of(&self, payload: &Bytes) -> bool {
        self.has_value(
            message::filter_value(payload)
                .unwrap_or_default()
                .as_bytes(),
        )
    }
}

/// A decoded log entry.
struct DecodedEntry {
    index: u64,
    time_ms: u64,
    payload: Bytes,
    spans: Vec<Span>,
}

impl DecodedEntry {
    /// The cost of decoding the entry, in bytes.
    fn cost(&self) -> usize {
        self.payload.len() + self.spans.len() * SPAN_COST
    }

    /// The number of offsets that its messages take.
    fn len(&self) -> u64 {
        self.spans.last().map_or(0, Span::after)
    }

    /// The spans from the one that has its `nth` message on.
    fn spans_from(&self, nth: u64) -> &[Span] {
        &self.spans[self.spans.partition_point(|span| span.after() <= nth)..]
    }

    /// Returns a span's publish payload. A small one is copied, so that it does not keep the whole
    /// entry in memory.
    fn message(&self, span: &Span) -> Bytes {
        let payload = span.payload(&self.payload);
        if payload.len().saturating_mul(4) < self.payload.len() {
            Bytes::copy_from_slice(&payload)
        } else {
            payload
        }
    }
}

/// Identifies a reader: its session, and its consumer id in that session.
type Key = (SessionId, u32);

/// Readers that take turns.
#[derive(Default)]
struct Line {
    /// The readers that might have something to read.
    candidates: BTreeSet<Key>,
    /// The session that had the last turn, and the consumer that had each session's last turn.
    last_session: Option<SessionId>,
    last_consumers: BTreeMap<SessionId, u32>,
    /// Whether a reader may have more to read, and needs nothing but a turn for that.
    continues: bool,
}

impl Line {
    /// The reader whose turn it is.
    fn next_candidate(&self) -> Option<Key> {
        let after = |key: Option<Key>| self.candidates.range((Excluded(key?), Unbounded)).next();
        let first = after(self.last_session.map(|session| (session, u32::MAX)))
            .or_else(|| self.candidates.first())?;
        let next = after(
            self.last_consumers
                .get(&first.0)
                .map(|last| (first.0, *last)),
        );
        Some(*next.filter(|next| next.0 == first.0).unwrap_or(first))
    }
}

/// The indexes in [`Readers::lines`] of the ordinary readers, and of those that need the shell's
/// turns.
const PLAIN: usize = 0;
const SLOW: usize = 1;

/// The consumers for which a stream's replica reads, with their positions and credit.
#[derive(Default)]
pub(super) struct Readers {
    readers: BTreeMap<Key, Reader>,
    lines: [Line; 2],
    /// `None` until a session of this node has asked to read here.
    waiting: Option<Waiting>,
    /// Whether the next call of [`Readers::deliver`] serves the slow line too.
    has_slow_turn: bool,
    /// Cache of decoded entries; the most recently used one is last.
    decoded: VecDeque<Arc<DecodedEntry>>,
    /// The bundle that single messages were last read from.
    unpacker: Option<OpenBundle>,
    /// For [`Reader::sub_entry`].
    budget: Option<NodeMemory>,
    /// The number of messages that were delivered since the outbox was last told. Sessions count
    /// those of local reads.
    delivered: u64,
    /// The rate limiter's leaky bucket: bytes read, drained by [`BYTES_PER_MS`] per millisecond, as
    /// of `read_ms`.
    read: usize,
    read_ms: u64,
    /// The stream's next offset at the last call of [`Readers::deliver`], to detect new messages.
    known_next: u64,
}

impl Driver for Readers {
    fn work(&mut self, replica: &mut QueueReplica, now_ms: u64) -> Result<bool, Error> {
        if !replica.awaits_losses() {
            self.budget
                .get_or_insert_with(|| replica.previews().clone());
            let (mut log, outbox, term) = replica.log_and_outbox();
            let stalled = outbox.stalled();
            let is_stalled = |node| stalled.contains(&node);
            self.deliver(&mut log, now_ms, is_stalled, |effect, payload| {
                outbox.add_stream_delivery(effect, term, payload)
            });
            outbox.stream_deliveries += std::mem::take(&mut self.delivered);
            log.end()?;
        }
        Ok(false)
    }

    fn next_wake_ms(&self, _: &dyn MessageMachine, now_ms: u64) -> Option<u64> {
        self.lines[PLAIN].continues.then_some(now_ms)
    }

    fn has_state(&self) -> bool {
        self.readers
            .values()
            .any(|reader| reader.mode != Mode::Ended)
    }

    fn awaits_turn(&self) -> bool {
        self.lines[SLOW].continues
    }

    fn begin_turn(&mut self) {
        self.has_slow_turn = true;
        self.lines[SLOW].continues = false;
    }

    /// Applies a session's request: sets the position and credit of its readers.
    fn on_resync(&mut self, request: &Resync, machine: &dyn MessageMachine) {
        for asked in &request.consumers {
            self.grant(
                (request.session(), request.number),
                asked,
                Mode::Leader,
                machine,
            );
        }
        self.forget_detached(machine);
    }

    fn read_locally(&mut self, request: &Resync, now_ms: u64) {
        self.waiting.get_or_insert_default().add(request, now_ms);
    }

    fn is_local(&self) -> bool {
        self.waiting.is_some()
    }

    /// A stream does not know how many messages an entry had, so the leader counts those that are
    /// left.
    fn count_losses(
        &self,
        replica: &mut QueueReplica,
        lost: &[u64],
        holes: &[(u64, Vec<Range<usize>>)],
    ) -> Result<(), Error> {
        let (mut log, ..) = replica.log_and_outbox();
        let mut stream = log.stream().clone();
        holes
            .iter()
            .for_each(|(entry, holes)| stream.mark_holes(*entry, holes));
        let counts = stream.count_missing(lost, |index| Some(log.entry_with_holes(index)?.data));
        log.end()?;
        counts
            .into_iter()
            .for_each(|count| replica.submit(system(&Command::MessagesLost(count))));
        Ok(())
    }

    fn first_entry(&self, machine: &dyn MessageMachine, from: BrowseFrom) -> Option<u64> {
        let found = machine
            .expect::<StreamMachine>()
            .stream
            .entry_before(from.start(machine.numbers()));
        found.map(|(index, _)| index)
    }

    fn browse(&self, log: &mut dyn StreamLog, from: BrowseFrom) -> BrowsedPart {
        browse::stream(log, from)
    }

    fn release_memory(&mut self) {
        (self.decoded, self.unpacker) = Default::default();
        self.readers
            .values_mut()
            .for_each(|reader| reader.sub_entry = None);
    }
}

impl Readers {
    /// Applies one consumer's part of the request with this number. Returns false if the stream
    /// does not know the consumer.
    fn grant(
        &mut self,
        (session, number): (SessionId, u64),
        asked: &queue::ResyncConsumer,
        mode: Mode,
        machine: &dyn MessageMachine,
    ) -> bool {
        let key = (session, asked.consumer);
        let (Some(offset), Some(attach)) = (
            asked.offset,
            machine.base().attached(session, asked.consumer),
        ) else {
            return false;
        };
        // A reader that comes to the leader begins again, even if this replica has read for it as a
        // follower.
        let known = self
            .readers
            .get_mut(&key)
            .filter(|reader| mode != Mode::Leader || reader.mode == mode);
        match known {
            // The session does not repeat credit that was confirmed, so a late copy of a request
            // must not undo that.
            Some(reader) if asked.credit_only || number < reader.request => {
                if asked.grant.is_none() {
                    reader.delivery_max = reader.delivery_max.max(asked.delivery_max);
                } else if number > reader.request {
                    reader.delivery_max = asked.delivery_max;
                    reader.grant = asked.grant;
                }
                reader.request = reader.request.max(number);
                reader.bytes_max = reader.bytes_max.max(asked.bytes_max);
            }
            _ => {
                let filter = Filter::of(attach);
                let reader = Reader {
                    key,
                    mode,
                    line: if filter
                        .as_ref()
                        .is_some_and(|filter| filter.expressions.is_some())
                    {
                        SLOW
                    } else {
                        PLAIN
                    },
                    chunk_bytes: attach.chunk_bytes as usize,
                    next: asked.next,
                    delivery_max: asked.delivery_max,
                    grant: asked.grant,
                    request: number,
                    bytes: asked.bytes,
                    bytes_max: asked.bytes_max,
                    from: offset,
                    position: offset,
                    reported: offset,
                    cursor: None,
                    not_before_ms: attach
                        .from
                        .filter(|_| asked.next == 1)
                        .map_or(0, |from| from.not_before_ms),
                    filter,
                    sub_entry: None,
                };
                self.lines
                    .iter_mut()
                    .for_each(|line| _ = line.candidates.remove(&key));
                self.readers.insert(key, reader);
            }
        }
        self.lines[self.readers[&key].line].candidates.insert(key);
        true
    }

    fn forget_detached(&mut self, machine: &dyn MessageMachine) {
        if self.readers.len() as u64 > machine.stats().consumers {
            self.readers.retain(|(session, consumer), _| {
                machine.base().attached(*session, *consumer).is_some()
            });
        }
        for line in self
            .lines
            .iter_mut()
            .filter(|line| line.last_consumers.len() > self.readers.len())
        {
            line.last_consumers.retain(|&session, _| {
                self.readers
                    .range((session, 0)..=(session, u32::MAX))
                    .next()
                    .is_some()
            });
        }
    }

    /// Reads messages for readers that have credit, within the limits of one turn. Passes each
    /// effect to `deliver` with the message's publish payload, or with empty bytes if it delivers
    /// no message. Skips sessions on nodes for which `is_stalled` returns true.
    fn deliver(
        &mut self,
        log: &mut impl StreamLog,
        now_ms: u64,
        is_stalled: impl Fn(NodeId) -> bool,
        mut deliver: impl FnMut(Effect, Bytes),
    ) {
        self.admit_local(log, now_ms, &mut deliver);
        let next = log.stream().next();
        if next != self.known_next {
            self.known_next = next;
            for (key, reader) in self
                .readers
                .iter()
                .filter(|(_, reader)| reader.may_read(next))
            {
                self.lines[reader.line].candidates.insert(*key);
            }
        }
        let passed = usize::try_from(now_ms.saturating_sub(self.read_ms)).unwrap_or(usize::MAX);
        self.read = self
            .read
            .saturating_sub(passed.saturating_mul(BYTES_PER_MS));
        self.read_ms = now_ms;
        self.serve_line(PLAIN, log, &is_stalled, &mut deliver);
        if std::mem::take(&mut self.has_slow_turn) {
            // The shell limits the rate of these turns, so each has a whole budget, and leaves no
            // debt to other readers.
            let read = std::mem::take(&mut self.read);
            self.serve_line(SLOW, log, &is_stalled, &mut deliver);
            self.read = read;
        } else {
            self.lines[SLOW].continues = !self.lines[SLOW].candidates.is_empty();
        }
    }

    /// Serves the readers of one line until the read budget is used up.
    fn serve_line(
        &mut self,
        line: usize,
        log: &mut impl StreamLog,
        is_stalled: impl Fn(NodeId) -> bool,
        mut deliver: impl FnMut(Effect, Bytes),
    ) {
        let next = self.known_next;
        self.lines[line].continues = false;
        let mut stalled = Vec::new();
        while let Some(key) = self.lines[line].next_candidate() {
            if is_stalled(key.0.node) {
                self.lines[line].candidates.remove(&key);
                stalled.push(key);
                continue;
            }
            let is_attached = log.machine().base().attached(key.0, key.1).is_some();
            if let Some(granted) = self
                .readers
                .get_mut(&key)
                .and_then(|reader| reader.finish_grant(next))
            {
                deliver(
                    unsolicited_reply(key.0, ReplyKind::Granted(granted)),
                    Bytes::new(),
                );
            }
            if let Some(reader) = self
                .readers
                .get_mut(&key)
                .filter(|reader| reader.position >= next)
            {
                reader.end_local_read(&mut deliver);
            }
            let reader = self
                .readers
                .get(&key)
                .filter(|reader| reader.may_read(next));
            if !is_attached || reader.is_none() {
                self.lines[line].candidates.remove(&key);
                if !is_attached {
                    self.readers.remove(&key);
                }
                continue;
            }
            if self.read >= BYTES_PER_MS {
                self.lines[line].continues = true;
                break;
            }
            let Some(mut reader) = self.readers.remove(&key) else {
                continue;
            };
            let mut chunk = Chunk::default();
            self.unpacker = reader
                .sub_entry
                .take()
                .map(|kept| kept.0)
                .or_else(|| self.unpacker.take());
            let served = self.serve(&mut reader, &mut chunk, log, &mut deliver);
            if let Some(open) = self
                .unpacker
                .take_if(|(_, unpacker)| unpacker.plain_bytes() > SUB_ENTRY_BYTES_MAX)
            {
                // Readers only fill the first half of the budget, so they cannot cost queues all of
                // their early deliveries.
                let take = |budget: &NodeMemory| {
                    budget
                        .take(open.1.memory())
                        .filter(|_| budget.used() <= budget.limit() / 2)
                };
                let held = self.budget.as_ref().and_then(take);
                reader.sub_entry = held.map(|held| Box::new((open, held)));
            }
            self.send_chunk(&mut reader, &mut chunk, &mut deliver);
            reader.report_position(&mut deliver);
            if reader.line != line {
                self.lines[line].candidates.remove(&key);
                self.lines[reader.line].candidates.insert(key);
            } else if served.is_pending() {
                self.lines[line].candidates.remove(&key);
                stalled.push(key);
            }
            if served == Poll::Ready(false) {
                reader.end_local_read(&mut deliver);
            }
            if served != Poll::Ready(false) || reader.mode == Mode::Ended {
                self.readers.insert(key, reader);
            }
            self.lines[line].last_session = Some(key.0);
            self.lines[line].last_consumers.insert(key.0, key.1);
        }
        self.lines[line].candidates.extend(stalled);
    }

    /// Gives a reader one turn. Returns false if the reader cannot continue, because the log lacks
    /// the next entry. Pending if that entry is being fetched. The caller sends what is left in
    /// `chunk`.
    fn serve(
        &mut self,
        reader: &mut Reader,
        chunk: &mut Chunk,
        log: &mut impl StreamLog,
        deliver: &mut impl FnMut(Effect, Bytes),
    ) -> Poll<bool> {
        let budget_end = self
            .read
            .saturating_add(READER_BYTES.max(2 * reader.chunk_bytes));
        // Delivers from a decoded entry even if decoding it has used up the budget: it may no
        // longer be cached at the next turn. Likewise, a reader gets as many bytes from a sub-entry
        // as it has cost to decompress that.
        let mut sent = 0;
        let mut sent_max = READER_BYTES;
        let line = reader.line;
        while self.read < budget_end && reader.line == line {
            let stream = log.stream();
            if !reader.may_read(stream.next()) {
                return Poll::Ready(true);
            }
            let Some(cursor) = reader.find(stream) else {
                return Poll::Ready(true);
            };
            if stream.is_lost(cursor.index)
                && let Some(end) = end_of_lost(log, cursor.index, cursor.first)
            {
                reader.cursor = Some(Cursor { end, ..cursor });
                reader.position = reader.position.max(end);
                continue;
            }
            if !self
                .decoded
                .iter()
                .rev()
                .any(|decoded| decoded.index == cursor.index)
                && !log.fetch(cursor.index)
            {
                return Poll::Pending;
            }
            let Some(decoded) = self.decode(cursor.index, reader, log) else {
                // The replica repairs its log, and the reader resumes with the next leader.
                return Poll::Ready(false);
            };
            let cursor = Cursor {
                end: cursor.first + decoded.len(),
                ..cursor
            };
            reader.cursor = Some(cursor);
            if reader.not_before_ms > 0 {
                let times = MessageTimes::of(&decoded.payload, decoded.time_ms);
                let wanted = decoded
                    .spans
                    .iter()
                    .find(|span| times.at(span.start) >= reader.not_before_ms);
                reader.position = reader
                    .position
                    .max(wanted.map_or(cursor.end, |span| cursor.first + span.before));
                if wanted.is_some() {
                    reader.not_before_ms = 0;
                }
            }
            // An entry without matching messages also counts against the read budget.
            self.read += MESSAGE_COST;
            if reader.chunk_bytes > 0 {
                self.fill_chunks(
                    reader,
                    (&decoded, cursor),
                    (chunk, log.stream().last()),
                    deliver,
                );
                continue;
            }
            while reader.position < cursor.end
                && reader.has_credit()
                && sent < sent_max
                && reader.line == line
            {
                let cost = self.send_message(reader, &decoded, cursor, deliver);
                let unpacking = self
                    .unpacker
                    .as_mut()
                    .map_or(0, |(_, unpacker)| std::mem::take(&mut unpacker.cost));
                // Only once, or a turn would last for all sub-entries of the log entry.
                if sent_max == READER_BYTES {
                    sent_max += unpacking;
                } else {
                    sent += unpacking;
                }
                sent += cost;
                self.read = self.read + cost + unpacking;
            }
        }
        Poll::Ready(true)
    }

    /// Sends the message at the reader's position, which is in this entry, unless it is lost or
    /// does not match. Returns the cost of that in bytes, without [`Unpacker::cost`]. May move the
    /// reader to the slow line instead.
    fn send_message(
        &mut self,
        reader: &mut Reader,
        decoded: &DecodedEntry,
        cursor: Cursor,
        deliver: &mut impl FnMut(Effect, Bytes),
    ) -> usize {
        let seq = reader.position;
        let mut cost = MESSAGE_COST;
        let span = &decoded.spans_from(seq - cursor.first)[0];
        let first = cursor.first + span.before;
        let end = cursor.first + span.after();
        let found = if span.len == 0 {
            Err(u32::MAX)
        } else if is_bundle(&decoded.payload[span.start as usize..]) {
            let place = (cursor.index, span.start);
            self.unpacker.take_if(|(known, _)| *known != place);
            let (_, unpacker) = self
                .unpacker
                .get_or_insert_with(|| (place, Unpacker::new(span.payload(&decoded.payload))));
            let nth = (seq - first) as u32;
            if reader.line == PLAIN && unpacker.plain_bytes_around(nth) > SUB_ENTRY_BYTES_MAX {
                reader.line = SLOW;
                return cost;
            }
            unpacker.message(nth).map(|(payload, value)| {
                let is_match = reader.matches(&payload, Some(value), self.read_ms, &mut cost);
                (payload, is_match)
            })
        } else {
            let payload = decoded.message(span);
            let is_match = reader.matches(&payload, None, self.read_ms, &mut cost);
            Ok((payload, is_match))
        };
        match found {
            Err(next) => reader.position = end.min(first + u64::from(next)),
            Ok((payload, is_match)) => {
                reader.position = seq + 1;
                cost += payload.len();
                if is_match {
                    self.delivered += u64::from(reader.mode == Mode::Leader);
                    deliver(reader.delivery(seq..seq + 1, payload.len()), payload);
                }
            }
        }
        cost
    }

    fn decode(
        &mut self,
        index: u64,
        reader: &Reader,
        log: &mut impl StreamLog,
    ) -> Option<Arc<DecodedEntry>> {
        if let Some(at) = self
            .decoded
            .iter()
            .rposition(|decoded| decoded.index == index)
        {
            let decoded = self.decoded.remove(at)?;
            self.decoded.push_back(decoded.clone());
            return Some(decoded);
        }
        let (time_ms, payload) = log.entry(index)?;
        let spans = log.stream().message_spans(index, &payload);
        let decoded = Arc::new(DecodedEntry {
            index,
            time_ms,
            payload,
            spans,
        });
        // For chunks, nothing looks into the messages, and what is copied counts by itself.
        self.read += decoded.cost() / if reader.chunk_bytes > 0 { 2 } else { 1 };
        self.decoded.push_back(decoded.clone());
        let mut bytes: usize = self.decoded.iter().map(|decoded| decoded.cost()).sum();
        while bytes > DECODED_BYTES_MAX
            && self.decoded.len() > 1
            && let Some(oldest) = self.decoded.pop_front()
        {
            bytes -= oldest.cost();
        }
        Some(decoded)
    }
}

/// The offset after the messages of the lost entry at `index`, which begin at `first`. If its chunk
/// has further lost entries, the last of them is taken to have had all missing messages.
pub(super) fn end_of_lost(log: &mut dyn StreamLog, index: u64, first: u64) -> Option<u64> {
    let stream = log.stream();
    let (rest, mut end) = stream.rest_of_chunk(index);
    if rest.iter().any(|later| stream.is_lost(*later)) {
        return Some(first);
    }
    for later in rest {
        let (_, payload) = log.entry(later)?;
        end -= log
            .stream()
            .message_spans(later, &payload)
            .last()
            .map_or(0, Span::after);
    }
    Some(end)
}

/// A message to a session that is not a reply to a command.
fn unsolicited_reply(session: SessionId, kind: ReplyKind) -> Effect {
    Effect::Reply {
        session,
        seq: 0,
        reply: queue::Reply { kind: Some(kind) },
    }
}

impl Reader {
    fn matches(
        &self,
        payload: &Bytes,
        value: Option<&[u8]>,
        now_ms: u64,
        cost: &mut usize,
    ) -> bool {
        self.filter
            .as_ref()
            .is_none_or(|filter| filter.matches(payload, value, now_ms, cost))
    }

    /// Uses credit for a delivery of `len` bytes with the messages at these offsets.
    fn delivery(&mut self, offsets: Range<u64>, len: usize) -> Effect {
        let effect = Effect::Deliver {
            session: self.key.0,
            consumer: self.key.1,
            delivery_id: self.next,
            get_seq: self.from,
            seq: offsets.start,
            redelivered: false,
            is_early: false,
            modified: None,
            acquired: 0,
            failed: 0,
            log_ref: LogRef::default(),
        };
        self.next += 1;
        self.bytes += len as u64;
        self.from = offsets.end;
        self.reported = offsets.end;
        effect
    }

    /// Tells the session if a filter has skipped many messages.
    fn report_position(&mut self, deliver: &mut impl FnMut(Effect, Bytes)) {
        if self.filter.is_some() && self.position.saturating_sub(self.reported) >= SKIPPED_MIN {
            self.reported = self.position;
            let passed = queue::ReaderPassed {
                consumer: self.key.1,
                next: self.next,
                offset: self.position,
            };
            deliver(
                unsolicited_reply(self.key.0, ReplyKind::ReaderPassed(passed)),
                Bytes::new(),
            );
        }
    }

    /// Returns the answer to the latest grant if it is due. A drain then drops the unused credit.
    /// `next` is the stream's next offset.
    fn finish_grant(&mut self, next: u64) -> Option<queue::Granted> {
        let grant = self.grant.as_mut().filter(|grant| grant.echo > 0)?;
        let last = self.next.saturating_sub(1);
        let ready = next.saturating_sub(self.position);
        if grant.drain {
            if last < grant.upto && ready > 0 {
                return None;
            }
            self.delivery_max = last;
        }
        Some(queue::Granted {
            consumer: grant.consumer,
            echo: std::mem::take(&mut grant.echo),
            last,
            ready,
        })
    }

    fn has_credit(&self) -> bool {
        self.next <= self.delivery_max && self.bytes < self.bytes_max && self.mode != Mode::Ended
    }

    /// Whether the reader has credit, and the stream has messages from its position on. `next` is
    /// the stream's next offset.
    fn may_read(&self, next: u64) -> bool {
        self.has_credit() && self.position < next
    }

    /// Finds the log entry with the message at the reader's position. If that is not the entry of
    /// the current cursor, the returned cursor's `end` is a placeholder until the entry is decoded.
    fn find(&mut self, stream: &Stream) -> Option<Cursor> {
        if self.position < stream.first() {
            self.position = stream.first();
            self.cursor = None;
        }
        let known = match self.cursor {
            Some(cursor) if self.position < cursor.end => Some(cursor),
            Some(cursor) => stream.entry_after(cursor.index).map(|index| Cursor {
                index,
                first: cursor.end,
                end: cursor.end,
            }),
            None => None,
        };
        known.or_else(|| {
            let (index, first) = stream.entry_before(self.position)?;
            let end = first;
            Some(Cursor { index, first, end })
        })
    }
}

#[cfg(test)]
mod tests;

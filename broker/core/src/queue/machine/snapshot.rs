//! Encodes and restores the machine's state: everything except the messages themselves. Machines in the same state
//! produce the same bytes. All integers are little-endian.
//!
//! ```text
//! snapshot = format:u16 version:u16 time_ms:u64 ended:u8 next_seq:u64 total:u64*10
//!            ended_sessions:u32 session* ready
//!            sessions:u32 (session last_seq:u64 is_receiver:u8 unfenced_term:u64)* ascending
//!            consumers:u32 (session:u32 cancelled:u8 last_id:u64 written:u64
//!                           len:u32 queue.Attach)*                                 in the order of attachment
//!            unacked:u64 (seq:u64 log_ref delivery:u64 session:u32 consumer:u32
//!                         acquired:u32 failed:u32)*                                ascending
//!            rotation:u32 consumer:u32*                                            next consumer first
//!            section*                                                              see sections.rs
//! session  = node:u64 incarnation:u64 id:u64
//! log_ref  = index:u64 offset:u32 len:u32
//! ready    = dense:u64 (index:u64 messages:u32 (offset:u32 len:u32)*)*             by log entry; index 0: tombstones,
//!                                                                                  without offset and len
//!            sparse:u64 (seq:u64 log_ref acquired:u32 failed:u32)*                 ascending
//! ```
//!
//! Sessions and consumers are referred to by their position in these lists. Consumer 0xffff_ffff stands for basic.get.
//! Chunks end at arbitrary bytes. The version and the time are those of the last applied entry.

use bytes::Bytes;
use prost::Message as _;
use warren_proto::queue::Attach;
use warren_proto::record::SessionId;
use warren_proto::version;

use super::consumers::Consumer;
use super::ready::{Level, Message};
use super::{Config, ENDED_SESSIONS_MAX, LogRef, QueueMachine, Session, Totals, Unacked};

mod sections;

const FORMAT: u16 = 3;
const CHUNK_LEN_MAX: usize = 1 << 20;
/// The highest number that a snapshot may contain. Real counters never get near it, and numbers that continue from it
/// cannot overflow.
const NUMBER_MAX: u64 = u64::MAX / 2;

/// Why bytes cannot be restored as a queue's snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The format is unknown: a newer build has written the snapshot, or the bytes are not a snapshot.
    #[error("queue snapshot has unknown format {0}")]
    Format(u16),
    /// A newer build has written the snapshot, with an entry version that this build does not know.
    #[error("queue snapshot is of version {0}")]
    Version(u16),
    /// The bytes end too early.
    #[error("queue snapshot is cut short")]
    Truncated,
    /// The named part of the snapshot contradicts itself or another part.
    #[error("queue snapshot holds impossible {0}")]
    Invalid(&'static str),
}

type Result<T> = std::result::Result<T, Error>;

struct Writer {
    chunks: Vec<Bytes>,
    tail: Vec<u8>,
}

impl Writer {
    fn bytes(&mut self, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            let (now, later) = bytes.split_at(bytes.len().min(CHUNK_LEN_MAX - self.tail.len()));
            self.tail.extend_from_slice(now);
            bytes = later;
            if self.tail.len() == CHUNK_LEN_MAX {
                self.chunks.push(Bytes::from(std::mem::take(&mut self.tail)));
            }
        }
    }

    fn u8(&mut self, value: u8) {
        self.bytes(&[value]);
    }

    fn u32(&mut self, value: u32) {
        self.bytes(&value.to_le_bytes());
    }

    fn u64(&mut self, value: u64) {
        self.bytes(&value.to_le_bytes());
    }

    fn count(&mut self, count: usize) {
        self.u32(u32::try_from(count).expect("sessions and consumers of one queue fit in 32 bits"));
    }

    fn session(&mut self, id: SessionId) {
        self.u64(id.node);
        self.u64(id.incarnation);
        self.u64(id.id);
    }

    fn log_ref(&mut self, log_ref: LogRef) {
        self.u64(log_ref.index);
        self.u32(log_ref.offset);
        self.u32(log_ref.len);
    }

    fn finish(mut self) -> Vec<Bytes> {
        if !self.tail.is_empty() {
            self.chunks.push(Bytes::from(self.tail));
        }
        self.chunks
    }
}

struct Reader<'a> {
    chunks: std::slice::Iter<'a, Bytes>,
    rest: &'a [u8],
}

impl Reader<'_> {
    fn fill(&mut self, mut out: &mut [u8]) -> Result<()> {
        while !out.is_empty() {
            if self.rest.is_empty() {
                self.rest = self.chunks.next().ok_or(Error::Truncated)?;
                continue;
            }
            let len = out.len().min(self.rest.len());
            let (now, later) = out.split_at_mut(len);
            now.copy_from_slice(&self.rest[..len]);
            self.rest = &self.rest[len..];
            out = later;
        }
        Ok(())
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N]> {
        let mut bytes = [0; N];
        self.fill(&mut bytes)?;
        Ok(bytes)
    }

    fn flag(&mut self) -> Result<bool> {
        match self.array()? {
            [0] => Ok(false),
            [1] => Ok(true),
            _ => Err(Error::Invalid("flag")),
        }
    }

    fn u32(&mut self) -> Result<u32> {
        Ok(u32::from_le_bytes(self.array()?))
    }

    fn u64(&mut self) -> Result<u64> {
        Ok(u64::from_le_bytes(self.array()?))
    }

    /// Reads a length and that many bytes. Checks the length against the remaining input before it allocates memory.
    fn blob(&mut self) -> Result<Vec<u8>> {
        let len = self.u32()? as usize;
        if len > self.left() {
            return Err(Error::Truncated);
        }
        let mut bytes = vec![0; len];
        self.fill(&mut bytes)?;
        Ok(bytes)
    }

    fn session(&mut self) -> Result<SessionId> {
        let id = SessionId { node: self.u64()?, incarnation: self.u64()?, id: self.u64()? };
        if id == SessionId::SYSTEM { Err(Error::Invalid("session")) } else { Ok(id) }
    }

    fn log_ref(&mut self) -> Result<LogRef> {
        Ok(LogRef { index: self.u64()?, offset: self.u32()?, len: self.u32()? })
    }

    /// The number of bytes that were not read yet.
    fn left(&self) -> usize {
        self.rest.len() + self.chunks.as_slice().iter().map(Bytes::len).sum::<usize>()
    }

    fn at_end(&self) -> bool {
        self.rest.is_empty() && self.chunks.as_slice().iter().all(Bytes::is_empty)
    }
}

/// Checks that each value is higher than the one before.
struct Ascending<T>(Option<T>);

impl<T: Copy + Ord> Ascending<T> {
    fn check(&mut self, value: T, what: &'static str) -> Result<()> {
        if self.0.replace(value).is_some_and(|before| before >= value) { Err(Error::Invalid(what)) } else { Ok(()) }
    }
}

impl Totals {
    fn to_array(self) -> [u64; 10] {
        let Self {
            published,
            delivered,
            got,
            redelivered,
            acked,
            discarded,
            requeued,
            over_delivery_limit,
            purged,
            malformed,
            ..
        } = self;
        [published, delivered, got, redelivered, acked, discarded, requeued, over_delivery_limit, purged, malformed]
    }

    fn from_array(totals: [u64; 10]) -> Self {
        let [
            published,
            delivered,
            got,
            redelivered,
            acked,
            discarded,
            requeued,
            over_delivery_limit,
            purged,
            malformed,
        ] = totals;
        Self {
            published,
            delivered,
            got,
            redelivered,
            acked,
            discarded,
            requeued,
            over_delivery_limit,
            purged,
            malformed,
            ..Self::default()
        }
    }
}

impl QueueMachine {
    /// Encodes the whole state, in chunks of at most 1 MiB.
    pub fn snapshot(&self) -> Vec<Bytes> {
        let mut out = Writer { chunks: Vec::new(), tail: Vec::new() };
        out.bytes(&FORMAT.to_le_bytes());
        out.bytes(&self.version.to_le_bytes());
        out.u64(self.now_ms);
        out.u8(u8::from(self.ended));
        let base = self.ready.levels().next().map(|(_, level)| level);
        out.u64(base.map_or(1, Level::next_seq));
        for total in self.totals.to_array() {
            out.u64(total);
        }
        out.count(self.ended_sessions.len());
        for session in &self.ended_sessions {
            out.session(*session);
        }
        base.into_iter().for_each(|level| write_level(level, &mut out));

        // Maps each session's slot to its position in the snapshot.
        let mut session_at = std::collections::BTreeMap::new();
        out.count(self.session_slots.len());
        for ((id, slot), at) in self.session_slots.iter().zip(0..) {
            session_at.insert(*slot, at);
            out.session(*id);
            let session = &self.sessions[*slot];
            out.u64(session.last_seq);
            out.u8(u8::from(session.is_receiver));
            out.u64(session.unfenced_term);
        }
        let mut consumer_at = std::collections::BTreeMap::from([(Unacked::GET, Unacked::GET)]);
        let consumers = self.consumers.in_order();
        out.count(consumers.len());
        for ((slot, consumer), at) in consumers.iter().zip(0..) {
            consumer_at.insert(*slot, at);
            out.u32(session_at[&consumer.session]);
            out.u8(u8::from(consumer.cancelled));
            out.u64(consumer.last_id);
            out.u64(consumer.written);
            let attach = consumer.attach.encode_to_vec();
            out.count(attach.len());
            out.bytes(&attach);
        }
        out.u64(self.unacked.len() as u64);
        for (seq, unacked) in self.unacked.iter() {
            out.u64(seq);
            out.log_ref(unacked.log_ref);
            out.u64(unacked.delivery);
            out.u32(session_at[&unacked.session]);
            out.u32(consumer_at[&unacked.consumer]);
            out.u32(unacked.acquired);
            out.u32(unacked.failed);
        }
        out.count(self.consumers.rotation_len());
        for slot in self.consumers.rotation() {
            out.u32(consumer_at[&slot]);
        }
        self.write_sections(&mut out, &session_at, &consumer_at);
        out.finish()
    }

    /// Restores the state that [`QueueMachine::snapshot`] has encoded. Log entries that [`QueueMachine::take_freed`]
    /// had not returned yet are not part of a snapshot.
    pub fn restore(config: Config, chunks: &[Bytes]) -> std::result::Result<Self, Error> {
        let mut reader = Reader { chunks: chunks.iter(), rest: &[] };
        let format = u16::from_le_bytes(reader.array()?);
        if format != FORMAT {
            return Err(Error::Format(format));
        }
        let version = u16::from_le_bytes(reader.array()?);
        match Self::read_state(config, version, reader) {
            // A snapshot from a newer build may have parts that this one cannot parse: report the version, not
            // corruption. If the state can be read, the group checks its version.
            Err(_) if version > version::LATEST => Err(Error::Version(version)),
            result => result,
        }
    }

    /// Reads everything after the version.
    fn read_state(config: Config, version: u16, mut reader: Reader<'_>) -> Result<Self> {
        let mut machine = Self::new(config);
        machine.version = version;
        machine.now_ms = reader.u64()?;
        machine.ended = reader.flag()?;
        machine.read_ready(&mut reader)?;
        let sessions = machine.read_sessions(&mut reader)?;
        let consumers = machine.read_consumers(&mut reader, &sessions)?;
        machine.read_unacked(&mut reader, &sessions, &consumers)?;
        let mut rotation = Vec::new();
        for _ in 0..reader.u32()? {
            rotation.push(*consumers.get(reader.u32()? as usize).ok_or(Error::Invalid("rotation"))?);
        }
        let active = machine.read_sections(&mut reader, &sessions, &consumers)?;
        if !reader.at_end() {
            return Err(Error::Invalid("end"));
        }
        if !machine.consumers.restore_active(active) {
            return Err(Error::Invalid("active consumer"));
        }
        if !rotation.into_iter().all(|slot| machine.consumers.restore_to_rotation(slot)) {
            return Err(Error::Invalid("rotation"));
        }
        machine.check_restored(&consumers)?;
        machine.initial_totals = machine.totals;
        Ok(machine)
    }

    fn read_ready(&mut self, reader: &mut Reader<'_>) -> Result<()> {
        let next_seq = reader.u64()?;
        let mut totals = [0; 10];
        for total in &mut totals {
            *total = reader.u64()?;
        }
        self.totals = Totals::from_array(totals);
        let ended_sessions = reader.u32()?;
        if ended_sessions as usize > ENDED_SESSIONS_MAX {
            return Err(Error::Invalid("ended sessions"));
        }
        for _ in 0..ended_sessions {
            self.ended_sessions.push_back(reader.session()?);
        }
        let default_priority = self.config.default_priority();
        self.read_level(reader, default_priority, next_seq)
    }

    /// Reads the ready messages of one priority.
    fn read_level(&mut self, reader: &mut Reader<'_>, priority: u8, next_seq: u64) -> Result<()> {
        const INVALID: Error = Error::Invalid("entry");
        let mut left = reader.u64()?;
        let dense_first = next_seq.checked_sub(left).ok_or(Error::Invalid("numbers"))?;
        if !self.ready.restore_level(priority, dense_first) {
            return Err(Error::Invalid("numbers"));
        }
        let mut last_index = None;
        // The number of tombstones is limited by the number of messages. Each message takes at least one byte of the
        // snapshot, so this bounds the memory that a damaged snapshot can claim.
        let mut tombstones_max = reader.left();
        let mut follows_tombstone = false;
        while left > 0 {
            let (index, messages) = (reader.u64()?, reader.u32()?);
            if messages == 0 {
                return Err(INVALID);
            }
            left = left.checked_sub(u64::from(messages)).ok_or(INVALID)?;
            if index == 0 {
                tombstones_max = tombstones_max.checked_sub(messages as usize).ok_or(INVALID)?;
                for _ in 0..messages {
                    if follows_tombstone || !self.ready.restore_tombstone(priority) {
                        return Err(INVALID);
                    }
                }
                follows_tombstone = true;
                continue;
            }
            // Log indexes must increase, but an index may repeat if tombstones lie between the entry's messages.
            if last_index >= Some(index.saturating_add(u64::from(follows_tombstone))) {
                return Err(INVALID);
            }
            last_index = Some(index);
            follows_tombstone = false;
            for _ in 0..messages {
                let log_ref = LogRef { index, offset: reader.u32()?, len: reader.u32()? };
                self.ready.push(log_ref, Some(priority));
            }
            self.live_entries.restore(index, messages);
        }
        let mut seqs = Ascending(None);
        for _ in 0..reader.u64()? {
            let seq = reader.u64()?;
            seqs.check(seq, "requeued message")?;
            if self.ready.priority(seq) != priority || !self.ready.was_delivered(seq) || !self.ready.is_valid_seq(seq) {
                return Err(Error::Invalid("requeued message"));
            }
            let message = Message { log_ref: reader.log_ref()?, acquired: reader.u32()?, failed: reader.u32()? };
            self.live_entries.restore(message.log_ref.index, 1);
            self.ready.requeue(seq, message);
        }
        if !self.ready.is_level_valid(priority) {
            return Err(INVALID);
        }
        Ok(())
    }

    /// Reads the sessions. Returns their slots, in the order of the snapshot.
    fn read_sessions(&mut self, reader: &mut Reader<'_>) -> Result<Vec<u32>> {
        let mut slots = Vec::new();
        let mut ids = Ascending(None);
        for _ in 0..reader.u32()? {
            let (id, last_seq) = (reader.session()?, reader.u64()?);
            ids.check(id, "session")?;
            let slot = self.sessions.insert(Session {
                last_seq,
                is_receiver: reader.flag()?,
                unfenced_term: reader.u64()?,
                ..Session::new(id)
            });
            self.session_slots.insert(id, slot);
            slots.push(slot);
        }
        Ok(slots)
    }

    /// Reads the consumers. Returns their slots, in the order of the snapshot.
    fn read_consumers(&mut self, reader: &mut Reader<'_>, sessions: &[u32]) -> Result<Vec<u32>> {
        const INVALID: Error = Error::Invalid("consumer");
        let mut slots = Vec::new();
        for _ in 0..reader.u32()? {
            let session = *sessions.get(reader.u32()? as usize).ok_or(INVALID)?;
            let (cancelled, last_id, written) = (reader.flag()?, reader.u64()?, reader.u64()?);
            let attach = Attach::decode(&*reader.blob()?).map_err(|_| INVALID)?;
            let number = attach.consumer;
            if number == 0
                || last_id > NUMBER_MAX
                || written > last_id
                || attach.is_suspended != (self.sessions[session].unfenced_term > 0)
                || !(cancelled || self.consumers.admits(attach.exclusive))
            {
                return Err(INVALID);
            }
            let mut consumer = Consumer::new(session, attach);
            (consumer.last_id, consumer.written, consumer.cancelled) = (last_id, written, cancelled);
            let slot = self.consumers.restore(consumer);
            if self.sessions[session].consumers.insert(number, slot).is_some() {
                return Err(INVALID);
            }
            slots.push(slot);
        }
        Ok(slots)
    }

    fn read_unacked(&mut self, reader: &mut Reader<'_>, sessions: &[u32], consumers: &[u32]) -> Result<()> {
        const INVALID: Error = Error::Invalid("unacked message");
        let mut seqs = Ascending(Some(0));
        for _ in 0..reader.u64()? {
            let (seq, log_ref, delivery) = (reader.u64()?, reader.log_ref()?, reader.u64()?);
            let (session, consumer) = (reader.u32()?, reader.u32()?);
            let (acquired, failed) = (reader.u32()?, reader.u32()?);
            seqs.check(seq, "unacked message")?;
            let session = *sessions.get(session as usize).ok_or(INVALID)?;
            let consumer = if consumer == Unacked::GET {
                Unacked::GET
            } else {
                let slot = *consumers.get(consumer as usize).ok_or(INVALID)?;
                let consumer = self.consumers.get_mut(slot);
                if consumer.session != session || delivery == 0 || delivery > consumer.last_id {
                    return Err(INVALID);
                }
                consumer.unsettled += 1;
                slot
            };
            let unacked = Unacked { log_ref, delivery, session, consumer, acquired, failed, delivered_ms: 0 };
            if !unacked.is_orphan() {
                self.live_entries.restore(log_ref.index, 1);
            }
            self.add_unacked(seq, unacked);
        }
        Ok(())
    }

    /// Checks the rules that involve several parts of the state.
    fn check_restored(&self, consumers: &[u32]) -> Result<()> {
        for (seq, _) in self.unacked.iter() {
            if !self.ready.is_valid_seq(seq) || !self.ready.was_delivered(seq) || self.ready.contains(seq) {
                return Err(Error::Invalid("unacked message"));
            }
        }
        let consumers = || consumers.iter().map(|slot| self.consumers.get(*slot));
        if consumers().any(|consumer| consumer.unsettled > consumer.last_id) {
            return Err(Error::Invalid("deliveries"));
        }
        if consumers().any(|consumer| consumer.cancelled && consumer.unsettled == 0) {
            return Err(Error::Invalid("cancelled consumer"));
        }
        if consumers().filter(|consumer| consumer.has_credit()).count() != self.consumers.rotation_len() {
            return Err(Error::Invalid("rotation"));
        }
        if self.consumers.any_credit() && !self.ready.is_empty() && !self.has_expired_left() && self.handover.is_none()
        {
            return Err(Error::Invalid("ready messages"));
        }
        let is_empty =
            self.unacked.is_empty() && self.ready.is_empty() && self.delayed.is_empty() && self.dead_letters.len() == 0;
        if self.ended && (self.consumers.len() > 0 || !is_empty) {
            return Err(Error::Invalid("deleted queue"));
        }
        Ok(())
    }
}

fn write_level(level: &Level, out: &mut Writer) {
    let index = |log_ref: Option<&LogRef>| log_ref.map_or(0, |log_ref| log_ref.index);
    let mut entries: Vec<(u64, u32)> = Vec::new();
    for log_ref in level.dense() {
        match entries.last_mut() {
            Some((last, messages)) if *last == index(log_ref) => *messages += 1,
            _ => entries.push((index(log_ref), 1)),
        }
    }
    out.u64(level.dense_span() as u64);
    let mut dense = level.dense();
    for (index, messages) in entries {
        out.u64(index);
        out.u32(messages);
        for log_ref in dense.by_ref().take(messages as usize).flatten() {
            out.u32(log_ref.offset);
            out.u32(log_ref.len);
        }
    }
    out.u64(level.sparse_len() as u64);
    for (seq, message) in level.sparse() {
        out.u64(seq);
        out.log_ref(message.log_ref);
        out.u32(message.acquired);
        out.u32(message.failed);
    }
}

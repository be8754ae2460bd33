//! Encodes and restores the machine's state: everything except the messages themselves. Machines in
//! the same state produce the same bytes. Chunks end at arbitrary bytes.
//!
//! ```text
//! snapshot = state (backup opened is_closed state)*       the queue, then its backup snapshots
//! state    = header sessions consumers rules rotation     see the functions that write them
//! ```
//!
//! The header begins with the format version, in this and all later builds. Values are in
//! [postcard's format](https://postcard.jamesmunns.com/wire-format), which has no names or tags:
//! the fields of the state's types, in their order, are part of the format. So a new field needs
//! `#[serde(skip)]`, and is written at the end of its part from the format version on that
//! introduces it.
//!
//! Counters and indexes that follow from the state are not stored, but rebuilt. The *slots* of
//! sessions and consumers, which are their indexes in the machine, differ between replicas. So a
//! snapshot refers to them by their position in its lists. In a restored machine, that position is
//! the slot.

use std::collections::BTreeMap;

use bytes::Bytes;
use postcard::{de_flavors, ser_flavors, ser_flavors::Flavor as _};
use prost::Message as _;
use serde::{Deserialize, Serialize};
use warren_proto::machine::RestoreError;
use warren_proto::queue::{Attach, Configure};
use warren_proto::record::{NumberRange, SessionId};
use warren_proto::version;

use super::backup::BackupSnapshot;
use super::consumers::Consumer;
use super::live_entries::LiveEntries;
use super::{Base, Config, ENDED_SESSIONS_MAX, MessageMachine, Rules, Session};

/// The size limit for one chunk of a snapshot, in bytes.
const CHUNK_LEN_MAX: usize = 1 << 20;
/// The highest number that a snapshot may contain. Real counters never get near it, and numbers
/// that continue from it cannot overflow.
pub const NUMBER_MAX: u64 = u64::MAX / 2;

/// Why bytes cannot be restored as a queue's snapshot.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The bytes end too early, or are not the encoding of the expected value.
    #[error("queue snapshot does not decode: {0}")]
    Encoding(#[from] postcard::Error),
    /// The named part of the snapshot contradicts itself or another part.
    #[error("queue snapshot holds impossible {0}")]
    Invalid(&'static str),
}

/// Checks a condition that the named part of a snapshot must fulfil.
///
/// # Errors
///
/// [`Error::Invalid`] with the name of the part, if `is_valid` is false.
pub fn ensure(is_valid: bool, part: &'static str) -> Result<(), Error> {
    if is_valid {
        Ok(())
    } else {
        Err(Error::Invalid(part))
    }
}

/// Whether the ranges ascend without overlapping, and none is empty.
pub(crate) fn are_ascending(ranges: &[NumberRange]) -> bool {
    let are_valid = ranges
        .iter()
        .all(|range| range.len > 0 && range.first <= NUMBER_MAX);
    are_valid && ranges.is_sorted_by(|one, next| one.first + u64::from(one.len) <= next.first)
}

/// Encodes the values of a snapshot, one after the other, into memory.
pub struct Writer(postcard::Serializer<ser_flavors::AllocVec>);

impl Writer {
    fn new() -> Self {
        let output = ser_flavors::AllocVec::new();
        Self(postcard::Serializer { output })
    }

    /// Appends a value, which [`Reader::take`] reads. A tuple is the same as its fields in order.
    pub fn put(&mut self, value: impl Serialize) {
        value.serialize(&mut self.0).expect("it writes to memory");
    }

    /// Appends a byte slice. The result is the same as with [`Writer::put`], but the bytes are
    /// copied at once and not one by one.
    pub fn put_bytes(&mut self, bytes: &[u8]) {
        serde::Serializer::serialize_bytes(&mut self.0, bytes).expect("it writes to memory");
    }

    /// Appends a list, which [`Reader::item`] reads: `Some` of each item and then `None`. So
    /// neither writer nor reader has to collect the items.
    pub fn list(&mut self, items: impl Iterator<Item = impl Serialize>) {
        for item in items {
            self.put(Some(item));
        }
        self.put(None::<()>);
    }

    /// Returns all that was written, cut into chunks.
    fn into_chunks(self) -> Vec<Bytes> {
        let bytes = self.0.output.finalize().expect("it writes to memory");
        // The boxed slice has no spare capacity.
        let whole = Bytes::from(bytes.into_boxed_slice());
        let chunks = whole.chunks(CHUNK_LEN_MAX);
        chunks.map(|chunk| whole.slice_ref(chunk)).collect()
    }
}

/// Decodes the values of a snapshot, in the order in which a [`Writer`] has encoded them.
pub struct Reader<'a>(postcard::Deserializer<'a, de_flavors::Slice<'a>>);

impl<'a> Reader<'a> {
    /// Reads the next value.
    ///
    /// # Errors
    ///
    /// If the next bytes are not the encoding of a `T`.
    pub fn take<T: Deserialize<'a>>(&mut self) -> postcard::Result<T> {
        T::deserialize(&mut self.0)
    }

    /// Reads the next item of a [`Writer::list`]; `None` at the end of the list.
    ///
    /// # Errors
    ///
    /// If the next bytes are neither an item nor the end of a list.
    pub fn item<T: Deserialize<'a>>(&mut self) -> postcard::Result<Option<T>> {
        self.take()
    }
}

/// Maps the slot of each session and consumer, which differs between replicas, to its position in
/// the snapshot's lists, which does not.
pub struct Positions {
    pub(crate) sessions: BTreeMap<u32, u32>,
    pub(crate) consumers: BTreeMap<u32, u32>,
}

/// A consumer as a snapshot stores it. The order of the fields is part of the format.
#[derive(Serialize, Deserialize)]
struct StoredConsumer<'a> {
    /// The position of the consumer's session in the snapshot.
    session: u32,
    /// The encoded [`Attach`].
    attach: &'a [u8],
    cancelled: bool,
    last_id: u64,
    written: u64,
}

/// Maps each of `slots` to its position among them, counted from 0.
fn positions(slots: impl Iterator<Item = u32>) -> BTreeMap<u32, u32> {
    slots.zip(0..).collect()
}

/// Encodes a machine and its backup snapshots.
pub(crate) fn write(machine: &(impl Rules + ?Sized)) -> Vec<Bytes> {
    let mut out = Writer::new();
    write_state(machine, &mut out);

    let backups = &machine.base().backups;
    out.put(backups.len());
    for (backup, snapshot) in backups {
        out.put((backup, snapshot.opened, snapshot.is_closed));
        write_state(&*snapshot.queue, &mut out);
    }
    out.into_chunks()
}

/// Restores a machine from what [`write()`] has encoded. `config` is the queue's declaration.
pub(crate) fn read<M: MessageMachine>(config: Config, chunks: &[Bytes]) -> Result<M, RestoreError> {
    let bytes = chunks.concat();
    let input = Reader(postcard::Deserializer::from_bytes(&bytes));
    let mut machine = M::new(config);
    match read_with_backups(&mut machine, input) {
        Ok(()) => Ok(machine),
        // A snapshot from a newer build may have parts that this one cannot parse: report the
        // version, not corruption. If the state can be read, the group checks its version.
        Err(_) if machine.base().version > version::LATEST => {
            Err(RestoreError::Version(machine.base().version))
        }
        Err(error) => Err(RestoreError::Damaged(error.to_string())),
    }
}

/// Reads a whole snapshot into an empty machine. No bytes may be left over.
fn read_with_backups<M: MessageMachine>(
    machine: &mut M,
    mut input: Reader<'_>,
) -> Result<(), Error> {
    read_state(machine, &mut input)?;
    ensure(machine.balance().adds_up(), "balance")?;

    let backup_count: usize = input.take()?;
    for _ in 0..backup_count {
        let (backup, opened, is_closed) = input.take()?;
        let mut queue = Box::new(M::new(machine.base().declared.clone()));
        read_state(&mut *queue, &mut input)?;
        let snapshot = BackupSnapshot {
            opened,
            is_closed,
            queue,
        };
        machine.base_mut().backups.insert(backup, snapshot);
    }

    let left_over = input.0.finalize()?;
    ensure(left_over.is_empty(), "end")
}

/// Writes one machine without its backup snapshots.
fn write_state(machine: &(impl Rules + ?Sized), out: &mut Writer) {
    let base = machine.base();
    base.write_header(out);
    let positions = base.write_sessions(out);
    machine.write_state(out, &positions);
    base.write_rotation(out, &positions);
}

/// Reads what [`write_state`] has written. The last part, the consumers' round-robin order, is read
/// when the machine's own `read_state` calls [`Base::finish_restore`].
fn read_state(machine: &mut impl Rules, input: &mut Reader<'_>) -> Result<(), Error> {
    let base = machine.base_mut();
    base.read_header(input)?;
    base.read_sessions(input)?;
    base.read_consumers(input)?;
    machine.read_state(input)?;

    let base = machine.base();
    let contents = machine.contents();
    let is_empty = contents.waiting() + contents.unacked == 0 && base.consumers.len() == 0;
    ensure(!base.ended || is_empty, "deleted queue")
}

impl Base {
    /// Finishes restoring a snapshot: reads the consumers' round-robin order, which follows the
    /// machine's own state, and recounts the messages in each log entry. `entries` yields log
    /// indexes, each with a number of the machine's messages in that entry. An index may repeat.
    /// The base adds the dead letters itself.
    ///
    /// # Errors
    ///
    /// If the snapshot does not decode, or contradicts itself.
    pub fn finish_restore(
        &mut self,
        input: &mut Reader<'_>,
        entries: impl Iterator<Item = (u64, u32)>,
    ) -> Result<(), Error> {
        self.read_rotation(input)?;
        let letters = self.dead_letters.entry_indexes().map(|index| (index, 1));
        let live_entries = LiveEntries::count(entries.chain(letters));
        self.live_entries = live_entries.ok_or(Error::Invalid("entry"))?;
        self.initial_totals = self.totals;
        Ok(())
    }

    /// Writes the snapshot's header: the state of the queue as a whole, such as its dead letters,
    /// totals and settings. The version and the time are those of the last applied entry.
    fn write_header(&self, out: &mut Writer) {
        out.put(self.version);
        out.put(self.now_ms);
        out.put(self.term);
        out.put(self.ended);
        out.put(&self.dead_letters);
        out.put(self.totals);
        out.put(self.losses);
        out.put(self.salvage_since);
        out.put(&self.received_origins);

        // The declared settings are not stored, because every replica knows them.
        let changed_settings = (self.config_version > 0)
            .then(|| self.config.to_proto(self.config_version).encode_to_vec());
        out.put(changed_settings);

        if self.version >= version::MESSAGE_GROUPS {
            self.recent_keys.write(out);
        }
        if self.version >= version::CLOCK_LAG {
            out.put(self.clock_lag);
        }
    }

    /// Reads and checks what [`Base::write_header`] has written.
    fn read_header(&mut self, input: &mut Reader<'_>) -> Result<(), Error> {
        self.version = input.take()?;
        self.now_ms = input.take()?;
        self.term = input.take()?;
        self.ended = input.take()?;
        self.dead_letters = input.take()?;
        self.dead_letters.finish_restore()?;
        self.totals = input.take()?;
        self.losses = input.take()?;
        self.salvage_since = input.take()?;
        self.received_origins = input.take()?;

        if let Some(encoded) = input.take::<Option<&[u8]>>()? {
            self.restore_settings(encoded)?;
        }
        if self.version >= version::MESSAGE_GROUPS {
            self.recent_keys.read(input)?;
        }
        if self.version >= version::CLOCK_LAG {
            self.clock_lag = input.take()?;
        }

        let losses = self.losses;
        ensure(losses.entries.max(losses.messages) <= NUMBER_MAX, "losses")?;
        ensure(
            self.received_origins.is_within_limits(),
            "received dead letters",
        )
    }

    /// Restores the settings in force from an encoded [`Configure`] command.
    fn restore_settings(&mut self, encoded: &[u8]) -> Result<(), Error> {
        const PART: &str = "settings";
        let configure = Configure::decode(encoded).map_err(|_| Error::Invalid(PART))?;
        ensure(configure.version > 0, PART)?;
        let config = self.config.changed_by(&configure);
        self.config = config.ok_or(Error::Invalid(PART))?;
        self.config_version = configure.version;
        Ok(())
    }

    /// Writes the sessions, and then their consumers in the order of attachment. Returns the
    /// positions at which it has written them.
    fn write_sessions(&self, out: &mut Writer) -> Positions {
        let session_slots = self.session_slots.values().copied();
        let session_positions = positions(session_slots.clone());
        out.put(&self.ended_sessions);
        out.put(&self.ended_with_node);
        out.list(session_slots.map(|slot| &self.sessions[slot]));

        // This loop writes the format of `Writer::list` by hand, because each item borrows a
        // temporary encoding of its `Attach` command.
        let consumers = self.consumers.in_order();
        for (_, consumer) in &consumers {
            out.put(Some(StoredConsumer {
                session: session_positions[&consumer.session],
                attach: &consumer.attach.encode_to_vec(),
                cancelled: consumer.cancelled,
                last_id: consumer.last_id,
                written: consumer.written,
            }));
        }
        out.put(None::<StoredConsumer<'_>>);

        Positions {
            sessions: session_positions,
            consumers: positions(consumers.iter().map(|(slot, _)| *slot)),
        }
    }

    /// Reads and checks the ended and the running sessions.
    fn read_sessions(&mut self, input: &mut Reader<'_>) -> Result<(), Error> {
        self.ended_sessions = input.take()?;
        self.ended_with_node = input.take()?;
        ensure(
            self.ended_sessions.len() <= ENDED_SESSIONS_MAX,
            "ended sessions",
        )?;
        for (node, session) in &self.ended_with_node {
            ensure(*node == session.node, "node")?;
        }

        while let Some(session) = input.item::<Session>()? {
            ensure(are_ascending(&session.refused), "refused publishes")?;
            let id = session.id;
            let slot = self.sessions.insert(session);
            let duplicate = self.session_slots.insert(id, slot);
            ensure(duplicate.is_none(), "session")?;
        }

        let mut ids = self
            .session_slots
            .keys()
            .chain(&self.ended_sessions)
            .chain(self.ended_with_node.values());
        ensure(ids.all(|id| *id != SessionId::SYSTEM), "session")
    }

    /// Reads the consumers. None may contradict itself, its session or another consumer.
    fn read_consumers(&mut self, input: &mut Reader<'_>) -> Result<(), Error> {
        const PART: &str = "consumer";
        while let Some(stored) = input.item::<StoredConsumer<'_>>()? {
            let attach = Attach::decode(stored.attach).map_err(|_| Error::Invalid(PART))?;
            let session = self.sessions.get_mut(stored.session);
            let session = session.ok_or(Error::Invalid(PART))?;
            let number = attach.consumer;
            ensure(number > 0, PART)?;
            ensure(
                (stored.written..=NUMBER_MAX).contains(&stored.last_id),
                PART,
            )?;
            ensure(
                stored.cancelled || self.consumers.admits(attach.exclusive),
                PART,
            )?;

            let mut consumer = Consumer::new(stored.session, attach);
            consumer.cancelled = stored.cancelled;
            consumer.last_id = stored.last_id;
            consumer.written = stored.written;
            let slot = self.consumers.insert(consumer);
            let duplicate = session.consumers.insert(number, slot);
            ensure(duplicate.is_none(), PART)?;
        }
        Ok(())
    }

    /// Writes the single active consumer, and the order in which the consumers with credit get the
    /// next messages.
    fn write_rotation(&self, out: &mut Writer, positions: &Positions) {
        let position = |slot| positions.consumers[&slot];
        out.put(self.consumers.active().map(position));
        out.list(self.consumers.rotation().map(position));
    }

    /// Reads what [`Base::write_rotation`] has written. The consumers' unsettled deliveries must be
    /// restored first, because their credit depends on these.
    fn read_rotation(&mut self, input: &mut Reader<'_>) -> Result<(), Error> {
        let active = input.take()?;
        let is_valid = self.consumers.restore_active(active);
        ensure(is_valid, "active consumer")?;
        while let Some(slot) = input.item()? {
            let is_valid = self.consumers.restore_to_rotation(slot);
            ensure(is_valid, "rotation")?;
        }

        let mut with_credit = 0;
        for (_, consumer) in self.consumers.in_order() {
            ensure(
                !consumer.cancelled || consumer.unsettled > 0,
                "cancelled consumer",
            )?;
            if consumer.has_credit() {
                with_credit += 1;
            }
        }
        ensure(with_credit == self.consumers.rotation_len(), "rotation")
    }
}

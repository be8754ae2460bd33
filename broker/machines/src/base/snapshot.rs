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
use std::convert::Infallible;

use bytes::Bytes;
use postcard::de_flavors;
use prost::Message as _;
use serde::{Deserialize, Serialize};
use warren_proto::machine::RestoreError;
use warren_proto::queue::{Attach, Configure};
use warren_proto::record::{NumberRange, SessionId};
use warren_proto::version;

use super::backup::BackupSnapshot;
use super::consumers::Consumer;
use super::live_entries::LiveEntries;
use super::{
    Base, Config, ConsumerSlot, MachineRules, MessageMachine, REMEMBERED_ENDED_SESSIONS_MAX,
    Session, SessionSlot,
};
use crate::base::slab::Slot;

/// The size limit for one chunk of a snapshot, in bytes.
const CHUNK_BYTES_MAX: usize = 1 << 20;
/// The highest value that a counter or message number in a valid snapshot may have. Real counters
/// never get near it, and counting on from it cannot overflow.
pub const COUNTER_VALUE_MAX: u64 = u64::MAX / 2;

/// Why bytes are not the encoding of the expected value.
type DecodeError = postcard::DeserializerError<postcard::UnexpectedEnd, Infallible>;

/// Why bytes cannot be restored as a queue's snapshot.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The bytes end too early, or are not the encoding of the expected value.
    #[error("queue snapshot does not decode: {0:?}")]
    Encoding(#[from] DecodeError),
    /// The named part of the snapshot contradicts itself or another part.
    #[error("queue snapshot holds impossible {0}")]
    Invalid(&'static str),
}

/// Checks a condition that the named part of a snapshot must fulfil.
///
/// # Errors
///
/// [`Error::Invalid`] with the name of the part, if `is_valid` is false.
pub fn ensure_valid(is_valid: bool, part: &'static str) -> Result<(), Error> {
    if is_valid {
        Ok(())
    } else {
        Err(Error::Invalid(part))
    }
}

/// Whether the ranges ascend without overlapping, and none is empty.
pub(crate) fn are_ranges_ascending(ranges: &[NumberRange]) -> bool {
    let are_valid = ranges
        .iter()
        .all(|range| range.len > 0 && range.first <= COUNTER_VALUE_MAX);
    are_valid && ranges.is_sorted_by(|one, next| one.first + u64::from(one.len) <= next.first)
}

/// Encodes the values of a snapshot, one after the other, into memory.
pub struct Writer(postcard::Serializer<Vec<u8>>);

impl Writer {
    fn new() -> Self {
        Self(postcard::Serializer::from_flavor(Vec::new()))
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

    /// Appends a list, which [`Reader::take_list_item`] reads: `Some` of each item and then `None`.
    /// So neither writer nor reader has to collect the items.
    pub fn put_list(&mut self, items: impl Iterator<Item = impl Serialize>) {
        for item in items {
            self.put(Some(item));
        }
        self.put(None::<()>);
    }

    /// Returns all that was written, cut into chunks.
    fn into_chunks(self) -> Vec<Bytes> {
        let bytes = self.0.finalize().expect("it writes to memory");
        // The boxed slice has no spare capacity.
        let whole = Bytes::from(bytes.into_boxed_slice());
        let chunks = whole.chunks(CHUNK_BYTES_MAX);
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
    pub fn take<T: Deserialize<'a>>(&mut self) -> Result<T, DecodeError> {
        T::deserialize(&mut self.0)
    }

    /// Reads the next item of a [`Writer::put_list`]; `None` at the end of the list.
    ///
    /// # Errors
    ///
    /// If the next bytes are neither an item nor the end of a list.
    pub fn take_list_item<T: Deserialize<'a>>(&mut self) -> Result<Option<T>, DecodeError> {
        self.take()
    }
}

/// Maps the slot of each session and consumer, which differs between replicas, to its position in
/// the snapshot's lists, which does not.
pub struct SlotPositions {
    pub(crate) sessions: BTreeMap<SessionSlot, u32>,
    pub(crate) consumers: BTreeMap<ConsumerSlot, u32>,
}

/// A consumer as a snapshot stores it. The order of the fields is part of the format.
#[derive(Serialize, Deserialize)]
struct StoredConsumer<'a> {
    /// The position of the consumer's session in the snapshot.
    session_position: u32,
    /// The encoded [`Attach`].
    encoded_attach: &'a [u8],
    is_cancelled: bool,
    last_delivery_id: u64,
    written_to_socket_count: u64,
}

/// Maps each of `slots` to its position among them, counted from 0.
fn positions_by_slot<Key: Ord>(slots: impl Iterator<Item = Key>) -> BTreeMap<Key, u32> {
    slots.zip(0..).collect()
}

/// Encodes a machine and its backup snapshots.
pub(crate) fn encode_machine(machine: &(impl MachineRules + ?Sized)) -> Vec<Bytes> {
    let mut out = Writer::new();
    write_state(machine, &mut out);

    let backups = &machine.base().backup_snapshots;
    out.put(backups.len());
    for (backup, snapshot) in backups {
        out.put((backup, snapshot.opened_at_index, snapshot.is_closed));
        write_state(&*snapshot.machine, &mut out);
    }
    out.into_chunks()
}

/// Restores a machine from what [`encode_machine()`] has encoded. `config` is the queue's
/// declaration.
pub(crate) fn decode_machine<M: MessageMachine>(
    config: Config,
    chunks: &[Bytes],
) -> Result<M, RestoreError> {
    let bytes = chunks.concat();
    let input = Reader(postcard::Deserializer::from_bytes(&bytes));
    let mut machine = M::new(config);
    match read_with_backups(&mut machine, input) {
        Ok(()) => Ok(machine),
        // A snapshot from a newer build may have parts that this one cannot parse: report the
        // version, not corruption. If the state can be read, the group checks its version.
        Err(_) if machine.base().format_version > version::LATEST => Err(
            RestoreError::UnsupportedVersion(machine.base().format_version),
        ),
        Err(error) => Err(RestoreError::Damaged(error.to_string())),
    }
}

/// Reads a whole snapshot into an empty machine. No bytes may be left over.
fn read_with_backups<M: MessageMachine>(
    machine: &mut M,
    mut input: Reader<'_>,
) -> Result<(), Error> {
    read_state(machine, &mut input)?;
    ensure_valid(machine.message_balance().adds_up(), "balance")?;

    let backup_count: usize = input.take()?;
    for _ in 0..backup_count {
        let (backup, opened_at_index, is_closed) = input.take()?;
        let mut queue = Box::new(M::new(machine.base().declared_config.clone()));
        read_state(&mut *queue, &mut input)?;
        let snapshot = BackupSnapshot {
            opened_at_index,
            is_closed,
            machine: queue,
        };
        machine.base_mut().backup_snapshots.insert(backup, snapshot);
    }

    let left_over = input.0.finalize()?;
    ensure_valid(left_over.is_empty(), "end")
}

/// Writes one machine without its backup snapshots.
fn write_state(machine: &(impl MachineRules + ?Sized), out: &mut Writer) {
    let base = machine.base();
    base.write_header(out);
    let positions = base.write_sessions_and_consumers(out);
    machine.write_state(out, &positions);
    base.write_delivery_order(out, &positions);
}

/// Reads what [`write_state`] has written. The last part, the consumers' round-robin order, is read
/// when the machine's own `read_state` calls [`Base::finish_restore`].
fn read_state(machine: &mut impl MachineRules, input: &mut Reader<'_>) -> Result<(), Error> {
    let base = machine.base_mut();
    base.read_header(input)?;
    base.read_sessions(input)?;
    base.read_consumers(input)?;
    machine.read_state(input)?;

    let base = machine.base();
    let contents = machine.message_stats();
    let is_empty = contents.ready_and_delayed_count() + contents.unacked_count == 0
        && base.consumers.visible_count() == 0;
    ensure_valid(!base.is_deleted || is_empty, "deleted queue")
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
        self.read_delivery_order(input)?;
        let letters = self.dead_letters.entry_indexes().map(|index| (index, 1));
        let live_entries = LiveEntries::from_message_counts(entries.chain(letters));
        self.live_entries = live_entries.ok_or(Error::Invalid("entry"))?;
        self.totals_at_replica_start = self.totals;
        Ok(())
    }

    /// Writes the snapshot's header: the state of the queue as a whole, such as its dead letters,
    /// totals and settings. The version and the time are those of the last applied entry.
    fn write_header(&self, out: &mut Writer) {
        out.put(self.format_version);
        out.put(self.now_ms);
        out.put(self.term);
        out.put(self.is_deleted);
        out.put(&self.dead_letters);
        out.put(self.totals);
        out.put(self.losses);
        out.put(self.salvage_start_index);
        out.put(&self.received_origins);

        // The declared settings are not stored, because every replica knows them.
        let changed_settings = (self.config_version > 0).then(|| {
            self.config
                .to_configure_command(self.config_version)
                .encode_to_vec()
        });
        out.put(changed_settings);

        if self.format_version >= version::MESSAGE_GROUPS {
            self.deduplication_caches.write_snapshot(out);
        }
        if self.format_version >= version::CLOCK_LAG {
            out.put(self.clock_lag);
        }
        if self.format_version >= version::OPERATOR_COMMANDS {
            out.put(self.totals.removed.of_later_reasons());
            out.put_list(self.dead_letters.moves());
        }
        if self.format_version >= version::KNOWN_DAMAGE && self.losses.is_any() {
            out.put(self.salvage_skipped_bytes);
            out.put(self.numbering_id);
        }
    }

    /// Reads and checks what [`Base::write_header`] has written.
    fn read_header(&mut self, input: &mut Reader<'_>) -> Result<(), Error> {
        self.format_version = input.take()?;
        self.now_ms = input.take()?;
        self.term = input.take()?;
        self.is_deleted = input.take()?;
        self.dead_letters = input.take()?;
        self.dead_letters.finish_restore()?;
        self.totals = input.take()?;
        self.losses = input.take()?;
        self.salvage_start_index = input.take()?;
        self.received_origins = input.take()?;

        if let Some(encoded) = input.take::<Option<&[u8]>>()? {
            self.restore_settings(encoded)?;
        }
        if self.format_version >= version::MESSAGE_GROUPS {
            self.deduplication_caches.read_snapshot(input)?;
        }
        if self.format_version >= version::CLOCK_LAG {
            self.clock_lag = input.take()?;
        }
        if self.format_version >= version::OPERATOR_COMMANDS {
            self.totals.removed.set_later_reasons(input.take()?);
            while let Some((number, operators_move)) = input.take_list_item()? {
                self.dead_letters.restore_move(number, operators_move)?;
            }
        }
        if self.format_version >= version::KNOWN_DAMAGE && self.losses.is_any() {
            self.salvage_skipped_bytes = input.take()?;
            self.numbering_id = input.take()?;
        }

        let losses = self.losses;
        ensure_valid(
            losses.entries.max(losses.messages) <= COUNTER_VALUE_MAX,
            "losses",
        )?;
        ensure_valid(
            self.received_origins.is_within_limits(),
            "received dead letters",
        )
    }

    /// Restores the settings in force from an encoded [`Configure`] command.
    fn restore_settings(&mut self, encoded: &[u8]) -> Result<(), Error> {
        const SNAPSHOT_PART: &str = "settings";
        let configure = Configure::decode(encoded).map_err(|_| Error::Invalid(SNAPSHOT_PART))?;
        ensure_valid(configure.version > 0, SNAPSHOT_PART)?;
        let config = self.config.with_settings_from(&configure);
        self.config = config.ok_or(Error::Invalid(SNAPSHOT_PART))?;
        self.config_version = configure.version;
        Ok(())
    }

    /// Writes the sessions, and then their consumers in the order of attachment. Returns the
    /// positions at which it has written them.
    fn write_sessions_and_consumers(&self, out: &mut Writer) -> SlotPositions {
        let session_slots = self.session_slots.values().copied();
        let session_positions = positions_by_slot(session_slots.clone());
        out.put(&self.ended_sessions);
        out.put(&self.newest_ended_by_node_down);
        out.put_list(session_slots.map(|slot| &self.sessions[slot]));

        // This loop writes the format of `Writer::put_list` by hand, because each item borrows a
        // temporary encoding of its `Attach` command.
        let consumers = self.consumers.in_attach_order();
        for (_, consumer) in &consumers {
            out.put(Some(StoredConsumer {
                session_position: session_positions[&consumer.session_slot],
                encoded_attach: &consumer.attach.encode_to_vec(),
                is_cancelled: consumer.is_cancelled,
                last_delivery_id: consumer.last_delivery_id,
                written_to_socket_count: consumer.written_to_socket_count,
            }));
        }
        out.put(None::<StoredConsumer<'_>>);

        SlotPositions {
            sessions: session_positions,
            consumers: positions_by_slot(consumers.iter().map(|(slot, _)| *slot)),
        }
    }

    /// Reads and checks the ended and the running sessions.
    fn read_sessions(&mut self, input: &mut Reader<'_>) -> Result<(), Error> {
        self.ended_sessions = input.take()?;
        self.newest_ended_by_node_down = input.take()?;
        ensure_valid(
            self.ended_sessions.len() <= REMEMBERED_ENDED_SESSIONS_MAX,
            "ended sessions",
        )?;
        for (node, session) in &self.newest_ended_by_node_down {
            ensure_valid(*node == session.node, "node")?;
        }

        while let Some(session) = input.take_list_item::<Session>()? {
            ensure_valid(
                are_ranges_ascending(&session.refused_seqs),
                "refused publishes",
            )?;
            let id = session.id;
            let slot = self.sessions.insert(session);
            let duplicate = self.session_slots.insert(id, slot);
            ensure_valid(duplicate.is_none(), "session")?;
        }

        let mut ids = self
            .session_slots
            .keys()
            .chain(&self.ended_sessions)
            .chain(self.newest_ended_by_node_down.values());
        ensure_valid(ids.all(|id| *id != SessionId::SYSTEM), "session")
    }

    /// Reads the consumers. None may contradict itself, its session or another consumer.
    fn read_consumers(&mut self, input: &mut Reader<'_>) -> Result<(), Error> {
        const SNAPSHOT_PART: &str = "consumer";
        while let Some(stored) = input.take_list_item::<StoredConsumer<'_>>()? {
            let attach =
                Attach::decode(stored.encoded_attach).map_err(|_| Error::Invalid(SNAPSHOT_PART))?;
            let session = self
                .sessions
                .get_mut(SessionSlot::restored(stored.session_position));
            let session = session.ok_or(Error::Invalid(SNAPSHOT_PART))?;
            let number = attach.consumer;
            ensure_valid(number > 0, SNAPSHOT_PART)?;
            ensure_valid(
                (stored.written_to_socket_count..=COUNTER_VALUE_MAX)
                    .contains(&stored.last_delivery_id),
                SNAPSHOT_PART,
            )?;
            ensure_valid(
                stored.is_cancelled || self.consumers.admits_new_consumer(attach.exclusive),
                SNAPSHOT_PART,
            )?;

            let mut consumer =
                Consumer::new(SessionSlot::restored(stored.session_position), attach);
            consumer.is_cancelled = stored.is_cancelled;
            consumer.last_delivery_id = stored.last_delivery_id;
            consumer.written_to_socket_count = stored.written_to_socket_count;
            let slot = self.consumers.insert(consumer);
            let duplicate = session.consumer_slots.insert(number, slot);
            ensure_valid(duplicate.is_none(), SNAPSHOT_PART)?;
        }
        Ok(())
    }

    /// Writes the single active consumer, and the order in which the consumers with credit get the
    /// next messages.
    fn write_delivery_order(&self, out: &mut Writer, positions: &SlotPositions) {
        let position = |slot| positions.consumers[&slot];
        out.put(self.consumers.single_active_slot().map(position));
        out.put_list(self.consumers.slots_in_delivery_order().map(position));
    }

    /// Reads what [`Base::write_delivery_order`] has written. The consumers' unsettled deliveries
    /// must be restored first, because their credit depends on these.
    fn read_delivery_order(&mut self, input: &mut Reader<'_>) -> Result<(), Error> {
        let active = input.take()?;
        let is_valid = self.consumers.restore_single_active(active);
        ensure_valid(is_valid, "active consumer")?;
        while let Some(slot) = input.take_list_item()? {
            let is_valid = self.consumers.restore_to_rotation(slot);
            ensure_valid(is_valid, "rotation")?;
        }

        let mut with_credit = 0;
        for (_, consumer) in self.consumers.in_attach_order() {
            ensure_valid(
                !consumer.is_cancelled || consumer.unsettled_count > 0,
                "cancelled consumer",
            )?;
            if consumer.has_credit() {
                with_credit += 1;
            }
        }
        ensure_valid(
            with_credit == self.consumers.with_credit_count(),
            "rotation",
        )
    }
}

//! Encodes and restores the machine's state: everything except the messages themselves. Machines in
//! the same state produce the same bytes. Chunks end at arbitrary bytes.
//!
//! ```text
//! snapshot = state (backup opened is_closed state)*            the queue, then the snapshots of backups
//! state    = header sessions consumers rules rotation          see the functions that write them
//! ```
//!
//! The header begins with the format version, in this and all later builds. Values are in
//! [postcard's format](https://postcard.jamesmunns.com/wire-format), which has no names or tags:
//! the fields of the state's types, in their order, are part of the format. So a new field needs
//! `#[serde(skip)]`, and is written at the end of its part from the format version on that
//! introduces it.
//!
//! Counters and indexes that follow from the state are not stored, but rebuilt. Slots differ
//! between replicas, so sessions and consumers are referred to by their position in their lists. In
//! a restored machine, that position is the slot.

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

const CHUNK_LEN_MAX: usize = 1 << 20;
/// The highest number that a snapshot may contain. Real counters never get near it, and numbers
/// that continue from it cannot overflow.
pub const NUMBER_MAX: u64 = u64::MAX / 2;

/// Why bytes cannot be restored as a queue's snapshot.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("queue snapshot does not decode: {0}")]
    Encoding(#[from] postcard::Error),
    /// The named part of the snapshot contradicts itself or another part.
    #[error("queue snapshot holds impossible {0}")]
    Invalid(&'static str),
}

/// Fails with the name of the part unless it is valid.
pub fn ensure(is_valid: bool, part: &'static str) -> Result<(), Error> {
    if is_valid {
        Ok(())
    } else {
        Err(Error::Invalid(part))
    }
}

/// Whether the ranges ascend without overlapping, and none is empty.
pub(crate) fn are_ascending(ranges: &[NumberRange]) -> bool {
    ranges
        .iter()
        .all(|range| range.len > 0 && range.first <= NUMBER_MAX)
        && ranges.is_sorted_by(|one, next| one.first + u64::from(one.len) <= next.first)
}

pub struct Writer(postcard::Serializer<ser_flavors::AllocVec>);

impl Writer {
    pub fn put(&mut self, value: impl Serialize) {
        value.serialize(&mut self.0).expect("it writes to memory");
    }

    /// Like [`Writer::put`], but copies the bytes at once.
    pub fn put_bytes(&mut self, bytes: &[u8]) {
        serde::Serializer::serialize_bytes(&mut self.0, bytes).expect("it writes to memory");
    }

    /// Writes `Some` of each item and then `None`, so that neither writer nor reader has to collect
    /// the items.
    pub fn list(&mut self, items: impl Iterator<Item = impl Serialize>) {
        items.for_each(|item| self.put(Some(item)));
        self.put(None::<()>);
    }
}

pub struct Reader<'a>(postcard::Deserializer<'a, de_flavors::Slice<'a>>);

impl<'a> Reader<'a> {
    pub fn take<T: Deserialize<'a>>(&mut self) -> postcard::Result<T> {
        T::deserialize(&mut self.0)
    }

    /// The next item of a [`Writer::list`]; `None` at its end.
    pub fn item<T: Deserialize<'a>>(&mut self) -> postcard::Result<Option<T>> {
        self.take()
    }
}

/// The position of each slot among `slots`.
fn positions(slots: impl Iterator<Item = u32>) -> BTreeMap<u32, u32> {
    slots.zip(0..).collect()
}

/// The position in a snapshot of each session and consumer, by its slot.
pub struct Positions {
    pub(crate) sessions: BTreeMap<u32, u32>,
    pub(crate) consumers: BTreeMap<u32, u32>,
}

pub(crate) fn write(machine: &(impl Rules + ?Sized)) -> Vec<Bytes> {
    let mut out = Writer(postcard::Serializer {
        output: ser_flavors::AllocVec::new(),
    });
    write_state(machine, &mut out);
    out.put(machine.base().backups.len());
    for (backup, snapshot) in &machine.base().backups {
        out.put((backup, snapshot.opened, snapshot.is_closed));
        write_state(&*snapshot.queue, &mut out);
    }
    let whole = Bytes::from(
        out.0
            .output
            .finalize()
            .expect("it writes to memory")
            .into_boxed_slice(),
    );
    whole
        .chunks(CHUNK_LEN_MAX)
        .map(|chunk| whole.slice_ref(chunk))
        .collect()
}

pub(crate) fn read<M: MessageMachine>(config: Config, chunks: &[Bytes]) -> Result<M, RestoreError> {
    let mut machine = M::new(config);
    match read_all(
        &mut machine,
        Reader(postcard::Deserializer::from_bytes(&chunks.concat())),
    ) {
        Ok(()) => Ok(machine),
        // A snapshot from a newer build may have parts that this one cannot parse: report the
        // version, not corruption. If the state can be read, the group checks its version.
        Err(_) if machine.base().version > version::LATEST => {
            Err(RestoreError::Version(machine.base().version))
        }
        Err(error) => Err(RestoreError::Damaged(error.to_string())),
    }
}

fn read_all<M: MessageMachine>(machine: &mut M, mut input: Reader<'_>) -> Result<(), Error> {
    read_state(machine, &mut input)?;
    ensure(machine.balance().adds_up(), "balance")?;
    for _ in 0..input.take::<usize>()? {
        let (backup, opened, is_closed) = input.take()?;
        let mut queue = Box::new(M::new(machine.base().declared.clone()));
        read_state(&mut *queue, &mut input)?;
        machine.base_mut().backups.insert(
            backup,
            BackupSnapshot {
                opened,
                is_closed,
                queue,
            },
        );
    }
    ensure(input.0.finalize()?.is_empty(), "end")
}

fn write_state(machine: &(impl Rules + ?Sized), out: &mut Writer) {
    let base = machine.base();
    base.write_header(out);
    let positions = base.write_sessions(out);
    machine.write_state(out, &positions);
    out.put(
        base.consumers
            .active()
            .map(|slot| positions.consumers[&slot]),
    );
    out.list(
        base.consumers
            .rotation()
            .map(|slot| positions.consumers[&slot]),
    );
}

fn read_state(machine: &mut impl Rules, input: &mut Reader<'_>) -> Result<(), Error> {
    machine.base_mut().read_header(input)?;
    machine.base_mut().read_sessions(input)?;
    machine.read_state(input)?;

    let base = machine.base();
    let contents = machine.contents();
    let left = contents.waiting() + contents.unacked + base.consumers.len() as u64;
    ensure(!base.ended || left == 0, "deleted queue")
}

impl Base {
    /// Reads the part of a snapshot that follows the machine's own state, and counts the live
    /// entries. `entries` yields log indexes, each with a number of the machine's messages in that
    /// entry. An index may repeat. The base adds the dead letters itself.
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

    /// Writes what concerns the queue as a whole. The version and the time are those of the last
    /// applied entry.
    fn write_header(&self, out: &mut Writer) {
        out.put(self.version);
        out.put((self.now_ms, self.term, self.ended, &self.dead_letters));
        out.put((
            self.totals,
            self.losses,
            self.salvage_since,
            &self.received_origins,
        ));
        out.put(
            (self.config_version > 0)
                .then(|| self.config.to_proto(self.config_version).encode_to_vec()),
        );
        if self.version >= version::MESSAGE_GROUPS {
            self.recent_keys.write(out);
        }
        if self.version >= version::CLOCK_LAG {
            out.put(self.clock_lag);
        }
    }

    fn read_header(&mut self, input: &mut Reader<'_>) -> Result<(), Error> {
        self.version = input.take()?;
        (self.now_ms, self.term, self.ended, self.dead_letters) = input.take()?;
        ensure(self.dead_letters.finish_restore(), "dead letters")?;
        (
            self.totals,
            self.losses,
            self.salvage_since,
            self.received_origins,
        ) = input.take()?;
        if let Some(encoded) = input.take::<Option<&[u8]>>()? {
            const INVALID: Error = Error::Invalid("settings");
            let configure = Configure::decode(encoded)
                .ok()
                .filter(|configure| configure.version > 0)
                .ok_or(INVALID)?;
            self.config = self.config.changed_by(&configure).ok_or(INVALID)?;
            self.config_version = configure.version;
        }
        if self.version >= version::MESSAGE_GROUPS {
            self.recent_keys.read(input)?;
        }
        if self.version >= version::CLOCK_LAG {
            self.clock_lag = input.take()?;
        }
        ensure(
            self.losses.entries.max(self.losses.messages) <= NUMBER_MAX,
            "losses",
        )?;
        ensure(
            self.received_origins.is_within_limits(),
            "received dead letters",
        )
    }

    /// Writes the sessions, and their consumers in the order of attachment.
    fn write_sessions(&self, out: &mut Writer) -> Positions {
        let consumers = self.consumers.in_order();
        let sessions = positions(self.session_slots.values().copied());
        out.put((&self.ended_sessions, &self.ended_with_node));
        out.list(
            self.session_slots
                .values()
                .map(|slot| &self.sessions[*slot]),
        );
        out.list(consumers.iter().map(
            |(
                _,
                Consumer {
                    session,
                    attach,
                    cancelled,
                    last_id,
                    written,
                    ..
                },
            )| {
                (
                    sessions[session],
                    attach.encode_to_vec(),
                    cancelled,
                    last_id,
                    written,
                )
            },
        ));
        Positions {
            sessions,
            consumers: positions(consumers.iter().map(|(slot, _)| *slot)),
        }
    }

    fn read_sessions(&mut self, input: &mut Reader<'_>) -> Result<(), Error> {
        (self.ended_sessions, self.ended_with_node) = input.take()?;
        ensure(
            self.ended_sessions.len() <= ENDED_SESSIONS_MAX,
            "ended sessions",
        )?;
        ensure(
            self.ended_with_node
                .iter()
                .all(|(node, session)| *node == session.node),
            "node",
        )?;
        while let Some(session) = input.item::<Session>()? {
            ensure(are_ascending(&session.refused), "refused publishes")?;
            ensure(
                self.session_slots
                    .insert(session.id, self.sessions.insert(session))
                    .is_none(),
                "session",
            )?;
        }
        let mut ids = self
            .session_slots
            .keys()
            .chain(&self.ended_sessions)
            .chain(self.ended_with_node.values());
        ensure(ids.all(|id| *id != SessionId::SYSTEM), "session")?;
        while let Some((session, attach, cancelled, last_id, written)) =
            input.item::<(_, &[u8], _, _, _)>()?
        {
            let mut consumer = Consumer::new(
                session,
                Attach::decode(attach).map_err(|_| Error::Invalid("consumer"))?,
            );
            consumer.cancelled = cancelled;
            consumer.last_id = last_id;
            consumer.written = written;
            ensure(self.restore_consumer(consumer), "consumer")?;
        }
        Ok(())
    }

    /// Returns false if the consumer contradicts itself, its session or another consumer.
    fn restore_consumer(&mut self, consumer: Consumer) -> bool {
        let Some(session) = self.sessions.get_mut(consumer.session) else {
            return false;
        };
        let number = consumer.attach.consumer;
        let is_valid = number > 0
            && (consumer.written..=NUMBER_MAX).contains(&consumer.last_id)
            && (consumer.cancelled || self.consumers.admits(consumer.attach.exclusive));
        is_valid
            && session
                .consumers
                .insert(number, self.consumers.restore(consumer))
                .is_none()
    }

    /// Reads which consumers get the next messages. That depends on their unsettled deliveries.
    fn read_rotation(&mut self, input: &mut Reader<'_>) -> Result<(), Error> {
        ensure(
            self.consumers.restore_active(input.take()?),
            "active consumer",
        )?;
        while let Some(slot) = input.item()? {
            ensure(self.consumers.restore_to_rotation(slot), "rotation")?;
        }
        let all = self.consumers.in_order();
        ensure(
            all.iter()
                .all(|(_, consumer)| !consumer.cancelled || consumer.unsettled > 0),
            "cancelled consumer",
        )?;
        let with_credit = all
            .iter()
            .filter(|(_, consumer)| consumer.has_credit())
            .count();
        ensure(with_credit == self.consumers.rotation_len(), "rotation")
    }
}

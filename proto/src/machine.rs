//! The only interface between a Raft group and its state machine.

use std::ops::Range;

use bytes::Bytes;

use crate::version;

/// What a state machine is told about a log entry besides its payload. It is the same on every
/// replica.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Meta {
    /// The entry's log index.
    pub index: u64,
    /// The term in which the entry was proposed.
    pub term: u64,
    /// The time at which the leader proposed the entry, by the group's clock, in milliseconds
    /// since 1970. It is never less than that of an earlier entry.
    pub timestamp_ms: u64,
    /// The format version, which selects the behaviour of every replica from this entry on.
    pub version: u16,
}

/// The format version and the time that a state machine remembers from the entries that it has
/// applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VersionAndTime {
    /// The highest format version of any applied entry.
    pub version: u16,
    /// The timestamp of the last applied entry, in milliseconds since 1970.
    pub timestamp_ms: u64,
    /// How far the timestamp is behind the cluster time, on which most nodes' clocks agree. `None`
    /// if the clocks did not agree.
    pub clock_lag_ms: Option<u64>,
}

impl Default for VersionAndTime {
    fn default() -> Self {
        Self {
            version: version::OLDEST_SUPPORTED,
            timestamp_ms: 0,
            clock_lag_ms: Some(0),
        }
    }
}

/// Why a machine cannot be restored from a snapshot.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    /// The bytes are not a valid snapshot.
    #[error("machine snapshot cannot be restored: {0}")]
    Damaged(String),
    /// The snapshot covers entries of a version that this build does not support.
    #[error("machine snapshot is of version {0}")]
    UnsupportedVersion(u16),
}

/// A deterministic state machine: the same entries give the same state on every node and every
/// build.
///
/// No clock, no randomness, no IO, no knowledge of leadership.
///
/// An applied entry is *live* while the machine still needs its payload, such as for the body of a
/// queued message. Log compaction keeps live entries.
pub trait Machine: 'static {
    /// A side effect, as plain data. The leader performs it (or every node, if the machine
    /// specifies that), possibly twice or never.
    type Effect;

    /// Applies one entry. Must accept any bytes: every replica ignores undecodable input in the
    /// same way.
    fn apply(&mut self, meta: &Meta, payload: &[u8], out: &mut Vec<Self::Effect>);

    /// Is called instead of [`Machine::apply`] for the entry at `index` if no replica has a copy of
    /// it left. The entries that follow were proposed for a machine that had applied it.
    ///
    /// While a lost snapshot is rebuilt from entries, this is called wherever they may have a gap,
    /// with the index of the replica's last entry. That entry may be intact, and be applied too.
    /// It may also never be committed, so that the next leader's log ends before that index.
    fn apply_lost_entry(&mut self, _index: u64) {}

    /// Is called instead of [`Machine::apply`] for a damaged entry. The parts of its message bodies
    /// that lie in `holes` are lost; all its other bytes are intact.
    fn apply_damaged_entry(
        &mut self,
        meta: &Meta,
        _payload: &[u8],
        _holes: &[Range<usize>],
        _out: &mut Vec<Self::Effect>,
    ) {
        self.apply_lost_entry(meta.index);
    }

    /// Serializes the whole state into chunks of at most 1 MiB. Message bodies are left out: they
    /// stay in the log entries, which are kept for as long as they are live.
    fn snapshot(&self) -> Vec<Bytes>;

    /// Replaces the state with the one in `chunks`, which [`Machine::snapshot`] returned.
    ///
    /// # Errors
    /// If the chunks are not a valid snapshot, or are of a version that this build does not
    /// support.
    fn restore(&mut self, chunks: &[Bytes]) -> Result<(), RestoreError>;

    /// The version and time of the last applied entry, or the default if the machine does not track
    /// them.
    fn version_and_time(&self) -> VersionAndTime {
        VersionAndTime::default()
    }

    /// Whether the machine still needs the payload of the entry at `index`, so that log compaction
    /// must keep the entry.
    fn is_live(&self, index: u64) -> bool;

    /// Whether the machine has recorded that the whole entry at `index` is lost, although that
    /// entry still counts as live.
    fn has_recorded_loss_of(&self, _index: u64) -> bool {
        false
    }

    /// The indexes of the entries that log compaction must keep, as ascending ranges that do not
    /// overlap.
    fn live_index_ranges(&self) -> Vec<Range<u64>>;

    /// The approximate size of the entries that log compaction must keep, in bytes.
    fn live_bytes(&self) -> u64 {
        0
    }

    /// Appends to `out` the indexes of the entries that the machine has stopped needing since the
    /// last call.
    fn take_freed_indexes(&mut self, out: &mut Vec<u64>);

    /// Whether the machine has applied an entry since the last call that should not be applied
    /// again after a restart. Its group then takes a snapshot at once.
    fn take_snapshot_request(&mut self) -> bool {
        false
    }
}

/// The name of a shared body: a message body that the log entries of several Raft groups have in
/// common, and that a node stores once. A client cannot cause two different bodies to have the same
/// name.
pub type SharedBodyName = [u8; 42];

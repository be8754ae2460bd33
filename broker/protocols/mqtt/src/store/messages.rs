//! The wills and the retained messages that a store keeps, by their numbers.

use std::collections::{BTreeMap, BTreeSet};

use warren_machines::base::snapshot::{Error, NUMBER_MAX, Reader, Writer, ensure};
use warren_machines::base::{Base, Leaving, LogRef};
use warren_proto::record::Exit;

#[derive(Clone, Debug)]
pub(super) struct Messages {
    pub(super) base: Base,
    /// Each message's place, and when it expires, in milliseconds since 1970; 0: never.
    kept: BTreeMap<u64, (LogRef, u64)>,
    /// The times and the numbers of those that expire.
    expiries: BTreeSet<(u64, u64)>,
    bytes: u64,
    last_seq: u64,
}

impl Messages {
    pub(super) fn new(base: Base) -> Self {
        Self { base, kept: BTreeMap::new(), expiries: BTreeSet::new(), bytes: 0, last_seq: 0 }
    }

    /// The same messages on another base.
    pub(super) fn copy(&self, base: Base) -> Self {
        Self { base, kept: self.kept.clone(), expiries: self.expiries.clone(), ..*self }
    }

    pub(super) fn len(&self) -> usize {
        self.kept.len()
    }

    /// The size of their publish payloads.
    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(super) fn next_seq(&self) -> u64 {
        self.last_seq + 1
    }

    pub(super) fn get(&self, seq: u64) -> Option<LogRef> {
        self.kept.get(&seq).map(|(log_ref, _)| *log_ref)
    }

    /// The messages from this number on, ascending: the number, the place, and when it expires.
    pub(super) fn from(&self, seq: u64) -> impl Iterator<Item = (u64, LogRef, u64)> {
        self.kept.range(seq..).map(|(seq, (log_ref, expires_ms))| (*seq, *log_ref, *expires_ms))
    }

    /// When the next message expires, and its number.
    pub(super) fn next_expiry(&self) -> Option<(u64, u64)> {
        self.expiries.first().copied()
    }

    /// Adds a message, whose entry may be an earlier one, and returns its number. `expires_ms` 0: never.
    pub(super) fn keep(&mut self, log_ref: LogRef, expires_ms: u64) -> u64 {
        self.last_seq += 1;
        self.insert(self.last_seq, log_ref, expires_ms);
        self.base.live_entries.add_to(log_ref.index);
        self.base.totals.published += 1;
        self.last_seq
    }

    fn insert(&mut self, seq: u64, log_ref: LogRef, expires_ms: u64) {
        self.kept.insert(seq, (log_ref, expires_ms));
        self.expiries.extend((expires_ms > 0).then_some((expires_ms, seq)));
        self.bytes += u64::from(log_ref.len);
    }

    /// Gives a message a place in the entry that is being applied.
    pub(super) fn relocate(&mut self, seq: u64, log_ref: LogRef) {
        let Some((old, _)) = self.kept.get_mut(&seq) else { return };
        let old = std::mem::replace(old, log_ref);
        self.bytes = self.bytes - u64::from(old.len) + u64::from(log_ref.len);
        self.base.live_entries.add();
        self.base.live_entries.remove(old.index);
    }

    /// Takes a message out. It is still counted in its entry.
    pub(super) fn take(&mut self, seq: u64) -> Option<LogRef> {
        let (log_ref, expires_ms) = self.kept.remove(&seq)?;
        self.expiries.remove(&(expires_ms, seq));
        self.bytes -= u64::from(log_ref.len);
        Some(log_ref)
    }

    pub(super) fn remove(&mut self, seq: u64, exit: Exit) {
        self.take(seq).into_iter().for_each(|log_ref| self.base.exits().remove(Leaving::One(log_ref), exit));
    }

    /// Removes a message that was replaced or cancelled.
    pub(super) fn discard(&mut self, seq: u64) {
        self.remove(seq, Exit::Acknowledged);
    }

    pub(super) fn write(&self, out: &mut Writer) {
        out.put(self.last_seq);
        out.list(self.from(0));
    }

    pub(super) fn read(&mut self, input: &mut Reader<'_>) -> Result<(), Error> {
        self.last_seq = input.take()?;
        while let Some((seq, log_ref, expires_ms)) = input.item()? {
            ensure((1..=self.last_seq).contains(&seq) && self.get(seq).is_none(), "kept message")?;
            self.insert(seq, log_ref, expires_ms);
        }
        ensure(self.last_seq <= NUMBER_MAX, "numbers")
    }
}

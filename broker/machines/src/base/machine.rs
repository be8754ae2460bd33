//! What a replica or a transient queue does with its machine, whichever that is.

use std::any::Any;
use std::mem::size_of;
use std::ops::Range;

use bytes::Bytes;
use warren_proto::machine::{Machine, Meta, RestoreError, Stamp};
use warren_proto::queue;
use warren_proto::record::{SessionId, batches, is_in_hole};

use super::{
    Balance, Base, Config, Effect, Rules, Stats, commands, entries, joined, loss, sessions,
    snapshot,
};

/// A machine that the node has chosen for a queue.
pub type AnyMachine = Box<dyn MessageMachine>;

/// A whole machine. Every implementation of [`Rules`] is one.
pub trait MessageMachine: Rules {
    /// An empty machine.
    fn new(config: Config) -> Self
    where
        Self: Sized,
    {
        Self::on(Base::new(config))
    }

    /// Restores the state that [`MessageMachine::snapshot`] has encoded. Log entries that
    /// [`MessageMachine::take_freed`] had not returned yet are not part of a snapshot.
    fn restore(config: Config, chunks: &[Bytes]) -> Result<Self, RestoreError>
    where
        Self: Sized;

    /// The same for another machine like this one.
    fn restored(&self, chunks: &[Bytes]) -> Result<AnyMachine, RestoreError>;

    fn boxed(&self) -> AnyMachine;

    /// Encodes the whole state, in chunks of at most 1 MiB.
    fn snapshot(&self) -> Vec<Bytes> {
        snapshot::write(self)
    }

    /// Applies one log entry and appends to `out` what the leader has to do. Must be called once
    /// for each index, in ascending order from 1.
    ///
    /// Accepts any bytes. If a batch cannot be decoded, the machine ignores the rest of the entry,
    /// so that all replicas do the same.
    fn apply(&mut self, meta: &Meta, payload: &[u8], out: &mut Vec<Effect>);

    /// Begins to salvage with what is intact of an entry whose messages in `holes` are lost.
    fn apply_partial(
        &mut self,
        meta: &Meta,
        payload: &[u8],
        holes: &[Range<usize>],
        out: &mut Vec<Effect>,
    );

    /// Answers a read at the group's time `time_ms`. `None` if its command would change the queue,
    /// or could get another answer.
    fn read(&self, session: SessionId, read: &queue::Read, time_ms: u64) -> Option<queue::Stats> {
        let base = self.base();
        let is_settled = !base.ended && base.salvage_since.is_none() && self.may_be_read();
        let is_current = base.last_seq(session) >= read.after
            && self
                .next_deadline()
                .is_none_or(|due_ms| due_ms > time_ms + 1);
        (is_settled && is_current && !(read.is_get && self.backlog() > 0))
            .then(|| commands::counts(self))
    }

    /// Repeats what a session may have missed: see [`sessions::resync`].
    fn resync(&self, request: &queue::Resync, out: &mut Vec<Effect>) {
        sessions::resync(self, request, out);
    }

    /// Appends the effects that a new leader has to perform even if the previous leader has already
    /// performed them.
    fn entered_leader(&self, out: &mut Vec<Effect>) {
        if self.base().ended {
            out.push(Effect::QueueEnded);
        }
        self.greet(out);
    }

    /// How many more messages the consumers could take at once.
    fn demand(&self) -> u64 {
        // Held-up messages count only beyond this number. Until then, other keys may be found for
        // idle consumers.
        const HELD_UP_MAX: u64 = 1_000;
        let unavailable = if self.is_held_up() { HELD_UP_MAX } else { 0 };
        self.base()
            .consumers
            .demand()
            .saturating_sub(self.backlog().saturating_sub(unavailable))
    }

    /// Whether the log entry at `index` holds a message that is still in the queue, or in a backup
    /// snapshot.
    #[inline]
    fn is_live(&self, index: u64) -> bool {
        self.holds(index) || self.base().is_in_backup(index)
    }

    /// The indexes of the log entries that hold a message of the queue or of a backup snapshot,
    /// ascending.
    fn live(&self) -> Vec<Range<u64>> {
        let mut ranges = self.held();
        ranges.extend(
            self.base()
                .backups
                .values()
                .flat_map(|snapshot| snapshot.queue.held()),
        );
        ranges.sort_by_key(|range| range.start);
        joined(ranges.into_iter())
    }

    /// Appends the indexes of the log entries whose last message was removed since the previous
    /// call, each once.
    #[inline]
    fn take_freed(&mut self, out: &mut Vec<u64>) {
        self.base_mut().take_freed(out);
    }

    /// Whether the queue or a backup snapshot has a message in these `holes` of the entry at
    /// `index`. Looks at all messages.
    fn has_messages_in(&self, index: u64, holes: &[Range<usize>]) -> bool {
        let mut letters = self
            .base()
            .dead_letters(0)
            .map(|(_, letter)| letter.log_ref);
        self.has_own_messages_in(index, holes)
            || letters.any(|at| at.index == index && is_in_hole(holes, at.range()))
            || self
                .base()
                .backups
                .values()
                .any(|snapshot| snapshot.queue.has_messages_in(index, holes))
    }

    /// The current counts.
    fn stats(&self) -> Stats {
        let base = self.base();
        Stats {
            dead_letters: base.dead_letters_len(),
            dead_letter_bytes: base.dead_letters.bytes(),
            consumers: base.consumers.len() as u64,
            sessions: base.session_slots.len() as u64,
            ended: base.ended,
            totals: base.totals,
            ..self.contents()
        }
    }

    fn balance(&self) -> Balance {
        let base = self.base();
        let contents = self.contents();
        Balance {
            taken_in: base.totals.published.saturating_add(base.totals.diverted),
            waiting: contents.ready + contents.delayed,
            unsettled: contents.unacked,
            on_its_way: base.dead_letters_len(),
            gone: base.totals.gone,
        }
    }

    /// About the size of the messages in the log, and of a snapshot.
    fn log_bytes(&self) -> u64 {
        const KEY_BYTES: u64 = 24;
        let keys = self.base().recent_keys.len() as u64 * KEY_BYTES;
        self.stats().log_bytes() + self.base().dead_letters.bytes() + keys + self.snapshot_bytes()
    }

    /// Approximate memory use in bytes. Cheap: does not iterate over the messages.
    fn memory(&self) -> usize {
        size_of::<Base>() + self.base().memory() + self.own_memory()
    }
}

impl<M: Rules + Clone> MessageMachine for M {
    fn restore(config: Config, chunks: &[Bytes]) -> Result<Self, RestoreError> {
        snapshot::read(config, chunks)
    }

    fn restored(&self, chunks: &[Bytes]) -> Result<AnyMachine, RestoreError> {
        Ok(Box::new(Self::restore(
            self.base().declared.clone(),
            chunks,
        )?))
    }

    fn boxed(&self) -> AnyMachine {
        Box::new(self.clone())
    }

    fn apply(&mut self, meta: &Meta, payload: &[u8], out: &mut Vec<Effect>) {
        self.open_entry(meta, payload, out);
        entries::apply_batches(self, meta.index, batches(payload), out);
        entries::close(self, meta.index, payload);
    }

    fn apply_partial(
        &mut self,
        meta: &Meta,
        payload: &[u8],
        holes: &[Range<usize>],
        out: &mut Vec<Effect>,
    ) {
        loss::apply_partial(self, meta, payload, holes, out);
    }
}

impl dyn MessageMachine {
    /// The machine as what it is, for the code that has made it.
    ///
    /// # Panics
    ///
    /// If it is no `M`.
    #[inline]
    pub fn expect<M: Rules>(&self) -> &M {
        (self as &dyn Any)
            .downcast_ref()
            .expect("a machine is only asked by its own code")
    }

    /// See [`Self::expect`].
    pub fn expect_mut<M: Rules>(&mut self) -> &mut M {
        (self as &mut dyn Any)
            .downcast_mut()
            .expect("a machine is only asked by its own code")
    }
}

impl Clone for AnyMachine {
    fn clone(&self) -> Self {
        self.boxed()
    }
}

impl Machine for AnyMachine {
    type Effect = Effect;

    #[inline]
    fn apply(&mut self, meta: &Meta, payload: &[u8], out: &mut Vec<Effect>) {
        (**self).apply(meta, payload, out);
    }

    fn apply_lost(&mut self, index: u64) {
        self.base_mut().apply_lost(index);
    }

    fn apply_partial(
        &mut self,
        meta: &Meta,
        payload: &[u8],
        holes: &[Range<usize>],
        out: &mut Vec<Effect>,
    ) {
        (**self).apply_partial(meta, payload, holes, out);
    }

    fn snapshot(&self) -> Vec<Bytes> {
        (**self).snapshot()
    }

    fn restore(&mut self, chunks: &[Bytes]) -> Result<(), RestoreError> {
        *self = self.restored(chunks)?;
        Ok(())
    }

    #[inline]
    fn stamp(&self) -> Stamp {
        self.base().stamp()
    }

    #[inline]
    fn is_live(&self, index: u64) -> bool {
        (**self).is_live(index)
    }

    fn live(&self) -> Vec<Range<u64>> {
        (**self).live()
    }

    fn live_bytes(&self) -> u64 {
        self.log_bytes()
    }

    #[inline]
    fn take_freed(&mut self, out: &mut Vec<u64>) {
        (**self).take_freed(out);
    }
}

//! A queue's state machine, and the part of a session that talks to a queue.

use std::ops::Range;

use bytes::Bytes;
use warren_proto::machine::{Machine, Meta, RestoreError, Stamp};

use self::machine::{Effect, QueueMachine};

pub mod client;
pub mod machine;

impl Machine for QueueMachine {
    type Effect = Effect;

    #[inline]
    fn apply(&mut self, meta: &Meta, payload: &[u8], out: &mut Vec<Effect>) {
        QueueMachine::apply(self, meta, payload, out);
    }

    fn apply_lost(&mut self, index: u64) {
        QueueMachine::apply_lost(self, index);
    }

    fn apply_partial(&mut self, meta: &Meta, payload: &[u8], holes: &[Range<usize>], out: &mut Vec<Effect>) {
        QueueMachine::apply_partial(self, meta, payload, holes, out);
    }

    fn snapshot(&self) -> Vec<Bytes> {
        QueueMachine::snapshot(self)
    }

    fn restore(&mut self, chunks: &[Bytes]) -> Result<(), RestoreError> {
        *self = QueueMachine::restore(self.declared().clone(), chunks)?;
        Ok(())
    }

    #[inline]
    fn stamp(&self) -> Stamp {
        QueueMachine::stamp(self)
    }

    #[inline]
    fn is_live(&self, index: u64) -> bool {
        QueueMachine::is_live(self, index)
    }

    fn live(&self) -> Vec<Range<u64>> {
        QueueMachine::live(self)
    }

    fn live_bytes(&self) -> u64 {
        self.log_bytes()
    }

    #[inline]
    fn take_freed(&mut self, out: &mut Vec<u64>) {
        QueueMachine::take_freed(self, out);
    }
}

//! An inbox's state machine. It keeps no message, and only drops the duplicates of those that come
//! from other queues.

use bytes::Bytes;
use warren_machines::base::backup::BackupReader;
use warren_machines::base::snapshot::{Error, Positions, Reader, Writer};
use warren_machines::base::{AnyMachine, Arrival, Base, Effect, Leaving, Rules, Stats};
use warren_proto::record::Exit;

#[derive(Clone, Debug)]
pub(super) struct InboxMachine(Base);

impl Rules for InboxMachine {
    fn on(base: Base) -> Self {
        Self(base)
    }

    fn base(&self) -> &Base {
        &self.0
    }

    fn base_mut(&mut self) -> &mut Base {
        &mut self.0
    }

    fn publish(&mut self, _: u32, message: &Arrival<'_>, out: &mut Vec<Effect>) -> bool {
        if self.0.is_new(&message.stored, message.log_ref.index) {
            self.0.totals.published += 1;
            self.0
                .exits()
                .remove(Leaving::Untracked(1), Exit::Acknowledged);
            out.push(Effect::FanOut(message.log_ref));
        }
        true
    }

    fn call(
        &mut self,
        (slot, seq): (Option<u32>, u64),
        request: &[u8],
        _: Option<&Arrival<'_>>,
        out: &mut Vec<Effect>,
    ) -> Option<bool> {
        Some(self.answer_call(slot?, seq, request, out))
    }

    fn answer_call(&self, slot: u32, seq: u64, request: &[u8], out: &mut Vec<Effect>) -> bool {
        out.push(Effect::Called {
            session: self.0.session(slot),
            seq,
            request: Bytes::copy_from_slice(request),
        });
        true
    }

    fn clear(&mut self) -> u64 {
        0
    }

    fn contents(&self) -> Stats {
        Stats::default()
    }

    fn own_memory(&self) -> usize {
        0
    }

    fn write_state(&self, _: &mut Writer, _: &Positions) {}

    fn read_state(&mut self, _: &mut Reader<'_>) -> Result<(), Error> {
        Ok(())
    }

    fn open_backup(&self, base: Base) -> AnyMachine {
        Box::new(Self(base))
    }

    fn read_backup(&self) -> Box<dyn BackupReader> {
        self.0.backup_reader(std::iter::empty())
    }
}

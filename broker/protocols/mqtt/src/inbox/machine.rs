//! The state machine of an inbox, the queue through which a node's clean MQTT sessions get their
//! messages. It keeps no message, and only drops the duplicates of those that come from other
//! queues.

use bytes::Bytes;
use warren_machines::base::backup::BackupReader;
use warren_machines::base::snapshot::{Error, Positions, Reader, Writer};
use warren_machines::base::{
    AnyMachine, Arrival, Base, Effect, Leaving, Malformed, Rules, Stats, Verdict,
    repeat_shared_reply,
};
use warren_proto::record::{Command, Exit};

/// The state machine of an inbox, which has no state beyond the base of all machines.
#[derive(Clone, Debug)]
pub(super) struct InboxMachine {
    base: Base,
}

impl InboxMachine {
    /// Passes a session's request on as an effect. The `Inbox`, which has the subscriptions,
    /// answers it.
    fn pass_call_on(&self, slot: u32, seq: u64, request: &[u8], out: &mut Vec<Effect>) {
        out.push(Effect::Called {
            session: self.base.session(slot),
            seq,
            request: Bytes::copy_from_slice(request),
        });
    }
}

impl Rules for InboxMachine {
    fn from_base(base: Base) -> Self {
        Self { base }
    }

    fn base(&self) -> &Base {
        &self.base
    }

    fn base_mut(&mut self) -> &mut Base {
        &mut self.base
    }

    fn publish(&mut self, _: u32, message: &Arrival<'_>, out: &mut Vec<Effect>) -> Verdict {
        if self
            .base
            .record_if_new(&message.stored, message.log_ref.index)
        {
            self.base.totals.published += 1;
            self.base
                .exits()
                .remove(Leaving::Untracked(1), Exit::Acknowledged);
            out.push(Effect::FanOut(message.log_ref));
        }
        Verdict::Accepted
    }

    fn call(
        &mut self,
        slot: Option<u32>,
        seq: u64,
        request: &[u8],
        _: Option<&Arrival<'_>>,
        out: &mut Vec<Effect>,
    ) -> Result<Verdict, Malformed> {
        self.pass_call_on(slot.ok_or(Malformed)?, seq, request, out);
        Ok(Verdict::Accepted)
    }

    fn repeat_reply(
        &self,
        slot: u32,
        seq: u64,
        command: &Command<'_>,
        out: &mut Vec<Effect>,
    ) -> Result<(), Malformed> {
        let Command::Call { request, .. } = command else {
            return repeat_shared_reply(self, slot, seq, command, out);
        };
        self.pass_call_on(slot, seq, request, out);
        Ok(())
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

    fn read_state(&mut self, input: &mut Reader<'_>) -> Result<(), Error> {
        self.base.finish_restore(input, std::iter::empty())
    }

    fn open_backup(&self, base: Base) -> AnyMachine {
        Box::new(Self { base })
    }

    fn read_backup(&self) -> Box<dyn BackupReader> {
        self.base.backup_reader(std::iter::empty())
    }
}

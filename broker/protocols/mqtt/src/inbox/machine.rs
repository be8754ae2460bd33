//! The state machine of an inbox, the queue through which a node's clean MQTT sessions get their
//! messages. It keeps no message, and only drops the duplicates of those that come from other
//! queues.

use bytes::Bytes;
use warren_machines::base::backup::BackupReader;
use warren_machines::base::snapshot::{Error, Reader, SlotPositions, Writer};
use warren_machines::base::{
    AnyMachine, ArrivingMessage, Base, CommandVerdict, Effect, MachineRules, MalformedCommand,
    MessagesToRemove, SessionSlot, Stats, repeat_shared_reply,
};
use warren_proto::record::{Command, RemovalReason};

/// The state machine of an inbox, which has no state beyond the base of all machines.
#[derive(Clone, Debug)]
pub(super) struct InboxMachine {
    base: Base,
}

impl InboxMachine {
    /// Passes a session's request on as an effect. The `Inbox`, which has the subscriptions,
    /// answers it.
    fn emit_call_effect(&self, slot: SessionSlot, seq: u64, request: &[u8], out: &mut Vec<Effect>) {
        out.push(Effect::CallForDriver {
            session: self.base.session_id(slot),
            seq,
            request: Bytes::copy_from_slice(request),
        });
    }
}

impl MachineRules for InboxMachine {
    fn from_base(base: Base) -> Self {
        Self { base }
    }

    fn base(&self) -> &Base {
        &self.base
    }

    fn base_mut(&mut self) -> &mut Base {
        &mut self.base
    }

    fn publish(
        &mut self,
        _: SessionSlot,
        message: &ArrivingMessage<'_>,
        out: &mut Vec<Effect>,
    ) -> CommandVerdict {
        if self
            .base
            .record_origin_if_new(&message.stored, message.log_ref.index)
        {
            self.base.totals.published += 1;
            self.base
                .remover()
                .remove(MessagesToRemove::Untracked(1), RemovalReason::Acknowledged);
            out.push(Effect::FanOut(message.log_ref));
        }
        CommandVerdict::Accepted
    }

    fn apply_call(
        &mut self,
        slot: Option<SessionSlot>,
        seq: u64,
        request: &[u8],
        _: Option<&ArrivingMessage<'_>>,
        out: &mut Vec<Effect>,
    ) -> Result<CommandVerdict, MalformedCommand> {
        self.emit_call_effect(slot.ok_or(MalformedCommand)?, seq, request, out);
        Ok(CommandVerdict::Accepted)
    }

    fn repeat_reply(
        &self,
        slot: SessionSlot,
        seq: u64,
        command: &Command<'_>,
        out: &mut Vec<Effect>,
    ) -> Result<(), MalformedCommand> {
        let Command::Call { request, .. } = command else {
            return repeat_shared_reply(self, slot, seq, command, out);
        };
        self.emit_call_effect(slot, seq, request, out);
        Ok(())
    }

    fn clear_messages(&mut self) -> u64 {
        0
    }

    fn message_stats(&self) -> Stats {
        Stats::default()
    }

    fn memory_bytes_without_base(&self) -> usize {
        0
    }

    fn write_state(&self, _: &mut Writer, _: &SlotPositions) {}

    fn read_state(&mut self, input: &mut Reader<'_>) -> Result<(), Error> {
        self.base.finish_restore(input, std::iter::empty())
    }

    fn open_backup_snapshot(&self, base: Base) -> AnyMachine {
        Box::new(Self { base })
    }

    fn backup_snapshot_reader(&self) -> Box<dyn BackupReader> {
        self.base.build_backup_reader(std::iter::empty())
    }
}

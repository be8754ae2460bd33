//! The MQTT store as a replicated state machine: implements [`MachineRules`], the hooks that the
//! code common to all queue machines (the *base*) calls for log entries, commands, snapshots and
//! backups.
//!
//! A *call* is a command that carries a request of `mqtt.proto`. Each log entry has a *work
//! budget*, and leaves further work to later entries.

use std::ops::Range;

use warren_machines::base::backup::BackupReader;
use warren_machines::base::snapshot::{Error, Reader, SlotPositions, Writer, ensure_valid};
use warren_machines::base::{
    AllowedCommands, AnyMachine, ArrivingMessage, Base, CommandVerdict, Config, Effect,
    ListedMessage, LogEntry, LogRef, LostData, MachineRules, MalformedCommand, MessageState,
    NextEntryLimits, RepeatCause, ResyncCoverage, SessionSlot, Stats, apply_shared_system_command,
    repeat_shared_reply,
};
use warren_machines::metadata::ClassicQueuePolicies;
use warren_model::name::ClientId;
use warren_proto::MessageNumber;
use warren_proto::queue::{Restore, Resync};
use warren_proto::record::{Command, RemovalReason, SessionId};

use super::fan_out::UnmatchedMessage;
use super::messages::{IncomingMessage, MessageTable};
use super::requests::RequestOutcome;
use super::usage::UsageKind;
use super::{Store, StoreQuery};
use crate::wire::{Limits, Status, answer, request::Kind as Request};

/// The limits until the first client connects, as in a store that is being restored.
const NO_LIMITS: Limits = Limits {
    sessions: u64::MAX,
    retained: u64::MAX,
    bytes: u64::MAX,
    memory: u64::MAX,
    user_memory: u64::MAX,
    user_bytes: u64::MAX,
    absent_len: u64::MAX,
    absent_bytes: u64::MAX,
    keeps_qos_0: false,
};

/// The estimated size of a session in a snapshot without its names, in bytes.
const SNAPSHOT_BYTES_PER_CLIENT: u64 = 128;

/// The sessions' estimated memory is divided by this to estimate their size in a snapshot.
const MEMORY_BYTES_PER_SNAPSHOT_BYTE: u64 = 8;

/// The state of one virtual host's store.
#[derive(Clone, Debug)]
pub struct StoreMachine {
    pub(super) messages: MessageTable,
    pub store: Store,
}

impl StoreMachine {
    /// Where each of the store's messages is in the log.
    pub(super) fn log_refs(&self) -> impl Iterator<Item = LogRef> {
        self.messages
            .iter_from(MessageNumber::MIN)
            .map(|(_, kept)| kept.log_ref)
    }
    /// Handles the sessions whose expiry, will or first message is due, until the work budget of
    /// the current log entry is used up.
    fn handle_client_deadlines(&mut self, now_ms: u64) {
        while self.messages.has_work_budget()
            && let Some((due_ms, id)) = self.store.client_deadlines.first()
            && *due_ms <= now_ms
        {
            let id = id.clone();
            self.messages.handle_client_deadline(&mut self.store, &id);
            self.messages.spend_work_budget(1);
        }
    }

    /// Removes the lost messages from one session's will and backlog.
    fn remove_lost_client_messages(
        &mut self,
        id: ClientId,
        is_lost: impl Fn(LogRef) -> bool,
        out: &mut Vec<Effect>,
    ) {
        let Self { messages, store } = self;
        let mut client = store.take_client(&id).expect("no session ends meanwhile");
        if let Some(will) = &client.will
            && is_lost(messages.get(will.message_number).log_ref)
        {
            messages.release_reference(will.message_number, RemovalReason::Lost);
            client.will = None;
        }

        if let Some(backlog) = &mut client.backlog {
            let sent_bytes_before = backlog.in_flight_bytes();
            backlog.remove_messages(RemovalReason::Lost, messages, is_lost);
            // The connection may wait for a delivery that will not come, so it is closed. The
            // client's next connection begins with what is left.
            if backlog.in_flight_bytes() < sent_bytes_before
                && let Some(owner) = client.owner
            {
                store.oust_connection(owner, out);
            }
        }
        messages.process_and_put_client(store, id, client);
    }
}

impl MachineRules for StoreMachine {
    fn from_base(base: Base) -> Self {
        Self {
            messages: MessageTable::new(base),
            store: Store {
                limits: NO_LIMITS,
                ..Store::default()
            },
        }
    }

    fn base(&self) -> &Base {
        &self.messages.base
    }

    fn base_mut(&mut self) -> &mut Base {
        &mut self.messages.base
    }

    /// Begins a log entry with the work that is due, or that earlier entries have left over. Each
    /// kind of work gets a whole work budget, so that none keeps the others waiting.
    fn begin_entry(&mut self, entry: &LogEntry<'_>, out: &mut Vec<Effect>) {
        self.messages.base.begin_entry(entry.meta);

        self.messages.refill_work_budget();
        self.messages.expire_retained(&mut self.store);

        self.messages.refill_work_budget();
        self.handle_client_deadlines(entry.meta.timestamp_ms);

        self.messages.refill_work_budget();
        self.messages.process_unfinished_backlogs(&mut self.store);
        self.messages.apply_new_policies(&mut self.store);

        self.messages.refill_work_budget();
        self.after_command(out);
    }

    fn finish_entry(&mut self, index: u64, payload: &[u8]) {
        self.count_entry_and_plan_rewrite(index, payload.len());
        let stored = self.messages.len() + self.base().dead_letter_count() as usize;
        let live = self.base().live_entries.len();
        assert!(
            live <= stored && (stored == 0 || live > 0),
            "messages, and only they, keep entries in the log"
        );
    }

    fn next_deadline_ms(&self) -> Option<u64> {
        if self.base().is_deleted {
            return None;
        }

        let store = &self.store;
        let has_work = !store.unmatched_messages.is_empty()
            || !store.unfinished_backlogs.is_empty()
            || store.policy_update_cursor.is_some();
        let work_ms = has_work.then_some(0);
        let session_ms = store.client_deadlines.first().map(|(due_ms, _)| *due_ms);
        let retained_ms = store
            .retained_expiries
            .first()
            .map(|(expires_ms, _)| *expires_ms);
        let earliest_ms = [work_ms, session_ms, retained_ms]
            .into_iter()
            .flatten()
            .min()?;
        Some(earliest_ms.max(self.base().now_ms + 1))
    }

    /// Decides which commands the next log entry may have. Publishes wait while earlier ones are
    /// not matched with the subscriptions yet. MQTT requests overtake them only until a bound of
    /// unmatched messages, because a request can carry a message too.
    fn next_entry_limits(&self, _: u64, _: &dyn Fn() -> bool) -> NextEntryLimits {
        let unmatched = self.store.unmatched_messages.len();
        let allowed_commands = if unmatched == 0 {
            AllowedCommands::All
        } else if unmatched < 2 * self.base().config.internal_limits.expiries_per_entry_max {
            AllowedCommands::TickAndCalls
        } else {
            AllowedCommands::OnlyTick
        };
        NextEntryLimits {
            allowed_commands,
            ..NextEntryLimits::DEFAULT
        }
    }

    /// Gives a message to the persistent sessions that subscribe to it. If a full session refuses
    /// it, the others get it all the same, unless it is from a queue that will send it again.
    fn publish(
        &mut self,
        _: SessionSlot,
        message: &ArrivingMessage<'_>,
        _: &mut Vec<Effect>,
    ) -> CommandVerdict {
        let Self { messages, store } = self;
        let IncomingMessage { log_ref, summary } = IncomingMessage::from_arrival(message);
        let may_refuse = messages.base.salvage_start_index.is_none()
            && !messages.base.was_already_received(&message.stored);
        let was_publish_refused =
            may_refuse && store.is_refused_by_full_session(&summary, messages);
        let is_store_full = may_refuse && messages.has_too_many_dead_letters(store);
        let will_be_sent_again = was_publish_refused && message.stored.origin.is_some();
        if is_store_full || will_be_sent_again {
            messages.base.totals.refused_publishes += 1;
            return CommandVerdict::Refused;
        }
        if messages
            .base
            .record_origin_if_new(&message.stored, log_ref.index)
        {
            let message_number = messages.add_message(log_ref, &summary);
            messages.enqueue_for_matching(
                store,
                UnmatchedMessage {
                    message_number,
                    summary,
                    was_publish_refused,
                },
            );
        }
        if was_publish_refused {
            CommandVerdict::Refused
        } else {
            CommandVerdict::Accepted
        }
    }

    fn restore_message(
        &mut self,
        message: &ArrivingMessage<'_>,
        state: &Restore,
    ) -> CommandVerdict {
        let was_dead_letter = self
            .base_mut()
            .restore_if_dead_letter(message.log_ref, state);
        if was_dead_letter {
            return CommandVerdict::Accepted;
        }
        self.messages.restore_backup_record(
            &mut self.store,
            IncomingMessage::from_arrival(message),
            state,
        )
    }

    fn apply_call(
        &mut self,
        slot: Option<SessionSlot>,
        seq: u64,
        request: &[u8],
        message: Option<&ArrivingMessage<'_>>,
        out: &mut Vec<Effect>,
    ) -> Result<CommandVerdict, MalformedCommand> {
        let request = Request::from_bytes(request).ok_or(MalformedCommand)?;
        let session = match slot {
            Some(slot) => self.base().session_id(slot),
            None if request.is_from_leader() => SessionId::SYSTEM,
            None => return Err(MalformedCommand),
        };

        let message = message.map(IncomingMessage::from_arrival);
        let Self { messages, store } = self;
        match messages.apply_request(store, session, seq, &request, message, out) {
            RequestOutcome::Accepted => messages.answer_request(store, session, seq, &request, out),
            RequestOutcome::Failed(status) => out.push(answer(session, seq, status.into())),
            RequestOutcome::Refused => return Ok(CommandVerdict::Refused),
        }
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
        let request = Request::from_bytes(request).ok_or(MalformedCommand)?;
        let session = self.base().session_id(slot);
        self.messages
            .answer_request(&self.store, session, seq, &request, out);
        Ok(())
    }

    fn apply_system_command(
        &mut self,
        command: Command<'_>,
        out: &mut Vec<Effect>,
    ) -> Result<(), MalformedCommand> {
        // The store has a record of its own for each of the base's dead letters.
        if let Command::RemoveDeadLetters(_, ranges) = &command {
            for range in ranges {
                let numbers = range.first..=range.first.saturating_add(u64::from(range.len) - 1);
                self.store
                    .remove_forwarded_messages(numbers, &mut self.messages.effects);
            }
        }

        let numbering_id = self.base().numbering_id;
        apply_shared_system_command(self, command, out)?;

        // The packet ids follow from the deliveries' numbers.
        if self.base().numbering_id != numbering_id {
            for client in self.store.clients.values_mut() {
                if let Some(backlog) = &mut client.backlog {
                    backlog.assume_packet_ids_in_use_after_loss();
                }
            }
        }
        Ok(())
    }

    fn after_command(&mut self, out: &mut Vec<Effect>) {
        self.messages.fan_out(&mut self.store);
        out.append(&mut self.messages.effects);
    }

    fn prepare_for_new_config(&mut self, config: &Config) {
        self.store.policies = ClassicQueuePolicies::decode(&config.settings.policies);
        self.store.policy_update_cursor = self.store.clients.keys().next().cloned();
    }

    fn clear_messages(&mut self) -> u64 {
        // The dead letters stay until their targets have them.
        let letters = std::mem::take(&mut self.store.forwarded_messages);
        self.store = Store::default();
        for (number, letter) in letters {
            self.store.add_forwarded_message(number, letter);
        }
        self.messages.clear()
    }

    fn on_session_ended(&mut self, _: SessionSlot, session: SessionId) {
        self.store.ousted_connections.remove(&session);
        self.store.routes.on_session_ended(session);
        self.messages.detach_connection(&mut self.store, session);
    }

    fn repeat_session_notices(&self, slot: SessionSlot, out: &mut Vec<Effect>) {
        if let Some(id) = self
            .store
            .client_ids_by_connection
            .get(&self.base().session_id(slot))
        {
            self.store.send_forward_progress(id, out);
        }
    }

    fn repeat_notices(&self, _: RepeatCause, out: &mut Vec<Effect>) {
        for session in &self.store.ousted_connections {
            out.push(answer(*session, 0, Status::Ousted.into()));
        }
    }

    fn repeat_missed_deliveries(
        &self,
        slot: SessionSlot,
        _: &Resync,
        out: &mut Vec<Effect>,
    ) -> ResyncCoverage {
        let session = self.base().session_id(slot);
        if let Some((_, client)) = self.store.client_of_connection(session)
            && let Some(backlog) = &client.backlog
        {
            backlog.resend_deliveries(session, 0, &self.messages, out);
        }
        ResyncCoverage::All
    }

    fn message_stats(&self) -> Stats {
        self.messages.queue_stats()
    }

    fn has_own_messages_in_holes(&self, index: u64, holes: &[Range<usize>]) -> bool {
        let lost = LostData::ByteRanges { index, holes };
        self.log_refs().any(|log_ref| lost.contains(log_ref))
    }

    fn list_messages_from(
        &self,
        from: MessageNumber,
        last_index: u64,
        count: usize,
    ) -> Vec<ListedMessage> {
        self.messages
            .iter_from(from)
            .take_while(|(_, kept)| kept.log_ref.index <= last_index)
            .take(count)
            .map(|(number, kept)| ListedMessage {
                number,
                log_ref: kept.log_ref,
                state: MessageState::Ready,
                delivery_count: 0,
                expires_at_ms: 0,
                consumer_annotations: None,
            })
            .collect()
    }

    fn message_number_range(&self) -> Range<MessageNumber> {
        MessageNumber::MIN..self.messages.next_number()
    }

    fn memory_bytes_without_base(&self) -> usize {
        let accounts = [
            UsageKind::SessionMemory,
            UsageKind::RetainedMemory,
            UsageKind::DroppableBacklogMemory,
            UsageKind::UndroppableBacklogMemory,
        ];
        let usage = self.total_usage();
        let bytes: u64 = accounts.into_iter().map(|account| usage[account]).sum();
        size_of::<Store>() + bytes as usize
    }

    fn answer_operator_query(&self, question: &str) -> Option<String> {
        let query: StoreQuery = serde_json::from_str(question).ok()?;
        serde_json::to_string(&query.read_page(self)).ok()
    }

    fn remove_lost_data(&mut self, lost: LostData<'_>, out: &mut Vec<Effect>) {
        let is_lost = |log_ref: LogRef| lost.contains(log_ref);
        let Self { messages, store } = self;
        let lost_before = messages.base.totals.removed[RemovalReason::Lost];

        let lost_keys: Vec<_> = store
            .retained
            .iter()
            .filter(|(_, retained)| is_lost(messages.get(retained.message_number).log_ref))
            .map(|(key, _)| key.clone())
            .collect();
        for key in lost_keys {
            messages.delete_retained(store, &key, RemovalReason::Lost);
        }

        for unmatched in std::mem::take(&mut store.unmatched_messages) {
            if is_lost(messages.get(unmatched.message_number).log_ref) {
                messages.release_reference(unmatched.message_number, RemovalReason::Lost);
            } else {
                store.unmatched_messages.push_back(unmatched);
            }
        }

        let ids: Vec<ClientId> = store.clients.keys().cloned().collect();
        for id in ids {
            self.remove_lost_client_messages(id, is_lost, out);
        }

        let base = &mut self.messages.base;
        base.losses.messages += base.totals.removed[RemovalReason::Lost] - lost_before;
    }

    fn write_state(&self, out: &mut Writer, _: &SlotPositions) {
        self.messages.write_snapshot(out);
        out.put(&self.store);
        if self.base().numbering_id != 0 {
            for client in self.store.clients.values() {
                if let Some(backlog) = &client.backlog {
                    out.put(backlog.last_number_reused_after_loss);
                }
            }
        }
    }

    fn read_state(&mut self, input: &mut Reader<'_>) -> Result<(), Error> {
        self.messages.read_snapshot(input)?;
        self.store = input.take()?;
        if self.base().numbering_id != 0 {
            for client in self.store.clients.values_mut() {
                if let Some(backlog) = &mut client.backlog {
                    backlog.last_number_reused_after_loss = input.take()?;
                }
            }
        }
        let restored = self.store.finish_restore(&mut self.messages);
        ensure_valid(restored.is_ok(), "held message")?;

        let entries: Vec<_> = self.log_refs().map(|log_ref| (log_ref.index, 1)).collect();
        self.base_mut().finish_restore(input, entries.into_iter())
    }

    fn snapshot_bytes(&self) -> u64 {
        let account_bytes = self.store.usage_counters.total[UsageKind::SessionMemory];
        SNAPSHOT_BYTES_PER_CLIENT * self.store.clients.len() as u64
            + account_bytes / MEMORY_BYTES_PER_SNAPSHOT_BYTE
    }

    fn open_backup_snapshot(&self, base: Base) -> AnyMachine {
        Box::new(Self {
            messages: self.messages.copy_for_backup(base),
            store: self.store.clone(),
        })
    }

    fn backup_message_count(&self) -> u64 {
        self.backup_record_count()
    }

    fn backup_snapshot_reader(&self) -> Box<dyn BackupReader> {
        self.base().build_backup_reader(self.backup_records())
    }
}

//! The MQTT store as a replicated state machine: implements [`Rules`], the hooks that the code
//! common to all queue machines (the *base*) calls for log entries, commands, snapshots and
//! backups.
//!
//! A *call* is a command that carries a request of `mqtt.proto`. A *step* is a unit of the work
//! budget that each log entry has.

use std::ops::Range;

use warren_machines::base::backup::BackupReader;
use warren_machines::base::snapshot::{Error, Positions, Reader, Writer, ensure};
use warren_machines::base::{
    AllowedCommands, AnyMachine, Arrival, Base, Config, Effect, Listed, LogEntry, LogRef, LostData,
    Malformed, MessageState, NextEntry, Redelivered, RepeatCause, Rules, Stats, Verdict,
    apply_shared_system_command, repeat_shared_reply,
};
use warren_machines::metadata::Policies;
use warren_model::name::ClientId;
use warren_proto::queue::{Restore, Resync};
use warren_proto::record::{Command, Exit, SessionId};

use super::accounts::Account;
use super::fan_out::Unmatched;
use super::messages::{LoggedMessage, Messages};
use super::requests::RequestOutcome;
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

/// For estimating a snapshot's size: the memory that is counted for sessions, divided by this.
const ACCOUNT_BYTES_PER_SNAPSHOT_BYTE: u64 = 8;

/// The state of one virtual host's store.
#[derive(Clone, Debug)]
pub struct StoreMachine {
    pub(super) messages: Messages,
    pub store: Store,
}

impl StoreMachine {
    /// Where each of the store's messages is in the log.
    pub(super) fn log_refs(&self) -> impl Iterator<Item = LogRef> {
        self.messages.iter_from(0).map(|(_, kept)| kept.log_ref)
    }
    /// Handles the sessions whose expiry, will or first message is due, until the work budget of
    /// the current log entry is used up.
    fn act_on_deadlines(&mut self, now_ms: u64) {
        while self.messages.has_steps()
            && let Some((due_ms, id)) = self.store.deadlines.first()
            && *due_ms <= now_ms
        {
            let id = id.clone();
            self.messages.act_on_deadline(&mut self.store, &id);
            self.messages.spend_steps(1);
        }
    }

    /// Removes the lost messages from one session's will and backlog.
    fn remove_lost_of_client(
        &mut self,
        id: ClientId,
        is_lost: impl Fn(LogRef) -> bool,
        out: &mut Vec<Effect>,
    ) {
        let Self { messages, store } = self;
        let mut client = store.take_client(&id).expect("no session ends meanwhile");
        if let Some(will) = &client.will
            && is_lost(messages.get(will.message).log_ref)
        {
            messages.release_holder(will.message, Exit::Lost);
            client.will = None;
        }

        if let Some(backlog) = &mut client.backlog {
            let sent_bytes_before = backlog.sent_bytes();
            backlog.remove_messages(Exit::Lost, messages, is_lost);
            // The connection may wait for a delivery that will not come, so it is closed. The
            // client's next connection begins with what is left.
            if backlog.sent_bytes() < sent_bytes_before
                && let Some(owner) = client.owner
            {
                store.oust(owner, out);
            }
        }
        messages.serve_and_put_back(store, id, client);
    }
}

impl Rules for StoreMachine {
    fn from_base(base: Base) -> Self {
        Self {
            messages: Messages::new(base),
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
    fn open_entry(&mut self, entry: &LogEntry<'_>, out: &mut Vec<Effect>) {
        self.messages.base.open_entry(entry.meta);

        self.messages.renew_steps();
        self.messages.expire_retained(&mut self.store);

        self.messages.renew_steps();
        self.act_on_deadlines(entry.meta.time_ms);

        self.messages.renew_steps();
        self.messages.serve_due(&mut self.store);
        self.messages.apply_new_policies(&mut self.store);

        self.messages.renew_steps();
        self.after_command(out);
    }

    fn close_entry(&mut self, index: u64, payload: &[u8]) {
        self.count_entry(index, payload.len());
        let stored = self.messages.len() + self.base().dead_letters_len() as usize;
        let live = self.base().live_entries.len();
        assert!(
            live <= stored && (stored == 0 || live > 0),
            "messages, and only they, keep entries in the log"
        );
    }

    fn next_deadline(&self) -> Option<u64> {
        if self.base().ended {
            return None;
        }

        let store = &self.store;
        let has_work =
            !store.unmatched.is_empty() || !store.due.is_empty() || store.unreviewed.is_some();
        let work_ms = has_work.then_some(0);
        let session_ms = store.deadlines.first().map(|(due_ms, _)| *due_ms);
        let retained_ms = store.expiries.first().map(|(expires_ms, _)| *expires_ms);
        let earliest_ms = [work_ms, session_ms, retained_ms]
            .into_iter()
            .flatten()
            .min()?;
        Some(earliest_ms.max(self.base().now_ms + 1))
    }

    /// Decides which commands the next log entry may have. Publishes wait while earlier ones are
    /// not matched with the subscriptions yet. MQTT requests overtake them only until a bound of
    /// unmatched messages, because a request can carry a message too.
    fn next_entry(&self, _: u64, _: &dyn Fn() -> bool) -> NextEntry {
        let unmatched = self.store.unmatched.len();
        let commands = if unmatched == 0 {
            AllowedCommands::All
        } else if unmatched < 2 * self.base().config.bounds.expired_max {
            AllowedCommands::TickAndCalls
        } else {
            AllowedCommands::OnlyTick
        };
        NextEntry {
            commands,
            ..NextEntry::DEFAULT
        }
    }

    /// Gives a message to the persistent sessions that subscribe to it. If a full session refuses
    /// it, the others get it all the same, unless it is from a queue that will send it again.
    fn publish(&mut self, _: u32, message: &Arrival<'_>, _: &mut Vec<Effect>) -> Verdict {
        let Self { messages, store } = self;
        let LoggedMessage { log_ref, summary } = LoggedMessage::from_arrival(message);
        let may_refuse =
            messages.base.salvage_since.is_none() && !messages.base.is_repeat(&message.stored);
        let is_refused = may_refuse && store.is_refused(&summary, messages);
        let is_store_full = may_refuse && messages.has_too_many_dead_letters(store);
        let will_be_sent_again = is_refused && message.stored.origin.is_some();
        if is_store_full || will_be_sent_again {
            messages.base.totals.refused += 1;
            return Verdict::Refused;
        }
        if messages.base.record_if_new(&message.stored, log_ref.index) {
            let message = messages.keep(log_ref, &summary);
            messages.enqueue(
                store,
                Unmatched {
                    message,
                    summary,
                    is_refused,
                },
            );
        }
        if is_refused {
            Verdict::Refused
        } else {
            Verdict::Accepted
        }
    }

    fn restore_message(&mut self, message: &Arrival<'_>, state: &Restore) -> Verdict {
        let was_dead_letter = self.base_mut().restore_dead_letter(message.log_ref, state);
        if was_dead_letter {
            return Verdict::Accepted;
        }
        self.messages
            .restore(&mut self.store, LoggedMessage::from_arrival(message), state)
    }

    fn call(
        &mut self,
        slot: Option<u32>,
        seq: u64,
        request: &[u8],
        message: Option<&Arrival<'_>>,
        out: &mut Vec<Effect>,
    ) -> Result<Verdict, Malformed> {
        let request = Request::from_bytes(request).ok_or(Malformed)?;
        let session = match slot {
            Some(slot) => self.base().session(slot),
            None if request.is_system() => SessionId::SYSTEM,
            None => return Err(Malformed),
        };

        let message = message.map(LoggedMessage::from_arrival);
        let Self { messages, store } = self;
        match messages.perform(store, session, seq, &request, message, out) {
            RequestOutcome::Accepted => messages.answer(store, session, seq, &request, out),
            RequestOutcome::Failed(status) => out.push(answer(session, seq, status.into())),
            RequestOutcome::Refused => return Ok(Verdict::Refused),
        }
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
        let request = Request::from_bytes(request).ok_or(Malformed)?;
        let session = self.base().session(slot);
        self.messages
            .answer(&self.store, session, seq, &request, out);
        Ok(())
    }

    fn apply_system(
        &mut self,
        command: Command<'_>,
        out: &mut Vec<Effect>,
    ) -> Result<(), Malformed> {
        // The store has a record of its own for each of the base's dead letters.
        if let Command::RemoveDeadLetters(_, ranges) = &command {
            for range in ranges {
                let numbers = range.first..=range.first.saturating_add(u64::from(range.len) - 1);
                self.store
                    .forget_letters(numbers, &mut self.messages.effects);
            }
        }
        apply_shared_system_command(self, command, out)
    }

    fn after_command(&mut self, out: &mut Vec<Effect>) {
        self.messages.fan_out(&mut self.store);
        out.append(&mut self.messages.effects);
    }

    fn reconfigure(&mut self, config: &Config) {
        self.store.policies = Policies::decode(&config.settings.policies);
        self.store.unreviewed = self.store.clients.keys().next().cloned();
    }

    fn clear(&mut self) -> u64 {
        // The dead letters stay until their targets have them.
        let letters = std::mem::take(&mut self.store.letters);
        self.store = Store::default();
        for (number, letter) in letters {
            self.store.add_letter(number, letter);
        }
        self.messages.clear()
    }

    fn session_ended(&mut self, _: u32, session: SessionId) {
        self.store.ousted.remove(&session);
        self.store.routes.session_ended(session);
        self.messages.end_ownership(&mut self.store, session);
    }

    fn remind_session(&self, slot: u32, out: &mut Vec<Effect>) {
        if let Some(id) = self.store.owners.get(&self.base().session(slot)) {
            self.store.send_forward_progress(id, out);
        }
    }

    fn repeat_notices(&self, _: RepeatCause, out: &mut Vec<Effect>) {
        for session in &self.store.ousted {
            out.push(answer(*session, 0, Status::Ousted.into()));
        }
    }

    fn redeliver(&self, slot: u32, _: &Resync, out: &mut Vec<Effect>) -> Redelivered {
        let session = self.base().session(slot);
        if let Some((_, client)) = self.store.owned_by(session)
            && let Some(backlog) = &client.backlog
        {
            backlog.resend(session, 0, &self.messages, out);
        }
        Redelivered::All
    }

    fn contents(&self) -> Stats {
        self.messages.contents()
    }

    fn has_own_messages_in(&self, index: u64, holes: &[Range<usize>]) -> bool {
        let lost = LostData::Parts { index, holes };
        self.log_refs().any(|log_ref| lost.contains(log_ref))
    }

    fn list(&self, from: u64, count: usize) -> Vec<Listed> {
        self.messages
            .iter_from(from)
            .take(count)
            .map(|(number, kept)| Listed {
                number,
                log_ref: kept.log_ref,
                state: MessageState::Ready,
                deliveries: 0,
                modified: None,
            })
            .collect()
    }

    fn numbers(&self) -> Range<u64> {
        0..self.messages.next_number()
    }

    fn own_memory(&self) -> usize {
        let accounts = [
            Account::Sessions,
            Account::Retained,
            Account::Backlog,
            Account::KeptBacklog,
        ];
        let usage = self.usage();
        let bytes: u64 = accounts.into_iter().map(|account| usage[account]).sum();
        size_of::<Store>() + bytes as usize
    }

    fn query(&self, question: &str) -> Option<String> {
        let query: StoreQuery = serde_json::from_str(question).ok()?;
        serde_json::to_string(&query.read(self)).ok()
    }

    fn remove_lost(&mut self, lost: LostData<'_>, out: &mut Vec<Effect>) {
        let is_lost = |log_ref: LogRef| lost.contains(log_ref);
        let Self { messages, store } = self;
        let lost_before = messages.base.totals.gone[Exit::Lost];

        let lost_keys: Vec<_> = store
            .retained
            .iter()
            .filter(|(_, retained)| is_lost(messages.get(retained.message).log_ref))
            .map(|(key, _)| key.clone())
            .collect();
        for key in lost_keys {
            messages.delete_retained(store, &key, Exit::Lost);
        }

        for unmatched in std::mem::take(&mut store.unmatched) {
            if is_lost(messages.get(unmatched.message).log_ref) {
                messages.release_holder(unmatched.message, Exit::Lost);
            } else {
                store.unmatched.push_back(unmatched);
            }
        }

        let ids: Vec<ClientId> = store.clients.keys().cloned().collect();
        for id in ids {
            self.remove_lost_of_client(id, is_lost, out);
        }

        let base = &mut self.messages.base;
        base.losses.messages += base.totals.gone[Exit::Lost] - lost_before;
    }

    fn write_state(&self, out: &mut Writer, _: &Positions) {
        self.messages.write(out);
        out.put(&self.store);
    }

    fn read_state(&mut self, input: &mut Reader<'_>) -> Result<(), Error> {
        self.messages.read(input)?;
        self.store = input.take()?;
        let restored = self.store.finish_restore(&mut self.messages);
        ensure(restored.is_ok(), "held message")?;

        let entries: Vec<_> = self.log_refs().map(|log_ref| (log_ref.index, 1)).collect();
        self.base_mut().finish_restore(input, entries.into_iter())
    }

    fn snapshot_bytes(&self) -> u64 {
        let account_bytes = self.store.accounts.total[Account::Sessions];
        SNAPSHOT_BYTES_PER_CLIENT * self.store.clients.len() as u64
            + account_bytes / ACCOUNT_BYTES_PER_SNAPSHOT_BYTE
    }

    fn open_backup(&self, base: Base) -> AnyMachine {
        Box::new(Self {
            messages: self.messages.copy(base),
            store: self.store.clone(),
        })
    }

    fn backup_len(&self) -> u64 {
        self.records_len()
    }

    fn read_backup(&self) -> Box<dyn BackupReader> {
        self.base().backup_reader(self.records())
    }
}

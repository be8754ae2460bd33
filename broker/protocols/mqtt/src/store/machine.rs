//! Puts the store on the base of all machines.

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
use super::messages::{Messages, Summary};
use super::{Performed, Store, StoreQuery};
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

/// The state of one virtual host's store.
#[derive(Clone, Debug)]
pub struct StoreMachine {
    pub(super) messages: Messages,
    pub store: Store,
}

fn summarized(message: &Arrival<'_>) -> (LogRef, Summary) {
    (message.log_ref, Summary::of(&message.stored))
}

impl StoreMachine {
    /// Where each of the store's messages is in the log.
    pub(super) fn log_refs(&self) -> impl Iterator<Item = LogRef> {
        self.messages.from(0).map(|(_, kept)| kept.log_ref)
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

    /// Does what is due or was left over. Each kind of work has the steps of an entry, so that none
    /// keeps the others waiting.
    fn open_entry(&mut self, entry: &LogEntry<'_>, out: &mut Vec<Effect>) {
        let meta = entry.meta;
        let Self { messages, store } = self;
        messages.base.open_entry(meta);
        messages.renew_steps();
        messages.expire_retained(store);
        messages.renew_steps();
        while messages.has_steps()
            && let Some((_, id)) = store
                .deadlines
                .first()
                .filter(|(due_ms, _)| *due_ms <= meta.time_ms)
                .cloned()
        {
            messages.act_on_deadline(store, &id);
            messages.spend(1);
        }
        messages.renew_steps();
        messages.serve_due(store);
        messages.renew_steps();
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
        let Store {
            unmatched,
            due,
            unreviewed,
            deadlines,
            expiries,
            ..
        } = &self.store;
        let has_work = !unmatched.is_empty() || !due.is_empty() || unreviewed.is_some();
        let times = [
            has_work.then_some(0),
            deadlines.first().map(|it| it.0),
            expiries.first().map(|it| it.0),
        ];
        Some(
            times
                .into_iter()
                .flatten()
                .min()
                .filter(|_| !self.base().ended)?
                .max(self.base().now_ms + 1),
        )
    }

    /// Publishes wait while earlier ones are not matched with the subscriptions yet. Calls pass
    /// them only up to a bound, because a call can have a message too.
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

    /// Gives a message to its subscribers. If one of them refuses it, the others get it all the
    /// same, unless it is from a queue that will send it again.
    fn publish(&mut self, _: u32, message: &Arrival<'_>, _: &mut Vec<Effect>) -> Verdict {
        let Self { messages, store } = self;
        let (log_ref, summary) = summarized(message);
        let may_refuse =
            messages.base.salvage_since.is_none() && !messages.base.is_repeat(&message.stored);
        let is_refused = may_refuse && store.is_refused(&summary, messages);
        if (may_refuse && messages.is_overfull(store))
            || (is_refused && message.stored.origin.is_some())
        {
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
        let is_restored = self
            .messages
            .restore(&mut self.store, summarized(message), state);
        if is_restored {
            Verdict::Accepted
        } else {
            Verdict::Refused
        }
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
        match self.messages.perform(
            &mut self.store,
            (session, seq),
            &request,
            message.map(summarized),
            out,
        ) {
            Performed::Accepted => self
                .messages
                .answer(&self.store, session, seq, &request, out),
            Performed::Failed(status) => out.push(answer(session, seq, status.into())),
            Performed::Refused => return Ok(Verdict::Refused),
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
        let letters = std::mem::take(&mut self.store.letters);
        self.store = Store::default();
        letters
            .into_iter()
            .for_each(|(number, letter)| self.store.add_letter(number, letter));
        self.messages.clear()
    }

    fn session_ended(&mut self, _: u32, session: SessionId) {
        self.store.ousted.remove(&session);
        self.store.routes.session_ended(session);
        self.messages.leave(&mut self.store, session);
    }

    fn remind_session(&self, slot: u32, out: &mut Vec<Effect>) {
        self.store
            .owners
            .get(&self.base().session(slot))
            .into_iter()
            .for_each(|id| self.store.tell_forwarded(id, out));
    }

    fn repeat_notices(&self, _: RepeatCause, out: &mut Vec<Effect>) {
        out.extend(
            self.store
                .ousted
                .iter()
                .map(|session| answer(*session, 0, Status::Ousted.into())),
        );
    }

    fn redeliver(&self, slot: u32, _: &Resync, out: &mut Vec<Effect>) -> Redelivered {
        let session = self.base().session(slot);
        let backlog = self
            .store
            .owned_by(session)
            .and_then(|(_, client)| client.backlog.as_ref());
        backlog
            .into_iter()
            .for_each(|backlog| backlog.repeat(session, 0, &self.messages, out));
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
            .from(from)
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
        size_of::<Store>()
            + accounts
                .map(|account| self.usage()[account])
                .iter()
                .sum::<u64>() as usize
    }

    fn query(&self, question: &str) -> Option<String> {
        serde_json::to_string(
            &serde_json::from_str::<StoreQuery>(question)
                .ok()?
                .read(self),
        )
        .ok()
    }

    fn remove_lost(&mut self, lost: LostData<'_>, out: &mut Vec<Effect>) {
        let is_lost = |log_ref: LogRef| lost.contains(log_ref);
        let Self { messages, store } = self;
        let lost_before = messages.base.totals.gone[Exit::Lost];
        let retained = store
            .retained
            .iter()
            .filter(|(_, retained)| is_lost(messages.get(retained.message).log_ref));
        for key in Vec::from_iter(retained.map(|(key, _)| key.clone())) {
            messages.delete_retained(store, &key, Exit::Lost);
        }
        for unmatched in std::mem::take(&mut store.unmatched) {
            match is_lost(messages.get(unmatched.message).log_ref) {
                true => messages.release(unmatched.message, Exit::Lost),
                false => store.unmatched.push_back(unmatched),
            }
        }
        for id in Vec::<ClientId>::from_iter(store.clients.keys().cloned()) {
            let mut client = store.take(&id).expect("no session ends meanwhile");
            let will = client
                .will
                .take_if(|will| is_lost(messages.get(will.message).log_ref));
            will.into_iter()
                .for_each(|will| messages.release(will.message, Exit::Lost));
            let had_deliveries = client
                .backlog
                .iter_mut()
                .any(|backlog| backlog.remove(Exit::Lost, messages, is_lost));
            // Its owner may wait for a delivery that will not come. The next one begins with what
            // is left.
            client
                .owner
                .filter(|_| had_deliveries)
                .into_iter()
                .for_each(|owner| store.oust(owner, out));
            messages.serve(store, id, client);
        }
        messages.base.losses.messages += messages.base.totals.gone[Exit::Lost] - lost_before;
    }

    fn write_state(&self, out: &mut Writer, _: &Positions) {
        self.messages.write(out);
        out.put(&self.store);
    }

    fn read_state(&mut self, input: &mut Reader<'_>) -> Result<(), Error> {
        self.messages.read(input)?;
        self.store = input.take()?;
        ensure(
            self.store.finish_restore(&mut self.messages),
            "held message",
        )?;
        let entries: Vec<_> = self.log_refs().map(|log_ref| (log_ref.index, 1)).collect();
        self.base_mut().finish_restore(input, entries.into_iter())
    }

    fn snapshot_bytes(&self) -> u64 {
        // Beside its names, a snapshot has few bytes of what an account counts.
        128 * self.store.clients.len() as u64 + self.store.accounts.total[Account::Sessions] / 8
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

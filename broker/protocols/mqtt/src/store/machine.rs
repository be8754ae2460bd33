//! Puts the store on the base of all machines.

use std::ops::Range;

use warren_machines::base::backup::BackupReader;
use warren_machines::base::snapshot::{Error, Positions, Reader, Writer, ensure};
use warren_machines::base::{
    AnyMachine, Arrival, Base, Config, Effect, Listed, LogRef, MessageState, Rules, Stats,
};
use warren_machines::metadata::Policies;
use warren_model::name::ClientId;
use warren_proto::machine::Meta;
use warren_proto::queue::{Restore, Resync};
use warren_proto::record::{Exit, NumberRange, SessionId};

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

impl Rules for StoreMachine {
    fn on(base: Base) -> Self {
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
    fn open_entry(&mut self, meta: &Meta, _: &[u8], out: &mut Vec<Effect>) {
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

    fn needs_ticks_first(&self, _: u64, _: &dyn Fn() -> bool) -> bool {
        !self.store.unmatched.is_empty()
    }

    /// Up to a bound, because a call can have a message too.
    fn passes_calls_with_ticks(&self) -> bool {
        self.store.unmatched.len() < 2 * self.base().config.bounds.expired_max
    }

    /// Gives a message to its subscribers. If one of them refuses it, the others get it all the
    /// same, unless it is from a queue that will send it again.
    fn publish(&mut self, _: u32, message: &Arrival<'_>, _: &mut Vec<Effect>) -> bool {
        let Self { messages, store } = self;
        let (log_ref, summary) = summarized(message);
        let may_refuse =
            messages.base.salvage_since.is_none() && !messages.base.is_repeat(&message.stored);
        let is_refused = may_refuse && store.is_refused(&summary, messages);
        if (may_refuse && messages.is_overfull(store))
            || (is_refused && message.stored.origin.is_some())
        {
            messages.base.totals.refused += 1;
            return false;
        }
        if messages.base.is_new(&message.stored, log_ref.index) {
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
        !is_refused
    }

    fn restore_message(&mut self, message: &Arrival<'_>, state: &Restore) -> bool {
        self.base_mut().restore_dead_letter(message.log_ref, state)
            || self
                .messages
                .restore(&mut self.store, summarized(message), state)
    }

    fn call(
        &mut self,
        (slot, seq): (Option<u32>, u64),
        request: &[u8],
        message: Option<&Arrival<'_>>,
        out: &mut Vec<Effect>,
    ) -> Option<bool> {
        let request = Request::from_bytes(request)?;
        let session = match slot {
            Some(slot) => self.base().session(slot),
            None => request.is_system().then_some(SessionId::SYSTEM)?,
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
            Performed::Refused => return Some(false),
        }
        Some(true)
    }

    fn answer_call(&self, slot: u32, seq: u64, request: &[u8], out: &mut Vec<Effect>) -> bool {
        let session = self.base().session(slot);
        Request::from_bytes(request)
            .map(|request| {
                self.messages
                    .answer(&self.store, session, seq, &request, out)
            })
            .is_some()
    }

    fn after_command(&mut self, out: &mut Vec<Effect>) {
        self.messages.fan_out(&mut self.store);
        out.append(&mut self.messages.effects);
    }

    fn dead_letters_removed(&mut self, numbers: &[NumberRange]) {
        for range in numbers {
            let numbers = range.first..=range.first.saturating_add(u64::from(range.len) - 1);
            self.store
                .forget_letters(numbers, &mut self.messages.effects);
        }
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

    fn remind(&self, slot: u32, out: &mut Vec<Effect>) {
        self.store
            .owners
            .get(&self.base().session(slot))
            .into_iter()
            .for_each(|id| self.store.tell_forwarded(id, out));
    }

    fn repeat_notices(&self, out: &mut Vec<Effect>) {
        out.extend(
            self.store
                .ousted
                .iter()
                .map(|session| answer(*session, 0, Status::Ousted.into())),
        );
    }

    fn redeliver(&self, slot: u32, _: &Resync, out: &mut Vec<Effect>) -> bool {
        let session = self.base().session(slot);
        let backlog = self
            .store
            .owned_by(session)
            .and_then(|(_, client)| client.backlog.as_ref());
        backlog
            .into_iter()
            .for_each(|backlog| backlog.repeat(session, 0, &self.messages, out));
        false
    }

    fn contents(&self) -> Stats {
        self.messages.contents()
    }

    fn log_refs(&self) -> Box<dyn Iterator<Item = LogRef> + '_> {
        Box::new(self.messages.from(0).map(|(_, kept)| kept.log_ref))
    }

    fn list(&self, from: u64, count: usize) -> Vec<Listed> {
        self.messages
            .from(from)
            .take(count)
            .map(|(number, kept)| (number, kept.log_ref, MessageState::Ready, 0))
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

    fn remove_lost(&mut self, is_lost: &dyn Fn(LogRef) -> bool, out: &mut Vec<Effect>) {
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
        )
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

//! Puts the store on the base of all machines.

use std::collections::BTreeMap;
use std::ops::{Bound, Range};

use prost::Message as _;
use warren_machines::base::backup::{BackupReader, Saved};
use warren_machines::base::snapshot::{Error, Positions, Reader, Writer};
use warren_machines::base::{AnyMachine, Arrival, Base, Effect, Listed, LogRef, MessageState, Rules, Stats};
use warren_model::name::RoutingKey;
use warren_proto::machine::Meta;
use warren_proto::queue::Restore;
use warren_proto::record::{Exit, NumberRange, SessionId};

use super::messages::Messages;
use super::{Performed, Retain, Store, StoreQuery};
use crate::wire::{SavedSession, Status, answer, request::Kind as Request};

/// The state of one virtual host's store.
#[derive(Clone, Debug)]
pub struct StoreMachine {
    pub(super) messages: Messages,
    pub store: Store,
    /// How many more expired messages this entry can remove.
    expired_left: usize,
}

impl StoreMachine {
    /// The retained messages from this routing key on, ascending: the key, the number, the message, and when it expires.
    pub fn retained<'a>(&'a self, from: &'a str) -> impl Iterator<Item = (&'a RoutingKey, u64, LogRef, Option<u64>)> {
        self.store.retained.range::<str, _>((Bound::Included(from), Bound::Unbounded)).filter_map(|(key, seq)| {
            let (_, log_ref, expires_ms) = self.messages.from(*seq).next().filter(|(found, ..)| found == seq)?;
            Some((key, *seq, log_ref, (expires_ms > 0).then_some(expires_ms)))
        })
    }

    fn expire(&mut self) {
        while self.expired_left > 0
            && let Some((_, seq)) = self.messages.next_expiry().filter(|(due_ms, _)| *due_ms <= self.base().now_ms)
        {
            self.expired_left -= 1;
            self.store.forget(seq);
            self.messages.remove(seq, Exit::Expired);
            self.base_mut().totals.expired += 1;
        }
    }

    /// The sessions for a backup, each with the number of its will. A will may have been lost with its log entry.
    fn saved_sessions(&self) -> impl Iterator<Item = (Option<u64>, SavedSession)> {
        self.store.saved(self.base().now_ms).map(|(will, saved)| {
            match will.filter(|will| self.messages.get(*will).is_some()) {
                Some(will) => (Some(will), saved),
                None => (None, SavedSession { will_delay_s: None, ..saved }),
            }
        })
    }
}

impl Rules for StoreMachine {
    fn on(base: Base) -> Self {
        Self { messages: Messages::new(base), store: Store::default(), expired_left: 0 }
    }

    fn base(&self) -> &Base {
        &self.messages.base
    }

    fn base_mut(&mut self) -> &mut Base {
        &mut self.messages.base
    }

    /// Removes what has expired, sends the wills that are due and ends the sessions that have expired, up to the limit for one
    /// entry.
    fn open_entry(&mut self, meta: &Meta, _: &[u8], _: &mut Vec<Effect>) {
        self.base_mut().open_entry(meta);
        let steps_max = self.base().config.bounds.expired_max;
        self.expired_left = steps_max;
        self.expire();
        let due = self.store.deadlines.iter().take_while(|(due_ms, _)| *due_ms <= meta.time_ms).take(steps_max);
        for id in Vec::from_iter(due.map(|(_, id)| id.clone())) {
            self.messages.act_on_deadline(&mut self.store, &id);
        }
    }

    fn close_entry(&mut self, index: u64, payload: &[u8]) {
        self.count_entry(index, payload.len());
        let (stored, live) =
            (self.messages.len() + self.base().dead_letters_len() as usize, self.base().live_entries.len());
        assert!(live <= stored && (stored == 0 || live > 0), "messages, and only they, keep entries in the log");
    }

    fn next_deadline(&self) -> Option<u64> {
        let due = self.messages.next_expiry().map(|(due_ms, _)| due_ms).into_iter().chain(self.store.next_deadline());
        Some(due.min().filter(|_| !self.base().ended)?.max(self.base().now_ms + 1))
    }

    /// Replaces the retained message with this one's routing key. Refuses it for a limit, or if the session is no owner: its
    /// client may have retained a later value through its next connection.
    fn publish(&mut self, slot: u32, message: &Arrival<'_>, _: &mut Vec<Effect>) -> bool {
        let (Self { messages, store, .. }, retain) = (self, Retain::of(&message.stored));
        let may = messages.base.salvage_since.is_some()
            || (store.owners.contains_key(&messages.base.session(slot))
                && messages.may_retain(store, message.log_ref, &retain));
        may.then(|| messages.retain(store, message.log_ref, retain)).is_some()
    }

    fn restore_message(&mut self, Arrival { log_ref, stored, .. }: &Arrival<'_>, state: &Restore) -> bool {
        self.base_mut().restore_dead_letter(*log_ref, state)
            || self.messages.restore(&mut self.store, *log_ref, stored, state)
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
            None if matches!(request, Request::QueuesDeleted(_) | Request::Checked(_) | Request::Rewrite(_)) => {
                SessionId::SYSTEM
            }
            None => return None,
        };
        let message = message.map(|message| (message.log_ref, message.stored));
        match self.messages.perform(&mut self.store, session, &request, message, out) {
            Performed::Accepted => self.messages.answer(&self.store, session, seq, &request, out),
            Performed::Failed(status) => out.push(answer(session, seq, status.into())),
            Performed::Refused => return Some(false),
        }
        Some(true)
    }

    fn answer_call(&self, slot: u32, seq: u64, request: &[u8], out: &mut Vec<Effect>) -> bool {
        let session = self.base().session(slot);
        Request::from_bytes(request)
            .map(|request| self.messages.answer(&self.store, session, seq, &request, out))
            .is_some()
    }

    fn after_command(&mut self, _: &mut Vec<Effect>) {
        self.expire();
    }

    fn dead_letters_removed(&mut self, numbers: &[NumberRange]) {
        for range in numbers {
            self.store.forget_letters(range.first..=range.first.saturating_add(u64::from(range.len) - 1));
        }
    }

    fn clear(&mut self) -> u64 {
        let all = Vec::from_iter(self.messages.from(0).map(|(seq, ..)| seq));
        for &seq in &all {
            self.store.forget(seq);
            self.messages.take(seq);
        }
        all.len() as u64
    }

    fn session_ended(&mut self, _: u32, session: SessionId) {
        self.store.ousted.remove(&session);
        self.messages.leave(&mut self.store, session);
    }

    fn repeat_notices(&self, out: &mut Vec<Effect>) {
        out.extend(self.store.ousted.iter().map(|session| answer(*session, 0, Status::Ousted.into())));
    }

    fn contents(&self) -> Stats {
        Stats { ready: self.messages.len() as u64, ready_bytes: self.messages.bytes(), ..Stats::default() }
    }

    fn log_refs(&self) -> Box<dyn Iterator<Item = LogRef> + '_> {
        Box::new(self.messages.from(0).map(|(_, log_ref, _)| log_ref))
    }

    fn list(&self, from: u64, count: usize) -> Vec<Listed> {
        self.messages.from(from).take(count).map(|(seq, log_ref, _)| (seq, log_ref, MessageState::Ready, 0)).collect()
    }

    fn numbers(&self) -> Range<u64> {
        0..self.messages.next_seq()
    }

    fn own_memory(&self) -> usize {
        size_of::<Store>() + self.messages.len() * 2 * size_of::<(u64, LogRef, u64)>()
    }

    fn query(&self, question: &str) -> Option<String> {
        serde_json::to_string(&serde_json::from_str::<StoreQuery>(question).ok()?.read(self)).ok()
    }

    fn remove_lost(&mut self, is_lost: &dyn Fn(LogRef) -> bool, _: &mut Vec<Effect>) {
        for (seq, ..) in Vec::from_iter(self.messages.from(0).filter(|(_, log_ref, _)| is_lost(*log_ref))) {
            self.store.forget(seq);
            self.messages.remove(seq, Exit::Lost);
            self.base_mut().losses.messages += 1;
        }
    }

    fn write_state(&self, out: &mut Writer, _: &Positions) {
        self.messages.write(out);
        out.put(&self.store);
    }

    fn read_state(&mut self, input: &mut Reader<'_>) -> Result<(), Error> {
        self.messages.read(input)?;
        self.store = input.take()?;
        self.store.finish_restore();
        Ok(())
    }

    fn snapshot_bytes(&self) -> u64 {
        128 * self.store.clients.len() as u64
    }

    fn open_backup(&self, base: Base) -> AnyMachine {
        Box::new(Self { messages: self.messages.copy(base), store: self.store.clone(), expired_left: 0 })
    }

    fn backup_len(&self) -> u64 {
        (self.messages.len() + self.saved_sessions().filter(|(will, _)| will.is_none()).count()) as u64
    }

    /// A session goes with its will, or else after the messages.
    fn read_backup(&self) -> Box<dyn BackupReader> {
        let state = |saved: SavedSession| Restore {
            own: saved.encode_to_vec().into(),
            queues: saved.holds.into_iter().map(|hold| (hold.queue, hold.group)).collect(),
            ..Restore::default()
        };
        let (wills, others): (Vec<_>, Vec<_>) = self.saved_sessions().partition(|(will, _)| will.is_some());
        let mut wills = BTreeMap::from_iter(wills);
        let messages =
            Vec::from_iter(self.messages.from(0)).into_iter().map(move |(seq, log_ref, expires_ms)| -> Saved {
                (log_ref, Restore { expires_ms, ..wills.remove(&Some(seq)).map(state).unwrap_or_default() }, None)
            });
        self.base().backup_reader(
            messages.chain(others.into_iter().map(move |(_, saved)| (LogRef::default(), state(saved), None))),
        )
    }
}

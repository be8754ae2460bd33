//! The messages that the store publishes: wills, retained messages, and a persistent session's
//! publishes with QoS 2.
//!
//! In one step it retains such a message, gives it to its own sessions, and makes a dead letter of
//! it for all other queues. So all subscribers get the retained messages of a topic in the order in
//! which they are stored, and each gets them once.

use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};
use warren_machines::base::{Effect, LogRef, Reason, Route};
use warren_model::mqtt::Qos;
use warren_model::name::ClientId;
use warren_proto::record::{Exit, SessionId};

use super::accounts::{self, Account, MESSAGE_BYTES, Usage};
use super::fan_out::Unmatched;
use super::messages::{Messages, Summary};
use super::{Client, Store};
use crate::names::SMALL_WILL_BYTES;
use crate::wire::{self as mqtt, WillLease, answer, answer::Kind as Answer};

/// How many packet ids a session may have unreleased while [`Account::Sessions`] is full. They cost
/// what a session does.
const UNRELEASED_MIN: usize = 64;

/// How long a client waits for its last will to arrive. Wills can be held up by the inbox of an
/// unreachable node, until that is deleted after five seconds.
const WILL_WAIT_MS: u64 = 8_000;

/// A holder of a message that is published after its client's connection has ended.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Will {
    pub(super) delay_s: u32,
    pub(super) message: u64,
    /// The size of its publish payload.
    pub(super) len: u32,
    pub(super) summary: Summary,
    pub(super) lease: WillLease,
}

/// Whose message a dead letter is.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Letter {
    client: ClientId,
    user: u64,
    /// For a will: the size of its publish payload.
    will_len: Option<u32>,
}

impl Letter {
    fn usage(&self) -> Usage {
        let memory = MESSAGE_BYTES + accounts::name(self.client.len());
        match self.will_len {
            Some(len) => Usage::of([
                (Account::Wills, memory),
                (Account::WillPayloads, len.into()),
            ]),
            None => Usage::of([(Account::Forwards, memory)]),
        }
    }
}

impl Store {
    pub(super) fn add_letter(&mut self, number: u64, letter: Letter) {
        self.accounts.add(letter.user, letter.usage());
        match letter.will_len {
            Some(_) => _ = self.sent_wills.insert((letter.client.clone(), number)),
            None => *self.forwards.entry(letter.client.clone()).or_default() += 1,
        }
        self.letters.insert(number, letter);
    }

    /// Must be called when the dead letters with these numbers are gone. Tells the clients that
    /// have forwarded them.
    pub(super) fn forget_letters(&mut self, numbers: RangeInclusive<u64>, out: &mut Vec<Effect>) {
        let mut senders = Vec::new();
        for (number, letter) in self.letters.extract_if(numbers, |_, _| true) {
            self.accounts.remove(letter.user, letter.usage());
            if letter.will_len.is_some() {
                self.sent_wills.remove(&(letter.client, number));
                continue;
            }
            let left = self
                .forwards
                .get_mut(&letter.client)
                .expect("each forwarded message is counted");
            *left -= 1;
            if *left == 0 {
                self.forwards.remove(&letter.client);
            }
            senders.push(letter.client);
        }
        senders.sort_unstable();
        senders.dedup();
        senders.iter().for_each(|id| self.tell_forwarded(id, out));
    }

    pub(super) fn forwarded(&self, id: &ClientId, client: &Client) -> mqtt::Forwarded {
        mqtt::Forwarded {
            number: client.last_forward,
            left: self.forwards.get(id).copied().unwrap_or(0),
        }
    }

    pub(super) fn tell_forwarded(&self, id: &ClientId, out: &mut Vec<Effect>) {
        if let Some(
            client @ Client {
                owner: Some(owner),
                last_forward: 1..,
                ..
            },
        ) = self.clients.get(id)
        {
            out.push(answer(
                *owner,
                0,
                Answer::Forwarded(self.forwarded(id, client)),
            ));
        }
    }

    /// The wills that wait for their delays, and that are due before this time, each with its
    /// client id.
    pub(super) fn wills_before(&self, time_ms: u64) -> impl Iterator<Item = (&ClientId, &Will)> {
        let due = self
            .deadlines
            .iter()
            .take_while(move |(due_ms, _)| *due_ms < time_ms);
        let absent = due.filter(|(_, id)| self.clients[id].owner.is_none());
        absent.filter_map(|(_, id)| self.clients[id].will.as_deref().map(|will| (id, will)))
    }

    /// A will that is kept will be sent, so this is the only time at which it can be refused.
    pub(super) fn may_keep_will(&self, user: u64, len: u32, known: Option<&Client>) -> bool {
        let replaced_len = known
            .and_then(|known| known.will.as_ref())
            .map_or(0, |will| will.len);
        let has_room = self.accounts.total[Account::WillPayloads] < self.limits.bytes
            && self.has_room_for(user, len, replaced_len);
        !self.is_full(user, Account::Wills) && (has_room || len <= SMALL_WILL_BYTES)
    }
}

impl Messages {
    /// Publishes the message with this number, and ends its holder.
    fn publish(
        &mut self,
        store: &mut Store,
        (message, summary): (u64, Summary),
        letter: Letter,
        is_refused: bool,
    ) {
        if summary.retain {
            self.retain(store, letter.user, message, &summary);
        }
        // A full queue may refuse a message with QoS 0, as it does when the message comes from its
        // publisher.
        let is_at_least_once = summary.qos > Qos::AtMostOnce || letter.will_len.is_some();
        self.share(message);
        let number = self.send_on(
            message,
            Reason::Expired,
            Route {
                is_at_least_once,
                ..Route::default()
            },
        );
        store.add_letter(number, letter);
        self.enqueue(
            store,
            Unmatched {
                message,
                summary,
                is_refused,
            },
        );
    }

    /// Accepts a publish, unless its packet id shows that it is a repeat. Returns false if it is
    /// refused.
    pub(super) fn forward(
        &mut self,
        store: &mut Store,
        session: SessionId,
        forward: &mqtt::Forward,
        (log_ref, mut summary): (LogRef, Summary),
    ) -> bool {
        let owned = store.owners.get(&session).cloned();
        let user = owned.as_ref().map_or(0, |id| store.clients[id].user);
        let mut is_refused = false;
        // A salvage may have missed the Connect or a Release, and the publish was confirmed.
        if self.base.salvage_since.is_none() {
            let is_unkept = summary.retain && !self.may_retain(store, user, log_ref, &summary);
            is_refused = store.is_refused(&summary, self);
            let is_full = store.is_full(user, Account::Forwards)
                || self.is_overfull(store)
                || (summary.qos > Qos::AtMostOnce && (is_unkept || is_refused));
            summary.retain &= !is_unkept;
            let unreleased_max = if store.is_full(user, Account::Sessions) {
                UNRELEASED_MIN
            } else {
                usize::MAX
            };
            let verdict = self.change_owned(store, session, |_, _, client| {
                client.admit(forward, is_full, unreleased_max)
            });
            if let Err(is_accepted) = verdict.unwrap_or(Err(false)) {
                return is_accepted;
            }
        }
        let letter = Letter {
            client: owned.unwrap_or_default(),
            user,
            will_len: None,
        };
        let message = self.keep(log_ref, &summary);
        self.publish(store, (message, summary), letter, is_refused);
        true
    }

    /// Whether the client's last will is still on its way, and the client has to wait for that.
    pub(super) fn awaits_will(&self, store: &Store, id: &ClientId) -> bool {
        let last = store
            .sent_wills
            .range((id.clone(), 0)..=(id.clone(), u64::MAX))
            .next_back();
        let found = last.and_then(|(_, letter)| self.base.dead_letter(*letter));
        found.is_some_and(|(will, _)| self.base.now_ms.abs_diff(will.time_ms) < WILL_WAIT_MS)
    }

    pub(super) fn keep_will(
        &mut self,
        (log_ref, summary): (LogRef, Summary),
        delay_s: u32,
        lease: WillLease,
    ) -> Box<Will> {
        Box::new(Will {
            delay_s,
            message: self.keep(log_ref, &summary),
            len: log_ref.len,
            summary,
            lease,
        })
    }

    pub(super) fn cancel_will(&mut self, will: Option<Box<Will>>) {
        will.into_iter()
            .for_each(|will| self.release(will.message, Exit::Acknowledged));
    }

    pub(super) fn send_will(&mut self, store: &mut Store, id: &ClientId, client: &mut Client) {
        let agreed_ms = self.base.clock_lag.to_agreed_ms(self.base.now_ms);
        let has_expired =
            |will: &mut Box<Will>| will.lease.expires_ms.is_some_and(|ms| ms <= agreed_ms);
        let expired = client.will.take_if(has_expired);
        self.cancel_will(expired);
        let Some(Will {
            message: kept,
            len,
            mut summary,
            ..
        }) = client.will.take().map(|will| *will)
        else {
            return;
        };
        let log_ref = self.get(kept).log_ref;
        // It may always replace a value such as "online".
        summary.retain &= store.retained.contains_key(&summary.key)
            || self.may_retain(store, client.user, log_ref, &summary);
        // Its number and its expiry are those of a message that arrives now.
        let message = self.keep(log_ref, &summary);
        self.release(kept, Exit::Acknowledged);
        let letter = Letter {
            client: id.clone(),
            user: client.user,
            will_len: Some(len),
        };
        self.publish(store, (message, summary), letter, false);
    }
}

impl Client {
    /// Records a publish of its owner. If that must not be published, the error says whether it is
    /// confirmed all the same.
    fn admit(
        &mut self,
        forward: &mqtt::Forward,
        is_full: bool,
        unreleased_max: usize,
    ) -> Result<(), bool> {
        let packet_id = Some(forward.packet_id as u16).filter(|id| *id > 0);
        let is_repeat = packet_id.is_some_and(|id| self.unreleased.contains(&id));
        let is_full = !is_repeat
            && (is_full || (packet_id.is_some() && self.unreleased.len() >= unreleased_max));
        self.is_refused |= is_full && forward.is_repeated;
        // An owner that is refused for good must not take its messages for delivered, and go past
        // the store.
        if !self.is_refused {
            self.last_forward = forward.number;
        }
        if is_repeat || is_full || self.is_refused {
            return Err(is_repeat);
        }
        self.unreleased.extend(packet_id);
        Ok(())
    }
}

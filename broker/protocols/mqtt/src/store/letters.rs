//! The messages that the store publishes: wills, retained messages, and a persistent session's
//! publishes with QoS 2.
//!
//! In one command, the store retains such a message, queues it for its own sessions, and makes a
//! dead letter of it for all other queues. So all subscribers get the retained messages of a topic
//! in the order in which they are stored, and each gets them once.
//!
//! Such a *dead letter* has not failed: the store only uses the mechanism by which queues pass
//! messages on to each other. A connection *forwards* a publish when it sends it through the store
//! instead of straight to the exchange.

use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};
use warren_machines::base::{Effect, Reason, Route};
use warren_model::mqtt::Qos;
use warren_model::name::ClientId;
use warren_proto::record::{Exit, SessionId};

use super::accounts::{self, Account, MESSAGE_BYTES, Usage};
use super::fan_out::Unmatched;
use super::messages::{LoggedMessage, Messages, Summary};
use super::requests::RequestOutcome;
use super::{Client, Store};
use crate::names::SMALL_WILL_BYTES;
use crate::wire::{self as mqtt, WillLease, answer, answer::Kind as Answer};

/// How many QoS 2 packet ids a session may have waiting for PUBREL while the memory limit for
/// sessions ([`Account::Sessions`]) is reached. So many take as much memory as the session itself.
const UNRELEASED_MIN: usize = 64;

/// The longest time for which a reconnecting client waits for its previous will to reach all
/// queues. Wills can be held up by the inbox queue of an unreachable node, until that is deleted
/// after five seconds.
const WILL_WAIT_MS: u64 = 8_000;

/// A client's will: a message that is published after its connection has ended. The will is one of
/// the counted references that keep that message in the store.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Will {
    pub(super) delay_s: u32,
    pub(super) message: u64,
    /// The size of its publish payload.
    pub(super) len: u32,
    pub(super) summary: Summary,
    /// What is needed to check that the user may still publish the will.
    pub(super) lease: WillLease,
}

/// The store's record of a dead letter that carries a client's publish or will to other queues.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Letter {
    client: ClientId,
    user: u64,
    /// For a will: the size of its publish payload.
    will_len: Option<u32>,
}

/// What the store decides about a publish that a connection has sent through it.
enum Admission {
    /// The publish is new, and is published.
    Publish,
    /// The packet id shows that the publish is a repeat. It is confirmed, and not published again.
    Repeat,
    Refuse,
}

impl Letter {
    /// The memory and the payload bytes that the message counts towards its user's limits until all
    /// its queues have it.
    fn usage(&self) -> Usage {
        let memory = MESSAGE_BYTES + accounts::name_bytes(self.client.len());
        match self.will_len {
            Some(len) => Usage::from_amounts([
                (Account::Wills, memory),
                (Account::WillPayloads, len.into()),
            ]),
            None => Usage::from_amounts([(Account::Forwards, memory)]),
        }
    }
}

impl Store {
    /// Records a will or a forwarded publish that is on its way to other queues as the dead letter
    /// with this number. Updates the usage counts and the indexes.
    pub(super) fn add_letter(&mut self, number: u64, letter: Letter) {
        self.accounts.add(letter.user, letter.usage());
        if letter.will_len.is_some() {
            self.sent_wills.insert((letter.client.clone(), number));
        } else {
            *self.forwards.entry(letter.client.clone()).or_default() += 1;
        }
        self.letters.insert(number, letter);
    }

    /// Forgets the wills and forwarded publishes that were on their way to other queues as the dead
    /// letters with these numbers. Tells the publishers' connections how many of their publishes
    /// are left.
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
        for id in &senders {
            self.send_forward_progress(id, out);
        }
    }

    /// The progress of the publishes that a client has sent through the store: the number of the
    /// last one, and how many have not reached all their queues.
    pub(super) fn forward_progress(&self, id: &ClientId, client: &Client) -> mqtt::Forwarded {
        mqtt::Forwarded {
            number: client.last_forward,
            left: self.forwards.get(id).copied().unwrap_or(0),
        }
    }

    /// Tells a client's connection how far the publishes have come that the client has sent through
    /// the store, if there were any.
    pub(super) fn send_forward_progress(&self, id: &ClientId, out: &mut Vec<Effect>) {
        if let Some(client) = self.clients.get(id)
            && let Some(owner) = client.owner
            && client.last_forward > 0
        {
            let progress = self.forward_progress(id, client);
            out.push(answer(owner, 0, Answer::Forwarded(progress)));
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

    /// Whether the limits let the user store a will whose payload has `len` bytes, in place of the
    /// will of the existing session `known`. A will that is stored is not checked against the
    /// limits again, so it can only be refused now.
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
    /// Publishes a will or a forwarded message: retains it if it has that flag, sends it to the
    /// other queues by the dead-letter mechanism, and queues it for the store's own subscribers.
    fn publish(&mut self, store: &mut Store, unmatched: Unmatched, letter: Letter) {
        let message = unmatched.message;
        let summary = &unmatched.summary;
        if summary.retain {
            self.retain(store, letter.user, message, summary);
        }

        // A full queue may refuse a message with QoS 0, as it does when the message comes from its
        // publisher.
        let is_at_least_once = summary.qos > Qos::AtMostOnce || letter.will_len.is_some();
        let route = Route {
            is_at_least_once,
            ..Route::default()
        };
        self.add_holder(message);
        let letter_number = self.dead_letter_holder(message, Reason::Expired, route);
        store.add_letter(letter_number, letter);

        self.enqueue(store, unmatched);
    }

    /// Publishes a message that a connection has sent through the store, unless a limit refuses it
    /// or its packet id shows that it is a repeat.
    pub(super) fn forward(
        &mut self,
        store: &mut Store,
        session: SessionId,
        forward: &mqtt::Forward,
        message: LoggedMessage,
    ) -> RequestOutcome {
        let LoggedMessage {
            log_ref,
            mut summary,
        } = message;
        let client_id = store.owners.get(&session).cloned();
        let user = client_id.as_ref().map_or(0, |id| store.clients[id].user);
        let mut is_refused = false;

        // While the log is salvaged after a lost entry, nothing is checked: that entry may have had
        // the Connect or a Release, and the publish was confirmed.
        if self.base.salvage_since.is_none() {
            let cannot_retain = summary.retain && !self.may_retain(store, user, log_ref, &summary);
            is_refused = store.is_refused(&summary, self);
            let breaks_qos = summary.qos > Qos::AtMostOnce && (cannot_retain || is_refused);
            let is_full = store.is_full(user, Account::Forwards)
                || self.has_too_many_dead_letters(store)
                || breaks_qos;
            if cannot_retain {
                summary.retain = false;
            }

            let unreleased_max = if store.is_full(user, Account::Sessions) {
                UNRELEASED_MIN
            } else {
                usize::MAX
            };
            let admission = self.change_owned(store, session, |_, _, client| {
                client.admit(forward, is_full, unreleased_max)
            });
            match admission {
                Some(Admission::Publish) => {}
                Some(Admission::Repeat) => return RequestOutcome::Accepted,
                Some(Admission::Refuse) | None => return RequestOutcome::Refused,
            }
        }

        let letter = Letter {
            client: client_id.unwrap_or_default(),
            user,
            will_len: None,
        };
        let unmatched = Unmatched {
            message: self.keep(log_ref, &summary),
            summary,
            is_refused,
        };
        self.publish(store, unmatched, letter);
        RequestOutcome::Accepted
    }

    /// Whether the will of the client's previous connection is still on its way to other queues, so
    /// that the client's Connect has to wait.
    pub(super) fn awaits_will(&self, store: &Store, id: &ClientId) -> bool {
        let last = store
            .sent_wills
            .range((id.clone(), 0)..=(id.clone(), u64::MAX))
            .next_back();
        let found = last.and_then(|(_, letter)| self.base.dead_letter(*letter));
        found.is_some_and(|(will, _)| self.base.now_ms.abs_diff(will.time_ms) < WILL_WAIT_MS)
    }

    /// Keeps a message as a will, which is sent `delay_s` seconds after its connection has ended.
    pub(super) fn keep_will(
        &mut self,
        message: LoggedMessage,
        delay_s: u32,
        lease: WillLease,
    ) -> Box<Will> {
        let LoggedMessage { log_ref, summary } = message;
        Box::new(Will {
            delay_s,
            message: self.keep(log_ref, &summary),
            len: log_ref.len,
            summary,
            lease,
        })
    }

    /// Drops the client's will without publishing it, if there is one.
    pub(super) fn cancel_will(&mut self, client: &mut Client) {
        if let Some(will) = client.will.take() {
            self.release_holder(will.message, Exit::Acknowledged);
        }
    }

    /// Publishes the client's will, if there is one. It is dropped if the user's token has expired.
    pub(super) fn send_will(&mut self, store: &mut Store, id: &ClientId, client: &mut Client) {
        let Some(will) = client.will.take() else {
            return;
        };
        let agreed_ms = self.base.clock_lag.to_agreed_ms(self.base.now_ms);
        if will
            .lease
            .expires_ms
            .is_some_and(|expires_ms| expires_ms <= agreed_ms)
        {
            self.release_holder(will.message, Exit::Acknowledged);
            return;
        }

        let log_ref = self.get(will.message).log_ref;
        let mut summary = will.summary;
        // A will may always replace a retained value, such as "online".
        let may_retain = store.retained.contains_key(&summary.key)
            || self.may_retain(store, client.user, log_ref, &summary);
        if !may_retain {
            summary.retain = false;
        }

        // The will gets the number and the expiry of a message that arrives now.
        let message = self.keep(log_ref, &summary);
        self.release_holder(will.message, Exit::Acknowledged);
        let letter = Letter {
            client: id.clone(),
            user: client.user,
            will_len: Some(will.len),
        };
        let unmatched = Unmatched {
            message,
            summary,
            is_refused: false,
        };
        self.publish(store, unmatched, letter);
    }
}

impl Client {
    /// Decides on a publish that the client's connection has sent through the store, and records
    /// its number and its packet id. `is_store_full` says whether a limit of the store refuses a
    /// new publish.
    fn admit(
        &mut self,
        forward: &mqtt::Forward,
        is_store_full: bool,
        unreleased_max: usize,
    ) -> Admission {
        let packet_id = Some(forward.packet_id as u16).filter(|id| *id > 0);
        let is_repeat = packet_id.is_some_and(|id| self.unreleased.contains(&id));
        let has_too_many_ids = packet_id.is_some() && self.unreleased.len() >= unreleased_max;
        let is_full = !is_repeat && (is_store_full || has_too_many_ids);
        if is_full && forward.is_repeated {
            self.is_refused = true;
        }
        // A connection that is refused for good gets no further progress. It would conclude that
        // its messages have arrived, and send the next ones directly, past the refused one.
        if !self.is_refused {
            self.last_forward = forward.number;
        }

        if is_repeat {
            return Admission::Repeat;
        }
        if is_full || self.is_refused {
            return Admission::Refuse;
        }
        if let Some(packet_id) = packet_id {
            self.unreleased.insert(packet_id);
        }
        Admission::Publish
    }
}

//! Gives messages to the persistent sessions that subscribe to them.
//!
//! A message for a whole fleet is one command, and each session gets a reference to it. One entry
//! does a bounded amount of that. While messages are left, the leader holds publishes back, so
//! other requests and the thread's other queues go on.

use std::collections::{BTreeMap, BTreeSet, BinaryHeap};

use serde::{Deserialize, Serialize};
use warren_model::exchange::patterns;
use warren_model::mqtt::Qos;
use warren_model::name::ClientId;
use warren_proto::record::Exit;

use super::accounts::Account;
use super::backlog::Item;
use super::messages::{Messages, Summary};
use super::{Client, Store};
use crate::names::is_hidden;
use crate::wire::Limits;

/// A full account is relieved of this part of its limit at once, because that looks at all
/// sessions.
const RELIEF: u64 = 32;

/// A holder of a message that has yet to be matched with the subscriptions.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Unmatched {
    pub(super) message: u64,
    pub(super) summary: Summary,
    /// Its publisher was refused, so sessions that refuse it go without.
    pub(super) is_refused: bool,
}

impl Client {
    fn keeps(&self, qos: Qos, limits: &Limits) -> bool {
        qos > Qos::AtMostOnce || self.owner.is_some() || limits.keeps_qos_0
    }
}

impl Store {
    /// The sessions that subscribe to a message, ascending, each with the QoS that it gets; and the
    /// cost in steps.
    fn receivers(&self, message: &Summary) -> (Vec<(ClientId, Qos)>, usize) {
        let mut found = Vec::new();
        let steps = patterns::matching(
            &self.routes.subscribers,
            &message.key,
            |filter, subscribers| {
                if !is_hidden(filter, &message.key) {
                    let others = subscribers
                        .iter()
                        .filter(|(id, options)| !(options.no_local && **id == message.publisher));
                    found.extend(
                        others.map(|(id, options)| (id.clone(), options.qos.min(message.qos))),
                    );
                }
            },
        );
        let steps = steps / patterns::SEARCH_STEPS + found.len();
        found.sort_by(|one, other| one.0.cmp(&other.0).then(other.1.cmp(&one.1)));
        found.dedup_by(|later, first| later.0 == first.0);
        (found, steps)
    }

    /// Whether one of a message's sessions is full, and has a policy to refuse it.
    pub(super) fn is_refused(&self, message: &Summary, messages: &Messages) -> bool {
        let refuses = |(id, qos): &(ClientId, Qos)| {
            let client = &self.clients[id];
            let mut refusing = client.backlog.iter().filter(|backlog| backlog.refuses());
            client.keeps(*qos, &self.limits)
                && refusing.any(|backlog| backlog.is_full(message.size, messages, &self.limits))
        };
        self.refusing > 0 && self.receivers(message).0.iter().any(refuses)
    }
}

impl Messages {
    /// Whether no session may get another message, because too many dead letters of sessions wait
    /// for their queues.
    pub(super) fn is_overfull(&self, store: &Store) -> bool {
        self.base.dead_letters_len() - store.letters.len() as u64
            >= self.base.config.bounds.dead_letters_max.into()
    }

    /// Has a holder of a message matched after the command that is being applied.
    pub(super) fn enqueue(&mut self, store: &mut Store, unmatched: Unmatched) {
        let log_ref = self.get(unmatched.message).log_ref;
        for snapshot in self.base.open_backups::<super::StoreMachine>() {
            let message = snapshot.messages.keep(log_ref, &unmatched.summary);
            snapshot.store.unmatched.push_back(Unmatched {
                message,
                ..unmatched.clone()
            });
        }
        store.unmatched.push_back(unmatched);
    }

    /// Matches messages, as far as the entry has steps left.
    pub(super) fn fan_out(&mut self, store: &mut Store) {
        while self.has_steps()
            && let Some(Unmatched {
                message,
                summary,
                is_refused,
            }) = store.unmatched.pop_front()
        {
            let (receivers, steps) = store.receivers(&summary);
            let mut users = BTreeSet::new();
            for (id, qos) in &receivers {
                let client = store
                    .clients
                    .get_mut(id)
                    .expect("a subscription ends with its session");
                if !client.keeps(*qos, &store.limits) {
                    client
                        .backlog
                        .iter_mut()
                        .for_each(|backlog| backlog.pass_over(message, false, self));
                    continue;
                }
                let mut client = store.take(id).expect("it is there");
                let backlog = client
                    .backlog
                    .as_deref_mut()
                    .expect("a subscriber has a backlog");
                backlog.follow_policies((id, client.user), self, store);
                let is_full = backlog.is_full(summary.size, self, &store.limits);
                if is_full && is_refused && backlog.refuses() {
                    backlog.pass_over(message, true, self);
                } else if is_full && *qos == Qos::AtMostOnce && !backlog.has_own_limits() {
                    backlog.pass_over(message, false, self);
                } else {
                    backlog.push(Item::new(message, *qos), self);
                }
                users.insert(client.user);
                self.serve(store, id.clone(), client);
            }
            for user in users {
                self.relieve(
                    store,
                    Some(user),
                    Account::Backlog,
                    store.limits.user_memory,
                );
                self.relieve(
                    store,
                    Some(user),
                    Account::BacklogPayloads,
                    store.limits.user_bytes,
                );
            }
            self.relieve(store, None, Account::Backlog, store.limits.memory);
            self.spend(1 + steps);
            self.release(
                message,
                if receivers.is_empty() {
                    Exit::NoRoute
                } else {
                    Exit::Acknowledged
                },
            );
        }
    }

    /// If a user's account or the store's exceeds its limit, the longest backlogs of the users who
    /// take most drop messages.
    fn relieve(&mut self, store: &mut Store, user: Option<u64>, account: Account, limit: u64) {
        let used = |messages: &Self, user: Option<u64>| {
            let accounts = &messages.charges.accounts;
            user.map_or(accounts.total[account], |user| accounts.of(user, account))
        };
        if used(self, user) <= limit {
            return;
        }
        self.spend(store.clients.len() / patterns::SEARCH_STEPS);
        let weight = |it: &Client| {
            it.backlog
                .as_ref()
                .map_or(0, |backlog| backlog.weight(account, it.owner.is_some()))
        };
        let mut longest = BTreeMap::<u64, BinaryHeap<_>>::new();
        for (id, client) in &store.clients {
            if user.is_none_or(|user| client.user == user) && weight(client) > 0 {
                longest
                    .entry(client.user)
                    .or_default()
                    .push((weight(client), id.clone()));
            }
        }
        let mut heaviest =
            BinaryHeap::from_iter(longest.keys().map(|user| (used(self, Some(*user)), *user)));
        let is_over = |messages: &Self| used(messages, user) > limit - limit / RELIEF;
        while is_over(self)
            && let Some((_, payer)) = heaviest.pop()
        {
            let own = longest
                .get_mut(&payer)
                .expect("each of these users has a list");
            let Some((before, id)) = own.pop() else {
                continue;
            };
            let mut client = store.take(&id).expect("no session has ended meanwhile");
            while weight(&client) > before - before.div_ceil(8) && is_over(self) {
                client
                    .backlog
                    .iter_mut()
                    .for_each(|backlog| backlog.shed(self));
                self.spend(1);
            }
            self.serve(store, id.clone(), client);
            own.extend(Some((weight(&store.clients[&id]), id)).filter(|(weight, _)| *weight > 0));
            heaviest.push((used(self, Some(payer)), payer));
        }
    }

    /// Serves a session that was [taken](Store::take), and puts it back.
    pub(super) fn serve(&mut self, store: &mut Store, id: ClientId, mut client: Client) {
        if let Some(backlog) = client.backlog.as_deref_mut()
            && !backlog.serve((&id, client.user, client.owner), self, store)
            && !std::mem::replace(&mut backlog.is_due, true)
        {
            store.due.push_back(id.clone());
        }
        store.put(id, client);
    }

    /// Goes on with the sessions that earlier entries have left over, and with those that new
    /// policies have not reached.
    pub(super) fn serve_due(&mut self, store: &mut Store) {
        for _ in 0..store.due.len() {
            let Some(id) = store.due.pop_front_if(|_| self.has_steps()) else {
                break;
            };
            let Some(mut client) = store.take(&id) else {
                continue;
            };
            client
                .backlog
                .iter_mut()
                .for_each(|backlog| backlog.is_due = false);
            self.serve(store, id, client);
            self.spend(1);
        }
        while let Some(from) = store.unreviewed.take_if(|_| self.has_steps()) {
            let [id, next] = {
                let mut ids = store.clients(&from).map(|(id, _)| id.clone());
                [ids.next(), ids.next()]
            };
            store.unreviewed = next;
            if let Some((client, id)) = id.and_then(|id| Some((store.take(&id)?, id))) {
                self.serve(store, id, client);
            }
            self.spend(1);
        }
    }
}

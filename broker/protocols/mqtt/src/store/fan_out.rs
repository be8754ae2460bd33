//! Gives messages to the persistent sessions that subscribe to them.
//!
//! A message for a whole fleet of devices is one command, and each session gets a reference to it.
//! One log entry does a bounded amount of that work, which is counted in *steps*. While messages
//! are left, the leader holds publishes back, so other requests and the thread's other queues go
//! on.
//!
//! A *backlog* has the messages of one persistent session. An *account* counts memory or payload
//! bytes against a limit, for each user and for the whole store.

use std::collections::{BTreeMap, BTreeSet, BinaryHeap};

use serde::{Deserialize, Serialize};
use warren_model::exchange::patterns;
use warren_model::mqtt::Qos;
use warren_model::name::ClientId;
use warren_proto::record::Exit;

use super::accounts::Account;
use super::backlog::{Item, Served};
use super::messages::{Messages, Summary};
use super::{Client, Store};
use crate::names::is_hidden;
use crate::wire::Limits;

/// When sessions exceed a limit for memory or payloads, messages are dropped until the usage is
/// below the limit by the limit divided by this. Dropping looks at all sessions, so it must not
/// happen for every message.
const RELIEF_DIVISOR: u64 = 32;

/// When messages are dropped for a limit, the session with the most messages drops their amount
/// divided by this. Then the session with the most is chosen again.
const SHED_DIVISOR: u64 = 8;

/// A stored message that has yet to be matched with the subscriptions. It counts as one reference
/// to that message.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Unmatched {
    pub(super) message: u64,
    pub(super) summary: Summary,
    /// Whether the message's publisher was refused. Full sessions that refuse messages then do not
    /// get it.
    pub(super) is_refused: bool,
}

/// The sessions that subscribe to a message.
struct Receivers {
    /// Ascending by client id, each with the QoS that it gets.
    sessions: Vec<(ClientId, Qos)>,
    /// The work that the search for the sessions has cost, in units of a log entry's work budget.
    steps: usize,
}

impl Client {
    /// Whether the session gets a message with this QoS. An absent client gets none with QoS 0,
    /// unless the store is configured to keep those.
    fn accepts_qos(&self, qos: Qos, limits: &Limits) -> bool {
        qos > Qos::AtMostOnce || self.owner.is_some() || limits.keeps_qos_0
    }

    /// How much the session can drop when the limit for `account` is exceeded, in messages or in
    /// bytes.
    fn droppable_amount(&self, account: Account) -> u64 {
        self.backlog.as_ref().map_or(0, |backlog| {
            backlog.droppable_amount(account, self.owner.is_some())
        })
    }
}

impl Store {
    /// Finds the sessions that subscribe to a message.
    fn receivers(&self, message: &Summary) -> Receivers {
        let mut sessions = Vec::new();
        let search_steps = patterns::matching(
            &self.routes.subscribers,
            &message.key,
            |filter, subscribers| {
                if is_hidden(filter, &message.key) {
                    return;
                }
                for (id, options) in subscribers {
                    let is_unwanted_echo = options.no_local && *id == message.publisher;
                    if !is_unwanted_echo {
                        sessions.push((id.clone(), options.qos.min(message.qos)));
                    }
                }
            },
        );
        let steps = search_steps / patterns::SEARCH_STEPS + sessions.len();

        // A session with several matching subscriptions gets one copy, with the highest QoS.
        sessions
            .sort_by(|(id, qos), (other_id, other_qos)| id.cmp(other_id).then(other_qos.cmp(qos)));
        sessions.dedup_by(|(later_id, _), (first_id, _)| later_id == first_id);
        Receivers { sessions, steps }
    }

    /// Whether a session that subscribes to the message is full, and has a policy to refuse new
    /// messages.
    pub(super) fn is_refused(&self, message: &Summary, messages: &Messages) -> bool {
        if self.refusing == 0 {
            return false;
        }
        self.receivers(message).sessions.iter().any(|(id, qos)| {
            let client = &self.clients[id];
            let Some(backlog) = &client.backlog else {
                return false;
            };
            client.accepts_qos(*qos, &self.limits)
                && backlog.refuses_when_full()
                && backlog.is_full(message.size, messages, &self.limits)
        })
    }
}

impl Messages {
    /// Whether no session may get another message, because too many dead letters of sessions wait
    /// for their queues.
    pub(super) fn has_too_many_dead_letters(&self, store: &Store) -> bool {
        self.base.dead_letters_len() - store.letters.len() as u64
            >= self.base.config.bounds.dead_letters_max.into()
    }

    /// Queues a message for matching, which happens after the command that is being applied. Open
    /// backup snapshots get the message too.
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

    /// Gives the queued messages to their subscribers, until the work budget of the current log
    /// entry is used up.
    pub(super) fn fan_out(&mut self, store: &mut Store) {
        while self.has_steps()
            && let Some(unmatched) = store.unmatched.pop_front()
        {
            self.fan_out_message(store, &unmatched);
        }
    }

    /// Gives one message to the sessions that subscribe to it. Then drops old messages if their
    /// users or the store exceed a limit for memory or payloads.
    fn fan_out_message(&mut self, store: &mut Store, unmatched: &Unmatched) {
        let receivers = store.receivers(&unmatched.summary);
        let mut users = BTreeSet::new();
        for (id, qos) in &receivers.sessions {
            let client = store
                .clients
                .get_mut(id)
                .expect("a subscription ends with its session");
            if client.accepts_qos(*qos, &store.limits) {
                users.insert(client.user);
                self.offer_to_session(store, id, *qos, unmatched);
            } else if let Some(backlog) = &mut client.backlog {
                backlog.skip_message(unmatched.message, self);
            }
        }

        let limits = store.limits;
        for user in users {
            self.relieve(store, Some(user), Account::Backlog, limits.user_memory);
            self.relieve(
                store,
                Some(user),
                Account::BacklogPayloads,
                limits.user_bytes,
            );
        }
        self.relieve(store, None, Account::Backlog, limits.memory);

        self.spend_steps(1 + receivers.steps);
        let exit = if receivers.sessions.is_empty() {
            Exit::NoRoute
        } else {
            Exit::Acknowledged
        };
        self.release_holder(unmatched.message, exit);
    }

    /// Appends a message to a subscriber's backlog, unless that is full and refuses or skips it.
    fn offer_to_session(
        &mut self,
        store: &mut Store,
        id: &ClientId,
        qos: Qos,
        unmatched: &Unmatched,
    ) {
        let mut client = store.take_client(id).expect("it is there");
        let backlog = client
            .backlog
            .as_deref_mut()
            .expect("a subscriber has a backlog");
        backlog.follow_policies(id, client.user, self, store);

        let is_full = backlog.is_full(unmatched.summary.size, self, &store.limits);
        if is_full && unmatched.is_refused && backlog.refuses_when_full() {
            backlog.refuse_message(unmatched.message, self);
        } else if is_full && qos == Qos::AtMostOnce && !backlog.has_policy_limits() {
            backlog.skip_message(unmatched.message, self);
        } else {
            backlog.push(Item::new(unmatched.message, qos), self);
        }
        self.serve_and_put_back(store, id.clone(), client);
    }

    /// How many bytes of one kind the messages of a user's sessions use, or those of all sessions
    /// if `user` is `None`.
    fn backlog_usage(&self, user: Option<u64>, account: Account) -> u64 {
        let accounts = &self.charges.accounts;
        match user {
            Some(user) => accounts.used_by(user, account),
            None => accounts.total[account],
        }
    }

    /// Drops messages of persistent sessions if a user's usage of the kind `account` exceeds
    /// `limit`, or the whole store's if `user` is `None`. The longest backlogs of the users who use
    /// most go first.
    fn relieve(&mut self, store: &mut Store, user: Option<u64>, account: Account, limit: u64) {
        if self.backlog_usage(user, account) <= limit {
            return;
        }
        self.spend_steps(store.clients.len() / patterns::SEARCH_STEPS);

        let mut backlogs_by_user = BTreeMap::<u64, BinaryHeap<_>>::new();
        for (id, client) in &store.clients {
            let amount = client.droppable_amount(account);
            if amount > 0 && user.is_none_or(|user| client.user == user) {
                let backlogs = backlogs_by_user.entry(client.user).or_default();
                backlogs.push((amount, id.clone()));
            }
        }
        let mut users_by_usage: BinaryHeap<_> = backlogs_by_user
            .keys()
            .map(|&payer| (self.backlog_usage(Some(payer), account), payer))
            .collect();

        let target = limit - limit / RELIEF_DIVISOR;
        while self.backlog_usage(user, account) > target
            && let Some((_, payer)) = users_by_usage.pop()
        {
            let backlogs = backlogs_by_user
                .get_mut(&payer)
                .expect("each of these users has a list");
            let Some((amount, id)) = backlogs.pop() else {
                continue;
            };

            let mut client = store
                .take_client(&id)
                .expect("no session has ended meanwhile");
            let amount_to_keep = amount - amount.div_ceil(SHED_DIVISOR);
            while client.droppable_amount(account) > amount_to_keep
                && self.backlog_usage(user, account) > target
            {
                if let Some(backlog) = &mut client.backlog {
                    backlog.shed(self);
                }
                self.spend_steps(1);
            }
            self.serve_and_put_back(store, id.clone(), client);

            let remaining_amount = store.clients[&id].droppable_amount(account);
            if remaining_amount > 0 {
                backlogs.push((remaining_amount, id));
            }
            users_by_usage.push((self.backlog_usage(Some(payer), account), payer));
        }
    }

    /// Sends, expires and drops the messages of a session that was [taken](Store::take_client) out
    /// of the store, and puts the session back. If work is left over, a later log entry continues
    /// it.
    pub(super) fn serve_and_put_back(
        &mut self,
        store: &mut Store,
        id: ClientId,
        mut client: Client,
    ) {
        if let Some(backlog) = &mut client.backlog {
            let served = backlog.serve(&id, client.user, client.owner, self, store);
            if served == Served::Partly && !backlog.is_due {
                backlog.is_due = true;
                store.due.push_back(id.clone());
            }
        }
        store.put_client(id, client);
    }

    /// Continues the work on the backlogs that earlier log entries have left unfinished, each at
    /// most once, until this entry's work budget is used up.
    pub(super) fn serve_due(&mut self, store: &mut Store) {
        for _ in 0..store.due.len() {
            if !self.has_steps() {
                break;
            }
            let Some(id) = store.due.pop_front() else {
                break;
            };
            let Some(mut client) = store.take_client(&id) else {
                continue;
            };

            if let Some(backlog) = &mut client.backlog {
                backlog.is_due = false;
            }
            self.serve_and_put_back(store, id, client);
            self.spend_steps(1);
        }
    }

    /// Applies changed policies to the sessions that do not have them yet, until the work budget of
    /// the current log entry is used up.
    pub(super) fn apply_new_policies(&mut self, store: &mut Store) {
        while self.has_steps()
            && let Some(from) = store.unreviewed.take()
        {
            let (first, second) = {
                let mut ids = store.clients_from(&from).map(|(id, _)| id.clone());
                (ids.next(), ids.next())
            };
            store.unreviewed = second;
            if let Some(id) = first
                && let Some(client) = store.take_client(&id)
            {
                self.serve_and_put_back(store, id, client);
            }
            self.spend_steps(1);
        }
    }
}

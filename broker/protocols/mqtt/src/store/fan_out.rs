//! Gives messages to the persistent sessions that subscribe to them.
//!
//! A message for a whole fleet of devices is one command, and each session gets a reference to it.
//! Each log entry has a *work budget*, which bounds how much of that work it does. While messages
//! are left, the leader holds publishes back, so that other requests and the thread's other queues
//! can go on.
//!
//! A *backlog* has the messages of one persistent session.

use std::collections::{BTreeMap, BTreeSet, BinaryHeap};

use serde::{Deserialize, Serialize};
use warren_model::exchange::patterns;
use warren_model::mqtt::Qos;
use warren_model::name::ClientId;
use warren_proto::MessageNumber;
use warren_proto::record::RemovalReason;

use super::backlog::{BacklogMessage, ProcessingOutcome};
use super::messages::{MessageSummary, MessageTable};
use super::usage::UsageKind;
use super::{ClientSession, Store};
use crate::names::is_hidden_from_wildcard;
use crate::wire::Limits;

/// When sessions exceed a limit for memory or payloads, messages are dropped until the usage is
/// below the limit by a headroom. The headroom is the limit divided by this. Dropping looks at all
/// sessions, so it must not happen for every message.
const EVICTION_HEADROOM_DIVISOR: u64 = 32;

/// While messages are dropped for a limit, the largest backlog drops its amount divided by this.
/// Then the largest backlog is chosen again.
const EVICTION_BATCH_DIVISOR: u64 = 8;

/// A stored message that has yet to be matched with the subscriptions. It counts as one reference
/// to that message.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct UnmatchedMessage {
    pub(super) message_number: MessageNumber,
    pub(super) summary: MessageSummary,
    /// Whether the message's publisher was refused. Full sessions that refuse messages then do not
    /// get it.
    pub(super) was_publish_refused: bool,
}

/// The sessions that subscribe to a message.
struct MatchingSessions {
    /// Ascending by client id, each with the QoS that it gets.
    sessions: Vec<(ClientId, Qos)>,
    /// The work that the search for the sessions has cost, in units of a log entry's work budget.
    search_cost: usize,
}

impl ClientSession {
    /// Whether the session gets a message with this QoS. An absent client gets none with QoS 0,
    /// unless the store is configured to keep those.
    fn accepts_qos(&self, qos: Qos, limits: &Limits) -> bool {
        qos > Qos::AtMostOnce || self.owner.is_some() || limits.keeps_qos_0
    }

    /// How much the session can drop when the limit for this kind of usage is exceeded, in messages
    /// or in bytes.
    fn droppable_amount(&self, kind: UsageKind) -> u64 {
        self.backlog.as_ref().map_or(0, |backlog| {
            backlog.droppable_amount(kind, self.owner.is_some())
        })
    }
}

impl Store {
    /// Finds the sessions that subscribe to a message.
    fn find_matching_sessions(&self, message: &MessageSummary) -> MatchingSessions {
        let mut sessions = Vec::new();
        let search_steps = patterns::for_each_matching_pattern(
            &self.routes.subscribers,
            &message.routing_key,
            |filter, subscribers| {
                if is_hidden_from_wildcard(filter, &message.routing_key) {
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
        let search_cost = search_steps / patterns::STEPS_PER_MAP_SEARCH + sessions.len();

        // A session with several matching subscriptions gets one copy, with the highest QoS.
        sessions
            .sort_by(|(id, qos), (other_id, other_qos)| id.cmp(other_id).then(other_qos.cmp(qos)));
        sessions.dedup_by(|(later_id, _), (first_id, _)| later_id == first_id);
        MatchingSessions {
            sessions,
            search_cost,
        }
    }

    /// Whether a session that subscribes to the message is full, and has a policy to refuse new
    /// messages.
    pub(super) fn is_refused_by_full_session(
        &self,
        message: &MessageSummary,
        messages: &MessageTable,
    ) -> bool {
        if self.reject_publish_session_count == 0 {
            return false;
        }
        self.find_matching_sessions(message)
            .sessions
            .iter()
            .any(|(id, qos)| {
                let client = &self.clients[id];
                let Some(backlog) = &client.backlog else {
                    return false;
                };
                client.accepts_qos(*qos, &self.limits)
                    && backlog.refuses_when_full()
                    && backlog.is_full(message.body_bytes, messages, &self.limits)
            })
    }
}

impl MessageTable {
    /// Whether no session may get another message, because too many dead letters of sessions wait
    /// for their queues.
    pub(super) fn has_too_many_dead_letters(&self, store: &Store) -> bool {
        self.base.dead_letter_count() - store.forwarded_messages.len() as u64
            >= self
                .base
                .config
                .internal_limits
                .pending_dead_letters_max
                .into()
    }

    /// Queues a message for matching, which happens after the command that is being applied. Open
    /// backup snapshots get the message too.
    pub(super) fn enqueue_for_matching(&mut self, store: &mut Store, unmatched: UnmatchedMessage) {
        let log_ref = self.get(unmatched.message_number).log_ref;
        for snapshot in self.base.open_backup_machines::<super::StoreMachine>() {
            let message_number = snapshot.messages.add_message(log_ref, &unmatched.summary);
            snapshot
                .store
                .unmatched_messages
                .push_back(UnmatchedMessage {
                    message_number,
                    ..unmatched.clone()
                });
        }
        store.unmatched_messages.push_back(unmatched);
    }

    /// Gives the queued messages to their subscribers, until the work budget of the current log
    /// entry is used up.
    pub(super) fn fan_out(&mut self, store: &mut Store) {
        while self.has_work_budget()
            && let Some(unmatched) = store.unmatched_messages.pop_front()
        {
            self.fan_out_message(store, &unmatched);
        }
    }

    /// Gives one message to the sessions that subscribe to it. Then drops old messages if their
    /// users or the store exceed a limit for memory or payloads.
    fn fan_out_message(&mut self, store: &mut Store, unmatched: &UnmatchedMessage) {
        let receivers = store.find_matching_sessions(&unmatched.summary);
        let mut users = BTreeSet::new();
        for (id, qos) in &receivers.sessions {
            let client = store
                .clients
                .get_mut(id)
                .expect("a subscription ends with its session");
            if client.accepts_qos(*qos, &store.limits) {
                users.insert(client.user_digest);
                self.offer_to_session(store, id, *qos, unmatched);
            } else if let Some(backlog) = &mut client.backlog {
                backlog.count_as_dropped(unmatched.message_number, self);
            }
        }

        let limits = store.limits;
        for user in users {
            self.evict_over_limit(
                store,
                Some(user),
                UsageKind::DroppableBacklogMemory,
                limits.user_memory,
            );
            self.evict_over_limit(
                store,
                Some(user),
                UsageKind::DroppableBacklogPayloads,
                limits.user_bytes,
            );
        }
        self.evict_over_limit(
            store,
            None,
            UsageKind::DroppableBacklogMemory,
            limits.memory,
        );

        self.spend_work_budget(1 + receivers.search_cost);
        let exit = if receivers.sessions.is_empty() {
            RemovalReason::NoRoute
        } else {
            RemovalReason::Acknowledged
        };
        self.release_reference(unmatched.message_number, exit);
    }

    /// Appends a message to a subscriber's backlog, unless that is full and refuses or skips it.
    fn offer_to_session(
        &mut self,
        store: &mut Store,
        id: &ClientId,
        qos: Qos,
        unmatched: &UnmatchedMessage,
    ) {
        let mut client = store.take_client(id).expect("it is there");
        let backlog = client
            .backlog
            .as_deref_mut()
            .expect("a subscriber has a backlog");
        backlog.apply_latest_policies(id, client.user_digest, self, store);

        let is_full = backlog.is_full(unmatched.summary.body_bytes, self, &store.limits);
        if is_full && unmatched.was_publish_refused && backlog.refuses_when_full() {
            backlog.refuse_message(unmatched.message_number, self);
        } else if is_full && qos == Qos::AtMostOnce && !backlog.has_policy_limits() {
            backlog.count_as_dropped(unmatched.message_number, self);
        } else {
            backlog.push(BacklogMessage::new(unmatched.message_number, qos), self);
        }
        self.process_and_put_client(store, id.clone(), client);
    }

    /// How many bytes of one kind the messages of a user's sessions use, or those of all sessions
    /// if `user` is `None`.
    fn backlog_usage(&self, user: Option<u64>, kind: UsageKind) -> u64 {
        let accounts = &self.backlog_charges.usage_counters;
        match user {
            Some(user) => accounts.bytes_used_by(user, kind),
            None => accounts.total[kind],
        }
    }

    /// Drops messages of persistent sessions if a user's usage of this kind exceeds `limit`, or the
    /// whole store's if `user` is `None`. The longest backlogs of the users who use most go first.
    fn evict_over_limit(
        &mut self,
        store: &mut Store,
        user: Option<u64>,
        kind: UsageKind,
        limit: u64,
    ) {
        if self.backlog_usage(user, kind) <= limit {
            return;
        }
        self.spend_work_budget(store.clients.len() / patterns::STEPS_PER_MAP_SEARCH);

        // Collect the backlogs that can drop something, in one max-heap for each user.
        let mut backlogs_by_user = BTreeMap::<u64, BinaryHeap<_>>::new();
        for (id, client) in &store.clients {
            let amount = client.droppable_amount(kind);
            if amount > 0 && user.is_none_or(|user| client.user_digest == user) {
                let backlogs = backlogs_by_user.entry(client.user_digest).or_default();
                backlogs.push((amount, id.clone()));
            }
        }
        let mut users_by_usage: BinaryHeap<_> = backlogs_by_user
            .keys()
            .map(|&payer| (self.backlog_usage(Some(payer), kind), payer))
            .collect();

        // Repeatedly take the largest backlog of the user with the highest usage, and drop a part
        // of it.
        let target = limit - limit / EVICTION_HEADROOM_DIVISOR;
        while self.backlog_usage(user, kind) > target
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
            let amount_to_keep = amount - amount.div_ceil(EVICTION_BATCH_DIVISOR);
            while client.droppable_amount(kind) > amount_to_keep
                && self.backlog_usage(user, kind) > target
            {
                if let Some(backlog) = &mut client.backlog {
                    backlog.drop_oldest(self);
                }
                self.spend_work_budget(1);
            }
            self.process_and_put_client(store, id.clone(), client);

            let remaining_amount = store.clients[&id].droppable_amount(kind);
            if remaining_amount > 0 {
                backlogs.push((remaining_amount, id));
            }
            users_by_usage.push((self.backlog_usage(Some(payer), kind), payer));
        }
    }

    /// Sends, expires and drops the messages of a session that was [taken](Store::take_client) out
    /// of the store, and puts the session back. If work is left over, a later log entry continues
    /// it.
    pub(super) fn process_and_put_client(
        &mut self,
        store: &mut Store,
        id: ClientId,
        mut client: ClientSession,
    ) {
        if let Some(backlog) = &mut client.backlog {
            let served =
                backlog.deliver_and_trim(&id, client.user_digest, client.owner, self, store);
            if served == ProcessingOutcome::WorkLeft && !backlog.has_pending_work {
                backlog.has_pending_work = true;
                store.unfinished_backlogs.push_back(id.clone());
            }
        }
        store.put_client(id, client);
    }

    /// Continues the work on the backlogs that earlier log entries have left unfinished, each at
    /// most once, until this entry's work budget is used up.
    pub(super) fn process_unfinished_backlogs(&mut self, store: &mut Store) {
        for _ in 0..store.unfinished_backlogs.len() {
            if !self.has_work_budget() {
                break;
            }
            let Some(id) = store.unfinished_backlogs.pop_front() else {
                break;
            };
            let Some(mut client) = store.take_client(&id) else {
                continue;
            };

            if let Some(backlog) = &mut client.backlog {
                backlog.has_pending_work = false;
            }
            self.process_and_put_client(store, id, client);
            self.spend_work_budget(1);
        }
    }

    /// Applies changed policies to the sessions that do not have them yet, until the work budget of
    /// the current log entry is used up.
    pub(super) fn apply_new_policies(&mut self, store: &mut Store) {
        while self.has_work_budget()
            && let Some(from) = store.policy_update_cursor.take()
        {
            let (first, second) = {
                let mut ids = store.clients_from(&from).map(|(id, _)| id.clone());
                (ids.next(), ids.next())
            };
            store.policy_update_cursor = second;
            if let Some(id) = first
                && let Some(client) = store.take_client(&id)
            {
                self.process_and_put_client(store, id, client);
            }
            self.spend_work_budget(1);
        }
    }
}

//! The MQTT store: the replicated state machine with the MQTT sessions and the retained messages of
//! a virtual host. To the rest of the broker it is a hidden queue.
//!
//! ```text
//!   the exchange ── publish ─────────────────────────────────┬─▶ the backlogs of its subscribers ──▶ their owners
//!   Forward: retained, or QoS 2 with its packet id ──────────┤
//!   Connect: a will ── the owner has ended, the delay is over ┴─▶ retained, and a dead letter for all other queues
//! ```
//!
//! All persistent sessions share this one Raft group, so a message for a whole fleet of devices is
//! one commit, and their acknowledgements share log entries. Compaction, repair and backups treat
//! the store's messages as those of any queue.
//!
//! Invariants:
//! - A client id has at most one owner. Only the owner changes the client's MQTT session.
//! - A client is only changed between `Store::take_client` and `Store::put_client`, which keep the
//!   usage counters and the indexes up to date.
//! - A will leaves the store once: as a dead letter, or because it is cancelled.
//! - A queue is pending deletion when its last hold ends, or if it never gets one. It is never held
//!   again, and the store's leader deletes it.
//!
//! Terms:
//! - A [`SessionId`] stands for one connection. The MQTT session of a client id, which may outlive
//!   its connections, is a `ClientSession`. Its *owner* is the connection that is using the client
//!   id.
//! - A *hold* records that an MQTT session uses a queue, such as that of a shared subscription.
//! - A *backlog* has a persistent session's subscriptions and messages.
//! - The *usage counters* count each kind of memory or payload bytes against a limit, for each user
//!   and for the whole store.
//! - A *dead letter* here is mostly no failed message: the store uses the dead-letter mechanism of
//!   queues to pass wills and forwarded publishes on to other queues.
//! - Each log entry has a *work budget*. Work beyond it is left to later entries.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound;

use serde::{Deserialize, Serialize};
use warren_cluster::GroupId;
use warren_machines::base::{Effect, MessageMachine as _};
use warren_machines::metadata::ClassicQueuePolicies;
use warren_model::name::{ClientId, RoutingKey};
use warren_proto::MessageNumber;
use warren_proto::record::SessionId;
use warren_replicas::queue::MachineKind;

use self::backlog::Backlog;
use self::driver::StoreDriver;
use self::fan_out::UnmatchedMessage;
use self::forwarding::{ForwardedMessage, Will};
pub use self::machine::StoreMachine;
use self::messages::MessageTable;
use self::orphans::AnnouncedQueues;
pub use self::page::{SessionRow, StorePage, StoreQuery};
use self::retained::RetainedMessage;
use self::rewrite::RewriteProgress;
use self::routes::Routes;
use self::usage::{SESSION_MEMORY_BYTES, UsageCounters};
pub use self::usage::{Usage, UsageKind};
use crate::names::STORE_QUEUE_NAME;
use crate::wire::{self as mqtt, Hold, Status, Subscription, answer};

mod backlog;
mod backup;
mod driver;
mod fan_out;
mod forwarding;
mod machine;
mod messages;
mod orphans;
mod page;
mod requests;
mod retained;
mod rewrite;
mod routes;
#[cfg(test)]
mod tests;
mod usage;

/// Tells the node how to create the state machine and the driver of a store.
pub(crate) const MACHINE_KIND: MachineKind = MachineKind {
    name: STORE_QUEUE_NAME,
    create_machine: |config| Box::new(StoreMachine::new(config)),
    create_driver: || Box::<StoreDriver>::default(),
    create_fan_out: None,
};

/// The estimated memory of a packet id that waits for PUBREL, in bytes.
const PACKET_ID_MEMORY_BYTES: usize = 8;

/// The MQTT sessions of a virtual host, and the index of its retained messages.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Store {
    clients: BTreeMap<ClientId, ClientSession>,
    retained: BTreeMap<RoutingKey, RetainedMessage>,
    /// The subscribers of each filter.
    pub routes: Routes,
    /// The messages that have yet to be matched with the subscriptions, the oldest first.
    unmatched_messages: VecDeque<UnmatchedMessage>,
    /// The client ids whose backlogs still have messages to send or to drop, because a log entry
    /// used up its work budget.
    unfinished_backlogs: VecDeque<ClientId>,
    /// After a change of policies: the client id from which on the sessions still have to apply
    /// them; `None` once all have.
    policy_update_cursor: Option<ClientId>,
    /// The wills and forwarded publishes that have not reached all other queues yet. They travel as
    /// dead letters, and the key is the dead letter's number.
    forwarded_messages: BTreeMap<u64, ForwardedMessage>,
    /// The group ids of the queues that have to be deleted.
    pending_deletions: BTreeSet<GroupId>,
    /// The connections that were told to give up their client ids, and have not ended yet.
    ousted_connections: BTreeSet<SessionId>,
    /// The limits for sessions, retained messages and memory, as the latest Connect request has
    /// given them.
    limits: mqtt::Limits,
    /// The progress of copying the store's messages to new log entries, which frees the old ones.
    rewrite_progress: RewriteProgress,
    /// The queues that connections are about to declare, and that the leader has yet to check.
    announced_queues: AnnouncedQueues,
    /// The client id that each connection owns.
    #[serde(skip)]
    client_ids_by_connection: BTreeMap<SessionId, ClientId>,
    /// The next deadline ([`ClientSession::next_deadline_ms`]) of each client that has one, the
    /// earliest first.
    #[serde(skip)]
    client_deadlines: BTreeSet<(u64, ClientId)>,
    /// The expiry time and the routing key of each retained message that expires, the earliest
    /// first.
    #[serde(skip)]
    retained_expiries: BTreeSet<(u64, RoutingKey)>,
    /// For each queue, by its group id: how many MQTT sessions have a hold on it, that is, use it.
    #[serde(skip)]
    hold_counts: BTreeMap<GroupId, u32>,
    /// The wills that are published but have not reached all their queues, each as its client id
    /// and the number of its dead letter.
    #[serde(skip)]
    wills_in_flight: BTreeSet<(ClientId, u64)>,
    /// For each client id: how many of its forwarded publishes have not reached all their queues.
    /// Wills are not counted.
    #[serde(skip)]
    forward_counts: BTreeMap<ClientId, u32>,
    /// How many sessions have an overflow policy that refuses new messages when they are full.
    /// While it is 0, a publish needs no check for full sessions.
    #[serde(skip)]
    reject_publish_session_count: usize,
    #[serde(skip)]
    /// The memory and payload bytes in use, without those of the messages in backlogs.
    usage_counters: UsageCounters,
    #[serde(skip)]
    policies: ClassicQueuePolicies,
}

/// The MQTT session of one client id.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct ClientSession {
    /// The connection that is using the client id; `None` while the client is absent.
    owner: Option<SessionId>,
    /// When the client's last connection ended, in milliseconds since 1970.
    disconnected_at_ms: u64,
    /// How long the session outlives its connection, in seconds; `u32::MAX`: for ever.
    expiry_interval_s: u32,
    /// The session's subscriptions and messages; `None` for a clean session.
    backlog: Option<Box<Backlog>>,
    /// The queues that the session uses: those of shared subscriptions, and imported ones.
    queue_holds: Vec<Hold>,
    will: Option<Box<Will>>,
    /// The packet ids of the publishes with QoS 2 that wait for PUBREL.
    unreleased_packet_ids: BTreeSet<u16>,
    /// The sequence number of the last publish that the client's connection has forwarded to the
    /// store.
    last_forward_number: u64,
    /// A digest of the user's authentication backend and name. The user's memory and payload bytes
    /// are counted under it.
    user_digest: u64,
    /// Whether the user may neither publish nor subscribe. Another user may then take the client id
    /// although a connection is using it.
    has_no_permissions: bool,
    /// Whether the session existed when its current connection began: CONNACK's Session Present
    /// flag.
    was_session_present: bool,
    /// Whether the store has refused this connection a publish that the client [will
    /// repeat](mqtt::Forward::is_repeated) after a reconnect. Its later publishes are then refused
    /// too, so that they do not overtake that one.
    has_refused_publish: bool,
}

/// A snapshot refers to a message that it does not contain.
#[derive(Debug, thiserror::Error)]
#[error("a held message is missing")]
struct MissingMessage;

impl ClientSession {
    /// When the session expires, in milliseconds since 1970; `None` while the client is connected,
    /// and if the session never expires.
    fn expires_at_ms(&self) -> Option<u64> {
        if self.owner.is_some() {
            return None;
        }

        let policy_expiry_ms = self
            .backlog
            .as_deref()
            .and_then(Backlog::policy_expiry_interval_ms);
        let by_policy =
            policy_expiry_ms.map(|expiry_ms| self.disconnected_at_ms.saturating_add(expiry_ms));
        let by_client = (self.expiry_interval_s < u32::MAX)
            .then(|| self.time_after_disconnect_ms(self.expiry_interval_s));
        [by_client, by_policy].into_iter().flatten().min()
    }

    /// When the will has to be sent, in milliseconds since 1970; `None` without a will, and while
    /// the client is connected.
    fn will_deadline_ms(&self) -> Option<u64> {
        if self.owner.is_some() {
            return None;
        }
        let will = self.will.as_ref()?;
        Some(self.time_after_disconnect_ms(will.delay_s))
    }

    /// The earliest time at which the will has to be sent, a message expires or the session ends.
    fn next_deadline_ms(&self) -> Option<u64> {
        let message_expires_ms = self
            .backlog
            .as_deref()
            .and_then(Backlog::head_expires_at_ms);
        [
            self.will_deadline_ms(),
            self.expires_at_ms(),
            message_expires_ms,
        ]
        .into_iter()
        .flatten()
        .min()
    }

    /// Whether another user may take the client id without harm: the session stores nothing, and it
    /// has no connection, or only one that may neither publish nor subscribe.
    fn is_unused_and_empty(&self) -> bool {
        let is_unused = self.owner.is_none() || self.has_no_permissions;
        let keeps_nothing = self.will.is_none()
            && self.queue_holds.is_empty()
            && self.unreleased_packet_ids.is_empty()
            && self.backlog.as_deref().is_none_or(Backlog::is_empty);
        is_unused && keeps_nothing
    }

    /// The subscriptions that the store keeps for the session. A clean session has none here.
    fn subscriptions(&self) -> impl Iterator<Item = mqtt::Filter> {
        self.backlog
            .iter()
            .flat_map(|backlog| backlog.subscriptions())
            .map(|(key, subscription)| subscription.to_filter(key))
    }

    /// The time `seconds` after the client's last connection ended, in milliseconds since 1970.
    fn time_after_disconnect_ms(&self, seconds: u32) -> u64 {
        self.disconnected_at_ms
            .saturating_add(1_000 * u64::from(seconds))
    }

    /// The memory and the will payload that this session counts towards its user's limits, without
    /// the messages of its backlog.
    fn counted_usage(&self, id: &str) -> Usage {
        let mut usage = Usage::default();
        if let Some(backlog) = &self.backlog {
            usage[UsageKind::SessionMemory] += backlog.memory_bytes();
        }

        // A clean session that has a connection counts as memory of that connection instead.
        if self.owner.is_none() || self.backlog.is_some() {
            let mut bytes = SESSION_MEMORY_BYTES
                + (2 * id.len() + PACKET_ID_MEMORY_BYTES * self.unreleased_packet_ids.len()) as u64;
            for hold in &self.queue_holds {
                bytes += usage::name_memory_bytes(hold.queue.len() + hold.filter.len());
            }
            if let Some(will) = &self.will {
                bytes += usage::name_memory_bytes(will.summary.routing_key.len());
            }
            usage[UsageKind::SessionMemory] += bytes;
        }

        if let Some(will) = &self.will {
            usage[UsageKind::RetainedPayloads] = will.payload_bytes.into();
        }
        usage
    }

    /// Whether the session's policy refuses new messages at a limit, instead of dropping old ones.
    fn refuses_when_full(&self) -> bool {
        self.backlog
            .as_deref()
            .is_some_and(Backlog::refuses_when_full)
    }
}

impl Store {
    /// The sessions whose client ids are not less than `from`, ascending.
    fn clients_from(&self, from: &str) -> impl Iterator<Item = (&ClientId, &ClientSession)> {
        self.clients
            .range::<str, _>((Bound::Included(from), Bound::Unbounded))
    }

    /// The group ids of the queues that the leader has to delete. It reports their deletion with
    /// the request `QueuesDeleted`.
    pub fn pending_deletions(&self) -> impl Iterator<Item = GroupId> {
        self.pending_deletions.iter().copied()
    }

    /// Rebuilds the indexes and the usage counts after a snapshot was read, which leaves them out.
    fn finish_restore(&mut self, messages: &mut MessageTable) -> Result<(), MissingMessage> {
        self.policies = ClassicQueuePolicies::decode(&messages.base.config.settings.policies);
        self.routes.finish_restore();
        for (number, letter) in std::mem::take(&mut self.forwarded_messages) {
            self.add_forwarded_message(number, letter);
        }

        for (id, client) in std::mem::take(&mut self.clients) {
            if let Some(backlog) = &client.backlog {
                backlog.finish_restore(messages)?;
                for (key, subscription) in backlog.subscriptions() {
                    let subscribers = self.routes.subscribers.entry(key.clone()).or_default();
                    subscribers.insert(id.clone(), subscription.options);
                }
            }
            for hold in &client.queue_holds {
                *self.hold_counts.entry(GroupId(hold.group)).or_default() += 1;
            }
            self.put_client(id, client);
        }

        for (key, retained) in std::mem::take(&mut self.retained) {
            let kept = messages
                .find(retained.message_number)
                .ok_or(MissingMessage)?;
            self.add_retained(key, retained, kept);
        }
        Ok(())
    }

    /// Removes a client from the store, from the usage counts and from the indexes, so that the
    /// caller can change it and [put it back](Store::put_client).
    fn take_client(&mut self, id: &ClientId) -> Option<ClientSession> {
        let client = self.clients.remove(id)?;
        self.usage_counters
            .remove(client.user_digest, client.counted_usage(id));
        if client.refuses_when_full() {
            self.reject_publish_session_count -= 1;
        }
        if let Some(owner) = client.owner {
            self.client_ids_by_connection.remove(&owner);
        }
        if let Some(due_ms) = client.next_deadline_ms() {
            self.client_deadlines.remove(&(due_ms, id.clone()));
        }
        Some(client)
    }

    /// Adds a client to the store, to the usage counts and to the indexes.
    fn put_client(&mut self, id: ClientId, client: ClientSession) {
        self.usage_counters
            .add(client.user_digest, client.counted_usage(&id));
        if client.refuses_when_full() {
            self.reject_publish_session_count += 1;
        }
        if let Some(owner) = client.owner {
            self.client_ids_by_connection.insert(owner, id.clone());
        }
        if let Some(due_ms) = client.next_deadline_ms() {
            self.client_deadlines.insert((due_ms, id.clone()));
        }

        let replaced = self.clients.insert(id, client);
        assert!(
            replaced.is_none(),
            "a client is taken before it is put back"
        );
    }

    /// The client id that this connection owns, with its MQTT session.
    fn client_of_connection(&self, session: SessionId) -> Option<(&ClientId, &ClientSession)> {
        self.clients
            .get_key_value(self.client_ids_by_connection.get(&session)?)
    }

    /// Adds and removes subscriptions of a persistent session, in its backlog and in the store's
    /// routes. New subscriptions get the retained messages whose numbers are below `next_number`.
    fn change_subscriptions(
        &mut self,
        id: &ClientId,
        backlog: &mut Backlog,
        request: &mqtt::Subscribe,
        next_number: MessageNumber,
    ) {
        let added = request.added.iter().map(|filter| {
            (
                filter.key.as_str().into(),
                Some(Subscription::from_filter(filter)),
            )
        });
        let removed = request
            .removed
            .iter()
            .map(|key| (key.as_str().into(), None));
        let changes: Vec<_> = added.chain(removed).collect();

        backlog.change_subscriptions(&changes, next_number);
        for (key, subscription) in &changes {
            let options = subscription.map(|subscription| subscription.options);
            self.routes.set_subscriber(key, id, options);
        }
        if !request.added.is_empty() {
            self.routes.set_exchange(&request.exchange);
        }
    }

    /// Records in a session's `holds` that it uses a queue, in place of an earlier hold on a queue
    /// of the same name. Does nothing if the queue is pending deletion.
    fn add_hold(&mut self, holds: &mut Vec<Hold>, hold: &Hold) {
        if self.pending_deletions.contains(&GroupId(hold.group)) {
            return;
        }

        // The new hold is counted first, so that replacing the only hold does not delete its queue.
        *self.hold_counts.entry(GroupId(hold.group)).or_default() += 1;
        self.release_holds(holds, Some(&hold.queue));
        holds.push(hold.clone());
    }

    /// Records in a session's `holds` that it no longer uses the queue with this name, or any queue
    /// if `queue` is `None`. A queue that no session uses any more is pending deletion.
    fn release_holds(&mut self, holds: &mut Vec<Hold>, queue: Option<&str>) {
        let is_released = |hold: &mut Hold| queue.is_none_or(|queue| hold.queue == queue);
        for Hold { group, .. } in holds.extract_if(.., is_released) {
            let holders = self
                .hold_counts
                .get_mut(&GroupId(group))
                .expect("each hold is counted");
            *holders -= 1;
            if *holders == 0 {
                self.hold_counts.remove(&GroupId(group));
                self.pending_deletions.insert(GroupId(group));
            }
        }
    }

    /// Tells a connection to give up its client id. The connection is remembered until it has
    /// ended, so that the notice can be repeated.
    fn oust_connection(&mut self, session: SessionId, out: &mut Vec<Effect>) {
        self.ousted_connections.insert(session);
        out.push(answer(session, 0, Status::Ousted.into()));
    }
}

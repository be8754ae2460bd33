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
//! - A client is only changed between `Store::take_client` and `Store::put_client`, which keep
//!   the accounts and the indexes.
//! - A will leaves the store once: as a dead letter, or because it is cancelled.
//! - A queue is pending deletion when its last hold ends, or if it never gets one. It is never held
//!   again, and the store's leader deletes it.
//!
//! Terms:
//! - A [`SessionId`] stands for one connection. The MQTT session of a client id, which may outlive
//!   its connections, is a `Client`. Its *owner* is the connection that is using the client id.
//! - A *hold* records that an MQTT session uses a queue, such as that of a shared subscription.
//! - A *backlog* has a persistent session's subscriptions and messages.
//! - An *account* counts one kind of memory or payload bytes against a limit, for each user and for
//!   the whole store.
//! - A *dead letter* here is mostly no failed message: the store uses the dead-letter mechanism of
//!   queues to pass wills and forwarded publishes on to other queues.
//! - A *step* is a unit of work. Each log entry has a budget of steps, and leaves the rest of the
//!   work to later entries.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound;

use serde::{Deserialize, Serialize};
use warren_cluster::GroupId;
use warren_machines::base::{Effect, MessageMachine as _};
use warren_machines::metadata::Policies;
use warren_model::name::{ClientId, RoutingKey};
use warren_proto::record::SessionId;
use warren_replicas::queue::MachineKind;

pub use self::accounts::{Account, Usage};
use self::accounts::{Accounts, SESSION_BYTES};
use self::backlog::Backlog;
use self::driver::StoreDriver;
use self::fan_out::Unmatched;
use self::letters::{Letter, Will};
pub use self::machine::StoreMachine;
use self::messages::Messages;
use self::orphans::Announced;
pub use self::page::{SessionRow, StorePage, StoreQuery};
use self::retained::Retained;
use self::rewrite::Sweep;
use self::routes::Routes;
use crate::names::STORE;
use crate::wire::{self as mqtt, Hold, Status, Subscription, answer};

mod accounts;
mod backlog;
mod backup;
mod driver;
mod fan_out;
mod letters;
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

/// Tells the node how to create the state machine and the driver of a store.
pub(crate) const KIND: MachineKind = MachineKind {
    name: STORE,
    machine: |config| Box::new(StoreMachine::new(config)),
    driver: || Box::<StoreDriver>::default(),
    fan_out: None,
};

/// The estimated memory of a packet id that waits for PUBREL, in bytes.
const PACKET_ID_BYTES: usize = 8;

/// The MQTT sessions of a virtual host, and the index of its retained messages.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Store {
    clients: BTreeMap<ClientId, Client>,
    retained: BTreeMap<RoutingKey, Retained>,
    /// The subscribers of each filter.
    pub routes: Routes,
    /// The messages that have yet to be matched with the subscriptions, the oldest first.
    unmatched: VecDeque<Unmatched>,
    /// The client ids whose backlogs still need work, because a log entry used up its work budget.
    due: VecDeque<ClientId>,
    /// The first client id whose session may not have applied the latest policies yet.
    unreviewed: Option<ClientId>,
    /// The wills and forwarded publishes that are on their way to other queues as dead letters, by
    /// the numbers of those dead letters.
    letters: BTreeMap<u64, Letter>,
    /// The group ids of the queues that have to be deleted.
    pending_deletions: BTreeSet<GroupId>,
    /// The connections that were told to give up their client ids, and have not ended yet.
    ousted: BTreeSet<SessionId>,
    limits: mqtt::Limits,
    /// The progress of copying the store's messages to new log entries, which frees the old ones.
    sweep: Sweep,
    /// The queues that connections are about to declare, and that the leader has yet to check.
    announced: Announced,
    /// The client id that each connection owns.
    #[serde(skip)]
    owners: BTreeMap<SessionId, ClientId>,
    /// The next deadline ([`Client::due_ms`]) of each client that has one, the earliest first.
    #[serde(skip)]
    deadlines: BTreeSet<(u64, ClientId)>,
    /// When the retained messages expire.
    #[serde(skip)]
    expiries: BTreeSet<(u64, RoutingKey)>,
    /// For each queue, by its group id: how many MQTT sessions have a hold on it, that is, use it.
    #[serde(skip)]
    holders: BTreeMap<GroupId, u32>,
    /// The wills among `letters`, each as its client id and the number of its dead letter.
    #[serde(skip)]
    sent_wills: BTreeSet<(ClientId, u64)>,
    /// How many of `letters` each client id has published, not counting wills.
    #[serde(skip)]
    forwards: BTreeMap<ClientId, u32>,
    /// How many sessions refuse messages when they are full.
    #[serde(skip)]
    refusing: usize,
    #[serde(skip)]
    /// The memory and payload bytes in use, without those of the messages in backlogs.
    accounts: Accounts,
    #[serde(skip)]
    policies: Policies,
}

/// The MQTT session of one client id.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Client {
    /// The connection that is using the client id; `None` while the client is absent.
    owner: Option<SessionId>,
    /// When the client's last connection ended, in milliseconds since 1970.
    left_ms: u64,
    /// How long the session outlives its connection, in seconds; `u32::MAX`: for ever.
    expiry_s: u32,
    /// The session's subscriptions and messages; `None` for a clean session.
    backlog: Option<Box<Backlog>>,
    /// The queues that the session uses: those of shared subscriptions, and imported ones.
    holds: Vec<Hold>,
    will: Option<Box<Will>>,
    /// The packet ids of the publishes with QoS 2 that wait for PUBREL.
    unreleased: BTreeSet<u16>,
    /// The sequence number of the last publish that the client's connection has forwarded to the
    /// store.
    last_forward: u64,
    /// A digest of the user's authentication backend and name. The user's memory and payload bytes
    /// are counted under it.
    user: u64,
    /// Whether the user may neither publish nor subscribe. Another user may then take the client id
    /// although a connection is using it.
    is_powerless: bool,
    /// Whether the session existed when its current connection began: CONNACK's Session Present
    /// flag.
    was_present: bool,
    /// Whether the store has refused this connection a publish that the client [will
    /// repeat](mqtt::Forward::is_repeated) after a reconnect. Its later publishes are then refused
    /// too, so that they do not overtake that one.
    is_refused: bool,
}

/// A snapshot refers to a message that it does not contain.
#[derive(Debug, thiserror::Error)]
#[error("a held message is missing")]
struct MissingMessage;

impl Client {
    /// When the session expires, in milliseconds since 1970; `None` while the client is connected,
    /// and if the session never expires.
    fn ends_ms(&self) -> Option<u64> {
        if self.owner.is_some() {
            return None;
        }

        let policy_expiry_ms = self.backlog.as_deref().and_then(Backlog::expires_ms);
        let by_policy = policy_expiry_ms.map(|expiry_ms| self.left_ms.saturating_add(expiry_ms));
        let by_client = (self.expiry_s < u32::MAX).then(|| self.ms_after_leaving(self.expiry_s));
        [by_client, by_policy].into_iter().flatten().min()
    }

    /// When the will has to be sent, in milliseconds since 1970; `None` without a will, and while
    /// the client is connected.
    fn will_due_ms(&self) -> Option<u64> {
        if self.owner.is_some() {
            return None;
        }
        let will = self.will.as_ref()?;
        Some(self.ms_after_leaving(will.delay_s))
    }

    /// The earliest time at which the will has to be sent, a message expires or the session ends.
    fn due_ms(&self) -> Option<u64> {
        let message_expires_ms = self.backlog.as_deref().and_then(Backlog::head_expires_ms);
        [self.will_due_ms(), self.ends_ms(), message_expires_ms]
            .into_iter()
            .flatten()
            .min()
    }

    /// Whether the session's user would lose nothing if another user took the client id.
    fn is_vacant(&self) -> bool {
        let is_unused = self.owner.is_none() || self.is_powerless;
        let keeps_nothing = self.will.is_none()
            && self.holds.is_empty()
            && self.unreleased.is_empty()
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
    fn ms_after_leaving(&self, seconds: u32) -> u64 {
        self.left_ms.saturating_add(1_000 * u64::from(seconds))
    }

    /// The memory and the will payload that this session counts towards its user's limits, without
    /// the messages of its backlog.
    fn usage(&self, id: &str) -> Usage {
        let mut usage = Usage::default();
        if let Some(backlog) = &self.backlog {
            usage[Account::Sessions] += backlog.memory();
        }

        // A clean session that has a connection counts as memory of that connection instead.
        if self.owner.is_none() || self.backlog.is_some() {
            let mut bytes =
                SESSION_BYTES + (2 * id.len() + PACKET_ID_BYTES * self.unreleased.len()) as u64;
            for hold in &self.holds {
                bytes += accounts::name_bytes(hold.queue.len() + hold.filter.len());
            }
            if let Some(will) = &self.will {
                bytes += accounts::name_bytes(will.summary.key.len());
            }
            usage[Account::Sessions] += bytes;
        }

        if let Some(will) = &self.will {
            usage[Account::RetainedPayloads] = will.len.into();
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
    fn clients_from(&self, from: &str) -> impl Iterator<Item = (&ClientId, &Client)> {
        self.clients
            .range::<str, _>((Bound::Included(from), Bound::Unbounded))
    }

    /// The group ids of the queues that the leader has to delete. It reports their deletion with
    /// the request `QueuesDeleted`.
    pub fn pending_deletions(&self) -> impl Iterator<Item = GroupId> {
        self.pending_deletions.iter().copied()
    }

    /// Rebuilds the indexes and the usage counts after a snapshot was read, which leaves them out.
    fn finish_restore(&mut self, messages: &mut Messages) -> Result<(), MissingMessage> {
        self.policies = Policies::decode(&messages.base.config.settings.policies);
        self.routes.finish_restore();
        for (number, letter) in std::mem::take(&mut self.letters) {
            self.add_letter(number, letter);
        }

        for (id, client) in std::mem::take(&mut self.clients) {
            if let Some(backlog) = &client.backlog {
                backlog.finish_restore(messages)?;
                for (key, subscription) in backlog.subscriptions() {
                    let subscribers = self.routes.subscribers.entry(key.clone()).or_default();
                    subscribers.insert(id.clone(), subscription.options);
                }
            }
            for hold in &client.holds {
                *self.holders.entry(hold.group).or_default() += 1;
            }
            self.put_client(id, client);
        }

        for (key, retained) in std::mem::take(&mut self.retained) {
            let kept = messages.find(retained.message).ok_or(MissingMessage)?;
            self.add_retained(key, retained, kept);
        }
        Ok(())
    }

    /// Removes a client from the store, from the usage counts and from the indexes, so that the
    /// caller can change it and [put it back](Store::put_client).
    fn take_client(&mut self, id: &ClientId) -> Option<Client> {
        let client = self.clients.remove(id)?;
        self.accounts.remove(client.user, client.usage(id));
        if client.refuses_when_full() {
            self.refusing -= 1;
        }
        if let Some(owner) = client.owner {
            self.owners.remove(&owner);
        }
        if let Some(due_ms) = client.due_ms() {
            self.deadlines.remove(&(due_ms, id.clone()));
        }
        Some(client)
    }

    /// Adds a client to the store, to the usage counts and to the indexes.
    fn put_client(&mut self, id: ClientId, client: Client) {
        self.accounts.add(client.user, client.usage(&id));
        if client.refuses_when_full() {
            self.refusing += 1;
        }
        if let Some(owner) = client.owner {
            self.owners.insert(owner, id.clone());
        }
        if let Some(due_ms) = client.due_ms() {
            self.deadlines.insert((due_ms, id.clone()));
        }

        let replaced = self.clients.insert(id, client);
        assert!(
            replaced.is_none(),
            "a client is taken before it is put back"
        );
    }

    /// The client id that this connection owns, with its MQTT session.
    fn owned_by(&self, session: SessionId) -> Option<(&ClientId, &Client)> {
        self.clients.get_key_value(self.owners.get(&session)?)
    }

    /// Adds and removes subscriptions of a persistent session, in its backlog and in the store's
    /// routes. New subscriptions get the retained messages whose numbers are below `next_number`.
    fn subscribe(
        &mut self,
        id: &ClientId,
        backlog: &mut Backlog,
        wanted: &mqtt::Subscribe,
        next_number: u64,
    ) {
        let added = wanted.added.iter().map(|filter| {
            (
                filter.key.as_str().into(),
                Some(Subscription::from_filter(filter)),
            )
        });
        let removed = wanted.removed.iter().map(|key| (key.as_str().into(), None));
        let changes: Vec<_> = added.chain(removed).collect();

        backlog.subscribe(&changes, next_number);
        for (key, subscription) in &changes {
            let options = subscription.map(|subscription| subscription.options);
            self.routes.set_subscriber(key, id, options);
        }
        if !wanted.added.is_empty() {
            self.routes.set_exchange(&wanted.exchange);
        }
    }

    /// Records in a session's `holds` that it uses a queue, in place of an earlier hold on a queue
    /// of the same name. Does nothing if the queue is pending deletion.
    fn add_hold(&mut self, holds: &mut Vec<Hold>, hold: &Hold) {
        if self.pending_deletions.contains(&hold.group) {
            return;
        }

        // The new hold is counted first, so that replacing the only hold does not delete its queue.
        *self.holders.entry(hold.group).or_default() += 1;
        self.release_holds(holds, Some(&hold.queue));
        holds.push(hold.clone());
    }

    /// Records in a session's `holds` that it no longer uses the queue with this name, or any queue
    /// if `queue` is `None`. A queue that no session uses any more is pending deletion.
    fn release_holds(&mut self, holds: &mut Vec<Hold>, queue: Option<&str>) {
        let is_released = |hold: &mut Hold| queue.is_none_or(|queue| hold.queue == queue);
        for Hold { group, .. } in holds.extract_if(.., is_released) {
            let holders = self.holders.get_mut(&group).expect("each hold is counted");
            *holders -= 1;
            if *holders == 0 {
                self.holders.remove(&group);
                self.pending_deletions.insert(group);
            }
        }
    }

    /// Tells a connection to give up its client id. The connection is remembered until it has
    /// ended, so that the notice can be repeated.
    fn oust(&mut self, session: SessionId, out: &mut Vec<Effect>) {
        self.ousted.insert(session);
        out.push(answer(session, 0, Status::Ousted.into()));
    }
}

//! The store: the state machine with the sessions and the retained messages of a virtual host.
//!
//! ```text
//!   the exchange ── publish ─────────────────────────────────┬─▶ the backlogs of its subscribers ──▶ their owners
//!   Forward: retained, or QoS 2 with its packet id ──────────┤
//!   Connect: a will ── the owner has ended, the delay is over ┴─▶ retained, and a dead letter for all other queues
//! ```
//!
//! All persistent sessions share this one group, so a message for a whole fleet is one commit, and
//! their acknowledgements share entries. Compaction, repair and backups treat its messages as those
//! of any queue.
//!
//! Invariants:
//! - A client id has at most one owner, which is a session of the queue. Only the owner changes the
//!   client's session.
//! - A client is only changed between [`Store::take`] and [`Store::put`], which keep the accounts
//!   and the indexes.
//! - A will leaves the store once: as a dead letter, or because it is cancelled.
//! - A queue is pending deletion when its last holder lets go, or if it never gets one. It is never
//!   held again, and the leader deletes it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound;

use serde::{Deserialize, Serialize};
use warren_machines::base::{Effect, LogRef, MessageMachine as _};
use warren_machines::metadata::Policies;
use warren_model::name::{ClientId, RoutingKey};
use warren_proto::record::{Exit, SessionId};
use warren_replicas::queue::MachineKind;

pub use self::accounts::{Account, Usage};
use self::accounts::{Accounts, SESSION_BYTES};
use self::backlog::Backlog;
use self::driver::Upkeep;
use self::fan_out::Unmatched;
use self::letters::{Letter, Will};
pub use self::machine::StoreMachine;
use self::messages::{Messages, Summary};
use self::orphans::Announced;
pub use self::page::{SessionRow, StorePage, StoreQuery};
use self::retained::Retained;
use self::rewrite::Sweep;
use self::routes::Routes;
use crate::names::STORE;
use crate::wire::{
    self as mqtt, Hold, Status, Subscription, answer, answer::Kind as Answer,
    request::Kind as Request,
};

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
mod retained;
mod rewrite;
mod routes;
#[cfg(test)]
mod tests;

pub(crate) const KIND: MachineKind = MachineKind {
    name: STORE,
    machine: |config| Box::new(StoreMachine::new(config)),
    driver: || Box::<Upkeep>::default(),
    fan_out: None,
};

/// The sessions and the index of the retained messages.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Store {
    clients: BTreeMap<ClientId, Client>,
    retained: BTreeMap<RoutingKey, Retained>,
    pub routes: Routes,
    unmatched: VecDeque<Unmatched>,
    /// The sessions for which an entry has had too few steps left.
    due: VecDeque<ClientId>,
    /// The sessions from this one on may not know the latest policies.
    unreviewed: Option<ClientId>,
    /// The dead letters that clients have published, by their numbers.
    letters: BTreeMap<u64, Letter>,
    /// The group ids of the queues that have to be deleted.
    pending_deletions: BTreeSet<u64>,
    /// The sessions that were told to go, and have not ended yet.
    ousted: BTreeSet<SessionId>,
    limits: mqtt::Limits,
    sweep: Sweep,
    announced: Announced,
    #[serde(skip)]
    owners: BTreeMap<SessionId, ClientId>,
    /// The [`Client::due_ms`] of the clients that have one.
    #[serde(skip)]
    deadlines: BTreeSet<(u64, ClientId)>,
    /// When the retained messages expire.
    #[serde(skip)]
    expiries: BTreeSet<(u64, RoutingKey)>,
    /// How many sessions hold each queue.
    #[serde(skip)]
    holders: BTreeMap<u64, u32>,
    /// Of `letters`: the wills, and how many others each client id has.
    #[serde(skip)]
    sent_wills: BTreeSet<(ClientId, u64)>,
    #[serde(skip)]
    forwards: BTreeMap<ClientId, u32>,
    /// How many sessions refuse messages when they are full.
    #[serde(skip)]
    refusing: usize,
    #[serde(skip)]
    accounts: Accounts,
    #[serde(skip)]
    policies: Policies,
}

/// The session of one client id.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Client {
    /// The connection that has the session.
    owner: Option<SessionId>,
    /// When the last owner has ended, in milliseconds since 1970.
    left_ms: u64,
    /// How long the session outlives its owner; `u32::MAX`: for ever.
    expiry_s: u32,
    /// `None` for a clean session.
    backlog: Option<Box<Backlog>>,
    holds: Vec<Hold>,
    will: Option<Box<Will>>,
    /// The packet ids of the publishes with QoS 2 that wait for PUBREL.
    unreleased: BTreeSet<u16>,
    /// See [`mqtt::Forwarded::number`].
    last_forward: u64,
    /// See [`mqtt::Connect::user`].
    user: u64,
    /// See [`mqtt::Connect::is_powerless`].
    is_powerless: bool,
    /// Whether the owner has found a session.
    was_present: bool,
    /// Whether the owner was refused a publish that [is repeated](mqtt::Forward::is_repeated).
    is_refused: bool,
}

/// What has become of a request.
enum Performed {
    /// It is confirmed, or its answer follows from the new state.
    Accepted,
    /// It was not performed, and this is its answer.
    Failed(Status),
    /// Nothing has changed, and it is refused as a publish is.
    Refused,
}

impl Client {
    /// When the session ends, in milliseconds since 1970; `None` while it has an owner, and if it
    /// never ends.
    fn ends_ms(&self) -> Option<u64> {
        let by_policy = self
            .backlog
            .as_ref()
            .and_then(|backlog| Some(self.left_ms.saturating_add(backlog.expires_ms()?)));
        let asked = (self.expiry_s < u32::MAX).then(|| self.after(self.expiry_s));
        asked
            .into_iter()
            .chain(by_policy)
            .min()
            .filter(|_| self.owner.is_none())
    }

    fn will_due_ms(&self) -> Option<u64> {
        self.will
            .as_ref()
            .filter(|_| self.owner.is_none())
            .map(|will| self.after(will.delay_s))
    }

    /// When the will has to be sent, a message expires or the session ends.
    fn due_ms(&self) -> Option<u64> {
        let expires_ms = self
            .backlog
            .as_ref()
            .and_then(|backlog| backlog.head_expires_ms());
        [self.will_due_ms(), self.ends_ms(), expires_ms]
            .into_iter()
            .flatten()
            .min()
    }

    /// Whether its user would lose nothing if another one took it.
    fn is_vacant(&self) -> bool {
        let keeps_nothing = self.holds.is_empty()
            && self
                .backlog
                .as_ref()
                .is_none_or(|backlog| backlog.is_empty());
        (self.owner.is_none() || self.is_powerless)
            && self.will.is_none()
            && keeps_nothing
            && self.unreleased.is_empty()
    }

    fn subscriptions(&self) -> impl Iterator<Item = mqtt::Filter> {
        self.backlog
            .iter()
            .flat_map(|backlog| backlog.subscriptions())
            .map(|(key, known)| known.to_filter(key))
    }

    fn after(&self, seconds: u32) -> u64 {
        self.left_ms.saturating_add(1_000 * u64::from(seconds))
    }

    fn usage(&self, id: &str) -> Usage {
        let mut usage = Usage::of(
            self.backlog
                .iter()
                .map(|backlog| (Account::Sessions, backlog.memory())),
        );
        if self.owner.is_none() || self.backlog.is_some() {
            let holds = self
                .holds
                .iter()
                .map(|hold| hold.queue.len() + hold.filter.len());
            let names = holds
                .chain(self.will.iter().map(|will| will.summary.key.len()))
                .map(accounts::name);
            let own = 2 * id.len() + 8 * self.unreleased.len();
            usage[Account::Sessions] += SESSION_BYTES + names.sum::<u64>() + own as u64;
        }
        usage[Account::RetainedPayloads] = self.will.as_ref().map_or(0, |will| will.len.into());
        usage
    }

    fn refuses(&self) -> bool {
        self.backlog
            .as_ref()
            .is_some_and(|backlog| backlog.refuses())
    }
}

impl Store {
    /// The sessions from this client id on, ascending.
    fn clients(&self, from: &str) -> impl Iterator<Item = (&ClientId, &Client)> {
        self.clients
            .range::<str, _>((Bound::Included(from), Bound::Unbounded))
    }

    /// The group ids of the queues that the leader has to delete. It reports that with
    /// `queues_deleted`.
    pub fn pending_deletions(&self) -> impl Iterator<Item = u64> {
        self.pending_deletions.iter().copied()
    }

    /// Rebuilds what a snapshot leaves out. Returns false if a message is missing.
    fn finish_restore(&mut self, messages: &mut Messages) -> bool {
        self.policies = Policies::decode(&messages.base.config.settings.policies);
        self.routes.finish_restore();
        std::mem::take(&mut self.letters)
            .into_iter()
            .for_each(|(number, letter)| self.add_letter(number, letter));
        for (id, client) in std::mem::take(&mut self.clients) {
            if !client
                .backlog
                .iter()
                .all(|backlog| backlog.finish_restore(messages))
            {
                return false;
            }
            client
                .holds
                .iter()
                .for_each(|hold| *self.holders.entry(hold.group).or_default() += 1);
            for (key, known) in client
                .backlog
                .iter()
                .flat_map(|backlog| backlog.subscriptions())
            {
                self.routes
                    .subscribers
                    .entry(key.clone())
                    .or_default()
                    .insert(id.clone(), known.options);
            }
            self.put(id, client);
        }
        std::mem::take(&mut self.retained)
            .into_iter()
            .all(|(key, retained)| {
                messages
                    .find(retained.message)
                    .map(|kept| self.add_retained(key, retained, kept))
                    .is_some()
            })
    }

    /// Removes a client, to change it and [put](Store::put) it back.
    fn take(&mut self, id: &ClientId) -> Option<Client> {
        let client = self.clients.remove(id)?;
        self.accounts.remove(client.user, client.usage(id));
        self.refusing -= usize::from(client.refuses());
        client.owner.map(|owner| self.owners.remove(&owner));
        client
            .due_ms()
            .map(|due_ms| self.deadlines.remove(&(due_ms, id.clone())));
        Some(client)
    }

    fn put(&mut self, id: ClientId, client: Client) {
        self.accounts.add(client.user, client.usage(&id));
        self.refusing += usize::from(client.refuses());
        self.owners
            .extend(client.owner.map(|owner| (owner, id.clone())));
        self.deadlines
            .extend(client.due_ms().map(|due_ms| (due_ms, id.clone())));
        self.clients.insert(id, client);
    }

    fn owned_by(&self, session: SessionId) -> Option<(&ClientId, &Client)> {
        self.clients.get_key_value(self.owners.get(&session)?)
    }

    /// Changes a session's subscriptions. New ones get the retained messages below `next_number`.
    fn subscribe(
        &mut self,
        id: &ClientId,
        backlog: &mut Backlog,
        wanted: &mqtt::Subscribe,
        next_number: u64,
    ) {
        let added = wanted
            .added
            .iter()
            .map(|filter| (filter.key.as_str().into(), Some(Subscription::of(filter))));
        let changes = Vec::from_iter(
            added.chain(wanted.removed.iter().map(|key| (key.as_str().into(), None))),
        );
        backlog.subscribe(&changes, next_number);
        for (key, subscription) in &changes {
            self.routes.subscribe(
                key,
                id,
                subscription.map(|subscription| subscription.options),
            );
        }
        if !wanted.added.is_empty() {
            self.routes.move_to(&wanted.exchange);
        }
    }

    /// Adds a hold in place of one with the same name, unless its queue is pending deletion.
    fn hold(&mut self, holds: &mut Vec<Hold>, hold: &Hold) {
        if !self.pending_deletions.contains(&hold.group) {
            *self.holders.entry(hold.group).or_default() += 1;
            self.let_go(holds, Some(&hold.queue));
            holds.push(hold.clone());
        }
    }

    /// Removes the hold with this name, or all.
    fn let_go(&mut self, holds: &mut Vec<Hold>, queue: Option<&str>) {
        for Hold { group, .. } in
            holds.extract_if(.., |hold| queue.is_none_or(|queue| hold.queue == queue))
        {
            let holders = self.holders.get_mut(&group).expect("each hold is counted");
            *holders -= 1;
            if *holders == 0 {
                self.holders.remove(&group);
                self.pending_deletions.insert(group);
            }
        }
    }

    /// Whether the request would add a subscription to a persistent session, although its accounts
    /// are full.
    fn is_too_much(&self, session: SessionId, request: &Request) -> bool {
        let Some((
            _,
            client @ Client {
                backlog: Some(backlog),
                ..
            },
        )) = self.owned_by(session)
        else {
            return false;
        };
        let grows = match request {
            Request::Hold(hold) => client.holds.iter().all(|known| known.queue != hold.queue),
            Request::Subscribe(wanted) => wanted
                .added
                .iter()
                .any(|filter| !backlog.has_subscription(&filter.key)),
            _ => false,
        };
        grows && self.is_full(client.user, Account::Sessions)
    }

    /// Tells a session to go.
    fn oust(&mut self, session: SessionId, out: &mut Vec<Effect>) {
        self.ousted.insert(session);
        out.push(answer(session, 0, Status::Ousted.into()));
    }
}

/// The rules for requests. They change the store, and the messages that it keeps.
impl Messages {
    fn perform(
        &mut self,
        store: &mut Store,
        (session, seq): (SessionId, u64),
        request: &Request,
        message: Option<(LogRef, Summary)>,
        out: &mut Vec<Effect>,
    ) -> Performed {
        let confirmed =
            |changed: Option<()>| changed.map_or(Performed::Refused, |()| Performed::Accepted);
        match request {
            Request::Hold(_) | Request::Subscribe(_) if store.is_too_much(session, request) => {
                return Performed::Failed(Status::Full);
            }
            Request::Subscribe(wanted) if store.routes.is_busy_for(wanted.added.len()) => {
                return Performed::Failed(Status::Busy);
            }
            Request::Connect(connect) => {
                return self.connect(store, session, connect, message, out);
            }
            Request::Disconnect(disconnect) => {
                return confirmed(self.change_owned(store, session, |messages, _, client| {
                    client.expiry_s = disconnect.expiry_s;
                    messages.cancel_will(client.will.take_if(|_| !disconnect.keeps_will));
                }));
            }
            Request::Hold(hold) => {
                _ = self.change_owned(store, session, |_, store, it| {
                    store.hold(&mut it.holds, hold)
                })
            }
            Request::LetGo(queue) => {
                self.change_owned(store, session, |_, store, client| {
                    store.let_go(&mut client.holds, Some(queue))
                });
            }
            Request::Forward(forward) => {
                return confirmed(
                    message
                        .is_some_and(|it| self.forward(store, session, forward, it))
                        .then_some(()),
                );
            }
            Request::Release(id) => {
                return confirmed(self.change_owned(store, session, |_, _, it| {
                    _ = it.unreleased.remove(&(*id as u16))
                }));
            }
            Request::Subscribe(wanted) => {
                let id = store.owners.get(&session).cloned().unwrap_or_default();
                let changed = self.change_owned(store, session, |messages, store, client| {
                    client
                        .backlog
                        .iter_mut()
                        .for_each(|it| store.subscribe(&id, it, wanted, messages.next_number()));
                });
                if changed.is_some() || *wanted == mqtt::Subscribe::default() {
                    let keys = wanted
                        .added
                        .iter()
                        .map(|filter| &filter.key)
                        .chain(&wanted.removed);
                    store
                        .routes
                        .await_keys((session, seq), keys.map(String::as_str));
                }
            }
            // A salvage numbers the deliveries anew.
            Request::Settle(_) if self.base.salvage_since.is_some() => {}
            Request::Settle(settle) => {
                self.change_owned(store, session, |messages, _, client| {
                    client
                        .backlog
                        .iter_mut()
                        .for_each(|backlog| backlog.settle(session, settle, messages));
                });
            }
            Request::Lookup(_) => {}
            Request::Announce(name) => {
                if !store.announce(name, self.base.now_ms) {
                    return Performed::Failed(Status::Busy);
                }
            }
            Request::CancelWill(mqtt::CancelWill { client_id, number }) => {
                let id = ClientId::from(client_id.as_str());
                if let Some(mut client) = store.take(&id) {
                    self.cancel_will(client.will.take_if(|will| will.message == *number));
                    store.put(id, client);
                }
            }
            Request::Checked(checked) => store.give_up_orphans(checked),
            Request::Routed(upto) => store.routes.on_routed(*upto, out),
            Request::Reroute(reroute) => store.routes.reroute(reroute),
            Request::Rewrite(original) => message
                .into_iter()
                .for_each(|copy| self.rewrite(store, original, copy)),
            Request::EndSession(id) => {
                let id = ClientId::from(id.as_str());
                let Some(client) = store.take(&id) else {
                    return Performed::Failed(Status::NotFound);
                };
                client
                    .owner
                    .into_iter()
                    .for_each(|owner| store.oust(owner, out));
                self.end_client(store, &id, client);
            }
            Request::DeleteRetained(key) => {
                if !self.delete_retained(store, key, Exit::Deleted) {
                    return Performed::Failed(Status::NotFound);
                }
            }
            Request::QueuesDeleted(deleted) => deleted
                .numbers
                .iter()
                .for_each(|group| _ = store.pending_deletions.remove(group)),
            Request::Room(_) => return Performed::Refused,
        }
        Performed::Accepted
    }

    /// Changes the client that a session owns, if there is one.
    fn change_owned<T>(
        &mut self,
        store: &mut Store,
        session: SessionId,
        change: impl FnOnce(&mut Self, &mut Store, &mut Client) -> T,
    ) -> Option<T> {
        let id = store.owners.get(&session)?.clone();
        let mut client = store.take(&id).expect("an owner has a client");
        let result = change(self, store, &mut client);
        self.serve(store, id, client);
        Some(result)
    }

    /// Answers a request that was applied, now or earlier, from the present state.
    fn answer(
        &self,
        store: &Store,
        session: SessionId,
        seq: u64,
        request: &Request,
        out: &mut Vec<Effect>,
    ) {
        let reply = match (request, store.owned_by(session)) {
            (Request::Connect(_), Some((id, client))) => Answer::Connected(mqtt::Connected {
                is_present: client.was_present,
                holds: client.holds.clone(),
                unreleased: client.unreleased.iter().copied().map(u32::from).collect(),
                subscriptions: client.subscriptions().collect(),
                received: client
                    .backlog
                    .iter()
                    .flat_map(|backlog| backlog.received())
                    .collect(),
                forwarded: Some(store.forwarded(id, client)),
            }),
            (Request::Subscribe(_), _) if store.routes.is_awaited_by(session) => return,
            (Request::Subscribe(wanted), _) if *wanted == mqtt::Subscribe::default() => {
                Status::Done.into()
            }
            (
                Request::Hold(_) | Request::LetGo(_) | Request::Subscribe(_) | Request::Settle(_),
                None,
            ) => Status::Ousted.into(),
            (Request::Subscribe(wanted), Some((_, client))) => {
                let has = |filter: &mqtt::Filter| {
                    client
                        .backlog
                        .iter()
                        .any(|it| it.has_subscription(&filter.key))
                };
                let failure = if store.is_full(client.user, Account::Sessions) {
                    Status::Full
                } else {
                    Status::Busy
                };
                if wanted.added.iter().all(has) {
                    Status::Done
                } else {
                    failure
                }
                .into()
            }
            (Request::Hold(hold), Some((_, client))) if client.holds.contains(hold) => {
                Status::Done.into()
            }
            (Request::Hold(hold), _) if store.pending_deletions.contains(&hold.group) => {
                Status::PendingDeletion.into()
            }
            (Request::Announce(name), _)
                if store
                    .announced()
                    .next_back()
                    .is_some_and(|(.., last)| last == name) =>
            {
                Status::Done.into()
            }
            (Request::Connect(_) | Request::Hold(_) | Request::Announce(_), _) => {
                Status::Busy.into()
            }
            (Request::Lookup(lookup), _) => {
                Answer::Found(self.look_up(store, session, lookup, out))
            }
            (
                Request::LetGo(_)
                | Request::Settle(_)
                | Request::EndSession(_)
                | Request::DeleteRetained(_),
                _,
            ) => Status::Done.into(),
            _ => return,
        };
        out.push(answer(session, seq, reply));
    }

    /// Makes the session the client id's owner.
    ///
    /// The previous owner gets time to end in order: its last acknowledgements count, a DISCONNECT
    /// that it has read cancels its will, and subscribers get its will before the new owner's
    /// messages.
    fn connect(
        &mut self,
        store: &mut Store,
        session: SessionId,
        connect: &mqtt::Connect,
        will: Option<(LogRef, Summary)>,
        out: &mut Vec<Effect>,
    ) -> Performed {
        let id = ClientId::from(connect.client_id.as_str());
        store.limits = connect.limits.unwrap_or(store.limits);
        let known = store.clients.get(&id);
        let begins_to_last = connect.expiry_s > 0 && known.is_none_or(|known| known.expiry_s == 0);
        if (known.is_none() && store.clients.len() as u64 >= store.limits.sessions)
            || (begins_to_last && store.is_full(connect.user, Account::Sessions))
            || store.owners.get(&session).is_some_and(|own| *own != id)
        {
            return Performed::Failed(Status::Full);
        }
        if will
            .as_ref()
            .is_some_and(|(log_ref, _)| !store.may_keep_will(connect.user, log_ref.len, known))
        {
            return Performed::Failed(Status::NoRoomForWill);
        }
        if known.is_some_and(|known| known.user != connect.user && !known.is_vacant())
            && !connect.may_replace
        {
            return Performed::Failed(Status::Foreign);
        }
        let rival = known
            .and_then(|known| known.owner)
            .filter(|owner| *owner != session);
        rival.into_iter().for_each(|rival| store.oust(rival, out));
        if rival.is_some() && !connect.is_forced {
            return Performed::Failed(Status::Busy);
        }
        rival.into_iter().for_each(|rival| self.leave(store, rival));
        // The entry's time may have passed a deadline that the limit for one entry has left over.
        self.act_on_deadline(store, &id);

        let mut kept = store.take(&id);
        if let Some(mut ended) = kept.take_if(|_| connect.clean_start) {
            // An owner that starts over has not ended.
            self.cancel_will(ended.will.take_if(|_| ended.owner.is_some()));
            self.end_client(store, &id, ended);
        }
        if self.awaits_will(store, &id) {
            // The client is back, so its session must not expire meanwhile.
            kept.into_iter().for_each(|kept| {
                store.put(
                    id.clone(),
                    Client {
                        left_ms: self.base.now_ms,
                        ..kept
                    },
                )
            });
            return Performed::Failed(Status::Busy);
        }
        let was_present = kept.is_some();
        let mut client = kept.unwrap_or_default();
        self.cancel_will(client.will.take());
        for found in &connect.found {
            if !client.holds.iter().any(|hold| hold.queue == found.queue) {
                store.hold(&mut client.holds, found);
            }
        }
        if connect.clean_start {
            store.let_go(&mut client.holds, None);
        }
        // An imported queue is a session.
        let was_present = was_present || !client.holds.is_empty();
        let client = Client {
            owner: Some(session),
            expiry_s: connect.expiry_s,
            backlog: client
                .backlog
                .or_else(|| (was_present || connect.expiry_s > 0).then(Box::default)),
            will: will.map(|will| {
                self.keep_will(
                    will,
                    connect.will_delay_s,
                    connect.will_lease.clone().unwrap_or_default(),
                )
            }),
            // With a number, it is told when the messages of earlier owners have arrived.
            last_forward: store.forwards.contains_key(&id).into(),
            user: connect.user,
            is_powerless: connect.is_powerless,
            was_present,
            is_refused: false,
            ..client
        };
        self.serve(store, id, client);
        Performed::Accepted
    }

    /// Ends a session's ownership, which starts the will's delay and the expiry.
    fn leave(&mut self, store: &mut Store, session: SessionId) {
        let Some(id) = store.owners.get(&session).cloned() else {
            return;
        };
        self.change_owned(store, session, |messages, _, client| {
            client.owner = None;
            client.left_ms = messages.base.now_ms;
            client
                .backlog
                .iter_mut()
                .for_each(|backlog| backlog.leave(messages));
        });
        self.act_on_deadline(store, &id);
    }

    fn act_on_deadline(&mut self, store: &mut Store, id: &ClientId) {
        let now_ms = self.base.now_ms;
        let is_over = |due_ms: Option<u64>| due_ms.is_some_and(|due_ms| due_ms <= now_ms);
        if !is_over(store.clients.get(id).and_then(Client::due_ms)) {
            return;
        }
        let mut client = store.take(id).expect("it has a deadline");
        if is_over(client.ends_ms()) {
            return self.end_client(store, id, client);
        }
        if is_over(client.will_due_ms()) {
            self.send_will(store, id, &mut client);
        }
        self.serve(store, id.clone(), client);
    }

    /// Ends a session that was [taken](Store::take).
    fn end_client(&mut self, store: &mut Store, id: &ClientId, mut client: Client) {
        self.send_will(store, id, &mut client);
        store.let_go(&mut client.holds, None);
        let Some(mut backlog) = client.backlog else {
            return;
        };
        self.spend(backlog.subscriptions().len() + backlog.lengths().0 as usize);
        backlog
            .subscriptions()
            .for_each(|(key, _)| store.routes.subscribe(key, id, None));
        backlog.remove(Exit::Deleted, self, |_| true);
    }
}

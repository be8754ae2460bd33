//! The store: the state machine with the sessions and the retained messages of a virtual host.
//!
//! ```text
//!   publish ──▶ kept, by its routing key: a retained message ──▶ copies for new subscriptions
//!   Connect ──▶ kept, by its client id: a will ── the owner has ended, the delay is over ───┐
//!   Forward ──▶ (its packet id is kept until Release) ─────────────────────────────────────┴─▶ dead letter
//! ```
//!
//! Compaction, repair and backups treat its messages as those of any queue. A dead letter reaches each of its targets once,
//! which is what a will and QoS 2 need.
//!
//! Invariants:
//! - A client id has at most one owner, which is a session of the queue. Only the owner changes the client's session.
//! - A will leaves the store once: as a dead letter, or because it is cancelled.
//! - A queue is pending deletion when its last holder lets go, or if it never gets one. It is never held again, and the leader
//!   deletes it.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Bound, RangeInclusive};

use serde::{Deserialize, Serialize};
use warren_machines::base::{COPIES, Effect, LogRef, MessageMachine as _};
use warren_model::exchange::patterns;
use warren_model::mqtt::message::is_retained;
use warren_model::name::{ClientId, RoutingKey};
use warren_proto::queue;
use warren_proto::record::{SessionId, Stored};
use warren_replicas::queue::MachineKind;

pub use self::accounts::Accounts;
use self::driver::Upkeep;
pub use self::machine::StoreMachine;
use self::messages::Messages;
use self::orphans::Announced;
pub use self::page::{StorePage, StoreQuery};
use self::rewrite::Sweep;
use crate::names::{RECEIVE_MAX, SMALL_WILL_BYTES, STORE};
use crate::wire::{self as mqtt, Hold, SavedSession, Status, answer, answer::Kind as Answer, request::Kind as Request};

mod accounts;
mod driver;
mod machine;
mod messages;
mod orphans;
mod page;
mod rewrite;
#[cfg(test)]
mod tests;

pub(crate) const KIND: MachineKind = MachineKind {
    name: STORE,
    machine: |config| Box::new(StoreMachine::new(config)),
    driver: || Box::<Upkeep>::default(),
    fan_out: None,
};

/// A page of a lookup ends at this size, or when it has visited this many routing keys.
const PAGE_BYTES: usize = 256 << 10;
pub const PAGE_KEYS: usize = 1_024;

/// While this many publishes with QoS 2 have not reached all their queues, the store refuses further ones.
const FORWARDS_MAX: usize = 50_000;

/// How many packet ids a session may have unreleased while [`Accounts::sessions`] is full. They cost what a session does.
const UNRELEASED_MIN: usize = 64;

/// How long a client waits for its last will to arrive. Wills can be held up by the inbox of an unreachable node, until that
/// is deleted after five seconds.
const WILL_WAIT_MS: u64 = 8_000;

/// The sessions and the index of the retained messages.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Store {
    clients: BTreeMap<ClientId, Client>,
    /// The numbers of the retained messages, all of which are kept.
    retained: BTreeMap<RoutingKey, u64>,
    /// The group ids of the queues that have to be deleted.
    pending_deletions: BTreeSet<u64>,
    /// The sessions that were told to go, and have not ended yet.
    ousted: BTreeSet<SessionId>,
    /// The dead letters that are wills, each with its client id and its size.
    sent_wills: BTreeMap<u64, (ClientId, u32)>,
    limits: mqtt::Limits,
    sweep: Sweep,
    announced: Announced,
    /// The number of connects so far.
    epoch: u64,
    #[serde(skip)]
    owners: BTreeMap<SessionId, ClientId>,
    /// The [`Client::due_ms`] of the clients that have one.
    #[serde(skip)]
    deadlines: BTreeSet<(u64, ClientId)>,
    /// How many sessions hold each queue.
    #[serde(skip)]
    holders: BTreeMap<u64, u32>,
    /// The reverse of `retained`.
    #[serde(skip)]
    retained_keys: BTreeMap<u64, RoutingKey>,
    /// The reverse of `sent_wills`.
    #[serde(skip)]
    wills_by_client: BTreeSet<(ClientId, u64)>,
    #[serde(skip)]
    sent_will_bytes: u64,
    #[serde(skip)]
    accounts: Accounts,
}

/// The session of one client id.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Client {
    /// The connection that has the session.
    pub owner: Option<SessionId>,
    /// When the last owner has ended, in milliseconds since 1970.
    pub left_ms: u64,
    /// How long the session outlives its owner; `u32::MAX`: for ever.
    pub expiry_s: u32,
    pub holds: Vec<Hold>,
    pub will: Option<Will>,
    /// The packet ids of the publishes with QoS 2 that wait for PUBREL.
    pub unreleased: BTreeSet<u16>,
    /// The retained messages that it has yet to get, by packet id or else by binding key.
    pending: BTreeMap<(u32, String), mqtt::Pending>,
    bindings: mqtt::Bindings,
    epoch: u64,
    /// See [`mqtt::Connect::user`].
    user: u64,
    /// Whether the owner has found a session.
    was_present: bool,
    /// Whether a publish of the owner was refused. The client repeats it after a reconnect, and no later one may pass it.
    is_refused: bool,
}

/// A kept message that is published after its client's connection has ended.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Will {
    pub delay_s: u32,
    seq: u64,
    retain: Option<Box<Retain>>,
}

/// What the store needs to know of a message in order to retain it.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Retain {
    key: RoutingKey,
    ttl_ms: Option<u64>,
    /// An empty message only deletes its predecessor.
    is_empty: bool,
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

impl Retain {
    fn of(message: &Stored<'_>) -> Self {
        let key = RoutingKey::from(&*String::from_utf8_lossy(message.routing_key));
        Self { key, ttl_ms: message.ttl_ms, is_empty: message.body.is_empty() }
    }
}

impl Client {
    /// When the session ends, in milliseconds since 1970; `None` while it has an owner, and if it never ends.
    pub fn ends_ms(&self) -> Option<u64> {
        (self.owner.is_none() && self.expiry_s < u32::MAX).then(|| self.after(self.expiry_s))
    }

    /// When the will has to be sent or the session ends.
    fn due_ms(&self) -> Option<u64> {
        let will = self.will.as_ref().filter(|_| self.owner.is_none());
        will.map(|will| self.after(will.delay_s)).into_iter().chain(self.ends_ms()).min()
    }

    /// Whether its user would lose nothing if another one took it.
    fn is_vacant(&self) -> bool {
        self.owner.is_none() && self.will.is_none() && self.holds.is_empty() && self.unreleased.is_empty()
    }

    fn change_pending(&mut self, change: &mqtt::Pending) {
        let id = (change.packet_id, if change.packet_id == 0 { change.key.clone() } else { String::new() });
        match change.is_done {
            true => self.pending.remove(&id),
            false => self.pending.insert(id, change.clone()),
        };
    }

    /// Whether this is a new shared subscription that can outlive the connection. A queue of its own counts as topology.
    fn grows_by(&self, hold: &Hold) -> bool {
        self.expiry_s > 0 && !hold.filter.is_empty() && self.holds.iter().all(|known| known.queue != hold.queue)
    }

    fn after(&self, seconds: u32) -> u64 {
        self.left_ms.saturating_add(1_000 * u64::from(seconds))
    }
}

impl Store {
    /// The sessions from this client id on, ascending.
    pub fn clients(&self, from: &str) -> impl Iterator<Item = (&ClientId, &Client)> {
        self.clients.range::<str, _>((Bound::Included(from), Bound::Unbounded))
    }

    /// The number of sessions, and of those that have a connection.
    pub fn sessions_len(&self) -> (usize, usize) {
        (self.clients.len(), self.owners.len())
    }

    pub fn retained_len(&self) -> usize {
        self.retained.len()
    }

    /// The store's memory, and the limit for each account.
    pub fn accounts(&self) -> (Accounts, u64) {
        (self.accounts, self.limits.memory)
    }

    /// The group ids of the queues that the leader has to delete. It reports that with `queues_deleted`.
    pub fn pending_deletions(&self) -> impl Iterator<Item = u64> {
        self.pending_deletions.iter().copied()
    }

    fn next_deadline(&self) -> Option<u64> {
        self.deadlines.first().map(|(due_ms, _)| *due_ms)
    }

    /// Must be called when a message has expired or is lost.
    fn forget(&mut self, seq: u64) {
        if let Some(key) = self.retained_keys.remove(&seq) {
            self.retained.remove(&key);
            self.accounts.retained -= accounts::item(key.len());
        }
    }

    /// Must be called when the dead letters with these numbers are delivered.
    fn forget_letters(&mut self, numbers: RangeInclusive<u64>) {
        for (letter, (id, len)) in self.sent_wills.extract_if(numbers, |_, _| true) {
            self.sent_will_bytes -= u64::from(len);
            self.accounts.wills -= accounts::item(id.len());
            self.wills_by_client.remove(&(id, letter));
        }
    }

    fn add_sent_will(&mut self, letter: u64, (id, len): (ClientId, u32)) {
        self.sent_will_bytes += u64::from(len);
        self.accounts.wills += accounts::item(id.len());
        self.wills_by_client.insert((id.clone(), letter));
        self.sent_wills.insert(letter, (id, len));
    }

    /// Whether sessions that outlive their connections must neither be added nor grow.
    fn are_sessions_full(&self) -> bool {
        self.accounts.sessions >= self.limits.memory
    }

    /// Rebuilds what a snapshot leaves out.
    fn finish_restore(&mut self) {
        self.retained_keys = self.retained.iter().map(|(key, seq)| (*seq, key.clone())).collect();
        self.accounts.retained = self.retained.keys().map(|key| accounts::item(key.len())).sum();
        std::mem::take(&mut self.sent_wills).into_iter().for_each(|(letter, will)| self.add_sent_will(letter, will));
        for (id, client) in std::mem::take(&mut self.clients) {
            client.holds.iter().for_each(|hold| *self.holders.entry(hold.group).or_default() += 1);
            self.put(id, client);
        }
    }

    /// The sessions that belong in a backup at this time, each with the number of its will. Packet ids do not: by the
    /// restore, a client has used them for other messages, which would be taken for repeats.
    fn saved(&self, now_ms: u64) -> impl Iterator<Item = (Option<u64>, SavedSession)> {
        let worth_saving = self.clients.iter().filter(|(_, client)| client.expiry_s > 0 || client.will.is_some());
        worth_saving.map(move |(id, client)| {
            let left_s = |seconds: u32| match client.owner.is_some() || seconds == u32::MAX {
                true => seconds,
                false => seconds.min((client.after(seconds).saturating_sub(now_ms).div_ceil(1_000)) as u32),
            };
            let saved = SavedSession {
                client_id: id.into(),
                user: client.user,
                expiry_s: left_s(client.expiry_s),
                holds: client.holds.clone(),
                will_delay_s: client.will.as_ref().map(|will| left_s(will.delay_s)),
            };
            (client.will.as_ref().map(|will| will.seq), saved)
        })
    }

    /// Removes a client, to change it and [put](Store::put) it back.
    fn take(&mut self, id: &ClientId) -> Option<Client> {
        let client = self.clients.remove(id)?;
        self.accounts.sessions -= accounts::session(id, &client);
        client.owner.map(|owner| self.owners.remove(&owner));
        client.due_ms().map(|due_ms| self.deadlines.remove(&(due_ms, id.clone())));
        Some(client)
    }

    fn put(&mut self, id: ClientId, client: Client) {
        self.accounts.sessions += accounts::session(&id, &client);
        self.owners.extend(client.owner.map(|owner| (owner, id.clone())));
        self.deadlines.extend(client.due_ms().map(|due_ms| (due_ms, id.clone())));
        self.clients.insert(id, client);
    }

    fn owned_by(&mut self, session: SessionId) -> Option<&mut Client> {
        self.clients.get_mut(self.owners.get(&session)?)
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
        for Hold { group, .. } in holds.extract_if(.., |hold| queue.is_none_or(|queue| hold.queue == queue)) {
            let holders = self.holders.get_mut(&group).expect("each hold is counted");
            *holders -= 1;
            if *holders == 0 {
                self.holders.remove(&group);
                self.pending_deletions.insert(group);
            }
        }
    }

    /// Performs `hold` or `let_go` for the owner of a session.
    fn change_holds(&mut self, session: SessionId, change: impl FnOnce(&mut Self, &mut Vec<Hold>)) {
        let Some(mut holds) = self.owned_by(session).map(|client| std::mem::take(&mut client.holds)) else { return };
        change(self, &mut holds);
        self.owned_by(session).expect("a hold changes no owner").holds = holds;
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
        session: SessionId,
        request: &Request,
        message: Option<(LogRef, Stored<'_>)>,
        out: &mut Vec<Effect>,
    ) -> Performed {
        match request {
            Request::Connect(connect) => return self.connect(store, session, connect, message, out),
            Request::Disconnect(disconnect) => {
                let Some(client) = store.owned_by(session) else { return Performed::Refused };
                client.expiry_s = disconnect.expiry_s;
                self.cancel_will(client.will.take_if(|_| !disconnect.keeps_will));
            }
            Request::Hold(hold) => {
                if store.are_sessions_full() && store.owned_by(session).is_some_and(|client| client.grows_by(hold)) {
                    return Performed::Failed(Status::Full);
                }
                store.change_holds(session, |store, holds| store.hold(holds, hold));
            }
            Request::LetGo(queue) => store.change_holds(session, |store, holds| store.let_go(holds, Some(queue))),
            Request::Forward(id) => {
                if !message.is_some_and(|message| self.forward(store, session, *id as u16, message)) {
                    return Performed::Refused;
                }
            }
            Request::Release(id) => {
                let Some(client) = store.owned_by(session) else { return Performed::Refused };
                client.unreleased.remove(&(*id as u16));
            }
            Request::Pending(pending) => {
                let Some(client) = store.owned_by(session) else { return Performed::Failed(Status::Ousted) };
                pending.changes.iter().for_each(|change| client.change_pending(change));
            }
            Request::Bindings(bindings) => {
                let Some(client) = store.owned_by(session) else { return Performed::Refused };
                client.bindings = *bindings;
                if bindings.routing_version < u64::MAX {
                    // What is retained from now on reaches the new subscriptions as any other message.
                    let new = client.pending.values_mut().filter(|pending| pending.before == 0);
                    new.for_each(|lookup| lookup.before = self.next_seq());
                }
            }
            Request::Lookup(_) => {}
            Request::Announce(name) => {
                if !store.announce(name, self.base.now_ms) {
                    return Performed::Failed(Status::Busy);
                }
            }
            Request::Checked(checked) => store.give_up_orphans(checked),
            Request::Rewrite(original) => message.into_iter().for_each(|copy| self.rewrite(store, original, copy)),
            Request::EndSession(id) => {
                let id = ClientId::from(id.as_str());
                let Some(client) = store.take(&id) else { return Performed::Failed(Status::NotFound) };
                client.owner.into_iter().for_each(|owner| store.oust(owner, out));
                self.end_client(store, &id, client);
            }
            Request::DeleteRetained(key) => {
                if !self.delete_retained(store, key) {
                    return Performed::Failed(Status::NotFound);
                }
            }
            Request::QueuesDeleted(deleted) => {
                deleted.numbers.iter().for_each(|group| _ = store.pending_deletions.remove(group))
            }
            Request::Subscription(_) | Request::Receipts(_) | Request::Room(_) => return Performed::Refused,
        }
        Performed::Accepted
    }

    /// Answers a request that was applied, now or earlier, from the present state.
    fn answer(&self, store: &Store, session: SessionId, seq: u64, request: &Request, out: &mut Vec<Effect>) {
        let client = store.owners.get(&session).map(|id| &store.clients[id]);
        let reply = match (request, client) {
            (Request::Connect(_), Some(client)) => Answer::Connected(mqtt::Connected {
                is_present: client.was_present,
                epoch: client.epoch,
                holds: client.holds.clone(),
                unreleased: client.unreleased.iter().copied().map(u32::from).collect(),
                pending: client.pending.values().cloned().collect(),
                bindings: Some(client.bindings),
            }),
            (Request::Hold(_) | Request::LetGo(_) | Request::Pending(_), None) => Status::Ousted.into(),
            (Request::Hold(hold), Some(client)) if client.holds.contains(hold) => Status::Done.into(),
            (Request::Hold(hold), _) if store.pending_deletions.contains(&hold.group) => Status::PendingDeletion.into(),
            (Request::Announce(name), _) if store.announced().next_back().is_some_and(|(.., last)| last == name) => {
                Status::Done.into()
            }
            (Request::Connect(_) | Request::Hold(_) | Request::Announce(_), _) => Status::Busy.into(),
            (Request::Lookup(lookup), _) => self.look_up(store, session, lookup, out),
            (Request::LetGo(_) | Request::Pending(_) | Request::EndSession(_) | Request::DeleteRetained(_), _) => {
                Status::Done.into()
            }
            _ => return,
        };
        out.push(answer(session, seq, reply));
    }

    /// Makes the session the client id's owner.
    ///
    /// The previous owner gets time to end in order: its last acknowledgements count, a DISCONNECT that it has read
    /// cancels its will, and subscribers get its will before the new owner's messages.
    fn connect(
        &mut self,
        store: &mut Store,
        session: SessionId,
        connect: &mqtt::Connect,
        will: Option<(LogRef, Stored<'_>)>,
        out: &mut Vec<Effect>,
    ) -> Performed {
        let id = ClientId::from(connect.client_id.as_str());
        store.limits = connect.limits.unwrap_or(store.limits);
        let known = store.clients.get(&id);
        let begins_to_last = connect.expiry_s > 0 && known.is_none_or(|known| known.expiry_s == 0);
        if (known.is_none() && store.clients.len() as u64 >= store.limits.sessions)
            || (begins_to_last && store.are_sessions_full())
            || store.owners.get(&session).is_some_and(|own| *own != id)
        {
            return Performed::Failed(Status::Full);
        }
        if will.is_some_and(|(log_ref, _)| !self.may_keep_will(store, log_ref, known)) {
            return Performed::Failed(Status::NoRoomForWill);
        }
        if known.is_some_and(|known| known.user != connect.user && !known.is_vacant()) && !connect.may_replace {
            return Performed::Failed(Status::Foreign);
        }
        let rival = known.and_then(|known| known.owner).filter(|owner| *owner != session);
        rival.into_iter().for_each(|rival| store.oust(rival, out));
        if rival.is_some() && !connect.is_forced {
            return Performed::Failed(Status::Busy);
        }
        rival.into_iter().for_each(|rival| self.leave(store, rival));
        // The entry's time may have passed a deadline that the limit for one entry has left over.
        self.act_on_deadline(store, &id);

        let mut kept = store.take(&id);
        if self.awaits_will(store, &id) {
            // The client is back, so its session must not expire meanwhile.
            kept.into_iter().for_each(|kept| store.put(id.clone(), Client { left_ms: self.base.now_ms, ..kept }));
            return Performed::Failed(Status::Busy);
        }
        if let Some(mut ended) = kept.take_if(|_| connect.clean_start) {
            // An owner that starts over has not ended.
            self.cancel_will(ended.will.take_if(|_| ended.owner.is_some()));
            self.end_client(store, &id, ended);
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
        store.epoch += 1;
        let client = Client {
            owner: Some(session),
            expiry_s: connect.expiry_s,
            will: will.map(|(log_ref, will)| self.keep_will(log_ref, &will, connect.will_delay_s)),
            epoch: store.epoch,
            user: connect.user,
            // An imported queue is a session. One that a connection has only declared before it ended is none.
            was_present: was_present || client.holds.iter().any(|hold| !store.is_announced(&hold.queue)),
            is_refused: false,
            ..client
        };
        store.put(id, client);
        Performed::Accepted
    }

    /// A will that is kept will be sent, so this is the only time at which it can be refused.
    fn may_keep_will(&self, store: &Store, will: LogRef, known: Option<&Client>) -> bool {
        let replaced = known.and_then(|known| self.get(known.will.as_ref()?.seq));
        let has_room = store.sent_will_bytes < store.limits.bytes
            && self.has_room_for(store, will.len, replaced.map_or(0, |old| old.len));
        store.accounts.wills < store.limits.memory && (has_room || will.len <= SMALL_WILL_BYTES)
    }

    /// Whether the client's last will is still on its way, and the client has to wait for that.
    fn awaits_will(&self, store: &Store, id: &ClientId) -> bool {
        let last = store.wills_by_client.range((id.clone(), 0)..=(id.clone(), u64::MAX)).next_back();
        let found = last.and_then(|(_, letter)| self.base.dead_letters(*letter).next());
        found.is_some_and(|(_, will)| self.base.now_ms.abs_diff(will.time_ms) < WILL_WAIT_MS)
    }

    /// Ends a session's ownership, which starts the will's delay and the expiry.
    fn leave(&mut self, store: &mut Store, session: SessionId) {
        let Some(id) = store.owners.get(&session).cloned() else { return };
        let client = store.take(&id).expect("an owner has a client");
        store.put(id.clone(), Client { owner: None, left_ms: self.base.now_ms, ..client });
        self.act_on_deadline(store, &id);
    }

    fn act_on_deadline(&mut self, store: &mut Store, id: &ClientId) {
        if store.clients.get(id).and_then(Client::due_ms).is_none_or(|due_ms| due_ms > self.base.now_ms) {
            return;
        }
        let mut client = store.take(id).expect("it has a deadline");
        if client.ends_ms().is_some_and(|ends_ms| ends_ms <= self.base.now_ms) {
            return self.end_client(store, id, client);
        }
        self.send_will(store, id, client.will.take());
        store.put(id.clone(), client);
    }

    /// Ends a session that was [taken](Store::take).
    fn end_client(&mut self, store: &mut Store, id: &ClientId, mut client: Client) {
        self.send_will(store, id, client.will);
        store.let_go(&mut client.holds, None);
    }

    fn keep_will(&mut self, log_ref: LogRef, will: &Stored<'_>, delay_s: u32) -> Will {
        Will { delay_s, seq: self.keep(log_ref, 0), retain: is_retained(will).then(|| Box::new(Retain::of(will))) }
    }

    fn cancel_will(&mut self, will: Option<Will>) {
        will.into_iter().for_each(|will| self.discard(will.seq));
    }

    fn send_will(&mut self, store: &mut Store, id: &ClientId, will: Option<Will>) {
        // The will may have been lost with its log entry.
        let Some((log_ref, will)) = will.and_then(|will| Some((self.take(will.seq)?, will))) else { return };
        store.add_sent_will(self.base.send_on(log_ref), (id.clone(), log_ref.len));
        // It may always replace a value such as "online". A restored store knows no limits until its first Connect.
        let fits = |retain: &Retain| {
            store.epoch == 0 || store.retained.contains_key(&retain.key) || self.may_retain(store, log_ref, retain)
        };
        if let Some(retain) = will.retain.filter(|retain| fits(retain)) {
            self.retain(store, log_ref, *retain);
        }
    }

    /// Accepts a publish with QoS 2, unless its packet id shows that it is a repeat. Returns false if it is refused.
    fn forward(&mut self, store: &mut Store, session: SessionId, id: u16, message: (LogRef, Stored<'_>)) -> bool {
        let (log_ref, retain) = (message.0, is_retained(&message.1).then(|| Retain::of(&message.1)));
        // A salvage may have missed the Connect or a Release, and the publish was confirmed.
        if self.base.salvage_since.is_none() {
            let is_full = self.base.dead_letters_len() as usize >= store.sent_wills.len() + FORWARDS_MAX
                || retain.as_ref().is_some_and(|retain| !self.may_retain(store, log_ref, retain));
            let unreleased_max = if store.are_sessions_full() { UNRELEASED_MIN } else { RECEIVE_MAX.into() };
            let Some(Client { unreleased, is_refused, .. }) = store.owned_by(session) else { return false };
            if unreleased.contains(&id) {
                return true;
            }
            *is_refused |= is_full || unreleased.len() >= unreleased_max;
            if *is_refused {
                return false;
            }
            unreleased.insert(id);
        }
        self.base.live_entries.add();
        self.base.totals.published += 1;
        self.base.send_on(log_ref);
        retain.into_iter().for_each(|retain| self.retain(store, log_ref, retain));
        true
    }

    fn may_retain(&self, store: &Store, log_ref: LogRef, retain: &Retain) -> bool {
        let replaced = store.retained.get(&retain.key).and_then(|seq| self.get(*seq));
        let has_slot = replaced.is_some()
            || ((store.retained.len() as u64) < store.limits.retained && store.accounts.retained < store.limits.memory);
        retain.is_empty || (has_slot && self.has_room_for(store, log_ref.len, replaced.map_or(0, |old| old.len)))
    }

    fn has_room_for(&self, store: &Store, len: u32, replaced_len: u32) -> bool {
        len <= replaced_len || self.bytes() + u64::from(len - replaced_len) <= store.limits.bytes
    }

    fn retain(&mut self, store: &mut Store, log_ref: LogRef, Retain { key, ttl_ms, is_empty }: Retain) {
        self.delete_retained(store, &key);
        if !is_empty {
            let seq = self.keep(log_ref, ttl_ms.map_or(0, |ttl_ms| self.base.now_ms.saturating_add(ttl_ms).max(1)));
            store.accounts.retained += accounts::item(key.len());
            store.retained_keys.insert(seq, key.clone());
            store.retained.insert(key, seq);
        }
    }

    fn delete_retained(&mut self, store: &mut Store, key: &str) -> bool {
        let Some(&seq) = store.retained.get(key) else { return false };
        store.forget(seq);
        self.discard(seq);
        true
    }

    /// Delivers copies of one page of retained messages.
    fn look_up(&self, store: &Store, session: SessionId, lookup: &mqtt::Lookup, out: &mut Vec<Effect>) -> Answer {
        let prefix = patterns::literal_prefix(&lookup.key);
        let is_literal = prefix.len() == lookup.key.len();
        let keys = store.retained.range::<str, _>((Bound::Included(prefix.max(&lookup.from)), Bound::Unbounded));
        let keys = keys.take_while(|(key, _)| if is_literal { **key == prefix } else { key.starts_with(prefix) });
        let index = self.base.live_entries.open_index();
        let mut found = mqtt::Found { index, next_number: self.next_seq(), ..mqtt::Found::default() };
        let mut bytes = 0;
        for (visited, (key, seq)) in keys.enumerate() {
            if bytes >= PAGE_BYTES || visited == PAGE_KEYS || found.count == lookup.count_max {
                found.next = Some(key.into());
                break;
            }
            let is_wanted = (lookup.before == 0 || *seq < lookup.before) && patterns::matches(&lookup.key, key);
            let Some(log_ref) = self.get(*seq).filter(|_| is_wanted) else { continue };
            out.push(Effect::Deliver {
                session,
                consumer: COPIES,
                delivery_id: found.count.into(),
                get_seq: 0,
                seq: index,
                redelivered: false,
                is_early: false,
                acquired: 0,
                failed: 0,
                modified: None,
                log_ref,
            });
            found.count += 1;
            bytes += log_ref.len as usize;
        }
        Answer::Found(found)
    }

    /// Adds a session or a retained message from a backup. Limits do not refuse it, and what clients have stored meanwhile
    /// stays. A session comes back as if its connection had just been lost. Returns false if the state is malformed.
    fn restore(&mut self, store: &mut Store, log_ref: LogRef, message: &Stored<'_>, state: &queue::Restore) -> bool {
        if state.own.is_empty() {
            let mut retain = Retain::of(message);
            if !state.renews_expiry {
                retain.ttl_ms = (state.expires_ms > 0).then(|| state.expires_ms.saturating_sub(self.base.now_ms));
            }
            if !store.retained.contains_key(&retain.key) {
                self.retain(store, log_ref, retain);
            }
            return true;
        }
        let Ok(SavedSession { client_id, expiry_s, holds, will_delay_s, user }) =
            prost::Message::decode(&state.own[..])
        else {
            return false;
        };
        if !store.clients.contains_key(client_id.as_str()) {
            let will = will_delay_s.map(|delay_s| self.keep_will(log_ref, message, delay_s));
            let mut client = Client { left_ms: self.base.now_ms, expiry_s, user, will, ..Client::default() };
            for hold in holds {
                if let Some(&group) = state.queues.get(&hold.queue) {
                    store.hold(&mut client.holds, &Hold { group, ..hold });
                }
            }
            store.put(client_id.as_str().into(), client);
        }
        true
    }
}

//! An inbox: the transient queue through which a node's clean MQTT sessions of one virtual host get
//! their messages.
//!
//! ```text
//!   exchange ── a few bindings ──▶ inbox ── a round of messages, shared ──▶ each connection with a matching subscription
//! ```
//!
//! So a device needs no queue and no binding of its own, and a message for all devices reaches each
//! node once. The inbox stores nothing. While it has messages left to match, or its connections
//! have not had their turn for earlier rounds, publishes wait unconfirmed. A connection always
//! takes its round, and decides itself what becomes of messages that its client is too slow for.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use rustc_hash::FxHashMap;
use warren_directory::directory::{Directory, Inbound, Round, SessionEvent};
use warren_directory::mailbox::MailboxRef;
use warren_directory::metadata::MetadataClient;
use warren_machines::base::{Effect, MessageMachine as _};
use warren_machines::metadata::Queue;
use warren_model::exchange::{TURN_STEPS_MAX, patterns};
use warren_model::name::RoutingKey;
use warren_proto::record::{SessionId, Stored};
use warren_replicas::queue::MachineKind;
use warren_replicas::queue::transient::FanOut;

use self::bindings::Bindings;
use self::filters::Filters;
use self::machine::InboxMachine;
use crate::names::INBOX;
use crate::wire::request::Kind as Request;
use crate::wire::{Status, Subscribe, answer};

mod bindings;
mod filters;
mod machine;

pub(crate) const KIND: MachineKind = MachineKind {
    name: INBOX,
    machine: |config| Box::new(InboxMachine::new(config)),
    driver: || Box::new(()),
    fan_out: Some(|queue, directory, metadata| Box::new(Inbox::new(queue, directory, metadata))),
};

/// A request, by its session and its sequence number, for which something is in force or has
/// failed.
type Ready = (SessionId, u64, Status);

/// One round can be filled while the connections take the other.
const ROUNDS_MAX: usize = 2;

/// A round is sent once its messages, and their copies in the connections' outputs, have this size.
const ROUND_BYTES_MAX: usize = 16 << 20;

/// The most keys with `*` that the inbox matches for a session, since each can make a search
/// branch. Of further ones it only matches the words before the `*`. The session's connection does
/// the rest, in its own turns.
const BRANCHING_MAX: usize = 32;

struct Inbox {
    queue: Arc<Queue>,
    directory: Arc<Directory>,
    bindings: Bindings,
    filters: Filters,
    /// By binding key.
    subscriptions: BTreeMap<RoutingKey, Subscribers>,
    /// By the numbers of their sessions.
    sessions: FxHashMap<u64, Subscriber>,
    /// The publish payloads that wait to be matched, and the cost of this turn so far.
    unmatched: VecDeque<Bytes>,
    steps: usize,
    /// The next round: its messages, its size, and the sessions that get any.
    messages: Vec<Bytes>,
    bytes: usize,
    receivers: Vec<u64>,
    /// The number of rounds that a connection has yet to take.
    rounds: Arc<AtomicUsize>,
}

/// The sessions with one binding key.
struct Subscribers {
    sessions: BTreeSet<u64>,
    /// The binding that brings their messages.
    binding: bindings::Key,
}

struct Subscriber {
    mailbox: MailboxRef<SessionEvent>,
    /// Its binding keys, ascending, each with the key that stands for it in
    /// [`Inbox::subscriptions`].
    keys: Vec<(RoutingKey, RoutingKey)>,
    /// How many of the latter have `*`.
    branching: usize,
    /// The positions of its messages in the next round.
    picks: Vec<u32>,
}

fn branches(key: &str) -> bool {
    key.split('.').any(|word| word == "*")
}

impl Subscriber {
    /// Returns the key that stands for this one.
    fn add(&mut self, key: RoutingKey, filters: &mut Filters) -> RoutingKey {
        let at = self
            .keys
            .binary_search_by(|(known, _)| known.cmp(&key))
            .unwrap_or_else(|at| {
                let matched = match patterns::literal_prefix(&key) {
                    _ if !branches(&key) || self.branching < BRANCHING_MAX => key.clone(),
                    "" => "#".into(),
                    prefix => format!("{prefix}.#").into(),
                };
                self.branching += usize::from(branches(&matched));
                filters.acquire(&key);
                self.keys.insert(at, (key.clone(), matched));
                at
            });
        self.keys[at].1.clone()
    }

    /// Returns the key that has stood for this one, unless it stands for another one too.
    fn remove(&mut self, key: &RoutingKey, filters: &mut Filters) -> Option<RoutingKey> {
        let (_, matched) = self.keys.remove(
            self.keys
                .binary_search_by(|(known, _)| known.cmp(key))
                .ok()?,
        );
        filters.release(key);
        self.branching -= usize::from(branches(&matched));
        self.keys
            .iter()
            .all(|(_, other)| *other != matched)
            .then_some(matched)
    }
}

impl Inbox {
    fn new(queue: Arc<Queue>, directory: Arc<Directory>, metadata: MetadataClient) -> Self {
        Self {
            filters: Filters::new(queue.group, metadata.clone()),
            bindings: Bindings::new(Arc::clone(&queue), metadata),
            queue,
            directory,
            subscriptions: BTreeMap::new(),
            sessions: FxHashMap::default(),
            unmatched: VecDeque::new(),
            steps: 0,
            messages: Vec::new(),
            bytes: 0,
            receivers: Vec::new(),
            rounds: Arc::default(),
        }
    }

    fn awaits_connections(&self) -> bool {
        self.rounds.load(Ordering::Acquire) >= ROUNDS_MAX
    }

    /// Adds a publish payload to the next round, if any session subscribes to it.
    fn fan_out(&mut self, payload: &[u8]) {
        let Some(key) = Stored::decode(payload)
            .ok()
            .and_then(|stored| str::from_utf8(stored.routing_key).ok())
        else {
            return;
        };
        let position = self.messages.len() as u32;
        let mut copies = 0;
        let mut visits = 0;
        let steps = patterns::matching(&self.subscriptions, key, |_, subscribers| {
            visits += subscribers.sessions.len();
            for id in &subscribers.sessions {
                let picks = &mut self
                    .sessions
                    .get_mut(id)
                    .expect("a subscription ends with its session")
                    .picks;
                self.receivers.extend(picks.is_empty().then_some(*id));
                if picks.last() != Some(&position) {
                    picks.push(position);
                    copies += 1;
                }
            }
        });
        // A visit is several times cheaper than a step.
        self.steps += 1 + steps + visits / 4;
        if copies > 0 {
            // A slice would keep its whole batch in memory for as long as it waits for a slow
            // client.
            self.messages.push(Bytes::copy_from_slice(payload));
            self.bytes += copies * payload.len();
        }
    }

    fn send_round(&mut self) {
        if self.messages.is_empty() {
            return;
        }
        self.bytes = 0;
        self.rounds.fetch_add(1, Ordering::AcqRel);
        let rounds = Arc::clone(&self.rounds);
        let directory = Arc::clone(&self.directory);
        let group = self.queue.group;
        let round = Round::new(group, std::mem::take(&mut self.messages), move || {
            if rounds.fetch_sub(1, Ordering::AcqRel) >= ROUNDS_MAX {
                directory.deliver_always(group, Inbound::PeerLinkWritable(directory.node()));
            }
        });
        for id in self.receivers.drain(..) {
            if let Some(Subscriber { mailbox, picks, .. }) = self.sessions.get_mut(&id) {
                // The mailbox bound can be ignored: there are only `ROUNDS_MAX` rounds.
                mailbox.force_send(SessionEvent::Round(
                    Arc::clone(&round),
                    std::mem::take(picks),
                ));
            }
        }
    }

    /// Starts and ends subscriptions. The session is answered when their bindings and filters are
    /// in force.
    fn subscribe(
        &mut self,
        session: SessionId,
        seq: u64,
        wish: &Subscribe,
        now_ms: u64,
    ) -> Option<()> {
        for key in &wish.removed {
            let subscriber = self.sessions.get_mut(&session.id);
            if let Some(key) =
                subscriber.and_then(|it| it.remove(&key.as_str().into(), &mut self.filters))
            {
                self.unsubscribe(session.id, &key, now_ms);
            }
        }
        let mailbox = self.directory.session_mailbox(session)?;
        for filter in &wish.added {
            let new = || Subscriber {
                mailbox: mailbox.clone(),
                keys: Vec::new(),
                branching: 0,
                picks: Vec::new(),
            };
            let key = self
                .sessions
                .entry(session.id)
                .or_insert_with(new)
                .add(filter.key.as_str().into(), &mut self.filters);
            let subscribers =
                self.subscriptions
                    .entry(key.clone())
                    .or_insert_with(|| Subscribers {
                        sessions: BTreeSet::new(),
                        binding: self.bindings.acquire(&wish.exchange, &key, now_ms),
                    });
            subscribers.sessions.insert(session.id);
            self.bindings
                .await_binding(&subscribers.binding, session, seq);
        }
        self.filters.await_all(session, seq);
        Some(())
    }

    fn session_ended(&mut self, session: SessionId, now_ms: u64) {
        if session.node == self.directory.node()
            && let Some(subscriber) = self.sessions.remove(&session.id)
        {
            self.filters.session_ended(session);
            for (key, matched) in &subscriber.keys {
                self.filters.release(key);
                self.unsubscribe(session.id, matched, now_ms);
            }
        }
    }

    fn unsubscribe(&mut self, id: u64, key: &RoutingKey, now_ms: u64) {
        let Some(subscribers) = self.subscriptions.get_mut(key) else {
            return;
        };
        subscribers.sessions.remove(&id);
        if subscribers.sessions.is_empty() {
            self.bindings.release(&subscribers.binding, now_ms);
            self.subscriptions.remove(key);
        }
    }
}

impl FanOut for Inbox {
    fn is_busy(&self) -> bool {
        !self.unmatched.is_empty() || self.awaits_connections()
    }

    fn perform(&mut self, effect: Effect, entry: &Bytes, now_ms: u64) -> Option<Effect> {
        match effect {
            Effect::FanOut(at) => {
                self.unmatched.push_back(entry.slice(at.range()));
                None
            }
            Effect::Called {
                session,
                seq,
                request,
            } => {
                if let Request::Subscribe(wish) = Request::from_bytes(&request)? {
                    self.subscribe(session, seq, &wish, now_ms);
                }
                None
            }
            Effect::SessionEnded { session } => {
                self.session_ended(session, now_ms);
                Some(effect)
            }
            _ => Some(effect),
        }
    }

    /// A subscriber chooses its filters, and so what it costs to match a message.
    fn work(&mut self) {
        while self.steps < TURN_STEPS_MAX as usize
            && !self.awaits_connections()
            && let Some(payload) = self.unmatched.pop_front()
        {
            self.fan_out(&payload);
            if self.bytes >= ROUND_BYTES_MAX {
                self.send_round();
            }
        }
    }

    fn flush(&mut self, now_ms: u64) -> Vec<Effect> {
        self.send_round();
        self.steps = 0;
        let mut ready = self.filters.update(now_ms);
        ready.extend(self.bindings.update(now_ms));
        // A session gets one answer: the first failure, or else the last success.
        ready.sort_by_key(|(session, _, status)| (*session, *status == Status::Done));
        ready.dedup_by_key(|(session, seq, _)| (*session, *seq));
        let is_awaited =
            |session| self.filters.is_awaited_by(session) || self.bindings.is_awaited_by(session);
        ready.retain(|(session, _, status)| *status != Status::Done || !is_awaited(*session));
        ready
            .into_iter()
            .map(|(session, seq, status)| answer(session, seq, status.into()))
            .collect()
    }

    fn next_check_ms(&self) -> Option<u64> {
        let work_ms = (!self.unmatched.is_empty() && !self.awaits_connections()).then_some(0);
        [
            work_ms,
            self.bindings.next_check_ms(),
            self.filters.next_check_ms(),
        ]
        .into_iter()
        .flatten()
        .min()
    }
}

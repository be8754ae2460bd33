//! An inbox: the transient queue through which a node's clean MQTT sessions of one virtual host get
//! their messages.
//!
//! ```text
//!   exchange ── a few bindings ──▶ inbox ── a round of messages, shared ──▶ each connection with a matching subscription
//! ```
//!
//! So a device needs no queue and no binding of its own, and a message for all devices reaches each
//! node once. The inbox stores nothing. While it has messages left to match, or its connections
//! have not taken earlier rounds, publishes wait unconfirmed. A connection always takes its round,
//! and decides itself what becomes of messages that its client is too slow for.
//!
//! A *round* is a batch of messages that all receiving connections share. A *step* is a unit of
//! matching work: after a budget of steps, the inbox yields to the thread's other actors.

use std::collections::btree_map::Entry;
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

/// Tells the node how to create the state machine of an inbox, and the part that fans out.
pub(crate) const KIND: MachineKind = MachineKind {
    name: INBOX,
    machine: |config| Box::new(InboxMachine::new(config)),
    driver: || Box::new(()),
    fan_out: Some(|queue, directory, metadata| Box::new(Inbox::new(queue, directory, metadata))),
};

/// The outcome of a session's request as far as one binding or the filters are concerned.
#[derive(Clone, Copy)]
struct RequestStatus {
    session: SessionId,
    /// The request's sequence number.
    seq: u64,
    status: Status,
}

/// The most batches of messages (rounds) that the connections may have yet to take. With two, one
/// can be filled while the connections take the other.
const ROUNDS_MAX: usize = 2;

/// A batch of messages is handed to the connections once their copies of its messages have this
/// size together.
const ROUND_BYTES_MAX: usize = 16 << 20;

/// The most keys with `*` that the inbox matches exactly for one session, since each can make a
/// search branch. Of further ones it only matches the words before the `*`. The session's
/// connection does the rest, out of its own work budget.
const BRANCHING_MAX: usize = 32;

/// Visiting this many subscribers counts as one unit of the inbox's work budget.
const VISITS_PER_STEP: usize = 4;

/// Matches an inbox's messages with the subscriptions of this node's clean sessions.
struct Inbox {
    queue: Arc<Queue>,
    directory: Arc<Directory>,
    bindings: Bindings,
    filters: Filters,
    /// The subscribers of each binding key.
    subscriptions: BTreeMap<RoutingKey, Subscribers>,
    /// The sessions that have subscriptions, by their numbers.
    sessions: FxHashMap<u64, Subscriber>,
    /// The publish payloads that wait to be matched.
    unmatched: VecDeque<Bytes>,
    /// The matching work since the last flush, in units of the inbox's work budget.
    steps: usize,
    /// The messages of the next batch for the connections.
    messages: Vec<Bytes>,
    /// The size of the next batch, counting each session's copy.
    bytes: usize,
    /// The sessions that get any message of the next batch.
    receivers: Vec<u64>,
    /// The number of batches that at least one connection has yet to take.
    rounds: Arc<AtomicUsize>,
}

/// The sessions with one binding key.
struct Subscribers {
    sessions: BTreeSet<u64>,
    /// The binding that brings their messages.
    binding: bindings::Key,
}

/// A session with subscriptions.
struct Subscriber {
    mailbox: MailboxRef<SessionEvent>,
    /// Ascending by the key that the session has subscribed to.
    keys: Vec<SubscribedKey>,
    /// How many of the matched keys have `*`.
    branching: usize,
    /// The positions of the session's messages in the inbox's next batch.
    picks: Vec<u32>,
}

/// A binding key that a session subscribes to.
struct SubscribedKey {
    subscribed: RoutingKey,
    /// The key under which [`Inbox::subscriptions`] has it: the same one, or a wider one beyond
    /// [`BRANCHING_MAX`].
    matched: RoutingKey,
}

/// Whether a binding key has the wildcard `*`, which makes a search branch.
fn has_star(key: &str) -> bool {
    key.split('.').any(|word| word == "*")
}

impl Subscriber {
    fn new(mailbox: MailboxRef<SessionEvent>) -> Self {
        Self {
            mailbox,
            keys: Vec::new(),
            branching: 0,
            picks: Vec::new(),
        }
    }

    /// The position of a subscribed key in `keys`, or else where it belongs.
    fn search(&self, key: &RoutingKey) -> Result<usize, usize> {
        self.keys
            .binary_search_by(|known| known.subscribed.cmp(key))
    }

    /// Adds a subscription, unless the session has it. Returns the key by which the inbox matches
    /// it.
    fn add(&mut self, key: RoutingKey, filters: &mut Filters) -> RoutingKey {
        let position = match self.search(&key) {
            Ok(position) => return self.keys[position].matched.clone(),
            Err(position) => position,
        };

        let matched: RoutingKey = if !has_star(&key) || self.branching < BRANCHING_MAX {
            key.clone()
        } else {
            match patterns::literal_prefix(&key) {
                "" => "#".into(),
                prefix => format!("{prefix}.#").into(),
            }
        };
        if has_star(&matched) {
            self.branching += 1;
        }
        filters.acquire(&key);
        self.keys.insert(
            position,
            SubscribedKey {
                subscribed: key,
                matched: matched.clone(),
            },
        );
        matched
    }

    /// Removes a subscription. Returns the key by which the inbox has matched it, unless another
    /// subscription of the session still needs that.
    fn remove(&mut self, key: &RoutingKey, filters: &mut Filters) -> Option<RoutingKey> {
        let position = self.search(key).ok()?;
        let matched = self.keys.remove(position).matched;
        filters.release(key);
        if has_star(&matched) {
            self.branching -= 1;
        }

        let is_still_needed = self.keys.iter().any(|other| other.matched == matched);
        if is_still_needed { None } else { Some(matched) }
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

    /// Whether no further batch of messages may be sent until the connections have taken an earlier
    /// one.
    fn awaits_connections(&self) -> bool {
        self.rounds.load(Ordering::Acquire) >= ROUNDS_MAX
    }

    /// Matches a message with the subscriptions, and adds it to the next batch for the connections
    /// if any session subscribes to it.
    fn fan_out(&mut self, payload: &[u8]) {
        let Ok(stored) = Stored::decode(payload) else {
            return;
        };
        let Ok(key) = str::from_utf8(stored.routing_key) else {
            return;
        };

        let position = self.messages.len() as u32;
        let mut copies = 0;
        let mut visits = 0;
        let steps = patterns::matching(&self.subscriptions, key, |_, subscribers| {
            visits += subscribers.sessions.len();
            for id in &subscribers.sessions {
                let subscriber = self
                    .sessions
                    .get_mut(id)
                    .expect("a subscription ends with its session");
                let picks = &mut subscriber.picks;
                if picks.is_empty() {
                    self.receivers.push(*id);
                }
                if picks.last() != Some(&position) {
                    picks.push(position);
                    copies += 1;
                }
            }
        });
        self.steps += 1 + steps + visits / VISITS_PER_STEP;

        if copies > 0 {
            // A slice would keep its whole batch in memory for as long as it waits for a slow
            // client.
            self.messages.push(Bytes::copy_from_slice(payload));
            self.bytes += copies * payload.len();
        }
    }

    /// Hands the messages that were matched so far to their connections, as one shared batch.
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
            // The last connection has taken the round. An inbox that has waited for that is woken.
            let rounds_before = rounds.fetch_sub(1, Ordering::AcqRel);
            if rounds_before >= ROUNDS_MAX {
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
    fn subscribe(&mut self, session: SessionId, seq: u64, request: &Subscribe, now_ms: u64) {
        for key in &request.removed {
            let Some(subscriber) = self.sessions.get_mut(&session.id) else {
                break;
            };
            if let Some(matched) = subscriber.remove(&key.as_str().into(), &mut self.filters) {
                self.unsubscribe(session.id, &matched, now_ms);
            }
        }

        let Some(mailbox) = self.directory.session_mailbox(session) else {
            return;
        };
        for filter in &request.added {
            let subscriber = self
                .sessions
                .entry(session.id)
                .or_insert_with(|| Subscriber::new(mailbox.clone()));
            let key = subscriber.add(filter.key.as_str().into(), &mut self.filters);
            let subscribers = match self.subscriptions.entry(key) {
                Entry::Occupied(entry) => entry.into_mut(),
                Entry::Vacant(entry) => {
                    let binding = self
                        .bindings
                        .acquire(&request.exchange, entry.key(), now_ms);
                    entry.insert(Subscribers {
                        sessions: BTreeSet::new(),
                        binding,
                    })
                }
            };
            subscribers.sessions.insert(session.id);
            self.bindings
                .await_binding(&subscribers.binding, session, seq);
        }
        self.filters.await_all(session, seq);
    }

    /// Ends all subscriptions of a session of this node.
    fn session_ended(&mut self, session: SessionId, now_ms: u64) {
        if session.node != self.directory.node() {
            return;
        }
        let Some(subscriber) = self.sessions.remove(&session.id) else {
            return;
        };

        self.filters.session_ended(session);
        for key in &subscriber.keys {
            self.filters.release(&key.subscribed);
            self.unsubscribe(session.id, &key.matched, now_ms);
        }
    }

    /// Removes the session with the number `id` from the subscribers of a key. If it was the last
    /// subscriber, the key's binding is released.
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
                if let Request::Subscribe(changes) = Request::from_bytes(&request)? {
                    self.subscribe(session, seq, &changes, now_ms);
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

    /// Matches waiting messages with the subscriptions until the work budget is used up. The budget
    /// is needed because a subscriber chooses its filters, and so what it costs to match a message.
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

        let mut outcomes = self.filters.update(now_ms);
        outcomes.extend(self.bindings.update(now_ms));
        // A session gets one answer: the first failure, or else the last success.
        outcomes.sort_by_key(|outcome| (outcome.session, outcome.status == Status::Done));
        outcomes.dedup_by_key(|outcome| (outcome.session, outcome.seq));

        let mut answers = Vec::new();
        for RequestStatus {
            session,
            seq,
            status,
        } in outcomes
        {
            let still_waits = status == Status::Done
                && (self.filters.is_awaited_by(session) || self.bindings.is_awaited_by(session));
            if !still_waits {
                answers.push(answer(session, seq, status.into()));
            }
        }
        answers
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

//! An inbox: the transient queue through which a node's clean MQTT sessions of one virtual host get
//! their messages.
//!
//! ```text
//!   exchange ── a few bindings ──▶ inbox ── a shared batch of messages ──▶ each connection with a matching subscription
//! ```
//!
//! So a device needs no queue and no binding of its own, and a message for all devices reaches each
//! node once. The inbox stores nothing. While it has messages left to match, or its connections
//! have not taken earlier batches, publishes wait unconfirmed. A connection always takes its batch,
//! and decides itself what becomes of messages that its client is too slow for.
//!
//! All receiving connections share one batch. Matching has a *work budget*, after which the inbox
//! yields to the thread's other actors.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use rustc_hash::FxHashMap;
use warren_directory::directory::{Directory, Inbound, InboxBatch, SessionEvent};
use warren_directory::mailbox::MailboxRef;
use warren_directory::metadata::MetadataClient;
use warren_machines::base::{Effect, MessageMachine as _};
use warren_machines::metadata::Queue;
use warren_model::exchange::{STEPS_BEFORE_YIELD_MAX, patterns};
use warren_model::name::RoutingKey;
use warren_proto::record::{SessionId, StoredMessage};
use warren_replicas::queue::MachineKind;
use warren_replicas::queue::transient::FanOut;

use self::bindings::Bindings;
use self::filters::Filters;
use self::machine::InboxMachine;
use crate::names::INBOX_NAME_PREFIX;
use crate::wire::request::Kind as Request;
use crate::wire::{Status, Subscribe, answer};

mod bindings;
mod filters;
mod machine;

/// Tells the node how to create an inbox's state machine, and the component that passes its
/// messages on to the connections.
pub(crate) const MACHINE_KIND: MachineKind = MachineKind {
    name: INBOX_NAME_PREFIX,
    create_machine: |config| Box::new(InboxMachine::new(config)),
    create_driver: || Box::new(()),
    create_fan_out: Some(|queue, directory, metadata| {
        Box::new(Inbox::new(queue, directory, metadata))
    }),
};

/// The status for a session's Subscribe request from one of the things that it waits for: a
/// binding, or the filters.
#[derive(Clone, Copy)]
struct RequestStatus {
    session: SessionId,
    /// The request's sequence number.
    seq: u64,
    status: Status,
}

/// The most batches of messages that the connections may have yet to take. With two, one can be
/// filled while the connections take the other.
const BATCHES_IN_FLIGHT_MAX: usize = 2;

/// A batch of messages is handed to the connections once their copies of its messages have this
/// size together.
const BATCH_BYTES_MAX: usize = 16 << 20;

/// The most keys with `*` that the inbox matches exactly for one session, since each can make a
/// search branch. Of further ones it only matches the words before the `*`. The session's
/// connection does the rest, out of its own work budget.
const STAR_KEYS_PER_SESSION_MAX: usize = 32;

/// Visiting this many subscribers counts as one unit of the inbox's work budget.
const SUBSCRIBERS_PER_WORK_UNIT: usize = 4;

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
    unmatched_payloads: VecDeque<Bytes>,
    /// The matching work since the last flush, in units of the inbox's work budget.
    work_since_flush: usize,
    /// The messages of the next batch for the connections.
    batch_messages: Vec<Bytes>,
    /// The size of the next batch, counting each session's copy.
    batch_bytes: usize,
    /// The sessions that get any message of the next batch.
    batch_receivers: Vec<u64>,
    /// The number of batches that at least one connection has yet to take.
    batches_in_flight: Arc<AtomicUsize>,
}

/// The sessions that subscribe to one binding key.
struct Subscribers {
    sessions: BTreeSet<u64>,
    /// The binding that brings their messages.
    binding: bindings::ExchangeAndKey,
}

/// A session with subscriptions.
struct Subscriber {
    mailbox: MailboxRef<SessionEvent>,
    /// Ascending by the key that the session has subscribed to.
    keys: Vec<SubscribedKey>,
    /// How many of the matched keys have `*`.
    star_key_count: usize,
    /// The positions of the session's messages in the inbox's next batch.
    batch_positions: Vec<u32>,
}

/// A binding key that a session subscribes to.
struct SubscribedKey {
    subscribed_key: RoutingKey,
    /// The key under which [`Inbox::subscriptions`] has it: the same one, or a wider one beyond
    /// [`STAR_KEYS_PER_SESSION_MAX`].
    matching_key: RoutingKey,
}

/// Whether a binding key has the wildcard `*`, which makes a search branch.
fn has_star_wildcard(key: &str) -> bool {
    key.split('.').any(|word| word == "*")
}

impl Subscriber {
    fn new(mailbox: MailboxRef<SessionEvent>) -> Self {
        Self {
            mailbox,
            keys: Vec::new(),
            star_key_count: 0,
            batch_positions: Vec::new(),
        }
    }

    /// The position of a subscribed key in `keys`, or else where it belongs.
    fn find_key_position(&self, key: &RoutingKey) -> Result<usize, usize> {
        self.keys
            .binary_search_by(|known| known.subscribed_key.cmp(key))
    }

    /// Adds a subscription, unless the session has it. Returns the key by which the inbox matches
    /// it.
    fn add_subscription(&mut self, key: RoutingKey, filters: &mut Filters) -> RoutingKey {
        let position = match self.find_key_position(&key) {
            Ok(position) => return self.keys[position].matching_key.clone(),
            Err(position) => position,
        };

        let matched: RoutingKey =
            if !has_star_wildcard(&key) || self.star_key_count < STAR_KEYS_PER_SESSION_MAX {
                key.clone()
            } else {
                match patterns::literal_prefix(&key) {
                    "" => "#".into(),
                    prefix => format!("{prefix}.#").into(),
                }
            };
        if has_star_wildcard(&matched) {
            self.star_key_count += 1;
        }
        filters.acquire(&key);
        self.keys.insert(
            position,
            SubscribedKey {
                subscribed_key: key,
                matching_key: matched.clone(),
            },
        );
        matched
    }

    /// Removes a subscription. Returns the key by which the inbox has matched it, unless another
    /// subscription of the session still needs that.
    fn remove_subscription(
        &mut self,
        key: &RoutingKey,
        filters: &mut Filters,
    ) -> Option<RoutingKey> {
        let position = self.find_key_position(key).ok()?;
        let matched = self.keys.remove(position).matching_key;
        filters.release(key);
        if has_star_wildcard(&matched) {
            self.star_key_count -= 1;
        }

        let is_still_needed = self.keys.iter().any(|other| other.matching_key == matched);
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
            unmatched_payloads: VecDeque::new(),
            work_since_flush: 0,
            batch_messages: Vec::new(),
            batch_bytes: 0,
            batch_receivers: Vec::new(),
            batches_in_flight: Arc::default(),
        }
    }

    /// Whether no further batch of messages may be sent until the connections have taken an earlier
    /// one.
    fn has_too_many_batches_in_flight(&self) -> bool {
        self.batches_in_flight.load(Ordering::Acquire) >= BATCHES_IN_FLIGHT_MAX
    }

    /// Matches a message with the subscriptions, and adds it to the next batch for the connections
    /// if any session subscribes to it.
    fn match_and_batch_message(&mut self, payload: &[u8]) {
        let Ok(stored) = StoredMessage::decode(payload) else {
            return;
        };
        let Ok(key) = str::from_utf8(stored.routing_key) else {
            return;
        };

        let position = self.batch_messages.len() as u32;
        let mut copies = 0;
        let mut visits = 0;
        let steps =
            patterns::for_each_matching_pattern(&self.subscriptions, key, |_, subscribers| {
                visits += subscribers.sessions.len();
                for id in &subscribers.sessions {
                    let subscriber = self
                        .sessions
                        .get_mut(id)
                        .expect("a subscription ends with its session");
                    let picks = &mut subscriber.batch_positions;
                    if picks.is_empty() {
                        self.batch_receivers.push(*id);
                    }
                    if picks.last() != Some(&position) {
                        picks.push(position);
                        copies += 1;
                    }
                }
            });
        self.work_since_flush += 1 + steps + visits / SUBSCRIBERS_PER_WORK_UNIT;

        if copies > 0 {
            // A slice would keep its whole batch in memory for as long as it waits for a slow
            // client.
            self.batch_messages.push(Bytes::copy_from_slice(payload));
            self.batch_bytes += copies * payload.len();
        }
    }

    /// Hands the messages that were matched so far to their connections, as one shared batch.
    fn send_batch(&mut self) {
        if self.batch_messages.is_empty() {
            return;
        }
        self.batch_bytes = 0;
        self.batches_in_flight.fetch_add(1, Ordering::AcqRel);
        let rounds = Arc::clone(&self.batches_in_flight);
        let directory = Arc::clone(&self.directory);
        let group = self.queue.group;
        let round = InboxBatch::new(group, std::mem::take(&mut self.batch_messages), move || {
            // The last connection has taken the batch. Wake the inbox if it has waited for that.
            let rounds_before = rounds.fetch_sub(1, Ordering::AcqRel);
            if rounds_before >= BATCHES_IN_FLIGHT_MAX {
                directory.force_send_to_group(group, Inbound::PeerLinkWritable(directory.node()));
            }
        });
        for id in self.batch_receivers.drain(..) {
            if let Some(Subscriber {
                mailbox,
                batch_positions,
                ..
            }) = self.sessions.get_mut(&id)
            {
                // The mailbox bound can be ignored, because the number of batches in flight is
                // limited.
                mailbox.force_send(SessionEvent::InboxBatch(
                    Arc::clone(&round),
                    std::mem::take(batch_positions),
                ));
            }
        }
    }

    /// Starts and ends subscriptions. The session is answered when their bindings and filters are
    /// in force.
    fn change_subscriptions(
        &mut self,
        session: SessionId,
        seq: u64,
        request: &Subscribe,
        now_ms: u64,
    ) {
        for key in &request.removed {
            let Some(subscriber) = self.sessions.get_mut(&session.id) else {
                break;
            };
            if let Some(matched) =
                subscriber.remove_subscription(&key.as_str().into(), &mut self.filters)
            {
                self.remove_subscriber(session.id, &matched, now_ms);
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
            let key = subscriber.add_subscription(filter.key.as_str().into(), &mut self.filters);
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
                .defer_until_bound(&subscribers.binding, session, seq);
        }
        self.filters.defer_until_in_force(session, seq);
    }

    /// Ends all subscriptions of a session of this node.
    fn on_session_ended(&mut self, session: SessionId, now_ms: u64) {
        if session.node != self.directory.node() {
            return;
        }
        let Some(subscriber) = self.sessions.remove(&session.id) else {
            return;
        };

        self.filters.on_session_ended(session);
        for key in &subscriber.keys {
            self.filters.release(&key.subscribed_key);
            self.remove_subscriber(session.id, &key.matching_key, now_ms);
        }
    }

    /// Removes the session with the number `id` from the subscribers of a key. If it was the last
    /// subscriber, the key's binding is released.
    fn remove_subscriber(&mut self, id: u64, key: &RoutingKey, now_ms: u64) {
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
        !self.unmatched_payloads.is_empty() || self.has_too_many_batches_in_flight()
    }

    fn handle_effect(&mut self, effect: Effect, entry: &Bytes, now_ms: u64) -> Option<Effect> {
        match effect {
            Effect::FanOut(at) => {
                self.unmatched_payloads.push_back(entry.slice(at.range()));
                None
            }
            Effect::CallForDriver {
                session,
                seq,
                request,
            } => {
                if let Request::Subscribe(changes) = Request::from_bytes(&request)? {
                    self.change_subscriptions(session, seq, &changes, now_ms);
                }
                None
            }
            Effect::SessionEnded { session } => {
                self.on_session_ended(session, now_ms);
                Some(effect)
            }
            _ => Some(effect),
        }
    }

    /// Matches waiting messages with the subscriptions until the work budget is used up. The budget
    /// is needed because a subscriber chooses its filters, and so what it costs to match a message.
    fn forward_waiting_messages(&mut self) {
        while self.work_since_flush < STEPS_BEFORE_YIELD_MAX as usize
            && !self.has_too_many_batches_in_flight()
            && let Some(payload) = self.unmatched_payloads.pop_front()
        {
            self.match_and_batch_message(&payload);
            if self.batch_bytes >= BATCH_BYTES_MAX {
                self.send_batch();
            }
        }
    }

    fn flush(&mut self, now_ms: u64) -> Vec<Effect> {
        self.send_batch();
        self.work_since_flush = 0;

        let mut outcomes = self.filters.sync_with_metadata(now_ms);
        outcomes.extend(self.bindings.reconcile_due_bindings(now_ms));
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
                && (self.filters.has_waiting_request(session)
                    || self.bindings.has_waiting_request(session));
            if !still_waits {
                answers.push(answer(session, seq, status.into()));
            }
        }
        answers
    }

    fn next_check_at_ms(&self) -> Option<u64> {
        let work_ms = (!self.unmatched_payloads.is_empty()
            && !self.has_too_many_batches_in_flight())
        .then_some(0);
        [
            work_ms,
            self.bindings.next_reconcile_at_ms(),
            self.filters.next_poll_at_ms(),
        ]
        .into_iter()
        .flatten()
        .min()
    }
}

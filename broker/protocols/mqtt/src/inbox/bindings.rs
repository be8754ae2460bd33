//! The bindings of an inbox, the queue through which a node's clean MQTT sessions get their
//! messages. Each binding is a change of the metadata on every node, so their number and their rate
//! are bounded.
//!
//! A subscription gets an *exact* binding, with its own key, while there are few bindings, so that
//! operators and federation links see what is wanted. After that it gets a *wide* one: its first
//! word and `#`, and at last `#` alone. The inbox's filters narrow those. Wide bindings outlive
//! their last subscription, because a fleet of devices that has left comes back.

use std::collections::BTreeMap;
use std::sync::Arc;

use tokio::sync::oneshot::{Receiver, error::TryRecvError};
use warren_directory::metadata::MetadataClient;
use warren_machines::metadata::{Bind, Change, Destination, Outcome, Queue};
use warren_model::name::{ExchangeName, RoutingKey};
use warren_model::types::Table;
use warren_proto::record::SessionId;

use super::RequestStatus;
use crate::names::{BINDING_GENERATION_ARGUMENT, METADATA_POLL_INTERVAL_MS};
use crate::wire::Status;

/// The most bindings with a subscription's exact key that an inbox has, and the most that it makes
/// in a burst.
const EXACT_BINDINGS_MAX: u64 = 256;

/// After a burst, one more binding with a subscription's exact key may be made in each such
/// interval.
const EXACT_BINDING_INTERVAL_MS: u64 = 250;

/// While subscribers wait for this many bindings, a fleet of devices is probably connecting.
/// Further subscriptions then share wildcard bindings instead of getting their own.
const AWAITED_BINDINGS_MAX: usize = 32;

/// The most bindings of an inbox, exact and wide ones together, not counting the one for `#`.
const BINDINGS_MAX: usize = 320;

/// The longest first word to which `.#` can be appended within the 255 bytes of a binding key.
const FIRST_WORD_LEN_MAX: usize = 253;

/// How long a wildcard binding that has covered narrower subscriptions stays after its last
/// subscription has ended.
const WIDE_BINDING_REMOVAL_DELAY_MS: u64 = 60_000;

/// How often the bindings are compared with the metadata, where an exchange may have been deleted
/// and declared again.
const RECONCILE_INTERVAL_MS: u64 = 5_000;

/// A binding's exchange and key.
pub(super) type ExchangeAndKey = (ExchangeName, RoutingKey);

/// The bindings that an inbox has or wants.
pub(super) struct Bindings {
    queue: Arc<Queue>,
    metadata: MetadataClient,
    by_key: BTreeMap<ExchangeAndKey, Binding>,
    /// The state of the leaky bucket that limits the rate of new exact bindings: the time at which
    /// it is empty. Each exact binding adds [`EXACT_BINDING_INTERVAL_MS`].
    rate_bucket_empty_at_ms: u64,
    /// The earliest [`Binding::reconcile_at_ms`].
    next_reconcile_at_ms: Option<u64>,
}

/// The state of one binding of an inbox.
#[derive(Default)]
struct Binding {
    /// The number of subscribed keys that rely on the binding.
    reference_count: usize,
    /// Whether the binding has been chosen for a subscription with a narrower key.
    is_wide: bool,
    /// When the binding is removed, if it has no users.
    remove_at_ms: u64,
    /// The change of the metadata that is on its way.
    pending_change_rx: Option<Receiver<Outcome>>,
    /// The sequence numbers of the requests that wait for the binding to be in force.
    waiting_requests: BTreeMap<SessionId, u64>,
    /// When the binding has to be compared with the metadata next.
    reconcile_at_ms: u64,
}

impl Binding {
    /// Whether the metadata should have the binding.
    fn is_wanted(&self, now_ms: u64) -> bool {
        self.reference_count > 0 || now_ms < self.remove_at_ms
    }

    /// Takes the next step that makes the metadata agree with the binding. Returns `None` while a
    /// change is on its way, and otherwise the status for the requests that wait.
    fn reconcile(
        &mut self,
        key: &ExchangeAndKey,
        queue: &Queue,
        metadata: &MetadataClient,
        now_ms: u64,
    ) -> Option<Status> {
        self.reconcile_at_ms = now_ms + METADATA_POLL_INTERVAL_MS;
        let outcome = self.pending_change_rx.as_mut().map(Receiver::try_recv);
        if matches!(outcome, Some(Err(TryRecvError::Empty))) {
            return None;
        }
        let is_refused = matches!(outcome, Some(Ok(Outcome::Refused(_))));
        // If a change has ended without an outcome, it is unknown whether it is in force. Another
        // change is then submitted.
        let is_unknown = matches!(outcome, Some(Err(TryRecvError::Closed)));

        let bind = to_bind(key, queue);
        let is_wanted = self.is_wanted(now_ms);
        let exists = metadata
            .view()
            .catalog()
            .check_bind(&bind)
            .map(|known| known.is_some());
        let is_settled = exists == Ok(is_wanted) && !is_unknown;
        if !is_settled && exists.is_ok() && !is_refused {
            let change = if is_wanted {
                Change::Bind(bind)
            } else {
                Change::Unbind(bind)
            };
            self.pending_change_rx = Some(metadata.submit_with_receiver(change));
            return None;
        }

        self.pending_change_rx = None;
        self.reconcile_at_ms = now_ms + RECONCILE_INTERVAL_MS;
        if is_settled {
            Some(Status::Done)
        } else {
            Some(Status::NotFound)
        }
    }
}

/// A binding of the inbox `queue`, as the metadata have it.
fn to_bind(key: &ExchangeAndKey, queue: &Queue) -> Bind {
    let (exchange, routing_key) = key;
    // The node's previous inbox had the same name, and an Unbind of it may still be on its way.
    let mut arguments = Table::new();
    arguments.insert(BINDING_GENERATION_ARGUMENT, queue.group.get().cast_signed());
    Bind {
        vhost: queue.vhost.clone(),
        source: exchange.clone(),
        destination: Destination::Queue(queue.name.clone()),
        routing_key: routing_key.clone(),
        arguments,
        session: queue.exclusive_owner.unwrap_or_default(),
    }
}

/// The binding key that covers all keys with the same first word as `key`, or else `#`.
fn first_word_wildcard_key(key: &str) -> RoutingKey {
    match key.split('.').next() {
        Some(first) if first != "#" && first.len() <= FIRST_WORD_LEN_MAX => {
            format!("{first}.#").into()
        }
        _ => "#".into(),
    }
}

impl Bindings {
    pub(super) fn new(queue: Arc<Queue>, metadata: MetadataClient) -> Self {
        Self {
            queue,
            metadata,
            by_key: BTreeMap::new(),
            rate_bucket_empty_at_ms: 0,
            next_reconcile_at_ms: None,
        }
    }

    /// Chooses the binding that covers a subscription's key. [`Bindings::release`] must follow.
    pub(super) fn acquire(
        &mut self,
        exchange: &str,
        key: &RoutingKey,
        now_ms: u64,
    ) -> ExchangeAndKey {
        let exchange = ExchangeName::from(exchange);
        let exact: ExchangeAndKey = (exchange.clone(), key.clone());
        let by_first_word: ExchangeAndKey = (exchange.clone(), first_word_wildcard_key(key));
        let catch_all: ExchangeAndKey = (exchange, "#".into());

        // A binding `a.#` that a subscriber has asked for itself is not wide, so it does not keep a
        // subscription to `a.b` from getting an exact binding.
        let has_wide =
            |key: &ExchangeAndKey| self.by_key.get(key).is_some_and(|binding| binding.is_wide);
        let (chosen, is_wide) = if self.by_key.contains_key(&exact) {
            (exact, false)
        } else if has_wide(&by_first_word) {
            (by_first_word, true)
        } else if has_wide(&catch_all) {
            (catch_all, true)
        } else if self.may_add_exact_binding(now_ms) {
            self.rate_bucket_empty_at_ms =
                self.rate_bucket_empty_at_ms.max(now_ms) + EXACT_BINDING_INTERVAL_MS;
            (exact, false)
        } else if self.by_key.len() < BINDINGS_MAX {
            (by_first_word, true)
        } else {
            (catch_all, true)
        };

        let binding = self.by_key.entry(chosen.clone()).or_default();
        binding.reference_count += 1;
        if is_wide {
            binding.is_wide = true;
        }
        chosen
    }

    /// Whether another subscription may get a binding with its exact key. That depends on the
    /// number of bindings, their rate, and the number of those that subscribers wait for.
    fn may_add_exact_binding(&self, now_ms: u64) -> bool {
        // A token bucket: it gains a token in each interval, and holds enough to create all allowed
        // bindings at once.
        let spent_until_ms = self.rate_bucket_empty_at_ms.max(now_ms) + EXACT_BINDING_INTERVAL_MS;
        let is_within_rate =
            spent_until_ms <= now_ms + EXACT_BINDINGS_MAX * EXACT_BINDING_INTERVAL_MS;
        let awaited = self
            .by_key
            .values()
            .filter(|binding| !binding.waiting_requests.is_empty());
        self.by_key.len() < EXACT_BINDINGS_MAX as usize
            && is_within_rate
            && awaited.count() < AWAITED_BINDINGS_MAX
    }

    /// Ends one use of a binding that [`Bindings::acquire`] has chosen.
    pub(super) fn release(&mut self, key: &ExchangeAndKey, now_ms: u64) {
        let binding = self.schedule_reconcile(key);
        binding.reference_count -= 1;
        binding.remove_at_ms = if binding.is_wide {
            now_ms + WIDE_BINDING_REMOVAL_DELAY_MS
        } else {
            now_ms
        };
    }

    /// Defers the answer to a request until the binding is in force on all nodes.
    pub(super) fn defer_until_bound(&mut self, key: &ExchangeAndKey, session: SessionId, seq: u64) {
        self.schedule_reconcile(key)
            .waiting_requests
            .insert(session, seq);
    }

    /// Whether a request of this session waits for a binding.
    pub(super) fn has_waiting_request(&self, session: SessionId) -> bool {
        self.by_key
            .values()
            .any(|binding| binding.waiting_requests.contains_key(&session))
    }

    /// Returns a binding that has users, and makes the next [`Bindings::reconcile_due_bindings`]
    /// look at it.
    fn schedule_reconcile(&mut self, key: &ExchangeAndKey) -> &mut Binding {
        self.next_reconcile_at_ms = Some(0);
        let binding = self
            .by_key
            .get_mut(key)
            .expect("a binding stays while it has users");
        binding.reconcile_at_ms = 0;
        binding
    }

    pub(super) fn next_reconcile_at_ms(&self) -> Option<u64> {
        self.next_reconcile_at_ms
    }

    /// Adds the bindings that the metadata lack, and removes those that are no longer wanted, one
    /// change at a time for each binding. Returns the outcomes for the requests that have waited.
    pub(super) fn reconcile_due_bindings(&mut self, now_ms: u64) -> Vec<RequestStatus> {
        let mut answers = Vec::new();
        if self
            .next_reconcile_at_ms
            .is_none_or(|check_ms| check_ms > now_ms)
        {
            return answers;
        }

        self.by_key.retain(|key, binding| {
            if binding.reconcile_at_ms > now_ms {
                return true;
            }
            let Some(status) = binding.reconcile(key, &self.queue, &self.metadata, now_ms) else {
                return true;
            };
            for (session, seq) in std::mem::take(&mut binding.waiting_requests) {
                answers.push(RequestStatus {
                    session,
                    seq,
                    status,
                });
            }
            binding.is_wanted(now_ms)
        });
        self.next_reconcile_at_ms = self
            .by_key
            .values()
            .map(|binding| binding.reconcile_at_ms)
            .min();
        answers
    }
}

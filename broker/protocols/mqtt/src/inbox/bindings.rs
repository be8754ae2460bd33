//! The bindings of an inbox. Each is a change of the metadata on every node, so their number and
//! their rate are bounded.
//!
//! A subscription gets a binding with its own key while there are few, so that operators and
//! federation links see what is wanted. After that it gets its first word and `#`, and at last `#`
//! alone, which the inbox's filters narrow. These wide bindings outlive their last subscription,
//! because a fleet that has left comes back.

use std::collections::BTreeMap;
use std::sync::Arc;

use tokio::sync::oneshot::{Receiver, error::TryRecvError};
use warren_directory::metadata::MetadataClient;
use warren_machines::metadata::{Bind, Change, Destination, Outcome, Queue};
use warren_model::name::{ExchangeName, RoutingKey};
use warren_model::types::Table;
use warren_proto::record::SessionId;

use super::Ready;
use crate::names::{GENERATION, POLL_MS};
use crate::wire::Status;

/// The most exact bindings, and the most that are made in a burst.
const EXACT_MAX: u64 = 256;
/// After a burst, one more exact binding may be made in each such interval.
const EXACT_INTERVAL_MS: u64 = 250;
/// While subscribers wait for this many bindings, they are a fleet, and get no further exact ones.
const AWAITED_MAX: usize = 32;
/// The most bindings of both kinds, without that for `#`.
const BINDINGS_MAX: usize = 320;
/// How long a wide binding stays without a subscription.
const WIDE_KEPT_MS: u64 = 60_000;
/// How often the bindings are compared with the metadata, where an exchange may have been deleted
/// and declared again.
const CHECK_MS: u64 = 5_000;

/// A binding's exchange and key.
pub(super) type Key = (ExchangeName, RoutingKey);

pub(super) struct Bindings {
    queue: Arc<Queue>,
    metadata: MetadataClient,
    all: BTreeMap<Key, Binding>,
    /// A leaky bucket: each exact binding moves this time on by [`EXACT_INTERVAL_MS`].
    spent_until_ms: u64,
    /// The earliest [`Binding::check_ms`].
    next_check_ms: Option<u64>,
}

#[derive(Default)]
struct Binding {
    /// The number of subscriptions' keys that rely on it.
    users: usize,
    is_wide: bool,
    /// When it is removed, if it has no users.
    until_ms: u64,
    /// The change of the metadata that is on its way.
    change: Option<Receiver<Outcome>>,
    /// The sequence numbers of the requests that wait for it.
    waiting: BTreeMap<SessionId, u64>,
    /// When it has to be looked at.
    check_ms: u64,
}

impl Bindings {
    pub(super) fn new(queue: Arc<Queue>, metadata: MetadataClient) -> Self {
        Self {
            queue,
            metadata,
            all: BTreeMap::new(),
            spent_until_ms: 0,
            next_check_ms: None,
        }
    }

    /// Chooses the binding that covers a subscription's key. [`Bindings::release`] must follow.
    pub(super) fn acquire(&mut self, exchange: &str, key: &RoutingKey, now_ms: u64) -> Key {
        let first = key
            .split('.')
            .next()
            .filter(|first| *first != "#" && first.len() < 254);
        let wide = first.map_or_else(|| "#".into(), |first| format!("{first}.#").into());
        let choices =
            [key.clone(), wide, "#".into()].map(|key| (ExchangeName::from(exchange), key));
        let spent_until_ms = self.spent_until_ms.max(now_ms) + EXACT_INTERVAL_MS;
        // A subscriber's own `a.#` must not keep those of `a.b` from being exact.
        let is_usable = |at: &usize| {
            self.all
                .get(&choices[*at])
                .is_some_and(|known| *at == 0 || known.is_wide)
        };
        let at = (0..choices.len()).find(is_usable).unwrap_or_else(|| {
            if self.all.len() < EXACT_MAX as usize
                && spent_until_ms <= now_ms + EXACT_MAX * EXACT_INTERVAL_MS
                && self
                    .all
                    .values()
                    .filter(|binding| !binding.waiting.is_empty())
                    .count()
                    < AWAITED_MAX
            {
                self.spent_until_ms = spent_until_ms;
                0
            } else {
                1 + usize::from(self.all.len() >= BINDINGS_MAX)
            }
        });
        let binding = self.all.entry(choices[at].clone()).or_default();
        binding.users += 1;
        binding.is_wide |= at > 0;
        choices[at].clone()
    }

    pub(super) fn release(&mut self, key: &Key, now_ms: u64) {
        let binding = self.touch(key);
        binding.users -= 1;
        binding.until_ms = now_ms + if binding.is_wide { WIDE_KEPT_MS } else { 0 };
    }

    /// Has a request answered once the binding is in force on all nodes.
    pub(super) fn await_binding(&mut self, key: &Key, session: SessionId, seq: u64) {
        self.touch(key).waiting.insert(session, seq);
    }

    pub(super) fn is_awaited_by(&self, session: SessionId) -> bool {
        self.all
            .values()
            .any(|binding| binding.waiting.contains_key(&session))
    }

    fn touch(&mut self, key: &Key) -> &mut Binding {
        self.next_check_ms = Some(0);
        let binding = self
            .all
            .get_mut(key)
            .expect("a binding stays while it has users");
        binding.check_ms = 0;
        binding
    }

    pub(super) fn next_check_ms(&self) -> Option<u64> {
        self.next_check_ms
    }

    /// Submits what the metadata lack or have too much of, one change at a time for each binding.
    /// Returns the answers.
    pub(super) fn update(&mut self, now_ms: u64) -> Vec<Ready> {
        let mut answers = Vec::new();
        if self.next_check_ms.is_none_or(|check_ms| check_ms > now_ms) {
            return answers;
        }
        let Self {
            queue,
            metadata,
            all,
            ..
        } = self;
        all.retain(|(exchange, key), binding| {
            if binding.check_ms > now_ms {
                return true;
            }
            binding.check_ms = now_ms + POLL_MS;
            let outcome = binding.change.as_mut().map(Receiver::try_recv);
            if matches!(outcome, Some(Err(TryRecvError::Empty))) {
                return true;
            }
            // The node's previous inbox had the same name, and an Unbind of it may still be on its
            // way.
            let mut arguments = Table::new();
            arguments.insert(GENERATION, queue.group.cast_signed());
            let bind = Bind {
                vhost: queue.vhost.clone(),
                source: exchange.clone(),
                destination: Destination::Queue(queue.name.clone()),
                routing_key: key.clone(),
                arguments,
                session: queue.exclusive_owner.unwrap_or_default(),
            };
            let is_wanted = binding.users > 0 || now_ms < binding.until_ms;
            let exists = metadata
                .view()
                .catalog()
                .check_bind(&bind)
                .map(|known| known.is_some());
            // After a change without an outcome, only the outcome of another one shows what is in
            // force.
            let is_settled =
                exists == Ok(is_wanted) && !matches!(outcome, Some(Err(TryRecvError::Closed)));
            if !is_settled && exists.is_ok() && !matches!(outcome, Some(Ok(Outcome::Refused(_)))) {
                binding.change = Some(metadata.ask(if is_wanted {
                    Change::Bind(bind)
                } else {
                    Change::Unbind(bind)
                }));
                return true;
            }
            binding.change = None;
            binding.check_ms = now_ms + CHECK_MS;
            let status = if is_settled {
                Status::Done
            } else {
                Status::NotFound
            };
            let waiting = std::mem::take(&mut binding.waiting).into_iter();
            answers.extend(waiting.map(|(session, seq)| (session, seq, status)));
            is_wanted
        });
        self.next_check_ms = self.all.values().map(|binding| binding.check_ms).min();
        answers
    }
}

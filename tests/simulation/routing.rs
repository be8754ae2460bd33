//! The routing workload and its checker: publishers use a direct, a fanout and a topic exchange,
//! while subscribers bind and unbind their durable or transient queues.
//!
//! - A confirmed message reaches every queue that had a matching binding from the publish to the
//!   confirm, unless that queue is deleted, as a transient one is with its node. A binding counts
//!   if the catalog of the publisher's node has it, or if any node has answered a client's request
//!   for it.
//! - It reaches no other queue if that catalog did not change in that time.
//! - A subscriber gets each message at most once without the redelivered flag, and in the order of
//!   publishing.
//!
//! Which keys a binding matches is written down in [`BINDINGS`], so the checker shares no code with
//! the exchanges.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use warren_cluster::log::bodies::SHARED_BODY_BYTES_MIN;
use warren_cluster::{GroupId, NodeId};
use warren_codec::amqp091::{Method, Table};
use warren_machines::metadata::{
    Bind, Binding, Catalog, Change, DeclareQueue, Destination, Placement, Queue,
};
use warren_proto::record::SessionId;

use super::checker::{MessageId, body, name};
use super::client::short;
use super::random::Random;

/// The exchanges, each named after its type.
const EXCHANGES: [&str; 3] = ["direct", "fanout", "topic"];
/// The routing keys of messages.
const KEYS: &[&str] = &["a", "a.b", "a.b.c", "b.c"];
/// The bindings that a queue can have: exchange, binding key, and the routing keys that match.
const BINDINGS: [(&str, &str, &[&str]); 7] = [
    ("direct", "a", &["a"]),
    ("direct", "a.b", &["a.b"]),
    ("fanout", "ignored", KEYS),
    ("topic", "a.*", &["a.b"]),
    ("topic", "a.#", &["a", "a.b", "a.b.c"]),
    ("topic", "#.c", &["a.b.c", "b.c"]),
    ("topic", "*.*", &["a.b", "b.c"]),
];
/// The length of the filler in an ordinary body, and in one that stores share.
pub(crate) const FILLER_LENS: [usize; 2] = [40, SHARED_BODY_BYTES_MIN];

/// A client with a queue of its own.
#[derive(Clone, Debug)]
pub(crate) struct Subscriber {
    durable: bool,
    /// The bindings that the subscriber creates whenever it connects, as indexes into [`BINDINGS`].
    pub(crate) bindings: Vec<usize>,
}

impl Subscriber {
    /// Draws the subscribers of a run. The first has a durable queue, and the second a transient
    /// one.
    pub(crate) fn draw_all(random: &mut Random) -> Vec<Self> {
        let count = random.from(2, 4);
        let subscriber = |at: u64| Self {
            durable: at == 0 || (at > 1 && random.below(2) == 0),
            bindings: (0..BINDINGS.len())
                .filter(|_| random.below(2) == 0)
                .collect(),
        };
        (0..count).map(subscriber).collect()
    }

    /// A subscriber with a durable queue and all bindings.
    pub(crate) fn to_everything() -> Self {
        Self {
            durable: true,
            bindings: (0..BINDINGS.len()).collect(),
        }
    }

    /// The methods that declare and bind the queue of this subscriber, whose index is `at`.
    pub(crate) fn declare(&self, at: usize) -> Vec<Method> {
        let mut methods = declare_exchanges();
        methods.push(Method::QueueDeclare {
            queue: short(&queue_name(at)),
            passive: false,
            durable: self.durable,
            exclusive: false,
            auto_delete: false,
            no_wait: false,
            arguments: Table::new(),
        });
        methods.extend(self.bindings.iter().map(|binding| bind(at, *binding)));
        methods
    }

    /// The same for a durable queue with one replica on `node`, as changes of the metadata.
    pub(crate) fn changes(&self, at: usize, node: NodeId) -> impl Iterator<Item = Change> + use<> {
        let queue = DeclareQueue {
            vhost: "/".into(),
            name: queue_name(at).into(),
            durable: true,
            auto_delete: false,
            exclusive_owner: None,
            arguments: Table::new(),
            placement: Placement::replicated(vec![node], node),
        };
        let bind = move |binding: usize| Bind {
            vhost: "/".into(),
            source: BINDINGS[binding].0.into(),
            destination: Destination::Queue(queue_name(at).into()),
            routing_key: BINDINGS[binding].1.into(),
            arguments: Table::new(),
            session: SessionId::SYSTEM,
        };
        [Change::DeclareQueue(queue)].into_iter().chain(
            self.bindings
                .clone()
                .into_iter()
                .map(bind)
                .map(Change::Bind),
        )
    }
}

/// Where a message is published to.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Route {
    pub(crate) exchange: &'static str,
    pub(crate) key: &'static str,
}

impl Route {
    pub(crate) fn draw(random: &mut Random) -> Self {
        Self {
            exchange: EXCHANGES[random.below(EXCHANGES.len() as u64) as usize],
            key: KEYS[random.below(KEYS.len() as u64) as usize],
        }
    }

    fn matches(self, (exchange, _, keys): (&str, &str, &[&str])) -> bool {
        exchange == self.exchange && keys.contains(&self.key)
    }
}

/// How often each rule was checked.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Coverage {
    /// Required deliveries, for each of [`EXCHANGES`].
    by_exchange: [u64; 3],
    /// How often a confirmed message had to reach a durable queue, and that queue delivered it.
    durable: u64,
    /// Required deliveries from transient queues.
    transient: u64,
    /// Messages that had to reach several queues.
    fanned_out: u64,
    /// Messages that must not reach any queue.
    unroutable: u64,
    /// Confirmed messages whose transient queue was deleted later.
    transient_ended: u64,
}

impl Coverage {
    pub(crate) fn include(&mut self, other: &Self) {
        for (sum, count) in self.by_exchange.iter_mut().zip(other.by_exchange) {
            *sum += count;
        }
        self.durable += other.durable;
        self.transient += other.transient;
        self.fanned_out += other.fanned_out;
        self.unroutable += other.unroutable;
        self.transient_ended += other.transient_ended;
    }

    /// Whether every counter is non-zero, so that each routing rule was checked at least once.
    pub(crate) fn is_complete(&self) -> bool {
        let others = [
            self.durable,
            self.transient,
            self.fanned_out,
            self.unroutable,
            self.transient_ended,
        ];
        !self.by_exchange.contains(&0) && !others.contains(&0)
    }
}

struct Message {
    route: Route,
    /// The publisher's connection number.
    connection: u64,
    /// The catalog of the publisher's node at the time of the publish; `None` once the message is
    /// confirmed.
    catalog: Option<Arc<Catalog>>,
    /// The number of messages before this one.
    position: usize,
    /// The queues that the message must reach, by name: each queue's group, and whether it is
    /// transient.
    required: BTreeMap<String, (GroupId, bool)>,
    /// Whether the message must reach only the queues in `required`.
    is_exact: bool,
    /// The queues that have delivered the message.
    reached: BTreeSet<String>,
    /// The subscribers that got the message without the redelivered flag.
    first_deliveries: BTreeSet<usize>,
    /// Whether the message was published before a forced recovery, and so may be lost or delivered
    /// again.
    pardoned: bool,
}

/// Checks that confirmed messages reach the queues bound for them and no others, and that first
/// deliveries are unique and in order; the module's text has the exact rules. An error describes a
/// violation.
#[derive(Default)]
pub(crate) struct RoutingChecker {
    messages: BTreeMap<MessageId, Message>,
    /// The bindings that were answered, by subscriber and index: the queue, and the number of
    /// messages at that time.
    answered: BTreeMap<(usize, usize), (Arc<Queue>, usize)>,
    /// How many requests to remove each binding have had no answer. They can take effect at any
    /// time.
    open_unbinds: BTreeMap<(usize, usize), u64>,
    /// For the ordering check: the number of the latest message that arrived without the
    /// redelivered flag, by (subscriber, its connection, publisher, its connection).
    last: BTreeMap<(usize, u64, u64, u64), u64>,
}

impl RoutingChecker {
    /// Records a publish. `catalog` is `None` if the publisher's node has crashed.
    pub(crate) fn published(
        &mut self,
        id: MessageId,
        connection: u64,
        route: Route,
        catalog: Option<Arc<Catalog>>,
    ) {
        let message = Message {
            route,
            connection,
            catalog,
            position: self.messages.len(),
            required: BTreeMap::new(),
            is_exact: false,
            reached: BTreeSet::new(),
            first_deliveries: BTreeSet::new(),
            pardoned: false,
        };
        self.messages.insert(id, message);
    }

    /// Determines the queues that a confirmed message must reach. `now` is the catalog of the
    /// publisher's node.
    pub(crate) fn confirmed(&mut self, id: MessageId, now: &Arc<Catalog>) {
        let Some(message) = self.messages.get_mut(&id) else {
            return;
        };
        let Some(before) = message.catalog.take() else {
            return;
        };
        message.is_exact = Arc::ptr_eq(&before, now);
        for binding in before.bindings("/") {
            // Compare bindings by pointer, because a binding may have been removed and added again
            // since the publish.
            if BINDINGS
                .into_iter()
                .any(|known| is_binding(known, binding) && message.route.matches(known))
                && now.bindings("/").any(|other| Arc::ptr_eq(other, binding))
                && let Destination::Queue(name) = &binding.destination
                && let Some(queue) = before.queue("/", name.as_str())
            {
                message.required.insert(
                    name.as_str().to_owned(),
                    (queue.group, queue.is_transient()),
                );
            }
        }
        for (&(subscriber, binding), (queue, position)) in &self.answered {
            if *position <= message.position && message.route.matches(BINDINGS[binding]) {
                // Of two queues with this name, the earlier one was deleted.
                let required = message.required.entry(queue_name(subscriber)).or_default();
                *required = (queue.group, queue.is_transient()).max(*required);
            }
        }
    }

    /// Records that a subscriber's request for a binding was answered. `catalog` is that of its
    /// node.
    pub(crate) fn bound(&mut self, subscriber: usize, binding: usize, catalog: &Catalog) {
        let name = queue_name(subscriber);
        let destination = Destination::Queue(name.as_str().into());
        if self
            .open_unbinds
            .get(&(subscriber, binding))
            .is_none_or(|count| *count == 0)
            && catalog
                .bindings_to("/", &destination)
                .any(|found| is_binding(BINDINGS[binding], found))
            && let Some(queue) = catalog.queue("/", &name)
        {
            self.answered
                .insert((subscriber, binding), (queue.clone(), self.messages.len()));
        }
    }

    /// Records that a subscriber asks to remove a binding. [`RoutingChecker::unbound`] follows if
    /// that is answered.
    pub(crate) fn unbinding(&mut self, subscriber: usize, binding: usize) {
        self.answered.remove(&(subscriber, binding));
        *self.open_unbinds.entry((subscriber, binding)).or_default() += 1;
    }

    pub(crate) fn unbound(&mut self, subscriber: usize, binding: usize) {
        *self.open_unbinds.entry((subscriber, binding)).or_default() -= 1;
    }

    /// Checks a delivery to a subscriber on its connection with that number.
    pub(crate) fn delivered(
        &mut self,
        subscriber: usize,
        connection: u64,
        bytes: &[u8],
        redelivered: bool,
    ) -> Result<MessageId, String> {
        let unknown = || format!("subscriber {subscriber} got a message that nobody published");
        let id = name(bytes)
            .filter(|id| FILLER_LENS.iter().any(|len| bytes == body(*id, *len)))
            .ok_or_else(unknown)?;
        let message = self.messages.get_mut(&id).ok_or_else(unknown)?;
        message.reached.insert(queue_name(subscriber));
        if redelivered || message.pardoned {
            return Ok(id);
        }
        if !message.first_deliveries.insert(subscriber) {
            return Err(format!(
                "subscriber {subscriber} got {id:?} twice without the redelivered flag"
            ));
        }
        let key = (subscriber, connection, id.publisher, message.connection);
        match self.last.insert(key, id.number) {
            Some(last) if last > id.number => Err(format!(
                "subscriber {subscriber} got {id:?} after number {last}"
            )),
            _ => Ok(id),
        }
    }

    /// Records a forced recovery of the cluster: earlier messages may be lost or delivered again.
    pub(crate) fn pardon_all(&mut self) {
        self.answered.clear();
        for message in self.messages.values_mut() {
            message.pardoned = true;
        }
    }

    /// Checks where the messages went, once all queues have been drained. `catalog` is the latest
    /// one.
    pub(crate) fn end(&self, catalog: &Catalog) -> Result<Coverage, String> {
        let mut coverage = Coverage::default();
        for (id, message) in self
            .messages
            .iter()
            .filter(|(_, message)| !message.pardoned)
        {
            let route = message.route;
            let mut copies = 0_u64;
            for (queue, &(group, is_transient)) in &message.required {
                if catalog.queue_by_group(group).is_none() {
                    coverage.transient_ended += u64::from(is_transient);
                    continue;
                }
                if !message.reached.contains(queue) {
                    return Err(format!(
                        "{id:?} to {route:?} was confirmed, and did not reach {queue} (group \
                         {group})"
                    ));
                }
                copies += 1;
                coverage.transient += u64::from(is_transient);
                coverage.durable += u64::from(!is_transient);
            }
            if message.is_exact
                && let Some(queue) = message
                    .reached
                    .iter()
                    .find(|queue| !message.required.contains_key(*queue))
            {
                return Err(format!(
                    "{id:?} to {route:?} reached {queue} without a matching binding"
                ));
            }
            let exchange = EXCHANGES
                .iter()
                .position(|exchange| *exchange == route.exchange);
            coverage.by_exchange[exchange.expect("a known exchange")] += copies;
            coverage.fanned_out += u64::from(copies > 1);
            coverage.unroutable += u64::from(message.is_exact && message.required.is_empty());
        }
        Ok(coverage)
    }
}

pub(crate) fn queue_name(subscriber: usize) -> String {
    format!("subscriber-{subscriber}")
}

pub(crate) fn declare_exchanges() -> Vec<Method> {
    let declare = |name: &str| Method::ExchangeDeclare {
        exchange: short(name),
        kind: short(name),
        passive: false,
        durable: true,
        auto_delete: false,
        internal: false,
        no_wait: false,
        arguments: Table::new(),
    };
    EXCHANGES.into_iter().map(declare).collect()
}

fn is_binding((exchange, key, _): (&str, &str, &[&str]), binding: &Binding) -> bool {
    (exchange, key) == (binding.source.as_str(), binding.routing_key.as_str())
}

pub(crate) fn draw_binding(random: &mut Random) -> usize {
    random.below(BINDINGS.len() as u64) as usize
}

pub(crate) fn unbind(subscriber: usize, binding: usize) -> Method {
    let (exchange, key, _) = BINDINGS[binding];
    Method::QueueUnbind {
        queue: short(&queue_name(subscriber)),
        exchange: short(exchange),
        routing_key: short(key),
        arguments: Table::new(),
    }
}

pub(crate) fn bind(subscriber: usize, binding: usize) -> Method {
    let (exchange, key, _) = BINDINGS[binding];
    Method::QueueBind {
        queue: short(&queue_name(subscriber)),
        exchange: short(exchange),
        routing_key: short(key),
        no_wait: false,
        arguments: Table::new(),
    }
}

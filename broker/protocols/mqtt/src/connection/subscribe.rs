//! SUBSCRIBE and UNSUBSCRIBE.
//!
//! | subscription | its messages come through | it is recorded in |
//! |---|---|---|
//! | of a clean session | the node's inbox | this connection and the inbox |
//! | of a persistent session | the session's own queue | a binding, with RabbitMQ's arguments |
//! | shared | the share's queue, which has one binding | the session's hold on that queue, in the store |
//!
//! A session holds a queue in the store before it binds it, so every queue with messages is deleted when its sessions end.

use std::collections::BTreeMap;

use warren_machines::metadata::{Access, Bind, Destination, Kind};
use warren_model::mqtt::topic::Mapping;
use warren_model::name::RoutingKey;
use warren_model::types::{Table, Value};
use warren_proto::queue::LeaseHolder;
use warren_proto::record::SessionId;
use warren_session::session::consume::Consume;
use warren_session::session::topology::NewQueue;
use warren_session::session::{Need, Refusal, Request};

use super::job::{Awaits, Progress, Stop, Task};
use super::retained::{Lookup, done};
use super::{Client, Connection};
use crate::codec::{Code, Fault, Options, Packet, Qos, split_shared};
use crate::names::{GENERATION, INBOX, session_queue, share_queue};
use crate::wire::{self as mqtt, Hold, Status, request::Kind as Question};

/// The most subscriptions of a session, and the most shared ones.
const SUBSCRIPTIONS_MAX: usize = 10_000;
const SHARES_MAX: usize = 64;

/// The estimated memory of a subscription in the connection and the inbox, or of a filter in a job, without its text.
const SUBSCRIPTION_BYTES: usize = 256;
const FILTER_BYTES: usize = 64;

/// The cost of a filter that needs no request, in steps of a turn's work.
const FILTER_STEPS: usize = 50;

/// The argument of a binding that has the options.
const OPTIONS: &str = "x-mqtt-subscription-opts";

#[derive(Default)]
pub(super) struct Subscriptions {
    /// Those that are not shared, by their binding keys.
    pub(super) by_key: BTreeMap<RoutingKey, Subscription>,
    /// The total length of these keys.
    key_bytes: usize,
    /// The queues that the session holds and consumes.
    pub(super) sources: Vec<Source>,
    /// The group id of the inbox; 0 until it is used.
    pub(super) inbox: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Subscription {
    pub(super) options: Options,
    /// The Subscription Identifier; 0: none.
    pub(super) id: u32,
}

pub(super) struct Source {
    pub(super) hold: Hold,
    pub(super) consumer: u32,
}

/// A SUBSCRIBE or an UNSUBSCRIBE that has no answer yet.
pub(super) struct Filters {
    packet_id: u16,
    subscription_id: u32,
    pub(super) filters: Vec<(String, Options)>,
    /// One for each filter that is done.
    codes: Vec<Code>,
    /// Whether the store has been told that all are done.
    is_recorded: bool,
}

/// A filter as the broker names its parts.
struct Filter<'a> {
    text: &'a str,
    is_shared: bool,
    key: RoutingKey,
    /// A clean session has no such queue, but needs the permissions for it.
    queue: String,
}

impl Source {
    /// `None` unless the queue is that of a shared subscription.
    pub(super) fn shared(&self) -> Option<Subscription> {
        Subscription::of_hold(&self.hold)
    }

    /// The highest QoS of the queue's messages. Only the session's own queue has QoS 2.
    pub(super) fn qos_max(&self) -> Qos {
        match self.shared() {
            Some(shared) => shared.options.qos,
            None if self.hold.queue.ends_with('0') => Qos::AtMostOnce,
            None => Qos::ExactlyOnce,
        }
    }
}

impl Subscription {
    fn of_hold(hold: &Hold) -> Option<Self> {
        let options = Options::from_byte(hold.options as u8).filter(|_| !hold.filter.is_empty())?;
        Some(Self { options, id: hold.subscription_id })
    }

    /// Reads a binding's arguments. RabbitMQ has none before version 5, where the queue's name has the QoS.
    fn of_binding(arguments: &Table, qos: Qos) -> Self {
        let options = arguments.get(OPTIONS).and_then(Value::as_table);
        let flag = |name| options.and_then(|options| options.get(name)?.as_bool()).unwrap_or_default();
        let number = |name| u32::try_from(options?.get(name)?.as_i64()?).ok();
        let options = Options {
            qos: number("qos").and_then(|level| Qos::of(level.try_into().ok()?)).unwrap_or(qos),
            no_local: flag("no-local"),
            retain_as_published: flag("retain-as-published"),
            retain_handling: number("retain-handling").unwrap_or(0).min(2) as u8,
        };
        // The identifier is a variable byte integer.
        Self { options, id: number("id").filter(|id| *id < 1 << 28).unwrap_or(0) }
    }

    fn to_arguments(self, key: &str, generation: u32) -> Table {
        let (mut options, mut arguments) = (Table::new(), Table::new());
        options.insert("qos", self.options.qos as u8);
        options.insert("no-local", self.options.no_local);
        options.insert("retain-as-published", self.options.retain_as_published);
        options.insert("retain-handling", self.options.retain_handling);
        if self.id > 0 {
            options.insert("id", self.id);
        }
        arguments.insert("x-binding-key", key.to_owned());
        if generation > 0 {
            arguments.insert(GENERATION, generation);
        }
        arguments.insert(OPTIONS, options);
        arguments
    }
}

impl Subscriptions {
    pub(super) fn is_empty(&self) -> bool {
        self.by_key.is_empty() && self.sources.is_empty()
    }

    /// The group id of the queue whose deliveries have packet ids that last.
    pub(super) fn own_queue(&self) -> Option<u64> {
        self.sources.iter().find(|source| source.qos_max() == Qos::ExactlyOnce).map(|source| source.hold.group)
    }

    pub(super) fn memory(&self) -> usize {
        self.by_key.len() * SUBSCRIPTION_BYTES + 2 * self.key_bytes
    }

    /// Each filter with its highest QoS.
    pub(super) fn describe(&self, topics: Mapping) -> Vec<(String, u8)> {
        let own = self.by_key.iter().map(|(key, known)| (topics.filter(key), known.options.qos as u8));
        let shared =
            self.sources.iter().filter_map(|it| Some((it.hold.filter.clone(), it.shared()?.options.qos as u8)));
        own.chain(shared).collect()
    }

    /// The highest QoS of those that are not shared.
    pub(super) fn qos_max(&self) -> Qos {
        self.by_key.values().map(|known| known.options.qos).max().unwrap_or_default()
    }

    fn insert(&mut self, key: RoutingKey, subscription: Subscription) {
        let len = key.len();
        self.key_bytes += if self.by_key.insert(key, subscription).is_none() { len } else { 0 };
    }
}

impl Connection {
    pub(super) fn on_subscribe(
        &mut self,
        id: u16,
        number: Option<u32>,
        filters: Vec<(String, Options)>,
    ) -> Result<(), Fault> {
        let (filters, bytes) = Filters::new(id, number.unwrap_or(0), filters);
        self.announce_changes(&filters);
        self.start_job(Task::Subscribe(filters), bytes)
    }

    pub(super) fn on_unsubscribe(&mut self, id: u16, filters: Vec<String>) -> Result<(), Fault> {
        let (filters, bytes) =
            Filters::new(id, 0, filters.into_iter().map(|text| (text, Options::default())).collect());
        self.announce_changes(&filters);
        self.start_job(Task::Unsubscribe(filters), bytes)
    }

    /// Tells the store what these filters may do to the session's bindings. It answers a later request before any changes.
    fn announce_changes(&mut self, job: &Filters) {
        let lowers = |(text, options): &(String, Options)| {
            let key = self.settings().topics.routing_key(text).filter(|_| options.qos < Qos::ExactlyOnce);
            let known = key.and_then(|key| self.subscriptions.by_key.get(key.as_str()));
            known.is_some_and(|known| known.options.qos == Qos::ExactlyOnce)
        };
        self.client.has_lowered_qos |= self.client.is_persistent && job.filters.iter().any(lowers);
        self.record_bindings(u64::MAX);
    }

    /// See [`mqtt::Bindings`].
    pub(super) fn record_bindings(&mut self, routing_version: u64) {
        if self.client.is_persistent {
            let Client { has_lowered_qos, generation, .. } = self.client;
            self.notify_store(Question::Bindings(mqtt::Bindings { routing_version, has_lowered_qos, generation }));
        }
    }

    /// The job of a SUBSCRIBE.
    pub(super) fn subscribe(&mut self, job: &mut Filters, progress: &mut Progress) -> Result<(), Stop> {
        let id = job.subscription_id;
        let result = self.for_each_filter(job, progress, |connection, filter, options, progress| {
            connection.add_subscription(filter, Subscription { options, id }, progress).map(|qos| Code(qos as u8))
        })?;
        if result.is_ok() {
            self.await_lookups()?;
        }
        self.send(&Packet::SubAck(job.packet_id, std::mem::take(&mut job.codes)));
        Ok(result?)
    }

    /// The job of an UNSUBSCRIBE.
    pub(super) fn unsubscribe(&mut self, job: &mut Filters, progress: &mut Progress) -> Result<(), Stop> {
        let result = self.for_each_filter(job, progress, |connection, filter, _, progress| {
            let existed = connection.remove_subscription(filter, progress)?;
            Ok(if existed { Code::SUCCESS } else { Code::NO_SUBSCRIPTION })
        })?;
        self.send(&Packet::UnsubAck(job.packet_id, std::mem::take(&mut job.codes)));
        Ok(result?)
    }

    /// Gives each filter its code. The inner error ends the connection after the answer.
    fn for_each_filter(
        &mut self,
        job: &mut Filters,
        progress: &mut Progress,
        step: impl Fn(&mut Self, &Filter<'_>, Options, &mut Progress) -> Result<Code, Stop>,
    ) -> Result<Result<(), Fault>, Stop> {
        while let Some((text, options)) = job.filters.get(job.codes.len()) {
            let result = match (progress.failure.take(), self.name_filter(text, options.qos)) {
                (Some(fault), _) => Err(fault.into()),
                (None, Some(filter)) => step(self, &filter, *options, progress),
                (None, None) => Ok(Code::INVALID_FILTER),
            };
            match result {
                Ok(code) => job.codes.push(code),
                // After these, nobody knows what is in force.
                Err(Stop::Fault(fault)) if !matches!(fault.code, Code::UNAVAILABLE | Code::TAKEN_OVER) => {
                    if fault.code == Code::NOT_AUTHORIZED && self.settings().disconnect_on_unauthorized {
                        job.codes.resize(job.filters.len(), fault.code);
                        return Ok(Err(fault));
                    }
                    if let Some(filter) =
                        self.name_filter(text, options.qos).filter(|it| !it.is_shared && progress.has_told_store)
                    {
                        self.forget_lookup(&filter.key);
                    }
                    // A SUBACK has room for few codes.
                    let is_known = matches!(fault.code, Code::NOT_AUTHORIZED | Code::QUOTA_EXCEEDED);
                    job.codes.push(if is_known { fault.code } else { Code::UNSPECIFIED });
                    tracing::debug!(client_id = ?self.client.id, reason = ?fault.text, "a filter was refused");
                }
                Err(stop) => return Err(stop),
            }
            *progress = Progress::new(self.session.now_ms());
            self.session.add_work(FILTER_STEPS);
            if job.codes.len() < job.filters.len() && !self.session.may_work() {
                return Err(Stop::Wait(Awaits::Time(0)));
            }
        }
        if !job.is_recorded {
            self.await_inbox(progress)?;
            job.is_recorded = true;
            let routing_version = self.session.catalog().routing_version();
            self.record_bindings(routing_version);
        }
        Ok(Ok(()))
    }

    /// `None` if the filter is too long.
    fn name_filter<'a>(&self, text: &'a str, qos: Qos) -> Option<Filter<'a>> {
        let shared = split_shared(text);
        let key = self.settings().topics.routing_key(shared.map_or(text, |(_, filter)| filter))?;
        let queue = match shared {
            Some((share, _)) => Some(share_queue(share, &key)).filter(|_| share.len() <= 255)?,
            None => session_queue(&self.client.id, if self.client.is_persistent { Qos::AtLeastOnce } else { qos }),
        };
        Some(Filter { text, is_shared: shared.is_some(), key: key.into(), queue })
    }

    /// Checks that the user may read the queue with this name, and have it made and deleted.
    pub(super) fn check_queue(&mut self, name: &str) -> Result<(), Refusal> {
        [Access::Configure, Access::Read].into_iter().try_for_each(|it| self.session.check(Need::Queue(it, name)))
    }

    /// Checks that the user may have all subscriptions of a session that it resumes. Another user may have made them, or
    /// its permissions may have changed.
    pub(super) fn check_subscriptions(&mut self, holds: &[Hold], progress: &mut Progress) -> Result<(), Refusal> {
        for (bind, _) in self.bindings(holds, None).into_iter().skip(progress.checked as usize) {
            self.session.check(Need::Binding(&bind.source, &bind.destination, &bind.routing_key))?;
            progress.checked += 1;
        }
        Ok(())
    }

    /// Returns the QoS that is granted, once the subscription's binding is in force on all nodes.
    fn add_subscription(
        &mut self,
        filter: &Filter<'_>,
        mut wanted: Subscription,
        progress: &mut Progress,
    ) -> Result<Qos, Stop> {
        let exchange = self.settings().exchange.clone();
        self.check_queue(&filter.queue)?;
        self.session.check(Need::Binding(&exchange, &Destination::Queue(filter.queue.as_str().into()), &filter.key))?;
        self.session.catalog().expect_exchange(self.session.vhost(), &exchange).map_err(Refusal::from)?;
        let Subscriptions { by_key, sources, .. } = &self.subscriptions;
        let known = by_key.get(&filter.key).copied();
        let is_full = match filter.is_shared {
            true => sources.len() >= SHARES_MAX && !sources.iter().any(|source| source.hold.queue == filter.queue),
            false => by_key.len() >= SUBSCRIPTIONS_MAX && known.is_none(),
        };
        if is_full {
            return Err(Fault::new(Code::QUOTA_EXCEEDED, "the session has too many subscriptions").into());
        }

        if filter.is_shared {
            // A message with QoS 2 could not go to another member when its own is gone.
            wanted.options.qos = wanted.options.qos.min(Qos::AtLeastOnce);
            let (options, subscription_id) = (wanted.options.to_byte().into(), wanted.id);
            let hold =
                Hold { queue: filter.queue.clone(), group: 0, filter: filter.text.into(), options, subscription_id };
            self.hold(hold, progress)?;
            self.tell_store(None, progress)?;
            self.bind(&filter.queue, &filter.key, Table::new(), progress)?;
            return Ok(wanted.options.qos);
        }
        let wants_retained =
            wanted.options.retain_handling == 0 || (wanted.options.retain_handling == 1 && known.is_none());
        let lookup = wants_retained.then(|| Lookup::new(filter.key.clone(), wanted));
        if self.client.is_persistent {
            self.hold(Hold { queue: filter.queue.clone(), ..Hold::default() }, progress)?;
            if wants_retained {
                self.cancel_lookup(&filter.key);
            }
            self.tell_store(lookup.as_ref().map(Lookup::to_pending), progress)?;
            self.bind(&filter.queue, &filter.key, wanted.to_arguments(&filter.key, self.client.generation), progress)?;
            if known.is_some_and(|known| known != wanted || self.client.generation > 0) {
                self.unbind(&filter.key, Some((&filter.queue, wanted)), progress)?;
            }
        } else if known.is_none() {
            self.tell_inbox(&filter.key, true, progress)?;
        }
        self.subscriptions.insert(filter.key.clone(), wanted);
        lookup.into_iter().for_each(|lookup| self.add_lookup(lookup));
        Ok(wanted.options.qos)
    }

    /// Gives a shared subscription a new queue in place of a deleted one. Returns false for any other hold.
    pub(super) fn renew_share(&mut self, hold: &mut Hold, progress: &mut Progress) -> Result<bool, Stop> {
        let filter = self.name_filter(&hold.filter, Qos::AtLeastOnce);
        let Some((filter, shared)) = filter.zip(Subscription::of_hold(hold)) else { return Ok(false) };
        self.add_subscription(&filter, shared, progress)?;
        let renewed = self.subscriptions.sources.iter().find(|source| source.hold.queue == filter.queue);
        *hold = renewed.expect("a shared subscription has a source").hold.clone();
        *progress = Progress::new(self.session.now_ms());
        Ok(true)
    }

    /// Returns whether the subscription has existed.
    fn remove_subscription(&mut self, filter: &Filter<'_>, progress: &mut Progress) -> Result<bool, Stop> {
        if filter.is_shared {
            let Some(at) = self.subscriptions.sources.iter().position(|source| source.hold.queue == filter.queue)
            else {
                return Ok(false);
            };
            self.ask((self.store, Question::LetGo(filter.queue.clone())), None, progress)?;
            self.session.detach(self.channel, self.subscriptions.sources.remove(at).consumer);
            return Ok(true);
        }
        if !self.subscriptions.by_key.contains_key(&filter.key) {
            return Ok(false);
        }
        self.cancel_lookup(&filter.key);
        if self.client.is_persistent {
            self.tell_store(Some(done(0, &filter.key)), progress)?;
            self.unbind(&filter.key, None, progress)?;
        } else {
            self.tell_inbox(&filter.key, false, progress)?;
        }
        self.subscriptions.by_key.remove(&filter.key);
        self.subscriptions.key_bytes -= filter.key.len();
        Ok(true)
    }

    /// Tells the store once what a filter changes about the session's lookups. Its answer also shows that this connection
    /// may change bindings: the metadata know no owners, and a connection that is cut off is not told of a takeover.
    fn tell_store(&mut self, change: Option<mqtt::Pending>, progress: &mut Progress) -> Result<(), Stop> {
        if !progress.has_told_store {
            let changes = mqtt::PendingChanges { changes: Vec::from_iter(change) };
            self.ask((self.store, Question::Pending(changes)), None, progress)?;
            progress.has_told_store = true;
        }
        Ok(())
    }

    /// Waits until all nodes route by what the inbox was told. The filters of a packet share one such wait.
    fn await_inbox(&mut self, progress: &mut Progress) -> Result<(), Stop> {
        progress.failure.take().map_or(Ok(()), Err)?;
        if self.subscriptions.inbox > 0 {
            let barrier = mqtt::Subscription { is_barrier: true, ..Default::default() };
            self.ask((self.subscriptions.inbox, Question::Subscription(barrier)), None, progress)?;
        }
        Ok(())
    }

    fn tell_inbox(&mut self, key: &str, is_wanted: bool, progress: &mut Progress) -> Result<(), Stop> {
        if self.subscriptions.inbox == 0 {
            let Some(inbox) = self.session.inbox(INBOX) else {
                return Err(self.request(Request::DeclareInbox(INBOX), progress));
            };
            self.subscriptions.inbox = inbox.group;
        }
        let subscription = mqtt::Subscription {
            exchange: self.settings().exchange.clone(),
            key: key.into(),
            is_wanted,
            is_barrier: false,
        };
        if self.ask((self.subscriptions.inbox, Question::Subscription(subscription)), None, progress)?
            != Status::Done.into()
        {
            return Err(Fault::new(Code::UNAVAILABLE, "the node's inbox cannot be bound to the exchange").into());
        }
        Ok(())
    }

    /// Makes sure that the queue exists, and that the session holds it in this way and consumes it.
    fn hold(&mut self, mut hold: Hold, progress: &mut Progress) -> Result<(), Stop> {
        let catalog = self.session.catalog();
        let Some(queue) = catalog.queue(self.session.vhost(), &hold.queue) else {
            if self.ask((self.store, Question::Announce(hold.queue.clone())), None, progress)? != Status::Done.into() {
                return Err(self.pause(progress));
            }
            // A quorum queue's delivery limit would drop the messages of a device that often loses its connection.
            let mut arguments = Table::new();
            arguments.insert("x-queue-type", Kind::Classic.name());
            let new = NewQueue {
                name: &hold.queue,
                durable: true,
                exclusive: false,
                auto_delete: false,
                arguments: &arguments,
            };
            return Err(self.request(Request::DeclareQueue { new, is_counted: false }, progress));
        };
        queue.check_access(SessionId::SYSTEM).map_err(Refusal::from)?;
        hold.group = queue.group;
        if self.subscriptions.sources.iter().any(|source| source.hold == hold) {
            return Ok(());
        }
        match self.ask((self.store, Question::Hold(hold.clone())), None, progress)? {
            done if done == Status::Done.into() => self.consume(&hold),
            status if status == Status::PendingDeletion.into() => {
                Err(self.request(Request::DeleteGroup(hold.group), progress))
            }
            full if full == Status::Full.into() => {
                let text = "the virtual host's sessions have reached limits.client_memory_max";
                Err(Fault::new(Code::QUOTA_EXCEEDED, text).into())
            }
            _ => Err(self.pause(progress)),
        }
    }

    /// Makes sure that the session consumes a queue that it holds.
    pub(super) fn consume(&mut self, hold: &Hold) -> Result<(), Stop> {
        if let Some(source) = self.subscriptions.sources.iter_mut().find(|source| source.hold.group == hold.group) {
            source.hold = hold.clone();
            return Ok(());
        }
        // The session's own queue ends the consumer of an earlier owner, whose node may be cut off.
        let holder =
            hold.filter.is_empty().then_some(LeaseHolder { bridge: LeaseHolder::CLIENT, epoch: self.client.epoch });
        let consume = Consume { prefetch: self.client.window, holder, ..Consume::default() };
        let consumer = self.session.consume(self.channel, &hold.queue, "mqtt", consume)?;
        self.subscriptions.sources.push(Source { hold: hold.clone(), consumer });
        Err(Stop::Wait(Awaits::Consumer))
    }

    fn bind(&mut self, queue: &str, key: &RoutingKey, arguments: Table, progress: &mut Progress) -> Result<(), Stop> {
        let bind = Bind {
            vhost: self.session.vhost().into(),
            source: self.settings().exchange.as_str().into(),
            destination: Destination::Queue(queue.into()),
            routing_key: key.clone(),
            arguments,
            session: SessionId::SYSTEM,
        };
        // A binding that exists is asked for too: the connection that has made it may still wait for the other nodes.
        if self.session.catalog().check_bind(&bind).map_err(Refusal::from)?.is_some() && progress.has_bound {
            return Ok(());
        }
        progress.has_bound = true;
        Err(self.change_binding(bind, true, progress))
    }

    /// Removes the bindings with this key from the session's queues, except the current one for this queue and subscription.
    fn unbind(
        &mut self,
        key: &RoutingKey,
        kept: Option<(&str, Subscription)>,
        progress: &mut Progress,
    ) -> Result<(), Stop> {
        let own = self.subscriptions.sources.iter().filter(|source| source.shared().is_none());
        let own: Vec<_> = own.map(|source| source.hold.clone()).collect();
        let mut bindings = self.bindings(&own, Some(key)).into_iter();
        let is_current = |bind: &Bind| {
            bind.arguments.get(GENERATION).and_then(Value::as_i64).unwrap_or(0) == i64::from(self.client.generation)
        };
        match bindings.find(|(bind, of)| kept != Some((bind.destination.name(), *of)) || !is_current(bind)) {
            Some((bind, _)) => Err(self.change_binding(bind, false, progress)),
            None => Ok(()),
        }
    }

    fn change_binding(&mut self, bind: Bind, is_bound: bool, progress: &mut Progress) -> Stop {
        let Bind { source, destination, routing_key: key, arguments, .. } = bind;
        self.request(
            Request::Bind { source: &source, destination, key: &key, arguments: &arguments, is_bound },
            progress,
        )
    }

    /// The bindings of these queues, with this key if one is given, and the subscriptions that they stand for.
    fn bindings<'a>(
        &mut self,
        holds: impl IntoIterator<Item = &'a Hold>,
        key: Option<&RoutingKey>,
    ) -> Vec<(Bind, Subscription)> {
        let (catalog, mut found, mut visited) = (self.session.catalog(), Vec::new(), 0);
        for Hold { queue, .. } in holds {
            let qos = if queue.ends_with('0') { Qos::AtMostOnce } else { Qos::AtLeastOnce };
            let queue = Destination::Queue(queue.as_str().into());
            let bindings = catalog.bindings_to(self.session.vhost(), &queue).inspect(|_| visited += 1);
            let bindings = bindings.filter(|binding| key.is_none_or(|key| binding.routing_key == *key));
            let binds = bindings.filter(|binding| *binding.source == self.settings().exchange).map(|it| it.to_bind());
            found.extend(
                binds.map(|bind| (Subscription::of_binding(&bind.arguments, qos), bind)).map(|(of, bind)| (bind, of)),
            );
        }
        self.session.add_work(visited);
        found
    }

    /// Takes over the subscriptions of a session that is resumed.
    pub(super) fn load_subscriptions(&mut self, holds: &[Hold]) {
        for (bind, subscription) in self.bindings(holds.iter().filter(|hold| hold.filter.is_empty()), None) {
            self.subscriptions.insert(bind.routing_key, subscription);
        }
    }
}

impl Filters {
    /// Also returns its estimated memory.
    fn new(packet_id: u16, subscription_id: u32, filters: Vec<(String, Options)>) -> (Self, usize) {
        let bytes = filters.iter().map(|(text, _)| FILTER_BYTES + text.len()).sum();
        (Self { packet_id, subscription_id, filters, codes: Vec::new(), is_recorded: false }, bytes)
    }
}

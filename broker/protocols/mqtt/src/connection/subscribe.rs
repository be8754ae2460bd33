//! SUBSCRIBE and UNSUBSCRIBE.
//!
//! | subscription | its messages come through | it is recorded in |
//! |---|---|---|
//! | of a clean session | the node's inbox | this connection and the inbox |
//! | of a persistent session | its backlog in the store | this connection and the store |
//! | shared | the share's queue, which has one binding | the session's hold on that queue, in the store |
//!
//! All filters of a packet that are not shared are one request, and one change of the metadata's
//! filters.
//!
//! The *store* is the hidden queue with the virtual host's MQTT sessions, and the *inbox* is the
//! queue through which a node's clean sessions get their messages. A *hold* is the store's record
//! that a session uses a queue. A session gets its hold before it binds the queue, so every queue
//! with messages is deleted when its sessions end. A *job* is a packet in progress, whose handler
//! runs again from its beginning after each answer.

use std::collections::{BTreeMap, BTreeSet};

use warren_cluster::GroupId;
use warren_machines::metadata::{Access, Bind, Destination, Kind};
use warren_model::mqtt::topic::Mapping;
use warren_model::name::RoutingKey;
use warren_model::types::Table;
use warren_proto::record::SessionId;
use warren_session::session::consume::Consume;
use warren_session::session::topology::NewQueue;
use warren_session::session::{Need, Refusal, Request, Session};

use super::Connection;
use super::job::{Awaits, Progress, Stop, Task};
use crate::codec::{Code, Fault, Options, Packet, Qos, split_shared};
use crate::names::{INBOX, session_queue, share_queue};
use crate::wire::{self as mqtt, Hold, Status, Subscription, request::Kind as QueueRequest};

/// The most non-shared subscriptions that one session may have.
const SUBSCRIPTIONS_MAX: usize = 10_000;

/// The most shared subscriptions of a session.
const SHARES_MAX: usize = 64;

/// The most bytes of a shared subscription's name.
const SHARE_NAME_LEN_MAX: usize = 255;

/// The estimated memory of a subscription in the connection and the inbox, without its text.
const SUBSCRIPTION_BYTES: usize = 256;

/// The estimated memory of one filter of a SUBSCRIBE or an UNSUBSCRIBE in progress, without its
/// text.
const FILTER_BYTES: usize = 64;

/// What handling one filter costs without any request, in units of the session's work budget.
const FILTER_STEPS: usize = 50;

/// What a client is told when the store's memory limit for sessions is reached.
pub(super) const SESSIONS_FULL: &str =
    "the sessions have reached mqtt.user_memory_max or limits.client_memory_max";

/// The subscriptions of a connection.
#[derive(Default)]
pub(super) struct Subscriptions {
    /// The subscriptions that are not shared, by their binding keys.
    pub(super) by_key: BTreeMap<RoutingKey, Subscription>,
    /// The total length of these keys.
    key_bytes: usize,
    /// The queues that the session consumes: those of shared subscriptions, and imported ones.
    pub(super) sources: Vec<Source>,
    /// The group id of the inbox; 0 until it is used.
    pub(super) inbox: GroupId,
}

/// Whether a binding is added or removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum BindingChange {
    Bind,
    Unbind,
}

/// A queue that the session consumes: a shared subscription's, or one imported from RabbitMQ.
pub(super) struct Source {
    pub(super) hold: Hold,
    pub(super) consumer: u32,
}

/// A SUBSCRIBE or an UNSUBSCRIBE that has no answer yet.
pub(super) struct Filters {
    packet_id: u16,
    subscription_id: u32,
    pub(super) filters: Vec<(String, Options)>,
    /// The reason code of each filter that is done, for SUBACK or UNSUBACK.
    codes: Vec<Code>,
    /// The non-shared subscriptions that the packet adds or removes.
    changes: mqtt::Subscribe,
    /// For each of `changes.added`, its position in `filters`.
    positions: Vec<usize>,
    /// Why the connection ends after the answer.
    fault: Option<Fault>,
}

/// A topic filter, with the binding key and the queue name that follow from it.
struct Filter<'a> {
    text: &'a str,
    is_shared: bool,
    key: RoutingKey,
    /// The queue whose permissions the subscription needs. Only for a shared subscription does that
    /// queue have to exist.
    queue: String,
}

impl Source {
    /// The shared subscription that the queue belongs to; `None` for an imported queue.
    pub(super) fn shared(&self) -> Option<Subscription> {
        shared_subscription(&self.hold)
    }

    /// The highest QoS of the queue's messages.
    pub(super) fn qos_max(&self) -> Qos {
        match self.shared() {
            Some(shared) => shared.options.qos,
            None if self.hold.queue.ends_with('0') => Qos::AtMostOnce,
            None => Qos::AtLeastOnce,
        }
    }
}

/// The shared subscription for which a session uses a queue; `None` if it is an imported queue.
fn shared_subscription(hold: &Hold) -> Option<Subscription> {
    if hold.filter.is_empty() {
        return None;
    }
    let options = Options::from_byte(hold.options as u8)?;
    Some(Subscription {
        options,
        id: hold.subscription_id,
    })
}

impl Subscriptions {
    pub(super) fn is_empty(&self) -> bool {
        self.by_key.is_empty() && self.sources.is_empty()
    }

    /// The estimated memory, in bytes.
    pub(super) fn memory(&self) -> usize {
        self.by_key.len() * SUBSCRIPTION_BYTES + 2 * self.key_bytes
    }

    /// The queue that the consumer with this number reads.
    pub(super) fn source_of(&self, consumer: u32) -> Option<&Source> {
        self.sources
            .iter()
            .find(|source| source.consumer == consumer)
    }

    /// The position in `sources` of the queue with this name.
    fn source_position(&self, queue: &str) -> Option<usize> {
        self.sources
            .iter()
            .position(|source| source.hold.queue == queue)
    }

    /// Lists each filter with its highest QoS, for operators.
    pub(super) fn describe(&self, topics: Mapping) -> Vec<(String, u8)> {
        let mut filters = Vec::new();
        for (key, subscription) in &self.by_key {
            filters.push((topics.filter(key), subscription.options.qos as u8));
        }
        for source in &self.sources {
            if let Some(subscription) = source.shared() {
                filters.push((source.hold.filter.clone(), subscription.options.qos as u8));
            }
        }
        filters
    }

    /// The highest QoS of the subscriptions that are not shared.
    pub(super) fn qos_max(&self) -> Qos {
        self.by_key
            .values()
            .map(|known| known.options.qos)
            .max()
            .unwrap_or_default()
    }

    /// Adds or replaces a subscription that is not shared. Returns whether its filter is new.
    pub(super) fn insert(&mut self, filter: &mqtt::Filter) -> bool {
        let is_new = self
            .by_key
            .insert(
                filter.key.as_str().into(),
                Subscription::from_filter(filter),
            )
            .is_none();
        if is_new {
            self.key_bytes += filter.key.len();
        }
        is_new
    }

    fn remove(&mut self, key: &str) {
        if self.by_key.remove(key).is_some() {
            self.key_bytes -= key.len();
        }
    }
}

impl Connection {
    pub(super) fn on_subscribe(
        &mut self,
        id: u16,
        subscription_id: Option<u32>,
        filters: Vec<(String, Options)>,
    ) -> Result<(), Fault> {
        let filters = Filters::new(id, subscription_id.unwrap_or(0), filters);
        let bytes = filters.memory();
        self.start_job(Task::Subscribe(filters), bytes)
    }

    pub(super) fn on_unsubscribe(&mut self, id: u16, filters: Vec<String>) -> Result<(), Fault> {
        let filters = filters.into_iter().map(|text| (text, Options::default()));
        let filters = Filters::new(id, 0, filters.collect());
        let bytes = filters.memory();
        self.start_job(Task::Unsubscribe(filters), bytes)
    }

    /// Handles a SUBSCRIBE up to its SUBACK. Runs again from its beginning after each wait.
    pub(super) fn subscribe(
        &mut self,
        job: &mut Filters,
        progress: &mut Progress,
    ) -> Result<(), Stop> {
        let id = job.subscription_id;
        self.for_each_filter(
            job,
            progress,
            |connection, filter, options, changes, progress| {
                connection.subscribe_filter(filter, Subscription { options, id }, changes, progress)
            },
        )?;
        self.change_subscriptions(job, progress)?;
        self.await_lookups()?;

        let codes = std::mem::take(&mut job.codes);
        self.send(&Packet::SubAck(job.packet_id, codes));
        job.finish()
    }

    /// Subscribes to a shared filter, or adds another filter to `changes`. Returns the code for
    /// SUBACK, which is the granted QoS.
    fn subscribe_filter(
        &mut self,
        filter: &Filter<'_>,
        mut subscription: Subscription,
        changes: &mut mqtt::Subscribe,
        progress: &mut Progress,
    ) -> Result<Code, Stop> {
        // A mosquitto bridge must not get its own messages back, and has to retain on its side what
        // is retained here.
        if self.client.is_bridge {
            subscription.options.no_local = !filter.is_shared;
            subscription.options.retain_as_published = true;
        }
        self.check_subscription(filter, changes.added.len())?;

        if filter.is_shared {
            let granted = self.add_share(filter, subscription, progress)?;
            return Ok(Code(granted as u8));
        }
        changes.added.push(subscription.to_filter(&filter.key));
        Ok(Code(subscription.options.qos as u8))
    }

    /// Handles an UNSUBSCRIBE up to its UNSUBACK. Runs again from its beginning after each wait.
    pub(super) fn unsubscribe(
        &mut self,
        job: &mut Filters,
        progress: &mut Progress,
    ) -> Result<(), Stop> {
        self.for_each_filter(job, progress, |connection, filter, _, changes, progress| {
            connection.unsubscribe_filter(filter, changes, progress)
        })?;
        self.change_subscriptions(job, progress)?;

        let codes = std::mem::take(&mut job.codes);
        self.send(&Packet::UnsubAck(job.packet_id, codes));
        job.finish()
    }

    /// Ends a shared subscription, or adds the removal of another one to `changes`. Returns the
    /// code for UNSUBACK.
    fn unsubscribe_filter(
        &mut self,
        filter: &Filter<'_>,
        changes: &mut mqtt::Subscribe,
        progress: &mut Progress,
    ) -> Result<Code, Stop> {
        if filter.is_shared {
            return self.remove_share(filter, progress);
        }
        if !self.subscriptions.by_key.contains_key(&filter.key) {
            return Ok(Code::NO_SUBSCRIPTION);
        }
        changes.removed.push(String::from(&filter.key));
        Ok(Code::SUCCESS)
    }

    /// Runs `step` for each filter of the packet that has no reason code yet, and records the code.
    /// Stops when a filter has to wait, or the session's work budget is used up.
    fn for_each_filter(
        &mut self,
        job: &mut Filters,
        progress: &mut Progress,
        step: impl Fn(
            &mut Self,
            &Filter<'_>,
            Options,
            &mut mqtt::Subscribe,
            &mut Progress,
        ) -> Result<Code, Stop>,
    ) -> Result<(), Stop> {
        while let Some((text, options)) = job.filters.get(job.codes.len()) {
            let result = match (
                progress.failure.take(),
                self.parse_filter(text, options.qos),
            ) {
                (Some(fault), _) => Err(fault.into()),
                (None, Some(filter)) => step(self, &filter, *options, &mut job.changes, progress),
                (None, None) => Ok(Code::INVALID_FILTER),
            };
            // Records this filter's position if the step has added it to the changes.
            job.positions
                .resize(job.changes.added.len(), job.codes.len());
            match result {
                Ok(code) => job.codes.push(code),
                Err(Stop::Fault(fault))
                    if fault.code == Code::NOT_AUTHORIZED
                        && self.settings().disconnect_on_unauthorized =>
                {
                    job.codes.resize(job.filters.len(), fault.code);
                    job.fault = Some(fault);
                }
                Err(stop) => job.codes.push(self.code_for(stop)?),
            }
            *progress = Progress::new(self.session.now_ms());
            self.session.add_work(FILTER_STEPS);
            if job.codes.len() < job.filters.len() && !self.session.may_work() {
                return Err(Stop::Wait(Awaits::Time(0)));
            }
        }
        Ok(())
    }

    /// The reason code for a filter that is refused. Returns `stop` as the error if the packet has
    /// to wait, or the connection has to end.
    fn code_for(&self, stop: Stop) -> Result<Code, Stop> {
        match stop {
            // After these two faults, it is unknown which subscriptions are in force.
            Stop::Fault(fault) if !matches!(fault.code, Code::UNAVAILABLE | Code::TAKEN_OVER) => {
                let client_id = &self.client.id;
                tracing::debug!(?client_id, reason = ?fault.text, "a filter was refused");
                // A SUBACK has room for few codes.
                let is_known = matches!(fault.code, Code::NOT_AUTHORIZED | Code::QUOTA_EXCEEDED);
                Ok(if is_known {
                    fault.code
                } else {
                    Code::UNSPECIFIED
                })
            }
            stop => Err(stop),
        }
    }

    /// Puts the packet's changes of non-shared subscriptions in force on all nodes, and then in
    /// this connection. If they are refused, the added filters get an error code.
    fn change_subscriptions(
        &mut self,
        job: &mut Filters,
        progress: &mut Progress,
    ) -> Result<(), Stop> {
        if job.changes == mqtt::Subscribe::default() {
            return Ok(());
        }
        if let Err(stop) = self.request_subscriptions(&job.changes, progress) {
            let code = self.code_for(stop)?;
            job.changes = mqtt::Subscribe::default();
            for position in &job.positions {
                job.codes[*position] = code;
            }
            return Ok(());
        }

        let changes = std::mem::take(&mut job.changes);
        self.apply_subscriptions(&changes);
        Ok(())
    }

    /// Changes the connection's own list of subscriptions, and the lookups of retained messages.
    fn apply_subscriptions(&mut self, changes: &mqtt::Subscribe) {
        for key in &changes.removed {
            self.subscriptions.remove(key);
        }

        let mut new_lookups = Vec::new();
        for filter in &changes.added {
            let is_new = self.subscriptions.insert(filter);
            let subscription = Subscription::from_filter(filter);
            // The store looks up the retained messages for a persistent session.
            if !self.client.is_persistent && subscription.options.wants_retained(is_new) {
                new_lookups.push((filter.key.as_str(), subscription));
            }
        }

        let mut ended_lookups: BTreeSet<&str> = new_lookups.iter().map(|(key, _)| *key).collect();
        ended_lookups.extend(changes.removed.iter().map(String::as_str));
        self.retained
            .cancel_lookups(|key| ended_lookups.contains(key));
        for (key, subscription) in new_lookups {
            self.retained.add_lookup(key.into(), subscription);
        }
    }

    /// Sends changes of subscriptions to the store, or to the node's inbox for a clean session. The
    /// inbox is declared if it is missing.
    fn request_subscriptions(
        &mut self,
        changes: &mqtt::Subscribe,
        progress: &mut Progress,
    ) -> Result<(), Stop> {
        if let Some(fault) = progress.failure.take() {
            return Err(fault.into());
        }
        if !self.client.is_persistent && self.subscriptions.inbox == 0 {
            let Some(inbox) = self.session.inbox(INBOX) else {
                return Err(self.request(Request::DeclareInbox(INBOX), progress));
            };
            self.subscriptions.inbox = inbox.group;
        }
        let group = if self.client.is_persistent {
            self.store
        } else {
            self.subscriptions.inbox
        };
        let changes = mqtt::Subscribe {
            exchange: self.settings().exchange.clone(),
            ..changes.clone()
        };
        self.ask_to_subscribe(group, changes, progress)
    }

    /// Asks the store or the inbox with this group id to change subscriptions. Succeeds once all
    /// nodes route by them.
    pub(super) fn ask_to_subscribe(
        &mut self,
        group: GroupId,
        changes: mqtt::Subscribe,
        progress: &mut Progress,
    ) -> Result<(), Stop> {
        let answer = self.ask(group, QueueRequest::Subscribe(changes), None, progress)?;
        if answer == Status::Done.into() {
            Ok(())
        } else if answer == Status::Full.into() {
            Err(Fault::new(Code::QUOTA_EXCEEDED, SESSIONS_FULL).into())
        } else if answer == Status::Busy.into() && group == self.store {
            Err(self.pause(progress))
        } else {
            let text = "the node's inbox cannot be bound to the exchange";
            Err(Fault::new(Code::UNAVAILABLE, text).into())
        }
    }

    /// The name of the queue whose permissions a subscription with this QoS needs, as in RabbitMQ.
    fn permission_queue(&self, qos: Qos) -> String {
        let qos = if self.client.is_persistent {
            Qos::AtLeastOnce
        } else {
            qos
        };
        session_queue(&self.client.id, qos)
    }

    /// Finds the binding key and the queue name of a topic filter; `None` if it is too long.
    fn parse_filter<'a>(&self, text: &'a str, qos: Qos) -> Option<Filter<'a>> {
        let shared = split_shared(text);
        let topic_filter = shared.map_or(text, |(_, filter)| filter);
        let key = self.settings().topics.routing_key(topic_filter)?;
        let queue = match shared {
            Some((share, _)) if share.len() > SHARE_NAME_LEN_MAX => return None,
            Some((share, _)) => share_queue(share, &key),
            None => self.permission_queue(qos),
        };
        Some(Filter {
            text,
            is_shared: shared.is_some(),
            key: key.into(),
            queue,
        })
    }

    /// Checks that the user may read the queue with this name, and have it made and deleted.
    pub(super) fn check_queue(&mut self, name: &str) -> Result<(), Refusal> {
        self.session.check(Need::Queue(Access::Configure, name))?;
        self.session.check(Need::Queue(Access::Read, name))
    }

    /// Checks that the user may have all subscriptions of a session that it resumes. Another user
    /// may have made them, or its permissions may have changed.
    pub(super) fn check_subscriptions(
        &mut self,
        connected: &mqtt::Connected,
        progress: &mut Progress,
    ) -> Result<(), Refusal> {
        let exchange = self.settings().exchange.clone();
        let queue_name = session_queue(&self.client.id, Qos::AtLeastOnce);
        if !connected.subscriptions.is_empty() {
            self.check_queue(&queue_name)?;
        }

        let destination = Destination::Queue(queue_name.into());
        let bindings = self.bindings_of(&connected.holds);
        let in_store = connected
            .subscriptions
            .iter()
            .map(|filter| (&destination, filter.key.as_str()));
        let of_held_queues = bindings
            .iter()
            .map(|bind| (&bind.destination, bind.routing_key.as_str()));
        // A check may wait for the user's backend, so the job's next run skips those that have
        // passed.
        for (queue, key) in in_store
            .chain(of_held_queues)
            .skip(progress.checked as usize)
        {
            self.session.check(Need::Binding(&exchange, queue, key))?;
            progress.checked += 1;
        }
        Ok(())
    }

    /// Checks again that the user has the permissions for all subscriptions. A refusal ends the
    /// connection, because MQTT cannot tell a client that only one subscription has ended.
    pub(super) fn review_subscriptions(&mut self) -> Result<(), Refusal> {
        let exchange = self.settings().exchange.clone();
        let sources = &self.subscriptions.sources;
        let holds: Vec<Hold> = sources.iter().map(|source| source.hold.clone()).collect();
        let bindings = self.bindings_of(&holds);

        for (key, subscription) in &self.subscriptions.by_key {
            let queue = Destination::Queue(self.permission_queue(subscription.options.qos).into());
            review_binding(&mut self.session, &exchange, &queue, key)?;
        }
        for bind in &bindings {
            review_binding(
                &mut self.session,
                &exchange,
                &bind.destination,
                &bind.routing_key,
            )?;
        }
        Ok(())
    }

    /// Checks the permissions and the limits for a subscription. The packet has added `added`
    /// others so far.
    fn check_subscription(&mut self, filter: &Filter<'_>, added: usize) -> Result<(), Stop> {
        let exchange = self.settings().exchange.clone();
        self.check_queue(&filter.queue)?;
        self.session.check(Need::Binding(
            &exchange,
            &Destination::Queue(filter.queue.as_str().into()),
            &filter.key,
        ))?;
        self.session
            .catalog()
            .expect_exchange(self.session.vhost(), &exchange)
            .map_err(Refusal::from)?;

        let Subscriptions {
            by_key, sources, ..
        } = &self.subscriptions;
        let is_full = if filter.is_shared {
            sources.len() >= SHARES_MAX
                && self.subscriptions.source_position(&filter.queue).is_none()
        } else {
            by_key.len() + added >= SUBSCRIPTIONS_MAX && !by_key.contains_key(&filter.key)
        };
        if is_full {
            let text = "the session has too many subscriptions";
            return Err(Fault::new(Code::QUOTA_EXCEEDED, text).into());
        }
        Ok(())
    }

    /// Subscribes to a shared filter: records in the store that the session uses the share's queue,
    /// consumes the queue, and binds it. Returns the granted QoS once the binding is in force on
    /// all nodes.
    fn add_share(
        &mut self,
        filter: &Filter<'_>,
        mut wanted: Subscription,
        progress: &mut Progress,
    ) -> Result<Qos, Stop> {
        // QoS 2 is not granted: such a message could not go to another subscriber of the share when
        // its first one is gone.
        wanted.options.qos = wanted.options.qos.min(Qos::AtLeastOnce);
        let hold = Hold {
            queue: filter.queue.clone(),
            group: 0,
            filter: filter.text.into(),
            options: wanted.options.to_byte().into(),
            subscription_id: wanted.id,
        };
        self.hold_queue(hold, progress)?;

        let bind = Bind {
            vhost: self.session.vhost().into(),
            source: self.settings().exchange.as_str().into(),
            destination: Destination::Queue(filter.queue.as_str().into()),
            routing_key: filter.key.clone(),
            arguments: Table::new(),
            session: SessionId::SYSTEM,
        };
        // A binding that exists is asked for too: the connection that has made it may still wait
        // for the other nodes.
        let catalog = self.session.catalog();
        let exists = catalog.check_bind(&bind).map_err(Refusal::from)?.is_some();
        if exists && progress.has_bound {
            return Ok(wanted.options.qos);
        }
        progress.has_bound = true;
        Err(self.change_binding(bind, BindingChange::Bind, progress))
    }

    /// Gives a shared subscription a new queue in place of a deleted one. Returns false if `hold`
    /// is not for a shared subscription.
    pub(super) fn renew_share(
        &mut self,
        hold: &mut Hold,
        progress: &mut Progress,
    ) -> Result<bool, Stop> {
        let filter = self.parse_filter(&hold.filter, Qos::AtLeastOnce);
        let Some((filter, shared)) = filter.zip(shared_subscription(hold)) else {
            return Ok(false);
        };
        self.check_subscription(&filter, 0)?;
        self.add_share(&filter, shared, progress)?;

        let position = self.subscriptions.source_position(&filter.queue);
        let position = position.expect("a shared subscription has a source");
        *hold = self.subscriptions.sources[position].hold.clone();
        *progress = Progress::new(self.session.now_ms());
        Ok(true)
    }

    /// Ends a shared subscription: tells the store that the session no longer uses its queue, and
    /// stops consuming the queue. Returns the code for UNSUBACK.
    fn remove_share(&mut self, filter: &Filter<'_>, progress: &mut Progress) -> Result<Code, Stop> {
        let Some(position) = self.subscriptions.source_position(&filter.queue) else {
            return Ok(Code::NO_SUBSCRIPTION);
        };
        let request = QueueRequest::LetGo(filter.queue.clone());
        self.ask(self.store, request, None, progress)?;

        let source = self.subscriptions.sources.remove(position);
        self.session.detach(self.channel, source.consumer);
        Ok(Code::SUCCESS)
    }

    /// Makes sure that the queue named in `hold` exists, that the store has recorded that the
    /// session uses it, and that the session consumes it.
    fn hold_queue(&mut self, mut hold: Hold, progress: &mut Progress) -> Result<(), Stop> {
        let catalog = self.session.catalog();
        let Some(queue) = catalog.queue(self.session.vhost(), &hold.queue) else {
            return self.declare_share_queue(&hold.queue, progress);
        };
        queue
            .check_access(SessionId::SYSTEM)
            .map_err(Refusal::from)?;
        hold.group = queue.group;
        let sources = &self.subscriptions.sources;
        if sources.iter().any(|source| source.hold == hold) {
            return Ok(());
        }

        let answer = self.ask(self.store, QueueRequest::Hold(hold.clone()), None, progress)?;
        if answer == Status::Done.into() {
            self.consume(&hold)
        } else if answer == Status::PendingDeletion.into() {
            Err(self.request(Request::DeleteGroup(hold.group), progress))
        } else if answer == Status::Full.into() {
            Err(Fault::new(Code::QUOTA_EXCEEDED, SESSIONS_FULL).into())
        } else {
            Err(self.pause(progress))
        }
    }

    /// Announces a shared subscription's queue to the store, and then declares it. Always returns a
    /// `Stop`: the SUBSCRIBE's handler finds the queue when it runs again.
    fn declare_share_queue(&mut self, name: &str, progress: &mut Progress) -> Result<(), Stop> {
        let answer = self.ask(
            self.store,
            QueueRequest::Announce(name.to_owned()),
            None,
            progress,
        )?;
        if answer != Status::Done.into() {
            return Err(self.pause(progress));
        }

        // A quorum queue's delivery limit would drop the messages of a device that often loses its
        // connection.
        let mut arguments = Table::new();
        arguments.insert("x-queue-type", Kind::Classic.name());
        let new = NewQueue {
            name,
            durable: true,
            exclusive: false,
            auto_delete: false,
            arguments: &arguments,
        };
        let request = Request::DeclareQueue {
            new,
            is_counted: false,
        };
        Err(self.request(request, progress))
    }

    /// Makes sure that the session consumes the queue named in `hold`.
    pub(super) fn consume(&mut self, hold: &Hold) -> Result<(), Stop> {
        let sources = &mut self.subscriptions.sources;
        if let Some(source) = sources
            .iter_mut()
            .find(|source| source.hold.group == hold.group)
        {
            source.hold = hold.clone();
            return Ok(());
        }
        let consume = Consume {
            prefetch: self.client.window,
            ..Consume::default()
        };
        let consumer = self
            .session
            .consume(self.channel, &hold.queue, "mqtt", consume)?;
        self.subscriptions.sources.push(Source {
            hold: hold.clone(),
            consumer,
        });
        Err(Stop::Wait(Awaits::Consumer))
    }

    /// Asks the session to add or remove a binding. Returns the `Stop` by which the packet's
    /// handler waits for that.
    pub(super) fn change_binding(
        &mut self,
        bind: Bind,
        change: BindingChange,
        progress: &mut Progress,
    ) -> Stop {
        let request = Request::Bind {
            source: &bind.source,
            destination: bind.destination,
            key: &bind.routing_key,
            arguments: &bind.arguments,
            is_bound: change == BindingChange::Bind,
        };
        self.request(request, progress)
    }
}

/// Checks again that the user may read a queue, and bind it to the exchange with this key.
fn review_binding(
    session: &mut Session,
    exchange: &str,
    queue: &Destination,
    key: &str,
) -> Result<(), Refusal> {
    session.review(Need::Queue(Access::Read, queue.name()))?;
    session.review(Need::Binding(exchange, queue, key))
}

impl Filters {
    fn new(packet_id: u16, subscription_id: u32, filters: Vec<(String, Options)>) -> Self {
        Self {
            packet_id,
            subscription_id,
            filters,
            codes: Vec::new(),
            changes: mqtt::Subscribe::default(),
            positions: Vec::new(),
            fault: None,
        }
    }

    /// The estimated memory of the packet while it is in progress, in bytes.
    fn memory(&self) -> usize {
        // Each filter is there three times: as it was sent, as a change, and in a request.
        self.filters
            .iter()
            .map(|(text, _)| 3 * (FILTER_BYTES + text.len()))
            .sum()
    }

    /// The result of handling the packet once its answer is sent: a fault if the connection has to
    /// end.
    fn finish(&mut self) -> Result<(), Stop> {
        match self.fault.take() {
            Some(fault) => Err(fault.into()),
            None => Ok(()),
        }
    }
}

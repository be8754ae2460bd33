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
//! A session holds a queue in the store before it binds it, so every queue with messages is deleted
//! when its sessions end.

use std::collections::{BTreeMap, BTreeSet};

use warren_machines::metadata::{Access, Bind, Destination, Kind};
use warren_model::mqtt::topic::Mapping;
use warren_model::name::RoutingKey;
use warren_model::types::Table;
use warren_proto::record::SessionId;
use warren_session::session::consume::Consume;
use warren_session::session::topology::NewQueue;
use warren_session::session::{Need, Refusal, Request};

use super::job::{Awaits, Progress, Stop, Task};
use super::{Client, Connection};
use crate::codec::{Code, Fault, Options, Packet, Qos, split_shared};
use crate::names::{INBOX, session_queue, share_queue};
use crate::wire::{self as mqtt, Hold, Status, Subscription, request::Kind as Question};

/// The most subscriptions of a session, and the most shared ones.
const SUBSCRIPTIONS_MAX: usize = 10_000;
const SHARES_MAX: usize = 64;

/// The estimated memory of a subscription in the connection and the inbox, or of a filter in a job,
/// without its text.
const SUBSCRIPTION_BYTES: usize = 256;
const FILTER_BYTES: usize = 64;

/// The cost of a filter that needs no request, in steps of a turn's work.
const FILTER_STEPS: usize = 50;

pub(super) const SESSIONS_FULL: &str =
    "the sessions have reached mqtt.user_memory_max or limits.client_memory_max";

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
    /// What those that are not shared change, and their positions.
    changes: mqtt::Subscribe,
    positions: Vec<usize>,
    /// Why the connection ends after the answer.
    fault: Option<Fault>,
}

/// A filter as the broker names its parts.
struct Filter<'a> {
    text: &'a str,
    is_shared: bool,
    key: RoutingKey,
    /// Only a shared subscription has this queue, but all need the permissions for it.
    queue: String,
}

impl Source {
    /// `None` unless the queue is that of a shared subscription.
    pub(super) fn shared(&self) -> Option<Subscription> {
        shared_by(&self.hold)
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

fn shared_by(hold: &Hold) -> Option<Subscription> {
    let options = Options::from_byte(hold.options as u8).filter(|_| !hold.filter.is_empty())?;
    Some(Subscription {
        options,
        id: hold.subscription_id,
    })
}

impl Subscriptions {
    pub(super) fn is_empty(&self) -> bool {
        self.by_key.is_empty() && self.sources.is_empty()
    }

    pub(super) fn memory(&self) -> usize {
        self.by_key.len() * SUBSCRIPTION_BYTES + 2 * self.key_bytes
    }

    /// Each filter with its highest QoS.
    pub(super) fn describe(&self, topics: Mapping) -> Vec<(String, u8)> {
        let own = self
            .by_key
            .iter()
            .map(|(key, known)| (topics.filter(key), known.options.qos as u8));
        let shared = self
            .sources
            .iter()
            .filter_map(|it| Some((it.hold.filter.clone(), it.shared()?.options.qos as u8)));
        own.chain(shared).collect()
    }

    /// The highest QoS of those that are not shared.
    pub(super) fn qos_max(&self) -> Qos {
        self.by_key
            .values()
            .map(|known| known.options.qos)
            .max()
            .unwrap_or_default()
    }

    /// Returns whether it is new.
    pub(super) fn insert(&mut self, filter: &mqtt::Filter) -> bool {
        let is_new = self
            .by_key
            .insert(filter.key.as_str().into(), Subscription::of(filter))
            .is_none();
        self.key_bytes += if is_new { filter.key.len() } else { 0 };
        is_new
    }

    fn remove(&mut self, key: &str) {
        self.key_bytes -= self.by_key.remove(key).map_or(0, |_| key.len());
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
        self.start_job(Task::Subscribe(filters), bytes)
    }

    pub(super) fn on_unsubscribe(&mut self, id: u16, filters: Vec<String>) -> Result<(), Fault> {
        let (filters, bytes) = Filters::new(
            id,
            0,
            filters
                .into_iter()
                .map(|text| (text, Options::default()))
                .collect(),
        );
        self.start_job(Task::Unsubscribe(filters), bytes)
    }

    /// The job of a SUBSCRIBE.
    pub(super) fn subscribe(
        &mut self,
        job: &mut Filters,
        progress: &mut Progress,
    ) -> Result<(), Stop> {
        let id = job.subscription_id;
        self.for_each_filter(
            job,
            progress,
            |connection, (filter, options), changes, progress| {
                // A bridge must not get its own messages back, and has to retain on its side what
                // is retained here.
                let options = match connection.client.is_bridge {
                    true => Options {
                        no_local: !filter.is_shared,
                        retain_as_published: true,
                        ..options
                    },
                    false => options,
                };
                let subscription = Subscription { options, id };
                connection.check_subscription(filter, changes.added.len())?;
                if filter.is_shared {
                    return connection
                        .add_share(filter, subscription, progress)
                        .map(|qos| Code(qos as u8));
                }
                changes.added.push(subscription.to_filter(&filter.key));
                Ok(Code(options.qos as u8))
            },
        )?;
        self.change_subscriptions(job, progress)?;
        self.await_lookups()?;
        self.send(&Packet::SubAck(
            job.packet_id,
            std::mem::take(&mut job.codes),
        ));
        Ok(job.fault.take().map_or(Ok(()), Err)?)
    }

    /// The job of an UNSUBSCRIBE.
    pub(super) fn unsubscribe(
        &mut self,
        job: &mut Filters,
        progress: &mut Progress,
    ) -> Result<(), Stop> {
        self.for_each_filter(
            job,
            progress,
            |connection, (filter, _), changes, progress| {
                let existed = match filter.is_shared {
                    true => connection.remove_share(filter, progress)?,
                    false => connection.subscriptions.by_key.contains_key(&filter.key),
                };
                changes
                    .removed
                    .extend((existed && !filter.is_shared).then(|| String::from(&filter.key)));
                Ok(if existed {
                    Code::SUCCESS
                } else {
                    Code::NO_SUBSCRIPTION
                })
            },
        )?;
        self.change_subscriptions(job, progress)?;
        self.send(&Packet::UnsubAck(
            job.packet_id,
            std::mem::take(&mut job.codes),
        ));
        Ok(job.fault.take().map_or(Ok(()), Err)?)
    }

    /// Gives each filter its code.
    fn for_each_filter(
        &mut self,
        job: &mut Filters,
        progress: &mut Progress,
        step: impl Fn(
            &mut Self,
            (&Filter<'_>, Options),
            &mut mqtt::Subscribe,
            &mut Progress,
        ) -> Result<Code, Stop>,
    ) -> Result<(), Stop> {
        while let Some((text, options)) = job.filters.get(job.codes.len()) {
            let result = match (progress.failure.take(), self.name_filter(text, options.qos)) {
                (Some(fault), _) => Err(fault.into()),
                (None, Some(filter)) => step(self, (&filter, *options), &mut job.changes, progress),
                (None, None) => Ok(Code::INVALID_FILTER),
            };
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

    /// The code for a filter that is refused, unless the job has to wait or the connection to end.
    fn code_for(&self, stop: Stop) -> Result<Code, Stop> {
        match stop {
            // After these, nobody knows what is in force.
            Stop::Fault(fault) if !matches!(fault.code, Code::UNAVAILABLE | Code::TAKEN_OVER) => {
                tracing::debug!(client_id = ?self.client.id, reason = ?fault.text, "a filter was refused");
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

    /// Puts the changes of a packet's filters in force on all nodes, and then here.
    fn change_subscriptions(
        &mut self,
        job: &mut Filters,
        progress: &mut Progress,
    ) -> Result<(), Stop> {
        if job.changes == mqtt::Subscribe::default() {
            return Ok(());
        }
        let outcome = self.tell_subscriptions(&job.changes, progress);
        let code = outcome
            .map(|()| None)
            .or_else(|stop| self.code_for(stop).map(Some))?;
        let mqtt::Subscribe { added, removed, .. } = std::mem::take(&mut job.changes);
        if let Some(code) = code {
            job.positions.iter().for_each(|at| job.codes[*at] = code);
            return Ok(());
        }
        removed
            .iter()
            .for_each(|key| self.subscriptions.remove(key));
        let mut looked_up = Vec::new();
        for filter in &added {
            let is_new = self.subscriptions.insert(filter);
            let subscription = Subscription::of(filter);
            let handling = subscription.options.retain_handling;
            if !self.client.is_persistent && (handling == 0 || (handling == 1 && is_new)) {
                looked_up.push((filter.key.as_str(), subscription));
            }
        }
        let ended = BTreeSet::from_iter(
            looked_up
                .iter()
                .map(|(key, _)| *key)
                .chain(removed.iter().map(String::as_str)),
        );
        self.retained.cancel_lookups(|key| ended.contains(key));
        looked_up
            .into_iter()
            .for_each(|(key, subscription)| self.retained.add_lookup(key.into(), subscription));
        Ok(())
    }

    fn tell_subscriptions(
        &mut self,
        changes: &mqtt::Subscribe,
        progress: &mut Progress,
    ) -> Result<(), Stop> {
        progress.failure.take().map_or(Ok(()), Err)?;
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

    pub(super) fn ask_to_subscribe(
        &mut self,
        group: u64,
        changes: mqtt::Subscribe,
        progress: &mut Progress,
    ) -> Result<(), Stop> {
        match self.ask((group, Question::Subscribe(changes)), None, progress)? {
            done if done == Status::Done.into() => Ok(()),
            full if full == Status::Full.into() => {
                Err(Fault::new(Code::QUOTA_EXCEEDED, SESSIONS_FULL).into())
            }
            busy if busy == Status::Busy.into() && group == self.store => Err(self.pause(progress)),
            _ => Err(Fault::new(
                Code::UNAVAILABLE,
                "the node's inbox cannot be bound to the exchange",
            )
            .into()),
        }
    }

    /// `None` if the filter is too long.
    fn name_filter<'a>(&self, text: &'a str, qos: Qos) -> Option<Filter<'a>> {
        let shared = split_shared(text);
        let key = self
            .settings()
            .topics
            .routing_key(shared.map_or(text, |(_, filter)| filter))?;
        let queue = match shared {
            Some((share, _)) => Some(share_queue(share, &key)).filter(|_| share.len() <= 255)?,
            None => session_queue(
                &self.client.id,
                if self.client.is_persistent {
                    Qos::AtLeastOnce
                } else {
                    qos
                },
            ),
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
        [Access::Configure, Access::Read]
            .into_iter()
            .try_for_each(|it| self.session.check(Need::Queue(it, name)))
    }

    /// Checks that the user may have all subscriptions of a session that it resumes. Another user
    /// may have made them, or its permissions may have changed.
    pub(super) fn check_subscriptions(
        &mut self,
        connected: &mqtt::Connected,
        progress: &mut Progress,
    ) -> Result<(), Refusal> {
        let exchange = self.settings().exchange.clone();
        let own = session_queue(&self.client.id, Qos::AtLeastOnce);
        if !connected.subscriptions.is_empty() {
            self.check_queue(&own)?;
        }
        let own = Destination::Queue(own.into());
        let bindings = self.bindings(&connected.holds);
        let stored = connected
            .subscriptions
            .iter()
            .map(|filter| (&own, filter.key.as_str()));
        let all = stored.chain(
            bindings
                .iter()
                .map(|bind| (&bind.destination, bind.routing_key.as_str())),
        );
        for (queue, key) in all.skip(progress.checked as usize) {
            self.session.check(Need::Binding(&exchange, queue, key))?;
            progress.checked += 1;
        }
        Ok(())
    }

    /// Refuses if the user has lost the permission for one of its subscriptions. MQTT cannot tell a
    /// client that only that has ended.
    pub(super) fn review_subscriptions(&mut self) -> Result<(), Refusal> {
        let exchange = self.settings().exchange.clone();
        let shares = self.subscriptions.sources.iter();
        let shares = self.bindings(&Vec::from_iter(shares.map(|source| source.hold.clone())));
        let Client {
            id, is_persistent, ..
        } = &self.client;
        let session = &mut self.session;
        let own = self.subscriptions.by_key.iter().map(|(key, known)| {
            let qos = if *is_persistent {
                Qos::AtLeastOnce
            } else {
                known.options.qos
            };
            (
                Destination::Queue(session_queue(id, qos).into()),
                key.clone(),
            )
        });
        own.chain(
            shares
                .into_iter()
                .map(|bind| (bind.destination, bind.routing_key)),
        )
        .try_for_each(|(queue, key)| {
            session.review(Need::Queue(Access::Read, queue.name()))?;
            session.review(Need::Binding(&exchange, &queue, &key))
        })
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
        let is_full = match filter.is_shared {
            true => {
                sources.len() >= SHARES_MAX
                    && !sources
                        .iter()
                        .any(|source| source.hold.queue == filter.queue)
            }
            false => by_key.len() + added >= SUBSCRIPTIONS_MAX && !by_key.contains_key(&filter.key),
        };
        if is_full {
            Err(Fault::new(
                Code::QUOTA_EXCEEDED,
                "the session has too many subscriptions",
            )
            .into())
        } else {
            Ok(())
        }
    }

    /// Returns the QoS that is granted, once the binding of the share's queue is in force on all
    /// nodes.
    fn add_share(
        &mut self,
        filter: &Filter<'_>,
        mut wanted: Subscription,
        progress: &mut Progress,
    ) -> Result<Qos, Stop> {
        // A message with QoS 2 could not go to another member when its own is gone.
        wanted.options.qos = wanted.options.qos.min(Qos::AtLeastOnce);
        let options = wanted.options.to_byte().into();
        let subscription_id = wanted.id;
        let hold = Hold {
            queue: filter.queue.clone(),
            group: 0,
            filter: filter.text.into(),
            options,
            subscription_id,
        };
        self.hold(hold, progress)?;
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
        if self
            .session
            .catalog()
            .check_bind(&bind)
            .map_err(Refusal::from)?
            .is_some()
            && progress.has_bound
        {
            return Ok(wanted.options.qos);
        }
        progress.has_bound = true;
        Err(self.change_binding(bind, true, progress))
    }

    /// Gives a shared subscription a new queue in place of a deleted one. Returns false for any
    /// other hold.
    pub(super) fn renew_share(
        &mut self,
        hold: &mut Hold,
        progress: &mut Progress,
    ) -> Result<bool, Stop> {
        let filter = self.name_filter(&hold.filter, Qos::AtLeastOnce);
        let Some((filter, shared)) = filter.zip(shared_by(hold)) else {
            return Ok(false);
        };
        self.check_subscription(&filter, 0)?;
        self.add_share(&filter, shared, progress)?;
        let renewed = self
            .subscriptions
            .sources
            .iter()
            .find(|source| source.hold.queue == filter.queue);
        *hold = renewed
            .expect("a shared subscription has a source")
            .hold
            .clone();
        *progress = Progress::new(self.session.now_ms());
        Ok(true)
    }

    /// Returns whether the shared subscription has existed.
    fn remove_share(&mut self, filter: &Filter<'_>, progress: &mut Progress) -> Result<bool, Stop> {
        let Some(at) = self
            .subscriptions
            .sources
            .iter()
            .position(|source| source.hold.queue == filter.queue)
        else {
            return Ok(false);
        };
        self.ask(
            (self.store, Question::LetGo(filter.queue.clone())),
            None,
            progress,
        )?;
        self.session
            .detach(self.channel, self.subscriptions.sources.remove(at).consumer);
        Ok(true)
    }

    /// Makes sure that the queue exists, and that the session holds it in this way and consumes it.
    fn hold(&mut self, mut hold: Hold, progress: &mut Progress) -> Result<(), Stop> {
        let catalog = self.session.catalog();
        let Some(queue) = catalog.queue(self.session.vhost(), &hold.queue) else {
            if self.ask(
                (self.store, Question::Announce(hold.queue.clone())),
                None,
                progress,
            )? != Status::Done.into()
            {
                return Err(self.pause(progress));
            }
            // A quorum queue's delivery limit would drop the messages of a device that often loses
            // its connection.
            let mut arguments = Table::new();
            arguments.insert("x-queue-type", Kind::Classic.name());
            let new = NewQueue {
                name: &hold.queue,
                durable: true,
                exclusive: false,
                auto_delete: false,
                arguments: &arguments,
            };
            return Err(self.request(
                Request::DeclareQueue {
                    new,
                    is_counted: false,
                },
                progress,
            ));
        };
        queue
            .check_access(SessionId::SYSTEM)
            .map_err(Refusal::from)?;
        hold.group = queue.group;
        if self
            .subscriptions
            .sources
            .iter()
            .any(|source| source.hold == hold)
        {
            return Ok(());
        }
        match self.ask((self.store, Question::Hold(hold.clone())), None, progress)? {
            done if done == Status::Done.into() => self.consume(&hold),
            status if status == Status::PendingDeletion.into() => {
                Err(self.request(Request::DeleteGroup(hold.group), progress))
            }
            full if full == Status::Full.into() => {
                Err(Fault::new(Code::QUOTA_EXCEEDED, SESSIONS_FULL).into())
            }
            _ => Err(self.pause(progress)),
        }
    }

    /// Makes sure that the session consumes a queue that it holds.
    pub(super) fn consume(&mut self, hold: &Hold) -> Result<(), Stop> {
        if let Some(source) = self
            .subscriptions
            .sources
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

    pub(super) fn change_binding(
        &mut self,
        bind: Bind,
        is_bound: bool,
        progress: &mut Progress,
    ) -> Stop {
        let Bind {
            source,
            destination,
            routing_key: key,
            arguments,
            ..
        } = bind;
        self.request(
            Request::Bind {
                source: &source,
                destination,
                key: &key,
                arguments: &arguments,
                is_bound,
            },
            progress,
        )
    }
}

impl Filters {
    /// Also returns its estimated memory.
    fn new(packet_id: u16, subscription_id: u32, filters: Vec<(String, Options)>) -> (Self, usize) {
        // Each is there as it was sent, as a change, and as a question.
        let bytes = filters
            .iter()
            .map(|(text, _)| 3 * (FILTER_BYTES + text.len()))
            .sum();
        let (codes, changes, positions, fault) = Default::default();
        (
            Self {
                packet_id,
                subscription_id,
                filters,
                codes,
                changes,
                positions,
                fault,
            },
            bytes,
        )
    }
}

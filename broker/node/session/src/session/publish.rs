//! Publishing: finds a message's queues and sends it to them.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message as _;
use warren_directory::direct_reply::Token;
use warren_directory::statistics::RoutingOutcome;
use warren_machines::auth::{Question, Rights};
use warren_machines::client::{ChannelId, NackCause};
use warren_machines::metadata::{self, Access, Queue, Resource, Unroutable};
use warren_model::exchange::{RoutingInput, Work};
use warren_model::message::format::Head;
use warren_proto::queue::{Annotations, DeduplicationKey};
use warren_proto::record::Publish;

use super::outflow::Outflow;
use super::replies::Requester;
use super::undecided::decided;
use super::{Reason, Refusal, Session, precondition};

/// A message that a client publishes.
#[derive(Debug)]
pub struct Message<'a> {
    pub exchange: Cow<'a, str>,
    pub routing_key: Cow<'a, str>,
    pub head: Head,
    pub body: Cow<'a, [Bytes]>,
    /// The protocol tells the publisher if the message has no queue.
    pub is_mandatory: bool,
    /// The message gets no sequence number and no confirm, even in confirm mode.
    pub is_settled: bool,
}

impl Message<'_> {
    pub(super) fn body_len(&self) -> usize {
        self.body.iter().map(Bytes::len).sum()
    }

    /// The bytes of the properties and the body.
    pub fn size(&self) -> usize {
        self.head.properties.len() + self.body_len()
    }

    /// The message as queues store it, with these encoded annotations.
    #[inline]
    pub(super) fn to_publish<'a>(&'a self, annotations: &'a [u8]) -> Publish<'a> {
        let attributes = &self.head.attributes;
        Publish {
            format: self.head.format,
            persistent: attributes.persistent,
            priority: attributes.priority,
            ttl_ms: attributes.ttl_ms,
            origin: attributes.origin,
            is_moved: false,
            is_repeat: attributes.is_repeat,
            bcc: attributes.copies.as_ref().map_or(&[], |copies| &copies.bcc),
            annotations,
            exchange: self.exchange.as_bytes(),
            routing_key: self.routing_key.as_bytes(),
            properties: self.head.stored_properties(),
            body: &self.body,
        }
    }

    /// The same message, to publish it later. It shares its bytes with this one.
    pub fn to_static(&self) -> Message<'static> {
        self.with(self.head.clone(), self.body.to_vec())
    }

    /// Copies a routed message out of the read buffer, which slices would keep in memory as a
    /// whole.
    pub(super) fn detach(&self) -> Message<'static> {
        self.with(self.head.detach(), vec![self.body.concat().into()])
    }

    fn with(&self, head: Head, body: Vec<Bytes>) -> Message<'static> {
        Message {
            exchange: self.exchange.to_string().into(),
            routing_key: self.routing_key.to_string().into(),
            head,
            body: body.into(),
            is_mandatory: self.is_mandatory,
            is_settled: self.is_settled,
        }
    }
}

/// The destinations of a message.
#[derive(Clone, Debug, Default)]
pub(crate) struct Targets {
    /// Group ids of the queues that the message is routed to.
    pub(crate) groups: Arc<[u64]>,
    /// Whether a queue other than an exchange's history gets the message, at once or after a delay.
    pub(super) is_routed: bool,
    /// The message's TTL in each hidden queue of an exchange, after the queue's group id. A delayed
    /// exchange's queue keeps the message until it is due; an exchange's history queue keeps it
    /// without a time limit.
    hidden_ttls: Vec<(u64, Option<u64>)>,
    /// The de-duplication keys that exchanges have for some of the queues, after the queue's group
    /// id. Ascending.
    keys: Vec<(u64, DeduplicationKey)>,
    /// The clients that get the message, if it is a direct reply.
    pub(crate) requesters: Vec<Token>,
    /// The node's bindings may be outdated. The message goes nowhere, and is nacked.
    pub(crate) is_unknown: bool,
}

impl Targets {
    pub(crate) fn of(queues: &[Arc<Queue>], arrival: &RoutingInput<'_>) -> Self {
        let hidden = queues
            .iter()
            .filter(|queue| queue.is_delay() || queue.is_history());
        Self {
            groups: queues.iter().map(|queue| queue.group).collect(),
            is_routed: queues.iter().any(|queue| !queue.is_history()),
            hidden_ttls: hidden
                .map(|queue| (queue.group, arrival.delay_ms().filter(|_| queue.is_delay())))
                .collect(),
            keys: Vec::new(),
            requesters: Vec::new(),
            is_unknown: false,
        }
    }

    /// The queues in parts that get the same de-duplication key, or none.
    fn by_key(&self) -> impl Iterator<Item = (Option<DeduplicationKey>, Self)> {
        let mut parts: BTreeMap<Option<u64>, (Option<DeduplicationKey>, Vec<u64>)> =
            BTreeMap::new();
        for group in self.groups.iter() {
            let at = self.keys.partition_point(|(keyed, _)| keyed < group);
            let key = self
                .keys
                .get(at)
                .filter(|(keyed, _)| keyed == group)
                .map(|(_, key)| *key);
            parts
                .entry(key.map(|key| key.cache))
                .or_insert_with(|| (key, Vec::new()))
                .1
                .push(*group);
        }
        let part = |groups: Vec<u64>| Self {
            groups: groups.into(),
            hidden_ttls: self.hidden_ttls.clone(),
            ..Self::default()
        };
        parts
            .into_values()
            .map(move |(key, groups)| (key, part(groups)))
    }

    /// The TTL of the message in that queue. `own_ms` is its own TTL, which applies in all queues
    /// but those of exchanges.
    pub(crate) fn ttl_ms(&self, group: u64, own_ms: Option<u64>) -> Option<u64> {
        self.hidden_ttls
            .iter()
            .find(|(hidden, _)| *hidden == group)
            .map_or(own_ms, |(_, ttl_ms)| *ttl_ms)
    }
}

impl Session {
    /// Checks, routes and sends a message, or adds it to the open transaction. Returns false if it
    /// has no route. A publisher with credit passes its `outflow`. After [`Reason::Undecided`], the
    /// protocol keeps the message, and publishes it again at
    /// [`Event::Decided`](super::Event::Decided).
    pub fn publish(
        &mut self,
        channel: ChannelId,
        message: &Message<'_>,
        outflow: Option<&mut Outflow>,
    ) -> Result<bool, Refusal> {
        let targets = self.route_on(channel, message)?;
        if self
            .ledgers
            .get(channel)
            .is_some_and(|ledger| ledger.transaction.is_some())
        {
            return self.hold_back(channel, message, targets).map(|()| true);
        }
        let is_routed = self.send(channel, message, &targets, None);
        if let Some(outflow) = outflow {
            outflow.sent(self, &targets, message.size());
        }
        Ok(is_routed)
    }

    /// Writes a message from another queue straight into `queue`, as it is: no exchange routes it,
    /// and none of its properties is interpreted. Needs the permission that publishing to the queue
    /// by its name needs. The caller must keep the original until the confirm has arrived.
    pub(crate) fn put(
        &mut self,
        channel: ChannelId,
        queue: &str,
        message: Publish<'_>,
    ) -> Result<(), Refusal> {
        self.allow(Question::Exchange(Access::Write, ""))?;
        let group = self.catalog().expect_queue(&self.vhost, queue)?.group;
        let ledger = self.ledgers.requesting(channel);
        let number = ledger.confirms.as_mut().map(|confirms| confirms.publish(1));
        let size = message.body.iter().map(Bytes::len).sum();
        ledger.tally.publish(
            &mut self.tally,
            "",
            &[group].into(),
            size,
            RoutingOutcome::Routed(1),
            number,
        );
        let message = Publish {
            is_moved: true,
            ..message
        };
        self.queues.client(group).publish(
            &message,
            number.map(|number| (channel, number)),
            self.now_ms,
        );
        Ok(())
    }

    /// Refuses a body of `size` bytes if that is more than the configuration allows.
    #[inline]
    pub(crate) fn check_body_size(&self, size: u64) -> Result<(), Refusal> {
        let max = self.limits.message_size_max;
        if size <= max {
            return Ok(());
        }
        precondition(format!(
            "message size {size} is larger than configured max size {max}"
        ))
    }

    /// See [`Need::Publish`](super::Need::Publish).
    pub(super) fn check_target(
        &mut self,
        exchange: &str,
        routing_key: Option<&str>,
    ) -> Result<(), Refusal> {
        self.allow(Question::Exchange(Access::Write, exchange))?;
        if let Some(key) = routing_key {
            self.allow_topic(Access::Write, exchange, key)?;
            let is_gone = |token| self.find_requester(&token) == Requester::Gone;
            if exchange.is_empty() && Token::parse(key).is_none_or(is_gone) {
                self.catalog().expect_queue(&self.vhost, key)?;
            }
        }
        if !exchange.is_empty()
            && self
                .catalog()
                .expect_exchange(&self.vhost, exchange)?
                .internal
        {
            let text = format!(
                "forbidden to publish to internal {}",
                Resource::exchange(&self.vhost, exchange)
            );
            return Err(Refusal::new(Reason::Forbidden, text));
        }
        Ok(())
    }

    /// Like [`Session::route`], but a message that is to be confirmed or committed is only routed
    /// by current bindings.
    pub(crate) fn route_on(
        &mut self,
        channel: ChannelId,
        message: &Message<'_>,
    ) -> Result<Targets, Refusal> {
        let routed = self.route(message);
        if self.is_catalog_current() {
            return routed;
        }
        let is_certain = match &routed {
            // A replicated queue that is addressed by its name answers for itself. A transient one
            // does not learn that it was deleted while its node is cut off.
            Ok(to) => {
                let catalog = self.catalog();
                let is_replicated = |group: &u64| {
                    catalog
                        .queue_by_group(*group)
                        .is_some_and(|it| !it.is_transient())
                };
                let has_one_name =
                    message.exchange.is_empty() && message.head.attributes.copies.is_none();
                has_one_name && (to.groups.iter().any(is_replicated) || !to.requesters.is_empty())
            }
            Err(refusal) => refusal.reason != Reason::NotFound,
        };
        let is_answered = self.ledgers.get(channel).is_some_and(|ledger| {
            ledger.transaction.is_some() || (ledger.confirms.is_some() && !message.is_settled)
        });
        if is_certain || !is_answered {
            return routed;
        }
        match self.check_current() {
            // A client with an id repeats what has had no answer when its connection ends. No later
            // message may pass that.
            Err(refusal)
                if refusal.reason == Reason::Undecided || self.permissions.device.is_some() =>
            {
                Err(refusal)
            }
            _ => Ok(Targets {
                groups: [].into(),
                requesters: Vec::new(),
                is_unknown: true,
                ..routed.unwrap_or_default()
            }),
        }
    }

    /// Checks the user's permissions and finds the message's queues.
    pub(super) fn route(&mut self, message: &Message<'_>) -> Result<Targets, Refusal> {
        let exchange = &*message.exchange;
        self.allow(Question::Exchange(Access::Write, exchange))?;
        if let Some(user_id) = &message.head.user_id {
            self.allow_user_id(user_id)?;
        }
        let Some(copies) = &message.head.attributes.copies else {
            let requesters = super::replies::requesters(exchange, &[&message.routing_key]);
            if !requesters.is_empty() || super::replies::is_reply(exchange, &message.routing_key) {
                return Ok(Targets {
                    requesters,
                    ..Targets::default()
                });
            }
            return self.route_by_key(message);
        };
        // Each key of CC and BCC costs a permission check and a lookup.
        self.work += copies.routing_keys.len() as u32;
        let keys = copies.all_keys(&message.routing_key);
        // A backend is asked for all keys in one wait.
        let mut undecided = Ok(());
        for key in &keys {
            let result = self.allow_topic(Access::Write, exchange, key);
            if decided(result.clone())?.is_none() {
                undecided = result;
            }
        }
        undecided?;
        let targets = self.route_by(message, &keys, true)?;
        let requesters = super::replies::requesters(exchange, &keys);
        let len = message.head.stored_properties().len() + message.body_len();
        self.check_reply_copies(len, requesters.len())?;
        Ok(Targets {
            requesters,
            ..targets
        })
    }

    /// Removes the queues that were deleted since a message was routed, which would never confirm
    /// it. Returns whether there were any.
    pub(crate) fn drop_deleted(&mut self, targets: &mut Targets) -> bool {
        let catalog = self.catalog();
        let exists = |group: &u64| catalog.has_queue(*group);
        let has_deleted = !targets.groups.iter().all(exists);
        if has_deleted {
            targets.groups = targets.groups.iter().copied().filter(exists).collect();
        }
        has_deleted
    }

    /// Routes a message with one routing key, from the cache if possible.
    fn route_by_key(&mut self, message: &Message<'_>) -> Result<Targets, Refusal> {
        let exchange = &*message.exchange;
        let routing_key = &*message.routing_key;
        let cached = self.routes.get(exchange, routing_key);
        // A token's scopes have allowed every cached route, because a new token clears the cache.
        if cached.is_none() || !matches!(self.principal.rights, Rights::Scopes(_)) {
            self.allow_topic(Access::Write, exchange, routing_key)?;
        }
        if let Some(groups) = cached {
            return Ok(Targets {
                is_routed: !groups.is_empty(),
                groups,
                ..Targets::default()
            });
        }
        let catalog = self.catalog();
        let is_cacheable =
            !self
                .routes
                .depends_on_more_than_key(&catalog, &self.vhost, exchange, &mut self.work);
        let targets = self.route_by(message, &[routing_key], !is_cacheable)?;
        if is_cacheable {
            self.routes
                .insert(exchange, routing_key, Arc::clone(&targets.groups));
        }
        Ok(targets)
    }

    /// Without `uses_properties`, only the keys matter.
    fn route_by(
        &mut self,
        message: &Message<'_>,
        keys: &[&str],
        uses_properties: bool,
    ) -> Result<Targets, Refusal> {
        let catalog = self.catalog();
        let exchange = &*message.exchange;
        if catalog
            .exchange(&self.vhost, exchange)
            .is_some_and(|exchange| exchange.internal)
            && !self.is_event_source
        {
            let resource = Resource::exchange(&self.vhost, exchange);
            let text = format!("cannot publish to internal {resource}");
            return Err(Refusal::new(Reason::Forbidden, text));
        }
        let (properties, headers) = if uses_properties {
            message.head.for_routing(&message.body, &mut self.work)
        } else {
            Default::default()
        };
        let arrival = RoutingInput {
            routing_keys: keys,
            headers: headers.as_ref(),
            properties: &properties,
            draw: self.random_number(),
            work: Work::default(),
            node: self.id.node,
        };
        let mut keys = Vec::new();
        let routed = catalog.route_with_keys(&self.vhost, exchange, &arrival, &mut keys);
        self.work += arrival.work.steps();
        match routed {
            Ok(mut queues) => {
                queues.retain(|queue| !self.ended_queues.contains(&queue.group));
                keys.sort_by_key(|(group, key)| (*group, key.cache));
                Ok(Targets {
                    keys,
                    ..Targets::of(&queues, &arrival)
                })
            }
            Err(Unroutable::NoExchange) => {
                Err(metadata::Refusal::NoExchange(Resource::exchange(&self.vhost, exchange)).into())
            }
            Err(error @ Unroutable::TooMuchWork) => {
                precondition(format!("message cannot be routed: {error}"))
            }
            Err(error @ Unroutable::ExchangeFailed) => {
                let text = format!("message cannot be routed: {error}");
                Err(Refusal::new(Reason::InternalError, text))
            }
        }
    }

    /// What the broker adds to a message that arrives, encoded.
    #[inline]
    pub(super) fn annotations(&self, message: &Message<'_>) -> Vec<u8> {
        let mut annotations = self
            .limits
            .interceptors
            .incoming(self.limits.wall_ms, &self.limits.node_name);
        if let Some(note) = message.head.attributes.note.as_deref() {
            // Encoded messages that follow each other are decoded as one.
            annotations.extend(
                Annotations {
                    note: Some(note.clone()),
                    ..Annotations::default()
                }
                .encode_to_vec(),
            );
        }
        annotations
    }

    /// Sends a message to its queues and requesters, and returns false if it has no route. A commit
    /// passes the `number` under which the queues confirm it. In confirm mode, that is the
    /// channel's next sequence number.
    pub(crate) fn send(
        &mut self,
        channel: ChannelId,
        message: &Message<'_>,
        targets: &Targets,
        number: Option<u64>,
    ) -> bool {
        let groups = &targets.groups;
        if self.is_traced {
            self.trace_publish(channel, message, groups);
        }
        let annotations = self.annotations(message);
        let publish = message.to_publish(&annotations);
        let is_routed = self.send_replies(&publish, &targets.requesters)
            || targets.is_routed
            || targets.is_unknown;
        let outcome = match is_routed {
            true => RoutingOutcome::Routed(groups.len()),
            false if message.is_mandatory => RoutingOutcome::Returned,
            false => RoutingOutcome::Dropped,
        };
        let Some(ledger) = self.ledgers.get(channel) else {
            return false;
        };
        let confirms = ledger.confirms.as_mut().filter(|_| !message.is_settled);
        let tag = confirms.map(|confirms| match targets.is_unknown {
            true => confirms.publish_refused(NackCause::Unavailable(metadata::GROUP)),
            false => confirms.publish(groups.len() as u32),
        });
        ledger.tally.publish(
            &mut self.tally,
            &message.exchange,
            groups,
            message.body_len(),
            outcome,
            tag,
        );
        // The size of a socket read bounds the bytes that a turn sends to one queue. Copies for
        // several multiply them.
        let confirm = number.or(tag).map(|number| (channel, number));
        let is_copied = groups.len() > 1;
        if targets.keys.is_empty() {
            self.send_to_queues(publish, targets, confirm, is_copied);
            return is_routed;
        }
        for (deduplication, part) in targets.by_key() {
            let key = Annotations {
                deduplication,
                ..Annotations::default()
            }
            .encode_to_vec();
            self.send_to_queues(
                message.to_publish(&[&annotations[..], &key].concat()),
                &part,
                confirm,
                is_copied,
            );
        }
        is_routed
    }
}

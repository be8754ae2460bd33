//! Publishing: finds a message's queues and sends it to them.

use std::sync::Arc;

use bytes::Bytes;
use prost::Message as _;
use warren_core::amqp10::convert::to_properties;
use warren_core::amqp10::sections::Sections;
use warren_core::exchange::{RoutingInput, Work};
use warren_core::message::{MessageAttributes, body_of};
use warren_core::metadata::{self, Access, Queue, Resource, Unroutable};
use warren_core::model::{Properties, PropertySummary, Table};
use warren_core::queue::client::ChannelId;
use warren_proto::queue::Annotations;
use warren_proto::record::{Format, Publish};

use super::deferred::{DeferredPublish, HiddenQueueTtls, OwnedPublish};
use super::replies::Requester;
use super::{BatchSender, Event, Reason, Refusal, Session};
use crate::direct_reply::Token;

/// A message that a client publishes.
#[derive(Clone, Copy)]
pub struct Message<'a> {
    /// Says how the properties and the body are encoded. An AMQP 1.0 body is in one part.
    pub format: Format,
    pub exchange: &'a str,
    pub routing_key: &'a str,
    pub properties: &'a Bytes,
    /// The properties that the broker interprets.
    pub attributes: &'a MessageAttributes,
    pub body: &'a [Bytes],
}

impl Message<'_> {
    /// The properties to store: without the BCC header, which consumers must not see.
    fn stored_properties(&self) -> &Bytes {
        match &self.attributes.copies {
            Some(copies) => &copies.properties,
            None => self.properties,
        }
    }

    fn decoded_properties(&self) -> Properties {
        match self.format {
            Format::Amqp091 => Properties::decode(self.stored_properties()).unwrap_or_default(),
            Format::Amqp10 => to_properties(&Sections::of(self.properties, self.body.first().map_or(&[], |body| body))),
        }
    }
}

/// The destinations of a message.
#[derive(Debug, Default)]
pub struct Targets {
    /// Group ids of the queues that the message is routed to.
    pub(crate) groups: Arc<[u64]>,
    /// Whether a queue other than an exchange's history gets the message, at once or after a delay.
    is_routed: bool,
    hidden_ttls: HiddenQueueTtls,
    /// The clients that get the message, if it is a direct reply.
    pub(crate) requesters: Vec<Token>,
}

impl Targets {
    /// Number of queues that have to confirm the message.
    #[inline]
    pub fn queue_count(&self) -> u32 {
        u32::try_from(self.groups.len()).unwrap_or(u32::MAX)
    }

    /// The memory of a routed message of `len` bytes that is kept for later. Each requester gets a copy at once.
    pub fn cost(&self, len: usize) -> usize {
        len * self.requesters.len().max(1) + size_of_val(&*self.groups)
    }
}

/// The result of sending a message.
#[derive(Clone, Copy, Debug)]
pub struct Sent {
    /// Whether a queue or requester gets the message. If not, a mandatory message is returned to its publisher.
    pub is_routed: bool,
    /// The message is too large to be sent to all its queues at once. The channel must not send further messages until
    /// [`Event::Sent`].
    pub is_waiting: bool,
}

impl Session {
    /// Refuses a body of `size` bytes if that is more than the configuration allows.
    #[inline]
    pub fn check_body_size(&self, size: u64) -> Result<(), Refusal> {
        let max = self.limits.message_size_max;
        if size <= max {
            return Ok(());
        }
        let text = format!("message size {size} is larger than configured max size {max}");
        Err(Refusal::new(Reason::PreconditionFailed, text))
    }

    /// Refuses unless the user can publish with this exchange and routing key. For the default exchange, the queue must
    /// exist, and its group id is returned.
    pub fn check_target(&mut self, exchange: &str, routing_key: &str) -> Result<Option<u64>, Refusal> {
        self.allow(Access::Write, "exchange", exchange)?;
        self.allow_topic(Access::Write, exchange, routing_key)?;
        let catalog = self.catalog();
        if exchange.is_empty()
            && Token::parse(routing_key).is_some_and(|token| self.find_requester(&token) != Requester::Gone)
        {
            Ok(None)
        } else if exchange.is_empty() {
            Ok(Some(catalog.expect_queue(&self.vhost, routing_key)?.group))
        } else {
            self.check_exchange(exchange).map(|()| None)
        }
    }

    /// The part of [`Session::check_target`] that does not depend on the routing key.
    pub fn check_exchange(&mut self, exchange: &str) -> Result<(), Refusal> {
        self.allow(Access::Write, "exchange", exchange)?;
        if !exchange.is_empty() && self.catalog().expect_exchange(&self.vhost, exchange)?.internal {
            let text = format!("forbidden to publish to internal {}", Resource::exchange(&self.vhost, exchange));
            return Err(Refusal::new(Reason::Forbidden, text));
        }
        Ok(())
    }

    /// Checks the user's permissions and finds the message's queues.
    pub fn route(&mut self, message: &Message<'_>, summary: &PropertySummary) -> Result<Targets, Refusal> {
        let exchange = message.exchange;
        self.allow(Access::Write, "exchange", exchange)?;
        if let Some(user_id) = &summary.user_id {
            self.allow_user_id(user_id)?;
        }
        self.allow_topic(Access::Write, exchange, message.routing_key)?;
        let Some(copies) = &message.attributes.copies else {
            let requesters = super::replies::requesters(exchange, &[message.routing_key]);
            if !requesters.is_empty() || super::replies::is_reply(exchange, message.routing_key) {
                return Ok(Targets { requesters, ..Targets::default() });
            }
            return self.route_by_key(message, summary);
        };
        // Each key of CC and BCC costs a permission check and a lookup.
        self.work += copies.routing_keys.len() as u32;
        for key in &copies.routing_keys {
            self.allow_topic(Access::Write, exchange, key)?;
        }
        let keys = copies.all_keys(message.routing_key);
        let targets = self.route_by(message, &keys, Some(summary))?;
        let requesters = super::replies::requesters(exchange, &keys);
        let len = message.stored_properties().len() + message.body.iter().map(Bytes::len).sum::<usize>();
        self.check_reply_copies(len, requesters.len())?;
        Ok(Targets { requesters, ..targets })
    }

    /// Removes the queues that were deleted since a message was routed, which would never confirm it. Returns whether
    /// there were any.
    pub fn drop_deleted(&mut self, targets: &mut Targets) -> bool {
        let catalog = self.catalog();
        let exists = |group: &u64| catalog.queue_by_group(*group).is_some();
        let has_deleted = !targets.groups.iter().all(exists);
        if has_deleted {
            targets.groups = targets.groups.iter().copied().filter(exists).collect();
        }
        has_deleted
    }

    /// Routes a message with one routing key, from the cache if possible.
    fn route_by_key(&mut self, message: &Message<'_>, summary: &PropertySummary) -> Result<Targets, Refusal> {
        let (exchange, routing_key) = (message.exchange, message.routing_key);
        if let Some(groups) = self.routes.get(exchange, routing_key) {
            return Ok(Targets { is_routed: !groups.is_empty(), groups, ..Targets::default() });
        }
        let catalog = self.catalog();
        let is_cacheable = !self.routes.depends_on_more_than_key(&catalog, &self.vhost, exchange, &mut self.work);
        let targets = self.route_by(message, &[routing_key], (!is_cacheable).then_some(summary))?;
        if is_cacheable {
            self.routes.insert(exchange, routing_key, Arc::clone(&targets.groups));
        }
        Ok(targets)
    }

    /// Without a `summary`, only the keys matter.
    fn route_by(
        &mut self,
        message: &Message<'_>,
        routing_keys: &[&str],
        summary: Option<&PropertySummary>,
    ) -> Result<Targets, Refusal> {
        let catalog = self.catalog();
        let exchange = message.exchange;
        if catalog.exchange(&self.vhost, exchange).is_some_and(|exchange| exchange.internal) {
            let resource = Resource::exchange(&self.vhost, exchange);
            let text = format!("cannot publish to internal {resource}");
            return Err(Refusal::new(Reason::Forbidden, text));
        }
        let converted;
        let (properties, headers) = if message.format == Format::Amqp091 || summary.is_none() {
            // Malformed headers were refused when the properties were read.
            let headers = summary.and_then(|summary| Table::decode(summary.headers.as_ref()?).ok());
            (message.properties, headers)
        } else {
            let mut properties = message.decoded_properties();
            let headers = properties.headers.take();
            self.work += headers.as_ref().map_or(0, Table::count_values) as u32;
            converted = properties.to_bytes();
            (&converted, headers)
        };
        let arrival = RoutingInput {
            routing_keys,
            headers: headers.as_ref(),
            properties,
            draw: self.random_number(),
            work: Work::default(),
            node: self.id.node,
        };
        let routed = catalog.route(&self.vhost, exchange, &arrival);
        self.work += arrival.work.steps();
        match routed {
            Ok(mut queues) => {
                queues.retain(|queue| !self.ended_queues.contains(&queue.group));
                let hidden = queues.iter().filter(|queue| queue.is_hidden());
                let ttl_ms = |queue: &Queue| arrival.delay_ms().filter(|_| queue.is_delay());
                Ok(Targets {
                    groups: queues.iter().map(|queue| queue.group).collect(),
                    is_routed: queues.iter().any(|queue| !queue.is_history()),
                    hidden_ttls: HiddenQueueTtls::new(hidden.map(|queue| (queue.group, ttl_ms(queue)))),
                    requesters: Vec::new(),
                })
            }
            Err(Unroutable::NoExchange) => {
                Err(metadata::Refusal::NoExchange(Resource::exchange(&self.vhost, exchange)).into())
            }
            Err(error @ Unroutable::TooMuchWork) => {
                let text = format!("message cannot be routed: {error}");
                Err(Refusal::new(Reason::PreconditionFailed, text))
            }
            Err(error @ Unroutable::ExchangeFailed) => {
                let text = format!("message cannot be routed: {error}");
                Err(Refusal::new(Reason::InternalError, text))
            }
        }
    }

    /// Sends a message to its queues and requesters. Each queue confirms it with the sequence number `confirm`.
    pub(super) fn send(
        &mut self,
        channel: ChannelId,
        message: &Message<'_>,
        targets: &Targets,
        confirm: Option<u64>,
    ) -> Sent {
        if self.is_traced {
            self.trace_message(channel, message, targets);
        }
        let attributes = message.attributes;
        let mut annotations = self.limits.interceptors.incoming(self.limits.wall_ms, &self.limits.node_name);
        if let Some(note) = attributes.note.as_deref() {
            // Encoded messages that follow each other are decoded as one.
            annotations.extend(Annotations { note: Some(note.clone()), ..Annotations::default() }.encode_to_vec());
        }
        let mut publish = Publish {
            format: message.format,
            persistent: attributes.persistent,
            priority: attributes.priority,
            ttl_ms: attributes.ttl_ms,
            origin: attributes.origin,
            is_moved: false,
            is_repeat: attributes.is_repeat,
            bcc: attributes.copies.as_ref().map_or(&[], |copies| &copies.bcc),
            annotations: &annotations,
            exchange: message.exchange.as_bytes(),
            routing_key: message.routing_key.as_bytes(),
            properties: message.stored_properties(),
            body: message.body,
        };
        let is_replied = self.send_replies(&publish, &targets.requesters);
        let mut sent = Sent { is_routed: targets.is_routed || is_replied, is_waiting: false };
        let groups = &targets.groups;
        if groups.is_empty() {
            return sent;
        }
        let broadcast = self.queues.next_broadcast(&publish, groups.len());
        // The size of a socket read bounds the bytes that a turn sends to one queue. Copies for several queues multiply
        // those bytes, so they are checked against the limit on unapplied bytes here.
        let is_large = groups.len() > 1 && {
            self.copied_bytes += publish.payload_len() * groups.len();
            self.queues.unapplied_bytes() + self.copied_bytes > self.limits.unapplied_bytes_max
        };
        // Messages of a transaction must reach a queue in order, so those after a waiting message wait too.
        if is_large || self.has_deferred_publish(channel) {
            self.defer_publish(DeferredPublish {
                channel,
                confirm,
                groups: Arc::clone(groups),
                done: 0,
                broadcast,
                hidden_ttls: targets.hidden_ttls.clone(),
                message: OwnedPublish::of(&publish),
            });
            sent.is_waiting = true;
            return sent;
        }
        let confirm = confirm.map(|number| (channel, number));
        let now_ms = self.now_ms;
        self.work += u32::try_from(groups.len()).unwrap_or(u32::MAX);
        for group in groups.iter() {
            publish.ttl_ms = targets.hidden_ttls.ttl_ms(*group, attributes.ttl_ms);
            self.queues.client(*group).publish_copy(&publish, broadcast, confirm, now_ms);
        }
        sent
    }

    /// Sends waiting batches to the queues' leaders. Then sends deferred copies of large messages and requests for
    /// exchange histories, up to the session's limit on unapplied bytes.
    pub(super) fn flush(&mut self, sender: &mut impl BatchSender) {
        let (max, now_ms, unwritten) = (self.limits.unapplied_bytes_max, self.now_ms, self.backlog());
        self.queues.flush(unwritten, now_ms, sender);
        self.copied_bytes = 0;
        while let Some(deferred) = self.deferred_publishes.front_mut()
            && self.queues.unapplied_bytes() < max
        {
            let mut publish = deferred.message.as_publish();
            let own_ttl_ms = publish.ttl_ms;
            // Send at least one copy, or a message larger than `unapplied_bytes_max` would never be sent.
            let room = max - self.queues.unapplied_bytes();
            let count = (room / publish.payload_len()).max(1);
            let end = deferred.groups.len().min(deferred.done + count);
            let confirm = deferred.confirm.map(|number| (deferred.channel, number));
            for group in &deferred.groups[deferred.done..end] {
                publish.ttl_ms = deferred.hidden_ttls.ttl_ms(*group, own_ttl_ms);
                self.queues.client(*group).publish_copy(&publish, deferred.broadcast, confirm, now_ms);
            }
            deferred.done = end;
            if end == deferred.groups.len()
                && let Some(DeferredPublish { channel, message, .. }) = self.deferred_publishes.pop_front()
            {
                self.deferred_bytes -= message.as_publish().payload_len();
                if !self.has_deferred_publish(channel) {
                    self.events.push_back(Event::Sent(channel));
                }
            }
            self.history_rounds.progress_ms = now_ms;
            // Flush now, so that `unapplied_bytes` includes the copies that were just added.
            self.queues.flush(unwritten, now_ms, sender);
        }
        if self.start_history_round() {
            self.queues.flush(unwritten, now_ms, sender);
        }
        self.continue_ending();
    }

    #[cold]
    fn trace_message(&mut self, channel: ChannelId, message: &Message<'_>, targets: &Targets) {
        let copies = message.attributes.copies.as_ref();
        let mut keys = vec![message.routing_key];
        keys.extend(copies.iter().flat_map(|copies| &copies.routing_keys).map(String::as_str));
        let to = (message.exchange, keys.as_slice());
        let body: Vec<Bytes> = message.body.iter().map(|part| body_of(message.format, part.clone())).collect();
        self.trace_publish(channel, to, message.decoded_properties(), &body, &targets.groups);
    }
}

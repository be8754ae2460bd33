//! Publishing: finds a message's queues and sends it to them.
//!
//! A *group id* identifies a queue in the cluster. A *hidden queue* is one that the broker uses for
//! itself, and that clients cannot see. A delayed exchange and an `x-recent-history` exchange each
//! keep their messages in one. A *requester* is a client that waits for direct replies (RabbitMQ's
//! direct reply-to).

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message as _;
use warren_cluster::GroupId;
use warren_directory::direct_reply::Token;
use warren_directory::statistics::RoutingOutcome;
use warren_machines::auth::{PermissionCheck, PermissionSource};
use warren_machines::client::{ChannelId, NackCause};
use warren_machines::metadata::{self, Access, Queue, Resource, Unroutable};
use warren_model::exchange::{RoutingCost, RoutingInput};
use warren_model::message::CarbonCopies;
use warren_model::message::format::MessageHead;
use warren_proto::queue::{Annotations, DeduplicationKey};
use warren_proto::record::Publish;

use super::outflow::CreditEstimator;
use super::replies::{self, RequesterLocation};
use super::{Reason, Refusal, Session, precondition_failed};

/// A message that a client publishes.
#[derive(Debug)]
pub struct Message<'a> {
    pub exchange: Cow<'a, str>,
    pub routing_key: Cow<'a, str>,
    pub head: MessageHead,
    pub body: Cow<'a, [Bytes]>,
    /// Whether the protocol tells the publisher if the message has no queue.
    pub is_mandatory: bool,
    /// Whether the publisher wants no confirm. The message then gets no sequence number, even in
    /// confirm mode.
    pub is_presettled: bool,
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
            is_possible_duplicate: attributes.is_possible_duplicate,
            bcc: attributes
                .carbon_copies
                .as_ref()
                .map_or(&[], |copies| &copies.encoded_bcc_keys),
            annotations,
            exchange: self.exchange.as_bytes(),
            routing_key: self.routing_key.as_bytes(),
            properties: self.head.stored_properties(),
            body: &self.body,
        }
    }

    /// A copy of the message that borrows nothing, to publish it later. It shares its bytes with
    /// this one.
    pub fn to_owned_message(&self) -> Message<'static> {
        self.with_content(self.head.clone(), self.body.to_vec())
    }

    /// Copies a routed message out of the socket's read buffer. Slices of that buffer would keep
    /// all of it in memory.
    pub(super) fn deep_copy(&self) -> Message<'static> {
        self.with_content(self.head.detach(), vec![self.body.concat().into()])
    }

    /// A message with this one's address and flags, and the given head and body.
    fn with_content(&self, head: MessageHead, body: Vec<Bytes>) -> Message<'static> {
        Message {
            exchange: self.exchange.to_string().into(),
            routing_key: self.routing_key.to_string().into(),
            head,
            body: body.into(),
            is_mandatory: self.is_mandatory,
            is_presettled: self.is_presettled,
        }
    }
}

/// The destinations of a message.
#[derive(Clone, Debug, Default)]
pub(crate) struct RouteTargets {
    /// Group ids of the queues that the message is routed to.
    pub(crate) groups: Arc<[GroupId]>,
    /// Whether any queue gets the message, at once or after a delay. The history queue of an
    /// `x-recent-history` exchange does not count.
    pub(super) is_routed: bool,
    /// Pairs of a group id and the message's TTL there, for the target queues that belong to
    /// exchanges. A delayed exchange's queue keeps the message until it is due; the queue of an
    /// `x-recent-history` exchange keeps it without a time limit.
    hidden_queue_ttls: Vec<(GroupId, Option<u64>)>,
    /// Pairs of a group id and the message's de-duplication key there, for the queues that were
    /// reached through a de-duplicating exchange. Ascending by group id.
    deduplication_keys: Vec<(GroupId, DeduplicationKey)>,
    /// The clients that get the message, if it is a direct reply.
    pub(crate) reply_requesters: Vec<Token>,
    /// Whether the route is unknown, because this node's bindings may be outdated. The message then
    /// goes nowhere, and is nacked.
    pub(crate) is_route_unknown: bool,
}

/// A subset of a message's target queues that all get the same de-duplication key, or no key.
struct DeduplicationGroup {
    key: Option<DeduplicationKey>,
    groups: Vec<GroupId>,
}

/// What the exchanges may look at to route a message.
#[derive(Clone, Copy)]
enum RoutingBasis {
    /// Only the routing keys matter, so the properties need not be decoded.
    Keys,
    KeysAndProperties,
}

impl RouteTargets {
    /// The targets of a message that `input` has routed to these queues.
    pub(crate) fn from_queues(queues: &[Arc<Queue>], input: &RoutingInput<'_>) -> Self {
        let mut hidden_queue_ttls = Vec::new();
        for queue in queues {
            if queue.is_delay_queue() {
                hidden_queue_ttls.push((queue.group, input.delay_ms()));
            } else if queue.is_history_queue() {
                hidden_queue_ttls.push((queue.group, None));
            }
        }
        Self {
            groups: queues.iter().map(|queue| queue.group).collect(),
            is_routed: queues.iter().any(|queue| !queue.is_history_queue()),
            hidden_queue_ttls,
            deduplication_keys: Vec::new(),
            reply_requesters: Vec::new(),
            is_route_unknown: false,
        }
    }

    /// The de-duplication key that the message has in this queue.
    fn deduplication_key(&self, group: GroupId) -> Option<DeduplicationKey> {
        let position = self
            .deduplication_keys
            .partition_point(|(other, _)| *other < group);
        let (found, key) = self.deduplication_keys.get(position)?;
        (*found == group).then_some(*key)
    }

    /// Splits the queues into parts that get the same de-duplication key, or none.
    fn split_by_deduplication_key(&self) -> impl Iterator<Item = (Option<DeduplicationKey>, Self)> {
        let mut by_cache: BTreeMap<Option<u64>, DeduplicationGroup> = BTreeMap::new();
        for &group in self.groups.iter() {
            let key = self.deduplication_key(group);
            let cache = key.map(|key| key.cache);
            let part = by_cache.entry(cache).or_insert_with(|| DeduplicationGroup {
                key,
                groups: Vec::new(),
            });
            part.groups.push(group);
        }

        by_cache.into_values().map(|part| {
            let targets = Self {
                groups: part.groups.into(),
                hidden_queue_ttls: self.hidden_queue_ttls.clone(),
                ..Self::default()
            };
            (part.key, targets)
        })
    }

    /// The TTL of the message in the queue with this group id. `message_ttl_ms` is the TTL that its
    /// publisher has set, which applies in all queues but the hidden ones of exchanges.
    pub(crate) fn ttl_in_queue_ms(
        &self,
        group: GroupId,
        message_ttl_ms: Option<u64>,
    ) -> Option<u64> {
        match self
            .hidden_queue_ttls
            .iter()
            .find(|(hidden, _)| *hidden == group)
        {
            Some((_, ttl_ms)) => *ttl_ms,
            None => message_ttl_ms,
        }
    }
}

impl Session {
    /// Checks, routes and sends a message, or adds it to the open transaction. Returns false if the
    /// message has no route. For a publisher with credit, such as an AMQP 1.0 link, the message is
    /// recorded in `outflow`.
    ///
    /// # Errors
    ///
    /// The user lacks a permission, the exchange does not exist or cannot route the message, or the
    /// transaction is full. After [`Reason::AuthorizationPending`], the protocol keeps the message,
    /// and publishes it again at [`Event::RetryChecks`](super::Event::RetryChecks).
    pub fn publish(
        &mut self,
        channel: ChannelId,
        message: &Message<'_>,
        credit_estimator: Option<&mut CreditEstimator>,
    ) -> Result<bool, Refusal> {
        let targets = self.route_for_channel(channel, message)?;

        let ledger = self.ledgers.get_mut(channel);
        if ledger.is_some_and(|ledger| ledger.transaction.is_some()) {
            self.add_to_transaction(channel, message, targets)?;
            // An unroutable message is only returned at the commit.
            return Ok(true);
        }

        let is_routed = self.send_routed_message(channel, message, &targets, None);
        if let Some(outflow) = credit_estimator {
            outflow.on_message_sent(self, &targets, message.size());
        }
        Ok(is_routed)
    }

    /// Refuses a body of `size` bytes if that is more than the configuration allows.
    #[inline]
    pub(crate) fn check_body_size(&self, size: u64) -> Result<(), Refusal> {
        let max = self.limits.message_size_max;
        if size <= max {
            return Ok(());
        }
        precondition_failed(format!(
            "message size {size} is larger than configured max size {max}"
        ))
    }

    /// Refuses unless the user may publish to this exchange, with this routing key if it is known.
    /// The exchange must exist and not be internal. For the default exchange, the key must name an
    /// existing queue, or a client that waits for direct replies.
    pub(super) fn check_publish_target(
        &mut self,
        exchange: &str,
        routing_key: Option<&str>,
    ) -> Result<(), Refusal> {
        self.authorize(PermissionCheck::Exchange(Access::Write, exchange))?;
        if let Some(key) = routing_key {
            self.authorize_topic(Access::Write, exchange, key)?;
        }

        if exchange.is_empty() {
            let Some(key) = routing_key else {
                return Ok(());
            };
            let names_requester = match Token::parse(key) {
                Some(token) => self.find_requester(&token) != RequesterLocation::Gone,
                None => false,
            };
            if !names_requester {
                self.catalog().require_queue(&self.vhost, key)?;
            }
            return Ok(());
        }

        if self
            .catalog()
            .require_exchange(&self.vhost, exchange)?
            .internal
        {
            let resource = Resource::exchange(&self.vhost, exchange);
            let text = format!("forbidden to publish to internal {resource}");
            return Err(Refusal::new(Reason::Forbidden, text));
        }
        Ok(())
    }

    /// Checks the user's permissions and finds the queues of a message on this channel.
    ///
    /// A message that is to be confirmed or committed is only routed by current bindings. While
    /// this node's bindings may be outdated, the message waits. After a timeout it goes nowhere and
    /// is nacked.
    pub(crate) fn route_for_channel(
        &mut self,
        channel: ChannelId,
        message: &Message<'_>,
    ) -> Result<RouteTargets, Refusal> {
        let routed = self.route(message);
        if self.is_catalog_current() {
            return routed;
        }

        let is_certain = match &routed {
            Ok(targets) => self.is_route_independent_of_bindings(message, targets),
            Err(refusal) => refusal.reason != Reason::NotFound,
        };
        let needs_answer = self.ledgers.get_mut(channel).is_some_and(|ledger| {
            ledger.transaction.is_some() || (ledger.confirms.is_some() && !message.is_presettled)
        });
        if is_certain || !needs_answer {
            return routed;
        }

        if let Err(refusal) = self.check_catalog_current() {
            // A client with a client id, as in MQTT, repeats its unanswered publishes after it has
            // reconnected. No later message may overtake those, so such a client is refused instead
            // of nacked.
            let has_client_id = self.permissions.device.is_some();
            if refusal.reason == Reason::AuthorizationPending || has_client_id {
                return Err(refusal);
            }
        }
        Ok(RouteTargets {
            groups: [].into(),
            reply_requesters: Vec::new(),
            is_route_unknown: true,
            ..routed.unwrap_or_default()
        })
    }

    /// Whether a route is safe to use even if this node's metadata are outdated. That holds if the
    /// message goes through the default exchange to one direct reply-to name or to one replicated
    /// queue. A replicated queue knows itself whether it still exists, whereas a transient queue
    /// does not learn of its deletion while its node is cut off.
    fn is_route_independent_of_bindings(
        &mut self,
        message: &Message<'_>,
        targets: &RouteTargets,
    ) -> bool {
        let catalog = self.catalog();
        let is_replicated = |group: &GroupId| {
            catalog
                .queue_by_group(*group)
                .is_some_and(|queue| !queue.is_transient())
        };
        let has_one_name =
            message.exchange.is_empty() && message.head.attributes.carbon_copies.is_none();
        has_one_name
            && (targets.groups.iter().any(is_replicated) || !targets.reply_requesters.is_empty())
    }

    /// Checks the user's permissions and finds the message's queues, by this node's current
    /// snapshot of the metadata.
    pub(super) fn route(&mut self, message: &Message<'_>) -> Result<RouteTargets, Refusal> {
        let exchange = &*message.exchange;
        self.authorize(PermissionCheck::Exchange(Access::Write, exchange))?;
        if let Some(user_id) = &message.head.user_id {
            self.authorize_user_id(user_id)?;
        }
        if let Some(copies) = &message.head.attributes.carbon_copies {
            return self.route_with_cc_keys(message, copies);
        }

        let reply_requesters = replies::parse_requester_tokens(exchange, &[&message.routing_key]);
        if !reply_requesters.is_empty() || replies::is_direct_reply(exchange, &message.routing_key)
        {
            return Ok(RouteTargets {
                reply_requesters,
                ..RouteTargets::default()
            });
        }
        self.route_by_key(message)
    }

    /// Routes a message that has further routing keys in its headers CC and BCC.
    fn route_with_cc_keys(
        &mut self,
        message: &Message<'_>,
        copies: &CarbonCopies,
    ) -> Result<RouteTargets, Refusal> {
        let exchange = &*message.exchange;
        // Each key costs a permission check and a lookup.
        self.turn_work_steps += copies.routing_keys.len() as u32;
        let keys = copies.all_routing_keys(&message.routing_key);

        // Continue after a check that is pending, so that the backend is asked for all keys during
        // one wait.
        let mut undecided = None;
        for key in &keys {
            match self.authorize_topic(Access::Write, exchange, key) {
                Ok(()) => {}
                Err(refusal) if refusal.reason == Reason::AuthorizationPending => {
                    undecided = Some(refusal)
                }
                Err(refusal) => return Err(refusal),
            }
        }
        if let Some(refusal) = undecided {
            return Err(refusal);
        }

        let targets = self.route_by_bindings(message, &keys, RoutingBasis::KeysAndProperties)?;
        let reply_requesters = replies::parse_requester_tokens(exchange, &keys);
        let len = message.head.stored_properties().len() + message.body_len();
        self.check_reply_fanout_size(len, reply_requesters.len())?;
        Ok(RouteTargets {
            reply_requesters,
            ..targets
        })
    }

    /// Removes from `targets` the queues that were deleted since the message was routed. They would
    /// never confirm it.
    pub(crate) fn drop_deleted_queues(&mut self, targets: &mut RouteTargets) {
        let catalog = self.catalog();
        let exists = |group: &GroupId| catalog.has_queue(*group);
        if !targets.groups.iter().all(exists) {
            targets.groups = targets.groups.iter().copied().filter(exists).collect();
        }
    }

    /// Routes a message with one routing key, from the cache if possible.
    fn route_by_key(&mut self, message: &Message<'_>) -> Result<RouteTargets, Refusal> {
        let exchange = &*message.exchange;
        let routing_key = &*message.routing_key;
        let cached = self.route_cache.get(exchange, routing_key);

        // A token's scopes have allowed every cached route, because a new token clears the cache.
        let is_allowed_by_token =
            cached.is_some() && matches!(self.principal.rights, PermissionSource::Scopes(_));
        if !is_allowed_by_token {
            self.authorize_topic(Access::Write, exchange, routing_key)?;
        }
        if let Some(groups) = cached {
            return Ok(RouteTargets {
                is_routed: !groups.is_empty(),
                groups,
                ..RouteTargets::default()
            });
        }

        let catalog = self.catalog();
        let needs_properties = self.route_cache.depends_on_more_than_key(
            &catalog,
            &self.vhost,
            exchange,
            &mut self.turn_work_steps,
        );
        if needs_properties {
            return self.route_by_bindings(
                message,
                &[routing_key],
                RoutingBasis::KeysAndProperties,
            );
        }
        let targets = self.route_by_bindings(message, &[routing_key], RoutingBasis::Keys)?;
        self.route_cache
            .insert(exchange, routing_key, Arc::clone(&targets.groups));
        Ok(targets)
    }

    /// Finds a message's queues by following the bindings of its exchange, without the cache.
    fn route_by_bindings(
        &mut self,
        message: &Message<'_>,
        routing_keys: &[&str],
        basis: RoutingBasis,
    ) -> Result<RouteTargets, Refusal> {
        let catalog = self.catalog();
        let exchange = &*message.exchange;
        let is_internal = catalog
            .exchange(&self.vhost, exchange)
            .is_some_and(|exchange| exchange.internal);
        if is_internal && !self.is_event_source {
            let resource = Resource::exchange(&self.vhost, exchange);
            let text = format!("cannot publish to internal {resource}");
            return Err(Refusal::new(Reason::Forbidden, text));
        }

        let (properties, headers) = match basis {
            RoutingBasis::Keys => Default::default(),
            RoutingBasis::KeysAndProperties => message
                .head
                .routing_properties_and_headers(&message.body, &mut self.turn_work_steps),
        };
        let input = RoutingInput {
            routing_keys,
            headers: headers.as_ref(),
            properties: &properties,
            random_number: self.random_number(),
            cost: RoutingCost::default(),
            routing_node: self.id.node,
        };
        let mut deduplication_keys = Vec::new();
        let routed = catalog.route_with_deduplication_keys(
            &self.vhost,
            exchange,
            &input,
            &mut deduplication_keys,
        );
        self.turn_work_steps += input.cost.steps_and_comparisons();

        match routed {
            Ok(mut queues) => {
                queues.retain(|queue| !self.deleted_queues.contains(&queue.group));
                deduplication_keys.sort_by_key(|(group, key)| (*group, key.cache));
                Ok(RouteTargets {
                    deduplication_keys,
                    ..RouteTargets::from_queues(&queues, &input)
                })
            }
            Err(Unroutable::NoExchange) => {
                Err(metadata::Refusal::NoExchange(Resource::exchange(&self.vhost, exchange)).into())
            }
            Err(error @ Unroutable::TooMuchWork) => {
                precondition_failed(format!("message cannot be routed: {error}"))
            }
            Err(error @ Unroutable::ExchangeFailed) => {
                let text = format!("message cannot be routed: {error}");
                Err(Refusal::new(Reason::InternalError, text))
            }
        }
    }

    /// The encoded annotations that the broker adds to an incoming message.
    #[inline]
    pub(super) fn encode_annotations(&self, message: &Message<'_>) -> Vec<u8> {
        let limits = &self.limits;
        let mut encoded = limits
            .interceptors
            .encode_arrival_annotations(limits.wall_clock_ms, &limits.node_name);
        if let Some(note) = message.head.attributes.bridge_note.as_deref() {
            let with_note = Annotations {
                note: Some(note.clone()),
                ..Annotations::default()
            };
            // Protobuf decodes concatenated encodings as one merged message, so appending is
            // enough.
            encoded.extend(with_note.encode_to_vec());
        }
        encoded
    }

    /// Sends a routed message to its queues, and to its requesters if it is a direct reply. Counts
    /// it for confirms and statistics. Returns whether it has a route.
    ///
    /// The queues confirm the message under `commit_number` if it is part of a transaction, and
    /// under the channel's next sequence number in confirm mode.
    pub(crate) fn send_routed_message(
        &mut self,
        channel: ChannelId,
        message: &Message<'_>,
        targets: &RouteTargets,
        commit_number: Option<u64>,
    ) -> bool {
        let groups = &targets.groups;
        if self.is_traced {
            self.trace_publish(channel, message, groups);
        }
        let annotations = self.encode_annotations(message);
        let publish = message.to_publish(&annotations);

        let has_requester = self.send_direct_replies(&publish, &targets.reply_requesters);
        let is_routed = has_requester || targets.is_routed || targets.is_route_unknown;
        let outcome = if is_routed {
            RoutingOutcome::Routed(groups.len())
        } else if message.is_mandatory {
            RoutingOutcome::Returned
        } else {
            RoutingOutcome::Dropped
        };

        let Some(ledger) = self.ledgers.get_mut(channel) else {
            return false;
        };
        let tag = match &mut ledger.confirms {
            None => None,
            Some(_) if message.is_presettled => None,
            Some(confirms) if targets.is_route_unknown => {
                Some(confirms.add_refused_publish(NackCause::Unavailable(metadata::GROUP_ID)))
            }
            Some(confirms) => Some(confirms.add_publish(groups.len() as u32)),
        };
        let size = message.body_len();
        ledger.statistics.count_publish(
            &mut self.statistics,
            &message.exchange,
            groups,
            size,
            outcome,
            tag,
        );

        let confirm = commit_number.or(tag).map(|number| (channel, number));
        // What a turn sends to one queue is bounded by the size of a socket read. Copies for
        // several queues multiply that, so they may have to be deferred.
        let is_copied = groups.len() > 1;
        if targets.deduplication_keys.is_empty() {
            self.send_to_queues(publish, targets, confirm, is_copied);
            return is_routed;
        }
        for (deduplication, part) in targets.split_by_deduplication_key() {
            let key = Annotations {
                deduplication,
                ..Annotations::default()
            };
            let with_key = [&annotations[..], &key.encode_to_vec()].concat();
            self.send_to_queues(message.to_publish(&with_key), &part, confirm, is_copied);
        }
        is_routed
    }
}

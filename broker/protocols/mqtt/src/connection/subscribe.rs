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
//! with messages is deleted when its sessions end. The handler of a pending packet runs again from
//! its beginning after each answer.

use std::collections::{BTreeMap, BTreeSet};

use warren_cluster::GroupId;
use warren_machines::metadata::{Access, Bind, Destination, Kind};
use warren_model::mqtt::topic::Mapping;
use warren_model::name::RoutingKey;
use warren_model::types::Table;
use warren_proto::record::SessionId;
use warren_session::session::consume::ConsumeOptions;
use warren_session::session::topology::QueueDeclaration;
use warren_session::session::{Refusal, Request, RequiredPermission, Session};

use super::Connection;
use super::pending_packet::{Interruption, PacketState, StepProgress, WaitReason};
use crate::codec::{MqttError, Packet, Qos, ReasonCode, SubscriptionOptions, split_shared_filter};
use crate::names::{INBOX_NAME_PREFIX, session_queue_name, shared_queue_name};
use crate::wire::{self as mqtt, Hold, Status, Subscription, request::Kind as QueueRequest};

/// The most non-shared subscriptions that one session may have.
const SUBSCRIPTIONS_MAX: usize = 10_000;

/// The most shared subscriptions of a session.
const SHARED_SUBSCRIPTIONS_MAX: usize = 64;

/// The most bytes of a shared subscription's name.
const SHARE_NAME_LEN_MAX: usize = 255;

/// The estimated memory of a subscription in the connection and the inbox, without its text.
const SUBSCRIPTION_MEMORY_BYTES: usize = 256;

/// The estimated memory of one filter of a SUBSCRIBE or an UNSUBSCRIBE in progress, without its
/// text.
const PENDING_FILTER_MEMORY_BYTES: usize = 64;

/// What handling one filter costs without any request, in units of the session's work budget.
const WORK_UNITS_PER_FILTER: usize = 50;

/// What a client is told when the store's memory limit for sessions is reached.
pub(super) const SESSION_MEMORY_FULL_TEXT: &str =
    "the sessions have reached mqtt.user_memory_max or limits.client_memory_max";

/// The subscriptions of a connection.
#[derive(Default)]
pub(super) struct Subscriptions {
    /// The subscriptions that are not shared, by their binding keys.
    pub(super) by_binding_key: BTreeMap<RoutingKey, Subscription>,
    /// The total length of these keys.
    binding_key_bytes: usize,
    /// The queues that the session consumes: those of shared subscriptions, and imported ones.
    pub(super) consumed_queues: Vec<ConsumedQueue>,
    /// The group id of the inbox; 0 until it is used.
    pub(super) inbox_group: GroupId,
}

/// Whether a binding is added or removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum BindingChange {
    Bind,
    Unbind,
}

/// A queue that the session consumes: a shared subscription's, or one imported from RabbitMQ.
pub(super) struct ConsumedQueue {
    pub(super) hold: Hold,
    pub(super) consumer: u32,
}

/// A SUBSCRIBE or an UNSUBSCRIBE that has no answer yet.
pub(super) struct PendingFilterPacket {
    packet_id: u16,
    subscription_id: u32,
    pub(super) filters: Vec<(String, SubscriptionOptions)>,
    /// The reason code of each filter that is done, for SUBACK or UNSUBACK.
    reason_codes: Vec<ReasonCode>,
    /// The non-shared subscriptions that the packet adds or removes.
    changes: mqtt::Subscribe,
    /// For each of `changes.added`, its position in `filters`.
    added_filter_positions: Vec<usize>,
    /// The error with which the connection is closed after the packet is answered, if any.
    closing_error: Option<MqttError>,
}

/// A topic filter, with the binding key and the queue name that follow from it.
struct ParsedFilter<'a> {
    text: &'a str,
    is_shared: bool,
    binding_key: RoutingKey,
    /// The queue whose permissions the subscription needs. Only for a shared subscription does that
    /// queue have to exist.
    queue_name: String,
}

impl ConsumedQueue {
    /// The shared subscription that the queue belongs to; `None` for an imported queue.
    pub(super) fn shared_subscription(&self) -> Option<Subscription> {
        shared_subscription(&self.hold)
    }

    /// The highest QoS of the queue's messages.
    pub(super) fn qos_max(&self) -> Qos {
        match self.shared_subscription() {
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
    let options = SubscriptionOptions::from_byte(hold.options as u8)?;
    Some(Subscription {
        options,
        id: hold.subscription_id,
    })
}

impl Subscriptions {
    pub(super) fn is_empty(&self) -> bool {
        self.by_binding_key.is_empty() && self.consumed_queues.is_empty()
    }

    /// The estimated memory, in bytes.
    pub(super) fn memory_bytes(&self) -> usize {
        self.by_binding_key.len() * SUBSCRIPTION_MEMORY_BYTES + 2 * self.binding_key_bytes
    }

    /// The queue that the consumer with this number reads.
    pub(super) fn queue_of_consumer(&self, consumer: u32) -> Option<&ConsumedQueue> {
        self.consumed_queues
            .iter()
            .find(|source| source.consumer == consumer)
    }

    /// The position in `sources` of the queue with this name.
    fn consumed_queue_position(&self, queue: &str) -> Option<usize> {
        self.consumed_queues
            .iter()
            .position(|source| source.hold.queue == queue)
    }

    /// Lists each filter with its highest QoS, for operators.
    pub(super) fn list_filters(&self, topics: Mapping) -> Vec<(String, u8)> {
        let mut filters = Vec::new();
        for (key, subscription) in &self.by_binding_key {
            filters.push((topics.to_topic_filter(key), subscription.options.qos as u8));
        }
        for source in &self.consumed_queues {
            if let Some(subscription) = source.shared_subscription() {
                filters.push((source.hold.filter.clone(), subscription.options.qos as u8));
            }
        }
        filters
    }

    /// The highest QoS of the subscriptions that are not shared.
    pub(super) fn qos_max(&self) -> Qos {
        self.by_binding_key
            .values()
            .map(|known| known.options.qos)
            .max()
            .unwrap_or_default()
    }

    /// Adds or replaces a subscription that is not shared. Returns whether its filter is new.
    pub(super) fn insert(&mut self, filter: &mqtt::Filter) -> bool {
        let is_new = self
            .by_binding_key
            .insert(
                filter.key.as_str().into(),
                Subscription::from_filter(filter),
            )
            .is_none();
        if is_new {
            self.binding_key_bytes += filter.key.len();
        }
        is_new
    }

    fn remove(&mut self, key: &str) {
        if self.by_binding_key.remove(key).is_some() {
            self.binding_key_bytes -= key.len();
        }
    }
}

impl Connection {
    pub(super) fn on_subscribe(
        &mut self,
        id: u16,
        subscription_id: Option<u32>,
        filters: Vec<(String, SubscriptionOptions)>,
    ) -> Result<(), MqttError> {
        let filters = PendingFilterPacket::new(id, subscription_id.unwrap_or(0), filters);
        let bytes = filters.memory_bytes();
        self.start_packet_handler(PacketState::Subscribe(filters), bytes)
    }

    pub(super) fn on_unsubscribe(
        &mut self,
        id: u16,
        filters: Vec<String>,
    ) -> Result<(), MqttError> {
        let filters = filters
            .into_iter()
            .map(|text| (text, SubscriptionOptions::default()));
        let filters = PendingFilterPacket::new(id, 0, filters.collect());
        let bytes = filters.memory_bytes();
        self.start_packet_handler(PacketState::Unsubscribe(filters), bytes)
    }

    /// Handles a SUBSCRIBE up to its SUBACK. Runs again from its beginning after each wait.
    pub(super) fn continue_subscribe(
        &mut self,
        packet: &mut PendingFilterPacket,
        progress: &mut StepProgress,
    ) -> Result<(), Interruption> {
        let id = packet.subscription_id;
        self.for_each_filter(
            packet,
            progress,
            |connection, filter, options, changes, progress| {
                connection.subscribe_filter(filter, Subscription { options, id }, changes, progress)
            },
        )?;
        self.change_subscriptions(packet, progress)?;
        self.await_lookup_end_numbers()?;

        let codes = std::mem::take(&mut packet.reason_codes);
        self.send(&Packet::SubAck(packet.packet_id, codes));
        packet.take_closing_error()
    }

    /// Subscribes to a shared filter, or adds another filter to `changes`. Returns the code for
    /// SUBACK, which is the granted QoS.
    fn subscribe_filter(
        &mut self,
        filter: &ParsedFilter<'_>,
        mut subscription: Subscription,
        changes: &mut mqtt::Subscribe,
        progress: &mut StepProgress,
    ) -> Result<ReasonCode, Interruption> {
        // A mosquitto bridge must not get its own messages back, and has to retain on its side what
        // is retained here.
        if self.client.is_mosquitto_bridge {
            subscription.options.no_local = !filter.is_shared;
            subscription.options.retain_as_published = true;
        }
        self.check_subscription_allowed(filter, changes.added.len())?;

        if filter.is_shared {
            let granted = self.add_shared_subscription(filter, subscription, progress)?;
            return Ok(ReasonCode(granted as u8));
        }
        changes
            .added
            .push(subscription.to_filter(&filter.binding_key));
        Ok(ReasonCode(subscription.options.qos as u8))
    }

    /// Handles an UNSUBSCRIBE up to its UNSUBACK. Runs again from its beginning after each wait.
    pub(super) fn continue_unsubscribe(
        &mut self,
        packet: &mut PendingFilterPacket,
        progress: &mut StepProgress,
    ) -> Result<(), Interruption> {
        self.for_each_filter(
            packet,
            progress,
            |connection, filter, _, changes, progress| {
                connection.unsubscribe_filter(filter, changes, progress)
            },
        )?;
        self.change_subscriptions(packet, progress)?;

        let codes = std::mem::take(&mut packet.reason_codes);
        self.send(&Packet::UnsubAck(packet.packet_id, codes));
        packet.take_closing_error()
    }

    /// Ends a shared subscription, or adds the removal of another one to `changes`. Returns the
    /// code for UNSUBACK.
    fn unsubscribe_filter(
        &mut self,
        filter: &ParsedFilter<'_>,
        changes: &mut mqtt::Subscribe,
        progress: &mut StepProgress,
    ) -> Result<ReasonCode, Interruption> {
        if filter.is_shared {
            return self.remove_shared_subscription(filter, progress);
        }
        if !self
            .subscriptions
            .by_binding_key
            .contains_key(&filter.binding_key)
        {
            return Ok(ReasonCode::NO_SUBSCRIPTION);
        }
        changes.removed.push(String::from(&filter.binding_key));
        Ok(ReasonCode::SUCCESS)
    }

    /// Runs `step` for each filter of the packet that has no reason code yet, and records the code.
    /// Stops when a filter has to wait, or the session's work budget is used up.
    fn for_each_filter(
        &mut self,
        packet: &mut PendingFilterPacket,
        progress: &mut StepProgress,
        step: impl Fn(
            &mut Self,
            &ParsedFilter<'_>,
            SubscriptionOptions,
            &mut mqtt::Subscribe,
            &mut StepProgress,
        ) -> Result<ReasonCode, Interruption>,
    ) -> Result<(), Interruption> {
        while let Some((text, options)) = packet.filters.get(packet.reason_codes.len()) {
            let result = match (
                progress.last_request_error.take(),
                self.parse_filter(text, options.qos),
            ) {
                (Some(error), _) => Err(error.into()),
                (None, Some(filter)) => {
                    step(self, &filter, *options, &mut packet.changes, progress)
                }
                (None, None) => Ok(ReasonCode::INVALID_FILTER),
            };
            // Records this filter's position if the step has added it to the changes.
            packet
                .added_filter_positions
                .resize(packet.changes.added.len(), packet.reason_codes.len());
            match result {
                Ok(code) => packet.reason_codes.push(code),
                Err(Interruption::Failed(error))
                    if error.code == ReasonCode::NOT_AUTHORIZED
                        && self.settings().disconnect_on_unauthorized =>
                {
                    packet.reason_codes.resize(packet.filters.len(), error.code);
                    packet.closing_error = Some(error);
                }
                Err(stop) => packet.reason_codes.push(self.refused_filter_code(stop)?),
            }
            *progress = StepProgress::new(self.session.now_ms());
            self.session.add_work_steps(WORK_UNITS_PER_FILTER);
            if packet.reason_codes.len() < packet.filters.len()
                && !self.session.may_execute_frames()
            {
                return Err(Interruption::Wait(WaitReason::Time(0)));
            }
        }
        Ok(())
    }

    /// The reason code for a filter that is refused. Returns `stop` as the error if the packet has
    /// to wait, or the connection has to end.
    fn refused_filter_code(&self, stop: Interruption) -> Result<ReasonCode, Interruption> {
        match stop {
            // After these two errors, it is unknown which subscriptions are in force.
            Interruption::Failed(error)
                if !matches!(error.code, ReasonCode::UNAVAILABLE | ReasonCode::TAKEN_OVER) =>
            {
                self.session
                    .log_error("a subscription was refused", &error.text);
                // The standard allows only a few reason codes in a SUBACK.
                let is_known = matches!(
                    error.code,
                    ReasonCode::NOT_AUTHORIZED | ReasonCode::QUOTA_EXCEEDED
                );
                Ok(if is_known {
                    error.code
                } else {
                    ReasonCode::UNSPECIFIED
                })
            }
            stop => Err(stop),
        }
    }

    /// Puts the packet's changes of non-shared subscriptions in force on all nodes, and then in
    /// this connection. If they are refused, the added filters get an error code.
    fn change_subscriptions(
        &mut self,
        packet: &mut PendingFilterPacket,
        progress: &mut StepProgress,
    ) -> Result<(), Interruption> {
        if packet.changes == mqtt::Subscribe::default() {
            return Ok(());
        }
        if let Err(stop) = self.request_subscription_changes(&packet.changes, progress) {
            let code = self.refused_filter_code(stop)?;
            packet.changes = mqtt::Subscribe::default();
            for position in &packet.added_filter_positions {
                packet.reason_codes[*position] = code;
            }
            return Ok(());
        }

        let changes = std::mem::take(&mut packet.changes);
        self.apply_subscriptions_locally(&changes);
        Ok(())
    }

    /// Changes the connection's own list of subscriptions, and the lookups of retained messages.
    fn apply_subscriptions_locally(&mut self, changes: &mqtt::Subscribe) {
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
    fn request_subscription_changes(
        &mut self,
        changes: &mqtt::Subscribe,
        progress: &mut StepProgress,
    ) -> Result<(), Interruption> {
        if let Some(error) = progress.last_request_error.take() {
            return Err(error.into());
        }
        if !self.client.is_persistent && self.subscriptions.inbox_group == GroupId::NONE {
            let Some(inbox) = self.session.inbox(INBOX_NAME_PREFIX) else {
                return Err(
                    self.request_and_wait(Request::DeclareInbox(INBOX_NAME_PREFIX), progress)
                );
            };
            self.subscriptions.inbox_group = inbox.group;
        }
        let group = if self.client.is_persistent {
            self.store_group
        } else {
            self.subscriptions.inbox_group
        };
        let changes = mqtt::Subscribe {
            exchange: self.settings().exchange.clone(),
            ..changes.clone()
        };
        self.send_subscribe_request(group, changes, progress)
    }

    /// Asks the store or the inbox with this group id to change subscriptions. Succeeds once all
    /// nodes route by them.
    pub(super) fn send_subscribe_request(
        &mut self,
        group: GroupId,
        changes: mqtt::Subscribe,
        progress: &mut StepProgress,
    ) -> Result<(), Interruption> {
        let answer = self.ask_queue(group, QueueRequest::Subscribe(changes), None, progress)?;
        if answer == Status::Done.into() {
            Ok(())
        } else if answer == Status::Full.into() {
            Err(MqttError::new(ReasonCode::QUOTA_EXCEEDED, SESSION_MEMORY_FULL_TEXT).into())
        } else if answer == Status::Busy.into() && group == self.store_group {
            Err(self.retry_after_backoff(progress))
        } else {
            let text = "the node's inbox cannot be bound to the exchange";
            Err(MqttError::new(ReasonCode::UNAVAILABLE, text).into())
        }
    }

    /// The name of the queue whose permissions a subscription with this QoS needs, as in RabbitMQ.
    fn permission_queue_name(&self, qos: Qos) -> String {
        let qos = if self.client.is_persistent {
            Qos::AtLeastOnce
        } else {
            qos
        };
        session_queue_name(&self.client.id, qos)
    }

    /// Finds the binding key and the queue name of a topic filter; `None` if it is too long.
    fn parse_filter<'a>(&self, text: &'a str, qos: Qos) -> Option<ParsedFilter<'a>> {
        let shared = split_shared_filter(text);
        let topic_filter = shared.map_or(text, |(_, filter)| filter);
        let key = self.settings().topics.to_routing_key(topic_filter)?;
        let queue_name = match shared {
            Some((share, _)) if share.len() > SHARE_NAME_LEN_MAX => return None,
            Some((share, _)) => shared_queue_name(share, &key),
            None => self.permission_queue_name(qos),
        };
        Some(ParsedFilter {
            text,
            is_shared: shared.is_some(),
            binding_key: key.into(),
            queue_name,
        })
    }

    /// Checks that the user may read the queue with this name, and have it made and deleted.
    pub(super) fn check_queue_permissions(&mut self, name: &str) -> Result<(), Refusal> {
        self.session
            .check_permission(RequiredPermission::Queue(Access::Configure, name))?;
        self.session
            .check_permission(RequiredPermission::Queue(Access::Read, name))
    }

    /// Checks that the user may have all subscriptions of a session that it resumes. Another user
    /// may have made them, or its permissions may have changed.
    pub(super) fn check_resumed_subscription_permissions(
        &mut self,
        connected: &mqtt::Connected,
        progress: &mut StepProgress,
    ) -> Result<(), Refusal> {
        let exchange = self.settings().exchange.clone();
        let queue_name = session_queue_name(&self.client.id, Qos::AtLeastOnce);
        if !connected.subscriptions.is_empty() {
            self.check_queue_permissions(&queue_name)?;
        }

        let destination = Destination::Queue(queue_name.into());
        let bindings = self.mqtt_bindings_of_queues(&connected.holds);
        let in_store = connected
            .subscriptions
            .iter()
            .map(|filter| (&destination, filter.key.as_str()));
        let of_held_queues = bindings
            .iter()
            .map(|bind| (&bind.destination, bind.routing_key.as_str()));
        // A check may wait for the user's backend, so the handler's next run skips those that have
        // passed.
        for (queue, key) in in_store
            .chain(of_held_queues)
            .skip(progress.check_cursor as usize)
        {
            self.session
                .check_permission(RequiredPermission::Binding(&exchange, queue, key))?;
            progress.check_cursor += 1;
        }
        Ok(())
    }

    /// Checks again that the user has the permissions for all subscriptions. A refusal ends the
    /// connection, because MQTT cannot tell a client that only one subscription has ended.
    pub(super) fn recheck_subscription_permissions(&mut self) -> Result<(), Refusal> {
        let exchange = self.settings().exchange.clone();
        let sources = &self.subscriptions.consumed_queues;
        let holds: Vec<Hold> = sources.iter().map(|source| source.hold.clone()).collect();
        let bindings = self.mqtt_bindings_of_queues(&holds);

        for (key, subscription) in &self.subscriptions.by_binding_key {
            let queue =
                Destination::Queue(self.permission_queue_name(subscription.options.qos).into());
            recheck_binding_permissions(&mut self.session, &exchange, &queue, key)?;
        }
        for bind in &bindings {
            recheck_binding_permissions(
                &mut self.session,
                &exchange,
                &bind.destination,
                &bind.routing_key,
            )?;
        }
        Ok(())
    }

    /// Checks the permissions and the limits for a subscription. `added_count` is the number of
    /// subscriptions that the same packet has added so far.
    fn check_subscription_allowed(
        &mut self,
        filter: &ParsedFilter<'_>,
        added_count: usize,
    ) -> Result<(), Interruption> {
        let exchange = self.settings().exchange.clone();
        self.check_queue_permissions(&filter.queue_name)?;
        self.session.check_permission(RequiredPermission::Binding(
            &exchange,
            &Destination::Queue(filter.queue_name.as_str().into()),
            &filter.binding_key,
        ))?;
        self.session
            .catalog()
            .require_exchange(self.session.vhost(), &exchange)
            .map_err(Refusal::from)?;

        let Subscriptions {
            by_binding_key,
            consumed_queues,
            ..
        } = &self.subscriptions;
        let is_full = if filter.is_shared {
            consumed_queues.len() >= SHARED_SUBSCRIPTIONS_MAX
                && self
                    .subscriptions
                    .consumed_queue_position(&filter.queue_name)
                    .is_none()
        } else {
            by_binding_key.len() + added_count >= SUBSCRIPTIONS_MAX
                && !by_binding_key.contains_key(&filter.binding_key)
        };
        if is_full {
            let text = "the session has too many subscriptions";
            return Err(MqttError::new(ReasonCode::QUOTA_EXCEEDED, text).into());
        }
        Ok(())
    }

    /// Subscribes to a shared filter: records in the store that the session uses the share's queue,
    /// consumes the queue, and binds it. Returns the granted QoS once the binding is in force on
    /// all nodes.
    fn add_shared_subscription(
        &mut self,
        filter: &ParsedFilter<'_>,
        mut subscription: Subscription,
        progress: &mut StepProgress,
    ) -> Result<Qos, Interruption> {
        // QoS 2 is not granted: such a message could not go to another subscriber of the share when
        // its first one is gone.
        subscription.options.qos = subscription.options.qos.min(Qos::AtLeastOnce);
        let hold = Hold {
            queue: filter.queue_name.clone(),
            group: 0,
            filter: filter.text.into(),
            options: subscription.options.to_byte().into(),
            subscription_id: subscription.id,
        };
        self.hold_and_consume_queue(hold, progress)?;

        let bind = Bind {
            vhost: self.session.vhost().into(),
            source: self.settings().exchange.as_str().into(),
            destination: Destination::Queue(filter.queue_name.as_str().into()),
            routing_key: filter.binding_key.clone(),
            arguments: Table::new(),
            session: SessionId::SYSTEM,
        };
        // Request the binding even if it exists: the connection that has made it may still be
        // waiting for the other nodes to apply it.
        let catalog = self.session.catalog();
        let exists = catalog.check_bind(&bind).map_err(Refusal::from)?.is_some();
        if exists && progress.has_requested_binding {
            return Ok(subscription.options.qos);
        }
        progress.has_requested_binding = true;
        Err(self.change_binding(bind, BindingChange::Bind, progress))
    }

    /// Gives a shared subscription a new queue in place of a deleted one. Returns false if `hold`
    /// is not for a shared subscription.
    pub(super) fn recreate_shared_queue(
        &mut self,
        hold: &mut Hold,
        progress: &mut StepProgress,
    ) -> Result<bool, Interruption> {
        let filter = self.parse_filter(&hold.filter, Qos::AtLeastOnce);
        let Some((filter, shared)) = filter.zip(shared_subscription(hold)) else {
            return Ok(false);
        };
        self.check_subscription_allowed(&filter, 0)?;
        self.add_shared_subscription(&filter, shared, progress)?;

        let position = self
            .subscriptions
            .consumed_queue_position(&filter.queue_name);
        let position = position.expect("a shared subscription has a source");
        *hold = self.subscriptions.consumed_queues[position].hold.clone();
        *progress = StepProgress::new(self.session.now_ms());
        Ok(true)
    }

    /// Ends a shared subscription: tells the store that the session no longer uses its queue, and
    /// stops consuming the queue. Returns the code for UNSUBACK.
    fn remove_shared_subscription(
        &mut self,
        filter: &ParsedFilter<'_>,
        progress: &mut StepProgress,
    ) -> Result<ReasonCode, Interruption> {
        let Some(position) = self
            .subscriptions
            .consumed_queue_position(&filter.queue_name)
        else {
            return Ok(ReasonCode::NO_SUBSCRIPTION);
        };
        let request = QueueRequest::LetGo(filter.queue_name.clone());
        self.ask_queue(self.store_group, request, None, progress)?;

        let source = self.subscriptions.consumed_queues.remove(position);
        self.session.detach_consumer(self.channel, source.consumer);
        Ok(ReasonCode::SUCCESS)
    }

    /// Makes sure that the queue named in `hold` exists, that the store has recorded that the
    /// session uses it, and that the session consumes it.
    fn hold_and_consume_queue(
        &mut self,
        mut hold: Hold,
        progress: &mut StepProgress,
    ) -> Result<(), Interruption> {
        let catalog = self.session.catalog();
        let Some(queue) = catalog.queue(self.session.vhost(), &hold.queue) else {
            return self.declare_shared_queue(&hold.queue, progress);
        };
        queue
            .check_exclusive_access(SessionId::SYSTEM)
            .map_err(Refusal::from)?;
        hold.group = queue.group.get();
        let sources = &self.subscriptions.consumed_queues;
        if sources.iter().any(|source| source.hold == hold) {
            return Ok(());
        }

        let answer = self.ask_queue(
            self.store_group,
            QueueRequest::Hold(hold.clone()),
            None,
            progress,
        )?;
        if answer == Status::Done.into() {
            self.ensure_consumer(&hold)
        } else if answer == Status::PendingDeletion.into() {
            Err(self.request_and_wait(Request::DeleteQueueById(GroupId(hold.group)), progress))
        } else if answer == Status::Full.into() {
            Err(MqttError::new(ReasonCode::QUOTA_EXCEEDED, SESSION_MEMORY_FULL_TEXT).into())
        } else {
            Err(self.retry_after_backoff(progress))
        }
    }

    /// Announces a shared subscription's queue to the store, and then declares it. Always returns a
    /// `Interruption`: the SUBSCRIBE's handler finds the queue when it runs again.
    fn declare_shared_queue(
        &mut self,
        name: &str,
        progress: &mut StepProgress,
    ) -> Result<(), Interruption> {
        let answer = self.ask_queue(
            self.store_group,
            QueueRequest::Announce(name.to_owned()),
            None,
            progress,
        )?;
        if answer != Status::Done.into() {
            return Err(self.retry_after_backoff(progress));
        }

        // A quorum queue's delivery limit would drop the messages of a device that often loses its
        // connection.
        let mut arguments = Table::new();
        arguments.insert("x-queue-type", Kind::Classic.name());
        let new = QueueDeclaration {
            name,
            durable: true,
            exclusive: false,
            auto_delete: false,
            arguments: &arguments,
        };
        let request = Request::DeclareQueue {
            new,
            wants_counts: false,
        };
        Err(self.request_and_wait(request, progress))
    }

    /// Makes sure that the session consumes the queue named in `hold`.
    pub(super) fn ensure_consumer(&mut self, hold: &Hold) -> Result<(), Interruption> {
        let sources = &mut self.subscriptions.consumed_queues;
        if let Some(source) = sources
            .iter_mut()
            .find(|source| source.hold.group == hold.group)
        {
            source.hold = hold.clone();
            return Ok(());
        }
        let consume = ConsumeOptions {
            prefetch: self.client.in_flight_max,
            ..ConsumeOptions::default()
        };
        let consumer = self
            .session
            .consume(self.channel, &hold.queue, "mqtt", consume)?;
        self.subscriptions.consumed_queues.push(ConsumedQueue {
            hold: hold.clone(),
            consumer,
        });
        Err(Interruption::Wait(WaitReason::ConsumerStart))
    }

    /// Asks the session to add or remove a binding. Returns the `Interruption` by which the
    /// packet's handler waits for that.
    pub(super) fn change_binding(
        &mut self,
        bind: Bind,
        change: BindingChange,
        progress: &mut StepProgress,
    ) -> Interruption {
        let request = Request::SetBinding {
            source: &bind.source,
            destination: bind.destination,
            key: &bind.routing_key,
            arguments: &bind.arguments,
            should_exist: change == BindingChange::Bind,
        };
        self.request_and_wait(request, progress)
    }
}

/// Checks again that the user may read a queue, and bind it to the exchange with this key.
fn recheck_binding_permissions(
    session: &mut Session,
    exchange: &str,
    queue: &Destination,
    key: &str,
) -> Result<(), Refusal> {
    session.recheck_permission(RequiredPermission::Queue(Access::Read, queue.name()))?;
    session.recheck_permission(RequiredPermission::Binding(exchange, queue, key))
}

impl PendingFilterPacket {
    fn new(
        packet_id: u16,
        subscription_id: u32,
        filters: Vec<(String, SubscriptionOptions)>,
    ) -> Self {
        Self {
            packet_id,
            subscription_id,
            filters,
            reason_codes: Vec::new(),
            changes: mqtt::Subscribe::default(),
            added_filter_positions: Vec::new(),
            closing_error: None,
        }
    }

    /// The estimated memory of the packet while it is in progress, in bytes.
    fn memory_bytes(&self) -> usize {
        // Each filter is there three times: as it was sent, as a change, and in a request.
        self.filters
            .iter()
            .map(|(text, _)| 3 * (PENDING_FILTER_MEMORY_BYTES + text.len()))
            .sum()
    }

    /// Returns the error with which the connection has to close now that the packet is answered, if
    /// there is one.
    fn take_closing_error(&mut self) -> Result<(), Interruption> {
        match self.closing_error.take() {
            Some(error) => Err(error.into()),
            None => Ok(()),
        }
    }
}

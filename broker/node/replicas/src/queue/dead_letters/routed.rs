//! Finds the target queues of a dead letter, or the reason why it has none. A *dead letter* is a
//! message that its queue keeps until it has been forwarded.

use bytes::Bytes;
use warren_cluster::{GroupId, NodeId};
use warren_machines::base::{DeadLetter, DeadLetterRoute, MessageMachine};
use warren_machines::metadata::{Catalog, Queue, QueuePurpose, Unroutable};
use warren_model::exchange::{RoutingCost, RoutingInput};
use warren_proto::record::{MessageOrigin, RemovalReason};
use warren_session::session::deferred::OwnedPublish;

use super::outgoing::OutgoingMessage;

/// The result of routing a dead letter: the message to send, and its target queues or the reason
/// why it has none.
pub(super) struct RoutedDeadLetter {
    /// Identifies the dead letter, so that its targets can detect duplicates.
    pub(super) origin: MessageOrigin,
    pub(super) message: OwnedPublish,
    /// The groups of the target queues: at least one, ascending.
    pub(super) targets: Result<Vec<GroupId>, NoTargetOutcome>,
    /// Whether a target queue was left out because sending the message there would close a
    /// dead-letter cycle.
    pub(super) has_skipped_cyclic_target: bool,
    pub(super) is_at_least_once: bool,
    /// The message's TTL if the target is an ordinary queue.
    pub(super) ttl_ms: Option<u64>,
    /// The message's delay if the target belongs to a delayed exchange.
    pub(super) delay_ms: Option<u64>,
    /// The number that identifies the message as one that its target queues share (a broadcast), if
    /// it is one.
    pub(super) broadcast_number: Option<u64>,
    /// The cost of building and routing the message, in routing steps.
    pub(super) routing_steps: u32,
}

/// What becomes of a dead letter without a target.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum NoTargetOutcome {
    /// The dead letter leaves its queue with this reason.
    Removed(RemovalReason),
    /// The dead letter waits for other bindings.
    AwaitsBindings,
    /// The dead letter waits until this node has rebuilt an exchange that has failed.
    AwaitsExchange,
}

/// Everything that routing one dead letter depends on, except for the route to try.
struct Router<'a> {
    /// The queue that holds the dead letter.
    queue: &'a Queue,
    /// The name of the queue in which the message was dead-lettered.
    source_queue_name: &'a str,
    letter: &'a DeadLetter,
    origin: MessageOrigin,
    payload: &'a Bytes,
    catalog: &'a Catalog,
    node: NodeId,
    /// Whether the message was really dead-lettered. False for a message that a hidden queue only
    /// forwards, such as a delayed one.
    was_dead_lettered: bool,
    is_at_least_once: bool,
}

impl RoutedDeadLetter {
    /// Routes the dead letter that `origin` identifies in `queue`. `node` is this node. Returns
    /// `None` if the machine does not have that dead letter, or if the payload is not a message.
    pub(super) fn new(
        queue: &Queue,
        machine: &dyn MessageMachine,
        mut origin: MessageOrigin,
        payload: &Bytes,
        catalog: &Catalog,
        node: NodeId,
    ) -> Option<Self> {
        let (letter, stored_route) = machine.base().dead_letter(origin.message_number)?;
        if let Some(operators_move) = &letter.operators_move {
            origin.source_group |= MessageOrigin::MOVED_FLAGS;
            return Self::for_move(
                queue,
                letter,
                &operators_move.target,
                origin,
                payload,
                catalog,
            );
        }
        if stored_route.is_at_least_once {
            origin.source_group |= MessageOrigin::AT_LEAST_ONCE_FLAG;
        }
        let is_ordinary_queue =
            matches!(queue.purpose, QueuePurpose::Ordinary | QueuePurpose::Ended);
        let router = Router {
            queue,
            source_queue_name: stored_route.queue.as_ref().unwrap_or(&queue.name),
            letter,
            origin,
            payload,
            catalog,
            node,
            was_dead_lettered: is_ordinary_queue || stored_route.queue.is_some(),
            is_at_least_once: stored_route.is_at_least_once,
        };
        let routed = router.route(stored_route)?;

        // If the exchange and key that applied when the message was dead-lettered lead nowhere, the
        // queue's current ones are tried. So an operator can correct a policy that has named the
        // wrong exchange or key.
        let current_route = machine.base().config.dead_letter_route();
        let has_other_route = current_route.exchange.is_some() && current_route != *stored_route;
        if routed.targets != Err(NoTargetOutcome::AwaitsBindings) || !has_other_route {
            return Some(routed);
        }
        let rerouted = router.route(&current_route)?;
        let routing_steps = routed.routing_steps.saturating_add(rerouted.routing_steps);
        let chosen = if rerouted.targets.is_ok() {
            rerouted
        } else {
            routed
        };
        Some(Self {
            routing_steps,
            ..chosen
        })
    }

    /// Addresses a message that an operator moves to the queue `target`. Like a dead letter that is
    /// sent at most once, it is not sent again if that queue is missing or refuses it. The machine
    /// then takes it back.
    fn for_move(
        queue: &Queue,
        letter: &DeadLetter,
        target: &str,
        origin: MessageOrigin,
        payload: &Bytes,
        catalog: &Catalog,
    ) -> Option<Self> {
        let outgoing =
            OutgoingMessage::from_moved(letter, payload, target, queue.is_delay_queue())?;
        let targets = match catalog.queue(&queue.vhost, target) {
            Some(target) if target.is_listed() => Ok(vec![target.group]),
            _ => Err(NoTargetOutcome::Removed(RemovalReason::NoRoute)),
        };
        Some(Self {
            origin,
            message: outgoing.to_publish(outgoing.exchange_before_deaths().as_bytes(), payload),
            targets,
            has_skipped_cyclic_target: false,
            is_at_least_once: false,
            ttl_ms: outgoing.ttl_ms,
            delay_ms: None,
            broadcast_number: None,
            routing_steps: outgoing.cost_in_routing_steps(),
        })
    }

    /// Whether the queue with this group is one of the targets.
    pub(super) fn has_target(&self, group: GroupId) -> bool {
        let targets = self.targets.as_ref();
        targets.is_ok_and(|targets| targets.binary_search(&group).is_ok())
    }
}

impl Router<'_> {
    /// Builds the outgoing message for `route`, and finds its targets. Returns `None` if the
    /// payload is not a message.
    fn route(&self, route: &DeadLetterRoute) -> Option<RoutedDeadLetter> {
        let vhost = &self.queue.vhost;
        let mut outgoing = if self.was_dead_lettered {
            OutgoingMessage::from_dead_letter(
                self.source_queue_name,
                self.letter,
                route,
                self.payload,
            )?
        } else {
            OutgoingMessage::from_forwarded(self.payload, self.queue.is_delay_queue())?
        };
        let published_to = outgoing.message.stored.exchange;
        let exchange = match route.exchange.as_deref() {
            Some(name) => name.into(),
            None => String::from_utf8_lossy(published_to),
        };

        let keys: Vec<&str> = outgoing.routing_keys.iter().map(String::as_str).collect();
        let headers = may_route_by_headers(self.catalog, vhost, &exchange)
            .then(|| outgoing.routing_headers());
        let mut input = RoutingInput {
            routing_keys: &keys,
            headers: headers.as_ref(),
            properties: &outgoing.message.published_properties(self.payload),
            random_number: pseudo_random(self.queue.group, self.origin.message_number),
            cost: RoutingCost::default(),
            routing_node: self.node,
        };
        let mut queues = self.catalog.route(vhost, &exchange, &input);

        // A message that came through a bridge has a second set of keys to try.
        let mut fallback = None;
        if queues.as_ref().is_ok_and(Vec::is_empty) {
            fallback = outgoing.fallback_routing_keys.take();
        }
        let fallback_keys: Vec<&str> = fallback.iter().flatten().map(String::as_str).collect();
        if fallback.is_some() {
            input.routing_keys = &fallback_keys;
            queues = self.catalog.route(vhost, &exchange, &input);
        }

        let mut has_skipped_cyclic_target = false;
        let targets = queues.map(|queues| {
            let mut groups = Vec::new();
            for target in queues
                .iter()
                .filter(|target| !self.target_has_message(target))
            {
                if self.would_close_cycle(&outgoing, target) {
                    has_skipped_cyclic_target = true;
                } else {
                    groups.push(target.group);
                }
            }
            groups
        });

        let routing_steps = outgoing
            .cost_in_routing_steps()
            .saturating_add(input.cost.steps_and_comparisons());
        let delay_ms = input.delay_ms();
        if let Some(keys) = fallback {
            outgoing.routing_keys = keys;
        }
        // A delayed message keeps the exchange that it was published to.
        let shown_exchange = if self.was_dead_lettered {
            exchange.as_bytes()
        } else {
            published_to
        };
        Some(RoutedDeadLetter {
            origin: self.origin,
            message: outgoing.to_publish(shown_exchange, self.payload),
            targets: self.targets_or_outcome(targets, has_skipped_cyclic_target),
            has_skipped_cyclic_target,
            is_at_least_once: self.is_at_least_once,
            ttl_ms: outgoing.ttl_ms,
            delay_ms,
            broadcast_number: None,
            routing_steps,
        })
    }

    /// Whether `target` is the very queue that the message is leaving, and that queue is a
    /// protocol's store, such as the MQTT store.
    fn is_source_store(&self, target: &Queue) -> bool {
        target.purpose == QueuePurpose::ProtocolStore && target.group == self.queue.group
    }

    /// Whether `target` needs no copy, because it is the protocol's store that forwards the
    /// message, and has already given it to its own subscribers.
    fn target_has_message(&self, target: &Queue) -> bool {
        !self.was_dead_lettered && self.is_source_store(target)
    }

    /// Whether sending the message to `target` would close a dead-letter cycle, so that it would
    /// circulate forever.
    fn would_close_cycle(&self, outgoing: &OutgoingMessage<'_>, target: &Queue) -> bool {
        if self.is_source_store(target) {
            outgoing.was_dead_lettered_before()
        } else {
            self.was_dead_lettered && outgoing.would_cycle_through(&target.name)
        }
    }

    /// Returns the targets if routing has found any, and otherwise what becomes of the dead letter.
    fn targets_or_outcome(
        &self,
        targets: Result<Vec<GroupId>, Unroutable>,
        closes_cycle: bool,
    ) -> Result<Vec<GroupId>, NoTargetOutcome> {
        match targets {
            Ok(targets) if !targets.is_empty() => Ok(targets),
            Ok(_) if closes_cycle => Err(NoTargetOutcome::Removed(RemovalReason::Cycle)),
            Ok(_) | Err(Unroutable::NoExchange) => {
                if self.was_dead_lettered && self.is_at_least_once {
                    Err(NoTargetOutcome::AwaitsBindings)
                } else {
                    Err(NoTargetOutcome::Removed(RemovalReason::NoRoute))
                }
            }
            Err(Unroutable::TooMuchWork) => Err(NoTargetOutcome::AwaitsBindings),
            Err(Unroutable::ExchangeFailed) => Err(NoTargetOutcome::AwaitsExchange),
        }
    }
}

/// Whether routing through the exchange `name` may need the message's headers. They cost more to
/// build than everything else, so they are left out if possible.
fn may_route_by_headers(catalog: &Catalog, vhost: &str, name: &str) -> bool {
    // The default exchange routes by the key alone.
    if name.is_empty() {
        return false;
    }
    let Some(exchange) = catalog.exchange(vhost, name) else {
        return true;
    };
    exchange.uses_more_than_the_key()
        || exchange.alternate_exchange.is_some()
        || catalog.exchange_bindings_from(vhost, name).next().is_some()
}

/// A number for exchanges that choose a target at random. It depends only on the dead letter, so
/// that a repeated one goes to the same target, which then detects the duplicate.
fn pseudo_random(group: GroupId, id: u64) -> u64 {
    let mixed = (id ^ group.get().rotate_left(32)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    (mixed ^ (mixed >> 32)).wrapping_mul(0xd6e8_feb8_6659_fd93) >> 16
}

//! Finds the targets of a dead letter, or the reason why it has none.

use bytes::Bytes;
use warren_cluster::{GroupId, NodeId};
use warren_machines::base::{MessageMachine, Route};
use warren_machines::metadata::{Catalog, Purpose, Queue, Unroutable};
use warren_model::exchange::{RoutingInput, Work};
use warren_proto::record::{Exit, Origin};
use warren_session::session::deferred::OwnedPublish;

use super::outgoing::OutgoingMessage;

/// A dead letter that is ready to be sent.
pub(super) struct Routed {
    pub(super) origin: Origin,
    pub(super) message: OwnedPublish,
    /// At least one, ascending.
    pub(super) targets: Result<Vec<GroupId>, NoTarget>,
    /// Whether a target was left out because the message would go round for ever.
    pub(super) closes_cycle: bool,
    pub(super) is_at_least_once: bool,
    /// Its TTL in an ordinary queue, and its delay in a delayed exchange.
    pub(super) ttl_ms: Option<u64>,
    pub(super) delay_ms: Option<u64>,
    /// The message's number as a broadcast, if its targets share it.
    pub(super) broadcast: Option<u64>,
    /// What it has cost, in routing steps.
    pub(super) steps: u32,
}

/// What becomes of a dead letter without a target.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum NoTarget {
    Leaves(Exit),
    /// It waits for other bindings.
    Waits,
    /// It waits until this node has rebuilt an exchange.
    Unknown,
}

impl Routed {
    /// Routes the dead letter that `origin` names, on `node`. Returns `None` if the payload is not
    /// a message.
    pub(super) fn new(
        (queue, machine): (&Queue, &dyn MessageMachine),
        origin: Origin,
        payload: &Bytes,
        catalog: &Catalog,
        node: NodeId,
    ) -> Option<Self> {
        let (letter, own) = machine.base().dead_letter(origin.id)?;
        let origin = Origin {
            group: origin.group
                | if own.is_at_least_once {
                    Origin::RETRIED
                } else {
                    0
                },
            ..origin
        };
        let has_died =
            matches!(queue.purpose, Purpose::Clients | Purpose::Ended) || own.queue.is_some();
        let name = own.queue.as_ref().unwrap_or(&queue.name);
        let by = |route: &Route| {
            let mut outgoing = match has_died {
                true => OutgoingMessage::from_dead_letter(name, (letter, route), payload)?,
                false => OutgoingMessage::as_published(payload, queue.is_delay())?,
            };
            let published_to = outgoing.message.stored.exchange;
            let exchange = route
                .exchange
                .as_deref()
                .map_or_else(|| String::from_utf8_lossy(published_to), Into::into);
            let keys: Vec<&str> = outgoing.routing_keys.iter().map(String::as_str).collect();
            let headers =
                may_read_headers(catalog, &queue.vhost, &exchange).then(|| outgoing.headers());
            let mut arrival = RoutingInput {
                routing_keys: &keys,
                headers: headers.as_ref(),
                properties: &outgoing.message.published_properties(payload),
                draw: pseudo_random(queue.group, origin.id),
                work: Work::default(),
                node,
            };
            let mut found = catalog.route(&queue.vhost, &exchange, &arrival);
            let fallback = outgoing
                .fallback_keys
                .take()
                .filter(|_| found.as_ref().is_ok_and(Vec::is_empty));
            let fallback_keys: Vec<&str> = fallback.iter().flatten().map(String::as_str).collect();
            if fallback.is_some() {
                arrival.routing_keys = &fallback_keys;
                found = catalog.route(&queue.vhost, &exchange, &arrival);
            }
            let is_own_store =
                |target: &Queue| target.purpose == Purpose::Store && target.group == queue.group;
            // A store has given what it sends on to its own subscribers already.
            found
                .iter_mut()
                .for_each(|all| all.retain(|target| has_died || !is_own_store(target)));
            let is_cycle = |target: &Queue| match is_own_store(target) {
                true => outgoing.has_died_before(),
                false => has_died && outgoing.is_cycle(&target.name),
            };
            let open = found.iter().flatten().filter(|target| !is_cycle(target));
            let open: Vec<GroupId> = open.map(|target| target.group).collect();
            let closes_cycle = found.as_ref().is_ok_and(|all| open.len() < all.len());
            let targets = match found {
                Ok(_) if !open.is_empty() => Ok(open),
                Ok(_) if closes_cycle => Err(NoTarget::Leaves(Exit::Cycle)),
                Ok(_) | Err(Unroutable::NoExchange) if has_died && own.is_at_least_once => {
                    Err(NoTarget::Waits)
                }
                Ok(_) | Err(Unroutable::NoExchange) => Err(NoTarget::Leaves(Exit::NoRoute)),
                Err(Unroutable::TooMuchWork) => Err(NoTarget::Waits),
                Err(Unroutable::ExchangeFailed) => Err(NoTarget::Unknown),
            };
            let steps = outgoing.steps().saturating_add(arrival.work.steps());
            let delay_ms = arrival.delay_ms();
            outgoing.routing_keys = fallback.unwrap_or(outgoing.routing_keys);
            Some(Self {
                origin,
                // A delayed message keeps the exchange that it was published to.
                message: outgoing.to_publish(
                    if has_died {
                        exchange.as_bytes()
                    } else {
                        published_to
                    },
                    payload,
                ),
                targets,
                closes_cycle,
                is_at_least_once: own.is_at_least_once,
                ttl_ms: outgoing.ttl_ms,
                delay_ms,
                broadcast: None,
                steps,
            })
        };
        let routed = by(own)?;
        let present = machine.base().config.route();
        // So an operator can correct a policy that has named the wrong exchange or key.
        if routed.targets == Err(NoTarget::Waits) && present.exchange.is_some() && present != *own {
            let other = by(&present)?;
            let steps = routed.steps.saturating_add(other.steps);
            return Some(Self {
                steps,
                ..if other.targets.is_ok() { other } else { routed }
            });
        }
        Some(routed)
    }
}

/// Whether routing through this exchange may need the headers, which cost more to build than all
/// the rest.
fn may_read_headers(catalog: &Catalog, vhost: &str, name: &str) -> bool {
    !name.is_empty()
        && catalog.exchange(vhost, name).is_none_or(|exchange| {
            exchange.uses_more_than_the_key()
                || exchange.alternate.is_some()
                || catalog.exchange_bindings_from(vhost, name).next().is_some()
        })
}

/// A number for exchanges that choose a target at random. It depends only on the dead letter, so
/// that a repeated one goes to the same target, which then detects the duplicate.
fn pseudo_random(group: GroupId, id: u64) -> u64 {
    let mixed = (id ^ group.rotate_left(32)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    (mixed ^ (mixed >> 32)).wrapping_mul(0xd6e8_feb8_6659_fd93) >> 16
}

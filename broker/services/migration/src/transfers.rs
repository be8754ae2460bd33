//! Decides before a switch how each queue's messages move, or why there must be no switch.
//!
//! After the switch, the source can still put messages into a queue: from a delayed exchange, from
//! one of its bridges, or as dead letters of a queue that is being shovelled or has some waiting.
//! Each queue that the source's bindings could lead such late messages to is *collected*.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;
use warren_machines::metadata::migration::{Migration, QueueTransfer, SwitchAttempt, TransferMode};

use crate::export::Export;
use crate::listing::{Binding, Exchange, Listing, Queue};

/// A switch in which the queues in `follow` move by shovels. It has the queues that are not simply
/// copied, and the exchanges that may have delayed messages.
///
/// # Errors
///
/// What the switch would lose or could not do, and what to do about it.
pub(crate) fn plan(
    vhost: &str,
    record: &Migration,
    listing: &Listing,
    export: &Export,
    follow: &[String],
) -> Result<SwitchAttempt, String> {
    let topology = Topology::new(vhost, listing, export);
    let followed: BTreeSet<&str> = follow
        .iter()
        .map(String::as_str)
        .filter(|name| topology.queues.contains_key(name))
        .collect();
    if let Some(name) = followed.iter().find(|name| !topology.outlives_switch(name)) {
        return Err(format!(
            "queue '{name}' cannot follow: it ends with its clients"
        ));
    }
    for queue in topology.queues.values() {
        if !queue.is_exclusive {
            check_can_move(queue, record, followed.contains(queue.name.as_str()))?;
        }
    }

    let delayed = listing.exchanges_with_delayed_messages();
    let collected = topology.targets_of_late_messages(&delayed, &followed)?;

    let mut switch = SwitchAttempt {
        delayed: delayed.into_iter().collect(),
        ..SwitchAttempt::default()
    };
    for &name in collected.union(&followed) {
        if !topology.outlives_switch(name) {
            continue;
        }
        let way = if !followed.contains(name) {
            TransferMode::Collected
        } else if collected.contains(name) {
            TransferMode::FollowedAndCollected
        } else {
            TransferMode::Followed
        };
        let transfer = QueueTransfer {
            way,
            ..QueueTransfer::default()
        };
        switch.queues.insert(name.to_owned(), transfer);
    }
    Ok(switch)
}

fn check_can_move(queue: &Queue, record: &Migration, is_followed: bool) -> Result<(), String> {
    let name = &queue.name;
    if queue.is_down {
        return Err(format!(
            "queue '{name}' is down at the source: start its node, or delete it there"
        ));
    }

    // Each switch that is undone gives the messages back, which counts as a delivery.
    if let Some(limit) = queue.delivery_limit(&record.source)
        && limit <= record.attempts + 1
        && queue.message_count() > 0
        && !is_followed
    {
        return Err(format!(
            "queue '{name}' has a delivery limit of {limit}, which switches that are undone could \
             use up: let it --follow, or wait until it is empty"
        ));
    }
    Ok(())
}

/// The source's bindings, and what else decides where a message goes there.
struct Topology<'a> {
    listing: &'a Listing,
    /// By name.
    queues: BTreeMap<&'a str, &'a Queue>,
    /// By the name of their source.
    bindings: BTreeMap<&'a str, Vec<&'a Binding>>,
    /// The definition of each policy, by its name.
    policies: BTreeMap<&'a str, &'a Value>,
}

impl<'a> Topology<'a> {
    fn new(vhost: &'a str, listing: &'a Listing, export: &'a Export) -> Self {
        let mut bindings = BTreeMap::<&str, Vec<&Binding>>::new();
        for binding in &listing.bindings {
            bindings.entry(&binding.source).or_default().push(binding);
        }
        let queues = listing.queues.iter();
        Self {
            listing,
            queues: queues.map(|queue| (queue.name.as_str(), queue)).collect(),
            bindings,
            policies: export.policies(vhost).collect(),
        }
    }

    /// Whether there is such a queue, and it does not end with its clients.
    fn outlives_switch(&self, queue: &str) -> bool {
        let queue = self.queues.get(queue);
        queue.is_some_and(|queue| !queue.ends_with_clients())
    }

    /// The queues into which the source may put messages after the switch.
    ///
    /// # Errors
    ///
    /// If the delayed messages of one of the `delayed_exchanges` could not be collected.
    fn targets_of_late_messages(
        &self,
        delayed_exchanges: &[String],
        followed: &BTreeSet<&'a str>,
    ) -> Result<BTreeSet<&'a str>, String> {
        let mut targets = self.queues_of_shovels();
        targets.extend(self.queues_of_federation_links());
        for exchange in delayed_exchanges {
            targets.extend(self.targets_of_delayed_messages(exchange)?);
        }
        for queue in &self.listing.queues {
            if queue.waiting_dead_letters > 0 {
                targets.extend(self.dead_letter_targets(queue));
            }
        }

        // The messages that wait for a shovel can become dead letters, whose queues then need
        // shovels too.
        let mut shovelled: Vec<&str> = targets.union(followed).copied().collect();
        while let Some(name) = shovelled.pop() {
            let Some(queue) = self.queues.get(name) else {
                continue;
            };
            for target in self.dead_letter_targets(queue) {
                if targets.insert(target) {
                    shovelled.push(target);
                }
            }
        }
        Ok(targets)
    }

    fn targets_of_delayed_messages(&self, exchange: &str) -> Result<BTreeSet<&'a str>, String> {
        let targets = self.reachable_queues(exchange, None);
        let unfit_target = match targets.iter().find(|name| !self.outlives_switch(name)) {
            Some(name) => format!("queue '{name}', which ends at the switch"),
            None if targets.is_empty() => "no queue".to_owned(),
            None => return Ok(targets),
        };
        Err(format!(
            "exchange '{exchange}' may have delayed messages, which cannot be read out, for \
             {unfit_target}: wait until no node of the source has any. If it is a cluster, then \
             delete the exchange there, or let it lead only to queues that last"
        ))
    }

    fn dead_letter_targets(&self, queue: &Queue) -> BTreeSet<&'a str> {
        let text_of = |name| queue.setting(name).and_then(Value::as_str);
        match text_of("dead-letter-exchange") {
            Some(exchange) => self.reachable_queues(exchange, text_of("dead-letter-routing-key")),
            None => BTreeSet::new(),
        }
    }

    /// The queues that the source's shovels may take from or put into. A name may be that of
    /// another broker's queue, which only costs an idle shovel.
    fn queues_of_shovels(&self) -> BTreeSet<&'a str> {
        let mut queues = BTreeSet::new();
        for parameter in &self.listing.parameters {
            if !parameter.is_shovel() {
                continue;
            }
            let shovel = &parameter.value;
            queues.extend(shovel["src-queue"].as_str());
            queues.extend(shovel["dest-queue"].as_str());
            if !shovel["dest-queue"].is_null() {
                continue;
            }

            // A shovel that names no exchange publishes each message to the one that it came from.
            let named_exchange = shovel["dest-exchange"].as_str();
            let routing_key = shovel["dest-exchange-key"].as_str();
            for exchange in &self.listing.exchanges {
                if named_exchange.is_none_or(|named| named == exchange.name) {
                    queues.extend(self.reachable_queues(&exchange.name, routing_key));
                }
            }
        }
        queues
    }

    /// The queues that the source's federation links may put into.
    fn queues_of_federation_links(&self) -> BTreeSet<&'a str> {
        let mut queues = BTreeSet::new();
        for queue in &self.listing.queues {
            if self.federates(queue.policy.as_deref()) {
                queues.insert(queue.name.as_str());
            }
        }
        for exchange in &self.listing.exchanges {
            if self.federates(exchange.policy.as_deref()) {
                queues.extend(self.reachable_queues(&exchange.name, None));
            }
        }
        queues
    }

    fn federates(&self, policy: Option<&str>) -> bool {
        ["federation-upstream", "federation-upstream-set"]
            .iter()
            .any(|key| self.policy_value(policy, key).is_some())
    }

    /// A value in the definition of the policy with this name.
    fn policy_value(&self, policy: Option<&str>, key: &str) -> Option<&'a Value> {
        self.policies.get(policy?)?.get(key)
    }

    /// The queues that a message to this exchange can reach, with this routing key if it is known.
    fn reachable_queues(&self, exchange: &str, routing_key: Option<&str>) -> BTreeSet<&'a str> {
        let mut queues = BTreeSet::new();
        let mut visited = BTreeSet::new();
        let mut to_visit = vec![exchange];
        while let Some(name) = to_visit.pop() {
            if !visited.insert(name) {
                continue;
            }
            let mut exchanges = self.listing.exchanges.iter();
            let exchange = exchanges.find(|exchange| exchange.name == name);
            if let Some(alternate) = exchange.and_then(|exchange| self.alternate_of(exchange)) {
                to_visit.push(alternate);
            }

            // For other types of exchanges, every binding counts as matching.
            let is_direct = exchange.is_some_and(|exchange| exchange.kind == "direct");
            for binding in self.bindings.get(name).into_iter().flatten() {
                if is_direct && routing_key.is_some_and(|key| key != binding.routing_key) {
                    continue;
                }
                if binding.is_to_queue {
                    queues.insert(binding.destination.as_str());
                } else {
                    to_visit.push(&binding.destination);
                }
            }
        }
        queues
    }

    fn alternate_of(&self, exchange: &'a Exchange) -> Option<&'a str> {
        let key = "alternate-exchange";
        let alternate = exchange
            .argument(key)
            .or_else(|| self.policy_value(exchange.policy.as_deref(), key));
        alternate?.as_str()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn queue_with_a_message(entry: &Value) -> Queue {
        let mut queue = Queue::read(entry);
        queue.ready = Some(1);
        queue
    }

    fn binding(source: &str, routing_key: &str, queue: &str) -> Binding {
        Binding {
            source: source.to_owned(),
            destination: queue.to_owned(),
            is_to_queue: true,
            routing_key: routing_key.to_owned(),
        }
    }

    fn delayed_exchange(message_count: u64) -> Exchange {
        let entry = json!({
            "name": "later",
            "type": "x-delayed-message",
            "messages_delayed": message_count,
        });
        Exchange::read(&entry)
    }

    fn modes(
        follow: &[&str],
        delayed_count: u64,
        record: &Migration,
    ) -> Result<Vec<(String, TransferMode)>, String> {
        let to_work = json!({"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "work"});
        let queues = [
            json!({"name": "retry", "arguments": to_work}),
            json!({"name": "work", "arguments": {"x-dead-letter-exchange": "dead"}}),
            json!({"name": "parked"}),
            json!({"name": "private", "auto_delete": true}),
            json!({"name": "strict", "type": "quorum", "arguments": {"x-delivery-limit": 2}}),
        ];
        let listing = Listing {
            queues: queues.iter().map(queue_with_a_message).collect(),
            bindings: vec![
                binding("", "work", "work"),
                binding("", "strict", "strict"),
                binding("dead", "a", "parked"),
                binding("later", "", "private"),
            ],
            exchanges: vec![
                Exchange::read(&json!({"name": "", "type": "direct"})),
                delayed_exchange(delayed_count),
            ],
            ..Listing::default()
        };

        let follow: Vec<String> = follow.iter().map(ToString::to_string).collect();
        let switch = plan("/", record, &listing, &Export::default(), &follow)?;
        let queues = switch.queues.into_iter();
        Ok(queues
            .map(|(name, transfer)| (name, transfer.way))
            .collect())
    }

    #[test]
    fn whatever_a_shovelled_queue_can_feed_is_collected() {
        let expected = vec![
            ("parked".to_owned(), TransferMode::Collected),
            ("retry".to_owned(), TransferMode::Followed),
            ("work".to_owned(), TransferMode::Collected),
        ];
        assert_eq!(modes(&["retry"], 0, &Migration::default()), Ok(expected));
        assert_eq!(modes(&[], 0, &Migration::default()), Ok(Vec::new()));
    }

    #[test]
    fn other_nodes_may_have_delayed_messages_that_the_one_that_answers_does_not_count() {
        for is_cluster in [false, true] {
            let listing = Listing {
                is_cluster,
                queues: vec![Queue::read(&json!({"name": "due"}))],
                bindings: vec![binding("later", "", "due")],
                exchanges: vec![delayed_exchange(0)],
                ..Listing::default()
            };
            let switch = plan(
                "/",
                &Migration::default(),
                &listing,
                &Export::default(),
                &[],
            );
            let is_collected = switch.map(|switch| switch.queues.contains_key("due"));
            assert_eq!(is_collected, Ok(is_cluster));
        }
    }

    #[test]
    fn a_switch_that_could_lose_messages_is_refused() {
        let first = Migration::default();
        let second = Migration {
            attempts: 1,
            ..Migration::default()
        };
        for (refusal, offender) in [
            (modes(&["private"], 0, &first), "'private'"),
            (modes(&[], 1, &first), "'later'"),
            (modes(&[], 0, &second), "'strict'"),
        ] {
            assert!(
                refusal.as_ref().is_err_and(|text| text.contains(offender)),
                "{refusal:?}"
            );
        }
        assert!(modes(&["strict"], 0, &second).is_ok());
    }
}

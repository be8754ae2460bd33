//! Decides before a switch which way each queue's messages take, or why there must be no switch.
//!
//! After the switch, the source can still put messages into a queue: from a delayed exchange, from
//! one of its bridges, or as dead letters of a queue that is being shovelled or has some waiting.
//! Each queue that its bindings could lead them to is *collected*.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;
use warren_bridge::definition::SHOVEL_COMPONENT;
use warren_machines::metadata::migration::{Migration, QueueTransfer, SwitchAttempt, TransferMode};

use super::findings::messages;
use super::source::{items, text};
use super::survey::{Listing, delivery_limit, number, setting};

/// The source's bindings, and what else decides where a message goes.
struct Routes<'a> {
    listing: &'a Listing,
    /// By their source.
    bindings: BTreeMap<&'a str, Vec<&'a Value>>,
    policies: Vec<&'a Value>,
}

/// The accounts and the delayed exchanges of a switch in which these queues `follow`.
///
/// # Errors
/// What the switch would lose or could not do, and what to do about it.
pub(super) fn of(
    vhost: &str,
    record: &Migration,
    (listing, export): (&Listing, &Value),
    follow: &[String],
) -> Result<SwitchAttempt, String> {
    let queues: BTreeMap<&str, &Value> = listing
        .queues
        .iter()
        .map(|queue| (text(queue, "name"), queue))
        .collect();
    let lasts = |name: &str| {
        queues
            .get(name)
            .is_some_and(|queue| queue["exclusive"] != true && queue["auto_delete"] != true)
    };
    let follow: BTreeSet<&str> = follow
        .iter()
        .map(String::as_str)
        .filter(|name| queues.contains_key(name))
        .collect();
    if let Some(name) = follow.iter().find(|name| !lasts(name)) {
        return Err(format!(
            "queue '{name}' cannot follow: it ends with its clients"
        ));
    }
    for (name, queue) in queues
        .iter()
        .filter(|(_, queue)| queue["exclusive"] != true)
    {
        if queue["is_down"] == true {
            return Err(format!(
                "queue '{name}' is down at the source: start its node, or delete it there"
            ));
        }
        let is_too_low = |limit: &u64| {
            *limit <= record.attempts + 1 && messages(queue) > 0 && !follow.contains(name)
        };
        if let Some(limit) = delivery_limit(queue, &record.source).filter(is_too_low) {
            return Err(format!(
                "queue '{name}' has a delivery limit of {limit}, which switches that are undone \
                 could use up: let it --follow, or wait until it is empty"
            ));
        }
    }
    let own = |section: &str| {
        items(&export[section])
            .iter()
            .filter(move |entry| entry["vhost"] == vhost)
    };
    let mut routes = Routes {
        listing,
        bindings: BTreeMap::new(),
        policies: own("policies").collect(),
    };
    listing.bindings.iter().for_each(|binding| {
        routes
            .bindings
            .entry(text(binding, "source"))
            .or_default()
            .push(binding)
    });
    let (mut fed, delayed) = (routes.fed_by_bridges(), listing.delayed());
    for exchange in &delayed {
        let reached = routes.reach(exchange, None);
        if let Some(target) = reached
            .iter()
            .find(|name| !lasts(name))
            .map(|name| format!("queue '{name}', which ends at the switch"))
            .or_else(|| reached.is_empty().then(|| "no queue".to_owned()))
        {
            return Err(format!(
                "exchange '{exchange}' may have delayed messages, which cannot be read out, for \
                 {target}: wait until no node of the source has any. If it is a cluster, then \
                 delete the exchange there, or let it lead only to queues that last"
            ));
        }
        fed.extend(reached);
    }
    let has_dead_letters = listing
        .queues
        .iter()
        .filter(|queue| number(queue, "messages_dlx") > 0);
    fed.extend(has_dead_letters.flat_map(|queue| routes.dead_letter_targets(queue)));
    let mut shovelled = Vec::from_iter(fed.union(&follow).copied());
    while let Some(name) = shovelled.pop() {
        let targets = queues
            .get(name)
            .map(|queue| routes.dead_letter_targets(queue))
            .unwrap_or_default();
        shovelled.extend(targets.into_iter().filter(|target| fed.insert(target)));
    }
    let account = |name: &&str| {
        let way = match (follow.contains(name), fed.contains(name)) {
            (true, true) => TransferMode::FollowedAndCollected,
            (true, false) => TransferMode::Followed,
            (false, _) => TransferMode::Collected,
        };
        (
            (*name).to_owned(),
            QueueTransfer {
                way,
                ..QueueTransfer::default()
            },
        )
    };
    let queues = fed
        .union(&follow)
        .filter(|name| lasts(name))
        .map(account)
        .collect();
    Ok(SwitchAttempt {
        queues,
        delayed: delayed.into_iter().collect(),
        ..SwitchAttempt::default()
    })
}

impl<'a> Routes<'a> {
    fn exchange(&self, name: &str) -> &'a Value {
        items(&self.listing.exchanges)
            .iter()
            .find(|exchange| exchange["name"] == name)
            .unwrap_or(&Value::Null)
    }

    /// A key of the policy that the source lists for a queue or an exchange.
    fn policy(&self, object: &Value, key: &str) -> Option<&'a Value> {
        self.policies
            .iter()
            .find(|policy| policy["name"] == object["policy"])?["definition"]
            .get(key)
    }

    /// The queues that a message to this exchange can reach, with this routing key if it is known.
    fn reach(&self, exchange: &str, key: Option<&str>) -> BTreeSet<&'a str> {
        let (mut queues, mut seen, mut next) = (BTreeSet::new(), BTreeSet::new(), vec![exchange]);
        while let Some(name) = next.pop() {
            if !seen.insert(name) {
                continue;
            }
            let exchange = self.exchange(name);
            let alternate = exchange["arguments"]
                .get("alternate-exchange")
                .or_else(|| self.policy(exchange, "alternate-exchange"));
            next.extend(alternate.and_then(Value::as_str));
            let matches = |binding: &&&Value| {
                exchange["type"] != "direct" || key.is_none_or(|key| binding["routing_key"] == key)
            };
            for binding in self
                .bindings
                .get(name)
                .into_iter()
                .flatten()
                .filter(matches)
            {
                if binding["destination_type"] == "queue" {
                    queues.insert(text(binding, "destination"));
                } else {
                    next.push(text(binding, "destination"));
                }
            }
        }
        queues
    }

    fn dead_letter_targets(&self, queue: &Value) -> BTreeSet<&'a str> {
        let [exchange, key] = ["dead-letter-exchange", "dead-letter-routing-key"]
            .map(|name| setting(queue, name)?.as_str());
        exchange
            .map(|exchange| self.reach(exchange, key))
            .unwrap_or_default()
    }

    /// The queues that the source's shovels and federation links may take from or put into. A name
    /// may be that of another broker's queue, which only costs an idle shovel.
    fn fed_by_bridges(&self) -> BTreeSet<&'a str> {
        let mut fed = BTreeSet::new();
        for shovel in self
            .listing
            .parameters
            .iter()
            .filter(|one| one["component"] == SHOVEL_COMPONENT)
            .map(|one| &one["value"])
        {
            fed.extend(
                ["src-queue", "dest-queue"]
                    .iter()
                    .filter_map(|key| shovel[key].as_str()),
            );
            if shovel["dest-queue"].is_null() {
                let exchanges = items(&self.listing.exchanges)
                    .iter()
                    .map(|exchange| text(exchange, "name"));
                let possible = exchanges.filter(|name| {
                    shovel["dest-exchange"]
                        .as_str()
                        .is_none_or(|named| named == *name)
                });
                fed.extend(
                    possible
                        .flat_map(|name| self.reach(name, shovel["dest-exchange-key"].as_str())),
                );
            }
        }
        let is_federated = |object: &&Value| {
            ["federation-upstream", "federation-upstream-set"]
                .iter()
                .any(|key| self.policy(object, key).is_some())
        };
        fed.extend(
            self.listing
                .queues
                .iter()
                .filter(is_federated)
                .map(|queue| text(queue, "name")),
        );
        let exchanges = items(&self.listing.exchanges).iter().filter(is_federated);
        fed.extend(exchanges.flat_map(|exchange| self.reach(text(exchange, "name"), None)));
        fed
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn ways(
        follow: &[&str],
        delayed: u64,
        record: &Migration,
    ) -> Result<Vec<(String, TransferMode)>, String> {
        let queue = |name, arguments| json!({"name": name, "arguments": arguments, "auto_delete": name == "private", "ready": 1});
        let bind = |(source, key, queue)| json!({"source": source, "routing_key": key, "destination": queue, "destination_type": "queue"});
        let listing = Listing {
            queues: vec![
                queue(
                    "retry",
                    json!({"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "work"}),
                ),
                queue("work", json!({"x-dead-letter-exchange": "dead"})),
                queue("parked", json!({})),
                queue("private", json!({})),
                json!({"name": "strict", "type": "quorum", "arguments": {"x-delivery-limit": 2}, "ready": 1}),
            ],
            bindings: [
                ("", "work", "work"),
                ("", "strict", "strict"),
                ("dead", "a", "parked"),
                ("later", "", "private"),
            ]
            .map(bind)
            .into(),
            exchanges: json!([{"name": "", "type": "direct"}, {"name": "later", "type": "x-delayed-message", "messages_delayed": delayed}]),
            ..Listing::default()
        };
        let follow = Vec::from_iter(follow.iter().map(ToString::to_string));
        let switch = of("/", record, (&listing, &Value::Null), &follow)?;
        Ok(switch
            .queues
            .into_iter()
            .map(|(name, account)| (name, account.way))
            .collect())
    }

    #[test]
    fn whatever_a_shovelled_queue_can_feed_is_collected() {
        let expected = [
            ("parked", TransferMode::Collected),
            ("retry", TransferMode::Followed),
            ("work", TransferMode::Collected),
        ];
        assert_eq!(
            ways(&["retry"], 0, &Migration::default()),
            Ok(expected.map(|(name, way)| (name.to_owned(), way)).into())
        );
        assert_eq!(ways(&[], 0, &Migration::default()), Ok(Vec::new()));
    }

    #[test]
    fn other_nodes_may_have_delayed_messages_that_the_one_that_answers_does_not_count() {
        let collected = |is_cluster| {
            let listing = Listing {
                is_cluster,
                queues: vec![json!({"name": "due"})],
                bindings: vec![
                    json!({"source": "later", "destination": "due", "destination_type": "queue"}),
                ],
                exchanges: json!([{"name": "later", "type": "x-delayed-message", "messages_delayed": 0}]),
                ..Listing::default()
            };
            of("/", &Migration::default(), (&listing, &Value::Null), &[])
                .map(|switch| switch.queues.contains_key("due"))
        };
        assert_eq!([false, true].map(collected), [Ok(false), Ok(true)]);
    }

    #[test]
    fn a_switch_that_could_lose_messages_is_refused() {
        let (first, second) = (
            Migration::default(),
            Migration {
                attempts: 1,
                ..Migration::default()
            },
        );
        for (refusal, offender) in [
            (ways(&["private"], 0, &first), "'private'"),
            (ways(&[], 1, &first), "'later'"),
            (ways(&[], 0, &second), "'strict'"),
        ] {
            assert!(
                refusal.as_ref().is_err_and(|text| text.contains(offender)),
                "{refusal:?}"
            );
        }
        assert!(ways(&["strict"], 0, &second).is_ok());
    }
}

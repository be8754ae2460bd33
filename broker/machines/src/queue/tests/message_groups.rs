//! Message groups and remembered keys at size, and in the formats of the first release.

use warren_model::message::group_key::GroupBy;
use warren_proto::NodeId;
use warren_proto::record::encode_system_batch;

use super::*;
use crate::queue_settings::Fairness;
use crate::script::MESSAGE;

const SESSION: SessionId = SessionId {
    node: NodeId(1),
    incarnation: 1,
    id: 1,
};

/// Applies one batch, and returns the numbers of the delivered messages.
fn apply(machine: &mut QueueMachine, index: u64, fill: impl FnOnce(&mut BatchWriter)) -> Vec<u64> {
    let mut batch = BatchWriter::new(SESSION, machine.base.last_applied_seq(SESSION) + 1);
    let mut effects = Vec::new();
    fill(&mut batch);
    machine.apply(
        &Meta {
            version: version::OLDEST_SUPPORTED,
            timestamp_ms: 1,
            ..meta(index)
        },
        &batch.finish(),
        &mut effects,
    );
    effects
        .iter()
        .filter_map(|effect| {
            if let Effect::Deliver { number, .. } = effect {
                Some(number.get())
            } else {
                None
            }
        })
        .collect()
}

/// Its entries all have the first version, as if its leader had not heard of the switch yet.
fn grouped(concurrency: u32) -> QueueMachine {
    let mut machine = QueueMachine::new(Config::default());
    let mut config = Config::default();
    config.settings.grouping = Some(Box::new(MessageGroupSettings::new(
        GroupBy::RoutingKey,
        concurrency,
    )));
    let configure = encode_system_batch(&Command::Configure(config.to_configure_command(1)));
    machine.apply(
        &Meta {
            version: version::OLDEST_SUPPORTED,
            ..meta(1)
        },
        &configure,
        &mut Vec::new(),
    );
    machine
}

fn restored(machine: &QueueMachine) -> QueueMachine {
    QueueMachine::restore(Config::default(), &machine.snapshot()).expect("its own snapshot")
}

#[test]
fn one_job_behind_a_flood_waits_for_one_turn() {
    const FLOOD: u64 = 200_000;
    let mut machine = grouped(0);
    apply(&mut machine, 2, |batch| {
        (0..FLOOD).for_each(|_| {
            batch.publish(&Publish {
                routing_key: b"large",
                ..MESSAGE
            });
        });
        batch.push(&Command::Attach(queue::Attach {
            consumer: 1,
            prefetch: 4,
            ..Default::default()
        }));
        batch.publish(&Publish {
            routing_key: b"small",
            ..MESSAGE
        });
    });
    let next = apply(&mut restored(&machine), 3, |batch| {
        batch.settle(Outcome::Ack, &[NumberRange { first: 1, len: 2 }]);
    });
    assert_eq!(next, [5, FLOOD + 1]);
}

/// Publishes `count` messages with this key.
fn publish_with_key(batch: &mut BatchWriter, key: &str, count: u64) {
    for _ in 0..count {
        batch.publish(&Publish {
            routing_key: key.as_bytes(),
            ..MESSAGE
        });
    }
}

#[test]
fn a_flood_at_the_length_limit_pushes_out_none_of_many_other_keys() {
    const KEYS: u64 = 20_000;
    let mut machine = grouped(0);
    machine.base.config.settings.len_max = Some(KEYS + 10);
    apply(&mut machine, 2, |batch| {
        for key in 0..KEYS {
            publish_with_key(batch, &key.to_string(), 1);
        }
        publish_with_key(batch, "flood", KEYS);
    });
    assert_eq!(machine.stats().message_group_count, KEYS + 1);
    assert_eq!(machine.list_message_groups(1).largest[0].ready, 10);
}

#[test]
fn operators_learn_of_a_key_that_is_passed_over_and_of_unknown_keys() {
    let mut machine = QueueMachine::new(Config::default());
    apply(&mut machine, 1, |batch| publish_with_key(batch, "old", 2));
    let settings = MessageGroupSettings {
        fairness: Fairness::Workers,
        ..MessageGroupSettings::new(GroupBy::RoutingKey, 0)
    };
    machine.attribute_index.set_grouping(Some(&settings));
    apply(&mut machine, 2, |batch| {
        publish_with_key(batch, "parked", 2);
        publish_with_key(batch, "quick", 100);
    });
    assert_eq!(machine.list_message_groups(0).waiting_with_unknown_key, 2);

    let get = |batch: &mut BatchWriter, no_ack: bool, count: u64| {
        for _ in 0..count {
            batch.push(&Command::Get(queue::Get {
                no_ack,
                ..Default::default()
            }));
        }
    };
    apply(&mut machine, 3, |batch| {
        get(batch, true, 2);
        get(batch, false, 1);
        get(batch, true, 39);
    });
    let list = machine.list_message_groups(0);
    assert_eq!(list.waiting_with_unknown_key, 0);
    assert!(list.passed_over.is_none());

    apply(&mut machine, 4, |batch| get(batch, true, 1));
    let passed_over = machine.list_message_groups(0).passed_over;
    let passed_over = passed_over.expect("it has missed 20 turns");
    assert_eq!(passed_over.key, "parked");
    assert_eq!(passed_over.missed_deliveries, 40);
}

#[test]
fn a_key_takes_little_memory_and_none_once_its_messages_are_gone() {
    const KEYS: usize = 100_000;
    let mut machine = grouped(1);
    let empty = machine.attribute_index.memory_bytes();
    apply(&mut machine, 2, |batch| {
        (0..KEYS).for_each(|key| {
            batch.publish(&Publish {
                routing_key: format!("account-{key}").as_bytes(),
                ..MESSAGE
            });
        });
    });
    assert!(
        machine.memory_bytes() < 160 * KEYS,
        "{} bytes",
        machine.memory_bytes()
    );
    let get = Command::Get(queue::Get {
        no_ack: true,
        ..Default::default()
    });
    let delivered = apply(&mut machine, 3, |batch| {
        (0..KEYS).for_each(|_| batch.push(&get));
    });
    assert!(delivered.into_iter().eq(1..=KEYS as u64));
    assert_eq!(
        (
            machine.stats().message_group_count,
            machine.attribute_index.memory_bytes()
        ),
        (0, empty)
    );
}

#[test]
fn a_queue_keeps_the_keys_of_a_bounded_number_of_exchanges() {
    let mut machine = QueueMachine::new(Config::default());
    let publish = |batch: &mut BatchWriter, cache| {
        let key = queue::DeduplicationKey {
            cache,
            ttl_ms: Some(cache),
            len_max: 1,
            ..Default::default()
        };
        let annotations = queue::Annotations {
            deduplication: Some(key),
            ..Default::default()
        };
        batch.publish(&Publish {
            annotations: &prost::Message::encode_to_vec(&annotations),
            ..MESSAGE
        });
    };
    apply(&mut machine, 1, |batch| {
        (1..=300).for_each(|cache| publish(batch, cache));
    });
    machine = restored(&machine);
    apply(&mut machine, 2, |batch| {
        for cache in [300, 45, 44] {
            publish(batch, cache);
        }
    });
    assert_eq!(
        (
            machine.base.deduplication_caches.key_count(),
            machine.backlog_len()
        ),
        (256, 301)
    );
}

#[test]
fn keys_with_endless_times_do_not_keep_a_cache_for_themselves() {
    let mut machine = QueueMachine::new(Config::default());
    apply(&mut machine, 1, |batch| {
        for (low, ttl_ms) in [
            (1, u64::MAX),
            (2, u64::MAX),
            (3, 60),
            (4, 60),
            (3, 60),
            (4, 60),
        ] {
            let key = queue::DeduplicationKey {
                cache: 1,
                low,
                ttl_ms: Some(ttl_ms),
                len_max: 2,
                ..Default::default()
            };
            let annotations = queue::Annotations {
                deduplication: Some(key),
                ..Default::default()
            };
            batch.publish(&Publish {
                annotations: &prost::Message::encode_to_vec(&annotations),
                ..MESSAGE
            });
        }
    });
    assert_eq!(machine.backlog_len(), 4);
}

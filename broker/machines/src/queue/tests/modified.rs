//! The annotations of the outcome `modified`.

use prost::Message as _;
use warren_model::amqp10::{Value, Writer};
use warren_proto::NodeId;

use super::*;

const SESSION: SessionId = SessionId {
    node: NodeId(1),
    incarnation: 1,
    id: 1,
};

struct Queue {
    machine: QueueMachine,
    log: Vec<Bytes>,
    next_seq: u64,
}

impl Queue {
    /// A quorum queue with a dead-letter exchange, whose consumer holds this many messages.
    fn holding(messages: usize) -> Self {
        let mut config = Config {
            kind: Kind::Quorum,
            ..Config::default()
        };
        config.settings.dead_letter_exchange = Some("dead".into());
        let mut queue = Self {
            machine: QueueMachine::new(config),
            log: Vec::new(),
            next_seq: 1,
        };
        queue.send(|batch| {
            let body = &[Bytes::from_static(b"body")];
            (0..messages).for_each(|_| {
                batch.publish(&Publish {
                    body,
                    ..Publish::default()
                });
            });
            batch.push(&Command::Attach(queue::Attach {
                consumer: 1,
                ..queue::Attach::default()
            }));
        });
        queue
    }

    /// Applies a batch to a machine that is restored from the snapshot. Returns the annotations of
    /// each delivery.
    fn send(&mut self, fill: impl FnOnce(&mut BatchWriter)) -> Vec<String> {
        let restored = QueueMachine::restore(
            self.machine.base().declared_config.clone(),
            &self.machine.snapshot(),
        );
        let used = self.used();
        self.machine = restored.expect("its own snapshot");
        assert_eq!(self.used(), used);
        let mut batch = BatchWriter::new(SESSION, self.next_seq);
        fill(&mut batch);
        self.next_seq = batch.next_seq();
        let entry = batch.finish();
        let mut effects = Vec::new();
        self.log.push(entry.clone());
        self.machine
            .apply(&meta(self.log.len() as u64), &entry, &mut effects);
        check(&self.machine);
        let mut events = warren_proto::record::Events::default();
        for effect in effects {
            if let Some(at) = effect.log_ref() {
                let payload = self.log[at.index as usize - 1]
                    .slice(at.offset as usize..(at.offset + at.len) as usize);
                effect.add_to_events(&mut events, payload);
            }
        }
        let shown = events.deliveries.iter().map(|delivery| {
            let stored = StoredMessage::decode(&delivery.payload).expect("a message");
            assert_eq!(stored.body, b"body");
            show(
                &queue::Annotations::decode(stored.annotations)
                    .expect("annotations")
                    .modified,
            )
        });
        shown.collect()
    }

    fn modify(&mut self, modify: queue::Modify) -> Vec<String> {
        self.send(|batch| batch.push(&Command::Modify(modify)))
    }

    fn used(&self) -> usize {
        self.machine.attribute_index.annotation_bytes()
            + self.machine.base.dead_letters.annotation_bytes()
    }
}

/// Requeues messages with an annotation whose value has `len` bytes.
fn annotate(messages: impl IntoIterator<Item = u64>, key: &str, len: usize) -> queue::Modify {
    queue::Modify {
        messages: messages.into_iter().collect(),
        annotations: Writer::write_to_new_buffer(|out| {
            out.map(|map| map.put_symbol_key(key).put(&*"v".repeat(len)));
        })
        .freeze(),
        ..queue::Modify::default()
    }
}

/// The sorted keys of a map, each with the length of its value.
fn show(map: &[u8]) -> String {
    let pairs = Value::from_trusted(map)
        .map_entries()
        .filter_map(|(key, value)| key.as_str().zip(value.as_str()));
    let mut pairs: Vec<_> = pairs
        .map(|(key, value)| format!("{key}={}", value.len()))
        .collect();
    pairs.sort();
    pairs.join(" ")
}

#[test]
fn annotations_and_failures_stay_with_a_message_and_its_dead_letter() {
    let mut queue = Queue::holding(2);
    assert_eq!(queue.modify(annotate([1], "x-a", 1)), ["x-a=1"]);
    assert_eq!(
        queue.modify(annotate([1, 2], "x-b", 2)),
        ["x-a=1 x-b=2", "x-b=2"]
    );
    queue.send(|batch| batch.push(&Command::Purge));
    let both = [NumberRange { first: 1, len: 2 }];
    assert_eq!(
        queue.send(|batch| batch.settle(Outcome::Reject, &both)),
        ["x-a=1 x-b=2", "x-b=2"]
    );
    queue.modify(queue::Modify {
        is_undeliverable: true,
        ..annotate([1], "x-a", 3)
    });
    queue.send(|batch| batch.settle(Outcome::Discard, &both));
    let letters = queue
        .machine
        .base()
        .dead_letters_from(0)
        .map(|(_, letter)| {
            format!(
                "{} {}",
                letter.failed_count,
                show(&letter.consumer_annotations.as_ref().expect("annotations").0)
            )
        });
    assert_eq!(letters.collect::<Vec<_>>(), ["1 x-a=3 x-b=2", "2 x-b=2"]);
    queue
        .machine
        .base
        .remove_dead_letters(RemovalReason::DeadLettered, &both);
    assert_eq!(queue.used(), 0);
}

#[test]
fn new_annotations_replace_the_old_ones_if_both_are_too_large() {
    let mut queue = Queue::holding(1);
    queue.modify(annotate([1], "x-a", 10_000));
    assert_eq!(queue.modify(annotate([1], "x-b", 10_000)), ["x-b=10000"]);
    for others in 1..ConsumerAnnotations::ENTRIES_MAX {
        let shown = queue.modify(annotate([1], &format!("x-{others}"), 0));
        assert_eq!(shown[0].split(' ').count(), 1 + others);
    }
    assert_eq!(queue.modify(annotate([1], "x-c", 0)), ["x-c=0"]);
}

#[test]
fn a_queue_without_room_for_annotations_requeues_messages_without_them() {
    let mut queue = Queue::holding(1_100);
    let shown = queue.modify(annotate(1..=1_100, "x-a", 16_000));
    assert_eq!((&*shown[1_000], &*shown[1_099]), ("x-a=16000", ""));
    queue.send(|batch| batch.settle(Outcome::Ack, &[NumberRange { first: 1, len: 1 }]));
    assert_eq!(
        queue.modify(annotate([1_100], "x-a", 16_000)),
        ["x-a=16000"]
    );
}

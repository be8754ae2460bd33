//! Rate limits over time, with a leader that writes an entry only for the machine's deadline.

use warren_model::message::group_key::GroupBy;
use warren_proto::record::encode_system_batch;

use super::*;
use crate::script::MESSAGE;

const SESSION: SessionId = SessionId {
    node: NodeId(1),
    incarnation: 1,
    id: 1,
};
const START_MS: u64 = 1_800_000_000_000;

struct Leader {
    machine: QueueMachine,
    entry_count: u64,
    time_ms: u64,
    /// The time of each delivery, counted from the start.
    delivery_times_ms: Vec<u64>,
}

impl Leader {
    /// Its entries all have the first version, as if it had not heard of the switch yet.
    fn new(settings: Arguments) -> Self {
        let mut leader = Self {
            machine: QueueMachine::new(Config::default()),
            entry_count: 0,
            time_ms: 0,
            delivery_times_ms: Vec::new(),
        };
        let config = Config {
            settings,
            ..Config::default()
        };
        let configure = Command::Configure(config.to_configure_command(1));
        leader.apply(&encode_system_batch(&configure));
        leader
    }

    fn with_queue_rate(rate: &str) -> Self {
        Self::new(Arguments {
            delivery_rate: rate.parse().ok(),
            ..Arguments::default()
        })
    }

    fn with_key_rate(rate: &str) -> Self {
        let grouping = MessageGroupSettings {
            rate: rate.parse().ok(),
            ..MessageGroupSettings::new(GroupBy::RoutingKey, 0)
        };
        Self::new(Arguments {
            grouping: Some(Box::new(grouping)),
            ..Arguments::default()
        })
    }

    fn apply(&mut self, payload: &[u8]) {
        self.entry_count += 1;
        let meta = Meta {
            version: version::OLDEST_SUPPORTED,
            timestamp_ms: START_MS + self.time_ms,
            ..meta(self.entry_count)
        };
        let mut effects = Vec::new();
        self.machine.apply(&meta, payload, &mut effects);
        for effect in effects {
            if matches!(effect, Effect::Deliver { .. }) {
                self.delivery_times_ms.push(self.time_ms);
            }
        }
    }

    /// Publishes a message for each key, and then starts a consumer that has credit for all.
    fn publish_and_consume(&mut self, keys: impl Iterator<Item = u32>) {
        let mut batch = BatchWriter::new(SESSION, 1);
        for key in keys {
            batch.publish(&Publish {
                routing_key: key.to_string().as_bytes(),
                ..MESSAGE
            });
        }
        batch.push(&Command::Attach(queue::Attach {
            consumer: 1,
            prefetch: 1_000_000,
            ..queue::Attach::default()
        }));
        self.apply(&batch.finish());
    }

    /// Writes an entry `late_ms` after each deadline, until there is none.
    fn follow_deadlines(&mut self, late_ms: u64) {
        while let Some(deadline_ms) = self.machine.next_deadline_ms() {
            self.time_ms = deadline_ms - START_MS + late_ms;
            self.apply(&encode_system_batch(&Command::Tick));
        }
    }

    fn restart(&mut self) {
        let snapshot = self.machine.snapshot();
        self.machine = QueueMachine::restore(Config::default(), &snapshot).expect("its snapshot");
    }
}

#[test]
fn a_high_rate_is_reached_with_few_entries_even_if_they_are_late() {
    for late_ms in [0, 60] {
        let mut leader = Leader::with_queue_rate("50000/s");
        leader.publish_and_consume(0..55_000);
        leader.follow_deadlines(late_ms);

        let times_ms = &leader.delivery_times_ms;
        assert_eq!(times_ms.len(), 55_000);
        assert_eq!(times_ms.partition_point(|ms| *ms == 0), 5_000);
        assert!((1_000..=1_005 + late_ms).contains(&leader.time_ms));
        assert!(leader.entry_count <= 202, "{}", leader.entry_count);
    }
}

#[test]
fn deliveries_are_spread_evenly_also_across_a_restart() {
    for (rate, expected_ms) in [
        ("1/h", [0, 3_600_000, 7_200_000, 10_800_000]),
        ("100/m", [0, 600, 1_200, 1_800]),
        ("15/s", [0, 34, 101, 167]),
        ("20/s", [0, 0, 50, 100]),
    ] {
        let mut leader = Leader::with_queue_rate(rate);
        leader.publish_and_consume(0..4);
        leader.restart();
        leader.follow_deadlines(0);
        assert_eq!(leader.delivery_times_ms, expected_ms, "{rate}");
    }
}

#[test]
fn one_key_reaches_a_high_rate() {
    let mut leader = Leader::with_key_rate("10000/s");
    leader.publish_and_consume(std::iter::repeat_n(7, 6_000));
    leader.follow_deadlines(0);
    assert_eq!(leader.delivery_times_ms.len(), 6_000);
    assert_eq!(leader.delivery_times_ms.last(), Some(&500));
    assert!(leader.entry_count <= 103, "{}", leader.entry_count);
}

#[test]
fn many_keys_resume_in_steps_and_their_counts_take_memory_until_they_end() {
    let keys = EXPIRED_MAX as u32 + 1;
    let mut leader = Leader::with_key_rate("1/m");
    leader.publish_and_consume((0..keys).chain(0..keys));
    leader.restart();
    assert_eq!(leader.machine.limiting_rate(), Some(LimitingRate::Key));
    let memory_bytes = leader.machine.memory_bytes();

    leader.follow_deadlines(0);
    let counts: Vec<(u64, usize)> = leader
        .delivery_times_ms
        .chunk_by(|one, next| one == next)
        .map(|equal| (equal[0], equal.len()))
        .collect();
    assert_eq!(
        counts,
        [(0, EXPIRED_MAX + 1), (60_000, EXPIRED_MAX), (60_005, 1)]
    );
    assert_eq!(leader.machine.snapshot_bytes(), 0);
    assert!(leader.machine.memory_bytes() < memory_bytes);
}

#[test]
fn the_time_of_an_empty_queue_does_not_jump_over_its_count() {
    let mut leader = Leader::with_queue_rate("1/m");
    let mut batch = BatchWriter::new(SESSION, 1);
    batch.publish(&MESSAGE);
    batch.push(&Command::Get(queue::Get {
        no_ack: true,
        ..queue::Get::default()
    }));
    leader.apply(&batch.finish());
    assert!(!leader.machine.may_time_jump_forward());

    leader.time_ms = 60_000;
    leader.apply(&encode_system_batch(&Command::Tick));
    assert!(leader.machine.may_time_jump_forward());
}

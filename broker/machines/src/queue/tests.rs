//! Checks the machine's invariants, and contains the test suites of the machine.

mod early;
mod generate;
mod message_groups;
mod model;
mod modified;
mod progress;
mod properties;
mod rate_limit;
mod suspects;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use warren_proto::MessageNumber;
use warren_proto::NodeId;
use warren_proto::machine::Meta;
use warren_proto::record::{
    BatchWriter, NumberRange, Outcome, Publish, RemovalReason, SessionEnd, StoredMessage,
};
use warren_proto::version;

use super::*;
use crate::base::consumers::Consumer;
use crate::base::*;
use crate::base::{ConsumerSlot, SessionSlot};
use crate::script::{Script, Scripted, keyed_properties, meta, option, ranges};
use crate::stream::StreamIndex;

const EXPIRED_MAX: usize = InternalLimits::DEFAULT.expiries_per_entry_max;

impl Scripted for QueueMachine {
    fn check_invariants(&self) {
        check(self);
    }

    fn push_own(batch: &mut BatchWriter, words: &[&str]) {
        push_own(batch, words);
    }

    fn describe_own(reply: &ReplyKind) -> Option<String> {
        describe_own(reply)
    }

    fn summary(&self) -> String {
        summary(self)
    }
}

#[test]
fn the_machine_answers_as_the_scripts_say() {
    let files = [
        "deliver",
        "settle",
        "sessions",
        "end",
        "limits",
        "outcomes",
        "retry",
        "expiry",
        "dead_letters",
        "priorities",
        "single_active",
        "timeouts",
        "configure",
        "allowances",
        "link_credit",
        "handover",
        "message_groups",
        "recent_keys",
        "rate_limit",
        "pause",
        "suspects",
        "marks",
        "interventions",
    ];
    for name in files {
        let mut script = Script::<QueueMachine>::new();
        let path = format!("src/queue/tests/cases/{name}.txt");
        warren_testkit::cases::check(&path, |command| script.perform(command));
    }
}

/// `act RANGES discard|move|retry=MS|expire=MS|cancel [term=N]`
fn act_command(words: &[&str]) -> queue::Act {
    use queue::act::Action;

    let action = match (words[2], option(words, "retry"), option(words, "expire")) {
        (_, Some(at_ms), _) => Action::RetryAtMs(at_ms),
        (_, _, Some(at_ms)) => Action::ExpireAtMs(at_ms),
        ("discard", ..) => Action::Discard(true),
        ("move", ..) => Action::MoveTo("target".to_owned()),
        _ => Action::CancelPending(true),
    };
    queue::Act {
        term: option(words, "term").unwrap_or_else(|| meta(1).term),
        messages: ranges(words[1])
            .into_iter()
            .flat_map(NumberRange::numbers)
            .collect(),
        action: Some(action),
        sent_ms: 0,
    }
}

/// `purge-group [KEY]`, or an [`act_command`].
fn push_own(batch: &mut BatchWriter, words: &[&str]) {
    if words[0] == "act" {
        batch.push(&Command::Act(act_command(words)));
        return;
    }
    assert_eq!(words[0], "purge-group", "no such command");
    batch.push(&Command::Call {
        offset: 0,
        payload: &[],
        request: words.get(1).unwrap_or(&"").as_bytes(),
    });
}

fn describe_acted(acted: &queue::Acted) -> String {
    let counts = [
        ("done", acted.done),
        ("pending", acted.pending),
        ("gone", acted.gone),
        ("unsuited", acted.unsuited),
        ("refused", acted.refused),
        ("without target", acted.without_target),
        ("stale", acted.is_stale.into()),
    ];
    let shown = counts.iter().filter(|(_, count)| *count > 0);
    Vec::from_iter(shown.map(|(name, count)| format!("{name} {count}"))).join(", ")
}

fn describe_own(kind: &ReplyKind) -> Option<String> {
    if let ReplyKind::Acted(acted) = kind {
        return Some(describe_acted(acted));
    }
    let ReplyKind::Answer(has_more) = kind else {
        return None;
    };
    Some(
        if **has_more == [0] {
            "done"
        } else {
            "more are left"
        }
        .to_owned(),
    )
}

fn summary(machine: &QueueMachine) -> String {
    let groups = machine.list_message_groups(9).largest.into_iter();
    let groups =
        groups.map(|group| format!(", '{}' {}+{}", group.key, group.ready, group.unsettled));
    let keys = Some(machine.base.deduplication_caches.key_count())
        .filter(|len| *len > 0)
        .map(|len| format!(", keys {len}"));
    let rate_counts = machine
        .key_counts()
        .filter(|counts| counts.len() > 0)
        .map(|counts| format!(", rate counts {}", counts.len()));
    groups.chain(keys).chain(rate_counts).collect()
}

#[test]
fn a_snapshot_of_a_newer_build_reports_its_version() {
    let mut machine = QueueMachine::new(Config::default());
    let newer = Meta {
        version: version::NEXT_FOR_UPGRADE_TESTS,
        ..meta(1)
    };
    machine.apply(&newer, &[], &mut Vec::new());
    let mut chunks = machine.snapshot();
    let restored = QueueMachine::restore(Config::default(), &chunks).expect("its own snapshot");
    assert_eq!(
        restored.base().stamp().version,
        version::NEXT_FOR_UPGRADE_TESTS
    );
    // A section that this build does not know.
    chunks.push(Bytes::from_static(&[200]));
    let error = QueueMachine::restore(Config::default(), &chunks).err();
    assert!(matches!(
        error,
        Some(warren_proto::machine::RestoreError::UnsupportedVersion(
            version::NEXT_FOR_UPGRADE_TESTS
        ))
    ));
}

/// If the first answer is lost, the next one would otherwise confirm a publish that the queue has
/// not taken.
#[test]
fn what_follows_an_unknown_command_is_refused_in_later_answers_too() {
    let mut machine = QueueMachine::new(Config::default());
    let session = SessionId {
        node: NodeId(1),
        incarnation: 1,
        id: 1,
    };
    let mut answers = Vec::new();
    for (index, first_seq, commands) in [
        (1, 1, &[Command::Tick, Command::Purge][..]),
        (2, 3, &[Command::Purge]),
    ] {
        let mut batch = BatchWriter::new(session, first_seq);
        for command in commands {
            batch.push(command);
        }
        answers.clear();
        machine.apply(&meta(index), &batch.finish(), &mut answers);
    }
    assert!(
        answers.contains(&Effect::Refused {
            session,
            range: NumberRange { first: 1, len: 2 }
        }),
        "{answers:?}"
    );
}

/// Snapshots have no field names, so a field that is added to one of these types, or moved, changes
/// their format.
#[test]
fn the_types_in_snapshots_keep_their_layout() {
    /// The value that the bytes decode to, with the names of its fields. All bytes must be used.
    fn read<T: serde::Serialize + serde::de::DeserializeOwned>(bytes: &[u8]) -> String {
        let (value, rest) = postcard::take_from_bytes::<T>(bytes).expect("a whole value");
        assert!(rest.is_empty());
        serde_json::to_string(&value)
            .expect("JSON")
            .replace('"', "")
            + "\n"
    }
    let layouts = [
        read::<Totals>(&[1; 26]),
        read::<Losses>(&[1; 3]),
        read::<Session>(&[1; 7]),
        read::<ReceiverState>(&[1; 2]),
        read::<UnackedMessage>(&[1; 9]),
        read::<Handover>(&[1; 12]),
        read::<ReceivedOrigins>(&[1; 8]),
        read::<DeadLetters>(&[1; 24]),
        read::<StreamIndex>(&[1; 23]),
        read::<delayed::DelayedMessage>(&[1; 6]),
        read::<attribute_index::Attributes>(&[1; 3]),
    ];
    assert_eq!(layouts.concat(), include_str!("tests/snapshot.layout"));
}

/// Checks the result of `QueueMachine::details` against a scan of all ready and unacked messages.
fn check_details(machine: &QueueMachine, cached_from: u64) {
    let details = machine.scanned_stats(cached_from);
    let ready: Vec<LogRef> = machine
        .ready
        .log_refs()
        .map(|(_, log_ref)| log_ref)
        .collect();
    let unacked: Vec<LogRef> = machine
        .unacked_in_log()
        .map(|(_, unacked)| unacked.log_ref)
        .collect();
    let all = || ready.iter().chain(&unacked);
    let first = all().min_by_key(|log_ref| (log_ref.index, log_ref.offset));
    assert_eq!(details.oldest_message.as_ref(), first);
    let is_cached = |log_ref: &&LogRef| log_ref.index >= cached_from;
    let cached = CachedMessageCounts {
        ready: ready.iter().filter(is_cached).count() as u64,
        unacked: unacked.iter().filter(is_cached).count() as u64,
        bytes: all()
            .filter(is_cached)
            .map(|log_ref| u64::from(log_ref.len))
            .sum(),
    };
    assert_eq!(details.cached_counts, Some(cached));
}

/// Checks the invariants after a command, and compares all counters with a full recount.
fn check(machine: &QueueMachine) {
    let unacked = machine
        .unacked
        .iter()
        .map(|(number, unacked)| (number, unacked.log_ref));
    let mut numbers = BTreeSet::new();
    let mut entries: BTreeMap<u64, u32> = BTreeMap::new();
    let delayed = machine
        .delayed
        .iter()
        .map(|(number, delayed)| (number, delayed.message.log_ref));
    for (number, log_ref) in machine.ready.log_refs().chain(unacked).chain(delayed) {
        assert!(numbers.insert(number), "message {number} is in two states");
        *entries.entry(log_ref.index).or_default() += 1;
    }
    // Orphans are in no entry.
    entries.remove(&0);
    for (_, dead_letter) in machine.base.dead_letters.iter_from(0) {
        *entries.entry(dead_letter.log_ref.index).or_default() += 1;
    }
    assert!(
        machine
            .unacked
            .iter()
            .all(|(number, _)| machine.ready.may_have_been_delivered(number)),
        "an unacked message is in the dense part"
    );
    assert!(
        machine
            .delayed
            .iter()
            .all(|(number, _)| machine.ready.may_have_been_delivered(number))
    );
    let first_due = machine
        .delayed
        .iter()
        .map(|(_, delayed)| delayed.ready_at_ms)
        .min();
    assert_eq!(machine.delayed.next_ready_at_ms(), first_due);
    assert!(
        first_due.is_none_or(|due_ms| due_ms > machine.base.now_ms),
        "the delay has passed"
    );
    check_details(
        machine,
        entries.keys().nth(entries.len() / 2).copied().unwrap_or(0),
    );
    assert_eq!(
        machine
            .base
            .live_entries
            .counts()
            .collect::<BTreeMap<_, _>>(),
        entries,
        "messages by entry"
    );
    assert_eq!(machine.ready.len(), machine.ready.log_refs().count());
    let bytes = |places: &mut dyn Iterator<Item = LogRef>| {
        places.map(|log_ref| u64::from(log_ref.len)).sum::<u64>()
    };
    assert_eq!(
        machine.ready.payload_bytes(),
        bytes(&mut machine.ready.log_refs().map(|(_, log_ref)| log_ref))
    );
    assert_eq!(
        machine.unacked_bytes,
        bytes(&mut machine.unacked.iter().map(|(_, unacked)| unacked.log_ref))
    );
    assert_eq!(machine.unacked.len(), machine.unacked.iter().count());
    check_unacked(machine);
    check_limits(machine, &numbers);
    let totals = machine.base.totals;
    let held = (numbers.len() + machine.base.dead_letters.len()) as u64;
    let gone: u64 = totals.removed.iter().map(|(_, count)| count).sum();
    assert_eq!(
        totals.published + totals.dropped_or_dead_on_arrival,
        held + gone,
        "a message was lost or duplicated: {totals:?}"
    );
    let numbered = |level: &ready::PriorityLevel| (level.next_number().get() & !(0xFF << 56)) - 1;
    let numbers: u64 = machine
        .ready
        .levels()
        .map(|(_, level)| numbered(level))
        .sum();
    let has_all = numbers == totals.published;
    assert!(
        has_all || numbers >= handover::LEASED_MESSAGES_MAX.into(),
        "only a handover skips numbers"
    );
}

/// Checks that nothing exceeds the limits, and that sizes, expiry times and keys are counted
/// correctly.
fn check_limits(machine: &QueueMachine, numbers: &BTreeSet<MessageNumber>) {
    let attribute_index = &machine.attribute_index;
    assert!(
        attribute_index
            .iter()
            .all(|(number, _)| numbers.contains(&number)),
        "attributes without a message"
    );
    let mut crashed = attribute_index.crash_records.iter();
    assert!(
        crashed.all(|(number, _)| numbers.contains(&number)),
        "a crash record without a message"
    );
    let ready = || {
        attribute_index
            .iter()
            .filter(|(number, _)| machine.ready.contains(*number))
    };
    assert_eq!(
        attribute_index.ready_counted_bytes(),
        ready()
            .map(|(_, attributes)| u64::from(attributes.counted_bytes))
            .sum::<u64>()
    );
    let keys: Vec<u128> = attribute_index
        .iter()
        .map(|(_, attributes)| attributes.deduplication_key)
        .filter(|key| *key > 0)
        .collect();
    assert_eq!(
        keys.len(),
        attribute_index.keys_len(),
        "two messages have the same key"
    );
    assert!(
        keys.iter()
            .all(|key| attribute_index.has_deduplication_key(*key))
    );
    let due = ready().filter(|(_, attributes)| attributes.expires_at_ms > 0);
    let first_due = due
        .map(|(number, attributes)| (attributes.expires_at_ms, number))
        .min();
    assert_eq!(attribute_index.next_expiry(), first_due);
    let has_handover = machine.handover.is_some();
    assert!(
        has_handover
            || machine.has_expiry_backlog()
            || first_due.is_none_or(|(due_ms, _)| due_ms > machine.base.now_ms)
    );
    if machine.base.config.settings.overflow == Overflow::DropHead && !has_handover {
        assert!(
            machine
                .base
                .config
                .settings
                .len_max
                .is_none_or(|max| machine.ready.len() as u64 <= max)
        );
        assert!(
            machine
                .base
                .config
                .settings
                .bytes_max
                .is_none_or(|max| attribute_index.ready_counted_bytes() <= max)
        );
    }
    for (_, unacked) in machine
        .unacked
        .iter()
        .filter(|(_, unacked)| unacked.consumer_slot != UnackedMessage::BASIC_GET_SLOT)
    {
        let consumer = machine.base.consumers.get(unacked.consumer_slot);
        if consumer.attach.timeout_ms == 0 {
            continue;
        }
        let timeout_ms = consumer.attach.timeout_ms
            + if consumer.is_amqp10_link() {
                timeouts::RELEASE_GRACE_PERIOD_MS
            } else {
                0
            };
        assert!(
            machine.next_ack_deadline_ms > 0
                && machine.next_ack_deadline_ms <= unacked.delivered_at_ms + timeout_ms
        );
    }
    if machine.base.config.settings.single_active_consumer {
        let served = machine
            .base()
            .consumer_rows()
            .filter(|consumer| !consumer.is_standby)
            .count();
        assert!(served <= 1);
        assert_eq!(
            machine.base.consumers.single_active_slot().is_some(),
            machine.base.consumers.visible_count() > 0
        );
    }
}

/// Checks that sessions, consumers and unacked messages refer to each other consistently.
fn check_unacked(machine: &QueueMachine) {
    let mut by_session: BTreeMap<SessionSlot, u64> = BTreeMap::new();
    let mut by_consumer: BTreeMap<ConsumerSlot, BTreeSet<u64>> = BTreeMap::new();
    for (_, unacked) in machine.unacked.iter() {
        *by_session.entry(unacked.session_slot).or_default() += 1;
        if unacked.consumer_slot != UnackedMessage::BASIC_GET_SLOT {
            assert_eq!(
                machine
                    .base
                    .consumers
                    .get(unacked.consumer_slot)
                    .session_slot,
                unacked.session_slot
            );
            let deliveries = by_consumer.entry(unacked.consumer_slot).or_default();
            assert!(
                deliveries.insert(unacked.delivery_id),
                "two messages have the same delivery id"
            );
        }
    }
    assert_eq!(
        machine.base.sessions.iter().count(),
        machine.base.session_slots.len()
    );
    for (id, slot) in &machine.base.session_slots {
        let session = &machine.base.sessions[*slot];
        assert_eq!(session.id, *id);
        assert_eq!(
            machine.receivers[*slot].unacked_count,
            by_session.get(slot).copied().unwrap_or(0)
        );
        for (number, consumer) in &session.consumer_slots {
            let consumer = machine.base.consumers.get(*consumer);
            assert_eq!(
                (consumer.session_slot, consumer.attach.consumer),
                (*slot, *number)
            );
        }
    }
    let consumers = machine.base.consumers.in_attach_order();
    assert_eq!(
        consumers.len(),
        machine
            .base
            .sessions
            .iter()
            .map(|(_, session)| session.consumer_slots.len())
            .sum::<usize>()
    );
    assert_eq!(
        machine.base.consumers.visible_count(),
        consumers
            .iter()
            .filter(|(_, consumer)| consumer.is_visible())
            .count()
    );
    let rotation: Vec<ConsumerSlot> = machine.base.consumers.slots_in_delivery_order().collect();
    assert_eq!(rotation.len(), machine.base.consumers.with_credit_count());
    for (slot, consumer) in &consumers {
        let unacked = by_consumer.get(slot);
        assert_eq!(
            consumer.unsettled_count,
            unacked.map_or(0, BTreeSet::len) as u64
        );
        assert!(
            unacked
                .and_then(BTreeSet::last)
                .is_none_or(|last| *last <= consumer.last_delivery_id)
        );
        assert!(
            !consumer.is_cancelled || consumer.unsettled_count > 0,
            "a cancelled consumer without unsettled deliveries remains"
        );
        check_credit(consumer);
        let positions = rotation.iter().filter(|other| *other == slot).count();
        assert_eq!(
            positions,
            usize::from(consumer.has_credit()),
            "a consumer is in the rotation if and only if it has credit"
        );
    }
    let attached = || {
        consumers
            .iter()
            .filter(|(_, consumer)| !consumer.is_cancelled)
    };
    assert!(
        attached().all(|(_, consumer)| !consumer.attach.exclusive)
            || machine.base.consumers.visible_count() == 1
    );
    let priorities: Vec<i64> = rotation
        .iter()
        .map(|slot| machine.base.consumers.get(*slot).attach.priority)
        .collect();
    assert!(priorities.is_sorted_by(|before, after| before >= after));
    assert!(
        !machine.has_deliverable_message()
            || rotation.is_empty()
            || machine.has_expiry_backlog()
            || machine.handover.is_some(),
        "a message is ready although a consumer has credit"
    );
}

#[test]
fn large_messages_wait_until_earlier_ones_are_written() {
    let mut machine = QueueMachine::new(Config::default());
    let session = SessionId {
        node: NodeId(1),
        incarnation: 1,
        id: 1,
    };
    let mut effects = Vec::new();
    let mut index = 0;
    let mut apply = |machine: &mut QueueMachine, batch: BatchWriter| {
        index += 1;
        machine.apply(&meta(index), &batch.finish(), &mut effects);
        let delivered = effects
            .iter()
            .filter(|effect| matches!(effect, Effect::Deliver { .. }))
            .count();
        effects.clear();
        delivered
    };
    let mut batch = BatchWriter::new(session, 1);
    batch.push(&Command::Attach(queue::Attach {
        consumer: 1,
        prefetch: 1_000,
        ..Default::default()
    }));
    let body = Bytes::from(vec![0; 1 << 20]);
    let message = Publish {
        persistent: true,
        priority: None,
        ttl_ms: None,
        origin: None,
        is_moved: false,
        is_possible_duplicate: false,
        format: warren_proto::record::Format::Amqp091,
        annotations: &[],
        bcc: b"",
        exchange: b"",
        routing_key: b"q",
        properties: &[0, 0],
        body: &[body],
    };
    for _ in 0..20 {
        batch.publish(&message);
    }
    assert_eq!(apply(&mut machine, batch), 8);
    let mut batch = BatchWriter::new(session, 22);
    batch.push(&Command::Written(queue::Written {
        consumer: 1,
        written: 5,
    }));
    assert_eq!(apply(&mut machine, batch), 5);
}

#[test]
fn a_cancelled_consumer_with_an_unsettled_delivery_drops_its_arguments() {
    let mut machine = QueueMachine::new(Config::default());
    let session = SessionId {
        node: NodeId(1),
        incarnation: 1,
        id: 1,
    };
    let mut batch = BatchWriter::new(session, 1);
    batch.push(&Command::Attach(queue::Attach {
        consumer: 1,
        prefetch: 1,
        arguments: vec![1; 1_000].into(),
        ..Default::default()
    }));
    batch.publish(&Publish {
        persistent: true,
        priority: None,
        ttl_ms: None,
        origin: None,
        is_moved: false,
        is_possible_duplicate: false,
        format: warren_proto::record::Format::Amqp091,
        annotations: &[],
        bcc: b"",
        exchange: b"",
        routing_key: b"q",
        properties: &[0, 0],
        body: &[],
    });
    machine.apply(&meta(1), &batch.finish(), &mut Vec::new());
    let mut batch = BatchWriter::new(session, 3);
    batch.push(&Command::Cancel(queue::Cancel {
        consumer: 1,
        ..Default::default()
    }));
    machine.apply(&meta(2), &batch.finish(), &mut Vec::new());
    let (_, consumer) = machine.base.consumers.in_attach_order()[0];
    assert!(consumer.is_cancelled && consumer.unsettled_count == 1);
    assert!(consumer.attach.arguments.is_empty());
}

#[test]
fn messages_that_expire_together_are_removed_in_steps() {
    const COUNT: usize = 2 * EXPIRED_MAX + 5;
    let session = SessionId {
        node: NodeId(1),
        incarnation: 1,
        id: 1,
    };
    let config = Config {
        settings: Arguments {
            dead_letter_exchange: Some("dead".into()),
            ..Arguments::default()
        },
        ..Config::default()
    };
    let mut machine = QueueMachine::new(config.clone());
    let mut effects = Vec::new();
    let mut apply = |machine: &mut QueueMachine, index, timestamp_ms, payload: &Bytes| {
        machine.apply(
            &Meta {
                timestamp_ms,
                ..meta(index)
            },
            payload,
            &mut effects,
        );
        check(machine);
        let is_delivery = |effect: &Effect| matches!(effect, Effect::Deliver { .. });
        effects.drain(..).filter(is_delivery).count()
    };
    let message = |ttl_ms| Publish {
        persistent: true,
        ttl_ms,
        routing_key: b"q",
        properties: &[0, 0],
        ..Publish::default()
    };
    let mut batch = BatchWriter::new(session, 1);
    for _ in 0..COUNT {
        batch.publish(&message(Some(1_000)));
    }
    batch.publish(&message(None));
    apply(&mut machine, 1, 1, &batch.finish());
    assert_eq!(machine.next_deadline_ms(), Some(1_001));

    // Expired messages are removed over several entries, and a consumer gets no delivery until all
    // of them are gone.
    let mut attach = BatchWriter::new(session, COUNT as u64 + 2);
    attach.push(&Command::Attach(queue::Attach {
        consumer: 1,
        ..Default::default()
    }));
    let mut got = machine.clone();
    let tick = warren_proto::record::encode_system_batch(&Command::Tick);
    assert_eq!(apply(&mut machine, 2, 2_000, &attach.finish()), 0);
    assert_eq!(
        (machine.ready.len(), machine.next_deadline_ms()),
        (EXPIRED_MAX + 6, Some(2_001))
    );
    let restored = QueueMachine::restore(config, &machine.snapshot()).expect("its own snapshot");
    assert_eq!(restored.next_deadline_ms(), machine.next_deadline_ms());
    assert_eq!(apply(&mut machine, 3, 2_001, &tick), 0);
    assert_eq!(
        (machine.ready.len(), machine.next_deadline_ms()),
        (6, Some(2_002))
    );
    assert_eq!(apply(&mut machine, 4, 2_002, &tick), 1);
    assert_eq!(
        (machine.base.dead_letters.len(), machine.next_deadline_ms()),
        (COUNT, None)
    );

    // A basic.get removes all expired messages at once, and gets its message in the same entry.
    let mut get = BatchWriter::new(session, COUNT as u64 + 2);
    get.push(&Command::Get(queue::Get::default()));
    assert_eq!(apply(&mut got, 2, 2_000, &get.finish()), 1);
    assert_eq!(
        (got.base.dead_letters.len(), got.next_deadline_ms()),
        (COUNT, None)
    );
}

#[test]
fn ticks_remove_an_expiry_backlog_in_steps_even_with_a_length_limit() {
    const COUNT: usize = 3 * EXPIRED_MAX + 1;
    let session = SessionId {
        node: NodeId(1),
        incarnation: 1,
        id: 1,
    };
    let mut machine = QueueMachine::new(Config {
        settings: Arguments {
            len_max: Some(COUNT as u64),
            ..Arguments::default()
        },
        ..Config::default()
    });
    let publishes = |first: usize, count: usize| {
        let mut batch = BatchWriter::new(session, first as u64);
        for _ in 0..count {
            batch.publish(&Publish {
                ttl_ms: Some(1_000),
                properties: &[0, 0],
                ..Publish::default()
            });
        }
        batch.finish()
    };
    machine.apply(&meta(1), &publishes(1, COUNT), &mut Vec::new());
    assert!(
        !machine.must_expire_before_commands(1_999, &|| true)
            && machine.must_expire_before_commands(2_000, &|| true)
    );
    machine.apply(
        &meta(2),
        &warren_proto::record::encode_system_batch(&Command::Tick),
        &mut Vec::new(),
    );
    check(&machine);
    assert_eq!(machine.ready.len(), COUNT - EXPIRED_MAX);
    assert!(!machine.must_expire_before_commands(2_000, &|| true));
    machine.apply(&meta(3), &publishes(COUNT + 1, 1), &mut Vec::new());
    assert_eq!(machine.ready.len(), 1);
}

#[test]
fn time_without_a_working_leader_does_not_count_towards_the_expiry() {
    let config = Config {
        settings: Arguments {
            expires_ms: Some(10_000),
            ..Arguments::default()
        },
        ..Config::default()
    };
    let ends = |entries: &[(u64, u64)]| {
        let mut machine = QueueMachine::new(config.clone());
        let mut effects = Vec::new();
        for (index, &(term, timestamp_ms)) in (1..).zip(entries) {
            let meta = Meta {
                term,
                timestamp_ms,
                ..meta(index)
            };
            machine.apply(
                &meta,
                &warren_proto::record::encode_system_batch(&Command::Tick),
                &mut effects,
            );
            machine = QueueMachine::restore(config.clone(), &machine.snapshot())
                .expect("its own snapshot");
        }
        machine.base.is_deleted
    };
    assert!(
        ends(&[(1, 1_000), (1, 6_000), (1, 11_000)]),
        "the leader has waited"
    );
    assert!(
        !ends(&[(1, 1_000), (1, 6_000), (2, 11_000)]),
        "a new leader has begun"
    );
    assert!(!ends(&[(1, 1_000), (1, 60_000)]), "the leader was frozen");
    assert!(
        !ends(&[(1, 1_000), (1, 10_000), (1, 11_000)]),
        "the leader was frozen until just before the end"
    );
    assert!(
        ends(&[(1, 1_000), (1, 60_000), (1, 65_000), (1, 70_000)]),
        "the leader has waited after a freeze"
    );
}

#[test]
fn messages_of_lost_entries_are_removed_and_their_consumers_go_on() {
    let session = SessionId {
        node: NodeId(1),
        incarnation: 1,
        id: 1,
    };
    let apply = |machine: &mut QueueMachine, index: u64, payload: Bytes| {
        let mut effects = Vec::new();
        machine.apply(&meta(index), &payload, &mut effects);
        check(machine);
        effects
    };
    let attach = |seq: u64, consumer: u32| {
        let mut batch = BatchWriter::new(session, seq);
        batch.push(&Command::Attach(queue::Attach {
            consumer,
            prefetch: 1,
            ..Default::default()
        }));
        batch.finish()
    };
    let entries = [1, 3].map(|first| NumberRange { first, len: 1 });
    let lost = warren_proto::record::encode_system_batch(&Command::EntriesLost(entries.to_vec()));
    // With a retry delay, the consumer's lost message becomes delayed instead of ready.
    let delay = DelayedRetry {
        failed: true,
        returned: true,
        min_ms: 60_000,
        max_ms: 60_000,
    };
    for delayed_retry in [None, Some(delay)] {
        let mut machine = QueueMachine::new(Config {
            internal_limits: Default::default(),
            is_paused: false,
            kind: Kind::Quorum,
            settings: Arguments {
                delayed_retry,
                ..Arguments::default()
            },
            auto_delete: true,
        });
        for index in 1..=4 {
            let mut batch = BatchWriter::new(session, index);
            batch.publish(&Publish {
                ttl_ms: Some(600_000),
                properties: &[0, 0],
                ..Publish::default()
            });
            apply(&mut machine, index, batch.finish());
        }
        apply(&mut machine, 5, attach(5, 1));
        let effects = apply(&mut machine, 6, lost.clone());
        let reply = |seq, kind| Effect::Reply {
            session,
            seq,
            reply: queue::Reply { kind: Some(kind) },
        };
        let gap = reply(
            0,
            ReplyKind::DeliveriesLost(queue::DeliveriesLost {
                consumer: 1,
                first: 1,
                end: 2,
            }),
        );
        assert!(
            matches!(&effects[..], [first, Effect::Deliver { number: MessageNumber(2), delivery_id: 2, .. }] if *first == gap)
        );
        assert_eq!(
            (
                machine.live_entry_ranges(),
                machine.base.totals.removed[RemovalReason::Lost]
            ),
            (vec![2..3, 4..5], 2)
        );

        // A session that has missed all that gets the same answers again.
        let consumers = vec![queue::ResyncConsumer {
            consumer: 1,
            next: 1,
            ..Default::default()
        }];
        let mut again = Vec::new();
        machine.answer_resync(
            &queue::Resync {
                node: 1,
                incarnation: 1,
                id: 1,
                consumers,
                ..Default::default()
            },
            &mut again,
        );
        assert_eq!(again, [effects[1].clone(), gap]);
        assert_eq!(
            apply(&mut machine, 7, attach(5, 1))[0],
            reply(5, ReplyKind::Attached(Default::default()))
        );
        assert!(
            apply(&mut machine, 8, lost.clone()).is_empty(),
            "a repeated command has no effect"
        );
    }
}

fn check_credit(consumer: &Consumer) {
    assert!(consumer.written_to_socket_count <= consumer.last_delivery_id);
    if consumer.attach.no_ack || consumer.attach.prefetch == 0 {
        assert!(
            (consumer.last_delivery_id - consumer.written_to_socket_count)
                .min(consumer.unsettled_count)
                <= UNWRITTEN_DELIVERIES_MAX
        );
    } else {
        assert!(
            consumer.unsettled_count <= u64::from(consumer.attach.prefetch),
            "over its prefetch limit"
        );
    }
}

/// Applies entries 1 to 4, which have two publishes each. `lost_messages` says for each entry how
/// many of its last messages are lost; with 3, the whole entry is.
fn machine_after_damage(lost_messages: [usize; 4]) -> QueueMachine {
    let session = SessionId {
        node: NodeId(1),
        incarnation: 1,
        id: 1,
    };
    let mut machine = QueueMachine::new(Config::default());
    for (index, lost) in (1..).zip(lost_messages) {
        let mut batch = BatchWriter::new(session, 2 * index - 1);
        for _ in 0..2 {
            batch.publish(&Publish {
                properties: &[0, 0],
                ..Publish::default()
            });
        }
        let payload = batch.finish();
        let mut holes: Vec<_> = warren_proto::record::message_ranges(&payload)
            .map(|message| message.range)
            .collect();
        holes.drain(..2_usize.saturating_sub(lost));

        match lost {
            0 => machine.apply(&meta(index), &payload, &mut Vec::new()),
            3 => machine.base_mut().record_lost_entry_and_salvage(index),
            _ => machine.apply_damaged_entry(&meta(index), &payload, &holes, &mut Vec::new()),
        }
        machine =
            QueueMachine::restore(machine.base().declared_config.clone(), &machine.snapshot())
                .expect("its own snapshot");
    }
    machine
}

#[test]
fn a_report_does_not_end_a_salvage_that_has_met_more_damage() {
    // The report in entry 5 names entry 2. Its leader knew of the first damage.
    let after_report = |known, actual| {
        let mut report = BatchWriter::new(SessionId::SYSTEM, 0);
        let known = machine_after_damage(known).base().known_damage();
        report.push(&Command::KnownDamage(known));
        report.push(&Command::PartsLost(2, Vec::new()));
        let mut machine = machine_after_damage(actual);
        machine.apply(&meta(5), &report.finish(), &mut Vec::new());
        machine
    };

    for damage in [[0, 1, 0, 0], [0, 3, 0, 0], [0, 3, 1, 3]] {
        let machine = after_report(damage, damage);
        assert_eq!(machine.base().salvage_start_index, None, "{damage:?}");
        assert_ne!(machine.base().numbering_id, 0);
    }
    for (known, actual) in [
        ([0, 0, 0, 0], [0, 3, 0, 0]),
        ([0, 1, 0, 0], [0, 2, 0, 0]),
        ([0, 1, 0, 0], [0, 3, 0, 0]),
        ([0, 3, 0, 0], [0, 3, 0, 1]),
        ([0, 3, 0, 0], [0, 3, 3, 0]),
        ([0, 3, 0, 0], [3, 3, 0, 0]),
        ([0, 3, 1, 0], [0, 3, 2, 0]),
    ] {
        let machine = after_report(known, actual);
        assert_eq!(machine.base().salvage_start_index, Some(5), "{actual:?}");
    }
}

#[test]
fn only_a_salvage_with_uncounted_damage_asks_for_a_snapshot() {
    // Before its first entry, a machine has the oldest format version.
    for (lost_index, asks) in [(1, true), (2, false)] {
        let mut machine = QueueMachine::new(Config::default());
        let tick = warren_proto::record::encode_system_batch(&Command::Tick);
        for index in 1..lost_index {
            machine.apply(&meta(index), &tick, &mut Vec::new());
        }
        machine.base_mut().record_lost_entry_and_salvage(lost_index);
        assert!(!machine.base_mut().take_snapshot_request());

        let report = Command::PartsLost(lost_index, Vec::new());
        let report = warren_proto::record::encode_system_batch(&report);
        machine.apply(&meta(5), &report, &mut Vec::new());
        assert_eq!(machine.base_mut().take_snapshot_request(), asks);
        assert!(!machine.base_mut().take_snapshot_request());
    }
}

#[test]
fn a_queue_with_a_truncated_log_has_a_new_numbering_id_each_time() {
    let mut machine = machine_after_damage([0; 4]);
    let report = warren_proto::record::encode_system_batch(&Command::EntriesLost(Vec::new()));
    let mut ids = BTreeSet::from([machine.base().numbering_id]);
    for index in [5, 6] {
        machine.apply(&meta(index), &report, &mut Vec::new());
        machine =
            QueueMachine::restore(machine.base().declared_config.clone(), &machine.snapshot())
                .expect("its own snapshot");
        assert!(ids.insert(machine.base().numbering_id));
    }
}

#[test]
fn a_salvage_ignores_the_removal_of_dead_letters() {
    let mut machine = machine_after_damage([0, 3, 0, 0]);
    machine.base_mut().config = Config {
        settings: Arguments {
            len_max: Some(0),
            dead_letter_exchange: Some("letters".into()),
            ..Arguments::default()
        },
        ..Config::default()
    };
    let tick = warren_proto::record::encode_system_batch(&Command::Tick);
    machine.apply(&meta(5), &tick, &mut Vec::new());
    assert_eq!(machine.base().dead_letter_count(), 6);

    let (first, _) = machine
        .base()
        .dead_letters_from(0)
        .next()
        .expect("it has six");
    let letters = vec![NumberRange { first, len: 6 }];
    let removal = Command::RemoveDeadLetters(RemovalReason::DeadLettered, letters);
    let removal = warren_proto::record::encode_system_batch(&removal);
    machine.apply(&meta(6), &removal, &mut Vec::new());
    assert_eq!(machine.base().dead_letter_count(), 6);

    let report = warren_proto::record::encode_system_batch(&Command::PartsLost(2, Vec::new()));
    machine.apply(&meta(7), &report, &mut Vec::new());
    machine.apply(&meta(8), &removal, &mut Vec::new());
    assert_eq!(machine.base().dead_letter_count(), 0);
}

#[test]
fn after_an_entry_that_was_never_applied_no_other_message_is_lost() {
    let session = SessionId {
        node: NodeId(1),
        incarnation: 1,
        id: 1,
    };
    let settings = Arguments {
        len_max: Some(1),
        overflow: Overflow::RejectPublish,
        ..Arguments::default()
    };
    let mut machine = QueueMachine::new(Config {
        settings,
        auto_delete: true,
        ..Config::default()
    });
    let mut effects = Vec::new();
    for index in 1..=7 {
        let mut batch = BatchWriter::new(session, index);
        match index {
            1 => batch.push(&Command::Attach(queue::Attach {
                consumer: 1,
                prefetch: 1,
                ..Default::default()
            })),
            // These numbers meant the messages of entries 2 and 3. Now they would mean those of 3
            // and 5.
            4 | 6 => batch.settle(
                Outcome::Ack,
                &[NumberRange {
                    first: index / 2 - 1,
                    len: 1,
                }],
            ),
            _ => batch.publish(&Publish {
                properties: &[0, 0],
                ..Publish::default()
            }),
        }
        match index {
            2 => machine.base_mut().record_lost_entry_and_salvage(index),
            _ => machine.apply(&meta(index), &batch.finish(), &mut effects),
        }
        machine =
            QueueMachine::restore(machine.base().declared_config.clone(), &machine.snapshot())
                .expect("its own snapshot");
    }
    assert!(!effects.iter().any(|effect| matches!(
        effect,
        Effect::Applied {
            last_applied_seq: 2..,
            ..
        }
    )));
    let end = warren_proto::record::encode_system_batch(&Command::EntriesLost(vec![NumberRange {
        first: 2,
        len: 1,
    }]));
    machine.apply(&meta(8), &end, &mut effects);
    assert_eq!(machine.live_entry_ranges(), [3..4, 5..6, 7..8]);
    assert_eq!(
        (
            machine.base().salvage_start_index,
            machine.base().losses.entries,
            machine.base().session_ids().count()
        ),
        (None, 1, 0)
    );
    assert!(
        std::iter::from_fn(|| machine.ready.pop()).all(|(_, message)| message.acquired_count > 0)
    );
}

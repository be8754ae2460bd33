//! Compares a stream with a plain list of its messages, for random publishers, start positions and
//! retention limits.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use proptest::prelude::*;
use warren_proto::NodeId;
use warren_proto::queue::{StreamFrom, stream_from::At};
use warren_proto::record::{
    BATCH_HEADER_LEN, BatchWriter, MessageOrigin, Publish, SessionEnd, SessionId,
    encode_system_batch, publish_offsets_and_lens,
};

use warren_proto::machine::Meta;

use super::*;
use crate::base::*;
use crate::script::meta;

#[derive(Clone, Debug)]
enum Step {
    /// A session sends a batch with new messages of these body sizes, preceded by its last `again`
    /// messages. The first sequence number is too high by `gap`.
    Publish {
        who: usize,
        sizes: Vec<u16>,
        again: usize,
        gap: u64,
        dead_letter: Option<u64>,
        /// Damages this byte of the batch, counted from the end of its header.
        damage: Option<usize>,
    },
    /// Ends the entry. The next `skip` log indexes hold no messages.
    Entry {
        skip: u64,
    },
    Wait(u64),
    Attach(At),
    SessionDown(usize),
    Configure(Box<Config>),
    Snapshot,
}

/// A message that the stream has accepted.
#[derive(Clone, Debug)]
struct Message {
    index: u64,
    offset: u32,
    len: u32,
    time_ms: u64,
    /// The offset of the first message in the segment that holds this message.
    segment: u64,
}

/// The size of a message's body, and its number if it is a dead letter.
type Sent = (u16, Option<u64>);

struct World {
    config: Config,
    version: u64,
    machine: StreamMachine,
    /// A second machine that applies the same entries, but is sometimes restored from a snapshot.
    restored: StreamMachine,
    /// All accepted messages; the index is the offset.
    messages: Vec<Message>,
    /// The offset of the first message that retention has not dropped.
    first: u64,
    segment: (u64, u64),
    /// All messages that each session has sent.
    sent: Vec<(SessionId, Vec<Sent>)>,
    dead_letters: BTreeSet<u64>,
    consumers: u32,
    attached: Vec<(SessionId, u64, At)>,
    entry: Vec<u8>,
    payloads: BTreeMap<u64, Bytes>,
    index: u64,
    time_ms: u64,
    next_id: u64,
}

fn session(id: u64) -> SessionId {
    SessionId {
        node: NodeId(1),
        incarnation: 1,
        id,
    }
}

impl World {
    fn new(config: Config) -> Self {
        Self {
            machine: StreamMachine::new(config.clone()),
            restored: StreamMachine::new(config.clone()),
            config,
            version: 0,
            messages: Vec::new(),
            first: 0,
            segment: (0, 0),
            sent: (1..=3).map(|id| (session(id), Vec::new())).collect(),
            dead_letters: BTreeSet::new(),
            consumers: 0,
            attached: Vec::new(),
            entry: Vec::new(),
            payloads: BTreeMap::new(),
            index: 1,
            time_ms: 1_000,
            next_id: 4,
        }
    }

    fn step(&mut self, step: &Step) {
        match step {
            Step::Publish {
                who,
                sizes,
                again,
                gap,
                dead_letter,
                damage,
            } => {
                let (id, sent) = &mut self.sent[*who];
                let from = sent.len() - again.min(&sent.len());
                // The test cannot tell which dead letters of a damaged batch, or of one with a gap,
                // are accepted.
                let dead_letter = dead_letter.filter(|_| damage.is_none() && *gap == 0);
                let new = sizes.iter().map(|size| (*size, dead_letter));
                let batch_of: Vec<_> = sent[from..].iter().copied().chain(new).collect();
                let mut batch = BatchWriter::new(*id, from as u64 + 1 + gap);
                for (size, dead_letter) in &batch_of {
                    let body = [Bytes::from(vec![7; usize::from(*size)])];
                    let origin = dead_letter.map(|message_number| MessageOrigin {
                        source_group: 9,
                        message_number,
                        resend_low_watermark: 0,
                    });
                    batch.publish(&Publish {
                        origin,
                        properties: &[0, 0],
                        body: &body,
                        ..Publish::default()
                    });
                }
                let mut bytes = batch.finish().to_vec();
                if let Some(at) = damage {
                    let at = BATCH_HEADER_LEN + at % (bytes.len() - BATCH_HEADER_LEN);
                    bytes[at] ^= 0x55;
                }
                // The test only predicts the result of undamaged batches without a gap.
                if damage.is_none() && *gap == 0 {
                    let sent = std::mem::take(sent);
                    let known = sent.len();
                    let start = self.entry.len() as u32;
                    for (nth, ((offset, len), (_, dead_letter))) in
                        publish_offsets_and_lens(&bytes).zip(&batch_of).enumerate()
                    {
                        let is_new = from + nth >= known
                            && dead_letter
                                .is_none_or(|dead_letter| self.dead_letters.insert(dead_letter));
                        if is_new {
                            self.take(start + offset, len);
                        }
                    }
                    self.sent[*who].1 = sent.into_iter().take(from).chain(batch_of).collect();
                } else {
                    self.finish();
                    let before = self.machine.stream_index.next_offset();
                    self.entry = bytes;
                    self.apply_unpredicted(before);
                    let last_seq = self.machine.base().last_applied_seq(self.sent[*who].0) as usize;
                    let (_, sent) = &mut self.sent[*who];
                    if last_seq > sent.len() {
                        // The machine counts damaged commands as applied, so the session's numbers
                        // no longer match. A new session replaces it.
                        self.replace(*who);
                    }
                    return;
                }
                self.entry.extend_from_slice(&bytes);
            }
            Step::Entry { skip } => {
                self.finish();
                self.index += skip;
            }
            Step::Wait(ms) => {
                self.finish();
                self.time_ms += ms;
                self.entry
                    .extend_from_slice(&encode_system_batch(&Command::Tick));
                self.finish();
            }
            Step::Attach(from) => {
                self.consumers += 1;
                let reader = session(1_000 + u64::from(self.consumers));
                let mut batch = BatchWriter::new(reader, 1);
                batch.push(&Command::Attach(queue::Attach {
                    consumer: 1,
                    prefetch: 1,
                    from: Some(StreamFrom {
                        at: Some(*from),
                        not_before_ms: 0,
                    }),
                    ..queue::Attach::default()
                }));
                self.entry.extend_from_slice(&batch.finish());
                self.attached
                    .push((reader, self.messages.len() as u64, *from));
            }
            Step::SessionDown(who) => {
                self.finish();
                let id = self.sent[*who].0;
                self.entry
                    .extend_from_slice(&encode_system_batch(&Command::SessionDown(
                        id,
                        SessionEnd::Unknown,
                    )));
                self.replace(*who);
            }
            Step::Configure(config) => {
                self.finish();
                self.version += 1;
                self.config = Config::clone(config);
                let configure = config.to_configure_command(self.version);
                self.entry
                    .extend_from_slice(&encode_system_batch(&Command::Configure(configure)));
                self.finish();
            }
            Step::Snapshot => {
                self.finish();
                let chunks = self.restored.snapshot();
                let declared = self.restored.base().declared_config.clone();
                self.restored = StreamMachine::restore(declared, &chunks)
                    .expect("a machine can restore its own snapshot");
            }
        }
    }

    fn replace(&mut self, who: usize) {
        self.sent[who] = (session(self.next_id), Vec::new());
        self.next_id += 1;
    }

    fn take(&mut self, offset: u32, len: u32) {
        let begins = self
            .messages
            .last()
            .is_none_or(|last| last.index != self.index);
        let limit = self.config.settings.segment_bytes.unwrap_or(500_000_000);
        if begins && self.segment.1 >= limit {
            self.segment = (self.messages.len() as u64, 0);
        }
        self.segment.1 += u64::from(len);
        self.messages.push(Message {
            index: self.index,
            offset,
            len,
            time_ms: self.time_ms,
            segment: self.segment.0,
        });
    }

    /// Applies an entry for which the test cannot predict the accepted messages, and adds those
    /// that the machine has accepted.
    fn apply_unpredicted(&mut self, before: u64) {
        let payload = Bytes::from(std::mem::take(&mut self.entry));
        self.apply(&payload);
        let stream = &self.machine.stream_index;
        let count = stream.next_offset() - before;
        if count > 0 {
            let spans = stream.message_spans(self.index, &payload);
            assert_eq!(spans.len() as u64, count);
            for span in spans {
                self.take(span.start_byte, span.len);
            }
        }
        self.check();
        self.payloads.insert(self.index, payload);
        self.index += 1;
        self.time_ms += 100;
    }

    fn finish(&mut self) {
        let payload = Bytes::from(std::mem::take(&mut self.entry));
        if payload.is_empty() {
            return;
        }
        self.payloads.insert(self.index, payload.clone());
        let effects = self.apply(&payload);
        for (reader, next, from) in std::mem::take(&mut self.attached) {
            self.check_start(&effects, reader, next, from);
        }
        self.check();
        self.index += 1;
        self.time_ms += 100;
    }

    fn apply(&mut self, payload: &[u8]) -> Vec<Effect> {
        let meta = Meta {
            timestamp_ms: self.time_ms,
            ..meta(self.index)
        };
        let mut effects = Vec::new();
        let mut again = Vec::new();
        self.machine.apply(&meta, payload, &mut effects);
        self.restored.apply(&meta, payload, &mut again);
        assert_eq!(effects, again);
        assert_eq!(self.machine.snapshot(), self.restored.snapshot());
        assert!(
            !effects
                .iter()
                .any(|effect| matches!(effect, Effect::Deliver { .. }))
        );
        effects
    }

    /// Checks the start offset of a reader that attached when the stream's next offset was `next`.
    fn check_start(&self, effects: &[Effect], reader: SessionId, next: u64, from: At) {
        let offset = effects.iter().find_map(|effect| match effect {
            Effect::Reply { session, reply, .. } if *session == reader => match reply.kind {
                Some(ReplyKind::Attached(attached)) => attached.offset,
                _ => None,
            },
            _ => None,
        });
        let offset = offset.expect("an answer with a position");
        let first = self.first;
        let since = |time_ms: u64| {
            // A search for a start time ignores the messages of the entry that is being applied.
            let known = self.messages.iter().zip(0..next);
            let mut known =
                known.filter(|(message, at)| *at >= first && message.index < self.index);
            known
                .find(|(message, _)| message.time_ms >= time_ms)
                .map(|(_, at)| at)
        };
        match from {
            At::Next(_) => assert_eq!(offset, next),
            At::First(_) => assert_eq!(offset, first.min(next)),
            At::Last(_) => assert_eq!(offset, next.saturating_sub(1).max(first.min(next))),
            At::Offset(wanted) => assert_eq!(offset, wanted.max(first)),
            At::TimeMs(_) | At::AgeMs(_) => {
                let time_ms = match from {
                    At::TimeMs(time_ms) => time_ms,
                    At::AgeMs(age_ms) => self.time_ms.saturating_sub(age_ms),
                    _ => unreachable!("one of the two"),
                };
                let attached = self
                    .machine
                    .base()
                    .attach_command(reader, 1)
                    .expect("attached");
                let not_before_ms = attached.from.map_or(0, |from| from.not_before_ms);
                match since(time_ms) {
                    None => {
                        let of_entry = |message: &&Message| {
                            message.index == self.index && time_ms <= self.time_ms
                        };
                        let known = &self.messages[..next as usize];
                        let open = known.iter().rev().take_while(of_entry).count() as u64;
                        assert_eq!((offset, not_before_ms), (next - open, 0));
                    }
                    Some(at) => {
                        assert!(
                            offset <= at,
                            "{offset} is behind the first message in time, {at}"
                        );
                        assert_eq!(not_before_ms, time_ms);
                    }
                }
            }
        }
    }

    /// Checks that exactly the expected messages exist and can be found.
    fn check(&mut self) {
        let stream = &self.machine.stream_index;
        assert_eq!(stream.next_offset(), self.messages.len() as u64);
        let first = stream.first_offset();
        assert!(first >= self.first, "a dropped message has come back");
        let segment = self.segment.0;
        let is_expired = |message: &Message| {
            let age_ms = self.config.settings.age_max_ms;
            age_ms.is_some_and(|age_ms| message.time_ms + age_ms <= self.time_ms)
        };
        let mut following_bytes: u64 = self.messages[first as usize..]
            .iter()
            .map(|message| u64::from(message.len))
            .sum();
        assert_eq!(stream.payload_bytes(), following_bytes);
        // Only messages beyond a limit may be dropped, and never those of the current segment.
        if first > self.first {
            let last = &self.messages[first as usize - 1];
            assert!(
                first <= segment,
                "a message of the current segment was dropped"
            );
            assert!(last.segment < segment);
            let is_over_limit = self
                .config
                .settings
                .bytes_max
                .is_some_and(|max| following_bytes >= max);
            assert!(
                is_expired(last) || is_over_limit,
                "message {} was dropped without a reason",
                first - 1
            );
        }
        self.first = first;
        // Messages beyond a limit must be dropped, unless their chunk also holds messages within
        // the limit.
        let mut expected = BTreeMap::<u64, Vec<(u32, u32)>>::new();
        for (offset, message) in (first..).zip(&self.messages[first as usize..]) {
            expected
                .entry(message.index)
                .or_default()
                .push((message.offset, message.len));
            following_bytes -= u64::from(message.len);
            let is_over = is_expired(message)
                || self
                    .config
                    .settings
                    .bytes_max
                    .is_some_and(|max| following_bytes >= max);
            if message.segment < segment && is_over {
                let first = &self.messages[first as usize];
                assert!(
                    message.index - first.index < 64 && first.segment == message.segment,
                    "message {offset} should have been dropped"
                );
            }
        }
        let live: Vec<u64> = self
            .machine
            .live_entry_ranges()
            .into_iter()
            .flatten()
            .collect();
        assert!(live.iter().eq(expected.keys()));
        assert!(
            (0..self.index + 2)
                .all(|index| self.machine.is_entry_live(index) == expected.contains_key(&index))
        );
        // Finds every message in the way in which readers do.
        let mut at = stream.search_start_for_offset(first);
        let mut offset = first;
        while let Some((index, start)) = at {
            assert_eq!(start, offset);
            if let Some(payload) = self.payloads.get(&index) {
                let spans = stream
                    .message_spans(index, payload)
                    .into_iter()
                    .map(|span| (span.start_byte, span.len));
                assert_eq!(spans.collect::<Vec<_>>(), expected[&index], "entry {index}");
            }
            for nth in 0..expected[&index].len() as u64 {
                let (before, start) = stream
                    .search_start_for_offset(offset + nth)
                    .expect("the message exists");
                assert!(before <= index && start <= offset + nth);
            }
            offset += expected[&index].len() as u64;
            at = stream
                .next_entry_with_messages(index)
                .map(|index| (index, offset));
        }
        assert_eq!(offset, stream.next_offset());
        assert_eq!(stream.search_start_for_offset(stream.next_offset()), None);
        let due = self.machine.next_deadline_ms();
        assert!(due.is_none_or(|due_ms| due_ms > self.time_ms));
        if let Some(age_ms) = self.config.settings.age_max_ms
            && first < segment
        {
            assert!(due.is_some_and(
                |due_ms| due_ms <= self.messages[segment as usize - 1].time_ms + age_ms
            ));
        }
        let mut freed = Vec::new();
        let mut again = Vec::new();
        self.machine.take_freed_entries(&mut freed);
        self.restored.take_freed_entries(&mut again);
        assert_eq!(freed, again);
        let is_gone = |index: &u64| !expected.contains_key(index) && *index <= self.index;
        assert!(freed.iter().all(is_gone));
    }
}

fn config() -> impl Strategy<Value = Config> {
    use proptest::option::weighted;
    (
        weighted(0.6, 0..2_000u64),
        weighted(0.5, 1..4_000u64),
        weighted(0.9, 0..600u64),
    )
        .prop_map(|(bytes_max, age_max_ms, segment_bytes)| Config {
            is_paused: false,
            kind: Kind::Stream,
            settings: Arguments {
                bytes_max,
                age_max_ms,
                segment_bytes,
                ..Arguments::default()
            },
            ..Config::default()
        })
}

fn step() -> impl Strategy<Value = Step> {
    use proptest::option::weighted;
    let sizes = proptest::collection::vec(0..90u16, 1..6);
    let publish = (
        0..3usize,
        sizes,
        prop_oneof![3 => Just(0usize), 1 => 1..5usize],
        prop_oneof![12 => Just(0u64), 1 => 1..3u64],
        weighted(0.1, 1..9u64),
        weighted(0.05, any::<usize>()),
    );
    let from = prop_oneof![
        Just(At::Next(true)),
        Just(At::First(true)),
        Just(At::Last(true)),
        (0..60u64).prop_map(At::Offset),
        (0..20_000u64).prop_map(At::TimeMs),
        (0..5_000u64).prop_map(At::AgeMs),
    ];
    prop_oneof![
        20 => publish.prop_map(|(who, sizes, again, gap, dead_letter, damage)|
            Step::Publish { who, sizes, again, gap, dead_letter, damage }),
        12 => prop_oneof![4 => Just(0u64), 2 => 1..5u64, 1 => 60..70u64].prop_map(|skip| Step::Entry { skip }),
        2 => (0..3_000u64).prop_map(Step::Wait),
        3 => from.prop_map(Step::Attach),
        1 => (0..3usize).prop_map(Step::SessionDown),
        1 => config().prop_map(|config| Step::Configure(Box::new(config))),
        2 => Just(Step::Snapshot),
    ]
}

proptest! {
    #[test]
    fn a_stream_finds_its_messages_and_obeys_retention(config in config(), steps in proptest::collection::vec(step(), 1..150)) {
        let mut world = World::new(config);
        for step in &steps {
            world.step(step);
        }
        world.finish();
        check_ended(&mut world);
    }

    #[test]
    fn a_corrupt_snapshot_does_not_break_a_stream(
        config in config(), steps in proptest::collection::vec(step(), 1..60),
        flips in proptest::collection::vec((any::<usize>(), any::<u8>()), 1..4), cut in any::<usize>()
    ) {
        let mut world = World::new(config);
        for step in &steps {
            world.step(step);
        }
        world.finish();
        let declared = world.machine.base().declared_config.clone();
        let whole = world.machine.snapshot().concat();
        let cut = cut % whole.len();
        prop_assert!(StreamMachine::restore(declared.clone(), &[Bytes::copy_from_slice(&whole[..cut])]).is_err());
        let mut damaged = whole;
        for (at, with) in flips {
            let at = at % damaged.len();
            damaged[at] ^= with;
        }
        if let Ok(mut machine) = StreamMachine::restore(declared, &[Bytes::from(damaged)]) {
            // The damaged bytes may decode to another valid state. The machine must then apply
            // entries without a panic.
            for size in [1_u16, 5, 900] {
                let mut batch = BatchWriter::new(session(77), 1 + u64::from(size == 5) + 2 * u64::from(size > 5));
                let body = [Bytes::from(vec![1; usize::from(size)])];
                batch.publish(&Publish { properties: &[0, 0], body: &body, ..Publish::default() });
                world.index += 1;
                machine.apply(&meta(world.index), &batch.finish(), &mut Vec::new());
            }
            machine.live_entry_ranges();
        }
    }
}

/// Checks that a deleted stream frees all its entries and accepts nothing more.
fn check_ended(world: &mut World) {
    let mut batch = BatchWriter::new(session(500), 1);
    batch.push(&Command::Delete(queue::Delete::default()));
    batch.publish(&Publish {
        properties: &[0, 0],
        ..Publish::default()
    });
    let live: Vec<u64> = world
        .machine
        .live_entry_ranges()
        .into_iter()
        .flatten()
        .collect();
    let effects = world.apply(&batch.finish());
    assert!(effects.contains(&Effect::QueueDeleted));
    let mut freed = Vec::new();
    world.machine.take_freed_entries(&mut freed);
    assert_eq!(freed, live);
    assert!(world.machine.live_entry_ranges().is_empty());
    assert_eq!(world.machine.stats().ready_count, 0);
}

/// The machine's state and its snapshot are much smaller than one record per message.
#[test]
fn a_long_stream_needs_few_records() {
    let config = Config {
        kind: Kind::Stream,
        ..Config::default()
    };
    let mut machine = StreamMachine::new(config.clone());
    let body = [Bytes::from(vec![1; 100])];
    const ENTRIES: u64 = 20_000;
    for index in 1..=ENTRIES {
        let mut batch = BatchWriter::new(session(1), index);
        batch.publish(&Publish {
            properties: &[0, 0],
            body: &body,
            ..Publish::default()
        });
        machine.apply(&meta(index), &batch.finish(), &mut Vec::new());
    }
    assert_eq!(machine.stats().ready_count, ENTRIES);
    let snapshot = machine.snapshot();
    let bytes: usize = snapshot.iter().map(Bytes::len).sum();
    assert!(
        bytes < ENTRIES as usize,
        "{bytes} bytes for {ENTRIES} messages"
    );
    assert_eq!(machine.live_entry_ranges().len(), 1, "one range of entries");
    let restored =
        StreamMachine::restore(config, &snapshot).expect("a machine can restore its own snapshot");
    assert_eq!(restored.stats(), machine.stats());
}

/// An entry with an earlier time than the one before does not make its chunk older than its
/// predecessor.
#[test]
fn a_snapshot_survives_a_clock_that_was_set_back() {
    let config = Config {
        kind: Kind::Stream,
        settings: Arguments {
            age_max_ms: Some(10_000),
            segment_bytes: Some(1),
            ..Arguments::default()
        },
        ..Config::default()
    };
    let mut machine = StreamMachine::new(config.clone());
    for (index, timestamp_ms) in (1..).zip([5_000, 90_000, 6_000, 7_000]) {
        let first = (index - 1) * 2 + 1;
        let mut batch = BatchWriter::new(session(1), first);
        for _ in 0..2 {
            batch.publish(&Publish {
                properties: &[0, 0],
                body: &[Bytes::from_static(b"more than a segment")],
                ..Publish::default()
            });
        }
        let meta = Meta {
            timestamp_ms,
            ..meta(index)
        };
        machine.apply(&meta, &batch.finish(), &mut Vec::new());
    }
    let times: Vec<u64> = machine
        .stream_index
        .chunks
        .iter()
        .map(|chunk| chunk.last_entry_at_ms)
        .collect();
    assert_eq!(times, [90_000, 90_000, 90_000]);
    let restored = StreamMachine::restore(config, &machine.snapshot())
        .expect("a machine can restore its own snapshot");
    assert_eq!(restored.snapshot(), machine.snapshot());
}

/// An unlimited age does not produce a deadline.
#[test]
fn an_unlimited_age_has_no_deadline() {
    let config = Config {
        kind: Kind::Stream,
        settings: Arguments {
            age_max_ms: Some(u64::MAX),
            segment_bytes: Some(1),
            ..Arguments::default()
        },
        ..Config::default()
    };
    let mut machine = StreamMachine::new(config);
    for index in 1..=2 {
        let mut batch = BatchWriter::new(session(1), index);
        batch.publish(&Publish {
            properties: &[0, 0],
            ..Publish::default()
        });
        machine.apply(&meta(index), &batch.finish(), &mut Vec::new());
    }
    assert_eq!(machine.stream_index.len(), 2);
    assert_eq!(machine.next_deadline_ms(), None);
}

#[test]
fn a_resumed_restore_does_not_take_a_refused_message_for_stored() {
    let mut payload = bytes::BytesMut::new();
    Publish {
        body: &[Bytes::from_static(b"body")],
        ..Publish::default()
    }
    .encode(&mut payload);
    let mut machine = StreamMachine::new(Config::default());
    // A session restores the messages with these numbers and offsets. Returns the positions of the
    // refused ones, from 1.
    let mut restore = |id: u64, messages: &[(u64, u64)]| {
        let mut batch = BatchWriter::new(session(id), 1);
        for &(number, offset) in messages {
            let state = Restore {
                source: 7,
                number,
                offset,
                ..Restore::default()
            };
            batch.push(&Command::Restore {
                offset: 0,
                payload: &payload,
                state,
            });
        }
        let meta = Meta {
            index: id,
            term: 1,
            timestamp_ms: 1_000,
            version: version::PER_MESSAGE_RESTORE_TRACKING,
        };
        let mut effects = Vec::new();
        machine.apply(&meta, &batch.finish(), &mut effects);
        let refused = effects.iter().filter_map(|effect| match effect {
            Effect::Refused { range, .. } => Some(range.numbers()),
            _ => None,
        });
        refused.flatten().collect::<Vec<_>>()
    };
    // The second message cannot keep its offset, but the third one can.
    let messages = [(1, 0), (2, 0), (3, 1)];
    assert_eq!(restore(1, &messages), [2]);
    assert_eq!(restore(2, &messages), [2]);
}

#[test]
fn a_salvage_ignores_offsets_that_consumers_have_stored() {
    let mut machine = StreamMachine::new(Config::default());
    let store_offset = |machine: &mut StreamMachine, index: u64| {
        let offset = queue::NamedNumber {
            name: "reader".into(),
            number: index,
        };
        let request = StreamRequest {
            kind: Some(queue::stream_request::Kind::StoreOffset(offset)),
            names_bytes: 1 << 20,
        };
        let mut batch = BatchWriter::new(session(index), 1);
        batch.push(&Command::Call {
            offset: 0,
            payload: &[],
            request: &request.encode_to_vec(),
        });
        machine.apply(&meta(index), &batch.finish(), &mut Vec::new());
    };

    store_offset(&mut machine, 1);
    machine.base_mut().record_lost_entry_and_salvage(2);
    store_offset(&mut machine, 3);
    assert_eq!(machine.stored_offsets.get("reader"), Some(1));
}

#[test]
fn retention_leaves_out_the_jump_at_the_end_of_a_lag() {
    const HOUR_MS: u64 = 3_600_000;
    let mut config = Config::default();
    config.settings.age_max_ms = Some(HOUR_MS);
    config.settings.segment_bytes = Some(1);
    let mut machine = StreamMachine::new(config);
    let mut index = 0;
    // Applies an entry with a message and this lag. Returns the first offset that the stream has
    // afterwards.
    let mut publish = |timestamp_ms: u64, lag_ms: Option<u64>| {
        index += 1;
        let mut batch = BatchWriter::new(session(1), index);
        batch.publish(&Publish {
            body: &[Bytes::from_static(b"body")],
            ..Publish::default()
        });
        let payload = [
            encode_system_batch(&Command::ClockLag(queue::ClockLag {
                lag_ms,
                follows_correction: false,
            })),
            batch.finish(),
        ]
        .concat();
        let meta = Meta {
            index,
            term: 1,
            timestamp_ms,
            version: version::CLOCK_LAG,
        };
        machine.apply(&meta, &payload, &mut Vec::new());
        machine = machine_from_snapshot(&machine);
        machine.stream_index.first_offset()
    };
    publish(1_000, Some(0));
    publish(2_000, None);
    // The first message is really two hours old. The second one may have been published a moment
    // ago.
    assert_eq!(publish(2 * HOUR_MS, Some(0)), 1);
    assert_eq!(publish(3 * HOUR_MS - 1, Some(0)), 1);
    assert_eq!(publish(3 * HOUR_MS, Some(0)), 3);
}

fn machine_from_snapshot(machine: &StreamMachine) -> StreamMachine {
    let chunks = machine.snapshot();
    StreamMachine::restore(machine.base.declared_config.clone(), &chunks)
        .expect("the snapshot is valid")
}

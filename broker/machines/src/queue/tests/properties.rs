//! Compares the machine with the model, for random commands of several sessions: with duplicate
//! batches, gaps, ended sessions, late settlements and snapshots.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use proptest::prelude::*;
use warren_proto::MessageNumber;
use warren_proto::NodeId;
use warren_proto::record::{BatchWriter, Publish, decode_batches, encode_system_batch};

use super::generate::{Options, Step, config, crashing_steps, plain, steps};
use super::model::Model;
use super::*;

#[derive(Clone, Debug)]
enum Sent {
    Publish(u8, Options),
    Other(Command<'static>),
}

struct World {
    config: Config,
    version: u64,
    model: Model,
    machine: QueueMachine,
    /// A second machine that applies the same entries, but is sometimes restored from a snapshot.
    restored: QueueMachine,
    /// The commands of all sessions so far, and how many of each were sent.
    sessions: BTreeMap<SessionId, (Vec<Sent>, usize)>,
    /// The current sessions; steps refer to them by index. A new one replaces an ended one.
    current: Vec<SessionId>,
    next_id: u64,
    index: u64,
    time_ms: u64,
    entry: Vec<u8>,
    live: BTreeSet<u64>,
    /// The highest message number that was delivered for the first time, by priority level.
    first_delivered: BTreeMap<u64, u64>,
    delivered: BTreeSet<u64>,
}

impl World {
    fn new(config: Config) -> Self {
        let current: Vec<_> = (1..=4)
            .map(|id| SessionId {
                node: NodeId(1 + id % 2),
                incarnation: 1,
                id,
            })
            .collect();
        Self {
            model: Model::new(config.clone()),
            machine: QueueMachine::new(config.clone()),
            restored: QueueMachine::new(config.clone()),
            config,
            version: 0,
            sessions: BTreeMap::new(),
            next_id: current.len() as u64 + 1,
            current,
            index: 0,
            time_ms: 0,
            entry: Vec::new(),
            live: BTreeSet::new(),
            first_delivered: BTreeMap::new(),
            delivered: BTreeSet::new(),
        }
    }

    fn step(&mut self, who: usize, step: &Step) {
        let session = self.current[who % self.current.len()];
        match step {
            Step::Publish {
                messages,
                body,
                options,
            } => {
                (0..*messages).for_each(|_| self.queue(session, Sent::Publish(*body, *options)));
            }
            Step::Settle {
                outcome,
                picks,
                stale,
            } => {
                // If this session has no unacked messages, settle for the next session that has
                // some.
                let holds = |session: &SessionId| !self.model.unacked_by(*session).is_empty();
                let mut others = self
                    .current
                    .iter()
                    .copied()
                    .cycle()
                    .skip(who)
                    .take(self.current.len());
                let session = others.find(holds).unwrap_or(session);
                let unacked = self.model.unacked_by(session);
                let mut ranges = Vec::new();
                for pick in picks {
                    if *stale {
                        ranges.push(NumberRange {
                            first: u64::from(*pick) / 8,
                            len: 1 + u32::from(*pick) % 4,
                        });
                    } else if !unacked.is_empty() {
                        NumberRange::append_number(
                            &mut ranges,
                            unacked[usize::from(*pick) % unacked.len()],
                        );
                    }
                }
                if !ranges.is_empty() {
                    self.queue(
                        session,
                        Sent::Other(Command::Settle {
                            outcome: *outcome,
                            ranges,
                        }),
                    );
                }
            }
            &Step::Attach {
                number,
                prefetch,
                priority,
                no_ack,
                exclusive,
                timeout_ms,
                allowance,
            } => {
                let attach = queue::Attach {
                    allowance,
                    consumer: number,
                    channel: 1,
                    tag: format!("tag {number}"),
                    no_ack,
                    exclusive,
                    prefetch,
                    priority,
                    timeout_ms,
                    arguments: vec![1; number as usize].into(),
                    ..queue::Attach::default()
                };
                self.queue(session, Sent::Other(Command::Attach(attach)));
            }
            &Step::Allow { number, allowance } => {
                let echo = 1 + u64::from(allowance.unwrap_or(0));
                let grant = queue::Grant {
                    consumer: number,
                    allowance,
                    echo,
                    ..queue::Grant::default()
                };
                self.queue(session, Sent::Other(Command::Grant(grant)));
            }
            &Step::Cancel { number, requeue } => {
                let cancel = queue::Cancel {
                    consumer: number,
                    requeue,
                };
                self.queue(session, Sent::Other(Command::Cancel(cancel)));
            }
            &Step::Get { no_ack } => self.queue(
                session,
                Sent::Other(Command::Get(queue::Get {
                    no_ack,
                    peek_position: 0,
                    is_acked_by_session: false,
                })),
            ),
            Step::Purge => self.queue(session, Sent::Other(Command::Purge)),
            Step::Stat => self.queue(session, Sent::Other(Command::Stat)),
            &Step::Delete {
                if_unused,
                if_empty,
            } => {
                let delete = queue::Delete {
                    if_unused,
                    if_empty,
                    ..Default::default()
                };
                self.queue(session, Sent::Other(Command::Delete(delete)));
            }
            &Step::Credit { number, written } => {
                let credit = queue::Written {
                    consumer: number,
                    written,
                };
                self.queue(session, Sent::Other(Command::Written(credit)));
            }
            Step::Send { repeat } => {
                let Some((commands, sent)) = self.sessions.get_mut(&session) else {
                    return;
                };
                let from = sent.saturating_sub(usize::from(*repeat));
                *sent = commands.len();
                let sent = *sent;
                self.send(session, from..sent);
                // Half of the entries hold one batch, the others several.
                if self.index.is_multiple_of(2) || self.entry.len() > 200 {
                    self.apply();
                }
            }
            &Step::SendOld { from, len } => {
                let sent = self.sessions.get(&session).map_or(0, |(_, sent)| *sent);
                if sent > 0 {
                    let from = usize::from(from) % sent;
                    self.send(session, from..sent.min(from + usize::from(len)));
                    self.apply();
                }
            }
            Step::SendGap => {
                let Some((commands, sent)) = self.sessions.get(&session) else {
                    return;
                };
                let beyond = sent + 1..commands.len();
                if !beyond.is_empty() {
                    self.send(session, beyond);
                }
            }
            &Step::SessionDown(end) => {
                self.start_entry();
                self.model.session_down(session, end);
                self.entry
                    .extend_from_slice(&encode_system_batch(&Command::SessionDown(session, end)));
                self.apply();
                // All commands that the session had sent arrive again after it has ended.
                let sent = self.sessions.get(&session).map_or(0, |(_, sent)| *sent);
                self.send(session, 0..sent);
                self.apply();
                self.replace(session);
            }
            &Step::NodeDown { incarnation } => {
                self.start_entry();
                self.model.node_down(session.node, incarnation);
                let down = Command::NodeDown {
                    node: session.node,
                    incarnation,
                };
                self.entry.extend_from_slice(&encode_system_batch(&down));
                self.apply();
                for other in self.current.clone() {
                    if other.node == session.node && other.incarnation <= incarnation {
                        self.replace(other);
                    }
                }
            }
            &Step::NodeUnreachable { incarnation } => {
                self.start_entry();
                self.model.node_unreachable(session.node, incarnation);
                let node = session.node;
                self.entry
                    .extend_from_slice(&encode_system_batch(&Command::NodeUnreachable {
                        node,
                        incarnation,
                    }));
                self.apply();
            }
            Step::Resync { next } => {
                self.apply();
                let mut consumers = self.model.consumers_of(session);
                for (_, id) in &mut consumers {
                    *id = id.saturating_sub(*next);
                }
                consumers.push((77, 0));
                let request = queue::Resync {
                    node: session.node.get(),
                    incarnation: session.incarnation,
                    id: session.id,
                    consumers: consumers
                        .iter()
                        .map(|(consumer, next)| queue::ResyncConsumer {
                            consumer: *consumer,
                            next: *next,
                            ..queue::ResyncConsumer::default()
                        })
                        .collect(),
                    ..queue::Resync::default()
                };
                let mut effects = Vec::new();
                self.machine.answer_resync(&request, &mut effects);
                assert_eq!(effects, self.model.resync(session, &consumers));
            }
            &Step::RepliesReceived { less } => {
                let upto = self.model.last_seq(session).saturating_sub(less);
                self.queue(
                    session,
                    Sent::Other(Command::RepliesReceived(queue::RepliesReceived { upto })),
                );
            }
            &Step::Tick { wait_ms } => {
                self.apply();
                self.time_ms += wait_ms;
                self.start_entry();
                self.entry
                    .extend_from_slice(&encode_system_batch(&Command::Tick));
                self.apply();
            }
            &Step::DeadLettersDelivered { skip, len } => {
                let first = self.model.first_dead() + skip;
                let ranges = vec![NumberRange { first, len }];
                self.start_entry();
                self.model.remove_dead_letters(&ranges);
                self.entry
                    .extend_from_slice(&encode_system_batch(&Command::RemoveDeadLetters(
                        RemovalReason::DeadLettered,
                        ranges,
                    )));
            }
            Step::Configure { later, config } => {
                self.version += later;
                // Keep the settings that policies cannot change.
                let config = Config {
                    internal_limits: Default::default(),
                    kind: self.config.kind,
                    auto_delete: self.config.auto_delete,
                    is_paused: config.is_paused,
                    settings: Arguments {
                        single_active_consumer: self.config.settings.single_active_consumer,
                        priority_max: self.config.settings.priority_max,
                        deduplicates: self.config.settings.deduplicates,
                        ..config.settings.clone()
                    },
                };
                self.start_entry();
                self.model.configure(self.version, &config);
                let configure = config.to_configure_command(self.version);
                self.entry
                    .extend_from_slice(&encode_system_batch(&Command::Configure(configure)));
            }
            Step::Snapshot => {
                self.apply();
                let chunks = self.restored.snapshot();
                self.restored = QueueMachine::restore(self.config.clone(), &chunks)
                    .expect("a machine can restore its own snapshot");
            }
        }
    }

    fn queue(&mut self, session: SessionId, command: Sent) {
        self.sessions.entry(session).or_default().0.push(command);
    }

    fn replace(&mut self, ended: SessionId) {
        for session in self.current.iter_mut().filter(|session| **session == ended) {
            session.id = self.next_id;
            session.incarnation = 1 + self.next_id % 2;
            self.next_id += 1;
        }
    }

    fn start_entry(&mut self) {
        if self.entry.is_empty() {
            self.index += 1;
            self.time_ms += 300;
            self.model.advance_time(self.time_ms);
        }
    }

    fn meta(&self) -> Meta {
        Meta {
            timestamp_ms: self.time_ms,
            ..meta(self.index)
        }
    }

    /// Adds a batch with a range of the session's commands to the entry.
    fn send(&mut self, session: SessionId, range: Range<usize>) {
        let Some((commands, _)) = self.sessions.get(&session) else {
            return;
        };
        if range.is_empty() {
            return;
        }
        let first_seq = range.start as u64 + 1;
        let commands = commands[range].to_vec();
        self.start_entry();
        let mut batch = BatchWriter::new(session, first_seq);
        for command in commands {
            match command {
                Sent::Publish(body, options) => {
                    let body = [Bytes::from(vec![body; usize::from(body % 64)])];
                    batch.publish(&Publish {
                        persistent: true,
                        priority: options.priority,
                        ttl_ms: options.ttl_ms,
                        origin: options.origin,
                        is_moved: false,
                        is_possible_duplicate: false,
                        format: warren_proto::record::Format::Amqp091,
                        annotations: &[],
                        bcc: &[],
                        exchange: b"x",
                        routing_key: options.routing_key.as_bytes(),
                        properties: &options.properties(),
                        body: &body,
                    });
                }
                Sent::Other(Command::Settle { outcome, ranges }) => batch.settle(outcome, &ranges),
                Sent::Other(command) => batch.push(&command),
            }
        }
        let bytes = batch.finish();
        let batch = decode_batches(&bytes)
            .next()
            .expect("one batch")
            .expect("the test has encoded it");
        let expected: Vec<_> = batch
            .commands()
            .map(|command| {
                let command = command.expect("the test has encoded it");
                let log_ref = match &command {
                    Command::Publish { offset, payload } => LogRef {
                        index: self.index,
                        offset: self.entry.len() as u32 + offset,
                        len: payload.len() as u32,
                    },
                    _ => LogRef::default(),
                };
                (command, log_ref)
            })
            .collect();
        self.model.batch(session, first_seq, &expected);
        self.entry.extend_from_slice(&bytes);
    }

    /// Applies the entry and compares the effects and the state with the model.
    fn apply(&mut self) {
        if self.entry.is_empty() {
            return;
        }
        let entry = std::mem::take(&mut self.entry);
        let mut effects = Vec::new();
        let mut again = Vec::new();
        self.machine.apply(&self.meta(), &entry, &mut effects);
        self.restored.apply(&self.meta(), &entry, &mut again);
        assert_eq!(effects, self.model.take_effects());
        assert_eq!(effects, again, "the restored machine behaves differently");
        assert_eq!(self.machine.snapshot(), self.restored.snapshot());
        check(&self.machine);
        check(&self.restored);
        let stats = self.machine.stats();
        assert_eq!(
            (stats.ready_count, stats.unacked_count, stats.consumer_count),
            self.model.counts()
        );
        let dead_letters: Vec<_> = self
            .machine
            .base()
            .dead_letters_from(0)
            .map(|(id, letter)| {
                (
                    id,
                    (
                        letter.clone(),
                        self.machine
                            .base()
                            .dead_letter(id)
                            .expect("it has a route")
                            .1
                            .clone(),
                    ),
                )
            })
            .collect();
        assert_eq!(dead_letters, self.model.dead_letters());
        self.check_deadline();
        for session in self.machine.base().session_ids() {
            assert_eq!(
                self.machine.base().last_applied_seq(session),
                self.model.last_seq(session)
            );
        }
        self.check_entries();
        self.check_order(&effects);
    }

    /// Checks that the machine's deadline is no later than the model's. The deadline must not be in
    /// the past either (0 means at once), or the leader would keep proposing useless ticks.
    fn check_deadline(&self) {
        let deadline = self.machine.next_deadline_ms();
        let due = self.model.next_due();
        assert_eq!(deadline, self.restored.next_deadline_ms());
        if let Some(due) = due {
            assert!(
                deadline.is_some_and(|deadline| deadline <= due),
                "{deadline:?} is after {due}"
            );
        }
        if let Some(due) = self.model.next_rate_due() {
            assert!(
                deadline.is_some_and(|deadline| deadline <= due.max(self.time_ms + 5)),
                "{deadline:?} is after {due}, when a rate allows a delivery"
            );
        }
        assert!(deadline.is_none_or(|deadline| deadline == 0 || deadline > self.time_ms));
    }

    fn check_entries(&mut self) {
        let live = self.model.live();
        assert!(
            self.machine
                .live_entry_ranges()
                .into_iter()
                .flatten()
                .eq(live.iter().copied())
        );
        assert!(
            (0..=self.index + 1)
                .all(|index| self.machine.is_entry_live(index) == live.contains(&index))
        );
        let mut freed = Vec::new();
        let mut again = Vec::new();
        self.machine.take_freed_entries(&mut freed);
        self.restored.take_freed_entries(&mut again);
        assert_eq!(freed, again);
        let mut distinct = freed.clone();
        distinct.sort_unstable();
        distinct.dedup();
        assert_eq!(distinct.len(), freed.len(), "an entry was freed twice");
        assert!(freed.iter().all(|index| !live.contains(index)));
        let gone: BTreeSet<u64> = self.live.difference(&live).copied().collect();
        let newly: BTreeSet<u64> = freed
            .into_iter()
            .filter(|index| *index != self.index)
            .collect();
        assert_eq!(newly, gone);
        self.live = live;
    }

    /// Checks that messages of one priority are first delivered in the order of their numbers. A
    /// message that was taken back is delivered again without the `is_redelivered` flag, so only
    /// its first delivery is checked. The model checks the order of message groups.
    fn check_order(&mut self, effects: &[Effect]) {
        for effect in effects
            .iter()
            .filter(|_| !self.model.has_had_message_groups())
        {
            if let Effect::Deliver {
                number: MessageNumber(number),
                is_redelivered: false,
                ..
            } = effect
                && self.delivered.insert(*number)
            {
                let last = self.first_delivered.entry(number >> 56).or_insert(0);
                assert!(number > last, "message {number} after {last}");
                *last = *number;
            }
        }
    }
}

/// Runs the steps, and returns the final state.
fn machine_after(config: Config, steps: &[(usize, Step)]) -> World {
    let mut world = World::new(config);
    for (who, step) in steps {
        world.step(*who, step);
    }
    world.apply();
    world
}

proptest! {
    #[test]
    fn the_machine_does_what_the_model_does(config in config(), steps in steps(250)) {
        machine_after(config, &steps);
    }

    #[test]
    fn a_plain_queue_does_what_the_model_does(config in plain(), steps in steps(250)) {
        machine_after(config, &steps);
    }

    #[test]
    fn a_queue_whose_workers_crash_does_what_the_model_does(
        mut config in prop_oneof![config(), plain()], limit in 1..9u32, steps in crashing_steps(150)
    ) {
        config.auto_delete = false;
        config.settings.delivery_limit = Some(limit);
        machine_after(config, &steps);
    }

    #[test]
    fn a_corrupt_entry_does_not_break_the_machine(
        config in config(), steps in steps(40), flips in proptest::collection::vec((any::<usize>(), any::<u8>()), 0..6)
    ) {
        let mut world = machine_after(config, &steps);
        let session = world.current[0];
        let options = Options { ttl_ms: Some(900), priority: Some(6), origin: None, key: Some(1), retry_of: None, routing_key: "a" };
        world.queue(session, Sent::Publish(3, options));
        world.queue(session, Sent::Other(Command::Settle { outcome: Outcome::Reject, ranges: vec![NumberRange { first: 1, len: 9 }] }));
        world.queue(session, Sent::Other(Command::Get(queue::Get { no_ack: false, peek_position: 0, is_acked_by_session: false })));
        world.queue(session, Sent::Publish(1, options));
        let (commands, sent) = &world.sessions[&session];
        let unsent = *sent..commands.len();
        world.send(session, unsent);
        let mut entry = world.entry.clone();
        for (at, with) in flips {
            let at = at % entry.len();
            entry[at] ^= with;
        }
        let mut effects = Vec::new();
        let mut again = Vec::new();
        world.machine.apply(&world.meta(), &entry, &mut effects);
        world.restored.apply(&world.meta(), &entry, &mut again);
        check(&world.machine);
        prop_assert_eq!(effects, again);
        prop_assert_eq!(world.machine.snapshot(), world.restored.snapshot());
    }

    #[test]
    fn a_corrupt_snapshot_does_not_break_the_machine(
        config in config(), steps in steps(60), flips in proptest::collection::vec((any::<usize>(), any::<u8>()), 1..4), cut in any::<usize>()
    ) {
        let mut world = machine_after(config.clone(), &steps);
        let whole = world.machine.snapshot().concat();
        let cut = cut % whole.len();
        prop_assert!(QueueMachine::restore(config.clone(), &[Bytes::copy_from_slice(&whole[..cut])]).is_err());
        let longer = [Bytes::from(whole.clone()), Bytes::from_static(&[0])];
        prop_assert!(QueueMachine::restore(config.clone(), &longer).is_err());
        let pieces: Vec<Bytes> = whole.chunks(1 + cut % 7).map(Bytes::copy_from_slice).collect();
        prop_assert!(QueueMachine::restore(config.clone(), &pieces).is_ok());
        let mut damaged = whole;
        for (at, with) in flips {
            let at = at % damaged.len();
            damaged[at] ^= with;
        }
        if let Ok(mut machine) = QueueMachine::restore(config, &[Bytes::from(damaged)]) {
            // The damaged bytes may decode to another valid state. The machine must then apply
            // entries without a panic.
            let mut effects = Vec::new();
            for session in world.current.clone() {
                machine.apply(&meta(world.index + 1), &encode_system_batch(&Command::SessionDown(session, SessionEnd::Crashed)), &mut effects);
                world.index += 1;
            }
        }
    }
}

#[test]
fn an_empty_snapshot_is_refused() {
    assert!(QueueMachine::restore(Config::default(), &[]).is_err());
}

#[test]
fn a_large_snapshot_comes_in_chunks() {
    let mut machine = QueueMachine::new(Config::default());
    let session = SessionId {
        node: NodeId(1),
        incarnation: 1,
        id: 1,
    };
    for index in 1..=2_600 {
        let mut batch = BatchWriter::new(session, (index - 1) * 500 + 1);
        // Messages of one size would be one run of the index.
        for number in 0..500 {
            batch.publish(&Publish {
                persistent: false,
                priority: None,
                ttl_ms: None,
                origin: None,
                is_moved: false,
                is_possible_duplicate: false,
                format: warren_proto::record::Format::Amqp091,
                annotations: &[],
                bcc: &[],
                exchange: b"",
                routing_key: b"",
                properties: &[0, 0],
                body: &[Bytes::from_static(&[0; 7]).slice(..number % 7)],
            });
        }
        machine.apply(&meta(index), &batch.finish(), &mut Vec::new());
    }
    let chunks = machine.snapshot();
    assert_eq!(
        chunks
            .iter()
            .map(|chunk| chunk.len() >> 20)
            .collect::<Vec<_>>(),
        [1, 0]
    );
    let restored = QueueMachine::restore(Config::default(), &chunks)
        .expect("a machine can restore its own snapshot");
    check(&restored);
    assert_eq!(restored.snapshot(), chunks);
    assert_eq!(restored.stats(), machine.stats());
}

#[test]
fn a_queue_thinned_out_in_the_middle_keeps_its_order() {
    const MESSAGES: u64 = 20_000;
    let config = Config::default();
    let mut machine = QueueMachine::new(config.clone());
    let session = SessionId {
        node: NodeId(1),
        incarnation: 1,
        id: 1,
    };
    // Every 97th message has no TTL. The others, including the first message, expire at three
    // different times.
    let stays = |number: u64| number.is_multiple_of(97);
    let mut expected = Vec::new();
    let mut batch = BatchWriter::new(session, 1);
    for number in 1..=MESSAGES {
        let ttl_ms = (!stays(number)).then_some(1_000 * (1 + number % 3));
        batch.publish(&Publish {
            ttl_ms,
            properties: &[0, 0],
            ..Publish::default()
        });
        expected.extend(stays(number).then_some(number));
    }
    machine.apply(&meta(1), &batch.finish(), &mut Vec::new());
    for index in 2..=5 {
        machine.apply(
            &meta(index),
            &encode_system_batch(&Command::Tick),
            &mut Vec::new(),
        );
        check(&machine);
        let chunks = machine.snapshot();
        let restored = QueueMachine::restore(config.clone(), &chunks)
            .expect("a machine can restore its own snapshot");
        check(&restored);
        assert_eq!(restored.snapshot(), chunks);
        machine = restored;
    }
    assert_eq!(machine.backlog_len(), expected.len() as u64);
    let mut batch = BatchWriter::new(session, MESSAGES + 1);
    for _ in &expected {
        batch.push(&Command::Get(queue::Get {
            no_ack: true,
            peek_position: 0,
            is_acked_by_session: false,
        }));
    }
    let mut effects = Vec::new();
    machine.apply(&meta(6), &batch.finish(), &mut effects);
    let got = effects.iter().filter_map(|effect| match effect {
        Effect::Deliver { number, .. } => Some(number.get()),
        _ => None,
    });
    assert_eq!(got.collect::<Vec<_>>(), expected);
    check(&machine);
}

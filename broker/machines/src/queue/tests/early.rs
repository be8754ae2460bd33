//! Early deliveries with random settings: real sessions and a leader with a preview, whose
//! uncommitted entries get lost.

use std::collections::VecDeque;

use proptest::prelude::*;
use warren_proto::MessageNumber;
use warren_proto::record::{Events, encode_system_batch, peek_read_command};
use warren_proto::{GroupId, NodeId};

use super::generate::config;
use super::*;
use crate::client::{
    ChannelId, DeliveryAction, QueueClient, QueueNotice, ReaderWindow, RequestKind,
};

const CHANNEL: ChannelId = ChannelId {
    number: 1,
    open_serial: 1,
};
const SESSIONS: usize = 3;

#[derive(Clone, Debug)]
enum Step {
    Publish(Option<u8>, Option<u64>),
    Settle(Outcome),
    /// With a prefetch limit of 0, the consumer has link credit.
    Attach(u32, i64),
    /// Link credit, with or without drain and echo.
    Grant(u64, bool, bool),
    Cancel,
    Get(bool),
    Purge,
    /// The session takes its next events from the network.
    Receive,
    /// The session ends, and a new one takes its place.
    End,
    Commit,
    Wait(u64),
    /// A new leader keeps this many of the uncommitted entries. If the flag is set, events on their
    /// way are lost; otherwise they arrive after those of the new leader.
    Fail(usize, bool),
}

fn step() -> impl Strategy<Value = Step> {
    use proptest::option::weighted;
    let outcome = prop_oneof![8 => Just(Outcome::Ack), 1 => Just(Outcome::Discard), 1 => Just(Outcome::Reject)];
    prop_oneof![
        20 => (weighted(0.2, 0..8u8), weighted(0.2, 0..6_000u64)).prop_map(|(level, ttl)| Step::Publish(level, ttl)),
        50 => outcome.prop_map(Step::Settle),
        5 => (0..4u32, 0..2i64).prop_map(|(prefetch, priority)| Step::Attach(prefetch, priority)),
        15 => (0..4u64, any::<(bool, bool)>()).prop_map(|(credit, (drain, echo))| Step::Grant(credit, drain, echo)),
        2 => Just(Step::Cancel),
        10 => any::<bool>().prop_map(Step::Get),
        1 => Just(Step::Purge),
        90 => Just(Step::Receive),
        1 => Just(Step::End),
        30 => Just(Step::Commit),
        2 => (0..700u64).prop_map(Step::Wait),
        4 => (0..3usize, any::<bool>()).prop_map(|(kept, are_lost)| Step::Fail(kept, are_lost)),
    ]
}

#[derive(Default)]
struct Link {
    delivered: u64,
    upto: u64,
    /// The highest `upto` since the last answer.
    upto_max: u64,
    /// While a grant waits for its answer: whether it drains.
    drain: Option<bool>,
}

struct Client {
    id: SessionId,
    core: QueueClient,
    consumers: Vec<u32>,
    links: BTreeMap<u32, Link>,
    /// Whether the basic.get that waits for its answer needs no acknowledgement.
    no_ack: bool,
    /// The unsettled messages, each with its consumer.
    held: VecDeque<(MessageNumber, u32)>,
    inbox: VecDeque<Events>,
    /// Events of earlier leaders.
    late: VecDeque<Events>,
}

impl Client {
    fn speculates(id: SessionId) -> bool {
        !id.id.is_multiple_of(3)
    }

    fn new(id: u64) -> Self {
        let id = SessionId {
            node: NodeId(1),
            incarnation: 1,
            id,
        };
        let mut core = QueueClient::new(id, GroupId(1));
        core.allows_speculation = Self::speculates(id);
        Self {
            id,
            core,
            consumers: Vec::new(),
            links: BTreeMap::new(),
            no_ack: false,
            held: VecDeque::new(),
            inbox: VecDeque::new(),
            late: VecDeque::new(),
        }
    }
}

struct World {
    machine: QueueMachine,
    preview: Option<PreviewMachine>,
    uncommitted: VecDeque<(Meta, Vec<u8>)>,
    /// The index, term and time of the latest entry.
    meta: Meta,
    clients: [Client; SESSIONS],
    ended: Vec<SessionId>,
    next_id: u32,
    /// The payloads of the committed entries.
    log: BTreeMap<u64, Bytes>,
    /// The payload of each message number that a client has got. No two publishes have the same
    /// one.
    delivered: BTreeMap<MessageNumber, Bytes>,
    /// How many publishes were delivered under a second number.
    repeated: usize,
    /// How many early deliveries a new leader's log has lacked.
    lost: usize,
    early: Vec<MessageNumber>,
    /// In strict order: the latest message of each key that a client has got to settle.
    latest: BTreeMap<Vec<u8>, MessageNumber>,
}

impl World {
    fn new(config: Config) -> Self {
        Self {
            machine: QueueMachine::new(config),
            preview: None,
            uncommitted: VecDeque::new(),
            meta: meta(0),
            clients: [1, 2, 3].map(Client::new),
            ended: Vec::new(),
            next_id: SESSIONS as u32,
            log: BTreeMap::new(),
            delivered: BTreeMap::new(),
            repeated: 0,
            lost: 0,
            early: Vec::new(),
            latest: BTreeMap::new(),
        }
    }

    fn step(&mut self, who: usize, step: &Step) {
        let client = &mut self.clients[who];
        let now_ms = self.meta.timestamp_ms;
        self.next_id += 1;
        match *step {
            Step::Publish(priority, ttl_ms) => {
                (0..if self.next_id.is_multiple_of(4) { 5 } else { 1 }).for_each(|nth| {
                    let name = format!("{}.{nth}", self.next_id);
                    let key =
                        ["", "a", "b", "c", "d", "e", "f"][(self.next_id as usize + nth / 2) % 7];
                    let message = Publish {
                        priority,
                        ttl_ms,
                        properties: &[0, 0],
                        exchange: name.as_bytes(),
                        routing_key: key.as_bytes(),
                        persistent: !client.core.allows_speculation,
                        ..Publish::default()
                    };
                    client.core.publish(&message, None, now_ms);
                });
            }
            Step::Settle(outcome) => {
                if let Some((number, consumer)) = client.held.pop_front() {
                    client.core.settle(outcome, number, consumer, now_ms);
                }
            }
            Step::Attach(prefetch, priority) => {
                let consumer = self.next_id;
                let attach = Command::Attach(queue::Attach {
                    consumer,
                    prefetch,
                    priority,
                    speculates: client.core.allows_speculation,
                    upto: (prefetch == 0).then_some(0),
                    ..queue::Attach::default()
                });
                client
                    .core
                    .push_request(CHANNEL, RequestKind::Attach(consumer), &attach, now_ms);
                client.consumers.push(consumer);
                client
                    .links
                    .extend((prefetch == 0).then(|| (consumer, Link::default())));
            }
            Step::Grant(credit, drain, echo) => {
                for (consumer, link) in client
                    .links
                    .iter_mut()
                    .filter(|(_, link)| link.drain.is_none())
                {
                    link.upto = link.delivered + credit;
                    link.upto_max = link.upto_max.max(link.upto);
                    link.drain = (drain || echo).then_some(drain);
                    client
                        .core
                        .set_link_credit(*consumer, link.upto, drain, echo, now_ms);
                }
            }
            Step::Cancel => {
                if let Some(consumer) = client.consumers.pop() {
                    let cancel = Command::Cancel(queue::Cancel {
                        consumer,
                        requeue: false,
                    });
                    client.core.push_request(
                        CHANNEL,
                        RequestKind::Cancel(consumer),
                        &cancel,
                        now_ms,
                    );
                }
            }
            Step::Get(no_ack) if !client.core.has_pending_requests() => {
                client.no_ack = no_ack;
                client.core.request_get_or_counts(
                    CHANNEL,
                    Some(queue::Get {
                        no_ack,
                        ..queue::Get::default()
                    }),
                    now_ms,
                );
            }
            Step::Get(_) => {}
            Step::Purge => {
                client
                    .core
                    .push_request(CHANNEL, RequestKind::Purge, &Command::Purge, now_ms)
            }
            Step::Receive => self.receive(who),
            Step::End => {
                let ended = std::mem::replace(client, Client::new(self.next_id.into())).id;
                self.ended.push(ended);
                self.propose(&encode_system_batch(&Command::SessionDown(
                    ended,
                    SessionEnd::Crashed,
                )));
            }
            Step::Commit => (0..3).for_each(|_| self.commit()),
            Step::Wait(wait_ms) => self.meta.timestamp_ms += wait_ms,
            Step::Fail(kept, are_lost) => self.fail(kept, are_lost),
        }
        self.flush(who);
    }

    /// Passes what a session has to send to the leader, and lets the leader deliver early.
    fn flush(&mut self, who: usize) {
        self.clients[who]
            .core
            .seal_pending_commands(self.meta.timestamp_ms);
        while let Some(batch) = self.clients[who].core.take_bytes_to_send() {
            self.propose(&batch);
        }
        let mut effects = Vec::new();
        let mut early = Vec::new();
        let sent = self.clients[who].core.send_reads(|bytes| {
            let (session, read) = peek_read_command(&bytes).ok_or("no read")?;
            let stats = self.preview.as_ref().and_then(|preview| {
                preview.answer_without_log(&self.machine, session, &read, self.meta.timestamp_ms)
            });
            effects.push(Effect::read_answer(session, &read, stats));
            Ok::<_, &str>(())
        });
        assert_eq!(sent, Ok(()));
        if let Some(request) = self.clients[who]
            .core
            .take_due_resync(ReaderWindow::for_reader_count(0), self.meta.timestamp_ms)
        {
            self.machine.answer_resync(&request, &mut effects);
            if let Some(preview) = &self.preview {
                preview.repeat_early_deliveries(&self.machine, request.session(), &mut early);
            }
        }
        if self.preview.is_none() && self.machine.base.term == self.meta.term {
            let preview = self.preview.insert(PreviewMachine::new(&self.machine));
            for (meta, payload) in &self.uncommitted {
                preview.begin_entry(meta, &payload.clone().into());
            }
        }
        let lease = self.preview.as_mut().and_then(|preview| {
            let repeated = early.len();
            preview.free_batches_up_to(self.log.keys().last().copied().unwrap_or(0));
            if preview.take_early_deliveries(
                &self.machine,
                self.meta.timestamp_ms,
                true,
                &mut early,
            ) {
                preview.record_leadership_confirmation(self.meta.timestamp_ms);
            }
            self.early.extend(
                early[repeated..]
                    .iter()
                    .filter_map(|(effect, _)| number(effect)),
            );
            let shrinks = self.next_id.is_multiple_of(50);
            let lease = preview.next_larger_lease(&self.machine);
            lease.or_else(|| {
                shrinks
                    .then(|| preview.next_smaller_lease(&self.machine))
                    .flatten()
            })
        });
        self.send_with(effects, early);
        if let Some(lease) = lease {
            self.propose(&encode_system_batch(&Command::Lease(lease)));
        }
    }

    /// Adds a batch to the latest entry or to a new one.
    fn propose(&mut self, batch: &Bytes) {
        if self
            .uncommitted
            .back()
            .is_none_or(|(last, _)| last.term < self.meta.term)
            || !self.next_id.is_multiple_of(3)
        {
            self.meta.index += 1;
            self.uncommitted.push_back((self.meta, Vec::new()));
            if let Some(preview) = &mut self.preview {
                preview.begin_entry(&self.meta, &Bytes::new());
            }
        }
        self.uncommitted
            .back_mut()
            .expect("there is an entry")
            .1
            .extend(batch);
        if let Some(preview) = &mut self.preview {
            preview.apply_more_batches(batch);
        }
    }

    fn commit(&mut self) {
        let Some((meta, payload)) = self.uncommitted.pop_front() else {
            return;
        };
        let mut effects = Vec::new();
        self.machine.apply(&meta, &payload, &mut effects);
        self.log.insert(meta.index, payload.into());
        check(&self.machine);
        let chunks = self.machine.snapshot();
        self.machine = QueueMachine::restore(self.machine.base().declared_config.clone(), &chunks)
            .expect("its own snapshot");
        assert_eq!(self.machine.snapshot(), chunks);
        self.early
            .retain(|early| !effects.iter().any(|effect| number(effect) == Some(*early)));
        if let Some(preview) = &mut self.preview {
            effects.retain(|effect| !preview.commit_and_check_sent_early(effect));
        }
        self.send(effects);
    }

    fn fail(&mut self, kept: usize, are_lost: bool) {
        self.preview = None;
        self.uncommitted.truncate(kept);
        for client in &mut self.clients {
            client
                .late
                .extend(client.inbox.drain(..).filter(|_| !are_lost));
            client
                .core
                .schedule_resend_and_resync(self.meta.timestamp_ms);
        }
        self.meta.term += 1;
        // Like a real leader, this one serves only when it has applied the entries of earlier
        // terms.
        (0..kept).for_each(|_| self.commit());
        self.lost += self.early.drain(..).count();
        let mut effects = Vec::new();
        self.machine.push_new_leader_effects(&mut effects);
        self.send(effects);
        self.propose(&encode_system_batch(&Command::Tick));
        for ended in self.ended.clone() {
            self.propose(&encode_system_batch(&Command::SessionDown(
                ended,
                SessionEnd::Crashed,
            )));
        }
    }

    fn send(&mut self, effects: Vec<Effect>) {
        self.send_with(effects, Vec::new());
    }

    fn send_with(&mut self, effects: Vec<Effect>, early: Vec<EarlyDelivery>) {
        let effects: Vec<EarlyDelivery> = effects
            .into_iter()
            .map(|effect| (effect, None))
            .chain(early)
            .collect();
        let read = |at: LogRef| {
            self.log[&at.index]
                .slice(at.offset as usize..)
                .slice(..at.len as usize)
        };
        for client in &mut self.clients {
            let mut events = Events {
                term: self.meta.term,
                ..Events::default()
            };
            let mut own = effects
                .iter()
                .filter(|(effect, _)| effect.recipient_session() == Some(client.id))
                .peekable();
            if own.peek().is_some() {
                for (effect, payload) in own.cloned() {
                    if let Some(payload) = &payload {
                        // The publishers that allow no speculation send persistent messages.
                        let is_allowed = client.core.allows_speculation
                            && !StoredMessage::decode(payload)
                                .expect("a message")
                                .persistent;
                        assert!(
                            is_allowed && self.machine.base.config.kind == Kind::Classic,
                            "{effect:?} must wait for its commit"
                        );
                    }
                    let payload = payload.or_else(|| effect.log_ref().map(read));
                    effect.add_to_events(&mut events, payload.unwrap_or_default());
                }
                client.inbox.push_back(events);
            }
        }
    }

    fn receive(&mut self, who: usize) {
        let client = &mut self.clients[who];
        let now_ms = self.meta.timestamp_ms;
        let is_late = client.inbox.is_empty() && self.next_id.is_multiple_of(2);
        let Some(events) = (if is_late {
            &mut client.late
        } else {
            &mut client.inbox
        })
        .pop_front() else {
            return;
        };
        client
            .core
            .handle_events_before_deliveries(&events, now_ms, &mut Vec::new());
        for delivery in &events.deliveries {
            let number = delivery.number;
            let consumer = delivery.consumer;
            match self.clients[who]
                .core
                .accept_delivery(&events, delivery, now_ms)
            {
                DeliveryAction::Drop => {}
                DeliveryAction::Requeue => drop(self.clients[who].core.settle(
                    Outcome::Release,
                    number,
                    consumer,
                    now_ms,
                )),
                DeliveryAction::Deliver | DeliveryAction::AnswerGet(..) => {
                    let mut held = self.clients.iter().flat_map(|client| &client.held);
                    assert!(
                        held.all(|(other, _)| *other != number),
                        "message {number} has two holders"
                    );
                    if let Some(link) = self.clients[who].links.get_mut(&consumer) {
                        link.delivered += 1;
                        assert!(
                            link.delivered <= link.upto_max,
                            "message {number} exceeds the credit"
                        );
                    }
                    let is_first = self
                        .delivered
                        .values()
                        .all(|payload| *payload != delivery.payload);
                    let before = self.delivered.insert(number, delivery.payload.clone());
                    self.repeated += usize::from(!is_first && before.is_none());
                    assert!(
                        before.is_none_or(|before| before == delivery.payload),
                        "two messages have the number {number}"
                    );
                    assert!(
                        is_first || delivery.redelivered,
                        "message {number} comes again unmarked"
                    );
                    if consumer > 0 || !self.clients[who].no_ack {
                        self.check_strict_order(number, &delivery.payload);
                        self.clients[who].held.push_back((number, consumer));
                    }
                }
            }
        }
        let mut notices = Vec::new();
        self.clients[who]
            .core
            .handle_events_after_deliveries(&events, now_ms, &mut notices);
        for notice in notices {
            let QueueNotice::GrantAnswered(consumer, _) = notice else {
                continue;
            };
            let link = self.clients[who].links.get_mut(&consumer).expect("a link");
            if link.drain.take().expect("a grant is answered once") {
                link.upto = link.delivered;
            }
            link.upto_max = link.upto;
        }
    }

    fn check_strict_order(&mut self, number: MessageNumber, payload: &[u8]) {
        let Some(grouping) = self
            .machine
            .base
            .config
            .settings
            .grouping
            .as_ref()
            .filter(|it| it.concurrency == 1)
        else {
            return;
        };
        let key = grouping.by.group_key_of(payload);
        if let Some(before) = self
            .latest
            .insert(key.as_bytes().to_vec(), number)
            .filter(|_| !key.is_empty())
        {
            assert!(
                before <= number,
                "message {number} comes after its successor {before}"
            );
            let mut held = self.clients.iter().flat_map(|client| &client.held);
            assert!(
                held.all(|(other, _)| *other != before),
                "message {number} comes while {before} is unsettled"
            );
        }
    }

    /// Lets everything arrive, and checks that the queue knows of all that the clients hold.
    fn finish(&mut self) {
        for _ in 0..10 {
            self.meta.timestamp_ms += 1_100;
            for who in 0..SESSIONS {
                self.clients[who]
                    .core
                    .tick(self.meta.timestamp_ms, u64::MAX, &mut Vec::new());
                self.flush(who);
                // A basic.get is repeated for as long as a handover waits for a session that needs
                // its timer.
                for round in 1..=1_000 {
                    assert!(
                        round < 1_000 || self.machine.handover.is_some(),
                        "the sessions come to rest"
                    );
                    if self.uncommitted.is_empty() && self.clients[who].inbox.is_empty() {
                        break;
                    }
                    self.commit();
                    self.receive(who);
                    self.flush(who);
                    (0..SESSIONS).for_each(|other| self.step(other, &Step::Receive));
                }
            }
        }
        assert!(self.machine.handover.is_none(), "the handover has ended");
        for client in &self.clients {
            for (consumer, link) in client
                .links
                .iter()
                .filter(|(id, _)| client.consumers.contains(id))
            {
                let attach = self
                    .machine
                    .base()
                    .attach_command(client.id, *consumer)
                    .expect("the link has survived");
                assert_eq!(
                    (link.drain, attach.upto),
                    (None, Some(link.upto)),
                    "its answer and its credit"
                );
            }
            let slot = self.machine.base.session_slots.get(&client.id);
            let unacked = self.machine.unacked.iter();
            let unacked = unacked.filter(|(_, unacked)| Some(&unacked.session_slot) == slot);
            let held: BTreeSet<MessageNumber> =
                client.held.iter().map(|(number, _)| *number).collect();
            assert_eq!(
                unacked.map(|(number, _)| number).collect::<BTreeSet<_>>(),
                held
            );
        }
    }
}

fn number(effect: &Effect) -> Option<MessageNumber> {
    let Effect::Deliver { number, .. } = effect else {
        return None;
    };
    Some(*number)
}

#[test]
fn a_client_keeps_what_it_got_early_when_the_leader_fails() {
    let [lost, repeated] = [0, 0].map(std::cell::Cell::new);
    let steps = proptest::collection::vec((0..SESSIONS, step()), 1..600);
    proptest!(|(mut config in config(), steps in steps, keeps_up: bool)| {
        config.auto_delete = false;
        config.settings.expires_ms = None;
        // Consumers that keep up are there for speculation, which message groups rule out.
        config.settings.grouping.take_if(|_| keeps_up);
        config.settings.delivery_rate.take_if(|_| keeps_up);
        let mut world = World::new(config);
        if keeps_up {
            (0..2).for_each(|who| world.step(who, &Step::Attach(20, 1)));
            world.finish();
        }
        for (who, step) in &steps {
            world.step(*who, step);
            if keeps_up {
                (0..SESSIONS).for_each(|who| world.step(who, &Step::Receive));
            }
        }
        world.finish();
        lost.set(lost.get() + world.lost);
        repeated.set(repeated.get() + world.repeated);
    });
    assert!(
        repeated.get() > 5,
        "only {} delivered publishes were lost",
        repeated.get()
    );
    assert!(
        lost.get() > 20,
        "only {} early deliveries were lost",
        lost.get()
    );
}

#[test]
fn a_link_with_credit_for_one_message_waits_for_no_commit() {
    for drain in [false, true] {
        let mut world = World::new(Config::default());
        for step in [
            Step::Publish(None, None),
            Step::Attach(0, 0),
            Step::Grant(1, drain, false),
        ] {
            world.step(0, &step);
        }
        world.finish();
        world.propose(&encode_system_batch(&Command::Lease(queue::Lease {
            messages: 8,
            speculates: false,
        })));
        world.preview = None;
        world.commit();
        for delivered in 2..=5 {
            for step in [
                Step::Settle(Outcome::Ack),
                Step::Grant(1, drain, false),
                Step::Receive,
            ] {
                world.step(0, &step);
            }
            assert_eq!(world.delivered.len(), delivered, "drain: {drain}");
        }
        world.fail(0, true);
        world.finish();
        assert_eq!(world.lost, 4);
    }
}

/// The worker's acknowledgement is lost with the leader, and then the worker ends too.
#[test]
fn a_successor_waits_for_the_commit_of_its_predecessors_acknowledgement_and_other_keys_do_not() {
    for (second, is_early) in [("a", false), ("b", true)] {
        let mut config = Config::default();
        config.settings.grouping = Some(Box::new(MessageGroupSettings::new(
            "routing-key".parse().expect("valid"),
            1,
        )));
        let mut world = World::new(config);
        for (exchange, key) in [(b"1", "a"), (b"2", second)] {
            world.clients[1].core.publish(
                &Publish {
                    exchange,
                    routing_key: key.as_bytes(),
                    ..crate::script::MESSAGE
                },
                None,
                0,
            );
        }
        world.step(0, &Step::Attach(1, 0));
        world.finish();
        world.propose(&encode_system_batch(&Command::Lease(queue::Lease {
            messages: 8,
            speculates: false,
        })));
        world.preview = None;
        world.commit();
        for step in [Step::Settle(Outcome::Ack), Step::Receive] {
            world.step(0, &step);
        }
        assert_eq!(world.delivered.len(), 1 + usize::from(is_early));
        world.fail(0, true);
        world.step(0, &Step::End);
        world.step(2, &Step::Attach(2, 0));
        world.finish();
    }
}

/// An urgent message is its key's first for a while, and expires undelivered. A new leader that
/// has only its publish would not ask for the message behind it.
#[test]
fn a_message_is_not_sent_early_past_an_uncommitted_one_that_has_expired() {
    let mut config = Config::default();
    config.settings.priority_max = Some(9);
    let by = "routing-key".parse().expect("valid");
    config.settings.grouping = Some(Box::new(MessageGroupSettings::new(by, 0)));
    let mut world = World::new(config);
    for routing_key in [b"a", b"b"] {
        let publish = Publish {
            exchange: routing_key,
            routing_key,
            ..crate::script::MESSAGE
        };
        world.clients[1].core.publish(&publish, None, 0);
    }
    world.step(0, &Step::Attach(1, 0));
    world.finish();
    world.propose(&encode_system_batch(&Command::Lease(queue::Lease {
        messages: 8,
        speculates: false,
    })));
    world.preview = None;
    world.commit();

    let urgent = Publish {
        exchange: b"urgent",
        routing_key: b"b",
        priority: Some(9),
        ttl_ms: Some(0),
        ..crate::script::MESSAGE
    };
    world.clients[1].core.publish(&urgent, None, 0);
    world.step(1, &Step::Receive);
    for step in [Step::Settle(Outcome::Ack), Step::Receive] {
        world.step(0, &step);
    }
    assert_eq!(world.delivered.len(), 1);
    world.fail(1, true);
    world.finish();
}

/// A queue with a consumer of session 0 that has a prefetch limit of 1, and has waited for long.
fn with_idle_consumer(config: Config) -> World {
    let mut world = World::new(config);
    world.step(0, &Step::Attach(1, 0));
    world.finish();
    world.step(1, &Step::Publish(None, None));
    world.flush(0);
    world
}

#[test]
fn a_delivered_publish_that_is_lost_comes_again_when_its_consumer_has_room() {
    let mut world = with_idle_consumer(Config::default());
    world.step(0, &Step::Receive);
    assert_eq!(
        (world.delivered.len(), world.machine.base.totals.published),
        (1, 0)
    );
    world.fail(0, true);
    world.finish();
    assert_eq!(world.delivered.len(), 1);
    world.step(0, &Step::Settle(Outcome::Ack));
    world.finish();
    assert_eq!(
        (world.repeated, world.machine.base.totals.redelivered),
        (1, 1)
    );
}

#[test]
fn a_queue_with_a_rate_limit_delivers_only_what_the_next_leader_can_count() {
    let mut config = Config::default();
    config.settings.delivery_rate = "1000/s".parse().ok();
    let mut world = with_idle_consumer(config);
    world.step(0, &Step::Receive);
    assert_eq!(world.delivered.len(), 0);

    // Not even a lease from before the limit lets a backlog leave early.
    let lease = queue::Lease {
        messages: 100,
        speculates: true,
    };
    world.propose(&encode_system_batch(&Command::Lease(lease)));
    world.step(1, &Step::Publish(None, None));
    world.finish();
    world.step(0, &Step::Settle(Outcome::Ack));
    world.flush(0);
    world.step(0, &Step::Receive);
    assert_eq!(world.delivered.len(), 1);
    world.finish();
    assert_eq!(world.delivered.len(), 2);
}

#[test]
fn a_lost_publish_that_nobody_has_got_is_not_marked() {
    let mut world = with_idle_consumer(Config::default());
    world.fail(0, true);
    world.finish();
    assert_eq!(
        (
            world.lost,
            world.delivered.len(),
            world.machine.base.totals.redelivered
        ),
        (1, 1, 0)
    );
}

#[test]
fn a_message_that_the_next_leader_refuses_was_not_delivered() {
    let mut config = Config::default();
    config.settings.len_max = Some(0);
    config.settings.overflow = Overflow::RejectPublish;
    let mut world = with_idle_consumer(config);
    world.step(0, &Step::Receive);
    world.fail(0, true);
    world.finish();
    assert_eq!(
        world.delivered.len() as u64 + world.machine.base.totals.refused_publishes,
        1
    );
}

#[test]
fn a_leader_that_leaves_ends_a_lease_that_is_still_growing() {
    let mut world = with_idle_consumer(Config::default());
    world.step(1, &Step::Publish(None, None));
    world.finish();
    world.step(0, &Step::Settle(Outcome::Ack));
    let preview = world.preview.as_mut().expect("a leader has one");
    assert!(
        !preview.may_be_dropped(&world.machine) && world.machine.early_delivery_lease.messages == 0
    );
    assert_eq!(
        preview.end_lease(&world.machine),
        Some(queue::Lease::default())
    );
    assert_eq!(preview.next_larger_lease(&world.machine), None);
}

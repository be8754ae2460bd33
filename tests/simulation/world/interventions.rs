//! A run in which an operator pauses and resumes a queue, and discards or moves its messages, while
//! its workers consume and everything fails. [`Promises`] checks the outcome.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use tokio::sync::mpsc;
use tokio::sync::oneshot::error::TryRecvError;
use warren_cluster::{GroupId, NodeId, version};
use warren_directory::directory::SessionEvent;
use warren_directory::one_shot::is_session_lost;
use warren_machines::base::{ListedMessage, MessageState};
use warren_machines::metadata::{Change, Outcome, Pause};
use warren_proto::MessageNumber;
use warren_proto::queue::{Act, act::Action, reply::Kind as Reply};
use warren_proto::record::{BatchWriter, Command, RemovalReason, StoredMessage};
use warren_replicas::queue::replica::QueueReplica;

use super::scenario::ENTRY_HEADER_LEN;
use super::{Event, NodeProcess, Role, Summary, World};
use crate::checker::{MessageId, Violation, name};
use crate::client::{Purpose, queue_name};
use crate::interventions::{Order, Promises, SOURCE};
use crate::mutation::Mutation;
use crate::options::{Letters, Options, QueueOptions};
use crate::random::Random;

/// The seeds that run this scenario.
pub(crate) const SEEDS: Range<u64> = 960_000_000_000..970_000_000_000;

/// The index of a target without a limit.
const OPEN_TARGET: usize = 1;
/// The index of a target with a length limit, whose publishers soon fill it. In half of the runs
/// it has a consumer, and so has room now and then.
const FULL_TARGET: usize = 2;

/// How often the operator looks for an answer.
const POLL_MS: u64 = 2;
/// As in the sessions of real operations: when a command is sent again, and when it is given up.
const RESEND_MS: u64 = 500;
const REPLY_TIMEOUT_MS: u64 = 10_000;
/// The time for requests of failed nodes to arrive after the faults have ended.
const STRAGGLERS_MS: u64 = 2_000;

pub(super) fn run(
    seed: u64,
    mutation: Option<Mutation>,
    verbose: bool,
) -> Result<Summary, Violation> {
    let mut random = Random::new(seed, 175);
    let options = draw_options(seed - SEEDS.start, &mut random);
    let mut world = World::with_options(options, seed, mutation, verbose);
    world.say(|| format!("{:#?}", world.options));
    world.checker.interventions = Some(Promises::default());

    let source = begin_work(&mut world, &mut random)?;
    let mut operator = Operator {
        world,
        random,
        source,
        may_be_resumed_late: false,
    };
    operator.work_until_healed()?;
    operator.finish()
}

fn draw_options(seed: u64, random: &mut Random) -> Options {
    let drawn = Options::draw(seed, None);
    let mut queue = |letters| QueueOptions {
        quorum: random.below(2) == 0,
        deleted: false,
        letters,
    };
    let limit = Letters {
        ttl_ms: 0,
        at_least_once: false,
        length_max: 3,
    };
    let mut options = Options {
        queues: vec![queue(None), queue(None), queue(Some(limit))],
        publishers: 2,
        messages: 0,
        burst: 4,
        body_max: drawn.body_max.min(300),
        prefetch: vec![1, 3, 10],
        // `begin_work` adds the consumers, and sets the end of the faults.
        consumers: 0,
        getters: 0,
        amqp10: false,
        faulty_ms: u32::MAX.into(),
        stream: false,
        subscribers: Vec::new(),
        broadcasts: false,
        joins: false,
        founds_alone: false,
        forgets: false,
        foreign_seed: None,
        // A forced recovery would excuse every message.
        recovers: false,
        shrinks: false,
        ..drawn
    };
    // Only the operator takes messages out without an acknowledgement.
    options.mix.reject = 0;
    options.mix.discard = 0;
    options
}

/// Lets the clients declare the queues, and starts their work and the faults. Returns the source's
/// group.
fn begin_work(world: &mut World, random: &mut Random) -> Result<GroupId, Violation> {
    world.calm_until_us = u64::MAX;
    let faults = std::mem::take(&mut world.options.faults);
    world.seat(Purpose::Consume(SOURCE), false);
    world.seat(Purpose::Consume(SOURCE), random.below(2) == 0);
    world.seat(Purpose::Get(SOURCE), false);
    world.seat(Purpose::Consume(OPEN_TARGET), false);
    if random.below(2) == 0 {
        world.seat(Purpose::Consume(FULL_TARGET), false);
    }

    let is_prepared = |world: &World, id: &NodeId| {
        let catalog = world.catalog_of(*id);
        catalog.format_version() >= version::LATEST
            && catalog.queue("/", &queue_name(FULL_TARGET)).is_some()
    };
    world.wait_until("all nodes know the queues and the new commands", |world| {
        let ready = world.ready_nodes();
        ready.len() == world.nodes.len() && ready.iter().all(|id| is_prepared(world, id))
    })?;

    world.calm_until_us = 0;
    world.options.faults = faults;
    world.options.messages = 500;
    world.options.faulty_ms = world.now_ms() + random.from(3_000, 8_000);
    world.at(1_000 * world.options.faulty_ms, Event::Heal);

    let catalog = world.catalog_of(NodeId(1));
    let source = catalog.queue("/", &queue_name(SOURCE));
    Ok(source.expect("it is declared first").group)
}

fn numbers_with_pending_actions(leader: &QueueReplica) -> Vec<u64> {
    let machine = leader.machine();
    let listed = machine.list_messages_from(MessageNumber::MIN, u64::MAX, 10_000);
    let pending = listed
        .iter()
        .filter(|message| message.state.pending_action().is_some());
    pending.map(|message| message.number.get()).collect()
}

/// Does one thing after the other, each through a node of its choice, while the world goes on.
struct Operator {
    world: World,
    random: Random,
    source: GroupId,
    /// Whether a resume has had no answer. It may still take effect, and end a later pause.
    may_be_resumed_late: bool,
}

/// One lifetime of the node through which the operator works.
#[derive(Clone, Copy)]
struct Contact {
    node: NodeId,
    process: u64,
}

impl Operator {
    fn work_until_healed(&mut self) -> Result<(), Violation> {
        while !self.world.healed {
            self.world.pass(*self.random.pick(&[2, 20, 100, 300]))?;
            match self.random.below(10) {
                0 | 1 => self.pause()?,
                2 | 3 => self.resume()?,
                4 | 5 => self.act_on_selection(Order::Discard)?,
                6 => self.act_on_selection(Order::MoveTo(OPEN_TARGET))?,
                7 | 8 => self.act_on_selection(Order::MoveTo(FULL_TARGET))?,
                _ => self.act_on_selection(Order::MoveToMissing)?,
            }
        }
        Ok(())
    }

    /// Resumes the source for good, lets the workers drain all queues, and checks the result.
    fn finish(mut self) -> Result<Summary, Violation> {
        self.world.pass(STRAGGLERS_MS)?;
        let until_ms = self.world.now_ms() + super::DRAIN_MS / 2;
        self.promises().on_resume_sent();
        while self.set_pause(None)?.is_none() {
            self.world.pass(RESEND_MS)?;
            if self.world.now_ms() > until_ms {
                return Err(Violation("the queue cannot be resumed".into()));
            }
        }

        // A pending move to the missing queue would wait forever.
        while !self.has_only_plain_messages() {
            self.cancel_pending_actions()?;
            self.world.pass(RESEND_MS)?;
            if self.world.now_ms() > until_ms {
                return Err(Violation("the pending actions cannot be cancelled".into()));
            }
        }

        for id in self.promises().selected_for_discard() {
            self.world.checker.settled(id);
        }
        self.world.run()?;

        let replica = self.world.replicas(self.source).next();
        let balance = replica.expect("it is at rest").machine().message_balance();
        self.promises().check_balance(&balance).map_err(Violation)?;
        self.world.summary.moves = balance.gone[RemovalReason::Moved];
        Ok(self.world.summary)
    }

    /// Whether the source has a leader, and no message that is being moved or has a pending action.
    fn has_only_plain_messages(&self) -> bool {
        self.leader().is_some_and(|(_, leader)| {
            numbers_with_pending_actions(leader).is_empty()
                && !leader.machine().base().has_dead_letters()
        })
    }

    /// Does what `cancel_pending_actions` does.
    fn cancel_pending_actions(&mut self) -> Result<(), Violation> {
        let Some((_, leader)) = self.leader() else {
            return Ok(());
        };
        let command = Command::Act(Act {
            term: leader.machine().base().term,
            messages: numbers_with_pending_actions(leader),
            action: Some(Action::CancelPending(true)),
            sent_ms: 0,
        });
        if let Some(contact) = self.any_contact() {
            self.ask_source(contact, &command)?;
        }
        Ok(())
    }

    /// Does what `pause_queue` does.
    fn pause(&mut self) -> Result<(), Violation> {
        let pause = Pause {
            by: "operator".into(),
            since_ms: self.world.now_ms(),
        };
        let Some((contact, epoch)) = self.set_pause(Some(Box::new(pause)))? else {
            return Ok(());
        };
        self.ask_source(contact, &Command::Stat)?;
        let Some((node, leader)) = self.leader() else {
            return Ok(());
        };
        let machine = leader.machine();
        if machine.base().config_version < epoch || self.may_be_resumed_late {
            return Ok(());
        }

        // During a handover, which forbids reads, a message that seems to be ready may be on its way
        // from the previous leader.
        if machine.delivery_state().may_answer_without_log {
            let mut ready = BTreeSet::new();
            for (id, message) in self.list_messages(node, leader) {
                if matches!(message.state, MessageState::Ready) {
                    ready.insert(id);
                }
            }
            self.world.say(|| "the pause is answered".into());
            self.promises().on_paused(ready);
            self.world.summary.pauses += 1;
        }
        Ok(())
    }

    fn resume(&mut self) -> Result<(), Violation> {
        if self.any_contact().is_some() {
            self.promises().on_resume_sent();
            if self.set_pause(None)?.is_none() {
                self.may_be_resumed_late = true;
            }
        }
        Ok(())
    }

    /// Changes the metadata. Returns the node that has answered, and the source's settings epoch
    /// there; `None` if the outcome is unknown.
    fn set_pause(
        &mut self,
        pause: Option<Box<Pause>>,
    ) -> Result<Option<(Contact, u64)>, Violation> {
        let Some(contact) = self.any_contact() else {
            return Ok(None);
        };
        let group = self.source;
        let change = Change::SetQueuePause { group, pause };
        self.world
            .say(|| format!("node {} is asked for {change:?}", contact.node));
        let process = self.process(contact).expect("it was just chosen");
        let mut answer = process.client.submit_with_receiver(change);
        self.world.after_step(contact.node, Ok(()));

        while let Some(process) = self.process(contact) {
            match answer.try_recv() {
                Ok(Outcome::Done) => {
                    let catalog = process.catalog();
                    let queue = catalog.queue_by_group(group).expect("nobody deletes it");
                    return Ok(Some((contact, queue.settings_epoch)));
                }
                Ok(_) | Err(TryRecvError::Closed) => break,
                Err(TryRecvError::Empty) => self.world.pass(POLL_MS)?,
            }
        }
        Ok(None)
    }

    /// Selects some of the leader's messages, whatever their state, and sends the order for them a
    /// little later.
    fn act_on_selection(&mut self, order: Order) -> Result<(), Violation> {
        let Some((node, leader)) = self.leader() else {
            return Ok(());
        };
        let term = leader.machine().base().term;
        let mut selection = self.list_messages(node, leader);
        selection.retain(|_| self.random.below(3) == 0);
        self.world.pass(*self.random.pick(&[0, 0, 5, 50]))?;

        let Some(contact) = self.any_contact() else {
            return Ok(());
        };
        let mut messages = Vec::new();
        for (id, message) in &selection {
            self.world.say(|| format!("{order:?} for {id:?}"));
            self.promises().on_order_sent(*id, order);
            messages.push(message.number.get());
        }
        let action = match order {
            Order::Discard => Action::Discard(true),
            Order::MoveTo(target) => Action::MoveTo(queue_name(target)),
            Order::MoveToMissing => Action::MoveTo("missing".into()),
        };
        let command = Command::Act(Act {
            term,
            messages,
            action: Some(action),
            sent_ms: 0,
        });

        // Random faults seldom hit the few milliseconds of a move.
        let may_fail = !self.world.healed && self.world.now_us >= self.world.calm_until_us;
        if may_fail && self.random.below(6) == 0 {
            let delay_us = self.random.from(0, 4 * self.world.options.disk_us.1);
            self.world.after(delay_us, Event::Strike(node));
        }

        let answer = match self.ask_source(contact, &command)? {
            Some(Reply::Acted(acted)) => Some(acted),
            Some(other) => return Err(Violation(format!("{order:?} is answered with {other:?}"))),
            None => None,
        };
        self.world.say(|| format!("{order:?} ends with {answer:?}"));
        self.promises()
            .check_answer(order, selection.len() as u32, answer)
            .map_err(Violation)
    }

    /// Sends a command to the source in a session of its own, as `one_shot::ask_queue` does. Returns
    /// `None` if the node fails or is marked down, or if the time is over.
    fn ask_source(
        &mut self,
        contact: Contact,
        command: &Command<'_>,
    ) -> Result<Option<Reply>, Violation> {
        let Some(process) = self.process(contact) else {
            return Ok(None);
        };
        let directory = process.directory.clone();
        let (events_tx, mut events_rx) = mpsc::unbounded_channel();
        let session = directory.open_session(events_tx);
        let mut leader = directory.watch_leader(self.source, session);
        let mut batch = BatchWriter::new(session, 1);
        batch.push(command);
        let batch = batch.finish();

        let mut until_ms = self.world.now_ms() + REPLY_TIMEOUT_MS;
        let mut send_at_ms = 0;
        let mut reply = None;
        while reply.is_none() && self.world.now_ms() < until_ms {
            if send_at_ms <= self.world.now_ms() {
                send_at_ms = self.world.now_ms() + RESEND_MS;
                // A batch that is not sent now is sent the next time.
                let _ = directory.send_batch(self.source, &leader, batch.clone());
                self.world.after_step(contact.node, Ok(()));
            }
            if !self.wait_for_turn(contact)? {
                return Ok(None);
            }

            while let Ok(event) = events_rx.try_recv() {
                match event {
                    SessionEvent::QueueEvents(events) if is_session_lost(&events) => {
                        until_ms = self.world.now_ms();
                    }
                    SessionEvent::QueueEvents(events) => {
                        let mut replies = events.replies.iter();
                        reply = reply.or_else(|| replies.find_map(|(_, it)| it.kind.clone()));
                    }
                    SessionEvent::LeaderChanged { leader: new, .. } => {
                        leader = new;
                        send_at_ms = 0;
                    }
                    _ => {}
                }
            }
        }

        directory.end_session_in_queue(self.source, session);
        directory.close_session(session);
        self.world.after_step(contact.node, Ok(()));
        Ok(reply)
    }

    /// Lets a moment pass, and the time for which the contact is frozen. Returns whether it still
    /// runs.
    fn wait_for_turn(&mut self, contact: Contact) -> Result<bool, Violation> {
        self.world.pass(POLL_MS)?;
        while self.is_frozen(contact.node) {
            self.world.pass(POLL_MS)?;
        }
        Ok(self.process(contact).is_some())
    }

    /// The leader's messages with their ids, except those whose entries its node has not stored yet.
    fn list_messages(
        &self,
        node: NodeId,
        leader: &QueueReplica,
    ) -> Vec<(MessageId, ListedMessage)> {
        let mut entries = BTreeMap::new();
        for entry in self.world.nodes[&node].store.intact_entries(self.source) {
            entries.insert(entry.index, entry);
        }

        let mut listed = Vec::new();
        for message in leader
            .machine()
            .list_messages_from(MessageNumber::MIN, u64::MAX, 200)
        {
            let Some(entry) = entries.get(&message.log_ref.index) else {
                continue;
            };
            let payload = &entry.data[ENTRY_HEADER_LEN..][message.log_ref.range()];
            let stored = StoredMessage::decode(payload).expect("an intact message");
            listed.push((name(stored.body).expect("a client's message"), message));
        }
        listed
    }

    /// A replica that takes itself for the source's leader, with its node.
    fn leader(&self) -> Option<(NodeId, &QueueReplica)> {
        let replicas = self.world.nodes.iter().filter_map(|(id, node)| {
            let replica = node.process.as_ref()?.replica(self.source)?;
            Some((*id, replica))
        });
        replicas
            .filter(|(_, replica)| replica.core().role() == Role::Leader)
            .max_by_key(|(_, replica)| replica.core().status().term)
    }

    fn any_contact(&mut self) -> Option<Contact> {
        let mut nodes = self.world.ready_nodes();
        nodes.retain(|node| !self.is_frozen(*node));
        if nodes.is_empty() {
            return None;
        }
        let node = *self.random.pick(&nodes);
        let process = self.world.nodes[&node].process.as_ref()?.number;
        Some(Contact { node, process })
    }

    fn is_frozen(&self, node: NodeId) -> bool {
        self.world.nodes[&node].frozen_until_us > self.world.now_us
    }

    /// The contact's process, unless it has ended.
    fn process(&self, contact: Contact) -> Option<&NodeProcess> {
        let process = self.world.nodes[&contact.node].process.as_ref()?;
        (process.number == contact.process).then_some(process)
    }

    fn promises(&mut self) -> &mut Promises {
        let promises = self.world.checker.interventions.as_mut();
        promises.expect("the run has set them")
    }
}

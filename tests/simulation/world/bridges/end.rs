//! An end of a simulated bridge: a real internal session, behind a link with a delay.

use std::collections::VecDeque;

use warren_bridge::port::{Command, Error, Event, Message, Port, Result, SessionAdapter};
use warren_cluster::NodeId;
use warren_machines::auth::Principal;
use warren_machines::metadata::View;
use warren_session::internal::{QueueFilter, State};
use warren_session::session::{Protocol as _, Reason, Refusal};

use super::World;
use crate::mutation::Mutation;
use crate::node::Turn;

#[derive(Default)]
pub(super) struct End {
    node: NodeId,
    key: u64,
    local: SessionAdapter,
    /// It stands for another broker, which knows no origins or leases, and does not say which queue
    /// refuses.
    is_remote: bool,
    delay_ms: u64,
    now_ms: u64,
    /// What is on the link, with the time of its arrival.
    sent: VecDeque<(u64, Sent)>,
    events: VecDeque<(u64, Event)>,
    published: u64,
    is_open: bool,
    is_closing: bool,
    pub(super) is_closed: bool,
    mutation: Option<Mutation>,
}

enum Sent {
    Command(Command),
    Publish(Box<Message>, QueueFilter),
    Close,
    Break,
}

impl End {
    pub(super) fn open(world: &mut World, node: NodeId, is_remote: bool, delay_ms: u64) -> Self {
        world.next_session += 1;
        let key = world.next_session;
        if let Some(process) = world
            .nodes
            .get_mut(&node)
            .and_then(|node| node.process.as_mut())
        {
            process.open_session(
                key,
                None,
                |session| Box::new(State::new(session, Principal::broker_itself().into())),
                world.now_us,
            );
            process.internal(key, world.now_us, |state| {
                state.session_mut().open_vhost("/")
            });
            world.turn(node, key, Turn::Look);
        }
        Self {
            node,
            key,
            is_remote,
            delay_ms,
            now_ms: world.now_ms(),
            ..Self::default()
        }
    }

    pub(super) fn with_bug(self, mutation: Option<Mutation>) -> Self {
        Self { mutation, ..self }
    }

    pub(super) fn close(&mut self) {
        self.sent
            .push_back((self.now_ms + self.delay_ms, Sent::Close));
    }

    /// The broker notices after this time that the end's owner is gone.
    pub(super) fn break_after(mut self, ms: u64) -> Self {
        self.sent.push_back((self.now_ms + ms, Sent::Break));
        self
    }

    pub(super) fn is_over(&self) -> bool {
        self.is_closed || self.local.failure.is_some()
    }

    /// Whether a real end would wake its owner.
    pub(super) fn has_news(&self) -> bool {
        self.is_over()
            || self
                .events
                .front()
                .is_some_and(|(at_ms, _)| *at_ms <= self.now_ms)
    }

    /// Passes on what is due in both directions.
    pub(super) fn carry(&mut self, world: &mut World) {
        self.now_ms = world.now_ms();
        let node = world.nodes.get_mut(&self.node).expect("a node");
        if self.is_over() || node.frozen_until_us > world.now_us {
            return;
        }
        let key = self.key;
        let before = (self.sent.len(), self.events.len());
        let act = |state: &mut State| {
            self.local.failure = self
                .exchange(state)
                .err()
                .or_else(|| self.local.failure.take());
            if self.is_over() {
                state.close();
            }
        };
        if node
            .process
            .as_mut()
            .and_then(|process| process.internal(key, world.now_us, act))
            .is_none()
        {
            self.local.failure = Some(Refusal::new(Reason::Forced, "the session has ended"));
        } else if self.is_over() || before != (self.sent.len(), self.events.len()) {
            world.turn(self.node, key, Turn::Look);
        }
    }

    fn exchange(&mut self, state: &mut State) -> Result<(), Refusal> {
        state.check_failure()?;
        self.is_open = self.is_open || state.take_response().is_some();
        self.is_closed = self.is_closing && state.session().is_drained();
        while self.is_open
            && !state.has_unsent_message()
            && let Some((_, sent)) = self.sent.pop_front_if(|(at_ms, _)| *at_ms <= self.now_ms)
        {
            match sent {
                Sent::Command(command) => self.local.send(state, command)?,
                Sent::Publish(message, queues) => self.local.publish(state, &message, queues)?,
                Sent::Close => self.is_closing = state.requeue_and_close_channel().is_ok(),
                Sent::Break => return Err(Refusal::new(Reason::Forced, "missed heartbeats")),
            }
        }
        while let Some(mut event) = self.local.next_event(state) {
            match &mut event {
                Event::Delivered(message) => {
                    message.origin.take_if(|_| self.is_remote);
                    message.may_be_duplicate &= self.mutation != Some(Mutation::HidesRepeats);
                }
                Event::NotEnqueued(number, _) if self.is_remote => {
                    event = Event::Refused(*number, false)
                }
                _ => {}
            }
            self.events.push_back((self.now_ms + self.delay_ms, event));
        }
        Ok(())
    }
}

impl Port for End {
    fn next_event(&mut self) -> Option<Event> {
        self.events
            .pop_front_if(|(at_ms, _)| *at_ms <= self.now_ms)
            .map(|(_, event)| event)
    }

    fn check_alive(&self) -> Result<()> {
        self.local
            .failure
            .clone()
            .map(Error::from_refusal)
            .map_or(Ok(()), Err)
    }

    fn send(&mut self, mut command: Command) {
        if let Command::Consume(consumer) = &mut command {
            consumer
                .lease_holder
                .take_if(|_| self.is_remote || self.mutation == Some(Mutation::KeepsOldHolder));
        }
        self.sent
            .push_back((self.now_ms + self.delay_ms, Sent::Command(command)));
    }

    fn has_room(&self, _: &Message) -> bool {
        true
    }

    fn publish(&mut self, message: &mut Message, mut queues: QueueFilter) -> Result<()> {
        self.published += 1;
        match self.mutation {
            Some(Mutation::AcksUnconfirmed) => self
                .events
                .push_back((0, Event::Confirmed(self.published, false))),
            Some(Mutation::RetriesAllQueues) => queues = QueueFilter::All,
            _ => {}
        }
        let mut message = Box::new(message.clone());
        message.origin.take_if(|_| self.is_remote);
        self.sent
            .push_back((self.now_ms + self.delay_ms, Sent::Publish(message, queues)));
        Ok(())
    }

    fn local_metadata(&self) -> Option<&View> {
        None
    }
}

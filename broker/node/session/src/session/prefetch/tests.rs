use std::collections::VecDeque;

use proptest::prelude::*;

use super::*;

/// A model of a queue: it enforces its consumer's allowance, and has messages in transit in both
/// directions.
#[derive(Debug, Default)]
struct Queue {
    ready: u32,
    allowance: u32,
    unsettled: u32,
    has_reported: bool,
    /// The number of allowances without an answer. Only the answer to the latest is reported.
    unanswered: u32,
    /// Commands in transit from the channel to the queue: a new allowance, or `None` for a settled
    /// message.
    commands: VecDeque<Option<u32>>,
    /// Events in transit from the queue to the channel.
    events: VecDeque<Event>,
}

#[derive(Clone, Copy, Debug)]
enum Event {
    Delivered,
    Granted,
    MoreWaits,
}

impl Queue {
    fn deliver(&mut self) {
        while self.ready > 0 && self.unsettled < self.allowance {
            self.ready -= 1;
            self.unsettled += 1;
            self.events.push_back(Event::Delivered);
        }
        if self.ready > 0 && !self.has_reported {
            self.has_reported = true;
            self.events.push_back(Event::MoreWaits);
        }
    }

    fn apply(&mut self) {
        match self.commands.pop_front() {
            None => return,
            Some(None) => self.unsettled -= 1,
            Some(Some(allowance)) => {
                self.allowance = allowance;
                self.has_reported = false;
                self.deliver();
                self.events.push_back(Event::Granted);
            }
        }
        self.deliver();
    }
}

/// A channel with one consumer on each queue.
struct World {
    prefetch: SharedPrefetch,
    queues: Vec<Queue>,
    /// The queue of each unsettled message that the client has.
    held: Vec<usize>,
    /// Number of settled messages of each queue.
    done: Vec<u32>,
}

impl World {
    fn new(limit: u16, queues: usize) -> Self {
        let mut world = Self {
            prefetch: SharedPrefetch::default(),
            queues: Vec::new(),
            held: Vec::new(),
            done: vec![0; queues],
        };
        world
            .prefetch
            .set_limit(limit, std::iter::empty(), std::iter::empty());
        for number in 0..queues {
            let allowance = world
                .prefetch
                .add_consumer(number as u32 + 1, GroupId(number as u64));
            world.queues.push(Queue {
                allowance,
                ..Queue::default()
            });
        }
        world
    }

    fn publish(&mut self, queue: usize, messages: u32) {
        self.queues[queue].ready += messages;
        self.queues[queue].deliver();
    }

    /// Delivers the next message in transit from or to a queue; false if there is none.
    fn deliver_next(&mut self, queue: usize) -> bool {
        let id = queue as u32 + 1;
        match self.queues[queue].events.pop_front() {
            Some(Event::Delivered) => {
                self.prefetch.on_delivered(id);
                self.held.push(queue);
            }
            Some(Event::Granted) => {
                self.queues[queue].unanswered -= 1;
                if self.queues[queue].unanswered == 0 {
                    self.prefetch.on_allowance_applied(id);
                }
            }
            Some(Event::MoreWaits) => self.prefetch.on_backlog(id),
            None if self.queues[queue].commands.is_empty() => return false,
            None => self.queues[queue].apply(),
        }
        self.balance();
        true
    }

    fn settle(&mut self, at: usize) {
        let queue = self.held.remove(at);
        self.done[queue] += 1;
        self.prefetch.on_settled(queue as u32 + 1);
        self.queues[queue].commands.push_back(None);
        self.balance();
    }

    fn balance(&mut self) {
        if !self.prefetch.needs_rebalance() {
            return;
        }
        let queues = &self.queues;
        let is_idle = |group: GroupId| {
            queues[group.get() as usize].commands.is_empty()
                && queues[group.get() as usize].events.is_empty()
        };
        for (id, allowance) in self.prefetch.rebalance(is_idle) {
            self.queues[id as usize - 1]
                .commands
                .push_back(Some(allowance));
            self.queues[id as usize - 1].unanswered += 1;
        }
    }

    /// Delivers everything that is in transit.
    fn run_until_idle(&mut self) {
        for _ in 0..10_000 {
            let mut arrived = false;
            for queue in 0..self.queues.len() {
                arrived |= self.deliver_next(queue);
            }
            if !arrived {
                return;
            }
        }
        panic!("allowances change without end: {:?}", self.prefetch);
    }
}

#[test]
fn a_single_consumer_gets_the_whole_limit() {
    let mut world = World::new(2, 1);
    world.publish(0, 10);
    world.run_until_idle();
    assert_eq!(world.held.len(), 2);
    for (limit, held) in [(3, 3), (5, 5), (2, 5)] {
        world
            .prefetch
            .set_limit(limit, std::iter::empty(), std::iter::empty());
        world.balance();
        assert_eq!(world.prefetch.has_unconfirmed_decrease(), limit == 2);
        world.run_until_idle();
        assert_eq!(
            (world.held.len(), world.prefetch.has_unconfirmed_decrease()),
            (held, false),
            "{limit}"
        );
    }
    for held in [4, 3, 2, 2, 2] {
        world.settle(0);
        world.run_until_idle();
        assert_eq!(world.held.len(), held);
    }
}

#[test]
fn unused_allowance_goes_to_other_consumers() {
    let mut world = World::new(12, 3);
    world.run_until_idle();
    world.publish(1, 100);
    world.run_until_idle();
    assert_eq!(
        world.held.len(),
        12,
        "one queue has messages, so it gets the whole limit"
    );
    world.publish(0, 100);
    world.run_until_idle();
    assert_eq!(world.held.len(), 12);
    while world.done[0] < 20 {
        world.settle(0);
        world.run_until_idle();
        assert_eq!(world.held.len(), 12);
    }
    let of_first = world.held.iter().filter(|queue| **queue == 0).count();
    assert!((4..=8).contains(&of_first), "{of_first} of 12");
}

#[test]
fn consumers_take_turns_if_the_limit_is_smaller_than_their_number() {
    let mut world = World::new(1, 4);
    for queue in 0..4 {
        world.publish(queue, 25);
    }
    world.run_until_idle();
    for settled in 1..=100_u32 {
        assert_eq!(world.held.len(), 1, "after {settled}");
        world.settle(0);
        world.run_until_idle();
        let least = world.done.iter().min();
        let most = world.done.iter().max();
        assert!(
            most <= least.map(|least| least + 2).as_ref(),
            "{:?}",
            world.done
        );
    }
    assert!(world.held.is_empty());
}

#[test]
fn unsettled_messages_of_ended_consumers_count() {
    let mut world = World::new(3, 2);
    world.publish(0, 2);
    world.run_until_idle();
    world.prefetch.remove_consumer(1);
    world.publish(1, 9);
    world.run_until_idle();
    assert_eq!(world.held, [0, 0, 1]);
    world.settle(0);
    world.run_until_idle();
    assert_eq!(world.held, [0, 1, 1]);
}

#[test]
fn a_new_limit_applies_to_existing_consumers() {
    let mut prefetch = SharedPrefetch::default();
    let existing = || [(7, GroupId(1)), (8, GroupId(2))].into_iter();
    assert!(
        prefetch
            .set_limit(4, existing(), [7, 7, 7, 9].into_iter())
            .is_empty()
    );
    let allowances = prefetch.rebalance(|_| false);
    assert_eq!(
        allowances
            .iter()
            .map(|(_, allowance)| allowance)
            .sum::<u32>(),
        3,
        "one message of an ended consumer is unsettled"
    );
    assert!(prefetch.has_unconfirmed_decrease());
    prefetch.on_allowance_applied(7);
    assert!(prefetch.has_unconfirmed_decrease());
    prefetch.on_allowance_applied(8);
    assert!(!prefetch.has_unconfirmed_decrease());
    assert_eq!(
        prefetch.set_limit(0, existing(), std::iter::empty()),
        [7, 8]
    );
    assert!(prefetch.limit() == 0 && !prefetch.needs_rebalance());
}

proptest! {
    /// In any order of events, the client never has more unsettled messages than the channel's
    /// prefetch limit, and no message stays in a queue while that limit permits its delivery.
    #[test]
    fn the_limit_is_kept_and_used(
        limit in 1..9_u16,
        queues in 1..5_usize,
        steps in proptest::collection::vec((0..8_u8, any::<u8>()), 1..200),
    ) {
        let mut world = World::new(limit, queues);
        for (step, pick) in steps {
            let queue = usize::from(pick) % queues;
            match step {
                0 | 1 => world.publish(queue, u32::from(pick) % 5),
                2 | 3 if !world.held.is_empty() => world.settle(usize::from(pick) % world.held.len()),
                _ => drop(world.deliver_next(queue)),
            }
            prop_assert!(world.held.len() <= usize::from(limit), "{} held", world.held.len());
        }
        world.run_until_idle();
        let ready: u32 = world.queues.iter().map(|queue| queue.ready).sum();
        prop_assert!(ready == 0 || world.held.len() == usize::from(limit), "{ready} wait: {:?}", world.prefetch);
        while !world.held.is_empty() {
            world.settle(0);
            world.run_until_idle();
        }
        let ready: u32 = world.queues.iter().map(|queue| queue.ready).sum();
        prop_assert_eq!(ready, 0);
    }
}

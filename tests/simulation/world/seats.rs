//! Which clients a run has.

use warren_cluster::NodeId;

use super::{Event, World};
use crate::client::{Client, Purpose, Speaks};

/// A client and its current connection.
pub(crate) struct Seat {
    pub(crate) client: Client,
    /// The number of the client's current connection.
    pub(crate) connection: u64,
    /// Node, incarnation and key of the server-side session.
    pub(crate) server: Option<(NodeId, u64, u64)>,
    /// Set if the client connects to no other node than this one.
    pub(crate) only_node: Option<NodeId>,
}

impl World {
    pub(super) fn seat_clients(&mut self) {
        let queues = self.options.queues.len();
        let mut purposes = vec![Purpose::Publish; self.options.publishers as usize];
        purposes
            .extend((0..self.options.consumers as usize).map(|at| Purpose::Consume(at % queues)));
        purposes.extend((0..self.options.getters as usize).map(|at| Purpose::Get(at % queues)));
        let letters = (0..queues).filter(|queue| self.options.queues[*queue].letters.is_some());
        purposes.extend(letters.map(Purpose::Letters));
        let deleted = (0..queues).filter(|queue| self.options.queues[*queue].deleted);
        purposes.extend(deleted.map(Purpose::Delete));
        if self.options.stream {
            purposes.extend([Purpose::Read; 2]);
        }
        if !self.options.subscribers.is_empty() {
            purposes.extend([Purpose::Route; 2]);
            purposes.extend((0..self.options.subscribers.len()).map(Purpose::Subscribe));
        }
        for purpose in purposes {
            self.seat(purpose, false);
        }
        if self.options.amqp10 {
            let consumers = (0..queues)
                .map(Purpose::Consume)
                .chain(self.options.stream.then_some(Purpose::Read));
            for purpose in consumers.chain([Purpose::Publish]) {
                self.seat(purpose, true);
            }
        }
        if self.options.stream_protocol {
            for purpose in [
                [Purpose::Produce; 2],
                [Purpose::Read; 2],
                [Purpose::Member; 2],
            ]
            .concat()
            .into_iter()
            .chain([Purpose::Member])
            {
                self.seat_speaking(purpose, Speaks::Stream);
            }
        }
        if self.options.stomp {
            for purpose in (0..queues)
                .map(Purpose::Consume)
                .chain([Purpose::Publish; 2])
            {
                self.seat_speaking(purpose, Speaks::Stomp);
            }
        }
    }

    /// Adds a publisher on each node, and demands that every publisher gets one more confirm from
    /// every queue.
    pub(super) fn demand_progress(&mut self) {
        for node in self.members.clone() {
            if self.gone != Some(node) && !self.options.queues.is_empty() {
                self.seat(Purpose::Publish, false);
                self.seats.last_mut().expect("it was just added").only_node = Some(node);
            }
        }
        for seat in self
            .seats
            .iter()
            .filter(|seat| seat.client.purpose == Purpose::Publish)
        {
            self.checker
                .owed
                .extend((0..self.options.queues.len()).map(|queue| (seat.client.id, queue)));
        }
    }

    pub(super) fn seat(&mut self, purpose: Purpose, is_amqp10: bool) {
        self.seat_speaking(
            purpose,
            if is_amqp10 {
                Speaks::Amqp10
            } else {
                Speaks::Amqp091
            },
        );
    }

    fn seat_speaking(&mut self, purpose: Purpose, speaks: Speaks) {
        let at = self.seats.len();
        self.seats.push(Seat {
            client: Client::new(at as u64, purpose, speaks, self.mutation),
            connection: 0,
            server: None,
            only_node: None,
        });
        self.after(1_000, Event::Act(at));
    }
}

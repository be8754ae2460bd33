//! Simulated actor mailboxes for one incarnation of a node.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::sync::{Arc, Mutex};

use warren_cluster::GroupId;
use warren_directory::directory::{Inbound, SessionEvent};
use warren_directory::mailbox::{Mailbox, Refused};
use warren_directory::metadata::SubmitChange;
use warren_machines::metadata::Queue;
use warren_replicas::queue::handle::SweepEvent;
use warren_replicas::queue::supervisor::SupervisedReplica;
use warren_replicas::replicas::manager::ReplicaManagerEvent;
use warren_replicas::replicas::metadata::PeerEvent;

/// The actor that owns a mailbox.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Target {
    Metadata,
    Sweep,
    Queue(GroupId),
    /// A session, identified by the simulation's connection key.
    Session(u64),
}

/// An item in a mailbox.
pub(crate) enum Letter {
    Inbound(Inbound),
    Submit(SubmitChange),
    PeerEvent(PeerEvent),
    OwnerEvent(ReplicaManagerEvent),
    Session(SessionEvent),
    Sweep(SweepEvent),
    /// Starts the actor of a transient queue.
    Begin(Arc<Queue>),
    /// Starts the actor of a replica.
    Wake(Box<SupervisedReplica>),
}

#[derive(Default)]
struct State {
    boxes: BTreeMap<Target, VecDeque<Letter>>,
    /// Mailboxes that have become non-empty.
    filled: Vec<Target>,
    closed: Vec<Target>,
}

/// The simulated mailboxes of one incarnation of a node.
pub(crate) struct Boxes {
    capacity: usize,
    state: Mutex<State>,
}

impl Boxes {
    pub(crate) fn new(capacity: usize) -> Arc<Self> {
        Arc::new(Self {
            capacity,
            state: Mutex::default(),
        })
    }

    pub(crate) fn slot(self: &Arc<Self>, target: Target) -> Slot {
        Slot {
            boxes: self.clone(),
            target,
        }
    }

    /// Takes the oldest item, and returns whether more are waiting.
    pub(crate) fn take(&self, target: Target) -> (Option<Letter>, bool) {
        let mut state = self.state.lock().expect("one thread");
        let Some(letters) = state.boxes.get_mut(&target) else {
            return (None, false);
        };
        let letter = letters.pop_front();
        (letter, !letters.is_empty())
    }

    /// Starts a queue's actor, ahead of anything else in its mailbox.
    pub(crate) fn begin(&self, target: Target, letter: Letter) {
        // Reopen the mailbox: the queue may have moved away from this node and back.
        self.state
            .lock()
            .expect("one thread")
            .closed
            .retain(|closed| *closed != target);
        let _ = self.put(target, letter, false);
    }

    pub(crate) fn take_filled(&self) -> Vec<Target> {
        std::mem::take(&mut self.state.lock().expect("one thread").filled)
    }

    /// Closes the mailbox of an actor that has stopped.
    pub(crate) fn close(&self, target: Target) {
        let mut state = self.state.lock().expect("one thread");
        let letters = state.boxes.remove(&target);
        state.closed.push(target);
        // An inbox's round sends a letter when it is dropped.
        drop((state, letters));
    }

    /// Drops all letters, which may keep their mailboxes alive.
    pub(crate) fn clear(&self) {
        let letters = self
            .state
            .lock()
            .ok()
            .map(|mut state| std::mem::take(&mut state.boxes));
        drop(letters);
    }

    fn put(&self, target: Target, letter: Letter, bounded: bool) -> Result<(), Refused> {
        let capacity = self.capacity;
        let mut state = self.state.lock().expect("one thread");
        if state.closed.contains(&target) {
            return Err(Refused::Closed);
        }
        let letters = state.boxes.entry(target).or_default();
        if bounded && letters.len() >= capacity {
            return Err(Refused::Full);
        }
        let first = letters.is_empty();
        letters.push_back(letter);
        if first {
            state.filled.push(target);
        }
        Ok(())
    }
}

/// The address of a mailbox.
#[derive(Clone)]
pub(crate) struct Slot {
    boxes: Arc<Boxes>,
    target: Target,
}

impl fmt::Debug for Slot {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.target.fmt(formatter)
    }
}

macro_rules! takes {
    ($($message:ty => $letter:path),*) => {$(
        impl Mailbox<$message> for Slot {
            fn try_deliver(&self, message: $message) -> Result<(), Refused> {
                self.boxes.put(self.target, $letter(message), true)
            }

            fn force_send(&self, message: $message) {
                // The message is dropped if the actor has stopped.
                let _ = self.boxes.put(self.target, $letter(message), false);
            }
        }
    )*};
}

takes!(
    Inbound => Letter::Inbound,
    SubmitChange => Letter::Submit,
    PeerEvent => Letter::PeerEvent,
    ReplicaManagerEvent => Letter::OwnerEvent,
    SweepEvent => Letter::Sweep,
    SessionEvent => Letter::Session
);

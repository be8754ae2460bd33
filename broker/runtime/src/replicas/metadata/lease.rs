//! Renews this node's [read lease](warren_core::metadata::Lease) on the metadata.
//!
//! Barriers wait for a silent node only for a while. So a node loses its lease sooner than that, when it hears no majority
//! or has not run. It gets the lease back when it has applied a change that it submitted afterwards.

use tokio::sync::oneshot::{Receiver, error::TryRecvError};
use warren_core::metadata::{Change, Outcome};

use super::{MetadataReplica, REPEAT_TICKS, TICK_MS};

#[derive(Default)]
pub(super) struct Renewal {
    /// One lease after the last tick at which a majority was heard.
    until_ms: u64,
    state: State,
}

#[derive(Default)]
enum State {
    /// The node's announcement is the change that it waits for.
    #[default]
    Joining,
    Held,
    Lost,
    CatchingUp(Receiver<Outcome>),
}

impl MetadataReplica {
    /// For how many ticks an unreachable node may still hold its lease. It may notice the silence later than this node.
    pub(super) fn lease_ticks(&self) -> u32 {
        self.setup.silence_ms.div_ceil(TICK_MS) as u32 + REPEAT_TICKS
    }

    /// Called at each tick, and when the node has joined.
    pub(super) fn renew_lease(&mut self) {
        let (client, members, own) = (&self.setup.client, self.shell.core().members(), self.setup.io.node);
        let heard = members.iter().filter(|node| **node == own || self.hears(**node)).count();
        let (lease, Renewal { until_ms, state }) = (client.view().lease(), &mut self.renewal);
        let now_ms = lease.now_ms();
        *state = match std::mem::take(state) {
            State::Joining if !self.joined => return,
            _ if 2 * heard <= members.len() => State::Lost,
            State::Joining => State::Held,
            State::Held if now_ms < *until_ms => State::Held,
            State::CatchingUp(mut outcome) if now_ms < *until_ms => match outcome.try_recv() {
                Ok(_) => State::Held,
                Err(TryRecvError::Empty) => State::CatchingUp(outcome),
                Err(TryRecvError::Closed) => State::Lost,
            },
            State::Held | State::Lost | State::CatchingUp(_) => State::CatchingUp(client.ask(Change::NoOp)),
        };
        // Nothing is committed without a sole voter.
        *until_ms = if members == [own] { u64::MAX } else { now_ms + self.setup.silence_ms };
        match state {
            State::Held => lease.hold_until(*until_ms),
            State::Joining | State::Lost | State::CatchingUp(_) => lease.lose(),
        }
    }
}

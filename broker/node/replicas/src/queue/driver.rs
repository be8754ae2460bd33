//! What a replica of one kind of machine does besides applying it. Nearly all of that is the
//! leader's work.

use std::ops::Range;

use warren_cluster::group::Error;
use warren_machines::base::{BrowseFrom, BrowsedPart, MessageMachine};
use warren_proto::queue::Resync;

use super::browse;
use super::readers::StreamLog;
use super::replica::QueueReplica;

/// A leader's work for its machine. A replica gets a new driver whenever its term or its role
/// changes, unless it becomes the leader or stays a follower. `now_ms` is the node's clock.
#[allow(unused_variables, reason = "the defaults do nothing")]
pub trait Driver: Send {
    /// The replica has become the leader.
    fn elected(&mut self, replica: &mut QueueReplica, now_ms: u64) {}

    /// Called whenever all effects of the applied entries are performed. Returns whether there is
    /// something new to propose or to poll.
    fn work(&mut self, replica: &mut QueueReplica, now_ms: u64) -> Result<bool, Error> {
        Ok(false)
    }

    /// When [`Driver::wake`] and [`Driver::work`] have to be called even if nothing happens.
    fn next_wake_ms(&self, machine: &dyn MessageMachine, now_ms: u64) -> Option<u64> {
        None
    }

    /// The queue's timer has fired, perhaps for another reason.
    fn wake(&mut self, replica: &mut QueueReplica, now_ms: u64) {}

    /// Whether it has slow work, for which all queues of a thread take turns.
    fn awaits_turn(&self) -> bool {
        false
    }

    /// The next [`Driver::work`] may do that work.
    fn begin_turn(&mut self) {}

    /// A session asks for what it has missed.
    fn on_resync(&mut self, request: &Resync, machine: &dyn MessageMachine) {}

    /// A session of this node asks for [`Resync::local`]. The replica need not lead.
    fn read_locally(&mut self, request: &Resync, now_ms: u64) {}

    /// Whether it has had such a request. Then it works on a follower too.
    fn is_local(&self) -> bool {
        false
    }

    /// Precedes the proposal that these entries, and the holes of others, are lost.
    fn count_losses(
        &self,
        replica: &mut QueueReplica,
        lost: &[u64],
        holes: &[(u64, Vec<Range<usize>>)],
    ) -> Result<(), Error> {
        Ok(())
    }

    /// The index of the log entry that [`Driver::browse`] reads first.
    fn first_entry(&self, machine: &dyn MessageMachine, from: BrowseFrom) -> Option<u64> {
        machine
            .list(from.start(machine.numbers()), 1)
            .first()
            .map(|message| message.log_ref.index)
    }

    /// Reads one part of the messages for an operator.
    fn browse(&self, log: &mut dyn StreamLog, from: BrowseFrom) -> BrowsedPart {
        browse::listed(log, from)
    }

    /// The queue is idle.
    fn release_memory(&mut self) {}

    /// Whether a replica that falls dormant has to keep it.
    fn has_state(&self) -> bool {
        false
    }
}

/// For a machine that needs no driver.
impl Driver for () {}

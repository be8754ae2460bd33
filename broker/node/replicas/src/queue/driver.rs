//! The *driver* of a replica does the work that one kind of state machine needs besides applying
//! entries, such as reading a stream for its consumers. Nearly all of that is the leader's work.

use std::ops::Range;

use warren_cluster::group::Error;
use warren_machines::base::{BrowseRange, BrowsedPage, MessageMachine};
use warren_proto::queue::Resync;

use super::browse;
use super::readers::StreamLog;
use super::replica::QueueReplica;

/// The work that a leader does for its kind of state machine besides applying entries, such as
/// reading a stream for its consumers.
///
/// A replica gets a new driver whenever its term or its role changes, unless it becomes the leader
/// or stays a follower. `now_ms` is always the node's clock.
#[allow(unused_variables, reason = "the defaults do nothing")]
pub trait Driver: Send {
    /// Called when the replica has become the leader.
    fn on_elected(&mut self, replica: &mut QueueReplica, now_ms: u64) {}

    /// Does the driver's pending work, such as sending deliveries. Called whenever the replica has
    /// carried out all effects of the applied entries. Returns whether the replica has something
    /// new to propose, or must poll its Raft group again.
    ///
    /// # Errors
    ///
    /// Fails if the log cannot be read.
    fn do_pending_work(&mut self, replica: &mut QueueReplica, now_ms: u64) -> Result<bool, Error> {
        Ok(false)
    }

    /// When [`Driver::on_timer`] and [`Driver::do_pending_work`] have to be called even if nothing
    /// happens.
    fn next_wake_at_ms(&self, machine: &dyn MessageMachine, now_ms: u64) -> Option<u64> {
        None
    }

    /// Called on the leader when the queue's timer has fired, whether or not it was for the driver.
    fn on_timer(&mut self, replica: &mut QueueReplica, now_ms: u64) {}

    /// Whether the driver has slow work, such as filter expressions, and waits for a time slice for
    /// it. The queues of a thread get those time slices one after the other.
    fn needs_slow_work_slice(&self) -> bool {
        false
    }

    /// Allows the next [`Driver::do_pending_work`] to spend one time slice on slow work, such as
    /// filter expressions.
    fn grant_slow_work_slice(&mut self) {}

    /// Handles a session's request to the leader to repeat the deliveries that it has missed.
    fn on_resync(&mut self, request: &Resync, machine: &dyn MessageMachine) {}

    /// Handles the request of a session on this node to read from this replica
    /// ([`Resync::local`]). The replica need not lead.
    fn on_local_read_request(&mut self, request: &Resync, now_ms: u64) {}

    /// Whether [`Driver::on_local_read_request`] was ever called. If so, the driver works on a
    /// follower too.
    fn has_local_readers(&self) -> bool {
        false
    }

    /// Lets the driver count the messages of damaged entries, before the leader proposes to drop
    /// those messages. `lost` has the indexes of the entries that are lost entirely. `holes` has
    /// the indexes of the partly lost entries, each with its lost byte ranges.
    ///
    /// # Errors
    ///
    /// Fails if the log cannot be read.
    fn count_lost_messages(
        &self,
        replica: &mut QueueReplica,
        lost: &[u64],
        holes: &[(u64, Vec<Range<usize>>)],
    ) -> Result<(), Error> {
        Ok(())
    }

    /// The index of the log entry that [`Driver::browse`] reads first.
    fn first_browsed_index(&self, machine: &dyn MessageMachine, range: BrowseRange) -> Option<u64> {
        let first_number = range.from.first_number(machine.message_number_range());
        let listed = machine.list_messages_from(first_number, range.last_index, 1);
        listed.first().map(|message| message.log_ref.index)
    }

    /// Reads one part of the queue's messages for an operator.
    fn browse(&self, log: &mut dyn StreamLog, range: BrowseRange) -> BrowsedPage {
        browse::read_queue_part(log, range)
    }

    /// Frees memory that the driver only needs while the queue is active.
    fn release_memory(&mut self) {}

    /// Whether the driver has state that must be kept while its replica is dormant.
    fn has_state_for_dormancy(&self) -> bool {
        false
    }
}

/// The driver that does nothing, for a machine that needs none.
impl Driver for () {}

//! What the connection's actor and the simulation share: the dispatch of session events, and the order of the steps that
//! end a turn. It uses no actor, no socket and no clock.

use warren_cluster::GroupId;
use warren_codec::amqp091::ReplyCode;

use super::Connection;
use crate::directory::SessionEvent;
use crate::session::leaders::Leaders;

/// The shell around a [`Connection`]: it holds the core and does its IO.
pub trait Shell {
    /// The context passed to the methods that do IO: the actor's context, or a byte buffer in the simulation.
    type Io;

    /// The connection's core, and the leaders of its queues.
    fn parts(&mut self) -> (&mut Connection, &mut Leaders);

    /// Takes the core's effects and performs them, in order.
    fn perform(&mut self, io: &mut Self::Io);

    /// Writes as much of the core's output as the socket accepts.
    fn write(&mut self, io: &mut Self::Io);

    /// Passes an event to the core. The caller has called [`Connection::begin`].
    fn dispatch(&mut self, event: SessionEvent) {
        let (core, leaders) = self.parts();
        match event {
            SessionEvent::Events(events) => core.on_events(&events),
            SessionEvent::Leader { group, leader } => {
                leaders.moved(group, leader);
                core.on_leader(group);
            }
            SessionEvent::QueueGone { group } => {
                leaders.forget(group);
                core.on_queue_gone(group);
            }
            SessionEvent::QueueCrashed { group } => core.on_queue_crashed(group),
            SessionEvent::Deleted(deleted) => core.on_deleted(&deleted),
            SessionEvent::Reply(accepted) => core.on_reply(*accepted),
            SessionEvent::ReplyQueueStatus { channel, queue, exists } => core.on_reply_queue(channel, &queue, exists),
            SessionEvent::Close { reason } => core.on_close(ReplyCode::ConnectionForced, &reason),
        }
    }

    /// Sends the turn's batches, performs its effects and writes its output. Returns the queues that were found to be
    /// deleted, which the caller passes to [`Connection::on_queue_gone`] in another turn.
    fn end_turn(&mut self, io: &mut Self::Io) -> Vec<GroupId> {
        let (core, leaders) = self.parts();
        core.end_turn(leaders);
        self.perform(io);
        self.write(io);
        // Flush again: writing deliveries to the socket may have added settlements or credit for queues.
        let (core, leaders) = self.parts();
        core.flush(leaders);
        self.perform(io);
        let (_, leaders) = self.parts();
        leaders.end_turn()
    }
}

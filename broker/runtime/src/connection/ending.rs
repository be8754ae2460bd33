//! Ends a session in three steps: its queues apply what they were sent, they are told that the session has ended, and
//! its exclusive queues are deleted.

use warren_codec::amqp091::Method;

use super::{CLOSE_OK_MS, Connection, Effect, Ending, Phase};
use crate::session::events::LINGER_MS;

impl Connection {
    /// The client has closed the socket, or it failed.
    pub fn on_lost(&mut self) {
        if self.phase == Phase::Running {
            let (user, vhost) = (&self.client.session.user, &self.client.session.vhost);
            tracing::warn!(peer = %self.addresses.peer, %user, %vhost, "connection lost: its client did not close it");
        }
        self.hang_up();
    }

    /// Closes the socket without writing the rest of the output.
    pub(super) fn hang_up(&mut self) {
        self.phase = Phase::Lost;
        self.client.output.clear();
        self.end_session();
    }

    pub(super) fn end_session(&mut self) {
        for channel in self.channels.values() {
            self.client.session.tally.end_channel(channel.tally());
        }
        // The channels can simply be dropped: each queue releases the session's messages and consumers when it is told
        // that the session has ended.
        self.channels.clear();
        self.client.session.consumers.clear();
        self.client.session.unsettled_bytes = 0;
        self.client.unfinished_bytes = 0;
        self.client.transaction_bytes = 0;
        self.counted = None;
        self.held_bytes = 0;
        if self.ending == Ending::No {
            self.ending = Ending::Draining {
                until_ms: self.client.session.now_ms + LINGER_MS,
            };
        }
    }

    /// Completes the session's end, once its exclusive queues are deleted or the metadata group has failed to answer.
    pub fn on_session_ended(&mut self) {
        if let Ending::Deleting { .. } = self.ending {
            self.finish_session();
        }
    }

    pub(super) fn finish_draining(&mut self) {
        let Ending::Draining { .. } = self.ending else { return };
        self.client.session.leave_queues();
        if self.client.session.owns_exclusive {
            self.client.session.effects.push(Effect::EndExclusive);
            self.ending = Ending::Deleting {
                until_ms: self.client.session.now_ms + LINGER_MS,
            };
        } else {
            self.finish_session();
        }
    }

    pub(super) fn finish_session(&mut self) {
        self.ending = Ending::Done;
        if self.phase == Phase::Answering {
            self.client.reply(0, &Method::ConnectionCloseOk {});
            self.phase = Phase::Closed {
                until_ms: self.client.session.now_ms + CLOSE_OK_MS,
                by_client: true,
            };
        }
    }

    /// Whether the actor can stop: everything is written and the session has ended.
    pub fn is_over(&self) -> bool {
        let is_written = match self.phase {
            Phase::Lost => true,
            Phase::Closed { .. } => self.client.output.is_empty(),
            _ => false,
        };
        is_written && self.ending == Ending::Done
    }

    /// Whether the client was sent connection.close-ok and should now close the TCP connection itself: see `linger.rs`.
    pub fn must_client_close(&self) -> bool {
        matches!(self.phase, Phase::Closed { by_client: true, .. }) && self.client.output.is_empty()
    }

    /// Whether the client has proved who it is.
    pub fn has_logged_in(&self) -> bool {
        !self.mechanism.is_empty()
    }

    /// Whether the socket must be closed although the session has not ended yet.
    pub fn has_hung_up(&self) -> bool {
        self.phase == Phase::Lost
    }
}

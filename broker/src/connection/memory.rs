//! Counts what the node holds for one connection, and enforces the limits of `session/limits.rs`.

use super::{Connection, Phase};
use crate::amqp::{Fault, ReplyCode};
use crate::session::limits::CHANNEL_BYTES;

impl Connection {
    /// Must be called at the end of each turn. Closes the connection if it holds too much and slowing it down would not
    /// help.
    pub(super) fn check_memory(&mut self) {
        let exceeded = self.count_buffers().and(self.count_declared());
        if let Err(text) = exceeded
            && self.phase == Phase::Running
        {
            self.fault(0, Fault::new(ReplyCode::ResourceError, text));
        }
    }

    fn count_buffers(&mut self) -> Result<(), String> {
        self.update_buffers();
        let needs_input = self.needs_input_bytes();
        match self.buffers.exceeded_limit() {
            Some(max) if needs_input > self.buffers.bytes() / 2 => Err(format!(
                "unfinished messages and transactions hold {needs_input} bytes, and all connections of the node together \
                 more than {max}"
            )),
            _ => Ok(()),
        }
    }

    /// Updates this connection's part of the node's buffers.
    pub(super) fn update_buffers(&mut self) {
        let queues = &self.client.session.queues;
        let in_transit = self.held_bytes + self.client.output.len() + queues.unapplied_bytes() + queues.held_bytes();
        self.buffers.set(self.needs_input_bytes() + in_transit);
    }

    /// Memory that only more input can free.
    fn needs_input_bytes(&self) -> usize {
        self.client.unfinished_bytes + self.client.transaction_bytes
    }

    fn count_declared(&mut self) -> Result<(), String> {
        let session = &mut self.client.session;
        let opened = self.channels.len() * CHANNEL_BYTES + session.consumers.bytes();
        let has_opened_more = opened > std::mem::replace(&mut self.opened_bytes, opened);
        let bytes = opened + self.client_properties.encoded_len() + session.queues.own_bytes();
        let share = self.declared.share().unwrap_or(usize::MAX);
        let cached = session.trim_route_cache(share.saturating_sub(bytes));
        self.declared.set(bytes + cached);
        if has_opened_more && opened > share {
            return Err(format!(
                "channels and consumers hold {opened} bytes, more than this connection's share of \
                 limits.declared_memory_max ({share} bytes)"
            ));
        }
        Ok(())
    }

    /// With this much output that the client has not read, further deliveries wait in their queues' logs.
    pub(super) fn unread_max(&self) -> usize {
        let max = self.client.session.limits.unread_bytes_max;
        self.buffers.share().map_or(max, |share| share.min(max))
    }

    /// Whether the shell should try to write the output before it passes on more deliveries.
    pub(super) fn is_output_filling(&self) -> bool {
        self.client.output.len() >= self.unread_max() / 4
    }
}

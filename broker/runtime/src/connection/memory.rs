//! Counts what the node holds for one connection, and enforces the limits of `session/limits.rs`.

use warren_codec::amqp091::{Fault, ReplyCode};

use super::{Connection, Phase};
use crate::session::OutputBacklog;
use crate::session::limits::{CHANNEL_BYTES, MODEST_OPENED_BYTES, SEND_TIMEOUT_MS};

impl Connection {
    /// Must be called at the end of each turn. Closes the connection if it holds too much and slowing it down would not
    /// help.
    pub(super) fn check_memory(&mut self) {
        self.count_unread();
        // Closed channels are no longer counted, so their slots must not stay allocated.
        if self.channels.capacity() > 4 * self.channels.len() + 16 {
            self.channels.shrink_to_fit();
        }
        let (buffers, declared) = (self.count_buffers(), self.count_declared());
        if let Err(text) = buffers.and(declared)
            && self.phase == Phase::Running
        {
            self.fault(0, Fault::new(ReplyCode::ResourceError, text));
        }
    }

    fn count_buffers(&mut self) -> Result<(), String> {
        let queues = &self.client.session.queues;
        let (unfinished, now_ms) = (self.client.unfinished_bytes, self.client.session.now_ms);
        if let Some(size) = self.client.large_message.take() {
            self.back_pressure.on_large_message(size, now_ms);
        }
        self.back_pressure.update(queues.unapplied_bytes(), unfinished, now_ms);
        // Partly received messages and open transactions are only freed by further input from the client.
        let needs_input = self.client.unfinished_bytes + self.client.transaction_bytes;
        self.buffers
            .set(needs_input + self.held_bytes + queues.unapplied_bytes());
        match self.buffers.exceeded_limit() {
            Some(max) if needs_input > self.buffers.bytes() / 2 => Err(format!(
                "unfinished messages and transactions hold {needs_input} bytes, and all connections of the node together \
                 more than {max}"
            )),
            _ => Ok(()),
        }
    }

    pub(super) fn count_declared(&mut self) -> Result<(), String> {
        let session = &mut self.client.session;
        let opened = self.channels.len() * CHANNEL_BYTES + session.consumers.bytes() + session.unsettled_bytes;
        let has_opened_more = opened > std::mem::replace(&mut self.opened_bytes, opened);
        let bytes = opened + self.client_properties.encoded_len() + session.queues.own_bytes();
        let share = self.declared.share().unwrap_or(usize::MAX);
        let cached = session.trim_route_cache(share.saturating_sub(bytes));
        self.declared.set(bytes + cached);
        let share = if self.declared.is_node_above(1) {
            share
        } else {
            share.max(MODEST_OPENED_BYTES)
        };
        if has_opened_more && opened > share {
            return Err(format!(
                "channels, consumers and unacknowledged deliveries hold {opened} bytes, more than this connection's \
                 share of limits.client_memory_max ({share} bytes)"
            ));
        }
        Ok(())
    }

    /// Updates the count of unread output. If the node needs the memory, disconnects a client that does not read.
    pub(super) fn count_unread(&mut self) {
        let (bytes, now_ms) = (self.client.output.len(), self.client.session.now_ms);
        if self.unread.bytes() == 0 {
            self.unread_since_ms = now_ms;
        }
        self.unread.set(bytes);
        let is_stalled = now_ms >= self.unread_since_ms.max(self.written_ms) + SEND_TIMEOUT_MS;
        // Freeing memory is urgent when the node uses more than twice its memory limit. Replies to basic.get can cause
        // that: unlike deliveries, they cannot be skipped and read from the queue's log later.
        let is_urgent = self.unread.is_node_above(2) && self.unread.exceeded_limit().is_some();
        if is_urgent || (is_stalled && self.unread.share().is_some_and(|share| bytes >= share)) {
            let (peer, limit) = (self.addresses.peer, "limits.client_memory_max");
            tracing::warn!(%peer, bytes, limit, "connection closed: its client does not read, and the node needs the memory");
            self.hang_up();
            self.unread.set(0);
        }
    }

    pub(super) fn unwritten(&self) -> OutputBacklog {
        OutputBacklog::new(self.client.output.len(), &self.unread, &self.client.session.limits)
    }

    /// The limit for output that the client has not read. Once it is reached, further deliveries stay in their queues'
    /// logs.
    pub(super) fn unread_max(&self) -> usize {
        self.unwritten().max
    }

    /// Whether the shell should try to write the output before it passes on more deliveries.
    pub(super) fn is_output_filling(&self) -> bool {
        self.client.output.len() >= self.unread_max() / 4
    }
}

//! What all channels of a connection share: the client's session, its capabilities, and the output to its socket.

use std::collections::VecDeque;

use bytes::Bytes;
use warren_codec::amqp091::{Method, Table, Value, put_method};
use warren_core::output::{Output, Sink as _};

use crate::alarms::ActiveAlarms;
use crate::direct_reply::CountGuard;
use crate::session::{Receipt, Session};

/// Protocol extensions that the client supports, from the client-properties in connection.start-ok.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Capabilities {
    pub(crate) consumer_cancel_notify: bool,
    pub(crate) authentication_failure_close: bool,
    pub(crate) connection_blocked: bool,
}

impl Capabilities {
    pub(crate) fn of(properties: &Table) -> Self {
        let has = |name| {
            let Some(Value::Table(capabilities)) = properties.get("capabilities") else {
                return false;
            };
            matches!(capabilities.get(name), Some(Value::Bool(true)))
        };
        Self {
            consumer_cancel_notify: has("consumer_cancel_notify"),
            authentication_failure_close: has("authentication_failure_close"),
            connection_blocked: has("connection.blocked"),
        }
    }
}

/// A message in the output buffer that must be reported to its queue once it is written to the socket. Applies to
/// consumers without a prefetch limit or with automatic acknowledgement.
#[derive(Clone, Copy, Debug)]
struct PendingDelivery {
    /// The position of the message's last byte in the output, counted from the connection's first byte.
    end: u64,
    receipt: Receipt,
}

/// The state that all channels of a connection share.
pub(crate) struct Client {
    pub(crate) session: Session,
    pub(crate) output: Output,
    pub(crate) frame_max: u32,
    pub(crate) capabilities: Capabilities,
    /// Channels that write publisher confirms at the end of the turn.
    pub(crate) channels_with_confirms: Vec<u16>,
    /// Channels that divide their channel-wide prefetch limit again at the end of the turn.
    pub(crate) channels_to_rebalance: Vec<u16>,
    /// Number of bytes in the open transactions of all channels.
    pub(crate) transaction_bytes: usize,
    /// Number of bytes in partly received messages, over all channels.
    pub(crate) unfinished_bytes: usize,
    /// The largest body size that a content header announced in this turn, if it exceeds `LARGE_MESSAGE_BYTES`. The
    /// connection's back-pressure takes it into account at the end of the turn.
    pub(crate) large_message: Option<usize>,
    /// The resource alarms in the cluster.
    pub(crate) alarms: ActiveAlarms,
    /// Buffer for the body parts of the current message, to save allocations.
    pub(crate) parts: Vec<Bytes>,
    /// Number of bytes written to the socket since the connection began.
    written_bytes: u64,
    unwritten_deliveries: VecDeque<PendingDelivery>,
    /// Direct replies in the output buffer, with the position of each one's last byte. Each reply counts towards the
    /// client's limit for unread replies until its guard is dropped.
    unwritten_replies: VecDeque<(u64, CountGuard)>,
}

impl Client {
    pub(crate) fn new(session: Session) -> Self {
        Self {
            output: Output::new(),
            frame_max: session.limits.frame_max,
            session,
            capabilities: Capabilities::default(),
            channels_with_confirms: Vec::new(),
            channels_to_rebalance: Vec::new(),
            transaction_bytes: 0,
            unfinished_bytes: 0,
            large_message: None,
            alarms: ActiveAlarms::default(),
            parts: Vec::new(),
            written_bytes: 0,
            unwritten_deliveries: VecDeque::new(),
            unwritten_replies: VecDeque::new(),
        }
    }

    /// Sends a method to the client on this channel.
    pub(crate) fn reply(&mut self, channel: u16, method: &Method) {
        put_method(self.output.buffer(), channel, method);
    }

    fn output_end(&self) -> u64 {
        self.written_bytes + self.output.len() as u64
    }

    /// Remembers the delivery that was just put into the output, so that its queue is told when it is written.
    pub(crate) fn track_delivery(&mut self, receipt: Receipt) {
        let end = self.output_end();
        self.unwritten_deliveries.push_back(PendingDelivery { end, receipt });
    }

    /// Keeps the direct reply that was just put into the output counted as unread until it is written.
    pub(crate) fn track_reply(&mut self, guard: CountGuard) {
        self.unwritten_replies.push_back((self.output_end(), guard));
    }

    /// Removes `written` bytes from the output after they were written to the socket, and reports the deliveries among
    /// them.
    pub(crate) fn advance(&mut self, written: usize) {
        self.output.advance(written);
        self.written_bytes += written as u64;
        let written_end = self.written_bytes;
        while self
            .unwritten_replies
            .front()
            .is_some_and(|(end, _)| *end <= written_end)
        {
            self.unwritten_replies.pop_front();
        }
        while let Some(delivery) = self.unwritten_deliveries.front().copied()
            && delivery.end <= written_end
        {
            self.unwritten_deliveries.pop_front();
            self.session.delivered(delivery.receipt);
        }
    }
}

//! Flow control of an AMQP 1.0 session (section 2.5.6): how many transfer frames each side may
//! still send.

use std::collections::BTreeSet;

use warren_session::session::describe::Amqp10SessionInfo;

use super::ConnectionContext;
use super::incoming::LINK_CREDIT_MAX;
use crate::codec::AmqpError;
use crate::codec::error::WINDOW_VIOLATION;
use crate::codec::performative::{Begin, Flow};

/// The size of the incoming window, in transfer frames. The window only serves to stop clients
/// during a memory or disk alarm, and should not hold back a link that has credit.
const INCOMING_WINDOW_SIZE: u32 = LINK_CREDIT_MAX;

/// The incoming and outgoing windows of one channel. All counts are in transfer frames.
pub(super) struct SessionWindows {
    /// The channel's number.
    pub(super) channel: u16,
    /// The transfer-id of the client's next transfer.
    next_incoming_id: u32,
    /// How many more transfers the broker accepts. Closing the window does not reset this, because
    /// the client may already have sent those transfers when an alarm begins.
    incoming_window: u32,
    /// The client is told a window of 0, because of an alarm.
    is_closed_by_alarm: bool,
    /// The transfer-id of the broker's next transfer.
    next_outgoing_id: u32,
    /// How many more transfers the client accepts.
    remote_incoming_window: u32,
    /// How many more transfers the client may want to send. Only listings use this.
    remote_outgoing_window: u32,
    /// The handles of incoming links that get credit as soon as their queues have room.
    pub(super) links_awaiting_credit: BTreeSet<u32>,
}

/// By how much the serial number `count` is ahead of `other`; negative if it is behind (RFC 1982).
pub(super) fn serial_difference(count: u32, other: u32) -> i64 {
    count.wrapping_sub(other).cast_signed().into()
}

impl SessionWindows {
    pub(super) fn new(channel: u16, begin: &Begin, is_closed_by_alarm: bool) -> Self {
        Self {
            channel,
            next_incoming_id: begin.next_outgoing_id,
            incoming_window: if is_closed_by_alarm {
                0
            } else {
                INCOMING_WINDOW_SIZE
            },
            is_closed_by_alarm,
            next_outgoing_id: 0,
            remote_incoming_window: begin.incoming_window,
            remote_outgoing_window: begin.outgoing_window,
            links_awaiting_credit: BTreeSet::new(),
        }
    }

    /// The incoming window that the client is told.
    fn advertised_incoming_window(&self) -> u32 {
        if self.is_closed_by_alarm {
            0
        } else {
            self.incoming_window
        }
    }

    /// Answers the client's begin.
    pub(super) fn send_begin(&self, client: &mut ConnectionContext, handle_max: u32) {
        let begin = Begin {
            remote_channel: Some(self.channel),
            next_outgoing_id: self.next_outgoing_id,
            incoming_window: self.advertised_incoming_window(),
            outgoing_window: u32::MAX,
            handle_max: Some(handle_max),
        };
        client.send_performative(self.channel, &begin);
    }

    /// Sends a flow with the channel's windows. Its other fields are those of `link_fields`.
    pub(super) fn send_flow(&self, client: &mut ConnectionContext, link_fields: Flow<'_>) {
        let flow = Flow {
            next_incoming_id: Some(self.next_incoming_id),
            incoming_window: self.advertised_incoming_window(),
            next_outgoing_id: self.next_outgoing_id,
            outgoing_window: u32::MAX,
            ..link_fields
        };
        client.send_performative(self.channel, &flow);
    }

    /// Updates the client's windows from its flow. Transfers that the client had not yet received
    /// when it sent the flow are subtracted from its incoming window.
    pub(super) fn on_flow(&mut self, flow: &Flow<'_>) -> Result<(), AmqpError> {
        let sent = self.next_outgoing_id;
        let seen = flow.next_incoming_id.unwrap_or(0);
        let Ok(in_transit) = u32::try_from(serial_difference(sent, seen)) else {
            let text = format!("next-incoming-id ({seen}) is ahead of next-outgoing-id ({sent})");
            return Err(AmqpError::new(WINDOW_VIOLATION, text));
        };
        self.remote_incoming_window = flow.incoming_window.saturating_sub(in_transit);
        self.remote_outgoing_window = flow.outgoing_window;
        Ok(())
    }

    /// Counts a transfer frame from the client, with a payload of `len` bytes, against the incoming
    /// window. Fails if the window is used up.
    pub(super) fn on_transfer(
        &mut self,
        client: &mut ConnectionContext,
        len: usize,
    ) -> Result<(), AmqpError> {
        if self.incoming_window == 0 {
            let text = "a transfer beyond the incoming window";
            return Err(AmqpError::new(WINDOW_VIOLATION, text));
        }
        self.incoming_window -= 1;
        self.next_incoming_id = self.next_incoming_id.wrapping_add(1);
        self.remote_outgoing_window = self.remote_outgoing_window.saturating_sub(1);
        self.update_incoming_window(client);

        // Windows count frames of any size, so they do not bound the bytes that a client can still
        // send during an alarm. Count those bytes, and stop reading when they are too many.
        if self.is_closed_by_alarm {
            client.bytes_received_during_alarm += len;
        } else {
            client.bytes_received_during_alarm = 0;
        }
        if client.bytes_received_during_alarm > client.session.limits().unapplied_bytes_max {
            client.session.block_for_alarm();
        }
        Ok(())
    }

    /// Closes the incoming window during a memory or disk alarm. Otherwise reopens it, or restores
    /// its full size when half of it is used. Tells the client of any change.
    pub(super) fn update_incoming_window(&mut self, client: &mut ConnectionContext) {
        if client.session.has_resource_alarm() {
            if self.is_closed_by_alarm {
                return;
            }
            self.is_closed_by_alarm = true;
        } else {
            if !self.is_closed_by_alarm && self.incoming_window > INCOMING_WINDOW_SIZE / 2 {
                return;
            }
            self.is_closed_by_alarm = false;
            self.incoming_window = INCOMING_WINDOW_SIZE;
        }
        self.send_flow(client, Flow::default());
    }

    /// Whether the client's window has room for another transfer.
    pub(super) fn may_send_transfer(&self) -> bool {
        self.remote_incoming_window > 0
    }

    /// Counts a transfer frame to the client.
    pub(super) fn on_transfer_sent(&mut self) {
        assert!(
            self.may_send_transfer(),
            "a transfer needs room in the window"
        );
        self.remote_incoming_window -= 1;
        self.next_outgoing_id = self.next_outgoing_id.wrapping_add(1);
    }

    pub(super) fn describe(&self) -> Amqp10SessionInfo {
        Amqp10SessionInfo {
            next_incoming_id: self.next_incoming_id,
            incoming_window: self.advertised_incoming_window(),
            next_outgoing_id: self.next_outgoing_id,
            remote_incoming_window: self.remote_incoming_window,
            remote_outgoing_window: self.remote_outgoing_window,
            ..Amqp10SessionInfo::default()
        }
    }
}

//! Flow control of an AMQP 1.0 session (section 2.5.6): how many transfer frames each side may
//! still send.

use std::collections::BTreeSet;

use warren_session::session::describe::SessionInfo;

use super::Client;
use super::incoming::CREDIT;
use crate::codec::Fault;
use crate::codec::fault::WINDOW_VIOLATION;
use crate::codec::performative::{Begin, Flow};

/// The size of the incoming window, in transfer frames. The window only serves to stop clients
/// during a memory or disk alarm, and should not hold back a link that has credit.
const WINDOW: u32 = CREDIT;

/// The incoming and outgoing windows of one channel. All counts are in transfer frames.
pub(super) struct Windows {
    /// The channel's number.
    pub(super) channel: u16,
    /// The transfer-id of the client's next transfer.
    next_incoming_id: u32,
    /// How many more transfers the broker accepts. Closing the window does not reset this, because
    /// the client may already have sent those transfers when an alarm begins.
    incoming: u32,
    /// The client is told a window of 0, because of an alarm.
    is_closed: bool,
    /// The transfer-id of the broker's next transfer.
    next_outgoing_id: u32,
    /// How many more transfers the client accepts.
    remote_incoming: u32,
    /// How many more transfers the client may want to send. Only listings use this.
    remote_outgoing: u32,
    /// The handles of incoming links that get credit as soon as their queues have room.
    pub(super) short_of_credit: BTreeSet<u32>,
}

/// By how much the serial number `count` is ahead of `other`; negative if it is behind (RFC 1982).
pub(super) fn serial_difference(count: u32, other: u32) -> i64 {
    count.wrapping_sub(other).cast_signed().into()
}

impl Windows {
    pub(super) fn new(channel: u16, begin: &Begin, is_closed: bool) -> Self {
        Self {
            channel,
            next_incoming_id: begin.next_outgoing_id,
            incoming: if is_closed { 0 } else { WINDOW },
            is_closed,
            next_outgoing_id: 0,
            remote_incoming: begin.incoming_window,
            remote_outgoing: begin.outgoing_window,
            short_of_credit: BTreeSet::new(),
        }
    }

    /// The incoming window that the client is told.
    fn offered(&self) -> u32 {
        if self.is_closed { 0 } else { self.incoming }
    }

    /// Answers the client's begin.
    pub(super) fn send_begin(&self, client: &mut Client, handle_max: u32) {
        let begin = Begin {
            remote_channel: Some(self.channel),
            next_outgoing_id: self.next_outgoing_id,
            incoming_window: self.offered(),
            outgoing_window: u32::MAX,
            handle_max: Some(handle_max),
        };
        client.send(self.channel, &begin);
    }

    /// Sends a flow with the channel's windows. Its other fields are those of `link_fields`.
    pub(super) fn send_flow(&self, client: &mut Client, link_fields: Flow<'_>) {
        let flow = Flow {
            next_incoming_id: Some(self.next_incoming_id),
            incoming_window: self.offered(),
            next_outgoing_id: self.next_outgoing_id,
            outgoing_window: u32::MAX,
            ..link_fields
        };
        client.send(self.channel, &flow);
    }

    /// Updates the client's windows from its flow. Transfers that the client had not yet received
    /// when it sent the flow are subtracted from its incoming window.
    pub(super) fn on_flow(&mut self, flow: &Flow<'_>) -> Result<(), Fault> {
        let sent = self.next_outgoing_id;
        let seen = flow.next_incoming_id.unwrap_or(0);
        let Ok(in_transit) = u32::try_from(serial_difference(sent, seen)) else {
            let text = format!("next-incoming-id ({seen}) is ahead of next-outgoing-id ({sent})");
            return Err(Fault::new(WINDOW_VIOLATION, text));
        };
        self.remote_incoming = flow.incoming_window.saturating_sub(in_transit);
        self.remote_outgoing = flow.outgoing_window;
        Ok(())
    }

    /// Counts a transfer frame from the client, with a payload of `len` bytes, against the incoming
    /// window. Fails if the window is used up.
    pub(super) fn on_transfer(&mut self, client: &mut Client, len: usize) -> Result<(), Fault> {
        if self.incoming == 0 {
            let text = "a transfer beyond the incoming window";
            return Err(Fault::new(WINDOW_VIOLATION, text));
        }
        self.incoming -= 1;
        self.next_incoming_id = self.next_incoming_id.wrapping_add(1);
        self.remote_outgoing = self.remote_outgoing.saturating_sub(1);
        self.update(client);

        // Windows count frames of any size, so they do not bound the bytes that a client can still
        // send during an alarm. Count those bytes, and stop reading when they are too many.
        if self.is_closed {
            client.bytes_despite_alarm += len;
        } else {
            client.bytes_despite_alarm = 0;
        }
        if client.bytes_despite_alarm > client.session.limits().unapplied_bytes_max {
            client.session.block();
        }
        Ok(())
    }

    /// Closes the incoming window during a memory or disk alarm. Otherwise reopens it, or restores
    /// its full size when half of it is used. Tells the client of any change.
    pub(super) fn update(&mut self, client: &mut Client) {
        if client.session.is_alarmed() {
            if self.is_closed {
                return;
            }
            self.is_closed = true;
        } else {
            if !self.is_closed && self.incoming > WINDOW / 2 {
                return;
            }
            self.is_closed = false;
            self.incoming = WINDOW;
        }
        self.send_flow(client, Flow::default());
    }

    /// Whether the client's window has room for another transfer.
    pub(super) fn may_send(&self) -> bool {
        self.remote_incoming > 0
    }

    /// Counts a transfer frame to the client.
    pub(super) fn on_sent(&mut self) {
        assert!(self.may_send(), "a transfer needs room in the window");
        self.remote_incoming -= 1;
        self.next_outgoing_id = self.next_outgoing_id.wrapping_add(1);
    }

    pub(super) fn describe(&self) -> SessionInfo {
        SessionInfo {
            next_incoming_id: self.next_incoming_id,
            incoming_window: self.offered(),
            next_outgoing_id: self.next_outgoing_id,
            remote_incoming_window: self.remote_incoming,
            remote_outgoing_window: self.remote_outgoing,
            ..SessionInfo::default()
        }
    }
}

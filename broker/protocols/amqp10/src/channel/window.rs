//! Flow control of an AMQP 1.0 session (section 2.5.6): how many transfer frames each side may
//! still send.

use std::collections::BTreeSet;

use warren_session::session::describe::SessionInfo;

use super::Client;
use super::incoming::CREDIT;
use crate::codec::Fault;
use crate::codec::fault::WINDOW_VIOLATION;
use crate::codec::performative::{Begin, Flow};

/// The incoming window. It is there for alarms, and should not hold back a link that has credit.
const WINDOW: u32 = CREDIT;

pub(super) struct Windows {
    pub(super) channel: u16,
    next_incoming_id: u32,
    /// What is left of the last window that was not 0. Those transfers may be on their way when an
    /// alarm begins.
    incoming: u32,
    /// The client is told a window of 0, because of an alarm.
    is_closed: bool,
    next_outgoing_id: u32,
    remote_incoming: u32,
    remote_outgoing: u32,
    /// The handles of incoming links that get credit as soon as their queues have room.
    pub(super) short_of_credit: BTreeSet<u32>,
}

/// By how much the serial number `count` is ahead of `other` (RFC 1982).
pub(super) fn ahead(count: u32, other: u32) -> i64 {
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

    fn offered(&self) -> u32 {
        if self.is_closed { 0 } else { self.incoming }
    }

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

    /// Sends a flow with the windows and with a link's fields.
    pub(super) fn send_flow(&self, client: &mut Client, of_link: Flow<'_>) {
        let flow = Flow {
            next_incoming_id: Some(self.next_incoming_id),
            incoming_window: self.offered(),
            next_outgoing_id: self.next_outgoing_id,
            outgoing_window: u32::MAX,
            ..of_link
        };
        client.send(self.channel, &flow);
    }

    pub(super) fn on_flow(&mut self, flow: &Flow<'_>) -> Result<(), Fault> {
        let sent = self.next_outgoing_id;
        let seen = flow.next_incoming_id.unwrap_or(0);
        let Ok(in_transit) = u32::try_from(ahead(sent, seen)) else {
            let text = format!("next-incoming-id ({seen}) is ahead of next-outgoing-id ({sent})");
            return Err(Fault::new(WINDOW_VIOLATION, text));
        };
        self.remote_incoming = flow.incoming_window.saturating_sub(in_transit);
        self.remote_outgoing = flow.outgoing_window;
        Ok(())
    }

    /// Counts a transfer frame with a payload of `len` bytes.
    pub(super) fn on_transfer(&mut self, client: &mut Client, len: usize) -> Result<(), Fault> {
        let overrun = || Fault::new(WINDOW_VIOLATION, "a transfer beyond the incoming window");
        self.incoming = self.incoming.checked_sub(1).ok_or_else(overrun)?;
        self.next_incoming_id = self.next_incoming_id.wrapping_add(1);
        self.remote_outgoing = self.remote_outgoing.saturating_sub(1);
        self.update(client);
        // Windows count frames of any size, so they do not bound what a client that ignores an
        // alarm can still send.
        client.bytes_despite_alarm = if self.is_closed {
            client.bytes_despite_alarm + len
        } else {
            0
        };
        if client.bytes_despite_alarm > client.session.limits().unapplied_bytes_max {
            client.session.block();
        }
        Ok(())
    }

    /// Closes the incoming window during an alarm. Otherwise renews it when half of it is used.
    pub(super) fn update(&mut self, client: &mut Client) {
        match (self.is_closed, client.session.is_alarmed()) {
            (false, false) if self.incoming > WINDOW / 2 => return,
            (true, true) => return,
            (false, true) => self.is_closed = true,
            (_, false) => (self.is_closed, self.incoming) = (false, WINDOW),
        }
        self.send_flow(client, Flow::default());
    }

    pub(super) fn may_send(&self) -> bool {
        self.remote_incoming > 0
    }

    pub(super) fn on_sent(&mut self) {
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

//! Blocks connections that publish during a memory or disk alarm: their sockets are not read until the alarm is over.

use warren_core::amqp::{Method, ShortStr};

use super::{Connection, Phase};
use crate::alarms::ActiveAlarms;

/// Whether a connection is blocked by an alarm.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Blocking {
    /// The client has published during the alarm, so the socket is not read.
    pub(super) is_blocked: bool,
    /// The client was sent connection.blocked.
    is_told: bool,
}

impl Connection {
    /// Sets the cluster's active alarms. Connections that only consume are not affected.
    pub fn set_alarms(&mut self, alarms: ActiveAlarms) {
        self.client.alarms = alarms;
        if alarms.is_any() {
            return;
        }
        self.client.has_published_in_alarm = false;
        let before = std::mem::take(&mut self.blocking);
        if before.is_told && self.phase == Phase::Running {
            self.client.reply(0, &Method::ConnectionUnblocked {});
        }
    }

    /// Blocks the connection at the end of a turn if the client has published during an alarm.
    pub(super) fn block(&mut self) {
        if !self.client.has_published_in_alarm || self.blocking.is_blocked || self.phase != Phase::Running {
            return;
        }
        self.blocking.is_blocked = true;
        if self.client.capabilities.connection_blocked {
            self.blocking.is_told = true;
            let reason = ShortStr::cut(self.client.alarms.reason());
            self.client.reply(0, &Method::ConnectionBlocked { reason });
        }
    }
}

//! Blocks connections that publish during a memory or disk alarm: their input is not handled until the alarm is over.
//!
//! A connection is blocked between basic.publish and the content, so not even its first message is stored.

use warren_codec::amqp091::frame::{Frame, Kind};
use warren_codec::amqp091::{Method, ShortStr};

use super::{Connection, Phase};
use crate::alarms::ActiveAlarms;

/// How often the shell checks whether a blocked client has hung up.
pub(super) const HANG_UP_POLL_MS: u64 = 1_000;

/// Whether a connection is blocked by an alarm.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Blocking {
    /// The client has published during the alarm, so the socket is not read.
    is_blocked: bool,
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
        let before = std::mem::take(&mut self.blocking);
        if before.is_told && self.phase == Phase::Running {
            self.client.reply(0, &Method::ConnectionUnblocked {});
        }
    }

    /// Whether an alarm keeps the connection's input from being handled.
    pub(super) fn is_blocked(&self) -> bool {
        self.blocking.is_blocked && self.phase == Phase::Running
    }

    /// Blocks the connection after this frame if it is part of a publish. Only to be called during an alarm.
    #[cold]
    pub(super) fn block_if_publishing(&mut self, frame: &Frame) {
        let is_publish = || matches!(Method::decode(&frame.payload), Ok(Method::BasicPublish { .. }));
        if !(frame.kind == Kind::Body || (frame.kind == Kind::Method && is_publish())) {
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

//! What a connection reports to the node's statistics.

use super::Connection;
use crate::statistics::{SessionQuota, SessionReport, Traffic};

impl Connection {
    /// The counters since the last report. `None` if a report is not due yet or nothing has changed.
    pub(crate) fn take_report(&mut self, is_last: bool) -> Option<SessionReport> {
        let session = &mut self.client.session;
        if !session.tally.pace.is_due(session.now_ms) && !is_last {
            return None;
        }
        let traffic = Traffic {
            recv_oct: self.counters.bytes_in,
            send_oct: self.counters.bytes_out,
            recv_cnt: self.counters.frames_in,
            send_cnt: self.counters.writes,
        };
        let send_pend = self.client.output.len() as u64;
        let channels = |quota: &mut SessionQuota| {
            self.channels
                .values_mut()
                .map(|channel| channel.report(quota))
                .collect()
        };
        let who = (&session.user, &session.vhost);
        session.tally.report(who, traffic, send_pend, channels)
    }
}

//! The leader's side of reads (see `client/reads.rs` in the core). It computes the answer when the
//! read arrives, and sends it once a majority has confirmed that this replica still leads.

use std::collections::VecDeque;

use warren_cluster::group::{Error, Role};
use warren_machines::base::Effect;
use warren_proto::queue;
use warren_proto::record::SessionId;

use super::{QueueReplica, RESYNCS_MAX};

/// The answers that wait, each with its round of confirmation, ascending. Round 0 needs none.
pub(super) type Answers = VecDeque<(u64, Effect)>;

impl QueueReplica {
    pub(super) fn on_read(&mut self, session: SessionId, read: &queue::Read, now_ms: u64) {
        let is_idle = !self.proposals.has_entry() && self.shell.core().in_flight() == 0;
        let core = self.shell.core_mut();
        let time_ms = core.next_meta(now_ms).time_ms;
        // The answer must take into account all commands that have arrived before the read.
        let stats = match &self.preview {
            _ if self.role != Role::Leader
                || !self.pending.is_empty()
                || self.answers.len() >= RESYNCS_MAX =>
            {
                None
            }
            Some(preview) => preview.read(core.machine().expect(), session, read, time_ms),
            None => core
                .machine()
                .read(session, read, time_ms)
                .filter(|_| is_idle),
        };
        let answer = Effect::answer(session, read, stats);
        if stats.is_none() {
            return self.answers.push_front((0, answer));
        }
        if read.is_get {
            core.machine_mut().base_mut().local_totals.got_empty += 1;
        }
        self.answers.push_back((core.confirm_leadership(), answer));
    }

    pub(super) fn send_answers(&mut self) -> Result<(), Error> {
        while let Some((_, answer)) = self
            .answers
            .pop_front_if(|(round, _)| *round == 0 || self.shell.core().is_confirmed(*round))
        {
            self.effect(answer)?;
        }
        Ok(())
    }
}

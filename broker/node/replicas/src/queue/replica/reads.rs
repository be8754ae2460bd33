//! The leader's side of reads, such as a count or a `basic.get` that finds nothing. The leader
//! computes the answer when the read arrives, and sends it once a majority has confirmed that this
//! replica still leads. The session's side is in `machines/src/client/reads.rs`.

use warren_cluster::group::{Error, Role};
use warren_machines::base::Effect;
use warren_proto::queue;
use warren_proto::record::SessionId;

use super::QueueReplica;

/// The most answers to reads that may wait for a majority to confirm this leader. Further reads are
/// declined.
const WAITING_ANSWERS_MAX: usize = 4_096;

/// The answer to a read, which has not been sent yet.
pub(super) struct ReadAnswer {
    /// The number of the leadership check that a majority has to confirm before the answer is sent.
    /// 0 if the answer needs no confirmation.
    leadership_check_number: u64,
    effect: Effect,
}

impl QueueReplica {
    /// Computes the answer to a read, and keeps it until leadership is confirmed. If the answer
    /// would depend on commands that are not applied, the read is declined.
    pub(super) fn on_read(&mut self, session: SessionId, read: &queue::Read, now_ms: u64) {
        let is_all_applied =
            !self.next_proposal.has_batches() && self.core().unapplied_entry_count() == 0;
        let core = self.shell.core_mut();
        let time_ms = core.next_entry_meta(now_ms).timestamp_ms;

        // The answer must take into account all commands that have arrived before the read.
        let may_answer = self.role == Role::Leader
            && self.pending_batches.is_empty()
            && self.read_answers.len() < WAITING_ANSWERS_MAX;
        let stats = if !may_answer {
            None
        } else if let Some(preview) = &self.preview_machine {
            preview.answer_without_log(core.machine().expect_kind(), session, read, time_ms)
        } else if is_all_applied {
            core.machine().answer_without_log(session, read, time_ms)
        } else {
            None
        };

        let effect = Effect::read_answer(session, read, stats);
        if stats.is_none() {
            self.read_answers.push_front(ReadAnswer {
                leadership_check_number: 0,
                effect,
            });
            return;
        }
        if read.is_get {
            core.machine_mut().base_mut().local_totals.empty_gets += 1;
        }
        let leadership_check_number = core.start_leadership_check();
        self.read_answers.push_back(ReadAnswer {
            leadership_check_number,
            effect,
        });
    }

    /// Sends the waiting answers to reads, as far as a majority has confirmed that this replica
    /// still leads.
    pub(super) fn send_read_answers(&mut self) -> Result<(), Error> {
        loop {
            let core = self.shell.core();
            let is_due = |answer: &mut ReadAnswer| {
                answer.leadership_check_number == 0
                    || core.is_leadership_confirmed(answer.leadership_check_number)
            };
            let Some(answer) = self.read_answers.pop_front_if(is_due) else {
                return Ok(());
            };
            self.send_effect(answer.effect)?;
        }
    }
}

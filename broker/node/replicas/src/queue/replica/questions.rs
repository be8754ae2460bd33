//! Answers the operators' questions that read messages. One that needs the disk is put aside until
//! its entry is fetched, and one for the leader until an election has ended, which the question
//! itself may have caused by waking the queue. All wait for the commit of deferred
//! acknowledgements, which the operator may know of.

use warren_cluster::group::{Error, Role};
use warren_directory::directory::Inbound;

use super::backup::Served;
use super::{Log, QueueReplica};

/// How many questions may wait for the disk. Beyond that the oldest gets no answer, as if it had
/// timed out.
const WAITING_MAX: usize = 1_024;

impl QueueReplica {
    /// Answers a question, now or when its first entry is in memory.
    pub(super) fn ask(&mut self, question: Inbound, now_ms: u64) -> Result<(), Error> {
        let awaits_leader =
            self.is_electing(now_ms) && !matches!(question, Inbound::Describe { .. });
        if awaits_leader
            || (self.shell.status().applied < self.awaited_index && self.core().reaches_majority())
        {
            self.put_aside(None, question);
            return Ok(());
        }
        let machine = self.shell.core().machine();
        let first = match &question {
            Inbound::Describe {
                in_detail: true, ..
            } => machine.approximate_head().map(|at| at.index),
            Inbound::Browse { from, .. } if self.role == Role::Leader => {
                self.driver.first_entry(&**machine, *from)
            }
            _ => None,
        };
        self.answer(first, question, now_ms)
    }

    /// Goes on with the questions whose entries were fetched.
    pub(super) fn resume_questions(&mut self, now_ms: u64) -> Result<(), Error> {
        let mut waiting = std::mem::take(&mut self.questions).into_iter();
        let result = waiting.try_for_each(|(index, question)| match index {
            Some(_) => self.answer(index, question, now_ms),
            None => self.ask(question, now_ms),
        });
        self.questions.extend(waiting);
        result
    }

    fn answer(&mut self, needed: Option<u64>, question: Inbound, now_ms: u64) -> Result<(), Error> {
        if let Some(index) = needed.filter(|index| !self.shell.core_mut().fetch(*index)) {
            self.put_aside(Some(index), question);
            return Ok(());
        }
        match question {
            Inbound::Describe { in_detail, answer } => {
                drop(answer.send(self.describe(in_detail, now_ms)?))
            }
            Inbound::Browse { from, answer } if self.role == Role::Leader => {
                let mut log = Log::of(&mut self.shell);
                let part = self.driver.browse(&mut log, from);
                log.end()?;
                drop(answer.send(part));
            }
            Inbound::Query { question, answer } if self.role == Role::Leader => {
                drop(
                    self.machine()
                        .query(&question)
                        .map(|found| answer.send(found)),
                );
            }
            Inbound::Backup { id, step, answer } if self.serves_backups() => {
                match self.back_up(id, step, now_ms)? {
                    Served::Done(outcome, record) => drop(answer.send((outcome, record))),
                    Served::Awaits(index) => {
                        self.put_aside(Some(index), Inbound::Backup { id, step, answer })
                    }
                }
            }
            Inbound::Tail { from, answer } if self.role == Role::Leader => {
                drop(answer.send(self.tail.read(from, now_ms)))
            }
            _ => {}
        }
        Ok(())
    }

    fn put_aside(&mut self, index: Option<u64>, question: Inbound) {
        if self.questions.len() >= WAITING_MAX {
            self.questions.remove(0);
        }
        self.questions.push((index, question));
    }
}

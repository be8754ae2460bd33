//! A job: a packet whose answer needs requests to queues, the metadata or the user's backend.
//!
//! A job's function compares what should be with what is, starts the first request that is missing,
//! and stops. After the answer it runs again from its beginning. So it also copes with all that
//! other connections have changed meanwhile.

use warren_session::session::publish::Message;
use warren_session::session::{Expect, Reason, Refusal, Request};

use super::connect::Connecting;
use super::subscribe::Filters;
use super::{Connection, JOB, fault, taken_over};
use crate::codec::{Code, Fault, Publish};
use crate::wire::{Status, answer::Kind as Answer, request::Kind as Question};

/// The most requests for one step. More are only needed if something keeps undoing them.
const REQUESTS_MAX: u8 = 32;

/// The longest pause before a job looks again at something of which it is not told.
const PAUSE_MS_MAX: u64 = 200;

/// A new client with more filters does not keep others from being let in until all are answered.
const FEW_FILTERS: usize = 16;

pub(super) struct Job {
    task: Task,
    pub(super) progress: Progress,
    awaits: Awaits,
    /// Its estimated memory.
    pub(super) bytes: usize,
}

pub(super) enum Task {
    Connect(Box<Connecting>),
    Subscribe(Filters),
    Unsubscribe(Filters),
    /// It waits for the user's backend, for a queue's word that it has room, or for earlier
    /// publishes.
    Publish(Box<Publish>),
}

/// How far the current step has come. A step is a CONNECT, or one filter.
#[derive(Default)]
pub(super) struct Progress {
    pub(super) began_ms: u64,
    pub(super) requests: u8,
    /// How far a list of checks has come: the number of a session's subscriptions, or the group id
    /// of a message's queue.
    pub(super) checked: u64,
    /// Whether the store has answered what the step has to tell it.
    pub(super) has_told_store: bool,
    /// Whether this connection has asked for the filter's binding.
    pub(super) has_bound: bool,
    /// The last question to a queue, and its answer until that is taken.
    asked: Option<(Question, Option<Answer>)>,
    /// Why the last request has failed.
    pub(super) failure: Option<Fault>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Awaits {
    Answer,
    /// The start of a consumer, which the session cannot do without.
    Consumer,
    Decision,
    /// The store's answer to a lookup.
    Page,
    /// In the session's milliseconds.
    Time(u64),
}

/// Why a job's function has not reached its end.
pub(super) enum Stop {
    Wait(Awaits),
    Fault(Fault),
}

impl From<Fault> for Stop {
    fn from(fault: Fault) -> Self {
        Self::Fault(fault)
    }
}

impl From<Refusal> for Stop {
    fn from(refusal: Refusal) -> Self {
        if refusal.reason == Reason::Undecided {
            Self::Wait(Awaits::Decision)
        } else {
            Self::Fault(fault(refusal))
        }
    }
}

impl Progress {
    pub(super) fn new(now_ms: u64) -> Self {
        Self {
            began_ms: now_ms,
            ..Self::default()
        }
    }
}

impl Job {
    /// Whether it has more filters than a device's first SUBSCRIBE usually has.
    pub(super) fn is_long(&self) -> bool {
        matches!(&self.task, Task::Subscribe(job) | Task::Unsubscribe(job) if job.filters.len() > FEW_FILTERS)
    }

    pub(super) fn is_subscribe(&self) -> bool {
        matches!(self.task, Task::Subscribe(_))
    }

    pub(super) fn is_publish(&self) -> bool {
        matches!(self.task, Task::Publish(_))
    }
}

impl Connection {
    /// Makes this the job, which waits for something.
    pub(super) fn put_job(&mut self, task: Task, bytes: usize, awaits: Awaits) -> &mut Job {
        self.job.insert(Box::new(Job {
            task,
            progress: Progress::new(self.session.now_ms()),
            awaits,
            bytes,
        }))
    }

    pub(super) fn start_job(&mut self, task: Task, bytes: usize) -> Result<(), Fault> {
        self.put_job(task, bytes, Awaits::Answer);
        self.continue_job()
    }

    fn continue_job(&mut self) -> Result<(), Fault> {
        let Some(mut job) = self.job.take() else {
            return Ok(());
        };
        let result = match &mut job.task {
            Task::Connect(connecting) => self.connect(connecting, &mut job.progress),
            Task::Subscribe(filters) => self.subscribe(filters, &mut job.progress),
            Task::Unsubscribe(filters) => self.unsubscribe(filters, &mut job.progress),
            Task::Publish(publish) => self.publish(publish, &mut job.progress),
        };
        match result {
            Ok(()) => {}
            Err(Stop::Wait(awaits)) => {
                job.awaits = awaits;
                self.job = Some(job);
            }
            Err(Stop::Fault(fault)) => return Err(fault),
        }
        Ok(())
    }

    pub(super) fn on_answered(&mut self, result: Result<(), Refusal>) -> Result<(), Fault> {
        let Some(job) = &mut self.job else {
            return Ok(());
        };
        match (result, job.awaits) {
            // This node had not heard of the queue's deletion. The client's next connection does
            // without it.
            (Err(refusal), Awaits::Consumer) if refusal.reason == Reason::NotFound => {
                return Err(Fault::new(Code::UNAVAILABLE, refusal.text));
            }
            (Err(refusal), Awaits::Consumer) => return Err(fault(refusal)),
            (result, _) => job.progress.failure = result.err().map(fault),
        }
        self.continue_job()
    }

    pub(super) fn on_replied(&mut self, answer: Answer) -> Result<(), Fault> {
        if let Some((_, slot)) = self
            .job
            .as_mut()
            .and_then(|job| job.progress.asked.as_mut())
        {
            *slot = Some(answer);
        }
        self.continue_job()
    }

    /// Continues the job if it waits for this.
    pub(super) fn on_arrived(&mut self, awaited: Awaits) -> Result<(), Fault> {
        if self.job.as_ref().is_some_and(|job| job.awaits == awaited) {
            self.continue_job()
        } else {
            Ok(())
        }
    }

    pub(super) fn job_due_ms(&self) -> Option<u64> {
        if let Awaits::Time(due_ms) = self.job.as_ref()?.awaits {
            Some(due_ms)
        } else {
            None
        }
    }

    /// Continues the job if it is a publish that [pauses](Connection::pause).
    pub(super) fn wake_publish(&mut self) -> Result<(), Fault> {
        let pauses = self
            .job
            .as_ref()
            .is_some_and(|job| job.is_publish() && matches!(job.awaits, Awaits::Time(_)));
        if pauses { self.continue_job() } else { Ok(()) }
    }

    pub(super) fn continue_due_job(&mut self) -> Result<(), Fault> {
        let is_due = self
            .job_due_ms()
            .is_some_and(|due_ms| due_ms <= self.session.now_ms());
        if is_due && self.session.may_work() {
            self.continue_job()
        } else {
            Ok(())
        }
    }

    /// Starts a request to the session.
    pub(super) fn request(&mut self, request: Request<'_>, progress: &mut Progress) -> Stop {
        progress.requests += 1;
        if progress.requests > REQUESTS_MAX {
            return Fault::new(
                Code::UNAVAILABLE,
                "the session's queues or bindings keep changing",
            )
            .into();
        }
        self.session.request(self.channel, request);
        Stop::Wait(Awaits::Answer)
    }

    /// Returns a queue's answer if this question was the last one, and asks it otherwise.
    pub(super) fn ask(
        &mut self,
        (group, question): (u64, Question),
        message: Option<&Message<'_>>,
        progress: &mut Progress,
    ) -> Result<Answer, Stop> {
        if let Some((asked, Some(answer))) = progress.asked.take()
            && asked == question
        {
            return if answer == Status::Ousted.into() {
                Err(taken_over().into())
            } else {
                Ok(answer)
            };
        }
        progress.asked = Some((question.clone(), None));
        self.call(group, question, message, Expect::Reply(JOB));
        Err(Stop::Wait(Awaits::Answer))
    }

    /// Has the job run again after half of the time that its step has taken, unless that is too
    /// long.
    pub(super) fn pause(&self, progress: &Progress) -> Stop {
        let now_ms = self.session.now_ms();
        let waited_ms = now_ms - progress.began_ms;
        if waited_ms >= self.session.limits().publish_timeout_ms {
            return Fault::new(Code::UNAVAILABLE, "the cluster does not answer in time").into();
        }
        Stop::Wait(Awaits::Time(
            now_ms + (waited_ms / 2).clamp(1, PAUSE_MS_MAX),
        ))
    }
}

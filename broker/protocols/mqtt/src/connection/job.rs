//! A job: a packet whose answer needs requests to queues, the metadata or the user's backend.
//!
//! A job's function compares what should be with what is, starts the first request that is missing,
//! and stops. After the answer it runs again from its beginning. So it also copes with all that
//! other connections have changed meanwhile.

use warren_cluster::GroupId;
use warren_session::session::publish::Message;
use warren_session::session::{Expect, Reason, Refusal, Request};

use super::connect::Connecting;
use super::subscribe::Filters;
use super::{Connection, JOB, refusal_fault, taken_over};
use crate::codec::{Code, Fault, Publish};
use crate::wire::{Status, answer::Kind as Answer, request::Kind as QueueRequest};

/// The most requests for one step. More are only needed if something keeps undoing them.
const REQUESTS_MAX: u8 = 32;

/// The longest pause before a job looks again at something of which it is not told.
const PAUSE_MS_MAX: u64 = 200;

/// A new client with more filters does not keep others from being let in until all are answered.
const FEW_FILTERS: usize = 16;

/// The packet that a connection is working on, and what it waits for.
pub(super) struct Job {
    task: Task,
    pub(super) progress: Progress,
    awaits: Awaits,
    /// The job's estimated memory.
    pub(super) bytes: usize,
}

/// What a job has to do.
pub(super) enum Task {
    Connect(Box<Connecting>),
    Subscribe(Filters),
    Unsubscribe(Filters),
    /// A PUBLISH that waits for the user's backend, for a queue to confirm that it has room, or for
    /// earlier publishes.
    Publish(Box<Publish>),
}

/// How far the current step has come. A step is a CONNECT, or one filter.
#[derive(Default)]
pub(super) struct Progress {
    pub(super) began_ms: u64,
    /// How many requests to the session the step has made.
    pub(super) requests: u8,
    /// How far a list of checks has come: the number of a session's subscriptions, or the group id
    /// of a message's queue.
    pub(super) checked: u64,
    /// Whether the store has answered what the step has to tell it.
    pub(super) has_told_store: bool,
    /// Whether this connection has asked for the filter's binding.
    pub(super) has_bound: bool,
    /// The last request to a queue, until the job has taken its answer.
    last_call: Option<QueueCall>,
    /// Why the last request has failed.
    pub(super) failure: Option<Fault>,
}

/// A job's request to a queue.
struct QueueCall {
    request: QueueRequest,
    /// `None` until the queue has answered.
    answer: Option<Answer>,
}

/// What a job waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Awaits {
    /// The answer to a request to the session or to a queue.
    Answer,
    /// The start of a consumer, which the session cannot do without.
    Consumer,
    /// The decision of the user's backend about a permission.
    Decision,
    /// The store's answer to a lookup.
    Page,
    /// This time of the session's clock, in milliseconds.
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
            Self::Fault(refusal_fault(refusal))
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
    /// Whether the job has more filters than a device's first SUBSCRIBE usually has.
    pub(super) fn has_many_filters(&self) -> bool {
        match &self.task {
            Task::Subscribe(job) | Task::Unsubscribe(job) => job.filters.len() > FEW_FILTERS,
            Task::Connect(_) | Task::Publish(_) => false,
        }
    }

    pub(super) fn is_subscribe(&self) -> bool {
        matches!(self.task, Task::Subscribe(_))
    }

    pub(super) fn is_publish(&self) -> bool {
        matches!(self.task, Task::Publish(_))
    }
}

impl Connection {
    /// Makes `task` the connection's job, without running it. `bytes` is its estimated memory.
    pub(super) fn put_job(&mut self, task: Task, bytes: usize, awaits: Awaits) -> &mut Job {
        self.job.insert(Box::new(Job {
            task,
            progress: Progress::new(self.session.now_ms()),
            awaits,
            bytes,
        }))
    }

    /// Makes `task` the connection's job, and runs it until it has to wait.
    pub(super) fn start_job(&mut self, task: Task, bytes: usize) -> Result<(), Fault> {
        self.put_job(task, bytes, Awaits::Answer);
        self.continue_job()
    }

    /// Runs the job's function from its beginning, and keeps the job if it has to wait again.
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

    /// Continues the job with the session's answer to its request.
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
            (Err(refusal), Awaits::Consumer) => return Err(refusal_fault(refusal)),
            (result, _) => job.progress.failure = result.err().map(refusal_fault),
        }
        self.continue_job()
    }

    /// Continues the job with a queue's answer to its request.
    pub(super) fn on_replied(&mut self, answer: Answer) -> Result<(), Fault> {
        if let Some(job) = &mut self.job
            && let Some(call) = &mut job.progress.last_call
        {
            call.answer = Some(answer);
        }
        self.continue_job()
    }

    /// Continues the job if it waits for `awaited`, which has arrived.
    pub(super) fn continue_job_awaiting(&mut self, awaited: Awaits) -> Result<(), Fault> {
        if self.job.as_ref().is_some_and(|job| job.awaits == awaited) {
            self.continue_job()
        } else {
            Ok(())
        }
    }

    /// When the job has to run again, if it waits for a time.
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

    /// Whether the job waits for a time that has come.
    pub(super) fn is_job_due(&self) -> bool {
        self.job_due_ms()
            .is_some_and(|due_ms| due_ms <= self.session.now_ms())
    }

    /// Continues the job if its time has come, and the turn has room for more work.
    pub(super) fn continue_due_job(&mut self) -> Result<(), Fault> {
        if self.is_job_due() && self.session.may_work() {
            self.continue_job()
        } else {
            Ok(())
        }
    }

    /// Starts a request to the session, and returns the [`Stop`] by which the job waits for the
    /// answer. Fails the job if its step has made too many requests.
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

    /// Returns the queue's answer if the job has made this very request last, and it is answered.
    /// Otherwise sends the request, and stops the job until the answer is there.
    pub(super) fn ask(
        &mut self,
        group: GroupId,
        request: QueueRequest,
        message: Option<&Message<'_>>,
        progress: &mut Progress,
    ) -> Result<Answer, Stop> {
        let last_call = progress.last_call.take();
        if let Some(call) = last_call
            && call.request == request
            && let Some(answer) = call.answer
        {
            if answer == Status::Ousted.into() {
                return Err(taken_over().into());
            }
            return Ok(answer);
        }

        progress.last_call = Some(QueueCall {
            request: request.clone(),
            answer: None,
        });
        self.call(group, request, message, Expect::Reply(JOB));
        Err(Stop::Wait(Awaits::Answer))
    }

    /// Makes the job run again after a back-off: half of the time that its step has taken so far.
    /// Fails the job once the step has taken as long as a publish may.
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

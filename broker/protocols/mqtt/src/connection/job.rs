//! A *job* is the handling of a packet whose answer needs requests to queues, the metadata or the
//! user's authentication backend. A connection has at most one. A job's *step* is a CONNECT, a
//! PUBLISH, or one filter of a SUBSCRIBE or an UNSUBSCRIBE.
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

/// The most requests to the session for one CONNECT or one filter. More are only needed if
/// something keeps undoing them.
const REQUESTS_MAX: u8 = 32;

/// The longest pause before a packet's handler polls again for a change of which it gets no notice.
const PAUSE_MS_MAX: u64 = 200;

/// A listener admits only so many new clients at a time. A client whose first packet has more
/// filters than this gives up its place without waiting for the answer.
const FEW_FILTERS: usize = 16;

/// The packet that a connection is working on, and what it waits for.
pub(super) struct Job {
    task: Task,
    pub(super) progress: Progress,
    awaits: Awaits,
    /// The estimated memory of the packet and its state, in bytes.
    pub(super) bytes: usize,
}

/// The packet that a connection is working on, by its type.
pub(super) enum Task {
    Connect(Box<Connecting>),
    Subscribe(Filters),
    Unsubscribe(Filters),
    /// A PUBLISH that waits for the user's backend, for a queue to confirm that it has room, or for
    /// earlier publishes.
    Publish(Box<Publish>),
}

/// The progress of the current step in handling a packet. A step is a CONNECT, a PUBLISH, or one
/// filter.
#[derive(Default)]
pub(super) struct Progress {
    pub(super) began_ms: u64,
    /// How many requests to the session the step has made.
    pub(super) requests: u8,
    /// Where a series of checks continues: for a CONNECT, the number of subscriptions whose
    /// permissions have passed; for a PUBLISH, the group id of the last queue that had room.
    pub(super) checked: u64,
    /// Whether the store has accepted the subscriptions that were made from an imported session's
    /// bindings.
    pub(super) has_told_store: bool,
    /// Whether this connection has asked for the filter's binding.
    pub(super) has_bound: bool,
    /// The last request to a queue, until the packet's handler has taken its answer.
    last_call: Option<QueueCall>,
    /// Why the last request has failed.
    pub(super) failure: Option<Fault>,
}

/// A request to a queue that was made for the packet in progress, with its answer.
struct QueueCall {
    request: QueueRequest,
    /// `None` until the queue has answered.
    answer: Option<Answer>,
}

/// What the packet in progress waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Awaits {
    /// The answer to a request to the session or to a queue.
    Answer,
    /// The start of a consumer on one of the session's queues. If that fails, the connection ends.
    Consumer,
    /// The decision of the user's backend about a permission.
    Decision,
    /// The store's answer to a search for retained messages.
    Page,
    /// This time of the session's clock, in milliseconds.
    Time(u64),
}

/// Why a packet's handler has stopped before its end: it has to wait, or it has failed.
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
    /// Whether the packet is a SUBSCRIBE or an UNSUBSCRIBE with more filters than a device's first
    /// SUBSCRIBE usually has.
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
    /// Makes `task` the connection's packet in progress, without running its handler. `bytes` is
    /// its estimated memory.
    pub(super) fn put_job(&mut self, task: Task, bytes: usize, awaits: Awaits) -> &mut Job {
        self.job.insert(Box::new(Job {
            task,
            progress: Progress::new(self.session.now_ms()),
            awaits,
            bytes,
        }))
    }

    /// Makes `task` the connection's packet in progress, and runs its handler until that has to
    /// wait.
    pub(super) fn start_job(&mut self, task: Task, bytes: usize) -> Result<(), Fault> {
        self.put_job(task, bytes, Awaits::Answer);
        self.continue_job()
    }

    /// Runs the handler of the packet in progress from its beginning, and keeps the packet if it
    /// has to wait again.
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

    /// Continues the packet in progress with the session's answer to its last request.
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

    /// Continues the packet in progress with a queue's answer to its last request.
    pub(super) fn on_replied(&mut self, answer: Answer) -> Result<(), Fault> {
        if let Some(job) = &mut self.job
            && let Some(call) = &mut job.progress.last_call
        {
            call.answer = Some(answer);
        }
        self.continue_job()
    }

    /// Continues the packet in progress if it waits for `awaited`, which has arrived.
    pub(super) fn continue_job_awaiting(&mut self, awaited: Awaits) -> Result<(), Fault> {
        if self.job.as_ref().is_some_and(|job| job.awaits == awaited) {
            self.continue_job()
        } else {
            Ok(())
        }
    }

    /// When the handler of the packet in progress has to run again, if it waits for a time.
    pub(super) fn job_due_ms(&self) -> Option<u64> {
        if let Awaits::Time(due_ms) = self.job.as_ref()?.awaits {
            Some(due_ms)
        } else {
            None
        }
    }

    /// Continues the packet in progress at once if it is a PUBLISH that
    /// [pauses](Connection::pause).
    pub(super) fn wake_publish(&mut self) -> Result<(), Fault> {
        let pauses = self
            .job
            .as_ref()
            .is_some_and(|job| job.is_publish() && matches!(job.awaits, Awaits::Time(_)));
        if pauses { self.continue_job() } else { Ok(()) }
    }

    /// Whether the packet in progress waits for a time that has come.
    pub(super) fn is_job_due(&self) -> bool {
        self.job_due_ms()
            .is_some_and(|due_ms| due_ms <= self.session.now_ms())
    }

    /// Continues the packet in progress if the time that it waits for has come, and the session's
    /// work budget for the current event is not used up.
    pub(super) fn continue_due_job(&mut self) -> Result<(), Fault> {
        if self.is_job_due() && self.session.may_work() {
            self.continue_job()
        } else {
            Ok(())
        }
    }

    /// Starts a request to the session, and returns the [`Stop`] by which the packet's handler
    /// waits for the answer. Returns a fault instead if the current CONNECT or filter has made too
    /// many requests.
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

    /// Asks a queue on behalf of a packet's handler, which runs again after each answer. Returns
    /// the answer if this very request was the handler's last one, and is answered. Otherwise sends
    /// the request, and stops the handler until the answer is there.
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

    /// Returns the [`Stop`] that makes a packet's handler run again after a back-off: half of the
    /// time that its current step has taken so far, up to a limit. Returns a fault once the step
    /// has reached the publish timeout.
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

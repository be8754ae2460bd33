//! Inline execution: a thread does a short piece of another thread's work itself, instead of waking
//! that thread.
//!
//! Such a piece of work is a *job*. Its *own thread* is the one that normally does it. A *turn* is
//! one pass of a thread over the work that it has ready, such as the runnable tasks of its runtime.
//! To *defer* a job is to queue it on the current thread, which runs it when the turn ends.
//!
//! Under light load, a wake-up costs several times as much as the work that it is for. So an idle
//! replica handles a short message on the sender's thread, and a peer link's frame is written by
//! the thread that has filled it.
//!
//! A job runs only after the code that deferred it has returned. So that code holds no lock any
//! more, and a single frame carries all that the turn has sent. A thread takes only a few jobs in a
//! turn. Under load the remaining work goes to its own threads, which then run in parallel.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Poll, Waker};

/// The most jobs that a thread takes over from other threads in one pass over its work (a turn).
/// That is enough for the replicas of a few queues, and for both tasks of the links to four peers.
const JOBS_PER_TURN_MAX: usize = 12;

/// A short piece of work that normally runs on a dedicated thread. The thread that causes the work
/// may run it instead, which saves a wake-up.
pub trait InlineJob: Send + Sync {
    /// Does the work on the calling thread, or leaves it to the thread that normally does it. Must
    /// not wait for a lock that is held for long. `thread` is the kind of the calling thread.
    fn run(self: Arc<Self>, thread: ThreadKind);

    /// Whether the follow-up jobs that this job queues run directly after it, ahead of the jobs
    /// that were queued earlier. That is needed if other threads rely on the follow-up jobs.
    fn runs_follow_ups_first(&self) -> bool {
        false
    }
}

/// The kind of thread that runs a job (work taken over from another thread). It tells the job how
/// much it may do there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ThreadKind {
    /// A thread that runs actors. It may do whatever an actor does.
    Worker,
    /// The thread of the peer links or of the log writer. Any delay on it holds up the whole node.
    Io,
}

/// The jobs that one thread has taken over from other threads, and runs once its current work is
/// done.
#[derive(Default)]
struct JobQueue {
    jobs: VecDeque<Arc<dyn InlineJob>>,
    /// How many more jobs the thread accepts. It is reset for each pass over the thread's work (a
    /// turn).
    remaining_capacity: usize,
    /// Wakes the thread's task in [`run_deferred_jobs_forever`].
    waker: Option<Waker>,
}

thread_local! {
    static JOB_QUEUE: RefCell<JobQueue> = RefCell::default();
}

impl JobQueue {
    /// Queues `job`, unless it is queued already. Returns false if the thread has reached its limit
    /// of jobs.
    fn try_add<J: InlineJob + 'static>(&mut self, job: &Arc<J>) -> bool {
        if self.remaining_capacity == 0 {
            return false;
        }
        let is_waiting = self
            .jobs
            .iter()
            .any(|other| std::ptr::addr_eq(Arc::as_ptr(other), Arc::as_ptr(job)));
        if is_waiting {
            return true;
        }

        self.remaining_capacity -= 1;
        self.jobs.push_back(job.clone());
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
        true
    }
}

/// Asks the calling thread to run `job` once its current work is done, and returns whether it will.
/// If not, the caller must wake the thread that normally runs the job.
pub fn try_defer<J: InlineJob + 'static>(job: &Arc<J>) -> bool {
    // The thread-local queue is gone while the thread ends.
    JOB_QUEUE
        .try_with(|queue| queue.borrow_mut().try_add(job))
        .unwrap_or(false)
}

/// Lets the thread of a single-threaded runtime accept jobs through `try_defer`, and runs them.
/// Never completes.
///
/// The queued jobs run after all tasks that were runnable when the first of these jobs was queued.
pub async fn run_deferred_jobs_forever(thread: ThreadKind) {
    poll_fn(|context| {
        run_jobs(thread);
        JOB_QUEUE.with_borrow_mut(|queue| {
            queue.remaining_capacity = JOBS_PER_TURN_MAX;
            queue.waker = Some(context.waker().clone());
        });
        Poll::Pending
    })
    .await
}

/// Runs `work`, and then the jobs that `work` has queued with `try_defer`. This is for a thread
/// that has no async runtime.
pub fn run_with_inline_jobs(thread: ThreadKind, work: impl FnOnce()) {
    JOB_QUEUE.with_borrow_mut(|queue| queue.remaining_capacity = JOBS_PER_TURN_MAX);
    work();
    run_jobs(thread);
    JOB_QUEUE.with_borrow_mut(|queue| queue.remaining_capacity = 0);
}

/// Runs `work` with inline execution turned off: `try_defer` refuses every job meanwhile, so its
/// callers wake the threads that normally run the jobs.
pub fn run_without_inline_jobs(work: impl FnOnce()) {
    let free_slots =
        JOB_QUEUE.with_borrow_mut(|queue| std::mem::take(&mut queue.remaining_capacity));
    work();
    JOB_QUEUE.with_borrow_mut(|queue| queue.remaining_capacity = free_slots);
}

/// Runs the jobs that are queued on this thread until none is left, including jobs that are queued
/// meanwhile.
fn run_jobs(thread: ThreadKind) {
    while let Some(job) = JOB_QUEUE.with_borrow_mut(|queue| queue.jobs.pop_front()) {
        if !job.runs_follow_ups_first() {
            job.run(thread);
            continue;
        }

        // The jobs that this one adds are moved in front of the older ones.
        let older_jobs = JOB_QUEUE.with_borrow(|queue| queue.jobs.len());
        job.run(thread);
        JOB_QUEUE.with_borrow_mut(|queue| queue.jobs.rotate_left(older_jobs));
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;
    use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

    use super::*;

    #[derive(Default)]
    struct Counter {
        runs: AtomicUsize,
        repeats: bool,
    }

    impl InlineJob for Counter {
        fn run(self: Arc<Self>, _: ThreadKind) {
            self.runs.fetch_add(1, Relaxed);
            if self.repeats {
                try_defer(&self);
            }
        }
    }

    #[test]
    fn a_job_runs_once_after_the_turn_and_is_refused_outside_one() {
        let job = Arc::new(Counter::default());
        assert!(!try_defer(&job));
        run_with_inline_jobs(ThreadKind::Io, || {
            run_without_inline_jobs(|| assert!(!try_defer(&job)));
            assert!((0..100).all(|_| try_defer(&job)));
            assert_eq!(job.runs.load(Relaxed), 0);
        });
        assert_eq!(job.runs.load(Relaxed), 1);
        assert!(!try_defer(&job));
    }

    /// Notes its number, and defers a job with the next one if it is continued.
    struct Step(Arc<Mutex<Vec<u8>>>, u8, bool);

    impl InlineJob for Step {
        fn run(self: Arc<Self>, _: ThreadKind) {
            self.0.lock().expect("no test has panicked").push(self.1);
            assert!(!self.2 || try_defer(&Arc::new(Self(self.0.clone(), self.1 + 1, false))));
        }

        fn runs_follow_ups_first(&self) -> bool {
            self.2
        }
    }

    #[test]
    fn a_continued_job_is_followed_by_its_own_jobs() {
        let order = Arc::<Mutex<Vec<u8>>>::default();
        let steps = [(1, true), (3, false), (4, true)]
            .map(|(number, is_continued)| Step(order.clone(), number, is_continued));
        run_with_inline_jobs(ThreadKind::Io, || {
            assert!(steps.into_iter().all(|step| try_defer(&Arc::new(step))))
        });
        assert_eq!(
            *order.lock().expect("no test has panicked"),
            [1, 2, 3, 4, 5]
        );
    }

    #[test]
    fn a_turn_takes_few_jobs_even_if_they_make_new_ones() {
        let job = Arc::new(Counter {
            repeats: true,
            ..Counter::default()
        });
        run_with_inline_jobs(ThreadKind::Io, || assert!(try_defer(&job)));
        assert_eq!(job.runs.load(Relaxed), JOBS_PER_TURN_MAX);
        run_with_inline_jobs(ThreadKind::Io, || {
            assert_eq!(
                (0..100)
                    .filter(|_| try_defer(&Arc::new(Counter::default())))
                    .count(),
                JOBS_PER_TURN_MAX
            )
        });
    }
}

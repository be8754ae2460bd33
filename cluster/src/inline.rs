//! Inline execution: a thread does short work for another one at the end of its own turn, in place
//! of waking that one.
//!
//! Under light load, a wake-up costs several times as much as the work that it is for. So an idle
//! replica handles a short message on the sender's thread, and a peer link's frame is written by
//! the thread that has filled it.
//!
//! A job runs after what deferred it has returned, so no lock of that is held, and one frame has
//! all that the turn has sent. A thread takes only a few jobs in a turn. Under load the rest go to
//! their own threads, which then work in parallel.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Poll, Waker};

/// The jobs of one turn: enough for a few queues, and for both tasks of the links to four peers.
const JOBS_MAX: usize = 12;

/// Work that has a thread of its own, and may run on any other.
pub trait Job: Send + Sync {
    /// Does the work, or leaves it to the job's own thread. Must not wait for a lock that is held
    /// for long.
    fn run(self: Arc<Self>, thread: Thread);

    /// Whether the jobs that it defers follow it at once, because other threads rely on them.
    fn is_continued(&self) -> bool {
        false
    }
}

/// The kind of thread that runs a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Thread {
    /// One that runs actors. It may do whatever an actor does.
    Worker,
    /// That of the peer links or of the log's writer. The whole node waits for it.
    Io,
}

#[derive(Default)]
struct Turn {
    jobs: VecDeque<Arc<dyn Job>>,
    /// How many more jobs it takes.
    room: usize,
    /// The thread's task in [`serve`].
    task: Option<Waker>,
}

thread_local! {
    static TURN: RefCell<Turn> = RefCell::default();
}

/// Has this thread run `job` at the end of its turn. If it returns false, the caller must wake the
/// job's own thread.
pub fn defer<J: Job + 'static>(job: &Arc<J>) -> bool {
    let add = |turn: &mut Turn| {
        if turn.room == 0 {
            return false;
        }
        if !turn
            .jobs
            .iter()
            .any(|known| std::ptr::addr_eq(Arc::as_ptr(known), Arc::as_ptr(job)))
        {
            turn.room -= 1;
            turn.jobs.push_back(job.clone());
            turn.task.take().into_iter().for_each(Waker::wake);
        }
        true
    };
    // It fails while the thread ends.
    TURN.try_with(|turn| add(&mut turn.borrow_mut()))
        .unwrap_or(false)
}

/// Makes the thread of a single-threaded runtime take jobs. Its turn ends when the tasks have run
/// that were runnable before the first job. Never completes.
pub async fn serve(thread: Thread) {
    poll_fn(|context| {
        run_jobs(thread);
        TURN.with_borrow_mut(|turn| {
            (turn.room, turn.task) = (JOBS_MAX, Some(context.waker().clone()))
        });
        Poll::Pending
    })
    .await
}

/// For a thread without a runtime: `work` is one turn.
pub fn turn(thread: Thread, work: impl FnOnce()) {
    TURN.with_borrow_mut(|turn| turn.room = JOBS_MAX);
    work();
    run_jobs(thread);
    TURN.with_borrow_mut(|turn| turn.room = 0);
}

/// Calls `work`, during which the thread takes no jobs.
pub fn refusing(work: impl FnOnce()) {
    let room = TURN.with_borrow_mut(|turn| std::mem::take(&mut turn.room));
    work();
    TURN.with_borrow_mut(|turn| turn.room = room);
}

fn run_jobs(thread: Thread) {
    while let Some((job, waiting)) =
        TURN.with_borrow_mut(|turn| Some((turn.jobs.pop_front()?, turn.jobs.len())))
    {
        let is_continued = job.is_continued();
        job.run(thread);
        if is_continued {
            TURN.with_borrow_mut(|turn| turn.jobs.rotate_left(waiting));
        }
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

    impl Job for Counter {
        fn run(self: Arc<Self>, _: Thread) {
            self.runs.fetch_add(1, Relaxed);
            if self.repeats {
                defer(&self);
            }
        }
    }

    #[test]
    fn a_job_runs_once_after_the_turn_and_is_refused_outside_one() {
        let job = Arc::new(Counter::default());
        assert!(!defer(&job));
        turn(Thread::Io, || {
            refusing(|| assert!(!defer(&job)));
            assert!((0..100).all(|_| defer(&job)));
            assert_eq!(job.runs.load(Relaxed), 0);
        });
        assert_eq!(job.runs.load(Relaxed), 1);
        assert!(!defer(&job));
    }

    /// Notes its number, and defers a job with the next one if it is continued.
    struct Step(Arc<Mutex<Vec<u8>>>, u8, bool);

    impl Job for Step {
        fn run(self: Arc<Self>, _: Thread) {
            self.0.lock().expect("no test has panicked").push(self.1);
            assert!(!self.2 || defer(&Arc::new(Self(self.0.clone(), self.1 + 1, false))));
        }

        fn is_continued(&self) -> bool {
            self.2
        }
    }

    #[test]
    fn a_continued_job_is_followed_by_its_own_jobs() {
        let order = Arc::<Mutex<Vec<u8>>>::default();
        let steps = [(1, true), (3, false), (4, true)]
            .map(|(number, is_continued)| Step(order.clone(), number, is_continued));
        turn(Thread::Io, || {
            assert!(steps.into_iter().all(|step| defer(&Arc::new(step))))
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
        turn(Thread::Io, || assert!(defer(&job)));
        assert_eq!(job.runs.load(Relaxed), JOBS_MAX);
        turn(Thread::Io, || {
            assert_eq!(
                (0..100)
                    .filter(|_| defer(&Arc::new(Counter::default())))
                    .count(),
                JOBS_MAX
            )
        });
    }
}

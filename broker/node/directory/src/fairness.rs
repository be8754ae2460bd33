//! Keeps a busy actor from holding up the other actors of its thread.
//!
//! An actor's *turn* is the time for which it handles messages without yielding. A stream's *filter
//! turn* is its exclusive right, on its thread, to evaluate its consumers' filter expressions once.

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use actix::{Actor, AsyncContext as _, fut};
use futures_util::task::AtomicWaker;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use warren_host::thread_cpu_time_ms;

use crate::metrics::METRICS;

/// How long an actor may handle messages before it yields to the thread's other tasks. If this were
/// shorter, a publisher on a transient queue's thread would get ahead of the queue's consumers.
const TURN_DURATION_MS_MAX: u64 = 3;
/// The filter expressions of all streams of a thread together get at most the thread's time divided
/// by this number.
const FILTER_TIME_DIVISOR: u32 = 4;

thread_local! {
    /// The single permit that lets the streams of a thread evaluate filters one at a time: see
    /// [`FilterTurn`]. Each stream holds a reference to the semaphore from when it asks for the
    /// permit until the end of its pause afterwards.
    static FILTERING: Arc<Semaphore> = Arc::new(Semaphore::new(1));
}

/// Completes after all runnable tasks of the thread have run and the runtime has checked the
/// sockets.
///
/// A plain yield is not enough: it completes as soon as anything else wakes its task, and while any
/// task is runnable, the runtime checks the sockets only now and then.
pub async fn yield_fairly() {
    let state = Arc::new(FairYield::default());
    let waker = Waker::from(Arc::clone(&state));
    // Polling the yield future once is enough to register the waker.
    let _yields = std::pin::pin!(tokio::task::yield_now()).poll(&mut Context::from_waker(&waker));
    poll_fn(|context| {
        state.task.register(context.waker());
        if state.have_others_run.load(Ordering::Relaxed) {
            Poll::Ready(())
        } else {
            Poll::Pending
        }
    })
    .await;
}

/// The waker of [`yield_fairly`], which only the runtime's own yield can trigger.
#[derive(Debug, Default)]
struct FairYield {
    have_others_run: AtomicBool,
    task: AtomicWaker,
}

impl Wake for FairYield {
    fn wake(self: Arc<Self>) {
        self.have_others_run.store(true, Ordering::Relaxed);
        self.task.wake();
    }
}

/// Measures for how long an actor has handled messages without a break, to make it yield. Left
/// alone, actix goes on for as long as the mailbox has any messages.
#[derive(Debug, Default)]
pub struct ActorTurn {
    began_at_ms: u64,
    /// When the latest handler ended.
    last_handler_ended_at_ms: u64,
    /// By how many milliseconds the actor may exceed [`TURN_DURATION_MS_MAX`] before it yields.
    extra_duration_ms: u64,
}

impl ActorTurn {
    /// Creates the time tracker for an actor that may work `extra_duration_ms` longer than others
    /// before it yields.
    pub fn with_extra_duration(extra_duration_ms: u64) -> Self {
        Self {
            extra_duration_ms,
            ..Self::default()
        }
    }

    /// Accounts for a handler that ran from `began_ms` to `now_ms`, and must be called at its end.
    /// After `TURN_DURATION_MS_MAX` without a break, makes the actor yield before its next message.
    pub fn yield_if_overdue<A>(&mut self, ctx: &mut actix::Context<A>, began_ms: u64, now_ms: u64)
    where
        A: Actor<Context = actix::Context<A>>,
    {
        let had_break = began_ms != self.last_handler_ended_at_ms;
        if had_break {
            self.began_at_ms = began_ms;
        }
        self.last_handler_ended_at_ms = now_ms;
        if now_ms >= self.began_at_ms + TURN_DURATION_MS_MAX + self.extra_duration_ms {
            self.began_at_ms = now_ms;
            METRICS.actor_yields.inc();
            ctx.wait(fut::wrap_future(yield_fairly()));
        }
    }
}

/// A stream's exclusive right, on its thread, to evaluate its consumers' filter expressions once.
/// Clients choose what those cost, and one message can take many times `TURN_DURATION_MS_MAX`, so
/// the stream pays for the measured time with a pause.
pub struct FilterTurn(OwnedSemaphorePermit);

impl FilterTurn {
    /// Waits until no other stream of this thread has the right to evaluate filters, and takes it.
    pub async fn acquire() -> Self {
        let semaphore = FILTERING.with(Arc::clone);
        let permit = semaphore.acquire_owned().await;
        Self(permit.expect("the semaphore is never closed"))
    }

    /// Calls `work` at once, and measures its processor time. The returned future completes after a
    /// pause in proportion to that time, when the stream may ask to evaluate filters again.
    pub fn run_then_pause(self, work: &mut dyn FnMut()) -> impl Future<Output = ()> + use<> {
        // Work of less than a millisecond counts as 0 or 1, which is right on average.
        let began_ms = thread_cpu_time_ms();
        work();
        self.pause_after(Duration::from_millis(thread_cpu_time_ms() - began_ms))
    }

    /// Pauses a stream whose filters have taken `work_time`, for long enough that the thread's
    /// filters stay within one part in [`FILTER_TIME_DIVISOR`] of its time.
    async fn pause_after(self, work_time: Duration) {
        if work_time.is_zero() {
            yield_fairly().await;
            return;
        }

        // The permit is kept during a sleep as long as the work, so that no filter of the thread
        // runs meanwhile.
        let semaphore = Arc::clone(self.0.semaphore());
        tokio::time::sleep(work_time).await;
        drop(self);

        // The remainder of the pause delays only this stream. Each stream that filters holds a
        // reference to the semaphore, and so does the thread. With N such streams, each may work
        // for one in `FILTER_TIME_DIVISOR * N` parts of the time. The work and the sleep above were
        // two of those parts.
        let stream_count = Arc::strong_count(&semaphore) as u32 - 1;
        let remaining_parts = FILTER_TIME_DIVISOR * stream_count - 2;
        tokio::time::sleep(work_time * remaining_parts).await;
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::rc::Rc;

    use actix::{Handler, Message};

    use super::*;

    #[derive(Message)]
    #[rtype(result = "()")]
    struct Work {
        began_ms: u64,
        ended_ms: u64,
    }

    struct Worker {
        name: char,
        turns: Rc<RefCell<String>>,
        turn: ActorTurn,
    }

    impl Actor for Worker {
        type Context = actix::Context<Self>;
    }

    impl Handler<Work> for Worker {
        type Result = ();

        fn handle(&mut self, work: Work, ctx: &mut Self::Context) {
            self.turns.borrow_mut().push(self.name);
            self.turn
                .yield_if_overdue(ctx, work.began_ms, work.ended_ms);
        }
    }

    /// The order in which two actors handle their messages, if the first actor's handlers begin and
    /// end at these times.
    fn turns(times_ms: [(u64, u64); 3]) -> String {
        actix_rt::System::new().block_on(async {
            let turns = Rc::new(RefCell::new(String::new()));
            let start = |name| {
                let turns = Rc::clone(&turns);
                Worker {
                    name,
                    turns,
                    turn: ActorTurn::default(),
                }
                .start()
            };
            let busy = start('b');
            let quiet = start('q');
            let mut handled: Vec<_> = times_ms
                .map(|(began_ms, ended_ms)| busy.send(Work { began_ms, ended_ms }))
                .into();
            handled.push(quiet.send(Work {
                began_ms: 0,
                ended_ms: 0,
            }));
            futures_util::future::try_join_all(handled)
                .await
                .expect("they run");
            turns.take()
        })
    }

    #[tokio::test]
    async fn no_filter_of_the_thread_runs_right_after_a_costly_one() {
        use futures_util::FutureExt as _;

        let mut rest = Box::pin(
            FilterTurn::acquire()
                .await
                .pause_after(Duration::from_secs(3_600)),
        );
        assert!(
            (&mut rest).now_or_never().is_none() && FilterTurn::acquire().now_or_never().is_none()
        );
        // The stream is deleted.
        drop(rest);
        assert!(FilterTurn::acquire().now_or_never().is_some());
    }

    #[test]
    fn an_actor_yields_after_working_without_a_break() {
        assert_eq!(turns([(10, 10), (10, 11), (11, 12)]), "bbbq");
        assert_eq!(turns([(10, 12), (20, 22), (30, 32)]), "bbbq");
        assert_eq!(turns([(10, 12), (12, 14), (14, 16)]), "bbqb");
        assert_eq!(turns([(10, 20), (20, 21), (21, 22)]), "bqbb");
    }
}

//! Keeps a busy actor from holding up the other actors of its thread.

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use actix::{Actor, AsyncContext as _, fut};
use futures_util::task::AtomicWaker;

/// Completes after all runnable tasks of the thread have run and the runtime has checked the sockets.
///
/// A plain yield is not enough: it completes as soon as anything else wakes its task, and while any task is runnable,
/// the runtime checks the sockets only now and then.
pub(crate) async fn yield_fairly() {
    let state = Arc::new(FairYield::default());
    let waker = Waker::from(Arc::clone(&state));
    // Polling the yield future once is enough to register the waker.
    let _yields = std::pin::pin!(tokio::task::yield_now()).poll(&mut Context::from_waker(&waker));
    poll_fn(|context| {
        state.task.register(context.waker());
        match state.have_others_run.load(Ordering::Relaxed) {
            true => Poll::Ready(()),
            false => Poll::Pending,
        }
    })
    .await;
}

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

/// Makes an actor yield before its next message if the clock has advanced since it began to handle this one. So a busy
/// actor yields about once per millisecond. Otherwise actix handles messages for as long as the mailbox has any.
pub(crate) fn yield_if_slow<A>(ctx: &mut actix::Context<A>, began_ms: u64, now_ms: u64)
where
    A: Actor<Context = actix::Context<A>>,
{
    if now_ms != began_ms {
        ctx.wait(fut::wrap_future(yield_fairly()));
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
        ms: u64,
    }

    struct Worker {
        name: char,
        turns: Rc<RefCell<String>>,
    }

    impl Actor for Worker {
        type Context = actix::Context<Self>;
    }

    impl Handler<Work> for Worker {
        type Result = ();

        fn handle(&mut self, work: Work, ctx: &mut Self::Context) {
            self.turns.borrow_mut().push(self.name);
            yield_if_slow(ctx, 0, work.ms);
        }
    }

    /// The order in which two actors handle their messages, if each of the first one's takes `ms`.
    fn turns(ms: u64) -> String {
        actix_rt::System::new().block_on(async {
            let turns = Rc::new(RefCell::new(String::new()));
            let start = |name| {
                let turns = Rc::clone(&turns);
                Worker { name, turns }.start()
            };
            let (busy, quiet) = (start('b'), start('q'));
            let mut handled: Vec<_> = (0..3).map(|_| busy.send(Work { ms })).collect();
            handled.push(quiet.send(Work { ms: 0 }));
            futures_util::future::try_join_all(handled).await.expect("they run");
            turns.take()
        })
    }

    #[test]
    fn an_actor_yields_after_a_slow_message_only() {
        assert_eq!(turns(0), "bbbq");
        assert_eq!(turns(1), "bqbb");
    }
}

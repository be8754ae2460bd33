//! Runs the tasks of an outgoing stream [inline], that is, on the thread that wakes them. So the
//! thread that sends an envelope also writes it to the socket.
//!
//! Each such task is also spawned on a runtime with threads of its own. The runtime polls the task
//! whenever the thread that wakes it cannot run it inline. So under load, the outgoing streams are
//! encoded and encrypted in parallel with the incoming ones.

use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use futures_util::future::BoxFuture;
use futures_util::task::AtomicWaker;
use parking_lot::Mutex;
use tokio::runtime::Handle;

use crate::inline::{self, InlineJob, ThreadKind};

/// An executor for hyper whose tasks run on the thread that wakes them, if possible.
#[derive(Clone)]
pub(super) struct InlineExecutor {
    /// Runs the tasks when they cannot run inline.
    runtime: Handle,
}

impl InlineExecutor {
    pub(super) fn new(runtime: Handle) -> Self {
        Self { runtime }
    }
}

impl hyper::rt::Executor<BoxFuture<'static, ()>> for InlineExecutor {
    fn execute(&self, future: BoxFuture<'static, ()>) {
        let task = Arc::new(InlineTask {
            future: Mutex::new(Some(future)),
            runtime: self.runtime.clone(),
            is_woken: AtomicBool::new(true),
            runtime_waker: AtomicWaker::new(),
        });
        let runtime_task = RuntimeTask { task };
        self.runtime
            .spawn(poll_fn(move |context| runtime_task.poll(context)));
    }
}

/// A future that any thread may poll: either the thread that wakes it, as a [`InlineJob`], or a
/// thread of the runtime, through its [`RuntimeTask`].
struct InlineTask {
    /// `None` once the future has ended.
    future: Mutex<Option<BoxFuture<'static, ()>>>,
    /// The runtime that drives the future's timers and socket.
    runtime: Handle,
    /// Whether the task was woken since its last poll began.
    is_woken: AtomicBool,
    /// Wakes the [`RuntimeTask`], so that a thread of the runtime polls the future.
    runtime_waker: AtomicWaker,
}

impl InlineTask {
    /// Polls the future if it was woken, and returns `Ready` once it has ended. `slot` is the
    /// content of `self.future`, which the caller has locked.
    fn poll_if_woken(self: &Arc<Self>, slot: &mut Option<BoxFuture<'static, ()>>) -> Poll<()> {
        let Some(future) = slot else {
            return Poll::Ready(());
        };
        let was_woken = self.is_woken.swap(false, Ordering::SeqCst);
        if !was_woken {
            return Poll::Pending;
        }

        let _runtime_context = self.runtime.enter();
        let waker = Waker::from(Arc::clone(self));
        let mut context = Context::from_waker(&waker);
        // As in the runtime, a panic ends only its task.
        let outcome = catch_unwind(AssertUnwindSafe(|| future.as_mut().poll(&mut context)));
        if matches!(outcome, Ok(Poll::Pending)) {
            return Poll::Pending;
        }

        *slot = None;
        Poll::Ready(())
    }
}

impl Wake for InlineTask {
    fn wake(self: Arc<Self>) {
        self.is_woken.store(true, Ordering::SeqCst);
        let will_run_inline = inline::try_defer(&self);
        if !will_run_inline {
            self.runtime_waker.wake();
        }
    }
}

impl InlineJob for InlineTask {
    fn run(self: Arc<Self>, _: ThreadKind) {
        let Some(mut slot) = self.future.try_lock() else {
            // Another thread is polling the future, and may have missed this wake-up.
            self.runtime_waker.wake();
            return;
        };
        let progress = self.poll_if_woken(&mut slot);
        drop(slot);

        // The runtime's task must end with the future.
        if progress.is_ready() {
            self.runtime_waker.wake();
        }
    }

    /// Always true. The task of an HTTP/2 connection is woken only by the task of its stream, and
    /// must run directly after it. Slow work between the two would hold up the whole peer link.
    fn runs_follow_ups_first(&self) -> bool {
        true
    }
}

/// The runtime's handle to an [`InlineTask`]. Dropping it drops the future, even if wakers still
/// refer to the task.
struct RuntimeTask {
    task: Arc<InlineTask>,
}

impl RuntimeTask {
    fn poll(&self, context: &Context<'_>) -> Poll<()> {
        self.task.runtime_waker.register(context.waker());
        let mut slot = self.task.future.lock();
        self.task.poll_if_woken(&mut slot)
    }
}

impl Drop for RuntimeTask {
    fn drop(&mut self) {
        let mut slot = self.task.future.lock();
        *slot = None;
    }
}

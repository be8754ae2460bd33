//! Runs the tasks of an outgoing stream [inline](crate::inline), so that a sender's own thread
//! writes to the socket.
//!
//! Each is also a task of a runtime with threads of its own, which poll it whenever the thread that
//! wakes it takes no job. So under load, the outgoing streams are encoded and encrypted beside the
//! incoming ones.

use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Wake, Waker};

use futures_util::future::BoxFuture;
use futures_util::task::AtomicWaker;
use tokio::runtime::Handle;

use super::grpc::locked;
use crate::inline::{self, Job, Thread};

#[derive(Clone)]
pub(super) struct InlineExecutor(pub(super) Handle);

impl hyper::rt::Executor<BoxFuture<'static, ()>> for InlineExecutor {
    fn execute(&self, future: BoxFuture<'static, ()>) {
        let future = Mutex::new(Some(future));
        let runtime = self.0.clone();
        let owner = Owner(Arc::new(Task {
            future,
            runtime,
            is_due: AtomicBool::new(true),
            owner: AtomicWaker::new(),
        }));
        self.0.spawn(poll_fn(move |context| owner.poll(context)));
    }
}

struct Task {
    /// `None` once it has ended.
    future: Mutex<Option<BoxFuture<'static, ()>>>,
    /// Has its timers and its socket.
    runtime: Handle,
    /// Whether it was woken since its last poll began.
    is_due: AtomicBool,
    owner: AtomicWaker,
}

impl Task {
    /// Polls the future if that is due. Returns whether it has ended.
    fn poll(self: &Arc<Self>, future: &mut Option<BoxFuture<'static, ()>>) -> bool {
        if let Some(running) = future
            .as_mut()
            .filter(|_| self.is_due.swap(false, Ordering::SeqCst))
        {
            let _context = self.runtime.enter();
            let waker = Waker::from(self.clone());
            // As in the runtime, a panic ends only its task.
            let polled = catch_unwind(AssertUnwindSafe(|| {
                running.as_mut().poll(&mut Context::from_waker(&waker))
            }));
            future.take_if(|_| !matches!(polled, Ok(Poll::Pending)));
        }
        future.is_none()
    }
}

impl Wake for Task {
    fn wake(self: Arc<Self>) {
        self.is_due.store(true, Ordering::SeqCst);
        if !inline::defer(&self) {
            self.owner.wake();
        }
    }
}

impl Job for Task {
    fn run(self: Arc<Self>, _: Thread) {
        if self
            .future
            .try_lock()
            .map_or(true, |mut future| self.poll(&mut future))
        {
            self.owner.wake();
        }
    }

    /// Only the stream's task wakes that of its connection. A slow job between them would hold up
    /// the whole link.
    fn is_continued(&self) -> bool {
        true
    }
}

/// The task in the runtime. The future ends with it, although wakers refer to the future for
/// longer.
struct Owner(Arc<Task>);

impl Owner {
    fn poll(&self, context: &Context<'_>) -> Poll<()> {
        self.0.owner.register(context.waker());
        if self.0.poll(&mut locked(&self.0.future)) {
            Poll::Ready(())
        } else {
            Poll::Pending
        }
    }
}

impl Drop for Owner {
    fn drop(&mut self) {
        locked(&self.0.future).take();
    }
}

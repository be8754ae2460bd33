//! Panics that end only a part of the node: one queue, one connection, one request.
//!
//! A panic anywhere else ends the process: see [`fatal`](crate::fatal). A caller that contains a
//! panic must drop or rebuild all state that the failed call could have left inconsistent.
//!
//! To *contain* a panic is to catch it, so that the process goes on.

use std::any::Any;
use std::cell::{Cell, RefCell};
use std::fmt;
use std::panic::{AssertUnwindSafe, PanicHookInfo, catch_unwind};
use std::pin::pin;
use std::task::Poll;

thread_local! {
    /// Whether this thread is in a call of [`catch_panic`].
    static IS_CONTAINED: Cell<bool> = const { Cell::new(false) };
    /// Where the latest contained panic of this thread happened.
    static LOCATION: RefCell<String> = const { RefCell::new(String::new()) };
}

/// A panic that was caught, so that it ends only a part of the node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Panic {
    /// The panic's message.
    pub reason: String,
    /// File, line and column. Empty if the process has no hook that records it, as in unit tests.
    pub location: String,
}

impl fmt::Display for Panic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.location.is_empty() {
            f.write_str(&self.reason)
        } else {
            write!(f, "{} ({})", self.reason, self.location)
        }
    }
}

impl Panic {
    /// Describes the panic with `payload` that this thread has just caught.
    fn new(payload: &(dyn Any + Send)) -> Self {
        let reason = if let Some(text) = payload.downcast_ref::<String>() {
            text.as_str()
        } else if let Some(text) = payload.downcast_ref::<&str>() {
            text
        } else {
            "no reason was given"
        };
        Self {
            reason: reason.to_owned(),
            location: LOCATION.take(),
        }
    }
}

/// Calls `part`. If it panics, the process continues and the panic is returned.
pub fn catch_panic<T>(part: impl FnOnce() -> T) -> Result<T, Panic> {
    let was_contained = IS_CONTAINED.replace(true);
    let result = catch_unwind(AssertUnwindSafe(part));
    IS_CONTAINED.set(was_contained);
    result.map_err(|payload| Panic::new(&*payload))
}

/// Awaits `part`. If it panics, the process continues and the panic is returned.
pub async fn catch_future_panic<F: Future>(part: F) -> Result<F::Output, Panic> {
    let mut part = pin!(part);
    std::future::poll_fn(
        |context| match catch_panic(|| part.as_mut().poll(context)) {
            Ok(poll) => poll.map(Ok),
            Err(panic) => Poll::Ready(Err(panic)),
        },
    )
    .await
}

/// Records where a contained panic has happened, and returns whether the panic is contained, so
/// that the process must not end. The process's panic hook must call this.
pub(crate) fn record_if_contained(panic: &PanicHookInfo<'_>) -> bool {
    let is_contained = IS_CONTAINED.get();
    if is_contained {
        let location = panic.location().map(ToString::to_string);
        LOCATION.set(location.unwrap_or_default());
    }
    is_contained
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_contained_panic_is_returned_with_its_reason() {
        assert_eq!(catch_panic(|| 7), Ok(7));
        let number = 3;
        let panic = catch_panic(|| panic!("broken by {number}")).expect_err("it panics");
        assert_eq!(panic.reason, "broken by 3");
        let panic = catch_panic(|| panic!("broken")).expect_err("it panics");
        assert_eq!(panic.to_string(), "broken");
        assert!(
            !IS_CONTAINED.get(),
            "later panics of the thread end the process again"
        );
    }

    #[test]
    fn a_nested_call_leaves_the_outer_one_contained() {
        let outer = catch_panic(|| {
            drop(catch_panic(|| ()));
            IS_CONTAINED.get()
        });
        assert_eq!(outer, Ok(true));
    }

    #[tokio::test]
    async fn a_future_is_contained_at_each_poll() {
        let panics = catch_future_panic(async {
            tokio::task::yield_now().await;
            panic!("late")
        });
        let panic: Result<(), Panic> = panics.await;
        assert_eq!(panic.expect_err("it panics").reason, "late");
        assert_eq!(catch_future_panic(async { 1 }).await, Ok(1));
    }
}

//! Frees a queue's large collections on another thread. They are no longer part of the machine's
//! state, so the time at which they are freed cannot affect any replica.

/// Collections with fewer records are dropped in place, because starting a thread would cost more.
const BACKGROUND_DROP_RECORDS_MIN: usize = 100_000;

/// Drops a collection of `records` records, on another thread if it is large.
pub(super) fn drop_in_background_if_large(records: usize, collection: impl Send + 'static) {
    if records >= BACKGROUND_DROP_RECORDS_MIN {
        // If no thread can be started, the collection is dropped here.
        let thread = std::thread::Builder::new().name("disposal".into());
        let _detached = thread.spawn(move || drop(collection));
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{Sender, channel};
    use std::thread::{ThreadId, current};

    use super::*;

    struct Probe(Sender<ThreadId>);

    impl Drop for Probe {
        fn drop(&mut self) {
            self.0.send(current().id()).expect("the test waits");
        }
    }

    #[test]
    fn only_large_collections_are_freed_by_another_thread() {
        for (records, is_here) in [
            (BACKGROUND_DROP_RECORDS_MIN - 1, true),
            (BACKGROUND_DROP_RECORDS_MIN, false),
        ] {
            let (thread_tx, thread_rx) = channel();
            drop_in_background_if_large(records, Probe(thread_tx));
            assert_eq!(
                thread_rx.recv().expect("it is dropped") == current().id(),
                is_here
            );
        }
    }
}

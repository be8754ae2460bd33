//! Where the messages of transient queues are kept, and what that takes.

use proptest::prelude::*;
use warren_directory::budget::NodeMemory;
use warren_proto::NodeId;
use warren_proto::record::{BatchWriter, Command, Publish, SessionId, publish_offsets_and_lens};

use super::super::pool::QUEUE_MEMORY_BYTES_MAX;
use super::*;

fn queues(count: usize, budget: usize) -> (Arc<TransientMessagePool>, Vec<Entries>) {
    let pool = Arc::new(TransientMessagePool::new(
        std::env::temp_dir(),
        NodeMemory::new(budget),
    ));
    let queues = (0..count).map(|_| Entries::new(pool.clone())).collect();
    (pool, queues)
}

fn writer(id: u64) -> BatchWriter {
    BatchWriter::new(
        SessionId {
            node: NodeId(1),
            incarnation: 1,
            id,
        },
        1,
    )
}

/// A batch with one publish payload of `len` bytes.
fn batch(number: u64, len: usize, is_broadcast: bool) -> Bytes {
    let body = [vec![number as u8; len - Publish::default().payload_len()].into()];
    let mut batch = writer(1);
    let message = Publish {
        body: &body,
        ..Publish::default()
    };
    if is_broadcast {
        batch.push_broadcast(number, &message);
    } else {
        batch.publish(&message);
    }
    batch.finish()
}

/// Checks that the queue has all messages of the entry, and returns them.
#[track_caller]
fn check(queue: &Entries, index: u64, entry: &Bytes) -> Vec<Bytes> {
    let read = |(offset, len)| {
        let at = LogRef { index, offset, len };
        let payload = queue.read_payload_blocking(at).expect("it is kept");
        assert!(payload == payload_at(entry, at), "{at:?}");
        assert!(
            payload == payload_at(&queue.read_entry_blocking(index).expect("it is kept"), at),
            "{at:?}"
        );
        payload
    };
    publish_offsets_and_lens(entry).map(read).collect()
}

#[test]
fn what_does_not_fit_into_memory_is_read_from_a_file() {
    let (pool, mut queues) = queues(1, TransientMessagePool::MEMORY_BUDGET_BYTES_MAX);
    let queue = &mut queues[0];
    for index in 1..=100 {
        queue.insert(index, 0, &batch(index, 100_000, false));
    }
    assert!(
        (1_900_000..=QUEUE_MEMORY_BYTES_MAX).contains(&queue.memory_bytes()),
        "{}",
        queue.memory_bytes()
    );
    for index in (1..=100).rev() {
        check(queue, index, &batch(index, 100_000, false));
        queue.remove(index);
        assert_eq!(
            (
                queue.read_entry_blocking(index),
                queue.read_payload_blocking(LogRef {
                    index,
                    offset: 50,
                    len: 1
                })
            ),
            (None, None)
        );
    }
    queue.end_turn();
    assert_eq!((queue.memory_bytes(), pool.usage()), (0, (0, 0, 0)));
}

#[test]
fn a_message_for_one_queue_is_not_copied() {
    let (_, mut queues) = queues(1, TransientMessagePool::MEMORY_BUDGET_BYTES_MAX);
    let entry = batch(1, 1_024, false);
    queues[0].insert(1, 0, &entry);
    assert!(
        entry
            .as_ptr_range()
            .contains(&check(&queues[0], 1, &entry)[0].as_ptr())
    );
}

#[test]
fn all_queues_have_one_budget_of_which_a_long_queue_leaves_half() {
    let (pool, mut queues) = queues(20, 1_000_000);
    for queue in &mut queues {
        for index in 0..12 {
            queue.insert(index, 0, &batch(index, 50_000, false));
        }
    }
    assert_eq!(
        [0, 1, 19].map(|at| queues[at].memory_bytes()),
        [550_000, 100_000, 0]
    );
    assert_eq!(pool.usage().0, 1_000_000);
    drop(queues);
    assert_eq!(pool.usage(), (0, 0, 0));
}

#[test]
fn a_broadcast_exists_once_in_memory_or_in_a_file_until_its_last_holder_is_gone() {
    const LEN: usize = 8_192;
    // Broadcasts get a quarter of the budget, so the second is paged out.
    let (pool, mut queues) = queues(50, 4 * LEN);
    for queue in &mut queues {
        for index in 1..=2 {
            queue.insert(index, 0, &batch(index, LEN, true));
        }
    }
    let [first, last] = [0, 49].map(|at| check(&queues[at], 1, &batch(1, LEN, true)));
    assert_eq!(first[0].as_ptr(), last[0].as_ptr());
    assert_eq!(pool.usage(), (LEN, LEN as u64, 2));
    queues.drain(..49);
    pool.files.settle();
    assert_eq!(pool.usage(), (LEN, LEN as u64, 2));
    for index in 1..=2 {
        check(&queues[0], index, &batch(index, LEN, true));
        queues[0].remove(index);
    }
    queues[0].end_turn();
    queues[0].insert(3, 0, &batch(3, LEN, true));
    assert_eq!(pool.usage(), (LEN, 0, 1));
}

#[test]
fn only_a_new_broadcast_waits_for_the_disk() {
    let (pool, mut queues) = queues(2, 0);
    let _resume = pool.files.pause();
    let known = batch(1, 8 << 20, true);
    queues[0].insert(1, 0, &known);
    assert!(
        !queues[1].is_blocked_by_paging(&known)
            && queues[1].is_blocked_by_paging(&batch(2, 10_000, true))
    );
}

#[test]
fn without_a_file_messages_stay_in_memory() {
    let mut queue = Entries::new(Arc::new(TransientMessagePool::new(
        "/nowhere".into(),
        NodeMemory::new(0),
    )));
    queue.insert(1, 0, &batch(1, 100_000, false));
    assert_eq!(queue.memory_bytes(), 100_000);
    check(&queue, 1, &batch(1, 100_000, false));
}

proptest! {
    /// Queues on two threads keep and release the same broadcasts, among other commands.
    #[test]
    fn every_queue_reads_the_bytes_that_it_was_sent(
        budget in 0..20_000_usize,
        batches in prop::collection::vec(
            (1..3_u64, prop::collection::vec((0..4_u64, prop::option::of(0..2_u64), any::<bool>()), 1..6)),
            1..12,
        ),
    ) {
        let mut entries = Vec::new();
        for (session, commands) in batches {
            let mut batch = writer(session);
            for (number, ttl_ms, is_possible_duplicate) in commands {
                let body = [vec![(session * 10 + number) as u8; 600].into()];
                let message = Publish { ttl_ms, is_possible_duplicate, body: &body, ..Publish::default() };
                match number {
                    0 => batch.push(&Command::Stat),
                    1 => batch.publish(&message),
                    _ => batch.push_broadcast(number, &message),
                }
            }
            entries.push(batch.finish());
        }
        let (pool, queues) = queues(2, budget);
        let entries = &entries;
        std::thread::scope(|scope| {
            for mut queue in queues {
                scope.spawn(move || {
                    for (index, entry) in (1..).zip(entries) { queue.insert(index, 0, entry); }
                    for (index, entry) in (1..).zip(entries) {
                        check(&queue, index, entry);
                        queue.remove(index);
                        queue.end_turn();
                    }
                });
            }
        });
        prop_assert_eq!(pool.usage(), (0, 0, 0));
    }
}

#[test]
fn a_message_that_has_left_the_page_cache_is_fetched() {
    let (pool, mut queues) = queues(1, 0);
    let queue = &mut queues[0];
    let entry = batch(7, 8 << 20, false);
    queue.insert(1, 0, &entry);
    pool.files.evict();
    let at = publish_offsets_and_lens(&entry)
        .map(|(offset, len)| LogRef {
            index: 1,
            offset,
            len,
        })
        .next()
        .expect("a message");
    while queue.poll_payload(at).is_pending() {
        assert_eq!(queue.next_poll_at_ms(10), Some(12));
    }
    assert!(queue.try_payload(at) == Some(payload_at(&entry, at)));
    queue.on_timer();
    assert_eq!(queue.next_poll_at_ms(10), None);
}

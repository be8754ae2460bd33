//! Readers on a node with a follower.

use super::*;

/// A reader with a prefetch limit of 100 at the start of 30 messages, on a node with a follower.
fn beside_follower(from: At) -> World {
    World {
        follower: Some(StreamReaders::default()),
        ..World::new(Config::default(), from, &[], 100, 30)
    }
}

/// A follower's log that has these entries of the leader's.
fn follow(leader: &Log, indexes: impl std::ops::RangeBounds<u64>, follower: &mut Log) {
    for (_, (_, payload)) in leader.entries.range(indexes) {
        let _ = follower.apply(payload.clone());
    }
}

#[test]
fn a_follower_delivers_the_backlog_and_the_leader_the_rest() {
    let mut world = beside_follower(At::First(true));
    let mut log = Log::new(Config::default());
    let attached = world.log.index;
    world.log.publish(5, 5);
    follow(&world.log, ..attached, &mut log);
    world.exchange();
    assert_eq!(
        (world.work_locally(Some(&mut log)), world.got.len()),
        (0, 0),
        "it does not know the consumer yet"
    );
    follow(&world.log, attached..=attached, &mut log);
    assert_eq!(world.work_locally(Some(&mut log)), 30);
    world.flush(false);
    assert_eq!(world.requests[0].delivered_locally, 30);
    world.exchange();
    assert_eq!(world.got, (0..35).collect::<Vec<_>>());
    assert_eq!(
        (
            world.readers.unreported_delivery_count,
            world.client.needs_tick()
        ),
        (5, false)
    );
}

#[test]
fn a_reader_without_a_backlog_does_not_wait_for_the_follower_to_know_it() {
    let mut world = beside_follower(At::Next(true));
    world.log.publish(1, 5);
    world.exchange();
    world.work_locally(Some(&mut Log::new(Config::default())));
    world.exchange();
    assert_eq!(world.got, [30]);
}

#[test]
fn a_reader_leaves_a_follower_that_is_silent() {
    let mut world = beside_follower(At::First(true));
    for _ in 0..10 {
        world.exchange();
        assert!(world.got.is_empty() && world.client.needs_tick());
        world.now_ms += 120;
    }
    world.now_ms += 1_000;
    world.exchange();
    assert_eq!(world.got.len(), 30);
}

#[test]
fn a_reader_goes_on_at_the_leader_where_the_follower_cannot_read() {
    let mut world = beside_follower(At::First(true));
    let mut log = Log::new(Config::default());
    follow(&world.log, .., &mut log);
    log.entries.remove(&3);
    world.exchange();
    assert_eq!(world.work_locally(Some(&mut log)), 14);
    world.exchange();
    assert_eq!(
        (&world.got, world.readers.unreported_delivery_count),
        (&(0..30).collect::<Vec<_>>(), 16)
    );
}

#[test]
fn a_follower_forgets_a_request_whose_consumer_it_does_not_come_to_know_in_time() {
    let mut world = beside_follower(At::First(true));
    let mut log = Log::new(Config::default());
    let attached = world.log.index;
    follow(&world.log, ..attached, &mut log);
    world.exchange();
    world.now_ms += local::LOCAL_REQUEST_TIMEOUT_MS;
    world.work_locally(Some(&mut log));
    follow(&world.log, attached.., &mut log);
    assert_eq!(world.work_locally(Some(&mut log)), 0);
    world.finish(0);
}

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

/// Lets `ms` pass, in which the session and the leader answer each other.
fn pass(world: &mut World, ms: u64) {
    for _ in 0..ms / 100 {
        world.now_ms += 100;
        world.exchange();
    }
}

#[test]
fn a_follower_delivers_the_backlog_and_the_new_messages() {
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

    follow(&world.log, attached + 1.., &mut log);
    assert_eq!(world.work_locally(Some(&mut log)), 5);
    pass(&mut world, 5_000);
    assert_eq!(world.got, (0..35).collect::<Vec<_>>());
    assert_eq!(world.readers.unreported_delivery_count, 0);
    assert!(!world.client.needs_tick());
    assert_eq!(world.readers.remote_readers.notice_at_ms(), None);
}

#[test]
fn a_reader_stays_at_its_follower_although_no_new_message_is_for_it() {
    let mut world = World {
        follower: Some(StreamReaders::default()),
        ..World::new(Config::default(), At::Next(true), &[77], 100, 30)
    };
    world.exchange();
    world.log.publish(3, 5);
    assert_eq!(world.work_locally(None), 0);
    pass(&mut world, 5_000);
    assert!(world.readers.readers.is_empty());
}

#[test]
fn a_reader_leaves_a_silent_follower_when_it_misses_a_message_and_returns_later() {
    let mut world = beside_follower(At::Next(true));
    pass(&mut world, 5_000);
    assert!(world.readers.readers.is_empty(), "the stream is idle");

    world.log.publish(1, 5);
    pass(&mut world, 1_500);
    assert!(world.got.is_empty() && world.client.needs_tick());
    pass(&mut world, 1_000);
    assert_eq!(world.got, [30]);

    pass(&mut world, 30_000);
    world.log.publish(1, 5);
    world.exchange();
    assert_eq!(world.got, [30], "the leader no longer reads for it");
    assert_eq!(world.work_locally(None), 1);
    assert_eq!(world.got, [30, 31]);
}

#[test]
fn a_reader_chooses_its_replica_again_when_the_leader_changes() {
    let mut world = World::new(Config::default(), At::Next(true), &[], 100, 30);
    world.exchange();
    world.follower = Some(std::mem::take(&mut world.readers));
    world.client.on_leader_changed(world.now_ms);
    world.log.publish(1, 5);
    world.exchange();
    assert_eq!((world.got.len(), world.work_locally(None)), (0, 1));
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
fn a_follower_that_does_not_come_to_know_a_consumer_in_time_sends_it_to_the_leader() {
    let mut world = beside_follower(At::First(true));
    let mut log = Log::new(Config::default());
    let attached = world.log.index;
    follow(&world.log, ..attached, &mut log);
    world.exchange();
    world.now_ms += local::LOCAL_REQUEST_TIMEOUT_MS;
    world.work_locally(Some(&mut log));
    follow(&world.log, attached.., &mut log);
    assert_eq!(world.work_locally(Some(&mut log)), 0);
    world.exchange();
    assert_eq!(world.got.len(), 30);
}

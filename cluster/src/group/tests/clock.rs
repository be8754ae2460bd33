//! Tests with leader clocks that are skewed, jump, or were wrong in the past.

use warren_proto::group::Correction;

use super::super::clock::{ClockOffset, GroupClock};
use super::single::Single;
use super::*;
use crate::version::FormatVersions;

const HOUR: u64 = 3_600_000;
/// The node's clock shows the agreed time.
const SAME: ClockOffset = ClockOffset::Agreed(0);

proptest! {
    /// However the node's clock jumps, the group's time advances with it and never goes back.
    #[test]
    fn time_advances(start in 0..1_u64 << 42, stamp in 0..1_u64 << 42, steps in prop::collection::vec((any::<bool>(), 0..HOUR), 1..50)) {
        let mut clock = GroupClock::start(start, SAME, stamp, Some(0));
        prop_assert_eq!(clock.time_ms(), start.max(stamp));
        let mut now = start;
        for (is_back, by) in steps {
            let before = clock.time_ms();
            let next = if is_back { now.saturating_sub(by) } else { now + by };
            clock = clock.advanced_to(next, SAME);
            prop_assert!(clock.time_ms() >= next);
            if next >= now {
                let passed = next - now;
                let shown = clock.time_ms() - before;
                prop_assert!(shown <= passed && shown + 1 >= passed - passed / 100, "{shown} of {passed}");
            } else {
                prop_assert_eq!(clock.time_ms(), before);
            }
            now = next;
        }
    }
}

proptest! {
    /// A deadline expires at the predicted local time, and not earlier.
    #[test]
    fn a_deadline_is_reached_at_the_predicted_time(now in 0..1_u64 << 42, ahead in 0..HOUR, wait in 0..100 * HOUR) {
        let clock = GroupClock::start(now, SAME, now + ahead, Some(0));
        let due = clock.time_ms() + wait;
        let comes = clock.local_time_ms(due);
        prop_assert!(clock.advanced_to(comes, SAME).time_ms() >= due);
        prop_assert!(wait == 0 || clock.advanced_to(comes - 2, SAME).time_ms() < due, "it came earlier");
        // A second prediction, made halfway, gives almost the same time.
        let again = clock.advanced_to(now + (comes - now) / 2, SAME).local_time_ms(due);
        prop_assert!(again.abs_diff(comes) <= 2, "{again}, not {comes}");
    }
}

#[test]
fn a_group_clock_that_is_ahead_converges_to_the_nodes_clock() {
    let mut clock = GroupClock::start(0, SAME, HOUR, Some(0));
    for minute in 1..=100 * 60 {
        assert!(clock.ahead_ms() > 0, "after {minute} minutes");
        clock = clock.advanced_to(minute * 60_000, SAME);
    }
    assert_eq!(clock.ahead_ms(), 0);
}

#[test]
fn a_leader_continues_from_the_last_timestamp() {
    let mut alone = Single::open(&Arc::new(MemoryStore::new()), &FormatVersions::default());
    alone.lead();
    alone.propose_at(4, 10 * HOUR);
    assert_eq!(alone.core.last_entry_time_ms(), 10 * HOUR);
    // The clock is set back by an hour. The group's time still advances by almost ten minutes in
    // the next ten.
    alone.propose_at(4, 9 * HOUR);
    alone.propose_at(4, 9 * HOUR + HOUR / 6);
    assert_eq!(
        alone.core.last_entry_time_ms(),
        10 * HOUR + HOUR / 6 - HOUR / 600
    );
}

/// The replica on `node`, which must be the leader.
fn leader_on(world: &mut World, node: NodeId) -> &mut GroupCore<Tape> {
    assert_eq!(world.leader(), node);
    let replica = world.replicas.get_mut(&node).expect("a known node");
    replica.core.as_mut().expect("it leads")
}

/// Lets the leader on `node` propose `value` while its clock shows `now_ms`.
fn propose_on(world: &mut World, node: NodeId, value: u64, now_ms: u64) {
    let payload = Bytes::copy_from_slice(&value.to_le_bytes());
    leader_on(world, node)
        .propose(&[payload], now_ms)
        .expect("the leader has room");
    world.poll(node);
}

#[test]
fn the_timestamp_of_an_overwritten_entry_does_not_advance_the_time() {
    let [first, second, third] = NODES;
    let mut world = World::new(1);
    world.event(first, Event::Campaign);
    world.heal();
    propose_on(&mut world, first, 2, HOUR);
    world.heal();

    // The first leader stamps an entry with a much later time, and no other replica gets it.
    propose_on(&mut world, first, 4, 3 * HOUR);
    world.packets.clear();
    world.event(third, Event::PeerDown(first));
    world.event(second, Event::PeerDown(first));
    world.settle_but(first);
    world.heal();

    // The next leader continues from the committed time, and then gives the leadership back.
    let next_leader = world.leader();
    assert_ne!(next_leader, first);
    propose_on(&mut world, next_leader, 6, HOUR + 10);
    world.heal();
    world.event(next_leader, Event::TransferLeader(first));
    world.heal();

    let core = leader_on(&mut world, first);
    assert_eq!(core.machine().payloads, [2, 6]);
    assert_eq!(core.next_entry_meta(HOUR + 20).timestamp_ms, HOUR + 20);
}

#[test]
fn a_deadline_approaches_while_the_leader_is_idle() {
    let store = Arc::new(MemoryStore::new());
    let mut alone = Single::open(&store, &FormatVersions::default());
    alone.lead();
    alone.propose_at(4, 10 * HOUR);
    // The next leader's clock is an hour behind. The test converts the deadline to its local time
    // every ten seconds.
    let mut alone = Single::open(&store, &FormatVersions::default());
    alone.lead();
    let due = 10 * HOUR + 60_000;
    for passed in (0..60_000).step_by(10_000) {
        let comes = alone.core.local_time_ms(due, 9 * HOUR + passed);
        assert!(
            comes.abs_diff(9 * HOUR + 60_607) <= 2,
            "after {passed}: {comes}"
        );
    }
}

#[test]
fn a_correction_counts_in_full_for_a_leader_that_followed_it_late() {
    let offset = SharedClockOffset::default();
    offset.set_correction(Correction {
        at_ms: 10 * HOUR,
        by_ms: HOUR,
    });

    // A leader still used the earlier time 5 s after the correction's date.
    assert_eq!(
        offset.apply_correction_ms(9 * HOUR + 5_000),
        10 * HOUR + 5_000
    );
    // Another such leader continued from a timestamp of the later time, so its own are a little
    // behind. Its deadlines do not become late by the hour.
    let all_followed_at_ms = 10 * HOUR + CORRECTION_NEWS_DELAY_MS;
    assert_eq!(
        offset.apply_correction_ms(10 * HOUR + 5_000),
        all_followed_at_ms
    );
    assert_eq!(offset.apply_correction_ms(11 * HOUR), 11 * HOUR);
}

#[test]
fn a_dispute_and_its_end_advance_the_time_by_no_more_than_has_elapsed() {
    const REAL: u64 = 500_000 * HOUR;
    // The last entry is half an hour old. The node's clock is right, two hours ahead, two behind,
    // or in 1970.
    let stamp = REAL - HOUR / 2;
    for own in [REAL, REAL + 2 * HOUR, REAL - 2 * HOUR, 0] {
        let disputed = ClockOffset::Disputed {
            slowest_clock_offset_ms: 0,
        };
        let clock =
            GroupClock::start(own, disputed, stamp, Some(0)).advanced_to(own + 1_000, disputed);
        assert_eq!(
            (clock.time_ms(), clock.lag_ms(disputed)),
            (stamp + 1_000, None)
        );

        let agreed = ClockOffset::Agreed(REAL.cast_signed() - own.cast_signed());
        let clock = clock.advanced_to(own + 2_000, agreed);
        assert_eq!(
            (clock.time_ms(), clock.lag_ms(agreed)),
            (stamp + 2_000, Some(HOUR / 2))
        );
        assert_eq!(clock.local_time_ms(stamp + 9_000), own + 9_000);
        assert_eq!(clock.without_lag(agreed).time_ms(), REAL + 2_000);
    }
    // The next leader counts the time without a leader only if the log has the lag.
    assert_eq!(
        GroupClock::start(REAL + 5_000, SAME, stamp, Some(HOUR / 2)).time_ms(),
        stamp + 5_000
    );
    assert_eq!(
        GroupClock::start(REAL + 5_000, SAME, stamp, None).time_ms(),
        stamp
    );
}

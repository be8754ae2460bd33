use std::collections::BTreeMap;

use proptest::prelude::*;

use warren_proto::MessageNumber;

use super::*;

#[derive(Clone, Debug)]
enum Step {
    Push(u64),
    Take(u64),
    Through(u64),
    All,
    Restore,
}

fn take(unacked: &mut UnackedDeliveries, tag: u64) -> Option<UnackedMessage> {
    let mut taken = None;
    unacked.take(TagSelection::One(tag), |_, message| taken = Some(message));
    taken
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let step = prop_oneof![
        40 => (1_u64..3).prop_map(Step::Push),
        30 => (1_u64..300).prop_map(Step::Take),
        2 => (1_u64..300).prop_map(Step::Through),
        1 => Just(Step::All),
        2 => Just(Step::Restore),
    ];
    prop::collection::vec(step, 1..600)
}

#[test]
fn restoring_only_compacts_or_sorts_if_the_holes_are_gone() {
    let message = UnackedMessage {
        group: GroupId(1),
        number: MessageNumber(1),
        consumer: 1,
        queue_kind: Kind::Classic,
        is_requeued: false,
    };
    let mut unacked = UnackedDeliveries::default();
    for tag in 1..=200 {
        unacked.push(tag, message);
    }
    for tag in [1, 3, 200] {
        take(&mut unacked, tag);
    }
    unacked.restore([(1, message), (3, message)].into_iter());
    assert_eq!((unacked.len(), unacked.hole_count), (199, 1));
    for tag in 2..190 {
        take(&mut unacked, tag);
    }
    assert!(unacked.entries.len() < 200, "holes were compacted");
    unacked.restore((2..190).map(|tag| (tag, message)));
    let mut tags = Vec::new();
    unacked.take(TagSelection::All, |tag, _| tags.push(tag));
    assert!(tags.into_iter().eq(1..200));
}

proptest! {
    #[test]
    fn agrees_with_a_map(steps in steps()) {
        let mut unacked = UnackedDeliveries::default();
        let mut model = BTreeMap::new();
        let mut tag = 0;
        for step in steps {
            match step {
                Step::Push(skip) => {
                    tag += skip;
                    let message = UnackedMessage { group: GroupId(1), number: MessageNumber(tag * 10), consumer: (tag % 2) as u32, queue_kind: Kind::Classic, is_requeued: false };
                    unacked.push(tag, message);
                    model.insert(tag, message);
                }
                Step::Take(tag) => prop_assert_eq!(take(&mut unacked, tag), model.remove(&tag)),
                Step::Through(tag) => {
                    let mut taken = Vec::new();
                    prop_assert_eq!(unacked.contains(tag), model.contains_key(&tag));
                    if model.contains_key(&tag) {
                        unacked.take(TagSelection::UpTo(tag), |tag, message| taken.push((tag, message)));
                        let later = model.split_off(&(tag + 1));
                        prop_assert!(taken.iter().copied().eq(model.iter().map(|(tag, message)| (*tag, *message))));
                        model = later;
                    }
                }
                Step::All => {
                    let mut taken = Vec::new();
                    unacked.take(TagSelection::All, |tag, message| taken.push((tag, message)));
                    prop_assert!(taken.iter().copied().eq(model.iter().map(|(tag, message)| (*tag, *message))));
                    model.clear();
                }
                Step::Restore => {
                    let gone: Vec<_> = model.iter().step_by(2).map(|(tag, message)| (*tag, *message)).rev().collect();
                    for (tag, message) in &gone {
                        prop_assert_eq!(take(&mut unacked, *tag), Some(*message));
                    }
                    unacked.restore(gone.into_iter());
                }
            }
            prop_assert_eq!(unacked.len(), model.len());
            let consumed = model.values().filter(|message| message.consumer > 0).count();
            prop_assert_eq!(unacked.consumer_ids().count(), consumed);
            let message = unacked.entries.iter().filter_map(|entry| entry.message.as_ref());
            prop_assert!(message.eq(model.values()));
        }
    }
}

#[test]
fn a_range_skips_what_is_settled_and_visits_only_what_is_there() {
    let message = UnackedMessage {
        group: GroupId(1),
        number: MessageNumber(1),
        consumer: 1,
        queue_kind: Kind::Classic,
        is_requeued: false,
    };
    let mut unacked = UnackedDeliveries::default();
    for tag in [1, 2, 4, 5, 7] {
        unacked.push(tag, message);
    }
    let cases: [(u64, u64, &[u64], usize); 4] = [
        (3, 5, &[4, 5], 2),
        (7, 1, &[], 0),
        (2, u64::MAX, &[2, 7], 4),
        (0, 1, &[1], 1),
    ];
    for (first, last, expected, entries) in cases {
        let mut tags = Vec::new();
        let visited = unacked.take_if(first, last, |tag, _| {
            tags.push(tag);
            true
        });
        assert_eq!((&*tags, visited), (expected, entries));
    }
    assert_eq!(unacked.len(), 0);
}

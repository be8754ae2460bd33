//! Replies to requests that are retried because the first reply was lost.

use super::*;

fn request(id: u64) -> RequestId {
    RequestId {
        node: NodeId(2),
        incarnation: 1,
        id,
    }
}

/// Applies the change as request `id`. Returns the reply; `None` if the outcome is unknown.
fn reply(node: &mut Node, id: u64, change: &Change) -> Option<Result<(), (Reason, String)>> {
    match node.apply_payload(&change.encode(request(id))).pop() {
        Some(Effect::Reply {
            outcome: Outcome::Refused(refusal),
            ..
        }) => Some(Err((refusal.reason(), refusal.to_string()))),
        Some(Effect::Reply { .. }) => Some(Ok(())),
        Some(Effect::OutcomeUnknown(_)) => None,
        other => panic!("the last effect is {other:?}"),
    }
}

fn add_user() -> Change {
    Change::AddUser(AddUser {
        name: "u".into(),
        password: None,
        tags: Vec::new(),
    })
}

fn delete_user() -> Change {
    Change::DeleteUser { name: "u".into() }
}

#[test]
fn a_retry_gets_the_first_reply_although_the_state_has_changed() {
    let mut node = Node::bootstrapped();
    let changes = [
        (1, delete_user()),
        (2, add_user()),
        (3, add_user()),
        (4, Change::Bind(bind("amq.direct", to_queue("q"), "k"))),
        (5, Change::DeclareQueue(declare("q"))),
    ];
    let replies = |node: &mut Node| {
        changes
            .each_ref()
            .map(|(id, change)| reply(node, *id, change))
    };
    let first = replies(&mut node);
    let succeeded = first.each_ref().map(|reply| *reply == Some(Ok(())));
    assert_eq!(succeeded, [false, true, false, false, true]);
    let state = node.machine.snapshot();
    for mut node in [node.restored(), node] {
        assert_eq!(replies(&mut node), first);
        assert_eq!(node.machine.snapshot(), state);
    }
}

#[test]
fn a_request_that_was_refused_before_an_upgrade_is_not_performed_after_it() {
    let mut node = Node::bootstrapped_with(version::OLDEST_SUPPORTED);
    node.index += 1;
    let before = Meta {
        index: node.index,
        version: version::OLDEST_SUPPORTED,
        ..Meta::default()
    };
    let change = Change::All(vec![Change::DeclareQueue(declare("q"))]);
    node.machine
        .apply(&before, &change.encode(request(1)), &mut Vec::new());
    node.apply(&Change::RaiseVersion {
        version: version::STREAM_PROTOCOL,
    });
    assert!(matches!(reply(&mut node, 1, &change), Some(Err(_))));
    assert!(node.catalog().queue("/", "q").is_none());
}

#[test]
fn an_evicted_refusal_does_not_turn_into_success() {
    let mut node = Node::bootstrapped();
    for id in 1..=requests::REFUSALS_PER_NODE_MAX as u64 + 1 {
        assert!(matches!(reply(&mut node, id, &delete_user()), Some(Err(_))));
    }
    for mut node in [node.restored(), node] {
        assert_eq!(reply(&mut node, 1, &delete_user()), None);
        assert!(matches!(reply(&mut node, 2, &delete_user()), Some(Err(_))));
    }
}

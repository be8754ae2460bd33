//! The cluster's format version.

use super::*;

fn configured(effects: &[Effect]) -> Vec<&Effect> {
    let is_configured = |effect: &&Effect| matches!(effect, Effect::QueueConfigured(_));
    effects.iter().filter(is_configured).collect()
}

fn of_the_first_release() -> Node {
    Node::bootstrapped_with(version::FIRST)
}

#[test]
fn arguments_that_the_first_release_ignores_take_effect_at_the_switch() {
    let mut node = of_the_first_release();
    let with = |name, argument| {
        Change::DeclareQueue(DeclareQueue {
            arguments: crate::cases::table([argument]),
            ..declare(name)
        })
    };
    let valid = with("valid", "x-message-group-by=user-id");
    let invalid = with("invalid", "x-message-group-by=nonsense");
    let refusal = valid
        .check_version(version::FIRST)
        .expect_err("a new node does not propose it");
    assert!(
        refusal
            .to_string()
            .starts_with("'x-message-group-by' cannot be used yet: "),
        "{refusal}"
    );
    // An old node does, and takes a redeclaration without the argument for equivalent.
    for change in [&valid, &invalid, &Change::DeclareQueue(declare("valid"))] {
        node.apply(change);
    }
    let is_grouped = |node: &Node, name| {
        node.catalog()
            .queue("/", name)
            .expect("declared")
            .settings
            .grouping
            .is_some()
    };
    assert!(!is_grouped(&node, "valid") && !is_grouped(&node.restored(), "valid"));

    let effects = node.apply(&Change::RaiseVersion {
        version: version::MESSAGE_GROUPS,
    });
    assert_eq!(configured(&effects).len(), 1);
    assert!(
        is_grouped(&node, "valid")
            && is_grouped(&node.restored(), "valid")
            && !is_grouped(&node, "invalid")
    );
    node.apply(&invalid);
    assert!(matches!(
        node.refused(&Change::DeclareQueue(declare("valid"))),
        Refusal::Inequivalent { .. }
    ));
}

#[test]
fn a_version_can_be_raised_once_every_node_supports_it() {
    let mut node = of_the_first_release();
    node.apply(&Change::NodeUp {
        process: process(1, 1),
        name: "one".into(),
        address: String::new(),
        zone: String::new(),
        data_dir_id: 0,
        version: version::NEXT,
        sessions_from: 0,
    });
    let up = |incarnation, version| Change::NodeUp {
        process: process(2, incarnation),
        name: "two".into(),
        address: String::new(),
        zone: String::new(),
        data_dir_id: 0,
        version,
        sessions_from: 0,
    };
    let raise = Change::RaiseVersion {
        version: version::NEXT,
    };
    let behind = Refusal::NodesBehind {
        version: version::NEXT,
        nodes: "two".into(),
    };
    node.apply(&up(1, version::FIRST));
    assert_eq!(node.refused(&raise), behind);
    node.apply(&up(2, version::NEXT));
    node.apply(&Change::NodeDown {
        process: process(2, 2),
    });
    assert_eq!(
        node.refused(&raise),
        behind,
        "it may return as another build"
    );
    node.apply(&up(3, version::NEXT));
    assert_eq!(
        node.catalog().version(),
        version::FIRST,
        "only an operator switches"
    );

    node.apply(&Change::DeclareQueue(declare("plain")));
    node.apply(&Change::DeclareQueue(declare("limited")));
    node.apply(&Change::SetPolicy(SetPolicy {
        vhost: "/".into(),
        name: "limits".into(),
        operator: false,
        pattern: "^limited$".into(),
        apply_to: ApplyTo::All,
        priority: 0,
        definition: serde_json::from_str(r#"{"max-length":3}"#).expect("an object"),
    }));
    let before = node
        .catalog()
        .queue("/", "limited")
        .expect("declared")
        .configured;
    assert!(before > 0);
    let effects = node.apply(&raise);
    assert_eq!(node.catalog().version(), version::NEXT);
    let [Effect::QueueConfigured(queue)] = &configured(&effects)[..] else {
        panic!("only the queue with a policy gets its settings again: {effects:?}");
    };
    assert_eq!(&*queue.name, "limited");
    assert!(queue.configured > before, "it is told anew");
    let effects = node.apply(&raise);
    assert!(configured(&effects).is_empty(), "only once");
    assert_eq!(node.restored().catalog().version(), version::NEXT);

    assert!(matches!(
        node.refused(&up(4, version::FIRST)),
        Refusal::TooOld { .. }
    ));
    let known = node
        .catalog()
        .nodes()
        .find(|(id, _)| *id == 2)
        .expect("it was there");
    assert_eq!(known.1.process, process(2, 3));
}

#[test]
fn changes_that_older_nodes_do_not_know_are_refused_until_the_switch_is_in_the_log() {
    let mut node = of_the_first_release();
    let payload = Change::All(vec![Change::DeclareQueue(declare("q"))]).encode(Request::default());
    let mut effects = Vec::new();
    let old = Meta {
        index: 100,
        version: version::FIRST,
        ..Meta::default()
    };
    node.machine.apply(&old, &payload, &mut effects);
    assert!(
        matches!(
            effects.as_slice(),
            [Effect::Answer {
                outcome: Outcome::Refused(Refusal::NotYet {
                    since: 2,
                    agreed: 1
                }),
                ..
            }]
        ),
        "{effects:?}"
    );
    assert!(node.catalog().queue("/", "q").is_none());
    node.apply(&Change::RaiseVersion {
        version: version::STREAM_PROTOCOL,
    });
    node.machine
        .apply(&Meta { index: 101, ..old }, &payload, &mut effects);
    assert!(node.catalog().queue("/", "q").is_some());
}

//! The cluster's format version.

use super::*;
use crate::metadata::{ApplyTo, SetPolicy};

fn configured(effects: &[Effect]) -> Vec<&Effect> {
    let is_configured = |effect: &&Effect| matches!(effect, Effect::QueueReconfigured(_));
    effects.iter().filter(is_configured).collect()
}

fn of_the_first_release() -> Node {
    Node::bootstrapped_with(version::OLDEST_SUPPORTED)
}

#[test]
fn arguments_that_the_first_release_ignores_take_effect_at_the_switch() {
    let mut node = of_the_first_release();
    let with = |name, argument| {
        Change::DeclareQueue(DeclareQueue {
            arguments: warren_testkit::cases::table([argument]),
            ..declare(name)
        })
    };
    let valid = with("valid", "x-message-group-by=user-id");
    let invalid = with("invalid", "x-message-group-by=nonsense");
    let refusal = valid
        .check_format_version(version::OLDEST_SUPPORTED)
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
        process: process(NodeId(1), 1),
        name: "one".into(),
        address: String::new(),
        zone: String::new(),
        data_dir_id: 0,
        version: version::NEXT_FOR_UPGRADE_TESTS,
        sessions_from: 0,
    });
    let up = |incarnation, version| Change::NodeUp {
        process: process(NodeId(2), incarnation),
        name: "two".into(),
        address: String::new(),
        zone: String::new(),
        data_dir_id: 0,
        version,
        sessions_from: 0,
    };
    let raise = Change::RaiseVersion {
        version: version::NEXT_FOR_UPGRADE_TESTS,
    };
    let behind = Refusal::NodesBlockVersion {
        version: version::NEXT_FOR_UPGRADE_TESTS,
        nodes: "two".into(),
    };
    node.apply(&up(1, version::OLDEST_SUPPORTED));
    assert_eq!(node.refused(&raise), behind);
    node.apply(&up(2, version::NEXT_FOR_UPGRADE_TESTS));
    node.apply(&Change::NodeDown {
        process: process(NodeId(2), 2),
    });
    assert_eq!(
        node.refused(&raise),
        behind,
        "it may return as another build"
    );
    node.apply(&up(3, version::NEXT_FOR_UPGRADE_TESTS));
    assert_eq!(
        node.catalog().format_version(),
        version::OLDEST_SUPPORTED,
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
        .settings_epoch;
    assert!(before > 0);
    let effects = node.apply(&raise);
    assert_eq!(
        node.catalog().format_version(),
        version::NEXT_FOR_UPGRADE_TESTS
    );
    let [Effect::QueueReconfigured(queue)] = &configured(&effects)[..] else {
        panic!("only the queue with a policy gets its settings again: {effects:?}");
    };
    assert_eq!(&*queue.name, "limited");
    assert!(queue.settings_epoch > before, "it is told anew");
    let effects = node.apply(&raise);
    assert!(configured(&effects).is_empty(), "only once");
    assert_eq!(
        node.restored().catalog().format_version(),
        version::NEXT_FOR_UPGRADE_TESTS
    );

    assert!(matches!(
        node.refused(&up(4, version::OLDEST_SUPPORTED)),
        Refusal::NodeTooOld { .. }
    ));
    let known = node
        .catalog()
        .nodes()
        .find(|(id, _)| *id == NodeId(2))
        .expect("it was there");
    assert_eq!(known.1.process, process(NodeId(2), 3));
}

#[test]
fn changes_that_older_nodes_do_not_know_are_refused_until_the_switch_is_in_the_log() {
    let mut node = of_the_first_release();
    let payload =
        Change::All(vec![Change::DeclareQueue(declare("q"))]).encode(RequestId::default());
    let mut effects = Vec::new();
    let old = Meta {
        index: 100,
        version: version::OLDEST_SUPPORTED,
        ..Meta::default()
    };
    node.machine.apply(&old, &payload, &mut effects);
    assert!(
        matches!(
            effects.as_slice(),
            [Effect::Reply {
                outcome: Outcome::Refused(Refusal::NeedsNewerFormat {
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

#[test]
fn a_queue_that_de_duplicates_gets_the_scope_of_its_marks_at_the_switch() {
    let mut node = of_the_first_release();
    let mut unique = declare("unique");
    unique.arguments.insert("x-message-deduplication", true);
    node.apply(&Change::DeclareQueue(unique));
    node.apply(&Change::DeclareQueue(declare("plain")));
    let scope = |node: &Node, name| {
        let queue = node.catalog().queue("/", name).expect("declared");
        queue.settings.mark_scope
    };
    assert_eq!(scope(&node, "unique"), None);

    let effects = node.apply(&Change::RaiseVersion {
        version: version::DEDUPLICATION_MARKS,
    });
    assert_eq!(configured(&effects).len(), 1);
    assert!(scope(&node, "unique").is_some());
    assert_eq!(scope(&node.restored(), "unique"), scope(&node, "unique"));
    assert_eq!(scope(&node, "plain"), None);
}

#[test]
fn after_the_switch_each_of_thousands_of_queues_may_have_a_policy() {
    let policy = |number: usize| {
        Change::SetPolicy(SetPolicy {
            vhost: "/".into(),
            name: format!("policy {number}"),
            operator: false,
            pattern: format!("^orders.{number}$"),
            apply_to: ApplyTo::Queues,
            priority: 0,
            definition: [("max-length".to_owned(), number.into())]
                .into_iter()
                .collect(),
        })
    };
    let len_max = |node: &Node, name| {
        let queue = node.catalog().queue("/", name).expect("declared");
        queue.settings.len_max
    };

    let mut node = of_the_first_release();
    for number in 1..=1_000 {
        node.apply(&policy(number));
    }
    let refusal = node.refused(&policy(1_001));
    assert!(matches!(
        refusal,
        Refusal::TooManyObjects { max: 1_000, .. }
    ));

    node.apply(&Change::RaiseVersion {
        version: version::MANY_POLICIES,
    });
    node.apply(&Change::DeclareQueue(declare("orders.2500")));
    for number in 1_001..=3_000 {
        node.apply(&policy(number));
    }
    node.apply(&Change::DeclareQueue(declare("orders.3000")));
    for node in [&node, &node.restored()] {
        assert_eq!(len_max(node, "orders.2500"), Some(2_500));
        assert_eq!(len_max(node, "orders.3000"), Some(3_000));
    }
}

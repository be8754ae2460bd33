use serde_json::{Value, json};
use warren_machines::metadata::Change;

use super::findings::FINDINGS_MAX;
use super::*;
use crate::definitions::tests::World;

/// A cluster whose vhost `/` has these queues, given by their names and arguments.
fn with_queues(queues: &[(&str, Value)]) -> World {
    let mut world = World::new();
    let queues: Vec<Value> = queues
        .iter()
        .map(|(name, arguments)| {
            json!({"name": name, "durable": true, "auto_delete": false, "arguments": arguments})
        })
        .collect();
    world.import(&json!({"queues": queues}), Some("/"));
    world
}

fn policy(name: &str, pattern: &str, priority: i64, definition: Value) -> SetPolicy {
    SetPolicy {
        vhost: "/".into(),
        name: name.into(),
        operator: false,
        pattern: pattern.into(),
        apply_to: ApplyTo::All,
        priority,
        definition: serde_json::from_value(definition).expect("it is an object"),
    }
}

fn by_operator(set: SetPolicy) -> SetPolicy {
    SetPolicy {
        operator: true,
        ..set
    }
}

/// Sets the policy, and returns the findings without their advice.
fn set(world: &mut World, set: &SetPolicy) -> Vec<String> {
    let before = world.catalog().clone();
    world.apply(&Change::SetPolicy(set.clone()));
    let effect = PolicyEffect::between(&before, world.catalog(), set).expect("it is set");
    let findings = effect.findings(set).into_iter();
    findings
        .map(|row| format!("{:?}: {}", row.severity, row.finding))
        .collect()
}

#[track_caller]
fn check(world: &mut World, policy: &SetPolicy, expected: &[&str]) {
    assert_eq!(set(world, policy), expected);
}

#[test]
fn a_policy_names_the_keys_that_it_takes_away() {
    let mut world = with_queues(&[
        ("q1", json!({})),
        ("q2", json!({})),
        ("q3", json!({"x-dead-letter-exchange": "own"})),
    ]);
    let old = json!({"dead-letter-exchange": "dead", "max-length": 5, "message-ttl": 9});
    set(&mut world, &policy("old", "^q", 0, old));
    let new = policy("new", "^q", 1, json!({"max-length": 7}));
    let summary = "Info: The policy 'new' applies to 3 queues ('q1', ...)";
    check(
        &mut world,
        &new,
        &[
            summary,
            "Warning: It takes 2 queues ('q1', ...) from the policy 'old', so these keys no longer \
             apply there: dead-letter-exchange, message-ttl",
            "Warning: It takes 1 queue ('q3') from the policy 'old', so these keys no longer apply \
             there: message-ttl",
        ],
    );
    // Repeating the command takes nothing more away.
    check(&mut world, &new, &[summary]);
}

#[test]
fn a_new_version_names_the_keys_and_the_queues_that_it_drops() {
    let mut world = with_queues(&[("q1", json!({})), ("q2", json!({}))]);
    let first = json!({"max-length": 5, "message-ttl": 9});
    set(&mut world, &policy("p", "^q", 0, first));
    check(
        &mut world,
        &policy("p", "^q1", 0, json!({"max-length": 6})),
        &[
            "Info: The policy 'p' applies to 1 queue ('q1')",
            "Warning: These keys of its earlier version no longer apply to 1 queue ('q2'): \
             max-length, message-ttl",
            "Warning: These keys of its earlier version no longer apply to 1 queue ('q1'): \
             message-ttl",
            "Warning: It no longer applies to 1 queue ('q2')",
        ],
    );
}

#[test]
fn exchanges_lose_only_the_keys_that_they_use() {
    let mut world = with_queues(&[("fanout", json!({}))]);
    let old = json!({"alternate-exchange": "rest", "max-length": 5});
    set(&mut world, &policy("old", "fanout", 0, old));
    check(
        &mut world,
        &policy("new", "fanout", 1, json!({"max-length": 5})),
        &[
            "Info: The policy 'new' applies to 1 queue and 1 exchange ('fanout', ...)",
            "Warning: It takes 1 exchange ('amq.fanout') from the policy 'old', so these keys no \
             longer apply there: alternate-exchange",
        ],
    );
}

#[test]
fn a_policy_says_why_it_applies_to_nothing() {
    let mut world = with_queues(&[("q", json!({}))]);
    let no_effect = "Warning: The policy 'p' has no effect: it applies to nothing that it matches";
    check(
        &mut world,
        &policy("p", "^typo", 0, json!({"max-length": 1, "ha-mode": "all"})),
        &[
            "Warning: The policy 'p' has no effect yet: it matches no queue or exchange",
            "Warning: The policy is kept, but these of its keys have no effect: ha-mode",
        ],
    );
    let for_quorum_queues = json!({"max-length": 1, "delivery-limit": 3});
    check(
        &mut world,
        &policy("p", "^q", 0, for_quorum_queues),
        &[
            no_effect,
            "Warning: It does not apply to 1 queue ('q'), because classic queues do not support \
             delivery-limit",
        ],
    );
    set(&mut world, &policy("high", "^q", 5, json!({"expires": 9})));
    check(
        &mut world,
        &policy("p", "^q", 0, json!({"max-length": 1})),
        &[
            no_effect,
            "Warning: It does not apply to 1 queue ('q'), where the policy 'high' wins with \
             priority 5",
        ],
    );
}

#[test]
fn an_argument_overrides_a_key_only_if_its_value_wins() {
    let quorum = json!({"x-queue-type": "quorum", "x-overflow": "drop-head"});
    let classic = json!({"x-overflow": "drop-head"});
    let stream = json!({"x-queue-type": "stream", "x-max-age": "1h"});
    let replicated = json!({"x-queue-type": "quorum", "x-quorum-target-group-size": 5});
    for (arguments, key, value, is_overridden) in [
        (json!({"x-max-length": 3}), "max-length", json!(5), true),
        (json!({"x-max-length": 5}), "max-length", json!(5), false),
        (json!({"x-max-length": 7}), "max-length", json!(5), false),
        (classic, "overflow", json!("reject-publish"), true),
        (quorum, "overflow", json!("reject-publish"), false),
        (stream, "max-age", json!("2h"), false),
        (replicated, "target-group-size", json!(3), true),
    ] {
        let mut world = with_queues(&[("q", arguments.clone())]);
        let found = set(&mut world, &policy("p", "^q", 0, json!({key: value})));
        let expected = if is_overridden {
            vec![
                "Warning: The policy 'p' applies to 1 queue ('q'), but its keys have no effect \
                 there"
                    .to_owned(),
                format!("Warning: An argument overrides its {key} in 1 queue ('q')"),
            ]
        } else {
            vec!["Info: The policy 'p' applies to 1 queue ('q')".to_owned()]
        };
        assert_eq!(found, expected, "{arguments}");
    }
}

#[test]
fn an_exchanges_argument_overrides_its_alternate_exchange() {
    let mut world = World::new();
    let exchange = json!({"name": "x", "type": "direct", "durable": true, "auto_delete": false,
        "arguments": {"alternate-exchange": "own"}});
    world.import(&json!({"exchanges": [exchange]}), Some("/"));
    check(
        &mut world,
        &policy("p", "^x", 0, json!({"alternate-exchange": "rest"})),
        &[
            "Warning: The policy 'p' applies to 1 exchange ('x'), but its keys have no effect \
             there",
            "Warning: An argument overrides its alternate-exchange in 1 exchange ('x')",
        ],
    );
}

#[test]
fn operator_policies_displace_each_other_and_override_user_policies() {
    let mut world = with_queues(&[("q", json!({}))]);
    let user = policy("p", "^q", 0, json!({"max-length": 9}));
    set(&mut world, &user);
    let old = by_operator(policy("old", "^q", 0, json!({"message-ttl": 9})));
    set(&mut world, &old);
    check(
        &mut world,
        &by_operator(policy("cap", "^q", 1, json!({"max-length": 3}))),
        &[
            "Info: The operator policy 'cap' applies to 1 queue ('q')",
            "Warning: It takes 1 queue ('q') from the operator policy 'old', so these keys no \
             longer apply there: message-ttl",
            "Info: It overrides max-length of the policy 'p' in 1 queue ('q')",
        ],
    );
    check(
        &mut world,
        &user,
        &[
            "Warning: The policy 'p' applies to 1 queue ('q'), but its keys have no effect there",
            "Warning: The operator policy 'cap' overrides its max-length in 1 queue ('q')",
        ],
    );
}

#[test]
fn a_tie_is_reported_to_its_winner_and_its_loser_until_a_priority_decides() {
    let mut world = with_queues(&[("q1", json!({})), ("q2", json!({}))]);
    let winner = policy("a", "^q1", 0, json!({"max-length": 1}));
    let loser = policy("b", "^q", 0, json!({"max-length": 2}));
    let tie = "The policy 'a' ties with 'b' at priority 0 for 1 queue ('q1'). Only 'a' applies, \
               because its name sorts first; RabbitMQ may choose either";
    set(&mut world, &winner);
    for policy in [&loser, &winner] {
        assert_eq!(set(&mut world, policy)[1..], [format!("Warning: {tie}")]);
    }
    let count_for_queue = |world: &World, name| {
        let queue = world.catalog().queue("/", name).expect("it is declared");
        ties::of_queue(world.catalog(), queue).len()
    };
    assert_eq!(count_for_queue(&world, "q1"), 1);
    assert_eq!(count_for_queue(&world, "q2"), 0);
    let notes = ties::notes_for_vhost(world.catalog(), "/");
    assert!(
        matches!(&notes[..], [note] if note.starts_with(tie)),
        "{notes:?}"
    );

    set(&mut world, &policy("c", "^q1", 1, json!({"max-length": 3})));
    assert_eq!(count_for_queue(&world, "q1"), 0);
    assert!(ties::notes_for_vhost(world.catalog(), "/").is_empty());
}

#[test]
fn other_vhosts_are_not_looked_at() {
    let mut world = with_queues(&[("q", json!({}))]);
    set(&mut world, &policy("a", "^q", 0, json!({"max-length": 1})));
    world.import(&json!({"vhosts": [{"name": "tenant"}]}), None);
    let own = SetPolicy {
        vhost: "tenant".into(),
        ..policy("b", "^q", 0, json!({"expires": 9}))
    };
    check(
        &mut world,
        &own,
        &["Warning: The policy 'b' has no effect yet: it matches no queue or exchange"],
    );
}

#[test]
fn findings_beyond_the_limit_are_counted() {
    let names: Vec<String> = (0..FINDINGS_MAX + 3).map(|n| format!("q{n}")).collect();
    let queues: Vec<_> = names.iter().map(|name| (&**name, json!({}))).collect();
    let mut world = with_queues(&queues);
    for name in &names {
        let pattern = format!("^{name}$");
        set(
            &mut world,
            &policy(name, &pattern, 0, json!({"expires": 9})),
        );
    }
    let findings = set(&mut world, &policy("z", "^q", 0, json!({"expires": 8})));
    assert_eq!(
        findings[1 + FINDINGS_MAX..],
        ["Warning: Findings that are not shown: 3"]
    );
    assert_eq!(
        ties::notes_for_vhost(world.catalog(), "/")[FINDINGS_MAX..],
        ["ties of policies that are not shown: 3"]
    );
}

#[test]
fn the_effect_of_a_policy_that_was_replaced_meanwhile_is_unknown() {
    let mut world = World::new();
    let before = world.catalog().clone();
    set(&mut world, &policy("p", "^q", 0, json!({"expires": 9})));
    let replaced = policy("p", "^q", 0, json!({"expires": 8}));
    assert_eq!(
        PolicyEffect::between(&before, world.catalog(), &replaced),
        None
    );
}

#[test]
fn a_setting_of_message_groups_needs_message_groups() {
    let mut world = with_queues(&[("q", json!({}))]);
    let limit = policy("p", "^q$", 0, json!({"message-group-max-length": 5}));
    check(
        &mut world,
        &limit,
        &[
            "Warning: The policy 'p' applies to 1 queue ('q'), but its keys have no effect there",
            "Warning: Its message-group-max-length has no effect in 1 queue ('q') without message \
             groups",
        ],
    );
}

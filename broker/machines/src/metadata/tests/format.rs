//! Every build reads what the first release wrote, and writes what that release can read.
//!
//! Add examples of new changes and rows to the files in `format/`, but do not edit the existing
//! ones.

use serde_json::Value as Json;

use super::*;

const CHANGES: &str = include_str!("format/changes.jsonl");
const SNAPSHOT: &str = include_str!("format/snapshot.jsonl");

/// Whether `new` equals `old`, apart from additional fields.
fn extends(new: &Json, old: &Json) -> bool {
    match (new, old) {
        (Json::Object(new), Json::Object(old)) => old
            .iter()
            .all(|(key, old)| new.get(key).is_some_and(|new| extends(new, old))),
        (Json::Array(new), Json::Array(old)) => {
            new.len() == old.len() && new.iter().zip(old).all(|(new, old)| extends(new, old))
        }
        _ => new == old,
    }
}

#[track_caller]
fn check(written: &str, stored: &str) {
    let parse = |line: &str| serde_json::from_str::<Json>(line).expect("JSON");
    assert!(
        extends(&parse(written), &parse(stored)),
        "{stored} became {written}"
    );
}

#[test]
fn stored_changes_keep_their_meaning() {
    const REQUEST: &str = r#"{"node":1,"incarnation":2,"id":3} "#;
    for stored in CHANGES.lines() {
        let entry = format!("{REQUEST}{stored}\n");
        let (request, change) = change::decode_commands(entry.as_bytes())
            .next()
            .expect("a command");
        let written = change.expect(stored).encode(request);
        let written = std::str::from_utf8(&written).expect("text");
        check(
            written.strip_prefix(REQUEST).expect("the same request"),
            stored,
        );
    }
}

#[test]
fn every_change_and_every_row_has_an_example() {
    let change = serde_json::from_str::<Change>(r#""?""#)
        .expect_err("no change")
        .to_string();
    let row = MetadataMachine::new()
        .restore(&[Bytes::from_static(b"\"?\"\n")])
        .expect_err("no row")
        .to_string();
    for (error, examples) in [(change, CHANGES), (row, SNAPSHOT)] {
        // The error lists the kinds that there are, each in backticks.
        let (_, kinds) = error.split_once("expected one of").expect(&error);
        for kind in kinds.split('`').skip(1).step_by(2) {
            let is_example = |line: &str| {
                line.trim_start_matches('{')
                    .starts_with(&format!("\"{kind}\""))
            };
            assert!(examples.lines().any(is_example), "{kind} has no example");
        }
    }
}

#[test]
fn a_stored_snapshot_keeps_its_meaning() {
    let mut machine = MetadataMachine::new();
    machine
        .restore(&[Bytes::from(SNAPSHOT)])
        .expect("a valid snapshot");
    let written = String::from_utf8(machine.snapshot().concat()).expect("text");
    assert_eq!(written.lines().count(), SNAPSHOT.lines().count());
    for (written, stored) in written.lines().zip(SNAPSHOT.lines()) {
        check(written, stored);
    }
}

#[test]
fn an_unknown_row_is_damage_unless_a_newer_build_wrote_it() {
    let restore = |text: String| MetadataMachine::new().restore(&[Bytes::from(text)]);
    let unknown = SNAPSHOT.replace("Binding", "Unknown");
    let newer = unknown.replacen(
        r#""version":1"#,
        &format!(r#""version":{}"#, version::NEXT_FOR_UPGRADE_TESTS),
        1,
    );
    assert!(matches!(restore(unknown), Err(RestoreError::Damaged(_))));
    assert!(matches!(
        restore(newer),
        Err(RestoreError::UnsupportedVersion(
            version::NEXT_FOR_UPGRADE_TESTS
        ))
    ));
}

/// The JSON parser limits nesting, so a row must not be nested deeper than the change that it
/// results from.
#[test]
fn the_deepest_policy_that_is_accepted_can_be_restored() {
    let mut node = Node::bootstrapped();
    let mut value = Json::Null;
    for _ in 0..200 {
        value = Json::Array(vec![value]);
        node.apply(&Change::SetPolicy(SetPolicy {
            vhost: "/".into(),
            name: "deep".into(),
            operator: false,
            pattern: "^none$".into(),
            apply_to: ApplyTo::All,
            priority: 0,
            definition: [("ha-params".to_owned(), value.clone())]
                .into_iter()
                .collect(),
        }));
    }
    assert_eq!(node.restored().machine.snapshot(), node.machine.snapshot());
}

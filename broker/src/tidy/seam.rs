//! Checks that the seam between protocols and the session stays narrow, and that the table in
//! `session.rs` describes it.

use std::collections::BTreeSet;

use super::{broker, sources, words};

/// Before you raise this, see whether the session can do the work itself.
const METHODS_MAX: usize = 56;
const PROTOCOLS: &str =
    "protocols/amqp091 protocols/amqp10 protocols/mqtt protocols/stomp protocols/stream";

#[test]
fn a_protocol_sees_few_methods_of_the_session() {
    let text = std::fs::read_to_string(broker().join("node/session/src/session.rs"))
        .expect("the sources are there");
    let rows = text.lines().filter(|line| line.starts_with("//! |"));
    let mut rows: Vec<Vec<&str>> = rows
        .map(|row| row.split('`').skip(1).step_by(2).collect())
        .collect();
    let listed: BTreeSet<&str> = rows.concat().into_iter().collect();
    let for_shells = rows.pop().expect("the table is there");
    assert!(listed.len() - for_shells.len() <= METHODS_MAX);

    let files = sources("node/session");
    let blocks = files
        .iter()
        .flat_map(|(_, text)| text.split("\nimpl Session {").skip(1));
    let methods = blocks.flat_map(|block| {
        block
            .split("\n}")
            .next()
            .unwrap_or_default()
            .split(" pub fn ")
            .skip(1)
    });
    let public: BTreeSet<&str> = methods.filter_map(|method| words(method).next()).collect();
    let differing: Vec<_> = public.symmetric_difference(&listed).collect();
    assert!(
        differing.is_empty(),
        "the table and the public methods differ in {differing:?}"
    );

    for (file, text) in sources(PROTOCOLS) {
        let text: String = text.split_whitespace().collect();
        let used = for_shells
            .iter()
            .find(|name| text.contains(&format!("session.{name}(")));
        assert_eq!(used, None, "{file}.rs calls a method for shells");
    }
}

use std::collections::BTreeSet;

use proptest::prelude::*;

use super::*;
use crate::types::{ShortStr, Value};

fn queue(number: u64) -> Target {
    Target::Queue(GroupId(number))
}

/// The commands are `new KIND [FIELD]...`, `bind QUEUE KEY
/// [SPECULATION_FIELD_RANGE]...`, `unbind QUEUE KEY [SPECULATION_FIELD_RANGE]...` and `route KEY
/// [SPECULATION_FIELD_RANGE]...`. The key `-` is the empty key.
#[test]
fn matchers_route_as_the_table_says() {
    let mut kind = Kind::Direct;
    let mut matcher = Matcher::new(kind, &Table::new());
    warren_testkit::cases::check("src/exchange/tests/matchers.txt", |command| {
        let words: Vec<&str> = command.split_whitespace().collect();
        let key = |word: &str| {
            if word == "-" {
                String::new()
            } else {
                word.to_owned()
            }
        };
        match *words.as_slice() {
            ["new", name, ref fields @ ..] => {
                let arguments = table(fields.iter().copied());
                let named: Kind = name.parse().expect("a kind of exchange");
                if let Err(error) = validate_arguments(named, &arguments) {
                    return error.0;
                }
                kind = named.routing_kind(&arguments);
                matcher = Matcher::new(named, &arguments);
                String::new()
            }
            ["bind", target, word, ref fields @ ..] => {
                let key = key(word);
                let arguments = table(fields.iter().copied());
                if let Err(error) = validate_binding(kind, &key, &arguments) {
                    return error.0;
                }
                matcher.bind(
                    &key,
                    &arguments,
                    &queue(target.parse().expect("a number")),
                    BindingRank::default(),
                );
                String::new()
            }
            ["unbind", target, word, ref fields @ ..] => {
                let target = queue(target.parse().expect("a number"));
                matcher.unbind(
                    &key(word),
                    &table(fields.iter().copied()),
                    &target,
                    BindingRank::default(),
                );
                String::new()
            }
            ["route", word, ref fields @ ..] => {
                let names: Vec<_> =
                    routed(&matcher, &key(word), Some(&table(fields.iter().copied())))
                        .into_iter()
                        .map(|target| match target {
                            Target::Queue(number) => number.to_string(),
                            Target::Exchange(name) => name.to_string(),
                        })
                        .collect();
                format!("{word}: {}", names.join(" ")).trim_end().to_owned()
            }
            _ => panic!("unknown command {command}"),
        }
    });
}

fn routed(matcher: &Matcher, key: &str, headers: Option<&Table>) -> BTreeSet<Target> {
    let mut out = Vec::new();
    let keys = [key];
    let arrival = RoutingInput {
        headers,
        ..RoutingInput::from_routing_keys(&keys)
    };
    matcher.append_matching_targets(&arrival, &mut out);
    out.into_iter().collect()
}

#[test]
fn headers_compare_by_value() {
    let text = |text: &'static str| Value::LongStr(text.into());
    let nested = |value| Value::Table(Table(vec![("b".into(), value)]));
    let check = |wanted: Value, value: Value, agrees: bool| {
        let mut matcher = Matcher::new(Kind::Headers, &Table::new());
        matcher.bind(
            "",
            &Table(vec![("a".into(), wanted.clone())]),
            &queue(1),
            BindingRank::default(),
        );
        let headers = Table(vec![("a".into(), value.clone())]);
        assert_eq!(
            !routed(&matcher, "", Some(&headers)).is_empty(),
            agrees,
            "{wanted:?} and {value:?}"
        );
    };
    check(Value::I32(1), Value::I64(1), true);
    check(Value::I8(-1), Value::I16(-1), true);
    check(Value::U8(255), Value::I8(-1), false);
    check(Value::I32(1), Value::F64(1.0), true);
    check(Value::F32(1.5), Value::F64(1.5), true);
    check(Value::I32(1), Value::Timestamp(1), false);
    check(Value::Timestamp(1), Value::Timestamp(1), true);
    check(Value::I32(1), text("1"), false);
    check(text("s"), Value::ByteArray("s".into()), true);
    check(Value::Bool(true), Value::I32(1), false);
    check(Value::Void, Value::I32(1), true);
    check(Value::I32(1), Value::Void, false);
    check(nested(Value::I32(1)), nested(Value::I32(1)), true);
    check(nested(Value::I32(1)), nested(Value::I64(1)), false);
    check(
        Value::Array(vec![text("x")]),
        Value::Array(vec![text("x")]),
        true,
    );
    check(
        Value::Array(vec![text("x")]),
        Value::Array(vec![text("x"), text("x")]),
        false,
    );
}

#[test]
fn a_message_without_headers_has_empty_headers() {
    let mut matcher = Matcher::new(Kind::Headers, &Table::new());
    matcher.bind("", &Table::new(), &queue(1), BindingRank::default());
    matcher.bind(
        "",
        &table(["x-match=any", "a=1"]),
        &queue(2),
        BindingRank::default(),
    );
    assert_eq!(routed(&matcher, "", None), BTreeSet::from([queue(1)]));
}

/// With these patterns and this key, a simple implementation would try every way to split the key
/// between two `#`.
#[test]
fn long_keys_are_matched_in_reasonable_time() {
    let mut matcher = Matcher::new(Kind::Topic, &Table::new());
    for n in 0..200 {
        matcher.bind(
            &format!("#.a.#.b{n}"),
            &Table::new(),
            &queue(n),
            BindingRank::default(),
        );
        matcher.bind(
            &format!("*.#.a.#.b{n}"),
            &Table::new(),
            &queue(n),
            BindingRank::default(),
        );
    }
    let key = "a.".repeat(127);
    for _ in 0..100 {
        assert!(routed(&matcher, &key, None).is_empty());
    }
}

/// A simple implementation of topic patterns, to compare with.
fn topic_matches(pattern: &[&str], key: &[&str]) -> bool {
    match (pattern.split_first(), key.split_first()) {
        (None, None) => true,
        (None, Some(_)) => false,
        (Some((&"#", rest)), None) => topic_matches(rest, key),
        (Some((&"#", rest)), Some((_, later))) => {
            topic_matches(rest, key) || topic_matches(pattern, later)
        }
        (Some((&"*", rest)), Some((_, later))) => topic_matches(rest, later),
        (Some((word, rest)), Some((first, later))) => word == first && topic_matches(rest, later),
        (Some(_), None) => false,
    }
}

fn split(key: &str) -> Vec<&str> {
    if key.is_empty() {
        Vec::new()
    } else {
        key.split('.').collect()
    }
}

/// A simple implementation of headers bindings, to compare with. Only treats identical values as
/// equal.
fn headers_match(arguments: &Table, headers: &Table) -> bool {
    let mode = match arguments.get("x-match") {
        Some(Value::LongStr(mode)) => String::from_utf8_lossy(mode).into_owned(),
        _ => "all".to_owned(),
    };
    let mut considered = 0;
    let mut agreed = 0;
    for (name, wanted) in arguments.iter() {
        if name == "x-match" || (name.starts_with("x-") && !mode.ends_with("-with-x")) {
            continue;
        }
        considered += 1;
        if headers
            .get(name)
            .is_some_and(|value| *wanted == Value::Void || value == wanted)
        {
            agreed += 1;
        }
    }
    if mode.starts_with("any") {
        agreed > 0
    } else {
        agreed == considered
    }
}

fn words(alphabet: &'static [&'static str]) -> impl Strategy<Value = String> {
    prop::collection::vec(prop::sample::select(alphabet), 0..6).prop_map(|words| words.join("."))
}

fn fields(names: &'static [&'static str]) -> impl Strategy<Value = Table> {
    let value = prop_oneof![Just("1"), Just("2"), Just("x"), Just("?"), Just("true")];
    prop::collection::btree_map(prop::sample::select(names), value, 0..4).prop_map(|fields| {
        table(
            fields
                .iter()
                .map(|(name, value)| format!("{name}={value}"))
                .collect::<Vec<_>>()
                .iter()
                .map(String::as_str),
        )
    })
}

#[derive(Clone, Debug)]
struct Rule {
    key: String,
    arguments: Table,
    target: Target,
}

fn rule() -> impl Strategy<Value = Rule> {
    let modes = [
        None,
        Some("all"),
        Some("any"),
        Some("all-with-x"),
        Some("any-with-x"),
    ];
    let target = prop_oneof![
        (0..6u64).prop_map(GroupId).prop_map(Target::Queue),
        prop::sample::select(vec!["x", "y"]).prop_map(|name| Target::Exchange(name.into()))
    ];
    (
        words(&["a", "b", "", "*", "#"]),
        fields(&["a", "b", "x-c"]),
        prop::sample::select(modes.to_vec()),
        target,
    )
        .prop_filter("as many # as are allowed", |(key, ..)| {
            topic::validate_binding(key).is_ok()
        })
        .prop_map(|(key, mut arguments, mode, target)| {
            if let Some(mode) = mode {
                arguments.insert("x-match", Value::LongStr(mode.into()));
            }
            Rule {
                key,
                arguments,
                target,
            }
        })
}

fn expected(kind: Kind, rules: &[Rule], key: &str, headers: &Table) -> BTreeSet<Target> {
    let matches = |rule: &&Rule| match kind {
        Kind::Direct => rule.key == key,
        Kind::Fanout => true,
        Kind::Topic => topic_matches(&split(&rule.key), &split(key)),
        Kind::Headers => headers_match(&rule.arguments, headers),
        _ => unreachable!("one of several"),
    };
    rules
        .iter()
        .filter(matches)
        .map(|rule| rule.target.clone())
        .collect()
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 400, failure_persistence: None, ..ProptestConfig::default() })]

    /// Compares the matchers with the simple implementations while bindings are added and removed.
    /// Also checks that a copy does not change with the original.
    #[test]
    fn matchers_agree_with_simple_implementations(
        kind in prop::sample::select(vec![Kind::Direct, Kind::Fanout, Kind::Topic, Kind::Headers]),
        rules in prop::collection::vec(rule(), 1..40),
        removed in prop::collection::vec(any::<prop::sample::Index>(), 0..40),
        keys in prop::collection::vec((words(&["a", "b", "", "c"]), fields(&["a", "b", "x-c", "d"])), 1..10),
    ) {
        let mut matcher = Matcher::new(kind, &Table::new());
        for rule in &rules {
            matcher.bind(&rule.key, &rule.arguments, &rule.target, BindingRank::default());
        }
        let older = matcher.clone();
        let whole = rules.clone();
        let mut rules = rules;
        for index in removed {
            if rules.is_empty() {
                break;
            }
            let rule = rules.swap_remove(index.index(rules.len()));
            matcher.unbind(&rule.key, &rule.arguments, &rule.target, BindingRank::default());
        }
        for (key, headers) in &keys {
            prop_assert_eq!(routed(&matcher, key, Some(headers)), expected(kind, &rules, key, headers));
            prop_assert_eq!(routed(&older, key, Some(headers)), expected(kind, &whole, key, headers));
        }
        for rule in &rules {
            matcher.unbind(&rule.key, &rule.arguments, &rule.target, BindingRank::default());
        }
        // A matcher without bindings equals a new one, so nothing was left over.
        prop_assert_eq!(format!("{matcher:?}"), format!("{:?}", Matcher::new(kind, &Table::new())));
    }

    /// Exchanges that select one target always select a bound one. All nodes with the same bindings
    /// select the same target, in whatever order the bindings were created.
    #[test]
    fn all_nodes_select_the_same_target(
        kind in prop::sample::select(vec![Kind::ConsistentHash, Kind::ModulusHash, Kind::Random]),
        bound in prop::collection::btree_set((0..8_u64, 1..4_u32), 1..12),
        gone in prop::collection::btree_set((0..8_u64, 1..4_u32), 0..12),
        keys in prop::collection::vec(".{0,4}", 1..10),
        random_number in any::<u64>(),
    ) {
        let nothing = Table::new();
        let mut matcher = Matcher::new(kind, &nothing);
        let mut in_other_order = Matcher::new(kind, &nothing);
        for (number, weight) in bound.union(&gone) {
            matcher.bind(&weight.to_string(), &nothing, &queue(*number), BindingRank::default());
        }
        for (number, weight) in gone.difference(&bound) {
            matcher.unbind(&weight.to_string(), &nothing, &queue(*number), BindingRank::default());
        }
        for (number, weight) in bound.iter().rev() {
            in_other_order.bind(&weight.to_string(), &nothing, &queue(*number), BindingRank::default());
        }
        for key in &keys {
            let found = |matcher: &Matcher| {
                let mut out = Vec::new();
                matcher.append_matching_targets(&RoutingInput { random_number, ..RoutingInput::from_routing_keys(&[key, "further"]) }, &mut out);
                out
            };
            let out = found(&matcher);
            prop_assert_eq!(out.len(), 1);
            let is_bound = |target: &Target| bound.iter().any(|(number, _)| queue(*number) == *target);
            prop_assert!(is_bound(&out[0]));
            prop_assert_eq!(found(&in_other_order), out);
        }
        for (number, weight) in &bound {
            matcher.unbind(&weight.to_string(), &nothing, &queue(*number), BindingRank::default());
        }
        prop_assert_eq!(format!("{matcher:?}"), format!("{:?}", Matcher::new(kind, &nothing)));
    }
}

#[test]
fn the_hash_uses_the_declared_header_or_property() {
    let found = |arguments: &Table, properties: &crate::types::Properties| {
        let mut matcher = Matcher::new(Kind::ConsistentHash, arguments);
        (0..64).for_each(|number| {
            matcher.bind("1", &Table::new(), &queue(number), BindingRank::default())
        });
        let mut encoded = bytes::BytesMut::new();
        properties.encode(&mut encoded);
        let arrival = RoutingInput {
            headers: properties.headers.as_ref(),
            properties: &encoded.freeze(),
            ..RoutingInput::from_routing_keys(&["a key"])
        };
        let mut out = Vec::new();
        matcher.append_matching_targets(&arrival, &mut out);
        out.remove(0)
    };
    let with = |name: &'static str, value: Value| crate::types::Properties {
        headers: Some(Table(vec![(name.into(), value)])),
        ..Default::default()
    };
    let by_header = table(["hash-header=h"]);
    let seven = found(&by_header, &with("h", Value::I8(7)));
    assert_eq!(found(&by_header, &with("h", Value::I64(7))), seven);
    assert_ne!(found(&by_header, &with("h", Value::I64(8))), seven);
    // Messages without the hashed header all go to the same target.
    assert_eq!(
        found(&by_header, &with("x", Value::I8(7))),
        found(&by_header, &with("x", Value::I8(8)))
    );

    let of = |id: &str, seconds| crate::types::Properties {
        message_id: ShortStr::new(id).ok(),
        correlation_id: ShortStr::new(id).ok(),
        timestamp: Some(seconds),
        ..Default::default()
    };
    for name in ["message_id", "correlation_id", "timestamp"] {
        let arguments = table([format!("hash-property={name}").as_str()]);
        assert_eq!(
            found(&arguments, &of("one", 1)),
            found(&arguments, &of("one", 1))
        );
        assert_ne!(
            found(&arguments, &of("one", 1)),
            found(&arguments, &of("another", 22))
        );
    }
}

/// These patterns are expensive: from each word on, a long key matches them almost to the end.
#[test]
fn an_expensive_search_is_stopped() {
    let mut matcher = Matcher::new(Kind::Topic, &Table::new());
    for at in 0..100 {
        let mut words = vec!["a"; 110];
        words[0] = "#";
        words[at + 1] = "*";
        words[109] = "b";
        matcher.bind(
            &words.join("."),
            &Table::new(),
            &queue(at as u64),
            BindingRank::default(),
        );
    }
    matcher.bind("#", &Table::new(), &queue(1_000), BindingRank::default());
    let work = |keys: &[&str]| {
        let arrival = RoutingInput::from_routing_keys(keys);
        let mut out = Vec::new();
        matcher.append_matching_targets(&arrival, &mut out);
        (
            arrival.cost.is_over_limit(),
            arrival.cost.steps_and_comparisons(),
            out.len(),
        )
    };
    let (is_too_much, steps, _) = work(&[&vec!["a"; 128].join(".")]);
    assert!(is_too_much && steps < 110_000, "{steps}");
    let (is_too_much, steps, found) = work(&["a.a.a.a.a.a.a.b"]);
    assert!(!is_too_much && steps < 1_000 && found == 1, "{steps}");
    let (is_too_much, _, found) = work(&vec!["x"; 100_000]);
    assert!(is_too_much && found < 100_000);
}

/// Parses headers or arguments as [`warren_testkit::cases::table`] does. That function's table is of
/// another build of this crate, so it crosses over as bytes.
pub(crate) fn table<'a>(fields: impl IntoIterator<Item = &'a str>) -> Table {
    let encoded = warren_testkit::cases::table(fields).to_bytes();
    Table::decode(&encoded).expect("it was just encoded")
}

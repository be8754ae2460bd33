use bytes::BytesMut;
use proptest::prelude::*;

use super::*;
use crate::amqp10::Writer;

const NOW_MS: u64 = 1_800_000_000_000;

/// Writes the values of `name=type:value ...`, with the names as keys of this kind of section or
/// filter.
fn put_entries(out: &mut Writer<'_>, kind: &str, entries: &str) {
    for (name, value) in entries.split(' ').filter_map(|entry| entry.split_once('=')) {
        match kind {
            "properties" => out.put(Value::Symbol(name)),
            "application" => out.put(name),
            _ => {}
        }
        match value.split_once(':').unwrap_or((value, "")) {
            ("null", _) => out.put(Value::Null),
            ("true" | "false", _) => out.put(value == "true"),
            ("uint", text) => out.put(Value::U32(text.parse().expect("a number"))),
            ("ulong", text) => out.put(Value::U64(text.parse().expect("a number"))),
            ("long", text) => out.put(Value::I64(text.parse().expect("a number"))),
            ("double", text) => out.put(Value::F64(text.parse().expect("a number"))),
            ("timestamp", text) => out.put(Value::Timestamp(text.parse().expect("a number"))),
            ("string", text) => out.put(text),
            ("symbol", text) => out.put(Value::Symbol(text)),
            ("binary", text) => out.put(text.as_bytes()),
            ("hex", text) => {
                let byte = |at| u8::from_str_radix(&text[at..at + 2], 16).expect("a number");
                out.put(Value::from_trusted(
                    &(0..text.len()).step_by(2).map(byte).collect::<Vec<_>>(),
                ));
            }
            _ => panic!("{value} has an unknown type"),
        }
    }
}

fn filter(kind: &str, text: &str) -> BytesMut {
    let mut encoded = BytesMut::from(&[0][..]);
    let mut out = Writer::new(&mut encoded);
    if kind == "sql" {
        out.put(0x120u64);
        out.put(text);
    } else {
        out.put(if kind == "properties" {
            0x173u64
        } else {
            0x174
        });
        out.map(|map| put_entries(map, kind, text));
    }
    encoded
}

/// Whether the message with these kinds of sections and their entries matches, and at what cost.
fn evaluate(filters: &[u8], given: &[(&str, &str)]) -> (bool, usize) {
    let entries = |kind| {
        given
            .iter()
            .filter(move |line| line.0 == kind)
            .map(|line| line.1)
    };
    let message = Writer::write_to_new_buffer(|out| {
        out.put_descriptor(0x73)
            .list(|list| entries("properties").for_each(|text| put_entries(list, "", text)));
        out.put_descriptor(0x74).map(|map| {
            entries("application").for_each(|text| put_entries(map, "application", text));
        });
        out.put_descriptor(0x77).put(Value::Null);
    });
    let priority = entries("priority")
        .next()
        .map(|text| text.parse().expect("a number"));
    let sections = Sections::read(&message).expect("it is valid");
    let mut cost = 0;
    let is_match = FilterExpressions::parse(filters)
        .expect("it is valid")
        .matches(&sections, priority, NOW_MS, &mut cost);
    (is_match, cost)
}

fn result(kind: &str, text: &str, given: &[(&str, &str)]) -> &'static str {
    let encoded = filter(kind, text);
    assert_eq!(is_sql(Value::from_trusted(&encoded)), kind == "sql");
    if !is_valid(Value::from_trusted(&encoded)) {
        "invalid"
    } else if evaluate(&encoded, given).0 {
        "true"
    } else if kind != "sql" || evaluate(&filter(kind, &format!("NOT ({text})")), given).0 {
        "false"
    } else {
        "unknown"
    }
}

#[test]
fn cases() {
    let lines = include_str!("cases.txt")
        .lines()
        .filter(|line| !line.is_empty() && !line.starts_with('#'));
    let lines: Vec<_> = lines.map(|line| line.replace('␊', "\n")).collect();
    let mut given = Vec::new();
    let mut wrong = Vec::new();
    for line in &lines {
        let (expected, rest) = line.split_at(8);
        let (kind, text) = rest.split_once(' ').unwrap_or((rest, ""));
        match expected.trim() {
            "given" => given.push((kind, text)),
            expected if expected != result(kind, text, &given) => wrong.push(line),
            _ => {}
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn a_message_must_match_every_filter() {
    let both = [
        filter("properties", "message-id=ulong:1"),
        filter("application", "a=true"),
    ]
    .concat();
    let matches = |id, entry| evaluate(&both, &[("properties", id), ("application", entry)]).0;
    assert!(matches("id=ulong:1", "a=true"));
    assert!(!matches("id=ulong:2", "a=true"));
    assert!(!matches("id=ulong:1", "a=false"));
}

#[test]
fn filters_have_a_limited_size() {
    for (more, expected) in [(0, "true"), (1, "invalid")] {
        for (kind, text) in [
            ("application", "a=true ".repeat(16 + more)),
            ("sql", format!("a<>'{}'", "é".repeat(4_091 + more))),
            ("sql", format!("{}FALSE", "NOT ".repeat(199 + more))),
            (
                "sql",
                format!("{}a{}", "(".repeat(99 + more), ")".repeat(99 + more)),
            ),
        ] {
            assert_eq!(
                result(kind, &text, &[("application", "a=true")]),
                expected,
                "{text}"
            );
        }
    }
    assert_eq!(result("sql", &"(".repeat(200), &[]), "invalid");
}

#[test]
fn a_message_that_costs_too_much_does_not_match() {
    let entry = format!("a=string:{}", "a".repeat(100_000));
    let given = [("application", entry.as_str())];
    assert!(evaluate(&filter("sql", "a NOT LIKE '%b'"), &given).0);
    for filters in [
        filter("sql", &format!("a NOT LIKE '%{}b'", "a".repeat(4_000))).to_vec(),
        filter("application", "a=null").repeat(1_000),
    ] {
        let (is_match, cost) = evaluate(&filters, &given);
        assert!(
            !is_match && (EVALUATION_COST_MAX..EVALUATION_COST_MAX + entry.len()).contains(&cost),
            "{cost}"
        );
    }
}

proptest! {
    #[test]
    fn no_text_causes_a_panic(
        text in r#"(([aé0-9E.'"\[\]()]{1,3}|0x|a|-170141183460469231731687303715884105727)([-+*/%=<,]| (NOT|IN|LIKE) )?){0,5}"#
    ) {
        result("sql", &text, &[("application", "a=long:-1")]);
    }
}

//! Reading streams: offsets and filters.

use super::*;

const OFFSET: &str = "rabbitmq:stream-offset-spec";
const VALUES: &str = "rabbitmq:stream-filter";
const PROPERTIES: &str = "amqp:properties-filter";
const APPLICATION: &str = "amqp:application-properties-filter";

/// An entry of a source's filter set.
fn filter(descriptor: &str, value: impl Into<Value>) -> (Value, Value) {
    (symbol(descriptor), described(symbol(descriptor), value))
}

fn sql(text: &str) -> (Value, Value) {
    (symbol("sql-filter"), described(0x120u64, text))
}

fn attach(client: &mut Client, stream: &str, filters: &[(Value, Value)]) -> (u32, Value) {
    let source = of!(source: address = stream, filter = Value::map(filters.into()));
    client.attach(from(Null).with(of!(attach: source = source)))
}

/// Asserts that the filters are in force, and pass the messages whose bodies are the characters of
/// `expected`.
#[track_caller]
fn check(client: &mut Client, stream: &str, filters: &[(Value, Value)], expected: &str) {
    let (link, answer) = attach(client, stream, filters);
    assert_eq!(answer["source"]["filter"], Value::map(filters.into()));
    let mut got = Vec::from_iter(expected.chars().map(|_| client.take(link)));
    got.extend(client.drain(link, 9));
    assert_eq!(texts(&got).concat(), expected, "{filters:?}");
    client.detach(link);
}

#[test]
fn a_reader_starts_at_its_offset_and_no_outcome_changes_the_stream() {
    let (mut stage, mut client) = begin();
    let stream = stage.queue("stream");
    client.fill(&stream, &["0", "1", "2"]);
    let (link, answer) = attach(&mut client, &stream, &[filter(OFFSET, "first")]);
    answer.has(of!(attach: source = of!(source: distribution_mode = symbol("copy")),
        offered_capabilities = Array(vec![symbol("AMQP_FILTEX_PROP_V1_0"), symbol("AMQP_FILTEX_SQL_V1_0")])));
    for (offset, outcome) in (0i64..).zip([of!(released), of!(rejected), of!(modified)]) {
        let got = client.take(link);
        got.annotations["x-stream-offset"].has(offset);
        client.settle(&got, outcome);
    }
    for (offset, expected) in [
        (symbol("first"), "012"),
        ("last".into(), "2"),
        ("next".into(), ""),
        ("1h".into(), "012"),
        (1u64.into(), "12"),
        (2i32.into(), "2"),
        (Timestamp(now_ms() - 600_000), "012"),
        (Timestamp(now_ms() + 600_000), ""),
    ] {
        check(&mut client, &stream, &[filter(OFFSET, offset)], expected);
    }
    let (link, _) = client.attach(from(&stream).with(of!(attach: snd_settle_mode = 1u8)));
    client.fill(&stream, &["3"]);
    client.take(link).body.has(binary("3"));
}

#[test]
fn filters_choose_messages_and_the_others_cost_no_credit() {
    let (mut stage, mut client) = begin();
    let stream = stage.queue("stream");
    let sender = client.sender(&stream);
    for (number, subject) in (0..).zip(["apple", "apricot", "&grape"]) {
        let value = annotations(map! { symbol("x-stream-filter-value") => subject });
        let properties = of!(properties: subject = subject, group_id = "fruit");
        let numbered = application(map! { "n" => number });
        client.publish(
            sender,
            &[value, properties, numbered, data(number.to_string())],
        );
    }
    let old = amqp::wire::Properties {
        app_id: Some("old".into()),
        priority: Some(9),
        headers: Some(Table::from([("colour", "red")])),
        ..Default::default()
    };
    stage.old.confirm(1);
    stage.old.publish(1, "", name(&stream), &old, b"3");
    stage.old.confirmed(1);
    let subject = |text: &str| filter(PROPERTIES, map! { symbol("subject") => text });
    let unfiltered = filter("rabbitmq:stream-match-unfiltered", true);
    for (mut filters, expected) in [
        (
            vec![filter(VALUES, List(vec!["apple".into(), "&grape".into()]))],
            "02",
        ),
        (vec![filter(VALUES, "apricot"), unfiltered], "13"),
        (vec![subject("apple")], "0"),
        (vec![subject("&p:ap")], "01"),
        (vec![subject("&s:e")], "02"),
        (vec![subject("&&grape")], "2"),
        (
            vec![subject("&p:ap"), filter(APPLICATION, map! { "n" => 1 })],
            "1",
        ),
        (
            vec![filter(PROPERTIES, map! { symbol("group-id") => "old" })],
            "3",
        ),
        (vec![filter(APPLICATION, map! { "n" => Null })], "012"),
        (
            vec![filter(APPLICATION, map! { "n" => 1, "colour" => "red" })],
            "",
        ),
        (
            vec![(
                symbol("any"),
                described(0x174u64, map! { "colour" => "red" }),
            )],
            "3",
        ),
        (
            vec![sql("n + 1 > 1 AND p.subject LIKE 'ap%' OR h.priority = 9")],
            "13",
        ),
        (vec![sql("NOT n IN (0, 1)")], "2"),
    ] {
        filters.push(filter(OFFSET, "first"));
        check(&mut client, &stream, &filters, expected);
    }
}

#[test]
fn a_filter_that_is_not_in_force_is_left_out_of_the_attach() {
    let (mut stage, mut client) = begin();
    let stream = stage.queue("stream");
    let many = Value::map((0..17).map(|key| (key.to_string().into(), Null)).collect());
    for bad in [
        filter("unknown", 1),
        filter(PROPERTIES, map! { symbol("unknown") => 1 }),
        filter(APPLICATION, many),
        sql("n = "),
    ] {
        let (_, answer) = attach(&mut client, &stream, &[bad, filter(OFFSET, "first")]);
        assert_eq!(
            answer["source"]["filter"],
            Value::map(vec![filter(OFFSET, "first")])
        );
    }
}

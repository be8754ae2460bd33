use bytes::Bytes;
use warren_model::types::ShortStr;
use warren_model::types::table::{Table, Value as Field};

use super::*;

#[test]
fn requests_round_trip_through_json() {
    let cases = [
        (Request::new("ping"), r#"["ping",{}]"#),
        (
            Request::new("list_queues")
                .with("vhost", "/")
                .with("columns", ["name"]),
            r#"["list_queues",{"vhost":"/","columns":["name"]}]"#,
        ),
        (
            Request::new("delete_queue").with("if_unused", true),
            r#"["delete_queue",{"if_unused":true}]"#,
        ),
    ];
    for (request, text) in cases {
        assert_eq!(request.encode(), text);
        assert_eq!(Request::decode(text), Ok(request));
    }
    for text in [r#""eval""#, "17"] {
        assert_eq!(
            Request::decode(text).map_err(|failure| failure.kind),
            Err(Cause::Usage)
        );
    }
}

#[test]
fn rows_of_another_version_are_read() {
    let row: MemberRow =
        serde_json::from_str(r#"{"name":"q","added_later":[1]}"#).expect("compatible");
    assert_eq!(
        row,
        MemberRow {
            name: "q".into(),
            ..MemberRow::default()
        }
    );
}

#[test]
fn columns_have_rabbitmqctls_names() {
    let columns: Vec<String> = listed::QUEUES.split(' ').map(str::to_owned).collect();
    for name in [
        "name",
        "type",
        "messages",
        "messages_ready",
        "messages_unacknowledged",
        "policy",
        "leader",
        "online",
    ] {
        assert!(columns.iter().any(|column| column == name), "{name}");
    }
    // All of rabbitmqctl's columns.
    let all = "arguments auto_delete consumer_capacity consumer_utilisation consumers disk_reads disk_writes durable \
        effective_policy_definition exclusive exclusive_consumer_pid exclusive_consumer_tag head_message_timestamp leader \
        members memory message_bytes message_bytes_persistent message_bytes_ram message_bytes_ready \
        message_bytes_unacknowledged messages messages_persistent messages_ram messages_ready messages_ready_ram \
        messages_unacknowledged messages_unacknowledged_ram name online operator_policy owner_pid pid policy state type";
    for name in all.split_whitespace() {
        assert!(columns.iter().any(|column| column == name), "{name}");
    }
}

#[test]
fn arguments_keep_their_types() {
    let name = |text| ShortStr::new(text).expect("short");
    let table = Table(vec![
        (name("x-max-length"), Field::I32(5)),
        (
            name("x-queue-type"),
            Field::LongStr(Bytes::from_static(b"quorum")),
        ),
        (
            name("t"),
            Field::Table(Table(vec![(
                name("a"),
                Field::Array(vec![Field::Bool(true), Field::Void]),
            )])),
        ),
        (name("b"), Field::ByteArray(Bytes::from_static(b"\xff"))),
    ]);
    assert_eq!(
        serde_json::to_string(&Arguments::from(&table)).expect("plain data"),
        concat!(
            r#"[["x-max-length","signedint",5],["x-queue-type","longstr","quorum"],"#,
            r#"["t","table",[["a","array",[["bool",true],["void",null]]]]],["b","binary","#,
            "\"\u{fffd}\"]]"
        )
    );
}

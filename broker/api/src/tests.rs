use bytes::Bytes;
use warren_model::types::ShortStr;
use warren_model::types::table::{Table, Value as Field};

use super::call::Call;
use super::*;

#[test]
fn calls_round_trip_through_json() {
    for text in [
        r#"["ping",{}]"#,
        r#"["list_queues",{"vhost":"/","columns":["name"]}]"#,
        r#"["delete_queue",{"if_unused":true}]"#,
    ] {
        assert_eq!(Call::decode(text).expect(text).encode(), text);
    }
    for text in [r#""eval""#, "17"] {
        assert_eq!(
            Call::decode(text).map_err(|failure| failure.kind),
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

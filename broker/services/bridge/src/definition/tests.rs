use serde_json::json;

use super::*;

fn faults_of(component: &str, value: &Value) -> Vec<String> {
    let parameter = Parameter {
        vhost: "v".into(),
        component: component.to_owned(),
        name: "n".to_owned(),
        value: value.to_string(),
        ..Parameter::default()
    };
    validation_errors(&parameter).expect("the component is known")
}

#[test]
fn each_fault_of_a_shovel_has_a_line() {
    for (key, value, expected) in [
        (
            "foo",
            json!(1),
            r#"Unrecognised terms [{<<"foo">>,1}] in n"#,
        ),
        (
            "prefetch-count",
            json!("1"),
            r#"prefetch-count should be a number, actually was <<"1">>"#,
        ),
        (
            "src-predeclared",
            json!(null),
            "src-predeclared should be boolean, actually was null",
        ),
        (
            "src-exchange",
            json!("e"),
            "Cannot specify 'src-exchange' and 'src-queue'",
        ),
        (
            "src-uri",
            json!("amqp://u:secret@h:x"),
            r#""amqp://h:x" not a valid URI: the port is not a number up to 65535"#,
        ),
        (
            "src-uri",
            json!("amqp://h?heartbeat=x"),
            r#""amqp://h" not a valid URI: heartbeat is not a number in its range"#,
        ),
        (
            "src-uri",
            json!("amqp://u:12/secret@h?frame_max=x"),
            r#""amqp://u" not a valid URI: frame_max is not a number in its range"#,
        ),
        (
            "src-uri",
            json!(vec!["amqp://"; 65]),
            "src-uri has more than 64 URIs",
        ),
        (
            "uri",
            json!("amqp://u:secret@h"),
            r#"Unrecognised terms [{<<"uri">>,<<"amqp://h">>}] in n"#,
        ),
        (
            "publish-properties",
            json!({"headers": []}),
            r#"Unrecognised terms [{<<"headers">>,[]}] in publish-properties"#,
        ),
    ] {
        let mut shovel = json!({"src-uri": "amqp://", "dest-uri": ["amqp://"], "src-queue": "q", "src-queue-args": []});
        assert_eq!(faults_of(SHOVEL_COMPONENT, &shovel), [""; 0]);
        shovel[key] = value;
        assert_eq!(faults_of(SHOVEL_COMPONENT, &shovel), [expected]);
    }
}

#[test]
fn a_set_cannot_override_the_uri() {
    let set = json!([{"upstream": "a", "max-hops": 2}, {"uri": "amqp://h"}]);
    let expected = [
        r#"Key "upstream" not found in n"#,
        r#"Unrecognised terms [{<<"uri">>,<<"amqp://h">>}] in n"#,
    ];
    assert_eq!(faults_of(UPSTREAM_SET_COMPONENT, &set), expected);
}

#[test]
fn secrets_are_removed_from_every_uri() {
    let value = json!({"src-uri": ["amqp://u:p@h/v?password=p", "amqp://u:p/q?@h"], "dest-uri": "amqps://u:p@[::1]:1"});
    let expected = json!({"src-uri": ["amqp://h/v", "amqp://"], "dest-uri": "amqps://[::1]:1"});
    assert_eq!(without_secrets(value), expected);
}

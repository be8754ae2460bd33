//! The commands that declare, bind, publish and replay.

use serde_json::json;

use super::{check, parse};

fn words(line: &str) -> Vec<&str> {
    line.split(' ').chain(["--user=ann"]).collect()
}

#[test]
fn options_become_the_body_of_the_http_request() {
    for (line, body) in [
        (
            "declare_queue n --transient",
            json!({"durable": false, "arguments": {}}),
        ),
        (
            r#"delete_binding n q --routing-key=-k --arguments={"a":1}"#,
            json!({"routing_key": "-k", "arguments": {"a": 1}}),
        ),
        (
            "replay_messages n --to-origin --per-second=5",
            json!({"to": "origin", "per_second": 5}),
        ),
        (
            "replay_messages n --to-queue=q",
            json!({"to": "queue", "queue": "q"}),
        ),
        (
            "replay_messages n --discard --digests=a,b",
            json!({"to": "nowhere", "digests": "a,b"}),
        ),
    ] {
        let invocation = parse(&words(line), &[]).expect("the line is valid");
        let named = if line.contains("binding") {
            "source"
        } else {
            "queue"
        };
        assert_eq!(invocation.call().name, "act", "{line}");
        assert_eq!(invocation.sent("user"), "ann", "{line}");
        assert_eq!(invocation.sent(named), "n", "{line}");
        assert_eq!(*invocation.sent("body"), body.to_string(), "{line}");
    }
}

#[test]
fn a_replay_needs_exactly_one_target_and_prints_its_id() {
    for line in [
        "replay_messages n",
        "replay_messages n --to-origin --discard",
    ] {
        let exit = parse(&words(line), &[]).expect_err("the line is invalid");
        assert_eq!(exit.status, 64, "{line}");
    }
    check(
        &words("-s replay_messages n --discard"),
        &json!([{"id": 7}]),
        "7\n",
    );
}

//! An operator moves, discards and reschedules chosen messages, and no other message notices.

use serde_json::json;
use warren_tests::amqp::Client;
use warren_tests::amqp::method::{BasicReject, ChannelClose, ExchangeDeclare, QueueDeclare};
use warren_tests::amqp::shorthand::{ack, consume, delete};
use warren_tests::amqp::wire::{Properties, Table, Value};

use super::tenants::begin;
use super::{ask, base64, send, until};
use crate::case::{
    Case, attempt_ctl, bind, counts, ctl, ctl_refused, drain, durable, exchange, fill, until_ready,
    with,
};

/// Publishes the bodies `{"n":0}`, `{"n":1}` and so on.
fn fill_numbered(client: &mut Client, queue: &str, count: u32) {
    let bodies = numbered(0..count);
    fill(
        client,
        queue,
        &Vec::from_iter(bodies.iter().map(String::as_str)),
    );
}

fn numbered(numbers: impl IntoIterator<Item = u32>) -> Vec<String> {
    numbers
        .into_iter()
        .map(|n| json!({ "n": n }).to_string())
        .collect()
}

/// Takes the next message, and returns its delivery tag.
pub(super) fn hold(client: &mut Client, queue: &str) -> u64 {
    client
        .get(1, queue, false)
        .expect("a message is ready")
        .0
        .tag
}

pub(super) fn reject(client: &mut Client, delivery_tag: u64, requeue: bool) {
    let rejection = BasicReject {
        delivery_tag,
        requeue,
    };
    client.send(1, &rejection);
}

pub(super) fn dead_letters_to(queue: &str) -> Table {
    Table::from([
        ("x-dead-letter-exchange", ""),
        ("x-dead-letter-routing-key", queue),
    ])
}

#[track_caller]
pub(super) fn assert_says(output: &str, expected: &str) {
    assert!(output.contains(expected), "{output}");
}

#[test]
fn only_the_selected_messages_change() {
    let case = Case::new();
    let Some((mut client, vhost)) = begin(&case) else {
        return;
    };
    client.call(1, &with("jobs", "quorum", Table::default()));
    client.call(1, &durable("parked"));
    // More than one command can name.
    fill_numbered(&mut client, "jobs", 2_500);

    let moving =
        format!("move_messages -p {vhost} jobs --where 'body.n % 2 = 1' --to-queue parked");
    assert_says(&ctl(&format!("{moving} --dry-run")), "1250 would be moved");
    assert_says(&ctl(&moving), "1250 moved, of 2500 scanned");
    assert_says(&ctl(&moving), "0 moved");
    let discarding = format!("discard_messages -p {vhost} jobs --where 'body.n >= 6'");
    assert_says(&ctl(&discarding), "1247 discarded");

    for expected in numbered([0, 2, 4]) {
        let (delivery, _) = client.get(1, "jobs", true).expect("it has stayed");
        assert_eq!((delivery.text(), delivery.redelivered), (expected, false));
    }
    assert_eq!(
        drain(&mut client, 1, "parked"),
        numbered((1..2_500).step_by(2))
    );
    until(&format!("/queues/{vhost}/jobs"), "its balance", |queue| {
        queue["balance"]["gone"] == json!({"acknowledged": 3, "moved": 1250, "discarded": 1247})
    });
}

#[test]
fn destruction_is_deliberate() {
    let case = Case::new();
    let Some((mut client, vhost)) = begin(&case) else {
        return;
    };
    client.call(1, &durable("jobs"));
    fill(&mut client, "jobs", &["order 4711", "order 14711"]);

    for selection in [
        "",
        "--where ''",
        "--where 'body.n ='",
        "--where 'body.n = 1' --all",
    ] {
        ctl_refused(&format!("discard_messages -p {vhost} jobs {selection}"));
    }
    let replay = format!("replay_messages -p {vhost} jobs --user guest --discard");
    ctl_refused(&format!("{replay} --search ''"));
    assert_says(
        &ctl(&format!("{replay} --search 4711 --dry-run")),
        "1 would be discarded",
    );

    let path = format!("/warren/queues/{vhost}/jobs/messages/discard");
    for body in ["{}", r#"{"where":""}"#, r#"{"all":true,"dryrun":true}"#] {
        assert_eq!(ask("POST", &path, body).status, 400, "{body}");
    }
    let misplaced = ask("POST", &format!("{path}?dry_run=true"), r#"{"all":true}"#);
    assert_eq!(misplaced.status, 400, "{misplaced:?}");
    assert_eq!(counts(&mut client, 1, "jobs"), (2, 0));

    let both = format!("discard_messages -p {vhost} jobs --where 'age < 0' --where 'age >= 0'");
    assert_says(&ctl(&both), "0 discarded");

    assert_eq!(ask("POST", &path, r#"{"all":true}"#).json()["done"], 2);
    assert_eq!(counts(&mut client, 1, "jobs"), (0, 0));
}

#[test]
fn a_command_ends_with_its_tool() {
    let case = Case::new();
    let Some((mut client, vhost)) = begin(&case) else {
        return;
    };
    client.call(1, &durable("jobs"));
    fill_numbered(&mut client, "jobs", 1_000);

    ctl_refused(&format!(
        "discard_messages -p {vhost} jobs --all --per-second 1 --timeout 5"
    ));
    let trail = ctl(&format!(
        "list_events --in-vhost {vhost} --operation discard_messages"
    ));
    assert_says(&trail, "begun");
    until("/warren/replays", "the discard has stopped", |rows| {
        let rows = rows.as_array().expect("a list");
        rows.iter()
            .any(|row| row["vhost"] == *vhost && row["state"] == "stopped")
    });
}

#[test]
fn what_a_target_does_not_take_stays_at_its_place() {
    let case = Case::new();
    let Some((mut client, vhost)) = begin(&case) else {
        return;
    };
    client.call(1, &with("jobs", "quorum", Table::default()));
    // This queue would make room by dropping its oldest messages.
    client.call(
        1,
        &with(
            "short",
            "quorum",
            Table::from([("x-max-length", Value::I32(2))]),
        ),
    );
    fill_numbered(&mut client, "jobs", 8);

    let moving = format!("move_messages -p {vhost} jobs --where 'body.n % 2 = 1'");
    ctl_refused(&format!("{moving} --to-queue absent"));
    let (status, output) = attempt_ctl(&format!("{moving} --to-queue short"));
    assert_ne!(status, 0, "{output}");
    assert_says(&output, "2 moved");
    assert_says(&output, "2 stay");

    assert_eq!(drain(&mut client, 1, "short"), numbered([1, 3]));
    assert_eq!(drain(&mut client, 1, "jobs"), numbered([0, 2, 4, 5, 6, 7]));
}

#[test]
fn a_dead_letter_returns_to_the_queue_in_which_it_has_last_failed() {
    let case = Case::new();
    let Some((mut client, vhost)) = begin(&case) else {
        return;
    };
    let mut delaying = dead_letters_to("work");
    delaying.0.push(("x-message-ttl".into(), Value::I32(1)));
    client.call(1, &durable("dead"));
    client.call(1, &with("work", "quorum", dead_letters_to("dead")));
    client.call(1, &with("delay", "quorum", delaying));
    fill(&mut client, "delay", &["job"]);
    until_ready(&mut client, 1, "work", 1);
    client.call(1, &delete("delay"));

    let tag = hold(&mut client, "work");
    reject(&mut client, tag, false);
    until_ready(&mut client, 1, "dead", 1);
    ctl(&format!("move_messages -p {vhost} dead --all --to-origin"));
    assert_eq!(drain(&mut client, 1, "work"), ["job"]);
}

#[test]
fn a_held_message_is_taken_when_it_comes_back() {
    let case = Case::new();
    let Some((mut client, vhost)) = begin(&case) else {
        return;
    };
    client.call(1, &with("jobs", "quorum", Table::default()));
    client.call(1, &durable("parked"));
    fill_numbered(&mut client, "jobs", 3);
    let [acknowledged, returned, spared] = [(); 3].map(|()| hold(&mut client, "jobs"));

    let moving = format!("move_messages -p {vhost} jobs --all --to-queue parked");
    assert_says(&ctl(&moving), "3 pending");
    let cancelling = format!("cancel_pending_actions -p {vhost} jobs --where 'body.n = 2'");
    assert_says(&ctl(&cancelling), "1 kept");

    client.send(1, &ack(acknowledged));
    reject(&mut client, returned, true);
    reject(&mut client, spared, true);
    until_ready(&mut client, 1, "parked", 1);
    assert_eq!(drain(&mut client, 1, "parked"), numbered([1]));
    assert_eq!(drain(&mut client, 1, "jobs"), numbered([2]));
}

#[test]
fn a_pending_move_waits_for_room_in_its_target() {
    let case = Case::new();
    let Some((mut client, vhost)) = begin(&case) else {
        return;
    };
    client.call(1, &with("jobs", "quorum", Table::default()));
    let one_message = Table::from([("x-max-length", Value::I32(1))]);
    client.call(1, &with("parked", "classic", one_message));
    fill(&mut client, "parked", &["in the way"]);
    fill(&mut client, "jobs", &["job"]);
    let tag = hold(&mut client, "jobs");

    let moving = format!("move_messages -p {vhost} jobs --all --to-queue parked");
    assert_says(&ctl(&moving), "1 pending");
    reject(&mut client, tag, false);
    let listing = format!("/warren/queues/{vhost}/jobs/messages");
    until(&listing, "the message waits", |page| {
        let row = &page["messages"][0];
        row["state"] == "delayed" && row["pending_target"] == "parked"
    });
    let findings = format!("/warren/queues/{vhost}/jobs/findings");
    until(&findings, "the diagnosis complains", |findings| {
        findings.to_string().contains("full or missing")
    });
    assert!(client.get(1, "jobs", true).is_none());

    // A deletion begins the move at once, which saves this test the wait for the next attempt.
    assert_eq!(drain(&mut client, 1, "parked"), ["in the way"]);
    client.call(1, &delete("jobs"));
    until_ready(&mut client, 1, "parked", 1);
}

#[test]
fn a_moved_message_outlives_the_deletion_of_its_queue() {
    let case = Case::new();
    let Some((mut client, vhost)) = begin(&case) else {
        return;
    };
    let jobs = QueueDeclare {
        auto_delete: true,
        ..durable("jobs")
    };
    client.call(1, &jobs);
    client.call(1, &durable("parked"));
    fill_numbered(&mut client, "jobs", 3);
    let worker = client.channel();
    client.call(worker, &consume("jobs", "worker"));
    for _ in 0..3 {
        client.delivery(worker);
    }

    let moving = format!("move_messages -p {vhost} jobs --all --to-queue parked");
    assert_says(&ctl(&moving), "3 pending");
    // One command of the queue takes the messages back, begins their move, and deletes the queue.
    client.call(worker, &ChannelClose::default());
    until_ready(&mut client, 1, "parked", 3);
    assert_eq!(drain(&mut client, 1, "parked"), numbered(0..3));
}

#[test]
fn scheduled_messages_are_cancelled_moved_and_made_due() {
    let case = Case::new();
    let Some((mut client, vhost)) = begin(&case) else {
        return;
    };
    let delayed = ExchangeDeclare {
        arguments: Table::from([("x-delayed-type", "fanout")]),
        ..exchange("later", "x-delayed-message")
    };
    client.call(1, &delayed);
    client.call(1, &durable("due"));
    client.call(1, &durable("parked"));
    client.call(1, &bind("due", "later", ""));
    let in_an_hour = Properties {
        headers: Some(Table::from([("x-delay", Value::I32(3_600_000))])),
        ..Properties::persistent()
    };
    client.confirm(1);
    for body in numbered(0..4) {
        client.publish(1, "later", "", &in_an_hour, body.as_bytes());
    }
    client.confirmed(1);

    let of = |n: u32| format!("-p {vhost} --exchange later --where 'body.n = {n}'");
    ctl(&format!("discard_messages {}", of(0)));
    ctl(&format!("move_messages {} --to-queue parked", of(1)));
    ctl(&format!("reschedule_messages {} --in-seconds 1", of(2)));
    until_ready(&mut client, 1, "due", 1);
    let rest = format!("reschedule_messages -p {vhost} --exchange later --all --now");
    assert_says(&ctl(&rest), "1 rescheduled");
    until_ready(&mut client, 1, "due", 2);
    assert_eq!(drain(&mut client, 1, "due"), numbered([2, 3]));
    assert_eq!(drain(&mut client, 1, "parked"), numbered([1]));
}

#[test]
fn a_retry_is_made_due() {
    let case = Case::new();
    let Some((mut client, vhost)) = begin(&case) else {
        return;
    };
    let retrying = Table::from([
        ("x-delayed-retry-type", "all".into()),
        ("x-delayed-retry-min", Value::I32(3_600_000)),
    ]);
    client.call(1, &with("jobs", "quorum", retrying));
    fill_numbered(&mut client, "jobs", 2);
    let tag = hold(&mut client, "jobs");
    reject(&mut client, tag, true);
    assert_eq!(counts(&mut client, 1, "jobs"), (1, 0));

    assert_says(
        &ctl(&format!("reschedule_messages -p {vhost} jobs --all --now")),
        "1 rescheduled",
    );
    assert_eq!(drain(&mut client, 1, "jobs"), numbered([0, 1]));
}

#[test]
fn a_move_needs_the_permissions_for_its_source_and_for_each_target() {
    let case = Case::new();
    let Some((mut client, vhost)) = begin(&case) else {
        return;
    };
    client.call(1, &durable("open"));
    client.call(1, &durable("dead"));
    client.call(1, &with("closed", "quorum", dead_letters_to("dead")));
    fill(&mut client, "closed", &["job"]);
    let tag = hold(&mut client, "closed");
    reject(&mut client, tag, false);
    until_ready(&mut client, 1, "dead", 1);

    ctl(&format!("set_user_tags {vhost} management"));
    ctl(&format!(
        "set_permissions -p {vhost} {vhost} '' '^open$' '^dead$'"
    ));
    let login = format!(
        "authorization: Basic {}\r\n",
        base64(&format!("{vhost}:secret"))
    );
    for (path, body, status) in [
        ("closed/messages/discard", json!({"all": true}), 401),
        (
            "dead/messages/move",
            json!({"all": true, "to_queue": "closed"}),
            401,
        ),
        (
            "dead/messages/move",
            json!({"all": true, "to_origin": true}),
            409,
        ),
        (
            "dead/messages/move",
            json!({"all": true, "to_queue": "open"}),
            200,
        ),
    ] {
        let path = format!("/api/warren/queues/{vhost}/{path}");
        let response = send("POST", &path, &login, &body.to_string());
        assert_eq!(response.status, status, "{body}: {response:?}");
    }
}

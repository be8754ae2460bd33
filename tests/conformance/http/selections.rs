//! Operators and applications list and count messages by a filter, and that changes nothing.

use serde_json::{Value, json};
use warren_tests::amqp::Client;
use warren_tests::amqp::method::{BasicReject, ExchangeDeclare};
use warren_tests::amqp::wire::{self, Properties, Table};

use super::{ask, get, has, lacks_tenant_rules};
use crate::case::{
    Account, Case, attempt_ctl, consume, ctl, durable, exchange, exclusive, fill, prefetch, quorum,
    until_ready, with,
};

const HOUR_MS: i32 = 3_600_000;

/// A virtual host of its own, in which `guest` may read everything, and a client with the confirmed
/// channel 1.
struct Scene {
    vhost: String,
    client: Client,
    _account: Account,
}

impl Scene {
    /// Returns `None` for RabbitMQ.
    fn new(case: &Case) -> Option<Self> {
        if lacks_tenant_rules() {
            return None;
        }
        let account = Account::new(case);
        let vhost = account.name.clone();
        ctl(&format!("set_permissions -p {vhost} guest '' '' '.*'"));
        let mut client = account.login(0).connect();
        assert_eq!(client.channel(), 1);
        client.confirm(1);
        Some(Self {
            vhost,
            client,
            _account: account,
        })
    }

    /// The rows that a command prints.
    #[track_caller]
    fn rows(&self, command: &str) -> Value {
        let text = ctl(&format!("-p {} --formatter json {command}", self.vhost));
        serde_json::from_str(&text).unwrap_or_else(|error| panic!("{error}: {text}"))
    }

    #[track_caller]
    fn check(&self, command: &str, expected: &Value) {
        let rows = self.rows(command);
        assert!(has(&rows, expected), "{command}: {rows}");
    }

    /// Rejects the queue's first message.
    fn reject(&mut self, queue: &str, requeue: bool) {
        let (delivery, _) = self.client.get(1, queue, false).expect("one is ready");
        let delivery_tag = delivery.tag;
        let reject = BasicReject {
            delivery_tag,
            requeue,
        };
        self.client.send(1, &reject);
    }

    /// Declares the delayed exchange `later`, and schedules a message for the next hour.
    fn schedule(&mut self, body: &str) {
        let later = ExchangeDeclare {
            arguments: Table::from([("x-delayed-type", "fanout")]),
            ..exchange("later", "x-delayed-message")
        };
        self.client.call(1, &later);
        let properties = Properties {
            headers: Some(Table::from([("x-delay", wire::Value::I32(HOUR_MS))])),
            ..Properties::persistent()
        };
        self.client
            .publish(1, "later", "", &properties, body.as_bytes());
        self.client.confirmed(1);
    }
}

/// The bodies on all pages of a list. Calls `between_pages` after each page.
fn bodies_on_pages(path: &str, mut between_pages: impl FnMut()) -> Vec<String> {
    let mut bodies = Vec::new();
    let mut page = get(path);
    loop {
        for message in page["messages"].as_array().expect("a list") {
            bodies.push(message["payload"].as_str().expect("a body").to_owned());
        }
        let Some(cursor) = page["cursor"].as_str() else {
            return bodies;
        };
        between_pages();
        page = get(&format!("{path}&cursor={cursor}"));
    }
}

#[test]
fn an_order_is_found_in_every_state_and_stays_as_it_is() {
    let case = Case::new();
    let Some(mut scene) = Scene::new(&case) else {
        return;
    };
    let order = r#"{"order": 4711}"#;
    let retries = Table::from([
        ("x-delayed-retry-type", wire::Value::from("all")),
        ("x-delayed-retry-min", HOUR_MS.into()),
    ]);
    scene.client.call(1, &with("jobs", "quorum", retries));
    scene
        .client
        .call(1, &with("log", "stream", Table::default()));
    scene.client.call(1, &durable("empty"));
    scene.client.call(1, &exclusive("own"));
    let bodies = [order, order, r#"{"order": 47110}"#, order];
    fill(&mut scene.client, "jobs", &bodies);
    fill(&mut scene.client, "log", &[order]);
    fill(&mut scene.client, "own", &[order]);
    scene.schedule(order);
    scene.reject("jobs", true);
    scene.client.call(1, &prefetch(1));
    scene.client.call(1, &consume("jobs", "worker"));
    scene.client.delivery(1);
    until_ready(&mut scene.client, 1, "jobs", 2);

    let connections = get(&format!("/vhosts/{}/connections", scene.vhost));
    let connection = connections[0]["name"].as_str().expect("it has a name");
    scene.check(
        "list_messages --where 'body.order = 4711'",
        &json!([
            {"queue": "jobs", "number": 1, "state": "delayed", "deliveries": 1},
            {"number": 2, "state": "unacked", "consumer": "worker", "connection": connection},
            {"number": 4, "state": "ready", "due_at": null, "payload": order},
            {"queue": null, "delayed_exchange": "later", "state": "scheduled"},
        ]),
    );
    scene.check(
        "list_messages --where 'due_in between 3000 and 3600' --columns state",
        &json!([{"state": "delayed"}, {"state": "scheduled"}]),
    );
    scene.check(
        "list_messages jobs --where 'held_for < 600 and age < 600'",
        &json!([{"number": 2}]),
    );
    scene.check(
        "count_messages",
        &json!([
            {"queue": "jobs", "messages": 4, "ready": 2, "unacked": 1, "delayed": 1},
            {"delayed_exchange": "later", "messages": 1, "scheduled": 1},
        ]),
    );
    scene.check("count_messages --exchange later", &json!([{"messages": 1}]));
    scene.check("count_messages empty", &json!([{"messages": 0}]));
    scene.check(
        "list_messages log --where 'body.order = 4711'",
        &json!([{"queue": "log", "number": 0}]),
    );
    scene.check("list_messages --where 'body.order = 1'", &json!([]));

    let (next, _) = scene.client.get(1, "jobs", true).expect("two are ready");
    assert_eq!(next.text(), bodies[2]);
    assert!(!next.redelivered);
}

#[test]
fn dead_letters_are_counted_by_a_field() {
    let case = Case::new();
    let Some(mut scene) = Scene::new(&case) else {
        return;
    };
    let dead_letters = Table::from([
        ("x-dead-letter-exchange", ""),
        ("x-dead-letter-routing-key", "dead"),
    ]);
    scene.client.call(1, &with("jobs", "quorum", dead_letters));
    scene.client.call(1, &durable("dead"));
    let bodies = [r#"{"c": "cust-170"}"#, r#"{"c": "cust-17"}"#, "no JSON"];
    fill(&mut scene.client, "jobs", &bodies);
    fill(&mut scene.client, "jobs", &[bodies[1]]);
    fill(&mut scene.client, "dead", &[bodies[1]]);
    for _ in 0..4 {
        scene.reject("jobs", false);
    }
    until_ready(&mut scene.client, 1, "dead", 5);

    scene.check(
        "count_messages dead --group-by body.c --where \"last_death_reason = 'rejected'\"",
        &json!([
            {"value": "cust-17", "messages": 2},
            {"value": null, "messages": 1},
            {"value": "cust-170", "messages": 1},
        ]),
    );
    scene.check(
        "list_messages dead --where \"body.c = 'cust-170'\"",
        &json!([{"last_death_queue": "jobs", "last_death_reason": "rejected"}]),
    );
}

#[test]
fn the_tool_follows_the_pages_of_a_long_queue() {
    let case = Case::new();
    let Some(mut scene) = Scene::new(&case) else {
        return;
    };
    scene.client.call(1, &quorum("jobs"));
    let bodies = Vec::from_iter((0..2_400).map(|id| json!({"id": id % 1_200}).to_string()));
    let bodies = Vec::from_iter(bodies.iter().map(String::as_str));
    fill(&mut scene.client, "jobs", &bodies);

    let odd = (1..=1_200).map(|half| json!({"number": 2 * half}));
    scene.check(
        "list_messages jobs --where 'body.id % 2 = 1' --limit 5000 --columns number",
        &Value::from_iter(odd),
    );
    scene.check(
        "count_messages jobs --group-by body.id",
        &Value::from(vec![json!({"messages": 2}); 1_200]),
    );
    let limited = ctl(&format!("-p {} -s list_messages --limit 1", scene.vhost));
    assert_eq!(limited.lines().count(), 2, "{limited}");
    assert!(limited.contains("raise --limit"), "{limited}");
}

#[test]
fn a_scan_leaves_out_what_arrives_while_it_runs() {
    let case = Case::new();
    let Some(mut scene) = Scene::new(&case) else {
        return;
    };
    let publish = |client: &mut Client, queue: &str, body: &str| {
        for priority in [None, Some(9)] {
            let properties = Properties {
                priority,
                ..Properties::persistent()
            };
            client.publish(1, "", queue, &properties, body.as_bytes());
        }
        client.confirmed(1);
    };

    for kind in ["quorum", "classic", "stream"] {
        scene.client.call(1, &with(kind, kind, Table::default()));
        publish(&mut scene.client, kind, "old");
        publish(&mut scene.client, kind, "old");
        let path = format!("/warren/queues/{}/{kind}/messages?count=1", scene.vhost);
        let bodies = bodies_on_pages(&path, || publish(&mut scene.client, kind, "new"));
        assert_eq!(bodies, ["old"; 4], "{kind}");
    }
}

#[test]
fn a_user_finds_only_what_it_may_read() {
    let case = Case::new();
    let Some(mut scene) = Scene::new(&case) else {
        return;
    };
    for queue in ["open.1", "secret", "open.2"] {
        scene.client.call(1, &durable(queue));
        fill(&mut scene.client, queue, &[queue, queue]);
    }
    scene.schedule("scheduled");
    let vhost = &scene.vhost;
    let status = |path: &str| ask("GET", &format!("/warren/{path}"), "").status;
    let all = format!("/warren/vhosts/{vhost}/messages?count=3");

    ctl(&format!("set_permissions -p {vhost} guest '' '' '^open'"));
    let bodies = bodies_on_pages(&all, || {});
    assert_eq!(bodies, ["open.1", "open.1", "open.2", "open.2"]);
    for what in ["messages", "message-counts"] {
        assert_eq!(status(&format!("queues/{vhost}/open.1/{what}")), 200);
        assert_eq!(status(&format!("queues/{vhost}/secret/{what}")), 401);
        assert_eq!(status(&format!("exchanges/{vhost}/later/{what}")), 401);
    }

    ctl(&format!("set_permissions -p {vhost} guest '' '' '^later'"));
    assert_eq!(bodies_on_pages(&all, || {}), ["scheduled"]);
    assert_eq!(status(&format!("exchanges/{vhost}/later/messages")), 200);
}

#[test]
fn a_mistake_is_refused() {
    let case = Case::new();
    let Some(mut scene) = Scene::new(&case) else {
        return;
    };
    scene.client.call(1, &durable("jobs"));
    let vhost = &scene.vhost;

    for (command, status, text) in [
        ("list_messages jobs --where ''", 65, "the filter is empty"),
        ("count_messages --where 4711", 65, "position 1 (4711)"),
        ("list_messages --where 'order = 1'", 65, "The fields are:"),
        ("count_messages --group-by order", 65, "The fields are:"),
        ("list_messages --exchange amq.topic", 65, "no delayed"),
        ("list_messages job", 69, "queue 'job' in vhost"),
    ] {
        let found = attempt_ctl(&format!("-p {vhost} {command}"));
        assert!(found.0 == status && found.1.contains(text), "{found:?}");
    }
    for query in ["where=", "where=age", "cursor=x", "cursor=1-1-0"] {
        let path = format!("/warren/queues/{vhost}/jobs/messages?{query}");
        assert_eq!(ask("GET", &path, "").status, 400, "{query}");
    }
}

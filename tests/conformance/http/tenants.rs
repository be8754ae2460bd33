//! What a tenant or an operator does over HTTP loses no message, and harms nobody else.

use std::io::Write as _;

use serde_json::json;
use warren_tests::amqp::Client;
use warren_tests::amqp::method::{BasicReject, QueueDeclare};
use warren_tests::amqp::shorthand::{exchange, exclusive};
use warren_tests::amqp::wire::{Properties, Table, Value};
use warren_tests::{amqp10, of};

use super::{GUEST, ask, base64, get, lacks_tenant_rules, next, read, send, until};
use crate::case::{
    Account, Case, bind, counts, ctl, ctl_refused, durable, fill, until_ready, with,
};

/// A connection with the channel 1 to a virtual host of its own, and that host's name. `None` for
/// RabbitMQ.
pub(super) fn begin(case: &Case) -> Option<(Client, String)> {
    if lacks_tenant_rules() {
        return None;
    }
    let account = Account::new(case);
    ctl(&format!(
        "set_permissions -p {} guest '.*' '.*' '.*'",
        account.name
    ));
    let mut client = account.login(0).connect();
    assert_eq!(client.channel(), 1);
    Some((client, account.name))
}

/// Replays a queue, and returns the replay's state and the number of moved messages at its end.
fn replay(vhost: &str, queue: &str, plan: &str) -> (String, u64) {
    let response = ask(
        "POST",
        &format!("/warren/queues/{vhost}/{queue}/replay"),
        plan,
    );
    assert_eq!(response.status, 202, "{response:?}");
    let id = &response.json()["id"];
    let ended = |rows: &serde_json::Value| {
        let mut rows = rows.as_array()?.iter();
        let row = rows.find(|row| row["id"] == *id && row["state"] != "running")?;
        Some((row["state"].as_str()?.to_owned(), row["moved"].as_u64()?))
    };
    ended(&until("/warren/replays", "ended", |rows| {
        ended(rows).is_some()
    }))
    .expect("it has ended")
}

#[test]
fn a_replayed_message_is_unchanged() {
    let case = Case::new();
    let Some((mut client, vhost)) = begin(&case) else {
        return;
    };
    let dead_letters = [
        ("x-dead-letter-exchange", ""),
        ("x-dead-letter-routing-key", "dead"),
    ];
    client.call(1, &exchange("shop", "topic"));
    client.call(1, &with("orders", "quorum", Table::from(dead_letters)));
    client.call(1, &durable("dead"));
    client.call(1, &bind("orders", "shop", "order.*"));
    let published = Properties {
        headers: Some(Table::from([("CC", Value::Array(vec!["copy".into()]))])),
        expiration: Some("600000".into()),
        user_id: Some(vhost.as_str().into()),
        ..Properties::persistent()
    };
    client.publish(1, "shop", "order.new", &published, b"1");
    for deaths in 0..3 {
        until_ready(&mut client, 1, "orders", 1);
        let (got, _) = client.get(1, "orders", false).expect("it is ready");
        assert_eq!((&*got.exchange, &*got.routing_key), ("shop", "order.new"));
        let mut properties = got.content.properties();
        let headers = properties.headers.as_mut().expect("it had some");
        let count = match headers.get("x-death") {
            Some(Value::Array(all)) if let [Value::Table(death)] = &all[..] => {
                death.get("count").cloned()
            }
            _ => None,
        };
        assert_eq!(count, (deaths > 0).then_some(Value::I64(deaths)));
        headers.0.retain(|(name, _)| !name.contains("death"));
        assert_eq!(properties, published);
        let delivery_tag = got.tag;
        let requeue = false;
        client.send(
            1,
            &BasicReject {
                delivery_tag,
                requeue,
            },
        );
        until_ready(&mut client, 1, "dead", 1);
        assert_eq!(
            replay(&vhost, "dead", r#"{"to":"origin"}"#),
            ("done".to_owned(), 1)
        );
    }
}

#[test]
fn a_replay_keeps_the_bare_message_of_amqp_1_0() {
    let case = Case::new();
    let Some((mut old, vhost)) = begin(&case) else {
        return;
    };
    let dead_letters = [
        ("x-dead-letter-exchange", ""),
        ("x-dead-letter-routing-key", "dead"),
    ];
    old.call(1, &with("orders", "quorum", Table::from(dead_letters)));
    old.call(1, &durable("dead"));
    let mut client = amqp10::Client::connect(
        &Account {
            name: vhost.clone(),
        }
        .login(0),
    );
    let sender = client.sender("/queues/orders");
    let link = client.receiver("/queues/orders");
    let bare = [of!(properties: subject = "kept"), amqp10::amqp_value(7)];
    client.publish(sender, &bare);
    let got = client.take(link);
    client.settle(&got, of!(rejected));
    until_ready(&mut old, 1, "dead", 1);
    assert_eq!(
        replay(&vhost, "dead", r#"{"to":"origin"}"#),
        ("done".to_owned(), 1)
    );
    assert_eq!(client.take(link).bare, amqp10::encode(&bare));
}

#[test]
fn a_replay_does_not_count_as_a_consumer_and_a_refusal_duplicates_nothing() {
    let case = Case::new();
    let Some((mut client, vhost)) = begin(&case) else {
        return;
    };
    let source = QueueDeclare {
        auto_delete: true,
        ..with(
            "source",
            "classic",
            Table::from([("x-single-active-consumer", Value::Bool(true))]),
        )
    };
    let short = Table::from([
        ("x-max-length", Value::I32(3)),
        ("x-overflow", "reject-publish-dlx".into()),
        ("x-dead-letter-exchange", "".into()),
        ("x-dead-letter-routing-key", "refused".into()),
    ]);
    for queue in [source, with("short", "classic", short), durable("refused")] {
        client.call(1, &queue);
    }
    fill(&mut client, "source", &["message"; 20]);
    let plan = r#"{"to":"queue","queue":"short"}"#;
    assert_eq!(replay(&vhost, "source", plan), ("failed".to_owned(), 3));
    let left = ["source", "short", "refused"].map(|queue| counts(&mut client, 1, queue));
    assert_eq!(left, [(17, 0), (3, 0), (0, 0)]);
}

#[test]
fn a_replayed_message_passes_through_the_queues_in_which_it_has_expired() {
    let case = Case::new();
    let Some((mut client, vhost)) = begin(&case) else {
        return;
    };
    client.call(1, &durable("dead"));
    for (queue, next) in [("work", "dead"), ("delay", "work")] {
        let arguments = Table::from([
            ("x-message-ttl", Value::I32(1)),
            ("x-dead-letter-exchange", "".into()),
            ("x-dead-letter-routing-key", next.into()),
        ]);
        client.call(1, &with(queue, "quorum", arguments));
    }
    fill(&mut client, "delay", &["job"]);
    until_ready(&mut client, 1, "dead", 1);
    assert_eq!(
        replay(&vhost, "dead", r#"{"to":"origin"}"#),
        ("done".to_owned(), 1)
    );
    until_ready(&mut client, 1, "dead", 1);
}

#[test]
fn a_replayed_message_is_no_duplicate() {
    let case = Case::new();
    let Some((mut client, vhost)) = begin(&case) else {
        return;
    };
    let unique = ("x-message-deduplication", Value::Bool(true));
    client.call(1, &with("unique", "quorum", Table::from([unique.clone()])));
    client.call(
        1,
        &with(
            "timed",
            "quorum",
            Table::from([unique, ("x-cache-ttl", Value::I32(600_000))]),
        ),
    );
    client.call(1, &durable("source"));
    let headers = Some(Table::from([("x-deduplication-header", "same")]));
    let keyed = Properties {
        headers,
        ..Properties::persistent()
    };
    for target in ["unique", "timed"] {
        for queue in [target, "source", "source"] {
            client.publish(1, "", queue, &keyed, b"job");
        }
        until_ready(&mut client, 1, target, 1);
        until_ready(&mut client, 1, "source", 2);
        let plan = json!({"to": "queue", "queue": target}).to_string();
        assert_eq!(replay(&vhost, "source", &plan), ("done".to_owned(), 2));
        assert_eq!(counts(&mut client, 1, target), (3, 0), "{target}");
    }
}

#[test]
fn the_command_returns_when_its_replay_has_ended_and_fails_if_messages_are_left() {
    let case = Case::new();
    let Some((mut client, vhost)) = begin(&case) else {
        return;
    };
    client.call(1, &durable("source"));
    client.call(1, &durable("target"));
    fill(&mut client, "source", &["wanted", "other"].repeat(10));
    let command = format!("replay_messages source -p {vhost} --user guest");
    ctl(&format!(
        "{command} --to-queue target --search wanted --per-second 10"
    ));
    assert_eq!(
        ["source", "target"].map(|queue| counts(&mut client, 1, queue)),
        [(10, 0), (10, 0)]
    );

    let refusal = ctl_refused(&format!("{command} --to-origin"));
    assert!(
        refusal.contains("Some messages have no original queue"),
        "{refusal}"
    );
    assert_eq!(counts(&mut client, 1, "source"), (10, 0));
}

#[test]
fn an_exclusive_queue_is_neither_shown_nor_replayed() {
    let case = Case::new();
    let Some((mut client, vhost)) = begin(&case) else {
        return;
    };
    client.call(1, &exclusive("own"));
    for (method, path) in [
        ("GET", "messages"),
        ("GET", "messages?tail=true"),
        ("POST", "replay"),
    ] {
        let response = ask(
            method,
            &format!("/warren/queues/{vhost}/own/{path}"),
            r#"{"to":"nowhere"}"#,
        );
        assert!(
            response.body.contains("cannot obtain exclusive access"),
            "{response:?}"
        );
    }
}

#[test]
fn policies_are_bounded_in_size_and_work() {
    let case = Case::new();
    let Some((mut client, vhost)) = begin(&case) else {
        return;
    };
    let put = |name: &str, pattern: &str, definition| {
        let policy = json!({"pattern": pattern, "definition": definition});
        ask(
            "PUT",
            &format!("/policies/{vhost}/{name}"),
            &policy.to_string(),
        )
        .body
    };
    let small = || json!({"max-length": 1});
    assert!(put(&"p".repeat(256), "^q", small()).contains("longer than 255 bytes"));
    assert!(put("p", &"q".repeat(5_000), small()).contains("the pattern has 5000 bytes"));
    assert!(
        put("p", "^q", json!({"dead-letter-exchange": "x".repeat(256)})).contains("is not a valid")
    );
    assert!(
        put("p", "^q", json!({"filter-field-names": vec![0; 5_000]}))
            .contains("the definition has")
    );

    let backtracks = "(*LIMIT_MATCH=10000000)(?:a|a){1,20}[b-z]";
    let name = "a".repeat(250) + "1b";
    client.call(1, &durable(&name));
    assert!(put("p", backtracks, small()).contains("steps; simplify"));
    assert_eq!(
        ask("DELETE", &format!("/queues/{vhost}/{name}"), "").status,
        204
    );
    assert_eq!(put("p", backtracks, small()), "");
    assert_eq!(client.refused(1, &durable(&name)).code, 406);
    assert_eq!(
        ask(
            "PUT",
            &format!("/queues/{vhost}/plain"),
            r#"{"durable":true}"#
        )
        .status,
        201
    );
}

#[test]
fn an_extreme_limit_breaks_no_listing() {
    let case = Case::new();
    let Some((mut client, _)) = begin(&case) else {
        return;
    };
    client.call(
        1,
        &with(
            "q",
            "classic",
            Table::from([("x-max-length", Value::I64(i64::MAX))]),
        ),
    );
    for _ in 0..3 {
        get("/warren/queues");
    }
}

#[test]
fn a_body_that_looks_like_a_request_line_is_not_escaped() {
    let case = Case::new();
    let Some((_client, vhost)) = begin(&case) else {
        return;
    };
    let mut stream = next();
    let body = "GET /<<<<<<<<<<<<\nDELETE /api/none HTTP/1.1\r\nx: ";
    let head = format!(
        "host: test\r\n{GUEST}expect: 100-continue\r\ncontent-length: {}",
        body.len()
    );
    let requests = [
        format!("PUT /api/queues/{vhost}/q HTTP/1.1\r\n{head}\r\n\r\n"),
        body.to_owned(),
        format!("GET /api/whoami HTTP/1.1\r\nhost: test\r\n{GUEST}\r\n"),
    ];
    let statuses = requests.map(|text| {
        stream
            .write_all(text.as_bytes())
            .expect("the connection is kept");
        read(&stream, "GET").status
    });
    assert_eq!(statuses, [100, 400, 200]);
}

#[test]
fn every_connection_is_listed_and_only_an_administrator_closes_it() {
    let case = Case::new();
    if lacks_tenant_rules() {
        return;
    }
    let account = Account::new(&case);
    let vhost = &account.name;
    let mut login = account.login(1);
    let _plain = login.connect();
    login.properties = (0..100).fold(Table::default(), |inner, _| {
        Table::from([("a", Value::Table(inner))])
    });
    let _deep = login.connect();
    let listed = format!("/vhosts/{vhost}/connections?columns=name");
    until(&listed, "two", |rows| {
        rows.as_array().is_some_and(|rows| rows.len() == 2)
    });

    ctl(&format!("set_user_tags {vhost} monitoring"));
    let monitor = format!(
        "authorization: Basic {}\r\n",
        base64(&format!("{vhost}:secret"))
    );
    let close = |user: &str, headers: &str| {
        send(
            "DELETE",
            &format!("/api/connections/username/{user}"),
            headers,
            "",
        )
    };
    assert_eq!(close("guest", &monitor).status, 401);
    assert_eq!(
        close(vhost, &format!("{GUEST}origin: http://elsewhere\r\n")).status,
        403
    );
    assert_eq!(get(&listed).as_array().map(Vec::len), Some(2));
    assert_eq!(close(vhost, &monitor).status, 204);
}

#[test]
fn a_second_policy_says_what_it_displaces_or_that_it_has_no_effect() {
    let case = Case::new();
    let Some((mut client, vhost)) = begin(&case) else {
        return;
    };
    client.call(1, &durable("celery"));
    let set_policy = |arguments: &str| ctl(&format!("set_policy -p {vhost} {arguments}"));
    let dead_letters = r#"retries ^celery '{"dead-letter-exchange":"dead"}'"#;
    assert_eq!(set_policy(&format!("-q {dead_letters}")), "");
    assert!(set_policy(dead_letters).contains("note: The policy 'retries' applies to 1 queue"));

    // The names decide the tie, so this one does not apply.
    let fair = r#"^celery$ '{"message-group-by":"header:tenant"}'"#;
    let said = set_policy(&format!("tenants {fair}"));
    let tie = "'retries' ties with 'tenants'";
    assert!(
        said.contains("has no effect") && said.contains(tie),
        "{said}"
    );
    assert!(ctl(&format!("explain_queue -p {vhost} celery")).contains(tie));

    let said = set_policy(&format!("-q --priority 1 tenants {fair}"));
    let loss =
        "from the policy 'retries', so these keys no longer apply there: dead-letter-exchange";
    assert!(said.contains(loss), "{said}");

    // Over HTTP, only a request that asks for the findings gets a body.
    let both = json!({"pattern": "^celery$", "priority": 1,
        "definition": {"message-group-by": "header:tenant", "dead-letter-exchange": "dead"}});
    let path = format!("/policies/{vhost}/tenants");
    assert_eq!(ask("PUT", &path, &both.to_string()).status, 204);
    let explained = ask("PUT", &format!("{path}?explain=true"), &both.to_string());
    let finding = "The policy 'tenants' applies to 1 queue ('celery')";
    assert_eq!(
        explained.json(),
        json!([{"severity": "info", "finding": finding, "advice": ""}])
    );

    // A policymaker gets no findings about another virtual host, nor sets operator policies so.
    ctl(&format!("set_user_tags {vhost} policymaker"));
    let login = format!(
        "authorization: Basic {}\r\n",
        base64(&format!("{vhost}:secret"))
    );
    for (path, status) in [
        (path, 200),
        ("/policies/%2F/foreign".to_owned(), 404),
        (format!("/operator-policies/{vhost}/cap"), 401),
    ] {
        let path = format!("/api{path}?explain=true");
        assert_eq!(
            send("PUT", &path, &login, &both.to_string()).status,
            status,
            "{path}"
        );
    }
}

//! Every node reports the statistics collected on any node: totals, rates and historical samples.

use serde_json::{Value, json};
use warren_tests::amqp::wire::Properties;

use super::{addresses, ask, get, has, until};
use crate::case::{Account, Case, ack, consume, durable, exchange, exclusive};

const MESSAGES: u64 = 20;

#[test]
fn messages_are_counted_wherever_they_pass() {
    let case = Case::new();
    let account = Account::new(&case);
    let vhost = &account.name;
    // A publisher at each node, and a consumer at one.
    let mut clients: Vec<_> = (0..addresses().len())
        .map(|node| account.login(node).connect())
        .collect();
    let nodes = clients.len() as u64;
    for client in &mut clients {
        let channel = client.channel();
        client.confirm(channel);
        client.call(channel, &durable("q"));
        client.call(channel, &exchange("x", "fanout"));
        client.call(channel, &crate::case::bind("q", "x", ""));
        for _ in 0..MESSAGES {
            client.publish(channel, "x", "any", &Properties::default(), b"body");
        }
        client.confirmed(channel);
    }
    let all = nodes * MESSAGES;
    let consumer = &mut clients[0];
    let channel = consumer.channel();
    consumer.call(channel, &consume("q", "tag"));
    let tags: Vec<u64> = (0..all).map(|_| consumer.delivery(channel).tag).collect();
    consumer.send(channel, &ack(tags[0]));

    let path = format!("/queues/{vhost}/q");
    let counted = json!({"publish": all, "deliver": all, "deliver_get": all, "ack": 1, "get": 0, "redeliver": 0});
    until(&path, "counted", |queue| {
        has(&queue["message_stats"], &counted) && queue["messages_unacknowledged"] == all - 1
    });
    let list = until(&format!("/queues/{vhost}"), "counted", |queues| {
        has(&queues[0]["message_stats"], &counted)
    });
    assert!(list[0]["messages_details"]["rate"].is_number(), "{list}");
    until(&format!("/exchanges/{vhost}/x"), "counted", |exchange| {
        has(
            &exchange["message_stats"],
            &json!({"publish_in": all, "publish_out": all}),
        )
    });
    let exchanges = get(&format!("/exchanges/{vhost}"));
    let found = exchanges.as_array().expect("a list").iter();
    let sum: u64 = found
        .filter_map(|exchange| exchange["message_stats"]["publish_in"].as_u64())
        .sum();
    assert_eq!(sum, all, "{exchanges}");
    let counted = json!({"publish": all, "confirm": all, "deliver_get": all, "ack": 1});
    until(&format!("/vhosts/{vhost}"), "counted", |vhost| {
        has(&vhost["message_stats"], &counted) && vhost["messages_unacknowledged"] == all - 1
    });
    let channels = until(
        &format!("/vhosts/{vhost}/channels"),
        "counted",
        |channels| {
            let channels = channels.as_array().expect("a list").iter();
            let publishes = |channel: &Value| channel["message_stats"]["publish"].as_u64();
            channels.filter_map(publishes).sum::<u64>() == all
        },
    );
    assert_eq!(
        channels.as_array().map(Vec::len),
        Some(clients.len() + 1),
        "{channels}"
    );
    until(
        &format!("/vhosts/{vhost}/connections"),
        "read",
        |connections| {
            let connections = connections.as_array().expect("a list");
            connections.len() == clients.len()
                && connections.iter().all(|one| {
                    one["recv_oct"].as_u64() > Some(0)
                        && one["recv_oct_details"]["rate"].is_number()
                })
        },
    );
}

#[test]
fn rates_and_samples_follow_the_traffic() {
    let case = Case::new();
    let account = Account::new(&case);
    let mut client = account.login(0).connect();
    let channel = client.channel();
    client.confirm(channel);
    // An exclusive queue stays on its node. Other queues lose their samples when concurrent cases
    // move their leaders.
    client.call(channel, &exclusive("q"));
    let unused = get(&format!("/queues/{}/q", account.name));
    assert_eq!(unused.get("message_stats"), None, "{unused}");
    for _ in 0..MESSAGES {
        client.publish(channel, "", "q", &Properties::default(), b"body");
    }
    client.confirmed(channel);
    let ages = "lengths_age=60&lengths_incr=5&msg_rates_age=60&msg_rates_incr=5";
    for path in [
        format!("/queues/{}/q?{ages}", account.name),
        format!("/vhosts/{}?{ages}", account.name),
    ] {
        let found = until(&path, "sampled", |found| {
            found["message_stats"]["publish_details"]["samples"][0]["sample"] == MESSAGES
        });
        let details = &found["messages_details"];
        let samples = details["samples"].as_array().expect("samples");
        assert!(
            samples.len() > 10 && samples[0]["sample"] == MESSAGES,
            "{found}"
        );
        assert_eq!(
            samples.last().map(|oldest| &oldest["sample"]),
            Some(&json!(0)),
            "{found}"
        );
        let moments: Vec<u64> = samples
            .iter()
            .filter_map(|sample| sample["timestamp"].as_u64())
            .collect();
        assert!(
            moments.is_sorted_by(|newer, older| newer > older),
            "{found}"
        );
        assert!(
            details["avg_rate"].as_f64() > Some(0.0) && details["avg"].is_number(),
            "{found}"
        );
    }
    // The rate rises while messages are published, and then falls to zero.
    let path = format!(
        "/queues/{}?columns=name,message_stats.publish_details.rate",
        account.name
    );
    let rate = |queues: &Value| queues[0]["message_stats"]["publish_details"]["rate"].as_f64();
    until(&path, "quiet", |queues| rate(queues) == Some(0.0));
    client.publish(channel, "", "q", &Properties::default(), b"body");
    client.confirmed(channel);
    until(&path, "busy", |queues| rate(queues) > Some(0.0));
    until(&path, "quiet again", |queues| rate(queues) == Some(0.0));
    for ages in [
        "lengths_age=60&lengths_incr=0",
        "msg_rates_age=6000&msg_rates_incr=1",
    ] {
        assert_eq!(
            ask("GET", &format!("/overview?{ages}"), "").status,
            400,
            "{ages}"
        );
    }
}

#[test]
fn invalid_sample_parameters_are_refused_where_no_samples_are_shown() {
    let nodes = get("/nodes");
    let node = nodes[0]["name"].as_str().expect("a node has a name");
    let leaders = "/health/checks/quorum-queues-without-elected-leaders";
    for path in [
        format!("/nodes/{node}/memory"),
        format!("/nodes/{node}/memory/relative"),
        format!("{leaders}/all-vhosts"),
        format!("{leaders}/all-vhosts/pattern/q"),
        format!("{leaders}/vhost/%2F"),
        format!("{leaders}/vhost/%2F/pattern/q"),
    ] {
        let response = ask("GET", &format!("{path}?lengths_age=x&lengths_incr=5"), "");
        assert_eq!(response.status, 400, "{path}");
    }
}

#[test]
fn the_overview_has_totals_of_all_nodes() {
    let case = Case::new();
    let account = Account::new(&case);
    let before = get("/overview");
    let count = |overview: &Value, pointer: &str| {
        overview
            .pointer(pointer)
            .and_then(Value::as_u64)
            .unwrap_or(0)
    };
    let mut clients: Vec<_> = (0..addresses().len())
        .map(|node| account.login(node).connect())
        .collect();
    for client in &mut clients {
        let channel = client.channel();
        client.confirm(channel);
        client.call(channel, &durable("q"));
        client.publish(channel, "", "q", &Properties::default(), b"body");
        client.confirmed(channel);
    }
    let grown = [
        "/message_stats/publish",
        "/message_stats/confirm",
        "/churn_rates/connection_created",
        "/churn_rates/channel_created",
        "/churn_rates/queue_declared",
    ];
    let expected = clients.len() as u64;
    until("/overview", "counted", |now| {
        grown
            .iter()
            .all(|pointer| count(now, pointer) >= count(&before, pointer) + expected)
            && count(now, "/object_totals/connections") >= expected
            && count(now, "/object_totals/channels") >= expected
            && count(now, "/queue_totals/messages_ready") >= expected
    });
    let nodes = get("/nodes?node_stats_age=60&node_stats_incr=5");
    for node in nodes.as_array().expect("a list") {
        for name in [
            "mem_used",
            "disk_free",
            "fd_used",
            "sockets_used",
            "proc_used",
        ] {
            let details = &node[format!("{name}_details")];
            assert!(
                node[name].is_u64() && details["rate"].is_number(),
                "{name}: {node}"
            );
            assert!(details["samples"].is_array(), "{name}: {node}");
        }
    }
}

//! Metrics for Prometheus: the names that dashboards and alert rules read, and what they count.

use std::collections::BTreeMap;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use warren_tests::amqp::wire::Properties;
use warren_tests::cluster::await_some;

use super::{PATIENCE, addresses};
use crate::case::{Account, Case, consume, delete, durable, exclusive};

const NAMES: &str = include_str!("metrics.txt");

fn nodes() -> Vec<String> {
    warren_tests::brokers::addresses("METRICS")
}

/// Fetches `path` without keep-alive and returns the status and body.
fn scrape(node: &str, path: &str) -> (u16, String) {
    let mut stream = TcpStream::connect(node).expect("metrics are served");
    stream
        .set_read_timeout(Some(PATIENCE))
        .expect("a time is given");
    let request = format!("GET {path} HTTP/1.0\r\nhost: test\r\n\r\n");
    stream
        .write_all(request.as_bytes())
        .expect("a request is taken");
    let mut answer = String::new();
    stream
        .read_to_string(&mut answer)
        .expect("metrics are text");
    let (head, body) = answer.split_once("\r\n\r\n").expect("an answer has a head");
    let status = head
        .split(' ')
        .nth(1)
        .and_then(|status| status.parse().ok());
    (status.expect("a status"), body.to_owned())
}

/// Maps each series (name and labels) to its value. A series must appear only once, after its
/// `# TYPE` line.
#[track_caller]
fn series(text: &str) -> BTreeMap<String, f64> {
    let mut all = BTreeMap::new();
    let mut name = "";
    for line in text.lines() {
        if let Some(comment) = line.strip_prefix("# TYPE ") {
            name = comment.split(' ').next().unwrap_or_default();
        } else if !line.starts_with('#') {
            let (series, value) = line.rsplit_once(' ').expect("a series has a value");
            assert!(
                !name.is_empty() && series.starts_with(name),
                "{line} after {name}"
            );
            let value = value.parse().expect("a number");
            assert_eq!(
                all.insert(series.to_owned(), value),
                None,
                "{series} is there twice"
            );
        }
    }
    all
}

/// Scrapes every node and adds up the values of one series.
fn sum(path: &str, series_name: &str) -> f64 {
    let of = |node: &String| {
        let found = series(&scrape(node, path).1);
        found.get(series_name).copied().unwrap_or_default()
    };
    nodes().iter().map(of).sum()
}

#[track_caller]
pub(super) fn until(path: &str, series_name: &str, is_so: impl Fn(f64) -> bool) {
    await_some(
        &format!("{path} has the expected {series_name}"),
        PATIENCE,
        || {
            let found = sum(path, series_name);
            if is_so(found) {
                Ok(())
            } else {
                Err(format!("it is {found}"))
            }
        },
    );
}

#[test]
fn names_and_types_are_those_that_dashboards_read() {
    let mut missing = Vec::new();
    for section in NAMES.split("\n## ").skip(1) {
        let (path, lines) = section.split_once('\n').expect("a path has names");
        for node in nodes() {
            let (status, text) = scrape(&node, path);
            assert_eq!(status, 200, "{path}");
            series(&text);
            for line in lines.lines().filter(|line| !line.is_empty()) {
                let (kind, names) = line.split_once(' ').expect("a type has names");
                let is_missing = |name: &&str| !text.contains(&format!("# TYPE {name} {kind}\n"));
                let names = names.split(' ').filter(is_missing);
                missing.extend(names.map(|name| format!("{path}: {kind} {name}")));
            }
            assert_eq!(
                text.matches("\nrabbitmq_identity_info{").count(),
                1,
                "{path}"
            );
        }
    }
    assert!(missing.is_empty(), "missing:\n{}", missing.join("\n"));
    assert_eq!(scrape(&nodes()[0], "/metrics/nope").0, 404);
    assert_eq!(scrape(&nodes()[0], "/").0, 404);
    assert_eq!(scrape(&nodes()[0], "/metrics/detailed?queue=(").0, 400);
}

#[test]
fn each_queue_and_message_counts_on_one_node() {
    let case = Case::new();
    let account = Account::new(&case);
    let vhost = &account.name;
    let received = "rabbitmq_global_messages_received_total{protocol=\"amqp091\"}";
    let small = "rabbitmq_message_size_bytes_bucket{protocol=\"amqp091\",le=\"100.0\"}";
    let before = (sum("/metrics", received), sum("/metrics", small));
    let mut clients: Vec<_> = (0..addresses().len())
        .map(|node| account.login(node).connect())
        .collect();
    let count = clients.len() as f64;
    for client in &mut clients {
        let channel = client.channel();
        client.confirm(channel);
        client.call(channel, &durable("q"));
        client.publish(channel, "", "q", &Properties::default(), b"body");
        client.confirmed(channel);
    }
    until("/metrics", received, |now| now >= before.0 + count);
    until("/metrics", small, |now| now >= before.1 + count);
    let labels = format!("{{vhost=\"{vhost}\",queue=\"q\"}}");
    let detailed =
        format!("/metrics/detailed?family=queue_coarse_metrics&family=queue_metrics&vhost={vhost}");
    until(
        &detailed,
        &format!("rabbitmq_detailed_queue_messages_ready{labels}"),
        |ready| ready == count,
    );
    until(
        "/metrics/per-object",
        &format!("rabbitmq_queue_messages_ready{labels}"),
        |ready| ready == count,
    );
    let client = &mut clients[0];
    let channel = client.channel();
    client.call(channel, &consume("q", "tag"));
    until(
        &detailed,
        &format!("rabbitmq_detailed_queue_messages_unacked{labels}"),
        |unacked| unacked == count,
    );
    until(
        &detailed,
        &format!("rabbitmq_detailed_queue_consumers{labels}"),
        |consumers| consumers == 1.0,
    );
    // The response contains only the requested vhost and metric families.
    let (_, text) = scrape(&nodes()[0], &detailed);
    assert!(
        !text.contains("vhost=\"/\"") && !text.contains("channel"),
        "{text}"
    );
    let none = format!("{detailed}&queue=nope");
    assert_eq!(
        sum(&none, &format!("rabbitmq_detailed_queue_messages{labels}")),
        0.0
    );
    client.call(channel, &delete("q"));
    until(
        &detailed,
        &format!("rabbitmq_detailed_queue_info{labels}"),
        |queues| queues == 0.0,
    );
}

#[test]
fn the_head_timestamp_is_in_metrics_and_queue_lists() {
    let case = Case::new();
    let account = Account::new(&case);
    let vhost = &account.name;
    let mut client = account.login(0).connect();
    let channel = client.channel();
    client.confirm(channel);
    client.call(channel, &durable("durable"));
    client.call(channel, &exclusive("transient"));
    let path = format!("/metrics/detailed?family=queue_metrics&vhost={vhost}");
    for queue in ["durable", "transient"] {
        for seconds in [7, 8] {
            let properties = Properties {
                timestamp: Some(seconds),
                ..Properties::default()
            };
            client.publish(channel, "", queue, &properties, b"body");
        }
        client.confirmed(channel);
        let name = format!(
            "rabbitmq_detailed_queue_head_message_timestamp{{vhost=\"{vhost}\",queue=\"{queue}\"}}"
        );
        until(&path, &name, |seconds| seconds == 7.0);
    }
    super::until(&format!("/queues/{vhost}"), "reported", |queues| {
        queues[0]["head_message_timestamp"] == 7 && queues[1]["head_message_timestamp"] == 7
    });
}

#[test]
fn channels_count_by_exchange_and_queue() {
    let case = Case::new();
    let account = Account::new(&case);
    let vhost = &account.name;
    let mut client = account.login(0).connect();
    let channel = client.channel();
    client.confirm(channel);
    client.call(channel, &durable("q"));
    client.publish(channel, "", "q", &Properties::default(), b"body");
    client.confirmed(channel);
    client.call(channel, &consume("q", "tag"));
    let path = format!("/metrics/per-object?vhost={vhost}");
    let route =
        format!("queue_vhost=\"{vhost}\",queue=\"q\",exchange_vhost=\"{vhost}\",exchange=\"\"");
    for (name, labels) in [
        (
            "channel_messages_confirmed",
            format!("vhost=\"{vhost}\",exchange=\"\""),
        ),
        (
            "channel_messages_delivered_ack",
            format!("vhost=\"{vhost}\",queue=\"q\""),
        ),
        ("queue_messages_published", route),
    ] {
        let start = format!("rabbitmq_{name}_total{{channel=");
        let end = format!(",{labels}}}");
        await_some(&format!("{name} has {labels}"), PATIENCE, || {
            let mut all = nodes()
                .into_iter()
                .flat_map(|node| series(&scrape(&node, &path).1));
            let found = all.find(|(key, _)| key.starts_with(&start) && key.ends_with(&end));
            if found.as_ref().is_some_and(|(_, value)| *value == 1.0) {
                Ok(())
            } else {
                Err(format!("it is {found:?}"))
            }
        });
    }
    let name = format!(
        "rabbitmq_queue_exchange_messages_published_total{{vhost=\"{vhost}\",queue=\"q\",exchange=\"\"}}"
    );
    until(&path, &name, |published| published == 1.0);
}

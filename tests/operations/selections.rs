//! Scans of messages while queues are dormant and nodes fail.

use serde_json::{Value, json};
use warren_tests::amqp::shorthand::{durable, fill, quorum};
use warren_tests::cluster::{Cluster, NODES, PATIENCE, await_some};
use warren_tests::http::{get, metric, spawn_with_http};

const ALL_NODES: [usize; NODES] = [0, 1, 2];

fn start() -> Cluster {
    let mut cluster = Cluster::prepare(&[("WARREN_LIMITS_IDLE_REPLICAS_MAX", "0")]);
    for node in ALL_NODES {
        spawn_with_http(&mut cluster, node);
    }
    cluster.await_healthy();
    cluster
}

#[test]
fn a_scan_wakes_only_the_queues_that_have_messages() {
    let cluster = start();
    let mut client = cluster.login(0).connect();
    let channel = client.channel();
    for number in 0..20 {
        client.call(channel, &durable(&format!("idle-{number}")));
    }
    fill(&mut client, "idle-7", &["old"]);
    client.close();
    await_some("all queues are dormant", PATIENCE, || {
        match metric(&cluster, &ALL_NODES, "warren_awake_replicas") {
            0 => Ok(()),
            awake => Err(format!("{awake} are awake")),
        }
    });

    let wake_ups = || metric(&cluster, &ALL_NODES, "warren_replica_wake_ups_total");
    let before = wake_ups();
    let arguments = ["list_messages", "--columns", "queue"];
    let rows = cluster.rows(1, &arguments).expect("it is listed");
    assert_eq!(rows, [json!({"queue": "idle-7"})]);
    assert!(wake_ups() - before < 20);

    // The statistics do not show this message yet.
    fill(&mut cluster.login(2).connect(), "idle-3", &["new"]);
    let rows = cluster.rows(1, &arguments).expect("it is listed");
    assert_eq!(rows.len(), 2, "{rows:?}");
    cluster.finish();
}

#[test]
fn a_scan_goes_on_with_the_next_leader() {
    let mut cluster = start();
    let mut client = cluster.login(1).connect();
    let channel = client.channel();
    client.call(channel, &quorum("jobs"));
    cluster.lead(1, "jobs", 0);
    fill(&mut client, "jobs", &["1", "2", "3"]);

    let page = |cluster: &Cluster, node, query: &str| -> Value {
        let path = format!("warren/queues/%2F/jobs/messages?{query}");
        await_some("a leader answers", PATIENCE, || {
            let page = get(cluster, node, &path);
            if page["messages"].is_array() {
                Ok(page)
            } else {
                Err(page.to_string())
            }
        })
    };
    let first = page(&cluster, 1, "count=1");
    let cursor = first["cursor"].as_str().expect("two messages are left");

    cluster.kill(0);
    fill(&mut client, "jobs", &["late"]);
    let second = page(&cluster, 2, &format!("cursor={cursor}"));
    let messages = second["messages"].as_array().expect("a list");
    let bodies = Vec::from_iter(messages.iter().map(|message| &message["payload"]));
    assert_eq!(bodies, ["2", "3"]);
    assert_eq!(second["cursor"], Value::Null);
    cluster.finish();
}

//! Pausing a queue: what it stops, who may do it, where it is shown, and what it survives. The
//! machine's own tests have the rules in detail.

use serde_json::json;
use warren_tests::amqp::method::QueueDeclare;
use warren_tests::amqp::shorthand::{ack, consume, counts, durable, fill, prefetch, with};
use warren_tests::amqp::wire::Table;
use warren_tests::cluster::{Cluster, PATIENCE, await_some};
use warren_tests::http::{ask, await_fields, metric, metrics_address, spawn_with_http};
use warren_tests::operator::{ctl, refused};

/// The user `shop` with the password `shop-secret`.
const SHOP: &str = "authorization: Basic c2hvcDpzaG9wLXNlY3JldA==";

fn start_single() -> Cluster {
    let mut cluster = Cluster::prepare(&[]);
    cluster.prepare_single();
    spawn_with_http(&mut cluster, 0);
    cluster.await_ready(0);
    cluster
}

/// Sends a `PUT` as the user `shop`, and checks the response's status.
#[track_caller]
fn put(cluster: &Cluster, path: &str, status: u16) {
    let request = format!("PUT /api/queues/%2F/{path}");
    let response = ask(&cluster.tls_address(0), &request, SHOP, "");
    let expected = format!("HTTP/1.1 {status} ");
    assert!(response.starts_with(&expected), "{request}: {response}");
}

#[test]
fn a_paused_queue_takes_publishes_and_settlements_and_delivers_nothing() {
    let cluster = start_single();
    let transient = QueueDeclare {
        durable: false,
        ..durable("transient")
    };
    let declarations = [
        with("classic", "classic", Table::default()),
        with("quorum", "quorum", Table::default()),
        transient,
    ];
    for declaration in declarations {
        let queue = declaration.queue.as_str();
        let mut client = cluster.login(0).connect();
        let channel = client.channel();
        client.call(channel, &declaration);
        fill(&mut client, queue, &["1"]);
        client.call(channel, &prefetch(1));
        client.call(channel, &consume(queue, "worker"));
        assert_eq!(client.delivery(channel).text(), "1");

        ctl(&cluster, 0, &["pause_queue", queue]);
        client.send(channel, &ack(1));
        fill(&mut client, queue, &["2", "3"]);
        // Neither a redeclaration nor a policy ends the pause.
        client.call(channel, &declaration);
        ctl(
            &cluster,
            0,
            &["set_policy", queue, queue, r#"{"max-length":9}"#],
        );
        assert!(client.get(channel, queue, true).is_none(), "{queue}");
        assert_eq!(counts(&mut client, channel, queue), (2, 1), "{queue}");
        let row = cluster.queue(0, queue).expect("it is listed");
        assert_eq!(row["state"], "paused");
        assert_eq!(row["messages_unacknowledged"], 0);

        ctl(&cluster, 0, &["resume_queue", queue]);
        assert_eq!(client.delivery(channel).text(), "2");
        client.close();
    }

    let mut client = cluster.login(0).connect();
    let channel = client.channel();
    client.call(channel, &with("log", "stream", Table::default()));
    refused(&cluster, 0, &["pause_queue", "log"], "is a stream");
}

#[test]
fn a_pause_needs_the_permission_to_configure_and_shows_its_author() {
    let cluster = start_single();
    ctl(&cluster, 0, &["add_user", "shop", "shop-secret"]);
    ctl(&cluster, 0, &["set_user_tags", "shop", "management"]);
    ctl(
        &cluster,
        0,
        &["set_permissions", "shop", "^own$", ".*", ".*"],
    );
    let mut client = cluster.login(0).connect();
    let channel = client.channel();
    client.call(channel, &durable("own"));
    client.call(channel, &durable("foreign"));

    put(&cluster, "absent/pause", 404);
    put(&cluster, "foreign/pause", 401);
    put(&cluster, "foreign/resume", 401);
    put(&cluster, "own/pause", 204);
    // A second pause keeps the first one's author.
    ctl(&cluster, 0, &["pause_queue", "own"]);

    let paused = json!({"/state": "paused", "/paused_by": "shop"});
    await_fields(&cluster, 0, "queues/%2F/own", &paused);
    let in_table = json!({"/attention/paused": 1, "/items/0/paused_by": "shop"});
    await_fields(&cluster, 0, "warren/queues?attention=paused", &in_table);
    let listed = ctl(
        &cluster,
        0,
        &["list_queues", "name", "paused_by", "paused_since"],
    );
    assert!(listed.contains("own\tshop\t20"), "{listed}");
    await_some("the metrics count the queue", PATIENCE, || {
        match metric(&cluster, &[0], "warren_queue_paused") {
            1 => Ok(()),
            other => Err(other.to_string()),
        }
    });
    let scrape = ask(
        &metrics_address(&cluster, 0),
        "GET /metrics/per-object",
        SHOP,
        "",
    );
    let series = r#"warren_queue_paused_since_seconds{vhost="/",queue="own",paused_by="shop"}"#;
    assert!(scrape.contains(series), "{scrape}");
    let trail = ctl(&cluster, 0, &["list_events", "--operation", "pause_queue"]);
    assert!(trail.contains("shop") && trail.contains("own"), "{trail}");
    assert!(!ctl(&cluster, 0, &["export_definitions"]).contains("pause"));

    put(&cluster, "own/resume", 204);
    put(&cluster, "own/resume", 204);
    let running = json!({"/state": "running", "/paused_by": null});
    await_fields(&cluster, 0, "queues/%2F/own", &running);
}

#[test]
fn a_pause_outlasts_its_leader_and_a_restart_of_all_nodes() {
    let mut cluster = Cluster::start();
    let mut client = cluster.login(0).connect();
    let channel = client.channel();
    client.call(channel, &with("jobs", "quorum", Table::default()));
    fill(&mut client, "jobs", &["1"]);
    client.close();
    cluster.lead(0, "jobs", 0);
    ctl(&cluster, 1, &["pause_queue", "jobs"]);

    cluster.kill(0);
    let mut client = cluster.login(1).connect();
    let channel = client.channel();
    assert!(client.get(channel, "jobs", true).is_none());
    drop(client);

    cluster.kill_all(&[1, 2]);
    cluster.start_all();
    let mut client = cluster.login(0).connect();
    let channel = client.channel();
    client.call(channel, &consume("jobs", "worker"));
    assert_eq!(counts(&mut client, channel, "jobs"), (1, 1));
    ctl(&cluster, 2, &["resume_queue", "jobs"]);
    assert_eq!(client.delivery(channel).text(), "1");
    client.close();
    cluster.finish();
}

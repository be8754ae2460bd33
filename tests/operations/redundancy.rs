//! A cluster adds and spreads replicas by itself, says what it lacks, and lets its clients go when
//! it has no majority.

use std::net::TcpStream;

use serde_json::json;
use warren_tests::amqp::fallible::End;
use warren_tests::cluster::{Cluster, PATIENCE, await_some, name};
use warren_tests::http::{await_fields, metric, spawn_with_http};
use warren_tests::load::{declare, open, publish, publisher};
use warren_tests::mqtt::{clean, connect, message, persistent, text};
use warren_tests::operator::{await_voters, ctl, refused};

use crate::counts;

const AT_ONCE: (&str, &str) = ("WARREN_CLUSTER_RECONCILE_DELAY_MS", "0");

#[track_caller]
fn await_warning(cluster: &Cluster, node: usize, text: &str) {
    await_some(&format!("the log warns: {text}"), PATIENCE, || {
        let is_logged = cluster
            .log(node)
            .lines()
            .any(|line| line.contains(" WARN ") && line.contains(text));
        is_logged.then_some(()).ok_or_else(|| cluster.tail(node))
    });
}

#[test]
fn what_a_lone_node_has_stored_outlives_it_once_others_have_joined() {
    let mut cluster = Cluster::prepare(&[AT_ONCE, ("WARREN_CLUSTER_TARGET_SIZE", "3")]);
    cluster.start_single();
    let mut connection = publisher(&cluster, 0);
    connection
        .declare("jobs", "classic", PATIENCE)
        .expect("a lone node declares");
    publish(&mut connection, "jobs", vec![b"job".to_vec(); 10]);
    let mut device = connect(&cluster, 0, &persistent("device"));
    device.subscribe("news", 1);
    device.disconnect();
    connect(&cluster, 0, &clean("sensor")).publish(message("news", 1, "kept"));
    assert!(
        cluster
            .ctl(0, &["has_reached_target_cluster_size"])
            .is_err()
    );

    ctl(&cluster, 0, &["pause_reconciliation"]);
    (1..=2).for_each(|node| cluster.join(node));
    await_warning(&cluster, 0, "1 of 3, on warren1; reconciliation is paused");
    refused(
        &cluster,
        1,
        &["check_redundancy"],
        "Too few replicas for 2 queues",
    );
    assert!(!ctl(&cluster, 1, &["export_definitions", "-"]).contains("paused"));
    ctl(&cluster, 1, &["resume_reconciliation"]);
    ctl(&cluster, 1, &["await_redundancy"]);
    await_voters(&cluster, 1, "jobs", &[0, 1, 2]);

    cluster.kill(0);
    assert_eq!(
        text(&connect(&cluster, 1, &persistent("device")).take()),
        "kept"
    );
    assert_eq!(
        open(&cluster, 2)
            .declare("jobs", "classic", PATIENCE)
            .expect("a majority runs")
            .messages,
        10
    );
    ctl(&cluster, 1, &["has_reached_target_cluster_size"]);
    await_warning(&cluster, 1, "no answer from warren1");
    cluster.finish();
}

#[test]
fn replicas_leave_a_crowded_zone_and_a_dead_node_as_soon_as_there_is_room() {
    let mut cluster = Cluster::prepare(&[AT_ONCE, ("WARREN_CLUSTER_REPLACE_AFTER_MS", "1000")]);
    for (node, zone) in ["east", "east", "west"].into_iter().enumerate() {
        cluster.configure(node, "node", &format!("zone = {zone:?}"));
    }
    cluster.start_all();
    declare(&cluster, &[("jobs", "quorum")]);
    await_warning(
        &cluster,
        2,
        "half of the replicas or more are in zone east (warren1, warren2)",
    );
    let loss = |cluster: &Cluster, what| {
        cluster
            .rows(2, &["predict_node_loss", what])
            .expect("it runs")
            .remove(0)
    };
    let east = loss(&cluster, "east");
    assert_eq!(
        (&east["stopping"], &east["metadata"]),
        (&json!(1), &json!("stopping")),
        "{east}"
    );
    assert_ne!(loss(&cluster, "west")["metadata"], "stopping");
    refused(
        &cluster,
        2,
        &["predict_node_loss", "south"],
        "south is neither a node nor a zone",
    );

    cluster.prepare_new(3);
    cluster.configure(3, "cluster", "join = true");
    cluster.configure(3, "node", "zone = \"north\"");
    cluster.start_node(3);
    cluster.has_members(&[0, 1, 2, 3]);
    let kept = await_some("one replica has left the zone", PATIENCE, || {
        let members = cluster.rows(2, &["list_queues", "members"])?[0]["members"].to_string();
        let east = Vec::from_iter((0..2).filter(|node| members.contains(&name(*node))));
        (east.len() == 1).then(|| east[0]).ok_or(members)
    });
    await_voters(&cluster, 2, "jobs", &[kept, 2, 3]);
    assert_eq!(loss(&cluster, "east")["stopping"], 0);
    cluster.kill(kept);
    await_voters(&cluster, 2, "jobs", &[1 - kept, 2, 3]);
    cluster.finish();
}

#[test]
fn a_node_that_the_others_refuse_lets_its_clients_go_and_says_why() {
    let mut cluster = counts::start();
    let mut worker = open(&cluster, 0);
    let mut device = connect(&cluster, 0, &clean("device"));
    cluster.kill_all(&[1, 2]);
    let end = worker.next(PATIENCE).expect_err("the connection ends");
    assert!(
        matches!(end, End::Closed { code: 320, .. })
            && end.to_string().contains("cut off from the majority"),
        "{end}"
    );
    assert!(device.ended().is_some(), "with a reason");
    assert!(
        [cluster.address(0), cluster.mqtt_address(0)]
            .iter()
            .all(|address| TcpStream::connect(address).is_err())
    );
    await_warning(
        &cluster,
        0,
        "Node warren1 has no majority: it does not hear warren2, warren3",
    );
    await_fields(
        &cluster,
        0,
        "warren/redundancy",
        &json!({"/findings/0/kind": "no_majority"}),
    );
    assert_eq!(metric(&cluster, &[0], "warren_no_majority"), 1);

    (1..=2).for_each(|node| spawn_with_http(&mut cluster, node));
    cluster.await_healthy();
    await_warning(&cluster, 0, "The majority is back");
    assert_eq!(metric(&cluster, &[0], "warren_no_majority"), 0);
    publish(&mut publisher(&cluster, 0), "jobs", [b"job".to_vec()]);
    cluster.finish();
}

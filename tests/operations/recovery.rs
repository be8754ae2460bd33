//! Forced recovery after permanent quorum loss: the survivors continue with the data that they
//! hold.

use std::fs;
use std::path::Path;

use warren_tests::amqp::fallible::Connection;
use warren_tests::cluster::{Cluster, PATIENCE, await_some, name};
use warren_tests::load::{cluster_with, publish, publisher, take_each_once};
use warren_tests::operator::{await_members, await_voters, ctl, refused};
use warren_tests::program::{own, warren};

const MESSAGES: u64 = 200;

fn number(body: &[u8]) -> u64 {
    let text = std::str::from_utf8(body).expect("they were published as text");
    text.parse().expect("they were published as numbers")
}

/// Publishes one message per number and waits for the confirms.
#[track_caller]
fn publish_numbers(cluster: &Cluster, node: usize, queue: &str, numbers: std::ops::Range<u64>) {
    let mut connection = publisher(cluster, node);
    publish(
        &mut connection,
        queue,
        numbers.map(|number| number.to_string().into_bytes()),
    );
    connection.close(PATIENCE).expect("it serves");
}

/// Drains a queue through `node`, expecting each message exactly once.
#[track_caller]
fn take_all(cluster: &Cluster, node: usize, queue: &str, total: u64) {
    let mut connection = Connection::open(&cluster.address(node), PATIENCE).expect("it serves");
    take_each_once(&mut connection, queue, total, |delivery| {
        number(&delivery.body)
    });
    connection.close(PATIENCE).expect("it serves");
}

/// Changes a queue's members to exactly `replicas`.
#[track_caller]
fn place(cluster: &Cluster, queue: &str, all: &[usize], replicas: &[usize]) {
    for node in replicas {
        ctl(cluster, replicas[0], &["add_member", queue, &name(*node)]);
    }
    await_voters(cluster, replicas[0], queue, &{
        let rows = cluster
            .rows(replicas[0], &["quorum_status", queue])
            .expect("it answers");
        let there = |node: &&usize| rows.iter().any(|row| row["Node Name"] == name(**node));
        all.iter().filter(there).copied().collect::<Vec<usize>>()
    });
    for node in all.iter().filter(|node| !replicas.contains(node)) {
        // Ignore errors: the node may have no replica to remove.
        let _ = cluster.ctl_within(replicas[0], 40, &["delete_member", queue, &name(*node)]);
    }
    await_voters(cluster, replicas[0], queue, replicas);
}

#[test]
fn forced_recovery_keeps_the_messages_of_the_only_survivor_of_three() {
    let mut cluster = cluster_with(&[
        ("left", "quorum"),
        ("left.classic", "classic"),
        ("gone", "quorum"),
    ]);
    place(&cluster, "gone", &[0, 1, 2], &[1]);
    for queue in ["left", "left.classic", "gone"] {
        publish_numbers(&cluster, 0, queue, 0..MESSAGES);
    }
    cluster.await_healthy();
    let alone = ["recover_lost_majority", "--survivors", "warren1"];
    let accepted = [
        "recover_lost_majority",
        "--survivors",
        "warren1",
        "--accept-loss",
    ];
    refused(&cluster, 0, &accepted, "in use by another process");
    cluster.kill_all(&[0, 1, 2]);
    refused(
        &cluster,
        0,
        &["recover_lost_majority", "--survivors", "warren1,warren2"],
        "2 of 3 nodes are a majority",
    );
    refused(
        &cluster,
        0,
        &["recover_lost_majority", "--survivors", "warren2"],
        "'warren1' itself must be among",
    );
    refused(
        &cluster,
        0,
        &["recover_lost_majority", "--survivors", "warren1,hare"],
        "'hare' is not one of",
    );
    let report = cluster
        .ctl(0, &alone)
        .expect_err("nothing is done without a word");
    for part in [
        "refused if they return: warren2, warren3",
        "nothing is left; they can be deleted (delete_queue) and declared again: 1\n  queue 'gone' \
         in vhost '/'",
        "queue 'left' in vhost '/'",
        "call it again with --accept-loss",
    ] {
        assert!(report.contains(part), "{part:?} is not in {report}");
    }
    ctl(&cluster, 0, &accepted);
    // The command is idempotent.
    ctl(&cluster, 0, &accepted);
    cluster.has_members(&[0]);
    cluster.start_node(0);
    await_members(&cluster);
    for part in [
        "forced recovery of the group",
        "requested a forced recovery",
    ] {
        assert!(
            cluster.log(0).contains(part),
            "it does not say {part:?} loudly"
        );
    }
    for queue in ["left", "left.classic"] {
        publish_numbers(&cluster, 0, queue, MESSAGES..2 * MESSAGES);
        take_all(&cluster, 0, queue, 2 * MESSAGES);
    }
    let row = cluster.queue(0, "gone").expect("it is listed");
    assert_eq!(row["state"], "down", "{row}");
    ctl(&cluster, 0, &["delete_queue", "gone"]);
    // The lost nodes come back: first one, then both, which is a majority of the old cluster.
    let failed = cluster.refused(1, &[]);
    assert_eq!(failed.status.code(), Some(78), "{}", failed.log);
    for node in [1, 2] {
        cluster.spawn(node);
    }
    for node in [1, 2] {
        assert_eq!(
            cluster.await_exit(node).code(),
            Some(78),
            "{}",
            cluster.tail(node)
        );
        // The node learns of the refusal on an outgoing or an incoming link, whichever comes first.
        let log = cluster.log(node);
        let reasons = [
            "it was removed from the cluster",
            "went through a forced recovery in which",
        ];
        assert!(reasons.iter().any(|reason| log.contains(reason)), "{log}");
    }
    // The survivor restarts with its data, and others join with empty disks.
    cluster.kill(0);
    cluster.start_node(0);
    for node in [1, 2] {
        fs::remove_dir_all(cluster.data(node)).expect("it is there");
        cluster.join(node);
    }
    await_members(&cluster);
    place(&cluster, "left", &[0, 1, 2], &[0, 1, 2]);
    publish_numbers(&cluster, 1, "left", 0..MESSAGES);
    cluster.kill(0);
    await_some("the others lead", PATIENCE, || {
        match cluster.leader(1, "left") {
            0 => Err("warren1 leads".to_owned()),
            _ => Ok(()),
        }
    });
    take_all(&cluster, 2, "left", MESSAGES);
    cluster.start_node(0);
    cluster.await_healthy();
    cluster.finish();
}

#[test]
fn forced_recovery_works_with_two_survivors_of_five() {
    const ALL: [usize; 5] = [0, 1, 2, 3, 4];
    let mut cluster = cluster_with(&[("one", "quorum"), ("two", "quorum"), ("most", "quorum")]);
    ctl(&cluster, 0, &["pause_reconciliation"]);
    cluster.join(3);
    cluster.join(4);
    await_members(&cluster);
    place(&cluster, "one", &ALL, &[0, 1, 3]);
    place(&cluster, "two", &ALL, &[0, 1, 2, 3, 4]);
    place(&cluster, "most", &ALL, &[2, 3, 4]);
    for queue in ["one", "two", "most"] {
        publish_numbers(&cluster, 4, queue, 0..MESSAGES);
    }
    cluster.await_healthy();
    // One queue loses its quorum while the metadata group does not. The queue is recovered from its
    // surviving replica.
    cluster.kill_all(&[0, 1]);
    cluster.has_members(&[2, 3, 4]);
    await_some("it is without a leader", PATIENCE, || {
        let row = cluster.queue(3, "one")?;
        if row["state"] == "running" {
            Err(row.to_string())
        } else {
            Ok(())
        }
    });
    refused(
        &cluster,
        2,
        &["forget_cluster_node", "warren1"],
        "'one' in vhost '/'",
    );
    refused(
        &cluster,
        2,
        &["force_shrink_member_to_current_member", "one"],
        "the node has no replica of it",
    );
    refused(
        &cluster,
        3,
        &["force_shrink_member_to_current_member", "most"],
        "a majority of its replicas can vote",
    );
    ctl(
        &cluster,
        3,
        &["force_shrink_member_to_current_member", "one"],
    );
    await_voters(&cluster, 3, "one", &[3]);
    publish_numbers(&cluster, 4, "one", MESSAGES..2 * MESSAGES);
    // Then the metadata group loses its quorum too.
    cluster.kill_all(&[2, 3, 4]);
    for node in [3, 4] {
        ctl(
            &cluster,
            node,
            &[
                "recover_lost_majority",
                "--survivors",
                "warren4,warren5",
                "--accept-loss",
            ],
        );
    }
    cluster.has_members(&[3, 4]);
    for node in [3, 4] {
        cluster.spawn(node);
    }
    for node in [3, 4] {
        cluster.await_ready(node);
    }
    await_members(&cluster);
    for (queue, replicas, total) in [
        ("one", &[3][..], 2 * MESSAGES),
        ("two", &[3, 4], MESSAGES),
        ("most", &[3, 4], MESSAGES),
    ] {
        await_voters(&cluster, 4, queue, replicas);
        take_all(&cluster, 4, queue, total);
    }
    cluster.spawn(2);
    assert_eq!(
        cluster.await_exit(2).code(),
        Some(78),
        "{}",
        cluster.tail(2)
    );
    cluster.await_healthy();
    cluster.finish();
}

/// Restarts the nodes with empty disks, all at once.
fn lose_disks(cluster: &mut Cluster, nodes: &[usize]) {
    cluster.kill_all(nodes);
    for node in nodes {
        fs::remove_dir_all(cluster.data(*node)).expect("it is there");
        cluster.spawn(*node);
    }
}

/// Waits until the command's output on node 0 has all of `parts`.
#[track_caller]
fn await_advice(cluster: &Cluster, command: &[&str], parts: &[&str]) {
    await_some("the way out is named", PATIENCE, || {
        let text = cluster.ctl(0, command)?;
        parts
            .iter()
            .all(|part| text.contains(part))
            .then_some(())
            .ok_or(text)
    });
}

#[test]
fn a_queue_whose_running_replicas_have_no_majority_of_votes_goes_on_as_explained() {
    let mut cluster = cluster_with(&[("orders", "quorum")]);
    publish_numbers(&cluster, 0, "orders", 0..MESSAGES);
    ctl(&cluster, 0, &["pause_reconciliation"]);
    cluster.join(3);
    cluster.join(4);
    await_some("all five vote on the metadata", PATIENCE, || {
        let rows = cluster.rows(0, &["metadata_store_status"])?;
        let voters = rows.iter().filter(|row| row["Membership"] == "voter");
        (voters.count() == 5)
            .then_some(())
            .ok_or_else(|| format!("{rows:?}"))
    });
    cluster.await_healthy();
    lose_disks(&mut cluster, &[1, 2]);
    let parts = [
        "warren2 has no vote",
        "warren3 has no vote",
        "force_shrink_member_to_current_member on warren1",
    ];
    await_advice(&cluster, &["explain_queue", "orders"], &parts);
    ctl(
        &cluster,
        0,
        &["force_shrink_member_to_current_member", "orders"],
    );
    await_voters(&cluster, 0, "orders", &[0]);
    take_all(&cluster, 0, "orders", MESSAGES);
    cluster.finish();
}

#[test]
fn a_cluster_without_a_majority_of_votes_says_so_and_the_guides_recipes_recover_it() {
    let mut cluster = cluster_with(&[("orders", "quorum")]);
    publish_numbers(&cluster, 0, "orders", 0..MESSAGES);
    cluster.await_healthy();
    lose_disks(&mut cluster, &[1, 2]);
    let parts = [
        "warren2 has no vote",
        "warren3 has no vote",
        "recover_lost_majority --survivors warren1",
    ];
    await_advice(&cluster, &["cluster_status"], &parts);
    cluster.kill_all(&[1, 2]);
    let blocks = include_str!("../../deploy/guide/recovery.md")
        .split("```sh\n")
        .skip(1);
    let recipes: String = blocks
        .filter_map(|block| block.split("```").next())
        .collect();
    let script =
        format!("warrenctl() {{ \"$PROGRAM\" ctl --config \"$CONFIG\" \"$@\"; }}\n{recipes}");
    let mut shell = own(Path::new("sh"));
    shell
        .env("PROGRAM", warren())
        .env("CONFIG", cluster.file(0));
    let output = shell
        .args(["-exc", &script.replace("rabbit@a", &name(0))])
        .output()
        .expect("sh runs");
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    take_all(&cluster, 0, "orders", MESSAGES);
    assert!(
        !cluster
            .ctl(0, &["cluster_status"])
            .expect("it answers")
            .contains("Quorum Loss")
    );
    cluster.finish();
}

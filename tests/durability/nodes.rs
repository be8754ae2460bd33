//! Nodes join a cluster, are forgotten and replaced, under load, and nothing is lost.

use std::fs;

use warren_tests::amqp::fallible::Connection;
use warren_tests::cluster::{Cluster, PATIENCE, await_some, name};
use warren_tests::load::{Load, cluster_with};
use warren_tests::operator::{await_members, await_voters, ctl, refused};

const PROGRESS: u64 = 100;
const QUEUES: [(&str, &str); 2] = [("nodes.classic", "classic"), ("nodes.quorum", "quorum")];
/// Index of the first node that joins later.
const NEW: usize = 3;

#[test]
fn a_fourth_node_joins_under_load_and_carries_queues() {
    let mut cluster = cluster_with(&QUEUES);
    let queues = QUEUES.map(|(queue, _)| queue);
    let load = Load::start_at(&cluster, &[0, 1, 2, NEW], &queues, 2);
    load.await_confirms(PROGRESS, PATIENCE);
    // Otherwise the new node's share of the replicas may come before the commands below.
    ctl(&cluster, 0, &["pause_reconciliation"]);
    cluster.join(NEW);
    await_members(&cluster);
    load.await_confirms(PROGRESS, PATIENCE);
    // Existing queues can add a replica on the new node and transfer leadership to it.
    for queue in queues {
        ctl(&cluster, NEW, &["add_member", queue, &name(NEW)]);
        await_voters(&cluster, 0, queue, &[0, 1, 2, NEW]);
        ctl(&cluster, 1, &["transfer_leadership", queue, &name(NEW)]);
        assert_eq!(cluster.leader(1, queue), NEW);
    }
    load.await_confirms(PROGRESS, PATIENCE);
    load.await_deliveries(PROGRESS, PATIENCE);
    // A queue declared through the new node gets a replica there, and node 0 sees the new node lead
    // it.
    let mut connection =
        Connection::open(&cluster.address(NEW), PATIENCE).expect("the new node serves");
    connection
        .declare("nodes.new", "quorum", PATIENCE)
        .expect("a whole cluster declares");
    cluster.lead(0, "nodes.new", NEW);
    // Peers know the new node only from the metadata. Restart it and one peer with unchanged
    // configuration.
    cluster.kill_all(&[1, NEW]);
    cluster.start_node(1);
    cluster.start_node(NEW);
    await_members(&cluster);
    // Four nodes tolerate one failure, including that of a founder.
    cluster.kill(0);
    load.await_confirms(PROGRESS, PATIENCE);
    cluster.start_node(0);
    cluster.await_healthy();
    load.conclude("joined", &cluster, &queues);
    cluster.finish();
}

#[test]
fn a_dead_node_is_replaced_by_a_new_one_under_load() {
    let mut cluster = cluster_with(&QUEUES);
    let queues = QUEUES.map(|(queue, _)| queue);
    let load = Load::start_at(&cluster, &[0, 1, 2, NEW], &queues, 2);
    load.await_confirms(PROGRESS, PATIENCE);
    refused(
        &cluster,
        0,
        &["forget_cluster_node", "warren3"],
        "Warren on node warren3 must be stopped before it can be removed",
    );
    refused(
        &cluster,
        0,
        &["forget_cluster_node", "warren9"],
        "not in the cluster",
    );
    cluster.kill(2);
    load.await_confirms(PROGRESS, PATIENCE);
    // Join the new node first, so that the dead node's replicas move to it.
    cluster.join(NEW);
    cluster.has_members(&[0, 1, NEW]);
    let shown = ctl(&cluster, 1, &["forget_cluster_node", "warren3"]);
    for queue in queues {
        assert!(shown.contains(&format!("/\t{queue}\t3\tok")), "{shown}");
        await_voters(&cluster, 0, queue, &[0, 1, NEW]);
    }
    await_members(&cluster);
    load.await_confirms(PROGRESS, PATIENCE);
    // The cluster now tolerates the failure of any one node.
    for node in [0, NEW, 1] {
        cluster.kill(node);
        load.await_confirms(PROGRESS, PATIENCE);
        cluster.start_node(node);
        cluster.await_healthy();
    }
    // The forgotten node is refused, logs the reason and exits.
    let failed = cluster.refused(2, &[]);
    assert_eq!(failed.status.code(), Some(78));
    assert!(
        failed.log.contains("it was removed from the cluster"),
        "{}",
        failed.log
    );
    // The node exits on the first refusal from any peer.
    await_some("one of the others says whom it refused", PATIENCE, || {
        let says = |node: usize| {
            cluster
                .log(node)
                .contains("is not part of the cluster any more")
        };
        [0, 1, NEW]
            .into_iter()
            .any(says)
            .then_some(())
            .ok_or_else(|| cluster.tail(0))
    });
    load.await_confirms(PROGRESS, PATIENCE);
    // With an empty data directory, the forgotten node joins again under its old name.
    fs::remove_dir_all(cluster.data(2)).expect("it is there");
    ctl(&cluster, 0, &["pause_reconciliation"]);
    cluster.join(2);
    await_members(&cluster);
    for queue in queues {
        ctl(&cluster, 0, &["add_member", queue, &name(2)]);
        await_voters(&cluster, 0, queue, &[0, 1, 2, NEW]);
    }
    load.await_confirms(PROGRESS, PATIENCE);
    cluster.await_healthy();
    load.conclude("replaced", &cluster, &queues);
    cluster.finish();
}

#[test]
fn nodes_that_cannot_join_or_be_forgotten_are_refused_with_the_reason() {
    let mut cluster = Cluster::start();
    cluster.prepare_new(NEW);
    let seed = format!("warren1={}", cluster.cluster_address(0));
    // The joining node's data directory is not empty.
    let data = cluster.data(NEW);
    fs::create_dir_all(data.join("log")).expect("the directory can be written");
    refused(
        &cluster,
        NEW,
        &["join_cluster", &seed],
        "is not that of a new node, it holds log",
    );
    fs::remove_dir_all(&data).expect("it is there");
    // With the wrong cluster secret, the node logs the reason and exits.
    cluster.configure(NEW, "cluster", "join = true");
    let failed = cluster.refused(
        NEW,
        &[("WARREN_CLUSTER_SECRET", "the secret of another cluster")],
    );
    assert_eq!(failed.status.code(), Some(78), "{}", failed.log);
    assert!(
        failed.log.contains("another cluster secret"),
        "{}",
        failed.log
    );
    let failed = cluster.refused(NEW, &[("WARREN_CLUSTER_NAME", "hares")]);
    assert!(failed.log.contains("belongs to"), "{}", failed.log);
    // The joining node's seed list names a node that does not exist.
    let own = cluster.cluster_address(NEW);
    let other = cluster.cluster_address(0);
    let seeds = format!("warren1={other},stranger=127.0.0.1:1,warren4={own}");
    let failed = cluster.refused(NEW, &[("WARREN_CLUSTER_SEEDS", &seeds)]);
    assert!(
        failed.log.contains("cluster.seeds names 'stranger'"),
        "{}",
        failed.log
    );
    // The joining node's advertised address belongs to another node.
    let seeds = format!("warren1={other},warren4={}", cluster.cluster_address(1));
    let failed = cluster.refused(NEW, &[("WARREN_CLUSTER_SEEDS", &seeds)]);
    assert!(
        failed.log.contains("is that of node 'warren2' already"),
        "{}",
        failed.log
    );
    // Running `join_cluster` locally on the stopped node needs no configuration change.
    fs::remove_dir_all(&data).expect("it is there");
    cluster.prepare_new(NEW);
    ctl(&cluster, NEW, &["join_cluster", &seed]);
    refused(
        &cluster,
        NEW,
        &["join_cluster", &seed],
        "has joined a cluster already",
    );
    cluster.start_node(NEW);
    cluster.has_members(&[0, 1, 2, NEW]);
    await_members(&cluster);
    // A stopped node cannot be forgotten while it holds a queue's only replica.
    let mut connection =
        Connection::open(&cluster.address(NEW), PATIENCE).expect("the new node serves");
    connection
        .declare("nodes.only", "quorum", PATIENCE)
        .expect("a whole cluster declares");
    for other in cluster
        .rows(0, &["quorum_status", "nodes.only"])
        .expect("it answers")
    {
        let other = other["Node Name"].as_str().unwrap_or_default().to_owned();
        if other != name(NEW) {
            ctl(&cluster, 0, &["delete_member", "nodes.only", &other]);
        }
    }
    await_voters(&cluster, 0, "nodes.only", &[NEW]);
    connection.close(PATIENCE).expect("the new node serves");
    assert!(cluster.stop(NEW).success());
    let reason = "1 queue(s) have their only replica on node warren4";
    await_some("it is down", PATIENCE, || {
        match cluster.ctl(0, &["forget_cluster_node", "warren4"]) {
            Err(error) if error.contains(reason) && error.contains("'nodes.only'") => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
    cluster.start_node(NEW);
    ctl(&cluster, 0, &["delete_queue", "nodes.only"]);
    assert!(cluster.stop(NEW).success());
    await_some("it can be forgotten", PATIENCE, || {
        cluster.ctl_within(0, 40, &["forget_cluster_node", "warren4"])
    });
    cluster.has_members(&[0, 1, 2]);
    await_members(&cluster);
    cluster.finish();
}

//! Nodes are killed under load, one after another and all at once.

use std::time::{Duration, Instant};

use warren_tests::cluster::{NODES, PATIENCE, name};
use warren_tests::load::{Load, cluster_with};

const ROUNDS: usize = 10;
/// Confirms that each publisher must receive before the test moves to its next step.
const PROGRESS: u64 = 100;
const QUEUES: [(&str, &str); 2] = [("kills.classic", "classic"), ("kills.quorum", "quorum")];

#[test]
fn each_node_is_killed_in_turn_for_ten_rounds() {
    let mut cluster = cluster_with(&QUEUES);
    let queues = QUEUES.map(|(queue, _)| queue);
    let load = Load::start(&cluster, &queues, 3);
    load.await_confirms(PROGRESS, PATIENCE);
    for round in 0..ROUNDS {
        let node = NODES - 1 - round % NODES;
        let at = Instant::now();
        cluster.kill(node);
        // `PROGRESS` exceeds the confirm window, so this includes messages published after the
        // kill.
        load.await_confirms(PROGRESS, PATIENCE);
        let without = at.elapsed();
        cluster.start_node(node);
        load.await_confirms(PROGRESS, PATIENCE);
        load.await_deliveries(PROGRESS, PATIENCE);
        cluster.await_healthy();
        println!(
            "round {round}: {} killed, all publishers went on after {:.2} s, whole again after \
             {:.2} s",
            name(node),
            without.as_secs_f32(),
            at.elapsed().as_secs_f32()
        );
    }
    load.conclude("ten rounds", &cluster, &queues);
    cluster.finish();
}

#[test]
fn all_nodes_are_killed_together() {
    let mut cluster = cluster_with(&QUEUES);
    let queues = QUEUES.map(|(queue, _)| queue);
    let load = Load::start(&cluster, &queues, 3);
    for _ in 0..2 {
        load.await_confirms(3 * PROGRESS, PATIENCE);
        cluster.kill_all(&[0, 1, 2]);
        let at = Instant::now();
        cluster.start_all();
        println!(
            "all killed, whole again after {:.2} s",
            at.elapsed().as_secs_f32()
        );
    }
    load.await_confirms(PROGRESS, PATIENCE);
    load.conclude("all at once", &cluster, &queues);
    cluster.finish();
}

#[test]
fn a_killed_node_catches_up_from_far_behind() {
    // The restarted node needs a snapshot, because its peers have compacted their logs meanwhile.
    let mut cluster = cluster_with(&QUEUES);
    let queues = QUEUES.map(|(queue, _)| queue);
    let load = Load::start(&cluster, &queues, 2);
    load.await_confirms(PROGRESS, PATIENCE);
    cluster.kill(2);
    load.await_confirms(40 * PROGRESS, PATIENCE);
    cluster.start_node(2);
    cluster.await_healthy();
    // The restarted node is now needed for the quorum.
    cluster.kill(1);
    load.await_confirms(PROGRESS, PATIENCE);
    cluster.start_node(1);
    cluster.await_healthy();
    load.conclude("late node", &cluster, &queues);
    cluster.finish();
}

#[test]
fn a_node_stops_gracefully_under_load() {
    let mut cluster = cluster_with(&QUEUES);
    let queues = QUEUES.map(|(queue, _)| queue);
    let load = Load::start(&cluster, &queues, 2);
    for node in 0..NODES {
        load.await_confirms(PROGRESS, PATIENCE);
        let at = Instant::now();
        let status = cluster.stop(node);
        assert!(
            status.success(),
            "{} ended with {status}: {}",
            name(node),
            cluster.tail(node)
        );
        assert!(
            at.elapsed() < Duration::from_secs(20),
            "it took {:?} to stop",
            at.elapsed()
        );
        load.await_confirms(PROGRESS, PATIENCE);
        cluster.start_node(node);
        cluster.await_healthy();
    }
    load.conclude("orderly", &cluster, &queues);
    cluster.finish();
}

#[test]
fn a_frozen_leader_is_replaced_and_its_node_rejoins() {
    let mut cluster = cluster_with(&QUEUES);
    let queues = QUEUES.map(|(queue, _)| queue);
    let leader = cluster.leader(0, queues[0]);
    // Clients avoid the node to be frozen: their connections would stay open and hang.
    let others: Vec<usize> = (0..NODES).filter(|node| *node != leader).collect();
    let load = Load::start_at(&cluster, &others, &queues, 2);
    for _ in 0..2 {
        load.await_confirms(PROGRESS, PATIENCE);
        let at = Instant::now();
        cluster.freeze(leader);
        load.await_confirms(PROGRESS, PATIENCE);
        println!(
            "{} frozen, publishers went on after {:.2} s",
            name(leader),
            at.elapsed().as_secs_f32()
        );
        cluster.thaw(leader);
        load.await_confirms(PROGRESS, PATIENCE);
        cluster.await_healthy();
    }
    let connections = load.notes().connections;
    assert_eq!(connections, 8, "clients of the other nodes were thrown off");
    load.conclude("frozen", &cluster, &queues);
    cluster.finish();
}

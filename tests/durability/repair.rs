//! Single messages are damaged, on any number of nodes. Only one without any intact copy is lost.

use std::collections::BTreeSet;
use std::fs;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::process::Command;

use warren_tests::amqp::fallible::{Event, Tags};
use warren_tests::cluster::{Cluster, PATIENCE, await_some};
use warren_tests::load::{cluster_with, declare, open, publish, publisher};

const QUEUE: &str = "rots";
const COUNT: u64 = 60;
/// The sizes of bodies that RocksDB keeps in its tables, and in blob files. So many large ones cause two snapshots.
const SMALL: usize = 100;
const MEDIUM: usize = 4_000;
const LARGE: usize = 200_000;

fn label(number: u64) -> String {
    format!("<{number:04}>")
}

/// Publishes each message as an entry of its own.
fn fill(cluster: &Cluster, numbers: Range<u64>, size: usize) {
    let mut connection = publisher(cluster, 0);
    for number in numbers {
        let mut body = label(number).into_bytes();
        body.resize(size, b'.');
        publish(&mut connection, QUEUE, [body]);
    }
}

/// Stops the cluster. With `flushes`, its messages are then in tables and blob files, not in the write-ahead log.
fn stop(cluster: &mut Cluster, flushes: bool) {
    cluster.await_healthy();
    cluster.stop_all();
    if flushes {
        cluster.start_all();
        cluster.stop_all();
    }
}

/// Flips a bit in a node's copy of a message.
fn rot(cluster: &Cluster, node: usize, number: u64) {
    let (label, mut flipped) = (label(number), 0);
    for file in fs::read_dir(cluster.data(node).join("log")).expect("the store is a directory").flatten() {
        let bytes = fs::read(file.path()).expect("the store can be read");
        if let Some(at) = (0..bytes.len()).find(|at| bytes[*at] == b'<' && bytes[*at..].starts_with(label.as_bytes())) {
            let file = fs::OpenOptions::new().write(true).open(file.path()).expect("the store can be written");
            flipped += file.write_at(&[bytes[at + 20] ^ 1], at as u64 + 20).expect("the store can be written");
        }
    }
    assert!(flipped > 0, "message {number} is in no file");
}

/// Consumes until the last message has come, and returns those before it that have not.
fn missing(cluster: &Cluster, count: u64) -> Vec<u64> {
    let mut missing: BTreeSet<u64> = (0..count).collect();
    await_some("the last message comes", PATIENCE, || {
        let mut connection = open(cluster, 0);
        connection.consume(QUEUE, 10, PATIENCE).map_err(|end| end.to_string())?;
        while missing.contains(&(count - 1)) {
            // A queue that has lost an entry after its snapshot closes its connections.
            let event = connection.next(PATIENCE);
            let Ok(Some(Event::Delivered(delivery))) = event else { return Err(format!("{event:?}")) };
            assert!(delivery.body[6..].iter().all(|byte| *byte == b'.'), "a damaged body is delivered");
            missing.retain(|number| !delivery.body.starts_with(label(*number).as_bytes()));
            connection.ack(Tags { tag: delivery.tag, multiple: false }).map_err(|end| end.to_string())?;
        }
        Ok(())
    });
    missing.into_iter().collect()
}

#[test]
fn two_damaged_nodes_repair_each_other_while_the_third_is_down() {
    for size in [SMALL, LARGE] {
        let mut cluster = cluster_with(&[(QUEUE, "quorum")]);
        fill(&cluster, 0..COUNT, size);
        stop(&mut cluster, true);
        for node in [0, 1] {
            rot(&cluster, node, 5 + node as u64);
            rot(&cluster, node, COUNT - 5 + node as u64);
            cluster.spawn(node);
        }
        cluster.await_ready(0);
        assert_eq!(missing(&cluster, COUNT), [0; 0]);
        assert_eq!(cluster.data(0).join("set-aside").exists(), size == SMALL, "only a damaged table costs a copy");
        cluster.finish();
    }
}

#[test]
fn all_write_ahead_logs_are_damaged_in_different_places() {
    let mut cluster = cluster_with(&[(QUEUE, "quorum")]);
    fill(&cluster, 0..COUNT, MEDIUM);
    stop(&mut cluster, false);
    (0..3).for_each(|node| rot(&cluster, node, 10 + 15 * node as u64));
    cluster.start_all();
    assert_eq!(missing(&cluster, COUNT), [0; 0]);
    cluster.finish();
}

#[test]
fn a_single_node_loses_only_the_damaged_messages_and_says_so() {
    let mut cluster = Cluster::prepare(&[]);
    cluster.start_single();
    declare(&cluster, &[(QUEUE, "quorum")]);
    fill(&cluster, 0..COUNT, LARGE);
    stop(&mut cluster, true);
    // The snapshot covers the first of them, and not the second.
    let lost = [5, COUNT - 5];
    lost.into_iter().for_each(|number| rot(&cluster, 0, number));
    cluster.start_all();
    assert_eq!(missing(&cluster, COUNT), lost);
    assert!(cluster.log(0).contains("no replica has an intact copy"));
    let explained = cluster.ctl(0, &["explain_queue", QUEUE]).expect("the node runs");
    assert!(explained.contains("has lost 2 log entries"), "{explained}");
    cluster.finish();
}

/// Runs the line of the guide that ends with `comment`, in a node's data directory.
fn follow_guide(cluster: &Cluster, node: usize, comment: &str) {
    let line = include_str!("../../deploy/guide/recovery.md").lines().find(|line| line.ends_with(comment));
    let status = Command::new("sh").args(["-c", line.expect("a recipe")]).current_dir(cluster.data(node)).status();
    assert!(status.expect("sh runs").success());
}

#[test]
fn all_nodes_start_from_snapshots_of_different_ages() {
    let mut cluster = cluster_with(&[(QUEUE, "quorum")]);
    fill(&cluster, 0..COUNT / 2, SMALL);
    cluster.kill(2);
    fill(&cluster, COUNT / 2..COUNT, SMALL);
    cluster.kill_all(&[0, 1]);
    (0..3).for_each(|node| follow_guide(&cluster, node, "# the store may be old"));
    cluster.start_all();
    assert_eq!(missing(&cluster, COUNT), [0; 0]);
    cluster.finish();
}

#[test]
fn a_store_that_was_set_aside_is_put_back() {
    let mut cluster = Cluster::prepare(&[]);
    cluster.start_single();
    declare(&cluster, &[(QUEUE, "quorum")]);
    fill(&cluster, 0..COUNT, MEDIUM);
    stop(&mut cluster, true);
    let files = fs::read_dir(cluster.data(0).join("log")).expect("the store is a directory");
    let blob = files.flatten().find(|file| file.path().extension().is_some_and(|ending| ending == "blob"));
    let (blob, mislaid) = (blob.expect("the messages are flushed"), cluster.path(0).join("mislaid"));
    fs::rename(blob.path(), &mislaid).expect("the store can be written");
    follow_guide(&cluster, 0, "# the store may be old");
    cluster.start_all();
    cluster.stop_all();
    let place = fs::read_dir(cluster.data(0).join("set-aside")).ok().and_then(|mut places| places.next()?.ok());
    fs::rename(mislaid, place.expect("it is kept").path().join(blob.file_name())).expect("it can be written");
    follow_guide(&cluster, 0, "# put back the store that was set aside last");
    cluster.start_all();
    assert_eq!(missing(&cluster, COUNT), [0; 0]);
    cluster.finish();
}

#[test]
fn a_replica_that_returns_to_a_backlog_gets_only_what_it_has_missed() {
    let mut cluster = cluster_with(&[(QUEUE, "quorum")]);
    fill(&cluster, 0..COUNT, LARGE);
    cluster.await_healthy();
    cluster.kill(2);
    fill(&cluster, COUNT..3 * COUNT, LARGE);
    // Also from a replica that did not lead meanwhile.
    cluster.lead(0, QUEUE, 1);
    cluster.start_node(2);
    cluster.lead(0, QUEUE, 2);
    assert_eq!(missing(&cluster, 3 * COUNT), [0; 0]);
    assert!(!cluster.log(2).contains("receiving a snapshot"));
    cluster.finish();
}

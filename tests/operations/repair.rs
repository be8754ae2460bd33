//! Single messages are damaged, on any number of nodes. Only one without any intact copy is lost.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::process::Command;
use std::{fs, thread};

use serde_json::json;
use warren_tests::amqp::fallible::{Event, Tags};
use warren_tests::amqp::method::QueueBind;
use warren_tests::amqp::shorthand::{drain, until_ready};
use warren_tests::cluster::{Cluster, PATIENCE, await_some};
use warren_tests::load::{await_confirms, cluster_with, declare, open, publish, publisher};

const QUEUE: &str = "rots";
/// The destination of shovels from [`QUEUE`].
const TARGET: &str = "target";
const COUNT: u64 = 60;
/// The sizes of bodies. Only the large ones lie in blob files, and so many of them cause two
/// snapshots.
const SMALL: usize = 100;
const MEDIUM: usize = 3_000;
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

/// Starts only the members: beside a cluster of one, other nodes would end with an error.
fn start(cluster: &mut Cluster) {
    (0..cluster.members().len()).for_each(|node| cluster.spawn(node));
    cluster.await_healthy();
}

/// Stops the cluster. With `flushes`, its messages are then in tables and blob files, not in the
/// write-ahead log.
fn stop(cluster: &mut Cluster, flushes: bool) {
    cluster.await_healthy();
    cluster.stop_all();
    if flushes {
        start(cluster);
        cluster.stop_all();
    }
}

/// Damages a node's copy of a message beyond what its parity corrects.
fn rot(cluster: &Cluster, node: usize, number: u64) {
    rot_within(cluster, node, number, 0..usize::MAX);
}

/// The same for a range of the message's body.
fn rot_within(cluster: &Cluster, node: usize, number: u64, range: Range<usize>) {
    let label = label(number);
    let mut damaged = 0;
    for file in fs::read_dir(cluster.data(node).join("log"))
        .expect("the store is a directory")
        .flatten()
    {
        let bytes = fs::read(file.path()).expect("the store can be read");
        let Some((at, len)) = find_body(&bytes, &label) else {
            continue;
        };
        let file = fs::OpenOptions::new()
            .write(true)
            .open(file.path())
            .expect("the store can be written");
        let zeros = vec![0; range.end.min(len).saturating_sub(range.start)];
        damaged += file
            .write_at(&zeros, (at + range.start) as u64)
            .expect("the store can be written");
    }
    assert!(damaged > 0, "message {number} is in no file");
}

/// The position and the length of the body with this label. The parity of similar bodies can spell
/// the label too, but fewer dots follow it there.
fn find_body(bytes: &[u8], label: &str) -> Option<(usize, usize)> {
    let with_length = |at: usize| {
        let rest = &bytes[at + label.len()..];
        let dots = rest.iter().take_while(|byte| **byte == b'.').count();
        (at, label.len() + dots)
    };
    (0..bytes.len())
        .filter(|at| bytes[*at] == b'<' && bytes[*at..].starts_with(label.as_bytes()))
        .map(with_length)
        .min_by_key(|(_, len)| Reverse(*len))
}

/// Consumes until the last message has come, and returns those before it that have not.
fn missing(cluster: &Cluster, count: u64) -> Vec<u64> {
    let mut missing: BTreeSet<u64> = (0..count).collect();
    await_some("the last message comes", PATIENCE, || {
        let mut connection = open(cluster, 0);
        connection
            .consume(QUEUE, 10, PATIENCE)
            .map_err(|end| end.to_string())?;
        while missing.contains(&(count - 1)) {
            // A queue that has lost an entry after its snapshot closes its connections.
            let event = connection.next(PATIENCE);
            let Ok(Some(Event::Delivered(delivery))) = event else {
                return Err(format!("{event:?}"));
            };
            assert!(
                delivery.body[6..].iter().all(|byte| *byte == b'.'),
                "a damaged body is delivered"
            );
            missing.retain(|number| !delivery.body.starts_with(label(*number).as_bytes()));
            connection
                .ack(Tags {
                    tag: delivery.tag,
                    multiple: false,
                })
                .map_err(|end| end.to_string())?;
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
        assert_eq!(
            cluster.data(0).join("set-aside").exists(),
            size == SMALL,
            "only a damaged table costs a copy"
        );
        cluster.finish();
    }
}

/// A cluster in which [`QUEUE`] and these others get all that is published to `amq.fanout`.
fn cluster_with_fanout(others: usize) -> Cluster {
    let names = Vec::from_iter(
        (0..others)
            .map(|nth| format!("other-{nth}"))
            .chain([QUEUE.to_owned()]),
    );
    let cluster = cluster_with(&Vec::from_iter(
        names.iter().map(|name| (name.as_str(), "quorum")),
    ));
    let mut connection = open(&cluster, 0);
    for name in &names {
        let bind = QueueBind {
            queue: name.as_str().into(),
            exchange: "amq.fanout".into(),
            ..Default::default()
        };
        connection
            .call(&bind, PATIENCE)
            .expect("the cluster is whole");
    }
    cluster
}

/// Publishes in one burst, so that neighbours share their entries.
fn broadcast(cluster: &Cluster, count: u64, size: usize) {
    let mut connection = publisher(cluster, 0);
    for number in 0..count {
        let mut body = label(number).into_bytes();
        body.resize(size, b'.');
        connection
            .publish_to("amq.fanout", "", &Default::default(), &body)
            .expect("the node runs");
    }
    await_confirms(&mut connection, 0);
}

#[test]
fn an_entry_is_put_together_from_copies_in_which_different_messages_are_damaged() {
    for others in [0, 3] {
        let mut cluster = cluster_with_fanout(others);
        broadcast(&cluster, 4 * COUNT, 5_000);
        stop(&mut cluster, true);
        // Wherever the entries end, one of them has more damage on each node than its parity
        // corrects.
        for first in (2 * COUNT..3 * COUNT).step_by(6) {
            (0..3).for_each(|node| rot(&cluster, node, first + 2 * node as u64));
        }
        start(&mut cluster);
        assert_eq!(missing(&cluster, 4 * COUNT), [0; 0]);
        assert!((0..3).any(|node| {
            cluster
                .log(node)
                .contains("put together from damaged copies")
        }));
        cluster.finish();
    }
}

#[test]
fn a_message_that_is_damaged_everywhere_takes_no_neighbour_with_it() {
    for others in [0, 3] {
        let mut cluster = cluster_with_fanout(others);
        broadcast(&cluster, 5 * COUNT, 20_000);
        stop(&mut cluster, true);
        // The snapshot covers the first of them.
        let lost = [COUNT, 5 * COUNT - 5];
        (0..3).for_each(|node| {
            for number in lost.into_iter() {
                rot_within(&cluster, node, number, 5_000..15_000);
            }
        });
        start(&mut cluster);
        assert_eq!(missing(&cluster, 5 * COUNT), lost);
        cluster.finish();
    }
}

#[test]
fn a_node_that_catches_up_gets_each_broadcast_once() {
    const BYTES: u64 = 2 * COUNT * LARGE as u64;
    let mut cluster = cluster_with_fanout(9);
    cluster.kill(2);
    broadcast(&cluster, 2 * COUNT, LARGE);
    // What the other two write goes to their disks and to their sockets.
    let written = |cluster: &mut Cluster, node| {
        let counts =
            fs::read_to_string(format!("/proc/{}/io", cluster.pid(node))).expect("the node runs");
        counts
            .lines()
            .find_map(|line| line.strip_prefix("wchar: ")?.parse::<u64>().ok())
            .expect("Linux counts that")
    };
    let before = written(&mut cluster, 0) + written(&mut cluster, 1);
    cluster.start_node(2);
    cluster.await_healthy();
    cluster.lead(0, QUEUE, 2);
    let sent = written(&mut cluster, 0) + written(&mut cluster, 1) - before;
    let stored = written(&mut cluster, 2);
    assert!(
        sent < 3 * BYTES && (BYTES..2 * BYTES).contains(&stored),
        "{sent} sent and {stored} written for {BYTES}"
    );
    assert_eq!(missing(&cluster, 2 * COUNT), [0; 0]);
    cluster.finish();
}

#[test]
fn all_write_ahead_logs_are_damaged_in_different_places() {
    let mut cluster = cluster_with(&[(QUEUE, "quorum")]);
    fill(&cluster, 0..COUNT, MEDIUM);
    stop(&mut cluster, false);
    (0..3).for_each(|node| rot(&cluster, node, 10 + 15 * node as u64));
    start(&mut cluster);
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
    for number in lost.into_iter() {
        rot(&cluster, 0, number);
    }
    start(&mut cluster);
    assert_eq!(missing(&cluster, COUNT), lost);
    assert!(cluster.log(0).contains("no replica has an intact copy"));
    let explained = cluster
        .ctl(0, &["explain_queue", QUEUE])
        .expect("the node runs");
    assert!(explained.contains("has lost 2 log entries"), "{explained}");
    cluster.finish();
}

/// Empties [`TARGET`] until the last of these messages has come. All others must have come too.
#[track_caller]
fn assert_shovel_moves(cluster: &Cluster, numbers: Range<u64>) {
    let mut moved = BTreeSet::new();
    await_some("the last message is moved", PATIENCE, || {
        moved.extend(get_all(cluster, 0, TARGET));
        let has_last = moved.contains(&label(numbers.end - 1));
        has_last.then_some(()).ok_or_else(|| format!("{moved:?}"))
    });
    let mut missing: Vec<u64> = numbers.collect();
    missing.retain(|number| !moved.contains(&label(*number)));
    assert_eq!(missing, [0; 0]);
}

/// The messages after the lost one get their predecessors' numbers, which the target has seen.
#[test]
fn a_shovel_moves_all_intact_messages_of_a_queue_that_has_lost_an_entry() {
    const TAKEN: u64 = 3;
    const MOVED: u64 = 10;
    let shovel = |cluster: &Cluster, name: &str, count: u64| {
        let shovel = json!({
            "src-uri": "amqp://", "src-queue": QUEUE, "dest-uri": "amqp://", "dest-queue": TARGET,
            "src-delete-after": count,
        });
        cluster
            .ctl(0, &["set_parameter", "shovel", name, &shovel.to_string()])
            .expect("the node runs");
    };
    let mut cluster = Cluster::prepare(&[]);
    cluster.start_single();
    declare(&cluster, &[(QUEUE, "quorum")]);
    declare(&cluster, &[(TARGET, "quorum")]);
    fill(&cluster, 0..COUNT, MEDIUM);

    let mut client = cluster.login(0).attempt().expect("the node serves");
    let channel = client.channel();
    for _ in 0..TAKEN {
        client.get(channel, QUEUE, true).expect("the queue is full");
    }
    shovel(&cluster, "before", MOVED);
    await_some("the shovel has deleted itself", PATIENCE, || {
        let shovels = cluster.rows(0, &["list_parameters"])?;
        shovels
            .is_empty()
            .then_some(())
            .ok_or_else(|| format!("{shovels:?}"))
    });
    until_ready(&mut client, channel, TARGET, MOVED as u32);
    drop(client);

    stop(&mut cluster, true);
    rot(&cluster, 0, 1);
    start(&mut cluster);
    shovel(&cluster, "after", COUNT);
    assert_shovel_moves(&cluster, TAKEN..COUNT);
    assert!(cluster.log(0).contains("no replica has an intact copy"));
    cluster.finish();
}

#[test]
fn a_shovel_skips_nothing_in_a_stream_that_has_renumbered_its_messages() {
    let mut cluster = Cluster::prepare(&[]);
    cluster.start_single();
    declare(&cluster, &[(QUEUE, "stream")]);
    declare(&cluster, &[(TARGET, "quorum")]);
    // The shovel starts after this message, so only the stream has a copy of it.
    fill(&cluster, 0..1, MEDIUM);
    let shovel = json!({
        "src-uri": "amqp://", "src-queue": QUEUE, "dest-uri": "amqp://", "dest-queue": TARGET,
        "src-consumer-args": {"x-stream-offset": 1},
    });
    cluster
        .ctl(0, &["set_parameter", "shovel", "s", &shovel.to_string()])
        .expect("the node runs");
    fill(&cluster, 1..COUNT, MEDIUM);
    assert_shovel_moves(&cluster, 1..COUNT);

    stop(&mut cluster, true);
    rot(&cluster, 0, 0);
    start(&mut cluster);
    await_some("the stream has gone on", PATIENCE, || {
        let explained = cluster.ctl(0, &["explain_queue", QUEUE])?;
        explained
            .contains("has lost")
            .then_some(())
            .ok_or(explained)
    });
    fill(&cluster, COUNT..2 * COUNT, MEDIUM);
    assert_shovel_moves(&cluster, COUNT..2 * COUNT);
    cluster.finish();
}

#[test]
fn no_message_is_lost_with_the_manifests_of_all_nodes() {
    let mut cluster = cluster_with(&[(QUEUE, "quorum")]);
    fill(&cluster, 0..COUNT, LARGE);
    stop(&mut cluster, true);
    for file in (0..3)
        .flat_map(|node| fs::read_dir(cluster.data(node).join("log")))
        .flatten()
        .flatten()
    {
        if file.file_name().to_string_lossy().starts_with("MANIFEST") {
            fs::write(file.path(), "damaged").expect("the store can be written");
        }
    }
    start(&mut cluster);
    assert_eq!(missing(&cluster, COUNT), [0; 0]);
    cluster.finish();
}

/// A running cluster in which each node has other damaged messages, and has not read them yet.
fn cluster_with_unnoticed_damage() -> Cluster {
    let mut cluster = cluster_with(&[(QUEUE, "quorum")]);
    fill(&cluster, 0..COUNT, LARGE);
    stop(&mut cluster, true);
    // The snapshot covers these, so a start does not read them.
    (0..3).for_each(|node| rot(&cluster, node, 5 + 5 * node as u64));
    start(&mut cluster);
    cluster
}

#[track_caller]
fn finish_after_repair(cluster: Cluster) {
    assert!(
        (0..3).any(|node| cluster.log(node).contains("cannot read its log")),
        "no node has met the damage"
    );
    cluster.finish();
}

/// Takes messages with `basic.get` and without acknowledgements until the queue is empty, and
/// returns their labels.
fn get_all(cluster: &Cluster, node: usize, queue: &str) -> Vec<String> {
    let mut client = cluster.login(node).attempt().expect("the node serves");
    let channel = client.channel();
    drain(&mut client, channel, queue)
        .iter()
        .map(|body| body.trim_end_matches('.').to_owned())
        .collect()
}

#[test]
fn gets_without_acknowledgements_lose_nothing_to_damage() {
    let cluster = cluster_with_unnoticed_damage();
    // With many clients, a leader has other answers to send when its read fails.
    let got: BTreeSet<String> = thread::scope(|scope| {
        let cluster = &cluster;
        let clients: Vec<_> = (0..9)
            .map(|client| scope.spawn(move || get_all(cluster, client % 3, QUEUE)))
            .collect();
        clients
            .into_iter()
            .flat_map(|client| client.join().expect("each get is answered"))
            .collect()
    });
    assert_eq!(got, (0..COUNT).map(label).collect());
    finish_after_repair(cluster);
}

#[test]
fn a_backup_that_meets_damage_has_all_messages() {
    let cluster = cluster_with_unnoticed_damage();
    let file = cluster.path(0).join("backup").display().to_string();
    cluster
        .ctl(0, &["backup", &file])
        .expect("the damage is repaired");
    cluster
        .ctl(0, &["restore", &file, "--queue", QUEUE, "--as", "copy"])
        .expect("the backup is whole");
    assert_eq!(
        get_all(&cluster, 0, "copy"),
        Vec::from_iter((0..COUNT).map(label))
    );
    finish_after_repair(cluster);
}

#[test]
fn a_queue_whose_replicas_run_but_cannot_vote_is_in_the_minority() {
    let mut cluster = cluster_with(&[(QUEUE, "quorum")]);
    fill(&cluster, 0..COUNT, LARGE);
    stop(&mut cluster, true);
    for node in [0, 1] {
        rot(&cluster, node, COUNT - 5);
        cluster.spawn(node);
    }
    await_some(
        "the replicas wait for the only intact copy",
        PATIENCE,
        || {
            let row = cluster.queue(0, QUEUE)?;
            (row["state"] == "minority" && row["online"][1].is_string())
                .then_some(())
                .ok_or_else(|| row.to_string())
        },
    );
    cluster.start_node(2);
    assert_eq!(missing(&cluster, COUNT), [0; 0]);
    cluster.finish();
}

#[test]
fn a_queue_whose_only_store_is_truncated_warns_and_goes_on() {
    let mut cluster = cluster_with(&[(QUEUE, "quorum"), ("replicated", "quorum")]);
    for node in ["warren2", "warren3"] {
        cluster
            .ctl(0, &["delete_member", QUEUE, node])
            .expect("the cluster is whole");
    }
    fill(&cluster, 0..COUNT, MEDIUM);
    cluster.kill(0);
    for file in fs::read_dir(cluster.data(0).join("log"))
        .expect("the store is a directory")
        .flatten()
    {
        let bytes = fs::read(file.path()).expect("the store can be read");
        let cut = label(COUNT / 2);
        if let Some(at) = bytes
            .windows(cut.len())
            .position(|bytes| bytes == cut.as_bytes())
        {
            fs::write(file.path(), &bytes[..at]).expect("the store can be written");
        }
    }
    cluster.start_node(0);
    const WARNING: &str = "may have lost messages";
    await_some("the queue tells of its loss", PATIENCE, || {
        let explained = cluster.ctl(1, &["explain_queue", QUEUE])?;
        explained.contains(WARNING).then_some(()).ok_or(explained)
    });
    assert!(cluster.log(0).contains(WARNING));
    assert!(
        !cluster
            .ctl(1, &["explain_queue", "replicated"])
            .expect("the node runs")
            .contains(WARNING)
    );
    assert_eq!(
        get_all(&cluster, 1, QUEUE),
        Vec::from_iter((0..COUNT / 2).map(label))
    );
    cluster.finish();
}

/// Runs the line of the guide that ends with `comment`, in a node's data directory.
fn follow_guide(cluster: &Cluster, node: usize, comment: &str) {
    let line = include_str!("../../deploy/guide/recovery.md")
        .lines()
        .find(|line| line.ends_with(comment));
    let status = Command::new("sh")
        .args(["-c", line.expect("a recipe")])
        .current_dir(cluster.data(node))
        .status();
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
    start(&mut cluster);
    assert_eq!(missing(&cluster, COUNT), [0; 0]);
    cluster.finish();
}

#[test]
fn a_store_that_was_set_aside_is_put_back() {
    let mut cluster = Cluster::prepare(&[]);
    cluster.start_single();
    declare(&cluster, &[(QUEUE, "quorum")]);
    fill(&cluster, 0..COUNT, 2 * MEDIUM);
    stop(&mut cluster, true);
    let files = fs::read_dir(cluster.data(0).join("log")).expect("the store is a directory");
    let blob = files
        .flatten()
        .find(|file| file.file_name() == "bodies-000002.blob");
    let blob = blob.expect("the messages are in the first blob file");
    let mislaid = cluster.path(0).join("mislaid");
    fs::rename(blob.path(), &mislaid).expect("the store can be written");
    follow_guide(&cluster, 0, "# the store may be old");
    start(&mut cluster);
    cluster.stop_all();
    let place = fs::read_dir(cluster.data(0).join("set-aside"))
        .ok()
        .and_then(|mut places| places.next()?.ok());
    fs::rename(
        mislaid,
        place.expect("it is kept").path().join(blob.file_name()),
    )
    .expect("it can be written");
    follow_guide(&cluster, 0, "# put back the store that was set aside last");
    start(&mut cluster);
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

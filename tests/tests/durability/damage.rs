//! A node's store is corrupted while it is down. No confirmed message is lost, whichever node starts first.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use warren_perf::check::history::{History, Sending};
use warren_tests::client::{Event, Session};
use warren_tests::cluster::{Cluster, PATIENCE, name, pause};

use crate::load::{assert_kept, body, take_until_empty};

const QUEUE: &str = "damaged";
const COUNT: u64 = 200;
/// Time limit for a damaged node to exit or recover.
const DECIDED: Duration = Duration::from_secs(20);
/// How long to watch whether the damaged node and a lagging node wrongly form a quorum.
const ALONE: Duration = Duration::from_secs(5);

fn publish(cluster: &Cluster, node: usize, numbers: std::ops::Range<u64>) {
    let mut session = Session::open(&cluster.address(node), PATIENCE).expect("a majority serves");
    session.declare(QUEUE, "quorum", PATIENCE).expect("a majority declares");
    session.confirm(PATIENCE).expect("a majority serves");
    for number in numbers {
        // Publish one at a time, so that each message is a separate write on every disk.
        session
            .publish(QUEUE, &body(QUEUE, (0, number)))
            .expect("a majority serves");
        match session.next(PATIENCE).expect("a majority serves") {
            Some(Event::Confirmed(_)) => {}
            other => panic!("instead of a confirm: {other:?}"),
        }
    }
    session.close(PATIENCE).expect("a majority serves");
}

/// Drains the queue through a node, and checks that it held exactly the confirmed messages.
#[track_caller]
fn all_there(what: &str, cluster: &Cluster, node: usize, count: u64) {
    let receipts = take_until_empty(cluster, node, QUEUE, 100);
    let sendings = (0..count)
        .map(|message| Sending {
            message,
            channel: 0,
            confirmed: true,
        })
        .collect();
    let history = History {
        sendings: [(0, sendings)].into(),
        receipts: vec![receipts],
    };
    assert_kept(what, &history);
}

/// The store's newest non-empty file with this extension.
fn newest(cluster: &Cluster, node: usize, ending: &str) -> Option<PathBuf> {
    let files = fs::read_dir(cluster.data(node).join("log")).expect("the store is a directory");
    files
        .filter_map(|file| {
            let path = file.ok()?.path();
            let known = path.extension().is_some_and(|extension| extension == ending);
            (known && fs::metadata(&path).ok()?.len() > 0).then_some(path)
        })
        .max()
}

/// Corrupts a few bytes at an offset given in thousandths of the file's used length.
fn damage(path: &Path, thousandths: usize) {
    let mut bytes = fs::read(path).expect("the store can be read");
    let used = bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
    let at = used * thousandths / 1000;
    for byte in &mut bytes[at..(at + 64).min(used)] {
        *byte ^= 0xA5;
    }
    fs::write(path, bytes).expect("the store can be written");
    println!("damaged {} at {at} of {used}", path.display());
}

/// What became of a node with a damaged store.
#[derive(Debug, PartialEq)]
enum Fate {
    /// The node exited with a reason, either at startup or when its peers revealed its log loss.
    Refused,
    /// The node serves clients, and its replicas have caught up.
    Recovered,
}

/// Starts the damaged node alongside `others`, and waits until it recovers or exits. If it exits, it must log why.
#[track_caller]
fn start(what: &str, cluster: &mut Cluster, node: usize, others: &[usize]) -> Fate {
    let before = cluster.log(node).len();
    cluster.spawn(node);
    let deadline = Instant::now() + DECIDED;
    let fate = loop {
        if let Some(status) = cluster.exited(node) {
            let log = cluster.log(node).split_off(before);
            let error = log.lines().rfind(|line| line.contains("ERROR")).unwrap_or_default();
            println!("{what}: {} refused ({status}): {error}", name(node));
            // The exit status is 74 (store failure), or 70 (violated invariant) if raft-rs detected the log loss first.
            assert!(
                matches!(status.code(), Some(70 | 74)),
                "{what}: ended with {status}: {log}"
            );
            assert!(!log.contains("panicked at"), "{what}: a panic, not a refusal: {log}");
            let data = cluster.data(node).display().to_string();
            assert!(
                error.contains(&data),
                "{what}: the refusal does not name the store: {log}"
            );
            break Fate::Refused;
        }
        let unsettled = match cluster.is_whole() {
            Ok(()) => {
                println!("{what}: {} recovered", name(node));
                break Fate::Recovered;
            }
            Err(why) => why,
        };
        assert!(
            Instant::now() < deadline,
            "{what}: neither ended nor level after {DECIDED:?}: {unsettled}; its log:\n{}",
            cluster.tail(node)
        );
        pause();
    };
    for other in others {
        assert!(
            cluster.runs(*other),
            "{what}: {} ended too: {}",
            name(*other),
            cluster.tail(*other)
        );
    }
    cluster.assert_no_panic();
    fate
}

/// One node of three was damaged while it was down; the two others hold everything.
fn one_of_three(what: &str, injure: impl Fn(&mut Cluster)) {
    let mut cluster = Cluster::start();
    publish(&cluster, 0, 0..COUNT);
    cluster.kill(2);
    injure(&mut cluster);
    // The damaged node must also catch up on messages that it never had.
    publish(&cluster, 0, COUNT..COUNT + 50);
    let fate = start(what, &mut cluster, 2, &[0, 1]);
    publish(&cluster, 0, COUNT + 50..COUNT + 60);
    if fate == Fate::Recovered {
        // Kill a healthy node, so that the quorum depends on the recovered one.
        cluster.kill(1);
        publish(&cluster, 0, COUNT + 60..COUNT + 70);
        all_there(what, &cluster, 2, COUNT + 70);
    } else {
        all_there(what, &cluster, 1, COUNT + 60);
    }
    cluster.finish();
}

fn in_file(ending: &'static str, thousandths: usize) -> impl Fn(&mut Cluster) {
    move |cluster| {
        if ending == "sst" {
            // On startup, RocksDB flushes its WAL to SST files.
            cluster.start_node(2);
            cluster.kill(2);
        }
        let file = newest(cluster, 2, ending).unwrap_or_else(|| panic!("no .{ending} file"));
        damage(&file, thousandths);
    }
}

#[test]
fn damage_in_the_middle_of_the_log() {
    one_of_three("log, middle", in_file("log", 500));
}

#[test]
fn damage_at_the_end_of_the_log() {
    one_of_three("log, end", in_file("log", 995));
}

#[test]
fn damage_in_a_table() {
    one_of_three("table", in_file("sst", 400));
}

/// A node that has lost its disk either catches up from its peers or reports that it cannot.
#[test]
fn a_lost_disk() {
    one_of_three("lost disk", |cluster| {
        fs::remove_dir_all(cluster.data(2)).expect("the data can be removed");
    });
}

/// Log loss on one node must not lose data in the cluster: node 3 has missed messages that nodes 1 and 2 confirmed,
/// node 2 is damaged, and starts with node 3 before node 1 does.
fn forgetful(what: &str, injure: impl Fn(&Cluster)) {
    let mut cluster = Cluster::start();
    publish(&cluster, 0, 0..50);
    cluster.kill(2);
    publish(&cluster, 0, 50..COUNT);
    cluster.kill_all(&[0, 1]);
    injure(&cluster);
    cluster.spawn(2);
    cluster.spawn(1);
    // If the damaged node and the lagging node wrongly form a quorum, they will have done so by this deadline.
    let deadline = Instant::now() + ALONE;
    while cluster.runs(1) && Instant::now() < deadline && cluster.is_ready(1).is_err() {
        pause();
    }
    println!(
        "{what}: without {}: {}",
        name(0),
        if cluster.runs(1) { "runs" } else { "refused" }
    );
    cluster.start_node(0);
    cluster.await_ready(2);
    all_there(what, &cluster, 0, COUNT);
    cluster.assert_no_panic();
    cluster.finish();
}

#[test]
fn damage_does_not_outvote_what_was_confirmed() {
    forgetful("damaged majority", |cluster| {
        let file = newest(cluster, 1, "log").expect("a store has a log");
        damage(&file, 600);
    });
}

#[test]
fn a_lost_disk_does_not_outvote_what_was_confirmed() {
    forgetful("majority with a lost disk", |cluster| {
        fs::remove_dir_all(cluster.data(1)).expect("the data can be removed");
    });
}

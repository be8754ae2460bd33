//! A node's store is damaged or outdated. It repairs itself, and no confirmed message is lost,
//! whichever node starts first.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use warren_perf::check::history::{History, PublishAttempt};
use warren_tests::amqp::fallible::{Connection, Event};
use warren_tests::cluster::{Cluster, PATIENCE, STORE_FAILED, await_some, name, pause};
use warren_tests::load::{assert_kept, body, take_until_empty};

const QUEUE: &str = "damaged";
const COUNT: u64 = 200;
/// How long to watch whether the damaged node and a lagging node wrongly form a quorum.
const ALONE: Duration = Duration::from_secs(5);

fn publish(cluster: &Cluster, node: usize, numbers: std::ops::Range<u64>) {
    let mut connection =
        Connection::open(&cluster.address(node), PATIENCE).expect("a majority serves");
    connection
        .declare(QUEUE, "quorum", PATIENCE)
        .expect("a majority declares");
    connection.confirm(PATIENCE).expect("a majority serves");
    for number in numbers {
        // Publish one at a time, so that each message is a separate write on every disk.
        connection
            .publish(QUEUE, &body(QUEUE, (0, number)))
            .expect("a majority serves");
        match connection.next(PATIENCE).expect("a majority serves") {
            Some(Event::Confirmed(_)) => {}
            other => panic!("instead of a confirm: {other:?}"),
        }
    }
    connection.close(PATIENCE).expect("a majority serves");
}

/// Drains the queue through a node, and checks that it held exactly the confirmed messages.
#[track_caller]
fn all_there(what: &str, cluster: &Cluster, node: usize, count: u64) {
    let receipts = take_until_empty(cluster, node, QUEUE, 100);
    let sendings = (0..count)
        .map(|message_number| PublishAttempt {
            message_number,
            channel: 0,
            confirmed: true,
        })
        .collect();
    let history = History {
        publish_attempts: [(0, sendings)].into(),
        deliveries: vec![receipts],
        ..History::default()
    };
    assert_kept(what, &history);
}

/// The store's newest non-empty file with this extension.
fn newest(cluster: &Cluster, node: usize, ending: &str) -> Option<PathBuf> {
    let files = fs::read_dir(cluster.data(node).join("log")).expect("the store is a directory");
    files
        .filter_map(|file| {
            let path = file.ok()?.path();
            let known = path
                .extension()
                .is_some_and(|extension| extension == ending);
            (known && fs::metadata(&path).ok()?.len() > 0).then_some(path)
        })
        .max()
}

/// The store would take the latest writes from there, and need no repair.
fn lose_journal(cluster: &Cluster, node: usize) {
    fs::remove_file(cluster.data(node).join("log/JOURNAL")).expect("a store has a journal");
}

/// Corrupts a few bytes at an offset given in thousandths of the file's used length.
fn damage(path: &Path, thousandths: usize) {
    let mut bytes = fs::read(path).expect("the store can be read");
    let used = bytes
        .iter()
        .rposition(|byte| *byte != 0)
        .map_or(0, |last| last + 1);
    let at = used * thousandths / 1000;
    for byte in &mut bytes[at..(at + 64).min(used)] {
        *byte ^= 0xA5;
    }
    fs::write(path, bytes).expect("the store can be written");
    println!("damaged {} at {at} of {used}", path.display());
}

/// One node of three was damaged while it was down; the two others hold everything.
fn one_of_three(what: &str, injure: impl Fn(&mut Cluster)) {
    let mut cluster = Cluster::start();
    publish(&cluster, 0, 0..COUNT);
    cluster.kill(2);
    injure(&mut cluster);
    // The damaged node must also catch up on messages that it never had.
    publish(&cluster, 0, COUNT..COUNT + 50);
    let is_empty = !cluster.data(2).exists();
    cluster.spawn(2);
    if is_empty {
        cluster.await_healthy()
    } else {
        await_repaired(&mut cluster, 2)
    }
    // Kill a healthy node, so that the quorum depends on the repaired one.
    cluster.kill(1);
    publish(&cluster, 0, COUNT + 50..COUNT + 60);
    cluster.lead(0, QUEUE, 2);
    all_there(what, &cluster, 2, COUNT + 60);
    cluster.finish();
}

/// Waits until the node has set a store aside, has caught up, and has deleted that store.
#[track_caller]
fn await_repaired(cluster: &mut Cluster, node: usize) {
    await_some("the set-aside store is deleted", PATIENCE, || {
        let mut places = fs::read_dir(cluster.data(node).join("set-aside"))
            .map_err(|error| error.to_string())?;
        places
            .next()
            .map_or(Ok(()), |place| Err(format!("{place:?}")))
    });
    cluster.await_healthy();
}

fn copy(from: &Path, to: &Path) {
    let status = Command::new("cp").arg("-a").args([from, to]).status();
    assert!(status.expect("cp runs").success());
}

fn in_file(ending: &'static str, thousandths: usize) -> impl Fn(&mut Cluster) {
    move |cluster| {
        if ending == "sst" {
            // On startup, RocksDB flushes its WAL to SST files.
            cluster.start_node(2);
            cluster.kill(2);
        }
        lose_journal(cluster, 2);
        let file = newest(cluster, 2, ending).unwrap_or_else(|| panic!("no .{ending} file"));
        damage(&file, thousandths);
    }
}

#[test]
fn a_node_recovers_from_corruption_in_the_middle_of_its_log() {
    one_of_three("log, middle", in_file("log", 500));
}

#[test]
fn a_cluster_keeps_every_message_when_each_node_has_lost_another_page_of_its_log() {
    const PAGE: usize = 4 << 10;
    let mut cluster = Cluster::start();
    publish(&cluster, 0, 0..COUNT);
    // Each message must be on a second node beside the one that loses it.
    cluster.await_healthy();
    cluster.kill_all(&[0, 1, 2]);

    for node in 0..3 {
        lose_journal(&cluster, node);
        let log = newest(&cluster, node, "log").expect("a store has a log");
        let mut bytes = fs::read(&log).expect("the store can be read");
        // The pages are chosen by their messages, because the nodes' logs differ in the rest.
        let message = body(QUEUE, (0, 30 + 60 * node as u64));
        let at = bytes
            .windows(message.len())
            .position(|stored| stored == message);
        let at = at.unwrap_or(bytes.len() * (node + 1) / 4);
        bytes[at / PAGE * PAGE..][..PAGE].fill(0);
        fs::write(&log, bytes).expect("the store can be written");
    }
    for node in 0..3 {
        cluster.spawn(node);
    }
    for node in 0..3 {
        cluster.await_ready(node);
    }
    for node in 0..3 {
        await_repaired(&mut cluster, node);
    }
    all_there("a page on each node", &cluster, 0, COUNT);
    cluster.finish();
}

/// Waits until the first node logs that it keeps a queue without a declaration, and returns that
/// queue's id.
pub(crate) fn undeclared_id(cluster: &Cluster) -> String {
    await_some("the log names the queue", PATIENCE, || {
        let log = cluster.log(0);
        let line = log
            .lines()
            .find(|line| line.contains("whose declaration or move is lost"))
            .ok_or("no such line")?;
        Ok(line
            .rsplit_once("id=")
            .expect("the line ends with the id")
            .1
            .to_owned())
    })
}

/// All nodes lose the last entries of the metadata, with the queue's declaration, but none of the
/// queue's messages.
fn adopt_after_lost_end(mut cluster: Cluster) {
    const USERS: usize = 12;
    let members = cluster.members().to_vec();
    let start_members = |cluster: &mut Cluster| {
        for &node in &members {
            cluster.spawn(node);
        }
        cluster.await_healthy();
    };
    let log_of = |cluster: &Cluster, node| newest(cluster, node, "log").expect("a store has a log");
    let ends = |cluster: &Cluster| -> Vec<usize> {
        let len = |node: &usize| {
            fs::metadata(log_of(cluster, *node))
                .expect("it exists")
                .len() as usize
        };
        members.iter().map(len).collect()
    };

    // The lost entries outnumber those that a start adds, so the later declarations would reach the
    // queue's id.
    let gap_starts = ends(&cluster);
    for user in 0..USERS {
        cluster
            .ctl(0, &["add_user", &user.to_string(), "secret"])
            .expect("a whole cluster serves");
    }
    publish(&cluster, 0, 0..0);
    cluster.await_healthy();
    let gap_ends = ends(&cluster);
    publish(&cluster, 0, 0..COUNT);
    cluster.kill_all(&members);

    for &node in &members {
        lose_journal(&cluster, node);
        let log = log_of(&cluster, node);
        let mut bytes = fs::read(&log).expect("the store can be read");
        bytes[gap_starts[node]..gap_ends[node]].fill(0);
        fs::write(&log, bytes).expect("the store can be written");
        fs::write(cluster.data(node).join("rebuild"), "").expect("the directory can be written");
    }
    start_members(&mut cluster);
    let id = undeclared_id(&cluster);

    let mut connection =
        Connection::open(&cluster.address(0), PATIENCE).expect("a whole cluster serves");
    for number in 0..USERS {
        let counted = connection
            .declare(&format!("new.{number}"), "quorum", PATIENCE)
            .expect("a whole cluster serves");
        assert_eq!(
            counted.messages, 0,
            "a new queue has got the stored messages"
        );
    }
    connection.close(PATIENCE).expect("a whole cluster serves");

    cluster.stop_all();
    start_members(&mut cluster);
    let adopted = cluster.ctl(
        0,
        &[
            "adopt_queue",
            QUEUE,
            &id,
            r#"--arguments={"x-queue-type": "quorum"}"#,
        ],
    );
    adopted.expect("the replicas have outlasted the restart");
    // The queue has lost its own first entry too, so it closes the connections that use it before
    // it has dealt with that.
    await_some("the queue has its messages", PATIENCE, || {
        let row = cluster.queue(0, QUEUE)?;
        if row["state"] == "running" && row["messages"] == COUNT {
            Ok(())
        } else {
            Err(row.to_string())
        }
    });
    cluster.await_healthy();
    all_there("an adopted queue", &cluster, 0, COUNT);
    cluster.finish();
}

#[test]
fn a_queue_whose_declaration_all_nodes_have_lost_can_be_adopted() {
    adopt_after_lost_end(Cluster::start_with(&[]));
}

#[test]
fn a_queue_whose_declaration_the_only_node_has_lost_can_be_adopted() {
    let mut cluster = Cluster::prepare(&[]);
    cluster.start_single();
    adopt_after_lost_end(cluster);
}

#[test]
fn a_node_recovers_from_a_truncated_or_missing_log() {
    let log = |cluster: &Cluster| newest(cluster, 2, "log").expect("a store has a log");
    one_of_three("log, cut", |cluster| {
        lose_journal(cluster, 2);
        let bytes = fs::read(log(cluster)).expect("the store can be read");
        let used = bytes.iter().rposition(|byte| *byte != 0).unwrap_or(0);
        fs::write(log(cluster), &bytes[..used / 2]).expect("the store can be written");
    });
    one_of_three("log, missing", |cluster| {
        lose_journal(cluster, 2);
        fs::remove_file(log(cluster)).expect("it exists");
    });
}

#[test]
fn a_node_recovers_from_emptied_identity_files_and_from_a_requested_rebuild() {
    for names in [&["incarnation", "directory"][..], &["rebuild"]] {
        one_of_three(names[0], |cluster| {
            for name in names {
                fs::write(cluster.data(2).join(name), "").expect("the directory can be written");
            }
        });
    }
}

#[test]
fn a_node_that_is_restored_from_an_old_copy_catches_up() {
    let mut cluster = Cluster::start();
    publish(&cluster, 0, 0..50);
    let data = cluster.data(2);
    let old = cluster.path(2).join("old");
    cluster.kill(2);
    copy(&data, &old);
    cluster.start_node(2);
    publish(&cluster, 0, 50..COUNT);
    cluster.await_healthy();
    cluster.kill(2);
    fs::remove_dir_all(&data).expect("the data can be removed");
    copy(&old, &data);
    cluster.spawn(2);
    await_repaired(&mut cluster, 2);
    cluster.lead(0, QUEUE, 2);
    all_there("old copy", &cluster, 2, COUNT);
    cluster.finish();
}

#[test]
fn a_queue_without_other_replicas_outlives_the_replacement_of_its_store() {
    let mut cluster = Cluster::start_with(&[("WARREN_CLUSTER_GROUP_SIZE", "1")]);
    publish(&cluster, 2, 0..COUNT);
    cluster.kill(2);
    fs::remove_file(cluster.data(2).join("log/CURRENT")).expect("a store has this file");
    cluster.start_node(2);
    all_there("only replica", &cluster, 0, COUNT);
    await_repaired(&mut cluster, 2);
    cluster.finish();
}

#[test]
fn a_partly_unreadable_store_is_kept_for_a_queue_without_other_replicas() {
    let mut cluster = Cluster::start_with(&[("WARREN_CLUSTER_GROUP_SIZE", "1")]);
    publish(&cluster, 2, 0..COUNT);
    cluster.kill(2);
    lose_journal(&cluster, 2);
    let log = newest(&cluster, 2, "log").expect("a store has a log");
    damage(&log, 500);

    // The node decides anew after each start.
    for start_count in 1..=2 {
        cluster.start_node(2);
        await_some("the node keeps the old store", PATIENCE, || {
            let log = cluster.log(2);
            if log.matches("a set-aside store stays").count() == start_count {
                Ok(())
            } else {
                Err("its log does not say so".to_owned())
            }
        });
        cluster.kill(2);
    }

    let old_store = fs::read_dir(cluster.data(2).join("set-aside"))
        .expect("a store was set aside")
        .flatten()
        .next()
        .expect("the old store is kept")
        .path();
    let kept_for = fs::read_to_string(old_store.join("KEPT-FOR")).expect("it says why");
    assert!(kept_for.contains(QUEUE), "{kept_for}");
    cluster.finish();
}

#[test]
fn a_node_recovers_from_a_corrupt_table_file() {
    one_of_three("table", in_file("sst", 400));
}

#[test]
fn a_node_whose_store_is_damaged_again_and_again_stops() {
    let mut cluster = Cluster::start();
    let damage = |cluster: &mut Cluster| {
        cluster.kill(2);
        fs::write(cluster.data(2).join("damage"), "a test").expect("the directory can be written");
    };
    for _ in 0..3 {
        damage(&mut cluster);
        cluster.start_node(2);
        await_repaired(&mut cluster, 2);
    }
    damage(&mut cluster);
    let failed = cluster.refused(2, &[]);
    assert!(
        failed.status.code() == Some(STORE_FAILED) && failed.log.contains("replaced 3 times"),
        "{}",
        failed.log
    );
    cluster.finish();
}

/// A node that has lost its disk catches up from its peers.
#[test]
fn a_node_recovers_from_a_lost_disk() {
    one_of_three("lost disk", |cluster| {
        fs::remove_dir_all(cluster.data(2)).expect("the data can be removed");
    });
}

/// Log loss on one node must not lose data in the cluster: node 3 has missed messages that nodes 1
/// and 2 confirmed, node 2 is damaged, and starts with node 3 before node 1 does.
fn forgetful(what: &str, injure: impl Fn(&Cluster)) {
    let mut cluster = Cluster::start();
    publish(&cluster, 0, 0..50);
    cluster.kill(2);
    publish(&cluster, 0, 50..COUNT);
    cluster.kill_all(&[0, 1]);
    injure(&cluster);
    cluster.spawn(2);
    cluster.spawn(1);
    // If the damaged node and the lagging node wrongly form a quorum, they will have done so by
    // this deadline.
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
fn a_node_with_a_damaged_store_does_not_help_elect_a_leader_that_lacks_confirmed_messages() {
    forgetful("damaged majority", |cluster| {
        let file = newest(cluster, 1, "log").expect("a store has a log");
        damage(&file, 600);
        lose_journal(cluster, 1);
    });
}

#[test]
fn a_node_with_a_lost_disk_does_not_help_elect_a_leader_that_lacks_confirmed_messages() {
    forgetful("majority with a lost disk", |cluster| {
        fs::remove_dir_all(cluster.data(1)).expect("the data can be removed");
    });
}

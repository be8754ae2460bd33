//! Clocks that jump under running nodes, and nodes that start with wrong ones.
//!
//! A preloaded shim (`clock.c`) shifts the wall clock, because libfaketime deadlocks with the
//! node's allocator. The monotonic clock is unaffected, just as when an administrator sets the
//! time.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::time::SystemTime;

use warren_tests::amqp::fallible::{Connection, Event};
use warren_tests::amqp::wire::Properties;
use warren_tests::cluster::{Cluster, NODES, PATIENCE, await_some, name};
use warren_tests::load::{Load, declare};

use crate::shims;

const QUEUES: [(&str, &str); 2] = [("clocks.quorum", "quorum"), ("clocks.classic", "classic")];
const PROGRESS: u64 = 100;
/// A clock offset in seconds. It is below the consumer timeout, because a leader whose clock is
/// ahead counts the jump as elapsed time.
const MINUTES: i64 = 10 * 60;
const HOUR: i64 = 3_600;
const DAYS: i64 = 2 * 24 * HOUR;
const YEAR: i64 = 365 * 24 * HOUR;

/// The nodes' wall clocks. Each reads its offset from a file.
struct Clocks {
    files: [PathBuf; NODES],
    shim: PathBuf,
}

impl Clocks {
    fn new(cluster: &Cluster) -> Self {
        let clocks = Self {
            files: std::array::from_fn(|node| cluster.path(node).join("clock")),
            shim: shims::build(cluster, "clock"),
        };
        for node in 0..NODES {
            clocks.set(node, 0);
        }
        clocks
    }

    /// Sets a node's clock offset, in seconds.
    fn set(&self, node: usize, offset_s: i64) {
        let file = File::options()
            .create(true)
            .truncate(false)
            .write(true)
            .open(&self.files[node]);
        let file = file.expect("the node's directory can be written");
        file.write_all_at(&offset_s.to_ne_bytes(), 0)
            .expect("the node's directory can be written");
    }

    fn spawn(&self, cluster: &mut Cluster, node: usize) {
        let file = self.files[node].display().to_string();
        let library = self.shim.display().to_string();
        cluster.spawn_with(node, &[("LD_PRELOAD", &library), ("CLOCK_SHIFT", &file)]);
    }
}

/// The date of a log line, which shows the node's wall-clock time.
fn day(line: Option<&str>) -> String {
    line.unwrap_or_default()
        .chars()
        .take("2000-01-01".len())
        .collect()
}

fn cluster() -> (Cluster, Clocks) {
    let mut cluster = Cluster::prepare(&[]);
    let clocks = Clocks::new(&cluster);
    for node in 0..NODES {
        clocks.spawn(&mut cluster, node);
    }
    cluster.await_healthy();
    declare(&cluster, &QUEUES);
    (cluster, clocks)
}

#[test]
fn clocks_jump_forward_and_back_under_load() {
    let (mut cluster, clocks) = cluster();
    let queues = QUEUES.map(|(queue, _)| queue);
    let load = Load::start(&cluster, &queues, 2);
    load.await_confirms(PROGRESS, PATIENCE);
    // Shift the clocks forward and back by an hour, days and a year, one node at a time until all
    // are shifted.
    for offset in [HOUR, -HOUR, DAYS, -DAYS, YEAR, -YEAR, 0] {
        for node in 0..NODES {
            clocks.set(node, offset);
            load.await_confirms(PROGRESS, PATIENCE);
            load.await_deliveries(PROGRESS, PATIENCE);
        }
    }
    for node in 0..NODES {
        assert!(
            cluster.runs(node),
            "{} ended; its log:\n{}",
            name(node),
            cluster.tail(node)
        );
    }
    cluster.await_healthy();
    load.conclude("jumping clocks", &cluster, &queues);
    cluster.finish();
}

#[test]
fn a_node_restarts_with_its_clock_set_back_or_forward() {
    let (mut cluster, clocks) = cluster();
    let queues = QUEUES.map(|(queue, _)| queue);
    let load = Load::start(&cluster, &queues, 2);
    for (node, offset_s) in [(0, -DAYS), (1, MINUTES), (2, -YEAR)] {
        load.await_confirms(PROGRESS, PATIENCE);
        cluster.kill(node);
        let before = cluster.log(node);
        clocks.set(node, offset_s);
        load.await_confirms(PROGRESS, PATIENCE);
        clocks.spawn(&mut cluster, node);
        cluster.await_healthy();
        let after = cluster.log(node).split_off(before.len());
        let is_other = day(before.lines().last()) != day(after.lines().next());
        assert!(
            is_other || offset_s.abs() < DAYS,
            "{} does not see the clock that it was given",
            name(node)
        );
    }
    load.await_confirms(PROGRESS, PATIENCE);
    // Each node leads the queues in turn, and their deadlines must still fire.
    for node in 0..NODES {
        for queue in queues {
            cluster
                .ctl(0, &["transfer_leadership", queue, &name(node)])
                .unwrap_or_else(|error| panic!("{queue} to {}: {error}", name(node)));
        }
        load.await_confirms(PROGRESS, PATIENCE);
        expires(&cluster, node);
    }
    load.conclude("clocks set while down", &cluster, &queues);
    cluster.finish();
}

#[test]
fn a_node_that_starts_with_a_wrong_clock_hands_its_queues_over_and_expires_nothing_early() {
    let (mut cluster, clocks) = cluster();
    let queue = "clocks.hour";
    declare(&cluster, &[(queue, "quorum")]);
    let mut connection =
        Connection::open(&cluster.address(0), PATIENCE).expect("a whole cluster serves");
    connection
        .confirm(PATIENCE)
        .expect("a channel takes confirm.select");
    let publish = |connection: &mut Connection| {
        let hour = Properties {
            expiration: Some("3600000".into()),
            ..Properties::persistent()
        };
        connection
            .publish_to("", queue, &hour, b"keep")
            .expect("a whole cluster serves");
        let event = connection.next(PATIENCE).expect("a whole cluster serves");
        assert!(matches!(event, Some(Event::Confirmed(_))), "{event:?}");
    };
    publish(&mut connection);
    cluster.kill(2);
    clocks.set(2, DAYS);
    clocks.spawn(&mut cluster, 2);
    cluster.await_healthy();
    let log = cluster.log(2);
    assert!(log.contains("this node's clock differs"), "{log}");
    assert!(log.contains("this node leads no queue"), "{log}");
    let refused = cluster.ctl(0, &["transfer_leadership", queue, &name(2)]);
    assert!(
        refused
            .as_ref()
            .is_err_and(|error| error.contains("clock is far")),
        "{refused:?}"
    );
    // A queue's first leader is the node through which it is declared.
    let mut skewed =
        Connection::open(&cluster.address(2), PATIENCE).expect("a whole cluster serves");
    skewed
        .declare("clocks.new", "quorum", PATIENCE)
        .expect("a whole cluster serves");
    skewed.close(PATIENCE).expect("a whole cluster serves");
    await_some("another node leads", PATIENCE, || {
        let row = cluster.queue(0, "clocks.new")?;
        let has_moved = row["leader"] == name(0) || row["leader"] == name(1);
        has_moved.then_some(()).ok_or_else(|| row.to_string())
    });
    // The node with the wrong clock does lead a queue that has no other replica.
    for node in [0, 1] {
        cluster
            .ctl(0, &["delete_member", queue, &name(node)])
            .unwrap_or_else(|error| panic!("{error}"));
    }
    // This message's entry carries the new leader's timestamp.
    publish(&mut connection);
    let row = cluster.queue(0, queue).expect("a whole cluster serves");
    assert_eq!(row["messages"], 2, "{row}");
    connection.close(PATIENCE).expect("a whole cluster serves");
    cluster.finish();
}

#[test]
fn nothing_expires_early_while_clocks_disagree_or_when_they_agree_again() {
    let (mut cluster, clocks) = cluster();
    // Each outage seems to last three hours, because all clocks are set forward.
    for (round, wrong_s) in (1..).zip([2 * HOUR, -2 * HOUR, to_1970_s() - 9 * HOUR]) {
        let real_s = round * 3 * HOUR;
        let old = format!("clocks.old.{round}");
        let new = format!("clocks.new.{round}");
        declare(&cluster, &[(&old, "quorum")]);
        publish_for(&cluster, 1, &old, 4 * HOUR);
        cluster.kill_all(&[0, 1, 2]);
        for (node, offset_s) in [(0, real_s + wrong_s), (1, real_s), (2, real_s)] {
            clocks.set(node, offset_s);
        }
        clocks.spawn(&mut cluster, 0);
        clocks.spawn(&mut cluster, 1);
        cluster.await_ready(0);
        cluster.await_ready(1);

        let mut connection =
            Connection::open(&cluster.address(0), PATIENCE).expect("a majority serves");
        connection
            .declare(&new, "quorum", PATIENCE)
            .expect("a majority serves");
        connection.close(PATIENCE).expect("a majority serves");
        for leader in [1, 0] {
            for queue in [&old, &new] {
                cluster.lead(1, queue, leader);
                publish_for(&cluster, leader, queue, HOUR);
            }
        }
        expires_without_a_third_node(&cluster, &format!("clocks.brief.{round}"));
        let backup = cluster.path(1).join("backup").display().to_string();
        let refused = cluster.ctl(1, &["backup", &backup]);
        assert!(
            refused
                .as_ref()
                .is_err_and(|error| error.contains("clocks do not agree")),
            "{refused:?}"
        );

        clocks.spawn(&mut cluster, 2);
        cluster.await_healthy();
        for (queue, messages) in [(&old, 4), (&new, 3)] {
            cluster.lead(2, queue, 2);
            publish_for(&cluster, 2, queue, HOUR);
            let mut connection =
                Connection::open(&cluster.address(2), PATIENCE).expect("a whole cluster serves");
            let counted = connection
                .declare(queue, "quorum", PATIENCE)
                .expect("a whole cluster serves");
            assert_eq!(
                counted.messages, messages,
                "{queue}, with a clock that is {wrong_s} s off"
            );
            connection.close(PATIENCE).expect("a whole cluster serves");
        }
    }
    cluster.finish();
}

#[test]
fn nothing_expires_early_when_all_clocks_were_behind_and_are_set_right() {
    let (mut cluster, clocks) = cluster();
    let queue = "clocks.corrected";
    declare(&cluster, &[(queue, "quorum")]);
    let assert_kept = |cluster: &Cluster, messages, when: &str| {
        let mut connection =
            Connection::open(&cluster.address(0), PATIENCE).expect("a whole cluster serves");
        let counted = connection
            .declare(queue, "quorum", PATIENCE)
            .expect("a whole cluster serves");
        assert_eq!(counted.messages, messages, "{when}");
        connection.close(PATIENCE).expect("a whole cluster serves");
    };

    // Each clock is set while its node is down, so only the other nodes can tell it that no time
    // has passed.
    publish_for(&cluster, 0, queue, HOUR);
    for node in 0..NODES {
        cluster.kill(node);
        clocks.set(node, 2 * HOUR);
        clocks.spawn(&mut cluster, node);
        cluster.await_healthy();
    }
    publish_for(&cluster, 0, queue, HOUR);
    assert_kept(&cluster, 2, "after a rolling restart");

    // The clocks are set while the nodes run, so each has seen that itself.
    for node in 0..NODES {
        clocks.set(node, 4 * HOUR);
    }
    cluster.stop_all();
    for node in 0..NODES {
        clocks.spawn(&mut cluster, node);
    }
    cluster.await_healthy();
    publish_for(&cluster, 0, queue, HOUR);
    assert_kept(&cluster, 3, "after a stop of all nodes");

    // The queue's time is four hours behind now, and that of the queue which a restore declares is
    // not.
    let backup = cluster.path(0).join("backup").display().to_string();
    cluster
        .ctl(0, &["backup", &backup])
        .expect("the clocks agree");
    cluster
        .ctl(0, &["delete_queue", queue])
        .expect("a whole cluster serves");
    cluster
        .ctl(0, &["restore", &backup])
        .expect("the clocks agree");
    publish_for(&cluster, 0, queue, HOUR);
    assert_kept(&cluster, 4, "after a restore");
    expires(&cluster, 0);
    cluster.finish();
}

#[test]
fn a_node_whose_clock_is_behind_runs_its_share_of_the_shovels() {
    const SHOVELS: usize = 9;
    let (mut cluster, clocks) = cluster();
    cluster.kill(0);
    clocks.set(0, -2 * HOUR);
    clocks.spawn(&mut cluster, 0);
    cluster.await_healthy();

    let shovel = r#"{"src-uri":"amqp://","src-exchange":"amq.fanout","dest-uri":"amqp://","dest-exchange":"amq.topic"}"#;
    for number in 0..SHOVELS {
        let name = format!("shovel-{number}");
        cluster
            .ctl(1, &["set_parameter", "shovel", &name, shovel])
            .expect("a whole cluster serves");
    }
    await_some("all shovels run", PATIENCE, || {
        let rows = cluster.rows(1, &["shovel_status"])?;
        let running = rows.iter().filter(|row| row["state"] == "running").count();
        if running == SHOVELS {
            Ok(())
        } else {
            Err(format!("{rows:?}"))
        }
    });
    cluster.finish();
}

#[test]
fn a_wrong_clock_locks_no_node_out() {
    let (mut cluster, clocks) = cluster();
    let restart = |cluster: &mut Cluster, offset_s: i64| {
        clocks.set(2, offset_s);
        clocks.spawn(cluster, 2);
        cluster.await_healthy();
    };
    let lose_disk =
        |cluster: &Cluster| std::fs::remove_dir_all(cluster.data(2)).expect("it is there");
    cluster.kill(2);
    restart(&mut cluster, 2 * HOUR);

    // The other nodes have met the incarnation from two hours ahead.
    cluster.kill(2);
    lose_disk(&cluster);
    restart(&mut cluster, 0);

    // Only the metadata know it.
    cluster.kill_all(&[0, 1, 2]);
    lose_disk(&cluster);
    clocks.spawn(&mut cluster, 0);
    clocks.spawn(&mut cluster, 1);
    restart(&mut cluster, to_1970_s());

    // The cluster refuses the data directories of a forgotten node up to that incarnation.
    cluster.kill(2);
    await_some("it can be forgotten", PATIENCE, || {
        cluster.ctl_within(0, 40, &["forget_cluster_node", &name(2)])
    });
    lose_disk(&cluster);
    cluster.configure(2, "cluster", "join = true");
    clocks.set(2, -2 * HOUR);
    clocks.spawn(&mut cluster, 2);
    cluster.await_ready(2);
    cluster.finish();
}

/// The offset that sets a clock to the first seconds of 1970.
fn to_1970_s() -> i64 {
    let now = SystemTime::UNIX_EPOCH
        .elapsed()
        .expect("the test's own clock is right");
    -now.as_secs().cast_signed()
}

/// Publishes a message with a time to live through `node`, and waits for its confirm.
#[track_caller]
fn publish_for(cluster: &Cluster, node: usize, queue: &str, ttl_s: i64) {
    let mut connection =
        Connection::open(&cluster.address(node), PATIENCE).expect("a majority serves");
    connection
        .confirm(PATIENCE)
        .expect("a channel takes confirm.select");
    let expiration = (1_000 * ttl_s).to_string();
    let properties = Properties {
        expiration: Some(expiration.as_str().into()),
        ..Properties::persistent()
    };
    connection
        .publish_to("", queue, &properties, b"keep")
        .expect("a majority serves");
    let event = connection.next(PATIENCE).expect("a majority serves");
    assert!(matches!(event, Some(Event::Confirmed(_))), "{event:?}");
    connection.close(PATIENCE).expect("a majority serves");
}

/// Checks that the time of a new queue advances on the first node.
#[track_caller]
fn expires_without_a_third_node(cluster: &Cluster, queue: &str) {
    let mut connection =
        Connection::open(&cluster.address(0), PATIENCE).expect("a majority serves");
    connection
        .declare(queue, "quorum", PATIENCE)
        .expect("a majority serves");
    publish_for(cluster, 0, queue, 1);
    await_some("the message has expired", PATIENCE, || {
        let counted = connection
            .declare(queue, "quorum", PATIENCE)
            .expect("a majority serves");
        if counted.messages == 0 {
            Ok(())
        } else {
            Err(format!("{counted:?}"))
        }
    });
    connection.close(PATIENCE).expect("a majority serves");
}

/// Checks that a message expires under this leader, although the previous leader timestamped it
/// with a different clock.
#[track_caller]
fn expires(cluster: &Cluster, node: usize) {
    let queue = format!("clocks.short.{node}");
    let letters = format!("clocks.letters.{node}");
    declare(cluster, &[(&letters, "quorum")]);
    let mut connection =
        Connection::open(&cluster.address(node), PATIENCE).expect("a whole cluster serves");
    let policy = format!(
        r#"{{"message-ttl":2000,"dead-letter-exchange":"","dead-letter-routing-key":"{letters}"}}"#
    );
    cluster
        .ctl(
            node,
            &["set_policy", &queue, &format!("^{queue}$"), &policy],
        )
        .expect("a whole cluster serves");
    connection
        .declare(&queue, "quorum", PATIENCE)
        .expect("a whole cluster serves");
    for leader in [(node + 1) % NODES, node] {
        cluster
            .ctl(0, &["transfer_leadership", &queue, &name(leader)])
            .unwrap_or_else(|error| panic!("{queue} to {}: {error}", name(leader)));
        if leader != node {
            connection
                .confirm(PATIENCE)
                .expect("a channel takes confirm.select");
            connection
                .publish(&queue, b"soon over")
                .expect("a whole cluster serves");
            let event = connection.next(PATIENCE).expect("a whole cluster serves");
            assert!(matches!(event, Some(Event::Confirmed(_))), "{event:?}");
        }
    }
    // Polling does not postpone the expiry.
    await_some("the message has expired", PATIENCE, || {
        let row = cluster.queue(node, &letters)?;
        match row["messages"].as_u64() {
            Some(1) => Ok(()),
            _ => Err(row.to_string()),
        }
    });
    connection.close(PATIENCE).expect("a whole cluster serves");
}

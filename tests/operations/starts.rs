//! A misconfigured node is refused with an error that names the cause, and the other nodes keep
//! running.

use std::fs;
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt as _;
use std::time::{Duration, Instant};

use warren_tests::amqp::fallible::{Connection, Event};
use warren_tests::cluster::{Cluster, Failed, PATIENCE, STORE_FAILED, await_some, name};

const QUEUE: &str = "starts";
/// The misconfigured node.
const BAD: usize = 2;

/// Asserts that each correctly configured node still accepts and confirms a publish.
#[track_caller]
fn others_serve(cluster: &Cluster) {
    for node in 0..BAD {
        let mut connection =
            Connection::open(&cluster.address(node), PATIENCE).expect("the others serve");
        connection
            .declare(QUEUE, "quorum", PATIENCE)
            .expect("the others are a majority");
        connection.confirm(PATIENCE).expect("the others serve");
        let tag = connection
            .publish(QUEUE, b"a message")
            .expect("the others serve");
        match connection.next(PATIENCE).expect("the others serve") {
            Some(Event::Confirmed(tags)) => assert_eq!(tags.tag, tag),
            other => panic!("{} did not confirm: {other:?}", name(node)),
        }
        connection.close(PATIENCE).expect("the others serve");
    }
}

/// Asserts that the node exited on its own with an error status, and that its log contains all of
/// `parts`.
#[track_caller]
fn names(what: &str, failed: &Failed, parts: &[&str]) {
    let last = failed.log.lines().last().unwrap_or_default();
    println!("{what}: {}: {last}", failed.status);
    assert!(
        failed.status.code().is_some_and(|code| code != 0),
        "{what}: {}: {}",
        failed.status,
        failed.log
    );
    assert!(
        !failed.log.contains("panicked at"),
        "{what}: {}",
        failed.log
    );
    for part in parts {
        assert!(
            failed.log.contains(part),
            "{what}: nothing of {part:?} in: {}",
            failed.log
        );
    }
}

/// jemalloc ignores options that it does not find, and would then keep an idle node's freed memory.
#[test]
fn a_node_has_the_thread_that_returns_freed_memory() {
    let mut cluster = Cluster::prepare(&[]);
    cluster.start_single();
    let threads = fs::read_dir(format!("/proc/{}/task", cluster.pid(0))).expect("the node runs");
    let mut names = threads
        .flatten()
        .flat_map(|thread| fs::read_to_string(thread.path().join("comm")));
    assert!(names.any(|name| name.starts_with("jemalloc_bg")));
    cluster.finish();
}

#[test]
fn a_misconfigured_node_says_why_it_cannot_start_and_the_others_keep_running() {
    // No other test cluster may run meanwhile: a child process that another test forks would hold
    // this test's listening sockets until its exec.
    let mut cluster = Cluster::prepare_alone(&[]);
    cluster.start_all();
    others_serve(&cluster);
    assert!(cluster.stop(BAD).success());

    let file = cluster.path(BAD).join("file");
    fs::write(&file, "no directory").expect("the node's directory can be written");
    let file = file.display().to_string();
    let failed = cluster.refused(BAD, &[("WARREN_NODE_DATA_DIR", &file)]);
    names("data directory is a file", &failed, &[&file]);

    // Not even root can create a directory in `/proc`.
    let failed = cluster.refused(BAD, &[("WARREN_NODE_DATA_DIR", "/proc/warren")]);
    names(
        "data directory cannot be written",
        &failed,
        &["/proc/warren"],
    );

    let others = cluster.data(0).display().to_string();
    let failed = cluster.refused(BAD, &[("WARREN_NODE_DATA_DIR", &others)]);
    names("data directory in use by another node", &failed, &[&others]);

    let foreign = cluster.path(BAD).join("foreign");
    fs::create_dir_all(foreign.join("log")).expect("the node's directory can be written");
    fs::write(foreign.join("log").join("letter.txt"), "not ours")
        .expect("the node's directory can be written");
    let foreign = foreign.display().to_string();
    let failed = cluster.refused(BAD, &[("WARREN_NODE_DATA_DIR", &foreign)]);
    names("data directory of something else", &failed, &[&foreign]);

    // Another node's data directory is refused even while that node is down.
    cluster.kill(1);
    let others = cluster.data(1).display().to_string();
    let failed = cluster.refused(BAD, &[("WARREN_NODE_DATA_DIR", &others)]);
    names(
        "data directory of another node",
        &failed,
        &[&others, &name(1), &name(BAD)],
    );
    cluster.start_node(1);

    let failed = cluster.refused(BAD, &[("WARREN_CLUSTER_NAMES", "warren")]);
    names("unknown variable", &failed, &["WARREN_CLUSTER_NAMES"]);
    let good = fs::read_to_string(cluster.file(BAD)).expect("the file was written");
    fs::write(cluster.file(BAD), format!("{good}hartbeat_s = 5\n"))
        .expect("the file can be written");
    let failed = cluster.refused(BAD, &[]);
    names("unknown key", &failed, &["hartbeat_s", "warren.toml"]);
    assert_eq!(
        failed.status.code(),
        Some(78),
        "a bad configuration has a status of its own"
    );
    fs::write(cluster.file(BAD), good).expect("the file can be written");

    for address in [cluster.cluster_address(BAD), cluster.address(BAD)] {
        let taken = TcpListener::bind(&address).expect("the node that has it does not run");
        let failed = cluster.refused(BAD, &[]);
        names("port in use", &failed, &[&address]);
        drop(taken);
    }

    others_serve(&cluster);
    cluster.start_node(BAD);
    cluster.await_healthy();
    cluster.finish();
}

#[test]
fn only_its_owner_has_access_to_the_data_directory() {
    let mut cluster = Cluster::prepare(&[]);
    let data = cluster.data(0);
    fs::create_dir(&data).expect("the node's directory can be written");
    fs::set_permissions(&data, fs::Permissions::from_mode(0o755)).expect("it was created");
    cluster.start_all();
    others_serve(&cluster);
    assert!(cluster.stop(0).success());
    let mut paths = vec![data];
    while let Some(path) = paths.pop() {
        let mode = fs::metadata(&path)
            .expect("it was listed")
            .permissions()
            .mode();
        assert_eq!(mode & 0o077, 0, "{} has mode {mode:o}", path.display());
        if path.is_dir() {
            let entries = fs::read_dir(&path).expect("the directory can be read");
            paths.extend(entries.map(|entry| entry.expect("the directory can be read").path()));
        }
    }
    cluster.finish();
}

#[test]
fn a_node_with_another_secret_is_refused_and_both_sides_say_so() {
    let mut cluster = Cluster::start();
    others_serve(&cluster);
    let bad = "the secret of another cluster";
    stranger(
        &mut cluster,
        &[("WARREN_CLUSTER_SECRET", bad)],
        "another cluster secret",
    );
    stranger(
        &mut cluster,
        &[("WARREN_CLUSTER_NAME", "hares")],
        "belongs to",
    );
    cluster.await_healthy();
    for node in 0..=BAD {
        let log = cluster.log(node);
        assert!(!log.contains(bad), "{} shows a secret", name(node));
    }
    cluster.finish();
}

/// Restarts node `BAD` with settings that its peers must refuse. All nodes log the reason, and only
/// the peers serve clients.
fn stranger(cluster: &mut Cluster, variables: &[(&str, &str)], reason: &str) {
    assert!(cluster.stop(BAD).success());
    let before: Vec<usize> = (0..=BAD).map(|node| cluster.log(node).len()).collect();
    // Use a new data directory, because the existing one is tied to its cluster.
    let fresh = cluster
        .path(BAD)
        .join(reason.replace(' ', "-"))
        .display()
        .to_string();
    let mut all = vec![("WARREN_NODE_DATA_DIR", fresh.as_str())];
    all.extend(variables);
    cluster.spawn_with(BAD, &all);
    for (node, before) in before.iter().enumerate() {
        await_some(&format!("{} says {reason:?}", name(node)), PATIENCE, || {
            let log = cluster.log(node).split_off(*before);
            if log.contains(reason) {
                Ok(())
            } else {
                Err(log)
            }
        });
    }
    let line = cluster
        .log(0)
        .split_off(before[0])
        .lines()
        .find(|line| line.contains(reason))
        .map(str::to_owned);
    println!("{variables:?}: {}", line.unwrap_or_default());
    others_serve(cluster);
    let served = Connection::open(&cluster.address(BAD), Duration::from_millis(200));
    assert!(served.is_err(), "a node without a cluster serves clients");
    let lines = cluster.log(0).split_off(before[0]).matches(reason).count();
    assert!(
        lines < 20,
        "the log is flooded: {lines} lines about one stranger"
    );
    let seen = cluster
        .rows(0, &["cluster_status"])
        .expect("the others answer");
    assert_eq!(
        seen[0]["running_nodes"].as_array().map(Vec::len),
        Some(BAD),
        "the stranger counts as a node"
    );
    assert!(
        cluster.runs(BAD),
        "it may be given the right one later, and waits: {}",
        cluster.tail(BAD)
    );
    assert!(cluster.stop(BAD).success());
    cluster.start_node(BAD);
    cluster.await_healthy();
}

#[test]
fn definitions_are_imported_before_clients_are_accepted() {
    let file = std::env::temp_dir().join(format!("warren-definitions.{}.json", std::process::id()));
    let definitions = r#"{"vhosts": [{"name": "/"}],
        "users": [{"name": "guest", "password": "guest", "tags": ["administrator"]}],
        "permissions": [{"user": "guest", "vhost": "/", "configure": ".*", "write": ".*", "read": ".*"}],
        "queues": [{"name": "defined", "vhost": "/", "durable": true, "arguments": {"x-queue-type": "quorum"}}],
        "policies": [{"vhost": "/", "name": "short", "pattern": "^defined$", "definition": {"max-length": 2}}]}"#;
    fs::write(&file, definitions).expect("a temporary file can be written");
    let path = file.display().to_string();
    let mut cluster = Cluster::start_with(&[("WARREN_DEFINITIONS_PATH", &path)]);
    for node in 0..2 {
        let mut connection =
            Connection::open(&cluster.address(node), PATIENCE).expect("a whole cluster serves");
        connection
            .declare("defined", "quorum", PATIENCE)
            .expect("it was defined alike");
        connection
            .confirm(PATIENCE)
            .expect("a whole cluster serves");
        for _ in 0..4 {
            connection
                .publish("defined", b"a message")
                .expect("a whole cluster serves");
        }
        connection.close(PATIENCE).expect("a whole cluster serves");
    }
    await_some("the policy holds", PATIENCE, || {
        let row = cluster.queue(0, "defined")?;
        match row
            .get("messages_ready")
            .and_then(serde_json::Value::as_u64)
        {
            Some(2) => Ok(()),
            other => Err(format!("{other:?} messages")),
        }
    });
    // Imported definitions survive restarts, and an invalid definition is named in the error.
    assert!(cluster.stop(BAD).success());
    cluster.start_node(BAD);
    assert!(cluster.stop(BAD).success());
    let bad = definitions.replace("max-length", "max-apples");
    fs::write(&file, bad).expect("a temporary file can be written");
    let failed = cluster.refused(BAD, &[]);
    names(
        "bad definitions",
        &failed,
        &[&path, "policies[0] 'short'", "max-apples"],
    );
    fs::write(&file, definitions).expect("a temporary file can be written");
    cluster.start_node(BAD);
    cluster.finish();
    fs::remove_file(&file).expect("it is there");
}

#[test]
fn a_volume_of_another_cluster_is_refused_and_still_works_in_its_own() {
    let mut theirs = warren_tests::load::cluster_with(&[("theirs", "quorum")]);
    theirs.kill_all(&[0, 1, BAD]);
    let mut ours = theirs.prepare_another(&[]);
    ours.start_all();
    others_serve(&ours);
    ours.kill_all(&[0, 1, BAD]);
    // No node has a leader when it meets the foreign one, and the first could only get one with its
    // vote.
    ours.spawn_with(
        BAD,
        &[(
            "WARREN_NODE_DATA_DIR",
            &theirs.data(BAD).display().to_string(),
        )],
    );
    ours.spawn(0);
    await_some("the node names the foreign one", PATIENCE, || {
        let status = ours.ctl(0, &["cluster_status"])?;
        status
            .contains("warren3 has the data of another cluster")
            .then_some(())
            .ok_or(status)
    });
    ours.start_node(1);
    ours.await_ready(0);
    others_serve(&ours);
    await_some("the foreign node says why it waits", PATIENCE, || {
        let log = ours.log(BAD);
        log.contains("data directory belongs to another cluster")
            .then_some(())
            .ok_or(log)
    });
    assert!(ours.is_ready(BAD).is_err() && ours.queue(0, "theirs").is_err());
    assert!(
        !(ours.log(0) + &ours.log(1)).contains(" ERROR "),
        "{}{}",
        ours.tail(0),
        ours.tail(1)
    );
    ours.finish();
    // The majority depends on the volume that was away.
    theirs.spawn(0);
    theirs.start_node(BAD);
    theirs.leader(BAD, "theirs");
    assert!(theirs.queue(BAD, QUEUE).is_err());
    theirs.finish();
}

#[test]
fn a_volume_that_has_crashed_before_it_knew_its_cluster_is_refused_by_another() {
    let mut ours = Cluster::start();
    let mut theirs = ours.prepare_another(&[]);
    (0..3).for_each(|node| theirs.spawn(node));
    // The first leader learns the id one commit later, so this polls without a pause. A late kill
    // passes too.
    let deadline = Instant::now() + PATIENCE;
    let mut polled = (0..3).cycle().take_while(|_| Instant::now() < deadline);
    let leader = polled
        .find(|node| theirs.log(*node).contains("became metadata leader"))
        .expect("one is elected");
    theirs.kill_all(&[leader, (leader + 1) % 3, (leader + 2) % 3]);
    ours.kill(leader);
    ours.spawn_with(
        leader,
        &[(
            "WARREN_NODE_DATA_DIR",
            &theirs.data(leader).display().to_string(),
        )],
    );
    await_some("the foreign node says why it waits", PATIENCE, || {
        let log = ours.log(leader);
        log.contains("data directory belongs to another cluster")
            .then_some(())
            .ok_or(log)
    });
    ours.finish();
    theirs.start_all();
    theirs.finish();
}

#[test]
fn a_vanished_store_stops_a_single_node_and_is_restored_in_a_larger_cluster() {
    let mut cluster = Cluster::prepare(&[]);
    cluster.start_single();
    cluster.kill(0);
    let data = cluster.data(0);
    fs::remove_dir_all(data.join("log")).expect("there is a store");
    names(
        "store is gone",
        &cluster.refused(0, &[]),
        &["has vanished", "rebuild"],
    );
    fs::create_dir(data.join("log")).expect("the refused start has made no store");
    assert_eq!(cluster.refused(0, &[]).status.code(), Some(STORE_FAILED));
    fs::write(data.join("rebuild"), "").expect("the directory can be written");
    cluster.start_node(0);
    // The first node's configuration still names no other node.
    cluster.join(1);
    others_serve(&cluster);
    cluster.await_healthy();
    await_some("the node notes that it is not alone", PATIENCE, || {
        let size = fs::read_to_string(data.join("cluster-size")).unwrap_or_default();
        (size == "2").then_some(()).ok_or(size)
    });
    cluster.kill(0);
    fs::remove_dir_all(data.join("log")).expect("there is a store");
    cluster.start_node(0);
    cluster.await_healthy();
    assert_eq!(
        cluster.queue(0, QUEUE).expect("it is restored")["messages_ready"],
        2
    );
    cluster.finish();
}

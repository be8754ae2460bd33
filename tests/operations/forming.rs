//! Nodes that have run alone become a cluster, and a cluster changes its secret and its authority
//! while it serves.

use std::fs;

use serde_json::json;
use warren_tests::certificates::{Authority, tls_options};
use warren_tests::cluster::{Cluster, NODES, PATIENCE, SECRET, await_some, name};
use warren_tests::load::{self, Load, publish, publisher};

const QUEUE: &str = "jobs";
/// A part of what a node logs if it stays alone despite its list.
const ADVICE: &str = "stays a cluster of one";

/// Replaces a text in a node's configuration file.
fn edit(cluster: &Cluster, node: usize, old: &str, new: &str) {
    let text = fs::read_to_string(cluster.file(node)).expect("the file was written");
    assert!(text.contains(old), "{old} is not in {text}");
    fs::write(cluster.file(node), text.replace(old, new)).expect("the file can be written");
}

/// Starts a node without its list, as a package does.
fn start_alone(cluster: &mut Cluster, node: usize) {
    edit(cluster, node, "\nseeds", "\n#seeds");
    cluster.start_node(node);
}

/// Gives a lone node its list, and restarts it.
fn restart_with_list(cluster: &mut Cluster, node: usize) {
    assert!(cluster.stop(node).success());
    edit(cluster, node, "\n#seeds", "\nseeds");
    cluster.spawn(node);
}

/// Lets a node import the queue [`QUEUE`] and the user guest at each start.
fn configure_definitions(cluster: &Cluster, node: usize) {
    let all =
        json!({"user": "guest", "vhost": "/", "configure": ".*", "write": ".*", "read": ".*"});
    let definitions = json!({
        "vhosts": [{"name": "/"}],
        "users": [{"name": "guest", "password": "guest", "tags": "administrator"}],
        "permissions": [all],
        "queues": [{"name": QUEUE, "vhost": "/", "durable": true}],
    });
    let file = cluster.path(node).join("definitions.json");
    fs::write(&file, definitions.to_string()).expect("the directory can be written");
    cluster.configure(node, "definitions", &format!("path = {file:?}"));
}

#[track_caller]
fn await_waiting(cluster: &Cluster, node: usize) {
    await_some("the node waits", PATIENCE, || {
        let log = cluster.log(node);
        let waits = log.contains("a new cluster forms once all listed nodes run");
        waits.then_some(()).ok_or(log)
    });
    assert!(cluster.is_ready(node).is_err());
}

fn member_count(cluster: &Cluster, node: usize) -> usize {
    let status = cluster.rows(node, &["cluster_status"]).expect("it runs");
    status[0]["disk_nodes"].as_array().map_or(0, Vec::len)
}

fn publish_one(cluster: &Cluster, node: usize) {
    publish(&mut publisher(cluster, node), QUEUE, [b"a job".to_vec()]);
}

#[track_caller]
fn await_messages(cluster: &Cluster, node: usize, count: u64) {
    await_some("the queue has its messages", PATIENCE, || {
        let row = cluster.queue(node, QUEUE)?;
        if row["messages_ready"] == count {
            Ok(())
        } else {
            Err(row.to_string())
        }
    });
}

#[test]
fn unused_nodes_that_get_a_list_form_a_cluster_and_are_not_ready_before() {
    let mut cluster = Cluster::prepare(&[]);
    configure_definitions(&cluster, 1);
    for node in 0..NODES {
        start_alone(&mut cluster, node);
    }
    // Neither a restart nor a new default user makes a node a used one.
    cluster.kill(1);
    cluster.start_node(1);
    cluster.configure(2, "users", "default_tags = ['administrator', 'monitoring']");

    cluster.kill_all(&[1, 2]);
    restart_with_list(&mut cluster, 0);
    await_waiting(&cluster, 0);

    for node in 1..NODES {
        edit(&cluster, node, "\n#seeds", "\nseeds");
        cluster.spawn(node);
    }
    cluster.await_healthy();
    publish_one(&cluster, 0);
    await_messages(&cluster, 2, 1);
    cluster.finish();
}

#[test]
fn unused_nodes_that_restart_one_by_one_join_the_node_that_has_messages() {
    const USED: usize = 2;
    let mut cluster = Cluster::prepare(&[]);
    configure_definitions(&cluster, USED);
    for node in 0..NODES {
        start_alone(&mut cluster, node);
    }
    publish_one(&cluster, USED);

    // While the used node is away, the first node must not join the second, which is still alone.
    assert!(cluster.stop(USED).success());
    for node in 0..USED {
        restart_with_list(&mut cluster, node);
        await_waiting(&cluster, node);
    }

    edit(&cluster, USED, "\n#seeds", "\nseeds");
    cluster.spawn(USED);
    cluster.await_healthy();
    await_messages(&cluster, 0, 1);
    cluster.finish();
}

#[test]
fn a_node_that_waits_runs_alone_again_without_its_list_and_is_then_joined() {
    let mut cluster = Cluster::prepare(&[]);
    for node in 0..NODES {
        start_alone(&mut cluster, node);
    }
    restart_with_list(&mut cluster, 0);
    await_waiting(&cluster, 0);
    assert!(cluster.stop(0).success());
    start_alone(&mut cluster, 0);

    // The first node never gets the list.
    for node in 1..NODES {
        restart_with_list(&mut cluster, node);
    }
    cluster.await_healthy();
    cluster.finish();
}

#[test]
fn nodes_with_definitions_of_their_own_stay_alone_and_confirm() {
    let mut cluster = Cluster::prepare(&[]);
    let changes: [&[&str]; NODES] = [
        &["add_user", "ann", "a password"],
        &["set_user_tags", "guest", "monitoring"],
        &["set_policy", "short", "^short", r#"{"max-length": 1}"#],
    ];
    for (node, change) in changes.into_iter().enumerate() {
        start_alone(&mut cluster, node);
        cluster.ctl(node, change).expect("the node runs");
    }

    for node in 0..NODES {
        restart_with_list(&mut cluster, node);
        cluster.await_ready(node);
        assert!(cluster.log(node).contains(ADVICE), "{}", cluster.tail(node));
        assert_eq!(member_count(&cluster, node), 1);
        load::open(&cluster, node)
            .declare(QUEUE, "quorum", PATIENCE)
            .expect("a lone node is a majority");
        publish_one(&cluster, node);
    }

    // The advice works, and only then does the node give its data up.
    let first = name(0);
    for command in [&["stop_app"][..], &["join_cluster", &first], &["start_app"]] {
        cluster.ctl(1, command).expect("the advice is right");
    }
    let users = cluster.ctl(1, &["list_users"]).expect("the node runs");
    assert!(users.contains("ann"), "{users}");
    cluster.finish();
}

#[test]
fn a_cluster_changes_its_secret_and_its_authority_while_it_confirms() {
    const NEW_SECRET: &str = "another secret for the same cluster";
    let mut cluster = Cluster::prepare(&[]);
    let old = Authority::new(cluster.path(0).join("old"));
    let new = Authority::new(cluster.path(0).join("new"));
    old.issue("node", "old");
    new.issue("node", "new");
    for node in 0..NODES {
        cluster.configure(node, "cluster", &tls_options(&old, "tls_", "node"));
    }
    cluster.start_all();
    load::declare(&cluster, &[(QUEUE, "quorum")]);
    let load = Load::start(&cluster, &[QUEUE], 1);

    // In each round, a node that has restarted is the majority together with one that has not.
    let roll = |cluster: &mut Cluster, from: String, to: String| {
        for node in 0..NODES {
            assert!(cluster.stop(node).success());
            load.await_confirms(10, PATIENCE);
            edit(cluster, node, &from, &to);
            cluster.start_node(node);
            cluster.await_healthy();
        }
    };
    let secrets = |own, second| format!("\nsecret = {own:?}\nsecond_secret = {second:?}");
    let read = |file| fs::read_to_string(file).expect("it was made");
    let new_root = read(new.file("ca.pem"));

    old.write("ca.pem", &(read(old.file("ca.pem")) + &new_root));
    let only_old = format!("\nsecret = {SECRET:?}");
    roll(&mut cluster, only_old, secrets(SECRET, NEW_SECRET));

    for file in ["node.pem", "node.key"] {
        old.write(file, &read(new.file(file)));
    }
    let changed = secrets(NEW_SECRET, SECRET);
    roll(&mut cluster, secrets(SECRET, NEW_SECRET), changed.clone());

    old.write("ca.pem", &new_root);
    roll(&mut cluster, changed, secrets(NEW_SECRET, ""));
    load.conclude("a new secret and a new authority", &cluster, &[QUEUE]);

    edit(&cluster, 0, NEW_SECRET, SECRET);
    assert!(cluster.ctl(0, &["ping"]).is_err(), "the old secret works");
    edit(&cluster, 0, SECRET, NEW_SECRET);
    cluster.finish();
}

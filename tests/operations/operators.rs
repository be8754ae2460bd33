//! Operator commands: stopping and starting nodes, forming and dissolving clusters manually, and
//! setting resource limits.

use std::net::TcpStream;
use std::time::Duration;

use warren_tests::amqp::fallible::{Connection, Event};
use warren_tests::cluster::{ALONE, Cluster, PATIENCE, await_some, cluster_of_one, name};
use warren_tests::operator::{await_members, ctl, refused};

/// Starts each node as a separate single-node cluster.
fn apart(nodes: usize) -> Cluster {
    let mut cluster = Cluster::prepare(&[]);
    cluster.has_members(&[]);
    for node in 0..nodes {
        cluster.prepare_new(node);
        cluster.start_node(node);
    }
    cluster
}

/// Joins `node` to the cluster of `existing` with the usual RabbitMQ command sequence.
#[track_caller]
fn join(cluster: &mut Cluster, node: usize, existing: usize) {
    let pid = cluster.pid(node);
    let address = cluster.cluster_address(existing);
    for line in [
        &["stop_app"][..],
        &["reset"],
        &["join_cluster", &address],
        &["start_app"],
    ] {
        ctl(cluster, node, line);
    }
    assert_eq!(cluster.pid(node), pid, "the process went on");
}

fn vhosts(cluster: &Cluster, node: usize) -> String {
    ctl(cluster, node, &["-s", "list_vhosts"])
}

#[test]
fn a_cluster_is_built_by_hand_and_taken_apart_again() {
    let mut cluster = apart(3);
    for node in 0..3 {
        ctl(
            &cluster,
            node,
            &["add_vhost", &format!("of {}", name(node))],
        );
    }
    join(&mut cluster, 1, 0);
    join(&mut cluster, 2, 1);
    cluster.has_members(&[0, 1, 2]);
    await_members(&cluster);
    // The joining nodes' previous data is gone.
    for node in 0..3 {
        assert_eq!(vhosts(&cluster, node), "/\nof warren1\n");
    }
    let mut connection =
        Connection::open(&cluster.address(2), PATIENCE).expect("it serves clients");
    connection
        .declare("kept", "quorum", PATIENCE)
        .expect("a whole cluster declares");
    connection
        .confirm(PATIENCE)
        .expect("a channel takes confirm.select");
    connection
        .publish("kept", b"message")
        .expect("the connection goes on");
    assert!(matches!(
        connection.next(PATIENCE),
        Ok(Some(Event::Confirmed(_)))
    ));
    connection.close(PATIENCE).expect("a whole cluster serves");

    // Two nodes leave in turn. The second removal can only be committed with the leaving node's own
    // vote.
    for (node, left) in [(2, &[0, 1][..]), (0, &[1])] {
        ctl(&cluster, node, &["stop_app"]);
        ctl(&cluster, node, &["reset"]);
        cluster.has_members(left);
        await_members(&cluster);
    }
    assert_eq!(ctl(&cluster, 1, &["-s", "list_queues"]), "kept\t1\n");
    // The two nodes that left restart as empty single-node clusters.
    for node in [0, 2] {
        ctl(&cluster, node, &["start_app"]);
        assert_eq!(vhosts(&cluster, node), "/\n");
        assert_eq!(ctl(&cluster, node, &["-s", "list_queues"]), "");
    }
    // A running node stops and restarts automatically for `join_cluster`.
    ctl(&cluster, 2, &["join_cluster", &cluster.cluster_address(1)]);
    cluster.has_members(&[1, 2]);
    await_members(&cluster);
    assert_eq!(vhosts(&cluster, 2), "/\nof warren1\n");
    cluster.finish();
}

#[test]
fn a_stopped_node_answers_ctl_and_serves_no_clients() {
    let mut cluster = Cluster::start();
    let pid = cluster.pid(2);
    refused(
        &cluster,
        2,
        &["reset"],
        "requires the 'rabbit' app to be stopped",
    );
    ctl(&cluster, 2, &["stop_app"]);
    ctl(&cluster, 2, &["stop_app"]);
    ctl(&cluster, 2, &["ping"]);
    let own = cluster.cluster_address(2);
    refused(
        &cluster,
        2,
        &["join_cluster", &own],
        "cannot cluster node with itself",
    );
    refused(&cluster, 2, &["check_running"], "");
    refused(
        &cluster,
        2,
        &["list_queues"],
        "requires the 'rabbit' app to be running",
    );
    assert!(TcpStream::connect(cluster.address(2)).is_err());
    // The peers notice the stop immediately, and can continue without the node.
    await_some(
        "the others see that it has stopped",
        Duration::from_secs(10),
        || {
            let rows = cluster.rows(0, &["cluster_status"])?;
            match rows[0]["running_nodes"].as_array().map(Vec::len) {
                Some(2) => Ok(()),
                _ => Err(rows[0].to_string()),
            }
        },
    );
    let mut connection = Connection::open(&cluster.address(0), PATIENCE).expect("the others serve");
    connection
        .declare("meanwhile", "quorum", PATIENCE)
        .expect("the others declare");
    connection.close(PATIENCE).expect("the others serve");
    ctl(&cluster, 2, &["start_app"]);
    assert_eq!(cluster.pid(2), pid, "the process went on");
    cluster.await_healthy();
    assert!(ctl(&cluster, 2, &["-s", "list_queues", "name"]).contains("meanwhile"));

    // After `stop_app` the node counts as down, so its peers can forget it.
    ctl(&cluster, 2, &["stop_app"]);
    ctl(&cluster, 0, &["forget_cluster_node", &name(2)]);
    cluster.has_members(&[0, 1]);
    await_members(&cluster);
    ctl(&cluster, 2, &["force_reset"]);
    ctl(&cluster, 2, &["join_cluster", &cluster.cluster_address(0)]);
    ctl(&cluster, 2, &["start_app"]);
    cluster.has_members(&[0, 1, 2]);
    await_members(&cluster);

    // After a reset the node rejoins, because its seed list names the others.
    ctl(&cluster, 2, &["stop_app"]);
    ctl(&cluster, 2, &["reset"]);
    ctl(&cluster, 2, &["start_app"]);
    await_members(&cluster);

    // Both `shutdown` and `stop` end the node's process, and return once it has exited.
    for (node, word, says) in [(1, "shutdown", "successfully shut down"), (2, "stop", "")] {
        let shown = ctl(&cluster, node, &[word]);
        assert!(shown.contains(says), "{shown}");
        assert!(
            cluster.exited(node).is_some_and(|status| status.success()),
            "{word}"
        );
    }
    refused(
        &cluster,
        1,
        &["stop"],
        "unable to perform an operation on node",
    );
    assert!(ctl(&cluster, 1, &["stop", "--idempotent"]).contains("is no longer running"));
    cluster.start_node(1);
    cluster.start_node(2);
    cluster.await_healthy();
    cluster.finish();
}

#[test]
fn settings_changed_with_ctl_apply_at_once() {
    let mut cluster = apart(1);
    let mut connection =
        Connection::open(&cluster.address(0), PATIENCE).expect("it serves clients");
    connection
        .confirm(PATIENCE)
        .expect("a channel takes confirm.select");
    connection
        .declare("alarms", "quorum", PATIENCE)
        .expect("a whole cluster declares");
    for (tight, wide, reason) in [
        (
            &["set_vm_memory_high_watermark", "absolute", "1MB"][..],
            &["set_vm_memory_high_watermark", "0.9"][..],
            "low on memory",
        ),
        (
            &["set_disk_free_limit", "1000TB"],
            &["set_disk_free_limit", "1MB"],
            "low on disk",
        ),
    ] {
        ctl(&cluster, 0, tight);
        loop {
            connection
                .publish("alarms", b"message")
                .expect("the connection goes on");
            match connection.next(PATIENCE) {
                Ok(Some(Event::Confirmed(_))) => {}
                Ok(Some(Event::Blocked(text))) => {
                    assert_eq!(text, reason);
                    break;
                }
                other => panic!("to a publisher: {other:?}"),
            }
        }
        ctl(&cluster, 0, wide);
        await_some("publishers go on", PATIENCE, || {
            match connection.next(PATIENCE) {
                Ok(Some(Event::Unblocked)) => Ok(()),
                other => Err(format!("{other:?}")),
            }
        });
        assert!(matches!(
            connection.next(PATIENCE),
            Ok(Some(Event::Confirmed(_)))
        ));
    }

    ctl(&cluster, 0, &["suspend_listeners"]);
    assert!(TcpStream::connect(cluster.address(0)).is_err());
    // Existing connections stay open.
    connection
        .publish("alarms", b"message")
        .expect("the connection goes on");
    assert!(matches!(
        connection.next(PATIENCE),
        Ok(Some(Event::Confirmed(_)))
    ));
    ctl(&cluster, 0, &["resume_listeners"]);
    let another = Connection::open(&cluster.address(0), PATIENCE).expect("it serves clients again");
    another.close(PATIENCE).expect("it serves clients");
    connection.close(PATIENCE).expect("it serves clients");

    let debugs = |cluster: &Cluster| cluster.log(0).matches(" DEBUG ").count();
    assert_eq!(debugs(&cluster), 0);
    ctl(&cluster, 0, &["set_log_level", "debug"]);
    let mut connection =
        Connection::open(&cluster.address(0), PATIENCE).expect("it serves clients");
    connection
        .declare("told", "quorum", PATIENCE)
        .expect("a whole cluster declares");
    connection
        .publish("told", b"message")
        .expect("the connection goes on");
    await_some("the node logs more", PATIENCE, || match debugs(&cluster) {
        0 => Err("nothing yet".to_owned()),
        _ => Ok(()),
    });
    connection.close(PATIENCE).expect("it serves clients");

    ctl(&cluster, 0, &["set_cluster_name", "prod-mq"]);
    ctl(
        &cluster,
        0,
        &["set_global_parameter", "cluster_tags", r#"{"env":"prod"}"#],
    );
    let status = ctl(&cluster, 0, &["cluster_status"]);
    assert!(
        status.contains("\nCluster name: prod-mq\n")
            && status.contains("\nCluster Tags\n\nenv: prod\n"),
        "{status}"
    );
    let _ = cluster.runs(0);
    cluster.finish();
}

#[test]
fn the_tool_suggests_another_virtual_host_for_a_missing_queue() {
    let cluster = cluster_of_one();
    let error = |arguments: &[&str]| {
        cluster
            .ctl(ALONE, arguments)
            .expect_err("there is no queue")
    };
    assert!(error(&["purge_queue", "q"]).contains("use --vhost"));
    assert!(!error(&["purge_queue", "q", "-p", "/"]).contains("use --vhost"));
    cluster.finish();
}

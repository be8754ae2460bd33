//! Rolling upgrade of the log entry version, under load. The same program stands in for the next build.

use warren_tests::cluster::{Cluster, NODES, PATIENCE, await_some, name};
use warren_tests::load::{Load, declare};

const QUEUE: &str = "upgrades";
const PROGRESS: u64 = 200;
/// Makes a node support the next entry version.
const NEXT_BUILD: (&str, &str) = ("WARREN_TEST_NEXT_VERSION", "1");
/// Keeps a node at the first entry version, whatever it supports.
const PINNED: (&str, &str) = ("WARREN_CLUSTER_VERSION_MAX", "1");
/// The exit status of a node that is too old for its cluster.
const LEFT_BEHIND: i32 = 76;

/// Whether a node reports that the cluster has switched to the newer entry version.
fn went_over(cluster: &Cluster, node: usize) -> Result<bool, String> {
    let flags = cluster.rows(node, &["list_feature_flags"])?;
    Ok(flags.iter().any(|flag| flag["name"] == "entries_v2" && flag["state"] == "enabled"))
}

#[test]
fn a_cluster_is_upgraded_node_by_node_under_load() {
    let mut cluster = Cluster::prepare(&[]);
    for node in 0..NODES {
        cluster.spawn(node);
    }
    cluster.await_healthy();
    declare(&cluster, &[(QUEUE, "quorum")]);
    let load = Load::start(&cluster, &[QUEUE], 2);
    for node in 0..NODES {
        load.await_confirms(PROGRESS, PATIENCE);
        for asked in 0..NODES {
            assert_eq!(went_over(&cluster, asked), Ok(false), "{} is not the last one", name(node));
        }
        assert!(cluster.stop(node).success());
        load.await_confirms(PROGRESS, PATIENCE);
        cluster.spawn_with(node, &[NEXT_BUILD]);
        cluster.await_ready(node);
    }
    for node in 0..NODES {
        await_some("the cluster goes over", PATIENCE, || match went_over(&cluster, node)? {
            true => Ok(()),
            false => Err(format!("{} has not heard of it", name(node))),
        });
    }
    load.await_confirms(PROGRESS, PATIENCE);
    for flag in ["entries_v2", "all"] {
        let enabled = cluster.ctl(1, &["enable_feature_flag", flag]);
        enabled.unwrap_or_else(|text| panic!("{flag}: {text}"));
    }

    // From now on an older build is refused, or exits on its own if it already knows of the upgrade.
    assert!(cluster.stop(0).success());
    let before = cluster.log(0).len();
    cluster.spawn(0);
    await_some("it is told why", PATIENCE, || {
        let log = cluster.log(0).split_off(before);
        let texts = ["the cluster has agreed on version ", "this node supports versions up to 1"];
        match texts.iter().any(|text| log.contains(text)) {
            true => Ok(()),
            false => Err(log),
        }
    });
    load.await_confirms(PROGRESS, PATIENCE);
    match cluster.exited(0) {
        None => cluster.kill(0),
        Some(status) => assert_eq!(status.code(), Some(LEFT_BEHIND)),
    }
    load.await_confirms(PROGRESS, PATIENCE);
    cluster.spawn_with(0, &[NEXT_BUILD]);
    cluster.await_ready(0);
    cluster.await_healthy();
    load.conclude("upgraded", &cluster, &[QUEUE]);
    cluster.finish();
}

#[test]
fn one_pinned_node_keeps_the_whole_cluster_at_the_old_version() {
    let mut cluster = Cluster::prepare(&[]);
    cluster.spawn_with(0, &[NEXT_BUILD, PINNED]);
    cluster.spawn_with(1, &[NEXT_BUILD]);
    cluster.spawn_with(2, &[NEXT_BUILD]);
    cluster.await_healthy();
    declare(&cluster, &[(QUEUE, "quorum")]);
    let load = Load::start(&cluster, &[QUEUE], 2);
    // Let each node lead the queue in turn. The entry version must not be raised under any leader.
    for node in 0..NODES {
        cluster.ctl(0, &["transfer_leadership", QUEUE, &name(node)]).expect("all nodes are there");
        load.await_confirms(PROGRESS, PATIENCE);
        assert_eq!(went_over(&cluster, node), Ok(false));
    }
    for (flag, part) in [
        ("all", format!("those that do not: {}", name(0))),
        ("entries_v2", format!("those that do not: {}", name(0))),
        ("nosuch", format!("not supported by node {}", name(1))),
    ] {
        let refusal = cluster.ctl(1, &["enable_feature_flag", flag]);
        let refusal = refusal.expect_err("one holds it back");
        assert!(refusal.contains(&part), "{flag}: {refusal}");
    }
    // A node can still be rolled back to the previous build.
    assert!(cluster.stop(1).success());
    cluster.spawn(1);
    cluster.await_healthy();
    load.await_confirms(PROGRESS, PATIENCE);
    load.conclude("held back", &cluster, &[QUEUE]);
    cluster.finish();
}

//! An upgrade and a rollback, node by node and under load.
//!
//! The older release is the program that `WARREN_TEST_PREVIOUS` names, or else this build. The
//! newer one is this build, which claims to support one more format version.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use warren_tests::amqp::shorthand::{fill, with};
use warren_tests::amqp::wire::Table;
use warren_tests::cluster::{Cluster, NODES, PATIENCE, await_some, name};
use warren_tests::load::{Load, declare};
use warren_tests::operator::ctl;
use warren_tests::program::warren;
use warren_tests::sample::{self, Origin, Sample, add_two_and_hold, declare_ordered};
use warren_tests::{stomp, stream};

const QUEUES: [&str; 2] = ["quorum", "classic"];
const VHOST: &str = "sample";
const PROGRESS: u64 = 200;
const NEXT_VERSION: (&str, &str) = ("WARREN_TEST_NEXT_VERSION", "1");
/// The exit status of a node that is too old for its data.
const TOO_OLD: i32 = 76;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Release {
    Older,
    Newer,
}

impl Release {
    fn program(self) -> PathBuf {
        let previous = std::env::var_os("WARREN_TEST_PREVIOUS").filter(|_| self == Self::Older);
        previous.map_or_else(|| warren().to_owned(), PathBuf::from)
    }

    fn spawn(self, cluster: &mut Cluster, node: usize) {
        cluster.program = self.program();
        let stomp = cluster.stomp_address(node);
        let stream = cluster.stream_address(node);
        let newer = [
            NEXT_VERSION,
            ("WARREN_STOMP_LISTEN", &stomp),
            ("WARREN_STREAM_LISTEN", &stream),
        ];
        cluster.spawn_with(node, if self == Self::Newer { &newer } else { &[] });
    }
}

/// Starts a node again with this release, as the guide says.
fn replace(cluster: &mut Cluster, load: &Load, node: usize, release: Release) {
    ctl(cluster, node, &["await_online_quorum_plus_one"]);
    ctl(cluster, node, &["drain"]);
    assert!(cluster.stop(node).success());
    load.await_confirms(PROGRESS, PATIENCE);
    release.spawn(cluster, node);
    cluster.await_healthy();
    for queue in QUEUES.iter() {
        cluster.lead(node, queue, node);
    }
    load.await_confirms(PROGRESS, PATIENCE);
}

fn has_switched(cluster: &Cluster, node: usize) -> bool {
    !ctl(cluster, node, &["list_feature_flags"]).contains("disabled")
}

/// Has a message pass a queue that the node `behind` leads, which also lists the connection.
fn use_stomp(cluster: &Cluster, node: usize, behind: usize) {
    let mut client = stomp::Client::connect(&cluster.stomp_address(node), "/");
    client.call("SEND  destination:/queue/stomp");
    cluster.lead(node, "stomp", behind);
    client.call("SUBSCRIBE  destination:/queue/stomp  id:1");
    client.expect("MESSAGE");
    assert!(ctl(cluster, behind, &["list_connections", "protocol"]).contains("STOMP"));
    client.call("UNSUBSCRIBE  id:1");
    client.call("DISCONNECT");
    ctl(cluster, node, &["delete_queue", "stomp"]);
}

/// Adds bundles to a stream that has two messages from AMQP, and reads all of it on each node.
fn use_stream_protocol(cluster: &Cluster) {
    let mut client = stream::Client::connect(&cluster.stream_address(0));
    client.declare_publisher("producer", "log");
    client.publish(2..1_000);
    for node in 0..NODES {
        cluster.lead(node, "log", node);
        let mut client = stream::Client::connect(&cluster.stream_address(node));
        client.subscribe("log", stream::At::First(true), &[]);
        client.read(0..1_000);
    }
}

/// The files below a directory, with their contents.
fn files(directory: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let paths = fs::read_dir(directory)
        .expect("it exists")
        .map(|entry| entry.expect("it can be listed").path());
    let read =
        |path: PathBuf| BTreeMap::from([(path.clone(), fs::read(path).expect("it can be read"))]);
    paths
        .flat_map(|path| {
            if path.is_dir() {
                files(&path)
            } else {
                read(path)
            }
        })
        .collect()
}

#[test]
fn a_cluster_is_upgraded_rolled_back_and_upgraded_for_good() {
    let mut cluster = Cluster::prepare(&[]);
    (cluster.program, cluster.tool) = (Release::Older.program(), Release::Older.program());
    cluster.start_all();
    let sample = Sample::new(&cluster, VHOST);
    sample::end_queue(&cluster, VHOST);
    declare(&cluster, &QUEUES.map(|queue| (queue, queue)));
    // Release 0.1.0 takes the arguments for message groups, and ignores them.
    declare_ordered(&cluster, 0, "ordered").expect("every release accepts it");
    let has_groups = add_two_and_hold(&cluster, 0, "ordered") == 1;
    let mut client = cluster.login(0).connect();
    let channel = client.channel();
    client.call(channel, &with("log", "stream", Table::default()));
    fill(&mut client, "log", &["0", "1"]);
    client.close();
    let definitions = ctl(&cluster, 0, &["export_definitions"]);
    let load = Load::start(&cluster, &QUEUES, 2);

    for node in 0..NODES {
        replace(&mut cluster, &load, node, Release::Newer);
        declare_ordered(&cluster, node, "ordered").expect("its clients go on");
        let new = declare_ordered(&cluster, node, "new");
        assert!(
            has_groups || new.is_err_and(|text| text.contains("enable_feature_flag")),
            "a new one is refused"
        );
        if !has_groups {
            // The older tool lacks this command.
            cluster.tool = Release::Newer.program();
            let refusal = cluster.ctl(node, &["pause_queue", "ordered"]);
            cluster.tool = Release::Older.program();
            let text = refusal.expect_err("the older nodes cannot pause a queue");
            assert!(text.contains("enable_feature_flag"), "{text}");
        }
        assert_eq!(
            add_two_and_hold(&cluster, node, "ordered"),
            if has_groups { 1 } else { 4 + 2 * node }
        );
        let opened = stream::Client::try_connect(&cluster.stream_address(node), ("guest", "guest"));
        assert_eq!(
            opened.err(),
            (!has_groups).then_some(stream::ResponseCode::VhostRefused as u16)
        );
        if let Some(behind) = (node + 1..NODES).next() {
            use_stomp(&cluster, node, behind);
            let refusal = cluster
                .ctl(behind, &["enable_feature_flag", "all"])
                .expect_err("a node is behind");
            assert!(
                refusal.contains(&name(behind)) && !refusal.contains(&name(node)),
                "{refusal}"
            );
        }
    }
    drop(sample);
    assert!(!has_switched(&cluster, 0));
    assert_eq!(
        ctl(&cluster, 0, &["cluster_status"])
            .matches("(Warren ")
            .count(),
        NODES,
        "each node's version is shown"
    );
    // What the newer release writes, the older one has to read.
    let sample = Sample::new(&cluster, "newer");

    cluster.tool = Release::Newer.program();
    for node in 0..NODES {
        replace(&mut cluster, &load, node, Release::Older);
    }
    drop(sample);
    sample::check(&cluster, 0, "newer", Origin::Disk);

    for node in 0..NODES {
        cluster.kill(node);
        Release::Newer.spawn(&mut cluster, node);
        cluster.await_healthy();
    }
    cluster.tool = Release::Older.program();
    let format =
        |node| fs::read_to_string(cluster.data(node).join("format")).expect("a node records it");
    let before = format(0);
    ctl(&cluster, 1, &["enable_feature_flag", "all"]);
    load.await_confirms(PROGRESS, PATIENCE);
    await_some("every node has recorded the switch", PATIENCE, || {
        let is_done = (0..NODES).all(|node| has_switched(&cluster, node) && format(node) != before);
        is_done.then_some(()).ok_or_else(|| format(0))
    });

    // The messages from before the switch leave as they would have, and the later ones in strict
    // order.
    declare_ordered(&cluster, 0, "new").expect("the cluster has switched");
    assert_eq!(add_two_and_hold(&cluster, 0, "new"), 1);
    assert_eq!(
        add_two_and_hold(&cluster, 0, "ordered"),
        if has_groups { 1 } else { 2 + 2 * NODES + 1 }
    );
    ctl(
        &cluster,
        0,
        &[
            "set_policy",
            "grouped",
            "^(quorum|classic)$",
            r#"{"message-group-by": "user-id"}"#,
        ],
    );
    load.await_confirms(PROGRESS, PATIENCE);

    use_stream_protocol(&cluster);

    // From now on, the older release touches no data directory, and does not get in with an empty
    // one.
    cluster.kill(0);
    cluster.program = Release::Older.program();
    let before = files(&cluster.data(0));
    let failed = cluster.refused(0, &[]);
    assert_eq!(failed.status.code(), Some(TOO_OLD), "{}", failed.log);
    assert!(
        failed.log.contains("start the newer release"),
        "{}",
        failed.log
    );
    assert!(files(&cluster.data(0)) == before);
    cluster.prepare_new(NODES);
    cluster.configure(NODES, "cluster", "join = true");
    let failed = cluster.refused(NODES, &[]);
    assert!(
        failed.log.contains("is of an older release"),
        "{}",
        failed.log
    );

    Release::Newer.spawn(&mut cluster, 0);
    cluster.await_healthy();
    load.conclude("upgraded", &cluster, &QUEUES);
    ctl(&cluster, 0, &["clear_policy", "grouped"]);
    sample::check_definitions(&cluster, 0, &definitions);
    sample::check(&cluster, 0, VHOST, Origin::Disk);
    cluster.finish();
}

#[test]
fn a_new_cluster_has_the_newest_formats_and_an_older_tool_refuses_its_backup() {
    let mut cluster = Cluster::prepare(&[]);
    cluster.prepare_single();
    Release::Newer.spawn(&mut cluster, 0);
    cluster.await_ready(0);
    assert!(
        has_switched(&cluster, 0)
            && ctl(&cluster, 0, &["list_feature_flags"]).contains("formats_v")
    );
    cluster.tool = Release::Older.program();
    let file = cluster
        .path(0)
        .join("backup")
        .to_string_lossy()
        .into_owned();
    ctl(&cluster, 0, &["backup", &file]);
    let refusal = cluster
        .ctl(0, &["restore", &file])
        .expect_err("the tool is too old");
    assert!(refusal.contains("newer release"), "{refusal}");
    cluster.finish();
}

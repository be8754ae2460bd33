//! Every build opens the data directories and the backup that are kept of each release in
//! `tests/releases`.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use warren_tests::cluster::{ALONE, Cluster, NODES, cluster_of_one};
use warren_tests::operator::ctl;
use warren_tests::program::TOP;
use warren_tests::sample::{self, Origin, Sample, VHOSTS, add_two_and_hold, declare_ordered};

use self::additions::Additions;

mod additions;

/// In a release's directory: the data of three nodes that were killed, a backup, and their
/// definitions.
const ARCHIVE: &str = "sample.tar.gz";

fn archives() -> Vec<PathBuf> {
    let releases = fs::read_dir(Path::new(TOP).join("tests/releases")).expect("the tree has it");
    let paths = releases
        .map(|release| release.expect("it can be listed").path())
        .filter(|path| path.is_dir());
    let archives: Vec<PathBuf> = paths.map(|release| release.join(ARCHIVE)).collect();
    assert!(!archives.is_empty());
    archives
}

/// Runs tar on the archive in the cluster's directory, and returns that directory.
#[track_caller]
fn tar(cluster: &Cluster, mode: &str, archive: &Path, arguments: &[&str]) -> PathBuf {
    let directory = cluster
        .path(0)
        .parent()
        .expect("nodes are in the cluster's directory")
        .to_owned();
    let status = Command::new("tar")
        .arg(mode)
        .arg(archive)
        .args(arguments)
        .current_dir(&directory)
        .status();
    assert!(status.expect("tar runs").success(), "{}", archive.display());
    directory
}

fn check(cluster: &Cluster, node: usize, directory: &Path, origin: Origin) {
    let definitions =
        fs::read_to_string(directory.join("definitions.json")).expect("the archive has them");
    sample::check_definitions(cluster, node, &definitions);
    for vhost in VHOSTS {
        sample::check(cluster, node, vhost, origin);
        let mut additions = Additions::connect(cluster, node, vhost);
        if additions.are_in(&definitions) {
            additions.check(cluster, node, origin);
        }
    }
}

#[test]
fn the_data_directories_of_each_release_open() {
    // This variable names the directory of a new release.
    if let Some(release) = std::env::var_os("WARREN_TEST_RECORD") {
        record(&Path::new(&release).join(ARCHIVE));
    }
    for archive in archives() {
        let mut cluster = Cluster::prepare(&[]);
        let directory = tar(&cluster, "-xzof", &archive, &[]);
        cluster.start_all();
        check(&cluster, 1, &directory, Origin::Disk);
        // A node that took its data for damaged could have got them from the others.
        for log in (0..NODES).map(|node| cluster.log(node)) {
            assert!(
                !log.contains(" ERROR ") && !log.contains("damaged") && !log.contains("restored"),
                "{log}"
            );
        }
        if archive.ends_with(Path::new("0.1.0").join(ARCHIVE)) {
            let refusal = declare_ordered(&cluster, 0, "ordered")
                .expect_err("the cluster has its old formats");
            assert!(
                refusal.contains("'x-message-group-by'") && refusal.contains("enable_feature_flag"),
                "{refusal}"
            );
        }
        ctl(&cluster, 1, &["enable_feature_flag", "all"]);
        declare_ordered(&cluster, 0, "ordered").expect("the cluster has switched");
        assert_eq!(add_two_and_hold(&cluster, 2, "ordered"), 1);
        cluster.finish();
    }
}

#[test]
fn the_backup_of_each_release_is_restored() {
    for archive in archives() {
        let cluster = cluster_of_one();
        let directory = tar(&cluster, "-xzof", &archive, &["backup", "definitions.json"]);
        ctl(
            &cluster,
            ALONE,
            &["restore", &directory.join("backup").to_string_lossy()],
        );
        check(&cluster, ALONE, &directory, Origin::Backup);
        cluster.finish();
    }
}

fn record(archive: &Path) {
    let mut cluster = Cluster::prepare(&[]);
    let listen = format!("listen = [{:?}]", cluster.stream_address(0));
    cluster.configure(0, "stream", &listen);
    cluster.start_all();

    let compacted = Sample::compacted(&cluster, VHOSTS[0]);
    let mut compacted_additions = Additions::connect(&cluster, 1, VHOSTS[0]);
    compacted_additions.fill(&cluster);
    compacted_additions.compact(&cluster);

    // At a start, RocksDB moves what its write-ahead log has into tables.
    cluster.kill(0);
    cluster.start_node(0);
    cluster.await_healthy();
    let logged = Sample::new(&cluster, VHOSTS[1]);
    let mut logged_additions = Additions::connect(&cluster, 1, VHOSTS[1]);
    logged_additions.fill(&cluster);

    let file = |name| {
        cluster
            .path(0)
            .with_file_name(name)
            .to_string_lossy()
            .into_owned()
    };
    ctl(&cluster, 0, &["backup", &file("backup")]);
    for vhost in VHOSTS.iter() {
        sample::end_queue(&cluster, vhost);
    }
    ctl(
        &cluster,
        0,
        &["export_definitions", &file("definitions.json")],
    );
    cluster.kill_all(&[0, 1, 2]);
    drop((compacted, logged, compacted_additions, logged_additions));
    let options = "--owner=0 --group=0 --sort=name --exclude=reserve --exclude=LOG*";
    let files = "backup definitions.json node1/data node2/data node3/data";
    tar(
        &cluster,
        "-czf",
        archive,
        &Vec::from_iter(options.split(' ').chain(files.split(' '))),
    );
    cluster.finish();
}

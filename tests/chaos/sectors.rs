//! One sector of a RocksDB table can never be read again. The node says so, the checks do not count
//! on it, and the file `rebuild` cures it.
//!
//! A preloaded shim (`bad_sector.c`) fails the reads.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt as _;
use std::time::{Duration, Instant};

use warren_tests::cluster::{Cluster, PATIENCE, STORE_FAILED, await_some, name};
use warren_tests::load::{cluster_with, open, publish, publisher, take_each_once};

use crate::shims;

const QUEUE: &str = "sectors";
/// So few that the queue takes no snapshot, and a start must read them all.
const COUNT: u64 = 500;
/// Small enough to be stored in a table, and not in a blob file.
const BODY_LEN: usize = 400;
/// The node with the bad sector.
const VICTIM: usize = 2;

/// Where in the table the bad sector is.
enum Place {
    /// Among the queue's entries.
    Middle,
    /// In the footer, without which RocksDB cannot open the table.
    End,
}

/// A bad sector in the largest table of [`VICTIM`].
struct BadSector {
    library: String,
    inode: String,
    offset: String,
    /// Keeps the file system from giving the inode to another file.
    _table: File,
}

impl BadSector {
    fn new(cluster: &Cluster, place: &Place) -> Self {
        let table = fs::read_dir(cluster.data(VICTIM).join("log"))
            .expect("the store is a directory")
            .flatten()
            .filter(|file| file.file_name().to_string_lossy().ends_with(".sst"))
            .max_by_key(|file| file.metadata().expect("the node is stopped").len())
            .expect("the store has a table");
        let metadata = table.metadata().expect("the node is stopped");
        let offset = match place {
            Place::Middle => metadata.len() / 2,
            Place::End => metadata.len() - 1,
        };
        Self {
            library: shims::build(cluster, "bad_sector").display().to_string(),
            inode: metadata.ino().to_string(),
            offset: offset.to_string(),
            _table: File::open(table.path()).expect("the node is stopped"),
        }
    }

    fn spawn_victim(&self, cluster: &mut Cluster) {
        let variables = [
            ("LD_PRELOAD", self.library.as_str()),
            ("BAD_INODE", &self.inode),
            ("BAD_OFFSET", &self.offset),
        ];
        cluster.spawn_with(VICTIM, &variables);
    }
}

/// A cluster in which [`VICTIM`] is stopped, and has all messages in a table.
fn filled_cluster() -> Cluster {
    let mut cluster = cluster_with(&[(QUEUE, "quorum")]);
    cluster.lead(0, QUEUE, 0);
    let mut connection = publisher(&cluster, 0);
    for number in 0..COUNT {
        let mut body = number.to_be_bytes().to_vec();
        body.resize(BODY_LEN, b'.');
        publish(&mut connection, QUEUE, [body]);
    }
    cluster.await_healthy();

    // A start flushes the write-ahead log to tables.
    cluster.kill(VICTIM);
    cluster.start_node(VICTIM);
    cluster.await_healthy();
    cluster.kill(VICTIM);
    cluster
}

/// Orders a rebuild of the stopped node, and checks that its replica then has every message.
fn rebuild_and_finish(mut cluster: Cluster, sector: &BadSector) {
    fs::write(cluster.data(VICTIM).join("rebuild"), "").expect("the directory can be written");
    sector.spawn_victim(&mut cluster);
    cluster.await_healthy();
    cluster.lead(0, QUEUE, VICTIM);

    take_each_once(&mut open(&cluster, VICTIM), QUEUE, COUNT, |delivery| {
        let number = delivery.body.first_chunk().expect("a body has a number");
        u64::from_be_bytes(*number)
    });
    cluster.finish();
}

/// Waits until a command of `warrenctl` on the first node prints `text`, whether or not it fails.
#[track_caller]
fn await_report(cluster: &Cluster, command: &[&str], text: &str) {
    await_some(text, PATIENCE, || {
        let (Ok(output) | Err(output)) = cluster.ctl(0, command);
        if output.contains(text) {
            Ok(())
        } else {
            Err(output)
        }
    });
}

#[test]
fn a_replica_with_a_bad_sector_repeats_its_repair_slowly_and_is_reported() {
    let mut cluster = filled_cluster();
    let sector = BadSector::new(&cluster, &Place::Middle);

    let started_at = Instant::now();
    sector.spawn_victim(&mut cluster);
    await_some("the replica begins a fifth repair", PATIENCE, || {
        let repair_count = cluster.log(VICTIM).matches("and repairs it").count();
        if repair_count >= 5 {
            Ok(())
        } else {
            Err(cluster.tail(VICTIM))
        }
    });
    let elapsed = started_at.elapsed();
    assert!(elapsed > Duration::from_secs(2), "after {elapsed:?}");

    let victim = name(VICTIM);
    let unready = format!("repaired: 1, on {victim}");
    await_report(&cluster, &["check_redundancy"], &unready);
    let finding = format!("{victim} cannot read a part of its log");
    await_report(&cluster, &["explain_queue", QUEUE], &finding);
    let command = ["check_if_node_is_quorum_critical"];
    await_report(&cluster, &command, "would lose their quorum");

    cluster.kill(VICTIM);
    rebuild_and_finish(cluster, &sector);
}

#[test]
fn a_node_that_a_bad_sector_keeps_from_starting_names_the_way_out() {
    let mut cluster = filled_cluster();
    let sector = BadSector::new(&cluster, &Place::End);

    sector.spawn_victim(&mut cluster);
    assert_eq!(cluster.await_exit(VICTIM).code(), Some(STORE_FAILED));
    let log = cluster.log(VICTIM);
    assert!(log.contains("create the file rebuild"), "{log}");

    rebuild_and_finish(cluster, &sector);
}

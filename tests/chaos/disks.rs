//! Disks that fail under a running node: full, broken, or without power.
//!
//! A node's data is on its own loop-mounted file system, which needs root. Disk failure is
//! simulated with ext4's shutdown ioctl: all further I/O fails and unsynced data is lost, as in a
//! power cut. Failures of only the sync calls are injected with strace.

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use warren_tests::amqp::fallible::{Connection, Event, Tags};
use warren_tests::cluster::{Cluster, NODES, PATIENCE, STORE_FAILED, await_some, name};
use warren_tests::load::{Load, open, publish, publisher, take_each_once};

const QUEUE: &str = "disks";
const SIZE_MIB: u64 = 400;
/// A disk size with room for the writes still in flight when an alarm blocks publishers running at
/// full speed.
const LARGE_MIB: u64 = 2_048;
/// Confirms that each publisher must receive before the test moves to its next step.
const PROGRESS: u64 = 100;

/// One node's disk.
struct Disk {
    image: PathBuf,
    mounted: PathBuf,
}

fn run(command: &mut Command) {
    let output = command
        .output()
        .unwrap_or_else(|error| panic!("{command:?}: {error}"));
    let told = String::from_utf8_lossy(&output.stderr);
    assert!(
        output.status.success(),
        "{command:?}: {} {told}",
        output.status
    );
}

impl Disk {
    /// Creates a disk for a node that has not started yet.
    fn new(cluster: &Cluster, node: usize, size_mib: u64) -> Self {
        let disk = Self {
            image: cluster.path(node).join("disk"),
            mounted: cluster.data(node),
        };
        let image = File::create(&disk.image).expect("the node's directory can be written");
        image.set_len(size_mib << 20).expect("the file may be long");
        run(Command::new("mkfs.ext4").arg("-q").arg(&disk.image));
        fs::create_dir_all(&disk.mounted).expect("the node's directory can be written");
        disk.mount();
        disk
    }

    fn mount(&self) {
        run(Command::new("mount")
            .args(["-o", "loop"])
            .arg(&self.image)
            .arg(&self.mounted));
    }

    fn remount(&self, option: &str) {
        run(Command::new("mount")
            .args(["-o", &format!("remount,{option}")])
            .arg(&self.mounted));
    }

    fn filler(&self) -> PathBuf {
        self.mounted.join("filler")
    }

    fn free_mib(&self) -> u64 {
        let output = Command::new("df")
            .args(["--output=avail", "-B1M"])
            .arg(&self.mounted)
            .output()
            .expect("df is there");
        let free = String::from_utf8_lossy(&output.stdout);
        free.lines()
            .nth(1)
            .and_then(|line| line.trim().parse().ok())
            .expect("df tells a number")
    }

    /// Fills the disk until only `left_mib` MiB are free.
    fn fill(&self, left_mib: u64) {
        let taken = self.free_mib().saturating_sub(left_mib);
        run(Command::new("fallocate")
            .arg("-l")
            .arg(format!("{taken}M"))
            .arg(self.filler()));
    }

    fn give_back(&self) {
        fs::remove_file(self.filler()).expect("the filler is there");
    }

    /// Shuts the file system down: all further I/O fails, and unsynced data is lost.
    fn shut_down(&self) {
        // EXT4_IOC_SHUTDOWN with EXT4_GOING_FLAGS_NOLOGFLUSH.
        let call = "import fcntl, os, struct, sys\n\
                    fcntl.ioctl(os.open(sys.argv[1], os.O_RDONLY), 0x8004587d, struct.pack('I', 2))";
        run(Command::new("python3")
            .args(["-c", call])
            .arg(&self.mounted));
    }

    /// Remounts the file system with the data that survived the shutdown.
    fn replug(&self) {
        run(Command::new("umount").arg(&self.mounted));
        self.mount();
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        // Unmount lazily, because the node may still be running.
        let _ = Command::new("umount").arg("-l").arg(&self.mounted).status();
    }
}

/// A cluster of which `nodes` have disks of their own.
fn cluster(nodes: &[usize], options: &[(&str, &str)]) -> (Cluster, Vec<Disk>) {
    start_with_disks(Cluster::prepare(options), nodes, SIZE_MIB)
}

fn start_with_disks(mut cluster: Cluster, nodes: &[usize], size_mib: u64) -> (Cluster, Vec<Disk>) {
    let disks = nodes
        .iter()
        .map(|node| Disk::new(&cluster, *node, size_mib))
        .collect();
    cluster.start_all();
    let mut connection =
        Connection::open(&cluster.address(nodes[0]), PATIENCE).expect("a whole cluster serves");
    connection
        .declare(QUEUE, "quorum", PATIENCE)
        .expect("a whole cluster declares");
    connection.close(PATIENCE).expect("a whole cluster serves");
    (cluster, disks)
}

#[track_caller]
fn finish(what: &str, cluster: Cluster, load: Load, disks: Vec<Disk>) {
    load.conclude(what, &cluster, &[QUEUE]);
    end(cluster, disks);
}

/// Tears down in dependency order: stops the nodes, unmounts their disks, then removes the
/// cluster's directory.
#[track_caller]
fn end(mut cluster: Cluster, disks: Vec<Disk>) {
    cluster.stop_all();
    drop(disks);
    cluster.finish();
}

/// Writes more data than each node's store has preallocated.
fn write_much(cluster: &Cluster) {
    let mut connection =
        Connection::open(&cluster.address(1), PATIENCE).expect("a majority serves");
    connection
        .declare("bulk", "quorum", PATIENCE)
        .expect("a majority declares");
    connection
        .confirm(PATIENCE)
        .expect("a channel takes confirm.select");
    let body = vec![0; 1 << 20];
    for _ in 0..64 {
        connection
            .publish("bulk", &body)
            .expect("a majority serves");
        let event = connection.next(PATIENCE).expect("a majority serves");
        assert!(matches!(event, Some(Event::Confirmed(_))), "{event:?}");
    }
    connection.close(PATIENCE).expect("a majority serves");
}

/// Fails one node's disk under load. The other nodes keep serving, and the node recovers once its
/// disk is repaired.
#[track_caller]
fn one_fails<T>(
    what: &str,
    options: &[(&str, &str)],
    says: &str,
    fail: impl Fn(&mut Cluster, &Disk) -> T,
    repair: impl Fn(T, &Disk),
) {
    // Fail the disk of the queue's leader, which also has clients connected.
    let (mut cluster, disks) = cluster(&[0], options);
    cluster.lead(1, QUEUE, 0);
    let load = Load::start(&cluster, &[QUEUE], 3);
    load.await_confirms(PROGRESS, PATIENCE);
    let failure = fail(&mut cluster, &disks[0]);
    write_much(&cluster);
    let status = cluster.await_exit(0);
    let log = cluster.log(0);
    assert_eq!(status.code(), Some(STORE_FAILED), "{what}: {log}");
    assert!(
        log.contains(says),
        "{what}: {} does not say {says:?}: {log}",
        name(0)
    );
    load.await_confirms(PROGRESS, PATIENCE);
    repair(failure, &disks[0]);
    cluster.start_node(0);
    load.await_confirms(PROGRESS, PATIENCE);
    cluster.await_healthy();
    finish(what, cluster, load, disks);
}

#[test]
fn a_node_whose_disk_is_full_starts_again_when_there_is_space() {
    let no_alarm = [("WARREN_LIMITS_DISK_FREE_LIMIT", "0")];
    let (mut cluster, disks) = cluster(&[0], &no_alarm);
    cluster.lead(1, QUEUE, 0);
    let load = Load::start(&cluster, &[QUEUE], 3);
    load.await_confirms(PROGRESS, PATIENCE);
    let pid = cluster.pid(0);
    disks[0].fill(0);
    // These writes also use up the disk space that the node has reserved.
    write_much(&cluster);
    await_some("the node waits for space", PATIENCE, || {
        let log = cluster.log(0);
        let waits = log.contains("the disk is full: the node starts when there is space");
        waits.then_some(()).ok_or_else(|| cluster.tail(0))
    });
    load.await_confirms(PROGRESS, PATIENCE);
    disks[0].give_back();
    cluster.await_healthy();
    assert_eq!(cluster.pid(0), pid, "supervisors see the same process");
    load.await_confirms(PROGRESS, PATIENCE);
    finish("no space", cluster, load, disks);
}

#[test]
fn a_node_without_room_deletes_its_old_stores_and_starts() {
    let (mut cluster, disks) = cluster(&[0], &[]);
    cluster.kill(0);
    let data = cluster.data(0);
    let unfinished = data.join("log.new");
    let copied = data.join("set-aside/1");
    for store in [&unfinished, &copied] {
        fs::create_dir_all(store).expect("a data directory");
        fs::write(store.join("000001.sst"), vec![1; 40 << 20]).expect("the disk has room");
    }
    fs::write(copied.join("COPIED"), "").expect("the disk has room");
    fs::remove_file(data.join("reserve")).expect("a node has a reserve");
    disks[0].fill(0);

    cluster.start_node(0);
    cluster.await_healthy();
    assert!(
        !unfinished.exists() && !copied.exists(),
        "{}",
        cluster.tail(0)
    );
    end(cluster, disks);
}

#[test]
fn a_disk_that_breaks_stops_its_node() {
    one_fails(
        "broken",
        &[],
        "the node stops: its store failed",
        |_, disk| disk.shut_down(),
        |(), disk| disk.replug(),
    );
}

/// Makes every further sync of the process fail, without affecting other system calls.
fn fail_syncs(pid: u32) -> Child {
    Command::new("strace")
        .args([
            "-f",
            "-qq",
            "-o",
            "/dev/null",
            "-e",
            "trace=fsync,fdatasync",
        ])
        .args([
            "-e",
            "inject=fsync,fdatasync:error=EIO",
            "-p",
            &pid.to_string(),
        ])
        .stdin(Stdio::null())
        .spawn()
        .expect("strace is there")
}

#[test]
fn a_sync_that_fails_stops_its_node() {
    one_fails(
        "failing sync",
        &[],
        "the node stops: its store failed",
        |cluster, _| fail_syncs(cluster.pid(0)),
        |mut strace, _| {
            // strace exits with the traced process.
            strace.wait().expect("a child can be waited for");
        },
    );
}

#[test]
fn a_node_refuses_an_unwritable_disk_and_names_it() {
    let (mut cluster, disks) = cluster(&[2], &[]);
    assert!(cluster.stop(2).success());
    disks[0].remount("ro");
    let failed = cluster.refused(2, &[]);
    let data = cluster.data(2);
    println!(
        "{}: {}",
        failed.status,
        failed.log.lines().last().unwrap_or_default()
    );
    for part in ["Read-only file system", &data.display().to_string()] {
        assert!(
            failed.log.contains(part),
            "nothing of {part:?} in: {}",
            failed.log
        );
    }
    assert!(!failed.log.contains("panicked at"), "{}", failed.log);
    disks[0].remount("rw");
    cluster.start_node(2);
    cluster.await_healthy();
    end(cluster, disks);
}

#[test]
fn a_disk_that_gets_full_holds_publishers_back_until_there_is_space() {
    let (cluster, disks) = cluster(&[2], &[]);
    let mut connection =
        Connection::open(&cluster.address(0), PATIENCE).expect("a whole cluster serves");
    connection
        .confirm(PATIENCE)
        .expect("a channel takes confirm.select");
    disks[0].fill(20);
    let next = |connection: &mut Connection| {
        let event = connection.next(PATIENCE).expect("the connection goes on");
        event.expect("something is said in time")
    };
    loop {
        connection
            .publish(QUEUE, b"message")
            .expect("the connection goes on");
        match next(&mut connection) {
            Event::Confirmed(_) => {}
            Event::Blocked(reason) => {
                assert_eq!(reason, "low on disk");
                break;
            }
            other => panic!("to a publisher: {other:?}"),
        }
    }
    // The last publish is held back.
    let tag = connection.published();
    let multiple = false;
    disks[0].give_back();
    assert_eq!(next(&mut connection), Event::Unblocked);
    assert_eq!(
        next(&mut connection),
        Event::Confirmed(Tags { tag, multiple })
    );
    connection.close(PATIENCE).expect("a whole cluster serves");
    end(cluster, disks);
}

#[test]
fn a_node_without_room_for_a_rebuild_gives_up_entries_only_when_all_others_have_them() {
    const COUNT: u64 = 3_000;
    let (mut cluster, disks) = cluster(&[0], &[("WARREN_LIMITS_DISK_FREE_LIMIT", "0")]);
    let mut connection = publisher(&cluster, 0);
    // One at a time, these stay in RocksDB, and so take room in a copy.
    (0..COUNT)
        .for_each(|number| publish(&mut connection, QUEUE, [number.to_le_bytes().repeat(440)]));
    cluster.await_healthy();
    cluster.kill_all(&[0, 2]);
    let data = cluster.data(0);
    fs::remove_file(data.join("reserve"))
        .and_then(|()| fs::write(data.join("damage"), "a test"))
        .expect("a data directory");
    disks[0].fill(24);
    cluster.spawn(0);
    await_some("the node waits", PATIENCE, || {
        cluster
            .log(0)
            .contains("the node keeps all of it")
            .then_some(())
            .ok_or_else(|| cluster.tail(0))
    });
    cluster.start_node(2);
    cluster.await_healthy();
    assert!(
        cluster
            .log(0)
            .contains("the store is replaced by a part of it"),
        "{}",
        cluster.tail(0)
    );
    assert!(
        [1, 2]
            .iter()
            .all(|node| cluster.log(*node).contains("verifies its store"))
    );
    cluster.lead(1, QUEUE, 0);
    let number = |body: &[u8]| u64::from_le_bytes(*body.last_chunk().expect("a whole body"));
    take_each_once(&mut open(&cluster, 0), QUEUE, COUNT, |delivery| {
        number(&delivery.body)
    });
    end(cluster, disks);
}

/// A publisher, and a worker that stays a fixed number of messages behind it.
struct Backlog {
    publisher: Connection,
    worker: Connection,
    /// How many messages the worker has taken.
    taken: u64,
}

impl Backlog {
    const BODY_BYTES: usize = 512 << 10;
    /// 150 MiB, which a disk of [`SIZE_MIB`] holds once above the limit of its alarm, but not
    /// twice.
    const MESSAGES: u64 = 300;

    fn new(cluster: &Cluster) -> Self {
        let mut worker = open(cluster, 1);
        worker
            .consume(QUEUE, 1, PATIENCE)
            .expect("the queue is served");
        Self {
            publisher: publisher(cluster, 0),
            worker,
            taken: 0,
        }
    }

    /// Fails if the publisher is blocked.
    #[track_caller]
    fn pass(&mut self, count: u64) {
        for _ in 0..count {
            let mut body = self.publisher.published().to_le_bytes().to_vec();
            body.resize(Self::BODY_BYTES, 0);
            publish(&mut self.publisher, QUEUE, [body]);
            if self.publisher.published() > Self::MESSAGES {
                self.take();
            }
        }
    }

    #[track_caller]
    fn take(&mut self) {
        let event = self.worker.next(PATIENCE).expect("the worker's node lives");
        let Some(Event::Delivered(delivery)) = event else {
            panic!("to a worker: {event:?}")
        };
        assert!(
            delivery.body.starts_with(&self.taken.to_le_bytes()),
            "message {} is missing",
            self.taken
        );
        self.worker
            .ack(Tags {
                tag: delivery.tag,
                multiple: false,
            })
            .expect("the worker's node lives");
        self.taken += 1;
    }
}

#[test]
fn an_absent_node_holds_no_publisher_and_catches_up_without_room_for_its_data_twice() {
    let (mut cluster, disks) = cluster(&[0, 1, 2], &[]);
    cluster.lead(0, QUEUE, 0);
    let mut backlog = Backlog::new(&cluster);
    backlog.pass(Backlog::MESSAGES);
    cluster.await_healthy();
    cluster.kill(2);
    backlog.pass(2 * Backlog::MESSAGES);

    cluster.start_node(2);
    // Only a replica that has caught up and has its vote can lead.
    await_some("the node has its vote back", PATIENCE, || {
        cluster
            .ctl(0, &["check_if_node_is_quorum_critical"])
            .map_err(|why| format!("{why}: {}", cluster.tail(2)))
    });
    cluster.lead(0, QUEUE, 2);
    let log = cluster.log(2);
    assert!(
        log.contains("the replica discards its old log") && !log.contains("its disk is full"),
        "{log}"
    );
    while backlog.taken < backlog.publisher.published() {
        backlog.take();
    }
    end(cluster, disks);
}

/// A publisher that sends as fast as the broker allows.
struct Flood {
    connection: Connection,
    confirmed: u64,
    is_blocked: bool,
    /// How often the broker has blocked the publisher.
    alarms: u32,
}

impl Flood {
    fn hear(&mut self) {
        match self
            .connection
            .next(PATIENCE)
            .expect("the connection goes on")
        {
            Some(Event::Confirmed(tags)) if tags.multiple => self.confirmed = tags.tag,
            Some(Event::Confirmed(_)) => self.confirmed += 1,
            Some(Event::Blocked(_)) => (self.is_blocked, self.alarms) = (true, self.alarms + 1),
            Some(Event::Unblocked) => self.is_blocked = false,
            other => panic!("to a publisher: {other:?}"),
        }
    }
}

#[test]
fn publishers_at_full_speed_are_held_back_before_the_disk_is_full() {
    const WINDOW: u64 = 32;
    // No other test cluster may run meanwhile: the test needs the disk's whole write rate.
    let (mut cluster, disks) = start_with_disks(Cluster::prepare_alone(&[]), &[2], LARGE_MIB);
    disks[0].fill(800);
    let mut connection =
        Connection::open(&cluster.address(0), PATIENCE).expect("a whole cluster serves");
    connection
        .confirm(PATIENCE)
        .expect("a channel takes confirm.select");
    let mut flood = Flood {
        connection,
        confirmed: 0,
        is_blocked: false,
        alarms: 0,
    };
    let body = vec![0; 256 << 10];
    // A high write rate raises the alarm early. It clears once the pending writes finish, and this
    // repeats until the disk reaches its limit. On a slow machine the first alarm is close to the
    // limit already, and may never clear.
    while flood.alarms < 2 && !(flood.is_blocked && disks[0].free_mib() < 256) {
        if !flood.is_blocked && flood.connection.published() < flood.confirmed + WINDOW {
            flood
                .connection
                .publish(QUEUE, &body)
                .expect("the connection goes on");
        } else {
            flood.hear();
        }
    }
    assert!(cluster.runs(2), "{}", cluster.tail(2));
    assert!(
        !cluster.log(2).contains("its disk is full"),
        "{}",
        cluster.tail(2)
    );
    // An alarm only blocks publishers. They resume once space is freed.
    cluster
        .ctl(0, &["purge_queue", QUEUE])
        .expect("a whole cluster serves");
    flood
        .connection
        .publish(QUEUE, b"message")
        .expect("the connection goes on");
    while flood.confirmed < flood.connection.published() {
        flood.hear();
    }
    flood
        .connection
        .close(PATIENCE)
        .expect("a whole cluster serves");
    end(cluster, disks);
}

#[test]
fn confirmed_messages_survive_a_power_loss_of_the_whole_cluster() {
    let (mut cluster, disks) = cluster(&[0, 1, 2], &[]);
    let load = Load::start(&cluster, &[QUEUE], 3);
    for _ in 0..3 {
        load.await_confirms(PROGRESS, PATIENCE);
        for disk in &disks {
            disk.shut_down();
        }
        for node in 0..NODES {
            // Kill only the running nodes: some have already noticed the disk failure and exited.
            if cluster.runs(node) {
                cluster.kill(node);
            }
        }
        for disk in &disks {
            disk.replug();
        }
        cluster.start_all();
    }
    load.await_confirms(PROGRESS, PATIENCE);
    finish("power cut", cluster, load, disks);
}

//! `warrenctl backup` and `restore`: what was confirmed comes back in another cluster, or the
//! command says why not.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, UNIX_EPOCH};

use serde_json::json;
use warren_tests::amqp::method::{BasicConsume, BasicReject, ExchangeDeclare, QueueBind};
use warren_tests::amqp::shorthand::{
    ack, bind, consume, counts, drain, durable, exchange, fill, prefetch, until_ready, with,
};
use warren_tests::amqp::wire::{Properties, Table, Value};
use warren_tests::amqp::{Client, Delivery};
use warren_tests::cluster::{ALONE, Cluster, PATIENCE, await_some, cluster_of_one};
use warren_tests::operator::ctl;
use warren_tests::program::{own, warren};
use warren_tests::{amqp10, of};

/// A client whose channel 1 has confirms.
fn connect(cluster: &Cluster, node: usize) -> Client {
    let mut client = cluster.login(node).connect();
    let channel = client.channel();
    client.confirm(channel);
    client
}

fn tool(cluster: &Cluster, node: usize, arguments: &[&str]) -> Command {
    let mut command = own(warren());
    command
        .args(["ctl", "--config"])
        .arg(cluster.file(node))
        .args(arguments);
    command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    command
}

#[track_caller]
fn assert_refused(cluster: &Cluster, node: usize, arguments: &[&str], why: &str) {
    let error = cluster.ctl(node, arguments).expect_err(why);
    assert!(error.contains(why), "{arguments:?}: {error}");
}

fn text(path: &Path) -> &str {
    path.to_str().expect("the path is text")
}

fn dead_letters_to(queue: &str, mut arguments: Table) -> Table {
    let target = Table::from([
        ("x-dead-letter-exchange", ""),
        ("x-dead-letter-routing-key", queue),
    ]);
    arguments.0.extend(target.0);
    arguments
}

fn at_least_once_to(queue: &str) -> Table {
    let arguments = Table::from([
        ("x-dead-letter-strategy", "at-least-once"),
        ("x-overflow", "reject-publish"),
    ]);
    dead_letters_to(queue, arguments)
}

fn expiring(ttl_ms: u64) -> Properties {
    Properties {
        expiration: Some(ttl_ms.to_string()),
        ..Properties::persistent()
    }
}

fn delayed(delay_ms: u64) -> Properties {
    Properties {
        headers: Some(Table::from([("x-delay", Value::I64(delay_ms as i64))])),
        ..Properties::persistent()
    }
}

fn declare_delayed_exchange(client: &mut Client, name: &str, queue: &str) {
    let declare = ExchangeDeclare {
        arguments: Table::from([("x-delayed-type", "fanout")]),
        ..exchange(name, "x-delayed-message")
    };
    client.call(1, &declare);
    client.call(1, &bind(queue, name, ""));
}

/// Starts a consumer on a new channel. A stream is read from `start`.
fn read(client: &mut Client, queue: &str, start: Option<Value>) -> u16 {
    let channel = client.channel();
    client.call(channel, &prefetch(u16::MAX));
    let arguments = start.map_or_else(Table::default, |start| {
        Table::from([("x-stream-offset", start)])
    });
    let consume = BasicConsume {
        arguments,
        ..consume(queue, "")
    };
    client.call(channel, &consume);
    channel
}

fn header(delivery: &Delivery, name: &str) -> Option<Value> {
    delivery.content.properties().headers?.get(name).cloned()
}

#[test]
fn a_backup_under_load_restores_all_that_was_confirmed_into_a_cluster_of_another_size() {
    let directory = tempfile::tempdir().expect("there is a directory for temporary files");
    let file = directory.path().join("backup");
    let cluster = Cluster::start();
    // The queues are led by the nodes that declare them, so that messages travel between nodes.
    let mut clients = [0, 1, 2].map(|node| connect(&cluster, node));
    for (node, queue, kind, arguments) in [
        (0, "dead.once", "classic", Table::default()),
        (1, "dead.safe", "quorum", Table::default()),
        (2, "due", "quorum", Table::default()),
        (
            1,
            "once",
            "classic",
            dead_letters_to("dead.once", Table::default()),
        ),
        (2, "safe", "quorum", at_least_once_to("dead.safe")),
        (1, "held", "quorum", Table::default()),
        (2, "log", "stream", Table::default()),
    ] {
        clients[node].call(1, &with(queue, kind, arguments));
    }
    let [mut publisher, mut holder, _] = clients;
    declare_delayed_exchange(&mut publisher, "later", "due");
    holder.call(1, &prefetch(100));
    holder.call(1, &consume("held", ""));
    let confirmed = AtomicU64::new(0);
    let is_over = AtomicBool::new(false);
    let (before, made) = std::thread::scope(|scope| {
        scope.spawn(|| {
            for number in (1..).take_while(|_| !is_over.load(Ordering::Relaxed)) {
                let body = number.to_string();
                let wait_ms = 1 + number * 7 % 500;
                for (exchange, key, properties) in [
                    ("", "once", expiring(wait_ms)),
                    ("", "safe", expiring(wait_ms)),
                    ("later", "", delayed(wait_ms)),
                    ("", "held", Properties::persistent()),
                    ("", "log", Properties::persistent()),
                ] {
                    publisher.publish(1, exchange, key, &properties, body.as_bytes());
                }
                if number % 50 == 0 {
                    publisher.confirmed(1);
                    confirmed.store(number, Ordering::Relaxed);
                }
            }
        });
        let before = await_some("the load runs", PATIENCE, || {
            match confirmed.load(Ordering::Relaxed) {
                count @ 1_000.. => Ok(count),
                count => Err(format!("{count} confirmed")),
            }
        });
        let made = cluster.ctl(0, &["backup", text(&file)]);
        is_over.store(true, Ordering::Relaxed);
        (before, made)
    });
    made.expect("a whole cluster is backed up");
    let mode = fs::metadata(&file)
        .expect("it was written")
        .permissions()
        .mode();
    assert_eq!(mode & 0o777, 0o600);
    drop((publisher, holder));
    cluster.finish();

    let cluster = cluster_of_one();
    ctl(&cluster, ALONE, &["restore", text(&file)]);
    let mut client = connect(&cluster, ALONE);
    for (queue, start) in [("held", None), ("log", Some("first".into()))] {
        let channel = read(&mut client, queue, start);
        for number in 1..=before {
            let delivery = client.delivery(channel);
            assert_eq!(delivery.text(), number.to_string(), "{queue}");
            assert_eq!(delivery.redelivered, queue == "held");
        }
    }
    for queue in ["dead.once", "dead.safe", "due"] {
        let channel = read(&mut client, queue, None);
        let mut missing: BTreeSet<u64> = (1..=before).collect();
        println!("waiting for {before} messages in {queue}");
        while !missing.is_empty() {
            let delivery = client.delivery(channel);
            assert_eq!(header(&delivery, "x-death").is_some(), queue != "due");
            missing.remove(&delivery.text().parse().expect("numbers were published"));
        }
    }
    drop(client);
    cluster.finish();
}

/// The offsets and bodies of a stream's messages from `start` on, up to the body `last`.
fn read_stream(client: &mut Client, start: Value) -> Vec<(Option<Value>, String)> {
    let channel = read(client, "log", Some(start));
    let mut messages = Vec::new();
    loop {
        let delivery = client.delivery(channel);
        messages.push((header(&delivery, "x-stream-offset"), delivery.text()));
        if delivery.text() == "last" {
            return messages;
        }
    }
}

#[test]
fn messages_come_back_as_they_were_and_bad_input_changes_nothing() {
    let cluster = cluster_of_one();
    let file = cluster.path(ALONE).join("backup");
    let bad = cluster.path(ALONE).join("bad");
    let file = text(&file);
    let bad = text(&bad);
    let refused = |arguments: &[&str], why| assert_refused(&cluster, ALONE, arguments, why);
    let mut client = connect(&cluster, ALONE);
    let retention = Table::from([
        ("x-max-length-bytes", 2_000),
        ("x-stream-max-segment-size-bytes", 1_000),
    ]);
    for (queue, kind, arguments) in [
        ("orders", "quorum", Table::default()),
        ("sections", "classic", Table::default()),
        ("brief", "quorum", Table::default()),
        ("stuck", "quorum", at_least_once_to("absent")),
        ("log", "stream", retention),
    ] {
        client.call(1, &with(queue, kind, arguments));
    }
    declare_delayed_exchange(&mut client, "later", "orders");
    client.publish(1, "later", "", &delayed(3_600_000), b"in an hour");
    client.call(1, &exchange("recent", "x-recent-history"));
    client.publish(1, "recent", "", &Properties::persistent(), b"news");
    client.publish(1, "", "stuck", &expiring(0), b"unsent");
    client.call(1, &bind("orders", "amq.topic", "order.#"));
    let urgent = Properties {
        priority: Some(9),
        user_id: Some("guest".into()),
        ..Properties::persistent()
    };
    client.publish(1, "", "orders", &Properties::persistent(), b"usual");
    client.publish(1, "amq.topic", "order.new", &urgent, b"urgent");
    client.confirmed(1);
    let (first, _) = client.get(1, "orders", false).expect("there are messages");
    let delivery_tag = first.tag;
    let requeue = true;
    client.send(
        1,
        &BasicReject {
            delivery_tag,
            requeue,
        },
    );
    let bare = amqp10::encode(&[of!(properties: message_id = 7u64), amqp10::amqp_value(7u64)]);
    let mut other = amqp10::Client::connect(&cluster.login(ALONE));
    let link = other.sender("/queues/sections");
    other.publish(link, &[amqp10::Value::Raw(bare.clone())]);
    for number in 0..6 {
        fill(&mut client, "log", &[&format!("{number:01000}")]);
    }
    // A node's clock counts whole milliseconds, and can be a few off this one.
    let now = || UNIX_EPOCH.elapsed().expect("it is after 1970");
    let margin = Duration::from_millis(5);
    let second = (now() + margin).as_secs() + 1;
    await_some("time passes", PATIENCE, || {
        (now() - margin >= Duration::from_secs(second))
            .then_some(())
            .ok_or_else(String::new)
    });
    fill(&mut client, "log", &["last"]);
    let stream = read_stream(&mut client, "first".into());
    assert_ne!(
        stream[0].0,
        Some(Value::I64(0)),
        "retention has dropped messages"
    );
    client.publish(1, "", "brief", &expiring(3_000), b"brief");
    client.confirmed(1);
    ctl(&cluster, ALONE, &["backup", file, "-p", "/"]);
    let verified = tool(&cluster, ALONE, &["backup", "--verify", file])
        .output()
        .expect("it runs");
    let expected = format!(
        "{file} is whole: {} messages in 7 queues\n",
        7 + stream.len()
    );
    assert_eq!(String::from_utf8_lossy(&verified.stdout), expected);

    refused(&["backup", bad, "-p", "nowhere"], "nowhere");
    refused(
        &["backup", "/nowhere/backup"],
        "/nowhere/backup cannot be written",
    );
    refused(&["restore", bad], "bad cannot be read");
    refused(&["restore", file], "stream 'log' in vhost '/' is not empty");
    refused(&["restore", file, "-p", "nowhere"], "no vhost 'nowhere'");
    refused(
        &["restore", file, "--queue", "later"],
        "no durable queue 'later'",
    );
    refused(
        &["restore", file, "--queue", "orders", "--as", "log"],
        "another type",
    );
    refused(
        &["restore", file, "--queue", "orders", "--as", "amq.x"],
        "'amq.x' in vhost '/' cannot be declared",
    );
    ctl(
        &cluster,
        ALONE,
        &["restore", file, "--queue", "orders", "--as", "copy"],
    );
    assert_eq!(drain(&mut client, 1, "copy"), ["urgent", "usual"]);
    until_ready(&mut client, 1, "brief", 0);
    ctl(
        &cluster,
        ALONE,
        &["restore", file, "--queue", "brief", "--keep-expired"],
    );
    assert_eq!(drain(&mut client, 1, "brief"), ["brief"]);

    drop((client, other));
    ctl(&cluster, ALONE, &["delete_vhost", "/"]);
    let whole = fs::read(file).expect("it was written");
    let flipped = |at: usize| {
        let mut bytes = whole.clone();
        bytes[at] ^= 1;
        bytes
    };
    for (bytes, why) in [
        (flipped(0), "is not a backup"),
        (flipped(9), "has format version 258"),
        (flipped(15), "is damaged in the record at byte 12"),
        (flipped(whole.len() - 20), "is damaged"),
        ([&whole[..], b"x"].concat(), "is damaged"),
        (whole[..whole.len() / 2].to_vec(), "is cut short"),
        // Only the end mark is missing.
        (whole[..whole.len() - 14].to_vec(), "is cut short"),
    ] {
        fs::write(bad, bytes).expect("the directory can be written");
        refused(&["backup", "--verify", bad], why);
        refused(&["restore", bad], why);
    }
    assert_eq!(cluster.rows(ALONE, &["list_vhosts"]), Ok(Vec::new()));

    let mut restore = tool(&cluster, ALONE, &["restore", "-"])
        .spawn()
        .expect("it runs");
    restore
        .stdin
        .take()
        .expect("it is a pipe")
        .write_all(&whole)
        .expect("it reads");
    let output = restore.wait_with_output().expect("it ends");
    assert!(output.status.success(), "{output:?}");
    let mut client = connect(&cluster, ALONE);
    let (got, left) = client.get(1, "orders", false).expect("there are messages");
    assert_eq!(
        (&*got.exchange, &*got.routing_key, left),
        ("amq.topic", "order.new", 1)
    );
    assert_eq!(got.content.properties().user_id, urgent.user_id);
    assert_eq!(header(&got, "x-delivery-count"), Some(Value::I64(1)));
    client.send(1, &ack(got.tag));
    assert_eq!(counts(&mut client, 1, "brief"), (0, 0));
    assert_eq!(read_stream(&mut client, "first".into()), stream);
    assert_eq!(
        read_stream(&mut client, Value::Timestamp(second)),
        stream[stream.len() - 1..]
    );
    let exchanges = cluster.rows(ALONE, &["list_exchanges", "name", "messages_delayed"]);
    let later = exchanges
        .expect("it lists")
        .into_iter()
        .find(|row| row["name"] == "later");
    assert_eq!(later.expect("it is restored")["messages_delayed"], 1);
    client.call(1, &with("absent", "quorum", Table::default()));
    until_ready(&mut client, 1, "absent", 1);
    client.call(1, &bind("absent", "recent", ""));
    assert_eq!(drain(&mut client, 1, "absent"), ["unsent", "news"]);
    let mut other = amqp10::Client::connect(&cluster.login(ALONE));
    let link = other.receiver("/queues/sections");
    assert_eq!(other.take(link).bare, bare);
    drop((client, other));
    cluster.finish();
}

#[test]
fn a_restored_shovel_moves_nothing_until_it_is_restarted() {
    let cluster = cluster_of_one();
    let file = cluster.path(ALONE).join("backup");
    let run = |arguments: &[&str]| ctl(&cluster, ALONE, arguments);
    let set_shovel = |name, from, to| {
        let ends = json!({"src-uri": "amqp://", "src-queue": from, "dest-uri": "amqp://", "dest-queue": to});
        run(&["set_parameter", "shovel", name, &ends.to_string()]);
    };
    let mut client = connect(&cluster, ALONE);
    for queue in ["from", "to", "earlier", "later"] {
        client.call(1, &with(queue, "quorum", Table::default()));
    }
    set_shovel("restored", "from", "to");
    let mut await_consumers = |count| {
        await_some("the shovel starts or stops", PATIENCE, || {
            match counts(&mut client, 1, "from") {
                (_, consumers) if consumers == count => Ok(()),
                other => Err(format!("{other:?}")),
            }
        });
    };
    await_consumers(1);
    run(&["backup", text(&file)]);
    run(&["delete_shovel", "restored"]);
    await_consumers(0);
    run(&["restore", text(&file)]);
    fill(&mut client, "from", &["waits"]);
    // Once a shovel that was set afterwards has moved a message, this one could have too.
    fill(&mut client, "earlier", &["moves"]);
    set_shovel("new", "earlier", "later");
    until_ready(&mut client, 1, "later", 1);
    assert_eq!(counts(&mut client, 1, "from"), (1, 0));
    assert!(run(&["shovel_status"]).contains("restored from a backup"));
    run(&["restart_shovel", "restored"]);
    until_ready(&mut client, 1, "to", 1);
    drop(client);
    cluster.finish();
}

#[test]
fn a_restore_keeps_the_types_of_queues_and_arguments_and_says_what_it_leaves_as_it_is() {
    let cluster = cluster_of_one();
    let file = cluster.path(ALONE).join("backup");
    let link = cluster.path(ALONE).join("link");
    let run = |arguments: &[&str]| ctl(&cluster, ALONE, arguments);
    let mut client = connect(&cluster, ALONE);
    client.call(1, &durable("plain"));
    client.call(1, &exchange("changed", "topic"));
    let headers = Table::from([("day", Value::Timestamp(7))]);
    let binding = QueueBind {
        arguments: headers.clone(),
        ..bind("plain", "amq.headers", "")
    };
    client.call(1, &binding);
    fill(&mut client, "plain", &["old"]);
    run(&[
        "update_vhost_metadata",
        "/",
        "--default-queue-type",
        "stream",
    ]);
    run(&["set_cluster_name", "original"]);
    fs::write(&file, "").expect("the directory can be written");
    std::os::unix::fs::symlink(&file, &link).expect("the directory can be written");
    run(&["backup", text(&link)]);

    run(&["set_cluster_name", "copy"]);
    run(&["delete_queue", "plain"]);
    run(&["delete_exchange", "changed", "--user", "guest"]);
    client.call(1, &exchange("changed", "direct"));
    let restored = tool(&cluster, ALONE, &["restore", text(&file)])
        .output()
        .expect("it runs");
    let said = String::from_utf8_lossy(&restored.stdout);
    for note in [
        "exchange 'changed' in vhost '/' exists with another type",
        "was called 'original'",
    ] {
        assert!(said.contains(note), "{restored:?}");
    }
    assert!(run(&["list_global_parameters"]).contains("copy"));
    let properties = Properties {
        headers: Some(headers),
        ..Properties::persistent()
    };
    client.publish(1, "amq.headers", "", &properties, b"new");
    client.confirmed(1);
    assert_eq!(drain(&mut client, 1, "plain"), ["old", "new"]);
    drop(client);
    cluster.finish();
}

/// A backup whose snapshots are closed, and whose output nobody reads.
struct Stalled(Child, [u8; 13]);

impl Stalled {
    fn start(cluster: &Cluster) -> Self {
        let mut child = tool(cluster, 0, &["backup", "-"]).spawn().expect("it runs");
        // The last of these bytes belongs to the header.
        let mut start = [0; 13];
        let read = child
            .stdout
            .as_mut()
            .expect("it is a pipe")
            .read_exact(&mut start);
        assert!(read.is_ok(), "{:?}", child.wait_with_output());
        Self(child, start)
    }

    /// Lets it go on to its end.
    fn finish(self) -> Output {
        let mut output = self.0.wait_with_output().expect("it ends");
        output.stdout.splice(..0, self.1);
        output
    }
}

#[test]
fn a_slow_backup_keeps_what_is_settled_meanwhile_and_outlives_leaders_and_its_node() {
    let mut cluster = Cluster::start();
    let file = cluster.path(0).join("backup");
    let mut client = connect(&cluster, 1);
    client.call(1, &with("large", "quorum", Table::default()));
    // That is more than all buffers between a leader and the tool hold. The last is larger than a
    // call to a node may be.
    let body = "x".repeat(1 << 20);
    let last = "y".repeat(5 << 20);
    let bodies: Vec<&str> = [&*body; 12].into_iter().chain([&*last]).collect();
    fill(&mut client, "large", &bodies);
    cluster.lead(0, "large", 1);

    let backup = Stalled::start(&cluster);
    ctl(&cluster, 2, &["backup", "/dev/null"]);
    cluster.lead(0, "large", 0);
    // The second fill makes the leader compact its log.
    ctl(&cluster, 0, &["purge_queue", "large"]);
    fill(&mut client, "large", &bodies[..10]);
    ctl(&cluster, 0, &["purge_queue", "large"]);
    cluster.kill(0);
    let output = backup.finish();
    cluster.start_node(0);
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    fs::write(&file, output.stdout).expect("the directory can be written");

    ctl(&cluster, 0, &["set_disk_free_limit", "1000000GB"]);
    await_some("a disk alarm fails a backup", PATIENCE, || {
        match cluster.ctl(0, &["backup", "/dev/null"]) {
            Err(error) if error.contains("has a disk alarm") => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
    let failed = await_some(
        "the alarm stops a restore after the definitions",
        PATIENCE,
        || {
            let error = cluster
                .ctl_within(0, 1, &["restore", text(&file)])
                .expect_err("there is an alarm");
            if error.contains("'large' in vhost '/': 0 of 13 messages restored") {
                Ok(error)
            } else {
                Err(error)
            }
        },
    );
    ctl(&cluster, 0, &["set_disk_free_limit", "1MB"]);
    let number = failed
        .split_whitespace()
        .skip_while(|word| *word != "--resume")
        .nth(1)
        .expect("it says how to go on");
    assert_refused(
        &cluster,
        0,
        &["restore", text(&file), "--resume", "1"],
        "is not the number of a restore",
    );
    // The queue takes each message once, through whichever node it comes.
    for node in [0, 2] {
        let mut restore = tool(&cluster, node, &["restore", "-", "--resume", number]);
        let output = restore
            .stdin(File::open(&file).expect("it was written"))
            .output()
            .expect("it runs");
        assert!(output.status.success(), "{output:?}");
    }
    assert!(drain(&mut client, 1, "large") == bodies);
    drop(client);
    cluster.finish();
}

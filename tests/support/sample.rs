//! A virtual host with every kind of thing that a cluster keeps, and the check that all of it is
//! still there.
//!
//! The check also reads what earlier releases have recorded, years later. So it takes nothing for
//! granted that depends on the time, and looks for a new kind of thing only if the definitions have
//! it.

use serde_json::{Value as Json, json};

use crate::amqp::method::{BasicConsume, BasicNack, BasicReject, ExchangeDeclare};
use crate::amqp::shorthand::{
    ack, bind, consume, counts, drain, durable, exchange, exclusive, fill, prefetch, until_ready,
    with,
};
use crate::amqp::wire::{Properties, Table, Value};
use crate::amqp::{Client, Login};
use crate::cluster::{Cluster, PATIENCE, await_some};
use crate::mqtt::{self, Connect, Packet, Publish, ReasonCode, message, text};
use crate::operator::ctl;
use crate::{amqp10, of};

/// The virtual hosts of a release's recorded sample: one whose state is in snapshots, and one whose
/// state is in the entries after them.
pub const VHOSTS: [&str; 2] = ["compacted", "logged"];
/// The longest delay, of 49 days, and the longest time to live, of ten years.
const DELAY_MS: i64 = u32::MAX as i64;
const TTL_MS: &str = "315360000000";
/// So many bytes that are gone make a replica take a snapshot soon.
pub const GARBAGE_LEN: usize = 300 << 10;

/// Where a cluster has its state from.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Origin {
    Disk,
    Backup,
}

/// The clients that hold a part of the state: consumers, unsettled deliveries, an exclusive queue,
/// a will.
pub struct Sample {
    _clients: (Client, mqtt::Client, mqtt::Client),
}

fn connect(cluster: &Cluster, node: usize, vhost: &str) -> Client {
    let mut client = Login {
        vhost: vhost.into(),
        ..cluster.login(node)
    }
    .connect();
    let channel = client.channel();
    client.confirm(channel);
    client
}

/// Connects a device whose session never expires.
fn device(
    cluster: &Cluster,
    node: usize,
    vhost: &str,
    client_id: &str,
    will: Option<Publish>,
) -> mqtt::Client {
    let mut connect = mqtt::persistent(client_id);
    connect.properties.session_expiry_s = Some(u32::MAX);
    let connect = Connect {
        user: Some(format!("{vhost}:guest")),
        password: Some("guest".into()),
        will,
        ..connect
    };
    await_some(
        "the device is let in",
        PATIENCE,
        || match mqtt::Client::attempt(&cluster.mqtt_address(node), &connect) {
            Err(Some(ReasonCode::UNAVAILABLE)) => Err("the cluster is unavailable".to_owned()),
            other => Ok(other.expect("the login is valid")),
        },
    )
}

/// The payload of a device's next message. A restored session first releases the packet ids that it
/// is going to use.
fn next(device: &mut mqtt::Client) -> String {
    loop {
        match device.try_read(PATIENCE) {
            Ok(Some(Packet::PubRel(id, _))) => {
                device.send(Packet::PubComp(id, ReasonCode::SUCCESS))
            }
            Ok(Some(Packet::Publish(message))) => return text(&message),
            other => panic!("{other:?} instead of a message"),
        }
    }
}

fn with_header(name: &str, value: impl Into<Value>) -> Properties {
    Properties {
        headers: Some(Table::from([(name, value.into())])),
        ..Properties::persistent()
    }
}

fn all_properties() -> Properties {
    let text = |text: &str| Some(text.to_owned());
    Properties {
        content_type: text("text/plain"),
        content_encoding: text("identity"),
        priority: Some(9),
        correlation_id: text("correlation"),
        reply_to: text("replies"),
        expiration: text(TTL_MS),
        message_id: text("id"),
        timestamp: Some(1_700_000_000),
        kind: text("kind"),
        user_id: text("guest"),
        app_id: text("app"),
        ..with_header("tenant", "a")
    }
}

/// A body that is stored once for all its queues.
fn large() -> String {
    "large ".repeat(12_000)
}

fn sections() -> Vec<u8> {
    amqp10::encode(&[of!(properties: message_id = 7u64), amqp10::amqp_value(7u64)]).to_vec()
}

impl Sample {
    /// Creates the virtual host and fills it with every kind of thing that a cluster keeps.
    pub fn new(cluster: &Cluster, vhost: &str) -> Self {
        declare(cluster, vhost);
        Self::fill(cluster, vhost)
    }

    /// Like [`Sample::new`], and waits until the metadata and the virtual host's queues are in
    /// snapshots.
    pub fn compacted(cluster: &Cluster, vhost: &str) -> Self {
        declare(cluster, vhost);
        let mut client = connect(cluster, 0, vhost);
        let garbage = vec![b' '; GARBAGE_LEN];
        let queues = [
            "orders", "ranked", "held", "retried", "unique", "stuck", "log",
        ];
        for queue in queues {
            client.publish(1, "", queue, &Properties::persistent(), &garbage);
        }
        client.publish(1, "later", "nowhere", &with_header("x-delay", 1), &garbage);
        client.publish(1, "recent", "", &Properties::persistent(), &garbage);
        client.confirmed(1);
        for queue in queues.iter().filter(|queue| **queue != "log") {
            ctl(cluster, 0, &["purge_queue", "-p", vhost, queue]);
        }
        let mut sender = device(cluster, 0, vhost, "sender", None);
        sender.publish(Publish {
            retain: true,
            ..message("rooms/hall", 1, &garbage)
        });
        sender.disconnect();
        let sample = Self::fill(cluster, vhost);
        for queue in queues {
            await_snapshots(cluster, vhost, queue);
        }
        await_some("the metadata have snapshots", PATIENCE, || {
            ctl(
                cluster,
                0,
                &[
                    "set_global_parameter",
                    "filler",
                    &json!(" ".repeat(60_000)).to_string(),
                ],
            );
            ctl(cluster, 0, &["clear_global_parameter", "filler"]);
            has_snapshots(cluster, &["metadata_store_status"])
        });
        sample
    }

    fn fill(cluster: &Cluster, vhost: &str) -> Self {
        let mut client = connect(cluster, 1, vhost);
        let expired = Properties {
            expiration: Some("0".into()),
            ..Properties::persistent()
        };
        let ranked = |priority| Properties {
            priority: Some(priority),
            ..Properties::persistent()
        };
        for (exchange, key, properties, body) in [
            ("", "orders", Properties::persistent(), "usual"),
            ("events", "order.new", all_properties(), "urgent"),
            ("", "ranked", ranked(1), "low"),
            ("", "ranked", ranked(5), "high"),
            ("", "held", Properties::persistent(), "acknowledged"),
            ("", "held", Properties::persistent(), "unsettled"),
            ("", "held", Properties::persistent(), "ready"),
            ("", "retried", Properties::persistent(), "again"),
            (
                "",
                "unique",
                with_header("x-deduplication-header", "key"),
                "first",
            ),
            ("", "expiring", expired.clone(), "dead"),
            ("", "stuck", expired.clone(), "unsent"),
            ("", "ended", expired, "orphan"),
            ("", "limited", Properties::persistent(), "dropped"),
            ("", "limited", Properties::persistent(), "kept"),
            ("", "source", Properties::persistent(), "shovelled"),
            (
                "later",
                "due",
                with_header("x-delay", Value::I64(DELAY_MS)),
                "delayed",
            ),
            ("recent", "", Properties::persistent(), "news"),
            ("copies", "", Properties::persistent(), &large()),
        ] {
            client.publish(1, exchange, key, &properties, body.as_bytes());
            client.confirmed(1);
        }
        (0..6).for_each(|number| fill(&mut client, "log", &[&format!("{number:01000}")]));
        for queue in ["orders", "retried"] {
            let (first, _) = client.get(1, queue, false).expect("there are messages");
            client.send(
                1,
                &BasicReject {
                    delivery_tag: first.tag,
                    requeue: true,
                },
            );
        }
        client.call(1, &prefetch(1));
        client.call(1, &consume("held", "holder"));
        let first = client.delivery(1);
        client.send(1, &ack(first.tag));
        assert_eq!(client.delivery(1).text(), "unsettled");
        client.call(1, &exclusive("private"));
        until_ready(&mut client, 1, "dead", 1);
        until_ready(&mut client, 1, "target", 1);

        let mut other = amqp10::Client::connect(&Login {
            vhost: vhost.into(),
            ..cluster.login(2)
        });
        let link = other.sender("/queues/sections");
        other.publish(link, &[amqp10::Value::Raw(sections())]);

        let mut absent = device(cluster, 0, vhost, "absent", None);
        absent.subscribe("rooms/kitchen", 2);
        absent.subscribe("wills", 1);
        absent.subscribe("$share/workers/jobs", 1);
        absent.disconnect();
        let mut slow = device(cluster, 1, vhost, "slow", None);
        slow.subscribe("rooms/kitchen", 2);
        let mut sender = device(
            cluster,
            2,
            vhost,
            "sender",
            Some(message("wills", 1, "gone")),
        );
        sender.publish(Publish {
            retain: true,
            ..message("rooms/hall", 1, "18")
        });
        sender.publish(message("rooms/kitchen", 2, "21"));
        sender.publish(message("jobs", 1, "job"));
        assert_eq!(text(&slow.receive()), "21");
        Self {
            _clients: (client, slow, sender),
        }
    }
}

/// Waits until each replica of the queue has a snapshot.
pub fn await_snapshots(cluster: &Cluster, vhost: &str, queue: &str) {
    await_some("a queue has snapshots", PATIENCE, || {
        has_snapshots(cluster, &["quorum_status", "-p", vhost, queue])
    });
}

/// Fails unless each replica that the command lists has a snapshot.
fn has_snapshots(cluster: &Cluster, command: &[&str]) -> Result<(), String> {
    let rows = cluster.rows(0, command)?;
    let has_snapshot = |row: &Json| row["Snapshot Index"].as_i64() > Some(0);
    if rows.iter().all(has_snapshot) {
        Ok(())
    } else {
        Err(format!("{command:?}: {rows:?}"))
    }
}

fn declare(cluster: &Cluster, vhost: &str) {
    let shovel = json!({"src-uri": format!("amqp:///{vhost}"), "src-queue": "source", "dest-uri": format!("amqp:///{vhost}"), "dest-queue": "target"});
    for line in [
        "add_vhost @ --description sample --tags a,b",
        "add_user @ secret",
        "set_user_tags @ monitoring",
        r#"set_user_limits @ {"max-channels":9}"#,
        "set_permissions -p @ guest .* .* .*",
        "set_permissions -p @ @ ^a ^b ^c",
        "set_topic_permissions -p @ @ events ^a ^b",
        r#"set_vhost_limits -p @ {"max-queues":99}"#,
        r#"set_policy -p @ short ^limited$ {"max-length":1}"#,
        r#"set_operator_policy -p @ small ^limited$ {"max-length-bytes":999}"#,
        r#"set_global_parameter @ {"a":1}"#,
    ] {
        ctl(
            cluster,
            0,
            &Vec::from_iter(line.replace('@', vhost).split(' ')),
        );
    }
    let mut client = connect(cluster, 0, vhost);
    let dead_letters_to = |queue| {
        Table::from([
            ("x-dead-letter-exchange", ""),
            ("x-dead-letter-routing-key", queue),
        ])
    };
    let mut at_least_once = dead_letters_to("full");
    at_least_once.0.extend(
        Table::from([
            ("x-dead-letter-strategy", "at-least-once"),
            ("x-overflow", "reject-publish"),
        ])
        .0,
    );
    let retries = [
        ("x-delayed-retry-type", "all".into()),
        ("x-delayed-retry-min", Value::I64(DELAY_MS)),
    ];
    for (queue, kind, arguments) in [
        ("orders", "quorum", Table::default()),
        ("ranked", "classic", Table::from([("x-max-priority", 5)])),
        (
            "held",
            "classic",
            Table::from([("x-single-active-consumer", true)]),
        ),
        ("retried", "quorum", Table::from(retries)),
        (
            "unique",
            "classic",
            Table::from([("x-message-deduplication", true)]),
        ),
        ("expiring", "classic", dead_letters_to("dead")),
        ("stuck", "quorum", at_least_once.clone()),
        ("ended", "quorum", at_least_once),
        ("full", "classic", Table::default()),
        (
            "log",
            "stream",
            Table::from([
                ("x-max-length-bytes", 2_000),
                ("x-stream-max-segment-size-bytes", 1_000),
            ]),
        ),
    ] {
        client.call(1, &with(queue, kind, arguments));
    }
    for queue in [
        "dead",
        "limited",
        "source",
        "target",
        "due",
        "copy1",
        "copy2",
        "sections",
        "from_devices",
    ] {
        client.call(1, &durable(queue));
    }
    for (name, kind, arguments) in [
        (
            "events",
            "topic",
            Table::from([("alternate-exchange", "copies")]),
        ),
        ("copies", "fanout", Table::default()),
        (
            "later",
            "x-delayed-message",
            Table::from([("x-delayed-type", "direct")]),
        ),
        (
            "recent",
            "x-recent-history",
            Table::from([("x-recent-history-length", 1)]),
        ),
    ] {
        client.call(
            1,
            &ExchangeDeclare {
                arguments,
                ..exchange(name, kind)
            },
        );
    }
    for (queue, exchange, key) in [
        ("orders", "events", "order.#"),
        ("copy1", "copies", ""),
        ("copy2", "copies", ""),
        ("due", "later", "due"),
        ("from_devices", "amq.topic", "rooms.kitchen"),
    ] {
        client.call(1, &bind(queue, exchange, key));
    }
    ctl(
        cluster,
        0,
        &[
            "set_policy",
            "-p",
            vhost,
            "full",
            "^full$",
            r#"{"max-length":0,"overflow":"reject-publish"}"#,
        ],
    );
    ctl(
        cluster,
        0,
        &[
            "set_parameter",
            "-p",
            vhost,
            "shovel",
            "mover",
            &shovel.to_string(),
        ],
    );
}

/// Deletes a queue that cannot hand on its dead letters. No backup can be made until it has.
pub fn end_queue(cluster: &Cluster, vhost: &str) {
    ctl(cluster, 0, &["delete_queue", "-p", vhost, "ended"]);
}

/// Asserts that the cluster has all that an earlier export has. Its entries may have more fields by
/// now.
#[track_caller]
pub fn check_definitions(cluster: &Cluster, node: usize, exported: &str) {
    let parse = |text: &str| serde_json::from_str::<Json>(text).expect("an export is JSON");
    let old = parse(exported);
    let new = parse(&ctl(cluster, node, &["export_definitions"]));
    let sections = old.as_object().expect("an export is an object").iter();
    for (section, entries) in
        sections.filter_map(|(name, entries)| Some((name, entries.as_array()?)))
    {
        // A restore leaves the cluster its own name and id.
        for entry in entries
            .iter()
            .filter(|entry| !entry["name"].to_string().contains("cluster_"))
        {
            let fields = || entry.as_object().into_iter().flatten();
            let mut candidates = new[section].as_array().into_iter().flatten();
            let is_there =
                candidates.any(|other| fields().all(|(name, value)| other[name] == *value));
            assert!(
                is_there,
                "{entry} is not among the {section}: {}",
                new[section]
            );
        }
    }
}

/// Takes all messages of a sample whose clients are gone, and asserts that they are as they were.
pub fn check(cluster: &Cluster, node: usize, vhost: &str, origin: Origin) {
    let run = |line: &str| {
        ctl(
            cluster,
            node,
            &Vec::from_iter(line.split(' ').chain(["-s", "-p", vhost])),
        )
    };
    run(&format!("authenticate_user {vhost} secret"));
    let mut client = connect(cluster, node, vhost);
    let header = |properties: Properties, name| properties.headers?.get(name).cloned();

    let (urgent, _) = client.get(1, "orders", true).expect("there are messages");
    assert_eq!(
        (&*urgent.exchange, &*urgent.routing_key, urgent.redelivered),
        ("events", "order.new", true)
    );
    let properties = urgent.content.properties();
    assert_eq!(
        Properties {
            headers: all_properties().headers,
            ..properties.clone()
        },
        all_properties()
    );
    assert_eq!(header(properties.clone(), "tenant"), Some("a".into()));
    assert_eq!(header(properties, "x-delivery-count"), Some(Value::I64(1)));
    let (dead, _) = client.get(1, "dead", true).expect("there is a dead letter");
    assert_eq!(
        header(dead.content.properties(), "x-first-death-reason"),
        Some("expired".into())
    );

    // New messages meet the state that the old ones have left.
    client.publish(
        1,
        "",
        "unique",
        &with_header("x-deduplication-header", "key"),
        b"second",
    );
    client.answered(1);
    client.call(1, &durable("newcomer"));
    client.call(1, &bind("newcomer", "recent", ""));
    run("clear_policy full");
    run("restart_shovel mover");
    fill(&mut client, "source", &["more"]);
    let large = large();
    for (queue, bodies) in [
        ("orders", &["usual"][..]),
        ("ranked", &["high", "low"]),
        ("held", &["unsettled", "ready"]),
        ("unique", &["first"]),
        ("limited", &["kept"]),
        ("newcomer", &["news"]),
        ("target", &["shovelled", "more"]),
        ("copy1", &[&*large]),
        ("copy2", &[&*large]),
        ("from_devices", &["21"]),
    ] {
        until_ready(&mut client, 1, queue, bodies.len() as u32);
        assert_eq!(drain(&mut client, 1, queue), bodies, "{vhost}: {queue}");
    }
    until_ready(&mut client, 1, "full", 2);
    let mut dead_letters = drain(&mut client, 1, "full");
    dead_letters.sort();
    assert_eq!(dead_letters, ["orphan", "unsent"]);
    await_some("the delayed messages wait, or are due", PATIENCE, || {
        let waits = run("list_exchanges name messages_delayed").contains("later\t1\n");
        let is_retried = run("list_queues name messages").contains("retried\t1\n");
        let due = counts(&mut client, 1, "due").0;
        (is_retried && u32::from(waits) + due == 1)
            .then_some(())
            .ok_or_else(|| format!("{waits}, {is_retried}, {due}"))
    });

    let channel = client.channel();
    client.call(channel, &prefetch(10));
    client.call(
        channel,
        &BasicConsume {
            arguments: Table::from([("x-stream-offset", "first")]),
            ..consume("log", "")
        },
    );
    let skipped = u64::from(vhost == VHOSTS[0]);
    loop {
        let delivery = client.delivery(channel);
        let number: u64 = delivery
            .text()
            .parse()
            .expect("retention has dropped the rest");
        assert_eq!(
            header(delivery.content.properties(), "x-stream-offset"),
            Some(Value::I64((skipped + number) as i64))
        );
        if number == 5 {
            break;
        }
    }

    let mut other = amqp10::Client::connect(&Login {
        vhost: vhost.into(),
        ..cluster.login(node)
    });
    let link = other.receiver("/queues/sections");
    assert_eq!(other.take(link).bare, sections());

    let mut absent = device(cluster, node, vhost, "absent", None);
    let expected = if origin == Origin::Disk {
        &["21", "gone", "job"][..]
    } else {
        &["21", "job"]
    };
    let mut payloads = Vec::from_iter(expected.iter().map(|_| next(&mut absent)));
    payloads.sort();
    assert_eq!(payloads, expected);
    assert_eq!(next(&mut device(cluster, node, vhost, "slow", None)), "21");
    let mut visitor = device(cluster, node, vhost, "visitor", None);
    visitor.subscribe("rooms/hall", 1);
    assert_eq!(next(&mut visitor), "18");
}

/// Declares a queue whose messages are all in one message group. The error is the text of the
/// refusal.
pub fn declare_ordered(cluster: &Cluster, node: usize, queue: &str) -> Result<(), String> {
    let mut client = cluster.login(node).connect();
    let channel = client.channel();
    let arguments = Table::from([("x-message-group-by", "routing-key")]);
    client
        .try_call(channel, &with(queue, "quorum", arguments))
        .map(drop)
        .map_err(|closed| closed.text)
}

/// Publishes two messages to a queue made by [`declare_ordered`]. Returns how many messages a
/// client can then hold at once; they go back to the queue.
pub fn add_two_and_hold(cluster: &Cluster, node: usize, queue: &str) -> usize {
    let mut client = cluster.login(node).connect();
    fill(&mut client, queue, &["1", "2"]);
    let channel = client.channel();
    let held = std::iter::from_fn(|| client.get(channel, queue, false)).count();
    client.send(
        channel,
        &BasicNack {
            delivery_tag: 0,
            multiple: true,
            requeue: true,
        },
    );
    // The answer comes after the settlement is committed.
    counts(&mut client, channel, queue);
    client.close();
    held
}

//! A node whose disk hangs or is far slower than the others gives up leading, and says so.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use serde_json::json;
use warren_tests::amqp::method::QueueDeclare;
use warren_tests::amqp::shorthand::{drain, durable, fill, quorum};
use warren_tests::amqp::wire::{Properties, Table};
use warren_tests::cluster::{Cluster, NODES, PATIENCE, await_some, name};
use warren_tests::operator::ctl;

use crate::slow_disks::{connect, slow_disk, start_with_switches};

fn metadata_leader(cluster: &Cluster, asked: usize) -> Result<usize, String> {
    let rows = cluster.rows(asked, &["metadata_store_status"])?;
    let leads = |node: &usize| {
        rows.iter()
            .any(|row| row["Node Name"] == name(*node) && row["Raft State"] == "leader")
    };
    (0..NODES).find(leads).ok_or_else(|| format!("{rows:?}"))
}

/// The whole answer of a node's HTTP API to a GET.
fn get(cluster: &Cluster, node: usize, path: &str) -> String {
    let mut stream = TcpStream::connect(cluster.tls_address(node)).expect("HTTP is served");
    let request = format!("GET {path} HTTP/1.0\r\nauthorization: Basic Z3Vlc3Q6Z3Vlc3Q=\r\n\r\n");
    stream
        .write_all(request.as_bytes())
        .expect("the connection is open");
    let mut answer = String::new();
    stream.read_to_string(&mut answer).expect("an answer");
    answer
}

#[test]
fn a_hung_leader_hands_over_says_so_is_drained_and_leads_again_when_it_is_well() {
    let (mut cluster, switches) = start_with_switches(&[("WARREN_LIMITS_IDLE_REPLICAS_MAX", "0")]);
    let sick = await_some("the metadata have a leader", PATIENCE, || {
        metadata_leader(&cluster, 0)
    });
    let healthy = (sick + 1) % NODES;
    let mut client = connect(&cluster, healthy);
    let mut own_client = connect(&cluster, sick);
    own_client.call(1, &quorum("jobs"));
    cluster.lead(healthy, "jobs", sick);

    fs::write(&switches[sick], "").expect("the node's directory can be written");
    client.publish(1, "", "jobs", &Properties::persistent(), b"first");
    client.confirmed(1);
    assert_ne!(cluster.leader(healthy, "jobs"), sick);
    await_some("another node leads the metadata", PATIENCE, || {
        let leader = metadata_leader(&cluster, healthy)?;
        if leader == sick {
            Err("the sick node leads".to_owned())
        } else {
            Ok(())
        }
    });
    // While the metadata do not change, the node's own client is served through the new leader.
    own_client.publish(1, "", "jobs", &Properties::persistent(), b"second");
    own_client.confirmed(1);

    let cause = format!("The disk of node {} is sick: a write has taken", name(sick));
    // The others may have elected a leader before the node has told them why it was silent.
    await_some("the diagnosis names the disk", PATIENCE, || {
        let explained = ctl(&cluster, healthy, &["explain_queue", "jobs"]);
        if explained.contains(&cause) {
            Ok(())
        } else {
            Err(explained)
        }
    });
    for (node, path) in [
        (healthy, "/api/nodes"),
        (sick, "/api/health/checks/ready-to-serve-clients"),
    ] {
        let answer = get(&cluster, node, path);
        assert!(answer.contains(&cause), "{answer}");
    }
    let refusal = cluster.ctl(healthy, &["transfer_leadership", "jobs", &name(sick)]);
    assert!(
        refusal.as_ref().is_err_and(|text| text.contains(&cause)),
        "{refusal:?}"
    );
    let log = cluster.log(healthy);
    assert!(
        log.lines()
            .any(|line| line.contains("a node's disk is sick") && line.contains(&name(sick))),
        "{log}"
    );

    // One of these queues would be the sick node's share. No barrier has shown yet that it lags.
    let single = json!({"x-queue-type": "quorum", "x-quorum-initial-group-size": 1});
    let queues = ["a", "b", "c"]
        .map(|name| json!({"vhost": "/", "name": name, "durable": true, "arguments": single}));
    let file = cluster.path(healthy).join("definitions.json");
    fs::write(&file, json!({"queues": queues}).to_string())
        .expect("the node's directory can be written");
    ctl(
        &cluster,
        healthy,
        &["import_definitions", &file.display().to_string()],
    );
    for queue in ["a", "b", "c"] {
        assert_ne!(cluster.leader(healthy, queue), sick);
    }

    ctl(&cluster, sick, &["drain"]);
    let end = format!("{:?}", own_client.ended());
    assert!(
        end.contains("the node's disk hangs or is too slow"),
        "{end}"
    );
    client.call(1, &quorum("unused"));
    assert_ne!(cluster.leader(healthy, "unused"), sick);
    ctl(&cluster, sick, &["revive"]);

    fs::remove_file(&switches[sick]).expect("it was written");
    await_some("the node leads again", 2 * PATIENCE, || {
        let row = cluster.queue(healthy, "jobs")?;
        if row["leader"] == name(sick) {
            Ok(())
        } else {
            Err(row.to_string())
        }
    });
    cluster.await_ready(sick);
    assert_eq!(
        drain(&mut connect(&cluster, sick), 1, "jobs"),
        ["first", "second"]
    );
    drop(client);
    cluster.finish();
}

#[test]
fn what_waits_for_a_hung_disk_raises_no_memory_alarm() {
    const QUEUES: usize = 64;
    const WATERMARK_MIB: usize = 256;
    let mut cluster = Cluster::prepare(&[]);
    let [library, switch] = slow_disk(&cluster);
    let watermark = format!("{WATERMARK_MIB}MiB");
    cluster.spawn(0);
    cluster.spawn(1);
    let hung = [
        ("LD_PRELOAD", &*library),
        ("SYNC_MS", "3600000"),
        ("SLOW_WHILE", &switch),
    ];
    cluster.spawn_with(
        2,
        &[
            &hung[..],
            &[("WARREN_LIMITS_MEMORY_HIGH_WATERMARK", &watermark)],
        ]
        .concat(),
    );
    cluster.await_healthy();
    cluster.begin_faults();
    let mut client = connect(&cluster, 0);
    for queue in 0..QUEUES {
        let arguments = Table::from([("x-max-length", 1)]);
        client.call(
            1,
            &QueueDeclare {
                arguments,
                ..durable(&queue.to_string())
            },
        );
    }

    fs::write(&switch, "").expect("the node's directory can be written");
    fill(&mut client, "0", &["a write that hangs"]);
    await_some("the disk is sick", PATIENCE, || {
        let log = cluster.log(2);
        if log.contains("a node's disk is sick") {
            Ok(())
        } else {
            Err(log)
        }
    });
    // Each queue stays within what a leader sends without an answer. Together they are far above
    // the watermark.
    let body = vec![0; 1 << 20];
    for number in 0..3 * WATERMARK_MIB / 2 {
        client.publish(
            1,
            "",
            &(number % QUEUES).to_string(),
            &Properties::persistent(),
            &body,
        );
        client.confirmed(1);
    }
    assert!(
        !cluster.log(2).contains("alarms have changed"),
        "{}",
        cluster.tail(2)
    );

    fs::remove_file(&switch).expect("it was written");
    cluster.await_healthy();
    drop(client);
    cluster.finish();
}

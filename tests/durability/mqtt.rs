//! MQTT's sessions, retained messages and wills outlive nodes, restarts and backups, and its
//! clients use every login.

use warren_tests::amqp::Socket;
use warren_tests::certificates::configure_certificate_logins;
use warren_tests::cluster::{ALONE, Cluster, PATIENCE, await_some, cluster_of_one};
use warren_tests::mqtt::{
    Client, Connect, Packet, Properties, Publish, ReasonCode, Version, clean, connect, message,
    persistent, text,
};
use warren_tests::operator::ctl;
use warren_tests::program::{own, warren};
use warren_tests::script::{Scripted, script};
use warren_tests::tokens::{EVERYTHING, Key, claims, now_s};

use crate::drill::{Running, assert_good};

/// Adds a will with QoS 2 whose payload is the client id.
fn with_will(connect: Connect, delay_s: u32) -> Connect {
    let properties = Properties {
        will_delay_s: Some(delay_s),
        ..Properties::default()
    };
    Connect {
        will: Some(Publish {
            properties,
            ..message("wills", 2, &connect.client_id)
        }),
        ..connect
    }
}

fn expiring(client_id: &str, expiry_s: u32) -> Connect {
    let properties = Properties {
        session_expiry_s: Some(expiry_s),
        ..Properties::default()
    };
    Connect {
        properties,
        ..persistent(client_id)
    }
}

/// Asserts that no will is left for these subscribers. The marker leaves the store after all wills
/// that were due.
#[track_caller]
fn assert_no_will(cluster: &Cluster, node: usize, subscribers: &mut [&mut Client]) {
    let mut publisher = connect(cluster, node, &persistent("marker"));
    publisher.publish(message("wills", 2, "no will"));
    publisher.disconnect();
    for subscriber in subscribers {
        assert_eq!(text(&subscriber.take()), "no will");
    }
}

/// The names of the queues of shared subscriptions.
fn queues(cluster: &Cluster, node: usize) -> Result<Vec<String>, String> {
    let rows = cluster.rows(node, &["list_queues", "name"])?;
    let names = rows
        .iter()
        .filter_map(|row| row["name"].as_str())
        .filter(|name| name.starts_with("mqtt-"));
    Ok(names.map(str::to_owned).collect())
}

#[track_caller]
fn await_queues(cluster: &Cluster, node: usize, count: usize) {
    await_some(
        &format!("{count} queues are left"),
        PATIENCE,
        || match queues(cluster, node)? {
            names if names.len() == count => Ok(()),
            names => Err(format!("{names:?}")),
        },
    );
}

#[test]
fn qos_2_arrives_exactly_once_while_nodes_are_killed_and_frozen() {
    let cluster = Scripted::start(3);
    // A busy machine must not build up a backlog, which the test would have to wait for.
    let mut drill = Running::start(
        cluster
            .command(&script())
            .env("WARREN_DRILL_RATE", "90")
            .args(["drill", "3600", "mqtt"]),
    );
    let faults = ["node 1 killed", "node 2 frozen"].map(|fault| (fault, drill.next_line()));
    let (status, output) = drill.end("INT");
    assert!(
        faults
            .iter()
            .all(|(fault, line)| line.contains(fault) && line.contains("reconnected")),
        "{faults:?}"
    );
    assert_eq!(status, Some(0), "{output}");
    assert_good(&cluster, &output);
}

#[test]
fn a_will_is_sent_once_when_its_node_is_killed_and_an_expired_session_loses_its_queues() {
    let mut cluster = Cluster::start();
    // The first CONNECT makes the store, so its leader is killed too.
    let mut victim = connect(&cluster, 0, &with_will(expiring("victim", 1), 0));
    victim.subscribe("orders/#", 1);
    victim.subscribe("$share/workers/jobs", 1);
    let _clean_victim = connect(&cluster, 0, &with_will(clean("clean victim"), 0));
    let _survivor = connect(&cluster, 1, &with_will(clean("survivor"), 0));
    let mut watchers = [
        connect(&cluster, 1, &persistent("watcher")),
        connect(&cluster, 2, &clean("clean watcher")),
    ];
    for watcher in watchers.iter_mut() {
        watcher.subscribe("wills", 2);
    }
    await_queues(&cluster, 1, 1);

    cluster.kill(0);
    for watcher in &mut watchers {
        let mut wills = [(); 2].map(|()| text(&watcher.take()));
        wills.sort();
        assert_eq!(wills, ["clean victim", "victim"]);
    }
    await_queues(&cluster, 1, 0);
    cluster.start_node(0);
    assert_no_will(&cluster, 0, &mut watchers.each_mut());
    assert!(!connect(&cluster, 0, &persistent("victim")).is_present);
    cluster.finish();
}

#[test]
fn publishers_pass_a_frozen_node_whose_clean_subscribers_learn_of_the_gap() {
    let mut cluster = Cluster::start();
    let mut frozen = connect(&cluster, 0, &with_will(clean("frozen"), 0));
    frozen.subscribe("news", 1);
    let mut watcher = connect(&cluster, 1, &persistent("watcher"));
    watcher.subscribe("wills", 2);
    let mut publisher = connect(&cluster, 2, &clean("publisher"));

    cluster.freeze(0);
    // A CONNECT whose client has given up must not take the session over after the thaw.
    Client::over(Socket::dial_to(&cluster.mqtt_address(0)), Version::V5)
        .send(Packet::Connect(Box::new(clean("publisher"))));
    publisher.publish(message("news", 1, "missed"));
    // The node does not count as down yet, which would have sent the will.
    assert_no_will(&cluster, 1, &mut [&mut watcher]);
    cluster.thaw(0);
    frozen.ended();
    assert_eq!(text(&watcher.take()), "frozen");

    let mut back = connect(&cluster, 0, &clean("frozen"));
    back.subscribe("news", 1);
    publisher.publish(message("news", 1, "seen"));
    assert_eq!(text(&back.take()), "seen");
    cluster.finish();
}

/// A refusal could wait behind an earlier acknowledgement, while later messages pass the one that
/// the device repeats.
#[test]
fn a_node_without_its_lease_disconnects_a_publisher() {
    let mut cluster = Cluster::start_with(&[("WARREN_AMQP_PUBLISH_TIMEOUT_MS", "1000")]);
    let mut device = connect(&cluster, 0, &clean("device"));
    cluster.kill_in_turn(1, 2);
    let code = await_some("the lease has ended", PATIENCE, || {
        device.post(message("nobody", 1, ""));
        match device.answer() {
            Packet::Disconnect(code, _) => Ok(code),
            other => Err(format!("{other:?}")),
        }
    });
    assert_eq!(code, ReasonCode::IMPLEMENTATION_ERROR);
    (1..=2).for_each(|node| cluster.start_node(node));
    cluster.finish();
}

/// Leaves messages for the absent session `keeper`, and a will of the client `round` that waits for
/// an hour.
fn leave_state(cluster: &Cluster, node: usize, round: &str) {
    let mut client = connect(cluster, node, &with_will(persistent(round), 3_600));
    client.publish(Publish {
        retain: true,
        ..message(&format!("state/{round}"), 1, round)
    });
    client.publish(message("orders/1", 2, round));
    client.publish(message("jobs", 1, round));
    client.send(Packet::Disconnect(
        ReasonCode::DISCONNECT_WITH_WILL,
        Properties::default(),
    ));
    assert_eq!(client.ended(), None);
}

/// Finds what [`leave_state`] has left in the last of these rounds, and the retained messages of
/// all. Returns the packet ids that the broker has released before it used them.
#[track_caller]
fn assert_state(
    cluster: &Cluster,
    node: usize,
    rounds: &[&str],
    mut waiting: Vec<String>,
) -> Vec<u16> {
    let round = rounds[rounds.len() - 1];
    let mut reader = connect(cluster, node, &clean("reader"));
    reader.subscribe("state/+", 1);
    let mut retained: Vec<_> = rounds
        .iter()
        .map(|_| reader.take())
        .map(|one| (text(&one), one.retain))
        .collect();
    retained.sort();
    assert_eq!(
        retained,
        Vec::from_iter(rounds.iter().map(|round| ((*round).to_owned(), true)))
    );

    let mut keeper = connect(cluster, node, &persistent("keeper"));
    assert!(keeper.is_present);
    keeper.released = Some(Vec::new());
    waiting.extend([format!("orders/1 {round}"), format!("jobs {round}")]);
    while !waiting.is_empty() {
        let message = keeper.take();
        let got = format!("{} {}", message.topic, text(&message));
        let at = waiting
            .iter()
            .position(|one| *one == got)
            .unwrap_or_else(|| panic!("{got} is none of {waiting:?}"));
        waiting.remove(at);
    }
    assert_no_will(cluster, node, &mut [&mut keeper]);
    // A clean start ends the session, and so the will's delay.
    connect(cluster, node, &clean(round)).disconnect();
    assert_eq!(text(&keeper.take()), round);
    // The shared subscription still has its binding and its member.
    reader.publish(message("jobs", 1, "new"));
    assert_eq!(text(&keeper.take()), "new");
    let released = keeper.released.take();
    keeper.disconnect();
    released.unwrap_or_default()
}

#[test]
fn a_session_with_a_pending_retained_message_is_listed_and_a_node_without_its_machine_keeps_it() {
    let mut cluster = cluster_of_one();
    let mut device = connect(&cluster, ALONE, &persistent("device"));
    device.publish(Publish {
        retain: true,
        ..message("state", 1, "kept")
    });
    device.subscribe("state", 1);
    assert_eq!(text(&device.receive()), "kept");
    device.disconnect();
    assert_eq!(
        cluster
            .rows(ALONE, &["list_mqtt_sessions"])
            .map(|rows| rows.len()),
        Ok(1)
    );

    cluster.begin_faults();
    cluster.stop(ALONE);
    let failed = cluster.refused(ALONE, &[("WARREN_TEST_NO_MACHINES", "1")]);
    assert_eq!(failed.status.code(), Some(78));
    assert!(
        failed
            .log
            .contains("vhost '/': this node has no machine for 'amq.mqtt.store'"),
        "{}",
        failed.log
    );
    cluster.start_node(ALONE);
    assert_eq!(
        text(&connect(&cluster, ALONE, &persistent("device")).take()),
        "kept"
    );
    cluster.finish();
}

#[test]
fn sessions_retained_messages_and_wills_survive_a_restart_and_a_backup() {
    let directory = tempfile::tempdir().expect("there is a directory for temporary files");
    let file = directory.path().join("backup").display().to_string();
    let mut cluster = Cluster::start();
    let mut keeper = connect(&cluster, 0, &persistent("keeper"));
    for (filter, qos) in [("orders/+", 2), ("wills", 2), ("$share/workers/jobs", 1)] {
        keeper.subscribe(filter, qos);
    }
    keeper.disconnect();
    leave_state(&cluster, 1, "first");
    cluster.kill_all(&[0, 1, 2]);
    cluster.start_all();
    assert_eq!(assert_state(&cluster, 2, &["first"], Vec::new()), [0; 0]);

    leave_state(&cluster, 0, "second");
    // This session is connected during the backup, so only the restored one can expire. Its will
    // shows that it has.
    let mut brief = connect(&cluster, 1, &with_will(expiring("brief", 1), 3_600));
    brief.subscribe("news", 1);
    ctl(&cluster, 0, &["backup", &file]);
    cluster.finish();

    let cluster = cluster_of_one();
    // A device has come back before the restore, so the store has its will.
    let _early = connect(&cluster, ALONE, &with_will(clean("early"), 0));
    ctl(&cluster, ALONE, &["restore", &file]);
    assert_eq!(
        assert_state(
            &cluster,
            ALONE,
            &["first", "second"],
            vec!["wills brief".to_owned()]
        )[..3],
        [1, 2, 3]
    );
    assert!(!connect(&cluster, ALONE, &persistent("brief")).is_present);
    cluster.finish();
}

#[test]
fn a_fleet_changes_the_metadata_less_often_than_it_has_devices() {
    let cluster = cluster_of_one();
    let entries = || {
        let rows = cluster
            .rows(ALONE, &["metadata_store_status"])
            .expect("the node runs");
        rows[0]["Commit Index"].as_u64().expect("a number")
    };
    // A node has at most 256 exact bindings. The second fleet finds a wide one. Filters change in
    // batches.
    let fleets = [1..400, 0..125].map(|expected| {
        let before = entries();
        let uri = format!("mqtt://{}", cluster.mqtt_address(ALONE));
        let mut fleet = Running::start(own(warren()).args([
            "perf",
            "--fleet",
            "500",
            "--seconds",
            "600",
            "--uri",
            &uri,
        ]));
        let lines = [(); 2].map(|()| fleet.next_line());
        assert!(
            lines[1].contains("a broadcast reached all 500 devices"),
            "{lines:?}"
        );
        let changes = entries() - before;
        assert!(expected.contains(&changes), "{changes} changes");
        fleet
    });
    for fleet in fleets {
        assert_eq!(fleet.end("TERM"), (Some(0), String::new()));
    }
    cluster.finish();
}

#[test]
fn a_certificate_and_a_token_log_in_and_the_token_expires() {
    let mut cluster = Cluster::prepare(&[("WARREN_AUTH_BACKENDS", "oauth2,internal")]);
    cluster.prepare_single();
    let authority = configure_certificate_logins(&cluster, "mqtt", "guest");
    let key = Key::new("k", "ES256");
    let keys = format!("inline_keys = '{{\"k\": {}}}'", key.jwk());
    cluster.configure(
        0,
        "oauth2",
        &format!("resource_server_id = 'rabbitmq'\n{keys}"),
    );
    cluster.start_node(0);

    let with_certificate = |label| {
        let socket = Socket::dial_to(&cluster.tls_address(0)).with_tls(authority.client(label));
        Client::attempt_over(socket, &clean("device"))
    };
    let mut device = with_certificate(Some("known")).expect("the certificate names a user");
    device.subscribe("news", 1);
    let rows = cluster
        .rows(0, &["list_connections", "user", "ssl"])
        .expect("the node runs");
    assert_eq!(rows, [serde_json::json!({"user": "guest", "ssl": true})]);

    // A slow machine may need a token that lasts longer.
    let mut holder = (2..).find_map(|lifetime_s| {
        let mut claims = claims("ann", EVERYTHING);
        claims["exp"] = (now_s() + lifetime_s).into();
        let connect = Connect {
            user: Some("ann".to_owned()),
            password: Some(key.sign(&claims).into()),
            ..clean("holder")
        };
        assert!(lifetime_s < 10, "a token is refused: {}", cluster.tail(0));
        Client::attempt(&cluster.mqtt_address(0), &connect).ok()
    });
    // Refusals are answered late, so these wait together while the token expires.
    std::thread::scope(|scope| {
        for label in [Some("unknown"), None] {
            scope.spawn(move || {
                assert_eq!(
                    with_certificate(label).err(),
                    Some(Some(ReasonCode::BAD_CREDENTIALS)),
                    "{label:?}"
                )
            });
        }
    });
    assert_eq!(
        holder.as_mut().and_then(Client::ended),
        Some(ReasonCode::CONNECT_TIME_EXCEEDED)
    );
    device.publish(message("news", 1, "still there"));
    assert_eq!(text(&device.take()), "still there");
    cluster.finish();
}

//! If a queue's state machine panics on a log entry, only that queue stops, until an operator skips
//! the entry. If a connection panics, only that connection ends. If the metadata panic, all nodes
//! end until they skip the entry.

use warren_tests::amqp;
use warren_tests::amqp::fallible::{Connection, End, Event};
use warren_tests::amqp::method::{ConnectionUpdateSecret, QueueDeclare};
use warren_tests::amqp::shorthand::{drain, with};
use warren_tests::amqp::wire::Table;
use warren_tests::cluster::{Cluster, NODES, PATIENCE, await_some, name};
use warren_tests::load::{publish, publisher, take_each_once};
use warren_tests::operator::{ctl, refused};

const POISON: &str = "a poisoned message";

/// The queue's state and why it has crashed.
fn state(cluster: &Cluster, node: usize, queue: &str) -> Result<(String, String), String> {
    let rows = cluster.rows(node, &["list_queues", "name", "state", "crash_reason"])?;
    let row = rows
        .iter()
        .find(|row| row["name"] == queue)
        .ok_or("it is not listed")?;
    let text = |column: &str| row[column].as_str().unwrap_or_default().to_owned();
    Ok((text("state"), text("crash_reason")))
}

/// The log entry on which the queue has crashed.
#[track_caller]
fn await_crash(cluster: &Cluster, node: usize, queue: &str) -> u64 {
    await_some("the queue has crashed", PATIENCE, || {
        let (state, reason) = state(cluster, node, queue)?;
        let entry = reason
            .strip_prefix("log entry ")
            .and_then(|rest| rest.split(':').next());
        match entry.and_then(|entry| entry.parse().ok()) {
            Some(entry) if state == "crashed" => Ok(entry),
            _ => Err(format!("state {state:?}, reason {reason:?}")),
        }
    })
}

#[test]
fn a_queue_that_crashes_stops_alone_until_its_entry_is_skipped() {
    let mut cluster = Cluster::start_with(&[("WARREN_TEST_PANICS_ON", POISON)]);
    let pids: Vec<u32> = (0..NODES).map(|node| cluster.pid(node)).collect();
    let mut bystander = publisher(&cluster, 0);
    for queue in ["sick", "healthy"] {
        bystander
            .declare(queue, "quorum", PATIENCE)
            .expect("it serves");
    }
    publish(
        &mut bystander,
        "sick",
        (0..3).map(|number| format!("{number}").into_bytes()),
    );

    // The publisher of the poison message is told why its connection is closed.
    let mut careless = publisher(&cluster, 1);
    careless
        .publish("sick", POISON.as_bytes())
        .expect("it is written");
    let end = loop {
        match careless.next(PATIENCE) {
            Ok(Some(_)) => {}
            Ok(None) => panic!("the publish has no outcome"),
            Err(end) => break end,
        }
    };
    let text = "queue 'sick' in vhost '/' has crashed and failed to restart";
    assert!(
        matches!(&end, End::Closed { code: 541, text: found } if found.contains(text)),
        "{end}"
    );
    let entry = await_crash(&cluster, 2, "sick");
    let status = ctl(&cluster, 0, &["quorum_status", "sick"]);
    assert!(status.contains("crashed: log entry"), "{status}");

    // Other queues keep working, even on a connection that has used the crashed queue.
    publish(
        &mut bystander,
        "healthy",
        (0..100).map(|number| format!("{number}").into_bytes()),
    );
    assert_eq!(
        (0..NODES).map(|node| cluster.pid(node)).collect::<Vec<_>>(),
        pids,
        "no node ended"
    );

    // A publish on a new connection is nacked immediately, and the connection stays open.
    let mut late = publisher(&cluster, 2);
    late.publish("sick", b"too late").expect("it is written");
    let event = late.next(PATIENCE).expect("the connection stays open");
    assert!(matches!(event, Some(Event::Nacked(_))), "{event:?}");
    let refusal = late
        .consume("sick", 1, PATIENCE)
        .expect_err("nobody can consume");
    assert!(
        matches!(&refusal, End::Closed { code: 404, text: found } if found.contains(text)),
        "{refusal}"
    );

    // After a restart, the queue crashes on the same entry.
    cluster.kill(1);
    cluster.start_node(1);
    assert_eq!(await_crash(&cluster, 1, "sick"), entry);
    refused(
        &cluster,
        0,
        &["resume_queue", "sick"],
        "has crashed again: log entry",
    );
    let other = (entry + 1).to_string();
    refused(
        &cluster,
        0,
        &["resume_queue", "sick", "--skip-entry", &other],
        "has crashed on log entry",
    );
    ctl(
        &cluster,
        0,
        &["resume_queue", "sick", "--skip-entry", &entry.to_string()],
    );
    publish(
        &mut bystander,
        "sick",
        (3..6).map(|number| format!("{number}").into_bytes()),
    );

    // The entry stays skipped after a full cluster restart, under any leader.
    cluster.kill_all(&[0, 1, 2]);
    cluster.start_all();
    let mut connection = Connection::open(&cluster.address(1), PATIENCE).expect("it serves");
    take_each_once(&mut connection, "sick", 6, |delivery| {
        let text = String::from_utf8_lossy(&delivery.body).into_owned();
        text.parse().expect("they were published as numbers")
    });
    connection.close(PATIENCE).expect("it serves");
    cluster.finish();
}

#[test]
fn a_crashed_queue_can_be_deleted_and_declared_again() {
    let cluster = Cluster::start_with(&[("WARREN_TEST_PANICS_ON", POISON)]);
    let mut connection = publisher(&cluster, 0);
    connection
        .declare("sick", "classic", PATIENCE)
        .expect("it serves");
    connection
        .publish("sick", POISON.as_bytes())
        .expect("it is written");
    await_crash(&cluster, 0, "sick");
    ctl(&cluster, 1, &["delete_queue", "sick"]);
    let mut connection = publisher(&cluster, 0);
    connection
        .declare("sick", "classic", PATIENCE)
        .expect("it serves");
    publish(&mut connection, "sick", [b"sound".to_vec()]);
    connection.close(PATIENCE).expect("it serves");
    cluster.finish();
}

#[test]
fn a_queue_that_crashes_while_it_is_deleted_is_deleted_unless_there_is_a_condition() {
    // The command that deletes a queue names its user, and no other log entry does.
    let cluster = Cluster::start_with(&[("WARREN_TEST_PANICS_ON", "rmq-cli")]);
    let mut connection = publisher(&cluster, 0);
    for queue in ["deleted", "kept"] {
        connection
            .declare(queue, "quorum", PATIENCE)
            .expect("it serves");
    }
    connection.close(PATIENCE).expect("it serves");
    let said = ctl(&cluster, 1, &["delete_queue", "deleted"]);
    assert!(said.contains("an unknown number of"), "{said}");
    assert_eq!(
        state(&cluster, 1, "deleted"),
        Err("it is not listed".to_owned())
    );
    refused(
        &cluster,
        1,
        &["delete_queue", "kept", "--if-empty"],
        "can tell whether it is empty or unused",
    );
    await_crash(&cluster, 2, "kept");
    refused(
        &cluster,
        2,
        &["purge_queue", "kept"],
        "the queue has crashed",
    );
    cluster.finish();
}

#[test]
fn a_transient_queue_that_crashes_is_deleted_and_its_publish_nacked() {
    let cluster = Cluster::start_with(&[("WARREN_TEST_PANICS_ON", POISON)]);
    let mut connection = publisher(&cluster, 0);
    let declare = QueueDeclare {
        queue: "sick".to_owned(),
        exclusive: true,
        ..QueueDeclare::default()
    };
    connection.call(&declare, PATIENCE).expect("it serves");
    connection
        .publish("sick", POISON.as_bytes())
        .expect("it is written");
    let event = connection
        .next(PATIENCE)
        .expect("the connection stays open");
    assert!(matches!(event, Some(Event::Nacked(_))), "{event:?}");
    assert!(
        cluster
            .log(0)
            .contains("a transient queue has crashed and is deleted")
    );

    connection
        .call(&declare, PATIENCE)
        .expect("it can be declared again");
    publish(&mut connection, "sick", [b"sound".to_vec()]);
    connection.close(PATIENCE).expect("it serves");
    cluster.finish();
}

#[test]
fn a_connection_that_crashes_ends_alone_and_returns_its_messages() {
    let cluster = Cluster::start_with(&[("WARREN_TEST_PANICS_ON", POISON)]);
    let mut bystander = publisher(&cluster, 0);
    bystander
        .declare("held", "quorum", PATIENCE)
        .expect("it serves");
    publish(&mut bystander, "held", [b"unacknowledged".to_vec()]);

    let mut victim = cluster.login(0).connect();
    let channel = victim.channel();
    assert!(victim.get(channel, "held", false).is_some());
    let poison = ConnectionUpdateSecret {
        secret: POISON.as_bytes().to_vec(),
        reason: String::new(),
    };
    victim.send(0, &poison);
    assert_eq!(victim.ended(), amqp::End::Dropped);

    bystander
        .consume("held", 1, PATIENCE)
        .expect("the node lives");
    let event = bystander.next(PATIENCE).expect("the node lives");
    let is_returned = matches!(&event, Some(Event::Delivered(delivery)) if delivery.redelivered);
    assert!(is_returned, "{event:?}");
    bystander.close(PATIENCE).expect("the node lives");
    cluster.finish();
}

#[test]
fn an_entry_that_breaks_the_metadata_can_be_skipped() {
    let mut cluster = Cluster::start_with(&[("WARREN_TEST_PANICS_ON", POISON)]);
    let mut connection = publisher(&cluster, 0);
    connection
        .declare("healthy", "quorum", PATIENCE)
        .expect("it serves");
    publish(&mut connection, "healthy", [b"kept".to_vec()]);
    let leader = await_some("the metadata have a leader", PATIENCE, || {
        let rows = cluster.rows(0, &["metadata_store_status"])?;
        let leads = |node: &usize| {
            rows.iter()
                .any(|row| row["Raft State"] == "leader" && row["Node Name"] == name(*node))
        };
        (0..NODES).find(leads).ok_or_else(|| format!("{rows:?}"))
    });
    assert!(cluster.ctl(leader, &["add_vhost", POISON]).is_err());
    assert_eq!(cluster.await_exit(leader).code(), Some(70));
    let log = cluster.log(leader);
    let (_, advice) = log
        .split_once("cluster.skip_metadata_entries")
        .expect("the log names the option");
    let (list, _) = advice.split_once(']').expect("and the entry");
    for node in 0..NODES {
        if cluster.runs(node) {
            cluster.kill(node);
        }
        cluster.configure(node, "cluster", &format!("skip_metadata_entries{list}]"));
    }
    cluster.start_all();
    ctl(&cluster, 1, &["add_vhost", "later"]);
    assert!(!ctl(&cluster, 2, &["list_vhosts"]).contains(POISON));
    cluster.await_healthy();
    assert_eq!(
        cluster.queue(2, "healthy").expect("it is listed")["messages"],
        1
    );
    cluster.finish();
}

/// The index of the last entry in the metadata's log.
fn last_index(cluster: &Cluster) -> u64 {
    let rows = cluster
        .rows(0, &["metadata_store_status"])
        .expect("a whole cluster answers");
    rows.iter()
        .filter_map(|row| row["Last Log Index"].as_u64())
        .max()
        .expect("the metadata have a log")
}

fn restart_skipping(cluster: &mut Cluster, entries: &[u64]) {
    cluster.kill_all(&[0, 1, 2]);
    for node in 0..NODES {
        cluster.configure(
            node,
            "cluster",
            &format!("skip_metadata_entries = {entries:?}"),
        );
    }
    for node in 0..NODES {
        cluster.spawn(node);
    }
    for node in 0..NODES {
        cluster.await_ready(node);
    }
}

#[test]
fn a_queue_whose_move_is_skipped_keeps_its_messages_and_can_be_adopted() {
    let mut cluster = Cluster::start_with(&[]);
    let mut client = cluster.login(1).connect();
    let channel = client.channel();
    client.call(
        channel,
        &with(
            "moved",
            "quorum",
            Table::from([("x-quorum-initial-group-size", 1)]),
        ),
    );
    publish(&mut publisher(&cluster, 1), "moved", [b"kept".to_vec()]);
    let before = last_index(&cluster);
    ctl(&cluster, 1, &["add_member", "moved", &name(0)]);
    ctl(&cluster, 1, &["delete_member", "moved", &name(1)]);
    let skipped = Vec::from_iter(before + 1..=last_index(&cluster));

    restart_skipping(&mut cluster, &skipped);
    let id = crate::damage::undeclared_id(&cluster);
    let quorum = r#"--arguments={"x-queue-type": "quorum"}"#;
    refused(
        &cluster,
        0,
        &["adopt_queue", "moved", &id, quorum],
        "add --force",
    );
    ctl(
        &cluster,
        0,
        &["adopt_queue", "moved", &id, quorum, "--force"],
    );
    let mut client = cluster.login(1).connect();
    let channel = client.channel();
    assert_eq!(drain(&mut client, channel, "moved"), ["kept"]);
    cluster.finish();
}

#[test]
fn a_queue_whose_declaration_is_skipped_keeps_its_messages_and_can_be_adopted() {
    const MESSAGES: usize = 100;
    let mut cluster = Cluster::start_with(&[]);
    let mut connection = publisher(&cluster, 0);
    connection
        .declare("healthy", "quorum", PATIENCE)
        .expect("it serves");
    let before = last_index(&cluster);
    connection
        .declare("lost", "quorum", PATIENCE)
        .expect("it serves");
    let skipped = Vec::from_iter(before + 1..=last_index(&cluster));
    // The queue takes a snapshot on the way.
    for _ in 0..MESSAGES {
        publish(&mut connection, "lost", [vec![7; 100_000]]);
    }

    restart_skipping(&mut cluster, &skipped);
    let id = crate::damage::undeclared_id(&cluster);

    let stream = r#"--arguments={"x-queue-type": "stream"}"#;
    let quorum = r#"--arguments={"x-queue-type": "quorum"}"#;
    refused(
        &cluster,
        0,
        &["adopt_queue", "found", "4711", quorum],
        "stores no queue 4711",
    );
    refused(
        &cluster,
        0,
        &["adopt_queue", "found", &id],
        "must have the queue's x-queue-type",
    );
    refused(
        &cluster,
        0,
        &["adopt_queue", "healthy", &id, quorum],
        "another queue has that name",
    );
    refused(
        &cluster,
        0,
        &["adopt_queue", "found", &id, stream],
        "cannot be read as a stream queue",
    );
    ctl(&cluster, 0, &["adopt_queue", "found", &id, quorum]);
    refused(
        &cluster,
        0,
        &["adopt_queue", "twice", &id, quorum],
        "not that of a queue without a declaration",
    );
    publish(&mut publisher(&cluster, 1), "found", [b"later".to_vec()]);

    cluster.kill_all(&[0, 1, 2]);
    cluster.start_all();
    let counted = publisher(&cluster, 2)
        .declare("found", "quorum", PATIENCE)
        .expect("it serves");
    assert_eq!(counted.messages as usize, MESSAGES + 1);
    cluster.finish();
}

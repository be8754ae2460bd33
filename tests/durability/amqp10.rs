//! AMQP 1.0 clients while nodes die, lose their quorum, raise alarms or are drained.

use warren_tests::amqp::Socket;
use warren_tests::amqp::method::QueueDeclare;
use warren_tests::amqp::shorthand::with;
use warren_tests::amqp::wire::{self, Table};
use warren_tests::amqp10::*;
use warren_tests::cluster::Cluster;
use warren_tests::load::{cluster_with, declare};
use warren_tests::operator::ctl;
use warren_tests::{map, of};

const QUEUES: [(&str, &str); 3] = [
    ("quorum", "quorum"),
    ("classic", "classic"),
    ("stream", "stream"),
];
/// The most credit of a link, and the window of a session.
const CREDIT: u32 = 4_096;
const QUORUM: &str = "/queues/quorum";

/// Attaches a link that consumes a queue from its first message.
fn receiver(client: &mut Client, queue: &str) -> u32 {
    let offset = symbol("rabbitmq:stream-offset-spec");
    let filter = map! { &offset => described(&offset, "first") };
    let source = of!(source: address = format!("/queues/{queue}"), filter = filter);
    client.attach(of!(attach: role = true, source = source)).0
}

#[test]
fn accepted_messages_and_modified_annotations_survive_kills() {
    let mut cluster = cluster_with(&QUEUES);
    let mut client = Client::connect(&cluster.login(0));
    let bare = |number: u64| {
        Value::Raw(encode(&[
            of!(properties: message_id = number),
            amqp_value(number),
        ]))
    };
    let links = QUEUES.map(|(queue, _)| client.sender(format!("/queues/{queue}")));
    let post = |client: &mut Client, number| {
        links.map(|link| client.post(link, &[of!(header: durable = true), bare(number)]))
    };
    let mut ids = Vec::from(post(&mut client, 0));
    let link = client.receiver(QUORUM);
    let note = map! { symbol("x-opt-note") => "seen" };
    let first = client.take(link);
    client.settle(&first, of!(modified: message_annotations = &note));
    for number in 1..100 {
        ids.extend(post(&mut client, number));
        if number == 50 {
            cluster.kill(1);
        }
    }
    for id in ids {
        client.outcome(id).has(of!(accepted));
    }
    cluster.kill_all(&[0, 2]);
    cluster.start_all();
    let mut client = Client::connect(&cluster.login(1));
    for (queue, _) in QUEUES {
        let link = receiver(&mut client, queue);
        let got = client.drain(link, 200);
        if queue == "quorum" {
            got[0].annotations.has(&note);
        }
        let got = Vec::from_iter(got.into_iter().map(|got| Value::Raw(got.bare)));
        assert_eq!(got, Vec::from_iter((0..100).map(bare)), "{queue}");
    }
    drop(client);
    cluster.finish();
}

#[test]
fn a_link_keeps_its_credit_and_deliveries_when_the_leader_dies_and_a_drain_is_answered() {
    let mut cluster = cluster_with(&QUEUES);
    let mut client = Client::connect(&cluster.login(0));
    let links = QUEUES.map(|(queue, _)| {
        cluster.lead(0, queue, 1);
        let address = format!("/queues/{queue}");
        let link = receiver(&mut client, queue);
        client.grant(link, 4);
        client.fill(&address, &["1", "2"]);
        let held = [client.receive(link), client.receive(link)];
        let idle = client.receiver(&address);
        client.grant(idle, 0);
        (address, link, idle, held)
    });
    // A transient queue is lost with its node.
    let mut old = cluster.login(1).connect();
    let mut unlucky = Client::connect(&cluster.login(0));
    let channel = old.channel();
    let queue = "transient".into();
    old.call(
        channel,
        &QueueDeclare {
            queue,
            ..Default::default()
        },
    );
    let lost = unlucky.receiver("/queues/transient");
    let anonymous = unlucky.sender(Value::Null);
    // The leader dies with the drains unanswered.
    cluster.freeze(1);
    let id = unlucky.post(
        anonymous,
        &[of!(properties: to = "/queues/transient"), data("")],
    );
    for (_, _, idle, _) in &links {
        client.flow(of!(flow: handle = *idle, link_credit = 9u32, drain = true));
    }
    cluster.kill(1);
    for (address, link, idle, held) in links {
        client.expect(
            of!(flow: handle = idle, delivery_count = 9u32, link_credit = 0u32, drain = true),
        );
        client.fill(&address, &["3", "4", "5"]);
        assert_eq!(
            texts(&[client.receive(link), client.receive(link)]),
            ["3", "4"]
        );
        assert!(client.grant(link, 0).is_empty(), "{address}");
        assert_eq!(texts(&client.drain(link, 9)), ["5"], "{address}");
        client.settle(&held[0], of!(accepted));
        client.detach(link);
        if address != "/queues/stream" {
            let link = client.receiver(&address);
            assert_eq!(
                texts(&client.drain(link, 9)),
                ["2", "3", "4", "5"],
                "{address}"
            );
        }
    }
    assert_eq!(client.buffered("transfer"), 0);
    unlucky.detached(lost).has_error("resource-deleted", "");
    unlucky.outcome(id).has(of!(released));
    drop((client, unlucky));
    cluster.finish();
}

#[test]
fn without_a_quorum_credit_runs_out() {
    let mut cluster = cluster_with(&QUEUES[..1]);
    let mut client = Client::connect(&cluster.login(0));
    let link = client.sender(QUORUM);
    cluster.kill_in_turn(1, 2);
    for _ in 0..=2 * CREDIT {
        client.post(link, &[data("")]);
    }
    client
        .detached(link)
        .has_error("link:transfer-limit-exceeded", "");
    cluster.kill(0);
    cluster.finish();
}

#[test]
fn a_link_to_an_unavailable_queue_stops_no_other_link() {
    let mut cluster = cluster_with(&[("healthy", "quorum")]);
    let mut old = cluster.login(2).connect();
    let channel = old.channel();
    for queue in ["quorum", "other"] {
        old.call(
            channel,
            &with(
                queue,
                "quorum",
                Table::from([("x-quorum-initial-group-size", wire::Value::I32(1))]),
            ),
        );
    }
    let mut client = Client::connect(&cluster.login(0));
    let healthy = client.sender("/queues/healthy");
    cluster.kill(2);
    let message = data([0; 20_000]).bytes();
    let stalled = [(QUORUM, false), ("/queues/other", true)].map(|(address, settled)| {
        let (link, _) = client.attach(to(address));
        let mut sent = 0;
        // The outcome on the healthy link follows all credit that the earlier transfers have
        // caused.
        client.publish(healthy, &[data("")]);
        while client.buffered("flow") > 0 {
            let flow = client.expect(of!(flow: handle = link));
            let [count, credit] = ["delivery_count", "link_credit"]
                .map(|field| flow[field].uint().expect("a number"));
            while sent < count.wrapping_sub(FIRST) + credit {
                client.deliver(of!(transfer: handle = link, settled = settled), &message);
                sent += 1;
                assert!(
                    sent * 20_000 < 9 << 20,
                    "credit for more than half of the connection's limit"
                );
            }
            client.publish(healthy, &[data("")]);
        }
        assert!(sent >= 170, "{sent}");
        (link, FIRST.wrapping_add(sent))
    });
    cluster.start_node(2);
    for (link, count) in stalled {
        client.expect(of!(flow: handle = link, delivery_count = count));
    }
    drop((client, old));
    cluster.finish();
}

#[test]
fn without_a_quorum_messages_are_rejected() {
    let mut cluster = Cluster::start_with(&[("WARREN_AMQP_PUBLISH_TIMEOUT_MS", "1000")]);
    declare(&cluster, &QUEUES[..1]);
    let mut client = Client::connect(&cluster.login(0));
    let link = client.sender(QUORUM);
    cluster.kill_in_turn(1, 2);
    let id = client.post(link, &[data("")]);
    let outcome = client.outcome(id);
    outcome.has_error("precondition-failed", "queue 'quorum' is unavailable");
    outcome["error"]["info"]
        .has(map! { symbol("queue") => "quorum", symbol("reason") => symbol("unavailable") });
    cluster.kill(0);
    cluster.finish();
}

#[test]
fn an_alarm_closes_the_window_while_consuming_goes_on() {
    let cluster = cluster_with(&QUEUES[..1]);
    let mut client = Client::connect(&cluster.login(0));
    let sender = client.sender(QUORUM);
    ctl(&cluster, 1, &["set_disk_free_limit", "1000000GB"]);
    client.expect(of!(flow: incoming_window = 0u32));
    // A transfer that crossed the flow is tolerated.
    client.publish(sender, &[data("crossed")]);
    let link = client.receiver(QUORUM);
    for outcome in [of!(released), of!(accepted)] {
        let got = client.take(link);
        client.settle(&got, outcome);
    }
    assert!(client.drain(link, 9).is_empty());

    client.begin()["incoming_window"].has(0u32);
    // This session never had a window. Otherwise a client could connect again and again, and fill
    // the disk.
    let late = client.sender(QUORUM);
    client.post(late, &[data("late")]);
    client.ended().has_error("session:window-violation", "");

    ctl(&cluster, 1, &["set_disk_free_limit", "1MB"]);
    client.channel = 0;
    client.expect(of!(flow: incoming_window = CREDIT));
    client.publish(sender, &[data("after")]);
    client.take(link).body.has(binary("after"));
    drop(client);
    cluster.finish();
}

#[test]
fn a_client_is_told_why_its_node_closes_it() {
    let mut cluster = Cluster::prepare(&[]);
    cluster.spawn(0);
    cluster.spawn_with(1, &[("WARREN_AMQP_HEARTBEAT_S", "1")]);
    cluster.spawn_with(2, &[("WARREN_AMQP_CONNECTIONS_MAX", "1")]);
    cluster.await_healthy();
    let [mut drained, mut silent, only] =
        [0, 1, 2].map(|node| Client::connect(&cluster.login(node)));
    let mut surplus = Client::start(Socket::dial_to(&cluster.address(2)));
    assert_eq!(surplus.log_in(&cluster.login(2)), Some(0));
    surplus.send(of!(open: container_id = "surplus"));

    let open = of!(open: properties = map! { symbol("ignore-maintenance") => true });
    let mut staying = Client::connect_with(&cluster.login(0), open);
    ctl(&cluster, 0, &["drain"]);
    drained.rest()[0].has_error("internal-error", "Connection forced");
    staying.begin();
    cluster.signal(0, "TERM");
    staying.rest()[0].has_error("internal-error", "Connection forced");
    assert!(cluster.await_exit(0).success());

    silent.open["idle_time_out"].has(500u32);
    silent.rest()[0].has_error(
        "resource-limit-exceeded",
        "no frame received from client within idle timeout",
    );
    assert_eq!(surplus.rest(), []);
    assert!(
        cluster
            .log(2)
            .contains("node connection limit (1) is reached")
    );
    drop(only);
    cluster.finish();
}

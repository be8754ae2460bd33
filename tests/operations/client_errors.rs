//! The log names each error that ends a channel, a link or a connection, and whose it is.

use warren_tests::amqp::method::BasicQos;
use warren_tests::amqp::shorthand::{ack, consume, durable, exchange, passive, quorum};
use warren_tests::amqp::wire::Properties;
use warren_tests::amqp::{Client, plain};
use warren_tests::cluster::{Cluster, PATIENCE, await_some};
use warren_tests::{amqp10, mqtt, of, stomp, stream};

fn start() -> Cluster {
    let mut cluster = Cluster::prepare(&[]);
    cluster.prepare_single();
    cluster.listen_for_stomp(0, "");
    let listen = format!("listen = [{:?}]", cluster.stream_address(0));
    cluster.configure(0, "stream", &listen);
    cluster.start_node(0);
    cluster
}

fn connect(cluster: &Cluster, user: &str, connection_name: &str) -> Client {
    let mut login = cluster.login(0);
    login.response = plain(user, user);
    let name = ("connection_name".into(), connection_name.into());
    login.properties.0.push(name);
    login.connect()
}

/// Waits for a warning that contains all of `parts`.
#[track_caller]
fn await_warning(cluster: &Cluster, parts: &[&str]) {
    let is_meant =
        |line: &str| line.contains(" WARN ") && parts.iter().all(|part| line.contains(part));
    await_some("the error is logged", PATIENCE, || {
        if cluster.log(0).lines().any(is_meant) {
            Ok(())
        } else {
            Err(format!("{parts:?} in {}", cluster.tail(0)))
        }
    });
}

#[test]
fn everyday_mistakes_are_logged() {
    let cluster = start();
    for arguments in [
        &["add_user", "shop", "shop"][..],
        &["set_permissions", "shop", ".*", "^(?!payroll)", ".*"],
    ] {
        cluster.ctl(0, arguments).expect("the command succeeds");
    }
    let mut client = connect(&cluster, "shop", "billing-worker-7");
    let channel = client.channel();
    client.call(channel, &exchange("payroll", "direct"));
    client.call(channel, &durable("invoices"));

    let who = r#"user="shop" vhost="/" connection_name="billing-worker-7""#;
    let mut check = |expected: &str, mistake: &dyn Fn(&mut Client, u16)| {
        let channel = client.channel();
        mistake(&mut client, channel);
        client.closed(channel);
        await_warning(&cluster, &["peer=127.0.0.1:", who, expected]);
    };
    let properties = Properties::default();
    check("no exchange 'ordres'", &|client, channel| {
        client.publish(channel, "ordres", "", &properties, b"");
    });
    check("access to exchange 'payroll'", &|client, channel| {
        client.publish(channel, "payroll", "", &properties, b"");
    });
    check("x-queue-type", &|client, channel| {
        client.send(channel, &quorum("invoices"));
    });
    check("no queue 'gone'", &|client, channel| {
        client.send(channel, &consume("gone", ""));
    });
    check("unknown delivery tag 4711", &|client, channel| {
        client.send(channel, &ack(4711));
    });
    check("17000000", &|client, channel| {
        client.publish(channel, "", "invoices", &properties, &vec![0; 17_000_000]);
    });

    let unsupported = BasicQos {
        prefetch_size: 1,
        ..Default::default()
    };
    client.refused(channel, &unsupported);
    await_warning(&cluster, &["connection closed", who, "NOT_IMPLEMENTED"]);
    cluster.finish();
}

#[test]
fn errors_of_the_other_protocols_are_logged() {
    let cluster = start();
    let who = r#"user="guest" vhost="/""#;

    let open = of!(open: container_id = "container-7");
    let mut client = amqp10::Client::connect_with(&cluster.login(0), open);
    client.send_attach(amqp10::from("/queues/gone"));
    await_warning(&cluster, &[who, "container-7", "queue 'gone'"]);

    let mut client = mqtt::connect(&cluster, 0, &mqtt::clean("sensor-7"));
    client.post(mqtt::message("wild/#", 0, ""));
    await_warning(
        &cluster,
        &["an MQTT connection has failed", who, "sensor-7"],
    );

    // MQTT 3 cannot tell the client, so the log is the only trace of this message.
    let no_topics = ["set_topic_permissions", "guest", "amq.topic", "^$", ".*"];
    cluster.ctl(0, &no_topics).expect("the user exists");
    let mut client = mqtt::connect(&cluster, 0, &mqtt::clean("sensor-8"));
    client.post(mqtt::message("forbidden", 0, ""));
    await_warning(&cluster, &["a publish was refused", who, "sensor-8"]);

    let mut client = stomp::Client::connect(&cluster.stomp_address(0), "/");
    client.send("SEND  destination:/exchange/ordres/key | body");
    await_warning(&cluster, &["STOMP", who, "ordres"]);

    let mut client = stream::Client::connect(&cluster.stream_address(0));
    client.out.extend_from_slice(&u32::MAX.to_be_bytes());
    client.flush();
    await_warning(&cluster, &["a stream connection has failed", who]);
    cluster.finish();
}

#[test]
fn a_looping_client_neither_floods_the_log_nor_hides_another() {
    const ERROR_COUNT: usize = 1_000;

    let cluster = start();
    let mut looping = connect(&cluster, "guest", "loop\nforged\u{1b}[2J");
    for number in 0..ERROR_COUNT {
        let channel = looping.channel();
        looping.refused(channel, &passive(&format!("missing-{number}")));
    }

    let mut other = connect(&cluster, "guest", "bystander");
    let channel = other.channel();
    other.refused(channel, &passive("rare"));
    await_warning(&cluster, &["bystander", "no queue 'rare'"]);
    await_warning(
        &cluster,
        &["left out of the log for user \"guest\"", "count="],
    );

    let log = cluster.log(0);
    assert!(log.matches("no queue 'missing-").count() <= ERROR_COUNT / 5);
    assert!(!log.contains("\nforged") && !log.contains('\u{1b}'));
    cluster.finish();
}

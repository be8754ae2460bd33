//! The stream protocol: named producers, stored offsets and consumer groups while nodes fail, and
//! what operators do with them.

use warren_tests::amqp::shorthand::{bind, consume, exchange, fill, prefetch, quorum};
use warren_tests::amqp::wire::Table;
use warren_tests::cluster::{Cluster, NODES, PATIENCE, await_some};
use warren_tests::http::{ask, get, metrics_address, spawn_with_http};
use warren_tests::stream::{
    At, BrokerFrame, Client, FieldReader, FrameWriter, ResponseCode, client, key,
};

use crate::stomp::{await_rows, ctl};

const STREAM: &str = "log";
const FIRST: At = At::First(true);
/// How many producers, and how many stored offsets, a stream knows by name.
const NAMES_MAX: u64 = 100_000;

fn start() -> Cluster {
    start_with(&[])
}

fn start_with(options: &[(&str, &str)]) -> Cluster {
    let mut cluster = Cluster::prepare(options);
    (0..NODES).for_each(|node| {
        cluster.configure(
            node,
            "stream",
            &format!("listen = [{:?}]", cluster.stream_address(node)),
        )
    });
    (0..NODES).for_each(|node| spawn_with_http(&mut cluster, node));
    cluster.await_healthy();
    connect(&cluster, 0).create(STREAM);
    cluster
}

fn connect(cluster: &Cluster, node: usize) -> Client {
    Client::connect(&cluster.stream_address(node))
}

fn producer(cluster: &Cluster, node: usize) -> Client {
    let mut client = connect(cluster, node);
    client.declare_publisher("producer", STREAM);
    client
}

fn reader(cluster: &Cluster, node: usize, start: At) -> Client {
    let mut client = connect(cluster, node);
    client.subscribe(STREAM, start, &[]);
    client
}

/// Publishes and reads a stream of `STREAM_MESSAGES`. Its leader is killed under each, and at last
/// all nodes are.
#[test]
fn a_long_stream_has_each_message_once_although_its_leader_is_killed() {
    const WINDOW: u64 = 20_000;
    let count = std::env::var("STREAM_MESSAGES")
        .map_or(1_000_000, |count| count.parse().expect("a number"));
    let mut cluster = start();
    cluster.lead(0, STREAM, 0);
    let mut publisher = producer(&cluster, 0);
    let mut confirmed = 0;
    for first in (0..count).step_by(WINDOW as usize) {
        let end = count.min(first + WINDOW);
        publisher.send(first..end);
        if first / WINDOW == count / WINDOW / 3 {
            // The producer's node dies with the leader, so it sends again what is not confirmed.
            cluster.kill(0);
            publisher = producer(&cluster, 1);
            assert!(
                (confirmed..=end)
                    .contains(&(publisher.query(key::QUERY_SEQUENCE, "producer", STREAM) + 1))
            );
            publisher.send(confirmed..end);
            cluster.start_node(0);
        } else if first / WINDOW == count / WINDOW * 2 / 3 {
            cluster.await_healthy();
            cluster.lead(2, STREAM, 2);
            cluster.kill(2);
            cluster.start_node(2);
        }
        confirmed = publisher.await_confirms(confirmed..first);
    }
    publisher.await_confirms(confirmed..count);

    cluster.await_healthy();
    cluster.lead(0, STREAM, 0);
    let mut subscriber = reader(&cluster, 2, FIRST);
    let half = subscriber.read(0..count / 2);
    client::put_store_offset(&mut subscriber.out, "reader", STREAM, half);
    cluster.kill(0);
    assert_eq!(subscriber.read(half..count), count);
    assert_eq!(subscriber.query(key::QUERY_OFFSET, "reader", STREAM), half);

    cluster.kill_all(&[1, 2]);
    cluster.start_all();
    let mut publisher = producer(&cluster, 0);
    assert_eq!(publisher.query(key::QUERY_OFFSET, "reader", STREAM), half);
    publisher.publish(count - 1_000..count + 1);
    assert_eq!(
        reader(&cluster, 1, At::Offset(half)).read(half..count + 1),
        count + 1
    );
    cluster.finish();
}

#[test]
fn a_named_producer_ends_instead_of_getting_errors_for_single_ids() {
    let mut cluster = start_with(&[
        ("WARREN_AMQP_PUBLISH_TIMEOUT_MS", "2000"),
        ("WARREN_AMQP_MESSAGE_SIZE_MAX", "1024"),
    ]);
    let mut named = producer(&cluster, 0);
    named.publish(0..10);
    let mut nameless = connect(&cluster, 0);
    cluster.await_healthy();
    nameless.create("other");
    nameless.declare_publisher("", "other");

    cluster.freeze(1);
    cluster.freeze(2);
    named.send(10..20);
    nameless.send(0..1);
    assert_eq!(
        named.receive(),
        Some(BrokerFrame::MetadataUpdate(STREAM.to_owned()))
    );
    assert_eq!(
        nameless.receive(),
        Some(BrokerFrame::PublishOutcomes(
            0,
            vec![(0, ResponseCode::StreamNotAvailable as u16)]
        ))
    );
    // These were on their way when the publisher ended.
    named.send(20..30);
    cluster.thaw(1);
    cluster.thaw(2);
    cluster.await_healthy();
    named.declare_publisher("producer", STREAM);
    assert!(named.query(key::QUERY_SEQUENCE, "producer", STREAM) < 20);
    named.publish(10..30);

    // Nothing is stored behind a message that is too large.
    client::put_publish(&mut named.out, 0, [(30, client::encode_entry(&[0; 2_000]))]);
    named.send(31..32);
    let answer = named.receive();
    assert!(
        matches!(&answer, Some(BrokerFrame::Close(_, reason)) if reason.contains("id 30")),
        "{answer:?}"
    );
    producer(&cluster, 1).publish(30..32);
    assert_eq!(reader(&cluster, 2, FIRST).read(0..32), 32);
    cluster.finish();
}

/// How many messages the followers on this node have delivered.
fn local_deliveries(cluster: &Cluster, node: usize) -> u64 {
    let address = metrics_address(cluster, node);
    let metrics = ask(&address, "GET /metrics", "host: node", "");
    let mut lines = metrics.lines();
    let count = lines.find_map(|line| line.strip_prefix("warren_stream_local_deliveries_total "));
    count.expect("a metric").parse().expect("a number")
}

#[test]
fn a_follower_serves_the_readers_on_its_own_node() {
    let cluster = start();
    cluster.lead(0, STREAM, 0);
    let mut publisher = producer(&cluster, 0);
    let mut end = 100_000;
    publisher.publish(0..end);

    // A follower that this machine holds up for seconds leaves its reader to the leader.
    let mut delivered = 0;
    await_some("the follower delivers all messages", PATIENCE, || {
        let before = local_deliveries(&cluster, 1);
        let mut subscriber = reader(&cluster, 1, FIRST);
        assert_eq!(subscriber.read(0..end), end);
        publisher.publish(end..end + 1);
        assert_eq!(subscriber.read(end..end + 1), end + 1);
        end += 1;
        delivered += end;

        await_some("the leader counts the deliveries", PATIENCE, || {
            let queue = get(&cluster, 0, &format!("queues/%2F/{STREAM}"));
            (queue["message_stats"]["deliver"].as_u64() >= Some(delivered))
                .then_some(())
                .ok_or_else(|| queue.to_string())
        });
        let local = local_deliveries(&cluster, 1) - before;
        (local == end)
            .then_some(())
            .ok_or_else(|| format!("{local} of {end}"))
    });
    cluster.finish();
}

#[test]
fn a_groups_next_member_goes_on_where_the_last_one_has_stopped() {
    let mut cluster = start();
    ctl(
        &cluster,
        "add_super_stream orders --binding-keys north,south",
    );
    let partition = "orders-south";
    let mut publisher = connect(&cluster, 0);
    let routed = publisher.call(key::ROUTE, ResponseCode::Ok, |request| {
        request.put_string("south").put_string("orders")
    });
    assert!(routed.ends_with(partition.as_bytes()));
    publisher.declare_publisher("", partition);
    cluster.lead(0, partition, 2);
    let join = |node| {
        let mut member = connect(&cluster, node);
        member.subscribe(
            partition,
            FIRST,
            &[
                ("single-active-consumer", "true"),
                ("name", "app"),
                ("super-stream", "orders"),
            ],
        );
        member
    };
    let take_over = |member: &mut Client, from: u64| {
        let update = member.await_update(true);
        assert_eq!(member.query(key::QUERY_OFFSET, "app", partition), from);
        client::put_consumer_update_response(&mut member.out, update, At::Offset(from));
        assert_eq!(member.read(from..from + 100), from + 100);
    };

    client::put_store_offset(&mut publisher.out, "app", partition, 0);
    publisher.publish(0..100);
    let mut first = join(1);
    take_over(&mut first, 0);
    // The second partition is for the second member, but not before the first one has stepped down.
    let mut second = join(2);
    let update = first.await_update(false);
    publisher.publish(100..200);
    await_rows(
        &cluster,
        "list_stream_consumer_groups",
        "orders-south app 1 2",
    );
    client::put_store_offset(&mut first.out, "app", partition, 100);
    client::put_consumer_update_response(&mut first.out, update, At::Next(true));
    first.flush();
    take_over(&mut second, 100);
    await_rows(&cluster, "list_stream_consumers active", "false,true");
    await_rows(
        &cluster,
        "list_consumers active activity_status",
        "false waiting,true single_active",
    );

    client::put_store_offset(&mut second.out, "app", partition, 200);
    assert_eq!(second.query(key::QUERY_OFFSET, "app", partition), 200);
    cluster.kill(2);
    publisher.publish(200..300);
    take_over(&mut first, 200);

    publisher.call(key::DELETE_SUPER_STREAM, ResponseCode::Ok, |request| {
        request.put_string("orders")
    });
    first.expect(|frame| *frame == BrokerFrame::MetadataUpdate(partition.to_owned()));
    await_rows(&cluster, "list_queues name", STREAM);
    cluster.finish();
}

#[test]
fn amqp_clients_and_backups_see_the_same_stream() {
    let cluster = start();
    let mut publisher = producer(&cluster, 1);
    let mut amqp = cluster.login(2).connect();
    fill(&mut amqp, STREAM, &["0", "1"]);
    publisher.publish(2..4);
    let entries = [b"4", b"5", b"6"].map(|body| client::encode_entry(body));
    client::put_publish(
        &mut publisher.out,
        0,
        [(6, client::encode_sub_entry(&entries))],
    );
    publisher.await_confirms(6..7);
    publisher.publish(6..7);
    publisher.publish(7..10);
    client::put_store_offset(&mut publisher.out, "reader", STREAM, 5);
    publisher.flush();
    await_rows(
        &cluster,
        "list_stream_tracking log",
        "offset reader 5,writer producer 9",
    );

    let file = cluster
        .path(0)
        .join("backup")
        .to_string_lossy()
        .into_owned();
    ctl(&cluster, &format!("backup {file}"));
    publisher.call(key::DELETE, ResponseCode::Ok, |request| {
        request.put_string(STREAM)
    });
    ctl(&cluster, &format!("restore {file}"));
    await_rows(
        &cluster,
        "list_stream_tracking log",
        "offset reader 5,writer producer 9",
    );
    producer(&cluster, 2).publish(8..12);
    assert_eq!(reader(&cluster, 0, FIRST).read(0..12), 12);

    let channel = amqp.channel();
    let mut from_five = consume(STREAM, "reader");
    from_five.arguments = Table::from([("x-stream-offset", 5)]);
    amqp.call(channel, &prefetch(100));
    amqp.call(channel, &from_five);
    (5..12).for_each(|offset| assert_eq!(amqp.delivery(channel).text(), offset.to_string()));
    cluster.finish();
}

/// StoreOffset has no response, so the response to Close is how a client knows that it is done.
#[test]
fn an_offset_is_stored_before_the_response_to_close() {
    let cluster = start();
    let mut other = connect(&cluster, 0);
    for (node, offset) in (0..NODES).cycle().zip(0..60) {
        let mut closing = connect(&cluster, node);
        client::put_store_offset(&mut closing.out, "reader", STREAM, offset);
        closing.call(key::CLOSE, ResponseCode::Ok, |request| {
            request.put_u16(ResponseCode::Ok as u16).put_string("done")
        });
        assert_eq!(other.query(key::QUERY_OFFSET, "reader", STREAM), offset);
    }
    cluster.finish();
}

#[test]
fn a_stream_forgets_only_the_names_beyond_its_bound() {
    let mut cluster = start();
    let mut publisher = producer(&cluster, 0);
    cluster.kill(2);
    for number in 0..2 * NAMES_MAX {
        client::put_store_offset(&mut publisher.out, &number.to_string(), STREAM, number);
        if number % 1_000 == 0 {
            client::put_store_offset(&mut publisher.out, "busy", STREAM, number);
            assert_eq!(publisher.query(key::QUERY_OFFSET, "busy", STREAM), number);
        }
    }
    publisher.publish(0..300_000);
    let before = ctl(&cluster, "truncate_stream log --before 200000");
    let first: u64 = before
        .split('\t')
        .next()
        .and_then(|first| first.parse().ok())
        .expect(&before);
    assert!((1..=200_000).contains(&first), "{before}");
    ctl(&cluster, "reset_offset --stream log --reference busy");

    cluster.start_node(2);
    cluster.await_healthy();
    cluster.lead(2, STREAM, 2);
    let mut subscriber = reader(&cluster, 2, FIRST);
    subscriber.read(first..300_000);
    assert_eq!(subscriber.query(key::QUERY_OFFSET, "busy", STREAM), 0);
    assert_eq!(
        subscriber.query(key::QUERY_OFFSET, "101000", STREAM),
        101_000
    );
    subscriber.call(key::QUERY_OFFSET, ResponseCode::NoOffset, |request| {
        request.put_string("99000").put_string(STREAM)
    });
    let listed = ctl(&cluster, "list_stream_tracking log --offset");
    assert_eq!(
        listed
            .lines()
            .filter(|line| line.starts_with("offset\t"))
            .count() as u64,
        NAMES_MAX
    );
    cluster.finish();
}

#[test]
fn alarms_drains_and_permissions_hold_as_for_other_clients() {
    let cluster = start();
    let mut publisher = producer(&cluster, 1);
    let mut sent = 0;
    ctl(&cluster, "set_disk_free_limit 1000000GB");
    await_some("the publisher is blocked", PATIENCE, || {
        publisher.send(sent..sent + 1);
        sent += 1;
        Some(ctl(&cluster, "list_connections state"))
            .filter(|states| states.contains("blocked"))
            .ok_or_else(String::new)
    });
    let mut subscriber = reader(&cluster, 2, FIRST);
    ctl(&cluster, "set_disk_free_limit 1MB");
    publisher.await_confirms(0..sent);
    subscriber.read(0..sent);
    await_rows(
        &cluster,
        "list_stream_publishers reference messages_confirmed",
        &format!("producer {sent}"),
    );

    for node in 0..NODES {
        let named = connect(&cluster, node).call(key::METADATA, ResponseCode::Ok, |request| {
            request.put_list([STREAM], FrameWriter::put_string)
        });
        let first = &mut FieldReader(&named[6..]);
        let leader = format!(
            "{}:{}",
            first.read_string().expect("a host"),
            first.read_u32().expect("a port")
        );
        assert_eq!(
            leader,
            cluster.stream_address(node),
            "a local client is not sent elsewhere"
        );
    }
    let mut brokers = || {
        FieldReader(&publisher.call(key::METADATA, ResponseCode::Ok, |request| {
            request.put_list([STREAM], FrameWriter::put_string)
        }))
        .read_u32()
        .ok()
    };
    assert_eq!(brokers(), Some(3));
    cluster.ctl(2, &["drain"]).expect("the cluster is whole");
    assert_eq!(subscriber.receive(), None);
    await_some("the drained node is not named", PATIENCE, || {
        brokers()
            .filter(|count| *count == 2)
            .ok_or_else(String::new)
    });

    ctl(&cluster, "add_user visitor secret");
    let log_in = |password| Client::try_connect(&cluster.stream_address(0), ("visitor", password));
    assert_eq!(
        log_in("wrong").err(),
        Some(ResponseCode::LoginFailed as u16)
    );
    ctl(&cluster, "set_permissions visitor ^$ ^$ ^log$");
    let mut visitor = log_in("secret").expect("the user may read");
    visitor.call(
        key::DECLARE_PUBLISHER,
        ResponseCode::AccessRefused,
        |request| request.put_u8(0).put_string("").put_string(STREAM),
    );
    visitor.call(key::DELETE, ResponseCode::AccessRefused, |request| {
        request.put_string(STREAM)
    });
    visitor.subscribe(STREAM, At::Next(true), &[]);
    ctl(&cluster, "set_permissions visitor ^$ ^$ ^$");
    visitor.expect(|frame| matches!(frame, BrokerFrame::MetadataUpdate(_)));
    visitor.call(
        key::SASL_AUTHENTICATE,
        ResponseCode::LoginFailed,
        |request| {
            request
                .put_string("PLAIN")
                .put_u32(10)
                .put_raw(b"\0visitor\0x")
        },
    );

    let mut amqp = cluster.login(0).connect();
    let channel = amqp.channel();
    amqp.call(channel, &quorum("work"));
    amqp.call(channel, &exchange("plain", "topic"));
    amqp.call(channel, &bind(STREAM, "plain", "#"));
    publisher.call(
        key::DELETE_SUPER_STREAM,
        ResponseCode::PreconditionFailed,
        |request| request.put_string("plain"),
    );
    publisher.call(key::DELETE, ResponseCode::StreamDoesNotExist, |request| {
        request.put_string("work")
    });
    publisher.call(key::CREATE, ResponseCode::PreconditionFailed, |request| {
        request.put_string("work").put_u32(0)
    });
    cluster.finish();
}

//! Limits on the memory that a client can make a node use.

use bytes::{Bytes, BytesMut};
use warren_codec::amqp091::{Method, Properties, Table, Value, frame, put_method};
use warren_directory::budget::NodeMemory;
use warren_proto::GroupId;
use warren_session::session::limits::{
    HEAVY_DECLARER_THRESHOLD, REQUESTS_IN_FLIGHT_MAX, UNREAD_OUTPUT_TIMEOUT_MS,
};
use warren_session::session::{DriveSession as _, Phase, Protocol as _};

use super::Broker;
use warren_testkit::harness::{
    Received, ack, bind_to_fanout, consume, declare, publishes, put_publish, short, start_ok,
};

const BODY_LEN: usize = 1_000;

/// Publishes messages whose bodies consist of their numbers.
fn fill(broker: &mut Broker, queue: &str, count: u8) {
    let at = broker.channel();
    for number in 0..count {
        broker.publish(at, 1, "", queue, &[number; BODY_LEN]);
    }
}

/// A client that consumes from these queues and does not read, with room for about five messages.
fn stalled_consumer(broker: &mut Broker, queues: &[&str]) -> usize {
    broker.limits.unread_bytes_max = 5 * BODY_LEN;
    let at = broker.channel();
    for queue in queues {
        broker.call(at, 1, &declare(queue));
        broker.call(at, 1, &consume(queue, queue, false));
    }
    broker.clients[at].is_not_reading = true;
    for queue in queues {
        fill(broker, queue, 100);
    }
    assert!(broker.clients[at].core.session().output().len() < 7 * BODY_LEN);
    at
}

/// Lets the client read. Returns the messages that it gets.
fn read(broker: &mut Broker, at: usize) -> Vec<(Method, Bytes)> {
    broker.clients[at].is_not_reading = false;
    broker.run();
    while broker.clients[at].core.has_unfinished_work() {
        broker.run();
    }
    let content = |received| match received {
        Received::Content(_, method, _, body) => Some((method, body)),
        _ => None,
    };
    broker.clients[at]
        .received
        .drain(..)
        .filter_map(content)
        .collect()
}

/// A client that has received `thousands` times 1,000 messages from the queue `q`, and has
/// acknowledged none.
fn with_unacked(broker: &mut Broker, thousands: usize) -> usize {
    let at = broker.channel();
    let publisher = broker.channel();
    broker.call(at, 1, &declare("q"));
    broker.call(at, 1, &consume("q", "", false));
    broker.clients[at].discards = true;
    let messages = publishes(1_000, "q", 1);
    for _ in 0..thousands {
        broker.feed(publisher, &messages);
    }
    broker.clients[at].discards = false;
    at
}

fn ack_all() -> Method {
    Method::BasicAck {
        delivery_tag: 0,
        multiple: true,
    }
}

fn unsettled_bytes(broker: &Broker, at: usize) -> usize {
    broker.clients[at].core.client.session.unsettled_bytes()
}

/// Passes input to a client's connection, and returns the processing cost that the session counted
/// for that turn.
fn work_of(broker: &mut Broker, at: usize, mut input: BytesMut) -> u32 {
    let core = &mut broker.clients[at].core;
    let len = input.len();
    core.begin_turn(broker.now_ms);
    core.process_input(&mut input, len);
    let work = core.client.session.turn_work_steps();
    broker.run();
    work
}

fn close_text(methods: &[Method]) -> Option<String> {
    methods.iter().find_map(|method| match method {
        Method::ChannelClose { reply_text, .. } | Method::ConnectionClose { reply_text, .. } => {
            Some(reply_text.to_string())
        }
        _ => None,
    })
}

#[test]
fn unread_deliveries_wait_in_their_queues_and_arrive_once_in_order() {
    let mut broker = Broker::new();
    let at = stalled_consumer(&mut broker, &["a", "b"]);
    let mut next = [0, 0];
    for (method, body) in read(&mut broker, at) {
        let Method::BasicDeliver {
            consumer_tag,
            redelivered: false,
            ..
        } = method
        else {
            panic!("{method:?}");
        };
        let expected = &mut next[usize::from(consumer_tag == "b")];
        assert_eq!(body[0], *expected);
        *expected += 1;
        assert!(
            next[0].abs_diff(next[1]) <= 10,
            "the queues take turns: {next:?}"
        );
    }
    assert_eq!(next, [100, 100]);
}

#[test]
fn skipped_deliveries_of_a_cancelled_consumer_are_requeued() {
    let mut broker = Broker::new();
    let at = stalled_consumer(&mut broker, &["q"]);
    broker.send(
        at,
        1,
        &Method::BasicCancel {
            consumer_tag: short("q"),
            no_wait: false,
        },
    );
    let received = read(&mut broker, at).len() as u64;
    let stats = broker.stats("q");
    assert_eq!(
        (stats.unacked_count, stats.ready_count),
        (received, 100 - received)
    );
}

#[test]
fn gets_on_many_channels_wait_until_the_client_reads() {
    let mut broker = Broker::new();
    broker.limits.output_bytes_max = BODY_LEN;
    let at = broker.channel();
    broker.call(at, 1, &declare("q"));
    fill(&mut broker, "q", 200);
    let mut gets = BytesMut::new();
    for channel in 2..102 {
        broker.call(at, channel, &Method::ChannelOpen {});
        for _ in 0..2 {
            put_method(
                &mut gets,
                channel,
                &Method::BasicGet {
                    queue: short("q"),
                    no_ack: false,
                },
            );
        }
    }
    broker.clients[at].is_not_reading = true;
    broker.bytes(at, &gets);
    assert_eq!(
        broker.stats("q").unacked_count,
        REQUESTS_IN_FLIGHT_MAX as u64
    );
    assert_eq!(read(&mut broker, at).len(), 200);
}

#[test]
fn requests_with_large_arguments_go_one_at_a_time() {
    let mut broker = Broker::new();
    let at = broker.channel();
    broker.send(at, 1, &declare("q"));
    broker.send(at, 2, &Method::ChannelOpen {});
    let mut request = consume("q", "t", false);
    if let Method::BasicConsume { arguments, .. } = &mut request {
        arguments.insert("a", Value::LongStr(vec![0; 100_000].into()));
    }
    broker.wire.is_full = true;
    for channel in [1, 2] {
        broker.send(at, channel, &request);
    }
    assert_eq!(broker.clients[at].core.describe().unapplied_commands, 1);
    broker.wire.is_full = false;
    broker.tick(20);
    assert_eq!(broker.stats("q").consumer_count, 2);
}

#[test]
fn the_connection_with_too_many_consumers_is_closed() {
    let mut broker = Broker::new();
    broker.limits.connection_state_budget = NodeMemory::new(1 << 20);
    let greedy = broker.channel();
    let modest = broker.channel();
    broker.call(greedy, 1, &declare("q"));
    let text =
        (0..1_000).find_map(|_| close_text(&broker.call(greedy, 1, &consume("q", "", false))));
    assert!(
        text.expect("it is closed")
            .contains("limits.client_memory_max")
    );
    assert_eq!(
        close_text(&broker.call(modest, 1, &consume("q", "", false))),
        None
    );
}

#[test]
fn the_connection_with_too_many_unsettled_deliveries_is_closed() {
    let mut broker = Broker::new();
    broker.limits.connection_state_budget = NodeMemory::new(256 << 10);
    let at = with_unacked(&mut broker, 10);
    assert_eq!(broker.clients[at].core.describe().state, "closing");
    assert_eq!(unsettled_bytes(&broker, at), 0);
}

#[test]
fn a_small_node_has_room_for_a_million_unsettled_deliveries() {
    let mut broker = Broker::new();
    // 77 MiB is the default for this memory limit on a machine with 512 MiB.
    broker.limits.connection_state_budget = NodeMemory::new(77 << 20);
    let at = with_unacked(&mut broker, 1_000);
    assert_eq!(broker.stats("q").unacked_count, 1_000_000);
    assert!(unsettled_bytes(&broker, at) >= 32_000_000);
    assert_eq!(broker.call(at, 1, &ack_all()), []);
    assert!(unsettled_bytes(&broker, at) < 1 << 20);
}

#[test]
fn uncommitted_settlements_are_counted() {
    let mut broker = Broker::new();
    let at = with_unacked(&mut broker, 1);
    broker.call(at, 1, &Method::TxSelect {});
    let before = unsettled_bytes(&broker, at);
    for end in [Method::TxRollback {}, Method::TxCommit {}] {
        broker.call(at, 1, &ack_all());
        assert!(unsettled_bytes(&broker, at) >= before + 32_000);
        broker.call(at, 1, &end);
        assert_eq!(unsettled_bytes(&broker, at), before);
    }
    // An unknown delivery tag closes the channel.
    assert!(close_text(&broker.call(at, 1, &ack(1))).is_some());
    assert_eq!(unsettled_bytes(&broker, at), 0);
}

#[test]
fn methods_that_visit_deliveries_or_consumers_count_as_work() {
    let mut broker = Broker::new();
    let at = with_unacked(&mut broker, 1);
    broker.call(at, 1, &Method::TxSelect {});
    let mut work = |method: Method| {
        let mut input = BytesMut::new();
        put_method(&mut input, 1, &method);
        work_of(&mut broker, at, input)
    };
    assert_eq!(work(Method::TxRollback {}), 0);
    work(ack_all());
    assert_eq!(work(Method::TxRollback {}), 1_000);
    let qos = Method::BasicQos {
        prefetch_size: 0,
        prefetch_count: 2_000,
        global: true,
    };
    assert!(work(qos) > 1_000);
    assert_eq!(work(ack_all()), 1_000 / 16);
}

#[test]
fn only_reachable_exchanges_are_searched_for_uncacheable_routes_and_only_once() {
    let mut broker = Broker::new();
    let at = broker.channel();
    // amq.fanout is bound to a queue and to the exchange `inner`. `inner` is bound back to
    // amq.fanout, and has amq.headers as its alternate exchange.
    broker.call(at, 1, &declare("q"));
    broker.call(at, 1, &bind_to_fanout("q"));
    let mut arguments = Table::new();
    arguments.insert(
        "alternate-exchange",
        Value::LongStr(Bytes::from_static(b"amq.headers")),
    );
    let inner = Method::ExchangeDeclare {
        exchange: short("inner"),
        kind: short("direct"),
        passive: false,
        durable: true,
        auto_delete: false,
        internal: false,
        no_wait: false,
        arguments,
    };
    assert_eq!(broker.call(at, 1, &inner), [Method::ExchangeDeclareOk {}]);
    for (source, destination) in [("amq.fanout", "inner"), ("inner", "amq.fanout")] {
        let bind = Method::ExchangeBind {
            destination: short(destination),
            source: short(source),
            routing_key: short("other"),
            no_wait: false,
            arguments: Table::new(),
        };
        assert_eq!(broker.call(at, 1, &bind), [Method::ExchangeBindOk {}]);
    }
    let mut work = |exchange: &str| {
        let mut input = BytesMut::new();
        put_publish(
            &mut input,
            1,
            exchange,
            "key",
            false,
            &Properties::default(),
            b"1",
        );
        work_of(&mut broker, at, input)
    };
    let first = work("amq.fanout");
    let second = work("amq.fanout");
    assert_eq!(first - second, 3, "two bindings and an alternate exchange");
    assert!(second > 1, "the message is routed again");
    work("amq.direct");
    assert_eq!(work("amq.direct"), 0, "the route is cached");
}

#[test]
fn the_connection_that_declares_most_is_refused_first() {
    let mut broker = Broker::new();
    broker.limits.topology_bytes_max = 1 << 20;
    let greedy = broker.channel();
    let modest = broker.channel();
    let refused = (0..1_000).find_map(|count| {
        let text = close_text(&broker.call(greedy, 1, &declare(&count.to_string())))?;
        Some((count, text))
    });
    let (count, text) = refused.expect("it is refused");
    assert!(
        count > HEAVY_DECLARER_THRESHOLD && text.contains("limits.client_memory_max"),
        "{count}: {text}"
    );
    assert_eq!(
        close_text(&broker.call(modest, 1, &declare(&count.to_string()))),
        None
    );
    for number in 0..=count {
        let queue = short(&number.to_string());
        broker.call(
            modest,
            1,
            &Method::QueueDelete {
                queue,
                if_unused: false,
                if_empty: false,
                no_wait: false,
            },
        );
    }
    assert_eq!(broker.view.catalog().topology_memory("/").total_bytes, 0);
}

#[test]
fn a_refused_client_stays_unauthenticated_while_its_connection_closes() {
    let mut broker = Broker::new();
    let at = broker.connect();
    broker.bytes(at, &frame::PROTOCOL_HEADER);
    assert!(close_text(&broker.call(at, 0, &start_ok("PLAIN", b"\0guest\0wrong"))).is_some());
    assert!(!broker.clients[at].core.session().has_logged_in());
}

#[test]
fn a_client_that_does_not_read_is_only_disconnected_if_the_node_needs_the_memory() {
    for (node_max, is_disconnected) in [(1 << 20, false), (150_000, true)] {
        let mut broker = Broker::new();
        broker.limits.output_budget = NodeMemory::new(node_max);
        let at = broker.channel();
        broker.call(at, 1, &declare("q"));
        broker.call(at, 1, &consume("q", "", false));
        broker.clients[at].is_not_reading = true;
        fill(&mut broker, "q", 200);
        broker.tick(UNREAD_OUTPUT_TIMEOUT_MS - 1);
        assert_ne!(
            broker.clients[at].core.session().phase(),
            Phase::Disconnected
        );
        broker.tick(1);
        assert_eq!(
            broker.stats("q").ready_count,
            if is_disconnected { 200 } else { 0 }
        );
    }
}

#[test]
fn a_close_does_not_overtake_publishes_that_wait_for_a_fan_out() {
    let mut broker = Broker::new();
    broker.limits.unapplied_bytes_max = 5 * BODY_LEN;
    let at = broker.channel();
    for queue in ["a", "b"] {
        broker.call(at, 1, &declare(queue));
        broker.call(at, 1, &bind_to_fanout(queue));
    }
    let mut input = BytesMut::new();
    for _ in 0..50 {
        put_publish(
            &mut input,
            1,
            "amq.fanout",
            "",
            false,
            &Properties::default(),
            &[0; BODY_LEN],
        );
    }
    put_method(
        &mut input,
        0,
        &Method::ConnectionClose {
            reply_code: 200,
            reply_text: short(""),
            class_id: 0,
            method_id: 0,
        },
    );
    broker.feed(at, &input);
    assert_eq!(broker.clients[at].methods(), [Method::ConnectionCloseOk {}]);
    assert_eq!(
        (broker.stats("a").ready_count, broker.stats("b").ready_count),
        (50, 50)
    );
}

/// Handles a client's input until the broker is idle. Batches for the queue named `down` are lost.
/// Checks that the session's unapplied bytes stay near the size of five messages, and that queues
/// deliver at most five messages at once.
fn feed_within_limit(broker: &mut Broker, at: usize, mut input: BytesMut, down: Option<&str>) {
    let down = down.map(|name| broker.view.queue("/", name).expect("it is declared").group);
    let read = input.len();
    broker.clients[at].core.begin_turn(broker.now_ms);
    broker.clients[at].core.process_input(&mut input, read);
    while broker.turn() {
        let unapplied = broker.clients[at].core.describe().unapplied_bytes;
        assert!(unapplied < 8_000, "{unapplied}");
        broker
            .wire
            .batches
            .retain(|(group, _)| Some(*group) != down.map(GroupId::get));
        let mut messages = 0;
        broker.deliver(|events| {
            messages += events.deliveries.len();
            true
        });
        assert!(messages <= 5, "{messages}");
    }
}

fn bind(queue: &str, exchange: &str, key: &str) -> Method {
    Method::QueueBind {
        queue: short(queue),
        exchange: short(exchange),
        routing_key: short(key),
        no_wait: false,
        arguments: Table::new(),
    }
}

/// A client with room for five unapplied messages, and an exchange `news` with a history of 20.
fn with_history() -> (Broker, usize) {
    let mut broker = Broker::new();
    broker.limits.unapplied_bytes_max = 5 * BODY_LEN;
    let at = broker.channel();
    let news = Method::ExchangeDeclare {
        exchange: short("news"),
        kind: short("x-recent-history"),
        passive: false,
        durable: true,
        auto_delete: false,
        internal: false,
        no_wait: false,
        arguments: Table::new(),
    };
    broker.call(at, 1, &news);
    for number in 0..20 {
        broker.publish(at, 1, "news", "", &[number; BODY_LEN]);
    }
    (broker, at)
}

#[test]
fn histories_are_copied_a_few_messages_at_a_time() {
    let (mut broker, at) = with_history();
    broker.call(at, 2, &Method::ChannelOpen {});
    broker.call(at, 1, &declare("alone"));
    for queue in ["a", "b", "c"] {
        broker.call(at, 1, &declare(queue));
        broker.call(at, 1, &bind_to_fanout(queue));
    }
    let to_exchange = Method::ExchangeBind {
        destination: short("amq.fanout"),
        source: short("news"),
        routing_key: short(""),
        no_wait: false,
        arguments: Table::new(),
    };
    let mut input = BytesMut::new();
    put_method(&mut input, 1, &bind("alone", "news", ""));
    put_method(&mut input, 2, &to_exchange);
    feed_within_limit(&mut broker, at, input, None);
    let answers = broker.clients[at].methods();
    assert!(
        answers.contains(&Method::QueueBindOk {}) && answers.contains(&Method::ExchangeBindOk {})
    );
    for queue in ["alone", "a", "b", "c"] {
        assert_eq!(broker.stats(queue).ready_count, 20, "{queue}");
    }
}

#[test]
fn a_bind_to_a_history_is_answered_even_if_its_queue_makes_no_room() {
    let (mut broker, at) = with_history();
    broker.call(at, 1, &declare("q"));
    let mut input = BytesMut::new();
    put_method(&mut input, 1, &bind("q", "news", ""));
    feed_within_limit(&mut broker, at, input, Some("q"));
    assert!(broker.clients[at].methods().is_empty());
    let timeout_ms = broker.limits.publish_timeout_ms;
    broker.tick(timeout_ms);
    assert_eq!(broker.clients[at].methods(), [Method::QueueBindOk {}]);
    assert!(broker.stats("q").ready_count < 20);
}

fn one_message(key: &str) -> BytesMut {
    let mut input = BytesMut::new();
    put_publish(
        &mut input,
        1,
        "",
        key,
        false,
        &Properties::default(),
        &[0; BODY_LEN],
    );
    input
}

#[test]
fn the_firehose_sends_a_large_message_to_a_few_queues_at_a_time() {
    let mut broker = Broker::new();
    broker.limits.unapplied_bytes_max = 5 * BODY_LEN;
    broker.limits.traced_vhosts.set_traced("/".into(), true);
    let at = broker.channel();
    let queues: Vec<String> = (0..10).map(|number| format!("q{number}")).collect();
    for queue in &queues {
        broker.call(at, 1, &declare(queue));
        broker.call(at, 1, &bind(queue, "amq.rabbitmq.trace", "#"));
    }
    feed_within_limit(&mut broker, at, one_message("nowhere"), None);
    assert!(
        queues
            .iter()
            .all(|queue| broker.stats(queue).ready_count == 1)
    );
}

#[test]
fn the_firehose_leaves_out_deliveries_while_its_queues_are_far_behind() {
    let mut broker = Broker::new();
    broker.limits.unapplied_bytes_max = 5 * BODY_LEN;
    broker.limits.unread_bytes_max = 20 * BODY_LEN;
    broker.limits.traced_vhosts.set_traced("/".into(), true);
    let publisher = broker.channel();
    let consumer = broker.channel();
    broker.call(consumer, 1, &declare("q"));
    broker.call(consumer, 1, &declare("trace"));
    broker.call(
        consumer,
        1,
        &bind("trace", "amq.rabbitmq.trace", "deliver.#"),
    );
    broker.call(consumer, 1, &consume("q", "c", true));
    for _ in 0..50 {
        feed_within_limit(&mut broker, publisher, one_message("q"), Some("trace"));
    }
    assert_eq!(broker.clients[consumer].methods().len(), 50);
    broker.tick(2_000);
    let traced = broker.stats("trace").ready_count;
    assert!((10..30).contains(&traced), "{traced}");
}

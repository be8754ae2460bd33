use bytes::BytesMut;
use clap::Parser;
use proptest::prelude::*;
use warren_codec::amqp091::frame::{self, FRAME_MIN_SIZE};
use warren_codec::amqp091::{Method, Properties, content};

use super::{
    latency::LatencyHistogram,
    meter::{Counter, Totals},
    options::Options,
    rate_limiter::RateLimiter,
    report::{MeasuredInterval, Rate, format_thousands, format_us_as_ms},
    template::{PublishTemplate, body_filler, read_prefix_if_intact, read_timestamp},
    uri::Uri,
    window::{ConfirmWindow, UnknownTag},
};

fn options(line: &str) -> Options {
    try_options(line).expect("the line is right")
}

fn try_options(line: &str) -> Result<Options, String> {
    let words = std::iter::once("warren-perf").chain(line.split_ascii_whitespace());
    let options = Options::try_parse_from(words).map_err(|error| error.to_string())?;
    options.validate().map_err(|error| error.to_string())
}

#[test]
fn uris() {
    let check = |text: &str, expected: [&str; 4]| {
        let uri: Uri = text.parse().expect(text);
        assert_eq!(
            [&*uri.user, &*uri.password, &*uri.address(), &*uri.vhost],
            expected,
            "{text}"
        );
    };
    check("amqp://h", ["guest", "guest", "h:5672", "/"]);
    check("amqp://h/", ["guest", "guest", "h:5672", ""]);
    check("amqp://h:1/%2f", ["guest", "guest", "h:1", "/"]);
    check("amqp://u:p@h:1/a%2Fb", ["u", "p", "h:1", "a/b"]);
    check(
        "amqp://u:p%40:@[::1]:65535/v",
        ["u", "p@:", "[::1]:65535", "v"],
    );
    check("amqp://u@[::1]", ["u", "guest", "[::1]:5672", "/"]);
    check(
        "AMqp://@%68:1/a@b?x=%&y#z",
        ["guest", "guest", "h:1", "a@b"],
    );
    check("amqp://h:1/a@b#c", ["guest", "guest", "h:1", "a@b"]);
    for bad in [
        "h",
        "amqp://",
        "amqp://h:x",
        "amqp://h:65536",
        "amqp://h/%2",
        "amqp://h/%zz",
        "amqp://h/%ff",
        "amqp://[::1",
        "amqp://[::1]1",
    ] {
        assert!(bad.parse::<Uri>().is_err(), "{bad}");
    }
    assert!(!format!("{:?}", "amqp://u:secret@h".parse::<Uri>()).contains("secret"));
}

#[test]
fn modes_and_counts_agree() {
    let drain = options("--drain");
    assert_eq!((drain.publishers, drain.consumers), (0, 1));
    let publish = options("--publish-only --publishers 3");
    assert_eq!((publish.publishers, publish.consumers), (3, 0));
    assert_eq!(options("--prefetch 10").ack_every, 10);
    assert_eq!(options("--prefetch 0").ack_every, 100);
    let mqtt = options("--uri mqtt://h --qos 0 --queues 2 --consumers 6");
    assert_eq!(
        (
            mqtt.is_mqtt(),
            mqtt.uri[0].port,
            mqtt.confirm,
            mqtt.copies_per_message()
        ),
        (true, 1883, 0, 3)
    );
    for bad in [
        "--drain --publish-only",
        "--drain --messages 1",
        "--messages 1 --seconds 2",
        "--messages 1 --publishers 0",
        "--publishers 0 --consumers 0",
        "--queues 0",
        "--seconds 0",
        "--seconds inf",
        "--rate 0",
        "--rate nan",
        "--fanout --topic-bindings 3",
        "--calls",
        "--calls --delete --queues 3",
        "--durable --transient",
        "--protocol amqp10 --drain --get",
        "--protocol amqp10 --check --rate 1 --size 70000",
        "--protocol amqp10 --size 20000000",
        "--check",
        "--check --rate 1 --confirm 0",
        "--check --rate 1 --size 15",
        "--check --rate 1 --queues 2",
        "--check --rate 1 --queue-type stream",
        "--check --rate 1 --fault name cause",
        "--fault name cause repair",
        "--protocol mqtt5",
        "--fleet 5",
        "--uri mqtt://h --uri amqp://h",
        "--uri mqtt://h --protocol amqp10",
        "--uri mqtt://h --fanout",
        "--uri mqtt://h --qos 3",
        "--uri mqtt://h --confirm 0",
        "--uri mqtt://h --queues 2 --consumers 3",
        "--uri mqtt://h --ahead 5 --size 1",
        "--uri mqtt://h --check --rate 1 --qos 0",
        "--uri mqtt://h --check --rate 1 --consumers 2",
    ] {
        assert!(try_options(bad).is_err(), "{bad}");
    }
}

#[test]
fn every_queue_and_every_message_has_a_publisher() {
    for publishers in 1..7 {
        for queues in 1..7 {
            let options = options(&format!("--publishers {publishers} --queues {queues}"));
            let mut used: Vec<u32> = (0..publishers)
                .flat_map(|index| options.queues_for_connection(index, publishers))
                .collect();
            assert_eq!(used.len() as u32, publishers.max(queues));
            used.sort_unstable();
            used.dedup();
            assert_eq!(used.len() as u32, queues);
            let sum: u64 = (0..publishers)
                .map(|index| options.publisher_share(100, index))
                .sum();
            assert_eq!(sum, 100);
        }
    }
}

#[test]
fn window_counts_singles_and_multiples() {
    let mut window = ConfirmWindow::new(5);
    let mut stamps = Vec::new();
    let mut settle = |window: &mut ConfirmWindow, tag, multiple| {
        window.settle(tag, multiple, |stamp| stamps.push(stamp))
    };
    assert_eq!(window.free_capacity(), 5);
    assert_eq!(settle(&mut window, 1, false), Err(UnknownTag));
    window.on_sent(2, 10);
    window.on_sent(3, 20);
    assert_eq!((window.free_capacity(), window.unconfirmed_count()), (0, 5));
    assert_eq!(settle(&mut window, 4, false), Ok(1));
    assert_eq!(settle(&mut window, 4, false), Ok(0));
    assert_eq!(window.free_capacity(), 1);
    assert_eq!(settle(&mut window, 2, true), Ok(2));
    assert_eq!(settle(&mut window, 1, true), Ok(0));
    assert_eq!(settle(&mut window, 6, true), Err(UnknownTag));
    assert_eq!(settle(&mut window, 0, false), Err(UnknownTag));
    assert_eq!(settle(&mut window, 0, true), Ok(2));
    assert_eq!((window.free_capacity(), window.unconfirmed_count()), (5, 0));
    assert_eq!(settle(&mut window, 0, true), Ok(0));
    assert_eq!(stamps, [20, 10, 10, 20, 20]);
}

#[test]
fn window_stops_at_a_message_that_is_never_confirmed() {
    let mut window_of_two = ConfirmWindow::new(2);
    window_of_two.on_sent(1, 1);
    let mut tag = 1;
    while window_of_two.free_capacity() > 0 {
        window_of_two.on_sent(1, 1);
        tag += 1;
        assert_eq!(window_of_two.settle(tag, false, |_| ()), Ok(1));
        assert!(tag < 10_000);
    }
    assert_eq!(window_of_two.settle(1, false, |_| ()), Ok(1));
    assert_eq!(window_of_two.free_capacity(), 2);
}

proptest! {
    /// Checks the window of unconfirmed messages against a simple model: a set of their tags.
    #[test]
    fn window_agrees_with_a_set(steps in prop::collection::vec((0..3u8, 0..40u64), 1..200)) {
        let mut window = ConfirmWindow::new(20);
        let mut open = std::collections::BTreeSet::new();
        let mut sent = 0;
        for (kind, number) in steps {
            if kind == 0 {
                let count = (number as usize % 5).min(window.free_capacity());
                window.on_sent(count, 7);
                open.extend(sent + 1..=sent + count as u64);
                sent += count as u64;
            } else {
                let tag = sent.saturating_sub(number).max(1);
                let multiple = kind == 2;
                let settled = window.settle(tag, multiple, |stamp| assert_eq!(stamp, 7));
                if tag > sent {
                    prop_assert_eq!(settled, Err(UnknownTag));
                } else {
                    let before = open.len();
                    open.retain(|&other| if multiple { other > tag } else { other != tag });
                    prop_assert_eq!(settled, Ok((before - open.len()) as u64));
                }
            }
            prop_assert_eq!(window.unconfirmed_count(), open.len());
        }
    }

    #[test]
    fn pace_keeps_its_rate(rate in 1.0..100_000.0f64, steps in prop::collection::vec(1..50_000_000u64, 1..100)) {
        let mut pace = RateLimiter::new(rate, 0);
        let mut now = 0;
        let mut sent = 0;
        for step in steps {
            now += step;
            let due = pace.due_count(now);
            pace.on_sent(due);
            sent += due;
            prop_assert!((sent as f64 - (now as f64 * rate / 1e9 + 1.0)).abs() <= 1.0);
            prop_assert!(pace.next_due_ns() + 1 >= now);
            prop_assert_eq!(pace.due_count(now), 0);
        }
    }
}

#[test]
fn pace_does_not_make_up_for_a_long_pause() {
    let mut pace = RateLimiter::new(1000.0, 0);
    let due = pace.due_count(3600 * 1_000_000_000);
    assert!((1000..=1002).contains(&due), "{due}");
}

#[test]
fn templates_are_publishes() {
    for size in [0, 1, 15, 16, 17, 1024, 3 * 4096] {
        let options = options(&format!("--persistent --fanout --size {size}"));
        let mut bytes = BytesMut::from("before");
        let len = PublishTemplate::for_amqp091(&options, "a.key".into(), FRAME_MIN_SIZE)
            .append_copy(&mut bytes, 77, 3)
            .len();
        assert_eq!(bytes.split_to(bytes.len() - len), "before");
        let frames: Vec<_> =
            std::iter::from_fn(|| frame::decode(&mut bytes, FRAME_MIN_SIZE).expect("well formed"))
                .collect();
        assert!(bytes.is_empty());
        assert_eq!(
            Method::decode(&frames[0].payload),
            Ok(Method::BasicPublish {
                exchange: "perf-fanout".into(),
                routing_key: "a.key".into(),
                mandatory: false,
                immediate: false
            })
        );
        let header = content::Header::decode(&frames[1].payload).expect("a header");
        assert_eq!(header.body_size, size as u64);
        let properties = Properties::decode(&header.properties).expect("properties");
        assert_eq!(properties.delivery_mode, Some(2));
        let body: Vec<u8> = frames[2..]
            .iter()
            .flat_map(|frame| &frame.payload)
            .copied()
            .collect();
        assert_eq!(body.len(), size);
        if size >= 16 {
            assert_eq!(read_timestamp(&body), Some(77));
            assert_eq!(
                read_prefix_if_intact(&body, &body_filler(size)),
                Some((77, 3))
            );
            assert_eq!(read_prefix_if_intact(&body, &body_filler(size + 1)), None);
        } else {
            assert_eq!(read_timestamp(&body), None);
        }
    }
}

#[test]
fn latencies_are_microseconds() {
    let mut latencies = LatencyHistogram::default();
    latencies.record_since_ns = 0;
    assert_eq!(latencies.summary(), None);
    for ns in 1..=1000 {
        latencies.record(0, ns * 1000);
    }
    latencies.record(0, 0);
    latencies.record(0, u64::MAX);
    let mut sum = LatencyHistogram::default();
    sum.merge(&latencies);
    let summary = sum.summary().expect("there are some");
    assert_eq!((summary.count, summary.min, summary.p50), (1002, 1, 500));
    assert!(summary.max >= 24 * 3600 * 999_000);
}

#[test]
fn rates_are_over_the_span_or_up_to_the_last() {
    let at = |count, last_increment_at_ns| Totals {
        consumed: Counter {
            count,
            last_increment_at_ns,
        },
        ..Totals::default()
    };
    let mut span = MeasuredInterval {
        start_ns: 1_000_000_000,
        end_ns: 5_000_000_000,
        start_totals: at(10, 1),
        end_totals: at(110, 3_000_000_000),
        ends_at_last_message: false,
    };
    let rate = |span: &MeasuredInterval| span.rate(|totals| totals.consumed);
    let count = 100;
    let seconds = 4.0;
    assert_eq!(
        rate(&span),
        Rate {
            count,
            seconds,
            per_s: 25.0
        }
    );
    span.ends_at_last_message = true;
    assert_eq!(rate(&span).per_s, 50.0);
    // An interval without messages has a rate of zero.
    span.start_totals = at(0, 0);
    span.end_totals = at(0, 0);
    assert_eq!(rate(&span), Rate::default());
}

#[test]
fn numbers_for_people() {
    assert_eq!(
        [0, 999, 1000, 1_234_567].map(format_thousands),
        ["0", "999", "1,000", "1,234,567"]
    );
    assert_eq!(
        [5, 1234, 12_345, 123_456].map(format_us_as_ms),
        ["0.01", "1.23", "12.3", "123"]
    );
}

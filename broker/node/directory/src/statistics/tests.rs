//! Tests that the totals track the actors' reports.

use std::sync::Arc;

use warren_cluster::group::{Role, Status};
use warren_machines::client::ChannelId;
use warren_machines::metadata::{
    Arguments, EffectivePolicies, Kind, NodeIncarnation, Placement, Purpose, Queue,
};
use warren_model::types::table::PackedTable;
use warren_proto::record::SessionId;

use super::session::ChannelReport;
use super::*;

const SESSION: SessionId = SessionId {
    node: 1,
    incarnation: 1,
    id: 7,
};

const ADDRESS: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 5));

/// Each channel has a number, an opening, and its publishes since the last report.
fn report(vhost: &str, channels: &[(u16, u32, u64)]) -> SessionReport {
    let mut report = SessionReport {
        protocol: "amqp091",
        user: "u".into(),
        vhost: vhost.into(),
        traffic: Traffic {
            recv_oct: 900,
            ..Traffic::default()
        },
        send_pend: 30,
        logins: Logins {
            failed: 0,
            succeeded: 1,
        },
        ..SessionReport::default()
    };
    report.exchanges.entry("x".into()).or_default().publish_in = 1;
    for &(number, opening, publish) in channels {
        let messages = Messages {
            publish,
            ack: 1,
            ..Messages::default()
        };
        let gauges = ClientGauges {
            channels: 1,
            consumers: 2,
            ..ClientGauges::default()
        };
        let id = ChannelId { number, opening };
        report.tally.messages.add(&messages);
        report.channels.push(ChannelReport {
            id,
            gauges,
            messages,
            items: Items::default(),
        });
    }
    report
}

/// Runs a query through a JSON round trip, as another node would.
fn asked<T: serde::de::DeserializeOwned>(statistics: &Statistics, kind: RowKind) -> Vec<T> {
    let kind = serde_json::from_value(serde_json::json!(kind)).expect("the same question");
    let rows = statistics.rows(&kind, Spans::default());
    rows.iter()
        .map(|row| serde_json::from_str(row).expect("a row"))
        .collect()
}

#[test]
fn totals_are_those_of_all_connections_and_outlive_them() {
    let statistics = Statistics::default();
    statistics.connection_opened(SESSION, ADDRESS);
    let node = || asked::<Sums>(&statistics, RowKind::Node).remove(0);
    assert_eq!(node().clients, ClientGauges::default());
    statistics.report(SESSION, report("v", &[(1, 1, 3), (2, 2, 4)]));
    statistics.report(SESSION, report("v", &[(1, 1, 2), (2, 2, 0)]));
    let Sums {
        messages, clients, ..
    } = node();
    assert_eq!((messages.now.publish, messages.now.ack), (9, 4));
    assert_eq!(
        (
            clients.connections,
            clients.channels,
            clients.consumers,
            clients.send_pend
        ),
        (1, 2, 4, 30)
    );
    let (vhost, sums): (String, Sums) = asked(&statistics, RowKind::Vhosts).remove(0);
    assert_eq!((vhost.as_str(), sums.traffic.now.recv_oct), ("v", 900));
    let exchanges = |name: &str| -> Vec<([String; 2], Reading<ExchangeMessages>)> {
        asked(
            &statistics,
            RowKind::Exchanges {
                vhost: Some("v".to_owned()),
                name: Some(name.to_owned()),
            },
        )
    };
    assert_eq!(exchanges("x")[0].1.now.publish_in, 2);
    assert!(exchanges("y").is_empty());
    assert_eq!(
        statistics
            .channel(SESSION.id, 1, Spans::default())
            .expect("it is open")
            .0
            .now
            .publish,
        5
    );
    let (source, logins): (LoginSource, Logins) = asked(&statistics, RowKind::Logins).remove(0);
    assert_eq!((source.address.as_str(), logins.succeeded), ("10.0.0.5", 2));
    statistics.connection_closed(SESSION);
    let now = node();
    assert_eq!(now.clients, ClientGauges::default());
    assert_eq!(now.messages.now.publish, 9);
    assert_eq!(
        (
            now.churn.now.connection_created,
            now.churn.now.connection_closed
        ),
        (1, 1)
    );
}

#[test]
fn rates_come_with_the_next_sample_and_fade_with_the_one_after() {
    let statistics = Statistics::default();
    statistics.connection_opened(SESSION, ADDRESS);
    let catalog = View::new().catalog();
    let sample = |tick| {
        let clock = Clock {
            tick,
            interval_ms: 5_000,
        };
        statistics.sample(clock, Host::default(), &catalog);
        let rates = statistics.node(Spans::default()).messages.rates;
        rates.first().copied().unwrap_or_default()
    };
    assert_eq!(sample(1_000), 0.0);
    statistics.report(SESSION, report("v", &[(1, 1, 50)]));
    assert_eq!(sample(1_001), 10.0);
    assert_eq!(sample(1_002), 0.0);
    // The vhost does not exist in the metadata, so sampling has dropped it.
    assert!(statistics.vhosts(Spans::default()).is_empty());
}

fn queue(group: u64, vhost: &str) -> Arc<Queue> {
    Arc::new(Queue {
        group,
        vhost: vhost.into(),
        name: "q".into(),
        kind: Kind::Quorum,
        durable: true,
        declared_durable: true,
        auto_delete: false,
        exclusive_owner: None,
        arguments: PackedTable::default(),
        policies: EffectivePolicies::default(),
        settings: Arguments::default(),
        configured: 0,
        placement: Placement::Transient {
            home: NodeIncarnation {
                node: 1,
                incarnation: 1,
            },
        },
        purpose: Purpose::default(),
        may_have_dead_letters: false,
        skipped_entries: Vec::new(),
    })
}

#[test]
fn a_queue_is_counted_only_by_its_leader() {
    let view = View::new();
    let statistics = Arc::new(Statistics::default());
    let one = queue(1, "v");
    let two = queue(2, "w");
    let of = |ready, publish| QueueReport {
        messages: Messages {
            publish,
            ..Messages::default()
        },
        lengths: Lengths {
            messages: ready,
            messages_ready: ready,
            messages_unacknowledged: 0,
        },
        gauges: QueueGauges {
            queues: 1,
            consumers: 1,
            ..QueueGauges::default()
        },
        raft: Some(Status {
            is_repairing: false,
            is_salvaged: false,
            role: Role::Leader,
            leader: Some(1),
            term: 2,
            last_index: 1,
            commit: 1,
            applied: 1,
            snapshot_index: 0,
            commit_latency: Duration::ZERO,
        }),
        ..QueueReport::default()
    };
    let mut first = Reporter::new(statistics.clone());
    let mut second = Reporter::new(statistics.clone());
    first.note(&one, 1, || of(5, 1_000));
    second.note(&two, 1, || of(7, 7));
    // This report is throttled.
    first.note(&one, 2, || of(6, 1_001));
    assert_eq!(first.next_check_ms(), Some(1_001));
    let node = |statistics: &Statistics| {
        let node = statistics.node(Spans::default());
        (
            node.lengths.now.messages,
            statistics.queue_sum().gauges.queues,
            statistics.queue_sum().gauges.consumers,
        )
    };
    assert_eq!(node(&statistics), (12, 2, 2));
    first.note(&one, 1_001, || of(6, 1_010));
    statistics.sample(
        Clock {
            tick: 9,
            interval_ms: 5_000,
        },
        Host::default(),
        &view.catalog(),
    );
    let rows = statistics.queue_metrics(&[1], Spans::default());
    assert_eq!(rows[0].messages.now.publish, 1_010);
    assert_eq!(
        rows[0].messages.rates[0], 2.0,
        "what came before it was led from here is no change"
    );
    first.step_down(1);
    assert_eq!(node(&statistics), (7, 1, 1));
    statistics.queue_deleted(&two);
    assert_eq!(node(&statistics), (0, 0, 0));
    assert_eq!(statistics.node(Spans::default()).churn.now.queue_deleted, 1);
}

#[test]
fn a_channel_is_idle_after_a_sample_interval_without_changes() {
    let statistics = Statistics::default();
    statistics.connection_opened(SESSION, ADDRESS);
    let start_ms = crate::clock::wall_ms();
    statistics.report(SESSION, report("v", &[(1, 1, 50)]));
    let catalog = View::new().catalog();
    let idle_since_ms = |now_ms: u64| {
        let clock = Clock {
            tick: now_ms / 5_000,
            interval_ms: 5_000,
        };
        statistics.sample(clock, Host::default(), &catalog);
        statistics
            .channel(SESSION.id, 1, Spans::default())
            .expect("it is open")
            .1
            .unwrap_or(0)
    };
    assert_eq!(idle_since_ms(start_ms), 0);
    assert!(idle_since_ms(start_ms + 60_000) >= start_ms);
}

#[test]
fn long_lists_have_fewer_samples_in_each_row() {
    let statistics = Statistics::default();
    statistics.connection_opened(SESSION, ADDRESS);
    statistics.sample(
        Clock::at(10_000_000, 5_000),
        Host::default(),
        &View::new().catalog(),
    );
    let spans = Spans {
        msg_rates: Span::new(2_500, 5),
        ..Spans::default()
    };
    let samples = |channels: u16| {
        let channels: Vec<(u16, u32, u64)> = (1..=channels).map(|number| (number, 1, 0)).collect();
        statistics.report(SESSION, report("v", &channels));
        statistics
            .channel(SESSION.id, 1, spans.for_rows(1 + channels.len()))
            .expect("it is open")
            .0
            .samples
            .len()
    };
    assert_eq!(samples(1), 501);
    assert_eq!(samples(1_999), 11);
}

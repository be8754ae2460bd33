//! Tests that the totals track the actors' reports.

use std::sync::Arc;

use warren_cluster::group::{Role, Status};
use warren_machines::client::ChannelId;
use warren_machines::metadata::{
    Arguments, EffectivePolicies, Kind, NodeIncarnation, Placement, Queue, QueuePurpose,
};
use warren_model::types::table::EncodedTable;
use warren_proto::record::SessionId;
use warren_proto::{GroupId, NodeId};

use super::session::ChannelReport;
use super::*;

const SESSION: SessionId = SessionId {
    node: NodeId(1),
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
        unsent_bytes: 30,
        logins: Logins {
            failed: 0,
            succeeded: 1,
        },
        ..SessionReport::default()
    };
    report.exchanges.entry("x".into()).or_default().publish_in = 1;
    for &(number, open_serial, publish) in channels {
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
        let id = ChannelId {
            number,
            open_serial,
        };
        report.counters.messages.add(&messages);
        report.channels.push(ChannelReport {
            id,
            gauges,
            messages,
            items: ItemizedCounts::default(),
        });
    }
    report
}

/// Runs a query through a JSON round trip, as another node would.
fn asked<T: serde::de::DeserializeOwned>(statistics: &Statistics, kind: RowKind) -> Vec<T> {
    let kind = serde_json::from_value(serde_json::json!(kind)).expect("the same question");
    let rows = statistics.json_rows(&kind, SampleRanges::default());
    rows.iter()
        .map(|row| serde_json::from_str(row).expect("a row"))
        .collect()
}

#[test]
fn totals_are_those_of_all_connections_and_outlive_them() {
    let statistics = Statistics::default();
    statistics.connection_opened(SESSION, ADDRESS);
    let node = || asked::<StatisticsTotals>(&statistics, RowKind::Node).remove(0);
    assert_eq!(node().clients, ClientGauges::default());
    statistics.add_session_report(SESSION, report("v", &[(1, 1, 3), (2, 2, 4)]));
    statistics.add_session_report(SESSION, report("v", &[(1, 1, 2), (2, 2, 0)]));
    let StatisticsTotals {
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
    let (vhost, sums): (String, StatisticsTotals) = asked(&statistics, RowKind::Vhosts).remove(0);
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
            .channel_metrics(SESSION.id, 1, SampleRanges::default())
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
        let clock = SampleTime {
            tick,
            first_tick: 0,
            interval_ms: 5_000,
        };
        statistics.take_sample(clock, Host::default(), &catalog);
        let rates = statistics
            .node_totals(SampleRanges::default())
            .messages
            .rates;
        rates.first().copied().unwrap_or_default()
    };
    assert_eq!(sample(1_000), 0.0);
    statistics.add_session_report(SESSION, report("v", &[(1, 1, 50)]));
    assert_eq!(sample(1_001), 10.0);
    assert_eq!(sample(1_002), 0.0);
    // The vhost does not exist in the metadata, so sampling has dropped it.
    assert!(statistics.vhost_totals(SampleRanges::default()).is_empty());
}

fn queue(group: GroupId, vhost: &str) -> Arc<Queue> {
    Arc::new(Queue {
        group,
        vhost: vhost.into(),
        name: "q".into(),
        kind: Kind::Quorum,
        durable: true,
        declared_durable: true,
        auto_delete: false,
        exclusive_owner: None,
        arguments: EncodedTable::default(),
        policies: EffectivePolicies::default(),
        settings: Arguments::default(),
        pause: None,
        settings_epoch: 0,
        placement: Placement::Transient {
            home: NodeIncarnation {
                node: NodeId(1),
                incarnation: 1,
            },
        },
        purpose: QueuePurpose::default(),
        may_have_dead_letters: false,
        skipped_entries: Vec::new(),
    })
}

#[test]
fn a_queue_is_counted_only_by_its_leader() {
    let view = View::new();
    let statistics = Arc::new(Statistics::default());
    let one = queue(GroupId(1), "v");
    let two = queue(GroupId(2), "w");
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
        raft_status: Some(Status {
            is_repairing: false,
            has_deferred_entries: false,
            is_salvaged: false,
            role: Role::Leader,
            leader: Some(NodeId(1)),
            term: 2,
            last_index: 1,
            commit_index: 1,
            applied_index: 1,
            snapshot_index: 0,
            commit_latency: Duration::ZERO,
        }),
        ..QueueReport::default()
    };
    let mut first = QueueReporter::new(statistics.clone());
    let mut second = QueueReporter::new(statistics.clone());
    first.report_if_due(&one, 1, || of(5, 1_000));
    second.report_if_due(&two, 1, || of(7, 7));
    // This report is throttled.
    first.report_if_due(&one, 2, || of(6, 1_001));
    assert_eq!(first.next_check_at_ms(), Some(1_001));
    let node = |statistics: &Statistics| {
        let node = statistics.node_totals(SampleRanges::default());
        (
            node.lengths.now.messages,
            statistics.queue_totals().gauges.queues,
            statistics.queue_totals().gauges.consumers,
        )
    };
    assert_eq!(node(&statistics), (12, 2, 2));
    first.report_if_due(&one, 1_001, || of(6, 1_010));
    statistics.take_sample(
        SampleTime {
            tick: 9,
            first_tick: 0,
            interval_ms: 5_000,
        },
        Host::default(),
        &view.catalog(),
    );
    let rows = statistics.queue_metrics(&[GroupId(1)], SampleRanges::default());
    assert_eq!(rows[0].messages.now.publish, 1_010);
    assert_eq!(
        rows[0].messages.rates[0], 2.0,
        "what came before it was led from here is no change"
    );
    first.withdraw_report(GroupId(1));
    assert_eq!(node(&statistics), (7, 1, 1));
    statistics.queue_deleted(&two);
    assert_eq!(node(&statistics), (0, 0, 0));
    assert_eq!(
        statistics
            .node_totals(SampleRanges::default())
            .churn
            .now
            .queue_deleted,
        1
    );
}

#[test]
fn a_channel_is_idle_after_a_sample_interval_without_changes() {
    let statistics = Statistics::default();
    statistics.connection_opened(SESSION, ADDRESS);
    let start_ms = crate::clock::wall_clock_ms();
    statistics.add_session_report(SESSION, report("v", &[(1, 1, 50)]));
    let catalog = View::new().catalog();
    let idle_since_ms = |now_ms: u64| {
        let clock = SampleTime {
            tick: now_ms / 5_000,
            first_tick: 0,
            interval_ms: 5_000,
        };
        statistics.take_sample(clock, Host::default(), &catalog);
        statistics
            .channel_metrics(SESSION.id, 1, SampleRanges::default())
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
    statistics.take_sample(
        SampleTime::at(10_000_000, 5_000),
        Host::default(),
        &View::new().catalog(),
    );
    let spans = SampleRanges {
        msg_rates: SampleRange::new(2_500, 5),
        ..SampleRanges::default()
    };
    let samples = |channels: u16| {
        let channels: Vec<(u16, u32, u64)> = (1..=channels).map(|number| (number, 1, 0)).collect();
        statistics.add_session_report(SESSION, report("v", &channels));
        statistics
            .channel_metrics(SESSION.id, 1, spans.limited_for_rows(1 + channels.len()))
            .expect("it is open")
            .0
            .samples
            .len()
    };
    assert_eq!(samples(1), 501);
    assert_eq!(samples(1_999), 11);
}

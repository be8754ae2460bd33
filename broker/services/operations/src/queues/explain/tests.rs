use warren_machines::metadata::arguments::{Arguments, Overflow};

use super::delivery_findings;
use super::diagnostics::{ConsumerFacts, QueueDiagnostics};
use super::wording::duration;
use crate::cluster::votes::QuorumLoss;
use crate::findings::Severity;

fn consumer(prefetch: u64, unsettled: u64) -> ConsumerFacts {
    ConsumerFacts {
        name: "c".to_owned(),
        prefetch,
        unsettled,
        ..ConsumerFacts::default()
    }
}

#[test]
fn the_reason_comes_first() {
    let moving = QueueDiagnostics {
        has_leader: true,
        ready: 1_200,
        consumers: vec![consumer(10, 10)],
        ..QueueDiagnostics::default()
    };
    let full = Arguments {
        len_max: Some(1_000),
        overflow: Overflow::RejectPublish,
        ..Arguments::default()
    };
    let loss = QuorumLoss {
        finding: "1 of 3 replicas can vote".to_owned(),
        advice: String::new(),
    };
    let cases = [
        (
            QueueDiagnostics {
                quorum_loss: Some(loss),
                ..moving.clone()
            },
            Severity::Problem,
            "The queue has lost its majority: 1 of 3 replicas can vote",
        ),
        (
            QueueDiagnostics {
                consumers: Vec::new(),
                ..moving.clone()
            },
            Severity::Problem,
            "Nobody consumes: 1,200 messages wait and the queue has no consumer",
        ),
        (
            QueueDiagnostics {
                consumers: vec![ConsumerFacts {
                    lacks_link_credit: true,
                    ..consumer(0, 0)
                }],
                ..moving.clone()
            },
            Severity::Problem,
            "No consumer has credit; 1,200 messages wait",
        ),
        (
            moving.clone(),
            Severity::Problem,
            "The only consumer, c, holds as many unacknowledged messages as the prefetch limit \
             allows; 1,200 messages wait",
        ),
        (
            QueueDiagnostics {
                rate_in: 10.0,
                rate_out: 30.0,
                ..moving.clone()
            },
            Severity::Info,
            "1,200 messages wait; 10/s arrive, 30/s are delivered: at this pace the queue is \
             empty in 60 seconds",
        ),
        (
            QueueDiagnostics {
                rate_in: 30.0,
                rate_out: 10.0,
                ..moving.clone()
            },
            Severity::Warning,
            "1,200 messages wait; 30/s arrive, 10/s are delivered: more arrive than leave",
        ),
        (
            QueueDiagnostics {
                settings: full,
                rate_out: 1.0,
                ..moving.clone()
            },
            Severity::Problem,
            "The queue is full (max-length 1,000) and refuses new messages",
        ),
        (
            QueueDiagnostics {
                ready: 0,
                unacked: 1,
                ..moving.clone()
            },
            Severity::Info,
            "1 message is with consumers and not acknowledged yet; c holds 10",
        ),
        (
            QueueDiagnostics {
                ready: 0,
                ..moving.clone()
            },
            Severity::Info,
            "The queue is empty: nothing waits",
        ),
        (
            QueueDiagnostics {
                alarms: vec!["node a is low on memory".to_owned()],
                ready: 0,
                ..moving
            },
            Severity::Problem,
            "Publishers are blocked, because node a is low on memory",
        ),
    ];
    for (diagnostics, severity, finding) in cases {
        let findings = delivery_findings(&diagnostics);
        let most_serious = findings.iter().min_by_key(|found| found.severity);
        let most_serious = most_serious.expect("every queue has a finding");
        assert_eq!(most_serious.finding, finding);
        assert_eq!(most_serious.severity, severity, "{finding}");
    }
}

#[test]
fn durations_have_the_largest_unit_that_fits() {
    for (seconds, text) in [
        (0.1, "1 second"),
        (100.0, "2 minutes"),
        (7_200.0, "2 hours"),
        (1e6, "12 days"),
    ] {
        assert_eq!(duration(seconds), text);
    }
}

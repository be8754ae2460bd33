//! Healthy queues and sick ones, each with the facts that its leader reports.

use std::borrow::Cow;

use warren_machines::base::{LoopingMessage, MessageBalance, QueueProgress};
use warren_machines::metadata::Pause;
use warren_machines::metadata::arguments::{Arguments, Overflow};
use warren_machines::queue::LimitingRate;
use warren_proto::MessageNumber;

use super::wording::{command, duration};
use super::{ConsumerFacts, Facts, Finding, WorkerFacts, diagnose};
use crate::cluster::votes::QuorumLoss;
use crate::findings::Severity;
use crate::queues::table::attention::Attention;

const NOW_MS: u64 = 1_000_000_000;

/// The time that many seconds before now.
fn ago(seconds: u64) -> Option<u64> {
    Some(NOW_MS - seconds * 1_000)
}

/// A balance in which only acknowledged messages are gone.
fn acknowledged(count: u64) -> Option<MessageBalance> {
    let gone = serde_json::from_value(serde_json::json!([count])).expect("the first reason");
    Some(MessageBalance {
        gone,
        ..MessageBalance::default()
    })
}

fn idle() -> Facts<'static> {
    Facts {
        now_ms: NOW_MS,
        vhost: "/",
        name: "jobs",
        has_leader: true,
        ..Facts::default()
    }
}

/// A queue whose messages have waited for ten minutes, and that no client has ever read.
fn unread() -> Facts<'static> {
    let mut facts = idle();
    facts.ready = 1_200;
    facts.progress.oldest_ready_at_ms = ago(600);
    facts
}

/// A backlog that two workers with a prefetch limit of 10 work off, in jobs of at most 2 s.
fn busy() -> Facts<'static> {
    Facts {
        unacked: 20,
        consumer_count: 2,
        balance: acknowledged(500),
        rate_out: 20.0,
        rate_acknowledged: 20.0,
        progress: QueueProgress {
            oldest_ready_at_ms: ago(600),
            oldest_held_at_ms: ago(1),
            last_finished_at_ms: ago(0),
            worker_silent_since_ms: ago(1),
            finished_count: 500,
            longest_job_ms: 2_000,
            lacks_credit: true,
            ..QueueProgress::default()
        },
        ..unread()
    }
}

/// The queue of [`busy`], after its workers have finished their last message that long ago.
fn stopped(seconds: u64) -> Facts<'static> {
    let mut facts = busy();
    facts.rate_out = 0.0;
    facts.rate_acknowledged = 0.0;
    facts.progress.last_finished_at_ms = ago(seconds);
    facts
}

fn changed(mut facts: Facts<'static>, change: impl FnOnce(&mut Facts<'static>)) -> Facts<'static> {
    change(&mut facts);
    facts
}

fn remove_consumers(facts: &mut Facts<'_>) {
    facts.consumer_count = 0;
    facts.unacked = 0;
    facts.progress.oldest_held_at_ms = None;
    facts.progress.worker_silent_since_ms = None;
    facts.progress.lacks_credit = false;
}

fn add_delay(facts: &mut Facts<'_>) {
    facts.settings = Cow::Owned(Arguments {
        message_ttl_ms: Some(3_600_000),
        dead_letter_exchange: Some("work".into()),
        ..Arguments::default()
    });
}

fn add_silent_worker(facts: &mut Facts<'_>, seconds: u64) {
    facts.progress.worker_silent_since_ms = ago(seconds);
    facts.silent_workers.push(WorkerFacts {
        name: "consumer 'w1' of 10.0.0.7:4711".to_owned(),
        connection_pid: Some("<a.7>".to_owned()),
        held_count: 10,
        silent_since_ms: NOW_MS - seconds * 1_000,
        is_blocked: false,
    });
}

fn add_loop(facts: &mut Facts<'_>, seconds_since_return: u64) {
    facts.progress.looping = Some(LoopingMessage {
        number: MessageNumber(17),
        delivery_count: 1_500,
        ready_at_ms: NOW_MS - seconds_since_return * 1_000,
    });
}

/// The findings, the most serious first. Checks that the table, which knows no names, has the same
/// marks.
fn findings(case: &str, facts: &Facts<'_>) -> Vec<Finding> {
    let in_table = Facts {
        consumers: Vec::new(),
        silent_workers: Vec::new(),
        held_up: None,
        limiting_rate: None,
        ..facts.clone()
    };
    let mut findings = diagnose(facts);
    assert_eq!(marks(&diagnose(&in_table)), marks(&findings), "{case}");
    findings.sort_by_key(|finding| finding.row.severity);
    findings
}

fn marks(findings: &[Finding]) -> Vec<Attention> {
    findings.iter().filter_map(|finding| finding.mark).collect()
}

#[test]
fn healthy_queues_get_no_complaint() {
    let cases = [
        ("idle", idle(), "The queue is empty: nothing waits"),
        (
            "a delay queue that fills up",
            changed(unread(), |facts| {
                add_delay(facts);
                facts.ready_by_minute = Some([1_100, 900, 700]);
            }),
            "1,200 messages wait to expire, and then go to the dead-letter exchange 'work'",
        ),
        (
            "a delay queue whose dead letters are on their way",
            changed(unread(), |facts| {
                add_delay(facts);
                facts.dead_letters = 300;
                facts.progress.oldest_dead_letter_at_ms = ago(1);
            }),
            "wait to expire",
        ),
        (
            "a delay queue with a time to live in each message",
            changed(unread(), |facts| {
                add_delay(facts);
                facts.settings.to_mut().message_ttl_ms = None;
                facts.progress.has_expiring_messages = true;
            }),
            "wait to expire",
        ),
        (
            "a dead-letter queue that nobody reads",
            changed(unread(), |facts| facts.is_dead_letter_target = true),
            "The queue keeps dead letters: 1,200 messages wait",
        ),
        (
            "polled",
            changed(busy(), |facts| {
                remove_consumers(facts);
                facts.progress.is_polled = true;
            }),
            "0/s arrive, 20/s leave",
        ),
        (
            "polled, with a new message after a long rest",
            changed(stopped(3_600), |facts| {
                remove_consumers(facts);
                facts.progress.is_polled = true;
                facts.progress.oldest_ready_at_ms = ago(2);
            }),
            "the oldest for 2 seconds",
        ),
        (
            "polled at a rate limit",
            changed(stopped(3_000), |facts| {
                remove_consumers(facts);
                facts.progress.is_polled = true;
                facts.progress.is_holding_back = true;
            }),
            "1,200 messages wait",
        ),
        (
            "polled, with a leader of release 0.1.0",
            changed(busy(), |facts| {
                remove_consumers(facts);
                facts.progress = QueueProgress::default();
            }),
            "1,200 messages wait; 0/s arrive",
        ),
        (
            "jobs of ten minutes",
            changed(stopped(700), |facts| {
                facts.progress.longest_job_ms = 600_000;
                add_silent_worker(facts, 700);
            }),
            "the last message was done 12 minutes ago",
        ),
        (
            "a slow first job",
            changed(unread(), |facts| {
                facts.consumer_count = 1;
                facts.unacked = 1;
                facts.progress.lacks_credit = true;
                add_silent_worker(facts, 90);
            }),
            "1,200 messages wait",
        ),
        (
            "a burst that drains",
            changed(busy(), |facts| {
                facts.ready_by_minute = Some([2_000, 1_000, 0]);
            }),
            "at this pace the queue is empty in 60 seconds",
        ),
        (
            "a burst that still arrives",
            changed(busy(), |facts| {
                facts.ready_by_minute = Some([300, 0, 0]);
                facts.rate_in = 100.0;
            }),
            "100/s arrive, 20/s leave",
        ),
        (
            "Celery holds tasks until their ETA",
            changed(stopped(3_000), |facts| {
                facts.ready = 0;
                facts.progress.oldest_held_at_ms = ago(3_000);
                facts.progress.worker_silent_since_ms = None;
                facts.progress.lacks_credit = false;
            }),
            "20 messages are with clients and not acknowledged yet, the oldest for 50 minutes",
        ),
        (
            "Spring works through its 250 prefetched messages",
            changed(busy(), |facts| {
                facts.unacked = 500;
                facts.progress.oldest_held_at_ms = ago(500);
                add_silent_worker(facts, 2);
            }),
            "500 messages are with clients",
        ),
        (
            "a rate limit",
            changed(stopped(3_000), |facts| {
                remove_consumers(facts);
                facts.consumer_count = 1;
                facts.progress.is_holding_back = true;
                facts.limiting_rate = Some(LimitingRate::Queue);
            }),
            "1,200 messages wait for the rate limit",
        ),
        (
            "a single active consumer with standbys",
            changed(busy(), |facts| {
                facts.settings.to_mut().single_active_consumer = true;
                for (name, is_on_standby) in [("a", false), ("b", true), ("c", true)] {
                    facts.consumers.push(ConsumerFacts {
                        name: name.to_owned(),
                        unsettled: 0,
                        is_on_standby,
                    });
                }
            }),
            "only a is served, 2 wait for it to end",
        ),
        (
            "a message that has stopped looping, and is being worked on",
            changed(busy(), |facts| add_loop(facts, 60)),
            "20/s leave",
        ),
        (
            "workers restart",
            changed(stopped(5), remove_consumers),
            "the last message was done 5 seconds ago",
        ),
    ];

    for (case, facts, expected) in cases {
        let findings = findings(case, &facts);
        assert_eq!(
            findings[0].row.severity,
            Severity::Info,
            "{case}: {findings:?}"
        );
        assert_eq!(marks(&findings), [], "{case}");
        let says_it = |finding: &Finding| finding.row.finding.contains(expected);
        assert!(findings.iter().any(says_it), "{case}: {findings:?}");
    }
}

#[test]
fn sick_queues_get_one_complaint_that_names_the_cause() {
    let cases = [
        (
            "a message loops alone",
            changed(stopped(300), |facts| add_loop(facts, 0)),
            Severity::Problem,
            Attention::Looping,
            "Message number 17 loops: it was delivered 1,500 times and has come back each time, \
             and no message gets done",
            "`warrenctl discard_messages jobs --where 'number = 17'`",
        ),
        (
            "the target of a move has no majority",
            changed(idle(), |facts| {
                facts.dead_letters = 3;
                facts.progress.oldest_dead_letter_at_ms = ago(60);
                facts.progress.is_moving = true;
            }),
            Severity::Problem,
            Attention::DeadLettersStuck,
            "3 messages wait for the queue to which an operator moves them",
            "list_replays names that queue",
        ),
        (
            "the target of a pending move is full",
            changed(busy(), |facts| {
                facts.delayed = 1;
                facts.progress.has_failing_move = true;
            }),
            Severity::Problem,
            Attention::DeadLettersStuck,
            "to a queue that is full or missing",
            "`warrenctl cancel_pending_actions jobs`",
        ),
        (
            "a message loops among healthy ones",
            changed(busy(), |facts| add_loop(facts, 1)),
            Severity::Problem,
            Attention::Looping,
            "other messages get done",
            "`warrenctl move_messages jobs --where 'number = 17' --to-queue OTHER`",
        ),
        (
            "a worker hangs while its peers work",
            changed(busy(), |facts| add_silent_worker(facts, 45)),
            Severity::Warning,
            Attention::Stuck,
            "consumer 'w1' of 10.0.0.7:4711 holds 10 messages and has settled none for 45 \
             seconds, while other jobs took at most 2 seconds",
            "`warrenctl close_connection '<a.7>' hung`",
        ),
        (
            "the only worker hangs",
            changed(stopped(45), |facts| add_silent_worker(facts, 45)),
            Severity::Problem,
            Attention::Stuck,
            "No message gets done",
            "close_connection",
        ),
        (
            "the only worker hangs in its first job",
            changed(unread(), |facts| {
                facts.consumer_count = 1;
                facts.unacked = 10;
                add_silent_worker(facts, 180);
            }),
            Severity::Problem,
            Attention::Stuck,
            "has settled none for 3 minutes. No message gets done",
            "close_connection",
        ),
        (
            "there has never been a consumer",
            unread(),
            Severity::Problem,
            Attention::NoConsumers,
            "Nobody consumes: 1,200 messages wait and the queue has no consumer",
            "Start a worker",
        ),
        (
            "a polling worker has stopped",
            changed(stopped(300), |facts| {
                remove_consumers(facts);
                facts.progress.is_polled = true;
            }),
            Severity::Problem,
            Attention::NoConsumers,
            "The last message was done 5 minutes ago",
            "Start a worker",
        ),
        (
            "the workers of a queue with retries and a time to live are gone",
            changed(stopped(300), |facts| {
                remove_consumers(facts);
                add_delay(facts);
                facts.is_dead_letter_target = true;
                facts.rate_out = 5.0;
            }),
            Severity::Problem,
            Attention::NoConsumers,
            "Nobody consumes",
            "Start a worker",
        ),
        (
            "no link has credit",
            changed(unread(), |facts| {
                facts.consumer_count = 1;
                facts.progress.lacks_credit = true;
            }),
            Severity::Problem,
            Attention::Stuck,
            "No consumer has credit; 1,200 messages wait",
            "link credit",
        ),
        (
            "a target refuses dead letters",
            changed(unread(), |facts| {
                add_delay(facts);
                facts.dead_letters = 300;
                facts.progress.oldest_dead_letter_at_ms = ago(120);
            }),
            Severity::Problem,
            Attention::DeadLettersStuck,
            "300 messages wait for the dead-letter exchange 'work', the oldest for 2 minutes",
            "has room",
        ),
        (
            "too few workers",
            changed(busy(), |facts| {
                facts.ready_by_minute = Some([1_100, 900, 700]);
            }),
            Severity::Warning,
            Attention::Growing,
            "the backlog has grown from 700 to 1,200",
            "more consumers would help",
        ),
        (
            "full",
            changed(busy(), |facts| {
                facts.settings.to_mut().len_max = Some(1_000);
                facts.settings.to_mut().overflow = Overflow::RejectPublish;
            }),
            Severity::Problem,
            Attention::NearlyFull,
            "The queue is full (max-length 1,000) and refuses new messages",
            "raise the limit",
        ),
        (
            "nearly full",
            changed(busy(), |facts| {
                facts.settings.to_mut().len_max = Some(1_300)
            }),
            Severity::Warning,
            Attention::NearlyFull,
            "The queue is nearly full (max-length 1,300)",
            "",
        ),
        (
            "no majority",
            changed(unread(), |facts| {
                facts.quorum_loss = Some(QuorumLoss {
                    finding: "1 of 3 replicas can vote".to_owned(),
                    advice: String::new(),
                });
            }),
            Severity::Problem,
            Attention::Unavailable,
            "The queue has lost its majority: 1 of 3 replicas can vote",
            "",
        ),
    ];

    for (case, facts, severity, mark, finding, advice) in cases {
        let findings = findings(case, &facts);
        let first = &findings[0].row;
        assert_eq!(first.severity, severity, "{case}");
        assert!(first.finding.contains(finding), "{case}: {first:?}");
        assert!(first.advice.contains(advice), "{case}: {first:?}");
        assert_eq!(marks(&findings), [mark], "{case}");
        for other in &findings[1..] {
            assert_eq!(other.row.severity, Severity::Info, "{case}: {other:?}");
        }
    }
}

#[test]
fn a_paused_queue_is_only_said_to_be_paused() {
    let pause = Pause {
        by: "alice".into(),
        since_ms: NOW_MS - 300_000,
    };
    let mut facts: Facts<'_> = stopped(300);
    remove_consumers(&mut facts);
    facts.ready_by_minute = Some([1_100, 900, 700]);
    facts.pause = Some(&pause);

    let findings = findings("paused", &facts);
    assert_eq!(marks(&findings), [Attention::Paused]);
    let [Finding { row, .. }] = findings.as_slice() else {
        panic!("{findings:?}");
    };
    assert_eq!(
        row.finding,
        "The queue is paused: 'alice' has stopped its deliveries 5 minutes ago; 1,200 messages wait"
    );
    assert!(row.advice.contains("`warrenctl resume_queue jobs`"));
}

#[test]
fn an_alarm_is_a_problem_of_every_queue() {
    let mut facts = idle();
    facts.alarms.push("node a is low on memory".to_owned());
    let first = &findings("alarm", &facts)[0].row;
    assert_eq!(first.severity, Severity::Problem);
    assert_eq!(
        first.finding,
        "Publishers are blocked, because node a is low on memory"
    );
}

#[test]
fn a_command_can_be_pasted_into_a_shell_whatever_the_names_are() {
    let mut facts = Facts {
        vhost: "my shop",
        name: "a'; rm $x",
        ..idle()
    };
    assert_eq!(
        command(&facts, "resume_queue", ""),
        r"`warrenctl -p 'my shop' resume_queue 'a'\''; rm $x'`"
    );

    facts.name = "--exchange=later";
    assert_eq!(
        command(&facts, "discard_messages", "--all"),
        "`warrenctl -p 'my shop' discard_messages --all -- '--exchange=later'`"
    );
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

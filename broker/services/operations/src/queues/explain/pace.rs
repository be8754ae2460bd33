//! The findings about a queue's consumers and its delivery rate.

use warren_machines::queue::{LimitingRate, ListedMessageGroup};

use super::diagnostics::{ConsumerFacts, QueueDiagnostics};
use super::wording::{duration, messages_are, messages_wait};
use crate::findings::{FindingRow, Severity, with_separators};

/// How many of the message groups that are held up a finding names.
const NAMED_GROUPS_MAX: usize = 3;

pub(super) fn findings(diagnostics: &QueueDiagnostics) -> Vec<FindingRow> {
    let mut findings = Vec::new();
    if diagnostics.delayed > 0 {
        let waiting = messages_wait(diagnostics.delayed);
        let finding = format!("{waiting} to be delivered again after a delay");
        let advice = "The setting delayed-retry-min says for how long";
        findings.push(FindingRow::info(finding).with_advice(advice));
    }
    if diagnostics.probations > 0 {
        findings.push(probations(diagnostics.probations));
    }

    let active: Vec<&ConsumerFacts> = diagnostics
        .consumers
        .iter()
        .filter(|consumer| !consumer.is_on_standby)
        .collect();
    if diagnostics.ready == 0 {
        findings.push(without_backlog(diagnostics.unacked, &active));
    } else {
        findings.push(cause_of_backlog(diagnostics, &active));
    }

    let on_standby = diagnostics.consumers.len() - active.len();
    if diagnostics.settings.single_active_consumer && on_standby > 0 {
        let served = active.first().map_or("none", |consumer| &consumer.name);
        findings.push(FindingRow::info(format!(
            "Single active consumer: only {served} is served, {on_standby} wait for it to end"
        )));
    }
    findings
}

fn probations(count: u64) -> FindingRow {
    let connections_get = match count {
        1 => "1 connection gets".to_owned(),
        _ => format!("{} connections get", with_separators(count)),
    };
    let finding = format!(
        "Consumers have crashed with the same messages, so {connections_get} these suspects a few \
         at a time"
    );
    FindingRow::warning(finding).with_advice(
        "Look in the workers' logs for a message that crashes them, and stop workers with an \
         orderly close",
    )
}

/// The finding for a queue without ready messages.
fn without_backlog(unacked: u64, active: &[&ConsumerFacts]) -> FindingRow {
    if unacked == 0 {
        return FindingRow::info("The queue is empty: nothing waits");
    }

    let held = messages_are(unacked);
    let finding = format!("{held} with consumers and not acknowledged yet");
    match active.iter().max_by_key(|consumer| consumer.unsettled) {
        Some(busiest) if busiest.unsettled > 0 => {
            let count = with_separators(busiest.unsettled);
            FindingRow::info(format!("{finding}; {} holds {count}", busiest.name))
        }
        _ => FindingRow::info(finding),
    }
}

/// The finding that says why messages are ready, and not delivered yet.
fn cause_of_backlog(diagnostics: &QueueDiagnostics, active: &[&ConsumerFacts]) -> FindingRow {
    let waiting = messages_wait(diagnostics.ready);
    if diagnostics.consumers.is_empty() {
        let finding = format!("Nobody consumes: {waiting} and the queue has no consumer");
        return FindingRow::problem(finding)
            .with_advice("Start a consumer, or look why it lost its connection");
    }
    if let Some(limit) = diagnostics.limiting_rate {
        return rate_limited(diagnostics, limit);
    }
    if let Some(groups) = &diagnostics.held_up {
        return held_up(diagnostics, groups);
    }

    let has_room = active.iter().any(|consumer| consumer.has_room());
    if diagnostics.rate_out > 0.0 {
        return moving(diagnostics, has_room);
    }
    if !has_room && !active.is_empty() {
        return without_room(&waiting, active);
    }

    match active.iter().find(|consumer| consumer.is_blocked) {
        Some(consumer) => {
            let name = &consumer.name;
            let finding = format!("{waiting}, and the connection of {name} does not read");
            FindingRow::warning(finding)
                .with_advice("The client is busy or hangs: what it was sent waits in the network")
        }
        None => FindingRow::warning(format!(
            "{waiting}, and none was delivered in the last seconds"
        )),
    }
}

/// The finding for a queue whose consumers would take more than this rate limit lets through.
fn rate_limited(diagnostics: &QueueDiagnostics, limit: LimitingRate) -> FindingRow {
    let settings = &diagnostics.settings;
    let (setting, rate) = match limit {
        LimitingRate::Queue => ("delivery-rate", settings.delivery_rate),
        LimitingRate::Key | LimitingRate::CountedKeys => {
            ("message-group-rate", settings.message_group_rate())
        }
    };
    let cause = match limit {
        LimitingRate::Queue => "for the rate limit",
        LimitingRate::Key => "for the rate limit of their keys",
        LimitingRate::CountedKeys => "because the queue counts the rates of too many keys",
    };

    let waiting = messages_wait(diagnostics.ready);
    let finding = match rate {
        Some(rate) => format!("{waiting} {cause} ({setting} {rate})"),
        None => format!("{waiting} {cause} ({setting})"),
    };
    let advice = format!("More consumers would not help: see the setting {setting}");
    if diagnostics.rate_in > diagnostics.rate_out {
        FindingRow::warning(format!("{finding}: more arrive than leave")).with_advice(advice)
    } else {
        FindingRow::info(finding).with_advice(advice)
    }
}

/// The finding for a queue whose ready messages all wait behind unsettled ones with the same key.
fn held_up(diagnostics: &QueueDiagnostics, groups: &[ListedMessageGroup]) -> FindingRow {
    let waiting = messages_wait(diagnostics.ready);
    let mut clauses = vec![format!(
        "{waiting} behind the unsettled ones of message groups"
    )];
    let blocked = groups
        .iter()
        .filter(|group| group.ready > 0 && group.unsettled > 0);
    for group in blocked.take(NAMED_GROUPS_MAX) {
        let holder = match group.consumer.as_deref() {
            None => "a delayed retry".to_owned(),
            Some("") => "a client that has used basic.get".to_owned(),
            Some(tag) => format!("consumer '{tag}'"),
        };
        let ready = with_separators(group.ready);
        clauses.push(format!("{ready} of '{}' for {holder}", group.key));
    }

    let severity = if diagnostics.rate_out > 0.0 {
        Severity::Info
    } else {
        Severity::Warning
    };
    FindingRow::new(severity, clauses.join("; ")).with_advice(
        "More consumers would not help. A slow job holds up all keys that its worker has \
         prefetched, so keep the prefetch limit low. See list_message_groups, and the setting \
         message-group-concurrency",
    )
}

/// The finding for a queue that has a backlog and delivers messages. `has_room` says whether any
/// active consumer could take more.
fn moving(diagnostics: &QueueDiagnostics, has_room: bool) -> FindingRow {
    let rates = format!(
        "{}; {:.0}/s arrive, {:.0}/s are delivered",
        messages_wait(diagnostics.ready),
        diagnostics.rate_in,
        diagnostics.rate_out
    );

    let shrinking_rate = diagnostics.rate_out - diagnostics.rate_in;
    if shrinking_rate > 0.0 {
        #[expect(clippy::cast_precision_loss, reason = "for people to look at")]
        let time = duration(diagnostics.ready as f64 / shrinking_rate);
        return FindingRow::info(format!(
            "{rates}: at this pace the queue is empty in {time}"
        ));
    }

    let advice = if has_room {
        "Consumers have room: publishers are faster than the consumers' connections"
    } else {
        "All consumers are busy up to their prefetch limit or credit: more consumers would help"
    };
    FindingRow::warning(format!("{rates}: more arrive than leave")).with_advice(advice)
}

/// The finding for a queue that delivers nothing, because none of its active consumers has room.
fn without_room(waiting: &str, active: &[&ConsumerFacts]) -> FindingRow {
    if active.iter().any(|consumer| consumer.lacks_link_credit) {
        return FindingRow::problem(format!("No consumer has credit; {waiting}")).with_advice(
            "An AMQP 1.0 client must grant link credit and keep its window open: see list_links \
             and list_sessions",
        );
    }

    let consumers_hold = match active {
        [only] => format!("The only consumer, {}, holds", only.name),
        _ => format!("All {} consumers hold", active.len()),
    };
    let finding = format!(
        "{consumers_hold} as many unacknowledged messages as the prefetch limit allows; {waiting}"
    );
    FindingRow::problem(finding).with_advice(
        "Look at what the consumer does with its messages: it gets more as soon as it acknowledges",
    )
}

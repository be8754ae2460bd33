//! The findings about how a queue's messages get done. `faults` has the complaints among them.

use warren_machines::queue::{LimitingRate, ListedMessageGroup};

use super::facts::Facts;
use super::wording::{command, duration, duration_ms, messages_are, messages_wait, oldest_for};
use super::{Finding, faults};
use crate::findings::{FindingRow, with_separators};
use crate::queues::table::attention::Attention;

/// How many of the message groups that are held up a finding names.
const NAMED_GROUPS_MAX: usize = 3;

/// The finding for a queue that an operator has paused.
pub(super) fn pause(facts: &Facts<'_>) -> Option<Finding> {
    let pause = facts.pause?;
    let mut finding = format!(
        "The queue is paused: '{}' has stopped its deliveries {} ago",
        pause.by,
        duration_ms(facts.elapsed_ms(pause.since_ms))
    );
    if facts.ready > 0 {
        finding.push_str(&format!("; {}", messages_wait(facts.ready)));
    }
    let advice = format!("Go on with {}", command(facts, "resume_queue", ""));
    let row = FindingRow::warning(finding).with_advice(advice);
    Some(Finding::marked(Attention::Paused, row))
}

/// The findings for a queue that is not paused.
pub(super) fn findings(facts: &Facts<'_>) -> Vec<Finding> {
    let mut findings = Vec::new();
    findings.extend(faults::looping_message(facts));
    findings.extend(faults::hung_workers(facts));
    findings.extend(faults::nobody_takes_messages(facts));
    findings.extend(faults::growth(facts));

    if facts.probations > 0 {
        findings.push(probations(facts.probations).into());
    }
    if facts.ready > 0 {
        findings.push(backlog(facts).into());
    }
    if facts.unacked > 0 {
        findings.push(held_messages(facts).into());
    }
    if facts.delayed > 0 && !facts.progress.has_failing_move {
        let waiting = messages_wait(facts.delayed);
        let finding = format!("{waiting} to be delivered again after a delay");
        let advice = "The setting delayed-retry-min says for how long";
        findings.push(FindingRow::info(finding).with_advice(advice).into());
    }
    if facts.ready + facts.unacked + facts.delayed + facts.dead_letters == 0 {
        findings.push(FindingRow::info("The queue is empty: nothing waits").into());
    }
    findings.extend(standbys(facts).map(Finding::from));
    findings
}

/// The finding for a single active consumer behind which others wait.
fn standbys(facts: &Facts<'_>) -> Option<FindingRow> {
    let consumers = &facts.consumers;
    let on_standby = consumers
        .iter()
        .filter(|consumer| consumer.is_on_standby)
        .count();
    if !facts.settings.single_active_consumer || on_standby == 0 {
        return None;
    }
    let active = consumers.iter().find(|consumer| !consumer.is_on_standby);
    let served = active.map_or("none", |consumer| &consumer.name);
    Some(FindingRow::info(format!(
        "Single active consumer: only {served} is served, {on_standby} wait for it to end"
    )))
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

/// The finding that says how many messages clients hold, and for how long.
fn held_messages(facts: &Facts<'_>) -> FindingRow {
    let mut finding = format!(
        "{} with clients and not acknowledged yet{}",
        messages_are(facts.unacked),
        oldest_for(facts, facts.progress.oldest_held_at_ms)
    );
    let busiest = facts
        .consumers
        .iter()
        .max_by_key(|consumer| consumer.unsettled);
    if let Some(busiest) = busiest
        && busiest.unsettled > 0
    {
        let count = with_separators(busiest.unsettled);
        finding.push_str(&format!("; {} holds {count}", busiest.name));
    }
    FindingRow::info(finding)
}

/// The finding that says what the ready messages wait for.
fn backlog(facts: &Facts<'_>) -> FindingRow {
    let waiting = messages_wait(facts.ready);
    if facts.is_delay_queue() {
        let exchange = facts.settings.dead_letter_exchange.as_deref();
        return FindingRow::info(format!(
            "{waiting} to expire, and then go to the dead-letter exchange '{}'",
            exchange.unwrap_or_default()
        ));
    }
    if facts.is_unread_dead_letter_queue() {
        let oldest = oldest_for(facts, facts.progress.oldest_ready_at_ms);
        let finding = format!("The queue keeps dead letters: {waiting}{oldest}");
        let advice = format!(
            "Once their cause is mended, send them back with {}",
            command(facts, "move_messages", "--all --to-origin")
        );
        return FindingRow::info(finding).with_advice(advice);
    }

    if let Some(limit) = facts.limiting_rate {
        rate_limited(facts, limit)
    } else if let Some(groups) = &facts.held_up {
        held_up(facts, groups)
    } else {
        pace_of_backlog(facts)
    }
}

/// The finding for a queue whose consumers would take more than this rate limit lets through.
fn rate_limited(facts: &Facts<'_>, limit: LimitingRate) -> FindingRow {
    let settings = &facts.settings;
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

    let waiting = messages_wait(facts.ready);
    let finding = match rate {
        Some(rate) => format!("{waiting} {cause} ({setting} {rate})"),
        None => format!("{waiting} {cause} ({setting})"),
    };
    let advice = format!("More consumers would not help: see the setting {setting}");
    FindingRow::info(finding).with_advice(advice)
}

/// The finding for a queue whose ready messages all wait behind unsettled ones with the same key.
fn held_up(facts: &Facts<'_>, groups: &[ListedMessageGroup]) -> FindingRow {
    let waiting = messages_wait(facts.ready);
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

    FindingRow::info(clauses.join("; ")).with_advice(
        "More consumers would not help. A slow job holds up all keys that its worker has \
         prefetched, so keep the prefetch limit low. See list_message_groups, and the setting \
         message-group-concurrency",
    )
}

/// The finding that says how fast a backlog leaves the queue.
fn pace_of_backlog(facts: &Facts<'_>) -> FindingRow {
    let mut finding = messages_wait(facts.ready);
    finding.push_str(&oldest_for(facts, facts.progress.oldest_ready_at_ms));

    if facts.rate_out > 0.0 {
        finding.push_str(&format!(
            "; {} arrive, {} leave",
            rate(facts.rate_in),
            rate(facts.rate_out)
        ));
    } else if let Some(finished_ms) = facts.progress.last_finished_at_ms {
        let time = duration_ms(facts.elapsed_ms(finished_ms));
        finding.push_str(&format!("; the last message was done {time} ago"));
    }

    // The rates cover a few seconds, which tell the pace only if several messages leave in them.
    let shrinking_rate = facts.rate_out - facts.rate_in;
    if shrinking_rate >= 1.0 && facts.progress.looping.is_none() {
        #[expect(clippy::cast_precision_loss, reason = "for people to look at")]
        let time = duration(facts.ready as f64 / shrinking_rate);
        finding.push_str(&format!(": at this pace the queue is empty in {time}"));
    }
    FindingRow::info(finding)
}

/// Formats a number of messages per second, so that a low one does not read as 0.
fn rate(per_second: f64) -> String {
    if per_second > 0.0 && per_second < 1.0 {
        format!("{per_second:.1}/s")
    } else {
        format!("{per_second:.0}/s")
    }
}

//! The complaints about a queue's clients: a message loops, a worker hangs, nobody takes messages,
//! or more arrive than leave.

use super::Finding;
use super::facts::{Facts, WorkerFacts};
use super::wording::{command, duration_ms, messages, messages_wait, shell_word};
use crate::findings::{FindingRow, Severity, with_separators};
use crate::queues::table::attention::Attention;

/// A queue grows if it has gained at least this many ready messages in each of two minutes.
const GROWTH_PER_MINUTE_MIN: u64 = 20;

/// The finding for a message that clients keep returning.
pub(super) fn looping_message(facts: &Facts<'_>) -> Option<Finding> {
    let looping = facts.progress.looping?;
    if facts.is_long_ago(looping.ready_at_ms) {
        return None;
    }

    let number = looping.number.get();
    let others = if facts.is_being_worked_on() {
        "other messages get done"
    } else {
        "no message gets done"
    };
    let finding = format!(
        "Message number {number} loops: it was delivered {} times and has come back each time, \
         and {others}",
        with_separators(looping.delivery_count.into())
    );

    let filter = format!("--where 'number = {number}'");
    let advice = format!(
        "Look at it with {}. Set it aside with {}, or drop it with {}. If all messages fail \
         because a service is down, use {}",
        command(facts, "list_messages", &filter),
        command(
            facts,
            "move_messages",
            &format!("{filter} --to-queue OTHER")
        ),
        command(facts, "discard_messages", &filter),
        command(facts, "pause_queue", ""),
    );
    let row = FindingRow::problem(finding).with_advice(advice);
    Some(Finding::marked(Attention::Looping, row))
}

/// A finding for each worker that has been silent for longer than the queue's jobs can explain.
pub(super) fn hung_workers(facts: &Facts<'_>) -> Vec<Finding> {
    let mut findings = Vec::new();
    for worker in &facts.silent_workers {
        if facts.is_long_ago(worker.silent_since_ms) {
            findings.push(hung_worker(facts, worker));
        }
    }

    // The statistics tell that a worker is silent, but not which.
    if facts.silent_workers.is_empty()
        && let Some(silent_since_ms) = facts.progress.worker_silent_since_ms
        && facts.is_long_ago(silent_since_ms)
    {
        let silence = duration_ms(facts.elapsed_ms(silent_since_ms));
        let row = FindingRow::warning(format!("A worker has settled nothing for {silence}"));
        findings.push(Finding::marked(Attention::Stuck, row));
    }
    findings
}

fn hung_worker(facts: &Facts<'_>, worker: &WorkerFacts) -> Finding {
    let mut finding = format!(
        "A worker seems to hang: {} holds {} and has settled none for {}",
        worker.name,
        messages(worker.held_count),
        duration_ms(facts.elapsed_ms(worker.silent_since_ms))
    );
    if facts.knows_its_jobs() {
        let longest = duration_ms(facts.progress.longest_job_ms);
        finding.push_str(&format!(", while other jobs took at most {longest}"));
    }
    if worker.is_blocked {
        finding.push_str(". It does not read from its connection");
    }

    let severity = if facts.is_being_worked_on() {
        Severity::Warning
    } else {
        finding.push_str(". No message gets done");
        Severity::Problem
    };

    let mut advice =
        "Look at what the worker does. If it keeps tasks until they are due, they may \
                      have used up its prefetch limit: raise that"
            .to_owned();
    if let Some(pid) = &worker.connection_pid {
        advice.push_str(&format!(
            ". If it hangs, `warrenctl close_connection {} hung` gives its messages back to the queue",
            shell_word(pid)
        ));
    }
    let row = FindingRow::new(severity, finding).with_advice(advice);
    Finding::marked(Attention::Stuck, row)
}

/// The finding for a queue whose ready messages no client asks for.
pub(super) fn nobody_takes_messages(facts: &Facts<'_>) -> Option<Finding> {
    let is_meant_to_wait = facts.is_delay_queue() || facts.is_unread_dead_letter_queue();
    if facts.ready == 0 || is_meant_to_wait || facts.is_being_worked_on() {
        return None;
    }

    // A client that polls, by basic.get or by link credit, asks for nothing between two polls.
    let progress = &facts.progress;
    let has_stopped_polling =
        facts.unacked == 0 && !progress.is_holding_back && facts.has_waited_long();
    let waiting = messages_wait(facts.ready);

    if facts.consumer_count > 0 {
        if !progress.lacks_credit || !has_stopped_polling {
            return None;
        }
        let row = FindingRow::problem(format!("No consumer has credit; {waiting}")).with_advice(
            "An AMQP 1.0 client must grant link credit and keep its window open: see list_links \
             and list_sessions. On a channel with a global prefetch limit, the messages of other \
             queues may use it up: see list_channels",
        );
        return Some(Finding::marked(Attention::Stuck, row));
    }

    if progress.is_polled && !has_stopped_polling {
        return None;
    }
    let mut finding = format!("Nobody consumes: {waiting} and the queue has no consumer");
    if let Some(finished_ms) = progress.last_finished_at_ms {
        let time = duration_ms(facts.elapsed_ms(finished_ms));
        finding.push_str(&format!(". The last message was done {time} ago"));
    }
    let row = FindingRow::problem(finding)
        .with_advice("Start a worker, or look why it has stopped or lost its connection");
    Some(Finding::marked(Attention::NoConsumers, row))
}

/// The finding for a backlog that keeps growing. A burst, after which it shrinks, is none.
pub(super) fn growth(facts: &Facts<'_>) -> Option<Finding> {
    let [last, second, third] = facts.ready_by_minute?;
    let keeps_growing = facts.ready > last
        && last >= second + GROWTH_PER_MINUTE_MIN
        && second >= third + GROWTH_PER_MINUTE_MIN;
    if !keeps_growing || facts.is_delay_queue() || facts.is_unread_dead_letter_queue() {
        return None;
    }

    let finding = format!(
        "More messages arrive than leave: the backlog has grown from {} to {} in the last minutes",
        with_separators(third),
        with_separators(facts.ready)
    );
    let mut row = FindingRow::warning(finding);
    if facts.progress.lacks_credit && facts.is_being_worked_on() {
        row = row.with_advice(
            "All consumers are busy up to their prefetch limit or credit: more consumers would help",
        );
    }
    Some(Finding::marked(Attention::Growing, row))
}

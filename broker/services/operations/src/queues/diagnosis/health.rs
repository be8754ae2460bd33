//! The findings about a queue's replicas, their nodes, and its room for new messages.

use warren_machines::base::Losses;
use warren_machines::metadata::arguments::Overflow;

use super::Finding;
use super::facts::Facts;
use super::wording::{command, messages_are, messages_wait, oldest_for};
use crate::findings::{FindingRow, with_separators};
use crate::queues::table::attention::Attention;

/// A dead letter is stuck if it has been on its way for longer than this. The election of its
/// target's leader takes less.
const DEAD_LETTER_PATIENCE_MS: u64 = 10_000;

/// The findings for a queue that can do nothing at all; none if it has a leader and a majority.
pub(in crate::queues) fn outage(facts: &Facts<'_>) -> Vec<Finding> {
    // An idle leader does not notice that it has lost its majority, so that is checked first.
    let cause = if let Some(loss) = &facts.quorum_loss {
        let finding = format!("The queue has lost its majority: {}", loss.finding);
        FindingRow::problem(finding).with_advice(&loss.advice)
    } else if facts.has_leader {
        return Vec::new();
    } else if let Some(crash) = &facts.crash {
        let finding = format!("The queue has no leader, and a replica has crashed: {crash}");
        FindingRow::problem(finding).with_advice(
            "Try again with resume_queue, leave the entry out with its option --skip-entry, or \
             delete the queue",
        )
    } else {
        FindingRow::problem("The queue has no leader at the moment")
            .with_advice("A majority of its replicas can vote, and elects one within seconds")
    };

    let contents = match &facts.best_replica {
        Some(replica) => format!(
            "{} in the replica on {}, which may lag",
            messages_are(replica.messages),
            replica.node
        ),
        None => "The number of messages is unknown: no replica can tell it".to_owned(),
    };
    vec![
        Finding::marked(Attention::Unavailable, cause),
        FindingRow::info(contents).into(),
    ]
}

/// The findings that apply to queues and to streams.
pub(super) fn findings(facts: &Facts<'_>) -> Vec<Finding> {
    let mut findings = Vec::new();
    findings.extend(losses(&facts.losses).into_iter().map(Finding::from));
    findings.extend(sick_disks(facts).into_iter().map(Finding::from));

    if !facts.cut_off_nodes.is_empty() {
        let nodes = facts.cut_off_nodes.join(" and ");
        let finding = format!("Clients of {nodes} cannot reach the queue's leader");
        let advice = "Let all nodes connect to each other's cluster port. The queue then serves \
                      these clients again by itself";
        let row = FindingRow::problem(finding).with_advice(advice);
        findings.push(Finding::marked(Attention::Partitioned, row));
    }

    if !facts.alarms.is_empty() {
        let alarms = facts.alarms.join(" and ");
        let finding = format!("Publishers are blocked, because {alarms}");
        let advice =
            "Consume or delete messages, or give the node more room. Consumers go on meanwhile";
        findings.push(FindingRow::problem(finding).with_advice(advice).into());
    }

    findings.extend(missing_replicas(facts));
    findings.extend(repairing_replicas(facts));
    findings.extend(stuck_dead_letters(facts));
    findings.extend(failing_move(facts));
    findings
}

/// The finding for messages that have come back from their workers, and cannot be moved as an
/// operator has ordered.
fn failing_move(facts: &Facts<'_>) -> Option<Finding> {
    if !facts.progress.has_failing_move {
        return None;
    }
    let finding = "An operator has moved messages to a queue that is full or missing. They wait \
                   here, and no consumer gets them";
    let advice = format!(
        "{} names that queue: make room there, or declare it. {} makes them ready again",
        command(
            facts,
            "list_messages",
            "--where 'pending_action IS NOT NULL'"
        ),
        command(facts, "cancel_pending_actions", ""),
    );
    let row = FindingRow::problem(finding).with_advice(advice);
    Some(Finding::marked(Attention::DeadLettersStuck, row))
}

/// The finding for dead letters, or messages that an operator moves, that no target takes.
fn stuck_dead_letters(facts: &Facts<'_>) -> Option<Finding> {
    if facts.dead_letters == 0 {
        return None;
    }
    let died_at_ms = facts.progress.oldest_dead_letter_at_ms;
    let is_stuck = match died_at_ms {
        Some(died_at_ms) => facts.elapsed_ms(died_at_ms) > DEAD_LETTER_PATIENCE_MS,
        None => facts.rate_out == 0.0,
    };

    let target = match facts.settings.dead_letter_exchange.as_deref() {
        _ if facts.progress.is_moving => "the queue to which an operator moves them".to_owned(),
        Some(exchange) => format!("the dead-letter exchange '{exchange}'"),
        None => "the queue to which they are sent".to_owned(),
    };
    let finding = format!(
        "{} for {target}{}",
        messages_wait(facts.dead_letters),
        oldest_for(facts, died_at_ms)
    );
    if !is_stuck {
        return Some(FindingRow::info(finding).into());
    }
    let advice = if facts.progress.is_moving {
        "list_replays names that queue, and explain_queue says why it does not answer"
    } else {
        "Look whether their route exists and leads to a queue that has room: explain_queue says \
         why a queue refuses messages"
    };
    let row = FindingRow::problem(finding).with_advice(advice);
    Some(Finding::marked(Attention::DeadLettersStuck, row))
}

/// The findings about messages that were lost with damaged data.
fn losses(losses: &Losses) -> Vec<FindingRow> {
    let mut findings = Vec::new();
    if losses.may_be_truncated {
        let finding = "The queue may have lost messages: its only replica has gone on with an old \
                       or damaged store";
        let advice = "That node's log says when. Give the queue more replicas";
        findings.push(FindingRow::warning(finding).with_advice(advice));
    }

    if losses.entries > 0 {
        let entries = match losses.entries {
            1 => "1 log entry".to_owned(),
            count => format!("{count} log entries"),
        };
        let consequence = match losses.messages {
            0 => "the messages there are gone".to_owned(),
            count => format!("at least {} gone", messages_are(count)),
        };
        let finding = format!(
            "The queue has lost {entries}, wholly or in part, of which no replica had an intact \
             copy: {consequence}"
        );
        let advice =
            "The leader's log says when. Check the disks, and give the queue more replicas";
        findings.push(FindingRow::warning(finding).with_advice(advice));
    }
    findings
}

fn sick_disks(facts: &Facts<'_>) -> Vec<FindingRow> {
    let mut findings = Vec::new();
    if let Some(sickness) = &facts.sick_leader {
        let finding =
            format!("{sickness}. That node leads the queue, so confirms wait for its disk");
        let advice = "Check that node's volume. The node hands the queue over when it is used, if \
                      the other replicas are a majority";
        findings.push(FindingRow::problem(finding).with_advice(advice));
    }

    for sickness in &facts.sick_followers {
        let finding = format!("{sickness}. Its replica does not lead, and may fall behind");
        let advice =
            "Check that node's volume. The queue waits for it only if another replica fails";
        findings.push(FindingRow::warning(finding).with_advice(advice));
    }
    findings
}

/// The finding for a queue that has reached a length limit, or more than 80 % of one.
pub(super) fn length_limit(facts: &Facts<'_>) -> Option<Finding> {
    let settings = &facts.settings;
    let Some(limit) = find_limit(facts, |present, limit| present >= limit) else {
        let limit = find_limit(facts, |present, limit| present > limit - limit.div_ceil(5))?;
        let row = FindingRow::warning(format!("The queue is nearly full ({limit})"));
        return Some(Finding::marked(Attention::NearlyFull, row));
    };

    let row = match settings.overflow {
        Overflow::DropHead => {
            let mut finding =
                format!("The queue is full ({limit}): each new message pushes out the oldest one");
            if settings.grouping.is_some() {
                finding.push_str(" of the longest message group");
            }
            FindingRow::warning(finding)
        }
        Overflow::RejectPublish | Overflow::RejectPublishDlx => {
            let finding = format!("The queue is full ({limit}) and refuses new messages");
            FindingRow::problem(finding).with_advice("Consume some, or raise the limit")
        }
    };
    Some(Finding::marked(Attention::NearlyFull, row))
}

/// The name and the value of the first length limit for which `is_reached(present, limit)` holds.
fn find_limit(facts: &Facts<'_>, is_reached: fn(u64, u64) -> bool) -> Option<String> {
    let limits = [
        ("max-length", facts.settings.len_max, facts.ready),
        (
            "max-length-bytes",
            facts.settings.bytes_max,
            facts.ready_bytes,
        ),
    ];
    for (name, limit, present) in limits {
        if let Some(limit @ 1..) = limit
            && is_reached(present, limit)
        {
            return Some(format!("{name} {}", with_separators(limit)));
        }
    }
    None
}

/// The finding for a queue that works with only some of its replicas.
fn missing_replicas(facts: &Facts<'_>) -> Option<Finding> {
    if facts.missing_nodes.is_empty() {
        return None;
    }
    let nodes = facts.missing_nodes.join(", ");
    let row = FindingRow::warning(format!(
        "{nodes} has a replica and does not answer; the other replicas continue without it"
    ));
    Some(Finding::marked(Attention::Degraded, row))
}

/// The finding for a queue that works without the replicas that are being repaired.
fn repairing_replicas(facts: &Facts<'_>) -> Option<Finding> {
    if facts.repairing_nodes.is_empty() {
        return None;
    }
    let nodes = facts.repairing_nodes.join(", ");
    let finding = format!(
        "{nodes} cannot read a part of its log, and repairs it; the other replicas continue \
         without it"
    );
    let advice = "If this lasts, see that node's log and check its disk";
    Some(FindingRow::warning(finding).with_advice(advice).into())
}

//! The findings about a queue's replicas, their nodes, and its room for new messages.

use warren_machines::base::Losses;
use warren_machines::metadata::arguments::Overflow;

use super::diagnostics::QueueDiagnostics;
use super::wording::{messages_are, messages_wait};
use crate::findings::{FindingRow, with_separators};

/// The findings for a queue that can do nothing at all; `None` if it has a leader and a majority.
pub(super) fn outage(diagnostics: &QueueDiagnostics) -> Option<Vec<FindingRow>> {
    // An idle leader does not notice that it has lost its majority, so that is checked first.
    let cause = if let Some(loss) = &diagnostics.quorum_loss {
        let finding = format!("The queue has lost its majority: {}", loss.finding);
        FindingRow::problem(finding).with_advice(&loss.advice)
    } else if diagnostics.has_leader {
        return None;
    } else if let Some(crash) = &diagnostics.crash {
        let finding = format!("The queue has no leader, and a replica has crashed: {crash}");
        FindingRow::problem(finding).with_advice(
            "Try again with resume_queue, leave the entry out with its option --skip-entry, or \
             delete the queue",
        )
    } else {
        FindingRow::problem("The queue has no leader at the moment")
            .with_advice("A majority of its replicas can vote, and elects one within seconds")
    };

    let contents = match &diagnostics.best_replica {
        Some(replica) => format!(
            "{} in the replica on {}, which may lag",
            messages_are(replica.messages),
            replica.node
        ),
        None => "The number of messages is unknown: no replica can tell it".to_owned(),
    };
    Some(vec![cause, FindingRow::info(contents)])
}

/// The findings that apply to queues and to streams.
pub(super) fn findings(diagnostics: &QueueDiagnostics) -> Vec<FindingRow> {
    let mut findings = losses(&diagnostics.losses);
    findings.extend(sick_disks(diagnostics));

    if !diagnostics.cut_off_nodes.is_empty() {
        let nodes = diagnostics.cut_off_nodes.join(" and ");
        let finding = format!("Clients of {nodes} cannot reach the queue's leader");
        let advice = "Let all nodes connect to each other's cluster port. The queue then serves \
                      these clients again by itself";
        findings.push(FindingRow::problem(finding).with_advice(advice));
    }

    if !diagnostics.alarms.is_empty() {
        let alarms = diagnostics.alarms.join(" and ");
        let finding = format!("Publishers are blocked, because {alarms}");
        let advice =
            "Consume or delete messages, or give the node more room. Consumers go on meanwhile";
        findings.push(FindingRow::problem(finding).with_advice(advice));
    }

    if diagnostics.dead_letters > 0 {
        let exchange = diagnostics.settings.dead_letter_exchange.as_deref();
        let finding = format!(
            "{} for the dead-letter exchange '{}'",
            messages_wait(diagnostics.dead_letters),
            exchange.unwrap_or_default()
        );
        let advice = "Look whether that exchange exists and leads to a queue that has room";
        findings.push(FindingRow::warning(finding).with_advice(advice));
    }
    findings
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

fn sick_disks(diagnostics: &QueueDiagnostics) -> Vec<FindingRow> {
    let mut findings = Vec::new();
    if let Some(sickness) = &diagnostics.sick_leader {
        let finding =
            format!("{sickness}. That node leads the queue, so confirms wait for its disk");
        let advice = "Check that node's volume. The node hands the queue over when it is used, if \
                      the other replicas are a majority";
        findings.push(FindingRow::problem(finding).with_advice(advice));
    }

    for sickness in &diagnostics.sick_followers {
        let finding = format!("{sickness}. Its replica does not lead, and may fall behind");
        let advice =
            "Check that node's volume. The queue waits for it only if another replica fails";
        findings.push(FindingRow::warning(finding).with_advice(advice));
    }
    findings
}

/// The finding for a queue that has reached a length limit.
pub(super) fn length_limit(diagnostics: &QueueDiagnostics) -> Option<FindingRow> {
    let settings = &diagnostics.settings;
    let limit = reached_limit("max-length", settings.len_max, diagnostics.ready).or_else(|| {
        reached_limit(
            "max-length-bytes",
            settings.bytes_max,
            diagnostics.ready_bytes,
        )
    })?;

    Some(match settings.overflow {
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
    })
}

/// The name and the value of a limit, if `present` has reached it.
fn reached_limit(name: &str, limit: Option<u64>, present: u64) -> Option<String> {
    match limit {
        Some(limit) if limit > 0 && present >= limit => {
            Some(format!("{name} {}", with_separators(limit)))
        }
        _ => None,
    }
}

/// The finding for a queue that works with only some of its replicas.
pub(super) fn missing_replicas(diagnostics: &QueueDiagnostics) -> Option<FindingRow> {
    if diagnostics.missing_nodes.is_empty() {
        return None;
    }
    let nodes = diagnostics.missing_nodes.join(", ");
    Some(FindingRow::warning(format!(
        "{nodes} has a replica and does not answer; the other replicas continue without it"
    )))
}

//! The diagnosis of a queue: facts in, findings out, without any IO or clock.
//!
//! `explain_queue` prints the findings, and the console's table shows their marks. The table has
//! only the facts that the leaders' statistics give. So that both agree, the other facts about
//! consumers may change a finding's words, but not whether it is a complaint.
//!
//! A queue is judged by the messages that its clients *finish*, and never by its deliveries: a
//! message that loops is delivered all the time. `machines/src/base/progress.rs` explains the terms.

pub(super) use self::dead_letter_targets::DeadLetterTargets;
pub(super) use self::facts::{ConsumerFacts, Facts, GROWTH_RANGE, ReplicaLength, WorkerFacts};
pub(super) use self::health::outage;
use super::table::attention::Attention;
use crate::findings::FindingRow;

mod dead_letter_targets;
mod facts;
mod faults;
mod health;
mod pace;
#[cfg(test)]
mod tests;
pub(super) mod wording;

/// One result of the diagnosis.
#[derive(Debug)]
pub(super) struct Finding {
    pub(super) row: FindingRow,
    /// How the console's table marks a queue with this finding.
    pub(super) mark: Option<Attention>,
}

impl Finding {
    fn marked(mark: Attention, row: FindingRow) -> Self {
        Self {
            row,
            mark: Some(mark),
        }
    }
}

impl From<FindingRow> for Finding {
    fn from(row: FindingRow) -> Self {
        Self { row, mark: None }
    }
}

/// The findings about what keeps a queue from taking messages and getting them done.
pub(super) fn diagnose(facts: &Facts<'_>) -> Vec<Finding> {
    let mut findings = outage(facts);
    let is_unavailable = !findings.is_empty();
    findings.extend(pace::pause(facts));
    if is_unavailable {
        return findings;
    }

    findings.extend(health::findings(facts));
    if facts.is_stream {
        let readers = facts.consumer_count;
        let finding =
            format!("A stream keeps its messages when they are read; it has {readers} readers");
        findings.push(FindingRow::info(finding).into());
        return findings;
    }

    findings.extend(health::length_limit(facts));
    if facts.pause.is_none() {
        findings.extend(pace::findings(facts));
    }
    findings
}

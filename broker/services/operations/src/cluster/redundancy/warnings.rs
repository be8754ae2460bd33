//! Decides when a finding, and its end, are worth an event and a line in the log.

use std::collections::BTreeMap;

use super::findings::{FindingKey, Findings, Kind};

/// A finding is reported once it has lasted for this many polls, so that a node's restart makes no
/// noise.
const LASTING_POLLS: u32 = 5;

/// The findings of the latest poll.
#[derive(Default)]
pub(crate) struct Warnings(BTreeMap<FindingKey, Observed>);

struct Observed {
    /// For how many polls the finding has lasted.
    polls: u32,
    text: String,
}

/// The event that reports a finding, or its end.
pub(crate) struct Warning {
    /// The kind of the event: `redundancy` or `redundancy_end`.
    pub(crate) kind: &'static str,
    pub(crate) text: String,
}

impl Warning {
    fn begins(text: String) -> Self {
        let kind = "redundancy";
        Self { kind, text }
    }

    fn ends(text: String) -> Self {
        let kind = "redundancy_end";
        Self { kind, text }
    }
}

impl Warnings {
    /// Returns the findings to report now, and the ends of those that were reported. `reachable`
    /// names the nodes that this one reaches.
    pub(crate) fn poll(&mut self, findings: &Findings, reachable: &str) -> Vec<Warning> {
        let mut previous = std::mem::take(&mut self.0);
        let mut events = Vec::new();

        for (key, finding) in &findings.0 {
            if key.kind == Kind::Moving {
                continue;
            }
            let polls = match previous.remove(key) {
                Some(observed) => observed.polls.saturating_add(1),
                None => 1,
            };
            if polls == polls_until_reported(key.kind) {
                events.push(Warning::begins(finding.text.clone()));
            }
            let text = finding.text.clone();
            self.0.insert(key.clone(), Observed { polls, text });
        }

        for (key, ended) in previous {
            let was_reported = ended.polls >= polls_until_reported(key.kind);
            if !was_reported {
                continue;
            }
            if key.kind != Kind::NoMajority {
                events.push(Warning::ends(format!("This has ended: {}", ended.text)));
            } else if findings.count(Kind::NoMajority) == 0 {
                let text = format!("The majority is back, with {reachable}");
                events.push(Warning::ends(text));
            }
        }
        events
    }
}

fn polls_until_reported(kind: Kind) -> u32 {
    if kind == Kind::NoMajority {
        1
    } else {
        LASTING_POLLS
    }
}

//! Puts a [`PolicyEffect`] into words.

use warren_machines::metadata::SetPolicy;

use super::object::Objects;
use super::{Caveat, PolicyEffect};
use crate::findings::{FindingRow, Severity};

/// The most caveats or ties that one answer describes: what fits on a screen. The others are only
/// counted.
pub(super) const FINDINGS_MAX: usize = 10;

impl PolicyEffect {
    /// A summary, followed by the caveats. `set` is the policy that has this effect.
    pub(super) fn findings(&self, set: &SetPolicy) -> Vec<FindingRow> {
        let mut findings = vec![self.summary(set)];
        for (caveat, objects) in self.caveats.iter().take(FINDINGS_MAX) {
            findings.push(caveat.finding(objects, set));
        }
        if self.caveats.len() > FINDINGS_MAX {
            let left_out = self.caveats.len() - FINDINGS_MAX;
            findings.push(warning(
                format!("Findings that are not shown: {left_out}"),
                "list_queue_settings shows what a queue obeys",
            ));
        }
        if !self.ignored_keys.is_empty() {
            let keys = self.ignored_keys.join(", ");
            let finding =
                format!("The policy is kept, but these of its keys have no effect: {keys}");
            findings.push(warning(finding, ""));
        }
        findings
    }

    fn summary(&self, set: &SetPolicy) -> FindingRow {
        let mut subject = format!("The {} '{}'", policy_noun(set.operator), set.name);
        if self.may_apply_to_sessions {
            subject += ", apart from any MQTT sessions that it matches,";
        }
        let objects = &self.applies_to;
        let is_kept_out = self.caveats.keys().any(|caveat| {
            matches!(
                caveat,
                Caveat::Outranked { .. } | Caveat::Tie(_) | Caveat::Unsupported { .. }
            )
        });

        if self.is_effective {
            info(format!("{subject} applies to {objects}"))
        } else if !objects.is_empty() {
            let finding =
                format!("{subject} applies to {objects}, but its keys have no effect there");
            warning(finding, "")
        } else if is_kept_out {
            let finding = format!("{subject} has no effect: it applies to nothing that it matches");
            warning(finding, "")
        } else {
            warning(
                format!("{subject} has no effect yet: it matches no queue or exchange"),
                "If it should, check its pattern, its apply-to and its virtual host",
            )
        }
    }
}

impl Caveat {
    fn finding(&self, objects: &Objects, set: &SetPolicy) -> FindingRow {
        let name = &set.name;
        let noun = policy_noun(set.operator);
        let counterpart_noun = policy_noun(!set.operator);
        match self {
            Self::Displaces { policy, keys } => warning(
                format!(
                    "It takes {objects} from the {noun} '{policy}', so these keys no longer apply \
                     there: {}",
                    keys.join(", ")
                ),
                &format!("Only one {noun} applies at a time. To keep them, add them to '{name}'"),
            ),
            Self::DropsKeys { keys } => warning(
                format!(
                    "These keys of its earlier version no longer apply to {objects}: {}",
                    keys.join(", ")
                ),
                "",
            ),
            Self::NoLongerApplies => warning(format!("It no longer applies to {objects}"), ""),
            Self::Outranked { policy, priority } => warning(
                format!(
                    "It does not apply to {objects}, where the {noun} '{policy}' wins with \
                     priority {priority}"
                ),
                &format!("Only one {noun} applies at a time. To have both, put all keys into one"),
            ),
            Self::Tie(tie) => tie.finding(objects),
            Self::Unsupported { queue_type, keys } => warning(
                format!(
                    "It does not apply to {objects}, because {queue_type} queues do not support {}",
                    keys.join(", ")
                ),
                "A queue ignores the whole policy if its type does not support one of the keys",
            ),
            Self::LacksMessageGroups { key } => warning(
                format!("Its {key} has no effect in {objects} without message groups"),
                "Add message-group-by to the policy",
            ),
            Self::OverriddenByArgument { key } => {
                warning(format!("An argument overrides its {key} in {objects}"), "")
            }
            Self::OverriddenByCounterpart { policy, key } => warning(
                format!("The {counterpart_noun} '{policy}' overrides its {key} in {objects}"),
                "",
            ),
            Self::OverridesCounterpart { policy, key } => info(format!(
                "It overrides {key} of the {counterpart_noun} '{policy}' in {objects}"
            )),
        }
    }
}

pub(super) fn policy_noun(is_operator: bool) -> &'static str {
    if is_operator {
        "operator policy"
    } else {
        "policy"
    }
}

pub(super) fn warning(finding: String, advice: &str) -> FindingRow {
    FindingRow {
        severity: Severity::Warning,
        finding,
        advice: advice.to_owned(),
    }
}

fn info(finding: String) -> FindingRow {
    FindingRow {
        severity: Severity::Info,
        finding,
        advice: String::new(),
    }
}

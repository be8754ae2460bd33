//! The findings about single message groups, and about messages whose keys are unknown.

use warren_machines::metadata::Arguments;
use warren_machines::queue::MessageGroupList;

use crate::findings::{FindingRow, with_separators};
use crate::queues::diagnosis::wording::messages_are;

/// The findings name keys only if `shows_keys` is set.
pub(super) fn findings(
    list: &MessageGroupList,
    settings: &Arguments,
    shows_keys: bool,
) -> Vec<FindingRow> {
    let name_of = |key: &str| {
        if shows_keys {
            format!("Message group '{key}'")
        } else {
            "A message group".to_owned()
        }
    };
    let mut findings = Vec::new();

    if let Some(group) = &list.passed_over {
        let finding = format!(
            "{} was passed over for the last {} deliveries, because consumers hold {} of its \
             messages",
            name_of(&group.key),
            with_separators(group.missed_deliveries),
            with_separators(group.unsettled)
        );
        let advice = "If workers prefetch or park jobs, set message-group-fairness to jobs";
        findings.push(FindingRow::warning(finding).with_advice(advice));
    }

    if let Some(len_max) = settings.message_group_len_max()
        && let Some(key) = full_group_key(list, len_max)
    {
        let finding = format!(
            "{} is full (message-group-max-length {}) and refuses new messages",
            name_of(key),
            with_separators(len_max)
        );
        let advice = "See list_message_groups for other full ones";
        findings.push(FindingRow::warning(finding).with_advice(advice));
    }

    if list.waiting_with_unknown_key > 0 {
        findings.push(FindingRow::info(format!(
            "{} from before the queue's key was set or changed. Such messages leave first, and \
             their keys are unknown",
            messages_are(list.waiting_with_unknown_key)
        )));
    }
    findings
}

/// The key of the largest message group that has reached the length limit. That limit does not
/// apply to messages without a key, or with an outdated one.
fn full_group_key(list: &MessageGroupList, len_max: u64) -> Option<&str> {
    list.largest
        .iter()
        .find(|group| group.ready >= len_max && !group.key.is_empty() && !group.has_outdated_key)
        .map(|group| group.key.as_str())
}

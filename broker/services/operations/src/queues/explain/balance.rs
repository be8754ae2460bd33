//! The findings about the messages that have left a queue.

use warren_machines::base::MessageBalance;
use warren_model::message::marks::MARKS_HEADER;
use warren_proto::record::RemovalReason;

use crate::findings::{FindingRow, with_separators};
use crate::queues::diagnosis::wording::messages_are;

/// A reason to drop messages that their users may not expect.
struct Surprise {
    reason: RemovalReason,
    cause: &'static str,
    advice: &'static str,
}

const SURPRISES: [Surprise; 4] = [
    Surprise {
        reason: RemovalReason::DeliveryLimit,
        cause: "too many deliveries have failed",
        advice: "Set a dead-letter exchange, or raise delivery-limit",
    },
    Surprise {
        reason: RemovalReason::NoRoute,
        cause: "the exchange led to no queue",
        advice: "Look whether the exchange exists, and at its bindings",
    },
    Surprise {
        reason: RemovalReason::Refused,
        cause: "a target was full",
        advice: "Raise its limit, or use the dead-letter strategy at-least-once",
    },
    Surprise {
        reason: RemovalReason::Cycle,
        cause: "dead-lettering went in a cycle",
        advice: "Look at the bindings of the dead-letter exchange",
    },
];

/// The findings about messages that were dropped for a reason that their users may not expect.
pub(super) fn unexpected_removals(balance: &MessageBalance) -> Vec<FindingRow> {
    let mut findings = Vec::new();

    let duplicates = balance.gone[RemovalReason::Duplicate];
    if duplicates > 0 {
        let finding = format!(
            "{} gone because de-duplication has confirmed and dropped repeats",
            messages_are(duplicates)
        );
        let advice = format!(
            "If jobs are missing, look whether different jobs share a key, and whether retries \
             keep the header {MARKS_HEADER} of their delivery"
        );
        findings.push(FindingRow::info(finding).with_advice(advice));
    }

    for surprise in SURPRISES {
        let count = balance.gone[surprise.reason];
        if count > 0 {
            let finding = format!("{} gone because {}", messages_are(count), surprise.cause);
            findings.push(FindingRow::warning(finding).with_advice(surprise.advice));
        }
    }
    findings
}

/// The balance as an equation, with the reasons for which messages have left.
pub(super) fn equation(balance: &MessageBalance) -> String {
    let mut gone = 0;
    let mut reasons = Vec::new();
    for (reason, count) in balance.gone.iter() {
        if count > 0 {
            gone += count;
            reasons.push(format!("{} {}", with_separators(count), reason.name()));
        }
    }

    let equation = format!(
        "{} taken in = {} waiting + {} unsettled + {} on their way + {} gone",
        with_separators(balance.taken_in),
        with_separators(balance.waiting),
        with_separators(balance.unsettled),
        with_separators(balance.on_its_way),
        with_separators(gone)
    );
    if reasons.is_empty() {
        return equation;
    }
    format!("{equation} ({})", reasons.join(", "))
}

//! Checks the history that publishers and consumers observed against the delivery guarantees.
//! `--check` and the test suites with real nodes use it.
//!
//! The checker is a pure function of a finished run's records. Each transmission of a message is
//! one publish *attempt*, so retrying an unconfirmed message creates another one. The rules:
//! - every confirmed attempt is delivered;
//! - no attempt, confirmed or not, is delivered twice without the redelivered flag;
//! - first deliveries to a consumer follow the publish order of each channel;
//! - messages that were sent only once also keep their order across a publisher's channels;
//! - with message groups, these orders hold for each key. In addition, within a channel and key, no
//!   message is delivered to any consumer after a later one, not even as a redelivery;
//! - nothing arrives that was not sent.

use std::collections::BTreeMap;
use std::fmt;

use crate::report::format_thousands;

#[cfg(test)]
mod tests;

/// How many violations are printed individually below the table of counts.
const VIOLATIONS_SHOWN_MAX: usize = 10;

/// One publish attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PublishAttempt {
    /// The message's number among those of its publisher.
    pub message_number: u64,
    /// The publisher's channel; changes with every reconnect.
    pub channel: u32,
    /// Whether the broker acked the publish.
    pub confirmed: bool,
}

/// Identifies a publish attempt: the publisher's id, and the zero-based index of the attempt among
/// that publisher's.
pub type AttemptId = (u32, u64);

/// The record of one delivery to a consumer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DeliveryRecord {
    pub attempt_id: AttemptId,
    pub redelivered: bool,
}

/// All publishes and deliveries of a run.
#[derive(Debug, Clone, Default)]
pub struct History {
    /// Each publisher's publish attempts, in the order they were sent.
    pub publish_attempts: BTreeMap<u32, Vec<PublishAttempt>>,
    /// Each consumer's deliveries, in arrival order. A consumer that reconnects counts as a new
    /// one.
    pub deliveries: Vec<Vec<DeliveryRecord>>,
    /// The number of message groups, within each of which the order is strict. A publisher's
    /// attempts are assigned to the groups round-robin. 0 if the run has no message groups.
    pub message_group_count: u64,
    /// Only with message groups: the deliveries to all consumers in arrival order, each with its
    /// consumer's index in `deliveries`.
    pub deliveries_in_order: Vec<(usize, AttemptId)>,
}

/// A violated guarantee.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Violation {
    /// Confirmed, and never delivered.
    Lost(AttemptId),
    /// Delivered again without the redelivered flag.
    Duplicate(AttemptId),
    /// The consumer received the attempt `late` after the attempt `after`, although `late` was
    /// published first.
    OutOfOrder {
        consumer: usize,
        late: AttemptId,
        after: AttemptId,
    },
    /// A message was delivered that was never published.
    NeverPublished(AttemptId),
}

/// The result of checking a history: the counts of confirms and deliveries, and the violated
/// guarantees.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CheckReport {
    pub confirmed: usize,
    /// The attempts that arrived at least once, confirmed or not.
    pub delivered: usize,
    /// The attempts that arrived although their publisher got no confirm.
    pub unconfirmed_delivered: usize,
    /// The deliveries that had the redelivered flag.
    pub redelivered: usize,
    pub violations: Vec<Violation>,
}

impl CheckReport {
    /// The number of confirmed attempts that never arrived.
    pub fn lost_count(&self) -> usize {
        self.count_violations(|violation| matches!(violation, Violation::Lost(_)))
    }

    fn count_violations(&self, is_counted: impl Fn(&Violation) -> bool) -> usize {
        self.violations
            .iter()
            .filter(|violation| is_counted(violation))
            .count()
    }
}

/// A table, followed by the first violations if there are any.
impl fmt::Display for CheckReport {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let twice = self.count_violations(|violation| matches!(violation, Violation::Duplicate(_)));
        let late =
            self.count_violations(|violation| matches!(violation, Violation::OutOfOrder { .. }));
        let unknown =
            self.count_violations(|violation| matches!(violation, Violation::NeverPublished(_)));
        let delivery_note = format!(
            "  ({} without a confirm; {} redeliveries with the flag)",
            format_thousands(self.unconfirmed_delivered as u64),
            format_thousands(self.redelivered as u64)
        );
        let mut rows = vec![
            ("confirmed", self.confirmed, ""),
            ("delivered", self.delivered, &delivery_note),
            ("lost", self.lost_count(), ""),
            ("delivered twice without the flag", twice, ""),
            ("out of order", late, ""),
        ];
        if unknown > 0 {
            rows.push(("damaged or never published", unknown, ""));
        }

        for (name, count, note) in rows {
            writeln!(
                out,
                "{name:<32} {:>10}{note}",
                format_thousands(count as u64)
            )?;
        }
        for violation in self.violations.iter().take(VIOLATIONS_SHOWN_MAX) {
            writeln!(out, "  {violation}")?;
        }
        Ok(())
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ((publisher, number), problem) = match self {
            Self::Lost(key) => (key, "was confirmed and never delivered".to_owned()),
            Self::Duplicate(key) => (key, "was delivered twice without the flag".to_owned()),
            Self::OutOfOrder {
                late,
                after: (_, later_number),
                ..
            } => (
                late,
                format!("was delivered after its message {later_number}"),
            ),
            Self::NeverPublished(_) => {
                return write!(out, "a delivery is damaged, or nobody published it");
            }
        };
        write!(out, "message {number} of publisher {publisher} {problem}")
    }
}

/// What the checker knows of one publish attempt.
struct AttemptState {
    attempt: PublishAttempt,
    /// Whether there was no other attempt for the same message.
    is_only_attempt: bool,
    /// The index of a consumer that has received this attempt: the last one of those checked so
    /// far. `None` if none has.
    last_consumer: Option<usize>,
    /// Whether it was delivered without the redelivered flag.
    is_delivered_unflagged: bool,
}

/// The state of each publish attempt, by publisher and by the attempt's index.
type Attempts = BTreeMap<u32, Vec<AttemptState>>;

/// A sequence of publish attempts that must be delivered in the order in which they were sent.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct OrderScope {
    publisher: u32,
    /// The publisher's channel. `None` is the sequence of the messages that were sent only once, on
    /// whichever channel.
    channel: Option<u32>,
    message_group: u64,
}

/// Finds deliveries that are out of order, by keeping the highest attempt index that was delivered
/// in each [`OrderScope`].
struct OrderTracker {
    /// The number of message groups, which is 1 in a run without them.
    group_count: u64,
    highest_attempts: BTreeMap<OrderScope, u64>,
}

impl OrderTracker {
    fn new(history: &History) -> Self {
        Self {
            group_count: history.message_group_count.max(1),
            highest_attempts: BTreeMap::new(),
        }
    }

    /// Records a delivery in the sequence of `channel`. If a later attempt of that sequence was
    /// delivered before, returns the key of that attempt.
    fn record_delivery(&mut self, key: AttemptId, channel: Option<u32>) -> Option<AttemptId> {
        let (publisher, attempt) = key;
        let sequence = OrderScope {
            publisher,
            channel,
            message_group: attempt % self.group_count,
        };
        let highest = self.highest_attempts.entry(sequence).or_insert(attempt);
        if *highest > attempt {
            return Some((publisher, *highest));
        }
        *highest = attempt;
        None
    }
}

/// Checks a finished run's history for lost, duplicated, reordered and unknown messages, and counts
/// its confirms and deliveries.
pub fn check_history(history: &History) -> CheckReport {
    let mut report = CheckReport::default();
    let mut attempts: Attempts = history
        .publish_attempts
        .iter()
        .map(|(publisher, sendings)| (*publisher, undelivered_attempts(sendings)))
        .collect();

    for consumer in 0..history.deliveries.len() {
        check_consumer(history, consumer, &mut attempts, &mut report);
    }
    check_message_group_order(history, &mut report);
    count_attempts(&attempts, &mut report);
    report
}

/// Checks one consumer's deliveries for unknown messages, duplicates and order, and marks their
/// attempts as delivered.
fn check_consumer(
    history: &History,
    consumer: usize,
    attempts: &mut Attempts,
    report: &mut CheckReport,
) {
    let mut order = OrderTracker::new(history);
    for &DeliveryRecord {
        attempt_id,
        redelivered,
    } in &history.deliveries[consumer]
    {
        let Some(attempt) = find_attempt(attempts, attempt_id) else {
            report
                .violations
                .push(Violation::NeverPublished(attempt_id));
            continue;
        };
        let had_it_before = attempt.last_consumer == Some(consumer);
        attempt.last_consumer = Some(consumer);
        if redelivered {
            report.redelivered += 1;
            continue;
        }

        // The history does not say which of two consumers got a message first. So one delivery
        // without the redelivered flag is allowed, even if a flagged one to another consumer was
        // checked before it.
        let is_duplicate = attempt.is_delivered_unflagged || had_it_before;
        attempt.is_delivered_unflagged = true;
        if is_duplicate {
            report.violations.push(Violation::Duplicate(attempt_id));
            continue;
        }

        let mut overtaken_by = order.record_delivery(attempt_id, Some(attempt.attempt.channel));
        if overtaken_by.is_none() && attempt.is_only_attempt {
            overtaken_by = order.record_delivery(attempt_id, None);
        }
        if let Some(after) = overtaken_by {
            report.violations.push(Violation::OutOfOrder {
                consumer,
                late: attempt_id,
                after,
            });
        }
    }
}

fn find_attempt(attempts: &mut Attempts, key: AttemptId) -> Option<&mut AttemptState> {
    let (publisher, index) = key;
    let index = usize::try_from(index).ok()?;
    attempts.get_mut(&publisher)?.get_mut(index)
}

/// Checks the order within each message group, across all consumers: no message may be delivered
/// after a later one of the same group and channel, not even as a redelivery.
fn check_message_group_order(history: &History, report: &mut CheckReport) {
    let mut order = OrderTracker::new(history);
    for &(consumer, key) in &history.deliveries_in_order {
        let (publisher, index) = key;
        let sendings = history.publish_attempts.get(&publisher);
        let Some(sending) = sendings.and_then(|sendings| sendings.get(index as usize)) else {
            continue;
        };
        if let Some(after) = order.record_delivery(key, Some(sending.channel)) {
            report.violations.push(Violation::OutOfOrder {
                consumer,
                late: key,
                after,
            });
        }
    }
}

/// Counts the confirmed and the delivered attempts, and reports each confirmed one that no consumer
/// got as lost.
fn count_attempts(attempts: &Attempts, report: &mut CheckReport) {
    for (&publisher, publisher_attempts) in attempts {
        for (index, attempt) in (0..).zip(publisher_attempts) {
            let is_confirmed = attempt.attempt.confirmed;
            let is_delivered = attempt.last_consumer.is_some();
            if is_confirmed {
                report.confirmed += 1;
            }
            if is_delivered {
                report.delivered += 1;
            }
            if is_confirmed && !is_delivered {
                report.violations.push(Violation::Lost((publisher, index)));
            }
            if is_delivered && !is_confirmed {
                report.unconfirmed_delivered += 1;
            }
        }
    }
}

/// The states of one publisher's attempts before any delivery.
fn undelivered_attempts(sendings: &[PublishAttempt]) -> Vec<AttemptState> {
    let mut attempts_per_message: BTreeMap<u64, u32> = BTreeMap::new();
    for sending in sendings {
        *attempts_per_message
            .entry(sending.message_number)
            .or_default() += 1;
    }

    sendings
        .iter()
        .map(|sending| AttemptState {
            attempt: *sending,
            is_only_attempt: attempts_per_message[&sending.message_number] == 1,
            last_consumer: None,
            is_delivered_unflagged: false,
        })
        .collect()
}

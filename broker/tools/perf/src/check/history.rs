//! Checks the history that publishers and consumers observed against the delivery guarantees.
//! `--check` and the test suites with real nodes use it.
//!
//! The checker is a pure function of a finished run's records. A `Sending` is one publish attempt;
//! retrying an unconfirmed message creates another one. The rules:
//! - every confirmed attempt is delivered;
//! - no attempt, confirmed or not, is delivered twice without the redelivered flag;
//! - first deliveries to a consumer follow the publish order of each channel;
//! - messages that were sent only once also keep their order across a publisher's channels;
//! - with message groups, these orders hold for each key. In addition, within a channel and key, no
//!   message is delivered to any consumer after a later one, not even as a redelivery;
//! - nothing arrives that was not sent.

use std::collections::BTreeMap;
use std::fmt;

use crate::report::grouped;

#[cfg(test)]
mod tests;

/// How many violations are printed individually below the table of counts.
const VIOLATIONS_SHOWN: usize = 10;

/// One publish attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Sending {
    /// The message's number among those of its publisher.
    pub message: u64,
    /// The publisher's channel; changes with every reconnect.
    pub channel: u32,
    /// Whether the broker acked the publish.
    pub confirmed: bool,
}

/// Identifies a publish attempt: the publisher's id, and the zero-based index of the attempt among
/// that publisher's.
pub type Key = (u32, u64);

/// The record of one delivery to a consumer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Receipt {
    pub key: Key,
    pub redelivered: bool,
}

/// All publishes and deliveries of a run.
#[derive(Debug, Clone, Default)]
pub struct History {
    /// Each publisher's publish attempts, in the order they were sent.
    pub sendings: BTreeMap<u32, Vec<Sending>>,
    /// Each consumer's deliveries, in arrival order. A consumer that reconnects counts as a new
    /// one.
    pub receipts: Vec<Vec<Receipt>>,
    /// The number of message groups, within each of which the order is strict. A publisher's
    /// attempts are assigned to the groups round-robin. 0 if the run has no message groups.
    pub message_groups: u64,
    /// Only with message groups: the deliveries to all consumers in arrival order, each with its
    /// consumer's index in `receipts`.
    pub arrivals: Vec<(usize, Key)>,
}

/// A violated guarantee.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Violation {
    /// Confirmed, and never delivered.
    Lost(Key),
    /// Delivered again without the redelivered flag.
    Duplicate(Key),
    /// The consumer received the attempt `late` after the attempt `after`, although `late` was
    /// published first.
    Order {
        consumer: usize,
        late: Key,
        after: Key,
    },
    /// A message was delivered that was never published.
    Unknown(Key),
}

/// What became of a run's publish attempts.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Account {
    pub confirmed: usize,
    /// The attempts that arrived at least once, confirmed or not.
    pub delivered: usize,
    /// The attempts that arrived although their publisher got no confirm.
    pub unconfirmed_delivered: usize,
    /// The deliveries that had the redelivered flag.
    pub redelivered: usize,
    pub violations: Vec<Violation>,
}

impl Account {
    /// The number of confirmed attempts that never arrived.
    pub fn lost(&self) -> usize {
        self.count(|violation| matches!(violation, Violation::Lost(_)))
    }

    fn count(&self, is_counted: impl Fn(&Violation) -> bool) -> usize {
        self.violations
            .iter()
            .filter(|violation| is_counted(violation))
            .count()
    }
}

/// A table, followed by the first violations if there are any.
impl fmt::Display for Account {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let twice = self.count(|violation| matches!(violation, Violation::Duplicate(_)));
        let late = self.count(|violation| matches!(violation, Violation::Order { .. }));
        let unknown = self.count(|violation| matches!(violation, Violation::Unknown(_)));
        let delivery_note = format!(
            "  ({} without a confirm; {} redeliveries with the flag)",
            grouped(self.unconfirmed_delivered as u64),
            grouped(self.redelivered as u64)
        );
        let mut rows = vec![
            ("confirmed", self.confirmed, ""),
            ("delivered", self.delivered, &delivery_note),
            ("lost", self.lost(), ""),
            ("delivered twice without the flag", twice, ""),
            ("out of order", late, ""),
        ];
        if unknown > 0 {
            rows.push(("damaged or never published", unknown, ""));
        }

        for (name, count, note) in rows {
            writeln!(out, "{name:<32} {:>10}{note}", grouped(count as u64))?;
        }
        for violation in self.violations.iter().take(VIOLATIONS_SHOWN) {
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
            Self::Order {
                late,
                after: (_, later_number),
                ..
            } => (
                late,
                format!("was delivered after its message {later_number}"),
            ),
            Self::Unknown(_) => {
                return write!(out, "a delivery is damaged, or nobody published it");
            }
        };
        write!(out, "message {number} of publisher {publisher} {problem}")
    }
}

/// What the checker knows of one publish attempt.
struct AttemptState {
    sending: Sending,
    /// Whether there was no other attempt for the same message.
    is_only_attempt: bool,
    /// The index of a consumer that has received this attempt: the last one of those checked so
    /// far. `None` if none has.
    consumer: Option<usize>,
    /// Whether it was delivered without the redelivered flag.
    is_delivered_unflagged: bool,
}

/// The state of each publish attempt, by publisher and by the attempt's index.
type Attempts = BTreeMap<u32, Vec<AttemptState>>;

/// A sequence of publish attempts that must be delivered in the order in which they were sent.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Sequence {
    publisher: u32,
    /// The publisher's channel. `None` is the sequence of the messages that were sent only once, on
    /// whichever channel.
    channel: Option<u32>,
    message_group: u64,
}

/// Finds deliveries that are out of order, by keeping the highest attempt index that was delivered
/// in each [`Sequence`].
struct OrderTracker {
    /// The number of message groups, which is 1 in a run without them.
    group_count: u64,
    highest_attempts: BTreeMap<Sequence, u64>,
}

impl OrderTracker {
    fn new(history: &History) -> Self {
        Self {
            group_count: history.message_groups.max(1),
            highest_attempts: BTreeMap::new(),
        }
    }

    /// Records a delivery in the sequence of `channel`. If a later attempt of that sequence was
    /// delivered before, returns the key of that attempt.
    fn record(&mut self, key: Key, channel: Option<u32>) -> Option<Key> {
        let (publisher, attempt) = key;
        let sequence = Sequence {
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
pub fn check(history: &History) -> Account {
    let mut account = Account::default();
    let mut attempts: Attempts = history
        .sendings
        .iter()
        .map(|(publisher, sendings)| (*publisher, undelivered_attempts(sendings)))
        .collect();

    for consumer in 0..history.receipts.len() {
        check_consumer(history, consumer, &mut attempts, &mut account);
    }
    check_message_group_order(history, &mut account);
    count_attempts(&attempts, &mut account);
    account
}

/// Checks one consumer's deliveries for unknown messages, duplicates and order, and marks their
/// attempts as delivered.
fn check_consumer(
    history: &History,
    consumer: usize,
    attempts: &mut Attempts,
    account: &mut Account,
) {
    let mut order = OrderTracker::new(history);
    for &Receipt { key, redelivered } in &history.receipts[consumer] {
        let Some(attempt) = find_attempt(attempts, key) else {
            account.violations.push(Violation::Unknown(key));
            continue;
        };
        let had_it_before = attempt.consumer == Some(consumer);
        attempt.consumer = Some(consumer);
        if redelivered {
            account.redelivered += 1;
            continue;
        }

        // The history does not say which of two consumers got a message first. So one delivery
        // without the redelivered flag is allowed, even if a flagged one to another consumer was
        // checked before it.
        let is_duplicate = attempt.is_delivered_unflagged || had_it_before;
        attempt.is_delivered_unflagged = true;
        if is_duplicate {
            account.violations.push(Violation::Duplicate(key));
            continue;
        }

        let mut overtaken_by = order.record(key, Some(attempt.sending.channel));
        if overtaken_by.is_none() && attempt.is_only_attempt {
            overtaken_by = order.record(key, None);
        }
        if let Some(after) = overtaken_by {
            account.violations.push(Violation::Order {
                consumer,
                late: key,
                after,
            });
        }
    }
}

fn find_attempt(attempts: &mut Attempts, key: Key) -> Option<&mut AttemptState> {
    let (publisher, index) = key;
    let index = usize::try_from(index).ok()?;
    attempts.get_mut(&publisher)?.get_mut(index)
}

/// Checks the order within each message group, across all consumers: no message may be delivered
/// after a later one of the same group and channel, not even as a redelivery.
fn check_message_group_order(history: &History, account: &mut Account) {
    let mut order = OrderTracker::new(history);
    for &(consumer, key) in &history.arrivals {
        let (publisher, index) = key;
        let sendings = history.sendings.get(&publisher);
        let Some(sending) = sendings.and_then(|sendings| sendings.get(index as usize)) else {
            continue;
        };
        if let Some(after) = order.record(key, Some(sending.channel)) {
            account.violations.push(Violation::Order {
                consumer,
                late: key,
                after,
            });
        }
    }
}

/// Counts the confirmed and the delivered attempts, and reports each confirmed one that no consumer
/// got as lost.
fn count_attempts(attempts: &Attempts, account: &mut Account) {
    for (&publisher, publisher_attempts) in attempts {
        for (index, attempt) in (0..).zip(publisher_attempts) {
            let is_confirmed = attempt.sending.confirmed;
            let is_delivered = attempt.consumer.is_some();
            if is_confirmed {
                account.confirmed += 1;
            }
            if is_delivered {
                account.delivered += 1;
            }
            if is_confirmed && !is_delivered {
                account.violations.push(Violation::Lost((publisher, index)));
            }
            if is_delivered && !is_confirmed {
                account.unconfirmed_delivered += 1;
            }
        }
    }
}

/// The states of one publisher's attempts before any delivery.
fn undelivered_attempts(sendings: &[Sending]) -> Vec<AttemptState> {
    let mut attempts_per_message: BTreeMap<u64, u32> = BTreeMap::new();
    for sending in sendings {
        *attempts_per_message.entry(sending.message).or_default() += 1;
    }

    sendings
        .iter()
        .map(|sending| AttemptState {
            sending: *sending,
            is_only_attempt: attempts_per_message[&sending.message] == 1,
            consumer: None,
            is_delivered_unflagged: false,
        })
        .collect()
}

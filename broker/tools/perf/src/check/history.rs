//! Checks the history that publishers and consumers observed against the delivery guarantees.
//! `--check` and the test suites with real nodes use it.
//!
//! The checker is a pure function of a finished run's records. A `Sending` is one publish attempt;
//! retrying an unconfirmed message creates another one. The rules:
//! - every confirmed attempt is delivered;
//! - no attempt, confirmed or not, is delivered twice without the redelivered flag;
//! - first deliveries to a consumer follow the publish order of each channel;
//! - messages that were sent only once also keep their order across a publisher's channels;
//! - with message groups, these orders hold for each key. And in a channel's order, no delivery to
//!   any consumer goes back, not even a redelivery;
//! - nothing arrives that was not sent.

use std::collections::BTreeMap;
use std::fmt;

use crate::report::grouped;

#[cfg(test)]
mod tests;

/// How many violations an account spells out.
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

/// A publisher's id and the zero-based index of one of its publish attempts.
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
    /// The number of message groups in strict order, which each publisher's attempts use in turn; 0
    /// without them.
    pub message_groups: u64,
    /// With message groups: the deliveries to all consumers in arrival order, each with its
    /// consumer.
    pub arrivals: Vec<(usize, Key)>,
}

/// A violated guarantee.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Violation {
    /// Confirmed, and never delivered.
    Lost(Key),
    /// Delivered again without the redelivered flag.
    Duplicate(Key),
    /// The consumer got a delivery of `late` after `after`, although `late` was published first.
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
        let besides = format!(
            "  ({} without a confirm; {} redeliveries with the flag)",
            grouped(self.unconfirmed_delivered as u64),
            grouped(self.redelivered as u64)
        );
        let rows = [
            ("confirmed", self.confirmed, ""),
            ("delivered", self.delivered, &besides),
            ("lost", self.lost(), ""),
            ("delivered twice without the flag", twice, ""),
            ("out of order", late, ""),
        ];
        let rare = (unknown > 0).then_some(("damaged or never published", unknown, ""));
        for (name, count, note) in rows.into_iter().chain(rare) {
            writeln!(out, "{name:<32} {:>10}{note}", grouped(count as u64))?;
        }
        let mut first = self.violations.iter().take(VIOLATIONS_SHOWN);
        first.try_for_each(|violation| writeln!(out, "  {violation}"))
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ((publisher, number), what) = match self {
            Self::Lost(key) => (key, "was confirmed and never delivered".to_owned()),
            Self::Duplicate(key) => (key, "was delivered twice without the flag".to_owned()),
            Self::Order { late, after, .. } => {
                (late, format!("was delivered after its message {}", after.1))
            }
            Self::Unknown(_) => {
                return write!(out, "a delivery is damaged, or nobody published it");
            }
        };
        write!(out, "message {number} of publisher {publisher} {what}")
    }
}

/// What the checker knows of one publish attempt.
struct Fate {
    sending: Sending,
    /// Whether there was no other attempt for the same message.
    is_only_attempt: bool,
    /// The last consumer that got it.
    consumer: Option<usize>,
    /// Whether it was delivered without the redelivered flag.
    is_delivered_unflagged: bool,
}

/// Checks every rule.
pub fn check(history: &History) -> Account {
    let mut account = Account::default();
    let publishers = history.sendings.iter();
    let mut fates: BTreeMap<u32, Vec<Fate>> = publishers
        .map(|(id, sendings)| (*id, fates_of(sendings)))
        .collect();
    for (consumer, receipts) in history.receipts.iter().enumerate() {
        // The last attempt seen per (publisher, channel, message group). Channel `None` tracks the
        // messages that were sent only once.
        let mut last: BTreeMap<(u32, Option<u32>, u64), u64> = BTreeMap::new();
        for &Receipt { key, redelivered } in receipts {
            let (publisher, number) = key;
            let of_publisher = fates.get_mut(&publisher).zip(usize::try_from(number).ok());
            let Some(fate) = of_publisher.and_then(|(fates, index)| fates.get_mut(index)) else {
                account.violations.push(Violation::Unknown(key));
                continue;
            };
            let had_it = fate.consumer.replace(consumer) == Some(consumer);
            if redelivered {
                account.redelivered += 1;
                continue;
            }
            // A history does not say which of two consumers got a message first, so one of them may
            // lack the flag.
            if std::mem::replace(&mut fate.is_delivered_unflagged, true) || had_it {
                account.violations.push(Violation::Duplicate(key));
                continue;
            }
            let across = fate.is_only_attempt.then_some(None);
            for lane in [Some(fate.sending.channel)].into_iter().chain(across) {
                let seen = last
                    .entry((publisher, lane, number % history.message_groups.max(1)))
                    .or_insert(number);
                if *seen > number {
                    let late = key;
                    let after = (publisher, *seen);
                    account.violations.push(Violation::Order {
                        consumer,
                        late,
                        after,
                    });
                    break;
                }
                *seen = number;
            }
        }
    }
    let mut last = BTreeMap::new();
    for &(consumer, late @ (publisher, number)) in &history.arrivals {
        let Some(sending) = history
            .sendings
            .get(&publisher)
            .and_then(|all| all.get(number as usize))
        else {
            continue;
        };
        let seen = last
            .entry((
                publisher,
                sending.channel,
                number % history.message_groups.max(1),
            ))
            .or_insert(number);
        if *seen > number {
            account.violations.push(Violation::Order {
                consumer,
                late,
                after: (publisher, *seen),
            });
        }
        *seen = number.max(*seen);
    }
    for (publisher, fates) in fates {
        for (number, fate) in (0..).zip(fates) {
            account.confirmed += usize::from(fate.sending.confirmed);
            account.delivered += usize::from(fate.consumer.is_some());
            match (fate.sending.confirmed, fate.consumer.is_some()) {
                (true, false) => account
                    .violations
                    .push(Violation::Lost((publisher, number))),
                (false, true) => account.unconfirmed_delivered += 1,
                _ => {}
            }
        }
    }
    account
}

/// The fates of one publisher's attempts before any delivery.
fn fates_of(sendings: &[Sending]) -> Vec<Fate> {
    let mut attempts: BTreeMap<u64, u32> = BTreeMap::new();
    for sending in sendings {
        *attempts.entry(sending.message).or_default() += 1;
    }
    let fate = |sending: &Sending| Fate {
        sending: *sending,
        is_only_attempt: attempts[&sending.message] == 1,
        consumer: None,
        is_delivered_unflagged: false,
    };
    sendings.iter().map(fate).collect()
}

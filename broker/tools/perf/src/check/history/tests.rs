use super::Violation::{Duplicate, Lost, NeverPublished, OutOfOrder};
use super::*;

/// `"1 2? /3"`: messages 1 and 2 on a first channel, 2 unconfirmed, then 3 on a second one; the
/// publisher is 0.
fn sent(text: &str) -> BTreeMap<u32, Vec<PublishAttempt>> {
    let mut channel = 0;
    let sendings = text.split_whitespace().map(|word| {
        let rest = word.strip_prefix('/');
        channel += u32::from(rest.is_some());
        let rest = rest.unwrap_or(word);
        let number = rest.strip_suffix('?');
        PublishAttempt {
            message_number: number.unwrap_or(rest).parse().expect("a number"),
            channel,
            confirmed: number.is_none(),
        }
    });
    BTreeMap::from([(0, sendings.collect())])
}

/// `"0 1r | 2"`: one consumer gets publish attempts 0 and 1 (redelivered), and another gets
/// attempt 2.
fn received(text: &str) -> Vec<Vec<DeliveryRecord>> {
    let receipt = |word: &str| {
        let number = word.strip_suffix('r');
        let attempt_id = (0, number.unwrap_or(word).parse().expect("a number"));
        DeliveryRecord {
            attempt_id,
            redelivered: number.is_some(),
        }
    };
    text.split('|')
        .map(|one| one.split_whitespace().map(receipt).collect())
        .collect()
}

#[track_caller]
fn good(sendings: &str, receipts: &str) -> CheckReport {
    bad(sendings, receipts, &[])
}

#[track_caller]
fn bad(sendings: &str, receipts: &str, expected: &[Violation]) -> CheckReport {
    let account = check_history(&History {
        publish_attempts: sent(sendings),
        deliveries: received(receipts),
        ..History::default()
    });
    assert_eq!(account.violations, expected, "{sendings} / {receipts}");
    account
}

#[test]
fn an_undisturbed_run_is_good() {
    let expected = CheckReport {
        confirmed: 3,
        delivered: 3,
        ..CheckReport::default()
    };
    assert_eq!(good("1 2 3", "0 1 2"), expected);
    good("", "");
}

#[test]
fn the_account_counts_each_kind_of_violation() {
    let account = check_history(&History {
        publish_attempts: sent("1 2 3 4 5?"),
        deliveries: received("2 1 4 | 2 3r 9"),
        ..History::default()
    });
    let expected = "\
confirmed                                 4
delivered                                 4  (1 without a confirm; 1 redeliveries with the flag)
lost                                      1
delivered twice without the flag          1
out of order                              1
damaged or never published                1
  message 1 of publisher 0 was delivered after its message 2
  message 2 of publisher 0 was delivered twice without the flag
  a delivery is damaged, or nobody published it
  message 0 of publisher 0 was confirmed and never delivered
";
    assert_eq!(account.to_string(), expected);
}

#[test]
fn a_loss_is_seen() {
    bad("1 2 3", "0 2", &[Lost((0, 1))]);
    bad("1", "", &[Lost((0, 0))]);
    // Delivering the retry does not make up for losing a confirmed first attempt.
    bad("1 /1", "1", &[Lost((0, 0))]);
    good("1? 2? 3", "2");
    good("1? /1", "1");
    // A redelivery alone is enough: the first delivery went to a consumer that died.
    good("1 2", "0r 1r");
}

#[test]
fn a_duplicate_without_the_flag_is_seen() {
    bad("1 2", "0 0 1", &[Duplicate((0, 0))]);
    bad("1 2", "0 1 | 1", &[Duplicate((0, 1))]);
    bad("1", "0r 0", &[Duplicate((0, 0))]);
    good("1", "0r | 0");
    // An unconfirmed message must not be duplicated either.
    bad("1?", "0 | 0", &[Duplicate((0, 0))]);
    let account = good("1 2", "0 1 | 0r 1r 1r");
    assert_eq!((account.delivered, account.redelivered), (2, 3));
    // Delivering both attempts of a retried message is not a duplicate.
    assert_eq!(good("1? /1", "0 1").unconfirmed_delivered, 1);
}

#[test]
fn order_violations_are_seen() {
    let late = |consumer, late, after| OutOfOrder {
        consumer,
        late: (0, late),
        after: (0, after),
    };
    bad("1 2 3", "0 2 1", &[late(0, 1, 2)]);
    bad("1 2 3", "2 | 1 0", &[late(1, 0, 1)]);
    // Order must also hold across channels, for messages that were sent only once.
    bad("1 2 /3 4", "0 2 1 3", &[late(0, 1, 2)]);
    // Consumers share a queue: neither sees all of it.
    good("1 2 3 4", "0 2 | 1 3");
    // A requeued message arrives late, marked as redelivered.
    good("1 2 3", "0 2 1r");
    // The queue may receive an earlier channel's publishes after those of the next channel.
    good("1 2? 3? /2 3", "0 3 1 4 2");
    // But each channel keeps its own order.
    bad("1 2? 3? /2 3", "0 2 1 3 4", &[late(0, 1, 2)]);
}

#[test]
fn what_was_never_sent_is_seen() {
    bad("1", "0 1", &[NeverPublished((0, 1))]);
    let stranger = DeliveryRecord {
        attempt_id: (7, 0),
        redelivered: false,
    };
    let history = History {
        publish_attempts: BTreeMap::new(),
        deliveries: vec![vec![stranger]],
        ..History::default()
    };
    assert_eq!(check_history(&history).violations, [NeverPublished((7, 0))]);
}

#[test]
fn with_message_groups_only_other_keys_may_pass_and_not_even_a_redelivery_goes_back() {
    let violations = |arrivals: &str| {
        let deliveries = received(arrivals);
        let deliveries_in_order = deliveries[0]
            .iter()
            .map(|receipt| (0, receipt.attempt_id))
            .collect();
        check_history(&History {
            publish_attempts: sent("1 2 3 4"),
            deliveries,
            message_group_count: 2,
            deliveries_in_order,
        })
        .violations
    };
    assert_eq!(violations("1 3 0 0r 2"), []);
    assert_eq!(
        violations("0 1 2 0r 3"),
        [OutOfOrder {
            consumer: 0,
            late: (0, 0),
            after: (0, 2)
        }]
    );
}

//! Explains why a queue's messages are or are not being delivered, and which settings are in
//! effect.

use serde_json::Value;
use warren_api::{Cause, FindingRow, OverruledRow, SettingRow, Severity};
use warren_directory::statistics::{QueueMetrics, RowKind, SampleRanges};
use warren_machines::base::{Losses, MessageBalance};
use warren_machines::metadata::arguments::{Arguments, Overflow};
use warren_machines::metadata::{Kind, Queue};
use warren_machines::queue::{LimitingRate, ListedMessageGroup, MessageGroupList};
use warren_model::message::marks::MARKS_HEADER;
use warren_proto::NodeId;
use warren_proto::record::RemovalReason;

use crate::clients;
use crate::cluster::listings;
use crate::cluster::members::{counted_by, leader_of};
use crate::cluster::partitions;
use crate::cluster::sickness;
use crate::cluster::votes;
use crate::cluster::votes::QuorumLoss;
use crate::local::Replica;
use crate::queues::message_groups;
use crate::statistics;
use crate::topology::policy_effect::ties;
use crate::{Broker, Rows, json};
use warren_api::arguments::to_json;

/// The state of a consumer that may explain a backlog.
#[derive(Clone, Debug, Default)]
struct ConsumerFacts {
    /// A display name, made of its tag and connection.
    name: String,
    /// The consumer's prefetch count; 0: no limit.
    prefetch: u64,
    lacks_link_credit: bool,
    unsettled: u64,
    /// Whether the consumer is on standby while another one is the single active consumer.
    waits: bool,
    /// Whether output is waiting for the consumer's client to read from its socket.
    is_blocked: bool,
}

/// The state of a queue that may affect its throughput.
#[derive(Clone, Debug, Default)]
struct QueueDiagnostics {
    is_stream: bool,
    has_leader: bool,
    /// Nodes with a replica that do not answer.
    missing: Vec<String>,
    quorum_loss: Option<QuorumLoss>,
    /// Why a replica has crashed, if one has.
    crash: Option<String>,
    /// The node with the best replica, and that replica's number of messages.
    best_count: Option<(String, u64)>,
    ready: u64,
    ready_bytes: u64,
    unacked: u64,
    /// Requeued messages that wait for their retry delay.
    delayed: u64,
    /// Connections that have just got messages which are suspected of crashing consumers.
    probations: u64,
    /// Messages on their way to the dead-letter exchange.
    dead: u64,
    consumers: Vec<ConsumerFacts>,
    /// The rate at which messages enter the queue, per second.
    rate_in: f64,
    rate_out: f64,
    settings: Arguments,
    /// The nodes that are short of memory or disk.
    alarms: Vec<String>,
    /// What is wrong with the disk of the leader's node, if that is sick.
    sick_leader: Option<String>,
    /// What is wrong with each sick disk that has another replica.
    sick_followers: Vec<String>,
    /// The nodes whose clients the leader cannot serve.
    cut_off: Vec<String>,
    losses: Losses,
    balance: Option<MessageBalance>,
    /// If all ready messages wait behind unsettled ones: the largest message groups that do, as far
    /// as the caller may know.
    held_up: Option<Vec<ListedMessageGroup>>,
    /// The rate limit that keeps ready messages from consumers with credit, if one does.
    limiting_rate: Option<LimitingRate>,
}

/// Formats a number with thousands separators: 1,234,567.
pub(crate) fn grouped(number: u64) -> String {
    let digits = number.to_string();
    let mut text = String::new();
    for (place, digit) in digits.chars().enumerate() {
        if place > 0 && (digits.len() - place).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

/// Formats a message count with the matching verb form: "1 message waits", "2 messages wait".
fn messages(count: u64, verb: &str) -> String {
    match (count, verb) {
        (1, "are") => "1 message is".to_owned(),
        (1, _) => format!("1 message {verb}s"),
        (many, _) => format!("{} messages {verb}", grouped(many)),
    }
}

/// Formats a duration in the largest unit that fits.
fn duration(seconds: f64) -> String {
    let (count, unit) = match seconds {
        s if s < 90.0 => (s, "seconds"),
        s if s < 5_400.0 => (s / 60.0, "minutes"),
        s if s < 172_800.0 => (s / 3_600.0, "hours"),
        s => (s / 86_400.0, "days"),
    };
    match count.round().max(1.0) {
        1.0 => format!("1 {}", unit.trim_end_matches('s')),
        many => format!("{many} {unit}"),
    }
}

/// The findings for a queue, the most serious first.
fn findings(diagnostics: &QueueDiagnostics) -> Vec<FindingRow> {
    let mut findings = Vec::new();
    let mut add = |severity, finding: String, advice: &str| {
        findings.push(FindingRow {
            severity,
            finding,
            advice: advice.to_owned(),
        });
    };
    let contents = || match &diagnostics.best_count {
        Some((node, count)) => format!(
            "{} in the replica on {node}, which may lag",
            messages(*count, "are")
        ),
        None => "The number of messages is unknown: no replica can tell it".to_owned(),
    };
    // An idle leader does not notice that it has lost its majority.
    if let Some(QuorumLoss { finding, advice }) = &diagnostics.quorum_loss {
        add(
            Severity::Problem,
            format!("The queue has lost its majority: {finding}"),
            advice,
        );
        add(Severity::Info, contents(), "");
        return findings;
    }
    if !diagnostics.has_leader {
        let (finding, advice) = match &diagnostics.crash {
            Some(crash) => (
                format!("The queue has no leader, and a replica has crashed: {crash}"),
                "Try again with resume_queue, leave the entry out with its option --skip-entry, or \
                 delete the queue",
            ),
            None => (
                "The queue has no leader at the moment".to_owned(),
                "A majority of its replicas can vote, and elects one within seconds",
            ),
        };
        add(Severity::Problem, finding, advice);
        add(Severity::Info, contents(), "");
        return findings;
    }
    if diagnostics.losses.may_be_truncated {
        add(
            Severity::Warning,
            "The queue may have lost messages: its only replica has gone on with an old or damaged store".to_owned(),
            "That node's log says when. Give the queue more replicas",
        );
    }
    if let Losses {
        entries: entries @ 1..,
        messages: count,
        ..
    } = diagnostics.losses
    {
        let noun = if entries == 1 { "entry" } else { "entries" };
        let known = if count > 0 {
            format!("at least {} gone", messages(count, "are"))
        } else {
            "the messages there are gone".into()
        };
        add(
            Severity::Warning,
            format!(
                "The queue has lost {entries} log {noun}, wholly or in part, of which no replica \
                 had an intact copy: {known}"
            ),
            "The leader's log says when. Check the disks, and give the queue more replicas",
        );
    }
    if let Some(sickness) = &diagnostics.sick_leader {
        add(
            Severity::Problem,
            format!("{sickness}. That node leads the queue, so confirms wait for its disk"),
            "Check that node's volume. The node hands the queue over when it is used, if the other \
             replicas are a majority",
        );
    }
    for sickness in &diagnostics.sick_followers {
        add(
            Severity::Warning,
            format!("{sickness}. Its replica does not lead, and may fall behind"),
            "Check that node's volume. The queue waits for it only if another replica fails",
        );
    }
    if !diagnostics.cut_off.is_empty() {
        add(
            Severity::Problem,
            format!(
                "Clients of {} cannot reach the queue's leader",
                diagnostics.cut_off.join(" and ")
            ),
            "Let all nodes connect to each other's cluster port. The queue then serves these \
             clients again by itself",
        );
    }
    if !diagnostics.alarms.is_empty() {
        add(
            Severity::Problem,
            format!(
                "Publishers are blocked, because {}",
                diagnostics.alarms.join(" and ")
            ),
            "Consume or delete messages, or give the node more room. Consumers go on meanwhile",
        );
    }
    if diagnostics.dead > 0 {
        let exchange = diagnostics
            .settings
            .dead_letter_exchange
            .as_deref()
            .unwrap_or_default();
        add(
            Severity::Warning,
            format!(
                "{} for the dead-letter exchange '{exchange}'",
                messages(diagnostics.dead, "wait")
            ),
            "Look whether that exchange exists and leads to a queue that has room",
        );
    }
    let limits = [
        (
            diagnostics.settings.len_max,
            diagnostics.ready,
            "max-length",
        ),
        (
            diagnostics.settings.bytes_max,
            diagnostics.ready_bytes,
            "max-length-bytes",
        ),
    ];
    let full = limits
        .into_iter()
        .find(|(max, now, _)| max.is_some_and(|max| *now >= max && max > 0));
    if let Some((Some(max), _, limit)) = full
        && !diagnostics.is_stream
    {
        let max = grouped(max);
        match diagnostics.settings.overflow {
            Overflow::DropHead if diagnostics.settings.grouping.is_some() => add(
                Severity::Warning,
                format!(
                    "The queue is full ({limit} {max}): each new message pushes out the oldest one \
                     of the longest message group"
                ),
                "",
            ),
            Overflow::DropHead => add(
                Severity::Warning,
                format!(
                    "The queue is full ({limit} {max}): each new message pushes out the oldest one"
                ),
                "",
            ),
            Overflow::RejectPublish | Overflow::RejectPublishDlx => add(
                Severity::Problem,
                format!("The queue is full ({limit} {max}) and refuses new messages"),
                "Consume some, or raise the limit",
            ),
        }
    }
    if diagnostics.is_stream {
        let readers = diagnostics.consumers.len();
        add(
            Severity::Info,
            format!("A stream keeps its messages when they are read; it has {readers} readers"),
            "",
        );
        return sorted(findings);
    }
    if !diagnostics.missing.is_empty() {
        let missing = diagnostics.missing.join(", ");
        add(
            Severity::Warning,
            format!(
                "{missing} has a replica and does not answer; the other replicas continue without \
                 it"
            ),
            "",
        );
    }
    if diagnostics.delayed > 0 {
        add(
            Severity::Info,
            format!(
                "{} to be delivered again after a delay",
                messages(diagnostics.delayed, "wait")
            ),
            "The setting delayed-retry-min says for how long",
        );
    }
    if diagnostics.probations > 0 {
        let who = match diagnostics.probations {
            1 => "1 connection gets".to_owned(),
            many => format!("{} connections get", grouped(many)),
        };
        add(
            Severity::Warning,
            format!(
                "Consumers have crashed with the same messages, so {who} these suspects a few at \
                 a time"
            ),
            "Look in the workers' logs for a message that crashes them, and stop workers with an \
             orderly close",
        );
    }
    add_pace(diagnostics, &mut findings);
    sorted(findings)
}

/// Adds the findings about consumers and the delivery rate.
fn add_pace(diagnostics: &QueueDiagnostics, findings: &mut Vec<FindingRow>) {
    let mut add = |severity, finding: String, advice: &str| {
        findings.push(FindingRow {
            severity,
            finding,
            advice: advice.to_owned(),
        });
    };
    let active: Vec<&ConsumerFacts> = diagnostics
        .consumers
        .iter()
        .filter(|consumer| !consumer.waits)
        .collect();
    let is_full = |consumer: &&&ConsumerFacts| {
        consumer.lacks_link_credit
            || (consumer.prefetch > 0 && consumer.unsettled >= consumer.prefetch)
    };
    let full: Vec<&&ConsumerFacts> = active.iter().filter(is_full).collect();
    let most = active.iter().max_by_key(|consumer| consumer.unsettled);
    let is_moving = diagnostics.rate_out > 0.0;
    match (diagnostics.ready, diagnostics.unacked) {
        (0, 0) => add(
            Severity::Info,
            "The queue is empty: nothing waits".to_owned(),
            "",
        ),
        (0, unacked) => {
            let whose = most.filter(|consumer| consumer.unsettled > 0);
            let whose = whose.map_or(String::new(), |consumer| {
                format!("; {} holds {}", consumer.name, grouped(consumer.unsettled))
            });
            let finding = format!(
                "{} with consumers and not acknowledged yet{whose}",
                messages(unacked, "are")
            );
            add(Severity::Info, finding, "");
        }
        (ready, _) if diagnostics.consumers.is_empty() => add(
            Severity::Problem,
            format!(
                "Nobody consumes: {} and the queue has no consumer",
                messages(ready, "wait")
            ),
            "Start a consumer, or look why it lost its connection",
        ),
        (_, _) if let Some(limit) = diagnostics.limiting_rate => {
            let row = rate_limit_finding(diagnostics, limit);
            add(row.severity, row.finding, &row.advice);
        }
        (ready, _) if let Some(held_up) = &diagnostics.held_up => add(
            if is_moving {
                Severity::Info
            } else {
                Severity::Warning
            },
            format!(
                "{} behind the unsettled ones of message groups{}",
                messages(ready, "wait"),
                holders(held_up)
            ),
            "More consumers would not help. A slow job holds up all keys that its worker has \
             prefetched, so keep the prefetch limit low. See list_message_groups, and the setting \
             message-group-concurrency",
        ),
        (ready, _)
            if full.len() == active.len()
                && !is_moving
                && full.iter().any(|consumer| consumer.lacks_link_credit) =>
        {
            add(
                Severity::Problem,
                format!("No consumer has credit; {}", messages(ready, "wait")),
                "An AMQP 1.0 client must grant link credit and keep its window open: see \
                 list_links and list_sessions",
            )
        }
        (ready, _) if !full.is_empty() && full.len() == active.len() && !is_moving => {
            let slowest = most.map_or("", |consumer| consumer.name.as_str());
            let who = match full.len() {
                1 => format!("The only consumer, {slowest}, holds"),
                many => format!("All {many} consumers hold"),
            };
            add(
                Severity::Problem,
                format!(
                    "{who} as many unacknowledged messages as the prefetch limit allows; {}",
                    messages(ready, "wait")
                ),
                "Look at what the consumer does with its messages: it gets more as soon as it \
                 acknowledges",
            );
        }
        (ready, _) if is_moving => {
            let left = diagnostics.rate_out - diagnostics.rate_in;
            #[expect(clippy::cast_precision_loss, reason = "for people to look at")]
            let when = if left > 0.0 {
                format!(
                    "at this pace the queue is empty in {}",
                    duration(ready as f64 / left)
                )
            } else {
                "more arrive than leave".to_owned()
            };
            let severity = if left > 0.0 {
                Severity::Info
            } else {
                Severity::Warning
            };
            let advice = match (left > 0.0, full.len() == active.len()) {
                (true, _) => "",
                (false, true) => {
                    "All consumers are busy up to their prefetch limit or credit: more consumers \
                     would help"
                }
                (false, false) => {
                    "Consumers have room: publishers are faster than the consumers' connections"
                }
            };
            let finding = format!(
                "{}; {:.0}/s arrive, {:.0}/s are delivered: {when}",
                messages(ready, "wait"),
                diagnostics.rate_in,
                diagnostics.rate_out
            );
            add(severity, finding, advice);
        }
        (ready, _) => {
            let blocked = active.iter().find(|consumer| consumer.is_blocked);
            let (finding, advice) = match blocked {
                Some(consumer) => (
                    format!(
                        "{}, and the connection of {} does not read",
                        messages(ready, "wait"),
                        consumer.name
                    ),
                    "The client is busy or hangs: what it was sent waits in the network",
                ),
                None => (
                    format!(
                        "{}, and none was delivered in the last seconds",
                        messages(ready, "wait")
                    ),
                    "",
                ),
            };
            add(Severity::Warning, finding, advice);
        }
    }
    let waiting = diagnostics.consumers.len() - active.len();
    if diagnostics.settings.single_active_consumer && waiting > 0 {
        let who = active
            .first()
            .map_or("none", |consumer| consumer.name.as_str());
        add(
            Severity::Info,
            format!("Single active consumer: only {who} is served, {waiting} wait for it to end"),
            "",
        );
    }
}

/// The finding for a queue whose consumers would take more than this rate limit lets through.
fn rate_limit_finding(diagnostics: &QueueDiagnostics, limit: LimitingRate) -> FindingRow {
    let settings = &diagnostics.settings;
    let (setting, rate) = match limit {
        LimitingRate::Queue => ("delivery-rate", settings.delivery_rate),
        LimitingRate::Key | LimitingRate::CountedKeys => {
            ("message-group-rate", settings.message_group_rate())
        }
    };
    let cause = match limit {
        LimitingRate::Queue => "for the rate limit",
        LimitingRate::Key => "for the rate limit of their keys",
        LimitingRate::CountedKeys => "because the queue counts the rates of too many keys",
    };
    let rate = rate.map_or_else(String::new, |rate| format!(" {rate}"));
    let mut finding = format!(
        "{} {cause} ({setting}{rate})",
        messages(diagnostics.ready, "wait")
    );
    let mut severity = Severity::Info;
    if diagnostics.rate_in > diagnostics.rate_out {
        severity = Severity::Warning;
        finding.push_str(": more arrive than leave");
    }
    FindingRow {
        severity,
        finding,
        advice: format!("More consumers would not help: see the setting {setting}"),
    }
}

/// The findings about single message groups, and about messages that are in none. They name keys
/// only if `shows_keys` is set.
fn message_group_findings(
    list: &MessageGroupList,
    settings: &Arguments,
    shows_keys: bool,
) -> Vec<FindingRow> {
    let name = |key: &str| {
        if shows_keys {
            format!("Message group '{key}'")
        } else {
            "A message group".to_owned()
        }
    };
    let mut findings = Vec::new();
    if let Some(group) = &list.passed_over {
        findings.push(FindingRow {
            severity: Severity::Warning,
            finding: format!(
                "{} was passed over for the last {} deliveries, because consumers hold {} of its \
                 messages",
                name(&group.key),
                grouped(group.missed_deliveries),
                grouped(group.unsettled)
            ),
            advice: "If workers prefetch or park jobs, set message-group-fairness to jobs"
                .to_owned(),
        });
    }
    if let Some(len_max) = settings.message_group_len_max()
        && let Some(group) = list.largest.iter().find(|group| {
            group.ready >= len_max && !group.key.is_empty() && !group.has_outdated_key
        })
    {
        findings.push(FindingRow {
            severity: Severity::Warning,
            finding: format!(
                "{} is full (message-group-max-length {}) and refuses new messages",
                name(&group.key),
                grouped(len_max)
            ),
            advice: "See list_message_groups for other full ones".to_owned(),
        });
    }
    if list.waiting_with_unknown_key > 0 {
        findings.push(FindingRow {
            severity: Severity::Info,
            finding: format!(
                "{} from before the queue's key was set or changed. Such messages leave first, and \
                 their keys are unknown",
                messages(list.waiting_with_unknown_key, "are")
            ),
            advice: String::new(),
        });
    }
    findings
}

/// What the first few of these message groups wait for, as the end of a sentence.
fn holders(held_up: &[ListedMessageGroup]) -> String {
    let waiting = held_up
        .iter()
        .filter(|group| group.ready > 0 && group.unsettled > 0)
        .take(3);
    String::from_iter(waiting.map(
        |ListedMessageGroup {
             key,
             ready,
             consumer,
             ..
         }| {
            let cause = match consumer.as_deref() {
                None => "a delayed retry".to_owned(),
                Some("") => "a client that has used basic.get".to_owned(),
                Some(tag) => format!("consumer '{tag}'"),
            };
            format!("; {} of '{key}' for {cause}", grouped(*ready))
        },
    ))
}

/// The balance in a sentence.
fn sum_up(
    &MessageBalance {
        taken_in,
        waiting,
        unsettled,
        on_its_way,
        gone,
    }: &MessageBalance,
) -> String {
    let reasons = gone.iter().filter(|(_, count)| *count > 0);
    let reasons: Vec<String> = reasons
        .map(|(exit, count)| format!("{} {}", grouped(count), exit.name()))
        .collect();
    let reasons = if reasons.is_empty() {
        String::new()
    } else {
        format!(" ({})", reasons.join(", "))
    };
    let [taken_in, waiting, unsettled, on_its_way, gone] = [
        taken_in,
        waiting,
        unsettled,
        on_its_way,
        gone.iter().map(|(_, count)| count).sum(),
    ]
    .map(grouped);
    format!(
        "{taken_in} taken in = {waiting} waiting + {unsettled} unsettled + {on_its_way} on their \
         way + {gone} gone{reasons}"
    )
}

/// The finding about the messages that de-duplication has dropped, if there are any.
fn dropped_repeats(balance: &MessageBalance) -> Option<FindingRow> {
    let count = balance.gone[RemovalReason::Duplicate];
    if count == 0 {
        return None;
    }
    Some(FindingRow {
        severity: Severity::Info,
        finding: format!(
            "{} gone because de-duplication has confirmed and dropped repeats",
            messages(count, "are")
        ),
        advice: format!(
            "If jobs are missing, look whether different jobs share a key, and whether retries \
             keep the header {MARKS_HEADER} of their delivery"
        ),
    })
}

/// Warnings about the messages that were dropped for a reason that their users may not expect.
fn surprises(balance: MessageBalance) -> impl Iterator<Item = FindingRow> {
    let reasons = [
        (
            RemovalReason::DeliveryLimit,
            "too many deliveries have failed",
            "Set a dead-letter exchange, or raise delivery-limit",
        ),
        (
            RemovalReason::NoRoute,
            "the exchange led to no queue",
            "Look whether the exchange exists, and at its bindings",
        ),
        (
            RemovalReason::Refused,
            "a target was full",
            "Raise its limit, or use the dead-letter strategy at-least-once",
        ),
        (
            RemovalReason::Cycle,
            "dead-lettering went in a cycle",
            "Look at the bindings of the dead-letter exchange",
        ),
    ];
    reasons
        .into_iter()
        .filter(move |(exit, ..)| balance.gone[*exit] > 0)
        .map(move |(exit, why, advice)| FindingRow {
            severity: Severity::Warning,
            finding: format!("{} gone because {why}", messages(balance.gone[exit], "are")),
            advice: advice.to_owned(),
        })
}

fn sorted(mut findings: Vec<FindingRow>) -> Vec<FindingRow> {
    findings.sort_by_key(|finding| finding.severity);
    findings
}

fn settings(queue: &Queue) -> Vec<SettingRow> {
    let arguments = to_json(&queue.arguments.decode());
    let policies = [
        ("policy", &queue.policies.user),
        ("operator policy", &queue.policies.operator),
    ];
    let row = |(name, value): (&str, Value)| {
        let mut said = Vec::new();
        if let Some(value) = arguments.get(format!("x-{name}")) {
            said.push(("argument", String::new(), value.clone()));
        }
        for (source, policy) in policies {
            let Some(policy) = policy else { continue };
            if let Some(value) = policy.submitted.definition.get(name) {
                said.push((source, policy.submitted.name.clone(), value.clone()));
            }
        }
        // Find the source (argument or policy) of the effective value. For two keys any string
        // matches, because an age can be written in different units, and the locator `balanced` has
        // older names.
        let has_synonyms = matches!(name, "max-age" | "queue-leader-locator");
        let is_it = |said: &Value| *said == value || (has_synonyms && said.is_string());
        let winner = said.iter().position(|(_, _, said)| is_it(said));
        let (source, policy, _) = winner.map_or_else(
            || ("default", String::new(), Value::Null),
            |place| said.remove(place),
        );
        let overruled = said
            .into_iter()
            .map(|(source, policy, value)| OverruledRow {
                source: source.to_owned(),
                policy,
                value,
            });
        SettingRow {
            name: name.to_owned(),
            value,
            source: source.to_owned(),
            policy,
            overruled: overruled.collect(),
        }
    };
    queue
        .settings
        .effective_settings(queue.kind)
        .into_iter()
        .map(row)
        .collect()
}

/// Also explains the delayed exchange and the oldest ended queue that have this name. The keys
/// of message groups are parts of messages, so not every caller may see them.
pub(crate) async fn explain_queue(
    broker: &Broker,
    vhost: &str,
    name: &str,
    shows_keys: bool,
) -> Rows {
    let catalog = broker.catalog();
    let delays = catalog
        .exchange(vhost, name)
        .and_then(|exchange| catalog.queue_by_group(exchange.delay_queue_group()?));
    let ended = catalog
        .ended_queues(vhost)
        .find(|queue| *queue.name == *name);
    let waits = "It goes when its dead letters have a route and room: see list_ended_queues and discard_ended_queue";
    let mut found = Vec::new();
    for (queue, severity, subject, advice) in [
        (
            catalog.queue(vhost, name),
            Severity::Info,
            "Since its declaration",
            "",
        ),
        (
            delays,
            Severity::Info,
            "The delayed exchange of this name",
            "",
        ),
        (
            ended,
            Severity::Warning,
            "A deleted queue of this name still hands on dead letters",
            waits,
        ),
    ] {
        let Some(queue) = queue else { continue };
        let mut diagnostics = diagnostics_of(broker, queue).await;
        let may_hold_back = queue.settings.grouping.is_some() || queue.settings.has_rate_limit();
        if diagnostics.ready > 0
            && may_hold_back
            && let Ok(list) =
                message_groups::message_groups(broker, queue, if shows_keys { 20 } else { 0 }).await
        {
            diagnostics.limiting_rate = list.limiting_rate;
            found.extend(message_group_findings(&list, &queue.settings, shows_keys));
            diagnostics.held_up = list.is_held_up.then_some(list.largest);
        }
        // The findings about consumers do not apply to a hidden queue.
        if !queue.is_hidden() || !diagnostics.has_leader || diagnostics.quorum_loss.is_some() {
            found.extend(findings(&diagnostics));
        }
        if let Some(balance) = diagnostics.balance {
            let finding = format!("{subject}: {}", sum_up(&balance));
            found.extend(dropped_repeats(&balance));
            found.extend(surprises(balance).chain([FindingRow {
                severity,
                finding,
                advice: advice.to_owned(),
            }]));
        }
    }
    if let Some(queue) = catalog.queue(vhost, name) {
        found.extend(ties::of_queue(&catalog, queue));
    }
    if found.is_empty() {
        listings::queue(broker, vhost, name, Cause::Invalid)?;
    }
    Ok(sorted(found).iter().map(json).collect())
}

pub(crate) fn list_queue_settings(broker: &Broker, vhost: &str, name: &str) -> Rows {
    Ok(
        settings(&*listings::queue(broker, vhost, name, Cause::Invalid)?)
            .iter()
            .map(json)
            .collect(),
    )
}

async fn diagnostics_of(broker: &Broker, queue: &Queue) -> QueueDiagnostics {
    let (replicas, counted, partitions) = futures_util::future::join3(
        listings::replicas_of(broker, vec![queue.group]),
        statistics::statistics::<QueueMetrics>(
            broker,
            RowKind::Queues(vec![queue.group]),
            SampleRanges::default(),
        ),
        partitions::partitions(broker),
    )
    .await;
    let replicas = replicas.get(&queue.group).map_or(&[][..], Vec::as_slice);
    let nodes = queue.nodes().to_vec();
    let answers = |node: &NodeId| replicas.iter().any(|replica| replica.node == *node);
    let missing = nodes.iter().filter(|node| !answers(node));
    let alarms = broker.alarms.nodes_with_alarms().into_iter();
    let alarms = alarms.map(|(node, active)| {
        format!(
            "node {} is {}",
            broker.name_of(node),
            active.blocked_reason()
        )
    });
    let delete =
        "delete the queue (delete_queue), and declare it again or restore it from a backup";
    let last_resort = |survivor| match survivor {
        Some(name) => format!(
            "run force_shrink_member_to_current_member on {name}, which loses what only the \
             other replicas had. The cluster needs its own majority for that: see \
             cluster_status"
        ),
        None => delete.to_owned(),
    };
    let quorum_loss = if queue.is_lost() {
        Some(QuorumLoss {
            finding: "a forced recovery has left it no replica".to_owned(),
            advice: format!("You can only {delete}"),
        })
    } else {
        votes::quorum_loss(broker, &nodes, replicas, last_resort)
    };
    let mut diagnostics = QueueDiagnostics {
        is_stream: queue.kind == Kind::Stream,
        missing: missing.map(|node| broker.name_of(*node)).collect(),
        quorum_loss,
        balance: counted_by(replicas).map(|best| best.balance),
        best_count: counted_by(replicas)
            .map(|best| (broker.name_of(best.node), best.lengths.messages)),
        crash: replicas
            .iter()
            .find_map(|replica| replica.crash.as_ref().map(ToString::to_string)),
        settings: queue.settings.clone(),
        alarms: alarms.collect(),
        ..QueueDiagnostics::default()
    };
    let Some(leader) = leader_of(replicas) else {
        return diagnostics;
    };
    let rate = |name| {
        counted
            .iter()
            .map(|(_, metrics)| metrics.messages.rate(name))
            .sum::<f64>()
    };
    diagnostics.has_leader = true;
    diagnostics.sick_leader = sickness::describe_sickness(broker, leader.node);
    let followers = nodes.iter().filter(|node| **node != leader.node);
    diagnostics.sick_followers = followers
        .filter_map(|node| sickness::describe_sickness(broker, *node))
        .collect();
    diagnostics.ready = leader.lengths.messages_ready;
    diagnostics.ready_bytes = leader.gauges.message_bytes_ready;
    diagnostics.unacked = leader.lengths.messages_unacknowledged;
    diagnostics.delayed = leader.gauges.messages_delayed;
    diagnostics.probations = leader.gauges.probations;
    diagnostics.dead = leader.gauges.messages_dlx;
    diagnostics.losses = leader.losses;
    diagnostics.cut_off = partitions
        .cut_off_from(leader.node)
        .iter()
        .map(|node| broker.name_of(*node))
        .collect();
    diagnostics.rate_in = rate("publish");
    diagnostics.rate_out = rate("deliver_get");
    diagnostics.consumers = consumers_of(broker, leader).await;
    diagnostics
}

async fn consumers_of(broker: &Broker, leader: &Replica) -> Vec<ConsumerFacts> {
    if leader.consumers.is_empty() {
        return Vec::new();
    }
    let connections = clients::reachable_connections(broker, false).await;
    let facts = leader.consumers.iter().map(|consumer| {
        let connection = connections
            .iter()
            .find(|connection| connection.session == consumer.session);
        let place = connection.map_or("an ended connection", |connection| connection.name.as_str());
        ConsumerFacts {
            name: format!("consumer '{}' of {place}", consumer.tag),
            prefetch: u64::from(consumer.prefetch),
            unsettled: consumer.unsettled,
            lacks_link_credit: consumer.lacks_link_credit,
            waits: consumer.waits,
            is_blocked: connection.is_some_and(|connection| connection.send_pend > 0),
        }
    });
    facts.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn consumer(prefetch: u64, unsettled: u64) -> ConsumerFacts {
        ConsumerFacts {
            name: "c".to_owned(),
            prefetch,
            unsettled,
            ..ConsumerFacts::default()
        }
    }

    #[test]
    fn the_reason_comes_first() {
        let moving = QueueDiagnostics {
            has_leader: true,
            ready: 1_200,
            consumers: vec![consumer(10, 10)],
            ..QueueDiagnostics::default()
        };
        let full = Arguments {
            len_max: Some(1_000),
            overflow: Overflow::RejectPublish,
            ..Arguments::default()
        };
        let loss = QuorumLoss {
            finding: "1 of 3 replicas can vote".to_owned(),
            advice: String::new(),
        };
        let cases = [
            (
                QueueDiagnostics {
                    quorum_loss: Some(loss),
                    ..moving.clone()
                },
                Severity::Problem,
                "The queue has lost its majority: 1 of 3 replicas can vote",
            ),
            (
                QueueDiagnostics {
                    consumers: Vec::new(),
                    ..moving.clone()
                },
                Severity::Problem,
                "Nobody consumes: 1,200 messages wait and the queue has no consumer",
            ),
            (
                QueueDiagnostics {
                    consumers: vec![ConsumerFacts {
                        lacks_link_credit: true,
                        ..consumer(0, 0)
                    }],
                    ..moving.clone()
                },
                Severity::Problem,
                "No consumer has credit; 1,200 messages wait",
            ),
            (
                moving.clone(),
                Severity::Problem,
                "The only consumer, c, holds as many unacknowledged messages as the prefetch limit \
                 allows; 1,200 messages wait",
            ),
            (
                QueueDiagnostics {
                    rate_in: 10.0,
                    rate_out: 30.0,
                    ..moving.clone()
                },
                Severity::Info,
                "1,200 messages wait; 10/s arrive, 30/s are delivered: at this pace the queue is \
                 empty in 60 seconds",
            ),
            (
                QueueDiagnostics {
                    rate_in: 30.0,
                    rate_out: 10.0,
                    ..moving.clone()
                },
                Severity::Warning,
                "1,200 messages wait; 30/s arrive, 10/s are delivered: more arrive than leave",
            ),
            (
                QueueDiagnostics {
                    settings: full,
                    rate_out: 1.0,
                    ..moving.clone()
                },
                Severity::Problem,
                "The queue is full (max-length 1,000) and refuses new messages",
            ),
            (
                QueueDiagnostics {
                    ready: 0,
                    unacked: 1,
                    ..moving.clone()
                },
                Severity::Info,
                "1 message is with consumers and not acknowledged yet; c holds 10",
            ),
            (
                QueueDiagnostics {
                    ready: 0,
                    ..moving.clone()
                },
                Severity::Info,
                "The queue is empty: nothing waits",
            ),
            (
                QueueDiagnostics {
                    alarms: vec!["node a is low on memory".to_owned()],
                    ready: 0,
                    ..moving
                },
                Severity::Problem,
                "Publishers are blocked, because node a is low on memory",
            ),
        ];
        for (diagnostics, severity, finding) in cases {
            let first = findings(&diagnostics)
                .into_iter()
                .next()
                .unwrap_or_default();
            assert_eq!(
                (first.severity, first.finding.as_str()),
                (severity, finding)
            );
        }
    }

    #[test]
    fn numbers_are_human_readable() {
        for (number, text) in [
            (0, "0"),
            (999, "999"),
            (1_000, "1,000"),
            (1_234_567, "1,234,567"),
        ] {
            assert_eq!(grouped(number), text);
        }
        for (seconds, text) in [
            (0.1, "1 second"),
            (100.0, "2 minutes"),
            (7_200.0, "2 hours"),
            (1e6, "12 days"),
        ] {
            assert_eq!(duration(seconds), text);
        }
    }
}

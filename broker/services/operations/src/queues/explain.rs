//! Explains why a queue's messages are or are not being delivered.
//!
//! `diagnostics` collects the facts. The other submodules turn them into findings, without any IO.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use warren_api::{Access, Caller, Effect, Failure, Handlers, Operation, Scope};
use warren_machines::metadata::Queue;

use self::diagnostics::QueueDiagnostics;
use super::{check_readable, existing_queue, message_groups};
use crate::Broker;
use crate::findings::FindingRow;
use crate::topology::policy_effect::ties;

mod balance;
mod diagnostics;
mod health;
mod keys;
mod pace;
#[cfg(test)]
mod tests;
mod wording;

/// How many of the largest message groups are examined.
const MESSAGE_GROUPS_EXAMINED: usize = 20;

pub(super) fn register(handlers: &mut Handlers, broker: &Broker) {
    handlers.add::<ExplainQueue>(broker);
}

/// Explains why a queue's messages are or are not being delivered. It also explains the delayed
/// exchange and the oldest ended queue that have the same name. The most serious findings come
/// first.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct ExplainQueue {
    pub vhost: String,
    pub queue: String,
}

/// Why a queue belongs to the name that is to be explained.
#[derive(Clone, Copy)]
enum Subject {
    /// Clients know the queue by this name.
    Declared,
    /// The queue holds the messages of the delayed exchange of this name.
    DelayedExchange,
    /// The queue had this name until it was deleted.
    Ended,
}

impl Operation for ExplainQueue {
    const NAME: &str = "explain_queue";
    const ACCESS: Access = Access::Management;
    type Reply = Vec<FindingRow>;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, caller: &Caller) -> Result<Self::Reply, Failure> {
        let catalog = broker.catalog();
        let declared = catalog.queue(&self.vhost, &self.queue);
        let of_exchange = catalog
            .exchange(&self.vhost, &self.queue)
            .and_then(|exchange| catalog.queue_by_group(exchange.delay_queue_group()?));
        let ended = catalog
            .ended_queues(&self.vhost)
            .find(|queue| queue.name.as_str() == self.queue);

        // The keys of message groups are parts of messages, so not every caller may see them.
        let shows_keys = match declared {
            Some(queue) if queue.settings.grouping.is_some() => {
                check_readable(broker, caller, queue).await.is_ok()
            }
            _ => caller.is_operator(),
        };

        let mut findings = Vec::new();
        for (subject, queue) in [
            (Subject::Declared, declared),
            (Subject::DelayedExchange, of_exchange),
            (Subject::Ended, ended),
        ] {
            if let Some(queue) = queue {
                findings.extend(explain(broker, queue, subject, shows_keys).await);
            }
        }
        if let Some(queue) = declared {
            findings.extend(ties::of_queue(&catalog, queue));
        }

        if findings.is_empty() {
            existing_queue(broker, &self.vhost, &self.queue)?;
        }
        findings.sort_by_key(|finding| finding.severity);
        Ok(findings)
    }
}

/// The findings about one queue. They name the keys of message groups only if `shows_keys` is set.
async fn explain(
    broker: &Broker,
    queue: &Queue,
    subject: Subject,
    shows_keys: bool,
) -> Vec<FindingRow> {
    let mut diagnostics = QueueDiagnostics::collect(broker, queue).await;
    let mut findings = Vec::new();

    let may_hold_back = queue.settings.grouping.is_some() || queue.settings.has_rate_limit();
    if diagnostics.ready > 0 && may_hold_back {
        let count = if shows_keys {
            MESSAGE_GROUPS_EXAMINED
        } else {
            0
        };
        if let Ok(list) = message_groups::ask_leader(broker, queue, count).await {
            findings.extend(keys::findings(&list, &queue.settings, shows_keys));
            diagnostics.limiting_rate = list.limiting_rate;
            if list.is_held_up {
                diagnostics.held_up = Some(list.largest);
            }
        }
    }

    // A hidden queue has no consumers, so only an outage is worth a finding.
    if queue.is_hidden() {
        findings.extend(health::outage(&diagnostics).unwrap_or_default());
    } else {
        findings.extend(delivery_findings(&diagnostics));
    }

    if let Some(balance) = &diagnostics.balance {
        findings.extend(balance::unexpected_removals(balance));
        findings.push(subject.summary(&balance::equation(balance)));
    }
    findings
}

impl Subject {
    /// The finding that shows the queue's balance.
    fn summary(self, equation: &str) -> FindingRow {
        match self {
            Self::Declared => FindingRow::info(format!("Since its declaration: {equation}")),
            Self::DelayedExchange => {
                FindingRow::info(format!("The delayed exchange of this name: {equation}"))
            }
            Self::Ended => {
                let finding =
                    format!("A deleted queue of this name still hands on dead letters: {equation}");
                FindingRow::warning(finding).with_advice(
                    "It goes when its dead letters have a route and room: see list_ended_queues \
                     and discard_ended_queue",
                )
            }
        }
    }
}

/// The findings about what keeps a queue from taking and delivering messages.
fn delivery_findings(diagnostics: &QueueDiagnostics) -> Vec<FindingRow> {
    if let Some(outage) = health::outage(diagnostics) {
        return outage;
    }

    let mut findings = health::findings(diagnostics);
    if diagnostics.is_stream {
        let readers = diagnostics.consumers.len();
        findings.push(FindingRow::info(format!(
            "A stream keeps its messages when they are read; it has {readers} readers"
        )));
        return findings;
    }

    findings.extend(health::length_limit(diagnostics));
    findings.extend(health::missing_replicas(diagnostics));
    findings.extend(pace::findings(diagnostics));
    findings
}

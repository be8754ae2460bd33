//! Explains why a queue's messages are or are not being delivered.
//!
//! `collect` gathers the facts for the queue's diagnosis. The other submodules add findings about
//! its message groups and its balance.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use warren_api::{Access, Caller, Effect, Failure, Handlers, Operation, Scope};
use warren_machines::metadata::Queue;

use super::{check_readable, diagnosis, existing_queue, message_groups};
use crate::Broker;
use crate::findings::FindingRow;
use crate::topology::policy_effect::ties;

mod balance;
mod collect;
mod keys;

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
    let mut facts = collect::facts(broker, queue).await;
    let mut findings = Vec::new();

    let may_hold_back = queue.settings.grouping.is_some() || queue.settings.has_rate_limit();
    if facts.ready > 0 && may_hold_back {
        let count = if shows_keys {
            MESSAGE_GROUPS_EXAMINED
        } else {
            0
        };
        if let Ok(list) = message_groups::ask_leader(broker, queue, count).await {
            findings.extend(keys::findings(&list, &queue.settings, shows_keys));
            facts.limiting_rate = list.limiting_rate;
            if list.is_held_up {
                facts.held_up = Some(list.largest);
            }
        }
    }

    // A hidden queue has no consumers, so only an outage is worth a finding.
    let diagnosed = if queue.is_hidden() {
        diagnosis::outage(&facts)
    } else {
        diagnosis::diagnose(&facts)
    };
    findings.extend(diagnosed.into_iter().map(|finding| finding.row));

    if let Some(balance) = &facts.balance {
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

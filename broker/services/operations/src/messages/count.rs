//! Counts the messages that match a filter: by queue, by state, and by the value of a field.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use warren_api::{Access, Caller, Document, Effect, Failure, Handlers, Operation, Scope};
use warren_model::selection::GroupingField;

use super::browse::MessageRowState;
use super::paging::{MessageSource, Pager, ScanProgress};
use super::scan::{Projection, Scan};
use super::selection::check_format_version;
use crate::Broker;

/// A page goes on to no further queue once it has this many rows.
const PAGE_ROWS_MAX: usize = 1_000;

pub(super) fn register(handlers: &mut Handlers, broker: &Broker) {
    handlers.add::<CountMessages>(broker);
}

/// Counts the messages of a queue, a delayed exchange or a virtual host, which stay as they are.
///
/// A page ends after about a second, and has the cursor for the next one. The counts of all pages
/// have to be added up.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
pub struct CountMessages {
    #[serde(flatten)]
    pub source: MessageSource,
    /// A field as filters name it, such as `body.customer`. Each of its values gets a row.
    pub group_by: Option<String>,
}

/// The counts of the messages that one page has scanned.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct CountPage {
    /// In the scan of a virtual host, a queue without a match has no row.
    pub counts: Vec<CountRow>,
    #[serde(flatten)]
    pub progress: ScanProgress,
}

impl Document for CountPage {}

/// How many messages match in one queue or delayed exchange.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct CountRow {
    /// The queue that has the messages; null for scheduled ones.
    pub queue: Option<String>,
    /// The delayed exchange that keeps the messages, if they are scheduled.
    pub delayed_exchange: Option<String>,
    /// The value of the field `group_by`, shortened if it has more than 128 bytes; null for the
    /// messages without it.
    pub value: Option<String>,
    /// The messages in all states.
    pub messages: u64,
    /// The messages that wait for a consumer.
    pub ready: u64,
    /// The messages that consumers hold.
    pub unacked: u64,
    /// The messages that wait for a retry.
    pub delayed: u64,
    /// The messages that wait for their due time in a delayed exchange.
    pub scheduled: u64,
}

impl CountRow {
    /// Counts one more message.
    pub(super) fn count(&mut self, state: MessageRowState) {
        self.messages += 1;
        match state {
            MessageRowState::Ready => self.ready += 1,
            MessageRowState::Unacked => self.unacked += 1,
            MessageRowState::Delayed => self.delayed += 1,
            MessageRowState::Scheduled => self.scheduled += 1,
        }
    }

    /// Adds the counts of another row.
    pub fn add(&mut self, other: &Self) {
        self.messages += other.messages;
        self.ready += other.ready;
        self.unacked += other.unacked;
        self.delayed += other.delayed;
        self.scheduled += other.scheduled;
    }
}

impl Operation for CountMessages {
    const NAME: &str = "count_messages";
    const ACCESS: Access = Access::Management;
    type Reply = CountPage;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.source.vhost)
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, caller: &Caller) -> Result<CountPage, Failure> {
        check_format_version(broker)?;
        if let Some(field) = &self.group_by
            && let Err(error) = field.parse::<GroupingField>()
        {
            let text = format!("invalid field to group by {error}");
            return Err(Failure::invalid(text));
        }
        let projection = Projection::Counts {
            group_by: self.group_by,
        };
        let is_whole_vhost = self.source.is_whole_vhost();
        let mut pager = Pager::open(broker, caller, self.source, Scan::default()).await?;

        let mut counts = Vec::new();
        while counts.len() < PAGE_ROWS_MAX
            && let Some(mut step) = pager.next_step(&projection).await?
        {
            if is_whole_vhost {
                step.counts.retain(|row| row.messages > 0);
            }
            counts.append(&mut step.counts);
        }
        Ok(CountPage {
            counts,
            progress: pager.finish(),
        })
    }
}

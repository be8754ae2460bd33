//! Finds the messages of one queue that fulfil an operator's criteria, step by step.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use warren_api::{Caller, Cause, Failure, Hint};
use warren_machines::auth::PermissionCheck;
use warren_machines::metadata::{Access, Queue, Refusal};
use warren_model::selection::Filter;
use warren_proto::record::SessionId;
use warren_proto::version;

use super::browse::{MessageRow, MessageRowState};
use super::contents::{FirstDeath, check_search};
use super::holders;
use super::scan::{self, Projection, Scan, Step};
use crate::broker::failure_of;
use crate::cluster::lookup;
use crate::{Broker, user_sessions};

/// What selects messages. A message has to match all of it.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Criteria {
    /// An SQL condition.
    pub filter: Option<String>,
    /// Words that must all occur in the message, in any case.
    pub search: String,
    /// Whether a word of `search` must not be part of a longer one.
    pub wants_whole_words: bool,
    /// Where and why the message was first dead-lettered.
    pub origin: Option<FirstDeath>,
    /// Whether each [`Hit`] gets its digest.
    pub wants_digests: bool,
}

/// How far the scan of a queue has come. The default is its start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Cursor {
    /// The lowest message number that is not scanned yet.
    pub(super) number: u64,
    /// The index of the last log entry that the queue had applied when the scan began. The scan
    /// leaves out later messages, so it ends however fast the queue grows.
    pub(super) last_index: Option<u64>,
}

/// A message that matches.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Hit {
    pub number: u64,
    pub state: MessageRowState,
    /// The queue that has last dead-lettered the message.
    pub last_death_queue: Option<String>,
    /// See [`MessageRow::digest`].
    pub digest: Option<String>,
}

/// The result of one step of a scan.
#[derive(Debug)]
pub(super) struct Hits {
    /// Ascending by number.
    pub hits: Vec<Hit>,
    pub scanned: u64,
    /// The term of the machine in which the messages had these numbers.
    pub term: u64,
    /// The cursor that repeats this step.
    pub from: Cursor,
    /// The cursor for the next step; `None` at the end of the scan.
    pub next: Option<Cursor>,
}

impl Criteria {
    /// Refuses a filter with a mistake, and one that some of the cluster's nodes would ignore.
    pub(super) fn check(&self, broker: &Broker) -> Result<(), Failure> {
        check_criteria(broker, self.filter.as_deref(), &self.search)
    }

    fn to_scan(&self, cursor: Cursor) -> Scan {
        Scan {
            from: Some(cursor.number),
            last_index: cursor.last_index,
            search: self.search.clone(),
            wants_whole_words: self.wants_whole_words,
            origin: self.origin.clone(),
            filter: self.filter.clone(),
            ..Scan::default()
        }
    }
}

impl Cursor {
    /// The cursor for the step after this one; `None` at the end of the scan.
    pub(super) fn after(step: &Step) -> Option<Self> {
        Some(Self {
            number: step.next?,
            last_index: step.last_index,
        })
    }
}

/// The queue that a request names, or the hidden queue of the delayed exchange that it names.
/// Checks that the caller may read its messages.
pub(super) async fn readable_source(
    broker: &Broker,
    caller: &Caller,
    vhost: &str,
    queue: Option<&str>,
    exchange: Option<&str>,
) -> Result<Arc<Queue>, Failure> {
    let source = match (queue, exchange) {
        (Some(name), None) => lookup::queue(broker, vhost, name, Cause::NotFound)?,
        (None, Some(name)) => delay_queue(broker, vhost, name)?,
        (Some(_), Some(_)) | (None, None) => {
            let text = "name either a queue or a delayed exchange";
            return Err(Failure::invalid(text));
        }
    };
    check_may_read(broker, caller, &source).await?;
    source
        .check_exclusive_access(SessionId::SYSTEM)
        .map_err(|refusal| user_sessions::failure_of(refusal.into()))?;
    Ok(source)
}

/// Does one step of a scan, which ends at `count_max` hits or after about a second. Fails with
/// [`Cause::Temporary`] if the queue's leader does not answer.
pub(super) async fn find(
    broker: &Broker,
    queue: &Queue,
    criteria: &Criteria,
    cursor: Cursor,
    count_max: usize,
) -> Result<Hits, Failure> {
    check_format_version(broker)?;
    let projection = Projection::Hits {
        count: count_max,
        wants_digests: criteria.wants_digests,
    };
    let step = scan::ask_leader(broker, queue, criteria.to_scan(cursor), projection).await?;
    Ok(Hits {
        from: Cursor {
            number: cursor.number,
            last_index: step.last_index,
        },
        next: Cursor::after(&step),
        scanned: step.scanned,
        term: step.term,
        hits: step.hits,
    })
}

/// The rows of the first `count` messages that match, with at most `body_max` bytes of each body.
pub(super) async fn sample(
    broker: &Broker,
    queue: &Queue,
    criteria: &Criteria,
    count: usize,
    body_max: usize,
) -> Result<Vec<MessageRow>, Failure> {
    let mut rows = Vec::new();
    let mut next = Some(Cursor::default());
    while let Some(cursor) = next
        && rows.len() < count
    {
        let projection = Projection::Messages {
            count: (count - rows.len()) as u64,
            body_max: body_max as u64,
        };
        let scan = criteria.to_scan(cursor);
        let mut step = scan::ask_leader(broker, queue, scan, projection).await?;
        holders::name_connections(broker, &mut step).await;
        next = Cursor::after(&step);
        rows.append(&mut step.messages);
    }
    Ok(rows)
}

/// Refuses a search or a filter that cannot be used.
pub(super) fn check_criteria(
    broker: &Broker,
    filter: Option<&str>,
    search: &str,
) -> Result<(), Failure> {
    check_search(search)?;
    let Some(filter) = filter else {
        return Ok(());
    };
    check_format_version(broker)?;
    match filter.parse::<Filter>() {
        Ok(_) => Ok(()),
        Err(error) => Err(Failure::invalid(format!("invalid filter {error}"))),
    }
}

/// Refuses a scan while the cluster may have nodes that would ignore parts of its query.
pub(super) fn check_format_version(broker: &Broker) -> Result<(), Failure> {
    let since = version::OPERATOR_COMMANDS;
    let agreed = broker.catalog().format_version();
    if agreed < since {
        return Err(failure_of(Refusal::NeedsNewerFormat { since, agreed }));
    }
    Ok(())
}

/// Checks that the caller has the permission to read the queue, or the delayed exchange whose
/// hidden queue it is.
pub(super) async fn check_may_read(
    broker: &Broker,
    caller: &Caller,
    source: &Queue,
) -> Result<(), Failure> {
    let name = source.name.as_str();
    let reading = if source.is_delay_queue() {
        [PermissionCheck::Exchange(Access::Read, name)]
    } else {
        [PermissionCheck::Queue(Access::Read, name)]
    };
    let vhost = &source.vhost;
    let authority = &broker.authority;
    authority.check_permissions(caller, vhost, &reading).await
}

/// The hidden queue of the delayed exchange with this name.
fn delay_queue(broker: &Broker, vhost: &str, name: &str) -> Result<Arc<Queue>, Failure> {
    check_format_version(broker)?;
    let Some(exchange) = broker.view.exchange(vhost, name) else {
        let text = format!("exchange '{name}' in vhost '{vhost}' does not exist");
        return Err(Failure::new(Cause::NotFound, text).with_hint(Hint::OtherVhost));
    };
    let group = exchange.delay_queue_group();
    let queue = group.and_then(|group| broker.view.queue_by_group(group));
    queue.ok_or_else(|| {
        Failure::invalid(format!(
            "exchange '{name}' in vhost '{vhost}' is no delayed exchange: it keeps no scheduled \
             messages"
        ))
    })
}

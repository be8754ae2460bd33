//! Divides the scan of a queue, a delayed exchange or a whole virtual host into pages. A page is
//! the answer to one request, and consists of at most one [step](super::scan) in each queue.
//!
//! A virtual host's queues are scanned one after the other, in the order of their creation. All that
//! a scan has to remember between two pages is in its cursor, so any node can serve the next one.

use std::collections::{BTreeSet, VecDeque};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};
use warren_api::{Caller, Cause, Failure, Handlers, Query};
use warren_machines::metadata::{Catalog, Kind, Queue};
use warren_proto::GroupId;

use super::scan::{self, Projection, SHOWN_BYTES_MAX, STEP_DURATION_MAX, Scan, Step};
use super::selection::{
    Cursor, check_criteria, check_format_version, check_may_read, readable_source,
};
use crate::{Broker, peers};

/// About how many queues the nodes are asked at once whether they are idle and empty.
const IDLE_QUERY_QUEUES_MAX: usize = 10_000;
/// How long the scan of a virtual host waits for a queue's leader before it goes on without that
/// queue. It is enough to notice a dead node, and for an election.
const LEADER_PATIENCE: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

pub(super) fn register(handlers: &mut Handlers, broker: &Broker) {
    handlers.add_query::<IdleEmptyQueues>(broker);
}

/// Where a scan looks for messages, and for which.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct MessageSource {
    pub vhost: String,
    /// The queue to scan. Without it and `delayed_exchange`, the scan covers the classic and quorum
    /// queues and the delayed exchanges of the virtual host that the user may read.
    pub queue: Option<String>,
    /// The delayed exchange whose scheduled messages are scanned, in place of a queue.
    pub delayed_exchange: Option<String>,
    /// Only the messages that fulfil this SQL condition, such as `body.customer = 'cust-17'`.
    #[serde(rename = "where")]
    pub filter: Option<String>,
    /// The `cursor` of the previous page. The other parameters must stay the same.
    pub cursor: Option<String>,
}

impl MessageSource {
    /// Whether neither a queue nor a delayed exchange is named.
    pub fn is_whole_vhost(&self) -> bool {
        self.queue.is_none() && self.delayed_exchange.is_none()
    }
}

/// How far a page has brought its scan.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ScanProgress {
    /// The number of messages that this page has scanned.
    pub scanned: u64,
    /// The number of messages that the queue has; null in the scan of a virtual host.
    pub total: Option<u64>,
    /// The number of the next message to scan; null at the end of the queue, and in the scan of a
    /// virtual host.
    pub next: Option<u64>,
    /// The parameter `cursor` for the next page; null at the end of the scan. With it, a scan leaves
    /// out the messages that arrive while it runs.
    pub cursor: Option<String>,
    /// The queues and delayed exchanges that the scan of a virtual host has left out, wholly or in
    /// part, because their leaders did not answer.
    pub unanswered: Vec<String>,
}

/// One page of a scan, in progress.
pub(super) struct Pager<'a> {
    broker: &'a Broker,
    caller: &'a Caller,
    is_whole_vhost: bool,
    /// The queues that are not scanned to their ends, ascending by group.
    queues: VecDeque<Arc<Queue>>,
    /// The next step in the first of `queues`.
    scan: Scan,
    /// The nodes have been asked about the queues up to this one.
    last_asked_group: Option<GroupId>,
    /// The queues that the nodes have reported as dormant and empty.
    idle_empty: BTreeSet<GroupId>,
    began_at: Instant,
    /// The sum of the steps' [`Step::bytes`].
    bytes: usize,
    is_complete: bool,
    progress: ScanProgress,
}

impl<'a> Pager<'a> {
    /// Checks the request, and begins a page. The filter and the position in `source` are added to
    /// `scan`.
    pub(super) async fn open(
        broker: &'a Broker,
        caller: &'a Caller,
        source: MessageSource,
        mut scan: Scan,
    ) -> Result<Self, Failure> {
        let position = source.cursor.as_deref().map(Position::parse).transpose()?;
        let is_whole_vhost = source.is_whole_vhost();
        let vhost = &source.vhost;
        let queues = if is_whole_vhost {
            check_vhost_scan(broker, caller, vhost, &scan).await?;
            queues_of_vhost(&broker.catalog(), vhost, position)
        } else {
            let queue = source.queue.as_deref();
            let exchange = source.delayed_exchange.as_deref();
            vec![readable_source(broker, caller, vhost, queue, exchange).await?]
        };
        check_criteria(broker, source.filter.as_deref(), &scan.search)?;
        scan.filter = source.filter;

        if let Some(position) = position {
            let first_group = queues.first().map(|queue| queue.group);
            if first_group == Some(position.group) {
                scan.from = Some(position.cursor.number);
                scan.last_index = position.cursor.last_index;
            } else if !is_whole_vhost {
                let text = "the cursor belongs to another queue, or to a deleted one of this name";
                return Err(Failure::invalid(text));
            }
        }

        Ok(Self {
            broker,
            caller,
            is_whole_vhost,
            queues: queues.into(),
            scan,
            last_asked_group: None,
            idle_empty: BTreeSet::new(),
            began_at: Instant::now(),
            bytes: 0,
            is_complete: false,
            progress: ScanProgress::default(),
        })
    }

    /// Does a step in the next queue that has to be scanned. Returns `None` if the page is complete.
    pub(super) async fn next_step(
        &mut self,
        projection: &Projection,
    ) -> Result<Option<Step>, Failure> {
        while !self.is_complete
            && let Some(queue) = self.queues.front().cloned()
        {
            let step = if self.is_whole_vhost {
                self.step_unless_skipped(&queue, projection).await?
            } else {
                let step = self.ask_leader(&queue, projection).await?;
                self.progress.total = step.queue_len;
                self.progress.next = step.next;
                Some(step)
            };

            self.advance(step.as_ref());
            if step.is_some() {
                return Ok(step);
            }
        }
        Ok(None)
    }

    /// Ends the page.
    pub(super) fn finish(mut self) -> ScanProgress {
        // Samples of arriving messages have no end, and are only paged by their numbers.
        if !self.scan.tail
            && let Some((first, last)) = self.queues.front().zip(self.queues.back())
        {
            let position = Position {
                group: first.group,
                last_group: last.group,
                cursor: Cursor {
                    number: self.scan.from.unwrap_or(0),
                    last_index: self.scan.last_index,
                },
            };
            self.progress.cursor = Some(position.to_string());
        }
        self.progress
    }

    /// Moves on after a step in the first queue, or past that queue if it was skipped.
    fn advance(&mut self, step: Option<&Step>) {
        if let Some(step) = step {
            self.progress.scanned += step.scanned;
            self.bytes += step.bytes;
        }

        let cursor = step.and_then(Cursor::after);
        self.scan.from = cursor.map(|cursor| cursor.number);
        self.scan.last_index = cursor.and_then(|cursor| cursor.last_index);
        if cursor.is_none() {
            self.queues.pop_front();
        }

        // A step only stops within a queue if its result is full or its time is over.
        self.is_complete = cursor.is_some()
            || self.bytes >= SHOWN_BYTES_MAX
            || self.began_at.elapsed() >= STEP_DURATION_MAX;
    }

    /// Does a step in one of a virtual host's queues. Returns `None` if the queue is empty or
    /// deleted, if the caller may not read it, or if it has no leader.
    async fn step_unless_skipped(
        &mut self,
        queue: &Queue,
        projection: &Projection,
    ) -> Result<Option<Step>, Failure> {
        let has_begun = self.scan.last_index.is_some();
        if !has_begun && self.is_idle_and_empty(queue.group).await {
            return Ok(None);
        }
        match check_may_read(self.broker, self.caller, queue).await {
            Err(failure) if failure.kind == Cause::NotAuthorised => return Ok(None),
            other => other?,
        }

        let deadline = Instant::now() + LEADER_PATIENCE;
        loop {
            match self.ask_leader(queue, projection).await {
                Err(failure) if failure.kind == Cause::Temporary => {}
                Err(failure) if failure.kind == Cause::NotFound => return Ok(None),
                other => return other.map(Some),
            }
            if Instant::now() >= deadline || !can_elect_leader(self.broker, queue) {
                self.progress.unanswered.push(queue.name.to_string());
                return Ok(None);
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    async fn ask_leader(&self, queue: &Queue, projection: &Projection) -> Result<Step, Failure> {
        scan::ask_leader(self.broker, queue, self.scan.clone(), projection.clone()).await
    }

    /// Whether the first queue, which has this `group`, can be skipped without waking it. The nodes
    /// are asked about many of the following queues with it.
    async fn is_idle_and_empty(&mut self, group: GroupId) -> bool {
        if self.last_asked_group.is_none_or(|last| last < group) {
            let asked = self.queues.iter().take(IDLE_QUERY_QUEUES_MAX);
            let query = IdleEmptyQueues {
                groups: asked.map(|queue| queue.group).collect(),
            };
            self.last_asked_group = query.groups.last().copied();
            let answers = peers::ask_all(self.broker, &query).await;
            self.idle_empty = answers.into_iter().flatten().collect();
        }
        self.idle_empty.contains(&group)
    }
}

/// Checks that a whole virtual host can be scanned, and that the caller may enter it.
async fn check_vhost_scan(
    broker: &Broker,
    caller: &Caller,
    vhost: &str,
    scan: &Scan,
) -> Result<(), Failure> {
    check_format_version(broker)?;
    if scan.from.is_some() || scan.last.is_some() || scan.tail {
        return Err(Failure::invalid("from, last and tail need a queue"));
    }
    if !broker.view.vhost_exists(vhost) {
        let text = format!("vhost '{vhost}' does not exist");
        return Err(Failure::new(Cause::NotFound, text));
    }
    broker.authority.check_permissions(caller, vhost, &[]).await
}

/// The queues that the scan of a virtual host has yet to finish, ascending by group. Streams are
/// left out, because they keep what was consumed long ago, and may be very large.
fn queues_of_vhost(catalog: &Catalog, vhost: &str, position: Option<Position>) -> Vec<Arc<Queue>> {
    let of_clients = catalog
        .queues(vhost)
        .filter(|queue| queue.kind != Kind::Stream && queue.exclusive_owner.is_none());
    let of_exchanges = catalog
        .exchanges(vhost)
        .filter_map(|exchange| catalog.queue_by_group(exchange.delay_queue_group()?));

    let mut queues: Vec<Arc<Queue>> = of_clients
        .chain(of_exchanges)
        .filter(|queue| position.is_none_or(|position| position.has_yet_to_finish(queue.group)))
        .cloned()
        .collect();
    queues.sort_unstable_by_key(|queue| queue.group);
    queues
}

/// Whether this node reaches a majority of the queue's nodes.
fn can_elect_leader(broker: &Broker, queue: &Queue) -> bool {
    let running = broker.running_ids();
    let nodes = queue.nodes();
    let reachable = nodes.iter().filter(|node| running.contains(node));
    2 * reachable.count() > nodes.len()
}

/// Asks a node which of these queues it reports as dormant and empty. That wakes none of them.
#[derive(Serialize, Deserialize)]
struct IdleEmptyQueues {
    groups: Vec<GroupId>,
}

impl Query for IdleEmptyQueues {
    const NAME: &str = "idle_empty_queues";
    type Row = Vec<GroupId>;
    type Service = Broker;

    async fn answer(mut self, broker: &Broker) -> Vec<Vec<GroupId>> {
        let statistics = broker.own_statistics();
        // A queue that has just woken may have a message that it has not reported yet.
        let awake = broker.directory.running_actors();
        self.groups
            .retain(|group| statistics.is_dormant_and_empty(*group) && !awake.contains(*group));
        vec![self.groups]
    }
}

/// Where a scan goes on. As a text, it is the `cursor` of a page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Position {
    /// The queue in which the scan goes on.
    group: GroupId,
    /// The newest queue that the scan covers.
    last_group: GroupId,
    cursor: Cursor,
}

impl Position {
    fn parse(text: &str) -> Result<Self, Failure> {
        let numbers: Result<Vec<u64>, _> = text.split('-').map(str::parse).collect();
        let Ok([group, last_group, number, last_index @ ..]) = numbers.as_deref() else {
            return Err(Failure::invalid("the cursor is not that of a page"));
        };
        Ok(Self {
            group: GroupId(*group),
            last_group: GroupId(*last_group),
            cursor: Cursor {
                number: *number,
                last_index: last_index.first().copied(),
            },
        })
    }

    fn has_yet_to_finish(self, group: GroupId) -> bool {
        (self.group..=self.last_group).contains(&group)
    }
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Cursor { number, last_index } = self.cursor;
        write!(f, "{}-{}-{number}", self.group.get(), self.last_group.get())?;
        match last_index {
            Some(last_index) => write!(f, "-{last_index}"),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cursor_is_read_as_it_was_written() {
        for text in ["7-9-0", "7-7-18446744073709551615-120"] {
            assert_eq!(Position::parse(text).expect("a cursor").to_string(), text);
        }
        for text in ["", "7", "7-9", "7-9-x", "-7-9-0"] {
            assert!(Position::parse(text).is_err(), "{text}");
        }
    }
}

//! The console's list of queues, which stays fast with many thousands of them.
//!
//! A snapshot holds a short row for each queue, built from the metadata and the leaders'
//! statistics. All requests share it, so the cost of collecting does not depend on the number of
//! open pages. A large snapshot is refreshed in the background while requests are answered from the
//! previous one. Searching, sorting and counting happen here; only one page of rows is sent.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::join;
use serde_json::{Map, Value, json};
use tokio::sync::Mutex;
use tokio::time::{Duration, Instant};
use warren_cluster::NodeId;
use warren_directory::clock;
use warren_directory::statistics::{Lengths, QueueMetrics, SampleRange, SampleRanges};
use warren_machines::metadata::{Binding, Catalog, Destination, Kind, Queue};
use warren_operations::leader_of;
use warren_operations::queues::row::Nodes;
use warren_proto::GroupId;

use crate::access::user_of;
use crate::request::Call;
use crate::response::{Handled, Response};
use crate::{Api, list};
use warren_operations::cluster::listings;

/// The maximum number of rows in a response.
const COUNT_MAX: usize = 500;
const COUNT: usize = 100;
/// How many responses are cached per snapshot.
const RESPONSES_MAX: usize = 16;
/// Up to this many queues, collecting is cheap: a request waits for a new snapshot if the last is
/// older than [`SMALL_AGE`].
const SMALL: usize = 500;
const SMALL_AGE: Duration = Duration::from_secs(1);
/// The age at which a snapshot of more than [`SMALL`] queues is refreshed: just under the console's
/// polling interval.
const AGE_MIN: Duration = Duration::from_millis(4_500);
/// Any snapshot is kept for this multiple of the time that collecting it took, up to half of
/// [`AGE_MAX`].
const AGE_COST: u32 = 10;
/// The maximum age at which a snapshot of the queue list is still served.
const AGE_MAX: Duration = Duration::from_secs(30);
/// The window over which a queue's growth is measured.
const GROWTH: Option<SampleRange> = Some(SampleRange {
    age_s: 60,
    incr_s: 60,
});
/// A queue counts as growing if it gains at least this many ready messages within the time span
/// [`GROWTH`].
const GROWTH_MIN: i64 = 20;
/// The time range of a queue's sparkline: five minutes.
const CURVE: Option<SampleRange> = Some(SampleRange {
    age_s: 300,
    incr_s: 10,
});

/// The reasons why a queue needs an operator's attention, the most urgent first. See [`Line::new`]
/// for their meanings.
const ATTENTION: [&str; 7] = [
    "unavailable",
    "partitioned",
    "no_consumers",
    "stuck",
    "growing",
    "nearly_full",
    "degraded",
];
/// The order in which the reasons are shown.
const ATTENTION_SHOWN: [usize; 7] = [0, 1, 6, 2, 3, 4, 5];

type Column = (&'static str, fn(&Line, &Nodes) -> Value);

/// The columns by which the list can be sorted.
const COLUMNS: [Column; 13] = [
    ("name", |line, _| line.queue.name.as_str().into()),
    ("vhost", |line, _| line.queue.vhost.as_str().into()),
    ("type", |line, _| line.queue.kind.name().into()),
    ("leader", |line, nodes| {
        line.leader
            .map(|node| nodes.name(node))
            .unwrap_or_default()
            .into()
    }),
    ("messages", |line, _| {
        line.is_counted.then_some(line.lengths.messages).into()
    }),
    ("messages_ready", |line, _| {
        line.is_counted
            .then_some(line.lengths.messages_ready)
            .into()
    }),
    ("messages_unacknowledged", |line, _| {
        line.is_counted
            .then_some(line.lengths.messages_unacknowledged)
            .into()
    }),
    ("message_bytes", |line, _| {
        line.is_counted.then_some(line.bytes).into()
    }),
    ("consumers", |line, _| {
        line.is_counted.then_some(line.consumers).into()
    }),
    ("rate_in", |line, _| line.rate_in.into()),
    ("rate_out", |line, _| line.rate_out.into()),
    ("growth", |line, _| line.growth.into()),
    // The urgency, to sort by. A row has the reasons instead.
    ("attention", |line, _| {
        line.attention
            .iter()
            .skip_while(|holds| !**holds)
            .count()
            .into()
    }),
];

/// One queue's row in the snapshot.
struct Line {
    queue: Arc<Queue>,
    leader: Option<NodeId>,
    /// Whether the leader or a stand-in has reported. If not, the metrics are unknown.
    is_counted: bool,
    lengths: Lengths,
    bytes: u64,
    consumers: u64,
    rate_in: f64,
    rate_out: f64,
    /// The change in the number of ready messages over [`GROWTH`].
    growth: i64,
    /// Whether each reason of [`ATTENTION`] holds.
    attention: [bool; ATTENTION.len()],
}

impl Line {
    fn new(queue: &Arc<Queue>, reported: Option<&(NodeId, QueueMetrics)>, nodes: &Nodes) -> Self {
        let (is_counted, unknown) = (reported.is_some(), QueueMetrics::default());
        let metrics = reported.map_or(&unknown, |(_, metrics)| metrics);
        let leader = reported
            .filter(|_| metrics.stand_in_at.is_none())
            .map(|(node, _)| *node);
        let (lengths, gauges, settings) = (metrics.lengths.now, metrics.gauges, &queue.settings);
        let (ready, consumers, bytes) = (
            lengths.messages_ready,
            gauges.consumers,
            gauges.message_bytes(),
        );
        let before = metrics
            .lengths
            .samples
            .last()
            .map_or(ready, |sample| sample.values.messages_ready);
        let growth = ready.cast_signed() - before.cast_signed();
        let (rate_in, rate_out) = (
            metrics.messages.rate("publish"),
            metrics.messages.rate("deliver_get"),
        );
        // Without a leader, consumers are not to blame.
        let is_queue = queue.kind != Kind::Stream && leader.is_some();
        let is_nearly = |now: u64, max: Option<u64>| {
            max.is_some_and(|max| max > 0 && now > max - max.div_ceil(5))
        };
        let attention = [
            leader.is_none(),
            // The leader cannot serve the clients of some running node.
            leader.is_some_and(|leader| nodes.partitioned.contains(&leader)),
            is_queue && ready > 0 && consumers == 0,
            // Stuck: the queue delivered nothing in the last sample interval.
            is_queue && ready > 0 && consumers > 0 && rate_out == 0.0,
            is_queue && growth >= GROWTH_MIN,
            // Nearly full: to more than 80 % of a limit.
            is_queue
                && (is_nearly(ready, settings.len_max)
                    || is_nearly(gauges.message_bytes_ready, settings.bytes_max)),
            // Degraded: a replica is on a node that is down.
            queue
                .replicas()
                .iter()
                .any(|node| nodes.names.contains_key(node) && !nodes.running.contains(node)),
        ];
        Self {
            queue: queue.clone(),
            leader,
            is_counted,
            lengths,
            bytes,
            consumers,
            rate_in,
            rate_out,
            growth,
            attention,
        }
    }

    fn row(&self, nodes: &Nodes) -> Value {
        let mut row: Value = COLUMNS
            .iter()
            .map(|(name, read)| (*name, read(self, nodes)))
            .collect();
        row["attention"] = ATTENTION_SHOWN
            .iter()
            .filter(|at| self.attention[**at])
            .map(|at| ATTENTION[*at])
            .collect();
        row["durable"] = self.queue.durable.into();
        row["exclusive"] = self.queue.exclusive_owner.is_some().into();
        row["features"] = crate::queues::features(&self.queue);
        row["dead_letter_exchange"] = self.queue.settings.dead_letter_exchange.as_deref().into();
        row["dead_letter_routing_key"] = self
            .queue
            .settings
            .dead_letter_routing_key
            .as_deref()
            .into();
        row
    }
}

/// The rows of all queues, sorted by virtual host and name.
pub(crate) struct Snapshot {
    lines: Vec<Line>,
    /// When collecting began.
    made: Instant,
    /// When collecting the snapshot began, in milliseconds since 1970.
    collected_at: u64,
    nodes: Nodes,
    /// The recent lengths of the queues that have been shown, by group.
    curves: Mutex<BTreeMap<GroupId, Vec<u64>>>,
    /// Response bodies, so that pages with the same view do not each filter and sort the rows.
    responses: RefCell<BTreeMap<ResponseKey, Bytes>>,
}

/// The cache key of a response: the query parameters, and the virtual hosts that the user may see.
type ResponseKey = (Vec<(String, String)>, Vec<String>);

impl Snapshot {
    async fn get(api: &Rc<Api>) -> std::sync::Arc<Self> {
        let will_do = |last: &Self, _| last.lines.len() > SMALL && last.made.elapsed() <= AGE_MAX;
        api.caches
            .console
            .get_or_stale(will_do, Self::collect(api.clone()))
            .await
    }

    /// For how much longer a snapshot is fresh that took `cost` to collect.
    pub(crate) fn lifetime(&self, cost: Duration) -> Duration {
        let age_min = if self.lines.len() <= SMALL {
            SMALL_AGE
        } else {
            AGE_MIN
        };
        (cost * AGE_COST)
            .clamp(age_min, AGE_MAX / 2)
            .saturating_sub(cost)
    }

    async fn collect(api: Rc<Api>) -> Self {
        let (made, collected_at) = (Instant::now(), clock::wall_clock_ms());
        let spans = SampleRanges {
            lengths: GROWTH,
            ..SampleRanges::default()
        };
        let (leaders, nodes) = join(
            warren_operations::statistics::queue_metrics(&api.broker, Vec::new(), spans),
            Nodes::query(&api.broker),
        )
        .await;
        let (catalog, mut lines, mut slice) =
            (api.broker.catalog(), Vec::new(), list::Slice::begin());
        for queue in catalog
            .vhosts()
            .flat_map(|vhost| catalog.queues(&vhost.name))
        {
            slice.pause().await;
            lines.push(Line::new(queue, leaders.get(&queue.group), &nodes));
        }
        Self {
            lines,
            made,
            collected_at,
            nodes,
            curves: Mutex::default(),
            responses: RefCell::default(),
        }
    }
}

fn number(call: &Call, key: &str, default: usize) -> Result<usize, Response> {
    let text = call.query(key).filter(|text| !text.is_empty());
    let number = text.map_or(Ok(default), str::parse);
    number.map_err(|_| {
        Response::bad_request(format!(
            "{key} must be a number, not {}",
            text.unwrap_or_default()
        ))
    })
}

/// Responds with one page of the queue list. The parameter `search` has words that names must
/// contain, and `attention` filters by one of [`ATTENTION`]. The flags `curves`, `bindings` and
/// `replicas` add these details to the rows.
pub(crate) async fn queues(api: Rc<Api>, call: Call) -> Handled {
    let (from, count) = (
        number(&call, "from", 0)?,
        number(&call, "count", COUNT)?.min(COUNT_MAX),
    );
    let attention = call.query("attention").unwrap_or_default();
    let reason = ATTENTION.iter().position(|known| *known == attention);
    if reason.is_none() && !attention.is_empty() {
        return Err(Response::bad_request(format!(
            "attention has no value {attention}"
        )));
    }
    let search = call.query("search").unwrap_or_default().to_lowercase();
    let words: Vec<&str> = search.split_whitespace().collect();
    let vhost = call.query("vhost").filter(|vhost| !vhost.is_empty());
    let (user, catalog) = (user_of(&call)?, api.broker.catalog());
    let seen = catalog
        .vhosts()
        .filter(|known| user.may_see_vhost(&known.name, &catalog));
    let seen: Vec<_> = seen.collect();
    let all = Snapshot::get(&api).await;
    let key: ResponseKey = (
        call.query.clone(),
        seen.iter().map(|known| known.name.to_string()).collect(),
    );
    let cached = all.responses.borrow().get(&key).cloned();
    if let Some(body) = cached {
        return Ok(Response::text(body));
    }
    let is_meant = |line: &&Line| {
        let has_words = |name: String| words.iter().all(|word| name.contains(word));
        vhost.is_none_or(|vhost| *line.queue.vhost == *vhost)
            && (words.is_empty() || has_words(line.queue.name.to_lowercase()))
            && seen
                .binary_search_by(|known| known.name.cmp(&line.queue.vhost))
                .is_ok()
    };
    let mut found: Vec<&Line> = all.lines.iter().filter(is_meant).collect();
    let count_of = |at: usize| {
        (
            ATTENTION[at],
            found.iter().filter(|line| line.attention[at]).count(),
        )
    };
    let counts = Value::from_iter(ATTENTION_SHOWN.map(count_of));
    let nodes = call.is_set("replicas").then(|| count_by_node(&api, &found));
    let total = found.len();
    found.retain(|line| reason.is_none_or(|reason| line.attention[reason]));
    if let Some(column) = call
        .query("sort")
        .filter(|column| !column.is_empty() && !found.is_empty())
    {
        let known = COLUMNS.iter().find(|(name, _)| *name == column);
        let (_, read) =
            known.ok_or_else(|| Response::bad_request(format!("there is no column {column}")))?;
        let keyed = found
            .iter()
            .map(|line| list::Key::of(&read(line, &all.nodes), &[]))
            .zip(0..);
        found = list::sorted(keyed.collect(), call.is_set("reverse"))
            .into_iter()
            .map(|at| found[at])
            .collect();
    }
    let matched = found.len();
    let shown: Vec<&Line> = found.into_iter().skip(from).take(count).collect();
    let mut items: Vec<Value> = shown.iter().map(|line| line.row(&all.nodes)).collect();
    if call.is_set("curves") {
        add_curves(&api, &all, &shown, &mut items).await;
    }
    if call.is_set("replicas") {
        add_replicas(&api, &shown, &mut items).await;
    }
    let bindings =
        vhost.filter(|vhost| call.is_set("bindings") && user.may_see_vhost(vhost, &catalog));
    let answer = Response::json(&json!({
        "collected_at": all.collected_at,
        "total": total,
        "matched": matched,
        "from": from,
        "attention": counts,
        "nodes": nodes,
        "bindings": bindings.map(|vhost| bindings_of(&catalog, vhost, &shown)),
        "items": items,
    }));
    let mut responses = all.responses.borrow_mut();
    if responses.len() < RESPONSES_MAX {
        responses.insert(key, answer.body.clone());
    }
    Ok(answer)
}

async fn add_curves(api: &Api, all: &Snapshot, shown: &[&Line], items: &mut [Value]) {
    let mut curves = all.curves.lock().await;
    let groups = shown.iter().map(|line| line.queue.group);
    let missing: Vec<GroupId> = groups.filter(|group| !curves.contains_key(group)).collect();
    if !missing.is_empty() {
        let spans = SampleRanges {
            lengths: CURVE,
            ..SampleRanges::default()
        };
        let rows =
            warren_operations::statistics::queue_metrics(&api.broker, missing.clone(), spans).await;
        for group in missing {
            let samples = rows
                .get(&group)
                .into_iter()
                .flat_map(|(_, row)| row.lengths.samples.iter().rev());
            curves.insert(
                group,
                samples.map(|sample| sample.values.messages).collect(),
            );
        }
    }
    for (line, item) in shown.iter().zip(items) {
        item["curve"] = json!(curves.get(&line.queue.group));
    }
}

/// Adds the role of each replica, and by how many committed log entries it lags behind the leader.
async fn add_replicas(api: &Api, shown: &[&Line], items: &mut [Value]) {
    if shown.is_empty() {
        return;
    }
    let groups = shown.iter().map(|line| line.queue.group).collect();
    let replicas = listings::replicas(&api.broker, groups, false).await;
    for (line, item) in shown.iter().zip(items) {
        let found = replicas
            .get(&line.queue.group)
            .map_or(&[][..], Vec::as_slice);
        let commit = leader_of(found).and_then(|leader| leader.commit);
        let describe = |node| {
            let replica = found.iter().find(|replica| replica.node == node);
            let role = replica.map_or("down", |replica| replica.role.as_str());
            let lag = replica.and_then(|replica| Some(commit?.saturating_sub(replica.last_index?)));
            (api.broker.name_of(node), json!({"role": role, "lag": lag}))
        };
        item["replicas"] =
            Value::Object(line.queue.nodes().iter().copied().map(describe).collect());
    }
}

/// The number of leaders and replicas on each node.
fn count_by_node(api: &Api, lines: &[&Line]) -> Map<String, Value> {
    let count = |(node, name): (NodeId, String)| {
        let leaders = lines
            .iter()
            .filter(|line| line.leader == Some(node))
            .count();
        let replicas = lines
            .iter()
            .filter(|line| line.queue.nodes().contains(&node))
            .count();
        (name, json!({"leaders": leaders, "replicas": replicas}))
    };
    api.broker.nodes().into_iter().map(count).collect()
}

/// The bindings to the shown queues and between exchanges, for the console's topology view.
fn bindings_of(catalog: &Catalog, vhost: &str, shown: &[&Line]) -> Vec<Value> {
    let queues = shown
        .iter()
        .map(|line| Destination::Queue(line.queue.name.clone()));
    let exchanges = catalog
        .exchanges(vhost)
        .map(|exchange| Destination::Exchange(exchange.name.clone()));
    let destinations: Vec<Destination> = queues.chain(exchanges).collect();
    let row = |binding: &Arc<Binding>| {
        json!({
            "source": binding.source.as_str(),
            "destination": binding.destination.name(),
            "destination_type": binding.destination.kind(),
            "routing_key": binding.routing_key.as_str(),
        })
    };
    let bindings = destinations
        .iter()
        .flat_map(|destination| catalog.bindings_to(vhost, destination));
    bindings.map(row).collect()
}

//! The console's list of queues, which stays fast with many thousands of them.
//!
//! A snapshot holds a short row for each queue, built from the metadata and the leaders' statistics. All requests share
//! it, so the cost of collecting does not depend on the number of open pages. A large snapshot is refreshed in the
//! background while requests are answered from the previous one. Searching, sorting and counting happen here; only one
//! page of rows is sent.

use std::cell::{Cell, RefCell};
use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::join;
use serde_json::{Map, Value, json};
use tokio::sync::Mutex;
use tokio::time::{Duration, Instant};
use warren_core::metadata::{Binding, Catalog, Destination, Kind, Queue};
use warren_runtime::clock;
use warren_runtime::contain::contain_future;
use warren_runtime::statistics::{Figures as _, Lengths, Messages, QueueRow, Span, Spans};

use crate::access::{may_see, user_of};
use crate::answer::{Answer, Answered};
use crate::connections::leader_of;
use crate::request::Call;
use crate::{Api, list};

/// The maximum number of rows in a response.
const COUNT_MAX: usize = 500;
const COUNT: usize = 100;
/// How many responses are cached per snapshot.
const RESPONSES_MAX: usize = 16;
/// Up to this many queues, collecting is cheap: a request waits for a new snapshot if the last is older than
/// [`SMALL_AGE`].
const SMALL: usize = 500;
const SMALL_AGE: Duration = Duration::from_secs(1);
/// The age at which a snapshot of more than [`SMALL`] queues is refreshed: just under the console's polling interval.
const AGE_MIN: Duration = Duration::from_millis(4_500);
/// Any snapshot is kept for this multiple of the time that collecting it took, up to half of [`AGE_MAX`].
const AGE_COST: u32 = 10;
/// The maximum age at which a snapshot of the queue list is still served.
const AGE_MAX: Duration = Duration::from_secs(30);
/// The window over which a queue's growth is measured.
const GROWTH: Option<Span> = Some(Span { age_s: 60, incr_s: 60 });
/// A queue counts as growing if it gains at least this many ready messages within the time span [`GROWTH`].
const GROWTH_MIN: i64 = 20;
/// The time range of a queue's sparkline: five minutes.
const CURVE: Option<Span> = Some(Span { age_s: 300, incr_s: 10 });

/// Why a queue needs an operator's attention.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Attention {
    /// The queue has no leader.
    Unavailable = 1,
    /// The queue's leader cannot serve the clients of some running node.
    Partitioned = 2,
    /// The queue has ready messages but no consumers.
    NoConsumers = 4,
    /// The queue has ready messages and consumers, but delivered nothing in the last sample interval.
    Stuck = 8,
    Growing = 16,
    /// The queue is filled to more than 80 % of its limit.
    NearlyFull = 32,
    /// One of the queue's replicas is on a node that is down.
    Degraded = 64,
}

impl Attention {
    const ALL: [(Self, &'static str); 7] = [
        (Self::Unavailable, "unavailable"),
        (Self::Partitioned, "partitioned"),
        (Self::Degraded, "degraded"),
        (Self::NoConsumers, "no_consumers"),
        (Self::Stuck, "stuck"),
        (Self::Growing, "growing"),
        (Self::NearlyFull, "nearly_full"),
    ];
}

/// One queue's row in the snapshot.
#[derive(Clone, Debug)]
struct Line {
    queue: Arc<Queue>,
    /// The leader's node name, or empty if there is no leader.
    leader: Rc<str>,
    figures: Lengths,
    bytes: u64,
    consumers: u64,
    rate_in: f64,
    rate_out: f64,
    /// The change in the number of ready messages over [`GROWTH`].
    growth: i64,
    /// A bit set of [`Attention`] flags.
    attention: u8,
}

fn rate(row: &QueueRow, name: &str) -> f64 {
    let place = Messages::NAMES.iter().position(|known| *known == name);
    let rate = place.and_then(|place| row.messages.rates.get(place));
    rate.copied().unwrap_or_default()
}

impl Line {
    fn new(queue: &Arc<Queue>, leader: Rc<str>, row: &QueueRow, down: &[u64], partitioned: &[Rc<str>]) -> Self {
        let ready = |sample: &warren_runtime::statistics::Sample| sample.values.get(1).copied().unwrap_or_default();
        let samples = &row.lengths.samples;
        let before = samples.last().map_or(row.lengths.now.messages_ready, ready);
        let mut line = Self {
            queue: queue.clone(),
            leader,
            figures: row.lengths.now,
            bytes: row.gauges.message_bytes_ready + row.gauges.message_bytes_unacknowledged,
            consumers: row.gauges.consumers,
            rate_in: rate(row, "publish"),
            rate_out: rate(row, "deliver_get"),
            growth: row.lengths.now.messages_ready.cast_signed() - before.cast_signed(),
            attention: 0,
        };
        let settings = &queue.settings;
        let (ready, is_stream) = (line.figures.messages_ready, queue.kind == Kind::Stream);
        let is_nearly = |now: u64, max: Option<u64>| max.is_some_and(|max| max > 0 && now > max - max.div_ceil(5));
        for (holds, attention) in [
            (line.leader.is_empty(), Attention::Unavailable),
            (partitioned.contains(&line.leader), Attention::Partitioned),
            (queue.replicas().iter().any(|node| down.contains(node)), Attention::Degraded),
            (ready > 0 && line.consumers == 0 && !is_stream, Attention::NoConsumers),
            (ready > 0 && line.consumers > 0 && line.rate_out == 0.0 && !is_stream, Attention::Stuck),
            (line.growth >= GROWTH_MIN && !is_stream, Attention::Growing),
            (
                !is_stream
                    && (is_nearly(ready, settings.len_max)
                        || is_nearly(row.gauges.message_bytes_ready, settings.bytes_max)),
                Attention::NearlyFull,
            ),
        ] {
            if holds {
                line.attention |= attention as u8;
            }
        }
        line
    }

    fn names(&self) -> impl Iterator<Item = &'static str> {
        let attention = self.attention;
        let named = Attention::ALL.into_iter();
        named.filter_map(move |(one, name)| (attention & one as u8 != 0).then_some(name))
    }

    fn row(&self) -> Value {
        json!({
            "name": self.queue.name.as_str(),
            "vhost": self.queue.vhost.as_str(),
            "type": self.queue.kind.name(),
            "durable": self.queue.durable,
            "exclusive": self.queue.exclusive_owner.is_some(),
            "leader": &*self.leader,
            "messages": self.figures.messages,
            "messages_ready": self.figures.messages_ready,
            "messages_unacknowledged": self.figures.messages_unacknowledged,
            "message_bytes": self.bytes,
            "consumers": self.consumers,
            "rate_in": self.rate_in,
            "rate_out": self.rate_out,
            "growth": self.growth,
            "attention": self.names().collect::<Vec<_>>(),
            "dead_letter_exchange": self.queue.settings.dead_letter_exchange.as_deref(),
            "dead_letter_routing_key": self.queue.settings.dead_letter_routing_key.as_deref(),
        })
    }

    fn compare(&self, other: &Self, column: &str) -> Option<Ordering> {
        let (one, two) = (&self.figures, &other.figures);
        Some(match column {
            "name" => self.queue.name.cmp(&other.queue.name),
            "vhost" => self.queue.vhost.cmp(&other.queue.vhost),
            "type" => self.queue.kind.name().cmp(other.queue.kind.name()),
            "leader" => self.leader.cmp(&other.leader),
            "messages" => one.messages.cmp(&two.messages),
            "messages_ready" => one.messages_ready.cmp(&two.messages_ready),
            "messages_unacknowledged" => one.messages_unacknowledged.cmp(&two.messages_unacknowledged),
            "message_bytes" => self.bytes.cmp(&other.bytes),
            "consumers" => self.consumers.cmp(&other.consumers),
            "rate_in" => self.rate_in.total_cmp(&other.rate_in),
            "rate_out" => self.rate_out.total_cmp(&other.rate_out),
            "attention" => other.attention.trailing_zeros().cmp(&self.attention.trailing_zeros()),
            "growth" => self.growth.cmp(&other.growth),
            _ => return None,
        })
    }
}

/// The rows of all queues, sorted by virtual host and name.
struct Snapshot {
    lines: Vec<Line>,
    /// When collecting began.
    made: Instant,
    /// When collecting the snapshot began, in milliseconds since 1970.
    collected_at: u64,
    cost: Duration,
    /// The recent lengths of the queues that have been shown, by group.
    curves: Mutex<BTreeMap<u64, Vec<u64>>>,
    /// Response bodies, so that pages with the same view do not each filter and sort the rows.
    responses: RefCell<BTreeMap<ResponseKey, Bytes>>,
}

/// The cache key of a response: the query parameters, and the virtual hosts that the user may see.
type ResponseKey = (Vec<(String, String)>, Vec<String>);

impl Snapshot {
    fn is_older_than(&self, age: Duration) -> bool {
        self.made.elapsed() > age.max((self.cost * AGE_COST).min(AGE_MAX / 2))
    }
}

/// The cached queue list that all console requests share.
#[derive(Default)]
pub(crate) struct Table {
    lines: RefCell<Option<Rc<Snapshot>>>,
    is_renewing: Cell<bool>,
    /// Counts invalidations, so that a snapshot begun before one is not stored.
    generation: Cell<u64>,
    /// Held while a request collects a missing or expired snapshot, so that concurrent requests share the result.
    first: Mutex<()>,
}

impl Table {
    /// Discards the snapshot, so that the next response reflects a change just made.
    pub(crate) fn forget(&self) {
        self.lines.borrow_mut().take();
        self.generation.set(self.generation.get() + 1);
    }

    fn known(&self) -> Option<Rc<Snapshot>> {
        let known = self.lines.borrow().clone();
        known.filter(|known| match known.lines.len() <= SMALL {
            true => !known.is_older_than(SMALL_AGE),
            false => !known.is_older_than(AGE_MAX),
        })
    }
}

async fn renew(api: &Api) -> Rc<Snapshot> {
    let (made, collected_at) = (Instant::now(), clock::wall_ms());
    let generation = api.queue_table.generation.get();
    let spans = Spans { lengths: GROWTH, ..Spans::default() };
    let (rows, partitions) = join(api.queue_figures_by_node(Vec::new(), spans), api.admin.partitions()).await;
    let mut partitioned = Vec::new();
    let mut leaders: BTreeMap<u64, (Rc<str>, &QueueRow)> = BTreeMap::new();
    for (node, rows) in &rows {
        let name: Rc<str> = api.admin.name_of(*node).into();
        leaders.extend(rows.iter().map(|row| (row.group, (name.clone(), row))));
        if !partitions.cut_off_from(*node).is_empty() {
            partitioned.push(name);
        }
    }
    let (catalog, unknown, nobody) = (api.admin.catalog(), QueueRow::default(), Rc::from(""));
    let running = api.admin.running();
    let down = api.admin.nodes().into_iter().filter(|(_, name)| !running.contains(name));
    let down: Vec<u64> = down.map(|(node, _)| node).collect();
    let (mut lines, mut slice) = (Vec::new(), list::Slice::new());
    for vhost in catalog.vhosts() {
        for queue in catalog.queues(&vhost.name) {
            slice.pause().await;
            let (leader, row) = leaders
                .get(&queue.group)
                .map_or_else(|| (Rc::clone(&nobody), &unknown), |(leader, row)| (leader.clone(), *row));
            lines.push(Line::new(queue, leader, row, &down, &partitioned));
        }
    }
    let lines = Rc::new(Snapshot {
        lines,
        made,
        collected_at,
        cost: made.elapsed(),
        curves: Mutex::default(),
        responses: RefCell::default(),
    });
    if generation == api.queue_table.generation.get() {
        *api.queue_table.lines.borrow_mut() = Some(lines.clone());
    }
    lines
}

async fn lines(api: &Rc<Api>) -> Rc<Snapshot> {
    let table = &api.queue_table;
    let Some(known) = table.known() else {
        let _first = table.first.lock().await;
        return match table.known() {
            Some(known) => known,
            None => renew(api).await,
        };
    };
    if known.is_older_than(AGE_MIN) && !table.is_renewing.replace(true) {
        let api = api.clone();
        actix_rt::spawn(async move {
            if let Err(panic) = contain_future(renew(&api)).await {
                tracing::error!(%panic, "the refresh of the console's queue list has crashed");
            }
            api.queue_table.is_renewing.set(false);
        });
    }
    known
}

fn number(call: &Call, key: &str, default: usize) -> Result<usize, Answer> {
    let text = call.query(key).filter(|text| !text.is_empty());
    let number = text.map_or(Ok(default), str::parse);
    number.map_err(|_| Answer::bad_request(format!("{key} must be a number, not {}", text.unwrap_or_default())))
}

/// Responds with one page of the queue list. The parameter `search` has words that names must contain, and `attention`
/// filters by one [`Attention`] flag. The flags `curves`, `bindings` and `replicas` add these details to the rows.
pub(crate) async fn queues(api: Rc<Api>, call: Call) -> Answered {
    let (from, count) = (number(&call, "from", 0)?, number(&call, "count", COUNT)?.min(COUNT_MAX));
    let attention = match call.query("attention").filter(|name| !name.is_empty()) {
        None => None,
        Some(name) => {
            let known = Attention::ALL.into_iter().find(|(_, known)| *known == name);
            let unknown = || Answer::bad_request(format!("attention has no value {name}"));
            Some(known.ok_or_else(unknown)?.0 as u8)
        }
    };
    let search = call.query("search").unwrap_or_default().to_lowercase();
    let words: Vec<&str> = search.split_whitespace().collect();
    let vhost = call.query("vhost").filter(|vhost| !vhost.is_empty());
    let (user, catalog) = (user_of(&call)?, api.admin.catalog());
    let seen = catalog.vhosts().filter(|known| may_see(user, &known.name, &catalog));
    let seen: Vec<_> = seen.collect();
    let all = lines(&api).await;
    let key: ResponseKey = (call.query.clone(), seen.iter().map(|known| known.name.to_string()).collect());
    let cached = all.responses.borrow().get(&key).cloned();
    if let Some(body) = cached {
        return Ok(Answer::text(body));
    }
    let is_meant = |line: &&Line| {
        let has_words = |name: String| words.iter().all(|word| name.contains(word));
        vhost.is_none_or(|vhost| *line.queue.vhost == *vhost)
            && (words.is_empty() || has_words(line.queue.name.to_lowercase()))
            && seen.binary_search_by(|known| known.name.cmp(&line.queue.vhost)).is_ok()
    };
    let mut found: Vec<&Line> = all.lines.iter().filter(is_meant).collect();
    let mut counts = Map::new();
    for (one, name) in Attention::ALL {
        let count = found.iter().filter(|line| line.attention & one as u8 != 0).count();
        counts.insert(name.to_owned(), count.into());
    }
    let nodes = call.is_set("replicas").then(|| count_by_node(&api, &found));
    let total = found.len();
    found.retain(|line| attention.is_none_or(|attention| line.attention & attention != 0));
    if let Some(column) = call.query("sort").filter(|column| !column.is_empty()) {
        if let Some(line) = found.first()
            && line.compare(line, column).is_none()
        {
            return Err(Answer::bad_request(format!("there is no column {column}")));
        }
        let is_reversed = call.is_set("reverse");
        found.sort_by(|one, other| {
            let order = one.compare(other, column).unwrap_or(Ordering::Equal);
            if is_reversed { order.reverse() } else { order }
        });
    }
    let matched = found.len();
    let shown: Vec<&Line> = found.into_iter().skip(from).take(count).collect();
    let mut items: Vec<Value> = shown.iter().map(|line| line.row()).collect();
    if call.is_set("curves") {
        add_curves(&api, &all, &shown, &mut items).await;
    }
    if call.is_set("replicas") {
        add_replicas(&api, &shown, &mut items).await;
    }
    let bindings = vhost.filter(|vhost| call.is_set("bindings") && may_see(user, vhost, &catalog));
    let answer = Answer::json(&json!({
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
    let missing: Vec<u64> = groups.filter(|group| !curves.contains_key(group)).collect();
    if !missing.is_empty() {
        let spans = Spans { lengths: CURVE, ..Spans::default() };
        let rows = api.queue_figures(missing.clone(), spans).await;
        for group in missing {
            let samples = rows.get(&group).into_iter().flat_map(|row| row.lengths.samples.iter().rev());
            curves.insert(group, samples.map(|sample| sample.values.first().copied().unwrap_or_default()).collect());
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
    let replicas = api.admin.replicas(groups, false).await;
    for (line, item) in shown.iter().zip(items) {
        let found = replicas.get(&line.queue.group).map_or(&[][..], Vec::as_slice);
        let commit = leader_of(found).and_then(|leader| leader.commit);
        let describe = |node| {
            let replica = found.iter().find(|replica| replica.node == node);
            let role = replica.map_or("down", |replica| replica.role.as_str());
            let lag = replica.and_then(|replica| Some(commit?.saturating_sub(replica.last_index?)));
            (api.admin.name_of(node), json!({"role": role, "lag": lag}))
        };
        item["replicas"] = Value::Object(nodes_of(&line.queue).into_iter().map(describe).collect());
    }
}

fn nodes_of(queue: &Queue) -> Vec<u64> {
    queue.home().map_or_else(|| queue.replicas().to_vec(), |run| vec![run.node])
}

/// The number of leaders and replicas on each node.
fn count_by_node(api: &Api, lines: &[&Line]) -> Map<String, Value> {
    let placed: Vec<u64> = lines.iter().flat_map(|line| nodes_of(&line.queue)).collect();
    let count = |(node, name): (u64, String)| {
        let leaders = lines.iter().filter(|line| *line.leader == *name).count();
        let replicas = placed.iter().filter(|other| **other == node).count();
        (name, json!({"leaders": leaders, "replicas": replicas}))
    };
    api.admin.nodes().into_iter().map(count).collect()
}

/// The bindings to the shown queues and between exchanges, for the console's topology view.
fn bindings_of(catalog: &Catalog, vhost: &str, shown: &[&Line]) -> Vec<Value> {
    let queues = shown.iter().map(|line| Destination::Queue(line.queue.name.clone()));
    let exchanges = catalog.exchanges(vhost).map(|exchange| Destination::Exchange(exchange.name.clone()));
    let destinations: Vec<Destination> = queues.chain(exchanges).collect();
    let row = |binding: &Arc<Binding>| {
        let (kind, name) = match &binding.destination {
            Destination::Queue(name) => ("queue", name.as_str()),
            Destination::Exchange(name) => ("exchange", name.as_str()),
        };
        json!({
            "source": binding.source.as_str(),
            "destination": name,
            "destination_type": kind,
            "routing_key": binding.routing_key.as_str(),
        })
    };
    let bindings = destinations.iter().flat_map(|destination| catalog.bindings_to(vhost, destination));
    bindings.map(row).collect()
}

/// The number of messages in each queue, by group.
pub(super) async fn lengths(api: &Rc<Api>) -> BTreeMap<u64, u64> {
    let all = lines(api).await;
    all.lines.iter().map(|line| (line.queue.group, line.figures.messages)).collect()
}

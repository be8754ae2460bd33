//! The console's list of queues, which stays fast with many thousands of them.
//!
//! It has a short row for each queue, made of the metadata and of what the leaders report anyway. The rows are kept for a
//! moment and renewed behind the answers while somebody looks: so an answer never waits for the cluster, and ten who look
//! cost no more than one. Searching, sorting and counting happen here, and only one screen of rows is sent.

use std::cell::{Cell, RefCell};
use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use serde_json::{Map, Value, json};
use tokio::sync::Mutex;
use tokio::time::{Duration, Instant};

use crate::management::access::{may_see, user_of};
use crate::management::answer::{Answer, Answered};
use crate::management::request::Call;
use crate::management::{Api, list};
use crate::metadata::{Kind, Queue};
use crate::statistics::{Figures as _, Lengths, Messages, QueueRow, Span, Spans};

/// Rows of one answer.
const COUNT_MAX: usize = 500;
const COUNT: usize = 100;
/// How old rows are at least before they are renewed, and how often what renewing them took.
const AGE_MIN: Duration = Duration::from_secs(2);
const AGE_COST: u32 = 10;
/// Rows that are older are of no use; whoever asks waits for new ones.
const AGE_MAX: Duration = Duration::from_secs(15);
/// The time in which a queue that grows has grown.
const GROWTH: Option<Span> = Some(Span { age_s: 60, incr_s: 60 });
/// Messages that a queue gets in that time without counting as growing.
const GROWTH_MIN: i64 = 20;
/// The curve beside a queue: five minutes.
const CURVE: Option<Span> = Some(Span { age_s: 300, incr_s: 10 });

/// Why a queue needs somebody's attention.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Attention {
    /// It has no leader.
    Unavailable = 1,
    /// Messages wait, and nobody consumes.
    NoConsumers = 2,
    /// Messages wait, and the consumers got none in the last seconds.
    Stuck = 4,
    Growing = 8,
    /// More than 80 % of its limit is used.
    NearlyFull = 16,
}

impl Attention {
    const ALL: [(Self, &'static str); 5] = [
        (Self::Unavailable, "unavailable"),
        (Self::NoConsumers, "no_consumers"),
        (Self::Stuck, "stuck"),
        (Self::Growing, "growing"),
        (Self::NearlyFull, "nearly_full"),
    ];
}

/// One queue.
#[derive(Clone, Debug)]
struct Line {
    queue: Arc<Queue>,
    /// The node that leads; empty if none does.
    leader: Rc<str>,
    figures: Lengths,
    bytes: u64,
    consumers: u64,
    rate_in: f64,
    rate_out: f64,
    /// By how many ready messages it has grown within [`GROWTH`].
    growth: i64,
    /// Sum of [`Attention`]s.
    attention: u8,
}

fn rate(row: &QueueRow, name: &str) -> f64 {
    let place = Messages::NAMES.iter().position(|known| *known == name);
    let rate = place.and_then(|place| row.messages.rates.get(place));
    rate.copied().unwrap_or_default()
}

impl Line {
    fn new(queue: &Arc<Queue>, leader: Rc<str>, row: &QueueRow) -> Self {
        let ready = |sample: &crate::statistics::Sample| sample.values.get(1).copied().unwrap_or_default();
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
        let is_nearly = |now: u64, max: Option<u64>| max.is_some_and(|max| max > 0 && now * 5 > max * 4);
        for (holds, attention) in [
            (line.leader.is_empty(), Attention::Unavailable),
            (ready > 0 && line.consumers == 0 && !is_stream, Attention::NoConsumers),
            (
                ready > 0 && line.consumers > 0 && line.rate_out == 0.0 && !is_stream,
                Attention::Stuck,
            ),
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

    fn row(&self, curve: Option<&QueueRow>) -> Value {
        let curve = curve.map(|row| {
            let samples = row.lengths.samples.iter().rev();
            let messages = samples.map(|sample| sample.values.first().copied().unwrap_or_default());
            messages.collect::<Vec<_>>()
        });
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
            "curve": curve.unwrap_or_default(),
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
            "growth" => self.growth.cmp(&other.growth),
            _ => return None,
        })
    }
}

/// The rows of all queues, in the order of virtual hosts and names.
struct Lines {
    lines: Vec<Line>,
    made: Instant,
    cost: Duration,
}

/// See the module.
#[derive(Default)]
pub(in crate::management) struct Table {
    lines: RefCell<Option<Rc<Lines>>>,
    is_renewing: Cell<bool>,
    /// Held while somebody waits for the first rows.
    first: Mutex<()>,
}

impl Table {
    /// What was just changed shows in the next answer.
    pub(in crate::management) fn forget(&self) {
        self.lines.borrow_mut().take();
    }

    fn known(&self) -> Option<Rc<Lines>> {
        let known = self.lines.borrow().clone();
        known.filter(|known| known.made.elapsed() < AGE_MAX)
    }
}

async fn renew(api: &Api) -> Rc<Lines> {
    let began = Instant::now();
    let spans = Spans {
        lengths: GROWTH,
        ..Spans::default()
    };
    let rows = api.queue_figures_by_node(Vec::new(), spans).await;
    let mut leaders: BTreeMap<u64, (Rc<str>, &QueueRow)> = BTreeMap::new();
    for (node, rows) in &rows {
        let name: Rc<str> = api.admin.name_of(*node).into();
        leaders.extend(rows.iter().map(|row| (row.group, (name.clone(), row))));
    }
    let (picture, unknown, nobody) = (api.admin.picture(), QueueRow::default(), Rc::from(""));
    let mut lines = Vec::new();
    for vhost in picture.vhosts() {
        for queue in picture.queues(&vhost.name) {
            list::pause(lines.len()).await;
            let (leader, row) = leaders.get(&queue.group).map_or_else(
                || (Rc::clone(&nobody), &unknown),
                |(leader, row)| (leader.clone(), *row),
            );
            lines.push(Line::new(queue, leader, row));
        }
    }
    let made = Instant::now();
    let cost = made - began;
    let lines = Rc::new(Lines { lines, made, cost });
    *api.queue_table.lines.borrow_mut() = Some(lines.clone());
    lines
}

async fn lines(api: &Rc<Api>) -> Rc<Lines> {
    let table = &api.queue_table;
    let Some(known) = table.known() else {
        let _first = table.first.lock().await;
        return match table.known() {
            Some(known) => known,
            None => renew(api).await,
        };
    };
    if known.made.elapsed() > AGE_MIN.max(known.cost * AGE_COST) && !table.is_renewing.replace(true) {
        let api = api.clone();
        actix_rt::spawn(async move {
            renew(&api).await;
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

/// One screen of the list. `search` has words that names must contain, `attention` one of the names of [`Attention`].
pub(in crate::management) async fn queues(api: Rc<Api>, call: Call) -> Answered {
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
    let (user, picture) = (user_of(&call)?, api.admin.picture());
    let seen = picture.vhosts().filter(|known| may_see(user, &known.name, &picture));
    let seen: Vec<_> = seen.collect();
    let all = lines(&api).await;
    let is_meant = |line: &&Line| {
        let name = line.queue.name.to_lowercase();
        vhost.is_none_or(|vhost| *line.queue.vhost == *vhost)
            && words.iter().all(|word| name.contains(word))
            && seen.binary_search_by(|known| known.name.cmp(&line.queue.vhost)).is_ok()
    };
    let mut found: Vec<&Line> = all.lines.iter().filter(is_meant).collect();
    let mut counts = Map::new();
    for (one, name) in Attention::ALL {
        let count = found.iter().filter(|line| line.attention & one as u8 != 0).count();
        counts.insert(name.to_owned(), count.into());
    }
    let mut leaders: BTreeMap<&str, u64> = BTreeMap::new();
    for line in found.iter().filter(|line| !line.leader.is_empty()) {
        *leaders.entry(&line.leader).or_default() += 1;
    }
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
    let curves = match call.is_set("curves") && !shown.is_empty() {
        true => {
            let spans = Spans {
                lengths: CURVE,
                ..Spans::default()
            };
            let groups = shown.iter().map(|line| line.queue.group).collect();
            api.queue_figures(groups, spans).await
        }
        false => BTreeMap::new(),
    };
    let items = shown.iter().map(|line| line.row(curves.get(&line.queue.group)));
    Ok(Answer::json(&json!({
        "total": total,
        "matched": matched,
        "from": from,
        "attention": counts,
        "leaders": leaders,
        "items": items.collect::<Vec<_>>(),
    })))
}

/// The number of messages of each queue, by virtual host and name.
pub(super) async fn lengths(api: &Rc<Api>) -> BTreeMap<(String, String), u64> {
    let all = lines(api).await;
    let key = |line: &Line| (line.queue.vhost.to_string(), line.queue.name.to_string());
    all.lines
        .iter()
        .map(|line| (key(line), line.figures.messages))
        .collect()
}
